//! Slow and half-broken networks, and old disk images. The cluster serves, or its health says why not.

use std::time::{Duration, Instant};

use keystead_chaos::{Cluster, Direction, Node, node::copy_directory, wait};
use serde_json::{Value, json};

use crate::common::three_nodes;

const TIMEOUT: Duration = Duration::from_secs(60);
const ALL: [usize; 3] = [0, 1, 2];
/// Heartbeats and TLS handshakes are smaller, and [`large_secret`] is larger.
const MAX_BYTES: usize = 8_000;

fn large_secret() -> Value {
    json!({ "value": "x".repeat(4 * MAX_BYTES) })
}

/// Starts a cluster with proxies. Returns it with the indexes of the leader and the two standbys.
async fn start() -> (Cluster, [usize; 3]) {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    wait_for_tolerance(&cluster, 0, 1).await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    (cluster, [leader, others[0], others[1]])
}

async fn read(node: &Node, path: &str) -> Value {
    node.call("GET", path, None).await.unwrap().data()
}

/// Waits until the status of a node has a warning that contains `text`.
async fn wait_for_warning(node: &Node, text: &str) {
    wait::until(text, TIMEOUT, || async {
        let warnings = node.seal_status().await.unwrap()["warnings"].to_string();
        if warnings.contains(text) { Ok(()) } else { Err(warnings) }
    })
    .await
    .unwrap();
}

/// Waits until autopilot and the endpoint of the console agree on a failure tolerance of three nodes.
async fn wait_for_tolerance(cluster: &Cluster, through: usize, expected: u64) {
    wait::until("the failure tolerance", TIMEOUT, || async {
        let state = read(cluster.at(through), "sys/storage/raft/autopilot/state").await;
        let nodes = read(cluster.at(through), "sys/ha/nodes").await;
        let agree = [&state, &nodes].iter().all(|found| found["failure_tolerance"] == expected);
        if agree && state["healthy"] == (expected == 1) { Ok(()) } else { Err(format!("{state} {nodes}")) }
    })
    .await
    .unwrap();
}

/// Returns the reasons against stopping the node `of`.
async fn reasons_against_stop(cluster: &Cluster, through: usize, of: usize) -> String {
    let path = format!("sys/ha/safe-to-stop?node={}", cluster.at(of).name());
    read(cluster.at(through), &path).await["reasons"].to_string()
}

#[tokio::test]
async fn cluster_forms_and_fails_over_with_a_round_trip_of_200_ms() {
    let mut cluster = Box::pin(three_nodes().with_net().start()).await.unwrap();
    cluster.net().delay(&ALL, Duration::from_millis(200));
    cluster.init(0).await.unwrap();
    cluster.unseal_all().await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    cluster.mount_kv().await.unwrap();
    for node in cluster.nodes() {
        node.put("far", &json!({ "by": node.name() })).await.unwrap();
        assert_eq!(cluster.at(1).get("far").await.unwrap().unwrap()["by"], node.name());
    }
    let peers = cluster.cli(0).run(&["operator", "raft", "list-peers"]).await.unwrap().stdout;
    let round_trips_ms =
        peers.lines().filter_map(|line| line.rsplit(' ').next()?.strip_suffix("ms")?.parse().ok());
    assert_eq!(round_trips_ms.filter(|ms: &f64| *ms > 130.0).count(), 2, "{peers}");
    let metrics = cluster.at(0).call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    assert!(metrics.contains("keystead_cluster_round_trip_seconds{node_id=\"n2\"}"), "{metrics}");

    let leader = cluster.leader().await.unwrap();
    cluster.at(leader).kill();
    for at in cluster.others(leader) {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(cluster.at(at).get("far").await.unwrap().unwrap()["by"], "n3");
    }
}

#[tokio::test]
async fn one_distant_node_counts_for_the_quorum() {
    let (cluster, [leader, near, distant]) = start().await;
    cluster.net().delay(&[distant], Duration::from_millis(200));
    assert_eq!(reasons_against_stop(&cluster, leader, near).await, "[]");
    cluster.at(near).stop().await.unwrap();
    // This takes longer than a lease.
    for n in 0..5 {
        cluster.at(leader).put("far", &json!({ "n": n })).await.unwrap();
        assert_eq!(cluster.at(distant).get("far").await.unwrap().unwrap()["n"], n);
    }
}

