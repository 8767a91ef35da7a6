//! The parsed request, and the parsers for bodies, forms and query strings.

use bincode::{Decode, Encode};
use keystead_storage::RequestId;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use super::{
    ApiError, Credential, RequestPath,
    json::{self, JsonError},
    map_to_text,
    path::has_valid_escapes,
    record::{Record, record},
    text_to_map,
};
use crate::secret::{SecretBytes, SecretString, random_array};

/// The operation of a request, by its HTTP method. An update can also create a new object.
///
/// The policy check finds out whether an update creates something. Engines need not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode)]
pub enum Operation {
    /// GET.
    Read,
    /// LIST, or GET with `?list=true`.
    List,
    /// POST or PUT.
    Update,
    /// PATCH with a JSON merge patch.
    Patch,
    /// DELETE.
    Delete,
    /// HELP, or GET with `?help=1`.
    Help,
}

impl Operation {
    /// Whether the operation can change something.
    ///
    /// If so, it must run on the leader, and exactly once.
    pub fn writes(self) -> bool {
        matches!(self, Self::Update | Self::Patch | Self::Delete)
    }

    /// Returns the name of the operation in logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::List => "list",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Delete => "delete",
            Self::Help => "help",
        }
    }
}

/// A parsed request of a client or of another node.
///
/// It does not implement `Debug`, because it can contain secrets.
pub struct Request {
    /// A random id. Repeated attempts have the same id.
    pub id: RequestId,
    /// The operation.
    pub operation: Operation,
    /// The path.
    pub path: RequestPath,
    /// Path and query as sent, for a redirect.
    pub uri: String,
    /// The fields of the body for a write, or of the query for any other operation.
    pub data: Map<String, Value>,
    /// The client's token.
    pub token: Option<SecretString>,
    /// What authenticates the client instead of a token. Only a front end sets it.
    pub credential: Option<Box<Credential>>,
    /// The values of the header `X-Vault-MFA`, which contain one-time codes.
    pub mfa: Vec<SecretString>,
    /// Whether the client wants a redirect to the leader instead of a forwarded request.
    pub no_forward: bool,
    /// Lifetime of the wrapping token in seconds, if the client wants a wrapped response.
    pub wrap_ttl_s: Option<u64>,
    /// Address and port of the client, as the receiving node saw them.
    pub client_address: String,
    /// The certificates of the client's TLS connection, as concatenated DER. Not verified yet.
    ///
    /// The client has proved that it has the key of the first one.
    pub client_certificates: Option<Vec<u8>>,
    /// Applied index of the receiving node when the request arrived.
    ///
    /// If the deduplication window reaches back to this index and does not contain the request,
    /// then it was not executed.
    pub base_index: u64,
    /// Whether an earlier attempt at this request may have been executed.
    pub retry: bool,
    /// Whether the request comes from a node of this cluster instead of a client.
    ///
    /// Such a request needs no token, and may use internal paths.
    pub internal: bool,
    /// The headers that audit devices record or that the route asks for, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The limit of the body in bytes, if the route takes it unparsed. It is not forwarded.
    pub max_raw_body: Option<usize>,
}

/// Overwrites the strings in the fields, because they can be secrets.
impl Drop for Request {
    fn drop(&mut self) {
        json::wipe(&mut self.data.values_mut());
    }
}

/// A [`Request`] as it is forwarded to the leader.
#[derive(Encode, Decode)]
struct Wire {
    id: [u8; 16],
    operation: Operation,
    path: String,
    uri: String,
    data: SecretString,
    token: Option<SecretString>,
    /// Unused. It keeps its place in the format.
    namespace: Option<String>,
    no_forward: bool,
    wrap_ttl_s: Option<u64>,
    client_address: String,
    client_certificates: Option<Vec<u8>>,
    base_index: u64,
    retry: bool,
    internal: bool,
    headers: Vec<(String, String)>,
    credential: Option<Box<Credential>>,
    mfa: Vec<SecretString>,
}
record!(Wire, ENGINE, 2);

