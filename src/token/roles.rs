//! Token roles (`auth/token/roles`), which restrict the tokens that can be created with them.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    TokenRecord,
    issue::{normalize_names, normalize_policies},
};
use crate::{
    config::IpRange,
    logical::{
        ApiError, client_address::without_host_masks, fields::Ttl, glob_matches, json, record::record,
    },
    state::Transaction,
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

/// The fields of a request that writes a token role.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct RoleFields {
    /// Policies that tokens may have.
    allowed_policies: Option<Vec<String>>,
    /// Patterns of policies that tokens may have.
    allowed_policies_glob: Option<Vec<String>>,
    /// Policies that tokens must not have.
    disallowed_policies: Option<Vec<String>>,
    /// Patterns of policies that tokens must not have.
    disallowed_policies_glob: Option<Vec<String>>,
    /// Names that a request can send as entity_alias. "*" in a name matches any text.
    allowed_entity_aliases: Option<Vec<String>>,
    /// If true, tokens have no parent.
    orphan: Option<bool>,
    /// Whether tokens can be renewed.
    renewable: Option<bool>,
    /// End of the path of tokens, by which they can be revoked together.
    path_suffix: Option<String>,
    /// Type of the tokens: service, batch, default-service or default-batch.
    token_type: Option<String>,
    /// If true, tokens do not get the policy "default".
    token_no_default_policy: Option<bool>,
    /// Number of requests that a token can be used for. 0 is no limit.
    token_num_uses: Option<u64>,
    /// If set, tokens are periodic: each renewal gives them this lifetime.
    token_period: Option<Ttl>,
    /// Longest lifetime of a token, also of a periodic one.
    token_explicit_max_ttl: Option<Ttl>,
    /// Addresses and ranges from which tokens can be used.
    token_bound_cidrs: Option<Vec<String>>,
    /// Former name of token_period.
    period: Option<Ttl>,
    /// Former name of token_explicit_max_ttl.
    explicit_max_ttl: Option<Ttl>,
    /// Former name of token_bound_cidrs.
    bound_cidrs: Option<Vec<String>>,
}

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

    /// Creates or updates the token role with this name. Missing fields stay the same.
    ///
    /// Returns warnings for the client.
    pub(crate) fn change(
        name: &str,
        fields: RoleFields,
        txn: &mut Transaction,
    ) -> Result<Vec<String>, ApiError> {
        let mut role = Self::load(name, txn)?.unwrap_or_default();
        role.change_lists(&fields);
        let mut warnings = Vec::new();
        let period = role.either("period", fields.token_period, fields.period, &mut warnings);
        role.period_s = period.map_or(role.period_s, |period| period.0);
        if let Some(ranges) =
            role.either("bound_cidrs", fields.token_bound_cidrs, fields.bound_cidrs, &mut warnings)
        {
            check_cidrs(&ranges)?;
            role.bound_cidrs = without_host_masks(&ranges);
        }
        let max_ttl = role.either(
            "explicit_max_ttl",
            fields.token_explicit_max_ttl,
            fields.explicit_max_ttl,
            &mut warnings,
        );
        role.explicit_max_ttl_s = max_ttl.map_or(role.explicit_max_ttl_s, |ttl| ttl.0);
        role.orphan = fields.orphan.unwrap_or(role.orphan);
        role.not_renewable = fields.renewable.map_or(role.not_renewable, |renewable| !renewable);
        if let Some(suffix) = fields.path_suffix {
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
        if let Some(kind) = fields.token_type.filter(|kind| !kind.is_empty()) {
            if !TYPES.contains(&kind.as_str()) {
                return Err(ApiError::invalid("invalid 'token_type' value"));
            }
            role.token_type = kind;
        }
        role.no_default_policy = fields.token_no_default_policy.unwrap_or(role.no_default_policy);
        role.num_uses = fields.token_num_uses.unwrap_or(role.num_uses);
        if role.token_type == "batch" && (role.period_s > 0 || role.num_uses > 0) {
            return Err(ApiError::invalid(
                "'token_type' cannot be 'batch' when the role sets a period or uses",
            ));
        }
        txn.store(&["token-role", name], &role)?;
        Ok(warnings)
    }

    fn change_lists(&mut self, fields: &RoleFields) {
        for (sent, list) in [
            (&fields.allowed_policies, &mut self.allowed_policies),
            (&fields.allowed_policies_glob, &mut self.allowed_policies_glob),
        ] {
            if let Some(names) = sent {
                *list = normalize_policies(names, false);
            }
        }
        // In these lists, `root` is a name like any other. It does not replace the rest.
        for (sent, list) in [
            (&fields.disallowed_policies, &mut self.disallowed_policies),
            (&fields.disallowed_policies_glob, &mut self.disallowed_policies_glob),
            (&fields.allowed_entity_aliases, &mut self.allowed_entity_aliases),
        ] {
            if let Some(names) = sent {
                *list = normalize_names(names);
            }
        }
        if fields.allowed_entity_aliases.is_some() {
            self.used_names.push(ENTITY_ALIASES.to_owned());
        }
    }

    /// Returns the value of `token_<name>`, or else that of the deprecated field `name`.
    ///
    /// Remembers which name the client has used.
    fn either<T>(
        &mut self,
        name: &str,
        new: Option<T>,
        old: Option<T>,
        warnings: &mut Vec<String>,
    ) -> Option<T> {
        if new.is_some() {
            self.used_names.retain(|used| used != name);
        } else if old.is_some() {
            self.used_names.push(name.to_owned());
        }
        if new.is_some() && old.is_some() {
            warnings.push(format!(
                "Both 'token_{name}' and deprecated '{name}' value supplied, ignoring the deprecated value"
            ));
        }
        new.or(old)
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
        let mut response = json::into_object(response);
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
