//! The response to a request, before it is rendered as HTTP.

use std::{collections::BTreeMap, fmt, io, sync::Arc};

use bincode::{Decode, Encode};
use bytes::Bytes;
use keystead_storage::RequestId;
use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use tokio::sync::mpsc;

use super::{
    ApiError, HttpResponse, Operation, json,
    record::{Record, record, upgrade_needed},
};
use crate::secret::{SecretBytes, SecretString};

/// The response to a request: a body or an error.
///
/// It can contain a secret, so `Debug` prints nothing of its content.
#[derive(Clone)]
#[cfg_attr(test, derive(PartialEq))]
pub struct Response {
    /// The id of the request. Clients see it as a UUID.
    pub id: RequestId,
    /// The body of a successful response, or the error.
    pub result: HandlerResult,
}

/// What the handler of a request returns: the body of the response, or the error for the client.
pub type HandlerResult = Result<ResponseBody, ApiError>;

/// The body of a successful response.
#[derive(Clone)]
#[cfg_attr(test, derive(PartialEq))]
pub enum ResponseBody {
    /// No body.
    NoContent,
    /// A JSON document with Vault's standard fields.
    Logical(Logical),
    /// Like `Logical`, with status 404. For example, a deleted version of a secret still has
    /// metadata.
    NotFound(Logical),
    /// A version of a KV secret, whose stored JSON text is sent without parsing it.
    KvVersion(KvVersion),
    /// Another JSON document, already serialized.
    Raw(String),
    /// The document of `sys/health`.
    Health {
        /// The state that decides the status code.
        state: HealthState,
        /// The status code that the client has asked for instead.
        code: Option<u16>,
        /// The JSON document.
        body: String,
    },
    /// Text with another content type.
    Text {
        /// The content type.
        content_type: String,
        /// The text.
        body: String,
    },
    /// Bytes with their own status and headers.
    Http(HttpResponse),
    /// A streamed response.
    Download(Download),
    /// A redirect.
    Redirect {
        /// The absolute URL.
        location: String,
    },
}

/// A response body that is streamed, such as a snapshot. It cannot be forwarded.
#[derive(Clone)]
pub struct Download {
    content_type: &'static str,
    chunks: Arc<Mutex<Option<mpsc::Receiver<io::Result<Bytes>>>>>,
}

impl Download {
    /// Streams the chunks from a channel.
    ///
    /// An error closes the connection, so that the client knows that the response is incomplete.
    #[must_use]
    pub fn new(chunks: mpsc::Receiver<io::Result<Bytes>>, content_type: &'static str) -> Self {
        Self { content_type, chunks: Arc::new(Mutex::new(Some(chunks))) }
    }

    /// Returns the content type of the response.
    #[must_use]
    pub fn content_type(&self) -> &'static str {
        self.content_type
    }

    /// Removes and returns the channel with the chunks. `None` if it was taken before.
    #[must_use]
    pub fn take(&self) -> Option<mpsc::Receiver<io::Result<Bytes>>> {
        self.chunks.lock().take()
    }
}

#[cfg(test)]
impl PartialEq for Download {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.chunks, &other.chunks)
    }
}

/// The state of a node, as reported by `sys/health`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum HealthState {
    /// The node is the leader.
    Active,
    /// The node is unsealed and not the leader.
    Standby,
    /// The node is sealed.
    Sealed,
    /// The node is not initialized.
    Uninitialized,
    /// The node is sealed for good, because its data is damaged or its disk has failed.
    Failed,
    /// The node is unsealed, but cannot serve: it has no leader, or its reads or writes keep failing.
    Unhealthy,
    /// The node was removed from the cluster.
    Removed,
}

/// Vault's standard fields of a JSON response.
#[derive(Clone, Default)]
#[cfg_attr(test, derive(PartialEq))]
pub struct Logical {
    /// The data, or `null`.
    pub data: Option<Map<String, Value>>,
    /// Whether all keys of the data also appear at the top level of the document.
    ///
    /// Old clients expect them there.
    pub also_top_level: bool,
    /// Lifetime of the data in seconds.
    pub lease_duration_s: u64,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// The token that was created or renewed.
    pub auth: Option<Box<Auth>>,
    /// The wrapping token, if the response is wrapped.
    pub wrap_info: Option<Box<WrapInfo>>,
    /// The lease of the data, or an empty string.
    pub lease_id: String,
    /// Whether the lease can be renewed.
    pub renewable: bool,
    /// See [`ResponseBody::set_mount_type`].
    pub mount_type: String,
    /// An HTTP status other than 200, for a batch in which items have failed.
    pub status: Option<u16>,
}

