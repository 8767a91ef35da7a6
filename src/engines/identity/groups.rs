//! `identity/group` and `identity/lookup/group`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    By, CommonFields, IdField, ImportFields, LookupFields, alias_json, group_aliases, list_ids, list_names,
    object_routes, or_null, respond,
};
use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, reads, route, writes},
    identity::{Group, Kind},
    logical::{
        ApiError, HandlerResult,
        Operation::{List, Update},
        ResponseBody,
        fields::NoFields,
        time::rfc3339,
    },
    policy::Capability,
};

pub(super) fn routes() -> Vec<EngineRoute> {
    let writer = |by: By| writes(move |request, fields, view| write(by, request, fields, view));
    let names = reads(|request, NoFields, view| list_names(Kind::Group, request, view));
    let mut routes = vec![
        route("group", &[Update], Access::Token, writer(By::Fields)).also(super::GROUP_IN_BODY),
        route("group/id", &[List], Access::Token, reads(list)),
        route("group/name", &[List], Access::Token, names),
        route("lookup/group", &[Update], Access::Token, reads(lookup)).also(super::GROUP_IN_BODY),
        route("import/group", &[Update], Access::Sudo, writes(import)).also(&[
            Also::NeedsIfWildcard(Capability::Update, "group"),
            Also::NoDeny("group/id/<id>"),
            Also::NoDeny("group/name/<name>"),
        ]),
    ];
    routes.extend(object_routes("group/id/{id}", "group/name/*", read, write, delete));
    routes
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct GroupFields {
    /// "internal" (the default), or "external" for a group whose members come from logins.
    r#type: String,
    /// Ids of all entities in an internal group.
    member_entity_ids: Option<Vec<String>>,
    /// Ids of all groups in an internal group. Their members have its policies, too.
    member_group_ids: Option<Vec<String>>,
    /// If set, the write succeeds only if the group still has this modify_index.
    cas: Option<u64>,
}

fn write(
    by: By,
    request: &EngineRequest<'_>,
    (_, common, fields): (IdField, CommonFields, GroupFields),
    view: &mut MountView,
) -> HandlerResult {
    let external = match fields.r#type.as_str() {
        "" => None,
        "internal" => Some(false),
        "external" => Some(true),
        other => return Err(ApiError::invalid(format!("invalid group type \"{other:.32}\""))),
    };
    let mut store = view.identity();
    let mut group = Group::new(external == Some(true), store.now_ms());
    let mut is_new = true;
    if let Some(id) = by.id(Kind::Group, request, &mut store)? {
        match (store.group(&id)?, by) {
            (Some(found), _) => (group, is_new) = (found, false),
            (None, By::Import) => group.id = id,
            (None, _) => return Err(ApiError::invalid("invalid group ID")),
        }
    }
    if fields.cas.is_some_and(|index| index != group.modify_index) {
        return Err(ApiError::invalid("the group has changed meanwhile, so nothing was saved: try again"));
    }
    if external.is_some_and(|external| external != group.external) {
        return Err(ApiError::invalid("group type cannot be changed"));
    }
    let Group { id, name, metadata, policies, .. } = &mut group;
    common.named(by, request).apply((Kind::Group, id.as_str()), (name, metadata, policies), &mut store)?;
    // Clients send `null` or an empty list for the members of an external group.
    let is_set = |ids: &Vec<String>| !(group.external && ids.is_empty());
    if let Some(ids) = fields.member_entity_ids.filter(is_set) {
        if group.external {
            return Err(ApiError::invalid("member entities can't be set manually for external groups"));
        }
        store.set_member_entities(&group.id, &ids.into_iter().collect())?;
    }
    if let Some(ids) = fields.member_group_ids.filter(is_set) {
        if group.external {
            return Err(ApiError::invalid("member groups can't be set for external groups"));
        }
        store.set_member_groups(&group.id, &ids.into_iter().collect())?;
    }
    store.save_group(&mut group)?;
    if is_new { respond(json!({ "id": group.id, "name": group.name })) } else { Ok(ResponseBody::NoContent) }
}

fn import(
    request: &EngineRequest<'_>,
    (import, common, fields): (ImportFields, CommonFields, GroupFields),
    view: &mut MountView,
) -> HandlerResult {
    let exists = view.identity().group(&import.id)?.is_some();
    let id = import.check(exists, &mut view.identity())?;
    write(By::Import, request, (id, common, fields), view)
}

fn read(by: By, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
    let id = by.id(Kind::Group, request, &mut view.identity())?;
    respond(describe(id, view)?.ok_or(ApiError::NotFound)?)
}

fn lookup(_: &EngineRequest<'_>, fields: LookupFields, view: &mut MountView) -> HandlerResult {
    let id = fields.find(Kind::Group, &mut view.identity())?;
    describe(id, view)?.map_or(Ok(ResponseBody::NoContent), respond)
}

fn describe(id: Option<String>, view: &mut MountView) -> Result<Option<Value>, ApiError> {
    let mounts = view.mounts()?;
    let mut store = view.identity();
    let Some(group) = store.group(&id.unwrap_or_default())? else { return Ok(None) };
    Ok(Some(json!({
        "alias": group_aliases::describe(&group, &mounts).unwrap_or_else(|| json!({})),
        "creation_time": rfc3339(group.created_ms),
        "id": group.id,
        "last_update_time": rfc3339(group.updated_ms),
        "member_entity_ids": store.member_entity_ids(&group)?,
        "member_group_ids": or_null(&store.member_group_ids(&group.id)?),
        "metadata": or_null(&group.metadata),
        "modify_index": group.modify_index,
        "name": group.name,
        "namespace_id": "root",
        "parent_group_ids": or_null(&store.parent_group_ids(&group.id)?),
        "policies": or_null(&group.policies),
        "type": if group.external { "external" } else { "internal" },
    })))
}

fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_ids(Kind::Group.name(), request, view, |id, mounts, store| {
        let Some(group) = store.group(id)? else { return Ok(None) };
        let mut info = json!({
            "name": group.name,
            "num_member_entities": store.member_count(&group)?,
            "num_parent_groups": store.parent_group_ids(id)?.len(),
        });
        if let Some(alias) = &group.alias {
            info["alias"] = alias_json(&alias.id, &alias.name, &alias.mount_accessor, mounts, Value::Null);
        }
        Ok(Some(info))
    })
}

fn delete(by: By, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
    let mut store = view.identity();
    let id = by.id(Kind::Group, request, &mut store)?;
    store.delete_group(&id.unwrap_or_default())?;
    Ok(ResponseBody::NoContent)
}
