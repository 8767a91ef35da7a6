//! `sys/leases/*`: look up, renew and revoke leases, and the older names of these paths.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::lease_revocation::{Awaited, Outcome, check_may_revoke};
use crate::{
    barrier::MountId,
    core::{
        pipeline::{Access, Call, Caller, Route, reads, route, writes},
        registry,
    },
    framework::{Also, MountView, list_response},
    lease::{
        self, Lease, path_below, revoke_prefix,
        secret::{self, SecretLease},
    },
    logical::{
        ApiError, HandlerResult, HttpResponse,
        Operation::{List, Read, Update},
        RequestPath, ResponseBody,
        fields::{NoFields, Ttl},
        json,
        time::rfc3339,
    },
    policy::Capability,
    state::{Transaction, blocking_if, external_changes},
    token::{self, TokenHash, TokenRecord},
};

/// Default number of irrevocable leases in a response, as in Vault.
const MAX_LISTED: usize = 10_000;

/// The endpoints below `sys/leases`, and their older names.
pub(in crate::core) fn routes() -> Vec<Route> {
    let routes = [
        route("sys/leases", &[Read], Access::Sudo, reads(list_irrevocable)),
        route("sys/leases/count", &[Read], Access::Token, reads(count_irrevocable)),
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
        route("sys/leases/revoke-force/*", &[Update], Access::Sudo, writes(revoke_by_force)),
        route("sys/leases/tidy", &[Update], Access::Sudo, writes(tidy)),
        route("sys/renew", &[Update], Access::Token, writes(renew))
            .also(&[Also::NoDeny("sys/renew/<lease_id>")]),
        route("sys/renew/*", &[Update], Access::Token, writes(renew)),
        route("sys/revoke", &[Update], Access::Token, writes(revoke))
            .also(&[Also::NoDeny("sys/revoke/<lease_id>")]),
        route("sys/revoke/*", &[Update], Access::Token, writes(revoke)),
        route("sys/revoke-prefix/*", &[Update], Access::Sudo, writes(revoke_below)),
        route("sys/revoke-force/*", &[Update], Access::Sudo, writes(revoke_by_force)),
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
    /// Requested lifetime from now on. The default is that of the secret's role.
    increment: Option<Ttl>,
}

#[derive(Deserialize, JsonSchema)]
struct SyncField {
    /// Whether the response waits until the secrets are revoked. The default is true.
    sync: Option<bool>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct TypeField {
    /// Type of the leases. Only irrevocable is supported.
    r#type: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LimitField {
    /// Maximum number of leases, or none for all. The default is 10,000.
    limit: String,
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
    let (issued_ms, renewed_ms, expires_ms, renewable) = match accessible_secret(call, "lookup", &id, txn)? {
        Some(lease) => {
            let renewable = lease.terms.renewable && lease.expires_ms > now_ms;
            (lease.issued_ms, lease.renewed_ms, Some(lease.expires_ms), renewable)
        }
        None => {
            let (_, token) =
                valid_lease(call, &id, txn)?.ok_or_else(|| ApiError::invalid("invalid lease"))?;
            (token.created_ms, token.renewed_ms, token.expires_ms, token.renewable)
        }
    };
    Ok(ResponseBody::data(json::into_object(json!({
        "expire_time": expires_ms.map(rfc3339),
        "id": id,
        "issue_time": rfc3339(issued_ms),
        "last_renewal": renewed_ms.map(rfc3339),
        "renewable": renewable,
        "ttl": expires_ms.map_or(0, |end_ms| end_ms.saturating_sub(now_ms).div_ceil(1_000)),
    }))))
}

fn renew(
    call: &Call<'_>,
    (sent, fields): (LeaseField, IncrementField),
    txn: &mut Transaction,
) -> HandlerResult {
    let (Call { core, unsealed, .. }, id) = (*call, lease_id(call, sent)?);
    let Some(mut lease) = accessible_secret(call, "renew", &id, txn)? else {
        return Err(ApiError::invalid(match valid_lease(call, &id, txn)? {
            None => "lease not found",
            Some(_) => "tokens cannot be renewed through this endpoint; use auth/token/renew",
        }));
    };
    if !core.is_valid_lease(&lease, unsealed, txn)? {
        return Err(ApiError::invalid("lease expired"));
    }
    let table = core.mounts.table(&unsealed.barrier, txn)?;
    let mount = table.mounts.iter().find(|mount| mount.id == lease.mount);
    let Some((mount, engine)) = mount.zip(mount.and_then(registry::engine)).filter(|_| lease.terms.renewable)
    else {
        return Err(ApiError::invalid("lease is not renewable"));
    };
    let view = &mut MountView::new(mount, unsealed, txn).for_engine(engine, &core.settings.key_hsms);
    (lease.terms, lease.renewed_ms) = (engine.renewal_terms(&lease, view)?, Some(view.now_ms()));
    let increment_s = fields.increment.map_or(0, |increment| increment.0);
    let response = lease.extend(increment_s, mount.lease_limits(core.lease_limits()), view.now_ms())?;
    view.begin_lease_change(&lease)?;
    engine.renew_lease(&lease, view)?;
    lease.activate(unsealed, txn)?;
    Ok(ResponseBody::Logical(response))
}

fn revoke(call: &Call<'_>, (sent, sync): (LeaseField, SyncField), txn: &mut Transaction) -> HandlerResult {
    txn.mark_delete();
    if let Some(outcome) = Outcome::of(txn) {
        return outcome.check(txn).map(|()| ResponseBody::NoContent);
    }
    let id = lease_id(call, sent)?;
    if let Some(mut lease) = accessible_secret(call, "revoke", &id, txn)? {
        if !lease.terms.server.is_empty() {
            external_changes::check(txn)?;
        }
        lease.end(txn)?;
        return respond(call, &sync, Some(Awaited::One(lease.key().to_owned())), txn);
    }
    if let Some((hash, record)) = accessible_lease(call, &id, txn)? {
        token::revoke(txn, hash, &record)?;
    } else if lease::find(&id, txn)?.is_some() || SecretLease::find(&id, txn)?.is_some() {
        // Without the error the client would believe that the lease is revoked.
        return Err(ApiError::PermissionDenied);
    }
    respond(call, &sync, None, txn)
}

fn revoke_below(call: &Call<'_>, sync: SyncField, txn: &mut Transaction) -> HandlerResult {
    if let Some(outcome) = Outcome::of(txn) {
        return outcome.check(txn).map(|()| ResponseBody::NoContent);
    }
    revoke_prefix(rest_of_path(call), txn)?;
    let secrets = Awaited::below(call, rest_of_path(call), txn)?;
    if let Some(Awaited::Below(_, mounts)) = &secrets {
        check_may_revoke(call, mounts, txn)?;
    }
    respond(call, &sync, secrets, txn)
}

/// Tries to revoke the secrets below a prefix, and deletes their leases even if that fails.
fn revoke_by_force(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    if let Some(outcome) = Outcome::of(txn) {
        outcome.delete_failed(txn)?;
        return outcome.check(txn).map(|()| ResponseBody::NoContent);
    }
    revoke_prefix(rest_of_path(call), txn)?;
    respond(call, &SyncField { sync: None }, Awaited::below(call, rest_of_path(call), txn)?, txn)
}

/// Responds to a revocation, or waits for its secrets first.
fn respond(
    call: &Call<'_>,
    fields: &SyncField,
    secrets: Option<Awaited>,
    txn: &mut Transaction,
) -> HandlerResult {
    if fields.sync == Some(false) {
        // Vault's status cannot be wrapped, or sent to an older node.
        let is_raw = call.request.wrap_ttl_s.is_none() && txn.feature_level() >= HttpResponse::FEATURE_LEVEL;
        return Ok(if is_raw {
            HttpResponse::new(202, "application/json", Vec::new()).into()
        } else {
            ResponseBody::NoContent
        });
    }
    secrets.map_or(Ok(ResponseBody::NoContent), |secrets| Err(secrets.commit_and_wait(call, txn)))
}

fn count_irrevocable(call: &Call<'_>, fields: TypeField, txn: &mut Transaction) -> HandlerResult {
    let mut counts = BTreeMap::<String, u64>::new();
    for_each_irrevocable(call, &fields, txn, |_, accessor| {
        *counts.entry(accessor.to_owned()).or_default() += 1
    })?;
    Ok(ResponseBody::data(json::into_object(
        json!({ "counts": counts, "lease_count": counts.values().sum::<u64>() }),
    )))
}

fn list_irrevocable(
    call: &Call<'_>,
    (fields, sent): (TypeField, LimitField),
    txn: &mut Transaction,
) -> HandlerResult {
    let limit = match (sent.limit.as_str(), sent.limit.parse()) {
        ("", _) => MAX_LISTED,
        ("none", _) => usize::MAX,
        (_, Ok(limit @ 1..)) => limit,
        _ => return Err(ApiError::invalid("limit must be 'none' or a positive integer")),
    };
    let (mut oldest, mut is_cut) = (BTreeMap::new(), false);
    for_each_irrevocable(call, &fields, txn, |lease, accessor| {
        let error = lease.failure.map(|failure| failure.error);
        let shown = json!({ "lease_id": lease.id, "mount_id": accessor, "error": error });
        oldest.insert((lease.expires_ms, lease.id), shown);
        is_cut |= oldest.len() > limit && oldest.pop_last().is_some();
    })?;
    let warning = is_cut.then(|| "There are more irrevocable leases. Use limit=none to list all.".to_owned());
    let data = json::object([
        ("lease_count", oldest.len().into()),
        ("leases", oldest.into_values().collect::<Value>()),
    ]);
    Ok(ResponseBody::data(data).with_warnings(warning.into_iter().collect()))
}

/// Visits each lease whose revocation keeps failing, with the accessor of its mount.
fn for_each_irrevocable(
    call: &Call<'_>,
    fields: &TypeField,
    txn: &mut Transaction,
    mut visit: impl FnMut(SecretLease, &str),
) -> Result<(), ApiError> {
    if fields.r#type != "irrevocable" {
        return Err(ApiError::NotFound);
    }
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    blocking_if(true, || {
        secret::for_each(&[secret::IRREVOCABLE], txn, |lease| {
            let accessor = table.route(&lease.id).map_or("", |(mount, _)| mount.accessor.as_str());
            visit(lease, accessor);
        })
    })
}

/// Returns the lease of a secret, if the caller may use it for `action`. The id alone is not enough.
///
/// The caller has its token or an ancestor, has `sudo`, may request such a secret itself, or has a
/// rule for `sys/leases/<action>/<id>`.
fn accessible_secret(
    call: &Call<'_>,
    action: &str,
    id: &str,
    txn: &mut Transaction,
) -> Result<Option<SecretLease>, ApiError> {
    let Some(lease) = SecretLease::find(id, txn)? else { return Ok(None) };
    let grants = |capability, path: &str| {
        call.caller
            .acl()
            .is_some_and(|acl| acl.grants(capability, &RequestPath::for_policies(path.to_owned())))
    };
    let is_allowed = call.caller.has_sudo()
        || rest_of_path(call) == id
        || grants(Capability::Read, lease.path())
        || grants(Capability::Update, lease.path())
        || grants(Capability::Update, &format!("sys/leases/{action}/{id}"))
        || lease.token.map_or(Ok(false), |hash| is_own_or_descendant(call, hash, txn))?;
    Ok(is_allowed.then_some(lease))
}

fn is_own_or_descendant(call: &Call<'_>, hash: TokenHash, txn: &mut Transaction) -> Result<bool, ApiError> {
    let own =
        call.request.token.as_ref().and_then(|token| token::token_hash(&call.unsealed.token_key, token));
    Ok(own == Some(hash) || token::is_descendant(hash, own, call.unsealed, txn)?)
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
    let Caller::Holder(_) = call.caller.caller() else { return Ok(None) };
    if call.caller.has_sudo() || is_own_or_descendant(call, hash, txn)? {
        return Ok(Some((hash, TokenRecord::clone(&record))));
    }
    Ok(None)
}
