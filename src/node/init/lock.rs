//! Lock that lets only one of several empty nodes create a vault.
//!
//! Without a vault there is no leader, so the nodes ask each other.
//! Before a node creates a vault, it asks the nodes at all `retry_join` addresses. Such a node
//! refuses if it has a vault, or if it is creating one. If both are still asking, the node with the
//! lower id continues and the other one stops. So two nodes that name each other in `retry_join`
//! never both create a vault.
//!
//! The question needs no token, so any client can send it. A node that gave way therefore asks its
//! `retry_join` nodes again, and stops only if one of them objects.
//!
//! A node that does not respond is ignored, because a node that is down must not prevent an
//! initialization. So nodes that cannot reach each other can create two vaults. The same applies to
//! two nodes of which only one names the other.
//!
//! The lists of `auto_join` change, and can be incomplete. So stricter rules apply:
//! - Each round of questions starts with a new search, which must succeed.
//! - The node must find itself. Of two such nodes, the one that searches later finds the other.
//! - Each listed node must respond, unless it refuses the connection. Then no server runs there
//!   that could create a vault.
//! - A node that was seen with a vault must respond in any case, even if it is no longer listed.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use keystead_client::documents::{NodeAddress, to_map};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    barrier::VaultId,
    client::Cause,
    logical::ApiError,
    node::{JoinTarget, VaultNode, join::joining::unreachable, recovery::address_discovery},
    seal::SealConfig,
};

/// Maximum time to wait for the response of one node. A new connection takes three round trips.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
const PATH: &str = "/v1/sys/storage/raft/bootstrap/init-lock";

#[derive(Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    /// This node asks the others. A node with a lower id can still take precedence.
    Asking,
    /// While this node was asking, it allowed a caller with a lower id to create a vault.
    GaveWay,
    /// This node creates a vault.
    Creating,
}

/// This node's side of the lock that permits only one node to create a vault.
#[derive(Default)]
pub struct InitLock(Mutex<State>);

impl InitLock {
    fn begin(&self) -> InitGuard<'_> {
        *self.0.lock() = State::Asking;
        InitGuard(self)
    }

    /// Whether the node with id `other` may create a vault. `own` is the id of this node.
    fn allows(&self, other: &str, own: &str) -> bool {
        let mut state = self.0.lock();
        match *state {
            State::Idle | State::GaveWay => true,
            State::Asking if other < own => {
                *state = State::GaveWay;
                true
            }
            State::Asking | State::Creating => false,
        }
    }
}

/// The lock that this node holds while it creates a vault. Other nodes then cannot create one.
/// Dropping it releases the lock.
pub struct InitGuard<'a>(&'a InitLock);

impl InitGuard<'_> {
    /// Takes the lock after all other nodes agreed.
    /// Returns false if this node gave way in the meantime. It must then ask them again.
    fn acquire(&self) -> bool {
        std::mem::replace(&mut *self.0.0.lock(), State::Creating) != State::GaveWay
    }
}

impl Drop for InitGuard<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = State::Idle;
    }
}

/// Why this node must not create a vault: another node has one, or is creating one.
/// The text is for the operator.
#[derive(Debug)]
pub struct InitRefused(pub String);

impl InitRefused {
    fn by_auto_join(why: &str) -> Self {
        Self(format!("a vault may exist already: auto_join {why}. Then try again"))
    }

    fn by_init_of(node_id: &str) -> Self {
        let node_id = node_id.escape_debug();
        Self(format!(
            "Vault is already initialized, or about to be: node {node_id} is initializing it now. Enter its unseal keys here to join it. If that initialization fails, try again"
        ))
    }
}

impl From<InitRefused> for ApiError {
    fn from(InitRefused(why): InitRefused) -> Self {
        Self::invalid(why)
    }
}

