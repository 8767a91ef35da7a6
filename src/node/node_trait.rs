//! Implementation of the trait [`Node`] for [`VaultNode`].

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use keystead_client::documents::{
    HaNode, LeaderStatus, RaftServer, SealStatus, SealWrap, ShareFacts, UnsealCandidate,
};
use keystead_raft::{BoxFuture, Consensus, Replica};
use keystead_storage::{LogEngineName, SpaceLevel, units};
use serde_json::{Map, Value};

use super::{VaultNode, keys::rotation::KeyringChange};
use crate::{
    core::{
        VERSION,
        membership::round_trip_text,
        node::{
            BreakGlassRequest, GenerateRootRequest, HealthFacts, InitRequest, InitResponse, JoinRequest,
            KeyStatus, Node, RekeyRequest, RekeyTarget, RestoreRequest, SealBackend, UnsealRequest, Warning,
        },
    },
    logical::{
        ApiError, Download,
        time::{ZERO_TIME, go_duration, rfc3339},
    },
    seal::{SealConfig, SealKind},
    secret::SecretString,
    token::Unsealed,
};

/// Time without contact after which a member is shown as not responding.
const SILENT: Duration = Duration::from_secs(5);

impl VaultNode {
    fn cluster_names(&self) -> (Option<String>, Option<String>) {
        match self.unsealed() {
            None => (None, None),
            Some(unsealed) => (Some(unsealed.cluster_name.clone()), Some(unsealed.cluster_id.clone())),
        }
    }

    /// Returns the type of the auto seal. Before the initialization, the type that is configured.
    fn auto_unseal_kind(&self, config: Option<&SealConfig>) -> Option<SealKind> {
        match config {
            Some(config) => config.auto_seals().next().map(|(entry, _)| entry.kind()),
            None => self.settings.seals.enabled().first().map(|seal| seal.kind()),
        }
    }

    /// Returns the instructions for a sealed node whose seals do not work.
    fn seals_down_warning(&self, config: &SealConfig) -> Option<String> {
        if self.migration(config).is_some() || !self.settings.seals.are_down(config) {
            return None;
        }
        Some(match config.shamir() {
            Some((_, set)) => format!(
                "No seal works. Enter {} of the {} break-glass keys: `keystead operator unseal`.",
                set.threshold, set.shares
            ),
            None => "No seal works, and there are no break-glass keys: this node stays sealed until a seal works again."
                .to_owned(),
        })
    }

    /// Returns the seal configuration.
    /// `None` before this node is initialized or has found a cluster to join.
    fn seal_config(&self) -> Option<SealConfig> {
        self.seal_configs().unwrap_or_default().pop()
    }
}

/// Returns warnings about the disk of this node.
fn disk_warnings(replica: &Replica) -> Vec<Warning> {
    let status = replica.local_status().disk().status();
    let sizes = || {
        let (free, needed) =
            (units::size(status.space.free_bytes), units::size(status.space.required_free_bytes()));
        format!("{free} free, {needed} needed")
    };
    let space = match status.space.level {
        SpaceLevel::Ample => None,
        SpaceLevel::Low => Some(("The disk of this node is almost full", "Writes may be refused soon.")),
        SpaceLevel::Full => {
            Some(("The disk of this node is full", "It takes no writes, and the leader serves reads for it."))
        }
    };
    let space = space.map(|(state, effect)| {
        let rest = format!("{effect} Free space on its file system or enlarge it.");
        Warning { text: format!("{state}: {}. {rest}", sizes()), public: format!("{state}. {rest}") }
    });
    let slow = status.slow.then(|| {
        Warning::public(
            "Writes to the disk of this node hang. It cannot lead until they are fast again. Check the disk."
                .to_owned(),
        )
    });
    let refused = replica.disk_shortage().map(|shortage| {
        Warning::private(
            format!("Writes are refused: {shortage}"),
            "Writes are refused because disks are full.",
        )
    });
    space.into_iter().chain(slow).chain(refused).collect()
}

impl Node for VaultNode {
    fn unsealed(&self) -> Option<Arc<Unsealed>> {
        self.keys.unsealed()
    }

    fn replica(&self) -> Option<Arc<dyn Consensus>> {
        VaultNode::replica(self).map(|replica| replica as Arc<dyn Consensus>)
    }

