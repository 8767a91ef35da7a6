//! Keys of engines in an HSM. Calls to an HSM block, and must run in its queue.
//!
//! The HSM is not part of a transaction. So a key is created in it before the commit that stores its
//! version, and destroyed by a task after the commit that removes its version. An engine calls
//! [`destroy_unless_stored`] before each request and task, and passes the task [`DESTROY`] to [`destroy`].

use std::sync::Arc;

use keystead_keys::{Hsm as _, KeyType, StoredVersion};

use super::MountView;
use crate::{
    logical::{ApiError, KeyErrorCode},
    seal::KeyHsm,
    state::{Preparation, is_preparing_public, preparing_client},
};

/// The task that destroys keys in an HSM. The name of the HSM and the ids of the keys follow.
pub const DESTROY: &str = "destroy-in-hsm";

/// A version that an HSM has generated for this request or task, and the result of its first use.
#[derive(Clone)]
struct Generated(StoredVersion, Result<Vec<u8>, ApiError>);

/// Returns the HSM with this name, or [`KeyErrorCode::Unavailable`] if this node does not have it.
pub fn find(name: &str, view: &MountView) -> Result<Arc<KeyHsm>, ApiError> {
    view.hsm(name).ok_or_else(|| ApiError::Key(KeyErrorCode::Unavailable, not_configured(name)))
}

/// Returns a preparation that runs `work` in the queue of the HSM with this name.
///
/// # Errors
/// [`KeyErrorCode::Unavailable`] if this node does not have the HSM.
pub fn work<T: Send + Sync + 'static>(
    name: &str,
    view: &MountView,
    work: impl FnOnce(&KeyHsm) -> Result<T, ApiError> + Send + 'static,
) -> Result<Preparation, ApiError> {
    let hsm = find(name, view)?;
    let used = Arc::clone(&hsm);
    Ok(Preparation::new(async move { run(&hsm, move || work(&used)).await? }))
}

/// Runs `work` in the queue of an HSM, when the client of the calling preparation has its turn.
pub async fn run<T: Send + 'static>(
    hsm: &KeyHsm,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    Ok(hsm.run(&preparing_client(), is_preparing_public(), work).await?)
}

/// Checks the name of an HSM that a client has chosen for a new key.
pub fn check_name(name: &str, view: &MountView) -> Result<(), ApiError> {
    view.hsm(name).map(drop).ok_or_else(|| ApiError::invalid(not_configured(name)))
}

/// Generates a key in the HSM with this name. The caller must store it, or fail.
///
/// `first_use` runs in the same turn of the HSM's queue, for example to sign the key's own certificate.
pub fn generate(
    name: &str,
    key_type: KeyType,
    view: &mut MountView,
    first_use: impl FnOnce(&StoredVersion) -> Result<Vec<u8>, ApiError> + Send + 'static,
) -> Result<(StoredVersion, Vec<u8>), ApiError> {
    if view.try_prepared::<Generated>().is_none() {
        view.begin_external_change()?;
    }
    let now_ms = view.now_ms();
    // The work depends on no record. So it is never repeated, which would leave a key in the HSM.
    view.unbind_all();
    view.prepare(|view| {
        work(name, view, move |hsm| {
            let version = StoredVersion::generate_in(hsm, key_type, now_ms)?;
            let used = first_use(&version);
            Ok(Generated(version, used))
        })
    })?;
    let replaced = || ApiError::Busy("the key was replaced meanwhile; try again".to_owned());
    let Generated(version, used) = view.try_prepared().ok_or_else(replaced)?;
    let object = version.hsm_object().filter(|(hsm, _)| *hsm == name && version.key_type == key_type);
    let (_, id) = object.ok_or_else(replaced)?;
    view.cancel(&[DESTROY, name, &hex::encode(id)])?;
    Ok((version, used?))
}

/// Schedules the destruction of the key that an HSM has just generated, if there is one.
///
/// It stays scheduled if the request fails, or finds that a concurrent one has created its key.
/// Otherwise [`generate`] cancels it in the same transaction.
pub fn destroy_unless_stored(view: &mut MountView) -> Result<(), ApiError> {
    if let Some(Generated(version, _)) = view.try_prepared() {
        schedule_destruction(&Vec::from_iter(version.hsm_object()), view)?;
        view.keep_writes();
    }
    Ok(())
}

/// Schedules the destruction of some versions of one key, if they are in an HSM.
pub fn destroy_later<'v>(
    versions: impl IntoIterator<Item = &'v StoredVersion>,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let objects: Vec<_> = versions.into_iter().filter_map(StoredVersion::hsm_object).collect();
    if !objects.is_empty() {
        view.begin_external_change()?;
    }
    schedule_destruction(&objects, view)
}

fn schedule_destruction(objects: &[(&str, impl AsRef<[u8]>)], view: &mut MountView) -> Result<(), ApiError> {
    let Some(&(name, _)) = objects.first() else { return Ok(()) };
    let ids: Vec<_> = objects.iter().map(|(_, id)| hex::encode(id)).collect();
    let task: Vec<_> = [DESTROY, name].into_iter().chain(ids.iter().map(String::as_str)).collect();
    view.schedule(view.now_ms(), &task)
}

/// Runs the task [`DESTROY`].
pub fn destroy(name: &str, ids: &[&str], view: &mut MountView) -> Result<(), ApiError> {
    view.begin_external_change()?;
    view.mark_delete();
    let ids = ids.iter().map(hex::decode).collect::<Result<Vec<_>, _>>();
    let ids = ids.map_err(|error| ApiError::internal("destroying keys in an HSM", &error))?;
    view.prepare(|view| work(name, view, move |hsm| Ok(ids.iter().try_for_each(|id| hsm.destroy(id))?)))
}

fn not_configured(name: &str) -> String {
    format!("the configuration of this node has no key_hsm block with the name {name:?}")
}
