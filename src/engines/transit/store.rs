//! The records of a transit mount.
//!
//! | path | record |
//! |---|---|
//! | `key/<name>` | [`Key`]: settings and state, without key material |
//! | `alias/<alias or id>` | the name of the key |
//! | `versions/<id>/<page>` | up to 64 versions of the key, with their material |
//! | `versions/<id>/<page>.<number>` | one version that did not fit into the bytes of its page |
//!
//! Pages keep every record small, and let one transaction restore thousands of versions.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::{Arc, OnceLock},
};

use bincode::{Decode, Encode};
use keystead_keys::{Hsm, Key, SLOW_STACK_BYTES, State, StoredVersion, Version, format_id};

use super::hsm;
use crate::{
    framework::MountView,
    logical::{ApiError, KeyErrorCode, record::record},
    secret::wiping_stack,
    state::Cacheable,
};

/// The folder of the keys.
pub const KEYS: &str = "key";
const ALIASES: &str = "alias";
/// The folder of the key material.
pub const VERSIONS: &str = "versions";

/// The task that rotates a key automatically.
pub const ROTATE: &str = "rotate";
/// The task that destroys a key at the date of its scheduled deletion.
pub const DELETE: &str = "delete";
/// The task that continues [`prune`].
pub const PRUNE: &str = "prune";

const VERSIONS_PER_PAGE: u32 = 64;
/// Size up to which a page grows. Only versions with certificate chains reach it.
const MAX_PAGE_BYTES: usize = 256 << 10;
/// Maximum number of pages that [`prune`] changes in one transaction.
const MAX_PRUNED_PAGES: usize = 32;

record!(Key);

impl Cacheable for Key {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

#[derive(Encode, Decode)]
struct Alias {
    key_name: String,
}
record!(Alias);

/// Versions by their numbers.
#[derive(Default, Encode, Decode)]
struct StoredPage(BTreeMap<u32, StoredVersion>);
record!(StoredPage);

/// A page in the cache. Each version is parsed at its first use, which is slow for RSA.
struct Page(BTreeMap<u32, (StoredVersion, OnceLock<Arc<Version>>)>);

impl Cacheable for Page {
    type Stored = StoredPage;

    fn parse(stored: StoredPage) -> Result<Self, ApiError> {
        Ok(Self(stored.0.into_iter().map(|(number, version)| (number, (version, OnceLock::new()))).collect()))
    }

