//! The vault as a whole, over a real state and without a network.

mod access;
mod canonical;
pub mod engine_routes;
mod fuzz;
mod holdings;
mod identity;
mod kv;
mod ldap;
pub mod leases;
pub mod mount_view;
mod other_servers;
mod page;
mod pki;
mod restriction;
mod rights;
mod ssh;
mod sys;
pub mod token;
mod transit;
mod without_quorum;

use std::{sync::Arc, time::Duration};

use keystead_raft::DiskShortage;
use keystead_storage::{RequestId, Txn};
use serde_json::Value;

use self::kv::{kv1, sweep_all};
use super::{
    Core, Progress,
    node::Node,
    pipeline::{
        Access, Action, RunsOn,
        routes::{self, ENGINE_ROUTES},
        single_flight::LeaderOutcome,
    },
    test_replica::{Fault, ROOT, TestNode, cluster, leader, request},
};
use crate::{
    barrier::MountId,
    logical::{
        ApiError, HealthState, Operation, ResponseBody, new_request_id,
        record::{Record, kind},
    },
    policy::{PolicyEpoch, PolicyText},
    state::{MountTable, Transaction, seal_record},
};

#[tokio::test]
async fn remount_keeps_all_data() {
    let (node, standby) = cluster();
    node.write("secret/data/a", r#"{"data":{"p":1}}"#).await.unwrap();
    let moved = standby.write("sys/remount", r#"{"from":"secret/","to":"/team/kv"}"#).await;
    let Ok(ResponseBody::Logical(moved)) = moved else { panic!("{moved:?}") };
    assert!(moved.also_top_level);
    let id = moved.data.unwrap()["migration_id"].as_str().unwrap().to_owned();
    for node in [&node, &standby] {
        assert_eq!(node.data("team/kv/data/a").await["data"]["p"].to_string(), "1");
        assert!(matches!(node.read("secret/data/a").await, Err(ApiError::NoRoute(_))));
        let status = node.data(&format!("sys/remount/status/{id}")).await;
        assert_eq!(status["migration_info"]["status"], "success");
        assert_eq!(status["migration_info"]["target_mount"], "team/kv/");
    }
    assert_eq!(node.read("sys/remount/status/other").await, Err(ApiError::NotFound));
    for body in [
        "{}",
        r#"{"from":"team/kv"}"#,
        r#"{"from":"no","to":"x"}"#,
        r#"{"from":"team/kv","to":"sys/x"}"#,
        r#"{"from":"team/kv","to":"a//b"}"#,
        r#"{"from":"team/kv","to":"a/../b"}"#,
        r#"{"from":["x"],"to":5}"#,
    ] {
        assert!(matches!(node.write("sys/remount", body).await, Err(ApiError::Invalid(_))), "{body}");
    }
}

#[tokio::test]
async fn tune_shows_effective_settings() {
    let node = leader();
    kv1(&node).await;
    assert_eq!(node.data("sys/mounts/kv1/tune").await["max_lease_ttl"].to_string(), "2764800");
    let tuned =
        r#"{"default_lease_ttl":"10m","max_lease_ttl":"1h","description":"d","listing_visibility":"unauth"}"#;
    assert_eq!(node.write("sys/mounts/kv1/tune", tuned).await, Ok(ResponseBody::NoContent));
    assert_eq!(node.data("sys/mounts/kv1/tune").await["default_lease_ttl"].to_string(), "600");
    node.write("kv1/a", r#"{"a":1}"#).await.unwrap();
    let Ok(ResponseBody::Logical(logical)) = node.read("kv1/a").await else { panic!() };
    assert_eq!(logical.lease_duration_s, 600);
    assert_eq!(
        node.read("sys/mounts/no/tune").await,
        Err(ApiError::invalid("cannot fetch sysview for path \"no/\""))
    );
    assert_eq!(node.data("sys/auth").await["token/"]["type"], "token");
    assert_eq!(node.data("sys/mounts/auth/token/tune").await["token_type"], "default-service");
    let mut anonymous = request(Operation::Read, "sys/internal/ui/mounts", "{}");
    anonymous.token = None;
    let Ok(ResponseBody::Logical(shown)) = node.core.handle(anonymous).await.result else { panic!() };
    let shown = Value::Object(shown.data.unwrap());
    assert_eq!(shown["secret"].as_object().unwrap().keys().collect::<Vec<_>>(), ["kv1/"]);
    assert!(shown["secret"]["kv1/"].get("uuid").is_none());
}

#[tokio::test]
async fn new_mount_does_not_see_data_of_a_disabled_one() {
    let node = leader();
    kv1(&node).await;
    for n in 0..250 {
        node.write(&format!("kv1/deep/{n}/x"), r#"{"a":1}"#).await.unwrap();
    }
    node.call(Operation::Delete, "sys/mounts/kv1", r#"{"force":true}"#).await.unwrap();
    assert_eq!(node.read("kv1/deep/1/x").await, Err(ApiError::NoRoute("kv1/deep/1/x".to_owned())));
    kv1(&node).await;
    assert_eq!(node.read("kv1/deep/1/x").await, Err(ApiError::NotFound));
    assert!(sweep_all(&node).await >= 3, "250 records and the table");
    assert_eq!(node.core.garbage_collection_step().await, Ok(Progress::Done));
}

#[tokio::test]
async fn mounts_respond_as_in_vault() {
    let node = leader();
    let mounts = node.data("sys/mounts").await;
    let names: Vec<&str> = mounts.as_object().unwrap().keys().map(String::as_str).collect();
    assert_eq!(names, ["cubbyhole/", "identity/", "secret/", "sys/"]);
    assert_eq!(mounts["secret/"]["options"]["version"], "2");
    assert_eq!(
        node.read("sys/mounts/nosuch").await,
        Err(ApiError::invalid("No secret engine mount at nosuch/"))
    );
    assert_eq!(
        node.write("sys/mounts/secret/x", r#"{"type":"kv"}"#).await,
        Err(ApiError::invalid("path is already in use at secret/"))
    );
    assert_eq!(
        node.write("sys/mounts/t", r#"{"type":"nomad"}"#).await,
        Err(ApiError::invalid("\"nomad\" is not supported yet"))
    );
    assert_eq!(node.call(Operation::Delete, "sys/mounts/nosuch", "{}").await, Ok(ResponseBody::NoContent));
    let one = node.data("sys/internal/ui/mounts/secret/app/db").await;
    assert_eq!((&one["path"], &one["options"]["version"]), (&"secret/".into(), &"2".into()));
    assert!(matches!(node.read("sys/internal/ui/mounts/nosuch").await, Err(ApiError::Forbidden(_))));
}

#[tokio::test]
async fn only_public_routes_work_without_a_token() {
    let node = leader();
    for route in routes::all().chain(ENGINE_ROUTES.iter()) {
        for operation in route.operations {
            if matches!(route.access, Access::Public | Access::Login | Access::OptionalToken) {
                continue;
            }
            for token in [None, Some("hvs.wrong"), Some("a\u{0}b"), Some("")] {
                // `sys/wrapping/unwrap` needs a valid token in the header only for another one in the body.
                let mut request =
                    request(*operation, &route.path.replace('*', "x/y"), r#"{"token":"other"}"#);
                request.token = token.map(|token| crate::secret::SecretString::new(token.to_owned()));
                let result = node.core.handle(request).await.result;
                let refused = match (route.access, token) {
                    (Access::KeyShares, _) => matches!(result, Err(ApiError::Forbidden(_))),
                    (_, None) => result == Err(ApiError::unauthenticated()),
                    _ => result == Err(ApiError::InvalidToken),
                };
                assert!(refused, "{} {operation:?} {token:?}: {result:?}", route.path);
            }
        }
    }
    assert!(node.node.unsealed().is_some(), "an unauthenticated seal was refused");
}

#[tokio::test]
async fn every_route_works_on_leader_standby_and_sealed_node() {
    let (leader, standby) = cluster();
    for route in routes::all().chain(ENGINE_ROUTES.iter()) {
        for operation in route.operations {
            if matches!(route.path, "sys/seal" | "auth/token/revoke-self") {
                continue;
            }
            let path = route.path.replace('*', "nosuch/x");
            let there = leader.call(*operation, &path, "{}").await;
            let here = standby.call(*operation, &path, "{}").await;
            // These differ by node or time, or are random.
            let differs = [
                "sys/in-flight-req",
                "sys/host-info",
                "sys/tools/random",
                "auth/token/create",
                "sys/plugins/reload",
            ]
            .iter()
            .any(|path| route.path.starts_with(path));
            if !matches!(route.action, Action::Local(_)) && !differs {
                assert_eq!(here, there, "{path} {operation:?}");
            }
            assert!(!matches!(there, Err(ApiError::NoLeaderBecause(_))), "{path} {operation:?}");
        }
    }
    *standby.node.unsealed.lock() = None;
    for route in routes::all().chain(ENGINE_ROUTES.iter()) {
        for operation in route.operations {
            let path = route.path.replace('*', "nosuch/x");
            let sealed = standby.call(*operation, &path, "{}").await;
            let open = matches!(route.action, Action::Local(_)) && route.path != "sys/leader";
            assert_eq!(sealed == Err(ApiError::Sealed), !open, "{path} {operation:?}: {sealed:?}");
        }
    }
}

#[tokio::test]
async fn sealing_a_sealed_node_needs_no_token() {
    let node = leader();
    let mut anonymous = request(Operation::Update, "sys/seal", "{}");
    anonymous.token = None;
    assert_eq!(node.core.handle(anonymous).await.result, Err(ApiError::unauthenticated()));
    assert_eq!(node.write("sys/seal", "{}").await, Ok(ResponseBody::NoContent));
    assert!(node.node.unsealed().is_none());
    let mut anonymous = request(Operation::Update, "sys/seal", "{}");
    anonymous.token = None;
    assert_eq!(node.core.handle(anonymous).await.result, Ok(ResponseBody::NoContent));
}

#[tokio::test]
async fn health_reports_the_state_and_accepts_parameters() {
    let (leader, standby) = cluster();
    let health =
        async |node: &TestNode, query: &str| match node.call(Operation::Read, "sys/health", query).await {
            Ok(ResponseBody::Health { state, code, body }) => (state, code, body),
            other => panic!("{other:?}"),
        };
    assert_eq!(health(&leader, "{}").await.0, HealthState::Active);
    let (state, _, body) = health(&standby, "{}").await;
    assert_eq!(state, HealthState::Standby);
    assert!(body.starts_with(r#"{"initialized":true,"sealed":false,"standby":true,"#), "{body}");
    for flag in ["", "true", "1"] {
        let query = format!(r#"{{"standbyok":"{flag}"}}"#);
        assert_eq!(health(&standby, &query).await.0, HealthState::Active, "{flag:?}");
    }
    assert_eq!(health(&standby, r#"{"standbyok":"false"}"#).await.0, HealthState::Standby);
    assert_eq!(health(&standby, r#"{"standbycode":"299","activecode":"298"}"#).await.1, Some(299));
    for query in [
        r#"{"standbyok":"maybe"}"#,
        r#"{"activecode":"x"}"#,
        r#"{"sealedcode":""}"#,
        r#"{"uninitcode":"99"}"#,
    ] {
        assert_eq!(
            leader.call(Operation::Read, "sys/health", query).await,
            Err(ApiError::Malformed),
            "{query}"
        );
    }
    assert!(!body.contains("failure") && !body.contains("warnings"), "{body}");
    *standby.node.unsealed.lock() = None;
    let (state, _, body) = health(&standby, "{}").await;
    assert_eq!(state, HealthState::Sealed);
    assert!(body.contains(r#""standby":true"#) && body.contains(r#""replication_dr_mode":"unknown""#));
    *standby.node.initialized.lock() = false;
    assert_eq!(health(&standby, "{}").await.0, HealthState::Uninitialized);
}

#[tokio::test]
async fn full_disk_refuses_writes_but_serves_reads_and_deletes() {
    let (leader, standby) = cluster();
    leader.write("secret/data/f", r#"{"data":{"n":1}}"#).await.unwrap();
    let shortage =
        |accepts_deletes| DiskShortage { node_id: "n3".to_owned(), free_bytes: 5, accepts_deletes };
    *leader.replica.shortage.lock() = Some(shortage(true));
    for node in [&leader, &standby] {
        match node.write("secret/data/f", r#"{"data":{"n":2}}"#).await {
            Err(ApiError::DiskFull(text)) => {
                assert!(text.contains("\"n3\" is almost full (5 bytes free)"), "{text}");
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(node.data("secret/data/f").await["data"]["n"].to_string(), "1");
        node.write("secret/delete/f", r#"{"versions":[1]}"#).await.unwrap();
        assert!(matches!(
            node.write("secret/undelete/f", r#"{"versions":[1]}"#).await,
            Err(ApiError::DiskFull(_))
        ));
        node.write("secret/destroy/f", r#"{"versions":[7]}"#).await.unwrap();
        node.call(Operation::Delete, "secret/data/f", "{}").await.unwrap();
        *leader.replica.shortage.lock() = None;
        node.write("secret/undelete/f", r#"{"versions":[1]}"#).await.unwrap();
        *leader.replica.shortage.lock() = Some(shortage(true));
    }
    *leader.replica.shortage.lock() = Some(shortage(false));
    assert!(matches!(
        standby.call(Operation::Delete, "secret/metadata/f", "{}").await,
        Err(ApiError::DiskFull(_))
    ));
    *leader.replica.shortage.lock() = None;
    standby.call(Operation::Delete, "secret/metadata/f", "{}").await.unwrap();
}

#[tokio::test]
async fn standby_serves_reads_and_forwards_writes() {
    let (leader, standby) = cluster();
    standby.write("secret/data/f", r#"{"data":{"n":1}}"#).await.unwrap();
    assert_eq!(standby.replica.proposals.lock().len(), 0);
    assert_eq!(leader.replica.proposals.lock().len(), 1);
    assert_eq!(standby.data("secret/data/f").await["data"]["n"].to_string(), "1");
    let mut moved = request(Operation::Update, "secret/data/f", r#"{"data":{}}"#);
    moved.no_forward = true;
    moved.uri = "/v1/secret/data/f?a=%2F".to_owned();
    assert_eq!(
        standby.core.handle(moved).await.result,
        Ok(ResponseBody::Redirect { location: "https://leader:8200/v1/secret/data/f?a=%2F".to_owned() })
    );
    let mut served = request(Operation::Read, "secret/data/f", "{}");
    served.no_forward = true;
    assert!(matches!(standby.core.handle(served).await.result, Ok(ResponseBody::KvVersion(_))));
}

#[tokio::test]
async fn write_waits_while_the_leader_is_being_sealed() {
    let (leader, standby) = cluster();
    let open = leader.node.unsealed.lock().take();
    let opens = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        *leader.node.unsealed.lock() = open;
    };
    let (written, ()) = tokio::join!(standby.write("secret/data/f", r#"{"data":{"n":1}}"#), opens);
    written.unwrap();
    assert_eq!(leader.replica.proposals.lock().len(), 1);
}

#[tokio::test]
async fn write_with_a_lost_response_is_executed_once() {
    let (leader, standby) = cluster();
    let body = r#"{"data":{"n":1},"options":{"cas":0}}"#;
    // The connection is lost after the leader executed the write. The retry gets the stored
    // response. A second execution would fail the check-and-set.
    standby.replica.forward_faults.lock().push_back(Fault::LandedUnknown);
    let answered = standby.write("secret/data/once", body).await;
    let Ok(ResponseBody::Logical(logical)) = answered else { panic!("{answered:?}") };
    assert_eq!(logical.data.unwrap()["version"].to_string(), "1");
    // The same on the leader: the entry was committed, and the leadership was lost before the
    // leader knew.
    leader.replica.propose_faults.lock().push_back(Fault::LandedUnknown);
    assert!(leader.write("secret/data/twice", body).await.is_ok());
    // The entry was not committed. The next attempt executes the write.
    leader.replica.propose_faults.lock().push_back(Fault::LostUnknown);
    assert!(leader.write("secret/data/thrice", body).await.is_ok());
    for path in ["once", "twice", "thrice"] {
        let meta = leader.data(&format!("secret/metadata/{path}")).await;
        assert_eq!(meta["current_version"].to_string(), "1", "{path}");
    }
}

#[tokio::test]
async fn request_id_is_executed_once() {
    let node = leader();
    let id = new_request_id();
    let send = || {
        let mut request = request(Operation::Update, "secret/data/dup", r#"{"data":{"n":1}}"#);
        request.id = id;
        node.core.handle(request)
    };
    let (first, second) = tokio::join!(send(), send());
    assert_eq!(first, second);
    assert_eq!(first, send().await);
    let meta = node.data("secret/metadata/dup").await;
    assert_eq!(meta["current_version"].to_string(), "1");
}

#[tokio::test]
async fn unknown_outcome_is_reported_and_not_retried() {
    let (leader, standby) = cluster();
    standby.replica.forward_faults.lock().push_back(Fault::LandedUnknown);
    *leader.node.unsealed.lock() = None;
    // The sealed leader executes nothing and says so. Then the connection is lost permanently.
    for _ in 0..200 {
        standby.replica.forward_faults.lock().push_back(Fault::LostUnknown);
    }
    let started = std::time::Instant::now();
    let result = standby.write("secret/data/lost", r#"{"data":{}}"#).await;
    assert_eq!(result, Err(ApiError::OutcomeUnknown));
    assert!(started.elapsed() >= Duration::from_millis(400), "it was asked for, not given up at once");
}

#[tokio::test]
async fn outcome_stays_unknown_if_an_earlier_attempt_may_have_run() {
    let (leader, standby) = cluster();
    // The write is executed and the reply is lost. The leader is sealed before the retry.
    standby.replica.forward_faults.lock().push_back(Fault::LandedUnknown);
    for _ in 0..10_000 {
        standby.replica.forward_faults.lock().push_back(Fault::NotLeader);
    }
    let sealed = async {
        while leader.replica.proposals.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        *leader.node.unsealed.lock() = None;
        standby.replica.forward_faults.lock().clear();
    };
    let (result, ()) = tokio::join!(standby.write("secret/data/f", r#"{"data":{}}"#), sealed);
    assert_eq!(result, Err(ApiError::OutcomeUnknown));
}

#[tokio::test]
async fn delayed_attempt_gets_the_stored_response() {
    let node = leader();
    for (operation, path, body) in [
        (Operation::Delete, "secret/data/late", "{}"),
        (Operation::Delete, "secret/metadata/late", "{}"),
        (Operation::Update, "secret/data/late", r#"{"data":{"n":2},"options":{"cas":1}}"#),
    ] {
        let mut second = request(operation, path, body);
        second.retry = true;
        let mut first = request(operation, path, body);
        first.id = second.id;
        let route = routes::find(&first.path, operation);
        // The second attempt arrives first. It changes nothing, because there is no secret yet.
        let LeaderOutcome::Answered(answered) =
            node.core.run_as_leader(Arc::new(second), Arc::default(), &route).await
        else {
            panic!()
        };
        assert_eq!(answered.is_ok(), operation == Operation::Delete, "{answered:?}");
        // The client writes the secret. Then the network delivers the first attempt.
        node.write("secret/data/late", r#"{"data":{"n":1}}"#).await.unwrap();
        let LeaderOutcome::Answered(late) =
            node.core.run_as_leader(Arc::new(first), Arc::default(), &route).await
        else {
            panic!()
        };
        assert_eq!(late, answered);
        let found = node.data("secret/data/late").await;
        assert_eq!(found["data"]["n"].to_string(), "1", "{operation:?} {path} was done late");
        let remove = request(Operation::Delete, "secret/metadata/late", "{}");
        assert_eq!(node.core.handle(remove).await.result, Ok(ResponseBody::NoContent));
    }
}

#[tokio::test]
async fn retry_from_before_the_request_window_is_unknown() {
    let node = leader();
    let retry = || {
        let mut again = request(Operation::Update, "secret/data/w", r#"{"data":{}}"#);
        again.retry = true;
        let route = routes::find(&again.path, again.operation);
        let core = Arc::clone(&node.core);
        async move { core.run_as_leader(Arc::new(again), Arc::default(), &route).await }
    };
    assert!(matches!(retry().await, LeaderOutcome::Answered(Ok(_))), "an id that was never applied runs");
    // The state remembers 16 MiB of responses. These evict the oldest.
    for _ in 0..20 {
        let response = vec![0; 1 << 20].into();
        let filler = Txn { request_id: new_request_id(), response, ..Txn::default() };
        node.replica.shared.apply(filler);
    }
    assert!(matches!(retry().await, LeaderOutcome::Answered(Err(ApiError::OutcomeUnknown))));
}

#[tokio::test]
async fn refused_forward_is_retried() {
    let (leader, standby) = cluster();
    standby.replica.forward_faults.lock().push_back(Fault::NotLeader);
    leader.replica.propose_faults.lock().push_back(Fault::NotLeader);
    standby.write("secret/data/again", r#"{"data":{},"options":{"cas":0}}"#).await.unwrap();
}

#[tokio::test]
async fn request_without_a_leader_waits_and_then_fails() {
    let (_leader, standby) = cluster();
    standby.replica.lose_leader();
    let told = ApiError::NoLeaderBecause("No quorum.".to_owned());
    assert_eq!(standby.write("secret/data/a", r#"{"data":{}}"#).await, Err(told.clone()));
    assert_eq!(standby.read("secret/data/a").await, Err(told));
    let waiting = {
        let core = Arc::clone(&standby.core);
        tokio::spawn(async move {
            core.handle(request(Operation::Update, "secret/data/a", r#"{"data":{}}"#)).await.result
        })
    };
    // The task runs until it waits, because the runtime of the test has one thread.
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished());
    standby.replica.lead(false);
    assert!(waiting.await.unwrap().is_ok(), "the election ended in time");
}

#[tokio::test]
async fn conflicting_write_runs_again_on_the_new_state() {
    let node = leader();
    node.write("secret/data/r", r#"{"data":{"n":1}}"#).await.unwrap();
    let unsealed = node.node.unsealed().unwrap();
    // Another write changes the record of the token or the mount meanwhile. The write must then run
    // again.
    let mut txn = Transaction::new(Arc::clone(&unsealed.barrier), node.node.replica().unwrap().state(), 0);
    let table = MountTable::load(&mut txn).unwrap().to_bytes(4).unwrap();
    let same = seal_record(&unsealed.barrier, MountId::VAULT, &["mounts"], kind::MOUNTS, &table).unwrap();
    node.replica.propose_faults.lock().push_back(Fault::Race(vec![same]));
    node.replica.proposals.lock().clear();
    node.write("secret/data/r", r#"{"data":{"n":2}}"#).await.unwrap();
    assert_eq!(node.replica.proposals.lock().len(), 2);
    let meta = node.data("secret/metadata/r").await;
    assert_eq!(meta["current_version"].to_string(), "2");
}

#[tokio::test]
async fn write_that_always_conflicts_fails() {
    let node = leader();
    let unsealed = node.node.unsealed().unwrap();
    let mut txn = Transaction::new(Arc::clone(&unsealed.barrier), node.node.replica().unwrap().state(), 0);
    let table = MountTable::load(&mut txn).unwrap().to_bytes(4).unwrap();
    for _ in 0..100 {
        let same = seal_record(&unsealed.barrier, MountId::VAULT, &["mounts"], kind::MOUNTS, &table).unwrap();
        node.replica.propose_faults.lock().push_back(Fault::Race(vec![same]));
    }
    assert!(matches!(node.write("secret/data/r", r#"{"data":{}}"#).await, Err(ApiError::Busy(_))));
}

#[tokio::test]
async fn concurrent_writes_to_one_key_do_not_conflict() {
    let node = Arc::new(leader());
    let mut tasks = Vec::new();
    for _ in 0..50 {
        let node = Arc::clone(&node);
        tasks.push(tokio::spawn(async move {
            node.write("secret/data/hot", r#"{"data":{"n":1}}"#).await.unwrap();
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(node.replica.proposals.lock().len(), 50);
    let meta = node.data("secret/metadata/hot").await;
    assert_eq!(meta["current_version"].to_string(), "50");
}

#[tokio::test]
async fn write_conflicts_only_with_policies_of_its_token() {
    let node = leader();
    let policy = r#"path "secret/*" { capabilities = ["create", "update"] }"#;
    let root = self::token::root(&node);
    root.write("sys/policies/acl/own", serde_json::json!({ "policy": policy })).await.unwrap();
    let client = self::token::make(&root, serde_json::json!({ "policies": "own" })).await;
    let barrier = &node.node.unsealed().unwrap().barrier;
    let text = PolicyText(policy.to_owned()).to_bytes(4).unwrap();
    let epoch = PolicyEpoch::default().to_bytes(4).unwrap();
    // The policy `default` is not stored until this test writes it.
    for (changed, proposals) in [("other", 1), ("own", 2), ("default", 2)] {
        // The second write finds its ACL in the cache.
        client.write("secret/data/a", serde_json::json!({ "data": {} })).await.unwrap();
        node.replica.propose_faults.lock().push_back(Fault::Race(vec![
            seal_record(barrier, MountId::VAULT, &["policy", changed], kind::POLICY, &text).unwrap(),
            seal_record(barrier, MountId::VAULT, &crate::policy::EPOCH_PATH, kind::POLICY_EPOCH, &epoch)
                .unwrap(),
        ]));
        node.replica.proposals.lock().clear();
        client.write("secret/data/a", serde_json::json!({ "data": {} })).await.unwrap();
        assert_eq!(node.replica.proposals.lock().len(), proposals, "{changed}");
    }
}

#[tokio::test]
async fn one_step_deletes_hundreds_of_overdue_tokens() {
    let node = leader();
    let root = self::token::root(&node);
    // The first step fixes the minute at which the expiry begins.
    node.core.lease_step().await.unwrap();
    for _ in 0..300 {
        self::token::make(&root, serde_json::json!({ "ttl": "1s" })).await;
    }
    node.replica.shared.advance(Duration::from_secs(181));
    node.core.lease_step().await.unwrap();
    let barrier = Arc::clone(&node.node.unsealed().unwrap().barrier);
    let txn = Transaction::new(barrier, node.node.replica().unwrap().state(), 0);
    assert_eq!(txn.count(MountId::VAULT, &["token"]), Ok(1), "only the root token is left");
}

#[tokio::test]
async fn expiry_waits_for_a_listing_that_holds_its_locks() {
    let node = leader();
    self::token::make(&self::token::root(&node), serde_json::json!({ "ttl": "1s" })).await;
    node.replica.shared.advance(Duration::from_secs(120));
    let accessors = node.node.unsealed().unwrap().barrier.seal_folder(MountId::VAULT, &["accessor"]).unwrap();
    let accessors = keystead_storage::FolderKey::parse(accessors).unwrap();
    let mut listing = node.core.record_locks.ticket();
    assert!(listing.lock_or_enqueue(&node.core.record_locks.lock_set([], [&accessors], [])));
    let mut step = std::pin::pin!(node.core.lease_step());
    assert!(futures_util::poll!(&mut step).is_pending());
    drop(listing);
    assert_eq!(step.await, Ok(Progress::More));
}

/// Fails without the validation of reads.
#[tokio::test]
async fn read_is_repeated_if_records_change_meanwhile() {
    let node = leader();
    let unsealed = node.node.unsealed().unwrap();
    let barrier = &unsealed.barrier;
    let mount = MountId([5; 16]);
    let put = |name: &str| seal_record(barrier, mount, &[name], kind::KV1, b"x").unwrap();
    let begin = || Transaction::new(Arc::clone(barrier), node.node.replica().unwrap().state(), 0);
    node.replica.shared.apply_writes(vec![put("a")]);

    let mut torn = begin();
    assert!(torn.get(mount, &["a"], kind::KV1).unwrap().is_some());
    node.replica.shared.apply_writes(vec![put("a"), put("b")]);
    assert!(torn.get(mount, &["b"], kind::KV1).unwrap().is_some());
    assert_eq!(torn.reads_are_consistent(), Ok(false), "a is older than b, b newer than the start");

    let mut phantom = begin();
    assert_eq!(phantom.list(mount, &[]).unwrap().len(), 2);
    node.replica.shared.apply_writes(vec![put("c")]);
    assert_eq!(phantom.reads_are_consistent(), Ok(false), "a name has appeared");

    let mut absent = begin();
    assert!(absent.get(mount, &["d"], kind::KV1).unwrap().is_none());
    node.replica.shared.apply_writes(vec![put("d")]);
    assert_eq!(absent.reads_are_consistent(), Ok(false), "what was absent is there");
}

#[tokio::test]
async fn read_without_changes_runs_once() {
    let node = leader();
    let unsealed = node.node.unsealed().unwrap();
    let mut txn = Transaction::new(Arc::clone(&unsealed.barrier), node.node.replica().unwrap().state(), 0);
    assert!(txn.get(MountId::VAULT, &["nosuch"], kind::KV1).unwrap().is_none());
    assert!(MountTable::load(&mut txn).is_ok());
    assert_eq!(txn.reads_are_consistent(), Ok(true));
}

#[tokio::test]
async fn value_larger_than_a_log_entry_is_refused() {
    let node = leader();
    let body = format!(r#"{{"data":{{"x":"{}"}}}}"#, "a".repeat(2 << 20));
    assert!(matches!(node.write("secret/data/big", &body).await, Err(ApiError::TooLarge(_))));
    assert_eq!(node.read("secret/data/big").await, Err(ApiError::NotFound));
}

#[tokio::test]
async fn tokens_look_themselves_up() {
    let node = leader();
    let data = node.data("auth/token/lookup-self").await;
    assert_eq!((&data["id"], &data["path"]), (&ROOT.into(), &"auth/token/root".into()));
    assert_eq!(data["policies"][0], "root");
    let other = node.write("auth/token/lookup", r#"{"token":"hvs.nobody"}"#).await;
    assert_eq!(other, Err(ApiError::Forbidden("bad token".to_owned())));
    assert!(matches!(node.write("auth/token/lookup", "{}").await, Ok(ResponseBody::Logical(_))));
}

#[tokio::test]
async fn unknown_paths_have_different_errors() {
    let node = leader();
    assert_eq!(node.read("sys/nosuch").await, Err(ApiError::UnsupportedPath { authenticated: true }));
    assert_eq!(node.list("sys/mounts").await, Err(ApiError::UnsupportedPath { authenticated: true }));
    assert_eq!(node.list("nosuch").await, Err(ApiError::NoRoute("nosuch/".to_owned())));
    assert_eq!(
        node.call(Operation::Patch, "sys/mounts", "{}").await,
        Err(ApiError::UnsupportedOperation { authenticated: true })
    );
    assert_eq!(node.call(Operation::Delete, "sys/health", "{}").await, Err(ApiError::MethodNotAllowed));
}

#[tokio::test]
async fn remove_peer_runs_on_the_leader() {
    let (leader, standby) = cluster();
    assert_eq!(
        standby.write("sys/storage/raft/remove-peer", r#"{"server_id":"n3"}"#).await,
        Ok(ResponseBody::NoContent)
    );
    assert_eq!(*leader.node.removed.lock(), ["n3"]);
    assert_eq!(
        standby.write("sys/storage/raft/remove-peer", "{}").await,
        Err(ApiError::invalid("no server id provided"))
    );
}

#[tokio::test]
async fn state_contains_no_plaintext() {
    let node = leader();
    node.write("secret/data/canary-name", r#"{"data":{"canary-key":"canary-value"}}"#).await.unwrap();
    for entry in node.replica.proposals.lock().iter() {
        let text = format!("{entry:?}");
        let bytes = bincode::encode_to_vec(entry, bincode::config::standard()).unwrap();
        let raw = String::from_utf8_lossy(&bytes);
        assert!(!text.contains("canary") && !raw.contains("canary"));
        assert_ne!(entry.request_id, RequestId::NONE);
    }
}

#[tokio::test]
async fn invalid_forwarded_requests_are_refused() {
    let node = leader();
    for frame in [&b""[..], b"\x01", b"\x02abc", &[0xff; 64]] {
        let reply = Core::handle_forwarded(&node.core, frame.to_vec().into(), "n9").await;
        assert!(!reply.is_empty());
    }
    let local = request(Operation::Read, "sys/health", "{}").encode(4).unwrap();
    let reply = node.core.handle_forwarded(local.to_vec().into(), "n9").await;
    assert!(!reply.is_empty());
    assert_eq!(
        RunsOn::AnyNode,
        routes::find(&request(Operation::Read, "sys/health", "{}").path, Operation::Read).runs_on()
    );
}
