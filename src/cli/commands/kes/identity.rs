//! `kes identity` and the older `kes tool identity`: API keys, client certificates and their hashes.

use std::{fs, io, net::IpAddr, path::Path, time::Duration};

use keystead_tls::{
    certificates_from_pem,
    kes::{ApiKey, identity_of},
};
use serde_json::json;

use super::{
    InfoFlags, KES_COMMAND, VAULT_COMMAND, arguments, client::KesClient, created_at, fail, list, policy,
    print_info, text,
};
use crate::cli::{
    CommaList, Command, GoDuration, Invocation, NoFlags, Outcome, WithFlags, commands::tls::write_new, flags,
};

/// Definitions of `kes identity`, `kes tool` and their subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "kes identity",
        synopsis: "Manages identities",
        about: "Manages identities. An identity is the SHA-256 hash of the public key of a client. The client \
                has an API key, or a certificate with its private key.",
        ..KES_COMMAND
    },
    Command {
        name: "kes identity new",
        synopsis: "Creates an API key, and optionally a certificate",
        arguments: "[options] [SUBJECT]",
        about: "Creates an API key, and prints it with its identity. With -key and -cert, it also writes a \
                self-signed certificate for the same identity. It calls no server.\n\n    $ {program} kes \
                identity new -key=minio.key -cert=minio.crt minio",
        run: Some(&WithFlags(new)),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity of",
        synopsis: "Prints the identity of an API key or a certificate",
        arguments: "API_KEY | FILE...",
        about: "Prints the identity of an API key or of the certificate in a PEM file. It calls no server.",
        run: Some(&NoFlags(|invocation| of(invocation, None))),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity info",
        synopsis: "Describes an identity",
        arguments: "[options] [IDENTITY]",
        about: "Prints the role and the policy of an identity; by default, of your own.",
        run: Some(&WithFlags(info)),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity ls",
        synopsis: "Lists identities",
        arguments: "[options] [PREFIX]",
        about: "Lists the identities that start with PREFIX.",
        run: Some(&WithFlags(|invocation, flags| list(invocation, flags, "Identity", "identities"))),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity rm",
        synopsis: "Removes identities from a cluster",
        arguments: "[options] IDENTITY...",
        about: "Removes identities, so that they lose all access. It needs VAULT_ADDR and a token with sudo.",
        run: Some(&WithFlags(|invocation, flags| {
            policy::remove(invocation, flags, "identities", "identity")
        })),
        ..VAULT_COMMAND
    },
    Command {
        name: "kes tool",
        synopsis: "Runs commands of old releases of KES",
        about: "Commands of old releases of KES.",
        ..KES_COMMAND
    },
    Command {
        name: "kes tool identity",
        synopsis: "Creates certificates and prints identities",
        about: "The older form of \"kes identity new\" and \"kes identity of\".",
        ..KES_COMMAND
    },
    Command {
        name: "kes tool identity new",
        synopsis: "Creates a self-signed certificate",
        arguments: "[options] [SUBJECT]",
        about: "Creates a private key and a self-signed certificate, by default private.key and public.crt.",
        run: Some(&WithFlags(new_certificate)),
        ..KES_COMMAND
    },
    Command {
        name: "kes tool identity of",
        synopsis: "Prints the identity of a certificate",
        arguments: "[options] FILE",
        about: "Prints the identity of the certificate in a PEM file.",
        run: Some(&WithFlags(|invocation, flags: &OfFlags| of(invocation, flags.hash.as_deref()))),
        ..KES_COMMAND
    },
];

flags! {
    /// Flags of `kes identity new` and `kes tool identity new`.
    struct NewFlags {
        key: Option<String> => "File for the private key.",
        cert: Option<String> => "File for the certificate.",
        force: bool => "Replace existing files.",
        f: bool => "Short for -force.",
        dns: Option<CommaList> => "Host name in the certificate; can be given more than once.",
        ip: Option<CommaList> => "IP address in the certificate; can be given more than once.",
        expiry: Option<GoDuration> => "Validity of the certificate; 720h by default.",
        time: Option<GoDuration> => "Older name of -expiry.",
        t: Option<GoDuration> => "Short for -time.",
        server: bool => "Accepted for scripts. Each certificate works for servers, too.",
    }
}

fn new(invocation: &mut Invocation<'_, '_>, flags: &NewFlags) -> Outcome {
    let subject = arguments(invocation, 0, 1)?.pop();
    let api_key = ApiKey::generate();
    let files = match (flags.key.as_deref(), flags.cert.as_deref()) {
        (Some(key), Some(cert)) => {
            write_certificate(flags, &api_key, subject, key, cert).map_err(fail)?;
            format!("\n\nPrivate key: {key}\nCertificate: {cert}")
        }
        (None, None) if flags.dns.is_none() && flags.ip.is_none() && validity(flags).is_none() => {
            String::new()
        }
        _ => return Err(fail("a certificate needs both -key and -cert")),
    };
    // Scripts find the values by the lines before them, which are those of KES.
    invocation.ui.output(&format!(
        "Your API key:\n\n   {}\n\nThis is the only time it is shown. Keep it secret and secure!\n\n\
         Your Identity:\n\n   {}\n\nThe identity is not a secret. A server needs it to accept the API key.{files}",
        *api_key.expose(),
        api_key.identity(),
    ));
    Ok(())
}

