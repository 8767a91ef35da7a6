//! The OpenAPI document, made from the route table.

use serde_json::{Map, Value, json};

use crate::{
    core::{
        VERSION,
        pipeline::route::{Access, Route},
    },
    logical::{page, request::Operation},
};

/// Returns the OpenAPI document of some routes.
///
/// Several rows with the same path become one path of the document.
pub(in crate::core) fn document<'a>(routes: impl Iterator<Item = &'a Route>) -> Value {
    let mut paths: Map<String, Value> = Map::new();
    for route in routes {
        let pattern = route.path.trim_end_matches('/');
        let name = format!("/{}", pattern.replace('*', "{path}"));
        describe(paths.entry(name).or_insert_with(|| json!({})), pattern, route);
    }
    json!({
        "components": { "schemas": { "Errors": {
            "type": "object",
            "properties": { "errors": { "type": "array", "items": { "type": "string" } } },
        } } },
        "info": {
            "description": "HTTP API of Keystead, compatible with Vault's. All paths are below `/v1`.",
            "license": { "name": "Apache-2.0" },
            "title": "Keystead API",
            "version": VERSION,
        },
        "openapi": "3.0.2",
        "paths": paths,
        "servers": [{ "url": "/v1" }],
    })
}

/// Adds a row to the entry of its path.
fn describe(entry: &mut Value, pattern: &str, route: &Route) {
    if pattern.ends_with('*') {
        entry["parameters"] = json!([{
            "in": "path", "name": "path", "required": true, "schema": { "type": "string" },
        }]);
    }
    match route.access {
        Access::Sudo => entry["x-vault-sudo"] = json!(true),
        Access::Public | Access::OptionalToken => entry["x-vault-unauthenticated"] = json!(true),
        Access::Token | Access::KeyShares | Access::Login | Access::OfEngine | Access::ClusterMember => (),
    }
    for operation in route.operations {
        match operation {
            Operation::List => add_list(entry, pattern),
            Operation::Read => add_read(entry, pattern),
            Operation::Update => {
                entry["post"] = described(pattern, *operation, "200");
                entry["post"]["requestBody"] = body(route);
                entry["post"]["responses"]["204"] = json!({ "description": "OK, without a body" });
            }
            Operation::Patch => {
                entry["patch"] = described(pattern, *operation, "200");
                entry["patch"]["requestBody"] = body(route);
            }
            Operation::Delete => entry["delete"] = described(pattern, *operation, "204"),
            // All paths support it, with the query `help=1`.
            Operation::Help => (),
        }
    }
}

/// Adds a read. If the path can be listed, too, the query `list` selects the operation.
fn add_read(entry: &mut Value, pattern: &str) {
    let listed = entry["get"].is_object();
    entry["get"] = described(pattern, Operation::Read, "200");
    if listed {
        entry["get"]["parameters"] = page::openapi_parameters(false);
    }
}

fn add_list(entry: &mut Value, pattern: &str) {
    if entry["get"]["operationId"] == json!(id(pattern, Operation::Read)) {
        entry["get"]["parameters"] = page::openapi_parameters(false);
    } else {
        entry["get"] = described(pattern, Operation::List, "200");
        entry["get"]["parameters"] = page::openapi_parameters(true);
    }
}

fn described(pattern: &str, operation: Operation, code: &str) -> Value {
    let area = if pattern.starts_with("auth/") { "auth" } else { "system" };
    json!({
        "operationId": id(pattern, operation),
        "responses": {
            code: { "description": "OK" },
            "default": {
                "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Errors" } } },
                "description": "The request failed. `errors` says why.",
            },
        },
        "tags": [area],
    })
}

fn body(route: &Route) -> Value {
    json!({ "content": { "application/json": { "schema": route.body_schema() } } })
}

/// The unique id of an operation on a path.
fn id(pattern: &str, operation: Operation) -> String {
    format!("{}-{}", operation.name(), pattern.replace('*', "{path}").replace('/', "-"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::core::pipeline::routes;

    #[test]
    fn every_operation_of_the_table_is_described_once() {
        let document = document(routes::all());
        let paths = document["paths"].as_object().unwrap();
        for route in routes::all() {
            let name = format!("/{}", route.path.trim_end_matches('/').replace('*', "{path}"));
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
        let paths = document(routes::all())["paths"].clone();
        assert_eq!(paths["/sys/rotate"]["x-vault-sudo"], true);
        assert_eq!(paths["/sys/health"]["x-vault-unauthenticated"], true);
        assert_eq!(paths["/sys/mounts"].get("x-vault-sudo"), None);
        assert_eq!(paths["/sys/policies/acl"]["get"]["parameters"][0]["required"], true);
        assert_eq!(paths["/sys/policy"]["get"]["parameters"][0]["required"], false);
        assert_eq!(paths["/sys/mounts"]["get"].get("parameters"), None);
        assert!(paths["/sys/rotate"]["post"]["requestBody"].is_object());
    }
}
