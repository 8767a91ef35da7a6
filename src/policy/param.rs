//! The values in `allowed_parameters` and `denied_parameters`.
//!
//! Engines accept a field in several forms: a list as a JSON array or a comma-separated string, a
//! duration as `1h` or 3600, a boolean as `true` or 1. A denied value is denied in all forms.

use std::{borrow::Cow, collections::BTreeSet, iter::once};

use serde_json::Value;

use crate::logical::{fields::parse_bool, glob_matches, time::parse_duration_s};

/// A permitted or denied value of a request parameter in a policy rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ParamValue {
    /// A string, number or boolean. `*` matches any text.
    Text(String),
    /// A list that must match exactly.
    List(Vec<ParamValue>),
}

/// Fields of auth methods that have two names: the current one and the former one.
pub const FORMER_NAMES: [(&str, &str); 6] = [
    ("token_ttl", "ttl"),
    ("token_max_ttl", "max_ttl"),
    ("token_policies", "policies"),
    ("token_period", "period"),
    ("token_bound_cidrs", "bound_cidrs"),
    ("token_num_uses", "num_uses"),
];

/// Other fields of `auth/` and `sys/` that have two names.
const OTHER_NAMES: [(&str, &str); 6] = [
    ("policy", "rules"),
    ("token_ttl", "lease"),
    ("ttl", "lease"),
    ("type", "plugin_name"),
    ("token_explicit_max_ttl", "explicit_max_ttl"),
    ("secret_id_bound_cidrs", "bound_cidr_list"),
];

/// Fields of `identity/` that have two names.
const IDENTITY_NAMES: [(&str, &str); 1] = [("canonical_id", "entity_id")];

/// Returns the other names of a field at a path. Only fields of `auth/`, `sys/` and `identity/` have them.
pub fn other_names<'a>(path: &str, name: &'a str) -> impl Iterator<Item = &'a str> + use<'a> {
    let pairs = match path.split('/').next() {
        Some("auth" | "sys") => [&FORMER_NAMES[..], &OTHER_NAMES],
        Some("identity") => [&IDENTITY_NAMES[..], &[]],
        _ => [&[][..], &[]],
    };
    pairs.into_iter().flatten().filter_map(move |(one, other)| match name {
        _ if name == *one => Some(*other),
        _ if name == *other => Some(*one),
        _ => None,
    })
}

/// Whether a rule with these `allowed_parameters` values permits the value `sent`.
/// An empty set permits all values.
pub fn allows(values: &BTreeSet<ParamValue>, sent: &Value) -> bool {
    if values.is_empty() || values.iter().any(|own| own.is(sent)) {
        return true;
    }
    let allowed = |item: &str| {
        values.iter().any(|own| matches!(own, ParamValue::Text(glob) if glob_matches(glob, item)))
    };
    match sent {
        Value::String(text) if !text.contains(',') && allowed(text) => true,
        _ => {
            let mut items = items(sent).peekable();
            items.peek().is_some() && items.all(|item| item.as_deref().is_some_and(allowed))
        }
    }
}

/// Whether a rule with these `denied_parameters` values denies `sent` or one of its items.
/// An empty set denies all values.
pub fn denies(values: &BTreeSet<ParamValue>, sent: &Value) -> bool {
    // An engine reads all empty forms alike: as false, 0 or nothing.
    let is_empty = sent.is_null()
        || sent.as_object().is_some_and(serde_json::Map::is_empty)
        || items(sent).next().is_none();
    let text = if is_empty { Some("") } else { sent.as_str() };
    let whole = || text.map(|text| Cow::Borrowed(text.trim()));
    let denied = |own: &ParamValue| match own {
        ParamValue::Text(own) => items(sent).flatten().chain(whole()).any(|item| is_same(own, &item)),
        ParamValue::List(list) => own.is(sent) || (is_empty && list.is_empty()),
    };
    values.is_empty() || values.iter().any(denied)
}

