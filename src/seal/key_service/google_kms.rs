//! Google Cloud KMS (REST API v1), with the operations `encrypt` and `decrypt`.
//!
//! The optional checksums are not used, because the seal decrypts each result and compares it.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::StatusCode;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{KeyService, invalid_response, json, printable, tries_again};
use crate::{
    cloud::{Request, google, oauth::TokenCache},
    config::GoogleKmsConfig,
    seal::{SealError, SealKind},
    secret::{SecretBytes, SecretString},
};

const SERVICE: &str = "Google Cloud KMS";

/// Client for a key in Google Cloud KMS.
pub(super) struct GoogleKms {
    config: GoogleKmsConfig,
    tokens: TokenCache,
}

/// The body of a request, in base64.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Input<'a> {
    Plaintext(&'a str),
    Ciphertext(&'a str),
}

#[derive(Deserialize)]
struct Encrypted {
    /// Resource name of the version of the key.
    name: String,
    ciphertext: String,
}

#[derive(Deserialize)]
struct Decrypted {
    plaintext: SecretString,
}

#[derive(Default, Deserialize)]
struct ErrorBody {
    error: ErrorDetails,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorDetails {
    status: String,
    message: String,
}

impl GoogleKms {
    pub(super) fn new(config: GoogleKmsConfig) -> Self {
        Self { config, tokens: TokenCache::default() }
    }

    async fn call<T: DeserializeOwned>(&self, operation: &str, input: Input<'_>) -> Result<T, SealError> {
        let url = format!("https://cloudkms.googleapis.com/v1/{}:{operation}", self.config.key);
        let body = json(&input);
        let request = || Request::new("POST", url.clone()).body("application/json", body.clone());
        let token = Box::pin(google::token(self.config.credentials.as_ref()));
        let response = self.tokens.send(token, request).await.map_err(tries_again)?;
        if response.status != StatusCode::OK {
            let ErrorBody { error } = serde_json::from_slice(&response.body).unwrap_or_default();
            return Err(fault(response.status, &error, operation));
        }
        serde_json::from_slice(&response.body).map_err(|_| invalid_response(SERVICE))
    }
}

fn fault(status: StatusCode, error: &ErrorDetails, operation: &str) -> SealError {
    let answer = printable(&format!("{} {} {}", status.as_u16(), error.status, error.message));
    let with = |remedy: &str| format!("{SERVICE} answers \"{answer}\": {remedy}");
    let needs = |remedy: &str| SealError::NeedsOperator(with(remedy));
    match status.as_u16() {
        400 if error.status == "FAILED_PRECONDITION" => {
            needs("enable the key version, or restore it; the key must have the purpose ENCRYPT_DECRYPT")
        }
        400 if operation == "decrypt" => {
            SealError::WrongKey(with("another key encrypted this; correct key_ring and crypto_key"))
        }
        400 | 404 => needs("correct project, region, key_ring and crypto_key"),
        401 => needs("correct the credentials"),
        403 => needs(
            "grant roles/cloudkms.cryptoKeyEncrypterDecrypter on the key to the service account of this node, and check its access scopes",
        ),
        _ => tries_again(with("check the status and the limits of the service")),
    }
}

impl KeyService for GoogleKms {
    const KIND: SealKind = SealKind::GoogleKms;

    fn description(&self) -> String {
        format!("{SERVICE} key {}", self.config.key)
    }

    async fn encrypt(&self, text: &SecretBytes) -> Result<(String, Vec<u8>), SealError> {
        let text = SecretString::new(BASE64_STANDARD.encode(&**text));
        let Encrypted { name, ciphertext } = self.call("encrypt", Input::Plaintext(text.expose())).await?;
        let key_id =
            name.rsplit("/cryptoKeys/").next().unwrap_or_default().replace("/cryptoKeyVersions/", "/");
        Ok((key_id, BASE64_STANDARD.decode(ciphertext).map_err(|_| invalid_response(SERVICE))?))
    }

    async fn decrypt(&self, ciphertext: &[u8]) -> Result<SecretBytes, SealError> {
        let ciphertext = BASE64_STANDARD.encode(ciphertext);
        let Decrypted { plaintext } = self.call("decrypt", Input::Ciphertext(&ciphertext)).await?;
        BASE64_STANDARD
            .decode(plaintext.expose())
            .map(SecretBytes::from)
            .map_err(|_| invalid_response(SERVICE))
    }
}
