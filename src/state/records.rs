//! Records that the vault needs before mounts work.
//! These are seal configuration, keyring, member directory and cluster CA.

use keystead_raft::Directory;
use keystead_storage::{EncryptedState, RecordKey, StorageError, Version};

use crate::{
    barrier::{Barrier, MountId},
    logical::{ApiError, record::kind, uuid},
    seal::{SealConfig, SealConfigError},
};

const SEAL_CONFIG: &str = "seal-config";
const KEYRING: &str = "keyring";
const CLUSTER: &str = "cluster";
const CLUSTER_FORMAT: u8 = 1;

fn unencrypted_key(name: &str) -> RecordKey {
    RecordKey::clear(name).expect("the names of these records are valid")
}

/// Storage key of the seal configuration.
/// The record is not encrypted, because sealed nodes need it, but it has a MAC.
pub fn seal_config_key() -> RecordKey {
    unencrypted_key(SEAL_CONFIG)
}

/// Storage key of the keyring. The record is encrypted with the root key.
pub fn keyring_key() -> RecordKey {
    unencrypted_key(KEYRING)
}

/// Storage keys of the seal configuration and of the keyring.
#[must_use]
pub fn seal_config_and_keyring_keys() -> [RecordKey; 2] {
    [seal_config_key(), keyring_key()]
}

/// Storage key of the record with the cluster's name.
pub fn cluster_name_key() -> RecordKey {
    unencrypted_key(CLUSTER)
}

/// Storage key of the signed list of all members.
pub fn directory_key() -> RecordKey {
    Directory::key()
}

/// Storage key of the cluster CA. The record is encrypted.
pub fn cluster_ca_key(barrier: &Barrier) -> Result<RecordKey, ApiError> {
    let path = barrier
        .seal_path(MountId::VAULT, &["core", "cluster-ca"])
        .map_err(|e| ApiError::internal("path of the cluster CA", &e))?;
    RecordKey::parse(path).map_err(|e| ApiError::internal("path of the cluster CA", &e))
}

/// Encrypts the record of the cluster CA: pairs of a certificate and a private key in DER.
/// The first pair is the CA, the second one its successor while the CA is replaced. The length
/// precedes each field. The private key of an external CA is empty.
pub fn seal_cluster_ca(barrier: &Barrier, key: &RecordKey, parts: &[(&[u8], &[u8])]) -> Vec<u8> {
    let fields = || parts.iter().flat_map(|(cert_der, key_der)| [*cert_der, *key_der]);
    // Reserve the full length. Growing the buffer would leave keys in freed memory.
    let mut plain = zeroize::Zeroizing::new(Vec::with_capacity(fields().map(|field| field.len() + 4).sum()));
    for field in fields() {
        plain.extend_from_slice(&(field.len() as u32).to_be_bytes());
        plain.extend_from_slice(field);
    }
    barrier.seal_value(kind::CLUSTER_CA, key.as_bytes(), &plain)
}

/// The certificate authority that signs the certificates of the cluster port.
pub enum ClusterAuthority {
    /// The built-in CA. The leader has its key and signs.
    BuiltIn {
        /// The certificate authority that every member trusts.
        ca: keystead_tls::ClusterCa,
        /// The next CA, while the CA is replaced.
        next: Option<Box<keystead_tls::ClusterCa>>,
    },
    /// An external CA. The cluster has its certificate in DER, but not its key.
    External(Vec<u8>),
}

impl ClusterAuthority {
    /// Returns the certificate of the current cluster CA in DER.
    pub fn cert_der(&self) -> &[u8] {
        match self {
            Self::BuiltIn { ca, .. } => ca.cert_der(),
            Self::External(cert_der) => cert_der,
        }
    }
}

