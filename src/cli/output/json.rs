//! Writes JSON like Go's `json.MarshalIndent`, with HTML characters escaped.

use serde::{Serialize, Serializer};

use super::Document;
use crate::logical::go_json;

/// Formats a document as JSON, indented by two spaces.
pub fn render(document: &Document) -> String {
    let json = serde_json::to_string_pretty(document).expect("all keys are strings");
    let mut out = String::with_capacity(json.len());
    go_json::push_escaped(&mut out, &json);
    out
}

impl Serialize for Document {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Document::Value(value) => value.serialize(serializer),
            Document::Object(fields) => {
                serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
            Document::List(items) => serializer.collect_seq(items),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn object_fields_keep_their_order() {
        let document = Document::object([
            ("request_id", Document::from("r")),
            ("data", Document::from(json!({"b": [], "a": {"x": [1, "<é>"]}}))),
            ("warnings", Document::from(Value::Null)),
        ]);
        let expected = r#"{
  "request_id": "r",
  "data": {
    "a": {
      "x": [
        1,
        "\u003cé\u003e"
      ]
    },
    "b": []
  },
  "warnings": null
}"#;
        assert_eq!(render(&document), expected);
    }

    #[test]
    fn numbers_are_not_rounded() {
        let value: Value = serde_json::from_str("[2.50, 12345678901234567890123, 1e400]").unwrap();
        assert_eq!(
            render(&value.into()).split_whitespace().collect::<String>(),
            "[2.50,12345678901234567890123,1e+400]"
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(render(&"a\"\\\n\u{1}&".into()), r#""a\"\\\n\u0001\u0026""#);
    }
}
