//! Warns before the certificates of the cluster port expire, if an external CA has signed them.
//!
//! Members accept each other's certificates after they have expired, so the cluster continues to
//! work. The operator should still renew them, so the warning stays until then.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::certificates::format_duration;
use crate::node::CertificateExpiry;

/// Time after which the warning is repeated in the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Warns about the expiry of cluster port certificates, but not too often.
#[derive(Default)]
pub struct CertificateExpiryMonitor {
    warned: Option<SystemTime>,
}

impl CertificateExpiryMonitor {
    /// Returns warnings if the dates in `expiry` are near. `None` means that nothing expires.
    /// Also writes the warnings to the log once a day, and the expiry dates to the metrics.
    pub fn check(&mut self, expiry: Option<CertificateExpiry>, now: SystemTime) -> Vec<String> {
        let Some(expiry) = expiry else { return Vec::new() };
        for (of, end_s) in [("node", expiry.certificate_s), ("ca", expiry.ca_s)] {
            #[expect(clippy::cast_precision_loss, reason = "a date in seconds fits a double's 53 bits")]
            metrics::gauge!("keystead_cluster_certificate_not_after_seconds", "of" => of).set(end_s as f64);
        }
        let warnings = warnings(expiry, now);
        if !warnings.is_empty()
            && self.warned.is_none_or(|at| now.duration_since(at).is_ok_and(|past| past >= WARNING_INTERVAL))
        {
            self.warned = Some(now);
            warnings.iter().for_each(|text| tracing::warn!("{text}"));
        }
        warnings
    }
}

fn warnings(expiry: CertificateExpiry, now: SystemTime) -> Vec<String> {
    let now_s = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let now_s = i64::try_from(now_s).unwrap_or(i64::MAX);
    let about = |what: &str, renew_s: i64, end_s: i64, remedy: &str| {
        let still_used = "the cluster continues to use it";
        match u64::try_from(end_s - now_s) {
            Err(_) => Some(format!("{what} has expired; {still_used}: {remedy}")),
            Ok(left) if now_s >= renew_s => {
                Some(format!("{what} expires in {}: {remedy}", format_duration(Duration::from_secs(left))))
            }
            Ok(_) => None,
        }
    };
    let renew = "create a request with `keystead tls csr`, have it signed, and install the certificate";
    let reissue =
        "have it issued again with the same name and key, and install it with each node's certificate";
    [
        about(
            "this node's certificate for the cluster port",
            expiry.renew_certificate_s,
            expiry.certificate_s,
            renew,
        ),
        about("the CA certificate of the cluster port", expiry.renew_ca_s, expiry.ca_s, reissue),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: i64 = 24 * 3_600;

    #[test]
    fn warning_starts_before_the_expiry() {
        let now = UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let at = |days: i64, ca_days: i64| {
            let end = |days: i64| 1_000_000_000 + days * DAY_S;
            let expiry = CertificateExpiry {
                certificate_s: end(days),
                ca_s: end(ca_days),
                renew_certificate_s: end(days - 30),
                renew_ca_s: end(ca_days - 30),
            };
            warnings(expiry, now)
        };
        assert_eq!(at(31, 31), Vec::<String>::new());
        assert!(at(30, 99)[0].contains("this node's certificate for the cluster port expires in 30 days"));
        let both = at(-1, -1);
        assert_eq!(both.len(), 2);
        assert!(
            both[0].contains("has expired; the cluster continues") && both[1].contains("the CA certificate")
        );
    }

    #[test]
    fn built_in_ca_causes_no_warning() {
        assert!(CertificateExpiryMonitor::default().check(None, SystemTime::now()).is_empty());
    }
}
