//! `sys/storage/raft/snapshot-auto/*`: schedules of automatic snapshots, and the result of the
//! latest one.
//!
//! The fields are those of Vault Enterprise, and `retain_age`, `test_restore` and `aws_s3_ca_cert`.
//! The records are encrypted, because they contain credentials, which are never returned.
//! `crate::node` takes the snapshots.

use std::{
    mem::discriminant,
    path::{Component, Path},
};

use bincode::{Decode, Encode};
use keystead_raft::ProposeOutcome;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    barrier::MountId,
    core::{
        Core,
        pipeline::{Access, Call, Route, reads, route, writes},
    },
    framework::list_response,
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        Response, ResponseBody,
        fields::{NoFields, Seconds},
        json, new_request_id,
        record::record,
        time::{ZERO_TIME, rfc3339},
    },
    secret::SecretString,
    state::{Transaction, external_changes},
};

const FOLDER: [&str; 2] = ["core", "snapshot-auto"];
const STATUS: [&str; 2] = ["core", "snapshot-auto-status"];
/// Time until the next attempt after a failure, in milliseconds. A shorter interval wins.
const RETRY_MS: u64 = 60_000;
const MAX_RETAIN: i64 = 10_000;
/// Maximum length of `file_prefix` in bytes. File names also contain the time and the name of the
/// schedule.
const MAX_PREFIX: usize = 100;

const CONFIG_PATH: &str = "sys/storage/raft/snapshot-auto/config";
const STATUS_PATH: &str = "sys/storage/raft/snapshot-auto/status";

/// The endpoints for scheduled snapshots.
pub(in crate::core) fn routes() -> Vec<Route> {
    const SCHEDULE: &str = "sys/storage/raft/snapshot-auto/config/*";
    let routes = [
        route(CONFIG_PATH, &[List], Access::Sudo, reads(list_schedules)),
        route(SCHEDULE, &[Read], Access::Sudo, reads(read_schedule)),
        route(SCHEDULE, &[Update], Access::Sudo, writes(write_schedule)),
        route(SCHEDULE, &[Delete], Access::Sudo, writes(delete_schedule)),
        route("sys/storage/raft/snapshot-auto/status/*", &[Read], Access::Token, reads(read_status)),
    ];
    routes.map(Route::without_field_warnings).into()
}

#[derive(Deserialize, JsonSchema)]
struct ScheduleFields {
    /// Where the snapshots are stored: local or aws-s3.
    #[schemars(extend("enum" = ["local", "aws-s3"]))]
    storage_type: Option<String>,
    /// Time from the start of a snapshot to the start of the next.
    interval: Option<Seconds>,
    /// Number of snapshots to keep. The default is 1.
    retain: Option<i64>,
    /// Age at which a snapshot is deleted, except the newest one. 0 is never.
    retain_age: Option<Seconds>,
    /// A directory inside snapshot_directory of each node, or the prefix of the object names in S3.
    path_prefix: Option<String>,
    /// The prefix of the file names.
    file_prefix: Option<String>,
    /// If true, each snapshot is read back and checked after it was stored.
    test_restore: Option<bool>,
    /// Maximum size of all snapshots in a local directory, in bytes. 0 is no limit.
    local_max_space: Option<i64>,
}

#[derive(Deserialize, JsonSchema)]
struct S3Fields {
    /// Name of the bucket.
    aws_s3_bucket: Option<String>,
    /// Region of the bucket.
    aws_s3_region: Option<String>,
    /// URL or host of the store, if it is not the default of the region.
    aws_s3_endpoint: Option<String>,
    /// CA certificate of the store, PEM. The default is the CAs of the system.
    aws_s3_ca_cert: Option<String>,
    /// If true, the store is reached with plain HTTP.
    aws_s3_disable_tls: Option<bool>,
    /// If true, the URL has the bucket in its path instead of its host.
    aws_s3_force_path_style: Option<bool>,
    /// The access key.
    aws_access_key_id: Option<String>,
    /// The secret access key. It is never returned.
    aws_secret_access_key: Option<SecretString>,
    /// The session token. It is never returned.
    aws_session_token: Option<SecretString>,
    #[schemars(skip)]
    aws_s3_enable_kms: Option<Value>,
    #[schemars(skip)]
    aws_s3_server_side_encryption: Option<Value>,
    #[schemars(skip)]
    aws_s3_kms_key: Option<Value>,
}