impl Request {
    /// Creates a request for `path` without fields or a token.
    pub fn new(operation: Operation, path: RequestPath) -> Self {
        let uri = format!("/v1/{}", path.as_str());
        Self::with_uri(operation, path, uri)
    }

    /// Like [`Request::new`]. `uri` is the path and query as the client sent them.
    pub fn with_uri(operation: Operation, path: RequestPath, uri: String) -> Self {
        Self {
            id: new_request_id(),
            operation,
            uri,
            path,
            data: Map::new(),
            token: None,
            credential: None,
            mfa: Vec::new(),
            no_forward: false,
            wrap_ttl_s: None,
            client_address: String::new(),
            client_certificates: None,
            base_index: 0,
            retry: false,
            internal: false,
            headers: Vec::new(),
            max_raw_body: None,
        }
    }

    /// Encodes the request to forward it to the leader of a cluster at `feature_level`.
    ///
    /// The buffer contains the token and secrets. It is sent over mutual TLS only.
    pub fn encode(&self, feature_level: u32) -> Result<SecretBytes, ApiError> {
        let wire = Wire {
            id: self.id.0,
            operation: self.operation,
            // The leader computes the canonical path from its own mount table.
            path: self.path.sent().to_owned(),
            uri: self.uri.clone(),
            data: SecretString::new(map_to_text(&self.data)),
            token: self.token.clone(),
            namespace: None,
            no_forward: self.no_forward,
            wrap_ttl_s: self.wrap_ttl_s,
            client_address: self.client_address.clone(),
            client_certificates: self.client_certificates.clone(),
            base_index: self.base_index,
            retry: self.retry,
            internal: self.internal,
            headers: self.headers.clone(),
            credential: self.credential.clone(),
            mfa: self.mfa.clone(),
        };
        wire.to_bytes(feature_level)
    }

    /// Decodes a forwarded request, with the same checks as for a client's request.
    pub fn decode(bytes: &[u8]) -> Result<Self, ApiError> {
        let wire = Wire::from_bytes(bytes)?;
        let path =
            RequestPath::from_decoded(wire.path).map_err(|error| ApiError::invalid(error.to_string()))?;
        Ok(Self {
            id: RequestId(wire.id),
            operation: wire.operation,
            path,
            uri: wire.uri,
            data: text_to_map(wire.data.expose())?,
            token: wire.token,
            credential: wire.credential,
            mfa: wire.mfa,
            no_forward: wire.no_forward,
            wrap_ttl_s: wire.wrap_ttl_s,
            client_address: wire.client_address,
            client_certificates: wire.client_certificates,
            base_index: wire.base_index,
            retry: wire.retry,
            internal: wire.internal,
            headers: wire.headers,
            max_raw_body: None,
        })
    }
}

/// Returns a new random request id, in the format of a version 4 UUID.
pub fn new_request_id() -> RequestId {
    let mut bytes: [u8; 16] = random_array();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    RequestId(bytes)
}

