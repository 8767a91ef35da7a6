//! Measures memory and disk usage of idle nodes, and the duration of start, failover and restart.

use std::time::{Duration, Instant};

use keystead_drill::{Builder, Cluster, Error, Load, Node, load::WriteOutcome, wait};
use serde_json::json;

use crate::{
    Result,
    args::Args,
    hsm,
    load::{self, Plan, Target, Until},
    rates::{client_tls, fill},
    report::{Goal, Report, median},
    requests::{self, Kind},
    snapshot, usage,
};

const MIB: f64 = 1_048_576.0;
/// Number of secrets on a filled node.
const SECRETS: usize = 100_000;
/// Number of secrets in the restart benchmark.
const RESTART_SECRETS: usize = 80_000;
/// Idle time before memory and disk usage are measured.
const REST: Duration = Duration::from_secs(5);
/// Maximum duration of a step.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the selected benchmarks of memory, disk usage, start, failover and restart.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    if args.wants("memory/rest") || args.wants_long("memory/filled") {
        Box::pin(memory(args, report)).await?;
    }
    if args.wants("time/start") {
        Box::pin(start(args, report)).await?;
    }
    if args.wants("time/hsm") {
        Box::pin(hsm::start(args, report)).await?;
    }
    if args.wants("time/failover") {
        Box::pin(failover(args, report)).await?;
    }
    if args.wants_long("time/round-trips") {
        Box::pin(round_trips(args, report)).await?;
    }
    if args.wants("time/transfer") {
        Box::pin(transfer(args, report)).await?;
    }
    if args.wants_long("snapshot/save") || args.wants_long("snapshot/restore") {
        Box::pin(snapshot::all(args, report)).await?;
    }
    if args.wants_long("time/restart") {
        Box::pin(restart(args, report)).await?;
    }
    if args.wants_long("time/elections") {
        Box::pin(elections(args, report)).await?;
    }
    Ok(())
}

/// Measures memory and disk usage of new and of filled nodes.
async fn memory(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    at_rest(&cluster, "memory/rest", 64.0, report).await?;
    if args.wants_long("memory/filled") {
        let leader = cluster.leader().await?;
        let secrets = args.secrets.unwrap_or(SECRETS);
        let seen = fill(&cluster, leader, 0..secrets).await?;
        report.note(&format!("all secrets written, {:.0} per second", seen.per_second))?;
        at_rest(&cluster, "memory/filled", if secrets > SECRETS { 256.0 } else { 192.0 }, report).await?;
    }
    Ok(())
}

/// Measures memory and disk usage of idle nodes. `bound` is the goal for the memory in MiB.
async fn at_rest(cluster: &Cluster, name: &str, bound: f64, report: &mut Report) -> Result<()> {
    tokio::time::sleep(REST).await;
    let (mut resident, mut peak, mut disk) = (Vec::new(), Vec::new(), Vec::new());
    for node in cluster.nodes() {
        let usage = usage::of_process(node.pid())?;
        resident.push(usage.resident_kib as f64 / 1024.0);
        peak.push(usage.peak_kib as f64 / 1024.0);
        let part = |part: &str| usage::disk_bytes(&node.data_dir().join(part));
        disk.push((part("")? as f64 / MIB, part("log")? as f64 / MIB, part("state")? as f64 / MIB));
    }
    let most = |of: &[f64]| of.iter().copied().fold(0.0, f64::max);
    let taken: Vec<f64> = disk.iter().map(|disk| disk.0 * MIB / 1e6).collect();
    report.result(
        name,
        &format!("each node: {resident:.0?} MiB resident, {peak:.0?} at most; disk (all, log, state) {disk:.0?} MiB"),
        &json!({ "resident_mib": resident, "peak_mib": peak, "disk_mib": disk }),
        &[
            Goal::at_most("resident, MiB", bound, most(&resident)),
            Goal::at_most("disk, MB", 200.0, most(&taken)),
        ],
    )
}

/// Measures the time from three configuration files to a cluster that accepts writes.
async fn start(args: &Args, report: &mut Report) -> Result<()> {
    let mut times = Vec::new();
    for _ in 0..if args.quick { 2 } else { 5 } {
        let mut cluster = Builder::new(&args.binary, 3).prepare().await?;
        let begun = Instant::now();
        for node in cluster.nodes() {
            node.spawn()?;
        }
        wait_for_api(cluster.at(0)).await?;
        cluster.init(0).await?;
        let [one, two, three] = [0, 1, 2].map(|at| cluster.at(at));
        tokio::try_join!(
            wait_and_unseal(&cluster, one),
            wait_and_unseal(&cluster, two),
            wait_and_unseal(&cluster, three)
        )?;
        cluster.wait_for_voters(3, WAIT_TIMEOUT).await?;
        cluster.mount_kv().await?;
        cluster.wait_writable(0, WAIT_TIMEOUT).await?;
        times.push(begun.elapsed());
    }
    report_durations("time/start", "three files to three voters that serve", times, 3.0, None, report)
}

