//! The keys and issuers of a mount: their records, and the endpoints that manage them.
//!
//! An issuer is the certificate of a CA. It can sign if the mount also has its key. Several issuers
//! share one key after a renewal or a cross-signing.

mod catalog;
mod chain;
mod denials;
mod generate;
mod import;
mod issuer;
mod key;
mod manage_issuers;
mod manage_keys;

pub use self::{
    catalog::Catalog,
    denials::{check_denials, find_denial},
    issuer::{Issuer, LeafNotAfter, StoredIssuer},
    key::FOLDER as KEY_FOLDER,
};
use crate::{
    framework::{
        Access::{Public, Sudo, Token},
        EngineRoute, MountView, Omitted, reads, route, writes,
    },
    logical::Operation::{Delete, List, Patch, Read, Update},
};

pub fn routes() -> Vec<EngineRoute> {
    let post = |path, handler| -> EngineRoute { route(path, &[Update], Token, handler) };
    vec![
        post("root/generate/{exported}", writes(generate::root)).returns_private_key(),
        post("root/rotate/{exported}", writes(generate::root)).returns_private_key(),
        post("issuers/generate/root/{exported}", writes(generate::root)).returns_private_key(),
        post("intermediate/generate/{exported}", writes(generate::request)).returns_private_key(),
        post("issuers/generate/intermediate/{exported}", writes(generate::request)).returns_private_key(),
        post("intermediate/cross-sign", writes(generate::request)),
        post("intermediate/set-signed", writes(import::signed)),
        post("issuers/import/cert", writes(import::certificates)),
        post("issuers/import/bundle", writes(import::bundle)),
        post("config/ca", writes(import::bundle)),
        route("issuers", &[List], Public, reads(manage_issuers::list)),
        route("issuer/{issuer_ref}", &[Read], Token, reads(manage_issuers::read)),
        post("issuer/{issuer_ref}", writes(manage_issuers::write)).omitted(Omitted::Reset),
        route("issuer/{issuer_ref}", &[Patch], Token, writes(manage_issuers::write)),
        route("issuer/{issuer_ref}", &[Delete], Token, writes(manage_issuers::delete)),
        route("root", &[Delete], Sudo, writes(manage_issuers::delete_all)),
        route("config/issuers", &[Read], Token, reads(manage_issuers::read_default)),
        post("config/issuers", writes(manage_issuers::write_default))
            .omitted(Omitted::KeptExcept(&["default"])),
        post("root/replace", writes(manage_issuers::replace_root)),
        route("keys", &[List], Token, reads(manage_keys::list)),
        post("keys/generate/{exported}", writes(manage_keys::generate)).returns_private_key(),
        post("keys/import", writes(import::key)),
        route("key/{key_ref}", &[Read], Token, reads(manage_keys::read)),
        post("key/{key_ref}", writes(manage_keys::rename)).omitted(Omitted::Reset),
        route("key/{key_ref}", &[Delete], Token, writes(manage_keys::delete)),
        route("config/keys", &[Read], Token, reads(manage_keys::read_default)),
        post("config/keys", writes(manage_keys::write_default)).omitted(Omitted::Reset),
    ]
}

/// Logs a change of a CA once it is committed.
pub fn report(event: &'static str, id: &str, view: &mut MountView) {
    let (mount, id) = (view.mount_path().to_owned(), id.to_owned());
    view.after_commit(move || tracing::info!(mount, id, "{event}"));
}
