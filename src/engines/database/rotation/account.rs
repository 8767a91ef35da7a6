//! The stored state of a database user whose password is rotated.

use bincode::{Decode, Encode};

use super::schedule::Schedule;
use crate::{
    framework::MountView,
    logical::{ApiError, record::record},
    secret::SecretString,
};

/// First part of the name of an account's task.
pub const TASK: &str = "rotate";
/// Folder with an empty record for each account whose rotation fails.
pub const FAILING: &str = "failing-rotation";
/// Folder of the accounts.
pub const FOLDER: &str = "account";
/// Delays after consecutive failures, in seconds. The last one repeats.
const RETRY_S: [u64; 5] = [5, 5, 10, 20, 60];

/// The record that manages the password of an account.
#[derive(Default, PartialEq, Encode, Decode)]
pub enum Owner {
    /// The account is stored only until it has settled.
    #[default]
    None,
    /// The connection, which logs in as this user.
    Root,
    /// The static role with this name.
    Role(String),
}

/// A user of a connection. Times are milliseconds of cluster time.
#[derive(Default, Encode, Decode)]
pub struct Account {
    pub connection: String,
    pub username: String,
    pub owner: Owner,
    /// The password of a static role. For [`Owner::Root`], the last one that a client has configured.
    pub password: SecretString,
    /// A new password that the database may have already.
    pub pending: Option<SecretString>,
    /// Random id of the latest call. Only its result counts.
    pub call: [u8; 16],
    /// Id of the latest request that has made a call.
    pub request: Option<[u8; 16]>,
    /// Time until which a call without a known result can still take effect.
    pub unsettled_until_ms: u64,
    pub schedule: Schedule,
    /// Whether automatic rotation is disabled.
    pub is_paused: bool,
    /// Time at which a static role was created without a rotation, or got its password from a client.
    pub imported_ms: Option<u64>,
    pub rotated_ms: Option<u64>,
    /// Time of the next rotation by the schedule.
    pub due_ms: Option<u64>,
    /// Time of the next attempt of an unfinished rotation.
    pub retry_ms: Option<u64>,
    /// Number of failures since the last rotation, and the latest reason.
    failure: Option<(usize, String)>,
}
record!(Account);

#[derive(Encode, Decode)]
struct Failing;
record!(Failing);

impl Account {
    /// Reads an account. One that is not stored has no owner.
    pub fn load(connection: &str, username: &str, view: &mut MountView) -> Result<Self, ApiError> {
        let new =
            Self { connection: connection.to_owned(), username: username.to_owned(), ..Self::default() };
        Ok(view.get(&[FOLDER, &new.id()])?.unwrap_or(new))
    }

    /// Returns the name of the record. It is a hash, because a username can have any character.
    pub fn id(&self) -> String {
        blake3::hash(format!("{}/{}", self.connection, self.username).as_bytes()).to_string()
    }

    /// Writes the account, and schedules its task.
    pub fn save(&self, view: &mut MountView) -> Result<(), ApiError> {
        let (id, task) = (self.id(), [TASK, &self.connection, &self.username]);
        match self.error() {
            Some(_) => view.put(&[FAILING, &id], &Failing)?,
            None => view.delete(&[FAILING, &id])?,
        }
        if self.owner == Owner::None && self.unsettled_until_ms <= view.now_ms() {
            view.cancel(&task)?;
            return view.delete(&[FOLDER, &id]);
        }
        match self.task_ms() {
            // Rotations have their own queue, so that many revocations do not delay them.
            Some(at_ms) => view.schedule_call(&format!("{TASK}/{}", self.connection), at_ms, &task)?,
            None => view.cancel(&task)?,
        }
        view.put(&[FOLDER, &id], self)
    }

    /// Forgets the owner and the passwords. The next owner still has to wait for unanswered calls.
    pub fn release(&self, view: &mut MountView) -> Result<(), ApiError> {
        let (connection, username) = (self.connection.clone(), self.username.clone());
        Self { connection, username, unsettled_until_ms: self.unsettled_until_ms, ..Self::default() }
            .save(view)
    }

    /// Returns the time at which the task runs next.
    pub fn task_ms(&self) -> Option<u64> {
        if self.owner == Owner::None {
            Some(self.unsettled_until_ms)
        } else if self.pending.is_some() {
            self.retry_ms
        } else {
            let due_ms = self.due_ms.filter(|_| !self.is_paused)?;
            Some(self.retry_ms.unwrap_or(due_ms).max(self.unsettled_until_ms))
        }
    }

    /// Returns the time since which the vault has the password. `None` while a role is being created.
    pub fn known_since_ms(&self) -> Option<u64> {
        self.rotated_ms.or(self.imported_ms)
    }

    /// Returns the time of the last rotation, or that at which a client has supplied the password.
    ///
    /// Vault Secrets Operator recognizes static credentials by this time.
    pub fn password_since_ms(&self) -> Option<u64> {
        if self.password.is_empty() { None } else { self.known_since_ms() }
    }

    /// Changes the schedule. The same one again leaves the next rotation where it is.
    pub fn set_schedule(&mut self, schedule: Schedule, now_ms: u64) {
        if schedule != self.schedule {
            let start_ms = self.known_since_ms().filter(|_| schedule.period_s > 0).unwrap_or(now_ms);
            (self.due_ms, self.schedule) = (schedule.next_ms(start_ms), schedule);
        }
    }

    /// Forgets an unfinished rotation, whose password was meant for another server.
    pub fn abandon_rotation(&mut self) {
        self.pending = None;
        self.request = None;
        self.retry_ms = None;
        self.failure = None;
    }

    /// Returns why the last rotation failed, if the vault will try again.
    pub fn error(&self) -> Option<&str> {
        self.task_ms().and(self.failure.as_ref()).map(|(_, reason)| reason.as_str())
    }

    /// Reports a rotation, and sets the time of the next one.
    pub fn record_success(&mut self, view: &mut MountView) {
        (self.rotated_ms, self.due_ms) = (Some(view.now_ms()), self.schedule.next_ms(view.now_ms()));
        (self.retry_ms, self.failure) = (None, None);
        self.report(None, view);
    }

    /// Reports a failure, and sets the time of the next attempt.
    pub fn record_failure(&mut self, reason: &str, view: &mut MountView) {
        let earlier = self.failure.as_ref().map_or(0, |(count, _)| *count);
        self.failure = Some((earlier + 1, reason.to_owned()));
        self.retry_ms = Some(view.now_ms() + 1_000 * RETRY_S[earlier.min(RETRY_S.len() - 1)]);
        if self.task_ms().is_none() {
            (self.retry_ms, self.failure) = (None, None);
        }
        self.report(Some(reason.to_owned()), view);
    }

    fn report(&self, error: Option<String>, view: &mut MountView) {
        let (mount, connection, user) =
            (view.mount_path().to_owned(), self.connection.clone(), self.username.clone());
        let kind = if self.owner == Owner::Root { "root" } else { "static" };
        view.after_commit(move || {
            let result = if error.is_some() { "failure" } else { "success" };
            metrics::counter!("keystead_database_rotations_total", "kind" => kind, "result" => result)
                .increment(1);
            match error {
                None => tracing::info!(mount, connection, user, "a database password was rotated"),
                Some(error) => tracing::warn!(
                    mount,
                    connection,
                    user,
                    error,
                    "the rotation of a database password failed"
                ),
            }
        });
    }
}
