//! The route table: one row for each endpoint of the vault itself.
//!
//! [`Route`] describes a row. The rows are beside their functions: to add an endpoint, add a function
//! and its row to one of the modules in [`TABLES`]. The OpenAPI document, the help about paths and
//! the warnings about unknown fields are made from the rows.

use super::{
    engine_requests,
    route::{Access, Action, Call, Route, ready, route},
};
use crate::{
    core::sys::{
        access::{allow_list, auditing, capabilities, cors, leases, policies, quotas, tokens, wrapping},
        catalog,
        cluster::{cluster_tls_keys, members, snapshot_auto, snapshots},
        health, info, mounts,
        seal::{break_glass, key_rotation, rekey, share_backup},
        status, tools,
    },
    logical::{
        error::ApiError,
        path::RequestPath,
        request::{
            Operation::{self, Delete, Help, List, Patch, Read, Update},
            Request,
        },
        response::ResponseBody,
    },
    state::transaction::Transaction,
};

/// The route tables of all modules that have endpoints.
pub const TABLES: &[&[Route]] = &[
    allow_list::ROUTES,
    auditing::ROUTES,
    break_glass::ROUTES,
    capabilities::ROUTES,
    catalog::ROUTES,
    cluster_tls_keys::ROUTES,
    cors::ROUTES,
    health::ROUTES,
    key_rotation::ROUTES,
    leases::ROUTES,
    members::ROUTES,
    policies::ROUTES,
    quotas::ROUTES,
    rekey::ROUTES,
    share_backup::ROUTES,
    snapshot_auto::ROUTES,
    snapshots::ROUTES,
    info::ROUTES,
    mounts::ROUTES,
    status::ROUTES,
    tools::ROUTES,
    tokens::ROUTES,
    wrapping::ROUTES,
];

/// The routes of all secrets engines and auth methods: one for reads, and one for writes.
///
/// [`find`] chooses by the operation. [`Core::route_of`] corrects that with the engine's own route.
///
/// [`Core::route_of`]: crate::core::Core::route_of
pub const ENGINE_ROUTES: [Route; 2] = [
    route("*", &[Read, List], Access::OfEngine, Action::Read(engine_requests::run_engine)),
    route("*", &[Update, Patch, Delete], Access::OfEngine, Action::Write(engine_requests::run_engine)),
];

/// Paths of the vault itself that do not exist. The error is returned only to clients with a token.
const UNKNOWN: Route =
    route("unknown", &[Read, List, Update, Patch, Delete], Access::Token, Action::Read(unknown_path));

const HELP: Route = route("help", &[Help], Access::Token, Action::Read(info::help));

/// First segments of the paths of the vault itself.
const OWN_AREAS: [&str; 2] = ["sys", "auth"];

/// Returns all endpoints except those of secrets engines and auth methods.
pub fn all() -> impl Iterator<Item = &'static Route> {
    TABLES.iter().copied().flatten()
}

/// Finds the route of a request. Routes for cluster members are unknown paths for clients.
pub fn find_for(request: &Request) -> Route {
    let route = find(&request.path, request.operation);
    match route.access {
        Access::ClusterMember if !request.internal => UNKNOWN,
        _ if wrapping::unwraps_own_token(request) => Route { access: Access::Public, ..route },
        _ => route,
    }
}

/// Finds the route of a path and an operation.
///
/// Paths and operations that do not exist have a route whose handler says so.
pub fn find(path: &RequestPath, operation: Operation) -> Route {
    if operation == Help {
        return HELP;
    }
    let path = path.as_str();
    let owned = path.split('/').next().is_some_and(|area| OWN_AREAS.contains(&area));
    if !owned {
        return ENGINE_ROUTES[usize::from(operation.writes())];
    }
    let mut of_path = None;
    for route in all().filter(|route| matches(route.path, path)) {
        if route.operations.contains(&operation) {
            return *route;
        }
        of_path = Some(route);
    }
    if let Some(route) = of_path {
        return unsupported(route);
    }
    if matches("auth/*", path) && !path.starts_with("auth/token/") {
        return ENGINE_ROUTES[usize::from(operation.writes())];
    }
    UNKNOWN
}

fn matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.strip_prefix(prefix).is_some_and(|rest| !rest.is_empty()),
        None => pattern == path,
    }
}

/// The route of an operation that a path does not support.
fn unsupported(of_path: &Route) -> Route {
    let (access, action): (_, Action) = match (of_path.action, of_path.access) {
        (Action::Local(_), _) => {
            (Access::Public, Action::Local(|_, _, _| ready(Err(ApiError::MethodNotAllowed))))
        }
        (_, Access::Public) => (
            Access::Public,
            Action::Read(|_, _| Err(ApiError::UnsupportedOperation { authenticated: false })),
        ),
        (_, access) => {
            (access, Action::Read(|_, _| Err(ApiError::UnsupportedOperation { authenticated: true })))
        }
    };
    route(of_path.path, &[], access, action)
}

fn unknown_path(call: &Call<'_>, _: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let path = call.request.path.as_str();
    if path.starts_with("auth/") && !path.starts_with("auth/token/") {
        return Err(ApiError::NoRoute(path.to_owned()));
    }
    Err(catalog::missing_path(path))
}

#[cfg(test)]
mod tests {
    use super::{super::route::RunsOn, *};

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
                let overlap = matches(route.path, &other_path) || matches(other.path, &path);
                let shared = route.operations.iter().find(|operation| other.operations.contains(operation));
                assert!(!overlap || shared.is_none(), "{} and {}: {shared:?}", route.path, other.path);
            }
        }
    }

    #[test]
    fn fields_of_a_row_are_named_once() {
        for route in all() {
            let mut names: Vec<&str> =
                route.fields.iter().flat_map(|(_, names)| names.iter().copied()).collect();
            let count = names.len();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), count, "{}", route.path);
        }
    }

    #[test]
    fn public_paths_are_listed_here() {
        let public = all().filter(|route| route.access == Access::Public);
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
                "sys/verify-share",
                "sys/wrapping/lookup",
            ]
        );
    }

    #[test]
    fn actions_fit_the_operations() {
        for route in all().chain(&ENGINE_ROUTES) {
            let writes = route.operations.iter().any(|operation| operation.writes());
            match route.action {
                Action::Write(_) => assert!(writes, "{}", route.path),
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
