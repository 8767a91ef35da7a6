//! A block of a configuration file, checked against the table of its keys.
//!
//! [`Section::open`] warns about unknown keys and keys without effect. The getters then return the
//! values. Messages never contain a value, because any key may hold a secret.

use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

use super::error::{ConfigError, ConfigWarning, Location};
use super::hcl::{Item, Value};
use super::value;

/// Whether Keystead supports a configuration key of Vault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeySupport {
    /// It works as in Vault.
    Supported,
    /// It is accepted with a warning that it has no effect yet.
    NotYet,
    /// It is accepted with a warning that it is not needed. Contains the reason.
    NotNeeded(&'static str),
    /// It restricts access and is not enforced. So it is an error, unless it is empty or false.
    Unenforced,
}

/// The known keys of a configuration block, and whether Keystead supports each of them.
pub(super) type Keys = &'static [(&'static str, KeySupport)];

/// A key in a configuration file with its value, file and line.
pub(super) struct Entry<'t> {
    pub(super) key: &'t str,
    pub(super) location: Location,
    pub(super) value: &'t Value,
}

/// A configuration block with its label, such as `listener "tcp" { .. }`.
///
/// The label is empty if the block has none.
pub(super) struct Block<'t> {
    pub(super) label: &'t str,
    pub(super) location: Location,
    pub(super) items: &'t [Item],
}

/// A configuration block whose keys have been checked.
pub(super) struct Section<'t> {
    /// Name in messages, such as `listener "tcp"`. Empty for the top level.
    name: String,
    entries: Vec<Entry<'t>>,
}

impl<'t> Block<'t> {
    /// Checks the keys of the block; see [`Section::open`].
    pub(super) fn open(
        &self,
        name: &str,
        keys: &[Keys],
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<Section<'t>, ConfigError> {
        let entry = |item: &'t Item| Entry {
            key: &item.key,
            location: Location { file: Arc::clone(&self.location.file), line: item.line },
            value: &item.value,
        };
        Section::open(name, self.items.iter().map(entry).collect(), keys, warnings)
    }
}

/// Maximum number of warnings before an unknown key is an error.
const MAX_WARNINGS: usize = 100;

