//! Rekeying with a new root key, generating root tokens with key shares, and rotating the barrier
//! key.

use crate::common::allow_rekey_without_token;
use crate::common::digests;
use crate::common::state_rows;
use std::time::Duration;

use crate::common::auto_unseal::{SealKeyFiles, TIMEOUT, init, wait_until_unsealed, with_seals};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use keystead_chaos::{Builder, Client, Cluster, Node, Response, load, wait};
use serde_json::{Value, json};

fn three_nodes() -> Builder {
    allow_rekey_without_token(crate::common::three_nodes())
}

async fn ready_cluster() -> Cluster {
    Box::pin(three_nodes().ready()).await.unwrap()
}

/// Sends a request without a token, as a key holder does.
async fn ask(node: &Node, method: &str, path: &str, body: Value) -> Response {
    let body = (!body.is_null()).then_some(&body);
    node.client().without_token().call(method, &format!("sys/{path}"), body).await.unwrap()
}

async fn begin(node: &Node, body: Value) -> String {
    let begun = ask(node, "PUT", "rekey/init", body).await.ok().unwrap().json();
    assert_eq!(begun["started"], true, "{begun}");
    begun["nonce"].as_str().unwrap().to_owned()
}

/// Enters key shares for an operation and returns the response to the last one.
async fn agree(node: &Node, path: &str, nonce: &str, shares: &[String]) -> Value {
    let mut last = Value::Null;
    for share in shares {
        last = ask(node, "PUT", path, json!({ "key": share, "nonce": nonce })).await.ok().unwrap().json();
    }
    assert_eq!(last["complete"], true, "{last}");
    last
}

fn shares(made: &Value) -> Vec<String> {
    serde_json::from_value(made["keys_base64"].clone()).unwrap()
}

fn threshold(cluster: &Cluster) -> Vec<String> {
    cluster.shares()[..3].to_vec()
}

fn refused(response: &Response, text: &str) {
    assert_eq!(response.status, 400, "{}", response.text());
    assert!(response.errors().contains(text), "{}", response.text());
}

