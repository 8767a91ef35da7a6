//! Binary format of Raft messages.
//!
//! openraft adds fields between releases, which positional codecs cannot skip. So its types are not
//! serialized. Each message is encoded here, field by field.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use crate::{
    codec::{DecodeError, Reader, put_prefixed},
    log::store::{entry_of, payload_of},
    types::{RaftLogId, RaftVote, TypeConfig, from_storage, to_storage, vote_from_storage, vote_to_storage},
};

fn put_vote(out: &mut BytesMut, vote: &RaftVote) {
    let vote = vote_to_storage(vote);
    out.put_u64(vote.term);
    out.put_u64(vote.node);
    out.put_u8(u8::from(vote.committed));
}

fn read_vote(reader: &mut Reader) -> Result<RaftVote, DecodeError> {
    let (term, node) = (reader.term_or_index()?, reader.u64()?);
    let committed = reader.bool()?;
    Ok(vote_from_storage(&keystead_storage::Vote { term, node, committed }))
}

fn put_log_id(out: &mut BytesMut, id: Option<&RaftLogId>) {
    match id {
        None => out.put_u8(0),
        Some(id) => {
            let id = to_storage(id);
            out.put_u8(1);
            out.put_u64(id.term);
            out.put_u64(id.index);
        }
    }
}

fn read_log_id(reader: &mut Reader) -> Result<Option<RaftLogId>, DecodeError> {
    if !reader.bool()? {
        return Ok(None);
    }
    let (term, index) = (reader.term_or_index()?, reader.term_or_index()?);
    Ok(Some(from_storage(&keystead_storage::LogId { term, node: 0, index })))
}

/// Encodes an AppendEntries request.
pub(crate) fn encode_append(request: &AppendEntriesRequest<TypeConfig>) -> Bytes {
    let payloads: Vec<Bytes> = request.entries.iter().map(payload_of).collect();
    let size: usize = payloads.iter().map(|p| p.len() + 20).sum();
    let mut out = BytesMut::with_capacity(size + 64);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.prev_log_id.as_ref());
    put_log_id(&mut out, request.leader_commit.as_ref());
    out.put_u32(request.entries.len() as u32);
    for (entry, payload) in request.entries.iter().zip(&payloads) {
        let id = to_storage(&entry.log_id);
        out.put_u64(id.term);
        out.put_u64(id.index);
        put_prefixed(&mut out, payload);
    }
    out.freeze()
}

/// Decodes an AppendEntries request. Its entries must have consecutive indexes.
/// openraft relies on that. Payloads are slices of the message.
pub(crate) fn decode_append(bytes: Bytes) -> Result<AppendEntriesRequest<TypeConfig>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let vote = read_vote(&mut reader)?;
    let prev_log_id = read_log_id(&mut reader)?;
    let leader_commit = read_log_id(&mut reader)?;
    let first = prev_log_id.map_or(0, |id| id.index + 1);
    let mut entries = Vec::new();
    for n in 0..reader.u32()? {
        let (term, index) = (reader.term_or_index()?, reader.term_or_index()?);
        if index != first + u64::from(n) {
            return Err(DecodeError::Invalid("order of entries"));
        }
        let id = from_storage(&keystead_storage::LogId { term, node: 0, index });
        entries.push(entry_of(id, &reader.prefixed_bytes()?).map_err(|_| DecodeError::Invalid("entry"))?);
    }
    reader.finish()?;
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Encodes a heartbeat from an encoded AppendEntries request and the leader's last index.
pub(crate) fn encode_heartbeat(append: &[u8], last_index: u64) -> Bytes {
    [&last_index.to_be_bytes(), append].concat().into()
}

/// Decodes a heartbeat: an AppendEntries request and the leader's last index.
pub(crate) fn decode_heartbeat(bytes: Bytes) -> Result<(AppendEntriesRequest<TypeConfig>, u64), DecodeError> {
    let mut reader = Reader::new(bytes);
    let last_index = reader.term_or_index()?;
    Ok((decode_append(reader.bytes(reader.remaining())?)?, last_index))
}

/// Encodes the answer to an AppendEntries request.
pub(crate) fn encode_append_result(result: &StreamAppendResult<TypeConfig>) -> Bytes {
    let mut out = BytesMut::new();
    match result {
        Ok(matched) => {
            out.put_u8(0);
            put_log_id(&mut out, matched.as_ref());
        }
        Err(StreamAppendError::Conflict(id)) => {
            out.put_u8(1);
            put_log_id(&mut out, Some(id));
        }
        Err(StreamAppendError::HigherVote(vote)) => {
            out.put_u8(2);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

/// Decodes the answer to an AppendEntries request.
pub(crate) fn decode_append_result(bytes: Bytes) -> Result<StreamAppendResult<TypeConfig>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let result = match reader.u8()? {
        0 => Ok(read_log_id(&mut reader)?),
        1 => Err(StreamAppendError::Conflict(
            read_log_id(&mut reader)?.ok_or(DecodeError::Invalid("conflict"))?,
        )),
        2 => Err(StreamAppendError::HigherVote(read_vote(&mut reader)?)),
        _ => return Err(DecodeError::Invalid("append result")),
    };
    reader.finish()?;
    Ok(result)
}

/// Encodes a RequestVote or Pre-Vote request.
pub(crate) fn encode_vote_request(request: &VoteRequest<TypeConfig>) -> Bytes {
    let mut out = BytesMut::new();
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer));
    out.freeze()
}

