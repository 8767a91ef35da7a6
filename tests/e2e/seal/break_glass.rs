//! Break-glass keys: enabling and disabling them, and the root key rotation that disabling causes.

use crate::common::digests;
use crate::common::state_rows;
use crate::common::three_nodes;
use std::{fs, path::PathBuf, time::Duration};

use crate::common::auto_unseal::{
    SealKeyFiles, TIMEOUT, has_warning, init, start_all, wait_for_seal_status, wait_until_unsealed,
    with_seals,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead::seal::SealConfig;
use keystead_chaos::{Client, Cluster, Node, Response, Result, load, wait};
use serde_json::{Value, json};

/// Three unsealed nodes with a file seal, a kv mount and a secret at `a`.
/// Returns the key files, the cluster and the recovery keys.
async fn cluster() -> (SealKeyFiles, Cluster, Vec<String>) {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(three_nodes(), keys.stanzas(&["file"])).start()).await.unwrap();
    let recovery = init(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
    }
    cluster.mount_kv().await.unwrap();
    cluster.at(0).put("a", &json!({ "v": "before" })).await.unwrap();
    (keys, cluster, recovery)
}

async fn ask(node: &Node, method: &str, path: &str, body: Option<Value>) -> Response {
    node.call(method, &format!("sys/break-glass{path}"), body.as_ref()).await.unwrap()
}

async fn begin(node: &Node, change: &str) -> String {
    let body = json!({ "secret_shares": 3, "secret_threshold": 2 });
    let begun = ask(node, "PUT", &format!("/{change}/init"), Some(body)).await.ok().unwrap().data();
    assert_eq!((&begun["started"], &begun["required"]), (&json!(true), &json!(3)), "{begun}");
    begun["nonce"].as_str().unwrap().to_owned()
}

async fn agree(node: &Node, change: &str, nonce: &str, share: &str) -> Response {
    ask(node, "PUT", &format!("/{change}/update"), Some(json!({ "key": share, "nonce": nonce }))).await
}

/// Performs a break-glass change with recovery keys and returns the response to the last one.
async fn carry_out(node: &Node, change: &str, recovery: &[String]) -> Value {
    let nonce = begin(node, change).await;
    let mut last = Value::Null;
    for share in &recovery[..3] {
        last = agree(node, change, &nonce, share).await.ok().unwrap().data();
    }
    assert_eq!(last["complete"], true, "{last}");
    last
}

fn shares(made: &Value) -> Vec<String> {
    serde_json::from_value(made["keys_base64"].clone()).unwrap()
}

/// Break-glass status of a node.
/// The function retries because a restarted node may be sealed for a moment. It unseals with the
/// root key on its disk, and again after it has applied a newer one.
async fn break_glass_status(node: &Node) -> Value {
    let look = || async { ask(node, "GET", "", None).await.ok() };
    wait::until(&format!("{} to answer", node.name()), TIMEOUT, look).await.unwrap().data()
}

/// Waits until a node is unsealed and uses the root key of this generation.
async fn wait_for_generation(node: &Node, generation: u64) {
    wait::until(&format!("{} to have the new root key", node.name()), TIMEOUT, || async {
        let status = node.seal_status().await?;
        let facts = ask(node, "GET", "", None).await;
        match facts.status == 200 && facts.data()["root_generation"] == generation {
            true => Result::Ok(()),
            false => Err(keystead_chaos::Error::Broken(format!("{status} {}", facts.text()))),
        }
    })
    .await
    .unwrap();
}

async fn assert_value(cluster: &Cluster, path: &str, value: &str) {
    for node in cluster.nodes() {
        assert_eq!(node.get(path).await.unwrap().unwrap()["v"], value, "{}", node.name());
    }
}

/// Sends one key share to a sealed node.
async fn send_share(node: &Node, share: &str) -> Response {
    node.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await.unwrap()
}

/// Sends key shares to a sealed node.
/// The function retries because the node trusts the keys in its own log only after a leader has
/// confirmed them.
async fn send_shares(node: &Node, shares: &[String]) {
    for share in shares {
        wait::until("a share to be taken", TIMEOUT, || async {
            let answer = send_share(node, share).await;
            match answer.status {
                200 => Ok(()),
                _ => Err(answer.text()),
            }
        })
        .await
        .unwrap();
    }
}

