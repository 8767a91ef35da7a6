//! Routes of engines and auth methods: which function handles which path.

use super::EngineRequest;
use crate::{
    logical::{error::ApiError, request::Operation, response::ResponseBody},
    state::{preparation::Preparation, transaction::Transaction},
};

/// Marks a route that accepts every request field.
pub const ANY_FIELDS: &[&str] = &["*"];

/// A function that handles a request of an engine in a transaction.
pub type Handler = fn(&EngineRequest<'_>, &mut Transaction) -> Result<ResponseBody, ApiError>;
/// A function that starts slow work for a request, such as hashing, before its transaction.
pub type Prepare = fn(&EngineRequest<'_>, &mut Transaction) -> Result<Preparation, ApiError>;

/// A path of an engine or auth method, with the function that handles its requests.
#[derive(Clone, Copy)]
pub struct EngineRoute {
    /// Path below the mount. `{name}` is one segment. A final `*` is the rest of the path.
    ///
    /// After other segments, the rest can be empty only in a listing.
    pub path: &'static str,
    /// The operations that this route handles. Several routes can have the same path.
    pub operations: &'static [Operation],
    /// Names of the request fields. A response with a body warns about others.
    pub fields: &'static [&'static str],
    /// More request fields, in a list that several routes share.
    pub common_fields: &'static [&'static str],
    /// Whether this is a login, which needs no token.
    pub is_login: bool,
    /// Starts slow work before the transaction, if the route needs it.
    pub prepare: Option<Prepare>,
    /// Handles the request.
    pub handler: Handler,
}

/// Creates a route that needs a token.
pub const fn route(
    path: &'static str,
    operations: &'static [Operation],
    fields: &'static [&'static str],
    handler: Handler,
) -> EngineRoute {
    EngineRoute { path, operations, fields, common_fields: &[], is_login: false, prepare: None, handler }
}

impl EngineRoute {
    /// Adds request fields that several routes share.
    pub const fn with_fields(self, common_fields: &'static [&'static str]) -> Self {
        Self { common_fields, ..self }
    }

    /// Marks the route as a login, which needs no token.
    pub const fn login(self) -> Self {
        Self { is_login: true, ..self }
    }

    /// Adds slow work before the transaction, such as a question to another server.
    ///
    /// The handler gets the result from [`Transaction::prepared`]. Only for operations that write,
    /// because these run on the leader.
    pub const fn prepare(self, prepare: Prepare) -> Self {
        Self { prepare: Some(prepare), ..self }
    }

    /// Whether the path of the route matches a path below a mount.
    fn matches(&self, path: &str, operation: Operation) -> bool {
        let is_list = operation == Operation::List;
        let path = if is_list { path.strip_suffix('/').unwrap_or(path) } else { path };
        let mut values = path.split('/');
        for segment in self.path.split('/') {
            match values.next().filter(|value| !value.is_empty()) {
                value if segment == "*" => return is_list || value.is_some() || self.path == "*",
                Some(value) if segment == value || segment.starts_with('{') => {}
                _ => return false,
            }
        }
        values.next().is_none()
    }

    /// Warnings about fields that the route does not know, and about fields that are part of the
    /// path.
    fn field_warnings(&self, request: &EngineRequest<'_>) -> Vec<String> {
        if self.fields == ANY_FIELDS || request.operation() == Operation::Delete {
            return Vec::new();
        }
        let params = || params(self.path, request.path).map(|(name, _)| name);
        let mut known: Vec<&str> =
            self.fields.iter().chain(self.common_fields).copied().chain(params()).collect();
        known.extend(request.original.common_fields());
        let mut warnings = request.fields().unknown_warning(&known);
        let replaced: Vec<&str> = params().filter(|name| request.original.data.contains_key(*name)).collect();
        if !replaced.is_empty() {
            warnings.push(format!(
                "Endpoint replaced the value of these parameters with the values captured from the \
                 endpoint's path: [{}]",
                replaced.join(" ")
            ));
        }
        warnings
    }
}

