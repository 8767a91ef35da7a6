//! The content of a new certificate, and its encoding.

use std::collections::BTreeSet;

use keystead_keys::SignatureAlgorithm;
use x509_cert::{certificate::Version, der::oid::db::rfc5280, ext::pkix::KeyUsages};

use super::{
    Certificate, Extension, MAX_BYTES, PublicKey,
    der::{self, Tag},
    extension::{self, Usages},
    format_serial,
};
use crate::{framework::Signer, logical::ApiError, secret::random_array};

/// The content of a certificate without its keys. It has passed all checks.
#[derive(Default)]
pub struct Template {
    /// The subject in DER.
    pub subject: Vec<u8>,
    /// Start of the validity in seconds since 1970.
    pub not_before_s: i64,
    /// End of the validity in seconds since 1970.
    pub not_after_s: i64,
    /// The key usages. Those that the type of the key forbids are left out.
    pub usages: Usages,
    /// Identifier of the subject's key, in place of its hash.
    pub key_id: Option<Vec<u8>>,
    /// Further extensions. Of several with one OID, the first counts.
    pub extensions: Vec<Extension>,
}

/// A certificate that was just signed.
#[derive(Clone)]
pub struct Issued {
    /// The certificate.
    pub der: Vec<u8>,
    /// Its serial number, like `0a:1b`.
    pub serial: String,
    /// End of its validity in seconds since 1970.
    pub not_after_s: i64,
}

impl Template {
    /// Signs a certificate for `key`, with a random serial number. Without `issuer`, it is a root.
    pub fn sign(
        &self,
        key: &PublicKey,
        issuer: Option<&Certificate>,
        algorithm: SignatureAlgorithm,
        signer: &Signer,
    ) -> Result<Issued, ApiError> {
        // The number is positive, and always has 20 bytes.
        let mut serial: [u8; 20] = random_array();
        serial[0] = (serial[0] & 0x7f).max(1);
        let content = der::sequence([
            &der::constructed(0, &der::encode(&Version::V3)),
            &der::tlv(Tag::Integer, &serial),
            algorithm.identifier(),
            issuer.map_or(&self.subject, |issuer| &issuer.subject.der),
            &der::sequence([der::time(self.not_before_s), der::time(self.not_after_s)]),
            &self.subject,
            &key.der,
            &der::constructed(3, &self.encode_extensions(key, issuer)?),
        ] as [&[u8]; 8]);
        let der = super::sign(&content, algorithm, signer)?;
        ensure!(
            der.len() <= MAX_BYTES,
            "the certificate would have more than {MAX_BYTES} bytes; request fewer names"
        );
        Ok(Issued { der, serial: format_serial(&serial), not_after_s: self.not_after_s })
    }

    fn encode_extensions(&self, key: &PublicKey, issuer: Option<&Certificate>) -> Result<Vec<u8>, ApiError> {
        let key_id = self.key_id.clone().unwrap_or_else(|| key.id());
        let authority_id = match issuer {
            Some(issuer) if issuer.subject_key_id.is_empty() => issuer.public_key.id(),
            Some(issuer) => issuer.subject_key_id.clone(),
            None => key_id.clone(),
        };
        let first = [
            extension::key_usage(self.usages_for(key)?),
            Extension::list(
                rfc5280::ID_CE_AUTHORITY_KEY_IDENTIFIER,
                false,
                vec![der::primitive(0, authority_id)],
            ),
        ];
        let last =
            Extension::new(rfc5280::ID_CE_SUBJECT_KEY_IDENTIFIER, false, der::tlv(Tag::OctetString, &key_id));
        let mut seen = BTreeSet::new();
        let all = first.iter().flatten().chain(&self.extensions).chain([&last]);
        Ok(der::sequence(
            all.filter(|extension| seen.insert(extension.oid.as_slice())).map(Extension::to_der),
        ))
    }

    /// Returns the usages that RFC 3279, RFC 8813 and RFC 9295 allow for the type of a key.
    fn usages_for(&self, key: &PublicKey) -> Result<Usages, ApiError> {
        let agreement = KeyUsages::KeyAgreement | KeyUsages::EncipherOnly | KeyUsages::DecipherOnly;
        let encryption = KeyUsages::KeyEncipherment | KeyUsages::DataEncipherment;
        let usages = match key.kind {
            "rsa" => self.usages - agreement,
            "ec" => self.usages - encryption,
            _ => self.usages - agreement - encryption,
        };
        // A certificate without the extension would allow every usage.
        ensure!(
            self.usages.is_empty() || !usages.is_empty(),
            "a key of type {} can have none of these key usages; change key_usage",
            key.kind
        );
        Ok(usages)
    }
}
