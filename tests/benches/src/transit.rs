//! Measures the transit engine on three nodes: rates beside HashiCorp Vault and beside the bare
//! algorithms, and the effect of very many keys.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use aws_lc_rs::{aead, rand::SystemRandom, rsa, signature};
use keystead_drill::{Builder, Cluster};
use serde_json::{Value, json};

use crate::{
    Result,
    args::Args,
    load::{self, Plan, Target, Until},
    rates::client_tls,
    report::{Goal, Report, median},
    requests::Request,
    usage,
    vault::start_vault,
};

/// The plaintext or message of every operation: 32 bytes, the size of a data key, and their base64.
pub const INPUT: ([u8; 32], &str) = ([0; 32], "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=");
const CONNECTIONS: usize = 64;
/// Number of measurements of each cluster, and of failovers.
const TURNS: u32 = 3;
/// Default number of keys in `transit/keys`.
const MANY_KEYS: usize = 100_000;
/// A little more than the interval at which the leader looks for due rotations.
const IDLE: Duration = Duration::from_secs(6);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// One measured operation. All its requests use the same key.
#[derive(Clone, Copy)]
struct Scenario {
    name: &'static str,
    /// Type and name of the key.
    key: &'static str,
    standby: bool,
    /// Number of operations in a request.
    batch: usize,
    /// The multiple of Vault's rate that Keystead should reach.
    goal: Option<f64>,
}

const AES: &str = "aes256-gcm96";
const ON_LEADER: Scenario = Scenario { name: "", key: AES, standby: false, batch: 1, goal: None };
const SCENARIOS: [Scenario; 6] = [
    Scenario { name: "transit/encrypt/leader", goal: Some(4.0), ..ON_LEADER },
    Scenario { name: "transit/encrypt/standby", standby: true, goal: Some(4.0), ..ON_LEADER },
    Scenario { name: "transit/encrypt/batch", batch: 100, ..ON_LEADER },
    Scenario { name: "transit/sign/ed25519", key: "ed25519", ..ON_LEADER },
    Scenario { name: "transit/sign/ecdsa-p256", key: "ecdsa-p256", ..ON_LEADER },
    Scenario { name: "transit/sign/rsa-2048", key: "rsa-2048", ..ON_LEADER },
];

/// Runs the selected benchmarks of the transit engine.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    let scenarios: Vec<_> = SCENARIOS.into_iter().filter(|scenario| args.wants_long(scenario.name)).collect();
    if !scenarios.is_empty() {
        Box::pin(rates(&scenarios, args, report)).await?;
    }
    if args.wants_long("transit/keys") {
        Box::pin(many_keys(args, report)).await?;
    }
    Ok(())
}

/// Measures Keystead and Vault in turns, so that other load affects both.
async fn rates(scenarios: &[Scenario], args: &Args, report: &mut Report) -> Result<()> {
    let mut clusters = vec![Box::pin(Builder::new(&args.binary, 3).ready()).await?];
    if let Some(vault) = &args.vault {
        clusters.push(Box::pin(start_vault(vault)).await?);
    }
    for cluster in &clusters {
        post(cluster, "sys/mounts/transit", json!({ "type": "transit" })).await?;
    }
    for scenario in scenarios {
        let mut rates = [Vec::new(), Vec::new()];
        for _ in 0..TURNS {
            for (cluster, rates) in clusters.iter().zip(&mut rates) {
                rates.push(rate(cluster, scenario, args.window / TURNS).await?);
            }
        }
        let ([own, vault], bare) = (rates.map(median), bare_rate(scenario.key, args.window / 10)?);
        let beside = args.vault.as_ref().map(|_| format!(", Vault {vault:.0}")).unwrap_or_default();
        let goal = scenario.goal.filter(|_| args.vault.is_some());
        report.result(
            scenario.name,
            &format!(
                "operations per second: Keystead {own:.0}{beside}, the bare algorithm on one core {bare:.0}"
            ),
            &json!({ "keystead": own, "vault": vault, "bare": bare }),
            goal.map(|goal| Goal::at_least("times Vault's rate", goal, own / vault)).as_slice(),
        )?;
    }
    Ok(())
}

/// Returns the operations per second of a cluster.
async fn rate(cluster: &Cluster, scenario: &Scenario, window: Duration) -> Result<f64> {
    let Scenario { key, standby, batch, .. } = *scenario;
    post(cluster, &format!("transit/keys/{key}"), json!({ "type": key })).await?;
    let (operation, field) = if key == AES { ("encrypt", "plaintext") } else { ("sign", "input") };
    let item = json!({ field: INPUT.1 });
    let body = if batch == 1 { item } else { json!({ "batch_input": vec![item; batch] }) };
    let paths = (0..CONNECTIONS).map(|_| format!("transit/{operation}/{key}"));
    let leader = cluster.leader().await?;
    let at = if standby { cluster.others(leader)[0] } else { leader };
    Ok(send(cluster, at, paths, &body, "vault:v1:", Until::Elapsed(window)).await? * batch as f64)
}

