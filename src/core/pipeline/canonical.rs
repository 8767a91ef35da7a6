//! The canonical form of a request's path.
//!
//! Some things have several names: `sys/mounts/prod/` is `sys/mounts/prod`, and
//! `auth/userpass/users/Admin` is the user `admin`. A path gets its canonical form before the
//! request is authorized, and policies must allow both forms. Handlers must use the canonical form
//! unchanged. A handler that trims or lowercases a name would act on a path that no policy was
//! checked for.
//!
//! Secrets have one name only: paths of KV and cubbyhole mounts stay as the client sent them. The
//! exception is a write to a mount with the setting `trim_request_trailing_slashes`.

use std::borrow::Cow;

use crate::{
    auth::userpass::canonical_username,
    core::{Core, registry},
    logical::{
        error::ApiError,
        path::RequestPath,
        request::{Operation, Request},
    },
    state::{mounts::MountTable, transaction::Transaction},
    token::Unsealed,
};

/// Endpoints whose names are stored in lower case.
const LOWERCASE_NAMES: [&str; 3] =
    ["sys/policies/acl/", "sys/policy/", "sys/config/auditing/request-headers/"];
/// Endpoints with the id of a lease or a prefix of ids. The id of a lease begins with the canonical
/// path of the request that created the lease.
const LEASES: [&str; 9] = [
    "sys/leases/lookup/",
    "sys/leases/renew/",
    "sys/leases/revoke/",
    "sys/leases/revoke-force/",
    "sys/leases/revoke-prefix/",
    "sys/renew/",
    "sys/revoke/",
    "sys/revoke-force/",
    "sys/revoke-prefix/",
];
const LOCKED_USERS: &str = "sys/locked-users/";
const UNLOCK: &str = "/unlock/";

/// Sets the canonical form of a path: no final slash, names as stored. Returns whether it changed.
///
/// Names below auth methods need `mounts`. Without mounts they stay as the client sent them.
pub fn resolve(path: &mut RequestPath, operation: Operation, mounts: Option<&MountTable>) -> bool {
    let canonical = canonical_path(path.sent(), operation, mounts);
    if canonical == path.as_str() {
        return false;
    }
    let canonical = canonical.into_owned();
    path.set_canonical(canonical);
    true
}

/// Whether the canonical form of a path depends on the mount table.
///
/// That is so for names of auth methods, and for a slash that a mount may remove.
fn needs_mounts(path: &str, operation: Operation) -> bool {
    names_auth_method(path) || is_write_to_folder(path, operation)
}

fn is_write_to_folder(path: &str, operation: Operation) -> bool {
    operation == Operation::Update && path.ends_with('/')
}

/// Whether a path is below an auth method other than `token`, or names leases of such a method.
fn names_auth_method(path: &str) -> bool {
    let named = &path[lease_start(path)..];
    named.strip_prefix("auth/").is_some_and(|below| below.split('/').next() != Some("token"))
}

/// The index of the lease id in a path; 0 if there is none.
fn lease_start(path: &str) -> usize {
    match path.starts_with("sys/") {
        true => {
            LEASES.iter().find(|endpoint| path.starts_with(**endpoint)).map_or(0, |endpoint| endpoint.len())
        }
        false => 0,
    }
}

/// Returns the canonical form of a path: without a final slash, with stored names.
pub fn canonical_path<'p>(sent: &'p str, operation: Operation, mounts: Option<&MountTable>) -> Cow<'p, str> {
    // LIST requests need the slash at the end. For all others it has no meaning.
    let bare = match operation {
        Operation::List => sent,
        _ => sent.strip_suffix('/').unwrap_or(sent),
    };
    if names_auth_method(sent) {
        let named = &bare[lease_start(bare)..];
        return match mounts.and_then(|mounts| mounts.route(named)) {
            Some((mount, below)) => match registry::auth_method(mount) {
                Some(method) => below_method(bare, bare.len() - below.len(), |folder, name| {
                    method.canonical_name(folder, name)
                }),
                None => Cow::Borrowed(bare),
            },
            None => Cow::Borrowed(bare),
        };
    }
    if !sent.starts_with("sys/") && !sent.starts_with("auth/") {
        let trims = is_write_to_folder(sent, operation)
            && mounts.and_then(|mounts| mounts.route(sent)).is_some_and(|(mount, _)| mount.trims_slashes());
        return Cow::Borrowed(if trims { bare } else { sent });
    }
    if let Some(prefix) = LOWERCASE_NAMES.iter().find(|prefix| bare.starts_with(**prefix)) {
        return Cow::Owned(format!("{prefix}{}", bare[prefix.len()..].to_lowercase()));
    }
    let unlocked = bare.strip_prefix(LOCKED_USERS).and_then(|below| below.split_once(UNLOCK));
    match unlocked {
        Some((accessor, name)) => {
            let name = canonical_username(name).unwrap_or_else(|| name.to_owned());
            Cow::Owned(format!("{LOCKED_USERS}{accessor}{UNLOCK}{name}"))
        }
        None => Cow::Borrowed(bare),
    }
}

