//! Tests of the macro `settings!`.

use serde_json::{Value, json};

use super::settings;
use crate::{
    framework::TokenParams,
    logical::{
        ApiError,
        fields::{self, FieldList, Pairs, Seconds, Ttl},
        json::into_object,
        record::{Record, record},
    },
    secret::SecretString,
};

settings! {
    /// A role with a field of each kind.
    pub struct Role from RoleFields {
        stored id: u8 = 7,
        /// Name of the account.
        account: String = "admin".to_owned(),
        /// Password of the account.
        /// It cannot be read back.
        hidden password: SecretString,
        /// Former name of account.
        sent user: String,
        /// Whether there is a password.
        sent has_password: bool => |role| Some(!role.password.is_empty()),
        /// Allowed hosts.
        null_until_sent hosts: Vec<String>,
        /// Lifetime.
        ttl: Ttl = Ttl(60),
        /// Leeway.
        leeway: Seconds => |role| (role.leeway.0 != 0).then_some(role.leeway),
        /// Labels.
        labels: Pairs,
        stored token: TokenParams,
    }
}
record!(Role);

fn parse(body: Value) -> Result<RoleFields, ApiError> {
    fields::parse(&into_object(body))
}

/// Returns a new role after these writes.
fn written<const N: usize>(bodies: [Value; N]) -> Role {
    let mut role = Role::default();
    for body in bodies {
        role.merge(&mut parse(body).unwrap());
    }
    role
}

#[test]
fn new_record_shows_its_defaults() {
    let expected =
        json!({ "account": "admin", "has_password": false, "hosts": null, "labels": {}, "ttl": 60 });
    assert_eq!(written([]).to_json(), into_object(expected));
}

#[test]
fn missing_or_null_field_keeps_its_value() {
    let first = json!({ "account": "app", "hosts": "a, b", "labels": "k=v", "leeway": -1, "ttl": "1h" });
    let shown = written([first, json!({ "account": null, "hosts": null })]).to_json();
    let expected = json!({
        "account": "app", "has_password": false, "hosts": ["a", "b"], "labels": { "k": "v" }, "leeway": -1,
        "ttl": 3_600,
    });
    assert_eq!(shown, into_object(expected));
}

#[test]
fn empty_value_replaces_the_stored_one() {
    let first = json!({ "hosts": "a", "labels": "k=v", "leeway": 5, "password": "p" });
    let empty = json!({ "account": "", "hosts": [], "labels": {}, "leeway": 0, "password": "", "ttl": 0 });
    let expected = json!({ "account": "", "has_password": false, "hosts": [], "labels": {}, "ttl": 0 });
    assert_eq!(written([first, empty]).to_json(), into_object(expected));
}

#[test]
fn hidden_field_is_stored_but_not_shown() {
    let role = written([json!({ "password": "hunter2" })]);
    assert_eq!(role.password.expose(), "hunter2");
    let shown = Value::from(role.to_json());
    assert!(shown["has_password"] == true && !shown.to_string().contains("hunter2"), "{shown}");
}

#[test]
fn sent_field_is_left_to_the_handler() {
    let (mut role, mut fields) =
        (Role::default(), parse(json!({ "user": "app", "has_password": 1 })).unwrap());
    role.merge(&mut fields);
    assert_eq!((fields.user.as_deref(), fields.has_password), (Some("app"), Some(true)));
    assert_eq!(role.to_json(), Role::default().to_json());
}

#[test]
fn client_cannot_write_a_stored_field() {
    assert_eq!(written([json!({ "id": 1 })]).id, 7);
}

#[test]
fn error_names_the_first_declared_field() {
    let error = parse(json!({ "labels": 5, "ttl": -1 })).err();
    assert_eq!(error, Some(ApiError::invalid("'ttl' cannot be negative")));
}

#[test]
fn record_is_stored_in_the_declared_order() {
    let role = written([json!({ "account": "a", "password": "p", "labels": "k=v", "leeway": -1 })]);
    let plain =
        (7_u8, "a", "p", Vec::<String>::new(), 60_u64, -1_i64, vec![("k", "v")], TokenParams::default());
    let expected = bincode::encode_to_vec(plain, bincode::config::standard()).unwrap();
    assert_eq!(role.to_bytes(0).unwrap()[1..], expected[..]);
}

#[test]
fn schema_has_each_sent_field_with_its_help() {
    let expected = json!({ "type": "object", "properties": {
        "account": { "type": "string", "description": "Name of the account." },
        "has_password": { "type": "boolean", "description": "Whether there is a password." },
        "hosts": { "type": "array", "items": { "type": "string" }, "description": "Allowed hosts." },
        "labels": { "type": "object", "additionalProperties": { "type": "string" }, "description": "Labels." },
        "leeway": { "type": "string", "format": "duration", "description": "Leeway." },
        "password": { "type": "string", "format": "password", "description": "Password of the account. It cannot be read back." },
        "ttl": { "type": "string", "format": "duration", "description": "Lifetime." },
        "user": { "type": "string", "description": "Former name of account." },
    } });
    assert_eq!(FieldList::of::<RoleFields>().body_schema(), expected);
}
