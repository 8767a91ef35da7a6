//! Paths of mounts for the OpenAPI document.

use serde_json::{Map, Value, json};

use super::{ANY_FIELDS, EngineRoute};
use crate::{
    logical::{page, request::Operation},
    state::mounts::MountEntry,
};

/// Returns the OpenAPI descriptions of the paths below a mount.
///
/// As in Vault, a listing has a path of its own that ends in a slash.
pub fn paths(mount: &MountEntry, routes: &[EngineRoute]) -> Map<String, Value> {
    let mut paths = Map::new();
    for route in routes {
        for operation in route.operations {
            let path = format!("/{}{}", mount.path, route.path.replace('*', "{path}"));
            let (path, method) = match operation {
                Operation::Read => (path, "get"),
                Operation::List => (path + "/", "get"),
                Operation::Update => (path, "post"),
                Operation::Patch => (path, "patch"),
                Operation::Delete => (path, "delete"),
                Operation::Help => continue,
            };
            let description = describe(&path, *operation, route, mount);
            let common = describe_path(&path, route);
            let entry = paths.entry(path).or_insert(common);
            entry[method] = description;
        }
    }
    paths
}

/// The part of the description that all operations on a path share.
fn describe_path(path: &str, route: &EngineRoute) -> Value {
    let names = path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let parameters = names
        .map(|name| json!({ "in": "path", "name": name, "required": true, "schema": { "type": "string" } }));
    let mut entry = json!({ "parameters": parameters.collect::<Vec<_>>() });
    if route.is_login {
        entry["x-vault-unauthenticated"] = json!(true);
    }
    entry
}

/// The description of one operation.
fn describe(path: &str, operation: Operation, route: &EngineRoute, mount: &MountEntry) -> Value {
    let errors = json!({ "$ref": "#/components/schemas/Errors" });
    let mut description = json!({
        "operationId": format!("{}{}", operation.name(), path.replace('/', "-")),
        "responses": {
            "200": { "description": "OK" },
            "default": {
                "content": { "application/json": { "schema": errors } },
                "description": "The request failed. `errors` says why.",
            },
        },
        "tags": [if mount.is_auth() { "auth" } else { "secrets" }],
    });
    if operation == Operation::List {
        description["parameters"] = page::openapi_parameters(true);
    }
    if operation.writes() {
        description["responses"]["204"] = json!({ "description": "OK, without a body" });
    }
    if matches!(operation, Operation::Update | Operation::Patch) {
        let mut schema = json!({ "type": "object" });
        if route.fields != ANY_FIELDS {
            let fields = route.fields.iter().chain(route.common_fields);
            schema["properties"] = fields.map(|name| ((*name).to_owned(), json!({}))).collect();
        }
        description["requestBody"] = json!({ "content": { "application/json": { "schema": schema } } });
    }
    description
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::core::registry;

    fn paths(mount: &MountEntry) -> Map<String, Value> {
        super::paths(mount, registry::routes(mount))
    }

    #[test]
    fn paths_of_a_mount_are_described() {
        let paths = paths(&MountEntry::new("team/kv/", "kv-v2", "kv", ""));
        let data = &paths["/team/kv/data/{path}"];
        let methods: Vec<&str> = data.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(methods, ["delete", "get", "parameters", "patch", "post"]);
        assert_eq!(data["parameters"][0]["name"], "path");
        let body = &data["post"]["requestBody"]["content"]["application/json"]["schema"]["properties"];
        assert!(body["options"].is_object() && body.get("versions").is_none());
        assert_eq!(paths["/team/kv/metadata/{path}/"]["get"]["parameters"][0]["name"], "list");
    }

    #[test]
    fn operation_ids_are_unique() {
        for method in registry::AUTH_METHODS {
            let name = method.description().name;
            let paths = paths(&MountEntry::new(&format!("auth/{name}/"), name, name, ""));
            let operations = paths.values().flat_map(|path| path.as_object().unwrap().values());
            let ids: Vec<&str> =
                operations.filter_map(|operation| operation["operationId"].as_str()).collect();
            assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len(), "{name}");
            assert!(paths.values().any(|path| path["x-vault-unauthenticated"] == true), "{name}");
        }
    }
}
