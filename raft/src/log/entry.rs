//! Binary format of log entries. The first byte is the kind:
//!
//! | kind | content |
//! |---|---|
//! | 0 blank | nothing; openraft writes one at the start of each term |
//! | 1 command | `format[1] cluster_id[16] epoch[8] term[8] sequence[8] cluster_time_ms[8] key_term[4] body_kind[1] body tag[32]` |
//! | 2 membership | `format[1]`, then the configurations and nodes, length-prefixed |
//!
//! Integers are big-endian. The tag is keyed BLAKE3 with the log key `K_log` over all bytes before
//! it. Unsealed nodes check it. Every node checks cluster id, epoch, term and sequence. An entry
//! that was restored from an old disk has the wrong term or an old sequence number, and is a no-op.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use keystead_storage::{
    Check, CheckpointMark, Command, FolderKey, RecordKey, RequestId, RestoreCommit, Txn, Version, Write,
};

use crate::{
    codec::{DecodeError, Reader, put_prefixed},
    types::{Member, Proposal, RaftMembership},
};

const KIND_BLANK: u8 = 0;
const KIND_COMMAND: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;
const COMMAND_FORMAT: u8 = 3;
const MEMBERSHIP_FORMAT: u8 = 2;
const BODY_TXN: u8 = 1;
const BODY_CHECKPOINT: u8 = 2;
/// Length of the authentication tag of a log entry, in bytes.
pub(crate) const TAG_LEN: usize = 32;
/// Size of an encoded command without its body, in bytes.
pub(crate) const COMMAND_OVERHEAD: usize = 1 + 1 + 16 + 8 * 4 + 4 + 1 + TAG_LEN;

/// Header of a command in the Raft log. It makes a replayed command ineffective.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Epoch of the cluster. Commands of an older epoch are no-ops.
    pub epoch: u64,
    /// Raft term of the leader that proposed the command.
    pub term: u64,
    /// Sequence number, which increases within a term.
    pub sequence: u64,
    /// Cluster time in milliseconds since the Unix epoch.
    pub cluster_time_ms: u64,
    /// Term of the log key that computed the tag.
    pub key_term: u32,
}

/// What a command in the Raft log does: a transaction or a checkpoint.
#[derive(Debug, Clone)]
pub enum Body {
    /// A transaction on encrypted records.
    Txn(Txn),
    /// A digest checkpoint.
    Checkpoint(CheckpointMark),
}

/// A decoded entry of the Raft log.
#[derive(Debug)]
pub enum Payload {
    /// openraft's blank entry.
    Blank,
    /// A command.
    Command {
        /// Header.
        header: Header,
        /// Body.
        body: Body,
        /// The bytes that the tag covers.
        signed: Bytes,
        /// The tag.
        tag: [u8; TAG_LEN],
    },
    /// A change of Raft's membership.
    Membership(RaftMembership),
}

/// The encoded body of a command.
/// It is encoded before the command gets its sequence number.
pub(crate) struct EncodedBody {
    kind: u8,
    bytes: Bytes,
}

impl EncodedBody {
    /// Encodes the body of a command.
    pub(crate) fn new(body: &Body) -> Self {
        let mut out = BytesMut::with_capacity(body_capacity(body));
        let kind = match body {
            Body::Txn(txn) => {
                put_txn(&mut out, txn);
                BODY_TXN
            }
            Body::Checkpoint(mark) => {
                match mark.of {
                    Some((index, digest)) => {
                        out.put_u8(1);
                        out.put_u64(index);
                        out.put_slice(&digest);
                    }
                    None => out.put_u8(0),
                }
                BODY_CHECKPOINT
            }
        };
        Self { kind, bytes: out.freeze() }
    }

    /// Returns the size of the log entry that has this body, in bytes.
    pub(crate) fn entry_len(&self) -> usize {
        self.bytes.len() + COMMAND_OVERHEAD
    }
}

