//! The members of the cluster as the request pipeline sees them.

use std::time::Duration;

use keystead_client::documents::NodeAddress;
use keystead_raft::{
    AutopilotConfig, AutopilotState, BoxFuture, ClusterTlsKeys, KeyRotation, MembershipError, NodeStatus,
    Problem, SitesState, StopSafety, Verification,
};

use crate::logical::ApiError;

/// A function that changes autopilot's configuration.
pub type AutopilotChange = Box<dyn Fn(&mut AutopilotConfig) -> Result<(), MembershipError> + Send + Sync>;

/// A function that changes the rotation intervals of the cluster port's TLS keys.
pub type RotationChange = Box<dyn Fn(&mut KeyRotation) + Send + Sync>;

/// A change of the roles of the sites.
#[derive(Debug)]
pub enum SiteChange {
    /// Names the active and the standby site.
    Configure {
        /// The site that votes.
        active: String,
        /// The site that replicates without a vote.
        standby: String,
    },
    /// Ends both roles.
    Clear,
    /// Moves the votes to this site.
    Switch(String),
}

/// A member, with the state that it has just reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The name of the node in the configuration.
    pub node_id: String,
    /// Base URL of its API.
    pub api_address: String,
    /// Its version. It is empty if the member has never answered.
    pub version: String,
    /// Whether it is a voter.
    pub voter: bool,
    /// Whether it is the node that has asked the others.
    pub is_self: bool,
    /// `None` if it does not answer.
    pub status: Option<NodeStatus>,
    /// Why it cannot serve; `None` if it is healthy. Only the leader knows all problems.
    pub problem: Option<Problem>,
    /// Round trip from the node that has asked.
    pub round_trip: Option<Duration>,
}

/// Formats a round trip as a duration of Go, in milliseconds with one decimal place.
pub fn round_trip_text(round_trip: Duration) -> String {
    format!("{:.1}ms", round_trip.as_secs_f64() * 1_000.0)
}

/// What the request pipeline needs to show and change the members of the cluster.
///
/// Changes run on the leader. [`ApiError::NoLeader`] means that another node leads now and nothing
/// was done.
pub trait Membership: Send + Sync + 'static {
    /// The name of this node in the configuration.
    fn node_id(&self) -> String;
    /// `sys/storage/raft/bootstrap/address`: the address of this node's cluster port.
    fn own_address(&self) -> NodeAddress;
    /// The API addresses of the nodes in `retry_join` that run, but have not joined yet.
    fn waiting_nodes(&self) -> BoxFuture<'_, Vec<String>>;
    /// Hands leadership to another node. The only node of a cluster does nothing.
    ///
    /// # Errors
    /// If no node can take over, with the reason for each.
    fn step_down(&self) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Removes a member. Succeeds if there is no such member.
    fn remove_peer(&self, node_id: String) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Compares the state digests of all members at one log index.
    ///
    /// With `scrub` each member first reads its whole state.
    fn verify_members(&self, scrub: bool) -> BoxFuture<'_, Result<Verification, ApiError>>;
    /// Makes a member a voter.
    fn promote(&self, node_id: String) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Makes a member a non-voter.
    fn demote(&self, node_id: String) -> BoxFuture<'_, Result<(), ApiError>>;
    /// The sites and their health.
    ///
    /// # Errors
    /// [`ApiError::Sealed`] before this node belongs to a cluster.
    fn sites(&self) -> Result<SitesState, ApiError>;
    /// Changes the roles of the sites. After [`ApiError::NoLeader`], the next leader continues.
    fn change_sites(&self, change: SiteChange) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Autopilot's configuration, as this node has applied it.
    ///
    /// # Errors
    /// [`ApiError::Sealed`] before this node belongs to a cluster.
    fn autopilot_config(&self) -> Result<AutopilotConfig, ApiError>;
    /// Changes autopilot's configuration.
    fn configure_autopilot(&self, change: AutopilotChange) -> BoxFuture<'_, Result<(), ApiError>>;
    /// The health of the members.
    ///
    /// # Errors
    /// [`ApiError::Sealed`] before this node belongs to a cluster.
    fn autopilot_state(&self) -> Result<AutopilotState, ApiError>;
    /// The TLS keys of the cluster port. Only the leader knows why a member still has an old key.
    ///
    /// # Errors
    /// [`ApiError::Sealed`] before this node belongs to a cluster.
    fn cluster_tls_keys(&self) -> Result<ClusterTlsKeys, ApiError>;
    /// Replaces the key of every member in the background. `ca` replaces the built-in CA, too.
    ///
    /// # Errors
    /// With an external CA, and while the CA is being replaced.
    fn rotate_cluster_tls_keys(&self, ca: bool) -> BoxFuture<'_, Result<(), ApiError>>;
    /// The rotation intervals of the keys, as this node has applied them.
    ///
    /// # Errors
    /// [`ApiError::Sealed`] before this node belongs to a cluster.
    fn key_rotation(&self) -> Result<KeyRotation, ApiError>;
    /// Changes the rotation intervals.
    fn configure_key_rotation(&self, change: RotationChange) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Asks all members for their state. It works while this node is sealed or has no leader.
    ///
    /// The list is empty before this node belongs to a cluster.
    fn member_states(&self) -> BoxFuture<'_, Result<Vec<MemberState>, ApiError>>;
    /// Whether a member may be stopped; `None` if there is no member with this name.
    ///
    /// # Errors
    /// [`ApiError::Sealed`] before this node belongs to a cluster.
    fn safe_to_stop<'a>(&'a self, node_id: &'a str) -> BoxFuture<'a, Result<Option<StopSafety>, ApiError>>;
}
