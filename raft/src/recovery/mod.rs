//! Recovery from a permanent loss of quorum: one survivor becomes the only voter of a new cluster.
//!
//! It works on the data directory of a stopped server. The survivor's whole log counts as
//! committed. The vault stays the same; cluster id and epoch are new. The plan is written to the
//! file `recovery` first. Every later step can be repeated, and the identity is written last. After
//! an interruption the node is either unchanged or recovered by the next attempt.
//!
//! Finally the log is purged. Joining nodes then get the state and no entries of the old cluster,
//! which they would refuse.
//!
//! With [`Selection`], several survivors find the one with the newest log.

mod selection;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::mpsc,
};

use bytes::Bytes;
use keystead_storage::{
    ApplyEntry, ApplyOp, DataDir, EncryptedState, LogEntry, LogId, REBUILD, RaftLog, StorageError, Vote,
    Write, read_file, write_file_durably,
};
use keystead_tls::{ClusterCa, ClusterId, PeerName};

pub use self::selection::{NamedNode, Position, Selection};
use crate::{
    codec::DecodeError,
    log::entry::{self, Body, Payload},
    membership::{
        directory::Directory,
        identity::{Identity, IdentityError, decode_file, encode_file},
    },
    state::machine::ClusterEpoch,
    types::{Member, RaftMembership},
};

const FILE: &str = "recovery";
const NOTE_FILE: &str = "recovered";
/// The files of a recovery in a data directory. They are valid only with its log and state.
pub const FILES: [&str; 2] = [FILE, NOTE_FILE];
const FORMAT: u8 = 1;
const MAX_BYTES: u64 = 1 << 20;
/// Number of bytes of the log that are applied at once.
const BATCH_BYTES: usize = 4 << 20;

/// Why a node could not be recovered after the cluster lost its quorum.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// Log or state cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The identity cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The key or the certificate of the identity is invalid.
    #[error("the node's identity cannot be used: {0}")]
    Tls(#[from] keystead_tls::Error),
    /// The data directory has no member of a cluster.
    #[error("{path} holds no member of a cluster: there is nothing to recover")]
    NoMember {
        /// The data directory.
        path: PathBuf,
    },
    /// The plan or the note of a recovery is damaged.
    #[error("{path} is damaged ({source}); remove it and run the recovery again")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: DecodeError,
    },
    /// The plan cannot be removed.
    #[error("cannot remove {path}: {source}")]
    Remove {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
}

/// A member of the cluster that lost its quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMember {
    /// Configured name of the node.
    pub node_id: String,
    /// Raft id.
    pub raft_id: u64,
    /// `host:port` of the cluster port; empty if unknown.
    pub cluster_addr: String,
    /// Whether the member was a voter.
    pub voter: bool,
}

/// What a stopped node's data directory contains: identity, newest log entry, members.
#[derive(Debug, Clone)]
pub struct DataSummary {
    /// Configured name of the node.
    pub node_id: String,
    /// Raft id.
    pub raft_id: u64,
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Epoch of the cluster.
    pub epoch: u64,
    /// Term and index of the last log entry.
    pub last: (u64, u64),
    /// Cluster time of the last write, in milliseconds since the Unix epoch.
    pub last_ms: u64,
    /// Index of the last entry in the flushed state.
    pub applied: u64,
    /// Members of the newest membership.
    pub members: Vec<KnownMember>,
    /// Whether the newest directory says that this node was removed.
    pub removed: bool,
    /// Whether an external CA certified the node.
    pub external_ca: bool,
}

/// The plan of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
struct Plan {
    from_cluster: [u8; 16],
    cluster_id: [u8; 16],
    epoch: u64,
    /// Term and index of the last entry of the old cluster.
    last: (u64, u64),
    /// Term of the new membership entry, which follows.
    term: u64,
}

/// Id and epoch of the cluster that a recovery created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovered {
    /// Id of the new cluster.
    pub cluster_id: [u8; 16],
    /// Epoch of the new cluster.
    pub epoch: u64,
}

