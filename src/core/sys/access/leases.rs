//! `sys/leases/*`: look up and revoke leases, and the older names of these paths.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    barrier::MountId,
    core::pipeline::{Access, Call, Caller, Route, reads, route, writes},
    framework::Also,
    framework::list_response,
    lease::{self, Lease, path_below, revoke_prefix},
    logical::{
        ApiError, HandlerResult,
        Operation::{List, Update},
        ResponseBody,
        fields::{NoFields, Ttl},
        time::rfc3339,
    },
    state::Transaction,
    token::{self, TokenHash, TokenRecord},
};

/// The endpoints below `sys/leases`, and their older names.
pub(in crate::core) fn routes() -> Vec<Route> {
    let routes = [
        route("sys/leases/lookup", &[List], Access::Sudo, reads(list)),
        route("sys/leases/lookup", &[Update], Access::Token, reads(lookup)),
        route("sys/leases/lookup/*", &[List], Access::Sudo, reads(list)),
        route("sys/leases/renew", &[Update], Access::Token, writes(renew))
            .also(&[Also::NoDeny("sys/leases/renew/<lease_id>")]),
        route("sys/leases/renew/*", &[Update], Access::Token, writes(renew)),
        route("sys/leases/revoke", &[Update], Access::Token, writes(revoke))
            .also(&[Also::NoDeny("sys/leases/revoke/<lease_id>")]),
        route("sys/leases/revoke/*", &[Update], Access::Token, writes(revoke)),
        route("sys/leases/revoke-prefix/*", &[Update], Access::Sudo, writes(revoke_below)),
        route("sys/leases/revoke-force/*", &[Update], Access::Sudo, writes(revoke_below)),
        route("sys/leases/tidy", &[Update], Access::Sudo, writes(tidy)),
        route("sys/renew", &[Update], Access::Token, writes(renew))
            .also(&[Also::NoDeny("sys/renew/<lease_id>")]),
        route("sys/renew/*", &[Update], Access::Token, writes(renew)),
        route("sys/revoke", &[Update], Access::Token, writes(revoke))
            .also(&[Also::NoDeny("sys/revoke/<lease_id>")]),
        route("sys/revoke/*", &[Update], Access::Token, writes(revoke)),
        route("sys/revoke-prefix/*", &[Update], Access::Sudo, writes(revoke_below)),
        route("sys/revoke-force/*", &[Update], Access::Sudo, writes(revoke_below)),
    ];
    routes.map(Route::without_field_warnings).into()
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LeaseField {
    /// Id of the lease, unless the path has it.
    lease_id: String,
}

#[derive(Deserialize, JsonSchema)]
struct IncrementField {
    /// No effect. All leases are those of tokens, which auth/token/renew renews.
    #[serde(rename = "increment")]
    #[schemars(with = "Option<Ttl>")]
    _increment: Option<Value>,
}

/// The part of the path after the name of the operation, such as `a/b` in `sys/leases/revoke/a/b`
/// and `sys/revoke/a/b`.
fn rest_of_path<'a>(call: &Call<'a>) -> &'a str {
    let path = call.request.path.as_str();
    let path = path.strip_prefix("sys/leases/").or_else(|| path.strip_prefix("sys/")).unwrap_or_default();
    path.split_once('/').map_or("", |(_, rest)| rest)
}

/// The id of the lease that a request is about, from its path or its body.
fn lease_id(call: &Call<'_>, sent: LeaseField) -> Result<String, ApiError> {
    let id = match rest_of_path(call) {
        "" => sent.lease_id,
        id => id.to_owned(),
    };
    if id.is_empty() { Err(ApiError::invalid("lease_id must be specified")) } else { Ok(id) }
}

fn list(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let folder = path_below(rest_of_path(call));
    let folder: Vec<&str> = folder.iter().map(String::as_str).collect();
    list_response(txn.list_page(MountId::VAULT, &folder, &call.request.page()?)?)
}

fn lookup(call: &Call<'_>, sent: LeaseField, txn: &mut Transaction) -> HandlerResult {
    let id = lease_id(call, sent)?;
    let now_ms = txn.now_ms();
    let Some((_, record)) = valid_lease(call, &id, txn)? else {
        return Err(ApiError::invalid("invalid lease"));
    };
    let time = |ms: Option<u64>| ms.map_or(Value::Null, |ms| rfc3339(ms).into());
    let data = json!({
        "expire_time": time(record.expires_ms),
        "id": id,
        "issue_time": rfc3339(record.created_ms),
        "last_renewal": time(record.renewed_ms),
        "renewable": record.renewable,
        "ttl": record.ttl_s(now_ms),
    });
    let Value::Object(data) = data else { return Ok(ResponseBody::data(Map::new())) };
    Ok(ResponseBody::data(data))
}

fn renew(call: &Call<'_>, (sent, _): (LeaseField, IncrementField), txn: &mut Transaction) -> HandlerResult {
    Err(ApiError::invalid(match valid_lease(call, &lease_id(call, sent)?, txn)? {
        None => "lease not found",
        Some(_) => "tokens cannot be renewed through this endpoint; use auth/token/renew",
    }))
}

fn revoke(call: &Call<'_>, sent: LeaseField, txn: &mut Transaction) -> HandlerResult {
    let id = lease_id(call, sent)?;
    if let Some((hash, record)) = accessible_lease(call, &id, txn)? {
        token::revoke(txn, hash, &record)?;
        txn.mark_delete();
    } else if lease::find(&id, txn)?.is_some() {
        // Without the error the client would believe that the lease is revoked.
        return Err(ApiError::PermissionDenied);
    }
    Ok(ResponseBody::NoContent)
}

fn revoke_below(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    revoke_prefix(rest_of_path(call), txn)
}

fn tidy(_: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let warning = "Nothing to tidy: a lease, its index and what it leases are written and removed together.";
    Ok(ResponseBody::NoContent.with_warnings(vec![warning.to_owned()]))
}

/// The token of a lease, as [`accessible_lease`] finds it, if the token is valid.
fn valid_lease(
    call: &Call<'_>,
    id: &str,
    txn: &mut Transaction,
) -> Result<Option<(TokenHash, TokenRecord)>, ApiError> {
    match accessible_lease(call, id, txn)? {
        Some((hash, record)) if call.core.is_valid_token(&record, call.unsealed, txn)? => {
            Ok(Some((hash, record)))
        }
        _ => Ok(None),
    }
}

/// Returns the token of a lease, if the caller may use the lease.
///
/// Callers without `sudo` may only use the leases of their own token and of its descendants.
fn accessible_lease(
    call: &Call<'_>,
    id: &str,
    txn: &mut Transaction,
) -> Result<Option<(TokenHash, TokenRecord)>, ApiError> {
    let unsealed = call.unsealed;
    let Some(Lease::Token(hash)) = lease::find(id, txn)? else { return Ok(None) };
    let Some(record) = token::find_by_hash(hash, unsealed, txn)? else { return Ok(None) };
    let own = call.request.token.as_ref().and_then(|token| token::token_hash(&unsealed.token_key, token));
    let Caller::Holder(_) = call.caller.caller() else { return Ok(None) };
    if call.caller.has_sudo() || own == Some(hash) || token::is_descendant(hash, own, unsealed, txn)? {
        return Ok(Some((hash, TokenRecord::clone(&record))));
    }
    Ok(None)
}
