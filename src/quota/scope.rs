//! The requests that a quota applies to.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{logical::ApiError, state::MountTable};

/// The requests that a quota applies to.
/// These are all requests, those to a mount, those to paths in a mount, or logins with a role.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Scope {
    /// The path of the mount. Empty for everything.
    mount: String,
    /// The path in the mount, without a trailing slash. It can end with `*`.
    /// Empty for the whole mount.
    below: String,
    /// The role of logins. Empty for all requests.
    role: String,
}

/// The fields that say which requests a quota applies to.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ScopeFields {
    /// Path of a mount, or a path in a mount that may end with "*". Empty for all requests.
    pub path: String,
    /// Role of an auth method. The quota then applies only to logins with this role.
    role: String,
    /// Must not be true for a quota with a path.
    inheritable: bool,
}

/// How specific the scope of a quota is for a request. The most specific quota applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Specificity {
    /// The scope is the whole vault.
    Everything,
    /// The scope is the mount.
    Mount,
    /// The scope is a path prefix in the mount, with this length in bytes.
    Prefix(usize),
    /// The scope is exactly the path.
    Path,
    /// The scope is the role of the login.
    Role,
}

impl Scope {
    /// Parses the fields of a quota request. The caller has made their `path` canonical.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if there is no mount at the path, or if it has no roles.
    pub fn parse(fields: &ScopeFields, mounts: &MountTable) -> Result<Self, ApiError> {
        let path = fields.path.as_str();
        // Auth methods store role names in lower case.
        let role = fields.role.to_lowercase();
        if path.is_empty() {
            if !role.is_empty() {
                return Err(ApiError::invalid("'role' needs the 'path' of an auth method"));
            }
            return Ok(Self { mount: String::new(), below: String::new(), role });
        }
        if fields.inheritable {
            return Err(ApiError::invalid(
                "'inheritable' is only for quotas on a namespace: omit it, or omit 'path'",
            ));
        }
        // The path is not repeated, because audit entries contain errors in plain text.
        let (mount, below) = mounts.route(path).ok_or_else(|| {
            ApiError::invalid(
                "invalid mount path: the value of 'path' is not the path of an enabled auth method or secrets engine",
            )
        })?;
        let below = below.trim_end_matches('/').to_owned();
        if !role.is_empty() && (!below.is_empty() || !mount.has_login_roles()) {
            return Err(ApiError::invalid(
                "'path' must be exactly the path of an auth method that has roles",
            ));
        }
        Ok(Self { mount: mount.path.clone(), below, role })
    }

    /// Returns how specific the scope is for a request. `None` if the quota does not apply to it.
    /// `role` is the role if the request is a login.
    pub fn specificity(&self, path: &str, role: Option<&str>) -> Option<Specificity> {
        if self.mount.is_empty() {
            return Some(Specificity::Everything);
        }
        let below = match path.strip_prefix(self.mount.as_str()) {
            Some(below) => below.trim_end_matches('/'),
            None if self.mount.strip_suffix('/') == Some(path) => "",
            None => return None,
        };
        if !self.role.is_empty() {
            return (role == Some(self.role.as_str())).then_some(Specificity::Role);
        }
        match self.below.strip_suffix('*') {
            _ if self.below.is_empty() => Some(Specificity::Mount),
            Some(prefix) => below.starts_with(prefix).then_some(Specificity::Prefix(prefix.len())),
            None => (below == self.below).then_some(Specificity::Path),
        }
    }

    /// Whether the role of a login at `path` decides if the quota applies.
    pub fn depends_on_role(&self, path: &str) -> bool {
        !self.role.is_empty() && path.starts_with(self.mount.as_str())
    }

    /// Path of the mount or of the requests, in the format of `sys/quotas`.
    pub fn path(&self) -> String {
        format!("{}{}", self.mount, self.below)
    }

    /// Role of the logins that the quota applies to, or an empty string.
    pub fn role(&self) -> &str {
        &self.role
    }

