//! Scheduled snapshots: to a directory, to an S3 store, after a change of the leader, and after
//! failures.

use crate::common::three_nodes;
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use keystead_chaos::{Cluster, Node, Process, client, ports, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const CONFIG: &str = "sys/storage/raft/snapshot-auto/config";

async fn configure_schedule(node: &Node, name: &str, body: Value) {
    let answer = node.call("POST", &format!("{CONFIG}/{name}"), Some(&body)).await.unwrap();
    assert_eq!(answer.status, 204, "{}", answer.text());
}

async fn status(node: &Node, name: &str) -> Value {
    let path = format!("sys/storage/raft/snapshot-auto/status/{name}");
    node.call("GET", &path, None).await.unwrap().ok().unwrap().data()
}

/// Waits until the status of a schedule satisfies `good`, and returns it.
async fn wait_for_status(node: &Node, name: &str, what: &str, good: impl Fn(&Value) -> bool) -> Value {
    wait::until(what, TIMEOUT, || async {
        let status = status(node, name).await;
        if good(&status) { Ok(status) } else { Err(status.to_string()) }
    })
    .await
    .unwrap()
}

/// Waits until a node has stored `due` scheduled snapshots. Each has its own time limit.
async fn wait_for_snapshots(node: &Node, due: usize) {
    let stored = || node.log().matches("a scheduled snapshot was stored").count();
    wait::for_count("scheduled snapshots", due, TIMEOUT, stored).await.unwrap();
}

fn succeeded(status: &Value) -> bool {
    status["consecutive_errors"] == 0 && status["last_snapshot_tested"] == true
}

fn snapshots(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
    paths.sort();
    paths
}

async fn assert_verifies(cluster: &Cluster, path: &Path) {
    let path = path.display().to_string();
    let mut args = vec!["operator", "raft", "snapshot", "verify", "-deep", &path];
    args.extend(cluster.shares().iter().map(String::as_str));
    let verified = cluster.cli(0).run(&args).await.unwrap();
    assert_eq!(verified.code, 0, "{}", verified.stderr);
}

#[tokio::test]
async fn the_leader_saves_scheduled_snapshots_and_removes_old_ones() {
    let backups = tempfile::tempdir().unwrap();
    let allowed = backups.path().to_path_buf();
    let line = format!("snapshot_directory = \"{}\"", allowed.display());
    let builder = three_nodes().configure(move |_, config| config.storage_lines.push(line.clone()));
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let node = cluster.at(cluster.others(leader)[0]);
    node.put("kept", &json!({ "n": 1 })).await.unwrap();
    let dir = allowed.join("daily");
    let body = json!({
        "storage_type": "local", "path_prefix": dir, "interval": "1s", "retain": 2, "test_restore": true,
    });
    configure_schedule(node, "daily", body.clone()).await;
    let shown = node.call("GET", &format!("{CONFIG}/daily"), None).await.unwrap().ok().unwrap().data();
    assert_eq!((&shown["interval"], &shown["retain"]), (&json!(1), &json!(2)), "{shown}");
    let listed = node.call("LIST", CONFIG, None).await.unwrap().ok().unwrap().data();
    assert_eq!(listed["keys"], json!(["daily"]));
    let first = wait_for_status(node, "daily", "a snapshot", succeeded).await;
    wait_for_snapshots(cluster.at(leader), 3).await;
    let files = snapshots(&dir);
    assert!(
        (1..=3).contains(&files.len()),
        "a new snapshot may exist before the oldest is removed: {files:?}"
    );
    assert_verifies(&cluster, files.last().unwrap()).await;

    // The next leader continues the schedule.
    cluster.at(leader).kill();
    let index = first["last_snapshot_index"].as_u64().unwrap();
    wait_for_status(node, "daily", "the next leader to take one", |status| {
        succeeded(status) && status["last_snapshot_index"].as_u64().unwrap() > index
    })
    .await;
    wait::until_now("the log of the new leader to mention it", TIMEOUT, || {
        let others = cluster.others(leader);
        match others.iter().any(|at| cluster.at(*at).log().contains("a scheduled snapshot was stored")) {
            true => Ok(()),
            false => Err("no log mentions it".to_owned()),
        }
    })
    .await
    .unwrap();
    let deleted = node.call("DELETE", &format!("{CONFIG}/daily"), None).await.unwrap();
    assert_eq!(deleted.status, 204);
    assert_eq!(node.call("GET", &format!("{CONFIG}/daily"), None).await.unwrap().status, 404);
}

#[tokio::test]
async fn a_failed_scheduled_snapshot_is_reported_and_retried() {
    let backups = tempfile::tempdir().unwrap();
    let allowed = backups.path().to_path_buf();
    let line = format!("snapshot_directory = \"{}\"", allowed.display());
    let builder = three_nodes().configure(move |_, config| config.storage_lines.push(line.clone()));
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let node = cluster.at(0);
    for path in ["/etc", "/", "relative", "/var/../etc"] {
        let body = json!({ "storage_type": "local", "path_prefix": path, "interval": "1s" });
        let refused = node.call("POST", &format!("{CONFIG}/x"), Some(&body)).await.unwrap();
        assert_eq!(refused.status, 400, "{path}: {}", refused.text());
    }
    let dir = allowed.join("in-the-way");
    std::fs::write(&dir, b"a file, not a directory").unwrap();
    let body = json!({ "storage_type": "local", "path_prefix": dir, "interval": "1s", "test_restore": true });
    configure_schedule(node, "x", body).await;
    let failed =
        wait_for_status(node, "x", "a failure", |status| status["consecutive_errors"].as_u64() > Some(1))
            .await;
    assert!(!failed["last_snapshot_error"].as_str().unwrap().is_empty(), "{failed}");
    let leader = cluster.at(cluster.leader().await.unwrap());
    wait::until("a warning about the failure", TIMEOUT, || async {
        let health = leader.call("GET", "sys/health", None).await.unwrap().json();
        match health["warnings"].to_string().contains("twice their interval") {
            true => Ok(()),
            false => Err(health.to_string()),
        }
    })
    .await
    .unwrap();
    std::fs::remove_file(&dir).unwrap();
    wait_for_status(node, "x", "a snapshot after the obstacle is removed", succeeded).await;
    assert!(!snapshots(&dir).is_empty());
}

#[tokio::test]
async fn scheduled_snapshots_go_to_an_s3_store() {
    let Some(python) = crate::common::venv_program("python") else { return };
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    let address = ports::free().unwrap();
    let mut command = Command::new(python);
    let port = address.port().to_string();
    command.args(["-m", "moto.server", "-H", &address.ip().to_string(), "-p", &port]).env_clear();
    let _store = Process::start("moto", command, &cluster.directory().join("moto.log")).unwrap();
    let store = client::Client::new(address, None).with_new_connections();
    let send = async |method: &str, path: &str| {
        store.send(method, path, bytes::Bytes::new(), &[]).await.map_err(|error| error.to_string())
    };
    wait::until("the store to answer", TIMEOUT, || async {
        match send("PUT", "/backups").await?.status {
            200 => Ok(()),
            other => Err(other.to_string()),
        }
    })
    .await
    .unwrap();

    let leader = cluster.leader().await.unwrap();
    let node = cluster.at(leader);
    let local = json!({ "storage_type": "local", "path_prefix": "/tmp/x", "interval": "1s" });
    let refused = node.call("POST", &format!("{CONFIG}/local"), Some(&local)).await.unwrap();
    assert!(refused.status == 400 && refused.errors().contains("snapshot_directory"), "{}", refused.text());
    let plain =
        json!({ "storage_type": "aws-s3", "interval": "1s", "aws_s3_endpoint": "http://127.0.0.1:1" });
    let refused = node.call("POST", &format!("{CONFIG}/plain"), Some(&plain)).await.unwrap();
    assert!(refused.status == 400 && refused.errors().contains("aws_s3_disable_tls"), "{}", refused.text());
    // Write enough data for an upload in several parts.
    for n in 0..40 {
        node.put(&format!("large/{n}"), &json!({ "value": "x".repeat(300 << 10) })).await.unwrap();
    }
    let mut body = json!({
        "storage_type": "aws-s3", "interval": "1s", "retain": 2, "test_restore": true, "path_prefix": "keystead/daily",
        "aws_s3_bucket": "backups", "aws_s3_region": "us-east-1", "aws_s3_endpoint": address.to_string(),
        "aws_s3_disable_tls": true, "aws_s3_force_path_style": true,
        "aws_access_key_id": "AKIDEXAMPLE", "aws_secret_access_key": "a-key-that-nobody-may-see",
    });
    // An old snapshot of another vault has a name of this schedule.
    body["file_prefix"] = "vault".into();
    let foreign = "keystead/daily/vault-1700000000000-s3.snap";
    let snapshot = include_bytes!("../../fixtures/6e1e4078/vault.snap").as_slice();
    store.send("PUT", &format!("/backups/{foreign}"), snapshot.into(), &[]).await.unwrap().ok().unwrap();
    configure_schedule(node, "s3", body.clone()).await;
    let shown = node.call("GET", &format!("{CONFIG}/s3"), None).await.unwrap().ok().unwrap();
    assert!(!shown.text().contains("nobody-may-see"), "{}", shown.text());
    let done = wait_for_status(node, "s3", "a snapshot", succeeded).await;
    assert!(
        done["last_snapshot_url"].as_str().unwrap().starts_with("s3://backups/keystead/daily/"),
        "{done}"
    );
    wait_for_snapshots(node, 4).await;
    wait::until("older ones to be removed", TIMEOUT, || async {
        let listed = send("GET", "/backups?list-type=2").await?.text();
        assert!(listed.contains(foreign), "{listed}");
        let kept = listed.matches("<Key>keystead/daily/").count() - 1;
        if (1..=3).contains(&kept) { Ok(()) } else { Err(format!("{kept} kept")) }
    })
    .await
    .unwrap();
    // Test a missing bucket.
    body["aws_s3_bucket"] = "nosuch".into();
    configure_schedule(node, "s3", body).await;
    let failed =
        wait_for_status(node, "s3", "a failure", |status| status["consecutive_errors"].as_u64() > Some(0))
            .await;
    assert!(!failed.to_string().contains("nobody-may-see"), "{failed}");
    let logs: String = cluster.nodes().iter().map(Node::log).collect();
    assert!(!logs.contains("nobody-may-see"));
}
