//! KV version 2: versions, check-and-set, soft deletion and destruction.

mod metadata;

use serde_json::{Map, Value};

use self::metadata::{Config, Location, Metadata};
use crate::{
    framework::{Description, Engine, EngineRequest, list_response, route, route::dispatch, to_json_bytes},
    logical::{
        error::ApiError,
        fields::{Fields, integer},
        json,
        page::Page,
        path::segments,
        request::Operation::{self, Delete, List, Patch, Read, Update},
        response::{KvVersion, Logical, ResponseBody},
        time::go_duration,
    },
    secret::{SecretBytes, SecretString},
    state::{mounts::MountEntry, transaction::Transaction},
};

const AREAS: [&str; 6] = ["data", "metadata", "delete", "undelete", "destroy", "subkeys"];
const MAX_CUSTOM_KEYS: usize = 64;
const MAX_CUSTOM_KEY_BYTES: usize = 128;
const MAX_CUSTOM_VALUE_BYTES: usize = 512;

/// The secrets engine KV version 2.
pub struct KvV2;

static DESCRIPTION: Description = Description {
    name: "kv-v2",
    type_name: "kv",
    help: "Key/value store with versions. A write adds a version. Old versions can be read, deleted, undeleted and destroyed.",
    routes: &[
        route("config", &[Read], &[], read_config),
        route("config", &[Update], CONFIG_FIELDS, write_config),
        route("data/*", &[Read], &["version"], |request, txn| Key::new(request).read(txn)),
        route("data/*", &[Update], VERSION_FIELDS, |request, txn| Key::new(request).put(txn)),
        route("data/*", &[Patch], VERSION_FIELDS, |request, txn| Key::new(request).patch(txn)),
        route("data/*", &[Delete], &[], |request, txn| Key::new(request).delete_latest(txn)),
        route("delete/*", &[Update], &["versions"], |request, txn| {
            Key::new(request).change_versions(Change::Delete, txn)
        }),
        route("undelete/*", &[Update], &["versions"], |request, txn| {
            Key::new(request).change_versions(Change::Undelete, txn)
        }),
        route("destroy/*", &[Update], &["versions"], |request, txn| {
            Key::new(request).change_versions(Change::Destroy, txn)
        }),
        route("metadata/*", &[Read], &[], |request, txn| Key::new(request).read_metadata(txn)),
        route("metadata/*", &[List], &[], |request, txn| {
            Key::new(request).list(&request.original.page()?, txn)
        }),
        route("metadata/*", &[Update], METADATA_FIELDS, |request, txn| {
            Key::new(request).write_metadata(false, txn)
        }),
        route("metadata/*", &[Patch], METADATA_FIELDS, |request, txn| {
            Key::new(request).write_metadata(true, txn)
        }),
        route("metadata/*", &[Delete], &[], |request, txn| Key::new(request).delete_all(txn)),
        route("subkeys/*", &[Read], &["version", "depth"], |request, txn| Key::new(request).subkeys(txn)),
    ],
};
const CONFIG_FIELDS: &[&str] = &["max_versions", "cas_required", "delete_version_after"];
const METADATA_FIELDS: &[&str] =
    &["max_versions", "cas_required", "delete_version_after", "custom_metadata", "current_version"];
const VERSION_FIELDS: &[&str] = &["data", "options", "version"];

impl Engine for KvV2 {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn handle(&self, request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let (area, key) = request.path.split_once('/').unwrap_or((request.path, ""));
        let is_list = request.operation() == List;
        let is_config = request.path == if is_list { "config/" } else { "config" };
        if is_config || (is_list && area == "metadata") {
            return dispatch(DESCRIPTION.routes, request, txn);
        }
        if !AREAS.contains(&area) || is_list || request.path == area {
            return Ok(wrong_path(request));
        }
        if key.is_empty() || key.ends_with('/') {
            return Err(match request.operation() {
                Update | Patch => ApiError::invalid("cannot write to a path ending in '/'"),
                _ => ApiError::NotFound,
            });
        }
        dispatch(DESCRIPTION.routes, request, txn)
    }

