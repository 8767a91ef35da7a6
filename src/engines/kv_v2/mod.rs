//! KV version 2: versions, check-and-set, soft deletion and destruction.

mod authors;
mod metadata;

use std::{collections::BTreeMap, sync::LazyLock};

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use self::{
    authors::Author,
    metadata::{Config, Metadata},
};
use crate::{
    framework::{
        Access, Description, Engine, EngineRequest, Holdings, MountView, dispatch, list_response, reads,
        route, to_json_bytes, writes,
    },
    logical::{
        ApiError, HandlerResult, KvVersion, Logical,
        Operation::{self, Delete, List, Patch, Read, Update},
        Page, ResponseBody,
        fields::{NoFields, Nullable, Seconds, Unparsed, integer},
        json, segments,
        time::go_duration,
    },
    secret::{SecretBytes, SecretString},
    state::MountEntry,
    token::TokenRecord,
};

const AREAS: [&str; 6] = ["data", "metadata", "delete", "undelete", "destroy", "subkeys"];
const MAX_CUSTOM_KEYS: usize = 64;
const MAX_CUSTOM_KEY_BYTES: usize = 128;
const MAX_CUSTOM_VALUE_BYTES: usize = 512;

/// The secrets engine KV version 2.
pub struct KvV2;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "kv-v2",
    type_name: "kv",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "Key/value store with versions. A write adds a version. Old versions can be read, deleted, undeleted and destroyed.",
    routes: vec![
        route("config", &[Read], Access::Token, reads(read_config)),
        route("config", &[Update], Access::Token, writes(write_config)),
        route(
            "data/*",
            &[Read],
            Access::Token,
            reads(|request, fields, view| Key::new(request).read(fields, view)),
        )
        .also_without_quorum(),
        route(
            "data/*",
            &[Update],
            Access::Token,
            writes(|request, fields, view| Key::new(request).put(fields, view)),
        )
        .exists(exists),
        route(
            "data/*",
            &[Patch],
            Access::Token,
            writes(|request, fields, view| Key::new(request).patch(fields, view)),
        ),
        route(
            "data/*",
            &[Delete],
            Access::Token,
            writes(|request, NoFields, view| Key::new(request).delete_latest(view)),
        ),
        route(
            "delete/*",
            &[Update],
            Access::Token,
            writes(|request, fields, view| Key::new(request).change_versions(Change::Delete, fields, view)),
        ),
        route(
            "undelete/*",
            &[Update],
            Access::Token,
            writes(|request, fields, view| Key::new(request).change_versions(Change::Undelete, fields, view)),
        ),
        route(
            "destroy/*",
            &[Update],
            Access::Token,
            writes(|request, fields, view| Key::new(request).change_versions(Change::Destroy, fields, view)),
        ),
        route(
            "metadata/*",
            &[Read],
            Access::Token,
            reads(|request, NoFields, view| Key::new(request).read_metadata(view)),
        )
        .also_without_quorum(),
        route(
            "metadata/*",
            &[List],
            Access::Token,
            reads(|request, NoFields, view| Key::new(request).list(&request.original.page()?, view)),
        )
        .also_without_quorum(),
        route(
            "metadata/*",
            &[Update],
            Access::Token,
            writes(|request, fields, view| Key::new(request).write_metadata(false, fields, view)),
        )
        .exists(exists),
        route(
            "metadata/*",
            &[Patch],
            Access::Token,
            writes(|request, fields, view| Key::new(request).write_metadata(true, fields, view)),
        ),
        route(
            "metadata/*",
            &[Delete],
            Access::Token,
            writes(|request, NoFields, view| Key::new(request).delete_all(view)),
        ),
        route(
            "subkeys/*",
            &[Read],
            Access::Token,
            reads(|request, fields, view| Key::new(request).subkeys(fields, view)),
        )
        .also_without_quorum(),
    ],
});

