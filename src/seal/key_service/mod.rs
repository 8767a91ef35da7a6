//! Auto-unseal with a key in the KMS of a cloud, or in the transit secrets engine of another vault.
//!
//! The service encrypts the KEK together with a hash of the additional authenticated data (AAD), so
//! that no service needs its own support for AAD. The key id names the key version that the service
//! used last. After a rotation it changes, and the leader encrypts the KEK again.
//!
//! To add a service, implement [`KeyService`] in a new file.
//!
//! Each request opens a new connection and reads secrets and certificates from their files again.
//! So a node uses replaced files without a restart.

mod aws_kms;
mod azure_key_vault;
mod google_kms;
mod transit;

use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderName, HeaderValue};
use bytes::Bytes;
use keystead_raft::BoxFuture;
use keystead_tls::ClientTls;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::auto_seal::{AutoSeal, MAX_BLOB_LEN, SealError, SealReport, SealedKek};
use super::config::{MAX_NAME_LEN, SealKind};
use crate::barrier::Aad;
use crate::client::{Client, ClientConfig, HttpResponse, Scheme};
use crate::cloud::{self, TIMEOUT, printable};
use crate::config::{AwsKmsConfig, AzureKeyVaultConfig, GoogleKmsConfig, TransitConfig};
use crate::secret::{Kek, SecretBytes};
use aws_kms::AwsKms;
use azure_key_vault::AzureKeyVault;
use google_kms::GoogleKms;
use transit::Transit;

/// First byte of a blob, followed by the ciphertext of the service.
const FORMAT: u8 = 1;

const AAD_TAG: &str = "keystead/v1/key-service";

/// Maximum size of a response in bytes.
const MAX_RESPONSE_BYTES: usize = 256 * 1024;

/// Capacity of a request body in bytes.
/// It never grows, because that would leave copies of a KEK in memory.
const BODY_BYTES: usize = 16 * 1024;

/// A service that encrypts data with a key that never leaves the service.
trait KeyService: Send + Sync + 'static {
    const KIND: SealKind;

    /// Returns the name of the service and of the key in one line, without secrets.
    fn description(&self) -> String;

    /// Encrypts `text`. Returns the id of the key version and the ciphertext.
    fn encrypt(
        &self,
        text: &SecretBytes,
    ) -> impl Future<Output = Result<(String, Vec<u8>), SealError>> + Send;

    /// Decrypts a ciphertext, whichever version of the key encrypted it.
    fn decrypt(&self, ciphertext: &[u8]) -> impl Future<Output = Result<SecretBytes, SealError>> + Send;

    /// Decrypts a ciphertext of the configured key only.
    fn decrypt_with_configured_key(
        &self,
        ciphertext: &[u8],
    ) -> impl Future<Output = Result<SecretBytes, SealError>> + Send {
        self.decrypt(ciphertext)
    }
}

/// The keys with which a service may decrypt.
#[derive(Clone, Copy)]
enum Keys {
    Any,
    Configured,
}

/// An auto seal that uses a [`KeyService`].
struct KeyServiceSeal<S> {
    name: String,
    service: Arc<S>,
}

/// Creates an auto seal with a key in AWS KMS.
pub(super) fn aws_kms_seal(name: &str, config: AwsKmsConfig) -> Arc<dyn AutoSeal> {
    Arc::new(KeyServiceSeal { name: name.to_owned(), service: Arc::new(AwsKms::new(config)) })
}

/// Creates an auto seal with a key in Azure Key Vault.
pub(super) fn azure_key_vault_seal(name: &str, config: AzureKeyVaultConfig) -> Arc<dyn AutoSeal> {
    Arc::new(KeyServiceSeal { name: name.to_owned(), service: Arc::new(AzureKeyVault::new(config)) })
}

/// Creates an auto seal with a key in Google Cloud KMS.
pub(super) fn google_kms_seal(name: &str, config: GoogleKmsConfig) -> Arc<dyn AutoSeal> {
    Arc::new(KeyServiceSeal { name: name.to_owned(), service: Arc::new(GoogleKms::new(config)) })
}