    fn seal_status(&self) -> SealStatus {
        let config = self.seal_config();
        let auto_unseal = self.auto_unseal_kind(config.as_ref());
        let (cluster_name, cluster_id) = self.cluster_names();
        let (progress, nonce) = self.unseal.progress();
        let migration = config.as_ref().and_then(|config| self.migration(config));
        // Recovery keys cannot unseal, so a sealed node shows the break-glass keys.
        let break_glass = auto_unseal.is_some()
            && cluster_id.is_none()
            && migration.is_none()
            && config.as_ref().is_some_and(|config| config.shamir().is_some());
        let set = config.as_ref().and_then(|config| match migration {
            Some(migration) => migration.shares(config),
            None if auto_unseal.is_none() || break_glass => config.shamir().map(|(_, set)| set),
            None => config.recovery.as_ref(),
        });
        SealStatus {
            seal_type: auto_unseal.unwrap_or(SealKind::Shamir).name().into(),
            recovery_seal: auto_unseal.is_some(),
            break_glass,
            migration: migration.is_some(),
            initialized: config.is_some(),
            sealed: cluster_id.is_none(),
            threshold: set.map_or(0, |set| set.threshold.into()),
            shares: set.map_or(0, |set| set.shares.into()),
            progress: progress.into(),
            nonce,
            cluster_name,
            cluster_id,
            ..SealStatus::default()
        }
    }

    fn seal_backends(&self) -> Vec<SealBackend> {
        self.settings.seals.backends(self.seal_config().as_ref())
    }

    fn health(&self) -> HealthFacts {
        let (cluster_name, cluster_id) = self.cluster_names();
        let sealed = cluster_id.is_none();
        let replica = VaultNode::replica(self);
        let config = self.seal_config();
        let leadership = replica.as_ref().map(|replica| replica.leadership().borrow().clone());
        let leads = leadership.as_ref().is_some_and(|l| l.is_self);
        let scheduled = self.snapshot.summary();
        let failure = self.fence_reason();
        let snapshots = scheduled.warnings.into_iter();
        let snapshots = snapshots.map(|text| Warning::private(text, "A scheduled snapshot failed."));
        let public = |texts: Vec<String>| texts.into_iter().map(Warning::public).collect();
        // A fenced node does not know the current members. `failure` says what to do.
        let members = replica.as_ref().filter(|_| failure.is_none());
        let members = members.map(|replica| replica.warnings.current()).unwrap_or_default();
        let refusal = replica.as_ref().and_then(|replica| replica.warnings.refusal());
        let refusal = refusal.filter(|refusal| failure.as_ref() != Some(refusal));
        let seals_down =
            config.as_ref().filter(|_| sealed).and_then(|config| self.seals_down_warning(config));
        HealthFacts {
            initialized: config.is_some(),
            sealed,
            standby: sealed || !leads,
            leader_known: leadership.as_ref().is_some_and(|l| l.leader.is_some()),
            cannot_serve: !sealed && replica.as_ref().is_some_and(|replica| replica.warnings.cannot_serve()),
            removed: replica.as_ref().is_some_and(|replica| replica.warnings.is_removed()),
            warnings: [
                public(members),
                replica.as_ref().map(|replica| disk_warnings(replica)).unwrap_or_default(),
                public(refusal.into_iter().collect()),
                public(self.join_warning().into_iter().collect()),
                public(sealed.then(|| self.replacement_warning()).flatten().into_iter().collect()),
                public(self.keys.missed_rotation_warning().into_iter().collect()),
                public(seals_down.into_iter().collect()),
                self.settings.seals.warnings(config.as_ref()),
                snapshots.collect(),
            ]
            .concat(),
            failure,
            last_snapshot_ms: scheduled.succeeded_ms,
            server_time_s: keystead_raft::wall_ms() / 1000,
            cluster_name,
            cluster_id,
        }
    }

    fn why_no_leader(&self) -> String {
        VaultNode::replica(self).map_or_else(
            || "This node is not initialized.".into(),
            |replica| replica.warnings.why_no_leader(),
        )
    }

