//! `operator rekey`.

use keystead_client::documents::{RekeyResult, RekeyStatus, VerificationResult, VerificationStatus};
use serde_json::{Value, json};

use super::{
    Prompt, enter_key,
    init::{check_pgp_key_count, count, pgp_keys},
};
use crate::cli::{
    CommaList, Context, Error, Format, Invocation, Outcome, Session, flags, output, response, ui::wrap,
};
use crate::core::sys::seal::rekey::RekeyFields;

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
            if verify {
                response::print(invocation, &status, verification_rows)
            } else {
                response::print(invocation, &status, rows)
            }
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
    let (shares, threshold) = (count(flags.key_shares, 5)?, count(flags.key_threshold, 3)?);
    let keys = pgp_keys(&flags.pgp_keys.0)?;
    check_pgp_key_count(&keys, ["key-shares", "key-threshold"], shares)?;
    let body = json!(RekeyFields {
        secret_shares: shares,
        secret_threshold: threshold,
        pgp_keys: keys.clone(),
        require_verification: flags.verify,
        backup: flags.backup,
    });
    let status =
        session.raw_json("PUT", &target.path("init"), Some(&body)).context("Error initializing rekey")?;
    if keys.is_empty() && invocation.format == Format::Table {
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
    response::print(invocation, &status, rows)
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
    response::print(invocation, &status, verification_rows)
}

fn update(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let status: RekeyStatus = response::read(&read(session, &target.path("init"))?)?;
    if !status.started {
        let program = invocation.program.command();
        let text =
            format!("No rekey is in progress. Start a rekey by running \"{program} operator rekey -init\".");
        return Err(Error::new(text));
    }
    let running = &status.nonce;
    let prompt =
        Prompt { operation: "Rekey operation", key: target.share, running, nonce: flags.nonce.as_deref() };
    let response = enter_key(invocation, &prompt, "Error posting rekey key", |body| {
        session.raw_json("PUT", &target.path("update"), Some(body))
    })?;
    if !response::read::<RekeyResult<'_>>(&response)?.complete {
        return response::print(invocation, &response, rows);
    }
    warn(invocation, &response);
    response::print(invocation, &response, |result| completed(result, &status, target))
}

fn verification(
    invocation: &mut Invocation<'_, '_>,
    flags: &RekeyFlags,
    session: &Session,
    target: Target,
) -> Outcome {
    let path = target.path("verify");
    let status: VerificationStatus = response::read(&read(session, &path)?)?;
    let running = &status.nonce;
    let prompt =
        Prompt { operation: "Rekey verification", key: target.share, running, nonce: flags.nonce.as_deref() };
    let response = enter_key(invocation, &prompt, "Error posting rekey verification key", |body| {
        session.raw_json("PUT", &path, Some(body))
    })?;
    if !response::read::<VerificationResult>(&response)?.complete {
        return response::print(invocation, &response, verification_rows);
    }
    warn(invocation, &response);
    let text =
        "Rekey verification successful. The rekey operation is complete and the new keys are now active.";
    response::print(invocation, &response, |_: VerificationResult| wrap(text, 0))
}

fn warn(invocation: &mut Invocation<'_, '_>, response: &Value) {
    let warnings = response["warnings"].as_array().into_iter().flatten();
    let warnings: Vec<_> = warnings.map(output::format_go).collect();
    invocation.ui.server_warnings(&warnings);
}

fn rows(status: RekeyStatus) -> String {
    if !status.started {
        return output::key_value_rows([("Nonce", "n/a".to_owned()), ("Started", "false".to_owned())]);
    }
    let mut rows = vec![
        ("Nonce", status.nonce),
        ("Started", status.started.to_string()),
        ("Rekey Progress", format!("{}/{}", status.progress, status.required)),
        ("New Shares", status.shares.to_string()),
        ("New Threshold", status.threshold.to_string()),
        ("Verification Required", status.verification_required.to_string()),
    ];
    rows.extend(status.verification_nonce.map(|nonce| ("Verification Nonce", nonce)));
    if let Some(fingerprints) = status.pgp_fingerprints {
        rows.push(("PGP Fingerprints", format!("[{}]", fingerprints.join(" "))));
        rows.push(("Backup", status.backup.to_string()));
    }
    output::key_value_rows(rows)
}

fn verification_rows(status: VerificationStatus) -> String {
    output::key_value_rows([
        ("Started", status.started.to_string()),
        ("New Shares", status.shares.to_string()),
        ("New Threshold", status.threshold.to_string()),
        ("Verification Nonce", status.nonce),
        ("Verification Progress", format!("{}/{}", status.progress, status.threshold)),
    ])
}

/// Formats the result of a completed rekey.
/// `status` is from before the last key and contains the numbers.
fn completed(result: RekeyResult<'_>, status: &RekeyStatus, target: Target) -> String {
    let fingerprints = result.pgp_fingerprints.unwrap_or_default();
    let mut lines = vec![String::new()];
    lines.extend(result.keys_base64.iter().enumerate().map(|(at, key)| match fingerprints.get(at) {
        Some(fingerprint) => format!("Key {} fingerprint: {fingerprint}; value: {key}", at + 1),
        None => format!("Key {}: {key}", at + 1),
    }));
    lines.push(format!("\nOperation nonce: {}\n", result.nonce));
    let (n, t, what) = (status.shares, status.threshold, target.what);
    let use_them = match what {
        "unseal" => format!(
            " When a node is re-sealed, restarted, or stopped, you must supply at least {t} of these keys to unseal it \
             before it can start servicing requests."
        ),
        _ => String::new(),
    };
    if !result.verification_required {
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
    let nonce = result.verification_nonce.unwrap_or_default().to_owned();
    lines.push(verification_rows(VerificationStatus {
        nonce,
        started: true,
        threshold: t,
        shares: n,
        progress: 0,
    }));
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn progress_is_shown_only_after_the_start() {
        assert_eq!(
            rows(parse(&json!({ "started": false, "nonce": "" })).unwrap()),
            "Nonce      n/a\nStarted    false"
        );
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
        assert_eq!(rows(parse(&running).unwrap()), expected);
    }

    #[test]
    fn new_keys_are_printed_with_their_state() {
        let target =
            Target { base: "sys/rekey", backup: "sys/rekey/backup", share: "Unseal Key", what: "unseal" };
        let status = json!({ "n": 2, "t": 2 });
        let mut response =
            json!({ "nonce": "x", "keys_base64": ["AA==", "AQ=="], "verification_required": false });
        let text = completed(parse(&response).unwrap(), &parse(&status).unwrap(), target);
        let start =
            "\nKey 1: AA==\nKey 2: AQ==\n\nOperation nonce: x\n\nVault unseal keys rekeyed to 2 key shares";
        assert!(text.starts_with(start), "{text}");
        response["verification_required"] = true.into();
        response["verification_nonce"] = "y".into();
        response["pgp_fingerprints"] = json!(["f1", "f2"]);
        let text = completed(parse(&response).unwrap(), &parse(&status).unwrap(), target);
        assert!(text.contains("Key 2 fingerprint: f2; value: AQ=="), "{text}");
        assert!(text.contains("_not_ valid until verification"), "{text}");
        assert!(text.ends_with("Verification Nonce       y\nVerification Progress    0/2"), "{text}");
    }
}
