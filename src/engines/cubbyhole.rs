//! The cubbyhole: secrets of one token. They are deleted with the token, and no other token sees
//! them.

use std::sync::LazyLock;

use crate::{
    framework::{
        Access, Description, Engine, EngineRequest, MountView, list_response, reads, route, to_json_bytes,
        writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Delete, List, Read, Update},
        ResponseBody,
        fields::AnyFields,
        record::kind,
        segments, text_to_map,
    },
    token::TokenType,
};

/// The secrets engine cubbyhole, which stores secrets of a single token.
pub struct Cubbyhole;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "cubbyhole",
    type_name: "cubbyhole",
    feature_level: 1,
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
    let path: Vec<&str> = segments(request.path).collect();
    match request.operation() {
        Operation::List => list_response(view.list_page(&path, &request.original.page()?)?),
        Operation::Read if request.is_folder() => Err(ApiError::NotFound),
        Operation::Read => {
            let bytes = view.get_bytes(&path, kind::ENGINE)?.ok_or(ApiError::NotFound)?;
            let text = std::str::from_utf8(&bytes)
                .map_err(|error| ApiError::internal("reading a stored secret", &error))?;
            Ok(ResponseBody::data(text_to_map(text)?))
        }
        Operation::Update if request.is_folder() => {
            Err(ApiError::invalid("cannot write to a path ending in '/'"))
        }
        Operation::Update if request.original.data.is_empty() => {
            Err(ApiError::Refused("missing data fields".to_owned()))
        }
        Operation::Update => {
            view.put_bytes(&path, kind::ENGINE, to_json_bytes(&request.original.data))?;
            Ok(ResponseBody::NoContent)
        }
        Operation::Delete if request.is_folder() => Ok(ResponseBody::NoContent),
        Operation::Delete => {
            // Without this check, deleting nothing would cost a log entry.
            if view.get_bytes(&path, kind::ENGINE)?.is_some() {
                view.delete(&path)?;
            }
            Ok(ResponseBody::NoContent)
        }
        Operation::Patch | Operation::Help => Err(ApiError::UnsupportedOperation { authenticated: true }),
    }
}
