//! Connections: `config/`, `reset/` and `reload/`.

use serde_json::{Map, Value};

use super::{
    credentials,
    driver::{Dialect, Error, Pool, with_stored_password, without_password},
    failure, former, rotation,
};
use crate::{
    framework::{EngineRequest, MountView, NamedRecord},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Seconds, Texts, Ttl},
        glob_matches, json, map_to_text,
        record::record,
        settings::settings,
        text_to_map,
    },
    secret::SecretString,
    state::Preparation,
};

/// The supported plugins. Those for MySQL differ only in the length of their user names.
pub const PLUGINS: [&str; 5] = [
    "mysql-aurora-database-plugin",
    MYSQL,
    "mysql-legacy-database-plugin",
    "mysql-rds-database-plugin",
    POSTGRESQL,
];
const MYSQL: &str = "mysql-database-plugin";
const POSTGRESQL: &str = "postgresql-database-plugin";
/// The databases of Vault's other plugins.
const MISSING: &str = "cassandra couchbase elasticsearch hana influxdb mongodb mongodbatlas mssql oracle redis \
                       redis-elasticache redshift snowflake";

settings! {
    /// How the vault reaches a database. A read shows most `hidden` fields in `connection_details`.
    #[derive(Clone)]
    pub struct Connection from ConnectionFields {
        /// postgresql-database-plugin, or mysql-database-plugin for MySQL and MariaDB.
        plugin_name: String,
        /// Version of the plugin. There is only the built-in one.
        sent plugin_version: String => |_| Some(""),
        /// Address of the database. {{username}} and {{password}} stand for those fields.
        sent connection_url: String,
        /// The field `connection_url`, which can have a password.
        stored url: SecretString,
        /// The vault's own user in the database.
        hidden username: String,
        /// Password of that user. It cannot be read back.
        hidden password: SecretString,
        /// The password of an unfinished rotation. The database may have either one.
        stored next_password: Option<SecretString>,
        /// Roles that may use the connection. `*` matches any text. By default, none.
        allowed_roles: Vec<String>,
        /// Whether a write must be able to log in to the database. True by default.
        verify_connection: bool = true,
        /// Name of the password policy for new passwords.
        password_policy: String,
        /// Go template for the names of new users.
        hidden username_template: String,
        /// PostgreSQL: `scram-sha-256` sends only hashes of new passwords. The default is `password`.
        hidden password_authentication: String,
        /// PostgreSQL: whether username and password are percent-encoded already.
        hidden disable_escaping: bool,
        /// Maximum number of sessions, up to 64. The default is 4.
        hidden max_open_connections: i64,
        /// Maximum number of unused sessions. 0 means max_open_connections, and -1 none.
        hidden max_idle_connections: i64,
        /// Age from which a session is not used again. By default, there is no limit.
        hidden max_connection_lifetime: Seconds,
        /// Trusted certificates, as PEM. With them, TLS is required.
        hidden tls_ca: String,
        /// Client certificate, as PEM.
        hidden tls_certificate: String,
        /// Key of tls_certificate, as PEM. It cannot be read back.
        hidden private_key: SecretString,
        /// Client certificate and its key in one PEM text. It cannot be read back.
        hidden tls_certificate_key: SecretString,
        /// Name to expect in the certificate of the server, instead of its host.
        hidden tls_server_name: String,
        /// MySQL: whether any certificate of the server is accepted.
        hidden tls_skip_verify: bool,
        /// Statements that change the password of the vault's own user.
        sent root_rotation_statements: Texts,
        /// Those statements.
        stored root_rotation_statements: Vec<String>,
        /// Time between two rotations of that password.
        rotation_period: Ttl,
        /// Times of these rotations, as for cron.
        rotation_schedule: String,
        /// Time after each of those times in which the rotation may happen.
        rotation_window: Ttl,
        /// Whether these rotations are paused.
        disable_automated_rotation: bool,
        /// Whether new static roles keep their password at first.
        skip_static_role_import_rotation: bool,
        /// Not supported.
        sent rotation_policy: String => |_| Some(""),
        /// Not supported.
        sent auth_type: String,
        /// Not supported.
        sent self_managed: bool,
        /// The fields of the plugin as clients have sent them, without secrets. A JSON object.
        stored details: String = "{}".to_owned(),
    }
}
record!(Connection);

