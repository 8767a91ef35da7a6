//! The example of `CONTRIBUTING.md`: an engine for invitation codes that expire.

use std::sync::LazyLock;

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    framework::{Access, Description, Engine, EngineRequest, Holdings, MountView, reads, route, writes},
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::Ttl,
        json,
        record::record,
        uuid,
    },
    secret::SecretString,
};

/// The secrets engine `invitations`.
pub struct Invitations;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "invitations",
    type_name: "invitations",
    feature_level: 4,
    holdings: Holdings { secret_fields: &["code"], ..Holdings::NONE },
    help: "Invitation codes that expire.",
    routes: vec![
        // A GET that writes. It runs on the leader.
        route("new", &[Read], Access::Token, writes(invite)),
        // A POST that only reads. It runs on every node, and needs no token.
        route("check", &[Update], Access::Public, reads(check)),
    ],
});

#[derive(Deserialize, JsonSchema)]
struct InviteFields {
    /// Lifetime of the code. The default is one hour.
    ttl: Option<Ttl>,
}

#[derive(Deserialize, JsonSchema)]
struct CheckFields {
    /// The code of an invitation.
    code: SecretString,
}

#[derive(Encode, Decode)]
struct Invitation {
    expires_ms: u64,
}
record!(Invitation);

impl Engine for Invitations {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    /// Deletes an expired invitation. The name of the task is the path of its record.
    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        view.delete(task)
    }
}

fn invite(request: &EngineRequest<'_>, fields: InviteFields, view: &mut MountView) -> HandlerResult {
    let ttl_s = fields.ttl.map_or(3_600, |ttl| ttl.0).min(request.limits.max_s);
    let (code, expires_ms) = (uuid::random(), view.now_ms() + ttl_s * 1_000);
    let path = ["code", &record_name(request, &code)?];
    view.put(&path, &Invitation { expires_ms })?;
    view.schedule(expires_ms, &path)?;
    Ok(ResponseBody::data(json::object([("code", code.into())])))
}

fn check(request: &EngineRequest<'_>, fields: CheckFields, view: &mut MountView) -> HandlerResult {
    let found = view.get::<Invitation>(&["code", &record_name(request, fields.code.expose())?])?;
    // A task can run late, so the handler checks the time, too.
    let valid = found.is_some_and(|invitation| invitation.expires_ms > view.now_ms());
    Ok(ResponseBody::data(json::object([("valid", valid.into())])))
}

/// Records are named by a keyed hash, so that no path or log message has the code.
fn record_name(request: &EngineRequest<'_>, code: &str) -> Result<String, ApiError> {
    request.secret_hash("code", code).map(hex::encode).ok_or_else(|| ApiError::invalid("invalid code"))
}
