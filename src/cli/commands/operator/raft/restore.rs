//! `operator raft snapshot restore`.

use std::{
    fs::File,
    io::{IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue};
use keystead_client::documents::{self, SealStatus};
use parking_lot::Mutex;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    expect_arg_count,
    snapshot::{SaveError, read_keys, recover_root_key, save_to, seal_config},
};
use crate::{
    api::SNAPSHOT_ROOT_HEADER,
    backup::read_meta,
    cli::{Error, Invocation, Outcome, RequestMode, Session, confirm::YES, flags},
    logical::time::rfc3339,
    state::external_changes,
};

flags! {
    /// Flags of `operator raft snapshot restore`.
    pub struct RestoreFlags {
        force: bool => "Also accept a snapshot of another vault.",
        revoke_tokens: bool => "Revoke all tokens, including those in the snapshot, and their leased secrets.",
        shares: bool =>
            "Decrypt the snapshot with the unseal keys of its time. Enter them at the prompt, after FILE, \
             or with - on stdin.",
        practice: bool =>
            "Restore into an empty node while the original is still in use. The copy changes no database, \
             directory or HSM, and saves no scheduled snapshots.",
        no_backup: bool => "Do not save a snapshot of the current data first.",
        yes: bool => YES,
    }
}

/// Runs `operator raft snapshot restore`, which replaces the data of a cluster by a snapshot.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &RestoreFlags) -> Outcome {
    if invocation.args.is_empty() || (!flags.shares && invocation.args.len() > 1) {
        expect_arg_count(invocation, &[1], "1")?;
    }
    let path = PathBuf::from(invocation.args[0].trim());
    if let Err(error) = File::open(&path) {
        return Err(
            Error::new(format!("Error opening snapshot file {}: {error}", path.display())).with_code(2)
        );
    }
    let target = match flags.force {
        true => "sys/storage/raft/snapshot-force",
        false => "sys/storage/raft/snapshot",
    };
    let switches = [
        ("revoke_tokens", flags.revoke_tokens),
        ("practice", flags.practice),
        ("name_deletions", invocation.request_mode == RequestMode::Send),
    ];
    let query: Vec<_> =
        switches.iter().filter(|(_, is_on)| *is_on).map(|(name, _)| (*name, "true")).collect();
    let session = invocation.session()?;
    if flags.practice {
        check_supports_practice(invocation, &session)?;
    }
    let replaces_state = replaces_state(invocation, &session);
    let cluster_id = seal_status(invocation, &session).map(|status| status.cluster_id).unwrap_or_default();
    let key_warning = if replaces_state { transit_warning(&session) } else { None };
    let backup = if replaces_state {
        back_up(invocation, flags, &session, &path, key_warning.as_deref())?
    } else {
        None
    };
    let root = if flags.shares { Some(root_header(invocation)?) } else { None };
    let response =
        session.upload(target, &query, &path, root, upload_progress(std::io::stderr().is_terminal()));
    invocation.ui.progress("");
    let body =
        response.as_ref().ok().and_then(|response| serde_json::from_slice::<Value>(&response.body).ok());
    if let Err(error) = response {
        match backup {
            Some(backup) if changed_nothing(error.status()) => drop(std::fs::remove_file(backup)),
            Some(backup) => invocation.ui.warn(&format!("The previous data are in {}.", backup.display())),
            None => {}
        }
        return Err(Error::api("Error installing the snapshot", &error));
    }
    if let Some(backup) = backup {
        let text = format!("Saved the previous data in {}.", backup.display());
        invocation.ui.error_plain(&text);
    }
    if let Some(warning) = key_warning {
        invocation.ui.warn(&warning);
    }
    for warning in body.iter().filter_map(|body| body["warnings"].as_array()).flatten() {
        invocation.ui.warn(warning.as_str().unwrap_or_default());
    }
    let is_deferred = body.is_none()
        && seal_status(invocation, &session).is_some_and(|now| now.sealed || now.cluster_id != cluster_id);
    let (program, awaits_keys) = (invocation.program.command(), awaits_unseal_keys(invocation, &session));
    if awaits_keys {
        invocation.ui.error_plain(&format!(
            "The node restores the snapshot after you enter its unseal keys with `{program} operator unseal`. Then enter them on the other nodes."
        ));
    }
    if is_deferred || !replaces_state {
        invocation.ui.error_plain(&format!(
            "Scheduled deletions in the snapshot wait for their whole period again. `{program} read sys/pending-deletions` lists them."
        ));
        // The mounts of the snapshot are not known here.
        invocation.ui.error_plain(
            "Keys, rotated passwords and revocations of certificates that are newer than the snapshot are lost. After \
             the restore, the log of the node names each mount that needs your attention.",
        );
    }
    if replaces_state {
        wait_for_auto_unseal(invocation, &session)?;
    }
    // A node that restores the snapshot only after its response could not send this warning.
    if is_deferred && (flags.practice || replaces_state) {
        invocation.ui.warn(external_changes::WARNING);
    }
    warn_about_invalid_token(invocation, flags, &session);
    Ok(())
}

