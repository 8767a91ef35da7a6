//! The text of `path-help`, made from routes.

use std::fmt::Write;

use serde_json::Value;

use super::route::Route;
use crate::logical::Operation;

/// Describes the fields of the routes that match `path`, and lists all `routes`.
///
/// `prefix` is printed before each path.
pub fn text<A>(routes: &[Route<A>], prefix: &str, path: &str) -> String {
    let first = routes.iter().find(|route| route.matches(path, Operation::Read));
    let matching = routes.iter().filter(|route| first.is_some_and(|first| first.path == route.path));
    let mut fields: Vec<_> = matching.flat_map(|route| route.fields.schemas()).collect();
    fields.sort_by_key(|(name, _)| *name);
    fields.dedup_by_key(|(name, _)| *name);
    let parameters = fields.into_iter().map(|(name, schema)| {
        let help = wrap(schema["description"].as_str().unwrap_or_default());
        format!("\n    {name} ({})\n{help}", type_name(schema))
    });
    let mut text: String = parameters.collect();
    if !text.is_empty() {
        text = format!("## PARAMETERS\n{text}\n");
    }
    text.push_str("## PATHS\n");
    for route in routes {
        let path = route.path.replace('{', "<").replace('}', ">").replace('*', "<path>");
        let operations: Vec<&str> = route.operations.iter().map(|operation| operation.name()).collect();
        let names: Vec<&str> = route.fields.schemas().map(|(name, _)| name.as_str()).collect();
        let fields = match names.as_slice() {
            _ if route.fields.accepts_any => ": any fields".to_owned(),
            [] => String::new(),
            names => format!(": {}", names.join(", ")),
        };
        let line = wrap(&format!("{}{fields}", operations.join(", ")));
        write!(text, "\n    {prefix}{path}\n{line}").expect("writing to a string cannot fail");
    }
    text
}

fn type_name(schema: &Value) -> String {
    match &schema["enum"] {
        Value::Array(values) => values.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" | "),
        _ if schema["format"] == "duration" => "duration".to_owned(),
        _ => schema["type"].as_str().unwrap_or("any").to_owned(),
    }
}

/// Indents a paragraph, and wraps it at 80 columns.
fn wrap(paragraph: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < 80 => line.extend([" ", word]),
            _ => lines.push(format!("        {word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
