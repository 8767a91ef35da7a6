//! `operator key-status` and `operator rotate`.

use keystead_client::documents::BarrierKeyStatus;

use crate::{
    cli::{Context, Format, Invocation, Outcome, Session, output, response},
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
    response::print(invocation, &response::data_of(response), table)
}

fn table(status: BarrierKeyStatus) -> String {
    let installed = Timestamp::parse(&status.install_time).map_or(status.install_time, |time| time.rfc822());
    output::key_value_rows([
        ("Key Term", status.term.to_string()),
        ("Install Time", installed),
        ("Encryption Count", status.encryptions.to_string()),
    ])
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn key_status_has_no_header() {
        let status =
            serde_json::json!({"term": 1, "install_time": "2026-11-22T10:55:00.1Z", "encryptions": 168});
        assert_eq!(
            table(parse(&status).unwrap()),
            "Key Term            1\nInstall Time        22 Nov 26 10:55 UTC\nEncryption Count    168"
        );
    }
}
