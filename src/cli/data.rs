//! The `key=value` arguments of `write`, `kv put` and `login`.

use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::Ui;
use crate::logical::json;

/// Parses the `key=value` arguments of a command into one JSON object.
///
/// - `k=v` is a text. `k=\@x` is the text `@x`.
/// - `k=@file` is the content of a file, and `k=-` the content of stdin.
/// - `@file` and `-` are JSON objects, whose fields are added.
/// - A repeated key becomes a list.
///
/// # Errors
/// The reason, which follows `Failed to parse K=V data: `.
pub fn parse(args: &[String], ui: &mut Ui<'_>) -> Result<Map<String, Value>, String> {
    let mut data = Map::new();
    for arg in args {
        add(&mut data, arg, ui).map_err(|why| format!("invalid key/value pair {arg:?}: {why}"))?;
    }
    Ok(data)
}

/// Parses `key=value` arguments whose values must be single texts, such as those of `login`.
///
/// # Errors
/// As [`parse`], and for a repeated key or a value that is not a text.
pub fn parse_texts(args: &[String], ui: &mut Ui<'_>) -> Result<Vec<(String, Zeroizing<String>)>, String> {
    parse(args, ui)?
        .into_iter()
        .map(|(key, value)| match value {
            Value::String(text) => Ok((key, Zeroizing::new(text))),
            _ => Err(format!("{key:?} must be given once, as text")),
        })
        .collect()
}

fn add(data: &mut Map<String, Value>, arg: &str, ui: &mut Ui<'_>) -> Result<(), String> {
    if arg == "-" {
        let bytes = input(ui)?;
        return merge(data, &bytes);
    }
    if let Some(path) = arg.strip_prefix('@') {
        return merge(data, &read_file(path)?);
    }
    let (key, value) = arg.split_once('=').ok_or("format must be key=value")?;
    let text = match value {
        "-" => text_of(input(ui)?)?,
        _ if value.starts_with('@') => text_of(read_file(&value[1..])?)?,
        _ if value.starts_with("\\@") => value[1..].to_owned(),
        _ => value.to_owned(),
    };
    insert(data, key, Value::String(text));
    Ok(())
}

fn insert(data: &mut Map<String, Value>, key: &str, new: Value) {
    match data.get_mut(key) {
        None => {
            data.insert(key.to_owned(), new);
        }
        Some(Value::Array(values)) => values.push(new),
        Some(first) => {
            let values = vec![first.take(), new];
            *first = Value::Array(values);
        }
    }
}

/// Parses a JSON object. It may be nested as deeply as the server permits, unlike in `serde_json`.
///
/// # Errors
/// The reason, which does not quote the text.
pub fn parse_object(text: &[u8]) -> Result<Map<String, Value>, String> {
    match json::parse_trusted(text) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Err("expected a JSON object".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn merge(data: &mut Map<String, Value>, json: &[u8]) -> Result<(), String> {
    for (key, value) in parse_object(json)? {
        insert(data, &key, value);
    }
    Ok(())
}

fn input(ui: &mut Ui<'_>) -> Result<Zeroizing<Vec<u8>>, String> {
    let bytes = ui.read_input().map_err(|error| format!("error reading from stdin: {error}"))?;
    if bytes.is_empty() { Err("EOF".to_owned()) } else { Ok(bytes) }
}

/// Reads a file. Errors have the same text as Vault's, which is written in Go.
///
/// # Errors
/// For example `error reading file: open F: no such file or directory`.
pub fn read_file(path: &str) -> Result<Zeroizing<Vec<u8>>, String> {
    std::fs::read(path).map(Zeroizing::new).map_err(|error| {
        let text = error.to_string();
        let cause = text.split(" (os error").next().unwrap_or_default().to_lowercase();
        format!("error reading file: open {path}: {cause}")
    })
}

fn text_of(bytes: Zeroizing<Vec<u8>>) -> Result<String, String> {
    String::from_utf8(bytes.to_vec())
        .map_err(|_| "the value is not valid UTF-8; encode it, for example as base64".to_owned())
}

/// Returns the fields of a JSON object that are not null: those whose flags were given.
pub fn given(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else { return Map::new() };
    fields.retain(|_, value| !value.is_null());
    fields
}

/// Converts the pairs of a `key=value` flag to a JSON object. The last value of a key counts.
pub fn object(pairs: &[(String, String)]) -> Map<String, Value> {
    pairs.iter().map(|(key, value)| (key.clone(), value.as_str().into())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parsed(args: &[&str], stdin: &str) -> Result<Value, String> {
        let args: Vec<_> = args.iter().map(|arg| arg.to_string()).collect();
        let mut ui = Ui::new(stdin.as_bytes(), std::io::sink(), std::io::sink());
        parse(&args, &mut ui).map(Value::Object)
    }

    #[test]
    fn pairs_are_split_at_the_first_equals_sign() {
        assert_eq!(
            parsed(&["a=1", "b=x=y", "c=", "d=\\@x"], ""),
            Ok(json!({"a": "1", "b": "x=y", "c": "", "d": "@x"}))
        );
    }

    #[test]
    fn repeated_key_becomes_a_list() {
        assert_eq!(parsed(&["a=1", "a=2", "a=3"], ""), Ok(json!({"a": ["1", "2", "3"]})));
    }

    #[test]
    fn files_are_values_or_objects() {
        let directory = tempfile::tempdir().unwrap();
        let text = directory.path().join("text");
        let object = directory.path().join("object");
        std::fs::write(&text, "line\n").unwrap();
        std::fs::write(&object, r#"{"n": 2.50, "l": [1]}"#).unwrap();
        let args = [format!("a=@{}", text.display()), format!("@{}", object.display())];
        let result = parsed(&[&args[0], &args[1]], "").unwrap();
        assert_eq!(result.to_string(), r#"{"a":"line\n","l":[1],"n":2.50}"#);
    }

    #[test]
    fn stdin_is_a_value_or_an_object() {
        assert_eq!(parsed(&["a=-"], "v\n"), Ok(json!({"a": "v\n"})));
        assert_eq!(parsed(&["-", "b=2"], r#"{"a": true}"#), Ok(json!({"a": true, "b": "2"})));
    }

    #[test]
    fn error_names_the_argument() {
        assert_eq!(
            parsed(&["x"], ""),
            Err("invalid key/value pair \"x\": format must be key=value".to_owned())
        );
        assert_eq!(parsed(&["-"], ""), Err("invalid key/value pair \"-\": EOF".to_owned()));
        assert_eq!(
            parsed(&["a=@/proc/none/x"], ""),
            Err("invalid key/value pair \"a=@/proc/none/x\": error reading file: open /proc/none/x: \
                 no such file or directory"
                .to_owned())
        );
    }
}
