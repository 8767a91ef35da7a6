//! The functions of templates: those of Vault, and Go's own for texts and conditions.

use std::mem::discriminant;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sha2::{Digest, Sha256};

use super::{
    Value::{self, Bool, Number, Text},
    check_length, format,
};
use crate::{logical::uuid, secret::random_base62};

const NAMES: &str = "random truncate truncate_sha256 uppercase lowercase replace sha256 base64 unix_time \
    unix_time_millis timestamp uuid and or not eq ne lt le gt ge len index slice print printf urlquery";

pub(super) fn exists(name: &str) -> bool {
    NAMES.split(' ').any(|known| known == name)
}

pub(super) fn call(name: &str, arguments: &[Value], now_ms: u64) -> Result<Value, String> {
    let is_comparable = arguments.windows(2).all(|pair| discriminant(&pair[0]) == discriminant(&pair[1]));
    Ok(match (name, arguments) {
        ("and" | "or", [.., last]) => last.clone(),
        ("not", [value]) => Bool(!value.is_true()),
        ("eq", [first, _, ..]) if is_comparable => Bool(arguments[1..].contains(first)),
        ("ne", [a, b]) if is_comparable => Bool(a != b),
        ("lt", [a, b]) if is_comparable => Bool(a < b),
        ("le", [a, b]) if is_comparable => Bool(a <= b),
        ("gt", [a, b]) if is_comparable => Bool(a > b),
        ("ge", [a, b]) if is_comparable => Bool(a >= b),
        ("len", [Text(text)]) => Number(i64::try_from(text.len()).unwrap_or(i64::MAX)),
        ("index", [Text(text), Number(at)]) => {
            Number((*text.as_bytes().get(size(*at)).ok_or(OUT_OF_RANGE)?).into())
        }
        _ => {
            let text = call_for_text(name, arguments, now_ms)?;
            check_length(text.len())?;
            Text(text)
        }
    })
}

const OUT_OF_RANGE: &str = "index out of range";

fn call_for_text(name: &str, arguments: &[Value], now_ms: u64) -> Result<String, String> {
    Ok(match (name, arguments) {
        ("random", [Number(length)]) => {
            check_length(size(*length))?;
            random_base62(size(*length))
        }
        ("truncate", [Number(max @ ..=0), _]) => return Err(format!("max length must be > 0 but was {max}")),
        ("truncate", [Number(max), Text(text)]) => split(text, size(*max)).0.to_owned(),
        ("truncate_sha256", [Number(max @ ..=8), _]) => {
            return Err(format!("max length must be > 8 but was {max}"));
        }
        ("truncate_sha256", [Number(max), Text(text)]) if text.len() <= size(*max) => text.clone(),
        ("truncate_sha256", [Number(max), Text(text)]) => {
            let (kept, rest) = split(text, size(*max) - 8);
            format!("{kept}{:.8}", hex::encode(Sha256::digest(rest)))
        }
        ("uppercase", [Text(text)]) => text.to_uppercase(),
        ("lowercase", [Text(text)]) => text.to_lowercase(),
        ("replace", [Text(old), Text(new), Text(text)]) => {
            check_length(text.matches(old.as_str()).count() * new.len())?;
            text.replace(old.as_str(), new)
        }
        ("sha256", [Text(text)]) => hex::encode(Sha256::digest(text)),
        ("base64", [Text(text)]) => STANDARD.encode(text),
        ("unix_time", []) => (now_ms / 1_000).to_string(),
        ("unix_time_millis", []) => now_ms.to_string(),
        ("timestamp", [Text(layout)]) => format::time(layout, now_ms),
        ("uuid", []) => uuid::random(),
        ("slice", [Text(text), Number(from)]) => text.get(size(*from)..).ok_or(OUT_OF_RANGE)?.to_owned(),
        ("slice", [Text(text), Number(from), Number(to)]) => {
            text.get(size(*from)..size(*to)).ok_or(OUT_OF_RANGE)?.to_owned()
        }
        ("print", values) => format::print(values),
        ("printf", [Text(layout), values @ ..]) => format::printf(layout, values)?,
        ("urlquery", values) => {
            url::form_urlencoded::byte_serialize(format::print(values).as_bytes()).collect()
        }
        _ => return Err("wrong number or types of arguments".to_owned()),
    })
}

/// Converts a length or an index. A negative one is out of every range.
fn size(number: i64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Splits a text after at most `bytes` bytes, between two characters.
fn split(text: &str, bytes: usize) -> (&str, &str) {
    (0..=bytes.min(text.len())).rev().find_map(|at| text.split_at_checked(at)).unwrap_or_default()
}
