//! Restarts of one, two and all nodes by SIGTERM and SIGKILL, and the role of sealed nodes in the
//! cluster.

use crate::common::ready_cluster;
use std::time::Duration;

use keystead_chaos::Cluster;
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy)]
enum Way {
    Term,
    Kill,
}

async fn stop_nodes(cluster: &Cluster, nodes: &[usize], way: Way) {
    for at in nodes {
        match way {
            Way::Term => {
                let status = cluster.at(*at).stop().await.unwrap();
                assert!(status.success(), "SIGTERM must stop a node cleanly, not with {status}");
            }
            Way::Kill => cluster.at(*at).kill(),
        }
    }
}

async fn assert_all_present(cluster: &Cluster, count: usize) {
    for node in cluster.nodes() {
        for n in 0..count {
            let value = node.get(&format!("kept/{n}")).await.unwrap();
            assert_eq!(value.unwrap()["n"], n, "on {}", node.name());
        }
    }
}

#[tokio::test]
async fn restarts_lose_no_data() {
    let cluster = ready_cluster().await;
    let mut written = 0;
    for way in [Way::Term, Way::Kill] {
        for nodes in [&[0][..], &[1, 2], &[0, 1, 2]] {
            for _ in 0..5 {
                cluster
                    .at(written % 3)
                    .put(&format!("kept/{written}"), &json!({ "n": written }))
                    .await
                    .unwrap();
                written += 1;
            }
            stop_nodes(&cluster, nodes, way).await;
            for at in nodes {
                cluster.at(*at).start().await.unwrap();
                assert_eq!(cluster.at(*at).seal_status().await.unwrap()["sealed"], true, "{way:?}");
            }
            cluster.unseal_all().await.unwrap();
            cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
            for at in 0..3 {
                cluster.wait_writable(at, TIMEOUT).await.unwrap();
            }
            assert_all_present(&cluster, written).await;
        }
    }
}

#[tokio::test]
async fn one_unsealed_and_one_sealed_node_form_a_quorum() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let [sealed, gone] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.at(gone).kill();
    cluster.at(sealed).kill();
    cluster.at(sealed).start().await.unwrap();
    // The quorum now needs the sealed node, so a successful write is on its disk before it is
    // unsealed.
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
    cluster.at(leader).put("with/sealed", &json!({ "n": 1 })).await.unwrap();
    assert_eq!(cluster.at(sealed).seal_status().await.unwrap()["sealed"], true);
    let refused = cluster.at(sealed).call("GET", "secret/data/with/sealed", None).await.unwrap();
    assert_eq!((refused.status, refused.errors().as_str()), (503, "Vault is sealed"));
}

#[tokio::test]
async fn unsealing_any_node_revives_the_cluster() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let [first, second] = cluster.others(leader)[..] else { panic!("three nodes") };
    for at in [first, second] {
        cluster.at(at).kill();
        cluster.at(at).start().await.unwrap();
    }
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
    cluster.at(leader).put("last/word", &json!({ "n": 7 })).await.unwrap();
    cluster.at(leader).kill();
    for at in [first, second] {
        assert_eq!(cluster.at(at).call("GET", "secret/data/last/word", None).await.unwrap().status, 503);
    }
    cluster.unseal(cluster.at(second)).await.unwrap();
    cluster.wait_writable(second, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(second).get("last/word").await.unwrap().unwrap()["n"], 7);
    assert_eq!(cluster.at(first).seal_status().await.unwrap()["sealed"], true, "one unsealed node is enough");
}

#[tokio::test]
async fn a_sealed_leader_passes_on_entries_that_only_it_has() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let [newest, behind] = cluster.others(leader)[..] else { panic!("three nodes") };
    cluster.at(behind).kill();
    cluster.at(newest).kill();
    cluster.at(newest).start().await.unwrap();
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
    for n in 0..20 {
        cluster.at(leader).put(&format!("newest/{n}"), &json!({ "n": n })).await.unwrap();
    }
    // One remaining node is sealed and up to date, the other is unsealed and lacks the last
    // entries. The unsealed node cannot win an election, and the sealed node must not serve. So the
    // sealed node has to lead until the other one has caught up.
    cluster.at(leader).kill();
    cluster.at(behind).start().await.unwrap();
    cluster.unseal(cluster.at(behind)).await.unwrap();
    cluster.wait_writable(behind, Duration::from_secs(30)).await.unwrap();
    for n in 0..20 {
        assert_eq!(cluster.at(behind).get(&format!("newest/{n}")).await.unwrap().unwrap()["n"], n);
    }
    assert_eq!(cluster.at(newest).seal_status().await.unwrap()["sealed"], true);
}

#[tokio::test]
async fn sealing_the_leader_transfers_leadership() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept/0", &json!({ "n": 0 })).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let refused = cluster.at(leader).client().without_token().call("PUT", "sys/seal", None).await.unwrap();
    assert_eq!(refused.status, 403, "sealing takes a token");
    assert_eq!(cluster.at(leader).call("PUT", "sys/seal", None).await.unwrap().status, 204);
    let others = cluster.others(leader);
    let next = cluster.leader_among(&others, TIMEOUT).await.unwrap();
    cluster.wait_writable(next, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(leader).call("GET", "secret/data/kept/0", None).await.unwrap().status, 503);
    let again = cluster.at(leader).client().without_token().call("PUT", "sys/seal", None).await.unwrap();
    assert_eq!(again.status, 204, "sealing a sealed node needs no token");
    cluster.unseal(cluster.at(leader)).await.unwrap();
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
    assert_all_present(&cluster, 1).await;
}

#[tokio::test]
async fn a_node_paused_during_an_election_catches_up() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    cluster.at(leader).pause().unwrap();
    let next = cluster.leader_among(&others, TIMEOUT).await.unwrap();
    cluster.at(next).put("meanwhile", &json!({ "n": 1 })).await.unwrap();
    cluster.at(leader).resume().unwrap();
    // The resumed node may still believe that it leads, but it must not serve stale data.
    let seen = cluster.at(leader).get("meanwhile").await.unwrap();
    assert_eq!(seen.unwrap()["n"], 1);
}
