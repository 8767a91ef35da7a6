//! What a node keeps about a request while it handles it.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use keystead_limits::FairPermit;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::{audit::RequestAudit, backup::Inspection, secret::SecretString};

/// Maximum number of snapshots that are received or restored at a time.
pub(in crate::core) const MAX_UPLOADS: usize = 2;

/// Data about a request that stays on this node, such as the state of its audit entries.
///
/// A forwarded request gets a new context on the leader.
#[derive(Default)]
pub struct RequestContext {
    /// The state of the request's audit entries.
    pub audit: RequestAudit,
    /// The request's body, if it is a snapshot.
    pub upload: Option<Upload>,
    /// For a request that restores a snapshot: whether to revoke all tokens of the restored vault.
    pub revoke_tokens: bool,
    /// For such a request: whether to disable external changes in the restored vault.
    pub practice: bool,
    /// For such a request: whether the response names pending deletions. Vault's clients expect 204.
    pub names_deletions: bool,
    /// The root key of the uploaded snapshot, in base64.
    pub snapshot_root: Option<SecretString>,
    /// Whether the listener serves metrics without a token (`unauthenticated_metrics_access`).
    pub unauthenticated_metrics: bool,
    /// Whether clients of this listener need the nonce to discard the unseal shares entered so far.
    pub no_unseal_reset: bool,
    /// Whether key holders need a token besides their shares on this listener.
    pub token_required: bool,
    /// Whether the request may change something. If so, its outcome after a timeout is unknown.
    pub may_write: MayWrite,
    /// `None` if the request must not be answered without a quorum.
    pub data_age: Option<DataAge>,
    /// The listener's permit for the memory of the request. The work holds it after a client has left.
    pub memory: Option<Arc<FairPermit>>,
}

/// The age of the state from which a request was answered without a quorum. Copies share the value.
#[derive(Clone, Default)]
pub struct DataAge(Arc<Mutex<Option<Duration>>>);

impl DataAge {
    /// Records that the request has read a state of this age.
    pub fn set(&self, age: Duration) {
        *self.0.lock() = Some(age);
    }

    /// Returns the age; `None` if all reads of the request were linearizable.
    pub fn get(&self) -> Option<Duration> {
        *self.0.lock()
    }
}

/// Whether a request may change something. Copies share the value.
///
/// Until its route is known, the HTTP method decides. It also becomes true when a read tries to write.
#[derive(Clone, Default)]
pub struct MayWrite(Arc<AtomicBool>);

impl MayWrite {
    /// Changes the value of all copies.
    pub fn set(&self, may_write: bool) {
        self.0.store(may_write, Ordering::Relaxed);
    }

    /// Whether the request may change something, as far as is known now.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The file with an uploaded snapshot. Dropping the value deletes the file.
pub struct Upload {
    path: PathBuf,
    /// The result of the checks that were made while the snapshot came in.
    inspection: Mutex<Option<Box<Inspection>>>,
    /// Limits the number of uploads at a time.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Upload {
    /// Refers to the uploaded snapshot at `path`, which may not exist yet.
    #[must_use]
    pub fn at(path: PathBuf) -> Self {
        Self { path, inspection: Mutex::default(), _permit: None }
    }

    /// Refers to the uploaded snapshot at `path`, and holds an upload permit until it is dropped.
    #[must_use]
    pub fn with_permit(path: PathBuf, permit: OwnedSemaphorePermit) -> Self {
        Self { path, inspection: Mutex::default(), _permit: Some(permit) }
    }

    /// Stores the result of the checks that were made while the snapshot was received.
    pub fn set_inspection(&self, inspection: Inspection) {
        *self.inspection.lock() = Some(Box::new(inspection));
    }

    /// Removes and returns the result of the checks of the snapshot.
    #[must_use]
    pub fn take_inspection(&self) -> Option<Box<Inspection>> {
        self.inspection.lock().take()
    }

    /// Returns the path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(
                %error,
                path = %self.path.display(),
                "an uploaded snapshot cannot be deleted; the next start deletes it"
            );
        }
    }
}
