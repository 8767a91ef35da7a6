//! `print token`.

use crate::cli::{Command, Error, Invocation, NoFlags, Outcome, session};

/// Definitions of `print` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "print",
        synopsis: "Prints runtime configurations",
        about: "Prints settings that other commands use.",
        ..Command::DEFAULT
    },
    Command {
        name: "print token",
        synopsis: "Prints the token in use",
        about: "Prints the token that other commands use: from VAULT_TOKEN, or the one that \"login\" \
                stored. The line is empty without a token.",
        run: Some(&NoFlags(token)),
        ..Command::DEFAULT
    },
];

fn token(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    match session::effective_token(invocation.environment) {
        Ok(token) => {
            invocation.ui.output(token.as_ref().map_or("", |token| token.expose()));
            Ok(())
        }
        Err(why) => Err(Error::new(why)),
    }
}
