//! Keys and caches that exist only while this node is unsealed.

use std::sync::Arc;

use super::{TokenCache, TokenKey};
use crate::{
    barrier::{Barrier, VaultId},
    quota::LeaseCounter,
    state::ParsedCache,
};

/// Keys and caches that exist only while this node is unsealed.
///
/// Requests hold it by `Arc`.
/// The keys are zeroized when the node is sealed and its last request has ended.
pub struct Unsealed {
    /// Encrypts and decrypts record values and paths.
    pub barrier: Arc<Barrier>,
    /// Id of the vault's data, created by `sys/init`.
    pub vault_id: VaultId,
    /// The id of the cluster, a UUID as text.
    pub cluster_id: String,
    /// The name of the cluster in the configuration.
    pub cluster_name: String,
    /// The key for the hashes of tokens.
    pub token_key: TokenKey,
    /// Cache of the records of recently used tokens.
    pub tokens: TokenCache,
    /// Cache of the values that engines build from their records, such as parsed keys.
    pub parsed: ParsedCache,
    /// Enforces the lease count quotas for new tokens.
    pub leases: LeaseCounter,
}