/// Measures writes, reads and failovers of one client while the network between the nodes is slow.
async fn round_trips(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).with_net().ready()).await?;
    // A new leader needs more round trips to find the end of a follower's log if the log is long.
    fill(&cluster, cluster.leader().await?, 0..10_000).await?;
    for round_trip_ms in [1, 50, 200] {
        cluster.net().delay(&[0, 1, 2], Duration::from_millis(round_trip_ms));
        let mut times_ms: [Vec<f64>; 4] = Default::default();
        for kill in 0..if args.quick { 3 } else { 9 } {
            let leader = cluster.leader().await?;
            let (standby, data) = (cluster.at(cluster.others(leader)[kill % 2]), json!({ "number": kill }));
            standby.put("round-trip", &data).await?;
            times_ms[0].push(took_ms(cluster.at(leader).put("round-trip", &data)).await?);
            times_ms[1].push(took_ms(standby.put("round-trip", &data)).await?);
            times_ms[2].push(took_ms(standby.get("round-trip")).await?);
            cluster.at(leader).kill();
            times_ms[3]
                .push(took_ms(cluster.wait_writable(cluster.others(leader)[kill % 2], WAIT_TIMEOUT)).await?);
            Box::pin(cluster.start_and_unseal(leader)).await?;
            cluster.at(leader).get("round-trip").await?;
        }
        let worst = times_ms[3].iter().copied().fold(0.0, f64::max);
        let [write, forwarded, read, failover] = times_ms.map(median);
        report.result(
            &format!("time/round-trips/{round_trip_ms}ms"),
            &format!(
                "write {write:.0} ms, through a standby {forwarded:.0} ms; read on a standby {read:.0} ms; failover \
                 {failover:.0} ms, at most {worst:.0} ms"
            ),
            &json!({
                "write_ms": write, "forwarded_write_ms": forwarded, "standby_read_ms": read,
                "failover_ms": failover, "worst_failover_ms": worst,
            }),
            &[],
        )?;
    }
    Ok(())
}

/// Returns the duration of a request in milliseconds.
async fn took_ms<T>(request: impl Future<Output = keystead_drill::Result<T>>) -> Result<f64> {
    let begun = Instant::now();
    request.await?;
    Ok(begun.elapsed().as_secs_f64() * 1_000.0)
}

/// Kills leaders under load. Every acknowledged write must exist on all nodes.
async fn failover(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 8, Duration::ZERO);
    let mut times = Vec::new();
    for kill in 0..if args.quick { 5 } else { 50 } {
        let leader = cluster.leader().await?;
        let survivor = cluster.others(leader)[kill % 2];
        // Let the load reach this leader first.
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.at(leader).kill();
        let begun = Instant::now();
        cluster.at(survivor).put("drill/kill", &json!({ "number": kill })).await?;
        times.push(begun.elapsed());
        Box::pin(cluster.start_and_unseal(leader)).await?;
    }
    let history = load.stop().await;
    Box::pin(history.check(&cluster, &[0, 1, 2])).await?;
    let kept = history.count(WriteOutcome::Acknowledged);
    report.note(&format!("{kept} writes were acknowledged meanwhile, all found on every node"))?;
    report_durations(
        "time/failover",
        "kill -9 of the leader to the next write",
        times,
        1.0,
        Some(2.0),
        report,
    )
}

/// Lets leaders step down under load. No request may fail.
/// Measures the longest time without a response for a client that writes through a standby.
async fn transfer(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 8, Duration::ZERO);
    let mut times = Vec::new();
    for number in 0..if args.quick { 5 } else { 20 } {
        let leader = cluster.leader().await?;
        let standby = cluster.others(leader)[number % 2];
        let probe = Load::start(&[cluster.at(standby).client()], 1, Duration::ZERO);
        let silences = longest_silence(&probe, async {
            cluster.at(leader).call("PUT", "sys/step-down", None).await?.ok()
        });
        times.push(silences.await?);
        let seen = probe.stop().await;
        if seen.count(WriteOutcome::Refused) + seen.count(WriteOutcome::Unknown) > 0 {
            return Err(format!("a request failed during a transfer: {:?}", seen.refusals).into());
        }
    }
    let history = load.stop().await;
    let failed = history.count(WriteOutcome::Refused) + history.count(WriteOutcome::Unknown);
    let kept = history.count(WriteOutcome::Acknowledged);
    report.note(&format!("{kept} writes were acknowledged meanwhile, {failed} failed"))?;
    if failed > 0 {
        return Err(format!("{failed} requests failed: {:?}", history.refusals).into());
    }
    report_durations("time/transfer", "longest silence of a planned transfer", times, 0.1, Some(0.3), report)
}

