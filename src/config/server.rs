//! The top level of the configuration.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::address::{self, ListenAddress};
use super::error::{ConfigError, ConfigWarning};
use super::listener::{self, ListenerConfig, TcpListenerConfig};
use super::seal::{self, SealStanza, key_hsm::KeyHsmConfig};
use super::section::{Entry, KeySupport, Keys, Section, printable};
use super::service_registration::{self, PodConfig};
use super::storage::{self, StorageBlock, StorageConfig};
use super::telemetry::{self, TelemetryConfig};
use super::user_lockout::{self, UserLockouts};

use KeySupport::{NotNeeded, NotYet, Supported, Unenforced};

/// The configuration of a server.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Configuration files and directories, as given with `-config`.
    pub paths: Vec<PathBuf>,
    /// Storage.
    pub storage: StorageConfig,
    /// Listeners of the API. If read from files, at least one uses TCP.
    pub listeners: Vec<ListenerConfig>,
    /// Seals by priority. An empty list means Shamir key shares.
    pub seals: Vec<SealStanza>,
    /// HSMs in which clients can create transit keys.
    pub key_hsms: Vec<KeyHsmConfig>,
    /// URL of this node's API for clients and other nodes, without a slash at the end.
    pub api_addr: Option<String>,
    /// URL of this node's cluster port for other nodes: `https://host:port`.
    pub cluster_addr: Option<String>,
    /// Name of the cluster. `operator init` generates one if it is not set.
    pub cluster_name: Option<String>,
    /// Whether to run without other nodes. Not allowed with raft storage.
    pub disable_clustering: bool,
    /// Whether secrets are not locked in memory with `mlock`, so that they can be swapped out.
    pub disable_mlock: bool,
    /// Minimum severity of logged messages.
    pub log_level: LogLevel,
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Log file, in addition to stderr.
    pub log_file: Option<PathBuf>,
    /// Rotation of the log file.
    pub log_rotation: LogRotation,
    /// Default TTL of tokens and leases in seconds.
    pub default_lease_ttl_s: u64,
    /// Maximum TTL of tokens and leases in seconds.
    pub max_lease_ttl_s: u64,
    /// The `user_lockout` blocks.
    pub user_lockouts: UserLockouts,
    /// Time limit for a request.
    pub default_max_request_duration: Duration,
    /// Whether the TCP listeners of the Vault API serve the web console at `/ui/`.
    pub ui: bool,
    /// How reads are made linearizable. Vault does not have this key.
    pub linearizable_reads: LinearizableReads,
    /// File for the process ID.
    pub pid_file: Option<PathBuf>,
    /// The `telemetry` block.
    pub telemetry: TelemetryConfig,
    /// The Kubernetes pod whose labels show the state of this node (`service_registration`).
    pub pod: Option<PodConfig>,
    /// Whether responses have a header with the host name.
    pub enable_response_header_hostname: bool,
    /// Whether responses have a header with the Raft node ID.
    pub enable_response_header_raft_node_id: bool,
    /// Only directory for audit files. `None` allows all directories except the data directory.
    pub audit_directory: Option<PathBuf>,
    /// Endpoints that can be used with key shares instead of a token.
    pub unauthenticated_access: UnauthenticatedAccess,
    /// Types of audit devices that can be enabled.
    pub audit_kinds: Vec<AuditDeviceKind>,
    /// Vault's switch for `sys/internal/inspect`. It has no effect.
    pub introspection_endpoint: bool,
    /// Vault's maximum number of cached records. It has no effect.
    pub cache_size: Option<u64>,
    /// Vault's switch for reading every record from storage. It has no effect.
    pub disable_cache: bool,
    /// Vault's settings for external plugins. They have no effect.
    pub plugins: PluginConfig,
    /// Warnings about keys without effect, which are logged at the start.
    pub warnings: Vec<ConfigWarning>,
}

/// Endpoints that can be used with key shares instead of a token (`enable_unauthenticated_access`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnauthenticatedAccess {
    /// Whether `sys/generate-root/*` needs no token.
    pub generate_root: bool,
    /// Whether `sys/rekey/*` and `sys/rekey-recovery-key/*` need no token.
    pub rekey: bool,
}

/// Type of an audit device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum AuditDeviceKind {
    /// A file, or standard output.
    File,
    /// The machine's syslog.
    Syslog,
    /// A stream or datagram socket.
    Socket,
}

impl AuditDeviceKind {
    /// The audit devices that can be enabled if the configuration does not list any.
    pub const DEFAULT: [Self; 2] = [Self::File, Self::Syslog];

