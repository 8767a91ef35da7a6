//! The secrets engine `transit`: it encrypts and signs with keys that never leave the vault.
//!
//! The crate [`keystead_keys`] has the rules and the algorithms. This module parses requests, stores
//! keys, and decides where the work runs. `docs/keys.md` describes the engine for its users.
//!
//! Reading order: the routes in this file, [`store`], [`batch`], then [`encrypt`].

mod backup;
mod batch;
mod certificates;
mod config;
mod encrypt;
mod import;
mod kes;
mod keys;
mod life_cycle;
mod sign;
mod store;

use std::sync::LazyLock;

use keystead_keys::{Error, SLOW_STACK_BYTES};

use super::tools;
use crate::{
    framework::{
        Access, Also, Description, Effects, Engine, EngineRequest, EngineRoute, Holdings, Keys, MountView,
        OwnName, dispatch, hsm, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult, KeyErrorCode,
        Operation::{Delete, List, Read, Update},
    },
    policy::Capability,
    secret::wiping_stack,
    state::{CpuQueue, Preparation},
};

/// Maximum length of the versions in the response of a request that writes. That response is part
/// of a log entry, whose size is limited.
const MAX_RECORDED_BYTES: usize = 256 << 10;

/// A new alias takes a name, so the client must be allowed to create a key of that name.
const TAKES_NAMES: Also = Also::Needs(Capability::Update, "keys/<aliases>");
/// In Vault, only the configuration of a key can stop its use.
const CONFIGURES: Also = Also::NeedsIfWildcard(Capability::Update, "keys/{name}/config");

/// The secrets engine `transit`.
pub struct Transit;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[&[store::VERSIONS], import::WRAPPING_KEY],
        warning: "Keys and key versions that are newer than the restored data are lost, and their \
                  ciphertexts cannot be decrypted. The next rotation uses the same version number for \
                  another key.",
    }),
    effects: Effects::OnKeys,
    secret_fields: &["export/keys", "backup", "datakey/plaintext", "datakey/key_pairs"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "transit",
    type_name: "transit",
    feature_level: 4,
    holdings: HOLDINGS,
    help: "Encrypts, decrypts, signs and verifies data with keys that stay in the vault. It stores no data.",
    routes: routes_of_a_key()
        .into_iter()
        .map(|route| route.aliases(|name, view| Ok(store::own_name(name, view)?.map(OwnName::Exact))))
        .chain(other_routes())
        .chain(kes::routes())
        .collect(),
});

/// The routes that name a key by its name, an alias or its id.
fn routes_of_a_key() -> Vec<EngineRoute> {
    let read = |path, handler| route(path, &[Read], Access::Token, handler);
    let post = |path, handler| route(path, &[Update], Access::Token, handler);
    let delete = |path, handler| route(path, &[Delete], Access::Token, handler);
    vec![
        post("encrypt/{name}", reads(encrypt::encrypt)).exists(encrypt::key_exists),
        post("decrypt/{name}", reads(encrypt::decrypt)).also_without_quorum(),
        post("rewrap/{name}", reads(encrypt::rewrap)),
        post("datakey/{plaintext}/{name}", reads(encrypt::data_key)),
        post("sign/{name}", reads(sign::sign)),
        post("sign/{name}/{urlalgorithm}", reads(sign::sign)),
        post("verify/{name}", reads(sign::verify)).also_without_quorum(),
        post("verify/{name}/{urlalgorithm}", reads(sign::verify)).also_without_quorum(),
        post("hmac/{name}", reads(sign::hmac)),
        post("hmac/{name}/{urlalgorithm}", reads(sign::hmac)),
        read("keys/{name}", reads(keys::read)).also_without_quorum(),
        delete("keys/{name}", writes(keys::delete)),
        post("keys/{name}/config", writes(keys::configure)),
        post("keys/{name}/rotate", writes(keys::rotate)),
        post("keys/{name}/trim", writes(keys::trim)),
        read("keys/{name}/metadata", reads(life_cycle::read_metadata))
            .also(&[Also::NeedsIfWildcard(Capability::Read, "keys/{name}")]),
        post("keys/{name}/metadata", writes(life_cycle::write_metadata)).also(&[CONFIGURES, TAKES_NAMES]),
        post("keys/{name}/enable", writes(life_cycle::enable)).also(&[CONFIGURES]),
        post("keys/{name}/disable", writes(life_cycle::disable)).also(&[CONFIGURES]),
        delete("keys/{name}/scheduled", writes(life_cycle::schedule_deletion))
            .also(&[Also::Needs(Capability::Delete, "keys/{name}")]),
        post("keys/{name}/cancel-deletion", writes(life_cycle::cancel_deletion)).also(&[CONFIGURES]),
        post("keys/{name}/csr", reads(certificates::create_csr)),
        post("keys/{name}/set-certificate", writes(certificates::set_chain)),
        post("keys/{name}/import_version", writes(import::import_version)),
        read("export/{type}/{name}", reads(backup::export)).returns_private_key(),
        read("export/{type}/{name}/{version}", reads(backup::export)).returns_private_key(),
        read("byok-export/{destination_name}/{name}", reads(import::export_wrapped)),
        read("byok-export/{destination_name}/{name}/{version}", reads(import::export_wrapped)),
        read("backup/{name}", writes(backup::backup)).returns_private_key(),
    ]
}

