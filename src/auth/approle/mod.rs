//! The auth method AppRole: machines log in with a role ID and a secret ID.

mod role;
mod secret_id;

#[cfg(test)]
mod tests;

use self::{role::Role, secret_id::SecretId};
use crate::{
    barrier::MountId,
    framework::{
        ANY_FIELDS, AuthMethod, Description, Engine, EngineRequest, lockout::FailedLogins, login_response,
        route, token_params::TOKEN_FIELDS,
    },
    logical::{
        client_address::{matches_cidrs, without_host_masks},
        error::ApiError,
        path::segments,
        request::Operation::{Delete, List, Read, Update},
        response::ResponseBody,
    },
    state::{mounts::MountEntry, transaction::Transaction},
    token::TokenRecord,
};

/// Number of records that one step of the garbage collection deletes.
const GARBAGE_STEP: usize = 100;

/// The auth method AppRole.
pub struct AppRole;

static DESCRIPTION: Description = Description {
    name: "approle",
    type_name: "approle",
    help: "Machines log in with the ID of a role and a secret ID.",
    routes: &[
        route("login", &[Update], &["role_id", "secret_id"], login).login(),
        route("role", &[List], &[], role::list),
        route("role/{role_name}", &[Read], &[], role::read),
        route("role/{role_name}", &[Update], role::FIELDS, role::write).with_fields(TOKEN_FIELDS),
        route("role/{role_name}", &[Delete], &[], role::delete),
        route("role/{role_name}/role-id", &[Read], &[], role::read_role_id),
        route("role/{role_name}/role-id", &[Update], &["role_id"], role::write_role_id),
        route("role/{role_name}/secret-id", &[List], &[], secret_id::list_accessors),
        route("role/{role_name}/secret-id", &[Update], secret_id::FIELDS, secret_id::generate),
        route("role/{role_name}/custom-secret-id", &[Update], &["secret_id"], secret_id::store_custom)
            .with_fields(secret_id::FIELDS),
        route("role/{role_name}/secret-id/lookup", &[Update], &["secret_id"], secret_id::lookup),
        route("role/{role_name}/secret-id/destroy", &[Update, Delete], &["secret_id"], secret_id::destroy),
        route(
            "role/{role_name}/secret-id-accessor/lookup",
            &[Update],
            &["secret_id_accessor"],
            secret_id::lookup_accessor,
        ),
        route(
            "role/{role_name}/secret-id-accessor/destroy",
            &[Update, Delete],
            &["secret_id_accessor"],
            secret_id::destroy_accessor,
        ),
        route("role/{role_name}/{field}", &[Read], &[], role::read_field),
        route("role/{role_name}/{field}", &[Update], ANY_FIELDS, role::write_field),
        route("role/{role_name}/{field}", &[Delete], &[], role::reset_field),
        route("tidy/secret-id", &[Update], &[], tidy),
    ],
};

impl Engine for AppRole {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn exists(&self, request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<Option<bool>, ApiError> {
        let mut segments = segments(request.path);
        match (segments.next(), segments.next()) {
            (Some("role"), Some(name)) => Ok(Some(Role::load(request.mount.id, name, txn)?.is_some())),
            _ => Ok(None),
        }
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        (folder == "role").then(|| name.to_lowercase())
    }

    /// Deletes the secret IDs of deleted roles.
    fn collect_garbage(&self, mount: &MountEntry, txn: &mut Transaction) -> Result<bool, ApiError> {
        let Some(role) = txn.some_names(mount.id, &["deleted"], 1)?.pop() else { return Ok(false) };
        let mut is_empty = true;
        for folder in ["secret-id", "accessor"] {
            for name in txn.some_names(mount.id, &[folder, &role.name], GARBAGE_STEP)? {
                is_empty = false;
                txn.delete(mount.id, &[folder, &role.name, &name.name])?;
            }
        }
        if is_empty {
            txn.delete(mount.id, &["deleted", &role.name])?;
        }
        Ok(true)
    }
}

impl AuthMethod for AppRole {
    fn login_role(
        &self,
        login: &EngineRequest<'_>,
        txn: &mut Transaction,
    ) -> Result<Option<String>, ApiError> {
        let role_id = login.fields().text_or_empty("role_id")?;
        Ok(Role::by_role_id(role_id.trim(), login, txn)?.map(|role| role.name))
    }

    fn renew(
        &self,
        request: &EngineRequest<'_>,
        token: &TokenRecord,
        txn: &mut Transaction,
    ) -> Result<TokenRecord, ApiError> {
        let name = token.meta.get("role_name").map(String::as_str).unwrap_or_default();
        match Role::load(request.mount.id, name, txn)? {
            Some(role) => Ok(role.token.renewed(token)),
            None => Err(ApiError::invalid("the role of this token does not exist any more")),
        }
    }

    fn has_lockout(&self) -> bool {
        true
    }

    fn expire(&self, mount: MountId, record: &[String], txn: &mut Transaction) -> Result<(), ApiError> {
        secret_id::expire(mount, record, txn)
    }
}

fn login(request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let text = |name: &str| request.fields().text_or_empty(name).map(|text| text.trim().to_owned());
    let role_id = text("role_id")?;
    if role_id.is_empty() {
        return Err(ApiError::invalid("missing role_id"));
    }
    // An unknown role ID is treated like a role without secret IDs, so that the responses are the
    // same.
    let role = Role::by_role_id(&role_id, request, txn)?.unwrap_or_else(|| Role::new(""));
    let address = request.original.client_address.as_str();
    let mut token = role.token.token_request(&role.name, request);
    if role.bind_secret_id {
        let secret_id = check_secret_id(&role, &text("secret_id")?, request, txn)?;
        token.meta = secret_id.metadata;
        if !secret_id.token_cidrs.is_empty() {
            token.bound_cidrs = without_host_masks(&secret_id.token_cidrs);
        }
    }
    if !matches_cidrs(&role.secret_id_bound_cidrs, address) {
        return Err(ApiError::invalid("source address unauthorized by CIDR restrictions on the role"));
    }
    if !matches_cidrs(&role.token.bound_cidrs, address) {
        return Err(ApiError::PermissionDenied);
    }
    token.meta.insert("role_name".to_owned(), role.name);
    login_response(request, token, txn)
}

/// Checks the secret ID of a login. Wrong ones count towards the lockout of the role.
fn check_secret_id(
    role: &Role,
    secret: &str,
    request: &EngineRequest<'_>,
    txn: &mut Transaction,
) -> Result<SecretId, ApiError> {
    if secret.is_empty() {
        return Err(ApiError::invalid("missing secret_id"));
    }
    let failed_logins =
        FailedLogins::load(request.mount.id, &role.lockout_name(), true, request.lockout, txn)?;
    if failed_logins.is_locked(txn.now_ms()) {
        return Err(ApiError::unauthenticated());
    }
    let Some(found) = secret_id::use_for_login(role, secret, request, txn)? else {
        // Unknown role IDs are not counted, so that clients without credentials store nothing.
        if !role.name.is_empty() && !failed_logins.is_disabled() {
            failed_logins.add(txn)?;
            txn.keep_writes();
        }
        return Err(ApiError::invalid("invalid role or secret ID"));
    };
    failed_logins.reset(txn)?;
    Ok(found)
}

fn tidy(_request: &EngineRequest<'_>, _txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    Ok(ResponseBody::NoContent.with_warnings(vec![
        "Nothing to tidy: a secret ID and its accessor are written and removed together.".to_owned(),
    ]))
}
