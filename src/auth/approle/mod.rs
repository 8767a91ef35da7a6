//! The auth method AppRole: machines log in with a role ID and a secret ID.

mod role;
mod secret_id;

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use schemars::JsonSchema;
use serde::Deserialize;

use self::{role::Role, secret_id::SecretId};
use crate::{
    framework::{
        Access, AuthMethod, Description, Engine, EngineRequest, Holdings, Login, LoginLog, MountView,
        NamedRecord, lockout::FailedLogins, login_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        client_address::{matches_cidrs, without_host_masks},
        fields::NoFields,
    },
    secret::SecretString,
    token::TokenRecord,
};

/// Number of records that one step of the garbage collection deletes.
const GARBAGE_STEP: usize = 100;

/// The auth method AppRole.
pub struct AppRole;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "approle",
    type_name: "approle",
    feature_level: 4,
    holdings: Holdings { secret_fields: &["secret_id"], ..Holdings::NONE },
    help: "Machines log in with the ID of a role and a secret ID.",
    routes: vec![
        route("login", &[Update], Access::Login, writes(login)),
        route("role", &[List], Access::Token, reads(Role::list)),
        route("role/{role_name}", &[Read], Access::Token, reads(Role::read)),
        route("role/{role_name}", &[Update], Access::Token, writes(role::write)).exists(Role::exists),
        route("role/{role_name}", &[Delete], Access::Token, writes(role::delete)),
        route("role/{role_name}/role-id", &[Read], Access::Token, reads(role::read_role_id)),
        route("role/{role_name}/role-id", &[Update], Access::Token, writes(role::write_role_id))
            .exists(Role::exists),
        route("role/{role_name}/secret-id", &[List], Access::Token, reads(secret_id::list_accessors)),
        route("role/{role_name}/secret-id", &[Update], Access::Token, writes(secret_id::generate))
            .exists(Role::exists),
        route("role/{role_name}/custom-secret-id", &[Update], Access::Token, writes(secret_id::store_custom))
            .exists(Role::exists),
        route("role/{role_name}/secret-id/lookup", &[Update], Access::Token, reads(secret_id::lookup))
            .exists(Role::exists),
        route(
            "role/{role_name}/secret-id/destroy",
            &[Update, Delete],
            Access::Token,
            writes(secret_id::destroy),
        )
        .exists(Role::exists),
        route(
            "role/{role_name}/secret-id-accessor/lookup",
            &[Update],
            Access::Token,
            reads(secret_id::lookup_accessor),
        )
        .exists(Role::exists),
        route(
            "role/{role_name}/secret-id-accessor/destroy",
            &[Update, Delete],
            Access::Token,
            writes(secret_id::destroy_accessor),
        )
        .exists(Role::exists),
        route("role/{role_name}/{field}", &[Read], Access::Token, reads(role::read_field)),
        route("role/{role_name}/{field}", &[Update], Access::Token, writes(role::write_field))
            .exists(Role::exists),
        route("role/{role_name}/{field}", &[Delete], Access::Token, writes(role::reset_field)),
        route("tidy/secret-id", &[Update], Access::Token, writes(tidy)),
    ],
});

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LoginFields {
    /// The ID of the role.
    role_id: String,
    /// A secret ID of the role. Not needed if the role has bind_secret_id=false.
    secret_id: Option<SecretString>,
}

impl Engine for AppRole {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        (folder == "role").then(|| name.to_lowercase())
    }

    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        secret_id::expire(task, view)
    }

    /// Deletes the secret IDs of deleted roles.
    fn collect_garbage(&self, view: &mut MountView) -> Result<bool, ApiError> {
        let Some(role) = view.some_names(&["deleted"], 1)?.pop() else { return Ok(false) };
        let mut is_empty = true;
        for folder in ["secret-id", "accessor"] {
            for name in view.some_names(&[folder, &role.name], GARBAGE_STEP)? {
                is_empty = false;
                view.delete(&[folder, &role.name, &name.name])?;
            }
        }
        if is_empty {
            view.delete(&["deleted", &role.name])?;
        }
        Ok(true)
    }
}

