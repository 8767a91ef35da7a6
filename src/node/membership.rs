//! Implementation of the trait [`Membership`] for [`VaultNode`].

use std::sync::Arc;

use keystead_client::documents::NodeAddress;
use keystead_raft::{
    AutopilotConfig, AutopilotState, BoxFuture, ClusterTlsKeys, KeyRotation, MembershipError, ProbeResult,
    Problem, ProposeError, Replica, SitesState, StepDownError, StopSafety, Verification,
};

use super::VaultNode;
use crate::{
    core::membership::{AutopilotChange, MemberState, Membership, RotationChange, SiteChange},
    core::node::Node as _,
    logical::ApiError,
};

impl VaultNode {
    fn member_replica(&self) -> Result<Arc<Replica>, ApiError> {
        VaultNode::replica(self).ok_or(ApiError::Sealed)
    }

    /// Transfers leadership if `node_id` is this node. The next leader then removes or demotes it.
    async fn step_down_first(&self, replica: &Replica, node_id: &str) -> Result<(), ApiError> {
        let directory = replica.directory();
        let own = replica.raft_id();
        if directory.by_node_id(node_id).is_none_or(|member| member.raft_id != own) {
            return Ok(());
        }
        replica.members.check_removable(node_id).map_err(membership_error)?;
        tracing::info!("this node transfers leadership, because it is to be removed or demoted");
        replica.transfers.step_down().await.map_err(step_down_error)?;
        Err(ApiError::NoLeader)
    }
}

impl Membership for VaultNode {
    fn node_id(&self) -> String {
        self.settings.node_id.clone()
    }

    fn own_address(&self) -> NodeAddress {
        VaultNode::own_address(self)
    }