#[tokio::test]
async fn only_current_break_glass_keys_unseal() {
    let (keys, cluster, recovery) = cluster().await;
    let follower = cluster.others(cluster.leader().await.unwrap())[0];
    let before = break_glass_status(cluster.at(follower)).await;
    assert_eq!((&before["enabled"], &before["root_generation"]), (&json!(false), &json!(1)), "{before}");
    assert!(before["warning"].as_str().unwrap().contains("break-glass"), "{before}");
    // The standby forwards the request to the leader.
    let first = shares(&carry_out(cluster.at(follower), "enable", &recovery).await);
    assert_eq!(first.len(), 3);
    let after = break_glass_status(cluster.at(follower)).await;
    let expected = json!([true, 3, 2, 1, ""]);
    assert_eq!(
        json!([after["enabled"], after["n"], after["t"], after["generation"], after["warning"]]),
        expected
    );

    // The public bootstrap endpoint must not reveal the Shamir part of the seal configuration.
    let challenge = "sys/storage/raft/bootstrap/challenge";
    let client = cluster.at(follower).client().without_token();
    let offer = client.call("PUT", challenge, Some(&json!({}))).await.unwrap().ok().unwrap().data();
    let offered = STANDARD.decode(offer["seal_config"].as_str().unwrap()).unwrap();
    let offered = SealConfig::decode(&offered).unwrap();
    assert!(offered.shamir().is_none() && offered.auto_seals().count() == 1);

    // Disabling the break-glass keys rotates the root key on every node.
    let gone = carry_out(cluster.at(follower), "disable", &recovery).await;
    assert_eq!(shares(&gone), Vec::<String>::new());
    for node in cluster.nodes() {
        wait_for_generation(node, 2).await;
    }
    cluster.at(follower).put("b", &json!({ "v": "after" })).await.unwrap();
    assert_value(&cluster, "a", "before").await;
    assert_value(&cluster, "b", "after").await;
    let status_now = wait_until_unsealed(cluster.at(0)).await;
    assert!(has_warning(&status_now, "only the seal"), "{status_now}");
    let second = shares(&carry_out(cluster.at(follower), "enable", &recovery).await);
    digests::assert_equal(&cluster).await;

    // Destroy the key of the only seal.
    cluster.kill_together(&[0, 1, 2]).unwrap();
    fs::remove_file(keys.path("file")).unwrap();
    start_all(&cluster).await;
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to report the missing key", |status| {
            has_warning(status, "does not work")
        })
        .await;
        let refused = send_share(node, &first[0]).await;
        assert_eq!(refused.status, 400);
        assert!(refused.errors().contains("belongs to root key generation 1"), "{}", refused.text());
        let refused = send_share(node, &recovery[0]).await;
        assert!(refused.errors().contains("cannot unseal"), "{}", refused.text());
        send_shares(node, &second[1..]).await;
        wait_until_unsealed(node).await;
    }
    assert_value(&cluster, "a", "before").await;
    assert_value(&cluster, "b", "after").await;
    // After a break-glass unseal, the seal wraps the root key with its new key. The next start
    // needs no shares.
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to have the root key wrapped with the new key", |status| {
            !has_warning(status, "is not wrapped")
        })
        .await;
    }
}

#[tokio::test]
async fn invalid_break_glass_requests_change_nothing() {
    let (_keys, cluster, recovery) = cluster().await;
    let node = cluster.at(0);
    let refused = |response: Response, text: &str| {
        assert_eq!(response.status, 400, "{}", response.text());
        assert!(response.errors().contains(text), "{}", response.text());
    };
    refused(ask(node, "PUT", "/disable/init", Some(json!({}))).await, "there are no break-glass keys");
    let numbers = json!({ "secret_shares": 2, "secret_threshold": 3 });
    refused(ask(node, "PUT", "/enable/init", Some(numbers)).await, "threshold cannot be larger than shares");
    refused(agree(node, "enable", "x", &recovery[0]).await, "no such change");
    let nobody =
        node.client().without_token().call("PUT", "sys/break-glass/enable/init", None).await.unwrap();
    assert_eq!(nobody.status, 403);

    let nonce = begin(node, "enable").await;
    let again = json!({ "secret_shares": 3, "secret_threshold": 2 });
    refused(ask(node, "PUT", "/enable/init", Some(again.clone())).await, "in progress already");
    refused(agree(node, "enable", "x", &recovery[0]).await, "incorrect nonce supplied");
    refused(agree(node, "enable", &nonce, &"07".repeat(33)).await, "this operation needs recovery keys");
    let one = agree(node, "enable", &nonce, &recovery[0]).await.ok().unwrap().data();
    assert_eq!((&one["progress"], &one["complete"]), (&json!(1), &json!(false)), "{one}");
    refused(agree(node, "enable", &nonce, &recovery[0]).await, "already been provided");
    // Cancelling the operation discards the shares that were entered.
    assert_eq!(ask(node, "DELETE", "/enable/init", None).await.status, 204);
    refused(agree(node, "enable", &nonce, &recovery[1]).await, "no such change");
    let idle = ask(node, "GET", "/enable/init", None).await.ok().unwrap().data();
    assert_eq!((&idle["started"], &idle["progress"]), (&json!(false), &json!(0)), "{idle}");
    assert_eq!(break_glass_status(node).await["enabled"], false);

    carry_out(node, "enable", &recovery).await;
    refused(ask(node, "PUT", "/enable/init", Some(again)).await, "already; disable them first");
}

