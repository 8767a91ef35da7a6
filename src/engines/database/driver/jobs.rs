//! The steps that create, change and revoke a user, in any database.

use std::time::Duration;

use bincode::{Decode, Encode};

use super::{
    Connection, Dialect, Error, ErrorKind, Login, Session,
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

/// What the vault has found in the database after it created a user.
///
/// Statements can create a user under any name or host. So a user that is missing later is known
/// to be dropped only if the vault has seen it before.
#[derive(Clone, Default, PartialEq, Encode, Decode)]
pub enum Sighting {
    /// The lease is from before feature level 6, which stored nothing.
    #[default]
    Unknown,
    /// No client has received the password.
    Pending,
    /// The user existed, with these [`Login::id`]s.
    Found(Vec<String>),
    /// No user with the name could log in.
    NotFound,
}

impl Sighting {
    /// Describes the result of a look-up.
    pub fn of(mut logins: Vec<Login>) -> Self {
        // A role without a login can be the group of the user that has the password.
        logins.retain(|login| !login.is_locked);
        Self::of_all(logins)
    }

    /// Describes the look-up after these creation statements. Their only role is the user, even without a login.
    pub fn after(statements: &[String], logins: Vec<Login>) -> Self {
        if sql::creates_one_role(statements) { Self::of_all(logins) } else { Self::of(logins) }
    }

    fn of_all(logins: Vec<Login>) -> Self {
        if logins.is_empty() {
            Self::NotFound
        } else {
            Self::Found(logins.into_iter().map(|login| login.id).collect())
        }
    }

    /// Returns the ids that were seen.
    pub fn ids(&self) -> &[String] {
        if let Self::Found(ids) = self { ids } else { &[] }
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
    Revoke(&'a Sighting),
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
            Self::Revoke(_) => "revoke",
            Self::RollBack => "roll_back",
        }
    }

    /// Runs the steps. A creation returns the accounts that it has found afterwards.
    pub(super) async fn run(
        self,
        session: &mut dyn Session,
        connection: &Connection,
        account: &Account,
        statements: &[String],
    ) -> Result<Vec<Login>, Error> {
        let (dialect, mut values) = (connection.dialect(), Values::of(&account.name));
        if let Self::Create { password, .. } | Self::SetPassword(password) = self {
            values.password = Some(password_to_send(password.clone(), connection).await?);
        }
        if let Self::Create { expires_ms, .. } | Self::Renew { expires_ms } = self {
            values.set_expiration(expires_ms);
        }
        let default = Vec::from_iter(self.default_statement(dialect).map(str::to_owned));
        let statements = if statements.iter().all(String::is_empty) { &default } else { statements };
        let mut steps = Steps { session, dialect, account, values, ids: Vec::new() };
        match self {
            Self::Create { rollback, .. } => return steps.create(statements, rollback).await,
            Self::CheckUnused => steps.check_unused().await?,
            Self::Renew { .. } | Self::SetPassword(_) => steps.execute(statements).await?,
            Self::Revoke(sighting) => steps.revoke(statements, sighting).await?,
            Self::RollBack => steps.roll_back(statements).await?,
        }
        Ok(Vec::new())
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
    /// The ids of all accounts of the user that the vault has seen.
    ids: Vec<String>,
}

impl Steps<'_> {
    async fn execute(&mut self, statements: &[String]) -> Result<(), Error> {
        let statements = sql::render(statements, &self.values, self.dialect).map_err(Error::no_effect)?;
        self.session.execute(&statements).await.map_err(|error| {
            let error = Error { message: self.values.redact(&error.message), ..error };
            if self.dialect == Dialect::Postgres { error.context("failed to execute query") } else { error }
        })
    }

    async fn find(&mut self) -> Result<Vec<Login>, Error> {
        let found = self.session.find(self.account, &self.ids).await?;
        self.ids.extend(found.iter().map(|login| login.id.clone()));
        Ok(found)
    }

    async fn check_unused(&mut self) -> Result<(), Error> {
        if self.find().await.map_err(Error::no_effect)?.is_empty() {
            return Ok(());
        }
        let name = &self.account.name;
        Err(Error::no_effect(format!("the user {name:?} exists already; use random in username_template")))
    }

    async fn create(&mut self, statements: &[String], rollback: &[String]) -> Result<Vec<Login>, Error> {
        self.check_unused().await?;
        let Err(error) = self.execute(statements).await else {
            // The user exists now, so after an error its pending lease has to roll it back.
            return self.find().await.map_err(|error| Error { kind: ErrorKind::Unknown, ..error });
        };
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
        self.revoke(&[], &Sighting::Pending).await
    }

    /// Ends the access of a user, and removes it. It can be repeated after a failure of any step.
    async fn revoke(&mut self, statements: &[String], sighting: &Sighting) -> Result<(), Error> {
        let name = &self.account.name;
        self.ids.extend_from_slice(sighting.ids());
        let found = self.find().await?;
        let is_known = match sighting {
            Sighting::Found(_) | Sighting::Pending => true,
            Sighting::Unknown => found.iter().any(|login| !login.is_locked),
            Sighting::NotFound => false,
        };
        // An open transaction of the user could block the next step.
        _ = self.session.close_sessions(name, &self.ids).await;
        // If the vault cannot remove the login itself, the statements of the role may still do that.
        let is_locked = self.lock(&found).await.is_ok() && !found.is_empty();
        let mut is_closed = false;
        if is_locked {
            match self.close_all_sessions().await {
                // PostgreSQL may need the role to close its sessions, so it stays until they have ended.
                Err(error) if self.dialect == Dialect::Postgres => return Err(error),
                // MySQL needs only the name, and a drop takes privileges away from open sessions.
                result => is_closed = result.is_ok(),
            }
        }
        if !is_known && statements.is_empty() {
            return Err(Error::no_effect(format!(
                "the vault cannot tell which account was created for {name:?}; give the role revocation_statements that drop it, or force the revocation if the account is gone"
            )));
        }
        if is_known && found.is_empty() {
            self.clean_up(statements).await?;
        } else if let Err(error) = self.remove(&found, statements).await {
            let context = format!("{name:?} has lost its login, but cannot be dropped");
            return Err(if is_locked && is_known { error.context(context) } else { error });
        }
        if !is_known {
            tracing::warn!(
                user = name,
                "revocation statements have run, but the vault cannot check their effect"
            );
        }
        // Statements can succeed and keep the user, but it must not keep its login.
        let left = self.find().await?;
        self.lock(&left).await?;
        if is_closed && left.is_empty() { Ok(()) } else { self.close_all_sessions().await }
    }

    /// Runs the statements for a user that an earlier attempt or an administrator has dropped.
    ///
    /// They may expect the user, so they may fail. But in MySQL an earlier attempt can have stopped after the
    /// drop. The statements that follow it must still succeed, because they may drop further accounts.
    async fn clean_up(&mut self, statements: &[String]) -> Result<(), Error> {
        let statements = sql::render(statements, &self.values, self.dialect).unwrap_or_default();
        let per_transaction = if self.dialect == Dialect::Mysql { 1 } else { usize::MAX };
        let mut is_past_the_drop = false;
        for transaction in statements.chunks(per_transaction) {
            match self.session.execute(transaction).await {
                Ok(()) => is_past_the_drop |= transaction[0].expose().to_uppercase().starts_with("DROP USER"),
                Err(error) if error.is_about_missing_object() => is_past_the_drop = true,
                Err(error) if is_past_the_drop || error.kind == ErrorKind::Unknown => return Err(error),
                Err(error) => {
                    tracing::warn!(user = self.account.name, %error, "a database user is gone, but its revocation statements failed");
                    break;
                }
            }
        }
        Ok(())
    }

    /// Removes the login of each account, even if that fails for one of them.
    async fn lock(&mut self, found: &[Login]) -> Result<(), Error> {
        let mut locked = Ok(());
        for login in found.iter().filter(|login| !login.is_locked) {
            locked = locked.and(self.session.lock(&login.quoted).await);
        }
        locked.map_err(|error| error.context(format!("cannot remove the login of {:?}", self.account.name)))
    }

    async fn remove(&mut self, found: &[Login], statements: &[String]) -> Result<(), Error> {
        if !statements.is_empty() {
            return self.execute(statements).await;
        }
        for login in found {
            self.session.drop_user(&login.quoted).await?;
        }
        Ok(())
    }

    /// Waits for up to four seconds until the sessions of the user have ended.
    async fn close_all_sessions(&mut self) -> Result<(), Error> {
        let name = &self.account.name;
        let failed = |error: Error| error.context(format!("cannot close the sessions of {name:?}"));
        for round in 0..40 {
            if !self.session.close_sessions(name, &self.ids).await.map_err(failed)? {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5 * round)).await;
        }
        Err(failed(Error::new(ErrorKind::Failed, "they have not ended yet")))
    }
}