/// Returns the names and values of the variable segments of `route` in `path`.
pub(crate) fn params<'a>(
    route: &'static str,
    path: &'a str,
) -> impl Iterator<Item = (&'static str, &'a str)> {
    let mut rest = path;
    route.split('/').filter_map(move |segment| {
        if segment == "*" {
            return Some(("path", rest));
        }
        let (value, below) = rest.split_once('/').unwrap_or((rest, ""));
        rest = below;
        let name = segment.strip_prefix('{')?.strip_suffix('}')?;
        Some((name, value))
    })
}

/// Finds the route for a path and an operation.
///
/// The first route whose path matches decides, together with all others of the same path.
///
/// # Errors
/// [`ApiError::UnsupportedPath`] or [`ApiError::UnsupportedOperation`].
pub fn find(
    routes: &'static [EngineRoute],
    path: &str,
    operation: Operation,
) -> Result<&'static EngineRoute, ApiError> {
    let first = routes.iter().find(|route| route.matches(path, operation));
    let first = first.ok_or(ApiError::UnsupportedPath { authenticated: true })?;
    let mut same_path = routes.iter().filter(|route| route.path == first.path);
    same_path
        .find(|route| route.operations.contains(&operation))
        .ok_or(ApiError::UnsupportedOperation { authenticated: true })
}

/// Finds the route of a request and calls its handler.
///
/// # Errors
/// If there is no such route, and the errors of its handler.
pub fn dispatch(
    routes: &'static [EngineRoute],
    request: &EngineRequest<'_>,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let route = find(routes, request.path, request.operation())?;
    let request = EngineRequest { route: route.path, ..*request };
    if let Some(prepare) = route.prepare.filter(|_| !txn.is_prepared()) {
        return Err(txn.prepare(|txn| prepare(&request, txn)));
    }
    let answer = (route.handler)(&request, txn)?;
    Ok(match answer {
        // As in Vault, these warnings never turn the status 204 into 200. Clients depend on that.
        ResponseBody::NoContent => answer,
        answer => answer.with_warnings(route.field_warnings(&request)),
    })
}

#[cfg(test)]
mod tests {
    use Operation::{List, Read, Update};

    use super::*;

    fn handler(_: &EngineRequest<'_>, _: &mut Transaction) -> Result<ResponseBody, ApiError> {
        Ok(ResponseBody::NoContent)
    }

    const ROUTES: &[EngineRoute] = &[
        route("config", &[Read], &[], handler),
        route("keys", &[List], &[], handler),
        route("keys/{name}", &[Read], &[], handler),
        route("keys/{name}", &[Update], &[], handler),
        route("keys/{name}/rotate", &[Update], &[], handler),
        route("keys/{name}/{field}", &[Read, Update], &[], handler),
        route("data/*", &[Read, List], &[], handler),
    ];

    #[test]
    fn request_is_handled_by_the_first_matching_route() {
        for (path, operation, expected) in [
            ("config", Read, "config"),
            ("config", Update, "unsupported operation"),
            ("config/", Read, "unsupported path"),
            ("keys/", List, "keys"),
            ("keys", Read, "unsupported operation"),
            ("keys/a", Read, "keys/{name}"),
            ("keys/a", Update, "keys/{name}"),
            ("keys/a/rotate", Update, "keys/{name}/rotate"),
            ("keys/a/rotate", Read, "unsupported operation"),
            ("keys/a/b", Read, "keys/{name}/{field}"),
            ("keys/a/b/c", Read, "unsupported path"),
            ("data", Read, "unsupported path"),
            ("data/", Read, "unsupported path"),
            ("data/", List, "data/*"),
            ("data/a/b", Read, "data/*"),
            ("data/a/b/", List, "data/*"),
            ("", Read, "unsupported path"),
            ("", List, "unsupported path"),
        ] {
            let found = match find(ROUTES, path, operation) {
                Ok(route) => route.path,
                Err(ApiError::UnsupportedOperation { .. }) => "unsupported operation",
                Err(_) => "unsupported path",
            };
            assert_eq!(found, expected, "{path:?} {operation:?}");
        }
    }

    #[test]
    fn params_are_the_variable_segments() {
        let found: Vec<_> = params("role/{name}/{field}", "role/web/ttl").collect();
        assert_eq!(found, [("name", "web"), ("field", "ttl")]);
        assert_eq!(params("data/*", "data/a/b").collect::<Vec<_>>(), [("path", "a/b")]);
        assert_eq!(params("*", "").collect::<Vec<_>>(), [("path", "")]);
    }
}
