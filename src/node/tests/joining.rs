//! Tests of `sys/storage/raft/join`, which needs no token, and of messages between clusters.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    sync::mpsc,
};

use super::*;
use crate::{
    core::node::JoinRequest,
    node::join::joining::{JOIN_RETRY_INTERVAL, MAX_TARGETS},
};

async fn join(node: &VaultNode, address: String) -> Result<bool, ApiError> {
    let join = JoinRequest { leader_api_addr: address, retry: true, ..JoinRequest::default() };
    node.raft_join(join).await
}

/// Starts a server that refuses challenges and reports when it was asked for one.
async fn sealed_member() -> (String, mpsc::UnboundedReceiver<Instant>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let (asked, times) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let read = stream.read(&mut request).await;
            // Other requests ask for its address.
            if read.is_ok_and(|read| request[..read].starts_with(b"PUT"))
                && asked.send(Instant::now()).is_err()
            {
                return;
            }
            let answer =
                "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}";
            // The client may have disconnected.
            drop(stream.write_all(answer.as_bytes()).await);
        }
    });
    (address, times)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manually_named_nodes_are_limited_and_do_not_prevent_init() {
    let f = fixture().await;
    let (address, mut asked) = sealed_member().await;
    assert_eq!(join(&f.node, address.clone()).await, Ok(false));
    // No server listens there.
    for port in 1..MAX_TARGETS {
        assert_eq!(join(&f.node, format!("http://127.0.0.1:{port}")).await, Ok(false));
    }
    let refused = join(&f.node, "http://127.0.0.1:99".to_owned()).await.unwrap_err().to_string();
    assert!(refused.contains("8 other nodes were named already"), "{refused}");
    assert_eq!(join(&f.node, address).await, Ok(false), "it was named before");
    assert_eq!(f.node.join.targets().len(), MAX_TARGETS);

    while asked.try_recv().is_ok() {}
    let first = asked.recv().await.unwrap();
    for _ in 0..2 {
        asked.recv().await.unwrap();
    }
    let fourth = asked.recv().await.unwrap();
    assert!(fourth - first >= JOIN_RETRY_INTERVAL * 2, "four rounds took {:?}", fourth - first);
    init(&f.node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_of_another_cluster_is_accepted_once() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let keys = f.node.keys.current().unwrap();
    let document = f.node.compare_clusters(&Map::new()).unwrap();
    let challenge = STANDARD.decode(document["challenge"].as_str().unwrap()).unwrap();
    let receiver = document["process_id"].as_str().unwrap().as_bytes();
    // The other cluster is unrelated, so this node goes on.
    let parts = [&challenge[..], b"sender", receiver, &[9; 16], &1_u64.to_be_bytes(), &[]];
    let mac = keys.cluster_message_mac("keystead/v2/epoch-claim", &parts).finish();
    let claim = json!({
        "cluster_id": hex::encode([9; 16]),
        "epoch": 1,
        "ancestors": [],
        "challenge": document["challenge"],
        "process_id": "sender",
        "nonce": STANDARD.encode([1; 32]),
        "mac": STANDARD.encode(mac),
    });
    let claim = claim.as_object().unwrap();
    assert!(f.node.compare_clusters(claim).is_ok());
    assert_eq!(f.node.compare_clusters(claim).err(), Some(ApiError::invalid("invalid claim given")));
}
