//! Real programs that use transit keys. They talk to a standby.

use std::{fs, path::Path};

use keystead_chaos::{Cli, Cluster, Output};
use serde_json::{Value, json};

use crate::common::{
    auto_unseal::{TIMEOUT, init, wait_for_seal_status, wait_until_unsealed, with_seals},
    find_program, one_node, ready_cluster,
    transit::Transit,
    vault_program, venv_program,
};

const PASSWORD: &str = "canary-41c7-password";

/// A cluster with the key `k`, and a program whose environment names a standby.
struct Setup {
    cluster: Cluster,
    transit: Transit,
    url: String,
    program: Cli,
}

impl Setup {
    async fn new(program: &Path) -> Self {
        let cluster = ready_cluster().await;
        let transit = Transit::mount(&cluster).await;
        transit.post("keys/k", Value::Null).await;
        let url = cluster.at(cluster.others(cluster.leader().await.unwrap())[0]).url();
        let mut program = Cli::new(program, cluster.directory());
        for prefix in ["VAULT", "BAO"] {
            program = program
                .with(&format!("{prefix}_ADDR"), &url)
                .with(&format!("{prefix}_TOKEN"), &cluster.keys().root_token)
                .with(&format!("{prefix}_CACERT"), cluster.pki().ca_file().display().to_string());
        }
        Self { cluster, transit, url, program }
    }

    /// Only tests of `tests/run --all` use these programs, so they fail without them.
    async fn with_installed(name: &str) -> Self {
        let program = find_program(name);
        assert!(program.is_some(), "{name} is not installed: put it on the PATH, or see tests/install");
        Box::pin(Self::new(&program.unwrap())).await
    }

