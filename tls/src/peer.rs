//! Node identities in certificates of the cluster port.
//!
//! A node's certificate has exactly one `keystead://` URI among its subject alternative names:
//! `keystead://<cluster id, 32 hex digits>/<Raft id, 16 hex digits>/<node id,
//! percent-encoded>`. The other names in the certificate are informative.

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rustls::CommonState;
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::{Error, Result};

const SCHEME: &str = "keystead://";

/// Maximum length of a node id in bytes.
pub const NODE_ID_MAX_BYTES: usize = 255;

/// Id of a cluster: 128 random bits. A recovery after the loss of the quorum creates a new one.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

impl FromStr for ClusterId {
    type Err = Error;

    /// Parses 32 lowercase hex digits, the format of [`fmt::Display`].
    fn from_str(text: &str) -> Result<ClusterId> {
        let refused = || Error::PeerIdentity("the cluster id is not 32 lowercase hex digits".into());
        if text.len() != 32 || !is_lower_hex(text) {
            return Err(refused());
        }
        u128::from_str_radix(text, 16).map(|id| ClusterId(id.to_be_bytes())).map_err(|_| refused())
    }
}

/// Identity of a node in its certificate: cluster id, node id and Raft id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerName {
    /// The cluster that the node belongs to.
    pub cluster_id: ClusterId,
    /// The operator's name of the node, 1 to [`NODE_ID_MAX_BYTES`] bytes.
    pub node_id: String,
    /// The node's id in Raft. A node with a new data directory gets a new one.
    pub raft_id: u64,
}

impl PeerName {
    /// Returns the `keystead://` URI that represents the node in its certificate.
    pub fn to_uri(&self) -> String {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
        let node_id = utf8_percent_encode(&self.node_id, ESCAPED);
        format!("{SCHEME}{}/{:016x}/{node_id}", self.cluster_id, self.raft_id)
    }

    /// Parses the `keystead://` URI that represents a node in its certificate.
    ///
    /// Other spellings are refused, so that equal names have equal URIs.
    pub(crate) fn from_uri(uri: &str) -> Result<PeerName> {
        let refused = |reason: &str| Error::PeerIdentity(format!("its name {uri:?} {reason}"));
        let rest = uri.strip_prefix(SCHEME).ok_or_else(|| refused("is not a keystead:// URI"))?;
        let mut parts = rest.splitn(3, '/');
        let (Some(cluster), Some(raft_id), Some(node)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(refused("is incomplete"));
        };
        let name = PeerName {
            cluster_id: cluster.parse()?,
            raft_id: u64::from_str_radix(raft_id, 16).map_err(|_| refused("has no Raft id"))?,
            node_id: percent_decode_str(node)
                .decode_utf8()
                .map_err(|_| refused("has a malformed node id"))?
                .into_owned(),
        };
        name.check()?;
        if name.to_uri() != uri {
            return Err(refused("is not in its canonical form"));
        }
        Ok(name)
    }

    /// Checks that the node id is not empty and not too long.
    pub(crate) fn check(&self) -> Result<()> {
        if self.node_id.is_empty() || self.node_id.len() > NODE_ID_MAX_BYTES {
            return Err(Error::PeerIdentity(format!("a node id must have 1 to {NODE_ID_MAX_BYTES} bytes")));
        }
        Ok(())
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {:?} (Raft id {:016x})", self.node_id, self.raft_id)
    }
}

/// Identity of a node and the SHA-256 hashes of its public key and its certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    /// The node's name.
    pub name: PeerName,
    /// SHA-256 of the SubjectPublicKeyInfo in DER, which the member directory pins.
    pub spki_sha256: [u8; 32],
    /// SHA-256 of the certificate in DER.
    pub cert_sha256: [u8; 32],
}

/// Reads the node identity from a certificate in DER, without verifying the certificate.
///
/// [`crate::ClusterTls`] verifies signature, cluster and policy.
///
/// # Errors
/// [`Error::PeerIdentity`] if the certificate is malformed or does not contain exactly one name.
pub fn peer_identity(cert_der: &[u8]) -> Result<PeerIdentity> {
    let certificate = parse_certificate(cert_der)?;
    let mut uris = keystead_uris(&certificate)?;
    let name = match (uris.pop(), uris.pop()) {
        (Some(uri), None) => PeerName::from_uri(uri)?,
        (None, _) => return Err(Error::PeerIdentity("it has no keystead:// name".into())),
        (Some(_), Some(_)) => return Err(Error::PeerIdentity("it has several names".into())),
    };
    Ok(PeerIdentity {
        name,
        spki_sha256: Sha256::digest(certificate.public_key().raw).into(),
        cert_sha256: Sha256::digest(cert_der).into(),
    })
}

/// Returns the identity of the node at the other end of a TLS connection on the cluster port.
///
/// A stream of `tokio_rustls` provides the connection as `get_ref().1`.
///
/// # Errors
/// [`Error::PeerIdentity`] while the handshake is not complete.
pub fn connected_peer(connection: &CommonState) -> Result<PeerIdentity> {
    let certificate = connection.peer_certificates().and_then(|chain| chain.first());
    peer_identity(certificate.ok_or_else(|| Error::PeerIdentity("the peer has sent none yet".into()))?)
}

