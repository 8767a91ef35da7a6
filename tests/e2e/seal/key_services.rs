//! Auto-unseal with `seal "awskms"` and `seal "transit"`: against moto, which simulates AWS and checks
//! signatures and policies, and against HashiCorp's `vault`.

use std::{fs, net::SocketAddr, path::Path, process::Command};

use crate::common::auto_unseal::{
    TIMEOUT, enter_shares, has_warning, init, restart_with_seals, wait_for_seal_status, wait_until_unsealed,
    with_seals,
};
use crate::common::{one_node, vault_program, venv_program};
use keystead::seal::{AutoSeal, SealError, create_auto_seals, self_test};
use keystead_chaos::{Client, Node, Process, Response, Result, ports, wait};
use keystead_tls::ClientTls;
use serde_json::{Value, json};
use tokio::{net::TcpListener, net::TcpStream, task::JoinHandle};

/// Forwards connections to a server, so that a test can make the server unreachable.
struct Relay {
    from: SocketAddr,
    to: SocketAddr,
    task: Option<JoinHandle<()>>,
}

impl Relay {
    async fn start(to: SocketAddr) -> Self {
        let mut relay = Self { from: ports::free().unwrap(), to, task: None };
        relay.open().await;
        relay
    }

    async fn open(&mut self) {
        let (listener, to) = (TcpListener::bind(self.from).await.unwrap(), self.to);
        self.task = Some(tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut server = TcpStream::connect(to).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        }));
    }

    async fn close(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            drop(task.await);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.iter().for_each(JoinHandle::abort);
    }
}

/// moto with a KMS key, the alias `alias/keystead`, and users.
struct Aws {
    relay: Relay,
    client: Client,
    key: String,
    _home: tempfile::TempDir,
    _process: Process,
}

impl Aws {
    /// Skips the test and returns `None` if moto is not installed.
    async fn start() -> Option<Self> {
        let python = venv_program("python")?;
        let (home, address) = (tempfile::tempdir().unwrap(), ports::free().unwrap());
        let mut command = Command::new(python);
        let port = address.port().to_string();
        command.args(["-m", "moto.server", "-H", &address.ip().to_string(), "-p", &port]).env_clear();
        let process = Process::start("moto", command, &home.path().join("moto.log")).unwrap();
        let client = Client::new(address, None).with_new_connections();
        wait::until("moto to answer", TIMEOUT, || client.send("GET", "/moto-api/", bytes::Bytes::new(), &[]))
            .await
            .unwrap();
        let relay = Relay::start(address).await;
        let mut aws = Self { relay, client, key: String::new(), _home: home, _process: process };
        aws.key = aws.create_key().await;
        aws.kms("CreateAlias", json!({ "AliasName": "alias/keystead", "TargetKeyId": aws.key })).await;
        Some(aws)
    }

    async fn send(&self, service: &str, headers: &[(&str, &str)], body: String) -> Response {
        let scope = format!("AWS4-HMAC-SHA256 Credential=admin/20260101/us-east-1/{service}/aws4_request");
        let headers = [headers, &[("authorization", &scope)]].concat();
        self.client.send("POST", "/", body.into(), &headers).await.unwrap().ok().unwrap()
    }

    async fn kms(&self, operation: &str, body: Value) -> Value {
        let target = format!("TrentService.{operation}");
        let headers = [("x-amz-target", target.as_str()), ("content-type", "application/x-amz-json-1.1")];
        self.send("kms", &headers, body.to_string()).await.json()
    }

    async fn create_key(&self) -> String {
        self.kms("CreateKey", json!({})).await["KeyMetadata"]["KeyId"].as_str().unwrap().to_owned()
    }