/// Fails for a server that would ignore `-practice`, and then act like the original vault.
fn check_supports_practice(invocation: &Invocation<'_, '_>, session: &Session) -> Outcome {
    let version = seal_status(invocation, session).and_then(|status| status.keystead_version);
    if invocation.request_mode != RequestMode::Send
        || version.is_some_and(|version| !version.starts_with("0.1."))
    {
        return Ok(());
    }
    Err(Error::new(
        "Nothing was restored: -practice needs a running server of Keystead 0.2.0 or newer. Check `keystead status`.",
    ))
}

/// Whether the status of a failed restore proves that the data are unchanged.
/// 409 means that the outcome is unknown.
fn changed_nothing(status: Option<u16>) -> bool {
    status.is_some_and(|status| status < 500 && status != 409)
}

/// Waits while a single node restores the snapshot of another vault and unseals itself.
fn wait_for_auto_unseal(invocation: &mut Invocation<'_, '_>, session: &Session) -> Outcome {
    const TIMEOUT: Duration = Duration::from_secs(600);
    let deadline = Instant::now() + TIMEOUT;
    let is_restoring = |status: SealStatus| status.recovery_seal && status.sealed;
    while seal_status(invocation, session).is_some_and(is_restoring) {
        if Instant::now() > deadline {
            return Err(Error::new(
                "The node has the snapshot, but is still sealed. Its log has the reason.",
            )
            .with_code(2));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Whether the restore replaces existing data, because the node is initialized and unsealed.
fn replaces_state(invocation: &Invocation<'_, '_>, session: &Session) -> bool {
    seal_status(invocation, session).is_some_and(|status| status.initialized && !status.sealed)
}

/// Whether the node stores the snapshot until its unseal keys are entered.
fn awaits_unseal_keys(invocation: &Invocation<'_, '_>, session: &Session) -> bool {
    seal_status(invocation, session).is_some_and(|status| status.seal_type == "shamir" && status.sealed)
}

fn seal_status(invocation: &Invocation<'_, '_>, session: &Session) -> Option<SealStatus> {
    if invocation.request_mode != RequestMode::Send {
        return None;
    }
    documents::parse(&serde_json::from_slice(&session.preflight("sys/seal-status").ok()?.body).ok()?).ok()
}

/// Returns a warning about the keys that a restore removes, or `None` without transit mounts.
/// A token that may not list the mounts always gets the warning.
fn transit_warning(session: &Session) -> Option<String> {
    let response = session.preflight("sys/mounts").ok();
    let mounts = response.and_then(|response| serde_json::from_slice::<Value>(&response.body).ok());
    let place = match mounts.as_ref().and_then(|mounts| mounts["data"].as_object()) {
        Some(mounts) => {
            let transit = mounts.iter().filter(|(_, mount)| mount["type"] == "transit");
            transit.map(|(path, _)| path.as_str()).collect::<Vec<_>>().join(", ")
        }
        None => "any transit mount".to_owned(),
    };
    (!place.is_empty()).then(|| {
        format!(
            "Keys and key versions in {place} that are not in the snapshot are lost, and so is all data that they encrypt. Keys that were disabled or deleted after the snapshot work again."
        )
    })
}

/// Asks for confirmation, and saves a snapshot of the current data in the working directory.
/// Returns its path, or `None` without a backup.
fn back_up(
    invocation: &mut Invocation<'_, '_>,
    flags: &RestoreFlags,
    session: &Session,
    path: &Path,
    key_warning: Option<&str>,
) -> Outcome<Option<PathBuf>> {
    // The server reports the problem with an invalid file.
    let Some(meta) = File::open(path).ok().and_then(|file| read_meta(file).ok()) else { return Ok(None) };
    let now = rfc3339(keystead_raft::wall_ms());
    let tokens = match (flags.revoke_tokens, flags.force) {
        (true, _) => "All tokens become invalid.",
        (false, true) => "Tokens that are not in the snapshot become invalid.",
        (false, false) => "Tokens created since then become invalid.",
    };
    let then = second(&rfc3339(meta.keystead.created_ms));
    let keys = key_warning.map(|warning| format!("\n{warning}")).unwrap_or_default();
    invocation.confirm(
        flags.yes,
        &format!("This replaces the data of {} with those of {then}. {tokens}{keys}", second(&now)),
    )?;
    if flags.no_backup {
        return Ok(None);
    }
    let backup = backup_path(&std::env::current_dir().unwrap_or_default(), &now);
    let why = match save_to(invocation.ui, session, &backup) {
        Ok(()) => return Ok(Some(backup)),
        Err(SaveError::File(text)) => text,
        Err(SaveError::Api(error)) => error.to_string(),
    };
    invocation.ui.warn(&format!("Cannot save the current data before the restore: {why}"));
    invocation.confirm(flags.yes, "Without a snapshot of the current data, the restore cannot be undone.")?;
    Ok(None)
}

/// Returns an unused path for a backup that is made at `now`.
/// An earlier backup may be the file to restore.
fn backup_path(directory: &Path, now: &str) -> PathBuf {
    let time = now.get(..19).unwrap_or(now).replace([':', '-'], "");
    let names = std::iter::once(format!("before-restore-{time}Z.snap"));
    let mut names = names.chain((2_u32..).map(|n| format!("before-restore-{time}Z-{n}.snap")));
    names.find_map(|name| Some(directory.join(name)).filter(|path| !path.exists())).unwrap_or_default()
}

/// Formats an RFC 3339 time without fractions of a second.
fn second(time: &str) -> String {
    format!("{} UTC", time.get(..19).unwrap_or(time).replace('T', " "))
}

/// Explains how to get a new token, if the restore made the current one invalid.
fn warn_about_invalid_token(invocation: &mut Invocation<'_, '_>, flags: &RestoreFlags, session: &Session) {
    let refused = session.token().is_some()
        && session.preflight("auth/token/lookup-self").is_err_and(|error| error.status() == Some(403));
    if refused {
        let program = invocation.program.command();
        let text = match flags.revoke_tokens {
            false if flags.force => {
                "Your token is invalid now. Log in with a token or a password of the restored vault."
                    .to_owned()
            }
            false => "Your token is invalid now. Log in again.".to_owned(),
            true => format!(
                "All tokens are invalid now. To create a root token, set enable_unauthenticated_access = [\"generate-root\"] at the top level of the configuration file of every server, restart and unseal the servers, and run `{program} operator generate-root -init`. Remove the option afterwards."
            ),
        };
        invocation.ui.warn(&text);
    }
}

/// Returns a callback that shows the progress of the upload on a terminal.
fn upload_progress(terminal: bool) -> impl Fn(u64) + Send + Sync + 'static {
    const OFTEN: Duration = Duration::from_millis(200);
    let last_shown = Mutex::new(None::<Instant>);
    move |bytes| {
        let mut last_shown = last_shown.lock();
        if terminal && last_shown.is_none_or(|at| at.elapsed() >= OFTEN) {
            *last_shown = Some(Instant::now());
            let mib = bytes as f64 / f64::from(1 << 20);
            // A failure to show the progress has no consequences.
            drop(write!(std::io::stderr(), "\r\x1b[KSent {mib:.1} MiB. The cluster then restores the data"));
        }
    }
}

/// Returns the header with the root key of the snapshot. The key shares are not sent.
fn root_header(invocation: &mut Invocation<'_, '_>) -> Outcome<(HeaderName, HeaderValue)> {
    let (_, keys) = read_keys(invocation)?;
    let config = seal_config(&keys)?;
    let root = recover_root_key(invocation, &config)?;
    let text = Zeroizing::new(STANDARD.encode(root.expose()));
    let mut value =
        HeaderValue::from_str(&text).map_err(|error| format!("The root key cannot be sent: {error}"))?;
    value.set_sensitive(true);
    Ok((HeaderName::from_static(SNAPSHOT_ROOT_HEADER), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_does_not_replace_an_earlier_one() {
        let dir = tempfile::tempdir().unwrap();
        let now = "2026-12-24T02:26:31.5Z";
        let first = backup_path(dir.path(), now);
        assert_eq!(first, dir.path().join("before-restore-20261224T022631Z.snap"));
        std::fs::write(&first, "").unwrap();
        assert_eq!(backup_path(dir.path(), now), dir.path().join("before-restore-20261224T022631Z-2.snap"));
    }

    #[test]
    fn backup_is_kept_if_the_outcome_is_unknown() {
        assert!(changed_nothing(Some(400)));
        assert!([Some(409), Some(503), None].into_iter().all(|status| !changed_nothing(status)));
    }
}