    /// Updates the scope after a mount was moved. Returns whether the scope belongs to that mount.
    pub fn rename_mount(&mut self, from: &str, to: &str) -> bool {
        let moved = self.mount == from;
        if moved {
            to.clone_into(&mut self.mount);
        }
        moved
    }
}

/// Returns the quota that applies to a request: the one with the most specific scope.
pub fn most_specific<'q, Q>(
    quotas: &'q [Q],
    scope: impl Fn(&Q) -> &Scope,
    path: &str,
    role: Option<&str>,
) -> Option<&'q Q> {
    let named = quotas.iter().filter_map(|quota| Some((scope(quota).specificity(path, role)?, quota)));
    // No two quotas have the same scope, so the maximum is unique.
    named.max_by_key(|(specificity, _)| *specificity).map(|(_, quota)| quota)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        core::pipeline::canonical::canonical_path,
        logical::{Operation, fields::parse, text_to_map},
        state::MountEntry,
    };

    fn scope(data: &str) -> Result<Scope, String> {
        let mut mounts = MountTable::initial(true);
        mounts.enable(MountEntry::new("auth/approle/", "approle", "approle", "")).unwrap();
        let mut fields: ScopeFields = parse(&text_to_map(data).unwrap()).unwrap();
        let path = canonical_path(fields.path.trim_start_matches('/'), Operation::Update, Some(&mounts)).0;
        fields.path = path.into_owned();
        Scope::parse(&fields, &mounts).map_err(|error| error.to_string())
    }

    #[test]
    fn the_most_specific_quota_applies() {
        let quotas = [
            r#"{"path":""}"#,
            r#"{"path":"/secret"}"#,
            r#"{"path":"secret/data/*"}"#,
            r#"{"path":"secret/data/app*"}"#,
            r#"{"path":"secret/data/app/db/"}"#,
            r#"{"path":"auth/approle"}"#,
            r#"{"path":"auth/approle/login"}"#,
            r#"{"path":"auth/approle/","role":"web"}"#,
        ]
        .map(|data| scope(data).unwrap());
        for (path, role, expected) in [
            ("sys/mounts", None, 0),
            ("secret", None, 1),
            ("secret/metadata/", None, 1),
            ("secrets/a", None, 0),
            ("secret/data/x", None, 2),
            ("secret/data/apple", None, 3),
            ("secret/data/app/db", None, 4),
            ("secret/data/app/db/x", None, 3),
            ("auth/approle/role/web", None, 5),
            ("auth/approle/login", None, 6),
            ("auth/approle/login", Some("other"), 6),
            ("auth/approle/login", Some("web"), 7),
        ] {
            let found = most_specific(&quotas, |scope| scope, path, role).unwrap();
            assert_eq!(found, &quotas[expected], "{path} {role:?}");
        }
        assert!(
            quotas[7].depends_on_role("auth/approle/login")
                && !quotas[7].depends_on_role("auth/token/create")
        );
        assert!(most_specific(&quotas[1..2], |scope| scope, "sys/mounts", None).is_none());
    }

    #[test]
    fn invalid_scopes_are_refused() {
        for (data, phrase) in [
            (r#"{"path":"nowhere/x"}"#, "invalid mount path"),
            (r#"{"role":"web"}"#, "needs the 'path'"),
            (r#"{"path":"secret/","role":"web"}"#, "has roles"),
            (r#"{"path":"auth/token/","role":"web"}"#, "has roles"),
            (r#"{"path":"auth/approle/login","role":"web"}"#, "has roles"),
            (r#"{"path":"secret/","inheritable":true}"#, "namespace"),
        ] {
            let refused = scope(data).unwrap_err();
            assert!(refused.contains(phrase), "{data}: {refused}");
            assert!(!refused.contains("nowhere") && !refused.contains("secret/"), "{data}: {refused}");
        }
        let mut moved = scope(r#"{"path":"secret/data/a"}"#).unwrap();
        assert!(!moved.rename_mount("other/", "new/") && moved.rename_mount("secret/", "new/"));
        assert_eq!(moved.path(), "new/data/a");
    }
}
