//! Revocation, CRLs, OCSP and `tidy`. OpenSSL and pkilint check the results.

use std::{
    fs,
    process::Command,
    time::{Duration, Instant, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::{StreamExt, future::join_all, stream};
use keystead_chaos::{Node, Response, wait};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    common::{is_installed, one_node, three_nodes, transit::text, venv_program},
    keys::hsm::with_hsm,
    seal::hsm::fixture::Fixture,
};

const TIMEOUT: Duration = Duration::from_secs(90);

const LINT: &str = "
import glob, sys
from pkilint.bin import lint_crl, lint_ocsp_response
errors = [lint_crl.main(['lint', '-s', 'ERROR', '-t', 'CRL', '-p', 'PKIX', name]) for name in glob.glob('*.crl')]
errors += [lint_ocsp_response.main(['lint', '-s', 'ERROR', name]) for name in glob.glob('*.ocsp')]
sys.exit(any(errors) or not errors)";

async fn post(node: &Node, path: &str, body: Value) -> Response {
    node.client().with_timeout(TIMEOUT).call("POST", path, Some(&body)).await.unwrap()
}

async fn data(node: &Node, path: &str, body: Value) -> Value {
    post(node, &format!("pki/{path}"), body).await.ok().unwrap().data()
}

async fn read(node: &Node, path: &str) -> Value {
    node.call("GET", &format!("pki/{path}"), None).await.unwrap().ok().unwrap().data()
}

async fn anonymous(node: &Node, method: &str, path: &str, body: &[u8]) -> Response {
    let client = node.client().without_token().with_timeout(TIMEOUT);
    client.send(method, &format!("/v1/pki/{path}"), body.to_vec().into(), &[]).await.unwrap()
}

/// Mounts `pki` with the role `a`, and returns its root.
async fn start(node: &Node, hsm: &str) -> Value {
    post(node, "sys/mounts/pki", json!({ "type": "pki" })).await.ok().unwrap();
    data(node, "roles/a", json!({ "allow_any_name": true, "key_type": "ec", "ttl": "5h" })).await;
    data(node, "root/generate/internal", json!({ "common_name": "A Root", "key_type": "ec", "hsm": hsm }))
        .await
}

async fn issue(node: &Node, path: &str, ttl: &str) -> Value {
    data(node, path, json!({ "common_name": "a.example.com", "ttl": ttl })).await
}

async fn revoke(node: &Node, issued: &Value) -> Value {
    data(node, "revoke", json!({ "serial_number": issued["serial_number"] })).await
}

async fn revoke_many(node: &Node, count: usize, ttl: &str) {
    let one =
        |_| async { assert_eq!(revoke(node, &issue(node, "issue/a", ttl).await).await["state"], "revoked") };
    stream::iter(0..count).for_each_concurrent(32, one).await;
}

/// Returns the number of the default CRL, and how many entries it has.
async fn crl(node: &Node) -> (u64, usize) {
    let response = anonymous(node, "GET", "crl", b"").await.ok().unwrap();
    let (_, crl) = x509_parser::parse_x509_crl(&response.body).unwrap();
    (crl.crl_number().unwrap().try_into().unwrap(), crl.iter_revoked_certificates().count())
}

async fn wait_for_crl(node: &Node, is_expected: impl Fn((u64, usize)) -> bool) {
    let look = || async {
        let found = crl(node).await;
        is_expected(found).then_some(()).ok_or(format!("{found:?}"))
    };
    wait::until("the next CRL", TIMEOUT, look).await.unwrap();
}

async fn wait_for_tidy(node: &Node) {
    let look = || async {
        let status = read(node, "tidy-status").await;
        (status["state"] == "Finished").then_some(()).ok_or(status.to_string())
    };
    wait::until("the end of tidy", 5 * TIMEOUT, look).await.unwrap();
}

fn openssl(directory: &TempDir, arguments: &str) -> String {
    let output = Command::new("openssl").args(arguments.split(' ')).current_dir(directory).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Lets OpenSSL check that the CRL and OCSP both say `good` or `revoked`. Keeps their files.
async fn assert_status(node: &Node, files: &TempDir, root: &Value, leaf: &Value, status: &str) {
    let write = |name: &str, bytes: &[u8]| fs::write(files.path().join(name), bytes).unwrap();
    let id = text(&root["issuer_id"]);
    let [list, answer] = ["crl", "ocsp"].map(|kind| format!("{id}-{status}.{kind}"));
    write("root", text(&root["certificate"]).as_bytes());
    write("leaf", text(&leaf["certificate"]).as_bytes());
    write(&list, &anonymous(node, "GET", &format!("issuer/{id}/crl/pem"), b"").await.body);
    let verified = openssl(files, &format!("verify -crl_check -CRLfile {list} -CAfile root leaf"));
    assert!(
        verified.contains(if status == "good" { "leaf: OK" } else { "certificate revoked" }),
        "{verified}"
    );

    // The second serial number puts `//` into the path.
    openssl(files, "ocsp -issuer root -cert leaf -sha256 -serial 0x7fffffffffff -reqout query");
    let query = fs::read(files.path().join("query")).unwrap();
    let path = format!("ocsp/{}", STANDARD.encode(&query));
    for (method, path, body) in
        [("POST", "ocsp", &query[..]), ("GET", &path, b""), ("GET", &path.replace("//", "%2F%2F"), b"")]
    {
        write(&answer, &anonymous(node, method, path, body).await.ok().unwrap().body);
        let shown = openssl(
            files,
            &format!("ocsp -reqin query -respin {answer} -CAfile root -verify_other root -resp_text"),
        );
        assert!(shown.contains("Response verify OK") && !shown.contains("WARNING"), "{shown}");
        assert!(shown.split("Cert Status: ").nth(1).unwrap().starts_with(status), "{shown}");
    }
}

#[tokio::test]
async fn openssl_and_pkilint_accept_each_type_of_key() {
    let Some(python) = venv_program("python").filter(|_| is_installed("openssl", "openssl")) else { return };
    let (cluster, files) = (Box::pin(one_node().ready()).await.unwrap(), TempDir::new().unwrap());
    let node = cluster.at(0);
    start(node, "").await;
    for kind in ["ec", "rsa", "ed25519"] {
        let fields =
            json!({ "common_name": kind, "issuer_name": kind, "key_type": kind, "ou": "a", "country": "DE" });
        let root = data(node, "root/generate/internal", fields).await;
        let leaf = issue(node, &format!("issuer/{kind}/issue/a"), "1h").await;
        assert_status(node, &files, &root, &leaf, "good").await;
        revoke(node, &leaf).await;
        assert_status(node, &files, &root, &leaf, "revoked").await;
    }
    assert_eq!(crl(node).await, (1, 0), "each CA has its own CRL");
    let linted = Command::new(python).args(["-c", LINT]).current_dir(&files).output().unwrap();
    assert!(linted.status.success(), "{linted:?}");
}

#[tokio::test]
async fn crl_numbers_rise_across_a_failover_and_a_restore() {
    let Some(fixture) = Fixture::new().filter(|_| is_installed("openssl", "openssl")) else { return };
    let cluster = Box::pin(with_hsm(three_nodes(), &fixture, "30s").ready()).await.unwrap();
    let (leader, files) = (cluster.leader().await.unwrap(), TempDir::new().unwrap());
    let other = cluster.others(leader)[0];
    let node = cluster.at(other);
    let (root, leaf) = (start(node, "main").await, issue(node, "issue/a", "1h").await);
    revoke(node, &leaf).await;
    wait_for_crl(node, |(_, entries)| entries == 1).await;
    for node in cluster.nodes() {
        assert_status(node, &files, &root, &leaf, "revoked").await;
    }
    let saved = cluster.cli(leader).run(&["operator", "raft", "snapshot", "save", "ca.snap"]).await.unwrap();
    assert_eq!(saved.code, 0, "{saved:?}");

    let (before, _) = crl(node).await;
    revoke_many(node, 32, "1h").await;
    cluster.at(leader).kill();
    cluster.wait_writable(other, TIMEOUT).await.unwrap();
    wait_for_crl(node, |(number, entries)| number > before && entries == 33).await;

    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let leader = cluster.leader_among(&cluster.others(leader), TIMEOUT).await.unwrap();
    let restored =
        cluster.cli(leader).run(&["operator", "raft", "snapshot", "restore", "ca.snap"]).await.unwrap();
    assert!(restored.stderr.contains("pki/: Revocations that are newer"), "{restored:?}");
    wait_for_crl(node, |(number, entries)| number >= now_ms && entries == 1).await;
}

#[tokio::test]
async fn revocations_wait_for_a_lost_hsm() {
    let Some(fixture) = Fixture::new().filter(|_| is_installed("openssl", "openssl")) else { return };
    let cluster = Box::pin(with_hsm(one_node(), &fixture, "30s").ready()).await.unwrap();
    let (node, files) = (cluster.at(0), TempDir::new().unwrap());
    let (root, leaf) = (start(node, "main").await, issue(node, "issue/a", "1h").await);
    read(node, "crl/rotate").await;
    assert_status(node, &files, &root, &leaf, "good").await;
    let (before, query) = (crl(node).await, fs::read(files.path().join("query")).unwrap());

    let token = fixture.token_directories().remove(0);
    fs::rename(&token, fixture.path("away")).unwrap();
    assert_eq!(revoke(node, &leaf).await["state"], "revoked");
    let has_failed = || async { node.log().contains("a CRL could not be signed").then_some(()).ok_or("no") };
    wait::until("the signature to fail", TIMEOUT, has_failed).await.unwrap();
    assert_eq!(crl(node).await, before);
    let rotated = node.call("GET", "pki/crl/rotate", None).await.unwrap();
    assert!(rotated.status == 503 && rotated.errors().contains("main"), "{}", rotated.text());
    assert_eq!(anonymous(node, "POST", "ocsp", &query).await.status, 503);

    fs::rename(fixture.path("away"), &token).unwrap();
    wait_for_crl(node, |(_, entries)| entries == 1).await;
    assert_status(node, &files, &root, &leaf, "revoked").await;
}

#[tokio::test]
async fn imported_issuers_keep_their_own_revocations() {
    if !is_installed("openssl", "openssl") {
        return;
    }
    let (cluster, files) = (Box::pin(one_node().ready()).await.unwrap(), TempDir::new().unwrap());
    let node = cluster.at(0);
    start(node, "").await;
    // The key identifiers are no hashes of the keys, and both roots have one serial number.
    for (name, more) in [("aa", "1"), ("bb", "1"), ("cc", "2 -CA aa -CAkey aa.key")] {
        let key = format!("-newkey ed25519 -nodes -keyout {name}.key -addext subjectKeyIdentifier={name}");
        let usage = "-config /dev/null -addext basicConstraints=CA:TRUE -addext keyUsage=keyCertSign,cRLSign";
        openssl(&files, &format!("req -x509 {key} {usage} -subj /CN={name} -out {name} -set_serial {more}"));
    }
    let file = |name: &str| fs::read_to_string(files.path().join(name)).unwrap();
    let import = async |name: &str| {
        let bundle = json!({ "pem_bundle": file(name) + &file(&format!("{name}.key")) });
        let imported = data(node, "issuers/import/bundle", bundle).await;
        read(node, &format!("issuer/{}", text(&imported["imported_issuers"][0]))).await
    };
    let revoke_issuer = async |issuer: &Value| {
        let path = format!("issuer/{}/revoke", text(&issuer["issuer_id"]));
        assert_eq!(data(node, &path, json!({})).await["revoked"], true);
    };
    let child = import("cc").await;
    revoke_issuer(&child).await;
    let parent = import("aa").await;
    openssl(&files, "ocsp -issuer aa -cert cc -reqout query");
    let answer = anonymous(node, "POST", "ocsp", &fs::read(files.path().join("query")).unwrap()).await;
    fs::write(files.path().join("answer"), &answer.body).unwrap();
    assert!(openssl(&files, "ocsp -respin answer -resp_text -noverify").contains("Cert Status: revoked"));
    revoke_issuer(&child).await;
    assert_status(node, &files, &parent, &child, "revoked").await;

    revoke_issuer(&parent).await;
    let other = import("bb").await;
    assert_eq!(other["revoked"], false);
    revoke_issuer(&other).await;
}

#[tokio::test]
async fn raw_requests_are_audited() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    start(node, "").await;
    let device = json!({ "type": "file", "options": { "file_path": "audit.log" } });
    post(node, "sys/audit/file", device).await.ok().unwrap();
    post(node, "sys/config/auditing/request-headers/if-modified-since", json!({})).await.ok().unwrap();
    let since = "Fri, 01 Jan 2100 00:00:00 GMT";
    node.client().send("GET", "/v1/pki/crl", "".into(), &[("if-modified-since", since)]).await.unwrap();
    anonymous(node, "POST", "ocsp", b"\xff").await;
    let hashed = post(node, "sys/audit-hash/file", json!({ "input": STANDARD.encode(b"\xff") })).await.data();

    let log = fs::read_to_string(node.data_dir().join("audit/audit.log")).unwrap();
    let entry = |path: &str| {
        let mut entries = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        entries.find(|entry| entry["type"] == "response" && entry["request"]["path"] == path).unwrap()
    };
    assert_eq!(entry("pki/ocsp")["request"]["data"], json!({ "http_raw_body": hashed["hash"] }));
    assert_eq!(entry("pki/ocsp")["response"]["data"], json!({ "http_status_code": 400 }));
    assert_eq!(entry("pki/crl")["response"]["data"], json!({ "http_status_code": 304 }));
    assert_eq!(log.matches(since).count(), 2, "the request and the response each have the header once");
    assert!(!log.contains(":method"));
}

#[tokio::test]
async fn sealed_node_tells_an_ocsp_client_that_it_is_unavailable() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    post(node, "sys/seal", json!({})).await.ok().unwrap();
    let headers = [("content-type", "application/ocsp-request")];
    let response = node.client().send("POST", "/v1/pki/ocsp", vec![0x30, 0].into(), &headers).await.unwrap();
    assert_eq!(response.status, 503, "{}", response.text());
}

