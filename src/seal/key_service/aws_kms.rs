//! AWS KMS (API version 2014-11-01), with the operations `Encrypt` and `Decrypt`.

use ::http::{HeaderName, HeaderValue, StatusCode, header};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use keystead_tls::ClientTls;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{KeyService, invalid_response, json, post, printable};
use crate::client::{Address, ClientConfig};
use crate::cloud::aws::{SignError, Signer};
use crate::config::AwsKmsConfig;
use crate::seal::{SealError, SealKind};
use crate::secret::{SecretBytes, SecretString};

const NO_CREDENTIALS: &str = "set access_key and secret_key (AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY), or give this \
                              machine an IAM role";

/// Client for a key in AWS KMS.
pub(super) struct AwsKms {
    config: AwsKmsConfig,
    signer: Signer,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Encrypt<'a> {
    key_id: &'a str,
    plaintext: &'a str,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Encrypted {
    /// ARN of the key.
    key_id: String,
    ciphertext_blob: String,
}

/// A request to decrypt.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Decrypt<'a> {
    ciphertext_blob: &'a str,
    /// Without it, AWS finds the key in the ciphertext. So an alias may point to a new key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_id: Option<&'a str>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Decrypted {
    plaintext: String,
}

#[derive(Default, Deserialize)]
struct ErrorBody {
    #[serde(default, rename = "__type")]
    code: String,
    #[serde(default, alias = "Message")]
    message: String,
}

impl AwsKms {
    pub(super) fn new(config: AwsKmsConfig) -> Self {
        Self { signer: Signer::new(config.region.clone(), config.credentials.clone()), config }
    }

    async fn decrypt_with(&self, ciphertext: &[u8], key_id: Option<&str>) -> Result<SecretBytes, SealError> {
        let request = Decrypt { ciphertext_blob: &BASE64_STANDARD.encode(ciphertext), key_id };
        let decrypted: Decrypted = self.call("Decrypt", &request).await?;
        let text = SecretString::new(decrypted.plaintext);
        BASE64_STANDARD.decode(text.expose()).map(SecretBytes::from).map_err(|_| invalid_response("AWS KMS"))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: &impl Serialize,
    ) -> Result<T, SealError> {
        let address = Address::parse(&self.config.endpoint);
        let address = address.map_err(|error| SealError::NeedsOperator(format!("endpoint: {error}")))?;
        let body = json(body);
        let target = HeaderValue::try_from(format!("TrentService.{operation}")).expect("a name of letters");
        let headers = [
            (header::CONTENT_TYPE, HeaderValue::from_static("application/x-amz-json-1.1")),
            (HeaderName::from_static("x-amz-target"), target),
        ];
        let signed = self.signer.sign_post("kms", &format!("{address}/"), &headers, body.clone()).await;
        let headers = signed.map_err(|error| match error {
            SignError::Invalid(why) => SealError::NeedsOperator(why),
            SignError::NoCredentials(why) => SealError::Unavailable(format!("{why}; {NO_CREDENTIALS}")),
        })?;
        let response = post(ClientConfig::new(address), &ClientTls::default(), "/", &headers, body).await?;
        if response.status != StatusCode::OK {
            let error = serde_json::from_slice(&response.body).unwrap_or_default();
            return Err(fault(response.status, &error));
        }
        serde_json::from_slice(&response.body).map_err(|_| invalid_response("AWS KMS"))
    }
}

/// Converts an error response of AWS KMS.
/// The codes are those of the operations and AWS's common errors.
fn fault(status: StatusCode, error: &ErrorBody) -> SealError {
    let code = error.code.rsplit('#').next().unwrap_or_default();
    let answer = format!("{} {}", printable(code), printable(&error.message));
    let answer = if code.is_empty() { status.to_string() } else { answer.trim_end().to_owned() };
    let needs = |what: &str| SealError::NeedsOperator(format!("AWS KMS answers \"{answer}\": {what}"));
    match code {
        "NotFoundException" | "InvalidArnException" => needs("correct kms_key_id and region"),
        "AccessDeniedException" => {
            needs("allow kms:Encrypt and kms:Decrypt on the key to the credentials of this node")
        }
        "DisabledException" | "KMSInvalidStateException" => needs("enable the key, or cancel its deletion"),
        "InvalidKeyUsageException" => needs("kms_key_id must name a symmetric key for encryption"),
        "ExpiredTokenException" => needs("the temporary credentials have expired; replace them"),
        "InvalidCiphertextException" | "IncorrectKeyException" => {
            SealError::WrongKey(format!("AWS KMS answers \"{answer}\": another key encrypted this"))
        }
        "UnrecognizedClientException"
        | "InvalidClientTokenId"
        | "InvalidSignatureException"
        | "SignatureDoesNotMatch"
        | "IncompleteSignature"
        | "MissingAuthenticationToken" => {
            needs("correct access_key, secret_key and session_token, and check the clock of this machine")
        }
        _ if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            needs("correct the credentials, and check that they may use the key")
        }
        _ => SealError::Unavailable(format!("AWS KMS answers \"{answer}\"; this node tries again")),
    }
}

impl KeyService for AwsKms {
    const KIND: SealKind = SealKind::AwsKms;

    fn description(&self) -> String {
        format!("AWS KMS key {} in {}", self.config.key_id, self.config.region)
    }

    async fn encrypt(&self, text: &SecretBytes) -> Result<(String, Vec<u8>), SealError> {
        let text = SecretString::new(BASE64_STANDARD.encode(&**text));
        let request = Encrypt { key_id: &self.config.key_id, plaintext: text.expose() };
        let encrypted: Encrypted = self.call("Encrypt", &request).await?;
        let blob =
            BASE64_STANDARD.decode(encrypted.ciphertext_blob).map_err(|_| invalid_response("AWS KMS"))?;
        // The last part of the ARN is the same for all replicas of a multi-region key.
        let key_id = encrypted.key_id.rsplit('/').next().unwrap_or_default().to_owned();
        Ok((key_id, blob))
    }

    async fn decrypt(&self, ciphertext: &[u8]) -> Result<SecretBytes, SealError> {
        self.decrypt_with(ciphertext, None).await
    }

    async fn decrypt_with_configured_key(&self, ciphertext: &[u8]) -> Result<SecretBytes, SealError> {
        self.decrypt_with(ciphertext, Some(&self.config.key_id)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_messages_name_the_remedy() {
        let of = |status, body: &str| {
            let status = StatusCode::from_u16(status).unwrap();
            fault(status, &serde_json::from_str(body).unwrap_or_default())
        };
        for (status, body, phrase) in [
            (
                400,
                r#"{"__type":"com.amazonaws.kms#NotFoundException","message":"no \u001b key"}"#,
                "kms_key_id",
            ),
            (400, r#"{"__type":"AccessDeniedException","Message":"x"}"#, "allow kms:Encrypt"),
            (400, r#"{"__type":"KMSInvalidStateException"}"#, "enable the key"),
            (400, r#"{"__type":"UnrecognizedClientException"}"#, "correct access_key"),
            (403, "<html>", "403 Forbidden"),
        ] {
            let SealError::NeedsOperator(text) = of(status, body) else { panic!("{body}") };
            assert!(text.contains(phrase) && !text.contains('\u{1b}'), "{text}");
        }
        assert!(matches!(of(400, r#"{"__type":"InvalidCiphertextException"}"#), SealError::WrongKey(_)));
        for (status, body) in [(400, r#"{"__type":"ThrottlingException"}"#), (500, ""), (503, "[]")] {
            assert!(matches!(of(status, body), SealError::Unavailable(_)), "{body}");
        }
    }
}
