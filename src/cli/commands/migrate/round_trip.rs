//! Proves that two servers have the same transit key: each accepts what the other has produced.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    api::{Api, is_outage},
    documents::Fields,
};
use crate::{cli::RequestError, logical::uuid};

/// An operation of a key, and the one that checks its result.
struct Operation {
    produce: &'static str,
    check: &'static str,
    /// The field with the message.
    input: &'static str,
    /// The field with the result.
    output: &'static str,
    /// The field of a key that says whether it has the operation. `None` for all keys.
    supported_if: Option<&'static str>,
}

/// Signing comes first, because it shows whether a version has a private key.
const OPERATIONS: [Operation; 3] = [
    Operation {
        produce: "sign",
        check: "verify",
        input: "input",
        output: "signature",
        supported_if: Some("supports_signing"),
    },
    Operation {
        produce: "encrypt",
        check: "decrypt",
        input: "plaintext",
        output: "ciphertext",
        supported_if: Some("supports_encryption"),
    },
    Operation { produce: "hmac", check: "verify", input: "input", output: "hmac", supported_if: None },
];

/// The round trips for one version of a key.
pub struct RoundTrip<'a> {
    /// Path of the engine, with a slash at the end.
    pub mount: &'a str,
    /// Name of the key.
    pub name: &'a str,
    /// The answer of the source to `GET keys/NAME`.
    pub key: &'a Value,
    /// Number of the version.
    pub version: u64,
}

impl RoundTrip<'_> {
    /// Runs each operation of the key in both directions. Returns the first failure as a text.
    ///
    /// # Errors
    /// If a server no longer responds, or denies a request.
    pub async fn failure(&self, source: &Api, target: &Api) -> Result<Option<String>, RequestError> {
        // The message is random, so that the signature is of no use for anything else.
        let message = STANDARD.encode(format!("keystead migrate vault {}", uuid::random()));
        let mut failure = Some(format!("the source cannot use version {}", self.version));
        let mut is_public_only = false;
        for operation in &OPERATIONS {
            // Vault closes the connection if it has to decrypt without a private key.
            if is_public_only && operation.check == "decrypt" {
                continue;
            }
            if operation.supported_if.is_some_and(|field| self.key[field] != true) {
                continue;
            }
            let Err(cause) = refusal(self.exchange(operation, &message, source, target).await)? else {
                failure = None;
                continue;
            };
            // An operation that the source cannot do alone says nothing about the copy.
            let Err(own_cause) = refusal(self.send(operation, &message, source, source).await)? else {
                let (produce, check, version) = (operation.produce, operation.check, self.version);
                return Ok(Some(format!("{produce} and {check} fail for version {version}: {cause}")));
            };
            is_public_only |= own_cause.contains("does not contain a private part");
        }
        Ok(failure)
    }

    async fn exchange(
        &self,
        operation: &Operation,
        message: &str,
        source: &Api,
        target: &Api,
    ) -> Result<(), RequestError> {
        let there = self.send(operation, message, source, target).await?;
        let back = self.send(operation, message, target, source).await?;
        // Clients of a convergent key search for ciphertexts.
        if self.key["convergent_encryption"] == true && there != back {
            return Err(RequestError::Unreadable("the convergent results differ".to_owned()));
        }
        Ok(())
    }

    /// Lets `from` produce a result, and `to` check it. Returns the result.
    async fn send(
        &self,
        operation: &Operation,
        message: &str,
        from: &Api,
        to: &Api,
    ) -> Result<Value, RequestError> {
        let body = json!({ (operation.input): message, "key_version": self.version });
        let mut produced = self.post(from, operation, operation.produce, body).await?;
        let result = produced.remove(operation.output).unwrap_or_default();
        let mut body = json!({ (operation.output): result });
        if operation.check == "verify" {
            body["input"] = message.into();
        }
        let checked = Value::from(self.post(to, operation, operation.check, body).await?);
        if checked["valid"] == true || checked["plaintext"] == message {
            return Ok(result);
        }
        Err(RequestError::Unreadable(format!("the other server does not accept the {}", operation.output)))
    }

    async fn post(
        &self,
        api: &Api,
        operation: &Operation,
        endpoint: &str,
        mut body: Value,
    ) -> Result<Fields, RequestError> {
        // HMAC keys are never derived.
        if self.key["derived"] == true && operation.produce != "hmac" {
            body["context"] = STANDARD.encode("keystead migrate vault").into();
        }
        api.post(&format!("{}{endpoint}/{}", self.mount, self.name), &body).await
    }
}

/// Separates an error that is about the key, as a text, from those about the server or the token.
fn refusal<T>(result: Result<T, RequestError>) -> Result<Result<T, String>, RequestError> {
    match result {
        Err(error) if is_outage(&error) || error.status() == Some(403) => Err(error),
        result => Ok(result.map_err(|error| error.cause())),
    }
}
