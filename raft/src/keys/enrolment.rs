//! Certificates from an external CA: the file `enrolment` of the data directory.
//!
//! A cluster may use an external CA instead of the built-in one. A node then needs its TLS key, its
//! Raft id and the cluster id before it joins, because its certificate contains them. They are
//! kept here from the certificate request until the node creates or joins the cluster. The file is
//! then removed. Its format is that of [`identity`](crate::membership::identity).

use std::path::{Path, PathBuf};

use keystead_storage::{StorageError, read_file, write_file_durably};
use keystead_tls::{ClusterId, NodeKey, PeerName};
use zeroize::{Zeroize, Zeroizing};

use crate::{
    codec::DecodeError,
    membership::identity::{decode_file, encode_file, random_raft_id},
};

const FORMAT: u8 = 1;
const FILE: &str = "enrolment";
/// Maximum size of the file, in bytes: a key, two certificates and some names.
const MAX_BYTES: u64 = 256 << 10;

/// Certificate of this node from an external CA, and the certificate of that CA.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct OwnCertificate {
    /// Certificate of the cluster port, DER.
    pub cert_der: Vec<u8>,
    /// Certificate of the CA, DER.
    pub ca_cert_der: Vec<u8>,
}

/// TLS key and external-CA certificate of this node, kept until it creates or joins a cluster.
#[derive(bincode::Encode, bincode::Decode)]
pub struct Enrolment {
    /// Id of the cluster that the node will create or join.
    pub cluster_id: [u8; 16],
    /// Whether the node will create the cluster.
    pub creates_cluster: bool,
    /// Configured name of the node.
    pub node_id: String,
    /// Future Raft id of the node.
    pub raft_id: u64,
    /// TLS key of the cluster port, PKCS#8 PEM.
    key_pem: String,
    /// The certificate, once it is installed.
    pub certificate: Option<OwnCertificate>,
}

impl Drop for Enrolment {
    fn drop(&mut self) {
        self.key_pem.zeroize();
    }
}

/// Why the TLS key and certificate of a node that has not joined yet cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum EnrolmentError {
    /// The file cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The file is damaged. Only the certificate request is lost.
    #[error("{path} is damaged ({source}); remove it and start again with `keystead tls csr`")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: DecodeError,
    },
    /// The certificate is not installed yet.
    #[error(
        "the certificate of this node is missing: have its request signed by your CA and run `keystead tls install`, or remove {path} to use the cluster's built-in CA"
    )]
    NoCertificate {
        /// The file.
        path: PathBuf,
    },
    /// The certificate is for another node id.
    #[error(
        "the certificate of this node is for node_id {enrolled:?}, and node_id {configured:?} is configured; configure that one, or remove {path} and start again with `keystead tls csr`"
    )]
    OtherNode {
        /// Node id in the certificate.
        enrolled: String,
        /// Configured node id.
        configured: String,
        /// The file.
        path: PathBuf,
    },
}

impl Enrolment {
    /// Generates TLS key and Raft id of a node that will join the cluster `joins` or create one.
    pub fn new(node_id: String, joins: Option<ClusterId>) -> Result<Self, keystead_tls::Error> {
        let drawn = || {
            let mut id = [0; 16];
            getrandom::fill(&mut id).expect("the operating system's generator works");
            id
        };
        Ok(Self {
            cluster_id: joins.map_or_else(drawn, |id| id.0),
            creates_cluster: joins.is_none(),
            node_id,
            raft_id: random_raft_id(),
            key_pem: NodeKey::generate()?.to_pkcs8_pem().to_string(),
            certificate: None,
        })
    }

    /// Returns the path of the file `enrolment` in a data directory.
    pub fn path(data_dir: &Path) -> PathBuf {
        data_dir.join(FILE)
    }

    /// Returns the node's TLS key for the cluster port.
    pub fn key(&self) -> Result<NodeKey, keystead_tls::Error> {
        NodeKey::from_pkcs8_pem(&self.key_pem)
    }

    /// Returns the node identity that the certificate from the external CA must contain.
    pub fn name(&self) -> PeerName {
        PeerName {
            cluster_id: ClusterId(self.cluster_id),
            node_id: self.node_id.clone(),
            raft_id: self.raft_id,
        }
    }

