//! Audits requests and responses, and `sys/audit*`: the endpoints of audit devices.

use std::{sync::Arc, time::Instant};

use serde_json::{Value, json};

use crate::{
    audit::{AuditContext, PendingEntry, settings},
    core::{
        Core,
        pipeline::{Access, Caller, RequestContext, Route, UncheckedCall, reads, route, routes, writes},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Delete, Read, Update},
        Request, RequestPath,
        fields::NoFields,
        json,
    },
    secret::SecretString,
    state::Transaction,
    token::{Unsealed, find_by_token},
};

/// The endpoints of audit devices, such as `sys/audit`.
pub(in crate::core) fn routes() -> Vec<Route> {
    const HEADERS: &str = "sys/config/auditing/request-headers";
    const HEADER: &str = "sys/config/auditing/request-headers/*";
    let list = reads(|_, _: NoFields, txn| settings::list_devices(txn));
    let enable = writes(|call, fields, txn| {
        settings::enable_device(call.path_below("sys/audit"), fields, call.core.audit.allowed(), txn)
    });
    let disable =
        writes(|call, _: NoFields, txn| settings::disable_device(call.path_below("sys/audit"), txn));
    let hash = reads(|call, fields, txn| settings::hash(call.path_below("sys/audit-hash"), fields, txn));
    let read_key = reads(|call, _: NoFields, txn| settings::read_key(call.path_below("sys/audit-key"), txn));
    let save_heads = writes(|_, fields, txn| settings::save_heads(fields, txn));
    let read_headers =
        reads(|call, _: NoFields, txn| settings::read_headers(call.path_below(HEADERS), call.request, txn));
    let write_header =
        writes(|call, fields, txn| settings::write_header(call.path_below(HEADERS), fields, txn));
    let delete_header =
        writes(|call, _: NoFields, txn| settings::delete_header(call.path_below(HEADERS), txn));
    let routes = [
        route("sys/audit", &[Read], Access::Sudo, list),
        route("sys/audit/*", &[Update], Access::Sudo, enable),
        route("sys/audit/*", &[Delete], Access::Sudo, disable),
        route("sys/audit-hash/*", &[Update], Access::Token, hash),
        route("sys/audit-key/*", &[Read], Access::Sudo, read_key),
        route(HEADS_PATH, &[Update], Access::ClusterMember, save_heads),
        route(HEADERS, &[Read], Access::Sudo, read_headers),
        route(HEADER, &[Read], Access::Sudo, read_headers),
        route(HEADER, &[Update], Access::Sudo, write_header),
        route(HEADER, &[Delete], Access::Sudo, delete_header),
    ];
    routes.map(Route::without_field_warnings).into()
}

/// Internal endpoint with which nodes store the chain heads of their audit devices.
const HEADS_PATH: &str = "sys/internal/audit-heads";

/// What is left to do when a request has a response: wait for the audit devices, update the metrics.
///
/// The response may be sent after [`RequestCompletion::finish`].
#[must_use]
pub(crate) struct RequestCompletion<'a> {
    pub(in crate::core) core: &'a Core,
    /// The audit entries that an audit device must have written first.
    pub(in crate::core) audit: PendingEntry,
    /// When this node began to handle the request.
    pub(in crate::core) started: Instant,
    pub(in crate::core) operation: Operation,
    /// The path of the route.
    pub(in crate::core) route: &'static str,
    /// The path of the request.
    pub(in crate::core) path: RequestPath,
    /// Whether the response is not an error.
    pub(in crate::core) ok: bool,
}

impl RequestCompletion<'_> {
    /// Waits until an audit device has recorded the request, and counts the request in the metrics.
    ///
    /// # Errors
    /// The response to send instead if no audit device could record the request.
    pub async fn finish(self) -> Result<(), ApiError> {
        let recorded = self.audit.wait_written().await;
        let ok = self.ok && recorded.is_ok();
        let elapsed = self.started.elapsed();
        let mounts = self.core.mounts.cached().flatten();
        let mount = mounts.as_ref().and_then(|table| table.route(self.path.as_str()));
        self.core.request_metrics.count(self.operation, mount, ok, elapsed);
        // Paths can contain secret names, so the log has the route's path instead.
        tracing::debug!(
            operation = self.operation.name(),
            route = self.route,
            ok,
            elapsed_us = elapsed.as_micros(),
            "request"
        );
        recorded
    }
}

