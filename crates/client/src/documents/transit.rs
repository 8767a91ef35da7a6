//! A transit key as Vault describes it. [`KeyMetadata`](crate::KeyMetadata) has Keystead's fields.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The data of `keys/NAME`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TransitKey {
    pub name: String,
    #[serde(rename = "type")]
    pub key_type: String,
    pub derived: bool,
    pub deletion_allowed: bool,
    pub exportable: bool,
    pub allow_plaintext_backup: bool,
    /// In seconds; 0 for never.
    pub auto_rotate_period: u64,
    pub imported_key: bool,
    pub latest_version: u32,
    pub min_available_version: u32,
    pub min_decryption_version: u32,
    pub min_encryption_version: u32,
    pub supports_encryption: bool,
    pub supports_decryption: bool,
    pub supports_signing: bool,
    pub supports_derivation: bool,
    /// The usable versions by their numbers. An `hmac` key lists none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<BTreeMap<String, KeyVersion>>,
}

/// A version of a transit key.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum KeyVersion {
    /// Its creation time in seconds since the Unix epoch.
    Symmetric(u64),
    Asymmetric {
        /// Name of the algorithm.
        name: String,
        public_key: String,
        #[serde(default)]
        hybrid_public_key: String,
        certificate_chain: String,
        creation_time: String,
    },
}