/// What a recovery leaves for the first unseal, because it cannot write encrypted records itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct RecoveryNote {
    /// Term and index of the last entry of the old cluster.
    pub last: (u64, u64),
    /// Cluster time of its last write, in milliseconds since the Unix epoch.
    pub last_ms: u64,
    /// Whether all tokens must be revoked.
    pub revoke_tokens: bool,
}

impl RecoveryNote {
    /// Reads the note of the latest recovery of a data directory. Release 0.1.0 writes none.
    ///
    /// # Errors
    /// When the file is damaged or cannot be read.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, RecoveryError> {
        load(data_dir.join(NOTE_FILE))
    }
}

fn load<T: bincode::Decode<()>>(path: PathBuf) -> Result<Option<T>, RecoveryError> {
    let Some(bytes) = read_file(&path, MAX_BYTES)? else { return Ok(None) };
    let decoded = decode_file(&bytes, FORMAT, "format of a recovery");
    decoded.map(Some).map_err(|source| RecoveryError::Damaged { path, source })
}

impl Plan {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join(FILE)
    }

    fn remove(data_dir: &Path) -> Result<(), RecoveryError> {
        let path = Self::path(data_dir);
        let removed = std::fs::remove_file(&path)
            .and_then(|()| std::fs::File::open(data_dir))
            .and_then(|dir| dir.sync_all());
        removed.map_err(|source| RecoveryError::Remove { path, source })
    }
}

/// Returns whether a data directory has an interrupted recovery.
pub fn is_pending(data_dir: &Path) -> bool {
    Plan::path(data_dir).exists()
}

fn identity_of(dir: &DataDir) -> Result<Identity, RecoveryError> {
    let identity = Identity::load(dir.path())?;
    identity.ok_or_else(|| RecoveryError::NoMember { path: dir.path().to_owned() })
}

/// Reads identity, log and members from the data directory of a stopped node.
/// Log and state are checked as at a start. `look` may read the state.
///
/// # Errors
/// [`RecoveryError::NoMember`], or when the data is damaged.
pub fn inspect(dir: &DataDir, look: impl FnOnce(&dyn EncryptedState)) -> Result<DataSummary, RecoveryError> {
    let identity = identity_of(dir)?;
    let (log, state) = keystead_storage::open(dir)?;
    look(&state);
    let LogEnd { last, last_ms, membership, directory } = log_end(&log, &state)?;
    let directory = directory.adapted_to_cluster(identity.cluster_id, identity.epoch, identity.raft_id);
    let members = membership.iter().flat_map(|membership| {
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let directory = &directory;
        membership.nodes().map(move |(id, node)| KnownMember {
            node_id: node.node_id.clone(),
            raft_id: *id,
            cluster_addr: directory.member(*id).map(|m| m.cluster_addr.clone()).unwrap_or_default(),
            voter: voters.contains(id),
        })
    });
    Ok(DataSummary {
        node_id: identity.node_id.clone(),
        raft_id: identity.raft_id,
        cluster_id: identity.cluster_id,
        epoch: identity.epoch,
        last,
        last_ms,
        applied: state.applied().log_id.map_or(0, |id| id.index),
        members: members.collect(),
        removed: directory.is_tombstoned(identity.raft_id),
        external_ca: keystead_tls::external_ca::is_built_in_ca(&identity.ca_cert_der)
            .is_ok_and(|built_in| !built_in),
    })
}

fn damaged(id: &LogId, error: impl std::fmt::Display) -> StorageError {
    StorageError::Damaged { what: format!("log entry {id}: {error}"), remedy: REBUILD.into() }
}

/// Passes the entries after `applied` to `each`, in batches.
fn after_applied(
    log: &dyn RaftLog,
    applied: u64,
    until: u64,
    mut each: impl FnMut(Vec<LogEntry>) -> Result<(), RecoveryError>,
) -> Result<(), RecoveryError> {
    let mut next = applied.max(log.bounds().purged.map_or(0, |id| id.index)) + 1;
    while next <= until {
        let records = log.read(next, until + 1, BATCH_BYTES)?;
        let Some(last) = records.last() else {
            let what = format!("log entry {next} is missing");
            return Err(StorageError::Damaged { what, remedy: REBUILD.into() }.into());
        };
        next = last.log_id.index + 1;
        each(records)?;
    }
    Ok(())
}

