//! All secrets engines and auth methods, and how to find the one that serves a mount.

use super::sys::mount_settings;
use crate::{
    auth,
    engines::{
        cubbyhole::Cubbyhole,
        database::{self, Database},
        identity::IdentityEngine,
        kv_v1::KvV1,
        kv_v2::KvV2,
        pki::Pki,
        ssh::Ssh,
        totp::TotpEngine,
        transit::Transit,
    },
    framework::{Access, AuthMethod, Engine, EngineRoute, help, route},
    logical::{ApiError, Operation, record::upgrade_needed},
    state::{MountEntry, MountTable, Transaction},
};

/// All secrets engines.
pub const ENGINES: &[&dyn Engine] =
    &[&Cubbyhole, &Database, &IdentityEngine, &KvV1, &KvV2, &Pki, &Ssh, &TotpEngine, &Transit];

/// Engines that unit tests can enable. They are not in the plugin catalog.
const TEST_ENGINES: &[&dyn Engine] = &[
    #[cfg(test)]
    &super::tests::mount_view::TaskEngine,
    #[cfg(test)]
    &super::tests::engine_routes::KeyEngine,
    #[cfg(test)]
    &super::tests::leases::engine::Users,
    #[cfg(test)]
    &crate::engines::example::Invitations,
];

/// All auth methods except `token`.
pub const AUTH_METHODS: &[&dyn AuthMethod] = &[
    &auth::approle::AppRole,
    &auth::cert::Cert,
    &auth::jwt::JWT,
    &auth::jwt::OIDC,
    &auth::kubernetes::Kubernetes,
    &auth::ldap::Ldap,
    &auth::userpass::Userpass,
];

/// Mounts that exist from the start, exactly once.
pub const BUILT_IN: [&str; 4] = ["cubbyhole", "identity", "system", "token"];

/// Vault's other secrets engines. An error message names them.
const MISSING_ENGINES: &str = "ad alicloud aws azure consul gcp gcpkms keymgmt kmip kubernetes ldap mongodbatlas nomad openldap rabbitmq terraform transform";

/// Vault's other auth methods. An error message names them.
const MISSING_METHODS: &str = "alicloud aws azure cf gcp github kerberos oci okta pcf radius saml";

/// Returns the engine or auth method that serves a mount.
///
/// `None` for `sys/` and `auth/token/`.
pub fn engine(mount: &MountEntry) -> Option<&'static dyn Engine> {
    match mount.is_auth() {
        true => auth_method(mount).map(|method| method as &dyn Engine),
        false => ENGINES
            .iter()
            .chain(TEST_ENGINES)
            .copied()
            .find(|engine| engine.description().name == mount.engine),
    }
}

/// Returns the auth method that serves a mount. `None` for other mounts.
pub fn auth_method(mount: &MountEntry) -> Option<&'static dyn AuthMethod> {
    let mut methods = AUTH_METHODS.iter().copied().filter(|_| mount.is_auth());
    methods.find(|method| method.description().name == mount.engine)
}

/// Returns the engine or auth method that a client sees with this `type` and this option `version`.
pub fn engine_shown_as(is_auth: bool, type_name: &str, version: &str) -> Option<&'static dyn Engine> {
    let with_version = format!("{type_name}-v{}", if version.is_empty() { "1" } else { version });
    let fits = |engine: &&dyn Engine| [type_name, &with_version].contains(&engine.description().name);
    match is_auth {
        true => AUTH_METHODS.iter().map(|method| *method as &dyn Engine).find(fits),
        false => ENGINES.iter().copied().find(fits),
    }
}

/// Returns the routes below a mount.
pub fn routes(mount: &MountEntry) -> &'static [EngineRoute] {
    engine(mount).map_or(&[], |engine| &engine.description().routes)
}

/// Returns the route that handles a request to `path` below a mount.
pub fn find_route(mount: &MountEntry, path: &str, operation: Operation) -> Option<&'static EngineRoute> {
    route::find(routes(mount), path, operation).ok()
}

/// Whether a request to `path` below a mount is a login.
pub fn is_login(mount: &MountEntry, path: &str, operation: Operation) -> bool {
    find_route(mount, path, operation).is_some_and(|route| route.access == Access::Login)
}

