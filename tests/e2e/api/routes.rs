//! Every API route returns the right status on every node, in every state of the node.

use std::time::Duration;

use crate::common::{one_node, ready_cluster};
use bytes::Bytes;
use keystead::{
    Operation,
    core::pipeline::{
        Access, Action, Route, RunsOn,
        routes::{self, ENGINE_ROUTES},
    },
};
use keystead_chaos::{Client, Cluster, Response};
use serde_json::{Value, json};

/// One request for a route and one of its operations.
struct Visit {
    route: Route,
    method: &'static str,
    path: String,
    body: Value,
}

impl Visit {
    async fn send(&self, client: &Client, headers: &[(&str, &str)]) -> Response {
        let body = if self.body.is_null() { Bytes::new() } else { Bytes::from(self.body.to_string()) };
        let mut headers = headers.to_vec();
        if self.method == "PATCH" {
            headers.push(("Content-Type", "application/merge-patch+json"));
        }
        client.send(self.method, &format!("/v1/{}", self.path), body, &headers).await.unwrap()
    }

    /// Whether the node that receives the request handles it in every state.
    fn is_local(&self) -> bool {
        matches!(self.route.action, Action::Local(_))
    }

    fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

fn method(operation: Operation) -> Option<&'static str> {
    Some(match operation {
        Operation::Read => "GET",
        Operation::List => "LIST",
        Operation::Update => "PUT",
        Operation::Patch => "PATCH",
        Operation::Delete => "DELETE",
        _ => return None, // requested with a query parameter
    })
}

/// Request body that does no harm: the request is refused or changes nothing important.
fn body_for(route: &Route, method: &str) -> Value {
    match (route.path, method) {
        (_, "GET" | "LIST" | "DELETE") => Value::Null,
        ("sys/init", _) => json!({ "secret_shares": 1, "secret_threshold": 1 }),
        ("sys/unseal", _) => json!({ "key": "00" }),
        ("sys/storage/raft/join", _) => json!({ "leader_api_addr": "" }),
        ("sys/storage/raft/remove-peer", _) => json!({ "server_id": "nobody" }),
        ("sys/storage/raft/bootstrap/challenge", _) => json!({ "server_id": "walker" }),
        ("sys/mounts/*", _) => json!({ "type": "kv" }),
        ("sys/generate-root/attempt" | "sys/generate-root/update", _) => json!({ "otp": "short" }),
        ("*", _) => json!({ "data": { "a": "b" } }),
        _ => json!({}),
    }
}

fn visits() -> Vec<Visit> {
    let mut visits = Vec::new();
    for route in routes::all().chain(ENGINE_ROUTES.iter()) {
        for method in route.operations.iter().filter_map(|operation| method(*operation)) {
            let path = match route.path {
                "*" => "secret/data/walk".to_owned(),
                "sys/internal/ui/mounts/*" => "sys/internal/ui/mounts/secret".to_owned(),
                "sys/mounts/*" if method == "GET" => "sys/mounts/secret".to_owned(),
                path => path.replace('*', "walk"),
            };
            // These routes would stop the test. The tests in `cluster/` cover sealing and
            // step-down. The routes for cluster members are not part of the client API.
            let ends = matches!(route.path, "sys/seal" | "sys/step-down" | "auth/token/revoke-self");
            if !ends && route.access != Access::ClusterMember {
                visits.push(Visit { route: *route, method, path, body: body_for(route, method) });
            }
        }
    }
    assert!(visits.len() > 20);
    visits
}

#[tokio::test]
async fn every_route_answers_the_same_on_leader_and_standby() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[0];
    for node in cluster.nodes() {
        node.put("walk", &json!({ "n": 1 })).await.unwrap();
    }
    for visit in visits() {
        let mut statuses = Vec::new();
        for at in [leader, standby] {
            // Start both requests from the same state.
            drop(cluster.at(leader).call("DELETE", "sys/mounts/walk", None).await);
            let answer = visit.send(&cluster.at(at).client(), &[]).await;
            assert_ne!(answer.status, 403, "{} with the root token", visit.name());
            assert!(
                answer.status < 500 || visit.is_local(),
                "{}: {} {}",
                visit.name(),
                answer.status,
                answer.text()
            );
            statuses.push(answer.status);
        }
        if visit.route.path == "sys/health" {
            assert_eq!(statuses, [200, 429]);
        } else if visit.method == "PUT"
            && matches!(visit.route.path, "sys/storage/raft/snapshot" | "sys/storage/raft/snapshot-force")
        {
            // A standby redirects long bodies to the leader instead of forwarding them.
            assert_eq!(statuses, [400, 307]);
        } else {
            assert_eq!(statuses[0], statuses[1], "{} on the leader and on a standby", visit.name());
        }
    }
}

