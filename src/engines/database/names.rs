//! Reserved user names. A `username_template` can repeat a name, and a lease drops its user by name.

use bincode::{Decode, Encode};

use super::failure;
use crate::{
    framework::{MountView, SecretLease},
    logical::{ApiError, record::record},
};

/// Folder of the reservations, and the name of the task that removes one.
pub const FOLDER: &str = "reserved-name";

/// The id of a lease. The reservation ends with it.
#[derive(Encode, Decode)]
struct Reservation(String);
record!(Reservation);

/// Fails if a lease has this name at this server. Returns the key for [`reserve`].
pub fn check_free(server: &str, name: &str, view: &mut MountView) -> Result<String, ApiError> {
    let key = blake3::hash(format!("{server}/{name}").as_bytes()).to_string();
    match holder(&key, view)? {
        Some(_) => {
            Err(failure(format!("the user {name:?} has a lease already; use random in username_template")))
        }
        None => Ok(key),
    }
}

/// Reserves a name for a lease.
pub fn reserve(key: &str, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
    view.put(&[FOLDER, key], &Reservation(lease.id.clone()))?;
    view.schedule(lease.expires_ms.max(view.now_ms()).saturating_add(600_000), &[FOLDER, key])
}

/// The task that removes a reservation after its lease.
pub fn forget_if_unused(key: &str, view: &mut MountView) -> Result<(), ApiError> {
    match holder(key, view)? {
        Some(lease) => reserve(key, &lease, view),
        None => view.delete(&[FOLDER, key]),
    }
}

fn holder(key: &str, view: &mut MountView) -> Result<Option<SecretLease>, ApiError> {
    view.get(&[FOLDER, key])?.map_or(Ok(None), |Reservation(id)| view.find_lease(&id))
}
