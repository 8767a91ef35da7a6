//! Clusters whose node certificates are signed by an external CA instead of the built-in one.
//!
//! The record of the cluster CA then contains a certificate without a private key, and a joining
//! node sends its certificate instead of requesting one. All nodes of a cluster use the same kind
//! of CA. In both cases the directory lists the keys of the members.

use keystead_raft::{Enrolment, OwnCertificate};
use keystead_tls::{ClusterId, PeerName, external_ca};

use crate::{
    logical::{ApiError, uuid},
    state::records::ClusterAuthority,
};

/// The certificate of an external CA that was installed on a node before it belongs to a cluster.
#[derive(Clone)]
pub struct ExternalCertificate {
    /// The cluster that the certificate is for.
    pub cluster_id: ClusterId,
    /// Whether this node creates that cluster. Otherwise the node joins it.
    pub creates_cluster: bool,
    /// The certificates of the node and of the CA.
    pub certificate: OwnCertificate,
}

impl ExternalCertificate {
    /// Returns the installed certificate of an enrolment. `None` while it is not installed yet.
    pub fn of(enrolment: &Enrolment) -> Option<Self> {
        Some(Self {
            cluster_id: ClusterId(enrolment.cluster_id),
            creates_cluster: enrolment.creates_cluster,
            certificate: enrolment.certificate.clone()?,
        })
    }

    /// Checks that this node may create the cluster.
    /// If its certificate is for joining a cluster, another node creates the cluster with this id.
    pub fn check_may_create_cluster(&self) -> Result<(), ApiError> {
        if self.creates_cluster {
            return Ok(());
        }
        Err(ApiError::invalid(format!(
            "this node's certificate is for joining cluster {}: initialize the node on which `keystead tls csr` created that id, and this one joins it",
            uuid::format(&self.cluster_id.0)
        )))
    }

    /// Checks that a join response of the leader contains this certificate and its CA.
    pub fn check_join_response(&self, certificate: &[u8], ca_certificate: &[u8]) -> Result<(), String> {
        let same = certificate == self.certificate.cert_der
            && external_ca::is_same_ca(ca_certificate, &self.certificate.ca_cert_der);
        if same {
            return Ok(());
        }
        Err("the cluster does not use the CA of this node's certificate: request a certificate from its CA (`keystead tls csr`)".into())
    }
}

/// Returns the certificate for a joining node: signed by the built-in CA, or its own one, verified.
/// `external_certificate` is the node's certificate of an external CA, or empty.
///
/// # Errors
/// 400 with the reason and the remedy.
pub fn certify(
    authority: &ClusterAuthority,
    csr: &[u8],
    external_certificate: &[u8],
    name: &PeerName,
) -> Result<Vec<u8>, ApiError> {
    match (authority, external_certificate.is_empty()) {
        // While the CA is being replaced, not all members trust the next one yet. The node gets a
        // certificate of the next CA later.
        (ClusterAuthority::BuiltIn { ca, .. }, true) => {
            ca.sign_csr(csr, name).map_err(|_| ApiError::invalid("invalid answer given"))
        }
        (ClusterAuthority::External(ca), false) => {
            check_certificate(ca, csr, external_certificate, name)?;
            Ok(external_certificate.to_vec())
        }
        (ClusterAuthority::BuiltIn { .. }, false) => Err(ApiError::invalid(
            "this cluster uses the built-in CA, but the joining node has a certificate of an external CA. All nodes must use the same kind of CA: remove `enrolment` from that node's data directory and start it again",
        )),
        (ClusterAuthority::External(_), true) => Err(ApiError::invalid(format!(
            "this cluster uses an external CA, but the joining node has no certificate of it: stop it, run `keystead tls csr -cluster-id={}` on it, have the request signed, run `keystead tls install` and start it again",
            uuid::format(&name.cluster_id.0)
        ))),
    }
}

fn check_certificate(
    ca: &[u8],
    csr: &[u8],
    external_certificate: &[u8],
    name: &PeerName,
) -> Result<(), ApiError> {
    let refused = |why: &dyn std::fmt::Display| {
        ApiError::invalid(format!(
            "the joining node's certificate is refused: {why}; create a new request on it with `keystead tls csr -cluster-id={}`",
            uuid::format(&name.cluster_id.0)
        ))
    };
    let identity =
        external_ca::verify_node_certificate(ca, external_certificate).map_err(|error| refused(&error))?;
    if identity.name.cluster_id != name.cluster_id {
        let theirs = uuid::format(&identity.name.cluster_id.0);
        return Err(refused(&format!("it is for cluster {theirs}")));
    }
    if identity.name != *name {
        return Err(refused(&format!("it is for {}, not for {name}", identity.name)));
    }
    // The signed certificate request proves that the node has the key of the certificate.
    if external_ca::verify_csr(csr).map_err(|error| refused(&error))? != identity.spki_sha256 {
        return Err(refused(&"it is for another key than the node's"));
    }
    Ok(())
}

