//! The endpoints about the server itself, over a real state and without a network.

use std::time::{Duration, Instant};

use serde_json::{Map, Value};

use crate::{
    core::{
        node::Warning,
        test_replica::{ROOT, TestNode, cluster, leader, request},
    },
    logical::{ApiError, HealthState, Operation, ResponseBody},
    secret::SecretString,
};

fn data(answer: Result<ResponseBody, ApiError>) -> Map<String, Value> {
    match answer {
        Ok(ResponseBody::Logical(logical)) => logical.data.unwrap_or_default(),
        other => panic!("{other:?}"),
    }
}

fn raw(answer: Result<ResponseBody, ApiError>) -> Value {
    match answer {
        Ok(ResponseBody::Raw(body)) => serde_json::from_str(&body).unwrap(),
        other => panic!("{other:?}"),
    }
}

fn health(answer: Result<ResponseBody, ApiError>) -> (HealthState, Option<u16>) {
    match answer {
        Ok(ResponseBody::Health { state, code, .. }) => (state, code),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn ha_status_is_the_same_on_every_node() {
    let (leader, standby) = cluster();
    for node in [&leader, &standby] {
        let shown = data(node.read("sys/ha-status").await);
        let nodes = shown["nodes"].as_array().unwrap();
        assert_eq!(
            (&nodes[0]["api_address"], &nodes[0]["active_node"]),
            (&"https://n1:8200".into(), &true.into())
        );
        assert_eq!(nodes[0]["last_echo"], Value::Null);
        assert_eq!(nodes[1]["last_echo"], "1970-01-01T00:00:01.000000000Z");
    }
}

#[tokio::test]
async fn only_clients_with_a_token_see_details_of_warnings() {
    let node = leader();
    let warning = Warning::private("/etc/pin: cannot be read".to_owned(), "seal \"hsm\" does not work.");
    *node.node.warnings.lock() = vec![warning, Warning::public("n2 has not answered for 15 s.".to_owned())];
    for path in ["sys/health", "sys/seal-status", "sys/livez"] {
        for (token, details) in [(None, false), (Some("hvs.wrong"), false), (Some(ROOT), true)] {
            let mut request = request(Operation::Read, path, "{}");
            request.token = token.map(|token| SecretString::new(token.to_owned()));
            let body = match node.core.handle(request).await.result.unwrap() {
                ResponseBody::Health { body, .. } | ResponseBody::Raw(body) => body,
                other => panic!("{other:?}"),
            };
            assert_eq!(body.contains("/etc/pin"), details, "{path} {token:?}: {body}");
            assert!(
                body.contains("n2 has not answered") && details != body.contains("valid token"),
                "{body}"
            );
        }
    }
}

#[tokio::test]
async fn health_of_a_node_without_a_leader_is_not_standby() {
    let (_leader, standby) = cluster();
    standby.replica.leadership.send_modify(|leadership| {
        leadership.leader = None;
        leadership.leaderless_since = Instant::now().checked_sub(Duration::from_secs(60));
    });
    for query in ["{}", r#"{"standbyok":"true"}"#] {
        let found = health(standby.call(Operation::Read, "sys/health", query).await);
        assert_eq!(found, (HealthState::Unhealthy, None));
    }
    let query = r#"{"haunhealthycode":"299","removedcode":"298"}"#;
    let found = health(standby.call(Operation::Read, "sys/health", query).await);
    assert_eq!(found, (HealthState::Unhealthy, Some(299)));
}

#[tokio::test]
async fn log_levels_can_be_changed_and_reset() {
    let node = leader();
    let level = async |node: &TestNode| data(node.read("sys/loggers").await)["keystead"].clone();
    assert_eq!(level(&node).await, "info");
    assert_eq!(node.write("sys/loggers", r#"{"level":"debug"}"#).await, Ok(ResponseBody::NoContent));
    assert_eq!(level(&node).await, "debug");
    assert_eq!(node.call(Operation::Delete, "sys/loggers/keystead", "{}").await, Ok(ResponseBody::NoContent));
    assert_eq!(level(&node).await, "info");
    for (path, body) in [
        ("sys/loggers", "{}"),
        ("sys/loggers", r#"{"level":""}"#),
        ("sys/loggers", r#"{"level":"loud"}"#),
        ("sys/loggers", r#"{"level":["debug"]}"#),
        ("sys/loggers/nosuch", r#"{"level":"debug"}"#),
    ] {
        assert!(matches!(node.write(path, body).await, Err(ApiError::Invalid(_))), "{path} {body}");
    }
    assert_eq!(node.read("sys/loggers/nosuch").await, Err(ApiError::NotFound));
}

#[tokio::test]
async fn small_endpoints_respond_as_in_vault() {
    let node = leader();
    let history = data(node.call(Operation::List, "sys/version-history", "{}").await);
    let version = history["keys"][0].as_str().unwrap().to_owned();
    assert_eq!(history["key_info"][version.as_str()]["previous_version"], Value::Null);
    assert!(matches!(node.read("sys/version-history").await, Err(ApiError::UnsupportedOperation { .. })));
    assert_eq!(data(node.read("sys/internal/ui/resultant-acl").await)["root"], true);
    assert!(!data(node.read("sys/host-info").await)["host"]["hostname"].as_str().unwrap().is_empty());
    assert_eq!(data(node.read("sys/replication/status").await)["mode"], "disabled");
    let running = raw(node.read("sys/in-flight-req").await);
    let request = running.as_object().unwrap().values().next().unwrap();
    assert_eq!(request["request_path"], "/v1/sys/in-flight-req");
    assert_eq!(raw(node.read("sys/internal/ui/feature-flags").await)["feature_flags"].to_string(), "[]");
    assert_eq!(
        data(node.write("sys/tools/random/8", r#"{"format":"hex"}"#).await)["random_bytes"]
            .as_str()
            .unwrap()
            .len(),
        16
    );
    assert!(data(node.write("sys/tools/hash/sha2-512", r#"{"input":"YQ=="}"#).await).contains_key("sum"));
    assert!(matches!(node.read("sys/tools/random").await, Err(ApiError::UnsupportedOperation { .. })));
}

#[tokio::test]
async fn help_describes_mounts_and_system_paths() {
    let node = leader();
    for (path, words) in [
        ("secret/", "subkeys/<path>"),
        ("secret/data/a", "subkeys/<path>"),
        ("sys/mounts", "/sys/mounts/<path>"),
        ("sys", "/sys/health"),
    ] {
        let help = raw(node.call(Operation::Help, path, "{}").await);
        assert!(help["help"].as_str().unwrap().contains(words), "{path}: {help}");
        assert!(help["openapi"]["paths"].is_object() && help.as_object().unwrap().contains_key("see_also"));
    }
    assert!(matches!(node.call(Operation::Help, "nosuch/x", "{}").await, Err(ApiError::NoRoute(_))));
    let mut anonymous = request(Operation::Help, "secret/", "{}");
    anonymous.token = None;
    assert_eq!(node.core.handle(anonymous).await.result, Err(ApiError::unauthenticated()));
}

#[tokio::test]
async fn openapi_document_lists_mounts_that_the_caller_can_use() {
    let node = leader();
    let document = raw(node.read("sys/internal/specs/openapi").await);
    assert!(document["paths"]["/secret/data/{path}"]["post"].is_object());
    let mut anonymous = request(Operation::Read, "sys/internal/specs/openapi", "{}");
    anonymous.token = None;
    let document = raw(node.core.handle(anonymous).await.result);
    assert!(document["paths"]["/sys/health"].is_object());
    assert!(document["paths"].get("/secret/data/{path}").is_none());
    let help = raw(node.call(Operation::Help, "secret/data/a", "{}").await);
    assert!(help["openapi"]["paths"]["/secret/config"].is_object());
}

#[tokio::test]
async fn livez_is_200_while_readyz_needs_a_leader() {
    let (leader, standby) = cluster();
    for (node, state) in [(&leader, HealthState::Active), (&standby, HealthState::Standby)] {
        assert_eq!(health(node.read("sys/livez").await), (state, Some(200)));
        assert_eq!(health(node.read("sys/readyz").await), (HealthState::Active, None));
    }
    let coded = standby.call(Operation::Read, "sys/livez", r#"{"standbycode":"299"}"#).await;
    assert_eq!(health(coded).1, Some(299));
    standby.replica.lose_leader();
    assert_eq!(health(standby.read("sys/readyz").await).0, HealthState::Sealed);
    assert_eq!(health(standby.read("sys/livez").await).1, Some(200));
    *leader.node.unsealed.lock() = None;
    assert_eq!(health(leader.read("sys/livez").await), (HealthState::Sealed, Some(200)));
    assert_eq!(health(leader.read("sys/readyz").await), (HealthState::Sealed, None));
    assert_eq!(leader.read("sys/in-flight-req").await, Err(ApiError::Sealed));
}
