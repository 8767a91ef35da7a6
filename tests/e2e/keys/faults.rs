//! Keys while leaders die, the network splits, and snapshots are restored.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use futures_util::future::join_all;
use keystead_chaos::{Client, Clock, Cluster, Faults, Node, wait};
use serde_json::{Value, json};

use crate::common::{
    auto_unseal::TIMEOUT,
    one_node, ready_cluster, test_size, three_nodes,
    transit::{Transit, encode},
};

/// Repeats a POST until it succeeds, and returns the data of the response.
async fn post_until_done(client: &Client, path: &str, body: Value) -> Value {
    let attempt = || async {
        let response = client.call("POST", &format!("transit/{path}"), Some(&body)).await?;
        assert!(![400, 404].contains(&response.status), "{path}: {}", response.text());
        response.ok()
    };
    wait::until(path, TIMEOUT, attempt).await.unwrap().data()
}

/// Checks that every node decrypts these pairs of ciphertext and plaintext with the key `k`.
async fn assert_all_decrypt(cluster: &Cluster, pairs: &[(Value, Value)]) {
    for node in cluster.nodes() {
        for pairs in pairs.chunks(500) {
            let batch: Vec<_> =
                pairs.iter().map(|(ciphertext, _)| json!({ "ciphertext": ciphertext })).collect();
            let data = post_until_done(&node.client(), "decrypt/k", json!({ "batch_input": batch })).await;
            for (at, (ciphertext, plaintext)) in pairs.iter().enumerate() {
                assert_eq!(&data["batch_results"][at]["plaintext"], plaintext, "{ciphertext}");
            }
        }
    }
}

#[tokio::test]
async fn ciphertexts_survive_leaders_that_die_during_rotations() {
    let cluster = ready_cluster().await;
    Transit::mount(&cluster).await.post("keys/k", Value::Null).await;
    let (done, newest_used, received) = (Cell::new(false), Cell::new(0), RefCell::new(Vec::new()));
    let rotate = async |node: &Node| {
        while !done.get() {
            post_until_done(&node.client(), "keys/k/rotate", json!({})).await;
        }
    };
    let encrypt = async |node: &Node| {
        while !done.get() {
            let data = post_until_done(&node.client(), "datakey/plaintext/k", json!({})).await;
            newest_used.set(newest_used.get().max(data["key_version"].as_u64().unwrap()));
            received.borrow_mut().push((data["ciphertext"].clone(), data["plaintext"].clone()));
        }
    };
    let kill = async {
        for _ in 0..test_size(4, 10, 100) {
            let due = newest_used.get() + 5;
            let used = || if newest_used.get() >= due { Ok(()) } else { Err(newest_used.get().to_string()) };
            wait::until_now("new key versions to be used", TIMEOUT, used).await.unwrap();
            let leader = cluster.leader().await.unwrap();
            cluster.at(leader).kill();
            Box::pin(cluster.start_and_unseal(leader)).await.unwrap();
        }
        done.set(true);
    };
    let nodes = || cluster.nodes().iter();
    tokio::join!(join_all(nodes().map(rotate)), join_all(nodes().map(encrypt)), Box::pin(kill));
    // All nodes restart, so that the keys come from their disks.
    cluster.kill_together(&[0, 1, 2]).unwrap();
    Box::pin(cluster.start_and_unseal_together(&[0, 1, 2])).await.unwrap();
    assert_all_decrypt(&cluster, &received.take()).await;
}

#[tokio::test]
async fn an_isolated_leader_does_not_use_an_uncommitted_version() {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    let transit = Transit::mount(&cluster).await;
    let (plaintext, mut received) = (Value::from(encode("text")), Vec::new());
    received.push((transit.encrypt("k", "text").await.into(), plaintext.clone()));
    let leader = cluster.leader().await.unwrap();
    let isolated = cluster.at(leader).client().with_timeout(Duration::from_secs(1));
    cluster.net().isolate(leader);
    // The leader serves reads until its lease ends. Meanwhile its log has the rotation.
    let (rotation, ()) = tokio::join!(isolated.call("POST", "transit/keys/k/rotate", None), async {
        let body = json!({ "plaintext": plaintext });
        while let Ok(response) =
            isolated.call("POST", "transit/encrypt/k", Some(&body)).await.and_then(|r| r.ok())
        {
            assert_eq!(response.data()["key_version"], 1);
            received.push((response.data()["ciphertext"].take(), plaintext.clone()));
        }
    });
    assert!(rotation.and_then(|response| response.ok()).is_err());
    let majority = cluster.at(cluster.others(leader)[0]);
    post_until_done(&majority.client(), "keys/k/rotate", json!({})).await;
    received.push((Transit::on(majority).encrypt("k", "text").await.into(), plaintext));
    cluster.net().heal();
    assert_all_decrypt(&cluster, &received).await;
}

