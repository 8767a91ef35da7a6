//! Tests with invalid and unusual requests: the client gets a meaningful status, and the node
//! continues.

use super::tests::Server;
use crate::core::test_replica::{ROOT, leader};

fn server() -> Server {
    Server::start(leader(), None)
}

#[tokio::test]
async fn errors_name_the_field_and_not_the_value() {
    let server = server();
    for (method, target, body) in [
        ("PUT", "/v1/secret/data/a", r#"{"data":"hunter2"}"#),
        ("PUT", "/v1/secret/data/a", r#"{"data":["hunter2"]}"#),
        ("PUT", "/v1/secret/data/a", r#"{"data":{},"options":"hunter2"}"#),
        ("PUT", "/v1/secret/data/a", r#"{"data":{},"options":{"cas":"hunter2"}}"#),
        ("PUT", "/v1/secret/data/a", r#"{"data":{},"options":{"cas":[1]}}"#),
        ("PUT", "/v1/secret/config", r#"{"max_versions":"hunter2"}"#),
        ("PUT", "/v1/secret/config", r#"{"max_versions":-1}"#),
        ("PUT", "/v1/secret/config", r#"{"max_versions":1.5}"#),
        ("PUT", "/v1/secret/config", r#"{"max_versions":99999999999999999999}"#),
        ("PUT", "/v1/secret/config", r#"{"cas_required":"hunter2"}"#),
        ("PUT", "/v1/secret/config", r#"{"delete_version_after":"hunter2"}"#),
        ("PUT", "/v1/secret/config", r#"{"delete_version_after":{"s":1}}"#),
        ("PUT", "/v1/secret/metadata/a", r#"{"custom_metadata":["hunter2"]}"#),
        ("PUT", "/v1/secret/metadata/a", r#"{"custom_metadata":{"a":{"b":"hunter2"}}}"#),
        ("PUT", "/v1/secret/destroy/a", r#"{"versions":["hunter2"]}"#),
        ("PUT", "/v1/secret/destroy/a", r#"{"versions":{"1":1}}"#),
        ("GET", "/v1/secret/data/a?version=hunter2", ""),
        ("GET", "/v1/secret/data/a?version=1&version=2", ""),
        ("GET", "/v1/secret/subkeys/a?depth=hunter2", ""),
        ("PUT", "/v1/sys/mounts/x", r#"{"type":["hunter2"]}"#),
        ("PUT", "/v1/sys/mounts/x", r#"{"type":"kv","config":"hunter2"}"#),
        ("PUT", "/v1/sys/mounts/x", r#"{"type":"kv","options":{"version":"hunter2"}}"#),
        ("PUT", "/v1/sys/mounts/x", r#"{"type":"kv","config":{"max_lease_ttl":"hunter2"}}"#),
        ("PUT", "/v1/sys/mounts/x", r#"{"type":"kv","config":{"max_lease_ttl":-5}}"#),
        ("PUT", "/v1/sys/mounts/secret/tune", r#"{"max_lease_ttl":"hunter2"}"#),
        ("PUT", "/v1/sys/mounts/secret/tune", r#"{"options":"hunter2"}"#),
        ("PUT", "/v1/sys/remount", r#"{"from":{"a":"hunter2"},"to":"b"}"#),
        ("PUT", "/v1/sys/unseal", r#"{"key":{"a":"hunter2"}}"#),
        ("PUT", "/v1/sys/unseal", r#"{"key":"00","reset":"hunter2"}"#),
        ("PUT", "/v1/sys/init", r#"{"secret_shares":"hunter2"}"#),
        ("PUT", "/v1/sys/storage/raft/join", r#"{"leader_api_addr":["hunter2"]}"#),
        ("PUT", "/v1/sys/storage/raft/remove-peer", r#"{"server_id":["hunter2"]}"#),
        ("PUT", "/v1/sys/tools/random", r#"{"bytes":"hunter2"}"#),
        ("PUT", "/v1/sys/tools/hash", r#"{"input":"hunter2!"}"#),
    ] {
        let answer = server.call(method, target, body).await;
        assert_eq!(answer.status, 400, "{method} {target} {body}: {}", answer.body);
        assert!(answer.body.starts_with("{\"errors\":["), "{}", answer.body);
        assert!(!answer.body.contains("hunter2"), "{method} {target} {body}: {}", answer.body);
    }
    assert_eq!(server.call("GET", "/v1/sys/health", "").await.status, 200);
}

#[tokio::test]
async fn types_are_converted_as_in_vault() {
    let server = server();
    for (target, body, status) in [
        ("/v1/secret/config", r#"{"max_versions":"7","cas_required":"0","delete_version_after":3600}"#, 204),
        ("/v1/secret/data/a", r#"{"data":null}"#, 200),
        ("/v1/secret/data/a", r#"{"data":{}}"#, 200),
        ("/v1/secret/destroy/a", r#"{"versions":"1"}"#, 204),
        ("/v1/secret/destroy/a", r#"{"versions":1}"#, 204),
        ("/v1/secret/metadata/a", r#"{"custom_metadata":{"a":1,"b":true}}"#, 204),
        ("/v1/sys/mounts/x", r#"{"type":"kv","description":5,"local":"true"}"#, 204),
    ] {
        let answer = server.call("POST", target, body).await;
        assert_eq!(answer.status, status, "{target} {body}: {}", answer.body);
    }
}

#[tokio::test]
async fn invalid_bodies_are_refused() {
    let server = server();
    let put = async |kind: &str, body: &[u8]| {
        let headers = format!("X-Vault-Token: {ROOT}\r\n{kind}");
        server.send("PUT", "/v1/secret/data/a", &headers, body).await
    };
    let json = "Content-Type: application/json\r\n";
    for body in [
        &b"{"[..],
        b"[1]",
        b"5",
        b"\"x\"",
        b"true",
        b"{\"data\":{},}",
        b"{data:{}}",
        b"{\"data\":{\"a\":NaN}}",
        b"{\"data\":{}}trailing",
        b"{\"data\":{}}{\"data\":{}}",
        b"\xef\xbb\xbf{\"data\":{}}",
        b"{\"data\":{\"a\":\"\xff\"}}",
        b"{\"data\":{\"a\":\"\x01\"}}",
        b"--b\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\n1\r\n--b--",
        b"\x1f\x8b\x08\x00",
    ] {
        let answer = put(json, body).await;
        assert_eq!(answer.status, 400, "{body:?}: {}", answer.body);
        assert!(answer.body.contains("failed to decode JSON input"), "{}", answer.body);
    }
    for body in [&b""[..], b"  \n", b"null", b"{}"] {
        let answer = put(json, body).await;
        assert_eq!(answer.body, "{\"errors\":[\"no data provided\"]}\n", "{body:?}");
    }
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    assert_eq!(put(form, b"{\"data\":{\"a\":1}}").await.status, 200, "curl -d sends JSON as a form");
    assert_eq!(put(form, b"data=x").await.status, 400);
    assert_eq!(put(form, b"a=%zz").await.status, 400);
}

#[tokio::test]
async fn repeated_keys_are_refused() {
    let server = server();
    for body in [r#"{"data":{"a":1,"a":2}}"#, r#"{"data":{},"data":{}}"#] {
        let answer = server.call("PUT", "/v1/secret/data/a", body).await;
        assert_eq!(answer.status, 400, "{body}");
        assert!(answer.body.contains("duplicate key in object"), "{}", answer.body);
    }
    assert_eq!(server.call("PUT", "/v1/secret/data/a", r#"{"data":{"a":1,"A":2}}"#).await.status, 200);
}

#[tokio::test]
async fn a_request_has_exactly_one_host_header() {
    let server = server();
    for (version, hosts, status) in [
        ("1.1", "", 400),
        ("1.1", "Host: a\r\n", 200),
        ("1.1", "Host: a\r\nHost: a\r\n", 400),
        ("1.0", "", 200),
        ("1.0", "Host: a\r\nHost: b\r\n", 400),
    ] {
        let request = format!("GET /v1/sys/health HTTP/{version}\r\n{hosts}Connection: close\r\n\r\n");
        let answer = server.raw(request.as_bytes()).await;
        assert_eq!(answer.status, status, "{version} {hosts}: {}", answer.body);
    }
}

#[tokio::test]
async fn many_request_headers_are_accepted() {
    let headers: String = (0..400).map(|n| format!("X-{n}: 1\r\n")).collect();
    assert_eq!(server().send("GET", "/v1/sys/health", &headers, b"").await.status, 200);
}

#[tokio::test]
async fn unknown_parameters_cause_a_warning() {
    let server = server();
    server.call("PUT", "/v1/secret/data/a", r#"{"data":{"a":1}}"#).await;
    let warning =
        |names: &str| format!("\"warnings\":[\"Endpoint ignored these unrecognized parameters: [{names}]\"]");
    for (method, target, body, names) in [
        ("GET", "/v1/sys/mounts?b=1&a=2", "", "a b"),
        ("GET", "/v1/sys/mounts/secret?x", "", "x"),
        ("GET", "/v1/auth/token/lookup-self?x=1", "", "x"),
        ("GET", "/v1/sys/key-status?x=1", "", "x"),
        ("GET", "/v1/secret/data/a?versoin=1", "", "versoin"),
        ("GET", "/v1/secret/metadata/a?x=1", "", "x"),
        ("GET", "/v1/secret/subkeys/a?x=1", "", "x"),
        ("PUT", "/v1/secret/data/a", r#"{"data":{},"otpions":{}}"#, "otpions"),
        ("PUT", "/v1/sys/tools/random", r#"{"byte":5}"#, "byte"),
    ] {
        let answer = server.call(method, target, body).await;
        assert_eq!(answer.status, 200, "{target}: {}", answer.body);
        assert!(answer.body.contains(&warning(names)), "{target}: {}", answer.body);
    }
    let quiet = server.call("GET", "/v1/secret/data/a?version=1", "").await;
    assert!(quiet.body.contains("\"warnings\":null"), "{}", quiet.body);
    let mounted = server.call("POST", "/v1/sys/mounts/y", r#"{"type":"kv","foo":1}"#).await;
    assert_eq!(mounted.status, 204, "this endpoint does not check its parameters");
    let written = server.call("PUT", "/v1/secret/config", r#"{"max_version":5}"#).await;
    assert_eq!(written.status, 204, "a warning does not change the status");
}

#[tokio::test]
async fn wrong_methods_are_refused_everywhere() {
    let server = server();
    for (method, target) in [
        ("DELETE", "/v1/sys/mounts"),
        ("PUT", "/v1/sys/key-status"),
        ("POST", "/v1/sys/ha-status"),
        ("GET", "/v1/sys/remount"),
        ("GET", "/v1/sys/tools/hash"),
        ("GET", "/v1/sys/version-history"),
        ("DELETE", "/v1/secret/config"),
        ("GET", "/v1/secret/destroy/a"),
        ("PUT", "/v1/secret/subkeys/a"),
        ("LIST", "/v1/secret/data/a"),
        ("DELETE", "/v1/sys/livez"),
        ("PUT", "/v1/sys/internal/ui/mounts"),
    ] {
        let answer = server.call(method, target, "{}").await;
        assert!(matches!(answer.status, 405 | 404), "{method} {target}: {} {}", answer.status, answer.body);
        if target != "/v1/secret/data/a" {
            assert_eq!(answer.status, 405, "{method} {target}: {}", answer.body);
        }
    }
}

#[tokio::test]
async fn oversized_paths_and_values_are_refused() {
    let server = server();
    let long = format!("/v1/secret/data/{}", "a".repeat(5_000));
    let deep = format!("/v1/secret/data/{}", "a/".repeat(100));
    for target in [long.as_str(), deep.as_str()] {
        assert_eq!(server.call("GET", target, "").await.status, 400);
    }
    let many = format!("/v1/secret/data/a?{}", "x=1&".repeat(11_000));
    assert_eq!(server.call("GET", &many, "").await.status, 400);
    let large = format!(r#"{{"data":{{"a":"{}"}}}}"#, "x".repeat(2 << 20));
    assert_eq!(server.call("PUT", "/v1/secret/data/a", &large).await.status, 413);
    let number = format!(r#"{{"data":{{"a":{}}}}}"#, "9".repeat(5_000));
    assert_eq!(server.call("PUT", "/v1/secret/data/a", &number).await.status, 400);
    let versions = format!(r#"{{"versions":[{}1]}}"#, "1,".repeat(50_000));
    assert_eq!(server.call("PUT", "/v1/secret/delete/a", &versions).await.status, 204);
    assert_eq!(server.call("GET", "/v1/sys/health", "").await.status, 200);
}

#[tokio::test]
async fn large_bodies_need_a_valid_token() {
    let server = server();
    server.node.write("sys/auth/userpass", r#"{"type":"userpass"}"#).await.unwrap();
    let long = format!(r#"{{"data":{{"a":"{}"}}}}"#, "x".repeat(70_000));
    let many = format!(r#"{{"data":{{"a":"{}"}}}}"#, "x,".repeat(3_000));
    let (root, invalid) = (format!("X-Vault-Token: {ROOT}\r\n"), "X-Vault-Token: hvs.invalid\r\n");
    for body in [&long, &many] {
        // A body that was parsed would cause status 400.
        let broken = &body[..body.len() - 1];
        for (path, token, body, status) in [
            ("sys/init", "", broken, 413),
            ("sys/unseal-members", "", broken, 413),
            ("sys/unseal", root.as_str(), broken, 413),
            ("sys/storage/raft/bootstrap/challenge", "", broken, 413),
            ("auth/userpass/login/a", "", broken, 413),
            ("sys/x", "", broken, 403),
            ("sys/rekey/init", "", broken, 403),
            ("secret/data/a", invalid, broken, 403),
            ("secret/data/a", root.as_str(), body.as_str(), 200),
        ] {
            let answer = server.send("PUT", &format!("/v1/{path}"), token, body.as_bytes()).await;
            assert_eq!(answer.status, status, "{path} {}: {}", body.len(), answer.body);
        }
    }
    let head =
        "PUT /v1/sys/unseal HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n";
    let chunked = format!("{head}{:x}\r\n{long}\r\n0\r\n\r\n", long.len());
    assert_eq!(server.raw(chunked.as_bytes()).await.status, 413, "without Content-Length");

    // An initialization may have the PGP keys of many key holders.
    *server.node.node.unsealed.lock() = None;
    for (length, status) in [(1 << 20, 400), (3 << 20, 413)] {
        let body = format!(r#"{{"pgp_keys":"{}"#, "x".repeat(length));
        assert_eq!(server.send("PUT", "/v1/sys/init", "", body.as_bytes()).await.status, status);
    }
}
