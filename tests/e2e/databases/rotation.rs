//! Static roles and `rotate-root`, also with failovers, late statements and restores.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::join_all;
use keystead_chaos::{Node, wait};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use super::server::{Database, Kind};
use crate::common::{one_node, ready_cluster};

const TIMEOUT: Duration = Duration::from_secs(150);
const FIRST: &str = "first-password";

async fn write(node: &Node, path: &str, body: Value) -> String {
    node.call("POST", path, Some(&body)).await.unwrap().ok().expect(path).text()
}

async fn refused(node: &Node, path: &str, body: Value, status: u16, text: &str) {
    let response = node.call("POST", path, Some(&body)).await.unwrap();
    assert!(
        response.status == status && response.errors().contains(text),
        "{path} {body}: {}",
        response.text()
    );
}

async fn read(node: &Node, path: &str) -> Value {
    node.call("GET", path, None).await.unwrap().ok().expect(path).data()
}

async fn password(node: &Node, role: &str) -> String {
    read(node, &format!("db/static-creds/{role}")).await["password"].as_str().unwrap().to_owned()
}

async fn wait_for_text(node: &Node, path: &str, text: &str) {
    let look = || async {
        let found = node.call("GET", path, None).await.map_err(|error| error.to_string())?.text();
        if found.contains(text) { Ok(()) } else { Err(found) }
    };
    wait::until(text, TIMEOUT, look).await.unwrap();
}