impl<'t> Section<'t> {
    /// Checks the keys of a block against tables of known keys, and warns about unknown ones.
    ///
    /// # Errors
    /// A key that is not a block is given twice, or there are too many unknown keys.
    pub(super) fn open(
        name: &str,
        entries: Vec<Entry<'t>>,
        keys: &[Keys],
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<Self, ConfigError> {
        let section = Section { name: name.to_owned(), entries };
        for (index, entry) in section.entries.iter().enumerate() {
            let known = keys.iter().copied().flatten().find(|(key, _)| *key == entry.key);
            let place = section.describe(entry.key);
            match known {
                None if warnings.len() >= MAX_WARNINGS => {
                    return Err(entry.location.error("too many unknown keys: is this a configuration file?"));
                }
                None => {
                    let text = format!("{}; it is ignored", section.unknown(entry.key, keys));
                    let warning = entry.location.warning(&printable(entry.key), &text);
                    warnings.push(ConfigWarning { is_unknown: true, ..warning });
                }
                Some((_, KeySupport::Supported)) => {}
                Some((_, KeySupport::Unenforced)) => {
                    if !matches!(entry.value, Value::Scalar(text) if value::boolean(text) == Ok(false)) {
                        let text = format!(
                            "{place} is not supported, and the server would be less protected than this file says; remove it to start without it"
                        );
                        return Err(entry.location.error(text));
                    }
                }
                Some((_, KeySupport::NotYet)) => {
                    let text = format!("{place} is accepted, but has no effect yet");
                    warnings.push(entry.location.warning(entry.key, &text));
                }
                Some((_, KeySupport::NotNeeded(reason))) => {
                    let text = format!("{place} has no effect: {reason}");
                    warnings.push(entry.location.warning(entry.key, &text));
                }
            }
            let earlier = section.entries[..index].iter().find(|other| other.key == entry.key);
            if let Some(earlier) = earlier.filter(|other| !is_block(other.value) || !is_block(entry.value)) {
                let text = format!("{place} is given twice (first on line {})", earlier.location.line);
                return Err(entry.location.error(text));
            }
        }
        Ok(section)
    }

    /// Returns the string value of a key that can be a secret. It is wiped when dropped.
    pub(super) fn secret(&self, key: &str) -> Result<Option<Zeroizing<String>>, ConfigError> {
        let found = self.scalar(key)?;
        Ok(found.map(|(_, text)| Zeroizing::new(text.to_owned())))
    }

    /// Returns the string value of a key. As in Vault, an empty string counts as missing.
    pub(super) fn string(&self, key: &str) -> Result<Option<String>, ConfigError> {
        let found = self.scalar(key)?;
        Ok(found.filter(|(_, text)| !text.is_empty()).map(|(_, text)| text.to_owned()))
    }

    /// Returns the value of a key as a boolean.
    pub(super) fn boolean(&self, key: &str) -> Result<Option<bool>, ConfigError> {
        self.parsed(key, value::boolean)
    }

    /// Returns the value of a key as a non-negative integer.
    pub(super) fn unsigned(&self, key: &str) -> Result<Option<u64>, ConfigError> {
        self.parsed(key, value::unsigned)
    }

    /// Like [`Section::unsigned`], but a value above `max` becomes `max`, with a warning.
    pub(super) fn at_most(
        &self,
        key: &str,
        max: u64,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<Option<u64>, ConfigError> {
        let number = self.unsigned(key)?;
        if number.is_some_and(|number| number > max) {
            self.warn(key, &format!("is above the maximum; {max} is used"), warnings);
        }
        Ok(number.map(|number| number.min(max)))
    }

    /// Like [`Section::unsigned`], but a negative value counts as missing, with a warning.
    pub(super) fn unsigned_or_default(
        &self,
        key: &str,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<Option<u64>, ConfigError> {
        let is_negative = |text: &str| text.parse::<i64>().is_ok_and(|number| number < 0);
        if self.scalar(key)?.is_some_and(|(_, text)| is_negative(text)) {
            self.warn(key, "is negative, which is not supported; the default is used", warnings);
            return Ok(None);
        }
        self.unsigned(key)
    }

    /// Like [`Section::parsed_text`], but an invalid value counts as missing, with a warning.
    ///
    /// Only for settings without which the server works safely.
    pub(super) fn parsed_or_ignored<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, String>,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<Option<T>, ConfigError> {
        let Some(text) = self.string(key)? else { return Ok(None) };
        Ok(parse(&text).inspect_err(|why| self.warn(key, &format!("{why}; it is ignored"), warnings)).ok())
    }

    /// Adds a warning about a key that the block has. `phrase` follows the name of the key.
    pub(super) fn warn(&self, key: &str, phrase: &str, warnings: &mut Vec<ConfigWarning>) {
        let text = format!("{} {phrase}", self.describe(key));
        warnings.extend(self.location(key).map(|at| at.warning(key, &text)));
    }

    /// Returns the value of a key as a duration.
    pub(super) fn duration(&self, key: &str) -> Result<Option<Duration>, ConfigError> {
        self.parsed(key, value::parse_duration)
    }

    /// Returns the value of a key, parsed by `parse`.
    ///
    /// The error of `parse` is a phrase such as "must be a number".
    pub(super) fn parsed<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ConfigError> {
        let Some((at, text)) = self.scalar(key)? else { return Ok(None) };
        parse(text).map(Some).map_err(|reason| at.error(format!("{} {reason}", self.describe(key))))
    }

    /// Like [`Section::parsed`], but an empty string counts as missing.
    pub(super) fn parsed_text<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ConfigError> {
        let parsed =
            self.parsed(key, |text| if text.is_empty() { Ok(None) } else { parse(text).map(Some) })?;
        Ok(parsed.flatten())
    }

    /// Returns the value of a key as a list of strings. One string is split at its commas.
    pub(super) fn strings(&self, key: &str) -> Result<Vec<String>, ConfigError> {
        let Some(entry) = self.entry(key) else { return Ok(Vec::new()) };
        strings_of(entry.value).ok_or_else(|| {
            entry
                .location
                .error(format!("{} must be a list of strings, or one string with commas", self.describe(key)))
        })
    }

    /// Returns all blocks with this key. They have no labels, such as `retry_join { .. }`.
    pub(super) fn blocks(&self, key: &str) -> Result<Vec<Block<'t>>, ConfigError> {
        self.blocks_written(key, "")
    }

    /// `label` is the label of a valid block, for the error message.
    fn blocks_written(&self, key: &str, label: &str) -> Result<Vec<Block<'t>>, ConfigError> {
        let mut blocks = Vec::new();
        for entry in self.entries.iter().filter(|entry| entry.key == key) {
            let error = || {
                entry.location.error(format!("{} must be a block: {key} {label}{{ .. }}", self.describe(key)))
            };
            let objects = objects_of(entry.value).ok_or_else(error)?;
            blocks.extend(objects.into_iter().map(|items| Block {
                label: "",
                location: entry.location.clone(),
                items,
            }));
        }
        Ok(blocks)
    }

    /// Returns the block with this key, which can be given only once, such as `telemetry { .. }`.
    pub(super) fn block(&self, key: &str) -> Result<Option<Block<'t>>, ConfigError> {
        let mut blocks = self.blocks(key)?;
        if let [_, second, ..] = blocks.as_slice() {
            return Err(second.location.error(format!("{} is given twice", self.describe(key))));
        }
        Ok(blocks.pop())
    }

