//! `sys/mounts`, `sys/auth`, `sys/remount`, `sys/removed-mounts`, `sys/locked-users` and
//! `sys/internal/ui/mounts`.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::mount_settings;
use crate::{
    config::LockoutConfig,
    core::{
        Core,
        pipeline::{
            authorization::{Audited, Caller},
            route::{Access, Action, Call, FieldType, FieldTypes, Route, route},
        },
        registry,
    },
    framework::{MountView, lockout},
    lease::{restore_method, revoke_below, revoke_method},
    logical::{
        error::ApiError,
        fields::Fields,
        request::{
            Operation::{self, Delete, Read, Update},
            Request,
        },
        response::ResponseBody,
        time::rfc3339,
        uuid,
    },
    policy::Acl,
    quota::{lease_count::request_recount, rename_mount_in_quotas},
    state::{
        mount_moves::MountMove,
        mounts::{DISABLED_RETENTION_MS, MountEntry, MountTable},
        transaction::Transaction,
    },
    token::Unsealed,
};

const AUTH: &str = "auth/";

const MOUNT_FIELDS: FieldTypes = &[
    (
        FieldType::String,
        &[
            "type",
            "plugin_name",
            "description",
            "default_lease_ttl",
            "max_lease_ttl",
            "listing_visibility",
            "token_type",
        ],
    ),
    (FieldType::Boolean, &["local", "seal_wrap", "external_entropy_access", "trim_request_trailing_slashes"]),
    (FieldType::Object, &["config", "options", "user_lockout_config"]),
    (
        FieldType::Array,
        &[
            "audit_non_hmac_request_keys",
            "audit_non_hmac_response_keys",
            "passthrough_request_headers",
            "allowed_response_headers",
            "allowed_managed_keys",
            "delegated_auth_accessors",
        ],
    ),
];

/// The endpoints for mounts and locked users, such as `sys/mounts`.
pub(in crate::core) const ROUTES: &[Route] = &[
    route("sys/mounts", &[Read], Access::Token, Action::Read(list_engines)).only_fields(&[]),
    route("sys/mounts/*", &[Read], Access::Token, Action::Read(engine)).only_fields(&[]),
    route("sys/mounts/*", &[Update, Delete], Access::Token, Action::Write(engine)).fields(MOUNT_FIELDS),
    route("sys/auth", &[Read], Access::Token, Action::Read(list_auth_methods)).only_fields(&[]),
    route("sys/auth/*", &[Read], Access::Sudo, Action::Read(auth_method)).only_fields(&[]),
    route("sys/auth/*", &[Update, Delete], Access::Sudo, Action::Write(auth_method)).fields(MOUNT_FIELDS),
    route("sys/removed-mounts", &[Read], Access::Sudo, Action::Read(removed_mounts)),
    route("sys/removed-mounts/restore", &[Update], Access::Sudo, Action::Write(removed_mounts))
        .fields(&[(FieldType::String, &["mount", "to"])]),
    route("sys/removed-mounts/*", &[Delete], Access::Sudo, Action::Write(removed_mounts)),
    route("sys/locked-users", &[Read], Access::Token, Action::Read(locked_users)),
    route("sys/locked-users/*", &[Update], Access::Token, Action::Write(locked_users)),
    route("sys/remount", &[Update], Access::Sudo, Action::Write(|call, txn| remount(&call.fields(), txn)))
        .only_fields(&[(FieldType::String, &["from", "to"])]),
    route(
        "sys/remount/status/*",
        &[Read],
        Access::Token,
        Action::Read(|call, txn| remount_status(call.path_below("sys/remount/status"), txn)),
    )
    .only_fields(&[]),
    route(
        "sys/internal/ui/mounts",
        &[Read],
        Access::OptionalToken,
        Action::Read(|call, txn| call.core.visible_mounts(call.caller, call.unsealed, txn)),
    )
    .only_fields(&[]),
    route(
        "sys/internal/ui/mounts/*",
        &[Read],
        Access::OptionalToken,
        Action::Read(|call, txn| {
            let path = call.path_below("sys/internal/ui/mounts");
            call.core.visible_mount(call.caller, path, call.unsealed, txn)
        }),
    )
    .only_fields(&[]),
];

fn list_engines(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let shown = table.secrets_engines().map(|mount| (mount.path.clone(), mount.to_json()));
    Ok(ResponseBody::data_and_top_level(shown.collect()))
}