#[tokio::test]
async fn old_seal_records_are_useless_after_a_root_key_rotation() {
    let (_keys, cluster, recovery) = cluster().await;
    carry_out(cluster.at(0), "enable", &recovery).await;
    let leader = cluster.leader().await.unwrap();
    let [near, away] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.at(near).stop().await.unwrap();
    let old = seal_config(&cluster, near);
    cluster.start_and_unseal(near).await.unwrap();
    let clients: Vec<Client> = [leader, near].iter().map(|at| cluster.at(*at).client()).collect();
    let load = load::Load::start(&clients, 4, Duration::from_millis(2));
    // The leader must treat this node as unreachable.
    cluster.at(away).pause().unwrap();
    wait::until("some writes without it", TIMEOUT, || async {
        match load.acknowledged() > 200 {
            true => Ok(()),
            false => Err(load.acknowledged().to_string()),
        }
    })
    .await
    .unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await; // The pause has to exceed the time after which the leader ignores a silent node.
    carry_out(cluster.at(near), "disable", &recovery).await;
    wait_for_generation(cluster.at(near), 2).await;
    let so_far = load.acknowledged();
    wait::until("writes under the new root key", TIMEOUT, || async {
        match load.acknowledged() > so_far + 200 {
            true => Ok(()),
            false => Err(load.acknowledged().to_string()),
        }
    })
    .await
    .unwrap();
    cluster.at(away).resume().unwrap();
    wait_for_generation(cluster.at(away), 2).await;
    wait_until_unsealed(cluster.at(away)).await;
    let missed = "while the leader could not reach this node";
    assert!(cluster.at(away).log().contains(missed), "{}", cluster.at(away).log());
    let history = load.stop().await;
    assert_eq!(history.count(load::WriteOutcome::Refused), 0, "{:?}", history.refusals);
    history.check(&cluster, &[0, 1, 2]).await.unwrap();
    digests::assert_equal(&cluster).await;
    for node in cluster.nodes() {
        wait_for_generation(node, 2).await;
    }

    // Restore the old seal configuration on the disk of a node. The seal returns the old root key,
    // which must not unseal the node.
    cluster.at(near).kill();
    state_rows::write([(&old.0, Some(old.1.as_slice()))]);
    cluster.at(near).start().await.unwrap();
    let opens_nothing = "the seal returned the root key, but the node cannot be unsealed";
    wait::until("the old root key to be tried", TIMEOUT, || async {
        match cluster.at(near).log().contains(opens_nothing) {
            true => Ok(()),
            false => Err(cluster.at(near).log()),
        }
    })
    .await
    .unwrap();
    assert_eq!(cluster.at(near).seal_status().await.unwrap()["sealed"], true);
}

/// Key and value of the seal configuration row on a node's disk.
fn seal_config(cluster: &Cluster, at: usize) -> ((PathBuf, Vec<u8>), Vec<u8>) {
    let rows = state_rows::rows(&cluster.at(at).data_dir(), b"");
    let is_config = |key: &[u8]| key.windows(11).any(|part| part == b"seal-config");
    rows.into_iter().find(|((_, key), _)| is_config(key)).unwrap()
}

#[tokio::test]
async fn a_node_that_misses_the_new_root_key_seals_itself() {
    let (keys, cluster, recovery) = cluster().await;
    let leader = cluster.leader().await.unwrap();
    let [poor, other] = cluster.others(leader)[..] else { panic!("three nodes") };
    let shares_now = shares(&carry_out(cluster.at(leader), "enable", &recovery).await);
    let node = cluster.at(poor);
    node.kill();
    node.configure(|config| config.lines.retain(|line| !line.starts_with("seal ")));
    node.start().await.unwrap();
    send_shares(node, &shares_now[..2]).await;
    wait_until_unsealed(node).await;
    // A node that the leader can reach receives the new root key and stays unsealed.
    carry_out(cluster.at(leader), "disable", &recovery).await;
    wait_for_generation(node, 2).await;
    assert_eq!(node.seal_status().await.unwrap()["sealed"], false);
    node.put("b", &json!({ "v": "through it" })).await.unwrap();
    assert_value(&cluster, "b", "through it").await;
    // An unreachable node misses the new root key. Only break-glass keys that were created later
    // unseal it.
    node.pause().unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await; // The pause has to exceed the time after which the leader ignores a silent node.
    let shares_now = shares(&carry_out(cluster.at(leader), "enable", &recovery).await);
    carry_out(cluster.at(leader), "disable", &recovery).await;
    node.resume().unwrap();
    wait_for_seal_status(node, "to say why it is sealed", |status| {
        status["sealed"] == true && has_warning(status, "replaced (generation 3")
    })
    .await;
    assert!(send_share(node, &shares_now[0]).await.errors().contains("belongs to root key generation 2"));
    let shares_now = shares(&carry_out(cluster.at(other), "enable", &recovery).await);
    send_shares(node, &shares_now[..2]).await;
    let opened = wait_until_unsealed(node).await;
    assert!(!has_warning(&opened, "replaced (generation"), "{opened}");
    assert_value(&cluster, "b", "through it").await;
    drop(keys);
}

