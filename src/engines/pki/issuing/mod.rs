//! Signing certificates.
//!
//! Each endpoint collects the [`Names`], checks them against a role, and builds a template. An
//! [`Authority`] adds the limits of the issuer, and signs. Requests for CAs get a role from their fields.

mod algorithms;
mod authority;
mod ca_fields;
mod format;
mod intermediate;
mod leaf;
mod lifetime;
mod names;

use self::authority::Authority;
pub use self::{
    algorithms::{key_bits, key_type, rsa_hash, signature_algorithm},
    authority::store,
    ca_fields::{CaFields, NO_URLS, SubjectFields},
    format::{Format, FormatFields},
    leaf::sign_names,
    lifetime::{LifetimeFields, parse_not_after},
    names::{NameFields, Names},
};
use crate::{
    framework::{Access, EngineRoute, reads, route, writes},
    logical::Operation::Update,
};

pub fn routes() -> Vec<EngineRoute> {
    let post = |path, handler| -> EngineRoute { route(path, &[Update], Access::Token, handler) };
    vec![
        // These go to the leader only if their role stores certificates.
        post("issue/{role}", reads(leaf::issue)).returns_private_key(),
        post("sign/{role}", reads(leaf::sign)),
        post("sign-verbatim/{role}", reads(leaf::sign_verbatim)),
        post("issuer/{issuer_ref}/issue/{role}", reads(leaf::issue)).returns_private_key(),
        post("issuer/{issuer_ref}/sign/{role}", reads(leaf::sign)),
        post("issuer/{issuer_ref}/sign-verbatim/{role}", reads(leaf::sign_verbatim)),
        post("sign-verbatim", writes(leaf::sign_verbatim_without_role)),
        post("issuer/{issuer_ref}/sign-verbatim", writes(leaf::sign_verbatim_without_role)),
        post("root/sign-intermediate", writes(intermediate::sign)),
        post("issuer/{issuer_ref}/sign-intermediate", writes(intermediate::sign)),
        route("root/sign-self-issued", &[Update], Access::Sudo, writes(intermediate::sign_self_issued)),
        post("issuer/{issuer_ref}/sign-self-issued", writes(intermediate::sign_self_issued)),
    ]
}