    fn memory_bytes(&self, stored_bytes: usize) -> usize {
        // A parsed version has its material several times, in the forms that the algorithms need.
        512 + 1_024 * self.0.len() + 5 * stored_bytes
    }
}

/// Returns the key with this name. The pipeline has replaced the aliases in a request's path.
pub fn find(name: &str, view: &mut MountView) -> Result<Option<Arc<Key>>, ApiError> {
    view.cached(&[KEYS, name])
}

/// Like [`find`], but a missing key is an error with the text `missing`.
pub fn require(name: &str, missing: &str, view: &mut MountView) -> Result<Arc<Key>, ApiError> {
    find(name, view)?.ok_or_else(|| ApiError::Key(KeyErrorCode::NotFound, missing.to_owned()))
}

/// Returns the name of the key that has this name, alias or id.
pub fn own_name(name: &str, view: &mut MountView) -> Result<Option<String>, ApiError> {
    if find(name, view)?.is_some() {
        return Ok(Some(name.to_owned()));
    }
    Ok(view.get::<Alias>(&[ALIASES, name])?.map(|alias| alias.key_name))
}

/// Returns a version of a key. The caller has checked that the key has it.
pub fn version(key: &Key, number: u32, view: &mut MountView) -> Result<Arc<Version>, ApiError> {
    let id = format_id(&key.id);
    let page = match view.cached::<Page>(&[VERSIONS, &id, &page_name(number)])? {
        Some(page) if page.0.contains_key(&number) => Some(page),
        _ => view.cached::<Page>(&[VERSIONS, &id, &overflow_name(number)])?,
    };
    let found = page.as_ref().and_then(|page| page.0.get(&number));
    let (stored, parsed) =
        found.ok_or_else(|| ApiError::internal("reading a transit key", &"a version is missing"))?;
    if let Some(version) = parsed.get() {
        return Ok(Arc::clone(version));
    }
    let hsm = stored.hsm_object().and_then(|(name, _)| view.hsm(name)).map(|hsm| hsm as Arc<dyn Hsm>);
    let parse = || Version::parse(stored.clone()).map(|version| Arc::new(version.with_hsm(hsm)));
    let version = wiping_stack::<SLOW_STACK_BYTES, _>(parse)?;
    Ok(Arc::clone(parsed.get_or_init(|| version)))
}

/// Returns several versions of a key, with their numbers.
pub fn versions(
    key: &Key,
    numbers: RangeInclusive<u32>,
    view: &mut MountView,
) -> Result<Vec<(u32, Arc<Version>)>, ApiError> {
    let is_long = key.key_type.is_slow() && numbers.clone().count() > 4;
    crate::state::blocking_if(is_long, || {
        numbers.map(|number| Ok((number, version(key, number, view)?))).collect()
    })
}

/// Adds or replaces versions of a key.
pub fn put_versions(
    key: &Key,
    versions: impl IntoIterator<Item = (u32, StoredVersion)>,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let id = format_id(&key.id);
    let mut pages = BTreeMap::<String, StoredPage>::new();
    for (number, version) in versions {
        pages.entry(page_name(number)).or_default().0.insert(number, version);
    }
    let records: BTreeSet<String> =
        view.list(&[VERSIONS, &id])?.into_iter().map(|entry| entry.name).collect();
    for (name, new) in pages {
        let mut page: StoredPage = view.get(&[VERSIONS, &id, &name])?.unwrap_or_default();
        let mut is_changed = false;
        for (number, version) in new.0 {
            is_changed |= page.0.remove(&number).is_some();
            let bytes: usize = page.0.values().chain([&version]).map(StoredVersion::size_bytes).sum();
            let overflow = overflow_name(number);
            if bytes > MAX_PAGE_BYTES || records.contains(&overflow) {
                view.put(&[VERSIONS, &id, &overflow], &StoredPage([(number, version)].into()))?;
            } else {
                page.0.insert(number, version);
                is_changed = true;
            }
        }
        if is_changed {
            put_page(&[VERSIONS, &id, &name], &page, view)?;
        }
    }
    Ok(())
}

/// Stores a new key with its first version.
///
/// # Errors
/// [`KeyErrorCode::Exists`] if another key has its name or one of its aliases.
pub fn create(key: &Key, version: StoredVersion, view: &mut MountView) -> Result<(), ApiError> {
    save(None, key, view)?;
    put_versions(key, [(1, version)], view)
}

/// Stores a key with its aliases and tasks. `old` is its record so far, if it has one.
///
/// # Errors
/// [`KeyErrorCode::Exists`] if another key has a name or alias that is new to this one.
pub fn save(old: Option<&Key>, key: &Key, view: &mut MountView) -> Result<(), ApiError> {
    if old.is_none() {
        check_is_free(&key.name, view)?;
    }
    view.put(&[KEYS, &key.name], key)?;
    let (before, after) = (old.map(other_names).unwrap_or_default(), other_names(key));
    for alias in before.difference(&after) {
        view.delete(&[ALIASES, alias])?;
    }
    for alias in after.difference(&before) {
        check_is_free(alias, view)?;
        view.put(&[ALIASES, alias], &Alias { key_name: key.name.clone() })?;
    }
    for (task, due_ms) in [(ROTATE, Key::next_rotation_ms as fn(&Key) -> Option<u64>), (DELETE, deletion_ms)]
    {
        match due_ms(key) {
            unchanged if unchanged == old.and_then(due_ms) => {}
            Some(at_ms) => view.schedule(at_ms, &[task, &key.name])?,
            None => view.cancel(&[task, &key.name])?,
        }
    }
    Ok(())
}

/// Deletes a key with its versions, aliases and tasks.
pub fn destroy(key: &Key, view: &mut MountView) -> Result<(), ApiError> {
    view.delete(&[KEYS, &key.name])?;
    for alias in other_names(key) {
        view.delete(&[ALIASES, &alias])?;
    }
    view.cancel(&[ROTATE, &key.name])?;
    view.cancel(&[DELETE, &key.name])?;
    prune(&format_id(&key.id), view)
}

/// Deletes the versions that the key with this id no longer has: all, if the key was destroyed.
///
/// If they are too many for one transaction, a task deletes the rest.
pub fn prune(id: &str, view: &mut MountView) -> Result<(), ApiError> {
    let key = match view.get::<Alias>(&[ALIASES, id])? {
        Some(alias) => find(&alias.key_name, view)?.filter(|key| format_id(&key.id) == id),
        None => None,
    };
    let is_kept = |number: &u32| key.as_ref().is_some_and(|key| key.stored_versions().contains(number));
    let mut changed = 0;
    for entry in view.list(&[VERSIONS, id])? {
        let path = [VERSIONS, id, &entry.name];
        let mut page: StoredPage = view.get(&path)?.unwrap_or_default();
        if page.0.keys().all(is_kept) {
            continue;
        }
        if changed == MAX_PRUNED_PAGES {
            return view.schedule(view.now_ms(), &[PRUNE, id]);
        }
        changed += 1;
        let removed = page.0.iter().filter(|(number, _)| !is_kept(number));
        hsm::destroy_later(removed.map(|(_, version)| version), view)?;
        page.0.retain(|number, _| is_kept(number));
        put_page(&path, &page, view)?;
    }
    Ok(())
}

/// Returns the time of a key's scheduled deletion in milliseconds since the Unix epoch.
pub fn deletion_ms(key: &Key) -> Option<u64> {
    match key.state {
        State::PendingDeletion { at_ms } => Some(at_ms),
        State::Enabled | State::Disabled => None,
    }
}

/// The aliases and the id of a key.
fn other_names(key: &Key) -> BTreeSet<String> {
    key.aliases.iter().cloned().chain([format_id(&key.id)]).collect()
}

fn check_is_free(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    match own_name(name, view)? {
        Some(_) => Err(ApiError::Key(
            KeyErrorCode::Exists,
            format!("\"{name}\" is already the name, an alias or the id of a key; choose another one"),
        )),
        None => Ok(()),
    }
}

/// Stores a page, or deletes it if it is empty.
fn put_page(path: &[&str], page: &StoredPage, view: &mut MountView) -> Result<(), ApiError> {
    if page.0.is_empty() { view.delete(path) } else { view.put(path, page) }
}

fn overflow_name(number: u32) -> String {
    format!("{}.{number}", page_name(number))
}

fn page_name(number: u32) -> String {
    (number / VERSIONS_PER_PAGE).to_string()
}
