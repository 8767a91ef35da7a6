//! A certificate that was read.

use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension};

use super::{
    AltNames, Extension, Name, PublicKey, Subtrees, Template, extension::Usages, format_serial, parse_all,
};
use crate::logical::ApiError;

/// A certificate. Its signature is not checked yet.
#[derive(Clone)]
pub struct Certificate {
    /// The whole certificate.
    pub der: Vec<u8>,
    /// The serial number, like `0a:1b`.
    pub serial: String,
    /// The subject.
    pub subject: Name,
    /// The exact bytes of the issuer's name.
    pub issuer: Vec<u8>,
    /// The key of the subject.
    pub public_key: PublicKey,
    /// Start of the validity in seconds since 1970.
    pub not_before_s: i64,
    /// End of the validity in seconds since 1970.
    pub not_after_s: i64,
    /// Whether the subject is a CA.
    pub is_ca: bool,
    /// Maximum number of CAs below this one.
    pub max_path_length: Option<u32>,
    /// The key usages. Without the extension, it has all.
    pub usages: Usages,
    /// Identifier of the subject's key. It can be empty.
    pub subject_key_id: Vec<u8>,
    /// Identifier of the issuer's key. It can be empty.
    pub authority_key_id: Vec<u8>,
    /// The alternative names.
    pub names: AltNames,
    pub(super) permitted: Subtrees,
    pub(super) excluded: Subtrees,
}

impl Certificate {
    /// Parses a certificate in DER.
    pub fn parse(der: &[u8]) -> Result<Self, ApiError> {
        let read = read(der)?;
        let mut certificate = Self {
            der: der.to_vec(),
            serial: format_serial(read.raw_serial()),
            subject: Name::new(read.subject()),
            issuer: read.issuer().as_raw().to_vec(),
            public_key: PublicKey::new(read.public_key()),
            not_before_s: read.validity().not_before.timestamp(),
            not_after_s: read.validity().not_after.timestamp(),
            is_ca: false,
            max_path_length: None,
            usages: Usages::full(),
            subject_key_id: Vec::new(),
            authority_key_id: Vec::new(),
            names: AltNames::default(),
            permitted: Subtrees::default(),
            excluded: Subtrees::default(),
        };
        read.extensions().iter().for_each(|extension| certificate.add(extension.parsed_extension()));
        Ok(certificate)
    }

    fn add(&mut self, extension: &ParsedExtension<'_>) {
        match extension {
            ParsedExtension::BasicConstraints(basic) => {
                (self.is_ca, self.max_path_length) = (basic.ca, basic.path_len_constraint);
            }
            ParsedExtension::KeyUsage(usage) => self.usages = Usages::new_truncated(usage.flags),
            ParsedExtension::SubjectKeyIdentifier(id) => self.subject_key_id = id.0.to_vec(),
            ParsedExtension::AuthorityKeyIdentifier(authority) => {
                self.authority_key_id =
                    authority.key_identifier.as_ref().map(|id| id.0.to_vec()).unwrap_or_default();
            }
            ParsedExtension::SubjectAlternativeName(names) => {
                self.names = AltNames::new(&names.general_names)
            }
            ParsedExtension::NameConstraints(constraints) => {
                self.permitted = Subtrees::new(constraints.permitted_subtrees.as_ref());
                self.excluded = Subtrees::new(constraints.excluded_subtrees.as_ref());
            }
            _ => {}
        }
    }

    /// Whether the certificate names `issuer`, and has a signature of its key.
    pub fn is_signed_by(&self, issuer: &Self) -> bool {
        self.issuer == issuer.subject.der
            && read(&self.der).is_ok_and(|read| {
                let content = read.tbs_certificate.as_ref();
                issuer.public_key.verifies(&read.signature_algorithm, content, &read.signature_value.data)
            })
    }

    /// Whether it is the certificate of a root.
    pub fn is_self_signed(&self) -> bool {
        self.is_signed_by(self)
    }

    /// Returns the PEM block without a final line break.
    pub fn pem(&self) -> String {
        super::pem("CERTIFICATE", &self.der)
    }

    /// Returns the template for a certificate with the same content.
    pub fn to_template(&self) -> Result<Template, ApiError> {
        Ok(Template {
            subject: self.subject.der.clone(),
            not_before_s: self.not_before_s,
            not_after_s: self.not_after_s,
            extensions: read(&self.der)?.extensions().iter().map(Extension::copy_of).collect(),
            ..Template::default()
        })
    }
}

fn read(der: &[u8]) -> Result<X509Certificate<'_>, ApiError> {
    parse_all(der).map_err(|why| invalid!("the certificate could not be parsed: {why}"))
}