fn with(mut body: Value, more: Value) -> Value {
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

fn role(user: &str, more: Value) -> Value {
    with(json!({ "db_name": "main", "username": user, "rotation_period": "1h" }), more)
}

fn config(db: &Database, user: &str) -> Value {
    with(db.config(), json!({ "username": user, "password": FIRST }))
}

/// Creates a user that may change passwords, and has no other right.
fn create_user(db: &Database, name: &str) {
    db.sql(&match db.kind {
        Kind::Postgres => format!("CREATE USER {name} CREATEROLE PASSWORD '{FIRST}'"),
        Kind::MariaDb => format!("GRANT CREATE USER ON *.* TO {name} IDENTIFIED BY '{FIRST}'"),
    });
}

fn works(db: &Database, user: &str, password: &str) -> bool {
    db.sql_as(user, password, "SELECT 1").is_ok()
}

async fn set_up(node: &Node, db: &Database) {
    ["own", "app", "copied"].iter().for_each(|name| create_user(db, name));
    if db.kind == Kind::Postgres {
        // Needed from PostgreSQL 16 on.
        db.sql("GRANT app, copied TO own WITH ADMIN OPTION");
    }
    write(node, "sys/mounts/db", json!({ "type": "database" })).await;
    write(node, "db/config/main", config(db, "own")).await;
    let policy = r#"path "db/static-roles/*" { capabilities = ["create"] }"#;
    write(node, "sys/policies/acl/create", json!({ "policy": policy })).await;
    write(node, "auth/token/create", json!({ "id": "creator", "policies": ["create"] })).await;
    let (creator, body) = (node.client().with_token("creator"), role("app", json!({})));
    creator.call("POST", "db/static-roles/app", Some(&body)).await.unwrap().ok().unwrap();
    assert_eq!(creator.call("POST", "db/static-roles/app", Some(&body)).await.unwrap().status, 403);
    assert!(works(db, "app", &password(node, "app").await) && !works(db, "app", FIRST));
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL and MariaDB"]
async fn passwords_are_rotated() {
    for kind in [Kind::Postgres, Kind::MariaDb] {
        let cluster = one_node().ready().await.unwrap();
        let (node, Some(db)) = (cluster.at(0), Database::start(kind).await) else { return };
        set_up(node, &db).await;
        let copy = json!({ "rotation_period": 5, "skip_import_rotation": true, "password": FIRST, "disable_automated_rotation": true });
        write(node, "db/static-roles/copied", role("copied", copy.clone())).await;

        wrong_roles_are_refused(node, &db).await;
        wrong_statements_lose_no_password(node, &db).await;
        concurrent_rotations_agree(node, &db).await;
        first_password_does_not_replace_the_rotated_one(node, &db).await;
        url_can_add_to_the_name(node, &db).await;

        assert!(password(node, "copied").await == FIRST && works(&db, "copied", FIRST));
        write(
            node,
            "db/static-roles/copied",
            json!({ "username": "copied", "disable_automated_rotation": false }),
        )
        .await;
        let is_rotated =
            || async { (password(node, "copied").await != FIRST).then_some(()).ok_or("not yet") };
        wait::until("the copied role is rotated", TIMEOUT, is_rotated).await.unwrap();
        assert!(!works(&db, "copied", FIRST));
        refused(node, "db/static-roles/copied", role("copied", copy), 400, "rotated the password already")
            .await;
        assert!(!node.log().contains(&password(node, "app").await) && !node.log().contains(FIRST));
    }
}

async fn url_can_add_to_the_name(node: &Node, db: &Database) {
    create_user(db, "name_suffix");
    let url = db.config()["connection_url"].as_str().unwrap().replace("name}}", "name}}_suffix");
    let clause = if db.kind == Kind::Postgres { "PASSWORD" } else { "IDENTIFIED BY" };
    let statement = ["ALTER USER name_suffix", clause, "'{{password}}'"].join(" ");
    let fields = json!({ "connection_url": url, "root_rotation_statements": statement });
    write(node, "db/config/suffix", with(config(db, "name"), fields)).await;
    write(node, "db/rotate-root/suffix", json!({})).await;
}

async fn wrong_roles_are_refused(node: &Node, db: &Database) {
    write(node, "db/config/second", with(db.config(), json!({ "allowed_roles": "new" }))).await;
    let second = || json!({ "db_name": "second" });
    for (body, status, text) in [
        (role("own", json!({})), 400, "use rotate-root"),
        (role("own", second()), 400, "use rotate-root"),
        (role("app", json!({})), 400, "already rotates"),
        (role("app", second()), 400, "already rotates"),
        (role("missing", json!({})), 500, "error setting credentials"),
        (role("x", json!({ "rotation_period": 4 })), 400, "5 seconds or more"),
        (role("x", json!({ "rotation_schedule": "* * * * *" })), 400, "mutually exclusive"),
        (role("x", json!({ "credential_config": "password_policy=x" })), 500, "no password policy found"),
    ] {
        refused(node, "db/static-roles/new", body, status, text).await;
    }
    refused(node, "db/static-roles/other", role("x", second()), 500, "is not an allowed role").await;
    refused(node, "db/config/main", config(db, "app"), 400, "a user of its own").await;
    assert_eq!(read(node, "db/static-roles?list=true").await["keys"], json!(["app", "copied"]));
}

async fn wrong_statements_lose_no_password(node: &Node, db: &Database) {
    let rejected = "does not accept the new password";
    write(node, "db/config/main", json!({ "root_rotation_statements": "SELECT 1" })).await;
    refused(node, "db/rotate-root/main", json!({}), 500, rejected).await;
    write(node, "db/static-roles/app", role("app", json!({ "rotation_statements": "SELECT 1" }))).await;
    refused(node, "db/rotate-role/app", json!({}), 500, rejected).await;
    wait_for_text(node, "db/static-roles/app", rejected).await;
    wait_for_text(node, "db/static-creds/app", "A rotation is unfinished").await;
    assert!(works(db, "app", &password(node, "app").await));
    write(node, "db/config/main", json!({ "root_rotation_statements": [] })).await;

    // PostgreSQL rolls the first statement back, and MariaDB does not.
    let clause = if db.kind == Kind::Postgres { "PASSWORD" } else { "IDENTIFIED BY" };
    let statements = [&["ALTER USER app", clause, "'{{password}}'"].join(" "), "SELECT missing"];
    write(node, "db/static-roles/app", role("app", json!({ "rotation_statements": statements }))).await;
    let status = node.call("POST", "db/rotate-role/app", None).await.unwrap().status;
    assert_eq!(status, if db.kind == Kind::Postgres { 500 } else { 200 });
    assert!(works(db, "app", &password(node, "app").await));
    write(node, "db/static-roles/app", role("app", json!({ "rotation_statements": [] }))).await;
}

async fn concurrent_rotations_agree(node: &Node, db: &Database) {
    let policy = "length = 60\nrule \"charset\" { charset = \"a'\\\"\\\\;$@/%{} \" }";
    write(node, "sys/policies/password/symbols", json!({ "policy": policy })).await;
    write(node, "db/config/main", json!({ "password_policy": "symbols" })).await;
    for (path, clients) in [("db/rotate-root/main", 8), ("db/rotate-role/app", 32)] {
        let client = node.client().with_timeout(TIMEOUT);
        for response in join_all((0..clients).map(|_| client.call("POST", path, None))).await {
            let response = response.unwrap();
            assert!(
                response.status == 204 || response.errors().contains("another rotation"),
                "{}",
                response.text()
            );
        }
    }
    let password = password(node, "app").await;
    assert!(password.len() == 60 && works(db, "app", &password) && !works(db, "own", FIRST));
}

async fn first_password_does_not_replace_the_rotated_one(node: &Node, db: &Database) {
    refused(node, "db/config/main", config(db, "own"), 400, "error verifying").await;
    let unverified = with(config(db, "own"), json!({ "verify_connection": false }));
    assert!(write(node, "db/config/main", unverified).await.contains("The rotated password was kept"));
    write(node, "db/rotate-role/app", json!({})).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn rotations_continue_after_outages_and_a_restore() {
    let cluster = one_node().ready().await.unwrap();
    let (node, Some(mut db)) = (cluster.at(0), Database::start(Kind::Postgres).await) else { return };
    set_up(node, &db).await;
    let before = password(node, "app").await;
    let snapshot = node.call("GET", "sys/storage/raft/snapshot", None).await.unwrap().ok().unwrap().body;

    db.stop();
    let scheduled = json!({ "rotation_period": 5, "verify_connection": false });
    write(node, "db/config/scheduled", with(config(&db, "copied"), scheduled)).await;
    node.kill();
    cluster.start_and_unseal(0).await.unwrap();
    wait_for_text(node, "sys/metrics?format=prometheus", "failing_rotations{mount=\"db/\"} 1").await;
    db.restart().await;
    wait_for_text(node, "sys/metrics?format=prometheus", "rotations_total{kind=\"root\",result=\"success\"}")
        .await;
    assert!(!works(&db, "copied", FIRST));
    assert!(works(&db, "app", &before), "the restart has repeated a rotation");

    write(node, "db/rotate-role/app", json!({})).await;
    let client = node.client().with_timeout(TIMEOUT);
    client.send("POST", "/v1/sys/storage/raft/snapshot", snapshot, &[]).await.unwrap().ok().unwrap();
    wait_for_text(node, "db/static-creds/app", "from before a restore").await;
    write(node, "db/rotate-role/app", json!({})).await;
    assert!(works(&db, "app", &password(node, "app").await));
}

/// The statement that makes a password final, and its open session.
struct Held(Vec<u8>, TcpStream);

impl Held {
    async fn deliver(mut self) {
        // On a slow machine, the database may have closed the session.
        if self.1.write_all(&self.0).await.is_ok() {
            drop(self.1.read_u8().await);
        }
    }
}

/// Starts a proxy that holds back the first change of a password. Returns its `connection_url`.
async fn proxy(db: &Database) -> (String, mpsc::Receiver<Held>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (target, address) = (db.address, listener.local_addr().unwrap().to_string());
    let marker = if db.kind == Kind::Postgres { "COMMIT" } else { "ALTER USER" };
    let ((sender, receiver), is_armed) = (mpsc::channel(1), Arc::new(AtomicBool::new(true)));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (sender, is_armed) = (sender.clone(), Arc::clone(&is_armed));
            tokio::spawn(async move {
                let mut server = TcpStream::connect(target).await.ok()?;
                loop {
                    let (mut up, mut down) = (Vec::with_capacity(8_192), Vec::with_capacity(8_192));
                    let read = tokio::select! {
                        read = client.read_buf(&mut up) => read,
                        read = server.read_buf(&mut down) => read,
                    };
                    read.ok().filter(|bytes| *bytes > 0)?;
                    if String::from_utf8_lossy(&up).contains(marker) && is_armed.swap(false, SeqCst) {
                        sender.send(Held(up, server)).await.ok()?;
                        return client.read_u8().await.ok();
                    }
                    server.write_all(&up).await.ok()?;
                    client.write_all(&down).await.ok()?;
                }
            });
        }
    });
    (db.config()["connection_url"].as_str().unwrap().replace(&target.to_string(), &address), receiver)
}

