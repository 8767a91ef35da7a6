//! Protection against replays (RFC 8555, section 6.5).
//!
//! A nonce has the minute in which it expires, a random id, and a keyed hash of both. So every node
//! creates nonces without a write. Only a nonce that was used has a record, in the folder of its minute.

use subtle::ConstantTimeEq;

use super::{
    ACME,
    directory::Directory,
    jws,
    limits::Mark,
    problem::{Error, Kind},
    request::Reply,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HttpResponse},
    secret::random_array,
};

const LIFETIME_MINUTES: u64 = 15;
/// Maximum number of records in the folder of one minute.
const MAX_PER_MINUTE: u64 = 100_000;
/// Number of records that one step of the garbage collection deletes.
const BATCH: usize = 200;
const USED: &str = "nonce";

/// A nonce of this mount.
pub(super) struct Nonce {
    last_minute: u64,
    id: [u8; 16],
}

impl Nonce {
    /// Returns the text of a new nonce.
    pub fn create(request: &EngineRequest<'_>, view: &MountView) -> String {
        jws::encode(Self { last_minute: minute(view) + LIFETIME_MINUTES, id: random_array() }.signed(request))
    }

    /// Checks that this mount has created a nonce, and that it is neither expired nor used.
    pub fn check(text: &str, request: &EngineRequest<'_>, view: &mut MountView) -> Result<Self, Error> {
        let Some(valid) = Self::parse(text, request).filter(|valid| valid.last_minute >= minute(view)) else {
            return Kind::BadNonce.fail("the nonce is invalid or has expired");
        };
        let (folder, name) = valid.names();
        if view.get::<Mark>(&[ACME, USED, &folder, &name])?.is_some() {
            return Kind::BadNonce.fail("the nonce was used before");
        }
        if view.count(&[ACME, USED, &folder])? >= MAX_PER_MINUTE {
            return Kind::RateLimited.fail("this mount gets too many requests; try again in a minute");
        }
        Ok(valid)
    }

    /// Records that the nonce was used.
    pub fn spend(&self, view: &mut MountView) -> Result<(), ApiError> {
        let (folder, name) = self.names();
        view.put(&[ACME, USED, &folder, &name], &Mark)
    }

    fn parse(text: &str, request: &EngineRequest<'_>) -> Option<Self> {
        let bytes = jws::decode(text).ok()?;
        let (last_minute, rest) = bytes.split_first_chunk()?;
        let parsed = Self { last_minute: u64::from_be_bytes(*last_minute), id: *rest.first_chunk()? };
        bool::from(parsed.signed(request).ct_eq(&bytes)).then_some(parsed)
    }

    fn signed(&self, request: &EngineRequest<'_>) -> Vec<u8> {
        let content = [&self.last_minute.to_be_bytes()[..], &self.id].concat();
        // A recovery may lose the records of used nonces. It changes the id of the cluster.
        let text = hex::encode(&content) + request.cluster_id();
        let hash = request.secret_hash("acme-nonce", &text).expect("it is as short as a token");
        [&content, &hash[..18]].concat()
    }

    fn names(&self) -> (String, String) {
        (self.last_minute.to_string(), hex::encode(self.id))
    }
}

/// Handles `new-nonce`. The nonce is in a header, as in each response.
pub(super) fn read(directory: &Directory<'_>, _: &mut MountView) -> Reply {
    Ok(HttpResponse::empty(if directory.request.is_head() { 200 } else { 204 }))
}

/// Deletes some records of expired nonces. Returns true if there may be more.
pub fn collect_garbage(view: &mut MountView) -> Result<bool, ApiError> {
    // The further minute is for a request that has checked the time, but not yet the record.
    let is_over = |name: &String| name.parse().is_ok_and(|last: u64| last + 1 < minute(view));
    let folders = view.some_names(&[ACME, USED], BATCH)?;
    let Some(folder) = folders.into_iter().map(|entry| entry.name).find(is_over) else { return Ok(false) };
    for entry in view.some_names(&[ACME, USED, &folder], BATCH)? {
        view.delete(&[ACME, USED, &folder, &entry.name])?;
    }
    Ok(true)
}

fn minute(view: &MountView) -> u64 {
    view.now_ms() / 60_000
}
