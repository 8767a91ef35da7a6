//! `kes identity` and the older `kes tool identity`: API keys, client certificates and their hashes.

use std::{fs, io, net::IpAddr, path::Path, time::Duration};

use keystead_tls::{
    certificates_from_pem,
    kes::{ApiKey, identity_of},
};
use serde_json::json;

use super::{
    COLOR, JSON, KES_COMMAND, MOUNT, VAULT_COMMAND, arguments,
    client::{KesClient, client_flags},
    created_at, fail, list, policy, print_info, text,
};
use crate::cli::{Command, Flag, Invocation, Kind, Outcome, commands::tls::write_new};

const NEW_FLAGS: &[Flag] = &[
    Flag::new("key", Kind::Text, "File for the private key."),
    Flag::new("cert", Kind::Text, "File for the certificate."),
    Flag::new("force", Kind::Bool, "Replace existing files."),
    Flag::new("f", Kind::Bool, "Short for -force."),
    Flag::new("dns", Kind::CommaList, "Host name in the certificate; can be given more than once."),
    Flag::new("ip", Kind::CommaList, "IP address in the certificate; can be given more than once."),
    Flag::new("expiry", Kind::Duration, "Validity of the certificate; 720h by default."),
    Flag::new("time", Kind::Duration, "Older name of -expiry."),
    Flag::new("t", Kind::Duration, "Short for -time."),
    Flag::new("server", Kind::Bool, "Accepted for scripts. Each certificate works for servers, too."),
];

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
        flags: NEW_FLAGS,
        run: Some(new),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity of",
        synopsis: "Prints the identity of an API key or a certificate",
        arguments: "API_KEY | FILE...",
        about: "Prints the identity of an API key or of the certificate in a PEM file. It calls no server.",
        run: Some(of),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity info",
        synopsis: "Describes an identity",
        arguments: "[options] [IDENTITY]",
        about: "Prints the role and the policy of an identity; by default, of your own.",
        flags: client_flags![JSON, COLOR],
        run: Some(info),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity ls",
        synopsis: "Lists identities",
        arguments: "[options] [PREFIX]",
        about: "Lists the identities that start with PREFIX.",
        flags: client_flags![JSON, COLOR],
        run: Some(|invocation| list(invocation, "Identity", "identities")),
        ..KES_COMMAND
    },
    Command {
        name: "kes identity rm",
        synopsis: "Removes identities from a cluster",
        arguments: "[options] IDENTITY...",
        about: "Removes identities, so that they lose all access. It needs VAULT_ADDR and a token with sudo.",
        flags: &[MOUNT],
        run: Some(|invocation| policy::remove(invocation, "identities", "identity")),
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
        flags: NEW_FLAGS,
        run: Some(new_certificate),
        ..KES_COMMAND
    },
    Command {
        name: "kes tool identity of",
        synopsis: "Prints the identity of a certificate",
        arguments: "[options] FILE",
        about: "Prints the identity of the certificate in a PEM file.",
        flags: &[Flag::new("hash", Kind::Text, "Hash function. Servers accept only SHA-256.")],
        run: Some(of),
        ..KES_COMMAND
    },
];

fn new(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let subject = arguments(invocation, 0, 1)?.pop();
    let api_key = ApiKey::generate();
    let flags = &invocation.flags;
    let files = match (flags.text("key"), flags.text("cert")) {
        (Some(key), Some(cert)) => {
            let files = format!("\n\nPrivate key: {key}\nCertificate: {cert}");
            let written = write_certificate(invocation, &api_key, subject, key, cert);
            written.map_err(|why| fail(invocation, &why))?;
            files
        }
        (None, None) if !["dns", "ip", "expiry", "time", "t"].iter().any(|flag| flags.has(flag)) => {
            String::new()
        }
        _ => return Err(fail(invocation, "a certificate needs both -key and -cert")),
    };
    // Scripts find the values by the lines before them, which are those of KES.
    invocation.ui.output(&format!(
        "Your API key:\n\n   {}\n\nThis is the only time it is shown. Keep it secret and secure!\n\n\
         Your Identity:\n\n   {}\n\nThe identity is not a secret. A server needs it to accept the API key.{files}",
        *api_key.expose(),
        api_key.identity(),
    ));
    Ok(0)
}