/// Encodes a command as a log entry. `sign` computes the tag over all bytes before it.
pub(crate) fn encode_command<E>(
    header: &Header,
    body: &EncodedBody,
    sign: impl FnOnce(&[u8]) -> Result<[u8; TAG_LEN], E>,
) -> Result<Proposal, E> {
    let mut out = BytesMut::with_capacity(body.entry_len());
    out.put_u8(KIND_COMMAND);
    out.put_u8(COMMAND_FORMAT);
    out.put_slice(&header.cluster_id);
    out.put_u64(header.epoch);
    out.put_u64(header.term);
    out.put_u64(header.sequence);
    out.put_u64(header.cluster_time_ms);
    out.put_u32(header.key_term);
    out.put_u8(body.kind);
    out.put_slice(&body.bytes);
    let tag = sign(&out)?;
    out.put_slice(&tag);
    Ok(Proposal(out.freeze()))
}

/// Encodes the blank entry that starts a term.
pub fn encode_blank() -> Bytes {
    Bytes::from_static(&[KIND_BLANK])
}

/// Encodes a change of Raft's membership as a log entry.
pub(crate) fn encode_membership(membership: &RaftMembership) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(KIND_MEMBERSHIP);
    out.put_u8(MEMBERSHIP_FORMAT);
    let configs = membership.get_joint_config();
    out.put_u32(configs.len() as u32);
    for config in configs {
        out.put_u32(config.len() as u32);
        for id in config {
            out.put_u64(*id);
        }
    }
    let nodes: Vec<_> = membership.nodes().collect();
    out.put_u32(nodes.len() as u32);
    for (id, node) in nodes {
        out.put_u64(*id);
        put_prefixed(&mut out, node.node_id.as_bytes());
    }
    out.freeze()
}

/// Decodes an entry of the Raft log.
pub fn decode(payload: &Bytes) -> Result<Payload, DecodeError> {
    let mut reader = Reader::new(payload.clone());
    match reader.u8()? {
        KIND_BLANK => reader.finish().map(|()| Payload::Blank),
        KIND_MEMBERSHIP => decode_membership(reader).map(Payload::Membership),
        KIND_COMMAND => decode_command(payload, reader),
        other => Err(DecodeError::Unknown("log entry kind", u64::from(other))),
    }
}

/// Returns whether an encoded log entry is a command, without decoding it.
pub fn is_command(payload: &[u8]) -> bool {
    payload.first() == Some(&KIND_COMMAND)
}

fn decode_command(payload: &Bytes, mut reader: Reader) -> Result<Payload, DecodeError> {
    match reader.u8()? {
        COMMAND_FORMAT => {}
        other => return Err(DecodeError::Unknown("log entry format", u64::from(other))),
    }
    let header = Header {
        cluster_id: reader.array()?,
        epoch: reader.u64()?,
        term: reader.u64()?,
        sequence: reader.u64()?,
        cluster_time_ms: reader.u64()?,
        key_term: reader.u32()?,
    };
    let kind = reader.u8()?;
    let body_len = reader.remaining().checked_sub(TAG_LEN).ok_or(DecodeError::Short)?;
    let mut body_reader = Reader::new(reader.bytes(body_len)?);
    let tag = reader.array()?;
    let body = match kind {
        BODY_TXN => Body::Txn(read_txn(&mut body_reader)?),
        BODY_CHECKPOINT => Body::Checkpoint(CheckpointMark {
            of: match body_reader.bool()? {
                false => None,
                true => Some((body_reader.u64()?, body_reader.array()?)),
            },
        }),
        other => return Err(DecodeError::Unknown("command body", u64::from(other))),
    };
    body_reader.finish()?;
    Ok(Payload::Command { header, body, signed: payload.slice(..payload.len() - TAG_LEN), tag })
}

