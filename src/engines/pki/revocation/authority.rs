//! Issuers with the same subject and key are one authority, with one CRL (RFC 5280, section 5).

use std::{collections::BTreeMap, sync::Arc};

use keystead_keys::SignatureAlgorithm;
use x509_cert::der::oid::{ObjectIdentifier, db::rfc5280};

use crate::{
    engines::pki::{
        ca::Issuer,
        x509::{
            Certificate,
            der::{self, Tag},
        },
    },
    framework::MountView,
    logical::ApiError,
};

/// Returns the id of the authority of an issuer.
pub fn of(issuer: &Issuer) -> String {
    id(&issuer.certificate.subject.der, &issuer.certificate.public_key.id())
}

/// Returns the id of the authority that a certificate names. It is for an issuer that the mount lacks.
pub fn named_by(certificate: &Certificate) -> String {
    id(&certificate.issuer, &certificate.authority_key_id)
}

fn id(subject: &[u8], key_id: &[u8]) -> String {
    hex::encode(&blake3::Hasher::new().update(subject).update(key_id).finalize().as_bytes()[..16])
}

/// Returns the issuer that signs the CRL, for each authority that has one. The default is preferred.
pub fn crl_signers(view: &mut MountView) -> Result<BTreeMap<String, Arc<Issuer>>, ApiError> {
    let issuers = Issuer::all(view)?.into_iter().chain(Issuer::find("default", view)?);
    let signers = issuers.filter(|issuer| issuer.usage.crl_signing && !issuer.key_id.is_empty());
    Ok(signers.map(|issuer| (of(&issuer), issuer)).collect())
}

/// The content of a CRL without its entries. All parts are DER.
#[derive(Clone, bincode::Encode, bincode::Decode)]
pub struct Frame {
    before: Vec<u8>,
    after: Vec<u8>,
}

impl Frame {
    /// Describes a CRL that is valid between two times in seconds. `more` are further extensions.
    pub fn new(
        issuer: &Issuer,
        algorithm: SignatureAlgorithm,
        number: u64,
        valid_s: [u64; 2],
        more: &[u8],
    ) -> Self {
        const VERSION_2: u8 = 1;
        let Certificate { subject, subject_key_id, public_key, .. } = &issuer.certificate;
        let key_id = if subject_key_id.is_empty() { public_key.id() } else { subject_key_id.clone() };
        let key_id = der::sequence([der::primitive(0, key_id)]);
        let extensions = der::sequence([
            extension(rfc5280::ID_CE_AUTHORITY_KEY_IDENTIFIER, false, &key_id),
            extension(rfc5280::ID_CE_CRL_NUMBER, false, &der::encode(&number)),
            more.to_vec(),
        ]);
        let times = valid_s.map(|time_s| der::time(time_s.cast_signed())).concat();
        Self {
            before: [&der::encode(&VERSION_2)[..], algorithm.identifier(), &subject.der, &times].concat(),
            after: der::constructed(0, &extensions),
        }
    }

    /// Returns the `TBSCertList` with these entries.
    pub fn content(&self, entries: Vec<u8>) -> Vec<u8> {
        // RFC 5280 allows no empty list.
        let list = if entries.is_empty() { Vec::new() } else { der::tlv(Tag::Sequence, &entries) };
        drop(entries);
        der::tlv(Tag::Sequence, &[&self.before[..], &list, &self.after].concat())
    }
}

/// Returns one entry of a CRL. `serial` is the content of an `INTEGER`.
pub fn entry(serial: &[u8], revoked_s: i64, extensions: &[u8]) -> Vec<u8> {
    let extensions = if extensions.is_empty() { Vec::new() } else { der::sequence([extensions]) };
    der::sequence([der::tlv(Tag::Integer, serial), der::time(revoked_s), extensions])
}

/// Returns an `Extension`.
pub fn extension(oid: ObjectIdentifier, critical: bool, value: &[u8]) -> Vec<u8> {
    any_extension(der::encode(&oid), critical, value)
}

/// Like [`extension`], for an OID in DER.
pub fn any_extension(oid: Vec<u8>, critical: bool, value: &[u8]) -> Vec<u8> {
    let critical = if critical { der::encode(&true) } else { Vec::new() };
    der::sequence([oid, critical, der::tlv(Tag::OctetString, value)])
}
