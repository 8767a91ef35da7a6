//! End-to-end tests of all kinds of audit devices: entries contain no secrets, and files are
//! written only where permitted.

use std::{
    io::{self, Read},
    net::{TcpListener, UdpSocket},
    os::unix::{
        fs::{PermissionsExt, symlink},
        net::{UnixDatagram, UnixListener},
    },
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{AllowedDevices, DeviceKind};
use crate::{
    core::{
        Settings,
        test_replica::{ROOT, TestNode, cluster_allowing, cluster_with, logical, request},
    },
    logical::{ApiError, Operation, ResponseBody},
    secret::SecretString,
};

/// The bytes that a device has sent so far.
type ReceivedBytes = Arc<Mutex<Vec<u8>>>;

/// Reads in a thread that ends with the process.
fn read_in_thread(mut read: impl FnMut(&mut [u8]) -> io::Result<usize> + Send + 'static) -> ReceivedBytes {
    let received = ReceivedBytes::default();
    let all = Arc::clone(&received);
    std::thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length) = read(&mut buffer) {
            all.lock().extend_from_slice(&buffer[..length]);
        }
    });
    received
}

/// Reads one connection after the other.
fn accepted<S: Read>(
    mut accept: impl FnMut() -> io::Result<S>,
) -> impl FnMut(&mut [u8]) -> io::Result<usize> {
    let mut open: Option<S> = None;
    move |buffer: &mut [u8]| loop {
        let mut stream = match open.take() {
            Some(stream) => stream,
            None => accept()?,
        };
        let length = stream.read(buffer)?;
        if length > 0 {
            open = Some(stream);
            return Ok(length);
        }
    }
}

async fn ask(node: &TestNode, token: &str, operation: Operation, path: &str, body: &Value) -> Value {
    let mut sent = request(operation, path, &body.to_string());
    sent.token = (!token.is_empty()).then(|| SecretString::new(token.to_owned()));
    sent.client_address = "10.0.0.1:5".to_owned();
    match node.core.handle(sent).await.result {
        Ok(answer @ (ResponseBody::Logical(_) | ResponseBody::KvVersion(_))) => {
            let answer = logical(answer);
            json!({ "data": answer.data, "auth": answer.auth })
        }
        Ok(_) => Value::Null,
        Err(error) => error.to_string().into(),
    }
}

