//! Certificate requests (RFC 2986) and certificate chains of a version.

use std::fmt::Display;

use x509_cert::{
    Certificate,
    der::{
        self, Any, Decode, DecodeOwned, Encode, Reader, SliceReader, Tagged,
        asn1::{AnyRef, BitString},
    },
    ext::pkix::BasicConstraints,
    request::{self, CertReq, CertReqInfo},
    spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned},
};

use crate::{
    Error, HashAlgorithm, Key, KeyType, RsaScheme, SignOptions, StoredVersion, Version,
    encoding::{decode_pem, encode_pem},
    error::ensure,
    public_key::{algorithm_identifier, oid},
    signature::sign_with_version,
};

/// Maximum nesting of values. A certificate with the parameters of RSA-PSS has eight levels.
const MAX_DEPTH: usize = 16;
/// Maximum number of elements in one sequence or set. `der` sorts a set in quadratic time.
const MAX_ELEMENTS: usize = 64;

/// Returns a certificate request in PEM, for the version that [`Key::version_to_certify`] has named.
///
/// It has the subject and the attributes of the request `template_pem`, which can be empty.
pub fn create_csr(key: &Key, version: &Version, template_pem: &str) -> Result<String, Error> {
    ensure!(
        !version.stored().is_public_only(),
        "could not create the csr: private key not imported for key version selected"
    );
    let failed = Error::failed_to::<der::Error>("encode the certificate request");
    let (subject, attributes) = match template_pem {
        "" => Default::default(),
        _ => parse_request(template_pem).map(|info| (info.subject, info.attributes))?,
    };
    let public_key =
        SubjectPublicKeyInfoOwned::from_der(&version.stored().public_key()?.to_der()?).map_err(&failed)?;
    let info = CertReqInfo { version: request::Version::V1, subject, public_key, attributes };
    let (algorithm, hash) = signature_algorithm(key.key_type);
    let options = SignOptions { hash, scheme: RsaScheme::Pkcs1v15, ..Default::default() };
    let (signature, _) = sign_with_version(version, &info.to_der().map_err(&failed)?, &options)?;
    let request = CertReq { info, algorithm, signature: BitString::from_bytes(&signature).map_err(&failed)? };
    Ok(encode_pem("CERTIFICATE REQUEST", &request.to_der().map_err(&failed)?).to_string())
}

/// Returns the record of a version with a new certificate chain.
///
/// The first certificate must have the public key of the version, and the others must be CAs. The
/// signatures and dates in the chain are not checked.
pub fn with_certificate_chain(key: &Key, version: &Version, chain_pem: &str) -> Result<StoredVersion, Error> {
    ensure!(!key.is_derived(), "operation not supported on keys with derivation enabled");
    let blocks = decode_pem(chain_pem).filter(|blocks| !blocks.is_empty() || chain_pem.trim().is_empty());
    let blocks = blocks.ok_or_else(|| Error::invalid("could not decode PEM block in certificate chain"))?;
    let certificates =
        blocks.iter().filter(|(label, _)| matches!(*label, "CERTIFICATE" | "X509 CERTIFICATE"));
    let certificate_chain: Vec<_> = certificates.map(|(_, der)| der.to_vec()).collect();
    ensure!(
        !certificate_chain.is_empty(),
        "provided certificate chain did not contain any valid PEM certificate"
    );
    let stored = StoredVersion { certificate_chain, ..version.stored().clone() };
    check_chain(&stored)
        .map_err(|error| Error::Invalid(format!("failed to persist certificate chain: {error}")))?;
    Ok(stored)
}

impl Version {
    /// The certificate chain as PEM blocks, or an empty text.
    pub fn certificate_chain_pem(&self) -> String {
        let blocks =
            self.stored().certificate_chain.iter().map(|der| encode_pem("CERTIFICATE", der).to_string());
        blocks.collect::<String>().trim_end().to_owned()
    }
}

