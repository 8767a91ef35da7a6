//! `operator drill`: drills on clusters of their own, and a change of the leader of a running one.

use crate::common::auto_unseal::{SealKeyFiles, wait_until_unsealed, with_seals};
use crate::common::{BINARY, one_node, ready_cluster};
use std::{fs, path::PathBuf, time::Duration};

use keystead_chaos::{Cli, Client, Load, MockServer, Output, Process, ports, wait};
use keystead_drill::Drill;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(120);
/// A limit that a busy test machine meets, too.
const GENEROUS: &str = "-max-rto=60s";

/// The directories of a test: `drills` for the results, and `tmp` for the temporary clusters.
struct Workplace(TempDir);

impl Workplace {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        Self(directory)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn cli(&self) -> Cli {
        let cli = Cli::new(BINARY.as_ref(), self.0.path()).time_limit(TIMEOUT * 2);
        cli.with("TMPDIR", self.path("tmp").display().to_string())
    }

    async fn run_with(&self, cli: &Cli, args: &[&str], input: &str) -> Output {
        let dir = format!("-dir={}", self.path("drills").display());
        cli.run_with(&[&["operator", "drill", &dir], args].concat(), input.as_bytes()).await.unwrap()
    }

    async fn run(&self, args: &[&str], input: &str) -> Output {
        self.run_with(&self.cli(), args, input).await
    }

    /// Starts drills in the background.
    fn start(&self, args: &[&str]) -> Process {
        let command = self.cli().command(&[&["operator", "drill"], args].concat());
        Process::start("drill", command, &self.path("log")).unwrap()
    }

    /// Returns the drills of the last run in the history.
    async fn results(&self) -> Vec<Value> {
        let history = self.run(&["-format=json", "history"], "").await.stdout;
        let history: Value = serde_json::from_str(&history).unwrap_or_default();
        let last = history["runs"].as_array().and_then(|runs| runs.last());
        last.and_then(|run| run["drills"].as_array()).cloned().unwrap_or_default()
    }

    /// Returns the HTML pages of all runs.
    fn pages(&self) -> Vec<String> {
        let paths = fs::read_dir(self.path("drills")).unwrap().map(|entry| entry.unwrap().path());
        let pages = paths.filter(|path| path.extension().is_some_and(|kind| kind == "html"));
        pages.map(|path| fs::read_to_string(path).unwrap()).collect()
    }

    /// Returns the server processes of the drills.
    fn nodes(&self) -> Vec<Pid> {
        let config = format!("-config={}", self.path("tmp").display());
        let node = |entry: fs::DirEntry| {
            let ours = fs::read_to_string(entry.path().join("cmdline")).ok()?.contains(&config);
            Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|_| ours)
        };
        fs::read_dir("/proc").unwrap().flatten().filter_map(node).collect()
    }

    async fn wait_for_nodes(&self, count: usize) {
        wait::until_now(&format!("{count} nodes"), TIMEOUT, || match self.nodes() {
            nodes if nodes.len() == count => Ok(()),
            nodes => Err(format!("{nodes:?}")),
        })
        .await
        .unwrap();
    }

    /// Waits until the drill node-loss has started its standby again.
    async fn wait_for_node_loss(&self) {
        wait::until_now("the second start of a node", TIMEOUT, || {
            let clusters = fs::read_dir(self.path("tmp")).unwrap().flatten();
            let logs =
                clusters.flat_map(|cluster| ["n1", "n2", "n3"].map(|n| cluster.path().join(n).join("log")));
            let mut logs = logs.filter_map(|log| fs::read_to_string(log).ok());
            let restarted = logs.any(|log| log.matches("Keystead server configuration").count() > 1);
            if restarted { Ok(()) } else { Err("one start".to_owned()) }
        })
        .await
        .unwrap();
    }

    fn signal_nodes(&self, signal: Signal) {
        self.nodes().into_iter().for_each(|node| kill_process(node, signal).unwrap());
    }

    fn assert_nothing_is_left(&self) {
        assert_eq!(self.nodes(), []);
        let tmp = self.path("tmp");
        assert!(!fs::read_to_string("/proc/mounts").unwrap().contains(tmp.to_str().unwrap()));
        assert_eq!(fs::read_dir(tmp).unwrap().count(), 0);
    }
}

