//! TLS settings of clients of the API port.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConfig, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, OtherError, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::extensions::GeneralName;
use x509_parser::public_key::PublicKey;
use zeroize::Zeroizing;

use crate::keys::{certificates_from_pem, certified_key, read_file};
use crate::peer::parse_certificate;
use crate::{Error, Result, provider, public_key, system_roots};

/// Minimum size of an RSA key in bits. rustls refuses smaller keys.
const MIN_RSA_BITS: usize = 2048;

/// TLS settings of a client of the API port: the command line, or a node that joins a cluster.
///
/// `ca_file`, `ca_path` and `ca_pem` add up. If none is set, the client trusts [`system_roots()`].
#[derive(Clone, Default)]
pub struct ClientTls {
    /// PEM bundle of trusted certificates (`VAULT_CACERT`, `leader_ca_cert_file`).
    pub ca_file: Option<PathBuf>,
    /// Directory of PEM files with trusted certificates (`VAULT_CAPATH`).
    pub ca_path: Option<PathBuf>,
    /// Trusted certificates as PEM text (`leader_ca_cert`).
    pub ca_pem: Option<String>,
    /// PEM file with the client's certificate chain.
    pub client_cert: Option<PathBuf>,
    /// PEM file with the client's private key.
    pub client_key: Option<PathBuf>,
    /// The client's certificate chain as PEM text.
    pub client_cert_pem: Option<String>,
    /// The client's private key as PEM text.
    pub client_key_pem: Option<Zeroizing<String>>,
    /// Name to expect in the server's certificate instead of the host in the address.
    pub server_name: Option<String>,
    /// Accept any server certificate. The handshake still proves that the server holds its key.
    pub skip_verify: bool,
}

impl ClientTls {
    /// Builds the rustls client configuration: TLS 1.2 and 1.3, ALPN `http/1.1`.
    ///
    /// # Errors
    /// [`Error::ReadFile`], [`Error::Invalid`] or [`Error::KeyMismatch`], each naming the file.
    pub fn build(&self) -> Result<Arc<ClientConfig>> {
        let mut config = self.build_without_alpn(rustls::DEFAULT_VERSIONS)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    /// Builds the configuration for another protocol than HTTP, with these versions of TLS.
    ///
    /// # Errors
    /// As for [`build`](Self::build).
    pub fn build_without_alpn(
        &self,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Result<ClientConfig> {
        let provider = provider();
        let versions =
            ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions)?;
        let verifier: Arc<dyn ServerCertVerifier> = if self.skip_verify {
            Arc::new(AnyServerVerifier { provider: Arc::clone(&provider) })
        } else {
            let anchors = TrustAnchors::load(self)?;
            let name = self.server_name.as_deref().map(parse_server_name).transpose()?;
            Arc::new(TrustedServerVerifier { anchors, name, provider: Arc::clone(&provider) })
        };
        let builder = versions.dangerous().with_custom_certificate_verifier(verifier);
        Ok(match self.client_certificate()? {
            Some(certified) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified))),
            None => builder.with_no_client_auth(),
        })
    }

    /// Returns the name to verify in the certificate of the server at `host`.
    /// That is the configured name, or else the host.
    ///
    /// The host may be an IP address with or without brackets.
    pub fn server_name_for(&self, host: &str) -> Result<ServerName<'static>> {
        parse_server_name(self.server_name.as_deref().unwrap_or(host))
    }

    fn client_certificate(&self) -> Result<Option<CertifiedKey>> {
        let cert =
            Pem::load(self.client_cert_pem.as_deref(), self.client_cert.as_deref(), "client certificate")?;
        let key_text = self.client_key_pem.as_ref().map(|pem| pem.as_str());
        let key = Pem::load(key_text, self.client_key.as_deref(), "client key")?;
        match (cert, key) {
            (None, None) => Ok(None),
            (Some(cert), Some(key)) => {
                certified_key(&cert.text, &cert.origin, &key.text, &key.origin).map(Some)
            }
            (Some(cert), None) => {
                Err(Error::invalid(cert.origin, "has no private key; configure the client key too"))
            }
            (None, Some(key)) => {
                Err(Error::invalid(key.origin, "has no certificate; configure the client certificate too"))
            }
        }
    }
}

