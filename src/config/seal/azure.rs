//! `seal "azurekeyvault"`, with the parameters and variables of Vault and OpenBao.

use super::{SettingsFault, key_service::Parameters, secret_source::SecretSource};
use crate::config::section::{
    KeySupport::{NotNeeded, Supported},
    Keys,
};

const SEAL: &str = "azurekeyvault";

/// The block `seal "azurekeyvault"`: an RSA key in Azure Key Vault or Managed HSM.
#[derive(Debug, Clone)]
pub struct AzureKeyVaultConfig {
    /// Name of the key vault.
    pub vault_name: String,
    /// Name of the key.
    pub key_name: String,
    /// Domain of the key vault, such as `vault.azure.net`.
    pub domain: String,
    /// Identity of this node.
    pub credentials: AzureCredentials,
}

/// An identity in Microsoft Entra ID.
#[derive(Debug, Clone)]
pub enum AzureCredentials {
    /// An application, or a workload identity.
    Application {
        /// Token endpoint of the tenant.
        token_url: String,
        /// Id of the application.
        client_id: String,
        /// What `source` contains.
        proof: AzureProof,
        /// The secret that proves the identity.
        source: SecretSource,
    },
    /// An identity that is assigned to this machine.
    Managed(ManagedIdentity),
}

/// How an application proves its identity.
#[derive(Debug, Clone, Copy)]
pub enum AzureProof {
    /// A client secret.
    ClientSecret,
    /// A certificate and its private key, PEM.
    Certificate,
    /// A token of another issuer, such as Kubernetes.
    FederatedToken,
}

/// Selects one of the managed identities of a machine.
#[derive(Debug, Clone)]
pub enum ManagedIdentity {
    /// The system-assigned identity, or the only one.
    OfMachine,
    /// A user-assigned identity, by its client id.
    ClientId(String),
    /// A user-assigned identity, by its resource id.
    ResourceId(String),
}

/// The known keys of the block `seal "azurekeyvault"`.
pub(in crate::config) const KEYS: Keys = &[
    ("vault_name", Supported),
    ("key_name", Supported),
    ("environment", Supported),
    ("resource", Supported),
    ("tenant_id", Supported),
    ("client_id", Supported),
    ("client_secret", Supported),
    ("auth_method", Supported),
    ("cert_path", Supported),
    ("cert_bytes", Supported),
    ("cert_password", Supported),
    ("managed_id_kind", Supported),
    ("resource_id", Supported),
    ("disallow_env_vars", Supported),
    ("key_not_required", NotNeeded("a seal always needs its key")),
];

fn needs(what: &str) -> SettingsFault {
    SettingsFault::Missing(format!("seal \"{SEAL}\" needs {what}"))
}

impl Parameters<'_, '_> {
    /// Reads the parameters of `seal "azurekeyvault"`.
    pub(super) fn azure_key_vault(&self) -> Result<AzureKeyVaultConfig, SettingsFault> {
        let vault_name =
            self.name("vault_name", &["AZUREKEYVAULT_WRAPPER_VAULT_NAME", "VAULT_AZUREKEYVAULT_VAULT_NAME"])?;
        let key_name =
            self.name("key_name", &["AZUREKEYVAULT_WRAPPER_KEY_NAME", "VAULT_AZUREKEYVAULT_KEY_NAME"])?;
        let cloud = self.parsed("environment", self.variables_first, &["AZURE_ENVIRONMENT"], environment)?;
        let (authority, domain) = cloud.unwrap_or(PUBLIC_CLOUD);
        Ok(AzureKeyVaultConfig {
            vault_name: vault_name.ok_or_else(|| needs("\"vault_name\", the name of the key vault"))?,
            key_name: key_name.ok_or_else(|| needs("\"key_name\", the name of the key"))?,
            domain: self.name("resource", &["AZURE_AD_RESOURCE"])?.unwrap_or_else(|| domain.to_owned()),
            credentials: self.azure_credentials(authority)?,
        })
    }

    fn azure_credentials(&self, authority: &str) -> Result<AzureCredentials, SettingsFault> {
        let id = |key, variable| -> Result<_, SettingsFault> {
            let id = self.secret(key, SEAL, self.variables_first, variable)?.map(|source| source.read());
            Ok(id.transpose().map_err(SettingsFault::Missing)?.map(|id| id.expose().to_owned()))
        };
        let client_id = id("client_id", "AZURE_CLIENT_ID")?;
        let Some((proof, source)) = self.azure_proof()? else {
            return self.managed_identity(client_id).map(AzureCredentials::Managed);
        };
        let (tenant, client_id) = id("tenant_id", "AZURE_TENANT_ID")?.zip(client_id).ok_or_else(|| {
            needs("\"tenant_id\" and \"client_id\" to use a client secret, a certificate or a workload identity")
        })?;
        let authority =
            self.variable("AZURE_AUTHORITY_HOST").map_or_else(|| authority.to_owned(), |(_, url)| url);
        if !authority.starts_with("https://") {
            return Err(needs("a URL with https in AZURE_AUTHORITY_HOST"));
        }
        let token_url = format!("{}/{tenant}/oauth2/v2.0/token", authority.trim_end_matches('/'));
        Ok(AzureCredentials::Application { token_url, client_id, proof, source })
    }

