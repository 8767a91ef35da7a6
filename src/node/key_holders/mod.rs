//! Operations that a threshold of key holders must approve by entering their shares.
//!
//! Read `share_quorum` first: it collects the shares for `rekey`, `generate_root` and `break_glass`.

pub(super) mod break_glass;
mod generate_root;
mod rekey;
mod share_quorum;
mod verify_share;

use keystead_raft::Consensus as _;
use serde_json::{Map, Value, json};
use tokio::sync::Mutex;

use crate::node::VaultNode;

/// The operations that wait for the approval of key holders, on the leader.
#[derive(Default)]
pub(super) struct PendingOperations {
    break_glass: Mutex<Option<break_glass::BreakGlassOperation>>,
    rekey: Mutex<Option<rekey::Rekey>>,
    root_token: Mutex<Option<generate_root::RootTokenGeneration>>,
}

impl PendingOperations {
    /// Drops the operations that contain key material, because this node is sealed.
    pub fn clear(&self) {
        // An operation that holds the lock ends by itself, because it needs leadership.
        if let Ok(mut rekey) = self.rekey.try_lock() {
            rekey.take();
        }
        if let Ok(mut root_token) = self.root_token.try_lock() {
            root_token.take();
        }
    }
}

impl VaultNode {
    /// Waits briefly until the standby site has a change of the shares. Returns a warning if it does not.
    async fn confirm_shares_in_standby_site(&self) -> Option<String> {
        let site = self.replica()?.wait_for_standby_site().await.err()?;
        tracing::warn!(site, "the standby site has not confirmed a change of the key shares");
        Some(format!(
            "The standby site {site} has not confirmed this change. If the active site is lost now, only the \
             previous keys work. Keep them until `keystead operator raft site list` shows no lag."
        ))
    }
}

fn with_warning(mut answer: Map<String, Value>, warning: Option<String>) -> Map<String, Value> {
    if let Some(warning) = warning {
        answer.insert("warnings".to_owned(), json!([warning]));
    }
    answer
}