/// Decodes a RequestVote or Pre-Vote request.
pub(crate) fn decode_vote_request(bytes: Bytes) -> Result<VoteRequest<TypeConfig>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let mut request = VoteRequest::new(read_vote(&mut reader)?, read_log_id(&mut reader)?);
    request.leadership_transfer = reader.bool()?;
    reader.finish()?;
    Ok(request)
}

/// Encodes the answer to a RequestVote or Pre-Vote request.
pub(crate) fn encode_vote_response(response: &VoteResponse<TypeConfig>) -> Bytes {
    let mut out = BytesMut::new();
    put_vote(&mut out, &response.vote);
    put_log_id(&mut out, response.last_log_id.as_ref());
    out.put_u8(u8::from(response.vote_granted));
    out.freeze()
}

/// Decodes the answer to a RequestVote or Pre-Vote request.
pub(crate) fn decode_vote_response(bytes: Bytes) -> Result<VoteResponse<TypeConfig>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let (vote, last) = (read_vote(&mut reader)?, read_log_id(&mut reader)?);
    let granted = reader.bool()?;
    reader.finish()?;
    Ok(VoteResponse::new(vote, last, granted))
}

/// Encodes a leadership transfer request (TimeoutNow in the Raft dissertation).
pub(crate) fn encode_transfer(request: &TransferLeaderRequest<TypeConfig>) -> Bytes {
    let mut out = BytesMut::new();
    put_vote(&mut out, request.from_leader());
    out.put_u64(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id());
    out.freeze()
}

/// Decodes a leadership transfer request (TimeoutNow in the Raft dissertation).
pub(crate) fn decode_transfer(bytes: Bytes) -> Result<TransferLeaderRequest<TypeConfig>, DecodeError> {
    let mut reader = Reader::new(bytes);
    let (vote, to) = (read_vote(&mut reader)?, reader.u64()?);
    let last = read_log_id(&mut reader)?;
    reader.finish()?;
    Ok(TransferLeaderRequest::new(vote, to, last))
}

/// Encodes the first message of a snapshot transfer: the sender's vote and the manifest.
pub(crate) fn encode_snapshot_begin(vote: &RaftVote, manifest: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    put_vote(&mut out, vote);
    put_prefixed(&mut out, manifest);
    out.freeze()
}

/// Decodes the first message of a snapshot transfer: the sender's vote and the manifest.
pub(crate) fn decode_snapshot_begin(bytes: Bytes) -> Result<(RaftVote, Bytes), DecodeError> {
    let mut reader = Reader::new(bytes);
    let out = (read_vote(&mut reader)?, reader.prefixed_bytes()?);
    reader.finish()?;
    Ok(out)
}

/// Encodes a Raft vote: term, node and whether a quorum granted it.
pub(crate) fn encode_vote(vote: &RaftVote) -> Bytes {
    let mut out = BytesMut::new();
    put_vote(&mut out, vote);
    out.freeze()
}

/// Decodes a Raft vote: term, node and whether a quorum granted it.
pub(crate) fn decode_vote(bytes: Bytes) -> Result<RaftVote, DecodeError> {
    let mut reader = Reader::new(bytes);
    let vote = read_vote(&mut reader)?;
    reader.finish()?;
    Ok(vote)
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::types::{Proposal, RaftEntry};

    fn id(term: u64, index: u64) -> RaftLogId {
        from_storage(&keystead_storage::LogId { term, node: 0, index })
    }

    fn append() -> AppendEntriesRequest<TypeConfig> {
        let payload = Bytes::from_static(&[1, 1, 2, 3]);
        AppendEntriesRequest {
            vote: RaftVote::new_committed(3, 9),
            prev_log_id: Some(id(2, 6)),
            entries: vec![RaftEntry::new_normal(id(3, 7), Proposal(payload)), RaftEntry::new_blank(id(3, 8))],
            leader_commit: None,
        }
    }

    #[test]
    fn append_request_round_trips() {
        let got = decode_append(encode_append(&append())).unwrap();
        assert_eq!(format!("{got:?}"), format!("{:?}", append()));
    }

    #[test]
    fn entries_out_of_order_are_refused() {
        let mut request = append();
        request.entries.swap(0, 1);
        assert!(decode_append(encode_append(&request)).is_err());
    }

    #[test]
    fn truncated_messages_are_refused() {
        let bytes = encode_append(&append());
        for len in 0..bytes.len() {
            assert!(decode_append(bytes.slice(..len)).is_err(), "{len} bytes were accepted");
        }
        let bytes = encode_vote_request(&VoteRequest::new(RaftVote::new(1, 2), Some(id(1, 1))));
        for len in 0..bytes.len() {
            assert!(decode_vote_request(bytes.slice(..len)).is_err(), "{len} bytes were accepted");
        }
    }

    #[test]
    fn counts_that_could_overflow_are_refused() {
        for (term, index) in [(u64::MAX, 1), (1, u64::MAX), (crate::codec::TERM_AND_INDEX_LIMIT, 1)] {
            let request = VoteRequest::new(RaftVote::new(1, 2), Some(id(term, index)));
            assert!(decode_vote_request(encode_vote_request(&request)).is_err(), "{term} {index}");
            assert!(term == 1 || decode_vote(encode_vote(&RaftVote::new(term, 2))).is_err(), "{term}");
        }
    }

    #[test]
    fn append_results_round_trip() {
        for result in [
            Ok(None),
            Ok(Some(id(1, 2))),
            Err(StreamAppendError::Conflict(id(3, 4))),
            Err(StreamAppendError::HigherVote(RaftVote::new(5, 6))),
        ] {
            assert_eq!(decode_append_result(encode_append_result(&result)).unwrap(), result);
        }
    }
}