    /// Parses the type of an audit device: `file`, `syslog` or `socket`.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "file" => Self::File,
            "syslog" => Self::Syslog,
            "socket" => Self::Socket,
            _ => return None,
        })
    }

    /// Returns the type as in the API, such as `file`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Syslog => "syslog",
            Self::Socket => "socket",
        }
    }
}

/// Minimum severity of logged messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Everything.
    Trace,
    /// Information for developers.
    Debug,
    /// Information for operators. The default.
    Info,
    /// Possible problems.
    Warn,
    /// Problems that need action.
    Error,
}

impl LogLevel {
    /// Parses a log level of Vault, such as `info` or `warn`, ignoring case.
    ///
    /// # Errors
    /// A phrase that follows the name of the key.
    pub fn parse(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "trace" => Ok(Self::Trace),
            "debug" => Ok(Self::Debug),
            "info" | "notice" => Ok(Self::Info),
            "warn" | "warning" => Ok(Self::Warn),
            "error" | "err" => Ok(Self::Error),
            other => Err(format!("must be trace, debug, info, warn or error, not \"{}\"", printable(other))),
        }
    }

    /// Returns the name of the level in lower case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Trace => "trace",
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Plain text, which Vault calls `standard`.
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFormat {
    /// Parses `standard`, `text` or `json`, ignoring case.
    ///
    /// # Errors
    /// A phrase that follows the name of the key.
    pub fn parse(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "standard" | "std" | "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            other => Err(format!("must be standard or json, not \"{}\"", printable(other))),
        }
    }
}

/// Rotation of a log file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogRotation {
    /// Age after which a new log file is started. `None` or 0 means the default.
    pub duration: Option<Duration>,
    /// Size in bytes at which a new log file is started. `None` or 0 means no limit.
    pub bytes: Option<u64>,
    /// Number of old files to keep. `None` or 0 keeps all.
    pub max_files: Option<u64>,
}

/// How a node makes sure that a read sees all committed writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinearizableReads {
    /// Leader lease, which requires that clocks run at about the same rate. The default.
    Lease,
    /// ReadIndex with a quorum (Raft dissertation, section 6.4), which does not depend on clocks.
    Quorum,
}

/// Vault's settings for external plugins. They have no effect, because there are none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PluginConfig {
    /// Directory of the plugins.
    pub directory: Option<PathBuf>,
    /// Directory for their sockets.
    pub tmpdir: Option<PathBuf>,
    /// Required owner of the files.
    pub file_uid: Option<u64>,
    /// Required file mode, octal.
    pub file_permissions: Option<String>,
}

/// Default of `default_lease_ttl` and `max_lease_ttl`, as in Vault: 32 days in seconds.
pub const DEFAULT_LEASE_TTL_S: u64 = 32 * 24 * 3600;

/// Default of `log_rotate_duration`, as in Vault.
pub const DEFAULT_LOG_AGE: Duration = Duration::from_secs(24 * 3_600);

/// Vault's default time limit for a request.
pub const DEFAULT_MAX_REQUEST_DURATION: Duration = Duration::from_secs(90);

impl ServerConfig {
    /// Creates a configuration with this storage, these listeners and defaults for the rest.
    #[must_use]
    pub fn new(storage: StorageConfig, listeners: Vec<ListenerConfig>) -> Self {
        Self {
            paths: Vec::new(),
            storage,
            listeners,
            seals: Vec::new(),
            key_hsms: Vec::new(),
            api_addr: None,
            cluster_addr: None,
            cluster_name: None,
            disable_clustering: false,
            disable_mlock: false,
            log_level: LogLevel::Info,
            log_format: LogFormat::Text,
            audit_directory: None,
            unauthenticated_access: UnauthenticatedAccess::default(),
            audit_kinds: AuditDeviceKind::DEFAULT.to_vec(),
            log_file: None,
            log_rotation: LogRotation::default(),
            default_lease_ttl_s: DEFAULT_LEASE_TTL_S,
            max_lease_ttl_s: DEFAULT_LEASE_TTL_S,
            user_lockouts: UserLockouts::default(),
            default_max_request_duration: DEFAULT_MAX_REQUEST_DURATION,
            ui: false,
            linearizable_reads: LinearizableReads::Lease,
            pid_file: None,
            telemetry: TelemetryConfig::default(),
            pod: None,
            enable_response_header_hostname: false,
            enable_response_header_raft_node_id: false,
            introspection_endpoint: false,
            cache_size: None,
            disable_cache: false,
            plugins: PluginConfig::default(),
            warnings: Vec::new(),
        }
    }