    /// Creates a user who may do `actions`, and returns the access key.
    async fn user(&self, name: &str, actions: &str) -> [String; 2] {
        let iam = async |query: String| {
            let form = [("content-type", "application/x-www-form-urlencoded")];
            self.send("iam", &form, format!("{query}&UserName={name}&Version=2010-05-08")).await.text()
        };
        iam("Action=CreateUser".to_owned()).await;
        let policy = format!(
            "%7B%22Version%22:%222012-10-17%22,%22Statement%22:%5B%7B%22Effect%22:%22Allow%22,%22Action%22:%22{actions}%22,%22Resource%22:%22*%22%7D%5D%7D"
        );
        iam(format!("Action=PutUserPolicy&PolicyName=p&PolicyDocument={policy}")).await;
        let made = iam("Action=CreateAccessKey".to_owned()).await;
        ["AccessKeyId", "SecretAccessKey"].map(|tag| {
            let (_, rest) = made.split_once(&format!("<{tag}>")).unwrap();
            rest.split('<').next().unwrap().to_owned()
        })
    }

    /// Switches the check of signatures and policies on or off.
    async fn check_requests(&self, on: bool) {
        let count = if on { "0" } else { "inf" };
        let reset =
            self.client.send("POST", "/moto-api/reset-auth", count.into(), &[("content-type", "text/plain")]);
        reset.await.unwrap().ok().unwrap();
    }

    fn stanza(&self, [access_key, secret_key]: &[String; 2], key: &str) -> String {
        format!(
            "seal \"awskms\" {{\n  access_key = \"{access_key}\"\n  secret_key = \"{secret_key}\"\n  kms_key_id = \"{key}\"\n  \
             endpoint   = \"http://{}\"\n}}",
            self.relay.from
        )
    }
}

/// A development server of HashiCorp's `vault` with the transit key `keystead`.
struct Vault {
    relay: Relay,
    client: Client,
    home: tempfile::TempDir,
    process: Process,
}

impl Vault {
    async fn start() -> Self {
        let program = vault_program();
        let (home, address) = (tempfile::tempdir().unwrap(), ports::free_row(1, 2).unwrap());
        let mut command = Command::new(program);
        command.args(["server", "-dev-tls", "-dev-no-store-token", "-dev-root-token-id=root"]).env_clear();
        command.arg(format!("-dev-tls-cert-dir={}", home.path().display()));
        command.arg(format!("-dev-listen-address={address}")).env("HOME", home.path());
        let process = Process::start("vault", command, &home.path().join("vault.log")).unwrap();
        let ca_file = Some(home.path().join("vault-ca.pem"));
        let tls = ClientTls { ca_file, ..ClientTls::default() };
        let tls =
            wait::until_now("the certificate of vault", TIMEOUT, || tls.build().map_err(|e| e.to_string()));
        let client = Client::new(address, Some(tls.await.unwrap())).with_token("root");
        let relay = Relay::start(address).await;
        let vault = Self { relay, client, home, process };
        let mount = json!({ "type": "transit" });
        wait::until("vault to answer", TIMEOUT, || async {
            vault.client.call("POST", "sys/mounts/transit", Some(&mount)).await?.ok()
        })
        .await
        .unwrap();
        vault.write("transit/keys/keystead", json!({})).await;
        let policy = "path \"transit/+/keystead\" { capabilities = [\"update\"] }";
        vault.write("sys/policies/acl/seal", json!({ "policy": policy })).await;
        vault
    }

    async fn write(&self, path: &str, body: Value) -> Response {
        self.client.call("POST", path, Some(&body)).await.unwrap().ok().unwrap()
    }

    /// Creates a token and stores it in the file that the stanza names.
    async fn new_token(&self, policy: &str) -> String {
        let made =
            self.write("auth/token/create-orphan", json!({ "policies": [policy], "period": "60s" })).await;
        let token = made.json()["auth"]["client_token"].as_str().unwrap().to_owned();
        fs::write(self.home.path().join("token"), &token).unwrap();
        token
    }

    fn stanza(&self, line: &str) -> String {
        let (address, home) = (self.relay.from, self.home.path().display());
        let ca = if line.contains("tls_") {
            String::new()
        } else {
            format!("tls_ca_cert = \"{home}/vault-ca.pem\"")
        };
        format!(
            "seal \"transit\" {{\n  address  = \"https://{address}\"\n  token    = \"file://{home}/token\"\n  key_name = \"keystead\"\n  \
             {ca}\n  {line}\n}}"
        )
    }
}

