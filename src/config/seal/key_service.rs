//! `seal "awskms"` and `seal "transit"`, and the reader of parameters that other seals use, too.
//!
//! Parameters and variables have the names of Vault, and its precedence: variables override the
//! file, except for the address, the token and the TLS settings of a transit seal. If there are
//! several seals of a type, the file has precedence for all parameters, because a variable cannot be
//! meant for all seals.

use std::path::PathBuf;

use zeroize::Zeroizing;

use super::{SettingsFault, secret_source::SecretSource};
use crate::config::{
    address::api_url,
    environment,
    error::ConfigError,
    section::{KeySupport::Supported, Keys, Section},
    value,
};

/// The block `seal "awskms"`: a key in AWS KMS.
#[derive(Debug, Clone)]
pub struct AwsKmsConfig {
    /// AWS region of the key.
    pub region: String,
    /// Id, ARN or alias of the key.
    pub key_id: String,
    /// URL of the KMS API.
    pub endpoint: String,
    /// Credentials of an AWS account. `None` uses the IAM role of the machine.
    pub credentials: Option<AwsCredentials>,
}

/// Access key of an AWS account.
#[derive(Debug, Clone)]
pub struct AwsCredentials {
    /// Id of the access key.
    pub access_key: SecretSource,
    /// The secret access key.
    pub secret_key: SecretSource,
    /// Token of temporary credentials.
    pub session_token: Option<SecretSource>,
}

/// The block `seal "transit"`: a key in the transit engine of another vault.
#[derive(Debug, Clone)]
pub struct TransitConfig {
    /// URL of the other vault.
    pub address: String,
    /// Token for the other vault. `None` if a proxy at `address` adds one.
    pub token: Option<SecretSource>,
    /// Whether to leave the renewal of the token to another program.
    pub disable_renewal: bool,
    /// Name of the transit key.
    pub key_name: String,
    /// Prefix of the key ids that are stored with wrapped keys: `<prefix><key version>`.
    pub key_id_prefix: String,
    /// Path of the transit secrets engine, without a slash at the end.
    pub mount_path: String,
    /// Namespace of the transit secrets engine.
    pub namespace: Option<String>,
    /// PEM file with trusted certificates. By default, the system's are trusted.
    pub tls_ca_cert: Option<PathBuf>,
    /// PEM file with the certificate of this client.
    pub tls_client_cert: Option<PathBuf>,
    /// PEM file with the private key of this client.
    pub tls_client_key: Option<PathBuf>,
    /// Name to expect in the server's certificate instead of the host in `address`.
    pub tls_server_name: Option<String>,
    /// Whether to accept any certificate.
    pub tls_skip_verify: bool,
}

/// The known keys of the block `seal "awskms"`.
pub(in crate::config) const AWS_KMS_KEYS: Keys = &[
    ("region", Supported),
    ("access_key", Supported),
    ("secret_key", Supported),
    ("session_token", Supported),
    ("kms_key_id", Supported),
    ("endpoint", Supported),
];

/// The known keys of the block `seal "transit"`.
pub(in crate::config) const TRANSIT_KEYS: Keys = &[
    ("address", Supported),
    ("token", Supported),
    ("disable_renewal", Supported),
    ("key_name", Supported),
    ("key_id_prefix", Supported),
    ("mount_path", Supported),
    ("namespace", Supported),
    ("tls_ca_cert", Supported),
    ("tls_client_cert", Supported),
    ("tls_client_key", Supported),
    ("tls_server_name", Supported),
    ("tls_skip_verify", Supported),
];

/// Reads the parameters of a seal from its block and from environment variables.
pub(in crate::config) struct Parameters<'s, 't> {
    pub(in crate::config) section: Option<&'s Section<'t>>,
    pub(in crate::config) env: &'s dyn Fn(&str) -> Option<String>,
    /// Whether environment variables override the block, or only add what it lacks.
    pub(in crate::config) variables_first: bool,
    /// Whether only the block counts. `env://` works in any case.
    pub(in crate::config) ignores_variables: bool,
}

impl Parameters<'_, '_> {
    /// Reads the parameters of `seal "awskms"`.
    pub(in crate::config) fn aws_kms(&self) -> Result<AwsKmsConfig, SettingsFault> {
        let needs = |what: &str| SettingsFault::Missing(format!("seal \"awskms\" needs {what}"));
        let secret = |key, variable| self.secret(key, "awskms", self.variables_first, variable);
        let credentials = match (
            secret("access_key", "AWS_ACCESS_KEY_ID")?,
            secret("secret_key", "AWS_SECRET_ACCESS_KEY")?,
        ) {
            (Some(access_key), Some(secret_key)) => {
                // The token in the environment belongs to the access key there.
                let other_key = !self.variables_first && self.has("access_key");
                let variable = if other_key { "" } else { "AWS_SESSION_TOKEN" };
                let session_token = secret("session_token", variable)?;
                Some(AwsCredentials { access_key, secret_key, session_token })
            }
            (None, None) => None,
            (Some(_), None) => return Err(needs("\"secret_key\" to use \"access_key\"")),
            (None, Some(_)) => return Err(needs("\"access_key\" to use \"secret_key\"")),
        };
        let key_id = self.text("kms_key_id", &["VAULT_AWSKMS_SEAL_KEY_ID"])?;
        let key_id = key_id.ok_or_else(|| needs("\"kms_key_id\", the id, ARN or alias of the key"))?;
        let region =
            self.parsed("region", self.variables_first, &["AWS_REGION", "AWS_DEFAULT_REGION"], region)?;
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = self.parsed("endpoint", self.variables_first, &["AWS_KMS_ENDPOINT"], api_url)?;
        let endpoint = endpoint.unwrap_or_else(|| {
            let china = if region.starts_with("cn-") { ".cn" } else { "" };
            format!("https://kms.{region}.amazonaws.com{china}")
        });
        Ok(AwsKmsConfig { region, key_id, endpoint, credentials })
    }

