//! Restoring snapshots: in place, on new nodes, with old unseal keys, and atomically when a node
//! fails.

use crate::common::digests;
use crate::common::ready_cluster;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use crate::common::auto_unseal::{SealKeyFiles, wait_until_unsealed, with_seals};
use keystead_chaos::{Builder, Cluster, Errno, Faults, FileOp, Output, Rule, wait};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn snapshot(cluster: &Cluster, at: usize, args: &[&str]) -> Output {
    let args = ["operator", "raft", "snapshot"].iter().chain(args);
    cluster.cli(at).run(&args.copied().collect::<Vec<_>>()).await.unwrap()
}

async fn save(cluster: &Cluster, at: usize, name: &str) -> PathBuf {
    let path = cluster.directory().join(name);
    let saved = snapshot(cluster, at, &["save", &path.display().to_string()]).await;
    assert_eq!((saved.code, saved.stderr.as_str()), (0, ""));
    path
}

async fn restore(cluster: &Cluster, at: usize, path: &Path, more: &[&str]) -> Output {
    let path = path.display().to_string();
    let args: Vec<&str> = ["restore"].iter().chain(more).copied().chain([path.as_str()]).collect();
    snapshot(cluster, at, &args).await
}

/// Checks that the snapshot was stored on a node without a vault, which now waits for unseal keys.
fn assert_waits(output: &Output) {
    assert_eq!((output.code, output.stdout.as_str()), (0, ""), "{}", output.stderr);
    assert!(output.stderr.starts_with("The node restores the snapshot after you enter"), "{}", output.stderr);
}

/// Checks that a command printed nothing.
fn assert_silent(output: &Output) {
    assert_eq!((output.code, output.stdout.as_str(), output.stderr.as_str()), (0, "", ""));
}

fn assert_restored(output: &Output) {
    assert_eq!((output.code, output.stdout.as_str()), (0, ""), "{}", output.stderr);
    assert!(output.stderr.starts_with("Saved the previous data in "), "{}", output.stderr);
}

/// Reads the number that is stored in a secret.
async fn value(cluster: &Cluster, at: usize, path: &str) -> Option<u64> {
    let found = cluster.at(at).get(path).await.unwrap();
    found.map(|data| data["n"].as_u64().unwrap())
}

/// Creates a batch token.
/// The vault stores nothing about it, and it is not revoked with a parent token.
async fn batch_token(cluster: &Cluster) -> String {
    let body = json!({ "type": "batch", "policies": "default", "ttl": "1h", "no_parent": true });
    let made = cluster.at(0).call("PUT", "auth/token/create", Some(&body)).await.unwrap().ok().unwrap();
    made.json()["auth"]["client_token"].as_str().unwrap().to_owned()
}

/// Status of `lookup-self` with this token on each node.
async fn statuses(cluster: &Cluster, token: &str) -> Vec<u16> {
    let mut statuses = Vec::new();
    for node in cluster.nodes() {
        let answer = node.client().with_token(token).call("GET", "auth/token/lookup-self", None).await;
        statuses.push(answer.unwrap().status);
    }
    statuses
}

