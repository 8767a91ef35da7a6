//! Finds the records of an engine in its routes, so that the console can generate their pages.
//!
//! | page | routes | example |
//! |---|---|---|
//! | configuration | a path without variables that can be read and written | `config` |
//! | list | a listing without variables, whose items can be read and written | `role` |
//! | item | an item of such a list | `role/{name}` |
//! | action | a write below a configuration or an item | `role/{name}/secret-id` |
//!
//! Other routes have no page. So a generated page never reads a KV secret, or calls a GET that
//! creates something.

use super::{
    format::JsonFields as _,
    page_request::{PageRequest, SecretJson, unless_denied},
};
use crate::{
    core::{pipeline::routes, registry},
    framework::{Access, Omitted, route::Route},
    logical::{
        ApiError,
        Operation::{self, List, Read, Update},
        fields::FieldList,
    },
};

/// The folder of the schedules of snapshots.
pub(super) const SCHEDULES: &str = "sys/storage/raft/snapshot-auto/config";
/// The lists of the vault itself that have generated pages.
const OWN_LISTS: [&str; 2] = ["auth/token/roles", SCHEDULES];
/// The actions whose path is not below that of their item, each with the pattern of that item.
const DETACHED_ACTIONS: [(&str, &str); 3] = [
    ("rotate-root/{name}", "config/{name}"),
    ("reset/{name}", "config/{name}"),
    ("rotate-role/{name}", "static-roles/{name}"),
];

/// What a page needs to know of a route.
#[derive(Clone, Copy)]
pub(super) struct Endpoint {
    pub fields: &'static FieldList,
    pub omitted: Omitted,
}

impl Endpoint {
    fn of<A>(route: &Route<A>) -> Self {
        Self { fields: route.fields, omitted: route.omitted }
    }

    /// Returns the write to a path of the vault itself, such as `sys/mounts/*`.
    pub fn own(pattern: &str) -> Self {
        let mut writes = routes::all().filter(|route| route.operations.contains(&Update));
        Self::of(
            writes.find(|route| route.path == pattern).expect("the console names only routes that exist"),
        )
    }
}

/// One route, without its handler.
struct Row {
    pattern: &'static str,
    operations: &'static [Operation],
    endpoint: Endpoint,
}