/// What holds if the whole log is applied.
struct LogEnd {
    /// Term and index of the last entry.
    last: (u64, u64),
    /// Cluster time of the last command.
    last_ms: u64,
    membership: Option<RaftMembership>,
    /// An invalid directory counts as empty.
    directory: Directory,
}

fn log_end(log: &dyn RaftLog, state: &dyn EncryptedState) -> Result<LogEnd, RecoveryError> {
    let opened =
        |record: &Bytes| Directory::decode(record).map(|(directory, _)| directory).unwrap_or_default();
    let key = Directory::key();
    let mut directory = state.get(&key)?.map(|record| opened(&record.value)).unwrap_or_default();
    let applied = state.applied();
    let (mut newest, mut last_ms) = (None, applied.cluster_time_ms);
    let mut look = |id: &LogId, payload: &Bytes| {
        match entry::decode(payload).map_err(|e| damaged(id, e))? {
            Payload::Membership(membership) => newest = Some(membership),
            Payload::Command { header, body, .. } => {
                last_ms = last_ms.max(header.cluster_time_ms);
                let Body::Txn(txn) = body else { return Ok(()) };
                for write in txn.writes {
                    if let Write::Put { key: written, value } = write
                        && written == key
                    {
                        directory = opened(&value);
                    }
                }
            }
            Payload::Blank => {}
        }
        Ok::<_, RecoveryError>(())
    };
    if let Some((id, payload)) = &applied.membership {
        look(id, payload)?;
    }
    let end = log.bounds().last.map_or(0, |id| id.index);
    after_applied(log, applied.log_id.map_or(0, |id| id.index), end, |records| {
        records.iter().try_for_each(|record| look(&record.log_id, &record.payload))
    })?;
    let last = log.bounds().last.or(applied.log_id).unwrap_or_default();
    Ok(LogEnd { last: (last.term, last.index), last_ms, membership: newest, directory })
}

/// Whether the recovered cluster replaces the lost one or is a copy for a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryMode {
    /// It replaces the lost cluster, whose nodes stop serving when they meet it.
    Successor,
    /// It is an independent copy for a drill.
    Copy,
}

/// Makes a stopped node the only voter of a new cluster, after the old one lost its quorum.
/// Until the node is unsealed, a second call finishes the same recovery. It can add `revoke_tokens`.
///
/// # Errors
/// When the data is damaged or the disk fails. The recovery may be repeated.
pub fn recover(
    dir: &DataDir,
    mode: RecoveryMode,
    revoke_tokens: bool,
) -> Result<(Recovered, RecoveryNote), RecoveryError> {
    let identity = identity_of(dir)?;
    let (LogEnd { last, last_ms, .. }, voted) = {
        let (log, state) = keystead_storage::open(dir)?;
        (log_end(&log, &state)?, log.vote().map_or(0, |vote| vote.term))
    };
    let is_repeated = identity.stand_in_ca || is_pending(dir.path());
    let earlier = if is_repeated { RecoveryNote::load(dir.path())? } else { None };
    let mut note = earlier.unwrap_or(RecoveryNote { last, last_ms, revoke_tokens });
    note.revoke_tokens |= revoke_tokens;
    write_file_durably(&dir.path().join(NOTE_FILE), &encode_file(&note, FORMAT), 0o600)?;
    if finish(dir)?.is_some() {
        // The interrupted recovery may have had the other mode.
        return recover(dir, mode, revoke_tokens);
    }
    if is_repeated && mode == RecoveryMode::Successor && identity.epoch > 1 {
        return Ok((Recovered { cluster_id: identity.cluster_id, epoch: identity.epoch }, note));
    }
    let mut cluster_id = [0; 16];
    getrandom::fill(&mut cluster_id).expect("the operating system's generator works");
    let epoch = match mode {
        RecoveryMode::Successor => identity.epoch + 1,
        RecoveryMode::Copy => 1,
    };
    let plan =
        Plan { from_cluster: identity.cluster_id, cluster_id, epoch, last, term: voted.max(last.0) + 1 };
    write_file_durably(&Plan::path(dir.path()), &encode_file(&plan, FORMAT), 0o600)?;
    Ok((carry_out(dir, &identity, &plan)?, note))
}

