//! Changes of members: join, remove, promote, demote.
//!
//! Each change writes the directory. The leader then adapts Raft's membership (see
//! [`super::reconciler`]).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::async_runtime::watch::WatchReceiver as _;

use super::{
    directory::{Directory, DirectoryMember, MembershipError, REPLACEABLE_AFTER},
    directory_writer::DirectoryWriter,
};
use crate::{
    cluster_view::ClusterView,
    health::members::{Limits, MemberFacts, Problem},
};

/// Time since the last contact within which a voter counts as reachable.
/// It is at least two heartbeats.
const MAX_VOTER_SILENCE: Duration = Duration::from_millis(1_500);
/// Time that a removed voter has to lose its vote.
const VOTE_LOSS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that [`Members::promote`] waits for the vote of a member that has caught up.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One row in the output of `operator raft list-peers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberView {
    /// Configured name of the node.
    pub node_id: String,
    /// Raft id.
    pub raft_id: u64,
    /// `host:port` of the cluster port.
    pub cluster_addr: String,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Time since the last contact; zero for this node.
    pub since_contact: Duration,
    /// Round trip from this node; `None` for this node and for a member that does not answer.
    pub round_trip: Option<Duration>,
}

/// Adds, removes, promotes and demotes cluster members. All changes need the leader.
pub struct Members {
    view: ClusterView,
    directory: Arc<DirectoryWriter>,
}

impl Members {
    /// Creates the member management of a node.
    pub(crate) fn new(view: ClusterView, directory: Arc<DirectoryWriter>) -> Self {
        Self { view, directory }
    }

    /// Lists the members in Raft's membership, sorted by node id.
    /// The directory already lacks members and votes that Raft's membership loses a moment later.
    pub fn list(&self) -> Vec<MemberView> {
        let (directory, leader) = (self.view.directory.current(), self.view.leader());
        let metrics = self.view.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let mut views: Vec<MemberView> = membership
            .nodes()
            .filter(|(id, _)| !directory.is_tombstoned(**id))
            .map(|(id, node)| MemberView {
                node_id: node.node_id.clone(),
                raft_id: *id,
                cluster_addr: directory.member(*id).map(|m| m.cluster_addr.clone()).unwrap_or_default(),
                leader: leader == Some(*id),
                voter: voters.contains(id) && self.view.keeps_vote(&directory, *id),
                since_contact: self.view.time_since_contact(*id),
                round_trip: self.view.peers.status(*id).and_then(|peer| peer.round_trip()),
            })
            .collect();
        views.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        views
    }

    /// Adds a joining node to the member directory. Adding the same member again changes nothing.
    ///
    /// # Errors
    /// [`MembershipError::InUse`] while another member with the same node id is alive.
    pub async fn admit(&self, member: DirectoryMember) -> Result<Directory, MembershipError> {
        let change = |directory: &mut Directory| {
            if directory.is_tombstoned(member.raft_id) {
                return Err(MembershipError::Removed);
            }
            match directory.member(member.raft_id) {
                Some(known) if known.has_key(&member.key.spki_sha256) && known.node_id == member.node_id => {
                    return Ok(false);
                }
                Some(_) => return Err(MembershipError::Collision),
                None => {}
            }
            // The CA that certified the member may have been replaced since.
            let is_certified = directory.authorities.iter().any(|ca| ca.number == member.key.ca_number);
            if !is_certified && !directory.authorities.is_empty() {
                return Err(MembershipError::Invalid("the CA was replaced; request to join again".into()));
            }
            if let Some(old) = directory.by_node_id(&member.node_id).map(|old| old.raft_id) {
                let silent = self.view.time_since_contact(old);
                if silent < REPLACEABLE_AFTER {
                    let (node_id, silent_s) = (member.node_id.clone(), silent.as_secs());
                    return Err(MembershipError::InUse { node_id, silent_s });
                }
                directory.remove(old);
            }
            // With a standby site, a member gets its vote when it names the active site.
            let voter = member.voter && directory.sites.roles.is_none();
            directory.members.push(DirectoryMember { voter, ..member.clone() });
            Ok(true)
        };
        self.directory.change(change).await
    }

    /// Removes the member with this node id from the cluster; `false` if there is no such member.
    ///
    /// # Errors
    /// [`MembershipError::LastVoter`], [`MembershipError::Unsafe`], [`MembershipError::Pending`].
    pub async fn remove(&self, node_id: &str) -> Result<bool, MembershipError> {
        let raft_id = self.view.directory.current().by_node_id(node_id).map(|member| member.raft_id);
        match raft_id {
            Some(raft_id) => self.remove_raft_id(raft_id).await,
            None => Ok(false),
        }
    }

    /// Removes the member with this Raft id from the cluster; `false` if there is no such member.
    ///
    /// A voter loses its vote first. The other nodes refuse a removed member, but the change of
    /// voters may need its answer.
    pub(crate) async fn remove_raft_id(&self, raft_id: u64) -> Result<bool, MembershipError> {
        let votes = || self.view.raft.voter_ids().any(|id| id == raft_id);
        let shall_vote = self.view.directory.current().member(raft_id).is_some_and(|member| member.voter);
        if votes() || shall_vote {
            self.directory
                .change(|directory| {
                    let position = directory.members.iter().position(|m| m.raft_id == raft_id);
                    let Some(position) = position else { return Ok(false) };
                    self.check_quorum_without(directory, &directory.members[position])?;
                    Ok(std::mem::replace(&mut directory.members[position].voter, false))
                })
                .await?;
            let deadline = Instant::now() + VOTE_LOSS_TIMEOUT;
            while votes() {
                if Instant::now() >= deadline {
                    let node_id = self.view.directory.current().node_id_of(raft_id);
                    return Err(MembershipError::Pending { node_id, waited_s: VOTE_LOSS_TIMEOUT.as_secs() });
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let mut found = false;
        self.directory
            .change(|directory| {
                let Some(member) = directory.member(raft_id) else { return Ok(false) };
                self.check_quorum_without(directory, member)?;
                found = true;
                Ok(directory.remove(raft_id))
            })
            .await?;
        Ok(found)
    }

    /// Makes a non-voting member a voter as soon as it has caught up with the log.
    ///
    /// # Errors
    /// [`MembershipError::NotNonVoter`] if the member has a vote or does not exist.
    pub async fn promote(&self, node_id: &str) -> Result<(), MembershipError> {
        let promoted = self.directory.change(|directory| {
            let member = directory.members.iter_mut().find(|member| member.node_id == node_id);
            let member = member.filter(|member| !member.voter).ok_or(MembershipError::NotNonVoter)?;
            directory.sites.check_not_switching()?;
            if directory.sites.roles.is_some() && !directory.sites.is_active(member.raft_id) {
                return Err(MembershipError::Invalid(format!(
                    "{node_id} is not in the active site, and only that site votes; use \
                     `keystead operator raft site switch`"
                )));
            }
            member.voter = true;
            Ok(true)
        });
        promoted.await?;
        let votes = || self.list().iter().any(|member| member.node_id == node_id && member.voter);
        let deadline = Instant::now() + PROMOTION_TIMEOUT;
        while !votes() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Makes a voter a non-voting member (a learner).
    ///
    /// # Errors
    /// [`MembershipError::NotVoter`], [`MembershipError::LastVoter`], [`MembershipError::Unsafe`].
    pub async fn demote(&self, node_id: &str) -> Result<(), MembershipError> {
        let demoted = self.directory.change(|directory| {
            let position = directory.members.iter().position(|m| m.node_id == node_id && m.voter);
            let position = position.ok_or(MembershipError::NotVoter)?;
            self.check_quorum_without(directory, &directory.members[position])?;
            directory.members[position].voter = false;
            Ok(true)
        });
        demoted.await.map(drop)
    }

    /// Checks that the cluster keeps a reachable quorum if a member is removed or demoted now.
    ///
    /// # Errors
    /// [`MembershipError::LastVoter`], [`MembershipError::Unsafe`].
    pub fn check_removable(&self, node_id: &str) -> Result<(), MembershipError> {
        let directory = self.view.directory.current();
        match directory.by_node_id(node_id) {
            Some(member) => self.check_quorum_without(&directory, member),
            None => Ok(()),
        }
    }

    /// Checks that both the present voters and those without `member` have a reachable quorum.
    fn check_quorum_without(
        &self,
        directory: &Directory,
        member: &DirectoryMember,
    ) -> Result<(), MembershipError> {
        directory.sites.check_not_switching()?;
        let voters: Vec<u64> = self.view.raft.voter_ids().collect();
        let limits = Limits::of_autopilot(&self.view);
        // The change is a log entry, so a voter that only answers heartbeats does not help.
        let is_reachable = |id: &&u64| {
            let problem = MemberFacts::of(&self.view, **id).problem(limits);
            (self.view.is_local(**id) || self.view.peers.heard_within(**id, MAX_VOTER_SILENCE))
                && !matches!(problem, Some(Problem::Stuck(_) | Problem::LogWentBack))
        };
        // Raft's membership follows the directory a moment later: a member without a vote there
        // does not count.
        let remains =
            |id: &u64| *id != member.raft_id && directory.member(*id).is_some_and(|member| member.voter);
        let remaining: Vec<u64> = voters.iter().copied().filter(remains).collect();
        if remaining.is_empty() {
            return Err(MembershipError::LastVoter);
        }
        let has_quorum = |all: &[u64]| all.iter().filter(is_reachable).count() > all.len() / 2;
        if !voters.contains(&member.raft_id) || (has_quorum(&voters) && has_quorum(&remaining)) {
            return Ok(());
        }
        let reachable = voters.iter().filter(is_reachable).count();
        Err(MembershipError::Unsafe { node_id: member.node_id.clone(), reachable, voters: voters.len() })
    }

    /// Returns whether a member has been silent for three seconds. Its address may have changed.
    pub fn has_silent_members(&self) -> bool {
        const MAX_SILENCE: Duration = Duration::from_secs(3);
        let directory = self.view.directory.current();
        let is_silent = |id: u64| !self.view.is_local(id) && !self.view.peers.heard_within(id, MAX_SILENCE);
        directory.members.iter().any(|member| is_silent(member.raft_id))
    }
}
