//! An attacker with a stolen data directory who connects to the cluster port with its certificate.
//!
//! The request bodies are built byte by byte, without the server's own encoders.

use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use keystead_chaos::NodeConfig;
use keystead_raft::{
    FEATURE_LEVEL, Identity,
    test_support::{
        Channel, Hello, KeyHashes, Method, Refusal, codec,
        frame::{self, Frame, Kind},
        root_key_transport,
    },
};
use keystead_tls::{ClusterId, ClusterTls, PeerIdentity, PeerPolicy, connected_peer};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Timeout for one response.
const TIMEOUT: Duration = Duration::from_secs(5);

struct Anybody;

impl PeerPolicy for Anybody {
    fn admit(&self, _: &PeerIdentity) -> Result<(), String> {
        Ok(())
    }
}

/// A stolen node identity.
pub struct Attacker {
    identity: Identity,
    tls: ClusterTls,
    cluster_addr: String,
    api_addr: String,
}

/// Nodes draw a random id at each start. The attacker can use a constant.
const BOOT_ID: u64 = 0x00a7_7ac4;

/// Position of an entry in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// Response to a vote request.
#[derive(Debug)]
pub struct VoteResponse {
    pub term: u64,
    pub last: Position,
    pub granted: bool,
}

impl Attacker {
    /// Loads the identity from a copied data directory.
    /// The attacker announces the addresses of the original node, so that the other nodes see no
    /// change.
    pub fn with_stolen(data: &Path, owner: &NodeConfig) -> Attacker {
        let identity = Identity::load(data).unwrap().expect("the directory of a member");
        let tls = ClusterTls::new(
            ClusterId(identity.cluster_id),
            &identity.authorities(),
            &identity.cert_der,
            identity.key().unwrap(),
            Arc::new(Anybody),
        )
        .unwrap();
        Attacker {
            identity,
            tls,
            cluster_addr: owner.cluster_advertised.to_string(),
            api_addr: owner.api_url(),
        }
    }

    /// Raft id of the stolen identity.
    pub fn raft_id(&self) -> u64 {
        self.identity.raft_id
    }

    /// Opens a TLS connection with the stolen certificate, without a handshake message.
    pub async fn connect(&self, to: SocketAddr) -> io::Result<TlsStream<TcpStream>> {
        let tcp = TcpStream::connect(to).await?;
        let connector = TlsConnector::from(self.tls.client_config(None));
        connector.connect(ClusterTls::server_name(), tcp).await
    }

    /// Handshake message with the stolen identity.
    pub fn hello(&self, channel: Channel) -> Hello {
        Hello {
            feature_level: FEATURE_LEVEL,
            oldest_level: FEATURE_LEVEL,
            version: String::new(),
            epoch: self.identity.epoch,
            node_id: self.identity.node_id.clone(),
            raft_id: self.identity.raft_id,
            cluster_addr: self.cluster_addr.clone(),
            api_addr: self.api_addr.clone(),
            boot_id: BOOT_ID,
            channel,
            sealed: false,
        }
    }

    /// Opens a connection and completes the handshake.
    pub async fn open(&self, to: SocketAddr, channel: Channel) -> Result<Connection, Refusal> {
        let mut stream = self.connect(to).await.unwrap();
        send(&mut stream, Kind::Hello, 0, &codec::encode(&self.hello(channel))).await.unwrap();
        let first = receive(&mut stream).await.unwrap().expect("an answer to the hello");
        match first.kind {
            Kind::Hello => {
                let server = connected_peer(stream.get_ref().1).unwrap().spki_sha256;
                Ok(Connection { stream, key_hashes: KeyHashes { client: self.tls.spki_sha256(), server } })
            }
            Kind::Refused => Err(codec::decode(&first.payload).unwrap()),
            other => panic!("{other:?} in answer to a hello"),
        }
    }
}

/// A connection after the handshake. Calls are made one at a time.
pub struct Connection {
    pub stream: TlsStream<TcpStream>,
    key_hashes: KeyHashes,
}

