//! The requests of the `pki` commands.

use serde_json::{Value, json};

use crate::cli::{Context as _, Error, Invocation, Outcome, Session, response::data_of};

/// A session that adds the request path to each error.
pub struct Api(pub Session);

/// Returns a text of a response. Empty for other values.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Creates the error for a state of the server that the command cannot use.
pub fn refusal(message: String) -> Error {
    Error::new(message).with_code(2)
}

impl Api {
    /// Opens a session. The commands need the responses themselves, so it never wraps them.
    pub fn open(invocation: &Invocation<'_, '_>) -> Outcome<Api> {
        let mut session = invocation.session()?;
        session.disable_wrapping();
        Ok(Api(session))
    }

    /// Returns the secrets engines that the token may use, by their paths with a final slash.
    pub fn mounts(&self) -> Outcome<Value> {
        let response = self.0.preread("sys/internal/ui/mounts", &[]).context("Error listing the mounts")?;
        Ok(data_of(response)["secret"].take())
    }

    /// Checks the type of an engine. A KV engine would store the requests as secrets.
    pub fn check_mount(&self, mount: &str) -> Outcome {
        if self.mounts()?[format!("{mount}/")]["type"] == "pki" {
            return Ok(());
        }
        Err(refusal(format!("There is no pki secrets engine at {mount}/ that this token may use")))
    }

    /// Returns the data at a path. They are empty if there are none.
    pub fn read(&self, path: &str) -> Outcome<Value> {
        self.0.read(path, &[]).context(&format!("Error reading {path}")).map(data_of)
    }

    /// Returns the names at a path.
    pub fn names(&self, path: &str) -> Outcome<Vec<String>> {
        let list = self.0.list(path).context(&format!("Error listing {path}"))?.unwrap_or_default();
        Ok(list.keys().into_iter().flatten().map(|name| text(name).to_owned()).collect())
    }

    /// Writes to a path, and returns the data of the response.
    pub fn write(&self, path: &str, body: &Value) -> Outcome<Value> {
        self.0.send("PUT", path, Some(body)).context(&format!("Error writing to {path}")).map(data_of)
    }

    /// Gives the issuer at `path` a name.
    pub fn name_issuer(&self, path: &str, name: &str) -> Outcome {
        let named = self.0.merge_patch(path, &json!({ "issuer_name": name }));
        named.context(&format!("Error naming the issuer {path}")).map(drop)
    }
}
