//! Measures Keystead with both log engines beside HashiCorp Vault, each with three nodes.
//!
//! All clusters have the same configuration and get the same requests. They are measured in turns,
//! so that other load affects all of them.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use keystead_drill::{Builder, Cluster, Error, wait};
use serde_json::json;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    rates::fill,
    report::{Goal, Report, median},
    requests::{self, Kind},
    usage,
};

/// Number of secrets.
const KEYS: usize = 10_000;
/// Number of measurements of each cluster.
const TURNS: usize = 3;
/// Each operation, its connections, and the multiple of Vault's rate that sled should reach.
const RATES: [(Kind, usize, Option<f64>); 4] =
    [(Kind::Put, 1, Some(5.0)), (Kind::Put, 16, None), (Kind::Put, 128, Some(8.0)), (Kind::Get, 128, None)];
/// Maximum time for Vault to form a cluster or elect a leader.
const VAULT_TIMEOUT: Duration = Duration::from_secs(120);

/// Compares `args.binary` with the program `vault`.
pub async fn all(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    let clusters = [
        keystead(args, "sled").await?,
        keystead(args, "segments").await?,
        Box::pin(start_vault(vault)).await?,
    ];
    for cluster in &clusters {
        fill(cluster, cluster.leader().await?, 0..KEYS).await?;
    }
    for (kind, connections, multiple) in RATES {
        let mut rates = [const { Vec::new() }; 3];
        for at in (0..TURNS).flat_map(|_| 0..3) {
            let requests = requests::for_keys(kind, 0..KEYS, &clusters[at].keys().root_token);
            let seen =
                measure_leader(&clusters[at], requests, connections, kind == Kind::Put, args.window / 2);
            rates[at].push(seen.await?.per_second);
        }
        let rates = rates.map(median);
        let goal = multiple.map(|goal| Goal::at_least("sled, times Vault's rate", goal, rates[0] / rates[2]));
        row(&format!("{}/{connections}", kind.name()), "per second", rates, goal.as_slice(), report)?;
    }
    let (mut memory, mut failover) = ([0.0; 3], [0.0; 3]);
    for (at, cluster) in clusters.iter().enumerate() {
        let leader = cluster.leader().await?;
        memory[at] = usage::of_process(cluster.at(leader).pid())?.resident_kib as f64 / 1024.0;
        let survivor = cluster.others(leader)[0];
        cluster.at(leader).kill();
        let begun = Instant::now();
        cluster.wait_writable(survivor, VAULT_TIMEOUT).await?;
        failover[at] = begun.elapsed().as_secs_f64() * 1e3;
    }
    row("memory", "MiB resident on the leader", memory, &[], report)?;
    row("failover", "ms from kill -9 of the leader to the next write", failover, &[], report)
}

fn row(name: &str, unit: &str, values: [f64; 3], goals: &[Goal], report: &mut Report) -> Result<()> {
    let [sled, segments, vault] = values;
    report.result(
        &format!("vault/kv/{name}"),
        &format!("sled {sled:.0}, segments {segments:.0}, Vault {vault:.0} {unit}"),
        &json!({ "sled": sled, "segments": segments, "vault": vault }),
        goals,
    )
}

async fn keystead(args: &Args, log_engine: &'static str) -> Result<Cluster> {
    let builder = Builder::new(&args.binary, 3)
        .configure(move |_, config| config.storage_lines.push(format!("log_engine = \"{log_engine}\"")));
    Ok(Box::pin(builder.ready()).await?)
}

/// Starts three nodes of Vault with KV v2 at `secret/`.
pub async fn start_vault(program: &Path) -> Result<Cluster> {
    start_vault_from(Builder::new(program, 3)).await
}

/// Like [`start_vault`], with the settings of `builder`.
pub async fn start_vault_from(builder: Builder) -> Result<Cluster> {
    let mut cluster = builder.prepare().await?;
    for at in 0..3 {
        std::fs::create_dir_all(cluster.at(at).data_dir())?;
        cluster.at(at).start().await?;
        if at == 0 {
            cluster.init(0).await?;
        }
        // A joining node accepts keys only after it has found the leader, and unseals a little later.
        let node = cluster.at(at);
        wait::until("Vault to unseal", VAULT_TIMEOUT, || async {
            for share in cluster.shares() {
                node.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await?;
            }
            let status = node.seal_status().await?;
            if status["sealed"] == false { Ok(()) } else { Err(Error::Broken(status.to_string())) }
        })
        .await?;
        cluster.leader_among(&[0], VAULT_TIMEOUT).await?;
    }
    cluster.wait_for_voters(3, VAULT_TIMEOUT).await?;
    cluster.mount_kv().await?;
    cluster.wait_writable(0, VAULT_TIMEOUT).await?;
    Ok(cluster)
}
