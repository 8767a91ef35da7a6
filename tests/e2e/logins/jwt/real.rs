//! Real programs: the provider `oidc-provider`, Vault's command line and agent, and hvac.

use std::{path::Path, process::Command};

use keystead_chaos::{Cli, Cluster, Process, ports, skip, wait};
use serde_json::json;

use super::{TIMEOUT, claims, enable, post, provider::Signer};
use crate::common::{BINARY, ready_cluster, vault_program, venv_program};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/oidc");

fn start(cluster: &Cluster, name: &str, command: Command) -> Process {
    Process::start(name, command, &cluster.directory().join(format!("{name}.log"))).unwrap()
}

async fn succeed(process: &Process) {
    assert!(process.wait(2 * TIMEOUT).await.unwrap().success(), "{}", process.log());
}

/// Waits until a process has printed a URL on a line of its own.
pub(super) async fn printed_url(process: &Process) -> String {
    let url = wait::until_now("a URL", TIMEOUT, || {
        let log = process.log();
        let url = log.lines().map(str::trim).find(|line| line.starts_with("http")).map(str::to_owned);
        url.ok_or(log)
    });
    url.await.unwrap()
}

/// Runs a command line against a node.
fn cli(cluster: &Cluster, program: &Path, node: usize) -> Cli {
    Cli::new(program, cluster.directory())
        .with("VAULT_ADDR", cluster.at(node).url())
        .with("VAULT_CACERT", cluster.pki().ca_file().display().to_string())
}

/// Runs the commands of a section of the guide, with the replacements in `values`.
async fn follow_guide(cluster: &Cluster, title: &str, values: &[(&str, &str)]) -> String {
    let guide = include_str!("../../../../docs/logins.md");
    let section = guide.split("\n## ").find(|section| section.starts_with(title)).unwrap();
    let block = section.split("```console\n").nth(1).unwrap().split("```").next().unwrap();
    let commands: Vec<_> = block.lines().map(|line| line.strip_prefix("$ ").unwrap_or(line)).collect();
    let script = format!("keystead() {{ {BINARY} \"$@\"; }}\n{}", commands.join("\n"));
    let script = values.iter().fold(script, |script, (old, new)| script.replace(old, new));
    let shell = cli(cluster, Path::new("/bin/sh"), 0).with("VAULT_TOKEN", &cluster.keys().root_token);
    let process = start(cluster, "guide", shell.command(&["-ec", &script]));
    succeed(&process).await;
    process.log()
}

/// Starts `oidc-provider`, and returns it with its URL. Skips the test if it is not installed.
pub(in crate::logins) async fn start_provider(
    cluster: &Cluster,
    callback_port: u16,
) -> Option<(Process, String)> {
    let Some(directory) = std::env::var_os("KEYSTEAD_TESTS_OIDC_PROVIDER") else {
        skip("oidc-provider is not installed (install micromamba, then tests/run --all)");
        return None;
    };
    let files = cluster.pki().issue("provider").unwrap();
    let mut node = Command::new(Path::new(&directory).join("bin/node"));
    node.current_dir(&directory).arg(format!("{SCRIPTS}/provider.mjs"));
    node.args([ports::free().unwrap().port(), callback_port].map(|port| port.to_string()));
    node.args([files.cert, files.key]);
    let provider = start(cluster, "provider", node);
    let url = printed_url(&provider).await;
    Some((provider, url))
}

#[tokio::test]
async fn recipe_for_a_ci_system_works() {
    let signer = Signer::new("RS256", "key");
    let provider = super::provider::Provider::start(&[&signer]).await;
    let cluster = ready_cluster().await;
    cluster.at(0).put("ci/shop", &json!({ "password": "from-the-vault" })).await.unwrap();
    let job = json!({ "iss": provider.url, "aud": "https://vault.example.com", "ref": "refs/heads/main" });
    let jwt = signer.sign(&claims(job));
    let values =
        [("https://token.actions.githubusercontent.com", provider.url.as_str()), ("$JWT", jwt.as_str())];
    assert!(follow_guide(&cluster, "CI systems", &values).await.contains("from-the-vault"));
}

