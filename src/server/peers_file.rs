//! Vault's `raft/peers.json`: the nodes that it names recover their cluster from a lost quorum.
//!
//! In Vault, each of them continues with its own log. Here, the one with the newest log is
//! recovered. The others move their data to a subdirectory and join it.

use std::{
    collections::BTreeSet,
    fs::File,
    net::TcpListener,
    path::{Path, PathBuf},
    time::Duration,
};

use keystead_raft::{
    Identity,
    recovery::{self, NamedNode, RecoveryMode, Selection},
};
use keystead_storage::{DataDir, read_file};
use serde::Deserialize;
use tokio::task::spawn_blocking;

use super::{
    CommandError,
    rebuild::{ClusterState, Rebuild, ask_peers, is_partly_kept},
};
use crate::{
    config::{ListenAddress, RaftStorageConfig, RetryJoin, ServerConfig},
    logical::{time::rfc3339, uuid},
};

/// Paths in the data directory: the one of Vault, and the one of older releases of Vault.
const FILES: [&str; 2] = ["raft/peers.json", "peers.json"];
const MAX_BYTES: u64 = 1 << 20;
/// Time between two questions whether a node at a `retry_join` address has a leader.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// An entry of the file.
#[derive(Debug, Deserialize)]
struct Peer {
    id: String,
    #[serde(default)]
    address: String,
    #[serde(default)]
    non_voter: bool,
}

/// A `peers.json` that names this node.
struct PeersFile {
    path: PathBuf,
    identity: Identity,
    peers: Vec<Peer>,
}

impl PeersFile {
    /// Reads `peers.json` in a data directory, if it exists.
    /// `command` is the equivalent recovery command, for error messages.
    ///
    /// # Errors
    /// If the file is invalid, or cannot be renamed afterwards.
    fn load(data_dir: &Path, command: &str) -> Result<Option<Self>, CommandError> {
        let Some(path) = find(data_dir) else {
            return Ok(None);
        };
        let wrong = |why: String| CommandError(format!("{}: {why}", path.display()));
        let bytes = read_file(&path, MAX_BYTES)?.unwrap_or_default();
        let peers: Vec<Peer> = serde_json::from_slice(&bytes)
            .map_err(|e| wrong(format!("it is not a list of {{\"id\", \"address\", \"non_voter\"}}: {e}")))?;
        let identity = Identity::load(data_dir)?.ok_or_else(|| {
            wrong(
                "this node is not a member of a cluster, so there is nothing to recover; remove the file"
                    .into(),
            )
        })?;
        let own = &identity.node_id;
        let names: BTreeSet<_> = peers.iter().map(|peer| &peer.id).collect();
        if !names.contains(own) || names.len() < peers.len() || peers.iter().all(|peer| peer.non_voter) {
            return Err(wrong(format!(
                "the file must name this node, {own:?}, at least one voter, and no node twice. Nothing was changed. Correct it, or remove it and run `{command}`"
            )));
        }
        if let Some(peer) =
            peers.iter().find(|peer| peer.id != *own && ListenAddress::parse(&peer.address).is_err())
        {
            return Err(wrong(format!(
                "the address of {:?} must be the host:port of its cluster port",
                peer.id
            )));
        }
        // The file must be renamed afterwards, or the next start would recover the node again.
        let trial = path.with_extension("trial");
        File::create(&trial).and_then(|_| std::fs::remove_file(&trial)).map_err(|e| {
            wrong(format!(
                "the directory is not writable ({e}); change its owner to the user that runs the server"
            ))
        })?;
        Ok(Some(Self { path, identity, peers }))
    }

    /// Returns whether another node was recovered and leads. It is an error if the old cluster has a leader.
    async fn has_successor(&self, config: &ServerConfig) -> Result<bool, CommandError> {
        let peers = ask_peers(config, Some(&uuid::format(&self.identity.cluster_id))).await;
        let Some(peer) = peers.iter().find(|peer| peer.cluster.has_leader()) else { return Ok(false) };
        let remedy = match &peer.cluster {
            ClusterState::Recovered(_) if self.peers.len() > 1 => return Ok(true),
            ClusterState::Recovered(cluster) => format!(
                "another node was recovered as cluster {cluster}, which has a leader; remove the file and run `operator raft rebuild` on this node, so that it can join"
            ),
            _ => "the cluster has a leader, which a recovery would stop; remove the file".to_owned(),
        };
        Err(CommandError(format!("{}: according to {}, {remedy}", self.path.display(), peer.address)))
    }

    /// Waits until this node or another one is recovered.
    async fn recover_best(
        &self,
        config: &ServerConfig,
        dir: DataDir,
        port: &TcpListener,
        api_addr: &str,
    ) -> Result<Chosen, CommandError> {
        // An interrupted recovery is finished even if the cluster has a leader now.
        if self.identity.stand_in_ca || recovery::is_pending(dir.path()) {
            return self.recover(dir).await;
        }
        let named = |peer: &Peer| NamedNode { node_id: peer.id.clone(), cluster_addr: peer.address.clone() };
        let (nodes, api_addr, opened) =
            (self.peers.iter().map(named).collect(), api_addr.to_owned(), dir.clone());
        let selection = spawn_blocking(move || Selection::open(&opened, api_addr, nodes)).await??;
        let port = port.try_clone()?;
        port.set_nonblocking(true)?;
        let port = tokio::net::TcpListener::from_std(port)?;
        // A node that was down during the announcement learns of the recovery in this way.
        let successor = async {
            while !self.has_successor(config).await? {
                tokio::time::sleep(ASK_INTERVAL).await;
            }
            Ok(Chosen::Other(None))
        };
        tokio::select! {
            found = successor => return found,
            other = selection.wait(port) => if let Some(other) = other {
                return Ok(Chosen::Other(Some(other.api_addr)));
            }
        }
        if self.has_successor(config).await? {
            return Ok(Chosen::Other(None));
        }
        let chosen = self.recover(dir).await?;
        selection.announce().await;
        Ok(chosen)
    }

