//! TLS to a database. A connection that has certificates never falls back to plain text.

use std::{path::PathBuf, sync::Arc};

use keystead_tls::{ClientTls, certificates_from_pem, system_roots};
use mysql_async::{ClientIdentity, SslOpts};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio_postgres::config::SslMode;

use super::{Address, Connection, Dialect, Error};

const CONTRADICTION: &str =
    "connection_url disables TLS, but the connection has certificates; remove one of them";

/// Checks the certificates and the key in the fields of a connection.
pub fn check(connection: &Connection) -> Result<(), String> {
    let tls = ClientTls { skip_verify: true, ..settings(connection) };
    if tls.ca_pem.is_some() && trusted(&tls).is_err() {
        return Err(match connection.dialect() {
            Dialect::Postgres => "unable to add CA to cert pool".to_owned(),
            Dialect::Mysql => "failed to append CA to client options".to_owned(),
        });
    }
    if tls.client_cert_pem.is_some() != tls.client_key_pem.is_some() {
        return Err(r#"both "sslcert" and "sslkey" are required"#.to_owned());
    }
    tls.build().map(drop).map_err(|error| format!("unable to load cert: {error}"))
}

/// Takes the options for TLS from the address of a PostgreSQL server.
pub fn for_postgres(
    address: &mut Address,
    connection: &Connection,
) -> Result<(SslMode, ClientConfig), Error> {
    let mut tls = settings(connection);
    let [ca, certificate, key] = ["sslrootcert", "sslcert", "sslkey"].map(|name| address.take(name));
    let has_ca = tls.ca_pem.is_some() || ca.is_some();
    let has_certificates = has_ca || tls.client_cert_pem.is_some() || certificate.is_some();
    if address.take("sslinline").as_deref() == Some("true") {
        tls.ca_pem = tls.ca_pem.or(ca);
        tls.client_cert_pem = tls.client_cert_pem.or(certificate);
        tls.client_key_pem = tls.client_key_pem.or(key.map(Into::into));
    } else {
        tls.ca_file = file(ca.filter(|ca| ca != "system" && tls.ca_pem.is_none()))?;
        (tls.client_cert, tls.client_key) = (file(certificate)?, file(key)?);
    }
    let mode = address.take("sslmode").unwrap_or_else(|| "prefer".to_owned());
    let ssl_mode = match mode.as_str() {
        "disable" if has_certificates => return Err(Error::no_effect(CONTRADICTION)),
        "disable" => SslMode::Disable,
        "allow" | "prefer" if !has_certificates => SslMode::Prefer,
        "allow" | "prefer" | "require" | "verify-ca" | "verify-full" => SslMode::Require,
        _ => return Err(Error::no_effect("sslmode is invalid; use verify-full, for example")),
    };
    tls.skip_verify = !has_ca && !mode.starts_with("verify");
    let mut config = tls.build_without_alpn(rustls::DEFAULT_VERSIONS).map_err(Error::no_effect)?;
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    // Anyone can get a certificate from a public CA, so there the name is always checked.
    let has_own_ca = tls.ca_pem.is_some() || tls.ca_file.is_some();
    if has_own_ca && tls.server_name.is_none() && ["require", "verify-ca"].contains(&mode.as_str()) {
        config.dangerous().set_certificate_verifier(Arc::new(AnyName::new(trusted(&tls)?)?));
    }
    Ok((ssl_mode, config))
}

/// Takes the option `tls` from the address of a MySQL server. Also returns whether TLS is optional.
pub fn for_mysql(address: &mut Address, connection: &Connection) -> Result<(Option<SslOpts>, bool), Error> {
    let tls = settings(connection);
    let has_certificates = tls.ca_pem.is_some() || tls.client_cert_pem.is_some();
    let mode = address.take("tls").unwrap_or_default().to_lowercase();
    let skip_verify = match (mode.as_str(), has_certificates) {
        ("false" | "0", true) => return Err(Error::no_effect(CONTRADICTION)),
        (_, true) | ("true" | "1", false) => connection.tls_skip_verify,
        ("skip-verify" | "preferred", false) => true,
        ("" | "false" | "0", false) => return Ok((None, true)),
        _ => return Err(Error::no_effect("tls must be true, false, skip-verify or preferred")),
    };
    let roots = if skip_verify { Vec::new() } else { trusted(&tls)? };
    let identity = tls.client_cert_pem.zip(tls.client_key_pem).map(|(certificate, key)| {
        ClientIdentity::new(certificate.into_bytes().into(), key.as_bytes().to_vec().into())
    });
    let options = SslOpts::default()
        .with_root_certs(roots.iter().map(|root| root.to_vec().into()).collect())
        // The library needs some roots even if it does not use them.
        .with_disable_built_in_roots(!skip_verify)
        .with_danger_accept_invalid_certs(skip_verify)
        .with_danger_tls_hostname_override(tls.server_name)
        .with_client_identity(identity);
    let may_fall_back = mode == "preferred" || address.take_flag("allowFallbackToPlaintext") == Some(true);
    Ok((Some(options), may_fall_back && !has_certificates))
}

/// Replaces the error of a handshake by one with a remedy, if the cause is a limit of rustls.
pub fn explain(message: String) -> String {
    if !message.contains("UnsupportedCertVersion") {
        return message;
    }
    "the server has an X.509 version 1 certificate, which is not supported; issue it again with an extension such as \
     subjectAltName"
        .to_owned()
}

fn settings(connection: &Connection) -> ClientTls {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let both = || text(connection.tls_certificate_key.expose());
    ClientTls {
        ca_pem: text(&connection.tls_ca),
        client_cert_pem: text(&connection.tls_certificate).or_else(both),
        client_key_pem: text(connection.private_key.expose()).or_else(both).map(Into::into),
        server_name: text(&connection.tls_server_name),
        ..ClientTls::default()
    }
}

/// Refuses a device or a huge file. The error has no path, because that could be a misplaced key.
fn file(path: Option<String>) -> Result<Option<PathBuf>, Error> {
    let is_usable = |path| std::fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() < 1 << 20);
    match path.as_ref().is_none_or(is_usable) {
        true => Ok(path.map(PathBuf::from)),
        false => Err(Error::no_effect("sslrootcert, sslcert and sslkey must name PEM files on each node")),
    }
}

fn trusted(tls: &ClientTls) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = match (&tls.ca_pem, &tls.ca_file) {
        (Some(pem), _) => pem.clone().into_bytes(),
        (None, Some(path)) => std::fs::read(path).map_err(Error::no_effect)?,
        (None, None) => return Ok(system_roots()),
    };
    certificates_from_pem(&pem, "the CA").map_err(Error::no_effect)
}

/// PostgreSQL's `verify-ca`: the certificate of the server must be trusted, but can have any name.
#[derive(Debug)]
struct AnyName {
    trusted: Vec<CertificateDer<'static>>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl AnyName {
    fn new(trusted: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let verifier = WebPkiServerVerifier::builder(Arc::new(roots)).build().map_err(Error::no_effect)?;
        Ok(Self { trusted, verifier })
    }
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext, Other};
        use rustls::Error::InvalidCertificate;
        match self.verifier.verify_server_cert(certificate, chain, name, ocsp, now) {
            // rustls checks the name last.
            Err(InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => {}
            // A self-signed certificate is often marked as a CA, which rustls refuses for a server.
            Err(InvalidCertificate(Other(_)))
                if self.trusted.iter().any(|root| root[..] == certificate[..]) => {}
            result => return result,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
