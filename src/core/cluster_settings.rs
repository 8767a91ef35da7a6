//! Settings of the whole cluster that the vault stores. Every request depends on them.

use bincode::{Decode, Encode};

use crate::{barrier::MountId, config::AllowList, logical::record::record};

/// Storage path of the cluster's allow list for client addresses.
pub(super) const ALLOW_LIST_PATH: [&str; 2] = ["config", "allow-list"];
/// Storage path of the [`CorsConfig`].
pub(super) const CORS_PATH: [&str; 2] = ["config", "cors"];
/// Storage path of [`ReadsWithoutQuorum`].
pub(super) const READS_WITHOUT_QUORUM_PATH: [&str; 2] = ["config", "reads-without-quorum"];
/// Headers that web pages may always send.
const HEADERS: [&str; 10] = [
    "Content-Type",
    "Authorization",
    "X-Vault-Token",
    "X-Vault-MFA",
    "X-Vault-No-Request-Forwarding",
    "X-Vault-Wrap-Format",
    "X-Vault-Wrap-TTL",
    "X-Requested-With",
    "X-Vault-AWS-IAM-Server-ID",
    "X-Vault-Policy-Override",
];

/// What a node without a quorum may read. The record exists only while an operator allows that.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ReadsWithoutQuorum {
    /// The mounts. A later mount at the same path has another id.
    pub mounts: Vec<MountId>,
    /// Maximum age of the node's state, in seconds.
    pub max_age_s: u64,
}
record!(ReadsWithoutQuorum, READS_WITHOUT_QUORUM);

/// The origins and headers that CORS allows. The record exists only while CORS is enabled.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CorsConfig {
    /// Origins such as `https://ui.example`, or only `*` for all.
    pub origins: Vec<String>,
    /// Headers in addition to those that are always allowed.
    pub headers: Vec<String>,
}
record!(CorsConfig, CORS);
record!(AllowList, ALLOW_LIST);

impl CorsConfig {
    /// Whether web pages of this origin may call the API.
    pub fn allows(&self, origin: &str) -> bool {
        self.origins.iter().any(|own| own == "*" || own.eq_ignore_ascii_case(origin))
    }

    /// Returns all headers that web pages may send.
    pub fn all_headers(&self) -> Vec<&str> {
        HEADERS.into_iter().chain(self.headers.iter().map(String::as_str)).collect()
    }
}
