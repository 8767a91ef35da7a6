//! The engine at `identity/`: the endpoints for entities and groups. [`crate::identity`] stores them.

mod aliases;
mod entities;
mod group_aliases;
mod groups;
mod merge;
mod mfa;
mod oidc;

use std::{collections::BTreeMap, sync::LazyLock};

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    framework::{
        self, Access, Also, Description, Effects, Engine, EngineRequest, EngineRoute, Holdings, Keys,
        MountView, reads, route, writes,
    },
    identity::{Kind, MAX_ALIAS_BYTES, Store},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read, Update},
        ResponseBody,
        fields::{NoFields, Pairs, RequestFields},
        json, uuid,
    },
    state::MountTable,
};

/// Maximum number of keys in a listing that has `key_info`.
const MAX_DESCRIBED: usize = 10_000;
/// Limits of metadata, as in Vault.
const MAX_METADATA_KEYS: usize = 64;
const MAX_KEY_BYTES: usize = 128;
const MAX_VALUE_BYTES: usize = 512;

/// The engine `identity`.
pub struct IdentityEngine;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[oidc::KEY_FOLDER],
        warning: "Signing keys that are newer than the restored data are lost, so their identity tokens \
                  cannot be verified. Clients must request new ones.",
    }),
    effects: Effects::None,
    secret_fields: &["mfa/url", "mfa/barcode", "oidc/token"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "identity",
    type_name: "identity",
    feature_level: 4,
    holdings: HOLDINGS,
    help: "Entities and groups. An entity is a person or workload, with an alias for each of its accounts.",
    routes: [
        mfa::routes(),
        // Identity tokens.
        oidc::routes(),
        // Entities and groups.
        entities::routes(),
        aliases::routes(),
        merge::routes(),
        groups::routes(),
        group_aliases::routes(),
    ]
    .concat(),
});

impl Engine for IdentityEngine {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    /// The case of the name in `entity/name/NAME` does not matter. It is stored as it was first sent.
    fn canonical_name(&self, _: &str, selector: &str) -> Option<String> {
        (selector == "name").then(|| selector.to_owned())
    }

    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        oidc::run_task(task, view)
    }

    fn collect_garbage(&self, view: &mut MountView) -> Result<bool, ApiError> {
        let mut store = view.identity();
        Ok(framework::mfa::collect_garbage(&mut store)? || store.collect_garbage()?)
    }
}

/// The fields of a request that name an entity, and those that name a group.
const ENTITY_IN_BODY: &[Also] = &[Also::NoDeny("entity/id/<id>"), Also::NoDeny("entity/name/<name>")];
const GROUP_IN_BODY: &[Also] = &[Also::NoDeny("group/id/<id>"), Also::NoDeny("group/name/<name>")];

/// How a request names the entity or group that it is about.
#[derive(Clone, Copy)]
enum By {
    /// The path has its id.
    Id,
    /// The path ends with its name.
    Name,
    /// The body has its id or its name. Without both, the request creates one.
    Fields,
    /// The body has its id. If that is unknown, the request creates one with this id.
    Import,
}

/// The field that names an entity, a group or an alias.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct IdField {
    /// Id of the object that is changed. An id or a name in the path takes precedence.
    id: String,
}

/// The fields of an import, which creates or changes the object with a given id.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ImportFields {
    /// Id of the object, a UUID in lower case.
    id: String,
    /// Whether an object is created again that was imported and then deleted. The tokens of such an
    /// entity are accepted again.
    recreate: bool,
}

impl ImportFields {
    /// Checks that the id may be imported, and returns it. `exists` says whether an object has it.
    fn check(self, exists: bool, store: &mut Store<'_>) -> Result<IdField, ApiError> {
        if uuid::parse(&self.id).is_none() {
            return Err(ApiError::invalid("id must be a UUID in lower case"));
        }
        if store.record_import(&self.id)? && !exists && !self.recreate {
            return Err(ApiError::invalid(
                "this id was imported and then deleted; set recreate to import it again",
            ));
        }
        Ok(IdField { id: self.id })
    }
}

/// The fields that entities and groups both have.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct CommonFields {
    /// The name. Without an id, it selects the object that is changed or created.
    name: String,
    /// Names and values that describe it. Policy templates can use them.
    metadata: Option<Pairs>,
    /// Policies that its tokens have in addition to their own. "root" is refused.
    policies: Option<Vec<String>>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LookupFields {
    /// The name.
    name: String,
    /// The id.
    id: String,
    /// The id of an alias.
    alias_id: String,
    /// The name of an alias. It needs alias_mount_accessor.
    alias_name: String,
    /// The accessor of the mount of that alias.
    alias_mount_accessor: String,
}

