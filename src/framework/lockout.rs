//! User lockout. By default, five failed logins within 15 minutes lock a user out for 15 minutes.
//!
//! The counts are replicated, so that they survive an election. The response to a login of userpass
//! does not tell that its user is locked out. So unknown users need no counts. Their logins write a
//! record anyway, so that they take as long as those of known users. For AppRole, the role ID takes
//! the place of the user name.

use bincode::{Decode, Encode};
use serde_json::{Map, Value, json};

use crate::{
    barrier::MountId,
    config::{LockoutConfig, UserLockouts},
    logical::{codec, error::ApiError, fields::Fields},
    secret::random_array,
    state::{
        mounts::MountEntry,
        transaction::{Transaction, kind},
    },
};

const CONFIG_PATH: [&str; 1] = ["lockout-config"];
/// Number of records for failed logins of unknown users. Each login takes a random one, so that
/// logins at the same time rarely conflict.
const UNKNOWN_RECORDS: u16 = 4_096;

impl LockoutConfig {
    /// The setting of a mount, if it was changed.
    fn stored(mount: MountId, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        let bytes = txn.get(mount, &CONFIG_PATH, kind::ENGINE)?;
        bytes.map(|bytes| codec::decode(&bytes)).transpose()
    }

    /// Changes the lockout settings of an auth mount. `sent` is its new `user_lockout_config`.
    ///
    /// `server` has the settings of the configuration file.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] for an invalid setting.
    pub fn tune(
        mount: MountId,
        sent: &Fields<'_>,
        server: Self,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        let mut config = Self::stored(mount, txn)?.unwrap_or(server);
        // The CLI sends all settings. An empty text means no change. As in Vault, 0 is the setting
        // of the server, and only `lockout_disable` switches the lockout off.
        let given = |name: &str| sent.value(name).is_some_and(|value| value.as_str() != Some(""));
        if given("lockout_threshold") {
            config.threshold = match sent.count("lockout_threshold")? {
                0 => server.threshold,
                count => u32::try_from(count).unwrap_or(u32::MAX),
            };
        }
        for (name, seconds, default_s) in [
            ("lockout_duration", &mut config.duration_s, server.duration_s),
            ("lockout_counter_reset_duration", &mut config.reset_s, server.reset_s),
        ] {
            if given(name) {
                *seconds = sent.ttl_s(name)?.filter(|sent| *sent > 0).unwrap_or(default_s);
            }
        }
        config.disabled = sent.flag("lockout_disable")?.unwrap_or(config.disabled);
        txn.put(mount, &CONFIG_PATH, kind::ENGINE, codec::encode(&config)?)
    }

    /// Returns the lockout settings of an auth mount as JSON fields for `sys/auth/<path>/tune`.
    ///
    /// Empty if they were never changed.
    ///
    /// # Errors
    /// When they cannot be read.
    pub fn fields(mount: MountId, txn: &mut Transaction) -> Result<Vec<(String, Value)>, ApiError> {
        let Some(config) = Self::stored(mount, txn)? else { return Ok(Vec::new()) };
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

/// The replicated count of a user's failed logins. All unknown users of a mount share some counts.
pub(crate) struct FailedLogins {
    mount: MountId,
    record: String,
    failures: Option<Failures>,
    config: LockoutConfig,
}

impl FailedLogins {
    /// Reads the failed logins of the user `name`. `is_known` is whether the user exists.
    ///
    /// `server` has the settings of the configuration file.
    pub fn load(
        mount: MountId,
        name: &str,
        is_known: bool,
        server: LockoutConfig,
        txn: &mut Transaction,
    ) -> Result<Self, ApiError> {
        let record = match is_known {
            true => format!("user:{name}"),
            false => format!("unknown:{}", u16::from_be_bytes(random_array()) % UNKNOWN_RECORDS),
        };
        let bytes = txn.get(mount, &["lockout", &record], kind::ENGINE)?;
        let failures = bytes.map(|bytes| codec::decode(&bytes)).transpose()?;
        Ok(Self { mount, record, failures, config: LockoutConfig::stored(mount, txn)?.unwrap_or(server) })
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
    pub fn add(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        let now_ms = txn.now_ms();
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
        txn.put(self.mount, &["lockout", &self.record], kind::ENGINE, codec::encode(&failures)?)
    }

    /// Deletes the count of failed logins, which ends a lockout.
    pub fn reset(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        match self.failures {
            Some(_) => txn.delete(self.mount, &["lockout", &self.record]),
            None => Ok(()),
        }
    }
}

/// Whether `seconds` have passed since `from_ms`.
fn has_passed(from_ms: u64, seconds: u64, now_ms: u64) -> bool {
    now_ms >= from_ms.saturating_add(seconds.saturating_mul(1_000))
}

/// Names of the users of a mount that are locked out.
fn locked_users_of(
    mount: MountId,
    server: LockoutConfig,
    txn: &mut Transaction,
) -> Result<Vec<String>, ApiError> {
    let now_ms = txn.now_ms();
    let mut locked = Vec::new();
    for name in txn.list(mount, &["lockout"])? {
        let Some(user) = name.name.strip_prefix("user:") else { continue };
        if FailedLogins::load(mount, user, true, server, txn)?.is_locked(now_ms) {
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
    txn: &mut Transaction,
) -> Result<Map<String, Value>, ApiError> {
    let (mut accessors, mut total) = (Vec::new(), 0);
    for mount in mounts {
        let names = locked_users_of(mount.id, server.of(&mount.engine), txn)?;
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
    Ok(Map::from_iter([("by_namespace".to_owned(), namespaces), ("total".to_owned(), total.into())]))
}

/// Ends the lockout of the user `name`.
///
/// # Errors
/// When the state cannot be read.
pub fn unlock(mount: MountId, name: &str, txn: &mut Transaction) -> Result<(), ApiError> {
    FailedLogins::load(mount, name, true, LockoutConfig::default(), txn)?.reset(txn)
}
