//! Sessions with PostgreSQL.

use std::{error::Error as _, sync::Arc, time::Duration};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::{sync::Semaphore, task::AbortHandle};
use tokio_postgres::{Client, Config, SimpleQueryMessage, config::TargetSessionAttrs, error::Severity};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::{Account, Address, Connection, Error, ErrorKind, Login, Reply, Session, tls};
use crate::secret::{SecretString, random_array};

/// Starts a transaction that the server gives up in time, and whose strings have no escapes.
const BEGIN: &str = "BEGIN; SET LOCAL statement_timeout = '20s'; SET LOCAL lock_timeout = '10s'; \
    SET LOCAL idle_in_transaction_session_timeout = '25s'; SET LOCAL standard_conforming_strings = on";
/// The options of the library. As in Vault, unknown ones are settings of the server.
const CLIENT_OPTIONS: &str = "application_name channel_binding connect_timeout dbname host hostaddr keepalives \
    keepalives_idle keepalives_interval load_balance_hosts port sslnegotiation target_session_attrs";
/// Options of Vault's library that have no meaning here.
const IGNORED_OPTIONS: &str = "client_encoding default_query_exec_mode description_cache_capacity \
    krbspn krbsrvname max_protocol_version prefer_simple_protocol sslsni statement_cache_capacity \
    statement_cache_mode";
/// Options of Vault's library that are refused, like unknown ones for TLS.
const UNSUPPORTED_OPTIONS: [&str; 4] = ["min_protocol_version", "passfile", "service", "servicefile"];
/// The errors of a transaction that has collided with another. "tuple concurrently updated" is XX000.
const CONFLICTS: [&str; 3] = ["XX000", "40001", "40P01"];
const TERMINATE: &str = "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity";
/// Selects the statement that revokes the privilege in a row of `pg_shdepend`.
const REVOKE_ON_OBJECT: &str = "SELECT 'REVOKE ALL ON ' || CASE classid::regclass::text WHEN 'pg_class' THEN 'TABLE' \
    WHEN 'pg_proc' THEN 'ROUTINE' ELSE (pg_catalog.pg_identify_object(classid, objid, 0)).type END || ' ' || \
    (pg_catalog.pg_identify_object(classid, objid, 0)).identity || ' FROM ' || refobjid::regrole::text";
/// The condition for those rows whose object is in the database of the session, or in all databases.
const IS_LOCAL_PRIVILEGE: &str = "deptype = 'a' AND classid <> 'pg_default_acl'::regclass::oid AND dbid IN \
    (0, (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()))";
const DIVISION_BY_ZERO: &str = "22012";
const HAS_DEPENDENT_OBJECTS: &str = "2BP01";
const LOCK_TIMEOUT: &str = "55P03";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

struct Postgres {
    client: Client,
    socket_task: AbortHandle,
    /// Of two transactions that change the privileges on an object, one fails. So they take turns.
    catalog_turn: Arc<Semaphore>,
}

/// Opens a session.
pub(super) async fn connect(
    mut address: Address,
    connection: &Connection,
    catalog_turn: &Arc<Semaphore>,
) -> Result<Box<dyn Session>, Error> {
    let (ssl_mode, tls) = tls::for_postgres(&mut address, connection)?;
    let tls = MakeRustlsConnect::new(tls);
    let prefers_standby =
        address.options.get("target_session_attrs").is_some_and(|kind| kind == "prefer-standby");
    let mut config = config(address)?;
    let (client, socket) = match config.ssl_mode(ssl_mode).connect(tls.clone()).await {
        Err(_) if prefers_standby => {
            config.target_session_attrs(TargetSessionAttrs::Any).connect(tls).await?
        }
        result => result?,
    };
    let socket_task = tokio::spawn(socket).abort_handle();
    Ok(Box::new(Postgres { client, socket_task, catalog_turn: Arc::clone(catalog_turn) }))
}

fn config(mut address: Address) -> Result<Config, Error> {
    let mut keywords = "application_name=keystead connect_timeout=5".to_owned();
    let mut settings = address.take("options").unwrap_or_default();
    address.options.entry("host".to_owned()).or_insert_with(|| "localhost".to_owned());
    for (name, value) in &address.options {
        let name = if name == "database" { "dbname" } else { name };
        let value = match (name, value.as_str()) {
            ("target_session_attrs", "primary") => "read-write",
            ("target_session_attrs", "standby" | "prefer-standby") => "read-only",
            ("min_protocol_version", "3.0") => continue,
            (_, value) => value,
        };
        let value = value.replace('\\', r"\\").replace('\'', r"\'").replace(' ', r"\ ");
        if CLIENT_OPTIONS.split(' ').any(|known| known == name) {
            keywords += &format!(" {name}='{value}'");
        } else if !IGNORED_OPTIONS.split(' ').any(|known| known == name) {
            if name.starts_with("ssl") || UNSUPPORTED_OPTIONS.contains(&name) {
                return Err(Error::no_effect(format!(
                    "{name} is not supported; remove it from connection_url"
                )));
            }
            settings += &format!(" -c {name}={value}");
        }
    }
    let mut config: Config = keywords.parse()?;
    config.user(&address.user).password(address.password.expose());
    if !settings.is_empty() {
        config.options(settings);
    }
    Ok(config)
}

