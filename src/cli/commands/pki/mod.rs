//! `pki`: sets up and examines certificate authorities.
//!
//! [`init`] and [`list`] are Keystead's own commands. [`issue`] and [`verify`] have those of Vault.

mod api;
mod init;
mod issue;
mod list;
mod verify;

use crate::cli::{Command, Flags, NoFlags, WithFlags, flags::Table};

/// Definitions of `pki` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "pki",
        synopsis: "Sets up and examines certificate authorities",
        about: "Sets up and examines the certificate authorities (CAs) of pki secrets engines.\n\n    \
                $ {program} pki init -domain=example.internal\n    \
                $ {program} write pki/issue/server common_name=shop.example.internal\n    \
                $ {program} pki list",
        ..Command::DEFAULT
    },
    Command {
        name: "pki init",
        synopsis: "Creates a root CA, an intermediate CA and a first role",
        arguments: "[options] -domain=DOMAIN",
        about: "Creates a root CA for 10 years and an intermediate CA for 5 years, each in a new secrets engine. \
                It sets the URLs of certificates, CRLs and OCSP, and creates a role for TLS servers below the \
                domains. Then it issues a certificate that is valid for one second, and verifies its chain.\n\n    \
                $ {program} pki init -domain=example.internal -url=https://vault.example.internal:8200\n\n\
                A second run adds only what is missing, so it continues after an interruption. It never changes \
                an engine that this command has not created.",
        run: Some(&WithFlags(init::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "pki list",
        synopsis: "Lists certificates with their names and expiry",
        about: "Lists the stored certificates of a pki secrets engine. The one that expires next is first.\n\n    \
                $ {program} pki list -name=shop -expires-within=168h\n    \
                $ {program} pki list -issuers",
        run: Some(&WithFlags(list::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "pki issue",
        synopsis: "Creates an intermediate CA below another CA",
        arguments: "[options] PARENT CHILD_MOUNT K=V...",
        about: "Creates an intermediate CA in the engine CHILD_MOUNT, and lets the issuer PARENT sign it. The \
                pairs are the fields of intermediate/generate and sign-intermediate.\n\n    \
                $ {program} pki issue pki-root/issuer/default pki common_name=\"Issuing CA 2\" ttl=43800h",
        takes_pairs: true,
        run: Some(&WithFlags(issue::issue)),
        ..Command::DEFAULT
    },
    Command {
        name: "pki reissue",
        synopsis: "Creates an intermediate CA that is like an existing one",
        arguments: "[options] PARENT TEMPLATE CHILD_MOUNT [K=V...]",
        about: "Like `pki issue`, but takes the names, constraints, key type and lifetime from the issuer \
                TEMPLATE. The pairs replace these values. A new key is in an HSM only with hsm=NAME.\n\n    \
                $ {program} pki reissue pki-root/issuer/default pki/issuer/default pki",
        takes_pairs: true,
        run: Some(&WithFlags(issue::reissue)),
        ..Command::DEFAULT
    },
    Command {
        name: "pki verify-sign",
        synopsis: "Checks whether one CA has signed another one",
        arguments: "[options] ISSUER ISSUED",
        about: "Compares the names, key ids, signature and chain of two issuers. The exit code is 0 also if they \
                do not match.\n\n    \
                $ {program} pki verify-sign pki-root/issuer/default pki/issuer/default",
        run: Some(&NoFlags(verify::verify_sign)),
        ..Command::DEFAULT
    },
    Command {
        name: "pki list-intermediates",
        synopsis: "Shows which CAs a CA has signed",
        arguments: "[options] PARENT [CHILD...]",
        about: "Shows for each CHILD whether the issuer PARENT has signed it. A CHILD is the path of an issuer or \
                of an engine. The default is all pki engines.\n\n    \
                $ {program} pki list-intermediates -use_names pki-root/issuer/default",
        run: Some(&WithFlags(verify::list_intermediates)),
        ..Command::DEFAULT
    },
];

/// Flags whose names have underscores, as those of Vault's `pki` commands do.
#[derive(Default)]
struct Underscored<T>(T);

impl<T: Flags> Flags for Underscored<T> {
    fn add_to<'a>(&'a mut self, table: &mut Table<'a>) {
        let first = table.len();
        self.0.add_to(table);
        for (flag, _) in &mut table[first..] {
            flag.name = flag.name.replace('-', "_");
        }
    }
}
