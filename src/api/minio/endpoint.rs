//! The endpoints, and the request on the transit mount that each of them stands for.

use http::{StatusCode, request::Parts};
use serde_json::{Map, Value, json};

use super::{error::MinioError, signature::MAX_QUERY_BYTES};
use crate::logical::{
    Operation::{self, List, Read, Update},
    Request, RequestPath, json, parse_query,
};

/// Default and maximum number of keys in a response to [`Endpoint::ListDetails`].
const PAGE_SIZE: usize = 1_000;
/// Maximum length of the name of a key in bytes.
const MAX_NAME_BYTES: usize = 255;

const UNKNOWN: MinioError = MinioError::new(
    StatusCode::NOT_IMPLEMENTED,
    "NotImplemented",
    "This server only manages keys. It does not have this API.",
);
const WRONG_METHOD: MinioError = MinioError::new(
    StatusCode::METHOD_NOT_ALLOWED,
    "MethodNotAllowed",
    "The specified method is not allowed against this resource.",
);
const WRONG_QUERY: MinioError =
    MinioError::new(StatusCode::BAD_REQUEST, "InvalidArgument", "The query is invalid or too long.");
const WRONG_NAME: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "InvalidArgument",
    "Name a key, with letters, digits, '-', '_' and '.'. This server has no default key.",
);
const HAS_BODY: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "InvalidArgument",
    "This server reads no fields from the body. Name the key in the query, or use the Vault API.",
);
const HAS_FILTER: MinioError = MinioError::new(
    StatusCode::BAD_REQUEST,
    "InvalidArgument",
    "This server does not filter keys by status or usage. Each key in the list has both fields.",
);

/// An endpoint of the key APIs of MinIO and RustFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    /// `mc alias set` asks for the region of a random bucket, to check its access key.
    BucketLocation,
    /// `mc admin kms key list`
    ListNames,
    /// `mc admin kms key status` creates a data key and decrypts it.
    TestKey,
    /// Creates a key, for MinIO and RustFS.
    Create,
    /// The health of the key store, for RustFS.
    Status,
    /// Lists keys with their properties, for RustFS.
    ListDetails,
    /// Describes a key, for RustFS.
    Describe,
    /// Enables a key, for RustFS.
    Enable,
    /// Disables a key, for RustFS.
    Disable,
}

/// Methods and paths of the admin APIs.
const ENDPOINTS: [(&str, &str, Endpoint); 9] = [
    ("POST", "/minio/kms/v1/key/create", Endpoint::Create),
    ("GET", "/minio/kms/v1/key/list", Endpoint::ListNames),
    ("GET", "/minio/kms/v1/key/status", Endpoint::TestKey),
    ("GET", "/rustfs/admin/v3/kms/status", Endpoint::Status),
    ("POST", "/rustfs/admin/v3/kms/key/create", Endpoint::Create),
    ("GET", "/rustfs/admin/v3/kms/key/list", Endpoint::ListDetails),
    ("GET", "/rustfs/admin/v3/kms/key/status", Endpoint::Describe),
    ("PUT", "/rustfs/admin/v3/kms/key/enable", Endpoint::Enable),
    ("PUT", "/rustfs/admin/v3/kms/key/disable", Endpoint::Disable),
];

/// An endpoint with its parameters.
pub(super) struct Call {
    pub endpoint: Endpoint,
    query: Map<String, Value>,
}

impl Call {
    /// Finds the endpoint of an HTTP request.
    pub fn parse(head: &Parts) -> Result<Self, MinioError> {
        let query = Some(head.uri.query().unwrap_or_default()).filter(|query| query.len() <= MAX_QUERY_BYTES);
        let query = query.and_then(|query| parse_query(query).ok()).ok_or(WRONG_QUERY)?;
        let endpoint = match ENDPOINTS.iter().find(|(_, path, _)| *path == head.uri.path()) {
            Some((method, _, endpoint)) if *method == head.method.as_str() => *endpoint,
            Some(_) => return Err(WRONG_METHOD),
            None if head.uri.path().starts_with("/probe-b") && query.contains_key("location") => {
                Endpoint::BucketLocation
            }
            None => return Err(UNKNOWN),
        };
        Ok(Self { endpoint, query })
    }

    /// Returns a parameter of the query, unless it is empty.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name)?.as_str().filter(|value| !value.is_empty())
    }

    /// Returns the name of the key. It is one segment of a path, so it cannot leave the mount.
    pub fn key(&self) -> Result<&str, MinioError> {
        let is_valid = |name: &&str| {
            name.len() <= MAX_NAME_BYTES
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let sent = ["key-id", "keyName", "keyId"].into_iter().find_map(|name| self.parameter(name));
        sent.filter(is_valid).ok_or(WRONG_NAME)
    }

    /// Returns the maximum number of keys in the response.
    pub fn limit(&self) -> Result<usize, MinioError> {
        let limit = self.parameter("limit").map_or(Ok(PAGE_SIZE), str::parse).map_err(|_| WRONG_QUERY)?;
        Ok(limit.min(PAGE_SIZE))
    }

    /// Returns the request on the transit mount, without a credential.
    pub fn to_request(&self, mount: &str) -> Result<Request, MinioError> {
        let (operation, path, fields) = match self.endpoint {
            Endpoint::BucketLocation | Endpoint::Status => (List, "keys/".to_owned(), json!({ "limit": 1 })),
            Endpoint::ListNames => (List, "keys/".to_owned(), json!({})),
            Endpoint::ListDetails if self.parameter("status").or(self.parameter("usage")).is_some() => {
                return Err(HAS_FILTER);
            }
            Endpoint::ListDetails => {
                // One more key tells whether the list goes on.
                let after = self.parameter("marker").unwrap_or_default();
                (List, "metadata/".to_owned(), json!({ "after": after, "limit": self.limit()? + 1 }))
            }
            Endpoint::Create => (Update, format!("keys/{}", self.key()?), json!({ "fail_if_exists": true })),
            Endpoint::Describe => (Read, format!("keys/{}/metadata", self.key()?), json!({})),
            Endpoint::Enable => (Update, format!("keys/{}/enable", self.key()?), json!({})),
            Endpoint::Disable => (Update, format!("keys/{}/disable", self.key()?), json!({})),
            Endpoint::TestKey => (
                Update,
                format!("datakey/plaintext/{}", self.key()?),
                json!({ "ciphertext_format": "envelope" }),
            ),
        };
        request(operation, mount, &path, fields)
    }

    /// Returns the second request of [`Endpoint::TestKey`], without a credential.
    pub fn to_decryption(&self, mount: &str, ciphertext: &Value) -> Result<Request, MinioError> {
        request(Update, mount, &format!("decrypt/{}", self.key()?), json!({ "ciphertext": ciphertext }))
    }
}

/// Refuses a body with fields, because a key must not be created without the options in them.
pub(super) fn check_body(body: &[u8]) -> Result<(), MinioError> {
    if matches!(body.trim_ascii(), b"" | b"{}") { Ok(()) } else { Err(HAS_BODY) }
}

fn request(operation: Operation, mount: &str, path: &str, fields: Value) -> Result<Request, MinioError> {
    // The names `.` and `..` fail here.
    let path = RequestPath::from_decoded(format!("{mount}{path}")).map_err(|_| WRONG_NAME)?;
    let mut request = Request::new(operation, path);
    request.data = json::into_object(fields);
    Ok(request)
}