/// Where scheduled snapshots are stored: in a local directory or in an S3 bucket.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Target {
    /// A directory on the node that takes the snapshots.
    Local {
        /// Maximum size of all snapshots in bytes; 0 for no limit.
        max_space_bytes: u64,
    },
    /// A bucket of an S3 compatible store.
    S3(Box<S3>),
}

/// An S3 bucket with its address and credentials.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct S3 {
    /// Name of the bucket.
    pub bucket: String,
    /// Region of the bucket.
    pub region: String,
    /// URL or host of the store; empty for the default of the region.
    pub endpoint: String,
    /// Whether to use plain HTTP.
    pub disable_tls: bool,
    /// Whether the URL has the bucket in its path instead of its host.
    pub force_path_style: bool,
    /// CA certificate of the store, PEM; empty for the CAs of the system.
    pub ca_cert: String,
    /// The access key.
    pub access_key_id: String,
    secret_access_key: String,
    session_token: String,
}

impl std::fmt::Debug for S3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("S3").field("bucket", &self.bucket).finish_non_exhaustive()
    }
}

impl S3 {
    /// Returns the secret access key and the session token. Both may be empty.
    #[must_use]
    pub fn expose_secrets(&self) -> (&str, &str) {
        (&self.secret_access_key, &self.session_token)
    }
}

/// A schedule of automatic snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Schedule {
    /// Seconds from the start of a snapshot to the start of the next.
    pub interval_s: u64,
    /// Number of snapshots to keep.
    pub retain: u64,
    /// Seconds after which a snapshot is deleted, except the newest one; 0 for never.
    pub retain_age_s: u64,
    /// The directory, or the prefix of the object names.
    pub path_prefix: String,
    /// The prefix of the file names.
    pub file_prefix: String,
    /// Whether every snapshot is read back and checked after it was stored.
    pub test_restore: bool,
    /// The storage.
    pub target: Target,
}
record!(Schedule, SNAPSHOT_AUTO);

/// The result of the latest snapshot of a schedule.
///
/// Times are cluster times in milliseconds since the Unix epoch; 0 for never.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ScheduleStatus {
    /// Number of failures since the last success.
    pub consecutive_errors: u64,
    /// Start of the latest snapshot.
    pub started_ms: u64,
    /// End of the latest snapshot.
    pub ended_ms: u64,
    /// The error of the latest snapshot, also if it was stored; empty without an error.
    pub error: String,
    /// Time of the last success.
    pub succeeded_ms: u64,
    /// URL of the last stored snapshot.
    pub url: String,
    /// Log index of the last stored snapshot.
    pub index: u64,
    /// Whether the snapshot was read back and checked.
    pub tested: bool,
}
record!(ScheduleStatus, SNAPSHOT_AUTO_STATUS);

impl Target {
    fn begin(storage_type: &str) -> Result<Self, ApiError> {
        match storage_type {
            "local" => Ok(Self::Local { max_space_bytes: 0 }),
            "aws-s3" => Ok(Self::S3(Box::default())),
            "google-gcs" | "azure-blob" => {
                Err(ApiError::invalid("this storage_type is not supported: use local or aws-s3"))
            }
            _ => Err(ApiError::invalid("storage_type must be local or aws-s3")),
        }
    }
}

impl Schedule {
    /// Returns when the next snapshot is due, in milliseconds of cluster time.
    #[must_use]
    pub fn next_ms(&self, status: &ScheduleStatus) -> u64 {
        let interval = self.interval_s * 1000;
        match (status.started_ms, status.consecutive_errors) {
            (0, _) => 0,
            (started, 0) => started + interval,
            (_, _) => status.ended_ms + interval.min(RETRY_MS),
        }
    }

