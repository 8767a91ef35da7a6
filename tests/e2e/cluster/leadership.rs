//! Leadership transfers on request cause no client errors.

use std::time::{Duration, Instant};

use crate::common::{ready_cluster, test_size, time_limit};
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use keystead_chaos::{
    Cluster,
    load::{Load, WriteOutcome},
    wait,
};
use rustix::process::Signal;
use serde_json::json;

/// Waits until a node other than `former` leads and returns its number.
async fn wait_for_new_leader(cluster: &Cluster, former: usize) -> usize {
    wait::until("another leader", Duration::from_secs(10), || async {
        match cluster.leader().await {
            Ok(leader) if leader != former => Ok(leader),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap()
}

#[tokio::test]
async fn planned_leadership_transfers_fail_no_request() {
    let cluster = ready_cluster().await;
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 4, Duration::from_millis(5));
    let transfers = test_size(6, 20, 20);
    let mut times = Vec::with_capacity(transfers);
    for number in 0..transfers {
        let leader = cluster.leader().await.unwrap();
        let through = cluster.at((leader + 1 + number % 2) % 3);
        through.get("transfer/warm").await.unwrap();
        // Send the request to the leader and to standbys in turn.
        let asked = cluster.at((leader + number) % 3);
        let answer = asked.call("PUT", "sys/step-down", None).await.unwrap();
        assert_eq!(answer.status, 204, "{}", answer.text());
        let start = Instant::now();
        through.put("transfer/next", &json!({ "number": number })).await.unwrap();
        times.push(start.elapsed());
        wait_for_new_leader(&cluster, leader).await;
    }
    let history = load.stop().await;
    assert_eq!(
        history.count(WriteOutcome::Refused) + history.count(WriteOutcome::Unknown),
        0,
        "requests failed"
    );
    assert!(history.count(WriteOutcome::Acknowledged) > transfers);
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    times.sort_unstable();
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    assert!(median < time_limit(Duration::from_millis(100)), "median {median:?} of {times:?}");
    assert!(worst < time_limit(Duration::from_millis(500)), "worst {worst:?} of {times:?}");
}

#[tokio::test]
async fn a_stopping_leader_answers_all_pending_requests() {
    const PARALLEL_WRITES: usize = 64;
    let cluster = ready_cluster().await;
    for round in 0..3 {
        let leader = cluster.leader().await.unwrap();
        let node = cluster.at(leader);
        let put = |n: usize| {
            let client = node.client();
            async move {
                let body = json!({ "data": { "n": n } });
                client.call("POST", &format!("secret/data/stop/{round}/{n}"), Some(&body)).await
            }
        };
        // The first requests open the connections, so that the next ones are sent at once.
        join_all((0..PARALLEL_WRITES).map(put)).await;
        let mut asked: FuturesUnordered<_> = (0..PARALLEL_WRITES).map(put).collect();
        let mut answers = vec![asked.next().await.unwrap()];
        node.signal(Signal::TERM).unwrap();
        answers.extend(asked.collect::<Vec<_>>().await);
        for answer in answers {
            assert_eq!(answer.unwrap().status, 200, "round {round}");
        }
        assert!(node.wait_for_exit(Duration::from_secs(20)).await.unwrap().success());
        wait_for_new_leader(&cluster, leader).await;
        cluster.start_and_unseal(leader).await.unwrap();
        for n in 0..PARALLEL_WRITES {
            let found = cluster.at(leader).get(&format!("stop/{round}/{n}")).await.unwrap();
            assert_eq!(found.unwrap()["n"], n);
        }
    }
}

#[tokio::test]
async fn step_down_needs_permission_and_a_successor() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    for at in [leader, others[0]] {
        let stranger = cluster.at(at).client().without_token();
        assert_eq!(stranger.call("PUT", "sys/step-down", None).await.unwrap().status, 403);
    }
    assert_eq!(cluster.leader().await.unwrap(), leader);

    let safe = |at: usize| {
        let cluster = &cluster;
        async move { cluster.at(at).call("GET", "sys/ha/safe-to-stop", None).await.unwrap().data() }
    };
    let name = |at: usize| cluster.at(at).name();
    let data = safe(others[0]).await;
    assert_eq!((&data["safe"], &data["node_id"]), (&json!(true), &json!(name(others[0]))), "{data}");
    assert_eq!(safe(leader).await["leader"], json!(true));

    // Both others are sealed, so no node can take over and the leader continues.
    for other in &others {
        assert_eq!(cluster.at(*other).call("PUT", "sys/seal", None).await.unwrap().status, 204);
    }
    let refused = wait::until("a refusal that names the sealed nodes", Duration::from_secs(20), || async {
        let answer = cluster.at(leader).call("PUT", "sys/step-down", None).await.unwrap();
        if answer.status == 400 { Ok(answer.errors()) } else { Err(answer.status) }
    })
    .await
    .unwrap();
    for other in &others {
        assert!(refused.contains(&format!("{} is sealed", name(*other))), "{refused}");
    }
    assert_eq!(cluster.leader().await.unwrap(), leader);
    cluster.at(leader).put("goes/on", &json!({ "n": 1 })).await.unwrap();
    let data = safe(leader).await;
    assert!(
        data["safe"] == json!(false) && data["reasons"][0].as_str().unwrap().contains("sealed"),
        "{data}"
    );

    // With one node stopped, the other two form the quorum. From then on it is unsafe to stop
    // another one.
    cluster.unseal_all().await.unwrap();
    wait::until("the node to be safe to stop again", Duration::from_secs(20), || async {
        let data = safe(others[0]).await;
        if data["safe"] == json!(true) { Ok(()) } else { Err(data.to_string()) }
    })
    .await
    .unwrap();
    cluster.at(others[1]).stop().await.unwrap();
    let data = safe(others[0]).await;
    assert_eq!(data["safe"], json!(false), "{data}");
    let reasons = data["reasons"].to_string();
    assert!(reasons.contains("the quorum would be lost: 1 of 3 voters"), "{reasons}");
    assert!(reasons.contains(&name(others[1])), "{reasons}");
    let query = format!("sys/ha/safe-to-stop?node={}", name(others[1]));
    let dead = cluster.at(leader).call("GET", &query, None).await.unwrap().data();
    assert_eq!(dead["safe"], json!(true), "a node that is already down is safe to stop: {dead}");
}

#[tokio::test]
async fn safe_to_stop_refuses_a_node_with_an_invalid_configuration() {
    let cluster = ready_cluster().await;
    let node = cluster.at(0);
    let reasons = async |what: &str, good: fn(&str) -> bool| {
        wait::until(what, Duration::from_secs(20), || async {
            let data = node.call("GET", "sys/ha/safe-to-stop", None).await.unwrap().data();
            let reasons = data["reasons"].to_string();
            if good(&reasons) { Ok(()) } else { Err(reasons) }
        })
        .await
        .unwrap();
    };
    let aside = node.config_file().with_extension("aside");
    std::fs::rename(node.config_file(), &aside).unwrap();
    reasons("the missing file to be noticed", |reasons| reasons.contains("would not start again")).await;
    assert!(node.log().contains("a restart of this node would fail"), "{}", node.log());
    std::fs::rename(&aside, node.config_file()).unwrap();
    reasons("the file to be usable again", |reasons| reasons == "[]").await;
}

#[tokio::test]
async fn a_leader_without_a_majority_reports_standby() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    cluster.kill_together(&others).unwrap();
    let node = cluster.at(leader);
    let health = async |expected: u16| {
        wait::until(&format!("health {expected}"), Duration::from_secs(20), || async {
            let answer = node.call("GET", "sys/health", None).await.map_err(|error| error.to_string())?;
            if answer.status == expected { Ok(()) } else { Err(answer.text()) }
        })
        .await
        .unwrap();
    };
    health(474).await;
    assert_eq!(node.call("GET", "sys/leader", None).await.unwrap().json()["is_self"], json!(false));
    assert!(node.log().contains("reaches no majority"), "{}", node.log());
    cluster.start_and_unseal_together(&others).await.unwrap();
    cluster.wait_writable(leader, Duration::from_secs(20)).await.unwrap();
}
