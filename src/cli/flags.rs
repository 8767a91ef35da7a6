//! Parses command-line flags like Go's `flag` package, as scripts written for Vault expect.
//!
//! The forms are `-x v`, `-x=v` and the same with two dashes. A boolean takes a value only after
//! `=`. Parsing stops at the first argument that is not a flag, and at `--`. `clap` cannot be used,
//! because it reads `-format` as several one-letter flags.

use std::collections::HashMap;
use std::time::Duration;

use super::duration;
use crate::{config::nearest, logical::fields};

/// Type of the value of a command-line flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `-x`, `-x=true`, `-x=false`.
    Bool,
    /// A text.
    Text,
    /// An integer, in decimal or with Go's prefixes 0x, 0o and 0b.
    Int,
    /// A Go duration or a number of seconds.
    Duration,
    /// A text that can be given more than once.
    List,
    /// A list separated by commas, which can be given more than once.
    CommaList,
    /// `key=value`, which can be given more than once.
    Map,
}

/// A flag that a command accepts.
#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// Name without the dash.
    pub name: &'static str,
    /// Type of the value.
    pub kind: Kind,
    /// Description in the help text.
    pub usage: &'static str,
}

impl Flag {
    /// Creates a flag. `usage` is its description in the help text.
    pub const fn new(name: &'static str, kind: Kind, usage: &'static str) -> Flag {
        Flag { name, kind, usage }
    }
}

/// The flags on a command line with their values, and the arguments after them.
#[derive(Default)]
pub struct ParsedFlags {
    values: HashMap<&'static str, Vec<Value>>,
    /// Positional arguments.
    pub rest: Vec<String>,
}

enum Value {
    Bool(bool),
    Text(String),
    Int(i64),
    Duration(duration::GoDuration),
    Pair(String, String),
}

impl ParsedFlags {
    /// Parses flags up to the first argument that is not a flag.
    ///
    /// # Errors
    /// The error text of Go's parser with Vault's types.
    pub fn parse(flags: &[Flag], args: &[String]) -> Result<ParsedFlags, String> {
        let mut parsed = ParsedFlags::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let Some((name, inline_value)) = split_flag(arg)? else {
                if arg != "--" {
                    parsed.rest.push(arg.clone());
                }
                parsed.rest.extend(args.cloned());
                break;
            };
            let Some(flag) = flags.iter().find(|flag| flag.name == name) else {
                let names: Vec<_> = flags.iter().map(|flag| flag.name).collect();
                let hint = hint("-", name, &names);
                return Err(format!("flag provided but not defined: -{name}{hint}"));
            };
            let text = match (flag.kind, inline_value) {
                (_, Some(text)) => text,
                (Kind::Bool, None) => "true".to_owned(),
                (_, None) => {
                    args.next().cloned().ok_or_else(|| format!("flag needs an argument: -{name}"))?
                }
            };
            let values = parsed.values.entry(flag.name).or_default();
            match parse_value(flag.kind, &text) {
                Ok(new) => match flag.kind {
                    Kind::List | Kind::CommaList | Kind::Map => values.extend(new),
                    _ => *values = new,
                },
                Err(why) if flag.kind == Kind::Bool => {
                    return Err(format!("invalid boolean value {text:?} for -{name}: {why}"));
                }
                Err(why) => return Err(format!("invalid value {text:?} for flag -{name}: {why}")),
            }
        }
        Ok(parsed)
    }

    /// Parses flags that may also be between and after the other arguments.
    ///
    /// # Errors
    /// As [`ParsedFlags::parse`].
    pub fn parse_interspersed(flags: &[Flag], args: &[String]) -> Result<ParsedFlags, String> {
        // No flags follow `--`.
        let (args, plain) = args.split_at(args.iter().position(|arg| arg == "--").unwrap_or(args.len()));
        let mut all = ParsedFlags::parse(flags, args)?;
        let mut rest = std::mem::take(&mut all.rest);
        while !rest.is_empty() {
            all.rest.push(rest.remove(0));
            let more = ParsedFlags::parse(flags, &rest)?;
            for (name, values) in more.values {
                let several = flags.iter().any(|flag| {
                    flag.name == name && matches!(flag.kind, Kind::List | Kind::CommaList | Kind::Map)
                });
                let known = all.values.entry(name).or_default();
                if !several {
                    known.clear();
                }
                known.extend(values);
            }
            rest = more.rest;
        }
        all.rest.extend(plain.iter().skip(1).cloned());
        Ok(all)
    }

    /// Whether the flag is on the command line.
    pub fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// Returns the value of a boolean flag, or `false` if it is not on the command line.
    pub fn bool(&self, name: &str) -> bool {
        matches!(self.last(name), Some(Value::Bool(true)))
    }

    /// Returns the value of a text flag. `None` if it is not on the command line.
    pub fn text(&self, name: &str) -> Option<&str> {
        match self.last(name) {
            Some(Value::Text(text)) => Some(text),
            _ => None,
        }
    }

    /// Returns the value of an integer flag. `None` if it is not on the command line.
    pub fn int(&self, name: &str) -> Option<i64> {
        match self.last(name) {
            Some(Value::Int(number)) => Some(*number),
            _ => None,
        }
    }

    /// Returns the value of a duration flag, which may be negative. `None` if it is not given.
    pub fn go_duration(&self, name: &str) -> Option<duration::GoDuration> {
        match self.last(name) {
            Some(Value::Duration(duration)) => Some(*duration),
            _ => None,
        }
    }

    /// Returns the value of a duration flag. `None` if it is not given or negative.
    pub fn duration(&self, name: &str) -> Option<Duration> {
        self.go_duration(name).and_then(|duration| u64::try_from(duration.0).ok()).map(Duration::from_nanos)
    }

    /// Returns all values of a flag that can be given more than once, in their order.
    pub fn list(&self, name: &str) -> Vec<&str> {
        let texts = self.values.get(name).into_iter().flatten();
        texts
            .filter_map(|value| if let Value::Text(text) = value { Some(text.as_str()) } else { None })
            .collect()
    }

    /// Returns all pairs of a `key=value` flag, in their order.
    pub fn pairs(&self, name: &str) -> Vec<(&str, &str)> {
        fn pair(value: &Value) -> Option<(&str, &str)> {
            if let Value::Pair(key, value) = value { Some((key, value)) } else { None }
        }
        self.values.get(name).into_iter().flatten().filter_map(pair).collect()
    }

    fn last(&self, name: &str) -> Option<&Value> {
        self.values.get(name).and_then(|values| values.last())
    }
}

