//! Creates typical load for a profile-guided build, see `tests/benches/pgo`.

use keystead_drill::Builder;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    production::{Setup, Work},
    rates::fill,
    requests::{self, Kind},
};

/// Number of secrets.
const KEYS: usize = 10_000;

/// Creates load on three nodes that were built to record a profile: first with the root token,
/// then in the [production setup](Setup).
///
/// At the end it stops them regularly, because they write their profile at exit.
pub async fn all(args: &Args) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    fill(&cluster, cluster.leader().await?, 0..KEYS).await?;
    for (kind, connections) in
        [(Kind::Put, 128), (Kind::Put, 1), (Kind::Put, 16), (Kind::Get, 128), (Kind::Get, 1)]
    {
        let requests = requests::for_keys(kind, 0..KEYS, &cluster.keys().root_token);
        measure_leader(&cluster, requests, connections, kind == Kind::Put, args.window).await?;
    }
    let setup = Setup::new(cluster).await?;
    setup.run_once(Work::Large(Kind::Put)).await?;
    // Loops over long values and folders reach high counts quickly, so they get less time.
    for (work, share) in [
        (Work::Small(Kind::Put), 3.0),
        (Work::Small(Kind::Get), 2.0),
        (Work::Encrypt, 2.0),
        (Work::Large(Kind::Get), 0.2),
        (Work::Large(Kind::Put), 0.4),
        (Work::List, 0.2),
    ] {
        setup.measure(work, args.window.mul_f64(share)).await?;
    }
    for node in setup.cluster.nodes() {
        let status = node.stop().await?;
        if !status.success() {
            return Err(format!("{} ended with {status}", node.name()).into());
        }
    }
    Ok(())
}
