//! Attacks with a copy of a sealed node's disk: running it as a second node, and using its identity
//! in another program.

use std::{path::PathBuf, time::Duration};

use bytes::{Bytes, BytesMut};
use keystead_chaos::{Cluster, node::copy_directory, ports, wait};
use keystead_raft::test_support::{Channel, Method, frame};
use keystead_storage::{DataDir, RaftLog as _, SegmentLog};
use serde_json::json;

use super::{
    attacker::{self, Attacker, Position, VoteResponse},
    rekey,
};
use crate::common::{ready_cluster, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Stops a standby and copies its disk. Returns the node's number and the path of the copy.
async fn steal(cluster: &Cluster) -> (usize, PathBuf) {
    let leader = cluster.leader().await.unwrap();
    let stolen = cluster.others(leader)[0];
    cluster.at(stolen).stop().await.unwrap();
    let copy = cluster.directory().join("stolen");
    copy_directory(&cluster.at(stolen).data_dir(), &copy).unwrap();
    (stolen, copy)
}

#[tokio::test]
async fn a_clone_next_to_its_original_is_refused() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let (stolen, copy) = steal(&cluster).await;
    Box::pin(cluster.start_and_unseal(stolen)).await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();

    let mut config = cluster.at(stolen).config();
    config.data = copy;
    (config.api, config.cluster) = (ports::free().unwrap(), ports::free().unwrap());
    config.cluster_advertised = config.cluster;
    let directory = cluster.directory().join("clone");
    let clone =
        keystead_chaos::Node::new(config, directory, crate::common::BINARY.into(), Some(cluster.tls()));
    clone.start().await.unwrap();

    wait::until_now("a node to report the clone", TIMEOUT, || {
        let logs: String = cluster.nodes().iter().map(|node| node.log()).collect();
        if logs.contains("copy of the other's data directory") {
            Ok(())
        } else {
            Err("no log mentions a clone".into())
        }
    })
    .await
    .unwrap();
    let client = clone.client().with_token(&cluster.keys().root_token);
    for path in ["secret/data/kept", "sys/mounts", "auth/token/lookup-self"] {
        assert_eq!(client.call("GET", path, None).await.unwrap().status, 503, "{path}");
    }
    for at in 0..3 {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(cluster.at(at).get("kept").await.unwrap().unwrap()["n"], 1);
    }
    assert_eq!(clone.seal_status().await.unwrap()["sealed"], true);
}

