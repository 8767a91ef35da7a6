//! `operator break-glass status`, `enable` and `disable`.

use serde_json::{Map, Value, json};

use super::{Prompt, enter_key};
use crate::cli::{Context, Document, Error, Format, Invocation, Outcome, Session, flags, output, ui::wrap};

/// Runs `operator break-glass status`, which shows whether break-glass keys exist.
pub fn status(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.read("sys/break-glass", &[]).context("Error reading break-glass status")?;
    let facts = response.and_then(|secret| secret.data).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&status_rows(&facts));
        ui.server_warnings(&text(&facts, "warning").into_iter().collect::<Vec<_>>());
        return Ok(());
    }
    let fields = ["enabled", "n", "t", "generation", "root_generation", "seals", "warning"];
    let fields = fields.map(|key| (key, facts.get(key).cloned().unwrap_or_default()));
    output::print(ui, format, Document::object(fields))
}

flags! {
    /// Flags of `operator break-glass disable`, which `enable` has too.
    pub struct OperationFlags {
        init: bool => "Start the operation. The recovery keys are entered afterwards.",
        cancel: bool => "Cancel the operation and discard the recovery keys entered so far.",
        status: bool => "Show the progress of the operation.",
        nonce: Option<String> => "Nonce of the operation.",
    }
}

flags! {
    /// Flags of `operator break-glass enable`.
    pub struct EnableFlags {
        operation: OperationFlags,
        break_glass_shares: Option<i64> => "Number of break-glass keys; 5 by default. Starts the operation.",
        break_glass_threshold: Option<i64> =>
            "Number of break-glass keys that unseal a node; 3 by default. Starts the operation.",
        key_shares: Option<i64> => "Alias of -break-glass-shares.",
        key_threshold: Option<i64> => "Alias of -break-glass-threshold.",
    }
}

/// Runs `operator break-glass enable`: starts, approves or cancels the creation of the keys.
pub fn enable(invocation: &mut Invocation<'_, '_>, flags: &EnableFlags) -> Outcome {
    let (shares, threshold) =
        ([flags.break_glass_shares, flags.key_shares], [flags.break_glass_threshold, flags.key_threshold]);
    let begins = flags.operation.init || shares.iter().chain(&threshold).any(Option::is_some);
    let count = |given: [Option<i64>; 2]| given.into_iter().flatten().find(|count| *count != 0);
    let shares = count(shares).unwrap_or(5);
    let threshold = count(threshold).unwrap_or(shares.min(3));
    let body = json!({ "secret_shares": shares, "secret_threshold": threshold });
    change(invocation, &flags.operation, "enable", begins.then_some(body))
}

/// Runs `operator break-glass disable`: starts, approves or cancels the deletion of the keys.
pub fn disable(invocation: &mut Invocation<'_, '_>, flags: &OperationFlags) -> Outcome {
    change(invocation, flags, "disable", flags.init.then(|| json!({})))
}

fn text(facts: &Map<String, Value>, key: &str) -> Option<String> {
    facts.get(key).and_then(Value::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
}

fn status_rows(facts: &Map<String, Value>) -> String {
    let text = |key: &str| facts.get(key).map(output::format_go).unwrap_or_default();
    let enabled = facts.get("enabled").and_then(Value::as_bool).unwrap_or(false);
    let mut rows = vec![("Break Glass", if enabled { "enabled" } else { "disabled" }.to_owned())];
    if enabled {
        rows.extend([
            ("Shares", text("n")),
            ("Threshold", text("t")),
            ("Share Generation", text("generation")),
        ]);
    }
    rows.extend([("Root Key Generation", text("root_generation")), ("Seals", text("seals"))]);
    output::key_value_rows(rows)
}

/// `start` is the body of the request that starts the operation, if the flags ask for that.
fn change(
    invocation: &mut Invocation<'_, '_>,
    flags: &OperationFlags,
    change: &'static str,
    start: Option<Value>,
) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    let init = format!("sys/break-glass/{change}/init");
    if flags.cancel {
        session.delete(&init, &[]).context("Error canceling the break-glass operation")?;
        invocation.ui.output("Success! Canceled the break-glass operation (if it was started)");
        return Ok(());
    }
    if let Some(body) = start {
        return begin(invocation, &session, &init, change, &body);
    }
    let response = session.read(&init, &[]).context("Error reading the break-glass operation")?;
    let progress = response.and_then(|secret| secret.data).unwrap_or_default();
    if flags.status {
        return print_progress(invocation, &progress);
    }
    if progress.get("started").and_then(Value::as_bool) != Some(true) {
        let program = invocation.program.command();
        let text = format!(
            "No break-glass operation is in progress. Start one with \"{program} operator break-glass {change} -init\""
        );
        return Err(Error::new(text));
    }
    update(invocation, flags, &session, change, &progress)
}

fn begin(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    init: &str,
    change: &str,
    body: &Value,
) -> Outcome {
    let response =
        session.send("PUT", init, Some(body)).context("Error starting the break-glass operation")?;
    let progress = response.and_then(|secret| secret.data).unwrap_or_default();
    if invocation.format == Format::Table {
        let meaning = match change {
            "enable" => {
                "Break-glass keys unseal the cluster if none of its seals works. They are printed only once, after enough \
                 recovery keys have been entered."
            }
            _ => {
                "After enough recovery keys have been entered, the break-glass keys are deleted and the root key is \
                 replaced. Then only the seals can unseal the cluster."
            }
        };
        invocation.ui.warn(&format!("{}\n", wrap(meaning, 0)));
    }
    print_progress(invocation, &progress)
}