fn list_auth_methods(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let shown = table.auth_methods().map(|mount| (below_auth(mount).to_owned(), mount.to_json()));
    Ok(ResponseBody::data_and_top_level(shown.collect()))
}

/// `sys/mounts/<path>` and `sys/mounts/<path>/tune`.
fn engine(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let Call { core, request, unsealed, .. } = *call;
    let path = call.path_below("sys/mounts");
    if let Some(method) = path.strip_prefix(AUTH) {
        // `sys/auth` needs `sudo` to enable or disable an auth method. `sys/mounts` does not.
        return match request.operation == Operation::Read || method.ends_with("/tune") {
            true => core.auth_mount(method, request, unsealed, txn),
            false => Err(ApiError::invalid("auth methods are enabled and disabled at sys/auth")),
        };
    }
    match path.strip_suffix("/tune") {
        Some(path) => core.tune(&format!("{path}/"), request, unsealed, txn),
        None => core.mount(&format!("{path}/"), request, unsealed, txn),
    }
}

/// `sys/auth/<path>` and `sys/auth/<path>/tune`.
fn auth_method(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    call.core.auth_mount(call.path_below("sys/auth"), call.request, call.unsealed, txn)
}

/// `sys/locked-users`, and `<accessor>/unlock/<name>` below it.
fn locked_users(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let below = call.path_below("sys/locked-users");
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    if below.is_empty() {
        let mounts = table.auth_methods().filter(|mount| has_lockout(mount));
        let shown = lockout::locked_users(mounts, &call.core.settings.user_lockouts, call.unsealed, txn)?;
        return Ok(ResponseBody::data(shown));
    }
    let Some((accessor, name)) = below.split_once("/unlock/") else {
        return Err(ApiError::UnsupportedPath { authenticated: true });
    };
    let mount = table.auth_methods().find(|mount| mount.accessor == accessor);
    let mount = mount.ok_or_else(|| ApiError::invalid("no auth method has this accessor"))?;
    lockout::unlock(name, &mut MountView::new(mount, call.unsealed, txn))?;
    Ok(ResponseBody::NoContent)
}

