//! Checks the auto seals and the HSMs of the configuration.

use std::path::Path;

use keystead_keys::Hsm as _;

use super::Check;
use crate::config::{KeyHsmConfig, SealStanza};
use crate::seal::{self, AutoSeal, KeyHsms, SealError};

/// Tests every auto seal. `None` if there is none.
/// If a PKCS#11 token rejects its PIN, that is recorded in `data_dir`, so that the PIN is not tried
/// again.
pub async fn check(stanzas: &[SealStanza], data_dir: Option<&Path>) -> Option<Check> {
    let data_dir = data_dir.filter(|path| path.is_dir());
    let mut children = Vec::new();
    for seal in seal::create_auto_seals(stanzas, data_dir, &seal::current_program()) {
        children.push(one(&*seal).await);
    }
    (!children.is_empty()).then(|| Check::group("Check Seals", children))
}

/// Logs in to every HSM for transit keys. `None` if there is none. `data_dir` is as in [`check`].
pub async fn check_key_hsms(configs: &[KeyHsmConfig], data_dir: Option<&Path>) -> Option<Check> {
    let hsms = KeyHsms::new(configs, data_dir.filter(|path| path.is_dir()), &seal::current_program());
    let mut children = Vec::new();
    for hsm in hsms.iter() {
        let name = format!("HSM {}", hsm.name());
        children.push(match hsm.test_login().await {
            Ok(token) => {
                Check::ok(&name, format!("{}, token \"{}\" ({})", token.module, token.label, token.serial))
            }
            Err(fault) => failed(&name, &fault),
        });
    }
    (!children.is_empty()).then(|| Check::group("Check Key HSMs", children))
}

async fn one(seal: &dyn AutoSeal) -> Check {
    let name = format!("Seal {}", seal.name());
    let report = match seal.report().await {
        Ok(report) => report,
        Err(fault) => return failed(&name, &fault),
    };
    // The key is created at init, so there is nothing to test yet.
    if report.key_id.is_empty() {
        let advice = "create the key (keystead hsm init), or let init create it (generate_key = true)";
        return Check::warn(&name, format!("{}: it has no key yet", report.description), advice);
    }
    match seal::self_test(seal).await {
        Ok(_) => Check::ok(&name, report.description),
        Err(fault) => failed(&name, &fault),
    }
}

/// Reports a seal that does not work.
/// An unsealed server continues without it, but a restart may need it.
fn failed(name: &str, fault: &SealError) -> Check {
    let advice = match fault {
        SealError::Unavailable(_) => {
            "check that the module, the token, the key file or the server is available"
        }
        SealError::NeedsOperator(_) => "correct this before you start the server",
        SealError::WrongKey(_) => "check that the `seal` block names the right key",
    };
    Check::fail(name, fault.to_string(), advice)
}
