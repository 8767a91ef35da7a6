//! Forms that are generated from the fields of a route, and the page that shows the answer of one.
//!
//! A form remembers the text of each field that the user has opened. It sends the fields whose text
//! has changed, and those that the route would reset. It never has a stored secret.

use askama::Template;
use serde_json::{Map, Value, json};

use super::{
    endpoints::Endpoint,
    format::{JsonFields as _, Link, as_text},
    page::{PageResult, redirect},
    page_request::{PageRequest, SecretJson},
};
use crate::{
    logical::{ApiError, json, time::short_duration},
    secret::SecretString,
};

/// The settings of tokens that a role always shows. It folds the others unless they have a value.
const USUAL_TOKEN_FIELDS: [&str; 3] = ["token_policies", "token_ttl", "token_max_ttl"];
/// Parts of the help texts of fields that exist only for Vault's clients. Forms leave them out.
const UNUSED: [&str; 5] = ["Former name", "Not supported", "without an effect", "no effect", "No effect"];

/// How a field is entered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Text,
    Secret,
    Flag,
    Number,
    Duration,
    /// Items between line breaks or, as in the API, commas. A PEM block is one item. JSON works, too.
    List,
    /// A list of statements. The whole text is one item, because SQL has commas and line breaks.
    Sql,
    /// One `name=value` on each line.
    Pairs,
    Json,
}

impl Kind {
    fn of(name: &str, schema: &Value) -> Self {
        match (schema.text("type"), schema.text("format")) {
            (_, "password") => Self::Secret,
            _ if name.ends_with("_statements") => Self::Sql,
            (_, "duration") => Self::Duration,
            ("string", _) => Self::Text,
            ("boolean", _) => Self::Flag,
            ("integer", _) => Self::Number,
            ("array", _) if schema["items"].text("type") == "string" => Self::List,
            ("object", _) if schema["additionalProperties"].text("type") == "string" => Self::Pairs,
            _ => Self::Json,
        }
    }

    /// Returns the text for a stored value. `None` if this kind cannot show it exactly.
    fn show(self, value: &Value) -> Option<String> {
        let text = match (self, value) {
            (Self::Secret, _) | (_, Value::Null) => return Some(String::new()),
            (Self::Number | Self::Duration, _) if *value == 0 || *value == "0s" => return Some(String::new()),
            (Self::Duration, _) if value.is_u64() => return value.as_u64().map(short_duration),
            (Self::Json, _) if *value == json!({}) || *value == json!([]) => return Some(String::new()),
            (Self::Json, _) => return Some(format!("{value:#}")),
            // Vault shows some lists as one text.
            (Self::List, Value::String(text)) => return Some(text.replace(',', "\n")),
            (Self::List | Self::Sql, Value::Array(items)) => {
                items.iter().map(|item| item.as_str().map(str::trim)).collect::<Option<Vec<_>>>()?.join("\n")
            }
            (Self::Pairs, Value::Object(pairs)) => {
                let lines = pairs.iter().map(|(name, value)| Some(format!("{name}={}", value.as_str()?)));
                lines.collect::<Option<Vec<_>>>()?.join("\n")
            }
            (_, Value::String(text)) => return Some(text.replace('\r', "")),
            _ => return Some(value.to_string()),
        };
        let is_exact = |parsed: Value| match (&parsed, value) {
            (Value::Array(parsed), Value::Array(stored)) => parsed.len() == stored.len(),
            _ => parsed == *value,
        };
        self.parse(&text).is_some_and(is_exact).then(|| text.replace('\r', ""))
    }

    /// Returns the value for the API. An empty text clears the field.
    fn parse(self, text: &str) -> Option<Value> {
        let lines = || text.lines().map(str::trim).filter(|line| !line.is_empty());
        Some(match (self, text.trim()) {
            (Self::Secret, _) => text.into(),
            (Self::Number | Self::Duration, "") => 0.into(),
            (Self::Text | Self::Duration, text) => text.into(),
            (Self::Flag, text) => text.parse::<bool>().ok()?.into(),
            (Self::Number, text) => text.parse::<i64>().ok()?.into(),
            (Self::Sql, "") => json!([]),
            (Self::List | Self::Sql, text) if text.starts_with("[\"") => json::parse(text.as_bytes()).ok()?,
            (Self::Sql, text) => json!([text]),
            (Self::List, _) => {
                let mut items: Vec<String> = Vec::new();
                for line in lines() {
                    match items.last_mut() {
                        Some(pem) if pem.starts_with("-----BEGIN") && !pem.contains("-----END") => {
                            pem.extend(["\n", line])
                        }
                        _ => items.extend(
                            line.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned),
                        ),
                    }
                }
                items.into()
            }
            (Self::Pairs, _) => {
                let pair = |(name, value): (&str, &str)| (name.trim().to_owned(), value.trim().into());
                Value::Object(lines().map(|line| line.split_once('=').map(pair)).collect::<Option<_>>()?)
            }
            (Self::Json, text) => json::parse(text.as_bytes()).ok()?,
        })
    }

    /// Returns what the user has to enter, if the control does not show it.
    fn hint(self) -> &'static str {
        match self {
            Self::Number => "A whole number.",
            Self::Duration => "A duration, such as 90s, 30m or 24h.",
            Self::List => "Separate them with commas or line breaks.",
            Self::Pairs => "One name=value on each line.",
            Self::Sql => "Separate them with semicolons.",
            Self::Json => "JSON.",
            Self::Text | Self::Secret | Self::Flag => "",
        }
    }
}

