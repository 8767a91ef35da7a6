//! Encrypts shares and root tokens with the OpenPGP keys of their recipients, as Vault does.
//!
//! The plaintext is a share in hexadecimal, or a token. Messages use SEIPD version 1 with AES-256,
//! which all common versions of GnuPG can read.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgp::{
    composed::{Deserializable as _, MessageBuilder, SignedPublicKey},
    crypto::sym::SymmetricKeyAlgorithm,
    packet::{Signature, SignatureType},
    types::{EncryptionKey, KeyDetails, Tag, Timestamp},
};
use rand_core::OsRng;
use tokio::sync::Semaphore;

use super::share::Share;
use crate::secret::SecretString;

/// Maximum size of a key in bytes. A key with many signatures has tens of KiB.
const MAX_KEY_LEN: usize = 256 * 1024;
/// Maximum size of all keys of a request in bytes: 4 KiB for each of 255 share holders.
const MAX_KEYS_LEN: usize = 1024 * 1024;
/// Maximum number of subkeys whose binding signature is verified, newest first.
const MAX_CHECKED_SUBKEYS: usize = 4;

/// Why an OpenPGP key cannot be used. The messages start like Vault's.
#[derive(Debug, thiserror::Error)]
pub enum PgpError {
    /// The key is not base64.
    #[error("error decoding given PGP key: {0}")]
    Encoding(#[from] base64::DecodeError),
    /// The key is not an OpenPGP certificate, or its self-signatures are invalid.
    #[error("error parsing given PGP key: {0}")]
    Malformed(String),
    /// The key is revoked, expired, or for signing only.
    #[error("error parsing given PGP key: {fingerprint}: {why}; export a key that can encrypt")]
    Unusable {
        /// Fingerprint of the primary key in hexadecimal.
        fingerprint: String,
        /// The problem.
        why: &'static str,
    },
}

/// An OpenPGP certificate with a valid encryption key.
/// It encrypts shares or root tokens for its owner.
pub struct PgpKey {
    certificate: SignedPublicKey,
    /// Index of the encryption subkey. `None` for the primary key.
    subkey: Option<usize>,
}

impl PgpKey {
    /// Parses a binary certificate in base64, the output of `gpg --export | base64`.
    ///
    /// It also encrypts an empty message, to make sure that the key works.
    ///
    /// # Errors
    /// [`PgpError`] with the problem.
    pub fn parse(text: &str) -> Result<Self, PgpError> {
        let malformed = |why: &dyn std::fmt::Display| PgpError::Malformed(why.to_string());
        let bytes = STANDARD.decode(text.trim())?;
        if bytes.len() > MAX_KEY_LEN {
            return Err(malformed(&format_args!("{} bytes are more than {MAX_KEY_LEN}", bytes.len())));
        }
        let certificate = SignedPublicKey::from_bytes(bytes.as_slice()).map_err(|e| malformed(&e))?;
        let now = Timestamp::now();
        let subkey = encryption_subkey(&certificate, now).map_err(|why| PgpError::Unusable {
            fingerprint: certificate.primary_key.fingerprint().to_string(),
            why,
        })?;
        let key = Self { certificate, subkey };
        key.encrypt("").map_err(|e| malformed(&e))?;
        Ok(key)
    }

    /// Returns the fingerprint of the primary key in lower-case hexadecimal.
    pub fn fingerprint(&self) -> String {
        self.certificate.primary_key.fingerprint().to_string()
    }

    /// Encrypts a text for the owner of the key. Returns a binary OpenPGP message.
    ///
    /// # Errors
    /// The error of the OpenPGP library.
    pub fn encrypt(&self, text: &str) -> Result<Vec<u8>, pgp::errors::Error> {
        match self.subkey.map(|at| &self.certificate.public_subkeys[at]) {
            Some(subkey) => encrypted(text, subkey),
            None => encrypted(text, &self.certificate.primary_key),
        }
    }
}

fn encrypted(text: &str, key: &impl EncryptionKey) -> Result<Vec<u8>, pgp::errors::Error> {
    let message = MessageBuilder::from_reader("", text.as_bytes());
    let mut message = message.seipd_v1(OsRng, SymmetricKeyAlgorithm::AES256);
    message.encrypt_to_key(OsRng, key)?;
    message.to_vec(OsRng)
}

/// Returns the index of the newest valid encryption subkey.
/// It is `None` if the primary key is for encryption.
///
/// Only the signatures that this decision depends on are verified.
/// Verifying all of them could take minutes for a key with thousands of signatures, and signatures
/// of other people cannot be verified anyway.
fn encryption_subkey(certificate: &SignedPublicKey, now: Timestamp) -> Result<Option<usize>, &'static str> {
    let primary = &certificate.primary_key;
    if !certificate.details.revocation_signatures.is_empty() {
        return Err("the key is revoked");
    }
    let own = self_signature(certificate)?;
    if own.is_some_and(|own| expired(own, primary.created_at(), now)) {
        return Err("the key has expired");
    }
    let mut subkeys = Vec::new();
    for (at, subkey) in certificate.public_subkeys.iter().enumerate() {
        let revoked = subkey.signatures.iter().any(|s| s.typ() == Some(SignatureType::SubkeyRevocation));
        let Some(binding) = newest(subkey.signatures.iter()).filter(|_| !revoked) else { continue };
        let valid = for_encryption(binding) && !expired(binding, subkey.key.created_at(), now);
        if valid && subkey.key.algorithm().can_encrypt() {
            subkeys.push((at, subkey, binding));
        }
    }
    subkeys.sort_by_key(|(_, subkey, _)| std::cmp::Reverse(subkey.key.created_at().as_secs()));
    let bound = subkeys
        .iter()
        .take(MAX_CHECKED_SUBKEYS)
        .find(|(_, subkey, binding)| binding.verify_subkey_binding(primary, &subkey.key).is_ok());
    match bound {
        Some((at, ..)) => Ok(Some(*at)),
        None if primary.algorithm().can_encrypt() && own.is_some_and(for_encryption) => Ok(None),
        None => Err("it contains no valid encryption key"),
    }
}

