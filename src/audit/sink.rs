//! Where an audit device writes: a file, a socket or syslog.

use std::{
    fs::File,
    io::{self, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, ToSocketAddrs, UdpSocket},
    os::unix::net::{UnixDatagram, UnixStream},
    time::Duration,
};

use rustix::fs::{FlockOperation, flock};

use super::{
    AllowedDevices, DeviceKind,
    file::{length_without_partial_entry, line_start, open_file},
    settings::DeviceConfig,
};
use crate::{logical::time::parse_duration_s, state::blocking_if};

/// Time limit for connecting, and for writing unless the device has the option `write_timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// The open destination of a device.
pub(super) enum Sink {
    File { file: File, length: u64 },
    Stdout,
    Tcp(TcpStream),
    Udp(UdpSocket),
    Unix(UnixStream),
    UnixDatagram(UnixDatagram),
    Syslog { socket: UnixDatagram, head: String },
    Discard,
}

impl Sink {
    /// Opens the file or socket of a device.
    ///
    /// # Errors
    /// The reason why this node cannot write to it.
    pub fn open(config: &DeviceConfig, allowed: &AllowedDevices) -> Result<Self, String> {
        let option = |name: &str| config.option(name);
        match config.kind {
            _ if allowed.discard => Ok(Self::Discard),
            DeviceKind::File => match config.file_path() {
                "stdout" => Ok(Self::Stdout),
                "discard" => Ok(Self::Discard),
                path => {
                    let (file, length) = open_file(path, config, allowed)?;
                    Ok(Self::File { file, length })
                }
            },
            DeviceKind::Syslog => {
                let socket = UnixDatagram::unbound().map_err(|e| e.to_string())?;
                let syslog = &allowed.syslog;
                socket.connect(syslog).map_err(|e| format!("{}: {e}", syslog.display()))?;
                let facility = facility(option("facility").unwrap_or("AUTH")).unwrap_or(4);
                // Informational (RFC 5424, section 6.2.1).
                let head = format!("<{}>{}: ", facility * 8 + 6, option("tag").unwrap_or("vault"));
                Ok(Self::Syslog { socket, head })
            }
            DeviceKind::Socket => {
                let address = option("address").unwrap_or_default();
                open_socket(address, config).map_err(|error| format!("{address}: {error}"))
            }
        }
    }

    /// Removes a partial entry that a killed process left at the end of a file. No request was told
    /// that it is recorded. If the file can only be appended to, ends the line instead.
    pub fn end_partial_line(&mut self, config: &DeviceConfig) -> Result<(), String> {
        let Self::File { file, length } = self else { return Ok(()) };
        // A device that was just disabled may still write to the file. It holds a shared lock
        // meanwhile.
        if flock(&*file, FlockOperation::NonBlockingLockExclusive).is_ok() {
            let line_start = line_start(config);
            // Without read access, a partial line cannot be recognized.
            let whole = length_without_partial_entry(file, *length, line_start.as_bytes()).unwrap_or(*length);
            if whole < *length && file.set_len(whole).is_ok() {
                tracing::warn!(
                    device = config.path,
                    bytes = *length - whole,
                    "removed a partial audit entry that a killed process had left"
                );
                *length = whole;
            } else if whole < *length {
                file.write_all(b"\n").map_err(|error| error.to_string())?;
                *length += 1;
            }
        }
        // Some file systems do not support locks.
        let _ = flock(&*file, FlockOperation::NonBlockingLockShared);
        Ok(())
    }

    /// Writes lines. For datagrams and syslog, this must be a single line.
    pub fn write(&mut self, lines: &str) -> io::Result<()> {
        let all = lines.as_bytes();
        match self {
            Self::File { file, length } => {
                if let Err(error) = file.write_all(all) {
                    // A partial line would break the chain.
                    file.set_len(*length)?;
                    return Err(error);
                }
                *length += all.len() as u64;
                Ok(())
            }
            Self::Stdout => {
                let mut out = io::stdout().lock();
                out.write_all(all)?;
                out.flush()
            }
            Self::Tcp(stream) => stream.write_all(all),
            Self::Unix(stream) => stream.write_all(all),
            Self::Udp(socket) => socket.send(all).map(drop),
            Self::UnixDatagram(socket) => socket.send(all).map(drop),
            Self::Syslog { socket, head } => {
                socket.send(format!("{head}{}", lines.trim_end()).as_bytes()).map(drop)
            }
            Self::Discard => Ok(()),
        }
    }
}

/// Connects to the address of a socket device.
fn open_socket(address: &str, config: &DeviceConfig) -> io::Result<Sink> {
    let timeout = config.option("write_timeout").and_then(timeout).unwrap_or(DEFAULT_TIMEOUT);
    let kind = config.option("socket_type").unwrap_or("tcp");
    match kind {
        "unix" => {
            let stream = UnixStream::connect(address)?;
            stream.set_write_timeout(Some(timeout))?;
            return Ok(Sink::Unix(stream));
        }
        "unixgram" => {
            let socket = UnixDatagram::unbound()?;
            socket.connect(address)?;
            socket.set_write_timeout(Some(timeout))?;
            return Ok(Sink::UnixDatagram(socket));
        }
        _ => {}
    }
    // An address without a host means this machine, as in Go.
    let address = if address.starts_with(':') { format!("localhost{address}") } else { address.to_owned() };
    let mut found = address.to_socket_addrs()?.filter(|found| match kind.as_bytes().last() {
        Some(b'4') => found.is_ipv4(),
        Some(b'6') => found.is_ipv6(),
        _ => true,
    });
    let none = || io::Error::new(io::ErrorKind::NotFound, "the host has no address for this socket_type");
    let found = found.next().ok_or_else(none)?;
    if kind.starts_with("udp") {
        let any: IpAddr =
            if found.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(found)?;
        return Ok(Sink::Udp(socket));
    }
    let stream = TcpStream::connect_timeout(&found, DEFAULT_TIMEOUT)?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(Sink::Tcp(stream))
}

/// Parses the option `write_timeout`, a duration of at least one second.
pub(super) fn timeout(text: &str) -> Option<Duration> {
    let seconds = parse_duration_s(&text.into()).and_then(|seconds| u64::try_from(seconds).ok())?;
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

/// Whether the device sends each line as a datagram.
pub(super) fn sends_datagrams(config: &DeviceConfig) -> bool {
    match config.kind {
        DeviceKind::File => false,
        DeviceKind::Syslog => true,
        DeviceKind::Socket => {
            config.option("socket_type").is_some_and(|kind| kind.starts_with("udp") || kind == "unixgram")
        }
    }
}

/// Returns the number of a syslog facility such as `AUTH` (RFC 5424, section 6.2.1).
pub(super) fn facility(name: &str) -> Option<u8> {
    let name = name.to_ascii_uppercase();
    const NAMES: [&str; 12] = [
        "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON", "AUTHPRIV", "FTP",
    ];
    if let Some(number) = name.strip_prefix("LOCAL").and_then(|number| number.parse::<u8>().ok()) {
        return (number < 8).then_some(16 + number);
    }
    NAMES.iter().position(|known| *known == name.as_str()).and_then(|at| u8::try_from(at).ok())
}

/// Checks that this node can open the file or socket of an audit device.
///
/// # Errors
/// The reason why this node cannot write to it.
pub(super) fn try_open(config: &DeviceConfig, allowed: &AllowedDevices) -> Result<(), String> {
    blocking_if(true, || Sink::open(config, allowed).map(drop))
}
