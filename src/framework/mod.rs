//! What secrets engines and auth methods are built from.
//!
//! Reading order: [`Engine`], [`mod@route`], [`AuthMethod`]. `CONTRIBUTING.md` has an example.

mod auth_method;
mod engine;
pub mod lockout;
pub mod openapi;
pub mod route;
pub mod token_params;

pub use self::{
    auth_method::{AuthMethod, login_response},
    engine::{Description, Engine, EngineRequest, list_response, to_json_bytes},
    route::{ANY_FIELDS, EngineRoute, route},
};
