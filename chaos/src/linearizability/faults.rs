//! Faults that are injected while the clients work.

use std::time::Duration;

use super::{history::Recording, rng::Rng};
use crate::{Clock, Cluster, Direction, Errno, Faults, FileOp, Result, Rule, cluster};

const HOUR_MS: u64 = 3_600_000;
/// Time for a node to become healthy after its disk has space again.
const HEALTHY: Duration = Duration::from_secs(5);

/// A fault that is injected into a running cluster and reverted after a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Kills a node with SIGKILL, then starts and unseals it.
    Kill,
    /// Kills all nodes at once.
    KillAll,
    /// Suspends a node for longer than the leader lease.
    Pause,
    /// Isolates a node in both directions.
    Isolate,
    /// Isolates a node in one direction.
    OneWay,
    /// Drops responses of the leader to another node, with their connections.
    LoseReplies,
    /// Drops responses and also kills the leader.
    LoseRepliesAndKill,
    /// Sets the system clock of a node up to an hour forwards or backwards.
    /// It stays so until the next change. Needs a cluster
    /// with [`Faults::preload`], like the next one.
    StepRealtimeClock,
    /// Sets the monotonic clock of a node forwards.
    /// Also the clock that includes suspends, or not. Only for clusters that do not rely on clocks,
    /// and for one trial per cluster, because these clocks never go back.
    AdvanceMonotonicClock,
    /// Delays all data of a node by short interruptions.
    SlowLink,
    /// Lets one sync of a disk fail, which stops the node, and restarts it.
    /// Needs a cluster with [`Faults::preload`], like the next one.
    FailedSync,
    /// Lets a disk refuse writes because it is full.
    FullDisk,
    /// Deletes the data of a node, which joins again as a new member.
    NewDisk,
    /// Reads a snapshot from a node.
    Snapshot,
    /// Restarts one node after the other.
    RollingRestart,
}

impl Fault {
    /// All faults in which processes or network links fail.
    pub const OUTAGES: [Self; 7] = [
        Self::Kill,
        Self::KillAll,
        Self::Pause,
        Self::Isolate,
        Self::OneWay,
        Self::LoseReplies,
        Self::LoseRepliesAndKill,
    ];

    /// Faults of disks and system clocks, slow links, restarts and snapshots.
    /// They need a cluster with [`Faults::preload`].
    pub const OTHERS: [Self; 7] = [
        Self::StepRealtimeClock,
        Self::SlowLink,
        Self::FailedSync,
        Self::FullDisk,
        Self::NewDisk,
        Self::Snapshot,
        Self::RollingRestart,
    ];

