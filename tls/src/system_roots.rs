//! The root certificates of the system, from the places where programs in Go find them.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// Usual locations of the system's bundle. Only the first one that exists is read.
const BUNDLES: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Usual directories with further certificates.
const DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// Reads the system's root certificates: one bundle, and all files of some directories.
///
/// `SSL_CERT_FILE` replaces the bundle, and `SSL_CERT_DIR` the directories. Files without usable
/// certificates are skipped.
pub fn system_roots() -> Vec<CertificateDer<'static>> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    let bundle = match variable("SSL_CERT_FILE") {
        Some(file) => Some(PathBuf::from(file)),
        None => BUNDLES.iter().map(PathBuf::from).find(|file| file.is_file()),
    };
    let directories: Vec<PathBuf> = match variable("SSL_CERT_DIR") {
        Some(list) => env::split_paths(&list).collect(),
        None => DIRECTORIES.iter().map(PathBuf::from).filter(|directory| directory.is_dir()).collect(),
    };
    let mut files: Vec<PathBuf> = bundle.into_iter().collect();
    for directory in directories {
        match fs::read_dir(&directory) {
            Ok(entries) => {
                files.extend(entries.flatten().map(|entry| entry.path()).filter(|path| is_own_file(path)))
            }
            Err(error) => tracing::warn!(%error, ?directory, "cannot read a directory of root certificates"),
        }
    }
    files.sort();
    files.dedup();
    let mut roots = Vec::new();
    for file in files {
        match fs::read(&file) {
            Ok(pem) => roots.extend(CertificateDer::pem_slice_iter(&pem).flatten()),
            Err(error) => tracing::warn!(%error, ?file, "cannot read a file of root certificates"),
        }
    }
    roots.sort_by(|a, b| a[..].cmp(&b[..]));
    roots.dedup();
    roots.retain(|root| webpki::anchor_from_trusted_cert(root).is_ok());
    roots
}

/// Whether a path is a file, and not one of OpenSSL's links to another name in the same directory.
fn is_own_file(path: &Path) -> bool {
    path.is_file() && !fs::read_link(path).is_ok_and(|target| target.components().count() == 1)
}
