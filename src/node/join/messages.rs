//! The messages of the join protocol, in the order in which they are sent.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{barrier::Mac, node::VaultKeys};

const ANSWER_TAG: &str = "keystead/v1/join-answer";
const REPLY_TAG: &str = "keystead/v1/join-reply";

/// The leader's response to a request for a challenge.
#[derive(Serialize, Deserialize)]
pub struct Challenge {
    #[serde(with = "base64_bytes")]
    pub challenge: [u8; 32],
    #[serde(with = "base64_bytes")]
    pub seal_config: Vec<u8>,
    /// The Raft id of the leader, in hexadecimal.
    pub leader_id: String,
    #[serde(default)]
    pub cluster_id: String,
}

/// The request of a new node to join: its answer to a challenge.
#[derive(Serialize, Deserialize)]
pub struct Answer {
    #[serde(with = "base64_bytes")]
    pub challenge: [u8; 32],
    #[serde(rename = "server_id")]
    pub node_id: String,
    #[serde(with = "hex_number")]
    pub raft_id: u64,
    #[serde(with = "base64_bytes")]
    pub csr: Vec<u8>,
    /// Certificate of an external CA. Empty if the leader has to sign one.
    #[serde(with = "base64_bytes")]
    pub certificate: Vec<u8>,
    pub cluster_addr: String,
    pub api_addr: String,
    #[serde(default)]
    pub non_voter: bool,
    pub feature_level: u32,
    /// The MAC does not cover this field, but the handshake repeats it.
    pub oldest_level: u32,
    #[serde(with = "base64_bytes")]
    pub mac: Vec<u8>,
}

impl Answer {
    /// Computes the MAC of this answer to a challenge of the leader `leader_id`.
    pub fn expected_mac(&self, leader_id: &str, keys: &VaultKeys) -> Mac {
        keys.join_mac(
            ANSWER_TAG,
            &[
                &self.challenge,
                leader_id.as_bytes(),
                self.node_id.as_bytes(),
                &self.raft_id.to_be_bytes(),
                &Sha256::digest(&self.csr),
                &Sha256::digest(&self.certificate),
                self.cluster_addr.as_bytes(),
                self.api_addr.as_bytes(),
                &[u8::from(self.non_voter)],
                &self.feature_level.to_be_bytes(),
            ],
        )
    }
}

/// The leader's reply to an answer that it has accepted.
#[derive(Serialize, Deserialize)]
pub struct Reply {
    #[serde(with = "base64_bytes")]
    pub certificate: Vec<u8>,
    #[serde(with = "base64_bytes")]
    pub ca_certificate: Vec<u8>,
    #[serde(with = "base64_bytes")]
    pub directory: Vec<u8>,
    /// A big-endian number.
    #[serde(with = "base64_bytes")]
    pub max_entry_size: [u8; 8],
    #[serde(with = "base64_bytes")]
    pub mac: Vec<u8>,
}

impl Reply {
    /// Computes the MAC over this reply and the answer before it.
    pub fn expected_mac(&self, answer: &Answer, keys: &VaultKeys) -> Mac {
        let Self { certificate, ca_certificate, directory, max_entry_size, .. } = self;
        keys.join_mac(
            REPLY_TAG,
            &[&answer.challenge, &answer.mac, certificate, ca_certificate, directory, max_entry_size],
        )
    }
}

/// Bytes as a text in base64.
pub mod base64_bytes {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<Vec<u8>>>(from: D) -> Result<T, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)?;
        T::try_from(bytes).map_err(|_| D::Error::custom("wrong length"))
    }
}

/// A number as 16 hexadecimal digits.
mod hex_number {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub fn serialize<S: Serializer>(number: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&format!("{number:016x}"))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        u64::from_str_radix(&String::deserialize(from)?, 16).map_err(D::Error::custom)
    }
}
