//! `operator init`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keystead_client::documents::{InitKeys, InitStatus, SealStatus};
use serde_json::{Value, json};

use crate::{
    cli::{
        CommaList, Context, Document, Format, Invocation, Outcome, Session, data, exit, flags, output,
        response, ui::wrap,
    },
    core::node::{InitRequest, REACHES_NO_MEMBER},
};

flags! {
    /// Flags of `operator init`.
    pub struct InitFlags {
        key_shares: i64 => "Number of unseal key shares; 5 by default.",
        key_threshold: i64 => "Number of key shares that unseal a node; 3 by default.",
        pgp_keys: CommaList => "Files with PGP public keys to encrypt the shares with, one for each.",
        root_token_pgp_key: Option<String> => "File with a PGP public key to encrypt the root token with.",
        recovery_shares: i64 => "Number of recovery key shares, for clusters with auto-unseal; 5 by default.",
        recovery_threshold: i64 => "Number of recovery key shares that are required; 3 by default.",
        break_glass_shares: i64 =>
            "Number of break-glass keys, which unseal a node if no seal works; none by default.",
        break_glass_threshold: i64 => "Number of break-glass keys that unseal a node; 3 by default.",
        recovery_pgp_keys: CommaList => "Files with PGP public keys to encrypt the recovery shares with.",
        break_glass_pgp_keys: CommaList =>
            "Files with PGP public keys to encrypt the break-glass shares with.",
        yes: bool => "Do not ask for confirmation if other nodes do not respond.",
        status: bool =>
            "Only check whether the vault is initialized. The exit code is 0 if it is, otherwise 2.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &InitFlags) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    // `-output-curl-string` applies to the init request, not to this one.
    let status = session.preflight("sys/seal-status").context("")?;
    let status: Value = serde_json::from_slice(&status.body).unwrap_or_default();
    if flags.status {
        return print_status(invocation, &session);
    }
    let status: SealStatus = response::read(&status)?;
    confirm_isolated_node(invocation, flags, &status)?;
    let body = body(flags, status.recovery_seal)?;
    let response = session.raw_json("PUT", "sys/init", Some(&body)).context("Error initializing")?;
    let keys = NewVault::of(flags, response::read(&response)?);
    if invocation.format == Format::Table {
        let text = keys.text(invocation.program.command());
        invocation.ui.output(&text);
        return Ok(());
    }
    let (ui, format) = invocation.printer();
    output::print(ui, format, keys.document())
}

/// Warns if the node is empty and no `retry_join` address responds.
/// A vault may exist there, and the command would create a second one.
///
/// Asks for confirmation only on a terminal.
/// A script may initialize the first node before it starts the others.
fn confirm_isolated_node(
    invocation: &mut Invocation<'_, '_>,
    flags: &InitFlags,
    status: &SealStatus,
) -> Outcome {
    let mut warnings = status.warnings.iter();
    let Some(warning) = warnings.find(|warning| warning.contains(REACHES_NO_MEMBER)) else { return Ok(()) };
    invocation.ui.warn(&wrap(&format!("WARNING! {warning}"), 0));
    invocation.confirm(flags.yes, "This initializes a new, empty vault.")
}

fn print_status(invocation: &mut Invocation<'_, '_>, session: &Session) -> Outcome {
    let response =
        session.raw_json("GET", "sys/init", None).context("Error checking initialization status")?;
    let InitStatus { initialized } = response::read(&response)?;
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(if initialized { "Vault is initialized" } else { "Vault is not initialized" });
    } else {
        output::print(ui, format, Document::object([("Initialized", initialized)]))?;
    }
    exit(if initialized { 0 } else { 2 })
}

/// Returns the body of the init request. Missing numbers get the defaults for the type of seal.
fn body(flags: &InitFlags, recovery: bool) -> Outcome<Value> {
    let (unseal, recovery) = if recovery { ((0, 0), (5, 3)) } else { ((5, 3), (0, 0)) };
    let read_keys = |files: &CommaList, kind: &str, shares: u64| {
        let keys = pgp_keys(&files.0)?;
        check_pgp_key_count(&keys, [&format!("{kind}-shares"), &format!("{kind}-threshold")], shares)
            .map(|()| keys)
    };
    let secret_shares = count(flags.key_shares, unseal.0)?;
    let recovery_shares = count(flags.recovery_shares, recovery.0)?;
    let mut request = InitRequest {
        secret_shares,
        secret_threshold: count(flags.key_threshold, unseal.1)?,
        pgp_keys: read_keys(&flags.pgp_keys, "key", secret_shares)?,
        recovery_shares,
        recovery_threshold: count(flags.recovery_threshold, recovery.1)?,
        recovery_pgp_keys: read_keys(&flags.recovery_pgp_keys, "recovery", recovery_shares)?,
        root_token_pgp_key: flags.root_token_pgp_key.as_deref().map(pgp_key).transpose()?.unwrap_or_default(),
        break_glass_shares: count(flags.break_glass_shares, 0)?,
        ..InitRequest::default()
    };
    if let shares @ 1.. = request.break_glass_shares {
        request.break_glass_threshold = count(flags.break_glass_threshold, shares.min(3))?;
        request.break_glass_pgp_keys = read_keys(&flags.break_glass_pgp_keys, "break-glass", shares)?;
    }
    Ok(json!(request))
}

