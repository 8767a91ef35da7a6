//! Secret IDs, the secret half of the credentials of AppRole.
//!
//! A secret ID has two records: `secret-id/<role>/<keyed hash of the secret ID>`, and
//! `accessor/<role>/<accessor>`, which leads to the first one. A scheduled task deletes them when
//! it expires.

use std::{collections::BTreeMap, net::SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::role::{Role, role_in_path};
use crate::{
    config::IpRange,
    framework::{EngineRequest, MountView, check_cidrs, list_response},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        client_address::matches_cidrs,
        fields::{self, NoFields, Ttl, Unparsed},
        json,
        record::record,
        time::{ZERO_TIME, rfc3339},
        uuid,
    },
    secret::SecretString,
    token::TokenHash,
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct NewFields {
    /// Addresses and CIDR ranges from which clients can log in, within those of the role.
    cidr_list: Vec<String>,
    /// Addresses and CIDR ranges from which clients can use the token, within those of the role.
    token_bound_cidrs: Vec<String>,
    /// Metadata of the tokens: a JSON object of strings, or key=value pairs separated by commas.
    #[schemars(extend("type" = "string"))]
    metadata: Unparsed,
    /// Number of logins, at most secret_id_num_uses of the role.
    num_uses: Option<i64>,
    /// Lifetime, at most secret_id_ttl of the role.
    ttl: Option<Ttl>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct SecretIdField {
    /// The secret ID.
    secret_id: Option<SecretString>,
}

impl SecretIdField {
    fn expose(&self) -> &str {
        self.secret_id.as_ref().map_or("", SecretString::expose)
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct AccessorField {
    /// The accessor of the secret ID.
    secret_id_accessor: String,
}

/// Maximum size of the metadata of a secret ID.
const MAX_METADATA_BYTES: usize = 16 << 10;

/// The stored record of a secret ID: its restrictions, but not the secret ID itself.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SecretId {
    /// Accessor: names the secret ID in requests without revealing it.
    pub accessor: String,
    /// Time of creation.
    pub created_ms: u64,
    /// Time of the latest login that counted as a use, or of creation.
    pub updated_ms: u64,
    /// Time from which it is invalid. `None` is never.
    pub expires_ms: Option<u64>,
    /// Lifetime in seconds, 0 for no limit.
    pub ttl_s: u64,
    /// Number of logins that are left, 0 for no limit.
    pub uses_left: u64,
    /// Metadata of the tokens that it creates.
    pub metadata: BTreeMap<String, String>,
    /// Addresses and ranges from which clients can log in with it. Empty for all.
    pub cidrs: Vec<String>,
    /// Addresses and ranges from which clients can use its tokens. Empty for those of the role.
    pub token_cidrs: Vec<String>,
}
record!(SecretId);

/// The record that leads from an accessor to its secret ID.
#[derive(Encode, Decode)]
struct AccessorTarget(TokenHash);
record!(AccessorTarget);

impl SecretId {
    fn to_json(&self) -> Map<String, Value> {
        json::object([
            ("cidr_list", json!(self.cidrs)),
            ("creation_time", rfc3339(self.created_ms).into()),
            ("expiration_time", self.expires_ms.map_or_else(|| ZERO_TIME.to_owned(), rfc3339).into()),
            ("last_updated_time", rfc3339(self.updated_ms).into()),
            ("metadata", json!(self.metadata)),
            ("secret_id_accessor", self.accessor.clone().into()),
            ("secret_id_num_uses", self.uses_left.into()),
            ("secret_id_ttl", self.ttl_s.into()),
            ("token_bound_cidrs", json!(self.token_cidrs)),
        ])
    }
}

/// Whether each range is part of a range in `of`. If `of` is empty, it contains all.
fn is_subset(ranges: &[String], of: &[String]) -> bool {
    let within = |inner: &IpRange, outer: &IpRange| {
        inner.prefix_bits >= outer.prefix_bits && outer.contains(inner.address)
    };
    let parse = |text: &String| IpRange::parse(text).ok();
    of.is_empty()
        || ranges.iter().all(|range| {
            parse(range).is_some_and(|inner| of.iter().filter_map(parse).any(|outer| within(&inner, &outer)))
        })
}

/// Keyed hash of a secret ID, which is the name of its record.
fn hash_of(role: &Role, secret_id: &str, request: &EngineRequest<'_>) -> Option<TokenHash> {
    request.secret_hash(&format!("secret-id/{}", role.folder()), secret_id)
}

fn load(folder: &str, hash: &TokenHash, view: &mut MountView) -> Result<Option<SecretId>, ApiError> {
    view.get(&["secret-id", folder, &hex::encode(hash)])
}

fn store(folder: &str, hash: &TokenHash, secret_id: &SecretId, view: &mut MountView) -> Result<(), ApiError> {
    view.put(&["secret-id", folder, &hex::encode(hash)], secret_id)
}

fn remove(
    folder: &str,
    hash: &TokenHash,
    secret_id: &SecretId,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let name = hex::encode(hash);
    view.delete(&["secret-id", folder, &name])?;
    view.delete(&["accessor", folder, &secret_id.accessor])?;
    view.cancel(&[folder, &name])
}

fn is_valid(secret_id: &SecretId, now_ms: u64) -> bool {
    secret_id.expires_ms.is_none_or(|end| end > now_ms)
}

/// Whether uses may have been lost with a quorum. Such a secret ID can only be destroyed or replaced.
fn has_lost_count(secret_id: &SecretId, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(secret_id.uses_left > 0 && view.is_before_recovery(secret_id.created_ms)?)
}

/// Checks the secret ID of a login and counts its use. Returns `None` if it is invalid.
///
/// # Errors
/// [`ApiError::Invalid`] if it is valid, but not for the address of the client.
pub(super) fn use_for_login(
    role: &Role,
    secret: &str,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> Result<Option<SecretId>, ApiError> {
    let folder = role.folder();
    let Some(hash) = hash_of(role, secret, request) else { return Ok(None) };
    let found = load(&folder, &hash, view)?;
    let Some(found) = found.filter(|found| is_valid(found, view.now_ms())) else { return Ok(None) };
    if has_lost_count(&found, view)? {
        return Ok(None);
    }
    let address = request.original.client_address.as_str();
    if !matches_cidrs(&found.cidrs, address) {
        let ip = address.parse::<SocketAddr>().map_or_else(|_| "unknown".to_owned(), |a| a.ip().to_string());
        return Err(ApiError::invalid(format!(
            "source address \"{ip}\" unauthorized through CIDR restrictions on the secret ID"
        )));
    }
    match found.uses_left {
        0 => {}
        1 => remove(&folder, &hash, &found, view)?,
        uses => {
            let left = SecretId { uses_left: uses - 1, updated_ms: view.now_ms(), ..found.clone() };
            store(&folder, &hash, &left, view)?;
        }
    }
    Ok(Some(found))
}

/// Handles `role/<name>/secret-id`: lists the accessors of the role's secret IDs.
pub(super) fn list_accessors(
    request: &EngineRequest<'_>,
    _: NoFields,
    view: &mut MountView,
) -> HandlerResult {
    let role = role_in_path(request, view)?;
    list_response(view.list_page(&["accessor", &role.folder()], &request.original.page()?)?)
}

/// Handles `role/<name>/secret-id`: creates a random secret ID.
pub(super) fn generate(
    request: &EngineRequest<'_>,
    fields: NewFields,
    view: &mut MountView,
) -> HandlerResult {
    let role = role_in_path(request, view)?;
    create(&role, uuid::random(), fields, request, view)
}

/// Handles `role/<name>/custom-secret-id`: stores a secret ID that the client has chosen.
pub(super) fn store_custom(
    request: &EngineRequest<'_>,
    (secret, fields): (SecretIdField, NewFields),
    view: &mut MountView,
) -> HandlerResult {
    let role = role_in_path(request, view)?;
    if role.bind_secret_id && secret.expose().is_empty() {
        return Err(ApiError::invalid("missing secret_id"));
    }
    create(&role, secret.expose().to_owned(), fields, request, view)
}

fn create(
    role: &Role,
    secret: String,
    fields: NewFields,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> HandlerResult {
    if !role.bind_secret_id {
        return Err(ApiError::invalid("bind_secret_id is not set on the role"));
    }
    let now_ms = view.now_ms();
    let num_uses = uses(&fields, role)?;
    // As in Vault, the maximum of the mount does not limit a secret ID without a TTL.
    let ttl_s = ttl(&fields, role)?.min(request.limits.max_s);
    check_ranges(&fields, role)?;
    let secret_id = SecretId {
        accessor: uuid::random(),
        created_ms: now_ms,
        updated_ms: now_ms,
        expires_ms: (ttl_s > 0).then(|| now_ms.saturating_add(ttl_s.saturating_mul(1_000))),
        ttl_s,
        uses_left: num_uses,
        metadata: metadata(fields.metadata.get(&request.original.data))?,
        cidrs: fields.cidr_list,
        token_cidrs: fields.token_bound_cidrs,
    };
    let hash = hash_of(role, &secret, request)
        .ok_or_else(|| ApiError::invalid("secret_id must be printable text of a reasonable length"))?;
    let folder = role.folder();
    match load(&folder, &hash, view)? {
        Some(former) if has_lost_count(&former, view)? => remove(&folder, &hash, &former, view)?,
        Some(_) => return Err(ApiError::Internal("SecretID is already registered".to_owned())),
        None => {}
    }
    store(&folder, &hash, &secret_id, view)?;
    view.put(&["accessor", &folder, &secret_id.accessor], &AccessorTarget(hash))?;
    if let Some(end) = secret_id.expires_ms {
        view.schedule(end, &[&folder, &hex::encode(hash)])?;
    }
    Ok(ResponseBody::data(json::object([
        ("secret_id", secret.into()),
        ("secret_id_accessor", secret_id.accessor.into()),
        ("secret_id_num_uses", num_uses.into()),
        ("secret_id_ttl", ttl_s.into()),
    ])))
}

fn uses(fields: &NewFields, role: &Role) -> Result<u64, ApiError> {
    let Some(sent) = fields.num_uses else { return Ok(role.secret_id_num_uses) };
    let sent = u64::try_from(sent).map_err(|_| ApiError::invalid("num_uses cannot be negative"))?;
    let bound = role.secret_id_num_uses;
    if bound > 0 && (sent == 0 || sent > bound) {
        return Err(ApiError::invalid("num_uses cannot be higher than the role's secret_id_num_uses"));
    }
    Ok(sent)
}

fn ttl(fields: &NewFields, role: &Role) -> Result<u64, ApiError> {
    let Some(Ttl(sent)) = fields.ttl else { return Ok(role.secret_id_ttl.0) };
    let bound = role.secret_id_ttl.0;
    if bound > 0 && (sent == 0 || sent > bound) {
        return Err(ApiError::invalid("ttl cannot be longer than the role's secret_id_ttl"));
    }
    Ok(sent)
}

/// Checks that the ranges of a new secret ID are within those of its role.
fn check_ranges(fields: &NewFields, role: &Role) -> Result<(), ApiError> {
    check_cidrs("cidr_list", &fields.cidr_list)?;
    check_cidrs("token_bound_cidrs", &fields.token_bound_cidrs)?;
    for (ranges, of, what) in [
        (&fields.cidr_list, &role.secret_id_bound_cidrs, "secret_id_bound_cidrs"),
        (&fields.token_bound_cidrs, &role.token.bound_cidrs, "token_bound_cidrs"),
    ] {
        if !is_subset(ranges, of) {
            return Err(ApiError::invalid(format!(
                "failed to verify subset relationship between CIDR blocks on the role and CIDR blocks on the \
                 secret ID: they are not within the role's {what}"
            )));
        }
    }
    Ok(())
}

fn metadata(sent: Option<&Value>) -> Result<BTreeMap<String, String>, ApiError> {
    let wrong = || {
        ApiError::invalid(
            "failed to parse metadata: expected a JSON object of strings, or key=value pairs separated by commas",
        )
    };
    let too_long = || ApiError::invalid("the metadata is longer than 16 KiB");
    // Parsed pairs need many times the memory of their text. Escapes and Base64 make it longer.
    if sent.is_some_and(|sent| sent.to_string().len() > 16 * MAX_METADATA_BYTES) {
        return Err(too_long());
    }
    let metadata = match sent {
        Some(Value::String(text)) => parse_metadata(text).ok_or_else(wrong)?,
        Some(Value::Array(items)) => {
            let parsed = items.iter().map(|item| item.as_str().and_then(parse_metadata));
            parsed.collect::<Option<Vec<_>>>().ok_or_else(wrong)?.into_iter().flatten().collect()
        }
        other => fields::parse_value("metadata", other.unwrap_or(&Value::Null)).map_err(|_| wrong())?,
    };
    if metadata.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MAX_METADATA_BYTES {
        return Err(too_long());
    }
    Ok(metadata)
}

/// Parses metadata in a text: a JSON object, the same in Base64, or `key=value` pairs separated by
/// commas.
fn parse_metadata(text: &str) -> Option<BTreeMap<String, String>> {
    let object = |bytes: &[u8]| {
        let parsed = json::parse(bytes).ok().filter(Value::is_object)?;
        fields::parse_value("metadata", &parsed).ok()
    };
    let pair = |text: &str| {
        let (key, value) = text.split_once('=')?;
        let (key, value) = (key.trim(), value.trim());
        (!key.is_empty() && !value.is_empty()).then(|| (key.to_owned(), value.to_owned()))
    };
    match text.trim() {
        "" => Some(BTreeMap::new()),
        json if json.starts_with('{') => object(json.as_bytes()),
        text => {
            let decoded = STANDARD.decode(text).ok().and_then(|bytes| object(&bytes));
            decoded.or_else(|| text.split(',').map(pair).collect())
        }
    }
}

/// Finds the valid secret ID that the field `secret_id` contains.
fn find(
    request: &EngineRequest<'_>,
    secret: &str,
    view: &mut MountView,
) -> Result<Option<(Role, TokenHash, SecretId)>, ApiError> {
    let role = role_in_path(request, view)?;
    if secret.is_empty() {
        return Err(ApiError::invalid("missing secret_id"));
    }
    let Some(hash) = hash_of(&role, secret, request) else { return Ok(None) };
    find_by_hash(role, hash, view)
}

/// Finds the valid secret ID that the field `secret_id_accessor` names.
fn find_by_accessor(
    request: &EngineRequest<'_>,
    accessor: &str,
    view: &mut MountView,
) -> Result<Option<(Role, TokenHash, SecretId)>, ApiError> {
    let role = role_in_path(request, view)?;
    if accessor.is_empty() {
        return Err(ApiError::invalid("missing secret_id_accessor"));
    }
    if accessor.len() > 64 || !accessor.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
        return Ok(None);
    }
    match view.get(&["accessor", &role.folder(), accessor])? {
        Some(AccessorTarget(hash)) => find_by_hash(role, hash, view),
        None => Ok(None),
    }
}

fn find_by_hash(
    role: Role,
    hash: TokenHash,
    view: &mut MountView,
) -> Result<Option<(Role, TokenHash, SecretId)>, ApiError> {
    let found = load(&role.folder(), &hash, view)?;
    Ok(found.filter(|found| is_valid(found, view.now_ms())).map(|found| (role, hash, found)))
}

/// Returns the settings of the secret ID in the request field `secret_id`.
pub(super) fn lookup(
    request: &EngineRequest<'_>,
    secret: SecretIdField,
    view: &mut MountView,
) -> HandlerResult {
    match find(request, secret.expose(), view)? {
        Some((_, _, secret_id)) if !has_lost_count(&secret_id, view)? => {
            Ok(ResponseBody::data(secret_id.to_json()))
        }
        _ => Ok(ResponseBody::NoContent),
    }
}

/// Returns the settings of the secret ID whose accessor is in `secret_id_accessor`.
pub(super) fn lookup_accessor(
    request: &EngineRequest<'_>,
    fields: AccessorField,
    view: &mut MountView,
) -> HandlerResult {
    match find_by_accessor(request, &fields.secret_id_accessor, view)? {
        Some((_, _, secret_id)) if !has_lost_count(&secret_id, view)? => {
            Ok(ResponseBody::data(secret_id.to_json()))
        }
        _ => {
            Err(ApiError::NotFoundBecause("failed to find accessor entry for secret_id_accessor".to_owned()))
        }
    }
}

/// Deletes the secret ID in the request field `secret_id`.
pub(super) fn destroy(
    request: &EngineRequest<'_>,
    secret: SecretIdField,
    view: &mut MountView,
) -> HandlerResult {
    if let Some((role, hash, secret_id)) = find(request, secret.expose(), view)? {
        remove(&role.folder(), &hash, &secret_id, view)?;
    }
    Ok(ResponseBody::NoContent)
}

/// Deletes the secret ID whose accessor is in the request field `secret_id_accessor`.
pub(super) fn destroy_accessor(
    request: &EngineRequest<'_>,
    fields: AccessorField,
    view: &mut MountView,
) -> HandlerResult {
    let (role, hash, secret_id) =
        find_by_accessor(request, &fields.secret_id_accessor, view)?.ok_or(ApiError::PermissionDenied)?;
    remove(&role.folder(), &hash, &secret_id, view)?;
    Ok(ResponseBody::NoContent)
}

/// The task that deletes an expired secret ID. Its name is the id of the role and the hash.
pub(super) fn expire(task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
    let [folder, name] = task else { return Err(ApiError::invalid("unknown task")) };
    let mut hash = TokenHash::default();
    hex::decode_to_slice(name, &mut hash)
        .map_err(|error| ApiError::internal("reading an expired secret ID", &error))?;
    view.mark_delete();
    match load(folder, &hash, view)? {
        // The record decides, not the task: a valid secret ID is never deleted.
        Some(SecretId { expires_ms: Some(end), .. }) if end > view.now_ms() => view.schedule(end, task),
        Some(found) if found.expires_ms.is_some() => remove(folder, &hash, &found, view),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_is_json_or_key_value_pairs() {
        for (sent, expected) in [
            (json!({ "env": "prod" }), r#"{"env":"prod"}"#),
            (json!("{\"env\":\"prod\"}"), r#"{"env":"prod"}"#),
            (json!("eyJlbnYiOiJwcm9kIn0="), r#"{"env":"prod"}"#),
            (json!("env=prod"), r#"{"env":"prod"}"#),
            (json!("env=prod, team=a"), r#"{"env":"prod","team":"a"}"#),
            (json!(["env=prod", "team=a,x=y"]), r#"{"env":"prod","team":"a","x":"y"}"#),
            (json!(""), "{}"),
            (Value::Null, "{}"),
        ] {
            let found = metadata(Some(&sent)).unwrap();
            assert_eq!(serde_json::to_string(&found).unwrap(), expected);
        }
        for sent in [json!("env"), json!("env="), json!("=prod"), json!("{env"), json!(5), json!([5])] {
            assert!(metadata(Some(&sent)).is_err(), "{sent}");
        }
    }

    #[test]
    fn ranges_are_compared_with_those_of_the_role() {
        let list = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        for (inner, outer, within) in [
            (&["10.0.0.0/8"][..], &[][..], true),
            (&["10.1.0.0/16"], &["10.0.0.0/8"], true),
            (&["10.0.0.0/8"], &["10.1.0.0/16"], false),
            (&["10.1.2.3", "192.168.0.1/32"], &["10.0.0.0/8", "192.168.0.0/16"], true),
            (&["11.0.0.1"], &["10.0.0.0/8"], false),
            (&["fd00::1"], &["10.0.0.0/8"], false),
        ] {
            assert_eq!(is_subset(&list(inner), &list(outer)), within, "{inner:?} {outer:?}");
        }
    }
}
