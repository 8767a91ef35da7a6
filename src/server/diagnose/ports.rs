//! Checks that the addresses of the listeners are valid on this machine and not in use.

use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use super::{Check, Status};
use crate::config::{ListenAddress, ListenerConfig, ServerConfig};

/// Checks that the API and cluster ports are free. With `in_use`, a busy port is only a warning.
/// `in_use` is true if a server uses the data directory, and probably the ports, too.
pub(super) fn check(config: &ServerConfig, in_use: bool) -> Check {
    let mut checks = Vec::new();
    let mut cluster_port = config.cluster_listener();
    for listener in &config.listeners {
        match listener {
            ListenerConfig::Tcp(tcp) => {
                checks.push(port("Check API Port", &tcp.address, in_use));
                if let Some(tcp) = cluster_port.take() {
                    checks.push(port("Check Cluster Port", &tcp.cluster_address, in_use));
                }
            }
            ListenerConfig::Unix(unix) => checks.push(socket(&unix.path, in_use)),
        }
    }
    Check::group("Check Ports", checks)
}

fn port(name: &str, address: &ListenAddress, in_use: bool) -> Check {
    let text = address.to_string();
    let bound = text.to_socket_addrs().and_then(|all| TcpListener::bind(&all.collect::<Vec<_>>()[..]));
    let error = match bound {
        Ok(_) => return Check::ok(name, format!("{text} is free")),
        Err(error) => error,
    };
    let (message, advice) = match error.kind() {
        io::ErrorKind::AddrInUse => {
            ("is in use", "stop the process that uses it (see ss -ltnp), or choose another port")
        }
        io::ErrorKind::AddrNotAvailable => {
            ("is not an address of this machine", "choose an address from \"ip address\", or 0.0.0.0 for all")
        }
        io::ErrorKind::PermissionDenied => {
            ("needs a privilege", "choose a port above 1023, or give the server CAP_NET_BIND_SERVICE")
        }
        _ => ("cannot be bound", "see the system's error for this address"),
    };
    let message = format!("{text} {message}: {error}");
    if in_use && error.kind() == io::ErrorKind::AddrInUse {
        return Check::warn(
            name,
            message,
            "a running server probably uses it: stop that server before you start another one",
        );
    }
    Check::new(name, Status::Fail, message, advice.to_owned())
}

fn socket(path: &Path, in_use: bool) -> Check {
    const NAME: &str = "Check Unix Socket";
    let shown = path.display();
    let directory = path.parent().filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !directory.is_dir() {
        return Check::fail(
            NAME,
            format!("the directory of {shown} does not exist"),
            format!("mkdir -p {}", directory.display()),
        );
    }
    match path.symlink_metadata() {
        Ok(about) if !about.file_type().is_socket() => Check::fail(
            NAME,
            format!("{shown} exists and is not a socket"),
            "choose another path, or remove the file",
        ),
        Ok(_) if in_use => {
            Check::warn(NAME, format!("{shown} exists"), "it probably belongs to the running server")
        }
        _ => Check::ok(NAME, format!("{shown} can be created")),
    }
}
