//! Saving snapshots under load, and inspecting and verifying them.

use crate::common::ready_cluster;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use keystead_chaos::{Client, Cluster, Node, Output, load, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(20);

async fn snapshot(cluster: &Cluster, at: usize, args: &[&str]) -> Output {
    let args = ["operator", "raft", "snapshot"].iter().chain(args);
    cluster.cli(at).run(&args.copied().collect::<Vec<_>>()).await.unwrap()
}

async fn save(cluster: &Cluster, at: usize, name: &str) -> PathBuf {
    let path = cluster.directory().join(name);
    let saved = snapshot(cluster, at, &["save", &path.display().to_string()]).await;
    assert_eq!((saved.code, saved.stdout.as_str(), saved.stderr.as_str()), (0, "", ""));
    path
}

/// Verifies all encrypted values of a snapshot with key shares.
async fn verify_deep(cluster: &Cluster, path: &Path, shares: &[String]) -> Output {
    let path = path.display().to_string();
    let mut args = vec!["verify", "-deep", "-format=json", &path];
    args.extend(shares.iter().map(String::as_str));
    snapshot(cluster, 0, &args).await
}

#[tokio::test]
async fn every_node_saves_complete_snapshots_under_load() {
    let cluster = ready_cluster().await;
    for n in 0..40 {
        cluster.at(n % 3).put(&format!("folder/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let clients: Vec<Client> = cluster.nodes().iter().map(Node::client).collect();
    let load = load::Load::start(&clients, 3, Duration::from_millis(1));
    let mut paths = Vec::new();
    for at in 0..3 {
        // The snapshot must contain this acknowledged write, whichever node saves it.
        cluster.at((at + 1) % 3).put("last", &json!({ "at": at })).await.unwrap();
        paths.push(save(&cluster, at, &format!("{at}.snap")).await);
    }
    let history = load.stop().await;
    assert_eq!(history.count(load::WriteOutcome::Refused), 0, "{:?}", history.refusals);
    history.check(&cluster, &[0, 1, 2]).await.unwrap();
    // The snapshot after a key rotation also contains the data that the vault stores for itself.
    cluster.at(0).call("PUT", "sys/rotate", None).await.unwrap().ok().unwrap();
    paths[0] = save(&cluster, 0, "rotated.snap").await;
    for (at, path) in paths.iter().enumerate() {
        use std::os::unix::fs::PermissionsExt as _;
        assert_eq!(std::fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
        let shown = snapshot(&cluster, at, &["inspect", "-format=json", &path.display().to_string()]).await;
        let shown: Value = serde_json::from_str(&shown.stdout).unwrap();
        assert_eq!(shown["node_id"], cluster.at(at).name());
        let whole = snapshot(&cluster, at, &["verify", &path.display().to_string()]).await;
        assert!(whole.code == 0 && whole.stderr.contains("-deep"), "{whole:?}");
        let opened = verify_deep(&cluster, path, cluster.shares()).await;
        assert_eq!(opened.code, 0, "{}", opened.stderr);
        let opened: Value = serde_json::from_str(&opened.stdout).unwrap();
        assert!(opened["authentic"] == true && opened["secret_versions"].as_u64().unwrap() > 40, "{opened}");
        assert_eq!(opened["digest"], shown["digest"]);
    }
    assert!(cluster.at(0).log().contains("a snapshot was taken"));
}

#[tokio::test]
async fn simultaneous_snapshots_of_a_node_wait_for_each_other() {
    let cluster = ready_cluster().await;
    tokio::join!(save(&cluster, 0, "a"), save(&cluster, 0, "b"), save(&cluster, 0, "c"));
}

#[tokio::test]
async fn a_snapshot_needs_the_unseal_keys_of_its_time() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let path = save(&cluster, 0, "one.snap").await;
    let other = ready_cluster().await;
    let foreign = verify_deep(&cluster, &path, other.shares()).await;
    assert!(foreign.code == 2 && foreign.stderr.contains("another vault"), "{foreign:?}");
    let few = verify_deep(&cluster, &path, &cluster.shares()[..2]).await;
    assert!(few.code == 1 && few.stderr.contains("2 of 3 required keys"), "{few:?}");
    let file = path.display().to_string();
    let args = ["operator", "raft", "snapshot", "verify", "-deep", &file, "-"];
    let shares = cluster.shares().join("\n");
    let stdin = cluster.cli(0).run_with(&args, shares.as_bytes()).await.unwrap();
    assert!(stdin.code == 0 && stdin.stdout.contains("Secret Versions"), "{stdin:?}");
    for share in cluster.shares() {
        assert!(!few.stderr.contains(share.as_str()) && !stdin.stdout.contains(share.as_str()));
    }
}

#[tokio::test]
async fn a_refused_snapshot_leaves_no_file() {
    let cluster = ready_cluster().await;
    let path = cluster.directory().join("none.snap");
    let file = path.display().to_string();
    let stranger = cluster.cli(0).with("VAULT_TOKEN", "hvs.nobody");
    let refused = stranger.run(&["operator", "raft", "snapshot", "save", &file]).await.unwrap();
    assert!(refused.code == 2 && refused.stderr.contains("Code: 403"), "{refused:?}");
    let nowhere = snapshot(&cluster, 0, &["save", "/nowhere/at/all"]).await;
    assert_eq!(nowhere.code, 2, "{nowhere:?}");
    let arguments = snapshot(&cluster, 0, &["save"]).await;
    assert!(arguments.code == 1 && arguments.stderr.contains("expected 1, got 0"), "{arguments:?}");
    cluster.at(1).kill();
    cluster.at(1).start().await.unwrap();
    let sealed = snapshot(&cluster, 1, &["save", &file]).await;
    assert!(sealed.code == 2 && sealed.stderr.contains("sealed"), "{sealed:?}");
    let left: Vec<_> =
        std::fs::read_dir(cluster.directory()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(!left.iter().any(|name| name.to_string_lossy().contains("none.snap")), "{left:?}");
    for missing in ["inspect", "verify"] {
        let missing = snapshot(&cluster, 0, &[missing, &file]).await;
        assert!(missing.code == 2 && missing.stderr.contains("No such file"), "{missing:?}");
    }
}

#[tokio::test]
async fn a_broken_connection_does_not_block_the_next_client() {
    let cluster = ready_cluster().await;
    for n in 0..64 {
        let value = "x".repeat(256 << 10);
        cluster.at(0).put(&format!("large/{n}"), &json!({ "value": value })).await.unwrap();
    }
    let node = cluster.at(0);
    let mut stream = {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let connector = tokio_rustls::TlsConnector::from(node.tls().unwrap());
        let tcp = tokio::net::TcpStream::connect(node.api()).await.unwrap();
        let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
        let mut stream = connector.connect(name, tcp).await.unwrap();
        let head = format!(
            "GET /v1/sys/storage/raft/snapshot HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {}\r\n\r\n",
            cluster.keys().root_token
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut first = [0; 4096];
        let read = stream.read(&mut first).await.unwrap();
        let head = String::from_utf8_lossy(&first[..read]).to_lowercase();
        assert!(head.contains("200 ok") && head.contains("application/gzip"), "{head}");
        assert!(head.contains("content-disposition: attachment"), "{head}");
        stream
    };
    let busy = node.call("GET", "sys/storage/raft/snapshot", None).await.unwrap();
    assert_eq!(busy.status, 503, "one snapshot at a time: {}", busy.text());
    tokio::io::AsyncWriteExt::shutdown(&mut stream).await.ok();
    drop(stream);
    let next = cluster.directory().join("next.snap").display().to_string();
    wait::until("the interrupted snapshot to be released", TIMEOUT, || async {
        let saved = snapshot(&cluster, 0, &["save", &next]).await;
        if saved.code == 0 { Ok(()) } else { Err(saved.stderr) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn saving_a_snapshot_destroys_no_keys_and_no_other_vault() {
    let one_node = || Box::pin(crate::common::one_node().ready());
    let (cluster, other) = (one_node().await.unwrap(), one_node().await.unwrap());
    let keys = cluster.directory().join("keys.json");
    std::fs::write(&keys, "{}").unwrap();
    let refused = snapshot(&cluster, 0, &["save", &keys.display().to_string()]).await;
    assert!(refused.code == 2 && refused.stderr.contains("is not a snapshot"), "{refused:?}");
    assert_eq!(std::fs::read(&keys).unwrap(), b"{}");

    save(&cluster, 0, "daily.snap").await;
    let path = save(&cluster, 0, "daily.snap").await;
    let last = std::fs::read(&path).unwrap();
    let saved = snapshot(&other, 0, &["save", &path.display().to_string()]).await;
    let kept = saved.stderr.trim().trim_end_matches('.').rsplit(' ').next().unwrap();
    assert_eq!((saved.code, std::fs::read(kept).unwrap()), (0, last));
}
