//! Access tokens of Microsoft Entra ID, for an application or a managed identity.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde_json::json;

use super::{Request, encode, oauth, variable};
use crate::{
    config::{AzureCredentials, AzureProof, ManagedIdentity},
    secret::{SecretString, random_array},
};

const METADATA_URL: &str = "http://169.254.169.254/metadata/identity/oauth2/token";
const JWT_BEARER: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";

/// Requests a token for a service such as `https://vault.azure.net`.
pub async fn token(credentials: &AzureCredentials, resource: &str) -> Result<SecretString, String> {
    let token = match credentials {
        AzureCredentials::Managed(identity) => of_managed_identity(identity, resource).await,
        AzureCredentials::Application { token_url, client_id, proof, source } => {
            of_application(token_url, client_id, *proof, source.read()?, resource).await
        }
    };
    token.map_err(|why| format!("got no access token for Azure: {why}"))
}

async fn of_application(
    url: &str,
    client_id: &str,
    proof: AzureProof,
    secret: SecretString,
    resource: &str,
) -> Result<SecretString, String> {
    let (secret, what) = match proof {
        AzureProof::ClientSecret => (secret, "client_secret, which may have expired"),
        AzureProof::Certificate => (assertion(url, client_id, &secret)?, "the certificate"),
        AzureProof::FederatedToken => (secret, "the federated credential of the identity"),
    };
    let scope = format!("{resource}/.default");
    let mut form = vec![("grant_type", "client_credentials"), ("client_id", client_id), ("scope", &scope)];
    match proof {
        AzureProof::ClientSecret => form.push(("client_secret", secret.expose())),
        _ => form.extend([("client_assertion_type", JWT_BEARER), ("client_assertion", secret.expose())]),
    }
    let request = Request::new("POST", url.to_owned()).form(&form);
    oauth::token(request, &format!("check tenant_id, client_id and {what}")).await
}

fn assertion(url: &str, client_id: &str, pem: &SecretString) -> Result<SecretString, String> {
    let certificate = CertificateDer::from_pem_slice(pem.expose().as_bytes())
        .map_err(|_| "cert_path or cert_bytes must have the certificate and its key, as PEM")?;
    // The hash only names the certificate (RFC 7515, section 4.1.7).
    let thumbprint = BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &certificate));
    let id: [u8; 16] = random_array();
    let now_s = keystead_raft::wall_ms() / 1_000;
    let claims =
        json!({ "aud": url, "iss": client_id, "sub": client_id, "jti": hex::encode(id), "nbf": now_s });
    oauth::assertion(json!({ "x5t": thumbprint }), claims, pem)
}

async fn of_managed_identity(identity: &ManagedIdentity, resource: &str) -> Result<SecretString, String> {
    let get = |url: &str, version: &str, resource_id_name: &str| {
        let mut query = vec![("api-version", version), ("resource", resource)];
        match identity {
            ManagedIdentity::OfMachine => {}
            ManagedIdentity::ClientId(id) => query.push(("client_id", id)),
            ManagedIdentity::ResourceId(id) => query.push((resource_id_name, id)),
        }
        Request::local("GET", format!("{url}?{}", encode(&query)))
    };
    // App Service and Container Apps set these variables.
    let request = match variable("IDENTITY_ENDPOINT").zip(variable("IDENTITY_HEADER")) {
        Some((url, header)) => get(&url, "2019-08-01", "mi_res_id").header("x-identity-header", &header)?,
        None => get(METADATA_URL, "2018-02-01", "msi_res_id").header("metadata", "true")?,
    };
    let remedy = "assign the managed identity to this machine, or set tenant_id, client_id and client_secret";
    oauth::token(request, remedy).await
}