#[tokio::test]
#[ignore = "tests/run --all: takes a minute"]
async fn a_larger_multiplier_repairs_a_round_trip_of_a_second() {
    let (cluster, _) = start().await;
    let restart = async |at: usize| {
        let node = cluster.at(at);
        node.stop().await.unwrap();
        node.configure(|config| config.storage_lines.push("performance_multiplier = 5".into()));
        node.start().await.unwrap();
        cluster.unseal(node).await.unwrap();
    };
    // Nodes with different multipliers work together.
    restart(0).await;
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    cluster.net().delay(&ALL, Duration::from_secs(1));
    wait_for_warning(cluster.at(1), "the limit of this node is 300 ms. Set performance_multiplier = ").await;
    restart(1).await;
    restart(2).await;
    for at in ALL {
        cluster.wait_writable(at, TIMEOUT * 2).await.unwrap();
    }
    assert!(cluster.at(0).get("chaos/serves").await.unwrap().is_some());
    wait_for_tolerance(&cluster, 0, 1).await;
}

#[tokio::test]
async fn follower_without_large_packets_is_unhealthy() {
    let (cluster, [leader, good, lagging]) = start().await;
    let name = cluster.at(lagging).name();
    cluster.net().lose_large_packets(leader, lagging, MAX_BYTES);
    cluster.at(leader).put("large", &large_secret()).await.unwrap();
    // `safe-to-stop` does not wait for autopilot's threshold.
    let reasons = reasons_against_stop(&cluster, leader, good).await;
    assert!(
        reasons.contains(&format!("{name} has stored none of the leader's new log entries")),
        "{reasons}"
    );

    cluster.at(lagging).wait_for_health(&[474], TIMEOUT).await.unwrap();
    wait_for_warning(cluster.at(lagging), "do not arrive here in time").await;
    wait_for_warning(cluster.at(leader), &format!("{name} has stored none")).await;
    wait_for_tolerance(&cluster, good, 0).await;
    let removal = json!({ "server_id": cluster.at(good).name() });
    let refused =
        cluster.at(leader).call("POST", "sys/storage/raft/remove-peer", Some(&removal)).await.unwrap();
    assert!(refused.errors().contains("would leave no quorum"), "{}", refused.text());
    assert_eq!(cluster.at(good).call("GET", "sys/health", None).await.unwrap().status, 429);

    cluster.net().heal();
    cluster.at(lagging).wait_for_health(&[429], TIMEOUT).await.unwrap();
    wait_for_tolerance(&cluster, lagging, 1).await;
}

#[tokio::test]
async fn leader_that_commits_nothing_resigns() {
    let (cluster, [leader, one, other]) = start().await;
    for standby in [one, other] {
        cluster.net().lose_large_packets(leader, standby, MAX_BYTES);
    }
    let began = Instant::now();
    let client = cluster.at(one).client().with_timeout(TIMEOUT);
    let written = client.call("POST", "secret/data/large", Some(&json!({ "data": large_secret() }))).await;
    assert_eq!(written.unwrap().ok().unwrap().data()["version"], 1);
    let took = began.elapsed();
    assert!(took > Duration::from_secs(4) && took < Duration::from_secs(15), "{took:?}");
    assert_ne!(cluster.leader().await.unwrap(), leader);
    assert!(cluster.at(leader).log().contains("this leader commits nothing"));
}

