//! The plugin catalog, and errors for features of Vault that are missing here.

use serde_json::{Map, Value, json};

use crate::{
    core::{
        pipeline::route::{Access, Action, FieldType, Route, ready, route},
        registry::plugins,
    },
    logical::{
        error::ApiError,
        fields::Fields,
        request::{
            Operation::{self, Delete, List, Read, Update},
            Request,
        },
        response::ResponseBody,
        time::rfc3339,
        uuid,
    },
    state::mounts::PLUGIN_VERSION,
};

const PLUGINS: Action = Action::Node(|_, request, _| {
    ready(answer_plugins(request).and_then(|body| request.page()?.select(body)))
});
const COUNTERS: Action = Action::Read(|call, txn| answer_counters(call.request, txn.now_ms()));

/// The endpoints of the plugin catalog and of client counters.
pub(in crate::core) const ROUTES: &[Route] = &[
    route("sys/plugins/catalog", &[Read], Access::Token, PLUGINS),
    route("sys/plugins/catalog/*", &[Read, List, Update, Delete], Access::Sudo, PLUGINS),
    route("sys/plugins/runtimes/catalog", &[Read], Access::Token, PLUGINS),
    route("sys/plugins/reload/*", &[Read, Update], Access::Token, PLUGINS)
        .fields(&[(FieldType::String, &["plugin"])]),
    route("sys/internal/counters/activity", &[Read], Access::Token, COUNTERS),
    route("sys/internal/counters/config", &[Read], Access::Token, COUNTERS),
];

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
const MISSING_PATHS: [(&str, &str); 9] = [
    ("identity", "identity"),
    ("sys/config/ui", "the web interface"),
    ("sys/events", "event notification"),
    ("sys/internal/counters", "this counter"),
    ("sys/mfa", "login MFA"),
    ("sys/monitor", "sys/monitor"),
    ("sys/plugins", "this endpoint for plugins"),
    ("sys/pprof", "sys/pprof"),
    ("sys/raw", "sys/raw"),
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
fn answer_plugins(request: &Request) -> Result<ResponseBody, ApiError> {
    let path = request.path.as_str().trim_end_matches('/');
    let below = path.strip_prefix("sys/plugins/").unwrap_or_default();
    let segments: Vec<&str> = below.split('/').collect();
    match (segments.as_slice(), request.operation) {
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
        (["catalog", ..], _) => Err(ApiError::UnsupportedOperation { authenticated: true }),
        (["reload", "backend"] | ["reload", _, _], Operation::Update) => {
            reload(&segments, &Fields(&request.data))
        }
        (["reload", _], _) => Err(ApiError::UnsupportedPath { authenticated: true }),
        _ => Err(missing_path(path)),
    }
}

/// Reloading a built-in plugin succeeds, as in Vault, and changes nothing.
fn reload(segments: &[&str], fields: &Fields<'_>) -> Result<ResponseBody, ApiError> {
    let name = match segments {
        [_, "backend"] => fields.text_or_empty("plugin")?,
        [.., name] => (*name).to_owned(),
        [] => String::new(),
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
    [("auth", json!(names("auth"))), ("detailed", json!(detailed)), ("secret", json!(names("secret")))]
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

/// `sys/internal/counters/activity` and its `config`. Clients are not counted, so every number is
/// 0.
fn answer_counters(request: &Request, now_ms: u64) -> Result<ResponseBody, ApiError> {
    if request.path.as_str().ends_with("config") {
        let config = json!({
            "billing_start_timestamp": "0001-01-01T00:00:00Z",
            "enabled": "default-disabled",
            "minimum_retention_months": 0,
            "queries_available": false,
            "reporting_enabled": false,
            "retention_months": 48,
        });
        return Ok(ResponseBody::data(config.as_object().cloned().unwrap_or_default()));
    }
    let fields = Fields(&request.data);
    let time = |name| -> Result<String, ApiError> {
        Ok(fields.text(name)?.filter(|text| !text.is_empty()).unwrap_or_else(|| rfc3339(now_ms)))
    };
    let activity = json!({
        "by_namespace": [],
        "end_time": time("end_time")?,
        "months": [],
        "start_time": time("start_time")?,
        "total": {
            "acme_clients": 0, "clients": 0, "entity_clients": 0, "non_entity_clients": 0, "secret_syncs": 0,
        },
    });
    let warning = "Clients are not counted yet: all numbers are 0.".to_owned();
    Ok(ResponseBody::data(activity.as_object().cloned().unwrap_or_default()).with_warnings(vec![warning]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_features_are_named() {
        for (error, text) in [
            (missing_path("identity/entity/id/x"), "identity is not supported yet"),
            (missing_path("sys/monitor"), "sys/monitor is not supported yet"),
            (missing_path("sys/namespaces/x"), "enterprise-only feature"),
            (missing_path("sys/namespacesx"), "unsupported path"),
        ] {
            assert_eq!(error.to_string(), text);
        }
    }
}