    /// Returns the TCP listener that has the cluster port. `None` without a TCP listener.
    ///
    /// Vault opens a cluster port for each listener, and Keystead only one: the one that fits
    /// `cluster_addr` best. A listener on the loopback interface is often the first in the file.
    #[must_use]
    pub fn cluster_listener(&self) -> Option<&TcpListenerConfig> {
        let advertised = self.cluster_addr.as_deref().and_then(|url| url.strip_prefix("https://"));
        let advertised = advertised.and_then(|address| ListenAddress::parse(address).ok());
        let distance = |tcp: &&TcpListenerConfig| {
            let (bound, advertised) = (&tcp.cluster_address, advertised.as_ref()?);
            let is_loopback =
                bound.host == "localhost" || bound.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
            Some((!bound.collides_with(advertised), is_loopback, bound.port != advertised.port))
        };
        self.listeners.iter().filter_map(ListenerConfig::vault_tcp).min_by_key(distance)
    }
}

/// The known keys at the top level of the configuration.
pub(super) const KEYS: Keys = &[
    ("storage", Supported),
    ("backend", Supported),
    ("ha_storage", Supported),
    ("ha_backend", Supported),
    ("listener", Supported),
    ("seal", Supported),
    ("hsm", Supported),
    ("key_hsm", Supported),
    ("telemetry", Supported),
    ("api_addr", Supported),
    ("cluster_addr", Supported),
    ("cluster_name", Supported),
    ("disable_clustering", Supported),
    ("disable_mlock", Supported),
    ("log_level", Supported),
    ("log_format", Supported),
    ("log_file", Supported),
    ("log_rotate_duration", Supported),
    ("log_rotate_bytes", Supported),
    ("log_rotate_max_files", Supported),
    ("log_requests_level", NotYet),
    ("default_lease_ttl", Supported),
    ("max_lease_ttl", Supported),
    ("default_max_request_duration", Supported),
    ("linearizable_reads", Supported),
    ("ui", Supported),
    ("pid_file", Supported),
    ("raw_storage_endpoint", Supported),
    ("audit_directory", Supported),
    ("audit_kinds", Supported),
    ("enable_unauthenticated_access", Supported),
    ("introspection_endpoint", NotYet),
    ("enable_response_header_hostname", Supported),
    ("enable_response_header_raft_node_id", Supported),
    ("cluster_cipher_suites", NotNeeded("the cluster port uses TLS 1.3 with fixed cipher suites")),
    ("cache_size", NotYet),
    ("disable_cache", NotYet),
    ("disable_printable_check", NotNeeded("paths with control characters are always refused")),
    ("disable_indexing", NotNeeded("there is no such index")),
    ("disable_performance_standby", NotNeeded("every node serves reads")),
    ("disable_sealwrap", NotNeeded("single values are never encrypted with the seal")),
    ("disable_sentinel_trace", NotNeeded("there is no Sentinel")),
    ("plugin_directory", NotYet),
    ("plugin_tmpdir", NotYet),
    ("plugin_file_uid", NotYet),
    ("plugin_file_permissions", NotYet),
    ("plugin", NotYet),
    ("user_lockout", Supported),
    ("service_registration", Supported),
    ("entropy", NotNeeded("random data of the seals are always used for new keys")),
    ("kms_library", NotNeeded("a \"key_hsm\" block names the HSM for transit keys")),
    ("administrative_namespace_path", NotYet),
    ("experiments", NotNeeded("there are no experiments")),
    ("enable_post_unseal_trace", NotYet),
    ("post_unseal_trace_directory", NotYet),
    ("imprecise_lease_role_tracking", NotYet),
    ("detect_deadlocks", NotNeeded("it is a debugging option of Vault")),
    ("license", NotNeeded("no licence is needed")),
    ("license_path", NotNeeded("no licence is needed")),
    ("reporting", NotNeeded("Keystead sends no reports")),
    ("cloud", NotNeeded("there is no connection to HCP")),
    ("allow_audit_log_prefixing", NotYet),
    ("unsafe_allow_api_audit_creation", NotYet),
    ("unsafe_cross_namespace_identity", NotYet),
    ("audit", Unenforced),
    ("initialize", NotYet),
];

