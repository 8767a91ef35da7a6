//! Transit keys in a SoftHSM token. OpenSSL checks the signatures and the RSA ciphertexts.

use std::{fs, process::Command};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::join_all;
use keystead_chaos::{Builder, Cluster, Node, Response, wait};
use serde_json::{Value, json};

use crate::{
    common::{
        auto_unseal::{self, TIMEOUT},
        is_installed, one_node, three_nodes,
    },
    seal::hsm::fixture::{Fixture, PIN},
};

/// "hello" in base64.
const HELLO: &str = "aGVsbG8=";

/// Gives every node the HSM "main", which is the token of the fixture.
pub fn with_hsm(builder: Builder, fixture: &Fixture, timeout: &str) -> Builder {
    fs::write(fixture.path("pin"), PIN).unwrap();
    let block = format!(
        "key_hsm \"pkcs11\" {{\n name = \"main\"\n lib = {:?}\n token_label = \"zone-a\"\n pin_file = {:?}\n \
         timeout = \"{timeout}\"\n}}",
        fixture.module,
        fixture.path("pin")
    );
    let helper = fixture.path("helper");
    builder.configure(move |_, config| {
        config.lines.push(block.clone());
        config.binary = Some(helper.clone());
    })
}

async fn start(builder: Builder) -> Cluster {
    let cluster = Box::pin(builder.ready()).await.unwrap();
    mount(cluster.at(0)).await;
    cluster
}

async fn mount(node: &Node) {
    node.call("POST", "sys/mounts/transit", Some(&json!({ "type": "transit" }))).await.unwrap().ok().unwrap();
}

async fn post(node: &Node, path: &str, body: Value) -> Response {
    node.call("POST", &format!("transit/{path}"), Some(&body)).await.unwrap()
}

async fn data(node: &Node, path: &str, body: Value) -> Value {
    let response = post(node, path, body).await;
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    response.data()
}

async fn read(node: &Node, path: &str) -> Response {
    node.call("GET", &format!("transit/{path}"), None).await.unwrap()
}

async fn create(node: &Node, name: &str, key_type: &str) {
    let body = json!({ "type": key_type, "hsm": "main", "deletion_allowed": true });
    post(node, &format!("keys/{name}"), body).await.ok().unwrap();
}

async fn encrypt(node: &Node, name: &str) -> Value {
    data(node, &format!("encrypt/{name}"), json!({ "plaintext": HELLO })).await["ciphertext"].clone()
}

#[track_caller]
fn assert_error(response: &Response, status: u16, text: &str) {
    assert!(
        response.status == status && response.text().contains(text),
        "{} {}",
        response.status,
        response.text()
    );
}

async fn wait_until_decrypts(node: &Node, name: &str, ciphertext: &Value) {
    let path = format!("decrypt/{name}");
    let look = || async {
        let response = post(node, &path, json!({ "ciphertext": ciphertext })).await;
        assert!(matches!(response.status, 200 | 503), "{}", response.text());
        response.ok()
    };
    assert_eq!(wait::until("a decryption", TIMEOUT, look).await.unwrap().data()["plaintext"], HELLO);
}

async fn wait_for_objects(fixture: &Fixture, count: usize) {
    let look = || async {
        let found = fixture.key_files().len();
        if found == count { Ok(()) } else { Err(format!("there are {found}")) }
    };
    wait::until(&format!("{count} objects on the token"), TIMEOUT, look).await.unwrap();
}

/// The bytes after `vault:vN:`.
fn payload(text: &Value) -> Vec<u8> {
    STANDARD.decode(text.as_str().unwrap().rsplit(':').next().unwrap()).unwrap()
}

/// Runs OpenSSL in the directory of the fixture, and returns its output.
fn openssl(fixture: &Fixture, arguments: &str) -> Vec<u8> {
    let mut command = Command::new("openssl");
    let output = command.args(arguments.split_whitespace()).current_dir(fixture.path("")).output().unwrap();
    assert!(output.status.success(), "openssl {arguments}: {output:?}");
    output.stdout
}

