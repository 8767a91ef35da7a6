//! `tls csr` and `tls install`: certificates of an external CA for the cluster port.
//!
//! Both commands change the data directory of a stopped server.
//! For a node without a cluster, a request creates a key, a Raft id (the id of the data
//! directory) and a cluster id, and keeps them until the certificate is installed and used. A
//! member only renews its certificate. Its key, name and CA stay the same, because the other
//! members identify it by them.

use std::path::{Path, PathBuf};

use keystead_raft::{Enrolment, Identity, OwnCertificate};
use keystead_storage::DataDir;
use keystead_tls::{ClusterId, NodeKey, PeerIdentity, PeerName, external_ca};

use super::{CommandError, refuse_root, start::node_id};
use crate::{
    config::{self, RaftStorageConfig, StorageConfig},
    logical::uuid,
};

/// A certificate signing request (CSR) for the cluster port, and the node that it is for.
pub struct CertificateRequest {
    /// Name that the certificate must contain.
    pub name: PeerName,
    /// SHA-256 of the key's SubjectPublicKeyInfo.
    pub spki_sha256: [u8; 32],
    /// Why the node needs the certificate.
    pub purpose: CertificatePurpose,
    /// The signing request in PEM.
    pub pem: String,
}

/// Why a node needs a cluster port certificate: to create a cluster, to join one, or to renew it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificatePurpose {
    /// The node creates a cluster. The id of the cluster was generated with the request.
    NewCluster,
    /// The node joins a cluster.
    Join,
    /// The node is a member, and gets a new certificate for its key.
    Renew,
}

impl CertificatePurpose {
    /// Name of the purpose in JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NewCluster => "found",
            Self::Join => "join",
            Self::Renew => "renew",
        }
    }
}

/// A certificate for the cluster port that was installed.
pub struct InstalledCertificate {
    /// Name in the certificate.
    pub name: PeerName,
    /// Why the node needs the certificate.
    pub purpose: CertificatePurpose,
    /// Expiry of the certificate in seconds since the Unix epoch.
    pub not_after_s: i64,
}

/// Loads the server configuration and returns its `storage "raft"` stanza.
///
/// # Errors
/// If the configuration cannot be read, or has another type of storage.
pub fn load_raft_storage(
    paths: &[PathBuf],
    env: impl Fn(&str) -> Option<String>,
) -> Result<RaftStorageConfig, CommandError> {
    let config = config::load_with_env(paths, env)
        .map_err(|e| CommandError(format!("error loading configuration: {e}")))?;
    match config.storage {
        StorageConfig::Raft(raft) => Ok(*raft),
        other => Err(CommandError(format!(
            "storage \"{}\" is for a single node, which needs no certificate for the cluster port",
            other.kind()
        ))),
    }
}

/// The cluster that a certificate is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetCluster {
    /// The cluster of the node, or of its previous certificate request.
    Known,
    /// An existing cluster that the node joins.
    Join(ClusterId),
    /// A new cluster that the node creates.
    New,
}

/// Creates a certificate signing request for the cluster port of this node.
///
/// # Errors
/// If the node belongs to another cluster, its cluster uses the built-in CA, a previous request was
/// for another name, or a server is using the directory. The message contains the remedy.
pub fn create_request(
    storage: &RaftStorageConfig,
    cluster: TargetCluster,
) -> Result<CertificateRequest, CommandError> {
    let data_dir = &storage.path;
    refuse_root(data_dir)?;
    let cluster_id = match cluster {
        TargetCluster::Join(cluster_id) => Some(cluster_id),
        TargetCluster::Known | TargetCluster::New => None,
    };
    if let Some(identity) = Identity::load(data_dir)? {
        if cluster == TargetCluster::New {
            return Err(CommandError(format!(
                "this node belongs to cluster {} already: omit -new-cluster to renew its certificate",
                uuid::format(&identity.cluster_id)
            )));
        }
        check_member(&identity, cluster_id)?;
        return certificate_request(&identity.key()?, name_of(&identity), CertificatePurpose::Renew);
    }
    let dir = DataDir::open_with(data_dir, storage.log_engine)?;
    let node_id = node_id(storage, dir.path())?;
    let enrolment = match Enrolment::load(data_dir)? {
        Some(known) => {
            check_previous_request(&known, &node_id, cluster, data_dir)?;
            known
        }
        None if cluster == TargetCluster::Known => {
            return Err(CommandError(
                "specify the cluster that the certificate is for: -new-cluster on the first node, -cluster-id=ID on the others. The first node's request shows the id, and so does `status`".into(),
            ));
        }
        None => {
            let new = Enrolment::new(node_id, cluster_id)?;
            new.save(data_dir)?;
            new
        }
    };
    certificate_request(&enrolment.key()?, enrolment.name(), purpose_of(&enrolment))
}

