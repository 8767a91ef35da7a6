//! The secrets engine `database`: users that expire, and rotated passwords, for PostgreSQL and MySQL.
//!
//! Reading order: [`connection`], [`roles`], [`users`], [`driver`], [`rotation`].
//! `docs/design/leases.md` explains why no user outlives its lease.

mod connection;
mod credentials;
mod driver;
mod former;
mod names;
mod roles;
mod rotation;
#[cfg(test)]
mod tests;
mod users;

use std::{fmt::Display, sync::LazyLock};

pub use self::connection::PLUGINS;
use self::{connection::Connection, roles::Role};
use crate::{
    framework::{
        Access::Token, Description, Effects, Engine, Holdings, Keys, LeaseTerms, MountView, NamedRecord,
        SecretLease, reads, route, writes,
    },
    logical::{
        ApiError,
        Operation::{Delete, List, Read, Update},
    },
};

/// The secrets engine `database`.
pub struct Database;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[&[rotation::ACCOUNTS]],
        warning: "The passwords of connections and static roles may have been rotated since this state; \
                  set or rotate them again.",
    }),
    effects: Effects::OnLeases("Database users that were created since then have no lease; drop them."),
    secret_fields: &["connection_url", "password", "private_key", "tls_certificate_key"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| {
    let mut routes = vec![
        route("creds/{name}", &[Read], Token, writes(users::create)),
        route("config", &[List], Token, reads(Connection::list)),
        route("config/{name}", &[Read], Token, reads(Connection::read)),
        route("config/{name}", &[Update], Token, writes(connection::write)).exists(Connection::exists),
        route("config/{name}", &[Delete], Token, writes(connection::delete)),
        route("reset/{name}", &[Update], Token, writes(connection::reset)),
        route("reload/{plugin_name}", &[Update], Token, writes(connection::reload)),
        route("roles", &[List], Token, reads(Role::list)),
        route("roles/{name}", &[Read], Token, reads(Role::read)),
        route("roles/{name}", &[Update], Token, writes(roles::write)).exists(Role::exists),
        route("roles/{name}", &[Delete], Token, writes(Role::delete)),
    ];
    routes.extend(rotation::routes());
    Description {
        name: "database",
        type_name: "database",
        feature_level: 5,
        holdings: HOLDINGS,
        help: "Creates users that expire, and rotates passwords, in PostgreSQL, MySQL and MariaDB.",
        routes,
    }
});

impl Engine for Database {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        match task {
            [former::FOLDER, name, server] => former::forget_if_unused(name, server, view),
            [names::FOLDER, key] => names::forget_if_unused(key, view),
            _ => rotation::run_task(task, view),
        }
    }

    fn revoke_lease(&self, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
        users::revoke(lease, view)
    }

    fn renewal_terms(&self, lease: &SecretLease, view: &mut MountView) -> Result<LeaseTerms, ApiError> {
        users::renewal_terms(lease, view)
    }

    fn renew_lease(&self, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
        users::renew(lease, view)
    }

    fn gauges(&self, view: &mut MountView) -> Result<Vec<(metrics::Key, f64)>, ApiError> {
        rotation::gauges(view)
    }
}

/// The error 500, in the form that Vault gives to the failures of an engine.
fn failure(message: impl Display) -> ApiError {
    ApiError::Internal(format!("1 error occurred:\n\t* {message}\n\n"))
}