#[tokio::test]
async fn unsealing_during_a_key_rotation_uses_the_new_keyring() {
    let (_keys, cluster, recovery) = cluster().await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.others(leader)[0];
    for round in 0..4 {
        cluster.at(follower).kill();
        cluster.at(follower).start().await.unwrap();
        let opened = wait_until_unsealed(cluster.at(follower));
        let rotations = async {
            loop {
                // Each rotation replicates entries that are signed with a new key while the
                // follower unseals.
                cluster.at(leader).call("PUT", "sys/rotate", None).await.unwrap().ok().unwrap();
            }
        };
        tokio::select! {
            _ = opened => {}
            never = rotations => never,
        }
        if round == 2 {
            carry_out(cluster.at(leader), "disable", &recovery).await;
        }
        if round == 1 {
            carry_out(cluster.at(leader), "enable", &recovery).await;
        }
    }
    // The follower may have unsealed with the former root key. It then seals itself for a moment
    // when it receives the new one.
    for node in cluster.nodes() {
        wait_for_generation(node, 2).await;
    }
    assert_value(&cluster, "a", "before").await;
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn a_root_key_rotation_is_atomic_when_the_leader_dies() {
    let (_keys, cluster, recovery) = cluster().await;
    for round in 0..3 {
        let leader = cluster.leader().await.unwrap();
        if break_glass_status(cluster.at(leader)).await["enabled"] == false {
            carry_out(cluster.at(leader), "enable", &recovery).await;
        }
        let before = break_glass_status(cluster.at(leader)).await["root_generation"].as_u64().unwrap();
        let nonce = begin(cluster.at(leader), "disable").await;
        for share in &recovery[..2] {
            agree(cluster.at(leader), "disable", &nonce, share).await.ok().unwrap();
        }
        // The leader is killed before the response, during the request and right after the
        // response.
        let body = json!({ "key": recovery[2], "nonce": nonce });
        let client = cluster.at(leader).client();
        let last =
            tokio::spawn(
                async move { client.call("PUT", "sys/break-glass/disable/update", Some(&body)).await },
            );
        match round {
            0 => tokio::task::yield_now().await,
            1 => tokio::time::sleep(Duration::from_millis(15)).await, // during the request
            _ => drop(last.await.unwrap().unwrap().ok().unwrap()),
        }
        cluster.at(leader).kill();
        let survivors = cluster.others(leader);
        cluster.leader_among(&survivors, TIMEOUT).await.unwrap();
        cluster.wait_writable(survivors[0], TIMEOUT).await.unwrap();
        cluster.at(leader).start().await.unwrap();
        let after = break_glass_status(cluster.at(survivors[0])).await["root_generation"].as_u64().unwrap();
        assert!(after == before || after == before + 1, "{before} {after}");
        assert!(round < 2 || after == before + 1, "an acknowledged rotation is not lost");
        for node in cluster.nodes() {
            wait_for_generation(node, after).await;
            assert_eq!(break_glass_status(node).await["enabled"], after == before);
            wait_until_unsealed(node).await;
        }
        assert_value(&cluster, "a", "before").await;
    }
    digests::assert_equal(&cluster).await;
    // A new member replays every root key rotation in the log.
    cluster.at(2).kill();
    cluster.at(2).wipe().unwrap();
    cluster.at(2).start().await.unwrap();
    wait_until_unsealed(cluster.at(2)).await;
    wait::until("the new node to have all data", TIMEOUT, || async {
        match cluster.at(2).get("a").await? {
            Some(data) if data["v"] == "before" => Result::Ok(()),
            other => Err(keystead_chaos::Error::Broken(format!("{other:?}"))),
        }
    })
    .await
    .unwrap();
    let now = break_glass_status(cluster.at(0)).await["root_generation"].as_u64().unwrap();
    wait_for_generation(cluster.at(2), now).await;
}
