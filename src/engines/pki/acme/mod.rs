//! The ACME server of a PKI mount (RFC 8555). `docs/acme.md` describes it for users.
//!
//! All state is in records, so an order can continue on any node, also after a failover.
//!
//! Reading order: `request` authenticates a message to a `directory`. Then `account`, `order`,
//! `challenge` and `certificate` follow the steps of a client. `validation` calls its servers.

mod account;
mod binding;
mod certificate;
mod challenge;
mod config;
mod directory;
mod dns;
mod identifier;
mod jws;
mod limits;
mod management;
mod network;
mod nonce;
mod order;
mod problem;
mod request;
mod validation;

use self::request::{get, post, post_as_account};
pub(super) use self::{
    account::ACCOUNTS,
    binding::{BINDINGS, tidy_binding},
    management::{Tidied, tidy_account},
    nonce::collect_garbage,
};
use crate::{
    framework::{Access, EngineRoute, MountView, reads, route, writes},
    logical::{
        ApiError,
        Operation::{Delete, List, Read, Update},
        Timestamp,
    },
};

/// The first part of the paths of all records, and of the names of all tasks.
pub(super) const ACME: &str = "acme";

const HOUR_MS: u64 = 3_600_000;

/// Returns the endpoints for operators, and those of the four kinds of directories.
pub(super) fn routes() -> Vec<EngineRoute> {
    let mut routes = vec![
        route("config/acme", &[Read], Access::Token, reads(config::read)),
        route("config/acme", &[Update], Access::Token, writes(config::write)),
        route("eab", &[List], Access::Token, reads(binding::list)),
        route("eab/{key_id}", &[Delete], Access::Token, writes(binding::delete)),
        route("acme/mgmt/account/keyid", &[List], Access::Token, reads(management::list)),
        route("acme/mgmt/account/keyid/{keyid}", &[Read], Access::Token, reads(management::read)),
        route("acme/mgmt/account/keyid/{keyid}", &[Update], Access::Token, writes(management::write)),
    ];
    let of_directory = [
        route("new-eab", &[Update], Access::Token, writes(binding::create)),
        get("directory", directory::read),
        get("new-nonce", nonce::read),
        get("renewal-info/{certificate_id}", certificate::renewal_info),
        post("new-account", account::create),
        post("revoke-cert", certificate::revoke),
        post_as_account("account/{kid}", account::update),
        post_as_account("account/{kid}/orders", order::list),
        post_as_account("key-change", account::change_key),
        post_as_account("new-order", order::create),
        post_as_account("orders", order::list),
        post_as_account("order/{order_id}", order::read),
        post_as_account("order/{order_id}/finalize", certificate::finalize),
        post_as_account("order/{order_id}/cert", certificate::download),
        post_as_account("authorization/{auth_id}", challenge::update_authorization),
        post_as_account("challenge/{auth_id}/{challenge_type}", challenge::accept),
    ];
    for prefix in ["", "roles/{role}/", "issuer/{issuer_ref}/", "issuer/{issuer_ref}/roles/{role}/"] {
        // The table is built once, in a `static`.
        let path = |below: &str| format!("{prefix}acme/{below}").leak();
        routes.extend(of_directory.map(|route| EngineRoute { path: path(route.path), ..route }));
    }
    routes
}

/// Runs a task whose name begins with [`ACME`].
pub(super) fn run_task(task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
    match task {
        [_, account::RELEASE_TASK, id] => account::release(id, view),
        [_, order::REMOVAL_TASK, account, id] => order::remove(account, id, view),
        [_, challenge::RETRY_TASK, account, authorization] => challenge::retry(account, authorization, view),
        _ => Err(ApiError::invalid("unknown task")),
    }
}

/// Formats a time as in RFC 3339, without a fraction.
fn time_text(ms: u64) -> String {
    Timestamp::from_unix((ms / 1_000).cast_signed()).whole_seconds()
}
