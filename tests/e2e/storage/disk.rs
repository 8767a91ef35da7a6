//! Full, failing and hanging disks: leadership moves to a healthy node, writes are refused with a
//! remedy, reads continue, and no acknowledged write is lost.

use crate::common::digests;
use crate::common::logs;
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::common::{one_node, three_nodes, time_limit};
use keystead_chaos::{
    Builder, Client, Cluster, Errno, Faults, FileOp, Load, Response, Rule, SmallDisk, load::WriteOutcome,
    skip, wait,
};
use serde_json::json;

/// Time limit for everything that has to happen automatically.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A small file system of a node.
struct Disk(SmallDisk);

impl Disk {
    /// Mounts the file system. Skips the test and returns `None` if mounting is not permitted.
    fn mount(path: PathBuf) -> Option<Self> {
        let mounted = SmallDisk::mount(path);
        if let Err(why) = &mounted {
            eprintln!("{why}");
            skip("a small file system cannot be mounted, which needs root");
        }
        mounted.ok().map(Self)
    }

    fn data_dir(&self) -> PathBuf {
        self.0.path().join("data")
    }

    fn leave_mib(&self, mib: u64) {
        self.0.leave_mib(mib).unwrap();
    }

    /// Fills the file system until `but_mib` MiB are free and the node has no ballast file.
    /// The loop continues because the blocks of a deleted file may be freed later than its name.
    async fn fill_up(&self, but_mib: u64) {
        let mut looks = 0;
        wait::until_now("the ballast file to be deleted", TIMEOUT, || {
            let taken = self.0.free_mib().unwrap() <= but_mib && !self.data_dir().join("ballast").exists();
            self.leave_mib(but_mib);
            looks = if taken { looks + 1 } else { 0 };
            if looks >= 10 { Ok(()) } else { Err(format!("{} MiB free", self.0.free_mib().unwrap())) }
        })
        .await
        .unwrap();
    }

    fn clear(&self) {
        self.0.clear().unwrap();
    }
}

/// Three nodes, each with its own small file system. Drop the disks after the cluster.
async fn cluster_on_small_disks(directory: &Path) -> Option<(Cluster, Vec<Disk>)> {
    Box::pin(build_on_small_disks(three_nodes(), directory)).await
}

/// As [`cluster_on_small_disks`], with segment files. The file of sled would take half of a disk.
async fn cluster_with_room_for_snapshots(directory: &Path) -> Option<(Cluster, Vec<Disk>)> {
    Box::pin(build_on_small_disks(crate::common::with_segment_files(three_nodes()), directory)).await
}

async fn build_on_small_disks(builder: Builder, directory: &Path) -> Option<(Cluster, Vec<Disk>)> {
    let mut disks = Vec::new();
    for at in 0..3 {
        disks.push(Disk::mount(directory.join(at.to_string()))?);
    }
    let paths: Vec<_> = disks.iter().map(Disk::data_dir).collect();
    let cluster =
        builder.configure(move |at, config| config.data = paths[at].clone()).configure(open_metrics);
    Some((Box::pin(cluster.ready()).await.unwrap(), disks))
}

/// Allows metrics without a token, so that the test can read them from a sealed node.
fn open_metrics(_: usize, config: &mut keystead_chaos::NodeConfig) {
    config.listener_lines.push("telemetry { unauthenticated_metrics_access = true }".into());
}

fn load(cluster: &Cluster) -> Load {
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client()).collect();
    Load::start(&clients, 3, Duration::from_millis(10))
}

/// Waits until a metric of a node has this value.
async fn wait_for_metric(cluster: &Cluster, at: usize, name: &str, value: &str) {
    wait::until(&format!("{name} {value} on node {at}"), TIMEOUT, || async {
        let text = cluster.at(at).call("GET", "sys/metrics?format=prometheus", None).await;
        let text = text.map_err(|error| error.to_string())?.text();
        let line = text.lines().find(|line| line.starts_with(&format!("{name} "))).unwrap_or("missing");
        if line == format!("{name} {value}") { Ok(()) } else { Err(line.to_owned()) }
    })
    .await
    .unwrap();
}

