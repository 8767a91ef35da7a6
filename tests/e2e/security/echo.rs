//! Errors about invalid requests and configurations do not contain the submitted values.

use std::time::Duration;

use bytes::Bytes;
use keystead_chaos::{Cli, raw};

use crate::common::{BINARY, one_node};

/// Value that must not appear in responses or logs.
const CANARY: &str = "canary-5c1f";
const FORM: Header = ("Content-Type", "application/x-www-form-urlencoded");
const PATCH: Header = ("Content-Type", "application/merge-patch+json");

type Header = (&'static str, &'static str);

/// Invalid requests: method, path, header, body. `@` is replaced by the canary.
const MALFORMED: &[(&str, &str, Option<Header>, &str)] = &[
    // Bodies that are not valid JSON objects or forms.
    ("PUT", "secret/data/x", None, r#"{"data":{"@":"#),
    ("PUT", "secret/data/x", None, r#"{"data":{"a":"@"},}"#),
    ("PUT", "secret/data/x", None, r#"{"data":{"a":"@\x"}}"#),
    ("PUT", "secret/data/x", None, r#"{"data":{"a":@}}"#),
    ("PUT", "secret/data/x", None, r#"["@"]"#),
    ("PUT", "secret/data/x", None, r#""@""#),
    ("PUT", "secret/data/x", None, r#"{"data":{}} @"#),
    ("PUT", "secret/data/x", Some(FORM), "data=@&b=%zz"),
    ("PATCH", "secret/data/x", Some(PATCH), r#"{"data":"@""#),
    ("PATCH", "secret/data/x", Some(("Content-Type", "@")), r#"{"data":{}}"#),
    ("PATCH", "secret/data/x", Some(("Content-Type", "a/@")), r#"{"data":{}}"#),
    // Fields with a wrong type.
    ("PUT", "secret/data/x", None, r#"{"data":"@"}"#),
    ("PUT", "secret/data/x", None, r#"{"data":["@"]}"#),
    ("PUT", "secret/data/x", None, r#"{"data":{},"options":"@"}"#),
    ("PUT", "secret/data/x", None, r#"{"data":{},"options":{"cas":"@"}}"#),
    ("PUT", "secret/data/x", None, r#"{"data":{},"options":{"cas":{"@":1}}}"#),
    ("PUT", "secret/metadata/x", None, r#"{"max_versions":"@"}"#),
    ("PUT", "secret/metadata/x", None, r#"{"cas_required":"@"}"#),
    ("PUT", "secret/metadata/x", None, r#"{"delete_version_after":"@"}"#),
    ("PUT", "secret/metadata/x", None, r#"{"custom_metadata":"@"}"#),
    ("PUT", "secret/metadata/x", None, r#"{"custom_metadata":{"a":["@"]}}"#),
    ("PUT", "secret/config", None, r#"{"max_versions":"@"}"#),
    ("PUT", "secret/delete/x", None, r#"{"versions":"@"}"#),
    ("PUT", "secret/destroy/x", None, r#"{"versions":["@"]}"#),
    ("PUT", "secret/undelete/x", None, r#"{"versions":{"a":"@"}}"#),
    ("GET", "secret/data/x?version=@", None, ""),
    ("GET", "secret/metadata/?list=@", None, ""),
    ("GET", "secret/data/x?version=%zz@", None, ""),
    ("GET", "secret/data/@%zz", None, ""),
    ("GET", "secret/data/@%00", None, ""),
    ("PUT", "sys/unseal", None, r#"{"key":"@"}"#),
    ("PUT", "sys/unseal", None, r#"{"key":["@"]}"#),
    ("PUT", "sys/init", None, r#"{"secret_shares":"@"}"#),
    ("PUT", "sys/init", None, r#"{"secret_shares":1,"secret_threshold":1,"pgp_keys":["@"]}"#),
    ("PUT", "sys/mounts/y", None, r#"{"type":["@"]}"#),
    ("PUT", "sys/mounts/y", None, r#"{"type":"kv","config":"@"}"#),
    ("PUT", "sys/mounts/y", None, r#"{"type":"kv","config":{"default_lease_ttl":"@"}}"#),
    ("PUT", "sys/mounts/y", None, r#"{"type":"kv","options":"@"}"#),
    ("PUT", "sys/mounts/y", None, r#"{"type":"kv","options":{"version":"@"}}"#),
    ("PUT", "sys/mounts/y", None, r#"{"type":"kv","local":"@"}"#),
    ("PUT", "sys/mounts/secret/tune", None, r#"{"max_lease_ttl":"@"}"#),
    ("PUT", "sys/mounts/secret/tune", None, r#"{"listing_visibility":"@"}"#),
    ("PUT", "sys/remount", None, r#"{"from":["@"],"to":"z"}"#),
    ("PUT", "sys/tools/hash", None, r#"{"input":"@!"}"#),
    ("PUT", "sys/tools/hash", None, r#"{"input":"","format":"@"}"#),
    ("PUT", "sys/tools/random", None, r#"{"bytes":"@"}"#),
    ("PUT", "sys/loggers", None, r#"{"level":"@"}"#),
    ("PUT", "sys/storage/raft/join", None, r#"{"leader_api_addr":"@"}"#),
    (
        "PUT",
        "sys/storage/raft/join",
        None,
        r#"{"leader_api_addr":"https://127.0.0.1:1","leader_ca_cert":"@","leader_client_key":"@"}"#,
    ),
    ("PUT", "sys/storage/raft/remove-peer", None, r#"{"server_id":["@"]}"#),
    (
        "PUT",
        "sys/storage/raft/bootstrap/answer",
        None,
        r#"{"server_id":"@","challenge":"@","mac":"@","csr":"@","raft_id":"@"}"#,
    ),
    ("PUT", "auth/token/lookup", None, r#"{"token":"@"}"#),
    ("PUT", "auth/token/lookup", None, r#"{"token":{"a":"@"}}"#),
    ("GET", "sys/health?sealedcode=@", None, ""),
    // Tokens, policies, audit devices and auth methods.
    ("PUT", "auth/token/create", None, r#"{"ttl":"@"}"#),
    ("PUT", "auth/token/create", None, r#"{"type":"@"}"#),
    ("PUT", "auth/token/create", None, r#"{"num_uses":"@"}"#),
    ("PUT", "auth/token/create", None, r#"{"policies":{"@":1}}"#),
    ("PUT", "auth/token/create", None, r#"{"meta":"@"}"#),
    ("PUT", "auth/token/create", None, r#"{"id":"hvs.@"}"#),
    ("PUT", "auth/token/lookup-accessor", None, r#"{"accessor":"@"}"#),
    ("PUT", "auth/token/roles/x", None, r#"{"token_bound_cidrs":"@"}"#),
    ("PUT", "auth/token/roles/x", None, r#"{"path_suffix":"@!"}"#),
    ("PUT", "sys/leases/lookup", None, r#"{"lease_id":"@"}"#),
    ("PUT", "sys/capabilities", None, r#"{"token":"@","path":"x"}"#),
    ("PUT", "sys/wrapping/unwrap", None, r#"{"token":"@"}"#),
    ("PUT", "sys/policies/password/x", None, r#"{"policy":"length = @"}"#),
    (
        "PUT",
        "sys/audit/x",
        None,
        r#"{"type":"file","options":{"file_path":"x","prefix":"@
"}}"#,
    ),
    ("PUT", "sys/audit/x", None, r#"{"type":"file","options":{"file_path":"x","mode":"@"}}"#),
    ("PUT", "sys/audit/x", None, r#"{"type":"file","options":{"file_path":"x","@":""}}"#),
    ("PUT", "auth/approle/role/x", None, r#"{"secret_id_ttl":"@"}"#),
    ("PUT", "auth/approle/role/x", None, r#"{"secret_id_bound_cidrs":"@"}"#),
    ("PUT", "auth/approle/role/x", None, r#"{"token_type":"@"}"#),
    ("PUT", "auth/approle/login", None, r#"{"role_id":"@","secret_id":"@"}"#),
    ("PUT", "auth/userpass/users/x", None, r#"{"password":["@"]}"#),
    ("PUT", "auth/userpass/users/x", None, r#"{"password_hash":"@"}"#),
    ("PUT", "auth/userpass/login/x", None, r#"{"password":"@"}"#),
    ("PUT", "auth/userpass/login/x", None, r#"{"password":{"@":1}}"#),
    ("PUT", "auth/cert/certs/x", None, r#"{"certificate":"@"}"#),
    ("PUT", "auth/cert/crls/x", None, r#"{"crl":"@"}"#),
    ("GET", "auth/token/lookup-self", Some(("X-Vault-Token", "@")), ""),
    ("GET", "auth/token/lookup-self", Some(("Authorization", "Bearer @")), ""),
    ("GET", "auth/token/lookup-self", Some(("X-Vault-Wrap-TTL", "@")), ""),
];

#[tokio::test]
async fn malformed_requests_are_refused_without_an_echo() {
    let cluster =
        Box::pin(one_node().configure(|_, config| config.log_level = "trace".into()).ready()).await.unwrap();
    let node = cluster.at(0);
    let token = cluster.keys().root_token.clone();
    for kind in ["approle", "userpass", "cert"] {
        let body = serde_json::json!({ "type": kind });
        node.call("PUT", &format!("sys/auth/{kind}"), Some(&body)).await.unwrap().ok().unwrap();
    }
    let mut wrong = Vec::new();
    for (method, path, header, body) in MALFORMED {
        let fill = |text: &str| text.replace('@', CANARY);
        let header = header.map(|(name, value)| (name, fill(value)));
        let own = matches!(header, Some(("X-Vault-Token" | "Authorization", _)));
        let mut headers: Vec<(&str, &str)> = header.iter().map(|(name, value)| (*name, &value[..])).collect();
        if !own {
            headers.push(("X-Vault-Token", &token));
        }
        let client = node.client().without_token();
        let path = format!("/v1/{}", fill(path));
        let answer = client.send(method, &path, Bytes::from(fill(body)), &headers).await.unwrap();
        // `join` succeeds on a node that is already a member, whatever the body contains.
        let refused = (400..500).contains(&answer.status) || path.ends_with("raft/join");
        if !refused {
            wrong.push(format!("{method} {path} {body}: {}", answer.status));
        }
        // As in Vault, a response header repeats the namespace.
        let shown = answer.headers.iter().filter(|(name, _)| *name != "x-vault-namespace");
        let shown: String = shown.map(|(_, value)| format!("{value:?} ")).collect();
        if answer.text().contains(CANARY) || shown.contains(CANARY) {
            wrong.push(format!("{method} {path} {body}: {} {shown}", answer.text()));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    for head in [
        format!("GET /v1/sys/health {CANARY}\r\nHost: x\r\n\r\n"),
        format!("{CANARY}\r\n\r\n"),
        format!("GET /v1/sys/health HTTP/1.1\r\n{CANARY}\r\n\r\n"),
        format!("PUT /v1/sys/unseal HTTP/1.1\r\nHost: x\r\nContent-Length: {CANARY}\r\n\r\n{CANARY}"),
        format!("PUT /v1/sys/unseal HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n{CANARY}\r\n"),
    ] {
        let patience = Duration::from_secs(1);
        let answer = raw::over_tls(node.api(), cluster.tls(), head.as_bytes(), patience).await.unwrap();
        let answer = String::from_utf8_lossy(&answer).into_owned();
        assert!(!answer.contains(CANARY) && !answer.starts_with("HTTP/1.1 200"), "{head:?}: {answer}");
    }
    let log = node.log();
    let lines: Vec<&str> = log.lines().filter(|line| line.contains(CANARY)).collect();
    assert!(lines.is_empty(), "{lines:#?}");
}

/// Invalid configuration files with a secret, `@`, at or before the error.
const BAD_FILES: &[&str] = &[
    "leader_client_key = @\n",
    "leader_client_key = \"@\n",
    "leader_client_key \"@\" = 1\n",
    "leader_client_key = \"@\" \"@\"\n",
    "leader_client_key = \"\\q@\"\n",
    "leader_client_key = \"\\u12@\"\n",
    "leader_client_key = <<EOF\n@\n",
    "leader_client_key = <<\n@\n",
    "leader_client_key = <<@ x\n@ x\n",
    "leader_client_key = [\"@\"\n",
    "leader_client_key = {\n x = \"@\"\n",
    "leader_client_key : \"@\"\n",
    "storage \"raft\" {\n retry_join {\n leader_client_keyy = \"@\"\n }\n}\n",
    "storage \"raft\" {\n retry_join = \"@\"\n}\n",
    "storage \"raft\" {\n path = \"d\"\n retry_join {\n leader_api_addr = \"https://u:@<at>h:1\"\n }\n}\n",
    "storage \"raft\" {\n path = \"d\"\n retry_join {\n leader_client_key = [\"@\"]\n }\n}\n",
    "storage \"raft\" {\n path = \"d\"\n node_id = \"@ @\"\n}\nlistener \"tcp\" { tls_disable = 1 }\n",
    "storage \"raft\" {\n path = \"d\"\n max_entry_size = \"@\"\n}\nlistener \"tcp\" { tls_disable = 1 }\n",
    "storage \"raft\" {\n path = \"d\"\n retry_join {\n leader_api_addr = \"https://127.0.0.1:1\"\n \
     leader_client_cert = \"@\"\n leader_client_key = \"@\"\n leader_ca_cert = \"@\"\n }\n}\n\
     listener \"tcp\" { tls_disable = \"@\" }\n",
    "storage \"inmem\" {}\nlistener \"tcp\" {\n tls_cert_file = [\"@\"]\n}\n",
    "storage \"inmem\" {}\nlistener \"tcp\" {\n tls_disable = 1\n}\ndefault_lease_ttl = \"@\"\n",
    "storage \"inmem\" {}\nlistener \"tcp\" {\n tls_disable = 1\n}\nseal \"transit\" {\n token = \"@\"\n}\n",
    "{\"storage\": {\"raft\": {\"leader_client_key\": \"@\",}}}",
    "{\"storage\": {\"raft\": {\"leader_client_key\": @}}}",
    "{\"storage\": {\"raft\": {\"leader_client_key\": \"@",
    "{\"storage\": {\"raft\": {\"leader_client_key\": \"\\q@\"}}}",
    "{\"storage\": [\"@\"]}",
    "{\"leader_client_key\": \"@\", \"leader_client_key\": \"@\"}",
];

#[tokio::test]
async fn configuration_errors_show_no_values() {
    let directory = tempfile::tempdir().unwrap();
    let cli = Cli::new(BINARY.as_ref(), directory.path());
    for (number, text) in BAD_FILES.iter().enumerate() {
        let file = directory.path().join(format!("bad-{number}.hcl"));
        std::fs::write(&file, text.replace('@', CANARY).replace("<at>", "@")).unwrap();
        let config = format!("-config={}", file.display());
        for args in [&["server", &config][..], &["operator", "diagnose", &config]] {
            let output = cli.run(args).await.unwrap();
            let shown = format!("{}{}", output.stdout, output.stderr);
            assert_ne!(output.code, 0, "{text}: {shown}");
            assert!(!shown.contains(CANARY), "{args:?} {text}: {shown}");
            assert!(!shown.contains("panicked"), "{text}: {shown}");
        }
    }
}