#[tokio::test]
async fn every_node_encrypts_with_every_version() {
    let Some(fixture) = Fixture::new() else { return };
    let cluster = start(with_hsm(three_nodes(), &fixture, "10s")).await;
    let node = cluster.at(0);
    // Only one of the concurrent requests creates the key. The objects of the others are destroyed.
    join_all((0..9).map(|n| create(cluster.at(n % 3), "k", "aes256-gcm96"))).await;
    wait_for_objects(&fixture, 1).await;
    let metadata = read(node, "keys/k/metadata").await.data();
    assert_eq!((&metadata["origin"], &metadata["hsm"]), (&json!("hsm"), &json!("main")));

    let first = encrypt(node, "k").await;
    let client = |n: usize| {
        let (at, next) = (cluster.at(n % 3), cluster.at((n + 1) % 3));
        async move {
            if n.is_multiple_of(8) {
                post(at, "keys/k/rotate", json!({})).await.ok().unwrap();
            }
            let plaintext = STANDARD.encode(vec![7; n * 1000]);
            let format = if n.is_multiple_of(2) { "envelope" } else { "" };
            let body =
                json!({ "plaintext": plaintext, "associated_data": HELLO, "ciphertext_format": format });
            let ciphertext = data(at, "encrypt/k", body).await["ciphertext"].clone();
            let body = json!({ "ciphertext": ciphertext, "associated_data": HELLO });
            assert_eq!(data(next, "decrypt/k", body).await["plaintext"], plaintext);
            let without_data = post(next, "decrypt/k", json!({ "ciphertext": ciphertext })).await;
            assert_error(&without_data, 400, "message authentication failed");
        }
    };
    join_all((0..32).map(client)).await;
    wait_for_objects(&fixture, 5).await;
    let rewrapped = data(node, "rewrap/k", json!({ "ciphertext": first })).await["ciphertext"].clone();
    assert!(rewrapped.as_str().unwrap().starts_with("vault:v5:"), "{rewrapped}");
    let data_key = data(node, "datakey/plaintext/k", json!({})).await;
    let batch =
        [&first, &json!("vault:v1:AAAA"), &data_key["ciphertext"]].map(|it| json!({ "ciphertext": it }));
    let results =
        post(node, "decrypt/k", json!({ "batch_input": batch })).await.data()["batch_results"].clone();
    assert_eq!((&results[0]["plaintext"], &results[2]["plaintext"]), (&json!(HELLO), &data_key["plaintext"]));
    assert!(results[1]["error"].is_string(), "{results}");
    for node in cluster.nodes() {
        let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
        let own_calls = |line: &str| line.starts_with("keystead_hsm_calls_total") && line.contains("decrypt");
        assert!(metrics.lines().any(own_calls), "{} forwards its requests", node.name());
    }

    let minimum = json!({ "min_decryption_version": 4, "min_encryption_version": 4 });
    post(node, "keys/k/config", minimum).await.ok().unwrap();
    post(node, "keys/k/trim", json!({ "min_available_version": 4 })).await.ok().unwrap();
    wait_for_objects(&fixture, 2).await;
    wait_until_decrypts(node, "k", &rewrapped).await;
    node.call("DELETE", "transit/keys/k", None).await.unwrap().ok().unwrap();
    wait_for_objects(&fixture, 0).await;
}

