//! Secrets of a seal, such as a PIN or a token: given as text, or as the file that contains them.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::{
    config::{error::ConfigError, section::printable},
    secret::SecretString,
};

/// Where a secret such as a PIN comes from: the configuration or a file.
#[derive(Clone)]
pub enum SecretSource {
    /// A text from the configuration or the environment.
    Text(SecretString),
    /// A file with the secret, which is read each time the secret is used.
    File(PathBuf),
}

/// Omits the secret.
impl fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(..)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

/// Maximum size of a file in bytes.
const MAX_FILE_LEN: u64 = 16 * 1024;

impl SecretSource {
    /// Parses a parameter that is a secret, or refers to one with `file://` or `env://`.
    ///
    /// `what` names the parameter in the error message.
    pub(in crate::config) fn parse(
        text: &str,
        what: &str,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, ConfigError> {
        if let Some(path) = text.strip_prefix("file://") {
            return Ok(Self::File(PathBuf::from(path)));
        }
        let Some(name) = text.strip_prefix("env://") else {
            return Ok(Self::Text(SecretString::new(text.to_owned())));
        };
        let value = env(name).filter(|value| !value.is_empty()).map(SecretString::new);
        value.map(Self::Text).ok_or_else(|| ConfigError::Environment {
            name: printable(name),
            message: format!("is empty or not set, but {what} refers to it"),
        })
    }

    /// Returns the secret. Reads its file, if it is in one.
    ///
    /// # Errors
    /// The problem with the file. The message does not contain the secret.
    pub fn read(&self) -> Result<SecretString, String> {
        match self {
            Self::Text(secret) => Ok(secret.clone()),
            Self::File(path) => read_file(path),
        }
    }

    /// Returns the path of the file that contains the secret, if it is in a file.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::Text(_) => None,
            Self::File(path) => Some(path),
        }
    }
}

fn read_file(path: &Path) -> Result<SecretString, String> {
    let cannot = |why: &dyn fmt::Display| format!("cannot read the secret in {}: {why}", path.display());
    let len = fs::metadata(path).map_err(|error| cannot(&error))?.len();
    if len > MAX_FILE_LEN {
        return Err(cannot(&"the file is too large for a secret"));
    }
    let bytes = fs::read(path).map(Zeroizing::new).map_err(|error| cannot(&error))?;
    let text = std::str::from_utf8(&bytes).map_err(|_| cannot(&"it is not UTF-8 text"))?.trim();
    if text.is_empty() {
        return Err(cannot(&"the file is empty"));
    }
    Ok(SecretString::new(text.to_owned()))
}