#[derive(Serialize, Deserialize)]
struct Question {
    server_id: String,
    /// Random id of the requesting process.
    /// So a node that asks itself through `retry_join` recognizes this.
    process_id: String,
    /// Id of the vault that is restored from a snapshot. Empty for a new vault.
    restores: String,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "answer")]
enum Answer {
    Allowed,
    /// The responding node has a vault, or can join one.
    Initialized,
    /// The responding node is creating a vault.
    Initializing {
        server_id: String,
    },
}

impl VaultNode {
    /// Takes the lock to create a vault, unless a `retry_join` node has a vault or is creating one.
    /// `restores` is the id of the vault if it is restored from a snapshot.
    ///
    /// # Errors
    /// [`InitRefused`] if another node has a vault or takes precedence.
    pub(in crate::node) async fn lock_init(
        &self,
        restores: Option<VaultId>,
    ) -> Result<InitGuard<'_>, InitRefused> {
        let guard = self.init_lock.begin();
        let question = Question {
            server_id: self.settings.node_id.clone(),
            process_id: self.process_id.clone(),
            restores: restores.map(|vault_id| vault_id.to_string()).unwrap_or_default(),
        };
        let body = Bytes::from(serde_json::to_vec(&question).expect("a struct of strings is valid JSON"));
        self.ask_all(&body).await?;
        if !guard.acquire() {
            self.ask_all(&body).await?;
        }
        Ok(guard)
    }

    /// Asks all `retry_join` nodes whether this node may create a vault.
    async fn ask_all(&self, body: &Bytes) -> Result<(), InitRefused> {
        let searched = self.discover(Duration::ZERO).await;
        let targets = self.join.targets();
        let answers = join_all(targets.iter().map(|target| ask(target, body.clone()))).await;
        for (target, answer) in targets.iter().zip(&answers) {
            match answer {
                Err(_) | Ok(None | Some(Answer::Allowed)) => {}
                Ok(Some(Answer::Initializing { server_id })) => {
                    return Err(InitRefused::by_init_of(server_id));
                }
                Ok(Some(Answer::Initialized)) => {
                    let address = &target.address;
                    return Err(InitRefused(format!(
                        "Vault is already initialized on {address}, or a snapshot waits there for its unseal keys. Unseal {address} first. Then enter the same unseal keys here to join it{}",
                        self.join.remedy()
                    )));
                }
            }
        }
        searched.map_err(|why| InitRefused::by_auto_join(&format!("fails: {why}")))?;
        for (target, answer) in targets.iter().zip(answers) {
            let address = &target.address;
            match answer {
                Ok(Some(_)) => {}
                _ if target.was_member() && self.is_discovered(address) => {
                    return Err(InitRefused::by_auto_join(&format!(
                        "has found one on {address}, which no longer answers. Start that node. Only if that vault is lost, restart this node to forget it"
                    )));
                }
                Err(why) if self.is_discovered(address) => {
                    return Err(InitRefused::by_auto_join(&format!(
                        "finds {address}, which does not answer: {why}. Check auto_join_scheme and the firewall, or remove its tag or label"
                    )));
                }
                Ok(None) | Err(_) => tracing::warn!(
                    address,
                    "a retry_join address does not say whether it has a vault; the initialization goes on without it"
                ),
            }
        }
        if self.settings.auto_join.is_empty()
            || join_all(targets.iter().map(|target| self.is_at(target))).await.contains(&true)
        {
            return Ok(());
        }
        Err(InitRefused::by_auto_join(
            "does not find this node, so its list is incomplete. Check the tags or labels, the region or namespace, and auto_join_port",
        ))
    }

    /// Whether only `auto_join` names the address of a target.
    fn is_discovered(&self, address: &str) -> bool {
        !self.settings.auto_join.is_empty()
            && self.settings.retry_join.iter().all(|named| named.address != address)
    }

    /// Whether this process answers at the address of `target`.
    async fn is_at(&self, target: &JoinTarget) -> bool {
        let node = target.request_json::<NodeAddress>("GET", address_discovery::PATH, None, ANSWER_TIMEOUT);
        node.await.is_some_and(|node| node.process_id == self.process_id)
    }

    /// Answers another node that asks whether it may create a vault.
    /// Handles `sys/storage/raft/bootstrap/init-lock`.
    pub(in crate::node) fn answer_init_lock(
        &self,
        body: &Map<String, Value>,
    ) -> Result<Map<String, Value>, ApiError> {
        let question = Question::deserialize(body)
            .map_err(|_| ApiError::invalid("invalid request for the init lock"))?;
        Ok(to_map(&self.judge_init(&question)))
    }

    fn judge_init(&self, question: &Question) -> Answer {
        if question.process_id == self.process_id {
            return Answer::Allowed;
        }
        // Check the lock first: an initialization that ends between the two checks leaves a vault.
        let own = &self.settings.node_id;
        let allowed = self.init_lock.allows(&question.server_id, own);
        // Several nodes may have a snapshot of the same vault. The first node that gets enough
        // unseal keys restores it.
        let other_vault = |stored: SealConfig| stored.vault_id.to_string() != question.restores;
        if self.replica().is_some()
            || self.restore.stored_config().is_some_and(other_vault)
            || !self.join.offered_configs().is_empty()
        {
            return Answer::Initialized;
        }
        match allowed {
            true => Answer::Allowed,
            false => Answer::Initializing { server_id: own.clone() },
        }
    }
}