    fn exists(&self, request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<Option<bool>, ApiError> {
        match request.path.split_once('/') {
            Some(("data" | "metadata", key)) if !key.is_empty() => {
                let key: Vec<&str> = segments(key).collect();
                Ok(Some(Metadata::load(Location::of(request.mount), &key, txn)?.is_some()))
            }
            _ => Ok(None),
        }
    }

    fn change_version(&self, _mount: &mut MountEntry, version: &str, _now_ms: u64) -> Result<(), ApiError> {
        match version {
            "2" => Ok(()),
            "1" => Err(ApiError::invalid("cannot downgrade mount from version 2")),
            _ => Err(ApiError::invalid("invalid version provided: use 1 or 2")),
        }
    }

    fn collect_garbage(&self, mount: &MountEntry, txn: &mut Transaction) -> Result<bool, ApiError> {
        metadata::collect_garbage(Location::of(mount).records, txn)
    }
}

/// Response to a path that only KV version 1 has: 404, with a warning that says what to do.
fn wrong_path(request: &EngineRequest<'_>) -> ResponseBody {
    let warning = if AREAS.contains(&request.path) && request.operation() != List {
        "Non-listing operations on the root of a K/V v2 mount are not supported.".to_owned()
    } else {
        let command = match request.operation() {
            Operation::Update => "put",
            Operation::Patch => "patch",
            Operation::List => "list",
            Operation::Delete => "delete",
            Operation::Read | Operation::Help => "get",
        };
        format!(
            "Invalid path for a versioned K/V secrets engine. See the API docs for the appropriate API \
             endpoints to use. If using the Vault CLI, use 'vault kv {command}' for this operation."
        )
    };
    ResponseBody::NotFound(Logical { warnings: vec![warning], ..Logical::default() })
}

fn read_config(request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let config = Config::load(Location::of(request.mount).records, txn)?;
    Ok(ResponseBody::data(Map::from_iter([
        ("cas_required".to_owned(), config.cas_required.into()),
        ("delete_version_after".to_owned(), go_duration(config.delete_version_after_s).into()),
        ("max_versions".to_owned(), config.max_versions.into()),
    ])))
}

fn write_config(request: &EngineRequest<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let records = Location::of(request.mount).records;
    let mut config = Config::load(records, txn)?;
    let fields = request.fields();
    if fields.value("max_versions").is_some() {
        config.max_versions = fields.count("max_versions")?;
    }
    config.cas_required = fields.flag("cas_required")?.unwrap_or(config.cas_required);
    if let Some(seconds) = fields.duration_s("delete_version_after")? {
        config.delete_version_after_s = seconds.max(-1);
    }
    config.store(records, txn)?;
    Ok(ResponseBody::NoContent)
}

/// The key that a request is about.
struct Key<'a> {
    location: Location,
    segments: Vec<&'a str>,
    data: &'a Map<String, Value>,
}

/// A change of versions by number.
#[derive(Clone, Copy)]
enum Change {
    Delete,
    Undelete,
    Destroy,
}

/// A version of a secret: its metadata as JSON, and its data as stored.
enum Version {
    Readable(Map<String, Value>, SecretBytes),
    /// Deleted or destroyed.
    Unreadable(Map<String, Value>),
}

impl<'a> Key<'a> {
    fn new(request: &EngineRequest<'a>) -> Self {
        Self {
            location: Location::of(request.mount),
            segments: segments(request.param("path")).collect(),
            data: &request.original.data,
        }
    }

    fn metadata(&self, txn: &mut Transaction) -> Result<Option<Metadata>, ApiError> {
        Metadata::load(self.location, &self.segments, txn)
    }

    fn list(&self, page: &Page, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let mut folder = vec!["m"];
        folder.extend_from_slice(&self.segments);
        let mut names = txn.list_page(self.location.records, &folder, page)?;
        if let Some(v1) = self.location.v1 {
            names.extend(txn.list_page(v1.mount, &self.segments, page)?);
            names.sort_unstable();
            names.dedup();
        }
        list_response(names)
    }

    /// Reads a version. 0 and negative numbers are the latest.
    fn version(&self, meta: &Metadata, number: i64, txn: &mut Transaction) -> Result<Version, ApiError> {
        let number = match u64::try_from(number) {
            Ok(number) if number > 0 => number,
            _ => meta.current_version,
        };
        let version = meta.version(number).ok_or(ApiError::NotFound)?;
        let version_json = meta.version_json(number, version);
        if version.destroyed || version.is_deleted(txn.now_ms()) {
            return Ok(Version::Unreadable(version_json));
        }
        let bytes = meta
            .read(self.location, &self.segments, number, txn)?
            .ok_or_else(|| ApiError::internal("reading a version", &"could not find version data"))?;
        Ok(Version::Readable(version_json, bytes))
    }

