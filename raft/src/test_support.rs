//! Frames, messages and log entries, for tests that act as a hostile node or read a node's log.
//!
//! The vault itself needs none of this.

pub use crate::{
    keys::root_key_proof::KeyHashes,
    transport::{
        conn::Method,
        handshake::{Channel, Hello, Refusal},
    },
};

/// Encoding of messages.
pub mod codec {
    pub use crate::codec::{decode, encode};
}

/// Log entries.
pub mod entry {
    pub use crate::log::entry::{Body, Header, Payload, decode, encode_blank, is_command, to_command};
    pub use crate::types::Member;
}

/// Frames of the cluster port.
pub mod frame {
    pub use crate::transport::frame::{
        Frame, HELLO_LIMIT, Kind, REPLICATION_LIMIT, REQUEST_LIMIT, read, write,
    };
}

/// Encryption of a root key to another node.
pub mod root_key_transport {
    pub use crate::keys::root_key_transport::encrypt;
}