#[tokio::test]
async fn every_protected_route_refuses_requests_without_a_token() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[0];
    for visit in visits() {
        for (place, at) in [("leader", leader), ("standby", standby)] {
            let client = cluster.at(at).client().without_token();
            let answer = visit.send(&client, &[]).await;
            let wants = matches!(visit.route.access, Access::Token | Access::Sudo | Access::OfEngine)
                || visit.route.path == "sys/internal/ui/mounts/*"
                || visit.route.path.starts_with("sys/wrapping/");
            if visit.route.access == Access::KeyShares {
                assert_eq!(answer.status, 403, "{} on the {place}: {}", visit.name(), answer.text());
                assert!(answer.errors().contains("enable_unauthenticated_access"), "{}", answer.text());
            } else if wants {
                assert_eq!(answer.status, 403, "{} on the {place}: {}", visit.name(), answer.text());
                assert_eq!(answer.errors(), "permission denied", "{} on the {place}", visit.name());
            } else {
                assert_ne!(answer.status, 403, "{} on the {place}: {}", visit.name(), answer.text());
            }
        }
    }
    for at in [leader, standby] {
        let client = cluster.at(at).client().without_token();
        assert_eq!(client.call("PUT", "sys/seal", None).await.unwrap().status, 403);
        assert_eq!(client.call("PUT", "sys/step-down", None).await.unwrap().status, 403);
        assert_eq!(
            client.call("GET", "sys/nosuch", None).await.unwrap().status,
            403,
            "a client without a token does not learn which paths exist"
        );
    }
}

#[tokio::test]
async fn wrapped_responses_contain_only_their_token() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    for at in [leader, cluster.others(leader)[0]] {
        for visit in visits() {
            let answer = visit.send(&cluster.at(at).client(), &[("X-Vault-Wrap-TTL", "60")]).await;
            // Status documents ignore the header, as in Vault.
            let is_status = visit.is_local() && (visit.route.path != "sys/init" || visit.method == "GET");
            if answer.status != 200 || is_status {
                continue;
            }
            let body = answer.json();
            assert!(body["wrap_info"]["token"].is_string(), "{}: {}", visit.name(), answer.text());
            assert!(body["data"].is_null() && body["auth"].is_null(), "{}: {}", visit.name(), answer.text());
        }
    }
}

#[tokio::test]
async fn a_standby_redirects_when_forwarding_is_off() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.at(cluster.others(leader)[0]);
    cluster.at(leader).put("walk", &json!({ "n": 1 })).await.unwrap();
    for visit in visits() {
        let answer = visit.send(&standby.client(), &[("X-Vault-No-Request-Forwarding", "false")]).await;
        if visit.route.runs_on() == RunsOn::Leader {
            assert_eq!(answer.status, 307, "{}: {}", visit.name(), answer.text());
            let location = format!("{}/v1/{}", cluster.at(leader).url(), visit.path);
            let names_the_node = matches!(visit.route.path, "sys/ha/safe-to-stop" | "sys/ha/nodes");
            let named = if names_the_node { "?node=" } else { "" };
            let sent_to = answer.header("location").unwrap_or_default();
            assert!(sent_to.starts_with(&format!("{location}{named}")), "{sent_to}");
            assert!(!named.is_empty() || sent_to == location, "{sent_to}");
            assert!(answer.body.is_empty() && answer.header("content-type").is_none());
        } else {
            assert_ne!(answer.status, 307, "{}: {}", visit.name(), answer.text());
        }
    }
    let query = standby
        .client()
        .send(
            "PUT",
            "/v1/secret/data/walk?x=%2Fy&z",
            Bytes::from("{}"),
            &[("X-Vault-No-Request-Forwarding", "1")],
        )
        .await
        .unwrap();
    assert!(query.header("location").unwrap().ends_with("/v1/secret/data/walk?x=%2Fy&z"), "query and all");
}

