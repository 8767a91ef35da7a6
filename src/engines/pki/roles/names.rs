//! Which names a role allows. The rules are the same for names in a CSR and in fields.

use std::net::IpAddr;

use ipnet::IpNet;

use super::Role;
use crate::{
    engines::pki::{
        issuing::Names,
        x509::{der, is_uri},
    },
    logical::{ApiError, glob_matches},
};

impl Role {
    /// Checks each name of a certificate.
    pub fn check_names(&self, names: &Names) -> Result<(), ApiError> {
        let Names { common_name, serial_number, alternative, .. } = names;
        ensure!(
            common_name.is_empty() || self.allows_common_name(common_name),
            "common name {common_name} not allowed by this role"
        );
        ensure!(
            serial_number.is_empty() || matches_any(&self.allowed_serial_numbers, serial_number),
            "serial_number {serial_number} not allowed by this role"
        );
        for name in &alternative.dns {
            ensure!(
                name.is_ascii() && !name.contains('@') && self.allows_name(name),
                "subject alternate name {name} not allowed by this role"
            );
        }
        for name in &alternative.emails {
            ensure!(
                name.is_ascii() && name.contains('@') && self.allows_name(name),
                "email address {name} not allowed by this role"
            );
        }
        alternative.others.iter().try_for_each(|(oid, value)| self.check_other_name(oid, value))?;
        if !self.allow_ip_sans && !alternative.ips.is_empty() {
            let ips: Vec<_> = alternative.ips.iter().map(ToString::to_string).collect();
            let given =
                if names.are_from_csr { "some via CSR".to_owned() } else { format!("[{}]", ips.join(" ")) };
            return Err(invalid!(
                "IP Subject Alternative Names are not allowed in this role, but was provided {given}"
            ));
        }
        for ip in &alternative.ips {
            ensure!(self.allows_ip(*ip), "the IP address \"{ip}\" is not allowed in this role");
        }
        let source = if names.are_from_csr { "CSR" } else { "the API" };
        alternative.uris.iter().try_for_each(|uri| self.check_uri(uri, source))?;
        for id in &names.user_ids {
            let is_listed = self.allowed_user_ids.iter().any(|allowed| allowed.eq_ignore_ascii_case(id));
            ensure!(
                is_listed || matches_any(&self.allowed_user_ids, id),
                "user_id {id} is not allowed by this role"
            );
        }
        Ok(())
    }

    /// Whether the role allows an IP address.
    pub fn allows_ip(&self, ip: IpAddr) -> bool {
        let contains =
            |range: &String| range.parse::<IpNet>().is_ok_and(|range| range.contains(&ip.to_canonical()));
        self.allow_ip_sans
            && (self.allowed_ip_sans_cidr.is_empty() || self.allowed_ip_sans_cidr.iter().any(contains))
    }

    /// Whether the role allows a host name, a wildcard or a mail address.
    pub fn allows_name(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let (is_email, host) = name.split_once('@').map_or((false, name.as_str()), |(_, host)| (true, host));
        // Some verifiers stop at a zero byte, and would not see the allowed domain.
        if host.is_empty() || host.contains('@') || name.contains(char::is_control) {
            return false;
        }
        let is_wildcard = host.contains('*');
        let base = if is_wildcard { host.split_once('.').map_or("", |(_, base)| base) } else { host };
        if is_wildcard
            && (is_email
                || !self.allow_wildcard_certificates
                || base.contains('*')
                || host.matches('*').count() > 1)
        {
            return false;
        }
        if self.enforce_hostnames && host != "*" && host_name(host).is_none() {
            return false;
        }
        let is_below = |domain: &str| {
            self.allow_subdomains
                && host.strip_suffix(domain).is_some_and(|labels| labels.len() > 1 && labels.ends_with('.'))
        };
        let is_in = |domain: String| {
            (self.allow_bare_domains && (name == domain || host == domain))
                || is_below(&domain)
                || (self.allow_glob_domains && domain.contains('*') && glob_matches(&domain, &name))
        };
        self.allow_any_name
            || (self.allow_localhost
                && ["localhost", "localdomain"].into_iter().any(|local| base == local || is_below(local)))
            || self
                .allowed_domains
                .iter()
                .filter(|domain| !domain.is_empty())
                .any(|domain| is_in(domain.to_ascii_lowercase()))
    }