/// Restarts a node and checks that only the new shares unseal it.
async fn restart_and_unseal(cluster: &Cluster, at: usize, old: &[String], made: u8, new: &[String]) {
    let node = cluster.at(at);
    node.stop().await.unwrap();
    node.start().await.unwrap();
    // A node trusts entries in its own log only after a leader has confirmed them.
    wait::until("the node to know of the new shares", TIMEOUT, || async {
        let status = node.seal_status().await.map_err(|error| error.to_string())?;
        if status["n"] == made { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
    let unseal =
        async |share: &String| node.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await.unwrap();
    refused(&unseal(&old[0]).await, "belongs to root key generation 1");
    for share in new {
        unseal(share).await.ok().unwrap();
    }
    wait_until_unsealed(node).await;
}

#[tokio::test]
async fn only_the_new_keys_unseal_after_a_rekey() {
    let mut cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let standby = cluster.others(leader)[0];
    let (old, node) = (threshold(&cluster), cluster.at(standby));
    let clients: Vec<Client> = cluster.nodes().iter().map(Node::client).collect();
    let load = load::Load::start(&clients, 3, Duration::from_millis(2));
    // The standby forwards the request to the leader.
    let nonce = begin(node, json!({ "secret_shares": 5, "secret_threshold": 3 })).await;
    let made = agree(node, "rekey/update", &nonce, &old).await;
    let new = shares(&made);
    assert_eq!((new.len(), &made["verification_required"]), (5, &json!(false)));
    let so_far = load.acknowledged();
    wait::until("writes under the new root key", TIMEOUT, || async {
        match load.acknowledged() > so_far + 200 {
            true => Ok(()),
            false => Err(load.acknowledged().to_string()),
        }
    })
    .await
    .unwrap();
    for node in cluster.nodes() {
        let status = wait_until_unsealed(node).await;
        assert_eq!((&status["t"], &status["n"]), (&json!(3), &json!(5)), "{status}");
    }
    let history = load.stop().await;
    assert_eq!(history.count(load::WriteOutcome::Refused), 0, "{:?}", history.refusals);
    restart_and_unseal(&cluster, standby, &old, 5, &new[2..]).await;
    restart_and_unseal(&cluster, leader, &old, 5, &new[..3]).await;
    cluster.replace_shares(new);
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    history.check(&cluster, &[0, 1, 2]).await.unwrap();
    digests::assert_equal(&cluster).await;
    // The former shares cannot authorize another rekey either.
    let node = cluster.at(standby);
    let nonce = begin(node, json!({ "secret_shares": 1, "secret_threshold": 1 })).await;
    let answer = ask(node, "PUT", "rekey/update", json!({ "key": old[0], "nonce": nonce })).await;
    refused(&answer, "belongs to root key generation 1");
}

#[tokio::test]
async fn invalid_rekey_requests_change_nothing() {
    let cluster = ready_cluster().await;
    let (node, old) = (cluster.at(0), threshold(&cluster));
    let init = async |body: Value| ask(node, "PUT", "rekey/init", body).await;
    let update = async |key: &str, nonce: &str| {
        ask(node, "PUT", "rekey/update", json!({ "key": key, "nonce": nonce })).await
    };
    let numbers = json!({ "secret_shares": 3, "secret_threshold": 2 });
    refused(&init(json!({ "secret_shares": 2, "secret_threshold": 3 })).await, "threshold cannot be larger");
    let backup = json!({ "secret_shares": 3, "secret_threshold": 2, "backup": true });
    refused(&init(backup).await, "without providing PGP keys");
    let mut keys = numbers.clone();
    keys["pgp_keys"] = json!(["AAAA"]);
    refused(&init(keys.clone()).await, "incorrect number of PGP keys");
    keys["pgp_keys"] = json!(["AAAA", "AAAA", "AAAA"]);
    refused(&init(keys).await, "error parsing given PGP key");
    refused(&update(&old[0], "x").await, "no barrier rekey in progress");
    refused(&ask(node, "GET", "rekey/verify", Value::Null).await, "no rekey configuration found");
    let recovery = ask(node, "PUT", "rekey-recovery-key/init", numbers.clone()).await;
    refused(&recovery, "recovery rekeying not supported");

    let nonce = begin(node, numbers.clone()).await;
    refused(&init(numbers).await, "rekey already in progress");
    let wrong = update(&old[0], "x").await;
    refused(&wrong, "incorrect nonce supplied");
    assert!(
        !wrong.errors().contains(&nonce),
        "clients without a token do not see the nonce: {}",
        wrong.text()
    );
    refused(&update(&"07".repeat(33), &nonce).await, "matches no current share of this vault");
    let one = update(&old[0], &nonce).await.ok().unwrap().json();
    assert_eq!((&one["progress"], &one["required"]), (&json!(1), &json!(3)), "{one}");
    refused(&update(&old[0], &nonce).await, "already been provided");
    let seen = ask(node, "GET", "rekey/init", Value::Null).await.ok().unwrap().json();
    assert_eq!((&seen["nonce"], &seen["progress"]), (&json!(""), &json!(1)), "{seen}");
    let seen = node.call("GET", "sys/rekey/init", None).await.unwrap().json();
    assert_eq!(seen["nonce"], json!(nonce), "clients with a token see the nonce: {seen}");
    // Cancelling needs the nonce or a token, so that others cannot discard the shares that were
    // entered.
    refused(&ask(node, "DELETE", "rekey/init", Value::Null).await, "needs its nonce or a token");
    for method in ["GET", "DELETE"] {
        let other = ask(node, method, "rekey-recovery-key/init", Value::Null).await;
        refused(&other, "recovery rekeying not supported");
    }
    let seen = ask(node, "GET", "rekey/init", Value::Null).await.ok().unwrap().json();
    assert_eq!((&seen["started"], &seen["progress"]), (&json!(true), &json!(1)), "{seen}");
    let path = format!("rekey/init?nonce={nonce}");
    assert_eq!(ask(node, "DELETE", &path, Value::Null).await.status, 204);
    refused(&update(&old[1], &nonce).await, "no barrier rekey in progress");
    cluster.at(1).stop().await.unwrap();
    cluster.start_and_unseal(1).await.unwrap();
}

#[tokio::test]
async fn old_keys_are_valid_until_the_new_are_verified() {
    let mut cluster = ready_cluster().await;
    let (node, old) = (cluster.at(0), threshold(&cluster));
    let body = json!({ "secret_shares": 3, "secret_threshold": 3, "require_verification": true });
    let nonce = begin(node, body).await;
    let made = agree(node, "rekey/update", &nonce, &old).await;
    let (new, verification) = (shares(&made), made["verification_nonce"].as_str().unwrap());
    let again = ask(node, "PUT", "rekey/update", json!({ "key": old[0], "nonce": nonce })).await;
    refused(&again, "verification must be performed");
    // Until the verification, the former shares still unseal a restarted standby.
    let standby = cluster.others(cluster.leader().await.unwrap())[0];
    cluster.at(standby).stop().await.unwrap();
    cluster.start_and_unseal(standby).await.unwrap();
    let verify = async |key: &str, nonce: &str| {
        ask(node, "PUT", "rekey/verify", json!({ "key": key, "nonce": nonce })).await
    };
    refused(&verify(&new[0], &nonce).await, "incorrect nonce supplied");
    refused(&verify(&old[0], verification).await, "belongs to root key generation 1");
    let one = verify(&new[0], verification).await.ok().unwrap().json();
    assert_eq!((&one["progress"], &one["started"]), (&json!(1), &json!(true)), "{one}");
    let path = format!("rekey/verify?nonce={verification}");
    let renamed = ask(node, "DELETE", &path, Value::Null).await.ok().unwrap().json();
    assert_eq!(renamed["progress"], 0, "{renamed}");
    let verification = renamed["nonce"].as_str().unwrap();
    assert_eq!(agree(node, "rekey/verify", verification, &new).await["nonce"], json!(verification));
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
    }
    restart_and_unseal(&cluster, standby, &old, 3, &new).await;
    cluster.replace_shares(new);
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn an_unfinished_rekey_keeps_the_old_unseal_keys() {
    let cluster = ready_cluster().await;
    let old = threshold(&cluster);
    let leader = cluster.leader().await.unwrap();
    let body = json!({ "secret_shares": 3, "secret_threshold": 2, "require_verification": true });
    let nonce = begin(cluster.at(leader), body).await;
    let made = agree(cluster.at(leader), "rekey/update", &nonce, &old).await;
    cluster.at(leader).kill();
    let survivors = cluster.others(leader);
    cluster.leader_among(&survivors, TIMEOUT).await.unwrap();
    cluster.wait_writable(survivors[0], TIMEOUT).await.unwrap();
    let idle = ask(cluster.at(survivors[0]), "GET", "rekey/init", Value::Null).await.ok().unwrap().json();
    assert_eq!(idle["started"], false, "{idle}");
    let verify = json!({ "key": shares(&made)[0], "nonce": made["verification_nonce"] });
    let answer = ask(cluster.at(survivors[0]), "PUT", "rekey/verify", verify).await;
    refused(&answer, "no rekey configuration found");
    cluster.start_and_unseal(leader).await.unwrap();
    digests::assert_equal(&cluster).await;
}

/// Decodes the generated token with the one-time password.
fn decoded(answer: &Value, otp: &str) -> String {
    let mixed = STANDARD_NO_PAD.decode(answer["encoded_token"].as_str().unwrap()).unwrap();
    assert_eq!(mixed.len(), otp.len());
    String::from_utf8(mixed.iter().zip(otp.bytes()).map(|(a, b)| a ^ b).collect()).unwrap()
}

#[tokio::test]
async fn generate_root_and_rotate_work_with_unseal_keys() {
    let cluster = ready_cluster().await;
    let (node, holders) = (cluster.at(1), threshold(&cluster));
    let attempt = "generate-root/attempt";
    let short = ask(node, "PUT", attempt, json!({ "otp": "short" })).await;
    refused(&short, "OTP string has incorrect length");
    let update = json!({ "key": holders[0], "nonce": "x" });
    let early = ask(node, "PUT", "generate-root/update", update).await;
    refused(&early, "no root generation in progress");
    let begun = ask(node, "PUT", attempt, json!({})).await.ok().unwrap().json();
    let (nonce, otp) = (begun["nonce"].as_str().unwrap(), begun["otp"].as_str().unwrap());
    assert_eq!(begun["otp_length"], json!(otp.len()));
    refused(&ask(node, "PUT", attempt, json!({})).await, "root generation already in progress");
    let seen = ask(node, "GET", attempt, Value::Null).await.ok().unwrap().json();
    assert_eq!((&seen["otp"], &seen["nonce"], &seen["started"]), (&json!(""), &json!(""), &json!(true)));
    let made = agree(node, "generate-root/update", nonce, &holders).await;
    let token = decoded(&made, otp);
    let client = cluster.at(2).client().with_token(token);
    let own = client.call("GET", "auth/token/lookup-self", None).await.unwrap().ok().unwrap().data();
    assert_eq!(own["policies"], json!(["root"]));

    let key_term = async |client: &Client| {
        client.call("GET", "sys/key-status", None).await.unwrap().ok().unwrap().data()["term"].clone()
    };
    node.put("a", &json!({ "v": "before" })).await.unwrap();
    assert_eq!(key_term(&client).await, 1);
    let nobody = ask(node, "PUT", "rotate", json!({})).await;
    assert_eq!(nobody.status, 403);
    assert_eq!(client.call("PUT", "sys/rotate", Some(&json!({}))).await.unwrap().status, 204);
    for node in cluster.nodes() {
        assert_eq!(key_term(&node.client()).await, 2, "{}", node.name());
        assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "before");
    }
    cluster.at(0).stop().await.unwrap();
    cluster.start_and_unseal(0).await.unwrap();
    digests::assert_equal(&cluster).await;
}

#[tokio::test]
async fn recovery_keys_approve_a_rekey_with_auto_unseal() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(three_nodes(), keys.stanzas(&["file"])).start()).await.unwrap();
    let recovery = init(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
    }
    let node = cluster.at(0);
    let numbers = json!({ "secret_shares": 3, "secret_threshold": 2, "require_verification": true });
    refused(&ask(node, "PUT", "rekey/init", numbers.clone()).await, "this vault has auto-unseal");
    let begun = ask(node, "PUT", "rekey-recovery-key/init", numbers).await.ok().unwrap().json();
    let nonce = begun["nonce"].as_str().unwrap();
    // The status of the other kind of rekey does not show this operation.
    let other = ask(node, "GET", "rekey/init", Value::Null).await.ok().unwrap().json();
    assert_eq!(other["started"], false, "{other}");
    assert_eq!(ask(node, "DELETE", "rekey/init", Value::Null).await.status, 204);
    let made = agree(node, "rekey-recovery-key/update", nonce, &recovery[..3]).await;
    let (new, verification) = (shares(&made), made["verification_nonce"].as_str().unwrap());
    agree(node, "rekey-recovery-key/verify", verification, &new[1..]).await;
    let begun = ask(node, "PUT", "generate-root/attempt", json!({})).await.ok().unwrap().json();
    let (nonce, otp) = (begun["nonce"].as_str().unwrap(), begun["otp"].as_str().unwrap());
    let former = json!({ "key": recovery[0], "nonce": nonce });
    refused(&ask(node, "PUT", "generate-root/update", former).await, "this operation needs recovery keys");
    let made = agree(node, "generate-root/update", nonce, &new[..2]).await;
    let client = node.client().with_token(decoded(&made, otp));
    client.call("GET", "auth/token/lookup-self", None).await.unwrap().ok().unwrap();
    digests::assert_equal(&cluster).await;
}

