//! Request deduplication: the newest applied requests and their responses, so that a repeated
//! request takes effect once.
//!
//! The number of requests and the bytes of their responses are bounded, but not their age: so every
//! node evicts the same requests at the same log entry. A running hash over all requests ever
//! applied is part of the state digest. The hash over the evicted ones is kept too, so that the
//! requests of a snapshot can be verified.

use std::collections::{HashMap, VecDeque};

use bincode::{Decode, Encode};
use bytes::{Buf, Bytes};
use foldhash::fast::RandomState;

use crate::error::StorageError;
use crate::ids::{RequestId, Version};
use crate::safety::Safety;

/// Maximum number of applied requests that are remembered for deduplication.
pub(crate) const MAX_REQUESTS: usize = 65_536;
/// Maximum total size of the remembered responses, in bytes.
pub(crate) const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;

/// A request that took effect, with its response for a retry of the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AppliedRequest {
    pub id: RequestId,
    pub version: Version,
    pub response: Bytes,
}

/// Bytes of an encoded request without its response.
const HEADER_BYTES: usize = 16 + Version::BYTES + 4;

impl AppliedRequest {
    /// Appends the encoded request to `out`: id, version, `u32` length and bytes of the response.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id.0);
        out.extend_from_slice(&self.version.to_bytes());
        let length = u32::try_from(self.response.len()).expect("responses are below 4 GiB");
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(&self.response);
    }

    /// Returns the size of the encoded request in bytes.
    pub(crate) fn encoded_bytes(&self) -> usize {
        HEADER_BYTES + self.response.len()
    }

    /// Decodes the first request in `bytes` and removes it there; `None` if it is incomplete.
    pub(crate) fn decode(bytes: &mut Bytes) -> Option<Self> {
        let length = u32::from_be_bytes(bytes.get(HEADER_BYTES - 4..HEADER_BYTES)?.try_into().ok()?) as usize;
        if bytes.len() < HEADER_BYTES + length {
            return None;
        }
        let mut id = [0; 16];
        bytes.copy_to_slice(&mut id);
        let version = Version { generation: bytes.get_u32(), index: bytes.get_u64() };
        bytes.advance(4);
        Some(Self { id: RequestId(id), version, response: bytes.split_to(length) })
    }
}

/// Position of the oldest remembered request, and the hash of all requests evicted before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(crate) struct DedupStart {
    /// Number of the oldest remembered request.
    pub first: u64,
    /// Running hash over all evicted requests.
    pub evicted_hash: [u8; 32],
    /// Log index of the newest evicted request; 0 if there is none.
    pub evicted_index: u64,
}

impl DedupStart {
    /// Upper limit for both numbers.
    ///
    /// Real ones never come close, and below it no sum of them overflows.
    const LIMIT: u64 = 1 << 62;

    /// Checks that the numbers are plausible, because they may come from a peer.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if they are impossible.
    pub(crate) fn check(self) -> Result<Self, StorageError> {
        if self.first < Self::LIMIT && self.evicted_index < Self::LIMIT {
            return Ok(self);
        }
        Err(StorageError::damaged("the start of the applied requests is invalid"))
    }
}

/// The newest applied requests by id, so that a retried request takes effect only once.
///
/// They are numbered in the order of the log.
#[derive(Clone, Default)]
pub(crate) struct RequestDedup {
    requests: VecDeque<AppliedRequest>,
    numbers: HashMap<RequestId, u64, RandomState>,
    response_bytes: usize,
    hash: [u8; 32],
    start: DedupStart,
}

impl RequestDedup {
    /// Creates an empty queue that continues after the evicted requests before `start`.
    pub(crate) fn starting_at(start: DedupStart) -> Self {
        Self { hash: start.evicted_hash, start, ..Self::default() }
    }

    /// Returns the applied request with this id, unless it was evicted.
    pub(crate) fn find(&self, id: RequestId) -> Option<&AppliedRequest> {
        if Safety::RequestDedup.is_off() {
            return None;
        }
        let number = self.numbers.get(&id)?;
        self.requests.get(usize::try_from(number - self.start.first).ok()?)
    }

    /// Adds an applied request and evicts the oldest ones beyond the limits. Returns its number.
    pub(crate) fn insert(&mut self, request: AppliedRequest) -> u64 {
        let number = self.next_number();
        self.hash = extend_hash(&self.hash, &request);
        self.response_bytes += request.response.len();
        self.numbers.insert(request.id, number);
        self.requests.push_back(request);
        while self.requests.len() > MAX_REQUESTS || self.response_bytes > MAX_RESPONSE_BYTES {
            self.evict_oldest();
        }
        number
    }

