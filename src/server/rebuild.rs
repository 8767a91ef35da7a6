//! `operator raft rebuild`: empties a damaged node, so that it can join its cluster again.
//! It then receives all data from the other members.
//!
//! The command changes the data directory of a stopped server.
//! The data may be damaged, so only the `identity` file is read. Before the command removes
//! anything, it asks the other members whether the cluster has a leader, and therefore does not
//! need these data.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use keystead_client::documents::{HealthStatus, LeaderStatus};
use keystead_raft::{Identity, IdentityError, recovery};
use keystead_storage::{DataDirReset, read_file, write_file_durably};
use serde::de::DeserializeOwned;

use super::{CommandError, refuse_root, start::join_target};
use crate::config::{self, Provider, ServerConfig, StorageConfig};
use crate::{
    cloud::discovery::join_blocks,
    logical::uuid,
    node::{JoinTarget, Lineage},
};

/// The subdirectory that exists while [`Rebuild::keep_data`] is incomplete.
const PARTLY_KEPT: &str = "kept.tmp";
/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A stopped node whose data will be removed, so that it can join its cluster again.
/// Its data directory is locked.
pub struct Rebuild {
    reset: DataDirReset,
    data_dir: PathBuf,
    config: Option<ServerConfig>,
    identity: Result<Option<Member>, String>,
}

/// The cluster member that a data directory belongs to.
pub struct Member {
    /// Configured name of the node.
    pub node_id: String,
    /// The Raft id.
    pub raft_id: u64,
    /// Id of the cluster, as a UUID.
    pub cluster_id: String,
    /// Whether the cluster uses an external CA.
    pub external_ca: bool,
}

/// A node of a `retry_join` stanza, and the state of its cluster.
pub struct RetryJoinPeer {
    /// Address of its API.
    pub address: String,
    /// State of the node's cluster.
    pub cluster: ClusterState,
}

/// State of another node's cluster, compared with the cluster of this stopped node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterState {
    /// The other node is the leader, so a majority has the data.
    Leads,
    /// The other node follows the leader at this address, so a majority has the data.
    Follows(String),
    /// The other node knows no leader, or it is sealed.
    NoLeader,
    /// A recovered cluster with this id has replaced this node's cluster, and has a leader.
    Recovered(String),
    /// The other node belongs to the unrelated cluster with this id.
    Foreign(String),
    /// The other node did not respond, for this reason.
    Silent(String),
}

impl ClusterState {
    /// Whether this node's cluster, or the cluster that replaced it, has a leader.
    pub fn has_leader(&self) -> bool {
        matches!(self, ClusterState::Leads | ClusterState::Follows(_) | ClusterState::Recovered(_))
    }
}

