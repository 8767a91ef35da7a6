//! `operator raft recover`: recovers a cluster that has permanently lost its quorum.
//! It uses one of the surviving nodes.
//!
//! Each survivor writes a report. The reports are ranked by the last durable log entry, like the
//! candidates of an election. This needs no network, because the other nodes are lost or stopped.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

pub use keystead_raft::recovery::{Recovered, RecoveryMode, RecoveryNote};
use keystead_raft::{Identity, recovery};
use keystead_storage::{DataDir, StorageError, read_file, refuse_vault_data, write_file_durably};
use serde::{Deserialize, Serialize};

use super::rebuild::{RetryJoinPeer, ask_peers};
use super::{CommandError, refuse_root};
use crate::config::{self, ServerConfig, StorageConfig};
use crate::{logical::uuid, state::external_changes::CopyMarker, state::records::read_vault_id};

const REPORT_FORMAT: u32 = 1;
const MAX_REPORT_BYTES: u64 = 1 << 20;

/// Report about the data of one surviving node, by which `operator raft recover` ranks the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivorReport {
    format: u32,
    /// Id of the vault. A recovery does not change it.
    pub vault_id: String,
    /// Id of the cluster, as a UUID.
    pub cluster_id: String,
    /// Epoch of the cluster: one plus the number of recoveries.
    pub epoch: u64,
    /// Node id.
    pub node_id: String,
    /// The Raft id, which is the random id of the data directory.
    /// In hexadecimal digits.
    pub raft_id: String,
    /// Term of the last durable log entry.
    pub last_term: u64,
    /// Index of the last durable log entry.
    pub last_index: u64,
    /// Cluster time of the last write, in milliseconds since the Unix epoch. 0 in reports of 0.1.0.
    #[serde(default)]
    pub last_time_ms: u64,
    /// Index of the last entry that was applied to the state.
    pub applied_index: u64,
    /// The members of the cluster, as this node knows them.
    pub members: Vec<ReportMember>,
    /// Whether the cluster uses an external CA.
    pub external_ca: bool,
    /// Whether the cluster had removed this node. A recovery makes it a member again.
    pub removed: bool,
}

/// A member of the cluster, as listed in a [`SurvivorReport`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportMember {
    /// Configured name of the node.
    pub node_id: String,
    /// The Raft id in hexadecimal digits.
    pub raft_id: String,
    /// Address of the member's cluster port, as `host:port`.
    pub address: String,
    /// Whether the member is a voter.
    pub voter: bool,
}

impl SurvivorReport {
    /// Reads a report that was created on another surviving node.
    ///
    /// # Errors
    /// If the file is not a report, or has a newer format.
    pub fn read(path: &Path) -> Result<Self, CommandError> {
        let what = || format!("{} is not the report of a surviving node", path.display());
        let remedy = "create it with `keystead operator raft recover -inspect -out=FILE` on that node";
        let bytes = read_file(path, MAX_REPORT_BYTES)?
            .ok_or_else(|| CommandError(format!("{} does not exist; {remedy}", path.display())))?;
        let report: Self =
            serde_json::from_slice(&bytes).map_err(|e| CommandError(format!("{}: {e}; {remedy}", what())))?;
        match report.format {
            REPORT_FORMAT => Ok(report),
            other => Err(CommandError(format!("{}: it has format {other}; {remedy}", what()))),
        }
    }

    /// Writes the report to a file. It replaces only an earlier report or an empty file.
    ///
    /// # Errors
    /// If the file has other contents, and errors of the file system.
    pub fn write(&self, path: &Path) -> Result<(), CommandError> {
        let is_empty = std::fs::metadata(path).is_ok_and(|about| about.is_file() && about.len() == 0);
        if path.exists() && !is_empty && !(path.is_file() && Self::read(path).is_ok()) {
            return Err(CommandError(format!(
                "{} already exists and is not the report of a surviving node; choose another file",
                path.display()
            )));
        }
        let text = serde_json::to_string_pretty(self)?;
        Ok(write_file_durably(path, format!("{text}\n").as_bytes(), 0o600)?)
    }

    /// Returns term and index of the last log entry, by which survivors are ranked.
    fn rank(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }
}

/// The surviving nodes, ranked by how recent their data is.
#[derive(Debug, PartialEq, Eq)]
pub struct Ranking<'a> {
    /// All survivors, the best one first.
    /// Among equal ones, nodes that were not removed from the cluster come first, and then this
    /// node.
    pub survivors: Vec<&'a SurvivorReport>,
    /// Whether the best survivor has every acknowledged write.
    pub complete: bool,
    /// Node ids of the voters without a report.
    pub unknown: Vec<String>,
}

