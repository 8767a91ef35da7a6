//! Nodes that are dead, sealed or killed, and the health check.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use futures_util::future::join_all;
use keystead_chaos::wait;
use keystead_client::{Client, EncryptionContext, Error, KeyOptions, Login, NodeState};
use serde_json::json;

use super::{TASKS, TIMEOUT, connect, enable_transit, root_config};
use crate::common::ready_cluster;

async fn states(client: &Client) -> Vec<NodeState> {
    client.health().await.nodes.into_iter().map(|(_, state)| state).collect()
}

#[tokio::test]
async fn dead_or_sealed_first_address_is_skipped() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let [first, second] = cluster.others(leader)[..] else { panic!("three nodes") };
    let nodes = [first, second, leader];
    // These clients find out about the first node with a write.
    let (before_kill, before_restart) = (connect(&cluster, &nodes).await, connect(&cluster, &nodes).await);

    cluster.at(first).kill();
    let client = connect(&cluster, &nodes).await;
    let down = NodeState::Down("connection refused".to_owned());
    assert_eq!(states(&client).await, [down, NodeState::Standby, NodeState::Leader]);
    assert!(client.health().await.is_healthy());
    assert_eq!(before_kill.kv("secret").write("a", &json!({ "n": 1 })).await, Ok(1));

    cluster.at(first).start().await.unwrap();
    assert_eq!(states(&client).await[0], NodeState::Sealed);
    assert_eq!(before_restart.kv("secret").write("a", &json!({ "n": 2 })).await, Ok(2));

    let mut only_sealed = root_config(&cluster, &[first]);
    only_sealed.max_retries = 0;
    let error = Client::connect(only_sealed.clone()).await.err().unwrap();
    assert!(matches!(&error, Error::Unavailable(why) if why.ends_with("Vault is sealed")), "{error}");
    only_sealed.login = Login::None;
    assert!(!Client::connect(only_sealed).await.unwrap().health().await.is_healthy());
}

#[tokio::test]
async fn no_encryption_fails_when_the_leader_is_killed() {
    let cluster = ready_cluster().await;
    enable_transit(&cluster).await;
    let leader = cluster.leader().await.unwrap();
    let client = connect(&cluster, &[vec![leader], cluster.others(leader)].concat()).await;
    client.create_key("k", &KeyOptions::default()).await.unwrap();

    let (rounds, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let encrypt = async |task: usize| {
        let context = EncryptionContext::new().with("task", task.to_string());
        while !stop.load(Relaxed) {
            let data_key = client.generate_data_key("k", &context).await.unwrap();
            let decrypted = client.decrypt(&data_key.ciphertext, &context).await.unwrap();
            assert_eq!(decrypted.expose(), data_key.plaintext.expose());
            rounds.fetch_add(1, Relaxed);
        }
    };
    let rotate = async {
        let (mut version, mut unknown) = (1, 0);
        while !stop.load(Relaxed) {
            match client.rotate_key("k").await {
                Ok(new) => {
                    assert!((version + 1..=version + 1 + unknown).contains(&new), "one call, one version");
                    (version, unknown) = (new, 0);
                }
                Err(Error::OutcomeUnknown(_)) => unknown += 1,
                Err(error) => panic!("{error}"),
            }
        }
    };
    let more_rounds = async || {
        let goal = rounds.load(Relaxed) + 4 * TASKS;
        let reached = || if rounds.load(Relaxed) >= goal { Ok(()) } else { Err("too few".to_owned()) };
        wait::until_now("more rounds", TIMEOUT, reached).await.unwrap();
    };
    let kill = async {
        more_rounds().await;
        cluster.at(leader).kill();
        more_rounds().await;
        stop.store(true, Relaxed);
    };
    tokio::join!(join_all((0..TASKS).map(encrypt)), rotate, kill);
    client.rotate_key("k").await.unwrap();
}
