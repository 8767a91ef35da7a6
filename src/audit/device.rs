//! An audit device: a thread that adds entries to the device's chain and writes them to its [`Sink`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use metrics::{Gauge, Histogram};
use parking_lot::Mutex;

use super::{
    AllowedDevices,
    chain::{Chain, ChainHead},
    entry::{EntryFormatter, Salt},
    queue::{Ack, BATCH, Entry, Queue, Rejected},
    settings::DeviceConfig,
    sink::{Sink, sends_datagrams},
};
use crate::secret::random_array;

/// A request writes to the device itself only if the last write ended at most this long ago.
const DIRECT_WRITE_WINDOW: Duration = Duration::from_secs(1);
/// Maximum duration of that last write.
const QUICK_WRITE: Duration = Duration::from_millis(2);
/// Maximum number of batches that one request writes.
const MAX_DIRECT_BATCHES: usize = 4;
/// Time between attempts to open a device.
const REOPEN_INTERVAL: Duration = Duration::from_millis(200);
/// Room for what the chain adds to an entry.
const LINK_BYTES: usize = 256;

/// What the writer of a device reports to it, and the request to open the file again.
#[derive(Default)]
pub(super) struct WriterStatus {
    /// The id of the device, in hexadecimal digits.
    device: String,
    reopen: AtomicBool,
    /// The reason why the last write failed.
    error: Mutex<Option<String>>,
    head: Mutex<Option<ChainHead>>,
    /// The newest head that the vault stores.
    saved_head: Mutex<Option<ChainHead>>,
}

impl WriterStatus {
    /// Returns the device id and the chain head, unless the vault already stores this head.
    pub fn unsaved_head(&self) -> Option<(String, ChainHead)> {
        let head = self.head.lock().clone()?;
        let saved = self.saved_head.lock().as_ref() == Some(&head);
        (!saved).then(|| (self.device.clone(), head))
    }

    /// Records that the vault stores this chain head, if it belongs to this writer.
    pub fn mark_saved(&self, saved: &ChainHead) {
        if self.head.lock().as_ref().is_some_and(|head| head.boot == saved.boot) {
            *self.saved_head.lock() = Some(saved.clone());
        }
    }
}

/// An open audit device with a thread that writes its entries.
pub(super) struct Device {
    config: DeviceConfig,
    salt: Salt,
    queue: Arc<Queue>,
    status: Arc<WriterStatus>,
    writer: Arc<Mutex<Writer>>,
}

impl Device {
    /// Starts the thread of an audit device.
    ///
    /// The thread opens the file or socket when the first entry arrives, and tries again with later
    /// entries if that fails.
    pub fn open(config: DeviceConfig, node: String, allowed: &AllowedDevices) -> Arc<Self> {
        let queue = Arc::new(Queue::default());
        let status = Arc::new(WriterStatus { device: hex::encode(config.id), ..WriterStatus::default() });
        let writer = Writer::new(config.clone(), node, allowed, Arc::clone(&status));
        let writer = Arc::new(Mutex::new(writer));
        let (own_writer, guard) = (Arc::clone(&writer), CloseOnDrop(Arc::clone(&queue)));
        let started = std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || write_until_closed(&own_writer, &guard.0));
        if let Err(error) = started {
            *status.error.lock() = Some(error.to_string());
        }
        let salt = Salt::new(&config.salt);
        Arc::new(Self { config, salt, queue, status, writer })
    }

    /// Returns the formatter for this device's entries.
    pub fn formatter(&self) -> EntryFormatter<'_> {
        let prefix = self.config.option("prefix").unwrap_or_default();
        EntryFormatter { config: &self.config, salt: &self.salt, prefix }
    }

    /// Returns the configuration of the device.
    pub fn config(&self) -> &DeviceConfig {
        &self.config
    }

    /// Makes the device open its file or socket again before the next entry, for log rotation.
    pub fn reopen(&self) {
        self.status.reopen.store(true, Ordering::Release);
    }

    /// Returns a message for the operator if the device cannot write entries.
    pub fn failing(&self) -> Option<String> {
        let error = self.status.error.lock().clone()?;
        Some(format!("audit device {} does not record: {error}", self.config.path))
    }

    /// Returns the status of the device's writer, which has the head of its chain.
    pub fn status(&self) -> Arc<WriterStatus> {
        Arc::clone(&self.status)
    }

    /// Queues an entry for the device. If the queue is full, the device loses the entry.
    ///
    /// `log_index` is the Raft log entry whose state the request saw or made.
    pub fn submit(&self, text: String, log_index: u64, ack: Option<Arc<Ack>>) {
        let why = match self.queue.push(Entry { text, log_index, ack }) {
            Ok(()) => return,
            Err(Rejected::Full) => "its queue is full, because the device is stuck or too slow",
            Err(Rejected::Closed) => "its thread has ended",
        };
        metrics::counter!("keystead_audit_lost_total", "device" => self.config.path.clone()).increment(1);
        let mut error = self.status.error.lock();
        if error.is_none() {
            tracing::error!(device = self.config.path, why, "audit device does not record");
            *error = Some(why.to_owned());
        }
    }

    /// Makes the thread write all queued entries now.
    pub fn flush(&self) {
        self.queue.flush();
    }

    /// Whether no audit entries are queued or being written.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.writer.try_lock().is_some()
    }

    /// Writes the queued entries in the calling task. Returns false if the device may be slow.
    ///
    /// It is fast if it is a file whose last write was quick. After false, the caller must call
    /// [`Device::flush`].
    ///
    /// Waking the thread and being woken by it for every request would cost a third of the
    /// throughput.
    pub fn try_write(&self) -> bool {
        let Some(mut writer) = self.writer.try_lock() else { return false };
        if !writer.is_quick() {
            return false;
        }
        let guard = self.queue.write_directly();
        for _ in 0..MAX_DIRECT_BATCHES {
            writer.write_queued(&self.queue);
            if !guard.must_write_again() || !writer.is_quick() {
                break;
            }
        }
        true
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Closes and empties the queue when the thread ends or panics, so that no request waits for it.
struct CloseOnDrop(Arc<Queue>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
        drop(self.0.take());
    }
}

