//! Name constraints (RFC 5280, section 4.2.1.10).

use ipnet::IpNet;
use x509_cert::der::oid::db::rfc5280;
use x509_parser::extensions::{GeneralName, GeneralSubtree};

use super::{
    AltNames, Certificate, Extension, der,
    names::{DNS, EMAIL, IP, URI, ip_bytes, parse_ip},
};
use crate::logical::glob_matches;

/// The names that a CA is permitted to sign, or those that are excluded.
#[derive(Clone, Default)]
pub struct Subtrees {
    /// Domains of host names.
    pub dns: Vec<String>,
    /// Address ranges.
    pub ips: Vec<IpNet>,
    /// Mail addresses, or their domains.
    pub emails: Vec<String>,
    /// Domains of URIs.
    pub uris: Vec<String>,
}

impl Subtrees {
    pub(super) fn new(subtrees: Option<&Vec<GeneralSubtree<'_>>>) -> Self {
        let mut all = Self::default();
        for subtree in subtrees.into_iter().flatten() {
            match subtree.base {
                GeneralName::DNSName(name) => all.dns.push(name.to_owned()),
                GeneralName::RFC822Name(name) => all.emails.push(name.to_owned()),
                GeneralName::URI(name) => all.uris.push(name.to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let (address, mask) = bytes.split_at(bytes.len() / 2);
                    let parts = parse_ip(address).zip(parse_ip(mask));
                    all.ips.extend(parts.and_then(|(address, mask)| IpNet::with_netmask(address, mask).ok()));
                }
                _ => {}
            }
        }
        all
    }

    /// Returns the extension, if there is a constraint.
    pub fn extension(permitted: &Self, excluded: &Self) -> Option<Extension> {
        let lists = [permitted.to_der(0), excluded.to_der(1)];
        Extension::list(rfc5280::ID_CE_NAME_CONSTRAINTS, true, lists.into_iter().flatten().collect())
    }

    fn to_der(&self, tag: u8) -> Option<Vec<u8>> {
        let range = |range: &IpNet| [ip_bytes(range.network()), ip_bytes(range.netmask())].concat();
        let subtrees: Vec<u8> = (self.dns.iter().map(|name| der::primitive(DNS, name)))
            .chain(self.ips.iter().map(|ips| der::primitive(IP, range(ips))))
            .chain(self.emails.iter().map(|name| der::primitive(EMAIL, name)))
            .chain(self.uris.iter().map(|name| der::primitive(URI, name)))
            .flat_map(|name| der::sequence([name]))
            .collect();
        (!subtrees.is_empty()).then(|| der::constructed(tag, &subtrees))
    }
}

impl Certificate {
    /// Checks names against the constraints of this CA. The error says which name is outside of them.
    pub fn check_constraints(&self, names: &AltNames) -> Result<(), String> {
        let Self { permitted, excluded, .. } = self;
        check("DNS name", &names.dns, &[], &excluded.dns, |name, domain| {
            is_in(name, domain) || covers(name, domain)
        })?;
        check("DNS name", &names.dns, &permitted.dns, &[], |name, domain| is_in(name, domain))?;
        check("IP address", &names.ips, &permitted.ips, &excluded.ips, |ip, ips| {
            ips.contains(&ip.to_canonical())
        })?;
        check("email address", &names.emails, &permitted.emails, &excluded.emails, |name, rule| {
            name.eq_ignore_ascii_case(rule)
                || name.rsplit_once('@').is_some_and(|(_, host)| is_in(host, rule))
        })?;
        check("URI", &names.uris, &permitted.uris, &excluded.uris, |name, domain| {
            name.parse::<http::Uri>().is_ok_and(|uri| uri.host().is_some_and(|host| is_in(host, domain)))
        })
    }
}

fn check<N: std::fmt::Display, R: std::fmt::Display>(
    kind: &str,
    names: &[N],
    permitted: &[R],
    excluded: &[R],
    matches: impl Fn(&N, &R) -> bool,
) -> Result<(), String> {
    for name in names {
        if let Some(rule) = excluded.iter().find(|rule| matches(name, rule)) {
            return Err(format!("{kind} \"{name}\" is excluded by constraint \"{rule}\""));
        }
        if !permitted.is_empty() && !permitted.iter().any(|rule| matches(name, rule)) {
            return Err(format!("{kind} \"{name}\" is not permitted by any constraint"));
        }
    }
    Ok(())
}

/// Whether a name with a wildcard is valid for this host.
fn covers(name: &str, host: &str) -> bool {
    let [name, host] = [name, host].map(|text| text.trim_end_matches('.').to_ascii_lowercase());
    let parts = name.split_once('.').zip(host.split_once('.'));
    parts.is_some_and(|((pattern, base), (label, domain))| base == domain && glob_matches(pattern, label))
}

/// Whether a host is `domain` or below it. With a leading dot, it must be below it.
fn is_in(host: &str, domain: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    host.strip_suffix(&domain.to_ascii_lowercase()).is_some_and(|labels| {
        domain.is_empty() || domain.starts_with('.') || labels.is_empty() || labels.ends_with('.')
    })
}