/// Finishes an interrupted recovery of a data directory, if there is one.
///
/// # Errors
/// When the data is damaged or the disk fails. The recovery may be repeated.
pub fn finish(dir: &DataDir) -> Result<Option<Recovered>, RecoveryError> {
    let Some(plan) = load(Plan::path(dir.path()))? else { return Ok(None) };
    let identity = identity_of(dir)?;
    carry_out(dir, &identity, &plan).map(Some)
}

fn carry_out(dir: &DataDir, identity: &Identity, plan: &Plan) -> Result<Recovered, RecoveryError> {
    if identity.cluster_id != plan.cluster_id {
        finish_old_cluster(dir, identity, plan)?;
        new_identity(identity, plan)?.save(dir.path())?;
    }
    Plan::remove(dir.path())?;
    Ok(Recovered { cluster_id: plan.cluster_id, epoch: plan.epoch })
}

/// Applies the whole log of the old cluster and makes this node the only voter.
fn finish_old_cluster(dir: &DataDir, identity: &Identity, plan: &Plan) -> Result<(), RecoveryError> {
    let (log, state) = keystead_storage::open(dir)?;
    let cluster_epoch = ClusterEpoch { cluster_id: plan.from_cluster, epoch: identity.epoch };
    let applied = state.applied().log_id.map_or(0, |id| id.index);
    after_applied(&log, applied, plan.last.1, |records| {
        let entries = records.into_iter().map(|record| entry_to_apply(cluster_epoch, record));
        state.apply(entries.collect::<Result<_, _>>()?)?;
        Ok(())
    })?;
    wait_for(|done| state.flush(done))?;
    let member = Member { node_id: identity.node_id.clone() };
    let only = BTreeSet::from([identity.raft_id]);
    let membership = RaftMembership::new(vec![only], BTreeMap::from([(identity.raft_id, member)]))
        .map_err(|e| damaged(&LogId::default(), e))?;
    let log_id = LogId { term: plan.term, node: 0, index: plan.last.1 + 1 };
    let payload = entry::encode_membership(&membership);
    if log.bounds().last.is_none_or(|last| last.index <= plan.last.1) {
        let vote = Vote { term: plan.term, node: identity.raft_id, committed: false };
        wait_for(|done| log.save_vote(vote, done))?;
        let record = LogEntry { log_id, payload: payload.clone() };
        wait_for(|done| log.append(vec![record], done))?;
    }
    if state.applied().log_id.is_none_or(|id| id.index < log_id.index) {
        state.apply(vec![ApplyEntry { log_id, op: ApplyOp::Membership(payload) }])?;
    }
    wait_for(|done| state.flush(done))?;
    wait_for(|done| log.purge(LogId { term: plan.last.0, node: 0, index: plan.last.1 }, done))?;
    Ok(())
}

/// Decides how to apply an entry of the old cluster. The node is sealed, so tags are not checked.
fn entry_to_apply(cluster_epoch: ClusterEpoch, record: LogEntry) -> Result<ApplyEntry, StorageError> {
    let LogEntry { log_id, payload } = record;
    let op = match entry::decode(&payload).map_err(|e| damaged(&log_id, e))? {
        Payload::Blank => ApplyOp::Blank,
        Payload::Membership(_) => ApplyOp::Membership(payload),
        Payload::Command { header, body, .. } if cluster_epoch.accepts(&header, &log_id) => {
            ApplyOp::Command(entry::to_command(&header, body))
        }
        Payload::Command { .. } => ApplyOp::NoOp,
    };
    Ok(ApplyEntry { log_id, op })
}

