//! `sys/access-keys`: creates, lists and revokes the access keys of `listener "minio"`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    barrier::MountId,
    core::pipeline::{Access, Call, Caller, Route, reads, route, writes},
    framework::Also,
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        RequestPath, ResponseBody,
        fields::NoFields,
        json,
        time::rfc3339,
    },
    policy::{self, Capability},
    state::Transaction,
    token::{
        TokenRecord, TokenType,
        access_key::{AccessKey, FOLDER},
        normalize_policies,
    },
};

/// Maximum length of a description in bytes.
const MAX_DESCRIPTION_BYTES: usize = 1_024;

/// The endpoints below `sys/access-keys`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/access-keys", &[Update], Access::Token, writes(create))
            .also(&[Also::NeedsIfWildcard(Capability::Update, "auth/token/create-orphan")]),
        route("sys/access-keys", &[List], Access::Token, reads(list)),
        route("sys/access-keys/*", &[Read], Access::Token, reads(read)),
        route("sys/access-keys/*", &[Delete], Access::Token, writes(revoke)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct CreateFields {
    /// ACL policies of the access key. Without sudo on auth/token/create, the caller must have them.
    policies: Vec<String>,
    /// What the access key is for.
    description: String,
    /// Not supported: an access key is valid until it is revoked.
    ttl: Option<Value>,
}

fn create(call: &Call<'_>, fields: CreateFields, txn: &mut Transaction) -> HandlerResult {
    let Caller::Holder(creator) = call.caller.caller() else { return Err(ApiError::InvalidToken) };
    if fields.ttl.is_some() {
        return Err(ApiError::invalid("ttl is not supported: an access key is valid until it is revoked"));
    }
    // An ignored restriction, such as `bound_cidrs`, would leave a key with too many rights.
    if call.request.data.keys().any(|field| !matches!(field.as_str(), "policies" | "description" | "ttl")) {
        return Err(ApiError::invalid(
            "an access key has only the fields policies and description; it gets the bound_cidrs of your token",
        ));
    }
    if fields.description.len() > MAX_DESCRIPTION_BYTES || fields.description.contains(char::is_control) {
        return Err(ApiError::invalid(format!(
            "description must be one line of at most {MAX_DESCRIPTION_BYTES} bytes"
        )));
    }
    let policies = normalize_policies(&fields.policies, false);
    check_policies(&policies, creator, call, txn)?;
    let mut warnings = Vec::new();
    for name in &policies {
        if !policy::exists(name, txn)? {
            warnings.push(format!("Policy \"{name}\" does not exist"));
        }
    }
    let (id, secret) = AccessKey::generate();
    let key = AccessKey {
        secret,
        policies,
        bound_cidrs: creator.bound_cidrs.clone(),
        description: fields.description,
        created_ms: txn.now_ms(),
        created_by: creator.display_name.clone(),
        entity_id: creator.entity_id.clone(),
        login_alias: creator.login_alias.clone(),
    };
    txn.store(&[FOLDER, &id], &key)?;
    let (created, policies) = (id.clone(), key.policies.join(","));
    txn.after_commit(move || tracing::info!(access_key = created, policies, "access key created"));
    let mut data = describe(&key);
    data.extend(json::object([("access_key", id.into()), ("secret_key", key.secret.expose().into())]));
    Ok(ResponseBody::data(data).with_warnings(warnings))
}

/// Checks that the creator of an access key could give these policies to a token, too.
fn check_policies(
    policies: &[String],
    creator: &TokenRecord,
    call: &Call<'_>,
    txn: &mut Transaction,
) -> Result<(), ApiError> {
    if creator.token_type == TokenType::Batch || creator.uses_left > 0 {
        return Err(ApiError::invalid("batch tokens and tokens with a use limit cannot create access keys"));
    }
    if policies.is_empty() || policies == ["root"] {
        return Err(ApiError::invalid("an access key needs at least one policy, and cannot have \"root\""));
    }
    let acl = call.core.policies.acl(creator, call.unsealed, txn)?;
    let may_give_all =
        acl.grants(Capability::Sudo, &RequestPath::for_policies("auth/token/create".to_owned()));
    if !may_give_all && !policies.iter().all(|name| creator.policies.contains(name)) {
        return Err(ApiError::invalid(
            "the policies of an access key must be a subset of your token's, unless it has sudo on auth/token/create",
        ));
    }
    Ok(())
}

fn list(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let mut key_info = Map::new();
    for entry in txn.list_page(MountId::VAULT, &[FOLDER], &call.request.page()?)? {
        if let Some(key) = AccessKey::load(&entry.name, txn)? {
            key_info.insert(entry.name, describe(&key).into());
        }
    }
    if key_info.is_empty() {
        return Err(ApiError::NotFound);
    }
    let keys: Vec<String> = key_info.keys().cloned().collect();
    Ok(ResponseBody::data(json::object([("key_info", key_info.into()), ("keys", keys.into())])))
}

fn read(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let key = AccessKey::load(call.path_below("sys/access-keys"), txn)?.ok_or(ApiError::NotFound)?;
    Ok(ResponseBody::data(describe(&key)))
}

/// An unknown id is an error, so that a mistyped revocation does not look like a success.
fn revoke(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let id = call.path_below("sys/access-keys");
    if AccessKey::load(id, txn)?.is_none() {
        return Err(ApiError::invalid("no access key has this id: it is mistyped, or was revoked before"));
    }
    txn.delete(MountId::VAULT, &[FOLDER, id])?;
    let revoked = id.to_owned();
    txn.after_commit(move || tracing::info!(access_key = revoked, "access key revoked"));
    Ok(ResponseBody::NoContent)
}

/// Returns the properties of an access key, without its secret.
fn describe(key: &AccessKey) -> Map<String, Value> {
    json::object([
        ("bound_cidrs", key.bound_cidrs.clone().into()),
        ("created_by", key.created_by.as_str().into()),
        ("creation_time", rfc3339(key.created_ms).into()),
        ("description", key.description.as_str().into()),
        ("entity_id", key.entity_id.as_str().into()),
        ("policies", key.policies.clone().into()),
    ])
}
