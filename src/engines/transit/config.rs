//! The settings of a transit mount: `config/keys` and `cache-config`.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, json, record::record},
};

const PATH: &[&str] = &["config"];

/// The settings of a mount.
#[derive(Default, Encode, Decode)]
pub struct Config {
    /// Whether `encrypt` refuses to create a missing key.
    pub disable_upsert: bool,
    /// Stored only for clients that read it back. The cache of a node has a limit in bytes.
    cache_size: u64,
}
record!(Config);

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct KeysFields {
    /// Whether encrypt refuses to create a missing key.
    disable_upsert: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CacheFields {
    /// Number of cached keys: 0, or at least 10. It has no effect: the cache has a limit in bytes.
    size: i64,
}

/// Returns the settings of the mount.
pub fn load(view: &mut MountView) -> Result<Config, ApiError> {
    Ok(view.get(PATH)?.unwrap_or_default())
}

pub fn read_keys(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(json::object([("disable_upsert", load(view)?.disable_upsert.into())])))
}

pub fn write_keys(request: &EngineRequest<'_>, fields: KeysFields, view: &mut MountView) -> HandlerResult {
    let config = Config { disable_upsert: fields.disable_upsert, ..load(view)? };
    view.put(PATH, &config)?;
    read_keys(request, NoFields, view)
}

pub fn read_cache(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(json::object([("size", load(view)?.cache_size.into())])))
}

pub fn write_cache(request: &EngineRequest<'_>, fields: CacheFields, view: &mut MountView) -> HandlerResult {
    let cache_size = u64::try_from(fields.size).ok().filter(|size| !(1..10).contains(size));
    let cache_size =
        cache_size.ok_or_else(|| ApiError::invalid("size must be 0 or a value greater or equal to 10"))?;
    let config = Config { cache_size, ..load(view)? };
    view.put(PATH, &config)?;
    let warning = "size is stored but has no effect: each node limits its cache of keys to 32 MiB";
    Ok(read_cache(request, NoFields, view)?
        .with_warnings(Vec::from_iter((cache_size > 0).then(|| warning.to_owned()))))
}
