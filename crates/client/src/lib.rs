//! The Rust client of Keystead: keys, encryption and KV secrets on a cluster.
//!
//! ```no_run
//! use keystead_client::{Ciphertext, Client, Config, EncryptionContext, KeyOptions};
//!
//! # async fn example() -> Result<(), keystead_client::Error> {
//! // Reads VAULT_ADDR, VAULT_CACERT, and VAULT_TOKEN or other credentials.
//! let client = Client::connect(Config::from_env()?).await?;
//! client.create_key("orders", &KeyOptions::default()).await?;
//!
//! let context = EncryptionContext::new().with("customer", "1042");
//! let stored = client.encrypt("orders", b"4111 1111", &context).await?.to_string();
//!
//! let ciphertext: Ciphertext = stored.parse()?; // It knows the name of its key.
//! assert_eq!(client.decrypt(&ciphertext, &context).await?.expose(), b"4111 1111");
//! # Ok(())
//! # }
//! ```
//!
//! | task | start with |
//! |---|---|
//! | connect and log in | [`Config`], [`Login`], [`Client::connect`] |
//! | manage keys | [`Client::create_key`] and the methods below it |
//! | encrypt short messages | [`Client::encrypt`], [`Client::decrypt`] |
//! | encrypt files | [`Client::generate_data_key`], and `examples/encrypt_file.rs` |
//! | read and write secrets | [`Client::kv`] |
//! | name a user in the audit log | [`Client::with_context`] |
//! | check the cluster | [`Client::health`] |
//! | call another endpoint | [`Client::send`] |
//! | read its response, such as a status | [`documents`] |
//! | send plain HTTP, as the command line does | [`transport`] |
//!
//! # Failover and retries
//! Requests go to one address until it fails, and then to the next one. After all have failed, the
//! client pauses and tries again, [`Config::max_retries`] times.
//!
//! Reads, encryption, decryption, data keys and logins are repeated after any failure of a node. A
//! change is repeated only if it is certain that no node has executed it. Otherwise the result is
//! [`Error::OutcomeUnknown`]. So one call never rotates a key twice.
//!
//! # Tokens
//! The client renews its token after half of its lifetime. Unless it was given a token, it logs
//! in again when the token cannot be renewed or the server refuses it. Concurrent requests share
//! that login.
//!
//! # Secrets in memory
//! Plaintexts, tokens and request bodies are wiped when they are dropped, and cannot be printed.
//! The buffers of HTTP, TLS and the JSON parser can keep copies.

#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod ciphertext;
mod client;
mod cluster;
mod config;
mod context;
pub mod documents;
mod encryption;
pub mod environment;
mod error;
mod health;
mod keys;
mod kv;
mod secret;
mod session;
#[cfg(test)]
mod tests;
pub mod transport;

pub use ciphertext::Ciphertext;
pub use client::Client;
pub use cluster::{Request, Response};
pub use config::{Config, Login, POD_TOKEN_FILE};
pub use context::{EncryptionContext, OperationContext};
pub use encryption::DataKey;
pub use error::{ERROR_HEADER, Error};
pub use health::{Health, NodeState};
pub use keys::{KeyMetadata, KeyOptions, KeyState};
pub use keystead_tls::ClientTls;
pub use kv::{Kv, Versioned};
pub use secret::{Plaintext, SecretString};

/// Makes `cargo test --doc` compile the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