impl Rebuild {
    /// Locks the data directory that a server configuration names.
    ///
    /// # Errors
    /// If the configuration cannot be read or is for a single node, and errors of
    /// [`Rebuild::from_directory`].
    pub fn from_config(
        paths: &[PathBuf],
        env: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, CommandError> {
        let config = config::load_with_env(paths, env)
            .map_err(|e| CommandError(format!("error loading configuration: {e}")))?;
        let StorageConfig::Raft(raft) = &config.storage else {
            let kind = config.storage.kind();
            return Err(CommandError(format!(
                "storage \"{kind}\" is for a single node: there are no other members that have the data"
            )));
        };
        let path = raft.path.clone();
        Self::lock(&path, Some(config))
    }

    /// Locks a data directory that is given by its path.
    ///
    /// # Errors
    /// If the directory does not exist, or a server is using it.
    pub fn from_directory(path: &Path) -> Result<Self, CommandError> {
        Self::lock(path, None)
    }

    fn lock(path: &Path, config: Option<ServerConfig>) -> Result<Self, CommandError> {
        refuse_root(path)?;
        let reset = DataDirReset::lock(path)?;
        let identity = match Identity::load(path) {
            Ok(found) => Ok(found.map(|identity| Member {
                node_id: identity.node_id.clone(),
                raft_id: identity.raft_id,
                cluster_id: uuid::format(&identity.cluster_id),
                external_ca: keystead_tls::external_ca::is_built_in_ca(&identity.ca_cert_der)
                    .is_ok_and(|built_in| !built_in),
            })),
            Err(IdentityError::Damaged { path, source }) => {
                Err(format!("{} is damaged ({source})", path.display()))
            }
            Err(IdentityError::Missing { path, .. }) => Err(format!("{} is missing", path.display())),
            Err(error) => Err(error.to_string()),
        };
        Ok(Self { reset, data_dir: path.to_owned(), config, identity })
    }

    /// Path of the data directory.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns the cluster member that the data belongs to. `None` if it never joined a cluster.
    /// It is an error if the identity cannot be read.
    pub fn member(&self) -> Result<Option<&Member>, &str> {
        self.identity.as_ref().map(Option::as_ref).map_err(String::as_str)
    }

    /// Returns the files and directories that will be removed, with their sizes in bytes.
    pub fn contents(&self) -> Vec<(&'static str, u64)> {
        self.reset.contents()
    }

    /// Whether the configuration has a `retry_join` stanza, so that the node will join by itself.
    pub fn has_retry_join(&self) -> bool {
        let Some(ServerConfig { storage: StorageConfig::Raft(raft), .. }) = &self.config else {
            return false;
        };
        let mut providers = raft.auto_join.iter().map(|search| &search.provider);
        !raft.retry_join.is_empty()
            || providers.any(|it| matches!(it, Provider::Aws(_) | Provider::Kubernetes(_)))
    }

    /// Returns the name (`node_id`) with which this node will join again, if it is known.
    pub fn next_node_id(&self) -> Option<String> {
        let configured = self.config.as_ref().and_then(|config| match &config.storage {
            StorageConfig::Raft(raft) => raft.node_id.clone(),
            _ => None,
        });
        configured.or_else(|| self.stored_node_id()).or_else(|| Some(self.member().ok()??.node_id.clone()))
    }

    /// Asks the nodes at all `retry_join` addresses for the state of their clusters.
    pub async fn peers(&self) -> Vec<RetryJoinPeer> {
        let cluster_id = self.member().ok().flatten().map(|member| member.cluster_id.as_str());
        match &self.config {
            Some(config) => ask_peers(config, cluster_id).await,
            None => Vec::new(),
        }
    }

    /// Removes the data of the node, except for its node id and for snapshots of an operator.
    /// Returns the directory to which these snapshots were moved, if there are any.
    ///
    /// # Errors
    /// If files cannot be removed. The operation can be repeated.
    pub fn remove_data(self) -> Result<Option<PathBuf>, CommandError> {
        self.store_node_id()?;
        let kept = self.move_snapshots_away()?;
        self.reset.run()?;
        for path in self.recovery_files().map(|name| self.data_dir.join(name)) {
            std::fs::remove_file(&path)
                .and_then(|()| File::open(&self.data_dir)?.sync_all())
                .map_err(|e| CommandError(format!("cannot remove {}: {e}", path.display())))?;
        }
        Ok(kept)
    }

    /// Moves the data of the node to a new subdirectory, and returns it. It is a data directory, too.
    /// Returns `None` if the node is empty.
    ///
    /// # Errors
    /// If files cannot be moved. The operation can be repeated.
    pub fn keep_data(self) -> Result<Option<PathBuf>, CommandError> {
        let names =
            Vec::from_iter(self.contents().into_iter().map(|(name, _)| name).chain(self.recovery_files()));
        if names.is_empty() && !is_partly_kept(&self.data_dir) {
            return Ok(None);
        }
        self.store_node_id()?;
        let partial = self.data_dir.join(PARTLY_KEPT);
        let kept = self.data_dir.join(format!("kept-{}", keystead_raft::wall_ms()));
        let sync = |directory: &Path| File::open(directory)?.sync_all();
        let move_all = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&partial)?;
            // The identity is first, so the node never starts with a part of its data.
            for name in &names {
                std::fs::rename(self.data_dir.join(name), partial.join(name))?;
                sync(&partial).and_then(|()| sync(&self.data_dir))?;
            }
            std::fs::rename(&partial, &kept).and_then(|()| sync(&self.data_dir))
        };
        move_all()
            .map_err(|e| CommandError(format!("cannot move the data to {}: {e}", partial.display())))?;
        Ok(Some(kept))
    }

    /// Returns the files that a recovery has left. With its plan, the empty node would not start.
    fn recovery_files(&self) -> impl Iterator<Item = &'static str> {
        recovery::FILES.into_iter().filter(|name| self.data_dir.join(name).exists())
    }

    fn store_node_id(&self) -> Result<(), CommandError> {
        if self.stored_node_id().is_none()
            && let Ok(Some(member)) = self.member()
        {
            write_file_durably(&self.data_dir.join("node-id"), member.node_id.as_bytes(), 0o600)?;
        }
        Ok(())
    }

    /// Renames `snapshots` if it has more than the node's temporary files. It may hold a snapshot
    /// that waits for its unseal keys, or scheduled snapshots, and there may be no other copy.
    fn move_snapshots_away(&self) -> Result<Option<PathBuf>, CommandError> {
        let snapshots = self.data_dir.join("snapshots");
        let mut entries = std::fs::read_dir(&snapshots).into_iter().flatten().flatten();
        if entries.all(|entry| entry.file_name().to_string_lossy().starts_with("spool")) {
            return Ok(None);
        }
        let kept = self.data_dir.join(format!("snapshots-kept-{}", keystead_raft::wall_ms()));
        std::fs::rename(&snapshots, &kept)
            .map_err(|e| CommandError(format!("cannot rename {}: {e}", snapshots.display())))?;
        Ok(Some(kept))
    }

    fn stored_node_id(&self) -> Option<String> {
        let bytes = read_file(&self.data_dir.join("node-id"), 1024).ok()??;
        let text = String::from_utf8(bytes).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    }
}

