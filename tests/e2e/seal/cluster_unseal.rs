//! Cluster unseal: the key shares are entered once and unseal all nodes.

use std::time::Duration;

use crate::common::{BINARY, ready_cluster};
use keystead_chaos::{Cluster, Node, Response, node::copy_directory, ports, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Sends key shares for a cluster unseal to one node and returns the offer in the last response.
async fn send_cluster_shares(cluster: &Cluster, at: usize) -> Value {
    let mut status = Value::Null;
    for share in cluster.shares() {
        let body = json!({ "key": share, "cluster": true });
        status = cluster.at(at).call("PUT", "sys/unseal", Some(&body)).await.unwrap().ok().unwrap().json();
        if !status["ceremony"].is_null() {
            break;
        }
    }
    status["ceremony"].clone()
}

async fn confirm(cluster: &Cluster, at: usize, body: &Value) -> Response {
    cluster.at(at).call("PUT", "sys/unseal-members", Some(body)).await.unwrap()
}

fn member_state<'v>(answer: &'v Value, node_id: &str) -> (&'v str, &'v str) {
    let members = answer["members"].as_array().unwrap();
    let member = members.iter().find(|member| member["node_id"] == node_id).unwrap();
    (member["state"].as_str().unwrap(), member["why"].as_str().unwrap())
}

async fn is_sealed(node: &Node) -> bool {
    node.seal_status().await.unwrap()["sealed"].as_bool().unwrap()
}

/// Kills and restarts all nodes, so that all are sealed.
async fn restart_all(cluster: &Cluster) {
    cluster.kill_together(&[0, 1, 2]).unwrap();
    for node in cluster.nodes() {
        node.start().await.unwrap();
    }
}

/// Repeats the cluster unseal until the offer lists the member in the wanted state.
/// Restarted nodes need time to find each other.
async fn wait_for_member_state(cluster: &Cluster, at: usize, node_id: &str, wanted: &str) -> Value {
    let what = format!("{node_id} to be {wanted}");
    wait::until(&what, TIMEOUT, || async {
        let offer = send_cluster_shares(cluster, at).await;
        match member_state(&offer, node_id).0 == wanted {
            true => Ok(offer),
            false => Err(offer.to_string()),
        }
    })
    .await
    .unwrap()
}

