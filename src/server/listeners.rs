//! Binds the listeners of a server and loads their settings.

use std::{
    fs, io,
    net::{TcpListener, ToSocketAddrs as _},
    os::unix::{
        fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown},
        net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use keystead_tls::{ApiTls, ApiTlsFiles, MinVersion};
use rustix::process::{Resource, getrlimit};
use tokio::sync::watch;

use super::{CommandError, tls_source};
use crate::{
    api::{
        self, ListenerRules, MAX_CONNECTIONS, MinioApi, ResponseHeaders, ShutdownOutcome, Socket, VaultApi,
        VaultApiWithConsole, kes::KesApi,
    },
    config::{
        ListenAddress, ListenerApi, ListenerConfig, ListenerTls, ServerConfig, TcpListenerConfig, TlsVersion,
        UnixListenerConfig,
    },
    core::Core,
};

/// A bound listener of the HTTP API, with its certificate and its settings.
pub struct Listener {
    /// The bound socket.
    pub socket: Socket,
    /// The TLS certificate. `None` for plain HTTP.
    pub tls: Option<Arc<ApiTls>>,
    /// Limits of the listener, and its requirements for requests.
    pub rules: Arc<ListenerRules>,
    api: ListenerApi,
    /// Whether a listener of the Vault API also serves the web console.
    has_console: bool,
    /// The file of a Unix socket. It is removed when the listener is dropped.
    file: Option<SocketFile>,
}

/// The file of a Unix socket. It is removed when this value is dropped.
struct SocketFile {
    path: PathBuf,
    /// Its inode and the time of its creation. The next server may have bound the path meanwhile.
    id: Option<(u64, i64, i64)>,
}

impl SocketFile {
    fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), id: Self::id_at(path) }
    }

    fn id_at(path: &Path) -> Option<(u64, i64, i64)> {
        fs::symlink_metadata(path).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()))
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if Self::id_at(&self.path) == self.id {
            // The next start replaces a file that stays.
            drop(fs::remove_file(&self.path));
        }
    }
}

impl Listener {
    /// Binds the socket of a listener and loads its certificate.
    ///
    /// # Errors
    /// If the port, the socket or the certificate cannot be used, with the remedy.
    pub fn open(config: &ListenerConfig, server: &ServerConfig) -> Result<Self, CommandError> {
        match config {
            ListenerConfig::Tcp(tcp) => Ok(Self {
                socket: Socket::Tcp(bind(&tcp.address)?),
                tls: load_tls(tcp.tls.as_ref())?,
                rules: Arc::new(rules(tcp, server)?),
                api: tcp.api.clone(),
                has_console: server.ui,
                file: None,
            }),
            ListenerConfig::Unix(unix) => {
                let socket = bind_unix(unix)?;
                let rules = ListenerRules {
                    max_request_duration: server.default_max_request_duration,
                    max_connections: max_connections(server),
                    ..ListenerRules::default()
                };
                Ok(Self {
                    socket: Socket::Unix(socket),
                    tls: None,
                    rules: Arc::new(rules),
                    api: ListenerApi::Vault,
                    has_console: false,
                    file: Some(SocketFile::new(&unix.path)),
                })
            }
        }
    }

    /// Adds response headers with the host name and the node id, if they are configured.
    pub fn add_node_headers(&mut self, server: &ServerConfig, node_id: &str) {
        let headers = &mut Arc::make_mut(&mut self.rules).headers;
        if server.enable_response_header_hostname {
            let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
            headers.add("x-vault-hostname", &name);
        }
        if server.enable_response_header_raft_node_id {
            headers.add("x-vault-raft-node-id", node_id);
        }
    }

    /// Describes the listener for the settings that the server prints at its start.
    pub fn describe(&self, cluster_addr: &str) -> String {
        let tls = if self.tls.is_some() { "enabled" } else { "disabled" };
        match &self.socket {
            Socket::Tcp(listener) => {
                let address = listener.local_addr().map(|a| a.to_string()).unwrap_or_default();
                let detail = match self.api.mount() {
                    Some(mount) => format!("mount: \"{mount}\""),
                    None => format!("cluster address: \"{cluster_addr}\""),
                };
                format!("{} (addr: \"{address}\", {detail}, tls: \"{tls}\")", self.api.kind())
            }
            Socket::Unix(_) => {
                let path = self.file.as_ref().map(|file| file.path.display().to_string());
                format!("unix (addr: \"{}\", tls: \"{tls}\")", path.unwrap_or_default())
            }
        }
    }

