//! The HTTP side of a node.
//!
//! `listener` accepts connections and limits what their clients can use. `vault` translates the
//! requests of the Vault API for [`Core`](crate::core::Core).

mod listener;
mod vault;

pub use self::listener::{
    ListenerRules, MAX_CONNECTIONS, ResponseHeaders, SNAPSHOT_ROOT_HEADER, ShutdownOutcome, Socket,
    TlsSource, serve,
};
