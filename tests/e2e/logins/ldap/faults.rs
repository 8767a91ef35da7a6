//! Directories that are dead or hostile, and leaders that die during a rotation.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{Slapd, configure, enable, login, post, single_node, try_login, write};
use crate::common::ready_cluster;

/// Starts a server that accepts the first bind, and then sends `bytes` again and again.
async fn hostile_server(bytes: Vec<u8>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"\x30\x0c\x02\x01\x01\x61\x07\x0a\x01\x00\x04\x00\x04\x00").await.unwrap();
        while stream.write_all(&bytes).await.is_ok() {}
    });
    address
}

#[tokio::test]
async fn hostile_directory_only_fails_the_login() {
    let cluster = single_node().await;
    let node = cluster.at(0);
    enable(node, json!({ "binddn": "cn=a", "bindpass": "search-secret" })).await;
    let header = |length: u32| [&[0x30, 0x84][..], &length.to_be_bytes()[..]].concat();
    let nested: Vec<u8> = (0..100_000).rev().flat_map(|depth| header(6 * depth)).collect();
    let reference = [&header(1_007)[..], &b"\x02\x01\x02\x73\x82\x03\xe8"[..], &[0; 1_000][..]].concat();
    for (bytes, reason) in [
        (b"HTTP/1.1 400 Bad Request\r\n".to_vec(), "malformed"),
        (b"\x30\x00".to_vec(), "malformed"),
        // An entry without attributes, one with a DN that is not UTF-8, and an unknown operation.
        (b"\x30\x08\x02\x01\x02\x64\x03\x04\x01a".to_vec(), "malformed"),
        (b"\x30\x0a\x02\x01\x02\x64\x05\x04\x01\xff\x30\x00".to_vec(), "malformed"),
        (b"\x30\x05\x02\x01\x02\x7e\x00".to_vec(), "malformed"),
        (nested, "malformed"),
        (header(u32::MAX), "more than 4 MiB"),
        (reference, "more than 4 MiB"),
    ] {
        let address = hostile_server(bytes).await;
        configure(node, json!({ "url": format!("ldap://{address}") })).await;
        let response = try_login(node, "ana", "pw-ana").await;
        assert!(
            response.status == 500 && response.text().contains("ldap operation failed"),
            "{}",
            response.text()
        );
        let is_logged = |line: &str| line.contains(&address.to_string()) && line.contains(reason);
        let logged = keystead_chaos::wait::until(reason, Duration::from_secs(30), || async {
            let log = node.log();
            if log.lines().any(is_logged) { Ok(log) } else { Err(log) }
        });
        assert!(!logged.await.unwrap().contains("panicked"), "{}", node.log());
    }
}

#[tokio::test]
async fn waiting_logins_do_not_stop_the_writes_of_a_standby() {
    let cluster = ready_cluster().await;
    let standby = cluster.at((cluster.leader().await.unwrap() + 1) % 3);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = json!({ "url": format!("ldap://{}", silent.local_addr().unwrap()) });
    for mount in 0..10 {
        write(standby, &format!("sys/auth/{mount}"), json!({ "type": "ldap" })).await;
        write(standby, &format!("auth/{mount}/config"), config.clone()).await;
    }
    let (mut logins, mut accepted) = (JoinSet::new(), Vec::new());
    // A connection between nodes has 256 slots for its other calls. A mount has 32 connections.
    for number in 0..270 {
        let client = standby.client().without_token().with_timeout(Duration::from_secs(60));
        let (path, body) = (format!("auth/{}/login/u{number}", number % 10), json!({ "password": "p" }));
        logins.spawn(
            async move { client.call("POST", &path, Some(&body)).await.map(|response| response.text()) },
        );
        tokio::select! {
            ended = logins.join_next() => panic!("login {number} has waited for another one: {ended:?}"),
            connection = silent.accept() => accepted.push(connection.unwrap()),
        }
    }
    standby.put("app", &json!({ "a": "b" })).await.unwrap();
    assert!(logins.try_join_next().is_none(), "the write has waited for a login");
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn silent_server_delays_only_its_own_logins() {
    let cluster = single_node().await;
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    let node = cluster.at(0);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    enable(node, slapd.config()).await;
    write(node, "sys/auth/dead", json!({ "type": "ldap" })).await;
    write(node, "auth/dead/config", json!({ "url": format!("ldap://{address}") })).await;
    let waiting = join_all((0..50).map(|_| post(node, "auth/dead/login/ana", json!({ "password": "p" }))));
    let others = async {
        let _first = silent.accept().await.unwrap();
        login(node, "ana", "pw-ana").await;
        let url = format!("ldap://127.0.0.1:1, ldap://{address}, ldap://{}", slapd.plain);
        configure(node, json!({ "url": url, "request_timeout": 2 })).await;
        login(node, "ana", "pw-ana").await;
    };
    tokio::select! {
        _ = waiting => panic!("the logins did not wait"),
        () = Box::pin(others) => {}
    }
}

/// Passes `count` requests to a server, and returns the connection when the next one arrives.
async fn pass_requests(listener: &TcpListener, server: SocketAddr, count: usize) -> TcpStream {
    let (mut client, _) = listener.accept().await.unwrap();
    let (mut server, mut bytes) = (TcpStream::connect(server).await.unwrap(), vec![0; 4_096]);
    for _ in 0..count {
        let length = client.read(&mut bytes).await.unwrap();
        server.write_all(&bytes[..length]).await.unwrap();
        let length = server.read(&mut bytes).await.unwrap();
        client.write_all(&bytes[..length]).await.unwrap();
    }
    assert_ne!(client.read(&mut bytes).await.unwrap(), 0);
    client
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn working_password_remains_if_the_leader_dies_during_a_rotation() {
    let cluster = ready_cluster().await;
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    enable(cluster.at(0), slapd.config()).await;
    // The requests are: a bind with the new password, one with the old, the change, and a check.
    for passed in [0, 2, 3] {
        let leader = cluster.leader().await.unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("ldap://{}", proxy.local_addr().unwrap());
        configure(cluster.at(leader), json!({ "rotation_url": url })).await;
        let rotation = Box::pin(post(cluster.at(leader), "auth/ldap/config/rotate-root", json!({})));
        let _connection = tokio::select! {
            response = rotation => panic!("the rotation has ended: {}", response.text()),
            connection = Box::pin(pass_requests(&proxy, slapd.plain, passed)) => connection,
        };
        cluster.at(leader).kill();
        let next = cluster.leader_among(&cluster.others(leader), Duration::from_secs(30)).await.unwrap();
        let node = cluster.at(next);
        login(node, "ana", "pw-ana").await;
        configure(node, json!({ "rotation_url": "" })).await;
        write(node, "auth/ldap/config/rotate-root", json!({})).await;
        login(node, "ana", "pw-ana").await;
        cluster.start_and_unseal(leader).await.unwrap();
    }
}
