//! Operations that a threshold of key holders must approve by entering their shares.

pub(super) mod break_glass;
pub(super) mod generate_root;
pub(super) mod rekey;
mod share_quorum;
mod verify_share;
