//! Sends requests to the source and the target of a migration.

use std::time::{Duration, Instant};

use bytes::Bytes;
use keystead_client::documents::{self, SealStatus};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use crate::{
    cli::{Envelope, RequestError, session::wiped_body},
    client::{Client, escape_path},
};

/// Time for which a failed request is repeated, once per second. A failover takes less time. A rate
/// limit quota of the source lets some of the requests through in each second.
const RETRY_TIME: Duration = Duration::from_secs(30);

/// The path with which a token reads its own properties.
const OWN_TOKEN: &str = "auth/token/lookup-self";

/// Client for one of the two servers, the source or the target.
pub struct Api(pub Client);

/// Whether the server or the token cannot be used now, so that other requests would fail too.
pub fn is_outage(error: &RequestError) -> bool {
    match error {
        RequestError::Client(_) => true,
        error => matches!(error.status(), Some(412 | 429 | 502..=504)) || is_invalid_token(error),
    }
}

/// Whether the token has expired or was revoked.
fn is_invalid_token(error: &RequestError) -> bool {
    error.status() == Some(403) && error.url().is_some_and(|url| url.ends_with(OWN_TOKEN))
}

fn unreadable(error: impl std::fmt::Display) -> RequestError {
    RequestError::Unreadable(format!("error parsing the response: {error}"))
}

impl Api {
    /// Checks that the server accepts the token. Returns its seal status.
    pub async fn check(&self) -> Result<SealStatus, RequestError> {
        // The seal status is plain JSON. `Envelope` would mistake its field `warnings` for an envelope.
        let status = self.response_body("GET", "sys/seal-status", None).await?;
        self.read_once(OWN_TOKEN).await?;
        let status = status.map_or(Ok(Value::Null), |body| serde_json::from_slice(&body));
        status.and_then(|status| documents::parse(&status)).map_err(unreadable)
    }

    /// Reads the fields at a path, without retries.
    async fn read_once(&self, path: &str) -> Result<Option<Map<String, Value>>, RequestError> {
        self.send("GET", &escape_path(path), None).await
    }

    /// Sends a request and returns the field `data` of the response.
    /// `None` for a read with status 404, and for a response without data.
    async fn send(
        &self,
        method: &str,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Option<Map<String, Value>>, RequestError> {
        let Some(body) = self.response_body(method, target, body).await? else { return Ok(None) };
        Ok(Envelope::parse(&body).map_err(unreadable)?.data)
    }

    /// Sends a request. `None` for a read with status 404, and for an empty response.
    async fn response_body(
        &self,
        method: &str,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Option<Bytes>, RequestError> {
        let body = body.map(|body| wiped_body(Zeroizing::new(body.to_string())));
        let response = self.0.request(method, &format!("/v1/{target}"), body, &[]).await;
        let response = response.map_err(RequestError::Client)?;
        if response.status == 404 && method == "GET" {
            return Ok(None);
        }
        if !response.status.is_success() {
            return Err(RequestError::from_response(method, None, &response));
        }
        Ok(Some(response.body).filter(|body| !body.is_empty()))
    }

    async fn with_retries(
        &self,
        method: &str,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Option<Map<String, Value>>, RequestError> {
        let begun = Instant::now();
        loop {
            match self.send(method, target, body).await {
                Err(error) if is_outage(&error) && begun.elapsed() < RETRY_TIME => {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                // Many versions of Vault use the same message for an expired token and for a missing
                // permission.
                Err(error) if error.status() == Some(403) => {
                    let own_token = self.read_once(OWN_TOKEN).await;
                    return Err(own_token.err().filter(is_invalid_token).unwrap_or(error));
                }
                outcome => return outcome,
            }
        }
    }

    /// Reads the fields at a path. `None` if the path has no value.
    pub async fn read(&self, path: &str) -> Result<Option<Map<String, Value>>, RequestError> {
        self.with_retries("GET", &escape_path(path), None).await
    }

    /// Reads one version of a KV version 2 secret. `None` if the version was deleted.
    pub async fn read_version(&self, path: &str, number: u64) -> Result<Option<Value>, RequestError> {
        let target = format!("{}?version={number}", escape_path(path));
        Ok(self.with_retries("GET", &target, None).await?.and_then(|mut fields| fields.remove("data")))
    }

    /// Lists the names at a path, in the order of the server.
    pub async fn list(&self, path: &str) -> Result<Vec<String>, RequestError> {
        let found = self.with_retries("GET", &format!("{}?list=true", escape_path(path)), None).await?;
        let Some(Value::Array(names)) = found.and_then(|mut fields| fields.remove("keys")) else {
            return Ok(Vec::new());
        };
        Ok(names.into_iter().filter_map(|name| name.as_str().map(str::to_owned)).collect())
    }

    /// Writes `body` to an API path.
    pub async fn write(&self, path: &str, body: &Value) -> Result<(), RequestError> {
        // A read shows `null` for a setting that was never written, but a write of `null` stores an empty value.
        let mut body = body.clone();
        if let Some(settings) = body.as_object_mut().filter(|_| path.starts_with("auth/")) {
            settings.retain(|_, value| !value.is_null());
        }
        self.post(path, &body).await.map(drop)
    }

    /// Sends `body` to an API path, and returns the fields of the response.
    pub async fn post(&self, path: &str, body: &Value) -> Result<Map<String, Value>, RequestError> {
        Ok(self.with_retries("POST", &escape_path(path), Some(body)).await?.unwrap_or_default())
    }

    /// Deletes the data at an API path.
    pub async fn delete(&self, path: &str) -> Result<(), RequestError> {
        self.with_retries("DELETE", &escape_path(path), None).await.map(drop)
    }
}