#[tokio::test]
async fn a_restored_snapshot_is_the_state_of_every_node() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.others(leader)[0];
    for n in 0..60 {
        cluster.at(n % 3).put(&format!("folder/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let large = json!({ "n": 7, "text": "x".repeat(700_000) });
    cluster.at(0).put("large", &large).await.unwrap();
    let batch = batch_token(&cluster).await;
    let node = cluster.at(0);
    for (path, body) in [
        ("sys/auth/people", json!({ "type": "userpass" })),
        ("auth/people/users/ana", json!({ "password": "correct" })),
    ] {
        node.call("PUT", path, Some(&body)).await.unwrap().ok().unwrap();
    }
    let log_in = async || {
        let login = json!({ "password": "correct" });
        let made = node.client().call("PUT", "auth/people/login/ana", Some(&login)).await.unwrap();
        made.ok().unwrap().json()["auth"]["client_token"].as_str().unwrap().to_owned()
    };
    let person = log_in().await;
    let path = save(&cluster, follower, "one.snap").await;
    node.call("DELETE", "sys/auth/people", None).await.unwrap().ok().unwrap();
    let prefix = "sys/leases/revoke-prefix/auth/token/create";
    cluster.at(0).call("PUT", prefix, None).await.unwrap().ok().unwrap();
    for n in 0..30 {
        cluster.at(n % 3).put(&format!("folder/{n}"), &json!({ "n": n + 1000 })).await.unwrap();
    }
    cluster.at(0).call("DELETE", "secret/metadata/folder/59", None).await.unwrap().ok().unwrap();
    cluster.at(0).put("later", &json!({ "n": 1 })).await.unwrap();

    // Unusable snapshots must not change the state.
    let bytes = std::fs::read(&path).unwrap();
    let bad = cluster.directory().join("bad.snap");
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    for (bad_bytes, why) in [
        (&flipped[..], "damaged"),
        (&bytes[..bytes.len() - 700], "damaged"),
        (&b"garbage"[..], "not a snapshot"),
    ] {
        std::fs::write(&bad, bad_bytes).unwrap();
        let refused = restore(&cluster, leader, &bad, &[]).await;
        assert!(refused.code == 2 && refused.stderr.contains("Code: 400"), "{refused:?}");
        assert!(refused.stderr.contains(why), "{refused:?}");
    }
    let stranger = cluster.cli(leader).with("VAULT_TOKEN", "hvs.nobody");
    let file = path.display().to_string();
    let refused = stranger.run(&["operator", "raft", "snapshot", "restore", &file]).await.unwrap();
    assert!(refused.code == 2 && refused.stderr.contains("Code: 403"), "{refused:?}");
    assert_eq!(value(&cluster, 0, "later").await, Some(1));

    // The follower redirects to the leader, and the command follows.
    assert_restored(&restore(&cluster, follower, &path, &[]).await);
    for at in 0..3 {
        for n in 0..60 {
            assert_eq!(value(&cluster, at, &format!("folder/{n}")).await, Some(n), "{n} on {at}");
        }
        assert_eq!(cluster.at(at).get("large").await.unwrap(), Some(large.clone()));
        assert_eq!(value(&cluster, at, "later").await, None);
        assert_eq!(cluster.at(at).list("folder").await.unwrap().len(), 60);
    }
    assert_eq!(
        statuses(&cluster, &batch).await,
        [403; 3],
        "a token that was revoked after the snapshot stays revoked"
    );
    assert_eq!(
        statuses(&cluster, &person).await,
        [403; 3],
        "tokens of a method that was disabled after the snapshot stay revoked"
    );
    assert_eq!(statuses(&cluster, &log_in().await).await, [200; 3]);
    // The restored state can be written to and restored again, and it is equal on every node.
    cluster.at(1).put("folder/0", &json!({ "n": 5 })).await.unwrap();
    assert_restored(&restore(&cluster, leader, &path, &[]).await);
    assert_eq!(value(&cluster, follower, "folder/0").await, Some(0));
    digests::assert_equal(&cluster).await;
    assert!(cluster.at(leader).log().contains("a snapshot was restored"));
}

#[tokio::test]
async fn a_snapshot_of_another_cluster_is_refused() {
    let (cluster, other) = (ready_cluster().await, ready_cluster().await);
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let foreign = save(&other, 0, "other.snap").await;
    let leader = cluster.leader().await.unwrap();
    let refused = restore(&cluster, leader, &foreign, &[]).await;
    let text = "could not verify hash file, possibly the snapshot is using a different set of unseal keys; use the snapshot-force API to bypass this check";
    assert!(refused.code == 2 && refused.stderr.contains(text), "{refused:?}");
    let forced = restore(&cluster, leader, &foreign, &["-force"]).await;
    assert!(forced.code == 2 && forced.stderr.contains("another vault"), "{forced:?}");
    assert_eq!(value(&cluster, 0, "kept").await, Some(1));

    let batch = batch_token(&cluster).await;
    assert_eq!(statuses(&cluster, &batch).await, [200; 3]);
    let own = save(&cluster, 0, "own.snap").await;
    assert_restored(&restore(&cluster, leader, &own, &["-revoke-tokens"]).await);
    for at in 0..3 {
        let denied = cluster.at(at).call("GET", "secret/data/kept", None).await.unwrap();
        assert_eq!(denied.status, 403, "on {at}");
    }
    assert_eq!(statuses(&cluster, &batch).await, [403; 3]);
}

/// Unpacks a snapshot archive, runs `script` on its members and packs it again.
fn modify_archive(archive: &Path, name: &str, script: &str) -> PathBuf {
    let (dir, to) = (tempfile::tempdir().unwrap(), archive.with_file_name(name));
    let members = "meta.json state.bin SHA256SUMS SHA256SUMS.sealed";
    let all = format!("set -eu; tar -xzf \"$1\"; {script}; tar --format=ustar -czf \"$2\" {members}");
    let done = std::process::Command::new("sh")
        .args(["-c", &all, "sh"])
        .args([archive, &to])
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    to
}

#[tokio::test]
async fn a_damaged_or_forged_snapshot_is_refused() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let good = save(&cluster, 0, "good.snap").await;
    cluster.at(0).put("kept", &json!({ "n": 2 })).await.unwrap();
    let cut = good.with_file_name("cut.snap");
    let bytes = std::fs::read(&good).unwrap();
    std::fs::write(&cut, &bytes[..bytes.len() / 2]).unwrap();
    let sums = "sha256sum meta.json state.bin > SHA256SUMS";
    let flip = "size=$(stat -c %s state.bin); head -c 32 /dev/zero | dd of=state.bin bs=1 seek=$((size / 2)) conv=notrunc status=none";
    for (path, flags, said) in [
        (&cut, &[][..], "the snapshot is damaged: the rest cannot be read"),
        (&modify_archive(&good, "flipped.snap", flip), &[], "damaged"),
        (&modify_archive(&good, "summed.snap", &format!("{flip}; {sums}")), &["-force"], "damaged"),
        // The archive is complete, but it has no valid signature of this vault.
        (
            &modify_archive(&good, "forged.snap", &format!("sed -i 's/n1/n9/' meta.json; {sums}")),
            &[],
            "no unsealed node of this vault has signed them",
        ),
    ] {
        for at in 0..3 {
            let refused = restore(&cluster, at, path, flags).await;
            assert!(refused.code == 2 && refused.stderr.contains(said), "{}: {refused:?}", path.display());
            assert_eq!(value(&cluster, at, "kept").await, Some(2), "{}", path.display());
        }
    }
    assert_restored(&restore(&cluster, 0, &modify_archive(&good, "same.snap", "true"), &[]).await);
    assert_eq!(value(&cluster, 0, "kept").await, Some(1), "a repacked but unchanged snapshot is valid");
}

#[tokio::test]
async fn a_lost_cluster_is_restored_on_new_nodes() {
    let cluster = ready_cluster().await;
    for n in 0..40 {
        cluster.at(n % 3).put(&format!("folder/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let other = ready_cluster().await;
    let path = save(&cluster, 1, "last.snap").await;
    cluster.kill_together(&[0, 1, 2]).unwrap();
    for node in cluster.nodes() {
        node.wipe().unwrap();
        node.start().await.unwrap();
    }
    let bad = cluster.directory().join("bad.snap");
    std::fs::write(&bad, &std::fs::read(&path).unwrap()[..900]).unwrap();
    let refused = restore(&cluster, 0, &bad, &[]).await;
    assert!(refused.code == 2 && refused.stderr.contains("damaged"), "{refused:?}");
    assert_eq!(cluster.at(0).seal_status().await.unwrap()["initialized"], false);

    assert_waits(&restore(&cluster, 0, &path, &[]).await);
    cluster.at(0).kill();
    cluster.at(0).start().await.unwrap();
    let status = cluster.at(0).seal_status().await.unwrap();
    assert_eq!((&status["initialized"], &status["t"], &status["n"]), (&json!(true), &json!(3), &json!(5)));
    let foreign = cluster.at(0).unseal(other.shares()).await;
    assert!(foreign.is_err(), "shares of another vault cannot unseal");
    cluster.at(0).unseal(cluster.shares()).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    for at in [1, 2] {
        let node = cluster.at(at);
        wait::until("a node to join", TIMEOUT, || async {
            cluster.unseal(node).await.map_err(|error| error.to_string())
        })
        .await
        .unwrap();
    }
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for at in 0..3 {
        for n in 0..40 {
            assert_eq!(value(&cluster, at, &format!("folder/{n}")).await, Some(n), "{n} on {at}");
        }
    }
    digests::assert_equal(&cluster).await;
    assert!(!cluster.at(0).data_dir().join("snapshots/awaiting-shares").exists());
}

/// Three nodes whose `retry_join` lists all of them, including the node itself.
/// Most real configurations look like this.
fn with_full_retry_join() -> Builder {
    crate::common::three_nodes().configure(|_, config| {
        let ca = config.retry_join[0].1.clone();
        config.retry_join.insert(0, (config.api, ca));
    })
}

/// Wipes the disks of all nodes and restarts them.
async fn wipe_all(cluster: &Cluster) {
    cluster.kill_together(&[0, 1, 2]).unwrap();
    for node in cluster.nodes() {
        node.wipe().unwrap();
        node.start().await.unwrap();
    }
}

#[tokio::test]
async fn a_snapshot_on_one_or_all_new_nodes_makes_one_cluster() {
    let cluster = Box::pin(with_full_retry_join().ready()).await.unwrap();
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let path = save(&cluster, 0, "last.snap").await;
    // Nodes that receive the snapshot, and the order in which all nodes are unsealed.
    for (sent, order) in [(&[0][..], [0, 1, 2]), (&[0, 1, 2][..], [1, 2, 0])] {
        wipe_all(&cluster).await;
        for at in sent {
            assert_waits(&restore(&cluster, *at, &path, &[]).await);
        }
        for at in order {
            cluster.at(at).unseal(cluster.shares()).await.unwrap();
        }
        cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
        for at in 0..3 {
            cluster.wait_writable(at, TIMEOUT).await.unwrap();
            assert_eq!(value(&cluster, at, "kept").await, Some(1), "{sent:?}, on {at}");
        }
        digests::assert_equal(&cluster).await;
    }
    // The node keeps the copy of the snapshot that was not restored.
    let aside = std::fs::read_dir(cluster.at(0).data_dir().join("snapshots-not-restored")).unwrap();
    assert_eq!(aside.count(), 1);
}

#[tokio::test]
async fn a_new_node_forgets_a_cluster_that_lost_its_data() {
    let cluster = Box::pin(with_full_retry_join().ready()).await.unwrap();
    let path = save(&cluster, 0, "last.snap").await;
    let wipe = async |at: usize| {
        cluster.at(at).kill();
        cluster.at(at).wipe().unwrap();
        cluster.at(at).start().await.unwrap();
    };
    let restored = || restore(&cluster, 0, &path, &[]);
    wipe(0).await;
    wait::until("the new node to find the cluster", TIMEOUT, || async {
        let status = cluster.at(0).seal_status().await.map_err(|e| e.to_string())?;
        if status["initialized"] == true { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
    let refused = restored().await;
    assert!(refused.stderr.contains("has found a cluster"), "{refused:?}");
    wipe(1).await;
    wipe(2).await;
    wait::until("the new node to accept the snapshot", TIMEOUT, || async {
        let output = restored().await;
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn new_nodes_with_auto_unseal_restore_one_cluster() {
    let keys = SealKeyFiles::new();
    let cluster =
        Box::pin(with_seals(with_full_retry_join(), keys.stanzas(&["file"])).start()).await.unwrap();
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let made = cluster.at(0).call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    let token = made["root_token"].as_str().unwrap();
    for node in cluster.nodes() {
        node.set_token(token);
    }
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    cluster.mount_kv().await.unwrap();
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let path = cluster.directory().join("last.snap");
    let args = ["operator", "raft", "snapshot", "save", &path.display().to_string()];
    assert_silent(&cluster.cli(0).with("VAULT_TOKEN", token).run(&args).await.unwrap());
    for together in [false, true] {
        wipe_all(&cluster).await;
        let restores = [0, 1, 2].map(|at| restore(&cluster, at, &path, &[]));
        if together {
            futures_util::future::join_all(restores).await;
        } else {
            for restored in restores {
                // The restore fails if the node has already found the restored cluster.
                let restored = restored.await;
                assert!(restored.code == 0 || restored.stderr.contains("can join"), "{restored:?}");
            }
        }
        cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
        for node in cluster.nodes() {
            wait_until_unsealed(node).await;
        }
        for at in 0..3 {
            cluster.wait_writable(at, TIMEOUT).await.unwrap();
            assert_eq!(value(&cluster, at, "kept").await, Some(1), "together: {together}, on {at}");
        }
    }
}

/// Writes 80 secrets of 100 KB with the same number.
async fn write_many(cluster: &Cluster, n: u64) {
    let text = "x".repeat(100_000);
    for path in 0..80 {
        let data = json!({ "n": n, "text": text });
        cluster.at(0).put(&format!("many/{path}"), &data).await.unwrap();
    }
}

/// Checks after a restore that all 80 secrets have the same number on every node, and returns it.
async fn assert_all_equal(cluster: &Cluster, restored: &Output) -> Option<u64> {
    let first = value(cluster, 0, "many/0").await;
    for at in 0..3 {
        for path in 0..80 {
            assert_eq!(value(cluster, at, &format!("many/{path}")).await, first, "{path} on {at}");
        }
    }
    assert!(restored.code != 0 || first == Some(1), "a successful restore returns the old values: {first:?}");
    first
}

#[tokio::test]
async fn a_restore_is_atomic_when_the_disk_fills_up() {
    let cluster = Box::pin(crate::common::three_nodes().configure(Faults::preload).ready()).await.unwrap();
    write_many(&cluster, 1).await;
    let path = save(&cluster, 0, "many.snap").await;
    write_many(&cluster, 2).await;
    for follower in [false, true] {
        let leader = cluster.leader().await.unwrap();
        let full = if follower { cluster.others(leader)[0] } else { leader };
        let faults = Faults::of(cluster.at(full)).unwrap();
        faults.set(&[Rule::on(&[FileOp::Write]).at("/log/").skip(3).fails(Errno::NOSPC)]).unwrap();
        let restored = restore(&cluster, leader, &path, &[]).await;
        assert!(faults.fault_count(0).unwrap() > 0, "{restored:?}");
        faults.clear().unwrap();
        for at in 0..3 {
            cluster.wait_writable(at, TIMEOUT).await.unwrap();
        }
        let found = assert_all_equal(&cluster, &restored).await;
        eprintln!("n{} was full: {} {}, now {found:?}", full + 1, restored.code, restored.stderr.trim());
        if restored.code != 0 {
            assert!(
                restored.stderr.contains("estore again") || restored.stderr.contains("free space"),
                "{restored:?}"
            );
        }
    }
    let leader = cluster.leader().await.unwrap();
    assert_restored(&restore(&cluster, leader, &path, &[]).await);
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
#[ignore = "tests/run --all: takes long"]
async fn a_restore_is_atomic_when_nodes_are_killed() {
    let cluster = Box::pin(crate::common::three_nodes().configure(Faults::preload).ready()).await.unwrap();
    write_many(&cluster, 1).await;
    let path = save(&cluster, 0, "many.snap").await;
    write_many(&cluster, 2).await;
    // Kill a node while it receives the snapshot, and just before the restored state becomes
    // current.
    let piece = || Rule::on(&[FileOp::Sync]).at("/log/").skip(2).kills();
    let flip = || Rule::on(&[FileOp::Rename]).at("/state/current").kills();
    for (moment, rule, follower) in [
        ("a piece", piece(), false),
        ("a piece", piece(), true),
        ("the new state", flip(), true),
        ("the new state", flip(), false),
    ] {
        let leader = cluster.leader().await.unwrap();
        let victim = if follower { cluster.others(leader)[0] } else { leader };
        let (node, faults) = (cluster.at(victim), Faults::of(cluster.at(victim)).unwrap());
        faults.set(&[rule]).unwrap();
        let restored = restore(&cluster, leader, &path, &[]).await;
        wait::until("the node to be killed", TIMEOUT, || async {
            if node.is_running() { Err("it is still running".to_owned()) } else { Ok(()) }
        })
        .await
        .unwrap();
        node.kill();
        faults.clear().unwrap();
        cluster.start_and_unseal(victim).await.unwrap();
        cluster.wait_writable(victim, TIMEOUT).await.unwrap();
        let found = assert_all_equal(&cluster, &restored).await;
        eprintln!("killed at {moment}: {} {}, now {found:?}", restored.code, restored.stderr.trim());
        if found == Some(1) {
            write_many(&cluster, 2).await;
        }
    }
    let leader = cluster.leader().await.unwrap();
    assert_restored(&restore(&cluster, leader, &path, &[]).await);
    assert_eq!(value(&cluster, leader, "many/79").await, Some(1));
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn simultaneous_restores_run_one_after_the_other() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let node = cluster.at(leader);
    let body = json!({ "num_uses": 2, "policies": ["default"] });
    let made = node.call("POST", "auth/token/create", Some(&body)).await.unwrap().ok().unwrap().json();
    let twice = node.client().with_token(made["auth"]["client_token"].as_str().unwrap());
    for n in 0..40 {
        node.put(&format!("folder/{n}"), &json!({ "n": n, "text": "x".repeat(50_000) })).await.unwrap();
    }
    let path = save(&cluster, leader, "one.snap").await;
    for status in [200, 200, 403] {
        assert_eq!(twice.call("GET", "auth/token/lookup-self", None).await.unwrap().status, status);
    }
    node.put("folder/0", &json!({ "n": 1000 })).await.unwrap();

    let (one, two) =
        tokio::join!(restore(&cluster, leader, &path, &[]), restore(&cluster, leader, &path, &[]));
    let refused: Vec<&Output> = [&one, &two].into_iter().filter(|output| output.code != 0).collect();
    assert!(refused.len() < 2, "{one:?} {two:?}");
    assert!(refused.iter().all(|output| output.stderr.contains("another restore is running")), "{refused:?}");
    for at in 0..3 {
        for n in 0..40 {
            assert_eq!(value(&cluster, at, &format!("folder/{n}")).await, Some(n), "{n} on {at}");
        }
        let again = cluster.at(at).client().with_token(made["auth"]["client_token"].as_str().unwrap());
        let again = again.call("GET", "auth/token/lookup-self", None).await.unwrap();
        assert_eq!(again.status, 403, "a used-up token stays invalid after a restore: {}", again.text());
    }
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn a_restore_into_a_new_node_can_be_repeated_after_a_crash() {
    let cluster = Box::pin(crate::common::one_node().ready()).await.unwrap();
    for n in 0..20 {
        cluster.at(0).put(&format!("folder/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let path = save(&cluster, 0, "one.snap").await;
    let node = cluster.at(0);
    node.kill();
    node.wipe().unwrap();
    let faults = Faults::of(node).unwrap();
    node.start().await.unwrap();
    assert_waits(&restore(&cluster, 0, &path, &[]).await);
    let data = node.data_dir().display().to_string();
    let mut killed = 0;
    for step in 0.. {
        faults.set(&[Rule::on(&[FileOp::Sync, FileOp::Rename]).at(&data).skip(step).kills()]).unwrap();
        // The last share starts the cluster. The response arrives only when no further step is
        // killed.
        if node.unseal(cluster.shares()).await.is_ok() {
            break;
        }
        killed += 1;
        node.kill();
        faults.clear().unwrap();
        node.start().await.unwrap();
        let status = node.seal_status().await.unwrap();
        assert_eq!((&status["initialized"], &status["sealed"]), (&json!(true), &json!(true)), "step {step}");
    }
    assert!(killed >= 4, "killed {killed} times");
    faults.clear().unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    for n in 0..20 {
        assert_eq!(value(&cluster, 0, &format!("folder/{n}")).await, Some(n));
    }
}

/// Runs a restore with the unseal keys that were valid when the snapshot was taken.
async fn restore_with_shares(
    cluster: &Cluster,
    at: usize,
    path: &Path,
    more: &[&str],
    shares: &[String],
) -> Output {
    let path = path.display().to_string();
    let mut args: Vec<&str> =
        ["restore", "-shares"].iter().chain(more).copied().chain([path.as_str()]).collect();
    args.extend(shares.iter().map(String::as_str));
    snapshot(cluster, at, &args).await
}

#[tokio::test]
async fn a_snapshot_from_before_a_rekey_restores_with_its_old_keys() {
    let mut cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let path = save(&cluster, leader, "old.snap").await;
    cluster.at(0).put("kept", &json!({ "n": 2 })).await.unwrap();
    let old = cluster.shares().to_vec();
    let node = cluster.at(leader);
    let numbers = json!({ "secret_shares": 5, "secret_threshold": 3 });
    let begun = node.call("PUT", "sys/rekey/init", Some(&numbers)).await.unwrap().ok().unwrap().json();
    let mut made = begun.clone();
    for share in &old {
        let body = json!({ "key": share, "nonce": begun["nonce"] });
        made = node.call("PUT", "sys/rekey/update", Some(&body)).await.unwrap().ok().unwrap().json();
    }
    let new: Vec<String> = serde_json::from_value(made["keys_base64"].clone()).unwrap();

    let refused = restore(&cluster, leader, &path, &[]).await;
    assert!(refused.code == 2 && refused.stderr.contains("-shares"), "the remedy is named: {refused:?}");
    let wrong = restore_with_shares(&cluster, leader, &path, &[], &new[..3]).await;
    assert!(wrong.code == 2 && wrong.stderr.contains("Invalid key"), "{wrong:?}");
    assert_eq!(value(&cluster, 0, "kept").await, Some(2));
    let follower = cluster.others(leader)[0];
    assert_restored(&restore_with_shares(&cluster, follower, &path, &[], &old).await);
    for at in 0..3 {
        assert_eq!(value(&cluster, at, "kept").await, Some(1), "on {at}");
    }
    // The current shares stay valid.
    cluster.at(follower).stop().await.unwrap();
    cluster.at(follower).start().await.unwrap();
    assert!(cluster.at(follower).unseal(&old).await.is_err());
    cluster.replace_shares(new);
    cluster.unseal(cluster.at(follower)).await.unwrap();
    wait::until("the node to serve it", TIMEOUT, || async {
        let found = cluster.at(follower).get("kept").await.map_err(|error| error.to_string())?;
        if found.as_ref().is_some_and(|found| found["n"] == 1) { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await
    .unwrap();
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn a_snapshot_of_another_cluster_restores_with_its_unseal_keys() {
    let (cluster, other) = (ready_cluster().await, ready_cluster().await);
    for n in 0..30 {
        other.at(n % 3).put(&format!("theirs/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let foreign = save(&other, 0, "other.snap").await;
    cluster.at(0).put("ours", &json!({ "n": 1 })).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let unforced = restore_with_shares(&cluster, leader, &foreign, &[], other.shares()).await;
    assert!(unforced.code == 2 && unforced.stderr.contains("snapshot-force"), "{unforced:?}");
    let ours = restore_with_shares(&cluster, leader, &foreign, &["-force"], cluster.shares()).await;
    assert!(ours.code == 2 && ours.stderr.contains("another vault"), "{ours:?}");

    let restored = restore_with_shares(&cluster, leader, &foreign, &["-force"], other.shares()).await;
    assert_restored(&restored);
    assert!(restored.stderr.contains("Your token is invalid now"), "{restored:?}");
    assert_eq!(statuses(&cluster, &cluster.keys().root_token).await, [403; 3]);
    for at in 0..3 {
        cluster.at(at).set_token(&other.keys().root_token);
        for n in 0..30 {
            assert_eq!(value(&cluster, at, &format!("theirs/{n}")).await, Some(n), "{n} on {at}");
        }
        assert_eq!(value(&cluster, at, "ours").await, None);
    }
    cluster.at(0).put("theirs/0", &json!({ "n": 100 })).await.unwrap();
    digests::assert_equal(&cluster).await;
}

/// A cluster with auto-unseal whose secret `which` has the number `n`, and its root token.
async fn auto_unsealed(builder: Builder, keys: &SealKeyFiles, n: u64) -> (Cluster, String) {
    let cluster = Box::pin(with_seals(builder, keys.stanzas(&["file"])).start()).await.unwrap();
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let made = cluster.at(0).call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    let token = made["root_token"].as_str().unwrap().to_owned();
    cluster.nodes().iter().for_each(|node| node.set_token(&token));
    cluster.wait_for_voters(cluster.nodes().len(), TIMEOUT).await.unwrap();
    cluster.mount_kv().await.unwrap();
    cluster.at(0).put("which", &json!({ "n": n })).await.unwrap();
    (cluster, token)
}

/// Runs `operator raft snapshot` with a token, the words of `command`, and a file.
async fn snapshot_as(cluster: &Cluster, token: &str, command: &str, path: &Path) -> Output {
    let path = path.display().to_string();
    let args = ["operator", "raft", "snapshot"].into_iter().chain(command.split(' ')).chain([path.as_str()]);
    cluster.cli(0).with("VAULT_TOKEN", token).run(&args.collect::<Vec<_>>()).await.unwrap()
}

/// Returns the first snapshot that a node of the cluster saved before a forced restore.
fn saved_by_server(cluster: &Cluster) -> PathBuf {
    let dirs = cluster.nodes().iter().map(|node| node.data_dir().join("snapshots-before-restore"));
    let files = dirs.filter_map(|dir| std::fs::read_dir(dir).ok()).flatten();
    files
        .map(|entry| entry.unwrap().path())
        .min_by_key(|path| path.file_name().map(ToOwned::to_owned))
        .unwrap()
}

/// Checks that every node accepts `token`, and has the number `n` in the secret `which`.
async fn assert_serves(cluster: &Cluster, token: &str, n: u64) {
    for (at, node) in cluster.nodes().iter().enumerate() {
        node.set_token(token);
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(value(cluster, at, "which").await, Some(n), "on {at}");
    }
}

#[tokio::test]
async fn a_forced_restore_with_the_same_seal_needs_no_keys() {
    let keys = SealKeyFiles::new();
    let (source, theirs) = auto_unsealed(crate::common::one_node(), &keys, 1).await;
    let path = source.directory().join("a.snap");
    assert_silent(&snapshot_as(&source, &theirs, "save", &path).await);
    let (stranger, token) = auto_unsealed(crate::common::one_node(), &SealKeyFiles::new(), 3).await;
    let refused = snapshot_as(&stranger, &token, "restore -force", &path).await;
    assert!(refused.code == 2 && refused.stderr.contains("no seal of this node"), "{refused:?}");
    assert_serves(&stranger, &token, 3).await;

    for builder in [crate::common::one_node(), crate::common::three_nodes()] {
        let (spare, ours) = auto_unsealed(builder, &keys, 2).await;
        let batch = batch_token(&spare).await;
        // The second restore is that of a spare cluster that is refreshed on a schedule.
        for token in [&ours, &theirs] {
            assert_restored(&snapshot_as(&spare, token, "restore -force", &path).await);
            assert_serves(&spare, &theirs, 1).await;
        }
        for token in [&ours, &batch] {
            assert!(statuses(&spare, token).await.iter().all(|status| *status == 403));
        }
        assert!(statuses(&spare, &batch_token(&spare).await).await.iter().all(|status| *status == 200));
        spare.at(0).kill();
        spare.at(0).start().await.unwrap();
        assert_serves(&spare, &theirs, 1).await;

        let previous = saved_by_server(&spare);
        let unforced = snapshot_as(&spare, &theirs, "restore", &previous).await;
        assert!(unforced.code == 2 && unforced.stderr.contains("snapshot-force"), "{unforced:?}");
        assert_restored(&snapshot_as(&spare, &theirs, "restore -force", &previous).await);
        assert_serves(&spare, &ours, 2).await;
    }
}

#[tokio::test]
async fn a_single_node_opens_with_the_keys_of_a_forced_snapshot() {
    let one_node = || Box::pin(crate::common::one_node().ready());
    let (source, spare) = (one_node().await.unwrap(), one_node().await.unwrap());
    source.at(0).put("which", &json!({ "n": 1 })).await.unwrap();
    spare.at(0).put("which", &json!({ "n": 2 })).await.unwrap();
    let (path, node) = (save(&source, 0, "a.snap").await, spare.at(0));
    let restart = async || {
        node.kill();
        node.start().await.unwrap();
    };

    // A forged snapshot is detected only with its keys. The previous data must still be there then.
    let forgery = "sed -i 's/n1/n9/' meta.json; sha256sum meta.json state.bin > SHA256SUMS";
    assert_restored(&restore(&spare, 0, &modify_archive(&path, "forged.snap", forgery), &["-force"]).await);
    assert!(node.unseal(source.shares()).await.is_err());
    assert_eq!(restore(&spare, 0, &path, &[]).await.code, 2);
    restart().await;
    node.unseal(spare.shares()).await.unwrap();
    assert_serves(&spare, &spare.keys().root_token, 2).await;

    assert_restored(&restore(&spare, 0, &path, &["-force"]).await);
    assert_eq!(node.seal_status().await.unwrap()["sealed"], true);
    assert!(node.unseal(spare.shares()).await.is_err());
    node.unseal(source.shares()).await.unwrap();
    assert_serves(&spare, &source.keys().root_token, 1).await;

    // The way back, with a restart before the keys are entered.
    let token = &source.keys().root_token;
    assert_restored(&snapshot_as(&spare, token, "restore -force", &saved_by_server(&spare)).await);
    for _ in 0..2 {
        restart().await;
        node.unseal(spare.shares()).await.unwrap();
        assert_serves(&spare, &spare.keys().root_token, 2).await;
    }
}
