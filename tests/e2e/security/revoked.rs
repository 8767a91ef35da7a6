//! Key holder operations are audited and protected by their nonce. Revoked tokens are refused on
//! every node, including an isolated one.

use std::time::{Duration, Instant};

use keystead_chaos::{Client, Cluster, wait};
use serde_json::{Value, json};

use crate::common::{allow_rekey_without_token, three_nodes, time_limit};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Empty request body.
static NO_BODY: Value = Value::Null;

#[tokio::test]
async fn revocations_hold_on_every_node() {
    let cluster = Box::pin(allow_rekey_without_token(three_nodes()).with_net().ready()).await.unwrap();
    assert_key_holder_operations_are_audited_and_protected(&cluster).await;
    assert_revoked_tokens_are_refused_on_every_node(&cluster).await;
    assert_isolated_nodes_refuse_revoked_tokens(&cluster).await;
}

async fn status(client: &Client, method: &str, path: &str, body: &Value) -> u16 {
    client.call(method, path, (!body.is_null()).then_some(body)).await.unwrap().status
}

async fn assert_key_holder_operations_are_audited_and_protected(cluster: &Cluster) {
    let node = cluster.at(cluster.leader().await.unwrap());
    let device = json!({ "type": "file", "options": { "file_path": "audit.log" } });
    assert_eq!(status(&node.client(), "PUT", "sys/audit/file", &device).await, 204);
    let outsider = node.client().without_token();
    let [first, second, _] = cluster.shares() else { panic!("three shares") };
    let mut said = vec![first.clone(), second.clone()];
    for (begin, update, how) in [
        ("sys/rekey/init", "sys/rekey/update", json!({ "secret_shares": 3, "secret_threshold": 2 })),
        ("sys/generate-root/attempt", "sys/generate-root/update", json!({})),
    ] {
        let begun = outsider.call("PUT", begin, Some(&how)).await.unwrap().ok().unwrap().json();
        let nonce = begun["nonce"].as_str().unwrap().to_owned();
        let share = json!({ "key": first, "nonce": nonce });
        assert_eq!(status(&outsider, "PUT", update, &share).await, 200);
        let false_nonce = format!("{begin}?nonce=00000000-0000-4000-8000-000000000000");
        for (method, path, body) in [
            ("PUT", begin, how),
            ("PUT", update, json!({ "key": second, "nonce": "x" })),
            ("PUT", update, json!({ "key": second })),
            ("DELETE", begin, Value::Null),
            ("DELETE", false_nonce.as_str(), Value::Null),
        ] {
            assert_eq!(status(&outsider, method, path, &body).await, 400, "{method} {path}");
        }
        let seen = outsider.call("GET", begin, None).await.unwrap().json();
        assert_eq!((&seen["progress"], &seen["nonce"]), (&json!(1), &json!("")), "{seen}");
        assert_eq!(status(&outsider, "DELETE", &format!("{begin}?nonce={nonce}"), &NO_BODY).await, 204);
        said.push(nonce);
        said.extend(begun["otp"].as_str().map(str::to_owned));
    }
    // Two audit entries for each of nine requests per operation, whether they succeeded or not.
    let path = node.data_dir().join("audit/audit.log");
    wait::until("every step to be recorded", time_limit(TIMEOUT), || async {
        let text = std::fs::read_to_string(&path).map_err(|error| error.to_string())?;
        assert!(said.iter().all(|secret| !text.contains(secret.as_str())), "a share, a nonce or a password");
        let of = |path: &str| text.matches(&format!("\"path\":\"sys/{path}")).count();
        match (of("rekey/"), of("generate-root/"), text.matches("127.0.0.1").count()) {
            (18, 18, 36..) => Ok(()),
            counts => Err(format!("{counts:?}")),
        }
    })
    .await
    .unwrap();
}

/// Creates a token and returns its `auth` data.
async fn create_token(client: &Client) -> Value {
    let made = client.call("PUT", "auth/token/create", Some(&json!({ "ttl": "1h" }))).await;
    made.unwrap().ok().unwrap().json()["auth"].take()
}

