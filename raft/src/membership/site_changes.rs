//! Changes of sites: a member names its site, an operator sets a standby site or switches to it.
//!
//! Each change writes the directory, and the [`super::reconciler`] moves the votes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    directory::{Directory, MembershipError},
    directory_writer::DirectoryWriter,
    sites::{SITES_LEVEL, check_site_name},
};
use crate::{
    cluster_view::ClusterView,
    health::{
        links,
        sites::{obstacle, switch_obstacles},
    },
    transport::{conn::Method, handshake::Channel, pool::Pool},
};

/// Interval at which a node compares its configured site with the directory.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a switch waits for a brief lag to pass, before it is refused.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a command waits until the votes and the leadership have moved.
const MOVE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Changes the sites of the cluster. All changes need the leader.
pub struct SiteChanges {
    /// Read-only view of the cluster.
    pub(crate) view: ClusterView,
    /// Writes the directory.
    pub(crate) directory: Arc<DirectoryWriter>,
    /// Connections to the other nodes.
    pub(crate) pool: Arc<Pool>,
}

fn refuse<T>(text: impl Into<String>) -> Result<T, MembershipError> {
    Err(MembershipError::Invalid(text.into()))
}

fn check_ready(site: &str, obstacles: &[String]) -> Result<(), MembershipError> {
    if obstacles.is_empty() {
        return Ok(());
    }
    refuse(format!(
        "site {site:?} cannot take over: {}; nothing was changed: repair or remove these nodes, and try again",
        obstacles.join("; ")
    ))
}

impl SiteChanges {
    /// Names the active and the standby site, and waits until only the active one votes.
    ///
    /// # Errors
    /// [`MembershipError::Invalid`] if the active site could not keep the cluster running alone.
    pub async fn configure(&self, active: &str, standby: &str) -> Result<(), MembershipError> {
        check_site_name(active).and(check_site_name(standby)).or_else(refuse)?;
        if active == standby {
            return refuse("the active and the standby site must differ");
        }
        let change = |directory: &mut Directory| {
            directory.sites.check_not_switching()?;
            if directory
                .sites
                .roles
                .as_ref()
                .is_some_and(|old| old.active == active && old.standby == standby)
            {
                return Ok(false);
            }
            self.check_roles(directory, active, standby)?;
            directory.set_roles(active, standby);
            Ok(true)
        };
        self.directory.change(change).await?;
        self.wait_until_active(active).await
    }

    fn check_roles(&self, directory: &Directory, active: &str, standby: &str) -> Result<(), MembershipError> {
        if directory.feature_level < SITES_LEVEL {
            return refuse("a member runs a release without sites; upgrade all nodes first");
        }
        let is_in = |id: u64, site: &str| directory.sites.of(id) == Some(site);
        let mut voters = directory.members.iter().filter(|member| member.voter);
        if let Some(other) = voters.find(|m| !is_in(m.raft_id, active) && !is_in(m.raft_id, standby)) {
            return refuse(format!(
                "the voter {} is in neither site {active:?} nor site {standby:?}; set `site` in its configuration \
                 and restart it, or demote it",
                other.node_id
            ));
        }
        let (staying, leaving): (Vec<u64>, Vec<u64>) =
            self.view.raft.voter_ids().partition(|id| is_in(*id, active));
        if staying.is_empty() {
            return refuse(format!(
                "site {active:?} has no voter; make it the standby site, and run `keystead operator raft site switch {active}`"
            ));
        }
        if leaving.is_empty() {
            return Ok(());
        }
        check_ready(active, &Vec::from_iter(staying.into_iter().filter_map(|id| obstacle(&self.view, id))))
    }

    /// Ends the roles of the sites. No vote changes.
    ///
    /// # Errors
    /// [`MembershipError::Invalid`] during a switch.
    pub async fn clear(&self) -> Result<(), MembershipError> {
        let cleared = self.directory.change(|directory| {
            directory.sites.check_not_switching()?;
            Ok(directory.sites.roles.take().is_some())
        });
        cleared.await.map(drop)
    }

