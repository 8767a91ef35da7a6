//! `sys/break-glass`: shares that unseal a vault whose seals are lost. The requests are like those
//! of Vault's rekey.

use schemars::JsonSchema;
use serde::Deserialize;

use super::rekey::NonceField;
use crate::{
    core::{
        node::{BreakGlassChange, BreakGlassRequest},
        pipeline::{Access, Call, NodeCall, Route, effect, reads, route},
        sys::status::ShareField,
    },
    logical::{
        HandlerResult,
        Operation::{Delete, Read, Update},
        ResponseBody,
        fields::NoFields,
    },
    state::Transaction,
};

/// The endpoints below `sys/break-glass`.
pub(in crate::core) fn routes() -> Vec<Route> {
    let mut routes = vec![route("sys/break-glass", &[Read], Access::Token, reads(status))];
    for (init_path, update_path) in [
        ("sys/break-glass/enable/init", "sys/break-glass/enable/update"),
        ("sys/break-glass/disable/init", "sys/break-glass/disable/update"),
    ] {
        routes.extend([
            route(init_path, &[Read], Access::Sudo, effect(progress)).without_field_warnings(),
            route(init_path, &[Update], Access::Sudo, effect(begin)).without_field_warnings(),
            route(init_path, &[Delete], Access::Sudo, effect(cancel)),
            route(update_path, &[Update], Access::Sudo, effect(update)).without_field_warnings(),
        ]);
    }
    routes
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct BeginFields {
    /// Number of break-glass shares to create.
    secret_shares: u64,
    /// Number of break-glass shares that unseal the vault.
    secret_threshold: u64,
}

fn status(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    call.core.node.break_glass().map(ResponseBody::data)
}

async fn progress(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    run(call, BreakGlassRequest::Progress(change(call))).await
}

async fn begin(call: NodeCall<'_>, fields: BeginFields) -> HandlerResult {
    let (shares, threshold) = (fields.secret_shares, fields.secret_threshold);
    run(call, BreakGlassRequest::Begin { change: change(call), shares, threshold }).await
}

async fn cancel(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    run(call, BreakGlassRequest::Cancel(change(call))).await?;
    Ok(ResponseBody::NoContent)
}

async fn update(call: NodeCall<'_>, (share, sent): (ShareField, NonceField)) -> HandlerResult {
    let (key, nonce) = (share.required()?, sent.nonce);
    run(call, BreakGlassRequest::Update { change: change(call), key, nonce }).await
}

fn change(call: NodeCall<'_>) -> BreakGlassChange {
    match call.request.path.as_str().starts_with("sys/break-glass/enable/") {
        true => BreakGlassChange::Enable,
        false => BreakGlassChange::Disable,
    }
}

async fn run(call: NodeCall<'_>, step: BreakGlassRequest) -> HandlerResult {
    let mut data = call.core.node.change_break_glass(step).await?;
    let warnings = data.remove("warnings").and_then(|list| serde_json::from_value(list).ok());
    Ok(ResponseBody::data_and_top_level(data).with_warnings(warnings.unwrap_or_default()))
}
