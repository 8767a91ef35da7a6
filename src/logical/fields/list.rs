//! The names, types and help texts of an endpoint's fields, derived from their struct.

use schemars::{Schema, generate::SchemaSettings, transform::RecursiveTransform};
use serde_json::{Map, Value, json};

use super::{RequestFields, weak};

/// Maximum number of names in a warning.
const MAX_SHOWN: usize = 20;
/// Maximum length of a name in a warning.
const MAX_SHOWN_BYTES: usize = 128;

/// The names, types and help texts of an endpoint's fields.
#[derive(Default)]
pub struct FieldList {
    /// The JSON schema of each field, by its name.
    schemas: Map<String, Value>,
    required: Vec<Value>,
    /// The names in the order of their declaration. The last ones can be missing.
    declared: Vec<&'static str>,
    /// Whether the endpoint accepts all names.
    pub accepts_any: bool,
}

impl FieldList {
    /// Derives the list from the struct of a request.
    pub fn of<F: RequestFields>() -> Self {
        let mut settings = SchemaSettings::draft2020_12();
        settings.inline_subschemas = true;
        let generator = settings.with_transform(RecursiveTransform(simplify)).into_generator();
        let mut list = Self { declared: weak::declared_names::<F>(), ..Self::default() };
        list.add(generator.into_root_schema_for::<F>().as_value());
        list
    }

    /// Adds the fields of a struct, or of each struct in a tuple.
    fn add(&mut self, schema: &Value) {
        let array = |key: &str| schema[key].as_array().into_iter().flatten();
        array("prefixItems").for_each(|part| self.add(part));
        self.required.extend(array("required").cloned());
        self.accepts_any |= schema["additionalProperties"] == true;
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let former = self.schemas.insert(name.clone(), field.clone());
            debug_assert!(former.is_none(), "two structs have the field {name}");
        }
    }

    /// Returns the name and the JSON schema of each field, sorted by name.
    pub fn schemas(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.schemas.iter()
    }

    /// Like [`FieldList::schemas`], in the order of their declaration.
    pub fn in_order(&self) -> Vec<(&String, &Value)> {
        let mut fields: Vec<_> = self.schemas().collect();
        let position = |name: &str| self.declared.iter().position(|declared| *declared == name);
        fields.sort_by_key(|(name, _)| position(name).unwrap_or(usize::MAX));
        fields
    }

    /// Returns the value for which `null` stands in a field. It stays `null` if the field has no empty value.
    pub(super) fn meaning_of_null(&self, name: &str) -> Value {
        let Some(schema) = self.schemas.get(name) else { return Value::Null };
        if schema["format"] == "duration" || schema["nullable"] == true || schema["enum"].is_array() {
            return Value::Null;
        }
        match schema["type"].as_str() {
            Some("string") => json!(""),
            Some("boolean") => json!(false),
            Some("integer" | "number") => json!(0),
            Some("array") => json!([]),
            Some("object") => json!({}),
            _ => Value::Null,
        }
    }

    /// Returns the JSON schema of a request body, for an OpenAPI document.
    pub fn body_schema(&self) -> Value {
        let mut schema = json!({ "type": "object" });
        if !self.schemas.is_empty() {
            schema["properties"] = self.schemas.clone().into();
        }
        if !self.required.is_empty() {
            schema["required"] = self.required.clone().into();
        }
        schema
    }

    /// Returns a warning about the fields in `data` that are neither in this list nor `is_known`.
    pub fn unknown_warning(
        &self,
        data: &Map<String, Value>,
        is_known: impl Fn(&str) -> bool,
    ) -> Option<String> {
        if self.accepts_any {
            return None;
        }
        let unknown = data.keys().filter(|name| !self.schemas.contains_key(*name) && !is_known(name));
        // Only the client that has sent the names sees them. The length is limited because the
        // warning is replicated.
        let shown: Vec<&str> = unknown
            .map(String::as_str)
            .filter(|name| name.len() <= MAX_SHOWN_BYTES)
            .take(MAX_SHOWN)
            .collect();
        (!shown.is_empty())
            .then(|| format!("Endpoint ignored these unrecognized parameters: [{}]", shown.join(" ")))
    }
}

/// Removes from a schema what only describes the Rust type, and joins the lines of its help text.
fn simplify(schema: &mut Schema) {
    let Some(schema) = schema.as_object_mut() else { return };
    schema.retain(|key, value| match key.as_str() {
        "default" => false,
        "format" => *value == "duration" || *value == "password",
        "description" => *value != "",
        _ => true,
    });
    // Every field may be `null`.
    if let Some(Value::Array(types)) = schema.get_mut("type") {
        let first = types.swap_remove(0);
        schema.insert("type".to_owned(), first);
    }
    if let Some(Value::Array(values)) = schema.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    }
}