/// Checks that the certificate chain of a version fits its public key.
pub(crate) fn check_chain(version: &StoredVersion) -> Result<(), Error> {
    fn malformed(error: impl Display) -> Error {
        Error::Invalid(format!("failed to parse certificate in certificate chain: {error}"))
    }
    for (position, der) in version.certificate_chain.iter().enumerate() {
        let certificate = decode_der::<Certificate>(der).map_err(malformed)?.tbs_certificate;
        let is_ca =
            certificate.get::<BasicConstraints>().map_err(malformed)?.map(|(_, constraints)| constraints.ca);
        if position > 0 {
            ensure!(
                is_ca != Some(false),
                "provided certificate chain contains more than one leaf certificate"
            );
            continue;
        }
        ensure!(is_ca != Some(true), "certificate in the first position is not a leaf certificate");
        ensure!(
            certificate.subject_public_key_info.to_der().map_err(malformed)?
                == version.public_key()?.to_der()?,
            "leaf certificate public key does not match the key version selected"
        );
    }
    Ok(())
}

fn parse_request(pem: &str) -> Result<CertReqInfo, Error> {
    let blocks = decode_pem(pem).unwrap_or_default();
    let (_, der) =
        blocks.first().ok_or_else(|| Error::invalid("could not decode PEM certificate request"))?;
    decode_der::<CertReq>(der)
        .map(|request| request.info)
        .map_err(|error| Error::Invalid(format!("invalid certificate request: {error}")))
}

/// Decodes DER from a client, in time and memory proportional to its size.
///
/// The owned types of `der` allocate the declared length of a value, up to 256 MiB, before they
/// read it. So the lengths are checked first.
///
/// # Errors
/// [`Error::Invalid`] if `der` is malformed.
pub fn decode_der<T: DecodeOwned>(der: &[u8]) -> Result<T, Error> {
    check_structure(der, 0)?;
    T::from_der(der).map_err(invalid_der)
}

/// Checks that each value in `content` fits into its container, without an allocation.
fn check_structure(content: &[u8], depth: usize) -> Result<(), Error> {
    /// The depth and the primitive form of the tag of the attributes of a request.
    const PRIMITIVE_ATTRIBUTES: (usize, u8) = (2, 0x80);
    ensure!(depth <= MAX_DEPTH, "its values are nested too deeply");
    let mut reader = SliceReader::new(content).map_err(invalid_der)?;
    let mut count = 0;
    while !reader.is_finished() {
        count += 1;
        ensure!(count <= MAX_ELEMENTS, "a sequence or set has more than {MAX_ELEMENTS} elements");
        // Positions in errors would count from the start of the container, so they are dropped.
        let value = AnyRef::decode(&mut reader).map_err(|error| invalid_der(error.kind().into()))?;
        // `der` decodes the content of an implicit tag before it checks the constructed bit.
        if value.tag().is_constructed() || (depth, value.tag().octet()) == PRIMITIVE_ATTRIBUTES {
            check_structure(value.value(), depth + 1)?;
        }
    }
    Ok(())
}

fn invalid_der(error: der::Error) -> Error {
    Error::Invalid(error.to_string())
}

/// The signature algorithm of a request (RFC 4055, RFC 5758), and its hash function.
fn signature_algorithm(key_type: KeyType) -> (AlgorithmIdentifierOwned, HashAlgorithm) {
    let (oid, hash) = match key_type {
        KeyType::EcdsaP256 | KeyType::EcdsaSecp256k1 => (oid("1.2.840.10045.4.3.2"), HashAlgorithm::Sha256),
        KeyType::EcdsaP384 => (oid("1.2.840.10045.4.3.3"), HashAlgorithm::Sha384),
        KeyType::EcdsaP521 => (oid("1.2.840.10045.4.3.4"), HashAlgorithm::Sha512),
        _ if key_type.is_rsa() => (oid("1.2.840.113549.1.1.11"), HashAlgorithm::Sha256),
        // Ed25519 and ML-DSA have one identifier for keys and signatures, and hash for themselves.
        _ => (algorithm_identifier(key_type).oid, HashAlgorithm::default()),
    };
    (AlgorithmIdentifierOwned { oid, parameters: key_type.is_rsa().then(Any::null) }, hash)
}
