//! `seal "gcpckms"`, with the parameters and variables of Vault and OpenBao.

use std::path::Path;

use super::{SettingsFault, key_service::Parameters, secret_source::SecretSource};
use crate::config::section::{
    KeySupport::{NotNeeded, Supported},
    Keys,
};

const SEAL: &str = "gcpckms";

/// The block `seal "gcpckms"`: a symmetric key in Google Cloud KMS.
#[derive(Debug, Clone)]
pub struct GoogleKmsConfig {
    /// Resource name of the key: `projects/P/locations/L/keyRings/R/cryptoKeys/K`.
    pub key: String,
    /// Identity of this node. `None` uses the service account of the machine or pod.
    pub credentials: Option<GoogleCredentials>,
}

/// Credentials for Google Cloud.
#[derive(Debug, Clone)]
pub struct GoogleCredentials {
    /// The JSON document that Google created.
    pub json: SecretSource,
    /// The `type` that the document must have.
    pub kind: Option<String>,
    /// OAuth scopes, separated by spaces. `None` means `cloud-platform`.
    pub scope: Option<String>,
}

/// The known keys of the block `seal "gcpckms"`.
pub(in crate::config) const KEYS: Keys = &[
    ("project", Supported),
    ("region", Supported),
    ("key_ring", Supported),
    ("crypto_key", Supported),
    ("credentials", Supported),
    ("credentials_json", Supported),
    ("credentials_type", Supported),
    ("credentials_scopes", Supported),
    ("disallow_env_vars", Supported),
    ("key_not_required", NotNeeded("a seal always needs its key")),
    ("user_agent", NotNeeded("Cloud KMS does not need it")),
];

fn needs(what: &str) -> SettingsFault {
    SettingsFault::Missing(format!("seal \"{SEAL}\" needs {what}"))
}

impl Parameters<'_, '_> {
    /// Reads the parameters of `seal "gcpckms"`.
    pub(super) fn google_kms(&self) -> Result<GoogleKmsConfig, SettingsFault> {
        let part = |key: &str, variables: &[&str]| {
            self.name(key, variables)?.ok_or_else(|| needs(&format!("\"{key}\"")))
        };
        let key = format!(
            "projects/{}/locations/{}/keyRings/{}/cryptoKeys/{}",
            part("project", &["GOOGLE_PROJECT"])?,
            part("region", &["GOOGLE_REGION"])?,
            part("key_ring", &["GCPCKMS_WRAPPER_KEY_RING", "VAULT_GCPCKMS_SEAL_KEY_RING"])?,
            part("crypto_key", &["GCPCKMS_WRAPPER_CRYPTO_KEY", "VAULT_GCPCKMS_SEAL_CRYPTO_KEY"])?,
        );
        let kind = self.text("credentials_type", &[])?;
        let scopes = self.text("credentials_scopes", &[])?;
        let scope = scopes.map(|list| list.split(',').map(str::trim).collect::<Vec<_>>().join(" "));
        let json = self.google_credentials()?;
        if json.is_none() && (kind.is_some() || scope.is_some()) {
            return Err(needs("credentials to use \"credentials_type\" or \"credentials_scopes\""));
        }
        Ok(GoogleKmsConfig { key, credentials: json.map(|json| GoogleCredentials { json, kind, scope }) })
    }

    fn google_credentials(&self) -> Result<Option<SecretSource>, SettingsFault> {
        let named = self.secret("credentials", SEAL, self.variables_first, "GOOGLE_CREDENTIALS")?;
        let inline = self.secret("credentials_json", SEAL, false, "")?;
        if named.is_some() && inline.is_some() {
            return Err(needs("only one of \"credentials\" (GOOGLE_CREDENTIALS) and \"credentials_json\""));
        }
        let standard = || Some(SecretSource::Text(self.variable("GOOGLE_APPLICATION_CREDENTIALS")?.1.into()));
        let of_gcloud = || {
            let path = Path::new(&self.variable("HOME")?.1)
                .join(".config/gcloud/application_default_credentials.json");
            path.is_file().then_some(SecretSource::File(path))
        };
        Ok(inline.or_else(|| named.or_else(standard).map(path_or_document)).or_else(of_gcloud))
    }
}

/// Terraform accepts the document itself in place of its path. As a path, it would reach the log.
/// So would a document in base64, which starts with `ey` or `ew`.
fn path_or_document(source: SecretSource) -> SecretSource {
    let is_document = |text: &str| text.contains('{') || (text.starts_with('e') && text.len() > 255);
    match source {
        SecretSource::Text(text) if !is_document(text.expose()) => SecretSource::File(text.expose().into()),
        other => other,
    }
}