fn wait_for(start: impl FnOnce(keystead_storage::Done)) -> Result<(), StorageError> {
    let (sent, done) = mpsc::channel();
    start(Box::new(move |result| {
        // The receiver below outlives the callback.
        drop(sent.send(result));
    }));
    done.recv().unwrap_or_else(|_| Err(StorageError::Stopped { first: "a storage thread has ended".into() }))
}

/// Creates the identity in the new cluster.
/// Its CA is temporary, because the key of the real CA is encrypted. The first unsealed leader
/// creates the final CA.
fn new_identity(identity: &Identity, plan: &Plan) -> Result<Identity, RecoveryError> {
    let key = identity.key()?;
    let (node_id, raft_id) = (identity.node_id.clone(), identity.raft_id);
    let cluster_id = ClusterId(plan.cluster_id);
    let ca = ClusterCa::generate(cluster_id)?;
    let name = PeerName { cluster_id, node_id: node_id.clone(), raft_id };
    let cert = ca.sign_csr(&key.csr_der(&node_id, raft_id)?, &name)?;
    let ca_cert = ca.cert_der().to_vec();
    let (id, epoch) = (plan.cluster_id, plan.epoch);
    let mut renewed =
        Identity::new(id, epoch, node_id, raft_id, &key, cert, ca_cert, identity.max_entry_size);
    renewed.stand_in_ca = true;
    Ok(renewed)
}

#[cfg(test)]
mod tests {
    use keystead_storage::Txn;
    use keystead_tls::NodeKey;

    use super::*;
    use crate::log::entry::{EncodedBody, Header};

    fn membership(ids: &[u64]) -> Bytes {
        let nodes: BTreeMap<u64, Member> =
            ids.iter().map(|id| (*id, Member { node_id: format!("n{id}") })).collect();
        entry::encode_membership(&RaftMembership::new(vec![ids.iter().copied().collect()], nodes).unwrap())
    }

    /// A member of a cluster of three. Its log has five entries, of which two are applied.
    fn survivor(dir: &DataDir) {
        let key = NodeKey::generate().unwrap();
        Identity::new([7; 16], 4, "n1".into(), 1, &key, vec![1; 40], vec![2; 40], 1 << 20)
            .save(dir.path())
            .unwrap();
        let (log, state) = keystead_storage::open(dir).unwrap();
        let payload = |index| if index == 1 { membership(&[1, 2, 3]) } else { entry::encode_blank() };
        let id = |index| LogId { term: 2, node: 0, index };
        let records = (1..=5).map(|index| LogEntry { log_id: id(index), payload: payload(index) });
        wait_for(|done| log.save_vote(Vote { term: 3, node: 2, committed: true }, done)).unwrap();
        wait_for(|done| log.append(records.collect(), done)).unwrap();
        let ops = [ApplyOp::Membership(payload(1)), ApplyOp::Blank];
        let entries = (1..).zip(ops).map(|(index, op)| ApplyEntry { log_id: id(index), op });
        state.apply(entries.collect()).unwrap();
        wait_for(|done| state.flush(done)).unwrap();
    }

    fn check(dir: &DataDir, recovered: Recovered) {
        assert_eq!(recovered.epoch, 5);
        let identity = Identity::load(dir.path()).unwrap().unwrap();
        assert_eq!((identity.cluster_id, identity.epoch), (recovered.cluster_id, 5));
        assert!(identity.stand_in_ca && identity.raft_id == 1 && !is_pending(dir.path()));
        let held = inspect(dir, |_| ()).unwrap();
        assert_eq!((held.last, held.applied), ((4, 6), 6));
        let voters: Vec<_> = held.members.iter().map(|m| (m.raft_id, m.voter)).collect();
        assert_eq!(voters, [(1, true)]);
        let (log, _) = keystead_storage::open(dir).unwrap();
        assert_eq!(log.bounds().purged.map(|id| id.index), Some(5));
    }