/// Creates an auto seal with a key in the transit secrets engine of another vault.
/// Starts the renewal of its token.
///
/// # Panics
/// Outside of a tokio runtime.
pub(super) fn transit_seal(name: &str, config: TransitConfig) -> Arc<dyn AutoSeal> {
    let service = Arc::new(Transit::new(config));
    transit::spawn_renewal(name, &service);
    Arc::new(KeyServiceSeal { name: name.to_owned(), service })
}

impl<S: KeyService> KeyServiceSeal<S> {
    async fn encrypt_kek(&self, kek: &Kek, aad: &[u8]) -> Result<SealedKek, SealError> {
        let text = SecretBytes::from([&kek.expose()[..], &hash::<S>(aad)].concat());
        let (key_id, ciphertext) = self.service.encrypt(&text).await?;
        let sealed = SealedKek { key_id, blob: [&[FORMAT], ciphertext.as_slice()].concat() };
        if sealed.blob.len() > MAX_BLOB_LEN || sealed.key_id.len() > MAX_NAME_LEN {
            let text = "the ciphertext or the key id of the service is too long; use a shorter key name";
            return Err(SealError::NeedsOperator(text.to_owned()));
        }
        match self.decrypt_kek(&sealed, aad, Keys::Any).await?.ct_eq(kek) {
            true => Ok(sealed),
            false => {
                Err(SealError::Unavailable("the service decrypts to other data than it encrypted".to_owned()))
            }
        }
    }

    async fn decrypt_kek(&self, sealed: &SealedKek, aad: &[u8], keys: Keys) -> Result<Kek, SealError> {
        let wrong = |what: &str| SealError::WrongKey(format!("the encrypted key has {what}"));
        let ciphertext = sealed.blob.strip_prefix(&[FORMAT]).ok_or_else(|| wrong("an unknown format"))?;
        let text = match keys {
            Keys::Any => self.service.decrypt(ciphertext).await?,
            Keys::Configured => self.service.decrypt_with_configured_key(ciphertext).await?,
        };
        match text.split_at_checked(Kek::LEN) {
            Some((kek, bound)) if bound == hash::<S>(aad) => Ok(Kek::filled(|own| own.copy_from_slice(kek))),
            _ => Err(wrong("been encrypted for another seal or vault")),
        }
    }

    /// Prefixes the message of an error with the name of the seal.
    fn named(&self, fault: SealError) -> SealError {
        let with_name = |text: String| format!("seal \"{}\": {text}", self.name);
        match fault {
            SealError::Unavailable(text) => SealError::Unavailable(with_name(text)),
            SealError::NeedsOperator(text) => SealError::NeedsOperator(with_name(text)),
            SealError::WrongKey(text) => SealError::WrongKey(with_name(text)),
        }
    }
}

/// Hash of the AAD, which the service encrypts together with the KEK.
fn hash<S: KeyService>(aad: &[u8]) -> [u8; 32] {
    Sha256::digest(Aad::new(AAD_TAG).field(S::KIND.name().as_bytes()).field(aad).finish()).into()
}

impl<S: KeyService> AutoSeal for KeyServiceSeal<S> {
    fn name(&self) -> &str {
        &self.name
    }

    fn kind(&self) -> SealKind {
        S::KIND
    }

    /// Enough time for three requests: credentials, encryption, decryption.
    fn deadline(&self) -> Duration {
        TIMEOUT * 3
    }

    fn encrypt<'a>(&'a self, kek: &'a Kek, aad: &'a [u8]) -> BoxFuture<'a, Result<SealedKek, SealError>> {
        Box::pin(async move { self.encrypt_kek(kek, aad).await.map_err(|fault| self.named(fault)) })
    }

    fn decrypt<'a>(&'a self, sealed: &'a SealedKek, aad: &'a [u8]) -> BoxFuture<'a, Result<Kek, SealError>> {
        Box::pin(
            async move { self.decrypt_kek(sealed, aad, Keys::Any).await.map_err(|fault| self.named(fault)) },
        )
    }

    fn decrypt_with_configured_key<'a>(
        &'a self,
        sealed: &'a SealedKek,
        aad: &'a [u8],
    ) -> BoxFuture<'a, Result<Kek, SealError>> {
        Box::pin(async move {
            self.decrypt_kek(sealed, aad, Keys::Configured).await.map_err(|fault| self.named(fault))
        })
    }

    fn random(&self, _len: usize) -> BoxFuture<'_, Result<Option<SecretBytes>, SealError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Encrypts zeros to find out the key version.
    /// Other requests that return it need more permissions.
    fn report(&self) -> BoxFuture<'_, Result<SealReport, SealError>> {
        Box::pin(async move {
            let encrypted = self.service.encrypt(&SecretBytes::from(vec![0; Kek::LEN])).await;
            let (key_id, _) = encrypted.map_err(|fault| self.named(fault))?;
            Ok(SealReport { description: self.service.description(), key_id })
        })
    }
}

