//! What the KES API keeps in a transit mount: policies, identities, and keys from a KES server.
//!
//! The pipeline enforces the policies, see `core::pipeline::credentials`.

use std::collections::BTreeMap;

use keystead_keys::{KesCipher, Key, KeyOptions, STACK_BYTES, StoredVersion, decode_base64};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{keys, store};
use crate::{
    framework::{
        Access, Also, EngineRequest, EngineRoute, MountView, Omitted, list_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::NoFields,
        json,
        time::{parse_rfc3339, rfc3339},
    },
    policy::{
        Capability,
        kes::{IDENTITIES, KesPolicy, POLICIES, StoredIdentity, StoredPolicy, is_valid_name},
    },
    secret::{SecretString, wiping_stack},
};

/// Returns the routes. A write of a policy or an identity grants access to keys, so it needs `sudo`.
pub fn routes() -> Vec<EngineRoute> {
    let list = |folder: &'static str| {
        reads(move |request, _: NoFields, view| {
            list_response(view.list_page(&[folder], &request.original.page()?)?)
        })
    };
    vec![
        route("keys/{name}/import-kes", &[Update], Access::Token, writes(import_key))
            .also(&[Also::Needs(Capability::Update, "keys/{name}/import")]),
        route("kes/policies", &[List], Access::Token, list(POLICIES)),
        route("kes/policies/{name}", &[Read], Access::Token, reads(read_policy)),
        route("kes/policies/{name}", &[Update], Access::Sudo, writes(write_policy)).omitted(Omitted::Reset),
        route("kes/policies/{name}", &[Delete], Access::Sudo, writes(delete_policy)),
        route("kes/identities", &[List], Access::Token, list(IDENTITIES)),
        route("kes/identities/{identity}", &[Read], Access::Token, reads(read_identity)),
        route("kes/identities/{identity}", &[Update], Access::Sudo, writes(write_identity)),
        route("kes/identities/{identity}", &[Delete], Access::Sudo, writes(delete_identity)),
        // It authorizes and audits the calls of the KES API that read no record, such as its metrics.
        route("kes/status", &[Read], Access::Token, reads(|_, _: NoFields, _| Ok(ResponseBody::NoContent))),
    ]
}

