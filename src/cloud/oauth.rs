//! Access tokens of OAuth 2.0 (RFC 6749), as Azure and Google Cloud issue them.

use std::time::{Duration, Instant};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{RSA_PKCS1_SHA256, RsaKeyPair},
};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use http::StatusCode;
use parking_lot::Mutex;
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use serde::Deserialize;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{Request, printable};
use crate::{client::HttpResponse, secret::SecretString};

/// How long a token is used. It is valid for much longer. But each health check of a seal must
/// show that the credentials still work, as they have to after a restart.
const REUSE: Duration = Duration::from_secs(30);
/// Lifetime of an assertion in seconds.
const ASSERTION_TTL_S: u64 = 600;

/// The latest access token that a service has accepted.
#[derive(Default)]
pub struct TokenCache(Mutex<Option<(SecretString, Instant)>>);

impl TokenCache {
    /// Sends a request with a recent token. Awaits `new_token` if there is none, or if it is refused.
    pub async fn send(
        &self,
        new_token: impl Future<Output = Result<SecretString, String>>,
        request: impl Fn() -> Request,
    ) -> Result<HttpResponse, String> {
        let is_accepted = |response: &HttpResponse| !matches!(response.status.as_u16(), 401 | 403);
        let recent = self.0.lock().clone().filter(|(_, since)| since.elapsed() < REUSE);
        if let Some((token, _)) = recent {
            let response = request().bearer(&token)?.send().await?;
            if is_accepted(&response) {
                return Ok(response);
            }
        }
        let token = new_token.await?;
        let response = request().bearer(&token)?.send().await?;
        *self.0.lock() = is_accepted(&response).then(|| (token, Instant::now()));
        Ok(response)
    }
}

#[derive(Deserialize)]
struct Issued {
    #[serde(alias = "accessToken")]
    access_token: SecretString,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Refusal {
    error: String,
    error_description: String,
}

/// Sends a request for a token. `remedy` ends the message if the issuer refuses it.
pub(super) async fn token(request: Request, remedy: &str) -> Result<SecretString, String> {
    let is_local = !request.use_proxy;
    let response = request.send().await;
    // A machine outside of the cloud has no metadata service.
    let HttpResponse { status, body, .. } =
        response.map_err(|why| if is_local { format!("{why}; {remedy}") } else { why })?;
    if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
        return Err(format!("the issuer answers \"{status}\"; check the status of the service"));
    }
    if let (StatusCode::OK, Ok(Issued { access_token })) = (status, serde_json::from_slice(&body)) {
        return Ok(access_token);
    }
    let Refusal { error, error_description } = serde_json::from_slice(&body).unwrap_or_default();
    // Without the ids that Azure appends, the text stays the same, and the log does not repeat it.
    let description = error_description.split("Trace ID").next().unwrap_or_default();
    Err(format!("the issuer answers \"{}\": {remedy}", printable(&format!("{status} {error} {description}"))))
}

/// Signs a JWT with RS256, as proof of an identity (RFC 7523). Adds the algorithm and the times.
pub(super) fn assertion(
    mut header: Value,
    mut claims: Value,
    pem: &SecretString,
) -> Result<SecretString, String> {
    let der = PrivateKeyDer::from_pem_slice(pem.expose().as_bytes()).ok().map(Zeroizing::new);
    let key = der.and_then(|der| {
        RsaKeyPair::from_pkcs8(der.secret_der()).or_else(|_| RsaKeyPair::from_der(der.secret_der())).ok()
    });
    let key = key.ok_or("the credentials must contain an RSA private key, as PEM without a password")?;
    let now_s = keystead_raft::wall_ms() / 1_000;
    header["alg"] = "RS256".into();
    header["typ"] = "JWT".into();
    claims["iat"] = now_s.into();
    claims["exp"] = (now_s + ASSERTION_TTL_S).into();
    let signed = [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let mut signature = vec![0; key.public_modulus_len()];
    key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed.as_bytes(), &mut signature)
        .map_err(|_| "the private key of the credentials cannot sign")?;
    Ok(SecretString::new(format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))))
}
