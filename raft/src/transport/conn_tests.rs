//! Tests that a root key leaves no copy in the buffers of a connection.

use std::os::unix::fs::FileExt as _;

use keystead_tls::{ClusterCa, ClusterId, ClusterTls, NodeKey, PeerIdentity, PeerName, PeerPolicy};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zeroize::Zeroizing;

use super::*;
use crate::{
    keys::root_key_transport::OfferedKeys,
    transport::handshake::{Channel, FEATURE_LEVEL, OLDEST_LEVEL},
};

/// The searched bytes are XORed with this mask, so that the test does not find its own copy.
const MASK: u8 = 0x5a;
const ENDS: KeyHashes = KeyHashes { client: [1; 32], server: [2; 32] };

struct AdmitAll;

impl PeerPolicy for AdmitAll {
    fn admit(&self, _: &PeerIdentity) -> Result<(), String> {
        Ok(())
    }
}

fn member(ca: &ClusterCa, raft_id: u64) -> ClusterTls {
    let key = NodeKey::generate().unwrap();
    let name = PeerName { cluster_id: ca.cluster_id(), node_id: "n".to_owned(), raft_id };
    let certificate = ca.sign_csr(&key.csr_der("n", raft_id).unwrap(), &name).unwrap();
    ClusterTls::new(ca.cluster_id(), &[ca.cert_der()], &certificate, key, Arc::new(AdmitAll)).unwrap()
}

/// Answers one call as the cluster port does.
fn answer(keys: &OfferedKeys, call: &Bytes) -> Bytes {
    match Method::from_u8(call[0]) {
        Some(Method::OfferKey) => Bytes::copy_from_slice(&keys.offer().unwrap()),
        Some(Method::Unseal) => {
            assert_eq!(keys.decrypt(&ENDS, &call[1..]).unwrap().len(), 65);
            Bytes::new()
        }
        _ => Bytes::new(),
    }
}

/// A TLS connection to a peer that decrypts root keys and answers every call.
async fn connected() -> Conn {
    let ca = ClusterCa::generate(ClusterId([7; 16])).unwrap();
    let (near, far) = tokio::io::duplex(64 << 10);
    let accepting = TlsAcceptor::from(member(&ca, 1).server_config()).accept(far);
    let dialling = TlsConnector::from(member(&ca, 2).client_config(Some(1)));
    let dialling = dialling.connect(ClusterTls::server_name(), near);
    let (far, near) = tokio::join!(accepting, dialling);
    let (mut reader, writer) = tokio::io::split(far.unwrap());
    let (answers, queue) = mpsc::channel(8);
    tokio::spawn(write_loop(writer, queue, || 0));
    tokio::spawn(async move {
        let keys = OfferedKeys::default();
        while let Ok(Some(frame)) = frame::read(&mut reader, 1 << 20).await {
            let payload = answer(&keys, &frame.payload);
            let answer = Frame { kind: Kind::Reply, flags: 0, stream: frame.stream, payload };
            answers.send(answer).await.unwrap();
        }
    });
    let hello = Hello {
        feature_level: FEATURE_LEVEL,
        oldest_level: OLDEST_LEVEL,
        version: String::new(),
        epoch: 1,
        node_id: "n".to_owned(),
        raft_id: 1,
        cluster_addr: String::new(),
        api_addr: String::new(),
        boot_id: 1,
        channel: Channel::Control,
        sealed: false,
    };
    let (reader, writer) = tokio::io::split(near.unwrap());
    Conn::start(hello, ENDS, reader, writer, 1 << 20, || 0, |_| {})
}

/// The memory mappings of this process that hold the masked bytes.
fn mappings_with(masked: &[u8; 32]) -> Vec<String> {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let memory = std::fs::File::open("/proc/self/mem").unwrap();
    let mut found = Vec::new();
    for line in maps.lines().filter(|line| line.contains(" rw")) {
        let (start, end) = line.split_once(' ').unwrap().0.split_once('-').unwrap();
        let [start, end] = [start, end].map(|at| u64::from_str_radix(at, 16).unwrap());
        let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
        // A mapping may have gone since the list was read.
        let read = memory.read_at(&mut bytes, start).unwrap_or(0);
        let matches = |window: &[u8]| window.iter().zip(masked).all(|(byte, masked)| byte ^ MASK == *masked);
        if bytes[..read].windows(masked.len()).any(matches) {
            found.push(line.to_owned());
        }
    }
    found
}

/// The mappings that still hold a random key after it was sent and both ends have dropped it.
async fn mappings_after_sending(encrypted: bool) -> Vec<String> {
    let mut masked = [0; 32];
    getrandom::fill(&mut masked).unwrap();
    let conn = connected().await;
    let mut body = Zeroizing::new(vec![0; 33 + masked.len()]);
    for (byte, masked) in body[33..].iter_mut().zip(&masked) {
        *byte = masked ^ MASK;
    }
    let timeout = Duration::from_secs(10);
    let sent = match encrypted {
        true => conn.call_encrypted(Method::Unseal, &body, timeout).await,
        false => conn.call(Method::Certify, &body, timeout).await,
    };
    sent.unwrap();
    drop(body);
    mappings_with(&masked)
}

#[tokio::test]
async fn root_key_leaves_no_copy_in_buffers() {
    assert!(
        !mappings_after_sending(false).await.is_empty(),
        "the search finds a key that was sent in the clear"
    );
    assert_eq!(mappings_after_sending(true).await, [""; 0]);
}
