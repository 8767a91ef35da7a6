//! Tests of the HTTP API over real sockets.

use std::{
    io::{self, Write as _},
    net::{SocketAddr, TcpListener},
    sync::Arc,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::watch,
    task::JoinHandle,
};

use super::VaultApi;
use crate::{
    api::listener::*,
    core::test_replica::{ROOT, TestNode, cluster, leader},
};

/// A listener of the API for tests, with its own node.
pub(in crate::api) struct Server {
    pub address: SocketAddr,
    pub node: TestNode,
    stop: watch::Sender<bool>,
    task: JoinHandle<io::Result<ShutdownOutcome>>,
}

/// An HTTP response as a test sees it.
pub(in crate::api) struct TestResponse {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Server {
    /// Serves the API of a node on a free port, with default rules for the listener.
    pub fn start(node: TestNode, tls: Option<TlsSource>) -> Self {
        Self::with_rules(node, tls, ListenerRules::default())
    }

    /// Serves the API of a node on a free port, with these rules for the listener.
    pub fn with_rules(node: TestNode, tls: Option<TlsSource>, rules: ListenerRules) -> Self {
        Self::with_front_end(node, tls, rules, VaultApi)
    }

    /// Serves a front end for a node on a free port.
    pub fn with_front_end(
        node: TestNode,
        tls: Option<TlsSource>,
        rules: ListenerRules,
        front_end: impl FrontEnd,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(serve(
            Socket::Tcp(listener),
            tls,
            Arc::clone(&node.core),
            rules.into(),
            front_end,
            stopped,
        ));
        Self { address, node, stop, task }
    }

    /// Sends bytes and reads until the server closes the connection.
    pub async fn raw(&self, bytes: &[u8]) -> TestResponse {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        // The server may respond and close the connection before it has read everything.
        let _ = stream.write_all(bytes).await;
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received).await;
        let text = String::from_utf8(received).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        TestResponse { status, head: head.to_ascii_lowercase(), body: body.to_owned() }
    }

    /// Sends a request with these additional header lines and returns the response.
    pub async fn send(&self, method: &str, target: &str, headers: &str, body: &[u8]) -> TestResponse {
        let mut bytes = Vec::new();
        write!(
            bytes,
            "{method} {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n",
            body.len()
        )
        .unwrap();
        bytes.extend_from_slice(body);
        self.raw(&bytes).await
    }

    /// Sends a request with the root token.
    pub async fn call(&self, method: &str, target: &str, body: &str) -> TestResponse {
        self.send(method, target, &format!("X-Vault-Token: {ROOT}\r\n"), body.as_bytes()).await
    }
}

