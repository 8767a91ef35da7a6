//! Logins of service accounts, with the real API server of Kubernetes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use futures_util::future::join_all;
use keystead_chaos::{Cli, Client, Process, Response, ports, wait};
use keystead_client::{Config, environment::Environment};
use serde_json::{Value, json};

use crate::common::{BINARY, ready_cluster, vault_program};

const PATIENCE: Duration = Duration::from_secs(120);

/// An API server with RBAC, and its etcd.
pub(super) struct Kubernetes {
    processes: Vec<Process>,
    directory: PathBuf,
    pub url: String,
}

impl Kubernetes {
    pub async fn start(directory: &Path) -> Self {
        let [clients, peers, api] = [(); 3].map(|()| ports::free().unwrap());
        let key = rcgen::KeyPair::generate().unwrap();
        fs::write(directory.join("accounts.key"), key.serialize_pem()).unwrap();
        fs::write(directory.join("accounts.pem"), key.public_key_pem()).unwrap();
        fs::write(directory.join("tokens"), "admin,admin,1,system:masters\n").unwrap();
        let lines = [
            format!(
                "etcd --unsafe-no-fsync --listen-peer-urls=http://{peers} --listen-client-urls=http://{clients} --advertise-client-urls=http://{clients}"
            ),
            format!(
                "kube-apiserver --etcd-servers=http://{clients} --cert-dir=. --bind-address=127.0.0.1 --secure-port={} \
                 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --authorization-mode=RBAC \
                 --token-auth-file=tokens --service-account-issuer=https://test --service-account-key-file=accounts.pem \
                 --service-account-signing-key-file=accounts.key --enable-priority-and-fairness=false",
                api.port()
            ),
        ];
        let processes = lines.iter().map(|line| start(line, directory)).collect();
        let kubernetes = Self { processes, directory: directory.to_owned(), url: format!("https://{api}") };
        let ready = wait::until("the API server", PATIENCE, || async {
            kubernetes.processes.iter().for_each(|process| process.check_running().unwrap());
            kubernetes.try_kubectl("get --raw /readyz")
        });
        ready.await.unwrap();
        kubernetes
    }

