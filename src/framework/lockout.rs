//! User lockout. By default, five failed logins within 15 minutes lock a user out for 15 minutes.
//!
//! The counts are replicated, so that they survive an election. The response to a login of userpass
//! does not tell that its user is locked out. So unknown users need no counts. Their logins write a
//! record anyway, so that they take as long as those of known users. For AppRole, the role ID takes
//! the place of the user name.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::MountView;
use crate::{
    config::{LockoutConfig, UserLockouts},
    logical::{
        ApiError,
        fields::{Ttl, parse_value},
        json,
        record::record,
    },
    secret::random_array,
    state::{MountEntry, Transaction},
    token::Unsealed,
};

const CONFIG_PATH: [&str; 1] = ["lockout-config"];
/// Number of records for failed logins of unknown users. Each login takes a random one, so that
/// logins at the same time rarely conflict.
const UNKNOWN_RECORDS: u16 = 4_096;

/// The fields of a mount's `user_lockout_config`.
#[derive(Default, PartialEq, Deserialize, JsonSchema)]
pub struct LockoutFields {
    /// Number of failed logins that lock a user out.
    #[schemars(with = "Option<u64>")]
    lockout_threshold: Option<Value>,
    /// Time for which a user is locked out.
    #[schemars(with = "Option<Ttl>")]
    lockout_duration: Option<Value>,
    /// Time without a failed login after which the count starts again.
    #[schemars(with = "Option<Ttl>")]
    lockout_counter_reset_duration: Option<Value>,
    /// If true, users are never locked out.
    lockout_disable: Option<bool>,
}

record!(LockoutConfig);

impl LockoutConfig {
    /// The setting of a mount, if it was changed.
    fn stored(view: &mut MountView) -> Result<Option<Self>, ApiError> {
        view.get(&CONFIG_PATH)
    }

    /// Changes the lockout settings of an auth mount. `sent` is its new `user_lockout_config`.
    ///
    /// `server` has the settings of the configuration file.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] for an invalid setting.
    pub fn tune(sent: &LockoutFields, server: Self, view: &mut MountView) -> Result<(), ApiError> {
        let mut config = Self::stored(view)?.unwrap_or(server);
        // The CLI sends all settings. An empty text means no change. As in Vault, 0 is the setting
        // of the server, and only `lockout_disable` switches the lockout off.
        if let Some(count) = sent.lockout_threshold.as_ref().filter(|sent| *sent != "") {
            config.threshold = match parse_value::<u64>("lockout_threshold", count)? {
                0 => server.threshold,
                count => u32::try_from(count).unwrap_or(u32::MAX),
            };
        }
        let seconds = |name: &str, sent: &Option<Value>, current_s: u64, default_s: u64| {
            let Some(sent) = sent.as_ref().filter(|sent| *sent != "") else { return Ok(current_s) };
            parse_value(name, sent).map(|Ttl(sent_s)| if sent_s == 0 { default_s } else { sent_s })
        };
        config.duration_s =
            seconds("lockout_duration", &sent.lockout_duration, config.duration_s, server.duration_s)?;
        let reset = &sent.lockout_counter_reset_duration;
        config.reset_s = seconds("lockout_counter_reset_duration", reset, config.reset_s, server.reset_s)?;
        config.disabled = sent.lockout_disable.unwrap_or(config.disabled);
        view.put(&CONFIG_PATH, &config)
    }

