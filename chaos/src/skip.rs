//! Reports skipped tests.

use std::io::Write as _;

/// Prints why a test is skipped, in a line `SKIPPED: <why>`. The test itself must then return.
///
/// For a missing program, write `<program> is not installed (<how to install it>)`.
/// `tests/run --all` counts a line with these words as a failure.
///
/// It writes to standard error directly, because the test harness hides the output of tests that
/// pass.
pub fn skip(why: &str) {
    let line = why.split_whitespace().collect::<Vec<_>>().join(" ");
    // Without standard error there is no way to report it.
    drop(writeln!(std::io::stderr(), "\nSKIPPED: {line}"));
}
