//! Snapshot archives of a whole vault, in the format that Vault's clients expect.
//!
//! An archive is a gzipped tar of `meta.json`, `state.bin`, `SHA256SUMS` and `SHA256SUMS.sealed`,
//! in that order. [`write`] creates one, [`read`] and [`inspect`] check one in constant memory.
//!
//! - `state.bin` is a Raft snapshot. It contains ciphertext only.
//! - The checksums detect damage. They do not detect a forgery, because anyone can compute them.
//! - [`SealedSums`] is a MAC over the checksums, with a key that is derived from the root key. It
//!   detects forgeries.
#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod contents;
mod read;
mod sealed_sums;
mod write;

use serde::{Deserialize, Serialize};

pub use contents::{Contents, KeyRecords, check_item};
pub use read::{Backup, BackupError, Inspection, inspect, read, read_meta, read_verified};
pub use sealed_sums::SealedSums;
pub use write::write;

const META: &str = "meta.json";
const STATE: &str = "state.bin";
const SUMS: &str = "SHA256SUMS";
const SEALED_SUMS: &str = "SHA256SUMS.sealed";

/// Version of the format of snapshot archives.
pub const FORMAT: u32 = 1;

/// Contents of `meta.json`: Vault's fields, and Keystead's own in `keystead`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Meta {
    /// Version of Vault's document format.
    pub version: u32,
    /// Unique name of the snapshot.
    #[serde(rename = "ID")]
    pub id: String,
    /// Raft index of the last entry in the snapshot.
    pub index: u64,
    /// Raft term of that entry.
    pub term: u64,
    /// Always `null`.
    pub peers: Option<()>,
    /// Members of the cluster when the snapshot was taken.
    pub configuration: Configuration,
    /// Raft index of the entry that set these members.
    pub configuration_index: u64,
    /// Size of `state.bin` in bytes.
    pub size: u64,
    /// Keystead's own fields.
    pub keystead: KeysteadMeta,
}

/// The members of a cluster, as in Vault's `meta.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Configuration {
    /// One entry per member.
    pub servers: Vec<Server>,
}

/// One member of a cluster, as in Vault's `meta.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Server {
    /// 0 for a voter, 1 for a non-voter.
    pub suffrage: u32,
    /// Node id.
    #[serde(rename = "ID")]
    pub id: String,
    /// `host:port` of the cluster port.
    pub address: String,
}

/// Fields of `meta.json` that Vault does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysteadMeta {
    /// Version of the archive format, [`FORMAT`].
    pub format: u32,
    /// Id of the vault, in hexadecimal digits.
    pub vault_id: String,
    /// Generation of the root key that decrypts the snapshot.
    pub root_generation: u32,
    /// Id of the cluster, as a UUID.
    pub cluster_id: String,
    /// Name of the cluster.
    pub cluster_name: String,
    /// Id of the node that took the snapshot.
    pub node_id: String,
    /// Time of the snapshot, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the latest restore or recovery of that cluster, in the same unit. 0 if there was none.
    #[serde(default)]
    pub restored_ms: u64,
    /// Digest of the state, in hexadecimal digits.
    pub digest: String,
    /// Number of records, folders, and requests that are remembered to recognize retries.
    pub rows: u64,
}

#[cfg(test)]
pub(crate) mod tests;
