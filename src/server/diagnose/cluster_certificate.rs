//! Checks the certificate of the cluster port if an external CA signs it.

use std::time::{SystemTime, UNIX_EPOCH};

use keystead_raft::{Enrolment, EnrolmentError, Identity};

use super::Check;
use crate::{config::RaftStorageConfig, logical::Timestamp, node::CertificateExpiry};

const NAME: &str = "Check Cluster Certificate";
const DAY_S: i64 = 86_400;

/// Checks when the certificate of the cluster port expires. `None` with the built-in CA.
/// Its certificates do not expire.
pub(super) fn check(storage: &RaftStorageConfig) -> Option<Check> {
    // The storage checks report an unreadable identity.
    if let Some(identity) = Identity::load(&storage.path).ok()? {
        let ends = CertificateExpiry::of(&identity.cert_der, &identity.ca_cert_der)?;
        return Some(dates(&identity.node_id, ends, now_s()));
    }
    match installed_certificate(storage) {
        Ok(None) => None,
        Ok(Some((node_id, ends))) => Some(dates(&node_id, ends, now_s())),
        Err(error) => {
            let advice = "correct this before you start the server";
            Some(Check::fail(NAME, error.to_string(), advice))
        }
    }
}

fn installed_certificate(
    storage: &RaftStorageConfig,
) -> Result<Option<(String, CertificateExpiry)>, EnrolmentError> {
    let Some(enrolment) = Enrolment::load(&storage.path)? else { return Ok(None) };
    let node_id = storage.node_id.clone().unwrap_or_else(|| enrolment.node_id.clone());
    let complete = Enrolment::load_complete(&storage.path, &node_id)?;
    let ends = complete.and_then(|complete| {
        let certificate = complete.certificate.as_ref()?;
        CertificateExpiry::of(&certificate.cert_der, &certificate.ca_cert_der)
    });
    Ok(ends.map(|ends| (node_id, ends)))
}

fn now_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    i64::try_from(now).unwrap_or(i64::MAX)
}

fn dates(node_id: &str, ends: CertificateExpiry, now_s: i64) -> Check {
    let end_s = ends.certificate_s.min(ends.ca_s);
    let renew_s = ends.renew_certificate_s.min(ends.renew_ca_s);
    let whose =
        if ends.ca_s < ends.certificate_s { "the CA certificate".to_owned() } else { node_id.to_owned() };
    let (until, days) = (Timestamp::from_unix(end_s).whole_seconds(), (end_s - now_s).div_euclid(DAY_S));
    let advice = "request a new certificate with \"tls csr\", and install it with \"tls install\"";
    if now_s > end_s {
        let message =
            format!("{whose} on the cluster port expired at {until}; the cluster continues to use it");
        return Check::warn(NAME, message, advice);
    }
    let message = format!("{whose} on the cluster port is valid until {until}, for {days} days");
    if now_s >= renew_s { Check::warn(NAME, message, advice) } else { Check::ok(NAME, message) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::{certificate_request, diagnose::Status};
    use keystead_tls::{external_ca, issue};

    #[test]
    fn requested_certificate_is_checked_before_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = RaftStorageConfig::new(dir.path().join("data"));
        storage.node_id = Some("n1".into());
        assert!(check(&storage).is_none());
        let request =
            certificate_request::create_request(&storage, certificate_request::TargetCluster::New).unwrap();
        assert_eq!(check(&storage).unwrap().status, Status::Fail);
        let (ca, key) = issue::create_ca("Example CA").unwrap();
        let (_, certificate) = external_ca::sign_csr(&ca, &key, &request.pem, 10).unwrap();
        certificate_request::install(&storage.path, (&certificate, "cert"), (&ca, "ca")).unwrap();
        assert_eq!(check(&storage).unwrap().status, Status::Ok);
        let (node_id, ends) = installed_certificate(&storage).unwrap().unwrap();
        assert_eq!(dates(&node_id, ends, now_s() + 8 * DAY_S).status, Status::Warn);
        storage.node_id = Some("n2".into());
        assert_eq!(check(&storage).unwrap().status, Status::Fail);
    }

    #[test]
    fn expired_certificate_is_only_a_warning() {
        let ends = CertificateExpiry {
            certificate_s: 1_000,
            ca_s: 2_000,
            renew_certificate_s: 900,
            renew_ca_s: 1_900,
        };
        assert_eq!(dates("n1", ends, 1_001).status, Status::Warn);
    }
}
