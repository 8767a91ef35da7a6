//! The trait of secrets engines, and the request that they get.

use percent_encoding::percent_decode_str;
use serde::Serialize;
use serde_json::{Map, Value};

use super::{EngineRoute, Holdings, MountView, dispatch, route};
use crate::{
    config::LockoutConfig,
    lease::secret::{LeaseTerms, SecretLease},
    logical::{ApiError, HandlerResult, METHOD_HEADER, Operation, Request, RequestPath, ResponseBody},
    policy::{Acl, AclDecision, AclRequest, Capability},
    secret::{SecretBytes, SecretString},
    state::{LeaseLimits, ListEntry, MountEntry},
    token::{TokenHash, TokenRecord, Unsealed, token_hash},
};

/// Returns the `deny` that holds for a path below a mount, although it has another name of the object.
pub type FindDenial =
    for<'a> fn(&'a Acl, &MountEntry, &str, &mut MountView) -> Result<Option<AclDecision<'a>>, ApiError>;

/// The names, help text and paths of an engine or auth method.
pub struct Description {
    /// Name in the mount table, such as `kv-v2`. It is stored, so it must not change.
    pub name: &'static str,
    /// Type with which clients enable the engine, such as `kv`.
    ///
    /// It differs from the name only if there are several versions.
    pub type_name: &'static str,
    /// Feature level of the first release that has the engine. Below it, clients cannot enable it.
    pub feature_level: u32,
    /// First paragraph of `path-help`.
    pub help: &'static str,
    /// Its keys, its effects on other systems, and its secret fields.
    pub holdings: Holdings,
    /// The paths below a mount. The first one that matches a request handles it.
    pub routes: Vec<EngineRoute>,
}

/// A secrets engine, or the part of an auth method that is like one.
pub trait Engine: Sync {
    /// The description of the engine. It is built once, in a `static`.
    fn description(&self) -> &'static Description;

    /// Handles a request to a path below a mount. By default, calls the handler of its route.
    ///
    /// # Errors
    /// The error for the client.
    fn handle(&self, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
        dispatch(&self.description().routes, request, view)
    }

    /// Returns the stored form of the name in `<folder>/<name>`. `None` if it has only one form.
    ///
    /// Clients can spell some names in several ways. Policies are checked against the stored form,
    /// and ignore the case of such a name and of the segments after it.
    fn canonical_name(&self, _folder: &str, _name: &str) -> Option<String> {
        None
    }

    /// Tells `sys/capabilities` about the denials that the engine enforces itself.
    fn denials(&self) -> Option<FindDenial> {
        None
    }

    /// Changes the option `version` of a KV mount.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if the engine has no such version.
    fn change_version(&self, _mount: &mut MountEntry, _version: &str, _now_ms: u64) -> Result<(), ApiError> {
        Err(ApiError::invalid("only kv mounts have a version"))
    }

    /// Runs a task from [`MountView::schedule`] on the leader. Its writes take effect exactly once.
    ///
    /// Like a handler, it may be called several times and must not wait. Slow work belongs in
    /// [`MountView::prepare`]. A periodic task schedules itself again.
    ///
    /// # Errors
    /// After an error, its writes are discarded and it runs again later.
    fn run_task(&self, _task: &[&str], _view: &mut MountView) -> Result<(), ApiError> {
        Err(ApiError::invalid("unknown task"))
    }

    /// Revokes the secret of a lease from [`MountView::lease`]. It runs like [`run_task`](Self::run_task).
    ///
    /// It must succeed if the secret is known to be gone, and fail if it may still be valid.
    ///
    /// # Errors
    /// It then runs again later. Operators and clients see the text, so it must have no secret.
    fn revoke_lease(&self, _lease: &SecretLease, _view: &mut MountView) -> Result<(), ApiError> {
        Err(ApiError::invalid("this engine has no leases"))
    }

    /// Returns the terms for a renewal, such as those that the role has now. An error refuses it.
    fn renewal_terms(&self, lease: &SecretLease, _view: &mut MountView) -> Result<LeaseTerms, ApiError> {
        Ok(lease.terms.clone())
    }

    /// Extends a secret until `lease.expires_ms`. It runs like a handler, and an error refuses the renewal.
    ///
    /// The lease counts from the end of slow work. So add a minute to an expiry in another system.
    fn renew_lease(&self, _lease: &SecretLease, _view: &mut MountView) -> Result<(), ApiError> {
        Ok(())
    }

    /// The tasks that destroy something for good: the first part of the name, and what is lost.
    ///
    /// After a restore or a recovery, such a task waits for its whole period again. Messages put the
    /// second part of its name behind the text, as in `the key payments`.
    fn destructive_tasks(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }

    /// Returns gauges about the records of a mount. The leader asks every few seconds.
    ///
    /// # Errors
    /// When the state cannot be read.
    fn gauges(&self, _view: &mut MountView) -> Result<Vec<(metrics::Key, f64)>, ApiError> {
        Ok(Vec::new())
    }

    /// Deletes some records that are no longer needed. Returns true if there may be more.
    ///
    /// The leader calls this in the background.
    ///
    /// # Errors
    /// When the state cannot be read.
    fn collect_garbage(&self, _view: &mut MountView) -> Result<bool, ApiError> {
        Ok(false)
    }
}