/// The kind of a generated page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageKind {
    Configuration,
    /// A list, with the pattern of its items.
    List(&'static str),
    /// An item, with the path of its list.
    Item(&'static str),
    /// An action, with the pattern of its configuration or item.
    Action(&'static str),
}

/// A mount with its routes.
pub(super) struct Mount {
    /// The path, with a final slash.
    pub path: String,
    /// What the API shows of the mount. `null` below `sys/`.
    pub details: SecretJson,
    /// What the engine is for.
    pub help: &'static str,
    rows: Vec<Row>,
    /// The pattern of the route that handles the path from which the mount was found.
    pub pattern: Option<&'static str>,
}

impl Mount {
    /// Finds the mount of an API path.
    pub async fn find(request: &PageRequest, path: &str) -> Result<Self, ApiError> {
        request.token()?;
        let own = OWN_LISTS.into_iter().map(|list| (list, &list[..=list.rfind('/').unwrap_or_default()]));
        let own = own.into_iter().find(|(_, folder)| path.starts_with(folder));
        let mut details = SecretJson::default();
        if !path.starts_with("sys/") {
            details = match unless_denied(request.read(&format!("sys/internal/ui/mounts/{path}")).await)? {
                Some(details) => details,
                // An operator may manage a mount without any right below it.
                None if path.ends_with('/') => {
                    request.read(&format!("sys/mounts/{}", path.trim_end_matches('/'))).await?
                }
                None => {
                    let text = format!("Nothing is mounted at {path}, or your token may not use it.");
                    return Err(ApiError::Forbidden(text));
                }
            };
        }
        let mount_path =
            own.map(|(_, folder)| folder).or(details["path"].as_str()).unwrap_or(path).to_owned();
        let below = path.strip_prefix(&mount_path).unwrap_or_default();
        let version = details["options"].text("version");
        let engine = registry::engine_shown_as(path.starts_with("auth/"), details.text("type"), version);
        let mut mount = Self { path: mount_path, details, help: "", rows: Vec::new(), pattern: None };
        if let Some((list, folder)) = own {
            mount.add(routes::all().filter(|route| route.path.starts_with(list)), folder, path);
        } else if let Some(description) = engine.map(|engine| engine.description()) {
            mount.help = description.help;
            // Transit keys have pages of their own, and a write to one does not edit it.
            let is_key = |path: &str| description.name == "transit" && path.starts_with("keys");
            mount.add(description.routes.iter().filter(|route| !is_key(route.path)), "", below);
        }
        Ok(mount)
    }

    /// Adds routes whose paths begin with `prefix`, and finds the one for `wanted`.
    fn add<'a, A: 'a>(&mut self, routes: impl Iterator<Item = &'a Route<A>>, prefix: &str, wanted: &str) {
        for route in routes {
            let pattern = &route.path[prefix.len()..];
            self.pattern = self.pattern.or(route.matches(wanted, Read).then_some(pattern));
            if matches!(route.access, Access::Token | Access::Sudo) {
                self.rows.push(Row { pattern, operations: route.operations, endpoint: Endpoint::of(route) });
            }
        }
    }

    /// Returns the route for an operation.
    pub fn endpoint(&self, pattern: &str, operation: Operation) -> Option<Endpoint> {
        let mut rows = self.rows.iter();
        rows.find(|row| row.pattern == pattern && row.operations.contains(&operation)).map(|row| row.endpoint)
    }

    /// Whether a route can be read and written.
    pub fn is_editable(&self, pattern: &str) -> bool {
        [Read, Update].into_iter().all(|operation| self.endpoint(pattern, operation).is_some())
    }

    /// Returns the kind of a route's page, if it has one.
    pub fn kind(&self, pattern: &'static str) -> Option<PageKind> {
        let is_list = |path: &str| is_literal(path) && self.endpoint(path, List).is_some();
        let list_of = |item: &'static str| {
            let (list, name) = item.rsplit_once('/')?;
            (!is_literal(name) && is_list(list) && self.is_editable(item)).then_some(list)
        };
        let is_configuration = |path: &str| is_literal(path) && self.is_editable(path);
        if let Some(item) = self.patterns().find(|item| list_of(item) == Some(pattern)) {
            return Some(PageKind::List(item));
        }
        if is_configuration(pattern) {
            return Some(PageKind::Configuration);
        }
        if let Some(list) = list_of(pattern) {
            return Some(PageKind::Item(list));
        }
        self.endpoint(pattern, Update)?;
        let is_below = |record: &str| {
            pattern.strip_prefix(record).and_then(|rest| rest.strip_prefix('/')).is_some_and(is_literal)
        };
        let mut records =
            self.patterns().filter(|record| is_configuration(record) || list_of(record).is_some());
        records
            .find(|record| is_below(record) || DETACHED_ACTIONS.contains(&(pattern, *record)))
            .map(PageKind::Action)
    }

    /// Returns each route that has a page, with the kind of that page.
    pub fn pages(&self) -> impl Iterator<Item = (&'static str, PageKind)> {
        self.patterns().filter_map(|pattern| Some((pattern, self.kind(pattern)?)))
    }

    /// Returns the patterns of all routes, each once.
    fn patterns(&self) -> impl Iterator<Item = &'static str> {
        let is_first =
            |(at, row): &(usize, &Row)| self.rows[..*at].iter().all(|other| other.pattern != row.pattern);
        self.rows.iter().enumerate().filter(is_first).map(|(_, row)| row.pattern)
    }
}

fn is_literal(pattern: &str) -> bool {
    !pattern.contains(['{', '*'])
}