impl By {
    /// Returns the id that a request names. `None` if it names no id, and no name that exists.
    fn id(
        self,
        kind: Kind,
        request: &EngineRequest<'_>,
        store: &mut Store<'_>,
    ) -> Result<Option<String>, ApiError> {
        match self {
            Self::Id => Ok(Some(request.param("id").to_owned())),
            Self::Name => store.id_by_name(kind, request.param("path")),
            Self::Fields | Self::Import => {
                let (IdField { id }, common): (IdField, CommonFields) = request.original.fields()?;
                if id.is_empty() { store.id_by_name(kind, &common.name) } else { Ok(Some(id)) }
            }
        }
    }

    /// Returns the id of the alias that a request names. Empty if it names none.
    fn alias_id(self, request: &EngineRequest<'_>, sent: IdField) -> String {
        if matches!(self, Self::Id) { request.param("id").to_owned() } else { sent.id }
    }
}

impl CommonFields {
    /// Checks the fields, and changes the name, the metadata and the policies of the object `id`.
    fn apply(
        self,
        (kind, id): (Kind, &str),
        (name, metadata, policies): (&mut String, &mut BTreeMap<String, String>, &mut Vec<String>),
        store: &mut Store<'_>,
    ) -> Result<(), ApiError> {
        if !self.name.is_empty() {
            store.check_name(kind, id, &self.name)?;
            *name = self.name;
        }
        if let Some(Pairs(sent)) = self.metadata {
            check_metadata(&sent)?;
            *metadata = sent;
        }
        if let Some(sent) = self.policies {
            *policies =
                sent.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect();
            policies.sort_unstable();
            policies.dedup();
            if policies.iter().any(|name| name.to_lowercase() == "root") {
                return Err(ApiError::invalid("policies cannot contain root"));
            }
            // A name that no record can have would fail every request of the members.
            if policies.iter().any(|name| name.len() > MAX_VALUE_BYTES) {
                return Err(ApiError::invalid("the name of a policy must have at most 512 bytes"));
            }
        }
        Ok(())
    }

    /// Replaces the name in the body with that in the path, if the path has one.
    fn named(self, by: By, request: &EngineRequest<'_>) -> Self {
        if matches!(by, By::Name) { Self { name: request.param("path").to_owned(), ..self } } else { self }
    }
}

impl LookupFields {
    /// Returns the id that the fields lead to.
    fn find(self, kind: Kind, store: &mut Store<'_>) -> Result<Option<String>, ApiError> {
        let Self { name, id, alias_id, alias_name, alias_mount_accessor } = self;
        match [&name, &id, &alias_id, &alias_name, &alias_mount_accessor].map(|sent| !sent.is_empty()) {
            [true, false, false, false, false] => store.id_by_name(kind, &name),
            [false, true, false, false, false] => Ok(Some(id)),
            [false, false, true, false, false] => store.id_by_alias_id(kind, &alias_id),
            [false, false, false, true, true] => store.id_by_alias(kind, &alias_mount_accessor, &alias_name),
            [false, false, false, false, false] => Err(ApiError::invalid("query parameter not supplied")),
            [false, false, false, _, _] => {
                Err(ApiError::invalid("both 'alias_name' and 'alias_mount_accessor' needs to be set"))
            }
            _ => Err(ApiError::invalid(
                "query parameter conflict; please supply distinct set of query parameters",
            )),
        }
    }
}