    /// Returns the secret that `auth_method` selects. `None` means a managed identity.
    fn azure_proof(&self) -> Result<Option<(AzureProof, SecretSource)>, SettingsFault> {
        let secret = self.secret("client_secret", SEAL, self.variables_first, "AZURE_CLIENT_SECRET")?;
        let secret = secret.map(|source| (AzureProof::ClientSecret, source));
        let certificate = self.azure_certificate()?.map(|source| (AzureProof::Certificate, source));
        let federated = self.variable("AZURE_FEDERATED_TOKEN_FILE");
        let federated =
            federated.map(|(_, path)| (AzureProof::FederatedToken, SecretSource::File(path.into())));
        let method = self.text("auth_method", &["VAULT_AZUREKEYVAULT_AUTH_METHOD"])?.unwrap_or_default();
        let (found, what) = match method.to_ascii_lowercase().as_str() {
            "" | "default" => return Ok(secret.or(certificate).or(federated)),
            "managed_identity" => return Ok(None),
            "client_secret" => (secret, "\"client_secret\" for"),
            "certificate" => (certificate, "\"cert_path\" or \"cert_bytes\" for"),
            "environment" => {
                (secret.or(certificate), "AZURE_CLIENT_SECRET or AZURE_CLIENT_CERTIFICATE_PATH for")
            }
            "workload_identity" => (federated, "AZURE_FEDERATED_TOKEN_FILE for"),
            _ => (
                None,
                "default, client_secret, certificate, environment, workload_identity or managed_identity as",
            ),
        };
        found.map(Some).ok_or_else(|| needs(&format!("{what} its \"auth_method\"")))
    }

    fn azure_certificate(&self) -> Result<Option<SecretSource>, SettingsFault> {
        let variables = ["VAULT_AZUREKEYVAULT_CERTIFICATE_PASSWORD", "AZURE_CLIENT_CERTIFICATE_PASSWORD"];
        if self.parsed("cert_password", true, &variables, |_| Ok(()))?.is_some() {
            return Err(needs(
                "a certificate without \"cert_password\"; convert it with `openssl pkcs12 -noenc -clcerts`",
            ));
        }
        let path = self
            .text("cert_path", &["VAULT_AZUREKEYVAULT_CERTIFICATE_PATH", "AZURE_CLIENT_CERTIFICATE_PATH"])?;
        match (path, self.secret("cert_bytes", SEAL, false, "")?) {
            (Some(_), Some(_)) => Err(needs("only one of \"cert_path\" and \"cert_bytes\"")),
            // Messages name the path, so it must not be the private key.
            (Some(path), None) if path.contains("-----BEGIN") => {
                Err(needs("a path in \"cert_path\"; PEM text belongs in \"cert_bytes\""))
            }
            (path, bytes) => Ok(path.map(|path| SecretSource::File(path.into())).or(bytes)),
        }
    }

    fn managed_identity(&self, client_id: Option<String>) -> Result<ManagedIdentity, SettingsFault> {
        let client = client_id.map(ManagedIdentity::ClientId);
        let resource =
            self.text("resource_id", &["VAULT_AZUREKEYVAULT_RESOURCE_ID"])?.map(ManagedIdentity::ResourceId);
        let kind = self.text("managed_id_kind", &["VAULT_AZUREKEYVAULT_MANAGED_IDENTITY_KIND"])?;
        let (found, what) = match kind.unwrap_or_default().to_ascii_uppercase().as_str() {
            "" => return Ok(client.or(resource).unwrap_or(ManagedIdentity::OfMachine)),
            "CLIENT_ID" => (client, "\"client_id\" for"),
            "RESOURCE_ID" => (resource, "\"resource_id\" for"),
            _ => (None, "CLIENT_ID or RESOURCE_ID as"),
        };
        found.ok_or_else(|| needs(&format!("{what} its \"managed_id_kind\"")))
    }
}

const PUBLIC_CLOUD: (&str, &str) = ("https://login.microsoftonline.com", "vault.azure.net");

/// Returns the issuer of tokens and the domain of key vaults in one of Azure's clouds.
fn environment(name: &str) -> Result<(&'static str, &'static str), String> {
    match name.to_ascii_lowercase().as_str() {
        "azurepubliccloud" | "azurecloud" => Ok(PUBLIC_CLOUD),
        "azureusgovernmentcloud" | "azureusgovernment" => {
            Ok(("https://login.microsoftonline.us", "vault.usgovcloudapi.net"))
        }
        "azurechinacloud" => Ok(("https://login.chinacloudapi.cn", "vault.azure.cn")),
        _ => Err("must be AzurePublicCloud, AzureUSGovernmentCloud or AzureChinaCloud".to_owned()),
    }
}