/// The description of a new or renewed token. Fields and order are Vault's.
#[derive(Clone, Default, Encode, Decode, Serialize)]
#[serde(remote = "Self")]
pub struct Auth {
    /// The token.
    #[serde(serialize_with = "serialize_exposed")]
    pub client_token: SecretString,
    /// The accessor of the token.
    pub accessor: String,
    /// All policies of the token.
    pub policies: Vec<String>,
    /// The policies that are attached to the token itself.
    pub token_policies: Vec<String>,
    /// The policies of the token's entity.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub identity_policies: Vec<String>,
    /// Metadata from the auth method or the creator of the token.
    pub metadata: Option<BTreeMap<String, String>>,
    /// Lifetime in seconds. 0 means unlimited.
    pub lease_duration: u64,
    /// Whether the token can be renewed.
    pub renewable: bool,
    /// The id of the entity that the token belongs to.
    pub entity_id: String,
    /// `service` or `batch`.
    pub token_type: String,
    /// Whether the token is independent of its creator's token.
    pub orphan: bool,
    /// For a login that waits for an MFA code: what it needs, as JSON text. There is no token then.
    pub mfa_requirement: Option<String>,
    /// Number of permitted uses. 0 means unlimited.
    pub num_uses: u64,
}

impl Auth {
    /// Describes a login that waits for an MFA code.
    pub fn pending(requirement: &Value) -> Self {
        Self { mfa_requirement: Some(requirement.to_string()), ..Self::default() }
    }
}

impl Serialize for Auth {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // `Self::serialize` is the derived function.
        let Some(text) = &self.mfa_requirement else { return Self::serialize(self, serializer) };
        let requirement = text_to_map(text).map_err(serde::ser::Error::custom)?;
        let pending = serde_json::json!({
            "client_token": "", "accessor": "", "policies": null, "metadata": null, "lease_duration": 0,
            "renewable": false, "entity_id": "", "token_type": "default", "orphan": false,
            "mfa_requirement": requirement, "num_uses": 0,
        });
        pending.serialize(serializer)
    }
}

/// The description of a wrapping token. Fields and order are Vault's.
#[derive(Clone, Encode, Decode, Serialize)]
pub struct WrapInfo {
    /// The wrapping token. It can be used once.
    #[serde(serialize_with = "serialize_exposed")]
    pub token: SecretString,
    /// The accessor of the wrapping token.
    pub accessor: String,
    /// Lifetime in seconds.
    pub ttl: u64,
    /// Creation time in RFC 3339.
    pub creation_time: String,
    /// The path of the request whose response is wrapped.
    pub creation_path: String,
    /// The accessor of the token in the wrapped response, if there is one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub wrapped_accessor: String,
}

/// Serializes a secret as its text, for a document that exists to carry it.
pub fn serialize_exposed<S: Serializer>(secret: &SecretString, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(secret.expose())
}

#[cfg(test)]
impl PartialEq for Auth {
    fn eq(&self, other: &Self) -> bool {
        serde_json::to_value(self).unwrap() == serde_json::to_value(other).unwrap()
    }
}

#[cfg(test)]
impl PartialEq for WrapInfo {
    fn eq(&self, other: &Self) -> bool {
        serde_json::to_value(self).unwrap() == serde_json::to_value(other).unwrap()
    }
}

/// The data and metadata of one version of a KV secret.
#[derive(Clone)]
pub struct KvVersion {
    /// The data as it is stored: a JSON document.
    pub text: SecretString,
    /// The metadata of the version.
    pub metadata: Map<String, Value>,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// See [`ResponseBody::set_mount_type`].
    pub mount_type: String,
}

#[cfg(test)]
impl PartialEq for KvVersion {
    fn eq(&self, other: &Self) -> bool {
        self.to_text() == other.to_text() && self.warnings == other.warnings
    }
}

impl KvVersion {
    /// Returns `data` and `metadata` as one JSON object, for sending it to another node.
    fn to_text(&self) -> String {
        format!("{{\"data\":{},\"metadata\":{}}}", self.text.expose(), map_to_text(&self.metadata))
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Response").field("result", &self.result).finish_non_exhaustive()
    }
}

