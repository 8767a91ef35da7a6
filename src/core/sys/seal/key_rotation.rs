//! `sys/key-status` and `sys/rotate/config`: the barrier key and its automatic rotation.

use bincode::{Decode, Encode};
use keystead_client::documents::{BarrierKeyStatus, to_map};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use crate::{
    core::{
        Core,
        background::Progress,
        node::KeyStatus,
        pipeline::{Access, Call, Route, reads, route, writes},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::{NoFields, Seconds},
        json,
        record::record,
        time::{go_duration, rfc3339},
    },
    state::Transaction,
};

const PATH: [&str; 2] = ["core", "rotation"];
/// Maximum number of encryptions with one key.
///
/// This is nine tenths of the 2^32 that RFC 8452, section 9, allows for random nonces.
const MAX_OPERATIONS: i64 = 3_865_470_566;
const MIN_OPERATIONS: i64 = 1_000_000;
const MIN_INTERVAL_S: i64 = 24 * 3600;
/// Maximum number of encryptions that the stored keyring does not count yet.
///
/// A crash loses no more of the count.
const MAX_UNSAVED_ENCRYPTIONS: u64 = 100_000;

/// The endpoints `sys/key-status` and `sys/rotate/config`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/key-status", &[Read], Access::Token, reads(key_status)),
        route("sys/rotate/config", &[Read], Access::Token, reads(read_config)).without_field_warnings(),
        route("sys/rotate/config", &[Update], Access::Sudo, writes(write_config)),
    ]
}

#[derive(Deserialize, JsonSchema)]
struct RotationFields {
    /// Whether the barrier key is rotated automatically.
    enabled: Option<bool>,
    /// Number of encryptions after which the key is rotated.
    max_operations: Option<i64>,
    /// Time after which the key is rotated: at least 24h, or 0 for never.
    interval: Option<Seconds>,
}

fn key_status(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let KeyStatus { term, installed_ms, encryptions, .. } =
        call.core.node.key_status().ok_or(ApiError::Sealed)?;
    let status = BarrierKeyStatus { term, install_time: rfc3339(installed_ms), encryptions };
    Ok(ResponseBody::data_and_top_level(to_map(&status)))
}

fn read_config(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let config = RotationConfig::load(txn)?;
    let interval = match config.interval_s {
        0 => json!(0),
        seconds => json!(go_duration(seconds)),
    };
    Ok(ResponseBody::data(json::object([
        ("enabled", config.enabled.into()),
        ("interval", interval),
        ("max_operations", config.max_operations.into()),
    ])))
}

fn write_config(_: &Call<'_>, fields: RotationFields, txn: &mut Transaction) -> HandlerResult {
    let mut config = RotationConfig::load(txn)?;
    config.change(fields)?;
    txn.store(&PATH, &config)?;
    Ok(ResponseBody::NoContent)
}

/// The rules for the automatic rotation of the barrier key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
struct RotationConfig {
    enabled: bool,
    max_operations: i64,
    /// 0 for never.
    interval_s: i64,
}
record!(RotationConfig, ROTATION);

impl Default for RotationConfig {
    fn default() -> Self {
        Self { enabled: true, max_operations: MAX_OPERATIONS, interval_s: 0 }
    }
}

impl RotationConfig {
    fn load(txn: &mut Transaction) -> Result<Self, ApiError> {
        Ok(txn.load(&PATH)?.unwrap_or_default())
    }

    fn change(&mut self, fields: RotationFields) -> Result<(), ApiError> {
        self.enabled = fields.enabled.unwrap_or(self.enabled);
        if let Some(max) = fields.max_operations {
            if !(MIN_OPERATIONS..=MAX_OPERATIONS).contains(&max) {
                return Err(ApiError::invalid(format!(
                    "max_operations must be in the range [{MIN_OPERATIONS}, {MAX_OPERATIONS}]"
                )));
            }
            self.max_operations = max;
        }
        if let Some(Seconds(interval)) = fields.interval {
            if interval != 0 && interval < MIN_INTERVAL_S {
                return Err(ApiError::invalid("interval must be at least 24h, or 0 for no rotation by time"));
            }
            self.interval_s = interval;
        }
        Ok(())
    }

    /// The reason to rotate the key now, if there is one.
    fn due(self, key: KeyStatus, now_ms: u64) -> Option<&'static str> {
        if !self.enabled {
            return None;
        }
        let age_ms = now_ms.saturating_sub(key.installed_ms);
        if self.interval_s > 0 && age_ms / 1000 >= self.interval_s.unsigned_abs() {
            return Some("its interval is over");
        }
        (key.encryptions >= self.max_operations.unsigned_abs()).then_some("it was used max_operations times")
    }
}

impl Core {
    /// Rotates the barrier key if its interval or its number of encryptions is exceeded.
    ///
    /// Also stores the number of encryptions. Called on the leader from time to time.
    ///
    /// # Errors
    /// If the node is sealed, does not lead or cannot write. A later step does the work.
    pub(in crate::core) async fn rotate_key_if_due(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        if !replica.leadership().borrow().is_self {
            return Ok(Progress::Done);
        }
        let Some(key) = self.node.key_status() else { return Ok(Progress::Done) };
        let now_ms = replica.cluster_time_ms();
        let mut txn = Transaction::begin_at(&unsealed.barrier, &*replica, now_ms);
        let due = RotationConfig::load(&mut txn)?.due(key, now_ms);
        if due.is_none() && key.uncounted < MAX_UNSAVED_ENCRYPTIONS {
            return Ok(Progress::Done);
        }
        let maintained = self.node.maintain_keyring(due.is_some()).await?;
        let Some(why) = due.filter(|_| maintained) else { return Ok(Progress::Done) };
        tracing::info!(
            term = key.term,
            encryptions = key.encryptions,
            why,
            "the barrier key was due for rotation"
        );
        Ok(Progress::More)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_rotated_by_count_and_by_age() {
        let key = |encryptions| KeyStatus {
            term: 1,
            installed_ms: 1_000,
            encryptions,
            uncounted: 0,
            first_installed_ms: 0,
        };
        let config =
            RotationConfig { max_operations: 2_000_000, interval_s: 86_400, ..RotationConfig::default() };
        assert!(config.due(key(1_999_999), 86_400_999).is_none());
        assert!(config.due(key(2_000_000), 0).is_some());
        assert!(config.due(key(0), 86_401_000).is_some());
        assert!(RotationConfig { enabled: false, ..config }.due(key(u64::MAX), u64::MAX).is_none());
        assert!(RotationConfig { interval_s: 0, ..config }.due(key(0), u64::MAX).is_none());
    }
}
