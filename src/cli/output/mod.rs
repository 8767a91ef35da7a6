//! Formats results as tables, JSON and YAML, with the layout of Vault.
//!
//! Commands build a [`Document`] and pass it to [`print`], or print a specific table for
//! [`Format::Table`].

mod json;
mod table;
mod value;
mod yaml;

use serde_json::{Map, Value};

pub use table::{detailed_list, key_value_rows, map_table, narrow_table, section, table, title};
pub use value::{format_go, format_go_list, looks_like_duration, short_duration};

use super::{Error, Outcome, Ui};

/// Output format of a command, the value of `-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A table.
    Table,
    /// Indented JSON.
    Json,
    /// YAML with sorted keys.
    Yaml,
    /// The unchanged body of the HTTP response. Only `read` supports it.
    Raw,
    /// Vault's format for plugins. No command supports it.
    Pretty,
}

impl Format {
    /// Parses the name of a format, ignoring case.
    pub fn parse(name: &str) -> Option<Format> {
        Some(match name.to_ascii_lowercase().as_str() {
            "table" => Format::Table,
            "json" => Format::Json,
            "yaml" | "yml" => Format::Yaml,
            "raw" => Format::Raw,
            "pretty" => Format::Pretty,
            _ => return None,
        })
    }
}

/// A JSON document whose keys keep a defined order.
///
/// The order is that of Vault's output, so that users can compare both.
#[derive(Debug, Clone)]
pub enum Document {
    /// A JSON value. The keys of its objects are sorted.
    Value(Value),
    /// An object whose keys keep this order.
    Object(Vec<(String, Document)>),
    /// A list of documents.
    List(Vec<Document>),
}

impl Document {
    /// Creates an object from names and values.
    pub fn object<N: Into<String>, D: Into<Document>>(fields: impl IntoIterator<Item = (N, D)>) -> Document {
        Document::Object(fields.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }

    /// Converts the document to a JSON value with sorted keys.
    fn into_value(self) -> Value {
        match self {
            Document::Value(value) => value,
            Document::List(items) => items.into_iter().map(Document::into_value).collect(),
            Document::Object(fields) => {
                let fields = fields.into_iter().map(|(name, value)| (name, value.into_value()));
                Value::Object(fields.collect::<Map<_, _>>())
            }
        }
    }

    /// Formats the document, without a newline at the end.
    ///
    /// # Errors
    /// A message for the user, if the format does not support documents.
    pub fn render(self, format: Format) -> Result<String, String> {
        match format {
            Format::Json => Ok(json::render(&self)),
            Format::Yaml => Ok(yaml::render(&self.into_value())),
            Format::Table => Ok(table::format_value(&self.into_value())),
            Format::Raw => Err("This command does not support the -format=raw option.".to_owned()),
            Format::Pretty => {
                Err("Could not parse output: cannot use the pretty formatter for this type".to_owned())
            }
        }
    }
}

impl<T: Into<Value>> From<T> for Document {
    fn from(value: T) -> Document {
        Document::Value(value.into())
    }
}

/// Prints a document in a format.
pub fn print(ui: &mut Ui<'_>, format: Format, document: Document) -> Outcome {
    let text = document.render(format)?;
    if !text.is_empty() {
        ui.output(&text);
    }
    Ok(())
}

/// Prints only the value of one field, for `-field`.
pub fn print_field(ui: &mut Ui<'_>, format: Format, field: &str, value: Option<&Value>) -> Outcome {
    let Some(value) = value.filter(|value| !value.is_null()) else {
        return Err(Error::new(format!("Field {field:?} not present in secret")));
    };
    match format {
        Format::Table | Format::Raw | Format::Pretty => ui.output_raw(&format_go(value)),
        Format::Json => ui.output_raw(&json::render(&Document::Value(value.clone()))),
        Format::Yaml => ui.output_raw(&format!("{}\n", yaml::render(value))),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn field(format: Format, value: &Value) -> (i32, String) {
        let mut out = Vec::new();
        let printed =
            print_field(&mut Ui::new(std::io::empty(), &mut out, std::io::sink()), format, "x", Some(value));
        (printed.map_or_else(|error| error.code(), |()| 0), String::from_utf8(out).unwrap())
    }

    #[test]
    fn field_is_printed_without_its_name() {
        assert_eq!(field(Format::Table, &json!("a\n")), (0, "a\n".to_owned()));
        assert_eq!(field(Format::Table, &json!({"b": [1, "x"]})), (0, "map[b:[1 x]]".to_owned()));
        assert_eq!(field(Format::Json, &json!("a<b")), (0, "\"a\\u003cb\"".to_owned()));
        assert_eq!(field(Format::Yaml, &json!("n")), (0, "\"n\"\n".to_owned()));
        assert_eq!(field(Format::Table, &Value::Null), (1, String::new()));
    }

    #[test]
    fn format_names_ignore_case() {
        assert_eq!(Format::parse("JSON"), Some(Format::Json));
        assert_eq!(Format::parse("bogus"), None);
    }
}