#[tokio::test]
async fn a_secret_can_be_written_and_read() {
    let server = Server::start(leader(), None);
    let put = server.call("PUT", "/v1/secret/data/app/db", r#"{"data":{"p":"<s3cr3t>","n":2.50}}"#).await;
    assert_eq!(put.status, 200, "{}", put.body);
    let got = server.call("GET", "/v1/secret/data/app/db", "").await;
    assert_eq!(got.status, 200);
    assert!(got.body.starts_with("{\"request_id\":\""), "{}", got.body);
    assert!(got.body.contains(r#""data":{"data":{"n":2.50,"p":"\u003cs3cr3t\u003e"},"metadata":{"#));
    assert!(got.body.ends_with("\"auth\":null,\"mount_type\":\"kv\"}\n"));
    for header in [
        "cache-control: no-store",
        "content-type: application/json",
        "strict-transport-security: max-age=31536000; includesubdomains",
        "date: ",
    ] {
        assert!(got.head.contains(header), "{}", got.head);
    }
    for (method, target) in [
        ("LIST", "/v1/secret/metadata"),
        ("GET", "/v1/secret/metadata/?list=true"),
        ("GET", "/v1/secret/metadata?list=T"),
    ] {
        let list = server.call(method, target, "").await;
        assert!(list.body.contains(r#""keys":["app/"]"#), "{method} {target}: {}", list.body);
    }
    let deleted = server.call("DELETE", "/v1/secret/data/app/db", "").await;
    assert_eq!((deleted.status, deleted.body.as_str()), (204, ""));
    assert!(deleted.head.contains("content-type: application/json"), "on 204, too");
    let gone = server.call("GET", "/v1/secret/data/app/db", "").await;
    assert_eq!(gone.status, 404);
    assert!(gone.body.contains(r#""data":{"data":null,"metadata":{"#), "{}", gone.body);
}

#[tokio::test]
async fn tokens_come_in_two_headers() {
    let server = Server::start(leader(), None);
    for (headers, status) in [
        (String::new(), 403),
        (format!("Authorization: Bearer {ROOT}\r\n"), 200),
        (format!("Authorization: bearer {ROOT}\r\n"), 403),
        (format!("X-Vault-Token: wrong\r\nAuthorization: Bearer {ROOT}\r\n"), 403),
        (format!("X-Vault-Token: {ROOT}\r\nX-Vault-Wrap-TTL: 5m\r\n"), 200),
        (format!("X-Vault-Token: {ROOT}\r\nX-Vault-Wrap-TTL: -5\r\n"), 400),
        (format!("X-Vault-Token: {ROOT}\r\nX-Vault-Wrap-TTL: 0\r\n"), 200),
        (format!("X-Vault-Token: {ROOT}\r\nX-Vault-Namespace: team\r\n"), 200),
        (format!("X-Vault-Token: {ROOT}\r\nX-Vault-Namespace: root\r\n"), 200),
    ] {
        let answer = server.send("GET", "/v1/auth/token/lookup-self", &headers, b"").await;
        assert_eq!(answer.status, status, "{headers}: {}", answer.body);
    }
    let answer = server.send("GET", "/v1/sys/health", "X-Vault-Namespace: team\r\n", b"").await;
    assert!(answer.head.contains("x-vault-namespace: team"));
}

#[tokio::test]
async fn ambiguous_paths_are_refused() {
    let server = Server::start(leader(), None);
    for (target, status) in [
        ("/v1/secret/data/a/../b", 400),
        ("/v1/secret/data/%2e%2e/b", 400),
        ("/v1/secret/data/..%2Fb", 400),
        ("/v1/secret//data/b", 400),
        ("/v1/secret/data/a%2F%2Fb", 400),
        ("/v1/secret/data/a%00b", 400),
        ("/v1/secret/data/a%0d%0ab", 400),
        ("/v1/secret/data/a%ffb", 400),
        ("/v1/secret/data/a%zz", 400),
        ("/v1//secret", 400),
        ("//v1/secret", 400),
        ("/V1/secret", 404),
        ("/v1", 404),
        ("/nosuch", 404),
        ("/v1/", 403),
        ("/v1/secret%2Fdata/x", 403),
    ] {
        let answer = server.send("GET", target, "", b"").await;
        assert_eq!(answer.status, status, "{target}: {}", answer.body);
    }
    let put = server.call("PUT", "/v1/secret%2Fdata/a+b%20c", r#"{"data":{}}"#).await;
    assert_eq!(put.status, 200, "{}", put.body);
    let list = server.call("LIST", "/v1/secret/metadata", "").await;
    assert!(list.body.contains(r#""keys":["a+b c"]"#), "{}", list.body);
}

#[tokio::test]
async fn unsupported_methods_are_refused_as_in_vault() {
    let server = Server::start(leader(), None);
    for (method, target, status, body) in [
        ("DELETE", "/v1/sys/health", 405, "{\"errors\":[]}\n"),
        ("PUT", "/v1/sys/seal-status", 405, "{\"errors\":[]}\n"),
        ("OPTIONS", "/v1/secret/data/a", 405, "{\"errors\":[]}\n"),
        ("FOO", "/v1/secret/data/a", 405, "{\"errors\":[]}\n"),
        ("TRACE", "/v1/secret/data/a", 405, "{\"errors\":[]}\n"),
        ("GET", "/v1/secret/metadata?list=yes", 400, "{\"errors\":[]}\n"),
        ("PATCH", "/v1/secret/data/a", 400, "{\"errors\":[\"mime: no media type\"]}\n"),
        (
            "DELETE",
            "/v1/sys/mounts",
            405,
            "{\"errors\":[\"1 error occurred:\\n\\t* unsupported operation\\n\\n\"]}\n",
        ),
        (
            "LIST",
            "/v1/sys/mounts",
            404,
            "{\"errors\":[\"1 error occurred:\\n\\t* unsupported path\\n\\n\"]}\n",
        ),
    ] {
        let answer = server.call(method, target, "").await;
        assert_eq!((answer.status, answer.body.as_str()), (status, body), "{method} {target}");
    }
    let patch = server.send("PATCH", "/v1/secret/data/a", "Content-Type: application/json\r\n", b"{}").await;
    assert_eq!(patch.status, 415);
    for target in ["/v1/sys/health", "/v1/sys/mounts"] {
        let head = server.call("HEAD", target, "").await;
        assert_eq!((head.status, head.body.as_str()), (200, ""), "{target}");
        assert!(head.head.contains("content-length: "), "{}", head.head);
    }
}

#[tokio::test]
async fn the_router_adds_no_headers() {
    let server = Server::start(leader(), None);
    for (method, target, status) in [
        ("HEAD", "/v1/sys/health?activecode=204", 204),
        ("DELETE", "/v1/secret/data/a", 204),
        ("OPTIONS", "/v1/sys/health", 405),
        ("POST", "/health", 405),
        ("OPTIONS", "*", 404),
        ("HEAD", "/v1", 404),
    ] {
        let answer = server.call(method, target, "").await;
        assert_eq!(answer.status, status, "{method} {target}");
        assert!(!answer.head.contains("allow:"), "{}", answer.head);
        assert_eq!(answer.head.contains("content-length: 14"), status != 204, "{}", answer.head);
        assert_eq!(answer.head.contains("content-length"), status != 204, "{}", answer.head);
    }
}

#[tokio::test]
async fn oversized_bodies_are_refused() {
    let server = Server::start(leader(), None);
    let deep = format!(r#"{{"data":{}"#, "[".repeat(1_000_000));
    let many = format!(r#"{{"data":[{}1]}}"#, "1,".repeat(200_000));
    for body in [&*deep, &*many, "{", "[1]", r#"{"data":"hunter2"#, r#"{"data":{"a":"hunter2"}}trailing"#] {
        let answer = server.call("PUT", "/v1/secret/data/a", body).await;
        assert_eq!(answer.status, 400, "{}", answer.body);
        assert!(answer.body.contains("failed to decode JSON input"), "{}", answer.body);
        assert!(!answer.body.contains("hunter2"), "{}", answer.body);
    }
    let deep_enough = format!(r#"{{"data":{{"a":{}{}}}}}"#, "[".repeat(400), "]".repeat(400));
    assert_eq!(server.call("PUT", "/v1/secret/data/deep", &deep_enough).await.status, 200);
    assert_eq!(server.call("GET", "/v1/secret/data/deep", "").await.status, 200);

    let announced = format!(
        "PUT /v1/secret/data/a HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {ROOT}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        ListenerRules::default().max_body_bytes + 1
    );
    let answer = server.raw(announced.as_bytes()).await;
    assert_eq!(answer.status, 413);
    assert_eq!(answer.body, "{\"errors\":[\"http: request body too large\"]}\n");
    let huge_header = format!("X-Filler: {}\r\n", "a".repeat(8 * MAX_HEADER_BYTES));
    let answer = server.send("GET", "/v1/sys/health", &huge_header, b"").await;
    assert!(answer.status == 431 || answer.status == 400, "{}", answer.status);
    assert_eq!(server.call("GET", "/v1/sys/health", "").await.status, 200);
}

#[tokio::test]
async fn a_chunked_body_above_the_limit_is_refused() {
    let server = Server::start(leader(), None);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let head = format!(
        "PUT /v1/secret/data/a HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {ROOT}\r\nTransfer-Encoding: chunked\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let (mut receiving, mut sending) = stream.into_split();
    tokio::spawn(async move {
        let chunk = vec![b'a'; 1 << 20];
        for _ in 0..40 {
            let framed = [b"100000\r\n", &*chunk, b"\r\n"].concat();
            if sending.write_all(&framed).await.is_err() {
                return;
            }
        }
    });
    let mut start = [0; 12];
    receiving.read_exact(&mut start).await.unwrap();
    assert_eq!(&start, b"HTTP/1.1 413");
}

#[tokio::test]
async fn clients_that_send_too_much_still_get_the_response() {
    let server = Server::start(leader(), None);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let body = vec![b'a'; ListenerRules::default().max_body_bytes + (4 << 20)];
    let head = format!(
        "PUT /v1/secret/data/a HTTP/1.1\r\nHost: x\r\nX-Vault-Token: {ROOT}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&body).await.unwrap();
    let mut start = [0; 12];
    stream.read_exact(&mut start).await.unwrap();
    assert_eq!(&start, b"HTTP/1.1 413");
}

#[tokio::test]
async fn each_node_state_has_its_status_code() {
    let (_leader, standby) = cluster();
    let server = Server::start(standby, None);
    let expect = async |rows: &[(&str, &str, &str, u16)]| {
        for (method, target, body, status) in rows {
            let answer = server.send(method, target, "", body.as_bytes()).await;
            assert_eq!(answer.status, *status, "{method} {target}: {}", answer.body);
        }
    };
    expect(&[
        ("GET", "/v1/sys/init", "", 200),
        ("GET", "/v1/sys/seal-status", "", 200),
        ("GET", "/v1/sys/health", "", 429),
        ("GET", "/v1/sys/health?standbyok=true", "", 200),
        ("GET", "/v1/sys/health?standbycode=299", "", 299),
        ("GET", "/v1/sys/leader", "", 200),
        ("PUT", "/v1/sys/unseal", r#"{"key":"00"}"#, 200),
        ("PUT", "/v1/sys/unseal", "{}", 400),
        ("PUT", "/v1/sys/seal", "", 403),
        ("GET", "/v1/secret/data/a", "", 403),
        ("GET", "/v1/sys/internal/ui/mounts", "", 200),
    ])
    .await;
    *server.node.node.unsealed.lock() = None;
    expect(&[
        ("GET", "/v1/sys/init", "", 200),
        ("GET", "/v1/sys/seal-status", "", 200),
        ("GET", "/v1/sys/health", "", 503),
        ("GET", "/v1/sys/leader", "", 503),
        ("PUT", "/v1/sys/unseal", r#"{"key":"00"}"#, 200),
        ("PUT", "/v1/sys/seal", "", 204),
        ("GET", "/v1/secret/data/a", "", 503),
        ("GET", "/v1/nosuch", "", 503),
        ("GET", "/nosuch", "", 404),
    ])
    .await;
    *server.node.node.initialized.lock() = false;
    let init = server.send("GET", "/v1/sys/init", "", b"").await;
    assert_eq!(init.body, "{\"initialized\":false}\n");
    assert_eq!(server.send("GET", "/v1/sys/health", "", b"").await.status, 501);
    let status = server.send("GET", "/v1/sys/seal-status", "", b"").await;
    assert!(status.body.starts_with(r#"{"type":"shamir","initialized":false,"sealed":true,"t":2,"n":3,"#));
}

#[tokio::test]
async fn without_a_leader_the_response_has_retry_after() {
    let (_leader, standby) = cluster();
    standby.replica.lose_leader();
    let server = Server::start(standby, None);
    let answer = server.call("PUT", "/v1/secret/data/a", r#"{"data":{}}"#).await;
    assert_eq!(answer.status, 503);
    assert!(answer.head.contains("retry-after: 1"), "{}", answer.head);
    assert!(answer.body.contains("local node not active but active cluster node not found"));
}

#[tokio::test]
async fn redirects_keep_path_and_query() {
    let (_leader, standby) = cluster();
    let server = Server::start(standby, None);
    let headers = format!("X-Vault-Token: {ROOT}\r\nX-Vault-No-Request-Forwarding: false\r\n");
    let answer = server.send("PUT", "/v1/secret/data/a%20b?x=%2F", &headers, b"{}").await;
    assert_eq!((answer.status, answer.body.as_str()), (307, ""));
    assert!(answer.head.contains("location: https://leader:8200/v1/secret/data/a%20b?x=%2f"));
    assert!(!answer.head.contains("content-type"));
}

#[tokio::test]
async fn plain_http_to_the_tls_port_is_told_so() {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::server::ResolvesServerCertUsingSni::new()));
    let config = Arc::new(config);
    let server = Server::start(leader(), Some(Arc::new(move || Arc::clone(&config))));
    let answer = server.send("GET", "/v1/sys/health", "", b"").await;
    assert_eq!(answer.status, 400);
    assert_eq!(answer.body, "Client sent an HTTP request to an HTTPS server.\n");
}

#[tokio::test]
async fn shutdown_closes_idle_connections() {
    let server = Server::start(leader(), None);
    let mut idle = TcpStream::connect(server.address).await.unwrap();
    idle.write_all(b"GET /v1/sys/health HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut start = [0; 12];
    idle.read_exact(&mut start).await.unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    server.stop.send_replace(true);
    assert_eq!(server.task.await.unwrap().unwrap(), ShutdownOutcome::Graceful);
}

#[tokio::test]
async fn probes_are_answered_outside_of_v1() {
    let server = Server::start(leader(), None);
    for path in ["/health", "/livez", "/ready", "/readyz"] {
        let answer = server.send("GET", path, "", b"").await;
        assert_eq!(answer.status, 200, "{path}: {}", answer.body);
        let head = server.send("HEAD", path, "", b"").await;
        assert_eq!((head.status, head.body.as_str()), (200, ""), "{path}");
        assert_eq!(server.send("POST", path, "", b"").await.status, 405, "{path}");
    }
    assert_eq!(server.send("GET", "/health?activecode=abc", "", b"").await.status, 400);
    assert_eq!(server.send("GET", "/metrics", "", b"").await.status, 403);
    let metrics = server.call("GET", "/metrics", "").await;
    assert_eq!((metrics.status, metrics.body.as_str()), (200, "# metrics\n"));
    *server.node.node.unsealed.lock() = None;
    assert_eq!(server.send("GET", "/health", "", b"").await.status, 200);
    assert_eq!(server.send("GET", "/ready", "", b"").await.status, 503);
    for path in ["/healthz", "/health/", "/ready/x"] {
        assert_eq!(server.send("GET", path, "", b"").await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn metrics_can_be_opened_to_everybody() {
    let server = Server::start(leader(), None);
    assert_eq!(server.send("GET", "/v1/sys/metrics?format=prometheus", "", b"").await.status, 403);
    let metrics = server.call("GET", "/v1/sys/metrics?format=prometheus", "").await;
    assert_eq!((metrics.status, metrics.body.as_str()), (200, "# metrics\n"));
    assert!(metrics.head.contains("content-type: text/plain; version=0.0.4; charset=utf-8"));
}

#[tokio::test]
async fn metrics_are_json_unless_prometheus_asks() {
    let server = Server::start(leader(), None);
    let metrics = server.call("GET", "/v1/sys/metrics", "").await;
    assert_eq!((metrics.status, metrics.body.as_str()), (200, "{}\n"));
    assert!(metrics.head.contains("content-type: application/json"), "{}", metrics.head);
    for accept in ["application/openmetrics-text;version=1.0.0,*/*", "prometheus/telemetry"] {
        let headers = format!("X-Vault-Token: {ROOT}\r\nAccept: {accept}\r\n");
        assert_eq!(server.send("GET", "/v1/sys/metrics", &headers, b"").await.body, "# metrics\n");
    }
    assert_eq!(server.call("GET", "/v1/sys/metrics?format=xml", "").await.status, 400);
}

#[tokio::test]
async fn pages_ask_only_where_that_is_allowed() {
    let server = Server::start(leader(), None);
    let own = "Origin: https://ui.example\r\n";
    let asks = format!("{own}Access-Control-Request-Method: PUT\r\n");
    let token = format!("X-Vault-Token: {ROOT}\r\n");
    // Without a CORS configuration, the header `Origin` has no effect.
    assert_eq!(server.send("GET", "/v1/sys/health", own, b"").await.status, 200);
    let none = server.send("PUT", "/v1/sys/config/cors", &token, b"{}").await;
    assert_eq!(none.status, 400, "{}", none.body);
    let body = br#"{"allowed_origins":"https://ui.example","allowed_headers":"X-Own"}"#;
    assert_eq!(server.send("PUT", "/v1/sys/config/cors", &token, body).await.status, 204);
    let preflight = server.send("OPTIONS", "/v1/secret/data/a", &asks, b"").await;
    assert_eq!(preflight.status, 200);
    for part in [
        "access-control-allow-origin: https://ui.example",
        ",x-own",
        "access-control-max-age: 300",
        "vary: origin",
    ] {
        assert!(preflight.head.contains(part), "{part}: {}", preflight.head);
    }
    assert_eq!(server.send("OPTIONS", "/v1/secret/data/a", own, b"").await.status, 405);
    let answer = server.send("GET", "/v1/sys/mounts", &format!("{own}{token}"), b"").await;
    assert!(answer.status == 200 && answer.head.contains("access-control-allow-origin: https://ui.example"));
    let foreign =
        server.send("GET", "/v1/sys/mounts", &format!("Origin: https://evil.example\r\n{token}"), b"").await;
    assert_eq!((foreign.status, foreign.body.as_str()), (403, "{\"errors\":[\"origin not allowed\"]}\n"));
    assert_eq!(server.send("DELETE", "/v1/sys/config/cors", &token, b"").await.status, 204);
    assert_eq!(
        server
            .send("GET", "/v1/sys/mounts", &format!("Origin: https://evil.example\r\n{token}"), b"")
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn invalid_logins_count_towards_role_quotas() {
    let server = Server::start(leader(), None);
    server.call("POST", "/v1/sys/auth/approle", r#"{"type":"approle"}"#).await;
    for (name, body) in [
        ("web", r#"{"path":"auth/approle","role":"web","rate":100}"#),
        ("logins", r#"{"path":"auth/approle/login","rate":1,"interval":"1h"}"#),
    ] {
        let written = server.call("POST", &format!("/v1/sys/quotas/rate-limit/{name}"), body).await;
        assert_eq!(written.status, 204, "{}", written.body);
    }
    for status in [400, 429] {
        let answer = server.call("POST", "/v1/auth/approle/login", "{\"role_id\":").await;
        assert_eq!(answer.status, status, "{}", answer.body);
    }
}

#[tokio::test]
async fn connections_stay_usable_after_an_early_response() {
    let server = Server::start(leader(), None);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let mut status = async |request: &str, rest: &str| {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.expect("the connection goes on"));
        }
        let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
        let (_, length) = head.split_once("content-length: ").expect("a length");
        let length = length.split("\r\n").next().unwrap().parse().unwrap();
        stream.read_exact(&mut vec![0; length]).await.unwrap();
        stream.write_all(rest.as_bytes()).await.unwrap();
        head[9..12].to_owned()
    };
    let refused = "POST /v2/elsewhere HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n";
    for _ in 0..3 {
        assert_eq!(status(refused, &"x".repeat(100_000)).await, "404");
        assert_eq!(status("GET /v1/sys/health HTTP/1.1\r\nHost: x\r\n\r\n", "").await, "200");
    }
}
