//! Measures reads and writes of KV v2 per second on one and three nodes, compared with both
//! baselines.

use std::{collections::HashMap, sync::Arc, time::Duration};

use keystead_drill::{Builder, Cluster};
use rustls::ClientConfig;

use crate::{
    Result,
    args::Args,
    baseline_appends,
    baseline_server::{BaselineServer, RecordedResponse},
    load::{self, Measurement, Plan, Target, Until},
    report::{Goal, Rate, Report},
    requests::{self, Kind},
};

/// Number of secrets.
const KEYS: usize = 10_000;
/// Numbers of connections.
const CONNECTIONS: [usize; 3] = [1, 16, 128];

/// One measurement.
struct Scenario {
    name: String,
    nodes: usize,
    standby: bool,
    kind: Kind,
    connections: usize,
}

fn scenarios(args: &Args) -> Vec<Scenario> {
    let mut all = Vec::new();
    for (size, nodes, place) in [("one", 1, "leader"), ("three", 3, "leader"), ("three", 3, "standby")] {
        for kind in [Kind::Get, Kind::Put] {
            for connections in CONNECTIONS {
                let name = format!("{size}/{place}/{}/{connections}", kind.name());
                all.push(Scenario { name, nodes, standby: place == "standby", kind, connections });
            }
        }
    }
    all.retain(|scenario| args.wants(&scenario.name));
    all
}

/// Runs the selected benchmarks of KV reads and writes per second.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    let all = scenarios(args);
    for nodes in [1, 3] {
        let own: Vec<_> = all.iter().filter(|scenario| scenario.nodes == nodes).collect();
        if !own.is_empty() {
            let place = Box::pin(Setup::new(args, nodes)).await?;
            Box::pin(place.measure(&own, args, report)).await?;
        }
    }
    Ok(())
}

/// A cluster with secrets, and a baseline server.
struct Setup {
    cluster: Cluster,
    bare: BaselineServer,
    leader: usize,
    tls: Arc<ClientConfig>,
}

impl Setup {
    async fn new(args: &Args, nodes: usize) -> Result<Self> {
        let cluster = Box::pin(Builder::new(&args.binary, nodes).ready()).await?;
        let leader = cluster.leader().await?;
        let tls = client_tls(&cluster);
        fill(&cluster, leader, 0..KEYS).await?;
        let client = cluster.at(leader).client();
        let get = client.call("GET", "secret/data/bench/0", None).await?.ok()?;
        let value = get.data()["data"].take();
        let body = serde_json::json!({ "data": value });
        let put = client.call("PUT", "secret/data/bench/0", Some(&body)).await?.ok()?;
        let directory = cluster.directory().join("bare");
        let bare =
            BaselineServer::start(&directory, RecordedResponse::new(&get), RecordedResponse::new(&put))
                .await?;
        Ok(Self { cluster, bare, leader, tls })
    }

    async fn measure(&self, scenarios: &[&Scenario], args: &Args, report: &mut Report) -> Result<()> {
        let pids: Vec<_> = self.cluster.nodes().iter().map(|node| node.pid()).collect();
        report.note(&format!("nodes {pids:?}, the leader is number {}", self.leader))?;
        let mut appends = HashMap::new();
        let mut rates: Vec<Rate> = Vec::new();
        for scenario in scenarios {
            let append = match scenario.kind {
                Kind::Get => None,
                Kind::Put => Some(self.append(&mut appends, scenario.connections, args.window).await?),
            };
            let before = self.bare(scenario, args.window / 2).await?;
            let own = self.own(scenario, args.window).await?;
            let after = self.bare(scenario, args.window / 2).await?;
            let mut rate =
                Rate { name: scenario.name.clone(), own, bare: [before, after], append, goals: Vec::new() };
            rate.goals = goals(scenario, &rate, &rates);
            report.rate(&rate)?;
            rates.push(rate);
        }
        Ok(())
    }

