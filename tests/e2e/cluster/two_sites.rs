//! Follows `deploy_ha/SITES.md` under load, with two sites that are 100 ms apart.
//!
//! `two_sites.py` creates their network. `--nocapture` shows the measured times.

use std::{
    env, fs,
    net::IpAddr,
    process::Command,
    time::{Duration, Instant, SystemTime},
};

use keystead_chaos::{
    Builder, Cluster, Load, Node,
    linearizability::{Trial, Workload},
    load::{History, WriteOutcome},
    sites::{self, EAST, WEST, site_of},
    skip, wait,
};
use serde_json::json;

use crate::common::{
    BINARY,
    auto_unseal::{SealKeyFiles, has_warning, wait_for_seal_status},
    is_installed, three_nodes,
};

const GUIDE: &str = include_str!("../../../deploy_ha/SITES.md");
const NETWORK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/cluster/two_sites.py");
const INSIDE: &str = "KEYSTEAD_TESTS_TWO_SITES";
const CUT: &str = "/run/cut";
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "tests/run --all: six nodes in network namespaces"]
async fn the_guide_leads_through_the_loss_of_a_site() {
    if env::var_os(INSIDE).is_none() {
        return repeat_in_namespace();
    }
    let seals = SealKeyFiles::new();
    let operator = Box::pin(Operator::set_up(&seals)).await;
    let cluster = &operator.cluster;

    let load = start_load(cluster, &[0, 1, 2, 3, 4, 5]);
    load.wait_for_writes(150).await.unwrap();
    // The active site continues for a moment, so some writes are really lost.
    fs::write(CUT, "").unwrap();
    let cut = SystemTime::now();
    cluster.at(0).put("only-east", &json!({ "n": 1 })).await.unwrap();
    cluster.kill_together(&EAST).unwrap();
    fs::rename(seals.path("east"), seals.path("away")).unwrap();
    let (lost, history) = (Instant::now(), load.history());
    let printed = operator.follow("Promote the standby site").await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let took = lost.elapsed();
    load.wait_for_writes(20).await.unwrap();
    let outage = longest_pause(&load.stop().await);
    let reported = printed.split_once("was written at ").unwrap().1.split_once(". ").unwrap().0;
    let reported = SystemTime::from(chrono::DateTime::parse_from_rfc3339(reported).unwrap());
    let (earlier, later) = history.split(&(SystemTime::UNIX_EPOCH..reported - sites::CLOCK_TOLERANCE));
    let (kept, behind) =
        (earlier.count(WriteOutcome::Acknowledged), cut.duration_since(reported).unwrap_or_default());
    println!("loss: no writes for {outage:.1?}, three voters after {took:.1?}, {behind:.0?} behind");
    println!("{kept} earlier writes, {} later ones lost", later.lost(cluster, &WEST).await.unwrap());
    assert!(took < Duration::from_secs(60) && kept > 0);
    assert_eq!(earlier.lost(cluster, &WEST).await.unwrap(), 0);

    fs::remove_file(CUT).unwrap();
    fs::rename(seals.path("away"), seals.path("east")).unwrap();
    EAST.iter().for_each(|at| cluster.at(*at).spawn().unwrap());
    for at in EAST {
        wait_for_seal_status(cluster.at(at), "to stop", |status| has_warning(status, "was replaced by"))
            .await;
    }
    assert_eq!(cluster.servers().await.unwrap().len(), 3);
    assert!(operator.follow("Bring the old site back").await.contains("secret/data/only-east"));
    cluster.leader_among(&EAST, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(0).get("only-east").await.unwrap(), None);

    Box::pin(switch_under_load(&operator)).await;
}