/// Returns the longest time without an acknowledged write around `work`.
async fn longest_silence<T>(
    load: &Load,
    work: impl Future<Output = keystead_drill::Result<T>>,
) -> Result<Duration> {
    const BEFORE: Duration = Duration::from_millis(200);
    const AFTER: Duration = Duration::from_millis(500);
    let work = async {
        tokio::time::sleep(BEFORE).await;
        let done = work.await;
        tokio::time::sleep(AFTER).await;
        done
    };
    tokio::pin!(work);
    let (mut seen, mut since, mut longest) = (load.acknowledged(), Instant::now(), Duration::ZERO);
    loop {
        tokio::select! {
            done = &mut work => {
                done?;
                return Ok(longest.max(since.elapsed()));
            }
            () = tokio::time::sleep(Duration::from_millis(1)) => {}
        }
        longest = longest.max(since.elapsed());
        let now = load.acknowledged();
        if now != seen {
            (seen, since) = (now, Instant::now());
        }
    }
}

/// Kills all nodes and measures the time until a write succeeds.
async fn restart(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let secrets = args.secrets.unwrap_or(RESTART_SECRETS);
    fill(&cluster, cluster.leader().await?, 0..secrets).await?;
    let mut times = Vec::new();
    for _ in 0..if args.quick { 1 } else { 5 } {
        cluster.nodes().iter().for_each(Node::kill);
        let begun = Instant::now();
        for node in cluster.nodes() {
            node.spawn()?;
        }
        let [one, two, three] = [0, 1, 2].map(|at| cluster.at(at));
        tokio::try_join!(
            wait_and_unseal(&cluster, one),
            wait_and_unseal(&cluster, two),
            wait_and_unseal(&cluster, three)
        )?;
        cluster.wait_writable(0, WAIT_TIMEOUT).await?;
        times.push(begun.elapsed());
        for node in cluster.nodes() {
            node.wait_for_health(&[200, 429], WAIT_TIMEOUT).await?;
        }
    }
    let what = format!("all killed with {secrets} secrets, to the first write");
    report_durations("time/restart", &what, times, 2.0, None, report)
}

/// Runs full load for ten minutes. No election may happen.
async fn elections(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let leader = cluster.leader().await?;
    let length = Duration::from_secs(if args.quick { 30 } else { 600 });
    let before = elections_won(&cluster).await?;
    let target = Target {
        address: cluster.at(leader).api(),
        tls: client_tls(&cluster),
        pids: cluster.nodes().iter().map(|node| node.pid()).collect(),
    };
    let requests = requests::for_keys(Kind::Put, 0..10_000, &cluster.keys().root_token);
    let plan = Plan { requests, connections: 128, until: Until::Elapsed(length), settle: false };
    let seen = load::run(target, plan).await?;
    let won = elections_won(&cluster).await? - before;
    report.result(
        "time/elections",
        &format!(
            "{won} elections in {length:?} of {:.0} writes per second over 128 connections",
            seen.per_second
        ),
        &json!({ "time/elections": won, "seconds": length.as_secs(), "per_second": seen.per_second }),
        &[Goal::at_most("elections without cause", 0.0, won)],
    )
}

/// Returns the number of elections that the nodes won.
async fn elections_won(cluster: &Cluster) -> Result<f64> {
    let mut won = 0.0;
    for node in cluster.nodes() {
        let text = node.call("GET", "sys/metrics?format=prometheus", None).await?.ok()?.text();
        let counts = text.lines().filter_map(|line| line.strip_prefix("keystead_raft_elections_won"));
        won += counts.filter_map(|rest| rest.split_whitespace().last()?.parse::<f64>().ok()).sum::<f64>();
    }
    if won == 0.0 { Err("no node counts the elections that it won".into()) } else { Ok(won) }
}

/// Waits until the API of a node answers.
pub async fn wait_for_api(node: &Node) -> Result<()> {
    wait::until("the API to answer", WAIT_TIMEOUT, || async {
        node.check_running()?;
        node.client().with_timeout(Duration::from_secs(2)).call("GET", "sys/seal-status", None).await
    })
    .await?;
    Ok(())
}

/// Waits until the API of a node answers and then unseals the node.
pub async fn wait_and_unseal(cluster: &Cluster, node: &Node) -> Result<()> {
    wait_for_api(node).await?;
    match cluster.unseal(node).await {
        Ok(()) => {}
        Err(Error::Broken(_)) => {
            node.wait_for_health(&[200, 429], WAIT_TIMEOUT).await?;
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Reports durations, with the goals that their median and maximum are at most these seconds.
pub fn report_durations(
    name: &str,
    what: &str,
    mut times: Vec<Duration>,
    median_s: f64,
    worst_s: Option<f64>,
    report: &mut Report,
) -> Result<()> {
    times.sort_unstable();
    let seconds: Vec<f64> = times.iter().map(Duration::as_secs_f64).collect();
    let (Some(worst), Some(median)) = (seconds.last(), seconds.get(seconds.len() / 2)) else {
        return Err(format!("{name} was not measured").into());
    };
    let mut goals = vec![Goal::at_most("median, s", median_s, *median)];
    goals.extend(worst_s.map(|bound| Goal::at_most("worst, s", bound, *worst)));
    report.result(
        name,
        &format!("{what}: median {median:.2} s, worst {worst:.2} s of {}", seconds.len()),
        &json!({ "seconds": seconds }),
        &goals,
    )
}