/// Installs the certificates of the node and of the CA for the cluster port, both in PEM.
/// `cert_origin` and `ca_origin` name their sources in error messages.
///
/// # Errors
/// If the CA did not sign the certificate, if it is for another node, cluster or key, if there was
/// no request, or if a server is using the directory.
pub fn install(
    data_dir: &Path,
    (cert_pem, cert_origin): (&str, &str),
    (ca_pem, ca_origin): (&str, &str),
) -> Result<InstalledCertificate, CommandError> {
    let cert_der = external_ca::certificate_from_pem(cert_pem, cert_origin)?.to_vec();
    let ca_cert_der = external_ca::certificate_from_pem(ca_pem, ca_origin)?.to_vec();
    let identity_in_cert = external_ca::verify_node_certificate(&ca_cert_der, &cert_der)?;
    let not_after_s = external_ca::not_after_s(&cert_der)?;
    // `DataDir::open` would create the directory of a mistyped path.
    std::fs::read_dir(data_dir)
        .map_err(|e| CommandError(format!("cannot read {}: {e}", data_dir.display())))?;
    refuse_root(data_dir)?;
    // `DataDir::open` would also turn any other directory into a data directory.
    let is_data_dir = keystead_storage::read_format(data_dir)?.is_some();
    let _locked = is_data_dir.then(|| DataDir::open(data_dir)).transpose()?;
    if let Some(mut identity) = Identity::load(data_dir)? {
        check_member(&identity, None)?;
        check_certificate(&identity_in_cert, &name_of(&identity), &identity.key()?)?;
        if !external_ca::is_same_ca(&identity.ca_cert_der, &ca_cert_der) {
            return Err(CommandError(format!(
                "{ca_origin} is another CA than the one of this cluster: all nodes must have certificates of the CA that the cluster was initialized with"
            )));
        }
        (identity.cert_der, identity.ca_cert_der) = (cert_der, ca_cert_der);
        identity.save(data_dir)?;
        return Ok(InstalledCertificate {
            name: identity_in_cert.name,
            purpose: CertificatePurpose::Renew,
            not_after_s,
        });
    }
    let Some(mut enrolment) = Enrolment::load(data_dir)? else {
        return Err(CommandError(format!(
            "there is no certificate request in {}: run `keystead tls csr` on this node first, which creates its key",
            data_dir.display()
        )));
    };
    check_certificate(&identity_in_cert, &enrolment.name(), &enrolment.key()?)?;
    enrolment.certificate = Some(OwnCertificate { cert_der, ca_cert_der });
    enrolment.save(data_dir)?;
    Ok(InstalledCertificate { name: identity_in_cert.name, purpose: purpose_of(&enrolment), not_after_s })
}

fn purpose_of(enrolment: &Enrolment) -> CertificatePurpose {
    if enrolment.creates_cluster { CertificatePurpose::NewCluster } else { CertificatePurpose::Join }
}

fn name_of(identity: &Identity) -> PeerName {
    PeerName {
        cluster_id: ClusterId(identity.cluster_id),
        node_id: identity.node_id.clone(),
        raft_id: identity.raft_id,
    }
}

fn certificate_request(
    key: &NodeKey,
    name: PeerName,
    purpose: CertificatePurpose,
) -> Result<CertificateRequest, CommandError> {
    let pem = external_ca::create_csr_pem(key, &name)?;
    Ok(CertificateRequest { name, spki_sha256: key.spki_sha256(), purpose, pem })
}

/// Checks that a member can renew its certificate.
fn check_member(identity: &Identity, cluster_id: Option<ClusterId>) -> Result<(), CommandError> {
    let own = uuid::format(&identity.cluster_id);
    if let Some(wanted) = cluster_id.filter(|wanted| wanted.0 != identity.cluster_id) {
        return Err(CommandError(format!(
            "this node was initialized or joined elsewhere: it belongs to cluster {own}, not to {}; to let it join that one, stop it, move its data directory away and run this again",
            uuid::format(&wanted.0)
        )));
    }
    if external_ca::is_built_in_ca(&identity.ca_cert_der)? {
        return Err(CommandError(format!(
            "this node belongs to cluster {own}, which uses the built-in CA. Its certificates do not expire. All nodes use the same kind of CA, which is chosen at init"
        )));
    }
    Ok(())
}

