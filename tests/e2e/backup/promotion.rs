//! A recovery that may lose writes: which survivor continues, and which credentials end.

use std::{fs, path::PathBuf, time::Duration};

use keystead_chaos::{Client, Cluster, Faults, FileOp, Node, Response, Rule, wait};
use serde_json::{Value, json};

use super::recover::recover;
use crate::common::{one_node, ready_cluster};

const TIMEOUT: Duration = Duration::from_secs(60);
const LOOKUP: &str = "auth/token/lookup-self";
const REPORT: &str = "sys/storage/raft/recovery";

async fn send(client: &Client, path: &str, body: Value) -> Response {
    client.call("POST", path, Some(&body)).await.unwrap()
}

async fn post(client: &Client, path: &str, body: Value) -> Value {
    send(client, path, body).await.ok().unwrap().json()
}

async fn token(root: &Client, fields: Value) -> Client {
    let created = post(root, "auth/token/create-orphan", fields).await;
    root.clone().with_token(created["auth"]["client_token"].as_str().unwrap())
}

async fn status(client: &Client, path: &str) -> u16 {
    client.call("GET", path, None).await.unwrap().status
}

async fn wait_for_log(node: &Node, text: &str) {
    let look = || Some(node.log()).filter(|log| !log.contains(text)).map_or(Ok(()), Err);
    wait::until_now(text, TIMEOUT, look).await.unwrap();
}

