//! What key holders see: init, unseal, rekey, root tokens and break-glass keys.
//!
//! Documents borrow their secrets, so that they leave no copies in memory.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::SealState;

/// The response of `sys/init`. With auto-unseal, `keys` is empty.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InitKeys<'a> {
    pub keys: Vec<&'a str>,
    pub keys_base64: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_keys: Option<Vec<&'a str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_keys_base64: Option<Vec<&'a str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub break_glass_keys: Vec<&'a str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub break_glass_keys_base64: Vec<&'a str>,
    pub root_token: &'a str,
}

/// The other members, which key holders can unseal together with this node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterUnseal {
    /// The members, in the order of joining.
    pub members: Vec<UnsealCandidate>,
    /// Id for the confirmation, which can be used once. The response of `sys/unseal-members` has none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub nonce: String,
}

/// A member that key holders can choose to unseal, too.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnsealCandidate {
    /// `host:port` where its cluster port was reached, or the listed address if it was not reached.
    pub cluster_address: String,
    /// SHA-256 of its public key.
    pub fingerprint: String,
    /// `host:port` of its cluster port when it joined.
    pub listed_address: String,
    pub node_id: String,
    pub state: SealState,
    /// Why it was not or cannot be unsealed; empty if nothing prevents it.
    pub why: String,
    /// The fields of a newer server. `operator unseal -format=json` prints them, too.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The response of `sys/unseal-status` to a key share.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyHolderTicket {
    pub ticket: String,
}

/// The response of `sys/unseal-status` to a ticket.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UnsealStatus {
    pub nodes: Vec<NodeSealState>,
    /// The API addresses of new nodes that wait to join.
    pub waiting: Vec<String>,
}

/// A member as a key holder sees it.
#[derive(Serialize, Deserialize)]
pub struct NodeSealState {
    pub api_address: String,
    pub is_self: bool,
    pub node_id: String,
    pub state: SealState,
}

/// The response of `sys/verify-share`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ShareFacts {
    pub valid: bool,
    /// `unseal`, `recovery` or `break-glass`.
    pub kind: String,
    /// Its number in its set of shares.
    pub number: u8,
    #[serde(rename = "n")]
    pub shares: u8,
    #[serde(rename = "t")]
    pub threshold: u8,
    /// The generation of the root key when the set was made.
    pub generation: u32,
}

/// The progress of a rekey, in `sys/rekey/init`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RekeyStatus {
    pub nonce: String,
    pub started: bool,
    /// Threshold of the new shares.
    #[serde(rename = "t")]
    pub threshold: u8,
    #[serde(rename = "n")]
    pub shares: u8,
    /// Number of current shares that were entered.
    pub progress: usize,
    /// Number of current shares that are needed.
    pub required: u8,
    pub pgp_fingerprints: Option<Vec<String>>,
    pub backup: bool,
    pub verification_required: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification_nonce: Option<String>,
}

/// The new shares, in the response of `sys/rekey/update` to the last current one.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RekeyResult<'a> {
    pub nonce: &'a str,
    pub complete: bool,
    pub keys: Vec<&'a str>,
    pub keys_base64: Vec<&'a str>,
    pub pgp_fingerprints: Option<Vec<String>>,
    pub backup: bool,
    pub verification_required: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verification_nonce: Option<&'a str>,
}

/// The progress of the verification of new shares, in `sys/rekey/verify`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VerificationStatus {
    pub nonce: String,
    pub started: bool,
    #[serde(rename = "t")]
    pub threshold: u8,
    #[serde(rename = "n")]
    pub shares: u8,
    pub progress: usize,
}

/// The response of `sys/rekey/verify` to the last new share.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VerificationResult {
    pub nonce: String,
    pub complete: bool,
}

/// The response of `sys/generate-root/attempt` and `sys/generate-root/update`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RootTokenStatus<'a> {
    pub nonce: String,
    pub started: bool,
    pub progress: usize,
    pub required: u8,
    pub complete: bool,
    /// The encrypted root token, after the last share. The next field has the same value.
    pub encoded_token: &'a str,
    pub encoded_root_token: &'a str,
    pub pgp_fingerprint: String,
    /// The one-time password, in the response to the start, if the server has generated it.
    pub otp: &'a str,
    pub otp_length: usize,
}

/// The data of `sys/break-glass`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BreakGlassStatus {
    pub enabled: bool,
    #[serde(rename = "n")]
    pub shares: u8,
    #[serde(rename = "t")]
    pub threshold: u8,
    /// The generation of the root key when the shares were made.
    pub generation: u32,
    pub root_generation: u32,
    /// Names of the auto seals.
    pub seals: Vec<String>,
    pub warning: String,
}

/// The progress of a change of the break-glass keys.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BreakGlassProgress {
    pub nonce: String,
    pub started: bool,
    /// Number of new shares; 0 if the keys are removed.
    #[serde(rename = "n")]
    pub shares: u8,
    #[serde(rename = "t")]
    pub threshold: u8,
    /// Number of recovery keys that were entered.
    pub progress: usize,
    pub required: u8,
    pub complete: bool,
}

/// The new break-glass keys, in the response to the last recovery key.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BreakGlassResult<'a> {
    pub nonce: &'a str,
    pub complete: bool,
    #[serde(rename = "n")]
    pub shares: usize,
    #[serde(rename = "t")]
    pub threshold: u8,
    pub keys: Vec<&'a str>,
    pub keys_base64: Vec<&'a str>,
}
