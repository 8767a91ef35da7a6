//! Tests of the PROXY protocol over real sockets.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::{
    api::{ListenerRules, vault::tests::Server},
    config::{AllowList, IpRange, ProxyProtocol},
    core::test_replica::{ROOT, leader, logical},
};

const V1: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 443\r\n";

/// A header of version 2 for 192.0.2.7:5000, with an extension of `padding` bytes.
fn v2(command: u8, padding: u16) -> Vec<u8> {
    let mut header = b"\r\n\r\n\0\r\nQUIT\n".to_vec();
    header.extend([command, 0x11]);
    header.extend((15 + padding).to_be_bytes());
    header.extend([192, 0, 2, 7, 192, 0, 2, 1, 0x13, 0x88, 1, 187, 4]);
    header.extend(padding.to_be_bytes());
    header.extend(vec![0; padding.into()]);
    header
}

fn rules(authorized: &str, deny_unauthorized: bool) -> ListenerRules {
    let settings = ProxyProtocol { authorized: vec![IpRange::parse(authorized).unwrap()], deny_unauthorized };
    ListenerRules { proxy_protocol: Some(settings), ..ListenerRules::default() }
}

fn get(header: &[u8], path: &str, token: &str) -> Vec<u8> {
    let request =
        format!("GET /v1/{path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX-Vault-Token: {token}\r\n\r\n");
    [header, request.as_bytes()].concat()
}

/// Returns the client address that the server sees after this header. Empty if it refuses.
async fn seen(server: &Server, header: &[u8]) -> String {
    let body = server.raw(&get(header, "sys/in-flight-req", ROOT)).await.body;
    let rest = body.split("\"client_remote_address\":\"").nth(1).unwrap_or_default();
    rest.split('"').next().unwrap().rsplit_once(':').unwrap_or_default().0.to_owned()
}

#[tokio::test]
async fn an_authorized_proxy_reports_the_client_address() {
    let server = Server::with_rules(leader(), None, rules("127.0.0.1", true));
    for (header, address) in [
        (V1, "192.0.2.7"),
        (b"PROXY TCP6 2001:db8::7 2001:db8::1 5000 443\r\n", "[2001:db8::7]"),
        (&v2(0x21, 0), "192.0.2.7"),
        (&v2(0x21, 1_000), "192.0.2.7"),
        // Health checks of the load balancer, and direct connections.
        (&v2(0x20, 0), "127.0.0.1"),
        (b"PROXY UNKNOWN\r\n", "127.0.0.1"),
        (b"", "127.0.0.1"),
        // Invalid headers, and a second one from the client.
        (b"PROXY TCP4 nowhere 192.0.2.1 5000 443\r\n", ""),
        (&v2(0x21, 5_000), ""),
        (&[V1, V1].concat(), ""),
    ] {
        assert_eq!(seen(&server, header).await, address, "{}", header.escape_ascii());
    }
    assert_eq!(server.call("PUT", "/v1/secret/data/a", r#"{"data":{}}"#).await.status, 200);
}

#[tokio::test]
async fn a_header_may_arrive_in_pieces() {
    let server = Server::with_rules(leader(), None, rules("127.0.0.1", false));
    for header in [V1, &v2(0x21, 0)] {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        for byte in get(header, "sys/in-flight-req", ROOT) {
            stream.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.contains("192.0.2.7:5000"), "{response}");
    }
}

#[tokio::test]
async fn other_peers_cannot_choose_their_address() {
    for (rules, with_header, without) in [
        (rules("10.0.0.1", false), "127.0.0.1", "127.0.0.1"),
        (rules("10.0.0.1", true), "", ""),
        (ListenerRules::default(), "", "127.0.0.1"),
    ] {
        let server = Server::with_rules(leader(), None, rules);
        assert_eq!(seen(&server, V1).await, with_header);
        assert_eq!(seen(&server, &v2(0x21, 0)).await, with_header);
        assert_eq!(seen(&server, b"").await, without);
    }
}

#[tokio::test]
async fn allow_list_and_bound_cidrs_see_the_client() {
    let clients = AllowList::parse(&["192.0.2.0/24".to_owned()]).unwrap();
    let server = Server::with_rules(leader(), None, ListenerRules { clients, ..rules("127.0.0.1", false) });
    server.node.write("auth/token/roles/r", r#"{"token_bound_cidrs":"192.0.2.7"}"#).await.unwrap();
    let made = server.node.write("auth/token/create/r", r#"{"policies":"default"}"#).await.unwrap();
    let bound = logical(made).auth.unwrap().client_token;
    for (client, token, status) in [
        ("192.0.2.7", bound.expose(), 200),
        ("192.0.2.8", bound.expose(), 403),
        ("192.0.2.8", ROOT, 200),
        ("198.51.100.1", ROOT, 403),
    ] {
        let header = format!("PROXY TCP4 {client} 192.0.2.1 5000 443\r\n");
        let answer = server.raw(&get(header.as_bytes(), "auth/token/lookup-self", token)).await;
        assert_eq!(answer.status, status, "{client}: {}", answer.body);
    }
}

#[tokio::test]
async fn each_client_of_a_proxy_has_its_own_limit() {
    // Each address may have two connections.
    let rules = ListenerRules { max_connections: 8, ..rules("127.0.0.1", false) };
    let server = Server::with_rules(leader(), None, rules);
    let mut open = Vec::new();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(&[V1, b"GET /v1/sys/health HTTP/1.1\r\nHost: x\r\n\r\n"].concat()).await.unwrap();
        stream.read_exact(&mut [0; 12]).await.unwrap();
        open.push(stream);
    }
    assert_eq!(seen(&server, V1).await, "");
    assert_eq!(seen(&server, b"PROXY TCP4 192.0.2.8 192.0.2.1 5000 443\r\n").await, "192.0.2.8");
}
