//! Certificate signing requests (RFC 2986).

use std::collections::BTreeSet;

use keystead_keys::{SignatureAlgorithm, decode_pem};
use x509_cert::{der::oid::AssociatedOid, request::ExtensionReq};
use x509_parser::{
    certification_request::X509CertificationRequest,
    cri_attributes::ParsedCriAttribute,
    extensions::{ParsedExtension, X509Extension},
};

use super::{
    AltNames, Extension, Name, PublicKey,
    der::{self, Tag},
    extension::Usages,
    is_uri, parse_all,
    public_key::signature_algorithm,
};
use crate::{framework::Signer, logical::ApiError};

/// A certificate signing request (RFC 2986) with a verified signature.
#[derive(Clone)]
pub struct Csr {
    /// The requested subject.
    pub subject: Name,
    /// The key.
    pub public_key: PublicKey,
    /// The requested alternative names.
    pub names: AltNames,
    /// Whether it asks for the certificate of a CA.
    pub is_ca: bool,
    /// The requested key usages.
    pub usages: Option<Usages>,
    /// All requested extensions. No OID occurs twice.
    pub extensions: Vec<Extension>,
}

impl Csr {
    /// Parses and verifies the field `csr`.
    pub fn from_pem(text: &str) -> Result<Self, ApiError> {
        ensure!(!text.is_empty(), "\"csr\" is empty");
        let blocks = decode_pem(text).unwrap_or_default();
        Self::parse(&blocks.first().ok_or_else(|| invalid!("csr contains no data"))?.1)
    }

    /// Parses and verifies a request in DER.
    pub fn parse(der: &[u8]) -> Result<Self, ApiError> {
        let malformed = |why: &str| invalid!("certificate request could not be parsed: {why}");
        let read: X509CertificationRequest<'_> = parse_all(der).map_err(|why| malformed(&why))?;
        let info = &read.certification_request_info;
        let mut csr = Self {
            subject: Name::new(&info.subject),
            public_key: PublicKey::new(&info.subject_pki),
            names: AltNames::default(),
            is_ca: false,
            usages: None,
            extensions: Vec::new(),
        };
        for attribute in info.attributes() {
            if let ParsedCriAttribute::ExtensionRequest(request) = attribute.parsed_attribute() {
                request.extensions.iter().try_for_each(|extension| csr.add(extension)).map_err(malformed)?;
            }
        }
        if csr.extensions.iter().map(|extension| &extension.oid).collect::<BTreeSet<_>>().len()
            < csr.extensions.len()
        {
            return Err(malformed("it requests an extension twice"));
        }
        if csr.subject.is_damaged {
            return Err(malformed("a text in its subject does not fit its string type"));
        }
        if let Some(uri) = csr.names.uris.iter().find(|uri| !is_uri(uri)) {
            return Err(malformed(&format!("{uri:?} is not a valid URI")));
        }
        let key = &csr.public_key;
        ensure!(
            !key.kind.is_empty(),
            "the key of the CSR is not supported; use RSA, P-256, P-384, P-521 or Ed25519"
        );
        ensure!(key.kind != "rsa" || key.bits >= 2048, "RSA keys < 2048 bits are unsafe and not supported");
        ensure!(
            signature_algorithm(&read.signature_algorithm).is_some(),
            "the signature algorithm {} of the CSR is not supported; sign it with SHA-256",
            read.signature_algorithm.algorithm
        );
        ensure!(
            key.verifies(&read.signature_algorithm, info.raw, &read.signature_value.data),
            "request signature invalid"
        );
        Ok(csr)
    }

    fn add(&mut self, extension: &X509Extension<'_>) -> Result<(), &'static str> {
        // With a padded number in its OID, an extension would pass each filter, and some verifiers accept it.
        if extension.oid.as_bytes().split_inclusive(|byte| *byte < 0x80).any(|number| number[0] == 0x80) {
            return Err("the OID of an extension is malformed");
        }
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(basic) => self.is_ca = basic.ca,
            ParsedExtension::KeyUsage(usage) => self.usages = Some(Usages::new_truncated(usage.flags)),
            ParsedExtension::SubjectAlternativeName(names) => {
                self.names = AltNames::new(&names.general_names)
            }
            ParsedExtension::ParseError { .. } => return Err("an extension is malformed"),
            _ => {}
        }
        self.extensions.push(Extension::copy_of(extension));
        Ok(())
    }

    /// Returns a request for the key of `signer` in DER.
    pub fn create(
        subject: &[u8],
        extensions: &[Extension],
        algorithm: SignatureAlgorithm,
        signer: &Signer,
    ) -> Result<Vec<u8>, ApiError> {
        let values = der::tlv(Tag::Set, &der::sequence(extensions.iter().map(Extension::to_der)));
        let attribute = der::sequence([der::encode(&ExtensionReq::OID), values]);
        let attributes = der::constructed(0, if extensions.is_empty() { &[] } else { &attribute });
        let content = [der::encode(&0_u8), subject.to_vec(), signer.stored().public_key_der()?, attributes];
        super::sign(&der::sequence(content), algorithm, signer)
    }
}
