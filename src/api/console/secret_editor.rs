//! The editor for a secret. It has a row for each field, or the whole secret as JSON.
//!
//! It renders from the form alone, so that it keeps what the user typed when no request works.

use askama::Template;
use serde_json::{Map, Value, json};

use super::{
    format::{JsonFields as _, is_plain, secret_json},
    page::{PageResult, redirect},
    page_request::{PageRequest, SecretJson, unless_denied},
    revision::{MISSING, Revisions, UNKNOWN},
    secrets::{KvPath, PREFIX, SecretVersion, url},
};
use crate::{
    logical::{ApiError, json},
    secret::SecretString,
};

/// Maximum number of rows. The editor shows a secret with more fields as JSON.
const MAX_ROWS: usize = 100;
/// The message of KV version 2 when the secret has changed.
const CAS_MISMATCH: &str = "check-and-set parameter did not match";

enum Content {
    Rows(Vec<(String, SecretString)>),
    Json(SecretString),
}

#[derive(Template)]
#[template(path = "secret_editor.html")]
struct Editor<'a> {
    request: &'a PageRequest,
    /// The path of the secret, or of the folder for a new one.
    path: String,
    revisions: Revisions,
    content: Content,
}

impl Content {
    /// Returns rows if they can hold the data unchanged, and JSON otherwise.
    fn of(data: &Value) -> Self {
        let row = |(name, value): (&String, &Value)| {
            let value = value.as_str().filter(|value| is_plain(value))?;
            let is_name = !name.is_empty() && is_plain(name) && !name.contains('\n');
            is_name.then(|| (name.clone(), SecretString::new(value.to_owned())))
        };
        match data.as_object().into_iter().flatten().map(row).collect::<Option<Vec<_>>>() {
            Some(rows) if rows.is_empty() => Self::Rows(vec![Default::default()]),
            Some(rows) if rows.len() <= MAX_ROWS => Self::Rows(rows),
            _ => Self::json(data),
        }
    }

    fn json(data: &Value) -> Self {
        Self::Json(secret_json(data))
    }

    fn from_form(request: &PageRequest) -> Self {
        let Ok(count) = request.field("rows").parse::<usize>() else {
            return Self::Json(request.text_area("json"));
        };
        let row =
            |at| (request.field(&format!("name.{at}")).to_owned(), request.text_area(&format!("value.{at}")));
        Self::Rows((0..count.min(MAX_ROWS)).map(row).collect())
    }

    /// Returns the data of the secret. Empty rows are left out.
    fn data(&self) -> Result<SecretJson, ApiError> {
        let rows = match self {
            Self::Rows(rows) => rows,
            Self::Json(text) => {
                let data = json::parse(text.expose().as_bytes()).map(SecretJson::from);
                let data =
                    data.map_err(|error| ApiError::invalid(format!("The text is not valid JSON: {error}")))?;
                return match data.is_object() {
                    true => Ok(data),
                    false => {
                        Err(ApiError::invalid("A secret is a JSON object, such as {\"password\": \"...\"}."))
                    }
                };
            }
        };
        let mut data = Map::new();
        for (name, value) in rows.iter().filter(|(name, value)| !name.is_empty() || !value.is_empty()) {
            if name.is_empty() || data.contains_key(name) {
                json::wipe(&mut data.values_mut());
                return Err(ApiError::invalid("Each value needs a name that no other field has."));
            }
            data.insert(name.clone(), value.expose().into());
        }
        Ok(Value::Object(data).into())
    }
}

impl<'a> Editor<'a> {
    fn new(request: &'a PageRequest, revisions: Revisions, content: Content) -> Result<Self, ApiError> {
        Ok(Self { request, path: request.path_below(PREFIX)?, revisions, content })
    }

    fn is_new(&self) -> bool {
        self.request.query("view") == "new"
    }

    fn show(&self, error: Option<ApiError>) -> PageResult {
        self.request.show_with(error, if self.is_new() { "New secret" } else { "Edit secret" }, self)
    }

    /// Handles the buttons that change only the form.
    fn edit_form(&mut self, action: &str) -> Result<(), ApiError> {
        let removed = action.strip_prefix("remove.").and_then(|at| at.parse::<usize>().ok());
        match (&mut self.content, action, removed) {
            (Content::Rows(rows), _, Some(at)) if at < rows.len() => drop(rows.remove(at)),
            (Content::Rows(rows), "add", _) if rows.len() < MAX_ROWS => rows.push(Default::default()),
            (Content::Rows(_), "switch", _) => self.content = Content::json(&*self.content.data()?),
            (Content::Json(_), "switch", _) => match Content::of(&*self.content.data()?) {
                Content::Json(_) => {
                    let text = format!("Fields can hold up to {MAX_ROWS} strings. Edit this secret as JSON.");
                    return Err(ApiError::invalid(text));
                }
                rows => self.content = rows,
            },
            _ => return Err(ApiError::Malformed),
        }
        Ok(())
    }