/// Runs an `operator` command that must succeed and returns its JSON output.
async fn command(cluster: &Cluster, args: &[&str]) -> Value {
    let args = [&["operator", args[0], "-format=json"], &args[1..]].concat();
    let done = cluster.cli(0).run(&args).await.unwrap();
    assert_eq!(done.code, 0, "{args:?}: {}{}", done.stdout, done.stderr);
    serde_json::from_str(&done.stdout).unwrap()
}

#[tokio::test]
async fn key_rotation_commands_work() {
    // The command line sends its token by default.
    let cluster = Box::pin(crate::common::one_node().ready()).await.unwrap();
    let shares_now = threshold(&cluster);
    let run = async |args: &[&str]| {
        let done = cluster.cli(0).run(&[&["operator"], args].concat()).await.unwrap();
        (done.code, done.stdout, done.stderr)
    };
    let unprotected = json!({ "Secret_Shares": 1, "SECRET_THRESHOLD": 1, "Backup": true });
    let answer = cluster.at(0).call("PUT", "sys/rekey/init", Some(&unprotected)).await.unwrap();
    refused(&answer, "cannot request a backup of the new keys without providing PGP keys");
    let (code, out, _) = run(&["rekey", "-status"]).await;
    assert_eq!((code, out.as_str()), (0, "Nonce      n/a\nStarted    false\n"));
    let (code, _, err) = run(&["rekey", "-nonce=x", "KEY"]).await;
    assert!(code == 1 && err.contains("No rekey is in progress"), "{code} {err}");
    let init = ["rekey", "-init", "-key-shares=3", "-key-threshold=2", "-verify"];
    let (code, out, err) = run(&init).await;
    assert!(code == 0 && out.contains("Rekey Progress           0/3"), "{code} {out}");
    assert!(err.contains("WARNING! If you lose the keys"), "{err}");
    let (code, _, err) = run(&["rekey", &shares_now[0]]).await;
    assert!(code == 1 && err.contains("Missing nonce value"), "{code} {err}");
    let nonce = command(&cluster, &["rekey", "-status"]).await["nonce"].as_str().unwrap().to_owned();
    let nonce = format!("-nonce={nonce}");
    let mut made = Value::Null;
    for share in &shares_now {
        made = command(&cluster, &["rekey", &nonce, share]).await;
    }
    let (new, verification) = (shares(&made), made["verification_nonce"].as_str().unwrap());
    let verification = format!("-nonce={verification}");
    let (code, out, err) = run(&["rekey", "-verify", &verification, &new[0]]).await;
    assert!(code == 0 && out.contains("Verification Progress    1/2"), "{code} {out}{err}");
    let (code, out, err) = run(&["rekey", "-verify", &verification, &new[1]]).await;
    assert!(code == 0 && out.starts_with("Rekey verification successful."), "{code} {out}{err}");

    let begun = command(&cluster, &["generate-root", "-init"]).await;
    let nonce = format!("-nonce={}", begun["nonce"].as_str().unwrap());
    command(&cluster, &["generate-root", &nonce, &new[0]]).await;
    let made = command(&cluster, &["generate-root", &nonce, &new[2]]).await;
    let encoded = format!("-decode={}", made["encoded_token"].as_str().unwrap());
    let otp = format!("-otp={}", begun["otp"].as_str().unwrap());
    let token = command(&cluster, &["generate-root", &encoded, &otp]).await;
    let client = cluster.at(0).client().with_token(token["token"].as_str().unwrap());
    client.call("GET", "auth/token/lookup-self", None).await.unwrap().ok().unwrap();
    let (code, _, err) = run(&["generate-root", &encoded, "-otp=short"]).await;
    assert!(code == 1 && err.contains("the one-time password has 5"), "{code} {err}");
    let (code, otp, _) = run(&["generate-root", "-generate-otp"]).await;
    assert_eq!((code, otp.trim_end().len()), (0, 28));
    let (code, out, err) = run(&["rotate"]).await;
    assert!(code == 0 && out.starts_with("Success! Rotated key\n\nKey Term            3\n"), "{out}{err}");
    command(&cluster, &["rekey", "-init"]).await;
    let (code, out, err) = run(&["rekey", "-cancel"]).await;
    assert_eq!((code, out.trim_end()), (0, "Success! Canceled rekeying (if it was started)"), "{err}");
}

