//! Token roles (`auth/token/roles`), which restrict the tokens that can be created with them.

use bincode::{Decode, Encode};
use serde_json::{Map, Value, json};

use super::{
    TokenRecord,
    issue::{normalize_names, normalize_policies},
};
use crate::{
    config::IpRange,
    logical::{
        client_address::without_host_masks, error::ApiError, fields::Fields, glob::glob_matches,
        record::record,
    },
    state::transaction::Transaction,
};

/// Path prefix of all token roles in the API.
pub const ROLES: &str = "auth/token/roles/";

/// A token role: which tokens can be created with it. Vault documents the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TokenRole {
    pub allowed_policies: Vec<String>,
    pub allowed_policies_glob: Vec<String>,
    pub disallowed_policies: Vec<String>,
    pub disallowed_policies_glob: Vec<String>,
    pub allowed_entity_aliases: Vec<String>,
    pub orphan: bool,
    pub not_renewable: bool,
    pub path_suffix: String,
    pub period_s: u64,
    pub explicit_max_ttl_s: u64,
    pub bound_cidrs: Vec<String>,
    /// `default-service`, `default-batch`, `service` or `batch`. Empty means `default-service`.
    pub token_type: String,
    pub no_default_policy: bool,
    pub num_uses: u64,
    /// Names of fields that responses show only if they were used to set this role.
    pub used_names: Vec<String>,
}
record!(TokenRole, TOKEN_ROLE);

const ENTITY_ALIASES: &str = "allowed_entity_aliases";
/// The valid values of `token_type`.
const TYPES: [&str; 4] = ["default-service", "default-batch", "service", "batch"];

/// Checks that all `ranges` are IP addresses or CIDR ranges.
pub(crate) fn check_cidrs(ranges: &[String]) -> Result<(), ApiError> {
    for range in ranges {
        IpRange::parse(range).map_err(|_| {
            ApiError::invalid("bound_cidrs must contain only IP addresses and CIDR ranges such as 10.0.0.0/8")
        })?;
    }
    Ok(())
}

/// Formats a list as Go does: `["default" "dev"]`.
fn go_list(names: &[String]) -> String {
    let quoted: Vec<_> = names.iter().map(|name| format!("{name:?}")).collect();
    format!("[{}]", quoted.join(" "))
}

impl TokenRole {
    /// Reads the token role with this name. `None` if it does not exist.
    pub fn load(name: &str, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        txn.load(&["token-role", name])
    }

    /// Creates or updates the token role with this name. Fields missing in `data` stay the same.
    ///
    /// Returns warnings for the client.
    pub fn change(
        name: &str,
        data: &Map<String, Value>,
        txn: &mut Transaction,
    ) -> Result<Vec<String>, ApiError> {
        let fields = Fields(data);
        let mut role = Self::load(name, txn)?.unwrap_or_default();
        role.change_lists(&fields)?;
        let warnings = role.change_renamed_fields(&fields)?;
        if let Some(orphan) = fields.flag("orphan")? {
            role.orphan = orphan;
        }
        if let Some(renewable) = fields.flag("renewable")? {
            role.not_renewable = !renewable;
        }
        if let Some(suffix) = fields.text("path_suffix")? {
            let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
            let is_valid = suffix.len() > 2
                && suffix.starts_with(is_word)
                && suffix.ends_with(is_word)
                && suffix.chars().all(|c| is_word(c) || "-.".contains(c));
            if !suffix.is_empty() && !is_valid {
                return Err(ApiError::invalid(
                    "given role path suffix contains invalid characters; must match \\w[\\w-.]+\\w",
                ));
            }
            role.path_suffix = suffix;
        }
        role.used_names.sort_unstable();
        role.used_names.dedup();
        if let Some(kind) = fields.text("token_type")?.filter(|kind| !kind.is_empty()) {
            if !TYPES.contains(&kind.as_str()) {
                return Err(ApiError::invalid("invalid 'token_type' value"));
            }
            role.token_type = kind;
        }
        if let Some(without) = fields.flag("token_no_default_policy")? {
            role.no_default_policy = without;
        }
        if fields.value("token_num_uses").is_some() {
            role.num_uses = fields.count("token_num_uses")?;
        }
        if role.token_type == "batch" && (role.period_s > 0 || role.num_uses > 0) {
            return Err(ApiError::invalid(
                "'token_type' cannot be 'batch' when the role sets a period or uses",
            ));
        }
        txn.store(&["token-role", name], &role)?;
        Ok(warnings)
    }

    fn change_lists(&mut self, fields: &Fields<'_>) -> Result<(), ApiError> {
        for (field, list) in [
            ("allowed_policies", &mut self.allowed_policies),
            ("allowed_policies_glob", &mut self.allowed_policies_glob),
        ] {
            if let Some(names) = fields.texts(field)? {
                *list = normalize_policies(&names, false);
            }
        }
        // In these lists, `root` is a name like any other. It does not replace the rest.
        for (field, list) in [
            ("disallowed_policies", &mut self.disallowed_policies),
            ("disallowed_policies_glob", &mut self.disallowed_policies_glob),
            (ENTITY_ALIASES, &mut self.allowed_entity_aliases),
        ] {
            if let Some(names) = fields.texts(field)? {
                *list = normalize_names(&names);
            }
        }
        if fields.value(ENTITY_ALIASES).is_some() {
            self.used_names.push(ENTITY_ALIASES.to_owned());
        }
        Ok(())
    }

