//! Copies the connections and roles of the engine `database`.
//!
//! The source still owns all passwords, so each copy has its automatic rotation disabled.

use serde_json::Value;

use super::{
    Change, CopyResult, MISSING, Migration,
    api::Api,
    documents::{Fields, describe_differences, differences, document, is_default, object},
    only_in_target,
};
use crate::cli::RequestError;

/// The field that stops the automatic rotation of a connection or a static role.
const PAUSED: &str = "disable_automated_rotation";

/// The fields of a connection that are written, but not compared. The target can have its own user.
const OWN_FIELDS: [&str; 4] = ["username", "tls_certificate_key", "verify_connection", PAUSED];

/// How the target takes over a static role. Each write of such a role needs its `username`.
const TAKE_OVER: &str =
    "write username and disable_automated_rotation=false to the target, and run rotate-role there";

impl Migration<'_, '_> {
    /// Copies the content of a mount.
    pub async fn copy_database(&self, mount: &str) -> Result<(), RequestError> {
        self.check_folder("connections", &format!("{mount}config/"), Self::copy_connection).await?;
        self.copy_folder("roles", &format!("{mount}roles/")).await?;
        self.check_folder("static roles", &format!("{mount}static-roles/"), Self::copy_static_role).await
    }

    async fn copy_connection(&self, path: &str) -> Result<CopyResult, RequestError> {
        let target = connection(&self.target, path).await?;
        let Some(mut source) = connection(&self.source, path).await? else {
            return Ok(only_in_target(target.is_some()));
        };
        // The target would refuse it, but a dry run does not ask the target.
        let plugin = source.get("plugin_name").and_then(Value::as_str).unwrap_or_default();
        if !plugin.starts_with("postgresql-") && !plugin.starts_with("mysql-") {
            let reason = format!("{plugin} is not supported yet; keep the old server for its roles");
            return Ok(CopyResult::Failed(reason));
        }
        // Only the operator verifies a connection, so this shows that it has its password.
        let is_verified = target.as_ref().is_some_and(|target| is_set(target, "verify_connection"));
        if let Some(target) = target.as_ref().filter(|_| !is_verified) {
            self.report(path, describe_missing_login(target));
        }
        let is_rotated = has_schedule(&source) && !is_set(&source, PAUSED);
        if is_rotated && target.as_ref().is_some_and(|target| is_set(target, PAUSED)) {
            let remedy = format!("give the target its own database user, and write {PAUSED}=false there");
            self.report(path, format!("the source rotates this password; {remedy}"));
        }
        let change = match &target {
            None => Change::Add(MISSING),
            Some(target) => {
                source.retain(|name, _| !OWN_FIELDS.contains(&name.as_str()));
                if hides_password(&source) || hides_password(target) {
                    self.note(path, "connection_url has a password, and is not compared");
                    source.remove("connection_url");
                }
                match differences(&source, target) {
                    differing if differing.is_empty() => return Ok(CopyResult::Unchanged),
                    differing => Change::Replace(describe_differences(&differing)),
                }
            }
        };
        source.insert("verify_connection".to_owned(), is_verified.into());
        source.insert(PAUSED.to_owned(), has_schedule(&source).into());
        self.apply(path, change, self.target.write(path, &source.into())).await
    }

    /// Copies a static role with its present password, until the target takes over its rotation.
    async fn copy_static_role(&self, path: &str) -> Result<CopyResult, RequestError> {
        let (source, target) =
            (static_role(&self.source, path).await?, static_role(&self.target, path).await?);
        let is_taken_over = target.as_ref().is_some_and(|target| !is_set(target, PAUSED));
        let mut source = match (source, is_taken_over) {
            (Some(source), false) => source,
            (None, true) => return Ok(CopyResult::Unchanged),
            (None, false) => {
                let reason = format!("no server rotates this password; {TAKE_OVER}");
                return Ok(CopyResult::Failed(reason));
            }
            (Some(_), true) => {
                let reason = "both servers rotate this password; delete the role in one of them";
                return Ok(CopyResult::Failed(reason.to_owned()));
            }
        };
        let remedy = "delete the role there after its clients have moved";
        self.report(path, format!("the source rotates this password; {remedy}, {TAKE_OVER}"));
        source.insert(PAUSED.to_owned(), true.into());
        let change = match target.map(|target| differences(&source, &target)) {
            None => Change::Add(MISSING),
            Some(differing) if differing.is_empty() => return Ok(CopyResult::Unchanged),
            // The target refuses this write if it has rotated the password itself.
            Some(differing) if differing == ["password"] => Change::Add("the source has a new password"),
            Some(differing) => Change::Replace(describe_differences(&differing)),
        };
        source.insert("skip_import_rotation".to_owned(), true.into());
        self.apply(path, change, self.target.write(path, &source.into())).await
    }
}

/// Reads a connection, with the names that a write has for its fields.
async fn connection(api: &Api, path: &str) -> Result<Option<Fields>, RequestError> {
    let Some(mut fields) = api.read(path).await? else { return Ok(None) };
    // Vault stores every unknown field of a request among the details. Terraform sends these two.
    let details = object(&fields.remove("connection_details").unwrap_or_default());
    for (name, value) in details.into_iter().filter(|(name, _)| !matches!(name.as_str(), "backend" | "name"))
    {
        fields.entry(name).or_insert(value);
    }
    if let Some(statements) = fields.remove("root_credentials_rotate_statements") {
        fields.insert("root_rotation_statements".to_owned(), statements);
    }
    fields.retain(|name, _| !name.ends_with("plugin_version") && !is_time(name));
    Ok(Some(fields))
}

/// Says what the operator has to write to the copy of a connection.
fn describe_missing_login(connection: &Fields) -> String {
    // Without placeholders in the URL, `username` and `password` have no effect.
    let (problem, url) = match hides_password(connection) {
        true => (
            "connection_url has the login of the source",
            "a connection_url with {{username}}:{{password}}, ",
        ),
        false => ("the password cannot be read", ""),
    };
    let key = if is_set(connection, "tls_certificate") { "private_key, " } else { "" };
    format!("{problem}; write {url}{key}username, password and verify_connection=true to the target")
}

/// Reads the settings and the password of a static role.
async fn static_role(api: &Api, path: &str) -> Result<Option<Fields>, RequestError> {
    let Some(mut fields) = document(api, path).await? else { return Ok(None) };
    fields.retain(|name, _| name != "skip_import_rotation" && !is_time(name));
    let (mount, name) = path.rsplit_once("/static-roles/").unwrap_or_default();
    let credentials = api.read(&format!("{mount}/static-creds/{name}")).await?;
    fields.extend(credentials.and_then(|mut credentials| credentials.remove_entry("password")));
    Ok(Some(fields))
}

/// Whether a field is the time of a rotation, which each server has for itself.
fn is_time(name: &str) -> bool {
    name.ends_with("_vault_rotation") || name == "ttl"
}

fn is_set(fields: &Fields, name: &str) -> bool {
    fields.get(name).is_some_and(|value| !is_default(value))
}

fn has_schedule(fields: &Fields) -> bool {
    is_set(fields, "rotation_period") || is_set(fields, "rotation_schedule")
}

/// Whether the server has replaced a password in the URL of a connection.
fn hides_password(fields: &Fields) -> bool {
    fields.get("connection_url").and_then(Value::as_str).is_some_and(|url| url.contains("xxxxx"))
}