    /// Serves the API of the listener until `stop` becomes true. See [`api::serve`].
    pub async fn serve(self, core: Arc<Core>, stop: watch::Receiver<bool>) -> io::Result<ShutdownOutcome> {
        let Self { socket, tls, rules, api, has_console, file: _file } = self;
        let tls = tls.as_ref().map(tls_source);
        match api {
            ListenerApi::Vault if has_console => {
                let front_end = VaultApiWithConsole { rules: Arc::clone(&rules), has_tls: tls.is_some() };
                api::serve(socket, tls, core, rules, front_end, stop).await
            }
            ListenerApi::Vault => api::serve(socket, tls, core, rules, VaultApi, stop).await,
            ListenerApi::Kes(config) => {
                let front_end = KesApi::new(Arc::clone(&core), config, stop.clone());
                api::serve(socket, tls, core, rules, front_end, stop).await
            }
            ListenerApi::Minio { mount } => {
                api::serve(socket, tls, core, rules, MinioApi::new(&mount), stop).await
            }
        }
    }
}

fn rules(tcp: &TcpListenerConfig, server: &ServerConfig) -> Result<ListenerRules, CommandError> {
    Ok(ListenerRules {
        max_body_bytes: usize::try_from(tcp.max_request_size_bytes).unwrap_or(usize::MAX),
        max_request_duration: tcp.max_request_duration.unwrap_or(server.default_max_request_duration),
        timeouts: tcp.timeouts,
        max_connections: max_connections(server),
        x_forwarded_for: tcp.x_forwarded_for.clone(),
        proxy_protocol: tcp.proxy_protocol.clone(),
        clients: tcp.clients.clone(),
        require_request_header: tcp.require_request_header,
        metrics: tcp.metrics,
        key_holders: tcp.key_holders,
        headers: ResponseHeaders::parse(&tcp.custom_response_headers).map_err(CommandError)?,
    })
}

/// Maximum number of connections of one listener.
/// All listeners share half of the files that this process may open; the rest is for replication
/// and storage.
fn max_connections(server: &ServerConfig) -> usize {
    // No limit counts as the highest.
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    (files.unwrap_or(usize::MAX) / 2 / server.listeners.len().max(1)).clamp(8, MAX_CONNECTIONS)
}

/// Binds a TCP port. The error names the address and the remedy.
pub fn bind(address: &ListenAddress) -> Result<TcpListener, CommandError> {
    let text = address.to_string();
    let failed = |error: io::Error| {
        let remedy = match error.kind() {
            io::ErrorKind::AddrInUse => {
                "bind: address already in use: another process is using it; stop that process or choose another address"
            }
            io::ErrorKind::AddrNotAvailable => {
                "bind: cannot assign requested address: this machine does not have this address"
            }
            io::ErrorKind::PermissionDenied => "bind: permission denied: ports below 1024 need a privilege",
            _ => "bind failed",
        };
        CommandError(format!("Error initializing listener of type tcp: listen tcp {text}: {remedy}"))
    };
    let addresses: Vec<_> = text.to_socket_addrs().map_err(failed)?.collect();
    TcpListener::bind(&addresses[..]).map_err(failed)
}

/// Binds a Unix socket.
/// Replaces the socket file of a server that has ended, but no other file and no socket in use.
fn bind_unix(config: &UnixListenerConfig) -> Result<UnixListener, CommandError> {
    let path = &config.path;
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        CommandError(format!("Error initializing listener of type unix: {}: {what}: {error}", path.display()))
    };
    match fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            return Err(failed("cannot be replaced", &"this file is not a socket; move it away"));
        }
        Ok(_) if UnixStream::connect(path).is_ok() => {
            return Err(failed(
                "already in use",
                &"another process is using it; stop that process or choose another path",
            ));
        }
        Ok(_) => fs::remove_file(path).map_err(|e| failed("cannot be replaced", &e))?,
        Err(_) => {}
    }
    let listener = UnixListener::bind(path).map_err(|e| failed("bind failed", &e))?;
    if let Some(mode) = config.mode {
        let mode = fs::Permissions::from_mode(mode);
        fs::set_permissions(path, mode).map_err(|e| failed("socket_mode cannot be set", &e))?;
    }
    let user = config.user.as_deref().map(|name| numeric_id("/etc/passwd", name)).transpose();
    let group = config.group.as_deref().map(|name| numeric_id("/etc/group", name)).transpose();
    let user = user.map_err(|e| failed("socket_user", &e))?;
    let group = group.map_err(|e| failed("socket_group", &e))?;
    if user.is_some() || group.is_some() {
        chown(path, user, group).map_err(|e| failed("the owner cannot be set", &e))?;
    }
    Ok(listener)
}

