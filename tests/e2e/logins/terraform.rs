//! The Terraform provider for Vault. This starts the servers; `tests/terraform/run.py` has the steps.

use std::process::Command;

use serde_json::json;

use super::{jwt::real::start_provider, kubernetes::Kubernetes, ldap::slapd::Slapd};
use crate::common::{BINARY, ready_cluster, vault_program, venv_program};

#[tokio::test]
#[ignore = "tests/run --all: needs OpenTofu, the provider, HashiCorp Vault and the servers of logins"]
async fn provider_manages_a_cluster_and_follows_a_migration() {
    let Some(python) = venv_program("python") else { return };
    let cluster = ready_cluster().await;
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    let Some((_provider, oidc_url)) = start_provider(&cluster, 8250).await else { return };
    let directory = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::start(directory.path()).await;
    for line in [
        "namespace pay",
        "serviceaccount reviewer -n pay",
        "clusterrolebinding reviewer --clusterrole=system:auth-delegator --serviceaccount=pay:reviewer",
    ] {
        kubernetes.kubectl(&format!("create {line}"));
    }
    let node = cluster.at(cluster.others(cluster.leader().await.unwrap())[0]);
    let setup = json!({
        "keystead": BINARY, "vault": vault_program(),
        "address": node.url(), "token": cluster.keys().root_token, "ca_file": cluster.pki().ca_file(),
        "pod_jwt": kubernetes.account("pay", "web"),
        "servers": {
            "oidc_url": oidc_url, "ldap_url": slapd.config()["url"],
            "kubernetes_url": kubernetes.url, "kubernetes_ca": kubernetes.ca(),
            "reviewer_jwt": kubernetes.kubectl("-n pay create token reviewer"),
        },
    });
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/terraform/run.py");
    let output = Command::new(python).args(["-B", script, &setup.to_string()]).output().unwrap();
    let [printed, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    println!("{printed}");
    assert!(output.status.success(), "{errors}");
}
