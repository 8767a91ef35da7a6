//! Identity of a node in its cluster: the file `identity` of the data directory.
//!
//! The format is `format[1]`, a bincode record, and the CRC32 of both. The file has mode 0600
//! because it holds the TLS key of the cluster port. That key allows replication of encrypted data
//! only. It unseals nothing.

use std::path::{Path, PathBuf};

use keystead_storage::{REBUILD, StorageError, find_data, write_file_durably};
use keystead_tls::NodeKey;
use zeroize::{Zeroize, Zeroizing};

use crate::codec::{self, DecodeError};

const FORMAT: u8 = 4;
const CRC_BYTES: usize = 4;

/// Lowest permitted value of the setting `max_entry_size`, in bytes.
/// The first entry of a vault must fit.
pub const MIN_ENTRY_SIZE: u64 = 64 << 10;
/// Highest permitted value of the setting `max_entry_size`, in bytes.
/// An entry and its envelope must fit into a frame.
pub const MAX_ENTRY_SIZE: u64 = 2 << 20;
const _: () = assert!(MAX_ENTRY_SIZE as usize * 2 <= crate::transport::frame::REPLICATION_LIMIT);

/// Identity of a cluster member, stored in its data directory: ids, TLS key, certificates.
#[derive(bincode::Encode, bincode::Decode)]
pub struct Identity {
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Last known epoch of the cluster.
    pub epoch: u64,
    /// Configured name of the node.
    pub node_id: String,
    /// Raft id. A node with an empty data directory draws a new one.
    pub raft_id: u64,
    /// TLS key of the cluster port, PKCS#8 PEM.
    key_pem: String,
    /// Certificate of the cluster port, DER.
    pub cert_der: Vec<u8>,
    /// Certificate of its CA, DER.
    pub ca_cert_der: Vec<u8>,
    /// Certificates of further trusted CAs, DER. There is one while the CA is replaced.
    pub other_ca_certs_der: Vec<Vec<u8>>,
    /// Not used. The format of the file has three numbers here.
    reserved: [u64; 3],
    /// Maximum size of a log entry, in bytes. The first node's configuration sets it for all.
    pub max_entry_size: u64,
    /// Whether the CA is temporary.
    /// A recovery creates one without keeping its key; the next unsealed leader replaces it.
    pub stand_in_ca: bool,
}

impl Drop for Identity {
    fn drop(&mut self) {
        self.key_pem.zeroize();
    }
}

/// Why the file `identity` of a data directory cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The file is damaged.
    #[error("{path} is damaged ({source}); {REBUILD}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: DecodeError,
    },
    /// The file is missing, although the node has data of a member.
    #[error("{path} is missing, but {data} is there; {REBUILD}")]
    Missing {
        /// The file.
        path: PathBuf,
        /// A file that only a member has.
        data: PathBuf,
    },
}

impl Identity {
    /// Creates the identity of a node that creates or joins a cluster.
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        cluster_id: [u8; 16],
        epoch: u64,
        node_id: String,
        raft_id: u64,
        key: &NodeKey,
        cert_der: Vec<u8>,
        ca_cert_der: Vec<u8>,
        max_entry_size: u64,
    ) -> Self {
        let key_pem = key.to_pkcs8_pem().to_string();
        Self {
            cluster_id,
            epoch,
            node_id,
            raft_id,
            key_pem,
            cert_der,
            ca_cert_der,
            other_ca_certs_der: Vec::new(),
            reserved: [0; 3],
            max_entry_size: max_entry_size.clamp(MIN_ENTRY_SIZE, MAX_ENTRY_SIZE),
            stand_in_ca: false,
        }
    }

    /// Returns the CA certificates that this node trusts on the cluster port, in DER.
    /// The first one certified this node.
    pub fn authorities(&self) -> Vec<&[u8]> {
        let others = self.other_ca_certs_der.iter().map(Vec::as_slice);
        std::iter::once(self.ca_cert_der.as_slice()).chain(others).collect()
    }

    /// Replaces the node's TLS key, its certificate and the trusted CAs.
    /// `others` are further CA certificates.
    pub fn replace_key(
        &mut self,
        key: &NodeKey,
        cert_der: Vec<u8>,
        ca_cert_der: Vec<u8>,
        others: Vec<Vec<u8>>,
    ) {
        self.key_pem.zeroize();
        self.key_pem = key.to_pkcs8_pem().to_string();
        (self.cert_der, self.ca_cert_der, self.other_ca_certs_der) = (cert_der, ca_cert_der, others);
    }

    /// Returns the node's TLS key for the cluster port.
    pub fn key(&self) -> Result<NodeKey, keystead_tls::Error> {
        NodeKey::from_pkcs8_pem(&self.key_pem)
    }

    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("identity")
    }

    /// Reads the file `identity` of a data directory. Returns `None` if the node is no member yet.
    ///
    /// # Errors
    /// [`IdentityError::Damaged`] if the file is invalid, [`IdentityError::Missing`] if it is
    /// absent and the node has data of a member.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, IdentityError> {
        let path = Self::path(data_dir);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => Zeroizing::new(bytes),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return check_new_node(data_dir, path);
            }
            Err(source) => return Err(IdentityError::Read { path, source }),
        };
        let identity = decode_file(&bytes, FORMAT, "identity format");
        identity.map(Some).map_err(|source| IdentityError::Damaged { path, source })
    }

    /// Writes the file `identity` durably and atomically.
    pub fn save(&self, data_dir: &Path) -> Result<(), IdentityError> {
        Ok(write_file_durably(&Self::path(data_dir), &encode_file(self, FORMAT), 0o600)?)
    }
}

