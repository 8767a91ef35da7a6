//! KV secrets, and the operation context in the audit log.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use keystead_chaos::{Cluster, wait};
use keystead_client::{Error, OperationContext, SecretString};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{TASKS, TIMEOUT, connect, post};
use crate::common::ready_cluster;

#[derive(Serialize, Deserialize)]
struct Database {
    port: u16,
    password: SecretString,
}

#[tokio::test]
async fn secrets_are_written_read_listed_and_deleted() {
    let cluster = ready_cluster().await;
    let client = connect(&cluster, &[1]).await;
    let (kv, path) = (client.kv("secret"), "app/d b?#%2F");
    assert!(kv.read::<Database>(path).await.unwrap().is_none());
    assert_eq!((kv.list("").await, kv.current_version(path).await), (Ok(Vec::new()), Ok(0)));

    let database = Database { port: 5432, password: "s3\"cr3t".into() };
    assert_eq!(kv.check_and_set(path, 0, &database).await, Ok(1));
    assert_eq!(kv.check_and_set(path, 0, &database).await, Err(Error::VersionConflict));
    assert_eq!(kv.write(path, &database).await, Ok(2));
    let read = kv.read::<Database>(path).await.unwrap().unwrap();
    assert_eq!((read.version, read.data.port, read.data.password.expose()), (2, 5432, "s3\"cr3t"));
    let stored = cluster.at(2).get("app/d%20b%3F%23%252F").await.unwrap();
    assert_eq!(stored, Some(json!({ "port": 5432, "password": "s3\"cr3t" })));
    assert_eq!(kv.list("").await.unwrap(), ["app/"]);
    assert_eq!(kv.list("app").await.unwrap(), ["d b?#%2F"]);

    kv.delete(path).await.unwrap();
    assert!(kv.read::<Database>(path).await.unwrap().is_none());
    assert_eq!(kv.current_version(path).await, Ok(2));

    // A mistake is not reported as a missing secret.
    assert!(matches!(client.kv("nosuch").read::<Value>("a").await, Err(Error::Invalid(_))));
    assert!(matches!(kv.read::<Value>("../../sys/mounts").await, Err(Error::Invalid(_))));
    assert!(matches!(kv.write("a", &"no object").await, Err(Error::Invalid(_))));

    let writes = join_all((0..TASKS).map(|_| kv.check_and_set(path, 2, &database))).await;
    assert_eq!(writes.iter().filter(|write| **write == Ok(3)).count(), 1);
    assert_eq!(writes.iter().filter(|write| **write == Err(Error::VersionConflict)).count(), TASKS - 1);
}

/// The operation contexts in the audit entries about responses, of all nodes.
fn recorded_contexts(cluster: &Cluster, operation: &str, path: &str) -> Vec<Value> {
    let files = cluster.nodes().iter().map(|node| node.data_dir().join("audit/audit.log"));
    let text: String = files.map(|file| std::fs::read_to_string(file).unwrap_or_default()).collect();
    let entries = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    entries
        .filter(|entry| entry["type"] == "response")
        .filter(|entry| entry["request"]["operation"] == operation && entry["request"]["path"] == path)
        .map(|entry| match entry["request"]["headers"]["correlation-id"][0].as_str() {
            Some(context) => serde_json::from_str(context).unwrap(),
            None => Value::Null,
        })
        .collect()
}

#[tokio::test]
async fn operation_context_reaches_the_audit_log() {
    let cluster = ready_cluster().await;
    post(&cluster, "sys/audit/file", json!({ "type": "file", "options": { "file_path": "audit.log" } }))
        .await;
    // The standby forwards the write, and serves the read itself.
    let standby = cluster.others(cluster.leader().await.unwrap())[0];
    let client = connect(&cluster, &[standby]).await;
    let context = OperationContext::new("zoë@example.com")
        .with_source_ip([192, 168, 1, 100].into())
        .with_user_agent("shop/1.0")
        .with("service", "a\"\nb");
    let kv = client.with_context(context).kv("secret");
    kv.write("a", &BTreeMap::from([("k", "v")])).await.unwrap();
    kv.read::<Value>("a").await.unwrap();
    client.kv("secret").delete("a").await.unwrap();

    let context = json!({
        "principal": "zoë@example.com", "source_ip": "192.168.1.100", "user_agent": "shop/1.0", "service": "a\"\nb",
    });
    for (operation, expected) in [("create", &context), ("read", &context), ("delete", &Value::Null)] {
        let recorded = wait::until_now("the audit entry", TIMEOUT, || {
            let recorded = recorded_contexts(&cluster, operation, "secret/data/a");
            if recorded.is_empty() { Err(operation.to_owned()) } else { Ok(recorded) }
        });
        let recorded = recorded.await.unwrap();
        assert!(recorded.iter().all(|context| context == expected), "{operation}: {recorded:?}");
    }
}
