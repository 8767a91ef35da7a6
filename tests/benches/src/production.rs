//! Measures a production setup: three nodes with an audit file, and an AppRole token with a policy.
//!
//! Clusters that are compared get the same requests, in turns, so that other load affects both.

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use keystead_drill::{Builder, Cluster};
use serde_json::{Value, json};

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    load::{self, Measurement, Plan, Target, Until},
    rates::{client_tls, fill},
    report::{Goal, Report, median},
    requests::{self, Kind, Request},
    transit::{INPUT, failover_s, post},
    usage,
    vault::{start_vault, start_vault_from},
};

/// Number of small secrets.
const KEYS: usize = 5_000;
/// Number of large secrets, and the length of each.
const LARGE: (usize, usize) = (64, 100_000);
/// Number of additional mounts in `production/mounts`.
const MOUNTS: usize = 1_000;
/// Number of measurements of each cluster. The median counts.
const TURNS: u32 = 3;
const POLICY: &str = r#"
path "secret/data/bench/*" { capabilities = ["create", "read", "update"] }
path "secret/metadata/bench/*" { capabilities = ["list"] }
path "transit/encrypt/app" { capabilities = ["update"] }
"#;

/// What the clients of one measurement do.
#[derive(Clone, Copy)]
pub enum Work {
    /// 128 clients read or write secrets of 300 bytes.
    Small(Kind),
    /// 16 clients read or write secrets of 100 kB.
    Large(Kind),
    /// 128 clients encrypt 32 bytes.
    Encrypt,
    /// One client lists a page of 100 names.
    List,
}

/// A cluster with an audit file, a transit key, and the token of an application.
pub struct Setup {
    /// The three nodes.
    pub cluster: Cluster,
    token: String,
    audit_file: PathBuf,
}

impl Setup {
    /// Configures a cluster of Keystead or Vault, and logs in.
    pub async fn new(cluster: Cluster) -> Result<Self> {
        let audit_file = cluster.directory().join("audit.log");
        for (path, body) in [
            ("sys/audit/file", json!({ "type": "file", "options": { "file_path": audit_file } })),
            ("sys/mounts/transit", json!({ "type": "transit" })),
            ("transit/keys/app", json!({})),
            ("sys/policies/acl/app", json!({ "policy": POLICY })),
            ("sys/auth/approle", json!({ "type": "approle" })),
            ("auth/approle/role/app", json!({ "token_policies": "app", "token_ttl": "24h" })),
            ("auth/approle/role/app/role-id", json!({ "role_id": "app" })),
        ] {
            post(&cluster, path, body).await?;
        }
        let leader = cluster.at(cluster.leader().await?);
        let issued = leader.call("POST", "auth/approle/role/app/secret-id", None).await?.ok()?.data();
        let login = json!({ "role_id": "app", "secret_id": issued["secret_id"] });
        let login = leader.call("POST", "auth/approle/login", Some(&login)).await?.ok()?.json();
        let token = login["auth"]["client_token"].as_str().ok_or("the login returned no token")?.to_owned();
        Ok(Self { cluster, token, audit_file })
    }

    /// Sends each request of `work` once, for example to create the secrets.
    pub async fn run_once(&self, work: Work) -> Result<()> {
        let (requests, connections) = self.requests(work);
        let address = self.cluster.at(self.cluster.leader().await?).api();
        let target = Target { address, tls: client_tls(&self.cluster), pids: Vec::new() };
        load::run(target, Plan { requests, connections, until: Until::Done, settle: false }).await.map(drop)
    }

    /// Measures `work` on the leader. Fails if it was not audited.
    pub async fn measure(&self, work: Work, window: Duration) -> Result<Measurement> {
        let (requests, connections) = self.requests(work);
        let writes = matches!(work, Work::Small(Kind::Put) | Work::Large(Kind::Put));
        let seen = measure_leader(&self.cluster, requests, connections, writes, window).await?;
        let audit = File::options().write(true).open(&self.audit_file)?;
        if audit.metadata()?.len() == 0 {
            return Err("the audit file has no entries".into());
        }
        // Otherwise the kernel would write these entries to the disk in the turn of another cluster.
        audit.set_len(0)?;
        Ok(seen)
    }