/// Checks that a previous request is for the same node and cluster.
fn check_previous_request(
    known: &Enrolment,
    node_id: &str,
    cluster: TargetCluster,
    data_dir: &Path,
) -> Result<(), CommandError> {
    let path = Enrolment::path(data_dir);
    let other = |what: String| {
        CommandError(format!(
            "there is a certificate request for {what} already; remove {} to start again with a new key",
            path.display()
        ))
    };
    if known.node_id != node_id {
        return Err(other(format!("node_id {:?} instead of {node_id:?}", known.node_id)));
    }
    match cluster {
        TargetCluster::Join(wanted) if wanted.0 != known.cluster_id => Err(other(format!(
            "cluster {} instead of {}",
            uuid::format(&known.cluster_id),
            uuid::format(&wanted.0)
        ))),
        TargetCluster::New if !known.creates_cluster => {
            Err(other(format!("joining cluster {} instead of a new one", uuid::format(&known.cluster_id))))
        }
        _ => Ok(()),
    }
}

/// Checks that a certificate is for this node and its key.
fn check_certificate(
    identity_in_cert: &PeerIdentity,
    name: &PeerName,
    key: &NodeKey,
) -> Result<(), CommandError> {
    let theirs = &identity_in_cert.name;
    if theirs.cluster_id != name.cluster_id {
        let (theirs, ours) = (uuid::format(&theirs.cluster_id.0), uuid::format(&name.cluster_id.0));
        return Err(CommandError(format!(
            "the certificate is for cluster {theirs}, but this node belongs to cluster {ours}"
        )));
    }
    if theirs != name {
        return Err(CommandError(format!(
            "the certificate is for {theirs}, but this is {name}; install the one for this node's latest request"
        )));
    }
    if identity_in_cert.spki_sha256 != key.spki_sha256() {
        return Err(CommandError(
            "the certificate is for another key than this node's; sign the request of `keystead tls csr`"
                .into(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use keystead_tls::{ClusterCa, issue};

    struct Place {
        _dir: tempfile::TempDir,
        storage: RaftStorageConfig,
    }

    fn place(node_id: &str) -> Place {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = RaftStorageConfig::new(dir.path().join("data"));
        storage.node_id = Some(node_id.into());
        Place { _dir: dir, storage }
    }

    type Pki = (String, zeroize::Zeroizing<String>);

    fn signed(pki: &Pki, request: &CertificateRequest) -> String {
        external_ca::sign_csr(&pki.0, &pki.1, &request.pem, 1).unwrap().1
    }

    fn installed(place: &Place, cert: &str, ca: &str) -> Result<InstalledCertificate, String> {
        install(&place.storage.path, (cert, "cert.pem"), (ca, "ca.pem")).map_err(|CommandError(why)| why)
    }

    fn refused(place: &Place, cluster: TargetCluster) -> String {
        create_request(&place.storage, cluster).err().unwrap().0
    }

    /// Makes the node a member, as an init or a join does.
    fn joined(place: &Place, cert_der: Vec<u8>, ca_der: Vec<u8>) {
        let enrolment = Enrolment::load(&place.storage.path).unwrap().unwrap();
        let (cluster_id, node_id) = (enrolment.cluster_id, enrolment.node_id.clone());
        let key = enrolment.key().unwrap();
        Identity::new(cluster_id, 1, node_id, enrolment.raft_id, &key, cert_der, ca_der, 1 << 20)
            .save(&place.storage.path)
            .unwrap();
        Enrolment::remove(&place.storage.path).unwrap();
    }

    #[test]
    fn request_has_the_same_key_until_it_is_used() {
        let place = place("n1");
        let neither = refused(&place, TargetCluster::Known);
        assert!(neither.contains("-new-cluster") && neither.contains("-cluster-id"), "{neither}");
        let first = create_request(&place.storage, TargetCluster::New).unwrap();
        let again = create_request(&place.storage, TargetCluster::Known).unwrap();
        assert_eq!((&first.name, first.spki_sha256), (&again.name, again.spki_sha256));
        assert_eq!(first.purpose, CertificatePurpose::NewCluster);
        let id = first.name.cluster_id;
        assert!(create_request(&place.storage, TargetCluster::Join(id)).is_ok());
        assert!(refused(&place, TargetCluster::Join(ClusterId([1; 16]))).contains("to start again"));
        let mut renamed = place.storage.clone();
        renamed.node_id = Some("n2".into());
        assert!(
            create_request(&renamed, TargetCluster::Known)
                .err()
                .unwrap()
                .0
                .contains("node_id \"n1\" instead of \"n2\"")
        );
        use std::os::unix::fs::PermissionsExt as _;
        let about = std::fs::metadata(Enrolment::path(&place.storage.path)).unwrap();
        assert_eq!(about.permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn only_a_matching_certificate_is_installed() {
        let pki = issue::create_ca("Example CA").unwrap();
        let (one, two) = (place("n1"), place("n2"));
        let founding = create_request(&one.storage, TargetCluster::New).unwrap();
        let joining = create_request(&two.storage, TargetCluster::Join(founding.name.cluster_id)).unwrap();
        assert_eq!(joining.purpose, CertificatePurpose::Join);
        let (first, second) = (signed(&pki, &founding), signed(&pki, &joining));

        let text = installed(&one, &second, &pki.0).err().unwrap();
        assert!(text.contains("is for node \"n2\"") && text.contains("but this is node \"n1\""), "{text}");
        let (other_ca, _) = issue::create_ca("Example CA").unwrap();
        assert!(installed(&one, &first, &other_ca).err().unwrap().contains("was not signed by this CA"));
        let key = NodeKey::generate().unwrap();
        let pem = external_ca::create_csr_pem(&key, &founding.name).unwrap();
        let (_, other_key) = external_ca::sign_csr(&pki.0, &pki.1, &pem, 1).unwrap();
        assert!(installed(&one, &other_key, &pki.0).err().unwrap().contains("another key"));
        let elsewhere = create_request(&place("n1").storage, TargetCluster::New).unwrap();
        let text = installed(&one, &signed(&pki, &elsewhere), &pki.0).err().unwrap();
        assert!(text.contains(&format!("cluster {}", uuid::format(&elsewhere.name.cluster_id.0))), "{text}");
        let untouched = Enrolment::load(&one.storage.path).unwrap().unwrap();
        assert!(untouched.certificate.is_none());

        assert_eq!(installed(&one, &first, &pki.0).unwrap().purpose, CertificatePurpose::NewCluster);
        assert_eq!(installed(&two, &second, &pki.0).unwrap().name, joining.name);
        Enrolment::load_complete(&one.storage.path, "n1").unwrap().unwrap();
        let nowhere = place("n3");
        assert!(installed(&nowhere, &first, &pki.0).err().unwrap().contains("cannot read"));
        std::fs::create_dir(&nowhere.storage.path).unwrap();
        assert!(installed(&nowhere, &first, &pki.0).err().unwrap().contains("tls csr"));
    }

    #[test]
    fn member_renews_its_certificate_with_the_same_ca() {
        let pki = issue::create_ca("Example CA").unwrap();
        let place = place("n1");
        let founding = create_request(&place.storage, TargetCluster::New).unwrap();
        let der = |pem: &str| external_ca::certificate_from_pem(pem, "test").unwrap().to_vec();
        joined(&place, der(&signed(&pki, &founding)), der(&pki.0));

        assert!(refused(&place, TargetCluster::New).contains("omit -new-cluster"));
        let renewal = create_request(&place.storage, TargetCluster::Known).unwrap();
        assert_eq!(renewal.purpose, CertificatePurpose::Renew);
        assert_eq!((&renewal.name, renewal.spki_sha256), (&founding.name, founding.spki_sha256));
        let text = refused(&place, TargetCluster::Join(ClusterId([1; 16])));
        assert!(text.contains("initialized or joined elsewhere") && text.contains("move its data"), "{text}");

        let other = issue::create_ca("Example CA").unwrap();
        let text = installed(&place, &signed(&other, &renewal), &other.0).err().unwrap();
        assert!(text.contains("another CA than the one of this cluster"), "{text}");
        let renewed = signed(&pki, &renewal);
        assert_eq!(installed(&place, &renewed, &pki.0).unwrap().purpose, CertificatePurpose::Renew);
        assert_eq!(Identity::load(&place.storage.path).unwrap().unwrap().cert_der, der(&renewed));
    }

    #[test]
    fn member_with_the_built_in_ca_needs_no_certificate() {
        let place = place("n1");
        let name = create_request(&place.storage, TargetCluster::New).unwrap().name;
        let ca = ClusterCa::generate(name.cluster_id).unwrap();
        joined(&place, vec![1], ca.cert_der().to_vec());
        let text = refused(&place, TargetCluster::Known);
        assert!(text.contains("built-in CA") && text.contains("chosen at init"), "{text}");
    }

    #[test]
    fn running_server_blocks_the_installation() {
        let place = place("n1");
        let running = DataDir::open(&place.storage.path).unwrap();
        let text = refused(&place, TargetCluster::Known);
        assert!(text.contains("in use") || text.contains("another process"), "{text}");
        drop(running);
        create_request(&place.storage, TargetCluster::New).unwrap();
    }
}
