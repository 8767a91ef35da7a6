//! Stores the texts of ACL policies, and handles `sys/policies/acl` and `sys/policy`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::{builtin, cache::EPOCH_PATH, parse::Policy};
use crate::{
    barrier::MountId,
    logical::{ApiError, HandlerResult, Request, ResponseBody, json, record::record},
    state::Transaction,
};

const ROOT: &str = "root";
const DEFAULT: &str = "default";
const RESPONSE_WRAPPING: &str = "response-wrapping";
/// Name of a policy that Vault reserves.
const CONTROL_GROUP: &str = "control-group";
/// Maximum length of a policy name in bytes.
const MAX_NAME_BYTES: usize = 512;

/// The stored text of an ACL policy.
#[derive(Encode, Decode)]
pub(crate) struct PolicyText(pub String);
record!(PolicyText, POLICY);

/// The record at [`EPOCH_PATH`]. Only its version in the state counts, not its value.
#[derive(Default, Encode, Decode)]
pub(crate) struct PolicyEpoch(u64);
record!(PolicyEpoch, POLICY_EPOCH);

/// Returns the text of a policy, or `None` if it does not exist.
fn text(name: &str, txn: &mut Transaction) -> Result<Option<String>, ApiError> {
    match name {
        ROOT => return Ok(Some(String::new())),
        RESPONSE_WRAPPING => return Ok(Some(builtin::RESPONSE_WRAPPING.to_owned())),
        _ => {}
    }
    match txn.load(&["policy", name])? {
        Some(PolicyText(text)) => Ok(Some(text)),
        None if name == DEFAULT => Ok(Some(builtin::DEFAULT.to_owned())),
        None => Ok(None),
    }
}

/// Reads and parses an ACL policy. `None` if it does not exist.
pub(crate) fn load(name: &str, txn: &mut Transaction) -> Result<Option<Policy>, ApiError> {
    let Some(text) = text(name, txn)? else { return Ok(None) };
    let policy = Policy::parse(name, &text);
    policy.map(Some).map_err(|error| ApiError::internal("parsing a stored policy", &error))
}

/// Whether an ACL policy with this name exists.
pub fn exists(name: &str, txn: &mut Transaction) -> Result<bool, ApiError> {
    text(name, txn).map(|text| text.is_some())
}

/// The fields of a request that writes an ACL policy.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct PolicyFields {
    /// The policy in HCL or JSON. It may be encoded in base64.
    policy: String,
    /// Former name of policy.
    rules: String,
}

/// Whether a request is for `sys/policy`, whose responses have an older format.
fn is_old(request: &Request) -> bool {
    !request.path.as_str().starts_with("sys/policies/")
}

/// Returns the name of the policy in the path of a request.
fn name_of(request: &Request) -> &str {
    let folder = if is_old(request) { "sys/policy/" } else { "sys/policies/acl/" };
    request.path.as_str().strip_prefix(folder).unwrap_or_default()
}

/// Responds with the text of an ACL policy.
pub(crate) fn read(request: &Request, txn: &mut Transaction) -> HandlerResult {
    let (name, old) = (name_of(request), is_old(request));
    let text = text(name, txn)?.ok_or(ApiError::NotFound)?;
    let field = if old { "rules" } else { "policy" };
    let data = json::object([("name", Value::from(name)), (field, Value::from(text))]);
    Ok(if old { ResponseBody::data_and_top_level(data) } else { ResponseBody::data(data) })
}

/// Responds with the names of the ACL policies.
pub(crate) fn list(request: &Request, txn: &mut Transaction) -> HandlerResult {
    let mut names: Vec<String> = txn
        .list_page(MountId::VAULT, &["policy"], &request.page()?)?
        .into_iter()
        .map(|name| name.name)
        .collect();
    names.extend([DEFAULT.to_owned(), ROOT.to_owned()]);
    names.sort_unstable();
    names.dedup();
    let mut data = json::object([("keys", Value::from(names.clone()))]);
    if !is_old(request) {
        return Ok(ResponseBody::data(data));
    }
    data.insert("policies".to_owned(), names.into());
    Ok(ResponseBody::data_and_top_level(data))
}

/// Stores an ACL policy.
pub(crate) fn write(request: &Request, fields: PolicyFields, txn: &mut Transaction) -> HandlerResult {
    let name = name_of(request);
    if matches!(name, ROOT | RESPONSE_WRAPPING | CONTROL_GROUP) {
        return Err(ApiError::invalid(format!("cannot update \"{name}\" policy")));
    }
    if name.len() > MAX_NAME_BYTES || name.split('/').any(str::is_empty) {
        return Err(ApiError::invalid(
            "the name of a policy must have at most 512 bytes and no empty segments",
        ));
    }
    let sent = if fields.policy.is_empty() { fields.rules } else { fields.policy };
    if sent.is_empty() {
        return Err(ApiError::invalid("'policy' parameter not supplied or empty"));
    }
    let decoded = STANDARD.decode(&sent).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let text = decoded.unwrap_or(sent);
    let read = Policy::parse(name, &text).and_then(|policy| policy.check_new());
    read.map_err(|error| ApiError::invalid(error.to_string()))?;
    txn.store(&["policy", name], &PolicyText(text))?;
    touch_epoch(txn)?;
    let lowered = !request.path.sent().starts_with(request.path.as_str());
    let warnings = Vec::from_iter(lowered.then(|| format!("policy name was converted to lowercase: {name}")));
    Ok(ResponseBody::NoContent.with_warnings(warnings))
}

/// Deletes an ACL policy.
pub(crate) fn delete(request: &Request, txn: &mut Transaction) -> HandlerResult {
    let name = name_of(request);
    match name {
        ROOT | RESPONSE_WRAPPING => {
            return Err(ApiError::invalid(format!("cannot delete \"{name}\" policy")));
        }
        DEFAULT => return Err(ApiError::invalid("cannot delete default policy")),
        _ => {}
    }
    if txn.load::<PolicyText>(&["policy", name])?.is_some() {
        txn.delete(MountId::VAULT, &["policy", name])?;
        touch_epoch(txn)?;
    }
    Ok(ResponseBody::NoContent)
}

/// Gives the policy epoch a new version, which invalidates the caches of all nodes.
///
/// The record is not read, so that changes of different policies do not conflict.
fn touch_epoch(txn: &mut Transaction) -> Result<(), ApiError> {
    txn.store(&EPOCH_PATH, &PolicyEpoch::default())
}
