//! Checks that other users can neither read the server's secret files nor change its configuration.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Check, tcp_listeners};
use crate::config::{AzureCredentials, SealStanzaKind, SecretSource, ServerConfig, StorageConfig};

const NAME: &str = "Check File Permissions";

/// Checks the permissions of the configuration files in `paths`, and of key and PIN files.
pub(super) fn check(paths: &[PathBuf], config: &ServerConfig) -> Check {
    let mut found = Vec::new();
    for path in paths.iter().flat_map(|path| config_files(path)) {
        found.extend(changeable_by_others(&path));
    }
    for path in secret_files(config) {
        found.extend(readable_by_others(path));
    }
    if found.is_empty() {
        return Check::ok(NAME, "keys are private, and other users cannot change the configuration");
    }
    Check::group(NAME, found)
}

/// Returns the configuration file, or the files of a configuration directory.
fn config_files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(path) else { return vec![path.to_owned()] };
    let read = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "hcl" || kind == "json");
    entries.filter_map(Result::ok).map(|entry| entry.path()).filter(read).collect()
}

/// Returns the files with private keys, and with the PINs and tokens of seals.
fn secret_files(config: &ServerConfig) -> Vec<&Path> {
    let listeners =
        tcp_listeners(config).filter_map(|tcp| tcp.tls.as_ref()).map(|tls| tls.key_file.as_path());
    let joins = match &config.storage {
        StorageConfig::Raft(raft) => raft.all_join_blocks().collect(),
        _ => Vec::new(),
    };
    let joins = joins.into_iter().filter_map(|stanza| stanza.leader_client_key_file.as_deref());
    let seals = config.seals.iter().flat_map(|stanza| match &stanza.kind {
        SealStanzaKind::Pkcs11(token) => vec![token.pin.file()],
        SealStanzaKind::AwsKms(kms) => {
            let secrets =
                kms.credentials.as_ref().map(|own| (own.secret_key.file(), own.session_token.as_ref()));
            secrets.map_or(vec![], |(key, token)| vec![key, token.and_then(SecretSource::file)])
        }
        SealStanzaKind::Transit(transit) => {
            vec![transit.token.as_ref().and_then(SecretSource::file), transit.tls_client_key.as_deref()]
        }
        SealStanzaKind::AzureKeyVault(azure) => match &azure.credentials {
            AzureCredentials::Application { source, .. } => vec![source.file()],
            AzureCredentials::Managed(_) => vec![],
        },
        SealStanzaKind::GoogleKms(kms) => vec![kms.credentials.as_ref().and_then(|own| own.json.file())],
        SealStanzaKind::Static(keys) => {
            vec![keys.current.source.file(), keys.previous.as_ref().and_then(|key| key.source.file())]
        }
        SealStanzaKind::Shamir | SealStanzaKind::File(_) => vec![],
    });
    let mut files: Vec<_> = listeners.chain(joins).chain(seals.flatten()).collect();
    files.sort();
    files.dedup();
    files
}

fn changeable_by_others(path: &Path) -> Option<Check> {
    let name = format!("Check {}", path.display());
    let mode = match mode(path) {
        Ok(mode) => mode,
        Err(error) => return Some(unreadable(&name, &error)),
    };
    let others = mode & 0o022 != 0;
    others.then(|| {
        let advice = format!("chmod go-w {}", path.display());
        Check::warn(&name, format!("other users can change it (mode {:03o})", mode & 0o777), advice)
    })
}

fn readable_by_others(path: &Path) -> Option<Check> {
    let name = format!("Check {}", path.display());
    let mode = match mode(path) {
        Ok(mode) => mode,
        Err(error) => return Some(unreadable(&name, &error)),
    };
    if let Err(error) = std::fs::File::open(path) {
        return Some(unreadable(&name, &error));
    }
    // A group with read access is common for keys that services share. Write access is not.
    let others = mode & 0o037 != 0;
    others.then(|| {
        let advice = format!("chmod 600 {}", path.display());
        Check::warn(&name, format!("other users can read this secret (mode {:03o})", mode & 0o777), advice)
    })
}

fn unreadable(name: &str, error: &io::Error) -> Check {
    let advice = match error.kind() {
        io::ErrorKind::NotFound => "correct the path in the configuration, or create the file",
        io::ErrorKind::PermissionDenied => {
            "run this as the user that runs the server; if you do, give that user read access"
        }
        _ => "see the system's error for this file",
    };
    Check::fail(name, format!("cannot be read: {error}"), advice)
}

fn mode(path: &Path) -> io::Result<u32> {
    Ok(std::fs::metadata(path)?.mode())
}
