//! The engine of the Raft log is chosen per node, and a node changes it by a rebuild.

use crate::common::ready_cluster;
use std::time::Duration;

use keystead_chaos::{Cluster, cluster::JOIN_TIMEOUT};
use serde_json::json;

const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The engine of a node, as the leader reports it.
async fn engine(cluster: &Cluster, at: usize) -> String {
    let leader = cluster.at(cluster.leader().await.unwrap());
    let status = leader.call("GET", "sys/ha-status", None).await.unwrap().ok().unwrap();
    let name = cluster.at(at).name();
    let nodes = status.data()["nodes"].as_array().unwrap().clone();
    let node = nodes.iter().find(|node| node["hostname"] == name.as_str()).unwrap();
    node["log_engine"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_node_changes_its_engine_by_a_rebuild() {
    let cluster = ready_cluster().await;
    let at = cluster.others(cluster.leader().await.unwrap())[0];
    let node = cluster.at(at);
    node.put("kept", &json!({ "n": 1 })).await.unwrap();
    for (next, before) in [("segments", "sled"), ("sled", "segments")] {
        assert_eq!(engine(&cluster, at).await, before);
        assert!(node.stop().await.unwrap().success());
        node.configure(|config| config.storage_lines = vec![format!("log_engine = \"{next}\"")]);
        let config = format!("-config={}", node.config_file().display());
        let length = node.log().len();
        node.spawn().unwrap();
        assert_eq!(node.wait_for_exit(SHORT_TIMEOUT).await.unwrap().code(), Some(1));
        let log = node.log()[length..].to_owned();
        assert!(log.contains(&format!("uses the engine \"{before}\"")), "{log}");
        assert!(log.contains("operator raft rebuild"), "{log}");
        let diagnosed = cluster.cli(at).run(&["operator", "diagnose", &config]).await.unwrap();
        assert!(diagnosed.stdout.contains("operator raft rebuild"), "{}", diagnosed.stdout);

        let rebuilt = cluster.cli(at).run(&["operator", "raft", "rebuild", &config, "-yes"]).await.unwrap();
        assert_eq!(rebuilt.code, 0, "{}", rebuilt.stderr);
        node.start().await.unwrap();
        cluster.unseal_until_joined(node).await.unwrap();
        cluster.wait_for_voters(3, JOIN_TIMEOUT).await.unwrap();
        assert_eq!(engine(&cluster, at).await, next);
        let status = cluster.cli(at).run(&["status", "-format=json"]).await.unwrap();
        assert!(status.stdout.contains(&format!("\"log_engine\": \"{next}\"")), "{}", status.stdout);
    }
    assert_eq!(node.get("kept").await.unwrap().unwrap()["n"], 1);
}