    /// Returns the lockout settings of an auth mount as JSON fields for `sys/auth/<path>/tune`.
    ///
    /// Empty if they were never changed.
    ///
    /// # Errors
    /// When they cannot be read.
    pub fn fields(view: &mut MountView) -> Result<Vec<(String, Value)>, ApiError> {
        let Some(config) = Self::stored(view)? else { return Ok(Vec::new()) };
        let fields: [(&str, Value); 4] = [
            ("user_lockout_counter_reset_duration", config.reset_s.into()),
            ("user_lockout_disable", config.disabled.into()),
            ("user_lockout_duration", config.duration_s.into()),
            ("user_lockout_threshold", config.threshold.into()),
        ];
        Ok(fields.map(|(name, value)| (name.to_owned(), value)).into())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
struct Failures {
    count: u32,
    latest_ms: u64,
}
record!(Failures);

/// The replicated count of a user's failed logins. All unknown users of a mount share some counts.
pub(crate) struct FailedLogins {
    record: String,
    failures: Option<Failures>,
    config: LockoutConfig,
}

impl FailedLogins {
    /// Reads the failed logins of the user `name`. `is_known` is whether the user exists.
    ///
    /// `server` has the settings of the configuration file.
    pub fn load(
        name: &str,
        is_known: bool,
        server: LockoutConfig,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        let record = match is_known {
            true => format!("user:{name}"),
            false => format!("unknown:{}", u16::from_be_bytes(random_array()) % UNKNOWN_RECORDS),
        };
        let failures = view.get_unbound(&["lockout", &record])?;
        Ok(Self { record, failures, config: LockoutConfig::stored(view)?.unwrap_or(server) })
    }

    /// Whether a failure of the user is stored.
    pub fn is_stored(&self) -> bool {
        self.failures.is_some()
    }

    /// Whether the user is locked out at the time `now_ms`.
    pub fn is_locked(&self, now_ms: u64) -> bool {
        !self.config.disabled && self.failures.as_ref().is_some_and(|failures| self.locks(failures, now_ms))
    }

    fn locks(&self, failures: &Failures, now_ms: u64) -> bool {
        failures.count >= self.config.threshold
            && !has_passed(failures.latest_ms, self.config.duration_s, now_ms)
    }

    /// Whether lockouts are switched off.
    pub fn is_disabled(&self) -> bool {
        self.config.disabled
    }

    /// Counts a failed login, which can lock the user out.
    ///
    /// During a lockout it does not count, but is written, because the response must take as long.
    pub fn add(&self, view: &mut MountView) -> Result<(), ApiError> {
        let now_ms = view.now_ms();
        let mut failures = self.failures.clone().unwrap_or_default();
        if !self.is_locked(now_ms) {
            let lockout_is_over = failures.count >= self.config.threshold;
            if lockout_is_over || has_passed(failures.latest_ms, self.config.reset_s, now_ms) {
                failures.count = 0;
            }
            // Failed logins while lockouts are disabled do not lock a user out later.
            let count = if self.config.disabled { 0 } else { failures.count + 1 };
            failures = Failures { count, latest_ms: now_ms };
            if failures.count == self.config.threshold && self.record.starts_with("user:") {
                metrics::counter!("keystead_auth_lockouts_total").increment(1);
            }
        }
        view.put(&["lockout", &self.record], &failures)
    }

    /// Returns the time at which a login that fails at `now_ms` no longer matters.
    pub fn obsolete_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add(self.config.duration_s.max(self.config.reset_s).saturating_mul(1_000))
    }

    /// Deletes the count of failed logins, which ends a lockout.
    pub fn reset(&self, view: &mut MountView) -> Result<(), ApiError> {
        match self.failures {
            Some(_) => view.delete(&["lockout", &self.record]),
            None => Ok(()),
        }
    }
}

/// Whether `seconds` have passed since `from_ms`.
fn has_passed(from_ms: u64, seconds: u64, now_ms: u64) -> bool {
    now_ms >= from_ms.saturating_add(seconds.saturating_mul(1_000))
}

/// Names of the users of a mount that are locked out.
fn locked_users_of(server: LockoutConfig, view: &mut MountView) -> Result<Vec<String>, ApiError> {
    let now_ms = view.now_ms();
    let mut locked = Vec::new();
    for name in view.list(&["lockout"])? {
        let Some(user) = name.name.strip_prefix("user:") else { continue };
        if FailedLogins::load(user, true, server, view)?.is_locked(now_ms) {
            locked.push(user.to_owned());
        }
    }
    Ok(locked)
}

/// Returns the users of `mounts` that are locked out, as the JSON fields of `sys/locked-users`.
///
/// # Errors
/// When they cannot be read.
pub fn locked_users<'m>(
    mounts: impl Iterator<Item = &'m MountEntry>,
    server: &UserLockouts,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<Map<String, Value>, ApiError> {
    let (mut accessors, mut total) = (Vec::new(), 0);
    for mount in mounts {
        let names = locked_users_of(server.of(&mount.engine), &mut MountView::new(mount, unsealed, txn))?;
        if !names.is_empty() {
            total += names.len();
            accessors.push(json!({
                "mount_accessor": mount.accessor, "counts": names.len(), "alias_identifiers": names
            }));
        }
    }
    let namespaces = match total {
        0 => json!([]),
        _ => json!([{
            "namespace_id": "root", "namespace_path": "", "counts": total, "mount_accessors": accessors
        }]),
    };
    Ok(json::object([("by_namespace", namespaces), ("total", total.into())]))
}

/// Returns the number of counts of failed logins that a mount stores.
///
/// # Errors
/// When the state cannot be read.
pub fn stored_counts(view: &MountView) -> Result<u64, ApiError> {
    view.count(&["lockout"])
}

/// Ends the lockout of the user `name`.
///
/// # Errors
/// When the state cannot be read.
pub fn unlock(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    FailedLogins::load(name, true, LockoutConfig::default(), view)?.reset(view)
}
