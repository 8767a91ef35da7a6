//! Roles of AppRole.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    auth::userpass::canonical_username,
    framework::{EngineRequest, MountView, NamedRecord, TokenFields, TokenParams, check_cidrs, lockout},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{self, AnyFields, NoFields, Ttl},
        json, new_request_id,
        record::record,
        settings::settings,
        uuid,
    },
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct RoleIdField {
    /// The ID with which clients log in. A new role gets a random one by default.
    role_id: String,
}

/// Paths below a role at which one field is read and written, and the field.
const FIELD_PATHS: [(&str, &str); 12] = [
    ("bind-secret-id", "bind_secret_id"),
    ("bound-cidr-list", "bound_cidr_list"),
    ("local-secret-ids", "local_secret_ids"),
    ("period", "token_period"),
    ("policies", "token_policies"),
    ("secret-id-bound-cidrs", "secret_id_bound_cidrs"),
    ("secret-id-num-uses", "secret_id_num_uses"),
    ("secret-id-ttl", "secret_id_ttl"),
    ("token-bound-cidrs", "token_bound_cidrs"),
    ("token-max-ttl", "token_max_ttl"),
    ("token-num-uses", "token_num_uses"),
    ("token-ttl", "token_ttl"),
];

/// Maximum number of characters of a role ID in the name of its count of failed logins.
const MAX_LOCKOUT_NAME_CHARS: usize = 256;

settings! {
    /// An AppRole role: which secret IDs can log in, and the settings of the tokens.
    pub struct Role from RoleFields {
        /// Name in lower case.
        stored name: String,
        /// Random id of the role, below which its secret IDs are stored.
        ///
        /// A role that is deleted and created again gets a new one.
        stored uid: [u8; 16] = new_request_id().0,
        /// The role ID that clients log in with: the public half of the credentials.
        stored role_id: String = uuid::random(),
        /// If true, a login needs a secret ID. That is the default.
        bind_secret_id: bool = true,
        /// Addresses and CIDR ranges from which clients can log in.
        null_until_sent secret_id_bound_cidrs: Vec<String>,
        /// Former name of secret_id_bound_cidrs.
        sent bound_cidr_list: Vec<String>,
        /// Number of logins with one secret ID. 0 is no limit.
        sent secret_id_num_uses: i64 => |role| Some(role.secret_id_num_uses),
        stored secret_id_num_uses: u64,
        /// Lifetime of a secret ID. 0 is no limit.
        secret_id_ttl: Ttl,
        /// Stored and shown, without an effect.
        local_secret_ids: bool,
        stored token: TokenParams,
    }
}
record!(Role);

/// The record that leads from a role ID to the name of its role.
#[derive(Encode, Decode)]
struct RoleName(String);
record!(RoleName);

/// The record that marks a deleted role whose secret IDs still have to be deleted.
#[derive(Encode, Decode)]
struct Deleted;
record!(Deleted);

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &["role"];

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut data = self.to_json();
        self.token.add_to(&mut data);
        Ok(data)
    }
}

impl Role {
    /// Creates a role with default settings and a random role ID.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    fn store(&self, view: &mut MountView) -> Result<(), ApiError> {
        let constrained = self.bind_secret_id
            || !self.secret_id_bound_cidrs.is_empty()
            || !self.token.bound_cidrs.is_empty();
        if !constrained {
            return Err(ApiError::invalid("at least one constraint should be enabled on the role"));
        }
        self.save(&self.name, view)
    }

    /// Name of the storage folders that hold the role's secret IDs and their accessors.
    pub fn folder(&self) -> String {
        hex::encode(self.uid)
    }

    /// Name of the role in `sys/locked-users`: its role ID, normalized like a user name, as the
    /// unlock endpoint does.
    pub fn lockout_name(&self) -> String {
        let start: String = self.role_id.chars().take(MAX_LOCKOUT_NAME_CHARS).collect();
        canonical_username(&start).unwrap_or(start)
    }

    fn change(&mut self, (mut fields, token): (RoleFields, TokenFields)) -> Result<(), ApiError> {
        self.token.change(token)?;
        check_cidrs("bound_cidr_list", fields.bound_cidr_list.as_deref().unwrap_or_default())?;
        check_cidrs("secret_id_bound_cidrs", fields.secret_id_bound_cidrs.as_deref().unwrap_or_default())?;
        fields.secret_id_bound_cidrs = fields.secret_id_bound_cidrs.or(fields.bound_cidr_list.take());
        if let Some(uses) = fields.secret_id_num_uses {
            self.secret_id_num_uses = u64::try_from(uses)
                .map_err(|_| ApiError::invalid("secret_id_num_uses cannot be negative"))?;
        }
        self.merge(&mut fields);
        Ok(())
    }

    /// Finds the role with this role ID.
    pub fn by_role_id(
        role_id: &str,
        request: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<Option<Self>, ApiError> {
        let Some(hash) = request.secret_hash("role-id", role_id) else { return Ok(None) };
        let Some(RoleName(name)) = view.get(&["role-id", &hex::encode(hash)])? else { return Ok(None) };
        Self::load(&name, view)
    }

    /// Sets the role ID and writes its index record.
    fn set_role_id(
        &mut self,
        role_id: String,
        request: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<(), ApiError> {
        let new = index_name(&role_id, request)?;
        if view.get(&["role-id", &new])?.is_some_and(|RoleName(name)| name != self.name) {
            return Err(ApiError::invalid("role_id already in use by another role"));
        }
        if role_id != self.role_id {
            view.delete(&["role-id", &index_name(&self.role_id, request)?])?;
            lockout::unlock(&self.lockout_name(), view)?;
        }
        self.role_id = role_id;
        view.put(&["role-id", &new], &RoleName(self.name.clone()))
    }
}

/// The error for a role that does not exist.
fn missing_role(name: &str) -> ApiError {
    ApiError::NotFoundBecause(format!("role \"{name}\" does not exist"))
}

/// Returns the role that the request path names, or a 404 error.
pub(super) fn role_in_path(request: &EngineRequest<'_>, view: &mut MountView) -> Result<Role, ApiError> {
    Role::find(request, view)?.ok_or_else(|| missing_role(request.param("role_name")))
}

/// Name of the index record that leads from a role ID to its role.
fn index_name(role_id: &str, request: &EngineRequest<'_>) -> Result<String, ApiError> {
    let hash = request.secret_hash("role-id", role_id);
    hash.map(hex::encode)
        .ok_or_else(|| ApiError::invalid("role_id must be printable text of a reasonable length"))
}

/// Creates or changes a role.
pub(super) fn write(
    request: &EngineRequest<'_>,
    (settings, RoleIdField { role_id }): ((RoleFields, TokenFields), RoleIdField),
    view: &mut MountView,
) -> HandlerResult {
    let found = Role::find(request, view)?;
    let is_new = found.is_none();
    let mut role = found.unwrap_or_else(|| Role::new(request.param("role_name")));
    role.change(settings)?;
    let role_id = Some(role_id).filter(|id| !id.is_empty());
    if is_new {
        role.role_id = role_id.unwrap_or(role.role_id);
        role.set_role_id(role.role_id.clone(), request, view)?;
    } else if let Some(role_id) = role_id {
        role.set_role_id(role_id, request, view)?;
    }
    role.store(view)?;
    let warning = (role.token.max_ttl_s > request.limits.max_s).then(|| {
        "token_max_ttl is greater than the backend mount's maximum TTL value; issued tokens' max TTL value \
         will be truncated"
            .to_owned()
    });
    Ok(ResponseBody::NoContent.with_warnings(warning.into_iter().collect()))
}

/// Deletes a role, its role ID and its secret IDs.
pub(super) fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let Some(role) = Role::find(request, view)? else { return Ok(ResponseBody::NoContent) };
    view.delete(&["role", &role.name])?;
    view.delete(&["role-id", &index_name(&role.role_id, request)?])?;
    lockout::unlock(&role.lockout_name(), view)?;
    // Its secret IDs are unusable from now on. The garbage collection deletes them.
    view.put(&["deleted", &role.folder()], &Deleted)?;
    Ok(ResponseBody::NoContent)
}

