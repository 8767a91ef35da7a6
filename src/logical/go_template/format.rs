//! Go's `fmt.Sprint`, `fmt.Sprintf` and `Time.Format`.

use std::time::{Duration, UNIX_EPOCH};

use chrono::{DateTime, Utc};

use super::{
    Value::{self, Bool, Number, Text},
    check_length,
};

/// The parts of Go's reference time, and their `strftime` forms in UTC. The first match counts.
#[rustfmt::skip]
const TIME_PARTS: &[(&str, &str)] = &[
    ("January", "%B"), ("Jan", "%b"), ("Monday", "%A"), ("Mon", "%a"), ("MST", "UTC"), ("PM", "%p"), ("pm", "%P"),
    ("Z07:00", "Z"), ("Z0700", "Z"), ("Z07", "Z"), ("-07:00", "+00:00"), ("-0700", "+0000"), ("-07", "+00"),
    (".000000000", "%.9f"), (".000000", "%.6f"), (".000", "%.3f"),
    (".999999999", "%.f"), (".999999", "%.f"), (".999", "%.f"),
    ("2006", "%Y"), ("_2006", "_%Y"), ("002", "%j"), ("_2", "%e"), ("15", "%H"),
    ("01", "%m"), ("02", "%d"), ("03", "%I"), ("04", "%M"), ("05", "%S"), ("06", "%y"),
    ("1", "%-m"), ("2", "%-d"), ("3", "%-I"), ("4", "%-M"), ("5", "%-S"), ("%", "%%"),
];

pub(super) fn time(mut layout: &str, now_ms: u64) -> String {
    let mut format = String::new();
    while let Some(next) = layout.chars().next() {
        let literal = &layout[..next.len_utf8()];
        let found = TIME_PARTS.iter().copied().find(|(part, _)| layout.starts_with(part));
        let (part, replacement) = found.unwrap_or((literal, literal));
        format.push_str(replacement);
        layout = &layout[part.len()..];
    }
    DateTime::<Utc>::from(UNIX_EPOCH + Duration::from_millis(now_ms)).format(&format).to_string()
}

/// Joins values, with a space between two that are not texts.
pub(super) fn print(values: &[Value]) -> String {
    let runs = values.chunk_by(|a, b| !matches!((a, b), (Text(_), _) | (_, Text(_))));
    runs.map(|run| run.iter().map(Value::to_string).collect::<Vec<_>>().join(" ")).collect()
}

/// Formats values. A missing one is no error, because Vault's template for old MySQL servers lacks one.
pub(super) fn printf(mut layout: &str, values: &[Value]) -> Result<String, String> {
    let (mut result, mut values) = (String::new(), values.iter());
    while let Some((text, rest)) = layout.split_once('%') {
        result.push_str(text);
        let verb = rest.char_indices().find(|(_, c)| !matches!(c, '0'..='9' | '-' | '.'));
        let (at, verb) = verb.ok_or("the format ends without a verb")?;
        layout = &rest[at + verb.len_utf8()..];
        match verb {
            '%' => result.push('%'),
            _ => result.push_str(&match values.next() {
                Some(value) => field(&rest[..at], verb, value)?,
                None => format!("%!{verb}(MISSING)"),
            }),
        }
        check_length(result.len())?;
    }
    if values.next().is_some() { Err("too many arguments".to_owned()) } else { Ok(result + layout) }
}

fn field(options: &str, verb: char, value: &Value) -> Result<String, String> {
    let (padding, precision) = options.split_once('.').unwrap_or((options, ""));
    let cut = |text: &str| text.chars().take(precision.parse().unwrap_or(usize::MAX)).collect::<String>();
    let text = match (verb, value) {
        ('s' | 'v', Text(text)) => cut(text),
        ('q', Text(text)) => format!("{:?}", cut(text)),
        ('x', Text(text)) => hex::encode(cut(text)),
        ('X', Text(text)) => hex::encode_upper(cut(text)),
        ('x', Number(number)) => format!("{number:x}"),
        ('d' | 'v', Number(_)) | ('t' | 'v', Bool(_)) => value.to_string(),
        _ => return Err(format!("%{verb} does not fit its argument")),
    };
    let width = padding.trim_start_matches('-').parse().unwrap_or(0);
    check_length(width)?;
    Ok(match padding.chars().next() {
        Some('-') => format!("{text:<width$}"),
        Some('0') => format!("{text:0>width$}"),
        _ => format!("{text:>width$}"),
    })
}
