//! `hsm sync`.

use std::time::{Duration, Instant};

use serde_json::json;

use super::wrapped_keys;
use crate::cli::{Context, Document, Format, GoDuration, Invocation, Outcome, exit, flags, output};

const WAIT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(500);
/// Exit code if a wrapped key is still missing, outdated or unusable.
const OUTDATED: i32 = 2;

flags! {
    /// Flags of `hsm sync`.
    pub struct SyncFlags {
        prune: bool =>
            "Delete wrapped keys of seals that the leader does not configure. Those seals can then no \
             longer unseal the vault.",
        wait: Option<GoDuration> => "Time limit for the result; 10s by default.",
    }
}

/// Runs `hsm sync`, which encrypts the root key again with each seal that needs it.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &SyncFlags) -> Outcome {
    invocation.expect_args(0)?;
    let body = json!({ "prune": flags.prune });
    let deadline = Instant::now() + flags.wait.and_then(GoDuration::unsigned).unwrap_or(WAIT);
    let session = invocation.session()?;
    let wraps = loop {
        let response =
            session.send("PUT", wrapped_keys::PATH, Some(&body)).context("Error wrapping the root key")?;
        let wraps = wrapped_keys::from_response(response).context("Error wrapping the root key")?;
        if wraps.iter().all(wrapped_keys::is_current) || Instant::now() + PAUSE >= deadline {
            break wraps;
        }
        std::thread::sleep(PAUSE);
    };
    let all_current = wraps.iter().all(wrapped_keys::is_current);
    let (ui, format) = invocation.printer();
    let printed = if format == Format::Table {
        let word = if all_current {
            "Success! The root key is wrapped with the newest key of every seal"
        } else {
            "Not all wrapped keys are up to date"
        };
        ui.output(&format!("{word}\n\n{}", wrapped_keys::table(&wraps)));
        Ok(())
    } else {
        let seals = wraps.iter().map(|wrap| {
            Document::object([
                ("seal", Document::from(wrap.name.as_str())),
                ("wrap", wrapped_keys::document(wrap)),
            ])
        });
        output::print(ui, format, Document::List(seals.collect()))
    };
    let code = invocation.report(printed);
    exit(if all_current { code } else { OUTDATED })
}