/// Decrypts the record of the cluster CA.
pub fn open_cluster_ca(
    barrier: &Barrier,
    key: &RecordKey,
    sealed: &[u8],
) -> Result<ClusterAuthority, ApiError> {
    let plain = barrier
        .open_value(kind::CLUSTER_CA, key.as_bytes(), sealed)
        .map_err(|e| ApiError::internal("opening the cluster CA", &e))?;
    let mut rest: &[u8] = &plain;
    let (cert, key) = (cluster_ca_field(&mut rest)?, cluster_ca_field(&mut rest)?);
    if key.is_empty() {
        return Ok(ClusterAuthority::External(cert.to_vec()));
    }
    let built_in = |cert: &[u8], key: &[u8]| {
        keystead_tls::ClusterCa::from_parts(cert, key).map_err(|e| ApiError::internal("cluster CA", &e))
    };
    let ca = built_in(cert, key)?;
    let next = match rest.is_empty() {
        true => None,
        false => Some(Box::new(built_in(cluster_ca_field(&mut rest)?, cluster_ca_field(&mut rest)?)?)),
    };
    Ok(ClusterAuthority::BuiltIn { ca, next })
}

/// Removes the next field from `rest` and returns it.
fn cluster_ca_field<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], ApiError> {
    let short = || ApiError::internal("cluster CA record", &"it is incomplete");
    let (len, after) = rest.split_first_chunk::<4>().ok_or_else(short)?;
    let (field, after) = after.split_at_checked(u32::from_be_bytes(*len) as usize).ok_or_else(short)?;
    *rest = after;
    Ok(field)
}

/// Encodes the record with the cluster's name: `format[1] name`.
pub fn encode_cluster_name(name: &str) -> Vec<u8> {
    let mut out = vec![CLUSTER_FORMAT];
    out.extend_from_slice(name.as_bytes());
    out
}

/// Reads the name of the cluster from the state. Empty if there is no record yet.
pub fn cluster_name(state: &dyn EncryptedState) -> String {
    match state.get(&cluster_name_key()) {
        Ok(Some(record)) => match record.value.split_first() {
            Some((&CLUSTER_FORMAT, name)) => String::from_utf8_lossy(name).into_owned(),
            _ => String::new(),
        },
        _ => String::new(),
    }
}

/// Why the seal configuration or the keyring cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The record is malformed.
    #[error(transparent)]
    Config(#[from] SealConfigError),
}

/// Reads the seal configuration from the state of this node. `None` if there is no record yet.
pub fn seal_config(state: &dyn EncryptedState) -> Result<Option<SealConfig>, ReadError> {
    match state.get(&seal_config_key())? {
        None => Ok(None),
        Some(record) => Ok(Some(SealConfig::decode(&record.value)?)),
    }
}

/// The seal configuration and the encrypted keyring, read at one point in time.
pub struct SealedKeys {
    /// The seal configuration.
    pub config: SealConfig,
    /// The keyring, encrypted with the root key.
    pub keyring: bytes::Bytes,
    /// Version of the keyring's record.
    pub keyring_version: Version,
}

/// Reads a seal configuration and a keyring that belong together. `None` if one of them is missing.
pub fn sealed_keys(state: &dyn EncryptedState) -> Result<Option<SealedKeys>, ReadError> {
    loop {
        let Some(record) = state.get(&seal_config_key())? else { return Ok(None) };
        let Some((keyring_version, keyring)) = keyring(state)? else { return Ok(None) };
        // A log entry may have changed both between the two reads. Then read them again.
        if state.get(&seal_config_key())?.is_some_and(|again| again.version == record.version) {
            let config = SealConfig::decode(&record.value)?;
            return Ok(Some(SealedKeys { config, keyring, keyring_version }));
        }
    }
}

/// Reads the encrypted keyring from the state of this node, with the version of its record.
pub fn keyring(state: &dyn EncryptedState) -> Result<Option<(Version, bytes::Bytes)>, StorageError> {
    Ok(state.get(&keyring_key())?.map(|record| (record.version, record.value)))
}

/// Reads the id of the vault, as a UUID. `None` if there is none yet.
///
/// # Errors
/// [`ReadError`] if the seal configuration cannot be read.
pub fn read_vault_id(state: &dyn EncryptedState) -> Result<Option<String>, ReadError> {
    Ok(seal_config(state)?.map(|config| uuid::format(&config.vault_id.0)))
}
