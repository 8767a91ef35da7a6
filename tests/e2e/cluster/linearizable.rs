//! Client histories are linearizable under failures of nodes, links and clocks: no stale read, no
//! lost write and no write that runs twice.
//!
//! `KEYSTEAD_TESTS_SEED=<number>` repeats a schedule. If a safety mechanism is switched off (see
//! `keystead_storage::Safety`), its test must detect that within a minute.

use crate::common::three_nodes;
use std::time::{Duration, Instant};

use keystead_chaos::{
    Cluster, Faults,
    linearizability::{CheckStats, Fault, Trial, Workload, check},
};
use keystead_storage::Safety;
use serde_json::json;

/// Time limit for detecting a safety mechanism that is switched off.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum number of responses in a history that proves something.
const ENOUGH: usize = 500;

/// Mount that keeps one version per key, so that each write deletes the data of the previous one.
const ONE_VERSION: &str = "one";

fn seed() -> u64 {
    match std::env::var("KEYSTEAD_TESTS_SEED") {
        Ok(seed) => seed.parse().expect("KEYSTEAD_TESTS_SEED is a number"),
        Err(_) => u64::from(getrandom::u32().unwrap()),
    }
}

/// Length of a trial: `short` seconds, or five minutes with `tests/run --long`.
fn length(short: u64) -> Duration {
    Duration::from_secs(crate::common::test_size(short, short, 300))
}

async fn cluster(reads: &'static str) -> Cluster {
    let clocks = reads == "quorum";
    let builder = if clocks { three_nodes().configure(Faults::preload) } else { three_nodes() };
    let builder = builder.with_net().configure(move |_, config| {
        config.lines.push(format!("linearizable_reads = \"{reads}\""));
    });
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let mount = json!({ "type": "kv", "options": { "version": "2" } });
    let leader = cluster.at(cluster.leader().await.unwrap());
    leader.call("POST", &format!("sys/mounts/{ONE_VERSION}"), Some(&mount)).await.unwrap().ok().unwrap();
    let config = json!({ "max_versions": 1 });
    leader.call("POST", &format!("{ONE_VERSION}/config"), Some(&config)).await.unwrap().ok().unwrap();
    cluster
}

fn workload() -> Workload {
    Workload { mounts: vec!["secret".into(), ONE_VERSION.into()], ..Workload::default() }
}

/// Runs a trial and checks its history. A failure message contains the command that repeats it.
async fn assert_linearizable(trial: Trial<'_>, test: &str) -> CheckStats {
    let again =
        format!("again: KEYSTEAD_TESTS_SEED={} cargo test --test e2e linearizable::{test}", trial.seed);
    let recording = Box::pin(trial.run()).await.unwrap_or_else(|error| panic!("{error}\n{again}"));
    let checked = trial.check(&recording).unwrap_or_else(|error| panic!("{error}\n{again}"));
    eprintln!("seed {}: {checked}", trial.seed);
    checked
}

/// Runs trials for one safety mechanism.
/// If it is switched off, a violation must be found within a minute. Otherwise a single trial must
/// find none.
async fn test_safety(switched_off: bool, test: &str, short: u64, workload: Workload, faults: &[Fault]) {
    let cluster = cluster("lease").await;
    if !switched_off {
        let trial = Trial { workload, ..Trial::new(&cluster, seed(), length(short), faults) };
        assert_linearizable(trial, test).await;
        return;
    }
    let start = Instant::now();
    for round in 0.. {
        let length = Duration::from_secs(5);
        let trial =
            Trial { workload: workload.clone(), ..Trial::new(&cluster, seed() + round, length, faults) };
        let recording = Box::pin(trial.run()).await.unwrap();
        // `check` writes no report file, because a violation is the expected result.
        if let Err(violation) = check(&recording.operations()) {
            eprintln!("seen after {:?}: {violation}", start.elapsed());
            return;
        }
        assert!(
            start.elapsed() < TIMEOUT,
            "the disabled safety mechanism was not detected in {:?}",
            start.elapsed()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_are_linearizable_during_outages() {
    let cluster = cluster("lease").await;
    let trial = Trial { workload: workload(), ..Trial::new(&cluster, seed(), length(14), &Fault::OUTAGES) };
    let test = "histories_are_linearizable_during_outages";
    let checked = assert_linearizable(Trial { answers: ENOUGH, ..trial }, test).await;
    assert!(checked.answered >= ENOUGH, "{checked}: too few to prove anything");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_reads_are_linearizable_when_clocks_change() {
    let cluster = cluster("quorum").await;
    let faults = [
        Fault::StepRealtimeClock,
        Fault::StepRealtimeClock,
        Fault::AdvanceMonotonicClock,
        Fault::AdvanceMonotonicClock,
        Fault::Pause,
        Fault::Isolate,
        Fault::OneWay,
        Fault::Kill,
        Fault::LoseReplies,
    ];
    let test = "quorum_reads_are_linearizable_when_clocks_change";
    let trial = Trial { workload: workload(), ..Trial::new(&cluster, seed(), length(14), &faults) };
    let checked = assert_linearizable(Trial { answers: ENOUGH, ..trial }, test).await;
    assert!(checked.answered >= ENOUGH, "{checked}: too few to prove anything");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_not_stale_when_the_leader_is_isolated() {
    let off = Safety::LeaseCheck.is_off();
    let faults = [Fault::Isolate, Fault::Pause, Fault::OneWay];
    test_safety(off, "reads_are_not_stale_when_the_leader_is_isolated", 5, workload(), &faults).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_of_a_busy_key_are_consistent() {
    let off = Safety::ReadValidation.is_off();
    let workload = Workload {
        clients: 10,
        pause_at_most: Duration::ZERO,
        mounts: vec![ONE_VERSION.into()],
        folders: 1,
        keys: 1,
        ..Workload::default()
    };
    test_safety(off, "reads_of_a_busy_key_are_consistent", 3, workload, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_run_once_when_replies_are_lost() {
    let off = Safety::RequestDedup.is_off();
    let faults = [Fault::LoseReplies, Fault::LoseRepliesAndKill];
    test_safety(off, "writes_run_once_when_replies_are_lost", 5, workload(), &faults).await;
}
