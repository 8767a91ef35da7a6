//! Measures how many P-256 certificates three nodes issue, beside HashiCorp Vault.

use std::{path::Path, sync::Arc};

use keystead_drill::{Builder, Cluster};
use serde_json::json;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    report::{Goal, Report, median},
    requests::Request,
    vault::start_vault,
};

/// The name of each benchmark, and its role.
const ROLES: [(&str, &str); 2] = [("vault/pki/no-store", "no-store"), ("vault/pki/stored", "stored")];
const CONNECTIONS: usize = 64;
/// Number of measurements of each cluster.
const TURNS: u32 = 3;

/// Measures Keystead and Vault in turns, so that other load affects both.
pub async fn compare(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    let wanted: Vec<_> = ROLES.into_iter().filter(|(name, _)| args.wants(name)).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let clusters =
        [Box::pin(Builder::new(&args.binary, 3).ready()).await?, Box::pin(start_vault(vault)).await?];
    for cluster in &clusters {
        create_ca(cluster).await?;
    }
    for (name, role) in wanted {
        let mut rates = [Vec::new(), Vec::new()];
        for at in (0..TURNS).flat_map(|_| 0..2) {
            let (cluster, writes) = (&clusters[at], role == "stored");
            let seen =
                measure_leader(cluster, requests(cluster, role), CONNECTIONS, writes, args.window / TURNS);
            rates[at].push(seen.await?.per_second);
        }
        let [own, vault] = rates.map(median);
        report.result(
            name,
            &format!("certificates per second: Keystead {own:.0}, Vault {vault:.0}"),
            &json!({ "keystead": own, "vault": vault }),
            &[Goal::at_least("times Vault's rate", 4.0, own / vault)],
        )?;
    }
    Ok(())
}

async fn create_ca(cluster: &Cluster) -> Result<()> {
    let leader = cluster.at(cluster.leader().await?);
    let role = |no_store: bool| {
        json!({
            "allowed_domains": "example.internal", "allow_subdomains": true, "key_type": "ec", "ttl": "1h",
            "no_store": no_store,
        })
    };
    for (path, body) in [
        ("sys/mounts/pki", json!({ "type": "pki" })),
        ("pki/root/generate/internal", json!({ "common_name": "Example CA", "key_type": "ec" })),
        ("pki/roles/stored", role(false)),
        ("pki/roles/no-store", role(true)),
    ] {
        leader.call("POST", path, Some(&body)).await?.ok()?;
    }
    Ok(())
}

/// Returns a request for each connection. The server creates a new key for each certificate.
fn requests(cluster: &Cluster, role: &str) -> Arc<Vec<Request>> {
    let (path, token) = (format!("pki/issue/{role}"), cluster.keys().root_token.as_str());
    let issue = |number| {
        let body = json!({ "common_name": format!("host-{number}.example.internal") }).to_string();
        Request::new("PUT", &path, Some(token), &body, "BEGIN EC PRIVATE KEY")
    };
    Arc::new((0..CONNECTIONS).map(issue).collect())
}
