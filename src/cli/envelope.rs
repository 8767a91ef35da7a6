//! The envelope of API responses, which Vault's client library calls a "secret".

use serde_json::{Map, Value};

use super::{Document, Format, Outcome, Ui, data::parse_object, output};
use crate::logical::Timestamp;

/// A parsed API response of Vault's format, with lease, `data`, `auth` and `wrap_info`.
///
/// The response may contain secrets.
/// The copies of the JSON library cannot be zeroized before the process ends.
#[derive(Default)]
pub struct Envelope {
    request_id: String,
    lease_id: String,
    lease_duration: i64,
    renewable: bool,
    /// The field `data`. `None` if it is not an object.
    pub data: Option<Map<String, Value>>,
    /// Warnings of the server.
    pub warnings: Option<Vec<String>>,
    auth: Option<Map<String, Value>>,
    wrap_info: Option<Map<String, Value>>,
    mount_type: String,
}

impl Envelope {
    /// Parses the body of a response. Unknown fields are ignored.
    /// The fields of a response without an envelope, such as the response of `sys/health`, become
    /// `data`.
    ///
    /// # Errors
    /// If the body is not a JSON object.
    pub fn parse(body: &[u8]) -> Result<Envelope, String> {
        let mut fields = parse_object(body)?;
        let is_envelope = ["request_id", "data", "auth", "wrap_info", "warnings", "errors"];
        if !is_envelope.into_iter().any(|name| fields.contains_key(name)) {
            return Ok(Envelope { data: Some(fields), ..Envelope::default() });
        }
        let mut object = |name: &str| match fields.remove(name) {
            Some(Value::Object(fields)) => Some(fields),
            _ => None,
        };
        let (data, auth, wrap_info) = (object("data"), object("auth"), object("wrap_info"));
        let text = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let warnings = fields.get("warnings").and_then(Value::as_array);
        let warnings = warnings.map(|list| list.iter().map(output::format_go).collect());
        Ok(Envelope {
            request_id: text("request_id"),
            lease_id: text("lease_id"),
            lease_duration: fields.get("lease_duration").and_then(Value::as_i64).unwrap_or(0),
            renewable: fields.get("renewable").and_then(Value::as_bool).unwrap_or(false),
            data,
            warnings,
            auth,
            wrap_info,
            mount_type: text("mount_type"),
        })
    }

    /// Creates a response that has only an `auth` block.
    pub fn from_auth(auth: Map<String, Value>) -> Envelope {
        Envelope { auth: Some(auth), ..Envelope::default() }
    }

    /// Whether the response is wrapped: it contains a wrapping token instead of data.
    pub fn is_wrapped(&self) -> bool {
        self.wrap_info
            .as_ref()
            .and_then(|wrap| wrap.get("ttl"))
            .and_then(Value::as_i64)
            .is_some_and(|ttl| ttl != 0)
    }

    /// What a login still needs, if it waits for an MFA code.
    pub fn mfa_requirement(&self) -> Option<&Value> {
        self.auth.as_ref()?.get("mfa_requirement").filter(|requirement| requirement.is_object())
    }

    /// Whether the response contains warnings.
    pub fn has_warnings(&self) -> bool {
        self.warnings.as_ref().is_some_and(|warnings| !warnings.is_empty())
    }

    /// Returns the `auth` block of a login or token response.
    pub fn auth(&self) -> Option<&Map<String, Value>> {
        self.auth.as_ref()
    }

    /// Returns the keys in the response to a list request.
    pub fn keys(&self) -> Option<&Vec<Value>> {
        self.data.as_ref()?.get("keys")?.as_array()
    }

    /// Returns the details of each key (`key_info`) in the response to a list request.
    pub fn key_info(&self) -> Option<&Map<String, Value>> {
        self.data.as_ref()?.get("key_info")?.as_object()
    }

