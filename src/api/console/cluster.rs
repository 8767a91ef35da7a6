//! The page about the cluster: its nodes, their problems, and the actions of an operator.

use std::{sync::Arc, time::Duration};

use askama::Template;
use axum::body::Body;
use keystead_client::documents::{
    AutopilotStatus, ClusterKeyStatus, ClusterNode, ClusterNodes, HealthStatus, LeaderStatus, NodeProblem,
    SafeToStop, SealBackends, SealState, SealStatus,
};
use keystead_raft::wall_ms;
use serde_json::{Value, json};

use super::{
    format::{self, JsonFields as _, encode_parameter},
    page::{PageResult, download, redirect},
    page_request::{Capabilities, PageRequest, SecretJson},
};
use crate::{
    api::listener::stream,
    logical::{ApiError, Operation::Read, ResponseBody, time::rfc3339},
};

/// The endpoint that a user needs for this page.
pub(super) const NODES_PATH: &str = "sys/ha/nodes";
/// The endpoint that saves and restores snapshots.
pub(super) const SNAPSHOT_PATH: &str = "sys/storage/raft/snapshot";
const SEAL_PATH: &str = "sys/seal";
const STEP_DOWN_PATH: &str = "sys/step-down";
const SAFE_TO_STOP_PATH: &str = "sys/ha/safe-to-stop";
/// Maximum time that the page waits for the nodes: an election, and a member that does not answer.
const NODES_WAIT: Duration = Duration::from_secs(5);
/// Maximum time that the page waits for each of its other parts.
const PART_WAIT: Duration = Duration::from_secs(2);

/// Describes a problem of a node, with its remedy.
fn describe(problem: NodeProblem) -> Option<&'static str> {
    use NodeProblem::*;
    Some(match problem {
        DiskFull => "has a full disk and stores no writes. Free some space; the node then catches up.",
        DiskLow => "has little free disk space. Free some space, or enlarge the disk.",
        DiskSlow => "has a disk that answers slowly. Check the disk and what else uses it.",
        CertificateBad => "has a TLS certificate that has expired or cannot be loaded. Replace the files.",
        SealsDown => "reaches none of its seals, so a restart would leave it sealed. Check the HSM or KMS.",
        ConfigurationBad => "would not start with its present configuration. Its log has the reason.",
        Lagging => {
            "lacks log entries of the leader. If it does not catch up, check its disk and the network."
        }
        LogWentBack => "has returned to an older disk image. It votes again when it has caught up.",
        CannotServe => "cannot serve requests. Its own console and its log name the cause.",
        Unknown => return None,
    })
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct ClusterPage<'a> {
    request: &'a PageRequest,
    /// The answer of `sys/ha/nodes`. It is empty without a leader, because no token can be checked then.
    cluster: ClusterNodes,
    status: SealStatus,
    /// Autopilot's state, if a leader has answered and the user may read it.
    autopilot: AutopilotStatus,
    /// `None` when the script only updates the nodes.
    details: Option<Details>,
}

/// The parts of the page that are not updated live.
struct Details {
    seals: SealBackends,
    metrics: SecretJson,
    cluster_keys: ClusterKeyStatus,
    capabilities: Option<Capabilities>,
    /// The answer of `sys/ha/safe-to-stop`, if the user has asked.
    stop_safety: Option<SafeToStop>,
}