    /// Whether the last successful snapshot is older than twice the interval.
    #[must_use]
    pub fn is_overdue(&self, status: &ScheduleStatus, now_ms: u64) -> bool {
        let interval = self.interval_s * 1000;
        let overdue = match status.succeeded_ms {
            // Without a success, the number of failures tells how much time has passed.
            0 => status.consecutive_errors * interval.min(RETRY_MS) > 2 * interval,
            since_ms => now_ms > since_ms + 2 * interval,
        };
        status.consecutive_errors > 0 && overdue
    }

    fn read((fields, s3_fields): (ScheduleFields, S3Fields), before: Option<Self>) -> Result<Self, ApiError> {
        let target = fields.storage_type.map(|kind| Target::begin(&kind)).transpose()?;
        let mut schedule = match (before, target) {
            (Some(before), Some(target)) if discriminant(&before.target) != discriminant(&target) => {
                // The path has another meaning for the other type.
                Self { target, path_prefix: String::new(), ..before }
            }
            (Some(before), _) => before,
            (None, Some(target)) => Self::begin(target),
            (None, None) => return Err(ApiError::invalid("storage_type is required: local or aws-s3")),
        };
        if let Some(Seconds(interval)) = fields.interval {
            schedule.interval_s = u64::try_from(interval)
                .ok()
                .filter(|interval| *interval > 0)
                .ok_or_else(|| ApiError::invalid("interval must be a positive number of seconds"))?;
        }
        if let Some(retain) = fields.retain {
            if !(1..=MAX_RETAIN).contains(&retain) {
                return Err(ApiError::invalid(format!("retain must be in the range [1, {MAX_RETAIN}]")));
            }
            schedule.retain = retain.unsigned_abs();
        }
        if let Some(Seconds(age)) = fields.retain_age {
            schedule.retain_age_s =
                u64::try_from(age).map_err(|_| ApiError::invalid("retain_age must not be negative"))?;
        }
        if let Some(prefix) = fields.path_prefix {
            schedule.path_prefix = prefix;
        }
        if let Some(prefix) = fields.file_prefix {
            let good = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
            if prefix.is_empty() || prefix.len() > MAX_PREFIX || !prefix.chars().all(good) {
                return Err(ApiError::invalid(format!(
                    "file_prefix must have 1 to {MAX_PREFIX} letters, digits, '-', '_' and '.'"
                )));
            }
            schedule.file_prefix = prefix;
        }
        if let Some(test) = fields.test_restore {
            schedule.test_restore = test;
        }
        match &mut schedule.target {
            Target::Local { max_space_bytes } => {
                if let Some(max) = fields.local_max_space {
                    *max_space_bytes = u64::try_from(max)
                        .map_err(|_| ApiError::invalid("local_max_space must not be negative"))?;
                }
            }
            Target::S3(s3) => s3.read(s3_fields)?,
        }
        schedule.check()?;
        Ok(schedule)
    }

    fn begin(target: Target) -> Self {
        Self {
            interval_s: 0,
            retain: 1,
            retain_age_s: 0,
            path_prefix: String::new(),
            file_prefix: "keystead-snapshot".to_owned(),
            test_restore: false,
            target,
        }
    }

    fn check(&self) -> Result<(), ApiError> {
        if self.interval_s == 0 {
            return Err(ApiError::invalid("interval is required"));
        }
        let parts = Path::new(&self.path_prefix).components();
        let mut odd = parts.filter(|part| !matches!(part, Component::Normal(_) | Component::RootDir));
        if odd.next().is_some() || self.path_prefix.contains('\0') {
            return Err(ApiError::invalid("path_prefix must not contain '.' or '..'"));
        }
        match &self.target {
            Target::Local { .. } if !self.path_prefix.starts_with('/') => Err(ApiError::invalid(
                "path_prefix is required, and is an absolute path, where storage_type is local",
            )),
            Target::S3(s3) if s3.bucket.is_empty() => Err(ApiError::invalid("aws_s3_bucket is required")),
            _ => Ok(()),
        }
    }

