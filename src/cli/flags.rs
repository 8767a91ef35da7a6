//! Parses command-line flags like Go's `flag` package, as scripts written for Vault expect.
//!
//! The forms are `-x v`, `-x=v` and the same with two dashes. A boolean takes a value only after
//! `=`. Parsing stops at the first argument that is not a flag, and at `--`. `clap` cannot be used,
//! because it reads `-format` as several one-letter flags.

use std::path::PathBuf;

use serde::Serialize;

use super::GoDuration;
use crate::{config::nearest, logical::fields};

/// Declares a struct with one field for each flag. The help text lists the flags in this order.
///
/// - `dry_run: bool => "Help text."` is the flag `-dry-run`. The type is a [`FlagValue`].
///   A keyword gets an underscore: `type_` is `-type`.
/// - `days: i64 = 825 => "Help text."` has a default other than that of its type.
/// - `client: ClientFlags`, without a help text, includes the flags of another struct.
macro_rules! flags {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($field:ident: $type:ty $(= $default:expr)? $(=> $usage:expr)?,)*
        }
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $(pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $crate::cli::flags!(@default $($default)?),)* }
            }
        }

        impl $crate::cli::Flags for $name {
            fn add_to<'a>(&'a mut self, table: &mut $crate::cli::flags::Table<'a>) {
                $($crate::cli::flags!(@add table, &mut self.$field, $field $(, $usage)?);)*
            }
        }
    };
    (@default) => { Default::default() };
    (@default $default:expr) => { $default.into() };
    (@add $table:ident, $group:expr, $field:ident) => { $crate::cli::Flags::add_to($group, $table) };
    (@add $table:ident, $value:expr, $field:ident, $usage:expr) => {
        $crate::cli::flags::add($table, stringify!($field), $usage, $value)
    };
}
pub(super) use flags;

/// A struct of flags. [`flags!`] implements this.
pub trait Flags {
    /// Appends the flags to `table`.
    fn add_to<'a>(&'a mut self, table: &mut Table<'a>);
}

/// The flags that a command accepts, each with the field that receives its value.
pub type Table<'a> = Vec<(Flag, &'a mut dyn FlagValue)>;

/// A flag as the help text shows it.
#[derive(Clone)]
pub struct Flag {
    /// Name without the dash.
    pub name: String,
    /// See [`FlagValue::placeholder`].
    pub placeholder: &'static str,
    /// Description in the help text.
    pub usage: &'static str,
}

/// Appends the flag for the struct field `field` to `table`.
pub fn add<'a>(table: &mut Table<'a>, field: &str, usage: &'static str, value: &'a mut dyn FlagValue) {
    let name = field.trim_end_matches('_').replace('_', "-");
    table.push((Flag { name, placeholder: value.placeholder(), usage }, value));
}

/// Lists the flags of a struct.
pub fn describe(flags: &mut dyn Flags) -> Vec<Flag> {
    let mut table = Vec::new();
    flags.add_to(&mut table);
    table.into_iter().map(|(flag, _)| flag).collect()
}

/// The type of a flag.
pub trait FlagValue {
    /// Stores the value of one occurrence of the flag.
    ///
    /// # Errors
    /// The error text of Go.
    fn set(&mut self, text: &str) -> Result<(), String>;

    /// What follows the name in the help text. Empty for a boolean, which needs no value.
    fn placeholder(&self) -> &'static str {
        "=<string>"
    }
}

/// Implements [`FlagValue`] for single values. If a flag is repeated, the last value counts.
macro_rules! single_values {
    ($($type:ty, $placeholder:literal, $parse:expr;)*) => {$(
        impl FlagValue for $type {
            fn set(&mut self, text: &str) -> Result<(), String> {
                $parse(text).map(|value| *self = value)
            }

            fn placeholder(&self) -> &'static str {
                $placeholder
            }
        }
    )*};
}