/// Waits until the health of a node has one of the statuses and contains `words`.
/// With `None` it must not contain warnings.
async fn wait_for_health(cluster: &Cluster, at: usize, statuses: &[u16], words: Option<&str>) {
    wait_for_health_after(cluster, at, statuses, words, || {}).await;
}

/// Fills the disk of a node until the node reports that it is almost full.
/// The fill is repeated because the node's compactions free some space.
async fn almost_fill(cluster: &Cluster, at: usize, disk: &Disk) {
    wait_for_health_after(cluster, at, &[429], Some("almost full"), || disk.leave_mib(20)).await;
}

/// Like [`wait_for_health`], but runs `first` before each request.
async fn wait_for_health_after(
    cluster: &Cluster,
    at: usize,
    statuses: &[u16],
    words: Option<&str>,
    first: impl Fn(),
) {
    wait::until(&format!("health {statuses:?} with {words:?} on node {at}"), TIMEOUT, || async {
        first();
        let answer = cluster.at(at).call("GET", "sys/health", None).await.map_err(|e| e.to_string())?;
        let text = answer.text();
        let right = words.map_or(!text.contains("warnings"), |words| text.contains(words));
        if statuses.contains(&answer.status) && right {
            Ok(())
        } else {
            Err(format!("{} {text}", answer.status))
        }
    })
    .await
    .unwrap();
}

/// Waits until a node other than `not` leads and returns its number.
async fn wait_for_other_leader(cluster: &Cluster, not: usize) -> usize {
    cluster.leader_among(&cluster.others(not), TIMEOUT).await.unwrap()
}

/// Checks at the end of a test that all nodes are healthy and hold every acknowledged write.
async fn assert_healthy(cluster: &Cluster, load: Load) {
    for at in 0..3 {
        wait_for_health(cluster, at, &[200, 429], None).await;
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
    }
    let history = load.stop().await;
    assert!(history.count(WriteOutcome::Acknowledged) >= 40);
    Box::pin(history.check(cluster, &[0, 1, 2])).await.unwrap();
}

#[tokio::test]
async fn a_leader_with_a_full_disk_transfers_leadership() {
    let directory = tempfile::tempdir().unwrap();
    let Some((cluster, disks)) = Box::pin(cluster_on_small_disks(directory.path())).await else { return };
    let load = load(&cluster);
    load.wait_for_writes(20).await.unwrap();
    let full = cluster.leader().await.unwrap();
    let pid = cluster.at(full).pid();
    disks[full].leave_mib(20);
    let next = wait_for_other_leader(&cluster, full).await;
    wait_for_health(&cluster, full, &[429], Some("disk of this node is almost full")).await;
    wait_for_metric(&cluster, full, "keystead_node_disk_low", "1").await;
    load.wait_for_writes(20).await.unwrap();

    disks[full].fill_up(0).await;
    wait_for_health(&cluster, full, &[429], Some("disk of this node is full")).await;
    load.wait_for_writes(100).await.unwrap();
    assert_eq!(cluster.leader().await.unwrap(), next, "a full follower causes no election");

    disks[full].clear();
    wait_for_health(&cluster, full, &[200, 429], None).await;
    wait_for_metric(&cluster, full, "keystead_node_disk_low", "0").await;
    cluster.wait_writable(full, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(full).pid(), pid);
    let history = load.stop().await;
    assert!(history.refusals.is_empty(), "no client noticed: {:?}", history.refusals);
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    let told = cluster.at(full).log().matches("the disk is almost full").count();
    assert!((1..=3).contains(&told), "logged once per change, not per check: {told} times");
}

