//! UUIDs in text form (RFC 9562).

use super::new_request_id;
use crate::barrier::MountId;

/// Returns a random UUID, version 4.
pub fn random() -> String {
    format(&new_request_id().0)
}

/// Formats 16 bytes as a UUID.
pub fn format(bytes: &[u8; 16]) -> String {
    MountId(*bytes).to_string()
}