impl Core {
    fn mount(
        &self,
        path: &str,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<ResponseBody, ApiError> {
        match request.operation {
            Operation::Read => {
                let table = self.mounts.table(&unsealed.barrier, txn)?;
                let mount = table
                    .at(path)
                    .ok_or_else(|| ApiError::invalid(format!("No secret engine mount at {path}")))?;
                shown(mount.to_json())
            }
            Operation::Update => {
                let mut table = MountTable::load(txn)?;
                if names_type(&request.data) {
                    table.check_free(path, false)?;
                }
                let mount = mount_settings::new_mount(path, &request.data)?;
                registry::check_feature_level(&mount, txn.feature_level())?;
                table.enable(mount)?;
                table.store(txn)?;
                Ok(ResponseBody::NoContent)
            }
            Operation::Delete => {
                let mut table = MountTable::load(txn)?;
                let gone = Fields(&request.data).flag("force")?.unwrap_or(false);
                if table.disable(path, gone, txn.now_ms())? {
                    table.store(txn)?;
                }
                Ok(ResponseBody::NoContent)
            }
            _ => Err(ApiError::UnsupportedOperation { authenticated: true }),
        }
    }

    fn tune(
        &self,
        path: &str,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<ResponseBody, ApiError> {
        match request.operation {
            Operation::Read => {
                let table = self.mounts.table(&unsealed.barrier, txn)?;
                let mount = table
                    .at(path)
                    .ok_or_else(|| ApiError::invalid(format!("cannot fetch sysview for path \"{path}\"")))?;
                let mut shown = mount_settings::tuned_json(mount, self.lease_limits());
                if has_lockout(mount) {
                    shown.extend(LockoutConfig::fields(&mut MountView::new(mount, unsealed, txn))?);
                }
                Ok(ResponseBody::data_and_top_level(shown))
            }
            Operation::Update => {
                let mut table = MountTable::load(txn)?;
                mount_settings::tune(&mut table, path, &request.data, txn.now_ms())?;
                if let (Some(mount), Some(sent)) =
                    (table.at(path), Fields(&request.data).object("user_lockout_config")?)
                {
                    self.tune_lockout(mount, &Fields(sent), unsealed, txn)?;
                }
                table.store(txn)?;
                Ok(ResponseBody::NoContent)
            }
            _ => Err(ApiError::UnsupportedOperation { authenticated: true }),
        }
    }

    /// Handles a request about an auth method. `path` is the path below `auth/`.
    fn auth_mount(
        &self,
        path: &str,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<ResponseBody, ApiError> {
        let (path, tune) = path.strip_suffix("/tune").map_or((path, false), |path| (path, true));
        let (short, path) = (format!("{path}/"), format!("{AUTH}{path}/"));
        match (request.operation, tune) {
            (_, true) => self.tune(&path, request, unsealed, txn),
            (Operation::Read, false) => {
                let table = self.mounts.table(&unsealed.barrier, txn)?;
                let mount =
                    table.at(&path).ok_or_else(|| ApiError::invalid(format!("No auth engine at {short}")))?;
                shown(mount.to_json())
            }
            (Operation::Update, false) => {
                let mut table = MountTable::load(txn)?;
                if names_type(&request.data) {
                    table.check_free(&path, true)?;
                }
                let mount = mount_settings::new_auth_mount(&path, &request.data)?;
                registry::check_feature_level(&mount, txn.feature_level())?;
                let config = Fields(&request.data).object("config")?;
                if let Some(sent) =
                    config.map_or(Ok(None), |config| Fields(config).object("user_lockout_config"))?
                {
                    self.tune_lockout(&mount, &Fields(sent), unsealed, txn)?;
                }
                table.enable(mount)?;
                table.store(txn)?;
                Ok(ResponseBody::NoContent)
            }
            (Operation::Delete, false) if short == "token/" => {
                Err(ApiError::invalid("token credential backend cannot be disabled"))
            }
            (Operation::Delete, false) => {
                let mut table = MountTable::load(txn)?;
                let gone = Fields(&request.data).flag("force")?.unwrap_or(false);
                let method = table.at(&path).map(|mount| mount.id);
                if table.disable(&path, gone, txn.now_ms())? {
                    table.store(txn)?;
                    request_recount(txn)?;
                    method.map_or(Ok(()), |method| revoke_method(method, txn))?;
                }
                Ok(ResponseBody::NoContent)
            }
            _ => Err(ApiError::UnsupportedOperation { authenticated: true }),
        }
    }

    /// Changes the setting `user_lockout_config`.
    fn tune_lockout(
        &self,
        mount: &MountEntry,
        sent: &Fields<'_>,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        match has_lockout(mount) {
            _ if sent.0.is_empty() => Ok(()),
            true => {
                let server = self.settings.user_lockouts.of(&mount.engine);
                LockoutConfig::tune(sent, server, &mut MountView::new(mount, unsealed, txn))
            }
            false => Err(ApiError::invalid(format!(
                "tuning of user lockout configuration for auth type \"{}\" not allowed",
                mount.type_name
            ))),
        }
    }

    /// A mount with its effective lease times instead of the configured ones.
    fn effective_json(&self, mount: &MountEntry) -> Value {
        let (mut shown, limits) = (mount.to_json(), mount.lease_limits(self.lease_limits()));
        shown["config"]["default_lease_ttl"] = limits.default_s.into();
        shown["config"]["max_lease_ttl"] = limits.max_s.into();
        shown
    }

    fn visible_mounts(
        &self,
        audited: &Audited,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<ResponseBody, ApiError> {
        let acl = self.acl_of(audited, unsealed, txn)?;
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let mut secret = Map::new();
        let mut auth = Map::new();
        for mount in &table.mounts {
            let (shown, path) = match mount.is_auth() {
                true => (&mut auth, below_auth(mount)),
                false => (&mut secret, mount.path.as_str()),
            };
            if let Some(acl) = &acl {
                if acl.may_permit_below(&mount.path) {
                    shown.insert(path.to_owned(), self.effective_json(mount));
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
        Ok(ResponseBody::data(Map::from_iter([
            ("auth".to_owned(), Value::Object(auth)),
            ("secret".to_owned(), Value::Object(secret)),
        ])))
    }

    /// Returns the merged policies of the caller. `None` without a token.
    pub(in crate::core) fn acl_of(
        &self,
        audited: &Audited,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Option<Arc<Acl>>, ApiError> {
        match audited.caller() {
            Caller::Holder(record) => self.policies.acl(record, &unsealed.barrier, txn).map(Some),
            Caller::Anonymous => Ok(None),
        }
    }

    fn visible_mount(
        &self,
        audited: &Audited,
        path: &str,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<ResponseBody, ApiError> {
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        // A client that may use any path of the mount may see the mount.
        let acl = self.acl_of(audited, unsealed, txn)?.ok_or_else(ApiError::unauthenticated)?;
        let mount =
            table.route(path).map(|(mount, _)| mount).filter(|mount| acl.may_permit_below(&mount.path));
        let Some((mount, Value::Object(mut data))) = mount.map(|mount| (mount, self.effective_json(mount)))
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
}

fn has_lockout(mount: &MountEntry) -> bool {
    registry::auth_method(mount).is_some_and(|method| method.has_lockout())
}

/// Moves a mount. A record keeps the result for `sys/remount/status`.
fn remount(fields: &Fields<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let mount_path = |name: &str| -> Result<String, ApiError> {
        let sent = fields.text_or_empty(name)?;
        let text = sent.trim_matches('/');
        if text.is_empty() {
            return Err(ApiError::invalid(format!("no {name} provided: both from and to must be given")));
        }
        // The same rules as for the path in a URL.
        crate::logical::path::RequestPath::from_decoded(format!("{text}/"))
            .map(|path| path.as_str().to_owned())
            .map_err(|error| ApiError::invalid(format!("'{name}': {error}")))
    };
    let (from, to) = (mount_path("from")?, mount_path("to")?);
    let mut table = MountTable::load(txn)?;
    table.remount(&from, &to)?;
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
    Ok(ResponseBody::data_and_top_level(Map::from_iter([("migration_id".to_owned(), id.into())])))
}

fn remount_status(id: &str, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let found = MountMove::load_all(txn)?.into_iter().find(|made| made.id == id).ok_or(ApiError::NotFound)?;
    let info = json!({ "source_mount": found.from, "status": "success", "target_mount": found.to });
    Ok(ResponseBody::data(Map::from_iter([
        ("migration_id".to_owned(), found.id.into()),
        ("migration_info".to_owned(), info),
    ])))
}

fn shown(value: Value) -> Result<ResponseBody, ApiError> {
    match value {
        Value::Object(map) => Ok(ResponseBody::data_and_top_level(map)),
        _ => Err(ApiError::internal("showing a mount", &"not an object")),
    }
}

/// Whether a request for a new mount names its type. Vault checks this before the path.
fn names_type(data: &Map<String, Value>) -> bool {
    ["type", "plugin_name"].iter().any(|name| data.get(*name).is_some_and(|value| value != ""))
}

fn as_mount_path(path: &str) -> String {
    format!("{}/", path.trim_end_matches('/'))
}

/// The path of an auth method below `auth/`.
fn below_auth(mount: &MountEntry) -> &str {
    mount.path.strip_prefix(AUTH).unwrap_or(&mount.path)
}

/// `sys/removed-mounts`: disabled mounts that can be restored.
fn removed_mounts(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let below = call.path_below("sys/removed-mounts");
    let mut table = MountTable::load(txn)?;
    let fields = call.fields();
    match (below, call.request.operation) {
        ("", _) => {
            let shown = table.disabled.iter().map(|disabled| {
                let until_ms = disabled.disabled_ms.saturating_add(DISABLED_RETENTION_MS);
                let info = json!({
                    "description": disabled.mount.description,
                    "path": disabled.mount.path,
                    "removed_time": rfc3339(disabled.disabled_ms),
                    "restorable_until": rfc3339(until_ms),
                    "type": disabled.mount.type_name,
                });
                (disabled.mount.id.to_string(), info)
            });
            Ok(ResponseBody::data(shown.collect()))
        }
        ("restore", Operation::Update) => {
            let which = as_mount_path(&fields.text_or_empty("mount")?);
            let to = fields.text("to")?.filter(|to| !to.is_empty()).map(|to| as_mount_path(&to));
            let path = table.restore(&which, to.as_deref())?;
            table.store(txn)?;
            if path.starts_with(AUTH) {
                let method = table.at(&path).map(|mount| mount.id);
                method.map_or(Ok(()), |method| restore_method(method, txn))?;
                request_recount(txn)?;
            }
            Ok(ResponseBody::data(Map::from_iter([("path".to_owned(), path.into())])))
        }
        (id, Operation::Delete) => {
            if table.delete_disabled(id) {
                table.store(txn)?;
            }
            Ok(ResponseBody::NoContent)
        }
        _ => Err(ApiError::UnsupportedOperation { authenticated: true }),
    }
}