    fn to_json(&self) -> Map<String, Value> {
        let mut data = json!({
            "interval": self.interval_s,
            "retain": self.retain,
            "retain_age": self.retain_age_s,
            "path_prefix": self.path_prefix,
            "file_prefix": self.file_prefix,
            "test_restore": self.test_restore,
        });
        match &self.target {
            Target::Local { max_space_bytes } => {
                data["storage_type"] = "local".into();
                data["local_max_space"] = (*max_space_bytes).into();
            }
            Target::S3(s3) => {
                data["storage_type"] = "aws-s3".into();
                data["aws_s3_bucket"] = s3.bucket.as_str().into();
                data["aws_s3_region"] = s3.region.as_str().into();
                data["aws_s3_endpoint"] = s3.endpoint.as_str().into();
                data["aws_s3_disable_tls"] = s3.disable_tls.into();
                data["aws_s3_force_path_style"] = s3.force_path_style.into();
                data["aws_s3_ca_cert"] = s3.ca_cert.as_str().into();
                data["aws_access_key_id"] = s3.access_key_id.as_str().into();
            }
        }
        json::into_object(data)
    }
}

impl S3 {
    fn read(&mut self, fields: S3Fields) -> Result<(), ApiError> {
        let exposed = |secret: SecretString| secret.expose().to_owned();
        for (sent, field) in [
            (fields.aws_s3_bucket, &mut self.bucket),
            (fields.aws_s3_region, &mut self.region),
            (fields.aws_s3_endpoint, &mut self.endpoint),
            (fields.aws_s3_ca_cert, &mut self.ca_cert),
            (fields.aws_access_key_id, &mut self.access_key_id),
            (fields.aws_secret_access_key.map(exposed), &mut self.secret_access_key),
            (fields.aws_session_token.map(exposed), &mut self.session_token),
        ] {
            if let Some(text) = sent {
                *field = text;
            }
        }
        self.disable_tls = fields.aws_s3_disable_tls.unwrap_or(self.disable_tls);
        if self.endpoint.starts_with("http://") && !self.disable_tls {
            return Err(ApiError::invalid(
                "aws_s3_endpoint begins with http://; use https://, or set aws_s3_disable_tls=true",
            ));
        }
        self.force_path_style = fields.aws_s3_force_path_style.unwrap_or(self.force_path_style);
        for (unknown, sent) in [
            ("aws_s3_enable_kms", fields.aws_s3_enable_kms),
            ("aws_s3_server_side_encryption", fields.aws_s3_server_side_encryption),
            ("aws_s3_kms_key", fields.aws_s3_kms_key),
        ] {
            if sent.is_some() {
                return Err(ApiError::invalid(format!(
                    "{unknown} is not supported: snapshots are already encrypted; to encrypt them again, set a default for the bucket"
                )));
            }
        }
        Ok(())
    }
}

impl ScheduleStatus {
    fn to_json(&self, schedule: &Schedule) -> Map<String, Value> {
        let time = |ms: u64| if ms == 0 { ZERO_TIME.to_owned() } else { rfc3339(ms) };
        json::into_object(json!({
            "consecutive_errors": self.consecutive_errors,
            "last_snapshot_start": time(self.started_ms),
            "last_snapshot_end": time(self.ended_ms),
            "last_snapshot_error": self.error,
            "last_snapshot_success": time(self.succeeded_ms),
            "last_snapshot_url": self.url,
            "last_snapshot_index": self.index,
            "last_snapshot_tested": self.tested,
            "next_snapshot_start": time(schedule.next_ms(self)),
        }))
    }
}

fn list_schedules(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    list_response(txn.list_page(MountId::VAULT, &FOLDER, &call.request.page()?)?)
}

fn read_schedule(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let schedule = load(txn, schedule_name(call, CONFIG_PATH)?)?;
    Ok(ResponseBody::data(schedule.ok_or(ApiError::NotFound)?.to_json()))
}

