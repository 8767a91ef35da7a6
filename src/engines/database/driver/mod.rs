//! Calls to a database: a bounded pool of sessions, and the errors of a call.
//!
//! [`jobs`] has the steps that are the same in all databases, and [`postgres`] and [`mysql`] their SQL.
//! The libraries keep copies of passwords in their buffers, which are not wiped.

mod address;
#[cfg(test)]
pub mod fake;
mod jobs;
mod mysql;
mod postgres;
mod sql;
mod tls;

use std::{fmt::Display, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout, timeout_at},
};

use self::address::Address;
pub use self::{
    address::{login_name, server_id, with_stored_password, without_password},
    jobs::{Account, Job, Sighting},
};
use super::connection::{self, Connection};
use crate::{framework::MountView, logical::ApiError, secret::SecretString, state::Cacheable};

/// Maximum duration of a call. The database itself gives up a statement after 20 seconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(25);
/// The part of that time in which the call must get a session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time in which an unused session must answer. Otherwise it is replaced.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Upper limit of `max_open_connections`.
const MAX_SESSIONS: usize = 64;

/// A kind of database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// PostgreSQL.
    Postgres,
    /// MySQL and MariaDB.
    Mysql,
}

/// A failed call. Its text has no password.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// What the call has changed.
    pub kind: ErrorKind,
    message: String,
    /// The SQLSTATE of PostgreSQL, or the error number of MySQL. Empty for other errors.
    code: String,
}

/// What a failed call has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// Nothing, because the database has refused the user or the password.
    LoginRefused,
    /// Nothing, for another reason.
    NoEffect,
    /// The call has ended, and may have done a part of its work.
    Failed,
    /// The call may still be running, for less than a minute.
    Unknown,
}

impl Error {
    fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string(), code: String::new() }
    }

    fn no_effect(message: impl Display) -> Self {
        Self::new(ErrorKind::NoEffect, message)
    }

    /// Puts a text before the message.
    pub fn context(self, context: impl Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Whether the database has refused a statement because an object in it does not exist.
    pub fn is_about_missing_object(&self) -> bool {
        self.has_code(&["42704", "1396", "1269", "1141", "1147"])
    }

    fn has_code(&self, codes: &[&str]) -> bool {
        codes.contains(&self.code.as_str())
    }
}

type Reply<'a, T = ()> = BoxFuture<'a, Result<T, Error>>;

/// One account of a user. MySQL has one for each host.
pub struct Login {
    /// Its name, quoted for a statement.
    quoted: String,
    /// What identifies it besides its name: the host in MySQL, and the object id in PostgreSQL.
    id: String,
    /// Whether it is known to refuse logins.
    is_locked: bool,
}

/// An open connection to a database.
trait Session: Send {
    /// Checks that the database still answers.
    fn ping(&mut self) -> Reply<'_>;
    /// Runs statements until one fails, in a transaction if the database can do that.
    fn execute<'a>(&'a mut self, statements: &'a [SecretString]) -> Reply<'a>;
    /// Returns the accounts of a user. It misses none of those that were seen with these ids.
    fn find<'a>(&'a mut self, account: &'a Account, ids: &'a [String]) -> Reply<'a, Vec<Login>>;
    /// Tells the sessions of a user to end, even if it was dropped. Returns whether there were any.
    fn close_sessions<'a>(&'a mut self, name: &'a str, ids: &'a [String]) -> Reply<'a, bool>;
    /// Returns a warning if the vault's user lacks a right that revocations need.
    fn missing_right(&mut self) -> Reply<'_, Option<&'static str>> {
        Box::pin(async { Ok(None) })
    }
    /// Refuses new logins of an account from [`find`](Self::find).
    fn lock<'a>(&'a mut self, quoted: &'a str) -> Reply<'a>;
    /// Drops such an account and its privileges, but no data.
    fn drop_user<'a>(&'a mut self, quoted: &'a str) -> Reply<'a>;
}

/// A session, and the time of its login.
type Opened = (Box<dyn Session>, Instant);

/// The sessions of one version of a connection. They are opened when a call needs one.
pub struct Pool {
    /// The settings.
    pub connection: Connection,
    /// As in Vault, an invalid URL is an error only when it is used.
    address: Result<Address, Error>,
    permits: Semaphore,
    /// Creations and renewals first wait here, so that a flood of either delays no other kind of call.
    creations: Semaphore,
    renewals: Semaphore,
    idle: Mutex<Vec<Opened>>,
    catalog_turn: Arc<Semaphore>,
}

impl Cacheable for Pool {
    type Stored = Connection;

    fn parse(connection: Connection) -> Result<Self, ApiError> {
        Self::new(connection).map_err(super::failure)
    }
}

