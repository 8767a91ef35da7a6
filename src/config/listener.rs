//! The `listener` blocks: addresses and TLS settings of the API.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::{
    address::{IpRange, ListenAddress, allow_list::AllowList},
    error::{ConfigError, ConfigWarning},
    hcl::Value,
    listener_api::{LABELS, ListenerApi},
    section::{Block, KeySupport, Keys, Section, nearest, printable, strings_of},
};

use KeySupport::{NotNeeded, NotYet, Supported, Unenforced};

/// A `listener` block.
#[derive(Debug, Clone)]
pub enum ListenerConfig {
    /// `listener "tcp"`, or a listener for another API than Vault's.
    Tcp(Box<TcpListenerConfig>),
    /// `listener "unix"`
    Unix(UnixListenerConfig),
}

impl ListenerConfig {
    /// Returns the settings if this is a `listener "tcp"`. Only that has a cluster port.
    #[must_use]
    pub fn vault_tcp(&self) -> Option<&TcpListenerConfig> {
        match self {
            Self::Tcp(tcp) if tcp.api == ListenerApi::Vault => Some(tcp),
            _ => None,
        }
    }
}

/// The block of a listener on a TCP port.
#[derive(Debug, Clone)]
pub struct TcpListenerConfig {
    /// The HTTP API that it serves.
    pub api: ListenerApi,
    /// Address of the API.
    pub address: ListenAddress,
    /// Address of the cluster port, for other nodes. The default is the next port after `address`.
    pub cluster_address: ListenAddress,
    /// TLS settings; `None` if `tls_disable` is set.
    pub tls: Option<ListenerTls>,
    /// Maximum size of a request body in bytes.
    pub max_request_size_bytes: u64,
    /// Time limit for a request. `None` uses the server's `default_max_request_duration`.
    pub max_request_duration: Option<Duration>,
    /// Whether to refuse requests without `X-Vault-Request: true`.
    pub require_request_header: bool,
    /// Time limits for connections.
    pub timeouts: HttpTimeouts,
    /// Trusted proxies.
    pub x_forwarded_for: XForwardedFor,
    /// Settings of the PROXY protocol; `None` if the listener does not accept it.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Allowed client addresses. A list that is set through the API overrides them.
    pub clients: AllowList,
    /// Additional response headers.
    pub custom_response_headers: Vec<StatusHeaders>,
    /// Access to metrics.
    pub metrics: ListenerMetrics,
    /// Which operations with unseal key shares need a token on this listener.
    pub key_holders: KeyHolderRestrictions,
}

/// Which operations with unseal key shares also need a token or a nonce on a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyHolderRestrictions {
    /// Whether `sys/rekey`, `sys/rekey-recovery-key` and `sys/break-glass` need a token.
    pub no_rekey: bool,
    /// Whether `sys/generate-root` needs a token.
    pub no_generate_root: bool,
    /// Whether a `reset` of `sys/unseal` needs the nonce of the operation.
    pub no_unseal_reset: bool,
}

/// Which requests for metrics a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ListenerMetrics {
    /// Whether to serve metrics without a token.
    pub unauthenticated: bool,
    /// Whether to refuse requests for metrics.
    pub disallowed: bool,
    /// Whether to refuse all requests that are not for metrics.
    pub only: bool,
}

/// The TLS settings of a listener.
#[derive(Debug, Clone)]
pub struct ListenerTls {
    /// PEM file with the certificate chain.
    pub cert_file: PathBuf,
    /// PEM file with the private key.
    pub key_file: PathBuf,
    /// PEM file with the CA certificates that verify client certificates.
    pub client_ca_file: Option<PathBuf>,
    /// Whether clients need a certificate that a CA in `client_ca_file` has signed.
    pub require_and_verify_client_cert: bool,
    /// Whether not to request client certificates.
    pub disable_client_certs: bool,
    /// Minimum TLS version.
    pub min_version: TlsVersion,
    /// Maximum TLS version. `None` means no limit.
    pub max_version: Option<TlsVersion>,
    /// Cipher suites for TLS 1.2, by IANA name. Empty for the default.
    pub cipher_suites: Vec<String>,
}