impl fmt::Debug for ResponseBody {
    /// Prints only the name of the variant.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoContent => "NoContent",
            Self::Logical(_) => "Logical(..)",
            Self::NotFound(_) => "NotFound(..)",
            Self::KvVersion(_) => "KvVersion(..)",
            Self::Raw(_) => "Raw(..)",
            Self::Health { .. } => "Health { .. }",
            Self::Text { .. } => "Text { .. }",
            Self::Http(_) => "Http(..)",
            Self::Download(_) => "Download(..)",
            Self::Redirect { .. } => "Redirect { .. }",
        })
    }
}

impl ResponseBody {
    /// Creates a response with the JSON field `data`.
    pub fn data(data: Map<String, Value>) -> Self {
        Self::Logical(Logical { data: Some(data), ..Logical::default() })
    }

    /// Creates a response whose data also appears at the top level of the document.
    pub fn data_and_top_level(data: Map<String, Value>) -> Self {
        Self::Logical(Logical { data: Some(data), also_top_level: true, ..Logical::default() })
    }

    /// Creates a response with a list of names. As in Vault, an empty list is an error 404.
    pub fn keys(names: Vec<String>) -> Result<Self, ApiError> {
        if names.is_empty() {
            return Err(ApiError::NotFound);
        }
        Ok(Self::data(json::object([("keys", names.into())])))
    }

    /// Returns the token that was created or renewed, if the response has one.
    pub fn token(&self) -> Option<&Auth> {
        match self {
            Self::Logical(logical) => logical.auth.as_deref(),
            _ => None,
        }
    }

    /// Sets the field `mount_type`, the type of the engine or auth method.
    ///
    /// `vault agent` caches secrets of the type `kv`. The field is not sent between nodes; the node
    /// that renders the response sets it.
    ///
    /// A type that is already set stays. As in Vault, wrapped responses and status 404 have no
    /// type.
    pub fn set_mount_type(&mut self, mount_type: &str) {
        match self {
            Self::Logical(logical) if logical.wrap_info.is_none() && logical.mount_type.is_empty() => {
                mount_type.clone_into(&mut logical.mount_type);
            }
            Self::KvVersion(secret) => mount_type.clone_into(&mut secret.mount_type),
            _ => {}
        }
    }

    /// Adds warnings to the response. An empty response becomes a JSON document if there are any.
    pub fn with_warnings(mut self, more: Vec<String>) -> Self {
        if more.is_empty() {
            return self;
        }
        match &mut self {
            Self::Logical(logical) | Self::NotFound(logical) => logical.warnings.extend(more),
            Self::KvVersion(secret) => secret.warnings.extend(more),
            Self::NoContent => {
                return Self::Logical(Logical { warnings: more, ..Logical::default() });
            }
            Self::Raw(_)
            | Self::Health { .. }
            | Self::Text { .. }
            | Self::Http(_)
            | Self::Download(_)
            | Self::Redirect { .. } => {}
        }
        self
    }
}

// bincode cannot encode JSON values, so they are encoded as JSON text.
#[derive(Encode, Decode)]
struct WireLogical {
    data: Option<SecretString>,
    also_top_level: bool,
    lease_duration_s: u64,
    warnings: Vec<String>,
    auth: Option<Box<Auth>>,
    wrap_info: Option<Box<WrapInfo>>,
    lease_id: String,
    renewable: bool,
}

#[derive(Encode, Decode)]
enum WireBody {
    NoContent,
    Logical(WireLogical),
    NotFound(WireLogical),
    Raw(String),
    Health { state: HealthState, code: Option<u16>, body: String },
    Text { content_type: String, body: String },
    Redirect { location: String },
    WithStatus(u16, WireLogical),
    // `to_wire` refuses it while a member cannot read it.
    Http { status: u16, headers: Vec<(String, String)>, body: Vec<u8> },
}

#[derive(Encode, Decode)]
struct WireResult(Result<WireBody, ApiError>);
record!(WireResult, RESPONSE);

#[derive(Encode, Decode)]
struct WireResponse {
    id: [u8; 16],
    result: WireResult,
}
record!(WireResponse);

