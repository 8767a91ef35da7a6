//! A cache of decrypted token records.

use std::sync::Arc;

use keystead_storage::{Cache, RecordKey, Version};

use super::{TokenHash, TokenRecord};

/// Maximum memory for cached records.
const MAX_BYTES: usize = 24 << 20;
/// Estimated memory for an entry in addition to the encoded record.
const OVERHEAD_BYTES: usize = 900;

/// Cache of decrypted token records by the keyed hash of the token.
/// A hit saves encrypting the path and decrypting the value. The caller must check that the record
/// still has the cached version.
pub struct TokenCache(Cache<TokenHash, CachedToken>);

/// A decrypted token record with its storage key and version.
#[derive(Clone)]
pub(crate) struct CachedToken {
    /// Storage key of the record.
    pub key: Arc<RecordKey>,
    /// Version of the stored record that was decrypted.
    pub version: Version,
    /// The properties of the token.
    pub token: Arc<TokenRecord>,
}

impl Default for TokenCache {
    fn default() -> Self {
        Self(Cache::new(MAX_BYTES))
    }
}

impl TokenCache {
    /// Returns the cached record of the token with this hash.
    pub(crate) fn get(&self, hash: &TokenHash) -> Option<CachedToken> {
        self.0.get(hash)
    }

    /// Adds a record. `encoded_bytes` is the length of its encoding.
    pub(crate) fn put(&self, hash: TokenHash, token: CachedToken, encoded_bytes: usize) {
        // The decoded record takes about as much as the encoded one.
        self.0.insert(hash, token, 2 * (OVERHEAD_BYTES + encoded_bytes));
    }
}