#[tokio::test]
async fn audit_devices_receive_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    let syslog = UnixDatagram::bind(place("syslog")).unwrap();
    let unix = UnixListener::bind(place("stream")).unwrap();
    let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
    let devices = [
        ("file", "file", json!({ "file_path": "a.log" })),
        ("syslog", "syslog", json!({ "facility": "local0", "tag": "keystead" })),
        ("tcp", "socket", json!({ "address": tcp.local_addr().unwrap().to_string() })),
        ("udp", "socket", json!({ "address": udp.local_addr().unwrap().to_string(), "socket_type": "udp" })),
        (
            "unix",
            "socket",
            json!({ "address": place("stream"), "socket_type": "unix", "write_timeout": "5s" }),
        ),
    ];
    let received = [
        read_in_thread(move |buffer| syslog.recv(buffer)),
        read_in_thread(accepted(move || tcp.accept().map(|(stream, _)| stream))),
        read_in_thread(move |buffer| udp.recv(buffer)),
        read_in_thread(accepted(move || unix.accept().map(|(stream, _)| stream))),
    ];
    let allowed = AllowedDevices {
        directory: Some(place("audit")),
        forbidden_directory: None,
        kinds: vec![DeviceKind::File, DeviceKind::Syslog, DeviceKind::Socket],
        syslog: place("syslog"),
        discard: false,
    };
    let (node, _standby) = cluster_allowing(&allowed);
    for (name, kind, options) in &devices {
        let body = json!({ "type": kind, "options": options }).to_string();
        assert_eq!(
            node.write(&format!("sys/audit/{name}"), &body).await,
            Ok(ResponseBody::NoContent),
            "{name}"
        );
    }
    let secrets = send_secrets(&node).await;
    let mut hashes = Vec::new();
    for (name, ..) in &devices {
        let body = json!({ "input": CANARY }).to_string();
        let hashed = node.write(&format!("sys/audit-hash/{name}"), &body).await.unwrap();
        hashes.push(logical(hashed).data.unwrap()["hash"].as_str().unwrap().to_owned());
    }
    node.write("secret/data/last", r#"{"data":{}}"#).await.unwrap();

    let deadline = Instant::now() + Duration::from_secs(20);
    for (at, (name, ..)) in devices.iter().enumerate() {
        let text = loop {
            let text = match at {
                0 => std::fs::read(place("audit/a.log")).unwrap(),
                at => received[at - 1].lock().clone(),
            };
            let text = String::from_utf8(text).unwrap();
            // The entry for the request and the one for the response.
            if text.matches("\"secret/data/last\"").count() == 2 {
                break text;
            }
            assert!(Instant::now() < deadline, "{name} has not received the last entry: {}", text.len());
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        if *name == "file" {
            let last = text.lines().rfind(|line| line.contains("\"secret/data/last\"")).unwrap();
            assert!(last.contains(r#""operation":"create""#), "root, too, writes what is not there: {last}");
        }
        assert!(text.contains(&hashes[at]), "{name}: a known value can be found again");
        for secret in &secrets {
            assert!(!text.contains(secret.as_str()), "{name}: {secret}");
        }
    }
}

const CANARY: &str = "canary-4d1e-of-a-client";
const NUMBERS: [&str; 2] = ["918273645546372819", "-7261.554433221100"];

/// Sends secrets in all kinds of requests. Returns all texts that must not appear in an entry.
async fn send_secrets(node: &TestNode) -> Vec<String> {
    let [whole, fraction] = NUMBERS.map(|number| serde_json::from_str::<Value>(number).unwrap());
    let deep = json!({ "text": CANARY, "deep": [{ "x": [CANARY, whole] }], "n": fraction });
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let update =
        async |token: &str, path: &str, body: Value| ask(node, token, Operation::Update, path, &body).await;
    update(ROOT, "secret/data/app", json!({ "data": deep })).await;
    update(ROOT, "sys/mounts/kv", json!({ "type": "kv" })).await;
    update(ROOT, "kv/app", deep.clone()).await;
    for path in ["secret/data/app", "kv/app"] {
        assert!(ask(node, ROOT, Operation::Read, path, &json!({})).await.to_string().contains(CANARY));
    }
    let made = update(ROOT, "auth/token/create", json!({ "policies": "default" })).await["auth"].take();
    let (token, accessor) = (text(&made["client_token"]), text(&made["accessor"]));
    update(&token, "cubbyhole/own", deep.clone()).await;
    for (path, body) in [
        ("auth/token/lookup", json!({ "token": token })),
        ("auth/token/renew", json!({ "token": token })),
        ("auth/token/lookup-accessor", json!({ "accessor": accessor })),
        ("sys/capabilities", json!({ "token": token, "path": "x" })),
        ("sys/tools/hash", json!({ "input": CANARY })),
        ("sys/generate-root/update", json!({ "key": CANARY, "nonce": CANARY })),
        // Refused requests.
        ("secret/data/app", json!({ "data": CANARY })),
        ("secret/metadata/app", json!({ "max_versions": CANARY })),
        ("auth/token/create", json!({ "ttl": CANARY })),
        ("auth/token/roles/x", json!({ "token_bound_cidrs": CANARY })),
    ] {
        update(ROOT, path, body).await;
    }
    let wrapped = {
        let mut sent = request(Operation::Read, "secret/data/app", "{}");
        sent.wrap_ttl_s = Some(60);
        let info = logical(node.core.handle(sent).await.result.unwrap()).wrap_info.unwrap();
        info.token.expose().to_owned()
    };
    update("", "sys/wrapping/unwrap", json!({ "token": wrapped })).await;
    update("hvs.canary-that-nobody-has", "secret/data/app", deep).await;

    update(ROOT, "sys/auth/userpass", json!({ "type": "userpass" })).await;
    update(ROOT, "auth/userpass/users/ana", json!({ "password": CANARY })).await;
    let person = update("", "auth/userpass/login/ana", json!({ "password": CANARY })).await;
    update(ROOT, "sys/auth/approle", json!({ "type": "approle" })).await;
    update(ROOT, "auth/approle/role/app", json!({ "role_id": "canary-role" })).await;
    let secret = update(ROOT, "auth/approle/role/app/secret-id", json!({})).await["data"].take();
    let login = json!({ "role_id": "canary-role", "secret_id": secret["secret_id"] });
    let machine = update("", "auth/approle/login", login).await;
    let mut all = vec![ROOT.to_owned(), CANARY.to_owned(), token, accessor, wrapped, "canary-".to_owned()];
    all.extend(NUMBERS.map(|number| number.trim_start_matches('-').to_owned()));
    all.extend([&secret["secret_id"], &secret["secret_id_accessor"]].map(text));
    for auth in [&person["auth"], &machine["auth"]] {
        all.extend([&auth["client_token"], &auth["accessor"]].map(text));
    }
    all
}

/// All files below a directory with their contents.
fn contents(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> =
        entries.map(|path| (path.display().to_string(), std::fs::read(&path).unwrap_or_default())).collect();
    all.sort();
    all
}

#[tokio::test]
async fn file_devices_write_only_below_audit_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (inside, outside) = (dir.path().join("audit"), dir.path().join("outside"));
    std::fs::create_dir_all(inside.join("folder")).unwrap();
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("plan"), "#!/bin/sh\n").unwrap();
    symlink(&outside, inside.join("away")).unwrap();
    symlink(outside.join("plan"), inside.join("link.log")).unwrap();
    symlink(outside.join("new"), inside.join("dangling.log")).unwrap();
    let before = contents(&outside);
    let (node, _standby) =
        cluster_allowing(&AllowedDevices { directory: Some(inside), ..AllowedDevices::default() });
    let enable = async |name: &str, options: Value| {
        node.write(&format!("sys/audit/{name}"), &json!({ "type": "file", "options": options }).to_string())
            .await
    };
    let elsewhere = outside.join("new").display().to_string();
    for options in [
        json!({ "file_path": elsewhere }),
        json!({ "file_path": "../outside/new" }),
        json!({ "file_path": "folder/../../outside/new" }),
        json!({ "file_path": "away/new" }),
        json!({ "file_path": "away/deeper/new" }),
        json!({ "file_path": "link.log" }),
        json!({ "file_path": "dangling.log" }),
        json!({ "file_path": "dangling.log/new" }),
        // These cannot store an entry, so they would block all requests, even the one that disables
        // the device.
        json!({ "file_path": "folder" }),
        json!({ "file_path": "." }),
        json!({ "file_path": "a\nb.log" }),
        json!({ "file_path": "a.log", "prefix": "{\"type\":\"request\"}\n" }),
        json!({ "file_path": "a.log", "prefix": "#!/bin/sh\n" }),
        json!({ "file_path": "a.log", "prefix": "{\"type\":\"request\",\"x\":" }),
        json!({ "file_path": "a.log", "prefix": "x".repeat(65) }),
        json!({ "file_path": "a.log", "mode": "0755" }),
        json!({ "file_path": "a.log", "mode": "4600" }),
        json!({ "file_path": "a.log", "mode": "rwx" }),
        json!({ "file_path": "a.log", "format": "jsonx" }),
    ] {
        let refused = enable("bad", options.clone()).await;
        assert!(matches!(refused, Err(ApiError::Invalid(_))), "{options}: {refused:?}");
        assert_eq!(contents(&outside), before, "{options}");
    }
    assert_eq!(node.data("sys/audit").await, json!({}));

    enable("good", json!({ "file_path": "a.log", "prefix": "@cee: " })).await.unwrap();
    for same in ["a.log", "./a.log", "folder/.././a.log"] {
        assert!(enable("second", json!({ "file_path": same })).await.is_err(), "{same}");
    }
    // Line breaks in recorded values do not start a new line.
    let meta = json!({ "meta": { "who": "x\n@cee: {\"type\":\"request\"}" }, "display_name": "a\nb" });
    let made = ask(&node, ROOT, Operation::Update, "auth/token/create", &meta).await;
    let token = made["auth"]["client_token"].as_str().unwrap();
    ask(&node, token, Operation::Read, "auth/token/lookup-self", &json!({})).await;
    let deadline = Instant::now() + Duration::from_secs(20);
    let text = loop {
        let text = std::fs::read_to_string(dir.path().join("audit/a.log")).unwrap();
        if text.matches("\"auth/token/lookup-self\"").count() == 2 && text.ends_with('\n') {
            break text;
        }
        assert!(Instant::now() < deadline, "the last entry is missing: {text}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    for (at, line) in text.lines().enumerate() {
        let entry = line.strip_prefix("@cee: ").expect("the prefix");
        let entry: Value = serde_json::from_str(entry).expect("one entry");
        assert_eq!(entry["chain"]["seq"], json!(at + 1));
    }
}

async fn enable_file(node: &TestNode, name: &str, options: &Value) -> Result<ResponseBody, ApiError> {
    let body = json!({ "type": "file", "options": options }).to_string();
    node.write(&format!("sys/audit/{name}"), &body).await
}

/// A node without `audit_directory`, and with the data directory `data`.
fn node_without_audit_directory(data: &Path) -> (TestNode, TestNode) {
    cluster_allowing(&AllowedDevices {
        directory: Some(data.join("audit")),
        forbidden_directory: Some(data.to_owned()),
        ..AllowedDevices::default()
    })
}

#[tokio::test]
async fn an_audit_file_may_have_any_path() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    std::fs::create_dir_all(place("real")).unwrap();
    symlink(place("real"), place("link")).unwrap();
    let (node, _standby) = node_without_audit_directory(&place("data"));
    for (n, path, real) in [
        (1, place("log/vault/audit.log"), place("log/vault/audit.log")),
        (2, place("link/audit.log"), place("real/audit.log")),
        (3, "relative.log".into(), place("data/audit/relative.log")),
    ] {
        enable_file(&node, &format!("d{n}"), &json!({ "file_path": path, "mode": "0640" })).await.unwrap();
        node.data("sys/audit").await;
        node.core.flush_audit().await;
        let found = std::fs::metadata(real).unwrap();
        assert!(found.len() > 0);
        assert_eq!(found.permissions().mode() & 0o777, 0o640);
    }
    let same = enable_file(&node, "same", &json!({ "file_path": place("real/audit.log") })).await;
    assert_eq!(same, Err(ApiError::invalid("file_path already in use: invalid configuration")));
    for path in ["stdout", "/dev/stdout", "discard", "/dev/null"] {
        enable_file(&node, "standard", &json!({ "file_path": path })).await.unwrap();
        node.call(Operation::Delete, "sys/audit/standard", "{}").await.unwrap();
    }
    // An existing audit file is continued.
    node.call(Operation::Delete, "sys/audit/d1", "{}").await.unwrap();
    enable_file(&node, "again", &json!({ "file_path": place("log/vault/audit.log") })).await.unwrap();
}

#[tokio::test]
async fn files_of_other_programs_are_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    let vault = r#"{"time":"2026-11-23T13:13:14Z","type":"request","auth":{},"request":{}}"#;
    let files = [
        ("notes", "my notes"),
        ("script", "#!/bin/sh\necho\n"),
        ("other.log", "{\"time\":\"1\"}\n"),
        ("vault.log", &format!("{vault}\n{vault}\n")),
        ("data/state", "x"),
    ];
    std::fs::create_dir_all(place("data")).unwrap();
    for (name, text) in files {
        std::fs::write(place(name), text).unwrap();
    }
    symlink(place("new"), place("link.log")).unwrap();
    symlink(place("data"), place("folder")).unwrap();
    let (node, _standby) = node_without_audit_directory(&place("data"));
    let options = files.map(|(name, _)| json!({ "file_path": place(name) })).into_iter().chain([
        json!({ "file_path": place("link.log") }),
        json!({ "file_path": place("folder/new") }),
        json!({ "file_path": place("data/new") }),
        json!({ "file_path": place("data/audit") }),
        json!({ "file_path": place("new"), "prefix": "@reboot root " }),
        json!({ "file_path": place("new"), "mode": "0755" }),
        json!({ "file_path": "/dev/stderr" }),
        json!({ "file_path": "/proc/version" }),
        json!({ "file_path": place("new"), "fallback": "true" }),
    ]);
    for options in options {
        let refused = enable_file(&node, "bad", &options).await;
        assert!(matches!(refused, Err(ApiError::Invalid(_))), "{options}: {refused:?}");
    }
    for (name, text) in files {
        assert_eq!(std::fs::read_to_string(place(name)).unwrap(), text, "{name}");
    }
    assert!(!place("new").exists() && !place("data/new").exists());
}

