//! Audit devices record who asked what of the vault, and what the vault answered.
//!
//! The node that runs a request writes two entries: one before anything is done, one with the
//! response. Both contain the request id. The [`Broker`] hands them to every enabled device. It
//! guarantees:
//!
//! - A request is executed only after at least one device has written its first entry.
//! - Each device has a thread and a bounded queue. A slow or stuck device delays no request while
//!   another one works.
//! - Values that a client sent or received appear as keyed hashes (`hmac-sha256:..`). An operator
//!   can search for a known value, and nobody can read an unknown one.
//! - The entries of a device form a MAC chain, so changes to a file are detected. See [`chain`].

pub mod chain;
mod device;
mod entry;
mod file;
mod queue;
pub(crate) mod settings;
mod sink;

#[cfg(test)]
mod entry_tests;
#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

pub use settings::{AUDIT_PATH, AuditTable};

pub use crate::config::AuditDeviceKind as DeviceKind;

use crate::{
    logical::{ApiError, HandlerResult, Request, ResponseBody},
    secret::SecretString,
    state::{MountEntry, MountTable},
    token::TokenRecord,
};
use device::{Device, WriterStatus};
use entry::SharedText;
use queue::Ack;

/// How long a request waits until a device has written its entry.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of chain heads that one request stores, because a transaction has a limited
/// number of writes.
const MAX_HEADS_PER_SAVE: usize = 128;
/// How long [`Broker::flush`] waits.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// The audit devices that the configuration of this node permits.
#[derive(Debug, Clone)]
pub struct AllowedDevices {
    /// Directory for relative file paths. Without it, no audit file is permitted.
    pub directory: Option<PathBuf>,
    /// The data directory. If it is set, audit files may have any path outside of it.
    ///
    /// Otherwise they must be below `directory`.
    pub forbidden_directory: Option<PathBuf>,
    /// The kinds of devices that can be enabled.
    pub kinds: Vec<DeviceKind>,
    /// The socket of the local syslog daemon.
    pub syslog: PathBuf,
    /// Whether all devices discard their entries. The copy of a vault in a drill must not write to
    /// the devices of the real one.
    pub discard: bool,
}

impl Default for AllowedDevices {
    fn default() -> Self {
        let kinds = DeviceKind::DEFAULT.to_vec();
        Self {
            directory: None,
            forbidden_directory: None,
            kinds,
            syslog: PathBuf::from("/dev/log"),
            discard: false,
        }
    }
}

/// What the audit entries of a request contain besides the request itself.
pub struct AuditContext {
    /// The record of the client's token, if the token is valid.
    pub token: Option<Arc<TokenRecord>>,
    /// Whether the request writes to a path that does not exist yet.
    pub creates: bool,
    /// Whether the request is permitted.
    pub allowed: bool,
    /// The policies that grant the capability that the request needs.
    pub granting_policies: Vec<String>,
    /// The policies that the token has through its entity.
    pub identity_policies: Vec<String>,
    /// The mount table that the request sees.
    pub mounts: Arc<MountTable>,
    /// Whether the engine at a path has declared the field with this name as secret.
    pub is_secret_field: fn(&MountTable, &str, &str) -> bool,
    /// The enabled devices and the recorded headers.
    pub table: Arc<AuditTable>,
    /// Index of the newest log entry that the request sees.
    pub log_index: u64,
}

impl AuditContext {
    fn mount(&self, request: &Request) -> Option<&MountEntry> {
        self.mounts.route(request.path.as_str()).map(|(mount, _)| mount)
    }
}

/// The audit state of one request. Its retries share it, so that the request is recorded once.
#[derive(Default)]
pub struct RequestAudit(Mutex<RequestAuditState>);

#[derive(Default)]
struct RequestAuditState {
    recorded: Option<Arc<AuditedRequest>>,
    /// Index of the log entry with the request's changes.
    index: Option<u64>,
    pending: Option<(Arc<Ack>, FlushOnDrop)>,
}

/// A request whose first entry is in the queues of the devices.
struct AuditedRequest {
    context: AuditContext,
    devices: Arc<[Arc<Device>]>,
    /// For each device, the text that both entries of the request contain.
    shared_text: Vec<SharedText>,
}