/// Whether [`Rebuild::keep_data`] was interrupted after its first step.
/// It must be finished before the rest of the data is deleted, or new data is written.
pub fn is_partly_kept(data_dir: &Path) -> bool {
    let has_moved =
        std::fs::read_dir(data_dir.join(PARTLY_KEPT)).is_ok_and(|mut moved| moved.next().is_some());
    has_moved && !data_dir.join("identity").exists()
}

/// Asks the `retry_join` nodes for the state of their clusters, compared with cluster `cluster_id`.
/// That is the cluster of this node.
pub async fn ask_peers(config: &ServerConfig, cluster_id: Option<&str>) -> Vec<RetryJoinPeer> {
    let own = config.api_addr.as_deref();
    let StorageConfig::Raft(raft) = &config.storage else { return Vec::new() };
    let (stanzas, errors) = join_blocks(raft).await;
    let asked = stanzas.iter().map(|stanza| async move {
        let cluster = match join_target(stanza) {
            Ok(target) => ask(&target, cluster_id, own).await,
            Err(CommandError(why)) => ClusterState::Silent(why),
        };
        RetryJoinPeer { address: stanza.leader_api_addr.clone(), cluster }
    });
    let failed = |why| RetryJoinPeer { address: "auto_join".to_owned(), cluster: ClusterState::Silent(why) };
    join_all(asked).await.into_iter().chain(errors.into_iter().map(failed)).collect()
}

async fn ask(target: &JoinTarget, cluster_id: Option<&str>, own: Option<&str>) -> ClusterState {
    let health: HealthStatus = match get(target, "/v1/sys/health").await {
        Ok(health) => health,
        Err(why) => return ClusterState::Silent(why),
    };
    let theirs = health.cluster_id.as_deref().filter(|id| !id.is_empty());
    if let (Some(theirs), Some(ours)) = (theirs, cluster_id)
        && theirs != ours
    {
        let lineage = get::<Lineage>(target, "/v1/sys/storage/raft/bootstrap/epoch").await;
        let descends = lineage.is_ok_and(|lineage| lineage.descends_from(ours));
        let succeeds = descends && has_leader_soon(target, own).await;
        let theirs = theirs.to_owned();
        return if succeeds { ClusterState::Recovered(theirs) } else { ClusterState::Foreign(theirs) };
    }
    // Sealed nodes do not return their cluster id, so their leader may belong to another cluster.
    match (theirs, get(target, "/v1/sys/leader").await) {
        (Some(_), Ok(leader)) => interpret_leader(&leader, own),
        _ => ClusterState::NoLeader,
    }
}