fn decode_membership(mut reader: Reader) -> Result<RaftMembership, DecodeError> {
    match reader.u8()? {
        MEMBERSHIP_FORMAT => {}
        other => return Err(DecodeError::Unknown("membership format", u64::from(other))),
    }
    let mut configs = Vec::new();
    for _ in 0..reader.u32()? {
        let mut ids = BTreeSet::new();
        for _ in 0..reader.u32()? {
            ids.insert(reader.u64()?);
        }
        configs.push(ids);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..reader.u32()? {
        let id = reader.u64()?;
        nodes.insert(id, Member { node_id: reader.string()? });
    }
    reader.finish()?;
    RaftMembership::new(configs, nodes).map_err(|_| DecodeError::Invalid("membership"))
}

/// Converts a decoded command to the type that the storage crate applies.
pub fn to_command(header: &Header, body: Body) -> Command {
    let (txn, checkpoint) = match body {
        Body::Txn(txn) => (txn, None),
        Body::Checkpoint(mark) => (Txn::default(), Some(mark)),
    };
    Command {
        term: header.term,
        sequence: header.sequence,
        cluster_time_ms: header.cluster_time_ms,
        txn,
        checkpoint,
    }
}

/// Upper estimate of the encoded size. A growing buffer would copy the body several times.
fn body_capacity(body: &Body) -> usize {
    const FIELDS: usize = 32;
    let Body::Txn(txn) = body else { return 64 };
    let check = |check: &Check| match check {
        Check::Record { key, .. } => key.as_bytes().len() + FIELDS,
        Check::Children { folder, .. } => folder.as_bytes().len() + FIELDS,
    };
    let write = |write: &Write| match write {
        Write::Put { key, value } => key.as_bytes().len() + value.len() + FIELDS,
        Write::Delete { key } => key.as_bytes().len() + FIELDS,
    };
    let checks: usize = txn.checks.iter().map(check).sum();
    let writes: usize = txn.writes.iter().map(write).sum();
    checks + writes + txn.response.len() + 2 * FIELDS
}

fn put_txn(out: &mut BytesMut, txn: &Txn) {
    out.put_slice(&txn.request_id.0);
    out.put_u32(txn.checks.len() as u32);
    for check in &txn.checks {
        let (kind, key, version) = match check {
            Check::Record { key, version } => (0, key.as_bytes(), version),
            Check::Children { folder, version } => (1, folder.as_bytes(), version),
        };
        out.put_u8(kind);
        put_prefixed(out, key);
        match version {
            None => out.put_u8(0),
            Some(version) => {
                out.put_u8(1);
                out.put_u32(version.generation);
                out.put_u64(version.index);
            }
        }
    }
    out.put_u32(txn.writes.len() as u32);
    for write in &txn.writes {
        match write {
            Write::Put { key, value } => {
                out.put_u8(0);
                put_prefixed(out, key.as_bytes());
                put_prefixed(out, value);
            }
            Write::Delete { key } => {
                out.put_u8(1);
                put_prefixed(out, key.as_bytes());
            }
        }
    }
    put_prefixed(out, &txn.response);
    match &txn.restore_commit {
        None => out.put_u8(0),
        Some(commit) => {
            out.put_u8(1);
            put_restore_commit(out, commit);
        }
    }
}

fn put_restore_commit(out: &mut BytesMut, commit: &RestoreCommit) {
    let RestoreCommit { restore, chunks, records, digest, keep, intersect } = commit;
    out.put_slice(restore);
    out.put_u64(*chunks);
    out.put_u64(*records);
    out.put_slice(digest);
    out.put_u32(keep.len() as u32);
    keep.iter().for_each(|key| put_prefixed(out, key.as_bytes()));
    out.put_u32(intersect.len() as u32);
    intersect.iter().for_each(|folder| put_prefixed(out, folder.as_bytes()));
}

/// Initial capacity for `count` elements. The count is untrusted until the elements are read.
fn initial_capacity(count: u32) -> usize {
    count.min(16) as usize
}

fn read_txn(reader: &mut Reader) -> Result<Txn, DecodeError> {
    let request_id = RequestId(reader.array()?);
    let count = reader.u32()?;
    let mut checks = Vec::with_capacity(initial_capacity(count));
    for _ in 0..count {
        let kind = reader.u8()?;
        let key = reader.prefixed_bytes()?;
        let version = match reader.bool()? {
            false => None,
            true => Some(Version { generation: reader.u32()?, index: reader.u64()? }),
        };
        checks.push(match kind {
            0 => Check::Record { key: record_key(key)?, version },
            1 => Check::Children { folder: folder_key(key)?, version },
            other => return Err(DecodeError::Unknown("check", u64::from(other))),
        });
    }
    let count = reader.u32()?;
    let mut writes = Vec::with_capacity(initial_capacity(count));
    for _ in 0..count {
        writes.push(match reader.u8()? {
            0 => Write::Put { key: record_key(reader.prefixed_bytes()?)?, value: reader.prefixed_bytes()? },
            1 => Write::Delete { key: record_key(reader.prefixed_bytes()?)? },
            other => return Err(DecodeError::Unknown("write", u64::from(other))),
        });
    }
    let response = reader.prefixed_bytes()?;
    let restore_commit = match reader.bool()? {
        false => None,
        true => Some(Box::new(read_restore_commit(reader)?)),
    };
    Ok(Txn { request_id, checks, writes, response, restore_commit })
}

fn read_restore_commit(reader: &mut Reader) -> Result<RestoreCommit, DecodeError> {
    let mut commit = RestoreCommit {
        restore: reader.array()?,
        chunks: reader.u64()?,
        records: reader.u64()?,
        digest: reader.array()?,
        ..RestoreCommit::default()
    };
    for _ in 0..reader.u32()? {
        commit.keep.push(record_key(reader.prefixed_bytes()?)?);
    }
    for _ in 0..reader.u32()? {
        commit.intersect.push(folder_key(reader.prefixed_bytes()?)?);
    }
    Ok(commit)
}

fn folder_key(bytes: Bytes) -> Result<FolderKey, DecodeError> {
    FolderKey::parse(bytes).map_err(|_| DecodeError::Invalid("folder key"))
}

fn record_key(bytes: Bytes) -> Result<RecordKey, DecodeError> {
    RecordKey::parse(bytes).map_err(|_| DecodeError::Invalid("record key"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            cluster_id: [7; 16],
            epoch: 1,
            term: 3,
            sequence: 9,
            cluster_time_ms: 1_700_000_000_000,
            key_term: 1,
        }
    }

    fn sample_restore_commit() -> RestoreCommit {
        RestoreCommit {
            restore: [1; 16],
            chunks: 2,
            records: 3,
            digest: [4; 32],
            keep: vec![RecordKey::clear("directory").unwrap()],
            intersect: vec![FolderKey::root([6; 16])],
        }
    }

    fn sample_txn() -> Txn {
        let key = RecordKey::clear("directory").unwrap();
        Txn {
            request_id: RequestId([5; 16]),
            checks: vec![Check::Record {
                key: key.clone(),
                version: Some(Version { generation: 1, index: 4 }),
            }],
            writes: vec![
                Write::Put { key: key.clone(), value: Bytes::from_static(b"v") },
                Write::Delete { key },
            ],
            response: Bytes::from_static(b"r"),
            restore_commit: Some(Box::new(sample_restore_commit())),
        }
    }

    #[test]
    fn command_round_trips() {
        let body = EncodedBody::new(&Body::Txn(sample_txn()));
        let proposal =
            encode_command(&header(), &body, |signed| Ok::<_, ()>([signed.len() as u8; 32])).unwrap();
        assert_eq!(proposal.0.len(), body.entry_len());
        let Payload::Command { header: got, body: Body::Txn(txn), signed, tag } =
            decode(&proposal.0).unwrap()
        else {
            panic!("not a transaction");
        };
        assert_eq!(got, header());
        assert_eq!(tag, [signed.len() as u8; 32]);
        assert_eq!(txn.request_id.0, [5; 16]);
        assert_eq!(txn.writes.len(), 2);
        assert_eq!(txn.restore_commit.as_deref(), Some(&sample_restore_commit()));
        assert_eq!(txn.response, Bytes::from_static(b"r"));
    }

    #[test]
    fn truncated_command_is_refused() {
        let body = EncodedBody::new(&Body::Txn(sample_txn()));
        let proposal = encode_command(&header(), &body, |_| Ok::<_, ()>([0; 32])).unwrap();
        for len in 0..proposal.0.len() {
            assert!(decode(&proposal.0.slice(..len)).is_err(), "{len} bytes were accepted");
        }
    }

    #[test]
    fn false_count_is_refused_without_allocation() {
        let mut out = BytesMut::from(&[KIND_MEMBERSHIP, MEMBERSHIP_FORMAT][..]);
        out.put_u32(u32::MAX);
        assert!(decode(&out.freeze()).is_err());
    }

    #[test]
    fn joint_membership_round_trips() {
        let nodes: BTreeMap<_, _> = (1..4).map(|id| (id, Member { node_id: format!("n{id}") })).collect();
        let membership =
            RaftMembership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 3])], nodes).unwrap();
        let Payload::Membership(got) = decode(&encode_membership(&membership)).unwrap() else {
            panic!("not a membership");
        };
        assert_eq!(got, membership);
    }
}
