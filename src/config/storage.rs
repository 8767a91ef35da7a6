//! The `storage` block.

use std::fmt;
use std::path::PathBuf;

use keystead_raft::MAX_ENTRY_SIZE;
use keystead_storage::LogEngineName;
use zeroize::Zeroizing;

use super::address::{
    self,
    auto_join::{AutoJoin, Provider},
};
use super::error::{ConfigError, ConfigWarning, Location};
use super::section::{Block, KeySupport, Keys, Section, nearest, printable};

use KeySupport::{NotNeeded, NotYet, Supported};

/// Default of `max_entry_size` in bytes, as in Vault.
pub const DEFAULT_ENTRY_SIZE: u64 = 1 << 20;

/// Largest `performance_multiplier`, which gives the slowest elections.
const MAX_MULTIPLIER: u64 = 10;

/// The `storage` block: type and settings of the storage.
#[derive(Debug, Clone)]
pub enum StorageConfig {
    /// `storage "raft"`: data are replicated between nodes.
    Raft(Box<RaftStorageConfig>),
    /// `storage "file"`: a single node.
    File {
        /// Data directory.
        path: PathBuf,
    },
    /// `storage "inmem"`: a single node that loses its data when it stops.
    Inmem,
}

impl StorageConfig {
    /// Returns the storage type as in the configuration, such as `raft`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Raft(_) => "raft",
            Self::File { .. } => "file",
            Self::Inmem => "inmem",
        }
    }
}

/// The block `storage "raft"`.
#[derive(Debug, Clone)]
pub struct RaftStorageConfig {
    /// Data directory. It is created if it does not exist.
    pub path: PathBuf,
    /// Name of the node: 1 to 128 visible ASCII characters. `None` generates one.
    pub node_id: Option<String>,
    /// Nodes through which this one joins a cluster.
    pub retry_join: Vec<RetryJoin>,
    /// The `retry_join` blocks that ask a cloud for such nodes.
    pub auto_join: Vec<AutoJoin>,
    /// Whether to join as a permanent non-voter.
    pub retry_join_as_non_voter: bool,
    /// Whether this node becomes leader as soon as it is ready and stable.
    pub preferred_leader: bool,
    /// The data centre or zone in which this node runs.
    pub site: Option<String>,
    /// Directory in which automated snapshots can be stored. `None` permits no local snapshots.
    pub snapshot_directory: Option<PathBuf>,
    /// Engine of the Raft log. `None` keeps the one of the data directory.
    pub log_engine: Option<LogEngineName>,
    /// Factor for the election timeouts, from 1 (fastest) to 10. `None` means the default.
    pub performance_multiplier: Option<u8>,
    /// Maximum size of a log entry in bytes.
    pub max_entry_size_bytes: Option<u64>,
}

impl RaftStorageConfig {
    /// Returns all `retry_join` blocks, for their TLS settings. Those with `auto_join` have no address.
    pub fn all_join_blocks(&self) -> impl Iterator<Item = &RetryJoin> {
        self.retry_join.iter().chain(self.auto_join.iter().map(|search| &search.block))
    }

    /// Creates settings with defaults for everything except the data directory.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            node_id: None,
            retry_join: Vec::new(),
            auto_join: Vec::new(),
            retry_join_as_non_voter: false,
            preferred_leader: false,
            site: None,
            snapshot_directory: None,
            log_engine: None,
            performance_multiplier: None,
            max_entry_size_bytes: None,
        }
    }
}

/// A `retry_join` block: a node through which this one joins, and how to authenticate it.
#[derive(Debug, Clone, Default)]
pub struct RetryJoin {
    /// URL of the node's API.
    pub leader_api_addr: String,
    /// PEM file with trusted CA certificates.
    pub leader_ca_cert_file: Option<PathBuf>,
    /// Trusted CA certificates, PEM.
    pub leader_ca_cert: Option<String>,
    /// PEM file with the client certificate.
    pub leader_client_cert_file: Option<PathBuf>,
    /// Client certificate, PEM.
    pub leader_client_cert: Option<String>,
    /// PEM file with the private key of the client certificate.
    pub leader_client_key_file: Option<PathBuf>,
    /// Private key of the client certificate.
    pub leader_client_key: Option<ClientKeyPem>,
    /// Name in the node's certificate, if it is not the host of the URL.
    pub leader_tls_servername: Option<String>,
}