#[tokio::test]
async fn a_restore_destroys_no_object() {
    let Some(fixture) = Fixture::new() else { return };
    let cluster = start(with_hsm(one_node(), &fixture, "10s")).await;
    let (node, cli) = (cluster.at(0), cluster.cli(0));
    create(node, "k", "aes256-gcm96").await;
    let ciphertext = encrypt(node, "k").await;
    let snapshot = async |command| {
        assert_eq!(cli.run(&["operator", "raft", "snapshot", command, "a.snap"]).await.unwrap().code, 0);
    };
    let keep = async || {
        data(node, "keys/k/cancel-deletion", json!({})).await;
        data(node, "keys/k/enable", json!({})).await;
    };
    // The deletion of another key shows that the time has passed, and that tasks have run.
    let wait_for_deletion = async |seconds: u32| {
        create(node, "clock", "aes256-gcm96").await;
        let path = format!("transit/keys/clock/scheduled?after={seconds}s");
        node.call("DELETE", &path, None).await.unwrap().ok().unwrap();
        let is_gone = || async {
            if read(node, "keys/clock").await.status == 404 { Ok(()) } else { Err("it exists".to_owned()) }
        };
        wait::until("the deletion", 2 * TIMEOUT, is_gone).await.unwrap();
    };
    node.call("DELETE", "transit/keys/k/scheduled?after=20s", None).await.unwrap().ok().unwrap();
    snapshot("save").await;
    keep().await;
    wait_for_deletion(20).await;
    snapshot("restore").await;
    wait_for_deletion(1).await;
    keep().await;
    wait_until_decrypts(node, "k", &ciphertext).await;
}

#[tokio::test]
async fn openssl_accepts_signatures_and_public_keys() {
    let Some(fixture) = Fixture::new().filter(|_| is_installed("openssl", "openssl")) else { return };
    let cluster = start(with_hsm(three_nodes(), &fixture, "10s")).await;
    fs::write(fixture.path("message"), "hello").unwrap();
    let pss = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen";
    for (name, mut body, options) in [
        ("ecdsa-p256", json!({}), "-sha256".to_owned()),
        ("ecdsa-p256", json!({ "hash_algorithm": "sha2-512" }), "-sha512".to_owned()),
        ("ecdsa-p384", json!({}), "-sha256".to_owned()),
        ("ecdsa-p521", json!({ "hash_algorithm": "sha2-512" }), "-sha512".to_owned()),
        ("ecdsa-secp256k1", json!({}), "-sha256".to_owned()),
        ("rsa-2048", json!({}), format!("-sha256 {pss}:max")),
        (
            "rsa-2048",
            json!({ "salt_length": "hash", "hash_algorithm": "sha2-384" }),
            format!("-sha384 {pss}:48"),
        ),
        ("rsa-2048", json!({ "signature_algorithm": "pkcs1v15" }), "-sha256".to_owned()),
    ] {
        create(cluster.at(0), name, name).await;
        let key = read(cluster.at(0), &format!("keys/{name}")).await.data();
        fs::write(fixture.path("key.pem"), key["keys"]["1"]["public_key"].as_str().unwrap()).unwrap();
        body["input"] = HELLO.into();
        for node in cluster.nodes() {
            let signed = data(node, &format!("sign/{name}"), body.clone()).await;
            fs::write(fixture.path("signature"), payload(&signed["signature"])).unwrap();
            openssl(&fixture, &format!("dgst {options} -verify key.pem -signature signature message"));
            let mut body = body.clone();
            body["signature"] = signed["signature"].clone();
            assert_eq!(data(node, &format!("verify/{name}"), body).await["valid"], true, "{name}");
        }
    }
    let node = cluster.at(1);
    // Half of the token's signatures have a high s.
    for _ in 0..16 {
        let signed = data(node, "sign/ecdsa-secp256k1", json!({ "input": HELLO })).await;
        assert!(signed["s"].as_str().unwrap().trim_start_matches("0x") < "8", "{signed}");
        assert!(signed["recovery_id"].is_u64(), "{signed}");
    }
    for (scheme, mode) in [("oaep", "oaep"), ("pkcs1v15", "pkcs1")] {
        let options = format!("-pubin -inkey key.pem -in message -pkeyopt rsa_padding_mode:{mode}");
        let outside = STANDARD.encode(openssl(&fixture, &format!("pkeyutl -encrypt {options}")));
        let own =
            data(node, "encrypt/rsa-2048", json!({ "plaintext": HELLO, "padding_scheme": scheme })).await;
        for ciphertext in [json!(format!("vault:v1:{outside}")), own["ciphertext"].clone()] {
            let body = json!({ "ciphertext": ciphertext, "padding_scheme": scheme });
            assert_eq!(data(node, "decrypt/rsa-2048", body).await["plaintext"], HELLO);
        }
    }
    let damaged = json!({ "ciphertext": format!("vault:v1:{}", STANDARD.encode([1; 256])) });
    assert_error(&post(node, "decrypt/rsa-2048", damaged).await, 400, "decrypt");
    let too_long = json!({ "plaintext": STANDARD.encode([1; 250]) });
    assert_error(&post(node, "encrypt/rsa-2048", too_long).await, 400, "too long");
    let request = data(node, "keys/ecdsa-p384/csr", json!({})).await;
    fs::write(fixture.path("request.pem"), request["csr"].as_str().unwrap()).unwrap();
    openssl(&fixture, "req -in request.pem -verify -noout");
}

