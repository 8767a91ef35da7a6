//! Watches the TLS certificates of the listeners: reloads changed files, and warns of expiry.

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use keystead_tls::{ApiTls, FileVersions};

use super::cluster_certificate::CertificateExpiryMonitor;
use crate::{core::Core, node::VaultNode};

/// Time between two checks of the files.
const POLL: Duration = Duration::from_secs(3);
/// Time after which a warning is repeated in the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
// `status` shows this to clients without a token, so it contains no path.
const UNUSABLE: &str = "a listener's certificate on the disk cannot be used, so the previous one is served until this node \
                        stops: see its log, and replace certificate and key";

/// The TLS certificates of all listeners, with the state of their files.
pub struct Certificates {
    watched: Vec<WatchedCertificate>,
}

struct WatchedCertificate {
    tls: Arc<ApiTls>,
    /// State of the files when they were last loaded.
    seen: Option<FileVersions>,
    /// Whether the latest attempt to load the files failed.
    failed: bool,
    /// When the latest warning was logged.
    warned: Option<SystemTime>,
}

impl Certificates {
    /// Creates the list of the certificates of all listeners, which were just loaded.
    pub fn new(loaded: impl IntoIterator<Item = Arc<ApiTls>>) -> Self {
        let watched = |tls: Arc<ApiTls>| WatchedCertificate {
            seen: tls.file_versions(),
            tls,
            failed: false,
            warned: None,
        };
        Self { watched: loaded.into_iter().map(watched).collect() }
    }

    /// Loads all certificates again, because the operator requested it.
    pub fn reload(&mut self) {
        for watched in &mut self.watched {
            watched.failed = false;
            watched.reload();
        }
    }

    /// Loads changed certificates, and returns warnings about invalid files and near expiry dates.
    /// Also writes the warnings to the log and the expiry dates to the metrics.
    pub fn check(&mut self, now: SystemTime) -> Vec<String> {
        let mut warnings = HashMap::<PathBuf, String>::new();
        for watched in &mut self.watched {
            let versions = watched.tls.file_versions();
            if watched.failed || versions != watched.seen {
                watched.reload();
            }
            let file = watched.tls.cert_file().to_owned();
            let not_after = watched.tls.not_after();
            let ends_s = not_after.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |end| end.as_secs());
            #[expect(clippy::cast_precision_loss, reason = "a date in seconds fits a double's 53 bits")]
            metrics::gauge!("keystead_listener_certificate_not_after_seconds", "file" => file.display().to_string())
                .set(ends_s as f64);
            let served = not_after > now;
            let text = match watched.failed && served {
                true => Some(UNUSABLE.to_owned()),
                false => warning(watched.tls.renew_from(), not_after, now),
            };
            let Some(text) = text else { continue };
            if watched
                .warned
                .is_none_or(|at| now.duration_since(at).is_ok_and(|past| past >= WARNING_INTERVAL))
            {
                watched.warned = Some(now);
                tracing::warn!(file = %file.display(), "{text}");
            }
            warnings.insert(file, text);
        }
        let mut warnings: Vec<String> = warnings.into_values().collect();
        warnings.sort();
        warnings
    }

    /// Whether a certificate has expired, or its changed files cannot be loaded.
    /// A restart would fail then.
    pub fn is_bad(&self, now: SystemTime) -> bool {
        self.watched.iter().any(|watched| watched.failed || watched.tls.not_after() <= now)
    }

    /// Background task that checks all listener and cluster port certificates regularly.
    ///
    /// # Cancel safety
    /// Only the next check is lost.
    pub async fn watch(certificates: Arc<parking_lot::Mutex<Self>>, core: Arc<Core>, node: Arc<VaultNode>) {
        let mut cluster = CertificateExpiryMonitor::default();
        loop {
            let checked = Arc::clone(&certificates);
            let checked = tokio::task::spawn_blocking(move || {
                let (mut certificates, now) = (checked.lock(), SystemTime::now());
                (certificates.check(now), certificates.is_bad(now))
            });
            let (mut warnings, bad) = checked.await.unwrap_or_default();
            node.restart_readiness().set_certificate_bad(bad);
            warnings.extend(cluster.check(node.certificate_expiry(), SystemTime::now()));
            core.set_warnings(warnings);
            tokio::time::sleep(POLL).await;
        }
    }
}

