//! `operator raft key-status` and `operator raft rotate-keys`.

use keystead_client::documents::ClusterKeyStatus;
use serde_json::json;

use crate::cli::{Context, Document, Format, Invocation, Outcome, Session, flags, output, response};

const KEYS: &str = "sys/storage/raft/keys";
const HOUR_S: u64 = 3_600;

/// Runs `operator raft key-status`, which shows the TLS keys of the members.
pub fn status(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    show(invocation, &session)
}

flags! {
    /// Flags of `operator raft rotate-keys`.
    pub struct RotateFlags {
        ca: bool => "Also replace the CA that signs the keys.",
    }
}

/// Runs `operator raft rotate-keys`, and prints the new status.
pub fn rotate(invocation: &mut Invocation<'_, '_>, flags: &RotateFlags) -> Outcome {
    invocation.expect_args(0)?;
    let body = json!({"ca": flags.ca});
    let session = invocation.session()?;
    session
        .call("PUT", "sys/storage/raft/keys/rotate", &[], Some(&body))
        .context("Error rotating the members' keys")?;
    if invocation.format == Format::Table {
        invocation.ui.output("Success! The rotation of the keys has started\n");
    }
    show(invocation, &session)
}

fn show(invocation: &mut Invocation<'_, '_>, session: &Session) -> Outcome {
    let response = session.read(KEYS, &[]).context("Error reading the members' keys")?;
    let data = response::data_of(response);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, Document::Value(data));
    }
    ui.output(&table(response::read(&data)?));
    Ok(())
}

fn table(ClusterKeyStatus { authorities, servers }: ClusterKeyStatus) -> String {
    let of_ca = authorities.iter().enumerate().map(|(at, ca)| {
        let state = match (at, authorities.len()) {
            (_, 1) => "current",
            (0, _) => "being replaced",
            _ => "next",
        };
        vec!["CA".to_owned(), ca.fingerprint.clone(), age(ca.age), state.to_owned()]
    });
    let of_servers = servers.into_iter().map(|server| {
        let state = match (server.state, server.waits_for) {
            (state, why) if why.is_empty() => state,
            (state, why) => format!("{state}; waiting: {why}"),
        };
        vec![server.node_id, server.fingerprint, age(server.age), state]
    });
    output::table(&["Node", "Key (SHA-256)", "Age", "State"], &of_ca.chain(of_servers).collect::<Vec<_>>())
}

/// Formats the age of a key in hours or days.
fn age(seconds: u64) -> String {
    match seconds / HOUR_S {
        0 => "<1h".to_owned(),
        hours if hours < 48 => format!("{hours}h"),
        hours => format!("{}d", hours / 24),
    }
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn rotation_state_is_shown_per_key() {
        let data = json!({
            "authorities": [{"fingerprint": "aa", "age": 86_400 * 3}, {"fingerprint": "bb", "age": 10}],
            "servers": [
                {"node_id": "n1", "fingerprint": "11", "age": 7_200, "state": "current", "waits_for": ""},
                {"node_id": "n2", "fingerprint": "22", "age": 7_200, "state": "changing", "waits_for": "it is sealed"},
            ],
        });
        let expected = "\
Node    Key (SHA-256)    Age    State
----    -------------    ---    -----
CA      aa               3d     being replaced
CA      bb               <1h    next
n1      11               2h     current
n2      22               2h     changing; waiting: it is sealed";
        assert_eq!(table(parse(&data).unwrap()), expected);
    }
}
