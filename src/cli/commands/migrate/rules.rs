//! Reports the rules of policies that have the same text on both servers, but another effect.
//!
//! A rule is an item to do if it has another effect for an entity of the source. If that depends on
//! future clients, or only gives an administrator new endpoints, it is a note.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::Value;

use super::{
    Migration, Pass,
    aliases::aliases,
    documents::{object, text},
    identity::names,
};
use crate::{
    cli::RequestError,
    identity::{Alias, Entity, Group, Identity, TemplateValue},
    logical::RequestPath,
    policy::{
        Acl,
        Capability::{self, Delete, Read, Sudo, Update},
        Policy, Resolved, Rule, resolved,
    },
};

const POLICIES: &str = "sys/policies/acl/";

/// Endpoints that Vault lacks, with the capabilities that they need. `*` is any name. Those are left
/// out that only show a status, or also need the right that Vault demands for the same effect.
const NEW_ENDPOINTS: [(&str, &[Capability]); 13] = [
    ("identity/import/entity", &[Update, Sudo]),
    ("identity/import/group", &[Update, Sudo]),
    ("sys/access-keys/*", &[Delete]),
    ("sys/audit-key/*", &[Read, Sudo]),
    ("sys/break-glass/enable/init", &[Update, Sudo]),
    ("sys/config/allow-list", &[Update, Sudo]),
    ("sys/config/external-changes", &[Update, Sudo]),
    ("sys/config/reads-without-quorum", &[Update, Sudo]),
    ("sys/policies/explain", &[Update, Sudo]),
    ("sys/removed-mounts/*", &[Delete, Sudo]),
    ("sys/removed-mounts/restore", &[Update, Sudo]),
    ("sys/seal-backend-sync", &[Update, Sudo]),
    ("sys/storage/raft/keys/rotate", &[Update, Sudo]),
];

/// The same below a transit mount. They grant access to its keys through the KES API.
const NEW_IN_TRANSIT: [(&str, &[Capability]); 2] =
    [("kes/identities/*", &[Update, Sudo]), ("kes/policies/*", &[Update, Sudo])];

/// The paths below which a name can have several spellings, or can be in the body of a request.
const PATHS_WITH_NAMES: [&str; 6] =
    ["auth/", "identity/", "sys/policies/", "sys/policy/", "sys/mounts/", "sys/leases/"];

impl Migration<'_, '_> {
    /// Adds the notes on a policy, and keeps its templated rules for [`Self::check_template_values`].
    pub fn check_rules(&self, path: &str, rules: &[Rule], transit: &[&str]) {
        if self.pass.get() == Pass::Compare {
            return;
        }
        self.note_new_endpoints(path, rules, transit);
        let name = path.trim_start_matches(POLICIES);
        for rule in rules {
            let note = |text: &str| self.note(path, format!("the rule for {} {text}", rule.path));
            if PATHS_WITH_NAMES.iter().any(|prefix| rule.path.starts_with(prefix)) {
                if rule.denies() {
                    note("also denies other spellings of a name, and that name in the body of a request");
                } else if !rule.is_templated() && rule.path != rule.path.to_lowercase() {
                    note("also applies to other spellings, if the case of this name does not matter");
                }
            }
            // The policy `default` lets an entity read itself, also by its id.
            if !rule.is_templated() || name == "default" && rule.path.starts_with("identity/entity/") {
                continue;
            }
            if rule.denies() {
                note(
                    "denies all values to a client that has no value for its template; Vault ignores it then",
                );
            }
            let mounts = self.accessors.borrow();
            let mut ldap =
                mounts.values().filter(|mount| mount.kind == "ldap").flat_map(|mount| &mount.target_accessor);
            if ldap.any(|accessor| rule.path.contains(accessor.as_str())) {
                note(
                    "gets the username from the LDAP directory, not as it was typed; check names with capitals",
                );
            }
            self.templated.borrow_mut().push((name.to_owned(), rule.clone()));
        }
    }