/// Number of encrypted values on a disk for barrier key terms 1 and 2.
/// A value starts with its format and its term.
fn terms(rows: &state_rows::Rows) -> [usize; 2] {
    let of = |term: u8| {
        let begins = |row: &&Vec<u8>| row[..row.len().min(40)].windows(5).any(|at| at == [1, 0, 0, 0, term]);
        rows.values().filter(begins).count()
    };
    [of(1), of(2)]
}

#[tokio::test]
async fn a_rotation_encrypts_all_data_again() {
    let cluster = ready_cluster().await;
    let node = cluster.at(cluster.leader().await.unwrap());
    for n in 0..150 {
        node.put(&format!("deep/{}/{n}", n % 7), &json!({ "n": n })).await.unwrap();
    }
    let clients: Vec<Client> = cluster.nodes().iter().map(Node::client).collect();
    let load = load::Load::start(&clients, 2, Duration::from_millis(2));
    node.call("PUT", "sys/rotate", Some(&json!({}))).await.unwrap().ok().unwrap();
    let done = "all records are encrypted with the newest barrier key";
    wait::until_now("all values to be encrypted again", TIMEOUT, || match node.log().contains(done) {
        true => Ok(()),
        false => Err("not yet".to_owned()),
    })
    .await
    .unwrap();
    let history = load.stop().await;
    assert_eq!(history.count(load::WriteOutcome::Refused), 0, "{:?}", history.refusals);
    for n in 0..150 {
        assert_eq!(node.get(&format!("deep/{}/{n}", n % 7)).await.unwrap().unwrap()["n"], n);
    }
    history.check(&cluster, &[0, 1, 2]).await.unwrap();
    digests::assert_equal(&cluster).await;
    for node in cluster.nodes() {
        node.stop().await.unwrap();
        let [old, new] = terms(&state_rows::rows(&node.data_dir(), b"s"));
        assert!(old == 0 && new > 300, "{}: {old} under the old key, {new} under the new one", node.name());
    }
    // The next leader knows that the re-encryption is complete.
    cluster.start_and_unseal_together(&[0, 1, 2]).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_eq!(cluster.nodes().iter().map(|node| node.log().matches(done).count()).sum::<usize>(), 1);
}