#[derive(Deserialize, JsonSchema)]
struct ImportFields {
    /// The 32 bytes of the key, in base64.
    key: SecretString,
    /// The cipher of the key: AES256 or ChaCha20.
    cipher: String,
    /// The 32 bytes of its HMAC key, in base64. The keys of old KES servers have none.
    hmac_key: Option<SecretString>,
    /// When KES created the key, in RFC 3339. The default is now.
    creation_time: Option<String>,
    /// The identity that created the key. It becomes the tag created_by.
    created_by: Option<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct PolicyFields {
    /// Paths of the KES API that are allowed, such as /v1/key/generate/minio-*. A final * matches
    /// every rest.
    allow: Vec<String>,
    /// Paths that are refused even if allow matches them.
    deny: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
struct IdentityFields {
    /// Name of the KES policy of the identity.
    policy: String,
}

/// Creates a key whose first version decrypts the ciphertexts of a KES server.
fn import_key(request: &EngineRequest<'_>, fields: ImportFields, view: &mut MountView) -> HandlerResult {
    refuse_other_fields(request, &["key", "cipher", "hmac_key", "creation_time", "created_by"])?;
    let cipher = match fields.cipher.as_str() {
        "AES256" => KesCipher::Aes256,
        "ChaCha20" => KesCipher::ChaCha20,
        _ => return Err(ApiError::invalid("cipher must be AES256 or ChaCha20")),
    };
    let created_ms = match fields.creation_time.as_deref() {
        None | Some("") => view.now_ms(),
        Some(text) => parse_rfc3339(text)
            .ok_or_else(|| ApiError::invalid("creation_time must be a time such as 2024-05-01T12:00:00Z"))?,
    };
    let creator = fields.created_by.filter(|creator| !creator.is_empty());
    let options = KeyOptions {
        key_type: cipher.key_type(),
        allow_rotation: true,
        deletion_allowed: keys::may_allow_deletion(request),
        tags: BTreeMap::from_iter(creator.map(|creator| ("created_by".to_owned(), creator))),
        ..KeyOptions::default()
    };
    let material = decode_base64(fields.key.expose())?;
    let hmac_key = fields.hmac_key.filter(|text| !text.is_empty());
    let hmac_key = hmac_key.map(|text| decode_base64(text.expose())).transpose()?;
    wiping_stack::<STACK_BYTES, _>(|| {
        let hmac_key = hmac_key.as_ref().map(|bytes| bytes.as_slice());
        let version = StoredVersion::from_kes(cipher, &material, hmac_key, created_ms)?;
        let key =
            Key { created_ms, ..Key::imported(request.param("name"), options, &version, view.now_ms())? };
        store::create(&key, version, view)
    })?;
    Ok(ResponseBody::NoContent)
}

fn read_policy(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let stored: StoredPolicy = view.get(&[POLICIES, name])?.ok_or(ApiError::NotFound)?;
    let mut data = describe(stored.policy, stored.created_ms, stored.created_by);
    data.insert("name".to_owned(), name.into());
    Ok(ResponseBody::data(data))
}

fn write_policy(request: &EngineRequest<'_>, fields: PolicyFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if !is_valid_name(name) {
        return Err(ApiError::invalid("the name of a KES policy must have 1 to 80 letters, digits, _ and -"));
    }
    refuse_other_fields(request, &["allow", "deny"])?;
    let policy = KesPolicy { allow: fields.allow, deny: fields.deny };
    policy.check()?;
    view.put(
        &[POLICIES, name],
        &StoredPolicy { policy, created_ms: view.now_ms(), created_by: caller(request) },
    )?;
    Ok(ResponseBody::NoContent)
}

fn delete_policy(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    view.delete(&[POLICIES, request.param("name")])?;
    Ok(ResponseBody::NoContent)
}

fn read_identity(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let identity = request.param("identity");
    let stored: StoredIdentity = view.get(&[IDENTITIES, identity])?.ok_or(ApiError::NotFound)?;
    let policy = view.get::<StoredPolicy>(&[POLICIES, &stored.policy])?.map(|found| found.policy);
    let mut data = describe(policy.unwrap_or_default(), stored.created_ms, stored.created_by);
    data.extend(json::object([("identity", identity.into()), ("policy", stored.policy.into())]));
    Ok(ResponseBody::data(data))
}

fn write_identity(
    request: &EngineRequest<'_>,
    fields: IdentityFields,
    view: &mut MountView,
) -> HandlerResult {
    refuse_other_fields(request, &["policy"])?;
    let (identity, policy) = (checked_identity(request)?, fields.policy);
    if !is_valid_name(&policy) || view.get::<StoredPolicy>(&[POLICIES, &policy])?.is_none() {
        return Err(ApiError::invalid("the KES policy does not exist; create it first"));
    }
    let stored = StoredIdentity { policy, created_ms: view.now_ms(), created_by: caller(request) };
    view.put(&[IDENTITIES, identity], &stored)?;
    Ok(ResponseBody::NoContent)
}

fn delete_identity(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    view.delete(&[IDENTITIES, checked_identity(request)?])?;
    Ok(ResponseBody::NoContent)
}

/// Returns the identity in the path. With another spelling, a revocation would have no effect.
fn checked_identity<'a>(request: &EngineRequest<'a>) -> Result<&'a str, ApiError> {
    let identity = request.param("identity");
    match identity.len() == 64 && identity.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        true => Ok(identity),
        false => Err(ApiError::invalid(
            "an identity has 64 hexadecimal digits in lower case; `keystead kes identity of` prints it",
        )),
    }
}

/// The status 204 has no warnings, and an ignored field such as `ttl` would allow too much.
fn refuse_other_fields(request: &EngineRequest<'_>, known: &[&str]) -> Result<(), ApiError> {
    match request.original.data.keys().all(|field| known.contains(&field.as_str())) {
        true => Ok(()),
        false => Err(ApiError::invalid(format!("this endpoint has only these fields: {}", known.join(", ")))),
    }
}

fn caller(request: &EngineRequest<'_>) -> String {
    request.caller.map(|token| token.display_name.clone()).unwrap_or_default()
}

fn describe(policy: KesPolicy, created_ms: u64, created_by: String) -> Map<String, Value> {
    json::object([
        ("allow", policy.allow.into()),
        ("deny", policy.deny.into()),
        ("created_at", rfc3339(created_ms).into()),
        ("created_by", created_by.into()),
    ])
}
