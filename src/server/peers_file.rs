//! Vault's `raft/peers.json`: recovers a node from lost quorum if the file names only this node.
//!
//! In Vault, the nodes in this file become the members of the cluster, each with its own log.
//! Here, one node is recovered and the others join it. So any other content is rejected, and
//! nothing is changed.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use keystead_raft::{
    Identity,
    recovery::{self, RecoveryMode},
};
use keystead_storage::{DataDir, read_file};
use serde::Deserialize;

use super::{
    CommandError,
    rebuild::{ClusterState, ask_peers},
};
use crate::{config::ServerConfig, logical::uuid};

/// Paths in the data directory: the one of Vault, and the one of older releases of Vault.
const FILES: [&str; 2] = ["raft/peers.json", "peers.json"];
const MAX_BYTES: u64 = 1 << 20;

/// An entry of the file. Its address is ignored, because it is the address of this node.
#[derive(Debug, Deserialize)]
struct Peer {
    id: String,
    #[serde(default)]
    non_voter: bool,
}

/// A `peers.json` that names only this node.
struct PeersFile {
    path: PathBuf,
    identity: Identity,
}

impl PeersFile {
    /// Reads `peers.json` in a data directory, if it exists.
    /// `command` is the equivalent recovery command, for error messages.
    ///
    /// # Errors
    /// If the file names other nodes, or cannot be renamed afterwards.
    fn load(data_dir: &Path, command: &str) -> Result<Option<Self>, CommandError> {
        let Some(path) = FILES.iter().map(|name| data_dir.join(name)).find(|path| path.exists()) else {
            return Ok(None);
        };
        let wrong = |why: String| CommandError(format!("{}: {why}", path.display()));
        let bytes = read_file(&path, MAX_BYTES)?.unwrap_or_default();
        let peers: Vec<Peer> = serde_json::from_slice(&bytes)
            .map_err(|e| wrong(format!("it is not a list of {{\"id\", \"address\", \"non_voter\"}}: {e}")))?;
        let identity = Identity::load(data_dir)?.ok_or_else(|| {
            wrong("this node is not a member of a cluster, so there is nothing to recover".into())
        })?;
        let own = &identity.node_id;
        if !matches!(&peers[..], [only] if only.id == *own && !only.non_voter) {
            let names: Vec<_> = peers.iter().map(|peer| peer.id.as_str()).collect();
            return Err(wrong(format!(
                "the file must name this node, {own:?}, as the only voter, but it names {names:?}. Nothing was changed. To recover the cluster, remove this file on all nodes, and run `{command}` on one node. With -inspect it shows which node has the newest data. Then run `operator raft rebuild` on the others, so that they can join"
            )));
        }
        // The file must be renamed afterwards, or the next start would recover the node again.
        let trial = path.with_extension("trial");
        File::create(&trial).and_then(|_| std::fs::remove_file(&trial)).map_err(|e| {
            wrong(format!(
                "the directory is not writable ({e}); change its owner to the user that runs the server"
            ))
        })?;
        Ok(Some(Self { identity, path }))
    }

    /// Renames the file to `peers.json.done`.
    fn mark_done(&self) -> Result<(), CommandError> {
        let mut done = self.path.clone().into_os_string();
        done.push(".done");
        let directory = self.path.parent().unwrap_or(&self.path);
        std::fs::rename(&self.path, &done)
            .and_then(|()| File::open(directory)?.sync_all())
            .map_err(|e| CommandError(format!("cannot rename {}: {e}", self.path.display())))
    }

    /// Returns an error if the cluster has a leader, or if another node was recovered.
    async fn check_quorum_is_lost(&self, config: &ServerConfig) -> Result<(), CommandError> {
        let peers = ask_peers(config, Some(&uuid::format(&self.identity.cluster_id))).await;
        let Some(peer) = peers.iter().find(|peer| peer.cluster.has_leader()) else { return Ok(()) };
        let remedy = match &peer.cluster {
            ClusterState::Recovered(cluster) => format!(
                "another node was recovered as cluster {cluster}, which has a leader; remove the file and run `operator raft rebuild` on this node, so that it can join"
            ),
            _ => "the cluster has a leader, which a recovery would stop; remove the file".to_owned(),
        };
        Err(CommandError(format!("{}: according to {}, {remedy}", self.path.display(), peer.address)))
    }
}

