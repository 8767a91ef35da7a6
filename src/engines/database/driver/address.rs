//! The forms of `connection_url`: PostgreSQL's URLs and keywords, and the DSN of Go's driver for MySQL.
//!
//! Placeholders are filled after parsing, so a password needs no escaping and is in no error.

use std::{collections::BTreeMap, ops::Range};

use percent_encoding::percent_decode_str;

use super::{Connection, Dialect, Error};
use crate::{logical::fields::parse_bool, secret::SecretString};

const PASSWORD: &str = "{{password}}";
/// What a read shows in place of a secret.
const MASK: &str = "xxxxx";

/// A parsed `connection_url`.
#[derive(Clone, Default)]
pub struct Address {
    /// The user that logs in.
    pub user: String,
    /// Its password.
    pub password: SecretString,
    /// All other parts. The server is in `host`, `port` and `dbname`.
    pub options: BTreeMap<String, String>,
}

impl Address {
    /// Parses the URL of a connection, and fills in its user and password.
    pub fn parse(connection: &Connection) -> Result<Self, Error> {
        const POSTGRES_FORM: &str = "postgresql://{{username}}:{{password}}@HOST:5432/DATABASE";
        let (url, mut address) = (connection.url().trim(), Self::default());
        let after_scheme = url.strip_prefix("postgresql://").or_else(|| url.strip_prefix("postgres://"));
        let (parsed, form) = match (connection.dialect(), after_scheme) {
            (Dialect::Mysql, _) => (address.read_dsn(url), "{{username}}:{{password}}@tcp(HOST:3306)/"),
            (Dialect::Postgres, Some(rest)) => (address.read_url(rest), POSTGRES_FORM),
            (Dialect::Postgres, None) => (address.read_keywords(url), POSTGRES_FORM),
        };
        parsed.ok_or_else(|| Error::no_effect(format!("invalid connection_url; use the form {form}")))?;
        let is_encoded = connection.disable_escaping && after_scheme.is_some();
        let mut fill = |name: &str, placeholder: &str, value: &str| {
            let value = SecretString::new(if is_encoded { decode(value) } else { value.to_owned() });
            let text = SecretString::new(address.take(name).unwrap_or_else(|| placeholder.to_owned()));
            text.expose().replace(placeholder, value.expose())
        };
        let user = fill("user", "{{username}}", &connection.username);
        let password = fill("password", PASSWORD, connection.password.expose()).into();
        Ok(Self { user, password, ..address })
    }

    /// Removes and returns an option.
    pub fn take(&mut self, name: &str) -> Option<String> {
        self.options.remove(name)
    }

    /// Removes and returns an option that is a boolean.
    pub fn take_flag(&mut self, name: &str) -> Option<bool> {
        parse_bool(&self.take(name)?)
    }

    fn set(&mut self, name: &str, value: String) {
        if !value.is_empty() {
            self.options.insert(name.to_owned(), value);
        }
    }