/// One field of a form.
struct Field {
    name: &'static str,
    schema: &'static Value,
    kind: Kind,
    /// The values that the user can choose from, with their labels.
    choices: Vec<(String, String)>,
    /// The text of the stored value.
    stored: String,
    /// The text in the control.
    text: SecretString,
    /// Whether it is a secret that a write removes unless the user enters it again.
    is_reset: bool,
    /// Whether the form cannot show its value, and so has a checkbox to remove it.
    is_removable: bool,
}

impl Field {
    fn new(name: &'static str, schema: &'static Value, value: &Value) -> Self {
        let kind = Kind::of(name, schema);
        let (kind, stored) = match kind.show(value) {
            Some(text) => (kind, text),
            None => (Kind::Json, format!("{value:#}")),
        };
        let choices = match kind {
            Kind::Flag => vec![("true", "yes"), ("false", "no")],
            _ => schema.texts("enum").into_iter().map(|value| (value, value)).collect(),
        };
        let choices =
            choices.into_iter().map(|(value, label)| (value.to_owned(), label.to_owned())).collect();
        Self {
            name,
            schema,
            kind,
            choices,
            text: SecretString::new(stored.clone()),
            stored,
            is_reset: false,
            is_removable: false,
        }
    }

    fn help(&self) -> &str {
        self.schema.text("description")
    }

    /// Whether the stored value is one of the choices.
    fn has_choice(&self) -> bool {
        self.choices.iter().any(|(value, _)| *value == self.stored)
    }

    fn is_pem(&self) -> bool {
        self.help().contains("PEM")
    }

    fn has_lines(&self) -> bool {
        matches!(self.kind, Kind::List | Kind::Sql | Kind::Pairs | Kind::Json)
            || self.is_pem()
            || self.text.expose().contains('\n')
    }

    fn rows(&self) -> usize {
        (self.text.expose().lines().count() + 1).clamp(2, 12)
    }

    fn value(&self) -> Result<Value, ApiError> {
        let (name, text) = (self.name, self.text.expose());
        let value = match self.kind {
            Kind::Json if text.trim().is_empty() && self.schema["type"] == "array" => Some(json!([])),
            Kind::Json if text.trim().is_empty() => Some(json!({})),
            kind => kind.parse(text),
        };
        value.ok_or_else(|| ApiError::invalid(format!("`{name}` has the wrong format. {}", self.kind.hint())))
    }
}

/// Returns the stored value of a field. A database connection is read in another shape than it is written.
fn value_of<'a>(record: &'a Value, name: &str) -> Option<&'a Value> {
    let name = if name == "root_rotation_statements" { "root_credentials_rotate_statements" } else { name };
    record.get(name).or(record["connection_details"].get(name))
}

/// The fields of a route, with the values of a record.
#[derive(Template)]
#[template(path = "form.html")]
pub(super) struct Form {
    fields: Vec<Field>,
    /// Whether the form edits a stored record.
    is_stored: bool,
    /// The stored values that the route would reset if a request omitted them.
    repeated: Map<String, Value>,
}

impl Form {
    /// Creates the form for a write to `endpoint`. `record` is what a read has returned, or `null`.
    pub fn new(endpoint: &Endpoint, record: &Value) -> Self {
        let mut form = Self { fields: Vec::new(), is_stored: !record.is_null(), repeated: Map::new() };
        for (name, schema) in endpoint.fields.in_order() {
            let mut field = Field::new(name, schema, value_of(record, name).unwrap_or(&Value::Null));
            let is_hidden =
                field.kind == Kind::Secret || (field.is_pem() && value_of(record, name).is_none());
            // A user always has a password. Some records say whether they have a secret.
            field.is_removable = form.is_stored
                && is_hidden
                && !name.starts_with("password")
                && record[format!("{name}_set")] != false;
            if form.is_stored && !endpoint.omitted.keeps(name) {
                field.is_reset = field.is_removable;
                if !field.is_reset && !record[name].is_null() {
                    form.repeated.insert(name.clone(), record[name].clone());
                }
            }
            if !UNUSED.iter().any(|words| field.help().contains(words)) {
                form.fields.push(field);
            }
        }
        form
    }