impl Response {
    /// Encodes the response to a forwarded request, for a cluster at `feature_level`.
    pub fn encode(&self, feature_level: u32) -> Result<SecretBytes, ApiError> {
        WireResponse { id: self.id.0, result: self.to_wire(feature_level)? }.to_bytes(feature_level)
    }

    /// Decodes a response from [`Response::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, ApiError> {
        let wire = WireResponse::from_bytes(bytes)?;
        Self::from_wire(RequestId(wire.id), wire.result)
    }

    /// Encodes the response without its id, to store it with the write that it belongs to.
    ///
    /// A repeated request then gets the same response.
    pub fn encode_result(&self, feature_level: u32) -> Result<SecretBytes, ApiError> {
        self.to_wire(feature_level)?.to_bytes(feature_level)
    }

    /// Returns what is stored in place of a response with a private key. `None` if it has no data.
    pub fn without_data(&self, operation: Operation) -> Option<Self> {
        const LOST: &str = "the request was executed, but its response was lost; it is not stored, because it \
                            can have a private key: send a new request";
        match &self.result {
            Err(_) | Ok(ResponseBody::NoContent | ResponseBody::Logical(Logical { data: None, .. })) => None,
            // A read is safe to repeat, and clients do that by themselves after the status 503.
            Ok(_) if operation == Operation::Read => {
                Some(Self { id: self.id, result: Err(ApiError::Busy(LOST.to_owned())) })
            }
            Ok(_) => {
                Some(Self { id: self.id, result: Err(ApiError::OutcomeUnknownBecause(LOST.to_owned())) })
            }
        }
    }

    /// Decodes a response from [`Response::encode_result`].
    pub fn decode_result(id: RequestId, bytes: &[u8]) -> Result<Self, ApiError> {
        Self::from_wire(id, WireResult::from_bytes(bytes)?)
    }

    fn to_wire(&self, feature_level: u32) -> Result<WireResult, ApiError> {
        if matches!(self.result, Ok(ResponseBody::Http(_))) && feature_level < HttpResponse::FEATURE_LEVEL {
            return Err(upgrade_needed(feature_level, HttpResponse::FEATURE_LEVEL));
        }
        Ok(WireResult(self.result.as_ref().map(encode_body).map_err(Clone::clone)))
    }

    fn from_wire(id: RequestId, wire: WireResult) -> Result<Self, ApiError> {
        let result = match wire.0 {
            Ok(body) => Ok(decode_body(body)?),
            Err(error) => Err(error),
        };
        Ok(Self { id, result })
    }
}

fn encode_body(body: &ResponseBody) -> WireBody {
    let logical = |logical: &Logical| WireLogical {
        data: logical.data.as_ref().map(map_to_text).map(SecretString::new),
        also_top_level: logical.also_top_level,
        lease_duration_s: logical.lease_duration_s,
        warnings: logical.warnings.clone(),
        auth: logical.auth.clone(),
        wrap_info: logical.wrap_info.clone(),
        lease_id: logical.lease_id.clone(),
        renewable: logical.renewable,
    };
    match body {
        // Only the node that the client has asked can stream a response.
        ResponseBody::NoContent | ResponseBody::Download(_) => WireBody::NoContent,
        ResponseBody::Logical(inner) => match inner.status {
            Some(status) => WireBody::WithStatus(status, logical(inner)),
            None => WireBody::Logical(logical(inner)),
        },
        ResponseBody::NotFound(inner) => WireBody::NotFound(logical(inner)),
        ResponseBody::KvVersion(secret) => WireBody::Logical(WireLogical {
            data: Some(SecretString::new(secret.to_text())),
            also_top_level: false,
            lease_duration_s: 0,
            warnings: secret.warnings.clone(),
            auth: None,
            wrap_info: None,
            lease_id: String::new(),
            renewable: false,
        }),
        ResponseBody::Raw(body) => WireBody::Raw(body.clone()),
        ResponseBody::Health { state, code, body } => {
            WireBody::Health { state: *state, code: *code, body: body.clone() }
        }
        ResponseBody::Text { content_type, body } => {
            WireBody::Text { content_type: content_type.clone(), body: body.clone() }
        }
        ResponseBody::Http(HttpResponse { status, headers, body }) => {
            WireBody::Http { status: *status, headers: headers.clone(), body: body.to_vec() }
        }
        ResponseBody::Redirect { location } => WireBody::Redirect { location: location.clone() },
    }
}

