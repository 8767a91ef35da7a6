//! A CA for the API ports of a test cluster.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::Arc,
};

use keystead_tls::{ClientTls, issue};
use rustls::ClientConfig;

use crate::{Error, Result};

/// Validity of test certificates in days.
const DAYS: u32 = 7;

/// A CA for the API certificates of test nodes, which it writes to a directory.
pub struct Pki {
    directory: PathBuf,
    ca_pem: String,
    ca_key: String,
    client: Arc<ClientConfig>,
}

/// Paths of a certificate and its private key.
#[derive(Debug, Clone)]
pub struct CertFiles {
    /// The certificate in PEM.
    pub cert: PathBuf,
    /// The private key in PEM.
    pub key: PathBuf,
}

impl Pki {
    /// Creates a CA and writes its certificate to `directory`.
    ///
    /// # Errors
    /// [`Error::Tls`] and [`Error::Io`].
    pub fn new(directory: &Path) -> Result<Self> {
        let (ca_pem, ca_key) = issue::create_ca("Keystead test CA")?;
        std::fs::create_dir_all(directory).map_err(Error::io("directory for certificates"))?;
        let file = directory.join("ca.pem");
        std::fs::write(&file, &ca_pem).map_err(Error::io("ca.pem"))?;
        let client = ClientTls { ca_file: Some(file), ..ClientTls::default() }.build()?;
        Ok(Self { directory: directory.into(), ca_pem, ca_key: ca_key.to_string(), client })
    }

    /// Returns the path of the CA certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.directory.join("ca.pem")
    }

    /// Returns the CA certificate in PEM.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Issues a certificate for `localhost` and 127.0.0.1 and writes it to `<name>.pem`.
    ///
    /// # Errors
    /// [`Error::Tls`] and [`Error::Io`].
    pub fn issue(&self, name: &str) -> Result<CertFiles> {
        self.issue_for(name, IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    /// Like [`issue`](Self::issue), but for another IP address.
    ///
    /// # Errors
    /// [`Error::Tls`] and [`Error::Io`].
    pub fn issue_for(&self, name: &str, address: IpAddr) -> Result<CertFiles> {
        let dns = ["localhost".to_owned()];
        let ips = [address];
        let (cert, key) = issue::issue_certificate(&self.ca_pem, &self.ca_key, &dns, &ips, DAYS)?;
        let files = CertFiles {
            cert: self.directory.join(format!("{name}.pem")),
            key: self.directory.join(format!("{name}-key.pem")),
        };
        std::fs::write(&files.cert, cert).map_err(Error::io("certificate"))?;
        std::fs::write(&files.key, key.as_bytes()).map_err(Error::io("key"))?;
        Ok(files)
    }

    /// Returns the TLS configuration of a client that trusts this CA.
    pub fn client(&self) -> Arc<ClientConfig> {
        self.client.clone()
    }
}
