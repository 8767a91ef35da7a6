//! The lists of a `pki` engine that show names and expiry. Vault does not have them.

use std::collections::BTreeMap;

use chrono::DateTime;
use serde::{Deserialize, Serialize};

/// Maximum `limit` of `LIST certs/detailed`.
pub const MAX_LISTED_CERTIFICATES: usize = 1_000;

/// The data of `LIST certs/detailed` or `LIST issuers/detailed`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DetailedList<T: Default> {
    pub keys: Vec<String>,
    pub key_info: BTreeMap<String, T>,
}

/// What a list shows of a certificate. Its times are in UTC, so their texts sort by time.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateSummary {
    pub serial_number: String,
    pub common_name: String,
    /// The first 100 DNS names, IP addresses, URIs and mail addresses.
    pub alt_names: Vec<String>,
    pub not_before: String,
    pub not_after: String,
    pub is_ca: bool,
    pub revoked: bool,
}

impl CertificateSummary {
    /// Returns the common name, and the other names that differ from it.
    pub fn names(&self) -> Vec<&str> {
        let others = self.alt_names.iter().filter(|name| **name != self.common_name);
        let names = [&self.common_name].into_iter().chain(others);
        names.map(String::as_str).filter(|name| !name.is_empty()).collect()
    }

    /// Whether a name contains `text`, or the serial number is `text`. Case is ignored.
    pub fn matches(&self, text: &str) -> bool {
        let text = text.to_lowercase();
        text.is_empty()
            || self.serial_number.replace(':', "") == text.replace([':', '-'], "")
            || self.names().iter().any(|name| name.to_lowercase().contains(&text))
    }

    /// Whether it has expired at a time in milliseconds since the Unix epoch.
    pub fn is_expired(&self, at_ms: u64) -> bool {
        DateTime::parse_from_rfc3339(&self.not_after)
            .is_ok_and(|end| i128::from(end.timestamp_millis()) < i128::from(at_ms))
    }

    /// Returns `revoked`, `expired` or `valid`.
    pub fn state(&self, now_ms: u64) -> &'static str {
        match (self.revoked, self.is_expired(now_ms)) {
            (true, _) => "revoked",
            (false, true) => "expired",
            (false, false) => "valid",
        }
    }
}

/// What a list shows of a CA.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IssuerSummary {
    pub issuer_id: String,
    pub issuer_name: String,
    pub is_default: bool,
    /// Without a key, the issuer only completes the chains of others.
    pub has_key: bool,
    pub certificate: CertificateSummary,
}

impl IssuerSummary {
    /// Returns what the mount uses this CA for.
    pub fn purpose(&self) -> &'static str {
        match (self.has_key, self.is_default) {
            (false, _) => "chain only",
            (true, true) => "default",
            (true, false) => "not default",
        }
    }
}
