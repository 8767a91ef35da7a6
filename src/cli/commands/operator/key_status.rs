//! `operator key-status` and `operator rotate`.

use serde_json::{Map, Value};

use crate::{
    cli::{Context, Document, Format, Invocation, Outcome, Session, output},
    logical::Timestamp,
};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    show(invocation, &session)
}

/// Runs `operator rotate`, and prints the new status of the barrier key.
pub fn rotate(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    session.send("PUT", "sys/rotate", None).context("Error rotating key")?;
    if invocation.format == Format::Table {
        invocation.ui.output("Success! Rotated key\n");
    }
    show(invocation, &session)
}

fn show(invocation: &mut Invocation<'_, '_>, session: &Session) -> Outcome {
    let response = session.read("sys/key-status", &[]).context("Error reading key status")?;
    let status = response.and_then(|secret| secret.data).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&table(&status));
        return Ok(());
    }
    let fields = ["term", "install_time", "encryptions"];
    let fields = fields.map(|key| (key, status.get(key).cloned().unwrap_or_default()));
    output::print(ui, format, Document::object(fields))
}

fn table(status: &Map<String, Value>) -> String {
    let text = |key: &str| status.get(key).map(output::format_go).unwrap_or_default();
    let installed =
        Timestamp::parse(&text("install_time")).map_or(text("install_time"), |time| time.rfc822());
    output::key_value_rows([
        ("Key Term", text("term")),
        ("Install Time", installed),
        ("Encryption Count", text("encryptions")),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_status_has_no_header() {
        let status =
            serde_json::json!({"term": 1, "install_time": "2026-11-22T10:55:00.1Z", "encryptions": 168});
        assert_eq!(
            table(status.as_object().unwrap()),
            "Key Term            1\nInstall Time        22 Nov 26 10:55 UTC\nEncryption Count    168"
        );
    }
}
