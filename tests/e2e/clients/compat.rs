//! Comparison of Keystead with HashiCorp Vault. `tests/compat/compare.py` explains it.

use std::process::Command;

/// Version of Vault for which `tests/compat/accepted.txt` lists the accepted differences.
const VERSION: &str = "v2.0.1";

#[test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
fn the_vault_client_sees_only_accepted_differences() {
    let vault = crate::common::vault_program();
    let version = Command::new(&vault).arg("version").output().unwrap().stdout;
    let version = String::from_utf8_lossy(&version);
    assert!(
        version.split([' ', ',']).any(|word| word.trim() == VERSION),
        "{} is {version}; set KEYSTEAD_TESTS_VAULT to Vault {VERSION}",
        vault.display()
    );
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/compare.py");
    let output = Command::new("python3")
        .args([script, "--keystead", crate::common::BINARY, "--vault"])
        .arg(vault)
        .output()
        .unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{printed}{errors}");
}
