//! What a key has beyond Vault's fields: id, aliases, description, tags, and its state.

use std::time::{Duration, UNIX_EPOCH};

use keystead_client::{KeyMetadata, KeyState, documents::to_map};
use keystead_keys::{self as algorithms, Error, Key, MetadataUpdate, State, format_id};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{keys, store};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Pairs, Ttl},
        json::object,
    },
    policy::Capability,
};

const DAY_S: u64 = 86_400;
/// Time until a scheduled deletion, if the request names none.
const DEFAULT_WAIT_S: u64 = 30 * DAY_S;
/// Minimum time until the scheduled deletion of a key without `deletion_allowed`.
const MIN_WAIT_S: u64 = 7 * DAY_S;
const MAX_WAIT_S: u64 = 3_650 * DAY_S;
/// Maximum number of keys in one listing with their metadata.
const MAX_LISTED: usize = 1_000;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LabelFields {
    /// What the key is for.
    pub description: Option<String>,
    /// Tags to set, as names with values.
    pub tags: Pairs,
    /// Aliases to add. Each names the key in paths, like its name.
    pub aliases: Vec<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RemovalFields {
    /// Names of the tags to remove.
    remove_tags: Vec<String>,
    /// Aliases to remove.
    remove_aliases: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct DeletionFields {
    /// Time until the key is destroyed. The default is 30 days. Less than 7 days needs
    /// deletion_allowed on the key.
    after: Option<Ttl>,
}

pub fn read_metadata(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let key = store::find(request.param("name"), view)?.ok_or(ApiError::NotFound)?;
    metadata(&key, view).map(ResponseBody::data)
}

pub fn list_metadata(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let page = request.original.page()?;
    let mut names = view.list_page(&[store::KEYS], &page)?;
    names.truncate(page.limit.unwrap_or(usize::MAX));
    if names.is_empty() {
        return Err(ApiError::NotFound);
    }
    if names.len() > MAX_LISTED {
        let text = format!(
            "there are more than {MAX_LISTED} keys; list them in pages with limit={MAX_LISTED} and after=<name>"
        );
        return Err(ApiError::invalid(text));
    }
    let mut details = Map::new();
    for entry in names {
        let may_read = |path: String| request.caller_may(Capability::Read, &path);
        if request.is_name_denied("keys", &entry.name) || !may_read(format!("keys/{}/metadata", entry.name)) {
            details.insert(entry.name.clone(), json!({ "name": entry.name }));
        // A key that was deleted since the listing makes the request run again.
        } else if let Some(key) = store::find(&entry.name, view)? {
            details.insert(entry.name, metadata(&key, view)?.into());
        }
    }
    let names: Vec<_> = details.keys().cloned().collect();
    Ok(ResponseBody::data(object([("keys", names.into()), ("key_info", details.into())])))
}

pub fn write_metadata(
    request: &EngineRequest<'_>,
    (labels, removal): (LabelFields, RemovalFields),
    view: &mut MountView,
) -> HandlerResult {
    let update = MetadataUpdate {
        description: labels.description,
        tags: labels.tags.0,
        aliases: labels.aliases,
        remove_tags: removal.remove_tags,
        remove_aliases: removal.remove_aliases,
    };
    change(request, view, |key, now_ms| key.update_metadata(update, now_ms))
}

pub fn enable(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    change(request, view, Key::enable)
}

pub fn disable(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    // An operator must be able to stop the use of a key while a disk is almost full.
    view.mark_delete();
    change(request, view, Key::disable)
}

pub fn schedule_deletion(
    request: &EngineRequest<'_>,
    fields: DeletionFields,
    view: &mut MountView,
) -> HandlerResult {
    let wait_s = fields.after.map_or(DEFAULT_WAIT_S, |after| after.0);
    if !(1..=MAX_WAIT_S).contains(&wait_s) {
        return Err(ApiError::invalid("after must be between one second and ten years"));
    }
    let has_sudo = request.caller_may(Capability::Sudo, request.path);
    change(request, view, |key, now_ms| {
        if !key.deletion_allowed && !has_sudo {
            let text = "deletion is not allowed for this key: set deletion_allowed in its configuration, or use a token with sudo on this path";
            return Err(Error::Invalid(text.to_owned()));
        }
        if wait_s < MIN_WAIT_S && !key.deletion_allowed {
            let text = "this key can be deleted after 7 days at the earliest; for less, set deletion_allowed in its configuration";
            return Err(Error::Invalid(text.to_owned()));
        }
        key.schedule_deletion(now_ms + wait_s * 1_000, now_ms)
    })
}

pub fn cancel_deletion(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    change(request, view, Key::cancel_deletion)
}

/// Runs the task that destroys a key at the date of its scheduled deletion.
pub fn delete_when_due(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(key) = store::find(name, view)? else { return Ok(()) };
    match store::deletion_ms(&key) {
        Some(due_ms) if due_ms <= view.now_ms() => keys::destroy(&key, "schedule", view),
        Some(due_ms) => view.schedule(due_ms, &[store::DELETE, name]),
        None => Ok(()),
    }
}

/// Changes the key in the path of a request, and returns its metadata. `apply` gets the time.
fn change(
    request: &EngineRequest<'_>,
    view: &mut MountView,
    apply: impl FnOnce(&mut Key, u64) -> Result<(), Error>,
) -> HandlerResult {
    let old = store::require(request.param("name"), "key not found", view)?;
    let mut key = Key::clone(&old);
    apply(&mut key, view.now_ms())?;
    store::save(Some(&old), &key, view)?;
    if key.state != old.state {
        let (id, state) = (format_id(&key.id), key.state);
        view.after_commit(
            move || tracing::info!(key_id = id, %state, "the state of a transit key has changed"),
        );
    }
    metadata(&key, view).map(ResponseBody::data)
}

fn metadata(key: &Key, view: &mut MountView) -> Result<Map<String, Value>, ApiError> {
    let (mut public_key, mut ethereum_address) = (None, None);
    if key.key_type.is_asymmetric() {
        let latest = store::version(key, key.latest_version, view)?;
        (public_key, ethereum_address) =
            (algorithms::public_key(key, &latest, &[])?, latest.ethereum_address());
    }
    let is_from_kes =
        key.imported && store::version(key, *key.stored_versions().start(), view)?.stored().is_from_kes();
    let deletion_ms = match store::deletion_ms(key) {
        Some(at_ms) => view.postponed_ms(&[store::DELETE, &key.name])?.max(Some(at_ms)),
        None => None,
    };
    let time = |ms| UNIX_EPOCH + Duration::from_millis(ms);
    Ok(to_map(&KeyMetadata {
        id: format_id(&key.id),
        name: key.name.clone(),
        aliases: key.aliases.iter().cloned().collect(),
        description: key.description.clone(),
        tags: key.tags.clone(),
        key_type: key.key_type.to_string(),
        parameter_set: key.key_type.parameter_set().map(str::to_owned),
        usage: key.usage.map(|usage| usage.to_string()),
        state: match key.state {
            State::Enabled => KeyState::Enabled,
            State::Disabled => KeyState::Disabled,
            State::PendingDeletion { .. } => KeyState::PendingDeletion,
        },
        origin: if is_from_kes { "kes" } else { key.origin() }.to_owned(),
        hsm: key.hsm.clone(),
        creation_time: time(key.created_ms),
        update_time: time(key.updated_ms),
        deletion_time: deletion_ms.map(time),
        next_rotation_time: key.next_rotation_ms().map(time),
        latest_version: key.latest_version,
        min_decryption_version: key.min_decryption_version,
        deletion_allowed: key.deletion_allowed,
        exportable: key.exportable,
        derived: key.is_derived(),
        public_key,
        ethereum_address,
    }))
}