    /// Applies the fields that also have a deprecated name. Returns warnings for the client.
    fn change_renamed_fields(&mut self, fields: &Fields<'_>) -> Result<Vec<String>, ApiError> {
        let mut warnings = Vec::new();
        for (old, new) in [
            ("period", "token_period"),
            ("bound_cidrs", "token_bound_cidrs"),
            ("explicit_max_ttl", "token_explicit_max_ttl"),
        ] {
            let (has_old, has_new) = (fields.value(old).is_some(), fields.value(new).is_some());
            if has_new {
                self.used_names.retain(|name| name != old);
            } else if has_old {
                self.used_names.push(old.to_owned());
            }
            if has_new && has_old {
                warnings.push(format!(
                    "Both '{new}' and deprecated '{old}' value supplied, ignoring the deprecated value"
                ));
            }
            let field = if has_new { new } else { old };
            match old {
                "period" => self.period_s = fields.ttl_s(field)?.unwrap_or(self.period_s),
                "bound_cidrs" => {
                    if let Some(ranges) = fields.texts(field)? {
                        check_cidrs(&ranges)?;
                        self.bound_cidrs = without_host_masks(&ranges);
                    }
                }
                _ => self.explicit_max_ttl_s = fields.ttl_s(field)?.unwrap_or(self.explicit_max_ttl_s),
            }
        }
        Ok(warnings)
    }

    /// Returns a token of this role with the current period and maximum lifetime of the role.
    ///
    /// A shorter `explicit_max_ttl` of the token itself stays.
    pub fn renewed(&self, record: &TokenRecord) -> TokenRecord {
        let limits = [self.explicit_max_ttl_s, record.explicit_max_ttl_s];
        let explicit_max_ttl_s = limits.into_iter().filter(|max_s| *max_s > 0).min().unwrap_or(0);
        TokenRecord { period_s: self.period_s, explicit_max_ttl_s, ..record.clone() }
    }

    /// The token role in the JSON format of `auth/token/roles/<name>`.
    pub fn to_json(&self, name: &str) -> Map<String, Value> {
        let kind = if self.token_type.is_empty() { "default-service" } else { &self.token_type };
        // As in Vault, the deprecated fields are 0 unless they were used to set the role.
        let is_used = |name: &str| self.used_names.iter().any(|used| used == name);
        let former = |name: &str, value: u64| if is_used(name) { value } else { 0 };
        let has_aliases = is_used(ENTITY_ALIASES) || !self.allowed_entity_aliases.is_empty();
        let response = json!({
            "allowed_entity_aliases": has_aliases.then_some(&self.allowed_entity_aliases),
            "allowed_policies": self.allowed_policies,
            "allowed_policies_glob": self.allowed_policies_glob,
            "disallowed_policies": self.disallowed_policies,
            "disallowed_policies_glob": self.disallowed_policies_glob,
            "explicit_max_ttl": former("explicit_max_ttl", self.explicit_max_ttl_s),
            "name": name,
            "orphan": self.orphan,
            "path_suffix": self.path_suffix,
            "period": former("period", self.period_s),
            "renewable": !self.not_renewable,
            "token_explicit_max_ttl": self.explicit_max_ttl_s,
            "token_no_default_policy": self.no_default_policy,
            "token_period": self.period_s,
            "token_type": kind,
        });
        let Value::Object(mut response) = response else { return Map::new() };
        // As in Vault, these fields are omitted unless they are set.
        if !self.bound_cidrs.is_empty() {
            response.insert("token_bound_cidrs".to_owned(), self.bound_cidrs.clone().into());
        }
        if self.num_uses > 0 {
            response.insert("token_num_uses".to_owned(), self.num_uses.into());
        }
        if is_used("bound_cidrs") && !self.bound_cidrs.is_empty() {
            response.insert("bound_cidrs".to_owned(), self.bound_cidrs.clone().into());
        }
        response
    }

    /// Whether the role lists allowed policies, so that all others are forbidden.
    pub fn restricts_policies(&self) -> bool {
        !(self.allowed_policies.is_empty() && self.allowed_policies_glob.is_empty())
    }

    /// Returns an error if the role does not permit one of the policies.
    pub fn check_policies(&self, policies: &[String]) -> Result<(), ApiError> {
        for name in policies {
            let allowed = !self.restricts_policies()
                || matches(name, &self.allowed_policies, &self.allowed_policies_glob)
                || (name == "default" && !self.no_default_policy);
            if !allowed {
                return Err(ApiError::invalid(format!(
                    "token policies ({}) must be subset of the role's allowed policies ({}) or glob policies ({})",
                    go_list(policies),
                    go_list(&self.allowed_policies),
                    go_list(&self.allowed_policies_glob)
                )));
            }
            if self.disallows(name) {
                return Err(ApiError::invalid(format!("token policy \"{name}\" is disallowed by this role")));
            }
        }
        Ok(())
    }

    /// Whether tokens of this role must not have the policy with this name.
    pub fn disallows(&self, name: &str) -> bool {
        matches(name, &self.disallowed_policies, &self.disallowed_policies_glob)
    }
}

/// Whether a name is in `exact`, or matches one of the `globs`.
fn matches(name: &str, exact: &[String], globs: &[String]) -> bool {
    exact.iter().any(|other| other == name) || globs.iter().any(|glob| glob_matches(glob, name))
}
