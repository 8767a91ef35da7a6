//! Copies entities, groups, and the settings of identity tokens.
//!
//! Entities and groups keep their ids. A mount gets another accessor in the target, so aliases and
//! templates are translated.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    Change, CopyResult, MISSING, Migration,
    aliases::aliases,
    documents::{Fields, describe_differences, differences, document, is_default, object, text},
    only_in_target,
};
use crate::cli::RequestError;

const ENTITIES: &str = "identity/entity/id/";
const GROUPS: &str = "identity/group/id/";

/// The fields of entities and groups that are copied, follow from copied ones, or only record history.
/// `merged_entity_ids` matters only for tokens, which are not copied.
const KNOWN_FIELDS: [&str; 19] = [
    "id",
    "name",
    "metadata",
    "policies",
    "disabled",
    "type",
    "alias",
    "aliases",
    "member_entity_ids",
    "member_group_ids",
    "parent_group_ids",
    "group_ids",
    "direct_group_ids",
    "inherited_group_ids",
    "merged_entity_ids",
    "creation_time",
    "last_update_time",
    "modify_index",
    "namespace_id",
];

/// An auth method of the source.
pub struct SourceMount {
    /// Its path, such as `auth/ldap/`.
    pub path: String,
    /// Its type, such as `ldap`.
    pub kind: String,
    /// The accessor of the target's mount with the same path and type.
    pub target_accessor: Option<String>,
}

impl Migration<'_, '_> {
    /// Finds the accessors that the auth methods of the source have in the target.
    pub async fn map_accessors(&self) -> Result<(), RequestError> {
        let target = self.target.read("sys/auth").await?.unwrap_or_default();
        let source = self.source.read("sys/auth").await?.unwrap_or_default();
        let mounts = source.iter().map(|(path, mount)| {
            let same = target.get(path).filter(|same| path == "token/" || same["type"] == mount["type"]);
            let target_accessor = same.map(|same| text(same, "accessor").to_owned());
            (
                text(mount, "accessor").to_owned(),
                SourceMount {
                    path: format!("auth/{path}"),
                    kind: text(mount, "type").to_owned(),
                    target_accessor,
                },
            )
        });
        self.accessors.replace(mounts.filter(|(accessor, _)| !accessor.is_empty()).collect());
        Ok(())
    }

    /// Returns the accessor that an auth method of the source has in the target.
    pub fn target_accessor(&self, accessor: &str) -> Option<String> {
        self.accessors.borrow().get(accessor)?.target_accessor.clone()
    }

    /// Copies a document whose `field` has templates. Reports those that will have another value.
    async fn copy_with_templates(&self, path: &str, field: &str) -> Result<CopyResult, RequestError> {
        let mut source = document(&self.source, path).await?;
        if let Some(Value::String(content)) = source.as_mut().and_then(|fields| fields.get_mut(field)) {
            self.replace_accessors(path, content);
        }
        self.copy_fields(path, path, source, document(&self.target, path).await?).await
    }

    /// Replaces the accessors in templates with those of the target, and reports all others.
    pub fn replace_accessors(&self, path: &str, content: &mut String) {
        let template = |accessor: &str| format!("identity.entity.aliases.{accessor}.");
        for (accessor, SourceMount { path: mount, target_accessor, .. }) in self.accessors.borrow().iter() {
            if let Some(new) = target_accessor {
                *content = content.replace(&template(accessor), &template(new));
            }
            let remedy = match target_accessor {
                _ if !content.contains(accessor.as_str()) => continue,
                Some(new) if new == accessor => continue,
                Some(new) => format!("outside of a template; in the target it is {new}"),
                None => "that the target lacks; these templates have no value there".to_owned(),
            };
            self.report(path, format!("it names the accessor {accessor} of the mount {mount} {remedy}"));
        }
    }

    /// Copies entities, groups, and the settings of identity tokens.
    pub async fn copy_identities(&self) -> Result<(), RequestError> {
        self.groups.borrow_mut().clear();
        // An alias needs its external groups, and an internal group needs its entities.
        let (row, mut internal) = (self.add_row("groups", GROUPS), Vec::new());
        for id in self.groups_in_order().await? {
            if self.groups.borrow().get(&id).is_some_and(|group| group["type"] == "external") {
                self.count(row, &format!("{GROUPS}{id}"), self.copy_identity("group", &id)).await?;
            } else {
                internal.push(id);
            }
        }
        let entity = |id: String| async move { self.copy_identity("entity", &id).await };
        self.copy_keys("entities", ENTITIES, "", entity).await?;
        for id in internal {
            self.count(row, &format!("{GROUPS}{id}"), self.copy_identity("group", &id)).await?;
        }
        let config = "identity/oidc/config";
        if self.selection.contains(config) {
            self.count(self.add_row("settings", config), config, self.copy_config(config, config)).await?;
        }
        self.copy_folder("keys of identity tokens", "identity/oidc/key/").await?;
        let (folder, row) = ("identity/oidc/role/", self.add_row("roles", "identity/oidc/role/"));
        for path in self.selected_items(folder).await? {
            let note =
                "private keys cannot be read; verifiers of identity tokens need the key set of the target";
            self.report.borrow_mut().add_note("identity/oidc/key/", note.to_owned());
            self.count(row, &path, self.copy_with_templates(&path, "template")).await?;
        }
        Ok(())
    }

