//! Runs the published MinIO guide for server-side encryption with Vault, with this binary as
//! `vault`.
//!
//! The test executes the guide's commands for Vault's certificate and setup as printed. Then it
//! sends the requests of MinIO's key server, KES.

use crate::common::{is_installed, time_limit};
use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use bytes::Bytes;
use keystead_chaos::{Client, Process, Response, ports, skip, wait};
use keystead_tls::ClientTls;
use serde_json::{Value, json};

pub const CERTIFICATE: &str = r#"
openssl ecparam -genkey -name prime256v1 | openssl ec -out vault-tls.key
openssl req -new -x509 -days 365 \
    -key vault-tls.key \
    -out vault-tls.crt \
    -subj "/C=/ST=/L=/O=/CN=localhost" \
    -addext "subjectAltName = IP:127.0.0.1"
"#;

const CONFIGURATION: &str = r#"
cat > vault-config.json <<EOF
{
  "api_addr": "https://127.0.0.1:8200",
  "backend": {
    "file": {
      "path": "vault/file"
    }
  },
  "default_lease_ttl": "168h",
  "max_lease_ttl": "720h",
  "listener": {
    "tcp": {
      "address": "0.0.0.0:8200",
      "tls_cert_file": "vault-tls.crt",
      "tls_key_file": "vault-tls.key",
      "tls_min_version": "tls12"
    }
  }
}
EOF
"#;

const ENVIRONMENT: &str = "
export VAULT_ADDR='https://127.0.0.1:8200'
export VAULT_SKIP_VERIFY=true
";

/// Allows the server to lock memory without running as root.
const LOCKING: &str = "sudo setcap cap_ipc_lock=+ep $(readlink -f $(which vault))";

/// Empty request body.
static NOTHING: Value = Value::Null;

/// Commands and their expected output.
const STEPS: [(&str, &str); 6] = [
    ("vault secrets enable kv", "Success! Enabled the kv secrets engine at: kv/\n"),
    ("vault auth enable approle", "Success! Enabled approle auth method at: approle/\n"),
    (
        r#"
cat > minio-kes-policy.hcl <<EOF
path "kv/minio/*" {
  capabilities = [ "create", "read", "delete" ]
}

EOF
"#,
        "",
    ),
    (
        "vault policy write minio-key-policy ./minio-kes-policy.hcl",
        "Success! Uploaded policy: minio-key-policy\n",
    ),
    (
        "vault write auth/approle/role/kes-role token_num_uses=0  secret_id_num_uses=0  period=5m",
        "Success! Data written to: auth/approle/role/kes-role\n",
    ),
    (
        "vault write auth/approle/role/kes-role policies=minio-key-policy",
        "Success! Data written to: auth/approle/role/kes-role\n",
    ),
];

/// A shell session. Exported variables are kept between commands.
pub struct Terminal {
    directory: tempfile::TempDir,
    /// Free port that replaces the guide's port 8200.
    pub port: u16,
}

