//! The fields that describe the certificate of a CA.

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;
use x509_cert::ext::pkix::KeyUsages;

use crate::{
    engines::pki::{
        roles::Role,
        x509::{Certificate, Subtrees, Template, extension},
    },
    logical::{ApiError, fields::Ttl},
};

/// The warning for a CA without URLs.
pub const NO_URLS: &str = "This mount hasn't configured any authority information access (AIA) fields; this may \
    make it harder for systems to find missing certificates in the chain or to validate revocation status of \
    certificates. Consider updating /config/urls or the newly generated issuer with this information.";

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SubjectFields {
    /// C in the subject.
    country: Vec<String>,
    /// ST in the subject.
    province: Vec<String>,
    /// L in the subject.
    locality: Vec<String>,
    /// Street address in the subject.
    street_address: Vec<String>,
    /// Postal code in the subject.
    postal_code: Vec<String>,
    /// O in the subject.
    organization: Vec<String>,
    /// OU in the subject.
    ou: Vec<String>,
    /// Key usages. The certificate of a CA has CertSign and CRLSign, and can also have DigitalSignature.
    key_usage: Vec<String>,
    /// Time by which the certificate is backdated. The default is 30 seconds.
    not_before_duration: Ttl,
    /// Size of the hash for RSA: 256 (the default), 384 or 512.
    signature_bits: u32,
    /// Lets an RSA key sign with PSS.
    use_pss: bool,
}

impl SubjectFields {
    /// Returns a role with these settings and without limits.
    pub fn into_role(self) -> Role {
        Role {
            country: self.country,
            province: self.province,
            locality: self.locality,
            street_address: self.street_address,
            postal_code: self.postal_code,
            organization: self.organization,
            ou: self.ou,
            key_usage: self.key_usage,
            not_before_duration: self.not_before_duration,
            signature_bits: self.signature_bits,
            use_pss: self.use_pss,
            use_csr_sans: false,
            ..Role::unrestricted()
        }
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CaFields {
    /// Name for a new root in this mount.
    pub issuer_name: String,
    /// Maximum number of CAs below this one. The default, -1, is as many as the issuer allows.
    max_path_length: Option<i64>,
    /// Domains for which the CA can sign host names.
    permitted_dns_domains: Vec<String>,
    /// Domains for which it cannot.
    excluded_dns_domains: Vec<String>,
    /// Ranges like 10.0.0.0/8 for which the CA can sign IP addresses.
    permitted_ip_ranges: Vec<String>,
    /// Ranges for which it cannot.
    excluded_ip_ranges: Vec<String>,
    /// Mail addresses or their domains for which the CA can sign.
    permitted_email_addresses: Vec<String>,
    /// Mail addresses or domains for which it cannot.
    excluded_email_addresses: Vec<String>,
    /// Domains for which the CA can sign URIs.
    permitted_uri_domains: Vec<String>,
    /// Domains of URIs for which it cannot.
    excluded_uri_domains: Vec<String>,
}

impl CaFields {
    /// Returns the template of a CA without its names and its validity. A root has no `issuer`.
    pub fn into_template(
        self,
        role: &Role,
        issuer: Option<&Certificate>,
        warnings: &mut Vec<String>,
    ) -> Result<Template, ApiError> {
        let path_length = self.path_length(issuer)?;
        if path_length == Some(0) {
            warnings.extend(zero_path_warnings(issuer.is_none()));
        }
        warnings.extend(usage_warning(&role.key_usage, issuer.is_none()));
        let permitted = Subtrees {
            dns: ascii(self.permitted_dns_domains)?,
            ips: ranges("permitted_ip_ranges", &self.permitted_ip_ranges)?,
            emails: ascii(self.permitted_email_addresses)?,
            uris: ascii(self.permitted_uri_domains)?,
        };
        let excluded = Subtrees {
            dns: ascii(self.excluded_dns_domains)?,
            ips: ranges("excluded_ip_ranges", &self.excluded_ip_ranges)?,
            emails: ascii(self.excluded_email_addresses)?,
            uris: ascii(self.excluded_uri_domains)?,
        };
        let mut extensions = vec![extension::basic_constraints(true, path_length)];
        extensions.extend(Subtrees::extension(&permitted, &excluded));
        let optional = extension::usages(&role.key_usage) & KeyUsages::DigitalSignature;
        Ok(Template {
            usages: optional | KeyUsages::KeyCertSign | KeyUsages::CRLSign,
            extensions,
            ..Template::default()
        })
    }

    fn path_length(&self, issuer: Option<&Certificate>) -> Result<Option<u8>, ApiError> {
        let allowed = issuer.and_then(|issuer| issuer.max_path_length).map(|length| i64::from(length) - 1);
        ensure!(
            allowed != Some(-1),
            "signing certificate has a max path length of zero, and cannot issue further CA certificates"
        );
        let shortest = self.max_path_length.filter(|length| *length >= 0).into_iter().chain(allowed).min();
        Ok(shortest.map(|length| u8::try_from(length).unwrap_or(u8::MAX)))
    }
}

fn zero_path_warnings(is_root: bool) -> Vec<String> {
    let warning = |made: &str, what: &str, further: &str| {
        format!(
            "Max path length of the {made} certificate is zero. This {what} cannot be used to issue \
             {further}intermediate CA certificates."
        )
    };
    match is_root {
        true => vec![warning("generated", "certificate", "")],
        false => {
            vec![warning("generated", "CA certificate", "further "), warning("signed", "CA certificate", "")]
        }
    }
}

/// Returns a warning about the key usages that a CA does not get.
fn usage_warning(names: &[String], is_root: bool) -> Option<String> {
    let allowed = KeyUsages::DigitalSignature | KeyUsages::KeyCertSign | KeyUsages::CRLSign;
    let reason = |name: &String| match extension::usages(std::slice::from_ref(name)) {
        usage if usage.is_empty() => Some(format!("unrecognized key usage {name}")),
        usage if allowed.contains(usage) => None,
        _ => Some(format!("key usage {name} is only valid for non-Ca certs")),
    };
    let reasons = names.iter().filter_map(reason).collect::<Vec<_>>().join("; ");
    let effect = if is_root { " will be ignored" } else { "" };
    (!reasons.is_empty()).then(|| format!("Invalid key usage{effect}: {reasons}"))
}

fn ascii(names: Vec<String>) -> Result<Vec<String>, ApiError> {
    for name in &names {
        ensure!(
            name.bytes().all(|byte| byte.is_ascii_graphic()),
            "the name constraint {name:?} must be ASCII without spaces"
        );
    }
    Ok(names)
}

fn ranges(field: &str, texts: &[String]) -> Result<Vec<IpNet>, ApiError> {
    let parse = |text: &String| {
        text.parse().map_err(|_| {
            invalid!("invalid {field} value: error parsing IP range {text:?}: invalid CIDR address: {text}")
        })
    };
    texts.iter().map(parse).collect()
}