    /// Moves all votes to `site`. It succeeds only on a leader in that site, and may be repeated.
    ///
    /// # Errors
    /// [`MembershipError::NotLeader`] when leadership has moved: the next leader confirms the result.
    /// [`MembershipError::Invalid`] unless all members of the site are ready.
    pub async fn switch(&self, site: &str) -> Result<(), MembershipError> {
        if must_begin_switch(&self.view.directory.current(), site)? {
            let obstacles = self.lasting_obstacles().await;
            let begun = self.directory.change(|directory| {
                // Another request may have begun or finished the switch meanwhile.
                if !must_begin_switch(directory, site)? {
                    return Ok(false);
                }
                check_ready(site, &obstacles)?;
                directory.sites.roles.iter_mut().for_each(|roles| roles.switching = true);
                tracing::info!(site, "a switch of sites begins");
                Ok(true)
            });
            begun.await?;
        }
        self.wait_until_active(site).await
    }

    /// Returns the reasons against a switch that do not pass by themselves.
    async fn lasting_obstacles(&self) -> Vec<String> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            match switch_obstacles(&self.view) {
                none if none.is_empty() => {
                    return links::missing_in_standby_site(&self.view, &self.pool).await;
                }
                obstacles if Instant::now() >= deadline => return obstacles,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until the leader and all voters of Raft's membership are in `site`.
    async fn wait_until_active(&self, site: &str) -> Result<(), MembershipError> {
        let (view, deadline) = (&self.view, Instant::now() + MOVE_TIMEOUT);
        while Instant::now() < deadline {
            if !view.is_unsealed_leader() {
                return Err(MembershipError::NotLeader);
            }
            let directory = view.directory.current();
            let sites = &directory.sites;
            if !sites.is_switching() {
                if sites.roles.as_ref().is_none_or(|roles| roles.active != site) {
                    check_ready(site, &switch_obstacles(view))?;
                    return refuse(format!("the switch to site {site:?} was cancelled; try again"));
                }
                if view.raft.voter_ids().chain([view.local_node.raft_id]).all(|id| sites.is_active(id)) {
                    return Ok(());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(MembershipError::SitePending { site: site.to_owned(), waited_s: MOVE_TIMEOUT.as_secs() })
    }

    /// Stores the site that a member has reported. An empty name means none.
    pub(crate) async fn record_site(&self, raft_id: u64, name: &str) -> Result<(), String> {
        let site = Some(name).filter(|name| !name.is_empty());
        site.map_or(Ok(()), check_site_name)?;
        let changed = self.directory.change(|directory| Ok(directory.set_site(raft_id, site))).await;
        changed.map(drop).map_err(|error| error.to_string())
    }

    /// Tells the leader the site of this node whenever the directory differs, until replication stops.
    pub(crate) async fn report_own_site(self: Arc<Self>) {
        let view = &self.view;
        let (own, site) = (view.local_node.raft_id, view.local_node.site.as_deref());
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let directory = view.directory.current();
            let is_due = directory.sites.of(own) != site
                && directory.feature_level >= SITES_LEVEL
                && !directory.sites.is_fixed(own)
                && !view.local_status.is_sealed();
            let Some(leader) = view.leader().filter(|_| is_due) else { continue };
            if let Err(error) = self.report_to(leader, site.unwrap_or_default()).await {
                tracing::debug!(error, "the site of this node was not stored yet");
            }
        }
    }

    async fn report_to(&self, leader: u64, site: &str) -> Result<(), String> {
        if self.view.is_local(leader) {
            return self.record_site(leader, site).await;
        }
        let timeout = self.view.timeouts.stall();
        let call = self.pool.call(leader, Channel::Requests, Method::ReportSite, site.as_bytes(), timeout);
        call.await.map(drop).map_err(|error| error.to_string())
    }
}

/// Returns `false` if `site` is active already, or a switch to it is in progress.
fn must_begin_switch(directory: &Directory, site: &str) -> Result<bool, MembershipError> {
    match &directory.sites.roles {
        None => {
            refuse("the cluster has no standby site; set one with `keystead operator raft site configure`")
        }
        Some(roles) if roles.standby == site => Ok(!roles.switching),
        Some(roles) if roles.active == site => directory.sites.check_not_switching().map(|()| false),
        Some(roles) => refuse(format!("only the standby site can take over, which is {:?}", roles.standby)),
    }
}
