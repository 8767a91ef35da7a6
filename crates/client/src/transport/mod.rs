//! HTTP/1.1 client for the Vault API, used by the typed [`Client`](crate::Client), by the command
//! line, and by seals.
//!
//! [`Client`] sends requests as its [`ClientConfig`] says and returns an [`HttpResponse`] or
//! a [`ClientError`]. It does not interpret bodies. Connections come from `hyper-util`. This module
//! adds what Vault's client does:
//!
//! - several addresses for one cluster ([`Client`]),
//! - one redirect, with the token sent again,
//! - `VAULT_TLS_SERVER_NAME`, which `reqwest` does not support,
//! - the proxy variables of Go programs ([`ProxySettings`]),
//! - error texts of Go's `net/http`, because scripts match them ([`ClientError`]).

mod address;
mod config;
mod connect;
mod error;
mod proxy;
mod requests;

pub use address::{Address, AddressError, Scheme, escape_path, escape_query};
pub use config::{ClientConfig, Token};
pub use error::{Cause, ClientError, Failure};
pub use proxy::ProxySettings;
pub use requests::{Client, HttpResponse};