/// Parses one X.509 certificate in DER. Trailing bytes are an error.
pub(crate) fn parse_certificate(cert_der: &[u8]) -> Result<X509Certificate<'_>> {
    match X509Certificate::from_der(cert_der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(Error::PeerIdentity("it has trailing bytes".into())),
        Err(_) => Err(Error::PeerIdentity("it is not an X.509 certificate".into())),
    }
}

/// Returns the `keystead://` URIs among the subject alternative names of a certificate.
pub(crate) fn keystead_uris<'a>(certificate: &'a X509Certificate<'_>) -> Result<Vec<&'a str>> {
    let names = certificate
        .subject_alternative_name()
        .map_err(|_| Error::PeerIdentity("its subject alternative names are malformed".into()))?;
    let Some(names) = names else { return Ok(Vec::new()) };
    let uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
        _ => None,
    });
    Ok(uris.collect())
}

/// Returns the URI in the certificate of a cluster's built-in CA.
pub(crate) fn ca_uri(cluster_id: ClusterId) -> String {
    format!("{SCHEME}{cluster_id}")
}

/// Returns the cluster id in the certificate of a built-in CA.
pub(crate) fn ca_cluster_id(certificate: &X509Certificate<'_>) -> Result<ClusterId> {
    match keystead_uris(certificate)?.as_slice() {
        [uri] => uri[SCHEME.len()..].parse(),
        _ => Err(Error::PeerIdentity("the CA certificate does not name one cluster".into())),
    }
}

fn is_lower_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(node_id: &str) -> PeerName {
        PeerName { cluster_id: ClusterId([0xab; 16]), node_id: node_id.into(), raft_id: 0x1f }
    }

    #[test]
    fn uri_has_the_documented_format() {
        let hex = "ab".repeat(16);
        assert_eq!(name("n-1.a_b~c").to_uri(), format!("keystead://{hex}/000000000000001f/n-1.a_b~c"));
        assert_eq!(name("a/b c%é").to_uri(), format!("keystead://{hex}/000000000000001f/a%2Fb%20c%25%C3%A9"));
    }

    #[test]
    fn name_can_be_read_back_from_its_uri() {
        for node_id in ["n", "a/b", "../..", "ü%2F", "\u{1}\u{7f}", &"x".repeat(NODE_ID_MAX_BYTES)] {
            assert_eq!(PeerName::from_uri(&name(node_id).to_uri()).unwrap(), name(node_id));
        }
    }

    #[test]
    fn non_canonical_uris_are_refused() {
        let hex = "ab".repeat(16);
        let upper = hex.to_uppercase();
        for uri in [
            format!("https://{hex}/000000000000001f/n"),
            format!("keystead://{hex}/000000000000001f"),
            format!("keystead://{hex}/000000000000001f/"),
            format!("keystead://{upper}/000000000000001f/n"),
            format!("keystead://{hex}00/000000000000001f/n"),
            format!("keystead://+{}/000000000000001f/n", &hex[1..]),
            format!("keystead://{hex}/1f/n"),
            format!("keystead://{hex}/000000000000001F/n"),
            format!("keystead://{hex}/+00000000000001f/n"),
            format!("keystead://{hex}/10000000000000000/n"),
            format!("keystead://{hex}/000000000000001f/a/b"),
            format!("keystead://{hex}/000000000000001f/%6e"),
            format!("keystead://{hex}/000000000000001f/%2f"),
            format!("keystead://{hex}/000000000000001f/%"),
            format!("keystead://{hex}/000000000000001f/%+1"),
            format!("keystead://{hex}/000000000000001f/%FF"),
            format!("keystead://{hex}/000000000000001f/{}", "x".repeat(NODE_ID_MAX_BYTES + 1)),
        ] {
            assert!(PeerName::from_uri(&uri).is_err(), "{uri}");
        }
    }

    #[test]
    fn cluster_id_can_be_read_back_from_hex() {
        let id = ClusterId(*b"\x00\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\x0b\x0c\x0d\x0e\xff");
        assert_eq!(id.to_string(), "000102030405060708090a0b0c0d0eff");
        assert_eq!(id.to_string().parse::<ClusterId>().unwrap(), id);
    }

    #[test]
    fn truncated_and_extended_certificates_are_refused() {
        let ca = crate::ClusterCa::generate(ClusterId([1; 16])).unwrap();
        let key = crate::NodeKey::generate().unwrap();
        let own = PeerName { cluster_id: ClusterId([1; 16]), node_id: "n".into(), raft_id: 5 };
        let certificate = ca.sign_csr(&key.csr_der("n", 5).unwrap(), &own).unwrap();
        let identity = peer_identity(&certificate).unwrap();
        assert_eq!(identity.name, own);
        assert_eq!(identity.spki_sha256, key.spki_sha256());
        for length in 0..certificate.len() {
            assert!(peer_identity(&certificate[..length]).is_err(), "cut at {length}");
        }
        let mut longer = certificate.clone();
        longer.push(0);
        assert!(peer_identity(&longer).is_err());
    }
}
