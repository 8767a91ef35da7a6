//! The snapshots and data directories of all releases keep working. See `tests/fixtures`.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use keystead_chaos::{Cluster, skip, softhsm, wait};
use serde_json::{Value, json};

use crate::common::one_node;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The folders of `tests/fixtures`.
const RELEASES: [&str; 3] = ["6e1e4078", "0.1.0", "ca240d78"];

fn file(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(release).join(name)
}

fn unpack(release: &str, name: &str, to: &Path) {
    let archive = flate2::read::GzDecoder::new(File::open(file(release, name)).unwrap());
    tar::Archive::new(archive).unpack(to).unwrap();
}

/// Prepares one node with the settings and the HSM of `make.py`.
async fn prepare(release: &str) -> Cluster {
    let cluster = one_node().prepare().await.unwrap();
    cluster.at(0).configure(|config| {
        config.lines.push("max_lease_ttl = \"876000h\"".to_owned());
        if file(release, "softhsm.tar.gz").exists() {
            let Some(module) = softhsm::module() else { return skip("SoftHSM is not installed") };
            let tokens = softhsm::Tokens::new(cluster.directory()).unwrap();
            unpack(release, "softhsm.tar.gz", &tokens.store());
            config.environment.push(("SOFTHSM2_CONF".into(), tokens.conf().display().to_string()));
            config.lines.push(format!(
                "key_hsm \"pkcs11\" {{\n name = \"main\"\n lib = {module:?}\n token_label = \"fixture\"\n pin = \"1234\"\n}}"
            ));
        }
    });
    cluster
}

#[tokio::test]
async fn snapshot_of_an_earlier_release_is_restored() {
    for release in RELEASES {
        let cluster = prepare(release).await;
        cluster.at(0).start().await.unwrap();
        let path = file(release, "vault.snap").display().to_string();
        let restored = cluster.cli(0).run(&["operator", "raft", "snapshot", "restore", &path]).await.unwrap();
        assert_eq!(restored.code, 0, "{}", restored.stderr);
        unseal_and_use(&cluster, release).await;
    }
}

#[tokio::test]
async fn data_directory_of_an_earlier_release_is_opened() {
    for release in RELEASES {
        let cluster = prepare(release).await;
        unpack(release, "data.tar.gz", &cluster.at(0).data_dir());
        cluster.at(0).start().await.unwrap();
        unseal_and_use(&cluster, release).await;
    }
}

async fn unseal_and_use(cluster: &Cluster, release: &str) {
    let fixture: Value = serde_json::from_reader(File::open(file(release, "fixture.json")).unwrap()).unwrap();
    let text = |name: &str| fixture[name].as_str().unwrap().to_owned();
    let node = cluster.at(0);
    node.set_token(&text("root_token"));
    node.unseal(&[text("unseal_key")]).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    let get = async |path: &str| node.call("GET", path, None).await.unwrap().ok().unwrap().data();
    let put = async |path: &str, body: Value| node.call("PUT", path, Some(&body)).await.unwrap();

    for (path, expected) in fixture["reads"].as_object().unwrap() {
        let data = get(path).await;
        assert!(contains(&data, expected), "{path}: {data} does not contain {expected}");
    }
    for write in fixture["writes"].as_array().into_iter().flatten() {
        let path = write["path"].as_str().unwrap();
        if path.contains("-hsm") && softhsm::module().is_none() {
            continue;
        }
        let response = put(path, write["body"].clone()).await.json();
        assert!(contains(&response, &write["response"]), "{write} is answered with {response}");
    }
    if let Some(lease_id) = fixture.get("database_lease") {
        // The database is gone, so the revocation gets as far as the connection.
        let errors = put("sys/leases/revoke", json!({ "lease_id": lease_id })).await.errors();
        assert!(errors.contains("failed to connect"), "{errors}");
    }
    assert_eq!(node.put("team/app", &json!({ "n": 4 })).await.unwrap(), 4);
    let unwrapped = put("sys/wrapping/unwrap", json!({ "token": text("wrapping_token") })).await;
    assert_eq!(unwrapped.data()["mount"], "v1");

    let decrypted = put("transit/decrypt/orders", json!({ "ciphertext": text("ciphertext") })).await;
    assert_eq!(decrypted.data()["plaintext"], "aGVsbG8=");
    let signed = json!({ "input": "aGVsbG8=", "signature": text("signature") });
    assert_eq!(put("transit/verify/signer", signed).await.data()["valid"], true);

    let mut tokens = vec![text("service_token"), text("batch_token")];
    for (path, body) in [
        ("auth/approle/login", json!({ "role_id": "web", "secret_id": "lasting" })),
        ("auth/userpass/login/ana", json!({ "password": "correct" })),
        ("auth/token/create/ci", json!({})),
    ] {
        let response = put(path, body).await.ok().unwrap().json();
        tokens.push(response["auth"]["client_token"].as_str().unwrap().to_owned());
    }
    assert_eq!(put("auth/userpass/login/locked", json!({ "password": "correct" })).await.status, 400);
    tokens.push(log_in_with_certificate(cluster, release, "web").await.unwrap());
    assert_eq!(log_in_with_certificate(cluster, release, "revoked").await, None);
    for token in tokens {
        let client = node.client().with_token(token);
        assert_eq!(client.call("GET", "v1/app", None).await.unwrap().status, 200);
        assert_eq!(client.call("GET", "moved/app", None).await.unwrap().status, 403);
    }

    wait::until("the expired token and secret ID to be deleted", TIMEOUT, || async {
        let secret_ids = get("auth/approle/role/web/secret-id?list=true").await;
        let accessors = get("auth/token/accessors?list=true").await.to_string();
        let is_deleted = secret_ids["keys"].as_array().unwrap().len() == 1
            && !accessors.contains(&text("expired_accessor"));
        if is_deleted { Ok(()) } else { Err(format!("{secret_ids} {accessors}")) }
    })
    .await
    .unwrap();
}

/// Whether a response still has all that the earlier release has shown. It may have more fields.
fn contains(found: &Value, expected: &Value) -> bool {
    match expected {
        // The counter of a quota falls when a token expires.
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| name == "counter" || contains(&found[name], value))
        }
        // Like Vault, later releases show `null` for a list of a role that was never set.
        Value::Array(items) if items.is_empty() && found.is_null() => true,
        _ => found == expected,
    }
}

/// Returns the token of a login. `None` if it is refused.
async fn log_in_with_certificate(cluster: &Cluster, release: &str, name: &str) -> Option<String> {
    let path = |name: String| file(release, &name).display().to_string();
    let cli = cluster.cli(0).with("VAULT_CLIENT_CERT", path(format!("{name}.pem")));
    let cli = cli.with("VAULT_CLIENT_KEY", path(format!("{name}-key.pem")));
    let login = cli.run(&["write", "-force", "-field=token", "auth/cert/login"]).await.unwrap();
    (login.code == 0).then(|| login.stdout.trim().to_owned())
}