    /// Returns the requests of `work`, and its number of connections.
    fn requests(&self, work: Work) -> (Arc<Vec<Request>>, usize) {
        let same = |count, method, path, body: &str, expected| {
            let request = |_| Request::new(method, path, Some(&self.token), body, expected);
            (Arc::new((0..count).map(request).collect()), count)
        };
        match work {
            Work::Small(kind) => (requests::for_keys(kind, 0..KEYS, &self.token), 128),
            Work::Large(kind) => {
                let request = |key| requests::for_key(kind, KEYS + key, LARGE.1, &self.token);
                (Arc::new((0..LARGE.0).map(request).collect()), 16)
            }
            Work::Encrypt => {
                let body = json!({ "plaintext": INPUT.1 }).to_string();
                same(128, "POST", "transit/encrypt/app", &body, "vault:v1:")
            }
            Work::List => same(1, "GET", "secret/metadata/bench?list=true&limit=100&after=5", "", "[\"50\","),
        }
    }
}

/// Runs the selected benchmarks. `vault` is the executable of HashiCorp Vault.
pub async fn all(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    if args.wants("production/rates") {
        Box::pin(rates(args, vault, report)).await?;
    }
    if args.wants("production/mounts") {
        Box::pin(mounts(args, report)).await?;
    }
    if args.wants("production/list") {
        Box::pin(list(args, report)).await?;
    }
    if args.wants("production/failover") {
        Box::pin(failover(args, vault, report)).await?;
    }
    Ok(())
}

async fn rates(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    let setups = [keystead(args).await?, Setup::new(Box::pin(start_vault(vault)).await?).await?];
    memory("empty", &setups, Some(64.0), report).await?;
    for setup in &setups {
        setup.run_once(Work::Small(Kind::Put)).await?;
    }
    rate("get", Work::Small(Kind::Get), 10.0, &setups, args, report).await?;
    rate("encrypt", Work::Encrypt, 10.0, &setups, args, report).await?;
    rate("put", Work::Small(Kind::Put), 7.0, &setups, args, report).await?;
    memory("after", &setups, None, report).await?;
    for setup in &setups {
        setup.run_once(Work::Large(Kind::Put)).await?;
    }
    rate("get-100kB", Work::Large(Kind::Get), 3.0, &setups, args, report).await?;
    rate("put-100kB", Work::Large(Kind::Put), 3.0, &setups, args, report).await?;
    memory("after-100kB", &setups, None, report).await
}

/// Compares the rates of Keystead and Vault. `goal` is a multiple of Vault's rate.
async fn rate(
    name: &str,
    work: Work,
    goal: f64,
    setups: &[Setup; 2],
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    let turns = in_turns(setups, work, args).await?;
    let [own, vault] = medians(&turns, |seen| seen.per_second);
    let [own_us, vault_us] = medians(&turns, cpu_us);
    let others = medians(&turns, |seen| seen.others * 100.0).into_iter().fold(0.0, f64::max);
    report.result(
        &format!("production/rates/{name}"),
        &format!(
            "per second: Keystead {own:.0}, Vault {vault:.0}; CPU us per request: {own_us:.0} and {vault_us:.0}; \
             other load {others:.0} %"
        ),
        &json!({ "keystead": own, "vault": vault, "cpu_us": [own_us, vault_us], "other_load_percent": others }),
        &[Goal::at_least("times Vault's rate", goal, own / vault)],
    )
}