/// Creates the server's configuration from the merged entries of all files. See [`read_entries`].
pub(super) fn read(
    entries: Vec<Entry<'_>>,
    raft_path: Option<PathBuf>,
    env: &dyn Fn(&str) -> Option<String>,
    mut warnings: Vec<ConfigWarning>,
) -> Result<ServerConfig, ConfigError> {
    match read_entries(entries, raft_path, env, &mut warnings) {
        Ok(config) => Ok(ServerConfig { warnings, ..config }),
        Err(error) => Err(error.with_unknown_keys(&warnings)),
    }
}

/// `raft_path` replaces a missing `path` of raft storage. `env` is used for the seals.
fn read_entries(
    entries: Vec<Entry<'_>>,
    raft_path: Option<PathBuf>,
    env: &dyn Fn(&str) -> Option<String>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<ServerConfig, ConfigError> {
    let section = Section::open("", entries, &[KEYS], warnings)?;
    let block = storage(&section, raft_path, warnings)?;
    refuse_other_stores(&section)?;
    let seals = seal::read(&section, env, warnings)?;
    let is_raft = matches!(block.storage, StorageConfig::Raft(_));
    let blocks = section.labelled("listener")?;
    let listeners = listener::read_all(&blocks, is_raft, warnings)?;
    if !listeners.iter().any(|listener| listener.vault_tcp().is_some()) {
        let message = "no listener; add listener \"tcp\" { address = \"127.0.0.1:8200\" .. }".to_owned();
        return Err(ConfigError::Incomplete { message });
    }

    let mut config = ServerConfig::new(block.storage, listeners);
    config.seals = seals;
    config.key_hsms = seal::key_hsm::read(&section, env, warnings)?;
    config.api_addr = section.parsed_text("api_addr", address::api_url)?.or(block.api_addr);
    let cluster_addr = match is_raft {
        true => section.parsed_text("cluster_addr", address::cluster_url)?,
        false => section.parsed_or_ignored("cluster_addr", address::cluster_url, warnings)?,
    };
    config.cluster_addr = cluster_addr.or(block.cluster_addr);
    config.cluster_name = section.string("cluster_name")?;
    config.disable_clustering = section.boolean("disable_clustering")?.unwrap_or(block.disable_clustering);
    if config.disable_clustering && is_raft {
        let message = "disable_clustering cannot be used with storage \"raft\"; use storage \"file\"";
        return Err(ConfigError::Incomplete { message: message.to_owned() });
    }
    config.linearizable_reads =
        section.parsed_text("linearizable_reads", linearizable_reads)?.unwrap_or(LinearizableReads::Lease);
    config.pid_file = section.string("pid_file")?.map(PathBuf::from);
    config.telemetry = telemetry::read(&section, warnings)?;
    config.pod = service_registration::read(&section, env, warnings)?;
    config.user_lockouts = user_lockout::read(&section, warnings)?;
    read_logging(&section, &mut config, warnings)?;
    read_limits(&section, &mut config)?;
    read_switches(&section, &mut config, warnings)?;
    Ok(config)
}

fn storage(
    section: &Section<'_>,
    raft_path: Option<PathBuf>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<StorageBlock, ConfigError> {
    let mut blocks = section.labelled("storage")?;
    blocks.extend(section.labelled("backend")?);
    match blocks.as_slice() {
        [] => {
            let message = "no storage; add storage \"raft\" { path = \"/var/lib/keystead\" .. }".to_owned();
            Err(ConfigError::Incomplete { message })
        }
        [block] => storage::read(block, raft_path, warnings),
        [first, second, ..] => {
            let text = format!("a second storage (the first is on line {}); keep one", first.location.line);
            Err(second.location.error(text))
        }
    }
}

fn refuse_other_stores(section: &Section<'_>) -> Result<(), ConfigError> {
    for key in ["ha_storage", "ha_backend"] {
        if let Some(at) = section.location(key) {
            let text = format!(
                "{key} is not supported, because storage \"raft\" replicates data itself; remove this block"
            );
            return Err(at.error(text));
        }
    }
    Ok(())
}

fn linearizable_reads(text: &str) -> Result<LinearizableReads, String> {
    match text {
        "lease" => Ok(LinearizableReads::Lease),
        "quorum" => Ok(LinearizableReads::Quorum),
        _ => Err("must be \"lease\" or \"quorum\"".to_owned()),
    }
}

fn read_logging(
    section: &Section<'_>,
    config: &mut ServerConfig,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<(), ConfigError> {
    config.log_level = section.parsed_text("log_level", LogLevel::parse)?.unwrap_or(LogLevel::Info);
    config.log_format = section.parsed_text("log_format", LogFormat::parse)?.unwrap_or(LogFormat::Text);
    config.log_file = section.string("log_file")?.map(PathBuf::from);
    config.audit_directory = section.parsed_text("audit_directory", super::storage::absolute_path)?;
    if section.location("audit_kinds").is_some() {
        let kinds = section.strings("audit_kinds")?;
        let known = kinds.iter().map(|kind| AuditDeviceKind::parse(kind)).collect::<Option<_>>();
        let at = section.location("audit_kinds").expect("a key that was just found is there");
        config.audit_kinds = known
            .ok_or_else(|| at.error("audit_kinds must be a list of \"file\", \"syslog\" and \"socket\""))?;
    }
    config.log_rotation = LogRotation {
        duration: section.duration("log_rotate_duration")?,
        bytes: section.unsigned("log_rotate_bytes")?,
        max_files: section.unsigned_or_default("log_rotate_max_files", warnings)?,
    };
    Ok(())
}

fn read_limits(section: &Section<'_>, config: &mut ServerConfig) -> Result<(), ConfigError> {
    // As in Vault, 0 means the default.
    let duration = |key: &str| section.duration(key).map(|limit| limit.filter(|limit| !limit.is_zero()));
    let lease_s = |key: &str| match duration(key)? {
        None => Ok(DEFAULT_LEASE_TTL_S),
        Some(ttl) if ttl.subsec_nanos() == 0 => Ok(ttl.as_secs()),
        Some(_) => {
            let at = section.location(key).expect("a key whose value has just been read is there");
            Err(at.error(format!("{} must be whole seconds", section.describe(key))))
        }
    };
    config.default_lease_ttl_s = lease_s("default_lease_ttl")?;
    config.max_lease_ttl_s = lease_s("max_lease_ttl")?;
    if config.default_lease_ttl_s > config.max_lease_ttl_s {
        let at = section.location("default_lease_ttl").or_else(|| section.location("max_lease_ttl"));
        let at = at.expect("the defaults are equal, so that one of the two was given");
        let text = format!(
            "default_lease_ttl ({} s) is longer than max_lease_ttl ({} s; the default is 768h); increase max_lease_ttl",
            config.default_lease_ttl_s, config.max_lease_ttl_s
        );
        return Err(at.error(text));
    }
    config.default_max_request_duration =
        duration("default_max_request_duration")?.unwrap_or(DEFAULT_MAX_REQUEST_DURATION);
    config.cache_size = section.unsigned("cache_size")?;
    Ok(())
}

fn read_switches(
    section: &Section<'_>,
    config: &mut ServerConfig,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<(), ConfigError> {
    let switch = |key: &str| section.boolean(key).map(|on| on.unwrap_or(false));
    let mut warn_if = |on: bool, key: &str, text: &str| {
        let at = section.location(key).filter(|_| on);
        warnings.extend(at.map(|at| at.warning(key, text)));
    };
    config.disable_mlock = switch("disable_mlock")?;
    let text = "disable_mlock is set, so keys may be written to swap; disable or encrypt swap";
    warn_if(config.disable_mlock, "disable_mlock", text);
    config.ui = switch("ui")?;
    let text = "raw_storage_endpoint has no effect, because sys/raw would bypass the policies";
    warn_if(switch("raw_storage_endpoint")?, "raw_storage_endpoint", text);
    for name in section.strings("enable_unauthenticated_access")? {
        match name.as_str() {
            "generate-root" => config.unauthenticated_access.generate_root = true,
            "rekey" => config.unauthenticated_access.rekey = true,
            _ => {
                let text = "enable_unauthenticated_access supports \"generate-root\" and \"rekey\"; other values have no effect";
                warn_if(true, "enable_unauthenticated_access", text);
            }
        }
    }
    config.introspection_endpoint = switch("introspection_endpoint")?;
    config.enable_response_header_hostname = switch("enable_response_header_hostname")?;
    config.enable_response_header_raft_node_id = switch("enable_response_header_raft_node_id")?;
    config.disable_cache = switch("disable_cache")?;
    config.plugins = PluginConfig {
        directory: section.string("plugin_directory")?.map(PathBuf::from),
        tmpdir: section.string("plugin_tmpdir")?.map(PathBuf::from),
        file_uid: section.unsigned("plugin_file_uid")?,
        file_permissions: section.string("plugin_file_permissions")?,
    };
    Ok(())
}
