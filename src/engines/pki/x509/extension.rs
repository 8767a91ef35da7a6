//! Extensions of certificates (RFC 5280, section 4.2).

use x509_cert::{
    der::{
        flagset::FlagSet,
        oid::{ObjectIdentifier, db::rfc5280},
    },
    ext::pkix::{BasicConstraints, KeyUsages},
};
use x509_parser::extensions::X509Extension;

use super::{
    der::{self, Tag},
    names::URI,
};

/// A set of key usages.
pub type Usages = FlagSet<KeyUsages>;

const KEY_USAGES: [(&str, KeyUsages); 9] = [
    ("DigitalSignature", KeyUsages::DigitalSignature),
    ("ContentCommitment", KeyUsages::NonRepudiation),
    ("KeyEncipherment", KeyUsages::KeyEncipherment),
    ("DataEncipherment", KeyUsages::DataEncipherment),
    ("KeyAgreement", KeyUsages::KeyAgreement),
    ("CertSign", KeyUsages::KeyCertSign),
    ("CRLSign", KeyUsages::CRLSign),
    ("EncipherOnly", KeyUsages::EncipherOnly),
    ("DecipherOnly", KeyUsages::DecipherOnly),
];

const EXTENDED_KEY_USAGES: [(&str, &str); 14] = [
    ("Any", "2.5.29.37.0"),
    ("ServerAuth", "1.3.6.1.5.5.7.3.1"),
    ("ClientAuth", "1.3.6.1.5.5.7.3.2"),
    ("CodeSigning", "1.3.6.1.5.5.7.3.3"),
    ("EmailProtection", "1.3.6.1.5.5.7.3.4"),
    ("IPSECEndSystem", "1.3.6.1.5.5.7.3.5"),
    ("IPSECTunnel", "1.3.6.1.5.5.7.3.6"),
    ("IPSECUser", "1.3.6.1.5.5.7.3.7"),
    ("TimeStamping", "1.3.6.1.5.5.7.3.8"),
    ("OCSPSigning", "1.3.6.1.5.5.7.3.9"),
    ("MicrosoftServerGatedCrypto", "1.3.6.1.4.1.311.10.3.3"),
    ("NetscapeServerGatedCrypto", "2.16.840.1.113730.4.1"),
    ("MicrosoftCommercialCodeSigning", "1.3.6.1.4.1.311.2.1.22"),
    ("MicrosoftKernelCodeSigning", "1.3.6.1.4.1.311.61.1.1"),
];

/// An extension with its value in DER.
#[derive(Clone)]
pub struct Extension {
    /// The content of its OID.
    pub oid: Vec<u8>,
    critical: bool,
    value: Vec<u8>,
}

impl Extension {
    pub(super) fn new(oid: ObjectIdentifier, critical: bool, value: Vec<u8>) -> Self {
        Self { oid: oid.as_bytes().to_vec(), critical, value }
    }

    /// Returns an extension whose value is a sequence. RFC 5280 allows no empty one.
    pub fn list(oid: ObjectIdentifier, critical: bool, items: Vec<Vec<u8>>) -> Option<Self> {
        (!items.is_empty()).then(|| Self::new(oid, critical, der::sequence(items)))
    }

    /// Copies an extension that was read.
    pub fn copy_of(read: &X509Extension<'_>) -> Self {
        Self { oid: read.oid.as_bytes().to_vec(), critical: read.critical, value: read.value.to_vec() }
    }

    /// Whether the extension has this OID.
    pub fn is(&self, oid: ObjectIdentifier) -> bool {
        self.oid == oid.as_bytes()
    }

    /// Encodes the extension.
    pub fn to_der(&self) -> Vec<u8> {
        let critical = if self.critical { der::encode(&true) } else { Vec::new() };
        der::sequence([
            der::tlv(Tag::ObjectIdentifier, &self.oid),
            critical,
            der::tlv(Tag::OctetString, &self.value),
        ])
    }
}

/// Returns the key usages with these names. As in Vault, other names are ignored.
pub fn usages(names: &[String]) -> Usages {
    let named =
        KEY_USAGES.iter().filter(|(usage, _)| names.iter().any(|name| name.eq_ignore_ascii_case(usage)));
    named.fold(Usages::default(), |all, (_, usage)| all | *usage)
}

/// Returns the extension for key usages, if there are any.
pub fn key_usage(usages: Usages) -> Option<Extension> {
    (!usages.is_empty()).then(|| Extension::new(rfc5280::ID_CE_KEY_USAGE, true, der::encode(&usages)))
}

/// Returns the extension for the extended key usages with these names and OIDs.
pub fn extended_key_usage(names: &[&str], oids: &[String]) -> Option<Extension> {
    let named = EXTENDED_KEY_USAGES
        .iter()
        .filter(|(usage, _)| names.iter().any(|name| name.eq_ignore_ascii_case(usage)));
    let named: Vec<&str> = named.map(|(_, oid)| *oid).collect();
    let all: Vec<&str> = named
        .iter()
        .copied()
        .chain(oids.iter().map(String::as_str).filter(|oid| !named.contains(oid)))
        .collect();
    // RFC 3161, section 2.3.
    let only_time_stamping = all == ["1.3.6.1.5.5.7.3.8"];
    Extension::list(
        rfc5280::ID_CE_EXT_KEY_USAGE,
        only_time_stamping,
        all.into_iter().filter_map(der::oid).collect(),
    )
}

/// Returns the extension that says whether the subject is a CA.
pub fn basic_constraints(ca: bool, path_len_constraint: Option<u8>) -> Extension {
    Extension::new(
        rfc5280::ID_CE_BASIC_CONSTRAINTS,
        true,
        der::encode(&BasicConstraints { ca, path_len_constraint }),
    )
}

/// Returns the extension with the URLs of OCSP responders and of the issuer's certificate.
pub fn authority_access(ocsp: &[String], issuers: &[String]) -> Option<Extension> {
    let access =
        |method: ObjectIdentifier, url| der::sequence([der::encode(&method), der::primitive(URI, url)]);
    let ocsp = ocsp.iter().map(|url| access(rfc5280::ID_AD_OCSP, url));
    let all = ocsp.chain(issuers.iter().map(|url| access(rfc5280::ID_AD_CA_ISSUERS, url)));
    Extension::list(rfc5280::ID_PE_AUTHORITY_INFO_ACCESS, false, all.collect())
}

/// Returns an extension with the URLs of CRLs.
pub fn distribution_points(oid: ObjectIdentifier, urls: &[String]) -> Option<Extension> {
    let point = |url| der::sequence([der::constructed(0, &der::constructed(0, &der::primitive(URI, url)))]);
    Extension::list(oid, false, urls.iter().map(point).collect())
}
