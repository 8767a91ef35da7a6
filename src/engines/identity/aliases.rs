//! `identity/entity-alias`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    By, IdField, ImportFields, alias_json, alias_response, alias_summary, check_alias, check_metadata,
    list_ids, or_null, respond,
};
use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, reads, route, writes},
    identity::{Alias, Entity, Kind, Store, fold_alias},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::{NoFields, Pairs},
        time::rfc3339,
    },
    policy::Capability,
    state::MountTable,
    token::LoginAlias,
};

/// The fields that name an alias or its entity.
const IN_BODY: &[Also] = &[
    Also::NoDeny("entity-alias/id/<id>"),
    Also::NoDeny("entity/id/<canonical_id>"),
    Also::NoDeny("entity/id/<entity_id>"),
];

pub(super) fn routes() -> Vec<EngineRoute> {
    let writer = |by: By| writes(move |request, fields, view| write(by, request, fields, view));
    vec![
        route("entity-alias", &[Update], Access::Token, writer(By::Fields)).also(IN_BODY),
        route("entity-alias/id", &[List], Access::Token, reads(list)),
        route("entity-alias/id/{id}", &[Read], Access::Token, reads(read)),
        route("entity-alias/id/{id}", &[Update], Access::Token, writer(By::Id)).also(IN_BODY),
        route("entity-alias/id/{id}", &[Delete], Access::Token, writes(delete)),
        route("import/entity-alias", &[Update], Access::Sudo, writes(import)).also(&[
            Also::NeedsIfWildcard(Capability::Update, "entity-alias"),
            Also::NoDeny("entity-alias/id/<id>"),
            Also::NoDeny("entity/id/<canonical_id>"),
            Also::NoDeny("entity/id/<entity_id>"),
        ]),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct AliasFields {
    /// Name of the client at the auth method, such as its user name.
    name: String,
    /// Accessor of the mount of the auth method.
    mount_accessor: String,
    /// Id of the entity. Without it, a new alias gets a new entity.
    canonical_id: String,
    /// Former name of canonical_id.
    entity_id: String,
    /// Names and values that describe the alias. Policy templates can use them.
    custom_metadata: Option<Pairs>,
}

/// What the latest login of an imported alias has stored.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LoginFields {
    /// Metadata from the latest login.
    metadata: Option<Pairs>,
    /// Ids of the external groups from the latest login. Those without an alias at this mount are ignored.
    group_ids: Vec<String>,
}

/// Returns the alias with an id, and its entity.
fn find(id: &str, store: &mut Store<'_>) -> Result<Option<(Entity, Alias)>, ApiError> {
    let entity_id = store.id_by_alias_id(Kind::Entity, id)?.unwrap_or_default();
    let Some(entity) = store.entity(&entity_id)? else { return Ok(None) };
    let alias = entity.aliases.iter().find(|alias| alias.id == id).cloned();
    Ok(alias.map(|alias| (entity, alias)))
}

fn write(
    by: By,
    request: &EngineRequest<'_>,
    (id, fields): (IdField, AliasFields),
    view: &mut MountView,
) -> HandlerResult {
    let AliasFields { name, mount_accessor, canonical_id, entity_id, custom_metadata } = fields;
    let canonical_id = if canonical_id.is_empty() { entity_id } else { canonical_id };
    let (id, mounts) = (by.alias_id(request, id), view.mounts()?);
    let mut store = view.identity();
    let found = if matches!(by, By::Import) {
        find(&id, &mut store)?
    } else if !id.is_empty() {
        Some(find(&id, &mut store)?.ok_or_else(|| ApiError::invalid("invalid alias ID provided"))?)
    } else if name.is_empty() || mount_accessor.is_empty() {
        return Err(ApiError::invalid("'id' or 'mount_accessor' and 'name' must be provided"));
    } else {
        let owner = store.id_by_alias(Kind::Entity, &mount_accessor, &name)?.unwrap_or_default();
        store
            .entity(&owner)?
            .and_then(|entity| Some((entity.clone(), entity.alias(&mount_accessor)?.clone())))
    };
    let (owner, old) = found.unzip();
    let mut alias = old.clone().unwrap_or_else(|| Alias::new("", "", store.now_ms()));
    if matches!(by, By::Import) {
        alias.id = id;
    }
    alias.is_manual |= old.is_none();
    for (field, sent) in [(&mut alias.name, name), (&mut alias.mount_accessor, mount_accessor)] {
        if !sent.is_empty() {
            *field = sent;
        }
    }
    let account = |alias: &Alias| (alias.mount_accessor.clone(), fold_alias(&alias.name));
    if old.as_ref().map(account) != Some(account(&alias)) {
        check_alias(&alias.name, &alias.mount_accessor, &mounts)?;
        if store.id_by_alias(Kind::Entity, &alias.mount_accessor, &alias.name)?.is_some() {
            return Err(ApiError::invalid(
                "alias with combination of mount accessor and name already exists",
            ));
        }
        alias.forget_logins();
    }
    if let Some(Pairs(sent)) = custom_metadata {
        check_metadata(&sent)?;
        alias.custom_metadata = sent;
    }
    let mut entity = match owner {
        Some(owner) if canonical_id.is_empty() || canonical_id == owner.id => {
            if old.as_ref() == Some(&alias) {
                return Ok(ResponseBody::NoContent);
            }
            owner
        }
        None if canonical_id.is_empty() => Entity::new(store.now_ms()),
        former => {
            if let Some(mut former) = former {
                former.aliases.retain(|other| other.id != alias.id);
                store.save_entity(&mut former)?;
            }
            store.entity(&canonical_id)?.ok_or_else(|| ApiError::invalid("invalid canonical ID"))?
        }
    };
    entity.aliases.retain(|other| other.id != alias.id);
    if entity.alias(&alias.mount_accessor).is_some() {
        return Err(ApiError::invalid(match old {
            Some(_) => "alias cannot be updated as the given entity already has an alias for this mount ",
            None => "alias already exists for requested entity and mount accessor",
        }));
    }
    alias.updated_ms = store.now_ms();
    let answer = json!({ "canonical_id": entity.id, "id": alias.id });
    entity.aliases.push(alias);
    store.save_entity(&mut entity)?;
    respond(answer)
}

fn import(
    request: &EngineRequest<'_>,
    (import, fields, login): (ImportFields, AliasFields, LoginFields),
    view: &mut MountView,
) -> HandlerResult {
    let id = import.id.clone();
    let exists = find(&id, &mut view.identity())?.is_some();
    let checked = import.check(exists, &mut view.identity())?;
    let response = write(By::Import, request, (checked, fields), view)?;
    let mut store = view.identity();
    let (entity, Alias { name, mount_accessor, .. }) = find(&id, &mut store)?.ok_or(ApiError::NotFound)?;
    let mut groups = Vec::new();
    for id in &login.group_ids {
        let alias = store.without_dependency(|store| store.group(id))?.and_then(|group| group.alias);
        groups.extend(alias.filter(|alias| alias.mount_accessor == mount_accessor).map(|alias| alias.name));
    }
    let metadata = login.metadata.map(|Pairs(sent)| sent).unwrap_or_default();
    store.record_login(entity, &LoginAlias { mount_accessor, name, metadata }, &groups)?;
    Ok(response)
}

/// Returns an alias as the read of its entity shows it.
pub(super) fn describe(entity: &Entity, alias: &Alias, mounts: &MountTable) -> Value {
    let custom: Option<&BTreeMap<String, String>> =
        Some(&alias.custom_metadata).filter(|custom| alias.is_manual || !custom.is_empty());
    let more = json!({
        "canonical_id": entity.id,
        "creation_time": rfc3339(alias.created_ms),
        "custom_metadata": custom,
        "last_update_time": rfc3339(alias.updated_ms),
        "local": false,
        "merged_from_canonical_ids": or_null(&alias.merged_from_ids),
        "metadata": or_null(&alias.metadata),
    });
    alias_json(&alias.id, &alias.name, &alias.mount_accessor, mounts, more)
}

fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (found, mounts) = (find(request.param("id"), &mut view.identity())?, view.mounts()?);
    alias_response(found.map(|(entity, alias)| describe(&entity, &alias, &mounts)))
}

fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_ids(&Kind::Entity.aliases_folder(), request, view, |id, mounts, store| {
        Ok(find(id, store)?.map(|(entity, alias)| alias_summary(describe(&entity, &alias, mounts))))
    })
}

fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut store = view.identity();
    if let Some((mut entity, alias)) = find(request.param("id"), &mut store)? {
        entity.aliases.retain(|other| other.id != alias.id);
        store.save_entity(&mut entity)?;
    }
    Ok(ResponseBody::NoContent)
}
