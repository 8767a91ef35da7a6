//! `sys/mounts`, `sys/auth`, `sys/remount`, `sys/removed-mounts`, `sys/locked-users` and
//! `sys/internal/ui/mounts`.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    access::lease_revocation::{empty_mount, has_revoked_leases},
    deletions,
    mount_settings::{self, MountFields, TuneFields},
};
use crate::{
    config::LockoutConfig,
    core::{
        Core,
        pipeline::{Access, Audited, Call, Caller, Route, reads, route, writes},
        registry,
    },
    framework::{
        Also, MountView,
        lockout::{self, LockoutFields},
    },
    identity::Store,
    lease::{restore_method, revoke_below, revoke_method},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read, Update},
        RequestPath, ResponseBody,
        fields::NoFields,
        json,
        time::rfc3339,
        uuid,
    },
    policy::{Acl, Capability},
    quota::{lease_count::request_recount, rename_mount_in_quotas},
    state::{MountEntry, MountMove, MountTable, Transaction, restores},
    token::Unsealed,
};

const AUTH: &str = "auth/";

/// The endpoints for mounts and locked users, such as `sys/mounts`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/mounts", &[Read], Access::Token, reads(list_engines)),
        route("sys/mounts/*", &[Read], Access::Token, reads(read_mount)),
        route("sys/mounts/*", &[Update], Access::Token, writes(write_mount)),
        route("sys/mounts/*", &[Delete], Access::Token, writes(disable_mount)),
        route("sys/auth", &[Read], Access::Token, reads(list_auth_methods)),
        route("sys/auth/*", &[Read], Access::Sudo, reads(read_mount)),
        route("sys/auth/*", &[Update], Access::Sudo, writes(write_mount)),
        route("sys/auth/*", &[Delete], Access::Sudo, writes(disable_mount)),
        route("sys/removed-mounts", &[Read], Access::Sudo, reads(list_removed)).without_field_warnings(),
        route("sys/removed-mounts/restore", &[Update], Access::Sudo, writes(restore_removed))
            .without_field_warnings(),
        route("sys/removed-mounts/*", &[Delete], Access::Sudo, writes(delete_removed)),
        route("sys/locked-users", &[Read], Access::Token, reads(locked_users)).without_field_warnings(),
        route("sys/locked-users/*", &[Update], Access::Token, writes(unlock_user)),
        route("sys/remount", &[Update], Access::Sudo, writes(remount))
            .also(&[Also::NoDeny("sys/mounts/<from>"), Also::NoDeny("sys/mounts/<to>")]),
        route("sys/remount/status/*", &[Read], Access::Token, reads(remount_status)),
        route("sys/internal/ui/mounts", &[Read], Access::OptionalToken, reads(visible_mounts)),
        // `kv get` asks for the version of its mount first.
        route("sys/internal/ui/mounts/*", &[Read], Access::OptionalToken, reads(visible_mount))
            .also_without_quorum(),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct DisableFields {
    /// If true, the mount and its data are deleted at once. They cannot be restored.
    force: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct RestoreFields {
    /// Former path of the removed mount, or its id.
    mount: String,
    /// New path of the mount. The default is its former path.
    to: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct RemountFields {
    /// Current path of the mount.
    from: String,
    /// New path of the mount.
    to: String,
}

fn list_engines(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let shown = table.secrets_engines().map(|mount| (mount.path.clone(), mount.to_json()));
    Ok(ResponseBody::data_and_top_level(shown.collect()))
}

fn list_auth_methods(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let shown = table.auth_methods().map(|mount| (below_auth(mount).to_owned(), mount.to_json()));
    Ok(ResponseBody::data_and_top_level(shown.collect()))
}

/// Returns the path of the mount that a request is about, and whether `/tune` follows it.
fn named_mount(call: &Call<'_>) -> Result<(String, bool), ApiError> {
    let below = call.path_below("sys/mounts");
    let (prefix, name) = match below.strip_prefix(AUTH) {
        // `sys/auth` needs `sudo` to enable or disable an auth method. `sys/mounts` does not.
        Some(name) if call.request.operation != Read && !name.ends_with("/tune") => {
            return Err(ApiError::invalid("auth methods are enabled and disabled at sys/auth"));
        }
        Some(name) => (AUTH, name),
        None if below.is_empty() => (AUTH, call.path_below("sys/auth")),
        None => ("", below),
    };
    let tuned = name.strip_suffix("/tune");
    Ok((format!("{prefix}{}/", tuned.unwrap_or(name)), tuned.is_some()))
}

/// Whether a request enables or disables an auth method, and not a secrets engine.
fn is_for_auth(call: &Call<'_>) -> bool {
    !call.path_below("sys/auth").is_empty()
}

fn read_mount(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let (path, is_tune) = named_mount(call)?;
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let mount = table.at(&path).ok_or_else(|| {
        ApiError::invalid(match path.strip_prefix(AUTH) {
            _ if is_tune => format!("cannot fetch sysview for path \"{path}\""),
            Some(name) if !name.is_empty() => format!("No auth engine at {name}"),
            _ => format!("No secret engine mount at {path}"),
        })
    })?;
    if !is_tune {
        return Ok(ResponseBody::data_and_top_level(json::into_object(mount.to_json())));
    }
    let mut shown = mount_settings::tuned_json(mount, call.core.lease_limits());
    if has_lockout(mount) {
        shown.extend(LockoutConfig::fields(&mut MountView::new(mount, call.unsealed, txn))?);
    }
    Ok(ResponseBody::data_and_top_level(shown))
}

/// Enables or tunes a secrets engine or an auth method.
fn write_mount(
    call: &Call<'_>,
    (fields, settings): (MountFields, TuneFields),
    txn: &mut Transaction,
) -> HandlerResult {
    let (path, is_tune) = named_mount(call)?;
    let mut table = MountTable::load(txn)?;
    if is_tune {
        mount_settings::tune(&mut table, &path, &fields, &settings, txn.now_ms())?;
        table.at(&path).map_or(Ok(()), |mount| tune_lockout(call, mount, &settings, txn))?;
    } else {
        // Vault checks that there is a type, then the path, then the other fields.
        fields.requested_type()?;
        table.check_free(&path, is_for_auth(call))?;
        let mount = match is_for_auth(call) {
            true => mount_settings::new_auth_mount(&path, &fields)?,
            false => mount_settings::new_mount(&path, &fields)?,
        };
        registry::check_feature_level(&mount, txn.feature_level())?;
        if let Some(config) = fields.config.as_ref().filter(|_| is_for_auth(call)) {
            tune_lockout(call, &mount, config, txn)?;
        }
        table.enable(mount)?;
    }
    table.store(txn)?;
    Ok(ResponseBody::NoContent)
}

fn disable_mount(call: &Call<'_>, fields: DisableFields, txn: &mut Transaction) -> HandlerResult {
    let (path, is_tune) = named_mount(call)?;
    if is_tune {
        return Err(ApiError::UnsupportedOperation { authenticated: true });
    }
    if path == "auth/token/" {
        return Err(ApiError::invalid("token credential backend cannot be disabled"));
    }
    let mut table = MountTable::load(txn)?;
    table.at(&path).map_or(Ok(()), |mount| empty_mount(call, mount, txn))?;
    let id = table.at(&path).map(|mount| mount.id);
    let disabled = table.disabled.iter().rfind(|disabled| disabled.mount.path == path);
    if let Some(disabled) = disabled.filter(|_| fields.force && id.is_none()) {
        return Err(ApiError::invalid(format!(
            "nothing was deleted, because {path} is disabled already; to delete its data, delete sys/removed-mounts/{}",
            disabled.mount.id
        )));
    }
    let warnings = table.at(&path).map(|mount| losses(mount, &table, fields.force, txn)).unwrap_or_default();
    if table.disable(&path, fields.force, txn.now_ms())? {
        table.store(txn)?;
        if is_for_auth(call) {
            request_recount(txn)?;
            id.map_or(Ok(()), |method| revoke_method(method, txn))?;
            Store::new(txn).auth_mounts_changed()?;
        }
    }
    for warning in warnings.clone() {
        txn.after_commit(move || tracing::warn!(warning, "a disabled mount has caused a loss"));
    }
    Ok(ResponseBody::NoContent.with_warnings(warnings))
}

/// Returns warnings about what `secrets restore` cannot bring back after a mount is disabled.
fn losses(mount: &MountEntry, table: &MountTable, is_deleted: bool, txn: &Transaction) -> Vec<String> {
    let mut warnings = Vec::new();
    // It surprises no operator that the users of a database end with their mount.
    let has_own_secrets =
        registry::engine(mount).is_some_and(|engine| !engine.description().holdings.has_external_leases());
    if has_own_secrets && has_revoked_leases(txn) {
        warnings.push(format!(
            "All secrets of {} that had a lease, such as certificates, were revoked. They stay revoked if you restore the mount.",
            mount.path
        ));
    }
    if !is_deleted && let Some(oldest) = table.next_to_be_displaced() {
        warnings.push(format!(
            "The vault keeps only {} disabled mounts, so the data of the oldest one, {}, were deleted.",
            table.disabled.len(),
            oldest.path
        ));
    }
    warnings
}

/// Changes the setting `user_lockout_config`.
fn tune_lockout(
    call: &Call<'_>,
    mount: &MountEntry,
    settings: &TuneFields,
    txn: &mut Transaction,
) -> Result<(), ApiError> {
    let sent = settings.user_lockout_config.as_ref().filter(|sent| **sent != LockoutFields::default());
    let Some(sent) = sent else { return Ok(()) };
    if !has_lockout(mount) {
        return Err(ApiError::invalid(format!(
            "tuning of user lockout configuration for auth type \"{}\" not allowed",
            mount.type_name
        )));
    }
    let server = call.core.settings.user_lockouts.of(&mount.engine);
    LockoutConfig::tune(sent, server, &mut MountView::new(mount, call.unsealed, txn))
}

fn locked_users(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let mounts = table.auth_methods().filter(|mount| has_lockout(mount));
    Ok(ResponseBody::data(lockout::locked_users(
        mounts,
        &call.core.settings.user_lockouts,
        call.unsealed,
        txn,
    )?))
}

/// `sys/locked-users/<accessor>/unlock/<name>`.
fn unlock_user(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let below = call.path_below("sys/locked-users");
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let Some((accessor, name)) = below.split_once("/unlock/") else {
        return Err(ApiError::UnsupportedPath { authenticated: true });
    };
    let mount = table.auth_methods().find(|mount| mount.accessor == accessor);
    let mount = mount.ok_or_else(|| ApiError::invalid("no auth method has this accessor"))?;
    lockout::unlock(name, &mut MountView::new(mount, call.unsealed, txn))?;
    Ok(ResponseBody::NoContent)
}

impl Core {
    /// A mount with its effective lease times instead of the configured ones.
    fn effective_json(&self, mount: &MountEntry) -> Value {
        let (mut shown, limits) = (mount.to_json(), mount.lease_limits(self.lease_limits()));
        shown["config"]["default_lease_ttl"] = limits.default_s.into();
        shown["config"]["max_lease_ttl"] = limits.max_s.into();
        shown
    }

    /// Returns the merged policies of the caller. `None` without a token.
    pub(in crate::core) fn acl_of(
        &self,
        audited: &Audited,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Option<Arc<Acl>>, ApiError> {
        match audited.caller() {
            Caller::Holder(record) => self.policies.acl(record, unsealed, txn).map(Some),
            Caller::Anonymous => Ok(None),
        }
    }
}

fn visible_mounts(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let Call { core, caller, unsealed, .. } = *call;
    let acl = core.acl_of(caller, unsealed, txn)?;
    let table = core.mounts.table(&unsealed.barrier, txn)?;
    let mut secret = Map::new();
    let mut auth = Map::new();
    for mount in &table.mounts {
        let (shown, path) = match mount.is_auth() {
            true => (&mut auth, below_auth(mount)),
            false => (&mut secret, mount.path.as_str()),
        };
        if let Some(acl) = &acl {
            if acl.may_permit_below(&mount.path) {
                shown.insert(path.to_owned(), core.effective_json(mount));
            }
        } else if mount.listing_visibility == "unauth" {
            // Clients without a token get only what a login page needs.
            let full = mount.to_json();
            let few = json!({
                "description": full["description"], "options": full["options"], "type": full["type"],
            });
            shown.insert(path.to_owned(), few);
        }
    }
    Ok(ResponseBody::data(json::object([("auth", Value::Object(auth)), ("secret", Value::Object(secret))])))
}

fn visible_mount(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let Call { core, caller, unsealed, .. } = *call;
    let path = call.path_below("sys/internal/ui/mounts");
    let table = core.mounts.table(&unsealed.barrier, txn)?;
    // A client that may use any path of the mount may see the mount.
    let acl = core.acl_of(caller, unsealed, txn)?.ok_or_else(ApiError::unauthenticated)?;
    let mount = table.route(path).map(|(mount, _)| mount);
    if mount.is_none() && acl.grants(Capability::Read, &RequestPath::for_policies("sys/mounts".to_owned())) {
        // The status is Vault's. After a 404, its command line would assume KV version 1.
        return Err(ApiError::Forbidden(format!(
            "no secrets engine is mounted at \"{path}/\"; correct the path, or enable one with `secrets enable`"
        )));
    }
    let mount = mount.filter(|mount| acl.may_permit_below(&mount.path));
    let Some((mount, Value::Object(mut data))) = mount.map(|mount| (mount, core.effective_json(mount)))
    else {
        let path = format!("{path}/");
        return Err(ApiError::Forbidden(format!(
            "preflight capability check returned 403, please ensure client's policies grant access to \
                 path \"{path}\""
        )));
    };
    data.insert("path".to_owned(), mount.path.clone().into());
    Ok(ResponseBody::data(data))
}

fn has_lockout(mount: &MountEntry) -> bool {
    registry::auth_method(mount).is_some_and(|method| method.has_lockout())
}

/// Moves a mount. A record keeps the result for `sys/remount/status`.
fn remount(call: &Call<'_>, fields: RemountFields, txn: &mut Transaction) -> HandlerResult {
    let mount_path = |name: &str, sent: &str| -> Result<String, ApiError> {
        let text = sent.trim_matches('/');
        if text.is_empty() {
            return Err(ApiError::invalid(format!("no {name} provided: both from and to must be given")));
        }
        // The same rules as for the path in a URL.
        crate::logical::RequestPath::from_decoded(format!("{text}/"))
            .map(|path| path.as_str().to_owned())
            .map_err(|error| ApiError::invalid(format!("'{name}': {error}")))
    };
    let (from, to) = (mount_path("from", &fields.from)?, mount_path("to", &fields.to)?);
    // The route declares this for secrets engines. An auth method has another endpoint.
    for name in [&from, &to].into_iter().filter_map(|path| path.strip_prefix(AUTH)) {
        let path = |name: &str| endpoint_of(&format!("{AUTH}{name}"));
        if call.caller.acl().is_some_and(|acl| acl.denial_of_name(name, path).is_some()) {
            return Err(ApiError::PermissionDenied);
        }
    }
    let mut table = MountTable::load(txn)?;
    let moved = table.at(&from).cloned();
    table.remount(&from, &to)?;
    moved.map_or(Ok(()), |mount| empty_mount(call, &mount, txn))?;
    table.store(txn)?;
    rename_mount_in_quotas(&from, &to, txn)?;
    if let Some(method) = table.at(&to).filter(|mount| mount.is_auth()) {
        // As in Vault, clients have to log in again at the new path.
        revoke_method(method.id, txn)?;
        // The leases below the old path can be deleted, unless some belong to a disabled method
        // that can still be restored.
        if table.disabled.iter().all(|disabled| disabled.mount.path != from) {
            revoke_below(from.trim_end_matches('/'), txn)?;
        }
    }
    let id = uuid::random();
    MountMove { id: id.clone(), from, to }.store(txn)?;
    Ok(ResponseBody::data_and_top_level(json::object([("migration_id", id.into())])))
}

fn remount_status(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let id = call.path_below("sys/remount/status");
    let found = MountMove::load_all(txn)?.into_iter().find(|made| made.id == id).ok_or(ApiError::NotFound)?;
    let info = json!({ "source_mount": found.from, "status": "success", "target_mount": found.to });
    Ok(ResponseBody::data(json::object([("migration_id", found.id.into()), ("migration_info", info)])))
}

/// Returns the path at which the mount with this path is enabled and disabled.
fn endpoint_of(mount: &str) -> RequestPath {
    let folder = if mount.starts_with(AUTH) { "sys/" } else { "sys/mounts/" };
    RequestPath::for_policies(format!("{folder}{}", mount.trim_end_matches('/')))
}

/// Checks that the caller has a capability on the endpoint of a mount, as Vault demands it.
fn check_right(call: &Call<'_>, capability: Capability, mount: &str) -> Result<(), ApiError> {
    let path = endpoint_of(mount);
    match call.caller.acl().is_none_or(|acl| acl.grants(capability, &path)) {
        true => Ok(()),
        false => Err(ApiError::Forbidden(format!(
            "permission denied: this also needs {} on {}",
            capability.name(),
            path.as_str()
        ))),
    }
}

fn as_mount_path(path: &str) -> String {
    format!("{}/", path.trim_end_matches('/'))
}

/// The path of an auth method below `auth/`.
fn below_auth(mount: &MountEntry) -> &str {
    mount.path.strip_prefix(AUTH).unwrap_or(&mount.path)
}

/// `sys/removed-mounts`: disabled mounts that can be restored.
fn list_removed(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let (table, restored_ms) = (MountTable::load(txn)?, restores::latest_ms(txn)?);
    let shown = table.disabled.iter().map(|disabled| {
        let info = json!({
            "description": disabled.mount.description,
            "path": disabled.mount.path,
            "removed_time": rfc3339(disabled.disabled_ms),
            "restorable_until": rfc3339(disabled.deletion_ms(restored_ms)),
            "type": disabled.mount.type_name,
        });
        (disabled.mount.id.to_string(), info)
    });
    Ok(ResponseBody::data(shown.collect()))
}

fn restore_removed(call: &Call<'_>, fields: RestoreFields, txn: &mut Transaction) -> HandlerResult {
    let mut table = MountTable::load(txn)?;
    let which = as_mount_path(&fields.mount);
    let to = (!fields.to.is_empty()).then(|| as_mount_path(&fields.to));
    let disabled = table.disabled.clone();
    let path = table.restore(&which, to.as_deref())?;
    let former = disabled.iter().filter(|one| table.at(&path).is_some_and(|mount| mount.id == one.mount.id));
    for path in former.map(|one| &one.mount.path).chain([&path]) {
        check_right(call, Capability::Update, path)?;
    }
    table.store(txn)?;
    if path.starts_with(AUTH) {
        let method = table.at(&path).map(|mount| mount.id);
        method.map_or(Ok(()), |method| restore_method(method, txn))?;
        Store::new(txn).auth_mounts_changed()?;
        request_recount(txn)?;
    }
    let mut warnings = Vec::new();
    if let Some(mount) = table.at(&path) {
        restores::record_for_mount(mount.id, txn)?;
        warnings = deletions::warnings(&deletions::of_mount(mount, txn)?);
    }
    Ok(ResponseBody::data(json::object([("path", path.into())])).with_warnings(warnings))
}

fn delete_removed(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let mut table = MountTable::load(txn)?;
    let id = call.path_below("sys/removed-mounts");
    if let Some(disabled) = table.disabled.iter().find(|disabled| disabled.mount.id.to_string() == id) {
        check_right(call, Capability::Delete, &disabled.mount.path)?;
    }
    if table.delete_disabled(id) {
        table.store(txn)?;
    }
    Ok(ResponseBody::NoContent)
}
