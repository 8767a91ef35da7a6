//! Recovery after the loss of two of three nodes. The survivor continues alone, the others return
//! as new members. Nodes of the old majority never serve next to it.

use crate::common::digests;
use crate::common::ready_cluster;
use std::{fs, time::Duration};

use keystead_chaos::{
    Cluster, Faults, FileOp, MockServer, Output, Rule,
    cluster::JOIN_TIMEOUT,
    load::{History, Load},
    wait,
};
use serde_json::{Value, json};

const SHORT_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(20);

async fn raft(cluster: &Cluster, at: usize, command: &str, flags: &[&str], input: &str) -> Output {
    let config = format!("-config={}", cluster.at(at).config_file().display());
    let mut args = vec!["operator", "raft", command, &config];
    args.extend(flags);
    cluster.cli(at).run_with(&args, input.as_bytes()).await.unwrap()
}

pub(super) async fn recover(cluster: &Cluster, at: usize, flags: &[&str], input: &str) -> Output {
    raft(cluster, at, "recover", flags, input).await
}

/// Runs a load on all nodes until 150 writes are acknowledged. Returns its history.
async fn write_load(cluster: &Cluster) -> History {
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 2, Duration::from_millis(10));
    load.wait_for_writes(150).await.unwrap();
    load.stop().await
}

/// Starts and unseals a node of a replaced cluster.
/// Waits until it has stopped serving for the reason `why`.
async fn assert_fenced(cluster: &Cluster, at: usize, why: &str) {
    let node = cluster.at(at);
    if !node.is_running() {
        node.start().await.unwrap();
        // The unseal may fail with the same reason.
        drop(node.unseal(cluster.shares()).await);
    }
    wait::until("the node to stop serving", TIMEOUT, || async {
        let log = node.log();
        let sealed = node.seal_status().await.map_err(|error| error.to_string())?["sealed"] == true;
        if sealed && log.contains(why) { Ok(()) } else { Err(format!("sealed {sealed}: {log}")) }
    })
    .await
    .unwrap();
    assert!(node.log().contains("operator raft rebuild"));
    assert!(node.put("recover/beside", &json!({ "of": node.name() })).await.is_err());
}

async fn rejoin(cluster: &Cluster, at: usize) {
    let node = cluster.at(at);
    if node.is_running() {
        node.stop().await.unwrap();
    }
    let emptied = raft(cluster, at, "rebuild", &["-yes"], "").await;
    assert_eq!(emptied.code, 0, "{} {}", emptied.stdout, emptied.stderr);
    assert!(emptied.stdout.contains("recovered from the cluster of this node"), "{}", emptied.stdout);
    node.start().await.unwrap();
    cluster.unseal_until_joined(node).await.unwrap();
}

async fn cluster_id(cluster: &Cluster, at: usize) -> Value {
    cluster.at(at).seal_status().await.unwrap()["cluster_id"].clone()
}

