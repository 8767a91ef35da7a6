//! Operations that a threshold of key holders must approve by entering their shares.
//!
//! Read `share_quorum` first: it collects the shares for `rekey`, `generate_root` and `break_glass`.

pub(super) mod break_glass;
mod generate_root;
mod rekey;
mod share_quorum;
mod verify_share;

use tokio::sync::Mutex;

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
