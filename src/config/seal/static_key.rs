//! `seal "static"`, with the parameters and variables of OpenBao.

use std::{fs::File, io::Read as _};

use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use zeroize::Zeroizing;

use super::{SettingsFault, key_service::Parameters, secret_source::SecretSource};
use crate::{
    config::section::{KeySupport::Supported, Keys},
    secret::{Kek, wiping_deep_stack},
};

/// Maximum length of the id of a key, and of its file, in bytes.
const MAX_LEN: usize = 256;

/// The block `seal "static"`: a key that the platform gives to the server.
#[derive(Debug, Clone)]
pub struct StaticSealConfig {
    /// The key that encrypts.
    pub current: StaticKey,
    /// The key before a rotation. It only decrypts.
    pub previous: Option<StaticKey>,
}

/// A key of `seal "static"`.
#[derive(Debug, Clone)]
pub struct StaticKey {
    /// Public name of the key, which is stored with all that it encrypts.
    pub id: String,
    /// 32 bytes: raw, hexadecimal or base64.
    pub source: SecretSource,
}

/// The known keys of the block `seal "static"`.
pub(in crate::config) const KEYS: Keys = &[
    ("current_key", Supported),
    ("current_key_id", Supported),
    ("previous_key", Supported),
    ("previous_key_id", Supported),
    ("disallow_env_vars", Supported),
];

impl StaticKey {
    /// Returns the key. Reads its file, if it is in one.
    ///
    /// # Errors
    /// The problem and its remedy, without the key.
    pub fn read(&self) -> Result<Kek, String> {
        self.decode(&self.encoded()?)
    }

    fn encoded(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        let path = match &self.source {
            SecretSource::Text(text) => return Ok(Zeroizing::new(text.expose().into())),
            SecretSource::File(path) => path,
        };
        let mut bytes = Zeroizing::new(Vec::with_capacity(2 * MAX_LEN));
        match File::open(path).and_then(|file| file.take(MAX_LEN as u64).read_to_end(&mut bytes)) {
            Ok(_) => Ok(bytes),
            Err(error) => {
                Err(format!("cannot read {}: {error}; provide the key {:?} there", path.display(), self.id))
            }
        }
    }

    fn decode(&self, bytes: &[u8]) -> Result<Kek, String> {
        // A raw key can start or end with a byte that looks like a space.
        let text = if bytes.len() == Kek::LEN { bytes } else { bytes.trim_ascii() };
        let mut is_valid = true;
        let key = Kek::filled(|key| match text.len() {
            32 => key.copy_from_slice(text),
            43 => is_valid = BASE64_URL_SAFE_NO_PAD.decode_slice(text, key) == Ok(Kek::LEN),
            44 => is_valid = BASE64_STANDARD.decode_slice(text, key) == Ok(Kek::LEN),
            _ => is_valid = hex::decode_to_slice(text, key).is_ok(),
        });
        is_valid
            .then_some(key)
            .ok_or_else(|| format!("the key {:?} must have 32 bytes: raw, hex or base64", self.id))
    }
}

impl StaticSealConfig {
    /// Checks the keys that can be read now. The platform may provide a file later.
    fn check(&self) -> Result<(), String> {
        let readable = |key: &StaticKey| key.encoded().ok().map(|bytes| key.decode(&bytes)).transpose();
        let current = readable(&self.current)?;
        let Some(previous) = &self.previous else { return Ok(()) };
        let same_key = current.zip(readable(previous)?).map(|(current, previous)| current.ct_eq(&previous));
        match (same_key, self.current.id == previous.id) {
            (Some(true), false) => {
                Err("current_key and previous_key are equal, but their ids differ; create a new key"
                    .to_owned())
            }
            (Some(false), true) => {
                Err("current_key and previous_key differ, but have the same id; change current_key_id"
                    .to_owned())
            }
            _ => Ok(()),
        }
    }
}

/// Whether a text is a path or a placeholder. With 32 characters, it would be a key that is not secret.
/// A random text can start in the same way, but has letters of both cases.
fn is_reference(text: &str) -> bool {
    let is_enclosed = |(start, end)| text.starts_with(start) && text.ends_with(end);
    let has_both_cases = text.contains(char::is_lowercase) && text.contains(char::is_uppercase);
    let is_name = text.starts_with(['/', '$']) && !has_both_cases && !text.ends_with('=');
    is_name || [("${", "}"), ("$(", ")"), ("{{", "}}")].into_iter().any(is_enclosed)
}

fn needs(what: &str) -> SettingsFault {
    SettingsFault::Missing(format!("seal \"static\" needs {what}"))
}

impl Parameters<'_, '_> {
    /// Reads the parameters of `seal "static"`.
    pub(super) fn static_seal(&self) -> Result<StaticSealConfig, SettingsFault> {
        let current =
            self.static_key("current_key")?.ok_or_else(|| needs("\"current_key\" and \"current_key_id\""))?;
        let config = StaticSealConfig { current, previous: self.static_key("previous_key")? };
        wiping_deep_stack(|| config.check())
            .map_err(|why| SettingsFault::Missing(format!("seal \"static\": {why}")))?;
        Ok(config)
    }

    fn static_key(&self, key: &str) -> Result<Option<StaticKey>, SettingsFault> {
        let variable = format!("VAULT_STATIC_SEAL_{}", key.to_ascii_uppercase());
        let id = self.text(&format!("{key}_id"), &[&format!("{variable}_ID")])?;
        match (id, self.secret(key, "static", self.variables_first, &variable)?) {
            (Some(id), _) if id.len() > MAX_LEN => {
                Err(needs(&format!("a \"{key}_id\" of at most {MAX_LEN} bytes")))
            }
            (_, Some(SecretSource::Text(text))) if is_reference(text.expose()) => Err(needs(&format!(
                "a key in \"{key}\", not a path or a placeholder; write file:///PATH or env://NAME"
            ))),
            (Some(id), Some(source)) => Ok(Some(StaticKey { id, source })),
            (None, None) => Ok(None),
            _ => Err(needs(&format!("both \"{key}\" and \"{key}_id\""))),
        }
    }
}
