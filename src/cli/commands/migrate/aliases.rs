//! Copies the aliases of entities and groups, with their ids and what the latest login has stored.
//!
//! No message has the name of an alias: for AppRole it is the role ID, which can be a credential.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    Change, CopyResult, Migration,
    documents::{differences, is_default, object, text},
    identity::names,
};
use crate::cli::RequestError;

/// The fields of an alias that are copied, follow from copied ones, or only record history.
/// `local` matters only for replication between clusters.
const KNOWN_FIELDS: [&str; 12] = [
    "id",
    "name",
    "canonical_id",
    "mount_accessor",
    "mount_path",
    "mount_type",
    "metadata",
    "custom_metadata",
    "local",
    "creation_time",
    "last_update_time",
    "merged_from_canonical_ids",
];

/// The ids of the external groups of an entity, by the accessor that their aliases have in the source.
type ExternalGroups = BTreeMap<String, BTreeSet<String>>;

impl Migration<'_, '_> {
    /// Copies the aliases of an `entity` or a `group`.
    pub async fn copy_aliases(
        &self,
        kind: &str,
        id: &str,
        source: &Value,
        target: &Value,
    ) -> Result<CopyResult, RequestError> {
        let (path, alias_kind) = (format!("identity/{kind}/id/{id}"), format!("{kind}-alias"));
        let (mut groups, groups_in_target) =
            (self.external_groups(source).await?, self.external_groups(target).await?);
        // A login replaces what the last one has stored. Only a login at another mount relies on it.
        let compares_logins = aliases(source).len() > 1;
        let (mut others, mut writes, mut conflict) = (aliases(target), Vec::new(), None);
        for alias in aliases(source) {
            self.report_unknown(&path, alias, &KNOWN_FIELDS);
            let old_accessor = text(alias, "mount_accessor");
            let group_ids = groups.remove(old_accessor).unwrap_or_default();
            let Some(accessor) = self.target_accessor(old_accessor) else {
                // An alias can outlive its mount. No client can use it then.
                if let Some(mount) = self.accessors.borrow().get(old_accessor) {
                    let reason =
                        format!("the aliases of {} are not copied: the target lacks this mount", mount.path);
                    self.report(&format!("identity/{alias_kind}/"), reason);
                }
                continue;
            };
            let body = json!({
                "id": alias["id"], "canonical_id": id, "name": alias["name"], "mount_accessor": accessor,
                "custom_metadata": object(&alias["custom_metadata"]), "metadata": object(&alias["metadata"]),
                "group_ids": group_ids,
            });
            if let Some(at) = others.iter().position(|other| other["id"] == alias["id"]) {
                let copy = others.remove(at);
                let has_same_login = groups_in_target.get(old_accessor).cloned().unwrap_or_default()
                    == group_ids
                    && differences(&object(&alias["metadata"]), &object(&copy["metadata"])).is_empty();
                conflict = Some(match is_same_alias(&body, copy) {
                    true if has_same_login || !compares_logins => continue,
                    true => format!(
                        "the latest logins at {} gave other external groups or metadata, which also apply at other mounts",
                        text(alias, "mount_path")
                    ),
                    false => "an alias has another name, mount or custom_metadata in the target".to_owned(),
                });
            }
            writes.push(body);
        }
        for group in groups.into_values().flatten() {
            let reason = format!(
                "its membership in the external group {group} is not copied, because it has no alias at the mount of that group"
            );
            self.report(&path, reason);
        }
        if writes.is_empty() && others.is_empty() {
            return Ok(CopyResult::Unchanged);
        }
        let mut obsolete: BTreeSet<String> =
            others.iter().map(|other| text(other, "id").to_owned()).collect();
        if !obsolete.is_empty() {
            conflict = Some("the target has other aliases".to_owned());
        }
        for body in &writes {
            let by_name =
                json!({ "alias_name": body["name"], "alias_mount_accessor": body["mount_accessor"] });
            for query in [by_name, json!({ "alias_id": body["id"] })] {
                let owner = Value::from(self.target.post(&format!("identity/lookup/{kind}"), &query).await?);
                let Some(owner_id) = owner["id"].as_str().filter(|owner| *owner != id) else { continue };
                conflict = Some(format!("in the target, an alias belongs to the {kind} {owner_id}"));
                let has_name = |other: &&Value| {
                    query["alias_mount_accessor"] == other["mount_accessor"] && other["id"] != body["id"]
                };
                obsolete.extend(
                    aliases(&owner).into_iter().filter(has_name).map(|other| text(other, "id").to_owned()),
                );
            }
        }
        let write = async {
            for other in obsolete {
                self.target.delete(&format!("identity/{alias_kind}/id/{other}")).await?;
            }
            for body in writes {
                self.import(&alias_kind, body, self.force && self.selection.contains(&path)).await?;
            }
            Ok::<_, RequestError>(())
        };
        self.apply(&path, conflict.map_or(Change::Add("the target lacks an alias"), Change::Replace), write)
            .await
    }

    /// Returns the external groups of the source that an entity of either server is a member of.
    async fn external_groups(&self, entity: &Value) -> Result<ExternalGroups, RequestError> {
        let mut groups = ExternalGroups::new();
        for id in names(&entity["direct_group_ids"]) {
            let group = self.source_group(&id).await?;
            if group["type"] == "external" {
                groups.entry(text(&group["alias"], "mount_accessor").to_owned()).or_default().insert(id);
            }
        }
        Ok(groups)
    }
}

/// Returns the aliases of an entity, or that of a group.
pub fn aliases(read: &Value) -> Vec<&Value> {
    let of_group = Some(&read["alias"]).filter(|alias| !is_default(alias));
    read["aliases"].as_array().into_iter().flatten().chain(of_group).collect()
}

fn is_same_alias(a: &Value, b: &Value) -> bool {
    a["mount_accessor"] == b["mount_accessor"]
        && a["name"] == b["name"]
        && object(&a["custom_metadata"]) == object(&b["custom_metadata"])
}