/// Parses a request body, which is JSON or a form, into fields.
///
/// As in Vault, a body is a form only if the content type says so and it does not start like JSON.
/// All other bodies are JSON. `null` and an empty body have no fields.
///
/// `reserve` is called for memory, see [`json::parse_with_memory`].
///
/// # Errors
/// [`ApiError::Invalid`] with a message that does not repeat the body, or [`ApiError::Busy`]
/// without memory.
pub fn parse_body(
    content_type: Option<&str>,
    body: &[u8],
    reserve: &mut dyn FnMut(usize) -> bool,
) -> Result<Map<String, Value>, ApiError> {
    let start = body.iter().find(|byte| !byte.is_ascii_whitespace());
    let Some(first) = start else {
        return Ok(Map::new());
    };
    let form = content_type.is_some_and(|kind| {
        kind.trim_start().to_ascii_lowercase().starts_with("application/x-www-form-urlencoded")
    });
    if form && !matches!(first, b'{' | b'[') {
        let fields = parse_form(body)?;
        return if reserve(fields.len() * json::FIELD_BYTES) { Ok(fields) } else { Err(not_enough_memory()) };
    }
    let refused = |why: &str| ApiError::invalid(format!("failed to decode JSON input: {why}"));
    let parsed = json::parse_with_memory(body, reserve).map_err(|error| match error {
        JsonError::OutOfMemory => not_enough_memory(),
        error => refused(&error.to_string()),
    });
    match parsed? {
        Value::Object(map) => Ok(map),
        Value::Null => Ok(Map::new()),
        Value::Array(_) => Err(refused("json: cannot unmarshal array into an object")),
        Value::String(_) => Err(refused("json: cannot unmarshal string into an object")),
        Value::Number(_) => Err(refused("json: cannot unmarshal number into an object")),
        Value::Bool(_) => Err(refused("json: cannot unmarshal bool into an object")),
    }
}

/// Returns the error for a request that needs more memory than is available.
pub fn not_enough_memory() -> ApiError {
    ApiError::Busy("too many large requests at once; try again".to_owned())
}

/// Parses a form. Repeated values of a field are joined with commas.
fn parse_form(body: &[u8]) -> Result<Map<String, Value>, ApiError> {
    let text = std::str::from_utf8(body).map_err(|_| ApiError::invalid("failed to parse form data"))?;
    let mut fields: Map<String, Value> = Map::new();
    for (name, value) in pairs(text).ok_or_else(|| ApiError::invalid("failed to parse form data"))? {
        match fields.get_mut(&name) {
            Some(Value::String(values)) => {
                values.push(',');
                values.push_str(&value);
            }
            _ => {
                fields.insert(name, Value::String(value));
            }
        }
    }
    Ok(fields)
}

/// Parses a query string. Repeated values of a field become a list.
pub fn parse_query(query: &str) -> Result<Map<String, Value>, ApiError> {
    let mut fields = Map::new();
    for (name, value) in pairs(query).ok_or(ApiError::Malformed)? {
        let value = Value::String(value);
        match fields.get_mut(&name) {
            Some(Value::Array(values)) => values.push(value),
            Some(first) => *first = Value::Array(vec![first.take(), value]),
            None => {
                fields.insert(name, value);
            }
        }
    }
    Ok(fields)
}

/// Parses the pairs of a form. Returns `None` if it is invalid or has too many.
fn pairs(text: &str) -> Option<Vec<(String, String)>> {
    const MAX_PAIRS: usize = 10_000;
    let mut pairs = Vec::new();
    for part in text.split('&').filter(|part| !part.is_empty()) {
        if pairs.len() == MAX_PAIRS {
            return None;
        }
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        pairs.push((form_decode(name)?, form_decode(value)?));
    }
    Some(pairs)
}

