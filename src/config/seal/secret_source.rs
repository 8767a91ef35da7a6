//! Secrets of a seal, such as a PIN or a token: given as text, or as the file that contains them.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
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

/// The variables of this process that its configuration has named with `env://`.
static REFERENCED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Whether the vault may read a secret from this environment variable.
///
/// The variables of other programs, such as the password of an HSM vendor's client, do not count.
#[must_use]
pub fn is_secret_variable(name: &str) -> bool {
    const OWN: [&str; 5] = ["KEYSTEAD_", "VAULT_", "BAO_", "KES_", "MINIO_KES_"];
    const WORDS: [&str; 7] = ["BYTES", "JWT", "KEY", "PASSWORD", "PIN", "SECRET", "TOKEN"];
    const OTHERS: &str = "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_CONTAINER_AUTHORIZATION_TOKEN \
        AZURE_CLIENT_CERTIFICATE_PASSWORD AZURE_CLIENT_SECRET GOOGLE_CREDENTIALS HSM_PIN IDENTITY_HEADER";
    // This one usually has a path, which Google's own PKCS#11 module needs.
    let has_document = name == "GOOGLE_APPLICATION_CREDENTIALS"
        && std::env::var(name).is_ok_and(|value| value.contains('{'));
    (OWN.iter().any(|prefix| name.starts_with(prefix)) && name.split('_').any(|word| WORDS.contains(&word)))
        || OTHERS.split(' ').any(|other| other == name)
        || has_document
        || REFERENCED.lock().contains(name)
}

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
        REFERENCED.lock().insert(name.to_owned());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_with_secrets_of_the_vault_are_known() {
        SecretSource::parse("env://MY_SEAL", "current_key", &|_| Some("key".to_owned())).unwrap();
        for name in ["MY_SEAL", "AWS_SECRET_ACCESS_KEY", "BAO_STATIC_SEAL_CURRENT_KEY", "VAULT_TOKEN"] {
            assert!(is_secret_variable(name), "{name}");
        }
        for name in ["SOFTHSM2_CONF", "CLOUDHSM_PIN", "AWS_REGION", "PATH"] {
            assert!(!is_secret_variable(name), "{name}");
        }
    }
}
