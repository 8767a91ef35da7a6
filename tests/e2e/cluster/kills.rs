//! Random `kill -9` of one, two or all nodes under load. No acknowledged write is lost, and all
//! nodes end with the same state.

use crate::common::digests;
use crate::common::{ready_cluster, three_nodes};
use std::time::Duration;

use crate::common::storage_writer::Random;
use keystead_chaos::{
    Cluster, NodeConfig,
    load::{Load, WriteOutcome},
};

/// Number of rounds.
fn kills() -> u64 {
    crate::common::test_size(9, 15, 200)
}

/// Seed of this run: `KEYSTEAD_KILLS_SEED`, or a random one.
fn seed() -> u64 {
    let seed = std::env::var("KEYSTEAD_KILLS_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| {
        let time = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
        u64::from(time.subsec_nanos())
    });
    eprintln!("to repeat this run: KEYSTEAD_KILLS_SEED={seed} cargo test --test e2e kills::");
    seed
}

/// Chooses one, two or all three nodes.
fn victims(random: &mut Random) -> Vec<usize> {
    let first = random.below(3) as usize;
    let count = 1 + random.below(3) as usize;
    (0..count).map(|n| (first + n) % 3).collect()
}

async fn kill_and_bring_back(cluster: &Cluster, random: &mut Random) -> usize {
    let victims = victims(random);
    cluster.kill_together(&victims).unwrap();
    // The nodes return sometimes before and sometimes after an election.
    tokio::time::sleep(Duration::from_millis(random.below(800))).await;
    Box::pin(cluster.start_and_unseal_together(&victims)).await.unwrap();
    victims.len()
}

#[tokio::test]
async fn random_kills_lose_no_acknowledged_write() {
    Box::pin(kill_at_random(&ready_cluster().await, kills())).await;
}

#[tokio::test]
async fn random_kills_lose_nothing_with_segment_files() {
    // The third node has the other engine.
    let segments = |at: usize, config: &mut NodeConfig| {
        config.storage_lines.extend((at < 2).then(|| "log_engine = \"segments\"".to_owned()));
    };
    let cluster = Box::pin(three_nodes().configure(segments).ready()).await.unwrap();
    Box::pin(kill_at_random(&cluster, kills() / 3)).await;
}

async fn kill_at_random(cluster: &Cluster, kills: u64) {
    let mut random = Random::new(seed());
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 4, Duration::from_millis(20));
    let mut processes = 0;
    for _ in 0..kills {
        load.wait_for_writes(1 + random.below(30) as usize).await.unwrap();
        tokio::time::sleep(Duration::from_micros(random.below(20_000))).await; // independent of the writers' timing
        processes += kill_and_bring_back(cluster, &mut random).await;
    }
    let history = load.stop().await;
    let acknowledged = history.count(WriteOutcome::Acknowledged);
    eprintln!("{kills} times, {processes} processes killed; {acknowledged} writes acknowledged");
    assert!(acknowledged as u64 > kills);
    Box::pin(history.check(cluster, &[0, 1, 2])).await.unwrap();
    digests::assert_equal(cluster).await;
    // Check again, because the nodes now serve the state from their disks.
    Box::pin(history.check(cluster, &[0, 1, 2])).await.unwrap();
    for node in cluster.nodes() {
        let log = node.log();
        assert!(!log.contains("panicked") && !log.contains("differs"), "{}: {log}", node.name());
    }
}
