//! The engines `ssh` and `totp` with real programs, and with many clients on three nodes.

use std::{path::Path, process::Command, time::Duration};

use futures_util::future::join_all;
use keystead_chaos::{Cluster, skip};
use serde_json::{Value, json};

use crate::common::{is_installed, one_node, ready_cluster, vault_program};

#[tokio::test]
async fn password_and_code_are_accepted_once_in_a_cluster() {
    let cluster = ready_cluster().await;
    let post = async |at: usize, path: &str, body: &Value| {
        cluster.at(at % 3).call("POST", path, Some(body)).await.unwrap()
    };
    for (path, body) in [
        ("sys/mounts/ssh", json!({ "type": "ssh" })),
        ("sys/mounts/totp", json!({ "type": "totp" })),
        ("ssh/roles/a", json!({ "key_type": "otp", "default_user": "ana", "cidr_list": "10.0.0.0/8" })),
        ("totp/keys/a", json!({ "key": "JBSWY3DPEHPK3PXP", "period": "1h" })),
    ] {
        post(0, path, &body).await.ok().unwrap();
    }
    let otp = json!({ "otp": post(1, "ssh/creds/a", &json!({ "ip": "10.0.0.1" })).await.data()["key"] });
    let code = cluster.at(2).call("GET", "totp/code/a", None).await.unwrap().data();
    let attempts = [("ssh/verify", otp, "OTP not found"), ("totp/code/a", code, "code already used")];
    for (path, body, error) in &attempts {
        let answers = join_all((0..32).map(|at| post(at, path, body))).await;
        let (accepted, refused): (Vec<_>, Vec<_>) = answers.iter().partition(|answer| answer.status == 200);
        assert_eq!(accepted.len(), 1, "{path}");
        assert!(refused.iter().all(|answer| answer.errors().contains(error)), "{path}");
    }

    let old = cluster.leader().await.unwrap();
    cluster.at(old).kill();
    let new = cluster.leader_among(&cluster.others(old), Duration::from_secs(60)).await.unwrap();
    for (path, body, error) in &attempts {
        assert!(post(new, path, body).await.errors().contains(error), "{path}");
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs sshd and HashiCorp Vault"]
async fn sshd_accepts_only_what_the_vault_has_issued() {
    if !Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        skip("sshd needs root, for a mount namespace with users of its own");
    } else if is_installed("sshpass", "sshpass") {
        run_script(&Box::pin(one_node().ready()).await.unwrap(), "logins.sh");
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs oathtool"]
async fn codes_are_those_of_oathtool() {
    if is_installed("oathtool", "oathtool") {
        run_script(&Box::pin(one_node().ready()).await.unwrap(), "codes.sh");
    }
}

fn run_script(cluster: &Cluster, name: &str) {
    let cli = cluster.cli(0).command(&[]);
    let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/ssh").join(name))
        .envs(
            cli.get_envs()
                .filter_map(|(name, value)| Some((name, value?)))
                .filter(|(name, _)| *name != "HOME"),
        )
        .env("KEYSTEAD", cli.get_program())
        .env("VAULT", vault_program())
        .current_dir(cli.get_current_dir().unwrap())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
