//! The route table: one row for each endpoint of the vault itself.
//!
//! The rows are beside their handlers. To add an endpoint, add a function and its row to a module
//! in `MODULES`. The OpenAPI document, the help about paths and the warnings about unknown fields
//! are made from the rows.
//!
//! The first two segments of a row's path must be literal. The tests below list the public paths,
//! and the POSTs that only read. Add a new one to its list.

use std::{collections::HashMap, sync::LazyLock};

use super::{Access, Action, Call, NodeCall, Route, engine_requests, local, reads, route, writes};
use crate::{
    core::sys::{
        access::{
            access_keys, allow_list, auditing, capabilities, cors, leases, mfa, policies, quotas, tokens,
            wrapping,
        },
        catalog,
        cluster::{
            cluster_tls_keys, external_changes, members, nodes, reads_without_quorum, recovery, sites,
            snapshot_auto, snapshots,
        },
        deletions, health, info, mounts,
        seal::{break_glass, key_rotation, rekey, share_backup},
        status, tools,
    },
    framework,
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Delete, Help, List, Patch, Read, Update},
        Request, RequestPath,
        fields::NoFields,
    },
    state::Transaction,
};

/// The rows of all modules that have endpoints.
const MODULES: &[fn() -> Vec<Route>] = &[
    access_keys::routes,
    allow_list::routes,
    auditing::routes,
    break_glass::routes,
    capabilities::routes,
    catalog::routes,
    cluster_tls_keys::routes,
    cors::routes,
    deletions::routes,
    health::routes,
    key_rotation::routes,
    leases::routes,
    members::routes,
    mfa::routes,
    nodes::routes,
    policies::routes,
    quotas::routes,
    external_changes::routes,
    reads_without_quorum::routes,
    recovery::routes,
    rekey::routes,
    share_backup::routes,
    sites::routes,
    snapshot_auto::routes,
    snapshots::routes,
    info::routes,
    mounts::routes,
    status::routes,
    tools::routes,
    tokens::routes,
    wrapping::routes,
];

/// The routes of all secrets engines and auth methods: one for reads, and one for writes.
///
/// [`find`] chooses by the operation. [`Core::route_of`] corrects that with the engine's own route.
///
/// [`Core::route_of`]: crate::core::Core::route_of
pub static ENGINE_ROUTES: LazyLock<[Route; 2]> = LazyLock::new(|| {
    [
        route("*", &[Read, List], Access::OfEngine, reads(engine_requests::run_engine)),
        route("*", &[Update, Patch, Delete], Access::OfEngine, writes(engine_requests::run_engine)),
    ]
});

static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let all: Vec<Route> = MODULES.iter().flat_map(|routes| routes()).collect();
    let mut groups: HashMap<&'static str, Vec<Route>> = HashMap::new();
    for route in &all {
        groups.entry(group_name(route.path)).or_default().push(*route);
    }
    Table {
        all,
        groups,
        unknown: route("unknown", &[Read, List, Update, Patch, Delete], Access::Token, reads(unknown_path)),
        help: route("help", &[Help], Access::Token, reads(info::help)),
        method_not_allowed: route("", &[], Access::Public, local(method_not_allowed)),
        unsupported: [false, true].map(|authenticated| {
            let refuse =
                reads(move |_, _: NoFields, _| Err(ApiError::UnsupportedOperation { authenticated }));
            route("", &[], Access::Token, refuse)
        }),
    }
});

struct Table {
    all: Vec<Route>,
    /// The rows by the first two segments of their path, so that a request is compared with few.
    groups: HashMap<&'static str, Vec<Route>>,
    /// For paths that do not exist. The error is returned only to clients with a token.
    unknown: Route,
    help: Route,
    /// For other operations on the path of an [`Action::Local`].
    method_not_allowed: Route,
    /// For other operations on a public path, and on one that needs a token.
    unsupported: [Route; 2],
}

/// First segments of the paths of the vault itself.
const OWN_AREAS: [&str; 2] = ["sys", "auth"];

/// Returns all endpoints except those of secrets engines and auth methods.
pub fn all() -> impl Iterator<Item = &'static Route> {
    TABLE.all.iter()
}

/// Finds the route of a request. Routes for cluster members are unknown paths for clients.
pub fn find_for(request: &Request) -> Route {
    let route = find(&request.path, request.operation);
    match route.access {
        Access::ClusterMember if !request.internal => TABLE.unknown,
        _ if wrapping::unwraps_own_token(request) => Route { access: Access::Public, ..route },
        _ => route,
    }
}

/// Finds the route of a path and an operation.
///
/// Paths and operations that do not exist have a route whose handler says so.
pub fn find(path: &RequestPath, operation: Operation) -> Route {
    if operation == Help {
        return TABLE.help;
    }
    let path = path.as_str();
    let is_own = path.split('/').next().is_some_and(|area| OWN_AREAS.contains(&area));
    let is_auth_method =
        path.strip_prefix("auth/").is_some_and(|below| !below.is_empty() && !below.starts_with("token/"));
    if !is_own || is_auth_method {
        return ENGINE_ROUTES[usize::from(operation.writes())];
    }
    let Some(group) = TABLE.groups.get(group_name(path)) else { return TABLE.unknown };
    if let Ok(route) = framework::route::find(group, path, operation) {
        return *route;
    }
    // With the slash of a listing, the path of a row that cannot be listed is unknown.
    group.iter().rfind(|route| route.matches(path, Read)).map_or(TABLE.unknown, unsupported)
}

/// Returns the first two segments of a path.
fn group_name(path: &str) -> &str {
    path.match_indices('/').nth(1).map_or(path, |(end, _)| &path[..end])
}