async fn assert_only_status_requests(cluster: &Cluster) {
    let initialized = cluster.at(0).seal_status().await.unwrap()["initialized"] == true;
    for visit in visits().iter().filter(|visit| !visit.is_local()) {
        // A node without a vault accepts a snapshot without a token, as it accepts `sys/init`. This
        // body is not a valid snapshot.
        if !initialized
            && visit.name().starts_with("PUT sys/storage/raft/snapshot")
            && !visit.name().contains("auto")
        {
            let answer = visit.send(&cluster.at(0).client().without_token(), &[]).await;
            assert!(answer.status == 400 && answer.errors().contains("not a snapshot"), "{}", answer.text());
            continue;
        }
        for client in [cluster.at(0).client(), cluster.at(0).client().without_token()] {
            let answer = visit.send(&client, &[]).await;
            assert_eq!(answer.status, 503, "{}: {}", visit.name(), answer.text());
            assert_eq!(answer.json(), json!({ "errors": ["Vault is sealed"] }), "{}", visit.name());
        }
    }
    let node = cluster.at(0);
    assert_eq!(node.call("GET", "nosuch/path", None).await.unwrap().status, 503);
    assert_eq!(node.call("GET", "sys/leader", None).await.unwrap().status, 503);
    let outside = node.client().send("GET", "/nosuch", Bytes::new(), &[]).await.unwrap();
    assert_eq!((outside.status, outside.json()), (404, json!({ "errors": [] })));
}

#[tokio::test]
async fn an_uninitialized_node_answers_only_status_requests() {
    let cluster = Box::pin(one_node().start()).await.unwrap();
    let node = cluster.at(0);
    assert_only_status_requests(&cluster).await;
    let health = node.call("GET", "sys/health", None).await.unwrap();
    assert_eq!(health.status, 501);
    let body = health.json();
    assert_eq!(
        (&body["initialized"], &body["sealed"], &body["standby"]),
        (&json!(false), &json!(true), &json!(true))
    );
    assert_eq!(body["replication_performance_mode"], "unknown");
    assert_eq!(node.call("GET", "sys/health?uninitcode=222", None).await.unwrap().status, 222);
    assert_eq!(node.call("GET", "sys/init", None).await.unwrap().json(), json!({ "initialized": false }));
    let status = node.seal_status().await.unwrap();
    assert_eq!(
        (&status["initialized"], &status["sealed"], &status["t"]),
        (&json!(false), &json!(true), &json!(0))
    );
    assert_eq!(node.call("PUT", "sys/seal", None).await.unwrap().status, 204);
}

#[tokio::test]
async fn a_sealed_node_answers_only_status_requests() {
    let mut cluster = Box::pin(one_node().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    let node = cluster.at(0);
    assert_only_status_requests(&cluster).await;
    assert_eq!(node.call("GET", "sys/health", None).await.unwrap().status, 503);
    assert_eq!(node.call("GET", "sys/health?sealedcode=222", None).await.unwrap().status, 222);
    assert_eq!(node.call("GET", "sys/health?sealedcode=abc", None).await.unwrap().status, 400);
    assert_eq!(node.call("GET", "sys/init", None).await.unwrap().json(), json!({ "initialized": true }));
    let status = node.seal_status().await.unwrap();
    assert_eq!((&status["initialized"], &status["sealed"]), (&json!(true), &json!(true)));
    assert_eq!((&status["t"], &status["n"], &status["storage_type"]), (&json!(3), &json!(5), &json!("raft")));
    assert!(status.get("cluster_id").is_none());
    assert_eq!(node.call("PUT", "sys/seal", None).await.unwrap().status, 204);
}

#[tokio::test]
async fn health_and_leader_endpoints_show_the_role_of_a_node() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.at(cluster.others(leader)[0]);
    for (query, status) in
        [("", 429), ("?standbyok=true", 200), ("?standbyok", 200), ("?standbycode=222", 222)]
    {
        assert_eq!(
            standby.call("GET", &format!("sys/health{query}"), None).await.unwrap().status,
            status,
            "{query}"
        );
    }
    let body = standby.call("GET", "sys/health", None).await.unwrap().json();
    assert_eq!((&body["standby"], &body["sealed"]), (&json!(true), &json!(false)));
    let told = standby.call("GET", "sys/leader", None).await.unwrap().json();
    assert_eq!(told["is_self"], false);
    assert_eq!(told["leader_address"], cluster.at(leader).url());
    let own = cluster.at(leader).call("GET", "sys/leader", None).await.unwrap().json();
    assert_eq!((&own["is_self"], &own["ha_enabled"]), (&json!(true), &json!(true)));
    standby.wait_for_health(&[429], Duration::from_secs(1)).await.unwrap();
}
