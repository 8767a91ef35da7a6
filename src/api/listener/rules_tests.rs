//! Tests of listener configurations over real sockets.

use std::{sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixStream},
    sync::watch,
};

use super::*;
use crate::{
    api::{VaultApi, vault::tests::Server},
    config::{AllowList, IpRange, KeyHolderRestrictions, ListenerMetrics, StatusHeaders, XForwardedFor},
    core::test_replica::{ROOT, leader},
};

fn serving(rules: ListenerRules) -> Server {
    Server::with_rules(leader(), None, rules)
}

#[tokio::test]
async fn max_request_size_is_enforced() {
    let server = serving(ListenerRules { max_body_bytes: 100, ..ListenerRules::default() });
    let put = async |length: usize| {
        let body = format!(r#"{{"data":{{"a":"{}"}}}}"#, "x".repeat(length));
        server.call("PUT", "/v1/secret/data/a", &body).await.status
    };
    assert_eq!((put(10).await, put(100).await), (200, 413));
}

#[tokio::test]
async fn require_request_header_is_enforced() {
    let server = serving(ListenerRules { require_request_header: true, ..ListenerRules::default() });
    let ask = async |headers: &str| server.send("GET", "/v1/sys/health", headers, b"").await.status;
    assert_eq!(ask("").await, 412);
    assert_eq!(ask("X-Vault-Request: false\r\n").await, 412);
    assert_eq!(ask("X-Vault-Request: true\r\n").await, 200);
}

#[tokio::test]
async fn custom_response_headers_are_added() {
    let group = |status: &str, name: &str, value: &str| StatusHeaders {
        status: status.to_owned(),
        headers: vec![(name.to_owned(), vec![value.to_owned()])],
    };
    let mut headers = ResponseHeaders::parse(&[
        group("default", "Strict-Transport-Security", "max-age=1"),
        group("4xx", "X-Refused", "yes"),
    ])
    .unwrap();
    headers.add("x-vault-raft-node-id", "n7");
    let server = serving(ListenerRules { headers, ..ListenerRules::default() });
    let good = server.send("GET", "/v1/sys/health", "", b"").await;
    assert!(good.head.contains("strict-transport-security: max-age=1\r\n"), "{}", good.head);
    assert!(good.head.contains("x-vault-raft-node-id: n7") && !good.head.contains("x-refused"));
    let bad = server.send("GET", "/v1/secret/data/a", "", b"").await;
    assert!(
        bad.head.contains("x-refused: yes") && bad.head.contains("x-vault-raft-node-id: n7"),
        "{}",
        bad.head
    );
}

#[tokio::test]
async fn x_forwarded_for_is_required_from_proxies() {
    let x_forwarded_for = XForwardedFor {
        authorized: vec![IpRange::parse("127.0.0.0/8").unwrap()],
        ..XForwardedFor::default()
    };
    let server = serving(ListenerRules { x_forwarded_for, ..ListenerRules::default() });
    let ask = async |headers: &str| {
        let headers = format!("X-Vault-Token: {ROOT}\r\n{headers}");
        server.send("GET", "/v1/sys/in-flight-req", &headers, b"").await
    };
    assert_eq!(ask("").await.status, 400);
    let seen = ask("X-Forwarded-For: 192.0.2.7\r\n").await;
    assert!(seen.body.contains("\"client_remote_address\":\"192.0.2.7:"), "{}", seen.body);
}

#[tokio::test]
async fn clients_must_be_on_the_allow_list() {
    let list = |entry: &str| AllowList::parse(&[entry.to_owned()]).unwrap();
    let x_forwarded_for = XForwardedFor {
        authorized: vec![IpRange::parse("127.0.0.0/8").unwrap()],
        reject_not_present: false,
        ..XForwardedFor::default()
    };
    let server =
        serving(ListenerRules { clients: list("10.0.0.0/8"), x_forwarded_for, ..ListenerRules::default() });
    let ask = async |method: &str, path: &str, from: &str| {
        let headers = format!("X-Vault-Token: {ROOT}\r\nX-Forwarded-For: {from}\r\n");
        server.send(method, path, &headers, b"").await
    };
    for (method, path) in [("GET", "/v1/sys/health"), ("GET", "/v1/secret/data/a"), ("OPTIONS", "/nowhere")] {
        let refused = ask(method, path, "192.0.2.7").await;
        assert_eq!(refused.status, 403, "{path}");
        assert_eq!(
            refused.body, "{\"errors\":[\"client address 192.0.2.7 is not on the allow list\"]}\n",
            "{path}"
        );
    }
    assert_eq!(ask("GET", "/v1/sys/health", "10.0.0.1").await.status, 200);
    assert_eq!(server.call("GET", "/v1/sys/health", "").await.status, 403, "this machine is no exception");

    // The list of the cluster replaces the listener's, as long as the node can read it.
    let everywhere = r#"{"client_authorized_addrs":"192.0.2.0/24"}"#;
    server.node.write("sys/config/allow-list", everywhere).await.unwrap();
    assert_eq!(ask("GET", "/v1/sys/health", "192.0.2.7").await.status, 200);
    assert_eq!(ask("GET", "/v1/sys/health", "10.0.0.1").await.status, 403);
    *server.node.node.unsealed.lock() = None;
    server.node.core.clear_caches();
    assert_eq!(ask("GET", "/v1/sys/health", "10.0.0.1").await.status, 503);
    assert_eq!(ask("GET", "/v1/sys/health", "192.0.2.7").await.status, 403);
}

#[tokio::test]
async fn rate_limited_responses_have_retry_after() {
    let server = serving(ListenerRules::default());
    let quota = r#"{"path":"secret/","rate":1,"interval":"1h"}"#;
    server.node.write("sys/quotas/rate-limit/kv", quota).await.unwrap();
    assert_eq!(server.call("GET", "/v1/secret/data/a", "").await.status, 404);
    // The rate limit applies before the token and the body are checked.
    let refused = server.send("PUT", "/v1/secret/data/a", "", b"{").await;
    assert_eq!(refused.status, 429);
    assert_eq!(
        refused.body,
        "{\"errors\":[\"request path \\\"secret/data/a\\\": rate limit quota exceeded\"]}\n"
    );
    assert!(refused.head.contains("retry-after: 3600") && !refused.head.contains("x-ratelimit"));
    let shown = r#"{"enable_rate_limit_response_headers":true}"#;
    server.node.write("sys/quotas/config", shown).await.unwrap();
    let refused = server.call("GET", "/v1/secret/data/a", "").await;
    for header in
        ["retry-after: 3600", "x-ratelimit-limit: 1", "x-ratelimit-remaining: 0", "x-ratelimit-reset: 3600"]
    {
        assert!(refused.head.contains(header), "{}", refused.head);
    }
    assert_eq!(server.call("GET", "/v1/sys/mounts", "").await.status, 200);
}

#[tokio::test]
async fn max_request_duration_is_enforced() {
    let server = serving(ListenerRules {
        max_request_duration: Duration::from_millis(20),
        ..ListenerRules::default()
    });
    server.node.replica.lose_leader();
    assert_eq!(server.call("GET", "/v1/secret/data/a", "").await.status, 503);
    let write = server.call("PUT", "/v1/secret/data/a", r#"{"data":{}}"#).await;
    assert_eq!(write.status, 409, "{}", write.body);
    assert_eq!(server.send("GET", "/v1/sys/health", "", b"").await.status, 429);
}

#[tokio::test]
async fn slow_headers_and_bodies_time_out() {
    let timeouts = HttpTimeouts {
        read_header: Duration::from_millis(100),
        read: Duration::from_millis(100),
        idle: Duration::from_secs(60),
        ..HttpTimeouts::default()
    };
    let server = serving(ListenerRules { timeouts, ..ListenerRules::default() });
    let mut slow = TcpStream::connect(server.address).await.unwrap();
    slow.write_all(b"GET /v1/sys/health HTTP/1.1\r\nHost").await.unwrap();
    let mut rest = Vec::new();
    // The server may close the connection with or without a response.
    timeout(Duration::from_secs(10), slow.read_to_end(&mut rest)).await.unwrap().ok();
    assert!(!rest.starts_with(b"HTTP/1.1 200"));
    let head = format!(
        "PUT /v1/secret/data/a HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX-Vault-Token: {ROOT}\r\nContent-Length: 50\r\n\r\n{{"
    );
    let answer = timeout(Duration::from_secs(10), server.raw(head.as_bytes())).await.unwrap();
    assert!(answer.body.contains("not received in time"), "{}", answer.body);
}

#[tokio::test]
async fn metrics_without_a_token_need_a_listener_setting() {
    let with = |metrics| serving(ListenerRules { metrics, ..ListenerRules::default() });
    let server = with(ListenerMetrics { unauthenticated: true, ..ListenerMetrics::default() });
    for path in ["/metrics", "/v1/sys/metrics?format=prometheus"] {
        assert_eq!(server.send("GET", path, "", b"").await.body, "# metrics\n");
    }
    *server.node.node.unsealed.lock() = None;
    assert_eq!(server.send("GET", "/metrics", "", b"").await.status, 200);
    assert_eq!(serving(ListenerRules::default()).send("GET", "/metrics", "", b"").await.status, 403);
    let none = with(ListenerMetrics { disallowed: true, ..ListenerMetrics::default() });
    assert_eq!(none.call("GET", "/v1/sys/metrics", "").await.status, 403);
    assert_eq!(none.call("GET", "/v1/sys/mounts", "").await.status, 200);
    let only = with(ListenerMetrics { only: true, ..ListenerMetrics::default() });
    assert_eq!(only.call("GET", "/metrics", "").await.status, 200);
    for path in ["/v1/sys/mounts", "/v1/sys/health", "/health", "/v1/secret/data/a"] {
        assert_eq!(only.call("GET", path, "").await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn key_holders_need_a_token_where_configured() {
    let with = |key_holders| serving(ListenerRules { key_holders, ..ListenerRules::default() });
    let all = KeyHolderRestrictions { no_rekey: true, no_generate_root: true, no_unseal_reset: true };
    let server = with(all);
    for path in ["/v1/sys/rekey/init", "/v1/sys/rekey-recovery-key/init", "/v1/sys/generate-root/attempt"] {
        let refused = server.send("GET", path, "", b"").await;
        assert!(refused.status == 403 && refused.body.contains("this listener"), "{path}: {}", refused.body);
        assert_ne!(server.call("GET", path, "").await.status, 403, "{path} with a token");
        let elsewhere = serving(ListenerRules::default()).send("GET", path, "", b"").await;
        assert!(elsewhere.body.contains("enable_unauthenticated_access"), "{path}: {}", elsewhere.body);
    }
}

#[tokio::test]
async fn unix_sockets_serve_the_api() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let node = leader();
    let (stop, stopped) = watch::channel(false);
    let task = tokio::spawn(serve(
        Socket::Unix(listener),
        None,
        Arc::clone(&node.core),
        Arc::default(),
        VaultApi,
        stopped,
    ));
    let mut stream = UnixStream::connect(&path).await.unwrap();
    stream.write_all(b"GET /v1/sys/health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    stop.send_replace(true);
    assert_eq!(task.await.unwrap().unwrap(), ShutdownOutcome::Graceful);
}
