//! Whether this node can serve: it tries a read barrier and a call to the leader every second.
//!
//! The probes use the same connections as requests. They run no engine, so the error of an engine
//! never counts. A node is unhealthy when one kind of probe has failed for [`Timeouts::stall`].

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    clock::uptime,
    cluster_view::ClusterView,
    consensus::{CutOff, ReadBarrier, ReadError},
    leadership::read_index::ReadIndex,
    timeouts::Timeouts,
    transport::{
        conn::{CallError, Method},
        handshake::Channel,
        pool::Pool,
    },
};

const INTERVAL: Duration = Duration::from_secs(1);
/// A sealed node sends no probes. Its first one follows the unseal within this time.
const SEALED_INTERVAL: Duration = Duration::from_millis(20);
/// Size of a probe and of its answer after a failure, in bytes. It needs more than a jumbo frame, so a
/// network that loses large packets does not pass.
pub(super) const LARGE_PROBE_BYTES: usize = 16 << 10;

/// Time after a failed read probe in which the next one may prove that this node is not cut off.
/// A probe also fails if the process was paused.
const SECOND_CHANCE: Duration = Duration::from_millis(1_200);

/// Why a node cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// No leader is known, or the leader does not answer.
    NoAnswer,
    /// The leader answers, but has no lease or commits nothing.
    LeaderStalled,
    /// The leader answers, but its entries do not arrive here in time.
    Behind,
}

/// What requests need.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    /// The leader commits entries. Only on the leader.
    Commit,
    /// The read barrier.
    Read,
    /// Forwarding. Only on a standby.
    Forward,
}

/// The checks of this node that fail, each with its last fault and the time of its first one.
pub(crate) struct NodeHealth {
    timeouts: Timeouts,
    failures: Mutex<[Option<(Fault, Instant)>; 3]>,
    last_reads: Mutex<LastReads>,
}

/// When the last read probes with a result began, as the [`uptime`] of the machine.
#[derive(Default)]
struct LastReads {
    /// A leader with a quorum has answered.
    answered: Duration,
    /// This node also had all its entries. The number is the cluster time in milliseconds.
    confirmed: Option<(Duration, u64)>,
    /// When the first probe without an answer ended, if none has had one since.
    failed: Option<Duration>,
}

impl NodeHealth {
    /// Creates the health of a node without failures.
    pub(crate) fn new(timeouts: Timeouts) -> Self {
        Self { timeouts, failures: Mutex::default(), last_reads: Mutex::default() }
    }

    /// Records the result of a check that began at the time `began`.
    pub(crate) fn record(&self, check: Check, fault: Option<Fault>, began: Instant) {
        let failure = &mut self.failures.lock()[check as usize];
        *failure = fault.map(|fault| (fault, failure.map_or(began, |(_, since)| since)));
    }

    /// Records how far a read probe came that ran between two uptimes.
    fn record_read(&self, result: &Result<ReadBarrier, ReadError>, began: Duration, ended: Duration) {
        let mut last = self.last_reads.lock();
        match result {
            Ok(barrier) => {
                let confirmed = Some((began, barrier.cluster_time_ms));
                *last = LastReads { answered: began, confirmed, failed: None };
            }
            Err(ReadError::Behind) => (last.answered, last.failed) = (began, None),
            Err(ReadError::Sealed) => *last = LastReads::default(),
            Err(_) => last.failed = last.failed.or(Some(ended)),
        }
    }

    /// Keeps this node from serving without a quorum, until a leader confirms its state again.
    pub(crate) fn forget_confirmed_state(&self) {
        self.last_reads.lock().confirmed = None;
    }

    /// See [`Consensus::cut_off`](crate::Consensus::cut_off). Only a node with a failure calls `uptime`.
    pub(crate) fn cut_off(&self, uptime: impl FnOnce() -> Duration) -> Option<CutOff> {
        let last = self.last_reads.lock();
        let (failed, now) = (last.failed?, uptime());
        let (confirmed, time_ms) = last.confirmed?;
        let age = now.saturating_sub(confirmed);
        let cluster_time_ms = time_ms.saturating_add(age.as_millis() as u64);
        (now >= last.answered + self.timeouts.stall() && now >= failed + SECOND_CHANCE)
            .then_some(CutOff { age, cluster_time_ms })
    }

    /// Returns the fault of a check that fails now, however briefly.
    pub(crate) fn last_fault(&self) -> Option<Fault> {
        self.failures.lock().iter().flatten().next().map(|(fault, _)| *fault)
    }

    /// Returns the fault of a check that keeps failing; `None` if this node can serve.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let failures = self.failures.lock();
        let lasting = failures.iter().flatten().find(|(_, since)| since.elapsed() >= self.timeouts.stall());
        lasting.map(|(fault, _)| *fault)
    }
}