/// Returns `; did you mean ...?` for an error message, if `word` resembles one of `names`.
/// `prefix` is put before the suggested name.
pub fn hint(prefix: &str, word: &str, names: &[&str]) -> String {
    let near = nearest(word, names.iter().copied());
    near.map(|name| format!("; did you mean \"{prefix}{name}\"?")).unwrap_or_default()
}

/// Splits a flag into its name and the value after `=`.
/// Returns `None` if the argument is not a flag.
fn split_flag(arg: &str) -> Result<Option<(&str, Option<String>)>, String> {
    let Some(body) = arg.strip_prefix('-').filter(|body| !body.is_empty()) else { return Ok(None) };
    let body = match body.strip_prefix('-') {
        Some("") => return Ok(None),
        Some(body) => body,
        None => body,
    };
    if body.starts_with(['-', '=']) {
        return Err(format!("bad flag syntax: {arg}"));
    }
    Ok(Some(match body.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (body, None),
    }))
}

fn parse_value(kind: Kind, text: &str) -> Result<Vec<Value>, String> {
    let one = |value| Ok(vec![value]);
    match kind {
        Kind::Bool => one(Value::Bool(parse_bool(text)?)),
        Kind::Text | Kind::List => one(Value::Text(text.to_owned())),
        Kind::CommaList => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            Ok(parts.map(|part| Value::Text(part.to_owned())).collect())
        }
        Kind::Int => one(Value::Int(parse_int(text)?)),
        Kind::Duration => one(Value::Duration(duration::GoDuration::parse_flag(text)?)),
        Kind::Map => match text.split_once('=') {
            Some((key, value)) => one(Value::Pair(key.to_owned(), value.to_owned())),
            None => Err(format!("missing = in KV pair: {text:?}")),
        },
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`: `1`, `t`, `true`, `0`, `f`, `false` and so on.
///
/// # Errors
/// The error text of Go.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    let parsed = fields::parse_bool(text).filter(|_| !text.is_empty());
    parsed.ok_or_else(|| format!("strconv.ParseBool: parsing {text:?}: invalid syntax"))
}

fn parse_int(text: &str) -> Result<i64, String> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let (radix, digits) = match digits.get(..2).map(str::to_ascii_lowercase).as_deref() {
        Some("0x") => (16, &digits[2..]),
        Some("0o") => (8, &digits[2..]),
        Some("0b") => (2, &digits[2..]),
        _ => (10, digits),
    };
    let refused = |why| format!("strconv.ParseInt: parsing {text:?}: {why}");
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err(refused("invalid syntax"));
    }
    i64::from_str_radix(&format!("{sign}{digits}"), radix).map_err(|_| refused("value out of range"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        Flag::new("field", Kind::Text, ""),
        Flag::new("force", Kind::Bool, ""),
        Flag::new("version", Kind::Int, ""),
        Flag::new("ttl", Kind::Duration, ""),
        Flag::new("policy", Kind::List, ""),
        Flag::new("versions", Kind::CommaList, ""),
        Flag::new("header", Kind::Map, ""),
    ];

    fn parse(args: &[&str]) -> Result<ParsedFlags, String> {
        ParsedFlags::parse(FLAGS, &args.iter().map(|arg| arg.to_string()).collect::<Vec<_>>())
    }

    #[test]
    fn all_forms_of_a_flag_are_parsed() {
        for args in [["-field", "x"].as_slice(), &["-field=x"], &["--field", "x"], &["--field=x"]] {
            assert_eq!(parse(args).unwrap().text("field"), Some("x"), "{args:?}");
        }
        assert_eq!(parse(&["-field="]).unwrap().text("field"), Some(""));
        assert_eq!(parse(&["-field", "-force"]).unwrap().text("field"), Some("-force"));
        assert_eq!(parse(&["-field=a=b"]).unwrap().text("field"), Some("a=b"));
    }

    #[test]
    fn parsing_stops_at_the_first_positional_argument() {
        let parsed = parse(&["-force", "secret/a", "-field=x"]).unwrap();
        assert!(parsed.bool("force") && !parsed.has("field"));
        assert_eq!(parsed.rest, ["secret/a", "-field=x"]);
        assert_eq!(parse(&["--", "-force"]).unwrap().rest, ["-force"]);
        assert_eq!(parse(&["-", "-force"]).unwrap().rest, ["-", "-force"]);
    }

    #[test]
    fn flags_can_follow_file_arguments() {
        let args = ["-field=x", "a.log", "-policy=a", "b.log", "-policy", "b", "-force", "c.log", "-field=y"];
        let parsed = ParsedFlags::parse_interspersed(FLAGS, &args.map(str::to_owned)).unwrap();
        assert_eq!(parsed.rest, ["a.log", "b.log", "c.log"]);
        assert_eq!((parsed.text("field"), parsed.bool("force")), (Some("y"), true));
        assert_eq!(parsed.list("policy"), ["a", "b"]);
        let parsed =
            ParsedFlags::parse_interspersed(FLAGS, &["a", "-force", "--", "-b", "-c"].map(str::to_owned))
                .unwrap();
        assert!(parsed.bool("force") && parsed.rest == ["a", "-b", "-c"]);
    }

    #[test]
    fn boolean_flag_takes_no_separate_value() {
        let parsed = parse(&["-force", "false"]).unwrap();
        assert!(parsed.bool("force"));
        assert_eq!(parsed.rest, ["false"]);
        assert!(!parse(&["-force=false"]).unwrap().bool("force"));
    }

    #[test]
    fn values_are_parsed_by_type() {
        let parsed = parse(&["-version=0x10", "-ttl=90", "-policy=a", "-policy=b,c"]).unwrap();
        assert_eq!(
            (parsed.int("version"), parsed.duration("ttl")),
            (Some(16), Some(Duration::from_secs(90)))
        );
        assert_eq!(parsed.list("policy"), ["a", "b,c"]);
        assert_eq!(parse(&["-versions=1, 2", "-versions", "3"]).unwrap().list("versions"), ["1", "2", "3"]);
        assert_eq!(parse(&["-header=a=b=c"]).unwrap().pairs("header"), [("a", "b=c")]);
        assert_eq!(parse(&["-version=1", "-version=2"]).unwrap().int("version"), Some(2));
    }

    #[test]
    fn errors_have_the_texts_of_go() {
        let error = |args| parse(args).err().unwrap();
        assert_eq!(error(&["-badflag"]), "flag provided but not defined: -badflag");
        assert_eq!(error(&["--badflag=1"]), "flag provided but not defined: -badflag");
        assert_eq!(error(&["-field"]), "flag needs an argument: -field");
        assert_eq!(error(&["---field"]), "bad flag syntax: ---field");
        assert_eq!(error(&["-=x"]), "bad flag syntax: -=x");
        assert_eq!(
            error(&["-version=abc"]),
            "invalid value \"abc\" for flag -version: strconv.ParseInt: parsing \"abc\": invalid syntax"
        );
        assert_eq!(
            error(&["-version=99999999999999999999"]),
            "invalid value \"99999999999999999999\" for flag -version: \
             strconv.ParseInt: parsing \"99999999999999999999\": value out of range"
        );
        assert!(error(&["-force=maybe"]).starts_with("invalid boolean value \"maybe\" for -force: "));
        assert_eq!(
            error(&["-ttl=abc"]),
            "invalid value \"abc\" for flag -ttl: time: invalid duration \"abc\""
        );
    }
}