    /// Keeps only these fields, in this order.
    pub fn only(mut self, names: &[&str]) -> Self {
        self.fields.retain(|field| names.contains(&field.name));
        self.fields.sort_by_key(|field| names.iter().position(|name| *name == field.name));
        self
    }

    /// Removes these fields.
    pub fn without(mut self, names: &[&str]) -> Self {
        self.fields.retain(|field| !names.contains(&field.name));
        self
    }

    /// Suggests a value for a field of a new record.
    pub fn suggest(mut self, name: &str, text: &str) -> Self {
        for field in self.fields.iter_mut().filter(|field| field.name == name) {
            field.text = SecretString::new(text.to_owned());
        }
        self
    }

    /// Lets the user choose a field from values with labels.
    pub fn choose(mut self, name: &str, choices: &[(&str, &str)]) -> Self {
        for field in self.fields.iter_mut().filter(|field| field.name == name) {
            field.choices = choices.iter().map(|(value, label)| ((*value).into(), (*label).into())).collect();
        }
        self
    }

    /// Returns the fields that are shown at once, or the folded ones.
    fn part(&self, folded: bool) -> Vec<&Field> {
        let is_role = self.fields.iter().any(|field| USUAL_TOKEN_FIELDS.contains(&field.name));
        let is_folded = |field: &Field| {
            let is_rare = field.name.starts_with("token_") && !USUAL_TOKEN_FIELDS.contains(&field.name);
            let text = field.text.expose();
            is_role && is_rare && ["", "false", "default"].contains(&text) && field.stored == text
        };
        self.fields.iter().filter(|field| is_folded(field) == folded).collect()
    }

    /// Checks that `saved`, the record after a write, has the changes. Some routes ignore an empty value.
    pub fn check_saved(&self, saved: &Value) -> Result<(), ApiError> {
        let is_ignored = |field: &&Field| {
            let is_cleared = field.text.expose().trim().is_empty() && !field.stored.is_empty();
            is_cleared
                && Field::new(field.name, field.schema, value_of(saved, field.name).unwrap_or(&Value::Null))
                    .stored
                    == field.stored
        };
        self.fields.iter().find(is_ignored).map_or(Ok(()), |field| {
            let name = field.name;
            Err(ApiError::invalid(format!(
                "`{name}` cannot be empty, and keeps its value. The other fields are saved."
            )))
        })
    }

    /// Takes over the user's input, and returns the fields for the API. `None` if nothing has changed
    /// in a stored record.
    ///
    /// # Errors
    /// A text has the wrong format, or another client has changed the same field meanwhile. The form
    /// has all of the input then, too.
    pub fn receive(&mut self, request: &PageRequest) -> Result<Option<Value>, ApiError> {
        let (mut changed, mut error) = (SecretJson::from(json!({})), None);
        for field in &mut self.fields {
            let name = field.name;
            let [sent, opened] = ["field", "opened"].map(|part| request.text_area(&format!("{part}.{name}")));
            let is_changed = !sent.ct_eq(opened.expose());
            if is_changed || !self.is_stored {
                field.text = sent;
            }
            let removes = field.is_removable && !request.field(&format!("remove.{name}")).is_empty();
            let result = if !is_changed && !removes {
                match field.is_reset {
                    true => Err(ApiError::invalid(format!(
                        "Nothing was saved. Enter `{name}` again, or choose to save without it."
                    ))),
                    false => Ok(()),
                }
            } else if ![opened.expose(), field.text.expose()].contains(&field.stored.as_str()) {
                Err(ApiError::invalid(format!(
                    "Nothing was saved, because `{name}` has changed to \"{:.200}\" since you opened the page. \
                     Save again to replace that.",
                    field.stored
                )))
            } else {
                field.value().map(|value| changed.insert(name, value))
            };
            error = error.or(result.err());
        }
        if let Some(error) = error {
            return Err(error);
        }
        if self.is_stored && *changed == json!({}) {
            return Ok(None);
        }
        let mut fields = self.repeated.clone();
        fields.extend(json::into_object(changed.take()));
        Ok(Some(fields.into()))
    }
}

