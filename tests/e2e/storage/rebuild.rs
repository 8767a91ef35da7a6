//! A damaged node refuses to start and names a command. That command lets the node rejoin without
//! data loss.

use crate::common::digests;
use crate::common::ready_cluster;
use std::{fs, fs::OpenOptions, time::Duration};

use keystead_chaos::{
    Cluster, Output,
    cluster::JOIN_TIMEOUT,
    load::{Load, WriteOutcome},
    wait,
};

const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Truncates the written part of the newest log segment to two thirds.
fn cut_tail(cluster: &Cluster, at: usize) {
    let segments = fs::read_dir(cluster.at(at).data_dir().join("log")).unwrap();
    let path = segments.map(|entry| entry.unwrap().path()).max().unwrap();
    let bytes = fs::read(&path).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    OpenOptions::new().write(true).open(&path).unwrap().set_len(end as u64 * 2 / 3).unwrap();
}

async fn rebuild(cluster: &Cluster, at: usize, flags: &[&str], answer: &str) -> Output {
    let config = format!("-config={}", cluster.at(at).config_file().display());
    let mut args = vec!["operator", "raft", "rebuild", &config];
    args.extend(flags);
    cluster.cli(at).run_with(&args, answer.as_bytes()).await.unwrap()
}

/// Starts a node that must refuse and returns the new part of its log.
async fn refusal(cluster: &Cluster, at: usize) -> String {
    let node = cluster.at(at);
    let before = node.log().len();
    node.spawn().unwrap();
    let status = node.wait_for_exit(SHORT_TIMEOUT).await.expect("the process exits at once");
    let said = node.log()[before..].to_owned();
    assert_eq!(status.code(), Some(1), "{said}");
    said
}

#[tokio::test]
async fn a_damaged_node_is_rebuilt_without_losing_writes() {
    let cluster =
        Box::pin(crate::common::with_segment_files(crate::common::three_nodes()).ready()).await.unwrap();
    let damaged = cluster.others(cluster.leader().await.unwrap())[0];
    let name = cluster.at(damaged).name();
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 2, Duration::from_millis(20));
    load.wait_for_writes(100).await.unwrap();

    let running = rebuild(&cluster, damaged, &["-yes"], "").await;
    assert_eq!(running.code, 1, "{}", running.stdout);
    assert!(running.stderr.contains("in use by another process"), "{}", running.stderr);

    cluster.at(damaged).kill();
    cut_tail(&cluster, damaged);
    let said = refusal(&cluster, damaged).await;
    assert!(said.contains(&cluster.at(damaged).data_dir().join("log").display().to_string()), "{said}");
    assert!(said.contains("keystead operator raft rebuild") && !said.contains("panicked"), "{said}");
    load.wait_for_writes(50).await.unwrap();

    let refused = rebuild(&cluster, damaged, &[], "no\n").await;
    assert_eq!((refused.code, refused.stderr.trim()), (1, "Nothing was changed."));
    assert!(cluster.at(damaged).data_dir().join("identity").exists());
    let emptied = rebuild(&cluster, damaged, &[], "yes\n").await;
    assert_eq!(emptied.code, 0, "{} {}", emptied.stdout, emptied.stderr);
    assert!(emptied.stdout.contains("is the leader") && emptied.stdout.contains(&name), "{}", emptied.stdout);
    assert!(emptied.stdout.contains("operator unseal"), "{}", emptied.stdout);
    assert!(!cluster.at(damaged).data_dir().join("log").exists());

    let before = member_names(&cluster).await;
    cluster.at(damaged).start().await.unwrap();
    wait::until("the node to be unsealed and replace its old member", Duration::from_secs(40), || async {
        cluster.unseal(cluster.at(damaged)).await.map_err(|error| error.to_string())?;
        let status = cluster.at(damaged).seal_status().await.map_err(|error| error.to_string())?;
        if status["sealed"] == false { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
    // The new member is a learner next to the old one until it replaces it.
    wait::until("the old member to be replaced", JOIN_TIMEOUT, || async {
        let now = member_names(&cluster).await;
        if now == before { Ok(()) } else { Err(format!("{now:?}")) }
    })
    .await
    .unwrap();
    cluster.wait_for_voters(3, JOIN_TIMEOUT).await.unwrap();
    load.wait_for_writes(50).await.unwrap();
    let history = load.stop().await;
    eprintln!("{} writes acknowledged", history.count(WriteOutcome::Acknowledged));
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    digests::assert_equal(&cluster).await;
}

/// Sorted names of the members.
async fn member_names(cluster: &Cluster) -> Vec<String> {
    let servers = cluster.servers().await.unwrap();
    let mut names: Vec<_> =
        servers.iter().map(|server| server["node_id"].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn rebuild_needs_force_for_the_last_copy() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let others = cluster.others(leader);
    cluster.kill_together(&[0, 1, 2]).unwrap();
    let nobody = rebuild(&cluster, leader, &["-yes"], "").await;
    assert_eq!(nobody.code, 1, "{}", nobody.stdout);
    assert!(
        nobody.stderr.contains("only copy") && nobody.stdout.contains("does not answer"),
        "{}",
        nobody.stdout
    );
    assert!(cluster.at(leader).data_dir().join("identity").exists());

    // A sealed peer without a leader does not prove that another copy exists.
    cluster.at(others[0]).start().await.unwrap();
    let sealed = rebuild(&cluster, leader, &["-yes"], "").await;
    assert_eq!(sealed.code, 1, "{}", sealed.stdout);
    assert!(sealed.stdout.contains("is sealed or has no leader"), "{}", sealed.stdout);

    let forced = rebuild(&cluster, leader, &["-yes", "-force"], "").await;
    assert_eq!(forced.code, 0, "{}", forced.stderr);
    assert!(forced.stderr.contains("WARNING"), "{}", forced.stderr);
    assert!(!cluster.at(leader).data_dir().join("identity").exists());
}

#[tokio::test]
async fn an_interrupted_rebuild_is_reported_at_the_next_start() {
    let cluster = ready_cluster().await;
    let standby = cluster.others(cluster.leader().await.unwrap())[0];
    cluster.at(standby).kill();
    fs::remove_file(cluster.at(standby).data_dir().join("identity")).unwrap();
    let said = refusal(&cluster, standby).await;
    assert!(said.contains("identity is missing") && said.contains("operator raft rebuild"), "{said}");
}
