//! The configuration of a mount: where the keys come from, and our client at the provider.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{provider::Provider, signature};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Pairs, parse_bool},
        json::into_object,
        record::{Record, record},
    },
    secret::SecretString,
    state::{Cacheable, Preparation},
};

const MAX_JWKS_PAIRS: usize = 100;

/// The configuration of a mount. [`ConfigFields`] explains the fields.
#[derive(Clone, Encode, Decode)]
pub(super) struct Config {
    pub public_keys: Vec<String>,
    pub jwks: Jwks,
    pub jwks_pairs: Vec<Jwks>,
    pub discovery_url: String,
    pub discovery_ca_pem: String,
    pub client_id: String,
    pub client_secret: SecretString,
    pub response_mode: String,
    response_types: Vec<String>,
    pub algorithms: Vec<String>,
    pub bound_issuer: String,
    pub default_role: String,
    /// Whether `provider_config` names the provider `azure`.
    pub is_azure: bool,
    namespace_in_state: bool,
}
record!(Config);

/// The second version of the record.
#[derive(Encode, Decode)]
pub(super) struct StoredConfig {
    pub config: Config,
    /// `fetch_groups` of `provider_config`, if the client has sent it.
    pub fetch_groups: Option<bool>,
}

impl Record for StoredConfig {
    type Previous = Config;
    const FEATURE_LEVEL: u32 = 4;

    fn upgrade(config: Config) -> Self {
        Self { config, fetch_groups: None }
    }

    fn downgrade(&self) -> Option<Config> {
        self.fetch_groups.is_none().then(|| self.config.clone())
    }
}

/// The address of a JSON Web Key Set.
#[derive(Clone, Default, Encode, Decode, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(inline)]
pub(super) struct Jwks {
    /// URL of the key set.
    pub jwks_url: String,
    /// CA certificates of its server in PEM. The default is those of the system.
    pub jwks_ca_pem: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ConfigFields {
    /// Public keys or certificates in PEM that sign the tokens.
    jwt_validation_pubkeys: Vec<String>,
    /// URL of a JSON Web Key Set with the keys that sign the tokens.
    jwks_url: String,
    /// CA certificates for jwks_url in PEM. The default is those of the system.
    jwks_ca_pem: String,
    /// Several key sets: objects with jwks_url and jwks_ca_pem.
    jwks_pairs: Vec<Jwks>,
    /// Issuer URL of an OpenID Connect provider, without /.well-known/openid-configuration.
    oidc_discovery_url: String,
    /// CA certificates of the provider in PEM. The default is those of the system.
    oidc_discovery_ca_pem: String,
    /// Id of this vault's client at the provider. Only roles of the type oidc need it.
    oidc_client_id: String,
    /// Secret of this client. It cannot be read back.
    oidc_client_secret: Option<SecretString>,
    /// How the provider returns the code: "query" (the default) or "form_post".
    oidc_response_mode: String,
    /// What the provider returns. Only "code" is supported.
    oidc_response_types: Vec<String>,
    /// Allowed signing algorithms. The default is RS, PS and ES with 256, 384 and 512, and EdDSA.
    jwt_supported_algs: Vec<String>,
    /// The claim iss must have this value.
    bound_issuer: String,
    /// Role of the logins that name none.
    default_role: String,
    /// With provider=azure, groups that are not in the ID token come from Microsoft Graph. With
    /// fetch_groups=true in addition, they always do.
    provider_config: Pairs,
    /// It has no effect, because there are no namespaces.
    namespace_in_state: Option<bool>,
    /// Not supported. It must be empty.
    unsupported_critical_cert_extensions: Vec<String>,
}

impl ConfigFields {
    fn into_config(self) -> Result<StoredConfig, ApiError> {
        if let Some(problem) = self.problem() {
            return Err(ApiError::invalid(problem));
        }
        if let Some(name) = self.jwt_supported_algs.iter().find(|name| !signature::is_supported(name)) {
            let message = format!("invalid jwt_supported_algs: unsupported signing algorithm {name:?}");
            return Err(ApiError::invalid(message));
        }
        let fetch_groups = self.provider_config.0.get("fetch_groups").and_then(|text| parse_bool(text));
        let config = Config {
            public_keys: self.jwt_validation_pubkeys,
            jwks: Jwks { jwks_url: self.jwks_url, jwks_ca_pem: self.jwks_ca_pem },
            jwks_pairs: self.jwks_pairs,
            discovery_url: self.oidc_discovery_url,
            discovery_ca_pem: self.oidc_discovery_ca_pem,
            client_id: self.oidc_client_id,
            client_secret: self.oidc_client_secret.unwrap_or_default(),
            response_mode: self.oidc_response_mode,
            response_types: self.oidc_response_types,
            algorithms: self.jwt_supported_algs,
            bound_issuer: self.bound_issuer,
            default_role: self.default_role.to_lowercase(),
            is_azure: !self.provider_config.0.is_empty(),
            namespace_in_state: self.namespace_in_state.unwrap_or(true),
        };
        Ok(StoredConfig { config, fetch_groups })
    }

