//! `version`, also as `-v`, `-version`, `--version`.

use crate::{
    cli::{Command, Invocation, NoFlags, Outcome, Program},
    core::{API_VERSION, BUILD_DATE},
};

/// Definition of the `version` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "version",
    synopsis: "Prints the version",
    arguments: "",
    about: "Prints the version of this program, on one line.",
    calls_api: false,
    run: Some(&NoFlags(run)),
    ..Command::DEFAULT
}];

/// Git commit of this build, which release builds set.
/// It has 40 hexadecimal digits, because parsers of the version line expect them.
const COMMIT: &str = match option_env!("KEYSTEAD_COMMIT") {
    Some(commit) => commit,
    None => "0000000000000000000000000000000000000000",
};

/// Returns the output of `version`: product, version, commit and build date.
/// If the program is called `vault` or `bao`, scripts expect a version of Vault in the second word.
pub fn line(program: Program) -> String {
    let (product, version) = match program {
        Program::Keystead | Program::Kes => ("Keystead", env!("CARGO_PKG_VERSION")),
        Program::Vault | Program::Bao => {
            ("Vault", API_VERSION.split_once('+').map_or(API_VERSION, |(vaults, _)| vaults))
        }
    };
    format!("{product} v{version} ({COMMIT}), built {BUILD_DATE}")
}

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let line = line(invocation.program);
    invocation.ui.output(&line);
    Ok(())
}
