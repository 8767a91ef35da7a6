//! Filters with variables, and the spellings of names.

use bytes::BytesMut;
use ldap3::asn1::{ASNTag, write::encode_into};

use crate::logical::go_template::Template;

const MAX_FILTER_BYTES: usize = 8_192;
/// Maximum nesting of a filter. The parser recurses, so a deep filter could overflow the stack.
const MAX_FILTER_DEPTH: usize = 12;

/// Converts a username to the form in which all its usual spellings are equal.
///
/// As a directory does (RFC 4518), it ignores case, repeated spaces and the width of letters.
pub fn fold(name: &str) -> String {
    let narrow = |c: char| match c {
        '\u{ff21}'..='\u{ff3a}' | '\u{ff41}'..='\u{ff5a}' | '\u{ff10}'..='\u{ff19}' => {
            char::from_u32(u32::from(c) - 0xfee0).unwrap_or(c)
        }
        _ => c,
    };
    name.split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .chars()
        .map(narrow)
        .collect::<String>()
        .to_lowercase()
}

/// Whether a directory leaves a [folded](fold) name as it is (RFC 4518, sections 2.2 and 2.3).
pub fn is_plain(name: &str) -> bool {
    let is_ignored = |c| {
        matches!(c, '\u{ad}' | '\u{34f}' | '\u{6dd}' | '\u{70f}' | '\u{1806}' | '\u{180b}'..='\u{180e}' | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{fff9}'..='\u{fffc}'
            | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e007f}')
    };
    icu_normalizer::ComposingNormalizerBorrowed::new_nfkc().is_normalized(name) && !name.contains(is_ignored)
}

/// Replaces the variables of a template, such as `{{.Username}}`, with their escaped values.
///
/// The result is in parentheses. Any other `{{...}}` is an error.
pub fn render(template: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let escaped = |name: &str| {
        let found = variables.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| ldap3::ldap_escape(*value).into_owned())
    };
    let filter = Template::parse(template.trim())?.substitute(escaped).map_err(|action| {
        let known: Vec<_> = variables.iter().map(|(name, _)| ["{{.", *name, "}}"].concat()).collect();
        format!("{{{{{action}}}}} is not supported; use only {}", known.join(" and "))
    })?;
    Ok(if filter.starts_with('(') { filter } else { format!("({filter})") })
}

/// Encodes the text of a filter (RFC 4515) for a search.
pub fn encode_filter(filter: &str) -> Result<Vec<u8>, String> {
    let mut depth = 0_usize;
    let is_too_deep = filter.bytes().any(|byte| {
        depth = (depth + usize::from(byte == b'(')).saturating_sub(usize::from(byte == b')'));
        depth > MAX_FILTER_DEPTH
    });
    if is_too_deep || filter.len() > MAX_FILTER_BYTES {
        return Err("the filter is too long, or nested too deeply".to_owned());
    }
    let parsed = without_double_parentheses(filter).and_then(|filter| ldap3::parse_filter(filter).ok());
    let parsed = parsed.ok_or("it is not a filter of RFC 4515")?;
    let mut bytes = BytesMut::new();
    encode_into(&mut bytes, parsed.into_structure()).map_err(|error| error.to_string())?;
    Ok(bytes.to_vec())
}

/// Turns each `((a=b))` into `(a=b)`, as Vault does. `None` for `((a=b)(c=d))`, which has no operator.
fn without_double_parentheses(filter: &str) -> Option<String> {
    // For each open parenthesis: whether it is left out.
    let (mut result, mut left_out) = (String::new(), Vec::new());
    let mut chars = filter.chars().peekable();
    while let Some(char) = chars.next() {
        let mut is_left_out = false;
        if char == '(' {
            is_left_out = chars.peek() == Some(&'(');
            left_out.push(is_left_out);
        } else if char == ')' {
            is_left_out = left_out.pop()?;
            if left_out.last() == Some(&true) && chars.peek() != Some(&')') {
                return None;
            }
        }
        result.extend((!is_left_out).then_some(char));
    }
    left_out.is_empty().then_some(result)
}

/// An attribute that a filter compares with the username, such as `(mail={{.Username}}@example.org)`.
pub struct NameAttribute {
    pub attribute: String,
    prefix: String,
    suffix: String,
}

impl NameAttribute {
    /// Placeholder for the username in the argument of [`all_in`](Self::all_in).
    pub const MARK: &str = "\u{1}";

    /// Finds all such comparisons in a filter.
    pub fn all_in(filter: &str) -> Vec<Self> {
        let parse = |item: &str| {
            let (attribute, value) = item.split_once('=')?;
            let (prefix, suffix) = value.split_once(Self::MARK)?;
            let attribute = attribute.split([':', '~']).next()?.to_owned();
            Some(Self { attribute, prefix: prefix.to_owned(), suffix: suffix.to_owned() })
        };
        filter.split(['(', ')']).filter_map(parse).collect()
    }

    /// Returns the username in a value of the attribute.
    pub fn username<'a>(&self, value: &'a str) -> Option<&'a str> {
        let (prefix, rest) = value.split_at_checked(self.prefix.len())?;
        let (name, suffix) = rest.split_at_checked(rest.len().checked_sub(self.suffix.len())?)?;
        let fits = prefix.eq_ignore_ascii_case(&self.prefix) && suffix.eq_ignore_ascii_case(&self.suffix);
        (fits && !name.is_empty()).then_some(name)
    }
}

/// Returns the first CN of a distinguished name (RFC 4514). Any other text is its own name.
///
/// With `upper_case_only`, the attribute must be spelled `CN`.
pub fn common_name(dn: &str, upper_case_only: bool) -> String {
    let is_cn = |name: &str| name == "CN" || (!upper_case_only && name.eq_ignore_ascii_case("cn"));
    let found = split_dn(dn).and_then(|parts| parts.into_iter().find(|(name, _)| is_cn(name)));
    found.map_or_else(|| dn.to_owned(), |(_, value)| value)
}

/// Returns the attributes of a distinguished name, with their unescaped values.
fn split_dn(dn: &str) -> Option<Vec<(&str, String)>> {
    let (mut rest, mut parts) = (dn, Vec::new());
    while !rest.is_empty() {
        let (name, text) = rest.split_once('=')?;
        let (mut bytes, mut value) = (text.as_bytes(), Vec::new());
        loop {
            let (byte, used) = match *bytes {
                [] | [b',' | b'+', ..] => break,
                [b'\\', high, low, ..] if high.is_ascii_hexdigit() => (hex::decode([high, low]).ok()?[0], 3),
                [b'\\', byte, ..] => (byte, 2),
                [byte, ..] => (byte, 1),
            };
            value.push(byte);
            bytes = &bytes[used..];
        }
        parts.push((name.trim(), String::from_utf8(value).ok()?));
        rest = text.get(text.len() - bytes.len() + 1..).unwrap_or_default();
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn double_parentheses_are_ignored() {
        for (double, single) in [("(((a=b)))", "(a=b)"), ("((&((a=b))(!((c=d)))))", "(&(a=b)(!(c=d)))")] {
            assert_eq!(encode_filter(double).unwrap(), encode_filter(single).unwrap());
        }
        for wrong in ["((a=b)", "(a=b))", "(())", "(|(a=b)((c=d)(e=f)))"] {
            assert!(encode_filter(wrong).is_err(), "{wrong}");
        }
    }
}