/// Returns what an operator must know about the mounts after a restore or a recovery.
pub fn restore_warnings(table: &MountTable, txn: &Transaction) -> Vec<String> {
    let warning = |mount: &MountEntry| {
        let holdings = &engine(mount)?.description().holdings;
        // Every vault has the built-in mounts, so they are named only if they have keys.
        let is_empty = |folder: &&[&str]| txn.count(mount.id, folder) == Ok(0);
        if BUILT_IN.contains(&mount.engine.as_str()) && holdings.keys?.records.iter().all(is_empty) {
            return None;
        }
        Some(format!("{}: {}", mount.path, holdings.restore_warning()?))
    };
    table.mounts.iter().filter_map(warning).collect()
}

/// Whether the engine at a path has declared a field of its requests and responses as secret.
pub fn is_secret_field(table: &MountTable, path: &str, name: &str) -> bool {
    // A wrapped response can come from any path of any engine.
    if matches!(path, "sys/wrapping/unwrap" | "cubbyhole/response") {
        let mut all = ENGINES.iter().copied().chain(AUTH_METHODS.iter().map(|method| *method as &dyn Engine));
        return name == "response"
            || all.any(|engine| engine.description().holdings.is_secret_field(None, name));
    }
    let Some((mount, below)) = table.route(path) else { return false };
    engine(mount).is_some_and(|engine| engine.description().holdings.is_secret_field(Some(below), name))
}

/// Returns the text of `path-help` for `path` below a mount.
pub fn help(mount: &MountEntry, path: &str) -> String {
    match engine(mount).map(Engine::description) {
        Some(description) => format!("{}\n\n{}", description.help, help::text(&description.routes, "", path)),
        None => "This mount belongs to the server.\n".to_owned(),
    }
}

/// Returns the engines and methods that clients can enable, as pairs such as `("secret", "kv")`.
///
/// They are the contents of the plugin catalog.
pub fn plugins() -> impl Iterator<Item = (&'static str, &'static str)> {
    let auth = AUTH_METHODS.iter().map(|method| ("auth", method.description().type_name));
    let mut secret: Vec<_> =
        ENGINES.iter().map(|engine| ("secret", engine.description().type_name)).collect();
    secret.retain(|(_, name)| !BUILT_IN.contains(name));
    secret.dedup();
    auth.chain(database::PLUGINS.map(|name| ("database", name))).chain(secret)
}

/// Finds the secrets engine of a type such as `kv`, for a new mount.
///
/// # Errors
/// [`ApiError::Invalid`] if clients cannot enable it.
pub fn engine_by_type(name: &str) -> Result<&'static dyn Engine, ApiError> {
    if BUILT_IN.contains(&name) {
        return Err(ApiError::invalid(format!("mount type of \"{name}\" is not mountable")));
    }
    let found =
        ENGINES.iter().chain(TEST_ENGINES).copied().find(|engine| engine.description().type_name == name);
    found.ok_or_else(|| unknown_type(name, MISSING_ENGINES))
}

/// Finds the auth method of a type such as `approle`, for a new mount.
///
/// # Errors
/// [`ApiError::Invalid`] if clients cannot enable it.
pub fn auth_method_by_type(name: &str) -> Result<&'static dyn AuthMethod, ApiError> {
    if name == "token" {
        return Err(ApiError::invalid("token credential backend cannot be instantiated"));
    }
    let found = AUTH_METHODS.iter().copied().find(|method| method.description().type_name == name);
    found.ok_or_else(|| unknown_type(name, MISSING_METHODS))
}

fn unknown_type(name: &str, missing: &str) -> ApiError {
    if missing.split(' ').any(|missing| missing == name) {
        return ApiError::invalid(format!("\"{name}\" is not supported yet"));
    }
    let name = if name.len() <= 128 { name } else { "(a very long name)" };
    ApiError::invalid(format!("plugin not found in the catalog: {name}"))
}

/// Checks that all members of a cluster at `feature_level` have the engine of a new mount.
///
/// # Errors
/// [`ApiError::Invalid`], which says to upgrade all nodes.
pub fn check_feature_level(mount: &MountEntry, feature_level: u32) -> Result<(), ApiError> {
    match engine(mount).map(|engine| engine.description().feature_level) {
        Some(needed) if needed > feature_level => Err(upgrade_needed(feature_level, needed)),
        _ => Ok(()),
    }
}

