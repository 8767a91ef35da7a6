//! Subjects and alternative names.

use std::net::{IpAddr, Ipv6Addr};

use x509_cert::der::{
    Decode, Tagged,
    asn1::{AnyRef, BmpString, PrintableStringRef, Utf8StringRef},
    oid::{
        ObjectIdentifier,
        db::{rfc4519, rfc5280},
    },
};
use x509_parser::{
    asn1_rs,
    extensions::GeneralName,
    x509::{AttributeTypeAndValue, X509Name},
};

use super::{
    Extension,
    der::{self, Tag},
};

/// The tags of a `GeneralName`.
pub const EMAIL: u8 = 1;
pub const DNS: u8 = 2;
pub const URI: u8 = 6;
pub const IP: u8 = 7;

/// A subject that was read.
#[derive(Clone)]
pub struct Name {
    /// Its exact bytes.
    pub der: Vec<u8>,
    /// Its last `CN`, or an empty text.
    pub common_name: String,
    /// Its last `serialNumber`, or an empty text.
    pub serial_number: String,
    /// Each `UID`.
    pub user_ids: Vec<String>,
    /// Whether one of these parts is left out, because it cannot be decoded.
    pub is_damaged: bool,
}

impl Name {
    pub(super) fn new(name: &X509Name<'_>) -> Self {
        let mut is_damaged = false;
        let mut values = |oid: ObjectIdentifier| -> Vec<String> {
            name.iter_attributes()
                .filter(|part| part.attr_type().as_bytes() == oid.as_bytes())
                .map(text)
                .inspect(|text| is_damaged |= text.is_none())
                .flatten()
                .collect()
        };
        Self {
            der: name.as_raw().to_vec(),
            common_name: values(rfc4519::CN).pop().unwrap_or_default(),
            serial_number: values(rfc4519::SERIAL_NUMBER).pop().unwrap_or_default(),
            user_ids: values(rfc4519::UID),
            is_damaged,
        }
    }
}

/// Decodes a part of a name. `None` if its bytes do not fit its type.
fn text(part: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = part.as_slice();
    match part.attr_value().tag() {
        asn1_rs::Tag::BmpString => BmpString::from_ucs2(bytes).ok().map(|wide| wide.to_string()),
        // OpenSSL and Go read this type as ISO 8859-1.
        asn1_rs::Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        asn1_rs::Tag::UniversalString => {
            bytes.chunks(4).map(|wide| char::from_u32(u32::from_be_bytes(wide.try_into().ok()?))).collect()
        }
        _ => String::from_utf8(bytes.to_vec()).ok(),
    }
}

/// Whether a text is a URI reference (RFC 3986). Go programs cannot parse a certificate with another.
pub fn is_uri(text: &str) -> bool {
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|digits| hex::decode(digits).is_ok());
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) || !text.split('%').skip(1).all(is_escape) {
        return false;
    }
    let is_scheme = |scheme: &str| scheme.starts_with(char::is_alphabetic) && has_only(scheme, "+-.");
    let rest = match text.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) => rest,
        Some((start, _)) if !start.contains(['/', '?', '#']) => return false,
        _ => text,
    };
    rest.strip_prefix("//").and_then(|rest| rest.split(['/', '?', '#']).next()).is_none_or(is_authority)
}

fn is_authority(text: &str) -> bool {
    let (user, server) = text.rsplit_once('@').unwrap_or(("", text));
    let (host, port) = match server.rsplit_once(':') {
        Some(parts) if !server.ends_with(']') => parts,
        _ => (server, ""),
    };
    let is_label = |label: &str| !label.is_empty() && has_only(label, "-_~!$&'()*+,;=");
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.is_empty() || host.split('.').all(is_label),
    };
    is_host && has_only(user, "-._~!$&'()*+,;=:%@") && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether a text has only letters, digits and these other characters.
fn has_only(text: &str, others: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || others.contains(character))
}

/// A subject that is being written.
#[derive(Default)]
pub struct Subject(Vec<Vec<u8>>);

impl Subject {
    /// Appends the values that are not empty. As in Vault, they form one relative name.
    pub fn add(&mut self, oid: ObjectIdentifier, values: &[impl AsRef<str>]) {
        let encode = |value: &str| {
            let tag =
                if PrintableStringRef::new(value).is_ok() { Tag::PrintableString } else { Tag::Utf8String };
            der::sequence([der::encode(&oid), der::tlv(tag, value.as_bytes())])
        };
        let mut set: Vec<_> =
            values.iter().map(AsRef::as_ref).filter(|value| !value.is_empty()).map(encode).collect();
        set.sort_unstable();
        set.dedup();
        if !set.is_empty() {
            self.0.push(der::tlv(Tag::Set, &set.concat()));
        }
    }

    /// Returns the `Name`.
    pub fn to_der(&self) -> Vec<u8> {
        der::sequence(&self.0)
    }
}

/// The subject alternative names (RFC 5280, section 4.2.1.6).
#[derive(Clone, Default)]
pub struct AltNames {
    /// Host names, also with a wildcard.
    pub dns: Vec<String>,
    /// Mail addresses.
    pub emails: Vec<String>,
    /// IP addresses.
    pub ips: Vec<IpAddr>,
    /// URIs.
    pub uris: Vec<String>,
    /// The OID and the text of each `otherName` in UTF-8.
    pub others: Vec<(String, String)>,
    /// Whether names were read that are malformed, or of another kind.
    pub has_unknown: bool,
}

impl AltNames {
    pub(super) fn new(names: &[GeneralName<'_>]) -> Self {
        let mut all = Self::default();
        for name in names {
            all.has_unknown |= all.add(name).is_none();
        }
        all
    }

    fn add(&mut self, name: &GeneralName<'_>) -> Option<()> {
        match *name {
            GeneralName::DNSName(name) => self.dns.push(name.to_owned()),
            GeneralName::RFC822Name(name) => self.emails.push(name.to_owned()),
            GeneralName::URI(name) => self.uris.push(name.to_owned()),
            GeneralName::IPAddress(bytes) => self.ips.push(parse_ip(bytes)?),
            GeneralName::OtherName(ref oid, value) => {
                let tagged =
                    AnyRef::from_der(value).ok().filter(|value| value.tag().is_context_specific())?;
                self.others
                    .push((oid.to_id_string(), Utf8StringRef::from_der(tagged.value()).ok()?.to_string()));
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the extension, if there are names. It is critical if the subject is empty.
    pub fn to_extension(&self, subject: &[u8]) -> Option<Extension> {
        let others = self.others.iter().filter_map(|(oid, text)| {
            let value = der::constructed(0, &der::tlv(Tag::Utf8String, text.as_bytes()));
            Some(der::constructed(0, &[der::oid(oid)?, value].concat()))
        });
        let names: Vec<_> = others
            .chain(self.dns.iter().map(|name| der::primitive(DNS, name)))
            .chain(self.emails.iter().map(|name| der::primitive(EMAIL, name)))
            .chain(self.ips.iter().map(|ip| der::primitive(IP, ip_bytes(ip.to_canonical()))))
            .chain(self.uris.iter().map(|name| der::primitive(URI, name)))
            .collect();
        Extension::list(rfc5280::ID_CE_SUBJECT_ALT_NAME, subject == Subject::default().to_der(), names)
    }
}

pub fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

pub fn ip_bytes(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
