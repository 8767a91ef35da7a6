//! Measures the influence of very many tokens on start, failover and expiry.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_drill::{Builder, Cluster, Node, wait};
use serde_json::json;

use crate::{
    Result,
    access::{create_approle, login_request},
    args::Args,
    lifecycle::{wait_and_unseal, wait_for_api},
    load::{self, Measurement, Plan, Target, Until},
    rates::{client_tls, fill},
    report::{Goal, Report, median},
    requests::{self, Kind},
    usage,
};

/// Number of measurements.
const TIMES: usize = 3;
/// Writers while tokens expire.
const WRITERS: usize = 16;
const KEYS: usize = 16_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Minimum number of expired tokens per second.
const LEAST_PER_SECOND: u64 = 300;

/// Runs the selected benchmarks with very many tokens.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    if args.wants_long("tokens/many") {
        Box::pin(many(args, report)).await?;
    }
    if args.wants_long("tokens/expiry") {
        Box::pin(end(args, report)).await?;
    }
    if args.wants_long("tokens/steady") {
        Box::pin(steady(args, report)).await?;
    }
    Ok(())
}

/// Durations, memory and disk usage of one cluster.
struct Times {
    /// From the start of one node to its first response.
    one_s: f64,
    /// From the start of all nodes to the first write.
    all_s: f64,
    /// From SIGKILL of the leader to the next write.
    failover_s: f64,
    /// Maximum over all nodes.
    resident_mib: f64,
    disk_mb: f64,
}

/// Compares a cluster with many tokens to an empty one.
async fn many(args: &Args, report: &mut Report) -> Result<()> {
    let empty = {
        let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
        Box::pin(times(&cluster)).await?
    };
    let cluster = Box::pin(filled(args, report)).await?;
    let full = Box::pin(times(&cluster)).await?;
    report.result(
        "tokens/many",
        &format!(
            "with {} tokens (without): a node answers {:.2} s after its start ({:.2}), all killed write again after {:.2} s ({:.2}), \
             kill -9 of the leader to the next write {:.2} s ({:.2}); {:.0} MiB resident ({:.0}), {:.0} MB on the disk ({:.0})",
            args.tokens, full.one_s, empty.one_s, full.all_s, empty.all_s, full.failover_s, empty.failover_s,
            full.resident_mib, empty.resident_mib, full.disk_mb, empty.disk_mb,
        ),
        &json!({ "tokens": args.tokens, "one_s": [full.one_s, empty.one_s], "all_s": [full.all_s, empty.all_s],
            "failover_s": [full.failover_s, empty.failover_s], "resident_mib": [full.resident_mib, empty.resident_mib],
            "disk_mb": [full.disk_mb, empty.disk_mb] }),
        &[
            Goal::at_most("all killed, to the first write, s", 2.0, full.all_s),
            Goal::at_most("kill -9 of the leader to the next write, s", 1.0, full.failover_s),
        ],
    )
}

/// Creates the tokens on a single node, which is three times as fast.
/// The other nodes join afterwards.
async fn filled(args: &Args, report: &mut Report) -> Result<Cluster> {
    let mut cluster = Builder::new(&args.binary, 3).prepare().await?;
    cluster.at(0).start().await?;
    cluster.init(0).await?;
    cluster.unseal(cluster.at(0)).await?;
    cluster.wait_for_voters(1, WAIT_TIMEOUT).await?;
    cluster.mount_kv().await?;
    let role = json!({ "token_policies": "a,b", "token_ttl": "768h" });
    let body = create_approle(&cluster, "many", role).await?;
    let seen = log_in(&cluster, &body, args.tokens).await?;
    report.note(&format!("{} logins, {:.0} a second", args.tokens, seen.per_second))?;
    for at in [1, 2] {
        cluster.at(at).start().await?;
        // A joining node first copies the large state.
        wait_and_unseal(&cluster, cluster.at(at)).await?;
    }
    cluster.wait_for_voters(3, WAIT_TIMEOUT).await?;
    for node in cluster.nodes() {
        node.wait_for_health(&[200, 429], WAIT_TIMEOUT).await?;
    }
    Ok(cluster)
}

async fn log_in(cluster: &Cluster, body: &str, count: u64) -> Result<Measurement> {
    let leader = cluster.at(cluster.leader().await?);
    let target = Target { address: leader.api(), tls: client_tls(cluster), pids: vec![leader.pid()] };
    let requests = Arc::new((0..128).map(|_| login_request(body)).collect());
    load::run(target, Plan { requests, connections: 128, until: Until::Answered(count), settle: false }).await
}

