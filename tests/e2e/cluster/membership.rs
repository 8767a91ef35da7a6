//! Membership changes under load: joining, leaving, promotion, demotion, new addresses and
//! upgrades.

use crate::common::digests;
use crate::common::logs;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::common::{ready_cluster, test_size, three_nodes};
use keystead_chaos::{
    Clock, Cluster, Faults, Node, Response,
    load::{Load, WriteOutcome},
    ports, wait,
};
use keystead_raft::FEATURE_LEVEL;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(40);
const AUTOPILOT: &str = "sys/storage/raft/autopilot/configuration";

async fn put(node: &Node, path: &str, body: &Value) -> Response {
    node.call("PUT", path, Some(body)).await.unwrap()
}

async fn change(node: &Node, what: &str, member: &str) -> Response {
    put(node, &format!("sys/storage/raft/{what}"), &json!({ "server_id": member })).await
}

fn assert_no_content(answer: &Response) {
    assert_eq!(answer.status, 204, "{}", answer.text());
}

/// Waits until the cluster has exactly these voters and non-voters and one leader.
/// Returns the leader's name.
async fn wait_for_members(cluster: &Cluster, voters: &[&str], others: &[&str]) -> String {
    wait::until("the expected members", TIMEOUT, || async {
        let servers = cluster.servers().await.map_err(|error| error.to_string())?;
        let named = |fits: &dyn Fn(&Value) -> bool| -> Vec<String> {
            let fitting = servers.iter().filter(|server| fits(server));
            fitting.map(|server| server["node_id"].as_str().unwrap().to_owned()).collect()
        };
        let leads = named(&|server| server["leader"] == true);
        let same = named(&|server| server["voter"] == true) == voters
            && named(&|server| server["voter"] == false) == others
            && leads.len() == 1;
        if same { Ok(leads[0].clone()) } else { Err(json!(servers).to_string()) }
    })
    .await
    .unwrap()
}

async fn join_node(cluster: &Cluster, name: &str) -> Node {
    let node = cluster.node(cluster.new_node_config(name).unwrap());
    node.start().await.unwrap();
    cluster.unseal(&node).await.unwrap();
    node
}

