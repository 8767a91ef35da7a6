//! The latest moves of mounts. `sys/remount/status/<id>` shows them.

use bincode::{Decode, Encode};

use super::Transaction;
use crate::logical::{ApiError, record::record};

/// Path of the list among the records of the vault.
const MOVES_PATH: [&str; 1] = ["mount-moves"];
const MAX_MOVES: usize = 32;

/// A finished move of a mount (`sys/remount`).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct MountMove {
    /// Migration id that `sys/remount` returned to the client.
    pub id: String,
    /// Former path of the mount.
    pub from: String,
    /// New path of the mount.
    pub to: String,
}

#[derive(Default, Encode, Decode)]
struct MountMoves(Vec<MountMove>);
record!(MountMoves, MOUNT_MOVES);

impl MountMove {
    /// Returns the latest moves, oldest first.
    pub fn load_all(txn: &mut Transaction) -> Result<Vec<Self>, ApiError> {
        Ok(txn.load::<MountMoves>(&MOVES_PATH)?.unwrap_or_default().0)
    }

    /// Appends this move to the stored list, and removes the oldest if the list is full.
    pub fn store(self, txn: &mut Transaction) -> Result<(), ApiError> {
        let mut moves = Self::load_all(txn)?;
        moves.push(self);
        let excess = moves.len().saturating_sub(MAX_MOVES);
        moves.drain(..excess);
        txn.store(&MOVES_PATH, &MountMoves(moves))
    }
}
