//! The OpenAPI document, made from routes.

use serde_json::{Map, Value, json};

use super::route::{Access, Route, params};
use crate::logical::{Operation, Page};

/// An OpenAPI 3.0 document.
#[derive(Default)]
pub struct Document {
    paths: Map<String, Value>,
}

impl Document {
    /// Adds the routes below a mount, such as `secret/`. The routes of the vault itself have `""`.
    pub fn add<A>(&mut self, mount: &str, routes: &[Route<A>]) {
        for route in routes {
            let path = format!("/{mount}{}", route.path.replace('*', "{path}"));
            for operation in route.operations {
                // As in Vault, the listing of an engine has a path of its own that ends in a slash.
                let slash = if *operation == Operation::List && !mount.is_empty() { "/" } else { "" };
                let path = format!("{path}{slash}");
                let entry = self.paths.entry(&path).or_insert_with(|| json!({}));
                describe_path(entry, route);
                describe_operation(entry, &path, *operation, route);
            }
        }
    }

    /// Returns the document as JSON. `version` is that of the server.
    pub fn into_json(self, version: &str) -> Value {
        json!({
            "components": { "schemas": { "Errors": {
                "type": "object",
                "properties": { "errors": { "type": "array", "items": { "type": "string" } } },
            } } },
            "info": {
                "description": "HTTP API of Keystead, compatible with Vault's. All paths are below `/v1`.",
                "license": { "name": "Apache-2.0" },
                "title": "Keystead API",
                "version": version,
            },
            "openapi": "3.0.2",
            "paths": self.paths,
            "servers": [{ "url": "/v1" }],
        })
    }
}

/// Adds what all operations on a path share.
fn describe_path<A>(entry: &mut Value, route: &Route<A>) {
    let parameters = params(route.path, "").map(
        |(name, _)| json!({ "in": "path", "name": name, "required": true, "schema": { "type": "string" } }),
    );
    let parameters: Vec<Value> = parameters.collect();
    if !parameters.is_empty() {
        entry["parameters"] = parameters.into();
    }
    match route.access {
        Access::Sudo => entry["x-vault-sudo"] = true.into(),
        Access::Public | Access::Login | Access::OptionalToken => {
            entry["x-vault-unauthenticated"] = true.into()
        }
        Access::Token | Access::KeyShares | Access::ClusterMember | Access::OfEngine => {}
    }
}

fn describe_operation<A>(entry: &mut Value, path: &str, operation: Operation, route: &Route<A>) {
    let method = match operation {
        Operation::Read | Operation::List => "get",
        Operation::Update => "post",
        Operation::Patch => "patch",
        Operation::Delete => "delete",
        // All paths support it, with the query `help=1`.
        Operation::Help => return,
    };
    let tag = [("/auth/", "auth"), ("/sys/", "system")].into_iter().find(|(area, _)| path.starts_with(area));
    let mut description = json!({
        "operationId": format!("{}{}", operation.name(), path.replace('/', "-")),
        "responses": {
            "200": { "description": "OK" },
            "default": {
                "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Errors" } } },
                "description": "The request failed. `errors` says why.",
            },
        },
        "tags": [tag.map_or("secrets", |(_, tag)| tag)],
    });
    if operation.writes() {
        description["responses"]["204"] = json!({ "description": "OK, without a body" });
    }
    if route.fields.schemas().any(|(name, _)| name == "sync") {
        description["responses"]["202"] =
            json!({ "description": "The revocation is queued. There is no body." });
    }
    let query =
        route.fields.schemas().map(|(name, schema)| json!({ "in": "query", "name": name, "schema": schema }));
    let query: Vec<Value> = query.collect();
    match operation {
        // If a path can be read and listed, the query `list` selects the operation.
        Operation::Read | Operation::List if entry.get("get").is_some() => {
            description["parameters"] = Page::openapi_parameters(false);
        }
        Operation::List => description["parameters"] = Page::openapi_parameters(true),
        Operation::Read if route.operations.len() == 1 && !query.is_empty() => {
            description["parameters"] = query.into()
        }
        Operation::Update | Operation::Patch => {
            let schema = route.fields.body_schema();
            description["requestBody"] = json!({ "content": { "application/json": { "schema": schema } } });
        }
        _ => {}
    }
    entry[method] = description;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{core::registry, state::MountEntry};

    fn paths(mount: &MountEntry) -> Map<String, Value> {
        let mut document = Document::default();
        document.add(&mount.path, registry::routes(mount));
        document.paths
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