async fn assert_revoked_tokens_are_refused_on_every_node(cluster: &Cluster) {
    let root = |at: usize| cluster.at(at).client();
    for round in 0..24 {
        let parent = create_token(&root(round % 3)).await;
        let parent_token = parent["client_token"].as_str().unwrap().to_owned();
        let child = create_token(&root((round + 1) % 3).with_token(&parent_token)).await;
        let child = child["client_token"].as_str().unwrap().to_owned();
        let holders: Vec<Client> =
            (0..3).flat_map(|at| [&parent_token, &child].map(|token| root(at).with_token(token))).collect();
        for holder in &holders {
            assert_eq!(status(holder, "GET", "auth/token/lookup-self", &NO_BODY).await, 200);
        }
        let through = (round / 3) % 3;
        let (path, body) = match round % 4 {
            0 => ("auth/token/revoke", json!({ "token": parent_token })),
            1 => ("auth/token/revoke-accessor", json!({ "accessor": parent["accessor"] })),
            2 => ("auth/token/revoke-self", json!({})),
            _ => ("sys/leases/revoke-prefix/auth/token/create", json!({})),
        };
        let revoker = if round % 4 == 2 { root(through).with_token(&parent_token) } else { root(through) };
        assert_eq!(status(&revoker, "PUT", path, &body).await, 204, "{path}");
        let asked = holders.iter().map(|holder| status(holder, "GET", "auth/token/lookup-self", &NO_BODY));
        let answers = futures_util::future::join_all(asked).await;
        assert_eq!(answers, [403; 6], "round {round}: {path} through node {through}");
    }
}

async fn assert_isolated_nodes_refuse_revoked_tokens(cluster: &Cluster) {
    for led in [false, true] {
        let leader = cluster.leader().await.unwrap();
        let cut = if led { leader } else { cluster.others(leader)[0] };
        let policy = |capability: &str| json!({ "policy": format!("path \"secret/data/*\" {{ capabilities = [\"{capability}\"] }}") });
        let others = cluster.others(cut);
        let root = cluster.at(others[0]).client();
        assert_eq!(status(&root, "PUT", "sys/policies/acl/reader", &policy("read")).await, 204);
        cluster.at(others[0]).put("seen", &json!({ "by": "a reader" })).await.unwrap();
        let mut readers = Vec::new();
        for _ in 0..2 {
            let made = root.call("PUT", "auth/token/create", Some(&json!({ "policies": "reader" }))).await;
            let token = made.unwrap().json()["auth"]["client_token"].as_str().unwrap().to_owned();
            let client = cluster.at(cut).client().with_token(&token).with_timeout(Duration::from_millis(500));
            readers.push((token, client));
        }
        let read = async |reader: &Client| {
            let answer = reader.call("GET", "secret/data/seen", None).await;
            answer.map_or(0, |answer| answer.status)
        };
        for (_, reader) in &readers {
            assert_eq!(read(reader).await, 200);
        }
        cluster.net().isolate(cut);
        let leads = cluster.leader_among(&others, TIMEOUT).await.unwrap();
        let root = cluster.at(leads).client();
        let revoked = json!({ "token": readers[0].0 });
        assert_eq!(status(&root, "PUT", "auth/token/revoke", &revoked).await, 204);
        assert_eq!(status(&root, "PUT", "sys/policies/acl/reader", &policy("deny")).await, 204);
        let end = Instant::now() + Duration::from_secs(2);
        while Instant::now() < end {
            for (_, reader) in &readers {
                assert_ne!(read(reader).await, 200, "node {cut}");
            }
        }
        cluster.net().heal();
        cluster.wait_writable(cut, time_limit(TIMEOUT)).await.unwrap();
        for (_, reader) in &readers {
            // The client has a short timeout, so a response may arrive too late.
            wait::until("the reader to be refused", time_limit(TIMEOUT), || async {
                let status = read(reader).await;
                assert_ne!(status, 200, "node {cut}");
                if status == 403 { Ok(()) } else { Err(status.to_string()) }
            })
            .await
            .unwrap();
        }
    }
}