/// A PEM text with its source, which errors name.
struct Pem {
    text: Zeroizing<Vec<u8>>,
    origin: String,
}

impl Pem {
    fn load(text: Option<&str>, file: Option<&Path>, role: &str) -> Result<Option<Pem>> {
        match (text, file) {
            (Some(text), _) => Ok(Some(Pem {
                text: Zeroizing::new(text.as_bytes().to_vec()),
                origin: format!("the {role}"),
            })),
            (None, Some(path)) => {
                Ok(Some(Pem { text: read_file(path)?, origin: path.display().to_string() }))
            }
            (None, None) => Ok(None),
        }
    }
}

fn parse_server_name(name: &str) -> Result<ServerName<'static>> {
    let bare = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(name);
    ServerName::try_from(bare.to_owned()).map_err(|_| {
        Error::invalid("TLS server name", format!("{name:?} is neither a DNS name nor an IP address"))
    })
}

/// The certificates that a client trusts.
struct TrustAnchors {
    roots: RootCertStore,
    /// The certificates of `roots`. A server may present one of them as its own.
    certificates: Vec<CertificateDer<'static>>,
    /// Whether they are the roots of the system, which include public CAs.
    are_of_system: bool,
}

impl TrustAnchors {
    fn load(tls: &ClientTls) -> Result<TrustAnchors> {
        let mut configured = Vec::new();
        if let Some(pem) = &tls.ca_pem {
            configured.extend(anchors_from_pem(pem.as_bytes(), "the CA certificate")?);
        }
        if let Some(path) = &tls.ca_file {
            configured.extend(anchors_from_pem(&read_file(path)?, &path.display().to_string())?);
        }
        if let Some(directory) = &tls.ca_path {
            configured.extend(anchors_from_directory(directory)?);
        }
        let are_of_system = tls.ca_pem.is_none() && tls.ca_file.is_none() && tls.ca_path.is_none();
        let certificates = if are_of_system { system_roots() } else { configured };
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        Ok(TrustAnchors { roots, certificates, are_of_system })
    }
}

/// Reads trusted certificates. An unusable one is an error, because the operator configured it.
fn anchors_from_pem(pem: &[u8], origin: &str) -> Result<Vec<CertificateDer<'static>>> {
    let certificates = certificates_from_pem(pem, origin)?;
    for certificate in &certificates {
        webpki::anchor_from_trusted_cert(certificate).map_err(|reason| {
            Error::invalid(origin, format!("contains an unreadable certificate: {reason}"))
        })?;
    }
    Ok(certificates)
}

/// Reads the certificates of all files in a directory. Files without certificates are skipped.
fn anchors_from_directory(directory: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let mut anchors = Vec::new();
    let entries = fs::read_dir(directory).map_err(|source| Error::read_file(directory, source))?;
    for entry in entries {
        let path = entry.map_err(|source| Error::read_file(directory, source))?.path();
        if !path.is_file() {
            continue;
        }
        let pem = read_file(&path)?;
        if let Ok(found) = anchors_from_pem(&pem, &path.display().to_string()) {
            anchors.extend(found);
        }
    }
    if anchors.is_empty() {
        return Err(Error::invalid(
            directory.display().to_string(),
            "contains no file with a CA certificate in PEM",
        ));
    }
    Ok(anchors)
}

/// Accepts servers whose certificate has the right name and is trusted or signed by a trusted CA.
struct TrustedServerVerifier {
    anchors: TrustAnchors,
    name: Option<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
}