    fn read(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let number = self.version_field()?;
        let meta = self.metadata(txn)?.ok_or(ApiError::NotFound)?;
        let (metadata, bytes) = match self.version(&meta, number, txn)? {
            Version::Readable(metadata, bytes) => (metadata, bytes),
            Version::Unreadable(metadata) => {
                let body = [("data".to_owned(), Value::Null), ("metadata".to_owned(), metadata.into())];
                return Ok(ResponseBody::NotFound(Logical {
                    data: Some(Map::from_iter(body)),
                    ..Logical::default()
                }));
            }
        };
        let text =
            SecretString::try_from(bytes).map_err(|error| ApiError::internal("reading a version", &error))?;
        Ok(ResponseBody::KvVersion(KvVersion {
            text,
            metadata,
            warnings: Vec::new(),
            mount_type: String::new(),
        }))
    }

    fn subkeys(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let number = self.version_field()?;
        let depth = Fields(self.data).count("depth")?;
        let meta = self.metadata(txn)?.ok_or(ApiError::NotFound)?;
        let (metadata, subkeys) = match self.version(&meta, number, txn)? {
            Version::Readable(metadata, bytes) => (metadata, Some(without_leaves(parse(&bytes)?, depth))),
            Version::Unreadable(metadata) => (metadata, None),
        };
        let is_missing = subkeys.is_none();
        let subkeys = subkeys.unwrap_or(Value::Null);
        let body = [("metadata".to_owned(), metadata.into()), ("subkeys".to_owned(), subkeys)];
        let logical = Logical { data: Some(Map::from_iter(body)), ..Logical::default() };
        Ok(if is_missing { ResponseBody::NotFound(logical) } else { ResponseBody::Logical(logical) })
    }

    fn version_field(&self) -> Result<i64, ApiError> {
        let number = Fields(self.data).integer("version").map_err(|error| match error {
            ApiError::Invalid(text) => ApiError::Invalid(format!("Field validation failed: {text}")),
            other => other,
        })?;
        Ok(number.unwrap_or(0))
    }

    fn put(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let data = match self.data.get("data") {
            Some(data @ (Value::Object(_) | Value::Null)) => data,
            Some(_) => {
                return Err(ApiError::invalid("error converting input for field \"data\": expected map"));
            }
            None => return Err(ApiError::invalid("no data provided")),
        };
        let config = Config::load(self.location.records, txn)?;
        let meta = self.metadata(txn)?;
        self.check_and_set(&config, meta.as_ref())?;
        let meta = meta.unwrap_or_else(|| Metadata::new(txn.now_ms()));
        self.write_version(meta, &config, data, txn)
    }

    fn patch(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let patch = Fields(self.data).object("data")?.ok_or_else(|| ApiError::invalid("no data provided"))?;
        let config = Config::load(self.location.records, txn)?;
        let meta = self.metadata(txn)?.ok_or(ApiError::NotFound)?;
        self.check_and_set(&config, Some(&meta))?;
        let mut data = match self.version(&meta, 0, txn)? {
            Version::Readable(_, bytes) => parse(&bytes)?,
            Version::Unreadable(metadata) => {
                return Ok(ResponseBody::NotFound(Logical { data: Some(metadata), ..Logical::default() }));
            }
        };
        merge(&mut data, patch);
        self.write_version(meta, &config, &data, txn)
    }

    fn write_version(
        &self,
        mut meta: Metadata,
        config: &Config,
        data: &Value,
        txn: &mut Transaction,
    ) -> Result<ResponseBody, ApiError> {
        let number = meta.add_version(config, txn.now_ms());
        meta.write(self.location, number, to_json_bytes(data), txn)?;
        meta.delete_excess_versions(self.location, &self.segments, config, txn)?;
        meta.store(self.location.records, &self.segments, txn)?;
        let version =
            meta.version(number).expect("the newest version is never deleted: at least one is kept");
        Ok(ResponseBody::data(meta.version_json(number, version)))
    }

    fn check_and_set(&self, config: &Config, meta: Option<&Metadata>) -> Result<(), ApiError> {
        let options = Fields(self.data).object("options")?;
        let Some(cas) = options.and_then(|options| options.get("cas")) else {
            if config.cas_required || meta.is_some_and(|meta| meta.cas_required) {
                return Err(ApiError::invalid("check-and-set parameter required for this call"));
            }
            return Ok(());
        };
        let wrong = || ApiError::invalid("error parsing check-and-set parameter");
        let expected = match cas {
            // As in Vault, `null` is version 0: the secret must not exist yet.
            Value::Null => 0,
            Value::Number(_) => integer(cas).ok_or_else(wrong)?,
            Value::String(text) => text.trim().parse().map_err(|_| wrong())?,
            _ => return Err(wrong()),
        };
        let current = meta.map_or(0, |meta| meta.current_version);
        if i64::try_from(current) == Ok(expected) {
            Ok(())
        } else {
            Err(ApiError::invalid("check-and-set parameter did not match the current version"))
        }
    }