fn new_certificate(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let subject = arguments(invocation, 0, 1)?.pop();
    let api_key = ApiKey::generate();
    let key = invocation.flags.text("key").unwrap_or("private.key").to_owned();
    let cert = invocation.flags.text("cert").unwrap_or("public.crt").to_owned();
    write_certificate(invocation, &api_key, subject, &key, &cert).map_err(|why| fail(invocation, &why))?;
    if invocation.ui.prints_to_terminal() {
        let identity = api_key.identity();
        invocation
            .ui
            .output(&format!("\n  Private key:  {key}\n  Certificate:  {cert}\n  Identity:     {identity}"));
    }
    Ok(0)
}

/// Writes the private key of an API key with mode 0600, and a self-signed certificate for it.
fn write_certificate(
    invocation: &Invocation<'_, '_>,
    api_key: &ApiKey,
    subject: Option<String>,
    key_path: &str,
    cert_path: &str,
) -> Result<(), String> {
    let flags = &invocation.flags;
    let dns: Vec<String> = flags.list("dns").into_iter().map(str::to_owned).collect();
    let ips =
        flags.list("ip").into_iter().map(|ip| ip.parse().map_err(|_| format!("{ip:?} is not an IP address")));
    let ips: Vec<IpAddr> = ips.collect::<Result<_, _>>()?;
    let validity = match ["expiry", "time", "t"].into_iter().find(|flag| flags.has(flag)) {
        Some(flag) => {
            flags.duration(flag).filter(|time| !time.is_zero()).ok_or("the validity must be positive")?
        }
        None => Duration::from_secs(720 * 3_600),
    };
    let subject = subject.unwrap_or_else(|| api_key.identity());
    let (cert, key) =
        api_key.self_signed(&subject, &dns, &ips, validity).map_err(|error| error.to_string())?;
    let files = [(cert_path, cert.as_str(), 0o644), (key_path, key.as_str(), 0o600)];
    let force = flags.bool("force") || flags.bool("f");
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

fn of(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let sources = arguments(invocation, 1, usize::MAX)?;
    if invocation.flags.text("hash").is_some_and(|hash| !hash.replace('-', "").eq_ignore_ascii_case("sha256"))
    {
        return Err(fail(invocation, "-hash must be SHA-256, because servers accept no other identity"));
    }
    for source in &sources {
        let identity = identify(source).map_err(|why| fail(invocation, &why))?;
        match (sources.len(), invocation.ui.prints_to_terminal()) {
            (1, true) => invocation.ui.output(&format!("\n  Identity:  {identity}")),
            (1, false) => invocation.ui.output_raw(&identity),
            (_, true) => invocation.ui.output(&format!("{source}: {identity}")),
            (_, false) => invocation.ui.output(&json!({ "name": source, "identity": identity }).to_string()),
        }
    }
    Ok(0)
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

fn info(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let named = arguments(invocation, 0, 1)?.pop();
    let client = KesClient::open(invocation)?;
    let info = match &named {
        Some(identity) => client.call("GET", "/v1/identity/describe/", identity, None),
        None => client.call("GET", "/v1/identity/self/describe", "", None),
    };
    let info = info.map_err(|why| fail(invocation, &format!("failed to describe the identity: {why}")))?;
    let date = created_at(&info);
    let mut rows = vec![
        ("Identity", named.as_deref().unwrap_or(text(&info, "identity"))),
        ("Created At", &date),
        ("Role", if info["admin"] == true { "Admin" } else { "User" }),
        ("Created By", text(&info, "created_by")),
        ("Policy", text(&info, "policy")),
    ];
    rows.extend(policy::rule_rows(&info));
    print_info(invocation, &info, &rows)
}