#[tokio::test]
async fn client_cannot_take_keys_out_or_reach_the_seal() {
    let Some(fixture) = Fixture::new() else { return };
    let seal = format!(
        "seal \"pkcs11\" {{\n lib = {:?}\n token_label = \"zone-a\"\n pin = \"{PIN}\"\n generate_key = true\n}}",
        fixture.module
    );
    let builder = auto_unseal::with_seals(with_hsm(one_node(), &fixture, "10s"), vec![seal]);
    let cluster = Box::pin(builder.start()).await.unwrap();
    let node = cluster.at(0);
    auto_unseal::init(&cluster).await;
    node.wait_for_health(&[200], TIMEOUT).await.unwrap();
    mount(node).await;
    for (body, text) in [
        (json!({ "hsm": "pkcs11" }), "key_hsm"),
        (json!({ "hsm": "main", "exportable": true }), "HSM"),
        (json!({ "hsm": "main", "allow_plaintext_backup": true }), "HSM"),
        (json!({ "hsm": "main", "derived": true }), "HSM"),
        (json!({ "hsm": "main", "type": "chacha20-poly1305" }), "HSM"),
    ] {
        assert_error(&post(node, "keys/refused", body).await, 400, text);
    }
    assert_eq!(fixture.key_files().len(), 1, "the token has only the key of the seal");
    // The name of this key is the label of the seal's key.
    create(node, "keystead", "aes128-gcm96").await;
    assert_eq!(fixture.key_files().len(), 2);
    for switch in ["exportable", "allow_plaintext_backup"] {
        assert_error(&post(node, "keys/keystead/config", json!({ switch: true })).await, 400, "HSM");
    }
    for path in ["export/encryption-key/keystead", "export/hmac-key/keystead", "backup/keystead"] {
        assert!(read(node, path).await.status >= 400, "{path}");
    }
    assert_error(&post(node, "hmac/keystead", json!({ "input": HELLO })).await, 400, "HSM");
    let too_long = json!({ "plaintext": STANDARD.encode([0; 40_000]) });
    assert_error(&post(node, "encrypt/keystead", too_long).await, 400, "datakey");
    // Asking for a key in an HSM must not succeed with one that is outside.
    encrypt(node, "software").await;
    assert_error(&post(node, "keys/software", json!({ "hsm": "main" })).await, 400, "HSM");

    let ciphertext = encrypt(node, "keystead").await;
    create(node, "scheduled", "ecdsa-p256").await;
    node.call("DELETE", "transit/keys/scheduled/scheduled?after=1s", None).await.unwrap().ok().unwrap();
    wait_for_objects(&fixture, 2).await;
    node.kill();
    node.start().await.unwrap();
    auto_unseal::wait_until_unsealed(node).await;
    wait_until_decrypts(node, "keystead", &ciphertext).await;
    let sanitized = node.call("GET", "sys/config/state/sanitized", None).await.unwrap().data();
    assert_eq!(sanitized["key_hsms"], json!([{ "name": "main", "type": "pkcs11" }]));
}