#[tokio::test]
async fn the_old_majority_stops_when_it_meets_the_recovered_node() {
    let cluster = ready_cluster().await;
    let history = write_load(&cluster).await;
    let survivor = cluster.leader().await.unwrap();
    let lost = cluster.others(survivor);
    let before = cluster_id(&cluster, survivor).await;

    let running = recover(&cluster, survivor, &["-yes"], "").await;
    assert!(running.code == 1 && running.stderr.contains("in use by another process"), "{}", running.stderr);
    // No quorum is lost while the other two nodes have a leader.
    cluster.at(survivor).kill();
    cluster.leader_among(&lost, TIMEOUT).await.unwrap();
    let early = recover(&cluster, survivor, &["-yes"], "").await;
    assert!(early.code == 1 && early.stderr.contains("The cluster has a leader"), "{early:?}");
    cluster.wait_writable(lost[0], TIMEOUT).await.unwrap();
    cluster.start_and_unseal(survivor).await.unwrap();
    cluster.wait_writable(survivor, TIMEOUT).await.unwrap();
    cluster.kill_together(&[0, 1, 2]).unwrap();

    // Compare the logs of all nodes to find the one with the most entries.
    let file = |at: usize| cluster.directory().join(format!("facts-{at}.json"));
    for at in 0..3 {
        let out = format!("-out={}", file(at).display());
        let inspected = recover(&cluster, at, &["-inspect", &out], "").await;
        assert_eq!(inspected.code, 0, "{}", inspected.stderr);
        assert!(inspected.stdout.contains("Last Log Entry"), "{}", inspected.stdout);
    }
    let mut better: Value = serde_json::from_slice(&fs::read(file(lost[0])).unwrap()).unwrap();
    better["last_index"] = json!(better["last_index"].as_u64().unwrap() + 1_000_000);
    let better_file = cluster.directory().join("better.json");
    fs::write(&better_file, better.to_string()).unwrap();
    let from = format!("-from={}", better_file.display());
    let refused = recover(&cluster, survivor, &[&from, "-yes"], "").await;
    assert_eq!(refused.code, 1, "{}", refused.stdout);
    let name = cluster.at(lost[0]).name();
    assert!(refused.stderr.contains(&name) && refused.stderr.contains("-force"), "{}", refused.stderr);
    let from = format!("-from={}", file(lost[0]).display());
    let known = recover(&cluster, survivor, &[&from, "-inspect"], "").await;
    assert!(known.stdout.contains("not a majority"), "{}", known.stdout);

    let unasked = recover(&cluster, survivor, &[], "").await;
    assert_eq!((unasked.code, unasked.stderr.trim()), (1, "Nothing was changed."));
    assert!(unasked.stdout.contains("Their number is unknown"), "{}", unasked.stdout);
    let recovered = recover(&cluster, survivor, &[], "yes\n").await;
    assert_eq!(recovered.code, 0, "{} {}", recovered.stdout, recovered.stderr);
    assert!(recovered.stdout.contains("epoch 2"), "{}", recovered.stdout);

    cluster.at(survivor).start().await.unwrap();
    cluster.unseal(cluster.at(survivor)).await.unwrap();
    cluster.wait_writable(survivor, TIMEOUT).await.unwrap();
    assert_ne!(cluster_id(&cluster, survivor).await, before);
    Box::pin(history.check(&cluster, &[survivor])).await.unwrap();
    cluster.at(survivor).put("recover/after", &json!({ "n": 1 })).await.unwrap();

    // The old majority returns with all its data.
    assert_fenced(&cluster, lost[0], "was replaced by cluster").await;
    // It also misses its old quorum, but its status names only the remedy that helps.
    wait::until_now("the lost quorum in its log", TIMEOUT, || {
        let log = cluster.at(lost[0]).log();
        if log.contains("No quorum") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    let status = cluster.cli(lost[0]).run(&["status"]).await.unwrap().stderr;
    assert!(status.contains("raft rebuild") && !status.contains("No quorum"), "{status}");
    assert_fenced(&cluster, lost[1], "was replaced by cluster").await;
    cluster.wait_writable(survivor, SHORT_TIMEOUT).await.unwrap();
    let found = cluster.at(survivor).get("recover/beside").await.unwrap();
    assert_eq!(found, None, "writes of the old majority were not merged");

    // The survivor can restart, and the other nodes join as new members.
    cluster.at(survivor).kill();
    cluster.start_and_unseal(survivor).await.unwrap();
    cluster.wait_writable(survivor, TIMEOUT).await.unwrap();
    cluster.at(lost[0]).stop().await.unwrap();
    let late = recover(&cluster, lost[0], &["-yes"], "").await;
    assert!(late.code == 1 && late.stderr.contains("delete the data of this node"), "{late:?}");
    for at in &lost {
        rejoin(&cluster, *at).await;
    }
    cluster.wait_for_voters(3, JOIN_TIMEOUT).await.unwrap();
    cluster.wait_writable(lost[0], TIMEOUT).await.unwrap();
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    let again = recover(&cluster, survivor, &["-inspect", &from], "").await;
    assert_eq!(again.code, 1, "{}", again.stdout);
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn two_recovered_nodes_stop_each_other() {
    let cluster = ready_cluster().await;
    cluster.kill_together(&[0, 1, 2]).unwrap();
    let (file, text) = (cluster.at(0).data_dir().join("raft/peers.json"), |id: &str| {
        json!([{ "id": id, "address": "127.0.0.1:1", "non_voter": false }]).to_string()
    });
    fs::create_dir(file.parent().unwrap()).unwrap();

    // A file that names another node stops the start with an explanation.
    fs::write(&file, text("somebody")).unwrap();
    cluster.at(0).spawn().unwrap();
    assert_eq!(cluster.at(0).wait_for_exit(SHORT_TIMEOUT).await.unwrap().code(), Some(1));
    assert!(cluster.at(0).log().contains("the file must name this node"), "{}", cluster.at(0).log());

    fs::write(&file, text(&cluster.at(0).name())).unwrap();
    cluster.start_and_unseal(0).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert!(!file.exists() && file.with_file_name("peers.json.done").exists());

    // The other node refuses to recover while the recovered node answers as a leader.
    let other = recover(&cluster, 1, &["-yes"], "").await;
    assert!(other.code == 1 && other.stderr.contains("The cluster has a leader"), "{other:?}");
    let other = recover(&cluster, 1, &["-yes", "-force"], "").await;
    assert_eq!(other.code, 0, "{}", other.stderr);
    assert_fenced(&cluster, 1, "two recoveries were run").await;
    assert_fenced(&cluster, 0, "two recoveries were run").await;
}

#[tokio::test]
async fn a_removed_member_can_be_recovered() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("recover/before", &json!({ "n": 1 })).await.unwrap();
    digests::assert_equal(&cluster).await;
    let leader = cluster.leader().await.unwrap();
    let survivor = cluster.others(leader)[0];
    let name = cluster.at(survivor).name();
    let removed = cluster.cli(leader).run(&["operator", "raft", "remove-peer", &name]).await.unwrap();
    assert_eq!(removed.code, 0, "{}", removed.stderr);
    wait::until_now("the node to hear that it was removed", TIMEOUT, || {
        let log = cluster.at(survivor).log();
        if log.contains("this node was removed from the cluster") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();

    cluster.kill_together(&[0, 1, 2]).unwrap();
    let recovered = recover(&cluster, survivor, &["-yes"], "").await;
    assert_eq!(recovered.code, 0, "{} {}", recovered.stdout, recovered.stderr);
    cluster.start_and_unseal(survivor).await.unwrap();
    cluster.wait_writable(survivor, TIMEOUT).await.unwrap();
    for at in (0..3).filter(|at| *at != survivor) {
        cluster.at(at).wipe().unwrap();
        cluster.at(at).start().await.unwrap();
        cluster.unseal_until_joined(cluster.at(at)).await.unwrap();
    }
    cluster.wait_for_voters(3, JOIN_TIMEOUT).await.unwrap();
    for at in 0..3 {
        assert_eq!(cluster.at(at).get("recover/before").await.unwrap(), Some(json!({ "n": 1 })));
    }
}

#[tokio::test]
async fn a_recovery_drill_does_not_disturb_the_cluster() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let copied = cluster.others(cluster.leader().await.unwrap())[0];
    cluster.at(copied).stop().await.unwrap();
    let drill = cluster.node(cluster.new_node_config("drill").unwrap());
    fs::create_dir_all(drill.data_dir().parent().unwrap()).unwrap();
    let directories = [cluster.at(copied).data_dir(), drill.data_dir()];
    assert!(std::process::Command::new("cp").arg("-r").args(directories).status().unwrap().success());
    cluster.start_and_unseal(copied).await.unwrap();

    let data = format!("-data-dir={}", drill.data_dir().display());
    let args = ["operator", "raft", "recover", &data];
    let asked = cluster.cli(0).run_with(&args, b"no\n").await.unwrap();
    assert!(asked.code == 1 && asked.stdout.contains("These nodes stop serving"), "{asked:?}");
    let other = cluster.at(cluster.others(copied)[0]).name();
    assert!(asked.stdout.contains(&format!("  {other} (")), "{}", asked.stdout);
    let args = ["operator", "raft", "recover", &data, "-new-cluster", "-yes"];
    let recovered = cluster.cli(0).run(&args).await.unwrap();
    assert!(recovered.code == 0 && recovered.stdout.contains("epoch 1"), "{recovered:?}");
    drill.start().await.unwrap();
    cluster.unseal(&drill).await.unwrap();
    // The copy must have contacted the original cluster.
    wait::until_now("the drill to notice the other cluster", TIMEOUT, || {
        let log = drill.log();
        if log.contains("belongs to another cluster") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    wait::until("the drill to have the data", TIMEOUT, || async {
        match drill.get("kept").await.map_err(|error| error.to_string())? {
            Some(found) if found["n"] == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    drill.put("drill", &json!({ "n": 2 })).await.unwrap();
    for at in 0..3 {
        cluster.wait_writable(at, SHORT_TIMEOUT).await.unwrap();
        assert_eq!(cluster.at(at).get("drill").await.unwrap(), None);
    }
}

#[tokio::test]
async fn a_relayed_claim_counts_only_if_a_member_is_missing() {
    let cluster = ready_cluster().await;
    let target = cluster.leader().await.unwrap();
    let copied = cluster.others(target)[0];
    cluster.at(copied).stop().await.unwrap();
    let mut config = cluster.new_node_config("copy").unwrap();
    let mut relay = MockServer::start(config.tls.as_ref().unwrap()).await.unwrap();
    config.retry_join = vec![(relay.address, cluster.pki().ca_file())];
    let copy = cluster.node(config);
    keystead_chaos::node::copy_directory(&cluster.at(copied).data_dir(), &copy.data_dir()).unwrap();
    cluster.start_and_unseal(copied).await.unwrap();
    let data = format!("-data-dir={}", copy.data_dir().display());
    let recovered = cluster.cli(0).run(&["operator", "raft", "recover", &data, "-yes"]).await.unwrap();
    assert_eq!(recovered.code, 0, "{recovered:?}");

    let (client, own_address) = (cluster.at(target).client(), cluster.at(target).url());
    let relaying = tokio::spawn(async move {
        while let Some(mut request) = relay.next().await {
            let method = if request.body.is_null() { "GET" } else { "PUT" };
            // The relay tries to hide itself.
            if let Some(address) = request.body.get_mut("address") {
                *address = json!(own_address);
            }
            let body = Some(&request.body).filter(|body| !body.is_null());
            let answer = client.call(method, &request.path["/v1/".len()..], body).await.unwrap();
            request.answer(answer.status, answer.json());
        }
    });
    copy.start().await.unwrap();
    cluster.unseal(&copy).await.unwrap();
    wait::until_now("the relayed claim", TIMEOUT, || {
        let log = cluster.at(target).log();
        if log.contains("a recovered copy of this cluster is running") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    cluster.wait_writable(target, SHORT_TIMEOUT).await.unwrap();

    // Now the claim may be true: it looks like the recovery of this member behind a load balancer.
    cluster.at(copied).kill();
    assert_fenced(&cluster, target, "stop the copy, then restart and unseal this node").await;
    relaying.abort();
}

#[tokio::test]
async fn a_killed_recovery_is_completed_at_the_next_start() {
    const STEPS: u64 = 60;
    let cluster = Box::pin(crate::common::one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    for n in 0..20 {
        node.put(&format!("kept/{n}"), &json!({ "n": n })).await.unwrap();
    }
    let before = cluster_id(&cluster, 0).await;
    node.kill();
    let faults = Faults::new(&cluster.directory().join("command-faults")).unwrap();
    let mut cli = cluster.cli(0);
    for (name, value) in faults.env() {
        cli = cli.with(name, value.to_string_lossy());
    }
    let config = format!("-config={}", node.config_file().display());
    let args = ["operator", "raft", "recover", &config, "-yes"];
    let data = node.data_dir().display().to_string();
    let mut killed = 0;
    for step in 0..=STEPS {
        // Each run continues where the previous one was killed and gets one step further.
        faults.set(&[Rule::on(&[FileOp::Sync, FileOp::Rename]).at(&data).skip(step).kills()]).unwrap();
        let run = cli.run(&args).await.unwrap();
        if run.code == 0 {
            assert!(run.stdout.contains("epoch 2"), "{}", run.stdout);
            break;
        }
        assert!(run.code == -1 && step < STEPS, "step {step}: {} {}", run.code, run.stderr);
        killed += 1;
    }
    assert!(killed >= 5, "killed {killed} times");
    cluster.start_and_unseal(0).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_ne!(cluster_id(&cluster, 0).await, before);
    for n in 0..20 {
        assert_eq!(node.get(&format!("kept/{n}")).await.unwrap().unwrap()["n"], n);
    }
}

#[tokio::test]
async fn empty_or_damaged_directories_are_not_recovered() {
    let cluster =
        Box::pin(crate::common::with_segment_files(crate::common::three_nodes()).ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    cluster.kill_together(&[0, 1, 2]).unwrap();
    let none = cluster.directory().join("none");
    let dir = format!("-data-dir={}", none.display());
    let missing = cluster.cli(0).run(&["operator", "raft", "recover", &dir, "-yes"]).await.unwrap();
    assert!(missing.code == 1 && missing.stderr.contains("no member"), "{}", missing.stderr);
    assert!(!none.exists(), "the command creates no directory");

    let facts = cluster.directory().join("facts.json");
    fs::write(&facts, "{\"format\": 1}").unwrap();
    let from = format!("-from={}", facts.display());
    let garbage = recover(&cluster, leader, &[&from, "-yes"], "").await;
    assert!(garbage.code == 1 && garbage.stderr.contains("-inspect"), "{}", garbage.stderr);

    let log = cluster.at(leader).data_dir().join("log");
    let segment = fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[end / 2] ^= 4;
    fs::write(&segment, bytes).unwrap();
    let damaged = recover(&cluster, leader, &["-yes"], "").await;
    assert!(damaged.code == 1 && damaged.stderr.contains("recover another one"), "{}", damaged.stderr);
    assert!(!cluster.at(leader).data_dir().join("recovery").exists());
}

/// The transcript in `docs/operations/outages.md`, from the first symptom to the recovery.
#[tokio::test]
async fn messages_about_a_lost_quorum_lead_to_the_recovery() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    cluster.kill_together(&[1, 2]).unwrap();
    cluster.at(0).wait_for_health(&[474], TIMEOUT).await.unwrap();
    let cli = cluster.cli(0);
    let lost = "No quorum: n1 reaches neither n2 nor n3 (silent for ";
    let remedy = "run `keystead operator raft recover -config=FILE`";
    let read = cli.run(&["kv", "get", "secret/kept"]).await.unwrap();
    assert_eq!(read.code, 2);
    assert!(read.stderr.contains(lost) && read.stderr.contains(remedy), "{}", read.stderr);
    let status = cli.run(&["status"]).await.unwrap();
    assert!(status.stderr.contains("No quorum: n1 reaches neither n2 nor n3"), "{}", status.stderr);
    assert_eq!(cluster.at(0).log().matches(lost).count(), 1, "it is logged once");

    let how = cli.run(&["operator", "raft", "recover"]).await.unwrap();
    assert!(how.stderr.contains("stop the server"), "{}", how.stderr);
    assert!(how.stderr.contains("operator raft recover -config=FILE"), "{}", how.stderr);
    let runs = recover(&cluster, 0, &[], "").await;
    assert!(runs.stderr.contains("in use by another process; stop it"), "{}", runs.stderr);

    // A request that waits for a leader does not delay the shutdown.
    let client = cluster.at(0).client();
    let waiting = tokio::spawn(async move { client.call("GET", "secret/data/kept", None).await });
    tokio::time::sleep(Duration::from_millis(100)).await; // usually enough for the request to be sent; the result does not depend on it
    let stopping = std::time::Instant::now();
    assert!(cluster.at(0).stop().await.unwrap().success());
    let took = stopping.elapsed();
    assert!(took < crate::common::time_limit(Duration::from_secs(2)), "took {took:?}");
    drop(waiting.await);

    let recovered = recover(&cluster, 0, &[], "yes\n").await;
    assert_eq!(recovered.code, 0, "{}", recovered.stderr);
    assert!(recovered.stdout.contains("1. Start it and enter the unseal keys"), "{}", recovered.stdout);
    cluster.at(0).start().await.unwrap();
    cluster.at(0).unseal(cluster.shares()).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(0).get("kept").await.unwrap().unwrap()["n"], 1);
}