/// Creates the seal of a stanza.
fn seal(stanza: &str) -> std::sync::Arc<dyn AutoSeal> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("config.hcl");
    let top = "storage \"inmem\" {}\nlistener \"tcp\" { tls_disable = 1 }\n";
    fs::write(&file, format!("{top}{stanza}")).unwrap();
    let config = keystead::config::load(&[file]).unwrap();
    create_auto_seals(&config.seals, None, Path::new("")).remove(0)
}

/// Checks that the seal of a stanza needs an operator, with a message that contains `remedy`.
async fn assert_needs_operator(stanza: &str, remedy: &str) {
    match self_test(&*seal(stanza)).await {
        Err(SealError::NeedsOperator(text)) if text.contains(remedy) => {}
        other => panic!("{stanza}: {other:?} instead of {remedy:?}"),
    }
}

/// Checks and renews the encrypted root key of the only seal. Returns its state.
async fn sync(node: &Node) -> Value {
    let synced = node.call("PUT", "sys/seal-backend-sync", Some(&json!({}))).await.unwrap().ok().unwrap();
    synced.data()["seals"][0].clone()
}

async fn wait_for_log(node: &Node, text: &str) {
    let look = || if node.log().contains(text) { Ok(()) } else { Err(node.log()) };
    wait::until_now(&format!("the log to contain {text:?}"), TIMEOUT, look).await.unwrap();
}

#[tokio::test]
async fn a_node_unseals_itself_with_aws_kms() {
    let Some(mut aws) = Aws::start().await else { return };
    let user = aws.user("node", "kms:*crypt").await;
    aws.check_requests(true).await;
    let cluster = Box::pin(with_seals(one_node(), vec![aws.stanza(&user, "nosuch")]).start()).await.unwrap();
    let node = cluster.at(0);
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let refused = node.call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert!(refused.errors().contains("correct kms_key_id and region"), "{}", refused.text());

    restart_with_seals(&cluster, &[aws.stanza(&user, "alias/keystead")]).await;
    init(&cluster).await;
    assert_eq!(wait_until_unsealed(node).await["type"], "awskms");
    cluster.mount_kv().await.unwrap();
    node.put("a", &json!({ "v": "kept" })).await.unwrap();
    let config = format!("-config={}", node.config_file().display());
    let diagnosed = cluster.cli(0).run(&["operator", "diagnose", &config]).await.unwrap();
    assert!(diagnosed.stdout.contains("AWS KMS key alias/keystead in us-east-1"), "{diagnosed:?}");

    node.kill();
    aws.relay.close().await;
    node.start().await.unwrap();
    let waits = |status: &Value| status["sealed"] == true && has_warning(status, "does not work");
    wait_for_seal_status(node, "to wait for AWS", waits).await;
    wait_for_log(
        node,
        "connection refused; check the address, the network and the server; this node tries again",
    )
    .await;
    aws.relay.open().await;
    wait_until_unsealed(node).await;
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "kept");

    // The alias points to a new key.
    assert_eq!(sync(node).await["wrapped_by"], aws.key);
    aws.check_requests(false).await;
    let new_key = aws.create_key().await;
    aws.kms("UpdateAlias", json!({ "AliasName": "alias/keystead", "TargetKeyId": new_key })).await;
    aws.check_requests(true).await;
    let synced = sync(node).await;
    assert_eq!((&synced["state"], &synced["wrapped_by"]), (&json!("agrees"), &json!(new_key)), "{synced}");
    assert!(!node.log().contains(&user[1]), "the log has the secret key");
}