    fn leader_status(&self) -> LeaderStatus {
        let standby =
            LeaderStatus { ha_enabled: true, active_time: ZERO_TIME.to_owned(), ..LeaderStatus::default() };
        let Some(replica) = VaultNode::replica(self) else { return standby };
        let leadership = replica.leadership().borrow().clone();
        let leader = leadership.leader;
        LeaderStatus {
            is_self: leadership.is_self,
            active_time: if leadership.is_self {
                rfc3339(leadership.active_since_ms)
            } else {
                standby.active_time
            },
            leader_address: leader.as_ref().map(|l| l.api_addr.clone()).unwrap_or_default(),
            leader_cluster_address: leader.map(|l| l.cluster_addr).unwrap_or_default(),
            raft_committed_index: replica.committed_index(),
            raft_applied_index: replica.applied_index(),
            ..standby
        }
    }

    fn key_status(&self) -> Option<KeyStatus> {
        let keys = self.keys.current()?;
        let term = keys.barrier().keyring().barrier_terms().last()?;
        let counted = keys.barrier().encryption_counts().into_iter().find(|(number, _)| *number == term.term);
        Some(KeyStatus {
            term: term.term,
            installed_ms: term.installed_ms,
            encryptions: counted.map_or(0, |(_, count)| count),
            uncounted: keys.barrier().unsaved_encryptions(),
            first_installed_ms: keys
                .barrier()
                .keyring()
                .barrier_terms()
                .first()
                .map_or(0, |first| first.installed_ms),
        })
    }

    fn raft_configuration(&self) -> Result<Vec<RaftServer>, ApiError> {
        let replica = VaultNode::replica(self).ok_or(ApiError::Sealed)?;
        Ok(replica
            .members
            .list()
            .into_iter()
            .map(|member| RaftServer {
                node_id: member.node_id,
                address: member.cluster_addr,
                leader: member.leader,
                voter: member.voter,
                protocol_version: "3".to_owned(),
                site: replica.directory().sites.of(member.raft_id).map(str::to_owned),
                silent_for: (member.since_contact > SILENT)
                    .then(|| go_duration(member.since_contact.as_secs().try_into().unwrap_or(i64::MAX))),
                round_trip: member.round_trip.map(round_trip_text),
            })
            .collect())
    }

    fn ha_nodes(&self) -> Result<Vec<HaNode>, ApiError> {
        let replica = VaultNode::replica(self).ok_or(ApiError::Sealed)?;
        let directory = replica.directory();
        let now_ms = keystead_raft::wall_ms();
        let nodes = replica.members.list().into_iter().map(|member| {
            let own = member.raft_id == replica.raft_id();
            let peer = replica.peer_status(member.raft_id);
            let listed = directory.member(member.raft_id).map(|listed| listed.api_addr.clone());
            let silent_ms = peer.as_ref().map(|peer| peer.last_heard.elapsed().as_millis());
            let heard_ms = silent_ms.map(|ms| now_ms.saturating_sub(u64::try_from(ms).unwrap_or(u64::MAX)));
            let heard = peer.as_ref().map(|peer| peer.version.clone()).unwrap_or_default();
            let log_on_sled = replica.node_status(member.raft_id).log_on_sled;
            let log_engine = if log_on_sled { LogEngineName::Sled } else { LogEngineName::Segments };
            let version = if own { VERSION.to_owned() } else { heard };
            HaNode {
                upgrade_version: version.clone(),
                version,
                hostname: member.node_id,
                // The address in the latest heartbeat is newer than the one in the directory.
                api_address: peer.map(|peer| peer.api_addr).or(listed).unwrap_or_default(),
                cluster_address: format!("https://{}", member.cluster_addr),
                active_node: member.leader,
                log_engine: log_engine.as_str().to_owned(),
                last_echo: if own { Some(now_ms) } else { heard_ms }.filter(|_| !member.leader).map(rfc3339),
                ..HaNode::default()
            }
        });
        Ok(nodes.collect())
    }

    fn log_levels(&self) -> Vec<(String, String)> {
        crate::telemetry::logging::levels()
    }

    fn set_log_level(&self, name: Option<&str>, level: Option<&str>) -> Result<(), String> {
        crate::telemetry::logging::set_level(name, level)
    }

    fn metrics_text(&self) -> Option<String> {
        crate::telemetry::metrics_text()
    }