/// Returns the numeric id of a user or group. `name` may be the id itself.
/// `table` is `/etc/passwd` or `/etc/group`.
fn numeric_id(table: &str, name: &str) -> Result<u32, String> {
    if let Ok(number) = name.parse() {
        return Ok(number);
    }
    let text = fs::read_to_string(Path::new(table)).map_err(|e| format!("{table} cannot be read: {e}"))?;
    let line = text.lines().find(|line| line.split(':').next() == Some(name));
    line.and_then(|line| line.split(':').nth(2)?.parse().ok())
        .ok_or_else(|| format!("{table} does not have this name; use the numeric id"))
}

/// Converts the TLS settings of a listener to the type that loads the files.
pub(super) fn tls_files(tls: &ListenerTls) -> ApiTlsFiles {
    ApiTlsFiles {
        cert_file: tls.cert_file.clone(),
        key_file: tls.key_file.clone(),
        client_ca_file: tls.client_ca_file.clone(),
        require_client_cert: tls.require_and_verify_client_cert,
        disable_client_certs: tls.disable_client_certs,
        min_version: match tls.min_version {
            TlsVersion::Tls12 => MinVersion::Tls12,
            TlsVersion::Tls13 => MinVersion::Tls13,
        },
        only_tls12: tls.max_version == Some(TlsVersion::Tls12),
        cipher_suites: tls.cipher_suites.clone(),
    }
}

/// Loads the certificate and key of a listener. `None` if TLS is disabled.
pub(super) fn load_tls(tls: Option<&ListenerTls>) -> Result<Option<Arc<ApiTls>>, CommandError> {
    let Some(tls) = tls else { return Ok(None) };
    let loaded = ApiTls::load(tls_files(tls))
        .map_err(|e| CommandError(format!("Error initializing listener of type tcp: {e}")))?;
    Ok(Some(Arc::new(loaded)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unix(path: PathBuf) -> UnixListenerConfig {
        UnixListenerConfig { path, mode: Some(0o600), user: None, group: None }
    }

    #[test]
    fn a_server_removes_only_its_own_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let start = || (bind_unix(&unix(path.clone())).unwrap(), SocketFile::new(&path));
        let first = start();
        fs::remove_file(&path).unwrap();
        let second = start();
        drop(first);
        assert!(path.exists());
        drop(second);
        assert!(!path.exists());
    }

    #[test]
    fn only_an_unused_socket_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        let first = bind_unix(&unix(path.clone())).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let refused = bind_unix(&unix(path.clone())).unwrap_err().0;
        assert!(refused.contains("another process is using it"), "{refused}");
        drop(first);
        drop(bind_unix(&unix(path.clone())).unwrap());
        let file = dir.path().join("notes.txt");
        fs::write(&file, "keep").unwrap();
        assert!(bind_unix(&unix(file.clone())).unwrap_err().0.contains("not a socket"));
        assert_eq!(fs::read_to_string(&file).unwrap(), "keep");
        let nobody = UnixListenerConfig { user: Some("no-such-user".to_owned()), ..unix(path) };
        assert!(bind_unix(&nobody).unwrap_err().0.contains("socket_user"));
    }

    #[test]
    fn user_name_is_converted_to_its_id() {
        assert_eq!(numeric_id("/etc/passwd", "root"), Ok(0));
        assert_eq!(numeric_id("/etc/passwd", "17"), Ok(17));
        assert!(numeric_id("/etc/passwd", "no-such-user").is_err());
    }
}