/// Returns the newest signature of the primary key on itself or on one of its user ids, verified.
/// It contains the flags and the expiration time of the primary key.
fn self_signature(certificate: &SignedPublicKey) -> Result<Option<&Signature>, &'static str> {
    use SignatureType::{CertCasual, CertGeneric, CertPersona, CertPositive, Key};
    let (primary, details) = (&certificate.primary_key, &certificate.details);
    let (key_id, fingerprint) = (primary.legacy_key_id(), primary.fingerprint());
    let is_own = |signature: &Signature| {
        let (ids, fingerprints) = (signature.issuer_key_id(), signature.issuer_fingerprint());
        (ids.is_empty() && fingerprints.is_empty())
            || ids.contains(&&key_id)
            || fingerprints.contains(&&fingerprint)
    };
    let on_users =
        details.users.iter().flat_map(|user| user.signatures.iter().map(move |s| (Some(&user.id), s)));
    let on_key = details.direct_signatures.iter().map(|signature| (None, signature));
    let newest = on_users
        .chain(on_key)
        .filter(|(_, signature)| {
            matches!(signature.typ(), Some(CertCasual | CertGeneric | CertPersona | CertPositive | Key))
                && is_own(signature)
        })
        .max_by_key(|(_, signature)| signature.created().map_or(0, Timestamp::as_secs));
    let Some((user, signature)) = newest else { return Ok(None) };
    let verified = match user {
        Some(user) => signature.verify_certification(primary, Tag::UserId, user),
        None => signature.verify_key(primary),
    };
    verified.map(|()| Some(signature)).map_err(|_| "its self-signature is invalid")
}

fn newest<'a>(signatures: impl Iterator<Item = &'a Signature>) -> Option<&'a Signature> {
    signatures.max_by_key(|signature| signature.created().map_or(0, Timestamp::as_secs))
}

fn for_encryption(signature: &Signature) -> bool {
    let flags = signature.key_flags();
    flags.encrypt_comms() || flags.encrypt_storage()
}

fn expired(signature: &Signature, created: Timestamp, now: Timestamp) -> bool {
    let lives = signature.key_expiration_time().map_or(0, |lives| lives.as_secs());
    lives > 0 && u64::from(created.as_secs()) + u64::from(lives) <= u64::from(now.as_secs())
}

/// Parses the OpenPGP keys of the share holders: one for each share, or none at all.
///
/// # Errors
/// Vault's message if the number of keys is wrong, or the message of [`PgpError`].
pub async fn parse_share_holder_keys(keys: &[String], shares: u64) -> Result<Vec<PgpKey>, String> {
    if !keys.is_empty() && keys.len() as u64 != shares {
        return Err("count mismatch between number of provided PGP keys and number of shares".to_owned());
    }
    parse_keys(keys.to_vec()).await.map_err(|error| error.to_string())
}

/// Returns the base64 in the ASCII armor of one key, which is the form that the API takes.
///
/// # Errors
/// The armor does not contain base64.
pub fn remove_pgp_armor(text: &str) -> Result<String, base64::DecodeError> {
    let body = text.lines().skip_while(|line| !line.trim().is_empty()).skip(1).map(str::trim);
    let body: String = body.take_while(|line| !line.starts_with(['=', '-'])).collect();
    STANDARD.decode(&body).map(|_| body)
}