/// Starts a rotation of the new user `name`, and returns when its statement is on its way.
async fn interrupt(node: &Node, db: &Database, action: &str, name: &str) -> Held {
    create_user(db, name);
    let (url, mut held) = proxy(db).await;
    let config = if action == "rotate-root" { config(db, name) } else { db.config() };
    write(node, &format!("db/config/{name}"), with(config, json!({ "connection_url": url }))).await;
    let body = role(name, json!({ "db_name": name, "skip_import_rotation": action == "rotate-role" }));
    if action == "rotate-role" {
        write(node, &format!("db/static-roles/{name}"), body.clone()).await;
    }
    let (client, path) = (node.client().with_timeout(TIMEOUT), format!("db/{action}/{name}"));
    tokio::spawn(async move { drop(client.call("POST", &path, Some(&body)).await) });
    tokio::time::timeout(TIMEOUT, held.recv()).await.unwrap().unwrap()
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL and MariaDB"]
async fn killed_leader_leaves_working_passwords() {
    Box::pin(lose_leader(false)).await;
}

#[tokio::test]
#[ignore = "tests/run --long: waits until late statements are impossible"]
async fn rotations_resume_after_a_paused_leader_at_scale() {
    Box::pin(lose_leader(true)).await;
}

fn rotation_path(action: &str, name: &str) -> String {
    format!("db/{}/{name}", action.replace("static-roles", "rotate-role"))
}

async fn lose_leader(comes_back: bool) {
    let cluster = ready_cluster().await;
    let Some(postgres) = Database::start(Kind::Postgres).await else { return };
    let Some(maria) = Database::start(Kind::MariaDb).await else { return };
    let leader = cluster.leader().await.unwrap();
    write(cluster.at(leader), "sys/mounts/db", json!({ "type": "database" })).await;
    let (mut cases, mut late) = (Vec::new(), Vec::new());
    let mut lost = Vec::new();
    let started = std::time::Instant::now();
    // A late COMMIT cannot overtake anything in PostgreSQL, because its transaction holds a lock.
    for (db, fate) in [(&postgres, "lost"), (&postgres, "done"), (&maria, "done"), (&maria, "late")] {
        for action in ["static-roles", "rotate-role", "rotate-root"] {
            let name = format!("{fate}{}x", cases.len());
            let held = interrupt(cluster.at(leader), db, action, &name).await;
            match fate {
                "done" => held.deliver().await,
                "late" => late.push(held),
                _ => lost.push(held),
            }
            cases.push((db, action, name));
        }
    }
    if comes_back {
        cluster.at(leader).pause().unwrap()
    } else {
        cluster.at(leader).kill()
    }
    drop(lost);
    let node = cluster.at(cluster.leader_among(&cluster.others(leader), TIMEOUT).await.unwrap());

    for (_, action, name) in &cases {
        let is_rotated = || {
            let log: String = cluster.nodes().iter().map(Node::log).collect();
            log.lines()
                .any(|line| line.contains("was rotated") && line.contains(name))
                .then_some(())
                .ok_or(log)
        };
        wait::until_now(name, TIMEOUT, is_rotated).await.unwrap();
        if started.elapsed() < Duration::from_secs(60) {
            let path = rotation_path(action, name);
            refused(node, &path, json!({}), 503, "could still overwrite a new password").await;
        }
    }
    join_all(late.into_iter().map(Held::deliver)).await;
    if comes_back {
        cluster.at(leader).resume().unwrap();
        for (_, action, name) in &cases {
            let path = rotation_path(action, name);
            wait::until(&path, TIMEOUT, || async { node.call("POST", &path, None).await?.ok() })
                .await
                .unwrap();
        }
    }
    for (db, action, name) in &cases {
        assert!(!works(db, name, FIRST), "{action} {name}");
        if *action == "rotate-root" {
            write(node, &format!("db/config/{name}"), json!({ "verify_connection": true })).await;
        } else {
            assert!(works(db, name, &password(node, name).await), "{action} {name}");
        }
    }
}