impl WatchedCertificate {
    /// Loads the certificate and its key. They may not match for a moment while they are replaced.
    /// Then the previous pair stays in use, and the next check tries again.
    fn reload(&mut self) {
        self.seen = self.tls.file_versions();
        let file = self.tls.cert_file().display();
        match self.tls.reload() {
            Ok(()) => {
                tracing::info!(%file, "listener certificate reloaded");
                (self.failed, self.warned) = (false, None);
            }
            Err(error) if !self.failed => {
                tracing::error!(%file, %error, "the new listener certificate cannot be used; the previous one stays in use");
                self.failed = true;
            }
            Err(_) => {}
        }
    }
}

/// Returns a warning about the expiry of a certificate.
/// `status` shows it to clients without a token, so it contains no path.
fn warning(renew_from: SystemTime, not_after: SystemTime, now: SystemTime) -> Option<String> {
    let remedy = "replace it and its key; the server reads them when they change";
    match not_after.duration_since(now) {
        Err(_) => Some(format!("a listener's certificate has expired: {remedy}")),
        Ok(left) if now >= renew_from => {
            Some(format!("a listener's certificate expires in {}: {remedy}", format_duration(left)))
        }
        Ok(_) => None,
    }
}

/// Formats a duration in minutes, hours or days.
pub fn format_duration(left: Duration) -> String {
    let minutes = left.as_secs() / 60;
    match minutes {
        0..120 => format!("{minutes} minutes"),
        120..2_880 => format!("{} hours", minutes / 60),
        _ => format!("{} days", minutes / 1_440),
    }
}

#[cfg(test)]
mod tests {
    use keystead_tls::{ApiTlsFiles, issue};

    use super::*;

    const DAY_S: u64 = 24 * 3_600;

    fn issue(dir: &std::path::Path, days: u32) {
        let (ca, ca_key) = issue::create_ca("CA").unwrap();
        let (cert, key) =
            issue::issue_certificate(&ca, &ca_key, &["localhost".to_owned()], &[], days).unwrap();
        std::fs::write(dir.join("cert.pem"), cert).unwrap();
        std::fs::write(dir.join("key.pem"), key.as_bytes()).unwrap();
        // The resolution of the file system's clock may be too low to tell two writes apart.
        let soon = SystemTime::now() + Duration::from_secs(u64::from(days));
        for file in ["cert.pem", "key.pem"] {
            std::fs::File::options().append(true).open(dir.join(file)).unwrap().set_modified(soon).unwrap();
        }
    }

    #[test]
    fn changed_certificate_is_served_unless_it_is_broken() {
        let dir = tempfile::tempdir().unwrap();
        issue(dir.path(), 10);
        let files = ApiTlsFiles {
            cert_file: dir.path().join("cert.pem"),
            key_file: dir.path().join("key.pem"),
            ..ApiTlsFiles::default()
        };
        let tls = Arc::new(ApiTls::load(files).unwrap());
        let mut certificates = Certificates::new([Arc::clone(&tls)]);
        assert_eq!(certificates.check(SystemTime::now()), Vec::<String>::new(), "it is new");
        let later = SystemTime::now() + Duration::from_secs(7 * DAY_S);
        let warnings = certificates.check(later);
        assert!(
            warnings[0].contains("expires in 2 days") || warnings[0].contains("expires in 3 days"),
            "{warnings:?}"
        );
        let first = tls.not_after();

        issue(dir.path(), 90);
        assert_eq!(certificates.check(SystemTime::now()), Vec::<String>::new());
        let second = tls.not_after();
        assert!(second > first);

        std::fs::write(dir.path().join("key.pem"), "garbage").unwrap();
        assert_eq!(certificates.check(SystemTime::now()), [UNUSABLE]);
        assert_eq!(tls.not_after(), second, "the previous certificate stays");
        assert!(certificates.is_bad(SystemTime::now()), "a restart would fail");
        issue(dir.path(), 60);
        certificates.check(SystemTime::now());
        assert!(!certificates.is_bad(SystemTime::now()));
        assert!(tls.not_after() < second, "the new certificate is served");

        let later = SystemTime::now() + Duration::from_secs(61 * DAY_S);
        assert!(certificates.check(later)[0].contains("has expired") && certificates.is_bad(later));
    }
}
