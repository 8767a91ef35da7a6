//! Tests of the fields and the length of audit entries.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::AllowedDevices;
use crate::{
    core::{
        pipeline::RequestContext,
        test_replica::{ROOT, TestNode, cluster_allowing, request},
    },
    logical::{Operation, Request},
    secret::SecretString,
};

/// A node with an audit file.
struct AuditedNode {
    node: TestNode,
    dir: TempDir,
}

impl AuditedNode {
    async fn start(log_raw: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let allowed = AllowedDevices { directory: Some(dir.path().to_owned()), ..AllowedDevices::default() };
        let node = cluster_allowing(&allowed).0;
        let device =
            json!({ "type": "file", "options": { "file_path": "a.log", "log_raw": log_raw.to_string() } });
        node.write("sys/audit/file", &device.to_string()).await.unwrap();
        node.write("sys/auth/userpass", r#"{"type":"userpass"}"#).await.unwrap();
        Self { node, dir }
    }

    /// Runs a request, and returns its two entries.
    async fn lines(&self, request: Request) -> Vec<String> {
        let id = crate::logical::uuid::format(&request.id.0);
        drop(self.node.core.handle(request).await);
        self.lines_with(&id).await
    }

    async fn lines_with(&self, text: &str) -> Vec<String> {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(20);
        loop {
            self.node.core.flush_audit().await;
            let all = std::fs::read_to_string(self.dir.path().join("a.log")).unwrap();
            let lines: Vec<String> =
                all.lines().filter(|line| line.contains(text)).map(str::to_owned).collect();
            if lines.len() == 2 && all.ends_with('\n') {
                return lines;
            }
            assert!(std::time::Instant::now() < deadline, "{} entries", lines.len());
        }
    }

    async fn entries(&self, request: Request) -> Vec<Value> {
        self.lines(request).await.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

fn sent(token: &str, operation: Operation, path: &str, body: &Value) -> Request {
    let mut sent = request(operation, path, &body.to_string());
    sent.token = (!token.is_empty()).then(|| SecretString::new(token.to_owned()));
    sent
}

#[tokio::test]
async fn entries_without_a_valid_token_are_short() {
    let long = "$".repeat(60_000);
    let long_path = format!("auth/userpass/login/{}", &long[..4_000]);
    for log_raw in [false, true] {
        let audited = AuditedNode::start(log_raw).await;
        let tune = r#"{"audit_non_hmac_request_keys":"shown"}"#;
        audited.node.write("sys/auth/userpass/tune", tune).await.unwrap();
        for (token, path, body) in [
            ("", "sys/x", json!({ &long: 1 })),
            ("", "sys/x", json!({ "a": { &long: 1 } })),
            ("", "sys/x", json!({ "a": long })),
            ("", "auth/userpass/login/a", json!({ "shown": long })),
            ("", long_path.as_str(), json!({})),
            (long.as_str(), "secret/data/a", json!({})),
        ] {
            let mut sent = sent(token, Operation::Update, path, &body);
            sent.headers.push(("user-agent".to_owned(), long.clone()));
            for line in audited.lines(sent).await {
                assert!(line.len() < 4 << 10, "{} bytes: {}", line.len(), &line[..600]);
                serde_json::from_str::<Value>(&line).unwrap();
            }
        }
    }
}

#[tokio::test]
async fn long_names_are_hashed_with_a_token_too() {
    let audited = AuditedNode::start(false).await;
    let body = json!({ "$".repeat(100_000): 1 });
    let entries = audited.entries(sent(ROOT, Operation::Update, "sys/x", &body)).await;
    assert!(entries[0]["request"]["data"].is_string());
}

#[tokio::test]
async fn a_refused_large_body_is_audited() {
    let audited = AuditedNode::start(false).await;
    let request = sent("hvs.invalid", Operation::Update, "secret/data/large", &json!({}));
    audited.node.core.authenticate_large_body(&request, &RequestContext::default()).await.unwrap_err();
    assert!(audited.lines_with("secret/data/large").await[0].contains("permission denied"));
}

#[tokio::test]
async fn entries_have_the_fields_of_vault() {
    let audited = AuditedNode::start(true).await;
    for (name, capability) in [("p", "list"), ("q", "read")] {
        let policy = json!({ "policy": format!(r#"path "secret/*" {{ capabilities = ["{capability}"] }}"#) });
        audited.node.write(&format!("sys/policies/acl/{name}"), &policy.to_string()).await.unwrap();
    }
    let user = r#"{"password":"x","token_policies":"p,q","token_num_uses":5}"#;
    audited.node.write("auth/userpass/users/u", user).await.unwrap();
    let none = json!({});
    let login = sent("", Operation::Update, "auth/userpass/login/u", &json!({ "password": "x" }));
    let login = audited.entries(login).await;
    let token = login[1]["auth"]["client_token"].as_str().unwrap();
    let list = audited.entries(sent(token, Operation::List, "secret/metadata", &none)).await;
    let denied = audited.entries(sent(token, Operation::Delete, "secret/data/a", &none)).await;
    let root = audited.entries(sent(ROOT, Operation::Read, "sys/mounts", &none)).await;
    let granting = json!([{ "name": "p", "namespace_id": "root", "type": "acl" }]);
    for (entry, pointer, expected) in [
        (&login[0], "/auth", json!({ "policy_results": { "allowed": true }, "token_type": "default" })),
        (&login[0], "/request/mount_class", json!("auth")),
        (&login[1], "/auth/display_name", json!("userpass-u")),
        (&login[1], "/response/auth/num_uses", json!(5)),
        (&login[1], "/response/mount_type", json!("userpass")),
        (&list[0], "/auth/policy_results", json!({ "allowed": true, "granting_policies": granting })),
        (&list[0], "/auth/remaining_uses", json!(5)),
        (&list[0], "/request/mount_class", json!("secret")),
        (&list[0], "/request/mount_running_version", json!(crate::state::PLUGIN_VERSION)),
        (&list[1], "/error", Value::Null),
        (&denied[1], "/auth/policy_results", json!({ "allowed": false })),
        (&root[0], "/request/client_id", json!("0DHqvq2D77kL2/JTPSZkTMJbkFVmUu0TzMi0jiXcFy8=")),
    ] {
        assert_eq!(entry.pointer(pointer).unwrap_or(&Value::Null), &expected, "{pointer} in {entry}");
    }
}

#[tokio::test]
async fn no_setting_reveals_a_private_key() {
    let names = "certificate,private_key,keys,backup,url,pem,serial_number";
    let tuned = json!({ "audit_non_hmac_response_keys": names, "audit_non_hmac_request_keys": names });
    let ca = |format| json!({ "common_name": "a", "key_type": "ec", "format": format });
    let pem = "-----BEGIN EC PRIVATE KEY-----\nAAAA\n-----END EC PRIVATE KEY-----";
    let totp = json!({ "generate": true, "issuer": "a", "account_name": "b" });
    for log_raw in [false, true] {
        let audited = AuditedNode::start(log_raw).await;
        for engine in ["pki", "transit", "totp", "kv"] {
            let mount = json!({ "type": engine, "config": tuned });
            audited.node.write(&format!("sys/mounts/{engine}"), &mount.to_string()).await.unwrap();
        }
        let key = r#"{"type":"ed25519","exportable":true,"allow_plaintext_backup":true}"#;
        audited.node.write("transit/keys/k", key).await.unwrap();
        let (read, write) = (Operation::Read, Operation::Update);
        for (operation, path, body, field, is_hashed) in [
            (write, "pki/root/generate/exported", ca("pem_bundle"), "/response/data/certificate", true),
            (write, "pki/root/generate/exported", ca("pem"), "/response/data/certificate", false),
            (write, "pki/root/generate/exported", ca("der"), "/response/data/private_key", true),
            (read, "transit/export/signing-key/k", json!({}), "/response/data/keys/1", true),
            (read, "transit/keys/k", json!({}), "/response/data/keys/1/public_key", false),
            (read, "transit/backup/k", json!({}), "/response/data/backup", true),
            (write, "totp/keys/k", totp.clone(), "/response/data/url", true),
            (write, "kv/a", json!({ "pem": [pem], pem: 1 }), "/request/data/pem/0", true),
            (write, "auth/token/create", json!({ "meta": { "a": pem } }), "/response/auth/metadata/a", true),
            (read, "kv/a", json!({}), "/response/data/pem/0", true),
        ] {
            let entry = audited.entries(sent(ROOT, operation, path, &body)).await.remove(1);
            let value = entry.pointer(field).and_then(Value::as_str).unwrap_or_else(|| panic!("{entry}"));
            assert_eq!(value.starts_with("hmac-sha256:"), is_hashed, "{path} {field}");
            assert!(!entry.to_string().contains("PRIVATE KEY"), "{path}");
        }
    }
}
