//! The declaration of an endpoint. `sys/`, secrets engines and auth methods all use it.
//!
//! ```text
//! route("keys/{name}", &[Update], Access::Token, writes(create_key))
//! ```
//!
//! A route has a path, operations, the callers that may use it, and a [`Handler`]. The handler says
//! where the request runs, whatever its HTTP method. The type of its second parameter declares the
//! fields of the request: see [`crate::logical::fields`].

use crate::{
    logical::{
        ApiError, Operation, Request, ResponseBody,
        fields::{FieldList, RequestFields},
    },
    policy::Capability,
};

/// Which callers may use an endpoint. Engines use the first four.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Every client, without a token.
    Public,
    /// Every client, to get a token. Quotas and metrics count the request as a login.
    Login,
    /// The client needs a token. Its policies must allow the request.
    Token,
    /// As `Token`, and the policies must also grant `sudo`.
    Sudo,
    /// Every client. A valid token shows more.
    OptionalToken,
    /// Key holders, who authorize the request with their key shares. They also need a token whose
    /// policies allow the request, unless `enable_unauthenticated_access` in the configuration file
    /// names the endpoint.
    KeyShares,
    /// Nodes of this cluster. For clients the path does not exist.
    ClusterMember,
    /// The route of the mounted engine decides. A path without such a route needs a token.
    OfEngine,
}

/// A further right that an endpoint needs, on another path than its own.
///
/// For an engine, that path is below the mount. `{name}` is a value from the path of the request.
/// `<field>` at the end stands for each value of a field of the request. Without such a field,
/// `update` counts only if its rule has no limits on fields or wrapping.
#[derive(Debug, Clone, Copy)]
pub enum Also {
    /// This capability. It is the one that Vault demands for the same effect.
    Needs(Capability, &'static str),
    /// This capability, if only a wildcard grants the endpoint. A policy that was written for Vault
    /// does not know the endpoint. One that names it needs nothing more.
    NeedsIfWildcard(Capability, &'static str),
    /// No `deny` for this name. One for its whole folder does not count, as in Vault.
    NoDeny(&'static str),
}

/// What a write to an existing record does with the fields that the client has omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Omitted {
    /// They keep their values.
    Kept,
    /// They keep their values, except these, which are reset or required.
    KeptExcept(&'static [&'static str]),
    /// They get their defaults, because the write replaces the whole record.
    Reset,
}

impl Omitted {
    /// Whether a write keeps the field `name` if the client omits it.
    pub fn keeps(self, name: &str) -> bool {
        match self {
            Self::Kept => true,
            Self::KeptExcept(names) => !names.contains(&name),
            Self::Reset => false,
        }
    }
}

/// The parts of an HTTP request that the route of an engine takes unparsed.
#[derive(Debug, Clone, Copy, Default)]
pub struct RawHttp {
    /// The limit of the body in bytes, if the route takes it.
    pub max_body: Option<usize>,
    /// Whether the final `*` of the path is data, which may have empty segments.
    pub rest: bool,
    /// The lower-case names of the headers. With `Some`, the route also gets the method.
    pub headers: Option<&'static [&'static str]>,
}

/// A function that handles requests, with the fields that it takes.
#[derive(Clone, Copy)]
pub struct Handler<A> {
    action: A,
    fields: &'static FieldList,
}

impl<A> Handler<A> {
    /// Creates a handler whose `action` parses the fields `F`.
    ///
    /// Its memory is never freed, so a table of routes is built once, in a `static`.
    pub fn new<F: RequestFields>(action: A) -> Self {
        Self { action, fields: Box::leak(Box::new(FieldList::of::<F>())) }
    }
}

/// An endpoint. `A` is the kind of its function: that of an engine, or that of the vault itself.
#[derive(Clone, Copy)]
pub struct Route<A> {
    /// The path, for an engine below its mount. `{name}` is one segment. A final `*` is the rest.
    ///
    /// After other segments, the rest can be empty only in a listing.
    pub path: &'static str,
    /// The operations of the route. Another route may have the same path and other operations.
    pub operations: &'static [Operation],
    /// The callers that may use it.
    pub access: Access,
    /// The function that handles a request, and where it runs.
    pub action: A,
    /// The fields of the body, or of the query where there is no body.
    pub fields: &'static FieldList,
    /// Whether a response with a body warns about other fields. That is the default.
    pub warns_of_unknown_fields: bool,
    /// Whether field names are matched without regard to case.
    ///
    /// Vault decodes these bodies into Go structures.
    pub ignores_field_case: bool,
    /// Whether an operator can let a node without a quorum serve it, from an older state.
    pub works_without_quorum: bool,
    /// The rights that it needs on other paths.
    pub further_rights: &'static [Also],
    /// What a write does with the fields that it lacks.
    pub omitted: Omitted,
    /// What it takes unparsed.
    pub raw: RawHttp,
}