    fn try_kubectl(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new("kubectl");
        command.env("HOME", &self.directory).args([
            "--server",
            &self.url,
            "--token=admin",
            "--insecure-skip-tls-verify",
        ]);
        let output = command.args(line.split(' ')).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    pub fn kubectl(&self, line: &str) -> String {
        self.try_kubectl(line).unwrap()
    }

    /// Creates a service account, and returns a token of it for the audience `vault`.
    pub fn account(&self, namespace: &str, name: &str) -> String {
        self.kubectl(&format!("-n {namespace} create serviceaccount {name}"));
        self.kubectl(&format!("-n {namespace} create token {name} --audience=vault"))
    }

    pub fn ca(&self) -> String {
        fs::read_to_string(self.directory.join("apiserver.crt")).unwrap()
    }
}

fn start(line: &str, directory: &Path) -> Process {
    let mut words = line.split_whitespace();
    let program = words.next().unwrap();
    let mut command = Command::new(program);
    command.args(words).current_dir(directory);
    Process::start(program, command, &directory.join(format!("{program}.log")))
        .unwrap_or_else(|_| panic!("{program} is not installed: install micromamba for tests/run --all"))
}

async fn post(client: &Client, path: &str, body: Value) -> Response {
    client.call("POST", path, Some(&body)).await.unwrap()
}

async fn login(client: &Client, role: &str, jwt: &str) -> Response {
    post(&client.clone().without_token(), "auth/kubernetes/login", json!({ "role": role, "jwt": jwt })).await
}

async fn write_role(client: &Client, name: &str, changes: Value) {
    let mut role = json!({ "bound_service_account_names": "web*", "bound_service_account_namespaces": "shop", "audience": "vault" });
    role.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    post(client, &format!("auth/kubernetes/role/{name}"), role).await.ok().unwrap();
}

async fn renewal_status(client: &Client, login: &Value) -> u16 {
    let holder = client.clone().with_token(login["auth"]["client_token"].as_str().unwrap());
    post(&holder, "auth/token/renew-self", json!({})).await.status
}

/// One test has all steps, because an API server takes long to start.
#[tokio::test]
#[ignore = "tests/run --all: needs the API server of Kubernetes and HashiCorp Vault"]
async fn service_accounts_log_in() {
    let directory = tempfile::tempdir().unwrap();
    let kubernetes = Kubernetes::start(directory.path()).await;
    let cluster = ready_cluster().await;
    let client = cluster.at(cluster.others(cluster.leader().await.unwrap())[0]).client();
    for line in ["namespace shop", "namespace other", "serviceaccount reviewer -n other"] {
        kubernetes.kubectl(&format!("create {line}"));
    }
    kubernetes.kubectl("create clusterrolebinding reviewer --clusterrole=system:auth-delegator --serviceaccount=other:reviewer");
    let reviewer = kubernetes.kubectl("-n other create token reviewer");
    let config = json!({ "kubernetes_host": kubernetes.url, "kubernetes_ca_cert": kubernetes.ca(), "token_reviewer_jwt": reviewer });
    post(&client, "sys/auth/kubernetes", json!({ "type": "kubernetes" })).await.ok().unwrap();
    post(&client, "auth/kubernetes/config", config.clone()).await.ok().unwrap();
    write_role(&client, "web", json!({ "token_policies": "web" })).await;
    let jwt = kubernetes.account("shop", "web");

    let logins = join_all((0..200).map(|_| login(&client, "web", &jwt))).await;
    let logins: Vec<Value> = logins.into_iter().map(|response| response.ok().unwrap().json()).collect();
    assert!(logins.iter().all(|login| login["auth"]["entity_id"] == logins[0]["auth"]["entity_id"]));
    assert_eq!(logins[0]["auth"]["metadata"]["service_account_namespace"], "shop");

    every_restriction_is_enforced(&client, &config, &jwt).await;
    deleted_account_is_not_renewed(&client, &kubernetes, "web-a").await;
    kubernetes.kubectl("create clusterrole reader --verb=get --resource=namespaces,serviceaccounts");
    kubernetes
        .kubectl("create clusterrolebinding reader --clusterrole=reader --serviceaccount=other:reviewer");
    selector_admits_labelled_namespaces(&client, &kubernetes).await;
    deleted_account_is_not_renewed(&client, &kubernetes, "web-b").await;
    local_ca_and_token_are_read_again(&kubernetes, &reviewer, &jwt).await;

    post(&client, "secret/data/web", json!({ "data": { "password": "of the shop" } })).await.ok().unwrap();
    let policy = json!({ "policy": r#"path "secret/data/web" { capabilities = ["read"] }"# });
    post(&client, "sys/policies/acl/web", policy).await.ok().unwrap();
    clients_log_in(&cluster, directory.path(), &jwt).await;

    let logs: String = cluster.nodes().iter().map(|node| node.log()).collect();
    assert!(
        logs.contains("bound_service_account_names") && logs.contains("the role does not admit shop/web")
    );
    assert!(!logs.contains(jwt.rsplit('.').next().unwrap()), "the log has a token");
    drop(kubernetes);
    assert_eq!(login(&client, "web", &jwt).await.status, 503);
}

async fn every_restriction_is_enforced(client: &Client, config: &Value, jwt: &str) {
    for restriction in [
        json!({ "bound_service_account_names": "db" }),
        json!({ "bound_service_account_namespaces": "other" }),
        json!({ "audience": "another" }),
        json!({ "token_bound_cidrs": "192.0.2.0/24" }),
    ] {
        write_role(client, "narrow", restriction.clone()).await;
        assert_eq!(login(client, "narrow", jwt).await.status, 403, "{restriction}");
    }
    let (signed, _) = jwt.rsplit_once('.').unwrap();
    for forged in [format!("{signed}."), format!("{signed}.{}", "A".repeat(86)), "admin".to_owned()] {
        assert_eq!(login(client, "web", &forged).await.status, 403);
    }
    for (issuer, status) in [("https://test", 200), ("https://other", 403)] {
        let mut changed = config.clone();
        (changed["issuer"], changed["disable_iss_validation"]) = (json!(issuer), json!(false));
        post(client, "auth/kubernetes/config", changed).await.ok().unwrap();
        assert_eq!(login(client, "web", jwt).await.status, status, "{issuer}");
    }
    let other_key = rcgen::KeyPair::generate().unwrap().public_key_pem();
    for (field, value, status) in [
        ("pem_keys", json!([other_key]), 403),
        ("disable_iss_validation", json!(false), 200),
        ("kubernetes_ca_cert", json!(rcgen::generate_simple_self_signed([]).unwrap().cert.pem()), 503),
        ("issuer", json!("not checked"), 200),
    ] {
        let mut changed = config.clone();
        changed[field] = value;
        post(client, "auth/kubernetes/config", changed).await.ok().unwrap();
        assert_eq!(login(client, "web", jwt).await.status, status, "{field}");
    }
}

async fn deleted_account_is_not_renewed(client: &Client, kubernetes: &Kubernetes, name: &str) {
    let login = login(client, "web", &kubernetes.account("shop", name)).await.ok().unwrap().json();
    assert_eq!(renewal_status(client, &login).await, 200);
    kubernetes.kubectl(&format!("-n shop delete serviceaccount {name}"));
    // The API server remembers a review for ten seconds.
    let refused = wait::until("the refusal", PATIENCE, || async {
        let status = renewal_status(client, &login).await;
        if status == 400 { Ok(()) } else { Err(status) }
    });
    refused.await.unwrap();
}

async fn selector_admits_labelled_namespaces(client: &Client, kubernetes: &Kubernetes) {
    let selector = "matchLabels:\n  team: blue\n";
    write_role(client, "blue", json!({ "bound_service_account_namespace_selector": selector })).await;
    let jwt = kubernetes.account("other", "web");
    for (label, status) in [("team=red", 403), ("team=blue", 200)] {
        kubernetes.kubectl(&format!("label --overwrite namespace other {label}"));
        assert_eq!(login(client, "blue", &jwt).await.status, status, "{label}");
    }
}

/// Runs a server in a mount namespace in which it finds the files of a pod.
async fn local_ca_and_token_are_read_again(kubernetes: &Kubernetes, reviewer: &str, jwt: &str) {
    let (files, address) = (kubernetes.directory.join("pod"), ports::free_row(2, 1).unwrap());
    fs::create_dir(&files).unwrap();
    fs::write(files.join("ca.crt"), rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
    fs::write(files.join("token"), "expired").unwrap();
    let script = "mount -t tmpfs tmpfs /run && mkdir -p /run/secrets/kubernetes.io && \
                  ln -s \"$PWD\" /run/secrets/kubernetes.io/serviceaccount && exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args([
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        script,
        "sh",
        BINARY,
        "server",
        "-dev",
        "-dev-no-store-token",
    ]);
    command
        .args(["-dev-root-token-id=root", &format!("-dev-listen-address={address}")])
        .current_dir(&files)
        .env("TMPDIR", &files);
    let server = Process::start("server", command, &files.join("server.log")).unwrap();
    let client = Client::new(address, None).with_token("root");
    let enabled = wait::until("the server", PATIENCE, || async {
        server.check_running().unwrap();
        client.call("POST", "sys/auth/kubernetes", Some(&json!({ "type": "kubernetes" }))).await?.ok()
    });
    enabled.await.unwrap();
    post(&client, "auth/kubernetes/config", json!({ "kubernetes_host": kubernetes.url })).await.ok().unwrap();
    write_role(&client, "web", json!({})).await;
    assert_eq!(login(&client, "web", jwt).await.status, 503);
    fs::write(files.join("ca.crt"), kubernetes.ca()).unwrap();
    assert_eq!(login(&client, "web", jwt).await.status, 403);
    fs::write(files.join("token"), reviewer).unwrap();
    assert_eq!(login(&client, "web", jwt).await.status, 200);
}

/// Our command line, the Rust client, and the agent of HashiCorp Vault, which renders a template.
async fn clients_log_in(cluster: &keystead_chaos::Cluster, directory: &Path, jwt: &str) {
    let (token_file, rendered) = (directory.join("token"), directory.join("rendered"));
    fs::write(&token_file, jwt).unwrap();
    let (url, ca_file) = (cluster.at(0).url(), cluster.pki().ca_file().display().to_string());
    let path = format!("token_path={}", token_file.display());
    let output =
        cluster.cli(0).run(&["login", "-method=kubernetes", "-token-only", "role=web", &path]).await.unwrap();
    assert!(output.stdout.starts_with("hvs."), "{}", output.stderr);
    let file = format!("-jwt-file={}", token_file.display());
    let run =
        ["run", "-method=kubernetes", "-role=web", &file, "-secret=secret/web", "--", "printenv", "password"];
    let output = cluster.cli(0).run(&run).await.unwrap();
    assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("of the shop\n", ""));

    let variables = Environment::default().with("VAULT_ADDR", &url).with("VAULT_CACERT", &ca_file);
    let variables = variables.with("VAULT_KUBERNETES_ROLE", "web").with("VAULT_JWT_FILE", &token_file);
    let client = keystead_client::Client::connect(Config::from_variables(&variables).unwrap()).await.unwrap();
    assert!(client.kv("secret").read::<Value>("web").await.unwrap().is_some());

    let agent = format!(
        r#"exit_after_auth = true
           auto_auth {{ method "kubernetes" {{ config = {{ role = "web", token_path = {token_file:?} }} }} }}
           template {{
             destination = {rendered:?}
             contents = "{{{{ with secret \"secret/data/web\" }}}}{{{{ .Data.data.password }}}}{{{{ end }}}}"
           }}"#
    );
    fs::write(directory.join("agent.hcl"), agent).unwrap();
    let vault = Cli::new(&vault_program(), directory).with("VAULT_ADDR", url).with("VAULT_CACERT", ca_file);
    let output =
        vault.run(&["agent", &format!("-config={}", directory.join("agent.hcl").display())]).await.unwrap();
    assert_eq!(fs::read_to_string(rendered).ok().as_deref(), Some("of the shop"), "{}", output.stderr);
}