/// Returns requests that use one new credential of each kind, each with its error after a recovery.
async fn one_time_requests(root: &Client) -> Vec<(Client, &'static str, Value, &'static str)> {
    let wrapped =
        root.send("POST", "/v1/sys/wrapping/wrap", r#"{"a":1}"#.into(), &[("x-vault-wrap-ttl", "1h")]).await;
    let wrapped = json!({ "token": wrapped.unwrap().json()["wrap_info"]["token"] });
    post(root, "auth/approle/role/app/custom-secret-id", json!({ "secret_id": "once", "num_uses": 1 })).await;
    let password = post(root, "ssh/creds/otp", json!({ "ip": "10.0.0.1" })).await;
    let counted = token(root, json!({ "num_uses": 5 })).await;
    let login = json!({ "role_id": "app", "secret_id": "once" });
    vec![
        (root.clone(), "sys/wrapping/unwrap", wrapped, "wrapping token is not valid"),
        (counted, "sys/tools/random", json!({}), "permission denied"),
        (root.clone(), "auth/approle/login", login, "invalid role or secret ID"),
        (root.clone(), "ssh/verify", json!({ "otp": password["data"]["key"] }), "OTP not found"),
    ]
}

/// Makes the login of a user need a code. Returns the id of the method and a code, which the key
/// `ana` of the engine `totp` accepts, too.
async fn require_code(root: &Client) -> (String, Value) {
    let login = post(root, "auth/userpass/login/ana", json!({ "password": "secret" })).await;
    let method = post(root, "identity/mfa/method/totp", json!({ "issuer": "Acme", "period": 600 })).await;
    let id = method["data"]["method_id"].as_str().unwrap();
    let fields = json!({ "method_id": id, "entity_id": login["auth"]["entity_id"] });
    let secret = post(root, "identity/mfa/method/totp/admin-generate", fields).await;
    post(root, "totp/keys/ana", json!({ "url": secret["data"]["url"] })).await;
    let rule = json!({ "mfa_method_ids": [id], "auth_method_types": ["userpass"] });
    post(root, "identity/mfa/login-enforcement/all", rule).await;
    (id.to_owned(), root.call("GET", "totp/code/ana", None).await.unwrap().data()["code"].take())
}

/// Returns the fields for `sys/mfa/validate`.
async fn pending_login(root: &Client, method: &str, code: &Value) -> Value {
    let login = post(root, "auth/userpass/login/ana", json!({ "password": "secret" })).await;
    json!({ "mfa_request_id": login["auth"]["mfa_requirement"]["mfa_request_id"], "mfa_payload": { method: [code] } })
}

async fn with_mounts() -> Cluster {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    for path in [
        "auth/approle",
        "auth/userpass",
        "mounts/ssh",
        "mounts/totp",
        "mounts/transit",
        "mounts/pki",
        "mounts/database",
    ] {
        post(&root, &format!("sys/{path}"), json!({ "type": path.split('/').nth(1) })).await;
    }
    for (path, fields) in [
        ("auth/approle/role/app", json!({ "role_id": "app" })),
        ("auth/approle/role/app/custom-secret-id", json!({ "secret_id": "often" })),
        ("auth/userpass/users/ana", json!({ "password": "secret" })),
        ("ssh/roles/otp", json!({ "key_type": "otp", "default_user": "ana", "cidr_list": "10.0.0.0/8" })),
    ] {
        post(&root, path, fields).await;
    }
    cluster
}

#[tokio::test]
async fn one_time_credentials_end_before_the_first_request() {
    let cluster = with_mounts().await;
    let (node, root) = (cluster.at(0), cluster.at(0).client());
    assert_eq!(status(&root, REPORT).await, 404);
    let mut old = one_time_requests(&root).await;
    let (method, code) = require_code(&root).await;
    old.push((
        root.clone(),
        "sys/mfa/validate",
        pending_login(&root, &method, &code).await,
        "invalid request ID",
    ));
    old.push((root.clone(), "totp/code/ana", json!({ "code": code }), "code already used"));
    let snapshot = async |command| {
        let output =
            cluster.cli(0).run(&["operator", "raft", "snapshot", command, "old.snap"]).await.unwrap();
        assert_eq!(output.code, 0, "{output:?}");
    };
    snapshot("save").await;
    node.kill();
    let printed = recover(&cluster, 0, &["-yes"], "").await.stdout;
    node.start().await.unwrap();

    let assert_refused = async || {
        for (client, path, body, error) in &old {
            let mut response = send(client, path, body.clone()).await;
            while response.status == 503 {
                response = send(client, path, body.clone()).await;
            }
            assert!(response.errors().contains(error), "{path}: {}", response.text());
        }
    };
    tokio::join!(assert_refused(), async { cluster.unseal(node).await.unwrap() });
    // A snapshot from before the recovery does not bring them back.
    snapshot("restore").await;
    assert_refused().await;
    let again = send(&root, "sys/mfa/validate", pending_login(&root, &method, &code).await).await;
    assert!(again.errors().contains("code already used"), "{}", again.text());

    post(&root, "auth/approle/login", json!({ "role_id": "app", "secret_id": "often" })).await;
    for (client, path, body, _) in one_time_requests(&root).await {
        post(&client, path, body).await;
    }
    let report = root.call("GET", REPORT, None).await.unwrap().json();
    let (index, time) = (&report["data"]["last_index"], report["data"]["last_time"].as_str().unwrap());
    assert!(printed.contains(&format!("index {index} and was written at {time}.")), "{printed} {report}");
    for mount in ["transit/: ", "pki/: ", "database/: "] {
        assert!(report["warnings"].to_string().contains(mount), "{report}");
    }
}

#[tokio::test]
async fn all_tokens_are_revoked_despite_a_crash() {
    let cluster = with_mounts().await;
    let (node, root) = (cluster.at(0), cluster.at(0).client());
    let batch = token(&root, json!({ "type": "batch", "policies": "default" })).await;
    node.kill();
    for flags in [&["-yes", "-revoke-tokens"][..], &["-yes"]] {
        let printed = recover(&cluster, 0, flags, "").await.stdout;
        assert!(printed.contains("revokes all tokens") && !printed.contains("epoch 3"), "{printed}");
    }
    let faults = Faults::new(&cluster.directory().join("faults")).unwrap();
    for (name, value) in faults.env() {
        node.configure(|config| config.environment.push((name.into(), value.to_string_lossy().into())));
    }
    // The first unseal dies before it has written a record, the second at its last step.
    for file in ["log", "identity"] {
        node.start().await.unwrap();
        let path = node.data_dir().join(file).display().to_string();
        faults.set(&[Rule::on(&[FileOp::Sync]).at(&path).kills()]).unwrap();
        for share in cluster.shares() {
            drop(node.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await);
        }
        node.wait_for_exit(TIMEOUT).await.unwrap();
        faults.set(&[]).unwrap();
    }
    cluster.start_and_unseal(0).await.unwrap();
    assert_eq!((status(&root, LOOKUP).await, status(&batch, LOOKUP).await), (403, 403));
    let login = json!({ "role_id": "app", "secret_id": "often" });
    let login = post(&root.clone().without_token(), "auth/approle/login", login).await;
    // A later restart revokes nothing.
    node.kill();
    cluster.start_and_unseal(0).await.unwrap();
    assert_eq!(status(&root.with_token(login["auth"]["client_token"].as_str().unwrap()), LOOKUP).await, 200);
}

fn kept_directories(node: &Node) -> Vec<PathBuf> {
    let entries = fs::read_dir(node.data_dir()).unwrap().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("kept"))
        .map(|entry| entry.path())
        .collect()
}

