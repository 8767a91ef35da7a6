//! Resolves the API path of a KV secret, which depends on the mount and the version of the engine.

use serde_json::Value;

use super::super::logical::{secret_path, trim_path};
use crate::cli::{Envelope, Error, Invocation, Outcome, RequestError, Session};

/// The mount and the name of a KV secret, from which its API paths are built.
pub struct SecretLocation {
    /// Path of the mount, without slashes around it. Empty if unknown.
    mount: String,
    /// Name of the secret. Without `-mount`, it begins with the path of the mount.
    name: String,
    mount_was_given: bool,
    /// Whether the engine is KV version 2.
    pub versioned: bool,
}

impl SecretLocation {
    /// Takes the name of the secret from the arguments, and asks the server for its mount.
    pub fn resolve(
        invocation: &Invocation<'_, '_>,
        session: &Session,
        mount: Option<&str>,
    ) -> Outcome<SecretLocation> {
        let name = invocation.args.first().map(|name| secret_path(name)).unwrap_or_default();
        // The message of the server needs no prefix.
        SecretLocation::find(session, name, mount).map_err(|error| Error::api("", &error))
    }

    /// Asks the server for the mount of the secret `name`. With `mount`, the name is relative to it.
    pub fn find(
        session: &Session,
        name: String,
        mount: Option<&str>,
    ) -> Result<SecretLocation, RequestError> {
        let given = mount.map(trim_path);
        let (found, versioned) = look_up_mount(session, given.unwrap_or(&name))?;
        let mount = given.unwrap_or(trim_path(&found)).to_owned();
        Ok(SecretLocation { mount, name, mount_was_given: given.is_some(), versioned })
    }

    /// Returns the API path for an operation: `data`, `metadata`, `delete` and so on.
    /// KV version 1 has the same path for all operations.
    pub fn path(&self, operation: &str) -> String {
        match (self.mount_was_given, self.versioned) {
            (true, true) => join_path(&[&self.mount, operation, &self.name]),
            (true, false) => join_path(&[&self.mount, &self.name]),
            (false, true) => with_operation(&self.name, &self.mount, operation),
            (false, false) => self.name.clone(),
        }
    }
}

/// Returns the mount of a path, and whether it is KV version 2. A 404 means version 1, as in Vault.
fn look_up_mount(session: &Session, path: &str) -> Result<(String, bool), RequestError> {
    let response = match session.preflight(&format!("sys/internal/ui/mounts/{path}")) {
        Ok(response) => response,
        Err(error) if error.status() == Some(404) => return Ok((String::new(), false)),
        Err(error) => return Err(error),
    };
    let secret = Envelope::parse(&response.body)
        .map_err(|error| RequestError::Unreadable(format!("error parsing the pre-flight answer: {error}")))?;
    let data = secret.data.unwrap_or_default();
    let mount = data.get("path").and_then(Value::as_str).unwrap_or_default().to_owned();
    let version = data.get("options").and_then(|options| options.get("version"));
    Ok((mount, version.and_then(Value::as_str) == Some("2")))
}

/// Inserts the operation between the mount and the rest of the path.
fn with_operation(path: &str, mount: &str, operation: &str) -> String {
    // In a namespace, the server's path of the mount may be longer than the user's. Drop leading
    // segments until it matches.
    let mut mount = mount;
    loop {
        if path == mount {
            return join_path(&[mount, operation]);
        }
        match path.strip_prefix(mount).and_then(|rest| rest.strip_prefix('/')) {
            Some(rest) if !mount.is_empty() => return join_path(&[mount, operation, rest]),
            _ => match mount.split_once('/') {
                Some((_, shorter)) => mount = shorter,
                None => return join_path(&[mount, operation, path]),
            },
        }
    }
}

fn join_path(segments: &[&str]) -> String {
    let segments = segments.iter().flat_map(|segment| segment.split('/'));
    segments.filter(|segment| !segment.is_empty()).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_is_inserted_after_the_mount() {
        assert_eq!(with_operation("secret/app/db", "secret", "data"), "secret/data/app/db");
        assert_eq!(with_operation("secret/app//db", "secret", "data"), "secret/data/app/db");
        assert_eq!(with_operation("secret", "secret", "metadata"), "secret/metadata");
        assert_eq!(with_operation("team/kv/a", "team/kv", "data"), "team/kv/data/a");
        assert_eq!(with_operation("kv/a", "ns1/kv", "data"), "kv/data/a");
        assert_eq!(with_operation("secrets/a", "secret", "data"), "secret/data/secrets/a");
    }
}
