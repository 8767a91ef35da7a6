//! Benchmarks of real clusters: throughput, latency, CPU time, memory and disk usage.
//!
//! `tests/benches/run [--quick] [--seconds N] [--secrets N] [--tokens N] [--format=json] [--strict]
//! [--binary FILE] [--against FILE] [--vault FILE] [NAME]...`
//!
//! Each benchmark has a name such as `three/leader/get/128`. `NAME` selects those that contain it.
//!
//! Two baselines are measured in the same run: a minimal axum and rustls server with the same
//! responses, and appends to a file with group commit. A failed request ends the run with an error.
//! With `--strict`, a missed goal does too.
//!
//! If the first argument is `train`, the program only creates load for `tests/benches/pgo`.

mod access;
mod args;
mod baseline_appends;
mod baseline_server;
mod compare;
mod database;
mod hsm;
mod identity;
mod jwt;
mod kes;
mod lifecycle;
mod load;
mod pki;
mod production;
mod rates;
mod report;
mod requests;
mod snapshot;
mod tokens;
mod train;
mod transit;
mod usage;
mod vault;

use args::Args;

/// An error that ends the run.
type Error = Box<dyn std::error::Error + Send + Sync>;
/// Result of a step. Every error ends the run.
type Result<T> = std::result::Result<T, Error>;

fn main() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut words = std::env::args().skip(1).peekable();
    if words.next_if(|word| word == baseline_server::ROLE).is_some() {
        return runtime.block_on(baseline_server::serve(words));
    }
    let train = words.next_if(|word| word == "train").is_some();
    let args = Args::parse(words)?;
    if train {
        return runtime.block_on(train::all(&args));
    }
    let mut report = report::Report::new(args.json);
    if let Some(against) = &args.against {
        runtime.block_on(compare::all(&args, against, &mut report))?;
        return report.end();
    }
    runtime.block_on(async {
        if let Some(vault) = args.vault.as_ref().filter(|_| args.wants(jwt::NAME)) {
            Box::pin(jwt::compare(&args, vault, &mut report)).await?;
        }
        if let Some(vault) = &args.vault {
            if args.wants("vault/kv") {
                Box::pin(vault::all(&args, vault, &mut report)).await?;
            }
            Box::pin(pki::compare(&args, vault, &mut report)).await?;
            Box::pin(database::compare(&args, vault, &mut report)).await?;
            Box::pin(production::all(&args, vault, &mut report)).await?;
            return Box::pin(transit::all(&args, &mut report)).await;
        }
        Box::pin(rates::all(&args, &mut report)).await?;
        Box::pin(kes::all(&args, &mut report)).await?;
        Box::pin(access::all(&args, &mut report)).await?;
        Box::pin(tokens::all(&args, &mut report)).await?;
        Box::pin(transit::all(&args, &mut report)).await?;
        Box::pin(identity::all(&args, &mut report)).await?;
        Box::pin(lifecycle::all(&args, &mut report)).await
    })?;
    report.end()?;
    match report.missed() {
        0 => Ok(()),
        missed if args.strict => Err(format!("{missed} goals were missed").into()),
        _ => Ok(()),
    }
}
