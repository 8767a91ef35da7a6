//! A man in the middle between a joining node and the cluster. TLS trusts its certificate, but it
//! does not have the root key.

use crate::common::ready_cluster;
use std::{cell::Cell, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead::seal::{SealConfig, Share};
use keystead_chaos::{Cluster, MockServer, Node, mock_server::ReceivedRequest, wait};
use keystead_raft::Directory;
use keystead_tls::{ClusterCa, ClusterId, NodeKey, PeerName};
use serde_json::{Value, json};

const CHALLENGE: &str = "sys/storage/raft/bootstrap/challenge";
const ANSWER: &str = "sys/storage/raft/bootstrap/answer";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A joining node that only knows the impostor's address.
async fn victim(cluster: &Cluster, impostor: &MockServer) -> Node {
    let mut config = cluster.new_node_config("victim").unwrap();
    config.retry_join = vec![(impostor.address, cluster.pki().ca_file())];
    let node = cluster.node(config);
    node.start().await.unwrap();
    node
}

async fn impostor(cluster: &Cluster) -> MockServer {
    MockServer::start(&cluster.pki().issue("impostor").unwrap()).await.unwrap()
}

/// Forwards a request to the real leader and returns the response.
async fn ask_leader(cluster: &Cluster, path: &str, body: &Value) -> (u16, Value) {
    let leader = cluster.leader().await.unwrap();
    let client = cluster.at(leader).client().without_token();
    let answer = client.call("PUT", path, Some(body)).await.unwrap();
    (answer.status, answer.json())
}

/// Relays requests between the victim and the real leader while the victim is unsealed.
/// `change` modifies requests, `forge` can respond in place of the leader. Returns the victim's
/// responses to challenges and the result of the unseal.
async fn relay(
    cluster: &Cluster,
    impostor: &mut MockServer,
    node: &Node,
    change: impl Fn(&str, &mut Value),
    forge: impl Fn(&str, &Value) -> Option<(u16, Value)>,
) -> (Vec<Value>, keystead_chaos::Result<()>) {
    let mut answers = Vec::new();
    let unsealing = async {
        wait::until("the victim to find the vault", TIMEOUT, || async {
            let status = node.seal_status().await.map_err(|error| error.to_string())?;
            if status["initialized"] == true { Ok(()) } else { Err(status.to_string()) }
        })
        .await?;
        node.unseal(cluster.shares()).await
    };
    let mut unsealing = std::pin::pin!(unsealing);
    loop {
        let asked: ReceivedRequest = tokio::select! {
            result = unsealing.as_mut() => return (answers, result),
            asked = impostor.next() => asked.unwrap(),
        };
        let path = asked.path.trim_start_matches("/v1/").to_owned();
        let mut body = asked.body.clone();
        if path == ANSWER {
            answers.push(body.clone());
        }
        change(&path, &mut body);
        let (status, reply) = match forge(&path, &body) {
            Some(forged) => forged,
            None => ask_leader(cluster, &path, &body).await,
        };
        asked.answer(status, reply);
    }
}

async fn assert_not_joined(cluster: &Cluster, node: &Node) {
    assert!(!node.data_dir().join("identity").exists(), "nothing was stored");
    assert_eq!(node.seal_status().await.unwrap()["sealed"], true);
    let servers = cluster.servers().await.unwrap();
    assert!(servers.iter().all(|server| server["voter"] == true) && servers.len() == 3, "{servers:?}");
}

#[tokio::test]
async fn a_swapped_certificate_request_is_refused() {
    let cluster = ready_cluster().await;
    let mut impostor = impostor(&cluster).await;
    let node = victim(&cluster, &impostor).await;
    let own = NodeKey::generate().unwrap();
    // Each attempt changes a different field. An unknown challenge is not tested here, because the
    // node then requests a new one.
    let fields = ["csr", "server_id", "cluster_addr", "api_addr", "raft_id", "mac"];
    let tries = Cell::new(0);
    let spoil = |path: &str, body: &mut Value| {
        if path == ANSWER {
            let field = fields[tries.get() % fields.len()];
            tries.set(tries.get() + 1);
            let raft_id = u64::from_str_radix(body["raft_id"].as_str().unwrap(), 16).unwrap();
            body[field] = match field {
                "csr" => json!(STANDARD.encode(own.csr_der("victim", raft_id).unwrap())),
                "raft_id" => json!("00000000deadbeef"),
                "mac" => json!(STANDARD.encode([9; 32])),
                _ => json!("127.0.0.1:1"),
            };
        }
    };
    let (answers, result) = Box::pin(relay(&cluster, &mut impostor, &node, spoil, |_, _| None)).await;
    assert!(answers.len() >= fields.len(), "the node retries: {}", answers.len());
    assert!(result.is_err(), "the node stays sealed");
    assert!(node.log().contains("invalid answer given"), "{}", node.log());
    assert_not_joined(&cluster, &node).await;
    // The relay itself works: without changes the node joins.
    let (_, result) = Box::pin(relay(&cluster, &mut impostor, &node, |_, _| {}, |_, _| None)).await;
    result.unwrap();
    wait::until("the victim to be a member", TIMEOUT, || async {
        let servers = cluster.servers().await.map_err(|error| error.to_string())?;
        if servers.len() == 4 { Ok(()) } else { Err(format!("{servers:?}")) }
    })
    .await
    .unwrap();
}

/// A response like the real leader's, but with the impostor's own CA.
fn forged_reply(answer: &Value, cluster_id: [u8; 16], mac: &[u8]) -> Value {
    let ca = ClusterCa::generate(ClusterId(cluster_id)).unwrap();
    let name = PeerName {
        cluster_id: ClusterId(cluster_id),
        node_id: answer["server_id"].as_str().unwrap().to_owned(),
        raft_id: u64::from_str_radix(answer["raft_id"].as_str().unwrap(), 16).unwrap(),
    };
    let csr = STANDARD.decode(answer["csr"].as_str().unwrap()).unwrap();
    let directory = Directory { cluster_id, epoch: 1, ..Directory::default() };
    let directory = directory.encode(|_| Ok::<_, ()>([7; 32])).unwrap();
    json!({ "data": {
        "certificate": STANDARD.encode(ca.sign_csr(&csr, &name).unwrap()),
        "ca_certificate": STANDARD.encode(ca.cert_der()),
        "directory": STANDARD.encode(directory),
        "max_entry_size": STANDARD.encode((1u64 << 20).to_be_bytes()),
        "mac": STANDARD.encode(mac),
    } })
}

#[tokio::test]
async fn replies_without_the_root_key_are_refused() {
    let cluster = ready_cluster().await;
    let mut impostor = impostor(&cluster).await;
    let node = victim(&cluster, &impostor).await;
    let id = ask_leader(&cluster, CHALLENGE, &json!({ "server_id": "victim" })).await.1;
    let cluster_id: [u8; 16] =
        hex::decode(id["data"]["cluster_id"].as_str().unwrap()).unwrap().try_into().unwrap();
    let tries = Cell::new(0);
    let forge = |path: &str, body: &Value| {
        (path == ANSWER).then(|| {
            tries.set(tries.get() + 1);
            // Try an empty MAC, a random one and the victim's own.
            let own = STANDARD.decode(body["mac"].as_str().unwrap()).unwrap();
            let mac = [&[][..], &[5; 32], &own][tries.get() % 3];
            (200, forged_reply(body, cluster_id, mac))
        })
    };
    let (answers, result) = Box::pin(relay(&cluster, &mut impostor, &node, |_, _| {}, forge)).await;
    assert!(answers.len() >= 3, "the node retries: {}", answers.len());
    assert!(result.is_err(), "the node stays sealed");
    assert_not_joined(&cluster, &node).await;
    assert!(
        node.log().contains("the reply is not from a node that holds this vault's root key"),
        "{}",
        node.log()
    );
}

#[tokio::test]
async fn a_joining_node_does_not_decrypt_for_an_impostor() {
    let cluster = ready_cluster().await;
    let mut impostor = impostor(&cluster).await;
    let node = victim(&cluster, &impostor).await;
    let offer = ask_leader(&cluster, CHALLENGE, &json!({ "server_id": "victim" })).await.1;
    let config = STANDARD.decode(offer["data"]["seal_config"].as_str().unwrap()).unwrap();
    let config = SealConfig::decode(&config).unwrap();
    let points: Vec<_> = cluster.shares().iter().map(|share| Share::parse(share).unwrap().point).collect();
    let root = config.unwrap_root_with_shares(&points).unwrap();
    let wrap = config.shamir().unwrap().0.wrap.ciphertext;

    // The complete wrapped root key has the wrong length for a challenge.
    for _ in 0..2 {
        let asked = impostor.next().await.unwrap();
        assert_eq!(asked.path, format!("/v1/{CHALLENGE}"));
        let mut whole = offer.clone();
        whole["data"]["challenge"] = json!(STANDARD.encode(wrap));
        asked.answer(200, whole);
    }
    assert_eq!(node.seal_status().await.unwrap()["initialized"], false, "the offer is ignored");

    // A part of the wrapped key has the right length. The response contains a MAC, not the
    // decrypted part.
    let forge = |path: &str, _: &Value| {
        Some(match path {
            ANSWER => (503, json!({ "errors": ["later"] })),
            _ => {
                let mut piece = offer.clone();
                piece["data"]["challenge"] = json!(STANDARD.encode(&wrap[..32]));
                (200, piece)
            }
        })
    };
    let (answers, result) = Box::pin(relay(&cluster, &mut impostor, &node, |_, _| {}, forge)).await;
    assert!(result.is_err() && !answers.is_empty());
    for answer in &answers {
        let mut fields: Vec<&str> = answer.as_object().unwrap().keys().map(String::as_str).collect();
        fields.sort_unstable();
        let known = [
            "api_addr",
            "certificate",
            "challenge",
            "cluster_addr",
            "csr",
            "feature_level",
            "mac",
            "non_voter",
            "oldest_level",
            "raft_id",
            "server_id",
        ];
        assert_eq!(fields, known);
        for field in ["certificate", "challenge", "csr", "mac"] {
            let bytes = STANDARD.decode(answer[field].as_str().unwrap()).unwrap();
            assert!(
                !bytes.windows(8).any(|piece| root.expose().windows(8).any(|secret| piece == secret)),
                "{field}"
            );
        }
    }
    assert_not_joined(&cluster, &node).await;
}

#[tokio::test]
async fn an_answer_is_valid_once_for_its_challenge() {
    let cluster = ready_cluster().await;
    let mut impostor = impostor(&cluster).await;
    let node = victim(&cluster, &impostor).await;
    let (answers, result) = Box::pin(relay(&cluster, &mut impostor, &node, |_, _| {}, |_, _| None)).await;
    result.unwrap();
    let (status, reply) = ask_leader(&cluster, ANSWER, &answers[0]).await;
    assert_eq!(status, 503, "the challenge is used up: {reply}");
    let fresh = ask_leader(&cluster, CHALLENGE, &json!({ "server_id": "victim" })).await.1;
    let mut moved = answers[0].clone();
    moved["challenge"] = fresh["data"]["challenge"].clone();
    assert_eq!(ask_leader(&cluster, ANSWER, &moved).await.0, 400, "the MAC covers the challenge");
}
