//! Failover: no acknowledged write is lost, no write runs twice, and a new leader serves within two
//! seconds.

use std::time::{Duration, Instant};

use crate::common::{ready_cluster, three_nodes, time_limit};
use keystead_chaos::{
    Cluster, Direction,
    load::{Load, WriteOutcome},
    wait,
};
use serde_json::json;

/// Number of times the leader is killed.
fn kills() -> usize {
    crate::common::test_size(6, 10, 100)
}

/// Kills the leader under load and returns the time until a survivor completes the next write.
/// Then it restarts the killed node.
async fn measure_failover(cluster: &Cluster, number: usize) -> Duration {
    let leader = cluster.leader().await.unwrap();
    let survivor = cluster.others(leader)[number % 2];
    let through = cluster.at(survivor);
    // Open the connection first, so that the measured time has no TLS handshake.
    through.get("failover/warm").await.unwrap();
    cluster.at(leader).kill();
    let start = Instant::now();
    through.put("failover/next", &json!({ "kill": number })).await.unwrap();
    let took = start.elapsed();
    Box::pin(cluster.start_and_unseal(leader)).await.unwrap();
    took
}

#[tokio::test]
async fn killed_leaders_lose_no_acknowledged_write() {
    let cluster = ready_cluster().await;
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 4, Duration::from_millis(5));
    let mut times = Vec::with_capacity(kills());
    for number in 0..kills() {
        load.wait_for_writes(10).await.unwrap();
        times.push(Box::pin(measure_failover(&cluster, number)).await);
    }
    let history = load.stop().await;
    assert!(history.count(WriteOutcome::Acknowledged) > kills() * 10);
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    times.sort_unstable();
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    assert!(median < time_limit(Duration::from_secs(1)), "median {median:?} of {times:?}");
    assert!(worst < time_limit(Duration::from_secs(2)), "worst {worst:?} of {times:?}");
}

/// Increments the counter through a standby.
/// Kills the leader after the write is committed and before the standby receives the reply.
async fn kill_between_commit_and_reply(cluster: &Cluster, value: u64) {
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[(value % 2) as usize];
    // Connect the standby to the leader first, so that the request is not delayed.
    cluster.wait_writable(standby, Duration::from_secs(10)).await.unwrap();
    let net = cluster.net();
    net.block(standby, leader, Direction::Replies);

    let through = cluster.at(standby).client();
    let body = json!({ "data": { "n": value + 1 }, "options": { "cas": value } });
    let raising = tokio::spawn(async move { through.call("POST", "secret/data/counter", Some(&body)).await });
    wait::until("the increment to be committed", Duration::from_secs(10), || async {
        let seen = cluster.at(leader).get("counter").await.map_err(|error| error.to_string())?;
        if seen.as_ref().is_some_and(|seen| seen["n"] == value + 1) {
            Ok(())
        } else {
            Err(format!("{seen:?}"))
        }
    })
    .await
    .unwrap();
    assert!(!raising.is_finished(), "the reply is held back");
    cluster.at(leader).kill();
    net.cut(standby, leader);
    net.heal();

    let answer = raising.await.unwrap().unwrap();
    assert_eq!(answer.status, 200, "the client receives the result of its write: {}", answer.text());
    assert_eq!(answer.data()["version"], value + 1);
    Box::pin(cluster.start_and_unseal(leader)).await.unwrap();
}

#[tokio::test]
async fn a_write_runs_once_when_the_leader_dies_before_it_answers() {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    for value in 0..kills() as u64 {
        Box::pin(kill_between_commit_and_reply(&cluster, value)).await;
    }
    for node in cluster.nodes() {
        assert_eq!(node.get("counter").await.unwrap().unwrap()["n"], kills() as u64);
        let metadata = node.call("GET", "secret/metadata/counter", None).await.unwrap().data();
        assert_eq!(metadata["current_version"], kills() as u64, "each increment creates one version");
    }
}