impl ListenerTls {
    /// Creates TLS settings with this certificate and private key, and defaults for the rest.
    #[must_use]
    pub fn new(cert_file: PathBuf, key_file: PathBuf) -> Self {
        Self {
            cert_file,
            key_file,
            client_ca_file: None,
            require_and_verify_client_cert: false,
            disable_client_certs: false,
            min_version: TlsVersion::Tls12,
            max_version: None,
            cipher_suites: Vec::new(),
        }
    }
}

/// A supported TLS version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.2, the default minimum.
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// Time limits of an HTTP connection. Zero means no limit, except for `write`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpTimeouts {
    /// Time limit for receiving the headers of a request. The default is 10 s.
    pub read_header: Duration,
    /// Time limit for receiving the body of a request. The default is 30 s.
    pub read: Duration,
    /// Time limit for a blocked write of a response. Zero, the default, means 5 minutes.
    pub write: Duration,
    /// Time limit for an idle connection between two requests. The default is 5 minutes.
    pub idle: Duration,
}

impl Default for HttpTimeouts {
    fn default() -> Self {
        Self {
            read_header: Duration::from_secs(10),
            read: Duration::from_secs(30),
            write: Duration::ZERO,
            idle: Duration::from_secs(300),
        }
    }
}

/// Settings for the header `X-Forwarded-For`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XForwardedFor {
    /// Addresses of trusted proxies. If empty, the header is ignored.
    pub authorized: Vec<IpRange>,
    /// Number of addresses to skip at the end of the header.
    pub hop_skips: u64,
    /// Whether to refuse requests with the header from addresses that are not trusted proxies.
    pub reject_not_authorized: bool,
    /// Whether to refuse requests without the header `X-Forwarded-For`.
    pub reject_not_present: bool,
}

impl Default for XForwardedFor {
    fn default() -> Self {
        Self { authorized: Vec::new(), hop_skips: 0, reject_not_authorized: true, reject_not_present: true }
    }
}

/// Settings for the PROXY protocol, with which a load balancer reports the address of its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyProtocol {
    /// Addresses of trusted load balancers. The header of every other peer is ignored.
    pub authorized: Vec<IpRange>,
    /// Whether to close connections from all other addresses.
    pub deny_unauthorized: bool,
}

impl ProxyProtocol {
    /// Whether a peer with this address may report the address of a client.
    #[must_use]
    pub fn trusts(&self, peer: IpAddr) -> bool {
        self.authorized.iter().any(|range| range.contains(peer.to_canonical()))
    }
}

/// Additional headers for responses with a status or group of statuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusHeaders {
    /// `default`, a status such as `200`, or a group such as `4xx`.
    pub status: String,
    /// Names and values, in the order of the file.
    pub headers: Vec<(String, Vec<String>)>,
}

/// The block `listener "unix"`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnixListenerConfig {
    /// Path of the socket.
    pub path: PathBuf,
    /// File mode of the socket. `None` uses the umask.
    pub mode: Option<u32>,
    /// Owner of the socket, a name or number.
    pub user: Option<String>,
    /// Group of the socket, a name or number.
    pub group: Option<String>,
}

/// Vault's default limit for request bodies, 32 MiB.
pub const DEFAULT_MAX_REQUEST_SIZE_BYTES: u64 = 32 * 1024 * 1024;

impl TcpListenerConfig {
    /// Creates a listener without TLS, with defaults for everything else.
    ///
    /// The cluster address has the next port. After port 65535, the system chooses one.
    #[must_use]
    pub fn new(address: ListenAddress) -> Self {
        let any_port = || ListenAddress { host: address.host.clone(), port: 0 };
        Self {
            api: ListenerApi::Vault,
            cluster_address: address.next_port().unwrap_or_else(any_port),
            address,
            tls: None,
            max_request_size_bytes: DEFAULT_MAX_REQUEST_SIZE_BYTES,
            max_request_duration: None,
            require_request_header: false,
            timeouts: HttpTimeouts::default(),
            x_forwarded_for: XForwardedFor::default(),
            proxy_protocol: None,
            clients: AllowList::default(),
            custom_response_headers: Vec::new(),
            metrics: ListenerMetrics::default(),
            key_holders: KeyHolderRestrictions::default(),
        }
    }
}

