//! `sys/capabilities*`, `sys/policies/explain` and `sys/internal/ui/resultant-acl`: what a token
//! may do.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::tokens::{AccessorField, TokenField};
use crate::{
    core::pipeline::{
        Access, Call, Caller, Route, aliases, canonical, reads,
        rights::{self, PolicyCheck},
        route,
    },
    framework::Also,
    identity::Store,
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Read, Update},
        ResponseBody,
        fields::{NoFields, Seconds, Unparsed},
        json,
    },
    policy::Capability,
    state::{Transaction, blocking_if},
    token::{self, TokenRecord},
};

/// The endpoints that show what a token may do, such as `sys/capabilities`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/capabilities", &[Update], Access::Token, reads(of_token)).without_field_warnings(),
        route("sys/capabilities-self", &[Update], Access::Token, reads(of_caller)).without_field_warnings(),
        route("sys/capabilities-accessor", &[Update], Access::Token, reads(of_accessor))
            .without_field_warnings(),
        route("sys/internal/ui/resultant-acl", &[Read], Access::Token, reads(resultant_acl)),
        route("sys/policies/explain", &[Update], Access::Sudo, reads(explain))
            .without_field_warnings()
            .also(&[Also::NeedsIfWildcard(Capability::Update, "sys/capabilities")]),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct PathFields {
    /// The paths whose capabilities are shown.
    paths: Vec<String>,
    /// Former name of paths.
    path: Vec<String>,
}

