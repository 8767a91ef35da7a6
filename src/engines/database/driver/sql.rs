//! Splits the SQL of a role into statements, and fills in values so that they cannot change a statement.
//!
//! A value that is a whole string or quoted name is escaped. Elsewhere, the SQL may be parsed
//! twice, so a value that would need escaping is refused.

use base64::{Engine, engine::general_purpose::STANDARD};
use chrono::DateTime;
use zeroize::Zeroizing;

use super::Dialect;
use crate::secret::SecretString;

const QUOTES: [char; 3] = ['\'', '"', '`'];
/// Length from which a part of a password is removed from an error.
const REDACTED_CHARS: usize = 5;

/// The values of the placeholders.
pub struct Values<'a> {
    name: &'a str,
    /// The password or its hash.
    pub password: Option<SecretString>,
    expiration: Option<String>,
}

impl<'a> Values<'a> {
    /// Has only the name of a user.
    pub fn of(name: &'a str) -> Self {
        Self { name, password: None, expiration: None }
    }

    /// Sets `{{expiration}}`, in Vault's format.
    pub fn set_expiration(&mut self, time_ms: u64) {
        let time = i64::try_from(time_ms).ok().and_then(DateTime::from_timestamp_millis);
        self.expiration = time.map(|time| time.format("%Y-%m-%d %H:%M:%S%z").to_string());
    }

    /// Removes the password from an error, also if the database has shortened or escaped it.
    pub fn redact(&self, message: &str) -> String {
        let password =
            Zeroizing::new(Vec::from_iter(self.password.iter().flat_map(|text| text.expose().chars())));
        let (message, width) = (Vec::from_iter(message.chars()), password.len().clamp(1, REDACTED_CHARS));
        let is_part = |window: &[char]| password.windows(width).any(|part| part == window);
        match message.windows(width).position(is_part).zip(message.windows(width).rposition(is_part)) {
            Some((first, last)) => {
                [&message[..first], &message[last + width..]].map(String::from_iter).join("[password]")
            }
            None => String::from_iter(message),
        }
    }

    /// Returns the placeholder with which `text` starts, and its value.
    fn at(&self, text: &str) -> Option<(&'static str, &str)> {
        let all = [
            ("{{name}}", Some(self.name)),
            ("{{username}}", Some(self.name)),
            ("{{password}}", self.password.as_ref().map(SecretString::expose)),
            ("{{expiration}}", self.expiration.as_deref()),
        ];
        all.into_iter().find_map(|(name, value)| text.starts_with(name).then_some(name).zip(value))
    }
}

/// Returns the single statements in `texts`, with their values and without comments.
pub fn render(texts: &[String], values: &Values<'_>, dialect: Dialect) -> Result<Vec<SecretString>, String> {
    let mut statements = Vec::new();
    for text in decode(texts) {
        let mut scanner =
            Scanner { text: &text, position: 0, dialect, quote: None, dollar_quotes: Vec::new() };
        while scanner.position < text.len() {
            statements.push(scanner.next_statement(values)?);
        }
    }
    statements.retain(|statement| !statement.is_empty());
    Ok(statements)
}

/// Returns `%`, and each host in `'{{name}}'@'host'`. For a procedure, it adds the usual local hosts.
pub fn hosts(texts: &[String]) -> Vec<String> {
    let text = decode(texts).join(";");
    let hosts = text.split("name}}").skip(1).filter_map(|rest| {
        let host = rest.trim_start_matches(QUOTES).trim_start().strip_prefix('@')?.trim_start_matches(QUOTES);
        host.split(|character: char| character.is_whitespace() || "'\"`;,".contains(character)).next()
    });
    let has_call = text.split(|character| !is_word(character)).any(|word| word.eq_ignore_ascii_case("CALL"));
    let usual = if has_call { vec!["%", "localhost", "127.0.0.1", "::1"] } else { vec!["%"] };
    std::collections::BTreeSet::from_iter(hosts.chain(usual)).into_iter().map(str::to_owned).collect()
}

/// Returns whether the statements are one `CREATE` and its grants, so that they create no second role.
pub fn creates_one_role(texts: &[String]) -> bool {
    let text = decode(texts).join(";").to_uppercase();
    let mut verbs = text.split(';').filter_map(|statement| statement.split_whitespace().next());
    verbs.next() == Some("CREATE") && verbs.all(|verb| verb == "GRANT")
}

