//! `auth/token/*`: create, look up, renew and revoke tokens, and their roles.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    barrier::MountId,
    core::{
        Core,
        pipeline::{Access, Call, Caller, Route, reads, route, writes},
        registry,
    },
    framework::{EngineRequest, MountView, list_response},
    identity::Store,
    logical::{
        ApiError, Auth, HandlerResult, Logical,
        Operation::{Delete, List, Read, Update},
        Request, ResponseBody,
        fields::{NoFields, Ttl},
        record::kind,
        time::rfc3339,
    },
    policy,
    secret::SecretString,
    state::{LeaseLimits, Transaction},
    token::{
        CreateRequest, Creator, RoleFields, TokenHash, TokenRecord, TokenRole, TokenType, Unsealed,
        describe_token, find_by_hash, find_by_token, hash_by_accessor, issue, path_of, renewed_ttl, revoke,
        revoke_orphan, store_renewed, token_hash,
    },
};

/// The endpoints below `auth/token`.
pub(in crate::core) fn routes() -> Vec<Route> {
    let lookup_sent = reads(|call, sent, txn| lookup(call, &sent_or_own(call, sent)?, txn));
    let lookup_self = reads(|call, _: NoFields, txn| lookup(call, &own(call)?, txn));
    let renew_sent =
        writes(|call, (sent, increment), txn| renew(call, sent_or_own(call, sent)?, increment, txn));
    let renew_self = writes(|call, increment, txn| renew(call, own(call)?, increment, txn));
    let revoke_sent = writes(|call, sent, txn| revoke_with_children(call, &required(sent)?, txn));
    let revoke_self = writes(|call, _: NoFields, txn| revoke_with_children(call, &own(call)?, txn));
    let list_accessors = reads(|call, _: NoFields, txn| list(call, "accessor", txn));
    let list_roles = reads(|call, _: NoFields, txn| list(call, "token-role", txn));
    vec![
        route("auth/token/create", &[Update], Access::Token, writes(create)),
        route("auth/token/create/*", &[Update], Access::Token, writes(create)),
        route("auth/token/create-orphan", &[Update], Access::Token, writes(create)),
        route("auth/token/lookup", &[Read, Update], Access::Token, lookup_sent),
        route("auth/token/lookup-self", &[Read], Access::Token, lookup_self).also_without_quorum(),
        route("auth/token/lookup-self", &[Update], Access::Token, lookup_self)
            .without_field_warnings()
            .also_without_quorum(),
        route("auth/token/lookup-accessor", &[Update], Access::Token, reads(lookup_accessor)),
        route("auth/token/renew", &[Update], Access::Token, renew_sent).without_field_warnings(),
        route("auth/token/renew-self", &[Update], Access::Token, renew_self).without_field_warnings(),
        route("auth/token/renew-accessor", &[Update], Access::Token, writes(renew_accessor))
            .without_field_warnings(),
        route("auth/token/revoke", &[Update], Access::Token, revoke_sent),
        route("auth/token/revoke-self", &[Update], Access::Token, revoke_self),
        route("auth/token/revoke-accessor", &[Update], Access::Token, writes(revoke_accessor))
            .without_field_warnings(),
        route("auth/token/revoke-orphan", &[Update], Access::Sudo, writes(revoke_without_children)),
        route("auth/token/tidy", &[Update], Access::Sudo, writes(tidy)).without_field_warnings(),
        route("auth/token/accessors", &[List], Access::Sudo, list_accessors).without_field_warnings(),
        route("auth/token/roles", &[List], Access::Token, list_roles).without_field_warnings(),
        route("auth/token/roles/*", &[Read], Access::Token, reads(read_role)).without_field_warnings(),
        route("auth/token/roles/*", &[Update], Access::Token, writes(write_role)).without_field_warnings(),
        route("auth/token/roles/*", &[Delete], Access::Token, writes(delete_role)),
    ]
}

/// The field that names a token.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct TokenField {
    /// The token that the request is about.
    pub token: SecretString,
}

/// The field that names a token by its accessor.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct AccessorField {
    /// Accessor of the token that the request is about.
    pub accessor: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct IncrementField {
    /// Requested lifetime of the token from now on. The default is that of the last renewal, or for
    /// the token of a login, the TTL of its role. A periodic token gets its period instead.
    increment: Ttl,
}

