//! Tests of the conversions, the errors and the derived schema.

use serde_json::json;

use super::{weak::MAX_SPLIT_ITEMS, *};

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Format {
    Hex,
    Base64,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
struct Item {
    /// The input.
    input: String,
    /// Version of the key.
    version: Option<u32>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct Sample {
    /// Lifetime of
    /// the token.
    ttl: Option<Ttl>,
    count: u64,
    format: Option<Format>,
    items: Vec<Item>,
    limit: Nullable<u64>,
    data: Unparsed,
}

fn value<T: DeserializeOwned>(sent: &Value) -> T {
    parse_value("field", sent).unwrap()
}

fn object(sent: Value) -> Map<String, Value> {
    serde_json::from_value(sent).unwrap()
}

#[test]
fn types_are_converted() {
    assert_eq!(value::<i64>(&json!("7")), 7);
    assert!(value::<bool>(&json!("true")));
    assert_eq!(value::<Vec<String>>(&json!("1")), ["1"]);
    assert_eq!(value::<Vec<String>>(&json!("a, b")), ["a", "b"]);
    assert_eq!(value::<Vec<String>>(&json!([2, " 3 "])), ["2", "3"]);
    assert_eq!(value::<Vec<u64>>(&json!("1, 2")), [1, 2]);
    assert_eq!(value::<BTreeMap<String, String>>(&json!({ "a": 1 }))["a"], "1");
    for (pairs, expected) in [
        (json!({ "a": 1 }), vec![("a", "1")]),
        (json!("a=b,c=d"), vec![("a", "b,c=d")]),
        (json!(["a=b", "c="]), vec![("a", "b"), ("c", "")]),
        (json!(""), vec![]),
    ] {
        let Pairs(found) = value(&pairs);
        assert_eq!(found.iter().map(|(k, v)| (&**k, &**v)).collect::<Vec<_>>(), expected);
    }
    assert!(parse_value::<Pairs>("field", &json!("true")).is_err(), "no pair");
    assert_eq!(value::<String>(&json!(5)), "5");
    assert!(parse_value::<bool>("field", &json!(5)).is_err(), "only 0 and 1 are bools");
    assert_eq!(value::<Seconds>(&json!("1m")), Seconds(60));
    assert_eq!(value::<Option<String>>(&Value::Null), None);
    assert_eq!(value::<u64>(&Value::Null), 0);
    assert_eq!(value::<Value>(&json!({ "a": [1.5, null] })), json!({ "a": [1.5, null] }));
}

#[test]
fn structs_of_a_tuple_share_the_fields() {
    let sent = json!({ "input": 5, "ttl": "1h", "items": [{ "input": "a", "version": "2" }], "limit": null,
                       "format": "hex", "data": { "a": 1 }, "other": 1 });
    let sent = object(sent);
    let (item, sample): (Item, Sample) = parse(&sent).unwrap();
    assert_eq!(item, Item { input: "5".to_owned(), version: None });
    assert_eq!((sample.ttl, sample.count, sample.format), (Some(Ttl(3_600)), 0, Some(Format::Hex)));
    assert_eq!(sample.items, [Item { input: "a".to_owned(), version: Some(2) }]);
    assert_eq!(sample.limit, Nullable::Null);
    assert_eq!(sample.data.get(&sent), Some(&json!({ "a": 1 })));
    let empty: Sample = parse(&Map::new()).unwrap();
    assert_eq!((empty.limit, empty.data.get(&sent)), (Nullable::Absent, None));
}

#[test]
fn errors_name_the_field_but_not_the_value() {
    let converting =
        |name: &str, kind: &str| format!("error converting input for field \"{name}\": expected {kind}");
    for (sent, expected) in [
        (json!({ "count": "hunter2" }), converting("count", "integer")),
        (json!({ "count": -5 }), converting("count", "non-negative integer")),
        (json!({ "ttl": "hunter2" }), converting("ttl", "duration")),
        (json!({ "ttl": "-1h" }), "'ttl' cannot be negative".to_owned()),
        (json!({ "format": "hunter2" }), converting("format", "one of hex, base64")),
        (json!({ "items": ["hunter2"] }), converting("items", "list of maps")),
        (json!({ "items": [{ "input": "", "version": 1_u64 << 40 }] }), converting("version", "u32")),
        (json!({ "items": [{}] }), "missing input".to_owned()),
    ] {
        assert_eq!(parse::<Sample>(&object(sent)).err(), Some(ApiError::invalid(expected)));
    }
}

#[test]
fn a_string_is_split_into_a_limited_number_of_items() {
    let items = |count: usize| {
        parse_value::<Vec<String>>("paths", &vec!["a"; count].join(",").into()).map(|texts| texts.len())
    };
    assert_eq!(items(MAX_SPLIT_ITEMS), Ok(MAX_SPLIT_ITEMS));
    assert!(items(MAX_SPLIT_ITEMS + 1).unwrap_err().to_string().contains("at most 10000 items"));
}

#[test]
fn schema_and_warning_derive_from_the_struct() {
    let list = FieldList::of::<(Item, Sample)>();
    let schema = list.body_schema();
    let ttl = json!({ "description": "Lifetime of the token.", "format": "duration", "type": "string" });
    assert_eq!(schema["properties"]["ttl"], ttl);
    assert_eq!(schema["properties"]["format"], json!({ "enum": ["hex", "base64"], "type": "string" }));
    assert_eq!(schema["properties"]["items"]["items"]["properties"]["input"]["description"], "The input.");
    assert_eq!(schema["required"], json!(["input"]));
    let sent = object(json!({ "input": 1, "ttl": 1, "after": 1, "other": 1 }));
    let warning = list.unknown_warning(&sent, |name| name == "after");
    assert_eq!(warning.unwrap(), "Endpoint ignored these unrecognized parameters: [other]");
    assert!(FieldList::of::<NoFields>().unknown_warning(&sent, |_| false).is_some());
    assert_eq!(FieldList::of::<AnyFields>().unknown_warning(&sent, |_| false), None);
}
