//! The canonical form of a request's path.
//!
//! Some things have several names: `sys/mounts/prod/` is `sys/mounts/prod`, and
//! `auth/userpass/users/Admin` is the user `admin`. A path gets its canonical form before the
//! request is authorized, and policies must allow both forms. Where the case of a name does not
//! matter, it does not matter in the rules either. Handlers must use the canonical form
//! unchanged. A handler that trims or lowercases a name would act on a path that no policy was
//! checked for.
//!
//! Secrets have one name only: paths of KV and cubbyhole mounts stay as the client sent them. The
//! exception is a write to a mount with the setting `trim_request_trailing_slashes`.

use std::borrow::Cow;

use crate::{
    auth::userpass::canonical_username,
    core::{Core, registry},
    logical::{ApiError, Operation, Request, RequestPath},
    state::{MountTable, Transaction},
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
/// Names below a mount need `mounts`. Without mounts they stay as the client sent them.
pub fn resolve(path: &mut RequestPath, operation: Operation, mounts: Option<&MountTable>) -> bool {
    let (canonical, folded_from) = canonical_path(path.sent(), operation, mounts);
    if is_current(path, &canonical, folded_from) {
        return false;
    }
    let canonical = canonical.into_owned();
    path.set_canonical(canonical, folded_from);
    true
}

/// Whether `path` has this canonical form, apart from its aliases.
fn is_current(path: &RequestPath, canonical: &str, folded_from: Option<usize>) -> bool {
    canonical == path.with_aliases().unwrap_or(path.as_str())
        && (folded_from.is_none() || folded_from == path.folded_from())
}

/// Returns the path that policies and handlers see in a request to `path`, apart from its aliases.
///
/// That of a LIST request ends in a slash.
pub fn request_path(path: &str, operation: Operation, mounts: &MountTable) -> Result<RequestPath, ApiError> {
    let path = RequestPath::from_decoded(path.trim_start_matches('/').to_owned());
    let mut path = path.map_err(|error| ApiError::invalid(format!("path: {error}")))?;
    if operation == Operation::List {
        path = path.into_folder();
    }
    resolve(&mut path, operation, Some(mounts));
    Ok(path)
}

/// Whether the canonical form of a path depends on the engine that is mounted there.
fn needs_mounts(path: &str) -> bool {
    names_auth_method(path) || is_below_secrets_engine(path)
}

fn is_below_secrets_engine(path: &str) -> bool {
    !path.starts_with("sys/") && !path.starts_with("auth/")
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

/// The canonical form of a path, and the index of the segment from which its case does not matter.
type Canonical<'p> = (Cow<'p, str>, Option<usize>);

/// Returns the canonical form of a path: without a final slash, with stored names.
pub fn canonical_path<'p>(sent: &'p str, operation: Operation, mounts: Option<&MountTable>) -> Canonical<'p> {
    // LIST requests need the slash at the end. For all others it has no meaning.
    let bare = match operation {
        Operation::List => sent,
        _ => sent.strip_suffix('/').unwrap_or(sent),
    };
    if names_auth_method(sent) {
        return with_stored_name(bare, lease_start(bare), mounts);
    }
    if is_below_secrets_engine(sent) {
        let trims = operation == Operation::Update
            && sent.ends_with('/')
            && mounts.and_then(|mounts| mounts.route(sent)).is_some_and(|(mount, _)| mount.trims_slashes());
        return with_stored_name(if trims { bare } else { sent }, 0, mounts);
    }
    if let Some(prefix) = LOWERCASE_NAMES.iter().find(|prefix| bare.starts_with(**prefix)) {
        let canonical = format!("{prefix}{}", bare[prefix.len()..].to_lowercase());
        return (canonical.into(), Some(prefix.matches('/').count()));
    }
    let unlocked = bare.strip_prefix(LOCKED_USERS).and_then(|below| below.split_once(UNLOCK));
    match unlocked {
        Some((accessor, name)) => {
            let name = canonical_username(name).unwrap_or_else(|| name.to_owned());
            let prefix = format!("{LOCKED_USERS}{accessor}{UNLOCK}");
            (format!("{prefix}{name}").into(), Some(prefix.matches('/').count()))
        }
        None => (bare.into(), None),
    }
}

/// Replaces the name in `<mount>/<folder>/<name>[/..]`, which begins at `start`, with its stored
/// form.
fn with_stored_name<'p>(path: &'p str, start: usize, mounts: Option<&MountTable>) -> Canonical<'p> {
    let stored = || {
        let (mount, below) = mounts?.route(&path[start..])?;
        let mut segments = below.splitn(3, '/');
        let (folder, name) = (segments.next()?, segments.next()?);
        let stored = registry::engine(mount)?.canonical_name(folder, name)?;
        let (before, rest) = path.split_at(path.len() - below.len() + folder.len() + 1);
        Some((format!("{before}{stored}{}", &rest[name.len()..]).into(), Some(before.matches('/').count())))
    };
    stored().unwrap_or((path.into(), None))
}

impl Core {
    /// Sets the canonical form of a request's path, see [`resolve`]. Returns whether it changed.
    ///
    /// Uses the mounts that this node knows.
    pub(crate) fn resolve_path(&self, request: &mut Request) -> bool {
        // Without the mounts, the request is not authorized either.
        let mounts = match needs_mounts(request.path.sent()) {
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
        if !needs_mounts(path.sent()) {
            return Ok(());
        }
        let mounts = self.mounts.table(&unsealed.barrier, txn)?;
        let (canonical, folded_from) = canonical_path(path.sent(), operation, Some(&mounts));
        match is_current(path, &canonical, folded_from) {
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
        let mounts = registry::mounts_at_default_paths().unwrap();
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
