//! Sessions with MySQL and MariaDB. Their statements about users have no transactions.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use mysql_async::{Conn, DriverError, OptsBuilder, Row, SslOpts, prelude::Queryable};

use super::{Account, Address, Connection, Error, ErrorKind, Login, Reply, Session, tls};
use crate::secret::SecretString;

/// Makes the server give up in time, and read strings as [`super::sql`] writes them.
const SETUP: &str = "SET NAMES utf8mb4, autocommit = 1, lock_wait_timeout = 20, wait_timeout = 30, \
    sql_mode = REPLACE(@@sql_mode, 'NO_BACKSLASH_ESCAPES', '') /*M! , max_statement_time = 20 */";
/// The options of Vault's library that have no capital letter. Other such names are system variables.
const IGNORED_OPTIONS: [&str; 5] = ["charset", "collation", "compress", "loc", "timeout"];
const SELECT_DENIED: [&str; 2] = ["1142", "1143"];
const NO_SUCH_USER: [&str; 2] = ["1396", "1133"];
const RIGHT_MISSING: &str = "1227";
const NO_SUCH_SESSION: &str = "1094";

struct Mysql(Conn);

/// Opens a session.
pub(super) async fn connect(
    mut address: Address,
    connection: &Connection,
) -> Result<Box<dyn Session>, Error> {
    let (tls, is_tls_optional) = tls::for_mysql(&mut address, connection)?;
    // The library cannot enforce these restrictions.
    if address.take_flag("allowNativePasswords") == Some(false) || address.take("serverPubKey").is_some() {
        return Err(Error::no_effect(
            "allowNativePasswords=false and serverPubKey are not supported; remove them from connection_url, and use TLS",
        ));
    }
    let host = address.take("host").unwrap_or_else(|| "127.0.0.1".to_owned());
    let options = OptsBuilder::default()
        .socket(host.starts_with('/').then(|| host.clone()))
        .ip_or_hostname(host)
        .tcp_port(address.take("port").and_then(|port| port.parse().ok()).unwrap_or(3306))
        .prefer_socket(false)
        .tcp_keepalive(Some(Duration::from_secs(30)))
        .db_name(address.take("dbname"))
        .enable_cleartext_plugin(address.take_flag("allowCleartextPasswords") == Some(true))
        .user(Some(&address.user))
        .pass(Some(address.password.expose()));
    let mut session = Mysql(match Conn::new(options.clone().ssl_opts(tls)).await {
        Err(mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer)) if is_tls_optional => {
            Conn::new(options.ssl_opts(None::<SslOpts>)).await?
        }
        result => result?,
    });
    for (name, value) in &address.options {
        if !name.contains(char::is_uppercase) && !IGNORED_OPTIONS.contains(&name.as_str()) {
            session.run(&format!("SET {name} = {value}")).await?;
        }
    }
    session.run(SETUP).await?;
    Ok(Box::new(session))
}

impl Mysql {
    async fn run(&mut self, statement: &str) -> Result<(), Error> {
        Ok(self.0.query_drop(statement).await?)
    }

    /// Returns the first column of a result.
    async fn column(&mut self, query: &str) -> Result<Vec<String>, Error> {
        let rows: Vec<Row> = self.0.query(query).await?;
        Ok(rows.iter().filter_map(|row| row.get_opt(0)?.ok()).collect())
    }

    /// Logs once if MySQL does not show the sessions of other users.
    async fn warn_if_sessions_are_hidden(&mut self) {
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        if !HAS_WARNED.load(Relaxed) && matches!(self.missing_right().await, Ok(Some(_))) {
            HAS_WARNED.store(true, Relaxed);
            let server = self.0.opts().ip_or_hostname();
            tracing::warn!(
                server,
                "sessions of revoked users may stay open; grant PROCESS to the vault's user"
            );
        }
    }

    /// Returns the hosts of a user, with no other right than `CREATE USER`.
    async fn probe_hosts(&mut self, account: &Account, seen: &[String]) -> Result<Vec<String>, Error> {
        let mut hosts = Vec::new();
        for host in BTreeSet::from_iter(account.hosts.iter().chain(seen)) {
            // Without options, this changes nothing.
            match self.run(&format!("ALTER USER {}@{}", quote(&account.name), quote(host))).await {
                Err(error) if error.has_code(&NO_SUCH_USER) => {}
                result => hosts.push(result.map(|()| host.clone())?),
            }
        }
        Ok(hosts)
    }
}