/// Tries a read barrier every second, until replication stops.
/// A standby also learns cluster time that way.
pub(crate) async fn probe_reads(view: ClusterView, read_index: ReadIndex) {
    loop {
        let (began, began_uptime) = (Instant::now(), uptime());
        let result = read_index.barrier().await;
        view.local_status.health.record_read(&result, began_uptime, uptime());
        let fault = match result {
            Ok(_) | Err(ReadError::Sealed) => None,
            // A full disk stores no entries. The leader serves the reads of such a node.
            Err(ReadError::Behind) if view.local_status.current().disk_full => None,
            Err(ReadError::Behind) => Some(Fault::Behind),
            Err(ReadError::Timeout) => Some(Fault::LeaderStalled),
            Err(ReadError::NoLeader) if view.raft.is_leader() => Some(Fault::LeaderStalled),
            Err(ReadError::NoLeader | ReadError::Stopped(_)) => Some(Fault::NoAnswer),
        };
        view.local_status.health.record(Check::Read, fault, began);
        pause(&view).await;
    }
}

/// Calls the leader every second on the connection for forwarded requests, until replication stops.
///
/// A request that is stuck on that connection also holds up the probe behind it.
pub(crate) async fn probe_forwarding(view: ClusterView, pool: Arc<Pool>) {
    let mut fault = None;
    loop {
        let began = Instant::now();
        let body = vec![0; if fault.is_some() { LARGE_PROBE_BYTES } else { 0 }];
        fault = match view.leader() {
            _ if view.local_status.is_sealed() || view.raft.is_leader() => None,
            None => Some(Fault::NoAnswer),
            Some(leader) => {
                let timeout = view.timeouts.answer() * 2;
                match pool.call(leader, Channel::Requests, Method::Probe, &body, timeout).await {
                    Ok(_) => None,
                    Err(CallError::Failed(_)) => Some(Fault::LeaderStalled),
                    Err(_) => Some(Fault::NoAnswer),
                }
            }
        };
        view.local_status.health.record(Check::Forward, fault, began);
        pause(&view).await;
    }
}

/// Waits for the next probe. A change of the leader ends the wait.
async fn pause(view: &ClusterView) {
    let mut leadership = view.leadership.clone();
    leadership.mark_unchanged();
    let interval = if view.local_status.is_sealed() { SEALED_INTERVAL } else { INTERVAL };
    tokio::select! {
        Ok(()) = leadership.changed() => {}
        () = tokio::time::sleep(interval) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_counts_from_the_last_complete_state() {
        let (health, seconds) = (NodeHealth::new(Timeouts::default()), Duration::from_secs);
        let cut_off =
            |at| health.cut_off(|| seconds(at)).map(|found| (found.age.as_secs(), found.cluster_time_ms));
        let probe = |result, at| health.record_read(&result, seconds(at), seconds(at));
        let (confirmed, no_leader) = (|| Ok(ReadBarrier::for_tests(1, 7_000)), || Err(ReadError::NoLeader));
        probe(no_leader(), 1);
        assert_eq!(cut_off(99), None, "after a restart");
        probe(confirmed(), 100);
        probe(no_leader(), 101);
        assert_eq!(cut_off(104), None, "during an election");
        probe(Err(ReadError::Behind), 160);
        assert_eq!(cut_off(167), None, "the leader serves for a node that lags");
        probe(no_leader(), 168);
        assert_eq!(cut_off(169), None, "after a pause of the process");
        assert_eq!(cut_off(170), Some((70, 77_000)));
        health.forget_confirmed_state();
        assert_eq!(cut_off(170), None, "after a refusal");
        probe(confirmed(), 200);
        probe(Err(ReadError::Sealed), 201);
        probe(no_leader(), 202);
        assert_eq!(cut_off(210), None, "after a seal");
    }

    #[test]
    fn only_a_lasting_failure_makes_a_node_unhealthy() {
        let (health, now) = (NodeHealth::new(Timeouts::default()), Instant::now());
        health.record(Check::Read, Some(Fault::Behind), now);
        assert_eq!((health.fault(), health.last_fault()), (None, Some(Fault::Behind)));
        let long_ago = now.checked_sub(Timeouts::default().stall()).unwrap();
        health.record(Check::Forward, Some(Fault::LeaderStalled), long_ago);
        health.record(Check::Forward, Some(Fault::NoAnswer), now);
        health.record(Check::Read, None, now);
        assert_eq!(health.fault(), Some(Fault::NoAnswer), "working reads do not hide it");
        health.record(Check::Forward, None, now);
        assert_eq!(health.fault(), None);
    }
}