single_values! {
    bool, "", parse_bool;
    i64, "=<int>", parse_int;
    GoDuration, "=<duration>", GoDuration::parse_flag;
    String, "=<string>", parse_text;
    PathBuf, "=<string>", parse_text;
    (String, String), "=<key=value>", parse_pair;
}

/// `None` if the flag is not on the command line.
impl<T: FlagValue + Default> FlagValue for Option<T> {
    fn set(&mut self, text: &str) -> Result<(), String> {
        self.get_or_insert_default().set(text)
    }

    fn placeholder(&self) -> &'static str {
        T::default().placeholder()
    }
}

/// A flag that can be given more than once.
impl<T: FlagValue + Default> FlagValue for Vec<T> {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let mut value = T::default();
        value.set(text).map(|()| self.push(value))
    }

    fn placeholder(&self) -> &'static str {
        T::default().placeholder()
    }
}

/// A list separated by commas, which can be given more than once.
#[derive(Default, Serialize)]
pub struct CommaList(pub Vec<String>);

impl FlagValue for CommaList {
    fn set(&mut self, text: &str) -> Result<(), String> {
        self.0.extend(text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned));
        Ok(())
    }
}

/// Parses flags up to the first argument that is not a flag. Returns the arguments from there on.
///
/// # Errors
/// The error text of Go's parser with Vault's types.
pub fn parse(table: &mut Table<'_>, args: &[String]) -> Result<Vec<String>, String> {
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        let Some((name, inline_value)) = split_flag(arg)? else {
            return Ok((arg != "--").then_some(arg).into_iter().chain(args).cloned().collect());
        };
        let Some((flag, value)) = table.iter_mut().find(|(flag, _)| flag.name == name) else {
            let names: Vec<_> = table.iter().map(|(flag, _)| flag.name.as_str()).collect();
            let hint = hint("-", name, &names);
            return Err(format!("flag provided but not defined: -{name}{hint}"));
        };
        let is_bool = flag.placeholder.is_empty();
        let text = match inline_value {
            Some(text) => text,
            None if is_bool => "true".to_owned(),
            None => args.next().cloned().ok_or_else(|| format!("flag needs an argument: -{name}"))?,
        };
        value.set(&text).map_err(|why| match is_bool {
            true => format!("invalid boolean value {text:?} for -{name}: {why}"),
            false => format!("invalid value {text:?} for flag -{name}: {why}"),
        })?;
    }
    Ok(Vec::new())
}

