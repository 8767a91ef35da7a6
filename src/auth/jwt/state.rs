//! The parameter `state` of a login at a provider.
//!
//! A pending login is not stored. Its state describes it, and has a keyed hash that only this mount can
//! compute. So the login can end on any node, and anonymous clients cannot fill a table of pending
//! logins. The nonce and the PKCE verifier are derived from the state with the same key. A state that
//! was used has a record until it expires.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{
    framework::{EngineRequest, MountView, to_json_bytes},
    logical::{ApiError, record::record},
    secret::{SecretString, random_array},
};

/// How long a user has for a login.
const LIFETIME_MS: u64 = 10 * 60 * 1_000;
/// Number of used states from which failed logins get no record. Any client can cause a failure.
const MAX_RECORDS_FOR_FAILURES: u64 = 10_000;
const USED: &str = "used-state";

/// A pending login. The client and the provider can read it, but they cannot change it.
#[derive(Serialize, Deserialize)]
pub(super) struct State {
    id: String,
    pub role: String,
    pub grant: Grant,
    /// Keyed hash of the client's nonce, if it has sent one.
    client: Option<String>,
    expires_ms: u64,
}

/// How the provider hands over its tokens.
#[derive(Serialize, Deserialize)]
pub(super) enum Grant {
    /// For a code that it sends to this URI.
    Redirect(String),
    /// For this device code. It is of no use without our client secret.
    Device(String),
}

/// The record of a state that was used.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(super) enum Outcome {
    Failed,
    Succeeded,
}
record!(Outcome);

impl State {
    /// Begins a login. `client_nonce` can be empty.
    pub fn new(
        role: String,
        grant: Grant,
        client_nonce: &str,
        request: &EngineRequest<'_>,
        now_ms: u64,
    ) -> Self {
        let id = URL_SAFE_NO_PAD.encode(random_array::<16>());
        let mut state = Self { id, role, grant, client: None, expires_ms: now_ms + LIFETIME_MS };
        state.client =
            (!client_nonce.is_empty()).then(|| state.client_hash(client_nonce, request).expose().to_owned());
        state
    }

    /// Returns the text for the client. It needs no escaping in a URL.
    pub fn seal(&self, request: &EngineRequest<'_>) -> String {
        let content = URL_SAFE_NO_PAD.encode(&*to_json_bytes(self));
        format!("st_{content}.{}", keyed_hash("state", &content, request).expose())
    }

    /// Reads the text from [`seal`](Self::seal). `None` if it is forged or has expired.
    pub fn open(text: &str, request: &EngineRequest<'_>, now_ms: u64) -> Option<Self> {
        let (content, hash) = text.strip_prefix("st_")?.split_once('.')?;
        if !keyed_hash("state", content, request).ct_eq(hash) {
            return None;
        }
        let state: Self = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(content).ok()?).ok()?;
        (state.expires_ms > now_ms).then_some(state)
    }

    /// Whether the client that sends this nonce may end the login.
    pub fn belongs_to(&self, client_nonce: &str, request: &EngineRequest<'_>) -> bool {
        self.client.as_ref().is_none_or(|hash| self.client_hash(client_nonce, request).ct_eq(hash))
    }

    fn client_hash(&self, client_nonce: &str, request: &EngineRequest<'_>) -> SecretString {
        keyed_hash("client", &format!("{}/{client_nonce}", self.id), request)
    }

    /// Returns the value that the ID token must have in its claim `nonce`.
    pub fn nonce(&self, request: &EngineRequest<'_>) -> SecretString {
        keyed_hash("nonce", &self.id, request)
    }

    /// Returns the code verifier of PKCE (RFC 7636).
    pub fn verifier(&self, request: &EngineRequest<'_>) -> SecretString {
        keyed_hash("verifier", &self.id, request)
    }

    /// Returns how the login has ended, if it has.
    pub fn outcome(&self, view: &mut MountView) -> Result<Option<Outcome>, ApiError> {
        view.get_unbound(&[USED, &self.id])
    }

    /// Records that the login has ended.
    pub fn end(&self, outcome: Outcome, view: &mut MountView) -> Result<(), ApiError> {
        if outcome == Outcome::Failed && view.count(&[USED])? >= MAX_RECORDS_FOR_FAILURES {
            return Ok(());
        }
        view.put(&[USED, &self.id], &outcome)?;
        view.schedule(self.expires_ms, &[USED, &self.id])
    }
}

/// Returns 43 characters that only this mount can compute from `text`.
fn keyed_hash(purpose: &str, text: &str, request: &EngineRequest<'_>) -> SecretString {
    let hash = request.secret_hash(purpose, &hex::encode(Sha256::digest(text)));
    SecretString::new(URL_SAFE_NO_PAD.encode(hash.expect("a digest is as short as a token")))
}
