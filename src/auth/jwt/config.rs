//! The configuration of a mount: where the keys come from, and our client at the provider.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::provider::Provider;
use crate::{
    framework::{EngineRequest, MountView, jws},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Pairs, parse_bool},
        record::{Record, record},
        settings::settings,
    },
    secret::SecretString,
    state::{Cacheable, Preparation},
};

const MAX_JWKS_PAIRS: usize = 100;

settings! {
    /// The configuration of a mount.
    #[derive(Clone)]
    pub struct Config from ConfigFields {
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
        hidden oidc_client_secret: SecretString,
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
        sent provider_config: Pairs,
        stored is_azure: bool,
        /// It has no effect, because there are no namespaces.
        namespace_in_state: bool = true,
        /// Not supported. It must be empty.
        sent unsupported_critical_cert_extensions: Vec<String> => |_| Some(json!([])),
    }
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
    const FEATURE_LEVEL: u32 = 0;

    fn upgrade(config: Config) -> Self {
        Self { config, fetch_groups: None }
    }
}

/// The address of a JSON Web Key Set.
#[derive(Clone, Default, Encode, Decode, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(inline)]
pub(super) struct Jwks {
    /// URL of the key set.
    pub jwks_url: String,
    /// CA certificates of its server in PEM. The default is those of the system.
    pub jwks_ca_pem: String,
}

impl ConfigFields {
    fn into_config(mut self) -> Result<StoredConfig, ApiError> {
        let mut config = Config::default();
        config.merge(&mut self);
        if let Some(problem) = config.problem(&self) {
            return Err(ApiError::invalid(problem));
        }
        if let Some(name) = config.jwt_supported_algs.iter().find(|name| !jws::is_supported(name)) {
            let message = format!("invalid jwt_supported_algs: unsupported signing algorithm {name:?}");
            return Err(ApiError::invalid(message));
        }
        let Pairs(provider) = self.provider_config.unwrap_or_default();
        let fetch_groups = provider.get("fetch_groups").and_then(|text| parse_bool(text));
        config.is_azure = !provider.is_empty();
        config.default_role = config.default_role.to_lowercase();
        Ok(StoredConfig { config, fetch_groups })
    }
}

impl Config {
    fn problem(&self, sent: &ConfigFields) -> Option<&'static str> {
        let (has_discovery, has_pairs) = (!self.oidc_discovery_url.is_empty(), !self.jwks_pairs.is_empty());
        let sources =
            [has_discovery, has_pairs, !self.jwks_url.is_empty(), !self.jwt_validation_pubkeys.is_empty()];
        let has_client = !self.oidc_client_id.is_empty();
        let is_confidential = !self.oidc_client_secret.is_empty();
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
        } else if !sent.provider_config.as_ref().is_none_or(is_supported_provider) {
            "invalid provider_config: only provider=azure and its fetch_groups are supported; let the provider send groups in the token or in userinfo"
        } else if sent.unsupported_critical_cert_extensions.as_ref().is_some_and(|oids| !oids.is_empty()) {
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
    let source = if stored.config.oidc_discovery_url.is_empty() { "jwks URL" } else { "oidc discovery URL" };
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
    let mut provider_config = if config.is_azure { json!({ "provider": "azure" }) } else { json!({}) };
    if let Some(fetch_groups) = fetch_groups {
        provider_config["fetch_groups"] = fetch_groups.into();
    }
    let mut data = config.to_json();
    data.insert("provider_config".to_owned(), provider_config);
    Ok(ResponseBody::data(data))
}