    async fn own(&self, scenario: &Scenario, window: Duration) -> Result<Measurement> {
        let at = if scenario.standby { self.cluster.others(self.leader)[0] } else { self.leader };
        let target = Target {
            address: self.cluster.at(at).api(),
            tls: self.tls.clone(),
            pids: self.cluster.nodes().iter().map(|node| node.pid()).collect(),
        };
        let requests = requests::for_keys(scenario.kind, 0..KEYS, &self.cluster.keys().root_token);
        load::run(target, plan(scenario, requests, window)).await
    }

    async fn bare(&self, scenario: &Scenario, window: Duration) -> Result<Measurement> {
        let (kind, token) = (scenario.kind, &self.cluster.keys().root_token);
        let requests = requests::for_keys_with_response(kind, 0..KEYS, token, self.bare.body(kind));
        load::run(self.bare.target(), Plan { settle: false, ..plan(scenario, requests, window) }).await
    }

    async fn append(
        &self,
        known: &mut HashMap<usize, Measurement>,
        writers: usize,
        window: Duration,
    ) -> Result<Measurement> {
        if let Some(seen) = known.get(&writers) {
            return Ok(seen.clone());
        }
        let seen = baseline_appends::run(self.cluster.directory(), writers, window / 2).await?;
        known.insert(writers, seen.clone());
        Ok(seen)
    }
}

fn plan(scenario: &Scenario, requests: Arc<Vec<requests::Request>>, window: Duration) -> Plan {
    Plan {
        requests,
        connections: scenario.connections,
        until: Until::Elapsed(window),
        settle: scenario.kind == Kind::Put,
    }
}

/// Returns the TLS configuration of an HTTP/1.1 client of the cluster.
pub fn client_tls(cluster: &Cluster) -> Arc<ClientConfig> {
    let mut tls = (*cluster.tls()).clone();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(tls)
}

/// Writes a secret for each number in `keys` through the node with the index `at`, and measures it.
pub async fn fill(cluster: &Cluster, at: usize, keys: std::ops::Range<usize>) -> Result<Measurement> {
    let target = Target { address: cluster.at(at).api(), tls: client_tls(cluster), pids: Vec::new() };
    let requests = requests::for_keys(Kind::Put, keys, &cluster.keys().root_token);
    load::run(target, Plan { requests, connections: 64, until: Until::Done, settle: false }).await
}

/// Returns the goals of a benchmark.
fn goals(scenario: &Scenario, rate: &Rate, earlier: &[Rate]) -> Vec<Goal> {
    let ms = |duration: Duration| duration.as_secs_f64() * 1e3;
    let bare_p99 = ms(rate.bare[0].p99 + rate.bare[1].p99) / 2.0;
    match (scenario.name.as_str(), &rate.append) {
        ("three/leader/get/128", _) => vec![
            Goal::at_least("ratio to the bare server, %", 60.0, rate.ratio() * 100.0),
            Goal::at_most("p99 as a multiple of the bare server's", 3.0, ms(rate.own.p99) / bare_p99),
        ],
        ("three/standby/get/128", _) => earlier
            .iter()
            .filter(|rate| rate.name == "three/leader/get/128")
            // Ratios to the baseline, which reduce the influence of other load.
            .map(|leader| {
                Goal::at_least("ratio to the leader, %", 70.0, rate.ratio() / leader.ratio() * 100.0)
            })
            .collect(),
        ("three/leader/put/128", _) => {
            vec![Goal::at_least("ratio to the bare server, %", 12.0, rate.ratio() * 100.0)]
        }
        ("three/leader/put/16", _) => {
            vec![Goal::at_most("bytes written on all nodes", 12_000.0, rate.own.written_all())]
        }
        // The goal is for disks that sync in less than 0.2 ms. Slower ones get the time of two
        // syncs in addition.
        ("three/leader/put/1", Some(append)) => {
            let syncs = (ms(append.p50) - 0.2).max(0.0) * 2.0;
            vec![Goal::at_most("p50, ms", 1.0 + syncs, ms(rate.own.p50))]
        }
        _ => Vec::new(),
    }
}
