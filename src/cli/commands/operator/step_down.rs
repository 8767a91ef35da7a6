//! `operator step-down` and `operator safe-to-stop`, which are useful before a node is stopped.

use serde_json::{Map, Value};

use crate::cli::{Document, Flag, Format, Invocation, Kind, Outcome, output};

/// Flags of `operator safe-to-stop`.
pub const SAFE_FLAGS: &[Flag] =
    &[Flag::new("node", Kind::Text, "Node ID of the member; by default the node at the address.")];

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    session
        .call("PUT", "sys/step-down", &[], None)
        .map_err(|error| invocation.report_api_error("Error stepping down", &error))?;
    let address = session.address().to_owned();
    Ok(invocation.success(&format!("Success! Stepped down: {address}")))
}

/// Runs `operator safe-to-stop`, which checks whether a node can be stopped without an outage.
/// Returns 0 if the node can be stopped, 2 if not, and 1 if this is unknown.
pub fn safe_to_stop(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let node = invocation.flags.text("node").unwrap_or_default().to_owned();
    let query = if node.is_empty() { vec![] } else { vec![("node", node.as_str())] };
    let session = invocation.session()?;
    let response = session.read("sys/ha/safe-to-stop", &query);
    let response = response.map_err(|error| {
        invocation.report_api_error("Error checking whether the node can be stopped", &error).min(1)
    })?;
    let data = response.and_then(|secret| secret.data).unwrap_or_default();
    let Some(safe) = data.get("safe").and_then(Value::as_bool) else {
        return Err(invocation.fail("The response does not tell whether the node can be stopped"));
    };
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&report(&data, safe));
    } else if output::print(ui, format, Document::Value(Value::Object(data))) != 0 {
        return Err(1);
    }
    Ok(if safe { 0 } else { 2 })
}

fn report(data: &Map<String, Value>, safe: bool) -> String {
    let texts = |key: &str| -> Vec<String> {
        data.get(key).and_then(Value::as_array).into_iter().flatten().map(output::format_go).collect()
    };
    let node = data.get("node_id").map(output::format_go).unwrap_or_default();
    let leads = data.get("leader").and_then(Value::as_bool).unwrap_or(false);
    let mut lines = vec![match (safe, leads) {
        (true, true) => {
            format!("{node} can be stopped. It is the leader and transfers leadership when it stops.")
        }
        (true, false) => format!("{node} can be stopped."),
        (false, _) => format!("{node} must not be stopped now:"),
    }];
    match texts("reasons").as_slice() {
        [only] => lines[0].push_str(&format!(" {only}.")),
        reasons => lines.extend(reasons.iter().map(|reason| format!("  * {reason}"))),
    }
    lines.extend(texts("warnings").into_iter().map(|warning| format!("  Warning: {warning}")));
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
        assert_eq!(report(data.as_object().unwrap(), false), expected);
        let data = json!({ "node_id": "n1", "leader": false, "safe": false, "reasons": ["it is full"] });
        assert_eq!(report(data.as_object().unwrap(), false), "n1 must not be stopped now: it is full.");
        let data = json!({ "node_id": "n2", "leader": false, "safe": true, "reasons": [], "warnings": [] });
        assert_eq!(report(data.as_object().unwrap(), true), "n2 can be stopped.");
    }
}