    /// Returns the value that `-field=<name>` selects. `None` if the response has no such field.
    /// The special names for lease, token and wrapping come before the fields of `data`.
    pub fn field(&self, name: &str) -> Option<Value> {
        let auth = |key: &str| self.auth.as_ref().and_then(|auth| auth.get(key)).cloned();
        let wrap = |key: &str| self.wrap_info.as_ref().and_then(|wrap| wrap.get(key)).cloned();
        let special = match name {
            "token" => auth("client_token"),
            "token_accessor" => auth("accessor"),
            "token_duration" => auth("lease_duration"),
            "token_renewable" => auth("renewable"),
            "token_policies" => auth("token_policies"),
            "identity_policies" => auth("identity_policies"),
            "policies" => auth("policies"),
            "wrapping_token" => wrap("token"),
            "wrapping_accessor" => wrap("accessor"),
            "wrapping_token_ttl" => wrap("ttl"),
            "wrapping_token_creation_time" => {
                wrap("creation_time").as_ref().map(creation_time).map(Value::from)
            }
            "wrapping_token_creation_path" => wrap("creation_path"),
            "wrapped_accessor" => wrap("wrapped_accessor"),
            "lease_duration" | "refresh_interval" => Some(self.lease_duration.into()),
            "lease_id" => Some(self.lease_id.clone().into()),
            "lease_renewable" => Some(self.renewable.into()),
            _ => None,
        };
        special.or_else(|| self.data.as_ref().and_then(|data| data.get(name)).cloned())
    }

    /// Prints the warnings in the response to stderr.
    pub fn print_warnings(&self, ui: &mut Ui<'_>) {
        ui.server_warnings(self.warnings.as_deref().unwrap_or_default());
    }

    /// Prints the response and its warnings.
    pub fn print(self, ui: &mut Ui<'_>, format: Format) -> Outcome {
        self.print_warnings(ui);
        match format {
            Format::Table => {
                let rows = self.rows();
                if !rows.is_empty() {
                    ui.output(&output::table(&["Key", "Value"], &rows));
                }
                Ok(())
            }
            _ => output::print(ui, format, self.into_document()),
        }
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let mut rows: Vec<(String, String)> = Vec::new();
        if self.lease_duration > 0 {
            let duration = output::short_duration(&self.lease_duration.into());
            if self.lease_id.is_empty() {
                // Without a lease, the number says how often to read the secret again.
                rows.push(("refresh_interval".into(), duration));
            } else {
                rows.push(("lease_id".into(), self.lease_id.clone()));
                rows.push(("lease_duration".into(), duration));
                rows.push(("lease_renewable".into(), self.renewable.to_string()));
            }
        }
        match self.mfa_requirement() {
            Some(requirement) => rows.extend(mfa_rows(requirement)),
            None => rows.extend(self.auth.iter().flat_map(auth_rows)),
        }
        rows.extend(self.wrap_info.iter().flat_map(wrap_rows));
        for (name, value) in self.data.iter().flatten() {
            let duration = output::looks_like_duration(name);
            let shown = if duration { output::short_duration(value) } else { output::format_go(value) };
            rows.push((name.clone(), shown));
        }
        rows.into_iter().map(|(name, value)| vec![name, value]).collect()
    }

    /// Converts the response to a document with the key order of Vault's JSON output.
    fn into_document(self) -> Document {
        let mut fields: Vec<(&str, Document)> = vec![
            ("request_id", self.request_id.into()),
            ("lease_id", self.lease_id.into()),
            ("lease_duration", self.lease_duration.into()),
            ("renewable", self.renewable.into()),
            ("data", self.data.map_or(Value::Null, Value::Object).into()),
            ("warnings", self.warnings.map_or(Value::Null, Value::from).into()),
        ];
        if let Some(auth) = &self.auth {
            fields.push(("auth", ordered(auth, &AUTH_KEYS)));
        }
        if let Some(wrap) = &self.wrap_info {
            fields.push(("wrap_info", ordered(wrap, &WRAP_KEYS)));
        }
        if !self.mount_type.is_empty() {
            fields.push(("mount_type", self.mount_type.into()));
        }
        Document::object(fields)
    }
}

