//! The program as a child process.
//!
//! It stays in the process group of this process, so a terminal and job control treat both as one.

use std::{fs, io, process::Command, time::Duration};

use futures_util::future::select_all;
use rustix::{
    process::{Pid, Signal, WaitOptions, getpgid, kill_process, wait},
    termios::tcgetpgrp,
};
use tokio::signal::unix::{self, SignalKind};

/// Time between SIGTERM and SIGKILL.
pub const TIME_TO_STOP: Duration = Duration::from_secs(10);

/// The forwarded signals that a terminal sends to all processes in its foreground.
const TERMINAL_SIGNALS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::WINCH];
/// The other forwarded signals.
const OTHER_SIGNALS: [Signal; 6] =
    [Signal::TERM, Signal::HUP, Signal::USR1, Signal::USR2, Signal::ALARM, Signal::ABORT];

/// A running program.
pub struct Child {
    pid: Pid,
    signals: Vec<(Signal, unix::Signal)>,
}

impl Child {
    /// Starts the program. The caller must be in a runtime.
    pub fn start(mut command: Command) -> io::Result<Self> {
        // With a handler, the program would not inherit that a signal is ignored, as after `nohup`.
        let ignored = ignored_signals().unwrap_or_default();
        let forwarded = TERMINAL_SIGNALS.into_iter().chain(OTHER_SIGNALS);
        let handled = forwarded.filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0);
        let listen = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        let signals = handled.chain([Signal::CHILD]).map(listen).collect::<io::Result<_>>()?;
        // SIGKILL cannot be forwarded, and without this process nothing renews the leases.
        crate::secret::end_with_parent(&mut command);
        Ok(Self { pid: Pid::from_child(&command.spawn()?), signals })
    }

    /// Forwards signals until the program ends. Returns its exit code, as a shell reports it.
    ///
    /// # Cancel safety
    /// No signal and no exit code is lost.
    pub async fn wait(&mut self) -> i32 {
        loop {
            // The first process of a container also reaps orphans.
            while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
                if pid == self.pid {
                    return status.exit_status().unwrap_or(128 + status.terminating_signal().unwrap_or(0));
                }
            }
            let at = select_all(self.signals.iter_mut().map(|(_, stream)| Box::pin(stream.recv()))).await.1;
            match self.signals[at].0 {
                Signal::CHILD => {}
                signal if TERMINAL_SIGNALS.contains(&signal) && self.is_in_foreground() => {}
                signal => self.send(signal),
            }
        }
    }

    /// Asks the program to end, and kills it if it does not.
    pub async fn stop(mut self) {
        self.send(Signal::TERM);
        if tokio::time::timeout(TIME_TO_STOP, self.wait()).await.is_err() {
            self.send(Signal::KILL);
            self.wait().await;
        }
    }

    fn send(&self, signal: Signal) {
        // This fails only if the program has changed its user.
        kill_process(self.pid, signal).ok();
    }

    fn is_in_foreground(&self) -> bool {
        let foreground = fs::File::open("/dev/tty").ok().and_then(|terminal| tcgetpgrp(terminal).ok());
        foreground.is_some_and(|group| getpgid(Some(self.pid)) == Ok(group))
    }
}

/// Returns the bit mask of the signals that this process ignores. `None` without Linux's `/proc`.
fn ignored_signals() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?.trim(), 16).ok()
}