/// Makes the devices write a request's first entry when it is dropped.
///
/// So an abandoned request is recorded, too.
struct FlushOnDrop(Option<Arc<AuditedRequest>>);

impl FlushOnDrop {
    fn devices(&self) -> &[Arc<Device>] {
        self.0.as_ref().map_or(&[], |request| &request.devices)
    }
}

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        self.devices().iter().for_each(|device| device.flush());
    }
}

/// The open audit devices of this node. They follow the replicated [`AuditTable`].
pub struct Broker {
    node: String,
    allowed: AllowedDevices,
    state: Mutex<BrokerState>,
    /// The writers of the open devices, and of closed ones until the vault stores their last heads.
    writers: Mutex<Vec<Arc<WriterStatus>>>,
}

#[derive(Default)]
struct BrokerState {
    /// The table for which `devices` were opened.
    table: Option<Arc<AuditTable>>,
    devices: Arc<[Arc<Device>]>,
}

impl Broker {
    /// Creates a broker without open devices. The first request opens them.
    pub fn new(node: String, allowed: AllowedDevices) -> Self {
        Self { node, allowed, state: Mutex::default(), writers: Mutex::default() }
    }

    /// Returns which audit devices the configuration of this node permits.
    pub fn allowed(&self) -> &AllowedDevices {
        &self.allowed
    }

    /// Returns the devices of `table`, and opens those that are new or have changed.
    fn devices(&self, table: &Arc<AuditTable>) -> Arc<[Arc<Device>]> {
        let mut state = self.state.lock();
        if state.table.as_ref().is_some_and(|known| Arc::ptr_eq(known, table)) {
            return state.devices.clone();
        }
        let mut open: HashMap<[u8; 16], Arc<Device>> =
            state.devices.iter().map(|device| (device.config().id, Arc::clone(device))).collect();
        state.devices = table
            .devices
            .iter()
            .map(|config| {
                let kept = open.remove(&config.id).filter(|device| device.config() == config);
                kept.unwrap_or_else(|| {
                    let device = Device::open(config.clone(), self.node.clone(), &self.allowed);
                    self.writers.lock().push(device.status());
                    device
                })
            })
            .collect();
        state.table = Some(Arc::clone(table));
        state.devices.clone()
    }

    /// Closes all audit devices after their queued entries are written, when the node is sealed.
    pub fn close(&self) {
        *self.state.lock() = BrokerState::default();
    }

    /// Makes all audit devices open their files again before the next entry, for log rotation.
    pub fn reopen(&self) {
        for device in self.state.lock().devices.iter() {
            device.reopen();
        }
    }

    /// Returns a message for each audit device that cannot write entries.
    pub fn failing_devices(&self) -> Vec<String> {
        self.state.lock().devices.iter().filter_map(|device| device.failing()).collect()
    }

