//! Measures the cost of tokens, policies, logins and audit devices.

use std::{sync::Arc, time::Duration};

use keystead_drill::{Builder, Cluster};
use serde_json::{Value, json};

use crate::{
    Result,
    args::Args,
    load::{self, Measurement, Plan, Target, Until},
    rates::{client_tls, fill},
    report::{Goal, Report},
    requests::{self, Kind, Request},
};

/// Number of secrets.
const KEYS: usize = 10_000;
/// Number of policies.
const POLICIES: usize = 1_000;
/// Number of tokens in use.
const TOKENS: usize = 10_000;
/// Number of connections.
const CONNECTIONS: usize = 128;
/// Number of measurements of each variant.
const TURNS: u32 = 4;
/// Number of measurements with and without an audit device.
/// The difference is small, so the median of many pairs is used.
const AUDIT_PAIRS: u32 = 9;

/// Runs the selected benchmarks of tokens, policies, logins and audit devices.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    if args.wants("access/policies") || args.wants("access/tokens") {
        Box::pin(tokens(args, report)).await?;
    }
    if args.wants("access/login") {
        Box::pin(logins(args, report)).await?;
    }
    for kind in [Kind::Get, Kind::Put] {
        if args.wants(&format!("access/audit/{}", kind.name())) {
            Box::pin(audit(kind, args, report)).await?;
        }
    }
    Ok(())
}

/// Measures several kinds of requests alternately, so that other load affects all of them.
async fn in_turns(
    cluster: &Cluster,
    requests: &[Arc<Vec<Request>>],
    settle: bool,
    args: &Args,
) -> Result<Vec<Measurement>> {
    let mut seen = vec![Vec::new(); requests.len()];
    for _ in 0..TURNS {
        for (requests, seen) in requests.iter().zip(&mut seen) {
            seen.push(
                measure_leader(cluster, requests.clone(), CONNECTIONS, settle, args.window / TURNS).await?,
            );
        }
    }
    Ok(seen.iter().map(|turns| mean(turns)).collect())
}

/// Sends `requests` to the leader for the duration of `window`, and measures rate and resources.
/// With `settle`, background writes count, too.
pub async fn measure_leader(
    cluster: &Cluster,
    requests: Arc<Vec<Request>>,
    connections: usize,
    settle: bool,
    window: Duration,
) -> Result<Measurement> {
    let target = Target {
        address: cluster.at(cluster.leader().await?).api(),
        tls: client_tls(cluster),
        pids: cluster.nodes().iter().map(|node| node.pid()).collect(),
    };
    load::run(target, Plan { requests, connections, until: Until::Elapsed(window), settle }).await
}

fn mean(turns: &[Measurement]) -> Measurement {
    let count = turns.len().max(1);
    let time = |of: fn(&Measurement) -> Duration| turns.iter().map(of).sum::<Duration>() / count as u32;
    Measurement {
        per_second: turns.iter().map(|seen| seen.per_second).sum::<f64>() / count as f64,
        p50: time(|seen| seen.p50),
        p99: time(|seen| seen.p99),
        cpu: vec![time(Measurement::cpu_all)],
        written: vec![turns.iter().map(Measurement::written_all).sum::<f64>() / count as f64],
        ..Measurement::default()
    }
}

fn us(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

async fn call(cluster: &Cluster, method: &str, path: &str, body: &Value) -> Result<Value> {
    let leader = cluster.leader().await?;
    Ok(cluster.at(leader).call(method, path, Some(body)).await?.ok()?.json())
}

/// Compares reads with different tokens to reads with the root token.
/// The tokens have few or many policies, or are many.
async fn tokens(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 1).ready()).await?;
    fill(&cluster, 0, 0..KEYS).await?;
    let mut names = vec!["bench".to_owned()];
    let bench = r#"path "secret/data/bench/*" { capabilities = ["read"] }"#;
    call(&cluster, "PUT", "sys/policies/acl/bench", &json!({ "policy": bench })).await?;
    for n in 1..POLICIES {
        let text = format!(
            r#"path "secret/data/team-{n}/*" {{ capabilities = ["create", "read", "update"] }}
            path "secret/metadata/team-{n}/*" {{ capabilities = ["list"] }}
            path "secret/data/+/shared-{n}" {{ capabilities = ["read"] }}"#
        );
        call(&cluster, "PUT", &format!("sys/policies/acl/team-{n}"), &json!({ "policy": text })).await?;
        names.push(format!("team-{n}"));
    }
    let root = cluster.keys().root_token.clone();
    let made = |id: String, policies: &[String]| {
        let body = json!({ "id": id, "policies": policies, "ttl": "1h" }).to_string();
        Request::new("POST", "auth/token/create-orphan", Some(&root), &body, "\"auth\":")
    };
    let mut creations = vec![made("few".into(), &names[..3]), made("many".into(), &names)];
    creations.extend((0..TOKENS).map(|n| made(format!("token-{n}"), &names[..3])));
    let target = Target { address: cluster.at(0).api(), tls: client_tls(&cluster), pids: Vec::new() };
    let plan = Plan { requests: creations.into(), connections: 64, until: Until::Done, settle: false };
    load::run(target, plan).await?;

    let by = |token: &str| requests::for_keys(Kind::Get, 0..KEYS, token);
    let changing = (0..KEYS).flat_map(|key| {
        Arc::into_inner(requests::for_keys(Kind::Get, key..key + 1, &format!("token-{}", key % TOKENS)))
            .unwrap_or_default()
    });
    let all = [by(&root), by("few"), by("many"), Arc::new(changing.collect())];
    let seen = in_turns(&cluster, &all, false, args).await?;
    let [root, few, many, changing] = [0, 1, 2, 3].map(|at: usize| us(seen[at].cpu_all()));
    report.result(
        "access/policies",
        &format!(
            "a get costs {root:.1} us of processor time by the root token, {few:.1} by one with 3 of {POLICIES} policies, {many:.1} by one with all"
        ),
        &json!({ "root_us": root, "few_us": few, "many_us": many }),
        &[
            Goal::at_most("lookup and few policies, us", 20.0, few - root),
            Goal::at_most("lookup and all policies, us", 20.0, many - root),
        ],
    )?;
    report.result(
        "access/tokens",
        &format!(
            "a get costs {changing:.1} us of processor time by {TOKENS} tokens in turn, {few:.1} by one"
        ),
        &json!({ "one_us": few, "changing_us": changing }),
        &[Goal::at_most("more for one of many tokens, us", 20.0, changing - few)],
    )
}