/// Waits until the metadata of a key satisfy `good`. They are `null` if the key does not exist.
async fn wait_for_key(node: &Node, name: &str, good: impl Fn(&Value) -> bool) {
    wait::until(&format!("the task of the key {name}"), TIMEOUT, || async {
        let response = node.call("GET", &format!("transit/keys/{name}/metadata"), None).await?;
        let is_good = [200, 404].contains(&response.status) && good(&response.data());
        if is_good { Ok(()) } else { Err(response.to_error()) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn deletion_and_rotation_run_on_a_later_leader() {
    let cluster = Box::pin(three_nodes().configure(Faults::preload).ready()).await.unwrap();
    let transit = Transit::mount(&cluster).await;
    for (name, period) in [("hourly", "1h"), ("daily", "24h"), ("disabled", "1h")] {
        transit.post(&format!("keys/{name}"), json!({ "auto_rotate_period": period })).await;
    }
    transit.post("keys/disabled/disable", Value::Null).await;
    let ciphertext = transit.encrypt("hourly", "text").await;
    for (name, after) in [("later", "24h"), ("cancelled", "1h"), ("due", "1h"), ("soon", "1s")] {
        transit.post(&format!("keys/{name}"), json!({ "deletion_allowed": true })).await;
        transit.delete(&format!("keys/{name}/scheduled?after={after}")).await;
    }
    transit.post("keys/cancelled/cancel-deletion", Value::Null).await;
    let leader = cluster.leader().await.unwrap();
    cluster.at(leader).kill();
    let others = cluster.others(leader);
    let survivor = cluster.at(others[0]);
    wait_for_key(survivor, "soon", Value::is_null).await;

    // Cluster time jumps only after all nodes were down.
    for node in cluster.nodes() {
        node.kill();
        Faults::of(node).unwrap().set_ahead(Clock::Realtime, 3 * 3_600_000).unwrap();
    }
    Box::pin(cluster.start_and_unseal_together(&others)).await.unwrap();
    wait_for_key(survivor, "due", Value::is_null).await;
    wait_for_key(survivor, "hourly", |key| key["latest_version"] == 2).await;
    let transit = Transit::on(survivor);
    assert_eq!(transit.decrypt("hourly", &ciphertext).await, "text");
    for (name, state) in [
        ("daily", "enabled"),
        ("disabled", "disabled"),
        ("cancelled", "disabled"),
        ("later", "pending-deletion"),
    ] {
        let key = transit.get(&format!("keys/{name}/metadata")).await;
        assert_eq!((&key["state"], &key["latest_version"]), (&json!(state), &json!(1)), "{name}");
    }
    // A key catches up on its rotation when it is enabled again.
    transit.post("keys/disabled/enable", Value::Null).await;
    wait_for_key(survivor, "disabled", |key| key["latest_version"] == 2).await;
    assert_eq!(
        transit.get("keys/hourly").await["latest_version"],
        2,
        "three missed periods cause one rotation"
    );
}

#[tokio::test]
async fn a_restore_warns_about_newer_key_versions() {
    const RESTORE: [&str; 5] = ["operator", "raft", "snapshot", "restore", "old.snap"];
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let transit = Transit::mount(&cluster).await;
    let rules = r#"path "sys/storage/raft/snapshot" { capabilities = ["read", "update"] }"#;
    let (cli, limited) = (cluster.cli(0), transit.token("snapshots", rules).await);
    let old = transit.encrypt("k", "text").await;
    assert_eq!(cli.run(&["operator", "raft", "snapshot", "save", "old.snap"]).await.unwrap().code, 0);
    transit.post("keys/k/rotate", Value::Null).await;
    let lost = json!({ "ciphertext": transit.encrypt("k", "text").await });

    for (cli, place) in [(cli.clone(), "transit/"), (cli.with("VAULT_TOKEN", limited), "any transit mount")] {
        let output = cli.run(&RESTORE).await.unwrap();
        let warning = format!("key versions in {place} that are not in the snapshot are lost");
        assert!(output.code == 0 && output.stderr.replace('\n', " ").contains(&warning), "{output:?}");
    }
    assert_eq!(transit.decrypt("k", &old).await, "text");
    transit.assert_refused("decrypt/k", lost.clone(), "version is too new").await;
    // The number is used again, and the cache must not have the lost version under it.
    transit.post("keys/k/rotate", Value::Null).await;
    transit.assert_refused("decrypt/k", lost, "message authentication failed").await;
}