/// Ranks the surviving nodes by their reports: `own` is the report of this node.
///
/// # Errors
/// If a report is of another vault or cluster, or if two reports of the same node differ.
pub fn rank<'a>(own: &'a SurvivorReport, others: &'a [SurvivorReport]) -> Result<Ranking<'a>, CommandError> {
    let mut survivors = vec![own];
    for other in others {
        let whose = format!("the report of node {:?}", other.node_id);
        if other.vault_id != own.vault_id {
            return Err(CommandError(format!("{whose} is of another vault, {}", other.vault_id)));
        }
        if (&other.cluster_id, other.epoch) != (&own.cluster_id, own.epoch) {
            return Err(CommandError(format!(
                "{whose} is of another cluster, {} at epoch {}: that node was recovered already. If you want to keep its cluster, do not recover this node. Run `operator raft rebuild` on it and let it join",
                other.cluster_id, other.epoch
            )));
        }
        if let Some(twice) = survivors.iter().find(|known| known.raft_id == other.raft_id) {
            if *twice == other {
                continue;
            }
            return Err(CommandError(format!(
                "{whose} was given twice with different contents; inspect that node again"
            )));
        }
        survivors.push(other);
    }
    survivors.sort_by_key(|report| (Reverse(report.rank()), report.removed, report.raft_id != own.raft_id));
    // Use the newest membership.
    let voters: Vec<_> = survivors[0].members.iter().filter(|member| member.voter).collect();
    let known = |voter: &&&ReportMember| survivors.iter().any(|report| report.raft_id == voter.raft_id);
    let seen = voters.iter().filter(known).count();
    let unknown = voters.iter().filter(|voter| !known(voter)).map(|voter| voter.node_id.clone()).collect();
    // An acknowledged write is on a majority, and every majority must contain a survivor.
    let complete = voters.len() - seen < voters.len() / 2 + 1;
    Ok(Ranking { survivors, complete, unknown })
}

/// A stopped node that can recover its cluster from lost quorum. Its data directory is locked.
pub struct Survivor {
    dir: DataDir,
    config: Option<ServerConfig>,
    /// Report about the data of this node.
    pub report: SurvivorReport,
    /// Whether a previous recovery was interrupted, or waits for the first unseal.
    pub pending: bool,
}