async fn switch_under_load(operator: &Operator) {
    let cluster = &operator.cluster;
    sites::wait_until_ready(cluster.at(0)).await.unwrap();
    let workload = Workload { pause_at_most: Duration::from_millis(60), ..Workload::default() };
    let trial = Trial { workload, ..Trial::new(cluster, 1, Duration::from_secs(6), &[]) };
    let switch = async {
        let load = start_load(cluster, &[0, 1, 3, 4]);
        load.wait_for_writes(20).await.unwrap();
        let begun = Instant::now();
        operator.follow("Switch the sites").await;
        println!("the switch took {:.1?}", begun.elapsed());
        cluster.leader_among(&WEST, TIMEOUT).await.unwrap();
        load.wait_for_writes(20).await.unwrap();
        load.stop().await
    };
    let (recording, history) = tokio::join!(Box::pin(trial.run()), switch);
    let (checked, pause) = (trial.check(&recording.unwrap()).unwrap(), longest_pause(&history));
    println!("switch: no writes for {pause:.1?}, {} refused; {checked}", history.refusals.len());
    assert!(pause < Duration::from_secs(3));
    Box::pin(history.check(cluster, &WEST)).await.unwrap();
}

fn start_load(cluster: &Cluster, nodes: &[usize]) -> Load {
    let clients: Vec<_> = nodes.iter().map(|at| cluster.at(*at).client()).collect();
    Load::start_with_failover(&clients, nodes.len(), Duration::from_millis(25))
}

/// Returns the longest time between two acknowledged writes.
fn longest_pause(history: &History) -> Duration {
    let acknowledged = history.samples.iter().filter(|sample| sample.outcome == WriteOutcome::Acknowledged);
    let ends: Vec<_> = acknowledged.map(|sample| sample.ended_at).collect();
    ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
}

/// Types the commands of the guide, one node after the other, and plays systemd.
struct Operator {
    cluster: Cluster,
    token: String,
}

impl Operator {
    /// Starts both sites. The vault has a seal in each.
    async fn set_up(seals: &SealKeyFiles) -> Self {
        let cluster = sites::with_sites(Builder::new(BINARY, 6)).prepare().await.unwrap();
        for (at, node) in cluster.nodes().iter().enumerate() {
            let address = IpAddr::from([10, 78, if EAST.contains(&at) { 1 } else { 2 }, 1]);
            node.configure(|config| {
                for port in [&mut config.api, &mut config.cluster, &mut config.cluster_advertised] {
                    port.set_ip(address);
                }
                config.tls = Some(cluster.pki().issue_for(&config.node_id, address).unwrap());
                config.binary = Some(format!("/run/keystead-{}", site_of(at)).into());
                config.lines.extend(seals.stanzas(&["east", "west"]));
            });
        }
        let all: Vec<_> = cluster.nodes().iter().map(|node| (node.api(), cluster.pki().ca_file())).collect();
        cluster.nodes().iter().for_each(|node| node.configure(|config| config.retry_join.clone_from(&all)));
        for at in EAST {
            cluster.at(at).start().await.unwrap();
        }
        let post =
            async |path, body| cluster.at(0).call("POST", path, Some(&body)).await.unwrap().ok().unwrap();
        let keys = post("sys/init", json!({ "recovery_shares": 1, "recovery_threshold": 1 })).await.json();
        let token = keys["root_token"].as_str().unwrap().to_owned();
        cluster.nodes().iter().for_each(|node| node.set_token(&token));
        cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
        cluster.mount_kv().await.unwrap();
        post("sys/audit/file", json!({ "type": "file", "options": { "file_path": "audit.log" } })).await;
        wait::until("the nodes to report their site", TIMEOUT, || async {
            let servers = cluster.servers().await.map_err(|error| error.to_string())?;
            if servers.iter().all(|server| server["site"] == "east") {
                Ok(())
            } else {
                Err(format!("{servers:?}"))
            }
        })
        .await
        .unwrap();
        let operator = Self { cluster, token };
        operator.follow("Two sites").await;
        sites::wait_until_ready(operator.cluster.at(0)).await.unwrap();
        operator
    }

