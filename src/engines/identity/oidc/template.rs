//! The template of a role: a JSON object in which `{{NAME}}` stands for a whole JSON value.

use serde_json::{Map, Value, json};

use crate::{
    identity::{Identity, TemplateValue},
    logical::{ApiError, json::parse, time::parse_duration_s},
};

/// Claims that a template cannot set.
const RESERVED: [&str; 10] =
    ["iat", "aud", "exp", "iss", "sub", "namespace", "nonce", "auth_time", "at_hash", "c_hash"];

/// The type of a value.
enum Kind {
    Text,
    List,
    Map,
    /// A time, this many seconds from now.
    Time(i64),
}

/// Checks that a template gives an object without reserved claims.
pub fn check(template: &str) -> Result<(), ApiError> {
    // The sample values have quotes, so `{{...}}` inside a JSON string gives invalid JSON.
    let claims = render(template, |_, kind| match kind {
        Kind::Text => json!(""),
        Kind::List => json!(["a"]),
        Kind::Map => json!({ "a": "b" }),
        Kind::Time(_) => json!(1),
    })?;
    match RESERVED.iter().find(|name| claims.contains_key(**name)) {
        Some(name) => Err(ApiError::invalid(format!(
            "top level key \"{name}\" not allowed. Restricted keys: {}",
            RESERVED.join(", ")
        ))),
        None => Ok(()),
    }
}

/// Returns the claims for a client. As in Vault, a missing value is `""`, `{}`, or `null` for a list.
pub fn claims(template: &str, identity: &Identity, now_s: u64) -> Result<Map<String, Value>, ApiError> {
    let mut claims = render(template, |name, kind| match (identity.resolve(name), kind) {
        (_, Kind::Time(offset_s)) => now_s.saturating_add_signed(offset_s).into(),
        (Some(TemplateValue::Text(text)), _) => text.into(),
        (Some(TemplateValue::List(items)), _) if !items.is_empty() => items.into(),
        (Some(TemplateValue::Map(pairs)), _) => json!(pairs),
        (_, Kind::Text) => json!(""),
        (_, Kind::List) => Value::Null,
        (_, Kind::Map) => json!({}),
    })?;
    // `check` cannot see names of claims that come from the identity, so filter them here.
    claims.retain(|name, _| !RESERVED.contains(&name.as_str()));
    Ok(claims)
}

fn render(template: &str, value: impl Fn(&str, Kind) -> Value) -> Result<Map<String, Value>, ApiError> {
    if template.is_empty() {
        return Ok(Map::new());
    }
    let error = |why: &str| ApiError::invalid(format!("error parsing template: {why}"));
    let (mut text, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once("{{") {
        let (name, after) =
            after.split_once("}}").ok_or_else(|| error("unbalanced templating characters"))?;
        let kind = kind_of(name.trim())
            .ok_or_else(|| error("no value could be found for one of the template directives"))?;
        text.push_str(before);
        text.push_str(&value(name.trim(), kind).to_string());
        rest = after;
    }
    text.push_str(rest);
    match parse(text.as_bytes()) {
        Ok(Value::Object(claims)) => Ok(claims),
        _ => Err(ApiError::invalid(
            "error parsing template JSON: it must be an object, and {{...}} must not be within quotes",
        )),
    }
}

/// Returns the type of the value of a name. `None` if the name is unknown.
fn kind_of(name: &str) -> Option<Kind> {
    if let Some(offset) = name.strip_prefix("time.now") {
        let seconds = |text: &str| parse_duration_s(&text.into());
        return Some(Kind::Time(match offset.strip_prefix(".plus.") {
            Some(duration) => seconds(duration)?,
            None if offset.is_empty() => 0,
            None => seconds(offset.strip_prefix(".minus.")?)?.checked_neg()?,
        }));
    }
    let field = name.strip_prefix("identity.entity.")?;
    let field = match field.strip_prefix("aliases.") {
        Some(rest) => {
            let (_accessor, field) = rest.split_once('.')?;
            field.strip_prefix("custom_").filter(|field| field.starts_with("metadata")).unwrap_or(field)
        }
        None if matches!(field, "groups.ids" | "groups.names") => return Some(Kind::List),
        None => field,
    };
    match field {
        "metadata" => Some(Kind::Map),
        "id" | "name" => Some(Kind::Text),
        _ => field.starts_with("metadata.").then_some(Kind::Text),
    }
}