/// Waits until a write through a node is refused with status 507, `words` and a remedy.
async fn wait_for_refusal(cluster: &Cluster, at: usize, method: &str, path: &str, words: &str) {
    wait::until(&format!("{method} {path} to be refused on node {at}"), TIMEOUT, || async {
        let body = (method == "POST").then(|| json!({ "data": { "n": 1 } }));
        let answer = cluster.at(at).call(method, path, body.as_ref()).await.map_err(|e| e.to_string())?;
        let text = answer.errors();
        let remedy = text.contains("free space on that node's file system or enlarge it");
        if answer.status == 507 && text.contains(words) && remedy && text.contains(" free)") {
            Ok(())
        } else {
            Err(format!("{} {text}", answer.status))
        }
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn reads_and_deletes_work_while_all_disks_are_full() {
    let directory = tempfile::tempdir().unwrap();
    let Some((cluster, disks)) = Box::pin(cluster_on_small_disks(directory.path())).await else { return };
    let pids: Vec<_> = cluster.nodes().iter().map(|node| node.pid()).collect();
    for n in 0..4 {
        cluster.at(0).put(&format!("kept/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let load = load(&cluster);
    load.wait_for_writes(20).await.unwrap();

    disks.iter().for_each(|disk| disk.leave_mib(20));
    for at in 0..3 {
        wait_for_refusal(&cluster, at, "POST", "secret/data/more", "is almost full").await;
        assert_eq!(cluster.at(at).get(&format!("kept/{at}")).await.unwrap().unwrap()["n"], at);
        assert_eq!(cluster.at(at).list("kept/").await.unwrap().len(), 4 - at);
        // Deletes of one version and of all metadata work on every node.
        let path = format!("secret/data/kept/{at}");
        cluster.at(at).call("DELETE", &path, None).await.unwrap().ok().unwrap();
        assert_eq!(cluster.at(at).get(&format!("kept/{at}")).await.unwrap(), None);
        let path = format!("secret/metadata/kept/{at}");
        cluster.at(at).call("DELETE", &path, None).await.unwrap().ok().unwrap();
    }
    let leader = cluster.leader().await.unwrap();
    wait_for_health(&cluster, leader, &[200], Some("Writes are refused")).await;
    wait_for_metric(&cluster, leader, "keystead_raft_writes_refused", "1").await;

    for disk in &disks {
        // Leave enough space to store a vote. Without it no leader could be elected.
        disk.fill_up(4).await;
    }
    for at in 0..3 {
        wait_for_refusal(&cluster, at, "POST", "secret/data/more", "is full").await;
        wait_for_refusal(&cluster, at, "DELETE", "secret/metadata/kept/3", "is full").await;
        assert_eq!(cluster.at(at).get("kept/3").await.unwrap().unwrap()["n"], 3);
    }

    disks.iter().for_each(Disk::clear);
    load.wait_for_writes(20).await.unwrap();
    cluster.at(0).call("DELETE", "secret/metadata/kept/3", None).await.unwrap().ok().unwrap();
    assert_healthy(&cluster, load).await;
    assert_eq!(
        pids,
        cluster.nodes().iter().map(|node| node.pid()).collect::<Vec<_>>(),
        "no node was restarted"
    );
}

#[tokio::test]
async fn a_single_node_survives_a_full_disk() {
    Box::pin(fill_single_node("segments")).await;
}

#[tokio::test]
async fn a_single_node_with_its_log_on_sled_survives_a_full_disk() {
    Box::pin(fill_single_node("sled")).await;
}

async fn fill_single_node(log_engine: &'static str) {
    let directory = tempfile::tempdir().unwrap();
    let Some(disk) = Disk::mount(directory.path().join("0")) else { return };
    let data = disk.data_dir();
    let builder = one_node().configure(move |_, config| {
        config.data = data.clone();
        config.storage_lines.push(format!("log_engine = \"{log_engine}\""));
    });
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let node = cluster.at(0);
    node.put("kept", &json!({ "n": 1 })).await.unwrap();
    disk.leave_mib(20);
    wait_for_refusal(&cluster, 0, "POST", "secret/data/more", "is almost full").await;
    node.call("DELETE", "secret/metadata/more", None).await.unwrap().ok().unwrap();
    disk.fill_up(0).await;
    wait_for_refusal(&cluster, 0, "DELETE", "secret/metadata/kept", "is full").await;
    assert_eq!(node.get("kept").await.unwrap().unwrap()["n"], 1);

    assert!(node.stop().await.unwrap().success());
    node.spawn().unwrap();
    assert!(!node.wait_for_exit(TIMEOUT).await.unwrap().success());
    let log = node.log();
    assert!(log.contains("no space left for ") && log.contains("free space on that file system"), "{log}");
    disk.clear();
    Box::pin(cluster.start_and_unseal(0)).await.unwrap();
    assert_eq!(node.get("kept").await.unwrap().unwrap()["n"], 1);
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_leader_with_a_hung_disk_transfers_leadership() {
    let cluster =
        Box::pin(three_nodes().configure(Faults::preload).configure(open_metrics).ready()).await.unwrap();
    let load = load(&cluster);
    load.wait_for_writes(20).await.unwrap();
    let hung = cluster.leader().await.unwrap();
    let faults = Faults::of(cluster.at(hung)).unwrap();
    faults.set(&[Rule::on(&[FileOp::Sync]).at("/log/").hangs()]).unwrap();
    let start = Instant::now();
    let next = wait_for_other_leader(&cluster, hung).await;
    let took = start.elapsed();
    assert!(
        took < time_limit(Duration::from_secs(2)),
        "one second counts as a hang, then the leader steps down: {took:?}"
    );
    wait_for_metric(&cluster, hung, "keystead_node_disk_slow", "1").await;
    wait_for_health(&cluster, hung, &[200, 429], Some("Writes to the disk of this node hang")).await;
    load.wait_for_writes(50).await.unwrap();
    // A write through the node with the hung disk reaches the new leader.
    cluster.at(hung).put("through/the/hung", &json!({ "n": 1 })).await.unwrap();
    assert_eq!(cluster.leader_among(&cluster.others(hung), TIMEOUT).await.unwrap(), next);

    faults.clear().unwrap();
    wait_for_metric(&cluster, hung, "keystead_node_disk_slow", "0").await;
    assert!(cluster.at(hung).log().contains("this node hands leadership over"));
    assert_healthy(&cluster, load).await;
}

/// Writes more than the state keeps in memory, so that it has to flush to the disk.
async fn write_past_memtable(cluster: &Cluster, at: usize) {
    let bulk = json!({ "much": "x".repeat(60 << 10) });
    for n in 0..300 {
        if cluster.at(at).put(&format!("bulk/{n}"), &bulk).await.is_err() {
            return;
        }
    }
}

/// Makes the log or the state of the leader fail.
/// Another node must take over, and the failed node must report the reason. After a repair and a
/// restart it follows again.
async fn assert_failover_on_disk_fault(cluster: &Cluster, load: &Load, rule: Rule, what: &str, why: &str) {
    let failed = cluster.leader().await.unwrap();
    let faults = Faults::of(cluster.at(failed)).unwrap();
    faults.set(&[rule]).unwrap();
    if what == "state" {
        write_past_memtable(cluster, failed).await;
    }
    wait_for_other_leader(cluster, failed).await;
    load.wait_for_writes(20).await.unwrap();
    wait_for_health(
        cluster,
        failed,
        &[500],
        Some(&format!("the {what} on this node's disk has failed: {why}")),
    )
    .await;
    wait_for_metric(cluster, failed, "keystead_node_fenced", "1").await;
    let warned = cluster.at(failed).seal_status().await.unwrap()["warnings"].to_string();
    assert!(warned.contains(&format!("the {what} on this node's disk has failed")), "{warned}");
    let log = cluster.at(failed).log();
    assert!(log.contains("repair or replace the disk and start this node again"), "the log names the remedy");
    let answer = cluster.at(failed).call("GET", "secret/data/load/w0/0", None).await.unwrap();
    assert_eq!(answer.status, 503, "a node with a failed disk serves no request: {}", answer.text());
    cluster.at(failed).kill();
    faults.clear().unwrap();
    Box::pin(cluster.start_and_unseal(failed)).await.unwrap();
}

#[tokio::test]
async fn a_failed_sync_or_write_stops_the_node_and_another_leads() {
    let cluster =
        Box::pin(three_nodes().configure(Faults::preload).configure(open_metrics).ready()).await.unwrap();
    let load = load(&cluster);
    load.wait_for_writes(20).await.unwrap();
    let faults = [
        (Rule::on(&[FileOp::Sync]).at("/log/").fails(Errno::IO), "log", "sync "),
        // The error may come from the write itself or from the following flush.
        (Rule::on(&[FileOp::Write]).at("/log/").fails(Errno::IO), "log", ""),
        (Rule::on(&[FileOp::Sync]).at("/state/").fails(Errno::IO), "state", "sync "),
    ];
    for (rule, what, why) in faults {
        Box::pin(assert_failover_on_disk_fault(&cluster, &load, rule, what, why)).await;
    }
    assert_healthy(&cluster, load).await;
}

#[tokio::test]
async fn a_write_waits_for_disk_space_that_vanished() {
    let cluster =
        Box::pin(three_nodes().configure(Faults::preload).configure(open_metrics).ready()).await.unwrap();
    let load = load(&cluster);
    load.wait_for_writes(20).await.unwrap();
    let pids: Vec<_> = cluster.nodes().iter().map(|node| node.pid()).collect();
    for (half, error) in [("/log/", Errno::NOSPC), ("/state/", Errno::DQUOT)] {
        let full = cluster.leader().await.unwrap();
        let faults = Faults::of(cluster.at(full)).unwrap();
        faults.set(&[Rule::on(&[FileOp::Write]).at(half).fails(error)]).unwrap();
        if half == "/state/" {
            write_past_memtable(&cluster, full).await;
        }
        wait_for_other_leader(&cluster, full).await;
        load.wait_for_writes(20).await.unwrap();
        wait_for_health(&cluster, full, &[429], Some("disk of this node is full")).await;
        assert!(faults.fault_count(0).unwrap() > 0);
        faults.clear().unwrap();
        wait_for_health(&cluster, full, &[200, 429], None).await;
        cluster.wait_writable(full, TIMEOUT).await.unwrap();
        assert!(cluster.at(full).log().contains("a write found the disk full"));
    }
    assert_healthy(&cluster, load).await;
    let now: Vec<_> = cluster.nodes().iter().map(|node| node.pid()).collect();
    assert_eq!(pids, now, "no node was restarted");
    digests::assert_equal(&cluster).await;
}

/// Runs an `operator raft snapshot` command.
async fn snapshot(cluster: &Cluster, at: usize, args: &[&str]) -> keystead_chaos::Output {
    let args: Vec<&str> = ["operator", "raft", "snapshot"].iter().chain(args).copied().collect();
    cluster.cli(at).run(&args).await.unwrap()
}

#[tokio::test]
async fn snapshots_need_enough_free_disk_space() {
    let directory = tempfile::tempdir().unwrap();
    let Some((cluster, disks)) = cluster_with_room_for_snapshots(directory.path()).await else { return };
    for n in 0..40 {
        let value = format!("{n}-{}", "x".repeat(400 << 10));
        cluster.at(0).put(&format!("large/{n}"), &json!({ "value": value })).await.unwrap();
    }
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.others(leader)[0];
    let file = |name: &str| cluster.directory().join(name).display().to_string();
    let spooled = |at: usize| std::fs::read_dir(disks[at].data_dir().join("snapshots")).unwrap().count();

    // A node with an almost full disk refuses to create a snapshot. The other nodes create one.
    almost_fill(&cluster, follower, &disks[follower]).await;
    let refused = snapshot(&cluster, follower, &["save", &file("none")]).await;
    assert!(refused.code == 2 && refused.stderr.contains("Code: 507"), "{refused:?}");
    assert!(refused.stderr.contains("another node") && !Path::new(&file("none")).exists(), "{refused:?}");
    let saved = snapshot(&cluster, leader, &["save", &file("good")]).await;
    assert_eq!(saved.code, 0, "{saved:?}");
    // The target file system has room for half of the snapshot.
    let backups = Disk::mount(directory.path().join("backups")).unwrap();
    backups.leave_mib(8);
    let part = backups.0.path().join("part.snap");
    let broken = snapshot(&cluster, leader, &["save", &part.display().to_string()]).await;
    assert!(broken.code != 0 && broken.stderr.contains("part.snap: No space left"), "{broken:?}");
    let left: Vec<_> = std::fs::read_dir(backups.0.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(left, ["filler"]);
    disks[follower].clear();
    wait_for_health(&cluster, follower, &[429], None).await;
    cluster.at(0).put("later", &json!({ "n": 1 })).await.unwrap();

    // There is free space, but not enough for the restore. The restore must change nothing and
    // leave no files.
    let before = spooled(leader);
    disks[leader].leave_mib(44);
    let refused = snapshot(&cluster, leader, &["restore", &file("good")]).await;
    assert!(refused.code == 2 && refused.stderr.contains("Code: 507"), "{refused:?}");
    assert!(refused.stderr.contains("free space"), "the remedy is named: {refused:?}");
    assert_eq!(cluster.at(follower).get("later").await.unwrap().unwrap()["n"], 1);
    assert_eq!(spooled(leader), before);
    disks[leader].clear();
    // A follower without space for the snapshot does not block the restore. It catches up when it
    // has space again.
    wait::until("the restore to succeed", TIMEOUT * 3, || async {
        let restored = snapshot(&cluster, leader, &["restore", &file("good")]).await;
        if restored.code == 0 { Ok(()) } else { Err(format!("{restored:?}")) }
    })
    .await
    .unwrap();
    for at in 0..3 {
        wait::until("the restored state", TIMEOUT, || async {
            match cluster.at(at).get("later").await.map_err(|error| error.to_string())? {
                None => Ok(()),
                Some(found) => Err(found.to_string()),
            }
        })
        .await
        .unwrap();
        assert!(cluster.at(at).get("large/39").await.unwrap().is_some());
    }
}

#[tokio::test]
async fn a_follower_installs_a_snapshot_when_its_disk_has_space() {
    let directory = tempfile::tempdir().unwrap();
    let Some((cluster, disks)) = cluster_with_room_for_snapshots(directory.path()).await else { return };
    let leader = cluster.leader().await.unwrap();
    let behind = cluster.others(leader)[0];
    cluster.at(behind).kill();
    // Write more than the other nodes keep in their logs, so that the follower needs a snapshot.
    for n in 0..60 {
        let value = format!("{n}-{}", "x".repeat(400 << 10));
        cluster.at(leader).put(&format!("large/{n}"), &json!({ "value": value })).await.unwrap();
    }
    logs::wait_until_purged(&cluster, leader, 8 << 20).await;
    disks[behind].leave_mib(56);
    Box::pin(cluster.start_and_unseal(behind)).await.unwrap();
    let node = cluster.at(behind);
    wait::until_now("the follower to report the missing space", TIMEOUT, || {
        let log = node.log();
        if log.contains("a snapshot cannot be received") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    cluster.at(leader).put("meanwhile", &json!({ "n": 1 })).await.unwrap();
    let pid = node.pid();
    disks[behind].clear();
    wait::until("the follower to catch up", TIMEOUT * 2, || async {
        match node.get("meanwhile").await {
            Ok(Some(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    assert!(node.get("large/59").await.unwrap().is_some());
    assert_eq!(node.pid(), pid, "the follower was not restarted");
}

#[tokio::test]
async fn a_follower_catches_up_after_its_disk_was_full() {
    let cluster =
        Box::pin(three_nodes().configure(Faults::preload).configure(open_metrics).ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let behind = cluster.others(leader)[0];
    cluster.at(leader).put("before", &json!({ "n": 1 })).await.unwrap();
    cluster.at(behind).kill();
    // Write about as much as the other logs keep. The follower receives either log entries or a
    // snapshot.
    for n in 0..120 {
        let value = format!("{n}-{}", "x".repeat(400 << 10));
        cluster.at(leader).put(&format!("large/{n}"), &json!({ "value": value })).await.unwrap();
    }
    let node = cluster.at(behind);
    let faults = Faults::of(node).unwrap();
    // The disk becomes full after some files of the state are written.
    faults.set(&[Rule::on(&[FileOp::Write]).at("/state/").skip(40).fails(Errno::NOSPC)]).unwrap();
    node.start().await.unwrap();
    cluster.unseal(node).await.unwrap();
    let pid = node.pid();
    wait::until_now("the follower to report the full disk", TIMEOUT, || {
        let log = node.log();
        let said = ["a snapshot cannot be received", "a write found the disk full"];
        if said.iter().any(|said| log.contains(said)) { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    assert!(faults.fault_count(0).unwrap() > 0);
    cluster.at(leader).put("meanwhile", &json!({ "n": 1 })).await.unwrap();

    faults.clear().unwrap();
    cluster.wait_writable(behind, TIMEOUT).await.unwrap();
    assert_eq!(node.pid(), pid);
    for path in ["before", "large/119", "meanwhile"] {
        assert!(node.get(path).await.unwrap().is_some(), "{path}");
    }
    digests::assert_equal(&cluster).await;
}

/// Reads the secret `a`.
async fn read(client: &Client) -> Option<Response> {
    client.send("GET", "/v1/secret/data/a", bytes::Bytes::new(), &[]).await.ok()
}

#[tokio::test]
async fn a_lagging_standby_serves_no_old_data() {
    let directory = tempfile::tempdir().unwrap();
    let Some((cluster, disks)) = build_on_small_disks(three_nodes().with_net(), directory.path()).await
    else {
        return;
    };
    let leader = cluster.leader().await.unwrap();
    let behind = cluster.others(leader)[0];
    let (root, standby) = (cluster.at(leader), cluster.at(behind));
    let policy = async |capability: &str| {
        let rule = format!("path \"secret/*\" {{ capabilities = [\"{capability}\"] }}");
        let rule = json!({ "policy": rule });
        root.call("PUT", "sys/policies/acl/reader", Some(&rule)).await.unwrap().ok().unwrap();
    };
    let revoke = async |token: &str| {
        let body = json!({ "token": token });
        root.call("POST", "auth/token/revoke", Some(&body)).await.unwrap().ok().unwrap();
    };
    policy("read").await;
    let mut clients = Vec::new();
    for _ in 0..3 {
        let body = json!({ "policies": ["reader"] });
        let made = root.call("POST", "auth/token/create", Some(&body)).await.unwrap().ok().unwrap().json();
        let token = made["auth"]["client_token"].as_str().unwrap().to_owned();
        clients.push((standby.client().with_token(&token).with_timeout(Duration::from_secs(2)), token));
    }
    root.put("a", &json!({ "n": 1 })).await.unwrap();
    let value = |answer: &Option<Response>| answer.as_ref().map(|answer| answer.data()["data"]["n"].clone());
    assert_eq!(value(&read(&clients[0].0).await), Some(json!(1)));

    // With a full disk the standby still knows its leader, but stores no new entries.
    disks[behind].fill_up(0).await;
    wait_for_health(&cluster, behind, &[429], Some("disk of this node is full")).await;
    root.put("a", &json!({ "n": 2 })).await.unwrap();
    assert_eq!(value(&read(&clients[0].0).await), Some(json!(2)), "the leader serves the read");

    revoke(&clients[1].1).await;
    policy("deny").await;
    for (client, _) in &clients[..2] {
        let answer = read(client).await;
        assert!(
            answer.is_none_or(|answer| answer.status != 200),
            "the request used a revoked token or an old policy"
        );
    }
    disks[behind].clear();
    for (client, _) in &clients {
        wait::until("the standby to catch up", TIMEOUT, || async {
            match read(client).await {
                Some(answer) if answer.status == 403 => Ok(()),
                other => Err(format!("{:?}", other.map(|answer| answer.text()))),
            }
        })
        .await
        .unwrap();
    }

    // An isolated standby cannot check whether a token is still valid, so it must refuse.
    policy("read").await;
    assert_eq!(read(&clients[2].0).await.unwrap().status, 200);
    cluster.net().isolate(behind);
    revoke(&clients[2].1).await;
    let cut_off = read(&clients[2].0).await;
    assert!(cut_off.is_none_or(|answer| answer.status == 503));
}