/// As in Vault, each text can be a JSON list of texts, and can be in Base64.
fn decode(texts: &[String]) -> Vec<String> {
    let decode_one = |text: &String| -> Vec<String> {
        let decoded = STANDARD.decode(text.replace(['\r', '\n'], "")).ok();
        let text = decoded.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_else(|| text.clone());
        serde_json::from_str(&text).unwrap_or_else(|_| vec![text])
    };
    texts.iter().flat_map(decode_one).collect()
}

/// An open string or quoted name.
#[derive(Clone, Copy)]
struct Quote {
    mark: char,
    /// Position of its content.
    start: usize,
    /// Whether a backslash escapes the next character.
    has_escapes: bool,
}

struct Scanner<'a> {
    text: &'a str,
    position: usize,
    dialect: Dialect,
    quote: Option<Quote>,
    /// The open delimiters such as `$$`. Their content is scanned as SQL, as in a `DO` block.
    dollar_quotes: Vec<&'a str>,
}

impl Scanner<'_> {
    fn next_statement(&mut self, values: &Values<'_>) -> Result<SecretString, String> {
        let mut statement = Zeroizing::new(String::with_capacity(self.text.len() + 512));
        while let Some(first) = self.text[self.position..].chars().next() {
            let (rest, is_outermost) = (&self.text[self.position..], self.dollar_quotes.is_empty());
            if let Some((name, value)) = values.at(rest) {
                self.insert(value, &rest[name.len()..], &mut statement).ok_or_else(|| {
                    format!("the value of {name} could change the statement; put {name} alone between quotes")
                })?;
                self.position += name.len();
            } else if let Some(name) = placeholder(rest).filter(|_| values.password.is_some()) {
                // A misspelled one would become the password, or a name that no revocation finds.
                return Err(
                    format!("unknown placeholder {name}; ") + "use {{name}}, {{password}} or {{expiration}}"
                );
            } else if let Some(length) = self.comment(rest) {
                statement.push_str(if is_outermost { " " } else { &rest[..length] });
                self.position += length;
            } else if first == ';' && self.quote.is_none() && is_outermost {
                self.position += 1;
                break;
            } else {
                let length = self.dollar_quote().unwrap_or_else(|| self.character(first));
                statement.push_str(&rest[..length]);
                self.position += length;
            }
        }
        Ok(statement.trim().to_owned().into())
    }

    /// Appends a value, if that is safe here. `after` is the text after its placeholder.
    fn insert(&self, value: &str, after: &str, statement: &mut String) -> Option<()> {
        let start = statement.len();
        let is_whole = |quote: &Quote| {
            let rest = after.strip_prefix(quote.mark);
            quote.start == self.position && rest.is_some_and(|rest| !rest.starts_with(quote.mark))
        };
        let is_dollar_quoted = |mark: &&str| statement.ends_with(mark) && after.starts_with(mark);
        // PostgreSQL would read capitals as another name.
        let is_plain = |character: char| {
            is_word(character) && (self.dialect == Dialect::Mysql || !character.is_ascii_uppercase())
        };
        let is_safe = match &self.quote {
            Some(quote) => is_whole(quote) || !(value.contains(QUOTES) || value.contains('\\')),
            None if self.dollar_quotes.last().is_some_and(is_dollar_quoted) => !value.ends_with('$'),
            None => value.chars().all(is_plain),
        };
        for character in value.chars() {
            let is_special =
                |quote: Quote| character == quote.mark || (character == '\\' && quote.has_escapes);
            statement.extend(self.quote.is_some_and(is_special).then_some(character));
            statement.push(character);
        }
        let ends_block = self.dollar_quotes.iter().any(|mark| statement[start..].contains(mark));
        (is_safe && !ends_block && !value.contains('\0')).then_some(())
    }

    /// Returns the length of the comment with which `rest` starts.
    fn comment(&self, rest: &str) -> Option<usize> {
        let length = match (self.dialect, rest.as_bytes()) {
            _ if self.quote.is_some() => return None,
            // MySQL runs the content of these.
            (Dialect::Mysql, [b'/', b'*', b'!', ..] | [b'/', b'*', b'M', b'!', ..]) => return None,
            (_, [b'/', b'*', ..]) => rest[2..].find("*/")? + 4,
            (Dialect::Postgres, [b'-', b'-', ..])
            | (Dialect::Mysql, [b'#', ..] | [b'-', b'-', 0..=b' ', ..]) => {
                rest.find('\n').unwrap_or(rest.len())
            }
            _ => return None,
        };
        self.dollar_quotes.iter().filter_map(|mark| rest.find(mark)).chain([length]).min()
    }

    /// Opens or closes a dollar quote at the position. Returns the length of its delimiter.
    fn dollar_quote(&mut self) -> Option<usize> {
        let (before, rest) = self.text.split_at(self.position);
        let after = rest.strip_prefix('$')?.trim_start_matches(is_word).strip_prefix('$')?;
        let mark = &rest[..rest.len() - after.len()];
        if let Some(depth) = self.dollar_quotes.iter().position(|open| *open == mark) {
            self.dollar_quotes.truncate(depth);
            self.quote = None;
        } else if self.dialect == Dialect::Postgres && self.quote.is_none() && !before.ends_with(is_word) {
            self.dollar_quotes.push(mark);
        } else {
            return None;
        }
        Some(mark.len())
    }

    /// Follows the quotes at the position. Returns the length of the character or its escape sequence.
    fn character(&mut self, first: char) -> usize {
        let (before, rest) = self.text.split_at(self.position);
        match (self.quote, rest.chars().nth(1)) {
            (Some(quote), Some(next)) if first == '\\' && quote.has_escapes => return 1 + next.len_utf8(),
            (Some(quote), Some(next)) if first == quote.mark && next == first => return 2,
            (Some(quote), _) if first == quote.mark => self.quote = None,
            (None, _) if QUOTES.contains(&first) => {
                let has_prefix = before.strip_suffix(['E', 'e']).is_some_and(|text| !text.ends_with(is_word));
                let has_escapes = if self.dialect == Dialect::Mysql { first != '`' } else { has_prefix };
                self.quote = Some(Quote { mark: first, start: self.position + 1, has_escapes });
            }
            _ => {}
        }
        first.len_utf8()
    }
}