    fn delete_latest(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let Some(mut meta) = self.metadata(txn)? else {
            return Ok(ResponseBody::NoContent);
        };
        let now_ms = txn.now_ms();
        let number = meta.current_version;
        if let Some(version) = meta.version_mut(number).filter(|v| !v.destroyed && !v.is_deleted(now_ms)) {
            version.deletion_ms = now_ms;
            meta.updated_ms = now_ms;
            meta.store(self.location.records, &self.segments, txn)?;
        }
        Ok(ResponseBody::NoContent)
    }

    fn change_versions(&self, change: Change, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        if matches!(change, Change::Delete | Change::Destroy) {
            txn.mark_delete();
        }
        let texts = Fields(self.data).texts("versions")?.unwrap_or_default();
        if texts.is_empty() {
            return Err(ApiError::invalid(match change {
                Change::Destroy => "no version number provided",
                Change::Delete | Change::Undelete => "No version number provided",
            }));
        }
        let numbers = texts
            .iter()
            .map(|text| text.trim().parse::<u64>().ok())
            .collect::<Option<Vec<u64>>>()
            .ok_or_else(|| {
                ApiError::invalid("error converting input for field \"versions\": expected list of integers")
            })?;
        let Some(mut meta) = self.metadata(txn)? else {
            return Ok(ResponseBody::NoContent);
        };
        let now_ms = txn.now_ms();
        // An undeleted version is deleted again after the same time as a new one.
        let deletion_ms = match change {
            Change::Undelete => meta.deletion_ms(&Config::load(self.location.records, txn)?, now_ms),
            Change::Delete | Change::Destroy => now_ms,
        };
        for number in numbers {
            let Some(version) = meta.version_mut(number).filter(|version| !version.destroyed) else {
                continue;
            };
            match change {
                Change::Delete if version.is_deleted(now_ms) => {}
                Change::Delete | Change::Undelete => version.deletion_ms = deletion_ms,
                Change::Destroy => {
                    version.destroyed = true;
                    meta.delete_data(self.location, &self.segments, number, txn)?;
                }
            }
        }
        meta.updated_ms = now_ms;
        meta.store(self.location.records, &self.segments, txn)?;
        Ok(ResponseBody::NoContent)
    }

    fn read_metadata(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        Ok(ResponseBody::data(self.metadata(txn)?.ok_or(ApiError::NotFound)?.to_json()))
    }

    /// Changes the metadata. A patch needs a key that exists.
    fn write_metadata(&self, patch: bool, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let fields = Fields(self.data);
        let found = self.metadata(txn)?;
        let mut meta = match found {
            Some(meta) => meta,
            None if patch => return Err(ApiError::NotFound),
            None => Metadata::new(txn.now_ms()),
        };
        // As in Vault, `null` resets a field, but `delete_version_after` only in a patch.
        let cleared = |name: &str| self.data.get(name).is_some_and(Value::is_null);
        if fields.value("max_versions").is_some() || cleared("max_versions") {
            meta.max_versions = fields.count("max_versions")?;
        }
        if let Some(required) = fields.flag("cas_required")?.or(cleared("cas_required").then_some(false)) {
            meta.cas_required = required;
        }
        let after = fields.duration_s("delete_version_after")?;
        if let Some(seconds) = after.or((patch && cleared("delete_version_after")).then_some(0)) {
            meta.delete_version_after_s = seconds.max(-1);
        }
        if cleared("custom_metadata") {
            meta.custom = None;
        } else if patch {
            self.patch_custom(&mut meta)?;
        } else if let Some(custom) = fields.text_map("custom_metadata")? {
            meta.custom = Some(custom);
        }
        // Not in Vault: the next write of a new key gets the version number after this one. So
        // `migrate vault` copies a key whose first versions are gone, and keeps the numbers.
        if meta.current_version == 0 {
            meta.current_version = fields.count("current_version")?.min(u32::MAX.into());
        }
        check_custom(&meta)?;
        meta.updated_ms = txn.now_ms();
        meta.store(self.location.records, &self.segments, txn)?;
        let mut warnings = Vec::new();
        if fields.flag("cas_required")? == Some(false)
            && Config::load(self.location.records, txn)?.cas_required
        {
            warnings.push(
                "\"cas_required\" set to false, but is mandated by backend config. This value will be ignored."
                    .to_owned(),
            );
        }
        Ok(ResponseBody::NoContent.with_warnings(warnings))
    }