#[tokio::test]
async fn cluster_unseal_unseals_three_nodes_at_once() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    restart_all(&cluster).await;
    let (cli, shares) = (cluster.cli(0), cluster.shares());
    let (last, first) = shares.split_last().unwrap();
    for share in first {
        let entered = cli.run(&["operator", "unseal", "-cluster", share]).await.unwrap();
        assert_eq!(entered.code, 0, "{}", entered.stderr);
        assert!(entered.stdout.contains("Unseal Progress"), "{}", entered.stdout);
    }
    // Without a confirmation and without `-yes`, the other nodes stay sealed.
    let asked = cli.run(&["operator", "unseal", "-cluster", "-non-interactive", last]).await.unwrap();
    assert_eq!(asked.code, 1, "{}{}", asked.stdout, asked.stderr);
    assert!(
        !is_sealed(cluster.at(0)).await && is_sealed(cluster.at(1)).await && is_sealed(cluster.at(2)).await
    );
    wait_for_member_state(&cluster, 0, &cluster.at(1).name(), "sealed").await;
    wait_for_member_state(&cluster, 0, &cluster.at(2).name(), "sealed").await;

    // The same shares entered at an unsealed node unseal the other nodes.
    for share in first {
        cli.run(&["operator", "unseal", "-cluster", share]).await.unwrap();
    }
    let opened = cli.run_with(&["operator", "unseal", "-cluster", last], b"yes\n").await.unwrap();
    assert_eq!(opened.code, 0, "{}{}", opened.stdout, opened.stderr);
    assert_eq!(opened.stdout.matches("unsealed").count(), 2, "{}", opened.stdout);
    for at in [1, 2] {
        let fingerprint = opened.stdout.split_whitespace().filter(|word| word.len() == 64);
        let logged = fingerprint.filter(|word| cluster.at(at).log().contains(word)).count();
        assert!(logged >= 1, "the fingerprint that is shown is the one in the log");
        assert!(!is_sealed(cluster.at(at)).await);
        assert_eq!(cluster.at(at).get("kept").await.unwrap().unwrap()["n"], 1);
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn cluster_unseal_waits_for_members_that_are_starting() {
    let cluster = ready_cluster().await;
    cluster.kill_together(&[0, 1, 2]).unwrap();
    cluster.at(0).start().await.unwrap();
    let cli = cluster.cli(0);
    let others_start = async {
        // Node 0 is unsealed and waits for members that have not started yet.
        wait::until("the first node to be unsealed", TIMEOUT, || async {
            match is_sealed(cluster.at(0)).await {
                true => Err("it is sealed"),
                false => Ok(()),
            }
        })
        .await
        .unwrap();
        for at in [1, 2] {
            cluster.at(at).spawn().unwrap();
        }
    };
    let shares_are_typed_once = async {
        let (last, first) = cluster.shares().split_last().unwrap();
        for share in first {
            let entered = cli.run(&["operator", "unseal", "-cluster", share]).await.unwrap();
            assert_eq!(entered.code, 0, "{}", entered.stderr);
        }
        cli.run(&["operator", "unseal", "-cluster", "-yes", last]).await.unwrap()
    };
    let (opened, ()) = tokio::join!(shares_are_typed_once, others_start);
    assert_eq!(opened.code, 0, "{}{}", opened.stdout, opened.stderr);
    for at in [0, 1, 2] {
        assert!(!is_sealed(cluster.at(at)).await);
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn a_confirmation_covers_only_the_members_shown() {
    let cluster = ready_cluster().await;
    restart_all(&cluster).await;
    let n2 = cluster.at(1).name();
    let offer = wait_for_member_state(&cluster, 0, &n2, "sealed").await;
    let nonce = offer["nonce"].as_str().unwrap();

    let refused = confirm(&cluster, 0, &json!({ "nonce": "" })).await;
    assert_eq!(refused.status, 400, "{}", refused.text());
    let elsewhere = confirm(&cluster, 1, &json!({ "nonce": nonce })).await;
    assert_eq!(elsewhere.status, 503, "a sealed node cannot unseal others: {}", elsewhere.text());
    // A restarted member is a different process from the one that was shown to the operator.
    cluster.at(1).kill();
    cluster.at(1).start().await.unwrap();
    let answer = confirm(&cluster, 0, &json!({ "nonce": nonce, "members": [n2] })).await.ok().unwrap().json();
    assert_eq!(member_state(&answer, &n2).0, "sealed", "{answer}");
    assert!(is_sealed(cluster.at(1)).await && is_sealed(cluster.at(2)).await);
    let spent = confirm(&cluster, 0, &json!({ "nonce": nonce })).await;
    assert!(spent.status == 400 && spent.errors().contains("valid once"), "{}", spent.text());

    // Only the named members are unsealed. An unknown name unseals no member.
    let offer = wait_for_member_state(&cluster, 0, &n2, "sealed").await;
    let unknown = confirm(&cluster, 0, &json!({ "nonce": offer["nonce"], "members": ["nobody"] })).await;
    assert_eq!(unknown.status, 400, "{}", unknown.text());
    let offer = wait_for_member_state(&cluster, 0, &n2, "sealed").await;
    let answer = confirm(&cluster, 0, &json!({ "nonce": offer["nonce"], "members": [n2] })).await;
    assert_eq!(member_state(&answer.ok().unwrap().json(), &n2).0, "unsealed");
    assert!(!is_sealed(cluster.at(1)).await && is_sealed(cluster.at(2)).await);
}

#[tokio::test]
async fn cluster_unseal_refuses_a_member_with_a_clone() {
    let cluster = ready_cluster().await;
    cluster.at(1).stop().await.unwrap();
    let copy = cluster.directory().join("stolen");
    copy_directory(&cluster.at(1).data_dir(), &copy).unwrap();
    cluster.at(1).start().await.unwrap();
    let n2 = cluster.at(1).name();
    wait_for_member_state(&cluster, 0, &n2, "sealed").await;

    let mut config = cluster.at(1).config();
    config.data = copy;
    (config.api, config.cluster) = (ports::free().unwrap(), ports::free().unwrap());
    config.cluster_advertised = config.cluster;
    let clone = Node::new(config, cluster.directory().join("clone"), BINARY.into(), Some(cluster.tls()));
    clone.start().await.unwrap();

    let offer = wait_for_member_state(&cluster, 0, &n2, "unfit").await;
    assert!(member_state(&offer, &n2).1.contains("stop the copy"), "{offer}");
    let answer = confirm(&cluster, 0, &json!({ "nonce": offer["nonce"] })).await.ok().unwrap().json();
    assert_eq!(member_state(&answer, &n2).0, "unfit", "{answer}");
    assert!(is_sealed(cluster.at(1)).await && is_sealed(&clone).await);
}