/// Returns a mount table for policy checks without a server: every auth method at its default path.
///
/// # Errors
/// None in practice: the default paths are free.
pub fn mounts_at_default_paths() -> Result<MountTable, ApiError> {
    let mut table = MountTable::initial(true);
    table.enable(MountEntry::new("transit/", "transit", "transit", ""))?;
    for method in AUTH_METHODS {
        let name = method.description().type_name;
        table.enable(mount_settings::auth_mount(&format!("auth/{name}/"), name))?;
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn engines() -> impl Iterator<Item = &'static dyn Engine> {
        let methods = AUTH_METHODS.iter().map(|method| *method as &'static dyn Engine);
        ENGINES.iter().copied().chain(methods)
    }

    #[test]
    fn names_are_unique() {
        let names =
            |names: Vec<&'static str>| names.len() == names.into_iter().collect::<BTreeSet<_>>().len();
        assert!(names(ENGINES.iter().map(|engine| engine.description().name).collect()));
        assert!(names(AUTH_METHODS.iter().map(|method| method.description().name).collect()));
    }

    #[test]
    fn paths_without_a_token_are_listed_here() {
        let (mut open, mut of_pki) = (Vec::new(), Vec::new());
        for description in engines().map(Engine::description) {
            for route in &description.routes {
                match route.access {
                    Access::Token | Access::Sudo => {}
                    Access::Public if description.name == "pki" => of_pki.push(route.path),
                    access => open.push((description.name, route.path, access)),
                }
            }
        }
        of_pki.sort_unstable();
        assert_eq!(of_pki, public_paths_of_pki());
        let login = Access::Login;
        assert_eq!(
            open,
            [
                ("identity", "mfa/method/totp/self-enroll", Access::Public),
                ("identity", "oidc/.well-known/openid-configuration", Access::Public),
                ("identity", "oidc/.well-known/keys", Access::Public),
                ("ssh", "public_key", Access::Public),
                ("ssh", "verify", Access::Public),
                ("approle", "login", login),
                ("cert", "login", login),
                ("jwt", "login", login),
                ("jwt", "oidc/auth_url", Access::Public),
                ("jwt", "oidc/callback", login),
                ("jwt", "oidc/callback", Access::Public),
                ("jwt", "oidc/poll", login),
                ("oidc", "login", login),
                ("oidc", "oidc/auth_url", Access::Public),
                ("oidc", "oidc/callback", login),
                ("oidc", "oidc/callback", Access::Public),
                ("oidc", "oidc/poll", login),
                ("kubernetes", "login", login),
                ("ldap", "login/{username}", login),
                ("userpass", "login/{username}", login)
            ]
        );
    }

    fn public_paths_of_pki() -> Vec<String> {
        let crl = "crl crl/pem crl/delta crl/delta/pem";
        let acme = "directory new-nonce renewal-info/{certificate_id} new-account revoke-cert account/{kid} \
                    account/{kid}/orders key-change new-order orders order/{order_id} order/{order_id}/finalize \
                    order/{order_id}/cert authorization/{auth_id} challenge/{auth_id}/{challenge_type}";
        let mut all = Vec::new();
        for (folder, paths) in [
            ("", "ca ca/pem ca_chain issuers ocsp ocsp/*"),
            ("", crl),
            ("cert/", "ca ca/raw ca/raw/pem ca_chain crl delta-crl {serial} {serial}/raw {serial}/raw/pem"),
            ("issuer/{issuer_ref}/", "json pem der crl/der crl/delta/der"),
            ("issuer/{issuer_ref}/", crl),
            ("acme/", acme),
            ("roles/{role}/acme/", acme),
            ("issuer/{issuer_ref}/acme/", acme),
            ("issuer/{issuer_ref}/roles/{role}/acme/", acme),
        ] {
            all.extend(paths.split(' ').map(|path| format!("{folder}{path}")));
        }
        all.sort_unstable();
        all
    }

    #[test]
    fn logins_run_on_the_leader() {
        for route in engines().flat_map(|engine| &engine.description().routes) {
            assert!(route.action.writes || route.access != Access::Login, "{}", route.path);
        }
    }

    #[test]
    fn every_field_has_a_help_text() {
        for route in engines().flat_map(|engine| &engine.description().routes) {
            for (name, schema) in route.fields.schemas() {
                assert!(schema["description"].is_string(), "{} {name}", route.path);
            }
        }
    }

    #[test]
    fn error_names_types_that_only_vault_has() {
        let engine = |name| engine_by_type(name).err().map(|error| error.to_string()).unwrap();
        assert_eq!(engine("nomad"), "\"nomad\" is not supported yet");
        assert_eq!(engine("system"), "mount type of \"system\" is not mountable");
        assert_eq!(engine("nosuch"), "plugin not found in the catalog: nosuch");
        let method = auth_method_by_type("github").err().map(|error| error.to_string());
        assert_eq!(method.unwrap(), "\"github\" is not supported yet");
    }
}
