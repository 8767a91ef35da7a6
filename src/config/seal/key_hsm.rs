//! The `key_hsm` blocks: HSMs in which clients can create transit keys.
//!
//! The parameters are those of `seal "pkcs11"`. The variables of the seal do not apply to them.

use super::{HsmVariables, Pkcs11Config, Settings, seal_name};
use crate::config::{
    error::{ConfigError, ConfigWarning},
    section::{KeySupport::Supported, Keys, Section},
    value,
};

/// The block `key_hsm "pkcs11"`: an HSM in which clients can create transit keys.
#[derive(Debug, Clone)]
pub struct KeyHsmConfig {
    /// Unique name that clients give as `hsm`. It is stored with each key, so it must not change.
    pub name: String,
    /// Module, token, PIN and timeout. The parameters of the wrapping key are not used.
    pub pkcs11: Pkcs11Config,
    /// Maximum number of calls at a time on one node. Each needs a helper process and a session.
    pub max_parallel: usize,
}

const BLOCK: &str = "key_hsm \"pkcs11\"";
const DEFAULT_MAX_PARALLEL: usize = 4;

/// The known keys of the block.
pub(in crate::config) const KEYS: Keys = &[
    ("name", Supported),
    ("lib", Supported),
    ("slot", Supported),
    ("token_label", Supported),
    ("serial", Supported),
    ("pin", Supported),
    ("pin_file", Supported),
    ("force_rw_session", Supported),
    ("timeout", Supported),
    ("max_parallel", Supported),
];

/// Returns the `key_hsm` blocks of the merged files. `env` is used for `pin = "env://NAME"`.
///
/// # Errors
/// The first problem with its location.
pub(in crate::config) fn read(
    top: &Section<'_>,
    env: &dyn Fn(&str) -> Option<String>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Vec<KeyHsmConfig>, ConfigError> {
    let mut hsms: Vec<KeyHsmConfig> = Vec::new();
    for block in top.labelled("key_hsm")? {
        let at = &block.location;
        if block.label != "pkcs11" {
            return Err(at.error(format!("unknown type of key_hsm; write {BLOCK} {{ name = \"...\" .. }}")));
        }
        let section = block.open(BLOCK, &[KEYS], warnings)?;
        let name = section.parsed_text("name", |name| seal_name(name, block.label))?;
        let name =
            name.ok_or_else(|| at.error(format!("{BLOCK} needs \"name\", by which clients select it")))?;
        if hsms.iter().any(|other| other.name == name) {
            return Err(at.error(format!("two key_hsm blocks have the name \"{name}\"; use different names")));
        }
        let environment = &HsmVariables { env };
        let settings = Settings { block: BLOCK, section: Some(&section), environment, use_variables: false };
        let pkcs11 = settings.pkcs11().map_err(|fault| fault.or_else(|message| at.error(message)))?;
        let max_parallel = section.parsed("max_parallel", max_parallel)?.unwrap_or(DEFAULT_MAX_PARALLEL);
        hsms.push(KeyHsmConfig { name, pkcs11, max_parallel });
    }
    Ok(hsms)
}

fn max_parallel(text: &str) -> Result<usize, String> {
    let number = usize::try_from(value::unsigned(text)?).ok();
    number.filter(|number| (1..=32).contains(number)).ok_or_else(|| "must be from 1 to 32".to_owned())
}
