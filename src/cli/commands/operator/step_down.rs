//! `operator step-down` and `operator safe-to-stop`, which are useful before a node is stopped.

use keystead_client::documents::{SafeToStop, parse};

use crate::cli::{Context, Document, Error, Format, Invocation, Outcome, exit, flags, output, response};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    session.call("PUT", "sys/step-down", &[], None).context("Error stepping down")?;
    let address = session.address().to_owned();
    invocation.success(&format!("Success! Stepped down: {address}"))
}

flags! {
    /// Flags of `operator safe-to-stop`.
    pub struct SafeToStopFlags {
        node: String => "Node ID of the member; by default the node at the address.",
    }
}

/// Runs `operator safe-to-stop`, which checks whether a node can be stopped without an outage.
/// The exit code is 0 if the node can be stopped, 2 if not, and 1 if this is unknown.
pub fn safe_to_stop(invocation: &mut Invocation<'_, '_>, flags: &SafeToStopFlags) -> Outcome {
    invocation.expect_args(0)?;
    let query = if flags.node.is_empty() { vec![] } else { vec![("node", flags.node.as_str())] };
    let session = invocation.session()?;
    let response = session
        .read("sys/ha/safe-to-stop", &query)
        .map_err(|error| Error::api("Error checking whether the node can be stopped", &error).with_code(1))?;
    let data = response::data_of(response);
    let Ok(safety) = parse::<SafeToStop>(&data) else {
        return Err(Error::new("The response does not tell whether the node can be stopped"));
    };
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&report(&safety));
    } else {
        output::print(ui, format, Document::Value(data))?;
    }
    exit(if safety.safe { 0 } else { 2 })
}

fn report(safety: &SafeToStop) -> String {
    let node = &safety.node_id;
    let mut lines = vec![match (safety.safe, safety.leader) {
        (true, true) => {
            format!("{node} can be stopped. It is the leader and transfers leadership when it stops.")
        }
        (true, false) => format!("{node} can be stopped."),
        (false, _) => format!("{node} must not be stopped now:"),
    }];
    match safety.reasons.as_slice() {
        [only] => lines[0].push_str(&format!(" {only}.")),
        reasons => lines.extend(reasons.iter().map(|reason| format!("  * {reason}"))),
    }
    lines.extend(safety.warnings.iter().map(|warning| format!("  Warning: {warning}")));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_reason_is_a_line() {
        let data = json!({
            "node_id": "n1", "leader": true, "safe": false,
            "reasons": ["the quorum would be lost", "all are sealed"], "warnings": ["a disk hangs"],
        });
        let expected = "\
n1 must not be stopped now:
  * the quorum would be lost
  * all are sealed
  Warning: a disk hangs";
        assert_eq!(report(&parse(&data).unwrap()), expected);
        let data = json!({ "node_id": "n1", "leader": false, "safe": false, "reasons": ["it is full"] });
        assert_eq!(report(&parse(&data).unwrap()), "n1 must not be stopped now: it is full.");
        let data = json!({ "node_id": "n2", "leader": false, "safe": true, "reasons": [], "warnings": [] });
        assert_eq!(report(&parse(&data).unwrap()), "n2 can be stopped.");
    }
}