#[derive(Deserialize, JsonSchema)]
struct ConfigFields {
    /// Number of versions that are kept of each key, unless the key has a larger setting.
    /// If both are 0, 10 versions are kept.
    max_versions: Option<u64>,
    /// If true, every write needs the option cas.
    cas_required: Option<bool>,
    /// Time after which a version is deleted, unless its key has a shorter time. With 0, only the
    /// times of the keys apply. A negative time disables those, too.
    delete_version_after: Option<Seconds>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct MetadataFields {
    /// Number of versions that are kept. If the mount's setting is larger, that one applies.
    /// If both are 0, 10 versions are kept.
    max_versions: Nullable<u64>,
    /// If true, every write needs the option cas.
    cas_required: Nullable<bool>,
    /// Time after which a version is deleted. If the mount has a shorter time, that one applies.
    /// 0 is the setting of the mount.
    delete_version_after: Nullable<Seconds>,
    /// Names and values that describe the secret. They are not versioned.
    custom_metadata: Nullable<BTreeMap<String, Option<String>>>,
    /// For a new key: its first write gets the version number after this one.
    current_version: u64,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct WriteFields {
    /// The names and values of the secret.
    #[schemars(extend("type" = "object"))]
    data: Unparsed,
    /// With the option cas, the write succeeds only if that is the current version. 0 is a new key.
    /// With the option import, created_by shows the version as a copy from another server.
    #[schemars(extend("type" = "object"))]
    options: Unparsed,
    /// Has no effect on a write.
    #[serde(rename = "version")]
    _version: Unparsed,
}

#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ReadFields {
    /// Number of the version. 0 is the latest one.
    version: i64,
}

#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(default)]
struct DepthField {
    /// Number of levels to show. 0 is no limit.
    depth: u64,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct VersionsField {
    /// Numbers of the versions.
    versions: Vec<u64>,
}

impl Engine for KvV2 {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn handle(&self, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
        let (area, key) = request.path.split_once('/').unwrap_or((request.path, ""));
        let is_list = request.operation() == List;
        let is_config = request.path == if is_list { "config/" } else { "config" };
        if is_config || (is_list && area == "metadata") {
            return dispatch(&DESCRIPTION.routes, request, view);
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
        dispatch(&DESCRIPTION.routes, request, view).map_err(|error| match error {
            // Vault's words for an invalid version.
            ApiError::Invalid(text) if request.operation() == Read => {
                ApiError::Invalid(format!("Field validation failed: {text}"))
            }
            other => other,
        })
    }

    fn change_version(&self, _mount: &mut MountEntry, version: &str, _now_ms: u64) -> Result<(), ApiError> {
        match version {
            "2" => Ok(()),
            "1" => Err(ApiError::invalid("cannot downgrade mount from version 2")),
            _ => Err(ApiError::invalid("invalid version provided: use 1 or 2")),
        }
    }

    fn collect_garbage(&self, view: &mut MountView) -> Result<bool, ApiError> {
        metadata::collect_garbage(view)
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

fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(Key::new(request).metadata(view)?.is_some())
}

fn read_config(_request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let config = Config::load(view)?;
    Ok(ResponseBody::data(json::object([
        ("cas_required", config.cas_required.into()),
        ("delete_version_after", go_duration(config.delete_version_after_s).into()),
        ("max_versions", config.max_versions.into()),
    ])))
}

fn write_config(_request: &EngineRequest<'_>, fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let mut config = Config::load(view)?;
    config.max_versions = fields.max_versions.unwrap_or(config.max_versions);
    config.cas_required = fields.cas_required.unwrap_or(config.cas_required);
    if let Some(Seconds(seconds)) = fields.delete_version_after {
        config.delete_version_after_s = seconds.max(-1);
    }
    config.store(view)?;
    Ok(ResponseBody::NoContent)
}

/// The key that a request is about.
struct Key<'a> {
    segments: Vec<&'a str>,
    data: &'a Map<String, Value>,
    caller: Option<&'a TokenRecord>,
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
            segments: segments(request.param("path")).collect(),
            data: &request.original.data,
            caller: request.caller,
        }
    }

    fn author(&self, operation: &str) -> Option<Author> {
        self.caller.map(|token| Author::new(token, operation))
    }

    fn metadata(&self, view: &mut MountView) -> Result<Option<Metadata>, ApiError> {
        Metadata::load(&self.segments, view)
    }

    fn list(&self, page: &Page, view: &mut MountView) -> HandlerResult {
        let mut folder = vec!["m"];
        folder.extend_from_slice(&self.segments);
        let mut names = view.list_page(&folder, page)?;
        if let Some((mut v1, _)) = view.before_kv_upgrade() {
            names.extend(v1.list_page(&self.segments, page)?);
            names.sort_unstable();
            names.dedup();
        }
        list_response(names)
    }

    /// Reads a version. 0 and negative numbers are the latest.
    fn version(&self, meta: &Metadata, number: i64, view: &mut MountView) -> Result<Version, ApiError> {
        let number = match u64::try_from(number) {
            Ok(number) if number > 0 => number,
            _ => meta.current_version,
        };
        let version = meta.version(number).ok_or(ApiError::NotFound)?;
        let version_json = meta.version_json(number, version);
        if version.destroyed || version.is_deleted(view.now_ms()) {
            return Ok(Version::Unreadable(version_json));
        }
        let bytes = meta
            .read(&self.segments, number, view)?
            .ok_or_else(|| ApiError::internal("reading a version", &"could not find version data"))?;
        Ok(Version::Readable(version_json, bytes))
    }