    fn evict_oldest(&mut self) {
        let oldest = self.requests.pop_front().expect("it is over a limit, so it is not empty");
        self.response_bytes -= oldest.response.len();
        // An id is only added twice by a test that switches the lookup off.
        if self.numbers.get(&oldest.id) == Some(&self.start.first) {
            self.numbers.remove(&oldest.id);
        }
        self.start.evicted_hash = extend_hash(&self.start.evicted_hash, &oldest);
        self.start.evicted_index = oldest.version.index;
        self.start.first += 1;
    }

    /// Returns the log index of the oldest remembered request; 0 if none was ever evicted.
    pub(crate) fn oldest_index(&self) -> u64 {
        match self.requests.front() {
            _ if self.start.first == 0 => 0,
            Some(oldest) => oldest.version.index,
            None => self.start.evicted_index + 1,
        }
    }

    /// Returns the position of the oldest remembered request.
    pub(crate) fn start(&self) -> DedupStart {
        self.start
    }

    /// Returns the running hash over all requests ever applied.
    pub(crate) fn hash(&self) -> [u8; 32] {
        self.hash
    }

    /// Returns the number that the next applied request gets.
    pub(crate) fn next_number(&self) -> u64 {
        self.start.first + self.requests.len() as u64
    }

    /// Returns the remembered requests, oldest first.
    pub(crate) fn requests(&self) -> &VecDeque<AppliedRequest> {
        &self.requests
    }

    /// Checks loaded requests against the hash and the number that were stored with them.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if they differ.
    pub(crate) fn verify(&self, hash: &[u8; 32], next_number: u64) -> Result<(), StorageError> {
        if &self.hash == hash && self.next_number() == next_number {
            Ok(())
        } else {
            Err(StorageError::damaged("the applied requests in the state do not match their hash"))
        }
    }
}

fn extend_hash(hash: &[u8; 32], request: &AppliedRequest) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"keystead/v1/request\0");
    hasher.update(hash);
    hasher.update(&request.id.0);
    hasher.update(&request.version.to_bytes());
    hasher.update(&(request.response.len() as u64).to_be_bytes());
    hasher.update(&request.response);
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(n: u64, size: usize) -> AppliedRequest {
        let mut id = [1; 16];
        id[..8].copy_from_slice(&n.to_be_bytes());
        let version = Version { generation: 1, index: n };
        AppliedRequest { id: RequestId(id), version, response: vec![n as u8; size].into() }
    }

    #[test]
    fn the_oldest_requests_are_evicted_beyond_the_count() {
        let mut dedup = RequestDedup::default();
        for n in 1..=MAX_REQUESTS as u64 {
            dedup.insert(request(n, 0));
        }
        assert_eq!(dedup.oldest_index(), 0);
        assert!(dedup.find(request(1, 0).id).is_some());
        dedup.insert(request(MAX_REQUESTS as u64 + 1, 0));
        assert_eq!(dedup.oldest_index(), 2);
        assert!(dedup.find(request(1, 0).id).is_none());
        assert_eq!(dedup.find(request(2, 0).id), Some(&request(2, 0)));
    }

    #[test]
    fn the_oldest_requests_are_evicted_beyond_the_bytes() {
        let mut dedup = RequestDedup::default();
        for n in 1..=17 {
            dedup.insert(request(n, 1 << 20));
        }
        assert_eq!((dedup.requests().len(), dedup.oldest_index()), (16, 2));
    }

    #[test]
    fn requests_loaded_from_their_start_have_the_same_hash() {
        let mut dedup = RequestDedup::default();
        for n in 1..=20 {
            dedup.insert(request(n, 1 << 20));
        }
        let mut loaded = RequestDedup::starting_at(dedup.start());
        for request in dedup.requests() {
            loaded.insert(request.clone());
        }
        loaded.verify(&dedup.hash(), dedup.next_number()).expect("the same");
        loaded.insert(request(99, 1));
        assert!(loaded.verify(&dedup.hash(), dedup.next_number()).is_err());
    }

    #[test]
    fn an_incomplete_request_is_not_decoded() {
        let mut bytes = Vec::new();
        request(7, 30).encode(&mut bytes);
        assert_eq!(bytes.len(), request(7, 30).encoded_bytes());
        for cut in 0..bytes.len() {
            assert_eq!(AppliedRequest::decode(&mut Bytes::copy_from_slice(&bytes[..cut])), None);
        }
        assert_eq!(AppliedRequest::decode(&mut Bytes::from(bytes)), Some(request(7, 30)));
    }
}
