//! `identity/entity/merge`.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, route, writes},
    identity::{Alias, Entity},
    logical::{ApiError, HandlerResult, Operation::Update, ResponseBody},
    state::MountTable,
};

pub(super) fn routes() -> Vec<EngineRoute> {
    vec![
        route("entity/merge", &[Update], Access::Token, writes(merge))
            .also(&[Also::NoDeny("entity/id/<to_entity_id>"), Also::NoDeny("entity/id/<from_entity_ids>")]),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct MergeFields {
    /// Id of the entity that stays. It keeps its name, metadata and policies.
    to_entity_id: String,
    /// Ids of the entities whose aliases, groups and tokens it gets. They are deleted.
    from_entity_ids: Vec<String>,
    /// If two aliases are at the same mount: the id of the one that stays.
    conflicting_alias_ids_to_keep: Vec<String>,
    /// If both entities have a secret for an MFA method: keep that of to_entity_id.
    force: bool,
}

fn merge(_: &EngineRequest<'_>, mut fields: MergeFields, view: &mut MountView) -> HandlerResult {
    if fields.to_entity_id.is_empty() {
        return Err(ApiError::invalid("missing entity id to merge to"));
    }
    if fields.from_entity_ids.is_empty() {
        return Err(ApiError::invalid("missing entity ids to merge from"));
    }
    if fields.from_entity_ids.contains(&fields.to_entity_id) {
        return Err(ApiError::invalid("to_entity_id should not be present in from_entity_ids"));
    }
    fields.from_entity_ids.sort_unstable();
    fields.from_entity_ids.dedup();
    let mounts = view.mounts()?;
    let mut store = view.identity();
    let to = store.entity(&fields.to_entity_id)?;
    let mut to = to.ok_or_else(|| ApiError::invalid("entity id to merge to is invalid"))?;
    for id in &fields.from_entity_ids {
        let from =
            store.entity(id)?.ok_or_else(|| ApiError::invalid("entity id to merge from is invalid"))?;
        // The tokens of `from` will belong to `to`, and would be accepted again.
        if from.disabled && !to.disabled {
            return Err(ApiError::invalid(format!(
                "entity {id} is disabled, and the merge would enable its tokens and logins again; \
                 enable it first, or disable the entity to merge to"
            )));
        }
        store.move_memberships(&from, &mut to)?;
        store.merge_mfa_secrets(id, &to.id, fields.force)?;
        store.delete_entity(id)?;
        let conflicts = conflicting_aliases(&to, &from, &mounts);
        for mut alias in from.aliases {
            alias.merged_from_ids.push(from.id.clone());
            add_alias(&mut to, alias, &fields.conflicting_alias_ids_to_keep)
                .map_err(|message| ApiError::InvalidWithData(message, conflicts.to_string()))?;
        }
        to.merged_entity_ids.extend(from.merged_entity_ids);
        to.merged_entity_ids.push(from.id);
    }
    store.save_entity(&mut to)?;
    Ok(ResponseBody::NoContent)
}

/// Lists the aliases of two entities at the mounts that both have one for, as Vault does.
fn conflicting_aliases(to: &Entity, from: &Entity, mounts: &MountTable) -> Value {
    let mut conflicts = Vec::new();
    for own in &to.aliases {
        let accessor = &own.mount_accessor;
        let Some(other) = from.aliases.iter().find(|other| other.mount_accessor == *accessor) else {
            continue;
        };
        let mount = mounts.auth_methods().find(|mount| mount.accessor == *accessor);
        conflicts.extend([(to, own), (from, other)].map(|(entity, alias)| {
            json!({
                "alias": alias.name,
                "entity": entity.name,
                "entity_id": entity.id,
                "mount": mount.map(|mount| &mount.type_name),
                "mount_path": mount.map(|mount| &mount.path),
            })
        }));
    }
    conflicts.into()
}

/// Adds an alias to an entity. Of two aliases at one mount, the one in `keep` stays.
fn add_alias(to: &mut Entity, alias: Alias, keep: &[String]) -> Result<(), String> {
    let Some(own) = to.aliases.iter_mut().find(|own| own.mount_accessor == alias.mount_accessor) else {
        to.aliases.push(alias);
        return Ok(());
    };
    match (keep.contains(&own.id), keep.contains(&alias.id)) {
        (true, false) => {}
        (false, true) => *own = alias,
        _ => {
            return Err(format!(
                "conflicting mount accessors in following alias IDs: {}, {}; name exactly one of them in \
                 conflicting_alias_ids_to_keep",
                own.id, alias.id
            ));
        }
    }
    Ok(())
}