    /// Writes the secret, unless it has changed meanwhile. Returns the address of its page.
    async fn save(&mut self) -> Result<String, ApiError> {
        let (request, data) = (self.request, self.content.data()?);
        let path = match (self.is_new(), request.field("name").trim().trim_start_matches('/')) {
            (true, name) => format!("{}/{name}", self.path.trim_end_matches('/')),
            (false, _) => self.path.clone(),
        };
        let location = KvPath::find(request, &path).await?;
        if location.is_folder() {
            return Err(ApiError::invalid("Enter a name for the secret. It cannot end with a slash."));
        }
        let current = match unless_denied(read_revision(request, &location).await)? {
            Some(current) => current,
            // Check-and-set also works for a token that may not read.
            None if location.has_versions => self.revisions.opened.clone(),
            None => UNKNOWN.to_owned(),
        };
        self.revisions.check(request, &current, "secret")?;
        let fields = if location.has_versions {
            let version = current.split(' ').next().and_then(|version| version.parse::<u64>().ok());
            let options = json!({ "cas": version.ok_or(ApiError::Malformed)? });
            json!({ "data": *data, "options": options })
        } else {
            Value::clone(&data)
        };
        match request.write(&location.api_path("data"), fields).await {
            Err(error) if error.to_string().contains(CAS_MISMATCH) => Err(self.revisions.conflict("secret")),
            written => written.map(|_| format!("{}?done=saved", url(&path))),
        }
    }
}

/// Returns the revision of a secret: its version and time, or a hash in a mount without versions.
fn revision_of(secret: &SecretVersion) -> String {
    // The versions begin at 1 again if a secret is deleted with its metadata.
    match secret.metadata()["version"].as_u64() {
        Some(version) => format!("{version} {}", secret.metadata().text("created_time")),
        None => blake3::hash(secret_json(secret.data()).expose().as_bytes()).to_string(),
    }
}

async fn read_revision(request: &PageRequest, location: &KvPath) -> Result<String, ApiError> {
    match location.read(request, "").await {
        Err(ApiError::NotFound) => Ok(MISSING.to_owned()),
        secret => Ok(revision_of(&secret?)),
    }
}

/// Shows the editor for a new secret in a folder.
pub(super) fn show_empty(request: &PageRequest) -> PageResult {
    Editor::new(request, Revisions::new(MISSING), Content::of(&Value::Null))?.show(None)
}

/// Shows the editor with a version of a secret.
pub(super) async fn show(request: &PageRequest, location: &KvPath) -> PageResult {
    let version = request.query("version");
    let (opened_revision, content) = match location.read(request, version).await {
        Err(ApiError::NotFound) if version.is_empty() => (MISSING.to_owned(), Content::of(&Value::Null)),
        Ok(secret) if version.is_empty() => (revision_of(&secret), Content::of(secret.data())),
        secret => (read_revision(request, location).await?, Content::of(secret?.data())),
    };
    Editor::new(request, Revisions::new(&opened_revision), content)?.show(None)
}

/// Saves the secret, or changes the form.
pub(super) async fn submit(request: &PageRequest) -> PageResult {
    let mut editor = Editor::new(request, Revisions::from_form(request), Content::from_form(request))?;
    let error = match request.field("action") {
        "save" => match editor.save().await {
            Ok(url) => return redirect(&url),
            Err(error) => Some(error),
        },
        action => editor.edit_form(action).err(),
    };
    editor.show(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editing_does_not_change_a_value() {
        for (data, has_rows) in [
            (json!({ "a": "\nline\n", " b ": "" }), true),
            (json!({ "a": "line\r\n" }), false),
            (json!({ "a": 1, "b": { "c": null } }), false),
            (json!({ "": "x" }), false),
        ] {
            let content = Content::of(&data);
            assert_eq!(matches!(content, Content::Rows(_)), has_rows, "{data}");
            assert_eq!(*content.data().unwrap(), data);
        }
    }

    #[test]
    fn no_row_is_dropped_silently() {
        for rows in [[("a", "1"), ("a", "2")], [("a", "1"), ("", "2")]] {
            let rows = rows.map(|(name, value)| (name.to_owned(), SecretString::new(value.to_owned())));
            assert!(Content::Rows(rows.into()).data().is_err());
        }
    }
}
