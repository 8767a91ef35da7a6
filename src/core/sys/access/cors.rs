//! `sys/config/cors`: which web pages may send requests from their visitors' browsers (the fetch
//! standard, section 3.2).

use std::sync::Arc;

use serde_json::{Map, Value};

use crate::{
    barrier::MountId,
    core::{
        Core,
        cluster_settings::{CORS_PATH, CorsConfig},
        pipeline::route::{Access, Action, Call, FieldType, Route, route},
    },
    logical::{
        error::ApiError,
        request::Operation::{self, Delete, Read, Update},
        response::ResponseBody,
    },
    state::transaction::Transaction,
};

/// The endpoint `sys/config/cors`.
pub(in crate::core) const ROUTES: &[Route] = &[
    route("sys/config/cors", &[Read], Access::Sudo, Action::Read(handle)),
    route("sys/config/cors", &[Update, Delete], Access::Sudo, Action::Write(handle)).fields(&[
        (FieldType::Boolean, &["enabled"]),
        (FieldType::Array, &["allowed_origins", "allowed_headers"]),
    ]),
];

/// Maximum number of allowed origins, and of allowed headers.
const MAX_NAMED: usize = 256;

impl Core {
    /// Returns the CORS configuration, if CORS is enabled and this node is unsealed.
    pub fn cors(&self) -> Option<Arc<CorsConfig>> {
        self.cached_record(&self.cors).ok().flatten()
    }
}

fn handle(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let stored: Option<CorsConfig> = txn.load(&CORS_PATH)?;
    match call.request.operation {
        Operation::Read => {
            let mut data = Map::from_iter([("enabled".to_owned(), Value::from(stored.is_some()))]);
            if let Some(config) = stored {
                data.insert("allowed_headers".to_owned(), config.all_headers().into());
                data.insert("allowed_origins".to_owned(), config.origins.into());
            }
            Ok(ResponseBody::data_and_top_level(data))
        }
        Operation::Delete => {
            if stored.is_some() {
                txn.delete(MountId::VAULT, &CORS_PATH)?;
            }
            Ok(ResponseBody::NoContent)
        }
        _ => {
            let fields = call.fields();
            let origins = fields.texts("allowed_origins")?.unwrap_or_default();
            let headers = fields.texts("allowed_headers")?.unwrap_or_default();
            if origins.is_empty() {
                return Err(ApiError::Refused(
                    "at least one origin or the wildcard must be provided".to_owned(),
                ));
            }
            if origins.len() > 1 && origins.iter().any(|origin| origin == "*") {
                return Err(ApiError::invalid(
                    "to allow all origins the '*' must be the only value for allowed_origins",
                ));
            }
            let plain = |text: &String| text.bytes().all(|byte| byte.is_ascii_graphic()) && text.len() <= 256;
            let named = origins.len().max(headers.len());
            if named > MAX_NAMED || !origins.iter().chain(&headers).all(plain) {
                return Err(ApiError::invalid(
                    "origins and headers must be visible ASCII text, at most 256 of each",
                ));
            }
            let config = CorsConfig { origins, headers };
            txn.store(&CORS_PATH, &config)?;
            Ok(ResponseBody::NoContent)
        }
    }
}
