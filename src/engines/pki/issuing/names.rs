//! The names of a certificate, from the fields of a request and from its CSR.

use schemars::JsonSchema;
use serde::Deserialize;
use x509_cert::der::oid::db::{rfc4519, rfc5280};

use crate::{
    engines::pki::{
        roles::{Role, host_name, parse_other_name},
        x509::{AltNames, Csr, Subject, Template},
    },
    logical::ApiError,
};

/// Maximum number of names in one certificate.
const MAX_NAMES: usize = 1_024;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct NameFields {
    /// The common name. A host name or mail address also becomes an alternative name.
    pub common_name: String,
    /// Further host names and mail addresses.
    pub alt_names: Vec<String>,
    /// IP addresses.
    ip_sans: Vec<String>,
    /// URIs.
    uri_sans: Vec<String>,
    /// Other names, as OID;UTF8:VALUE.
    other_sans: Vec<String>,
    /// Keeps the common name out of the alternative names.
    exclude_cn_from_sans: bool,
    /// The serialNumber in the subject. It is not the serial number of the certificate.
    serial_number: String,
    /// Values of UID in the subject.
    user_ids: Vec<String>,
}

/// All names that a client has chosen.
#[derive(Default)]
pub struct Names {
    pub common_name: String,
    pub serial_number: String,
    pub user_ids: Vec<String>,
    pub alternative: AltNames,
    /// Whether the alternative names are those of a CSR.
    pub are_from_csr: bool,
}

impl NameFields {
    /// Takes each name from the source that the role prescribes.
    pub fn collect(self, role: &Role, csr: Option<&Csr>) -> Result<Names, ApiError> {
        let of_csr = csr.filter(|_| role.use_csr_sans).map(|csr| csr.names.clone());
        let mut names = Names {
            are_from_csr: of_csr.is_some(),
            alternative: of_csr.map_or_else(|| self.alternative(), Ok)?,
            common_name: self.common_name,
            serial_number: self.serial_number,
            user_ids: self.user_ids,
        };
        if let Some(Csr { subject, .. }) = csr {
            if role.use_csr_common_name && !subject.common_name.is_empty() {
                names.common_name.clone_from(&subject.common_name);
            }
            if names.serial_number.is_empty() && role.serial_number_source != "json" {
                names.serial_number.clone_from(&subject.serial_number);
            }
            if names.user_ids.is_empty() {
                names.user_ids.clone_from(&subject.user_ids);
            }
        }
        ensure!(
            !role.require_cn || !names.common_name.is_empty(),
            "the common_name field is required, or must be provided in a CSR with \"use_csr_common_name\" set \
             to true, unless \"require_cn\" is set to false"
        );
        if !self.exclude_cn_from_sans {
            add(&names.common_name, &mut names.alternative);
        }
        for other in &self.other_sans {
            let other = parse_other_name(other)
                .map_err(|why| invalid!("could not parse requested other SAN: {why}"))?;
            names.alternative.others.push(other);
        }
        Ok(names)
    }

    fn alternative(&self) -> Result<AltNames, ApiError> {
        let mut names = AltNames { uris: self.uri_sans.clone(), ..AltNames::default() };
        for name in self.alt_names.iter().filter(|name| !name.is_empty()) {
            ensure!(
                add(name, &mut names),
                "subject alternate name {name} is not a valid DNS name and cannot be included as a SAN"
            );
        }
        for ip in &self.ip_sans {
            names.ips.push(ip.parse().map_err(|_| invalid!("the value {ip:?} is not a valid IP address"))?);
        }
        Ok(names)
    }
}

/// Adds a mail address or a host name. Returns false if `name` is neither.
fn add(name: &str, names: &mut AltNames) -> bool {
    match host_name(name) {
        Some(host) => names.dns.push(host),
        None if name.contains('@') => names.emails.push(name.to_owned()),
        None => return false,
    }
    true
}

impl Names {
    /// Checks the names against a role, and puts them into a template. Returns the alternative names.
    pub fn apply(mut self, role: &Role, template: &mut Template) -> Result<AltNames, ApiError> {
        let AltNames { dns, emails, ips, uris, others, .. } = &mut self.alternative;
        let count = dns.len() + emails.len() + ips.len() + uris.len() + others.len() + self.user_ids.len();
        ensure!(count <= MAX_NAMES, "a certificate can have at most {MAX_NAMES} names");
        for list in [dns, emails] {
            list.retain(|name| !name.is_empty());
            list.sort_unstable();
            list.dedup();
        }
        role.check_names(&self)?;
        template.subject = self.subject(role);
        template.extensions.extend(self.alternative.to_extension(&template.subject));
        Ok(self.alternative)
    }

    fn subject(&self, role: &Role) -> Vec<u8> {
        let mut subject = Subject::default();
        subject.add(rfc4519::C, &role.country);
        subject.add(rfc4519::ST, &role.province);
        subject.add(rfc4519::L, &role.locality);
        subject.add(rfc4519::STREET, &role.street_address);
        subject.add(rfc4519::POSTAL_CODE, &role.postal_code);
        subject.add(rfc4519::O, &role.organization);
        subject.add(rfc4519::OU, &role.ou);
        subject.add(rfc4519::CN, &[&self.common_name]);
        subject.add(rfc4519::SERIAL_NUMBER, &[&self.serial_number]);
        self.user_ids.iter().for_each(|id| subject.add(rfc4519::UID, &[id]));
        subject.to_der()
    }
}

/// Puts the exact subject and the extensions of a CSR into a template. A CSR cannot make itself a CA.
pub fn copy_verbatim(csr: &Csr, template: &mut Template) -> AltNames {
    template.subject.clone_from(&csr.subject.der);
    template.usages = csr.usages.filter(|usages| !usages.is_empty()).unwrap_or(template.usages);
    let own = [rfc5280::ID_CE_BASIC_CONSTRAINTS, rfc5280::ID_CE_KEY_USAGE];
    let copied = csr.extensions.iter().filter(|extension| !own.iter().any(|oid| extension.is(*oid)));
    template.extensions.extend(copied.cloned());
    csr.names.clone()
}
