//! External account binding (RFC 8555, section 7.3.4): a key from an operator admits one account.

use bincode::{Decode, Encode};
use serde_json::{Map, Value};

use super::{
    ACME,
    directory::{self, Directory},
    jws::{self, AccountKey, Jws},
    problem::{Error, Kind},
    time_text,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, Logical, ResponseBody, fields::NoFields, json, record::record, uuid},
    secret::{SecretBytes, fill_random},
};

/// The folder of the keys that were not used yet.
pub const BINDINGS: &[&str] = &[ACME, UNUSED];
const UNUSED: &str = "eab";
/// Vault's name for keys of HMAC.
pub(super) const KEY_TYPE: &str = "hs";
/// In base64url, this is `vault-eab-0-`. So a key never looks like a flag, and scanners recognize it.
const KEY_PREFIX: [u8; 9] = [0xbd, 0xab, 0xa5, 0xb7, 0xe7, 0x9a, 0x6f, 0xed, 0x3e];

/// What an account remembers of the key that has admitted it.
#[derive(Encode, Decode)]
pub(super) struct Binding {
    pub id: String,
    pub created_ms: u64,
}

#[derive(Encode, Decode)]
struct UnusedKey {
    key: SecretBytes,
    directory: String,
    created_ms: u64,
}
record!(UnusedKey);

impl UnusedKey {
    fn load(id: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        uuid::parse(id).map_or(Ok(None), |_| view.get(&[ACME, UNUSED, id]))
    }

    fn to_json(&self) -> Map<String, Value> {
        json::object([
            ("acme_directory", format!("{}directory", self.directory).into()),
            ("created_on", time_text(self.created_ms).into()),
            ("key_type", KEY_TYPE.into()),
        ])
    }
}

/// Handles `new-eab`.
pub(super) fn create(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut key = SecretBytes::from([&KEY_PREFIX[..], &[0; 32]].concat());
    fill_random(&mut key.as_mut()[KEY_PREFIX.len()..]);
    let directory = directory::Path::of(request.path).text.to_owned();
    let (id, unused) = (uuid::random(), UnusedKey { key, directory, created_ms: view.now_ms() });
    view.put(&[ACME, UNUSED, &id], &unused)?;
    let mut data = unused.to_json();
    data.extend(json::object([("id", id.into()), ("key", jws::encode(&unused.key).into())]));
    Ok(ResponseBody::data(data))
}

/// Lists the keys that were not used yet.
pub(super) fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut details = Map::new();
    for entry in view.list_page(BINDINGS, &request.original.page()?)? {
        details.extend(UnusedKey::load(&entry.name, view)?.map(|key| (entry.name, key.to_json().into())));
    }
    if details.is_empty() {
        return Err(ApiError::NotFound);
    }
    let ids: Value = details.keys().cloned().collect();
    Ok(ResponseBody::data(json::object([("keys", ids), ("key_info", details.into())])))
}

/// Deletes a key that was not used yet.
pub(super) fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let id = request.param("key_id");
    uuid::parse(id).ok_or(ApiError::UnsupportedPath { authenticated: true })?;
    if UnusedKey::load(id, view)?.is_none() {
        return Ok(ResponseBody::NoContent.with_warnings(vec![format!("No key id found with id: {id}")]));
    }
    view.delete(&[ACME, UNUSED, id])?;
    Ok(ResponseBody::Logical(Logical::default()))
}

/// Checks the binding of a new account with the key `account_key`, and uses it up.
pub(super) fn redeem(
    sent: &Value,
    account_key: &AccountKey,
    directory: &Directory<'_>,
    view: &mut MountView,
) -> Result<Binding, Error> {
    let message: Jws = jws::parse("externalAccountBinding", sent.to_string().as_bytes())?;
    if message.header.nonce.is_some()
        || message.header.url != directory.url("new-account")
        || AccountKey::new(&message.fields()?)? != *account_key
    {
        return Kind::Malformed
            .fail("the binding must have the url and the key of the request, and no nonce");
    }
    let id = message.header.kid.clone().unwrap_or_default();
    let Some(unused) = UnusedKey::load(&id, view)?.filter(|unused| message.has_mac_of(&unused.key)) else {
        return Kind::Unauthorized.fail("the key of the external binding is wrong, or was used before");
    };
    if view.is_before_recovery(unused.created_ms)? {
        return Kind::Unauthorized
            .fail("the key of the external binding is older than a recovery of the vault; get a new one");
    }
    if unused.directory != directory.path {
        return Kind::Unauthorized.fail(format!("the external binding is for {}directory", unused.directory));
    }
    view.delete(&[ACME, UNUSED, &id])?;
    Ok(Binding { id, created_ms: unused.created_ms })
}

/// Deletes a key if it was not used within `buffer_ms`.
pub fn tidy_binding(id: &str, buffer_ms: u64, view: &mut MountView) -> Result<(), ApiError> {
    match UnusedKey::load(id, view)? {
        Some(key) if key.created_ms.saturating_add(buffer_ms) < view.now_ms() => {
            view.delete(&[ACME, UNUSED, id])
        }
        _ => Ok(()),
    }
}
