//! A cluster with an active site and a standby site, and what an operator does with it.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use keystead_client::documents::ClusterSites;
use serde::Deserialize;

use crate::{Builder, Cluster, Error, Node, Result, client::parse, wait};

/// Indexes of the nodes of the site `east`, which is active at first.
pub const EAST: [usize; 3] = [0, 1, 2];
/// Indexes of the nodes of the site `west`.
pub const WEST: [usize; 3] = [3, 4, 5];
/// How far a reported time may be ahead of this machine's clock. The leader estimates the clocks of the
/// other voters from round trips, which are uneven on a busy machine.
pub const CLOCK_TOLERANCE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(60);

/// The fields of `operator raft recover -inspect` that say how new a log is, by their weight.
#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct LogEnd {
    last_term: u64,
    last_index: u64,
    last_time_ms: u64,
}

/// Returns the site of the node with this index.
pub fn site_of(at: usize) -> &'static str {
    if EAST.contains(&at) { "east" } else { "west" }
}

/// Gives each of six nodes its site.
pub fn with_sites(builder: Builder) -> Builder {
    builder.configure(|at, config| config.storage_lines.push(format!("site = \"{}\"", site_of(at))))
}

/// Waits until both sites have three healthy nodes, and nothing prevents a switch.
///
/// # Errors
/// [`Error::Deadline`].
pub async fn wait_until_ready(node: &Node) -> Result<()> {
    wait::until("both sites to be ready", TIMEOUT, || async {
        let data = node.call("GET", "sys/storage/raft/sites", None).await?.ok()?.data();
        let found: ClusterSites = parse(&data)?;
        let is_ready = found.switch_obstacles.is_empty()
            && found.sites.iter().filter(|site| site.healthy == 3).count() == 2
            && found.sites.iter().any(|site| site.voters == 3);
        if is_ready { Ok(()) } else { Err(Error::Broken(data.to_string())) }
    })
    .await
}

/// Starts a vault with both sites, and KV v2 at `secret/`.
pub(crate) async fn start(builder: Builder) -> Result<Cluster> {
    let mut cluster = with_sites(builder).start().await?;
    cluster.init(0).await?;
    for at in EAST {
        cluster.unseal(cluster.at(at)).await?;
    }
    cluster.wait_for_voters(EAST.len(), TIMEOUT).await?;
    let configure = ["site", "configure", "-active=east", "-standby=west"];
    wait::until("the nodes to report their site", TIMEOUT, || raft(&cluster, 0, &configure)).await?;
    cluster.unseal_all().await?;
    cluster.mount_kv().await?;
    wait_until_ready(cluster.at(0)).await?;
    Ok(cluster)
}

/// Moves the voters to the site with these nodes.
pub(crate) async fn switch(cluster: &Cluster, to: [usize; 3]) -> Result<()> {
    wait_until_ready(cluster.at(0)).await?;
    raft(cluster, 0, &["site", "switch", site_of(to[0])]).await?;
    cluster.leader_among(&to, TIMEOUT).await.map(drop)
}

/// Promotes `west` after the loss of `east`.
/// Returns the period from the reported last write to the start of the recovered node.
pub(crate) async fn promote(cluster: &Cluster) -> Result<Range<SystemTime>> {
    let (mut ends, file) = (Vec::new(), cluster.directory().join("report.json"));
    for at in WEST {
        cluster.at(at).stop().await?;
        let out = format!("-out={}", file.display());
        raft(cluster, at, &["recover", &config_flag(cluster.at(at)), "-inspect", &out]).await?;
        let report = std::fs::read(&file).map_err(Error::io("the report of a survivor"))?;
        ends.push((parse::<LogEnd>(&serde_json::from_slice(&report).unwrap_or_default())?, at));
    }
    let (end, best) = ends.into_iter().max().expect("the site has nodes");
    raft(cluster, best, &["recover", &config_flag(cluster.at(best)), "-yes"]).await?;
    let period = SystemTime::UNIX_EPOCH + Duration::from_millis(end.last_time_ms)..SystemTime::now();
    cluster.start_and_unseal(best).await?;
    for at in WEST.into_iter().filter(|at| *at != best) {
        rejoin(cluster, at).await?;
    }
    Ok(period)
}

/// Empties a stopped node, and lets it join the recovered cluster.
pub(crate) async fn rejoin(cluster: &Cluster, at: usize) -> Result<()> {
    let node = cluster.at(at);
    raft(cluster, at, &["rebuild", &config_flag(node), "-yes"]).await?;
    node.start().await?;
    cluster.unseal_until_joined(node).await
}

fn config_flag(node: &Node) -> String {
    format!("-config={}", node.config_file().display())
}

/// Runs a subcommand of `operator raft` for a node.
async fn raft(cluster: &Cluster, at: usize, args: &[&str]) -> Result<()> {
    let output = cluster.cli(at).run(&[&["operator", "raft"], args].concat()).await?;
    match output.code {
        0 => Ok(()),
        _ => Err(Error::Broken(format!("`{}` failed: {}", args.join(" "), output.stderr.trim()))),
    }
}
