//! A cluster with a `listener "kes"` on each node, and clients of that API.

use std::{net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_chaos::{Builder, Client, Cluster, Process, Response, ports, wait};
use keystead_tls::{ClientTls, kes::ApiKey};
use serde_json::{Value, json};

pub const NOT_ALLOWED: (u16, &str) = (403, "not authorized: insufficient permissions");

pub struct KesCluster {
    pub cluster: Cluster,
    /// The address of the KES API of each node.
    pub addresses: Vec<SocketAddr>,
    pub admin: ApiKey,
}

impl KesCluster {
    /// Starts the nodes, and mounts `transit/`.
    pub async fn start(builder: Builder) -> Self {
        let admin = ApiKey::generate();
        let mut addresses: Vec<_> = (0..3).map(|_| ports::free().unwrap()).collect();
        let (of_nodes, identity) = (addresses.clone(), admin.identity());
        let builder = builder.configure(move |at, config| {
            let files = config.tls.clone().unwrap();
            config.lines.push(format!(
                "listener \"kes\" {{\n address = \"{}\"\n tls_cert_file = {:?}\n tls_key_file = {:?}\n \
                 admin_identity = \"{identity}\"\n}}",
                of_nodes[at], files.cert, files.key
            ));
        });
        let cluster = Box::pin(builder.ready()).await.unwrap();
        addresses.truncate(cluster.nodes().len());
        let started = Self { cluster, addresses, admin };
        started.vault("POST", "sys/mounts/transit", json!({ "type": "transit" })).await;
        started
    }

    /// Sends a request with the root token to a running node. It must succeed. Returns its data.
    pub async fn vault(&self, method: &str, path: &str, body: Value) -> Value {
        let node = self.cluster.nodes().iter().find(|node| node.is_running()).unwrap();
        node.call(method, path, Some(&body)).await.unwrap().ok().unwrap().data()
    }

    /// Writes a policy, and returns a new API key that has it.
    pub async fn grant(&self, name: &str, policy: Value) -> ApiKey {
        let key = ApiKey::generate();
        self.vault("POST", &format!("transit/kes/policies/{name}"), policy).await;
        let path = format!("transit/kes/identities/{}", key.identity());
        self.vault("POST", &path, json!({ "policy": name })).await;
        key
    }

    pub fn client(&self, at: usize, key: &ApiKey) -> Kes {
        let (cert, key) = key.certificate().unwrap();
        self.client_with(
            at,
            ClientTls { client_cert_pem: Some(cert), client_key_pem: Some(key), ..ClientTls::default() },
        )
    }

    pub fn client_with(&self, at: usize, tls: ClientTls) -> Kes {
        let tls = ClientTls { ca_file: Some(self.cluster.pki().ca_file()), ..tls }.build().unwrap();
        Kes(Client::new(self.addresses[at], Some(tls)))
    }

    /// Starts `curl` on a log stream of the first node, and waits for the headers.
    pub async fn follow(&self, key: &ApiKey, log: &str) -> Process {
        let file = |suffix: &str| -> PathBuf {
            self.cluster.directory().join(format!("{}-{log}.{suffix}", key.identity()))
        };
        let (cert, private_key) = key.certificate().unwrap();
        std::fs::write(file("pem"), cert + &private_key).unwrap();
        let mut curl = Command::new("curl");
        curl.args(["-sSNv", "--noproxy", "*", "--cacert"]).arg(self.cluster.pki().ca_file());
        curl.arg("--cert").arg(file("pem")).arg(format!("https://{}/v1/log/{log}", self.addresses[0]));
        let curl = Process::start("curl", curl, &file("out")).unwrap();
        wait_for_output(&curl, "application/x-ndjson").await;
        curl
    }
}

pub async fn wait_for_output(process: &Process, text: &str) {
    let look = || if process.log().contains(text) { Ok(()) } else { Err(process.log()) };
    wait::until_now(text, Duration::from_secs(30), look).await.unwrap();
}

/// A client of the KES API. Paths are those after `/v1/`.
#[derive(Clone)]
pub struct Kes(pub Client);

impl Kes {
    pub async fn get(&self, path: &str) -> Response {
        self.0.call("GET", path, None).await.unwrap()
    }

    pub async fn post(&self, path: &str, body: Value) -> Response {
        self.0.call("POST", path, Some(&body).filter(|body| !body.is_null())).await.unwrap()
    }

    pub async fn delete(&self, path: &str) -> Response {
        self.0.call("DELETE", path, None).await.unwrap()
    }

    pub async fn create(&self, name: &str) {
        ok(self.post(&format!("key/create/{name}"), Value::Null).await);
    }

    pub async fn generate(&self, name: &str) -> Response {
        self.post(&format!("key/generate/{name}"), Value::Null).await
    }
}

/// Returns the JSON of a response that must have the status 200.
#[track_caller]
pub fn ok(response: Response) -> Value {
    assert_eq!(response.status, 200, "{}", response.to_error());
    response.json()
}

/// Checks the status and the message of an error, as the clients of KES do.
#[track_caller]
pub fn assert_error(response: Response, (status, message): (u16, &str)) {
    assert_eq!((response.status, response.json()), (status, json!({ "message": message })));
    assert_eq!(response.header("content-type"), Some("application/json"));
}

pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}