/// The default for a field that the server omitted.
type DefaultValue = fn() -> Value;

const NULL: DefaultValue = || Value::Null;
const NO_TEXT: DefaultValue = || Value::from("");
const ZERO: DefaultValue = || Value::from(0);
const NO: DefaultValue = || Value::from(false);

const AUTH_KEYS: [(&str, DefaultValue); 11] = [
    ("client_token", NO_TEXT),
    ("accessor", NO_TEXT),
    ("policies", NULL),
    ("token_policies", NULL),
    ("identity_policies", NULL),
    ("metadata", NULL),
    ("orphan", NO),
    ("entity_id", NO_TEXT),
    ("lease_duration", ZERO),
    ("renewable", NO),
    ("mfa_requirement", NULL),
];

const WRAP_KEYS: [(&str, DefaultValue); 6] = [
    ("token", NO_TEXT),
    ("accessor", NO_TEXT),
    ("ttl", ZERO),
    ("creation_time", NO_TEXT),
    ("creation_path", NO_TEXT),
    ("wrapped_accessor", NO_TEXT),
];

fn ordered(fields: &Map<String, Value>, keys: &[(&str, DefaultValue)]) -> Document {
    let field = |(name, absent): &(&str, DefaultValue)| {
        ((*name).to_owned(), Document::Value(fields.get(*name).cloned().unwrap_or_else(absent)))
    };
    Document::Object(keys.iter().map(field).collect())
}

fn auth_rows(auth: &Map<String, Value>) -> Vec<(String, String)> {
    let text = |key: &str| auth.get(key).map(output::format_go).unwrap_or_default();
    let duration = match auth.get("lease_duration").and_then(Value::as_i64) {
        // A root token does not expire.
        None | Some(0) => "∞".to_owned(),
        Some(seconds) => output::short_duration(&seconds.into()),
    };
    let renewable = auth.get("renewable").and_then(Value::as_bool).unwrap_or(false);
    let mut rows = vec![
        ("token".to_owned(), text("client_token")),
        ("token_accessor".to_owned(), text("accessor")),
        ("token_duration".to_owned(), duration),
        ("token_renewable".to_owned(), renewable.to_string()),
    ];
    for list in ["token_policies", "identity_policies", "policies"] {
        rows.push((list.to_owned(), output::format_go_list(auth.get(list))));
    }
    for (name, value) in auth.get("metadata").and_then(Value::as_object).into_iter().flatten() {
        rows.push((format!("token_meta_{name}"), output::format_go(value)));
    }
    rows
}

fn mfa_rows(requirement: &Value) -> Vec<(String, String)> {
    let mut rows = vec![("mfa_request_id".to_owned(), output::format_go(&requirement["mfa_request_id"]))];
    for (name, constraint) in requirement["mfa_constraints"].as_object().into_iter().flatten() {
        for method in constraint["any"].as_array().into_iter().flatten() {
            let prefix = format!("mfa_constraint_{name}_{}", output::format_go(&method["type"]));
            for key in ["id", "uses_passcode", "name", "self_enrollment_enabled"] {
                rows.extend(
                    method.get(key).map(|value| (format!("{prefix}_{key}"), output::format_go(value))),
                );
            }
        }
    }
    rows
}