/// Returns the command that recovers the node with this configuration.
fn recover_command(config: &ServerConfig, data_dir: &Path) -> String {
    let flags: String = match &config.paths[..] {
        [] => format!(" -data-dir={}", data_dir.display()),
        paths => paths.iter().map(|path| format!(" -config={}", path.display())).collect(),
    };
    format!("keystead operator raft recover{flags}")
}

/// Makes this node the only voter if its data directory has Vault's `peers.json` (lost quorum).
/// Runs before the node starts.
///
/// # Errors
/// If the file names other nodes, or if the cluster has a leader. Nothing is changed then.
pub async fn recover_if_requested(config: &ServerConfig, dir: DataDir) -> Result<DataDir, CommandError> {
    let Some(file) = PeersFile::load(dir.path(), &recover_command(config, dir.path()))? else {
        return Ok(dir);
    };
    // An interrupted recovery is finished even if the cluster has a leader now.
    if !file.identity.stand_in_ca {
        if !recovery::is_pending(dir.path()) {
            file.check_quorum_is_lost(config).await?;
        }
        tracing::warn!(file = %file.path.display(), "recovering this node from lost quorum, as this file requests");
        let recovered = tokio::task::spawn_blocking({
            let dir = dir.clone();
            move || recovery::recover(&dir, RecoveryMode::Successor)
        });
        let recovered =
            recovered.await?.map_err(|why| CommandError(format!("{}: {why}", file.path.display())))?;
        tracing::warn!(
            cluster_id = uuid::format(&recovered.cluster_id),
            epoch = recovered.epoch,
            "this node was recovered as the only voter of a new cluster; others can join it after `operator raft rebuild`"
        );
    }
    file.mark_done()?;
    Ok(dir)
}

#[cfg(test)]
mod tests {
    use keystead_tls::NodeKey;

    use super::*;

    #[test]
    fn only_a_peers_file_with_this_node_alone_is_accepted() {
        let base = tempfile::tempdir().unwrap();
        std::fs::create_dir(base.path().join("raft")).unwrap();
        let path = base.path().join("raft/peers.json");
        let refusal = |text: &str| {
            std::fs::write(&path, text).unwrap();
            let loaded = PeersFile::load(base.path(), "the command");
            loaded.err().map(|failure| failure.0).unwrap_or_default()
        };
        assert!(PeersFile::load(base.path(), "").is_ok_and(|file| file.is_none()));
        let alone = r#"[{"id": "n1", "address": "127.0.0.1:8201", "non_voter": false}]"#;
        let none = refusal(alone);
        assert!(none.contains("not a member") && none.contains("peers.json"), "{none}");

        let key = NodeKey::generate().unwrap();
        Identity::new([7; 16], 4, "n1".into(), 1, &key, vec![1; 40], vec![2; 40], 1 << 20)
            .save(base.path())
            .unwrap();
        assert_eq!(refusal(alone), "");
        for text in ["{}", r#"[{"id": 7}]"#] {
            assert!(refusal(text).contains("not a list"), "{text}");
        }
        for text in [
            "[]",
            r#"[{"id": "n2", "address": "b:1"}]"#,
            r#"[{"id": "n1", "address": "a:1"}, {"id": "n2", "address": "b:1"}]"#,
            r#"[{"id": "n1", "address": "a:1"}, {"id": "n1", "address": "b:1"}]"#,
            r#"[{"id": "n1", "address": "a:1", "non_voter": true}]"#,
        ] {
            let refused = refusal(text);
            assert!(refused.contains("as the only voter") && refused.contains("`the command`"), "{refused}");
        }
    }
}
