//! `auto_join`: the nodes that a cloud lists, as targets of the join protocol.
//!
//! A list is only a hint. TLS and the proofs of the join protocol decide who is a member.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::{join_all, select_ok};
use parking_lot::Mutex;

use super::{joining::join_failed, target::Obstacle};
use crate::{
    cloud::discovery::Finder,
    config::{AutoJoin, Provider, RetryJoin},
    core::node::JoinRequest,
    logical::ApiError,
    node::{JoinTarget, VaultNode, sleep_while_running},
};

/// Time between two searches of a node without a cluster, as in Vault.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two searches of a member that misses another one, whose address may have changed.
const SILENT_MEMBER_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two searches of other members. They look for a cluster that has replaced theirs.
pub(in crate::node) const MEMBER_INTERVAL: Duration = Duration::from_secs(60);

type NewTarget = Box<dyn Fn(&str) -> Result<Arc<JoinTarget>, String> + Send + Sync>;

/// One `auto_join` of the configuration, with the nodes that it has found.
pub struct Discovery {
    finder: Finder,
    new_target: NewTarget,
    /// Start of the latest complete search. It is locked during a search.
    searched: tokio::sync::Mutex<Option<Instant>>,
    /// Result of the latest search that succeeded.
    targets: Mutex<Vec<Arc<JoinTarget>>>,
    /// Why the latest search failed.
    error: Mutex<Option<String>>,
}

impl Discovery {
    /// Creates the state. `new_target` creates the client for an address that was found.
    pub fn new(
        config: AutoJoin,
        new_target: impl Fn(&str) -> Result<Arc<JoinTarget>, String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            finder: Finder::new(config),
            new_target: Box::new(new_target),
            searched: tokio::sync::Mutex::default(),
            targets: Mutex::default(),
            error: Mutex::default(),
        }
    }

    /// Asks the provider, unless a search has begun less than `max_age` before this call.
    async fn refresh(&self, max_age: Duration, is_member: bool) -> Result<(), String> {
        let called = Instant::now();
        let mut searched = self.searched.lock().await;
        if searched.is_none_or(|began| began + max_age <= called) {
            let began = Instant::now();
            let error =
                self.finder.find().await.and_then(|found| self.replace_targets(found, is_member)).err();
            *searched = Some(began);
            let result = if error.is_some() { "failure" } else { "success" };
            metrics::counter!("keystead_auto_join_searches_total", "result" => result).increment(1);
            let before = std::mem::replace(&mut *self.error.lock(), error.clone());
            if let Some(why) = error.filter(|why| before.as_ref() != Some(why)) {
                tracing::warn!(why, "auto_join fails; this node tries again");
            }
        }
        self.error.lock().clone().map_or(Ok(()), Err)
    }

    fn replace_targets(&self, mut addresses: Vec<String>, is_member: bool) -> Result<(), String> {
        let old = self.targets.lock().clone();
        let members = || old.iter().filter(|old| old.was_member()).map(|old| old.address.clone());
        if !is_member && !members().any(|member| addresses.contains(&member)) {
            // An empty node must not forget a vault whose pods or instances are being replaced.
            addresses.extend(members());
        }
        addresses.sort();
        addresses.dedup();
        if old.iter().map(|old| &old.address).eq(&addresses) {
            return Ok(());
        }
        let target = |address: &String| match old.iter().find(|old| old.address == *address) {
            Some(known) => Ok(known.clone()),
            None => (self.new_target)(address),
        };
        let new = addresses.iter().map(target).collect::<Result<_, _>>()?;
        *self.targets.lock() = new;
        tracing::info!(?addresses, "auto_join has a new list of nodes");
        Ok(())
    }
}

/// Appends the discovered nodes that `targets` lacks.
pub(in crate::node) fn with_discovered(
    mut targets: Vec<Arc<JoinTarget>>,
    discoveries: &[Arc<Discovery>],
) -> Vec<Arc<JoinTarget>> {
    for found in discoveries.iter().flat_map(|discovery| discovery.targets.lock().clone()) {
        if targets.iter().all(|known| known.address != found.address) {
            targets.push(found);
        }
    }
    targets
}

impl VaultNode {
    /// Starts the task that keeps the lists of `auto_join` up to date.
    pub(in crate::node) fn spawn_auto_join(&self) {
        if self.settings.auto_join.is_empty() {
            return;
        }
        let (node, mut stopping) = (self.me.clone(), self.stopping.subscribe());
        tokio::spawn(async move {
            while let Some(node) = node.upgrade() {
                let max_age = match node.replica() {
                    None => SEARCH_INTERVAL,
                    Some(replica) if replica.members.has_silent_members() => SILENT_MEMBER_INTERVAL,
                    Some(_) => MEMBER_INTERVAL,
                };
                let search = node.discover(max_age);
                drop(node);
                drop(search.await);
                if !sleep_while_running(&mut stopping, SEARCH_INTERVAL).await {
                    return;
                }
            }
        });
    }