/// Runs drills that must pass, and returns their results.
async fn passed(place: &Workplace, drills: &[Drill]) -> Vec<Value> {
    let names: Vec<_> = drills.iter().map(|drill| drill.name()).collect();
    let output = place.run(&[&[GENEROUS], names.as_slice()].concat(), "").await;
    let results = place.results().await;
    let mut code = 0;
    for (drill, measured) in drills.iter().zip(&results) {
        assert_eq!(measured["drill"], drill.name());
        if measured["verdict"] == "skipped" {
            keystead_chaos::skip(&format!("drill {drill}: {}", measured["reasons"]));
            code = 1;
            continue;
        }
        assert_eq!(
            (&measured["verdict"], &measured["lost_writes"]),
            (&json!("passed"), &json!(0)),
            "{measured}"
        );
        assert!(measured["acknowledged"].as_u64().unwrap() >= 300, "{measured}");
    }
    assert_eq!((output.code, results.len()), (code, drills.len()), "{output:?}");
    place.assert_nothing_is_left();
    results
}

fn assert_failed(measured: &Value, reason: &str) {
    assert!(
        measured["verdict"] == "failed" && measured["reasons"].to_string().contains(reason),
        "{measured}"
    );
}

#[tokio::test]
async fn drills_of_the_leader_lose_no_write() {
    let place = Workplace::new();
    let results = passed(&place, &[Drill::LeaderKill, Drill::Partition, Drill::DiskFull]).await;
    let (killed, isolated) = (&results[0], &results[1]);
    assert!(killed["without_writes_ms"].as_u64().unwrap() > 100, "an election takes time: {killed}");
    assert!(isolated["errors"] != 0 && isolated["slowest_ms"].as_u64().unwrap() > 3_000, "{isolated}");
    assert_eq!(place.pages().len(), 1);
}

#[tokio::test]
async fn drill_of_a_slow_network_loses_no_write() {
    let place = Workplace::new();
    passed(&place, &[Drill::SlowNetwork]).await;
    // Only the file of the run has its samples.
    let mut paths = fs::read_dir(place.path("drills")).unwrap().map(|entry| entry.unwrap().path());
    let file = paths.find(|path| path.extension().is_some_and(|kind| kind == "json")).unwrap();
    let run: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    let is_slow = |sample: &&Value| sample[2] == true && sample[1].as_f64() > Some(130.0);
    let slow = run["drills"][0]["samples"].as_array().unwrap().iter().filter(is_slow).count();
    assert!(slow >= 30, "only {slow} writes took a round trip");
}

#[tokio::test]
async fn drills_of_lost_disks_and_seals_lose_no_write() {
    passed(&Workplace::new(), &[Drill::NodeLoss, Drill::HsmLoss, Drill::Restore]).await;
}

#[tokio::test]
#[ignore = "tests/run --all: six nodes"]
async fn the_drill_of_a_lost_site_loses_no_earlier_write() {
    let results = passed(&Workplace::new(), &[Drill::SiteLoss]).await;
    assert!(results[0]["loss_window_ms"].is_u64(), "{results:?}");
}

#[tokio::test]
#[ignore = "tests/run --long: six nodes, and `cluster::two_sites` has a switch, too"]
async fn the_drill_of_a_site_switch_passes_at_scale() {
    passed(&Workplace::new(), &[Drill::SiteSwitch]).await;
}

#[tokio::test]
async fn a_drill_above_its_limit_fails() {
    let place = Workplace::new();
    let output = place.run(&["-max-rto=50ms", "leader-kill"], "").await;
    assert!(output.code == 2 && output.stderr.contains("the limit is 0.05 s"), "{output:?}");
    assert!(place.pages()[0].contains("<b>FAILED</b>"));
    let log = place.results().await[0]["log"].to_string();
    assert!(log.contains("--- n3 ---") && log.contains("this node leads"), "{log}");
    let history = place.run(&["history"], "").await.stdout;
    assert!(history.contains("leader-kill    FAILED"), "{history}");
}

