//! Cache of one decoded record that every request depends on, such as the mount table.

use std::sync::Arc;

use keystead_storage::{RecordKey, Version};
use parking_lot::Mutex;

use super::{Transaction, record_key};
use crate::{
    barrier::{Barrier, MountId},
    logical::{ApiError, record::Record},
};

/// Cache of one decoded record of the vault, given by its path below [`MountId::VAULT`].
pub struct RecordCache<T> {
    path: &'static [&'static str],
    inner: Mutex<CacheState<T>>,
}

struct CacheState<T> {
    /// Number of invalidations. A record that was read before one must not be cached after it.
    epoch: u64,
    entry: Option<Cached<T>>,
}

struct Cached<T> {
    key: RecordKey,
    version: Option<Version>,
    /// `None` if there is no record.
    value: Option<Arc<T>>,
}

impl<T: Record> RecordCache<T> {
    /// Creates an empty cache for the record at `path`.
    pub fn new(path: &'static [&'static str]) -> Self {
        Self { path, inner: Mutex::new(CacheState { epoch: 0, entry: None }) }
    }

    /// Returns the cached record, or reads it. The commit of `txn` fails if the record changes.
    /// The record is at least as new as the applied index at the start of `txn`.
    ///
    /// Create the record even if it is empty: for an absent record, every request has to read the
    /// state again when it ends.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn get(&self, barrier: &Barrier, txn: &mut Transaction) -> Result<Option<Arc<T>>, ApiError> {
        self.versioned(barrier, txn).map(|(value, _)| value)
    }

    /// Returns the record and its committed version, from the cache or the state.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn versioned(
        &self,
        barrier: &Barrier,
        txn: &mut Transaction,
    ) -> Result<(Option<Arc<T>>, Option<Version>), ApiError> {
        let epoch = {
            let state = self.inner.lock();
            if let Some(cached) = &state.entry {
                let found = (cached.value.clone(), cached.version);
                txn.depend_on(cached.key.clone(), cached.version);
                return Ok(found);
            }
            state.epoch
        };
        let found = txn.get_versioned(MountId::VAULT, self.path, T::KIND)?;
        let (value, version) = match found {
            // The transaction has written it, so other requests must not see it yet.
            Some((bytes, None)) => return Ok((Some(Arc::new(T::from_bytes(&bytes)?)), None)),
            Some((bytes, version)) => (Some(Arc::new(T::from_bytes(&bytes)?)), version),
            None => (None, None),
        };
        let key = record_key(barrier, MountId::VAULT, self.path)?;
        let mut state = self.inner.lock();
        if state.epoch == epoch {
            state.entry = Some(Cached { key, version, value: value.clone() });
        }
        Ok((value, version))
    }

    /// The cached record. `None` if nothing is cached, `Some(None)` if the record does not exist.
    /// It is returned without a read of the state, and no transaction depends on it. So use it only
    /// for checks before a request runs.
    pub fn cached(&self) -> Option<Option<Arc<T>>> {
        self.inner.lock().entry.as_ref().map(|cached| cached.value.clone())
    }

    /// Empties the cache if `changed` contains its record.
    /// Call this before the applied index includes the change.
    pub fn invalidate(&self, changed: &[RecordKey]) {
        let mut state = self.inner.lock();
        // Without an entry the key is unknown, because its path is sealed. A reader may be about to
        // cache the record.
        let hit = state.entry.as_ref().is_none_or(|cached| changed.contains(&cached.key));
        if hit {
            state.epoch += 1;
            state.entry = None;
        }
    }

    /// Empties the cache, because the vault was sealed or a snapshot replaced the state.
    pub fn clear(&self) {
        let mut state = self.inner.lock();
        state.epoch += 1;
        state.entry = None;
    }
}