    fn note_new_endpoints(&self, path: &str, rules: &[Rule], transit: &[&str]) {
        let acl = Acl::new(&[Arc::new(Policy { name: String::new(), rules: rules.to_vec() })], |_| None);
        let below = |mount: &&str| NEW_IN_TRANSIT.map(|(path, needed)| (format!("{mount}{path}"), needed));
        let all = NEW_ENDPOINTS.map(|(path, needed)| (path.to_owned(), needed)).into_iter();
        let reached = all.chain(transit.iter().flat_map(below)).filter(|(path, needed)| {
            let path = RequestPath::for_policies(path.replace('*', "name"));
            needed.iter().all(|capability| acl.grants(*capability, &path))
        });
        let reached: Vec<String> = reached.map(|(path, _)| path).collect();
        if !reached.is_empty() {
            self.note(path, format!("it also grants endpoints that Vault lacks: {}", reached.join(", ")));
        }
    }

    /// Reports each templated rule that has another effect for this entity of the source.
    ///
    /// Roles give policies to tokens, so any entity that has the values can have the rule.
    pub async fn check_template_values(&self, entity: &Value) -> Result<(), RequestError> {
        if self.templated.borrow().is_empty() {
            return Ok(());
        }
        let identity = self.identity(entity).await?;
        // For Vault, an empty value is a missing one.
        let value = |name: &str| match identity.resolve(name)? {
            TemplateValue::Text(text) if !text.is_empty() => Some(text),
            _ => None,
        };
        let own_policies = identity.policies();
        self.templated.borrow_mut().retain(|(policy, rule)| {
            let with_slashes = || resolved(policy, &Rule { allows_slashes: true, ..rule.clone() }, &value);
            let effect = match resolved(policy, rule, &value) {
                Resolved::Path(_) => return true,
                Resolved::Missing if !rule.denies() || !own_policies.contains(policy) => return true,
                _ if rule.denies() => "denies all values, because a value is missing or could be a wildcard; change the rule or the value",
                _ if matches!(with_slashes(), Resolved::Path(_)) => {
                    "grants nothing, because a value has \"/\"; add \"allow_slashes_in_identity_templates = true\" \
                     to the rule in the target"
                }
                _ => "grants nothing, because a value could be a wildcard or a list; change the rule or the value",
            };
            let reason = format!("for the entity {}, the rule for {} {effect}", identity.entity.id, rule.path);
            self.report(&format!("{POLICIES}{policy}"), reason);
            false
        });
        Ok(())
    }

    /// Converts an entity of the source to the identity that it has in the target.
    async fn identity(&self, source: &Value) -> Result<Identity, RequestError> {
        let mut entity = Entity::default();
        (entity.id, entity.name, entity.metadata) = common_fields(source);
        entity.policies = Vec::from_iter(names(&source["policies"]));
        for source in aliases(source) {
            let (mut alias, accessor) = (Alias::default(), text(source, "mount_accessor"));
            (alias.id, alias.name, alias.metadata) = common_fields(source);
            alias.custom_metadata = pairs(&source["custom_metadata"]);
            alias.mount_accessor = self.target_accessor(accessor).unwrap_or_else(|| accessor.to_owned());
            entity.aliases.push(alias);
        }
        let mut groups = Vec::new();
        for id in names(&source["group_ids"]) {
            let group = self.source_group(&id).await?;
            let ((id, name, metadata), policies) =
                (common_fields(&group), Vec::from_iter(names(&group["policies"])));
            groups.push(Group { id, name, policies, metadata, ..Group::default() });
        }
        Ok(Identity { entity, groups, direct_group_ids: names(&source["direct_group_ids"]) })
    }
}

/// Returns the id, the name and the metadata of an entity, an alias or a group.
fn common_fields(read: &Value) -> (String, String, BTreeMap<String, String>) {
    (text(read, "id").to_owned(), text(read, "name").to_owned(), pairs(&read["metadata"]))
}

fn pairs(metadata: &Value) -> BTreeMap<String, String> {
    object(metadata)
        .into_iter()
        .filter_map(|(name, value)| Some((name, value.as_str()?.to_owned())))
        .collect()
}
