//! Parses the address of a server.

use std::{fmt, net::Ipv6Addr};

use http::uri::Authority;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The scheme of a server's URL: `http` or `https`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Plain TCP.
    Http,
    /// TLS over TCP.
    Https,
}

impl Scheme {
    /// Returns the scheme as it appears in a URL.
    pub fn as_str(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
        }
    }

    fn default_port(self) -> u16 {
        match self {
            Scheme::Http => 80,
            Scheme::Https => 443,
        }
    }
}

/// The address of a server: `http[s]://host[:port][/base]`.
///
/// The base path comes before the path of every request. It is for servers behind a reverse proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    scheme: Scheme,
    authority: Authority,
    base_path: String,
}

/// The reason why an address is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The scheme is missing or is neither http nor https.
    #[error("address {0:?} must begin with http:// or https://")]
    Scheme(String),
    /// The host is missing or invalid.
    #[error("address {0:?} has no valid host")]
    Host(String),
    /// The port is invalid.
    #[error("address {0:?} has an invalid port")]
    Port(String),
    /// The address contains a user name or password.
    #[error("the address must not contain a user name or password")]
    UserInfo,
}

impl Address {
    /// Parses the URL of a server. Query and fragment are ignored.
    ///
    /// # Errors
    /// The scheme, host or port is missing or invalid.
    pub fn parse(text: &str) -> Result<Address, AddressError> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").ok_or_else(|| AddressError::Scheme(text.to_owned()))?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            _ => return Err(AddressError::Scheme(text.to_owned())),
        };
        let rest = rest.split(['?', '#']).next().unwrap_or_default();
        let (authority, path) = match rest.find('/') {
            Some(at) => rest.split_at(at),
            None => (rest, ""),
        };
        if authority.contains('@') {
            return Err(AddressError::UserInfo);
        }
        let authority = parse_authority(authority).map_err(|error| error(text.to_owned()))?;
        Ok(Address { scheme, authority, base_path: escape_path(path.trim_end_matches('/')) })
    }

    /// Parses URLs that are separated by commas. Empty entries are ignored.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn parse_list(list: &str) -> Result<Vec<Address>, AddressError> {
        list.split(',').filter(|part| !part.trim().is_empty()).map(Address::parse).collect()
    }

    /// Returns the scheme of the URL.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the host name or IP address. An IPv6 address has no brackets.
    pub fn host(&self) -> &str {
        self.authority.host().trim_matches(['[', ']'])
    }

    /// Returns the TCP port, by default that of the scheme.
    pub fn port(&self) -> u16 {
        self.authority.port_u16().unwrap_or(self.scheme.default_port())
    }

    /// Returns the path before the path of every request.
    ///
    /// It is empty, or `/something` without a slash at the end.
    pub fn base_path(&self) -> &str {
        &self.base_path
    }

    /// Returns `host[:port]` as it was written in the URL.
    pub fn authority(&self) -> String {
        if self.authority.port().is_some() { self.host_and_port() } else { self.authority.host().to_owned() }
    }

    /// Returns `host:port`, always with the port.
    pub fn host_and_port(&self) -> String {
        format!("{}:{}", self.authority.host(), self.port())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", self.scheme.as_str(), self.authority(), self.base_path)
    }
}

/// Parses `host[:port]`. An IPv6 address before a port may lack its brackets.
///
/// # Errors
/// The variant of [`AddressError`] for the invalid part.
pub(super) fn parse_authority(text: &str) -> Result<Authority, fn(String) -> AddressError> {
    let parsed = match text.rsplit_once(':') {
        Some((ip, port)) if ip.parse::<Ipv6Addr>().is_ok() => Authority::try_from(format!("[{ip}]:{port}")),
        _ => Authority::try_from(text),
    };
    let Some(authority) = parsed.ok().filter(|parsed| !matches!(parsed.host(), "" | "[]")) else {
        return Err(AddressError::Host);
    };
    // `Authority` accepts any text after the host.
    match authority.as_str().strip_prefix(authority.host()) {
        Some("" | ":") => Ok(authority),
        Some(port) if port.starts_with(':') && authority.port().is_some() => Ok(authority),
        _ => Err(AddressError::Port),
    }
}

/// Percent-encodes a URL path like Go's `net/url`.
///
/// Keeps `/` and other characters that are valid in a path.
///
/// A `%` is encoded too, because the path is not encoded yet.
pub fn escape_path(path: &str) -> String {
    const ESCAPED: &AsciiSet = &all_except(b"-_.~$&+,/:;=@");
    utf8_percent_encode(path, ESCAPED).to_string()
}

/// Percent-encodes a name or a value of a query like Go's `url.QueryEscape`.
pub fn escape_query(text: &str) -> String {
    const ESCAPED: &AsciiSet = &all_except(b"-_.~");
    utf8_percent_encode(text, ESCAPED).to_string().replace("%20", "+")
}

/// Returns the set of all ASCII characters except letters, digits and `kept`.
const fn all_except(kept: &[u8]) -> AsciiSet {
    match kept {
        [] => NON_ALPHANUMERIC.union(AsciiSet::EMPTY),
        [first, rest @ ..] => all_except(rest).remove(*first),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parts_are_parsed() {
        let address = Address::parse("https://vault.example:8200/base/").unwrap();
        assert_eq!(address.scheme(), Scheme::Https);
        assert_eq!((address.host(), address.port(), address.base_path()), ("vault.example", 8200, "/base"));
        assert_eq!(address.to_string(), "https://vault.example:8200/base");
    }

    #[test]
    fn default_port_is_not_part_of_the_authority() {
        let address = Address::parse("http://h").unwrap();
        assert_eq!((address.authority().as_str(), address.host_and_port().as_str()), ("h", "h:80"));
    }

    #[test]
    fn ipv6_hosts_have_brackets_in_urls_only() {
        let address = Address::parse("http://[::1]:8200").unwrap();
        assert_eq!((address.host(), address.authority().as_str()), ("::1", "[::1]:8200"));
        assert_eq!(Address::parse("http://::1:8200"), Ok(address));
    }

    #[test]
    fn invalid_addresses_are_refused() {
        assert!(matches!(Address::parse("127.0.0.1:8200"), Err(AddressError::Scheme(_))));
        assert!(matches!(Address::parse("ftp://h"), Err(AddressError::Scheme(_))));
        assert!(matches!(Address::parse("http://"), Err(AddressError::Host(_))));
        assert!(matches!(Address::parse("http://a b"), Err(AddressError::Host(_))));
        assert!(matches!(Address::parse("http://h:99999"), Err(AddressError::Port(_))));
        assert!(matches!(Address::parse("http://[::1]x:80"), Err(AddressError::Port(_))));
        assert!(matches!(Address::parse("http://:80"), Err(AddressError::Host(_))));
        assert!(matches!(Address::parse("http://u:p@h"), Err(AddressError::UserInfo)));
    }

    #[test]
    fn paths_are_percent_encoded() {
        assert_eq!(escape_path("secret/data/a b%2F?ü"), "secret/data/a%20b%252F%3F%C3%BC");
        assert_eq!(escape_path("a+b;c=d:e@f"), "a+b;c=d:e@f");
    }
}