/// The known keys of the block `listener "tcp"`.
pub(super) const TCP_KEYS: Keys = &[
    ("address", Supported),
    ("cluster_address", Supported),
    ("purpose", NotNeeded("every listener serves the API")),
    ("role", NotNeeded("every listener serves the API")),
    ("tls_disable", Supported),
    ("tls_cert_file", Supported),
    ("tls_key_file", Supported),
    ("tls_client_ca_file", Supported),
    ("tls_require_and_verify_client_cert", Supported),
    ("tls_disable_client_certs", Supported),
    ("tls_min_version", Supported),
    ("tls_max_version", Supported),
    ("tls_cipher_suites", Supported),
    ("tls_prefer_server_cipher_suites", NotNeeded("all supported cipher suites are secure")),
    ("max_request_size", Supported),
    ("max_request_duration", Supported),
    ("require_request_header", Supported),
    ("http_read_header_timeout", Supported),
    ("http_read_timeout", Supported),
    ("http_write_timeout", Supported),
    ("http_idle_timeout", Supported),
    ("proxy_protocol_behavior", Supported),
    ("proxy_protocol_authorized_addrs", Supported),
    ("client_authorized_addrs", Supported),
    ("x_forwarded_for_authorized_addrs", Supported),
    ("x_forwarded_for_hop_skips", Supported),
    ("x_forwarded_for_reject_not_authorized", Supported),
    ("x_forwarded_for_reject_not_present", Supported),
    ("x_forwarded_for_client_cert_header", NotYet),
    ("x_forwarded_for_client_cert_header_decoders", NotYet),
    ("custom_response_headers", Supported),
    ("cors_enabled", NotYet),
    ("cors_allowed_origins", NotYet),
    ("cors_allowed_headers", NotYet),
    ("chroot_namespace", Unenforced),
    ("redact_addresses", Unenforced),
    ("redact_cluster_name", Unenforced),
    ("redact_version", Unenforced),
    ("disable_replication_status_endpoints", NotYet),
    ("disable_unauthed_rekey_endpoints", Supported),
    ("disable_unauthed_generate_root_endpoints", Supported),
    ("disable_unauthed_unseal_reset", Supported),
    ("disable_request_limiter", NotYet),
    ("max_json_depth", NotYet),
    ("max_json_string_value_length", NotYet),
    ("max_json_object_entry_count", NotYet),
    ("max_json_array_element_count", NotYet),
    ("max_request_json_memory", NotYet),
    ("max_request_json_strings", NotYet),
    ("telemetry", Supported),
    ("profiling", NotYet),
    ("inflight_requests_logging", NotYet),
    ("agent_api", NotNeeded("it is a setting of Vault Agent")),
    ("proxy_api", NotNeeded("it is a setting of Vault Proxy")),
];

/// The known keys of the block `listener "unix"`.
pub(super) const UNIX_KEYS: Keys = &[
    ("address", Supported),
    ("socket_mode", Supported),
    ("socket_user", Supported),
    ("socket_group", Supported),
];

/// The restrictions of a `listener "tcp"` that a `listener "unix"` does not enforce.
pub(super) const TCP_ONLY_KEYS: Keys = &[
    ("require_request_header", Unenforced),
    ("tls_require_and_verify_client_cert", Unenforced),
    ("client_authorized_addrs", Unenforced),
    ("disable_unauthed_rekey_endpoints", Unenforced),
    ("disable_unauthed_generate_root_endpoints", Unenforced),
    ("disable_unauthed_unseal_reset", Unenforced),
];

