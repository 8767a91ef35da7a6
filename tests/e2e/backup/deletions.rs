//! No deletion fires from a restored or recovered state: its waiting period starts again.

use std::time::{Duration, Instant};

use keystead_chaos::{Cluster, wait};
use serde_json::json;

use crate::common::{one_node, time_limit, transit::Transit};

const WAIT: Duration = Duration::from_secs(12);

/// Starts a vault whose key `k` is pending deletion, and saves it as `pending.snap`.
async fn vault_with_pending_deletion() -> (Cluster, Transit) {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let transit = Transit::mount(&cluster).await;
    transit.post("keys/k", json!({ "deletion_allowed": true })).await;
    transit.delete(&format!("keys/k/scheduled?after={}s", WAIT.as_secs())).await;
    let saved = cluster.cli(0).run(&["operator", "raft", "snapshot", "save", "pending.snap"]).await.unwrap();
    assert_eq!(saved.code, 0, "{saved:?}");
    (cluster, transit)
}

/// Waits until the key is destroyed, which must not happen earlier than [`WAIT`] after `since`.
async fn assert_waits_again(transit: &Transit, since: Instant) {
    let is_gone = || async {
        let status = transit.0.call("GET", "transit/keys/k", None).await.map(|response| response.status);
        if matches!(status, Ok(404)) { Ok(()) } else { Err(format!("{status:?}")) }
    };
    wait::until("the deletion", WAIT + time_limit(Duration::from_secs(30)), is_gone).await.unwrap();
    assert!(since.elapsed() >= WAIT, "the key was destroyed after {:?}", since.elapsed());
}

#[tokio::test]
async fn a_restore_restarts_the_period_and_names_the_key() {
    let began = Instant::now();
    let (cluster, transit) = vault_with_pending_deletion().await;
    let deletion_time = async || transit.get("keys/k/metadata").await["deletion_time"].clone();
    let first_time = deletion_time().await;
    assert_waits_again(&transit, began).await;

    let began = Instant::now();
    let restore = ["operator", "raft", "snapshot", "restore", "pending.snap"];
    let output = cluster.cli(0).run(&restore).await.unwrap();
    assert!(
        output.stderr.replace('\n', " ").contains("starts again for the key k of transit/"),
        "{output:?}"
    );
    assert_ne!(deletion_time().await, first_time);
    assert_waits_again(&transit, began).await;
}

#[tokio::test]
async fn a_restore_on_a_new_node_restarts_the_period() {
    let began = Instant::now();
    let (cluster, transit) = vault_with_pending_deletion().await;
    assert_waits_again(&transit, began).await;
    cluster.at(0).kill();
    cluster.at(0).wipe().unwrap();
    cluster.at(0).start().await.unwrap();

    let began = Instant::now();
    let restore = ["operator", "raft", "snapshot", "restore", "pending.snap"];
    let output = cluster.cli(0).run(&restore).await.unwrap();
    assert!(output.stderr.contains("sys/pending-deletions"), "{output:?}");
    assert!(output.stderr.contains("revocations of certificates"), "{output:?}");
    cluster.unseal(cluster.at(0)).await.unwrap();
    cluster.wait_writable(0, time_limit(WAIT)).await.unwrap();
    let pending = cluster.at(0).call("GET", "sys/pending-deletions", None).await.unwrap().data();
    assert!(pending["the key k of transit/"].is_string(), "{pending}");
    assert_waits_again(&transit, began).await;
}

#[tokio::test]
async fn a_recovery_restarts_the_period() {
    let began = Instant::now();
    let (cluster, transit) = vault_with_pending_deletion().await;
    cluster.at(0).stop().await.unwrap();
    let is_overdue = || if began.elapsed() > WAIT { Ok(()) } else { Err("it is too early".to_owned()) };
    wait::until_now("the time of the deletion", 2 * WAIT, is_overdue).await.unwrap();
    let recovered = super::recover::recover(&cluster, 0, &[], "yes\n").await;
    assert!(recovered.stdout.contains("sys/pending-deletions"), "{recovered:?}");
    assert!(recovered.stdout.contains("revocations of certificates"), "{recovered:?}");

    let began = Instant::now();
    cluster.at(0).start().await.unwrap();
    cluster.unseal(cluster.at(0)).await.unwrap();
    assert_waits_again(&transit, began).await;
}