    /// Runs the commands of a section where their comments say. Returns all output.
    async fn follow(&self, section: &str) -> String {
        let text = GUIDE.split("\n## ").find(|text| text.starts_with(section)).unwrap();
        let (mut printed, mut newest) = (String::new(), None);
        for line in text.lines().filter_map(|line| line.strip_prefix("$ ")) {
            let (command, comment) = line.split_once(" # on ").unwrap();
            let (place, until) = comment.split_once(", until ").unwrap_or((comment, ""));
            let begun = Instant::now();
            for at in nodes_at(place, newest.map(|(_, at)| at)) {
                let run = || self.run(at, command.trim());
                let output = match until {
                    "" => run().await.unwrap(),
                    _ => wait::until(until, TIMEOUT, run).await.unwrap(),
                };
                if until.ends_with("are healthy") {
                    sites::wait_until_ready(self.cluster.at(at)).await.unwrap();
                }
                newest = newest.max(last_entry(&output).map(|entry| (entry, at)));
                printed += &output;
            }
            println!("{:>8.1?} {line}", begun.elapsed());
        }
        printed
    }

    async fn run(&self, at: usize, command: &str) -> Result<String, String> {
        let node = self.cluster.at(at);
        match command {
            "systemctl start keystead" => node.start().await.unwrap(),
            "systemctl stop keystead" => assert!(node.stop().await.unwrap().success()),
            _ => return self.shell(node, site_of(at), command).await,
        }
        Ok(String::new())
    }

    async fn shell(&self, node: &Node, site: &str, command: &str) -> Result<String, String> {
        let command = command
            .trim_start_matches("runuser -u keystead -- ")
            .replace("keystead ", &format!("/run/keystead-{site} "))
            .replace("/etc/keystead/config.hcl", node.config_file().to_str().unwrap())
            .replace("/var/lib/keystead", node.data_dir().to_str().unwrap())
            .replace("since 2026", "since 2000");
        let output = tokio::process::Command::new("sh")
            .args(["-c", &format!("echo yes | {command} 2>&1")])
            .env("HOME", self.cluster.directory())
            .env("VAULT_ADDR", node.url())
            .env("VAULT_CACERT", self.cluster.pki().ca_file())
            .env("VAULT_TOKEN", &self.token)
            .output();
        let output = output.await.unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() { Ok(printed) } else { Err(format!("{command}: {printed}")) }
    }
}

/// Returns the nodes that a comment of the guide names.
fn nodes_at(place: &str, newest: Option<usize>) -> Vec<usize> {
    let site = if place.ends_with("east") { EAST } else { WEST };
    match place.split(" of ").next().unwrap() {
        "one node" => vec![site[0]],
        "each node" => site.to_vec(),
        "the newest node" => vec![newest.unwrap()],
        "the other nodes" => site.into_iter().filter(|at| Some(*at) != newest).collect(),
        other => panic!("unknown place: {other}"),
    }
}

/// Returns the term and the index in the output of `recover`.
fn last_entry(output: &str) -> Option<(u64, u64)> {
    let entry = output.lines().find_map(|line| line.strip_prefix("Last Log Entry"))?;
    let (index, term) = entry.trim().strip_prefix("index ")?.split_once(", term ")?;
    term.parse().ok().zip(index.parse().ok())
}

/// Runs the current test again, beside the namespaces of the sites.
fn repeat_in_namespace() {
    let programs = [("unshare", "util-linux"), ("ip", "iproute2"), ("python3", "python3"), ("jq", "jq")];
    if !programs.iter().all(|(program, package)| is_installed(program, package)) {
        return;
    }
    // Under `cargo test`, this waits until no other cluster runs.
    drop(three_nodes());
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        // The sites must not use a proxy of this machine.
        command.env_clear().envs(env::vars().filter(|(name, _)| !name.to_lowercase().ends_with("_proxy")));
        command
            .args(["python3", NETWORK])
            .env(INSIDE, "1")
            .env("KEYSTEAD", env::var("KEYSTEAD_BIN").unwrap_or(BINARY.into()));
        command
    };
    if !unshare().arg("true").status().unwrap().success() {
        return skip("network namespaces with TUN devices cannot be created");
    }
    let test = std::thread::current().name().unwrap().to_owned();
    let arguments = ["--exact", "--include-ignored", "--nocapture", &test];
    let output = unshare().arg(env::current_exe().unwrap()).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(text.contains("ok. 1 passed"), "{text}");
    println!("{text}");
}