#[tokio::test]
async fn the_rotation_of_the_barrier_key_can_be_configured() {
    let cluster = ready_cluster().await;
    let node = cluster.at(1);
    let read = async || node.call("GET", "sys/rotate/config", None).await.unwrap().ok().unwrap().data();
    let write = async |body: Value| node.call("PUT", "sys/rotate/config", Some(&body)).await.unwrap();
    let default = json!({ "enabled": true, "interval": 0, "max_operations": 3_865_470_566_u64 });
    assert_eq!(read().await, default);
    for wrong in [
        json!({ "max_operations": 999_999 }),
        json!({ "max_operations": 3_865_470_567_u64 }),
        json!({ "interval": "23h" }),
        json!({ "enabled": "perhaps" }),
    ] {
        assert_eq!(write(wrong.clone()).await.status, 400, "{wrong}");
    }
    assert_eq!(read().await, default, "nothing was changed");
    assert_eq!(write(json!({ "interval": "48h", "max_operations": 2_000_000 })).await.status, 204);
    assert_eq!(read().await, json!({ "enabled": true, "interval": "48h0m0s", "max_operations": 2_000_000 }));
    let stranger = node.client().without_token();
    assert_eq!(stranger.call("GET", "sys/rotate/config", None).await.unwrap().status, 403);
}
