//! Users with a lease while the database or the leader fails.

use std::{cell::Cell, time::Duration};

use futures_util::future::join_all;
use keystead_chaos::{Cluster, wait};
use serde_json::json;

use super::{
    server::{Database, Kind},
    users::{Mount, assert_fails, until},
};
use crate::common::{one_node, three_nodes};

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn failed_database_delays_only_its_own_requests() {
    Box::pin(fail_database(32)).await;
}

#[tokio::test]
#[ignore = "tests/run --long: more requests than can wait for one database"]
async fn failed_database_refuses_only_its_own_requests_at_scale() {
    Box::pin(fail_database(520)).await;
}

async fn fail_database(clients: u64) {
    let Some(mut db) = Database::start(Kind::Postgres).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = db.config();
    config["connection_url"] = json!(format!("postgres://{}", silent.local_addr().unwrap()));
    config["verify_connection"] = json!(false);
    mount.write("db/config/silent", config).await;
    mount.role("silent", json!({ "db_name": "silent" })).await;
    let has_failed = Cell::new(false);
    // The listener limits the number of unfinished handshakes.
    let pauses = (0..clients).map(|client| tokio::time::sleep(Duration::from_millis(15 * client)));
    let waiting = join_all(pauses.map(|pause| async {
        pause.await;
        let error = mount.user("silent").await.unwrap_err();
        assert!(
            ["too many requests", "failed to connect", "no session in time"]
                .iter()
                .any(|text| error.contains(text)),
            "{error}"
        );
        has_failed.set(true);
    }));
    let (_, user) = tokio::join!(waiting, async {
        let (_accepted, is_flood) = (silent.accept().await.unwrap(), clients > 512);
        until("a request is refused", || !is_flood || has_failed.get()).await;
        let user = mount.user("app").await.unwrap();
        assert_eq!(has_failed.get(), is_flood);
        drop(silent);
        user
    });
    assert_eq!(mount.leases("silent").await, 0);

    db.stop();
    assert_fails(Mount::through(cluster.at(0), &db).lease("revoke", &user).await, "failed to connect");
    db.restart().await;
    Mount::through(cluster.at(0), &db).wait_for_no_users().await;
}

#[tokio::test]
#[ignore = "tests/run --long: waits for slow statements"]
async fn revocation_overtakes_creations_at_scale() {
    let Some(db) = Database::start(Kind::MariaDb).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    let user = mount.user("app").await.unwrap();
    mount.role("slow", json!({ "then": "DO SLEEP(1)" })).await;
    tokio::join!(join_all((0..48).map(|_| mount.user("slow"))), async {
        until("some users exist", || mount.users() > 5).await;
        mount.lease("revoke", &user).await.unwrap();
        assert!(mount.users() < 40);
    });
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn users_of_a_former_server_are_revoked() {
    let Some(mut old) = Database::start(Kind::Postgres).await else { return };
    let Some(new) = Database::start(Kind::Postgres).await else { return };
    let cluster = one_node().ready().await.unwrap();
    let (before, after) = (Mount::new(cluster.at(0), &old).await, Mount::through(cluster.at(0), &new));
    let users = join_all((0..4).map(|_| async { before.user("app").await.unwrap() })).await;
    let mut config = new.config();
    config["connection_url"] = json!(format!("postgres://{}?target_session_attrs=primary", new.address));
    after.write("db/config/main", config.clone()).await;
    after.lease("revoke", &users[0]).await.unwrap();
    after.call("DELETE", "db/config/main", None).await.unwrap();
    after.write("db/config/main", config).await;
    after.lease("revoke", &users[1]).await.unwrap();
    assert_eq!(before.users(), 2);

    // A failover to a replica that has only one of the users.
    old.stop();
    new.sql(&format!(r#"CREATE USER "{}""#, users[2].name));
    after.lease("revoke", &users[2]).await.unwrap();
    assert_eq!(after.users(), 0);
    assert_fails(after.lease("revoke", &users[3]).await, "at the former address");
}

#[tokio::test]
#[ignore = "tests/run --all: needs MariaDB"]
async fn new_leader_drops_half_created_users() {
    let Some(db) = Database::start(Kind::MariaDb).await else { return };
    let cluster = three_nodes().ready().await.unwrap();
    let mount = Mount::new(cluster.at(0), &db).await;
    kill_during_creation(&cluster, &mount).await;
    kill_during_revocation(&cluster, &mount).await;
}

#[tokio::test]
#[ignore = "tests/run --long: waits until pending leases end"]
async fn exactly_the_users_with_leases_remain_at_scale() {
    let run = async |kind| {
        let Some(db) = Database::start(kind).await else { return };
        let cluster = three_nodes().ready().await.unwrap();
        let mount = Mount::new(cluster.at(0), &db).await;
        kill_during_creation(&cluster, &mount).await;
        mount.role("stuck", json!({ "then": mount.pick("SELECT pg_sleep(99)", "SELECT SLEEP(99)") })).await;
        assert_fails(mount.user("stuck").await, mount.pick("statement timeout", "max_statement_time"));
        tokio::time::sleep(Duration::from_secs(70)).await;
        let is_settled = || async {
            let counts = (mount.users(), mount.leases("slow").await, mount.leases("stuck").await);
            if counts.0 == counts.1 && counts.2 == 0 { Ok(()) } else { Err(format!("{counts:?}")) }
        };
        wait::until("pending leases have ended", Duration::from_secs(90), is_settled).await.unwrap();
        kill_during_revocation(&cluster, &mount).await;
    };
    join_all([Kind::Postgres, Kind::MariaDb].map(|kind| Box::pin(run(kind)))).await;
}

async fn kill_during_creation(cluster: &Cluster, mount: &Mount<'_>) {
    let pause = mount.pick("SELECT pg_sleep(0.1)", "DO SLEEP(0.2)");
    let drop = mount.pick(
        r#"GRANT "{{name}}" TO keeper; DROP OWNED BY "{{name}}"; DROP USER "{{name}}""#,
        "DROP USER '{{name}}'@'127.%'",
    );
    mount.role("slow", json!({ "then": pause, "revocation_statements": [drop, pause] })).await;
    tokio::join!(join_all((0..32).map(|_| mount.user("slow"))), async {
        until("some users exist", || mount.users() > 12).await;
        kill_leader(cluster).await;
    });
    assert!(mount.users() <= mount.leases("slow").await);
}

async fn kill_during_revocation(cluster: &Cluster, mount: &Mount<'_>) {
    let before = mount.users();
    mount.write("sys/leases/revoke-prefix/db/creds", json!({ "sync": false })).await;
    until("some users are dropped", || mount.users() < before).await;
    kill_leader(cluster).await;
    mount.wait_for_no_users().await;
}

async fn kill_leader(cluster: &Cluster) {
    let leader = cluster.leader().await.unwrap();
    cluster.at(leader).kill();
    cluster.start_and_unseal(leader).await.unwrap();
    cluster.wait_writable(0, super::users::TIMEOUT).await.unwrap();
}
