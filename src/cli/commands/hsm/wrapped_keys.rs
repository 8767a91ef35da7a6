//! Reads the copies of the root key that each seal has encrypted (`sys/seal-backend-sync`).

use serde_json::Value;

use crate::cli::{Document, RequestError, Secret, Session, output};

/// API path that returns and renews the wrapped root keys.
pub const PATH: &str = "sys/seal-backend-sync";

/// State of the copy of the root key that one seal has encrypted, according to the leader.
pub struct WrappedKey {
    /// Name of the seal.
    pub seal: String,
    state: String,
    root_generation: u64,
    wrap_id: String,
    wrapped_by: String,
    key: String,
    why: String,
}

/// Reads the state of all wrapped root keys from the server.
///
/// # Errors
/// The error of the request.
pub fn read(session: &Session) -> Result<Vec<WrappedKey>, RequestError> {
    session.read(PATH, &[]).map(|response| from_response(response.as_ref()))
}

/// Parses the state of all wrapped root keys from a response.
pub fn from_response(response: Option<&Secret>) -> Vec<WrappedKey> {
    let seals = response.and_then(|secret| secret.data.as_ref()?.get("seals")?.as_array());
    let wrap = |seal: &Value| {
        let text = |key: &str| seal.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        WrappedKey {
            seal: text("name"),
            state: text("state"),
            root_generation: seal.get("root_generation").and_then(Value::as_u64).unwrap_or(0),
            wrap_id: text("wrap_id"),
            wrapped_by: text("wrapped_by"),
            key: text("key"),
            why: text("why"),
        }
    };
    seals.into_iter().flatten().map(wrap).collect()
}

impl WrappedKey {
    /// Whether the wrapped root key is up to date, so that the operator need not do anything.
    pub fn is_current(&self) -> bool {
        matches!(self.state.as_str(), "agrees" | "disabled")
    }

    /// Sets the state to `differs` if `key`, from the local token, is not the leader's newest key.
    pub fn compare_with_local_key(&mut self, key: &str) {
        if self.state == "agrees" && self.key != key {
            self.state = "differs".to_owned();
            self.why = format!(
                "the newest key on the leader's token is {}, but on the local token it is {key}",
                self.key
            );
        }
    }

    /// Converts the state to a JSON or YAML object for the output.
    pub fn document(&self) -> Document {
        Document::object([
            ("state", Value::from(self.state.as_str())),
            ("root_generation", self.root_generation.into()),
            ("wrap_id", self.wrap_id.as_str().into()),
            ("wrapped_by", self.wrapped_by.as_str().into()),
            ("key", self.key.as_str().into()),
            ("why", self.why.as_str().into()),
        ])
    }
}

/// Formats the states as a table, followed by the remedy for each problem.
pub fn table(wraps: &[WrappedKey]) -> String {
    let row = |wrap: &WrappedKey| {
        let none = wrap.wrapped_by.is_empty();
        vec![
            wrap.seal.clone(),
            wrap.state.clone(),
            if none { "-".to_owned() } else { wrap.root_generation.to_string() },
            if none { "-".to_owned() } else { wrap.wrap_id.get(..8).unwrap_or_default().to_owned() },
            if none { "-".to_owned() } else { wrap.wrapped_by.clone() },
        ]
    };
    let rows: Vec<_> = wraps.iter().map(row).collect();
    let mut text = output::table(&["Seal", "Wrap", "Root Generation", "Wrap Id", "Wrapped By"], &rows);
    for wrap in wraps.iter().filter(|wrap| !wrap.is_current()) {
        let why = if wrap.why.is_empty() { String::new() } else { format!("{}; ", wrap.why) };
        text.push_str(&format!("\n\n{}: {why}{}", wrap.seal, remedy(&wrap.state)));
    }
    text
}

fn remedy(state: &str) -> &'static str {
    match state {
        "stale" => {
            "an older key wrapped it; the leader updates it within a minute, `keystead hsm sync` immediately"
        }
        "missing" => "this seal cannot unseal the vault; repair the seal, then run `keystead hsm sync`",
        "does-not-open" => "restore the key of the seal, or run `keystead hsm sync` to use its current key",
        "unreachable" => "the wrapped key cannot be checked until the seal is reachable again",
        "no-stanza" => {
            "the leader does not configure this seal, but its key can still unseal the vault; \
             `keystead hsm sync -prune` deletes the wrapped key"
        }
        "differs" => {
            "the nodes use different tokens with the same seal name; correct the seal block, or use different names"
        }
        _ => "see the log of the leader",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrap(state: &str, key: &str) -> WrappedKey {
        let text = |text: &str| text.to_owned();
        WrappedKey {
            seal: text("zone-a"),
            state: text(state),
            root_generation: 3,
            wrap_id: text("586a7b2e77"),
            wrapped_by: text("keystead:01"),
            key: text(key),
            why: String::new(),
        }
    }

    #[test]
    fn different_tokens_with_one_name_are_reported() {
        let mut same = wrap("agrees", "keystead:01");
        same.compare_with_local_key("keystead:01");
        assert!(same.is_current());
        let mut other = wrap("agrees", "keystead:01");
        other.compare_with_local_key("keystead:09");
        assert!(!other.is_current());
        let shown = table(&[same, other]);
        assert!(shown.contains("zone-a    differs    3                  586a7b2e    keystead:01"), "{shown}");
        assert!(
            shown.contains("but on the local token it is keystead:09; the nodes use different tokens"),
            "{shown}"
        );
    }

    #[test]
    fn missing_key_is_shown_with_its_remedy() {
        let shown = table(&[WrappedKey { wrapped_by: String::new(), ..wrap("missing", "") }]);
        assert!(shown.contains("zone-a    missing    -                  -          -"), "{shown}");
        assert!(shown.contains("zone-a: this seal cannot unseal the vault"), "{shown}");
    }
}
