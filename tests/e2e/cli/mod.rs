//! Golden transcripts: the real command line against a real development server.
//!
//! A transcript is a text file beside this module:
//! - `$ ` starts a line that a shell runs. The expected output follows.
//! - Standard output appears unchanged, `! ` starts a line of standard error.
//! - `? ` starts the exit code if it is not 0.
//! - `# ` starts a comment.
//!
//! Values that differ between runs are replaced by names in angle brackets, see `normalize`. A last
//! line without a newline ends in `<no newline>`.
//!
//! After an intended change, `KEYSTEAD_TRANSCRIPTS=write cargo test --test e2e cli::` updates the
//! files. Review the difference before committing it.

mod fixture;
mod normalize;
mod run;
mod tutorial;

use std::fmt::Write as _;
use std::path::PathBuf;

use fixture::Fixture;

fn check_transcript(name: &str, fixture: &Fixture) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/cli").join(format!("{name}.txt"));
    let expected = std::fs::read_to_string(&path).unwrap();
    let mut actual = String::new();
    for line in expected.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            let _ = write!(actual, "{line}\n{}", fixture.run(command));
        } else if line.starts_with("# ") || line.is_empty() && !in_output(&actual) {
            actual.push_str(line);
            actual.push('\n');
        }
    }
    if std::env::var_os("KEYSTEAD_TRANSCRIPTS").is_some_and(|wish| wish == "write") {
        std::fs::write(&path, &actual).unwrap();
        return;
    }
    let differing = expected.lines().zip(actual.lines()).position(|(expected, actual)| expected != actual);
    let at = differing.unwrap_or(expected.lines().count().min(actual.lines().count()));
    let excerpt =
        |text: &str| text.lines().skip(at.saturating_sub(6)).take(16).collect::<Vec<_>>().join("\n");
    assert!(
        expected == actual,
        "{name}.txt, line {}\n--- expected\n{}\n--- printed\n{}\n",
        at + 1,
        excerpt(&expected),
        excerpt(&actual)
    );
}

/// Whether the last lines of `text` are command output, so that an empty line belongs to it.
fn in_output(text: &str) -> bool {
    text.lines().any(|line| line.starts_with("$ "))
}

macro_rules! transcripts {
    ($($name:ident)*) => { $(
        #[test]
        fn $name() {
            check_transcript(stringify!($name), &Fixture::start_dev());
        }
    )* };
}

#[test]
fn break_glass() {
    check_transcript("break_glass", &Fixture::start_with_seal());
}

/// Runs the commands in `guide` in one shell, and returns their output. Each must succeed.
fn run_guide(guide: &str) -> String {
    let mut script = String::from("set -e\n");
    let mut is_document = false;
    for line in guide.lines() {
        if let Some(command) = line.strip_prefix("$ ").or(is_document.then_some(line)) {
            let _ = writeln!(script, "{command}");
            is_document = line.ends_with("<<EOF") || is_document && line != "EOF";
        }
    }
    let printed = Fixture::start_dev().run(&script);
    assert!(!printed.lines().any(|line| line.starts_with(['!', '?'])), "{printed}");
    printed
}

/// Runs the examples of the guide, except those that need an HSM or another server.
#[test]
fn commands_of_the_guide_to_keys_work() {
    let sections = include_str!("../../../docs/keys.md").split("\n## ");
    let local = sections.filter(|section| !section.contains("-hsm=") && !section.contains("-from="));
    let printed = run_guide(&local.collect::<String>());
    assert!(printed.contains("card 4111") && printed.contains("Verified OK"), "{printed}");
}

#[test]
fn commands_of_the_guide_to_kv_and_policies_work() {
    let printed = run_guide(include_str!("../../../docs/kv-and-policies.md"));
    for shown in ["first", "Allowed: read on apps/data/shop/db", "deny\n", "map[password:third user:shop]"] {
        assert!(printed.contains(shown), "{shown} is not in {printed}");
    }
}

transcripts! {
    access
    addresses
    enrolment
    formats
    key
    key_holders
    key_misuse
    kv
    kv_misuse
    kv_without_versions
    local
    logical
    login
    misuse
    names
    members
    operator
    run_logins
    run_process
    run_secrets
    secrets
    transit
}