/// A request to a secrets engine or auth method, with the mount that it belongs to.
#[derive(Clone, Copy)]
pub struct EngineRequest<'a> {
    /// The request as the client sent it.
    pub original: &'a Request,
    /// Canonical path below the mount. It ends in a slash if it names a folder.
    pub path: &'a str,
    /// The mount.
    pub mount: &'a MountEntry,
    /// Default and maximum TTL that apply to the mount.
    pub limits: LeaseLimits,
    /// Keys of the unsealed vault.
    pub(super) unsealed: &'a Unsealed,
    /// Token of the client. `None` on public paths and for logins.
    pub caller: Option<&'a TokenRecord>,
    /// The policies of that token. `None` if the route needs none, or a KES policy has allowed the call.
    pub acl: Option<&'a Acl>,
    /// Lockout settings of the configuration file, which apply unless the mount was tuned.
    pub lockout: LockoutConfig,
    /// The `api_addr` of this node.
    pub api_addr: &'a str,
    /// The check behind [`MountView::is_lease_valid`].
    pub lease_check: Option<super::leases::LeaseCheck<'a>>,
    /// Path of the route that handles the request.
    pub(super) route: &'static str,
}

impl<'a> EngineRequest<'a> {
    /// Creates a request without a token to `path` below `mount`.
    pub fn new(
        original: &'a Request,
        path: &'a str,
        mount: &'a MountEntry,
        server_limits: LeaseLimits,
        unsealed: &'a Unsealed,
    ) -> Self {
        let limits = mount.lease_limits(server_limits);
        Self {
            original,
            path,
            mount,
            limits,
            unsealed,
            caller: None,
            acl: None,
            lockout: LockoutConfig::default(),
            api_addr: "",
            lease_check: None,
            route: "",
        }
    }

    /// Returns the operation of the request.
    pub fn operation(&self) -> Operation {
        self.original.operation
    }

    /// Returns the value of `{name}` in the path of the route.
    ///
    /// The value of a final `*` is named `path`.
    pub fn param(&self, name: &str) -> &'a str {
        let param = route::params(self.route, self.path).find(|(param, _)| *param == name);
        debug_assert!(param.is_some(), "{} has no {name}", self.route);
        param.map_or("", |(_, value)| value)
    }

    /// Returns the id of the cluster. A recovery from a lost quorum changes it.
    pub fn cluster_id(&self) -> &str {
        &self.unsealed.cluster_id
    }

    /// Returns the body of a route with [`raw_body`](EngineRoute::raw_body).
    pub fn raw_body(&self) -> Vec<u8> {
        self.original.raw_body()
    }

    /// Returns the final `*` of a route with [`raw_rest`](EngineRoute::raw_rest), with all its slashes.
    pub fn raw_rest(&self) -> String {
        let sent = self.original.uri.split('?').next().unwrap_or_default();
        let before = self.path.strip_suffix(self.param("path")).unwrap_or_default();
        let before = format!("/v1/{}{before}", self.mount.path);
        percent_decode_str(sent).decode_utf8_lossy().strip_prefix(&before).unwrap_or_default().to_owned()
    }

    /// Returns a header that the route has named in [`headers`](EngineRoute::headers).
    pub fn header(&self, name: &str) -> Option<&'a str> {
        self.original.header(name)
    }

    /// Whether a read has the method HEAD. Only a route with [`headers`](EngineRoute::headers) knows it.
    pub fn is_head(&self) -> bool {
        self.header(METHOD_HEADER) == Some("HEAD")
    }

    /// Whether the caller has a capability on another path below the mount.
    ///
    /// It is for a name that only the handler knows. Declare others with [`Route::also`].
    ///
    /// [`Route::also`]: route::Route::also
    pub fn caller_may(&self, capability: Capability, path: &str) -> bool {
        self.acl.is_none_or(|acl| acl.grants(capability, &self.full_path(path)))
    }

    /// Whether the policies of the caller allow a POST with these fields to a path below the mount.
    pub fn caller_may_write(&self, path: &str, data: &Map<String, Value>) -> bool {
        let (operation, path) = (Operation::Update, &self.full_path(path));
        let request =
            AclRequest { operation, creates: false, path, data, wrap_ttl_s: self.original.wrap_ttl_s };
        self.acl.is_none_or(|acl| acl.authorize(&request).allowed())
    }

    /// Whether the policies of the caller deny this name in a folder below the mount.
    pub fn is_name_denied(&self, folder: &str, name: &str) -> bool {
        let path = |name: &str| self.full_path(&format!("{folder}/{name}"));
        self.acl.is_some_and(|acl| acl.denial_of_name(name, path).is_some())
    }

    fn full_path(&self, below: &str) -> RequestPath {
        RequestPath::for_policies(format!("{}{below}", self.mount.path))
    }

    /// Whether the path names a folder, which is also true for the mount itself.
    pub fn is_folder(&self) -> bool {
        self.path.is_empty() || self.path.ends_with('/')
    }

    /// Returns the keyed hash of a secret, such as a secret ID, under which its record is stored.
    ///
    /// Neither the path of such a record nor the time of a lookup reveals the secret. `purpose`
    /// separates the kinds of secrets of a mount. `None` if the text cannot be a token or secret ID.
    pub fn secret_hash(&self, purpose: &str, secret: &str) -> Option<TokenHash> {
        if secret.is_empty() {
            return None;
        }
        let named = SecretString::new(format!("{}/{purpose}/{secret}", self.mount.id));
        token_hash(&self.unsealed.token_key, &named)
    }
}

/// Serializes a value as JSON, for storage.
pub fn to_json_bytes(value: &impl Serialize) -> SecretBytes {
    let mut text = SecretBytes::default();
    serde_json::to_writer(&mut text, value).expect("JSON with string keys is written to memory");
    text
}

/// Returns the response to a listing of a folder. Names of folders end in a slash.
pub fn list_response(names: Vec<ListEntry>) -> HandlerResult {
    let mut keys: Vec<String> = names
        .into_iter()
        .map(|ListEntry { name, folder }| if folder { format!("{name}/") } else { name })
        .collect();
    // `a` and `a/` may both exist, and `a-b` sorts between them.
    keys.sort_unstable();
    ResponseBody::keys(keys)
}
