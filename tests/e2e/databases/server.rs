//! Real PostgreSQL and MariaDB servers. `tests/database` runs them.

use std::{fs, net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use keystead_chaos::{Cluster, Process, ports, skip, wait};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/database");

/// A database product.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Postgres,
    MariaDb,
}

/// A server. Dropping it stops the server and removes its files.
pub struct Database {
    pub kind: Kind,
    pub address: SocketAddr,
    process: Option<Process>,
    directory: TempDir,
}

impl Database {
    /// Starts a server without TLS. Skips the test if it is not installed.
    pub async fn start(kind: Kind) -> Option<Self> {
        Self::start_in(kind, tempfile::tempdir().unwrap()).await
    }

    /// Starts a server that also offers TLS, with a certificate of the cluster's CA.
    pub async fn start_with_tls(kind: Kind, cluster: &Cluster) -> Option<Self> {
        let (directory, files) = (tempfile::tempdir().unwrap(), cluster.pki().issue("database").unwrap());
        fs::copy(files.cert, directory.path().join("cert.pem")).unwrap();
        fs::copy(files.key, directory.path().join("key.pem")).unwrap();
        fs::copy(cluster.pki().ca_file(), directory.path().join("ca.pem")).unwrap();
        Self::start_in(kind, directory).await
    }

    async fn start_in(kind: Kind, directory: TempDir) -> Option<Self> {
        let mut database = Self { kind, address: ports::free().unwrap(), process: None, directory };
        if !database.script().arg("installed").status().unwrap().success() {
            skip(&format!("{kind:?} is not installed (tests/run --all)"));
            return None;
        }
        database.restart().await;
        Some(database)
    }

    /// A body for `config/NAME` with the superuser, which allows all roles.
    pub fn config(&self) -> Value {
        let (login, address) = ("{{username}}:{{password}}", self.address);
        let (plugin, url) = match self.kind {
            Kind::Postgres => {
                ("postgresql", format!("postgresql://{login}@{address}/postgres?sslmode=disable"))
            }
            Kind::MariaDb => ("mysql", format!("{login}@tcp({address})/")),
        };
        json!({
            "plugin_name": format!("{plugin}-database-plugin"), "connection_url": url, "allowed_roles": "*",
            "username": self.superuser(), "password": self.superuser(),
        })
    }

    /// Runs statements as the superuser, and returns the rows.
    pub fn sql(&self, statements: &str) -> String {
        self.sql_as(self.superuser(), self.superuser(), statements).unwrap()
    }

    /// Runs statements in a new session. Returns the rows, or the error message.
    pub fn sql_as(&self, user: &str, password: &str, statements: &str) -> Result<String, String> {
        let output = self.command(user, password, statements).output().map_err(|error| error.to_string())?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// The command of the database's own client that runs statements.
    pub fn command(&self, user: &str, password: &str, statements: &str) -> Command {
        let (client, variable, options) = match self.kind {
            Kind::Postgres => ("psql", "PGPASSWORD", ["-qAtwdpostgres", "-U", user, "-c"]),
            Kind::MariaDb => ("mariadb", "MYSQL_PWD", ["-NBr", "-u", user, "-e"]),
        };
        let mut command = Command::new(self.programs().join(client));
        command.env(variable, password).args(options).arg(statements);
        command
    }

    /// The directory with `psql` or `mariadb` for this server.
    pub fn programs(&self) -> PathBuf {
        self.directory.path().join("bin")
    }

    /// Stops the server, and ends its sessions.
    pub fn stop(&mut self) {
        let Some(process) = self.process.take() else { return };
        // After SIGKILL, PostgreSQL would leave its children and shared memory behind.
        process.signal(Signal::QUIT).unwrap();
        for _ in (0..3_000).take_while(|_| process.ended().is_none()) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Starts the server again, with the same data and address.
    pub async fn restart(&mut self) {
        self.stop();
        let mut command = self.script();
        command.arg(self.directory.path()).arg(self.address.port().to_string());
        let process = Process::start("database", command, &self.directory.path().join("log")).unwrap();
        let is_up = || {
            process.check_running().unwrap();
            std::net::TcpStream::connect(self.address).map_err(|_| process.log())?;
            self.sql_as(self.superuser(), self.superuser(), "SELECT 1")
        };
        wait::until_now("the database answers", Duration::from_secs(90), is_up).await.unwrap();
        self.process = Some(process);
    }

    fn superuser(&self) -> &'static str {
        if self.kind == Kind::Postgres { "postgres" } else { "root" }
    }

    fn script(&self) -> Command {
        let mut command = Command::new(SCRIPT);
        command.arg(if self.kind == Kind::Postgres { "postgresql" } else { "mariadb" });
        command
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.stop();
    }
}