    #[test]
    fn survivor_becomes_the_only_voter() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        survivor(&dir);
        let held = inspect(&dir, |_| ()).unwrap();
        assert_eq!((held.last, held.applied, held.members.len()), ((2, 5), 2, 3));
        let (recovered, note) = recover(&dir, RecoveryMode::Successor, false).unwrap();
        assert_ne!(recovered.cluster_id, [7; 16]);
        check(&dir, recovered);
        assert_eq!(finish(&dir).unwrap(), None);
        assert_eq!((note.last, note.revoke_tokens), ((2, 5), false));
        // A repetition can add the revocation, but not take it back.
        for revoke_tokens in [true, false] {
            let again = recover(&dir, RecoveryMode::Successor, revoke_tokens).unwrap();
            assert_eq!(again, (recovered, RecoveryNote { revoke_tokens: true, ..note }));
        }
    }

    #[test]
    fn recovery_readmits_a_removed_survivor() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        survivor(&dir);
        assert!(!inspect(&dir, |_| ()).unwrap().removed);
        let directory =
            Directory { cluster_id: [7; 16], epoch: 4, tombstones: vec![1], ..Directory::default() };
        let value = directory.encode(|_| Ok::<_, ()>([0; 32])).unwrap();
        let txn = Txn { writes: vec![Write::Put { key: Directory::key(), value }], ..Txn::default() };
        let header =
            Header { cluster_id: [7; 16], epoch: 4, term: 2, sequence: 1, cluster_time_ms: 1, key_term: 1 };
        let body = EncodedBody::new(&Body::Txn(txn));
        let payload = entry::encode_command(&header, &body, |_| Ok::<_, ()>([0; 32])).unwrap().0;
        let (log, state) = keystead_storage::open(&dir).unwrap();
        let log_id = LogId { term: 2, node: 0, index: 6 };
        wait_for(|done| log.append(vec![LogEntry { log_id, payload }], done)).unwrap();
        drop((log, state));
        assert!(inspect(&dir, |_| ()).unwrap().removed);
        recover(&dir, RecoveryMode::Successor, false).unwrap();
        assert!(!inspect(&dir, |_| ()).unwrap().removed);
    }

    #[test]
    fn interrupted_recovery_continues_at_every_step() {
        for step in 0..3 {
            let base = tempfile::tempdir().unwrap();
            let dir = DataDir::open(base.path()).unwrap();
            survivor(&dir);
            let plan = Plan { from_cluster: [7; 16], cluster_id: [8; 16], epoch: 5, last: (2, 5), term: 4 };
            write_file_durably(&Plan::path(dir.path()), &encode_file(&plan, FORMAT), 0o600).unwrap();
            let identity = identity_of(&dir).unwrap();
            if step > 0 {
                finish_old_cluster(&dir, &identity, &plan).unwrap();
            }
            if step > 1 {
                new_identity(&identity, &plan).unwrap().save(dir.path()).unwrap();
            }
            let recovered = finish(&dir).unwrap().expect("it was pending");
            assert_eq!(recovered.cluster_id, [8; 16], "step {step}");
            check(&dir, recovered);
        }
    }

    #[test]
    fn interrupted_recovery_ends_in_the_requested_mode() {
        for (mode, epoch) in [(RecoveryMode::Successor, 5), (RecoveryMode::Copy, 1)] {
            let base = tempfile::tempdir().unwrap();
            let dir = DataDir::open(base.path()).unwrap();
            survivor(&dir);
            let plan = Plan { from_cluster: [7; 16], cluster_id: [8; 16], epoch: 5, last: (2, 5), term: 4 };
            write_file_durably(&Plan::path(dir.path()), &encode_file(&plan, FORMAT), 0o600).unwrap();
            let (recovered, note) = recover(&dir, mode, false).unwrap();
            assert_eq!((recovered.epoch, note.last), (epoch, (2, 5)));
        }
    }

    #[test]
    fn directory_without_member_is_refused() {
        let base = tempfile::tempdir().unwrap();
        let dir = DataDir::open(base.path()).unwrap();
        assert!(matches!(recover(&dir, RecoveryMode::Successor, false), Err(RecoveryError::NoMember { .. })));
        survivor(&dir);
        std::fs::write(Plan::path(dir.path()), [1; 30]).unwrap();
        assert!(matches!(recover(&dir, RecoveryMode::Successor, false), Err(RecoveryError::Damaged { .. })));
    }
}