fn write_schedule(
    call: &Call<'_>,
    fields: (ScheduleFields, S3Fields),
    txn: &mut Transaction,
) -> HandlerResult {
    let name = schedule_name(call, CONFIG_PATH)?;
    let schedule = Schedule::read(fields, load(txn, name)?)?;
    if matches!(schedule.target, Target::Local { .. }) {
        call.core.node.check_snapshot_directory(Path::new(&schedule.path_prefix))?;
    }
    txn.store(&below(FOLDER, name), &schedule)?;
    Ok(ResponseBody::NoContent)
}

fn delete_schedule(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let name = schedule_name(call, CONFIG_PATH)?;
    txn.delete(MountId::VAULT, &below(FOLDER, name))?;
    txn.delete(MountId::VAULT, &below(STATUS, name))?;
    Ok(ResponseBody::NoContent)
}

fn read_status(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let name = schedule_name(call, STATUS_PATH)?;
    let schedule = load(txn, name)?.ok_or(ApiError::NotFound)?;
    let paused = (!external_changes::are_enabled(txn)?).then(|| external_changes::WARNING.to_owned());
    Ok(ResponseBody::data(status(txn, name)?.to_json(&schedule)).with_warnings(Vec::from_iter(paused)))
}

/// The name of the schedule that a request is about.
fn schedule_name<'a>(call: &Call<'a>, folder: &str) -> Result<&'a str, ApiError> {
    let name = call.path_below(folder);
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.len() > 128 || !name.chars().all(is_allowed) {
        return Err(ApiError::invalid(
            "the name of a schedule may only have letters, digits, '-', '_' and '.'",
        ));
    }
    Ok(name)
}

fn below<'p>(folder: [&'p str; 2], name: &'p str) -> [&'p str; 3] {
    [folder[0], folder[1], name]
}

fn load(txn: &mut Transaction, name: &str) -> Result<Option<Schedule>, ApiError> {
    txn.load(&below(FOLDER, name))
}

fn status(txn: &mut Transaction, name: &str) -> Result<ScheduleStatus, ApiError> {
    Ok(txn.load(&below(STATUS, name))?.unwrap_or_default())
}

