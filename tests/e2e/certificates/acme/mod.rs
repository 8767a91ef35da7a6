//! ACME. Challenges use the ports 53, 80 and 443, so each script runs in a network namespace.

use std::{env, fs, path::Path, process::Command, time::Duration};

use keystead_chaos::{Process, skip};
use serde_json::json;

use crate::common::{BINARY, is_installed, one_node, ready_cluster, venv_program};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/certificates/acme");
/// This variable is set inside of the namespace.
const INSIDE: &str = "KEYSTEAD_TESTS_IN_NAMESPACE";
const SETUP: &str = "ip link set lo up; ip address add 10.9.0.1/24 dev lo; ip address add fd09::1 dev lo";

#[tokio::test]
async fn protocol_holds_against_wrong_requests_and_a_failover() {
    let Some(python) = venv_program("python") else { return };
    run(&python, "protocol.py").await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs certbot, lego and Caddy"]
async fn certbot_lego_and_caddy_get_and_renew_certificates() {
    run(Path::new("bash"), "programs.sh").await;
}

#[tokio::test]
async fn variable_disables_mounts_that_need_no_binding() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    let write = async |path, body| node.client().call("POST", path, Some(&body)).await.unwrap();
    let status = async || node.client().call("GET", "pki/acme/directory", None).await.unwrap().status;
    for (path, body) in [
        ("sys/mounts/pki", json!({ "type": "pki" })),
        ("pki/root/generate/internal", json!({ "common_name": "Root", "key_type": "ec" })),
        ("pki/config/cluster", json!({ "path": "https://vault/v1/pki" })),
        ("pki/config/acme", json!({ "enabled": true })),
    ] {
        write(path, body).await.ok().unwrap();
    }
    node.stop().await.unwrap();
    node.configure(|config| config.environment.push(("VAULT_DISABLE_PUBLIC_ACME".into(), "true".into())));
    cluster.start_and_unseal(0).await.unwrap();
    let refused = write("pki/config/acme", json!({ "eab_policy": "new-account-required" })).await.errors();
    assert!(refused.contains("EAB policy needs to be 'always-required'"), "{refused}");
    assert_eq!(status().await, 404);
    write("pki/config/acme", json!({ "eab_policy": "always-required" })).await.ok().unwrap();
    assert_eq!(status().await, 200);
}

/// Runs a script against three nodes.
async fn run(interpreter: &Path, script: &str) {
    if env::var_os(INSIDE).is_none() {
        return repeat_in_namespace();
    }
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standbys = cluster.others(leader);
    let directory = cluster.directory().join("script");
    fs::create_dir(&directory).unwrap();
    let mut command = Command::new(interpreter);
    command.arg(Path::new(SCRIPTS).join(script)).current_dir(&directory).env_clear();
    command.envs(env::vars().filter(|(name, _)| ["PATH", "HOME", "XDG_CACHE_HOME"].contains(&name.as_str())));
    command
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("KEYSTEAD", BINARY)
        .env("VAULT_ADDR", cluster.at(standbys[0]).url())
        .env("VAULT_CACERT", cluster.pki().ca_file())
        .env("VAULT_TOKEN", &cluster.keys().root_token)
        .env("OTHER_STANDBY", cluster.at(standbys[1]).url())
        .env("LEADER", cluster.at(leader).url())
        .env("LEADER_PID", cluster.at(leader).pid().to_string());
    let process = Process::start(script, command, &directory.join("log")).unwrap();
    let status = process.wait(Duration::from_secs(240)).await;
    assert!(status.is_ok_and(|status| status.success()), "{}", process.log());
    assert!(!cluster.at(leader).log().contains("panicked"), "{}", cluster.at(leader).log());
}

/// Runs the current test again, with its own network and processes.
fn repeat_in_namespace() {
    if !is_installed("unshare", "util-linux") || !is_installed("ip", "iproute2") {
        return;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-ec", &format!("{SETUP}; \"$@\""), "sh"]).env(INSIDE, "1");
        command
    };
    if !unshare().arg("true").status().unwrap().success() {
        return skip("a network namespace with IPv6 cannot be created");
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let arguments = ["--exact", "--include-ignored", &test];
    let output = unshare().arg(env::current_exe().unwrap()).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(text.contains("ok. 1 passed"), "{text}");
}
