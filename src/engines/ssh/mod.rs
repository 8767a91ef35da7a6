//! The secrets engine `ssh`: certificates for users and hosts, and one-time passwords.
//!
//! Certificates are not stored, so every node signs them. `keystead_keys::ssh` has their format.

mod ca;
mod certificates;
mod otp;
mod role;

use std::sync::LazyLock;

use keystead_keys::SLOW_STACK_BYTES;

pub use self::ca::NO_CA;
use self::role::Role;
use crate::{
    framework::{
        Access::{Public, Token},
        Description, Effects, Engine, EngineRequest, Holdings, Keys, MountView, NamedRecord, Omitted,
        SecretLease, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::NoFields,
        json,
    },
    secret::wiping_stack,
    state::{CpuQueue, Preparation},
};

/// The secrets engine `ssh`.
pub struct Ssh;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[ca::PATH],
        warning: "A CA key that is newer than the restored data is lost. Check that your hosts trust the \
                  public key that the mount has now.",
    }),
    effects: Effects::None,
    secret_fields: &["private_key", "creds/key"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "ssh",
    type_name: "ssh",
    feature_level: 5,
    holdings: HOLDINGS,
    help: "Signs SSH certificates for users and hosts, and issues one-time passwords.",
    routes: vec![
        route("sign/{role}", &[Update], Token, reads(certificates::sign)),
        route("issue/{role}", &[Update], Token, reads(certificates::issue)).returns_private_key(),
        route("public_key", &[Read], Public, reads(ca::public_key)),
        route("config/ca", &[Read], Token, reads(ca::read)),
        route("config/ca", &[Update], Token, writes(ca::write)),
        route("config/ca", &[Delete], Token, writes(ca::delete)),
        route("roles", &[List], Token, reads(role::list)),
        route("roles/{role}", &[Read], Token, reads(Role::read)),
        route("roles/{role}", &[Update], Token, writes(role::write)).omitted(Omitted::Reset),
        route("roles/{role}", &[Delete], Token, writes(delete_role)),
        route("creds/{role}", &[Update], Token, writes(otp::create)),
        route("verify", &[Update], Public, writes(otp::verify)),
        route("lookup", &[Update], Token, reads(otp::lookup)),
        route("config/zeroaddress", &[Read], Token, reads(otp::read_zero_address)),
        route("config/zeroaddress", &[Update], Token, writes(otp::write_zero_address)),
        route("config/zeroaddress", &[Delete], Token, writes(otp::delete_zero_address)),
        route("tidy/dynamic-keys", &[Delete], Token, reads(tidy_dynamic_keys)),
    ],
});

impl Engine for Ssh {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn revoke_lease(&self, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
        otp::revoke(lease, view)
    }
}

fn delete_role(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    otp::remove_from_zero_address(request.param("role"), view)?;
    Role::delete(request, NoFields, view)
}

/// Only old releases of Vault have stored such keys.
fn tidy_dynamic_keys(_: &EngineRequest<'_>, _: NoFields, _: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(json::object([("message", "Removed 0 of 0 host keys.".into())])))
}

/// Returns a preparation that runs `work` on a thread of `queue`, and then wipes the stack.
fn on_cpu<T: Send + Sync + 'static>(
    queue: CpuQueue,
    request: &EngineRequest<'_>,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Preparation {
    Preparation::on_cpu(queue, &request.original.client_address, || wiping_stack::<SLOW_STACK_BYTES, _>(work))
}

/// Returns the items of a list with commas, without the spaces around them and without empty ones.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
