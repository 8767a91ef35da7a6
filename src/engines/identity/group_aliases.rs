//! `identity/group-alias`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    By, IdField, ImportFields, alias_json, alias_response, alias_summary, check_alias, list_ids, respond,
};
use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, Omitted, reads, route, writes},
    identity::{Group, GroupAlias, Kind, Store},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::NoFields,
        time::rfc3339,
        uuid,
    },
    policy::Capability,
    state::MountTable,
};

/// The fields that name an alias or its group.
const IN_BODY: &[Also] = &[Also::NoDeny("group-alias/id/<id>"), Also::NoDeny("group/id/<canonical_id>")];

pub(super) fn routes() -> Vec<EngineRoute> {
    let writer = |by: By| writes(move |request, fields, view| write(by, request, fields, view));
    vec![
        route("group-alias", &[Update], Access::Token, writer(By::Fields)).also(IN_BODY),
        route("group-alias/id", &[List], Access::Token, reads(list)),
        route("group-alias/id/{id}", &[Read], Access::Token, reads(read)),
        route("group-alias/id/{id}", &[Update], Access::Token, writer(By::Id))
            .also(IN_BODY)
            .omitted(Omitted::KeptExcept(&["name", "mount_accessor"])),
        route("group-alias/id/{id}", &[Delete], Access::Token, writes(delete)),
        route("import/group-alias", &[Update], Access::Sudo, writes(import)).also(&[
            Also::NeedsIfWildcard(Capability::Update, "group-alias"),
            Also::NoDeny("group-alias/id/<id>"),
            Also::NoDeny("group/id/<canonical_id>"),
        ]),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct GroupAliasFields {
    /// Name of the group at the identity server.
    name: String,
    /// Accessor of the mount of the auth method.
    mount_accessor: String,
    /// Id of an external group. Without it, a new alias gets a new group.
    canonical_id: String,
}

/// Returns the group that has the alias with this id.
fn find(id: &str, store: &mut Store<'_>) -> Result<Option<Group>, ApiError> {
    let group_id = store.id_by_alias_id(Kind::Group, id)?.unwrap_or_default();
    store.group(&group_id)
}

fn write(
    by: By,
    request: &EngineRequest<'_>,
    (id, fields): (IdField, GroupAliasFields),
    view: &mut MountView,
) -> HandlerResult {
    let GroupAliasFields { name, mount_accessor, canonical_id } = fields;
    let (id, mounts, now_ms) = (by.alias_id(request, id), view.mounts()?, view.now_ms());
    let mut store = view.identity();
    let owner = find(&id, &mut store)?;
    if owner.is_none() && !id.is_empty() && !matches!(by, By::Import) {
        return Err(ApiError::invalid("invalid group alias ID"));
    }
    if name.is_empty() {
        return Err(ApiError::invalid("missing alias name"));
    }
    if mount_accessor.is_empty() {
        return Err(ApiError::invalid("missing mount_accessor"));
    }
    check_alias(&name, &mount_accessor, &mounts)?;
    let holder = store.id_by_alias(Kind::Group, &mount_accessor, &name)?;
    if holder.is_some() && holder.as_ref() != owner.as_ref().map(|owner| &owner.id) {
        return Err(ApiError::invalid("combination of mount and group alias name is already in use"));
    }
    let old = owner.as_ref().and_then(|owner| owner.alias.as_ref());
    let created_ms = old.map_or(now_ms, |old| old.created_ms);
    let id = if id.is_empty() { uuid::random() } else { id };
    let mut group = match owner {
        Some(owner) if canonical_id.is_empty() || canonical_id == owner.id => owner,
        None if canonical_id.is_empty() => Group::new(true, now_ms),
        former => {
            if let Some(mut former) = former {
                former.alias = None;
                store.save_group(&mut former)?;
            }
            let group = store.group(&canonical_id)?;
            group.ok_or_else(|| ApiError::invalid("invalid group ID given in 'canonical_id'"))?
        }
    };
    if !group.external {
        return Err(ApiError::invalid("alias can't be set on an internal group"));
    }
    let answer = json!({ "canonical_id": group.id, "id": id });
    group.alias = Some(GroupAlias { id, name, mount_accessor, created_ms, updated_ms: now_ms });
    store.save_group(&mut group)?;
    respond(answer)
}

fn import(
    request: &EngineRequest<'_>,
    (import, fields): (ImportFields, GroupAliasFields),
    view: &mut MountView,
) -> HandlerResult {
    let exists = find(&import.id, &mut view.identity())?.is_some();
    let id = import.check(exists, &mut view.identity())?;
    write(By::Import, request, (id, fields), view)
}

/// Returns the alias of a group as the read of the group shows it.
pub(super) fn describe(group: &Group, mounts: &MountTable) -> Option<Value> {
    let alias = group.alias.as_ref()?;
    let more = json!({
        "canonical_id": group.id,
        "creation_time": rfc3339(alias.created_ms),
        "last_update_time": rfc3339(alias.updated_ms),
        "merged_from_canonical_ids": null,
        "metadata": null,
    });
    Some(alias_json(&alias.id, &alias.name, &alias.mount_accessor, mounts, more))
}

/// Returns the alias with an id, with all fields that the alias of an entity has.
fn describe_fully(id: &str, mounts: &MountTable, store: &mut Store<'_>) -> Result<Option<Value>, ApiError> {
    Ok(find(id, store)?.and_then(|group| describe(&group, mounts)).map(|mut alias| {
        alias["custom_metadata"] = Value::Null;
        alias["local"] = false.into();
        alias
    }))
}

fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mounts = view.mounts()?;
    alias_response(describe_fully(request.param("id"), &mounts, &mut view.identity())?)
}

fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_ids(&Kind::Group.aliases_folder(), request, view, |id, mounts, store| {
        Ok(describe_fully(id, mounts, store)?.map(alias_summary))
    })
}

fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut store = view.identity();
    if let Some(mut group) = find(request.param("id"), &mut store)? {
        group.alias = None;
        store.save_group(&mut group)?;
    }
    Ok(ResponseBody::NoContent)
}