/// Replaces the name in `<folder>/<name>[/..]`, which begins at `start`, with the result of
/// `stored`.
fn below_method(path: &str, start: usize, stored: impl Fn(&str, &str) -> Option<String>) -> Cow<'_, str> {
    let mut segments = path[start..].splitn(3, '/');
    let (Some(folder), Some(name)) = (segments.next(), segments.next()) else { return Cow::Borrowed(path) };
    match stored(folder, name) {
        Some(stored) if stored != name => {
            let start = start + folder.len() + 1;
            Cow::Owned(format!("{}{stored}{}", &path[..start], &path[start + name.len()..]))
        }
        _ => Cow::Borrowed(path),
    }
}

impl Core {
    /// Sets the canonical form of a request's path, see [`resolve`]. Returns whether it changed.
    ///
    /// Uses the mounts that this node knows.
    pub(crate) fn resolve_path(&self, request: &mut Request) -> bool {
        // Without the mounts, the request is not authorized either.
        let mounts = match needs_mounts(request.path.sent(), request.operation) {
            true => self.cached_record(&self.mounts).ok().flatten(),
            false => None,
        };
        resolve(&mut request.path, request.operation, mounts.as_deref())
    }

    /// Refuses a path whose canonical form was derived from an outdated mount table.
    pub(in crate::core) fn check_path(
        &self,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        let (path, operation) = (&request.path, request.operation);
        if !needs_mounts(path.sent(), operation) {
            return Ok(());
        }
        let mounts = self.mounts.table(&unsealed.barrier, txn)?;
        match canonical_path(path.sent(), operation, Some(&mounts)) == path.as_str() {
            true => Ok(()),
            false => Err(ApiError::Busy("the mounts have changed meanwhile; try again".to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_have_one_canonical_path() {
        use Operation::{Delete, List, Read, Update};
        let mounts = registry::mounts_with_all_auth_methods().unwrap();
        for (sent, operation, canonical) in [
            ("sys/mounts/Prod/", Delete, "sys/mounts/Prod"),
            ("sys/policies/acl/Team/A/", Read, "sys/policies/acl/team/a"),
            ("sys/policies/acl/", List, "sys/policies/acl/"),
            ("sys/policy/Admin", Update, "sys/policy/admin"),
            ("sys/policies/password/Long", Read, "sys/policies/password/Long"),
            ("sys/config/auditing/request-headers/X-Id", Read, "sys/config/auditing/request-headers/x-id"),
            ("sys/locked-users/auth_1A/unlock/ Ann  B", Update, "sys/locked-users/auth_1A/unlock/ann b"),
            ("auth/token/roles/CI/", Read, "auth/token/roles/CI"),
            ("auth/userpass/users/Admin", Update, "auth/userpass/users/admin"),
            ("auth/userpass/users/\u{a0}admin /password/", Update, "auth/userpass/users/admin/password"),
            ("auth/userpass/users/ ", Update, "auth/userpass/users/ "),
            ("auth/userpass/login/Ann", Update, "auth/userpass/login/ann"),
            ("auth/userpass/users/", List, "auth/userpass/users/"),
            ("auth/approle/role/App/secret-id/", List, "auth/approle/role/app/secret-id/"),
            ("auth/approle/role/App/Secret-ID", Read, "auth/approle/role/app/Secret-ID"),
            ("auth/cert/certs/Web/", Read, "auth/cert/certs/web"),
            ("auth/cert/crls/Root", Read, "auth/cert/crls/Root"),
            ("auth/nosuch/users/A/", Read, "auth/nosuch/users/A"),
            (
                "sys/leases/revoke-prefix/auth/userpass/login/Ann/",
                Update,
                "sys/leases/revoke-prefix/auth/userpass/login/ann",
            ),
            (
                "sys/leases/lookup/auth/userpass/login/Ann/",
                List,
                "sys/leases/lookup/auth/userpass/login/ann/",
            ),
            ("sys/revoke-prefix/secret/A/", Update, "sys/revoke-prefix/secret/A"),
            ("secret/data/ A /", Read, "secret/data/ A /"),
            ("cubbyhole/A/", Read, "cubbyhole/A/"),
            ("", Read, ""),
        ] {
            let mut path = RequestPath::from_decoded(sent.to_owned()).unwrap();
            resolve(&mut path, operation, Some(&mounts));
            assert_eq!((path.as_str(), path.sent()), (canonical, sent));
            assert_eq!(path.sent_if_different(), (canonical != sent).then_some(sent));
            // What follows from the path as sent does not depend on what it was taken for before.
            resolve(&mut path, operation, None);
            resolve(&mut path, operation, Some(&mounts));
            assert_eq!((path.as_str(), path.sent()), (canonical, sent));
        }
    }
}