    fn member_states(&self) -> BoxFuture<'_, Result<Vec<MemberState>, ApiError>> {
        Box::pin(async move {
            let Some(replica) = VaultNode::replica(self) else { return Ok(Vec::new()) };
            let (probes, nodes) = (replica.remote_unseal.probe_members().await, self.ha_nodes()?);
            let is_silent = |raft_id: u64| {
                let probe = probes.iter().find(|probe| probe.member.raft_id == raft_id);
                probe.is_some_and(|probe| {
                    matches!(probe.result, ProbeResult::Unreachable(_) | ProbeResult::Refused(_))
                })
            };
            let health = replica.autopilot.state().servers;
            let states = replica.members.list().into_iter().map(|member| {
                let node = nodes.iter().find(|node| node.hostname == member.node_id);
                let server = health.iter().find(|server| server.raft_id == member.raft_id);
                // The probe is newer than autopilot's threshold for silence.
                let silent = is_silent(member.raft_id).then_some(Problem::Silent(member.since_contact));
                MemberState {
                    problem: silent.or_else(|| server?.problem),
                    round_trip: member.round_trip,
                    api_address: node.map(|node| node.api_address.clone()).unwrap_or_default(),
                    version: node.map(|node| node.version.clone()).unwrap_or_default(),
                    voter: member.voter,
                    is_self: member.raft_id == replica.raft_id(),
                    status: (!is_silent(member.raft_id)).then(|| replica.node_status(member.raft_id)),
                    node_id: member.node_id,
                }
            });
            let mut states: Vec<_> = states.collect();
            states.sort_by(|one, other| one.node_id.cmp(&other.node_id));
            Ok(states)
        })
    }

    fn waiting_nodes(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.find_waiting_nodes())
    }

    fn step_down(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let replica = self.member_replica()?;
            // As in Vault, the only node of a cluster succeeds, and still leads.
            if replica.members.list().len() == 1 {
                return Ok(());
            }
            let began = std::time::Instant::now();
            replica.transfers.step_down().await.map_err(step_down_error)?;
            metrics::histogram!("vault_core_step_down").record(began.elapsed().as_secs_f64() * 1_000.0);
            tracing::info!("this node stepped down");
            Ok(())
        })
    }

    fn remove_peer(&self, node_id: String) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let replica = self.member_replica()?;
            self.step_down_first(&replica, &node_id).await?;
            if replica.members.remove(&node_id).await.map_err(membership_error)? {
                tracing::info!(node_id, "a member was removed");
            }
            Ok(())
        })
    }

    fn verify_members(&self, scrub: bool) -> BoxFuture<'_, Result<Verification, ApiError>> {
        Box::pin(async move {
            let verified = self.member_replica()?.verifier.verify(scrub).await;
            verified.map_err(|error| ApiError::Busy(format!("the members were not compared: {error}")))
        })
    }

    fn promote(&self, node_id: String) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            self.member_replica()?.members.promote(&node_id).await.map_err(membership_error)?;
            tracing::info!(node_id, "a member will be promoted when it has caught up");
            Ok(())
        })
    }

    fn demote(&self, node_id: String) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let replica = self.member_replica()?;
            self.step_down_first(&replica, &node_id).await?;
            replica.members.demote(&node_id).await.map_err(membership_error)?;
            tracing::info!(node_id, "a member was demoted");
            Ok(())
        })
    }

    fn sites(&self) -> Result<SitesState, ApiError> {
        Ok(self.member_replica()?.sites_state())
    }

    fn change_sites(&self, change: SiteChange) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let replica = self.member_replica()?;
            let changed = match &change {
                SiteChange::Configure { active, standby } => replica.sites.configure(active, standby).await,
                SiteChange::Clear => replica.sites.clear().await,
                SiteChange::Switch(site) => replica.sites.switch(site).await,
            };
            changed.map_err(membership_error)?;
            tracing::info!(?change, "the roles of the sites were set");
            Ok(())
        })
    }

    fn autopilot_config(&self) -> Result<AutopilotConfig, ApiError> {
        Ok(self.member_replica()?.directory().autopilot.clone())
    }

    fn configure_autopilot(&self, change: AutopilotChange) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let configured = self.member_replica()?.autopilot.configure(change).await;
            configured.map_err(membership_error)
        })
    }

    fn autopilot_state(&self) -> Result<AutopilotState, ApiError> {
        Ok(self.member_replica()?.autopilot.state())
    }

    fn cluster_tls_keys(&self) -> Result<ClusterTlsKeys, ApiError> {
        Ok(self.member_replica()?.tls_keys.status())
    }

    fn rotate_cluster_tls_keys(&self, ca: bool) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(self.replace_port_keys(ca))
    }

    fn key_rotation(&self) -> Result<KeyRotation, ApiError> {
        Ok(self.member_replica()?.directory().key_rotation)
    }

    fn configure_key_rotation(&self, change: RotationChange) -> BoxFuture<'_, Result<(), ApiError>> {
        Box::pin(async move {
            let configured = self.member_replica()?.tls_keys.configure(|rotation| change(rotation)).await;
            configured.map_err(membership_error)
        })
    }

    fn safe_to_stop<'a>(&'a self, node_id: &'a str) -> BoxFuture<'a, Result<Option<StopSafety>, ApiError>> {
        Box::pin(async move { Ok(self.member_replica()?.safe_to_stop(node_id).await) })
    }
}

fn step_down_error(error: StepDownError) -> ApiError {
    match error {
        StepDownError::NotLeader => ApiError::NoLeader,
        // A repeated request does not help, so this is not a 5xx.
        StepDownError::NoTransferTarget(_) => ApiError::invalid(error.to_string()),
    }
}

/// Converts an error of a membership change to the error for the client.
pub fn membership_error(error: MembershipError) -> ApiError {
    match error {
        // A new leader refuses proposals until a majority has answered it. The request is then repeated.
        MembershipError::NotLeader | MembershipError::Propose(ProposeError::NotLeader) => ApiError::NoLeader,
        MembershipError::InUse { .. }
        | MembershipError::Collision
        | MembershipError::Removed
        | MembershipError::LastVoter
        | MembershipError::Invalid(_)
        | MembershipError::Unsafe { .. } => ApiError::invalid(error.to_string()),
        MembershipError::NotNonVoter | MembershipError::NotVoter => ApiError::Refused(error.to_string()),
        MembershipError::Propose(_)
        | MembershipError::Pending { .. }
        | MembershipError::SitePending { .. } => ApiError::Busy(error.to_string()),
        MembershipError::Directory(_) => ApiError::internal("the directory", &error),
    }
}