fn new_certificate(invocation: &mut Invocation<'_, '_>, flags: &NewFlags) -> Outcome {
    let subject = arguments(invocation, 0, 1)?.pop();
    let api_key = ApiKey::generate();
    let key = flags.key.as_deref().unwrap_or("private.key");
    let cert = flags.cert.as_deref().unwrap_or("public.crt");
    write_certificate(flags, &api_key, subject, key, cert).map_err(fail)?;
    if invocation.ui.prints_to_terminal() {
        let identity = api_key.identity();
        invocation
            .ui
            .output(&format!("\n  Private key:  {key}\n  Certificate:  {cert}\n  Identity:     {identity}"));
    }
    Ok(())
}

/// Returns `-expiry`, or one of its other names.
fn validity(flags: &NewFlags) -> Option<GoDuration> {
    flags.expiry.or(flags.time).or(flags.t)
}

/// Writes the private key of an API key with mode 0600, and a self-signed certificate for it.
fn write_certificate(
    flags: &NewFlags,
    api_key: &ApiKey,
    subject: Option<String>,
    key_path: &str,
    cert_path: &str,
) -> Result<(), String> {
    let dns = flags.dns.as_ref().map_or(&[][..], |names| &names.0);
    let ips = flags
        .ip
        .iter()
        .flat_map(|ips| &ips.0)
        .map(|ip| ip.parse().map_err(|_| format!("{ip:?} is not an IP address")));
    let ips: Vec<IpAddr> = ips.collect::<Result<_, _>>()?;
    let validity = match validity(flags) {
        Some(given) => {
            given.unsigned().filter(|time| !time.is_zero()).ok_or("the validity must be positive")?
        }
        None => Duration::from_secs(720 * 3_600),
    };
    let subject = subject.unwrap_or_else(|| api_key.identity());
    let (cert, key) =
        api_key.self_signed(&subject, dns, &ips, validity).map_err(|error| error.to_string())?;
    let files = [(cert_path, cert.as_str(), 0o644), (key_path, key.as_str(), 0o600)];
    let force = flags.force || flags.f;
    let existing = files.iter().find(|(path, ..)| fs::symlink_metadata(path).is_ok());
    if let Some((path, ..)) = existing.filter(|_| !force) {
        return Err(format!("{path} already exists; use --force to replace it"));
    }
    let mut created = Vec::new();
    write_files(&files, force, &mut created).inspect_err(|_| {
        for path in &created {
            // The first error is the one to report.
            drop(fs::remove_file(path));
        }
    })
}

/// Writes files with these paths, texts and modes. It replaces none before all are written.
fn write_files(files: &[(&str, &str, u32)], replace: bool, created: &mut Vec<String>) -> Result<(), String> {
    let suffix = if replace { format!(".{}.new", std::process::id()) } else { String::new() };
    for (path, text, mode) in files {
        let new = format!("{path}{suffix}");
        match write_new(Path::new(&new), text, *mode) {
            Ok(()) => created.push(new),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && !created.is_empty() => {
                return Err("-key and -cert must be different files".to_owned());
            }
            Err(error) => return Err(format!("cannot write {path}: {error}")),
        }
    }
    for (new, (path, ..)) in created.iter().zip(files) {
        fs::rename(new, path).map_err(|error| format!("cannot write {path}: {error}"))?;
    }
    Ok(())
}

flags! {
    struct OfFlags {
        hash: Option<String> => "Hash function. Servers accept only SHA-256.",
    }
}

fn of(invocation: &mut Invocation<'_, '_>, hash: Option<&str>) -> Outcome {
    let sources = arguments(invocation, 1, usize::MAX)?;
    if hash.is_some_and(|hash| !hash.replace('-', "").eq_ignore_ascii_case("sha256")) {
        return Err(fail("-hash must be SHA-256, because servers accept no other identity"));
    }
    for source in &sources {
        let identity = identify(source).map_err(fail)?;
        match (sources.len(), invocation.ui.prints_to_terminal()) {
            (1, true) => invocation.ui.output(&format!("\n  Identity:  {identity}")),
            (1, false) => invocation.ui.output_raw(&identity),
            (_, true) => invocation.ui.output(&format!("{source}: {identity}")),
            (_, false) => invocation.ui.output(&json!({ "name": source, "identity": identity }).to_string()),
        }
    }
    Ok(())
}

/// Returns the identity of an API key, or of the first certificate in a file.
fn identify(source: &str) -> Result<String, String> {
    if source.starts_with("kes:v1:") {
        return Ok(ApiKey::parse(source).ok_or("the API key is invalid; is it complete?")?.identity());
    }
    let pem = fs::read(source).map_err(|error| format!("cannot read {source}: {error}"))?;
    let chain = certificates_from_pem(&pem, source).map_err(|error| error.to_string())?;
    chain.first().and_then(|der| identity_of(der)).ok_or_else(|| format!("{source} has no X.509 certificate"))
}

fn info(invocation: &mut Invocation<'_, '_>, flags: &InfoFlags) -> Outcome {
    let named = arguments(invocation, 0, 1)?.pop();
    let client = KesClient::open(invocation, &flags.client)?;
    let info = match &named {
        Some(identity) => client.call("GET", "/v1/identity/describe/", identity, None),
        None => client.call("GET", "/v1/identity/self/describe", "", None),
    };
    let info = info.map_err(|why| fail(format!("failed to describe the identity: {why}")))?;
    let date = created_at(&info);
    let mut rows = vec![
        ("Identity", named.as_deref().unwrap_or(text(&info, "identity"))),
        ("Created At", &date),
        ("Role", if info["admin"] == true { "Admin" } else { "User" }),
        ("Created By", text(&info, "created_by")),
        ("Policy", text(&info, "policy")),
    ];
    rows.extend(policy::rule_rows(&info));
    print_info(invocation, flags.json, &info, &rows)
}
