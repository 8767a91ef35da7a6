//! The node's side of a helper process: starts it, exchanges messages with a deadline, and ends it.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::helper::HELPER_ROLE;
use super::protocol::{self, HelperReply, HelperRequest};
use crate::config::is_secret_variable;
use crate::secret::SecretString;

/// Maximum time for a killed process to end.
/// A process that waits for a broken device may need longer.
const REAP_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum length in bytes at which an environment variable is compared with the PIN.
const SHORTEST_PIN: usize = 4;

/// A helper process that has loaded a PKCS#11 module. Dropping this value kills the process.
pub(super) struct HelperProcess {
    child: Child,
    stream: UnixStream,
}

/// Why a helper process did not reply. The process cannot be used any more.
#[derive(Debug)]
pub(super) enum HelperError {
    /// The deadline expired.
    Timeout,
    /// The process ended, or sent an invalid message.
    Disconnected(io::Error),
}

impl HelperProcess {
    /// Starts `program` as a helper process, without the environment variables that have `pin` or another secret.
    pub(super) fn start(program: &Path, pin: &SecretString) -> io::Result<Self> {
        let (ours, theirs) = StdUnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut command = Command::new(program);
        command
            .arg(HELPER_ROLE)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            // The output of a module must not appear in the output of a command.
            .stdout(Stdio::null())
            // Ctrl-C in a terminal must end only the node, which then ends its helpers.
            .process_group(0)
            .kill_on_drop(true);
        // Another variable may have a copy of the PIN. Shorter values are not PINs and may occur by chance.
        let holds_pin =
            |value: &OsStr| pin.len() >= SHORTEST_PIN && value.as_bytes() == pin.expose().as_bytes();
        for (name, _) in std::env::vars_os()
            .filter(|(name, value)| holds_pin(value) || is_secret_variable(&name.to_string_lossy()))
        {
            command.env_remove(name);
        }
        let child = command.spawn()?;
        Ok(Self { child, stream: UnixStream::from_std(ours)? })
    }

    /// Sends a request and waits for the reply, at most for the duration `within`.
    ///
    /// # Cancel safety
    /// Not cancel-safe: if the future is dropped, the process must be dropped too.
    pub(super) async fn exchange(
        &mut self,
        request: &HelperRequest,
        within: Duration,
    ) -> Result<HelperReply, HelperError> {
        match timeout(within, self.exchange_forever(request)).await {
            Ok(answered) => answered.map_err(HelperError::Disconnected),
            Err(_) => Err(HelperError::Timeout),
        }
    }

    async fn exchange_forever(&mut self, request: &HelperRequest) -> io::Result<HelperReply> {
        self.stream.write_all(&protocol::encode_message(request)?).await?;
        let mut prefix = [0; 4];
        self.stream.read_exact(&mut prefix).await?;
        let mut body = Zeroizing::new(vec![0; protocol::body_len(prefix)?]);
        self.stream.read_exact(&mut body).await?;
        protocol::decode_message(&body)
    }

    /// Kills the process. If it had already ended by itself, returns how it ended.
    pub(super) async fn end(mut self) -> Option<String> {
        drop(self.stream);
        let early = self.child.try_wait().ok().flatten();
        // It may have ended already.
        let _ = self.child.start_kill();
        let status = match timeout(REAP_TIMEOUT, self.child.wait()).await {
            Ok(Ok(status)) => early.unwrap_or(status),
            _ => return None,
        };
        match (status.signal(), status.code()) {
            (Some(9), _) => None,
            (Some(signal), _) => Some(format!("it crashed with signal {signal}")),
            (None, Some(code)) => Some(format!("it ended with exit code {code}")),
            (None, None) => None,
        }
    }
}