fn wrap_rows(wrap: &Map<String, Value>) -> Vec<(String, String)> {
    let text = |key: &str| wrap.get(key).map(output::format_go).unwrap_or_default();
    let mut rows = vec![
        ("wrapping_token:", text("token")),
        ("wrapping_accessor:", text("accessor")),
        ("wrapping_token_ttl:", wrap.get("ttl").map(output::short_duration).unwrap_or_default()),
        ("wrapping_token_creation_time:", wrap.get("creation_time").map(creation_time).unwrap_or_default()),
        ("wrapping_token_creation_path:", text("creation_path")),
    ];
    if !text("wrapped_accessor").is_empty() {
        rows.push(("wrapped_accessor:", text("wrapped_accessor")));
    }
    rows.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn creation_time(value: &Value) -> String {
    let text = output::format_go(value);
    Timestamp::parse(&text).map_or(text, |time| time.go_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn printed(body: &str, format: Format) -> (String, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let secret = Envelope::parse(body.as_bytes()).unwrap();
        assert!(secret.print(&mut Ui::new(std::io::empty(), &mut out, &mut err), format).is_ok());
        (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    const READ: &str = r#"{"request_id":"r-1","lease_id":"","renewable":false,"lease_duration":2764800,
        "data":{"z":"1","a":{"n":2.50}},"wrap_info":null,"warnings":["look out"],"auth":null}"#;

    #[test]
    fn table_begins_with_the_refresh_interval() {
        let (out, err) = printed(READ, Format::Table);
        let expected = "\
Key                 Value
---                 -----
refresh_interval    768h
a                   map[n:2.50]
z                   1
";
        assert_eq!(out, expected);
        assert_eq!(err, "WARNING! The following warnings were returned from Vault:\n\n  * look out\n\n");
    }

    #[test]
    fn json_keys_have_the_order_of_vault() {
        let (out, err) = printed(READ, Format::Json);
        let expected = r#"{
  "request_id": "r-1",
  "lease_id": "",
  "lease_duration": 2764800,
  "renewable": false,
  "data": {
    "a": {
      "n": 2.50
    },
    "z": "1"
  },
  "warnings": [
    "look out"
  ]
}
"#;
        assert_eq!(out, expected);
        assert!(err.contains("look out"));
    }

    const LOGIN: &str = r#"{"request_id":"r","auth":{"client_token":"s.x","accessor":"acc","policies":["root"],
        "token_policies":["root"],"metadata":{"user":"u"},"lease_duration":0,"renewable":false}}"#;

    #[test]
    fn auth_block_has_the_layout_of_vault() {
        let (out, _) = printed(LOGIN, Format::Table);
        let expected = "\
Key                  Value
---                  -----
token                s.x
token_accessor       acc
token_duration       ∞
token_renewable      false
token_policies       [\"root\"]
identity_policies    []
policies             [\"root\"]
token_meta_user      u
";
        assert_eq!(out, expected);
        let (out, _) = printed(LOGIN, Format::Json);
        let keys: Vec<_> = out.lines().filter_map(|line| line.strip_prefix("    \"")).collect();
        let keys: Vec<_> = keys.iter().filter_map(|line| line.split('"').next()).collect();
        assert_eq!(
            keys.join(" "),
            "client_token accessor policies token_policies identity_policies metadata orphan entity_id \
             lease_duration renewable mfa_requirement"
        );
    }

    #[test]
    fn wrapping_labels_end_with_a_colon() {
        let (out, _) = printed(
            r#"{"wrap_info":{"token":"s.w","accessor":"a","ttl":60,"creation_time":"2026-11-22T10:55:56.6Z",
                "creation_path":"secret/data/a"}}"#,
            Format::Table,
        );
        assert!(out.contains("wrapping_token_ttl:              1m\n"), "{out}");
        assert!(out.contains("wrapping_token_creation_time:    2026-11-22 10:55:56.6 +0000 UTC\n"), "{out}");
        assert!(!out.contains("wrapped_accessor"));
    }

    #[test]
    fn special_field_names_come_first() {
        let secret = Envelope::parse(LOGIN.as_bytes()).unwrap();
        assert_eq!(secret.field("token"), Some("s.x".into()));
        assert_eq!(secret.field("token_duration"), Some(0.into()));
        assert_eq!(secret.field("wrapping_token"), None);
        assert_eq!(Envelope::parse(READ.as_bytes()).unwrap().field("z"), Some("1".into()));
    }
}
