//! What secrets engines and auth methods are built from.
//!
//! Reading order: [`Engine`], [`mod@route`], [`MountView`], [`NamedRecord`], [`AuthMethod`].
//! `CONTRIBUTING.md` has examples.

mod action;
mod auth_method;
mod call_budget;
mod engine;
pub mod help;
mod holdings;
pub mod hsm;
mod http_client;
pub mod jws;
pub mod leases;
pub mod lockout;
mod login_log;
pub mod mfa;
mod named_record;
pub mod openapi;
pub mod route;
mod signer;
mod templates;
mod token_params;
mod view;

pub use self::{
    action::{EngineRoute, OwnName, dispatch, reads, writes},
    auth_method::{AuthMethod, Login, login_response, renew_groups},
    call_budget::CallBudget,
    engine::{Description, Engine, EngineRequest, FindDenial, list_response, to_json_bytes},
    holdings::{Effects, Holdings, Keys},
    http_client::{HttpClient, HttpError},
    login_log::LoginLog,
    named_record::NamedRecord,
    route::{Access, Also, Omitted, route},
    signer::{ParsedKey, Signer},
    templates::{TemplateError, Templates},
    token_params::{TokenFields, TokenParams, check_cidrs},
    view::MountView,
};
pub use crate::lease::secret::{LeaseTerms, SecretLease};
