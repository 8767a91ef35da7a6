//! Comparison of the state digests of all nodes, computed from the data directories of stopped
//! nodes.

use std::{cell::Cell, path::Path, time::Duration};

use keystead_chaos::{Cluster, wait};
use keystead_raft::test_support::entry::{self, Payload};
use keystead_storage::{ApplyEntry, ApplyOp, DataDir, EncryptedState as _, LogEntry, LogId, RaftLog as _};

/// Time without a newly applied entry after which the nodes count as idle.
const QUIET: Duration = Duration::from_secs(1);
/// Number of attempts. A periodic checkpoint entry can arrive just before the nodes are stopped.
const TRIES: usize = 3;

/// Converts a log entry as a starting node does.
/// Unlike a node, this does not check the entry's tag, which needs the keys of an unsealed vault.
fn apply_entry(record: LogEntry) -> ApplyEntry {
    let log_id = record.log_id;
    let op = match entry::decode(&record.payload).unwrap() {
        Payload::Blank => ApplyOp::Blank,
        Payload::Membership(_) => ApplyOp::Membership(record.payload),
        Payload::Command { header, body, .. } if header.term == log_id.term => {
            ApplyOp::Command(entry::to_command(&header, body))
        }
        Payload::Command { .. } => ApplyOp::NoOp,
    };
    ApplyEntry { log_id, op }
}

/// Applies the log up to `up_to` to the state in a data directory and verifies all rows.
/// Returns the last log id and the state digest.
fn digest(data: &Path, up_to: u64) -> (Option<LogId>, [u8; 32]) {
    let dir = DataDir::open(data).unwrap();
    let (log, state) = keystead_storage::open(&dir).unwrap();
    loop {
        let next = state.applied().log_id.map_or(0, |id| id.index + 1);
        let records = log.read(next, up_to + 1, 1 << 20).unwrap();
        if records.is_empty() {
            break;
        }
        state.apply(records.into_iter().map(apply_entry).collect()).unwrap();
    }
    (state.applied().log_id, state.snapshot().unwrap().verify().unwrap())
}

async fn applied(cluster: &Cluster) -> Result<u64, String> {
    let mut found = Vec::new();
    for node in cluster.nodes() {
        let status = node.call("GET", "sys/leader", None).await.map_err(|error| error.to_string())?.json();
        found.push(status["raft_applied_index"].as_u64().unwrap_or(0));
    }
    match found.iter().all(|index| *index == found[0] && *index > 0) {
        true => Ok(found[0]),
        false => Err(format!("applied {found:?}")),
    }
}

/// Waits until the nodes are idle, kills all of them and compares their state digests.
/// Afterwards all nodes run again. No client may write meanwhile.
pub async fn assert_equal(cluster: &Cluster) {
    let all: Vec<usize> = (0..cluster.nodes().len()).collect();
    let mut seen = Vec::new();
    for _ in 0..TRIES {
        let before = Cell::new(0);
        wait::until("the nodes to apply the same index", Duration::from_secs(30), || async {
            let now = applied(cluster).await?;
            if before.replace(now) != now {
                tokio::time::sleep(QUIET).await; // only waiting shows that no entry arrives
                return Err(format!("moved to {now}"));
            }
            Ok(())
        })
        .await
        .unwrap();
        cluster.kill_together(&all).unwrap();
        let found: Vec<_> =
            cluster.nodes().iter().map(|node| digest(&node.data_dir(), before.get())).collect();
        Box::pin(cluster.start_and_unseal_together(&all)).await.unwrap();
        let (same, equal) =
            (found.iter().all(|(at, _)| *at == found[0].0), found.iter().all(|f| *f == found[0]));
        assert!(equal || !same, "the states at {:?} differ: {found:?}", found[0].0);
        if equal {
            return;
        }
        seen.push(found);
    }
    panic!("the nodes never stopped at the same index: {seen:?}");
}