    async fn recover(&self, dir: DataDir) -> Result<Chosen, CommandError> {
        tracing::warn!(file = %self.path.display(), "recovering this node from lost quorum, as this file requests");
        // A copy for a drill stays one.
        if self.identity.stand_in_ca {
            return Ok(Chosen::This);
        }
        let recovered =
            spawn_blocking(move || recovery::recover(&dir, RecoveryMode::Successor, false)).await?;
        let (recovered, note) =
            recovered.map_err(|why| CommandError(format!("{}: {why}", self.path.display())))?;
        tracing::warn!(
            cluster_id = uuid::format(&recovered.cluster_id),
            epoch = recovered.epoch,
            last_index = note.last.1,
            last_time = rfc3339(note.last_ms),
            "this node was recovered as the only voter of a new cluster; unseal it first. Nodes that the file does not name can join after `operator raft rebuild`"
        );
        Ok(Chosen::This)
    }
}

/// The node that was recovered.
enum Chosen {
    This,
    /// With the URL of its API, unless it was found through `retry_join`.
    Other(Option<String>),
}

fn find(data_dir: &Path) -> Option<PathBuf> {
    FILES.iter().map(|name| data_dir.join(name)).find(|path| path.exists())
}

/// Renames the file to `peers.json.done`.
fn mark_done(path: &Path) -> Result<(), CommandError> {
    std::fs::rename(path, path.with_extension("json.done"))
        .and_then(|()| File::open(path.parent().unwrap_or(path))?.sync_all())
        .map_err(|e| CommandError(format!("cannot rename {}: {e}", path.display())))
}

/// Empties this node, so that it can join the recovered one.
fn keep_data(data_dir: &Path) -> Result<(), CommandError> {
    if let Some(kept) = Rebuild::from_directory(data_dir)?.keep_data()? {
        tracing::warn!(old_data = %kept.display(), "the data were moved away; this node can join when the leader is unsealed");
    }
    Ok(())
}

/// Finishes an interrupted move of the data, which this module or `rebuild -keep` has begun.
///
/// # Errors
/// If files cannot be moved.
pub fn finish_keeping_data(data_dir: &Path) -> Result<(), CommandError> {
    if !is_partly_kept(data_dir) {
        return Ok(());
    }
    keep_data(data_dir)?;
    find(data_dir).map_or(Ok(()), |path| mark_done(&path))
}

/// Returns the command that recovers the node with this configuration.
fn recover_command(config: &ServerConfig, data_dir: &Path) -> String {
    let flags: String = match &config.paths[..] {
        [] => format!(" -data-dir={}", data_dir.display()),
        paths => paths.iter().map(|path| format!(" -config={}", path.display())).collect(),
    };
    format!("keystead operator raft recover{flags}")
}

/// Whether the data directory has Vault's `peers.json`.
pub fn exists(raft: &RaftStorageConfig) -> bool {
    find(&raft.path).is_some()
}

/// Does what `peers.json` requests, before the node starts. `port` is the cluster port.
/// If another node is recovered, `raft` is changed so that this one joins it.
///
/// # Errors
/// If the file is invalid, or if the cluster has a leader. Nothing is changed then.
pub async fn recover(
    config: &ServerConfig,
    raft: &mut RaftStorageConfig,
    port: &TcpListener,
    api_addr: &str,
) -> Result<(), CommandError> {
    let (path, log_engine) = (raft.path.clone(), raft.log_engine);
    let dir = spawn_blocking(move || DataDir::open_with(path, log_engine)).await??;
    let Some(file) = PeersFile::load(&raft.path, &recover_command(config, &raft.path))? else {
        return Ok(());
    };
    if let Chosen::Other(address) = file.recover_best(config, dir, port, api_addr).await? {
        keep_data(&raft.path)?;
        raft.retry_join_as_non_voter =
            file.peers.iter().any(|peer| peer.id == file.identity.node_id && peer.non_voter);
        let is_new = |address: &String| raft.retry_join.iter().all(|known| known.leader_api_addr != *address);
        if let Some(leader_api_addr) = address.filter(is_new) {
            let with_certificates = raft.all_join_blocks().next().cloned().unwrap_or_default();
            raft.retry_join.push(RetryJoin { leader_api_addr, ..with_certificates });
        }
    }
    mark_done(&file.path)
}

#[cfg(test)]
mod tests {
    use keystead_tls::NodeKey;

    use super::*;

    #[test]
    fn only_a_peers_file_with_this_node_is_accepted() {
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
        assert_eq!(refusal(r#"[{"id": "n1"}, {"id": "n2", "address": "b:1"}]"#), "");
        assert!(refusal(r#"[{"id": "n1"}, {"id": "n2"}]"#).contains("host:port"));
        for text in ["{}", r#"[{"id": 7}]"#] {
            assert!(refusal(text).contains("not a list"), "{text}");
        }
        for text in [
            "[]",
            r#"[{"id": "n2", "address": "b:1"}]"#,
            r#"[{"id": "n1", "address": "a:1"}, {"id": "n1", "address": "b:1"}]"#,
            r#"[{"id": "n1", "address": "a:1", "non_voter": true}]"#,
        ] {
            let refused = refusal(text);
            assert!(
                refused.contains("must name this node") && refused.contains("`the command`"),
                "{refused}"
            );
        }
    }
}
