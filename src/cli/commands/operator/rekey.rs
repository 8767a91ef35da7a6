//! `operator rekey`.

use serde_json::{Value, json};

use super::{
    Prompt, enter_key,
    init::{check_pgp_key_count, pgp_keys},
};
use crate::cli::{Document, Flag, Format, Invocation, Kind, Outcome, Session, output, ui::wrap};

pub const FLAGS: &[Flag] = &[
    Flag::new("init", Kind::Bool, "Start the operation. The current keys are entered afterwards."),
    Flag::new("cancel", Kind::Bool, "Cancel the operation and discard the keys entered so far."),
    Flag::new("status", Kind::Bool, "Show the progress of the operation."),
    Flag::new(
        "verify",
        Kind::Bool,
        "With -init, require a verification of the new keys. Otherwise, the command applies to the verification.",
    ),
    Flag::new("key-shares", Kind::Int, "Number of new keys; 5 by default."),
    Flag::new("key-threshold", Kind::Int, "Number of keys that are required; 3 by default."),
    Flag::new("nonce", Kind::Text, "Nonce of the operation or of the verification."),
    Flag::new(
        "backup",
        Kind::Bool,
        "With -init and -pgp-keys, store a backup of the encrypted keys in the vault.",
    ),
    Flag::new("backup-retrieve", Kind::Bool, "Show the backup of the encrypted keys."),
    Flag::new("backup-delete", Kind::Bool, "Delete the backup of the encrypted keys."),
    Flag::new("target", Kind::Text, "Type of keys: barrier (default) or recovery."),
    Flag::new(
        "pgp-keys",
        Kind::CommaList,
        "Files with PGP public keys, one for each new key, which is encrypted with it.",
    ),
];

const STATUS: [&str; 10] = [
    "nonce",
    "started",
    "t",
    "n",
    "progress",
    "required",
    "pgp_fingerprints",
    "backup",
    "verification_required",
    "verification_nonce",
];

/// The kind of keys that `operator rekey` replaces.
#[derive(Clone, Copy)]
struct Target {
    base: &'static str,
    /// API path of the backup of the encrypted keys.
    backup: &'static str,
    /// Name of the current keys at the prompt.
    share: &'static str,
    what: &'static str,
}

impl Target {
    fn of(invocation: &mut Invocation<'_, '_>) -> Result<Self, i32> {
        match invocation.flags.text("target").unwrap_or("barrier") {
            "barrier" => Ok(Self {
                base: "sys/rekey",
                backup: "sys/rekey/backup",
                share: "Unseal Key",
                what: "unseal",
            }),
            "recovery" => Ok(Self {
                base: "sys/rekey-recovery-key",
                backup: "sys/rekey/recovery-key-backup",
                share: "Recovery Key",
                what: "recovery",
            }),
            other => {
                let text = format!("Unknown target: {other}. Use barrier or recovery");
                Err(invocation.fail(&text))
            }
        }
    }