impl AuthMethod for AppRole {
    fn login_role(
        &self,
        login: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<Option<String>, ApiError> {
        let LoginFields { role_id, .. } = login.original.fields()?;
        Ok(Role::by_role_id(role_id.trim(), login, view)?.map(|role| role.name))
    }

    fn renew(
        &self,
        _request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError> {
        let name = token.meta.get("role_name").map(String::as_str).unwrap_or_default();
        match Role::load(name, view)? {
            Some(role) => Ok(role.token.renewed(token)),
            None => Err(ApiError::invalid("the role of this token does not exist any more")),
        }
    }

    fn has_lockout(&self) -> bool {
        true
    }
}

fn login(request: &EngineRequest<'_>, fields: LoginFields, view: &mut MountView) -> HandlerResult {
    let role_id = fields.role_id.trim();
    if role_id.is_empty() {
        return Err(ApiError::invalid("missing role_id"));
    }
    // An unknown role ID is treated like a role without secret IDs, so that the responses are the
    // same.
    let role = Role::by_role_id(role_id, request, view)?.unwrap_or_else(|| Role::new(""));
    let address = request.original.client_address.as_str();
    let logged = |check: &'static str, error: ApiError| {
        LoginLog::new(request).failed(
            &role.name,
            if role.name.is_empty() { "role_id" } else { check },
            &error,
        );
        error
    };
    let mut token = role.token.token_request(&role.name, request);
    if role.bind_secret_id {
        let secret = fields.secret_id.as_ref().map_or("", |secret| secret.expose().trim());
        let secret_id = check_secret_id(&role, secret, request, view).map_err(|error| {
            let is_locked = error == ApiError::unauthenticated();
            logged(if is_locked { "lockout" } else { "secret_id" }, error)
        })?;
        token.meta = secret_id.metadata;
        if !secret_id.token_cidrs.is_empty() {
            token.bound_cidrs = without_host_masks(&secret_id.token_cidrs);
        }
    }
    if !matches_cidrs(&role.secret_id_bound_cidrs, address) {
        let error = ApiError::invalid("source address unauthorized by CIDR restrictions on the role");
        return Err(logged("secret_id_bound_cidrs", error));
    }
    if !matches_cidrs(&role.token.bound_cidrs, address) {
        return Err(logged("token_bound_cidrs", ApiError::PermissionDenied));
    }
    token.meta.insert("role_name".to_owned(), role.name);
    let alias_metadata = token.meta.clone();
    login_response(request, Login { alias_metadata, ..Login::new(role.role_id.clone(), token) }, view)
}

/// Checks the secret ID of a login. Wrong ones count towards the lockout of the role.
fn check_secret_id(
    role: &Role,
    secret: &str,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> Result<SecretId, ApiError> {
    if secret.is_empty() {
        return Err(ApiError::invalid("missing secret_id"));
    }
    let failed_logins = FailedLogins::load(&role.lockout_name(), true, request.lockout, view)?;
    if failed_logins.is_locked(view.now_ms()) {
        return Err(ApiError::unauthenticated());
    }
    let Some(found) = secret_id::use_for_login(role, secret, request, view)? else {
        // Unknown role IDs are not counted, so that clients without credentials store nothing.
        if !role.name.is_empty() && !failed_logins.is_disabled() {
            failed_logins.add(view)?;
            view.keep_writes();
        }
        return Err(ApiError::invalid("invalid role or secret ID"));
    };
    failed_logins.reset(view)?;
    Ok(found)
}

fn tidy(_request: &EngineRequest<'_>, _: NoFields, _view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::NoContent.with_warnings(vec![
        "Nothing to tidy: a secret ID and its accessor are written and removed together.".to_owned(),
    ]))
}
