//! `identity/entity` and `identity/lookup/entity`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    By, CommonFields, IdField, ImportFields, LookupFields, alias_json, aliases, list_ids, list_names,
    object_routes, or_null, respond,
};
use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, reads, route, writes},
    identity::{Entity, Kind},
    logical::{
        ApiError, HandlerResult, Logical,
        Operation::{List, Update},
        ResponseBody,
        fields::NoFields,
        time::rfc3339,
    },
    policy::Capability,
};

/// Maximum number of records that `batch-delete` deletes. An entity with one alias has at least four.
const MAX_BATCH_WRITES: usize = 250;

pub(super) fn routes() -> Vec<EngineRoute> {
    let writer = |by: By| writes(move |request, fields, view| write(by, request, fields, view));
    let names = reads(|request, NoFields, view| list_names(Kind::Entity, request, view));
    let mut routes = vec![
        route("entity", &[Update], Access::Token, writer(By::Fields)).also(super::ENTITY_IN_BODY),
        route("entity/id", &[List], Access::Token, reads(list)),
        route("entity/name", &[List], Access::Token, names),
        route("entity/batch-delete", &[Update], Access::Token, writes(delete_batch))
            .also(&[Also::NoDeny("entity/id/<entity_ids>")]),
        route("lookup/entity", &[Update], Access::Token, reads(lookup)).also(super::ENTITY_IN_BODY),
        // A chosen id gives the entity all that policies and other systems grant to this id.
        route("import/entity", &[Update], Access::Sudo, writes(import)).also(&[
            Also::NeedsIfWildcard(Capability::Update, "entity"),
            Also::NoDeny("entity/id/<id>"),
            Also::NoDeny("entity/name/<name>"),
        ]),
    ];
    routes.extend(object_routes("entity/id/{id}", "entity/name/*", read, write, delete));
    routes
}

#[derive(Deserialize, JsonSchema)]
struct DisabledField {
    /// If true, the logins and all tokens of the entity are refused. The tokens are not revoked.
    disabled: Option<bool>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct BatchFields {
    /// Ids of the entities.
    entity_ids: Vec<String>,
}

fn write(
    by: By,
    request: &EngineRequest<'_>,
    (_, common, DisabledField { disabled }): (IdField, CommonFields, DisabledField),
    view: &mut MountView,
) -> HandlerResult {
    let mut store = view.identity();
    let mut entity = Entity::new(store.now_ms());
    let mut is_new = true;
    if let Some(id) = by.id(Kind::Entity, request, &mut store)? {
        match (store.entity_or_successor(&id)?, by) {
            (Some(found), _) if found.id == id => (entity, is_new) = (found, false),
            (None, By::Import) => entity.id = id,
            _ => return Err(ApiError::invalid(format!("entity not found from id: {id:.36}"))),
        }
    }
    let Entity { id, name, metadata, policies, .. } = &mut entity;
    common.named(by, request).apply((Kind::Entity, id.as_str()), (name, metadata, policies), &mut store)?;
    entity.disabled = disabled.unwrap_or(entity.disabled);
    store.save_entity(&mut entity)?;
    match is_new {
        true => respond(json!({ "aliases": null, "id": entity.id, "name": entity.name })),
        false => Ok(ResponseBody::Logical(Logical::default())),
    }
}

fn import(
    request: &EngineRequest<'_>,
    (import, common, disabled): (ImportFields, CommonFields, DisabledField),
    view: &mut MountView,
) -> HandlerResult {
    let exists = view.identity().entity(&import.id)?.is_some();
    let id = import.check(exists, &mut view.identity())?;
    write(By::Import, request, (id, common, disabled), view)
}

fn read(by: By, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
    let id = by.id(Kind::Entity, request, &mut view.identity())?;
    respond(describe(id, view)?.ok_or(ApiError::NotFound)?)
}

fn lookup(_: &EngineRequest<'_>, fields: LookupFields, view: &mut MountView) -> HandlerResult {
    let id = fields.find(Kind::Entity, &mut view.identity())?;
    describe(id, view)?.map_or(Ok(ResponseBody::NoContent), respond)
}

fn describe(id: Option<String>, view: &mut MountView) -> Result<Option<Value>, ApiError> {
    let Some(entity) = view.identity().entity(&id.unwrap_or_default())? else { return Ok(None) };
    let (identity, mounts) = (view.identity().identity(entity)?, view.mounts()?);
    let entity = &identity.entity;
    let all = || identity.groups.iter().map(|group| &group.id);
    let inherited = all().filter(|id| !identity.direct_group_ids.contains(*id));
    let aliases = entity.aliases.iter().map(|alias| aliases::describe(entity, alias, &mounts));
    Ok(Some(json!({
        "aliases": Vec::from_iter(aliases),
        "creation_time": rfc3339(entity.created_ms),
        "direct_group_ids": identity.direct_group_ids,
        "disabled": entity.disabled,
        "group_ids": Vec::from_iter(identity.direct_group_ids.iter().chain(inherited.clone())),
        "id": entity.id,
        "inherited_group_ids": Vec::from_iter(inherited),
        "last_update_time": rfc3339(entity.updated_ms),
        "merged_entity_ids": or_null(&entity.merged_entity_ids),
        "metadata": or_null(&entity.metadata),
        "name": entity.name,
        "namespace_id": "root",
        "policies": entity.policies,
    })))
}

fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_ids(Kind::Entity.name(), request, view, |id, mounts, store| {
        let Some(entity) = store.entity(id)? else { return Ok(None) };
        let mut info = json!({ "name": entity.name });
        if !entity.aliases.is_empty() {
            let aliases = entity.aliases.iter();
            let aliases =
                aliases.map(|it| alias_json(&it.id, &it.name, &it.mount_accessor, mounts, Value::Null));
            info["aliases"] = aliases.collect();
        }
        Ok(Some(info))
    })
}

fn delete(by: By, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
    let mut store = view.identity();
    let id = by.id(Kind::Entity, request, &mut store)?;
    store.delete_entity(&id.unwrap_or_default())?;
    Ok(ResponseBody::NoContent)
}

fn delete_batch(_: &EngineRequest<'_>, fields: BatchFields, view: &mut MountView) -> HandlerResult {
    if fields.entity_ids.is_empty() {
        return Err(ApiError::invalid("missing entity ids to delete"));
    }
    view.mark_delete();
    let mut store = view.identity();
    for (done, id) in fields.entity_ids.iter().enumerate() {
        if store.without_dependency(|store| store.entity(id))?.is_some() {
            store.delete_entity(id)?;
        }
        if store.write_count() > MAX_BATCH_WRITES {
            return Err(ApiError::invalid(format!(
                "too many entities for one request, so none was deleted: send at most {done} of them at a time"
            )));
        }
    }
    Ok(ResponseBody::NoContent)
}