impl Connection {
    /// Makes a call and returns the response or the reason for the refusal.
    pub async fn call(&mut self, method: Method, body: &[u8]) -> Result<Bytes, String> {
        let payload = [&[method as u8], body].concat();
        send(&mut self.stream, Kind::Call, 7, &payload).await.unwrap();
        let answer = receive(&mut self.stream).await.unwrap().expect("an answer to a call");
        match answer.kind {
            Kind::Reply => Ok(answer.payload),
            Kind::Failed => Err(String::from_utf8_lossy(&answer.payload).into_owned()),
            other => panic!("{other:?} in answer to a call"),
        }
    }

    /// Makes a call whose body is encrypted to a key that the node offers.
    /// Nodes transfer root keys in this way.
    pub async fn call_encrypted(&mut self, method: Method, body: &[u8]) -> Result<Bytes, String> {
        let key = self.call(Method::OfferKey, b"").await?;
        let message = root_key_transport::encrypt(&key, &self.key_hashes, body).unwrap();
        self.call(method, &message).await
    }

    /// Sends a vote request.
    pub async fn ask_for_vote(
        &mut self,
        method: Method,
        term: u64,
        candidate: u64,
        last: Position,
    ) -> VoteResponse {
        let mut body = vote(term, candidate, false);
        write_position(&mut body, Some(last));
        body.put_u8(0);
        let answer = self.call(method, &body).await.unwrap();
        // Layout: vote (term[8] node[8] committed[1]), last position, granted.
        let number = |at: usize| u64::from_be_bytes(answer[at..at + 8].try_into().unwrap());
        assert_eq!(answer[17], 1, "a node with a log");
        let last = Position { term: number(18), index: number(26) };
        VoteResponse { term: number(0), last, granted: answer[34] != 0 }
    }

    /// Sends entries after `previous` as a leader, all marked as committed.
    /// Returns whether the node accepted them.
    pub async fn append(&mut self, term: u64, leader: u64, previous: Position, payloads: &[Bytes]) -> bool {
        let mut body = vote(term, leader, true);
        write_position(&mut body, Some(previous));
        let last = Position { term, index: previous.index + payloads.len() as u64 };
        write_position(&mut body, Some(last));
        body.put_u32(payloads.len() as u32);
        for (index, payload) in (previous.index + 1..).zip(payloads) {
            body.put_u64(term);
            body.put_u64(index);
            body.put_u32(payload.len() as u32);
            body.put_slice(payload);
        }
        send(&mut self.stream, Kind::Append, 1, &body).await.unwrap();
        // The node closes the connection if no correct leader could send the request.
        let Ok(Some(answer)) = receive(&mut self.stream).await else { return false };
        // A response of 0 and the new last position means that all entries were accepted.
        let mut taken = BytesMut::from(&[0u8][..]);
        write_position(&mut taken, Some(last));
        answer.kind == Kind::Appended && answer.payload == taken
    }
}

fn vote(term: u64, node: u64, committed: bool) -> BytesMut {
    let mut out = BytesMut::new();
    out.put_u64(term);
    out.put_u64(node);
    out.put_u8(u8::from(committed));
    out
}

fn write_position(out: &mut BytesMut, position: Option<Position>) {
    match position {
        None => out.put_u8(0),
        Some(position) => {
            out.put_u8(1);
            out.put_u64(position.term);
            out.put_u64(position.index);
        }
    }
}

/// Sends one frame.
pub async fn send(
    stream: &mut TlsStream<TcpStream>,
    kind: Kind,
    number: u64,
    payload: &[u8],
) -> io::Result<()> {
    let frame = Frame { kind, flags: 0, stream: number, payload: Bytes::copy_from_slice(payload) };
    frame::write(stream, &frame).await?;
    stream.flush().await
}

/// Waits for one frame. Returns `None` if the other side closes the connection.
pub async fn receive(stream: &mut TlsStream<TcpStream>) -> io::Result<Option<Frame>> {
    match tokio::time::timeout(TIMEOUT, frame::read(stream, frame::REQUEST_LIMIT)).await {
        Ok(Ok(frame)) => Ok(frame),
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}
