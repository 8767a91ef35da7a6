//! Leases of secrets, with an engine that calls simulated servers.

pub mod engine;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use self::engine::{Mode, server};
use super::token::{Client, auth, make, root};
use crate::{
    barrier::MountId,
    core::{
        Core, Progress, Settings,
        test_replica::{Fault, TestNode, cluster, logical, request},
    },
    lease::secret,
    logical::{ApiError, HandlerResult, HttpResponse, Logical, Operation},
    state::{Transaction, external_changes},
};

/// A cluster with the mount `db`, its servers `a` and `b`, and the policy `app`.
async fn start() -> (TestNode, TestNode) {
    let (leader, standby) = cluster();
    let app = r#"path "db/*" { capabilities = ["read"] }
                 path "auth/token/create" { capabilities = ["update"] }
                 path "sys/leases/revoke" { capabilities = ["update"] }"#;
    for (path, data) in [
        ("sys/mounts/db", json!({ "type": "users" })),
        ("db/config/a", json!({})),
        ("db/config/b", json!({})),
        ("sys/policies/acl/app", json!({ "policy": app })),
    ] {
        root(&leader).write(path, data).await.unwrap();
    }
    (leader, standby)
}

async fn creds(client: &Client<'_>, name: &str) -> Logical {
    logical(client.read(&format!("db/creds/{name}")).await.unwrap())
}

async fn many(client: &Client<'_>, name: &str, number: usize) -> Vec<Logical> {
    join_all((0..number).map(|_| creds(client, name))).await
}

async fn act(client: &Client<'_>, action: &str, lease: &Logical) -> HandlerResult {
    client.write(&format!("sys/leases/{action}"), json!({ "lease_id": lease.lease_id })).await
}

/// Advances the cluster's clock, and does all background work.
async fn pass(node: &TestNode, seconds: u64) {
    node.replica.shared.advance(Duration::from_secs(seconds));
    while node.core.background_step().await.unwrap() == Progress::More {}
}

fn users(name: &str) -> usize {
    server(name).lock().users.len()
}

fn set(name: &str, mode: Mode) {
    server(name).lock().mode = mode;
}

fn fail_over(from: &TestNode, to: &TestNode) {
    from.replica.lead(false);
    to.replica.lead(true);
    *from.replica.leader.lock() = Arc::downgrade(&to.core);
}

/// Lets `step` log entries of a node pass, and gives the next one an unknown outcome.
fn break_at(node: &TestNode, step: usize, has_landed: bool) {
    let fault = if has_landed { Fault::LandedUnknown } else { Fault::LostUnknown };
    *node.replica.propose_faults.lock() = (0..step).map(|_| Fault::Race(Vec::new())).chain([fault]).collect();
}

const BREAKS: [(usize, bool); 4] = [(0, false), (0, true), (1, false), (1, true)];

fn count(node: &TestNode, folder: &[&str]) -> u64 {
    let (unsealed, replica) = node.core.open().unwrap();
    Transaction::begin(&unsealed.barrier, &*replica).count(MountId::VAULT, folder).unwrap()
}

#[track_caller]
fn assert_nothing_left(node: &TestNode) {
    assert_eq!((users("a"), users("b"), count(node, &["lease", "db"])), (0, 0, 0));
    for folder in [secret::ALL, secret::BY_MOUNT, secret::BY_TOKEN, secret::IRREVOCABLE, "lease-counted"] {
        assert_eq!(count(node, &[folder]), 0, "{folder}");
    }
}

