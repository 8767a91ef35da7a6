//! The handlers of secrets engines and auth methods, and how a request reaches them.

use super::{
    EngineRequest, MountView,
    route::{self, Handler, Route},
};
use crate::{
    logical::{ApiError, HandlerResult, RequestPath, ResponseBody, fields::RequestFields},
    state::Preparation,
};

/// An endpoint of a secrets engine or auth method.
pub type EngineRoute = Route<EngineAction>;

/// A function that parses the fields of a request, and does one step of its work.
type Step<T> = &'static (dyn Fn(&EngineRequest<'_>, &mut MountView) -> Result<T, ApiError> + Sync);

/// A function that says whether the object in the path of a request exists.
pub type Exists = fn(&EngineRequest<'_>, &mut MountView) -> Result<bool, ApiError>;

/// A function that returns the own name of the object that has a name or alias, if there is one.
pub type FindName = fn(&str, &mut MountView) -> Result<Option<OwnName>, ApiError>;

/// The name under which an object is stored.
pub enum OwnName {
    /// A name whose case matters.
    Exact(String),
    /// A name whose case does not matter. Policies then ignore it, too.
    Folded(String),
}

/// The functions of an [`EngineRoute`].
#[derive(Clone, Copy)]
pub struct EngineAction {
    /// Whether requests go to the leader at once.
    pub writes: bool,
    run: Step<ResponseBody>,
    prepare: Option<Step<Preparation>>,
    exists: Option<Exists>,
    find_name: Option<FindName>,
    returns_private_key: bool,
}

/// Declares a handler that runs on every unsealed node, without a lock and without a log entry.
///
/// It sees every write that was acknowledged before. If it writes nevertheless, that run is
/// discarded, and the request runs again on the leader. Such a write must do no harm if a client
/// repeats the request, like the creation of a missing key.
pub fn reads<F: RequestFields>(
    handler: impl Fn(&EngineRequest<'_>, F, &mut MountView) -> HandlerResult + Sync + 'static,
) -> Handler<EngineAction> {
    Handler::new::<F>(EngineAction {
        writes: false,
        run: step(handler),
        prepare: None,
        exists: None,
        find_name: None,
        returns_private_key: false,
    })
}

/// Declares a handler that runs on the leader. Its writes take effect together, and at most once.
pub fn writes<F: RequestFields>(
    handler: impl Fn(&EngineRequest<'_>, F, &mut MountView) -> HandlerResult + Sync + 'static,
) -> Handler<EngineAction> {
    Handler::new::<F>(EngineAction {
        writes: true,
        run: step(handler),
        prepare: None,
        exists: None,
        find_name: None,
        returns_private_key: false,
    })
}

fn step<F: RequestFields, T>(
    function: impl Fn(&EngineRequest<'_>, F, &mut MountView) -> Result<T, ApiError> + Sync + 'static,
) -> Step<T> {
    Box::leak(Box::new(move |request: &EngineRequest<'_>, view: &mut MountView| {
        function(request, request.original.fields()?, view)
    }))
}

impl EngineRoute {
    /// Adds slow work before the transaction, such as a question to another server.
    ///
    /// The handler gets the result from [`MountView::prepared`]. The node that runs the handler
    /// does the work.
    pub fn prepare<F: RequestFields>(
        mut self,
        prepare: impl Fn(&EngineRequest<'_>, F, &mut MountView) -> Result<Preparation, ApiError> + Sync + 'static,
    ) -> Self {
        self.action.prepare = Some(step(prepare));
        self
    }

    /// Takes the body unparsed: see [`EngineRequest::raw_body`]. A longer one gets the status 413.
    ///
    /// Without a token, no body can have more than 64 KiB.
    pub fn raw_body(mut self, max_bytes: usize) -> Self {
        (self.raw.max_body, self.warns_of_unknown_fields) = (Some(max_bytes), false);
        self
    }

    /// Takes the final `*` of the path as data, such as Base64: see [`EngineRequest::raw_rest`].
    pub fn raw_rest(mut self) -> Self {
        debug_assert!(self.access == route::Access::Public, "policies do not see a raw rest");
        self.raw.rest = true;
        self
    }

    /// Takes these headers, in lower case, and the method. The mount needs no tuning for them.
    ///
    /// See [`EngineRequest::header`] and [`EngineRequest::is_head`].
    pub fn headers(mut self, names: &'static [&'static str]) -> Self {
        self.raw.headers = Some(names);
        self
    }

    /// Adds a check whether the object in the path exists. It runs before the policy check.
    ///
    /// If the object does not exist, a POST needs the capability `create` instead of `update`.
    pub fn exists(mut self, exists: Exists) -> Self {
        self.action.exists = Some(exists);
        self
    }

    /// Keeps the response out of the Raft log and of snapshots, unless the client has it wrapped.
    ///
    /// Only the id of the request is stored. If the response is lost, as in a failover, the client
    /// gets the status 409 (503 for a GET), and the request does not run again.
    pub fn returns_private_key(mut self) -> Self {
        self.action.returns_private_key = true;
        self
    }

    /// Lets clients use an alias for each part of the path that is `{name}`, `{..._name}` or `*`.
    ///
    /// Policies, audit entries and the handler see the name that `find_name` returns. A `deny` on the
    /// alias refuses the request, too.
    pub fn aliases(mut self, find_name: FindName) -> Self {
        self.action.find_name = Some(find_name);
        self
    }

    /// Whether the route was declared with [`aliases`](Self::aliases).
    pub fn has_aliases(&self) -> bool {
        self.action.find_name.is_some()
    }

    /// Replaces the aliases in a path below `mount`. Returns whether all its objects exist.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn resolve_aliases(
        &self,
        mount: &str,
        path: &mut RequestPath,
        view: &mut MountView,
    ) -> Result<bool, ApiError> {
        let Some(find_name) = self.action.find_name else { return Ok(true) };
        let below = path.as_str().strip_prefix(mount).unwrap_or_default();
        let sent = below.splitn(self.path.split('/').count(), '/');
        let (mut segments, mut folded_from, mut all_exist) = (Vec::new(), None, true);
        for (declared, sent) in self.path.split('/').zip(sent) {
            let is_name = declared.ends_with("name}") || declared == "*";
            segments.push(match if is_name { find_name(sent, view)? } else { None } {
                Some(OwnName::Exact(name)) => name,
                Some(OwnName::Folded(name)) => {
                    folded_from.get_or_insert(mount.matches('/').count() + segments.len());
                    name
                }
                None => {
                    all_exist &= !is_name;
                    sent.to_owned()
                }
            });
        }
        path.set_own_names(format!("{mount}{}", segments.join("/")), folded_from);
        Ok(all_exist)
    }

    /// Whether a request creates its object. False for a route without [`exists`](Self::exists).
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn creates(&self, request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
        let Some(exists) = self.action.exists else { return Ok(false) };
        Ok(!exists(&EngineRequest { route: self.path, ..*request }, view)?)
    }
}

/// Finds the route of a request and calls its handler.
///
/// # Errors
/// If there is no such route, and the errors of its handler.
pub fn dispatch(routes: &[EngineRoute], request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
    let route = route::find(routes, request.path, request.operation())?;
    let request = EngineRequest { route: route.path, ..*request };
    view.txn.is_public = route.access == route::Access::Public;
    if route.action.returns_private_key {
        view.txn.omit_response(request.operation());
    }
    if let Some(prepare) = route.action.prepare {
        view.prepare(|view| prepare(&request, view))?;
    }
    let body = (route.action.run)(&request, view)?;
    Ok(route.add_field_warnings(body, request.original, request.path))
}
