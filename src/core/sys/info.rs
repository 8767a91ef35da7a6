//! Endpoints about the server: metrics, log levels, versions, requests in flight, help and the
//! OpenAPI document.

use std::sync::LazyLock;

use keystead_client::documents::{HaStatus, to_map};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{catalog, host};
use crate::{
    core::{
        BUILD_DATE, Core, VERSION,
        pipeline::{
            Access, Call, HandlerFuture, NodeCall, Route, on_node, reads, reads_on_leader, route, routes,
        },
        registry,
    },
    framework::{self, openapi::Document},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::NoFields,
        go_json, json,
        time::rfc3339,
    },
    state::Transaction,
};

/// The path of the endpoint with the metrics of this node.
pub(in crate::core) const METRICS_PATH: &str = "sys/metrics";

/// The endpoints with information about the server, such as `sys/metrics`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route(METRICS_PATH, &[Read], Access::Token, reads(|call, fields, _| metrics(call.core, fields))),
        // The leader has the latest heartbeat of every node.
        route("sys/ha-status", &[Read], Access::Token, reads_on_leader(ha_status)),
        route("sys/host-info", &[Read], Access::Token, on_node(host_info)),
        route("sys/version-history", &[List], Access::Token, reads(version_history)),
        route("sys/config/state/sanitized", &[Read], Access::Token, on_node(configuration)),
        route("sys/in-flight-req", &[Read], Access::Token, on_node(in_flight_requests)),
        route("sys/loggers", &[Read], Access::Token, on_node(read_log_levels)).without_field_warnings(),
        route("sys/loggers", &[Update], Access::Token, on_node(set_log_level)),
        route("sys/loggers", &[Delete], Access::Token, on_node(reset_log_level)),
        route("sys/loggers/*", &[Read], Access::Token, on_node(read_log_levels)).without_field_warnings(),
        route("sys/loggers/*", &[Update], Access::Token, on_node(set_log_level)),
        route("sys/loggers/*", &[Delete], Access::Token, on_node(reset_log_level)),
        route("sys/internal/ui/namespaces", &[Read], Access::OptionalToken, reads(namespaces)),
        route("sys/internal/specs/openapi", &[Read], Access::OptionalToken, reads(openapi_document)),
        route("sys/replication/status", &[Read], Access::Public, on_node(replication_status)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct MetricsFields {
    /// Format of the response: prometheus for its text format. The default is JSON.
    format: String,
}

#[derive(Deserialize, JsonSchema)]
struct LevelFields {
    /// The log level: trace, debug, info, warn or error.
    level: Option<String>,
}

async fn host_info(_: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(ResponseBody::data(host::info()))
}

async fn configuration(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(ResponseBody::data(call.core.settings.sanitized.clone()))
}

async fn in_flight_requests(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(ResponseBody::Raw(go_json::to_string(&call.core.in_flight.to_json())))
}

fn namespaces(_: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::data(json::object([("keys", json!([""]))])))
}

async fn replication_status(_: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(ResponseBody::data(json::object([("mode", "disabled".into())])))
}