impl ClusterPage<'_> {
    fn leader(&self) -> Option<&ClusterNode> {
        leader_of(&self.cluster)
    }

    fn is_root(&self) -> bool {
        let capabilities = self.details.as_ref().and_then(|details| details.capabilities.as_ref());
        capabilities.is_some_and(|capabilities| capabilities.is_granted("root", SEAL_PATH))
    }

    fn others(&self) -> impl Iterator<Item = &ClusterNode> {
        self.cluster.nodes.iter().filter(|node| !node.leader)
    }

    /// Returns the style class and the text of the cluster's state.
    fn summary(&self) -> (&'static str, String) {
        match self.cluster.failure_tolerance {
            _ if self.leader().is_none() => ("bad", "No leader: this node serves no requests.".to_owned()),
            0 => ("warn", "Serving, but it tolerates no failure of a node.".to_owned()),
            nodes => {
                let class = if self.warnings().is_empty() { "good" } else { "warn" };
                (
                    class,
                    format!("Serving. It tolerates the failure of {}.", format::count(nodes as u64, "node")),
                )
            }
        }
    }

    /// Returns how far the log of a standby is behind that of the leader.
    fn lag(&self, node: &ClusterNode) -> Option<String> {
        let last_index = |name: &str| self.autopilot.servers.get(name).map(|server| server.last_index);
        let lag = last_index(&self.autopilot.leader)?.saturating_sub(last_index(&node.node_id)?);
        Some(if lag == 1 { "1 entry".to_owned() } else { format!("{lag} entries") })
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for node in &self.cluster.nodes {
            let name = &node.node_id;
            match node.state {
                SealState::Unreachable => warnings.push(format!(
                    "{name} does not answer. Start it, or check its log and the network. If it is lost, replace it."
                )),
                SealState::Sealed => {
                    warnings.push(format!("{name} is sealed. It votes, but serves no requests. Unseal it."))
                }
                _ => {}
            }
            let known = node.problems.iter().copied().filter_map(describe);
            warnings.extend(known.map(|text| format!("{name} {text}")));
        }
        let remedy = match self.status.recovery_seal {
            true => "If it stays so, read its log.",
            false => "Key holders must enter their keys on its own page.",
        };
        let waiting = self.cluster.waiting.iter();
        warnings.extend(waiting.map(|address| format!("The new node {address} waits to join. {remedy}")));
        warnings.extend(self.cluster.sites.as_ref().and_then(|sites| sites.warning()));
        // The warnings above already name each node that does not answer.
        let silent = self.cluster.nodes.iter().filter(|node| node.state == SealState::Unreachable);
        let repeated: Vec<_> = silent.map(|node| format!("{} has not answered", node.node_id)).collect();
        let is_new = |warning: &&String| !repeated.iter().any(|start| warning.starts_with(start));
        warnings.extend(self.status.warnings.iter().filter(is_new).cloned());
        warnings
    }

    fn are_snapshots_paused(&self) -> bool {
        self.status.warnings.iter().any(|warning| warning == crate::state::external_changes::WARNING)
    }
}

impl Details {
    fn allows(&self, capability: &str, path: &str) -> bool {
        self.capabilities
            .as_ref()
            .is_none_or(|capabilities| capabilities.is_granted_or_unknown(capability, path))
    }

    fn gauges(&self, name: &'static str) -> impl Iterator<Item = (&Value, u64)> {
        // The names in Vault's JSON format begin with a prefix and the host name.
        let gauges =
            self.metrics.items("Gauges").iter().filter(move |gauge| gauge.text("Name").ends_with(name));
        gauges.filter_map(|gauge| Some((&gauge["Labels"], gauge["Value"].as_f64()? as u64)))
    }

    /// Returns the used percentage of this node's disk, and its free space.
    fn disk(&self) -> Option<(u64, String)> {
        let (_, free) = self.gauges("keystead_disk_free_bytes").next()?;
        let (_, total) = self.gauges("keystead_disk_total_bytes").next()?;
        let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
        let used = (total.saturating_sub(free) * 100).checked_div(total)?;
        Some((used, format!("{:.1} of {:.1} GiB are free", gib(free), gib(total))))
    }

    /// Returns this node's certificates that expire, with their dates.
    fn certificates(&self) -> Vec<(String, String)> {
        let api = self.gauges("keystead_listener_certificate_not_after_seconds");
        let api = api.map(|(labels, end_s)| {
            (labels.text("file").rsplit('/').next().unwrap_or_default().to_owned(), end_s)
        });
        let cluster = self.gauges("keystead_cluster_certificate_not_after_seconds");
        let cluster = cluster.map(|(labels, end_s)| (format!("Cluster port ({})", labels.text("of")), end_s));
        let with_date = |(name, end_s): (String, u64)| {
            let end_ms = end_s.saturating_mul(1_000);
            let verb = if end_ms > wall_ms() { "expires" } else { "expired" };
            (name, format!("{verb} {}", format::relative_time(end_ms, wall_ms())))
        };
        api.chain(cluster).map(with_date).collect()
    }
}

fn leader_of(cluster: &ClusterNodes) -> Option<&ClusterNode> {
    cluster.nodes.iter().find(|node| node.leader)
}

/// Waits for an optional part of the page. `None` if the request fails, or if no leader answers.
async fn if_available<T>(has_leader: bool, request: impl Future<Output = Result<T, ApiError>>) -> Option<T> {
    if !has_leader {
        return None;
    }
    tokio::time::timeout(PART_WAIT, request).await.ok()?.ok()
}

