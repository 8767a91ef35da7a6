//! Endpoints about the server: metrics, log levels, versions, requests in flight, help and the
//! OpenAPI document.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::{catalog, host, openapi};
use crate::{
    core::{
        BUILD_DATE, Core, VERSION,
        pipeline::{
            route::{Access, Action, Call, FieldType, FieldTypes, Route, ready, route},
            routes,
        },
        registry,
    },
    framework,
    logical::{
        error::ApiError,
        fields::Fields,
        go_json,
        request::{
            Operation::{self, Delete, List, Read, Update},
            Request,
        },
        response::ResponseBody,
        time::rfc3339,
    },
    state::{mounts::MountEntry, transaction::Transaction},
};

/// The path of the endpoint with the metrics of this node.
pub(in crate::core) const METRICS_PATH: &str = "sys/metrics";

const LOGGERS: Action = Action::Node(|core, request, _| ready(core.loggers(request)));
const LEVEL: FieldTypes = &[(FieldType::String, &["level"])];

/// The endpoints with information about the server, such as `sys/metrics`.
pub(in crate::core) const ROUTES: &[Route] = &[
    route(METRICS_PATH, &[Read], Access::Token, Action::Read(|call, _| metrics(call.core, call.request)))
        .only_fields(&[(FieldType::String, &["format"])]),
    // The leader has the latest heartbeat of every node.
    route("sys/ha-status", &[Read], Access::Token, Action::LeaderRead(|call, _| call.core.ha_status()))
        .only_fields(&[]),
    route(
        "sys/host-info",
        &[Read],
        Access::Token,
        Action::Node(|_, _, _| ready(Ok(ResponseBody::data(host::info())))),
    )
    .only_fields(&[]),
    route("sys/version-history", &[List], Access::Token, Action::Read(version_history)).only_fields(&[]),
    route("sys/version-history/", &[List], Access::Token, Action::Read(version_history)).only_fields(&[]),
    route(
        "sys/config/state/sanitized",
        &[Read],
        Access::Token,
        Action::Node(|core, _, _| ready(Ok(ResponseBody::data(core.settings.sanitized.clone())))),
    )
    .only_fields(&[]),
    route(
        "sys/in-flight-req",
        &[Read],
        Access::Token,
        Action::Node(|core, _, _| {
            ready(Ok(ResponseBody::Raw(go_json::to_string(&core.in_flight.to_json()))))
        }),
    ),
    route("sys/loggers", &[Read, Update, Delete], Access::Token, LOGGERS).fields(LEVEL),
    route("sys/loggers/*", &[Read, Update, Delete], Access::Token, LOGGERS).fields(LEVEL),
    route(
        "sys/internal/ui/namespaces",
        &[Read],
        Access::OptionalToken,
        Action::Read(|_, _| Ok(ResponseBody::data(Map::from_iter([("keys".to_owned(), json!([""]))])))),
    )
    .only_fields(&[]),
    route("sys/internal/specs/openapi", &[Read], Access::OptionalToken, Action::Read(openapi_document)),
    route(
        "sys/replication/status",
        &[Read],
        Access::Public,
        Action::Node(|_, _, _| {
            ready(Ok(ResponseBody::data(Map::from_iter([("mode".to_owned(), "disabled".into())]))))
        }),
    )
    .only_fields(&[]),
    route("sys/leases", &[Read], Access::Sudo, IRREVOCABLE_LEASES),
    route("sys/leases/count", &[Read], Access::Token, IRREVOCABLE_LEASES),
];

/// Leases that cannot be revoked. There are none, because no lease depends on another system.
const IRREVOCABLE_LEASES: Action = Action::Node(|_, request, _| {
    ready(match Fields(&request.data).text_or_empty("type") {
        Ok(lease_type) if lease_type == "irrevocable" => Ok(ResponseBody::data(Map::from_iter([
            ("counts".to_owned(), json!({})),
            ("lease_count".to_owned(), 0.into()),
        ]))),
        Ok(_) => Err(ApiError::NotFound),
        Err(error) => Err(error),
    })
});

