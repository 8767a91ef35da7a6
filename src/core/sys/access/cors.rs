//! `sys/config/cors`: which web pages may send requests from their visitors' browsers (the fetch
//! standard, section 3.2).

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    barrier::MountId,
    core::{
        Core,
        cluster_settings::{CORS_PATH, CorsConfig},
        pipeline::{Access, Call, Route, reads, route, writes},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read, Update},
        ResponseBody,
        fields::NoFields,
        json,
    },
    state::Transaction,
};

/// The endpoint `sys/config/cors`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/config/cors", &[Read], Access::Sudo, reads(read_config)).without_field_warnings(),
        route("sys/config/cors", &[Update], Access::Sudo, writes(write_config)),
        route("sys/config/cors", &[Delete], Access::Sudo, writes(delete_config)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct CorsFields {
    /// Origins of the pages that may send requests, or "*" for all.
    allowed_origins: Vec<String>,
    /// Headers that requests may have, besides the standard ones.
    allowed_headers: Vec<String>,
    /// No effect. A write enables CORS, and a delete disables it.
    #[serde(rename = "enabled")]
    #[schemars(with = "Option<bool>")]
    _enabled: Option<Value>,
}

/// Maximum number of allowed origins, and of allowed headers.
const MAX_NAMED: usize = 256;

impl Core {
    /// Returns the CORS configuration, if CORS is enabled and this node is unsealed.
    pub fn cors(&self) -> Option<Arc<CorsConfig>> {
        self.cached_record(&self.cors).ok().flatten()
    }
}

fn read_config(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let stored: Option<CorsConfig> = txn.load(&CORS_PATH)?;
    let mut data = json::object([("enabled", Value::from(stored.is_some()))]);
    if let Some(config) = stored {
        data.insert("allowed_headers".to_owned(), config.all_headers().into());
        data.insert("allowed_origins".to_owned(), config.origins.into());
    }
    Ok(ResponseBody::data_and_top_level(data))
}

fn delete_config(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    if txn.load::<CorsConfig>(&CORS_PATH)?.is_some() {
        txn.delete(MountId::VAULT, &CORS_PATH)?;
    }
    Ok(ResponseBody::NoContent)
}

fn write_config(_: &Call<'_>, fields: CorsFields, txn: &mut Transaction) -> HandlerResult {
    let CorsFields { allowed_origins: origins, allowed_headers: headers, .. } = fields;
    if origins.is_empty() {
        return Err(ApiError::Refused("at least one origin or the wildcard must be provided".to_owned()));
    }
    if origins.len() > 1 && origins.iter().any(|origin| origin == "*") {
        return Err(ApiError::invalid(
            "to allow all origins the '*' must be the only value for allowed_origins",
        ));
    }
    let plain = |text: &String| text.bytes().all(|byte| byte.is_ascii_graphic()) && text.len() <= 256;
    let named = origins.len().max(headers.len());
    if named > MAX_NAMED || !origins.iter().chain(&headers).all(plain) {
        return Err(ApiError::invalid("origins and headers must be visible ASCII text, at most 256 of each"));
    }
    let config = CorsConfig { origins, headers };
    txn.store(&CORS_PATH, &config)?;
    Ok(ResponseBody::NoContent)
}