fn other_routes() -> Vec<EngineRoute> {
    let read = |path, handler| route(path, &[Read], Access::Token, handler);
    let post = |path, handler| route(path, &[Update], Access::Token, handler);
    let random = reads(|request, fields, _| tools::random(path_below(request), fields));
    vec![
        route("keys", &[List], Access::Token, reads(keys::list)),
        route("metadata", &[List], Access::Token, reads(life_cycle::list_metadata))
            .also(&[Also::NeedsIfWildcard(Capability::List, "keys/")]),
        // These two refuse an alias: a client that creates a key must not get the key of another one.
        post("keys/{name}", writes(keys::create)).also(&[TAKES_NAMES]),
        post("keys/{name}/import", writes(import::import)).also(&[TAKES_NAMES]),
        read("wrapping_key", writes(import::read_wrapping_key)),
        post("restore", writes(backup::restore)),
        post("restore/*", writes(backup::restore)),
        read("config/keys", reads(config::read_keys)),
        post("config/keys", writes(config::write_keys)),
        read("cache-config", reads(config::read_cache)),
        post("cache-config", writes(config::write_cache)),
        post("hash", reads(hash)),
        post("hash/{urlalgorithm}", reads(hash)),
        post("random", random),
        post("random/*", random),
    ]
}

impl Engine for Transit {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn handle(&self, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
        hsm::destroy_unless_stored(view)?;
        dispatch(&DESCRIPTION.routes, request, view)
    }

    fn destructive_tasks(&self) -> &'static [(&'static str, &'static str)] {
        &[
            (store::DELETE, "the key"),
            (store::PRUNE, "removed versions of the key"),
            (hsm::DESTROY, "removed keys in the HSM"),
        ]
    }

    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        hsm::destroy_unless_stored(view)?;
        match *task {
            [hsm::DESTROY, name, ref ids @ ..] => hsm::destroy(name, ids, view),
            [store::ROTATE, name] => keys::rotate_when_due(name, view),
            [store::DELETE, name] => life_cycle::delete_when_due(name, view),
            [store::PRUNE, id] => store::prune(id, view),
            _ => Err(ApiError::invalid("unknown task")),
        }
    }
}

fn hash(request: &EngineRequest<'_>, fields: tools::HashFields, _: &mut MountView) -> HandlerResult {
    if !request.original.data.contains_key("input") {
        return Err(ApiError::invalid("input missing"));
    }
    tools::hash(path_below(request), fields)
}

/// Returns the path of a request without its first segment.
fn path_below<'a>(request: &EngineRequest<'a>) -> &'a str {
    request.path.split_once('/').map_or("", |(_, below)| below)
}

/// Returns a preparation that runs `work` on a thread of `queue`, and then wipes the stack.
fn slow_work<T: Send + Sync + 'static>(
    queue: CpuQueue,
    client: &str,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Preparation {
    Preparation::on_cpu(queue, client, || wiping_stack::<SLOW_STACK_BYTES, _>(work))
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::Invalid(text) => Self::Invalid(text),
            Error::InvalidCiphertext(text) => Self::Key(KeyErrorCode::InvalidCiphertext, text),
            Error::WrongUsage(text) => Self::Key(KeyErrorCode::WrongUsage, text),
            Error::Disabled(text) => Self::Key(KeyErrorCode::Disabled, text),
            Error::PendingDeletion(text) => Self::Key(KeyErrorCode::PendingDeletion, text),
            Error::Unavailable(text) => Self::Key(KeyErrorCode::Unavailable, text),
            Error::Internal(cause) => Self::internal("using a key", &cause),
        }
    }
}