    /// Renews the lists of `auto_join` that are older than `max_age`. Logs and returns a failure.
    pub(in crate::node) fn discover(
        &self,
        max_age: Duration,
    ) -> impl Future<Output = Result<(), String>> + use<> {
        let (all, is_member) = (self.settings.auto_join.clone(), self.replica().is_some());
        async move { join_all(all.iter().map(|one| one.refresh(max_age, is_member))).await.into_iter().collect() }
    }

    /// Returns why `auto_join` may miss a cluster, given the answers of all known nodes.
    pub(super) fn auto_join_obstacle(&self, answers: &[(&str, Obstacle)]) -> Option<String> {
        let discoveries = &self.settings.auto_join;
        if let Some(why) = discoveries.iter().find_map(|discovery| discovery.error.lock().clone()) {
            return Some(format!("auto_join fails: {why}"));
        }
        if !answers.iter().all(|(_, answer)| answer.means_no_cluster()) {
            return None;
        }
        if self.settings.has_unsupported_auto_join {
            return Some("auto_join is not supported with this provider. Set leader_api_addr in retry_join, or run `operator raft join`".to_owned());
        }
        let is_missing =
            !discoveries.is_empty() && answers.iter().all(|(_, answer)| *answer != Obstacle::Itself);
        is_missing.then(|| "auto_join has not found this node yet; check the tags or labels".to_owned())
    }

    /// Handles `operator raft join` with `auto_join`. True if a member was found.
    pub(super) async fn join_by_search(&self, request: JoinRequest) -> Result<bool, ApiError> {
        let finder = Finder::new(requested_search(&request).map_err(ApiError::invalid)?);
        let first = self.search_and_join(&finder, &request).await;
        if first.is_ok() || !request.retry {
            return first;
        }
        let (node, mut stopping) = (self.me.clone(), self.stopping.subscribe());
        let task = tokio::spawn(async move {
            while sleep_while_running(&mut stopping, SEARCH_INTERVAL).await {
                let Some(node) = node.upgrade().filter(|node| node.replica().is_none()) else { return };
                match node.search_and_join(&finder, &request).await {
                    Ok(_) => return,
                    Err(error) => node.join.record_error(error.to_string()),
                }
            }
        });
        if let Some(earlier) = self.join.repeated_search.lock().replace(task.abort_handle()) {
            earlier.abort();
        }
        Ok(false)
    }

    /// Joins through the first listed node that sends a challenge.
    /// The client has no token, so it learns no address of another machine.
    async fn search_and_join(&self, finder: &Finder, request: &JoinRequest) -> Result<bool, ApiError> {
        let failed =
            |why: &str| join_failed(&format!("failed to get raft challenge: auto_join fails: {why}"));
        let mut latest = self.join.requested_search.lock().await;
        // Such clients must not use up the request quota of the cloud account.
        if let Some(latest) = *latest {
            tokio::time::sleep((SEARCH_INTERVAL / 4).saturating_sub(latest.elapsed())).await;
        }
        *latest = Some(Instant::now());
        let mut asked = Vec::new();
        for address in finder.find().await.map_err(|why| failed(&why))? {
            let target = JoinTarget::new(&address, request).map_err(ApiError::invalid)?;
            asked.push(Box::pin(
                async move { self.request_challenge(&target).await.map(drop).map(|()| target) },
            ));
        }
        let member =
            if asked.is_empty() { None } else { select_ok(asked).await.ok().map(|(first, _)| first) };
        let member = member.ok_or_else(|| {
            failed("it finds no unsealed member; check the tags or labels, the scheme, the port and the CA")
        })?;
        self.join_named(Arc::new(member), request).await
    }
}

/// Parses the `auto_join` of a request without a token. Such a client must not make this node read
/// a file, or send the credentials of the machine to an address of the client's choice.
fn requested_search(request: &JoinRequest) -> Result<AutoJoin, String> {
    if !request.leader_api_addr.is_empty() {
        return Err("cannot provide both leader address and auto-join metadata".to_owned());
    }
    let refused = |what: &str| {
        format!("auto_join must not have {what} in a request; use retry_join in the configuration file")
    };
    match Provider::parse(request.auto_join.expose()) {
        (_, Some(problem)) => Err(format!("auto_join {problem}")),
        (Provider::Kubernetes(pods), _) if pods.kubeconfig.is_some() => Err(refused("kubeconfig")),
        (Provider::Aws(query), _) if query.endpoint.is_some() && query.credentials.is_none() => {
            Err(refused("endpoint without access_key_id"))
        }
        (provider, _) => {
            AutoJoin::new(provider, &request.auto_join_scheme, request.auto_join_port, RetryJoin::default())
        }
    }
}
