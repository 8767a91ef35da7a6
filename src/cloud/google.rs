//! Access tokens of Google Cloud, from a file with credentials or from the metadata server.
//!
//! The formats are those of Google's AIP-4112 (service accounts), AIP-4113 (users), AIP-4115
//! (metadata server) and AIP-4117 (workload identity federation).

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{Request, oauth, variable};
use crate::{
    config::{GoogleCredentials, SecretSource},
    secret::SecretString,
};

const TOKEN_URL: &str = "https://oauth2.googleapis.com/token";
const DEFAULT_SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";

/// The fields that all types of credentials have.
#[derive(Deserialize)]
struct Common {
    r#type: String,
    token_uri: Option<String>,
    universe_domain: Option<String>,
}

#[derive(Deserialize)]
struct ServiceAccount {
    client_email: String,
    private_key: SecretString,
    #[serde(default)]
    private_key_id: String,
}

#[derive(Deserialize)]
struct User {
    client_id: String,
    client_secret: SecretString,
    refresh_token: SecretString,
}

#[derive(Deserialize)]
struct ExternalAccount {
    audience: String,
    subject_token_type: String,
    token_url: String,
    service_account_impersonation_url: Option<String>,
    credential_source: SubjectSource,
}

/// Where the token of another issuer comes from.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SubjectSource {
    file: Option<PathBuf>,
    url: Option<String>,
    headers: BTreeMap<String, SecretString>,
    environment_id: Option<String>,
    format: SubjectFormat,
}

#[derive(Default, Deserialize)]
struct SubjectFormat {
    subject_token_field_name: Option<String>,
}

/// Requests a token. Without credentials, it is that of the service account of this machine or pod.
pub async fn token(credentials: Option<&GoogleCredentials>) -> Result<SecretString, String> {
    let token = match credentials {
        Some(credentials) => of_credentials(credentials).await,
        None => of_machine().await,
    };
    token.map_err(|why| format!("got no access token for Google Cloud: {why}"))
}

async fn of_machine() -> Result<SecretString, String> {
    let host = variable("GCE_METADATA_HOST").unwrap_or_else(|| "169.254.169.254".to_owned());
    let url = format!("http://{host}/computeMetadata/v1/instance/service-accounts/default/token");
    let request = Request::local("GET", url).header("metadata-flavor", "Google")?;
    oauth::token(request, "attach a service account to this machine or pod, or set credentials").await
}

async fn of_credentials(credentials: &GoogleCredentials) -> Result<SecretString, String> {
    let text = credentials.json.read()?;
    let common: Common = parse(&text)?;
    if credentials.kind.as_ref().is_some_and(|kind| *kind != common.r#type) {
        return Err("the credentials have another type than credentials_type; correct one of them".to_owned());
    }
    if common.universe_domain.is_some_and(|domain| domain != "googleapis.com") {
        return Err("the universe_domain of the credentials must be googleapis.com".to_owned());
    }
    let url = common.token_uri.unwrap_or_else(|| TOKEN_URL.to_owned());
    let scope = credentials.scope.as_deref().unwrap_or(DEFAULT_SCOPE);
    match common.r#type.as_str() {
        "service_account" => of_service_account(parse(&text)?, url, scope).await,
        "authorized_user" => of_user(parse(&text)?, url).await,
        "external_account" => of_external_account(parse(&text)?, scope).await,
        _ => {
            Err("use credentials of the type service_account, external_account or authorized_user".to_owned())
        }
    }
}

/// Omits the message of the parser, because it can quote a secret.
fn parse<T: DeserializeOwned>(text: &SecretString) -> Result<T, String> {
    serde_json::from_str(text.expose()).map_err(|_| {
        "the credentials are invalid or incomplete; use the JSON file that Google created".to_owned()
    })
}

async fn of_service_account(
    account: ServiceAccount,
    url: String,
    scope: &str,
) -> Result<SecretString, String> {
    let claims = json!({ "iss": account.client_email, "aud": url, "scope": scope });
    let assertion = oauth::assertion(json!({ "kid": account.private_key_id }), claims, &account.private_key)?;
    let form =
        [("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"), ("assertion", assertion.expose())];
    let remedy = "replace the key of the service account in credentials, and check the clock of this machine";
    oauth::token(Request::new("POST", url).form(&form), remedy).await
}

async fn of_user(user: User, url: String) -> Result<SecretString, String> {
    let request = Request::new("POST", url).form(&[
        ("grant_type", "refresh_token"),
        ("client_id", &user.client_id),
        ("client_secret", user.client_secret.expose()),
        ("refresh_token", user.refresh_token.expose()),
    ]);
    oauth::token(request, "run `gcloud auth application-default login` again").await
}

/// Exchanges the token of another issuer (RFC 8693), and then perhaps for that of a service account.
async fn of_external_account(account: ExternalAccount, scope: &str) -> Result<SecretString, String> {
    let subject = subject_token(account.credential_source).await?;
    let impersonation = account.service_account_impersonation_url;
    let request = Request::new("POST", account.token_url).form(&[
        ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
        ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
        ("audience", &account.audience),
        ("scope", if impersonation.is_some() { DEFAULT_SCOPE } else { scope }),
        ("subject_token_type", &account.subject_token_type),
        ("subject_token", subject.expose()),
    ]);
    let token = oauth::token(request, "check the provider of the workload identity pool").await?;
    let Some(url) = impersonation else { return Ok(token) };
    let body = json!({ "scope": scope.split(' ').collect::<Vec<_>>(), "lifetime": "600s" }).to_string();
    let request = Request::new("POST", url).bearer(&token)?.body("application/json", body.into());
    oauth::token(request, "grant roles/iam.workloadIdentityUser on the service account").await
}

async fn subject_token(source: SubjectSource) -> Result<SecretString, String> {
    let text = match (source.file, source.url, source.environment_id) {
        (Some(path), _, None) => SecretSource::File(path).read()?,
        (None, Some(url), None) => {
            let mut request = Request::local("GET", url);
            for (name, value) in &source.headers {
                request = request.header(name, value.expose())?;
            }
            let response = request.send().await?;
            if !response.status.is_success() {
                return Err(format!(
                    "the URL in credential_source answers \"{}\"; correct it",
                    response.status
                ));
            }
            SecretString::new(String::from_utf8_lossy(&response.body).trim().to_owned())
        }
        _ => return Err("credential_source must be a file or a URL; others are not supported".to_owned()),
    };
    let Some(field) = source.format.subject_token_field_name else { return Ok(text) };
    match parse::<BTreeMap<String, Value>>(&text).ok().and_then(|mut fields| fields.remove(&field)) {
        Some(Value::String(token)) => Ok(SecretString::new(token)),
        _ => Err("credential_source lacks the field subject_token_field_name; correct its format".to_owned()),
    }
}
