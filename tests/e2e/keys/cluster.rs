//! Keys on a healthy cluster: which node does the work, and when all nodes see a change.

use futures_util::future::join_all;
use keystead_chaos::{Cluster, Node};
use serde_json::{Value, json};

use crate::common::{
    ready_cluster, test_size,
    transit::{Transit, encode},
};

fn on_all_nodes(cluster: &Cluster) -> Vec<Transit> {
    cluster.nodes().iter().map(Transit::on).collect()
}

/// The sum of a node's metric over all labels.
async fn metric(node: &Node, name: &str) -> u64 {
    let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    let lines = metrics.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[tokio::test]
async fn every_node_uses_keys_without_a_log_entry() {
    const ROUNDS: u64 = 10;
    const OPERATIONS: u64 = 11;
    let cluster = ready_cluster().await;
    let transit = Transit::mount(&cluster).await;
    for (name, key_type) in [("aes", "aes256-gcm96"), ("ed", "ed25519"), ("rsa", "rsa-2048")] {
        transit.post(&format!("keys/{name}"), json!({ "type": key_type })).await;
    }
    let leader = cluster.at(cluster.leader().await.unwrap());
    let log_index = async || {
        leader.call("GET", "sys/leader", None).await.unwrap().json()["raft_applied_index"].as_u64().unwrap()
    };
    let (first_index, input) = (log_index().await, encode("text"));
    for node in cluster.nodes() {
        let transit = Transit::on(node);
        for _ in 0..ROUNDS {
            for key in ["aes", "rsa"] {
                assert_eq!(transit.decrypt(key, &transit.encrypt(key, "text").await).await, "text");
            }
            transit.post("datakey/plaintext/aes", Value::Null).await;
            for (operation, key, field) in
                [("sign", "ed", "signature"), ("sign", "rsa", "signature"), ("hmac", "aes", "hmac")]
            {
                let made = transit.post(&format!("{operation}/{key}"), json!({ "input": input })).await;
                let body = json!({ "input": input, field: made[field] });
                assert_eq!(transit.post(&format!("verify/{key}"), body).await["valid"], true);
            }
        }
        // A forwarded operation would count on the leader.
        let counted = metric(node, "keystead_transit_operations_total").await;
        assert_eq!(counted, ROUNDS * OPERATIONS, "on {}", node.name());
    }
    // The leader's background work writes a few entries.
    let entries = log_index().await - first_index;
    assert!(entries < ROUNDS, "{entries} log entries");
}

/// Each node has the key in its cache before it changes (COSMIAN-2026-008).
#[tokio::test]
async fn every_node_refuses_a_key_right_after_the_change() {
    let cluster = ready_cluster().await;
    Transit::mount(&cluster).await;
    let nodes = on_all_nodes(&cluster);
    let all_refuse = async |path: &str, body: &Value, reason: &str| {
        join_all(nodes.iter().map(|node| node.assert_refused(path, body.clone(), reason))).await;
    };
    let all_decrypt = async |ciphertext: &str| {
        assert_eq!(join_all(nodes.iter().map(|node| node.decrypt("alias", ciphertext))).await, ["text"; 3]);
    };
    let mut destroyed = None;
    for admin in nodes.iter().cycle().take(test_size(6, 12, 300)) {
        admin.post("keys/k", json!({ "deletion_allowed": true, "aliases": ["alias"] })).await;
        if let Some(old) = &destroyed {
            all_refuse("decrypt/k", old, "message authentication failed").await;
        }
        let ciphertext = admin.encrypt("k", "text").await;
        let body = json!({ "ciphertext": ciphertext });
        all_decrypt(&ciphertext).await;

        admin.post("keys/k/disable", Value::Null).await;
        all_refuse("decrypt/k", &body, "disabled").await;
        all_refuse("rewrap/alias", &body, "disabled").await;
        all_refuse("encrypt/k", &json!({ "plaintext": "" }), "disabled").await;
        all_refuse("datakey/wrapped/k", &json!({}), "disabled").await;
        all_refuse("hmac/k", &json!({ "input": "YQ==" }), "disabled").await;
        admin.post("keys/k/enable", Value::Null).await;
        all_decrypt(&ciphertext).await;

        admin.delete("keys/k/scheduled").await;
        all_refuse("decrypt/k", &body, "deletion").await;
        admin.post("keys/k/cancel-deletion", Value::Null).await;
        all_refuse("decrypt/k", &body, "disabled").await;
        admin.post("keys/k/enable", Value::Null).await;
        all_decrypt(&ciphertext).await;

        admin.delete("keys/k").await;
        all_refuse("decrypt/k", &body, "not found").await;
        all_refuse("decrypt/alias", &body, "not found").await;
        destroyed = Some(body);
    }
}

/// See vault#442.
#[tokio::test]
async fn concurrent_first_encryptions_create_one_key() {
    let cluster = ready_cluster().await;
    let transit = Transit::mount(&cluster).await;
    let nodes = on_all_nodes(&cluster);
    for key in ["a", "b", "c"] {
        for ciphertext in join_all(nodes.iter().cycle().take(32).map(|node| node.encrypt(key, "text"))).await
        {
            assert_eq!(transit.decrypt(key, &ciphertext).await, "text");
        }
        assert_eq!(transit.get(&format!("keys/{key}")).await["latest_version"], 1);
    }
}

/// If each request generated a key of its own, the last ones would wait too long and fail.
#[tokio::test]
async fn concurrent_requests_generate_one_rsa_key() {
    let cluster = ready_cluster().await;
    Transit::mount(&cluster).await;
    let nodes = on_all_nodes(&cluster);
    let clients = || nodes.iter().cycle().take(96);
    for keys in [
        join_all(clients().map(|node| node.get("wrapping_key"))).await,
        join_all(clients().map(|node| node.post("keys/k", json!({ "type": "rsa-4096" })))).await,
    ] {
        assert!(keys.iter().all(|key| *key == keys[0]));
    }
}

/// The test compares two durations, so that other load on the machine does not matter.
#[tokio::test]
async fn rsa_delays_neither_logins_nor_encryptions() {
    let cluster = ready_cluster().await;
    Transit::mount(&cluster).await;
    let leader = cluster.leader().await.unwrap();
    let (node, password) = (cluster.at(leader), json!({ "password": "p" }));
    let transit = Transit::on(node);
    node.call("POST", "sys/auth/userpass", Some(&json!({ "type": "userpass" }))).await.unwrap().ok().unwrap();
    node.call("POST", "auth/userpass/users/ann", Some(&password)).await.unwrap().ok().unwrap();
    transit.post("keys/rsa", json!({ "type": "rsa-4096" })).await;
    // Each batch takes several seconds. There are enough requests to occupy all threads.
    let batch = json!({ "batch_input": vec![json!({ "input": "YQ==" }); 2_000] });
    let threads = std::thread::available_parallelism().unwrap().get().min(16);
    let signing = (0..threads).map(|_| Box::pin(transit.send("POST", "sign/rsa", batch.clone())));
    let generate = async |client: usize| {
        for n in 0..usize::MAX {
            transit.post(&format!("keys/new-{client}-{n}"), json!({ "type": "rsa-4096" })).await;
        }
    };
    let quick_requests = async {
        for _ in 0..5 {
            node.call("POST", "auth/userpass/login/ann", Some(&password)).await.unwrap().ok().unwrap();
            for _ in 0..5 {
                transit.encrypt("aes", "text").await;
            }
        }
    };
    tokio::select! {
        biased;
        (first, ..) = futures_util::future::select_all(signing) => {
            panic!("2,000 signatures ended before 5 logins, with status {}", first.status)
        }
        _ = join_all((0..threads).map(generate)) => unreachable!("keys are generated until the test ends"),
        () = quick_requests => {}
    }
    assert_eq!(cluster.leader().await.unwrap(), leader);
}
