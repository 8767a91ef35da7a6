//! Certificate signing requests (RFC 2986).

use std::collections::BTreeSet;

use keystead_keys::{SignatureAlgorithm, decode_pem};
use x509_cert::{der::oid::AssociatedOid, request::ExtensionReq};
use x509_parser::{
    asn1_rs::{Any, FromDer},
    extensions::{ParsedExtension, X509Extension},
    oid_registry::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER,
    x509::AlgorithmIdentifier,
};

use super::{
    AltNames, Extension, MAX_BYTES, Name, PublicKey,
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
        // Like Vault, ignore headers, the spaces of a text that was pasted, and all after the first block.
        let mut first = String::new();
        for line in text.lines().map(str::trim).filter(|line| !line.contains(':')) {
            first += line;
            if line.starts_with("-----END ") {
                break;
            }
        }
        let blocks = decode_pem(&first).unwrap_or_default();
        Self::parse(&blocks.first().ok_or_else(|| invalid!("csr contains no data"))?.1)
    }

    /// Parses and verifies a request in DER.
    pub fn parse(der: &[u8]) -> Result<Self, ApiError> {
        let malformed = |why: &str| invalid!("certificate request could not be parsed: {why}");
        ensure!(
            der.len() <= MAX_BYTES,
            "certificate request could not be parsed: it has more than {MAX_BYTES} bytes"
        );
        if Any::from_der(der).is_ok_and(|(rest, _)| !rest.is_empty()) {
            return Err(malformed("it has trailing data"));
        }
        let read = Parts::of(der).ok_or_else(|| malformed("its ASN.1 structure is malformed"))?;
        let mut csr = Self {
            subject: read.subject,
            public_key: read.public_key,
            names: AltNames::default(),
            is_ca: false,
            usages: None,
            extensions: Vec::new(),
        };
        read.extensions.iter().try_for_each(|extension| csr.add(extension)).map_err(malformed)?;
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
            signature_algorithm(&read.algorithm).is_some(),
            "the signature algorithm {} of the CSR is not supported; sign it with SHA-256",
            read.algorithm.algorithm
        );
        ensure!(key.verifies(&read.algorithm, read.signed, read.signature), "request signature invalid");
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
            // Some tools omit the inner OCTET STRING. A certificate gets its own identifier anyway.
            ParsedExtension::ParseError { .. } if extension.oid == OID_X509_EXT_SUBJECT_KEY_IDENTIFIER => {
                return Ok(());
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

/// The parts of a request that the vault uses.
///
/// The library's parser of a whole request refuses attributes of older tools, such as a challenge
/// password in another string type.
struct Parts<'a> {
    signed: &'a [u8],
    subject: Name,
    public_key: PublicKey,
    extensions: Vec<X509Extension<'a>>,
    algorithm: AlgorithmIdentifier<'a>,
    signature: &'a [u8],
}

impl<'a> Parts<'a> {
    fn of(request: &'a [u8]) -> Option<Self> {
        let [signed, algorithm, signature] = children(request)?[..] else { return None };
        let content = children(signed)?;
        let [_version, subject, key, ref optional @ ..] = content[..] else { return None };
        let mut extensions = Vec::new();
        for attribute in optional.first().map_or(Some(Vec::new()), |attributes| children(attributes))? {
            let [kind, values] = children(attribute)?[..] else { return None };
            if kind == der::encode(&ExtensionReq::OID)
                && let Some(requested) = children(values)?.first()
            {
                for extension in children(requested)? {
                    extensions.push(parse_all(extension).ok()?);
                }
            }
        }
        Some(Self {
            signed,
            subject: Name::new(&parse_all(subject).ok()?),
            public_key: PublicKey::new(&parse_all(key).ok()?),
            extensions,
            algorithm: parse_all(algorithm).ok()?,
            // A BIT STRING begins with the number of its unused bits.
            signature: Any::from_der(signature).ok()?.1.data.strip_prefix(&[0])?,
        })
    }
}

/// Returns the encoded members of a sequence or a set.
fn children(der: &[u8]) -> Option<Vec<&[u8]>> {
    let ([], outer) = Any::from_der(der).ok()? else { return None };
    let mut rest = outer.data;
    let mut members = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        members.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    outer.header.is_constructed().then_some(members)
}
