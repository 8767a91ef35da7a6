//! The steps that create, change and revoke a user, in any database.

use std::time::Duration;

use bincode::{Decode, Encode};

use super::{
    Connection, Dialect, Error, ErrorKind, Session,
    sql::{self, Values},
};
use crate::secret::SecretString;

/// The codes of the errors for a user that exists already.
const DUPLICATE: [&str; 3] = ["42710", "23505", "1396"];

/// A user in a database.
#[derive(Clone, Encode, Decode)]
pub struct Account {
    /// Its name.
    pub name: String,
    /// The hosts in its creation statements. They are needed if the vault cannot read `mysql.user`.
    pub(super) hosts: Vec<String>,
}

impl Account {
    /// Describes the user that these statements create.
    pub fn new(name: String, statements: &[String]) -> Self {
        Self { name, hosts: sql::hosts(statements) }
    }
}

/// What a call does with a user.
#[derive(Clone, Copy)]
pub enum Job<'a> {
    /// Fails if the user exists.
    CheckUnused,
    /// Creates the user, and undoes that if a statement fails.
    Create { password: &'a SecretString, expires_ms: u64, rollback: &'a [String] },
    /// Sets its expiry.
    Renew { expires_ms: u64 },
    /// Changes its password.
    SetPassword(&'a SecretString),
    /// Ends its access, and then runs the statements or drops it.
    Revoke,
    /// Drops a user whose password no client has. The statements may fail.
    RollBack,
}

impl Job<'_> {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CheckUnused => "check",
            Self::Create { .. } => "create",
            Self::Renew { .. } => "renew",
            Self::SetPassword(_) => "set_password",
            Self::Revoke => "revoke",
            Self::RollBack => "roll_back",
        }
    }

    pub(super) async fn run(
        self,
        session: &mut dyn Session,
        connection: &Connection,
        account: &Account,
        statements: &[String],
    ) -> Result<(), Error> {
        let (dialect, mut values) = (connection.dialect(), Values::of(&account.name));
        if let Self::Create { password, .. } | Self::SetPassword(password) = self {
            values.password = Some(password_to_send(password.clone(), connection).await?);
        }
        if let Self::Create { expires_ms, .. } | Self::Renew { expires_ms } = self {
            values.set_expiration(expires_ms);
        }
        let default = Vec::from_iter(self.default_statement(dialect).map(str::to_owned));
        let statements = if statements.iter().all(String::is_empty) { &default } else { statements };
        let mut steps = Steps { session, dialect, account, values };
        match self {
            Self::CheckUnused => steps.check_unused().await,
            Self::Create { rollback, .. } => steps.create(statements, rollback).await,
            Self::Renew { .. } | Self::SetPassword(_) => steps.execute(statements).await,
            Self::Revoke => steps.revoke(statements).await,
            Self::RollBack => steps.roll_back(statements).await,
        }
    }

    fn default_statement(self, dialect: Dialect) -> Option<&'static str> {
        Some(match (self, dialect) {
            (Self::Renew { .. }, Dialect::Postgres) => {
                r#"ALTER ROLE "{{name}}" VALID UNTIL '{{expiration}}'"#
            }
            (Self::SetPassword(_), Dialect::Postgres) => {
                r#"ALTER ROLE "{{name}}" WITH PASSWORD '{{password}}'"#
            }
            (Self::SetPassword(_), Dialect::Mysql) => {
                "ALTER USER '{{name}}'@'%' IDENTIFIED BY '{{password}}'"
            }
            _ => return None,
        })
    }
}

async fn password_to_send(password: SecretString, connection: &Connection) -> Result<SecretString, Error> {
    if connection.dialect() == Dialect::Mysql || connection.password_authentication != "scram-sha-256" {
        return Ok(password);
    }
    let hash = move || postgres_protocol::password::scram_sha_256(password.expose().as_bytes()).into();
    tokio::task::spawn_blocking(hash).await.map_err(Error::no_effect)
}

struct Steps<'a> {
    session: &'a mut dyn Session,
    dialect: Dialect,
    account: &'a Account,
    values: Values<'a>,
}

impl Steps<'_> {
    async fn execute(&mut self, statements: &[String]) -> Result<(), Error> {
        let statements = sql::render(statements, &self.values, self.dialect).map_err(Error::no_effect)?;
        self.session.execute(&statements).await.map_err(|error| {
            let error = Error { message: self.values.redact(&error.message), ..error };
            if self.dialect == Dialect::Postgres { error.context("failed to execute query") } else { error }
        })
    }

    async fn check_unused(&mut self) -> Result<(), Error> {
        if self.session.find(self.account).await.map_err(Error::no_effect)?.is_empty() {
            return Ok(());
        }
        let name = &self.account.name;
        Err(Error::no_effect(format!("the user {name:?} exists already; use random in username_template")))
    }

    async fn create(&mut self, statements: &[String], rollback: &[String]) -> Result<(), Error> {
        self.check_unused().await?;
        let Err(error) = self.execute(statements).await else { return Ok(()) };
        // Another client may have taken the name since the check.
        let is_taken = error.kind == ErrorKind::NoEffect && error.has_code(&DUPLICATE);
        if is_taken || error.kind == ErrorKind::Unknown {
            return Err(error);
        }
        let kind = self.roll_back(rollback).await.map_or(ErrorKind::Unknown, |()| ErrorKind::NoEffect);
        Err(Error { kind, ..error })
    }

    async fn roll_back(&mut self, statements: &[String]) -> Result<(), Error> {
        if !statements.is_empty()
            && let Err(error) = self.execute(statements).await
        {
            tracing::info!(user = self.account.name, %error, "the statements of a rollback failed");
        }
        self.revoke(&[]).await
    }

    /// Each step runs even if an earlier one has failed, so that the user keeps as little as possible.
    async fn revoke(&mut self, statements: &[String]) -> Result<(), Error> {
        let name = &self.account.name;
        let found = self.session.find(self.account).await?;
        // An open transaction of the user could block the next step.
        _ = self.session.close_sessions(name).await;
        let mut locked = Ok(());
        for quoted in &found {
            locked = locked.and(self.session.lock(quoted).await);
        }
        let closed = self.close_all_sessions().await;
        match self.remove(&found, statements).await {
            // The statements may expect a user that an earlier attempt has dropped.
            Err(error) if found.is_empty() && error.kind != ErrorKind::Unknown => {
                tracing::warn!(user = name, %error, "the revocation statements of a missing database user failed");
            }
            Err(error) if locked.is_ok() && closed.is_ok() => {
                return Err(error.context(format!("{name:?} has lost its login, but cannot be dropped")));
            }
            removed => removed?,
        }
        if locked.is_err() && !self.session.find(self.account).await?.is_empty() {
            return locked.map_err(|error| error.context(format!("cannot remove the login of {name:?}")));
        }
        closed.map_err(|error| error.context(format!("cannot close the sessions of {name:?}")))
    }

    async fn remove(&mut self, found: &[String], statements: &[String]) -> Result<(), Error> {
        if !statements.is_empty() {
            return self.execute(statements).await;
        }
        for quoted in found {
            self.session.drop_user(quoted).await?;
        }
        Ok(())
    }

    /// Waits for up to four seconds until the sessions of the user have ended.
    async fn close_all_sessions(&mut self) -> Result<(), Error> {
        for round in 0..40 {
            if !self.session.close_sessions(&self.account.name).await? {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5 * round)).await;
        }
        Err(Error::new(ErrorKind::Failed, "they have not ended yet"))
    }
}
