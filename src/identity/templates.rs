//! The values of templates such as `{{identity.entity.name}}`.

use std::collections::BTreeMap;

use super::{Group, Identity};

/// The value of a template. Policies can use only text.
pub enum TemplateValue {
    /// One name or value.
    Text(String),
    /// The names or ids of all groups.
    List(Vec<String>),
    /// All metadata.
    Map(BTreeMap<String, String>),
}

impl Identity {
    /// Returns the value of a template such as `identity.entity.id`. `None` if it has none.
    pub fn resolve(&self, name: &str) -> Option<TemplateValue> {
        let name = name.strip_prefix("identity.")?;
        if let Some((by, rest)) = name.strip_prefix("groups.").and_then(|rest| rest.split_once('.')) {
            let (key, field) = rest.split_once('.')?;
            let group = self.groups.iter().find(|group| match by {
                "ids" => group.id == key,
                "names" => group.name == key,
                _ => false,
            })?;
            return common_field(field, &group.id, &group.name, &group.metadata);
        }
        let (entity, name) = (&self.entity, name.strip_prefix("entity.")?);
        if let Some((accessor, field)) = name.strip_prefix("aliases.").and_then(|rest| rest.split_once('.')) {
            let alias = entity.alias(accessor)?;
            return match field.strip_prefix("custom_metadata") {
                Some(key) => metadata(key, &alias.custom_metadata),
                None => common_field(field, &alias.id, &alias.name, &alias.metadata),
            };
        }
        let of_groups =
            |field: fn(&Group) -> String| TemplateValue::List(self.groups.iter().map(field).collect());
        match name {
            "groups.ids" => Some(of_groups(|group| group.id.clone())),
            "groups.names" => Some(of_groups(|group| group.name.clone())),
            field => common_field(field, &entity.id, &entity.name, &entity.metadata),
        }
    }
}

/// Returns one of the fields that entities, aliases and groups all have.
fn common_field(field: &str, id: &str, name: &str, all: &BTreeMap<String, String>) -> Option<TemplateValue> {
    match field {
        "id" => Some(TemplateValue::Text(id.to_owned())),
        "name" => Some(TemplateValue::Text(name.to_owned())),
        _ => metadata(field.strip_prefix("metadata")?, all),
    }
}

/// Returns the value for `.KEY`, or all metadata for an empty text.
fn metadata(key: &str, all: &BTreeMap<String, String>) -> Option<TemplateValue> {
    match key {
        "" => Some(TemplateValue::Map(all.clone())),
        _ => all.get(key.strip_prefix('.')?).cloned().map(TemplateValue::Text),
    }
}