/// Reports the memory of both leaders, also without mapped files, such as Vault's database.
async fn memory(name: &str, setups: &[Setup; 2], goal: Option<f64>, report: &mut Report) -> Result<()> {
    let mut mib = [[0; 2]; 2];
    for (Setup { cluster, .. }, mib) in setups.iter().zip(&mut mib) {
        let usage = usage::of_process(cluster.at(cluster.leader().await?).pid())?;
        *mib = [usage.resident_kib, usage.anonymous_kib].map(|kib| kib.div_ceil(1024));
    }
    let [[own, own_anonymous], [vault, vault_anonymous]] = mib;
    report.result(
        &format!("production/rates/memory-{name}"),
        &format!(
            "MiB resident on the leader: Keystead {own}, Vault {vault}; without mapped files: {own_anonymous} and \
             {vault_anonymous}"
        ),
        &json!({ "keystead": own, "vault": vault, "anonymous": [own_anonymous, vault_anonymous] }),
        goal.map(|goal| Goal::at_most("resident memory, MiB", goal, own as f64)).as_slice(),
    )
}

/// Compares two clusters of Keystead, of which one has many more mounts.
async fn mounts(args: &Args, report: &mut Report) -> Result<()> {
    let setups = [keystead(args).await?, keystead(args).await?];
    for number in 0..MOUNTS {
        // These paths are sorted before those that the requests use.
        let (table, kind) = if number % 4 == 0 { ("auth", "approle") } else { ("mounts", "kv-v2") };
        post(&setups[1].cluster, &format!("sys/{table}/app-{number}"), json!({ "type": kind })).await?;
    }
    for setup in &setups {
        setup.run_once(Work::Small(Kind::Put)).await?;
    }
    for kind in [Kind::Get, Kind::Put] {
        let [few, many] = medians(&in_turns(&setups, Work::Small(kind), args).await?, cpu_us);
        report.result(
            &format!("production/mounts/{}", kind.name()),
            &format!("CPU us per request: {few:.1}, and {many:.1} with {MOUNTS} more mounts"),
            &json!({ "few": few, "many": many }),
            &[Goal::at_most("times the cost with few mounts", 1.1, many / few)],
        )?;
    }
    Ok(())
}

/// Measures a page of a list in a small and a large folder. Vault's KV engine has no pages.
async fn list(args: &Args, report: &mut Report) -> Result<()> {
    let setup = keystead(args).await?;
    for keys in [0..1_000, 1_000..args.secrets.unwrap_or(100_000).max(1_000)] {
        let names = keys.end;
        fill(&setup.cluster, setup.cluster.leader().await?, keys).await?;
        let ms = setup.measure(Work::List, args.window / 2).await?.p50.as_secs_f64() * 1e3;
        let text = format!("{ms:.1} ms for a page of 100 names");
        report.result(&format!("production/list/{names}"), &text, &Value::from(ms), &[])?;
    }
    Ok(())
}

/// Measures failovers of new clusters. They have no audit file, because their nodes would share it.
async fn failover(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    let tuned = Builder::new(vault, 3)
        .configure(|_, config| config.storage_lines.push("performance_multiplier = 1".into()));
    let (default, tuned) = tokio::try_join!(Box::pin(start_vault(vault)), Box::pin(start_vault_from(tuned)))?;
    let own = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    for (name, cluster) in [("keystead", own), ("vault-multiplier-1", tuned), ("vault-default", default)] {
        let seconds = failover_s(&cluster).await?;
        let text = format!("{seconds:.2} s from kill -9 of the leader to the next write");
        report.result(&format!("production/failover/{name}"), &text, &Value::from(seconds), &[])?;
    }
    Ok(())
}

async fn keystead(args: &Args) -> Result<Setup> {
    Setup::new(Box::pin(Builder::new(&args.binary, 3).ready()).await?).await
}

async fn in_turns(setups: &[Setup; 2], work: Work, args: &Args) -> Result<[Vec<Measurement>; 2]> {
    let mut turns = [Vec::new(), Vec::new()];
    for _ in 0..TURNS {
        for (setup, turns) in setups.iter().zip(&mut turns) {
            turns.push(setup.measure(work, args.window / TURNS).await?);
        }
    }
    Ok(turns)
}

fn medians(turns: &[Vec<Measurement>; 2], figure: fn(&Measurement) -> f64) -> [f64; 2] {
    turns.each_ref().map(|turns| median(turns.iter().map(figure).collect()))
}

fn cpu_us(seen: &Measurement) -> f64 {
    seen.cpu_all().as_secs_f64() * 1e6
}