#[tokio::test]
async fn refuses_bad_requests_and_revokes_with_leases() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    start(node, "").await;
    for path in ["crl", "crl/pem", "cert/crl", "issuer/default/crl", "issuer/default/crl/der", "ocsp/a"] {
        for method in ["POST", "DELETE"] {
            assert_eq!(anonymous(node, method, path, b"").await.status, 403, "{method} {path}");
        }
    }
    assert_eq!(anonymous(node, "GET", "crl/rotate", b"").await.status, 403);
    assert!(anonymous(node, "GET", "crl//pem", b"").await.errors().contains("must be canonical"));
    assert_eq!(anonymous(node, "POST", "ocsp", &[0; 2_048]).await.body[..], [0x30, 3, 10, 1, 1]);
    assert_eq!(anonymous(node, "POST", "ocsp", &[0; 2_049]).await.status, 413);
    let head = anonymous(node, "HEAD", "crl", b"").await;
    assert_eq!((head.header("content-type"), head.body.len()), (Some("application/pkix-crl"), 0));
    for (since, status) in [("Sat, 01 Jan 2000 00:00:00 GMT", 200), ("Fri, 01 Jan 2100 00:00:00 GMT", 304)] {
        let sent = node.client().send("GET", "/v1/pki/crl", "".into(), &[("if-modified-since", since)]).await;
        assert_eq!(sent.unwrap().status, status);
    }

    let (kept, other) = (issue(node, "issue/a", "1h").await, issue(node, "issue/a", "1h").await);
    let serial = text(&kept["serial_number"]);
    let rule = json!({ "capabilities": ["update"], "denied_parameters": { "serial_number": [serial] } });
    let policy = json!({ "path": { "pki/revoke": rule } }).to_string();
    post(node, "sys/policies/acl/p", json!({ "policy": policy })).await.ok().unwrap();
    let token = post(node, "auth/token/create", json!({ "policies": ["p"] })).await.json();
    let client = node.client().with_token(text(&token["auth"]["client_token"]));
    for (fields, status) in [
        (json!({ "serial_number": format!("00-{}", serial.replace(':', "-").to_uppercase()) }), 403),
        (json!({ "certificate": kept["certificate"] }), 403),
        (json!({ "serial_number": other["serial_number"] }), 200),
    ] {
        assert_eq!(
            client.call("POST", "pki/revoke", Some(&fields)).await.unwrap().status,
            status,
            "{fields}"
        );
    }
    let wrong_key = json!({ "serial_number": serial, "private_key": other["private_key"] });
    assert!(post(node, "pki/revoke-with-key", wrong_key).await.errors().contains("does not match"));
    join_all((0..32).map(|_| read(node, "crl/rotate"))).await;
    assert_eq!(crl(node).await, (34, 1));

    data(node, "roles/leased", json!({ "allow_any_name": true, "key_type": "ec", "generate_lease": true }))
        .await;
    join_all((0..32).map(|_| issue(node, "issue/leased", "1h"))).await;
    post(node, "sys/leases/revoke-prefix/pki/issue/leased", json!({})).await.ok().unwrap();
    wait_for_crl(node, |(_, entries)| entries == 33).await;
}

