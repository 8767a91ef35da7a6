//! Prepares requests as bytes, with the expected content of their responses.

use std::sync::Arc;

/// Length of each secret's value in bytes.
pub const SECRET_BYTES: usize = 300;

/// An HTTP request as bytes, with the text that its response must contain.
pub struct Request {
    /// Headers and body.
    pub bytes: Vec<u8>,
    /// Text that the response body must contain.
    expected: Vec<u8>,
}

impl Request {
    /// Creates a request to a path below `/v1/`. The response must contain the text `expected`.
    pub fn new(method: &str, path: &str, token: Option<&str>, body: &str, expected: &str) -> Self {
        let token = token.map_or_else(String::new, |token| format!("X-Vault-Token: {token}\r\n"));
        let length = match body.len() {
            0 => String::new(),
            length => format!("Content-Type: application/json\r\nContent-Length: {length}\r\n"),
        };
        let text = format!(
            "{method} /v1/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nUser-Agent: bench\r\nX-Vault-Request: true\r\n\
             {token}{length}\r\n{body}"
        );
        Self { bytes: text.into_bytes(), expected: expected.into() }
    }

    /// Returns the request line, such as `GET /v1/secret/data/a HTTP/1.1`, for messages.
    pub fn line(&self) -> String {
        String::from_utf8_lossy(self.bytes.split(|byte| *byte == b'\r').next().unwrap_or_default())
            .into_owned()
    }

    /// Returns whether a response body contains the expected text.
    pub fn is_answered_by(&self, body: &[u8]) -> bool {
        body.windows(self.expected.len()).any(|window| window == self.expected)
    }
}

/// Operation on a KV v2 secret: read or write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Reads a secret.
    Get,
    /// Writes a new version of a secret.
    Put,
}

impl Kind {
    /// Returns the operation's part in the names of benchmarks.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
        }
    }
}

/// Creates one KV request for each number in `keys`.
pub fn for_keys(kind: Kind, keys: std::ops::Range<usize>, token: &str) -> Arc<Vec<Request>> {
    Arc::new(keys.map(|key| for_key(kind, key, SECRET_BYTES, token)).collect())
}

/// Creates the KV request for a secret whose value has a length of `bytes`.
pub fn for_key(kind: Kind, key: usize, bytes: usize, token: &str) -> Request {
    let path = format!("secret/data/bench/{key}");
    match kind {
        // Only the start of a long value is compared, because Vault sends it in chunks.
        Kind::Get => Request::new("GET", &path, Some(token), "", &secret(key, bytes.min(SECRET_BYTES))),
        Kind::Put => {
            let body = format!("{{\"data\":{{\"value\":\"{}\"}}}}", secret(key, bytes));
            Request::new("PUT", &path, Some(token), &body, "\"version\":")
        }
    }
}

/// Creates one KV request for each number in `keys`, which a baseline server answers with `body`.
pub fn for_keys_with_response(
    kind: Kind,
    keys: std::ops::Range<usize>,
    token: &str,
    body: &[u8],
) -> Arc<Vec<Request>> {
    let requests =
        keys.map(|key| Request { expected: body.to_vec(), ..for_key(kind, key, SECRET_BYTES, token) });
    Arc::new(requests.collect())
}

/// Returns a secret that does not compress. It depends only on the key.
fn secret(key: usize, bytes: usize) -> String {
    let mut state = key as u64 ^ 0x9e37_79b9_7f4a_7c15;
    let letters = std::iter::repeat_with(|| {
        // xorshift64*: Marsaglia, "Xorshift RNGs", with Vigna's multiplier.
        state ^= state >> 12;
        state ^= state << 25;
        state ^= state >> 27;
        let drawn = state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 58;
        char::from(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"[drawn as usize])
    });
    letters.take(bytes).collect()
}