#[tokio::test]
async fn standbys_that_cannot_call_the_leader_are_unhealthy() {
    let (cluster, [leader, one, other]) = start().await;
    for standby in [one, other] {
        cluster.net().block(standby, leader, Direction::Requests);
    }
    for standby in [one, other] {
        let node = cluster.at(standby);
        node.wait_for_health(&[474], TIMEOUT).await.unwrap();
        assert_eq!(node.client().send("GET", "/readyz", "".into(), &[]).await.unwrap().status, 503);
    }
    let refused = cluster.at(one).call("GET", "secret/data/a", None).await.unwrap();
    assert!(
        refused.status == 503 && refused.errors().contains("calls to it get no answer"),
        "{}",
        refused.text()
    );
    wait_for_tolerance(&cluster, leader, 0).await;
    assert!(reasons_against_stop(&cluster, leader, one).await.contains("cannot serve requests"));
    // Errors of engines do not count.
    assert_eq!(cluster.at(leader).call("GET", "secret/nothing", None).await.unwrap().status, 404);
    assert_eq!(cluster.at(leader).call("GET", "sys/health", None).await.unwrap().status, 200);

    // No request is needed to find out that it works again.
    cluster.net().heal();
    for standby in [one, other] {
        cluster.at(standby).wait_for_health(&[429], TIMEOUT).await.unwrap();
    }
}

/// Lets a standby acknowledge a large secret. Then stops it, and gives it its disk from before that.
async fn return_to_old_image(cluster: &Cluster, at: usize) {
    let (node, image) = (cluster.at(at), cluster.directory().join("image"));
    node.kill();
    copy_directory(&node.data_dir(), &image).unwrap();
    cluster.start_and_unseal(at).await.unwrap();
    node.put("lost", &large_secret()).await.unwrap();
    // The second entry proves that the leader has the acknowledgement of the first.
    node.put("later", &json!({})).await.unwrap();
    node.get("later").await.unwrap();
    node.stop().await.unwrap();
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    std::fs::rename(&image, node.data_dir()).unwrap();
}