/// The main function of a device's thread.
fn write_until_closed(writer: &Mutex<Writer>, queue: &Queue) {
    while queue.wait() {
        writer.lock().write_queued(queue);
    }
}

/// Writes entries as lines to the file or socket of a device.
struct Writer {
    batch_ms: Histogram,
    healthy: Gauge,
    config: DeviceConfig,
    allowed: AllowedDevices,
    chain: Chain,
    sink: Option<Sink>,
    /// Time of the last failure to open the device.
    failed_at: Option<Instant>,
    /// End of the last write, if it was quick.
    quick_at: Option<Instant>,
    status: Arc<WriterStatus>,
}

impl Drop for Writer {
    /// A disabled device must not cause an alert.
    fn drop(&mut self) {
        self.healthy.set(1.0);
    }
}

impl Writer {
    fn new(config: DeviceConfig, node: String, allowed: &AllowedDevices, status: Arc<WriterStatus>) -> Self {
        Self {
            chain: Chain::new(config.chain_key, node, random_array()),
            batch_ms: metrics::histogram!("vault_audit_log_request"),
            healthy: metrics::gauge!("keystead_audit_healthy", "device" => config.path.clone()),
            sink: None,
            failed_at: None,
            quick_at: None,
            config,
            allowed: allowed.clone(),
            status,
        }
    }

    /// Whether the device is an open file whose last write was quick and recent.
    fn is_quick(&self) -> bool {
        matches!(self.sink, Some(Sink::File { .. } | Sink::Discard))
            && !self.status.reopen.load(Ordering::Acquire)
            && self.quick_at.is_some_and(|at| at.elapsed() < DIRECT_WRITE_WINDOW)
    }

    /// Writes the queued entries and acknowledges them.
    fn write_queued(&mut self, queue: &Queue) {
        let mut entries = queue.take();
        if entries.is_empty() {
            return;
        }
        let started = Instant::now();
        // A datagram can be refused for its length, and must not affect the entries beside it.
        let batch = if sends_datagrams(&self.config) { 1 } else { BATCH };
        for entries in entries.chunks_mut(batch) {
            let result = self.write(entries);
            let written = result.is_ok();
            self.report(result);
            entries.iter_mut().for_each(|entry| entry.resolve(written));
        }
        let elapsed = started.elapsed();
        self.quick_at = (elapsed < QUICK_WRITE).then(|| started + elapsed);
        self.batch_ms.record(elapsed.as_secs_f64() * 1_000.0);
    }

    fn report(&self, result: Result<(), String>) {
        let mut error = self.status.error.lock();
        self.healthy.set(f64::from(result.is_ok()));
        match result {
            Ok(()) => {
                if error.take().is_some() {
                    tracing::info!(device = self.config.path, "audit device records again");
                }
                *self.status.head.lock() = Some(self.chain.head().clone());
            }
            Err(why) => {
                if error.as_ref() != Some(&why) {
                    tracing::error!(device = self.config.path, why, "audit device does not record");
                }
                *error = Some(why);
            }
        }
    }