/// Parses all OpenPGP keys of a request.
///
/// This can take a second of CPU time, so it runs on a separate thread, for one request at a time.
/// The caller must not hold a lock that other requests need.
///
/// # Errors
/// [`PgpError`] of the first key that cannot be used, or if the keys are too large together.
pub async fn parse_keys(keys: Vec<String>) -> Result<Vec<PgpKey>, PgpError> {
    static ONE_REQUEST: Semaphore = Semaphore::const_new(1);
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let malformed = |why: String| PgpError::Malformed(why);
    if keys.iter().map(String::len).sum::<usize>() > MAX_KEYS_LEN / 3 * 4 {
        return Err(malformed(format!(
            "all keys together have more than {MAX_KEYS_LEN} bytes; export them with --export-options export-minimal"
        )));
    }
    let permit = ONE_REQUEST.acquire().await.map_err(|error| malformed(error.to_string()))?;
    let parsing = tokio::task::spawn_blocking(move || {
        // The thread continues if the client disconnects, so it keeps the permit.
        let _permit = permit;
        keys.iter().map(|key| PgpKey::parse(key)).collect()
    });
    parsing.await.unwrap_or_else(|error| Err(malformed(error.to_string())))
}

/// New shares in the two encodings of Vault's responses.
#[derive(Default)]
pub struct EncodedShares {
    /// The shares in hexadecimal.
    pub hex: Vec<SecretString>,
    /// The same shares in base64.
    pub base64: Vec<SecretString>,
}

impl EncodedShares {
    /// Encodes the shares. If there are `holders`, encrypts each share with its holder's key first.
    ///
    /// # Errors
    /// As [`PgpKey::encrypt`].
    pub fn new(shares: &[Share], holders: &[PgpKey]) -> Result<Self, pgp::errors::Error> {
        if holders.is_empty() {
            let hex = shares.iter().map(Share::to_hex).collect();
            return Ok(Self { hex, base64: shares.iter().map(Share::to_base64).collect() });
        }
        let mut out = Self::default();
        for (share, holder) in shares.iter().zip(holders) {
            let message = holder.encrypt(share.to_hex().expose())?;
            out.hex.push(SecretString::new(hex::encode(&message)));
            out.base64.push(SecretString::new(STANDARD.encode(&message)));
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use pgp::{
        composed::{EncryptionCaps, KeyType, SecretKeyParamsBuilder, SubkeyParamsBuilder},
        crypto::ecc_curve::ECCCurve,
        ser::Serialize as _,
    };

    use super::*;

    #[test]
    fn invalid_key_is_refused_with_vaults_messages() {
        let refused = |text: &str| PgpKey::parse(text).err().unwrap().to_string();
        assert!(refused("***").starts_with("error decoding given PGP key: "));
        assert!(refused("").starts_with("error parsing given PGP key: "));
        assert!(refused("AAAA").starts_with("error parsing given PGP key: "));
        assert!(refused(&STANDARD.encode(vec![0x99; MAX_KEY_LEN + 1])).contains("more than 262144"));
    }

    #[tokio::test]
    async fn number_and_size_of_keys_are_checked_first() {
        let refused =
            async |keys: &[String], shares| parse_share_holder_keys(keys, shares).await.err().unwrap();
        assert!(refused(&["AAAA".to_owned()], 2).await.starts_with("count mismatch"));
        let large = vec!["A".repeat(MAX_KEY_LEN); 6];
        assert!(refused(&large, 6).await.contains("all keys together have more than 1048576 bytes"));
        assert!(parse_share_holder_keys(&[], 2).await.unwrap().is_empty());
    }

    /// A key for signing with a subkey for encryption.
    fn certificate() -> SignedPublicKey {
        let mut subkey = SubkeyParamsBuilder::default();
        subkey.key_type(KeyType::ECDH(ECCCurve::Curve25519Legacy)).can_encrypt(EncryptionCaps::All);
        let mut key = SecretKeyParamsBuilder::default();
        key.key_type(KeyType::Ed25519Legacy).can_sign(true).primary_user_id("anna".into());
        key.subkey(subkey.build().unwrap());
        key.build().unwrap().generate(OsRng).unwrap().to_public_key()
    }

    #[test]
    fn irrelevant_signatures_are_not_verified() {
        let (mut key, other) = (certificate(), certificate());
        let parsed = |key: &SignedPublicKey| PgpKey::parse(&STANDARD.encode(key.to_bytes().unwrap()));
        // Certifications by other people, whose keys are unknown here.
        let foreign = other.details.users[0].signatures[0].clone();
        key.details.users[0].signatures.extend(vec![foreign; 500]);
        assert_eq!(parsed(&key).unwrap().subkey, Some(0));
        // The subkey of another certificate is not accepted.
        key.public_subkeys = other.public_subkeys;
        assert!(parsed(&key).err().unwrap().to_string().contains("no valid encryption key"));
    }
}