    fn patch_custom(&self, meta: &mut Metadata) -> Result<(), ApiError> {
        let Some(changes) = Fields(self.data).object("custom_metadata")? else { return Ok(()) };
        let mut custom = meta.custom.take().unwrap_or_default();
        custom.retain(|name, _| changes.get(name).is_none_or(|change| !change.is_null()));
        let kept = changes.iter().filter(|(_, value)| !value.is_null());
        let kept: Map<String, Value> = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
        let wrapped = Map::from_iter([("custom_metadata".to_owned(), Value::Object(kept))]);
        custom.extend(Fields(&wrapped).text_map("custom_metadata")?.unwrap_or_default());
        meta.custom = Some(custom);
        Ok(())
    }

    fn delete_all(&self, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
        let Some(meta) = self.metadata(txn)? else {
            return Ok(ResponseBody::NoContent);
        };
        meta.delete(self.location, &self.segments, txn)?;
        Ok(ResponseBody::NoContent)
    }
}

fn check_custom(meta: &Metadata) -> Result<(), ApiError> {
    let Some(custom) = &meta.custom else {
        return Ok(());
    };
    let refused = |why: &str| Err(ApiError::invalid(format!("custom_metadata validation failed: {why}")));
    if custom.len() > MAX_CUSTOM_KEYS {
        return refused("more than 64 keys");
    }
    for (name, value) in custom {
        if name.is_empty() || name.len() > MAX_CUSTOM_KEY_BYTES {
            return refused("a key must have 1 to 128 bytes");
        }
        if value.len() > MAX_CUSTOM_VALUE_BYTES {
            return refused("a value may have 512 bytes");
        }
        if name.chars().chain(value.chars()).any(char::is_control) {
            return refused("keys and values must be printable");
        }
    }
    Ok(())
}

/// Applies a JSON merge patch (RFC 7396).
fn merge(target: &mut Value, patch: &Map<String, Value>) {
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(target) = target else { return };
    for (name, change) in patch {
        match change {
            Value::Null => {
                target.remove(name);
            }
            Value::Object(inner) => merge(target.entry(name.clone()).or_insert(Value::Null), inner),
            other => {
                target.insert(name.clone(), other.clone());
            }
        }
    }
}

fn parse(text: &[u8]) -> Result<Value, ApiError> {
    json::parse_trusted(text).map_err(|error| ApiError::internal("reading a version", &error))
}

/// Replaces all leaves with `null`. Objects at level `depth` count as leaves. 0 is no limit.
fn without_leaves(value: Value, depth: u64) -> Value {
    fn strip(value: Value, level: u64, depth: u64) -> Value {
        match value {
            Value::Object(map) if depth == 0 || level < depth => {
                let stripped = map.into_iter().map(|(name, value)| (name, strip(value, level + 1, depth)));
                Value::Object(stripped.collect())
            }
            _ => Value::Null,
        }
    }
    strip(value, 0, depth)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn merge_patch_follows_rfc_7396() {
        for (before, patch, after) in [
            (r#"{"a":1,"b":2}"#, r#"{"b":null,"c":3}"#, r#"{"a":1,"c":3}"#),
            (r#"{"a":{"x":1,"y":2}}"#, r#"{"a":{"y":null,"z":{"n":null}}}"#, r#"{"a":{"x":1,"z":{}}}"#),
            (r#"{"a":[1,2]}"#, r#"{"a":[3]}"#, r#"{"a":[3]}"#),
            ("null", r#"{"a":1}"#, r#"{"a":1}"#),
        ] {
            let mut target = value(before);
            let Value::Object(patch) = value(patch) else { panic!("an object") };
            merge(&mut target, &patch);
            assert_eq!(target, value(after));
        }
    }

    #[test]
    fn subkeys_show_no_values() {
        let data = value(r#"{"a":"s3cr3t","b":{"c":1,"d":{"e":[2]}}}"#);
        assert_eq!(without_leaves(data.clone(), 0), value(r#"{"a":null,"b":{"c":null,"d":{"e":null}}}"#));
        assert_eq!(without_leaves(data.clone(), 1), value(r#"{"a":null,"b":null}"#));
        assert_eq!(without_leaves(data, 2), value(r#"{"a":null,"b":{"c":null,"d":null}}"#));
    }
}
