//! Copies entities, groups and their aliases, and the settings of identity tokens.
//!
//! Entities and groups keep their ids. A mount gets another accessor in the target, so aliases and
//! templates are translated.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    Change, CopyResult, MISSING, Migration,
    documents::{Fields, describe_differences, differences, document, is_default, object, text},
    only_in_target,
};
use crate::cli::RequestError;

const ENTITIES: &str = "identity/entity/id/";
const GROUPS: &str = "identity/group/id/";
const ENFORCEMENTS: &str = "identity/mfa/login-enforcement/";

/// An auth method of the source.
pub struct SourceMount {
    /// Its path, such as `auth/ldap/`.
    path: String,
    /// The accessor of the target's mount with the same path and type.
    target_accessor: Option<String>,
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
                SourceMount { path: format!("auth/{path}"), target_accessor },
            )
        });
        self.accessors.replace(mounts.filter(|(accessor, _)| !accessor.is_empty()).collect());
        Ok(())
    }

    fn target_accessor(&self, accessor: &str) -> Option<String> {
        self.accessors.borrow().get(accessor)?.target_accessor.clone()
    }

    /// Copies a document whose `field` has templates. Reports those that will have another value.
    pub async fn copy_with_templates(&self, path: &str, field: &str) -> Result<CopyResult, RequestError> {
        let mut source = document(&self.source, path).await?;
        if let Some(Value::String(content)) = source.as_mut().and_then(|fields| fields.get_mut(field)) {
            self.replace_accessors(path, content);
        }
        self.copy_fields(path, path, source, document(&self.target, path).await?).await
    }

    fn replace_accessors(&self, path: &str, content: &mut String) {
        let template = |accessor: &str| format!("identity.entity.aliases.{accessor}.");
        for (accessor, SourceMount { path: mount, target_accessor }) in self.accessors.borrow().iter() {
            if content.contains(&format!("{}id", template(accessor))) {
                self.report(
                    path,
                    format!("it uses the ids of the aliases of {mount}, which differ in the target"),
                );
            }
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
        let entity = |id: String| async move { self.copy_identity("entity", &id).await };
        self.copy_keys("entities", ENTITIES, "", entity).await?;
        let row = self.add_row("groups", GROUPS);
        for id in self.groups_in_order().await? {
            self.count(row, &format!("{GROUPS}{id}"), self.copy_identity("group", &id)).await?;
        }
        let config = "identity/oidc/config";
        if self.selection.contains(config) {
            self.count(self.add_row("settings", config), config, self.copy_document(config, config)).await?;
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

    /// Returns the ids of the selected groups, each after those of its member groups.
    async fn groups_in_order(&self) -> Result<Vec<String>, RequestError> {
        let mut waiting = BTreeMap::new();
        for path in self.selected_items(GROUPS).await? {
            let group = Value::from(self.or_report(&path, self.source.read(&path)).await?.flatten());
            waiting.insert(path[GROUPS.len()..].to_owned(), names(&group["member_group_ids"]));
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
            // Every first login at the target creates an entity, which grants nothing.
            let grants =
                kind == "group" || !is_default(&target["policies"]) || !is_default(&target["metadata"]);
            return Ok(only_in_target(!target.is_null() && grants));
        };
        let mut fields = writable(&source);
        let differing = differences(&fields, &writable(&target));
        let mut result = CopyResult::Unchanged;
        if !differing.is_empty() {
            let change = match target.is_null() {
                true => Change::Add(MISSING),
                false => Change::Replace(describe_differences(&differing)),
            };
            fields.insert("id".to_owned(), id.into());
            let (import, body) = (format!("identity/import/{kind}"), Value::from(fields));
            result = self.apply(&path, change, self.target.write(&import, &body)).await?;
            if matches!(result, CopyResult::Failed(_)) {
                return Ok(result);
            }
        }
        Ok(match (result, self.copy_aliases(kind, id, &source, &target).await?) {
            (CopyResult::Unchanged, of_aliases) => of_aliases,
            (result, CopyResult::Unchanged | CopyResult::Copied) => result,
            (_, of_aliases) => of_aliases,
        })
    }

    /// Copies the aliases of an entity or group.
    ///
    /// No message has the name of an alias: for AppRole it is the role ID, which can be a credential.
    async fn copy_aliases(
        &self,
        kind: &str,
        id: &str,
        source: &Value,
        target: &Value,
    ) -> Result<CopyResult, RequestError> {
        let mut wanted = Vec::new();
        for alias in aliases(source) {
            let Some(accessor) = self.target_accessor(text(alias, "mount_accessor")) else {
                // An alias can outlive its mount. No client can use it then.
                if let Some(mount) = self.accessors.borrow().get(text(alias, "mount_accessor")) {
                    let reason =
                        format!("the aliases of {} are not copied: the target lacks this mount", mount.path);
                    self.report(&format!("identity/{kind}-alias/"), reason);
                }
                continue;
            };
            let mut body = json!({ "canonical_id": id, "name": alias["name"], "mount_accessor": accessor });
            if !is_default(&alias["custom_metadata"]) {
                body["custom_metadata"] = alias["custom_metadata"].clone();
            }
            wanted.push(body);
        }
        let mut others = aliases(target);
        let missing: Vec<&Value> =
            wanted.iter().filter(|alias| !others.iter().any(|other| is_same_alias(alias, other))).collect();
        others.retain(|other| !wanted.iter().any(|alias| is_same_alias(alias, other)));
        if missing.is_empty() && others.is_empty() {
            return Ok(CopyResult::Unchanged);
        }
        let mut change = match others.is_empty() {
            true => Change::Add("the target lacks an alias"),
            false => Change::Replace("the target has other aliases".to_owned()),
        };
        for alias in &missing {
            let query =
                json!({ "alias_name": alias["name"], "alias_mount_accessor": alias["mount_accessor"] });
            let owner = Value::from(self.target.post(&format!("identity/lookup/{kind}"), &query).await?);
            if let Some(owner) = owner["id"].as_str().filter(|owner| *owner != id) {
                change = Change::Replace(format!("in the target, an alias belongs to the {kind} {owner}"));
            }
        }
        let write = async {
            for other in &others {
                self.target.delete(&format!("identity/{kind}-alias/id/{}", text(other, "id"))).await?;
            }
            for alias in &missing {
                self.target.write(&format!("identity/{kind}-alias"), alias).await?;
            }
            Ok::<_, RequestError>(())
        };
        self.apply(&format!("identity/{kind}/id/{id}"), change, write).await
    }

    /// Reports each login enforcement, unless the target has one of its name for all of its clients.
    pub async fn report_mfa(&self) -> Result<(), RequestError> {
        for name in self.source.list(ENFORCEMENTS).await? {
            let path = format!("{ENFORCEMENTS}{name}");
            let source = Value::from(self.source.read(&path).await?);
            let target = Value::from(self.target.read(&path).await?);
            let accessors = names(&source["auth_method_accessors"]);
            let accessors: BTreeSet<_> =
                accessors.iter().filter_map(|old| self.target_accessor(old)).collect();
            let is_covered = accessors.is_subset(&names(&target["auth_method_accessors"]))
                && ["auth_method_types", "identity_entity_ids", "identity_group_ids"]
                    .into_iter()
                    .all(|field| names(&source[field]).is_subset(&names(&target[field])));
            if target.is_null() || !is_covered {
                self.report(
                    &path,
                    "login MFA is not copied, so these clients would log in without it; create an enforcement \
                     with this name for them in the target, and let them enrol again",
                );
            }
        }
        Ok(())
    }

    /// Reports the clients of the OIDC provider.
    pub async fn report_oidc_clients(&self) -> Result<(), RequestError> {
        let clients = match self.source.list("identity/oidc/client/").await {
            // The source has no provider either.
            Err(error) if error.status() == Some(400) => Vec::new(),
            listed => listed?,
        };
        for name in clients {
            let reason = "the target is no OIDC provider; keep the old server for this client";
            self.report(&format!("identity/oidc/client/{name}"), reason);
        }
        Ok(())
    }
}

/// Returns the texts in a list. Empty for other values.
fn names(list: &Value) -> BTreeSet<String> {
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

/// Returns the aliases of an entity, or that of a group.
fn aliases(read: &Value) -> Vec<&Value> {
    let of_group = Some(&read["alias"]).filter(|alias| !is_default(alias));
    read["aliases"].as_array().into_iter().flatten().chain(of_group).collect()
}

fn is_same_alias(a: &Value, b: &Value) -> bool {
    a["mount_accessor"] == b["mount_accessor"]
        && text(a, "name").to_lowercase() == text(b, "name").to_lowercase()
        && object(&a["custom_metadata"]) == object(&b["custom_metadata"])
}
