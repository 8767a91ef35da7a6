//! Reads the copies of the root key that each seal has encrypted (`sys/seal-backend-sync`).

use keystead_client::documents::{self, SealWrap, SealWraps, WrapState};
use serde_json::Value;

use crate::cli::{Document, Envelope, RequestError, Session, output, response};

/// API path that returns and renews the wrapped root keys.
pub const PATH: &str = "sys/seal-backend-sync";

/// Reads the state of all wrapped root keys from the server.
///
/// # Errors
/// The error of the request.
pub fn read(session: &Session) -> Result<Vec<SealWrap>, RequestError> {
    session.read(PATH, &[]).and_then(from_response)
}

/// Parses the state of all wrapped root keys from a response.
pub fn from_response(response: Option<Envelope>) -> Result<Vec<SealWrap>, RequestError> {
    let wraps = documents::parse::<SealWraps>(&response::data_of(response));
    Ok(wraps.map_err(|error| RequestError::Unreadable(error.to_string()))?.seals)
}

/// Whether a wrapped root key is up to date, so that the operator need not do anything.
pub fn is_current(wrap: &SealWrap) -> bool {
    matches!(wrap.state, WrapState::Agrees | WrapState::Disabled)
}

/// Sets the state to `differs` if `key`, from the local token, is not the leader's newest key.
pub fn compare_with_local_key(wrap: &mut SealWrap, key: &str) {
    if wrap.state == WrapState::Agrees && wrap.key != key {
        wrap.state = WrapState::Differs;
        wrap.why = format!(
            "the newest key on the leader's token is {}, but on the local token it is {key}",
            wrap.key
        );
    }
}

/// Converts the state to a JSON or YAML object for the output.
pub fn document(wrap: &SealWrap) -> Document {
    Document::object([
        ("state", Value::from(wrap.state.to_string())),
        ("root_generation", wrap.root_generation.into()),
        ("wrap_id", wrap.wrap_id.as_str().into()),
        ("wrapped_by", wrap.wrapped_by.as_str().into()),
        ("key", wrap.key.as_str().into()),
        ("why", wrap.why.as_str().into()),
    ])
}

/// Formats the states as a table, followed by the remedy for each problem.
pub fn table(wraps: &[SealWrap]) -> String {
    let row = |wrap: &SealWrap| {
        let none = wrap.wrapped_by.is_empty();
        vec![
            wrap.name.clone(),
            wrap.state.to_string(),
            if none { "-".to_owned() } else { wrap.root_generation.to_string() },
            if none { "-".to_owned() } else { wrap.wrap_id.get(..8).unwrap_or_default().to_owned() },
            if none { "-".to_owned() } else { wrap.wrapped_by.clone() },
        ]
    };
    let rows: Vec<_> = wraps.iter().map(row).collect();
    let mut text = output::table(&["Seal", "Wrap", "Root Generation", "Wrap Id", "Wrapped By"], &rows);
    for wrap in wraps.iter().filter(|wrap| !is_current(wrap)) {
        let why = if wrap.why.is_empty() { String::new() } else { format!("{}; ", wrap.why) };
        text.push_str(&format!("\n\n{}: {why}{}", wrap.name, remedy(wrap.state)));
    }
    text
}

fn remedy(state: WrapState) -> &'static str {
    match state {
        WrapState::Stale => {
            "an older key wrapped it; the leader updates it within a minute, `keystead hsm sync` immediately"
        }
        WrapState::Missing => {
            "this seal cannot unseal the vault; repair the seal, then run `keystead hsm sync`"
        }
        WrapState::Unopened => {
            "restore the key of the seal, or run `keystead hsm sync` to use its current key"
        }
        WrapState::Unreachable => "the wrapped key cannot be checked until the seal is reachable again",
        WrapState::Unconfigured => {
            "the leader does not configure this seal, but its key can still unseal the vault; \
             `keystead hsm sync -prune` deletes the wrapped key"
        }
        WrapState::Differs => {
            "the nodes use different tokens with the same seal name; correct the seal block, or use different names"
        }
        _ => "see the log of the leader",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrap(state: WrapState, key: &str) -> SealWrap {
        let text = |text: &str| text.to_owned();
        SealWrap {
            kind: String::new(),
            name: text("zone-a"),
            state,
            root_generation: 3,
            wrap_id: text("586a7b2e77"),
            wrapped_by: text("keystead:01"),
            key: text(key),
            why: String::new(),
        }
    }

    #[test]
    fn different_tokens_with_one_name_are_reported() {
        let mut same = wrap(WrapState::Agrees, "keystead:01");
        compare_with_local_key(&mut same, "keystead:01");
        assert!(is_current(&same));
        let mut other = wrap(WrapState::Agrees, "keystead:01");
        compare_with_local_key(&mut other, "keystead:09");
        assert!(!is_current(&other));
        let shown = table(&[same, other]);
        assert!(shown.contains("zone-a    differs    3                  586a7b2e    keystead:01"), "{shown}");
        assert!(
            shown.contains("but on the local token it is keystead:09; the nodes use different tokens"),
            "{shown}"
        );
    }

    #[test]
    fn missing_key_is_shown_with_its_remedy() {
        let shown = table(&[SealWrap { wrapped_by: String::new(), ..wrap(WrapState::Missing, "") }]);
        assert!(shown.contains("zone-a    missing    -                  -          -"), "{shown}");
        assert!(shown.contains("zone-a: this seal cannot unseal the vault"), "{shown}");
    }
}
