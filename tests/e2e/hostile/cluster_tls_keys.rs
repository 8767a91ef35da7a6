//! Rotation of the keys and the CA of the cluster port during writes and node failures. A stolen
//! former key must be refused.

use crate::common::ready_cluster;
use std::{path::PathBuf, time::Duration};

use keystead_chaos::{Cluster, Load, load::WriteOutcome, wait};
use keystead_raft::test_support::{Channel, Refusal};
use serde_json::{Value, json};

use super::attacker::Attacker;

const TIMEOUT: Duration = Duration::from_secs(40);

/// Response of `sys/storage/raft/keys` from the first running node that answers.
async fn keys(cluster: &Cluster) -> Result<Value, String> {
    let mut last = String::new();
    for node in cluster.nodes().iter().filter(|node| node.is_running()) {
        match node.call("GET", "sys/storage/raft/keys", None).await.and_then(|answer| answer.ok()) {
            Ok(answer) => return Ok(answer.data()),
            Err(error) => last = error.to_string(),
        }
    }
    Err(last)
}

fn fingerprints(keys: &Value) -> Vec<&str> {
    keys["servers"].as_array().unwrap().iter().map(|server| server["fingerprint"].as_str().unwrap()).collect()
}

/// Waits until no member uses a key of `former` and the rotation is complete.
async fn wait_until_replaced(cluster: &Cluster, former: &Value) -> Value {
    wait::until("every key to be replaced", TIMEOUT, || async {
        let now = keys(cluster).await?;
        let current = now["servers"].as_array().unwrap().iter().all(|server| server["state"] == "current");
        let kept = fingerprints(&now).iter().any(|key| fingerprints(former).contains(key));
        let one_ca = now["authorities"].as_array().unwrap().len() == 1;
        if current && one_ca && !kept { Ok(now) } else { Err(now.to_string()) }
    })
    .await
    .unwrap()
}

async fn rotate(cluster: &Cluster, ca: bool) {
    let body = json!({ "ca": ca });
    cluster.at(0).call("PUT", "sys/storage/raft/keys/rotate", Some(&body)).await.unwrap().ok().unwrap();
}

/// Copies the identity file of a running node, which contains its key.
fn steal(cluster: &Cluster, at: usize, name: &str) -> Attacker {
    let copy: PathBuf = cluster.directory().join(name);
    std::fs::create_dir(&copy).unwrap();
    std::fs::copy(cluster.at(at).data_dir().join("identity"), copy.join("identity")).unwrap();
    Attacker::with_stolen(&copy, &cluster.at(at).config())
}

fn load(cluster: &Cluster) -> Load {
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    Load::start(&clients, 2, Duration::from_millis(20))
}

#[tokio::test]
async fn cluster_keys_rotate_during_kills_and_old_keys_are_refused() {
    let cluster = ready_cluster().await;
    let first = keys(&cluster).await.unwrap();
    let thief = steal(&cluster, 0, "stolen");
    let calm = load(&cluster);
    rotate(&cluster, false).await;
    let second = wait_until_replaced(&cluster, &first).await;
    let calm = calm.stop().await;
    assert_eq!(
        calm.count(WriteOutcome::Unknown) + calm.count(WriteOutcome::Refused),
        0,
        "{:?}",
        calm.refusals
    );
    assert_eq!(first["authorities"][0]["fingerprint"], second["authorities"][0]["fingerprint"]);
    for at in [1, 2] {
        // The leader already refuses the former key. The other nodes learn of the change a moment
        // later.
        wait::until("the former key to be refused", TIMEOUT, || async {
            let refused = thief.open(cluster.at(at).config().cluster, Channel::Control).await.err();
            if refused == Some(Refusal::KeyNotPinned) { Ok(()) } else { Err(format!("by {at}: {refused:?}")) }
        })
        .await
        .unwrap();
    }

    // Delete the first load's data, because the next load checks the same paths.
    cluster.at(0).call("DELETE", "sys/mounts/secret", None).await.unwrap().ok().unwrap();
    cluster.mount_kv().await.unwrap();
    let thief = steal(&cluster, 0, "stolen-again");
    let rough = load(&cluster);
    rotate(&cluster, true).await;
    let leader = cluster.leader().await.unwrap();
    let member = cluster.others(leader)[0];
    // Kill one member whose new key no other node has yet, and the leader while others change their
    // keys.
    for victim in [member, leader] {
        wait::until("a key to be pinned", TIMEOUT, || async {
            let now = keys(&cluster).await?;
            let servers = now["servers"].as_array().unwrap();
            let begun =
                servers.iter().any(|server| server["next_fingerprint"] != "" || server["state"] == "current");
            if begun { Ok(()) } else { Err(now.to_string()) }
        })
        .await
        .unwrap();
        cluster.at(victim).kill();
        cluster.wait_writable(cluster.others(victim)[0], TIMEOUT).await.unwrap();
        cluster.start_and_unseal(victim).await.unwrap();
    }
    let third = wait_until_replaced(&cluster, &second).await;
    assert_ne!(third["authorities"][0]["fingerprint"], second["authorities"][0]["fingerprint"]);
    let rough = rough.stop().await;
    assert!(rough.count(WriteOutcome::Acknowledged) > 0);
    Box::pin(rough.check(&cluster, &[0, 1, 2])).await.unwrap();
    for at in [1, 2] {
        assert!(thief.connect(cluster.at(at).config().cluster).await.is_err(), "{at} must refuse the old CA");
    }
    // After a full restart the nodes find each other with the keys on their disks.
    cluster.kill_together(&[0, 1, 2]).unwrap();
    cluster.start_and_unseal_together(&[0, 1, 2]).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_node_can_join_during_a_ca_rotation() {
    let cluster = ready_cluster().await;
    let mut newcomers = Vec::new();
    // The rotation starts once before the node joins and once right after it.
    for (name, begins_first) in [("n4", true), ("n5", false)] {
        let former = keys(&cluster).await.unwrap();
        let newcomer = cluster.node(cluster.new_node_config(name).unwrap());
        newcomer.start().await.unwrap();
        if begins_first {
            rotate(&cluster, true).await;
            cluster.unseal(&newcomer).await.unwrap();
        } else {
            cluster.unseal(&newcomer).await.unwrap();
            rotate(&cluster, true).await;
        }
        let members = former["servers"].as_array().unwrap().len() + 1;
        let present = wait::until("the new member to have a new key", TIMEOUT, || async {
            let present = wait_until_replaced(&cluster, &former).await;
            let known = present["servers"].as_array().unwrap().len();
            if known == members { Ok(present) } else { Err(present.to_string()) }
        })
        .await
        .unwrap();
        assert_ne!(former["authorities"][0]["fingerprint"], present["authorities"][0]["fingerprint"]);
        // After a restart the node finds the cluster with the keys on its disk.
        newcomer.kill();
        newcomer.start().await.unwrap();
        cluster.unseal(&newcomer).await.unwrap();
        let (path, secret) = (format!("by-{name}"), json!({ "v": name }));
        wait::until("the new node to serve", TIMEOUT, || newcomer.put(&path, &secret)).await.unwrap();
        assert_eq!(cluster.at(0).get(&path).await.unwrap().unwrap()["v"], name);
        // Keep the node running, because the next rotation waits for all members.
        newcomers.push(newcomer);
    }
}