#[tokio::test]
async fn a_node_joins_only_with_its_configured_kms_key() {
    let Some(aws) = Aws::start().await else { return };
    let user = aws.user("node", "kms:*crypt").await;
    let right = aws.stanza(&user, "alias/keystead");
    let cluster = Box::pin(with_seals(one_node(), vec![right.clone()]).start()).await.unwrap();
    init(&cluster).await;
    wait_until_unsealed(cluster.at(0)).await;
    let node = cluster.node(cluster.new_node_config("new").unwrap());
    let other = aws.stanza(&user, &aws.create_key().await);
    node.configure(|config| config.lines = vec![other]);
    node.start().await.unwrap();
    wait_for_log(&node, "a seal does not work").await;
    assert_eq!(node.seal_status().await.unwrap()["sealed"], true);
    node.kill();
    node.configure(|config| config.lines = vec![right]);
    node.start().await.unwrap();
    wait_until_unsealed(&node).await;
}

#[tokio::test]
async fn errors_of_aws_kms_name_the_remedy() {
    let Some(aws) = Aws::start().await else { return };
    let (user, reader) = (aws.user("node", "kms:*crypt").await, aws.user("reader", "kms:Decrypt").await);
    aws.check_requests(true).await;
    let key = "alias/keystead";
    self_test(&*seal(&aws.stanza(&user, key))).await.unwrap();
    let arn = format!("arn:aws:kms:us-east-1:123456789012:key/{}", aws.key);
    assert_eq!(seal(&aws.stanza(&user, &arn)).report().await.unwrap().key_id, aws.key);
    assert_needs_operator(&aws.stanza(&user, "alias/nosuch"), "correct kms_key_id").await;
    assert_needs_operator(&aws.stanza(&reader, key), "check that they may use the key").await;
    let wrong = [user[0].clone(), "wrong".to_owned()];
    assert_needs_operator(&aws.stanza(&wrong, key), "correct the credentials").await;
    let unsendable = [user[0].clone(), "\\u0001".to_owned()];
    assert_needs_operator(&aws.stanza(&unsendable, key), "characters that cannot be sent").await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn a_node_unseals_itself_with_another_vault() {
    let mut vault = Vault::start().await;
    let token = vault.new_token("seal").await;
    let cluster = Box::pin(with_seals(one_node(), vec![vault.stanza("")]).start()).await.unwrap();
    let node = cluster.at(0);
    init(&cluster).await;
    assert_eq!(wait_until_unsealed(node).await["type"], "transit");
    cluster.mount_kv().await.unwrap();
    let renewed = || async {
        let found = vault.client.call("POST", "auth/token/lookup", Some(&json!({ "token": token }))).await?;
        let renewed = found.data()["last_renewal_time"].is_number();
        if renewed { Result::Ok(()) } else { Err(found.to_error()) }
    };
    wait::until("the token to be renewed", TIMEOUT, renewed).await.unwrap();

    assert_eq!(sync(node).await["wrapped_by"], "keystead/v1");
    vault.write("transit/keys/keystead/rotate", json!({})).await;
    let synced = sync(node).await;
    assert_eq!(
        (&synced["state"], &synced["wrapped_by"]),
        (&json!("agrees"), &json!("keystead/v2")),
        "{synced}"
    );

    // The node serves without the other vault, and needs it for a restart.
    vault.write("sys/seal", json!({})).await;
    assert_eq!(sync(node).await["state"], "unreachable");
    node.put("a", &json!({ "v": "kept" })).await.unwrap();
    let backends = node.call("GET", "sys/seal-backend-status", None).await.unwrap().json();
    assert_eq!(backends["backends"][0]["healthy"], false, "{backends}");
    node.kill();
    vault.relay.close().await;
    node.start().await.unwrap();
    wait_for_log(node, "connection refused; check the address").await;
    vault.relay.open().await;
    wait_for_log(node, "unseal that vault; this node tries again").await;
    let log = vault.process.log();
    let key = log.lines().find_map(|line| line.strip_prefix("Unseal Key: ")).unwrap();
    vault.write("sys/unseal", json!({ "key": key })).await;
    wait_until_unsealed(node).await;
    cluster.wait_writable(0, TIMEOUT).await.unwrap();

    // A new token in the file is used without a restart.
    vault.write("auth/token/revoke", json!({ "token": token })).await;
    assert_eq!(sync(node).await["state"], "unreachable");
    wait_for_log(node, "wrong, revoked or expired; create a periodic orphan token").await;
    let new_token = vault.new_token("seal").await;
    assert_eq!(sync(node).await["state"], "agrees");
    assert!(!node.log().contains(&token) && !node.log().contains(&new_token), "the log has a token");
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn errors_of_the_transit_engine_name_the_remedy() {
    let vault = Vault::start().await;
    vault.new_token("default").await;
    let policy = "must allow `update` on transit/encrypt/keystead";
    assert_needs_operator(&vault.stanza("disable_renewal = true"), policy).await;
    fs::write(vault.home.path().join("token"), "root").unwrap();
    let good = seal(&vault.stanza(""));
    self_test(&*good).await.unwrap();
    assert_needs_operator(&vault.stanza("mount_path = \"nosuch/\""), "correct mount_path").await;
    assert_needs_operator(&vault.stanza("tls_ca_cert = \"/nosuch.pem\""), "/nosuch.pem").await;
    let untrusted = self_test(&*seal(&vault.stanza("tls_skip_verify = false"))).await;
    assert!(
        matches!(&untrusted, Err(SealError::Unavailable(text)) if text.contains("x509")),
        "{untrusted:?}"
    );
    self_test(&*seal(&vault.stanza("tls_skip_verify = true"))).await.unwrap();
    let other = vault.stanza("key_id_prefix = \"p\"").replace("= \"keystead\"", "= \"other\"");
    vault.write("transit/keys/other", json!({})).await;
    let kek = keystead::secret::Kek::random();
    let sealed = seal(&other).encrypt(&kek, b"").await.unwrap();
    assert_eq!(sealed.key_id, "p/v1");
    assert!(matches!(good.decrypt(&sealed, b"").await, Err(SealError::WrongKey(_))));
    fs::remove_file(vault.home.path().join("token")).unwrap();
    assert_needs_operator(&vault.stanza(""), "cannot read the secret in").await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn a_vault_migrates_from_unseal_keys_to_aws_to_transit_and_back() {
    let vault = Vault::start().await;
    vault.new_token("seal").await;
    let Some(aws) = Aws::start().await else { return };
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    node.put("a", &json!({ "v": "kept" })).await.unwrap();
    let is_open = |kind: &'static str| {
        move |status: &Value| {
            status["type"] == kind && status["sealed"] == false && status["migration"] == false
        }
    };

    let awskms = aws.stanza(&["id".to_owned(), "secret".to_owned()], "alias/keystead");
    restart_with_seals(&cluster, std::slice::from_ref(&awskms)).await;
    wait_for_seal_status(node, "to wait for the migration", |status| status["migration"] == true).await;
    enter_shares(node, &cluster.shares()[..3], true).await.ok().unwrap();
    wait_for_seal_status(node, "to use awskms", is_open("awskms")).await;

    let disabled = |stanza: &str| stanza.replace("\n}", "\n  disabled = true\n}");
    restart_with_seals(&cluster, &[disabled(&awskms), vault.stanza("")]).await;
    let moved =
        |status: &Value| is_open("transit")(status) && has_warning(status, "only the seal \"transit\"");
    wait_for_seal_status(node, "to use transit alone", moved).await;

    restart_with_seals(&cluster, &[disabled(&vault.stanza(""))]).await;
    wait_for_seal_status(node, "to wait for the migration", |status| status["migration"] == true).await;
    enter_shares(node, &cluster.shares()[..3], true).await.ok().unwrap();
    wait_for_seal_status(node, "to use unseal keys", is_open("shamir")).await;

    restart_with_seals(&cluster, &[]).await;
    wait_for_seal_status(node, "to require unseal keys", |status| status["type"] == "shamir").await;
    node.unseal(cluster.shares()).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "kept");
}
