//! The table of commands. Each module contains a group of commands, such as `kv`.
//!
//! To add a command, add a [`Command`] to the `COMMANDS` of its group. For a new group, create a
//! module and list its `COMMANDS` in [`all`].

mod access_key;
mod audit;
mod auth;
pub mod completion;
mod hsm;
mod kes;
mod key;
mod kv;
mod lease;
mod logical;
mod login;
mod login_oidc;
mod migrate;
mod operator;
mod path_help;
mod pki;
mod policy;
mod print;
mod run;
mod secrets;
mod server;
mod ssh;
mod status;
mod tls;
mod token;
mod transit;
mod unwrap;
pub mod version;
mod version_history;

use super::Command;

/// Returns all commands. A group comes before its subcommands.
pub fn all() -> impl Iterator<Item = &'static Command> {
    let families = [
        access_key::COMMANDS,
        audit::COMMANDS,
        auth::COMMANDS,
        completion::COMMANDS,
        logical::COMMANDS,
        hsm::COMMANDS,
        kes::COMMANDS,
        kes::key::COMMANDS,
        kes::identity::COMMANDS,
        kes::policy::COMMANDS,
        key::COMMANDS,
        kv::COMMANDS,
        lease::COMMANDS,
        login::COMMANDS,
        migrate::COMMANDS,
        operator::COMMANDS,
        path_help::COMMANDS,
        pki::COMMANDS,
        policy::COMMANDS,
        print::COMMANDS,
        run::COMMANDS,
        secrets::COMMANDS,
        server::COMMANDS,
        ssh::COMMANDS,
        status::COMMANDS,
        tls::COMMANDS,
        token::COMMANDS,
        transit::COMMANDS,
        unwrap::COMMANDS,
        version::COMMANDS,
        version_history::COMMANDS,
    ];
    families.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn command_names_are_unique_and_have_parents() {
        let mut names = HashSet::new();
        for command in all() {
            assert!(names.insert(command.name), "{} twice", command.name);
            if let Some((parent, _)) = command.name.rsplit_once(' ') {
                assert!(names.contains(parent), "{} before {parent}", command.name);
            }
        }
    }

    #[test]
    fn flag_names_are_unique_per_command() {
        for command in all() {
            let mut names = HashSet::new();
            for flag in command.all_flags() {
                assert!(names.insert(flag.name.clone()), "{} of {}", flag.name, command.name);
            }
        }
    }
}