#[tokio::test]
async fn killed_nodes_fail_a_drill_and_keep_earlier_results() {
    let place = Workplace::new();
    let drill = place.start(&[GENEROUS, "leader-transfer", "node-loss"]);
    place.wait_for_node_loss().await;
    place.signal_nodes(Signal::KILL);
    assert_eq!(drill.wait(Duration::from_secs(20)).await.unwrap().code(), Some(2), "{}", drill.log());
    let results = place.results().await;
    assert_eq!(results[0]["verdict"], "passed", "{}", results[0]);
    assert_failed(&results[1], "ended unexpectedly");
    assert_eq!(results[1]["lost_writes"], Value::Null, "no write was read back");
    place.assert_nothing_is_left();
}

#[tokio::test]
async fn a_drill_ends_if_writes_do_not_resume() {
    let place = Workplace::new();
    let drill = place.start(&["node-loss"]);
    place.wait_for_node_loss().await;
    place.signal_nodes(Signal::STOP);
    assert_eq!(drill.wait(Duration::from_secs(45)).await.unwrap().code(), Some(2), "{}", drill.log());
    let measured = &place.results().await[0];
    assert_failed(measured, "accepted no write for");
    assert_failed(measured, "the slowest request took");
    place.assert_nothing_is_left();
}

#[tokio::test]
async fn a_stopped_run_cleans_up_and_is_in_the_history() {
    for (signal, drills) in [(Signal::TERM, ["disk-full", "node-loss"]), (Signal::KILL, ["node-loss"; 2])] {
        let place = Workplace::new();
        let drill = place.start(&drills);
        place.wait_for_nodes(3).await;
        if signal == Signal::KILL {
            place.wait_for_node_loss().await;
            place.wait_for_nodes(3).await;
        }
        drill.signal(signal).unwrap();
        assert!(!drill.wait(Duration::from_secs(20)).await.unwrap().success());
        place.wait_for_nodes(0).await;
        assert_eq!(place.results().await[1]["verdict"], "aborted");
        if signal == Signal::TERM {
            place.assert_nothing_is_left();
        }
    }
}

#[tokio::test]
async fn a_named_drill_that_cannot_run_is_no_success() {
    let place = Workplace::new();
    // Without the program `mount`.
    let output = place.run_with(&place.cli().with("PATH", "/nowhere"), &["disk-full"], "").await;
    assert!(output.code == 1 && output.stderr.contains("disk-full skipped"), "{output:?}");
}

#[tokio::test]
async fn the_check_for_lost_writes_finds_one() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, place) = (cluster.at(0), "secret/metadata/load");
    let load = Load::start(&[node.client()], 1, Duration::from_millis(10));
    wait::until_now("a write", TIMEOUT, || load.last_write(true).ok_or_else(String::new)).await.unwrap();
    let history = load.stop().await;
    let number = node.list("load").await.unwrap().remove(0);
    node.call("DELETE", &format!("{place}/{number}w0/0"), None).await.unwrap().ok().unwrap();
    assert_eq!(history.lost(&cluster, &[0]).await.unwrap(), 1);
}

#[tokio::test]
async fn a_real_snapshot_is_restored_without_side_effects() {
    let (place, cluster) = (Workplace::new(), Box::pin(one_node().ready()).await.unwrap());
    let node = cluster.at(0);
    node.put("kept", &json!({ "n": 1 })).await.unwrap();
    // The copy must use neither the audit file nor the bucket, and must accept its own nodes.
    let bucket = std::net::TcpListener::bind(ports::free().unwrap()).unwrap();
    let schedule = json!({
        "storage_type": "aws-s3", "interval": "1s", "aws_s3_bucket": "backups", "aws_s3_region": "us-east-1",
        "aws_s3_endpoint": format!("http://{}", bucket.local_addr().unwrap()), "aws_s3_disable_tls": true,
        "aws_s3_force_path_style": true, "aws_access_key_id": "id", "aws_secret_access_key": "key", "path_prefix": "a/",
    });
    let client: Client = node.client().with_source_address([127, 0, 0, 9].into());
    for (path, body) in [
        ("sys/storage/raft/snapshot-auto/config/daily", schedule),
        ("sys/audit/file", json!({ "type": "file", "options": { "file_path": place.path("audit.log") } })),
        ("sys/config/allow-list", json!({ "client_authorized_addrs": ["127.0.0.9"] })),
    ] {
        client.call("POST", path, Some(&body)).await.unwrap().ok().unwrap();
    }
    let snapshot = client.call("GET", "sys/storage/raft/snapshot", None).await.unwrap().ok().unwrap().body;
    fs::write(place.path("real.snap"), &snapshot).unwrap();
    node.kill();
    fs::remove_file(place.path("audit.log")).unwrap();
    bucket.set_nonblocking(true).unwrap();
    while bucket.accept().is_ok() {}

    let keys = cluster.shares().join("\n");
    let output = place.run(&["-snapshot=real.snap", "restore"], &keys).await;
    assert_eq!(output.code, 0, "{output:?}");
    let restored = &place.results().await[0]["snapshot"];
    assert!(restored["secret_versions"] == 1 && restored["age_s"] != 0, "{restored}");
    assert!(bucket.accept().is_err() && !place.path("audit.log").exists());
    place.assert_nothing_is_left();

    fs::write(place.path("damaged.snap"), &snapshot[..snapshot.len() / 2]).unwrap();
    for (args, keys, reason) in [
        (["-snapshot=real.snap", "-max-rpo=0s"], keys.as_str(), "old; the limit is 0 s"),
        (["-snapshot=real.snap", "-max-rpo=1h"], &cluster.shares()[0], "1 of 3 required keys"),
        (["-snapshot=damaged.snap", "-max-rpo=1h"], &keys, "damaged.snap cannot be used"),
    ] {
        assert_eq!(place.run(&[args[0], args[1], "restore"], keys).await.code, 2);
        assert_failed(&place.results().await[0], reason);
    }
    assert!(!place.pages().concat().contains(&cluster.shares()[0]));
}

