//! Measures how many PostgreSQL users three nodes create, beside HashiCorp Vault.

use std::{net::SocketAddr, path::Path, process::Command, sync::Arc, time::Duration};

use keystead_drill::{Builder, Cluster, Process, ports, wait};
use rustix::process::Signal;
use serde_json::json;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    report::{Goal, Report, median},
    requests::Request,
    vault::start_vault,
};

/// The name of each benchmark, and how the database stores passwords. SCRAM is the default, and takes
/// milliseconds for each user. MD5 shows the cost of the vault itself.
const HASHES: [(&str, &str); 2] = [("vault/database/scram", "scram-sha-256"), ("vault/database/md5", "md5")];
const CONNECTIONS: usize = 16;
/// Number of measurements of each cluster.
const TURNS: u32 = 3;
/// Maximum time for the database to start or stop.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs each benchmark with a new database, which does not sync its disk.
pub async fn compare(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    for (name, hash) in HASHES.into_iter().filter(|(name, _)| args.wants(name)) {
        let (directory, address) = (tempfile::tempdir()?, ports::free()?);
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../database"));
        command.arg("postgresql").arg(directory.path());
        command.args([address.port().to_string(), format!("--password_encryption={hash}")]);
        let server = Process::start("PostgreSQL of tests/install", command, &directory.path().join("log"))?;
        let rates = Box::pin(measure(args, vault, address)).await;
        server.check_running()?;
        server.signal(Signal::QUIT)?;
        server.wait(TIMEOUT).await?;
        let [own, vault] = rates?;
        report.result(
            name,
            &format!("new users per second: Keystead {own:.0}, Vault {vault:.0}"),
            &json!({ "keystead": own, "vault": vault }),
            (hash == "md5").then(|| Goal::at_least("times Vault's rate", 2.0, own / vault)).as_slice(),
        )?;
    }
    Ok(())
}

/// Measures Keystead and Vault in turns, so that other load affects both.
async fn measure(args: &Args, vault: &Path, database: SocketAddr) -> Result<[f64; 2]> {
    let clusters =
        [Box::pin(Builder::new(&args.binary, 3).ready()).await?, Box::pin(start_vault(vault)).await?];
    for cluster in &clusters {
        create_role(cluster, database).await?;
    }
    let mut rates = [Vec::new(), Vec::new()];
    for at in (0..TURNS).flat_map(|_| 0..2) {
        let token = clusters[at].keys().root_token.as_str();
        let read = |_| Request::new("GET", "database/creds/app", Some(token), "", "v-root-app-");
        let requests = Arc::new((0..CONNECTIONS).map(read).collect());
        let seen = measure_leader(&clusters[at], requests, CONNECTIONS, true, args.window / TURNS);
        rates[at].push(seen.await?.per_second);
    }
    Ok(rates.map(median))
}

async fn create_role(cluster: &Cluster, database: SocketAddr) -> Result<()> {
    let leader = cluster.at(cluster.leader().await?);
    let connection = json!({
        "plugin_name": "postgresql-database-plugin", "allowed_roles": "app",
        "connection_url": format!("postgresql://postgres:postgres@{database}/postgres?sslmode=disable"),
    });
    let create = "CREATE ROLE \"{{name}}\" LOGIN PASSWORD '{{password}}' VALID UNTIL '{{expiration}}'";
    for (path, body) in [
        ("sys/mounts/database", json!({ "type": "database" })),
        ("database/config/pg", connection),
        ("database/roles/app", json!({ "db_name": "pg", "creation_statements": create })),
    ] {
        // The database may still be starting.
        wait::until(path, TIMEOUT, || async { leader.call("POST", path, Some(&body)).await?.ok() }).await?;
    }
    Ok(())
}