impl Terminal {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("bin")).unwrap();
        std::os::unix::fs::symlink(crate::common::BINARY, directory.path().join("bin/vault")).unwrap();
        Self { directory, port: ports::free_row(1, 2).unwrap().port() }
    }

    pub fn at(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A command that sees only this directory and the system's programs.
    pub fn command(&self, program: &Path) -> Command {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new(program);
        command.current_dir(self.directory.path()).env_clear().env("HOME", self.directory.path());
        command.env("PATH", format!("{}:{path}", self.at("bin").display()));
        command
    }

    /// Grants a copy of the binary the capability to lock memory, as the guide does.
    /// This needs root. Where locking is not permitted at all, a binary with the capability does
    /// not start, so the test uses the plain binary.
    fn allow_memory_locking(&self) {
        let vault = self.at("bin/vault");
        std::fs::remove_file(&vault).unwrap();
        std::fs::copy(crate::common::BINARY, &vault).unwrap();
        let sudo = self.at("bin/sudo");
        std::fs::write(&sudo, "#!/bin/sh\nexec \"$@\"\n").unwrap();
        std::fs::set_permissions(&sudo, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let marked = self.command(Path::new("bash")).args(["-c", LOCKING]).output().unwrap();
        let starts = self.command(&vault).arg("version").output();
        if !marked.status.success() || !starts.is_ok_and(|done| done.status.success()) {
            skip("the step with setcap in the MinIO guide needs root and CAP_IPC_LOCK");
            std::fs::remove_file(&vault).unwrap();
            std::os::unix::fs::symlink(crate::common::BINARY, &vault).unwrap();
        }
    }

    /// Runs a block of commands that must succeed and returns its output.
    pub fn run(&self, block: &str) -> String {
        let block = block.replace("8200", &self.port.to_string());
        let script = format!(
            "set -eo pipefail\n[ ! -e .exported ] || . ./.exported\n{block}\nexport -p > .exported\n"
        );
        let done = self.command(Path::new("bash")).args(["-c", &script]).output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{block}\n{said}");
        String::from_utf8(done.stdout).unwrap()
    }
}

/// Rest of the first line that starts with `label`.
fn value_after(text: &str, label: &str) -> String {
    let found = text.lines().find_map(|line| line.strip_prefix(label));
    found.unwrap_or_else(|| panic!("no {label} in {text}")).trim().to_owned()
}

#[tokio::test]
async fn the_published_minio_kes_guide_works_as_printed() {
    if !is_installed("openssl", "openssl") {
        return;
    }
    let (terminal, _server, login) = set_up_vault().await;
    assert_kes_works(&terminal, &login).await;
}

/// Runs the guide's steps for Vault. Returns the terminal, the server and the AppRole login of KES.
pub async fn set_up_vault() -> (Terminal, Process, Value) {
    let terminal = Terminal::new();
    terminal.allow_memory_locking();
    terminal.run(CERTIFICATE);
    terminal.run(CONFIGURATION);
    let mut server = terminal.command(&terminal.at("bin/vault"));
    server.args(["server", "-config", "vault-config.json"]);
    let server = Process::start("vault server", server, &terminal.at("server.log")).unwrap();
    terminal.run(ENVIRONMENT);
    wait::until_now("the server to listen", time_limit(Duration::from_secs(20)), || {
        server.check_running().map_err(|error| error.to_string())?;
        std::net::TcpStream::connect(("127.0.0.1", terminal.port)).map_err(|error| error.to_string())
    })
    .await
    .unwrap();

    let made = terminal.run("vault operator init");
    assert!(made.contains("initialized with 5 key shares and a key threshold of 3"), "{made}");
    terminal.run(&format!("export VAULT_TOKEN={}", value_after(&made, "Initial Root Token: ")));
    let unsealed: Vec<String> = (1..=3)
        .map(|number| {
            let share = value_after(&made, &format!("Unseal Key {number}: "));
            value_after(&terminal.run(&format!("vault operator unseal {share}")), "Sealed ")
        })
        .collect();
    assert_eq!(unsealed, ["true", "true", "false"]);
    for (command, printed) in STEPS {
        assert_eq!(terminal.run(command), printed, "{command}");
    }
    let role = terminal.run("vault read auth/approle/role/kes-role/role-id ");
    let secret = terminal.run("vault write -f auth/approle/role/kes-role/secret-id");
    let login =
        json!({ "role_id": value_after(&role, "role_id "), "secret_id": value_after(&secret, "secret_id ") });
    (terminal, server, login)
}

/// Sends the requests that KES sends when it is configured as in the guide.
/// `tls.ca` is the vault's own certificate, the prefix is `minio`.
async fn assert_kes_works(terminal: &Terminal, login: &Value) {
    let tls = ClientTls { ca_file: Some(terminal.at("vault-tls.crt")), ..ClientTls::default() };
    let vault = Client::new(([127, 0, 0, 1], terminal.port).into(), Some(tls.build().unwrap()));
    let asks = async |token: &str, method: &str, path: &str, body: &Value| -> Response {
        let body = if body.is_null() { Bytes::new() } else { Bytes::from(body.to_string()) };
        let headers = [("X-Vault-Request", "true"), ("X-Vault-Token", token)];
        let headers = if token.is_empty() { &headers[..1] } else { &headers[..] };
        vault
            .clone()
            .with_new_connections()
            .send(method, &format!("/v1/{path}"), body, headers)
            .await
            .unwrap()
    };
    let health = "sys/health?standbycode=299&drsecondarycode=299&performancestandbycode=299&sealedcode=299&uninitcode=299";
    assert_eq!(asks("", "GET", health, &NOTHING).await.json()["sealed"], false);
    let auth = asks("", "PUT", "auth/approle/login", login).await.ok().unwrap().json()["auth"].take();
    assert_eq!((&auth["lease_duration"], &auth["renewable"]), (&json!(300), &json!(true)), "{auth}");
    assert_eq!(auth["policies"], json!(["default", "minio-key-policy"]));
    let token = auth["client_token"].as_str().unwrap();
    let renewed = asks(token, "PUT", "auth/token/renew-self", &json!({ "increment": 0 })).await;
    assert_eq!(renewed.ok().unwrap().json()["auth"]["lease_duration"], 300);

    let key = json!({ "minio-key-1": "a key in base64" });
    let path = "kv/minio/minio-key-1";
    let missing = asks(token, "GET", path, &NOTHING).await;
    assert_eq!((missing.status, missing.text().trim()), (404, "{\"errors\":[]}"));
    assert_eq!(asks(token, "PUT", path, &key).await.status, 204);
    assert_eq!(asks(token, "GET", path, &NOTHING).await.data(), key);
    assert_eq!(asks(token, "PUT", path, &key).await.status, 403, "the policy allows create but not update");
    assert_eq!(asks(token, "DELETE", path, &NOTHING).await.status, 204);
    for (method, path) in [
        ("PUT", "kv/some-app/minio-key-1"),
        ("GET", "kv/some-app/minio-key-1"),
        ("PUT", "kv/minio"),
        ("GET", "kv/minio/?list=true"),
        ("GET", "sys/policies/acl/minio-key-policy"),
        ("PUT", "auth/approle/role/kes-role/secret-id"),
    ] {
        let body = if method == "PUT" { key.clone() } else { Value::Null };
        assert_eq!(asks(token, method, path, &body).await.status, 403, "{method} {path}");
    }
}
