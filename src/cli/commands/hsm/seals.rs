//! Selects the seals for an `hsm` command: from the server configuration, or from flags.

use std::path::PathBuf;

use crate::{
    cli::{Error, Invocation, Outcome, flags},
    config::{self, ConfigError, Pkcs11Config, SealStanzaKind, StorageConfig},
    seal::{Pkcs11Seal, current_program},
    secret::SecretString,
};

const OWN_PREFIX: &str = "KEYSTEAD_HSM_";

flags! {
    /// Flags that select a PKCS#11 token and its key.
    pub struct TokenFlags {
        config: Vec<PathBuf> => "Configuration file or directory with the seal; can be given more than once.",
        seal: Option<String> => "Name of the seal, if the configuration has several.",
        lib: Option<String> =>
            "Path of the PKCS#11 module. This flag and those below override the configuration.",
        token_label: Option<String> => "Label of the token.",
        serial: Option<String> => "Serial number of the token.",
        slot: Option<String> => "Number of the token's slot.",
        pin_file: Option<String> =>
            "File with the PIN of the token's user. Without a PIN, the command asks for it.",
        key_label: Option<String> => "Label of the wrapping key; \"keystead\" by default.",
        key_id: Option<String> => "ID of the wrapping key (CKA_ID), in hexadecimal.",
        mechanism: Option<String> => "Wrapping mechanism; by default the best one that the token supports.",
        timeout: Option<String> => "Time limit for one call; 10s by default.",
    }
}

impl TokenFlags {
    /// Returns the flag that sets the same parameter of the `seal` stanza as an environment variable.
    fn instead_of(&self, variable: &str) -> Option<&str> {
        let flag = match variable.strip_prefix(OWN_PREFIX)? {
            "LIB" => &self.lib,
            "TOKEN_LABEL" => &self.token_label,
            "SERIAL" => &self.serial,
            "SLOT" => &self.slot,
            "PIN_FILE" => &self.pin_file,
            "KEY_LABEL" => &self.key_label,
            "KEY_ID" => &self.key_id,
            "MECHANISM" => &self.mechanism,
            "TIMEOUT" => &self.timeout,
            _ => return None,
        };
        flag.as_deref()
    }
}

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
pub fn single(invocation: &mut Invocation<'_, '_>, flags: &TokenFlags) -> Outcome<ConfiguredSeal> {
    let mut all = all(invocation, flags)?;
    match all.len() {
        1 => Ok(all.remove(0)),
        0 => Err(Error::new("the configuration has no seal \"pkcs11\"")),
        _ => {
            let names: Vec<_> = all.iter().map(|open| open.name.as_str()).collect();
            let text =
                format!("the configuration has several seals; select one with -seal: {}", names.join(", "));
            Err(Error::new(text))
        }
    }
}

/// Returns all `seal "pkcs11"` that the command line selects.
/// There is none if the configuration has only seals of other types.
pub fn all(invocation: &mut Invocation<'_, '_>, flags: &TokenFlags) -> Outcome<Vec<ConfiguredSeal>> {
    invocation.expect_args(0)?;
    if flags.config.is_empty() {
        let config = from_flags(invocation, flags)?;
        return Ok(vec![open("pkcs11".to_owned(), config, None)]);
    }
    let config = config::load_with_env(&flags.config, |name| variable(invocation, flags, name));
    let config = config.map_err(|error| name_flag_in_error(flags, error))?;
    let data_dir = match &config.storage {
        StorageConfig::Raft(raft) => Some(raft.path.clone()),
        StorageConfig::File { path } => Some(path.clone()),
        StorageConfig::Inmem => None,
    };
    // The server creates the directory when it starts.
    let data_dir = data_dir.filter(|path| path.is_dir());
    let wanted = flags.seal.clone();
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
        return Err(Error::new(format!("the configuration has no seal \"pkcs11\"{which}")));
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
fn from_flags(invocation: &mut Invocation<'_, '_>, flags: &TokenFlags) -> Outcome<Pkcs11Config> {
    let pins = ["KEYSTEAD_HSM_PIN", "VAULT_HSM_PIN", "BAO_HSM_PIN", "HSM_PIN", "KEYSTEAD_HSM_PIN_FILE"];
    let pins = pins.into_iter().chain(["VAULT_HSM_PIN_FILE", "BAO_HSM_PIN_FILE"]);
    let mut asked = None;
    if pins.map(|name| variable(invocation, flags, name)).all(|pin| pin.is_none_or(|pin| pin.is_empty())) {
        let typed = invocation.ui.ask_hidden("PIN of the token's user (will be hidden): ", false);
        let typed = typed.map_err(|error| format!("cannot ask for the PIN ({error}); use -pin-file"))?;
        asked = Some(SecretString::new(typed.trim().to_owned()));
    }
    let read = config::pkcs11_from_env(|name| match &asked {
        Some(pin) if name == "KEYSTEAD_HSM_PIN" => Some(pin.expose().to_owned()),
        _ => variable(invocation, flags, name),
    });
    read.map_err(|error| Error::new(name_flag_in_error(flags, error)))
}

/// Returns the value of an environment variable. The flag for the same parameter overrides it.
fn variable(invocation: &Invocation<'_, '_>, flags: &TokenFlags, name: &str) -> Option<String> {
    if let Some(value) = flags.instead_of(name) {
        return Some(value.to_owned());
    }
    // `-pin-file` overrides a PIN in the environment.
    if name.ends_with("HSM_PIN") && flags.pin_file.is_some() {
        return None;
    }
    invocation.environment.variable(name).map(str::to_owned)
}

fn name_flag_in_error(flags: &TokenFlags, error: ConfigError) -> String {
    if let ConfigError::Environment { name, message } = &error
        && let Some(end) = name.strip_prefix(OWN_PREFIX)
        && flags.instead_of(name).is_some()
    {
        let flag = end.to_ascii_lowercase().replace('_', "-");
        return format!("-{flag} {message}");
    }
    error.to_string()
}
