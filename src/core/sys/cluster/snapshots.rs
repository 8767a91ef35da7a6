//! `sys/storage/raft/snapshot` and `sys/storage/raft/snapshot-force`: save and restore the vault.

use std::{path::PathBuf, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{
    core::{
        Core,
        node::RestoreRequest,
        pipeline::{
            Access, NodeCall, RequestContext, Route, Upload, UseLimit, effect, on_node, route, routes,
        },
        registry,
        sys::deletions,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        Request, ResponseBody,
        fields::NoFields,
    },
    secret::{RootKey, SecretString},
    state::{Transaction, external_changes},
};

// As in Vault, a policy that names the path is enough, without `sudo`: the tokens of backup jobs
// have nothing more.
/// The endpoints that save and restore a snapshot.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        // Every node has the whole state.
        route("sys/storage/raft/snapshot", &[Read], Access::Token, on_node(save)),
        route("sys/storage/raft/snapshot", &[Update], Access::Token, effect(restore)),
        route("sys/storage/raft/snapshot-force", &[Update], Access::Token, effect(restore)),
    ]
}

async fn save(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    call.core.node.save_snapshot().await.map(ResponseBody::Download)
}

async fn restore(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    call.core.restore_snapshot(call.request, call.context).await
}

/// Whether the body of a request is a snapshot to restore.
pub fn is_upload(request: &Request) -> bool {
    request.operation == Update
        && matches!(request.path.as_str(), "sys/storage/raft/snapshot" | "sys/storage/raft/snapshot-force")
}

impl Core {
    /// Checks that a client may restore a snapshot, before its body is received.
    ///
    /// Returns the file for the body, and the free disk space in bytes.
    pub(crate) async fn authorize_upload(
        &self,
        request: &Request,
        context: &RequestContext,
    ) -> Result<(Upload, u64), ApiError> {
        // A node without a vault accepts a snapshot from every client.
        if !self.node.allows_public_restore() {
            let route = routes::find(&request.path, request.operation);
            if self.node.unsealed().is_none() {
                return Err(ApiError::Sealed);
            }
            let authorized = self.authorize(request, context, &route, UseLimit::CountedSeparately).await;
            context.audit.wait_written().await?;
            authorized?;
            if context.practice {
                if !request.path.as_str().ends_with("-force") && !self.are_external_changes_disabled() {
                    return Err(ApiError::invalid(
                        "nothing was restored: this vault is in use, and -practice would replace its data. Send the \
                         snapshot to an empty node, or add -force if this is a spare vault",
                    ));
                }
                // An older leader would ignore the parameter.
                external_changes::check_feature_level(self.open()?.1.feature_level())?;
            }
        }
        let permit = Arc::clone(&self.uploads).try_acquire_owned();
        let permit =
            permit.map_err(|_| ApiError::Busy("other snapshots are being received; try again".to_owned()))?;
        let (dir, room) = self.upload_directory()?;
        let path = dir.join(format!("spool-upload-{:016x}", keystead_raft::random_raft_id()));
        Ok((Upload::with_permit(path, permit), room))
    }

    /// Returns the directory for uploaded snapshots, and its free space in bytes.
    pub(crate) fn upload_directory(&self) -> Result<(PathBuf, u64), ApiError> {
        self.node.upload_directory()
    }

    /// Restores the uploaded snapshot of a request.
    pub(in crate::core) async fn restore_snapshot(
        &self,
        request: &Request,
        context: &RequestContext,
    ) -> HandlerResult {
        let upload = context.upload.as_ref();
        let upload =
            upload.ok_or_else(|| ApiError::invalid("the snapshot is expected in the request's body"))?;
        let restore = RestoreRequest {
            archive: upload.path().to_owned(),
            inspection: upload.take_inspection(),
            force: request.path.as_str().ends_with("-force"),
            revoke_tokens: context.revoke_tokens,
            practice: context.practice,
            root: context.snapshot_root.as_ref().map(parse_root_key).transpose()?,
        };
        self.node.restore_snapshot(restore).await?;
        self.clear_caches();
        let warnings = self.log_pending_deletions();
        Ok(ResponseBody::NoContent.with_warnings(if context.names_deletions { warnings } else { Vec::new() }))
    }

    /// Logs the deletions and the engines' warnings after a restore or a recovery. Returns the texts.
    pub(crate) fn log_pending_deletions(&self) -> Vec<String> {
        // A node that waits for the unseal keys of its snapshot has not restored it yet.
        let Ok((unsealed, replica)) = self.open() else { return Vec::new() };
        let mut warnings = match deletions::all(&mut Transaction::begin(&unsealed.barrier, &*replica)) {
            Ok(found) => deletions::warnings(&found),
            Err(error) => vec![format!("Read sys/pending-deletions, which has failed now: {error}")],
        };
        for warning in &warnings {
            tracing::warn!(warning, "the restored data have a pending deletion");
        }
        // Engines may have work after a restore.
        crate::state::tasks::wake();
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let table = self.mounts.table(&unsealed.barrier, &mut txn);
        for warning in table.iter().flat_map(|table| registry::restore_warnings(table, &txn)) {
            tracing::warn!(warning, "a restored mount needs attention");
            warnings.push(warning);
        }
        if self.are_external_changes_disabled() {
            tracing::warn!("{}", external_changes::WARNING);
            warnings.push(external_changes::WARNING.to_owned());
        }
        warnings
    }
}

/// Parses a root key in base64, as the command line sends that of a snapshot.
fn parse_root_key(text: &SecretString) -> Result<RootKey, ApiError> {
    let malformed = || ApiError::invalid("the root key of the snapshot cannot be read");
    // One byte more than a key has shows keys that are too long. A larger buffer would leave copies
    // behind.
    let mut bytes = zeroize::Zeroizing::new([0; 33]);
    let length = STANDARD.decode_slice(text.expose(), &mut bytes[..]).map_err(|_| malformed())?;
    let key = bytes[..length].try_into().map_err(|_| malformed())?;
    Ok(RootKey::from_bytes(key))
}