    fn allows_common_name(&self, name: &str) -> bool {
        let has = |validation: &str| self.cn_validations.iter().any(|listed| listed == validation);
        has("disabled")
            || (has(if name.contains('@') { "email" } else { "hostname" }) && self.allows_name(name))
    }

    fn check_uri(&self, uri: &str, source: &str) -> Result<(), ApiError> {
        ensure!(
            !self.allowed_uri_sans.is_empty() || self.allowed_uri_sans_template,
            "URI Subject Alternative Names are not allowed in this role, but were provided via {source}"
        );
        ensure!(
            matches_any(&self.allowed_uri_sans, uri),
            "URI Subject Alternative Names were provided via {source} which are not valid for this role"
        );
        ensure!(is_uri(uri), "the provided URI Subject Alternative Name {uri:?} is not a valid URI");
        Ok(())
    }

    fn check_other_name(&self, oid: &str, value: &str) -> Result<(), ApiError> {
        if self.allowed_other_sans == ["*"] {
            return Ok(());
        }
        let allowed = self.allowed_other_sans.iter().filter_map(|entry| parse_other_name(entry).ok());
        let globs: Vec<_> = allowed.filter(|(allowed, _)| allowed == oid).map(|(_, glob)| glob).collect();
        ensure!(!globs.is_empty(), "other SAN OID {oid} not allowed by this role");
        ensure!(matches_any(&globs, value), "other SAN {value} not allowed for OID {oid} by this role");
        Ok(())
    }
}

/// Returns a host name in ASCII (RFC 1123, RFC 3492), if it is one. Its first label can have one `*`.
pub fn host_name(name: &str) -> Option<String> {
    const MAX_BYTES: usize = 253;
    if name.chars().count() > MAX_BYTES {
        return None;
    }
    let encode = |label: &str| match label.is_ascii() {
        true if label.strip_prefix("xn--").is_some_and(|rest| idna::punycode::decode(rest).is_none()) => None,
        true => Some(label.to_owned()),
        false => idna::punycode::encode_str(label).map(|encoded| format!("xn--{encoded}")),
    };
    let ascii = name.split('.').map(encode).collect::<Option<Vec<_>>>()?.join(".");
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_wildcard = |label: &str| {
        let parts = label.split_once('*').map(<[&str; 2]>::from);
        parts.is_some_and(|parts| parts.iter().all(|part| part.is_empty() || is_label(part)))
    };
    let labels = match ascii.split_once('.') {
        Some((first, rest)) if is_wildcard(first) => rest,
        _ => &ascii,
    };
    let is_valid =
        ascii.len() <= MAX_BYTES && labels.strip_suffix('.').unwrap_or(labels).split('.').all(is_label);
    is_valid.then_some(ascii)
}

/// Returns the OID and the value of `OID;UTF8:VALUE`.
pub fn parse_other_name(text: &str) -> Result<(String, String), ApiError> {
    let (oid, typed) =
        text.split_once(';').ok_or_else(|| invalid!("expected a semicolon in other SAN {text:?}"))?;
    let (kind, value) =
        typed.split_once(':').ok_or_else(|| invalid!("expected a colon in other SAN {text:?}"))?;
    ensure!(
        kind.eq_ignore_ascii_case("utf8") || kind.eq_ignore_ascii_case("utf-8"),
        "only utf8 other SANs are supported; found non-supported type in other SAN {text:?}"
    );
    ensure!(der::oid(oid).is_some(), "expected an OID like 1.2.3 in other SAN {text:?}");
    Ok((oid.to_owned(), value.to_owned()))
}

fn matches_any(globs: &[String], text: &str) -> bool {
    globs.iter().any(|glob| !glob.is_empty() && glob_matches(glob, text))
}