/// Asks another node whether this node may create a vault. `None` if no server runs there.
async fn ask(target: &JoinTarget, body: Bytes) -> Result<Option<Answer>, String> {
    let response = tokio::time::timeout(ANSWER_TIMEOUT, target.request("PUT", PATH, Some(body))).await;
    match response.map_err(|_| format!("timeout after {} s", ANSWER_TIMEOUT.as_secs()))? {
        Ok(response) => match serde_json::from_slice(&response.body) {
            Ok(answer) if response.status.is_success() => Ok(Some(answer)),
            _ => Err(format!("unexpected response with status {}", response.status)),
        },
        Err(error) if matches!(error.known_cause(), Some(Cause::Refused)) => Ok(None),
        Err(error) => Err(unreachable(&error).to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the steps of two nodes in the given order and returns which ones may create a vault.
    /// Each node begins, asks the other one, and takes the lock or asks again.
    fn race(order: &[usize]) -> [bool; 2] {
        let locks = [InitLock::default(), InitLock::default()];
        let ids = ["n1", "n2"];
        let mut guards = [None, None];
        let mut steps = [0; 2];
        let mut allowed = [false; 2];
        for &node in order {
            let other = 1 - node;
            match steps[node] {
                2 if !allowed[node] => {}
                0 => guards[node] = Some(locks[node].begin()),
                1 => allowed[node] = locks[other].allows(ids[node], ids[other]),
                _ if guards[node].as_ref().unwrap().acquire() => {}
                _ => allowed[node] = locks[other].allows(ids[node], ids[other]),
            }
            steps[node] += 1;
            if steps[node] > 1 && !allowed[node] {
                guards[node] = None;
            }
        }
        allowed
    }

    #[test]
    fn one_of_two_simultaneous_inits_succeeds_in_any_order() {
        let orders = (0..64_u32).filter(|bits| bits.count_ones() == 3);
        for order in orders.map(|bits| (0..6).map(|at| (bits >> at & 1) as usize).collect::<Vec<_>>()) {
            let created = race(&order);
            assert!(created[0] != created[1], "{order:?}: {created:?}");
        }
    }

    #[test]
    fn a_failed_init_releases_the_lock() {
        let lock = InitLock::default();
        let guard = lock.begin();
        assert!(guard.acquire());
        assert!(!lock.allows("n1", "n2"));
        drop(guard);
        assert!(lock.allows("n3", "n2"));
    }
}
