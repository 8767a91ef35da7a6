//! Cache of values that are expensive to build from their records, such as parsed keys.

use std::{any::Any, collections::HashMap, sync::Arc};

use keystead_storage::{Cache, RecordKey, Version};
use parking_lot::Mutex;

use super::{MountTable, Transaction, record_key};
use crate::{
    barrier::MountId,
    logical::{ApiError, record::Record},
};

/// Maximum memory for cached values.
const MAX_BYTES: usize = 32 << 20;
/// Estimated memory for an entry in addition to its value.
const OVERHEAD_BYTES: usize = 512;

/// A value that is built from one record and can be cached. It must wipe its secrets on drop.
pub trait Cacheable: Sized + Send + Sync + 'static {
    /// The record that it is built from.
    type Stored: Record;

    /// Builds the value. The result must depend only on `stored`.
    fn parse(stored: Self::Stored) -> Result<Self, ApiError>;

    /// Estimated memory of the value in bytes, from the length of its encoded record.
    fn memory_bytes(&self, stored_bytes: usize) -> usize {
        size_of::<Self>() + 2 * stored_bytes
    }
}

/// Cache of [`Cacheable`] values, bounded in memory. An entry is valid for one version of its record.
///
/// Versions never repeat, not even after a restore, so a value is never stale.
pub struct ParsedCache {
    values: Cache<RecordKey, Entry>,
    /// The values of [`keep`](Self::keep), which are never evicted.
    kept: Mutex<HashMap<(MountId, RecordKey), Entry>>,
}

type Entry = (Version, Arc<dyn Any + Send + Sync>);

impl Default for ParsedCache {
    fn default() -> Self {
        Self { values: Cache::new(MAX_BYTES), kept: Mutex::default() }
    }
}

impl ParsedCache {
    /// Returns the value of a record as `txn` sees it. The commit fails if the record changes.
    pub fn get<T: Cacheable>(
        &self,
        mount: MountId,
        path: &[&str],
        txn: &mut Transaction,
    ) -> Result<Option<Arc<T>>, ApiError> {
        let key = record_key(txn.barrier(), mount, path)?;
        if let Some((version, value)) = self.values.get(&key)
            && !txn.has_written(&key)
            && txn.version(&key)? == Some(version)
            && let Ok(value) = value.downcast()
        {
            return Ok(Some(value));
        }
        let Some((bytes, version)) = txn.get_versioned(mount, path, T::Stored::KIND)? else {
            return Ok(None);
        };
        let value = Arc::new(T::parse(T::Stored::from_bytes(&bytes)?)?);
        // A write of this transaction has no version yet, and other requests must not see it.
        if let Some(version) = version {
            let memory_bytes = OVERHEAD_BYTES + key.as_bytes().len() + value.memory_bytes(bytes.len());
            self.values.insert(key, (version, value.clone()), memory_bytes);
        }
        Ok(Some(value))
    }

    /// Like [`get`](Self::get), but all callers share one value, until [`drop_unused`](Self::drop_unused).
    pub fn keep<T: Cacheable>(
        &self,
        mount: MountId,
        path: &[&str],
        txn: &mut Transaction,
    ) -> Result<Option<Arc<T>>, ApiError> {
        let key = (mount, record_key(txn.barrier(), mount, path)?);
        let Some((bytes, version)) = txn.get_versioned(mount, path, T::Stored::KIND)? else {
            return Ok(None);
        };
        let mut kept = self.kept.lock();
        let known = kept.get(&key).filter(|(known, _)| Some(*known) == version);
        if let Some(value) = known.and_then(|(_, value)| Arc::clone(value).downcast().ok()) {
            return Ok(Some(value));
        }
        let value = Arc::new(T::parse(T::Stored::from_bytes(&bytes)?)?);
        if let Some(version) = version {
            kept.insert(key, (version, value.clone()));
        }
        Ok(Some(value))
    }

    /// Whether there is a value of [`keep`](Self::keep).
    pub fn keeps_any(&self) -> bool {
        !self.kept.lock().is_empty()
    }

    /// Drops the kept values whose record has changed, or whose mount is not enabled.
    pub fn drop_unused(&self, table: &MountTable, txn: &mut Transaction) {
        self.kept.lock().retain(|(mount, key), (version, _)| {
            table.mounts.iter().any(|enabled| enabled.id == *mount) && txn.version(key) == Ok(Some(*version))
        });
    }

    /// Drops the values of changed records, so that deleted secrets do not stay in memory.
    pub fn invalidate(&self, changed: &[RecordKey]) {
        changed.iter().for_each(|key| self.values.remove(key));
    }

    /// Drops all values.
    pub fn clear(&self) {
        self.values.clear();
        self.kept.lock().clear();
    }
}