#[tokio::test]
async fn a_stolen_sealed_disk_cannot_serve_or_lead() {
    let cluster = ready_cluster().await;
    let (stolen, copy) = steal(&cluster).await;
    let attacker = Attacker::with_stolen(&copy, &cluster.at(stolen).config());
    let request = b"whatever a request looks like";
    for at in cluster.others(stolen) {
        let to = cluster.at(at).config().cluster;
        for channel in [Channel::Requests, Channel::Bulk, Channel::Control, Channel::Snapshot] {
            let mut line = attacker.open(to, channel).await.unwrap();
            for method in [Method::Forward, Method::ReadIndex, Method::Certify, Method::RootKey] {
                let refused = line.call(method, request).await.unwrap_err();
                assert!(
                    refused.contains("the caller has not proved that it holds the root key"),
                    "{channel:?} {method:?}: {refused}"
                );
            }
            for proof in [&[][..], &[0; 32], &[0xff; 32]] {
                assert!(line.call(Method::ProveRootKey, proof).await.is_err(), "{channel:?}");
            }
            assert!(line.call(Method::Forward, request).await.is_err(), "a false proof grants no access");
        }
        let mut line = attacker.open(to, Channel::Control).await.unwrap();
        let beyond = Position { term: 1_000, index: 1_000_000 };
        for method in [Method::PreVote, Method::Vote] {
            let response = line.ask_for_vote(method, 1_001, attacker.raft_id(), beyond).await;
            assert!(!response.granted, "{method:?} while a leader lives: {response:?}");
        }
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
    }
    // The original node returns to an unchanged cluster.
    Box::pin(cluster.start_and_unseal(stolen)).await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_sealed_clone_does_not_get_the_new_root_key() {
    let mut cluster = ready_cluster().await;
    let (stolen, copy) = steal(&cluster).await;
    let node = cluster.at(stolen);
    // The copy runs at the address of the original and follows the log.
    node.configure(|config| config.data = copy);
    node.start().await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let through = cluster.at(cluster.others(stolen)[0]);
    let old = cluster.shares()[..3].to_vec();
    let new = rekey(through, &old).await;
    through.put("kept", &json!({ "n": 1 })).await.unwrap();
    let config_is_there = || async {
        let judged = node.call("PUT", "sys/verify-share", Some(&json!({ "key": old[0] }))).await?;
        match judged.errors().contains("enter a newer share") {
            true => Ok(()),
            false => Err(keystead_chaos::Error::Broken(judged.text())),
        }
    };
    wait::until("the copy to know of the new generation", TIMEOUT, config_is_there).await.unwrap();
    let status = node.seal_status().await.unwrap();
    assert_eq!((&status["sealed"], &status["progress"]), (&json!(true), &json!(0)), "{status}");
    assert!(node.unseal(&old).await.unwrap_err().to_string().contains("enter a newer share"));
    node.unseal(&new[..2]).await.unwrap();
    cluster.replace_shares(new);
    cluster.wait_writable(stolen, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_stolen_disk_cannot_unseal_other_nodes() {
    let cluster = ready_cluster().await;
    let (stolen, copy) = steal(&cluster).await;
    let attacker = Attacker::with_stolen(&copy, &cluster.at(stolen).config());
    let victim = cluster.others(stolen)[0];
    cluster.at(victim).kill();
    cluster.at(victim).start().await.unwrap();
    let mut line = attacker.open(cluster.at(victim).config().cluster, Channel::Control).await.unwrap();
    let commitment = [&[1][..], &[7; 64]].concat();
    for body in [&[][..], &[1; 65], &[0xff; 4096], &commitment] {
        let refused = line.call_encrypted(Method::Unseal, body).await.unwrap_err();
        assert!(refused.contains("cannot be decoded") || refused.contains("another"), "{refused}");
        let refused = line.call(Method::Unseal, body).await.unwrap_err();
        assert!(refused.contains("was not encrypted to this node's key"), "{refused}");
    }
    assert_eq!(cluster.at(victim).seal_status().await.unwrap()["sealed"], true);
}

#[tokio::test]
async fn a_removed_member_loses_its_connections() {
    let cluster = ready_cluster().await;
    let (stolen, copy) = steal(&cluster).await;
    let name = json!({ "server_id": cluster.at(stolen).name() });
    let through = cluster.others(stolen)[0];
    let attacker = Attacker::with_stolen(&copy, &cluster.at(stolen).config());
    // Open connections on every channel before the removal.
    let mut live = Vec::new();
    for at in cluster.others(stolen) {
        for channel in
            [Channel::Control, Channel::Bulk, Channel::Snapshot, Channel::Requests, Channel::ReadIndex]
        {
            let mut line = attacker.open(cluster.at(at).config().cluster, channel).await.unwrap();
            line.call(Method::Ping, b"").await.unwrap();
            live.push((at, channel, line));
        }
    }
    cluster.at(through).call("PUT", "sys/storage/raft/remove-peer", Some(&name)).await.unwrap().ok().unwrap();
    for (at, channel, mut line) in live {
        let read = frame::read(&mut line.stream, frame::REQUEST_LIMIT);
        let ended = tokio::time::timeout(TIMEOUT, read).await;
        assert!(matches!(ended, Ok(Ok(None) | Err(_))), "{channel:?} to {at} is still open: {ended:?}");
    }
    for at in cluster.others(stolen) {
        let to = cluster.at(at).config().cluster;
        wait::until("the removal to be known", TIMEOUT, || async {
            // Either the TLS handshake or the response to the hello message may refuse.
            let Ok(mut stream) = attacker.connect(to).await else { return Ok(()) };
            let hello = keystead_raft::test_support::codec::encode(&attacker.hello(Channel::Control));
            drop(attacker::send(&mut stream, frame::Kind::Hello, 0, &hello).await);
            match attacker::receive(&mut stream).await {
                Ok(Some(frame)) if frame.kind == frame::Kind::Hello => Err("the hello message was accepted"),
                _ => Ok(()),
            }
        })
        .await
        .unwrap();
    }
}

/// Encoded command entries of a stolen log, oldest first.
async fn stolen_commands(copy: PathBuf) -> Vec<Bytes> {
    let read = move || {
        let log = SegmentLog::open(&DataDir::open(&copy).unwrap()).unwrap();
        let bounds = log.bounds();
        let first = bounds.purged.map_or(0, |id| id.index + 1);
        let records = log.read(first, bounds.last.unwrap().index + 1, usize::MAX).unwrap();
        records
            .into_iter()
            .map(|record| record.payload)
            .filter(|p| keystead_raft::test_support::entry::is_command(p))
            .collect()
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}

/// Waits until the logs of the given nodes end at the same position.
/// Returns it with the highest term.
async fn log_end(cluster: &Cluster, attacker: &Attacker, nodes: &[usize]) -> (Position, u64) {
    wait::until("the logs to end alike", TIMEOUT, || async {
        let mut responses: Vec<VoteResponse> = Vec::new();
        for at in nodes {
            let mut line = attacker.open(cluster.at(*at).config().cluster, Channel::Control).await.unwrap();
            let nowhere = Position { term: 0, index: 0 };
            responses.push(line.ask_for_vote(Method::PreVote, 0, attacker.raft_id(), nowhere).await);
        }
        let alike = responses.iter().all(|response| response.last == responses[0].last);
        let term = responses.iter().map(|response| response.term).max().unwrap();
        if alike { Ok((responses[0].last, term)) } else { Err(format!("{responses:?}")) }
    })
    .await
    .unwrap()
}

#[tokio::test]
async fn replayed_log_entries_change_nothing() {
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    for value in ["old", "newer", "newest"] {
        cluster.at(0).put("replayed", &json!({ "value": value })).await.unwrap();
    }
    cluster.at(0).call("DELETE", "secret/metadata/gone", None).await.unwrap();
    cluster.at(0).put("gone", &json!({ "value": "deleted soon" })).await.unwrap();
    cluster.at(0).call("DELETE", "secret/metadata/gone", None).await.unwrap().ok().unwrap();
    let (stolen, copy) = steal(&cluster).await;
    let commands = stolen_commands(copy.clone()).await;
    assert!(commands.len() >= 6, "{} commands were stolen", commands.len());

    let attacker = Attacker::with_stolen(&copy, &cluster.at(stolen).config());
    let victims = cluster.others(stolen);
    let (last, term) = log_end(&cluster, &attacker, &victims).await;
    for at in &victims {
        let mut line = attacker.open(cluster.at(*at).config().cluster, Channel::Bulk).await.unwrap();
        // Raft does not tolerate Byzantine nodes, so the entries enter the log. They must not
        // change the state.
        assert!(
            line.append(term + 5, attacker.raft_id(), last, &commands).await,
            "the node must accept the replayed entries"
        );
    }
    for at in &victims {
        cluster.wait_writable(*at, TIMEOUT).await.unwrap();
    }
    Box::pin(cluster.start_and_unseal(stolen)).await.unwrap();
    for node in cluster.nodes() {
        assert_eq!(node.get("replayed").await.unwrap().unwrap()["value"], "newest", "on {}", node.name());
        let metadata = node.call("GET", "secret/metadata/replayed", None).await.unwrap().data();
        assert_eq!(metadata["current_version"], 3);
        assert_eq!(node.get("gone").await.unwrap(), None, "on {}", node.name());
    }
}

#[tokio::test]
async fn a_forged_log_entry_stops_only_its_node() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let (stolen, copy) = steal(&cluster).await;
    let command = stolen_commands(copy.clone()).await.pop().unwrap();
    let attacker = Attacker::with_stolen(&copy, &cluster.at(stolen).config());
    let leader = cluster.leader_among(&cluster.others(stolen), TIMEOUT).await.unwrap();
    let victim = cluster.others(stolen).into_iter().find(|at| *at != leader).unwrap();
    let (last, term) = log_end(&cluster, &attacker, &[victim]).await;

    // Layout: kind[1] format[1] cluster_id[16] epoch[8] term[8] sequence[8]. All fields that need
    // no key are valid.
    let mut forged = BytesMut::from(&command[..]);
    forged[26..34].copy_from_slice(&(term + 5).to_be_bytes());
    forged[34..42].copy_from_slice(&u64::MAX.to_be_bytes());
    let mut line = attacker.open(cluster.at(victim).config().cluster, Channel::Bulk).await.unwrap();
    line.append(term + 5, attacker.raft_id(), last, &[forged.freeze()]).await;
    wait::until_now("the victim to say why it stops", TIMEOUT, || {
        let log = cluster.at(victim).log();
        let tail = log[log.len().saturating_sub(800)..].to_owned();
        if log.contains("tag") && (log.contains("forged") || log.contains("wrong")) {
            Ok(())
        } else {
            Err(tail)
        }
    })
    .await
    .unwrap();
    drop(line);
    Box::pin(cluster.start_and_unseal(stolen)).await.unwrap();
    for at in [leader, stolen] {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(cluster.at(at).get("kept").await.unwrap().unwrap()["n"], 1);
    }
}

#[tokio::test]
async fn an_append_that_contradicts_committed_entries_is_refused() {
    let cluster = ready_cluster().await;
    for n in 0..5 {
        cluster.at(0).put("kept", &json!({ "n": n })).await.unwrap();
    }
    let (stolen, copy) = steal(&cluster).await;
    let command = stolen_commands(copy.clone()).await.pop().unwrap();
    let attacker = Attacker::with_stolen(&copy, &cluster.at(stolen).config());
    let leader = cluster.leader_among(&cluster.others(stolen), TIMEOUT).await.unwrap();
    let victim = cluster.others(stolen).into_iter().find(|at| *at != leader).unwrap();
    let (last, term) = log_end(&cluster, &attacker, &[victim]).await;
    let before_it = Position { term: last.term, index: last.index - 1 };
    let mut line = attacker.open(cluster.at(victim).config().cluster, Channel::Bulk).await.unwrap();
    assert!(
        !line.append(term + 5, attacker.raft_id(), before_it, &[command]).await,
        "the append was accepted"
    );
    drop(line);

    Box::pin(cluster.start_and_unseal(stolen)).await.unwrap();
    for at in [leader, stolen] {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(cluster.at(at).get("kept").await.unwrap().unwrap()["n"], 4);
    }
    cluster.wait_writable(victim, TIMEOUT).await.unwrap();
}