#[tokio::test(start_paused = true)]
async fn lease_is_renewed_up_to_its_maximum_and_then_revoked() {
    let (leader, standby) = start().await;
    let app = make(&root(&standby), json!({ "policies": "app" })).await;
    let lease = creds(&app, "a").await;
    assert_eq!((lease.lease_duration_s, lease.renewable), (600, true));
    assert_eq!(standby.list("sys/leases/lookup/db/creds/a").await.unwrap(), [&lease.lease_id[11..]]);
    let before = server("a").lock().users.clone();
    pass(&leader, 500).await;
    set("a", Mode::Down);
    assert_eq!(act(&app, "renew", &lease).await, Err(ApiError::invalid("connection refused")));
    assert_eq!(logical(act(&app, "lookup", &lease).await.unwrap()).data.unwrap()["ttl"], 100);
    set("a", Mode::Up);
    assert_eq!(logical(act(&app, "renew", &lease).await.unwrap()).lease_duration_s, 600);
    assert!(server("a").lock().users > before);
    let long = json!({ "lease_id": lease.lease_id, "increment": "9h" });
    let capped = logical(app.write("sys/leases/renew", long).await.unwrap());
    assert_eq!((capped.lease_duration_s, capped.warnings.len()), (3_100, 1));
    pass(&leader, 3_099).await;
    assert_eq!(users("a"), 1);
    leader.replica.shared.advance(Duration::from_secs(2));
    assert_eq!(act(&app, "renew", &lease).await, Err(ApiError::invalid("lease expired")));
    pass(&leader, 0).await;
    assert_nothing_left(&leader);
    leader.write("sys/mounts/db/tune", r#"{"max_lease_ttl":60}"#).await.unwrap();
    assert_eq!(creds(&app, "a").await.lease_duration_s, 60);
}

#[tokio::test(start_paused = true)]
async fn id_alone_gives_no_access_to_the_lease_of_a_secret() {
    let (leader, _standby) = start().await;
    let root = root(&leader);
    let lease = creds(&root, "a").await;
    let policy = r#"path "sys/leases/revoke" { capabilities = ["update"] }"#;
    root.write("sys/policies/acl/other", json!({ "policy": policy })).await.unwrap();
    let stranger = make(&root, json!({ "policies": "other" })).await;
    assert_eq!(act(&stranger, "lookup", &lease).await, Err(ApiError::invalid("invalid lease")));
    assert_eq!(act(&stranger, "renew", &lease).await, Err(ApiError::invalid("lease not found")));
    assert_eq!(act(&stranger, "revoke", &lease).await, Err(ApiError::PermissionDenied));
    let other_path = Logical { lease_id: lease.lease_id.replace("/a/", "/b/"), ..Logical::default() };
    assert_eq!(act(&root, "lookup", &other_path).await, Err(ApiError::invalid("invalid lease")));
    act(&make(&root, json!({ "policies": "app" })).await, "revoke", &lease).await.unwrap();
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn leases_end_with_their_token() {
    let (leader, _standby) = start().await;
    let root = root(&leader);
    root.write("sys/auth/approle", json!({ "type": "approle" })).await.unwrap();
    let role = json!({ "role_id": "r", "token_policies": "app", "token_ttl": 20 });
    root.write("auth/approle/role/r", role).await.unwrap();
    root.write("auth/approle/role/r/custom-secret-id", json!({ "secret_id": "s" })).await.unwrap();
    for end in ["revoke", "expire", "prefix", "disable"] {
        let login = auth(root.write("auth/approle/login", json!({ "role_id": "r", "secret_id": "s" })).await);
        let parent = Client { node: &leader, token: login["client_token"].as_str().unwrap().to_owned() };
        many(&parent, "a", 30).await;
        creds(&make(&parent, json!({})).await, "a").await;
        creds(&make(&parent, json!({ "type": "batch" })).await, "a").await;
        pass(&leader, 15).await;
        parent.write("auth/token/renew-self", json!({})).await.unwrap();
        pass(&leader, 15).await;
        assert_eq!(users("a"), 32, "{end}");
        match end {
            "revoke" => drop(parent.write("auth/token/revoke-self", json!({})).await.unwrap()),
            "prefix" => drop(leader.write("sys/leases/revoke-prefix/auth/approle", "{}").await.unwrap()),
            "disable" => drop(leader.call(Operation::Delete, "sys/auth/approle", "{}").await.unwrap()),
            _ => pass(&leader, 6).await,
        }
        pass(&leader, 0).await;
        assert_nothing_left(&leader);
    }
    let batch =
        make(&root, json!({ "policies": "app", "type": "batch", "ttl": 60, "no_parent": true })).await;
    let lease = creds(&batch, "a").await;
    assert_eq!(
        (lease.lease_duration_s, logical(act(&batch, "renew", &lease).await.unwrap()).lease_duration_s),
        (60, 60)
    );
}

#[tokio::test(start_paused = true)]
async fn counted_token_is_used_once_and_allows_no_parallel_calls() {
    let (leader, _standby) = start().await;
    let app = make(&root(&leader), json!({ "policies": "app", "num_uses": 3 })).await;
    set("a", Mode::Hanging);
    let (results, ()) = tokio::join!(join_all((0..8).map(|_| app.read("db/creds/a"))), async {
        sleep(Duration::from_secs(1)).await;
        set("a", Mode::Up);
    });
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert_eq!((errors.len(), users("a")), (6, 2));
    assert_eq!(errors.iter().filter(|error| error.to_string().contains("had one use left")).count(), 1);
    pass(&leader, 0).await;
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn failover_at_each_step_of_a_creation_leaves_only_the_leased_user() {
    // `None` is a failover during the call.
    for fault in BREAKS.map(Some).into_iter().chain([None]) {
        let (old, new) = start().await;
        let app = make(&root(&new), json!({ "policies": "app", "num_uses": 5 })).await;
        match fault {
            Some((step, has_landed)) => break_at(&old, step, has_landed),
            None => set("a", Mode::Hanging),
        }
        let (lease, ()) = tokio::join!(creds(&app, "a"), async {
            sleep(Duration::from_millis(1)).await;
            fail_over(&old, &new);
            set("a", Mode::Up);
        });
        pass(&new, 92).await;
        let left: Value = server("a").lock().users.keys().cloned().collect();
        assert_eq!(left, json!([lease.data.unwrap()["user"]]), "{fault:?}");
        assert_eq!(app.me().await.unwrap()["num_uses"], 3, "{fault:?}");
        pass(&new, 600).await;
        assert_nothing_left(&new);
    }
}

#[tokio::test(start_paused = true)]
async fn failover_at_each_step_completes_a_revocation_and_a_rotation() {
    for ((step, has_landed), rotates) in BREAKS.into_iter().flat_map(|fault| [(fault, false), (fault, true)])
    {
        let (old, new) = start().await;
        if rotates { old.write("db/rotate/a", "{}").await } else { old.read("db/creds/a").await }.unwrap();
        old.replica.shared.advance(Duration::from_secs(601));
        break_at(&old, step, has_landed);
        old.core.task_step().await.unwrap();
        assert!(old.replica.propose_faults.lock().is_empty());
        assert_eq!(users("a"), usize::from(step == 0 && !rotates), "no call before the intent is committed");
        fail_over(&old, &new);
        pass(&new, 0).await;
        assert_nothing_left(&new);
        if rotates {
            let stored = new.data("db/password").await;
            assert_eq!(stored["password"], server("a").lock().password);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_or_late_creation_leaves_no_user() {
    let (leader, _standby) = start().await;
    for (mode, error) in [(Mode::Down, "connection refused"), (Mode::HalfDone, "GRANT failed")] {
        set("a", mode);
        assert_eq!(leader.read("db/creds/a").await, Err(ApiError::invalid(error)));
        pass(&leader, 0).await;
        assert_nothing_left(&leader);
    }
    set("a", Mode::Hanging);
    assert!(
        leader
            .read("db/creds/a")
            .await
            .unwrap_err()
            .to_string()
            .contains("did not create the secret in time")
    );
    set("a", Mode::Up);
    pass(&leader, 30).await;
    // The server executes the statement after the first rollback.
    let late = server("a").lock().requested.pop().unwrap();
    server("a").lock().users.insert(late, 0);
    pass(&leader, 61).await;
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn mount_that_is_disabled_during_a_creation_leaves_no_user() {
    let (leader, _standby) = start().await;
    set("a", Mode::Hanging);
    let disable = async {
        sleep(Duration::from_secs(1)).await;
        leader.call(Operation::Delete, "sys/mounts/db", "{}").await.unwrap();
    };
    let (created, (), ()) = tokio::join!(leader.read("db/creds/a"), disable, async {
        sleep(Duration::from_secs(2)).await;
        assert!(leader.read("db/creds/b").await.unwrap_err().to_string().contains("being disabled"));
        set("a", Mode::Up);
    });
    assert_eq!(created, Err(ApiError::invalid("the lease was revoked while its secret was being created")));
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn failing_revocation_is_repeated_and_listed() {
    let (old, new) = start().await;
    let lease = creds(&root(&old), "a").await;
    set("a", Mode::Down);
    let error = act(&root(&new), "revoke", &lease).await.unwrap_err().to_string();
    assert!(error.contains(&format!("{}: connection refused", lease.lease_id)), "{error}");
    assert_eq!(act(&root(&new), "renew", &lease).await, Err(ApiError::invalid("lease expired")));
    fail_over(&old, &new);
    let irrevocable = async |path| {
        logical(old.call(Operation::Read, path, r#"{"type":"irrevocable"}"#).await.unwrap()).data.unwrap()
    };
    for delay_s in [5, 10, 20, 40, 80] {
        pass(&new, delay_s - 2).await;
        assert_eq!(irrevocable("sys/leases/count").await["lease_count"], 0);
        pass(&new, 2).await;
    }
    let accessor = old.data("sys/mounts/db").await["accessor"].take();
    assert_eq!(irrevocable("sys/leases/count").await["counts"][accessor.as_str().unwrap()], 1);
    let expected =
        json!([{ "lease_id": lease.lease_id, "mount_id": accessor, "error": "connection refused" }]);
    assert_eq!(irrevocable("sys/leases").await["leases"], expected);
    set("a", Mode::Up);
    pass(&new, 160).await;
    assert_nothing_left(&new);
}

#[tokio::test(start_paused = true)]
async fn hanging_server_delays_only_its_own_leases() {
    let (leader, _standby) = start().await;
    many(&root(&leader), "a", 100).await;
    pass(&leader, 5).await;
    many(&root(&leader), "b", 100).await;
    set("a", Mode::Hanging);
    let started = tokio::time::Instant::now();
    pass(&leader, 601).await;
    assert_eq!((users("a"), users("b"), started.elapsed().as_secs()), (100, 0, 0));
    set("a", Mode::Up);
    sleep(Duration::from_secs(1)).await;
    pass(&leader, 0).await;
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn prefix_revokes_only_its_older_leases() {
    let (leader, standby) = start().await;
    let (old, other) = (creds(&root(&leader), "a").await, creds(&root(&leader), "b").await);
    let queued = standby.write("sys/leases/revoke-prefix/db/creds/a", r#"{"sync":false}"#).await;
    assert_eq!(queued, Ok(HttpResponse::new(202, "application/json", Vec::new()).into()));
    assert_eq!(act(&root(&leader), "renew", &old).await, Err(ApiError::invalid("lease expired")));
    many(&root(&leader), "a", 60).await;
    pass(&leader, 0).await;
    assert_eq!((users("a"), users("b")), (60, 1));
    for prefix in ["db/creds/a", &other.lease_id] {
        standby.write(&format!("sys/leases/revoke-prefix/{prefix}"), "{}").await.unwrap();
    }
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn mount_stays_until_its_leases_are_revoked_or_forced() {
    for (mode, reason) in [(Mode::Down, "connection refused"), (Mode::Hanging, "its server does not answer")]
    {
        let (leader, standby) = start().await;
        many(&root(&leader), "a", 30).await;
        set("a", mode);
        let to = r#"{"from":"db","to":"moved"}"#;
        for (operation, path) in [(Operation::Delete, "sys/mounts/db"), (Operation::Update, "sys/remount")] {
            creds(&root(&leader), "b").await;
            let error = standby.call(operation, path, to).await.unwrap_err().to_string();
            assert!(
                error.starts_with("failed to revoke 30 of the leases (db/creds/a/") && error.contains(reason),
                "{error}"
            );
            assert_eq!(users("b"), 0);
        }
        standby.write("sys/leases/revoke-force/db", "{}").await.unwrap();
        assert_eq!(std::mem::take(&mut server("a").lock().users).len(), 30);
        set("a", Mode::Up);
        creds(&root(&leader), "b").await;
        standby.write("sys/remount", to).await.unwrap();
        assert_nothing_left(&leader);
        standby.read("moved/creds/b").await.unwrap();
        standby.call(Operation::Delete, "sys/mounts/moved", "{}").await.unwrap();
        assert_nothing_left(&leader);
    }
}

#[tokio::test(start_paused = true)]
async fn quota_counts_old_and_new_leases() {
    let (leader, _standby) = start().await;
    many(&root(&leader), "a", 30).await;
    leader.write("sys/quotas/lease-count/q", r#"{"path":"db","max_leases":35}"#).await.unwrap();
    pass(&leader, 0).await;
    let results = join_all((0..32).map(|_| leader.read("db/creds/a"))).await;
    let refused = Err(ApiError::TooManyLeases { path: "db/creds/a".to_owned() });
    assert_eq!((results.iter().filter(|result| **result == refused).count(), users("a")), (27, 35));
    pass(&leader, 601).await;
    assert_nothing_left(&leader);
}

#[tokio::test(start_paused = true)]
async fn wrapped_response_has_the_lease() {
    let (_leader, standby) = start().await;
    let mut read = request(Operation::Read, "db/creds/a", "{}");
    read.wrap_ttl_s = Some(60);
    let wrapped = logical(standby.core.handle(read).await.result.unwrap());
    assert_eq!(wrapped.lease_id, "");
    let token = json!({ "token": wrapped.wrap_info.unwrap().token.expose() });
    let lease = logical(root(&standby).write("sys/wrapping/unwrap", token).await.unwrap());
    act(&root(&standby), "revoke", &lease).await.unwrap();
    assert_nothing_left(&standby);
}

#[tokio::test(start_paused = true)]
async fn copy_in_a_drill_calls_no_server() {
    let (leader, _standby) = start().await;
    let lease = creds(&root(&leader), "a").await;
    leader.write("db/rotate/a", "{}").await.unwrap();
    let core = Core::new(leader.node.clone(), Settings { in_drill: true, ..Settings::default() });
    let copy = TestNode { core, ..leader };
    let refused = Err(ApiError::invalid("a node of a drill calls no other system"));
    assert_eq!(copy.read("db/creds/a").await, refused);
    assert_eq!(act(&root(&copy), "renew", &lease).await, refused);
    assert_eq!(act(&root(&copy), "revoke", &lease).await, refused);
    pass(&copy, 601).await;
    assert_eq!(users("a"), 1);
    assert_eq!(server("a").lock().password, "");
}

async fn switch_external_changes(node: &TestNode, enabled: bool) -> HandlerResult {
    root(node).write("sys/config/external-changes", json!({ "enabled": enabled })).await
}

#[tokio::test(start_paused = true)]
async fn due_work_waits_while_external_changes_are_disabled() {
    let (leader, standby) = start().await;
    let app = make(&root(&leader), json!({ "policies": "app" })).await;
    many(&root(&leader), "a", 32).await;
    creds(&app, "b").await;
    switch_external_changes(&standby, false).await.unwrap();
    leader.write("db/rotate/a", "{}").await.unwrap();
    app.write("auth/token/revoke-self", json!({})).await.unwrap();
    pass(&leader, 601).await;
    fail_over(&leader, &standby);
    for _ in 0..10 {
        pass(&standby, 600).await;
    }
    assert_eq!(standby.replica.proposals.lock().len(), 0, "waiting needs no writes");
    assert_eq!((users("a"), users("b"), count(&standby, &[secret::IRREVOCABLE])), (32, 1, 0));
    assert_eq!(server("a").lock().password, "");

    switch_external_changes(&standby, true).await.unwrap();
    pass(&standby, 0).await;
    assert_nothing_left(&standby);
    assert_ne!(server("a").lock().password, "");
}

#[tokio::test(start_paused = true)]
async fn requests_are_refused_while_external_changes_are_disabled() {
    let (leader, _standby) = start().await;
    let lease = creds(&root(&leader), "a").await;
    creds(&root(&leader), "b").await;
    switch_external_changes(&leader, false).await.unwrap();
    let refused = Err(external_changes::refusal());
    assert_eq!(leader.read("db/creds/a").await, refused);
    assert_eq!(act(&root(&leader), "renew", &lease).await, refused);
    assert_eq!(act(&root(&leader), "revoke", &lease).await, refused);
    assert_eq!(leader.write("sys/leases/revoke-prefix/db", r#"{"sync":false}"#).await, refused);
    assert_eq!(leader.call(Operation::Delete, "sys/mounts/db", "{}").await, refused);
    leader.write("sys/leases/revoke-force/db/creds/b", "{}").await.unwrap();

    // The refused requests have ended nothing, and the forced one has called no server.
    switch_external_changes(&leader, true).await.unwrap();
    pass(&leader, 1).await;
    assert_eq!((users("a"), users("b"), count(&leader, &[secret::ALL])), (1, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn switch_is_refused_while_an_older_node_would_ignore_it() {
    let (leader, _standby) = start().await;
    *leader.replica.feature_level.lock() = 5;
    let refusal = switch_external_changes(&leader, false).await.unwrap_err();
    assert!(refusal.to_string().contains("upgrade all nodes"), "{refusal}");
}
