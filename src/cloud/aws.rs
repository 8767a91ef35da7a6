//! Signs requests to AWS (Signature Version 4).
//!
//! `object_store`, which stores snapshots in S3, also signs these requests and finds the
//! credentials of this machine. AWS's own library would need 28 more crates.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request};
use object_store::{
    BackoffConfig, RetryConfig,
    aws::{AmazonS3Builder, AwsAuthorizer, AwsCredential, AwsCredentialProvider},
    client::HttpRequestBody,
};
use zeroize::Zeroize as _;

use super::{TIMEOUT, printable};
use crate::{
    config::{AwsCredentials, SecretSource},
    secret::SecretString,
};

/// Signs the requests to one region.
pub struct Signer {
    pub(super) region: String,
    source: Source,
}

enum Source {
    Configured(AwsCredentials),
    /// The IAM role of this machine, container or pod.
    Role(Result<AwsCredentialProvider, String>),
}

/// Why a request was not signed.
pub enum SignError {
    /// The settings are wrong.
    Invalid(String),
    /// This machine has no IAM role, or cannot get its credentials now.
    NoCredentials(String),
}

impl Signer {
    /// Creates a signer. Without `credentials`, it uses those of this machine.
    pub fn new(region: String, credentials: Option<AwsCredentials>) -> Self {
        let source = credentials.map_or_else(|| Source::Role(role_credentials(&region)), Source::Configured);
        Self { region, source }
    }

    /// Returns the headers of a POST request, with its signature.
    pub async fn sign_post(
        &self,
        service: &str,
        url: &str,
        headers: &[(HeaderName, HeaderValue)],
        body: Bytes,
    ) -> Result<Vec<(HeaderName, HeaderValue)>, SignError> {
        let invalid = |error: &dyn std::fmt::Display| {
            SignError::Invalid(format!("cannot sign a request to AWS: {error}"))
        };
        url::Url::parse(url).map_err(|error| invalid(&error))?;
        let mut request =
            Request::post(url).body(HttpRequestBody::from(body)).map_err(|error| invalid(&error))?;
        request.headers_mut().extend(headers.iter().cloned());
        let credential = self.credential().await?;
        AwsAuthorizer::new(&credential, service, &self.region)
            .try_authorize(&mut request, None)
            .map_err(|error| invalid(&error))?;
        if let Some(mut credential) = Arc::into_inner(credential) {
            credential.secret_key.zeroize();
            credential.token.zeroize();
        }
        Ok(request.headers().iter().map(|(name, value)| (name.clone(), value.clone())).collect())
    }

    async fn credential(&self) -> Result<Arc<AwsCredential>, SignError> {
        let none = |why: &str| SignError::NoCredentials(format!("found no credentials for AWS ({why})"));
        let role = match &self.source {
            Source::Configured(own) => {
                return read_credentials(own).map(Arc::new).map_err(SignError::Invalid);
            }
            Source::Role(role) => role.as_ref().map_err(|why| none(why))?,
        };
        match tokio::time::timeout(TIMEOUT, role.get_credential()).await {
            Ok(found) => found.map_err(|error| none(&without_duration(&error.to_string()))),
            Err(_) => Err(none("the metadata service does not answer")),
        }
    }
}

/// Shortens an error such as `Generic S3 error:
/// Error performing PUT URL in 281ms, after 2 retries - HTTP error`. Without the duration it stays
/// the same, and the log does not repeat it.
fn without_duration(error: &str) -> String {
    let text = error.strip_prefix("Generic S3 error: ").unwrap_or(error);
    match (text.split_once(" in "), text.rsplit_once(" - ")) {
        (Some((what, _)), Some((_, why))) => {
            // The query of a request to STS has the token of the pod.
            printable(&format!("{}: {why}", what.split('?').next().unwrap_or_default()))
        }
        _ => printable(text),
    }
}

/// Reads the configured credentials.
fn read_credentials(credentials: &AwsCredentials) -> Result<AwsCredential, String> {
    let read = |source: &SecretSource| -> Result<SecretString, String> {
        let text = source.read()?;
        // `AwsAuthorizer` panics on other characters.
        match HeaderValue::from_str(text.expose()) {
            Ok(_) if text.expose().is_ascii() => Ok(text),
            _ => Err("the AWS credentials contain characters that cannot be sent".to_owned()),
        }
    };
    let token = credentials.session_token.as_ref().map(read).transpose()?;
    Ok(AwsCredential {
        key_id: read(&credentials.access_key)?.expose().to_owned(),
        secret_key: read(&credentials.secret_key)?.expose().to_owned(),
        token: token.map(|token| token.expose().to_owned()),
    })
}

/// Returns the source of this machine's AWS credentials, as the `AWS_` variables say.
/// It is web identity (EKS), task role (ECS) or instance profile (IMDSv2). `object_store` offers it
/// for S3 only, so this creates a client for a bucket that is never used.
fn role_credentials(region: &str) -> Result<AwsCredentialProvider, String> {
    let retry = RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: 2,
        retry_timeout: Duration::from_secs(5),
    };
    let builder =
        AmazonS3Builder::from_env().with_bucket_name("unused").with_region(region).with_retry(retry);
    builder.build().map(|unused| Arc::clone(unused.credentials())).map_err(|error| error.to_string())
}
