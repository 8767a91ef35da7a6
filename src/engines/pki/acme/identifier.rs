//! The names that a client can order: DNS names, and IP addresses (RFC 8738).

use std::{fmt, net::IpAddr};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use x509_parser::extensions::GeneralName;

use super::problem::{Kind, Problem};

/// A name in its canonical form.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
#[serde(tag = "type", content = "value", rename_all = "lowercase")]
pub(super) enum Identifier {
    /// In lower case. It can begin with `*.`.
    Dns(String),
    Ip(IpAddr),
}

/// An identifier as a client has sent it.
#[derive(Deserialize)]
pub(super) struct SentIdentifier {
    r#type: String,
    value: String,
}

impl SentIdentifier {
    pub fn parse(&self) -> Result<Identifier, Problem> {
        let Self { r#type: kind, value } = self;
        match (kind.as_str(), Identifier::from_text(value)) {
            ("dns", Identifier::Dns(name)) if is_host_name(&name) => Ok(Identifier::Dns(name)),
            ("ip", Identifier::Ip(ip)) if ip == ip.to_canonical() => Ok(Identifier::Ip(ip)),
            ("dns" | "ip", _) => {
                Kind::Malformed.fail(format!("invalid identifier of type {kind}: {value:?}"))
            }
            _ => Kind::UnsupportedIdentifier.fail("the type of an identifier must be dns or ip"),
        }
    }
}

impl Identifier {
    /// Reads a text that can be of both types, such as a common name.
    pub fn from_text(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Dns(text.to_ascii_lowercase()), Self::Ip)
    }

    /// Reads a subject alternative name. `None` for other types, such as a URI.
    pub fn from_alt_name(name: &GeneralName<'_>) -> Option<Self> {
        match *name {
            GeneralName::DNSName(name) => Some(Self::Dns(name.to_ascii_lowercase())),
            GeneralName::IPAddress(&[a, b, c, d]) => Some(Self::Ip([a, b, c, d].into())),
            GeneralName::IPAddress(bytes) => Some(Self::Ip(<[u8; 16]>::try_from(bytes).ok()?.into())),
            _ => None,
        }
    }

    pub fn is_wildcard(&self) -> bool {
        matches!(self, Self::Dns(name) if name.starts_with("*."))
    }

    /// Returns the name whose control the client must prove.
    pub fn without_wildcard(&self) -> Self {
        match self {
            Self::Dns(name) => Self::Dns(name.strip_prefix("*.").unwrap_or(name).to_owned()),
            Self::Ip(ip) => Self::Ip(*ip),
        }
    }
}

impl fmt::Display for Identifier {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dns(name) => name.fmt(formatter),
            Self::Ip(ip) => ip.fmt(formatter),
        }
    }
}

/// Whether a text is a host name (RFC 1123), or a wildcard below one.
fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let host = name.strip_prefix("*.").unwrap_or(name);
    // Resolvers take names such as `0x7f.1` for addresses.
    name.len() <= 253
        && host.split('.').all(is_label)
        && matches!(url::Host::parse(host), Ok(url::Host::Domain(_)))
}
