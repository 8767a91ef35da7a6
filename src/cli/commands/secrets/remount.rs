//! `secrets move` and `auth move`.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::super::logical::trim_path;
use crate::cli::{Context, Error, Invocation, Outcome};

/// Time between two checks of the status of the move.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum time to wait for the end of the move. It continues on the server.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Runs `secrets move`, which moves a secrets engine to another path.
pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    remount(invocation, "", "secrets engine")
}

/// Runs `auth move`, which moves an auth method to another path.
pub fn run_auth(invocation: &mut Invocation<'_, '_>) -> Outcome {
    remount(invocation, "auth/", "auth method")
}

fn remount(invocation: &mut Invocation<'_, '_>, area: &str, what: &str) -> Outcome {
    invocation.expect_args(2)?;
    let [from, to] = [0, 1].map(|at: usize| format!("{}/", trim_path(&invocation.args[at])));
    let session = invocation.session()?;
    let body = json!({ "from": format!("{area}{from}"), "to": format!("{area}{to}") });
    let response = session
        .send("POST", "sys/remount", Some(&body))
        .context(&format!("Error moving {what} {from} to {to}"))?;
    let id = response.and_then(|secret| secret.data).unwrap_or_default().remove("migration_id");
    let Some(Value::String(id)) = id else {
        // The server has already moved the mount.
        invocation.ui.output(&format!("Success! Moved {what} {from} to {to}"));
        return Ok(());
    };
    let with_id = format!("{what} {from} to {to}, with migration ID {id}");
    invocation.ui.output(&format!("Started moving {with_id}"));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = match session.read(&format!("sys/remount/status/{id}"), &[]) {
            Ok(response) => response,
            // Moving an auth method revokes its tokens, possibly including the current one.
            Err(error) if !area.is_empty() && error.status() == Some(403) => {
                invocation.ui.warn(&format!(
                    "The server continues the move, but refuses the current token. If this auth method issued the token, it was revoked: log in at {to}"
                ));
                return Ok(());
            }
            Err(error) => {
                let doing = format!("Error checking migration status of {what} {from} to {to}");
                return Err(Error::api(&doing, &error));
            }
        };
        match status(response.and_then(|secret| secret.data).unwrap_or_default().get("migration_info")) {
            Status::Success => {
                invocation.ui.output(&format!("Success! Finished moving {with_id}"));
                return Ok(());
            }
            Status::Failure => {
                return Err(Error::new(format!("Failure! Error encountered moving {with_id}")).with_code(2));
            }
            Status::InProgress if Instant::now() > deadline => {
                return Err(
                    Error::new(format!("Timeout while moving {with_id}; the server continues")).with_code(2)
                );
            }
            Status::InProgress => std::thread::sleep(PAUSE),
        }
    }
}

enum Status {
    Success,
    Failure,
    InProgress,
}

fn status(info: Option<&Value>) -> Status {
    match info.and_then(|info| info.get("status")).and_then(Value::as_str) {
        Some("success") => Status::Success,
        Some("failure") => Status::Failure,
        _ => Status::InProgress,
    }
}