/// Returns the number of key shares in a flag, or `default` if the flag is not set.
pub(super) fn count(given: i64, default: u64) -> Result<u64, String> {
    match given {
        0 => Ok(default),
        _ => u64::try_from(given).map_err(|_| format!("{given} is no number of key shares: use 1 to 255")),
    }
}

/// Checks that there is one PGP key for each key share.
/// `flags` are the names of the flags for the number of shares and their threshold.
///
/// # Errors
/// Vault's message, followed by the remedy.
pub(super) fn check_pgp_key_count(keys: &[String], flags: [&str; 2], shares: u64) -> Result<(), String> {
    let count = keys.len();
    if count == 0 || count as u64 == shares {
        return Ok(());
    }
    let [number, threshold] = flags;
    let needed = count.min(3);
    Err(format!(
        "count mismatch between number of provided PGP keys and number of shares: {count} PGP keys, {shares} key \
         shares: add `-{number}={count} -{threshold}={needed}`"
    ))
}

/// Reads PGP public keys from files, and returns them in base64.
pub(super) fn pgp_keys(files: &[String]) -> Result<Vec<String>, String> {
    files.iter().map(|file| pgp_key(file)).collect()
}

/// Reads a PGP public key from a file, and returns it in base64.
/// The file may be binary, base64 or ASCII-armored.
pub(super) fn pgp_key(file: &str) -> Result<String, String> {
    let refused = |why: String| format!("invalid value {file:?} for flag -pgp-keys: {why}");
    if file.starts_with("keybase:") {
        return Err(refused("Keybase is not supported; save the key to a file".to_owned()));
    }
    let bytes = data::read_file(file.strip_prefix('@').unwrap_or(file)).map_err(refused)?;
    match std::str::from_utf8(&bytes) {
        Ok(text) if text.contains("-----BEGIN PGP") => crate::seal::remove_pgp_armor(text)
            .map_err(|error| refused(format!("invalid ASCII armor: {error}"))),
        Ok(text) if STANDARD.decode(text.trim()).is_ok() => Ok(text.trim().to_owned()),
        _ => Ok(STANDARD.encode(&bytes)),
    }
}

/// The keys in the response to `sys/init`. This memory is not zeroized before the process ends.
struct NewVault<'a> {
    keys: InitKeys<'a>,
    shares: i64,
    threshold: i64,
    recovery_shares: i64,
    recovery_threshold: i64,
    break_glass_threshold: i64,
}