/// Returns the metrics of this node, as JSON or in the text format of Prometheus.
pub(in crate::core) fn metrics(core: &Core, request: &Request) -> Result<ResponseBody, ApiError> {
    match Fields(&request.data).text_or_empty("format")?.as_str() {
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

impl Core {
    fn ha_status(&self) -> Result<ResponseBody, ApiError> {
        let mut nodes = self.node.ha_nodes()?;
        nodes.sort_by(|a, b| a.api_address.cmp(&b.api_address));
        let nodes: Value = nodes
            .into_iter()
            .map(|node| {
                json!({
                    "active_node": node.active,
                    "api_address": node.api_address,
                    "clock_skew_ms": 0,
                    "cluster_address": node.cluster_address,
                    "echo_duration_ms": 0,
                    "hostname": node.name,
                    "last_echo": node.last_echo_ms.map(rfc3339),
                    "log_engine": node.log_engine.as_str(),
                    "replication_primary_canary_age_ms": 0,
                    "upgrade_version": node.version,
                    "version": node.version,
                })
            })
            .collect();
        Ok(ResponseBody::data_and_top_level(Map::from_iter([("nodes".to_owned(), nodes)])))
    }

    /// `sys/loggers`: the log levels of this node. They are not replicated.
    fn loggers(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let (operation, fields) = (request.operation, Fields(&request.data));
        let name = request.path.as_str().strip_prefix("sys/loggers/").unwrap_or_default();
        let name = Some(name).filter(|name| !name.is_empty());
        let levels = self.node.log_levels();
        if let Some(name) = name
            && !levels.iter().any(|(known, _)| known == name)
        {
            return Err(match operation {
                Operation::Read => ApiError::NotFound,
                _ => ApiError::invalid("logger not found; GET sys/loggers lists them"),
            });
        }
        match operation {
            Operation::Read => {
                let shown = levels.into_iter().filter(|(known, _)| name.is_none_or(|name| name == known));
                Ok(ResponseBody::data(shown.map(|(name, level)| (name, Value::from(level))).collect()))
            }
            Operation::Update => {
                let level = fields.text("level")?.ok_or_else(|| ApiError::invalid("level is required"))?;
                if level.is_empty() {
                    return Err(ApiError::invalid("level is empty"));
                }
                self.node.set_log_level(name, Some(&level)).map_err(|_| {
                    ApiError::invalid("invalid level provided: use trace, debug, info, warn or error")
                })?;
                Ok(ResponseBody::NoContent)
            }
            Operation::Delete => {
                let reset = self.node.set_log_level(name, None);
                reset.map(|()| ResponseBody::NoContent).map_err(ApiError::invalid)
            }
            _ => Err(ApiError::UnsupportedOperation { authenticated: true }),
        }
    }
}

fn version_history(call: &Call<'_>, _: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let installed_ms = call.core.node.key_status().ok_or(ApiError::Sealed)?.first_installed_ms;
    let info = json!({ VERSION: {
        "build_date": BUILD_DATE,
        "previous_version": null,
        "timestamp_installed": rfc3339(installed_ms),
    } });
    Ok(ResponseBody::data(Map::from_iter([
        ("key_info".to_owned(), info),
        ("keys".to_owned(), json!([VERSION])),
    ])))
}

/// Handles `path-help`: describes a path and the paths below it.
pub(in crate::core) fn help(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let path = call.request.path.as_str();
    let trimmed = path.trim_end_matches('/');
    let mut routes: Vec<_> = shown().filter(|route| helps(route.path, trimmed)).collect();
    routes.sort_by_key(|route| route.path);
    let mut document = openapi(Some(trimmed));
    let text = if routes.is_empty() {
        let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
        let (mount, rest) = table.route(path).ok_or_else(|| ApiError::NoRoute(path.to_owned()))?;
        if mount.path == "sys/" && !rest.is_empty() {
            return Err(catalog::missing_path(path));
        }
        add_mount(&mut document, mount);
        format!(
            "Request:        {trimmed}\nMount:          {} ({})\n\n{}",
            mount.path,
            mount.type_name,
            registry::help(mount, rest)
        )
    } else {
        let lines = routes.iter().map(|route| {
            let operations: Vec<&str> = route.operations.iter().map(|op| op.name()).collect();
            format!("    /{}\n        {}\n", route.path, operations.join(", "))
        });
        format!("Request:        {trimmed}\n\n## PATHS\n\n{}", lines.collect::<String>())
    };
    let document = json!({ "help": text, "openapi": document, "see_also": null });
    Ok(ResponseBody::Raw(go_json::to_string(&document)))
}

/// Whether a route belongs in the help about `path`: it is the route of the path, or a route below
/// the path.
fn helps(pattern: &str, path: &str) -> bool {
    let pattern = pattern.trim_end_matches('/');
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
fn openapi_document(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    /// The document for callers without a token. Creating it for each of them would let anyone keep
    /// the processor busy.
    static WITHOUT_MOUNTS: LazyLock<String> = LazyLock::new(|| go_json::to_string(&openapi(None)));
    let Some(acl) = call.core.acl_of(call.caller, call.unsealed, txn)? else {
        return Ok(ResponseBody::Raw(WITHOUT_MOUNTS.clone()));
    };
    let mut document = openapi(None);
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    for mount in table.mounts.iter().filter(|mount| acl.may_permit_below(&mount.path)) {
        add_mount(&mut document, mount);
    }
    Ok(ResponseBody::Raw(go_json::to_string(&document)))
}

/// Adds the paths of a mount to an OpenAPI document.
fn add_mount(document: &mut Value, mount: &MountEntry) {
    let mut added = framework::openapi::Document::default();
    added.add(&mount.path, registry::routes(mount));
    for (path, description) in added.into_json(VERSION)["paths"].as_object().cloned().unwrap_or_default() {
        document["paths"][path] = description;
    }
}

/// The OpenAPI document of all routes, or of those in the help about a path.
fn openapi(about: Option<&str>) -> Value {
    openapi::document(shown().filter(|route| about.is_none_or(|path| helps(route.path, path))))
}

/// All routes for clients.
fn shown() -> impl Iterator<Item = &'static Route> {
    routes::all().filter(|route| route.access != Access::ClusterMember)
}
