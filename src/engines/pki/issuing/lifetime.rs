//! The start and the end of a certificate's validity.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    engines::pki::{
        ca::LeafNotAfter,
        roles::Role,
        x509::{Certificate, Template},
    },
    logical::{ApiError, Timestamp, fields::Ttl, time::go_duration},
    state::LeaseLimits,
};

/// The end of the year 9999, which is the last time that a certificate can have.
const LAST_S: i64 = 253_402_300_799;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LifetimeFields {
    /// Lifetime of the certificate. The default is that of the role or the mount.
    ttl: Ttl,
    /// End of the certificate in place of a ttl, like 2030-12-31T23:59:59Z.
    not_after: String,
}

/// The validity of a certificate, in seconds since 1970.
pub struct Lifetime {
    now_s: i64,
    not_before_s: i64,
    not_after_s: i64,
    /// The `max_ttl` of the role, or 0.
    max_ttl_s: i64,
}

impl LifetimeFields {
    /// Returns the validity that the client and the role ask for.
    pub fn resolve(
        &self,
        role: &Role,
        limits: LeaseLimits,
        now_ms: u64,
        warnings: &mut Vec<String>,
    ) -> Result<Lifetime, ApiError> {
        let fixed =
            parse_not_after(if role.not_after.is_empty() { &self.not_after } else { &role.not_after })?;
        ensure!(
            fixed.is_none() || self.ttl.0 == 0,
            "Either ttl or not_after should be provided. Both should not be provided in the same request."
        );
        let ttl_s = first_set(&[self.ttl.0, role.ttl.0, limits.default_s]);
        let max_s = first_set(&[role.max_ttl.0, limits.max_s]);
        if ttl_s > max_s {
            let (ttl, max) = (go_duration(ttl_s), go_duration(max_s));
            warnings.push(format!(
                "TTL {ttl:?} is longer than permitted maxTTL {max:?}, so maxTTL is being used"
            ));
        }
        let now_s = (now_ms / 1_000).cast_signed();
        Ok(Lifetime {
            now_s,
            not_before_s: now_s - first_set(&[role.not_before_duration.0, 30]),
            not_after_s: fixed.unwrap_or(now_s + ttl_s.min(max_s)).min(LAST_S),
            max_ttl_s: first_set(&[role.max_ttl.0]),
        })
    }
}

impl Lifetime {
    /// Makes the maximum of the mount the limit for a client's `not_after`, if the role has none.
    pub fn limit_to_mount(&mut self, role: &Role, limits: LeaseLimits) {
        if role.not_after.is_empty() {
            self.max_ttl_s = first_set(&[role.max_ttl.0, limits.max_s]);
        }
    }

    /// Ends the validity after `ttl_s` at the latest. 0 is no limit.
    pub fn shorten(&mut self, ttl_s: u64) {
        self.not_after_s = self.not_after_s.min(self.now_s + first_set(&[ttl_s, u64::MAX]));
    }

    /// Applies the end of the issuer. Returns whether the validity was truncated.
    pub fn fit(&mut self, issuer: &Certificate, behavior: LeafNotAfter) -> Result<bool, ApiError> {
        if self.not_after_s <= issuer.not_after_s || behavior == LeafNotAfter::Permit {
            return Ok(false);
        }
        ensure!(
            behavior == LeafNotAfter::Truncate && issuer.not_after_s > self.now_s,
            "cannot satisfy request, as TTL would result in notAfter of {} that is beyond the expiration of \
             the CA certificate at {}",
            text(self.not_after_s),
            text(issuer.not_after_s)
        );
        self.not_after_s = issuer.not_after_s;
        Ok(true)
    }

    /// Checks the result, and puts it into a template.
    pub fn apply(self, template: &mut Template) -> Result<(), ApiError> {
        let Self { now_s, not_before_s, not_after_s, max_ttl_s } = self;
        ensure!(not_after_s > not_before_s, "notAfter before notBefore");
        ensure!(
            max_ttl_s == 0 || not_after_s <= now_s + max_ttl_s,
            "not_after {} is beyond the max_ttl of {} of the role or the mount; request an earlier time",
            text(not_after_s),
            go_duration(max_ttl_s)
        );
        (template.not_before_s, template.not_after_s) = (not_before_s, not_after_s);
        Ok(())
    }
}

/// Parses the field `not_after`, which can be empty.
pub fn parse_not_after(field: &str) -> Result<Option<i64>, ApiError> {
    let time = Timestamp::parse(field).map(|time| time.unix());
    ensure!(time.is_some() || field.is_empty(), "not_after must be a time like 2030-12-31T23:59:59Z");
    Ok(time)
}

/// Returns the first duration that is not 0. It is small enough to be added to a time.
fn first_set(durations_s: &[u64]) -> i64 {
    let first = durations_s.iter().find(|seconds| **seconds > 0);
    first.map_or(0, |seconds| (*seconds).min(LAST_S.unsigned_abs()).cast_signed())
}

fn text(unix_s: i64) -> String {
    Timestamp::from_unix(unix_s).whole_seconds()
}