impl<'a> NewVault<'a> {
    fn of(flags: &InitFlags, keys: InitKeys<'a>) -> NewVault<'a> {
        let threshold = |given: i64, shares: i64| match given {
            _ if shares == 0 => 0,
            0 => 3,
            threshold => threshold,
        };
        let (shares, recovery_shares) =
            (keys.keys.len() as i64, keys.recovery_keys.as_ref().map_or(0, Vec::len) as i64);
        let break_glass = keys.break_glass_keys.len() as i64;
        NewVault {
            keys,
            shares,
            threshold: threshold(flags.key_threshold, shares),
            recovery_shares,
            recovery_threshold: threshold(flags.recovery_threshold, recovery_shares),
            break_glass_threshold: threshold(flags.break_glass_threshold, break_glass).min(break_glass),
        }
    }

    fn document(&self) -> Document {
        let keys = &self.keys;
        let mut fields = vec![
            ("unseal_keys_b64", json!(keys.keys_base64)),
            ("unseal_keys_hex", json!(keys.keys)),
            ("unseal_shares", self.shares.into()),
            ("unseal_threshold", self.threshold.into()),
            ("recovery_keys_b64", json!(keys.recovery_keys_base64.as_deref().unwrap_or_default())),
            ("recovery_keys_hex", json!(keys.recovery_keys.as_deref().unwrap_or_default())),
            ("recovery_keys_shares", self.recovery_shares.into()),
            ("recovery_keys_threshold", self.recovery_threshold.into()),
            ("root_token", keys.root_token.into()),
        ];
        // These fields do not exist in Vault, so they are omitted without break-glass keys.
        if !keys.break_glass_keys.is_empty() {
            fields.push(("break_glass_keys_b64", json!(keys.break_glass_keys_base64)));
            fields.push(("break_glass_keys_hex", json!(keys.break_glass_keys)));
        }
        Document::object(fields)
    }

    fn text(&self, program: &str) -> String {
        let mut lines = Vec::new();
        for (title, shares) in [
            ("Unseal", self.keys.keys_base64.as_slice()),
            ("Recovery", self.keys.recovery_keys_base64.as_deref().unwrap_or_default()),
            ("Break-Glass", self.keys.break_glass_keys_base64.as_slice()),
        ] {
            for (at, share) in shares.iter().enumerate() {
                lines.push(format!("{title} Key {}: {share}", at + 1));
            }
        }
        lines.push(format!("\nInitial Root Token: {}\n", self.keys.root_token));
        let (shares, threshold) = (self.shares, self.threshold);
        if shares > 0 {
            lines.push(wrap(
                &format!(
                    "Vault initialized with {shares} key shares and a key threshold of {threshold}. Please securely \
                     distribute the key shares printed above. When a node is re-sealed, restarted, or stopped, you \
                     must supply at least {threshold} of these keys to unseal it before it can start servicing \
                     requests."
                ),
                0,
            ));
            lines.push(wrap(
                &format!(
                    "\nVault does not store the generated root key. Without at least {threshold} keys to reconstruct the root \
                     key, Vault will remain permanently sealed!"
                ),
                0,
            ));
            lines.push(wrap(
                &format!(
                    "\nIt is possible to generate new unseal keys, provided you have a quorum of existing unseal keys shares. \
                     See \"{program} operator rekey\" for more information."
                ),
                0,
            ));
        } else {
            lines.push("Success! Vault is initialized".to_owned());
            let (shares, threshold) = (self.recovery_shares, self.recovery_threshold);
            lines.push(wrap(
                &format!(
                    "\nRecovery key initialized with {shares} key shares and a key threshold of {threshold}. Please \
                     securely distribute the key shares printed above."
                ),
                0,
            ));
            if self.break_glass_threshold > 0 {
                let text = format!(
                    "\nRecovery keys cannot unseal a node. If no seal works, {} of the break-glass keys can: \
                     \"{program} operator unseal\". Store them separately from the recovery keys.",
                    self.break_glass_threshold
                );
                lines.push(wrap(&text, 0));
            }
        }
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn json_fields_have_the_order_of_vault() {
        let response = json!({"keys": ["00", "01"], "keys_base64": ["AA==", "AQ=="], "root_token": "s.r"});
        let keys = NewVault {
            keys: parse(&response).unwrap(),
            shares: 2,
            threshold: 2,
            recovery_shares: 0,
            recovery_threshold: 0,
            break_glass_threshold: 0,
        };
        let json = keys.document().render(Format::Json).unwrap();
        let names: Vec<_> =
            json.lines().filter_map(|line| line.split_once("\":")).map(|(name, _)| name.trim()).collect();
        assert_eq!(
            names.join(" "),
            "\"unseal_keys_b64 \"unseal_keys_hex \"unseal_shares \"unseal_threshold \"recovery_keys_b64 \
             \"recovery_keys_hex \"recovery_keys_shares \"recovery_keys_threshold \"root_token"
        );
        assert!(json.contains("\"recovery_keys_b64\": []"));
        assert!(
            keys.text("keystead")
                .starts_with("Unseal Key 1: AA==\nUnseal Key 2: AQ==\n\nInitial Root Token: s.r\n\n")
        );
    }

    #[test]
    fn wrong_number_of_pgp_keys_is_refused() {
        let counts = ["key-shares", "key-threshold"];
        let two = ["a", "b"].map(String::from);
        let why = check_pgp_key_count(&two, counts, 5).unwrap_err();
        assert!(why.ends_with("2 PGP keys, 5 key shares: add `-key-shares=2 -key-threshold=2`"), "{why}");
        assert_eq!(check_pgp_key_count(&two, counts, 2), Ok(()));
        assert_eq!(check_pgp_key_count(&[], counts, 5), Ok(()));
    }

    #[test]
    fn pgp_keys_are_sent_as_base64() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, contents: &[u8]| {
            let path = directory.path().join(name);
            std::fs::write(&path, contents).unwrap();
            path.display().to_string()
        };
        assert_eq!(pgp_key(&file("binary", &[0x99, 1])), Ok("mQE=".to_owned()));
        assert_eq!(pgp_key(&file("base64", b"mQE=\n")), Ok("mQE=".to_owned()));
        let armoured =
            b"-----BEGIN PGP PUBLIC KEY BLOCK-----\nVersion: x\n\nmQE=\n-----END PGP PUBLIC KEY BLOCK-----\n";
        assert_eq!(pgp_key(&file("armoured", armoured)), Ok("mQE=".to_owned()));
        assert!(pgp_key("/proc/none").unwrap_err().starts_with("invalid value \"/proc/none\""));
    }
}