/// Whether this node has had no leader for longer than an election takes. It does not wait for one.
pub(super) async fn is_leaderless(request: &PageRequest) -> Result<bool, ApiError> {
    let read = |path| request.call_public(Read, path, json!({}));
    Ok(read("sys/health").await?.parse::<HealthStatus>()?.ha_connection_healthy == Some(false)
        && read("sys/leader").await?.parse::<LeaderStatus>()?.leader_address.is_empty())
}

/// Returns the answer of `sys/ha/nodes`. It is empty if this node finds no leader.
async fn read_nodes(request: &PageRequest) -> Result<ClusterNodes, ApiError> {
    request.token()?;
    if is_leaderless(request).await? {
        return Ok(ClusterNodes::default());
    }
    match tokio::time::timeout(NODES_WAIT, request.read(NODES_PATH)).await {
        Err(_) | Ok(Err(ApiError::NoLeaderBecause(_))) => Ok(ClusterNodes::default()),
        Ok(answer) => answer?.parse(),
    }
}

/// Shows the cluster as this node sees it.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    show_with(&request, None).await
}

async fn show_with(request: &PageRequest, mut error: Option<ApiError>) -> PageResult {
    let (cluster, status) = (read_nodes(request).await?, request.read("sys/seal-status").await?.parse()?);
    let has_leader = leader_of(&cluster).is_some();
    let read = async |path| if_available(has_leader, request.read(path)).await.unwrap_or_default();
    let autopilot = read("sys/storage/raft/autopilot/state").await.parse()?;
    let mut details = None;
    if request.query("view") != "live" {
        let mut stop_safety = None;
        if !request.query("stop").is_empty() {
            match request.call(Read, SAFE_TO_STOP_PATH, json!({ "node": request.query("stop") })).await {
                Ok(safety) => stop_safety = Some(safety.parse()?),
                Err(failure) => error = Some(failure),
            }
        }
        let paths = [SNAPSHOT_PATH, STEP_DOWN_PATH, SEAL_PATH];
        details = Some(Details {
            seals: request.read("sys/seal-backend-status").await?.parse()?,
            metrics: read("sys/metrics").await,
            cluster_keys: read("sys/storage/raft/keys").await.parse()?,
            capabilities: if_available(has_leader, request.capabilities(&paths)).await,
            stop_safety,
        });
    }
    let page = ClusterPage { request, cluster, status, autopilot, details };
    request.show_with(error, "Cluster", &page)
}

/// Makes the leader step down. The user names it, so a repeated form does not hit the next leader.
pub(super) async fn step_down(request: Arc<PageRequest>) -> PageResult {
    let stepped_down = async {
        let cluster = request.read(NODES_PATH).await?.parse()?;
        let leader = leader_of(&cluster).ok_or_else(|| ApiError::invalid("The cluster has no leader."))?;
        request.check_confirmation(&leader.node_id)?;
        if cluster.nodes.len() == 1 {
            return Err(ApiError::invalid("The cluster has no other node that could lead."));
        }
        request.write(STEP_DOWN_PATH, json!({})).await
    };
    match stepped_down.await {
        Ok(_) => redirect("/ui/cluster?done=stepped-down"),
        Err(error) => show_with(&request, Some(error)).await,
    }
}

/// Seals this node. The user names it, so that a load balancer cannot pass the form to another one.
pub(super) async fn seal(request: Arc<PageRequest>) -> PageResult {
    let sealed = async {
        request.token()?;
        request.check_confirmation(&request.core.node_id())?;
        request.write(SEAL_PATH, json!({})).await
    };
    match sealed.await {
        Ok(_) => redirect("/ui/unseal"),
        Err(error) => show_with(&request, Some(error)).await,
    }
}

/// Sends a snapshot of the vault as a file.
pub(super) async fn download_snapshot(request: Arc<PageRequest>) -> PageResult {
    let chunks = match request.call_raw(Read, SNAPSHOT_PATH, json!({})).await?.result? {
        ResponseBody::Download(snapshot) => snapshot.take(),
        _ => None,
    };
    let chunks = chunks.ok_or_else(|| ApiError::internal("saving a snapshot", &"the answer has no file"))?;
    let time: String = rfc3339(wall_ms()).chars().filter(char::is_ascii_digit).take(14).collect();
    download(&format!("keystead-{time}.snap"), Body::from_stream(stream(chunks)))
}