impl Session for Mysql {
    fn ping(&mut self) -> Reply<'_> {
        Box::pin(async { Ok(self.0.ping().await?) })
    }

    fn execute<'a>(&'a mut self, statements: &'a [SecretString]) -> Reply<'a> {
        Box::pin(async move {
            for (index, statement) in statements.iter().enumerate() {
                self.run(statement.expose()).await.map_err(|error| match error.kind {
                    ErrorKind::Failed if index == 0 => Error { kind: ErrorKind::NoEffect, ..error },
                    _ => error,
                })?;
            }
            Ok(())
        })
    }

    fn find<'a>(&'a mut self, account: &'a Account, ids: &'a [String]) -> Reply<'a, Vec<Login>> {
        Box::pin(async move {
            let name = quote(&account.name);
            let hosts = match self.column(&format!("SELECT Host FROM mysql.user WHERE User = {name}")).await {
                Err(error) if error.has_code(&SELECT_DENIED) => self.probe_hosts(account, ids).await?,
                result => result?,
            };
            let login = |host: String| Login {
                quoted: format!("{name}@{}", quote(&host)),
                id: host,
                is_locked: false,
            };
            Ok(hosts.into_iter().map(login).collect())
        })
    }

    fn close_sessions<'a>(&'a mut self, name: &'a str, _: &'a [String]) -> Reply<'a, bool> {
        Box::pin(async move {
            let name = quote(name);
            let query =
                format!("SELECT ID FROM information_schema.PROCESSLIST WHERE USER = CAST({name} AS BINARY)");
            let ids = self.column(&query).await?;
            let mut statements = Vec::from_iter(ids.iter().map(|id| format!("KILL CONNECTION {id}")));
            // Without the right PROCESS, the list is empty. Only MariaDB runs this statement.
            statements.push(format!("/*M! KILL CONNECTION USER {name} */"));
            for statement in statements {
                match self.run(&statement).await {
                    Err(error) if error.has_code(&[NO_SUCH_SESSION]) => {}
                    result => {
                        result.map_err(|error| error.context("the vault's user needs CONNECTION ADMIN"))?
                    }
                }
            }
            self.warn_if_sessions_are_hidden().await;
            Ok(!ids.is_empty())
        })
    }

    fn missing_right(&mut self) -> Reply<'_, Option<&'static str>> {
        Box::pin(async {
            // This table needs the right PROCESS, too.
            match self.run("SELECT 1 FROM information_schema.INNODB_TRX LIMIT 1").await {
                Err(error) if error.has_code(&[RIGHT_MISSING]) => Ok(Some(
                    "The vault's user lacks the right PROCESS, so it cannot see the sessions of revoked users, and \
                     they may stay open. Grant it PROCESS, and CONNECTION_ADMIN (in MariaDB: CONNECTION ADMIN).",
                )),
                Err(error) if error.kind == ErrorKind::Unknown => Err(error),
                // Not every server that speaks this protocol has the table.
                _ => Ok(None),
            }
        })
    }

    fn lock<'a>(&'a mut self, account: &'a str) -> Reply<'a> {
        Box::pin(async move { self.run(&format!("ALTER USER {account} ACCOUNT LOCK")).await })
    }

    fn drop_user<'a>(&'a mut self, account: &'a str) -> Reply<'a> {
        Box::pin(async move { self.run(&format!("DROP USER IF EXISTS {account}")).await })
    }
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Self {
        let mysql_async::Error::Server(refusal) = error else { return Self::new(ErrorKind::Unknown, error) };
        // These states mean that the statement was interrupted, or that the server stops.
        let is_interrupted = ["70100", "08S01"].contains(&refusal.state.as_str());
        Self {
            kind: if is_interrupted { ErrorKind::Unknown } else { ErrorKind::Failed },
            message: format!("Error {} ({}): {}", refusal.code, refusal.state, refusal.message),
            code: refusal.code.to_string(),
        }
    }
}
