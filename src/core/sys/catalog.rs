//! The plugin catalog, and errors for features of Vault that are missing here.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    core::{
        pipeline::{Access, Call, NodeCall, Route, on_node, reads, route},
        registry::plugins,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Delete, List, Read, Update},
        Request, ResponseBody,
        fields::NoFields,
        json, segments,
        time::rfc3339,
        uuid,
    },
    state::{PLUGIN_VERSION, Transaction},
};

/// The endpoints of the plugin catalog and of client counters.
pub(in crate::core) fn routes() -> Vec<Route> {
    let routes = [
        route("sys/plugins/catalog", &[Read], Access::Token, on_node(answer_plugins)),
        route("sys/plugins/catalog/*", &[Read, List, Update, Delete], Access::Sudo, on_node(answer_plugins)),
        route("sys/plugins/runtimes/catalog", &[Read], Access::Token, on_node(answer_plugins)),
        route("sys/plugins/reload/*", &[Read, Update], Access::Token, on_node(reload)),
        route("sys/internal/counters/activity", &[Read], Access::Token, reads(activity)),
        route("sys/internal/counters/config", &[Read], Access::Token, reads(counter_config)),
    ];
    routes.map(Route::without_field_warnings).into()
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ReloadFields {
    /// Name of the plugin, for sys/plugins/reload/backend.
    plugin: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ActivityFields {
    /// Start of the period, as an RFC 3339 time. The default is now.
    start_time: String,
    /// End of the period, as an RFC 3339 time. The default is now.
    end_time: String,
}

/// Paths that need Vault Enterprise.
const ENTERPRISE: [&str; 13] = [
    "sys/config/control-group",
    "sys/config/group-policy-application",
    "sys/control-group",
    "sys/license",
    "sys/managed-keys",
    "sys/mfa/method",
    "sys/namespaces",
    "sys/plugins/reload/backend/status",
    "sys/policies/egp",
    "sys/policies/rgp",
    "sys/replication",
    "sys/reporting",
    "sys/sealwrap",
];

/// Paths of Vault's free edition that are missing here, and the name of the feature.
const MISSING_PATHS: [(&str, &str); 13] = [
    ("sys/activation-flags", "sys/activation-flags"),
    ("sys/billing", "sys/billing"),
    ("sys/config/ui", "sys/config/ui"),
    ("sys/decode-token", "sys/decode-token"),
    ("sys/events", "event notification"),
    ("sys/experiments", "sys/experiments"),
    ("sys/internal/counters", "this counter"),
    ("sys/internal/inspect", "sys/internal/inspect"),
    ("sys/monitor", "sys/monitor"),
    ("sys/plugins", "this endpoint for plugins"),
    ("sys/pprof", "sys/pprof"),
    ("sys/raw", "sys/raw"),
    ("sys/well-known", "sys/well-known"),
];

/// Returns the error for a path that no handler serves.
pub(in crate::core) fn missing_path(path: &str) -> ApiError {
    let is_below =
        |area: &str| path.strip_prefix(area).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    if ENTERPRISE.into_iter().any(is_below) {
        return ApiError::EnterpriseOnly;
    }
    match MISSING_PATHS.into_iter().find(|(area, _)| is_below(area)) {
        Some((_, feature)) => ApiError::NotFoundBecause(format!("{feature} is not supported yet")),
        None => ApiError::UnsupportedPath { authenticated: true },
    }
}

/// `sys/plugins`: the catalog has the built-in engines and methods. There are no external plugins.
async fn answer_plugins(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    let request = call.request;
    let body = match (plugin_segments(request).as_slice(), request.operation) {
        (["catalog"], Operation::Read) => Ok(ResponseBody::data(catalog())),
        (["catalog", kind], Operation::List) => ResponseBody::keys(
            plugins().filter(|plugin| plugin.0 == *kind).map(|plugin| plugin.1.to_owned()).collect(),
        ),
        (["catalog", kind, name], Operation::Read) => {
            let plugin = plugins().find(|plugin| plugin == &(*kind, *name)).ok_or(ApiError::NotFound)?;
            let mut data = described(plugin);
            data.remove("type");
            data.extend([("args", Value::Null), ("command", "".into()), ("sha256", "".into())].map(named));
            Ok(ResponseBody::data(data))
        }
        (["runtimes", "catalog"], Operation::Read) => {
            Ok(ResponseBody::data([("runtimes", json!([]))].map(named).into_iter().collect()))
        }
        (["catalog", _, _], Operation::Update) => {
            Err(ApiError::Refused("could not set plugin, plugin directory is not configured".to_owned()))
        }
        (["catalog", _, _], Operation::Delete) => Ok(ResponseBody::NoContent),
        _ => Err(ApiError::UnsupportedOperation { authenticated: true }),
    };
    request.page()?.select(body?)
}

/// Returns the segments of a request's path below `sys/plugins`.
fn plugin_segments(request: &Request) -> Vec<&str> {
    segments(request.path.as_str()).skip(2).collect()
}

/// Reloading a built-in plugin succeeds, as in Vault, and changes nothing.
async fn reload(call: NodeCall<'_>, fields: ReloadFields) -> HandlerResult {
    let name = match (plugin_segments(call.request).as_slice(), call.request.operation) {
        ([_, "backend"], Update) => fields.plugin.as_str(),
        ([_, _, name], Update) => *name,
        ([_, _], _) => return Err(ApiError::UnsupportedPath { authenticated: true }),
        _ => return Err(missing_path(call.request.path.as_str())),
    };
    let known = name.is_empty() || plugins().any(|plugin| plugin.1 == name);
    let warnings = if known { Vec::new() } else { vec!["no plugins were reloaded".to_owned()] };
    let id = uuid::random();
    Ok(ResponseBody::data([("reload_id", id.into())].map(named).into_iter().collect())
        .with_warnings(warnings))
}

fn catalog() -> Map<String, Value> {
    let names = |kind| plugins().filter(|plugin| plugin.0 == kind).map(|plugin| plugin.1).collect::<Vec<_>>();
    let detailed: Vec<_> = plugins().map(described).collect();
    [
        ("auth", json!(names("auth"))),
        ("database", json!(names("database"))),
        ("detailed", json!(detailed)),
        ("secret", json!(names("secret"))),
    ]
    .map(named)
    .into_iter()
    .collect()
}

fn described((kind, name): (&str, &str)) -> Map<String, Value> {
    [
        ("builtin", true.into()),
        ("deprecation_status", "supported".into()),
        ("name", name.into()),
        ("type", kind.into()),
        ("version", PLUGIN_VERSION.into()),
    ]
    .map(named)
    .into_iter()
    .collect()
}

fn named((name, value): (&str, Value)) -> (String, Value) {
    (name.to_owned(), value)
}

fn counter_config(_: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let config = json!({
        "billing_start_timestamp": "0001-01-01T00:00:00Z",
        "enabled": "default-disabled",
        "minimum_retention_months": 0,
        "queries_available": false,
        "reporting_enabled": false,
        "retention_months": 48,
    });
    Ok(ResponseBody::data(json::into_object(config)))
}

/// Clients are not counted, so every number is 0.
fn activity(_: &Call<'_>, fields: ActivityFields, txn: &mut Transaction) -> HandlerResult {
    let time = |sent: String| if sent.is_empty() { rfc3339(txn.now_ms()) } else { sent };
    let activity = json!({
        "by_namespace": [],
        "end_time": time(fields.end_time),
        "months": [],
        "start_time": time(fields.start_time),
        "total": {
            "acme_clients": 0, "clients": 0, "entity_clients": 0, "non_entity_clients": 0, "secret_syncs": 0,
        },
    });
    let warning = "Clients are not counted yet: all numbers are 0.".to_owned();
    Ok(ResponseBody::data(json::into_object(activity)).with_warnings(vec![warning]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_features_are_named() {
        for (error, text) in [
            (missing_path("sys/monitor"), "sys/monitor is not supported yet"),
            (missing_path("sys/namespaces/x"), "enterprise-only feature"),
            (missing_path("sys/namespacesx"), "unsupported path"),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }
}
