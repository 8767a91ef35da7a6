//! `operator unseal -cluster`: unseals all members with one set of key shares.

use std::time::{Duration, Instant};

use keystead_client::documents::{ClusterUnseal, SealState, SealStatus, UnsealCandidate};
use serde_json::{Value, json};

use super::{
    super::status::SealAndLeaderStatus,
    unseal::{self, UnsealFlags},
};
use crate::cli::{Context, Document, Error, Format, Invocation, Outcome, Session, exit, output, response};
use crate::core::sys::status::UnsealMembersFields;

/// Exit code of the command if a member is still sealed.
pub const STILL_SEALED: i32 = 2;
/// Maximum time to wait until the node is unsealed after the last share.
/// Its nonce expires after the same time.
const UNSEAL_TIMEOUT: Duration = Duration::from_secs(300);
const PAUSE: Duration = Duration::from_millis(500);
const MEMBERS: &str = "sys/unseal-members";

/// Runs `operator unseal -cluster`, which unseals all members with one set of key shares.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &UnsealFlags, session: &Session) -> Outcome {
    let mut status = collect(invocation, flags, session)?;
    let Some(ClusterUnseal { members: listed, nonce }) = status.seal.cluster_unseal.take() else {
        if status.seal.sealed {
            // The share was accepted, and more are needed.
            let code = if status.seal.progress > 0 { 0 } else { STILL_SEALED };
            return status.print(invocation).and(exit(code));
        }
        let (given, needed) = (status.seal.progress, status.seal.threshold);
        invocation.ui.warn(&format!(
            "{given} of {needed} shares were entered. The last one also shows the other members."
        ));
        return status
            .print(invocation)
            .and(exit(STILL_SEALED))
            .map_err(|error| error.with_code(STILL_SEALED));
    };
    let shown = match status.seal.sealed {
        true => wait_for_members(invocation, session, &nonce)?,
        false => listed,
    };
    let sealed: Vec<&str> =
        shown.iter().filter(|m| m.state == SealState::Sealed).map(|m| m.node_id.as_str()).collect();
    if sealed.is_empty() {
        return print(invocation, &shown);
    }
    if !flags.yes {
        let list = table(&shown);
        if !confirm(invocation, &list, &sealed)? {
            invocation.ui.output("No other member was unsealed.");
            return exit(STILL_SEALED);
        }
    }
    let body = json!(UnsealMembersFields {
        nonce: nonce.to_owned(),
        members: Some(sealed.iter().map(ToString::to_string).collect())
    });
    let response =
        session.raw_json("PUT", MEMBERS, Some(&body)).context("Error unsealing the other members")?;
    print(invocation, &members(&response)?)
}

/// Waits until the node is unsealed, and then returns the list of the other members.
fn wait_for_members(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    nonce: &str,
) -> Outcome<Vec<UnsealCandidate>> {
    invocation.ui.warn(&format!(
        "The shares are complete and this node is unsealing. Waiting for up to {} minutes.",
        UNSEAL_TIMEOUT.as_secs() / 60
    ));
    // An empty list of members unseals none of them.
    let body = json!(UnsealMembersFields { nonce: nonce.to_owned(), members: Some(Vec::new()) });
    let deadline = Instant::now() + UNSEAL_TIMEOUT;
    loop {
        match session.raw_json("PUT", MEMBERS, Some(&body)) {
            Ok(response) => return members(&response),
            Err(error) if !error.is_sealed() => {
                return Err(Error::api("Error asking for the other members", &error));
            }
            Err(_) if Instant::now() < deadline => std::thread::sleep(PAUSE),
            Err(_) => {
                return Err(Error::new("This node is still sealed, and no other member was unsealed. The node keeps trying, and its log \
                     shows the reason. After it is unsealed, enter the keys again with -cluster to unseal the others.").with_code(STILL_SEALED));
            }
        }
    }
}

/// Sends the key share among the arguments.
/// If there is none, asks for shares until there are enough.
fn collect(
    invocation: &mut Invocation<'_, '_>,
    flags: &UnsealFlags,
    session: &Session,
) -> Outcome<SealAndLeaderStatus> {
    if !invocation.args.is_empty() {
        return unseal::enter(invocation, flags, session, "");
    }
    let status = session.raw_json("GET", "sys/seal-status", None).context("Error checking seal status")?;
    let status: SealStatus = response::read(&status)?;
    let (mut entered, threshold) = (status.progress, status.threshold);
    loop {
        let name = format!("{} {} of {threshold}", unseal::key_name_of(&status), entered + 1);
        let status = unseal::enter(invocation, flags, session, &name)?;
        let before = std::mem::replace(&mut entered, status.seal.progress);
        if entered == 0 || status.seal.cluster_unseal.is_some() {
            return Ok(status);
        }
        if entered == before {
            invocation.ui.warn("This share was entered before.");
        }
    }
}

fn confirm(invocation: &mut Invocation<'_, '_>, list: &str, sealed: &[&str]) -> Outcome<bool> {
    if invocation.http.non_interactive {
        return Err(Error::new(
            "Cannot ask for confirmation with -non-interactive set; use -yes to unseal the other members",
        ));
    }
    let question = format!(
        "{list}\n\nCompare the fingerprints with those in the logs of the nodes.\n\
         Unseal {}? (yes/no): ",
        sealed.join(", ")
    );
    invocation.ask_yes_or_no(&question)
}

fn members(sent: &Value) -> Outcome<Vec<UnsealCandidate>> {
    Ok(response::read::<ClusterUnseal>(sent)?.members)
}

fn table(members: &[UnsealCandidate]) -> String {
    let row = |member: &UnsealCandidate| {
        let UnsealCandidate { cluster_address: address, listed_address: listed, state, why, .. } = member;
        let address =
            if address == listed { address.clone() } else { format!("{address} (joined as {listed})") };
        let state = if why.is_empty() { state.to_string() } else { format!("{state}: {why}") };
        vec![member.node_id.clone(), address, member.fingerprint.clone(), state]
    };
    output::table(
        &["Node", "Address", "Key (SHA-256)", "State"],
        &members.iter().map(row).collect::<Vec<_>>(),
    )
}

/// Prints the members. The exit code is 0 if all are unsealed.
fn print(invocation: &mut Invocation<'_, '_>, members: &[UnsealCandidate]) -> Outcome {
    let code =
        if members.iter().all(|member| member.state == SealState::Unsealed) { 0 } else { STILL_SEALED };
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        match members.is_empty() {
            true => ui
                .output("No other node has joined this cluster yet. Enter the unseal keys on each new node."),
            false => ui.output(&table(members)),
        }
        return exit(code);
    }
    output::print(ui, format, Document::object([("members", json!(members))])).and(exit(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_row_shows_the_reason() {
        let cluster_unseal = json!({ "nonce": "n", "members": [
            {"node_id": "n2", "cluster_address": "10.0.0.2:8201", "listed_address": "10.0.0.2:8201",
             "fingerprint": "ab", "state": "sealed", "why": ""},
            {"node_id": "n3", "cluster_address": "10.0.0.9:8201", "listed_address": "10.0.0.3:8201",
             "fingerprint": "cd", "state": "unfit", "why": "no answer"},
        ]});
        let expected = "\
Node    Address                                  Key (SHA-256)    State
----    -------                                  -------------    -----
n2      10.0.0.2:8201                            ab               sealed
n3      10.0.0.9:8201 (joined as 10.0.0.3:8201)  cd               unfit: no answer";
        let shown = table(&members(&cluster_unseal).ok().unwrap());
        let squeezed = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(squeezed(&shown), squeezed(expected));
    }
}
