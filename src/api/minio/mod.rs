//! The front end for the key APIs of MinIO (`mc admin kms key`) and RustFS: `listener "minio"`.
//!
//! `endpoint` translates each HTTP request into a request on a transit mount, and `signature` into
//! its credential. The pipeline verifies the credential, and applies the policies of its access key.
//! `documents` and `error` render the response.

mod documents;
mod endpoint;
mod error;
mod signature;

use std::{sync::Arc, time::SystemTime};

use axum::{
    Router,
    extract::State,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use chrono::{DateTime, Utc};
use http::{StatusCode, header, request::Parts};
use serde_json::{Value, json};

use self::{
    endpoint::{Call, Endpoint},
    error::MinioError,
};
use super::listener::{FrontEnd, ListenerRules, VaultRequest};
use crate::{
    core::{Core, pipeline::RequestContext},
    logical::{ApiError, Credential, KeyErrorCode, Logical, Operation, ResponseBody, json, uuid},
};

/// The front end for the key APIs of MinIO and RustFS.
pub struct MinioApi {
    /// Path of the transit mount, with a final slash.
    mount: Arc<str>,
}

impl MinioApi {
    /// Creates the front end for the keys of a transit mount. Its path has a final slash.
    pub fn new(mount: &str) -> Self {
        Self { mount: mount.into() }
    }
}

impl FrontEnd for MinioApi {
    fn router(&self) -> Router<Arc<Core>> {
        let mount = Arc::clone(&self.mount);
        // `translate` has refused the unknown paths and methods, with MinIO's errors.
        Router::new().fallback(
            move |State(core): State<Arc<Core>>, vault: VaultRequest, head: Parts, body: Bytes| {
                handle(core, Arc::clone(&mount), vault, head, body)
            },
        )
    }

    /// Returns the vault request without a credential, because the signature covers the body.
    ///
    /// So the body has the limits of a client without credentials. No endpoint reads it.
    fn translate(&self, _: &Core, _: &ListenerRules, head: &Parts) -> Result<VaultRequest, Box<Response>> {
        match Call::parse(head).and_then(|call| call.to_request(&self.mount)) {
            Ok(request) => Ok(VaultRequest { request, context: RequestContext::default() }),
            Err(error) if head.headers.contains_key(header::AUTHORIZATION) => {
                Err(Box::new(render(head, &error, "")))
            }
            Err(_) => Err(Box::new(render(head, &MinioError::ACCESS_DENIED, ""))),
        }
    }

    fn error_renderer(&self, head: &Parts) -> fn(ApiError) -> Response {
        match is_admin_api(head) {
            true => |error| MinioError::from(error).to_json(""),
            false => |error| MinioError::from(error).to_xml(),
        }
    }
}

/// Answers a request that has passed the layers of the listener.
async fn handle(
    core: Arc<Core>,
    mount: Arc<str>,
    mut vault: VaultRequest,
    head: Parts,
    body: Bytes,
) -> Response {
    let request_id = uuid::format(&vault.request.id.0);
    let now_s = DateTime::<Utc>::from(SystemTime::now()).timestamp();
    let signed = signature::read(&head, &body, &mount, now_s);
    let result = match signed.and_then(|credential| endpoint::check_body(&body).map(|()| credential)) {
        Ok(credential) => {
            vault.request.credential = Some(Box::new(Credential::SigV4(credential)));
            answer(&core, &mount, &head, vault).await
        }
        // Without a credential, the pipeline refuses the request and audits that.
        Err(error) => {
            drop(run(&core, vault).await);
            Err(error)
        }
    };
    let code = result.as_ref().map_or_else(|error| error.code, |_| "OK");
    metrics::counter!("keystead_minio_requests_total", "code" => code).increment(1);
    tracing::debug!(request_id, code, "request to the MinIO API");
    match result {
        Ok(document) => ([(header::CONTENT_TYPE, "application/json")], document.to_string()).into_response(),
        Err(error) => render(&head, &error, &request_id),
    }
}

/// Runs a request with a credential. Returns the document of its endpoint.
async fn answer(
    core: &Arc<Core>,
    mount: &str,
    head: &Parts,
    vault: VaultRequest,
) -> Result<Value, MinioError> {
    let call = Call::parse(head)?;
    if call.endpoint == Endpoint::TestKey {
        return test_key(core, mount, &call, vault).await;
    }
    let result = run(core, vault).await;
    // The access key is valid, even if it may not list keys. `mc` expects this error.
    if call.endpoint == Endpoint::BucketLocation
        && matches!(result, Ok(_) | Err(ApiError::PermissionDenied | ApiError::NoRoute(_)))
    {
        return Err(MinioError::new(
            StatusCode::NOT_FOUND,
            "NoSuchBucket",
            "The specified bucket does not exist",
        ));
    }
    let data = result?;
    Ok(match call.endpoint {
        Endpoint::ListNames => documents::names(&data, call.parameter("pattern").unwrap_or_default()),
        Endpoint::ListDetails => documents::details(&data, call.limit()?),
        Endpoint::Create => documents::created(call.key()?),
        Endpoint::Describe => documents::key("described", &data)?,
        Endpoint::Enable => documents::key("enabled", &data)?,
        Endpoint::Disable => documents::key("disabled", &data)?,
        Endpoint::Status | Endpoint::BucketLocation | Endpoint::TestKey => documents::status(),
    })
}

/// Creates a data key and decrypts it. As in MinIO, a key that does not work is no HTTP error.
async fn test_key(
    core: &Arc<Core>,
    mount: &str,
    call: &Call,
    vault: VaultRequest,
) -> Result<Value, MinioError> {
    let name = call.key()?;
    let failed =
        |step: &str, error: ApiError| json!({ "key-id": name, step: MinioError::from(error).message });
    let first = &vault.request;
    let sender = (first.credential.clone(), first.client_address.clone(), first.headers.clone());
    let mut data_key = match run(core, vault).await {
        Ok(data_key) => data_key,
        Err(error @ (ApiError::Key(..) | ApiError::Invalid(_))) => {
            return Ok(failed("encryption-error", error));
        }
        Err(error) => return Err(error.into()),
    };
    let mut request = call.to_decryption(mount, &data_key["ciphertext"])?;
    (request.credential, request.client_address, request.headers) = sender;
    let mut decrypted = run(core, VaultRequest { request, context: RequestContext::default() }).await;
    let document = match &decrypted {
        Ok(data) if data["plaintext"] == data_key["plaintext"] => json!({ "key-id": name }),
        Ok(_) => {
            let why = "The generated and the decrypted data key do not match".to_owned();
            failed("decryption-error", ApiError::Key(KeyErrorCode::InvalidCiphertext, why))
        }
        Err(error) => failed("decryption-error", error.clone()),
    };
    json::wipe(&mut decrypted.iter_mut().chain([&mut data_key]));
    Ok(document)
}

/// Runs a request on the transit mount. Returns the data of the response; `null` for an empty list.
async fn run(core: &Arc<Core>, vault: VaultRequest) -> Result<Value, ApiError> {
    let is_list = vault.request.operation == Operation::List;
    let (response, completion) = Box::pin(core.handle_request(vault.request, vault.context)).await;
    completion.finish().await?;
    match response.result {
        Ok(ResponseBody::Logical(Logical { data: Some(data), .. })) => Ok(data.into()),
        Ok(_) => Err(ApiError::internal("a response of transit", &"it has no data")),
        Err(ApiError::NotFound) if is_list => Ok(Value::Null),
        Err(error) => Err(error),
    }
}

/// Whether errors are JSON, as in the admin APIs. Those of the S3 API are XML.
fn is_admin_api(head: &Parts) -> bool {
    ["/minio/", "/rustfs/"].iter().any(|prefix| head.uri.path().starts_with(prefix))
}

fn render(head: &Parts, error: &MinioError, request_id: &str) -> Response {
    if is_admin_api(head) { error.to_json(request_id) } else { error.to_xml() }
}