impl PathFields {
    fn required(self) -> Result<Vec<String>, ApiError> {
        let sent = [self.paths, self.path].into_iter().find(|paths| !paths.is_empty());
        sent.ok_or_else(|| ApiError::invalid("paths must be supplied"))
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ExplainFields {
    /// Path of the request that is checked.
    path: String,
    /// What the request needs: read, list, create, update, patch, delete or sudo.
    capability: String,
    /// Fields of the request.
    #[schemars(with = "Map<String, Value>")]
    parameters: Unparsed,
    /// TTL of the wrapping token, if the request asks for a wrapped response.
    wrap_ttl: Option<Seconds>,
}

/// Lists with this number of paths and more are checked on a thread for blocking work.
const LONG_LIST: usize = 1_000;
/// Maximum number of paths in one request whose aliases are looked up.
const MAX_LOOKUPS: usize = 1_000;

fn of_token(
    call: &Call<'_>,
    (paths, sent): (PathFields, TokenField),
    txn: &mut Transaction,
) -> HandlerResult {
    let paths = paths.required()?;
    if sent.token.is_empty() {
        return Err(ApiError::invalid("token must be supplied"));
    }
    let record = call.core.lookup_token(&sent.token, call.unsealed, txn)?;
    let record = record.ok_or_else(|| ApiError::Refused("invalid token".to_owned()))?;
    capabilities(call, &record, &paths, txn)
}

fn of_caller(call: &Call<'_>, paths: PathFields, txn: &mut Transaction) -> HandlerResult {
    let Caller::Holder(record) = call.caller.caller() else { return Err(ApiError::unauthenticated()) };
    capabilities(call, record, &paths.required()?, txn)
}

fn of_accessor(
    call: &Call<'_>,
    (paths, sent): (PathFields, AccessorField),
    txn: &mut Transaction,
) -> HandlerResult {
    let paths = paths.required()?;
    match token::find_by_accessor(&sent.accessor, call.unsealed, txn)? {
        Some(record) if call.core.is_valid_token(&record, call.unsealed, txn)? => {
            capabilities(call, &record, &paths, txn)
        }
        _ => Err(ApiError::Refused("invalid accessor".to_owned())),
    }
}

/// Responds with the capabilities of a token on each path.
fn capabilities(
    call: &Call<'_>,
    record: &TokenRecord,
    paths: &[String],
    txn: &mut Transaction,
) -> HandlerResult {
    let Call { core, unsealed, .. } = *call;
    let acl = core.policies.acl(record, unsealed, txn)?;
    let mounts = core.mounts.table(&unsealed.barrier, txn)?;
    let mut data = Map::new();
    let mut lookups = 0;
    let mut granted_on = |path: &str| {
        let is_folder = path.ends_with('/');
        let named = canonical::request_path(path, if is_folder { Operation::List } else { Read }, &mounts);
        // The server refuses every request for such a path.
        let Ok(named) = named else { return Ok(Vec::new()) };
        let has_aliases = |operation| aliases::route_with_aliases(&mounts, &named, operation).is_some();
        let has_denials = aliases::mount_with_denials(&mounts, &named).is_some();
        lookups += usize::from(has_denials || has_aliases(Read) || has_aliases(Update));
        if lookups > MAX_LOOKUPS {
            return Err(ApiError::invalid(format!("send at most {MAX_LOOKUPS} paths of keys at a time")));
        }
        if aliases::denial(&acl, &named, &mounts, unsealed, txn)?.is_some() {
            return Ok(Vec::new());
        }
        let mut granted = Vec::new();
        for capability in Capability::ALL.into_iter().filter(|one| *one != Capability::Deny) {
            let mut path = named.clone();
            // A listing has no aliases. Its capability is shown for the object that the path names.
            let operation = Some(capability.operation()).filter(|one| *one != Operation::List);
            aliases::resolve(&mut path, operation.unwrap_or(Read), &mounts, unsealed, txn)?;
            if rights::grants(&acl, capability, &path, &mounts) {
                granted.push(capability.name());
            }
        }
        Ok(granted)
    };
    // Every token may send this request, with up to 100,000 paths.
    blocking_if(paths.len() > LONG_LIST, || {
        for path in paths {
            let granted = if acl.is_root() { vec!["root"] } else { granted_on(path)? };
            let shown = if granted.is_empty() { vec!["deny"] } else { granted };
            if paths.len() == 1 {
                data.insert("capabilities".to_owned(), shown.clone().into());
            }
            data.insert(path.clone(), shown.into());
        }
        Ok::<_, ApiError>(())
    })?;
    Ok(ResponseBody::data_and_top_level(data))
}

/// Handles `sys/policies/explain`: tells whether a token may send a request, and which rule
/// decides.
fn explain(
    call: &Call<'_>,
    fields: (ExplainFields, TokenField, AccessorField),
    txn: &mut Transaction,
) -> HandlerResult {
    let Call { core, request, unsealed, .. } = *call;
    let (fields, TokenField { token }, AccessorField { accessor }) = fields;
    let (path, wanted) = (fields.path, fields.capability);
    let capability = Capability::parse(&wanted).filter(|one| *one != Capability::Deny);
    let capability = capability.ok_or_else(|| {
        ApiError::invalid("capability must be read, list, create, update, patch, delete or sudo")
    })?;
    if path.is_empty() {
        return Err(ApiError::invalid("path must be supplied"));
    }
    if token.is_empty() && accessor.is_empty() {
        return Err(ApiError::invalid("a token or an accessor must be supplied"));
    }
    let record = match token.is_empty() {
        true => token::find_by_accessor(&accessor, unsealed, txn)?,
        false => core.lookup_token(&token, unsealed, txn)?,
    };
    let live = match &record {
        Some(record) => core.is_valid_token(record, unsealed, txn)?,
        None => false,
    };
    let Some(record) = record.filter(|_| live) else {
        let reason = "the token does not exist, has expired or was revoked";
        return Ok(ResponseBody::data(json::object([("allowed", false.into()), ("reason", reason.into())])));
    };
    let acl = core.policies.acl(&record, unsealed, txn)?;
    let parameters = &*fields.parameters.object(&request.data)?.unwrap_or_default();
    let wrap_ttl_s = fields.wrap_ttl.and_then(|seconds| u64::try_from(seconds.0).ok());
    let mounts = core.mounts.table(&unsealed.barrier, txn)?;
    let mut path = canonical::request_path(&path, capability.operation(), &mounts)?;
    aliases::resolve(&mut path, capability.operation(), &mounts, unsealed, txn)?;
    let PolicyCheck { allowed, reason, decision } =
        match aliases::denial(&acl, &path, &mounts, unsealed, txn)? {
            Some(decision) => PolicyCheck { allowed: false, reason: decision.text(), decision },
            None => rights::explain(&acl, capability, &path, &mounts, parameters, wrap_ttl_s),
        };
    let sources: Vec<Value> =
        decision.sources.iter().map(|(policy, line)| json!({ "line": line, "policy": policy })).collect();
    let data = json!({
        "allowed": allowed,
        // From other addresses the token is not valid.
        "bound_cidrs": record.bound_cidrs,
        "policies": record.policies,
        "reason": reason,
        "rule": decision.pattern,
        "sources": sources,
    });
    let mut data = json::into_object(data);
    if let Some(identity) = Store::with_cache(txn, &unsealed.parsed).identity_of(&record)? {
        data.insert("identity_policies".to_owned(), identity.policies().into());
    }
    Ok(ResponseBody::data(data))
}

/// The merged policies of the caller, for user interfaces that hide what the caller cannot use.
fn resultant_acl(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let Call { core, caller, unsealed, .. } = *call;
    let Caller::Holder(record) = caller.caller() else { return Err(ApiError::unauthenticated()) };
    let acl = core.policies.acl(record, unsealed, txn)?;
    let data = match acl.is_root() {
        true => json!({ "chroot_namespace": "", "root": true }),
        false => json!({
            "chroot_namespace": "",
            "exact_paths": rules(acl.exact_rules()),
            "glob_paths": rules(acl.glob_rules()),
            "root": false,
        }),
    };
    let Value::Object(data) = data else { return Err(ApiError::NotFound) };
    Ok(ResponseBody::data(data))
}

fn rules(all: Vec<(String, Vec<&'static str>)>) -> Value {
    all.into_iter()
        .map(|(path, names)| (path, json!({ "capabilities": names })))
        .collect::<Map<_, _>>()
        .into()
}