    fn problem(&self) -> Option<&'static str> {
        let (has_discovery, has_pairs) = (!self.oidc_discovery_url.is_empty(), !self.jwks_pairs.is_empty());
        let sources =
            [has_discovery, has_pairs, !self.jwks_url.is_empty(), !self.jwt_validation_pubkeys.is_empty()];
        let has_client = !self.oidc_client_id.is_empty();
        let is_confidential = self.oidc_client_secret.as_ref().is_some_and(|secret| !secret.is_empty());
        Some(if sources.into_iter().filter(|is_set| *is_set).count() != 1 {
            "exactly one of 'jwt_validation_pubkeys', 'jwks_url', 'jwks_pairs' or 'oidc_discovery_url' must be set"
        } else if has_client != is_confidential {
            "both 'oidc_client_id' and 'oidc_client_secret' must be set for OIDC"
        } else if has_client && !has_discovery {
            "'oidc_discovery_url' must be set for OIDC"
        } else if has_pairs && !self.jwks_ca_pem.is_empty() {
            "CA PEMs must be provided as part of the 'jwks_pairs' when using multiple JWKS URLs"
        } else if has_pairs && !self.bound_issuer.is_empty() {
            "Bound issuer is not supported for use with 'jwks_pairs'"
        } else if self.jwks_pairs.len() > MAX_JWKS_PAIRS {
            "'jwks_pairs' can have 100 entries at most"
        } else if self.oidc_response_types.iter().any(|kind| kind != "code") {
            "'oidc_response_types' can only be 'code'; the implicit flow is not supported"
        } else if !matches!(self.oidc_response_mode.as_str(), "" | "query" | "form_post") {
            "invalid response_mode: it must be 'query' or 'form_post'"
        } else if !is_supported_provider(&self.provider_config) {
            "invalid provider_config: only provider=azure and its fetch_groups are supported; let the provider send groups in the token or in userinfo"
        } else if !self.unsupported_critical_cert_extensions.is_empty() {
            "'unsupported_critical_cert_extensions' is not supported"
        } else {
            return None;
        })
    }
}

fn is_supported_provider(Pairs(settings): &Pairs) -> bool {
    settings.iter().all(|(key, value)| match key.as_str() {
        "provider" => value == "azure",
        "fetch_groups" => settings.contains_key("provider") && parse_bool(value).is_some(),
        _ => false,
    })
}

/// Prepares a write: checks the configuration, and that its servers answer with keys.
pub(super) fn check(
    _: &EngineRequest<'_>,
    fields: ConfigFields,
    _: &mut MountView,
) -> Result<Preparation, ApiError> {
    let stored = fields.into_config()?;
    let source = if stored.config.discovery_url.is_empty() { "jwks URL" } else { "oidc discovery URL" };
    let provider = Provider::parse(stored)?;
    Ok(Preparation::new(async move {
        provider.check().await.map_err(|why| ApiError::invalid(format!("error checking {source}: {why}")))
    }))
}

/// Replaces the whole configuration, as in Vault.
pub(super) fn write(_: &EngineRequest<'_>, fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    view.put(&["config"], &fields.into_config()?)?;
    Ok(ResponseBody::NoContent)
}

pub(super) fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let StoredConfig { config, fetch_groups } = view.get(&["config"])?.ok_or(ApiError::NotFound)?;
    let pair = |pair: &Jwks| json!({ "jwks_url": pair.jwks_url, "jwks_ca_pem": pair.jwks_ca_pem });
    let pairs: Vec<Value> = config.jwks_pairs.iter().map(pair).collect();
    let mut provider_config = if config.is_azure { json!({ "provider": "azure" }) } else { json!({}) };
    if let Some(fetch_groups) = fetch_groups {
        provider_config["fetch_groups"] = fetch_groups.into();
    }
    Ok(ResponseBody::data(into_object(json!({
        "jwt_validation_pubkeys": config.public_keys,
        "jwks_url": config.jwks.jwks_url,
        "jwks_ca_pem": config.jwks.jwks_ca_pem,
        "jwks_pairs": pairs,
        "oidc_discovery_url": config.discovery_url,
        "oidc_discovery_ca_pem": config.discovery_ca_pem,
        "oidc_client_id": config.client_id,
        "oidc_response_mode": config.response_mode,
        "oidc_response_types": config.response_types,
        "jwt_supported_algs": config.algorithms,
        "bound_issuer": config.bound_issuer,
        "default_role": config.default_role,
        "provider_config": provider_config,
        "namespace_in_state": config.namespace_in_state,
        "unsupported_critical_cert_extensions": [],
    }))))
}