    async fn run(&self, line: &str) -> Output {
        self.program.run(&line.split(' ').collect::<Vec<_>>()).await.unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    async fn succeed(&self, line: &str) -> String {
        let output = self.run(line).await;
        assert_eq!(output.code, 0, "{line}: {}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs a command that must fail for this reason.
    async fn fail(&self, line: &str, reason: &str) {
        let output = self.run(line).await;
        assert!(output.code != 0 && output.stderr.contains(reason), "{line}: {output:?}");
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.cluster.directory().join(file), text).unwrap();
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.cluster.directory().join(file)).unwrap()
    }
}

#[tokio::test]
async fn hvac_and_eth_account_use_keys() {
    let Some(python) = venv_program("python") else { return };
    let setup = Box::pin(Setup::new(&python)).await;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/hvac/test_transit.py");
    let output = setup.program.run(&[script]).await.unwrap();
    assert!(output.code == 0 && output.stderr.contains("Ran 8 tests"), "{}", output.stderr);
}

#[tokio::test]
#[ignore = "tests/run --all: needs sops"]
async fn sops_encrypts_a_file() {
    let sops = Setup::with_installed("sops").await;
    let plain = format!("password: {PASSWORD}\n");
    sops.write("f.yaml", &plain);
    sops.succeed(&format!("-e -i --hc-vault-transit {}/v1/transit/keys/k f.yaml", sops.url)).await;
    assert!(!sops.read("f.yaml").contains(PASSWORD));
    sops.transit.post("keys/k/rotate", Value::Null).await;
    assert_eq!(sops.succeed("-d f.yaml").await, plain);
    sops.succeed("rotate -i f.yaml").await;
    sops.transit.post("keys/k/config", json!({ "min_decryption_version": 2 })).await;
    assert_eq!(sops.succeed("-d f.yaml").await, plain);
    sops.transit.post("keys/k/disable", Value::Null).await;
    sops.fail("-d f.yaml", "disabled").await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs cosign"]
async fn cosign_signs_a_file() {
    let cosign = Setup::with_installed("cosign").await;
    cosign.write("release", "version 1");
    cosign.write("forged", "version 2");
    cosign.succeed("generate-key-pair --kms hashivault://signer").await;
    let offline = "--use-signing-config=false --tlog-upload=false";
    cosign
        .succeed(&format!("sign-blob -y --key hashivault://signer {offline} --bundle bundle release"))
        .await;
    // The server verifies the signature, and then cosign does with the public key.
    for key in ["hashivault://signer", "cosign.pub"] {
        let verify = format!("verify-blob --key {key} --insecure-ignore-tlog --bundle bundle");
        cosign.succeed(&format!("{verify} release")).await;
        cosign.fail(&format!("{verify} forged"), "failed to verify signature").await;
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs OpenTofu"]
async fn opentofu_encrypts_its_state() {
    const CONFIGURATION: &str = r#"
        terraform {
          encryption {
            key_provider "openbao" "keystead" { key_name = "k" }
            method "aes_gcm" "state" { keys = key_provider.openbao.keystead }
            state { method = method.aes_gcm.state }
          }
        }
        variable "password" {}
        output "password" { value = var.password }
    "#;
    let tofu = Setup::with_installed("tofu").await;
    tofu.write("main.tf", CONFIGURATION);
    tofu.succeed(&format!("apply -auto-approve -var password={PASSWORD}")).await;
    let state = tofu.read("terraform.tfstate");
    assert!(state.contains("encrypted_data") && !state.contains(PASSWORD), "{state}");
    tofu.transit.post("keys/k/rotate", Value::Null).await;
    assert_eq!(tofu.succeed("output -raw password").await, PASSWORD);
    tofu.transit.post("keys/k/disable", Value::Null).await;
    tofu.fail("output -raw password", "disabled").await;
}

/// Starts a node of `program` with `seal "transit"`, and restarts it after a rotation of its key.
async fn unseal_with_transit(program: &Path) -> (Setup, Cluster) {
    let unsealer = Box::pin(Setup::new(program)).await;
    let token = unsealer.transit.token("seal", r#"path "transit/+/k" { capabilities = ["update"] }"#).await;
    let stanza = format!(
        r#"seal "transit" {{
             address     = "{}"
             token       = "{token}"
             mount_path  = "transit/"
             key_name    = "k"
             tls_ca_cert = "{}"
           }}"#,
        unsealer.url,
        unsealer.cluster.pki().ca_file().display(),
    );
    let program = program.to_owned();
    let builder = one_node().configure(move |_, config| {
        fs::create_dir_all(&config.data).unwrap();
        config.binary = Some(program.clone());
    });
    let cluster = Box::pin(with_seals(builder, vec![stanza]).start()).await.unwrap();
    let node = cluster.at(0);
    init(&cluster).await;
    node.wait_for_health(&[200], TIMEOUT).await.unwrap();
    cluster.mount_kv().await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    node.put("a", &json!({ "password": PASSWORD })).await.unwrap();

    unsealer.transit.post("keys/k/rotate", Value::Null).await;
    node.kill();
    node.start().await.unwrap();
    assert_eq!(wait_until_unsealed(node).await["type"], "transit");
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_eq!(node.get("a").await.unwrap().unwrap()["password"], PASSWORD);
    (unsealer, cluster)
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn keystead_unseals_vault() {
    Box::pin(unseal_with_transit(&vault_program())).await;
}

#[tokio::test]
async fn keystead_unseals_keystead_while_the_key_is_enabled() {
    let (unsealer, cluster) = Box::pin(unseal_with_transit(Path::new(crate::common::BINARY))).await;
    let node = cluster.at(0);
    unsealer.transit.post("keys/k/disable", Value::Null).await;
    node.kill();
    node.start().await.unwrap();
    let is_refused = |status: &Value| status["sealed"] == true && node.log().contains("is disabled");
    wait_for_seal_status(node, "to report the disabled key", is_refused).await;
    unsealer.transit.post("keys/k/enable", Value::Null).await;
    wait_until_unsealed(node).await;
}