/// A private key from the configuration, PEM. Wiped when dropped.
#[derive(Clone)]
pub struct ClientKeyPem(Zeroizing<String>);

impl ClientKeyPem {
    /// Returns the private key as PEM text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ClientKeyPem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientKeyPem(..)")
    }
}

/// The known keys of the block `storage "raft"`.
pub(super) const RAFT_KEYS: Keys = &[
    ("path", Supported),
    ("node_id", Supported),
    ("retry_join", Supported),
    ("retry_join_as_non_voter", Supported),
    ("preferred_leader", Supported),
    ("site", Supported),
    ("snapshot_directory", Supported),
    ("log_engine", Supported),
    ("performance_multiplier", Supported),
    ("max_entry_size", Supported),
    ("snapshot_threshold", NotNeeded("old log entries are removed after every 10,000 new ones")),
    ("snapshot_interval", NotNeeded("the size of the log triggers snapshots")),
    ("trailing_logs", NotNeeded("the newest 5,000 log entries are kept")),
    ("autopilot_reconcile_interval", NotYet),
    ("autopilot_update_interval", NotYet),
    ("autopilot_upgrade_version", NotYet),
    ("autopilot_redundancy_zone", NotYet),
    ("max_mount_and_namespace_table_entry_size", NotYet),
    ("raft_wal", NotNeeded("log_engine chooses the type of log")),
    ("raft_log_verifier_enabled", NotNeeded("every log entry is checked when it is read")),
    ("raft_log_verification_interval", NotNeeded("every log entry is checked when it is read")),
];

/// The known keys of all `storage` blocks.
pub(super) const COMMON_KEYS: Keys = &[
    ("api_addr", Supported),
    ("redirect_addr", Supported),
    ("advertise_addr", Supported),
    ("cluster_addr", Supported),
    ("disable_clustering", Supported),
];

/// The known keys of the block `storage "file"`.
pub(super) const FILE_KEYS: Keys =
    &[("path", Supported), ("node_id", NotNeeded("a single node needs no name"))];

/// The known keys of the block `retry_join`.
pub(super) const RETRY_JOIN_KEYS: Keys = &[
    ("leader_api_addr", Supported),
    ("leader_ca_cert_file", Supported),
    ("leader_ca_cert", Supported),
    ("leader_client_cert_file", Supported),
    ("leader_client_cert", Supported),
    ("leader_client_key_file", Supported),
    ("leader_client_key", Supported),
    ("leader_tls_servername", Supported),
    ("auto_join", Supported),
    ("auto_join_scheme", Supported),
    ("auto_join_port", Supported),
];

/// Storage backends of Vault that need another server or a cloud service.
const EXTERNAL: &[&str] = &[
    "aerospike",
    "alicloudoss",
    "azure",
    "cassandra",
    "cockroachdb",
    "consul",
    "couchdb",
    "dynamodb",
    "etcd",
    "etcd3",
    "foundationdb",
    "gcs",
    "manta",
    "mssql",
    "mysql",
    "oci",
    "postgresql",
    "s3",
    "spanner",
    "swift",
    "zookeeper",
];

/// The settings in a `storage` block, including the addresses that Vault allows there.
pub(super) struct StorageBlock {
    pub(super) storage: StorageConfig,
    pub(super) api_addr: Option<String>,
    pub(super) cluster_addr: Option<String>,
    pub(super) disable_clustering: bool,
}

