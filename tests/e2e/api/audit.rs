//! Audit devices of real processes: recorded entries, redaction, a full disk, an unreachable
//! socket, and detection of changed files.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::common::{one_node, three_nodes, time_limit};
use keystead_chaos::{Cli, Client, Cluster, skip, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Secret value that must not appear in any audit file.
const CANARY: &str = "canary-9f1c-never-in-a-file";
const CANARY_NUMBER: u64 = 918_273_645_546_372_819;

async fn admin(client: &Client, method: &str, path: &str, body: Value) -> u16 {
    let body = (!body.is_null()).then_some(body);
    client.call(method, path, body.as_ref()).await.unwrap().status
}

fn file(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.at(at).data_dir().join("audit/audit.log")
}

fn entries(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

async fn verified(cli: &Cli, files: &[&Path]) -> (bool, Value) {
    let mut args = vec!["audit", "verify", "-format=json"];
    let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    args.extend(files.iter().map(String::as_str));
    let done = cli.run(&args).await.unwrap();
    let shown: Value = serde_json::from_str(&done.stdout).unwrap_or_default();
    assert_eq!(done.code == 0, shown["proved"] == json!(true), "{}", done.stderr);
    (done.code == 0, shown)
}

/// Waits until the vault has stored the chain ends of all entries in the files.
async fn wait_until_chain_is_stored(cli: &Cli, files: &[&Path]) {
    wait::until("the chain ends to be stored", time_limit(TIMEOUT), || async {
        let (proved, shown) = verified(cli, files).await;
        if proved && shown["unproven"] == json!(0) { Ok(()) } else { Err(shown.to_string()) }
    })
    .await
    .unwrap();
}

/// Checks that invalid devices are refused: bad paths, a forged prefix, an unreachable socket.
async fn bad_devices_are_refused(client: &Client) {
    for (options, why) in [
        (json!({ "file_path": "/tmp" }), "a directory"),
        (json!({ "file_path": "../out.log" }), "outside of its directory"),
        (json!({ "file_path": "a.log", "prefix": "{\"type\":\"request\"}\n" }), "forges a line"),
        (json!({ "file_path": "a.log", "format": "jsonx" }), "another format"),
        (json!({}), "no file"),
    ] {
        let body = json!({ "type": "file", "options": options });
        assert_eq!(admin(client, "PUT", "sys/audit/bad", body).await, 400, "{why}");
    }
    let socket = json!({ "type": "socket", "options": { "address": "127.0.0.1:1" } });
    assert_eq!(admin(client, "PUT", "sys/audit/s", socket).await, 400, "not configured");
}

/// Checks the audit file of a node after one write through a standby and two reads on each node.
/// One of the two reads is refused.
async fn assert_recorded(cluster: &Cluster, at: usize, leads: bool) {
    // Response entries are written asynchronously, so the last one may follow its HTTP response.
    wait::until("the last outcome to be recorded", time_limit(TIMEOUT), || async {
        let outcomes = entries(&file(cluster, at)).iter().filter(|entry| entry["type"] == "response").count();
        let requests = entries(&file(cluster, at)).iter().filter(|entry| entry["type"] == "request").count();
        if outcomes == requests { Ok(()) } else { Err(format!("{outcomes} of {requests} on node {at}")) }
    })
    .await
    .unwrap();
    let shown = entries(&file(cluster, at));
    let of = |kind: &str, operation: &str| {
        shown
            .iter()
            .filter(|entry| entry["type"] == *kind && entry["request"]["operation"] == *operation)
            .filter(|entry| entry["request"]["path"] == "secret/data/app")
            .count()
    };
    assert_eq!((of("request", "read"), of("response", "read")), (2, 2), "node {at}");
    // The standby forwarded the write, so only the leader recorded it.
    let writes = usize::from(leads);
    assert_eq!((of("request", "create"), of("response", "create")), (writes, writes), "node {at}");
    assert_eq!(shown.iter().filter(|entry| entry["error"] == "permission denied").count(), 2, "node {at}");
    let text = std::fs::read_to_string(file(cluster, at)).unwrap();
    for needle in [CANARY, &CANARY_NUMBER.to_string(), &cluster.keys().root_token, "a-token-that-nobody-has"]
    {
        assert!(!text.contains(needle), "{needle} on node {at}");
    }
    let mode =
        std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(file(cluster, at)).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
}

#[tokio::test]
async fn audit_files_contain_every_request_and_no_secret() {
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[0];
    let token = cluster.keys().root_token.clone();
    let cli = cluster.cli(leader).with("VAULT_TOKEN", &*token);
    bad_devices_are_refused(&cluster.at(leader).client()).await;
    let done = cluster.cli(standby).with("VAULT_TOKEN", &*token);
    let done = done.run(&["audit", "enable", "file", "file_path=audit.log"]).await.unwrap();
    assert_eq!(done.stdout, "Success! Enabled the file audit device at: file/\n");
    // The first entry of the file is the request of this command.
    let new = file(&cluster, leader).display().to_string();
    let early = cli.run(&["audit", "verify", &new]).await.unwrap();
    assert!(!early.stderr.contains("the node \"\""), "{}", early.stderr);

    let secret = json!({ "data": { "text": CANARY, "deep": [{ "x": CANARY }], "number": CANARY_NUMBER } });
    assert_eq!(admin(&cluster.at(standby).client(), "PUT", "secret/data/app", secret).await, 200);
    for node in cluster.nodes() {
        assert_eq!(admin(&node.client(), "GET", "secret/data/app", Value::Null).await, 200);
        let stranger = node.client().with_token("hvs.a-token-that-nobody-has");
        assert_eq!(admin(&stranger, "GET", "secret/data/app", Value::Null).await, 403);
    }
    for at in 0..3 {
        assert_recorded(&cluster, at, at == leader).await;
    }
    let hash = cluster
        .at(standby)
        .client()
        .call("POST", "sys/audit-hash/file", Some(&json!({ "input": CANARY })))
        .await;
    let hash = hash.unwrap().data()["hash"].as_str().unwrap().to_owned();
    assert!(std::fs::read_to_string(file(&cluster, leader)).unwrap().contains(&hash), "{hash}");
    let none = cli.run(&["audit", "query", "-path=secret/"]).await.unwrap();
    assert_eq!(none.code, 1, "no file was named");
    let path = file(&cluster, leader).display().to_string();
    let query =
        ["audit", "query", "-format=json", "-path=secret/", "-operation=create", "-type=request", &path];
    let found = cli.run(&query).await.unwrap();
    let found: Value = serde_json::from_str(&found.stdout).unwrap();
    assert_eq!(found.as_array().unwrap().len(), 1);

    // `audit verify` itself writes entries on the node that it asks. The file of another node is
    // therefore verified.
    assert_chain_detects_changes(&cluster, standby, &cli).await;
}

/// Checks that the hash chain of an audit file reveals every change.
/// Also across a log rotation and a restart.
async fn assert_chain_detects_changes(cluster: &Cluster, standby: usize, cli: &Cli) {
    let path = file(cluster, standby);
    wait_until_chain_is_stored(cli, &[&path]).await;
    let lines: Vec<String> = std::fs::read_to_string(&path).unwrap().lines().map(str::to_owned).collect();
    let changed = cluster.directory().join("changed.log");
    let mut swapped = lines.clone();
    swapped.swap(1, 2);
    for (lines, why) in [
        ([&lines[..1], &lines[2..]].concat(), "one removed"),
        (lines[1..].to_vec(), "cut off at its beginning"),
        (swapped, "two swapped"),
        (lines.iter().map(|line| line.replace("127.0.0.1", "127.0.0.9")).collect(), "altered"),
        (lines[..lines.len() - 1].to_vec(), "cut off at its end"),
    ] {
        std::fs::write(&changed, lines.join("\n") + "\n").unwrap();
        let (proved, shown) = verified(cli, &[&changed]).await;
        assert!(!proved && shown["fault"].is_string(), "{why}: {shown}");
    }

    std::fs::write(&changed, "").unwrap();
    assert_eq!(verified(cli, &[&changed]).await.1["fault"], "the files have no entries");

    // Rotates the file as logrotate does: rename it, then send SIGHUP.
    let aside = path.with_extension("log.1");
    std::fs::rename(&path, &aside).unwrap();
    let pid = rustix::process::Pid::from_raw(i32::try_from(cluster.at(standby).pid()).unwrap()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).unwrap();
    wait::until("a new file", time_limit(TIMEOUT), || async {
        admin(&cluster.at(standby).client(), "GET", "secret/data/app", Value::Null).await;
        if path.exists() { Ok(()) } else { Err("none") }
    })
    .await
    .unwrap();
    wait_until_chain_is_stored(cli, &[&aside, &path]).await;

    // A killed node starts a new chain at its next start. Both chains have to verify.
    cluster.kill_together(&[standby]).unwrap();
    cluster.start_and_unseal(standby).await.unwrap();
    assert_eq!(admin(&cluster.at(standby).client(), "GET", "secret/data/app", Value::Null).await, 200);
    wait::until("the chains of both starts to verify", time_limit(TIMEOUT), || async {
        let (proved, shown) = verified(cli, &[&aside, &path]).await;
        if proved { Ok(()) } else { Err(shown.to_string()) }
    })
    .await
    .unwrap();
    let (proved, shown) = verified(cli, &[&path]).await;
    assert!(!proved && shown["fault"].to_string().contains("-allow-later-start"), "{shown}");
    let (proved, shown) = verified(cli, &[Path::new("-allow-later-start"), &path]).await;
    assert!(proved && shown["first"]["seq"].as_u64() > Some(1), "the older file was put away: {shown}");
    let (proved, _) = verified(cli, &[&aside]).await;
    assert!(!proved, "the newer file is missing");

    // The files of a disabled device still verify, also after a new device has continued them.
    assert_eq!(cli.run(&["audit", "disable", "file"]).await.unwrap().code, 0);
    let (proved, shown) = verified(cli, &[&aside, &path]).await;
    assert!(proved, "disabled: {shown}");
    assert_eq!(cli.run(&["audit", "enable", "file", "file_path=audit.log"]).await.unwrap().code, 0);
    assert_eq!(admin(&cluster.at(standby).client(), "GET", "secret/data/app", Value::Null).await, 200);
    let (proved, shown) = verified(cli, &[&aside, &path]).await;
    assert!(proved, "enabled again: {shown}");
}

struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

#[tokio::test]
async fn requests_that_cannot_be_audited_are_refused() {
    let full = tempfile::tempdir().unwrap();
    let disk = full.path().join("audit");
    std::fs::create_dir(&disk).unwrap();
    let mounted =
        Command::new("mount").args(["-t", "tmpfs", "-o", "size=1m", "keystead-test"]).arg(&disk).output();
    if !mounted.as_ref().is_ok_and(|done| done.status.success()) {
        skip("a small file system cannot be mounted, which needs root");
        return;
    }
    let _unmount = Unmount(disk.clone());
    let line = format!("audit_directory = \"{}\"\naudit_kinds = [\"file\", \"socket\"]", disk.display());
    let cluster = one_node().configure(move |_, config| config.lines.push(line.clone())).ready();
    let cluster = Box::pin(cluster).await.unwrap();
    let client = cluster.at(0).client();
    let enable = json!({ "type": "file", "options": { "file_path": "audit.log" } });
    assert_eq!(admin(&client, "PUT", "sys/audit/file", enable).await, 204);
    let put = |n: u32| json!({ "data": { "n": n } });
    assert_eq!(admin(&client, "PUT", "secret/data/a", put(1)).await, 200);

    let filler = disk.join("filler");
    let fill = std::fs::File::create(&filler).unwrap();
    let stat = rustix::fs::statvfs(&disk).unwrap();
    rustix::fs::fallocate(&fill, rustix::fs::FallocateFlags::empty(), 0, stat.f_bavail * stat.f_frsize)
        .unwrap();
    drop(fill);
    // The file system still has room for a few entries in the last page.
    let mut n = 1;
    wait::until("a request to be refused", time_limit(TIMEOUT), || {
        n += 1;
        let client = client.clone();
        async move {
            match admin(&client, "PUT", "secret/data/a", put(n)).await {
                500 => Ok(()),
                status => Err(status),
            }
        }
    })
    .await
    .unwrap();
    // A shorter entry may still fit into the last page. It ends the warning until the next failure.
    wait::until("the warning", time_limit(TIMEOUT), || async {
        assert_eq!(admin(&client, "GET", "secret/data/a", Value::Null).await, 500, "reads, too");
        let warned = client.call("GET", "sys/health", None).await.unwrap().json()["warnings"].to_string();
        if warned.contains("audit device file/ does not record") { Ok(()) } else { Err(warned) }
    })
    .await
    .unwrap();

    // One working device is enough for requests to continue. The lost device is a socket, the file
    // device works again.
    std::fs::remove_file(&filler).unwrap();
    wait::until("requests to be recorded again", time_limit(TIMEOUT), || async {
        match admin(&client, "GET", "secret/data/a", Value::Null).await {
            200 => Ok(()),
            status => Err(status),
        }
    })
    .await
    .unwrap();
    let stored = client.call("GET", "secret/data/a", None).await.unwrap().data();
    let written = stored["data"]["n"].as_u64().unwrap();
    assert!(written < u64::from(n), "write {n} was refused, and {written} is there");
    assert_lost_socket_blocks_no_request(&client).await;
}

async fn assert_lost_socket_blocks_no_request(client: &Client) {
    let put = |n: u32| json!({ "data": { "n": n } });
    let peer = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = peer.local_addr().unwrap().to_string();
    let enable = json!({ "type": "socket", "options": { "address": address } });
    assert_eq!(admin(client, "PUT", "sys/audit/peer", enable).await, 204);
    assert_eq!(admin(client, "PUT", "secret/data/a", put(1_000)).await, 200);
    // The server first opens a test connection without data before it enables the device.
    let (stream, first) = loop {
        let (stream, _) = peer.accept().unwrap();
        let mut first = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(&stream), &mut first).unwrap();
        if !first.is_empty() {
            break (stream, first);
        }
    };
    assert!(first.contains("\"chain\":"), "{first}");
    drop((stream, peer));
    for n in 1_001..1_040 {
        assert_eq!(admin(client, "PUT", "secret/data/a", put(n)).await, 200);
    }
    wait::until("a warning about the lost socket", time_limit(TIMEOUT), || async {
        admin(client, "GET", "secret/data/a", Value::Null).await;
        let health = client.call("GET", "sys/health", None).await.unwrap().json();
        match health["warnings"].to_string().contains("audit device peer/") {
            true => Ok(()),
            false => Err(health.to_string()),
        }
    })
    .await
    .unwrap();
    let metrics = client.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    for healthy in ["{device=\"file/\"} 1", "{device=\"peer/\"} 0"] {
        assert!(metrics.contains(&format!("keystead_audit_healthy{healthy}")), "{healthy}: {metrics}");
    }
}