impl Postgres {
    /// Returns the first column of a result.
    async fn column(&self, query: &str) -> Result<Vec<String>, Error> {
        let first = |message| match message {
            SimpleQueryMessage::Row(row) => Some(row.try_get(0).ok()?.unwrap_or_default().to_owned()),
            _ => None,
        };
        Ok(self.client.simple_query(query).await?.into_iter().filter_map(first).collect())
    }

    async fn has_rows(&self, query: &str) -> Result<bool, Error> {
        Ok(!self.column(query).await?.is_empty())
    }

    /// `COMMIT` is sent on its own, so statements that arrive after the call has ended change nothing.
    async fn transaction(&self, statements: &[SecretString]) -> Result<(), Error> {
        let mut turn = None;
        self.client.batch_execute(BEGIN).await?;
        for statement in statements {
            if turn.is_none() && !changes_only_a_role(statement.expose()) {
                turn = self.catalog_turn.acquire().await.ok();
            }
            self.client.batch_execute(statement.expose()).await?;
        }
        Ok(self.client.batch_execute("RESET ROLE; COMMIT").await?)
    }

    /// Returns statements that revoke the privileges of a role.
    ///
    /// `DROP OWNED` would also drop its tables. So if it owns any, the statement before divides by zero.
    async fn statements_to_revoke_all(&self, role: &str) -> Result<Vec<SecretString>, Error> {
        let id = id_of(role);
        let dependencies = format!(
            "FROM pg_catalog.pg_shdepend WHERE refobjid = {id} AND refclassid = 'pg_authid'::regclass::oid"
        );
        if !self.has_rows(&format!("SELECT 1 {dependencies} LIMIT 1")).await? {
            return Ok(Vec::new());
        }
        let owned = format!(
            "SELECT 1 {dependencies} AND deptype = 'o' AND classid <> 'pg_default_acl'::regclass::oid"
        );
        let mut statements = vec![format!("SELECT 1 / (NOT EXISTS ({owned}))::int")];
        if self.has_rows(&format!("SELECT 1 WHERE pg_catalog.pg_has_role({id}, 'USAGE')")).await? {
            statements.push(format!("DROP OWNED BY {role}"));
        } else if self
            .has_rows("SELECT 1 FROM pg_catalog.pg_roles WHERE rolname = CURRENT_USER AND rolinherit")
            .await?
        {
            statements.push(format!("{}; DROP OWNED BY {role}", self.statements_to_join(role).await?));
        } else {
            // With NOINHERIT, no membership permits `DROP OWNED`.
            let query = format!("{REVOKE_ON_OBJECT} {dependencies} AND {IS_LOCAL_PRIVILEGE}");
            statements.extend(self.column(&query).await?);
        }
        Ok(vec![statements.join("; ").into()])
    }

    /// Returns statements that make the vault's user a member of a role. `CREATEROLE` is enough for them.
    ///
    /// Memberships cannot form a cycle. So the role first leaves each group that leads to the vault's user.
    async fn statements_to_join(&self, role: &str) -> Result<String, Error> {
        let cycles = format!(
            "SELECT 'REVOKE ' || roleid::regrole::text || ' FROM ' || member::regrole::text \
             FROM pg_catalog.pg_auth_members JOIN pg_catalog.pg_roles ON pg_roles.oid = roleid \
             WHERE member = {} AND NOT rolsuper AND pg_catalog.pg_has_role(roleid, CURRENT_USER, 'MEMBER')",
            id_of(role)
        );
        let mut statements = self.column(&cycles).await?;
        statements.push(format!("GRANT {role} TO CURRENT_USER"));
        Ok(statements.join("; "))
    }

    /// Returns statements that close the sessions of a role with its own rights. The caller rolls them back.
    async fn statements_to_close_as(&self, role: &str) -> Result<String, Error> {
        let join = self.statements_to_join(role).await?;
        // The search path keeps the role's own functions and operators from running.
        Ok(format!(
            "{join}; SET LOCAL search_path = pg_catalog; SET LOCAL ROLE {role}; {TERMINATE} WHERE usesysid = {}",
            id_of(role)
        ))
    }

    async fn close_sessions_as(&self, role: &str) -> Result<bool, Error> {
        let result = self.has_rows(&format!("{BEGIN}; {}", self.statements_to_close_as(role).await?)).await;
        self.client.batch_execute("ROLLBACK").await?;
        result
    }
}