fn print_progress(invocation: &mut Invocation<'_, '_>, progress: &Map<String, Value>) -> Outcome {
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let fields = ["nonce", "started", "n", "t", "progress", "required", "complete"];
        let fields = fields.map(|key| (key, progress.get(key).cloned().unwrap_or_default()));
        return output::print(ui, format, Document::object(fields));
    }
    ui.output(&progress_rows(progress));
    Ok(())
}

fn progress_rows(progress: &Map<String, Value>) -> String {
    let text = |key: &str| progress.get(key).map(output::format_go).unwrap_or_default();
    let mut rows = vec![("Nonce", text("nonce")), ("Started", text("started"))];
    if progress.get("started").and_then(Value::as_bool) == Some(true) {
        rows.push(("Recovery Progress", format!("{}/{}", text("progress"), text("required"))));
        if text("n") != "0" {
            rows.extend([("New Shares", text("n")), ("New Threshold", text("t"))]);
        }
    }
    output::key_value_rows(rows)
}

fn update(
    invocation: &mut Invocation<'_, '_>,
    flags: &OperationFlags,
    session: &Session,
    change: &str,
    progress: &Map<String, Value>,
) -> Outcome {
    let running = text(progress, "nonce").unwrap_or_default();
    let prompt = Prompt {
        operation: "Break-glass operation",
        key: "Recovery Key",
        running: &running,
        nonce: flags.nonce.as_deref(),
    };
    let response = enter_key(invocation, &prompt, "Error posting the recovery key", |body| {
        session.send("PUT", &format!("sys/break-glass/{change}/update"), Some(body))
    })?;
    let response = response.and_then(|secret| secret.data).unwrap_or_default();
    if response.get("complete").and_then(Value::as_bool) != Some(true) {
        return print_progress(invocation, &response);
    }
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&completed(change, &response));
        return Ok(());
    }
    let fields = ["nonce", "complete", "n", "t", "keys", "keys_base64"];
    let fields = fields.map(|key| (key, response.get(key).cloned().unwrap_or_default()));
    output::print(ui, format, Document::object(fields))
}

fn completed(change: &str, response: &Map<String, Value>) -> String {
    let text = |key: &str| response.get(key).map(output::format_go).unwrap_or_default();
    if change != "enable" {
        let done = "Success! The break-glass keys are deleted and the root key was replaced. The old keys cannot decrypt \
                    new data.";
        return format!("{}\n\nOperation nonce: {}", wrap(done, 0), text("nonce"));
    }
    let keys = response.get("keys_base64").and_then(Value::as_array);
    let keys = keys.into_iter().flatten().enumerate();
    let mut lines: Vec<_> =
        keys.map(|(at, key)| format!("Break-Glass Key {}: {}", at + 1, output::format_go(key))).collect();
    lines.push(format!("\nOperation nonce: {}\n", text("nonce")));
    let (n, t) = (text("n"), text("t"));
    lines.push(wrap(
        &format!(
            "Break glass enabled with {n} key shares and a key threshold of {t}. Please securely distribute the key \
             shares printed above; they are not shown again. If no seal works, {t} of these keys unseal a node: \
             \"operator unseal\"."
        ),
        0,
    ));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap()
    }

    #[test]
    fn status_shows_the_share_generation() {
        let facts = map(json!({
            "enabled": true, "n": 5, "t": 3, "generation": 2, "root_generation": 2, "seals": ["east", "west"],
        }));
        let expected = "\
Break Glass            enabled
Shares                 5
Threshold              3
Share Generation       2
Root Key Generation    2
Seals                  [east west]";
        assert_eq!(status_rows(&facts), expected);
        let facts = map(json!({ "enabled": false, "root_generation": 1, "seals": ["east"] }));
        assert!(status_rows(&facts).starts_with("Break Glass            disabled\nRoot Key"));
    }

    #[test]
    fn progress_of_disable_has_no_new_shares() {
        let enable =
            map(json!({"nonce": "x", "started": true, "n": 5, "t": 3, "progress": 1, "required": 3}));
        assert!(progress_rows(&enable).ends_with("New Shares           5\nNew Threshold        3"));
        assert!(progress_rows(&enable).contains("Recovery Progress    1/3"));
        let disable =
            map(json!({"nonce": "x", "started": true, "n": 0, "t": 0, "progress": 0, "required": 3}));
        assert!(!progress_rows(&disable).contains("New Shares"));
    }

    #[test]
    fn new_shares_are_printed_like_those_of_init() {
        let response = map(json!({"nonce": "x", "n": 2, "t": 2, "keys_base64": ["AA==", "AQ=="]}));
        let text = completed("enable", &response);
        let start = "Break-Glass Key 1: AA==\nBreak-Glass Key 2: AQ==\n\nOperation nonce: x\n\nBreak glass enabled with 2";
        assert!(text.starts_with(start), "{text}");
        assert!(!completed("disable", &response).contains("AA=="));
    }
}
