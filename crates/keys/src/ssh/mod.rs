//! Keys and certificates in the formats of OpenSSH.

mod keys;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use base64::Engine as _;
use pkcs1::{UintRef, der::Decode as _};
use ssh_key::{
    Algorithm, Mpint,
    certificate::OptionsMap,
    encoding::{self, Encode as _},
};

pub use self::keys::{KeyShape, PublicKey, generate_for_client, import_private_key, key_type};
use crate::{
    Error, HashAlgorithm, SignatureAlgorithm, Version,
    encoding::{BASE64, random_secret},
    error::ensure,
};

/// An SSH server need not accept a longer message (RFC 4253, section 6.1).
const MAX_CERTIFICATE_BYTES: usize = 32 << 10;

/// Critical options or extensions. The value of a flag is empty.
pub type Options = BTreeMap<String, String>;

/// The signature of a CA with an RSA key (RFC 8332).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RsaSignature {
    /// `rsa-sha2-256`, the default.
    Sha256,
    /// `rsa-sha2-512`.
    Sha512,
}

/// What a certificate says about a key (`PROTOCOL.certkeys` of OpenSSH).
#[derive(Default)]
pub struct Certificate {
    /// The number by which a revocation list can name it.
    pub serial: u64,
    /// Whether it is for a host. Otherwise it is for a user.
    pub is_host: bool,
    /// The text that the server logs.
    pub key_id: String,
    /// Names of users or hosts. An empty list can mean all of them.
    pub principals: Vec<String>,
    /// Start of the validity, in seconds since 1970.
    pub valid_after_s: u64,
    /// End of the validity, in seconds since 1970.
    pub valid_before_s: u64,
    /// Restrictions. A server that does not know one refuses the certificate.
    pub critical_options: Options,
    /// Permissions. A server ignores those that it does not know.
    pub extensions: Options,
    /// The signature, if the CA must have an RSA key.
    pub rsa_signature: Option<RsaSignature>,
}

impl Certificate {
    /// Returns the certificate for `key`, as the line of a file such as `id_ed25519-cert.pub`.
    pub fn sign(&self, key: &PublicKey, ca: &Version) -> Result<String, Error> {
        let failed = Error::failed_to::<encoding::Error>("encode the certificate");
        let (ca_key, ca_type) = (PublicKey::of(ca.stored())?, ca.stored().key_type);
        ensure!(
            ca_type.is_rsa() || self.rsa_signature.is_none(),
            "the CA has no RSA key, so algorithm_signer of the role must be \"default\""
        );
        let (name, algorithm) = match (&ca_key.algorithm, self.rsa_signature) {
            (_, Some(RsaSignature::Sha512)) => {
                ("rsa-sha2-512", SignatureAlgorithm::Rsa(HashAlgorithm::Sha512))
            }
            (Algorithm::Rsa { .. }, _) => ("rsa-sha2-256", SignatureAlgorithm::Rsa(HashAlgorithm::Sha256)),
            (other, _) => (other.as_str(), SignatureAlgorithm::of(ca_type)),
        };
        let bytes = self.signed_part(key, &ca_key).ok().filter(|bytes| bytes.len() <= MAX_CERTIFICATE_BYTES);
        let mut bytes = bytes.ok_or_else(|| {
            Error::Invalid(format!("the certificate would have more than {MAX_CERTIFICATE_BYTES} bytes"))
        })?;
        let mut signature = ca.sign_message(algorithm, &bytes)?;
        if let SignatureAlgorithm::Ecdsa(_) = algorithm {
            signature = ecdsa_signature(&signature).map_err(&failed)?;
        }
        [name.as_bytes(), &signature].as_slice().encode(&mut bytes).map_err(&failed)?;
        Ok(format!("{} {}\n", key.algorithm.to_certificate_type(), BASE64.encode(bytes)))
    }

    /// The builder of `ssh_key` is of no use here: in a debug build it needs algorithms of its own.
    fn signed_part(&self, key: &PublicKey, ca: &PublicKey) -> encoding::Result<Vec<u8>> {
        let (mut bytes, nonce, reserved) = (Vec::new(), random_secret(32), "");
        key.algorithm.to_certificate_type().encode(&mut bytes)?;
        nonce.as_slice().encode(&mut bytes)?;
        bytes.extend_from_slice(&key.bytes[key.algorithm.encoded_len()?..]);
        self.serial.encode(&mut bytes)?;
        (if self.is_host { 2_u32 } else { 1 }).encode(&mut bytes)?;
        self.key_id.encode(&mut bytes)?;
        self.principals.encode(&mut bytes)?;
        self.valid_after_s.encode(&mut bytes)?;
        self.valid_before_s.encode(&mut bytes)?;
        OptionsMap(self.critical_options.clone()).encode(&mut bytes)?;
        OptionsMap(self.extensions.clone()).encode(&mut bytes)?;
        reserved.encode(&mut bytes)?;
        ca.bytes.as_slice().encode(&mut bytes)?;
        Ok(bytes)
    }
}

/// Converts a signature from DER to the format of RFC 5656, section 3.1.2.
fn ecdsa_signature(der: &[u8]) -> encoding::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for number in <[UintRef<'_>; 2]>::from_der(der).map_err(|_| encoding::Error::Length)? {
        Mpint::from_bytes(number.as_bytes())?.encode(&mut bytes)?;
    }
    Ok(bytes)
}