/// Returns the start of `text` if it looks like a placeholder. An array such as `{{1,2}}` does not.
fn placeholder(text: &str) -> Option<&str> {
    let is_part = |character: char| character.is_ascii_alphabetic() || " ._".contains(character);
    let after = text.strip_prefix("{{")?.trim_start_matches(is_part).strip_prefix("}}")?;
    text.strip_suffix(after)
}

fn is_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

#[cfg(test)]
mod tests {
    use super::{
        Dialect::{Mysql, Postgres},
        *,
    };

    #[test]
    fn values_cannot_change_a_statement() {
        for (dialect, text, name, expected) in [
            (Postgres, r#"A "{{name}}"; B '{{name}}';"#, r#"';"\"#, Some(r#"A "';""\"|B ''';"\'"#)),
            (Postgres, "E'{{name}}' DATE'{{name}}'", r"\", Some(r"E'\\' DATE'\'")),
            (Mysql, r"'\';' '{{name}}' `{{name}}`", r"\'`", Some(r"'\';' '\\''`' `\'```")),
            (Postgres, "-- it's {{name}}\nA /* ; */'{{name}}'", "'", Some("A  ''''")),
            (Postgres, "DO $$ A '{{name}}'; $$; B", "'$", Some("DO $$ A '''$'; $$|B")),
            (Postgres, "$$it's$$; $a${{name}}$a$", "x-'", Some("$$it's$$|$a$x-'$a$")),
            (Postgres, "A {{name}} 'x_{{name}}'", "a_1", Some("A a_1 'x_a_1'")),
            (Postgres, "'{{name}}'", "{{username}}", Some("'{{username}}'")),
            (Mysql, "WyJBO0IiLCJDIl0=", "", Some("A|B|C")),
            (Postgres, "DO $$ A '{{name}}' $$", "$$", None),
            (Postgres, "EXECUTE 'A ''{{name}}'''", "'", None),
            (Postgres, r#"EXECUTE 'A "{{name}}"'"#, "\"", None),
            (Postgres, "A {{name}}", "admin--", None),
            (Postgres, "A {{name}}", "Admin", None),
        ] {
            let statements = render(&[text.to_owned()], &Values::of(name), dialect).ok();
            let joined = statements.map(|all| Vec::from_iter(all.iter().map(SecretString::expose)).join("|"));
            assert_eq!(joined.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn shortened_password_is_redacted() {
        let values = Values { password: Some("abcdef'ghijklmnop".to_owned().into()), ..Values::of("") };
        assert_eq!(values.redact("near 'abcdef''ghijk...'"), "near '[password]...'");
    }
}