/// Declares an endpoint.
pub fn route<A>(
    path: &'static str,
    operations: &'static [Operation],
    access: Access,
    handler: Handler<A>,
) -> Route<A> {
    let Handler { action, fields } = handler;
    Route {
        path,
        operations,
        access,
        action,
        fields,
        warns_of_unknown_fields: true,
        ignores_field_case: false,
        works_without_quorum: false,
        further_rights: &[],
        omitted: Omitted::Kept,
        raw: RawHttp::default(),
    }
}

impl<A> Route<A> {
    /// Declares rights on other paths: for an endpoint that Vault lacks, and for names in the body.
    #[must_use]
    pub fn also(mut self, further_rights: &'static [Also]) -> Self {
        self.further_rights = further_rights;
        self
    }

    /// Declares that a write does not keep all omitted fields. The console then sends them again.
    #[must_use]
    pub fn omitted(mut self, omitted: Omitted) -> Self {
        self.omitted = omitted;
        self
    }

    /// Lets a node without a quorum serve the route, if `sys/config/reads-without-quorum` names its mount.
    ///
    /// It is for reads that create nothing. A ciphertext, for example, could have a destroyed key.
    #[must_use]
    pub fn also_without_quorum(mut self) -> Self {
        self.works_without_quorum = true;
        self
    }

    /// Whether the path of the route matches the path of a request. A listing ends in a slash.
    pub fn matches(&self, path: &str, operation: Operation) -> bool {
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

    /// Adds warnings about the fields of a request to its response. `path` has matched the route.
    pub fn add_field_warnings(&self, body: ResponseBody, request: &Request, path: &str) -> ResponseBody {
        // As in Vault, these warnings never turn the status 204 into 200. Clients depend on that.
        let is_silent = matches!(body, ResponseBody::NoContent) || request.operation == Operation::Delete;
        if is_silent || request.data.is_empty() || !self.warns_of_unknown_fields || self.fields.accepts_any {
            return body;
        }
        let params = || params(self.path, path).map(|(name, _)| name);
        let is_known =
            |name: &str| params().any(|param| param == name) || request.common_fields().contains(&name);
        let mut warnings = Vec::from_iter(self.fields.unknown_warning(&request.data, is_known));
        let replaced: Vec<&str> = params().filter(|name| request.data.contains_key(*name)).collect();
        if !replaced.is_empty() {
            warnings.push(format!(
                "Endpoint replaced the value of these parameters with the values captured from the \
                 endpoint's path: [{}]",
                replaced.join(" ")
            ));
        }
        body.with_warnings(warnings)
    }
}

/// Returns the names and values of the variable segments of `route` in `path`.
///
/// The value of a final `*` is named `path`.
pub fn params<'a>(route: &'static str, path: &'a str) -> impl Iterator<Item = (&'static str, &'a str)> {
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
pub fn find<'r, A>(
    routes: &'r [Route<A>],
    path: &str,
    operation: Operation,
) -> Result<&'r Route<A>, ApiError> {
    let first = routes.iter().position(|route| route.matches(path, operation));
    let first = first.ok_or(ApiError::UnsupportedPath { authenticated: true })?;
    let mut same_path = routes[first..].iter().filter(|route| route.path == routes[first].path);
    same_path
        .find(|route| route.operations.contains(&operation))
        .ok_or(ApiError::UnsupportedOperation { authenticated: true })
}

#[cfg(test)]
mod tests {
    use Operation::{List, Read, Update};

    use super::*;
    use crate::logical::fields::NoFields;

    fn routes() -> Vec<Route<()>> {
        let rows: [(_, &[Operation]); 7] = [
            ("config", &[Read]),
            ("keys", &[List]),
            ("keys/{name}", &[Read]),
            ("keys/{name}", &[Update]),
            ("keys/{name}/rotate", &[Update]),
            ("keys/{name}/{field}", &[Read, Update]),
            ("data/*", &[Read, List]),
        ];
        rows.map(|(path, operations)| route(path, operations, Access::Token, Handler::new::<NoFields>(())))
            .into()
    }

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
            let found = match find(&routes(), path, operation) {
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