impl Pool {
    /// Creates an empty pool. Fails for an invalid certificate or key.
    pub fn new(connection: Connection) -> Result<Self, String> {
        tls::check(&connection)?;
        let size = match connection.max_open_connections {
            0 => 4,
            size => usize::try_from(size).unwrap_or(MAX_SESSIONS).min(MAX_SESSIONS),
        };
        Ok(Self {
            address: Address::parse(&connection),
            connection,
            permits: Semaphore::new(size),
            creations: Semaphore::new(size),
            renewals: Semaphore::new(size),
            idle: Mutex::default(),
            catalog_turn: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns this node's pool for the connection with this name.
    pub fn of(name: &str, view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        view.connections(&["config", name])?.ok_or_else(|| connection::missing(name))
    }

    /// Returns the name of the vault's own user, also if only the URL has it.
    pub fn user(&self) -> &str {
        self.address.as_ref().map_or(&self.connection.username, |address| &address.user)
    }

    /// Checks that the vault's own user has a working session. Returns a warning about its rights.
    pub async fn verify(&self) -> Result<Option<&'static str>, Error> {
        in_time(async {
            let ((mut session, _), _permit) = self.acquire().await?;
            session.missing_right().await
        })
        .await
    }

    /// Returns the accounts of a user. `ids` are those that were seen before.
    pub async fn find(&self, account: &Account, ids: &[String]) -> Result<Vec<Login>, Error> {
        in_time(async {
            let ((mut session, opened), _permit) = self.acquire().await?;
            let found = session.find(account, ids).await?;
            self.release((session, opened));
            Ok(found)
        })
        .await
    }

    /// Checks that a user can log in.
    pub async fn check_login(&self, username: &str, password: &SecretString) -> Result<(), Error> {
        in_time(self.connect(username, password)).await.map(drop)
    }

    /// Changes the password of a user. Without statements, it uses those of Vault.
    pub async fn set_password(
        &self,
        username: &str,
        password: &SecretString,
        statements: &[String],
    ) -> Result<(), Error> {
        self.run(Job::SetPassword(password), &Account::new(username.to_owned(), &[]), statements)
            .await
            .map(drop)
    }

    /// Does a job for a user, with the statements of a role. A creation returns the new accounts.
    ///
    /// # Cancel safety
    /// Only the session of a successful job is used again. Any other is closed.
    pub async fn run(
        &self,
        job: Job<'_>,
        account: &Account,
        statements: &[String],
    ) -> Result<Vec<Login>, Error> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let call = async {
            let wait = async { Ok((self.turn(job).await, self.acquire().await?)) };
            let (_turn, ((mut session, opened), _permit)) = in_time(wait).await?;
            let work = job.run(&mut *session, &self.connection, account, statements);
            let late = |_| Error::new(ErrorKind::Unknown, "the database did not answer in time");
            let found = timeout_at(deadline, catch_panic(ErrorKind::Unknown, work)).await.map_err(late)??;
            self.release((session, opened));
            Ok(found)
        };
        let result: Result<_, Error> = call.await;
        let (operation, outcome) = (job.name(), if result.is_ok() { "ok" } else { "error" });
        metrics::counter!("keystead_database_calls_total", "operation" => operation, "result" => outcome)
            .increment(1);
        tracing::debug!(operation, user = account.name, outcome, "called a database");
        result
    }

    async fn turn(&self, job: Job<'_>) -> Option<SemaphorePermit<'_>> {
        match job {
            Job::CheckUnused | Job::Create { .. } => self.creations.acquire().await.ok(),
            Job::Renew { .. } => self.renewals.acquire().await.ok(),
            _ => None,
        }
    }

    async fn acquire(&self) -> Result<(Opened, SemaphorePermit<'_>), Error> {
        let permit = self.permits.acquire().await.map_err(Error::no_effect)?;
        let lifetime_s = u64::try_from(self.connection.max_connection_lifetime.0).unwrap_or(0);
        let unused = self.idle.lock().pop();
        if let Some((mut session, opened)) = unused
            && (lifetime_s == 0 || opened.elapsed().as_secs() < lifetime_s)
            && matches!(timeout(PING_TIMEOUT, session.ping()).await, Ok(Ok(())))
        {
            return Ok(((session, opened), permit));
        }
        let Address { user, password, .. } = self.address.as_ref().map_err(Error::clone)?;
        let session = match (self.connect(user, password).await, &self.connection.next_password) {
            (Err(Error { kind: ErrorKind::LoginRefused, .. }), Some(next)) => {
                self.connect(user, next).await?
            }
            (result, _) => result?,
        };
        Ok(((session, Instant::now()), permit))
    }

    fn release(&self, session: Opened) {
        let (mut idle, limit) = (self.idle.lock(), self.connection.max_idle_connections);
        if limit == 0 || usize::try_from(limit).is_ok_and(|limit| idle.len() < limit) {
            idle.push(session);
        }
    }

    async fn connect(&self, user: &str, password: &SecretString) -> Result<Box<dyn Session>, Error> {
        let address = self.address.as_ref().map_err(Error::clone)?;
        let address = Address { user: user.to_owned(), password: password.clone(), ..address.clone() };
        let result = match self.connection.dialect() {
            #[cfg(test)]
            _ if address.options.contains_key("fake") => fake::connect(address).await,
            Dialect::Postgres => {
                Box::pin(postgres::connect(address, &self.connection, &self.catalog_turn)).await
            }
            Dialect::Mysql => Box::pin(mysql::connect(address, &self.connection)).await,
        };
        result.map_err(|error| {
            let is_refused = error.has_code(&["28P01", "28000", "1045", "1698"]);
            let kind = if is_refused { ErrorKind::LoginRefused } else { ErrorKind::NoEffect };
            Error { kind, message: tls::explain(error.message), ..error }.context("failed to connect")
        })
    }
}

async fn in_time<T>(login: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let late = "got no session in time; check the database, or raise max_open_connections";
    timeout(SESSION_TIMEOUT, catch_panic(ErrorKind::NoEffect, login))
        .await
        .map_err(|_| Error::no_effect(late))?
}

/// Turns a panic into an error. The server chooses which code of a library runs, as for its login method.
async fn catch_panic<T>(kind: ErrorKind, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let text = "the driver cannot handle an answer of the database; check that the user has a supported login method";
    AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| Err(Error::new(kind, text)))
}
