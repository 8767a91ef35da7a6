//! Independent clients written in Python: hvac against the leader and a standby, and schemathesis.
//! schemathesis generates valid and invalid requests from the server's OpenAPI document.

use std::{path::Path, process::Command, time::Duration};

use crate::common::{one_node, ready_cluster, test_size, venv_program};
use keystead_chaos::Process;

#[tokio::test]
async fn hvac_works_with_leader_and_standby() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let Some(python) = venv_program("python") else { return };
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[0];
    let application = cluster.pki().issue("application").unwrap();
    let mut command = Command::new(python);
    command
        .arg(root.join("tests/hvac/test_hvac.py"))
        .env_clear()
        .env("KEYSTEAD_LEADER", cluster.at(leader).url())
        .env("KEYSTEAD_STANDBY", cluster.at(standby).url())
        .env("KEYSTEAD_CA", cluster.pki().ca_file())
        .env("KEYSTEAD_TOKEN", &cluster.keys().root_token)
        .env("KEYSTEAD_SHARES", cluster.keys().shares.join(","))
        .env("KEYSTEAD_CLIENT_CERT", application.cert)
        .env("KEYSTEAD_CLIENT_KEY", application.key);
    let tests = Process::start("hvac", command, &cluster.directory().join("hvac.log")).unwrap();
    let status = tests.wait(Duration::from_secs(120)).await.unwrap();
    assert!(status.success(), "{}", tests.log());
    assert!(tests.log().contains("Ran 71 tests"), "{}", tests.log());
}

/// Endpoints excluded from the schemathesis run, with the reason.
/// They would break the requests that follow.
const EXCLUDED: [(&str, &str); 5] = [
    ("/sys/seal", "seals the node"),
    ("/auth/token/revoke-self", "ends the token"),
    ("/sys/storage/raft/snapshot-force", "replaces the state, including the token"),
    ("/sys/config/allow-list", "may lock out this client"),
    ("/sys/quotas/rate-limit/{path}", "may refuse all later requests"),
];

#[tokio::test]
#[ignore = "tests/run --all: takes long"]
async fn schemathesis_finds_no_difference_from_the_openapi_document() {
    let Some(schemathesis) = venv_program("schemathesis") else { return };
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    let seconds = test_size(30, 30, 600);
    let mut command = Command::new(schemathesis);
    command.current_dir(cluster.directory()).env_clear().env("HOME", cluster.directory());
    command.args(["run", &format!("{}/v1/sys/internal/specs/openapi", node.url())]);
    command.args(["--url", &format!("{}/v1", node.url())]);
    command.args(["--header", &format!("X-Vault-Token: {}", cluster.keys().root_token)]);
    command.arg("--tls-verify").arg(cluster.pki().ca_file());
    command.args(["--max-time", &seconds.to_string(), "--no-color"]);
    command.args(["--checks", CHECKS, "--warnings", "off"]);
    for (path, _) in EXCLUDED {
        command.args(["--exclude-path", path]);
    }
    let deterministic = "--generation-deterministic";
    command.arg(test_size(deterministic, deterministic, "--generation-database=none"));
    let tests =
        Process::start("schemathesis", command, &cluster.directory().join("schemathesis.log")).unwrap();
    let status = tests.wait(Duration::from_secs(seconds + 60)).await.unwrap();
    assert!(status.success(), "{}", tests.log());
    assert!(!node.log().contains("panicked"), "{}", node.log());
    // Make sure that the token was valid during the whole run. Otherwise all requests would have
    // been refused.
    let own = node.call("GET", "auth/token/lookup-self", None).await.unwrap();
    assert_eq!(own.status, 200, "{}", own.text());
}

/// Checks of schemathesis: no response is a server error, and every response matches the document.
const CHECKS: &str =
    "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance";
