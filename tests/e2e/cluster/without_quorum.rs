//! A node without a quorum serves reads if an operator has allowed it. `src/core/tests` has the rules.

use std::time::Duration;

use bytes::Bytes;
use keystead_chaos::{Cluster, Node, wait};
use serde_json::json;

use crate::common::{ready_cluster, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Allows reads of `secret/`, and waits until every node has applied that.
async fn allow_reads(cluster: &Cluster, max_age: &str) {
    cluster.at(0).put("app", &json!({ "password": "old" })).await.unwrap();
    let args = ["write", "sys/config/reads-without-quorum", "mounts=secret", &format!("max_age={max_age}")];
    let written = cluster.cli(0).run(&args).await.unwrap();
    assert_eq!(written.code, 0, "{}", written.stderr);
    for node in cluster.nodes() {
        node.get("app").await.unwrap();
    }
}

async fn status(node: &Node, path: &str, headers: &[(&str, &str)]) -> u16 {
    node.client().send("GET", path, Bytes::new(), headers).await.unwrap().status
}

#[tokio::test]
async fn the_last_node_serves_reads_until_it_restarts() {
    let cluster = ready_cluster().await;
    allow_reads(&cluster, "1h").await;
    let last = cluster.leader().await.unwrap();
    let node = cluster.at(last);
    cluster.kill_together(&cluster.others(last)).unwrap();
    node.wait_for_health(&[474], TIMEOUT).await.unwrap();

    let reads = (0..32).map(|_| node.call("GET", "secret/data/app", None));
    for answer in futures_util::future::join_all(reads).await {
        let answer = answer.unwrap().ok().unwrap();
        assert_eq!(answer.data()["data"]["password"], "old");
        assert!(answer.header("x-keystead-data-age").unwrap().parse::<u64>().unwrap() >= 5);
    }
    let printed = cluster.cli(last).run(&["kv", "get", "secret/app"]).await.unwrap();
    assert!(
        printed.stdout.contains("old") && printed.stderr.contains("This node has no quorum"),
        "{printed:?}"
    );
    let warnings = node.seal_status().await.unwrap()["warnings"].to_string();
    assert!(warnings.contains("serves reads of some mounts without a quorum"), "{warnings}");
    for (path, expected) in [
        ("/v1/secret/data/unknown", 503),
        ("/v1/sys/health?standbyok=true", 474),
        ("/v1/sys/health?standbyok=true&readonlyok=true", 200),
        ("/readyz", 503),
        ("/readyz?readonlyok=true", 200),
    ] {
        assert_eq!(status(node, path, &[]).await, expected, "{path}");
    }
    assert_eq!(status(node, "/v1/secret/data/app", &[("X-Keystead-Require-Quorum", "true")]).await, 503);

    node.kill();
    node.start().await.unwrap();
    cluster.unseal(node).await.unwrap();
    node.wait_for_health(&[474], TIMEOUT).await.unwrap();
    assert_eq!(status(node, "/v1/secret/data/app", &[]).await, 503);
    assert_eq!(status(node, "/readyz?readonlyok=true", &[]).await, 503);
}

#[tokio::test]
async fn the_minority_side_serves_old_data_for_a_limited_time() {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    allow_reads(&cluster, "20s").await;
    let leader = cluster.leader().await.unwrap();
    let minority = cluster.others(leader)[0];
    let node = cluster.at(minority);
    cluster.net().isolate(minority);
    cluster.at(leader).put("app", &json!({ "password": "new" })).await.unwrap();
    // The first read waits as long as for an election.
    assert_eq!(node.get("app").await.unwrap().unwrap()["password"], "old");
    wait::until("the time to be over", TIMEOUT, || async {
        let answer = node.call("GET", "secret/data/app", None).await.unwrap();
        let age_s = answer.header("x-keystead-data-age").map(|age| age.parse::<u64>().unwrap());
        assert!(age_s < Some(20), "{age_s:?}");
        if answer.status == 503 { Ok(()) } else { Err(answer.text()) }
    })
    .await
    .unwrap();

    cluster.net().heal();
    node.wait_for_health(&[200, 429], TIMEOUT).await.unwrap();
    let answer = node.call("GET", "secret/data/app", None).await.unwrap();
    assert_eq!(
        (&answer.data()["data"]["password"], answer.header("x-keystead-data-age")),
        (&json!("new"), None)
    );
}