/// Whether the cluster of a node has a leader. A node that was just unsealed still has to elect one.
async fn has_leader_soon(target: &JoinTarget, own: Option<&str>) -> bool {
    const ELECTION_WAIT: Duration = Duration::from_secs(5);
    const POLL: Duration = Duration::from_millis(100);
    let elected = async {
        while !get(target, "/v1/sys/leader")
            .await
            .is_ok_and(|leader| interpret_leader(&leader, own).has_leader())
        {
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(ELECTION_WAIT, elected).await.is_ok()
}

/// Interprets the response of `sys/leader`. `own` is the API address of this node.
fn interpret_leader(leader: &LeaderStatus, own: Option<&str>) -> ClusterState {
    if leader.is_self {
        return ClusterState::Leads;
    }
    // A leader that has just stopped is still reported for a moment, and it may be this node.
    match leader.leader_address.as_str() {
        "" => ClusterState::NoLeader,
        address if Some(address) == own => ClusterState::NoLeader,
        address => ClusterState::Follows(address.to_owned()),
    }
}

async fn get<T: DeserializeOwned>(target: &JoinTarget, path: &str) -> Result<T, String> {
    let response = tokio::time::timeout(TIMEOUT, target.request("GET", path, None)).await;
    let response = response.map_err(|_| format!("no answer within {} s", TIMEOUT.as_secs()))?;
    let response = response.map_err(|error| error.to_string())?;
    serde_json::from_slice(&response.body).map_err(|_| "it is not a Keystead node".to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn data_are_safe_if_another_node_leads() {
        let own = Some("https://n1:8200");
        for (leader, expected, served) in [
            (json!({"is_self": true, "leader_address": "https://n2:8200"}), ClusterState::Leads, true),
            (
                json!({"is_self": false, "leader_address": "https://n2:8200"}),
                ClusterState::Follows("https://n2:8200".into()),
                true,
            ),
            (json!({"is_self": false, "leader_address": "https://n1:8200"}), ClusterState::NoLeader, false),
            (json!({"is_self": false, "leader_address": ""}), ClusterState::NoLeader, false),
            (json!({"errors": ["Vault is sealed"]}), ClusterState::NoLeader, false),
        ] {
            let found = interpret_leader(&serde_json::from_value(leader.clone()).unwrap(), own);
            assert_eq!((found.has_leader(), &found), (served, &expected), "{leader}");
        }
    }

    #[test]
    fn emptied_node_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node-id"), "n7\n").unwrap();
        let rebuild = Rebuild::from_directory(dir.path()).unwrap_or_else(|f| panic!("{}", f.0));
        assert_eq!(rebuild.next_node_id().as_deref(), Some("n7"));
        assert!(matches!(rebuild.member(), Ok(None)));
        rebuild.remove_data().unwrap_or_else(|f| panic!("{}", f.0));
        assert_eq!(std::fs::read(dir.path().join("node-id")).unwrap(), b"n7\n");
    }

    #[test]
    fn directory_of_another_program_is_not_emptied() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("log")).unwrap();
        let refusal = Rebuild::from_directory(dir.path()).err().unwrap().0;
        assert!(refusal.contains("not a data directory"), "{refusal}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn snapshots_of_an_operator_survive_a_rebuild() {
        let dir = tempfile::tempdir().unwrap();
        drop(keystead_storage::DataDir::open(dir.path()).unwrap());
        std::fs::write(dir.path().join("snapshots/daily.snap"), "x").unwrap();
        let rebuild = || Rebuild::from_directory(dir.path()).unwrap().remove_data().unwrap();
        let kept = rebuild().unwrap();
        assert_eq!(rebuild(), None);
        assert!(kept.join("daily.snap").exists());
    }
}
