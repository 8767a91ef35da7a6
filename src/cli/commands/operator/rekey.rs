//! `operator rekey`.

use serde_json::{Value, json};

use super::{
    Prompt, enter_key,
    init::{check_pgp_key_count, pgp_keys},
};
use crate::cli::{
    CommaList, Context, Document, Error, Format, Invocation, Outcome, Session, flags, output, ui::wrap,
};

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
    fn of(name: &str) -> Outcome<Self> {
        match name {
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
            other => Err(Error::new(format!("Unknown target: {other}. Use barrier or recovery"))),
        }
    }

    fn path(self, step: &str) -> String {
        format!("{}/{step}", self.base)
    }
}

flags! {
    /// Flags of `operator rekey`.
    pub struct RekeyFlags {
        init: bool => "Start the operation. The current keys are entered afterwards.",
        cancel: bool => "Cancel the operation and discard the keys entered so far.",
        status: bool => "Show the progress of the operation.",
        verify: bool =>
            "With -init, require a verification of the new keys. Otherwise, the command applies to the \
             verification.",
        key_shares: i64 => "Number of new keys; 5 by default.",
        key_threshold: i64 => "Number of keys that are required; 3 by default.",
        nonce: Option<String> => "Nonce of the operation or of the verification.",
        backup: bool => "With -init and -pgp-keys, store a backup of the encrypted keys in the vault.",
        backup_retrieve: bool => "Show the backup of the encrypted keys.",
        backup_delete: bool => "Delete the backup of the encrypted keys.",
        target: String = "barrier" => "Type of keys: barrier (default) or recovery.",
        pgp_keys: CommaList =>
            "Files with PGP public keys, one for each new key, which is encrypted with it.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &RekeyFlags) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let target = Target::of(&flags.target)?;
    let session = invocation.session()?;
    if flags.backup_delete || flags.backup_retrieve {
        return backup(invocation, flags, &session, target);
    }
    match (flags.init, flags.cancel, flags.status, flags.verify) {
        (true, ..) => begin(invocation, flags, &session, target),
        (_, true, _, true) => restart_verification(invocation, flags, &session, target),
        (_, true, ..) => cancelled(invocation, flags, &session, target),
        (_, _, true, verify) => {
            let step = if verify { "verify" } else { "init" };
            let status = read(&session, &target.path(step))?;
            if verify { print_verification(invocation, &status) } else { print(invocation, &status) }
        }
        (_, _, _, true) => verification(invocation, flags, &session, target),
        _ => update(invocation, flags, &session, target),
    }
}

fn read(session: &Session, path: &str) -> Outcome<Value> {
    session.raw_json("GET", path, None).context("Error reading rekey status")
}

/// Shows or deletes the backup of the encrypted keys.
fn backup(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let path = target.backup;
    if flags.backup_delete {
        session.delete(path, &[]).context("Error deleting backed up keys")?;
        invocation.ui.output("Success! Deleted backed up keys (if they existed)");
        return Ok(());
    }
    let response = session.read(path, &[]).context("Error retrieving backed up keys")?;
    let Some(secret) = response else {
        return Err(Error::new("No backed up keys found").with_code(2));
    };
    invocation.print(secret)
}

fn begin(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let count = |given: i64, default: i64| if given == 0 { default } else { given };
    let (shares, threshold) = (count(flags.key_shares, 5), count(flags.key_threshold, 3));
    let keys = pgp_keys(&flags.pgp_keys.0)?;
    check_pgp_key_count(&keys, ["key-shares", "key-threshold"], shares)?;
    let body = json!({
        "secret_shares": shares,
        "secret_threshold": threshold,
        "pgp_keys": keys,
        "require_verification": flags.verify,
        "backup": flags.backup,
    });
    let status =
        session.raw_json("PUT", &target.path("init"), Some(&body)).context("Error initializing rekey")?;
    if keys.is_null() && invocation.format == Format::Table {
        let more = match flags.verify {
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
    print(invocation, &status)
}

/// Returns the nonce as a query parameter. It authorizes clients without a token.
fn nonce(flags: &RekeyFlags) -> Option<(&str, &str)> {
    flags.nonce.as_deref().map(|nonce| ("nonce", nonce))
}

fn cancelled(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    session.delete(&target.path("init"), nonce(flags).as_slice()).context("Error canceling rekey")?;
    invocation.ui.output("Success! Canceled rekeying (if it was started)");
    Ok(())
}

fn restart_verification(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let response = session
        .call("DELETE", &target.path("verify"), nonce(flags).as_slice(), None)
        .context("Error canceling rekey verification")?;
    let status = serde_json::from_slice(&response.body);
    let status =
        status.map_err(|error| format!("Error canceling rekey verification: invalid response: {error}"))?;
    print_verification(invocation, &status)
}

fn update(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let status = read(session, &target.path("init"))?;
    if status["started"] != true {
        let program = invocation.program.command();
        let text =
            format!("No rekey is in progress. Start a rekey by running \"{program} operator rekey -init\".");
        return Err(Error::new(text));
    }
    let running = status["nonce"].as_str().unwrap_or_default();
    let prompt =
        Prompt { operation: "Rekey operation", key: target.share, running, nonce: flags.nonce.as_deref() };
    let response = enter_key(invocation, &prompt, "Error posting rekey key", |body| {
        session.raw_json("PUT", &target.path("update"), Some(body))
    })?;
    if response["complete"] != true {
        return print(invocation, &response);
    }
    warn(invocation, &response);
    if invocation.format == Format::Table {
        invocation.ui.output(&completed(&response, &status, target));
        return Ok(());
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
    print_fields(invocation, &response, &fields)
}

fn verification(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let path = target.path("verify");
    let status = read(session, &path)?;
    let running = status["nonce"].as_str().unwrap_or_default();
    let prompt =
        Prompt { operation: "Rekey verification", key: target.share, running, nonce: flags.nonce.as_deref() };
    let response = enter_key(invocation, &prompt, "Error posting rekey verification key", |body| {
        session.raw_json("PUT", &path, Some(body))
    })?;
    if response["complete"] != true {
        return print_verification(invocation, &response);
    }
    warn(invocation, &response);
    if invocation.format != Format::Table {
        return print_fields(invocation, &response, &["nonce", "complete"]);
    }
    let text =
        "Rekey verification successful. The rekey operation is complete and the new keys are now active.";
    invocation.ui.output(&wrap(text, 0));
    Ok(())
}

fn warn(invocation: &mut Invocation<'_, '_>, response: &Value) {
    let warnings = response["warnings"].as_array().into_iter().flatten();
    let warnings: Vec<_> = warnings.map(output::format_go).collect();
    invocation.ui.server_warnings(&warnings);
}

fn print_fields(invocation: &mut Invocation<'_, '_>, response: &Value, fields: &[&'static str]) -> Outcome {
    let (ui, format) = invocation.printer();
    let fields = fields.iter().map(|key| (*key, response.get(key).cloned().unwrap_or_default()));
    output::print(ui, format, Document::object(fields))
}

fn print(invocation: &mut Invocation<'_, '_>, status: &Value) -> Outcome {
    if invocation.format != Format::Table {
        return print_fields(invocation, status, &STATUS);
    }
    invocation.ui.output(&rows(status));
    Ok(())
}

fn print_verification(invocation: &mut Invocation<'_, '_>, status: &Value) -> Outcome {
    if invocation.format != Format::Table {
        return print_fields(invocation, status, &["nonce", "started", "t", "n", "progress"]);
    }
    invocation.ui.output(&verification_rows(status));
    Ok(())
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