fn decode_body(body: WireBody) -> HandlerResult {
    let logical = |logical: WireLogical| -> Result<Logical, ApiError> {
        Ok(Logical {
            data: logical.data.map(|text| text_to_map(text.expose())).transpose()?,
            also_top_level: logical.also_top_level,
            lease_duration_s: logical.lease_duration_s,
            warnings: logical.warnings,
            auth: logical.auth,
            wrap_info: logical.wrap_info,
            lease_id: logical.lease_id,
            renewable: logical.renewable,
            mount_type: String::new(),
            status: None,
        })
    };
    Ok(match body {
        WireBody::NoContent => ResponseBody::NoContent,
        WireBody::Logical(inner) => ResponseBody::Logical(logical(inner)?),
        WireBody::WithStatus(status, inner) => {
            ResponseBody::Logical(Logical { status: Some(status), ..logical(inner)? })
        }
        WireBody::NotFound(inner) => ResponseBody::NotFound(logical(inner)?),
        WireBody::Raw(body) => ResponseBody::Raw(body),
        WireBody::Health { state, code, body } => ResponseBody::Health { state, code, body },
        WireBody::Text { content_type, body } => ResponseBody::Text { content_type, body },
        WireBody::Http { status, headers, body } => {
            HttpResponse { status, headers, body: body.into() }.into()
        }
        WireBody::Redirect { location } => ResponseBody::Redirect { location },
    })
}

/// Serializes a JSON object as text, to store it.
pub fn map_to_text(map: &Map<String, Value>) -> String {
    serde_json::to_string(map).expect("a JSON object has only string keys")
}

/// Parses a JSON object that [`map_to_text`] has written.
pub fn text_to_map(text: &str) -> Result<Map<String, Value>, ApiError> {
    match json::parse_trusted(text.as_bytes()) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(ApiError::internal("parsing stored JSON", &"not an object")),
        Err(error) => Err(ApiError::internal("parsing stored JSON", &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(result: HandlerResult) {
        let response = Response { id: RequestId([7; 16]), result };
        assert_eq!(Response::decode(&response.encode(4).unwrap()), Ok(response));
    }

    #[test]
    fn responses_can_be_encoded() {
        let data = text_to_map(r#"{"n":2.50,"big":12345678901234567890123,"s":"<&>\u2028"}"#).unwrap();
        round_trip(Ok(ResponseBody::NoContent));
        round_trip(Ok(ResponseBody::data(data.clone())));
        round_trip(Ok(ResponseBody::data_and_top_level(data.clone()).with_warnings(vec!["w".to_owned()])));
        round_trip(Ok(ResponseBody::NotFound(Logical { data: Some(data), ..Logical::default() })));
        round_trip(Ok(ResponseBody::Logical(Logical { status: Some(207), ..Logical::default() })));
        round_trip(Ok(ResponseBody::Raw("{}".to_owned())));
        round_trip(Ok(ResponseBody::Health {
            state: HealthState::Standby,
            code: Some(200),
            body: "{}".to_owned(),
        }));
        round_trip(Ok(ResponseBody::Redirect { location: "https://a".to_owned() }));
        round_trip(Err(ApiError::NoRoute("x".to_owned())));
        round_trip(Err(ApiError::UnsupportedPath { authenticated: true }));
    }

    #[test]
    fn raw_responses_are_sent_only_to_nodes_that_know_them() {
        let raw = HttpResponse::new(201, "application/pkix-crl", vec![0, 255]).header("Link", "<a>");
        let response = Response { id: RequestId([7; 16]), result: Ok(raw.into()) };
        assert_eq!(response.encode(4).err(), Some(upgrade_needed(4, 5)));
        assert_eq!(Response::decode(&response.encode(5).unwrap()), Ok(response));
    }

    #[test]
    fn debug_does_not_print_the_response() {
        let data = text_to_map(r#"{"password":"hunter2"}"#).unwrap();
        let response = Response { id: RequestId([7; 16]), result: Ok(ResponseBody::data(data)) };
        assert_eq!(format!("{response:?}"), "Response { result: Ok(Logical(..)), .. }");
    }

    #[test]
    fn other_format_versions_are_refused() {
        let mut bytes =
            Response { id: RequestId([0; 16]), result: Ok(ResponseBody::NoContent) }.encode(4).unwrap();
        bytes.as_mut()[0] = 2;
        assert!(Response::decode(&bytes).is_err());
    }
}