/// Encodes a record as a file with a format version and a CRC32.
/// `format[1]`, the record, CRC32 of both. The bytes are wiped when dropped.
pub(crate) fn encode_file(record: &impl bincode::Encode, format: u8) -> Zeroizing<Vec<u8>> {
    let body = codec::encode(record);
    let mut bytes = Zeroizing::new(Vec::with_capacity(1 + body.len() + CRC_BYTES));
    bytes.push(format);
    bytes.extend_from_slice(&body);
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_be_bytes());
    bytes
}

/// Decodes the content of a file that [`encode_file`] created, and checks its CRC32.
/// `what` names the format in errors.
pub(crate) fn decode_file<T: bincode::Decode<()>>(
    bytes: &[u8],
    format: u8,
    what: &'static str,
) -> Result<T, DecodeError> {
    let (body, crc) = bytes.split_last_chunk::<CRC_BYTES>().ok_or(DecodeError::Short)?;
    if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
        return Err(DecodeError::Invalid("checksum"));
    }
    match body.split_first() {
        None => Err(DecodeError::Short),
        Some((&found, body)) if found == format => codec::decode(body),
        Some((&other, _)) => Err(DecodeError::Unknown(what, u64::from(other))),
    }
}

/// Returns `None` for a new node.
/// A node that lost its identity must not join again with old data, because it could break its
/// earlier votes.
fn check_new_node(data_dir: &Path, path: PathBuf) -> Result<Option<Identity>, IdentityError> {
    match find_data(data_dir) {
        None => Ok(None),
        Some(data) => Err(IdentityError::Missing { path, data }),
    }
}

/// Generates a random Raft id, which is never 0.
pub fn random_raft_id() -> u64 {
    loop {
        let mut bytes = [0; 8];
        getrandom::fill(&mut bytes).expect("the operating system's generator works");
        match u64::from_be_bytes(bytes) {
            0 => continue,
            id => return id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        let key = NodeKey::generate().expect("the generator works");
        Identity::new([7; 16], 1, "n1".into(), 9, &key, vec![1; 400], vec![2; 400], 1 << 20)
    }

    #[test]
    fn damaged_file_is_reported_with_remedy() {
        let dir = tempfile::tempdir().expect("tempdir");
        identity().save(dir.path()).expect("saved");
        let path = dir.path().join("identity");
        assert_eq!(Identity::load(dir.path()).expect("whole").expect("there").raft_id, 9);
        let good = std::fs::read(&path).expect("read");
        let flipped = (0..good.len() * 8).step_by(13).map(|bit| {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            bad
        });
        let cut = (0..good.len()).step_by(17).map(|length| good[..length].to_vec());
        for bad in flipped.chain(cut) {
            std::fs::write(&path, bad).expect("write");
            let error = Identity::load(dir.path()).err().expect("damaged").to_string();
            assert!(error.contains("identity is damaged") && error.contains("raft rebuild"), "{error}");
        }
    }

    #[test]
    fn missing_identity_with_data_is_an_error() {
        let dir = tempfile::tempdir().expect("tempdir");
        assert!(Identity::load(dir.path()).expect("new").is_none());
        std::fs::create_dir(dir.path().join("log")).expect("make");
        std::fs::write(dir.path().join("log/00000000000000000001.log"), "x").expect("write");
        let error = Identity::load(dir.path()).err().expect("lost").to_string();
        assert!(error.contains("identity is missing") && error.contains("raft rebuild"), "{error}");
    }
}
