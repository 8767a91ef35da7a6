//! The HTTP side of a node: listeners, and the front ends that they serve.
//!
//! - `listener` accepts connections, and limits what their clients can use. Start with [`serve`].
//! - A [`listener::FrontEnd`] is one HTTP API. It translates requests for
//!   [`Core`](crate::core::Core), and renders the responses. [`VaultApi`] in `vault` is the front end
//!   for Vault's clients, and [`kes`] has the one for MinIO's Key Encryption Service.
//!   [`MinioApi`] in `minio` answers `mc` and the key endpoints of RustFS.
//!   [`VaultApiWithConsole`] in `console` adds the web console to Vault's API.

mod console;
pub mod kes;
mod listener;
mod minio;
pub(crate) mod vault;

pub use self::{
    console::{STYLE, VaultApiWithConsole},
    listener::{ListenerRules, MAX_CONNECTIONS, ResponseHeaders, ShutdownOutcome, Socket, TlsSource, serve},
    minio::MinioApi,
    vault::{SNAPSHOT_ROOT_HEADER, VaultApi},
};