/// Handles `sys/metrics` on a listener that serves metrics without a token.
pub(in crate::core) fn public_metrics(call: NodeCall<'_>) -> HandlerFuture<'_> {
    Box::pin(async move { metrics(call.core, call.request.fields()?) })
}

/// Returns the metrics of this node, as JSON or in the text format of Prometheus.
fn metrics(core: &Core, fields: MetricsFields) -> HandlerResult {
    match fields.format.as_str() {
        "" => Ok(ResponseBody::Raw(core.node.metrics_json())),
        "prometheus" => Ok(ResponseBody::Text {
            content_type: "text/plain; version=0.0.4; charset=utf-8".to_owned(),
            body: core.node.metrics_text().ok_or_else(|| {
                ApiError::invalid(
                    "prometheus is not enabled; set prometheus_retention_time in the telemetry block",
                )
            })?,
        }),
        other => Err(ApiError::invalid(format!("metric response format {other:?} unknown"))),
    }
}

fn ha_status(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let mut nodes = call.core.node.ha_nodes()?;
    nodes.sort_by(|a, b| a.api_address.cmp(&b.api_address));
    Ok(ResponseBody::data_and_top_level(to_map(&HaStatus { nodes })))
}

/// Returns the logger in the path of a request. `None` for all loggers.
fn logger_name(call: NodeCall<'_>) -> Result<Option<&str>, ApiError> {
    let Some(name) = call.request.path.as_str().strip_prefix("sys/loggers/") else { return Ok(None) };
    match call.core.node.log_levels().iter().any(|(known, _)| known == name) {
        true => Ok(Some(name)),
        false if call.request.operation == Read => Err(ApiError::NotFound),
        false => Err(ApiError::invalid("logger not found; GET sys/loggers lists them")),
    }
}

/// Responds with the log levels of this node. They are not replicated.
async fn read_log_levels(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    let (name, levels) = (logger_name(call)?, call.core.node.log_levels());
    let shown = levels.into_iter().filter(|(known, _)| name.is_none_or(|name| name == known));
    Ok(ResponseBody::data(shown.map(|(name, level)| (name, Value::from(level))).collect()))
}

async fn set_log_level(call: NodeCall<'_>, fields: LevelFields) -> HandlerResult {
    let name = logger_name(call)?;
    let level = fields.level.ok_or_else(|| ApiError::invalid("level is required"))?;
    if level.is_empty() {
        return Err(ApiError::invalid("level is empty"));
    }
    let set = call.core.node.set_log_level(name, Some(&level));
    set.map_err(|_| ApiError::invalid("invalid level provided: use trace, debug, info, warn or error"))?;
    Ok(ResponseBody::NoContent)
}

async fn reset_log_level(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    call.core.node.set_log_level(logger_name(call)?, None).map_err(ApiError::invalid)?;
    Ok(ResponseBody::NoContent)
}

fn version_history(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let installed_ms = call.core.node.key_status().ok_or(ApiError::Sealed)?.first_installed_ms;
    let info = json!({ VERSION: {
        "build_date": BUILD_DATE,
        "previous_version": null,
        "timestamp_installed": rfc3339(installed_ms),
    } });
    Ok(ResponseBody::data(json::object([("key_info", info), ("keys", json!([VERSION]))])))
}

/// Handles `path-help`: describes a path and the paths below it.
pub(in crate::core) fn help(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let path = call.request.path.as_str();
    let trimmed = path.trim_end_matches('/');
    let mut routes: Vec<Route> = shown().filter(|route| helps(route.path, trimmed)).collect();
    // A path comes before the `*` that matches it, too.
    routes.sort_by_cached_key(|route| route.path.replace('*', "~"));
    let mut document = Document::default();
    document.add("", &routes);
    let text = if routes.is_empty() {
        let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
        let (mount, rest) = table.route(path).ok_or_else(|| ApiError::NoRoute(path.to_owned()))?;
        if mount.path == "sys/" && !rest.is_empty() {
            return Err(catalog::missing_path(path));
        }
        document.add(&mount.path, registry::routes(mount));
        format!(
            "Request:        {trimmed}\nMount:          {} ({})\n\n{}",
            mount.path,
            mount.type_name,
            registry::help(mount, rest)
        )
    } else {
        format!("Request:        {trimmed}\n\n{}", framework::help::text(&routes, "/", trimmed))
    };
    let document = json!({ "help": text, "openapi": document.into_json(VERSION), "see_also": null });
    Ok(ResponseBody::Raw(go_json::to_string(&document)))
}

/// Whether a route belongs in the help about `path`: it is the route of the path, or a route below
/// the path.
fn helps(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix("/*") {
        Some(prefix)
            if path == prefix || path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/')) =>
        {
            true
        }
        _ => pattern == path || pattern.strip_prefix(path).is_some_and(|rest| rest.starts_with('/')),
    }
}

/// Responds with the OpenAPI document. As in Vault, it lists the paths of a mount only for callers
/// that can use the mount.
fn openapi_document(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    /// The document for callers without a token. Creating it for each of them would let anyone keep
    /// the processor busy.
    static WITHOUT_MOUNTS: LazyLock<String> =
        LazyLock::new(|| go_json::to_string(&own_document().into_json(VERSION)));
    let Some(acl) = call.core.acl_of(call.caller, call.unsealed, txn)? else {
        return Ok(ResponseBody::Raw(WITHOUT_MOUNTS.clone()));
    };
    let mut document = own_document();
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    for mount in table.mounts.iter().filter(|mount| acl.may_permit_below(&mount.path)) {
        document.add(&mount.path, registry::routes(mount));
    }
    Ok(ResponseBody::Raw(go_json::to_string(&document.into_json(VERSION))))
}

/// The OpenAPI document of the vault's own endpoints.
fn own_document() -> Document {
    let mut document = Document::default();
    document.add("", &shown().collect::<Vec<_>>());
    document
}

/// All routes for clients.
fn shown() -> impl Iterator<Item = Route> {
    routes::all().copied().filter(|route| route.access != Access::ClusterMember)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::logical::Operation;

    #[test]
    fn every_operation_of_the_table_is_described_once() {
        let document = own_document().into_json(VERSION);
        let paths = document["paths"].as_object().unwrap();
        for route in shown() {
            let name = format!("/{}", route.path.replace('*', "{path}"));
            for operation in route.operations {
                let method = match operation {
                    Operation::Read | Operation::List => "get",
                    Operation::Update => "post",
                    Operation::Patch => "patch",
                    Operation::Delete => "delete",
                    Operation::Help => continue,
                };
                assert!(paths[&name][method]["operationId"].is_string(), "{name} {operation:?}");
            }
            assert_eq!(name.contains("{path}"), paths[&name]["parameters"].is_array(), "{name}");
        }
        let methods = paths.values().flat_map(|path| path.as_object().unwrap().values());
        let ids: Vec<&str> = methods.filter_map(|method| method["operationId"].as_str()).collect();
        assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
    }

    #[test]
    fn marks_say_who_may_ask_and_what_is_listed() {
        let paths = own_document().into_json(VERSION)["paths"].clone();
        assert_eq!(paths["/sys/rotate"]["x-vault-sudo"], true);
        assert_eq!(paths["/sys/health"]["x-vault-unauthenticated"], true);
        assert_eq!(paths["/sys/mounts"].get("x-vault-sudo"), None);
        assert_eq!(paths["/sys/policies/acl"]["get"]["parameters"][0]["required"], true);
        assert_eq!(paths["/sys/policy"]["get"]["parameters"][0]["required"], false);
        assert_eq!(paths["/sys/mounts"]["get"].get("parameters"), None);
        assert!(paths["/sys/rotate"]["post"]["requestBody"].is_object());
    }
}
