//! Creates typical load for a profile-guided build, see `tests/benches/pgo`.

use keystead_drill::Builder;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    rates::fill,
    requests::{self, Kind},
};

/// Number of secrets.
const KEYS: usize = 10_000;

/// Creates load on three nodes that were built to record a profile, mostly writes.
/// Then stops them regularly, because they write their profile at exit.
pub async fn all(args: &Args) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    fill(&cluster, cluster.leader().await?, 0..KEYS).await?;
    for (kind, connections, share) in
        [(Kind::Put, 128, 4), (Kind::Put, 1, 2), (Kind::Put, 16, 2), (Kind::Get, 128, 1), (Kind::Get, 1, 1)]
    {
        let requests = requests::for_keys(kind, 0..KEYS, &cluster.keys().root_token);
        measure_leader(&cluster, requests, connections, kind == Kind::Put, args.window * share).await?;
    }
    for node in cluster.nodes() {
        let status = node.stop().await?;
        if !status.success() {
            return Err(format!("{} ended with {status}", node.name()).into());
        }
    }
    Ok(())
}