    /// Reads the file `enrolment` of a data directory. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`EnrolmentError::Damaged`], [`EnrolmentError::Storage`].
    pub fn load(data_dir: &Path) -> Result<Option<Self>, EnrolmentError> {
        let path = Self::path(data_dir);
        let Some(bytes) = read_file(&path, MAX_BYTES)? else { return Ok(None) };
        let bytes = Zeroizing::new(bytes);
        decode_file(&bytes, FORMAT, "enrolment format")
            .map(Some)
            .map_err(|source| EnrolmentError::Damaged { path, source })
    }

    /// Reads the file `enrolment` and checks that a certificate for `node_id` is installed.
    ///
    /// # Errors
    /// All of [`EnrolmentError`].
    pub fn load_complete(data_dir: &Path, node_id: &str) -> Result<Option<Self>, EnrolmentError> {
        let Some(enrolment) = Self::load(data_dir)? else { return Ok(None) };
        let path = Self::path(data_dir);
        if enrolment.certificate.is_none() {
            return Err(EnrolmentError::NoCertificate { path });
        }
        if enrolment.node_id != node_id {
            let enrolled = enrolment.node_id.clone();
            return Err(EnrolmentError::OtherNode { enrolled, configured: node_id.to_owned(), path });
        }
        Ok(Some(enrolment))
    }

    /// Writes the file `enrolment` durably and atomically.
    pub fn save(&self, data_dir: &Path) -> Result<(), EnrolmentError> {
        Ok(write_file_durably(&Self::path(data_dir), &encode_file(self, FORMAT), 0o600)?)
    }

    /// Removes the file `enrolment` after the node has joined. Its Raft id is never used again.
    pub fn remove(data_dir: &Path) -> std::io::Result<()> {
        match std::fs::remove_file(Self::path(data_dir)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn installed(mut enrolment: Enrolment) -> Enrolment {
        enrolment.certificate = Some(OwnCertificate { cert_der: vec![1; 400], ca_cert_der: vec![2; 400] });
        enrolment
    }

    #[test]
    fn enrolment_round_trips_with_its_key() {
        let dir = tempfile::tempdir().expect("tempdir");
        assert!(Enrolment::load(dir.path()).expect("absent").is_none());
        let enrolment = installed(Enrolment::new("n1".into(), Some(ClusterId([7; 16]))).expect("made"));
        enrolment.save(dir.path()).expect("saved");
        let again = Enrolment::load_complete(dir.path(), "n1").expect("whole").expect("there");
        assert_eq!((again.name(), again.creates_cluster), (enrolment.name(), false));
        assert_eq!(again.key().expect("a key").spki_sha256(), enrolment.key().expect("a key").spki_sha256());
        Enrolment::remove(dir.path()).expect("removed");
        Enrolment::remove(dir.path()).expect("nothing to remove");
        assert!(Enrolment::load(dir.path()).expect("absent").is_none());
    }

    #[test]
    fn new_cluster_gets_a_random_id() {
        let (one, two) = (
            Enrolment::new("n".into(), None).expect("made"),
            Enrolment::new("n".into(), None).expect("made"),
        );
        assert!(one.creates_cluster && one.cluster_id != two.cluster_id && one.raft_id != two.raft_id);
    }

    #[test]
    fn incomplete_or_foreign_enrolment_does_not_start() {
        let dir = tempfile::tempdir().expect("tempdir");
        let enrolment = Enrolment::new("n1".into(), None).expect("made");
        enrolment.save(dir.path()).expect("saved");
        let refusal = |id| Enrolment::load_complete(dir.path(), id).err().expect("refused").to_string();
        assert!(refusal("n1").contains("tls install"), "{}", refusal("n1"));
        installed(enrolment).save(dir.path()).expect("saved");
        let other = refusal("n2");
        assert!(other.contains("\"n1\"") && other.contains("\"n2\"") && other.contains("tls csr"), "{other}");
    }

    #[test]
    fn damaged_file_is_reported_with_remedy() {
        let dir = tempfile::tempdir().expect("tempdir");
        let enrolment = installed(Enrolment::new("n1".into(), None).expect("made"));
        enrolment.save(dir.path()).expect("saved");
        let path = Enrolment::path(dir.path());
        let good = std::fs::read(&path).expect("read");
        let flipped = (0..good.len() * 8).step_by(13).map(|bit| {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            bad
        });
        let cut = (0..good.len()).step_by(17).map(|length| good[..length].to_vec());
        for bad in flipped.chain(cut) {
            std::fs::write(&path, bad).expect("write");
            let error = Enrolment::load(dir.path()).err().expect("damaged").to_string();
            assert!(error.contains("enrolment is damaged") && error.contains("tls csr"), "{error}");
        }
    }
}