/// Creates an AppRole role and a secret id. Returns the body of a login request.
pub async fn create_approle(cluster: &Cluster, role: &str, params: Value) -> Result<String> {
    let leader = cluster.leader().await?;
    let node = cluster.at(leader);
    if node.call("GET", "sys/auth/approle", None).await?.status >= 300 {
        call(cluster, "PUT", "sys/auth/approle", &json!({ "type": "approle" })).await?;
    }
    node.call("PUT", &format!("auth/approle/role/{role}"), Some(&params)).await?.ok()?;
    let id = node.call("GET", &format!("auth/approle/role/{role}/role-id"), None).await?.ok()?.data();
    let secret = call(cluster, "PUT", &format!("auth/approle/role/{role}/secret-id"), &json!({})).await?;
    Ok(json!({ "role_id": id["role_id"], "secret_id": secret["data"]["secret_id"] }).to_string())
}

/// Returns an AppRole login request with this body.
pub fn login_request(body: &str) -> Request {
    Request::new("PUT", "auth/approle/login", None, body, "\"client_token\":")
}

/// Compares logins with service and batch tokens to writes.
async fn logins(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    fill(&cluster, cluster.leader().await?, 0..KEYS).await?;
    let service =
        create_approle(&cluster, "service", json!({ "token_policies": "bench", "token_ttl": "1h" })).await?;
    let batch = json!({ "token_policies": "bench", "token_ttl": "1h", "token_type": "batch" });
    let batch = create_approle(&cluster, "batch", batch).await?;
    // One request for each connection.
    let logins = |body: &str| Arc::new((0..CONNECTIONS).map(|_| login_request(body)).collect());
    let puts = requests::for_keys(Kind::Put, 0..KEYS, &cluster.keys().root_token);
    let seen = in_turns(&cluster, &[puts, logins(&service), logins(&batch)], true, args).await?;
    let shown = |seen: &Measurement| {
        format!(
            "{:.0} a second, {:.0} us and {:.0} bytes written on all nodes",
            seen.per_second,
            us(seen.cpu_all()),
            seen.written_all()
        )
    };
    let values = |seen: &Measurement| json!({ "per_second": seen.per_second, "cpu_us": us(seen.cpu_all()), "written": seen.written_all() });
    report.result(
        "access/login",
        &format!(
            "service tokens {}; batch tokens {}; puts {}",
            shown(&seen[1]),
            shown(&seen[2]),
            shown(&seen[0])
        ),
        &json!({ "put": values(&seen[0]), "service": values(&seen[1]), "batch": values(&seen[2]) }),
        &[Goal::at_most("bytes written for a batch token", 100.0, seen[2].written_all())],
    )
}

/// Compares requests with and without a file audit device.
async fn audit(kind: Kind, args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    fill(&cluster, cluster.leader().await?, 0..KEYS).await?;
    let requests = requests::for_keys(kind, 0..KEYS, &cluster.keys().root_token);
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for turn in 0..2 * AUDIT_PAIRS {
        // Without, with, with, without: the first one finds an idle machine.
        let has_device = turn % 4 == 1 || turn % 4 == 2;
        let leader = cluster.at(cluster.leader().await?);
        if has_device {
            let device = json!({ "type": "file", "options": { "file_path": "audit.log" } });
            leader.call("PUT", "sys/audit/file", Some(&device)).await?.ok()?;
        }
        let seen =
            measure_leader(&cluster, requests.clone(), CONNECTIONS, kind == Kind::Put, args.window / TURNS)
                .await?;
        if has_device {
            leader.call("DELETE", "sys/audit/file", None).await?.ok()?;
            with.push(seen);
        } else {
            without.push(seen);
        }
    }
    let share = |(with, without): (&Measurement, &Measurement)| with.per_second / without.per_second * 100.0;
    let mut shares: Vec<f64> = with.iter().zip(&without).map(share).collect();
    shares.sort_by(f64::total_cmp);
    let share = shares[shares.len() / 2];
    let (with, without) = (mean(&with), mean(&without));
    let name = format!("access/audit/{}", kind.name());
    report.result(
        &name,
        &format!(
            "{:.0} a second with a file device, {:.0} without; {:.1} and {:.1} us of processor time on all nodes; p99 {:.1} and {:.1} ms",
            with.per_second,
            without.per_second,
            us(with.cpu_all()),
            us(without.cpu_all()),
            us(with.p99) / 1e3,
            us(without.p99) / 1e3,
        ),
        &json!({ "with": with.per_second, "without": without.per_second, "with_cpu_us": us(with.cpu_all()),
            "without_cpu_us": us(without.cpu_all()) }),
        &[Goal::at_least("throughput with a file device, %", 80.0, share)],
    )
}