impl TrustedServerVerifier {
    /// Refuses a chain in which a CA has a weak key. webpki reports only a bad signature for it.
    fn refuse_weak_issuers(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        let chain = intermediates.iter().chain([end_entity]).filter_map(|der| parse_certificate(der).ok());
        let issuers: Vec<_> = chain.map(|parsed| parsed.issuer().as_raw().to_vec()).collect();
        let is_issuer = |der: &CertificateDer<'_>| {
            parse_certificate(der)
                .is_ok_and(|parsed| issuers.iter().any(|name| name == parsed.subject().as_raw()))
        };
        intermediates.iter().try_for_each(refuse_weak_key)?;
        self.anchors.certificates.iter().filter(|der| is_issuer(der)).try_for_each(refuse_weak_key)
    }

    /// Verifies a server certificate that is itself configured as trusted.
    ///
    /// Many self-signed server certificates are CA:TRUE, and webpki refuses those for servers. As
    /// the operator configured this certificate, there is no chain to verify. Dates and purpose are
    /// checked here, the name by the caller, and possession of the key by the handshake.
    fn verify_anchor(&self, end_entity: &CertificateDer<'_>, now: UnixTime) -> Result<(), rustls::Error> {
        let parsed = parse_certificate(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        let now = i64::try_from(now.as_secs()).map_err(|_| CertificateError::Expired)?;
        if now < parsed.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > parsed.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        match parsed.extended_key_usage() {
            Ok(None) => Ok(()),
            Ok(Some(usage)) if usage.value.server_auth || usage.value.any => Ok(()),
            Ok(Some(_)) => Err(CertificateError::InvalidPurpose.into()),
            Err(_) => Err(CertificateError::BadEncoding.into()),
        }
    }
}

impl fmt::Debug for TrustedServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrustedServerVerifier").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ServerCertVerifier for TrustedServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        refuse_weak_key(end_entity)?;
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if self.anchors.certificates.contains(end_entity) {
            self.verify_anchor(end_entity, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.anchors.roots,
                intermediates,
                now,
                self.provider.signature_verification_algorithms.all,
            )
            .or_else(|error| self.refuse_weak_issuers(end_entity, intermediates).and(Err(error)))?;
        }
        let name = self.name.as_ref().unwrap_or(server_name);
        if self.anchors.are_of_system || !matches_short_wildcard(end_entity, name) {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    public_key::verify_signatures!();
}

/// Refuses a certificate with a short RSA key, with an error that names its size.
fn refuse_weak_key(certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
    let Ok(parsed) = parse_certificate(certificate) else { return Ok(()) };
    let Ok(PublicKey::RSA(key)) = parsed.public_key().parsed() else { return Ok(()) };
    let bits = 8 * key.modulus.iter().skip_while(|byte| **byte == 0).count();
    if bits >= MIN_RSA_BITS {
        return Ok(());
    }
    let error = Error::invalid(
        format!("certificate {:?}", parsed.subject().to_string()),
        format!("its RSA key has only {bits} bits; replace it with a key of at least {MIN_RSA_BITS} bits"),
    );
    Err(CertificateError::Other(OtherError(Arc::new(error))).into())
}

/// Whether a name such as `vault-0.vault-internal` matches `*.vault-internal` in a certificate.
///
/// webpki ignores a wildcard before a single label, because no public CA may issue `*.com`. Go
/// accepts it, and Vault's guides for Kubernetes use it. So it counts if the operator chose the CA.
fn matches_short_wildcard(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let ServerName::DnsName(name) = name else { return false };
    let name: &str = name.as_ref();
    let domain = name.trim_end_matches('.').split_once('.').map(|(_, domain)| domain);
    let Some(domain) = domain.filter(|domain| !domain.contains('.')) else { return false };
    let Ok(parsed) = parse_certificate(certificate) else { return false };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return false };
    let wildcard = format!("*.{domain}");
    let mut names = names.value.general_names.iter();
    names.any(|own| matches!(own, GeneralName::DNSName(own) if own.eq_ignore_ascii_case(&wildcard)))
}

/// Accepts any server that holds the key of its certificate (`-tls-skip-verify`).
struct AnyServerVerifier {
    provider: Arc<CryptoProvider>,
}

impl fmt::Debug for AnyServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AnyServerVerifier")
    }
}

impl ServerCertVerifier for AnyServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        refuse_weak_key(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    public_key::verify_signatures!();
}