/// The route of an operation that a path does not support.
fn unsupported(of_path: &Route) -> Route {
    let Route { path, access, .. } = *of_path;
    match of_path.action {
        Action::Local(_) => Route { path, ..TABLE.method_not_allowed },
        _ => Route { path, access, ..TABLE.unsupported[usize::from(access != Access::Public)] },
    }
}

async fn method_not_allowed(_: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Err(ApiError::MethodNotAllowed)
}

fn unknown_path(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let path = call.request.path.as_str();
    if path.starts_with("auth/") && !path.starts_with("auth/token/") {
        return Err(ApiError::NoRoute(path.to_owned()));
    }
    Err(catalog::missing_path(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::pipeline::RunsOn;

    /// The path of the route that a request finds, and where it runs.
    fn found(path: &str, operation: Operation) -> (&'static str, RunsOn) {
        let route = find(&RequestPath::from_encoded(path).unwrap(), operation);
        (route.path, route.runs_on())
    }

    #[test]
    fn every_request_has_one_route() {
        use RunsOn::{AnyNode, Leader, LinearizableRead};
        for (path, operation, row, runs_on) in [
            ("sys/health", Read, "sys/health", AnyNode),
            ("sys/health", Update, "sys/health", AnyNode),
            ("sys/health/", Read, "unknown", LinearizableRead),
            ("sys/seal", Update, "sys/seal", AnyNode),
            ("sys/mounts", Read, "sys/mounts", LinearizableRead),
            ("sys/mounts/", List, "unknown", LinearizableRead),
            ("sys/mounts/a/b", Update, "sys/mounts/*", Leader),
            ("sys/mounts/a", Read, "sys/mounts/*", LinearizableRead),
            ("sys/mounts/a", Patch, "sys/mounts/*", LinearizableRead),
            ("sys/nosuch", Update, "unknown", LinearizableRead),
            ("sys", Read, "unknown", LinearizableRead),
            ("system/x", Read, "*", LinearizableRead),
            ("secret/data/a", Read, "*", LinearizableRead),
            ("secret/data/a", Update, "*", Leader),
            ("secret/metadata/", List, "*", LinearizableRead),
            ("auth/token/lookup-self", Read, "auth/token/lookup-self", LinearizableRead),
            ("auth/userpass/login/x", Update, "*", Leader),
            ("", Read, "*", LinearizableRead),
        ] {
            assert_eq!(found(path, operation), (row, runs_on), "{path} {operation:?}");
        }
    }

    #[test]
    fn rows_do_not_contradict_each_other() {
        for (at, route) in all().enumerate() {
            assert!(OWN_AREAS.contains(&route.path.split('/').next().unwrap()), "{}", route.path);
            assert!(!route.operations.is_empty(), "{}", route.path);
            for other in all().skip(at + 1) {
                let (path, other_path) = (route.path.replace('*', "x"), other.path.replace('*', "x"));
                let overlap = route.matches(&other_path, Read) || other.matches(&path, Read);
                let shared = route.operations.iter().find(|operation| other.operations.contains(operation));
                assert!(!overlap || shared.is_none(), "{} and {}: {shared:?}", route.path, other.path);
            }
        }
    }

    #[test]
    fn every_row_is_found_by_its_path() {
        for route in all() {
            for operation in route.operations {
                let slash = if *operation == List { "/" } else { "" };
                let path = RequestPath::from_encoded(&(route.path.replace('*', "x") + slash)).unwrap();
                let found = find(&path, *operation);
                assert_eq!((found.path, found.operations), (route.path, route.operations), "{operation:?}");
            }
        }
    }

    #[test]
    fn every_field_has_a_help_text() {
        for route in all() {
            for (name, schema) in route.fields.schemas() {
                assert!(schema["description"].is_string(), "{} {name}", route.path);
            }
        }
    }

    #[test]
    fn public_paths_are_listed_here() {
        let public = all().filter(|route| matches!(route.access, Access::Public | Access::Login));
        let mut public: Vec<&str> = public.map(|route| route.path).collect();
        public.sort_unstable();
        public.dedup();
        assert_eq!(
            public,
            [
                "sys/health",
                "sys/init",
                "sys/internal/ui/feature-flags",
                "sys/leader",
                "sys/livez",
                "sys/mfa/validate",
                "sys/readyz",
                "sys/replication/status",
                "sys/seal-backend-status",
                "sys/seal-status",
                "sys/storage/raft/bootstrap/address",
                "sys/storage/raft/bootstrap/answer",
                "sys/storage/raft/bootstrap/challenge",
                "sys/storage/raft/bootstrap/epoch",
                "sys/storage/raft/bootstrap/init-lock",
                "sys/storage/raft/join",
                "sys/unseal",
                "sys/unseal-members",
                "sys/unseal-status",
                "sys/verify-share",
                "sys/wrapping/lookup",
            ]
        );
    }

    #[test]
    fn actions_fit_the_operations() {
        for route in all().chain(ENGINE_ROUTES.iter()) {
            let writes = route.operations.iter().any(|operation| operation.writes());
            match route.action {
                Action::LeaderRead(_) => assert!(!writes, "{}", route.path),
                // These take what they look for in a body.
                Action::Read(_) if writes => assert!(
                    [
                        "auth/token/lookup",
                        "sys/audit-hash/",
                        "sys/capabilities",
                        "sys/leases/lookup",
                        "sys/policies/explain",
                        "sys/tools/",
                        "sys/wrapping/lookup",
                    ]
                    .iter()
                    .any(|prefix| route.path.starts_with(prefix)),
                    "{}",
                    route.path
                ),
                _ => {}
            }
            // The pipeline asks for a token before it runs a `Local` action only there.
            let local = matches!(route.action, Action::Local(_));
            assert!(!local || route.access == Access::Public || route.path == "sys/seal", "{}", route.path);
        }
    }
}
