//! hvac, Terraform, Vault Agent and Vault's `pki` commands.

use std::{collections::BTreeSet, env, fs, time::Duration};

use keystead_chaos::wait;
use serde_json::Value;

use super::GUIDE;
use crate::common::{guide, one_node, vault_program, venv_program};

const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests");

#[tokio::test]
async fn hvac_issues_certificates() {
    let Some(python) = venv_program("python") else { return };
    let cluster = one_node().ready().await.unwrap();
    guide::run(&cluster, &format!("{python:?} -B '{TESTS}/hvac/certificates.py'")).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs OpenTofu and the provider"]
async fn terraform_issues_certificates_and_plans_no_change() {
    let cluster = one_node().ready().await.unwrap();
    let cache = env::var("XDG_CACHE_HOME").unwrap_or_else(|_| env::var("HOME").unwrap() + "/.cache");
    let script = format!(
        "mkdir project; cd project; cp '{TESTS}/terraform/certificates/main.tf' .
        export TF_CLI_ARGS=-no-color
        tofu init -plugin-dir='{cache}/keystead-tests/terraform/plugins' >/dev/null
        tofu apply -auto-approve >/dev/null
        tofu plan -detailed-exitcode
        for name in root chain; do tofu output -raw $name >$name.pem; done
        openssl verify -CAfile root.pem -untrusted chain.pem -verify_hostname www.example.internal chain.pem
        tofu destroy -auto-approve >/dev/null"
    );
    guide::run(&cluster, &script).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn vault_agent_renews_with_the_template_of_the_guide() {
    let cluster = one_node().ready().await.unwrap();
    let steps = guide::steps(GUIDE.split_once("Put both files").unwrap().0);
    guide::check(&steps, |script| guide::shell(&cluster, script)).await;
    guide::run(&cluster, "keystead patch pki/roles/shop ttl=3s not_before_duration=1s").await;
    let config = GUIDE.split_once("```hcl").unwrap().1.split_once("```").unwrap().0;
    fs::write(cluster.directory().join("agent.hcl"), config.replace("systemctl", "true")).unwrap();
    let agent = guide::shell(
        &cluster,
        &format!("unset VAULT_TOKEN; exec {:?} agent -config=agent.hcl", vault_program()),
    );
    let seen = parking_lot::Mutex::new(BTreeSet::new());
    let is_renewed = || {
        let mut seen = seen.lock();
        seen.extend(fs::read_to_string(cluster.directory().join("shop.pem")));
        if seen.len() > 1 { Ok(()) } else { Err(agent.log()) }
    };
    wait::until_now("a second certificate", Duration::from_secs(60), is_renewed).await.unwrap();
    let verify = "openssl verify -no_check_time -CAfile root.pem -untrusted shop.pem shop.pem; openssl pkey -in shop.pem";
    guide::run(&cluster, verify).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn pki_commands_of_vault_agree_with_ours() {
    let (cluster, vault) = (one_node().ready().await.unwrap(), vault_program());
    let script = format!(
        "keystead pki init -domain=a.test
        keystead write pki/config/crl auto_rebuild=true; keystead write pki/tidy tidy_cert_store=true
        until [ $(keystead read -field=state pki/tidy-status) = Finished ]; do sleep 0.1; done
        {vault:?} pki reissue -issuer_name=next pki-root/issuer/default pki/issuer/default pki
        for line in 'verify-sign pki-root/issuer/default pki/issuer/next' 'verify-sign pki/issuer/default pki/issuer/next' \
            'list-intermediates -use_names pki-root/issuer/default' 'list-intermediates -format=json pki/issuer/next pki'; do
            {vault:?} pki $line >theirs; keystead pki $line | sort >ours; sort theirs | diff - ours
        done"
    );
    guide::run(&cluster, &script).await;
    let report = guide::run(&cluster, &format!("{vault:?} pki health-check -format=json pki || true")).await;
    let checks: Value = serde_json::from_str(&report).expect(&report);
    for finding in checks.as_object().unwrap().values().filter_map(Value::as_array).flatten() {
        assert!(
            ["ok", "informational", "not_applicable"].iter().any(|good| finding["status"] == *good),
            "{report}"
        );
    }
}