#[tokio::test]
async fn rebuild_copes_with_interrupted_commands() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, data) = (cluster.at(0), cluster.at(0).data_dir());
    let flag = format!("-data-dir={}", data.display());
    let rebuild = async |keep| {
        let output = cluster
            .cli(0)
            .run(&["operator", "raft", "rebuild", &flag, "-yes", "-force", keep])
            .await
            .unwrap();
        assert_eq!(output.code, 0, "{output:?}");
    };
    // An interrupted `rebuild -keep` is finished by a start, and by any other rebuild.
    for (moved, flags) in [("identity", &[][..]), ("log", &["-keep=false", "-keep"])] {
        node.kill();
        fs::write(data.join("recovery"), "the plan of an interrupted recovery").unwrap();
        fs::create_dir(data.join("kept.tmp")).unwrap();
        fs::rename(data.join(moved), data.join("kept.tmp").join(moved)).unwrap();
        for keep in flags {
            rebuild(*keep).await;
        }
        node.start().await.unwrap();
    }
    let kept = kept_directories(node);
    assert!(kept.len() == 2 && kept.iter().all(|kept| kept.join("state").exists()), "{kept:?}");
    node.kill();
    fs::write(data.join("recovery"), "another plan").unwrap();
    rebuild("-keep=false").await;
    node.start().await.unwrap();
}

/// Starts a node with a `peers.json` that names these nodes.
fn spawn_with_peers(node: &Node, named: &[&Node]) {
    let entry =
        |node: &&Node| json!({ "id": node.name(), "address": node.config().cluster, "non_voter": false });
    let directory = node.data_dir().join("raft");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("peers.json"), named.iter().map(entry).collect::<Value>().to_string()).unwrap();
    node.spawn().unwrap();
}

#[tokio::test]
async fn nodes_of_a_peers_file_continue_with_the_newest_log() {
    let cluster = ready_cluster().await;
    let [older, newer, lost] = cluster.nodes() else { unreachable!() };
    older.stop().await.unwrap();
    cluster.wait_writable(1, TIMEOUT).await.unwrap();
    newer.put("late", &json!({ "n": 1 })).await.unwrap();
    spawn_with_peers(older, &[older, newer]);
    assert_eq!(older.wait_for_exit(TIMEOUT).await.unwrap().code(), Some(1));
    assert!(older.log().contains("the cluster has a leader"), "{}", older.log());
    cluster.kill_together(&[1, 2]).unwrap();

    // A node of another vault has the same name.
    let foreign = Box::pin(one_node().ready()).await.unwrap();
    let impostor = foreign.at(0);
    impostor.kill();
    spawn_with_peers(impostor, &[impostor, newer]);
    spawn_with_peers(newer, &[impostor, newer]);
    wait_for_log(newer, &format!("n1 at {}: invalid peer certificate", impostor.config().cluster)).await;
    newer.kill();

    spawn_with_peers(older, &[older, newer, lost]);
    spawn_with_peers(newer, &[older, newer]);
    wait_for_log(newer, "its file names other nodes: n1, n2, n3").await;
    older.kill();
    // A move that was interrupted before its first step does not count as a decision.
    fs::create_dir(older.data_dir().join("kept.tmp")).unwrap();
    // The node learns the address to join from the recovered one.
    older.configure(|config| config.retry_join.retain(|(address, _)| *address != newer.api()));
    spawn_with_peers(older, &[newer, older]);
    for node in [newer, older] {
        node.wait_until_up().await.unwrap();
        cluster.unseal_until_joined(node).await.unwrap();
        assert!(node.data_dir().join("raft/peers.json.done").exists());
    }
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_eq!(older.get("late").await.unwrap(), Some(json!({ "n": 1 })));
    assert_eq!(older.call("GET", REPORT, None).await.unwrap().data()["node_id"], "n2");

    let kept = format!("-data-dir={}", kept_directories(older)[0].display());
    let copy =
        cluster.cli(0).run(&["operator", "raft", "recover", &kept, "-new-cluster", "-yes"]).await.unwrap();
    assert_eq!(copy.code, 0, "{copy:?}");

    // A node that has missed the decision finds the recovered cluster.
    spawn_with_peers(lost, &[older, newer, lost]);
    lost.wait_until_up().await.unwrap();
    cluster.unseal_until_joined(lost).await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
}