/// Parses flags that may also be between and after the other arguments. Returns those arguments.
///
/// # Errors
/// As [`parse`].
pub fn parse_interspersed(table: &mut Table<'_>, args: &[String]) -> Result<Vec<String>, String> {
    // No flags follow `--`.
    let (args, plain) = args.split_at(args.iter().position(|arg| arg == "--").unwrap_or(args.len()));
    let (mut positional, mut rest) = (Vec::new(), parse(table, args)?);
    while !rest.is_empty() {
        positional.push(rest.remove(0));
        rest = parse(table, &rest)?;
    }
    positional.extend(plain.iter().skip(1).cloned());
    Ok(positional)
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

fn parse_text<T: From<String>>(text: &str) -> Result<T, String> {
    Ok(text.to_owned().into())
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("missing = in KV pair: {text:?}"))?;
    Ok((key.to_owned(), value.to_owned()))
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

    flags! {
        struct Example {
            field: Option<String> => "",
            force: bool => "",
            version: Option<i64> => "",
            ttl: Option<GoDuration> => "",
            policy: Vec<String> => "",
            group: Group,
            header: Vec<(String, String)> => "",
        }
    }

    flags! {
        struct Group {
            versions: Option<CommaList> => "",
            type_: String = "service" => "",
            dry_run: Option<bool> => "",
        }
    }

    type Parsed = Result<(Example, Vec<String>), String>;
    type Parser = fn(&mut Table<'_>, &[String]) -> Result<Vec<String>, String>;

    fn parse_with(parser: Parser, args: &[&str]) -> Parsed {
        let (mut flags, mut table) = (Example::default(), Vec::new());
        flags.add_to(&mut table);
        let rest = parser(&mut table, &args.iter().map(|arg| arg.to_string()).collect::<Vec<_>>())?;
        Ok((flags, rest))
    }

    fn parse(args: &[&str]) -> Parsed {
        parse_with(super::parse, args)
    }

    fn flags_of(args: &[&str]) -> Example {
        parse(args).unwrap().0
    }

    #[test]
    fn fields_give_the_names_and_their_order() {
        let flags = describe(&mut Example::default());
        let shown: Vec<_> = flags.iter().map(|flag| format!("{}{}", flag.name, flag.placeholder)).collect();
        assert_eq!(
            shown.join(" "),
            "field=<string> force version=<int> ttl=<duration> policy=<string> versions=<string> \
             type=<string> dry-run header=<key=value>"
        );
    }

    #[test]
    fn absent_flag_differs_from_an_empty_one() {
        let absent = flags_of(&[]).group;
        assert!(absent.type_ == "service" && absent.dry_run.is_none() && absent.versions.is_none());
        let empty = flags_of(&["-type=", "-dry-run=false", "-versions="]).group;
        assert!(empty.type_.is_empty() && empty.dry_run == Some(false) && empty.versions.is_some());
    }

    #[test]
    fn all_forms_of_a_flag_are_parsed() {
        for args in [["-field", "x"].as_slice(), &["-field=x"], &["--field", "x"], &["--field=x"]] {
            assert_eq!(flags_of(args).field.as_deref(), Some("x"), "{args:?}");
        }
        assert_eq!(flags_of(&["-field="]).field.as_deref(), Some(""));
        assert_eq!(flags_of(&["-field", "-force"]).field.as_deref(), Some("-force"));
        assert_eq!(flags_of(&["-field=a=b"]).field.as_deref(), Some("a=b"));
    }

    #[test]
    fn parsing_stops_at_the_first_positional_argument() {
        let (flags, rest) = parse(&["-force", "secret/a", "-field=x"]).unwrap();
        assert!(flags.force && flags.field.is_none());
        assert_eq!(rest, ["secret/a", "-field=x"]);
        assert_eq!(parse(&["--", "-force"]).unwrap().1, ["-force"]);
        assert_eq!(parse(&["-", "-force"]).unwrap().1, ["-", "-force"]);
    }

    #[test]
    fn flags_can_follow_file_arguments() {
        let args = ["-field=x", "a.log", "-policy=a", "b.log", "-policy", "b", "-force", "c.log", "-field=y"];
        let (flags, rest) = parse_with(parse_interspersed, &args).unwrap();
        assert_eq!(rest, ["a.log", "b.log", "c.log"]);
        assert_eq!((flags.field.as_deref(), flags.force), (Some("y"), true));
        assert_eq!(flags.policy, ["a", "b"]);
        let (flags, rest) = parse_with(parse_interspersed, &["a", "-force", "--", "-b", "-c"]).unwrap();
        assert!(flags.force && rest == ["a", "-b", "-c"]);
    }

    #[test]
    fn boolean_flag_takes_no_separate_value() {
        let (flags, rest) = parse(&["-force", "false"]).unwrap();
        assert!(flags.force);
        assert_eq!(rest, ["false"]);
        assert!(!flags_of(&["-force=false"]).force);
    }

    #[test]
    fn values_are_parsed_by_type() {
        let flags = flags_of(&["-version=0x10", "-ttl=90", "-policy=a", "-policy=b,c"]);
        assert_eq!((flags.version, flags.ttl), (Some(16), Some(GoDuration::from_secs(90))));
        assert_eq!(flags.policy, ["a", "b,c"]);
        assert_eq!(
            flags_of(&["-versions=1, 2", "-versions", "3"]).group.versions.unwrap().0,
            ["1", "2", "3"]
        );
        assert_eq!(flags_of(&["-header=a=b=c"]).header, [("a".to_owned(), "b=c".to_owned())]);
        assert_eq!(flags_of(&["-version=1", "-version=2"]).version, Some(2));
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