impl Core {
    /// Returns all snapshot schedules with the results of their latest snapshots.
    ///
    /// # Errors
    /// If the node is sealed or a record cannot be read.
    pub fn snapshot_schedules(&self) -> Result<Vec<(String, Schedule, ScheduleStatus)>, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        // The snapshots of a copy would replace the backups of the real vault.
        if self.settings.in_drill || !external_changes::are_enabled(&mut txn)? {
            return Ok(Vec::new());
        }
        let mut all = Vec::new();
        for name in txn.list(MountId::VAULT, &FOLDER)? {
            if let Some(schedule) = load(&mut txn, &name.name)? {
                let status = status(&mut txn, &name.name)?;
                all.push((name.name, schedule, status));
            }
        }
        Ok(all)
    }

    /// Stores the result of a scheduled snapshot, unless the schedule was deleted.
    ///
    /// # Errors
    /// If this node does not lead any more or cannot write.
    pub async fn save_snapshot_status(&self, name: &str, status: &ScheduleStatus) -> Result<(), ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        if load(&mut txn, name)?.is_none() {
            return Ok(());
        }
        txn.store(&below(STATUS, name), status)?;
        let response = Response { id: new_request_id(), result: Ok(ResponseBody::NoContent) };
        let entry = txn.into_entry(response.id, &response)?;
        match replica.propose(entry).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => Ok(()),
            Ok(ProposeOutcome::Conflict { .. }) => {
                Err(ApiError::Busy("the schedule was changed meanwhile".to_owned()))
            }
            Err(error) => Err(ApiError::Busy(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(fields: Value, before: Option<Schedule>) -> Result<Schedule, ApiError> {
        Schedule::read(crate::logical::fields::parse(fields.as_object().unwrap())?, before)
    }

    fn local() -> Value {
        json!({ "storage_type": "local", "interval": "1h", "path_prefix": "/var/backups" })
    }

    #[tokio::test]
    async fn copy_of_a_vault_runs_no_schedule() {
        for in_drill in [false, true] {
            let settings = crate::core::Settings { in_drill, ..Default::default() };
            let (node, _standby) = crate::core::test_replica::cluster_with(&settings);
            let schedule = json!({ "storage_type": "aws-s3", "interval": 60, "aws_s3_bucket": "b" });
            node.write("sys/storage/raft/snapshot-auto/config/daily", &schedule.to_string()).await.unwrap();
            assert_eq!(node.core.snapshot_schedules().unwrap().is_empty(), in_drill);
            node.write("sys/config/external-changes", r#"{"enabled":false}"#).await.unwrap();
            assert!(node.core.snapshot_schedules().unwrap().is_empty());
        }
    }

    #[test]
    fn failed_snapshot_is_retried_before_the_interval_ends() {
        let schedule = read(local(), None).unwrap();
        let mut status = ScheduleStatus::default();
        assert_eq!(schedule.next_ms(&status), 0);
        (status.started_ms, status.ended_ms, status.succeeded_ms) = (5_000, 9_000, 9_000);
        assert_eq!(schedule.next_ms(&status), 3_605_000);
        assert!(!schedule.is_overdue(&status, u64::MAX), "it did not fail");
        status.consecutive_errors = 1;
        assert_eq!(schedule.next_ms(&status), 69_000);
        assert!(!schedule.is_overdue(&status, 7_209_000) && schedule.is_overdue(&status, 7_209_001));
        // Without any success, an hour's schedule that is tried again every minute.
        (status.succeeded_ms, status.consecutive_errors) = (0, 120);
        assert!(!schedule.is_overdue(&status, u64::MAX));
        status.consecutive_errors += 1;
        assert!(schedule.is_overdue(&status, 1));
    }

    #[test]
    fn schedules_never_show_credentials() {
        for (field, value) in [
            ("interval", json!(0)),
            ("retain", json!(0)),
            ("path_prefix", json!("relative")),
            ("path_prefix", json!("/var/../etc")),
            ("file_prefix", json!("a/b")),
            ("storage_type", json!("azure-blob")),
            ("storage_type", json!("floppy")),
        ] {
            let mut fields = local();
            fields[field] = value.clone();
            assert!(matches!(read(fields, None), Err(ApiError::Invalid(_))), "{field} {value}");
        }
        let s3 = json!({
            "storage_type": "aws-s3", "interval": 60, "aws_s3_bucket": "b", "aws_access_key_id": "id",
            "aws_secret_access_key": "hidden-key", "aws_session_token": "hidden-token",
        });
        let schedule = read(s3, None).unwrap();
        let shown = format!("{:?} {}", schedule, Value::Object(schedule.to_json()));
        assert!(!shown.contains("hidden") && shown.contains("\"id\""), "{shown}");
        let changed = read(json!({ "retain": 7 }), Some(schedule)).unwrap();
        let Target::S3(s3) = &changed.target else { panic!("{changed:?}") };
        assert_eq!((changed.retain, s3.expose_secrets()), (7, ("hidden-key", "hidden-token")));
    }

    #[test]
    fn new_storage_type_needs_its_own_fields() {
        let schedule = read(local(), None).unwrap();
        let same = json!({ "storage_type": "local", "retain": 3 });
        assert_eq!(read(same, Some(schedule.clone())).unwrap(), Schedule { retain: 3, ..schedule.clone() });
        let lacking = read(json!({ "storage_type": "aws-s3" }), Some(schedule.clone()));
        assert!(matches!(lacking, Err(ApiError::Invalid(text)) if text.contains("aws_s3_bucket")));
        let moved = json!({ "storage_type": "aws-s3", "aws_s3_bucket": "b" });
        let moved = read(moved, Some(schedule)).unwrap();
        assert!(matches!(&moved.target, Target::S3(s3) if s3.bucket == "b"), "{moved:?}");
        assert_eq!((moved.interval_s, moved.path_prefix.as_str()), (3600, ""));
        let back = read(json!({ "storage_type": "local" }), Some(moved));
        assert!(matches!(back, Err(ApiError::Invalid(text)) if text.contains("path_prefix")));
    }
}
