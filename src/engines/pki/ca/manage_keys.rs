//! `keys`, `key/<ref>` and `config/keys`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    Catalog, Issuer,
    generate::{KeyFields, KeySource},
    key::Key,
    manage_issuers::listing,
};
use crate::{
    engines::pki::{issuing::Format, x509::colon_hex},
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, json::object},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RenameFields {
    /// Name of the key.
    key_name: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DefaultFields {
    /// Name or id of the default key.
    default: String,
}

pub fn list(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let Catalog { keys, default_key, .. } = Catalog::load(view)?;
    listing(
        keys.0
            .iter()
            .map(|(id, name)| (id.clone(), json!({ "key_name": name, "is_default": *id == default_key })))
            .collect(),
    )
}

pub fn generate(request: &EngineRequest<'_>, fields: KeyFields, view: &mut MountView) -> HandlerResult {
    let kind = request.param("exported");
    if !matches!(kind, "internal" | "exported" | "kms") {
        return Err(ApiError::UnsupportedPath { authenticated: true });
    }
    fields.key_type().map_err(|why| invalid!("Validation for key_type, key_bits failed: {why}"))?;
    let (key, _) = KeySource::new(kind, fields, view)?.sign(request, view, |_| Ok(Vec::new()))?;
    let mut data = describe(&key);
    if kind == "exported" {
        data.insert("private_key".to_owned(), Format::default().private_key(&key.material.stored)?.into());
    }
    Ok(ResponseBody::data(data))
}

pub fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let key = Key::require(request.param("key_ref"), view)?;
    let mut data = describe(&key);
    data.insert("subject_key_id".to_owned(), colon_hex(&key.public_key.id()).into());
    Ok(ResponseBody::data(data))
}

pub fn rename(request: &EngineRequest<'_>, fields: RenameFields, view: &mut MountView) -> HandlerResult {
    let key = Key::require(request.param("key_ref"), view)?;
    let key = Key::save(&key.id, &fields.key_name, key.material.stored.clone(), view)?;
    let warning = || {
        format!("Name successfully deleted, you will now need to reference this key by it's Id: {}", key.id)
    };
    Ok(ResponseBody::data(describe(&key)).with_warnings(Vec::from_iter(key.name.is_empty().then(warning))))
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let reference = request.param("key_ref");
    let Some(key) = Key::find(reference, view)? else { return Ok(ResponseBody::NoContent) };
    if let Some(issuer) = Issuer::all(view)?.iter().find(|issuer| issuer.key_id == key.id) {
        return Err(invalid!("Failed to Delete Key.  Key in Use by Issuer: {}", issuer.id));
    }
    let warning = (Catalog::cached(view)?.default_key == key.id).then(|| {
        format!(
            "Deleted key {} (via key_ref {reference}); this was configured as the default key. Operations \
             without an explicit key will not work until a new default is configured.",
            key.id
        )
    });
    Key::remove(&[key], view)?;
    Ok(ResponseBody::NoContent.with_warnings(Vec::from_iter(warning)))
}

pub fn read_default(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(object([("default", Catalog::load(view)?.default_key.into())])))
}

pub fn write_default(
    request: &EngineRequest<'_>,
    fields: DefaultFields,
    view: &mut MountView,
) -> HandlerResult {
    let reference = fields.default.as_str();
    ensure!(
        !matches!(reference, "" | "default"),
        "Invalid key specification; must be non-empty and can't be 'default'."
    );
    let key = Key::find(reference, view)?
        .ok_or_else(|| invalid!("Error resolving issuer reference: {}", Key::missing(reference)))?;
    Catalog::update(view, |catalog| catalog.default_key.clone_from(&key.id))?;
    read_default(request, NoFields, view)
}

/// Returns the fields that each response about a key has.
pub fn describe(key: &Key) -> Map<String, Value> {
    let mut data = object([
        ("key_id", key.id.as_str().into()),
        ("key_name", key.name.as_str().into()),
        ("key_type", key.public_key.kind.into()),
    ]);
    data.extend(key.material.stored.hsm_object().map(|(name, _)| ("hsm".to_owned(), name.into())));
    data
}
