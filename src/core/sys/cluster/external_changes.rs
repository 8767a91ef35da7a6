//! `sys/config/external-changes`: whether this vault may change other systems.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    barrier::MountId,
    core::{
        Core,
        pipeline::{Access, Call, Route, reads, route, writes},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::NoFields,
        json,
        time::rfc3339,
    },
    state::{
        Transaction,
        external_changes::{self, Disabled, PATH, WARNING},
        tasks,
    },
};

/// The endpoint `sys/config/external-changes`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/config/external-changes", &[Read], Access::Token, reads(read)),
        route("sys/config/external-changes", &[Update], Access::Sudo, writes(write)),
    ]
}

#[derive(Deserialize, JsonSchema)]
struct SwitchFields {
    /// Whether the vault may change databases, directories and HSMs, and save scheduled snapshots.
    enabled: Option<bool>,
}

fn read(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let disabled: Option<Disabled> = txn.load(&PATH)?;
    Ok(ResponseBody::data(json::object([
        ("enabled", disabled.is_none().into()),
        ("disabled_time", disabled.map(|disabled| rfc3339(disabled.since_ms)).into()),
    ])))
}

fn write(_: &Call<'_>, fields: SwitchFields, txn: &mut Transaction) -> HandlerResult {
    let Some(enabled) = fields.enabled else {
        return Err(ApiError::invalid("missing enabled; set it to true or false"));
    };
    if enabled != external_changes::are_enabled(txn)? {
        if enabled {
            txn.delete(MountId::VAULT, &PATH)?;
        } else {
            external_changes::check_feature_level(txn.feature_level())?;
            txn.store(&PATH, &Disabled { since_ms: txn.now_ms() })?;
        }
        txn.after_commit(move || {
            tracing::warn!(enabled, "an operator has switched external changes");
            tasks::wake();
        });
    }
    Ok(ResponseBody::NoContent.with_warnings(Vec::from_iter((!enabled).then(|| WARNING.to_owned()))))
}

impl Core {
    /// Whether external changes are disabled in the state of this node. False while it is sealed.
    pub(crate) fn are_external_changes_disabled(&self) -> bool {
        self.open().is_ok_and(|(unsealed, replica)| {
            external_changes::are_enabled(&mut Transaction::begin(&unsealed.barrier, &*replica)) == Ok(false)
        })
    }
}
