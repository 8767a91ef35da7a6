//! Empty values mean what they mean in Vault. `tests/compat/empty_values.py` explains the comparison.

use std::process::Command;

use super::ldap::slapd::Slapd;
use crate::common::{BINARY, one_node, vault_program};

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault and slapd"]
async fn every_field_of_every_method_agrees_with_vault() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/empty_values.py");
    let output = Command::new("python3")
        .args(["-B", script, "--keystead", BINARY, "--ldap", &slapd.config().to_string(), "--vault"])
        .arg(vault_program())
        .output()
        .unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{printed}{errors}");
}