    /// Writes all queued entries. Waits for that at most 200 ms.
    pub async fn flush(&self) {
        let devices = Arc::clone(&self.state.lock().devices);
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        while !devices.iter().all(|device| device.is_idle()) && Instant::now() < deadline {
            devices.iter().for_each(|device| device.flush());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns the chain heads that the vault does not store yet, with their device ids.
    pub fn unsaved_heads(&self) -> Vec<(String, chain::ChainHead)> {
        let mut writers = self.writers.lock();
        // Without another reference, the device is closed and its thread has ended.
        writers.retain(|writer| Arc::strong_count(writer) > 1 || writer.unsaved_head().is_some());
        writers.iter().filter_map(|writer| writer.unsaved_head()).take(MAX_HEADS_PER_SAVE).collect()
    }

    /// Records that the vault stores these chain heads.
    pub fn mark_saved(&self, heads: &[(String, chain::ChainHead)]) {
        for writer in self.writers.lock().iter() {
            heads.iter().for_each(|(_, head)| writer.mark_saved(head));
        }
    }

    /// Returns the name of this node, as it appears in audit entries.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Queues the first audit entry of a request, before the request is executed.
    ///
    /// Does nothing if the request is a retry. `refused` is the reason if the request is not
    /// executed.
    pub fn record_request(
        &self,
        context: AuditContext,
        request: &Request,
        audit: &RequestAudit,
        refused: Option<&ApiError>,
    ) {
        if context.table.devices.is_empty() {
            return;
        }
        let mut state = audit.0.lock();
        if state.recorded.is_some() {
            return;
        }
        let devices = self.devices(&context.table);
        let ack = Ack::new(devices.len());
        let mut shared_text = Vec::with_capacity(devices.len());
        for device in devices.iter() {
            let formatter = device.formatter();
            let text = formatter.shared_text(&context, request);
            let entry = formatter.request_entry(&text, &context, refused);
            device.submit(entry, context.log_index, Some(Arc::clone(&ack)));
            shared_text.push(text);
        }
        let recorded = Arc::new(AuditedRequest { context, devices, shared_text });
        state.pending = Some((ack, FlushOnDrop(Some(Arc::clone(&recorded)))));
        state.recorded = Some(recorded);
    }

    /// Queues the second audit entry of a request, which contains the response.
    ///
    /// Does nothing for a request without a first entry. `find_token` returns the record of a token
    /// in the response.
    pub fn record_response(
        &self,
        request: &Request,
        audit: &RequestAudit,
        result: &HandlerResult,
        find_token: impl FnOnce(&SecretString) -> Option<Arc<TokenRecord>>,
    ) {
        let (recorded, index) = {
            let state = audit.0.lock();
            (state.recorded.clone(), state.index)
        };
        let Some(AuditedRequest { context, devices, shared_text }) = recorded.as_deref() else { return };
        let issued = result.as_ref().ok().and_then(ResponseBody::token);
        let issued = issued.and_then(|auth| find_token(&auth.client_token));
        // The request itself may have enabled or disabled a device.
        let current = Arc::clone(&self.state.lock().devices);
        for device in current.iter() {
            let formatter = device.formatter();
            let entry = match devices.iter().position(|known| Arc::ptr_eq(known, device)) {
                Some(at) => {
                    formatter.response_entry(&shared_text[at], context, request, result, issued.as_deref())
                }
                None => {
                    let text = formatter.shared_text(context, request);
                    formatter.response_entry(&text, context, request, result, issued.as_deref())
                }
            };
            device.submit(entry, index.unwrap_or(context.log_index), None);
        }
    }
}

impl RequestAudit {
    /// Sets the index of the Raft log entry that contains the request's changes.
    pub fn set_log_index(&self, index: u64) {
        self.0.lock().index = Some(index);
    }

    /// Takes the handle with which a caller waits for the request's first audit entry.
    pub fn take_pending(&self) -> PendingEntry {
        PendingEntry(self.0.lock().pending.take())
    }

    /// Waits until an audit device has written the first entry of the request.
    ///
    /// # Errors
    /// See [`PendingEntry::wait_written`].
    pub async fn wait_written(&self) -> Result<(), ApiError> {
        self.take_pending().wait_written().await
    }
}

/// Lets a caller wait until an audit device has written the first entry of a request.
#[derive(Default)]
pub struct PendingEntry(Option<(Arc<Ack>, FlushOnDrop)>);

impl PendingEntry {
    /// Waits until at least one audit device has written the entry.
    ///
    /// # Errors
    /// [`ApiError::Internal`] if no device could write it. The request must not be executed, and
    /// the response to a read must not be sent.
    pub async fn wait_written(self) -> Result<(), ApiError> {
        let Some((ack, mut flush)) = self.0 else { return Ok(()) };
        // Other requests that are ready add their entries first, and a single write serves all of
        // them.
        tokio::task::yield_now().await;
        // With several devices, this task must not block on the disk of one of them.
        if let [device] = flush.devices()
            && (ack.state() == Some(true) || device.try_write())
        {
            flush.0 = None;
        }
        drop(flush);
        let written = match ack.state() {
            Some(written) => written,
            None => tokio::time::timeout(RECORD_TIMEOUT, ack.wait()).await.unwrap_or(false),
        };
        if written {
            return Ok(());
        }
        metrics::counter!("vault_audit_log_request_failure").increment(1);
        Err(ApiError::Internal(
            "no enabled audit device could record the request, so it was not executed; see the audit devices in \
             sys/health and this node's log"
                .to_owned(),
        ))
    }
}