impl NamedRecord for Connection {
    const FOLDER: &'static [&'static str] = &["config"];
    const NAME_MARKS: Option<&'static str> = Some("-.");

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let (mut data, mut details) = (self.to_json(), text_to_map(&self.details)?);
        details.insert("connection_url".to_owned(), without_password(self.url()).into());
        data.extend(json::object([
            ("connection_details", details.into()),
            ("root_credentials_rotate_statements", self.root_rotation_statements.clone().into()),
        ]));
        Ok(data)
    }
}

impl Connection {
    /// Reads a connection that must exist.
    pub fn require(name: &str, view: &mut MountView) -> Result<Self, ApiError> {
        Self::load(name, view)?.ok_or_else(|| missing(name))
    }

    /// Returns the field `connection_url`. It can have a password.
    pub fn url(&self) -> &str {
        self.url.expose()
    }

    /// Whether a role may use the connection.
    pub fn allows(&self, role: &str) -> bool {
        self.allowed_roles.iter().any(|pattern| glob_matches(pattern, role))
    }

    /// Returns the kind of the database.
    pub fn dialect(&self) -> Dialect {
        if self.plugin_name == POSTGRESQL { Dialect::Postgres } else { Dialect::Mysql }
    }

    /// Returns the template for the names of new users.
    pub fn template(&self) -> &str {
        match (self.username_template.as_str(), self.plugin_name.as_str()) {
            ("", POSTGRESQL) => credentials::POSTGRESQL_TEMPLATE,
            ("", MYSQL) => credentials::MYSQL_TEMPLATE,
            ("", _) => credentials::MYSQL_LEGACY_TEMPLATE,
            (template, _) => template,
        }
    }

    fn update(&mut self, fields: &mut ConnectionFields, sent: &Map<String, Value>) -> Result<(), ApiError> {
        self.merge(fields);
        // A client that writes back what it has read keeps the password in the URL.
        if let Some(url) = fields.connection_url.take().map(SecretString::new) {
            self.url = with_stored_password(url.expose(), self.url()).ok_or_else(|| {
                ApiError::invalid("connection_url has xxxxx in place of a secret; write the secret again")
            })?;
        }
        if let Some(Texts(statements)) = fields.root_rotation_statements.take() {
            self.root_rotation_statements = statements;
        }
        let (mut details, shown) = (text_to_map(&self.details)?, self.to_json());
        let sent = sent.iter().filter(|(name, _)| !shown.contains_key(*name) && is_shown_as_sent(name));
        details.extend(sent.map(|(name, value)| (name.clone(), value.clone())));
        self.details = map_to_text(&details);
        Ok(())
    }

    fn check(&self, fields: &ConnectionFields) -> Result<(), String> {
        check_plugin(&self.plugin_name, fields.plugin_version.as_deref().unwrap_or_default())?;
        match fields.auth_type.as_deref().unwrap_or_default() {
            "" => {}
            "gcp_iam" => return Err("auth_type gcp_iam is not supported yet; use a password".to_owned()),
            other => return Err(format!("invalid auth_type: {other}")),
        }
        if fields.self_managed == Some(true) {
            return Err("self_managed is not supported yet; set username and password".to_owned());
        }
        if fields.rotation_policy.as_ref().is_some_and(|policy| !policy.is_empty()) {
            return Err("rotation_policy is not supported yet; leave it empty".to_owned());
        }
        if self.url.is_empty() {
            return Err("connection_url cannot be empty".to_owned());
        }
        let needs_user =
            self.dialect() == Dialect::Postgres && self.url().contains("{{username}}:{{password}}");
        if needs_user && self.username.is_empty() && self.password.is_empty() {
            return Err("must either provide username/password or set self-managed to 'true'".to_owned());
        }
        match self.password_authentication.as_str() {
            "" | "password" | "scram-sha-256" => credentials::username(self.template(), "", "", 0).map(drop),
            other => Err(format!("'{other}' is not a valid password authentication type")),
        }
    }
}

/// The error for a connection that does not exist.
pub fn missing(name: &str) -> ApiError {
    failure(format!("failed to find entry for connection with name: {name:?}"))
}