    /// Writes all entries or none.
    fn write(&mut self, entries: &[Entry]) -> Result<(), String> {
        if self.status.reopen.swap(false, Ordering::AcqRel) {
            self.sink = None;
        }
        let opens = self.sink.is_none();
        if opens {
            if self.failed_at.is_some_and(|at| at.elapsed() < REOPEN_INTERVAL) {
                return Err("it could not be opened a moment ago".to_owned());
            }
            let opened = Sink::open(&self.config, &self.allowed);
            match opened.and_then(|mut sink| sink.end_partial_line(&self.config).map(|()| sink)) {
                Ok(sink) => self.sink = Some(sink),
                Err(why) => {
                    self.failed_at = Some(Instant::now());
                    return Err(why);
                }
            }
            self.failed_at = None;
        }
        let mut head = self.chain.head().clone();
        let mut lines =
            String::with_capacity(entries.iter().map(|entry| entry.text.len() + LINK_BYTES).sum());
        for (n, entry) in entries.iter().enumerate() {
            self.chain.append_line(&mut lines, &entry.text, entry.log_index, opens && n == 0, &mut head);
        }
        match self.sink.as_mut().map_or(Ok(()), |sink| sink.write(&lines)) {
            Ok(()) => {
                self.chain.advance(head);
                Ok(())
            }
            Err(error) => {
                // The next entry opens the device again.
                self.sink = None;
                Err(error.to_string())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::UdpSocket};

    use super::{
        super::{
            DeviceKind,
            chain::{StoredDevice, Verifier},
        },
        *,
    };

    fn config<const N: usize>(kind: DeviceKind, options: [(&str, &str); N]) -> DeviceConfig {
        DeviceConfig {
            path: "x/".to_owned(),
            id: [1; 16],
            kind,
            description: String::new(),
            options: BTreeMap::from(options.map(|(name, value)| (name.to_owned(), value.to_owned()))),
            local: false,
            salt: [2; 32],
            chain_key: [3; 32],
            log_raw: false,
            clear_accessors: false,
            elide_lists: false,
        }
    }

    /// Writes these entries as a new process would. Returns whether each was written, and the head
    /// of the chain.
    fn written(
        config: DeviceConfig,
        allowed: &AllowedDevices,
        texts: &[&str],
    ) -> (Vec<Option<bool>>, ChainHead) {
        let (queue, status) = (Arc::new(Queue::default()), Arc::new(WriterStatus::default()));
        let acks: Vec<_> = texts
            .iter()
            .map(|text| {
                let ack = Ack::new(1);
                let text = format!("{{\"time\":\"{text}\",\"auth\":{{}}");
                assert!(queue.push(Entry { text, log_index: 1, ack: Some(Arc::clone(&ack)) }).is_ok());
                ack
            })
            .collect();
        queue.close();
        let writer = Writer::new(config, "n1".to_owned(), allowed, Arc::clone(&status));
        write_until_closed(&Mutex::new(writer), &queue);
        let head = status.head.lock().clone().unwrap();
        (acks.iter().map(|ack| ack.state()).collect(), head)
    }

    #[test]
    fn an_entry_too_long_for_a_datagram_affects_no_other() {
        let listener = UdpSocket::bind("127.0.0.1:0").unwrap();
        listener.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let config = config(DeviceKind::Socket, [("address", &address), ("socket_type", "udp")]);
        let (written, head) = written(config, &AllowedDevices::default(), &["a", &"b".repeat(70_000), "c"]);
        assert_eq!(written, [Some(true), Some(false), Some(true)]);

        assert_eq!(head.seq, 2);
        let mut verifier =
            Verifier::new(vec![StoredDevice { key: [3; 32], file: String::new(), heads: vec![head] }], false);
        let mut buffer = vec![0; 64 << 10];
        for _ in 0..2 {
            let length = listener.recv(&mut buffer).unwrap();
            assert!(verifier.check_line(std::str::from_utf8(&buffer[..length]).unwrap().trim_end()));
        }
        let verdict = verifier.finish();
        assert_eq!((verdict.fault, verdict.entries), (None, 2));
    }

    #[test]
    fn a_partial_entry_of_a_killed_process_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let allowed = AllowedDevices { directory: Some(dir.path().to_owned()), ..AllowedDevices::default() };
        let path = dir.path().join("a.log");
        let config = || config(DeviceKind::File, [("file_path", "a.log"), ("prefix", "@cee: ")]);
        // The formatter adds the prefix. These texts have none.
        let first = written(config(), &allowed, &["a"]).1;
        let whole = std::fs::read_to_string(&path).unwrap().replacen('{', "@cee: {", 1);
        for partial in [
            "",
            "@",
            "@cee: {\"time\":",
            &whole[..whole.len() - 1],
            &format!("@cee: {{\"time\":\"{}", "x".repeat(200_000)),
        ] {
            std::fs::write(&path, format!("{whole}{partial}")).unwrap();
            written(config(), &allowed, &["b"]);
            let text = std::fs::read_to_string(&path).unwrap();
            let lines: Vec<_> = text.lines().collect();
            assert_eq!((lines.len(), lines[0]), (2, whole.trim_end()), "{}", partial.len());
        }
        assert_eq!(first.seq, 1);
        // The same in a file without a complete line.
        std::fs::write(&path, "@cee: {\"time\":\"20").unwrap();
        written(config(), &allowed, &["c"]);
        assert_eq!(std::fs::read_to_string(&path).unwrap().lines().count(), 1);
    }
}
