//! Azure Key Vault and Managed HSM (API version 7.4), with the operations `wrapkey` and `unwrapkey`.
//!
//! Only the version of the key that wrapped a value can unwrap it. So a ciphertext is that version,
//! `/`, and the wrapped value in base64url.

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::{KeyService, invalid_response, json, printable, tries_again};
use crate::{
    cloud::{Request, azure, oauth::TokenCache},
    config::AzureKeyVaultConfig,
    seal::{SealError, SealKind},
    secret::{SecretBytes, SecretString},
};

const SERVICE: &str = "Azure Key Vault";

/// Client for a key in Azure Key Vault.
pub(super) struct AzureKeyVault {
    config: AzureKeyVaultConfig,
    tokens: TokenCache,
}

#[derive(Serialize)]
struct Operation<'a> {
    alg: &'a str,
    value: &'a str,
}

#[derive(Deserialize)]
struct Outcome {
    /// URL of the version of the key.
    #[serde(default)]
    kid: String,
    value: SecretString,
}

#[derive(Default, Deserialize)]
struct ErrorBody {
    error: ErrorDetails,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorDetails {
    code: String,
    message: String,
}

impl AzureKeyVault {
    pub(super) fn new(config: AzureKeyVaultConfig) -> Self {
        Self { config, tokens: TokenCache::default() }
    }

    async fn call(&self, operation: &str, value: &str) -> Result<Outcome, SealError> {
        let AzureKeyVaultConfig { vault_name, key_name, domain, credentials } = &self.config;
        let url = format!("https://{vault_name}.{domain}/keys/{key_name}/{operation}?api-version=7.4");
        let body = json(&Operation { alg: "RSA-OAEP-256", value });
        let request = || Request::new("POST", url.clone()).body("application/json", body.clone());
        let resource = format!("https://{domain}");
        let token = Box::pin(azure::token(credentials, &resource));
        let response = self.tokens.send(token, request).await.map_err(tries_again)?;
        if response.status != StatusCode::OK {
            let ErrorBody { error } = serde_json::from_slice(&response.body).unwrap_or_default();
            return Err(fault(response.status, &error, operation.ends_with("unwrapkey")));
        }
        serde_json::from_slice(&response.body).map_err(|_| invalid_response(SERVICE))
    }
}

fn fault(status: StatusCode, error: &ErrorDetails, unwraps: bool) -> SealError {
    let message = error.message.lines().next().unwrap_or_default();
    let answer = printable(&format!("{} {} {message}", status.as_u16(), error.code));
    let with = |remedy: &str| format!("{SERVICE} answers \"{answer}\": {remedy}");
    let needs = |remedy: &str| SealError::NeedsOperator(with(remedy));
    match status.as_u16() {
        400 | 404 if unwraps => SealError::WrongKey(with(
            "another key encrypted this, or the key was deleted; correct vault_name and key_name, or recover the key",
        )),
        400 => needs("key_name must name an RSA key that permits wrapKey and unwrapKey"),
        401 => needs("check that tenant_id, environment and resource are those of the key vault"),
        403 if message.contains("disabled key") || message.contains("expired key") => {
            needs("enable the key and its earlier versions, and check their dates")
        }
        403 => needs(
            "allow wrapKey and unwrapKey to the identity of this node (role Key Vault Crypto Service Encryption User), and check the firewall of the key vault",
        ),
        404 => needs("correct vault_name and key_name, or recover the deleted key"),
        _ => tries_again(with("check the status and the limits of the service")),
    }
}

/// A version becomes a part of a URL, and a sealed node cannot verify where it comes from.
fn is_version(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

impl KeyService for AzureKeyVault {
    const KIND: SealKind = SealKind::AzureKeyVault;

    fn description(&self) -> String {
        let AzureKeyVaultConfig { vault_name, key_name, domain, .. } = &self.config;
        format!("{SERVICE} key {key_name} in {vault_name}.{domain}")
    }

    async fn encrypt(&self, text: &SecretBytes) -> Result<(String, Vec<u8>), SealError> {
        let text = SecretString::new(BASE64_URL_SAFE_NO_PAD.encode(&**text));
        let Outcome { kid, value } = self.call("wrapkey", text.expose()).await?;
        let version = kid.rsplit('/').next().filter(|version| is_version(version));
        let version = version.ok_or_else(|| invalid_response(SERVICE))?;
        Ok((
            format!("{}/{version}", self.config.key_name),
            format!("{version}/{}", value.expose()).into_bytes(),
        ))
    }

    async fn decrypt(&self, ciphertext: &[u8]) -> Result<SecretBytes, SealError> {
        let parts = std::str::from_utf8(ciphertext).ok().and_then(|text| text.split_once('/'));
        let Some((version, value)) = parts.filter(|(version, _)| is_version(version)) else {
            return Err(SealError::WrongKey("the encrypted key has an unknown format".to_owned()));
        };
        let Outcome { value, .. } = self.call(&format!("{version}/unwrapkey"), value).await?;
        let text = BASE64_URL_SAFE_NO_PAD.decode(value.expose().trim_end_matches('='));
        text.map(SecretBytes::from).map_err(|_| invalid_response(SERVICE))
    }
}