/// Sends a POST request to a service. A response with an error status is not an error here.
async fn post(
    mut config: ClientConfig,
    tls: &ClientTls,
    path: &str,
    headers: &[(HeaderName, HeaderValue)],
    body: Bytes,
) -> Result<HttpResponse, SealError> {
    if config.address.scheme() == Scheme::Https {
        let tls = tls.build().map_err(|error| {
            SealError::NeedsOperator(format!("the TLS settings of this seal are invalid: {error}"))
        })?;
        config.tls = Some(tls);
    }
    config.proxies = cloud::proxies();
    config.timeout = TIMEOUT;
    config.max_response_bytes = MAX_RESPONSE_BYTES;
    let unreachable = |error: &dyn std::fmt::Display| {
        SealError::Unavailable(format!(
            "no answer: {error}; check the address, the network and the server; this node tries again"
        ))
    };
    let client = Client::new(config).map_err(|error| unreachable(&error))?;
    client.request("POST", path, Some(body), headers).await.map_err(|error| unreachable(&error))
}

/// Encodes a request body as JSON. Its memory is zeroized after it was sent.
fn json(value: &impl Serialize) -> Bytes {
    let mut body = Zeroizing::new(Vec::with_capacity(BODY_BYTES));
    serde_json::to_writer(&mut *body, value).expect("a structure of texts can be encoded");
    Bytes::from_owner(body)
}

fn tries_again(why: String) -> SealError {
    SealError::Unavailable(why + "; this node tries again")
}

fn invalid_response(service: &str) -> SealError {
    SealError::Unavailable(format!("{service} sent an invalid response; check that the address is right"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns its input as ciphertext.
    struct Echo;

    impl KeyService for Echo {
        const KIND: SealKind = SealKind::Transit;

        fn description(&self) -> String {
            String::new()
        }

        async fn encrypt(&self, text: &SecretBytes) -> Result<(String, Vec<u8>), SealError> {
            Ok(("key/v1".to_owned(), text.to_vec()))
        }

        async fn decrypt(&self, ciphertext: &[u8]) -> Result<SecretBytes, SealError> {
            Ok(SecretBytes::from(ciphertext.to_vec()))
        }
    }

    #[tokio::test]
    async fn kek_is_decrypted_only_with_the_same_aad() {
        let seal = KeyServiceSeal { name: "a".to_owned(), service: Arc::new(Echo) };
        let kek = Kek::from_bytes(&[1; 32]);
        let sealed = seal.encrypt(&kek, b"fields").await.unwrap();
        assert_eq!(sealed.blob[..33], [1; 33], "the format is stable");
        assert_eq!(hex::encode(&sealed.blob[33..]), hex::encode(hash::<Echo>(b"fields")));
        assert!(seal.decrypt(&sealed, b"fields").await.unwrap().ct_eq(&kek));
        let refused = seal.decrypt(&sealed, b"other").await.err().unwrap();
        assert!(
            matches!(&refused, SealError::WrongKey(text) if text.starts_with("seal \"a\": ")),
            "{refused}"
        );
        for blob in [vec![], vec![1], vec![2; 65], sealed.blob[..64].to_vec()] {
            let changed = SealedKek { blob, ..sealed.clone() };
            assert!(matches!(seal.decrypt(&changed, b"fields").await, Err(SealError::WrongKey(_))));
        }
    }
}
