//! The requests and responses of the vault, independent of HTTP, as in Vault's package `logical`.
//!
//! The main types are [`Request`](request::Request), [`Response`](response::Response) and
//! [`ApiError`](error::ApiError). The other modules parse what a request contains: its path, JSON
//! body, fields and durations. They reject ambiguous input, and their errors never repeat a value
//! that a client has sent.

pub mod client_address;
pub mod error;
pub mod fields;
pub mod glob;
pub mod go_json;
pub mod json;
pub mod page;
pub mod path;
pub mod record;
pub mod request;
pub mod response;
pub mod time;
pub mod timestamp;
pub mod uuid;