    /// Returns all blocks with this key. They have labels, such as `listener "tcp" { .. }`.
    ///
    /// Accepts HCL and all forms of JSON.
    pub(super) fn labelled(&self, key: &str) -> Result<Vec<Block<'t>>, ConfigError> {
        let mut blocks = Vec::new();
        let untyped =
            |at: &Location| at.error(format!("{} needs a type: {key} \"TYPE\" {{ .. }}", self.describe(key)));
        for outer in self.blocks_written(key, "\"TYPE\" ")? {
            // Without this check, an empty block would be ignored.
            if outer.items.is_empty() {
                return Err(untyped(&outer.location));
            }
            for item in outer.items {
                let at = Location { file: Arc::clone(&outer.location.file), line: item.line };
                let objects = objects_of(&item.value).ok_or_else(|| untyped(&at))?;
                let block = |items| Block { label: item.key.as_str(), location: at.clone(), items };
                blocks.extend(objects.into_iter().map(block));
            }
        }
        Ok(blocks)
    }

    /// Returns file and line of a key, for messages. `None` if the key is missing.
    pub(super) fn location(&self, key: &str) -> Option<&Location> {
        self.entry(key).map(|entry| &entry.location)
    }

    /// Returns the name of a key for messages, such as `"path" in storage "raft"`.
    pub(super) fn describe(&self, key: &str) -> String {
        if self.name.is_empty() { format!("\"{key}\"") } else { format!("\"{key}\" in {}", self.name) }
    }

    fn scalar(&self, key: &str) -> Result<Option<(&Location, &'t str)>, ConfigError> {
        let Some(entry) = self.entry(key) else { return Ok(None) };
        match entry.value {
            Value::Scalar(text) => Ok(Some((&entry.location, text.as_str()))),
            _ => Err(entry
                .location
                .error(format!("{} must be a single value, not a list or block", self.describe(key)))),
        }
    }

    fn entry(&self, key: &str) -> Option<&Entry<'t>> {
        self.entries.iter().find(|entry| entry.key == key)
    }

    fn unknown(&self, key: &str, keys: &[Keys]) -> String {
        let names = keys.iter().copied().flatten().map(|(name, _)| *name);
        let mut hint = String::new();
        if let Some(name) = nearest(key, names) {
            hint = format!("; did you mean \"{name}\"?");
        }
        let sections = super::sections_with(key);
        if !sections.is_empty() {
            hint.push_str(&format!("; \"{key}\" belongs in {}", sections.join(" or ")));
        }
        format!("unknown key {}{hint}", self.describe(&printable(key)))
    }
}

