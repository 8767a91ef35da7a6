//! `operator break-glass status`, `enable` and `disable`.

use keystead_client::documents::{BreakGlassProgress, BreakGlassResult, BreakGlassStatus};
use serde_json::{Value, json};

use super::{super::logical::no_value, Prompt, enter_key};
use crate::cli::{Context, Error, Format, Invocation, Outcome, Session, flags, output, response, ui::wrap};

/// Runs `operator break-glass status`, which shows whether break-glass keys exist.
pub fn status(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.read("sys/break-glass", &[]).context("Error reading break-glass status")?;
    let facts = response::data_of(Some(response.ok_or_else(|| no_value("sys/break-glass"))?));
    response::print(invocation, &facts, status_rows)?;
    let BreakGlassStatus { warning, .. } = response::read(&facts)?;
    if invocation.format == Format::Table && !warning.is_empty() {
        invocation.ui.server_warnings(&[warning]);
    }
    Ok(())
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

fn status_rows(status: BreakGlassStatus) -> String {
    let mut rows = vec![("Break Glass", if status.enabled { "enabled" } else { "disabled" }.to_owned())];
    if status.enabled {
        rows.extend([
            ("Shares", status.shares.to_string()),
            ("Threshold", status.threshold.to_string()),
            ("Share Generation", status.generation.to_string()),
        ]);
    }
    rows.push(("Root Key Generation", status.root_generation.to_string()));
    rows.push(("Seals", format!("[{}]", status.seals.join(" "))));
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
    let progress = response::data_of(response);
    if flags.status {
        return response::print(invocation, &progress, progress_rows);
    }
    let progress: BreakGlassProgress = response::read(&progress)?;
    if !progress.started {
        let program = invocation.program.command();
        let text = format!(
            "No break-glass operation is in progress. Start one with \"{program} operator break-glass {change} -init\""
        );
        return Err(Error::new(text));
    }
    update(invocation, flags, &session, change, &progress.nonce)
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
    let progress = response::data_of(response);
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
    response::print(invocation, &progress, progress_rows)
}

fn progress_rows(progress: BreakGlassProgress) -> String {
    let BreakGlassProgress { nonce, started, shares, threshold, progress, required, .. } = progress;
    let mut rows = vec![("Nonce", nonce), ("Started", started.to_string())];
    if started {
        rows.push(("Recovery Progress", format!("{progress}/{required}")));
        if shares != 0 {
            rows.extend([("New Shares", shares.to_string()), ("New Threshold", threshold.to_string())]);
        }
    }
    output::key_value_rows(rows)
}

fn update(
    invocation: &mut Invocation<'_, '_>,
    flags: &OperationFlags,
    session: &Session,
    change: &str,
    running: &str,
) -> Outcome {
    let prompt = Prompt {
        operation: "Break-glass operation",
        key: "Recovery Key",
        running,
        nonce: flags.nonce.as_deref(),
    };
    let response = enter_key(invocation, &prompt, "Error posting the recovery key", |body| {
        session.send("PUT", &format!("sys/break-glass/{change}/update"), Some(body))
    })?;
    if let Some(warnings) = response.as_ref().and_then(|response| response.warnings.as_ref()) {
        invocation.ui.server_warnings(warnings);
    }
    let response = response::data_of(response);
    if !response::read::<BreakGlassProgress>(&response)?.complete {
        return response::print(invocation, &response, progress_rows);
    }
    response::print(invocation, &response, |result| completed(change, result))
}

fn completed(change: &str, result: BreakGlassResult<'_>) -> String {
    if change != "enable" {
        let done = "Success! The break-glass keys are deleted and the root key was replaced. The old keys cannot decrypt \
                    new data.";
        return format!("{}\n\nOperation nonce: {}", wrap(done, 0), result.nonce);
    }
    let keys = result.keys_base64.iter().enumerate();
    let mut lines: Vec<_> = keys.map(|(at, key)| format!("Break-Glass Key {}: {key}", at + 1)).collect();
    lines.push(format!("\nOperation nonce: {}\n", result.nonce));
    let (n, t) = (result.shares, result.threshold);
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
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn status_shows_the_share_generation() {
        let facts = json!({
            "enabled": true, "n": 5, "t": 3, "generation": 2, "root_generation": 2, "seals": ["east", "west"],
        });
        let expected = "\
Break Glass            enabled
Shares                 5
Threshold              3
Share Generation       2
Root Key Generation    2
Seals                  [east west]";
        assert_eq!(status_rows(parse(&facts).unwrap()), expected);
        let facts = json!({ "enabled": false, "root_generation": 1, "seals": ["east"] });
        assert!(status_rows(parse(&facts).unwrap()).starts_with("Break Glass            disabled\nRoot Key"));
    }

    #[test]
    fn progress_of_disable_has_no_new_shares() {
        let enable = json!({"nonce": "x", "started": true, "n": 5, "t": 3, "progress": 1, "required": 3});
        assert!(
            progress_rows(parse(&enable).unwrap())
                .ends_with("New Shares           5\nNew Threshold        3")
        );
        assert!(progress_rows(parse(&enable).unwrap()).contains("Recovery Progress    1/3"));
        let disable = json!({"nonce": "x", "started": true, "n": 0, "t": 0, "progress": 0, "required": 3});
        assert!(!progress_rows(parse(&disable).unwrap()).contains("New Shares"));
    }

    #[test]
    fn new_shares_are_printed_like_those_of_init() {
        let response = json!({"nonce": "x", "n": 2, "t": 2, "keys_base64": ["AA==", "AQ=="]});
        let text = completed("enable", parse(&response).unwrap());
        let start = "Break-Glass Key 1: AA==\nBreak-Glass Key 2: AQ==\n\nOperation nonce: x\n\nBreak glass enabled with 2";
        assert!(text.starts_with(start), "{text}");
        assert!(!completed("disable", parse(&response).unwrap()).contains("AA=="));
    }
}
