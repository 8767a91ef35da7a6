//! The endpoint `config`: where the API server is, and how the vault authenticates there.

use std::sync::Arc;

use super::{
    api_server::{ApiServer, LOCAL_CA},
    jwt,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, record::record, settings::settings},
    secret::SecretString,
};

const PATH: &[&str] = &["config"];

settings! {
    /// The configuration of a mount. A request replaces all of it.
    pub struct Config from ConfigFields {
        /// URL of the API server.
        kubernetes_host: String,
        /// CA of the API server in PEM. The default is the CA of the pod in which the vault runs.
        kubernetes_ca_cert: String,
        /// Token with which the vault calls the API server. The default is the token of its own pod, or
        /// else the token of the client.
        hidden token_reviewer_jwt: SecretString,
        /// Public keys or certificates in PEM. If there are any, one of them must have signed a token.
        pem_keys: Vec<String>,
        /// Issuer that tokens must have, if disable_iss_validation is false. Without it, any issuer is allowed.
        issuer: String,
        /// Whether the issuer is left to the API server. The default is true.
        disable_iss_validation: Option<bool> => |config| Some(config.disable_iss_validation.unwrap_or(true)),
        /// If true, the vault does not use the CA and the token of its own pod.
        disable_local_ca_jwt: bool,
        /// Whether annotations vault.hashicorp.com/alias-metadata-NAME of a service account become metadata.
        use_annotations_as_alias_metadata: bool,
    }
}
record!(Config);

impl Config {
    /// Returns the URL of the API server without a final slash.
    pub fn url(&self) -> String {
        let host = self.kubernetes_host.trim_end_matches('/');
        if host.contains("://") { host.to_owned() } else { format!("https://{host}") }
    }

    /// Whether the CA is that of the vault's pod.
    pub fn uses_local_ca(&self) -> bool {
        self.kubernetes_ca_cert.is_empty() && !self.disable_local_ca_jwt
    }

    /// Returns the issuer that tokens must have, if it is checked.
    pub fn required_issuer(&self) -> Option<&str> {
        (self.disable_iss_validation == Some(false) && !self.issuer.is_empty()).then_some(&self.issuer)
    }
}

/// Returns the API server of the mount.
pub fn api_server(view: &mut MountView) -> Result<Arc<ApiServer>, ApiError> {
    let missing = || {
        ApiError::invalid("could not load backend configuration: write the path config of this auth method")
    };
    view.cached(PATH)?.ok_or_else(missing)
}

pub fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let config: Config = view.get(PATH)?.ok_or(ApiError::NotFound)?;
    let mut data = config.to_json();
    data.insert("token_reviewer_jwt_set".to_owned(), (!config.token_reviewer_jwt.is_empty()).into());
    Ok(ResponseBody::data(data))
}

pub fn write(_: &EngineRequest<'_>, mut fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let mut config = Config::default();
    config.merge(&mut fields);
    if config.kubernetes_host.is_empty() {
        return Err(ApiError::invalid("no host provided"));
    }
    if !config.url().parse::<http::Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")))
    {
        return Err(ApiError::invalid(
            "kubernetes_host must be a URL such as https://kubernetes.default.svc",
        ));
    }
    if !config.pem_keys.iter().all(|pem| jwt::is_public_key(pem)) {
        return Err(ApiError::invalid("data does not contain any valid RSA or ECDSA public keys"));
    }
    let ca_pem = config.kubernetes_ca_cert.as_bytes();
    if !ca_pem.is_empty()
        && !x509_parser::pem::Pem::iter_from_buffer(ca_pem).flatten().any(|pem| pem.parse_x509().is_ok())
    {
        return Err(ApiError::invalid("The provided CA PEM data contains no valid certificates"));
    }
    if config.uses_local_ca() && !std::path::Path::new(LOCAL_CA).exists() {
        return Err(ApiError::invalid(format!(
            "open {LOCAL_CA}: no such file or directory; outside of a pod, set kubernetes_ca_cert"
        )));
    }
    config.token_reviewer_jwt = SecretString::new(config.token_reviewer_jwt.expose().trim().to_owned());
    view.put(PATH, &config)?;
    Ok(ResponseBody::NoContent)
}