    /// Injects the fault into a random node, mostly the leader, and reverts it after a while.
    /// The cluster needs a [`Net`](keystead_drill::Net).
    ///
    /// # Errors
    /// There is no leader, or a node cannot be restarted.
    pub async fn inject(self, cluster: &Cluster, seed: &mut Rng, recording: &Recording) -> Result<()> {
        let leader = cluster.leader().await?;
        let victim = match seed.below(3) {
            0 => seed.below(cluster.nodes().len() as u64) as usize,
            _ => leader,
        };
        let of = if victim == leader { "the leader, " } else { "" };
        let say = |what: &str| recording.fault(format!("{self:?} of {of}node {victim}: {what}"));
        match self {
            Self::Kill => {
                cluster.at(victim).kill();
                say("killed");
                hold(seed, 0, 1_500).await;
                Box::pin(cluster.start_and_unseal(victim)).await?;
            }
            Self::KillAll => {
                for node in cluster.nodes() {
                    node.kill();
                }
                say("all nodes are killed");
                for node in cluster.nodes() {
                    node.start().await?;
                }
                cluster.unseal_all().await?;
            }
            Self::Pause => {
                cluster.at(victim).pause()?;
                say("paused");
                hold(seed, 450, 2_000).await;
                cluster.at(victim).resume()?;
            }
            Self::Isolate => {
                cluster.net().isolate(victim);
                say("isolated");
                hold(seed, 600, 2_500).await;
                cluster.net().heal();
            }
            Self::OneWay => {
                let receives = !seed.once_in(2);
                for other in cluster.others(victim) {
                    let (from, to) = if receives { (victim, other) } else { (other, victim) };
                    block(cluster, from, to);
                }
                say(if receives { "sends nothing" } else { "receives nothing" });
                hold(seed, 600, 2_000).await;
                cluster.net().heal();
            }
            Self::LoseReplies => {
                lose_replies(cluster, leader, seed, recording, false).await;
            }
            Self::LoseRepliesAndKill => {
                lose_replies(cluster, leader, seed, recording, true).await;
                Box::pin(cluster.start_and_unseal(leader)).await?;
            }
            Self::StepRealtimeClock => {
                let ahead_ms = seed.between(0, 2 * HOUR_MS) as i64 - HOUR_MS as i64;
                Faults::of(cluster.at(victim))?.set_ahead(Clock::Realtime, ahead_ms)?;
                say(&format!("{ahead_ms} ms ahead"));
            }
            Self::AdvanceMonotonicClock => {
                let ahead_ms = (recording.now_us() / 1_000) as i64 * (1 + victim as i64 % 2);
                let faults = Faults::of(cluster.at(victim))?;
                faults.set_ahead(Clock::Monotonic, ahead_ms)?;
                let slept = seed.once_in(2);
                if !slept {
                    faults.set_ahead(Clock::Boottime, ahead_ms)?;
                }
                say(&format!("{ahead_ms} ms ahead, as after a suspend: {slept}"));
            }
            Self::SlowLink => {
                say("slow link");
                for _ in 0..seed.between(10, 40) {
                    cluster.net().isolate(victim);
                    hold(seed, 5, 60).await;
                    cluster.net().heal();
                    hold(seed, 5, 30).await;
                }
            }
            Self::FailedSync => {
                let (node, faults) = (cluster.at(victim), Faults::of(cluster.at(victim))?);
                faults.set(&[Rule::on(&[FileOp::Sync]).at("/data/").times(1).fails(Errno::IO)])?;
                say("a sync fails");
                hold(seed, 500, 1_500).await;
                faults.clear()?;
                node.kill();
                Box::pin(cluster.start_and_unseal(victim)).await?;
            }
            Self::FullDisk => {
                let faults = Faults::of(cluster.at(victim))?;
                let writes = [FileOp::Write, FileOp::Open, FileOp::Truncate, FileOp::Mkdir];
                faults.set(&[Rule::on(&writes).at("/data/").fails(Errno::NOSPC)])?;
                say("no space");
                hold(seed, 500, 2_000).await;
                faults.clear()?;
                // A new file that the state could not create stops the node.
                if cluster.at(victim).wait_for_health(&[200, 429], HEALTHY).await.is_err() {
                    cluster.at(victim).kill();
                    Box::pin(cluster.start_and_unseal(victim)).await?;
                }
            }
            Self::NewDisk => {
                let node = cluster.at(victim);
                node.kill();
                node.wipe()?;
                say("data deleted");
                node.start().await?;
                Box::pin(cluster.unseal_until_joined(node)).await?;
                cluster.wait_for_voters(cluster.nodes().len(), cluster::JOIN_TIMEOUT).await?;
            }
            Self::Snapshot => {
                say("reads a snapshot");
                // A node that still catches up after the previous fault rightly answers 503.
                let node = cluster.at(victim);
                let read = || async { node.call("GET", "sys/storage/raft/snapshot", None).await?.ok() };
                crate::wait::until("a snapshot", HEALTHY, read).await?;
            }
            Self::RollingRestart => {
                say("all nodes are restarted in turn");
                for at in 0..cluster.nodes().len() {
                    cluster.at(at).stop().await?;
                    Box::pin(cluster.start_and_unseal(at)).await?;
                }
            }
        }
        recording.fault(format!("{self:?} is over"));
        Ok(())
    }
}

/// Blocks all data from one node to another, whichever opened the connection.
fn block(cluster: &Cluster, from: usize, to: usize) {
    cluster.net().block(from, to, Direction::Requests);
    cluster.net().block(to, from, Direction::Replies);
}

/// Drops replies of the leader to another node.
/// It lasts long enough for requests to be executed, but not for an election.
async fn lose_replies(cluster: &Cluster, leader: usize, seed: &mut Rng, recording: &Recording, kill: bool) {
    let others = cluster.others(leader);
    let victim = *seed.pick(&others);
    cluster.net().block(victim, leader, Direction::Replies);
    recording.fault(format!("LoseReplies of the leader, node {leader}: replies to node {victim} are held"));
    hold(seed, 60, 300).await;
    if kill {
        cluster.at(leader).kill();
    }
    cluster.net().cut(victim, leader);
    cluster.net().heal();
}

async fn hold(seed: &mut Rng, from_ms: u64, to_ms: u64) {
    tokio::time::sleep(Duration::from_millis(seed.between(from_ms, to_ms))).await;
}