/// Returns the role ID of a role.
pub(super) fn read_role_id(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let role = Role::find(request, view)?.ok_or(ApiError::NotFound)?;
    Ok(ResponseBody::data(json::object([("role_id", role.role_id.into())])))
}

/// Replaces the role ID of a role.
pub(super) fn write_role_id(
    request: &EngineRequest<'_>,
    RoleIdField { role_id: id }: RoleIdField,
    view: &mut MountView,
) -> HandlerResult {
    let mut role = role_in_path(request, view)?;
    if id.is_empty() {
        return Err(ApiError::invalid("missing role_id"));
    }
    role.set_role_id(id, request, view)?;
    role.store(view)?;
    Ok(ResponseBody::NoContent)
}

/// The field of a role that the path names, and its name in JSON. `bound_cidr_list` is a former
/// name.
fn field(request: &EngineRequest<'_>) -> Result<(&'static str, &'static str), ApiError> {
    let path = request.param("field");
    let (_, field) = FIELD_PATHS
        .iter()
        .find(|(known, _)| *known == path)
        .ok_or(ApiError::UnsupportedPath { authenticated: true })?;
    Ok((field, if *field == "bound_cidr_list" { "secret_id_bound_cidrs" } else { field }))
}

/// Handles `role/<name>/<field>`: returns one setting of a role.
pub(super) fn read_field(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (field, json_name) = field(request)?;
    let role = Role::find(request, view)?.ok_or(ApiError::NotFound)?;
    let value = role.show(view)?.remove(json_name).unwrap_or_default();
    let path_name = request.param("field").replace('-', "_");
    Ok(ResponseBody::data(Map::from_iter([(path_name, value.clone()), (field.to_owned(), value)])))
}

/// Handles `role/<name>/<field>`: changes one setting of a role.
pub(super) fn write_field(request: &EngineRequest<'_>, _: AnyFields, view: &mut MountView) -> HandlerResult {
    let (field, _) = field(request)?;
    let mut role = role_in_path(request, view)?;
    let path_name = request.param("field").replace('-', "_");
    let sent = request
        .original
        .data
        .iter()
        .filter(|(name, value)| (**name == path_name || *name == field) && !value.is_null());
    let sent: Map<String, Value> = sent.map(|(name, value)| (name.clone(), value.clone())).collect();
    if sent.is_empty() {
        return Err(ApiError::invalid(format!("missing {path_name}")));
    }
    role.change(fields::parse(&sent)?)?;
    role.store(view)?;
    Ok(ResponseBody::NoContent)
}

/// Handles `role/<name>/<field>`: sets one setting of a role to its default.
pub(super) fn reset_field(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (field, json_name) = field(request)?;
    let mut role = role_in_path(request, view)?;
    let default = Role::new("").show(view)?.remove(json_name).filter(|value| !value.is_null());
    let default = default.unwrap_or_else(|| Value::Array(Vec::new()));
    role.change(fields::parse(&json::object([(field, default)]))?)?;
    role.store(view)?;
    Ok(ResponseBody::NoContent)
}