async fn times(cluster: &Cluster) -> Result<Times> {
    let (mut one, mut all, mut failover) = (Vec::new(), Vec::new(), Vec::new());
    let (mut resident_kib, mut disk) = (0, 0);
    for node in cluster.nodes() {
        resident_kib = resident_kib.max(usage::of_process(node.pid())?.resident_kib);
        disk = disk.max(usage::disk_bytes(&node.data_dir())?);
    }
    cluster.wait_writable(0, WAIT_TIMEOUT).await?;
    for n in 0..TIMES {
        let leader = cluster.leader().await?;
        let others = cluster.others(leader);
        cluster.at(leader).kill();
        let begun = Instant::now();
        cluster.wait_writable(others[n % 2], WAIT_TIMEOUT).await?;
        failover.push(begun.elapsed());
        Box::pin(cluster.start_and_unseal(leader)).await?;

        let node = cluster.at(cluster.others(cluster.leader().await?)[n % 2]);
        node.kill();
        let begun = Instant::now();
        node.spawn()?;
        wait_and_unseal(cluster, node).await?;
        wait::until("a node to answer", WAIT_TIMEOUT, || node.get("chaos/serves")).await?;
        one.push(begun.elapsed());
    }
    for _ in 0..TIMES {
        cluster.nodes().iter().for_each(Node::kill);
        let begun = Instant::now();
        for node in cluster.nodes() {
            node.spawn()?;
        }
        let [one, two, three] = [0, 1, 2].map(|at| cluster.at(at));
        tokio::try_join!(wait_for_api(one), wait_for_api(two), wait_for_api(three))?;
        tokio::try_join!(
            wait_and_unseal(cluster, one),
            wait_and_unseal(cluster, two),
            wait_and_unseal(cluster, three)
        )?;
        cluster.wait_writable(0, WAIT_TIMEOUT).await?;
        all.push(begun.elapsed());
        for node in cluster.nodes() {
            node.wait_for_health(&[200, 429], WAIT_TIMEOUT).await?;
        }
    }
    let middle = |times: &[Duration]| median(times.iter().map(Duration::as_secs_f64).collect());
    Ok(Times {
        one_s: middle(&one),
        all_s: middle(&all),
        failover_s: middle(&failover),
        resident_mib: resident_kib as f64 / 1024.0,
        disk_mb: disk as f64 / 1e6,
    })
}

/// Lets many tokens expire at the same time while clients write.
async fn end(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let leader = cluster.leader().await?;
    fill(&cluster, leader, 0..KEYS).await?;
    let count = args.tokens;
    let body =
        create_approle(&cluster, "short", json!({ "token_policies": "a,b", "token_ttl": "30s" })).await?;
    let seen = log_in(&cluster, &body, count).await?;
    report.note(&format!("{count} logins, {:.0} a second", seen.per_second))?;
    // Some tokens may have expired already. Only the others count.
    let alone = writers(&cluster, leader, args).await?;
    let before = expired(&cluster, leader).await?;
    wait::until("tokens to end", WAIT_TIMEOUT, || async {
        match expired(&cluster, leader).await {
            Ok(now) if now > before => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    let (begun, first) = (Instant::now(), expired(&cluster, leader).await?);
    let beside = writers(&cluster, leader, args).await?;
    let rate = (expired(&cluster, leader).await? - first) / begun.elapsed().as_secs_f64();
    let all = WAIT_TIMEOUT + Duration::from_secs(count / LEAST_PER_SECOND);
    wait::until("all tokens to end", all, || async {
        match expired(&cluster, leader).await {
            Ok(now) if now >= count as f64 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    let all_s = begun.elapsed().as_secs_f64();
    let ms = |seen: &Measurement| seen.p99.as_secs_f64() * 1e3;
    report.result(
        "tokens/expiry",
        &format!(
            "{rate:.0} tokens a second are cleared away beside {WRITERS} writers, whose p99 is {:.1} ms then and {:.1} ms without; \
             the rest of {count} in {all_s:.1} s",
            ms(&beside), ms(&alone),
        ),
        &json!({ "tokens": count, "per_second": rate, "p99_ms": [ms(&beside), ms(&alone)],
            "writes_per_second": [beside.per_second, alone.per_second], "all_s": all_s }),
        &[Goal::at_most("writers' p99, times that without", 2.0, ms(&beside) / ms(&alone))],
    )
}

/// Logs in at full rate for ten minutes, with tokens that live for one. Their number must level off.
async fn steady(args: &Args, report: &mut Report) -> Result<()> {
    const MINUTES: usize = 10;
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let body = create_approle(&cluster, "steady", json!({ "token_ttl": "60s" })).await?;
    let (mut logins, mut stored) = (0.0, Vec::new());
    for minute in 1..=MINUTES {
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(60) {
            log_in(&cluster, &body, 5_000).await?;
            logins += 5_000.0;
        }
        stored.push(logins - expired(&cluster, cluster.leader().await?).await?);
        report
            .note(&format!("minute {minute}: {logins} logins, {} tokens are stored", stored[minute - 1]))?;
    }
    let most = |minutes: &[f64]| minutes.iter().copied().fold(0.0, f64::max);
    let (earlier, last) = stored.split_at(MINUTES - 3);
    report.result(
        "tokens/steady",
        &format!("{logins} logins in {MINUTES} minutes; stored tokens after each minute: {stored:.0?}"),
        &json!({ "logins": logins, "stored": stored }),
        &[Goal::at_most("last three minutes, times the maximum before", 1.1, most(last) / most(earlier))],
    )
}

async fn writers(cluster: &Cluster, at: usize, args: &Args) -> Result<Measurement> {
    let target = Target { address: cluster.at(at).api(), tls: client_tls(cluster), pids: Vec::new() };
    let requests = requests::for_keys(Kind::Put, 0..KEYS, &cluster.keys().root_token);
    let until = Until::Elapsed(args.window);
    load::run(target, Plan { requests, connections: WRITERS, until, settle: false }).await
}

/// Returns the number of expired tokens that the leader has removed.
async fn expired(cluster: &Cluster, leader: usize) -> Result<f64> {
    let answer = cluster.at(leader).call("GET", "sys/metrics?format=prometheus", None).await?.ok()?;
    let text = answer.text();
    let count = text.lines().find_map(|line| line.strip_prefix("keystead_leases_expired_total"));
    Ok(count.and_then(|rest| rest.split_whitespace().last()?.parse().ok()).unwrap_or(0.0))
}
