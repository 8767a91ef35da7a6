//! The command `kes`: its client commands, `kes server`, and the migration from KES.

mod commands;
mod guide;
mod migrate;
mod server;

use std::{
    net::{SocketAddr, TcpStream},
    path::Path,
    time::Duration,
};

use keystead_chaos::{Cli, Cluster, Process, ports, wait};
use keystead_tls::kes::ApiKey;
use serde_json::{Value, json};

use super::kes_cluster::KesCluster;
use crate::common::{BINARY, one_node, time_limit};

const PATIENCE: Duration = Duration::from_secs(20);

/// A node with a listener "kes" for the mount `transit`, and an AppRole for the key store of KES.
struct Fixture {
    cluster: Cluster,
    /// Address of the listener "kes".
    listener: SocketAddr,
    /// The admin of the listener and of each `kes server`.
    admin: ApiKey,
    /// The AppRole login, as a section of KES's configuration.
    approle: String,
}

impl Fixture {
    /// Starts the node. It has KV version 1 at `kv/` and version 2 at `secret/`.
    async fn start() -> Self {
        let KesCluster { cluster, addresses, admin } = KesCluster::start(one_node()).await;
        std::os::unix::fs::symlink(BINARY, cluster.directory().join("kes")).unwrap();
        let mut fixture = Self { cluster, listener: addresses[0], admin, approle: String::new() };
        let policy = r#"
            path "kv/minio/*" { capabilities = ["create", "read", "delete", "list"] }
            path "secret/+/minio/*" { capabilities = ["create", "update", "read", "delete", "list"] }
            path "wrap/*" { capabilities = ["update"] }"#;
        for (path, body) in [
            ("sys/mounts/kv", json!({ "type": "kv" })),
            ("sys/auth/approle", json!({ "type": "approle" })),
            ("sys/policies/acl/kes", json!({ "policy": policy })),
            ("auth/approle/role/kes", json!({ "policies": "kes", "period": "5m" })),
        ] {
            fixture.post(path, body).await;
        }
        let id = fixture.get("auth/approle/role/kes/role-id").await["role_id"].take();
        let secret = fixture.post("auth/approle/role/kes/secret-id", json!({})).await["secret_id"].take();
        fixture.approle = format!("approle: {{ id: {id}, secret: {secret} }}");
        fixture
    }

    async fn get(&self, path: &str) -> Value {
        self.cluster.at(0).call("GET", path, None).await.unwrap().ok().unwrap().data()
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        self.cluster.at(0).call("POST", path, Some(&body)).await.unwrap().ok().unwrap().data()
    }

    /// Returns the path of a file in the directory of the test.
    fn path(&self, name: &str) -> String {
        self.cluster.directory().join(name).display().to_string()
    }

    /// Writes a file, and returns its path.
    fn write(&self, name: &str, text: &str) -> String {
        std::fs::write(self.path(name), text).unwrap();
        self.path(name)
    }

    /// Returns a configuration of KES whose key store is this node. `store` adds to that section.
    fn kes_config(&self, store: &str) -> String {
        let node = self.cluster.at(0);
        let tls = node.config().tls.unwrap();
        format!(
            "admin: {{ identity: {} }}\ntls: {{ key: {:?}, cert: {:?} }}\nkeystore:\n  vault: {{ endpoint: {:?}, \
             prefix: minio, tls: {{ ca: {:?} }}, {}, {store} }}\n",
            self.admin.identity(),
            tls.key,
            tls.cert,
            node.url(),
            self.cluster.pki().ca_file(),
            self.approle,
        )
    }

    /// Returns the program under the name `kes`, without an identity.
    fn anonymous(&self, server: SocketAddr) -> Cli {
        Cli::new(Path::new(&self.path("kes")), self.cluster.directory())
            .with("KES_SERVER", format!("https://{server}"))
            .with("KES_CACERT", self.cluster.pki().ca_file().display().to_string())
    }

    /// Returns the program under the name `kes`, with the API key of the admin.
    fn kes(&self, server: SocketAddr) -> Cli {
        self.anonymous(server).with("KES_API_KEY", self.admin.expose().as_str())
    }

    /// Starts `kes server`. Returns it, and the command line of its admin.
    async fn kes_server(&self, config: &str) -> (Process, Cli) {
        let address = ports::free().unwrap();
        let name = format!("kes-{}", address.port());
        let config = self.write(&format!("{name}.yaml"), config);
        let command =
            self.anonymous(address).command(&["server", "--config", &config, "--addr", &address.to_string()]);
        let server = Process::start(&name, command, Path::new(&self.path(&format!("{name}.log")))).unwrap();
        wait_for_port(&server, address).await;
        (server, self.kes(address))
    }
}

async fn wait_for_port(server: &Process, address: SocketAddr) {
    let listens = || {
        server.check_running().unwrap();
        TcpStream::connect(address).map_err(|error| error.to_string())
    };
    wait::until_now("the server to listen", time_limit(PATIENCE), listens).await.unwrap();
}

/// Runs a command that must succeed, and returns its output. Spaces separate the arguments.
async fn succeeds(cli: &Cli, line: &str) -> String {
    let output = cli.run(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    assert_eq!(output.code, 0, "{line}\n{}{}", output.stdout, output.stderr);
    output.stdout
}

/// Runs a command that must fail with a message, and returns all that it printed.
async fn fails(cli: &Cli, line: &str, message: &str) -> String {
    let output = cli.run(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    let printed = format!("{}{}", output.stdout, output.stderr);
    assert!(output.code != 0 && printed.contains(message), "{line}\nexit code {}\n{printed}", output.code);
    printed
}

/// Returns a text field of the JSON that a command printed.
fn field(output: &str, name: &str) -> String {
    serde_json::from_str::<Value>(output).unwrap()[name].as_str().unwrap().to_owned()
}
