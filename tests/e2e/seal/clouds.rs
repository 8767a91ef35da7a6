//! The seals `azurekeyvault`, `gcpckms` and `static`, and `auto_join`. The steps are in `tests/cloud`.
//!
//! Each test has a network of its own, so no request can reach a real cloud or metadata service.

use std::{path::Path, process::Command};

use keystead_chaos::skip;

use crate::common::{BINARY, is_installed, vault_program, venv_program};

fn isolated() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    command.env_clear().env("PATH", path).env("KEYSTEAD", BINARY);
    command
}

fn run(script: &str, arguments: &[&str]) {
    let Some(python) = venv_program("python") else { return };
    if !is_installed("ip", "iproute2") || !is_installed("openssl", "openssl") {
        return;
    }
    if !isolated()
        .args(["mount", "-t", "tmpfs", "tmpfs", "/run"])
        .output()
        .is_ok_and(|it| it.status.success())
    {
        skip("network namespaces cannot be created here");
        return;
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cloud").join(script);
    let output = isolated().arg(python).arg("-B").arg(script).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
fn vault_unseals_with_the_stand_in_for_azure() {
    run("seals.py", &["vault_accepts_azure", Path::new(&vault_program()).to_str().unwrap()]);
}

#[test]
fn googles_client_works_with_the_stand_in() {
    run("seals.py", &["client_accepts_google"]);
}

#[test]
fn each_kind_of_credentials_works_or_names_the_remedy() {
    run("seals.py", &["credentials"]);
}

#[test]
fn a_vault_outlives_rotations_and_outages_of_its_clouds() {
    run("seals.py", &["outages"]);
}

#[test]
#[ignore = "tests/run --long: waits for a timeout"]
fn a_second_seal_replaces_one_that_hangs_at_scale() {
    run("seals.py", &["slow_service"]);
}

#[test]
fn a_vault_migrates_through_azure_google_and_static_keys() {
    run("seals.py", &["migrations"]);
}

#[test]
fn instances_of_ec2_create_exactly_one_vault() {
    run("auto_join.py", &["aws"]);
}

#[test]
fn changing_lists_of_instances_allow_no_second_vault() {
    run("auto_join.py", &["second_vault"]);
}

#[test]
#[ignore = "tests/run --all: needs the API server of Kubernetes"]
fn pods_find_each_other_although_they_are_not_ready() {
    run("auto_join.py", &["kubernetes"]);
}
