//! `hsm sync`.

use std::time::{Duration, Instant};

use serde_json::json;

use super::wrapped_keys::{self, WrappedKey};
use crate::cli::{Document, Flag, Format, Invocation, Kind, Outcome, output};

/// Flags of `hsm sync`.
pub const FLAGS: &[Flag] = &[
    Flag::new(
        "prune",
        Kind::Bool,
        "Delete wrapped keys of seals that the leader does not configure. Those seals can then no longer unseal the vault.",
    ),
    Flag::new("wait", Kind::Duration, "Time limit for the result; 10s by default."),
];

const WAIT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(500);
/// Exit code if a wrapped key is still missing, outdated or unusable.
const OUTDATED: i32 = 2;

/// Runs `hsm sync`, which encrypts the root key again with each seal that needs it.
pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let body = json!({ "prune": invocation.flags.bool("prune") });
    let deadline = Instant::now() + invocation.flags.duration("wait").unwrap_or(WAIT);
    let session = invocation.session()?;
    let wraps = loop {
        let response = session.send("PUT", wrapped_keys::PATH, Some(&body));
        let response =
            response.map_err(|error| invocation.report_api_error("Error wrapping the root key", &error))?;
        let wraps = wrapped_keys::from_response(response.as_ref());
        if wraps.iter().all(WrappedKey::is_current) || Instant::now() + PAUSE >= deadline {
            break wraps;
        }
        std::thread::sleep(PAUSE);
    };
    let all_current = wraps.iter().all(WrappedKey::is_current);
    let (ui, format) = invocation.printer();
    let printed = if format == Format::Table {
        let word = if all_current {
            "Success! The root key is wrapped with the newest key of every seal"
        } else {
            "Not all wrapped keys are up to date"
        };
        ui.output(&format!("{word}\n\n{}", wrapped_keys::table(&wraps)));
        0
    } else {
        let seals = wraps.iter().map(|wrap| {
            Document::object([("seal", Document::from(wrap.seal.as_str())), ("wrap", wrap.document())])
        });
        output::print(ui, format, Document::List(seals.collect()))
    };
    Ok(if all_current { printed } else { OUTDATED })
}