/// Returns the routes that read, change and delete one entity or group, by its id and by its name.
fn object_routes<F: RequestFields>(
    id_path: &'static str,
    name_path: &'static str,
    read: fn(By, &EngineRequest<'_>, &mut MountView) -> HandlerResult,
    write: fn(By, &EngineRequest<'_>, F, &mut MountView) -> HandlerResult,
    delete: fn(By, &EngineRequest<'_>, &mut MountView) -> HandlerResult,
) -> impl Iterator<Item = EngineRoute> {
    [(id_path, By::Id), (name_path, By::Name)].into_iter().flat_map(move |(path, by)| {
        let read = reads(move |request, NoFields, view| read(by, request, view));
        let write = writes(move |request, fields, view| write(by, request, fields, view));
        let delete = writes(move |request, NoFields, view| delete(by, request, view));
        [
            route(path, &[Read], Access::Token, read),
            route(path, &[Update], Access::Token, write).also(if path.starts_with("entity") {
                ENTITY_IN_BODY
            } else {
                GROUP_IN_BODY
            }),
            route(path, &[Delete], Access::Token, delete),
        ]
    })
}

fn check_metadata(metadata: &BTreeMap<String, String>) -> Result<(), ApiError> {
    let fits = |(key, value): (&String, &String)| {
        (1..=MAX_KEY_BYTES).contains(&key.len()) && value.len() <= MAX_VALUE_BYTES
    };
    if metadata.len() > MAX_METADATA_KEYS || !metadata.iter().all(fits) {
        return Err(ApiError::invalid(
            "metadata can have 64 keys of 1 to 128 bytes, with values of at most 512 bytes",
        ));
    }
    Ok(())
}

/// Checks the name and the mount of a new or changed alias.
fn check_alias(name: &str, mount_accessor: &str, mounts: &MountTable) -> Result<(), ApiError> {
    if name.is_empty() || name.len() > MAX_ALIAS_BYTES {
        return Err(ApiError::invalid("the name of an alias must have 1 to 4096 bytes"));
    }
    match mounts.auth_methods().any(|mount| mount.accessor == mount_accessor) {
        true => Ok(()),
        false => Err(ApiError::invalid(format!("invalid mount accessor \"{mount_accessor:.128}\""))),
    }
}

/// Returns the fields that name an alias and its mount, together with those of the object `more`.
fn alias_json(id: &str, name: &str, mount_accessor: &str, mounts: &MountTable, more: Value) -> Value {
    let mut data = json!({ "id": id, "name": name, "mount_accessor": mount_accessor });
    if let Some(mount) = mounts.auth_methods().find(|mount| mount.accessor == mount_accessor) {
        data["mount_path"] = mount.path.clone().into();
        data["mount_type"] = mount.type_name.clone().into();
    }
    json::into_object(data).into_iter().chain(json::into_object(more)).collect()
}

/// Responds to a read of an entity alias or a group alias.
fn alias_response(alias: Option<Value>) -> HandlerResult {
    let mut data = json::into_object(alias.ok_or(ApiError::NotFound)?);
    data.extend(json::into_object(json!({ "external_id": "", "issuer": "", "namespace_id": "root" })));
    Ok(ResponseBody::data(data))
}

/// Returns the fields of an alias that a listing shows.
fn alias_summary(alias: Value) -> Value {
    let omitted = ["id", "creation_time", "last_update_time", "merged_from_canonical_ids"];
    json::into_object(alias).into_iter().filter(|(name, _)| !omitted.contains(&name.as_str())).collect()
}

/// Returns a list or an object as JSON. As in Vault, it is `null` if it is empty.
fn or_null(collection: &impl serde::Serialize) -> Value {
    match json!(collection) {
        Value::Array(items) if items.is_empty() => Value::Null,
        Value::Object(fields) if fields.is_empty() => Value::Null,
        other => other,
    }
}

fn respond(data: Value) -> HandlerResult {
    Ok(ResponseBody::data(json::into_object(data)))
}

fn list_names(kind: Kind, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
    let names = view.identity().list_page(&[&kind.names_folder()], &request.original.page()?)?;
    ResponseBody::keys(names.into_iter().map(|entry| entry.name).collect())
}

/// Lists the ids in a folder, with what `describe` returns for each as `key_info`.
fn list_ids(
    folder: &str,
    request: &EngineRequest<'_>,
    view: &mut MountView,
    describe: impl Fn(&str, &MountTable, &mut Store<'_>) -> Result<Option<Value>, ApiError>,
) -> HandlerResult {
    let mounts = view.mounts()?;
    let mut store = view.identity();
    let ids = store.list_page(&[folder], &request.original.page()?)?;
    let ids: Vec<String> = ids.into_iter().map(|entry| entry.name).collect();
    if ids.is_empty() || ids.len() > MAX_DESCRIBED {
        let warning =
            "key_info is omitted for more than 10000 keys: list them in pages, with \"limit\" and \"after\"";
        return Ok(ResponseBody::keys(ids)?.with_warnings(vec![warning.to_owned()]));
    }
    let mut key_info = Map::new();
    for id in &ids {
        let info = store.without_dependency(|store| describe(id, &mounts, store))?;
        key_info.extend(info.map(|info| (id.clone(), info)));
    }
    Ok(ResponseBody::data(json::object([("key_info", key_info.into()), ("keys", ids.into())])))
}