/// Creates or changes a connection.
pub fn write(
    request: &EngineRequest<'_>,
    mut fields: ConnectionFields,
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    let old = Connection::load(name, view)?;
    let mut connection = old.clone().unwrap_or_default();
    connection.update(&mut fields, &request.original.data)?;
    if connection.plugin_name.is_empty() {
        return Err(ApiError::invalid("empty plugin name"));
    }
    let refused = |reason| ApiError::invalid(format!("error creating database object: {reason}"));
    connection.check(&fields).map_err(refused)?;
    let kept = rotation::config_written(name, old.as_ref(), &mut connection, view)?;
    let missing_right = verify(&connection, refused, view)?;
    former::replace(name, old.as_ref(), Some(&connection), view)?;
    connection.save(name, view)?;
    // Vault warns only of a password in a real URL.
    let url = connection.url();
    let warning = (url.contains("://") && without_password(url) != url).then(|| {
        "Password found in connection_url, use a templated url to enable root rotation and prevent read \
         access to password information."
            .to_owned()
    });
    Ok(ResponseBody::NoContent
        .with_warnings(warning.into_iter().chain(kept).chain(missing_right.map(str::to_owned)).collect()))
}

/// Deletes a connection. Revocations can use it until its last lease is gone.
pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if let Some(connection) = Connection::load(name, view)? {
        former::replace(name, Some(&connection), None, view)?;
        rotation::config_deleted(name, view)?;
    }
    Connection::delete(request, NoFields, view)
}

/// Closes the sessions of a connection. Each version of its record has its own pool.
pub fn reset(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let connection = Connection::require(request.param("name"), view)?;
    verify(&connection, failure, view)?;
    connection.save(request.param("name"), view).map(|()| ResponseBody::NoContent)
}

/// Closes the sessions of all connections of a plugin.
pub fn reload(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut names = Vec::new();
    for entry in view.list(Connection::FOLDER)? {
        let found = Connection::load(&entry.name, view)?;
        if let Some(connection) = found.filter(|found| found.plugin_name == request.param("plugin_name")) {
            connection.save(&entry.name, view)?;
            names.push(entry.name);
        }
    }
    Ok(ResponseBody::data(json::object([("count", names.len().into()), ("connections", names.into())])))
}

/// Logs in to the database, unless that is turned off. Returns a warning about the rights of the user.
fn verify(
    connection: &Connection,
    refused: fn(String) -> ApiError,
    view: &mut MountView,
) -> Result<Option<&'static str>, ApiError> {
    let pool = Pool::new(connection.clone()).map_err(refused)?;
    if !connection.verify_connection {
        return Ok(None);
    }
    let is_mysql = connection.dialect() == Dialect::Mysql;
    let failed = move |error: Error| {
        refused(match error.to_string().strip_prefix("failed to connect: ") {
            Some(reason) if is_mysql => format!("error verifying - ping: {reason}"),
            _ => format!("error verifying connection: {error}"),
        })
    };
    view.prepare(|_| Ok(Preparation::new(async move { pool.verify().await.map_err(failed) })))?;
    view.prepared()
}

fn check_plugin(name: &str, version: &str) -> Result<(), String> {
    if MISSING.split(' ').any(|database| name.strip_suffix("-database-plugin") == Some(database)) {
        return Err(format!("{name} is not supported yet; use {POSTGRESQL} or {MYSQL}"));
    }
    let unknown = match version.is_empty() || version.contains("+builtin") {
        true if PLUGINS.contains(&name) => return Ok(()),
        true => name.to_owned(),
        false => format!("{name}, version={version}"),
    };
    let line = format!("\t* plugin not found in the catalog: {unknown}\n");
    Err(format!("invalid database version: 2 errors occurred:\n{line}{line}\n"))
}

/// Whether `connection_details` repeats a field. As in Vault, it has unknown ones, too.
fn is_shown_as_sent(name: &str) -> bool {
    let lower = name.to_lowercase();
    let may_be_secret = ["pass", "key", "url", "json", "pem"].iter().any(|part| lower.contains(part));
    name == "password_authentication"
        || !(may_be_secret || ["name", "root_rotation_statements"].contains(&name))
}