/// Decodes `%XX` and `+` into a single buffer, which leaves no copy of a secret in freed memory.
fn form_decode(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    out.extend(text.split('+').flat_map(|word| b" ".iter().copied().chain(percent_decode_str(word))).skip(1));
    String::from_utf8(out).ok().filter(|_| has_valid_escapes(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_body(content_type: Option<&str>, body: &[u8]) -> Result<Map<String, Value>, ApiError> {
        super::parse_body(content_type, body, &mut |_| true)
    }

    fn json_fields(text: &str) -> Map<String, Value> {
        parse_body(None, text.as_bytes()).unwrap()
    }

    #[test]
    fn bodies_are_json_or_forms() {
        let form = Some("application/x-www-form-urlencoded");
        assert_eq!(parse_body(form, b"{\"a\":\"1\"}").unwrap(), json_fields(r#"{"a":"1"}"#));
        assert_eq!(parse_body(form, b"a=1&b=2&a=3").unwrap(), json_fields(r#"{"a":"1,3","b":"2"}"#));
        assert_eq!(parse_body(form, b"a=x+y%26").unwrap(), json_fields(r#"{"a":"x y&"}"#));
        assert_eq!(parse_body(form, b"5").unwrap(), json_fields(r#"{"5":""}"#));
        assert_eq!(
            parse_body(Some("text/plain"), b"5"),
            Err(ApiError::invalid(
                "failed to decode JSON input: json: cannot unmarshal number into an object"
            ))
        );
        assert_eq!(parse_body(form, b"a=%zz"), Err(ApiError::invalid("failed to parse form data")));
        for empty in ["", "  ", "null"] {
            assert!(json_fields(empty).is_empty(), "{empty:?}");
        }
    }

    #[test]
    fn errors_do_not_repeat_the_body() {
        for body in ["[1]", "\"hunter2\"", "5", "true", "{", r#"{"pw":"hunter2",}"#, r#"{"a":1}{"b":2}"#] {
            let error = parse_body(Some("application/json"), body.as_bytes()).unwrap_err();
            let text = error.to_string();
            assert!(text.starts_with("failed to decode JSON input: "), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
        let error = parse_body(None, b"{").unwrap_err();
        assert_eq!(error.to_string(), "failed to decode JSON input: unexpected EOF");
        let bomb = format!("{{\"a\":{}", "[".repeat(20_000));
        let error = parse_body(None, bomb.as_bytes()).unwrap_err();
        assert!(error.to_string().contains("exceeded max depth"));
    }

    #[test]
    fn queries_are_parsed() {
        let fields = parse_query("version=2&a=1&a=2&flag").unwrap();
        assert_eq!(fields, json_fields(r#"{"version":"2","a":["1","2"],"flag":""}"#));
    }

    #[test]
    fn credential_is_forwarded() {
        let mut request = Request::new(Operation::Read, RequestPath::from_encoded("transit/keys/a").unwrap());
        let (identity, mount, api_path) = ("1f".to_owned(), "transit/".to_owned(), "/v1/status".to_owned());
        let kes = crate::logical::KesCredential { identity, is_admin: false, mount, api_path };
        request.credential = Some(Box::new(Credential::Kes(kes)));
        let back = Request::decode(&request.encode(4).unwrap()).unwrap();
        assert!(matches!(back.credential.as_deref(), Some(Credential::Kes(kes)) if kes.identity == "1f"));
    }

    #[test]
    fn forwarded_requests_are_decoded_and_checked() {
        let mut request =
            Request::new(Operation::Update, RequestPath::from_encoded("secret/data/a").unwrap());
        request.data = json_fields(r#"{"data":{"n":2.50,"s":"x"}}"#);
        request.token = Some(SecretString::new("hvs.x".to_owned()));
        request.retry = true;
        request.base_index = 9;
        request.client_certificates = Some(vec![1, 2]);
        let back = Request::decode(&request.encode(4).unwrap()).unwrap();
        assert_eq!((back.id, back.operation, back.retry), (request.id, Operation::Update, true));
        assert_eq!((&back.data, back.path.as_str()), (&request.data, "secret/data/a"));
        assert_eq!(back.token.as_ref().unwrap().expose(), "hvs.x");

        let wire = Wire {
            headers: Vec::new(),
            id: [1; 16],
            operation: Operation::Read,
            path: "secret/../sys".to_owned(),
            uri: String::new(),
            data: SecretString::new("{}".to_owned()),
            token: None,
            namespace: None,
            no_forward: false,
            wrap_ttl_s: None,
            client_address: String::new(),
            client_certificates: None,
            base_index: 0,
            retry: false,
            internal: false,
            credential: None,
            mfa: Vec::new(),
        };
        let refused = Request::decode(&wire.to_bytes(4).unwrap()).err().unwrap();
        assert!(refused.to_string().contains("must be canonical"), "{refused}");
        let bytes = request.encode(4).unwrap();
        for cut in [0, 1, bytes.len() / 2, bytes.len() - 1] {
            assert!(Request::decode(&bytes[..cut]).is_err());
        }
    }
}
