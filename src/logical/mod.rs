//! The requests and responses of the vault, independent of HTTP, as in Vault's package `logical`.
//!
//! The main types are [`Request`], [`Response`] and [`ApiError`]. The rest parses what a request
//! contains: its path, JSON body, fields and durations. The parsers reject ambiguous input, and
//! their errors never repeat a value that a client has sent.

pub mod client_address;
mod credential;
mod error;
pub mod fields;
mod glob;
pub mod go_json;
pub mod go_template;
pub mod json;
mod page;
mod path;
mod raw_http;
pub mod record;
mod request;
mod response;
pub mod settings;
pub mod time;
mod timestamp;
pub mod uuid;

pub use self::credential::{Credential, KesCredential, SigV4Credential};
pub use self::path::MAX_PATH_SEGMENTS;
#[cfg(test)]
pub use self::path::{MAX_PATH_BYTES, MAX_SEGMENT_BYTES};
pub use self::{
    error::{ApiError, KeyErrorCode},
    glob::glob_matches,
    page::Page,
    path::{RequestPath, RequestPathError, segments},
    raw_http::{HttpResponse, METHOD_HEADER},
    request::{Operation, Request, new_request_id, not_enough_memory, parse_body, parse_query},
    response::{
        Auth, Download, HandlerResult, HealthState, KvVersion, Logical, Response, ResponseBody, WrapInfo,
        map_to_text, serialize_exposed, text_to_map,
    },
    timestamp::Timestamp,
};