/// Returns the strings of a list, or of one scalar with commas. `None` for other values.
pub(super) fn strings_of(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Scalar(text) => {
            Some(text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect())
        }
        Value::List(values) => values
            .iter()
            .map(|value| match value {
                Value::Scalar(text) => Some(text.trim().to_owned()),
                _ => None,
            })
            .collect(),
        Value::Object(_) => None,
    }
}

/// Returns the name that is most similar to a misspelled `key`, if there is one.
pub fn nearest<'n>(key: &str, names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    let longest_worth_comparing = 64;
    if key.len() > longest_worth_comparing {
        return None;
    }
    let budget = (key.chars().count() / 3).max(1);
    let scored = names.map(|name| (edit_distance(key, name), name));
    scored.filter(|(distance, _)| *distance <= budget).min().map(|(_, name)| name)
}

/// The edit distance between two texts (optimal string alignment), ignoring case and the difference
/// between `-` and `_`.
fn edit_distance(a: &str, b: &str) -> usize {
    let letters = |text: &str| text.to_lowercase().replace('-', "_").chars().collect::<Vec<_>>();
    let (a, b) = (letters(a), letters(b));
    let mut rows = vec![(0..=b.len()).collect::<Vec<_>>()];
    for i in 1..=a.len() {
        let mut row = vec![i];
        for j in 1..=b.len() {
            let changed = rows[i - 1][j - 1] + usize::from(a[i - 1] != b[j - 1]);
            let mut best = changed.min(rows[i - 1][j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                best = best.min(rows[i - 2][j - 2] + 1);
            }
            row.push(best);
        }
        rows.push(row);
    }
    rows[a.len()][b.len()]
}

/// Returns a text with escaped control characters, and at most 80 characters, for a message.
pub(super) fn printable(text: &str) -> String {
    let longest = 80;
    let mut out: String = text.chars().take(longest).flat_map(char::escape_debug).collect();
    if text.chars().count() > longest {
        out.push('…');
    }
    out
}

fn is_block(value: &Value) -> bool {
    objects_of(value).is_some()
}

fn objects_of(value: &Value) -> Option<Vec<&[Item]>> {
    match value {
        Value::Object(items) => Some(vec![items.as_slice()]),
        Value::List(values) => values
            .iter()
            .map(|value| match value {
                Value::Object(items) => Some(items.as_slice()),
                _ => None,
            })
            .collect(),
        Value::Scalar(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_finds_similar_names_only() {
        let names = ["tls_cert_file", "tls_key_file", "address", "path", "node_id"];
        let find = |key| nearest(key, names.into_iter());
        assert_eq!(find("tls_cert_fil"), Some("tls_cert_file"));
        assert_eq!(find("adress"), Some("address"));
        assert_eq!(find("node-id"), Some("node_id"));
        assert_eq!(find("Address"), Some("address"));
        assert_eq!(find("ndoe_id"), Some("node_id"));
        assert_eq!(find("ptah"), Some("path"));
        assert_eq!(find("banana"), None);
        assert_eq!(find(&"x".repeat(10_000)), None);
    }

    #[test]
    fn swapped_letters_count_as_one_edit() {
        assert_eq!(edit_distance("abc", "acb"), 1);
        assert_eq!(edit_distance("abc", "abc"), 0);
        assert_eq!(edit_distance("", "abc"), 3);
        assert_eq!(edit_distance("kitten", "sitting"), 3);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("a\u{1b}[31m\n"), "a\\u{1b}[31m\\n");
        assert_eq!(printable(&"x".repeat(100)).chars().count(), 81);
    }
}