#[tokio::test]
async fn break_glass_keys_restore_a_snapshot_in_a_drill() {
    let (place, seals) = (Workplace::new(), SealKeyFiles::new());
    let cluster = Box::pin(with_seals(one_node(), seals.stanzas(&["file"])).start()).await.unwrap();
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1, "break_glass_shares": 3, "break_glass_threshold": 2 });
    let node = cluster.at(0);
    let made = node.call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    node.set_token(made["root_token"].as_str().unwrap());
    wait_until_unsealed(node).await;
    cluster.mount_kv().await.unwrap();
    let snapshot = node.call("GET", "sys/storage/raft/snapshot", None).await.unwrap().ok().unwrap().body;
    fs::write(place.path("real.snap"), snapshot).unwrap();
    let keys: Vec<String> = serde_json::from_value(made["break_glass_keys_base64"].clone()).unwrap();
    let output = place.run(&[GENEROUS, "-snapshot=real.snap", "restore"], &keys.join("\n")).await;
    assert_eq!(output.code, 0, "{output:?}");
}

#[tokio::test]
async fn a_drill_on_a_running_cluster_needs_a_confirmation() {
    let (place, cluster) = (Workplace::new(), ready_cluster().await);
    let leader = cluster.leader().await.unwrap();
    let cli = cluster.cli(cluster.others(leader)[0]);
    let unconfirmed = place.run_with(&cli, &["-live", "leader-transfer"], "").await;
    assert_eq!(unconfirmed.code, 1, "{}", unconfirmed.stdout);
    assert_eq!(cluster.leader().await.unwrap(), leader);
    let done = place.run_with(&cli, &["-live", "-yes", GENEROUS, "leader-transfer"], "").await;
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_ne!(cluster.leader().await.unwrap(), leader);
    assert!(place.run(&["history"], "").await.stdout.contains("leader-transfer (live)    passed"));
    let wrong = place.run_with(&cli, &["-live", "leader-kill"], "").await;
    assert!(wrong.stderr.contains("-live works only with"), "{}", wrong.stderr);
}

#[tokio::test]
async fn a_live_drill_fails_if_the_server_loses_writes() {
    let (place, cluster) = (Workplace::new(), Box::pin(one_node().prepare()).await.unwrap());
    let mut server = MockServer::start(&cluster.pki().issue("forgetful").unwrap()).await.unwrap();
    let cli =
        cluster.cli(0).with("VAULT_ADDR", format!("https://{}", server.address)).with("VAULT_TOKEN", "t");
    let answering = tokio::spawn(async move {
        while let Some(request) = server.next().await {
            request.answer(200, json!({ "data": { "number": 50 } }));
        }
    });
    assert_eq!(place.run_with(&cli, &["-live", "-yes", "leader-transfer"], "").await.code, 2);
    assert_failed(&place.results().await[0], "acknowledged writes were lost");
    answering.abort();
}