#[tokio::test]
async fn audit_files_contain_no_shell_commands() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _standby) = node_without_audit_directory(&dir.path().join("data"));
    let file = dir.path().join("profile.sh");
    enable_file(&node, "file", &json!({ "file_path": file, "log_raw": "true" })).await.unwrap();
    let command = format!("\"'$(touch {0})`touch {0}`\n", dir.path().join("executed").display());
    let body = json!({ "data": { &command: [&command] } });
    ask(&node, ROOT, Operation::Update, "secret/data/a", &body).await;
    ask(&node, ROOT, Operation::Read, "secret/data/a", &json!({})).await;
    ask(&node, "", Operation::Read, "secret/data/$(touch%20x)", &json!({})).await;
    node.core.flush_audit().await;
    let lines = std::fs::read_to_string(&file).unwrap();
    assert!(lines.lines().any(|line| {
        let entry: Value = serde_json::from_str(line).unwrap();
        entry["response"]["data"]["data"][&command][0] == json!(command)
    }));
    std::process::Command::new("sh").arg(&file).current_dir(dir.path()).output().unwrap();
    assert!(!dir.path().join("executed").exists() && !dir.path().join("x").exists());
}

#[tokio::test]
async fn a_stuck_device_delays_no_request_while_another_works() {
    let dir = tempfile::tempdir().unwrap();
    let place = |name: &str| dir.path().join(name);
    // This socket accepts connections and reads nothing, so writes block once the kernel's buffer
    // is full.
    let _stuck = UnixListener::bind(place("stream")).unwrap();
    let allowed = AllowedDevices {
        directory: Some(place("audit")),
        kinds: vec![DeviceKind::File, DeviceKind::Socket],
        ..AllowedDevices::default()
    };
    let (node, _standby) = cluster_allowing(&allowed);
    for (name, kind, options) in [
        ("file", "file", json!({ "file_path": "a.log" })),
        ("stuck", "socket", json!({ "address": place("stream"), "socket_type": "unix" })),
    ] {
        let body = json!({ "type": kind, "options": options }).to_string();
        node.write(&format!("sys/audit/{name}"), &body).await.unwrap();
    }
    let fields: serde_json::Map<String, Value> = (0..200).map(|n| (format!("field-{n}"), n.into())).collect();
    let body = json!({ "data": fields }).to_string();
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut longest = Duration::ZERO;
    while !health(&node).await.contains("audit device stuck/ does not record") {
        assert!(Instant::now() < deadline, "sys/health does not report the stuck device");
        let started = Instant::now();
        node.write("secret/data/a", &body).await.unwrap();
        longest = longest.max(started.elapsed());
    }
    // The write timeout is two seconds.
    assert!(longest < Duration::from_millis(1_900), "a request waited for {longest:?}");
}

