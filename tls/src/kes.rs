//! Identities and API keys of MinIO's Key Encryption Service (KES).

use std::net::IpAddr;
use std::time::Duration;

use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, X509Certificate};
use zeroize::Zeroizing;

use crate::Result;
use crate::issue::{DAY_SECONDS, dated_params, subject_alt_names};
use crate::node_key::WipedKeyPair;

const PREFIX: &str = "kes:v1:";
/// The DER before an Ed25519 public key in a SubjectPublicKeyInfo (RFC 8410, section 4).
const SPKI_HEADER: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// The DER before an Ed25519 seed in PKCS #8 (RFC 8410, section 7).
const PKCS8_HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// Validity of the certificate of an API key, as in KES.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(90 * DAY_SECONDS);

/// Returns the identity of a certificate: the SHA-256 of its public key, in hexadecimal.
///
/// Of several concatenated certificates only the first counts, because a TLS handshake proves
/// possession of its key only. `None` if `cert_der` does not begin with a certificate.
pub fn identity_of(cert_der: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(cert_der).ok()?;
    Some(hash(certificate.public_key().raw))
}

fn hash(spki: &[u8]) -> String {
    Sha256::digest(spki).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// An API key: the seed of an Ed25519 key, from which a client makes its own TLS certificate.
pub struct ApiKey(Zeroizing<[u8; 32]>);

impl ApiKey {
    /// Generates a random API key.
    pub fn generate() -> ApiKey {
        let mut seed = Zeroizing::new([0; 32]);
        aws_lc_rs::rand::fill(&mut *seed).expect("the operating system provides random numbers");
        ApiKey(seed)
    }

    /// Parses `kes:v1:` and the base64 of a zero byte and the seed. The prefix is optional.
    pub fn parse(text: &str) -> Option<ApiKey> {
        let bytes = Zeroizing::new(STANDARD.decode(text.strip_prefix(PREFIX).unwrap_or(text)).ok()?);
        Some(ApiKey(Zeroizing::new(bytes.strip_prefix(&[0])?.try_into().ok()?)))
    }

    /// Returns the text that [`ApiKey::parse`] reads.
    pub fn expose(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(64));
        text.push_str(PREFIX);
        STANDARD.encode_string(Zeroizing::new([&[0][..], &self.0[..]].concat()), &mut text);
        text
    }

    /// Returns the identity of the clients with this key.
    pub fn identity(&self) -> String {
        let pair = Ed25519KeyPair::from_seed_unchecked(&*self.0).expect("any 32 bytes are a seed");
        hash(&[SPKI_HEADER, pair.public_key().as_ref()].concat())
    }

    /// Creates a self-signed client certificate. Returns the certificate and its key in PEM.
    pub fn certificate(&self) -> Result<(String, Zeroizing<String>)> {
        self.self_signed(&self.identity(), &[], &[], CERTIFICATE_VALIDITY)
    }

    /// As [`ApiKey::certificate`], with these names. The certificate also works for a server.
    pub fn self_signed(
        &self,
        subject: &str,
        dns: &[String],
        ips: &[IpAddr],
        validity: Duration,
    ) -> Result<(String, Zeroizing<String>)> {
        let pkcs8 = Zeroizing::new([PKCS8_HEADER, &self.0[..]].concat());
        let key = WipedKeyPair(KeyPair::try_from(&pkcs8[..])?);
        let days = u32::try_from(validity.as_secs().div_ceil(DAY_SECONDS)).unwrap_or(u32::MAX);
        let mut params = dated_params(subject, days)?;
        params.not_after -= Duration::from_secs(u64::from(days) * DAY_SECONDS - validity.as_secs());
        if !dns.is_empty() || !ips.is_empty() {
            params.subject_alt_names = subject_alt_names(dns, ips)?;
        }
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok((params.self_signed(&key.0)?.pem(), key.to_pkcs8_pem()))
    }
}