    /// Reads `user:password@host:port,host:port/database?name=value`.
    fn read_url(&mut self, text: &str) -> Option<()> {
        let (text, query) = text.split_once('?').unwrap_or((text, ""));
        let (authority, database) = text.split_once('/').unwrap_or((text, ""));
        let (login, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (hosts, ports): (Vec<_>, Vec<_>) =
            servers.split(',').map(host_and_port).collect::<Option<_>>()?;
        let (host, port) = (hosts.join(","), ports.join(","));
        let parts =
            [("user", user), ("password", password), ("host", &host), ("port", &port), ("dbname", database)];
        parts.into_iter().for_each(|(name, value)| self.set(name, decode(value)));
        self.read_query(query)
    }

    /// Reads `user:password@tcp(host:port)/database?name=value`, also with `unix(path)`.
    fn read_dsn(&mut self, text: &str) -> Option<()> {
        let (text, rest) = text.rsplit_once('/')?;
        let (database, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (login, server) = text.rsplit_once('@').unwrap_or(("", text));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (host, port) = match server.split_once('(').unwrap_or((server, ")")) {
            _ if database.contains('@') => return None,
            ("" | "tcp" | "tcp4" | "tcp6", server) => host_and_port(server.strip_suffix(')')?)?,
            ("unix", path) if path.starts_with('/') => (path.strip_suffix(')')?, ""),
            _ => return None,
        };
        let parts = [("user", user), ("password", password), ("host", host), ("port", port)];
        parts.into_iter().for_each(|(name, value)| self.set(name, value.to_owned()));
        self.set("dbname", decode(database));
        self.read_query(query)
    }

    fn read_query(&mut self, query: &str) -> Option<()> {
        url::form_urlencoded::parse(query.as_bytes())
            .try_for_each(|(name, value)| is_name(&name).then(|| self.set(&name, value.into_owned())))
    }

    /// Reads `name=value name = 'value'`.
    fn read_keywords(&mut self, mut text: &str) -> Option<()> {
        while !text.is_empty() {
            let (name, rest) = text.split_once('=').filter(|(name, _)| is_name(name.trim()))?;
            let (value, rest) = keyword_value(rest.trim_start())?;
            self.set(name.trim(), value);
            text = rest;
        }
        Some(())
    }
}

/// Returns the name with which a connection logs in, also if only its URL has it.
pub fn login_name(connection: &Connection) -> String {
    Address::parse(connection).map_or_else(|_| connection.username.clone(), |address| address.user)
}

/// Returns a hash of the host and the port of a connection.
pub fn server_id(connection: &Connection) -> String {
    let mut address = Address::parse(connection).unwrap_or_default();
    let default_port = if connection.dialect() == Dialect::Postgres { "5432" } else { "3306" };
    let host = address.take("hostaddr").or_else(|| address.take("host")).unwrap_or_default();
    let port = address.take("port").unwrap_or_else(|| default_port.to_owned());
    blake3::hash(format!("{host}:{port}").as_bytes()).to_string()
}

/// Replaces the passwords and keys in a URL of any form, also an invalid one, by `xxxxx`.
pub fn without_password(url: &str) -> String {
    let (mut shown, mut end) = (String::new(), 0);
    for range in secret_ranges(url) {
        shown.extend(url.get(end..range.start).map(|text| format!("{text}{MASK}")));
        end = end.max(range.end);
    }
    shown + &url[end..]
}

/// Returns a URL that a client has `sent`, with the password of the `stored` one in place of `xxxxx`.
///
/// `None` if it is unclear which secret is meant, or if a read would then show it.
pub fn with_stored_password(sent: &str, stored: &str) -> Option<SecretString> {
    if sent == without_password(stored) {
        return Some(stored.to_owned().into());
    }
    let mut masks = secret_ranges(sent);
    masks.retain(|range| &sent[range.clone()] == MASK);
    match (&masks[..], &secret_ranges(stored)[..]) {
        ([], _) | (_, []) => Some(sent.to_owned().into()),
        ([mask], [secret]) => {
            let url =
                SecretString::new([&sent[..mask.start], &stored[secret.clone()], &sent[mask.end..]].concat());
            (without_password(url.expose()) == sent).then_some(url)
        }
        _ => None,
    }
}

/// Returns the positions of the passwords and keys in a URL, sorted. They can overlap.
fn secret_ranges(url: &str) -> Vec<Range<usize>> {
    let mut ranges = Vec::from_iter(login_password(url));
    for (position, name) in url.match_indices("password").chain(url.match_indices("sslkey")) {
        let Some(text) = url[position + name.len()..].trim_start().strip_prefix('=') else { continue };
        let text = text.trim_start();
        let length = match url[..position].trim_end_matches("ssl").ends_with(['?', '&']) {
            true => text.find('&'),
            false => keyword_value(text).map(|(_, rest)| text.len() - rest.len()),
        };
        let (start, value) = (url.len() - text.len(), &text[..length.unwrap_or(text.len())]);
        if name == "password" || value.contains("BEGIN") {
            ranges.push(start..start + value.len());
        }
    }
    ranges.retain(|range| !["", PASSWORD].contains(&url[range.clone()].trim_matches('\'')));
    ranges.sort_by_key(|range| range.start);
    ranges
}

/// Returns the position of the password in `user:password@`.
fn login_password(url: &str) -> Option<Range<usize>> {
    let login = url.split_once("://").filter(|(scheme, _)| is_name(scheme)).map_or(url, |(_, rest)| rest);
    let (_, rest) = login.split_once(':').filter(|(user, _)| !user.contains('='))?;
    let start = url.len() - rest.len();
    // The options can have an `@`, too, as in `host:5432/shop?user=app@server`.
    let (before, _) = rest.split_once('@')?;
    let is_port = before.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    if login != url && is_port && before.split_once('?').is_some_and(|(_, query)| query.contains('=')) {
        return None;
    }
    let length = if rest.starts_with(PASSWORD) { rest.find('@') } else { rest.rfind('@') };
    Some(start..start + length?)
}

/// Returns the value with which `text` starts, and the rest.
fn keyword_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let (mut value, mut characters) = (String::new(), text.char_indices().skip(usize::from(is_quoted)));
    while let Some((position, character)) = characters.next() {
        match character {
            '\\' => value.push(characters.next()?.1),
            '\'' if is_quoted => return Some((value, &text[position + 1..])),
            _ if character.is_whitespace() && !is_quoted => return Some((value, &text[position..])),
            _ => value.push(character),
        }
    }
    (!is_quoted).then_some((value, ""))
}

fn host_and_port(server: &str) -> Option<(&str, &str)> {
    let (host, port) = server.rsplit_once(':').filter(|_| !server.ends_with(']')).unwrap_or((server, ""));
    (port.is_empty() || port.parse::<u16>().is_ok()).then_some((host.trim_matches(['[', ']']), port))
}

fn is_name(text: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || "_.".contains(character))
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_is_parsed() {
        for (plugin, url, expected) in [
            (
                "postgresql",
                "postgres://{{username}}:{{password}}@[::1]:1,b/d",
                "u p@/? dbname=d host=::1,b port=1,",
            ),
            ("postgresql", "postgresql://a:b%40@/?host=/run", "a b@ host=/run"),
            ("postgresql", r"host = h user='a \'b' password={{password}}", "a 'b p@/? host=h"),
            ("mysql", "a@b:c:@/@tcp(h:1)/d?tls=true", "a@b c:@/ dbname=d host=h port=1 tls=true"),
            ("mysql", "{{username}}:{{password}}@unix(/run/s)/", "u p@/? host=/run/s"),
            ("mysql", "mysql://a:b@h/", "invalid"),
            ("postgresql", "postgres://a:b/c@h/", "invalid"),
        ] {
            let address = Address::parse(&Connection {
                plugin_name: format!("{plugin}-database-plugin"),
                url: url.to_owned().into(),
                username: "u".to_owned(),
                password: "p@/?".to_owned().into(),
                ..Connection::default()
            });
            let text = address.map_or("invalid".to_owned(), |Address { user, password, options }| {
                let options = Vec::from_iter(options.iter().map(|(name, value)| format!("{name}={value}")));
                [&user, password.expose(), &options.join(" ")].join(" ")
            });
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn no_form_shows_its_password() {
        for (form, password) in [
            ("postgres://u:*@h:1/d", "a/b@c"),
            ("postgres://h:1/d?password=*&a=b", "a b"),
            ("postgres://h:1/d?user=a@b&password=*", "c"),
            ("postgres://u:*@h/d?a=b", "1/c"),
            ("host=::1 password = * user=a@b", r"'a \' b'"),
            ("u:*@tcp(h:1)/", "a://b@"),
        ] {
            assert_eq!(without_password(&form.replace('*', password)), form.replace('*', "xxxxx"));
            assert_eq!(without_password(&form.replace('*', PASSWORD)), form.replace('*', PASSWORD));
        }
    }
}
