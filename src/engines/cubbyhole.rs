//! The cubbyhole: secrets of one token. They are deleted with the token, and no other token sees
//! them.

use std::sync::LazyLock;

use super::kv_v1;
use crate::{
    framework::{Access, Description, Engine, EngineRequest, Holdings, MountView, reads, route, writes},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        fields::AnyFields,
        record::kind,
        segments,
    },
    token::TokenType,
};

/// The secrets engine cubbyhole, which stores secrets of a single token.
pub struct Cubbyhole;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "cubbyhole",
    type_name: "cubbyhole",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "The cubbyhole holds secrets of one token. They end with the token, and no other token sees them.",
    routes: vec![
        route("*", &[Read, List], Access::Token, reads(handle)),
        route("*", &[Update, Delete], Access::Token, writes(handle)).exists(exists),
    ],
});

impl Engine for Cubbyhole {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }
}

fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    let path: Vec<&str> = segments(request.path).collect();
    Ok(view.get_bytes(&path, kind::ENGINE)?.is_some())
}

/// The view has only the secrets of the client's token.
fn handle(request: &EngineRequest<'_>, _: AnyFields, view: &mut MountView) -> HandlerResult {
    if !request.caller.is_some_and(|token| token.token_type == TokenType::Service) {
        return Err(ApiError::invalid(
            "cubbyhole operations are only supported by \"service\" or enterprise type tokens",
        ));
    }
    // The error for an empty write has another format than in KV version 1.
    if request.operation() == Update && !request.is_folder() && request.original.data.is_empty() {
        return Err(ApiError::Refused("missing data fields".to_owned()));
    }
    kv_v1::handle_objects(request, kind::ENGINE, view)
}