#[tokio::test]
async fn follower_with_an_old_disk_image_catches_up() {
    let (cluster, [leader, good, old]) = start().await;
    Box::pin(return_to_old_image(&cluster, old)).await;
    cluster.start_and_unseal(old).await.unwrap();
    wait_for_tolerance(&cluster, leader, 1).await;
    assert!(cluster.at(leader).log().contains("the log of a member went back"));
    assert_eq!(cluster.at(old).get("lost").await.unwrap(), Some(large_secret()));
    // It votes again.
    cluster.at(leader).kill();
    cluster.wait_writable(good, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn follower_with_an_old_disk_image_does_not_vote_until_it_has_caught_up() {
    let (cluster, [leader, good, old]) = start().await;
    Box::pin(return_to_old_image(&cluster, old)).await;
    let node = cluster.at(old);
    cluster.net().lose_large_packets(leader, old, MAX_BYTES);
    node.start().await.unwrap();
    wait_for_warning(cluster.at(leader), "has lost log entries").await;
    assert!(reasons_against_stop(&cluster, leader, good).await.contains("has lost log entries"));

    cluster.kill_together(&[leader, old]).unwrap();
    node.start().await.unwrap();
    cluster.unseal(node).await.unwrap();
    wait_for_warning(cluster.at(good), &format!("No leader can be elected without {}", node.name())).await;
    assert!(cluster.leader_among(&[good, old], Duration::from_secs(3)).await.is_err());

    cluster.net().heal();
    cluster.start_and_unseal(leader).await.unwrap();
    wait_for_tolerance(&cluster, good, 1).await;
    assert_eq!(node.get("lost").await.unwrap(), Some(large_secret()));
}

#[tokio::test]
async fn old_disk_image_that_met_no_leader_does_not_undo_a_known_commit() {
    let (cluster, [leader, behind, old]) = start().await;
    cluster.net().lose_large_packets(leader, behind, MAX_BYTES);
    Box::pin(return_to_old_image(&cluster, old)).await;
    // The node that lags has no large entry, but the heartbeats have named the commit.
    wait_for_warning(cluster.at(behind), "do not arrive here").await;
    cluster.at(leader).kill();
    cluster.start_and_unseal(old).await.unwrap();
    wait_for_warning(cluster.at(behind), "lacks committed log entries").await;
    assert!(cluster.leader_among(&[behind, old], Duration::from_secs(3)).await.is_err());

    cluster.net().heal();
    cluster.start_and_unseal(leader).await.unwrap();
    wait_for_tolerance(&cluster, leader, 1).await;
    assert_eq!(cluster.at(old).get("lost").await.unwrap(), Some(large_secret()));
}

#[tokio::test]
async fn node_with_writes_that_the_cluster_has_lost_serves_nothing() {
    // The log of the new leader ends before that of the former one, or after it.
    for new_writes in [1, 30] {
        let (cluster, [former, behind, old]) = start().await;
        cluster.at(behind).kill();
        let image = cluster.directory().join("early-image");
        cluster.at(old).kill();
        copy_directory(&cluster.at(old).data_dir(), &image).unwrap();
        cluster.start_and_unseal(old).await.unwrap();
        cluster.wait_writable(former, TIMEOUT).await.unwrap();
        for _ in 0..15 {
            cluster.at(former).put("lost", &json!({})).await.unwrap();
        }
        cluster.at(old).kill();
        cluster.at(former).stop().await.unwrap();
        std::fs::remove_dir_all(cluster.at(old).data_dir()).unwrap();
        std::fs::rename(&image, cluster.at(old).data_dir()).unwrap();
        // The lost writes may have the next term, which these two nodes do not know. So they elect several times.
        for _ in 0..3 {
            cluster.at(behind).kill();
            cluster.at(old).kill();
            cluster.start_and_unseal_together(&[behind, old]).await.unwrap();
            cluster.wait_writable(old, TIMEOUT).await.unwrap();
        }
        for _ in 0..new_writes {
            cluster.at(old).put("new", &json!({})).await.unwrap();
        }

        let node = cluster.at(former);
        node.start().await.unwrap();
        for share in &cluster.shares()[..3] {
            node.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await.unwrap();
        }
        assert!(!matches!(node.get("lost").await, Ok(Some(_))), "it has served its own history");
        wait_for_warning(node, "does not have: at least the indexes").await;
        assert_eq!(node.call("GET", "sys/health?standbyok=true", None).await.unwrap().status, 500);
        cluster.wait_writable(old, TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn image_from_before_a_rotation_of_keys_names_the_remedy() {
    let (cluster, [leader, _, old]) = start().await;
    let (node, image) = (cluster.at(old), cluster.directory().join("image"));
    node.kill();
    copy_directory(&node.data_dir(), &image).unwrap();
    cluster.start_and_unseal(old).await.unwrap();
    let rotated = cluster.cli(leader).run(&["operator", "raft", "rotate-keys"]).await.unwrap();
    assert_eq!(rotated.code, 0, "{}", rotated.stderr);
    wait::until("the end of the rotation", TIMEOUT, || async {
        let keys = cluster.cli(leader).run(&["operator", "raft", "key-status"]).await.unwrap().stdout;
        let is_current = keys.lines().any(|line| line.starts_with(&node.name()) && line.ends_with("current"));
        if is_current && node.log().contains("uses a new TLS key") { Ok(()) } else { Err(keys) }
    })
    .await
    .unwrap();
    node.kill();
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    std::fs::rename(&image, node.data_dir()).unwrap();
    node.start().await.unwrap();
    wait_for_warning(node, "is probably an old copy").await;
    // By then, the node has heard nothing from the others for long enough to doubt the quorum.
    wait_for_warning(node, &cluster.at(leader).name()).await;
    let status = node.seal_status().await.unwrap().to_string();
    assert!(!status.contains("raft recover"), "{status}");
}

#[tokio::test]
async fn safe_to_stop_tests_the_links_that_an_idle_cluster_does_not_use() {
    let (cluster, [leader, one, other]) = start().await;
    assert_eq!(reasons_against_stop(&cluster, leader, leader).await, "[]");
    cluster.net().lose_large_packets(leader, other, MAX_BYTES);
    let reasons = reasons_against_stop(&cluster, leader, one).await;
    assert!(reasons.contains(&cluster.at(other).name()) && reasons.contains("MTU"), "{reasons}");
    assert_eq!(reasons_against_stop(&cluster, leader, other).await, "[]");

    cluster.net().heal();
    for (from, to) in [(one, other), (other, one)] {
        cluster.net().lose_large_packets(from, to, MAX_BYTES);
    }
    let reasons = reasons_against_stop(&cluster, leader, leader).await;
    assert!(reasons.contains("failed a test with large messages"), "{reasons}");
}