impl ParamValue {
    /// Whether the value `sent` matches exactly.
    fn is(&self, sent: &Value) -> bool {
        match (self, sent) {
            (Self::Text(own), Value::String(text)) => own == text,
            (Self::Text(own), Value::Number(number)) => *own == number.to_string(),
            (Self::Text(own), Value::Bool(flag)) => *own == flag.to_string(),
            (Self::List(own), Value::Array(items)) => {
                own.len() == items.len() && own.iter().zip(items).all(|(own, sent)| own.is(sent))
            }
            _ => false,
        }
    }
}

/// Returns the items of a list in any form. A single value is a list with one item.
/// `None` stands for an item that is not a string, number or boolean.
/// They are not collected, because a string can have millions of items.
fn items(sent: &Value) -> Box<dyn Iterator<Item = Option<Cow<'_, str>>> + '_> {
    match sent {
        Value::String(text) => {
            let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
            Box::new(items.map(|item| Some(Cow::Borrowed(item))))
        }
        Value::Array(values) => Box::new(values.iter().flat_map(items)),
        Value::Number(number) => Box::new(once(Some(number.to_string().into()))),
        Value::Bool(flag) => Box::new(once(Some(flag.to_string().into()))),
        Value::Null | Value::Object(_) => Box::new(once(None)),
    }
}

/// Whether an engine could interpret both texts as the same value.
fn is_same(own: &str, sent: &str) -> bool {
    let seconds = |text: &str| parse_duration_s(&Value::from(text));
    glob_matches(&own.to_lowercase(), &sent.to_lowercase())
        || seconds(own).is_some_and(|own| seconds(sent) == Some(own))
        || parse_bool(own).is_some_and(|own| parse_bool(sent) == Some(own))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn values(all: &[&str]) -> BTreeSet<ParamValue> {
        all.iter().map(|text| ParamValue::Text((*text).to_owned())).collect()
    }

    #[test]
    fn denied_values_are_denied_in_all_forms() {
        for (denied, sent) in [
            ("admin", json!("admin")),
            ("admin", json!(["admin"])),
            ("admin", json!("admin,x")),
            ("admin", json!(["x", "y, admin"])),
            ("admin", json!("ADMIN")),
            ("Admin", json!(" admin\u{a0}")),
            ("adm*", json!(["x", "Administrator"])),
            ("a,b", json!("a,b")),
            ("1h", json!(3600)),
            ("3600", json!("60m")),
            ("5", json!("05")),
            ("true", json!("1")),
            ("true", json!([true])),
            ("false", json!(null)),
            ("0", json!(null)),
        ] {
            assert!(denies(&values(&[denied]), &sent), "{denied} {sent}");
        }
        for sent in [json!("administrator"), json!(["x", "y"]), json!(""), json!([]), json!({ "a": "admin" })]
        {
            assert!(!denies(&values(&["admin"]), &sent), "{sent}");
        }
        assert!(denies(&values(&[]), &json!({})));
        for denied in [values(&[""]), BTreeSet::from([ParamValue::List(Vec::new())])] {
            for sent in [json!(null), json!(""), json!(","), json!([]), json!({})] {
                assert!(denies(&denied, &sent), "{sent}");
            }
        }
    }

    #[test]
    fn every_item_of_a_list_must_be_allowed() {
        let allowed = values(&["dev", "test*", "a, b", "5"]);
        for (sent, expected) in [
            (json!("dev"), true),
            (json!("dev, test-1"), true),
            (json!(["dev", "test-1"]), true),
            (json!("a, b"), true),
            (json!([5]), true),
            (json!("test-1,admin"), false),
            (json!(["dev", "admin"]), false),
            (json!(["dev", { "a": 1 }]), false),
            (json!("Dev"), false),
            (json!(""), false),
            (json!([]), false),
            (json!(null), false),
        ] {
            assert_eq!(allows(&allowed, &sent), expected, "{sent}");
        }
        assert!(allows(&values(&[]), &json!({})));
        assert!(allows(&values(&["*"]), &json!("")));
    }
}
