//! Cache of values that are expensive to build from their records, such as parsed keys.

use std::{any::Any, sync::Arc};

use keystead_storage::{Cache, RecordKey, Version};

use super::{Transaction, record_key};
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
pub struct ParsedCache(Cache<RecordKey, (Version, Arc<dyn Any + Send + Sync>)>);

impl Default for ParsedCache {
    fn default() -> Self {
        Self(Cache::new(MAX_BYTES))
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
        if let Some((version, value)) = self.0.get(&key)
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
            self.0.insert(key, (version, value.clone()), memory_bytes);
        }
        Ok(Some(value))
    }

    /// Drops the values of changed records, so that deleted secrets do not stay in memory.
    pub fn invalidate(&self, changed: &[RecordKey]) {
        changed.iter().for_each(|key| self.0.remove(key));
    }

    /// Drops all values.
    pub fn clear(&self) {
        self.0.clear();
    }
}
