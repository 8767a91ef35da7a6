//! The cubbyhole: secrets of one token. They are deleted with the token, and no other token sees
//! them.

use std::sync::LazyLock;

use crate::{
    barrier::MountId,
    framework::{
        Access, Description, Engine, EngineRequest, list_response, reads, route, to_json_bytes, writes,
    },
    logical::{
        error::ApiError,
        fields::AnyFields,
        path::segments,
        request::Operation::{self, Delete, List, Read, Update},
        response::{ResponseBody, text_to_map},
    },
    state::transaction::{Transaction, kind},
    token::{CUBBYHOLE, TokenType, token_hash},
};

/// The secrets engine cubbyhole, which stores secrets of a single token.
pub struct Cubbyhole;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "cubbyhole",
    type_name: "cubbyhole",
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

/// Name of the folder with the secrets of the client's token.
fn owner(request: &EngineRequest<'_>) -> Option<String> {
    token_hash(&request.unsealed.token_key, request.original.token.as_ref()?).map(hex::encode)
}

fn exists(request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<bool, ApiError> {
    let Some(owner) = owner(request) else { return Ok(true) };
    let path: Vec<&str> = [CUBBYHOLE, &owner].into_iter().chain(segments(request.path)).collect();
    Ok(txn.get(MountId::VAULT, &path, kind::ENGINE)?.is_some())
}

fn handle(
    request: &EngineRequest<'_>,
    _: AnyFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    if !request.caller.is_some_and(|token| token.token_type == TokenType::Service) {
        return Err(ApiError::invalid(
            "cubbyhole operations are only supported by \"service\" or enterprise type tokens",
        ));
    }
    let owner = owner(request).ok_or(ApiError::InvalidToken)?;
    let path: Vec<&str> = [CUBBYHOLE, &owner].into_iter().chain(segments(request.path)).collect();
    match request.operation() {
        Operation::List => list_response(txn.list_page(MountId::VAULT, &path, &request.original.page()?)?),
        Operation::Read if request.is_folder() => Err(ApiError::NotFound),
        Operation::Read => {
            let bytes = txn.get(MountId::VAULT, &path, kind::ENGINE)?.ok_or(ApiError::NotFound)?;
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
            txn.put(MountId::VAULT, &path, kind::ENGINE, to_json_bytes(&request.original.data))?;
            Ok(ResponseBody::NoContent)
        }
        Operation::Delete if request.is_folder() => Ok(ResponseBody::NoContent),
        Operation::Delete => {
            // Without this check, deleting nothing would cost a log entry.
            if txn.get(MountId::VAULT, &path, kind::ENGINE)?.is_some() {
                txn.delete(MountId::VAULT, &path)?;
            }
            Ok(ResponseBody::NoContent)
        }
        Operation::Patch | Operation::Help => Err(ApiError::UnsupportedOperation { authenticated: true }),
    }
}