impl UncheckedCall<'_> {
    /// Sends the entry about the request to the audit devices, unless an earlier run has sent it.
    ///
    /// `creates` is whether the request writes to a path that does not exist yet. `refused` is the
    /// error if the request is not permitted.
    pub(in crate::core) fn audit_request(
        &self,
        caller: &Caller,
        creates: bool,
        refused: Option<&ApiError>,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        let Self { core, request, context, unsealed, .. } = *self;
        if request.internal {
            return Ok(());
        }
        let Some(table) = core.audit_table.get(&unsealed.barrier, txn)? else { return Ok(()) };
        if table.devices.is_empty() {
            return Ok(());
        }
        let token = match caller {
            Caller::Holder(record) => Some(Arc::clone(record)),
            Caller::Anonymous => None,
        };
        let mounts = core.mounts.table(&unsealed.barrier, txn)?;
        let allowed = refused.is_none();
        let acl = token.as_ref().map(|record| core.policies.acl(record, unsealed, txn)).transpose()?;
        let granting_policies = match acl.as_ref().filter(|_| allowed) {
            Some(acl) => acl.granting_policies(&request.path, request.operation, creates),
            None => Vec::new(),
        };
        let identity_policies = acl.map(|acl| acl.identity_policies.clone()).unwrap_or_default();
        let log_index = txn.start_index();
        let audited = AuditContext {
            token,
            creates,
            allowed,
            granting_policies,
            identity_policies,
            mounts,
            is_secret_field: crate::core::registry::is_secret_field,
            table,
            log_index,
        };
        core.audit.record_request(audited, request, &context.audit, refused);
        Ok(())
    }
}

impl Core {
    /// Whether at least one audit device is enabled.
    pub(in crate::core) fn is_audited(
        &self,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<bool, ApiError> {
        let table = self.audit_table.get(&unsealed.barrier, txn)?;
        Ok(table.is_some_and(|table| !table.devices.is_empty()))
    }

    /// Adds to `request` those HTTP `headers` that audit devices are configured to record.
    ///
    /// Of several headers with the same name, only the first counts.
    pub(crate) fn copy_audited_headers(&self, request: &mut Request, headers: &http::HeaderMap) {
        // If the table cannot be read, the request fails later with the reason.
        let table = self.cached_record(&self.audit_table).ok().flatten();
        let Some(table) = table.filter(|table| !table.devices.is_empty()) else { return };
        // One-time codes are never recorded.
        for (name, _) in table.recorded_headers().filter(|(name, _)| *name != "x-vault-mfa") {
            if let Some(value) = headers.get(name).filter(|_| request.header(name).is_none()) {
                request
                    .headers
                    .push((name.to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned()));
            }
        }
    }

    /// Sends the audit entry about a response to the audit devices.
    ///
    /// Does nothing if they have no entry about the request.
    pub(in crate::core) fn audit_response(
        &self,
        request: &Request,
        context: &RequestContext,
        result: &HandlerResult,
    ) {
        // The entry must be written in any case. Without the record, it lacks the token's name.
        let find_token = |token: &SecretString| {
            let (unsealed, replica) = self.open().ok()?;
            let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
            find_by_token(token, &unsealed, &mut txn).ok().flatten()
        };
        self.audit.record_response(request, &context.audit, result, find_token);
    }

    /// Stores the newest MAC of each audit device's hash chain in the vault, for `audit verify`.
    ///
    /// Each node does this for its own audit devices, every few seconds.
    ///
    /// # Errors
    /// If no leader is found. The next call tries again.
    pub async fn save_audit_heads(self: &Arc<Self>) -> Result<(), ApiError> {
        let heads = self.audit.unsaved_heads();
        if heads.is_empty() {
            return Ok(());
        }
        let shown: Vec<Value> = heads
            .iter()
            .map(|(device, head)| {
                json!({
                    "at_ms": head.at_ms,
                    "boot": hex::encode(head.boot),
                    "device": device,
                    "mac": hex::encode(head.mac),
                    "seq": head.seq,
                })
            })
            .collect();
        let path = RequestPath::from_decoded(HEADS_PATH.to_owned());
        let path = path.map_err(|error| ApiError::invalid(error.to_string()))?;
        let mut request = Request::new(Operation::Update, path);
        request.internal = true;
        request.data = json::object([("heads", shown.into()), ("node", self.audit.node().into())]);
        let route = routes::find(&request.path, request.operation);
        self.run_on_leader(request, &Arc::default(), &route).await?;
        self.audit.mark_saved(&heads);
        Ok(())
    }

    /// Waits up to 200 ms until the audit devices have written all entries.
    ///
    /// Called before the node stops.
    pub async fn flush_audit(&self) {
        self.audit.flush().await;
    }

    /// Makes the audit devices open their files again before the next entry, for log rotation.
    pub fn reopen_audit_files(&self) {
        self.audit.reopen();
    }
}
