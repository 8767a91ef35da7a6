//! Endpoints about the keys that protect the vault: key shares, the root key, the barrier key.

pub mod break_glass;
pub mod key_rotation;
pub mod rekey;
pub mod share_backup;