    /// Returns a group of the source without its entities. Null if there is none.
    pub async fn source_group(&self, id: &str) -> Result<Value, RequestError> {
        if let Some(group) = self.groups.borrow().get(id) {
            return Ok(group.clone());
        }
        let mut group = self.source.read(&format!("{GROUPS}{id}")).await?;
        if let Some(fields) = &mut group {
            fields.remove("member_entity_ids");
        }
        Ok(self.groups.borrow_mut().entry(id.to_owned()).or_insert(group.into()).clone())
    }

    /// Returns the ids of the selected groups, each after those of its member groups.
    async fn groups_in_order(&self) -> Result<Vec<String>, RequestError> {
        let mut waiting = BTreeMap::new();
        for path in self.selected_items(GROUPS).await? {
            let id = &path[GROUPS.len()..];
            let group = self.or_report(&path, self.source_group(id)).await?.unwrap_or_default();
            waiting.insert(id.to_owned(), names(&group["member_group_ids"]));
        }
        let mut ordered = Vec::new();
        loop {
            let ready =
                waiting.iter().filter(|(_, members)| !members.iter().any(|id| waiting.contains_key(id)));
            let ready: Vec<String> = ready.map(|(id, _)| id.clone()).collect();
            if ready.is_empty() {
                ordered.extend(waiting.into_keys());
                return Ok(ordered);
            }
            waiting.retain(|id, _| ready.binary_search(id).is_err());
            ordered.extend(ready);
        }
    }

    /// Copies an `entity` or a `group` with its aliases.
    async fn copy_identity(&self, kind: &str, id: &str) -> Result<CopyResult, RequestError> {
        let path = format!("identity/{kind}/id/{id}");
        let target = Value::from(self.target.read(&path).await?);
        let Some(source) = self.source.read(&path).await?.map(Value::from) else {
            if is_from_login(&target) {
                self.note(ENTITIES, "logins have created entities that only the target has");
                return Ok(CopyResult::Unchanged);
            }
            return Ok(only_in_target(!target.is_null()));
        };
        self.report_unknown(&path, &source, &KNOWN_FIELDS);
        if kind == "entity" {
            self.check_template_values(&source).await?;
        }
        let mut fields = writable(&source);
        let differing = differences(&fields, &writable(&target));
        let mut result = CopyResult::Unchanged;
        if !differing.is_empty() {
            let change = match target.is_null() {
                true => Change::Add(MISSING),
                false => Change::Replace(describe_differences(&differing)),
            };
            fields.insert("id".to_owned(), id.into());
            let import = self.import(kind, fields.into(), self.force && self.selection.names(&path));
            result = self.apply(&path, change, import).await?;
            if matches!(result, CopyResult::Failed(_)) {
                return Ok(result);
            }
        }
        Ok(match (result, Box::pin(self.copy_aliases(kind, id, &source, &target)).await?) {
            (CopyResult::Unchanged, of_aliases) => of_aliases,
            (result, CopyResult::Unchanged | CopyResult::Copied) => result,
            (_, of_aliases) => of_aliases,
        })
    }

    /// Writes an object with its id. With `recreate`, also one that was deleted in the target.
    pub async fn import(&self, kind: &str, mut body: Value, recreate: bool) -> Result<(), RequestError> {
        body["recreate"] = recreate.into();
        match self.target.write(&format!("identity/import/{kind}"), &body).await {
            Err(error) if error.cause().contains("set recreate") => Err(RequestError::Unreadable(format!(
                "the {kind} was deleted in the target; delete it in the source, too, or name this item with -force \
                 and -path, which gives its clients and their old tokens access again"
            ))),
            written => written,
        }
    }

    /// Reports the objects in a folder of the OIDC provider of the source, except the one that is built in.
    pub async fn report_oidc_objects(&self, folder: &str, built_in: &str) -> Result<(), RequestError> {
        let names = match self.source.list(folder).await {
            // The source has no provider either.
            Err(error) if error.status() == Some(400) => Vec::new(),
            listed => listed?,
        };
        for name in names.into_iter().filter(|name| name != built_in) {
            let reason = "the target is no OIDC provider; keep the old server for its clients";
            self.report_if_selected(&format!("{folder}{name}"), reason);
        }
        Ok(())
    }
}

/// Returns the texts in a list. Empty for other values.
pub fn names(list: &Value) -> BTreeSet<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the fields of an entity or a group that can be written, with sorted lists.
fn writable(read: &Value) -> Fields {
    let mut fields = json!({
        "name": read["name"], "metadata": object(&read["metadata"]), "policies": names(&read["policies"]),
    });
    match text(read, "type") {
        "" => fields["disabled"] = (read["disabled"] == true).into(),
        // Its members come from logins.
        "external" => fields["type"] = "external".into(),
        internal => {
            fields["type"] = internal.into();
            for members in ["member_entity_ids", "member_group_ids"] {
                fields[members] = json!(names(&read[members]));
            }
        }
    }
    object(&fields)
}

/// Whether an entity of the target is as a first login has created it, so that it grants nothing.
fn is_from_login(entity: &Value) -> bool {
    // An alias that was imported, or that an operator has created, has at least empty `custom_metadata`.
    matches!(aliases(entity)[..], [alias] if alias["custom_metadata"].is_null())
        && text(entity, "name").starts_with("entity_")
        && ["policies", "metadata", "merged_entity_ids"].iter().all(|name| is_default(&entity[*name]))
}