    fn metrics_json(&self) -> String {
        crate::telemetry::metrics_json()
    }

    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<InitResponse, ApiError>> {
        // The initialization continues if the client disconnects.
        let node = self.arc();
        Box::pin(async move {
            let work = tokio::spawn(async move { node.initialize(request).await });
            work.await.unwrap_or_else(|e| Err(ApiError::internal("initialization", &e)))
        })
    }

    fn unseal(&self, request: UnsealRequest) -> BoxFuture<'_, Result<SealStatus, ApiError>> {
        Box::pin(self.submit_share(request))
    }

    fn unseal_members(
        &self,
        nonce: String,
        node_ids: Option<Vec<String>>,
    ) -> BoxFuture<'_, Result<Vec<UnsealCandidate>, ApiError>> {
        Box::pin(async move { self.unseal_members_with_nonce(&nonce, node_ids).await })
    }

    fn verify_share(&self, key: &SecretString) -> Result<ShareFacts, ApiError> {
        self.identify_share(key)
    }

    fn seal(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(self.seal_now())
    }

    fn seal_wraps(&self) -> BoxFuture<'_, Result<Vec<SealWrap>, ApiError>> {
        Box::pin(self.wrap_states())
    }

    fn sync_seals(&self, prune: bool) -> BoxFuture<'_, Result<Vec<SealWrap>, ApiError>> {
        Box::pin(self.sync_wraps(prune))
    }

    fn raft_init_lock(&self, body: &Map<String, Value>) -> Result<Map<String, Value>, ApiError> {
        self.answer_init_lock(body)
    }

    fn compare_clusters(&self, body: &Map<String, Value>) -> Result<Map<String, Value>, ApiError> {
        self.answer_cluster_comparison(body)
    }

    fn raft_challenge(&self) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>> {
        Box::pin(self.issue_challenge())
    }

    fn raft_answer(&self, body: Map<String, Value>) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>> {
        Box::pin(self.verify_join_answer(body))
    }

    fn raft_join(&self, request: JoinRequest) -> BoxFuture<'_, Result<bool, ApiError>> {
        Box::pin(self.join_manually(request))
    }

    fn break_glass(&self) -> Result<Map<String, Value>, ApiError> {
        self.break_glass_status()
    }

    fn change_break_glass(
        &self,
        request: BreakGlassRequest,
    ) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>> {
        Box::pin(VaultNode::change_break_glass(self, request))
    }

    fn rekey(
        &self,
        target: RekeyTarget,
        request: RekeyRequest,
        has_token: bool,
    ) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>> {
        Box::pin(self.change_shares(target, request, has_token))
    }

    fn generate_root(
        &self,
        request: GenerateRootRequest,
        has_token: bool,
    ) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>> {
        Box::pin(self.generate_root_token(request, has_token))
    }

    fn allows_public_restore(&self) -> bool {
        VaultNode::replica(self).is_none()
    }

    fn restore_snapshot(&self, request: RestoreRequest) -> BoxFuture<'_, Result<(), ApiError>> {
        // The restore continues if the client disconnects.
        let node = self.arc();
        Box::pin(async move {
            match VaultNode::replica(&node) {
                None => node.store_snapshot(request).await,
                Some(_) => node.restore_in_place(request).await,
            }
        })
    }

    fn save_snapshot(&self) -> BoxFuture<'_, Result<Download, ApiError>> {
        Box::pin(VaultNode::save_snapshot(self))
    }

    fn check_snapshot_directory(&self, directory: &Path) -> Result<(), ApiError> {
        self.check_directory(directory).map_err(ApiError::invalid)
    }

    fn upload_directory(&self) -> Result<(PathBuf, u64), ApiError> {
        let dir = &self.settings.dir;
        let space = dir
            .disk()
            .space()
            .refresh()
            .map_err(|e| ApiError::internal("reading the free disk space", &e))?;
        let room = space.free_bytes.saturating_sub(space.watermarks().low_bytes);
        Ok((dir.snapshots_dir(), room))
    }

    fn maintain_keyring(&self, rotation_due: bool) -> BoxFuture<'_, Result<bool, ApiError>> {
        Box::pin(async move {
            let Some(_guard) = self.restore.try_lock() else { return Ok(false) };
            let change = if rotation_due { KeyringChange::Rotate } else { KeyringChange::StoreCounts };
            self.change_keyring(change).await.map(|()| true)
        })
    }

    fn rotate(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(self.change_keyring(KeyringChange::Rotate))
    }
}