#[tokio::test]
async fn tidy_removes_only_what_has_expired() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    start(node, "").await;
    data(node, "root/generate/internal", json!({ "common_name": "Old", "key_type": "ec", "ttl": "2s" }))
        .await;
    revoke_many(node, 70, "10s").await;
    revoke_many(node, 2, "1h").await;
    post(node, "pki/tidy", json!({ "tidy_cert_store": true, "pause_duration": "1h" })).await.ok().unwrap();
    assert!(post(node, "pki/tidy", json!({})).await.text().contains("already in progress"));
    assert_eq!(data(node, "tidy-cancel", json!({})).await["state"], "Cancelled");

    data(node, "config/crl", json!({ "expiry": "4s" })).await;
    let (first, _) = crl(node).await;
    wait_for_crl(node, |(number, entries)| number > first && entries == 72).await;

    let settings = json!({
        "enabled": true, "interval_duration": 1, "tidy_cert_store": true, "tidy_revoked_certs": true,
        "safety_buffer": 1, "tidy_expired_issuers": true, "issuer_safety_buffer": 1, "tidy_acme": true,
    });
    data(node, "config/auto-tidy", settings).await;
    wait_for_crl(node, |(_, entries)| entries == 2).await;
    wait_for_tidy(node).await;
    for (folder, count) in [("certs", 3), ("certs/revoked", 2), ("issuers", 1), ("keys", 2)] {
        assert_eq!(
            read(node, &format!("{folder}?list=true")).await["keys"].as_array().unwrap().len(),
            count,
            "{folder}"
        );
    }
    let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    for name in ["issuer_not_after", "crl_next_update", "crl_overdue"] {
        assert!(metrics.contains(&format!("keystead_pki_{name}_seconds{{")), "{name}");
    }
}