/// Waits until the seal status of a node has a warning that contains `text`.
async fn wait_for_warning(node: &Node, text: &str) {
    wait::until("a warning", TIMEOUT, || async {
        let status = node.seal_status().await.map_err(|error| error.to_string())?;
        if status["warnings"].to_string().contains(text) { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_cluster_grows_to_five_and_shrinks_under_load() {
    let cluster = ready_cluster().await;
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 4, Duration::from_millis(5));
    let first = cluster.at(0);
    assert_no_content(&put(first, AUTOPILOT, &json!({ "server_stabilization_time": "1s" })).await);
    let (n4, n5) = (join_node(&cluster, "n4").await, join_node(&cluster, "n5").await);
    wait_for_members(&cluster, &["n1", "n2", "n3", "n4", "n5"], &[]).await;
    let state = wait::until("all to be healthy", TIMEOUT, || async {
        let state = first.call("GET", "sys/storage/raft/autopilot/state", None).await.unwrap().data();
        if state["healthy"] == true { Ok(state) } else { Err(state.to_string()) }
    })
    .await
    .unwrap();
    assert_eq!(
        (&state["failure_tolerance"], &state["servers"]["n5"]["status"]),
        (&json!(2), &json!("voter"))
    );

    // Members can be demoted and promoted, including the leader. Demoting a non-voter is an error.
    assert_no_content(&change(first, "demote", "n4").await);
    let at_once = cluster.servers().await.unwrap();
    assert!(
        at_once.iter().any(|server| server["node_id"] == "n4" && server["voter"] == false),
        "{at_once:?}"
    );
    wait_for_members(&cluster, &["n1", "n2", "n3", "n5"], &["n4"]).await;
    let twice = change(first, "demote", "n4").await;
    assert!(twice.status == 400 && twice.errors().contains("server is not a voter"), "{}", twice.text());
    assert_no_content(&change(first, "promote", "n4").await);
    let leader = wait_for_members(&cluster, &["n1", "n2", "n3", "n4", "n5"], &[]).await;
    let twice = change(first, "promote", "n4").await;
    assert!(twice.status == 400 && twice.errors().contains("server is not a non-voter"), "{}", twice.text());
    assert_no_content(&change(first, "demote", &leader).await);
    let four: Vec<&str> = ["n1", "n2", "n3", "n4", "n5"].into_iter().filter(|name| *name != leader).collect();
    let next = wait_for_members(&cluster, &four, &[&leader]).await;
    assert_ne!(next, leader);
    assert_no_content(&change(first, "promote", &leader).await);
    wait_for_members(&cluster, &["n1", "n2", "n3", "n4", "n5"], &[]).await;

    let (one, two) =
        tokio::join!(change(first, "remove-peer", "n4"), change(cluster.at(1), "remove-peer", "n5"));
    assert_no_content(&one);
    assert_no_content(&two);
    wait_for_members(&cluster, &["n1", "n2", "n3"], &[]).await;
    let history = load.stop().await;
    let failed = history.count(WriteOutcome::Refused) + history.count(WriteOutcome::Unknown);
    assert_eq!(failed, 0, "{:?}", history.refusals);
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();

    // A removed node seals itself and says why, also after a restart.
    wait_for_warning(&n4, "this node was removed from the cluster").await;
    n5.stop().await.unwrap();
    n5.start().await.unwrap();
    wait_for_warning(&n5, "operator raft rebuild").await;
    for removed in [&n4, &n5] {
        let health = removed.call("GET", "sys/health?standbyok=true", None).await.unwrap();
        assert_eq!(health.status, 530, "{}", health.text());
        assert_eq!(health.json()["removed_from_cluster"], true);
        assert_eq!(removed.seal_status().await.unwrap()["sealed"], true);
    }
    wait_for_members(&cluster, &["n1", "n2", "n3"], &[]).await;
}

#[tokio::test]
async fn a_non_voter_gets_a_vote_only_by_promotion() {
    let cluster = ready_cluster().await;
    assert_no_content(&put(cluster.at(0), AUTOPILOT, &json!({ "server_stabilization_time": "1s" })).await);
    let mut config = cluster.new_node_config("n4").unwrap();
    config.storage_lines.push("retry_join_as_non_voter = true".into());
    let n4 = cluster.node(config);
    n4.start().await.unwrap();
    cluster.unseal(&n4).await.unwrap();
    // A node that joins later as a voter is promoted after the stabilization time.
    let _n5 = join_node(&cluster, "n5").await;
    wait_for_members(&cluster, &["n1", "n2", "n3", "n5"], &["n4"]).await;
    assert_no_content(&change(cluster.at(0), "promote", "n4").await);
    wait_for_members(&cluster, &["n1", "n2", "n3", "n4", "n5"], &[]).await;
}

#[tokio::test]
async fn members_cannot_leave_without_a_quorum() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    let (alive, dead) = (cluster.at(others[0]).name(), cluster.at(others[1]).name());
    cluster.at(others[1]).kill();
    let asked = cluster.at(leader);
    wait::until("the dead member to be noticed", TIMEOUT, || async {
        let data = asked.call("GET", "sys/ha/safe-to-stop", None).await.unwrap().data();
        if data["safe"] == false { Ok(()) } else { Err(data.to_string()) }
    })
    .await
    .unwrap();
    for what in ["demote", "remove-peer"] {
        let refused = change(asked, what, &alive).await;
        assert_eq!(refused.status, 400);
        let why = refused.errors();
        assert!(why.contains("would leave no quorum: 2 of 3 voters can be reached"), "{why}");
    }
    assert_no_content(&change(asked, "remove-peer", &dead).await);
    // One of two voters may leave, even if two requests ask for it at the same time.
    let (one, two) = tokio::join!(change(asked, "remove-peer", &alive), change(asked, "remove-peer", &alive));
    assert_no_content(&one);
    assert_no_content(&two);
    let left = asked;
    wait::until("the last voter to serve", TIMEOUT, || async {
        let answer = left.call("GET", "sys/leader", None).await.map_err(|error| error.to_string())?;
        if answer.json()["is_self"] == true { Ok(()) } else { Err(answer.text()) }
    })
    .await
    .unwrap();
    let last = change(left, "remove-peer", &left.name()).await;
    assert!(last.status == 400 && last.errors().contains("the last voter"), "{}", last.text());
    left.put("still/there", &json!({ "n": 1 })).await.unwrap();
}

#[tokio::test]
async fn the_addresses_of_all_nodes_can_change_at_once() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("before", &json!({ "n": 1 })).await.unwrap();
    for node in cluster.nodes() {
        node.stop().await.unwrap();
    }
    let apis: Vec<_> = cluster.nodes().iter().map(|_| ports::free().unwrap()).collect();
    for (at, node) in cluster.nodes().iter().enumerate() {
        let port = ports::free().unwrap();
        let apis = apis.clone();
        node.configure(|config| {
            let ca = config.retry_join[0].1.clone();
            (config.api, config.cluster, config.cluster_advertised) = (apis[at], port, port);
            let others = apis.iter().enumerate().filter(|(other, _)| *other != at);
            config.retry_join = others.map(|(_, api)| (*api, ca.clone())).collect();
        });
    }
    for node in cluster.nodes() {
        node.start().await.unwrap();
    }
    cluster.unseal_all().await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for (at, node) in cluster.nodes().iter().enumerate() {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(node.get("before").await.unwrap().unwrap()["n"], 1);
    }
    // The cluster directory must list the new addresses too.
    let wanted: Vec<String> = cluster.nodes().iter().map(|node| node.config().cluster.to_string()).collect();
    wait::until("the directory to have the new addresses", TIMEOUT, || async {
        let servers = cluster.servers().await.map_err(|error| error.to_string())?;
        let listed: Vec<_> =
            servers.iter().map(|server| server["address"].as_str().unwrap_or_default()).collect();
        if listed == wanted { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_rolling_upgrade_raises_the_feature_level() {
    let next = crate::common::next_release();
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    let is_raised = || cluster.nodes().iter().any(|node| node.log().contains("feature level was raised"));
    for at in 0..3 {
        let clients: Vec<_> = cluster.others(at).iter().map(|other| cluster.at(*other).client()).collect();
        let load = Load::start(&clients, 4, Duration::from_millis(5));
        // Wait for `safe-to-stop`, so that the previously upgraded node follows again.
        wait::until("the node to be safe to stop", TIMEOUT, || async {
            let data = cluster.at(at).call("GET", "sys/ha/safe-to-stop", None).await.unwrap().data();
            if data["safe"] == true { Ok(()) } else { Err(data.to_string()) }
        })
        .await
        .unwrap();
        assert!(!is_raised(), "n{} still has the old release", at + 1);
        cluster.at(at).stop().await.unwrap();
        cluster.at(at).configure(|config| config.binary = Some(next.clone()));
        Box::pin(cluster.start_and_unseal(at)).await.unwrap();
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        let history = load.stop().await;
        let failed = history.count(WriteOutcome::Refused) + history.count(WriteOutcome::Unknown);
        assert_eq!(failed, 0, "rolling n{}: {:?}", at + 1, history.refusals);
        assert!(history.count(WriteOutcome::Acknowledged) > 0);
    }
    wait::until("the level to rise", TIMEOUT, || async {
        if is_raised() { Ok(()) } else { Err("no leader has logged it".to_owned()) }
    })
    .await
    .unwrap();
    // A member with the old release must refuse to start. The read makes sure that it has applied
    // the new feature level before. Otherwise it would start and be refused by the other members.
    cluster.at(2).get("chaos/serves").await.unwrap().expect("it was written above");
    cluster.at(2).stop().await.unwrap();
    cluster.at(2).configure(|config| config.binary = None);
    cluster.at(2).spawn().unwrap();
    assert!(!cluster.at(2).wait_for_exit(TIMEOUT).await.unwrap().success());
    let log = cluster.at(2).log();
    let (old, new) = (FEATURE_LEVEL, FEATURE_LEVEL + 1);
    assert!(log.contains(&format!("this release is at feature level {old}")), "{log}");
    assert!(log.contains(&format!("at level {new} or newer")), "{log}");
    // A new node with the old release cannot join either.
    let newcomer = cluster.node(cluster.new_node_config("n4").unwrap());
    newcomer.start().await.unwrap();
    let unsealing = cluster.unseal(&newcomer);
    let told = wait::until("the new node to report its old release", TIMEOUT, || async {
        let log = newcomer.log();
        if log.contains(&format!("this node is too old: its release is at feature level {old}")) {
            Ok(())
        } else {
            Err(log)
        }
    });
    let (_, told) = tokio::join!(unsealing, told);
    told.unwrap();
}

/// Terms in which a node was the leader, according to its log.
fn led_terms(node: &Node) -> Vec<u64> {
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains("this node leads"));
    lines
        .map(|line| {
            let after = line.split_once("term").unwrap_or_else(|| panic!("no term in {line}")).1;
            let digits = after.trim_start_matches(|c: char| !c.is_ascii_digit());
            digits.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap()
        })
        .collect()
}

#[tokio::test]
async fn membership_changes_never_create_two_quorums() {
    let rounds = test_size(1, 1, 10);
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    // Write more than the logs keep, so that a joining node needs a snapshot.
    for n in 0..60 {
        let value = format!("{n}-{}", "x".repeat(700 << 10));
        cluster.at(0).put("large", &json!({ "value": value })).await.unwrap();
    }
    for at in 0..3 {
        logs::wait_until_purged(&cluster, at, 32 << 20).await;
    }
    assert_no_content(&put(cluster.at(0), AUTOPILOT, &json!({ "server_stabilization_time": "1s" })).await);
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 4, Duration::from_millis(5));
    let mut others = Vec::new();
    for round in 0..rounds {
        // A node joins while the leader is paused for longer than its lease. The old leader resumes
        // in a cluster with members that it does not know.
        let name = format!("x{round}");
        let extra = cluster.node(cluster.new_node_config(&name).unwrap());
        extra.start().await.unwrap();
        let leader = cluster.leader().await.unwrap();
        let through = cluster.others(leader)[0];
        let sleeps = async {
            cluster.at(leader).pause().unwrap();
            let next = cluster.leader_among(&cluster.others(leader), TIMEOUT).await;
            cluster.at(leader).resume().unwrap();
            next.unwrap()
        };
        let (joined, next) = tokio::join!(cluster.unseal_until_joined(&extra), sleeps);
        joined.unwrap();
        assert_ne!(next, leader);
        assert!(extra.log().contains("snapshot installed"), "the new member joined without a snapshot");
        wait_for_members(&cluster, &["n1", "n2", "n3", &name], &[]).await;

        // A member loses its disk and joins as a new member. The leader is killed while this
        // node installs a snapshot.
        let replaced = cluster.at(leader);
        replaced.kill();
        replaced.wipe().unwrap();
        replaced.start().await.unwrap();
        let dies = async {
            cluster.at(next).kill();
            Box::pin(cluster.start_and_unseal(next)).await
        };
        let (joined, back) = tokio::join!(cluster.unseal_until_joined(replaced), dies);
        joined.unwrap();
        back.unwrap();
        wait_for_members(&cluster, &["n1", "n2", "n3", &name], &[]).await;
        wait::until("the extra member to be gone", TIMEOUT, || async {
            let answer = change(cluster.at(through), "remove-peer", &name).await;
            if answer.status == 204 { Ok(()) } else { Err(answer.text()) }
        })
        .await
        .unwrap();
        wait_for_members(&cluster, &["n1", "n2", "n3"], &[]).await;
        others.push(extra);
    }
    let history = load.stop().await;
    assert!(history.count(WriteOutcome::Acknowledged) > 0);
    // With two quorums, each would have acknowledged writes that the other does not have, or a term
    // would have two leaders.
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    let mut leaders = BTreeMap::new();
    for node in cluster.nodes().iter().chain(&others) {
        for term in led_terms(node) {
            let name = leaders.entry(term).or_insert_with(|| node.name());
            assert_eq!(*name, node.name(), "both led in term {term}");
        }
    }
    assert!(leaders.len() > rounds, "{leaders:?}");
    drop(others);
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn autopilot_removes_dead_members_and_ignores_clock_changes() {
    let cluster = Box::pin(three_nodes().configure(Faults::preload).ready()).await.unwrap();
    let config = json!({
        "cleanup_dead_servers": true, "min_quorum": 3, "dead_server_last_contact_threshold": "60s",
        "server_stabilization_time": "1s",
    });
    assert_no_content(&put(cluster.at(0), AUTOPILOT, &config).await);
    let n4 = join_node(&cluster, "n4").await;
    wait_for_members(&cluster, &["n1", "n2", "n3", "n4"], &[]).await;
    for (node, hours) in cluster.nodes().iter().zip([1, -1, 2]) {
        Faults::of(node).unwrap().set_ahead(Clock::Realtime, hours * 3_600_000).unwrap();
    }
    n4.kill();
    let killed = std::time::Instant::now();
    while killed.elapsed() < Duration::from_secs(50) {
        let servers = cluster.servers().await.unwrap();
        assert_eq!(servers.len(), 4, "removed after {:?}: {servers:?}", killed.elapsed());
        tokio::time::sleep(Duration::from_secs(1)).await; // the member must stay for this time
    }
    wait_for_members(&cluster, &["n1", "n2", "n3"], &[]).await;
    // `min_quorum` is 3, so another dead member stays.
    let leader = cluster.leader().await.unwrap();
    cluster.at(cluster.others(leader)[0]).kill();
    tokio::time::sleep(Duration::from_secs(65)).await; // the member must stay for this time
    assert_eq!(cluster.servers().await.unwrap().len(), 3);

    // The leader is now older than every threshold. n5 is admitted, but never answers, because it
    // cannot read a file that replication needs. Its silence counts from its join.
    let n5 = cluster.node(cluster.new_node_config("n5").unwrap());
    n5.start().await.unwrap();
    std::fs::create_dir(n5.data_dir().join("log-reversion")).unwrap();
    assert!(cluster.unseal(&n5).await.is_err());
    let admitted = Instant::now();
    while admitted.elapsed() < Duration::from_secs(3) {
        let state =
            cluster.at(leader).call("GET", "sys/storage/raft/autopilot/state", None).await.unwrap().data();
        assert_eq!(state["servers"]["n5"]["node_status"], "alive", "{state}");
        tokio::time::sleep(Duration::from_millis(200)).await; // the member must stay for this time
    }
    let _n6 = join_node(&cluster, "n6").await;
    cluster.wait_for_voters(4, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn reset_during_a_join_leaves_a_working_node() {
    let cluster = Box::pin(crate::common::one_node().ready()).await.unwrap();
    let node = cluster.node(cluster.new_node_config("n2").unwrap());
    node.start().await.unwrap();
    let reset = async {
        // Replication starts within milliseconds after this line.
        while !node.log().contains("this node's key on the cluster port") {
            tokio::task::yield_now().await;
        }
        put(&node, "sys/unseal", &json!({ "reset": true })).await
    };
    wait::until("n2 to find the cluster", TIMEOUT, || async {
        let status = node.seal_status().await.unwrap();
        if status["initialized"] == true { Ok(()) } else { Err(status) }
    })
    .await
    .unwrap();
    // A reset waits for the answer to the last share, which comes after five seconds at the latest.
    cluster.at(0).pause().unwrap();
    for share in cluster.shares() {
        assert_eq!(put(&node, "sys/unseal", &json!({ "key": share })).await.status, 200);
    }
    cluster.at(0).resume().unwrap();
    tokio::time::timeout(TIMEOUT, reset).await.unwrap();

    cluster.unseal_until_joined(&node).await.unwrap();
    cluster.wait_for_voters(2, TIMEOUT).await.unwrap();
    node.put("joined", &json!({})).await.unwrap();
    assert!(!node.log().contains("panicked"), "{}", node.log());
}

#[tokio::test]
async fn the_preferred_leader_becomes_and_stays_leader() {
    let preferring = three_nodes().configure(|at, config| {
        if at == 2 {
            config.storage_lines.push("preferred_leader = true".into());
        }
    });
    let cluster = Box::pin(preferring.ready()).await.unwrap();
    wait::until("the preferred leader to lead", Duration::from_secs(90), || async {
        match cluster.leader().await {
            Ok(2) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    // After a requested step-down the preferred leader does not take over again at once. The log
    // messages are counted because elections can have other causes.
    let moves = || -> usize {
        let said = |node: &Node| node.log().matches("leadership goes to the preferred leader").count();
        cluster.nodes().iter().map(said).sum()
    };
    let before = moves();
    assert_eq!(cluster.at(0).call("PUT", "sys/step-down", None).await.unwrap().status, 204);
    cluster.leader_among(&cluster.others(2), TIMEOUT).await.unwrap();
    let until = Instant::now() + Duration::from_secs(40);
    while Instant::now() < until {
        assert_eq!(moves(), before);
        tokio::time::sleep(Duration::from_millis(500)).await; // leadership must not move for this time
    }
}