#[tokio::test]
async fn lost_hsm_affects_only_its_keys_until_it_returns() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let cluster = start(with_hsm(one_node(), &fixture, "3s")).await;
    let node = cluster.at(0);
    create(node, "k", "aes256-gcm96").await;
    create(node, "deleted", "ecdsa-p256").await;
    let signature = data(node, "sign/deleted", json!({ "input": HELLO })).await["signature"].clone();
    let ciphertext = encrypt(node, "k").await;
    let decrypt = || post(node, "decrypt/k", json!({ "batch_input": [{ "ciphertext": ciphertext }] }));

    // 5 is CKR_GENERAL_ERROR, which SoftHSM also returns for a bad ciphertext.
    for fault in ["C_Decrypt err 5", "C_Decrypt crash"] {
        fixture.set_faults(fault);
        assert_error(&decrypt().await, 503, "main");
        fixture.set_faults("");
        wait_until_decrypts(node, "k", &ciphertext).await;
    }

    fixture.set_faults("C_Decrypt hang");
    let others = async {
        for _ in 0..20 {
            encrypt(node, "software").await;
        }
    };
    let mut hanging = Box::pin(join_all((0..16).map(|_| decrypt())));
    tokio::select! {
        biased;
        _ = &mut hanging => panic!("other keys have waited for the HSM"),
        () = others => {}
    }
    hanging.await.iter().for_each(|response| assert_error(response, 503, "main"));
    fixture.set_faults("");
    wait_until_decrypts(node, "k", &ciphertext).await;

    let token = fixture.token_directories().remove(0);
    fs::rename(&token, fixture.path("away")).unwrap();
    assert_error(&decrypt().await, 503, "main");
    assert_error(&post(node, "keys/k/rotate", json!({})).await, 503, "main");
    let verified = data(node, "verify/deleted", json!({ "input": HELLO, "signature": signature })).await;
    assert_eq!(verified["valid"], true);
    node.call("DELETE", "transit/keys/deleted", None).await.unwrap().ok().unwrap();
    let has_failed = || async { node.log().contains("a scheduled task failed").then_some(()).ok_or("no") };
    wait::until("the destruction to fail", TIMEOUT, has_failed).await.unwrap();
    fs::rename(fixture.path("away"), &token).unwrap();
    wait_until_decrypts(node, "k", &ciphertext).await;
    wait_for_objects(&fixture, 1).await;

    node.kill();
    node.configure(|config| config.lines.retain(|line| !line.starts_with("key_hsm")));
    cluster.start_and_unseal(0).await.unwrap();
    node.wait_for_health(&[200], TIMEOUT).await.unwrap();
    assert_error(&decrypt().await, 503, "key_hsm");
}

#[tokio::test]
async fn login_is_repeated_unless_the_pin_is_wrong() {
    let Some(fixture) = Fixture::new().map(Fixture::with_fault_injection) else { return };
    let cluster = start(with_hsm(one_node(), &fixture, "10s")).await;
    let node = cluster.at(0);
    // Other failures of a login are repeated. 0x102 is CKR_USER_PIN_NOT_INITIALIZED.
    fixture.set_faults("C_Login err 0x102");
    assert_error(&post(node, "keys/k", json!({ "hsm": "main" })).await, 503, "C_Login");
    assert_eq!(fixture.logins(), 4);
    fs::write(fixture.path("pin"), "9999").unwrap();
    fixture.set_faults("");
    let create = || post(node, "keys/k", json!({ "hsm": "main" }));
    for response in join_all((0..16).map(|_| create())).await {
        assert_error(&response, 503, "main");
    }
    let remembers =
        || async { create().await.text().contains("refused the PIN before").then_some(()).ok_or("no") };
    wait::until("another attempt to connect", TIMEOUT, remembers).await.unwrap();
    assert_eq!(fixture.logins(), 5);
    fs::write(fixture.path("pin"), PIN).unwrap();
    wait::until("the corrected PIN to work", TIMEOUT, || async { create().await.ok() }).await.unwrap();
}