/// Returns the operations per second of aws-lc-rs on one thread.
fn bare_rate(key_type: &str, window: Duration) -> Result<f64> {
    let (random, input) = (SystemRandom::new(), INPUT.0);
    match key_type {
        AES => {
            let key = aead::RandomizedNonceKey::new(&aead::AES_256_GCM, &[7; 32])?;
            repeat(window, || key.seal_in_place_separate_tag(aead::Aad::empty(), &mut { input }))
        }
        "ed25519" => {
            let key = signature::Ed25519KeyPair::generate()?;
            repeat(window, || key.try_sign(&input))
        }
        "ecdsa-p256" => {
            let key = signature::EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_ASN1_SIGNING)?;
            repeat(window, || key.sign(&random, &input))
        }
        "rsa-2048" => {
            let key = rsa::KeyPair::generate(rsa::KeySize::Rsa2048)?;
            repeat(window, || key.sign(&signature::RSA_PSS_SHA256, &random, &input, &mut [0; 256]))
        }
        other => Err(format!("no bare algorithm for {other}").into()),
    }
}

/// Repeats an operation for the duration of `window`, and returns its rate per second.
fn repeat<T, E: Into<crate::Error>>(
    window: Duration,
    operation: impl Fn() -> std::result::Result<T, E>,
) -> Result<f64> {
    // Reading the clock takes a noticeable part of the time of an encryption.
    const STEP: u32 = 100;
    let (begun, mut count) = (Instant::now(), 0);
    while begun.elapsed() < window {
        for _ in 0..STEP {
            std::hint::black_box(operation().map_err(Into::into)?);
        }
        count += STEP;
    }
    Ok(f64::from(count) / begun.elapsed().as_secs_f64())
}

/// Creates very many keys with automatic rotation, and uses each on every node. Then measures
/// memory, the processor time of the idle leader, and failovers.
async fn many_keys(args: &Args, report: &mut Report) -> Result<()> {
    let count = args.secrets.unwrap_or(MANY_KEYS);
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    post(&cluster, "sys/mounts/transit", json!({ "type": "transit" })).await?;
    let paths = |operation: &'static str| (0..count).map(move |n| format!("transit/{operation}/key-{n}"));
    let (leader, options) = (cluster.leader().await?, json!({ "auto_rotate_period": "720h" }));
    let created = send(&cluster, leader, paths("keys"), &options, "latest_version", Until::Done).await?;
    let (mut used, mut resident_kib) = (Vec::new(), 0);
    for at in 0..3 {
        let body = json!({ "plaintext": INPUT.1 });
        used.push(send(&cluster, at, paths("encrypt"), &body, "vault:v1:", Until::Done).await?);
        resident_kib = resident_kib.max(usage::of_process(cluster.at(at).pid())?.resident_kib);
    }
    let before = usage::of_process(cluster.at(leader).pid())?.cpu;
    tokio::time::sleep(IDLE).await;
    let idle = (usage::of_process(cluster.at(leader).pid())?.cpu - before).div_duration_f64(IDLE) * 100.0;
    let (used, resident_mib, failover_s) =
        (median(used), resident_kib as f64 / 1024.0, failover_s(&cluster).await?);
    report.result(
        "transit/keys",
        &format!(
            "{count} keys: {created:.0} created and {used:.0} first encryptions per second; {resident_mib:.0} MiB resident; \
             the idle leader uses {idle:.1} % of a core; kill -9 of the leader to the next write {failover_s:.2} s"
        ),
        &json!({ "keys": count, "created_per_second": created, "used_per_second": used,
            "resident_mib": resident_mib, "idle_percent": idle, "failover_s": failover_s }),
        &[
            Goal::at_most("resident memory of a node, MiB", 256.0, resident_mib),
            Goal::at_most("processor time of the idle leader, %", 5.0, idle),
            Goal::at_most("kill -9 of the leader to the next write, s", 1.0, failover_s),
        ],
    )
}

/// Kills the leader several times, and returns the median of the seconds until the next write.
pub async fn failover_s(cluster: &Cluster) -> Result<f64> {
    let mut failovers = Vec::new();
    for _ in 0..TURNS {
        let leader = cluster.leader().await?;
        let survivor = cluster.others(leader)[0];
        cluster.at(leader).kill();
        let begun = Instant::now();
        cluster.wait_writable(survivor, WAIT_TIMEOUT).await?;
        failovers.push(begun.elapsed().as_secs_f64());
        Box::pin(cluster.start_and_unseal(leader)).await?;
        cluster.wait_writable(leader, WAIT_TIMEOUT).await?;
    }
    Ok(median(failovers))
}

/// Posts `body` to each path on one node, and returns the responses per second.
pub async fn send(
    cluster: &Cluster,
    at: usize,
    paths: impl Iterator<Item = String>,
    body: &Value,
    expected: &str,
    until: Until,
) -> Result<f64> {
    let (token, body) = (Some(cluster.keys().root_token.as_str()), body.to_string());
    let requests = Arc::new(paths.map(|path| Request::new("POST", &path, token, &body, expected)).collect());
    let target = Target { address: cluster.at(at).api(), tls: client_tls(cluster), pids: Vec::new() };
    Ok(load::run(target, Plan { requests, connections: CONNECTIONS, until, settle: false }).await?.per_second)
}

/// Posts `body` to the leader.
pub async fn post(cluster: &Cluster, path: &str, body: Value) -> Result<()> {
    cluster.at(cluster.leader().await?).call("POST", path, Some(&body)).await?.ok()?;
    Ok(())
}