    /// Reads the parameters of `seal "transit"`.
    pub(in crate::config) fn transit(&self) -> Result<TransitConfig, SettingsFault> {
        let needs = |what: &str| SettingsFault::Missing(format!("seal \"transit\" needs {what}"));
        let address = self.parsed("address", false, &["VAULT_ADDR"], api_url)?;
        let address = address.ok_or_else(|| needs("\"address\", the URL of the other vault"))?;
        let key_name = self.text("key_name", &["VAULT_TRANSIT_SEAL_KEY_NAME"])?;
        let key_name = key_name.ok_or_else(|| needs("\"key_name\", the name of the transit key"))?;
        let mount_path = self.text("mount_path", &["VAULT_TRANSIT_SEAL_MOUNT_PATH"])?;
        let mount_path = mount_path.unwrap_or_else(|| "transit".to_owned()).trim_matches('/').to_owned();
        let prefix = self.text("key_id_prefix", &[])?.unwrap_or_else(|| key_name.clone());
        let renewal = &["VAULT_TRANSIT_SEAL_DISABLE_RENEWAL"];
        let disable_renewal =
            self.parsed("disable_renewal", self.variables_first, renewal, value::boolean)?;
        // As in Vault, one TLS setting in the file means that all are taken from there.
        let tls = ["tls_ca_cert", "tls_client_cert", "tls_client_key", "tls_server_name", "tls_skip_verify"];
        let tls_in_file = tls.iter().any(|key| self.has(key));
        let tls = |key, variable| {
            let variables: &[&str] = if tls_in_file { &[] } else { &[variable] };
            self.text(key, variables)
        };
        let skip: &[&str] = if tls_in_file { &[] } else { &["VAULT_SKIP_VERIFY"] };
        Ok(TransitConfig {
            address,
            token: self.secret("token", "transit", false, "VAULT_TOKEN")?,
            disable_renewal: disable_renewal.unwrap_or(false),
            key_id_prefix: format!("{}/", prefix.trim_end_matches('/')),
            key_name,
            mount_path,
            namespace: self.text("namespace", &["VAULT_NAMESPACE"])?,
            tls_ca_cert: tls("tls_ca_cert", "VAULT_CACERT")?.map(PathBuf::from),
            tls_client_cert: tls("tls_client_cert", "VAULT_CLIENT_CERT")?.map(PathBuf::from),
            tls_client_key: tls("tls_client_key", "VAULT_CLIENT_KEY")?.map(PathBuf::from),
            tls_server_name: tls("tls_server_name", "VAULT_TLS_SERVER_NAME")?,
            tls_skip_verify: self.parsed("tls_skip_verify", false, skip, value::boolean)?.unwrap_or(false),
        })
    }

    fn has(&self, key: &str) -> bool {
        self.section.is_some_and(|section| section.location(key).is_some())
    }

    /// Reads a name that becomes a part of a URL.
    pub(super) fn name(&self, key: &str, variables: &[&str]) -> Result<Option<String>, ConfigError> {
        self.parsed(key, self.variables_first, variables, |text| {
            let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte));
            if is_name { Ok(text.to_owned()) } else { Err("must be a name, not a URL or a path".to_owned()) }
        })
    }

    pub(super) fn text(&self, key: &str, variables: &[&str]) -> Result<Option<String>, ConfigError> {
        self.parsed(key, self.variables_first, variables, |text| Ok(text.to_owned()))
    }

    pub(super) fn secret(
        &self,
        key: &str,
        seal: &str,
        variables_first: bool,
        variable: &str,
    ) -> Result<Option<SecretSource>, ConfigError> {
        let text =
            self.parsed(key, variables_first, &[variable], |text| Ok(Zeroizing::new(text.to_owned())))?;
        let what = format!("\"{key}\" of seal \"{seal}\"");
        text.map(|text| SecretSource::parse(&text, &what, self.env)).transpose()
    }

    pub(super) fn parsed<T>(
        &self,
        key: &str,
        variables_first: bool,
        variables: &[&str],
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ConfigError> {
        let of_file = || self.section.map_or(Ok(None), |section| section.parsed_text(key, &parse));
        let of_variable = || {
            let found = variables.iter().find_map(|name| self.variable(name));
            let parsed = found.map(|(name, text)| {
                parse(&text).map_err(|message| ConfigError::Environment { name, message })
            });
            parsed.transpose()
        };
        if variables_first {
            return of_variable()?.map_or_else(of_file, |value| Ok(Some(value)));
        }
        of_file()?.map_or_else(of_variable, |value| Ok(Some(value)))
    }

    /// Name and value of a variable. `KEYSTEAD_X` overrides `VAULT_X`.
    /// The seals `static` and `azurekeyvault` of OpenBao also have `BAO_X`.
    pub(super) fn variable(&self, name: &str) -> Option<(String, String)> {
        let exact =
            |name: &str| (self.env)(name).filter(|text| !text.is_empty()).map(|text| (name.to_owned(), text));
        match name.strip_prefix("VAULT_") {
            _ if self.ignores_variables => None,
            Some(suffix) if suffix.starts_with("STATIC_SEAL_") || suffix.starts_with("AZUREKEYVAULT_") => {
                environment::lookup(&self.env, suffix).or_else(|| exact(&format!("BAO_{suffix}")))
            }
            Some(suffix) => environment::lookup(&self.env, suffix),
            None => exact(name),
        }
    }
}

fn region(text: &str) -> Result<String, String> {
    let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_name { Ok(text.to_owned()) } else { Err("must be a region such as \"us-east-1\"".to_owned()) }
}
