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

/// Parses a UUID in the form that [`format()`] returns. `None` for any other text.
pub fn parse(text: &str) -> Option<[u8; 16]> {
    let mut bytes = [0; 16];
    hex::decode_to_slice(text.replace('-', ""), &mut bytes).ok()?;
    (format(&bytes) == text).then_some(bytes)
}
