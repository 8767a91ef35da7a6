//! Environment variables and the home directory, as a client sees them.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use crate::transport::ProxySettings;

/// Prefixes of environment variables, by priority.
/// Those of Vault and OpenBao work, too, so that existing shell profiles do. As in OpenBao, `BAO_`
/// overrides `VAULT_`.
const PREFIXES: [&str; 3] = ["KEYSTEAD_", "BAO_", "VAULT_"];

/// A set of environment variables: those of the process, or others for a test.
#[derive(Clone, Default)]
pub struct Environment {
    variables: HashMap<OsString, OsString>,
}

impl Environment {
    /// Copies the environment variables of this process.
    pub fn from_process() -> Environment {
        Environment { variables: std::env::vars_os().collect() }
    }

    /// Returns the variable `KEYSTEAD_<name>`, or else `BAO_<name>` or `VAULT_<name>`.
    /// The first one that is set counts, even if it is empty.
    ///
    /// A value that is not UTF-8 counts as not set.
    pub fn setting(&self, name: &str) -> Option<&str> {
        let values = PREFIXES.iter().map(|prefix| self.variables.get(OsStr::new(&format!("{prefix}{name}"))));
        values.flatten().next().and_then(|value| value.to_str())
    }

    /// Returns the value of a variable, given by its full name. `None` if it is not set.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(OsStr::new(name)).and_then(|value| value.to_str())
    }

    /// Returns the same variable as [`setting`](Self::setting), or `None` if its value is empty.
    pub fn non_empty(&self, name: &str) -> Option<&str> {
        self.setting(name).filter(|value| !value.is_empty())
    }

    /// Returns the full name of the variable that `setting(name)` reads, such as `VAULT_ADDR`.
    pub fn variable_name(&self, name: &str) -> String {
        let names = PREFIXES.iter().map(|prefix| format!("{prefix}{name}"));
        let mut set = names.filter(|name| self.variables.contains_key(OsStr::new(name)));
        set.next().unwrap_or_else(|| format!("VAULT_{name}"))
    }

    /// Returns the HTTP proxies that the variables name.
    /// `VAULT_PROXY_ADDR` has priority, then `VAULT_HTTP_PROXY`, then `HTTPS_PROXY` and so on.
    ///
    /// # Errors
    /// A message about an invalid variable.
    pub fn proxies(&self) -> Result<ProxySettings, String> {
        for name in ["PROXY_ADDR", "HTTP_PROXY"] {
            if let Some(url) = self.non_empty(name) {
                return ProxySettings::single(url)
                    .map_err(|why| format!("could not parse {}: {why}", self.variable_name(name)));
            }
        }
        Ok(ProxySettings::from_variables(|name| self.variable(name)))
    }

    /// Home directory of the user (`HOME`).
    pub fn home(&self) -> Option<PathBuf> {
        let home = self.variables.get(OsStr::new("HOME")).filter(|home| !home.is_empty());
        home.map(PathBuf::from)
    }

    /// Returns the environment with an additional variable.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<OsString>) -> Environment {
        self.variables.insert(name.into(), value.into());
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_prefix_that_is_set_counts() {
        let vault = Environment::default().with("VAULT_ADDR", "http://v");
        assert_eq!(
            (vault.setting("ADDR"), vault.variable_name("ADDR").as_str()),
            (Some("http://v"), "VAULT_ADDR")
        );
        let ours = vault.with("KEYSTEAD_ADDR", "");
        assert_eq!((ours.setting("ADDR"), ours.non_empty("ADDR")), (Some(""), None));
        assert_eq!(ours.setting("TOKEN"), None);
        let bao = Environment::default().with("VAULT_ADDR", "http://v").with("BAO_ADDR", "http://b");
        assert_eq!((bao.setting("ADDR"), bao.variable_name("ADDR").as_str()), (Some("http://b"), "BAO_ADDR"));
    }
}