    fn read(&self, ReadFields { version: number }: ReadFields, view: &mut MountView) -> HandlerResult {
        let meta = self.metadata(view)?.ok_or(ApiError::NotFound)?;
        let (metadata, bytes) = match self.version(&meta, number, view)? {
            Version::Readable(metadata, bytes) => (metadata, bytes),
            Version::Unreadable(metadata) => {
                let data = json::object([("data", Value::Null), ("metadata", metadata.into())]);
                return Ok(ResponseBody::NotFound(Logical { data: Some(data), ..Logical::default() }));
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

    fn subkeys(
        &self,
        (ReadFields { version: number }, DepthField { depth }): (ReadFields, DepthField),
        view: &mut MountView,
    ) -> HandlerResult {
        let meta = self.metadata(view)?.ok_or(ApiError::NotFound)?;
        let (metadata, subkeys) = match self.version(&meta, number, view)? {
            Version::Readable(metadata, bytes) => (metadata, Some(without_leaves(parse(&bytes)?, depth))),
            Version::Unreadable(metadata) => (metadata, None),
        };
        let is_missing = subkeys.is_none();
        let subkeys = subkeys.unwrap_or(Value::Null);
        let data = json::object([("metadata", metadata.into()), ("subkeys", subkeys)]);
        let logical = Logical { data: Some(data), ..Logical::default() };
        Ok(if is_missing { ResponseBody::NotFound(logical) } else { ResponseBody::Logical(logical) })
    }

    fn put(&self, fields: WriteFields, view: &mut MountView) -> HandlerResult {
        if fields.data.get(self.data).is_none() {
            return Err(ApiError::invalid("no data provided"));
        }
        let data = fields.data.object(self.data)?;
        let config = Config::load(view)?;
        let meta = self.metadata(view)?;
        self.check_and_set(&fields, &config, meta.as_ref())?;
        // `migrate vault` marks its copies, so that it can tell them from the writes of clients.
        let options = fields.options.object(self.data)?;
        let is_import = options.as_ref().and_then(|options| options.get("import"));
        let operation = match (is_import, &meta) {
            (Some(Value::Bool(true)), _) => "import",
            (_, Some(_)) => "update",
            (_, None) => "create",
        };
        let meta = meta.unwrap_or_else(|| Metadata::new(view.now_ms()));
        self.write_version(meta, &config, &data, operation, view)
    }

    fn patch(&self, fields: WriteFields, view: &mut MountView) -> HandlerResult {
        let patch = fields.data.object(self.data)?.ok_or_else(|| ApiError::invalid("no data provided"))?;
        let config = Config::load(view)?;
        let meta = self.metadata(view)?.ok_or(ApiError::NotFound)?;
        self.check_and_set(&fields, &config, Some(&meta))?;
        let mut data = match self.version(&meta, 0, view)? {
            Version::Readable(_, bytes) => parse(&bytes)?,
            Version::Unreadable(metadata) => {
                return Ok(ResponseBody::NotFound(Logical { data: Some(metadata), ..Logical::default() }));
            }
        };
        merge(&mut data, &patch);
        self.write_version(meta, &config, &data, "patch", view)
    }

    fn write_version(
        &self,
        mut meta: Metadata,
        config: &Config,
        data: &impl serde::Serialize,
        operation: &str,
        view: &mut MountView,
    ) -> HandlerResult {
        let number = meta.add_version(config, view.now_ms());
        meta.authors.add_creation(number, self.author(operation));
        meta.write(number, to_json_bytes(data), view)?;
        meta.delete_excess_versions(&self.segments, config, view)?;
        meta.store(&self.segments, view)?;
        let version =
            meta.version(number).expect("the newest version is never deleted: at least one is kept");
        Ok(ResponseBody::data(meta.version_json(number, version)))
    }

    fn check_and_set(
        &self,
        fields: &WriteFields,
        config: &Config,
        meta: Option<&Metadata>,
    ) -> Result<(), ApiError> {
        let options = fields.options.object(self.data)?;
        let Some(cas) = options.as_ref().and_then(|options| options.get("cas")) else {
            if config.cas_required || meta.is_some_and(|meta| meta.cas_required) {
                return Err(ApiError::invalid("check-and-set parameter required for this call"));
            }
            return Ok(());
        };
        let wrong = || ApiError::invalid("error parsing check-and-set parameter");
        let expected = match cas {
            // As in Vault, `null` is version 0: the secret must not exist yet.
            Value::Null => 0,
            _ => integer(cas).ok_or_else(wrong)?,
        };
        let current = meta.map_or(0, |meta| meta.current_version);
        if i64::try_from(current) == Ok(expected) {
            Ok(())
        } else {
            Err(ApiError::invalid("check-and-set parameter did not match the current version"))
        }
    }

    fn delete_latest(&self, view: &mut MountView) -> HandlerResult {
        let Some(mut meta) = self.metadata(view)? else {
            return Ok(ResponseBody::NoContent);
        };
        let now_ms = view.now_ms();
        let number = meta.current_version;
        if let Some(version) = meta.version_mut(number).filter(|v| !v.destroyed && !v.is_deleted(now_ms)) {
            version.deletion_ms = now_ms;
            meta.authors.add_deletion(number, true, self.author("delete"));
            meta.updated_ms = now_ms;
            meta.store(&self.segments, view)?;
        }
        Ok(ResponseBody::NoContent)
    }

    fn change_versions(&self, change: Change, fields: VersionsField, view: &mut MountView) -> HandlerResult {
        if matches!(change, Change::Delete | Change::Destroy) {
            view.mark_delete();
        }
        if fields.versions.is_empty() {
            return Err(ApiError::invalid(match change {
                Change::Destroy => "no version number provided",
                Change::Delete | Change::Undelete => "No version number provided",
            }));
        }
        let Some(mut meta) = self.metadata(view)? else {
            return Ok(ResponseBody::NoContent);
        };
        let now_ms = view.now_ms();
        // An undeleted version is deleted again after the same time as a new one.
        let deletion_ms = match change {
            Change::Undelete => meta.deletion_ms(&Config::load(view)?, now_ms),
            Change::Delete | Change::Destroy => now_ms,
        };
        for number in fields.versions {
            let Some(version) = meta.version_mut(number).filter(|version| !version.destroyed) else {
                continue;
            };
            match change {
                Change::Delete if version.is_deleted(now_ms) => {}
                Change::Delete | Change::Undelete => {
                    version.deletion_ms = deletion_ms;
                    let is_deleted = matches!(change, Change::Delete);
                    let author = self.author(if is_deleted { "update" } else { "undelete" });
                    meta.authors.add_deletion(number, is_deleted, author);
                }
                Change::Destroy => {
                    version.destroyed = true;
                    meta.delete_data(&self.segments, number, view)?;
                }
            }
        }
        meta.updated_ms = now_ms;
        meta.store(&self.segments, view)?;
        Ok(ResponseBody::NoContent)
    }

    fn read_metadata(&self, view: &mut MountView) -> HandlerResult {
        Ok(ResponseBody::data(self.metadata(view)?.ok_or(ApiError::NotFound)?.to_json()))
    }

    /// Changes the metadata. A patch needs a key that exists.
    fn write_metadata(&self, patch: bool, fields: MetadataFields, view: &mut MountView) -> HandlerResult {
        let found = self.metadata(view)?;
        let mut meta = match found {
            Some(meta) => meta,
            None if patch => return Err(ApiError::NotFound),
            None => Metadata::new(view.now_ms()),
        };
        // As in Vault, `null` resets a field, but `delete_version_after` only in a patch.
        meta.max_versions = fields.max_versions.change().unwrap_or(meta.max_versions);
        meta.cas_required = fields.cas_required.change().unwrap_or(meta.cas_required);
        if (patch || fields.delete_version_after != Nullable::Null)
            && let Some(Seconds(seconds)) = fields.delete_version_after.change()
        {
            meta.delete_version_after_s = seconds.max(-1);
        }
        match fields.custom_metadata {
            Nullable::Absent => {}
            Nullable::Null => meta.custom = None,
            Nullable::Value(changes) => {
                let mut custom = meta.custom.take().filter(|_| patch).unwrap_or_default();
                for (name, value) in changes {
                    match value {
                        None if patch => custom.remove(&name),
                        value => custom.insert(name, value.unwrap_or_default()),
                    };
                }
                meta.custom = Some(custom);
            }
        }
        // Not in Vault: the next write of a new key gets the version number after this one. So
        // `migrate vault` copies a key whose first versions are gone, and keeps the numbers.
        if meta.current_version == 0 {
            meta.current_version = fields.current_version.min(u32::MAX.into());
        }
        check_custom(&meta)?;
        meta.updated_ms = view.now_ms();
        meta.store(&self.segments, view)?;
        let mut warnings = Vec::new();
        if fields.cas_required == Nullable::Value(false) && Config::load(view)?.cas_required {
            warnings.push(
                "\"cas_required\" set to false, but is mandated by backend config. This value will be ignored."
                    .to_owned(),
            );
        }
        Ok(ResponseBody::NoContent.with_warnings(warnings))
    }

    fn delete_all(&self, view: &mut MountView) -> HandlerResult {
        let Some(meta) = self.metadata(view)? else {
            return Ok(ResponseBody::NoContent);
        };
        meta.delete(&self.segments, view)?;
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