/// An action that the user confirms by typing a name.
pub(super) struct Confirmation {
    /// The text of the button.
    pub label: String,
    pub name: String,
    /// What the action does.
    pub effect: String,
}

/// A page with one generated form.
#[derive(Template)]
#[template(path = "form_page.html")]
pub(super) struct FormPage<'a> {
    pub request: &'a PageRequest,
    pub parents: Vec<Link>,
    pub title: String,
    /// A text above the form.
    pub note: &'a str,
    /// For a new record: the label and the help text of its name.
    pub name_field: Option<(&'a str, &'a str)>,
    pub form: Form,
    /// The text of the button. `None` if the user may only read.
    pub button: Option<&'a str>,
    /// What the user has to type before the form is sent.
    pub typed: Option<&'a str>,
    /// Further pages about the record.
    pub links: Vec<Link>,
    pub deletion: Option<Confirmation>,
}

impl<'a> FormPage<'a> {
    /// Creates a page that has only the form and its button.
    pub fn new(
        request: &'a PageRequest,
        parents: Vec<Link>,
        title: &str,
        form: Form,
        button: &'a str,
    ) -> Self {
        Self {
            request,
            parents,
            title: title.to_owned(),
            note: "",
            name_field: None,
            form,
            button: Some(button),
            typed: None,
            links: Vec::new(),
            deletion: None,
        }
    }

    /// Renders the page.
    pub fn show(&self, error: Option<ApiError>) -> PageResult {
        self.request.show_with(error, &self.title, self)
    }

    /// Returns the fields for the API. See [`Form::receive`].
    pub fn receive(&mut self) -> Result<Option<Value>, ApiError> {
        let fields = self.form.receive(self.request)?.map(SecretJson::from);
        self.typed.map_or(Ok(()), |name| self.request.check_confirmation(name))?;
        Ok(fields.map(SecretJson::take))
    }
}

/// Ends a form whose request has succeeded: opens `url`, or first shows the warnings of the `answer`.
pub(super) fn finish(request: &PageRequest, answer: &Value, url: &str, done: &str) -> PageResult {
    let url = format!("{url}{}done={done}", if url.contains('?') { '&' } else { '?' });
    match answer.texts("warnings") {
        warnings if warnings.is_empty() => redirect(&url),
        warnings => AnswerPage::new("Done, with a warning", warnings, &Value::Null, &url).show(request),
    }
}

/// The answer to an action, such as a new token. No later page can show it again.
#[derive(Template)]
#[template(path = "answer.html")]
pub(super) struct AnswerPage<'a> {
    title: &'a str,
    warnings: Vec<&'a str>,
    /// The values of the API, which can be secrets.
    masked: Vec<(&'a str, SecretString)>,
    /// Further values, which are no secrets.
    plain: Vec<(&'a str, String)>,
    next: &'a str,
}

impl<'a> AnswerPage<'a> {
    /// Creates a page with the fields of the object `data`. `next` is the address of the next page.
    pub fn new(title: &'a str, warnings: Vec<&'a str>, data: &'a Value, next: &'a str) -> Self {
        let masked =
            data.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), as_text(value)));
        Self { title, warnings, masked: masked.collect(), plain: Vec::new(), next }
    }

    /// Adds a value that is no secret.
    pub fn with(mut self, name: &'a str, text: String) -> Self {
        self.plain.push((name, text));
        self
    }

    /// Renders the page.
    pub fn show(&self, request: &PageRequest) -> PageResult {
        request.show(self.title, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pem_block_is_one_item_of_a_list() {
        let pem = "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----";
        assert_eq!(Kind::List.parse(&format!("a, b\n\n{pem}\n{pem}\n")), Some(json!(["a", "b", pem, pem])));
        assert_eq!(Kind::List.show(&json!([format!("{pem}\n")])).as_deref(), Some(pem));
    }

    #[test]
    fn a_value_that_lines_cannot_show_is_json() {
        for (kind, value) in [
            (Kind::List, json!(["two\nlines"])),
            (Kind::List, json!([""])),
            (Kind::Sql, json!(["SELECT 1", "SELECT 2"])),
            (Kind::List, json!(["ou=a,dc=b"])),
            (Kind::Pairs, json!({ "a=b": "c" })),
            (Kind::Pairs, json!({ "a": "b\nadmin=true" })),
            (Kind::Pairs, json!({ "a": true })),
        ] {
            assert_eq!(kind.show(&value), None, "{value}");
        }
    }

    #[test]
    fn a_secret_is_not_shown_even_if_a_read_returns_it() {
        assert_eq!(Kind::Secret.show(&json!("s3cr3t")).as_deref(), Some(""));
    }
}
