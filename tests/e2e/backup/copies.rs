//! Which restores and recoveries disable external changes.

use keystead_chaos::{Cluster, Node};
use serde_json::json;

use crate::common::one_node;

const SWITCH: &str = "sys/config/external-changes";
const REMEDY: &str = "sys/config/external-changes enabled=true";

async fn is_enabled(node: &Node) -> bool {
    node.wait_for_health(&[200], std::time::Duration::from_secs(60)).await.unwrap();
    node.call("GET", SWITCH, None).await.unwrap().ok().unwrap().data()["enabled"].as_bool().unwrap()
}

async fn switch(node: &Node, enabled: bool) {
    node.call("POST", SWITCH, Some(&json!({ "enabled": enabled }))).await.unwrap().ok().unwrap();
}

/// Runs a command that must succeed. Returns whether it has said how to enable external changes.
async fn warns(cluster: &Cluster, line: &str) -> bool {
    let output = cluster.cli(0).run(&Vec::from_iter(line.split(' '))).await.unwrap();
    let text = output.stdout + &output.stderr;
    assert_eq!(output.code, 0, "{line}: {text}");
    Vec::from_iter(text.split_whitespace()).join(" ").contains(REMEDY)
}

async fn save(cluster: &Cluster, name: &str) -> String {
    let file = cluster.directory().join(name).display().to_string();
    warns(cluster, &format!("operator raft snapshot save {file}")).await;
    file
}

async fn restore(cluster: &Cluster, arguments: &str) -> bool {
    warns(cluster, &format!("operator raft snapshot restore -no-backup {arguments}")).await
}

#[tokio::test]
async fn restore_of_the_same_vault_never_enables_external_changes() {
    let cluster = one_node().ready().await.unwrap();
    let node = cluster.at(0);
    let on = save(&cluster, "on.snap").await;
    assert!(!restore(&cluster, &on).await && is_enabled(node).await);
    for (query, reason) in [("practice=true", "this vault is in use"), ("practice=yes", "true or false")] {
        let refused = node.call("POST", &format!("sys/storage/raft/snapshot?{query}"), None).await.unwrap();
        assert!(refused.errors().contains(reason), "{}", refused.text());
    }
    switch(node, false).await;
    let off = save(&cluster, "off.snap").await;
    assert!(restore(&cluster, &on).await && !is_enabled(node).await);
    assert!(warns(&cluster, "status").await);

    for (arguments, expected) in [(format!("-practice {on}"), false), (on, true), (off, false)] {
        node.kill();
        node.wipe().unwrap();
        node.start().await.unwrap();
        assert_eq!(restore(&cluster, &arguments).await, arguments.starts_with("-practice"));
        // The flag outlasts a restart before the unseal.
        node.kill();
        cluster.start_and_unseal(0).await.unwrap();
        assert_eq!(is_enabled(node).await, expected, "{arguments}");
    }
}

#[tokio::test]
async fn restore_of_another_vault_disables_external_changes() {
    let original = one_node().ready().await.unwrap();
    let file = save(&original, "original.snap").await;
    let with_shares = format!("-force -shares {file} {}", original.shares().join(" "));
    for (arguments, is_sealed) in [(format!("-force {file}"), true), (with_shares, false)] {
        let spare = one_node().ready().await.unwrap();
        assert!(restore(&spare, &arguments).await);
        if is_sealed {
            original.unseal(spare.at(0)).await.unwrap();
        }
        spare.at(0).set_token(&original.keys().root_token);
        assert!(!is_enabled(spare.at(0)).await);
    }
}

#[tokio::test]
async fn only_the_recovery_of_a_copy_disables_external_changes() {
    let cluster = one_node().ready().await.unwrap();
    let node = cluster.at(0);
    let recover = format!("operator raft recover -yes -data-dir={}", node.data_dir().display());
    let copy = format!("{recover} -new-cluster");
    for (lines, expected) in [(vec![&copy], false), (vec![&copy, &recover], false), (vec![&recover], true)] {
        switch(node, true).await;
        node.stop().await.unwrap();
        for line in &lines {
            assert_eq!(warns(&cluster, line).await, **line == copy);
        }
        cluster.start_and_unseal(0).await.unwrap();
        assert_eq!(is_enabled(node).await, expected, "{lines:?}");
    }
}