async fn health(node: &TestNode) -> String {
    match node.read("sys/health").await {
        Ok(ResponseBody::Health { body, .. }) => body,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn data_with_many_values_is_recorded_as_one_hash() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _standby) = cluster_allowing(&AllowedDevices {
        directory: Some(dir.path().to_owned()),
        ..AllowedDevices::default()
    });
    let body = json!({ "type": "file", "options": { "file_path": "a.log" } }).to_string();
    node.write("sys/audit/file", &body).await.unwrap();
    // Clients without a valid token can cause entries as well. These must not be much larger than
    // the requests.
    for (token, count) in [(ROOT, 4_000), (ROOT, 5_000), ("", 10), ("", 20), ("invalid", 20)] {
        let body = json!({ "data": { "all": vec![0; count] } });
        ask(&node, token, Operation::Update, "secret/data/a", &body).await;
    }
    node.core.flush_audit().await;
    let text = std::fs::read_to_string(dir.path().join("a.log")).unwrap();
    let entries = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let sent: Vec<Value> = entries
        .filter(|entry| entry["type"] == "request" && entry["request"]["path"] == "secret/data/a")
        .map(|entry| entry["request"]["data"].clone())
        .collect();
    assert_eq!(sent[0]["data"]["all"].as_array().unwrap().len(), 4_000);
    assert_eq!(sent[2]["data"]["all"].as_array().unwrap().len(), 10);
    for together in [&sent[1], &sent[3], &sent[4]] {
        assert!(together.as_str().unwrap().starts_with("hmac-sha256:"), "{together}");
    }
}

#[tokio::test]
async fn key_and_last_head_of_a_disabled_device_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let audit = AllowedDevices { directory: Some(dir.path().to_owned()), ..AllowedDevices::default() };
    let (node, _standby) = cluster_with(&Settings { audit, node_id: "n1".to_owned(), ..Settings::default() });
    enable_file(&node, "other", &json!({ "file_path": "other.log" })).await.unwrap();
    enable_file(&node, "file", &json!({ "file_path": "a.log" })).await.unwrap();
    let key = node.data("sys/audit-key/file").await["key"].clone();
    node.core.flush_audit().await;
    node.call(Operation::Delete, "sys/audit/file", "{}").await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let shown = node.data("sys/audit-key/file").await;
        assert_eq!((&shown["key"], &shown["disabled"][0]["key"]), (&Value::Null, &key));
        if shown["disabled"][0]["nodes"] != json!({}) {
            break;
        }
        assert!(Instant::now() < deadline, "the head of the closed device is not stored");
        node.core.save_audit_heads().await.unwrap();
    }
    assert_eq!(node.data("sys/audit-key/other").await["disabled"], json!([]));
}