    fn path(self, step: &str) -> String {
        format!("{}/{step}", self.base)
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let target = Target::of(invocation)?;
    let session = invocation.session()?;
    if invocation.flags.bool("backup-delete") || invocation.flags.bool("backup-retrieve") {
        return backup(invocation, &session, target);
    }
    let flags = &invocation.flags;
    let (init, verify) = (flags.bool("init"), flags.bool("verify"));
    let (cancel, status) = (flags.bool("cancel"), flags.bool("status"));
    match (init, cancel, status, verify) {
        (true, ..) => begin(invocation, &session, target),
        (_, true, _, true) => restart_verification(invocation, &session, target),
        (_, true, ..) => cancelled(invocation, &session, target),
        (_, _, true, verify) => {
            let step = if verify { "verify" } else { "init" };
            let status = read(invocation, &session, &target.path(step))?;
            Ok(if verify { print_verification(invocation, &status) } else { print(invocation, &status) })
        }
        (_, _, _, true) => verification(invocation, &session, target),
        _ => update(invocation, &session, target),
    }
}

fn read(invocation: &mut Invocation<'_, '_>, session: &Session, path: &str) -> Result<Value, i32> {
    let status = session.raw_json("GET", path, None);
    status.map_err(|error| invocation.report_api_error("Error reading rekey status", &error))
}

/// Shows or deletes the backup of the encrypted keys.
fn backup(invocation: &mut Invocation<'_, '_>, session: &Session, target: Target) -> Outcome {
    let path = target.backup;
    if invocation.flags.bool("backup-delete") {
        let response = session.delete(path, &[]);
        response.map_err(|error| invocation.report_api_error("Error deleting backed up keys", &error))?;
        invocation.ui.output("Success! Deleted backed up keys (if they existed)");
        return Ok(0);
    }
    let response = session.read(path, &[]);
    let response =
        response.map_err(|error| invocation.report_api_error("Error retrieving backed up keys", &error))?;
    let Some(secret) = response else {
        invocation.ui.error("No backed up keys found");
        return Err(2);
    };
    Ok(invocation.print(secret))
}

fn begin(invocation: &mut Invocation<'_, '_>, session: &Session, target: Target) -> Outcome {
    let flags = &invocation.flags;
    let count = |flag: &str, default: i64| flags.int(flag).filter(|count| *count != 0).unwrap_or(default);
    let keys = pgp_keys(&flags.list("pgp-keys"));
    let (shares, threshold) = (count("key-shares", 5), count("key-threshold", 3));
    let (verify, backup) = (flags.bool("verify"), flags.bool("backup"));
    let keys = keys.map_err(|why| invocation.fail(&why))?;
    check_pgp_key_count(&keys, ["key-shares", "key-threshold"], shares)
        .map_err(|why| invocation.fail(&why))?;
    let body = json!({
        "secret_shares": shares,
        "secret_threshold": threshold,
        "pgp_keys": keys,
        "require_verification": verify,
        "backup": backup,
    });
    let status = session.raw_json("PUT", &target.path("init"), Some(&body));
    let status = status.map_err(|error| invocation.report_api_error("Error initializing rekey", &error))?;
    if keys.is_null() && invocation.format == Format::Table {
        let more = match verify {
            true => "",
            false => {
                ", and the -verify flag, which keeps the current keys valid until the new ones have been entered"
            }
        };
        let text = format!(
            "WARNING! If you lose the keys after they are returned, there is no recovery. Consider canceling this \
             operation and beginning again with the -pgp-keys flag, which protects the returned keys{more}."
        );
        invocation.ui.warn(&format!("{}\n", wrap(&text, 0)));
    }
    if invocation.format == Format::Table {
        invocation.ui.output("");
    }
    Ok(print(invocation, &status))
}

/// Returns the nonce as a query parameter. It authorizes clients without a token.
fn nonce(invocation: &Invocation<'_, '_>) -> Vec<(&'static str, String)> {
    invocation.flags.text("nonce").map(|nonce| ("nonce", nonce.to_owned())).into_iter().collect()
}

fn cancelled(invocation: &mut Invocation<'_, '_>, session: &Session, target: Target) -> Outcome {
    let nonce = nonce(invocation);
    let query: Vec<_> = nonce.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let response = session.delete(&target.path("init"), &query);
    response.map_err(|error| invocation.report_api_error("Error canceling rekey", &error))?;
    invocation.ui.output("Success! Canceled rekeying (if it was started)");
    Ok(0)
}

fn restart_verification(invocation: &mut Invocation<'_, '_>, session: &Session, target: Target) -> Outcome {
    let nonce = nonce(invocation);
    let query: Vec<_> = nonce.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let response = session.call("DELETE", &target.path("verify"), &query, None);
    let response = response
        .map_err(|error| invocation.report_api_error("Error canceling rekey verification", &error))?;
    let status = serde_json::from_slice(&response.body);
    let status = status.map_err(|error| {
        invocation.fail(&format!("Error canceling rekey verification: invalid response: {error}"))
    })?;
    Ok(print_verification(invocation, &status))
}

fn update(invocation: &mut Invocation<'_, '_>, session: &Session, target: Target) -> Outcome {
    let status = read(invocation, session, &target.path("init"))?;
    if status["started"] != true {
        let program = invocation.program.command();
        let text =
            format!("No rekey is in progress. Start a rekey by running \"{program} operator rekey -init\".");
        return Err(invocation.fail(&text));
    }
    let running = status["nonce"].as_str().unwrap_or_default();
    let prompt = Prompt { operation: "Rekey operation", key: target.share, running };
    let response = enter_key(invocation, &prompt, "Error posting rekey key", |body| {
        session.raw_json("PUT", &target.path("update"), Some(body))
    })?;
    if response["complete"] != true {
        return Ok(print(invocation, &response));
    }
    warn(invocation, &response);
    if invocation.format == Format::Table {
        invocation.ui.output(&completed(&response, &status, target));
        return Ok(0);
    }
    let fields = [
        "nonce",
        "complete",
        "keys",
        "keys_base64",
        "pgp_fingerprints",
        "backup",
        "verification_required",
        "verification_nonce",
    ];
    Ok(print_fields(invocation, &response, &fields))
}

fn verification(invocation: &mut Invocation<'_, '_>, session: &Session, target: Target) -> Outcome {
    let path = target.path("verify");
    let status = read(invocation, session, &path)?;
    let running = status["nonce"].as_str().unwrap_or_default();
    let prompt = Prompt { operation: "Rekey verification", key: target.share, running };
    let response = enter_key(invocation, &prompt, "Error posting rekey verification key", |body| {
        session.raw_json("PUT", &path, Some(body))
    })?;
    if response["complete"] != true {
        return Ok(print_verification(invocation, &response));
    }
    warn(invocation, &response);
    if invocation.format != Format::Table {
        return Ok(print_fields(invocation, &response, &["nonce", "complete"]));
    }
    let text =
        "Rekey verification successful. The rekey operation is complete and the new keys are now active.";
    invocation.ui.output(&wrap(text, 0));
    Ok(0)
}

fn warn(invocation: &mut Invocation<'_, '_>, response: &Value) {
    let warnings = response["warnings"].as_array().into_iter().flatten();
    let warnings: Vec<_> = warnings.map(output::format_go).collect();
    invocation.ui.server_warnings(&warnings);
}

fn print_fields(invocation: &mut Invocation<'_, '_>, response: &Value, fields: &[&'static str]) -> i32 {
    let (ui, format) = invocation.printer();
    let fields = fields.iter().map(|key| (*key, response.get(key).cloned().unwrap_or_default()));
    output::print(ui, format, Document::object(fields))
}

fn print(invocation: &mut Invocation<'_, '_>, status: &Value) -> i32 {
    if invocation.format != Format::Table {
        return print_fields(invocation, status, &STATUS);
    }
    invocation.ui.output(&rows(status));
    0
}

fn print_verification(invocation: &mut Invocation<'_, '_>, status: &Value) -> i32 {
    if invocation.format != Format::Table {
        return print_fields(invocation, status, &["nonce", "started", "t", "n", "progress"]);
    }
    invocation.ui.output(&verification_rows(status));
    0
}

fn rows(status: &Value) -> String {
    let text = |key: &str| status.get(key).map(output::format_go).unwrap_or_default();
    if status["started"] != true {
        return output::key_value_rows([("Nonce", "n/a".to_owned()), ("Started", "false".to_owned())]);
    }
    let mut rows = vec![
        ("Nonce", text("nonce")),
        ("Started", text("started")),
        ("Rekey Progress", format!("{}/{}", text("progress"), text("required"))),
        ("New Shares", text("n")),
        ("New Threshold", text("t")),
        ("Verification Required", text("verification_required")),
    ];
    if status["verification_nonce"].is_string() {
        rows.push(("Verification Nonce", text("verification_nonce")));
    }
    if status["pgp_fingerprints"].is_array() {
        rows.push(("PGP Fingerprints", text("pgp_fingerprints")));
        rows.push(("Backup", text("backup")));
    }
    output::key_value_rows(rows)
}

fn verification_rows(status: &Value) -> String {
    let text = |key: &str| status.get(key).map(output::format_go).unwrap_or_default();
    output::key_value_rows([
        ("Started", text("started")),
        ("New Shares", text("n")),
        ("New Threshold", text("t")),
        ("Verification Nonce", text("nonce")),
        ("Verification Progress", format!("{}/{}", text("progress"), text("t"))),
    ])
}

/// Formats the result of a completed rekey.
/// `status` is from before the last key and contains the numbers.
fn completed(response: &Value, status: &Value, target: Target) -> String {
    let text = |key: &str| response.get(key).map(output::format_go).unwrap_or_default();
    let fingerprints = response["pgp_fingerprints"].as_array();
    let keys = response["keys_base64"].as_array().into_iter().flatten().enumerate();
    let mut lines = vec![String::new()];
    lines.extend(keys.map(|(at, key)| {
        let key = output::format_go(key);
        match fingerprints.and_then(|all| all.get(at)).map(output::format_go) {
            Some(fingerprint) => format!("Key {} fingerprint: {fingerprint}; value: {key}", at + 1),
            None => format!("Key {}: {key}", at + 1),
        }
    }));
    lines.push(format!("\nOperation nonce: {}\n", text("nonce")));
    let (n, t, what) = (output::format_go(&status["n"]), output::format_go(&status["t"]), target.what);
    let use_them = match what {
        "unseal" => format!(
            " When a node is re-sealed, restarted, or stopped, you must supply at least {t} of these keys to unseal it \
             before it can start servicing requests."
        ),
        _ => String::new(),
    };
    if response["verification_required"] != true {
        lines.push(wrap(
            &format!(
                "Vault {what} keys rekeyed to {n} key shares and a key threshold of {t}. Please securely distribute the \
                 key shares printed above.{use_them}"
            ),
            0,
        ));
        return lines.join("\n");
    }
    lines.push(wrap(
        &format!(
            "Vault has created a new {what} key, split into {n} key shares and a key threshold of {t}. These will not be \
             active until after verification is complete. Please securely distribute the key shares printed above.\
             {use_them}"
        ),
        0,
    ));
    lines.push(String::new());
    lines.push(wrap(
        "Again, these key shares are _not_ valid until verification is performed. Do not lose or discard your current \
         key shares until after verification is complete. If you cancel the rekey process or the node that leads is \
         sealed before verification is complete, the new shares will be discarded and the current shares will remain \
         valid.",
        0,
    ));
    lines.push("\nThe current verification status, including initial nonce, is shown below.\n".to_owned());
    lines.push(verification_rows(&json!({
        "started": true,
        "n": status["n"],
        "t": status["t"],
        "nonce": response["verification_nonce"],
        "progress": 0,
    })));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_shown_only_after_the_start() {
        assert_eq!(rows(&json!({ "started": false, "nonce": "" })), "Nonce      n/a\nStarted    false");
        let running = json!({
            "nonce": "x", "started": true, "n": 5, "t": 3, "progress": 1, "required": 2,
            "verification_required": false, "pgp_fingerprints": null,
        });
        let expected = "\
Nonce                    x
Started                  true
Rekey Progress           1/2
New Shares               5
New Threshold            3
Verification Required    false";
        assert_eq!(rows(&running), expected);
    }

    #[test]
    fn new_keys_are_printed_with_their_state() {
        let target =
            Target { base: "sys/rekey", backup: "sys/rekey/backup", share: "Unseal Key", what: "unseal" };
        let status = json!({ "n": 2, "t": 2 });
        let mut response =
            json!({ "nonce": "x", "keys_base64": ["AA==", "AQ=="], "verification_required": false });
        let text = completed(&response, &status, target);
        let start =
            "\nKey 1: AA==\nKey 2: AQ==\n\nOperation nonce: x\n\nVault unseal keys rekeyed to 2 key shares";
        assert!(text.starts_with(start), "{text}");
        response["verification_required"] = true.into();
        response["verification_nonce"] = "y".into();
        response["pgp_fingerprints"] = json!(["f1", "f2"]);
        let text = completed(&response, &status, target);
        assert!(text.contains("Key 2 fingerprint: f2; value: AQ=="), "{text}");
        assert!(text.contains("_not_ valid until verification"), "{text}");
        assert!(text.ends_with("Verification Nonce       y\nVerification Progress    0/2"), "{text}");
    }
}