/// Returns an expression for the object id of a role with this quoted name.
fn id_of(role: &str) -> String {
    format!("{}::regrole::oid", escape_literal(role))
}

/// Whether a statement needs no turn. These hash passwords, which takes most of the time.
fn changes_only_a_role(statement: &str) -> bool {
    let object = statement.split_whitespace().nth(1).unwrap_or_default();
    object.eq_ignore_ascii_case("ROLE") || object.eq_ignore_ascii_case("USER")
}

impl Session for Postgres {
    fn ping(&mut self) -> Reply<'_> {
        Box::pin(async { Ok(self.client.batch_execute("").await?) })
    }

    fn execute<'a>(&'a mut self, statements: &'a [SecretString]) -> Reply<'a> {
        Box::pin(async move {
            let mut attempts = 0;
            while let Err(error) = self.transaction(statements).await {
                attempts += 1;
                if self.client.batch_execute("ROLLBACK").await.is_err()
                    || !error.has_code(&CONFLICTS)
                    || attempts == 20
                {
                    return Err(error);
                }
                let [pause_ms] = random_array();
                tokio::time::sleep(Duration::from_millis(u64::from(pause_ms) * attempts / 20)).await;
            }
            Ok(())
        })
    }

    fn find<'a>(&'a mut self, account: &'a Account, _: &'a [String]) -> Reply<'a, Vec<Login>> {
        Box::pin(async move {
            let name = escape_literal(&account.name);
            let query = format!(
                "SELECT oid::text || ' ' || rolcanlogin::text FROM pg_catalog.pg_roles WHERE rolname = {name}"
            );
            let rows = self.column(&query).await?;
            let login = |row: &String| {
                let (id, can_log_in) = row.split_once(' ').unwrap_or_default();
                Login {
                    quoted: escape_identifier(&account.name),
                    id: id.to_owned(),
                    is_locked: can_log_in == "false",
                }
            };
            Ok(rows.iter().map(login).collect())
        })
    }

    fn close_sessions<'a>(&'a mut self, name: &'a str, ids: &'a [String]) -> Reply<'a, bool> {
        Box::pin(async move {
            let mut query = format!("{TERMINATE} WHERE usename = {}", escape_literal(name));
            // The sessions of a dropped role have no name.
            for id in ids {
                query += &format!(" OR (usename IS NULL AND usesysid::text = {})", escape_literal(id));
            }
            match self.has_rows(&query).await {
                Err(error) if error.has_code(&[INSUFFICIENT_PRIVILEGE]) => {
                    let closed = self.close_sessions_as(&escape_identifier(name)).await;
                    closed.map_err(|_| error.context("grant pg_signal_backend to the vault's user"))
                }
                result => result,
            }
        })
    }

    fn lock<'a>(&'a mut self, role: &'a str) -> Reply<'a> {
        Box::pin(async move {
            let alter = format!("ALTER ROLE {role} NOLOGIN");
            match self.execute(&[alter.clone().into()]).await {
                // The user has logged in again, and blocks its role. One message leaves it no time for that.
                Err(error) if error.has_code(&[LOCK_TIMEOUT]) => {
                    let close = self.statements_to_close_as(role).await?;
                    let close_and_alter = format!("SAVEPOINT member; {close}; ROLLBACK TO member; {alter}");
                    self.execute(&[close_and_alter.into()]).await
                }
                result => result,
            }
        })
    }

    fn drop_user<'a>(&'a mut self, role: &'a str) -> Reply<'a> {
        Box::pin(async move {
            let mut statements = self.statements_to_revoke_all(role).await?;
            statements.push(format!("DROP ROLE IF EXISTS {role}").into());
            self.execute(&statements).await.map_err(|error| match error.code.as_str() {
                DIVISION_BY_ZERO => {
                    Error::no_effect("it owns objects; give them to another role with REASSIGN OWNED")
                }
                HAS_DEPENDENT_OBJECTS => Error::no_effect(
                    "it has privileges in another database or from another role; revoke them",
                ),
                _ => error,
            })
        })
    }
}

impl Drop for Postgres {
    /// Closes the socket even if the server does not answer.
    fn drop(&mut self) {
        self.socket_task.abort();
    }
}

impl From<tokio_postgres::Error> for Error {
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(refusal) = error.as_db_error() else {
            let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
            return Self::new(ErrorKind::Unknown, format!("{error}{cause}"));
        };
        // A fatal error can follow a commit.
        let is_rolled_back = refusal.parsed_severity() == Some(Severity::Error);
        let code = refusal.code().code().to_owned();
        Self {
            kind: if is_rolled_back { ErrorKind::NoEffect } else { ErrorKind::Unknown },
            message: format!("{}: {} (SQLSTATE {code})", refusal.severity(), refusal.message()),
            code,
        }
    }
}
