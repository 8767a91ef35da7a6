//! `kes server`: its key store, its login, its cache and its configuration.

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::future::join_all;
use keystead_chaos::{Cli, wait};
use serde_json::json;

use super::{Fixture, PATIENCE, fails, field, succeeds};
use crate::common::time_limit;

/// Waits until a command succeeds, or until it fails.
async fn wait_until(kes: &Cli, args: &[&str], works: bool) {
    let check = || async {
        let output = kes.run(args).await.unwrap();
        ((output.code == 0) == works).then_some(()).ok_or(output.stderr)
    };
    wait::until(&format!("{args:?} to work: {works}"), time_limit(PATIENCE), check).await.unwrap();
}

/// The method jwt stands in for kubernetes, whose login has the same fields.
#[tokio::test]
async fn kubernetes_login_sends_the_token_in_its_file() {
    let mut fixture = Fixture::start().await;
    let key = rcgen::KeyPair::generate().unwrap();
    let role = json!({ "role_type": "jwt", "bound_subject": "kes", "user_claim": "sub", "policies": "kes" });
    for (path, body) in [
        ("sys/auth/pods", json!({ "type": "jwt" })),
        (
            "auth/pods/config",
            json!({ "jwt_validation_pubkeys": [key.public_key_pem()], "jwt_supported_algs": "ES256" }),
        ),
        ("auth/pods/role/r", role),
    ] {
        fixture.post(path, body).await;
    }
    let now_s = keystead_raft::wall_ms() / 1_000;
    let parts = [json!({ "alg": "ES256" }), json!({ "sub": "kes", "iat": now_s, "exp": now_s + 600 })];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key.serialize_der()).unwrap();
    let signature = URL_SAFE_NO_PAD.encode(key.sign(&SystemRandom::new(), signed.as_bytes()).unwrap());
    let file = fixture.write("token", &format!("{signed}.{signature}"));
    fixture.approle = format!("kubernetes: {{ engine: pods, role: r, jwt: {file:?}, retry: 15s }}");
    let (_server, kes) = fixture.kes_server(&fixture.kes_config("engine: kv")).await;
    succeeds(&kes, "key create a").await;
}

#[tokio::test]
async fn concurrent_creations_store_one_key() {
    let fixture = Fixture::start().await;
    for store in ["engine: kv", "engine: secret, version: v2"] {
        let config = fixture.kes_config(store);
        let servers = [fixture.kes_server(&config).await, fixture.kes_server(&config).await];
        let create = |at: usize| servers[at % 2].1.run(&["key", "create", "k"]);
        let outputs: Vec<_> = join_all((0..8).map(create)).await.into_iter().map(Result::unwrap).collect();
        let refused = outputs.iter().filter(|output| output.stderr.contains("key already exists"));
        assert_eq!((outputs.iter().filter(|output| output.code == 0).count(), refused.count()), (1, 7));
        let ciphertext = field(&succeeds(&servers[0].1, "key encrypt k text").await, "ciphertext");
        succeeds(&servers[1].1, &format!("key decrypt k {ciphertext}")).await;
    }
}

#[tokio::test]
async fn only_the_offline_cache_outlives_the_vault() {
    let fixture = Fixture::start().await;
    let config = format!("{}keys: [{{ name: k }}]\n", fixture.kes_config("status: { ping: 200ms }"));
    let (_first, plain) = fixture.kes_server(&format!("{config}cache: {{ expiry: {{ any: 3s }} }}")).await;
    succeeds(&plain, "key dek k").await;
    let (_second, offline) =
        fixture.kes_server(&format!("{config}cache: {{ expiry: {{ any: 3s, offline: 1h }} }}")).await;
    let dek = ["key", "dek", "k"];

    // A key that is deleted in the vault expires in both.
    succeeds(&offline, "key dek k").await;
    fixture.cluster.at(0).call("DELETE", "kv/minio/k", None).await.unwrap().ok().unwrap();
    wait_until(&offline, &dek, false).await;
    wait_until(&plain, &dek, false).await;

    // The server logs in again when its token is gone.
    fixture.post("sys/leases/revoke-prefix/auth/approle", json!({})).await;
    succeeds(&plain, "key create k").await;
    succeeds(&offline, "key dek k").await;
    succeeds(&plain, "key dek k").await;
    fixture.cluster.at(0).kill();
    wait_until(&plain, &dek, false).await;
    succeeds(&offline, "key dek k").await;
    fails(&offline, "status", "cannot reach its keys").await;

    fixture.cluster.start_and_unseal(0).await.unwrap();
    wait_until(&plain, &dek, true).await;
}

#[tokio::test]
async fn settings_are_applied_or_refused() {
    let fixture = Fixture::start().await;
    let config = fixture.kes_config("");
    let kes = fixture.anonymous(fixture.listener);
    for (text, message) in [
        (
            config.replacen("tls: {", "tls: { proxy: { identities: [a] },", 1),
            "remove them: tls.proxy.identities",
        ),
        (config.replacen("tls: {", "tls: { auth: on,", 1), "set tls.ca"),
        (format!("{config}root: disabled"), "use --auth=off"),
        (format!("{config}api: {{ /v1/key/decrypt/: {{ skip_auth: true }} }}"), "skip_auth: only"),
        (config.replace("secret: \"", "secret: \"wrong"), "cannot log in to the vault"),
        (config.replace("secret: \"", "secret: [\"wrong"), "line 4"),
        ("keystore: { fs: { path: keys } }".to_owned(), "would store keys in plaintext"),
    ] {
        let line = format!("server --addr 127.0.0.1:0 --config {}", fixture.write("bad.yaml", &text));
        assert!(!fails(&kes, &line, message).await.contains("wrong"), "the message has the secret");
    }

    // With `auth: on`, even the admin needs a certificate of the CA.
    let verifying = format!("tls: {{ auth: on, ca: {:?},", fixture.cluster.pki().ca_file());
    let (_server, admin) = fixture.kes_server(&config.replacen("tls: {", &verifying, 1)).await;
    fails(&admin, "status", "Error: ").await;
    let signed = fixture.cluster.pki().issue("client").unwrap();
    let stranger = admin
        .with("KES_API_KEY", "")
        .with("KES_CLIENT_CERT", signed.cert.display().to_string())
        .with("KES_CLIENT_KEY", signed.key.display().to_string());
    fails(&stranger, "status", "not authorized").await;
}
