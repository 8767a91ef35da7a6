//! Comparison of Keystead with HashiCorp Vault. `tests/compat/compare.py` explains it.

use std::process::Command;

use keystead_chaos::skip;

/// Version of Vault for which `tests/compat/accepted.txt` lists the accepted differences.
const VERSION: &str = "v2.0.1";

#[test]
fn the_vault_client_sees_only_accepted_differences() {
    let Some(vault) = crate::common::vault_program() else {
        skip("HashiCorp's vault is not installed (KEYSTEAD_TESTS_VAULT names it)");
        return;
    };
    let version = Command::new(&vault).arg("version").output().unwrap().stdout;
    let version = String::from_utf8_lossy(&version);
    if !version.split([' ', ',']).any(|word| word.trim() == VERSION) {
        skip(&format!("Keystead is compared with Vault {VERSION}, but {} is {version}", vault.display()));
        return;
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/compare.py");
    let output = Command::new("python3")
        .args([script, "--keystead", crate::common::BINARY, "--vault"])
        .arg(vault)
        .output()
        .unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{printed}{errors}");
}
