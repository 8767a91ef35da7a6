//! Settings that have no effect, such as those of OCSP. They are stored only to be read back.
//!
//! Otherwise Terraform would plan to change them again and again.

use bincode::{Decode, Encode};
use serde_json::{Map, Value};

use crate::{
    framework::MountView,
    logical::{ApiError, json::into_object, record::record},
};

const FOLDER: &str = "no-effect";

/// The settings that a client has sent, as a JSON object.
#[derive(Encode, Decode)]
struct Settings(String);
record!(Settings);

/// Returns the settings of `owner`, which is `config` or `certs/NAME`.
pub(super) fn load(owner: &str, view: &mut MountView) -> Result<Map<String, Value>, ApiError> {
    let Some(Settings(text)) = view.get(&[FOLDER, owner])? else { return Ok(Map::new()) };
    serde_json::from_str(&text).map_err(|error| ApiError::internal("reading settings", &error))
}

/// Stores the fields of the object `sent` that are not null.
pub(super) fn change(owner: &str, sent: Value, view: &mut MountView) -> Result<(), ApiError> {
    let mut settings = load(owner, view)?;
    settings.extend(into_object(sent).into_iter().filter(|(_, value)| !value.is_null()));
    if settings.is_empty() {
        return Ok(());
    }
    view.put(&[FOLDER, owner], &Settings(Value::Object(settings).to_string()))
}

pub(super) fn delete(owner: &str, view: &mut MountView) -> Result<(), ApiError> {
    view.delete(&[FOLDER, owner])
}