/// Parses a `storage` block. `default_path` replaces a missing `path` of raft storage.
pub(super) fn read(
    block: &Block<'_>,
    default_path: Option<PathBuf>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<StorageBlock, ConfigError> {
    let kind = block.label;
    let name = format!("storage \"{}\"", printable(kind));
    let keys = match kind {
        "raft" => RAFT_KEYS,
        "file" => FILE_KEYS,
        "inmem" => &[],
        _ => return Err(block.location.error(unsupported(kind))),
    };
    let section = block.open(&name, &[keys, COMMON_KEYS], warnings)?;
    let path = |default: Option<PathBuf>| match section.string("path")?.map(PathBuf::from).or(default) {
        Some(path) => Ok(path),
        None => Err(block.location.error(format!("{name} needs \"path\", the data directory"))),
    };
    let storage = match kind {
        "raft" => StorageConfig::Raft(Box::new(raft(&section, path(default_path)?, warnings)?)),
        "file" => StorageConfig::File { path: path(None)? },
        _ => StorageConfig::Inmem,
    };
    let mut api_addr = None;
    for key in ["api_addr", "redirect_addr", "advertise_addr"] {
        api_addr = api_addr.or(section.parsed_text(key, address::api_url)?);
    }
    Ok(StorageBlock {
        storage,
        api_addr,
        cluster_addr: section.parsed_text("cluster_addr", address::cluster_url)?,
        disable_clustering: section.boolean("disable_clustering")?.unwrap_or(false),
    })
}

fn unsupported(kind: &str) -> String {
    let remedy = "use storage \"raft\", the integrated storage";
    if EXTERNAL.contains(&kind) {
        return format!("storage \"{kind}\" is not supported; {remedy}");
    }
    let known = ["raft", "file", "inmem"].into_iter().chain(EXTERNAL.iter().copied());
    match nearest(kind, known) {
        Some(meant) if !EXTERNAL.contains(&meant) => {
            format!("unknown storage \"{}\"; did you mean \"{meant}\"?", printable(kind))
        }
        _ => format!("unknown storage \"{}\"; {remedy}", printable(kind)),
    }
}

fn raft(
    section: &Section<'_>,
    path: PathBuf,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<RaftStorageConfig, ConfigError> {
    let (retry_join, auto_join) = retry_joins(section, warnings)?;
    let multiplier = section.at_most("performance_multiplier", MAX_MULTIPLIER, warnings)?;
    let config = RaftStorageConfig {
        path,
        node_id: section.parsed_text("node_id", node_id)?,
        auto_join,
        retry_join,
        retry_join_as_non_voter: section.boolean("retry_join_as_non_voter")?.unwrap_or(false),
        preferred_leader: section.boolean("preferred_leader")?.unwrap_or(false),
        site: section.parsed_text("site", site)?,
        snapshot_directory: section.parsed_text("snapshot_directory", absolute_path)?,
        log_engine: section.parsed("log_engine", str::parse)?,
        performance_multiplier: multiplier
            .and_then(|factor| u8::try_from(factor).ok())
            .filter(|factor| *factor > 0),
        max_entry_size_bytes: section.at_most("max_entry_size", MAX_ENTRY_SIZE, warnings)?,
    };
    // These keys have no effect, but their values must be valid, as in Vault.
    for key in ["snapshot_threshold", "trailing_logs"] {
        section.unsigned(key)?;
    }
    for key in ["snapshot_interval", "autopilot_reconcile_interval", "autopilot_update_interval"] {
        section.duration(key)?;
    }
    for key in ["autopilot_upgrade_version", "autopilot_redundancy_zone"] {
        section.string(key)?;
    }
    let at = section.location("retry_join_as_non_voter").filter(|_| config.retry_join_as_non_voter);
    if let Some(at) = at.filter(|_| config.retry_join.is_empty() && config.auto_join.is_empty()) {
        return Err(at.error(NON_VOTER_NEEDS_RETRY_JOIN));
    }
    Ok(config)
}

/// Error message for `retry_join_as_non_voter` without a `retry_join` block.
pub(super) const NON_VOTER_NEEDS_RETRY_JOIN: &str =
    "retry_join_as_non_voter needs at least one retry_join block";

/// Parses the name of a site.
pub(super) fn site(text: &str) -> Result<String, String> {
    keystead_raft::check_site_name(text).map(|()| text.to_owned())
}

/// Parses an absolute path, which does not depend on the working directory.
pub(super) fn absolute_path(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if path.is_absolute() { Ok(path) } else { Err("must be an absolute path".to_owned()) }
}

/// Validates the name of a node (`node_id`).
pub(super) fn node_id(text: &str) -> Result<String, String> {
    let longest = 128;
    if text.is_empty() || text.len() > longest || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("must be 1 to {longest} visible ASCII characters, without spaces"));
    }
    Ok(text.to_owned())
}