#[tokio::test]
#[ignore = "tests/run --long: revokes 100,000 certificates"]
async fn one_more_revocation_is_fast_at_scale() {
    const COUNT: usize = 100_000;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    start(node, "").await;
    revoke_many(node, COUNT, "5h").await;
    let mut times = Vec::new();
    for _ in 0..21 {
        let (leaf, began) = (issue(node, "issue/a", "5h").await, Instant::now());
        revoke(node, &leaf).await;
        times.push(began.elapsed());
    }
    times.sort();
    wait_for_crl(node, |(_, entries)| entries == COUNT + 21).await;
    for response in join_all((0..32).map(|_| anonymous(node, "GET", "crl/pem", b""))).await {
        response.ok().unwrap();
    }
    let began = Instant::now();
    post(node, "pki/tidy", json!({ "tidy_cert_store": true, "tidy_revoked_certs": true }))
        .await
        .ok()
        .unwrap();
    wait_for_tidy(node).await;
    let status = fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let kib = |name: &str| {
        status.split(name).nth(1).unwrap().split_whitespace().next().unwrap().parse::<u64>().unwrap()
    };
    // The code of a development build is much larger than that of a release.
    let peak_mib = (kib("VmHWM:") - kib("RssFile:")) >> 10;
    println!("revocations: {times:?}, tidy: {:?}, peak memory: {peak_mib} MiB", began.elapsed());
    assert!(times[10] < Duration::from_millis(100) && peak_mib < 256);
}
