//! KV version 1: a path holds an object, and a write replaces it.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use crate::{
    barrier::RecordType,
    framework::{
        Access, Description, Engine, EngineRequest, Holdings, MountView, list_response, reads, route,
        to_json_bytes, writes,
    },
    logical::{
        ApiError, HandlerResult, Logical,
        Operation::{self, Delete, List, Read, Update},
        ResponseBody,
        fields::AnyFields,
        record::kind,
        segments, text_to_map,
        time::parse_duration_s,
    },
    state::MountEntry,
};

/// The secrets engine KV version 1.
pub struct KvV1;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "kv-v1",
    type_name: "kv",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "Key/value store without versions. A path holds an object, and a write replaces it.\n\
           The field ttl or lease is the time in which clients should read a secret again.",
    routes: vec![
        route("*", &[Read, List], Access::Token, reads(handle)).also_without_quorum(),
        route("*", &[Update, Delete], Access::Token, writes(handle)).exists(exists),
    ],
});

impl Engine for KvV1 {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn change_version(&self, mount: &mut MountEntry, version: &str, now_ms: u64) -> Result<(), ApiError> {
        match version {
            "1" => Ok(()),
            "2" => {
                mount.upgrade_kv(now_ms);
                Ok(())
            }
            _ => Err(ApiError::invalid("invalid version provided: use 1 or 2")),
        }
    }
}

fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    let path: Vec<&str> = segments(request.path).collect();
    Ok(!path.is_empty() && view.get_bytes(&path, kind::KV1)?.is_some())
}

/// A read also tells the client when to read the secret again.
fn handle(request: &EngineRequest<'_>, _: AnyFields, view: &mut MountView) -> HandlerResult {
    let mut body = handle_objects(request, kind::KV1, view)?;
    if let (Read, ResponseBody::Logical(Logical { data: Some(data), lease_duration_s, .. })) =
        (request.operation(), &mut body)
    {
        *lease_duration_s = ttl_s(data).unwrap_or(request.limits.default_s);
    }
    Ok(body)
}

/// Lists, reads, replaces or deletes the objects of a mount, which are stored as values of `kind`.
pub(super) fn handle_objects(
    request: &EngineRequest<'_>,
    kind: RecordType,
    view: &mut MountView,
) -> HandlerResult {
    let path: Vec<&str> = segments(request.path).collect();
    match request.operation() {
        List => list_response(view.list_page(&path, &request.original.page()?)?),
        Read if request.is_folder() => Err(ApiError::NotFound),
        Read => {
            let bytes = view.get_bytes(&path, kind)?.ok_or(ApiError::NotFound)?;
            let text = std::str::from_utf8(&bytes)
                .map_err(|error| ApiError::internal("reading a stored secret", &error))?;
            Ok(ResponseBody::data(text_to_map(text)?))
        }
        Update if request.is_folder() => Err(ApiError::invalid("cannot write to a path ending in '/'")),
        Update if request.original.data.is_empty() => Err(ApiError::invalid("missing data fields")),
        Update => {
            view.put_bytes(&path, kind, to_json_bytes(&request.original.data))?;
            Ok(ResponseBody::NoContent)
        }
        Delete if request.is_folder() => Ok(ResponseBody::NoContent),
        Delete => {
            // Without this check, deleting nothing would cost a log entry.
            if view.get_bytes(&path, kind)?.is_some() {
                view.delete(&path)?;
            }
            Ok(ResponseBody::NoContent)
        }
        Operation::Patch | Operation::Help => Err(ApiError::UnsupportedOperation { authenticated: true }),
    }
}

/// Returns the field `ttl` or `lease` of a secret, if it is a positive duration.
fn ttl_s(data: &Map<String, Value>) -> Option<u64> {
    let ttl = ["ttl", "lease"].iter().find_map(|name| data.get(*name)).filter(|value| !value.is_null())?;
    u64::try_from(parse_duration_s(ttl)?).ok().filter(|seconds| *seconds > 0)
}
