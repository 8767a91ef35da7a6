//! The encodings of certificates and private keys in responses.

use base64::{Engine, prelude::BASE64_STANDARD};
use keystead_keys::{Secret, StoredVersion};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    engines::pki::x509::{Issued, PublicKey, pem},
    logical::{ApiError, json::object},
    secret::SecretString,
};

#[derive(Default, Deserialize, JsonSchema)]
pub struct FormatFields {
    /// Encoding of the response: pem (the default), der in Base64, or pem_bundle with the key and the chain.
    format: Option<String>,
    /// With pkcs8, a private key is in PKCS #8. Otherwise it is in PKCS #1 or SEC 1.
    private_key_format: Option<String>,
}

/// The checked fields. The default is PEM.
#[derive(Clone, Copy, Default)]
pub struct Format {
    is_der: bool,
    is_bundle: bool,
    is_pkcs8: bool,
}

impl FormatFields {
    pub fn parse(&self) -> Result<Format, ApiError> {
        let format = self.format.as_deref().unwrap_or("pem");
        ensure!(
            matches!(format, "pem" | "der" | "pem_bundle"),
            r#"the "format" path parameter must be "pem", "der", or "pem_bundle""#
        );
        let is_pkcs8 = self.private_key_format.as_deref() == Some("pkcs8");
        Ok(Format { is_der: format == "der", is_bundle: format == "pem_bundle", is_pkcs8 })
    }
}

impl Format {
    /// Returns a PEM block or Base64.
    pub fn encode(self, label: &str, der: &[u8]) -> String {
        if self.is_der { BASE64_STANDARD.encode(der) } else { pem(label, der) }
    }

    /// Returns the fields that describe a new certificate. A bundle ends with `chain`.
    pub fn certificate(self, issued: &Issued, issuer: &[u8], chain: &[&[u8]]) -> Map<String, Value> {
        let mut text = self.encode("CERTIFICATE", &issued.der);
        for der in chain.iter().filter(|_| self.is_bundle) {
            text.extend(["\n", &pem("CERTIFICATE", der)]);
        }
        object([
            ("certificate", text.into()),
            ("issuing_ca", self.encode("CERTIFICATE", issuer).into()),
            ("serial_number", issued.serial.as_str().into()),
            ("expiration", issued.not_after_s.into()),
        ])
    }

    /// Returns the field `ca_chain`.
    pub fn chain(self, chain: &[&[u8]]) -> Value {
        chain.iter().map(|der| self.encode("CERTIFICATE", der)).collect()
    }

    /// Returns the field `private_key`.
    pub fn private_key(self, key: &StoredVersion) -> Result<String, ApiError> {
        let (label, der) = match self.is_pkcs8 {
            true => ("PRIVATE KEY", Secret::new(key.private_key_pkcs8()?.to_vec())),
            false => key.private_key_traditional()?,
        };
        Ok(self.encode(label, &der))
    }

    /// Adds a private key to a response. In a bundle, it is also the start of the field `bundle`.
    pub fn add_private_key(
        self,
        key: &StoredVersion,
        bundle: &str,
        data: &mut Map<String, Value>,
    ) -> Result<(), ApiError> {
        data.insert("private_key_type".to_owned(), PublicKey::of(key)?.kind.into());
        if let Some(Value::String(rest)) = data.get_mut(bundle).filter(|_| self.is_bundle) {
            // As in Vault, `private_key_format` does not apply to the bundle.
            let text = SecretString::from(Self::default().private_key(key)?);
            *rest = [text.expose(), rest.as_str()].join("\n");
        }
        data.insert("private_key".to_owned(), self.private_key(key)?.into());
        Ok(())
    }
}