impl Survivor {
    /// Locks the data directory of a server configuration, and verifies the log and the state.
    ///
    /// # Errors
    /// If the configuration cannot be read or is for a single node, and errors of
    /// [`Survivor::from_directory`].
    pub fn from_config(
        paths: &[PathBuf],
        env: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, CommandError> {
        let config = config::load_with_env(paths, env)
            .map_err(|e| CommandError(format!("error loading configuration: {e}")))?;
        match &config.storage {
            StorageConfig::Raft(raft) => {
                let survivor = Self::from_directory(&raft.path)?;
                Ok(Self { config: Some(config), ..survivor })
            }
            other => Err(CommandError(format!(
                "storage \"{}\" is for a single node, which has no quorum to lose",
                other.kind()
            ))),
        }
    }

    /// Locks a data directory that is given by its path, and verifies the log and the state.
    ///
    /// # Errors
    /// If the directory does not belong to a member of a cluster, if a server is using it, or if
    /// the data is damaged.
    pub fn from_directory(path: &Path) -> Result<Self, CommandError> {
        refuse_vault_data(path)?;
        // `DataDir::open` would create a missing directory.
        let Some(identity) = Identity::load(path)? else {
            return Err(recovery::RecoveryError::NoMember { path: path.to_owned() }.into());
        };
        refuse_root(path)?;
        let dir = DataDir::open(path)?;
        let pending = recovery::is_pending(path) || identity.stand_in_ca;
        let report = inspect(&dir)?;
        Ok(Self { dir, config: None, report, pending })
    }

    /// Asks the nodes at all `retry_join` addresses for the state of their clusters.
    /// If one has a leader, the quorum is not lost. Empty without a configuration.
    pub async fn peers(&self) -> Vec<RetryJoinPeer> {
        match &self.config {
            Some(config) => ask_peers(config, Some(&self.report.cluster_id)).await,
            None => Vec::new(),
        }
    }

    /// Path of the data directory.
    pub fn data_dir(&self) -> &Path {
        self.dir.path()
    }

    /// Makes this node the only voter of a new cluster. Returns it, and the end of the old log.
    /// Finishes an interrupted recovery instead, if there is one.
    ///
    /// # Errors
    /// If the disk fails. The recovery can be repeated.
    pub fn recover(
        self,
        mode: RecoveryMode,
        revoke_tokens: bool,
    ) -> Result<(Recovered, RecoveryNote), CommandError> {
        if mode == RecoveryMode::Copy {
            CopyMarker::of_recovery(&self.dir).set(true)?;
        }
        Ok(recovery::recover(&self.dir, mode, revoke_tokens)?)
    }
}

/// Verifies the log and the state like a server does at its start, and creates the report.
///
/// # Errors
/// If the directory does not belong to a member of a cluster, or if the data is damaged.
fn inspect(dir: &DataDir) -> Result<SurvivorReport, CommandError> {
    let told = |error| match error {
        recovery::RecoveryError::Storage(damage @ StorageError::Damaged { .. }) => CommandError(format!(
            "{damage}\nThis node cannot be recovered in this state: recover another one, or restore a snapshot."
        )),
        other => other.into(),
    };
    let mut vault_id = Ok(None);
    let held = recovery::inspect(dir, |state| vault_id = read_vault_id(state)).map_err(told)?;
    let vault_id = vault_id?.ok_or_else(|| {
        CommandError(format!(
            "the member in {} had not received the vault's data yet, so there is nothing to recover; run `operator raft rebuild` on it",
            dir.path().display()
        ))
    })?;
    let members = held.members.into_iter().map(|member| ReportMember {
        node_id: member.node_id,
        raft_id: format!("{:016x}", member.raft_id),
        address: member.cluster_addr,
        voter: member.voter,
    });
    Ok(SurvivorReport {
        format: REPORT_FORMAT,
        vault_id,
        cluster_id: uuid::format(&held.cluster_id),
        epoch: held.epoch,
        node_id: held.node_id,
        raft_id: format!("{:016x}", held.raft_id),
        last_term: held.last.0,
        last_index: held.last.1,
        last_time_ms: held.last_ms,
        applied_index: held.applied,
        members: members.collect(),
        external_ca: held.external_ca,
        removed: held.removed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Report of node `n` in a cluster of five.
    fn report(n: u64, last: (u64, u64)) -> SurvivorReport {
        let raft_id = |n: u64| format!("{n:016x}");
        let member = |n: u64| ReportMember {
            node_id: format!("n{n}"),
            raft_id: raft_id(n),
            address: String::new(),
            voter: true,
        };
        SurvivorReport {
            format: REPORT_FORMAT,
            vault_id: "v".into(),
            cluster_id: "c".into(),
            epoch: 1,
            node_id: format!("n{n}"),
            raft_id: raft_id(n),
            last_term: last.0,
            last_index: last.1,
            last_time_ms: 0,
            applied_index: 0,
            members: (1..=5).map(member).collect(),
            external_ca: false,
            removed: false,
        }
    }

    fn names(ranking: &Ranking<'_>) -> Vec<String> {
        ranking.survivors.iter().map(|report| report.node_id.clone()).collect()
    }

    #[test]
    fn survivors_are_ranked_like_in_an_election() {
        let own = report(1, (3, 10));
        let others = [report(2, (2, 90)), report(3, (3, 11)), report(4, (3, 10))];
        let ranking = rank(&own, &others[..2]).unwrap_or_else(|f| panic!("{}", f.0));
        assert_eq!(names(&ranking), ["n3", "n1", "n2"]);
        assert!(ranking.complete, "the two others are no majority");
        assert_eq!(ranking.unknown, ["n4", "n5"]);
        let ranking = rank(&own, &others[2..]).unwrap_or_else(|f| panic!("{}", f.0));
        assert_eq!(names(&ranking), ["n1", "n4"], "this node comes first between equal ones");
        assert!(!ranking.complete, "the three others may have acknowledged more writes");
    }

    #[test]
    fn removed_survivor_is_ranked_behind_an_equal_one() {
        let own = SurvivorReport { removed: true, ..report(1, (3, 10)) };
        for (last, best) in [((3, 10), "n2"), ((3, 9), "n1")] {
            let others = [report(2, last)];
            let ranking = rank(&own, &others).unwrap_or_else(|f| panic!("{}", f.0));
            assert_eq!(names(&ranking)[0], best, "{last:?}");
        }
    }

    #[test]
    fn report_of_another_vault_or_cluster_is_refused() {
        let own = report(1, (3, 10));
        let refusal =
            |other: SurvivorReport| rank(&own, &[other]).err().map(|failure| failure.0).unwrap_or_default();
        let vault = SurvivorReport { vault_id: "w".into(), ..report(2, (3, 9)) };
        assert!(refusal(vault).contains("another vault"));
        let epoch = SurvivorReport { epoch: 2, cluster_id: "d".into(), ..report(2, (3, 9)) };
        let said = refusal(epoch);
        assert!(said.contains("already") && said.contains("raft rebuild"), "{said}");
        assert!(refusal(report(1, (3, 9))).contains("twice"));
    }

    #[test]
    fn report_replaces_only_an_earlier_report() {
        let dir = tempfile::tempdir().unwrap();
        let (earlier, keys) = (dir.path().join("n1.json"), dir.path().join("keys.json"));
        std::fs::write(&keys, "{}").unwrap();
        assert!(report(1, (3, 10)).write(&keys).is_err());
        assert_eq!(std::fs::read(&keys).unwrap(), b"{}");
        report(1, (3, 10)).write(&earlier).unwrap();
        report(1, (3, 11)).write(&earlier).unwrap();
    }
}
