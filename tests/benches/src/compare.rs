//! Compares two builds. They are measured alternately, so that other load affects both.

use std::path::Path;

use keystead_drill::{Builder, Cluster};
use serde_json::json;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    load::Measurement,
    rates::fill,
    report::{Report, median},
    requests::{self, Kind},
};

/// Default number of secrets.
const KEYS: usize = 10_000;
/// Numbers of connections.
const CONNECTIONS: [usize; 2] = [1, 128];
/// Number of measurements of each build.
const PAIRS: usize = 16;

/// Compares two server executables, `args.binary` and `against`, each with three nodes.
pub async fn all(args: &Args, against: &Path, report: &mut Report) -> Result<()> {
    let keys = args.secrets.unwrap_or(KEYS);
    let builds = [cluster(&args.binary, keys).await?, cluster(against, keys).await?];
    for kind in [Kind::Put, Kind::Get] {
        for connections in CONNECTIONS {
            let name = format!("compare/{}/{connections}", kind.name());
            if !args.wants(&name) {
                continue;
            }
            let mut seen = [Vec::new(), Vec::new()];
            for pair in 0..PAIRS {
                // The order alternates, because the first one finds an idle machine.
                for at in [pair % 2, 1 - pair % 2] {
                    let requests = requests::for_keys(kind, 0..keys, &builds[at].keys().root_token);
                    let settle = kind == Kind::Put;
                    seen[at].push(
                        measure_leader(&builds[at], requests, connections, settle, args.window / 4).await?,
                    );
                }
            }
            compared(&name, &seen, report)?;
        }
    }
    Ok(())
}

async fn cluster(binary: &Path, keys: usize) -> Result<Cluster> {
    let cluster = Box::pin(Builder::new(binary, 3).ready()).await?;
    fill(&cluster, cluster.leader().await?, 0..keys).await?;
    Ok(cluster)
}

/// Reports medians and quartiles of the differences.
fn compared(name: &str, seen: &[Vec<Measurement>; 2], report: &mut Report) -> Result<()> {
    let us = |seen: &Measurement| seen.cpu_all().as_secs_f64() * 1e6;
    let ms = |seen: &Measurement| seen.p50.as_secs_f64() * 1e3;
    let of =
        |what: fn(&Measurement) -> f64| seen.each_ref().map(|seen| median(seen.iter().map(what).collect()));
    let ratio = |what: fn(&Measurement) -> f64| {
        let mut ratios: Vec<f64> =
            seen[0].iter().zip(&seen[1]).map(|(one, other)| what(one) / what(other)).collect();
        ratios.sort_by(f64::total_cmp);
        [1, 2, 3].map(|quarter| ratios[ratios.len() * quarter / 4])
    };
    let (cpu, rate) = (ratio(us), ratio(|seen| seen.per_second));
    let ([this_us, that_us], [this_ms, that_ms]) = (of(us), of(ms));
    report.result(
        name,
        &format!(
            "{:.3} times the processor time ({:.3} to {:.3}; {this_us:.0} and {that_us:.0} us), {:.3} times the rate ({:.3} to {:.3}), p50 {this_ms:.2} and {that_ms:.2} ms",
            cpu[1], cpu[0], cpu[2], rate[1], rate[0], rate[2],
        ),
        &json!({ "cpu": cpu, "rate": rate, "p50_ms": [this_ms, that_ms] }),
        &[],
    )
}