#[tokio::test]
async fn a_write_lost_with_the_leader_runs_once_on_the_next() {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    for round in 0..3u64 {
        let leader = cluster.leader().await.unwrap();
        let standby = cluster.others(leader)[0];
        cluster.wait_writable(standby, Duration::from_secs(10)).await.unwrap();
        cluster.net().block(standby, leader, Direction::Requests);
        let through = cluster.at(standby).client();
        let body = json!({ "data": { "round": round }, "options": { "cas": round } });
        let writing =
            tokio::spawn(async move { through.call("POST", "secret/data/inflight", Some(&body)).await });
        tokio::time::sleep(Duration::from_millis(100)).await; // usually enough for the request to be sent; the result does not depend on it
        cluster.at(leader).kill();
        cluster.net().cut(standby, leader);
        cluster.net().heal();
        let answer = writing.await.unwrap().unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(answer.data()["version"], round + 1);
        Box::pin(cluster.start_and_unseal(leader)).await.unwrap();
    }
}

#[tokio::test]
async fn a_hanging_leader_delays_requests_of_standbys_only_briefly() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[0];
    let through = cluster.at(standby);
    through.put("hang", &json!({ "n": 0 })).await.unwrap();
    cluster.at(leader).pause().unwrap();
    let start = Instant::now();
    let body = json!({ "data": { "n": 1 }, "options": { "cas": 1 } });
    let client = through.client();
    let (written, read) =
        tokio::join!(client.call("POST", "secret/data/hang", Some(&body)), through.get("hang"));
    let took = start.elapsed();
    cluster.at(leader).resume().unwrap();
    let written = written.unwrap();
    assert_eq!(written.status, 200, "{}", written.text());
    assert_eq!(written.data()["version"], 2, "it was executed once");
    assert!(read.unwrap().is_some());
    assert!(took < time_limit(Duration::from_secs(3)), "took {took:?}");
}

#[tokio::test]
async fn writes_without_a_quorum_are_refused_with_retry_after() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("before", &json!({ "n": 1 })).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    let survivor = cluster.at(others[0]);
    cluster.at(leader).kill();
    cluster.at(others[1]).kill();
    let start = Instant::now();
    let answer =
        survivor.client().call("POST", "secret/data/lonely", Some(&json!({ "data": {} }))).await.unwrap();
    assert_eq!(answer.status, 503, "{}", answer.text());
    assert!(answer.header("retry-after").is_some());
    let why = answer.errors();
    assert!(why.contains("local node not active but active cluster node not found: No quorum: "), "{why}");
    assert!(why.contains("run `keystead operator raft recover -config=FILE`"), "{why}");
    assert!(start.elapsed() < Duration::from_secs(12), "bounded: {:?}", start.elapsed());
    // Endpoints about the node itself work without a quorum.
    survivor.wait_for_health(&[474], Duration::from_secs(10)).await.unwrap();
    assert_eq!(survivor.call("GET", "sys/leader", None).await.unwrap().status, 200);

    Box::pin(cluster.start_and_unseal(leader)).await.unwrap();
    cluster.wait_writable(others[0], Duration::from_secs(20)).await.unwrap();
    assert_eq!(survivor.get("before").await.unwrap().unwrap()["n"], 1);
}

#[tokio::test]
async fn an_isolated_leader_reports_unknown_outcomes_soon() {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    // The client's time limit of 15 s fails the test.
    let (client, body) = (cluster.at(leader).client(), json!({ "data": {} }));
    cluster.net().isolate(leader);
    // Writes to one secret wait for each other.
    let writes = (0..32).map(|_| client.call("POST", "secret/data/isolated", Some(&body)));
    for answer in futures_util::future::join_all(writes).await {
        let answer = answer.unwrap();
        let unknown = answer.status == 409 && answer.errors().contains("outcome unknown");
        assert!(unknown || answer.status == 503, "{}", answer.text());
    }
    cluster.net().heal();
    cluster.wait_writable(leader, Duration::from_secs(20)).await.unwrap();
}

#[tokio::test]
async fn stopping_a_node_that_just_lost_its_quorum_aborts_its_requests() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    for other in cluster.others(leader) {
        cluster.at(other).kill();
    }
    let (node, body) = (cluster.at(leader), json!({ "data": {} }));
    let client = node.client();
    let stop = async {
        // This warning comes before the node gives up its leadership.
        wait::until_now("the warning about the quorum", time_limit(Duration::from_secs(10)), || {
            if node.log().contains("No quorum: ") { Ok(()) } else { Err(node.log()) }
        })
        .await
        .unwrap();
        node.stop().await.unwrap()
    };
    let (_, status) = tokio::join!(client.call("POST", "secret/data/late", Some(&body)), stop);
    assert!(status.success(), "{status}");
    assert!(!node.log().contains("connections were cut at the deadline"), "{}", node.log());
}
