//! Checks the certificates of the listeners, and the CA certificates of `retry_join`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use keystead_tls::{ApiTls, Certificate, renew_from_s};

use super::{Check, cluster_certificate, tcp_listeners};
use crate::{
    client::Address,
    config::{ListenerTls, ServerConfig, StorageConfig},
    logical::Timestamp,
    server::listeners::tls_files,
};

const DAY: i64 = 86_400;

/// Checks the certificates of the listeners and the CA certificates of `retry_join`.
pub(super) fn check(config: &ServerConfig) -> Check {
    let mut checks = Vec::new();
    for (api, tls) in tcp_listeners(config).filter_map(|tcp| Some((&tcp.api, tcp.tls.as_ref()?))) {
        checks.push(pair(tls));
        if let Ok(certificates) = read(&tls.cert_file) {
            // Only the Vault API is reached at `api_addr`.
            let about = certificates.first().filter(|_| *api == crate::config::ListenerApi::Vault);
            checks.extend(certificates.iter().map(|certificate| expiry(certificate, &tls.cert_file)));
            checks.extend(
                about.zip(config.api_addr.as_deref()).map(|(about, api_addr)| names(about, api_addr)),
            );
        }
    }
    let plain = tcp_listeners(config).any(|listener| listener.tls.is_none());
    if plain {
        let advice =
            "configure tls_cert_file and tls_key_file, unless a proxy on this machine terminates TLS";
        checks.push(Check::warn("Check Listener TLS", "a listener accepts requests without TLS", advice));
    }
    if let StorageConfig::Raft(raft) = &config.storage {
        let files = raft.all_join_blocks().filter_map(|stanza| stanza.leader_ca_cert_file.as_deref());
        // Most `retry_join` blocks name the same CA.
        checks.extend(files.collect::<BTreeSet<_>>().into_iter().map(trusted));
        checks.extend(cluster_certificate::check(raft));
    }
    Check::group("Check Certificates", checks)
}

/// Loads a certificate and its key like the server does, which checks that they match.
fn pair(tls: &ListenerTls) -> Check {
    const NAME: &str = "Check Listener Certificate";
    match ApiTls::load(tls_files(tls)) {
        Ok(_) => Check::ok(NAME, format!("{} matches its key", tls.cert_file.display())),
        Err(error) => {
            let advice = "correct the file or its path; see the certificate with \"tls inspect\"";
            Check::fail(NAME, error.to_string(), advice)
        }
    }
}

fn read(path: &Path) -> Result<Vec<Certificate>, String> {
    let shown = path.display().to_string();
    let pem = std::fs::read(path).map_err(|error| format!("cannot read {shown}: {error}"))?;
    Certificate::parse_pem(&pem, &shown)
}

fn expiry(certificate: &Certificate, path: &Path) -> Check {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    expiry_at(certificate, path, i64::try_from(now).unwrap_or(i64::MAX))
}

fn expiry_at(certificate: &Certificate, path: &Path, now: i64) -> Check {
    const NAME: &str = "Check Certificate Expiry";
    let who = format!("{} in {}", certificate.subject, path.display());
    let date = |seconds| Timestamp::from_unix(seconds).whole_seconds();
    let days = (certificate.not_after - now).div_euclid(DAY);
    if now > certificate.not_after {
        let message = format!("{who} expired at {}", date(certificate.not_after));
        return Check::fail(NAME, message, "renew it; a running server loads the new one at SIGHUP");
    }
    if now < certificate.not_before {
        let message = format!("{who} is not valid before {}", date(certificate.not_before));
        return Check::fail(NAME, message, "check this machine's clock, or wait");
    }
    let message = format!("{who} is valid until {}, for {days} days", date(certificate.not_after));
    if now >= renew_from_s(certificate.not_before, certificate.not_after) {
        return Check::warn(NAME, message, "renew it; a running server loads the new one at SIGHUP");
    }
    Check::ok(NAME, message)
}

/// Checks that the certificate is valid for the host name in `api_addr`.
fn names(certificate: &Certificate, api_addr: &str) -> Check {
    const NAME: &str = "Check Names of api_addr";
    let Ok(address) = Address::parse(api_addr) else {
        return Check::skip(NAME, format!("{api_addr} is not an address"));
    };
    let host = address.host();
    if certificate.matches_host(host) {
        return Check::ok(NAME, format!("the certificate is for {host}"));
    }
    let named = certificate.names().join(", ");
    let named = if named.is_empty() { "nothing" } else { &named };
    let message = format!("api_addr names {host}, but the certificate is for {named}");
    Check::warn(NAME, message, format!("add {host} to the names in the certificate, or change api_addr"))
}

/// Checks a CA certificate of `retry_join`.
fn trusted(path: &Path) -> Check {
    const NAME: &str = "Check CA of retry_join";
    let certificates = match read(path) {
        Ok(certificates) => certificates,
        Err(why) => return Check::fail(NAME, why, "correct leader_ca_cert_file"),
    };
    let checks: Vec<_> = certificates.iter().map(|certificate| expiry(certificate, path)).collect();
    Check::group(NAME, checks)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // in a test, a panic is the report
mod tests {
    use super::{super::Status, *};

    #[test]
    fn expired_certificate_fails_and_an_old_one_is_a_warning() {
        const SOON_DAYS: i64 = 30;
        let (ca, _) = keystead_tls::issue::create_ca("Test CA").unwrap();
        let certificate = Certificate::parse_pem(ca.as_bytes(), "ca").unwrap().remove(0);
        let status = |now| expiry_at(&certificate, Path::new("ca.pem"), now).status;
        let end = certificate.not_after;
        assert_eq!(status(end - SOON_DAYS * DAY - 1), Status::Ok);
        assert_eq!(status(end - SOON_DAYS * DAY + 1), Status::Warn);
        assert_eq!(status(end + 1), Status::Fail);
        assert_eq!(status(certificate.not_before - 1), Status::Fail);
    }
}