/// The known keys of the block `telemetry` in a `listener "tcp"`.
pub(super) const TELEMETRY_KEYS: Keys = &[
    ("unauthenticated_metrics_access", Supported),
    ("disallow_metrics", Supported),
    ("metrics_only", Supported),
];

/// Parses all `listener` blocks and checks that their addresses differ.
///
/// `uses_cluster_port` tells whether the cluster addresses are used too.
pub(super) fn read_all(
    blocks: &[Block<'_>],
    uses_cluster_port: bool,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Vec<ListenerConfig>, ConfigError> {
    let mut listeners = Vec::new();
    let mut taken: Vec<(ListenAddress, String)> = Vec::new();
    for block in blocks {
        let listener = match block.label {
            "unix" => ListenerConfig::Unix(unix(block, warnings)?),
            label if LABELS.contains(&label) => ListenerConfig::Tcp(Box::new(tcp(block, warnings)?)),
            other => return Err(block.location.error(unknown_kind(other))),
        };
        if let ListenerConfig::Tcp(tcp) = &listener {
            let line = block.location.line;
            let api = (&tcp.address, format!("the API address of the listener on line {line}"));
            let cluster =
                (&tcp.cluster_address, format!("the cluster address of the listener on line {line}"));
            let has_cluster_port = uses_cluster_port && tcp.api == ListenerApi::Vault;
            for (address, name) in
                [Some(api), Some(cluster).filter(|_| has_cluster_port)].into_iter().flatten()
            {
                // Listeners may share a cluster address, because only one cluster port is opened.
                let is_cluster = |name: &str| name.starts_with("the cluster");
                let collides = |(other, of): &&(ListenAddress, String)| {
                    other.collides_with(address) && !(is_cluster(of) && is_cluster(&name))
                };
                if let Some((_, other)) = taken.iter().find(collides) {
                    let text =
                        format!("{address} is used twice: as {other}, and as {name}; change one of them");
                    return Err(block.location.error(text));
                }
                taken.push((address.clone(), name));
            }
        }
        listeners.push(listener);
    }
    Ok(listeners)
}

fn unknown_kind(kind: &str) -> String {
    let hint = nearest(kind, LABELS.iter().copied()).map(|name| format!("; did you mean \"{name}\"?"));
    let hint = hint.unwrap_or_else(|| format!("; supported are \"{}\"", LABELS.join("\", \"")));
    format!("unknown listener \"{}\"{hint}", printable(kind))
}

fn tcp(block: &Block<'_>, warnings: &mut Vec<ConfigWarning>) -> Result<TcpListenerConfig, ConfigError> {
    let (own_keys, port) = ListenerApi::defaults(block.label);
    let keys = [own_keys, &[TCP_KEYS]].concat();
    let section = block.open(&format!("listener \"{}\"", block.label), &keys, warnings)?;
    let api = ListenerApi::read(block.label, &section)?;
    let address = section.parsed_text("address", ListenAddress::parse)?;
    let address = address.unwrap_or_else(|| ListenAddress { host: "127.0.0.1".to_owned(), port });
    let cluster_address = match section.parsed_text("cluster_address", ListenAddress::parse)? {
        Some(given) => given,
        None => address.next_port().ok_or_else(|| {
            block
                .location
                .error("\"cluster_address\" is required, because there is no port after 65535 for it")
        })?,
    };
    let max_request_size =
        section.unsigned_or_default("max_request_size", warnings)?.filter(|size| *size > 0);
    Ok(TcpListenerConfig {
        api,
        address,
        cluster_address,
        tls: tls(&section, block, warnings)?,
        max_request_size_bytes: max_request_size.unwrap_or(DEFAULT_MAX_REQUEST_SIZE_BYTES),
        max_request_duration: section.duration("max_request_duration")?.filter(|limit| !limit.is_zero()),
        require_request_header: section.boolean("require_request_header")?.unwrap_or(false),
        timeouts: timeouts(&section)?,
        x_forwarded_for: x_forwarded_for(&section)?,
        proxy_protocol: proxy_protocol(&section, warnings)?,
        clients: clients(&section)?,
        custom_response_headers: custom_response_headers(&section)?,
        metrics: match section.block("telemetry")? {
            None => ListenerMetrics::default(),
            Some(block) => listener_metrics(&block, warnings)?,
        },
        key_holders: key_holders(&section)?,
    })
}

fn key_holders(section: &Section<'_>) -> Result<KeyHolderRestrictions, ConfigError> {
    let switch = |key: &str| section.boolean(key).map(|on| on.unwrap_or(false));
    Ok(KeyHolderRestrictions {
        no_rekey: switch("disable_unauthed_rekey_endpoints")?,
        no_generate_root: switch("disable_unauthed_generate_root_endpoints")?,
        no_unseal_reset: switch("disable_unauthed_unseal_reset")?,
    })
}

fn listener_metrics(
    block: &Block<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<ListenerMetrics, ConfigError> {
    let section = block.open("telemetry of listener \"tcp\"", &[TELEMETRY_KEYS], warnings)?;
    let switch = |key: &str| section.boolean(key).map(|on| on.unwrap_or(false));
    let metrics = ListenerMetrics {
        unauthenticated: switch("unauthenticated_metrics_access")?,
        disallowed: switch("disallow_metrics")?,
        only: switch("metrics_only")?,
    };
    if metrics.disallowed && metrics.only {
        return Err(block
            .location
            .error("disallow_metrics and metrics_only cannot be used together; keep one"));
    }
    Ok(metrics)
}

fn tls(
    section: &Section<'_>,
    block: &Block<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Option<ListenerTls>, ConfigError> {
    let path = |key: &str| section.string(key).map(|path| path.map(PathBuf::from));
    let (cert_file, key_file) = (path("tls_cert_file")?, path("tls_key_file")?);
    let client_ca_file = path("tls_client_ca_file")?;
    let require_and_verify_client_cert =
        section.boolean("tls_require_and_verify_client_cert")?.unwrap_or(false);
    let disable_client_certs = section.boolean("tls_disable_client_certs")?.unwrap_or(false);
    let blame = |key: &str| section.location(key).unwrap_or(&block.location);
    if section.boolean("tls_disable")?.unwrap_or(false) {
        if require_and_verify_client_cert {
            let text = "tls_require_and_verify_client_cert cannot be enforced with tls_disable; keep one";
            return Err(blame("tls_require_and_verify_client_cert").error(text));
        }
        return Ok(None);
    }
    let min_version = if matches!(section.string("tls_min_version")?.as_deref(), Some("tls10" | "tls11")) {
        section.warn("tls_min_version", "is insecure and not supported; \"tls12\" is used", warnings);
        TlsVersion::Tls12
    } else {
        section.parsed_text("tls_min_version", tls_version)?.unwrap_or(TlsVersion::Tls12)
    };
    let max_version = section.parsed_text("tls_max_version", tls_version)?;
    let cipher_suites = cipher_suites(section, warnings)?;
    let missing = |key: &str| {
        let remedy = match block.label {
            "kes" => "",
            _ => " (or tls_disable = true, which sends secrets unencrypted)",
        };
        block.location.error(format!("listener \"{}\" needs \"{key}\"{remedy}", block.label))
    };
    if require_and_verify_client_cert && disable_client_certs {
        let text = "tls_disable_client_certs and tls_require_and_verify_client_cert cannot be used together; keep one";
        return Err(blame("tls_disable_client_certs").error(text));
    }
    if require_and_verify_client_cert && client_ca_file.is_none() {
        let text = "tls_require_and_verify_client_cert needs \"tls_client_ca_file\", the CA certificates for client certificates";
        return Err(blame("tls_require_and_verify_client_cert").error(text));
    }
    if max_version.is_some_and(|max| max < min_version) {
        return Err(blame("tls_max_version").error("tls_max_version is below tls_min_version"));
    }
    Ok(Some(ListenerTls {
        cert_file: cert_file.ok_or_else(|| missing("tls_cert_file"))?,
        key_file: key_file.ok_or_else(|| missing("tls_key_file"))?,
        client_ca_file,
        require_and_verify_client_cert,
        disable_client_certs,
        min_version,
        max_version,
        cipher_suites,
    }))
}

fn tls_version(text: &str) -> Result<TlsVersion, String> {
    match text {
        "tls12" => Ok(TlsVersion::Tls12),
        "tls13" => Ok(TlsVersion::Tls13),
        "tls10" | "tls11" => {
            Err(format!("is \"{text}\", which is insecure and not supported; write \"tls12\""))
        }
        _ => Err("must be \"tls12\" or \"tls13\"".to_owned()),
    }
}

/// Cipher suites of rustls, by the names of Go and IANA.
const CIPHER_SUITES: &[&str] = &[
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
];

/// Returns the configured cipher suites that rustls has. Leaving out the others is safe, because it
/// only makes the list stricter.
fn cipher_suites(
    section: &Section<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Vec<String>, ConfigError> {
    let key = "tls_cipher_suites";
    // Go also has an older name for these two.
    let renamed =
        |suite: String| if suite.ends_with("_CHACHA20_POLY1305") { suite + "_SHA256" } else { suite };
    let (suites, others): (Vec<_>, Vec<_>) = section
        .strings(key)?
        .into_iter()
        .map(renamed)
        .partition(|suite| CIPHER_SUITES.contains(&suite.as_str()));
    let Some(other) = others.first() else { return Ok(suites) };
    let phrase = format!("has \"{}\", which is not supported", printable(other));
    // An empty list would permit all suites.
    if suites.is_empty() {
        let at = section.location(key).expect("a key whose value has just been read is there");
        let list = CIPHER_SUITES.join(", ");
        return Err(at.error(format!("{} {phrase}; supported are {list}", section.describe(key))));
    }
    section.warn(key, &format!("{phrase}; only {} are offered", suites.join(", ")), warnings);
    Ok(suites)
}

fn timeouts(section: &Section<'_>) -> Result<HttpTimeouts, ConfigError> {
    let default = HttpTimeouts::default();
    Ok(HttpTimeouts {
        read_header: section.duration("http_read_header_timeout")?.unwrap_or(default.read_header),
        read: section.duration("http_read_timeout")?.unwrap_or(default.read),
        write: section.duration("http_write_timeout")?.unwrap_or(default.write),
        idle: section.duration("http_idle_timeout")?.unwrap_or(default.idle),
    })
}

fn ip_ranges(section: &Section<'_>, key: &str) -> Result<Vec<IpRange>, ConfigError> {
    let parse = |text: &String| {
        let at = section.location(key).expect("a key whose value has just been read is there");
        IpRange::parse(text).map_err(|reason| at.error(format!("{} {reason}", section.describe(key))))
    };
    section.strings(key)?.iter().map(parse).collect()
}

fn proxy_protocol(
    section: &Section<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Option<ProxyProtocol>, ConfigError> {
    let (key, addresses_key) = ("proxy_protocol_behavior", "proxy_protocol_authorized_addrs");
    let authorized = ip_ranges(section, addresses_key)?;
    let behavior = section.string(key)?.filter(|behavior| !behavior.is_empty());
    let (Some(behavior), Some(at)) = (behavior, section.location(key)) else {
        if let Some(at) = section.location(addresses_key).filter(|_| !authorized.is_empty()) {
            warnings.push(at.warning(addresses_key, &format!("{addresses_key} has no effect without {key}")));
        }
        return Ok(None);
    };
    match (behavior.as_str(), authorized.is_empty()) {
        ("use_always" | "allow_authorized" | "deny_unauthorized", false) => {}
        // Vault trusts every peer then, so every client could choose its address.
        ("use_always", true) => warnings.push(at.warning(
            key,
            &format!(
                "client addresses in PROXY headers are ignored: list the load balancers in {addresses_key}"
            ),
        )),
        ("allow_authorized" | "deny_unauthorized", true) => {
            return Err(
                at.error(format!("{key} set but no {addresses_key} value: list the load balancers there"))
            );
        }
        _ => {
            let values = "\"use_always\", \"allow_authorized\" or \"deny_unauthorized\"";
            return Err(at.error(format!("{} must be {values}", section.describe(key))));
        }
    }
    Ok(Some(ProxyProtocol { authorized, deny_unauthorized: behavior == "deny_unauthorized" }))
}

fn x_forwarded_for(section: &Section<'_>) -> Result<XForwardedFor, ConfigError> {
    Ok(XForwardedFor {
        authorized: ip_ranges(section, "x_forwarded_for_authorized_addrs")?,
        hop_skips: section.unsigned("x_forwarded_for_hop_skips")?.unwrap_or(0),
        reject_not_authorized: section.boolean("x_forwarded_for_reject_not_authorized")?.unwrap_or(true),
        reject_not_present: section.boolean("x_forwarded_for_reject_not_present")?.unwrap_or(true),
    })
}

fn clients(section: &Section<'_>) -> Result<AllowList, ConfigError> {
    let key = "client_authorized_addrs";
    AllowList::parse(&section.strings(key)?).map_err(|reason| {
        let at = section.location(key).expect("a key whose value has just been read is there");
        at.error(format!("{} {reason}", section.describe(key)))
    })
}

fn custom_response_headers(section: &Section<'_>) -> Result<Vec<StatusHeaders>, ConfigError> {
    let mut groups = Vec::new();
    for block in section.labelled("custom_response_headers")? {
        let status = block.label;
        let digits = |c: char| c.is_ascii_digit() || c == 'x';
        if status != "default"
            && !(status.len() == 3
                && status.starts_with(['1', '2', '3', '4', '5'])
                && status.chars().all(digits))
        {
            let text = "custom_response_headers takes \"default\", a status such as \"200\", or a group such as \"4xx\"";
            return Err(block.location.error(text));
        }
        let mut headers = Vec::new();
        for item in block.items {
            let values = match &item.value {
                // The value of a header may contain commas, so a string is not split.
                Value::Scalar(text) => Some(vec![text.to_string()]),
                other => strings_of(other),
            };
            let values = values.ok_or_else(|| {
                let text = "a header in custom_response_headers takes a string or a list of strings";
                super::error::Location { file: block.location.file.clone(), line: item.line }.error(text)
            })?;
            if item.key.to_ascii_lowercase().starts_with("x-vault-") {
                return Err(block
                    .location
                    .error("custom_response_headers may not set headers that begin with X-Vault-"));
            }
            headers.push((item.key.clone(), values));
        }
        groups.push(StatusHeaders { status: status.to_owned(), headers });
    }
    Ok(groups)
}

fn unix(block: &Block<'_>, warnings: &mut Vec<ConfigWarning>) -> Result<UnixListenerConfig, ConfigError> {
    let section = block.open("listener \"unix\"", &[UNIX_KEYS, TCP_ONLY_KEYS, TCP_KEYS], warnings)?;
    if let Some(telemetry) = section.block("telemetry")? {
        let metrics = listener_metrics(&telemetry, warnings)?;
        if metrics.disallowed || metrics.only {
            let text = "disallow_metrics and metrics_only are supported only in a listener \"tcp\"";
            return Err(telemetry.location.error(text));
        }
    }
    for key in ["tls_cert_file", "tls_key_file", "tls_client_ca_file"] {
        if let Some(at) = section.location(key) {
            warnings.push(
                at.warning(key, "a listener \"unix\" uses HTTP without TLS: its TLS settings have no effect"),
            );
        }
    }
    let path = section.string("address")?.map(PathBuf::from);
    Ok(UnixListenerConfig {
        path: path.ok_or_else(|| {
            block.location.error("listener \"unix\" needs \"address\", the path of the socket")
        })?,
        mode: section.parsed_text("socket_mode", |text| {
            let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
            mode.ok_or_else(|| "must be an octal mode such as \"0660\"".to_owned())
        })?,
        user: section.string("socket_user")?,
        group: section.string("socket_group")?,
    })
}