/// Expiry of this node's cluster port certificates, if an external CA signed them, in Unix seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateExpiry {
    /// Expiry of the node's certificate.
    pub certificate_s: i64,
    /// Expiry of the CA's certificate.
    pub ca_s: i64,
    /// Time from which the operator should renew the node's certificate.
    pub renew_certificate_s: i64,
    /// Time from which the operator should renew the CA's certificate.
    pub renew_ca_s: i64,
}

impl CertificateExpiry {
    /// Reads the expiry dates of two certificates in DER. `None` if the built-in CA issued them.
    /// Those do not expire.
    pub fn of(cert_der: &[u8], ca_cert_der: &[u8]) -> Option<Self> {
        if external_ca::is_built_in_ca(ca_cert_der).ok()? {
            return None;
        }
        Some(Self {
            certificate_s: external_ca::not_after_s(cert_der).ok()?,
            ca_s: external_ca::not_after_s(ca_cert_der).ok()?,
            renew_certificate_s: external_ca::renew_from_s(cert_der).ok()?,
            renew_ca_s: external_ca::renew_from_s(ca_cert_der).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use keystead_tls::{ClusterCa, NodeKey, issue};

    const CLUSTER: ClusterId = ClusterId([3; 16]);

    struct Pki(String, zeroize::Zeroizing<String>);

    impl Pki {
        fn new() -> Self {
            let (ca, key) = issue::create_ca("Example CA").unwrap();
            Self(ca, key)
        }

        fn certificate(&self, key: &NodeKey, name: &PeerName) -> Vec<u8> {
            let request = external_ca::create_csr_pem(key, name).unwrap();
            let (_, pem) = external_ca::sign_csr(&self.0, &self.1, &request, 1).unwrap();
            external_ca::certificate_from_pem(&pem, "test").unwrap().to_vec()
        }

        fn authority(&self) -> ClusterAuthority {
            ClusterAuthority::External(external_ca::certificate_from_pem(&self.0, "test").unwrap().to_vec())
        }
    }

    fn name() -> PeerName {
        PeerName { cluster_id: CLUSTER, node_id: "n2".into(), raft_id: 9 }
    }

    fn refusal(authority: &ClusterAuthority, csr: &[u8], external_certificate: &[u8]) -> String {
        certify(authority, csr, external_certificate, &name()).unwrap_err().to_string()
    }

    #[test]
    fn only_a_certificate_for_this_node_is_accepted() {
        let (pki, key) = (Pki::new(), NodeKey::generate().unwrap());
        let csr = key.csr_der("n2", 9).unwrap();
        let good = pki.certificate(&key, &name());
        assert_eq!(certify(&pki.authority(), &csr, &good, &name()).unwrap(), good);

        let foreign = refusal(&Pki::new().authority(), &csr, &good);
        assert!(foreign.contains("was not signed by this CA") && foreign.contains("tls csr"), "{foreign}");
        let other_key = NodeKey::generate().unwrap();
        let stolen = refusal(&pki.authority(), &other_key.csr_der("n2", 9).unwrap(), &good);
        assert!(stolen.contains("another key"), "{stolen}");
        for (other, expected) in [
            (PeerName { node_id: "n3".into(), ..name() }, "it is for node \"n3\""),
            (PeerName { raft_id: 10, ..name() }, "it is for node \"n2\" (Raft id 000000000000000a)"),
            (
                PeerName { cluster_id: ClusterId([4; 16]), ..name() },
                "it is for cluster 04040404-0404-0404-0404-040404040404",
            ),
        ] {
            let text = refusal(&pki.authority(), &csr, &pki.certificate(&key, &other));
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn all_nodes_use_the_same_kind_of_ca() {
        let (pki, key) = (Pki::new(), NodeKey::generate().unwrap());
        let csr = key.csr_der("n2", 9).unwrap();
        let missing = refusal(&pki.authority(), &csr, b"");
        assert!(missing.contains("-cluster-id=03030303-0303-0303-0303-030303030303"), "{missing}");
        let built_in = ClusterAuthority::BuiltIn { ca: ClusterCa::generate(CLUSTER).unwrap(), next: None };
        let mixed = refusal(&built_in, &csr, &pki.certificate(&key, &name()));
        assert!(mixed.contains("built-in CA") && mixed.contains("remove `enrolment`"), "{mixed}");
        certify(&built_in, &csr, b"", &name()).unwrap();
    }

    #[test]
    fn only_one_node_may_create_the_cluster() {
        let certificate = OwnCertificate { cert_der: vec![1], ca_cert_der: vec![2] };
        let mut enrolled = ExternalCertificate { cluster_id: CLUSTER, creates_cluster: true, certificate };
        enrolled.check_may_create_cluster().unwrap();
        enrolled.creates_cluster = false;
        assert!(enrolled.check_may_create_cluster().unwrap_err().to_string().contains("initialize the node"));
    }
}
