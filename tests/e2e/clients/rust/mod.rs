//! The crate `keystead-client` against real clusters.

mod failover;
mod keys;
mod kv;
mod logins;

use std::time::Duration;

use keystead_chaos::Cluster;
use keystead_client::{Client, Config, Login, environment::Environment};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of tasks that share a client.
const TASKS: usize = 32;

/// The variables with which a program finds the given nodes, in this order.
fn variables(cluster: &Cluster, nodes: &[usize]) -> Environment {
    let addresses: Vec<_> = nodes.iter().map(|at| cluster.at(*at).url()).collect();
    Environment::default()
        .with("VAULT_ADDR", addresses.join(","))
        .with("VAULT_CACERT", cluster.pki().ca_file())
}

fn root_config(cluster: &Cluster, nodes: &[usize]) -> Config {
    Config::from_variables(&variables(cluster, nodes).with("VAULT_TOKEN", &cluster.keys().root_token))
        .unwrap()
}

async fn connect(cluster: &Cluster, nodes: &[usize]) -> Client {
    Client::connect(root_config(cluster, nodes)).await.unwrap()
}

/// Connects to all three nodes with a new token that has these fields.
async fn connect_with_token(cluster: &Cluster, fields: Value) -> Client {
    let created = post(cluster, "auth/token/create", fields).await;
    let mut config = root_config(cluster, &[0, 1, 2]);
    config.login = Login::Token(created["auth"]["client_token"].as_str().unwrap().into());
    Client::connect(config).await.unwrap()
}

/// Sends a POST with the root token and an independent client, and returns the response.
async fn post(cluster: &Cluster, path: &str, fields: Value) -> Value {
    cluster.at(0).call("POST", path, Some(&fields)).await.unwrap().ok().unwrap().json()
}

async fn enable_transit(cluster: &Cluster) {
    post(cluster, "sys/mounts/transit", json!({ "type": "transit" })).await;
}