#[tokio::test]
#[ignore = "tests/run --all: needs Node.js, oidc-provider and HashiCorp Vault"]
async fn people_log_in_at_a_real_provider() {
    let Some(python) = venv_program("python") else { return };
    let cluster = ready_cluster().await;
    let (root, ca, port) = (cluster.at(0).client(), cluster.pki().ca_file(), ports::free().unwrap().port());
    let Some((_provider, url)) = start_provider(&cluster, port).await else { return };
    let issuer = format!("{url} oidc_discovery_ca_pem=@{}", ca.display());
    follow_guide(
        &cluster,
        "OIDC providers",
        &[("https://id.example.com", &issuer), ("$CLIENT_SECRET", "'s3:c+r%t'")],
    )
    .await;
    let device = json!({ "user_claim": "sub", "callback_mode": "device", "poll_interval": 1, "token_policies": "device" });
    post(&root, "auth/oidc/role/device", device).await;

    let script = |name: &str| {
        let mut command = Command::new(&python);
        command.arg(format!("{SCRIPTS}/{name}.py")).env_clear().env("REQUESTS_CA_BUNDLE", &ca);
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command
    };
    let (ours, theirs) = (Path::new(BINARY), vault_program());
    // The provider sends the groups only in userinfo.
    let logins = [
        (ours, "people", "developer"),
        (theirs.as_path(), "people", "developer"),
        (ours, "device", "device"),
    ];
    for (at, (program, role, policy)) in logins.into_iter().enumerate() {
        let (role, port) = (format!("role={role}"), format!("port={port}"));
        let arguments =
            ["login", "-method=oidc", "-no-store", "-field=policies", "skip_browser=true", &role, &port];
        let login = start(&cluster, &format!("login-{at}"), cli(&cluster, program, at).command(&arguments));
        let mut browser = script("browser");
        browser.arg(printed_url(&login).await);
        succeed(&start(&cluster, "browser", browser)).await;
        succeed(&login).await;
        assert!(login.log().contains(&format!("[default {policy}]")), "{}", login.log());
    }

    let signer = Signer::new("RS256", "key");
    let mut hvac = script("with_hvac");
    hvac.args(cluster.nodes().iter().map(|node| node.url())).env("TOKEN", &cluster.keys().root_token);
    hvac.env("PUBLIC_KEY", signer.pem())
        .env("JWT", signer.sign(&claims(json!({}))))
        .env("PORT", port.to_string());
    succeed(&start(&cluster, "hvac", hvac)).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn vault_agent_logs_in_and_renders_a_template() {
    let signer = Signer::new("RS256", "key");
    let cluster = ready_cluster().await;
    let (root, directory) = (cluster.at(0).client(), cluster.directory());
    enable(&root, "jwt", json!({ "jwt_validation_pubkeys": signer.pem() })).await;
    post(&root, "auth/jwt/role/ci", super::role(json!({ "token_policies": "app" }))).await;
    let policy = r#"path "secret/data/a" { capabilities = ["read"] }"#;
    post(&root, "sys/policies/acl/app", json!({ "policy": policy })).await;
    cluster.at(0).put("a", &json!({ "password": "rendered" })).await.unwrap();
    let config = r#"
        auto_auth {
          method "jwt" { config = { path = "jwt", role = "ci" } }
        }
        template {
          destination = "output"
          contents    = "{{ with secret \"secret/data/a\" }}{{ .Data.data.password }}{{ end }}"
        }"#;
    std::fs::write(directory.join("agent.hcl"), config).unwrap();
    std::fs::write(directory.join("jwt"), signer.sign(&claims(json!({})))).unwrap();
    let arguments = ["agent", "-config=agent.hcl", "-exit-after-auth"];
    succeed(&start(&cluster, "agent", cli(&cluster, &vault_program(), 1).command(&arguments))).await;
    assert_eq!(std::fs::read_to_string(directory.join("output")).unwrap(), "rendered");
}
