//! Logging never blocks the server, and JSON logs can be parsed.

use crate::common::one_node;
use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use keystead_chaos::wait;
use serde_json::{Value, json};

/// A process whose output goes to pipes that are never read.
struct Unread(Child);

impl Drop for Unread {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[tokio::test]
async fn a_blocked_log_pipe_does_not_stop_the_server() {
    let cluster = Box::pin(one_node().configure(|_, config| config.log_level = "trace".into()).prepare())
        .await
        .unwrap();
    let node = cluster.at(0);
    let file = cluster.directory().join("unread.hcl");
    std::fs::write(&file, node.config().to_hcl()).unwrap();
    let mut command = Command::new(crate::common::BINARY);
    command.arg("server").arg(format!("-config={}", file.display()));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let unread = Unread(command.spawn().unwrap());

    let client = node.client();
    wait::until("the API", Duration::from_secs(20), || client.call("GET", "sys/seal-status", None))
        .await
        .unwrap();
    let body = json!({ "secret_shares": 1, "secret_threshold": 1 });
    let made = client.call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    let share = json!({ "key": made["keys_base64"][0] });
    client.call("PUT", "sys/unseal", Some(&share)).await.unwrap().ok().unwrap();
    let client = client.with_token(made["root_token"].as_str().unwrap());
    let mount = json!({ "type": "kv", "options": { "version": "2" } });
    client.call("POST", "sys/mounts/secret", Some(&mount)).await.unwrap().ok().unwrap();
    // This produces far more output than a pipe can hold.
    let start = Instant::now();
    for n in 0..1_000 {
        let body = json!({ "data": { "n": n } });
        client.call("POST", "secret/data/unread", Some(&body)).await.unwrap().ok().unwrap();
    }
    assert!(start.elapsed() < Duration::from_secs(60), "1,000 writes took {:?}", start.elapsed());
    drop(unread);
}

#[tokio::test]
async fn every_line_of_a_json_log_is_json() {
    let cluster =
        Box::pin(one_node().configure(|_, config| config.lines.push("log_format = \"json\"".into())).ready())
            .await
            .unwrap();
    let log = cluster.at(0).log();
    let events: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    assert!(events.len() >= 3, "{log}");
    assert!(events.iter().all(|event| event.is_object()));
    // Only the startup banner is not JSON.
    let plain = log.lines().filter(|line| serde_json::from_str::<Value>(line).is_err());
    let strange: Vec<_> =
        plain.filter(|line| !line.is_empty() && !line.starts_with("==>") && !line.contains(": ")).collect();
    assert!(strange.is_empty(), "{strange:?}");
    assert!(!log.contains(&cluster.keys().root_token));
}
