//! Selects the seals for an `hsm` command: from the server configuration, or from flags.

use std::path::PathBuf;

use crate::{
    cli::Invocation,
    config::{self, ConfigError, Pkcs11Config, SealStanzaKind, StorageConfig},
    seal::{Pkcs11Seal, current_program},
    secret::SecretString,
};

/// Flags that set a parameter of the `seal` stanza, with the suffix of their environment variable.
const PARAMETERS: [(&str, &str); 9] = [
    ("lib", "LIB"),
    ("token-label", "TOKEN_LABEL"),
    ("serial", "SERIAL"),
    ("slot", "SLOT"),
    ("pin-file", "PIN_FILE"),
    ("key-label", "KEY_LABEL"),
    ("key-id", "KEY_ID"),
    ("mechanism", "MECHANISM"),
    ("timeout", "TIMEOUT"),
];

const OWN_PREFIX: &str = "KEYSTEAD_HSM_";

/// A `seal "pkcs11"` from the server configuration or from flags.
pub struct ConfiguredSeal {
    /// Name of the seal.
    pub name: String,
    /// Path of the PKCS#11 module.
    pub lib: PathBuf,
    /// The seal, which calls the PKCS#11 module.
    pub seal: Pkcs11Seal,
}

/// Returns the `seal "pkcs11"` that the command line selects. It must be the only one.
///
/// # Errors
/// The exit code of the command, after printing the reason.
pub fn single(invocation: &mut Invocation<'_, '_>) -> Result<ConfiguredSeal, i32> {
    let mut all = all(invocation)?;
    match all.len() {
        1 => Ok(all.remove(0)),
        0 => Err(invocation.fail("the configuration has no seal \"pkcs11\"")),
        _ => {
            let names: Vec<_> = all.iter().map(|open| open.name.as_str()).collect();
            let text =
                format!("the configuration has several seals; select one with -seal: {}", names.join(", "));
            Err(invocation.fail(&text))
        }
    }
}

/// Returns all `seal "pkcs11"` that the command line selects.
/// There is none if the configuration has only seals of other types.
///
/// # Errors
/// The exit code of the command, after printing the reason.
pub fn all(invocation: &mut Invocation<'_, '_>) -> Result<Vec<ConfiguredSeal>, i32> {
    invocation.expect_args(0)?;
    let paths: Vec<PathBuf> = invocation.flags.list("config").into_iter().map(PathBuf::from).collect();
    if paths.is_empty() {
        let config = from_flags(invocation)?;
        return Ok(vec![open("pkcs11".to_owned(), config, None)]);
    }
    let config = config::load_with_env(&paths, |name| variable(invocation, name));
    let config = config.map_err(|error| invocation.fail(&name_flag_in_error(invocation, error)))?;
    let data_dir = match &config.storage {
        StorageConfig::Raft(raft) => Some(raft.path.clone()),
        StorageConfig::File { path } => Some(path.clone()),
        StorageConfig::Inmem => None,
    };
    // The server creates the directory when it starts.
    let data_dir = data_dir.filter(|path| path.is_dir());
    let wanted = invocation.flags.text("seal").map(str::to_owned);
    let mut found = Vec::new();
    let mut has_other_types = false;
    for stanza in config.seals {
        if wanted.as_ref().is_some_and(|wanted| *wanted != stanza.name) {
            continue;
        }
        match stanza.kind {
            SealStanzaKind::Pkcs11(pkcs11) => found.push(open(stanza.name, *pkcs11, data_dir.clone())),
            SealStanzaKind::Shamir => {}
            _ => has_other_types = true,
        }
    }
    if found.is_empty() && !has_other_types {
        let which = wanted.map(|name| format!(" with the name {name:?}")).unwrap_or_default();
        return Err(invocation.fail(&format!("the configuration has no seal \"pkcs11\"{which}")));
    }
    Ok(found)
}

fn open(name: String, config: Pkcs11Config, data_dir: Option<PathBuf>) -> ConfiguredSeal {
    let lib = config.lib.clone();
    let seal = Pkcs11Seal::new(&name, config, data_dir.as_deref(), current_program());
    ConfiguredSeal { name, lib, seal }
}

/// Reads the configuration of a seal from flags and environment variables.
/// Asks for the PIN if it is missing.
fn from_flags(invocation: &mut Invocation<'_, '_>) -> Result<Pkcs11Config, i32> {
    let pins = ["KEYSTEAD_HSM_PIN", "VAULT_HSM_PIN", "BAO_HSM_PIN", "HSM_PIN", "KEYSTEAD_HSM_PIN_FILE"];
    let pins = pins.into_iter().chain(["VAULT_HSM_PIN_FILE", "BAO_HSM_PIN_FILE"]);
    let mut asked = None;
    if pins.map(|name| variable(invocation, name)).all(|pin| pin.is_none_or(|pin| pin.is_empty())) {
        let typed = invocation.ui.ask_hidden("PIN of the token's user (will be hidden): ", false);
        let typed = typed
            .map_err(|error| invocation.fail(&format!("cannot ask for the PIN ({error}); use -pin-file")))?;
        asked = Some(SecretString::new(typed.trim().to_owned()));
    }
    let read = config::pkcs11_from_env(|name| match &asked {
        Some(pin) if name == "KEYSTEAD_HSM_PIN" => Some(pin.expose().to_owned()),
        _ => variable(invocation, name),
    });
    read.map_err(|error| invocation.fail(&name_flag_in_error(invocation, error)))
}

/// Returns the value of an environment variable. The flag for the same parameter overrides it.
fn variable(invocation: &Invocation<'_, '_>, name: &str) -> Option<String> {
    let flag = name.strip_prefix(OWN_PREFIX).and_then(|end| {
        let (flag, _) = PARAMETERS.iter().find(|(_, suffix)| *suffix == end)?;
        invocation.flags.text(flag)
    });
    if let Some(value) = flag {
        return Some(value.to_owned());
    }
    // `-pin-file` overrides a PIN in the environment.
    if name.ends_with("HSM_PIN") && invocation.flags.has("pin-file") {
        return None;
    }
    invocation.environment.variable(name).map(str::to_owned)
}

fn name_flag_in_error(invocation: &Invocation<'_, '_>, error: ConfigError) -> String {
    if let ConfigError::Environment { name, message } = &error
        && let Some(end) = name.strip_prefix(OWN_PREFIX)
        && let Some((flag, _)) = PARAMETERS.iter().find(|(_, suffix)| *suffix == end)
        && invocation.flags.has(flag)
    {
        return format!("-{flag} {message}");
    }
    error.to_string()
}