/// Parses the `retry_join` blocks: those with an address, and those with `auto_join`.
fn retry_joins(
    section: &Section<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<(Vec<RetryJoin>, Vec<AutoJoin>), ConfigError> {
    let (mut named, mut searches) = (Vec::new(), Vec::new());
    for block in section.blocks("retry_join")? {
        let (section, at) = (block.open("retry_join", &[RETRY_JOIN_KEYS], warnings)?, &block.location);
        let join = retry_join(&section, at)?;
        if !join.leader_api_addr.is_empty() {
            for key in ["auto_join", "auto_join_scheme", "auto_join_port"] {
                section.warn(key, "has no effect in a block with \"leader_api_addr\"", warnings);
            }
            named.push(join);
            continue;
        }
        let (provider, problem) = section.parsed_text("auto_join", |text| Ok(Provider::parse(text)))?.ok_or_else(|| {
            at.error("retry_join needs \"leader_api_addr\", the API address of a node to join, or \"auto_join\"")
        })?;
        if let Some(problem) = problem {
            section.warn("auto_join", &problem, warnings);
        }
        let scheme = section.string("auto_join_scheme")?.unwrap_or_default();
        let port = section.unsigned("auto_join_port")?.unwrap_or_default();
        let search = AutoJoin::new(provider, &scheme, port, join);
        searches.push(search.map_err(|why| at.error(format!("retry_join with auto_join: {why}")))?);
    }
    Ok((named, searches))
}

/// Parses the address and the TLS settings of a `retry_join` block. The address can be empty.
fn retry_join(section: &Section<'_>, at: &Location) -> Result<RetryJoin, ConfigError> {
    let path = |key: &str| section.string(key).map(|path| path.map(PathBuf::from));
    let join = RetryJoin {
        leader_api_addr: section.parsed_text("leader_api_addr", address::api_url)?.unwrap_or_default(),
        leader_ca_cert_file: path("leader_ca_cert_file")?,
        leader_ca_cert: section.string("leader_ca_cert")?,
        leader_client_cert_file: path("leader_client_cert_file")?,
        leader_client_cert: section.string("leader_client_cert")?,
        leader_client_key_file: path("leader_client_key_file")?,
        leader_client_key: section
            .secret("leader_client_key")?
            .filter(|key| !key.is_empty())
            .map(ClientKeyPem),
        leader_tls_servername: section.string("leader_tls_servername")?,
    };
    check_trust(&join, at)?;
    Ok(join)
}

fn check_trust(join: &RetryJoin, at: &Location) -> Result<(), ConfigError> {
    let twice = [
        ("leader_ca_cert", join.leader_ca_cert_file.is_some() && join.leader_ca_cert.is_some()),
        ("leader_client_cert", join.leader_client_cert_file.is_some() && join.leader_client_cert.is_some()),
        ("leader_client_key", join.leader_client_key_file.is_some() && join.leader_client_key.is_some()),
    ];
    if let Some((key, _)) = twice.into_iter().find(|(_, both)| *both) {
        return Err(at.error(format!("retry_join has both \"{key}\" and \"{key}_file\"; keep one")));
    }
    let certificate = join.leader_client_cert_file.is_some() || join.leader_client_cert.is_some();
    let key = join.leader_client_key_file.is_some() || join.leader_client_key.is_some();
    match (certificate, key) {
        (true, false) => {
            Err(at.error("retry_join has a client certificate, but no \"leader_client_key_file\" for it"))
        }
        (false, true) => {
            Err(at.error("retry_join has a client key, but no \"leader_client_cert_file\" for it"))
        }
        _ => Ok(()),
    }
}