fn lookup_accessor(call: &Call<'_>, sent: AccessorField, txn: &mut Transaction) -> HandlerResult {
    lookup(call, &by_accessor(&sent, txn)?.ok_or_else(invalid_accessor)?, txn)
}

fn renew_accessor(
    call: &Call<'_>,
    (sent, increment): (AccessorField, IncrementField),
    txn: &mut Transaction,
) -> HandlerResult {
    renew(call, by_accessor(&sent, txn)?.ok_or_else(invalid_accessor)?, increment, txn)
}

fn revoke_accessor(call: &Call<'_>, sent: AccessorField, txn: &mut Transaction) -> HandlerResult {
    if let Some(subject) = by_accessor(&sent, txn)? {
        return revoke_with_children(call, &subject, txn);
    }
    txn.mark_delete();
    Ok(ResponseBody::NoContent.with_warnings(vec!["No token found with this accessor".to_owned()]))
}

fn tidy(_: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    let warning = "Nothing to tidy: a token, its accessor and its lease are written and removed together.";
    Ok(ResponseBody::NoContent.with_warnings(vec![warning.to_owned()]))
}

fn read_role(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let name = role_name(call)?;
    let mut data = TokenRole::load(name, txn)?.ok_or(ApiError::NotFound)?.to_json();
    data.insert("name".to_owned(), name.into());
    Ok(ResponseBody::data(data))
}

fn write_role(call: &Call<'_>, fields: RoleFields, txn: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::NoContent.with_warnings(TokenRole::change(role_name(call)?, fields, txn)?))
}

fn delete_role(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let name = role_name(call)?;
    if TokenRole::load(name, txn)?.is_some() {
        txn.delete(MountId::VAULT, &["token-role", name])?;
    }
    Ok(ResponseBody::NoContent)
}

fn list(call: &Call<'_>, folder: &str, txn: &mut Transaction) -> HandlerResult {
    list_response(txn.list_page(MountId::VAULT, &[folder], &call.request.page()?)?)
}

fn role_name<'a>(call: &Call<'a>) -> Result<&'a str, ApiError> {
    match call.path_below("auth/token/roles") {
        name if name.contains('/') => Err(ApiError::UnsupportedPath { authenticated: true }),
        name => Ok(name),
    }
}

/// The token that a request is about.
enum Subject {
    /// The token in the request's body.
    Sent(SecretString),
    /// The caller's own token.
    Own(SecretString),
    /// The token of an accessor.
    Accessor(TokenHash),
}

