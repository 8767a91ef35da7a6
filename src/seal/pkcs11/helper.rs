//! The helper process that loads the PKCS#11 module. Its standard input is a socket to the node.
//!
//! One thread reads the socket, so that the process ends with its node even if a call hangs. The
//! other thread calls the module. The process ends itself with SIGKILL: modules can crash in
//! `exit`.

use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::panic::PanicHookInfo;
use std::sync::mpsc;
use std::thread;

use rustix::process::{Resource, Signal, getpid, getrlimit, kill_process};

use super::protocol::{self, Failure, HelperReply, HelperRequest};
use super::token::HsmToken;
use crate::secret;

/// Command line argument that starts this program as a helper process for a PKCS#11 module.
pub const HELPER_ROLE: &str = "hsm-helper";

/// Runs the helper process: serves requests from standard input until the socket is closed.
///
/// Then kills the process. Returns an exit code only if standard input is not a socket.
#[must_use]
pub fn serve() -> i32 {
    let stream = io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from);
    let stream = stream.and_then(|stream| stream.peer_addr().map(|_| stream));
    let Ok(mut input) = stream else { return 1 };
    let Ok(output) = input.try_clone() else { return 1 };
    protect();
    let (requests, queue) = mpsc::sync_channel(1);
    let worker = thread::Builder::new().name("hsm-module".to_owned()).spawn(move || work(&queue, output));
    if worker.is_err() {
        return 1;
    }
    while let Ok(Some(request)) = protocol::read_request(&mut input) {
        if requests.send(request).is_err() {
            break;
        }
    }
    end()
}

/// Prevents core dumps, and swapping if memory locking is unlimited.
/// Panics are logged without their messages.
fn protect() {
    std::panic::set_hook(Box::new(log_panic));
    // A sandbox may forbid these calls. The node has already logged that for itself.
    let _ = secret::disable_core_dumps();
    if getrlimit(Resource::Memlock).current.is_none() {
        use rustix::mm::{MlockAllFlags, mlockall};
        let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    }
}

/// Logs the location of a panic without its message, which may contain the PIN or a key.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    // The node may have closed its end.
    let _ = writeln!(io::stderr(), "the HSM helper process panicked at {place}");
}

fn work(queue: &mpsc::Receiver<HelperRequest>, mut output: UnixStream) {
    let mut token = None;
    while let Ok(request) = queue.recv() {
        let reply = answer(&mut token, request).unwrap_or_else(HelperReply::Failed);
        if protocol::write_reply(&mut output, &reply).is_err() {
            break;
        }
    }
    end();
}

fn answer(token: &mut Option<HsmToken>, request: HelperRequest) -> Result<HelperReply, Failure> {
    if let HelperRequest::Open(target) = request {
        let (opened, facts) = HsmToken::open(target)?;
        *token = Some(opened);
        return Ok(HelperReply::Opened(facts));
    }
    let Some(token) = token else {
        return Err(Failure::Unavailable(
            "the helper process got a request before a token was opened".to_owned(),
        ));
    };
    match request {
        HelperRequest::Open(_) => unreachable!("it is handled above"),
        HelperRequest::Login(pin) => token.login(&pin).map(|()| HelperReply::Done),
        HelperRequest::Encrypt { kek, aad } => {
            token.encrypt(&kek, &aad).map(|(key_id, blob)| HelperReply::Sealed { key_id, blob })
        }
        HelperRequest::Decrypt { blob, aad } => token.decrypt(&blob, &aad).map(HelperReply::Kek),
        HelperRequest::Random { len } => {
            Ok(token.random(len)?.map_or(HelperReply::NoRandom, HelperReply::Random))
        }
        HelperRequest::Facts => token.facts().map(HelperReply::Facts),
        HelperRequest::Generate { rotate } => token.generate(rotate).map(|()| HelperReply::Done),
        HelperRequest::Object(id, call) => token.call_object(&id, &call),
    }
}

fn end() -> i32 {
    // SIGKILL runs no code of the module any more.
    let _ = kill_process(getpid(), Signal::KILL);
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process has only one panic hook, so this test runs itself in a child process.
    #[test]
    fn helper_panic_is_logged_without_its_message() {
        const PANICS: &str = "KEYSTEAD_TEST_HELPER_PANICS";
        let value = "canary-helper-91c4";
        if std::env::var_os(PANICS).is_some() {
            protect();
            panic!("cannot work with {value}");
        }
        let name = "seal::pkcs11::helper::tests::helper_panic_is_logged_without_its_message";
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        let output = command.args(["--exact", name, "--nocapture"]).env(PANICS, "1").output().unwrap();
        let told = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(told.contains("panicked at src/seal/pkcs11/helper.rs:") && !told.contains(value), "{told}");
    }
}
