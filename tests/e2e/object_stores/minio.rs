//! The real MinIO and `mc` with the KES API of a cluster.

use std::{
    cell::Cell,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use keystead_chaos::{Cli, Client, Process, Response, ports, wait};
use keystead_client::{Config, EncryptionContext, Error, Login};
use serde_json::{Value, json};

use super::kes_cluster::{KesCluster, base64, ok, wait_for_output};
use crate::common::{BINARY, three_nodes, vault_program};

const PATIENCE: Duration = Duration::from_secs(60);
const CREDENTIALS: (&str, &str) = ("admin", "password-of-minio");
/// The text in all objects, which must not reach MinIO's disk.
const CANARY: &str = "the plaintext of an object";

/// A MinIO server, and `mc` with the alias `m` for it.
struct Minio {
    _process: Process,
    data: PathBuf,
    mc: Cli,
    /// A client that, unlike `mc`, never repeats a request.
    s3: Client,
}

impl Minio {
    async fn start(directory: &Path, variables: &[(String, String)]) -> Self {
        let (address, data, (user, password)) =
            (ports::free().unwrap(), directory.join("objects"), CREDENTIALS);
        let mut command = Command::new("minio");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", directory);
        command.envs(variables.iter().cloned());
        command.envs([("MINIO_ROOT_USER", user), ("MINIO_ROOT_PASSWORD", password)]);
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CI_CD", "on")]);
        command.args(["server", "--address", &address.to_string()]).arg(&data);
        let process = Process::start("minio", command, &directory.join("minio.log"))
            .expect("minio is not installed: install micromamba for tests/run --all");
        let s3 = Client::new(address, None).with_timeout(PATIENCE);
        let ready = wait::until("MinIO to start", PATIENCE, || async {
            process.check_running().unwrap();
            let health = s3.send("GET", "/minio/health/cluster", "".into(), &[]).await;
            health.and_then(Response::ok)
        });
        ready.await.unwrap();
        let mc = Cli::new(Path::new("mc"), directory)
            .with("MC_HOST_m", format!("http://{user}:{password}@{address}"));
        Self { _process: process, data, mc, s3 }
    }

    /// Starts MinIO with all KES listeners of a cluster, and the default key `minio-default`.
    async fn with_kes(vault: &KesCluster, api_key: &str) -> Self {
        let urls: Vec<_> = vault.addresses.iter().map(|address| format!("https://{address}")).collect();
        let variables = [
            ("ENDPOINT", urls.join(",")),
            ("API_KEY", api_key.to_owned()),
            ("CAPATH", vault.cluster.pki().ca_file().display().to_string()),
            ("KEY_NAME", "minio-default".to_owned()),
        ];
        let variables = variables.map(|(name, value)| (format!("MINIO_KMS_KES_{name}"), value));
        Self::start(vault.cluster.directory(), &variables).await
    }

    async fn mc(&self, line: &str) -> String {
        run(&self.mc, line).await
    }

    /// Creates a bucket that every client can use, with the arguments of `mc encrypt set`.
    async fn bucket(&self, name: &str, encryption: &str) {
        for command in ["mb", "anonymous set public", &format!("encrypt set {encryption}")] {
            self.mc(&format!("{command} m/{name}")).await;
        }
    }

    async fn put(&self, object: &str) -> Response {
        self.s3.send("PUT", &format!("/{object}"), format!("{CANARY} {object}").into(), &[]).await.unwrap()
    }

    async fn get(&self, object: &str) -> Response {
        self.s3.send("GET", &format!("/{object}"), "".into(), &[]).await.unwrap()
    }

    async fn check(&self, object: &str, encryption: &str) {
        let response = self.get(object).await;
        assert_eq!(response.text(), format!("{CANARY} {object}"));
        assert_eq!(response.header("x-amz-server-side-encryption"), Some(encryption));
    }
}

/// Runs a command that must succeed, and returns its output.
async fn run(cli: &Cli, line: &str) -> String {
    let output = cli.run(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    assert_eq!(output.code, 0, "{line}: {}{}", output.stdout, output.stderr);
    output.stdout
}

async fn rust_client(vault: &KesCluster, at: usize) -> keystead_client::Client {
    let login = Login::Token(vault.cluster.keys().root_token.clone().into());
    let mut config = Config::new(&vault.cluster.at(at).url(), login).unwrap();
    config.tls.ca_file = Some(vault.cluster.pki().ca_file());
    keystead_client::Client::connect(config).await.unwrap()
}

/// Checks that `vault` and the Rust client use the key `minio-photos`, too.
async fn check_other_clients(vault: &KesCluster) {
    let kes = vault.client(1, &vault.admin);
    let data_key = ok(kes.generate("minio-photos").await);
    let cli = Cli::new(&vault_program(), vault.cluster.directory())
        .with("VAULT_ADDR", vault.cluster.at(0).url())
        .with("VAULT_CACERT", vault.cluster.pki().ca_file().display().to_string())
        .with("VAULT_TOKEN", vault.cluster.keys().root_token.clone());
    let ciphertext = data_key["ciphertext"].as_str().unwrap();
    let line = format!("write -field=plaintext transit/decrypt/minio-photos ciphertext={ciphertext}");
    assert_eq!(run(&cli, &line).await.trim(), data_key["plaintext"]);

    let (client, context) = (rust_client(vault, 2).await, EncryptionContext::new());
    let ciphertext = client.encrypt("minio-photos", b"photo", &context).await.unwrap();
    let body = json!({ "ciphertext": base64(ciphertext.text()) });
    assert_eq!(ok(kes.post("key/decrypt/minio-photos", body).await)["plaintext"], base64("photo"));
}

/// Uploads from eight clients while both keys are rotated and the leader is killed.
///
/// Returns the number of objects in each bucket.
async fn upload_during_faults(vault: &KesCluster, minio: &Minio) -> usize {
    let (count, done) = (Cell::new(0), Cell::new(false));
    let uploads = (0..8).map(|_| async {
        while !done.get() {
            let number = count.replace(count.get() + 1);
            for bucket in ["logs", "photos"] {
                minio.put(&format!("{bucket}/{number}")).await.ok().expect("no upload fails");
            }
        }
    });
    let more_uploads = || async {
        let goal = count.get() + 24;
        let look = || if count.get() >= goal { Ok(()) } else { Err(count.get().to_string()) };
        wait::until_now("more uploads", PATIENCE, look).await.unwrap();
    };
    let faults = async {
        for _ in 0..2 {
            more_uploads().await;
            for key in ["minio-default", "minio-photos"] {
                vault.vault("POST", &format!("transit/keys/{key}/rotate"), json!({})).await;
            }
            let leader = vault.cluster.leader().await.unwrap();
            vault.cluster.at(leader).kill();
            more_uploads().await;
            vault.cluster.start_and_unseal(leader).await.unwrap();
        }
        done.set(true);
    };
    tokio::join!(futures_util::future::join_all(uploads), Box::pin(faults));
    count.get()
}

#[tokio::test]
#[ignore = "tests/run --all: needs MinIO, mc and vault"]
async fn minio_loses_no_upload_in_a_rotation_or_a_failover() {
    let vault = KesCluster::start(three_nodes()).await;
    let of_keys =
        ["create", "generate", "decrypt", "describe", "hmac"].map(|name| format!("/v1/key/{name}/minio-*"));
    let others = ["/v1/key/list/*", "/v1/status", "/v1/api", "/v1/metrics"].map(str::to_owned);
    let allow = [&of_keys[..], &others[..]].concat();
    let key = vault.grant("minio", json!({ "allow": allow })).await;
    let minio = Minio::with_kes(&vault, &key.expose()).await;

    minio.mc("admin kms key create m minio-photos").await;
    for (name, error) in [("minio-photos", "key ID already exi"), ("other", "insufficient permissions")] {
        let refused = minio.mc.run(&["admin", "kms", "key", "create", "m", name]).await.unwrap();
        assert!(refused.code != 0 && refused.stderr.contains(error), "{name}: {}", refused.stderr);
    }
    let listed = minio.mc("admin kms key list m").await;
    assert!(listed.contains("minio-default") && listed.contains("minio-photos"), "{listed}");
    let status: Value =
        serde_json::from_str(&minio.mc("admin kms key status m minio-photos --json").await).unwrap();
    assert!(status["encryptionError"].is_null() && status["decryptionError"].is_null(), "{status}");
    minio.bucket("logs", "sse-s3").await;
    minio.bucket("photos", "sse-kms minio-photos").await;
    check_other_clients(&vault).await;

    for number in 0..upload_during_faults(&vault, &minio).await {
        minio.check(&format!("logs/{number}"), "AES256").await;
        minio.check(&format!("photos/{number}"), "aws:kms").await;
    }
    let on_disk = std::fs::read(minio.data.join("photos/0/xl.meta")).unwrap();
    assert!(!String::from_utf8_lossy(&on_disk).contains(CANARY));

    vault.vault("POST", "transit/keys/minio-photos/disable", json!({})).await;
    for at in 0..3 {
        let refused = vault.client(at, &key).generate("minio-photos").await;
        assert!(refused.status == 403 && refused.text().contains("disabled"), "{}", refused.text());
        let client = rust_client(&vault, at).await;
        let refused = client.generate_data_key("minio-photos", &EncryptionContext::new()).await;
        assert!(matches!(refused, Err(Error::KeyDisabled(_))), "{:?}", refused.err());
    }
    assert_ne!(minio.get("photos/0").await.status, 200);
    assert_ne!(minio.put("photos/late").await.status, 200);
    minio.check("logs/0", "AES256").await;
    vault.vault("POST", "transit/keys/minio-photos/enable", json!({})).await;
    minio.check("photos/0", "aws:kms").await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs MinIO and mc"]
async fn minio_returns_its_objects_while_two_nodes_are_down() {
    let vault = KesCluster::start(three_nodes()).await;
    let key =
        vault.grant("minio", json!({ "allow": ["/v1/key/*", "/v1/key/*/*", "/v1/status", "/v1/api"] })).await;
    let minio = Minio::with_kes(&vault, &key.expose()).await;
    let allowed = json!({ "mounts": "transit", "max_age": "1h" });
    vault.vault("POST", "sys/config/reads-without-quorum", allowed).await;
    minio.bucket("logs", "sse-s3").await;
    minio.put("logs/a").await.ok().unwrap();

    let leader = vault.cluster.leader().await.unwrap();
    let last = vault.cluster.others(leader)[0];
    vault.cluster.at(last).get("applied").await.unwrap();
    vault.cluster.kill_together(&vault.cluster.others(last)).unwrap();
    for _ in 0..6 {
        minio.check("logs/a", "AES256").await;
    }
    assert_eq!(vault.client(last, &key).generate("minio-default").await.status, 503);
}

/// Starts `server -dev-kes`, and returns it with the variables for MinIO that it prints.
async fn dev_server(home: &Path, nodes: u16) -> (Process, Vec<(String, String)>) {
    let mut command = Command::new(BINARY);
    command.env_clear().env("HOME", home).env("TMPDIR", home).args(["server", "-dev", "-dev-kes"]);
    command.arg(format!("-dev-nodes={nodes}"));
    command.arg(format!("-dev-listen-address={}", ports::free_row(2 * nodes, 1).unwrap()));
    command.arg(format!("-dev-kes-listen-address={}", ports::free_row(nodes, 1).unwrap()));
    let server = Process::start("server -dev-kes", command, &home.join("printed")).unwrap();
    wait_for_output(&server, "Development mode should NOT").await;
    let variable = |line: &str| {
        let (name, value) = line.trim().strip_prefix("export MINIO_")?.split_once('=')?;
        Some((format!("MINIO_{name}"), value.trim_matches('\'').to_owned()))
    };
    let variables = server.log().lines().filter_map(variable).collect();
    (server, variables)
}

#[tokio::test]
async fn dev_kes_prints_variables_that_work_on_every_node() {
    for nodes in [1, 3] {
        let home = tempfile::tempdir().unwrap();
        let (_server, variables) = dev_server(home.path(), nodes).await;
        let value = |name: &str| &variables.iter().find(|(found, _)| found.ends_with(name)).unwrap().1;
        let (cert, key) = keystead_tls::kes::ApiKey::parse(value("API_KEY")).unwrap().certificate().unwrap();
        let tls = keystead_tls::ClientTls {
            ca_file: Some(value("CAPATH").into()),
            client_cert_pem: Some(cert),
            client_key_pem: Some(key),
            ..Default::default()
        };
        assert_eq!(value("ENDPOINT").split(',').count(), usize::from(nodes));
        for url in value("ENDPOINT").split(',') {
            let client = Client::new(url["https://".len()..].parse().unwrap(), Some(tls.build().unwrap()));
            ok(client.call("POST", &format!("key/generate/{}", value("KEY_NAME")), None).await.unwrap());
        }
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs MinIO and mc"]
async fn minio_starts_with_the_variables_of_dev_kes() {
    let home = tempfile::tempdir().unwrap();
    let (_server, variables) = dev_server(home.path(), 1).await;
    let minio = Minio::start(home.path(), &variables).await;
    minio.bucket("logs", "sse-s3").await;
    minio.put("logs/a").await.ok().unwrap();
    minio.check("logs/a", "AES256").await;
}