impl Subject {
    /// The record of the token, unless the token itself was revoked. The token may be invalid for
    /// another reason.
    fn record(
        &self,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Option<Arc<TokenRecord>>, ApiError> {
        match self {
            Self::Sent(token) | Self::Own(token) => find_by_token(token, unsealed, txn),
            Self::Accessor(hash) => Ok(find_by_hash(*hash, unsealed, txn)?.filter(|record| !record.revoked)),
        }
    }

    /// The record of the token, if the token is valid.
    fn valid_record(
        &self,
        call: &Call<'_>,
        txn: &mut Transaction,
    ) -> Result<Option<Arc<TokenRecord>>, ApiError> {
        match self.record(call.unsealed, txn)? {
            Some(record) if call.core.is_valid_token(&record, call.unsealed, txn)? => Ok(Some(record)),
            _ => Ok(None),
        }
    }

    fn hash(&self, unsealed: &Unsealed) -> Result<TokenHash, ApiError> {
        match self {
            Self::Accessor(hash) => Ok(*hash),
            Self::Sent(token) | Self::Own(token) => {
                token_hash(&unsealed.token_key, token).ok_or(ApiError::InvalidToken)
            }
        }
    }
}

/// The caller's own token.
fn own(call: &Call<'_>) -> Result<Subject, ApiError> {
    call.request.token.clone().map(Subject::Own).ok_or(ApiError::InvalidToken)
}

/// The token in the request's body.
fn required(sent: TokenField) -> Result<Subject, ApiError> {
    if sent.token.is_empty() {
        Err(ApiError::invalid("missing token ID"))
    } else {
        Ok(Subject::Sent(sent.token))
    }
}

/// The token in the request's body, or else the caller's own.
fn sent_or_own(call: &Call<'_>, sent: TokenField) -> Result<Subject, ApiError> {
    required(sent).or_else(|_| own(call))
}

/// The token of the accessor in the request's body; `None` if no token has the accessor.
fn by_accessor(sent: &AccessorField, txn: &mut Transaction) -> Result<Option<Subject>, ApiError> {
    if sent.accessor.is_empty() {
        return Err(ApiError::invalid("missing accessor_id"));
    }
    Ok(hash_by_accessor(&sent.accessor, txn)?.map(Subject::Accessor))
}

fn invalid_accessor() -> ApiError {
    ApiError::Refused("invalid accessor".to_owned())
}

fn lookup(call: &Call<'_>, subject: &Subject, txn: &mut Transaction) -> HandlerResult {
    if let (Subject::Own(token), Caller::Holder(record)) = (subject, call.caller.caller()) {
        // This request is a use of the token, too, and may be the last.
        let uses_left = record.uses_left.saturating_sub(1);
        let shown = TokenRecord { uses_left, ..without_revoked_parent(record, call.unsealed, txn)? };
        return lookup_response(call, token.expose(), &shown, txn);
    }
    let record = subject.valid_record(call, txn)?;
    let record = record.map(|record| without_revoked_parent(&record, call.unsealed, txn)).transpose()?;
    match (subject, record) {
        (Subject::Accessor(_), None) => Err(invalid_accessor()),
        (_, None) => Err(ApiError::Forbidden("bad token".to_owned())),
        (Subject::Accessor(_), Some(record)) => lookup_response(call, "", &record, txn),
        (Subject::Sent(token) | Subject::Own(token), Some(record)) => {
            lookup_response(call, token.expose(), &record, txn)
        }
    }
}

fn lookup_response(call: &Call<'_>, id: &str, record: &TokenRecord, txn: &mut Transaction) -> HandlerResult {
    let mut data = token_data(id, record, txn.now_ms());
    let acl = call.core.policies.acl(record, call.unsealed, txn)?;
    if !acl.identity_policies.is_empty() {
        data.insert("identity_policies".to_owned(), acl.identity_policies.clone().into());
        data.insert("external_namespace_policies".to_owned(), Map::new().into());
    }
    Ok(ResponseBody::data(data))
}

/// Adds the policies of a token's entity to the description of the token.
fn with_identity(
    mut auth: Auth,
    record: &TokenRecord,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<Auth, ApiError> {
    if let Some(identity) = Store::with_cache(txn, &unsealed.parsed).identity_of(record)? {
        identity.add_policies(&mut auth);
    }
    Ok(auth)
}

/// Returns the id of the entity that has an alias at `auth/token`. Creates it if there is none.
fn entity_of_alias(call: &Call<'_>, alias: &str, txn: &mut Transaction) -> Result<String, ApiError> {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let mount = table.at("auth/token/").ok_or_else(|| ApiError::NoRoute("auth/token/".to_owned()))?;
    match Store::new(txn).entity_for_alias(&mount.accessor, alias) {
        Err(ApiError::Forbidden(_)) => {
            Err(ApiError::Forbidden("entity from given entity alias is disabled".to_owned()))
        }
        found => found.map(|entity| entity.id),
    }
}

fn renew(call: &Call<'_>, subject: Subject, sent: IncrementField, txn: &mut Transaction) -> HandlerResult {
    let Call { core, request, unsealed, .. } = *call;
    let record = subject.valid_record(call, txn)?.ok_or_else(|| match subject {
        Subject::Accessor(_) => invalid_accessor(),
        _ => ApiError::invalid("token not found"),
    })?;
    if record.token_type == TokenType::Batch {
        return Err(ApiError::invalid("batch tokens cannot be renewed"));
    }
    let mut warnings = Vec::new();
    let now_ms = txn.now_ms();
    let (terms, limits) = core.renewal(&record, request, unsealed, txn)?;
    let ttl_s = renewed_ttl(&terms, sent.increment.0, limits, now_ms, &mut warnings)?;
    let end = match terms.explicit_max_ttl_s {
        0 => u64::MAX,
        max_s => record.created_ms.saturating_add(max_s.saturating_mul(1_000)),
    };
    let renewed = TokenRecord {
        renewed_ms: Some(now_ms),
        expires_ms: Some(end.min(now_ms.saturating_add(ttl_s.saturating_mul(1_000)))),
        creation_ttl_s: record.creation_ttl_s,
        explicit_max_ttl_s: record.explicit_max_ttl_s,
        ..terms
    };
    let hash = subject.hash(unsealed)?;
    let shown = match subject {
        Subject::Accessor(_) => SecretString::new(String::new()),
        Subject::Sent(token) | Subject::Own(token) => token,
    };
    let path = path_of(hash);
    // If this request was its last use, the token is revoked. Storing it would bring it back.
    if txn.get(MountId::VAULT, &[&path[0], &path[1]], kind::TOKEN)?.is_some() {
        store_renewed(&renewed, &record, hash, txn)?;
    }
    let auth = with_identity(describe_token(&shown, &renewed, ttl_s), &renewed, unsealed, txn)?;
    Ok(ResponseBody::Logical(Logical { auth: Some(Box::new(auth)), warnings, ..Logical::default() }))
}

fn revoke_with_children(call: &Call<'_>, subject: &Subject, txn: &mut Transaction) -> HandlerResult {
    txn.mark_delete();
    // Tokens of a disabled auth method are revoked, too. They would be valid again if the method
    // were restored.
    if let Some(record) = subject.record(call.unsealed, txn)? {
        revoke(txn, revocable(subject, &record, call.unsealed)?, &record)?;
    }
    Ok(ResponseBody::NoContent)
}

/// Revokes a token. Its children become orphans.
fn revoke_without_children(call: &Call<'_>, sent: TokenField, txn: &mut Transaction) -> HandlerResult {
    txn.mark_delete();
    let subject = required(sent)?;
    // The children of an invalid token are invalid, too. As orphans they would be valid again.
    let record = subject.valid_record(call, txn)?;
    let record = record.ok_or_else(|| ApiError::invalid("token to revoke not found"))?;
    revoke_orphan(txn, revocable(&subject, &record, call.unsealed)?, &record)?;
    Ok(ResponseBody::NoContent)
}

/// Returns the hash of a token that can be revoked.
fn revocable(subject: &Subject, record: &TokenRecord, unsealed: &Unsealed) -> Result<TokenHash, ApiError> {
    match record.token_type {
        TokenType::Batch => Err(ApiError::invalid("batch tokens cannot be revoked")),
        TokenType::Service => subject.hash(unsealed),
    }
}

fn create(call: &Call<'_>, asked: CreateRequest, txn: &mut Transaction) -> HandlerResult {
    let Call { core, request, unsealed, .. } = *call;
    let (Caller::Holder(parent), Some(parent_token)) = (call.caller.caller(), &request.token) else {
        return Err(ApiError::InvalidToken);
    };
    if parent.token_type == TokenType::Batch {
        return Err(ApiError::invalid("batch tokens cannot create more tokens"));
    }
    if parent.uses_left > 0 {
        return Err(ApiError::invalid("restricted use token cannot generate child tokens"));
    }
    let role_name = call.path_below("auth/token/create");
    let role = match role_name {
        "" => None,
        name => {
            let found = TokenRole::load(name, txn)?;
            Some(found.ok_or_else(|| ApiError::invalid(format!("unknown role {name}")))?)
        }
    };
    let parent_hash = token_hash(&unsealed.token_key, parent_token).ok_or(ApiError::InvalidToken)?;
    let limits = core.token_limits(unsealed, txn)?;
    let mut wanted = asked.authorize(&Creator {
        parent,
        parent_hash,
        sudo: call.caller.has_sudo(),
        orphan_path: request.path.as_str() == "auth/token/create-orphan",
        role: role.as_ref().map(|role| (role_name, role)),
        limits,
    })?;
    if !asked.entity_alias.is_empty() {
        wanted.entity_id = entity_of_alias(call, &asked.entity_alias, txn)?;
    }
    let issued = issue(txn, unsealed, wanted)?;
    let mut warnings = issued.warnings.clone();
    for name in &issued.record.policies {
        if !policy::exists(name, txn)? {
            warnings.push(format!("Policy \"{name}\" does not exist"));
        }
    }
    if !asked.id.is_empty() {
        warnings.push(
            "Supplying a custom ID for the token uses the weaker SHA1 hashing instead of the more secure \
             SHA2-256 HMAC for token obfuscation in other servers of this API; here it is hashed as any other."
                .to_owned(),
        );
    }
    let mut auth = with_identity(issued.auth(), &issued.record, unsealed, txn)?;
    // As in Vault, empty metadata of the request is an empty object, not null.
    if asked.meta.is_some() {
        auth.metadata.get_or_insert_default();
    }
    Ok(ResponseBody::Logical(Logical { auth: Some(Box::new(auth)), warnings, ..Logical::default() }))
}

impl Core {
    /// The lease limits of the mount `auth/token`.
    fn token_limits(&self, unsealed: &Unsealed, txn: &mut Transaction) -> Result<LeaseLimits, ApiError> {
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let mount = table.at("auth/token/");
        Ok(mount.map_or(self.lease_limits(), |mount| mount.lease_limits(self.lease_limits())))
    }

    /// The token's record with the lifetime and the settings that a renewal uses, and the limits of
    /// its mount.
    fn renewal(
        &self,
        record: &TokenRecord,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(TokenRecord, LeaseLimits), ApiError> {
        let Some(id) = record.mount else {
            // As in Vault, a renewal without an increment repeats the last one.
            let since_ms = record.renewed_ms.unwrap_or(record.created_ms);
            let last_ttl_s = record.expires_ms.map_or(0, |end_ms| end_ms.saturating_sub(since_ms) / 1_000);
            let mut terms = TokenRecord { creation_ttl_s: last_ttl_s, ..record.clone() };
            if !record.role.is_empty() {
                let name = &record.role;
                let role = TokenRole::load(name, txn)?.ok_or_else(|| {
                    ApiError::Refused(format!(
                        "failed to renew entry: original token role \"{name}\" could not be found, not renewing"
                    ))
                })?;
                terms = role.renewed(&terms);
            }
            return Ok((terms, self.token_limits(unsealed, txn)?));
        };
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let mount = table.mounts.iter().find(|mount| mount.id == id).ok_or(ApiError::InvalidToken)?;
        let request = EngineRequest::new(request, "", mount, self.lease_limits(), unsealed);
        let method = registry::auth_method(mount).ok_or(ApiError::InvalidToken)?;
        Ok((method.renew(&request, record, &mut MountView::for_request(&request, txn))?, request.limits))
    }
}

/// A token's record, without a parent that was revoked and left the token as an orphan.
fn without_revoked_parent(
    record: &TokenRecord,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<TokenRecord, ApiError> {
    let parent = record.parent.map(|parent| find_by_hash(parent, unsealed, txn)).transpose()?.flatten();
    let orphaned = parent.is_some_and(|parent| parent.revoked);
    Ok(TokenRecord { parent: record.parent.filter(|_| !orphaned), ..record.clone() })
}

/// The fields of a token in a lookup.
fn token_data(id: &str, record: &TokenRecord, now_ms: u64) -> Map<String, Value> {
    let time = |ms: Option<u64>| ms.map_or(Value::Null, |ms| rfc3339(ms).into());
    let data = json!({
        "accessor": record.accessor,
        "creation_time": record.created_ms / 1_000,
        "creation_ttl": record.creation_ttl_s,
        "display_name": record.display_name,
        "entity_id": record.entity_id,
        "expire_time": time(record.expires_ms),
        "explicit_max_ttl": record.explicit_max_ttl_s,
        "id": id,
        "meta": if record.meta.is_empty() { Value::Null } else { json!(record.meta) },
        "num_uses": record.uses_left,
        "orphan": record.is_orphan(),
        "path": record.path,
        "policies": record.policies,
        "ttl": record.ttl_s(now_ms),
        "type": record.token_type.name(),
    });
    let Value::Object(mut data) = data else { return Map::new() };
    let mut add = |name: &str, value: Value| data.insert(name.to_owned(), value);
    // The first root token has no lease in Vault.
    if record.path != "auth/token/root" {
        add("issue_time", rfc3339(record.created_ms).into());
        add("renewable", record.renewable.into());
    }
    if let Some(renewed) = record.renewed_ms {
        add("last_renewal", rfc3339(renewed).into());
        add("last_renewal_time", (renewed / 1_000).into());
    }
    if record.period_s > 0 {
        add("period", record.period_s.into());
    }
    // As in Vault, only tokens of `auth/token/roles` show their role.
    if !record.role.is_empty() && record.mount.is_none() {
        add("role", record.role.clone().into());
    }
    if !record.bound_cidrs.is_empty() {
        add("bound_cidrs", record.bound_cidrs.clone().into());
    }
    data
}
