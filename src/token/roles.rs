//! Token roles (`auth/token/roles`), which restrict the tokens that can be created with them.

use super::{
    TokenRecord,
    issue::{normalize_names, normalize_policies},
};
use crate::{
    config::IpRange,
    logical::{
        ApiError, client_address::without_host_masks, fields::Ttl, glob_matches, record::record,
        settings::settings,
    },
    state::Transaction,
};

/// Path prefix of all token roles in the API.
pub const ROLES: &str = "auth/token/roles/";

settings! {
    /// A token role: which tokens can be created with it.
    pub struct TokenRole from RoleFields {
        /// Policies that tokens may have.
        allowed_policies: Vec<String>,
        /// Patterns of policies that tokens may have.
        allowed_policies_glob: Vec<String>,
        /// Policies that tokens must not have.
        disallowed_policies: Vec<String>,
        /// Patterns of policies that tokens must not have.
        disallowed_policies_glob: Vec<String>,
        /// Names that a request can send as entity_alias. "*" in a name matches any text.
        allowed_entity_aliases: Vec<String> => |role| {
            let names = &role.allowed_entity_aliases;
            Some((role.is_used(ENTITY_ALIASES) || !names.is_empty()).then_some(names))
        },
        /// If true, tokens have no parent.
        orphan: bool,
        /// Whether tokens can be renewed.
        sent renewable: bool => |role| Some(!role.not_renewable),
        stored not_renewable: bool,
        /// End of the path of tokens, by which they can be revoked together.
        path_suffix: String,
        stored period_s: u64,
        stored explicit_max_ttl_s: u64,
        stored bound_cidrs: Vec<String>,
        /// Type of the tokens: service, batch, default-service or default-batch.
        token_type: String => |role| {
            Some(if role.token_type.is_empty() { "default-service" } else { &role.token_type })
        },
        /// If true, tokens do not get the policy "default".
        token_no_default_policy: bool,
        /// Number of requests that a token can be used for. 0 is no limit.
        token_num_uses: u64 => |role| (role.token_num_uses > 0).then_some(role.token_num_uses),
        /// If set, tokens are periodic: each renewal gives them this lifetime.
        sent token_period: Ttl => |role| Some(role.period_s),
        /// Longest lifetime of a token, also of a periodic one.
        sent token_explicit_max_ttl: Ttl => |role| Some(role.explicit_max_ttl_s),
        /// Addresses and ranges from which tokens can be used.
        sent token_bound_cidrs: Vec<String> => |role| role.ranges(),
        // As in Vault, a former name has a value only if it was used to set the role.
        /// Former name of token_period.
        sent period: Ttl => |role| Some(if role.is_used("period") { role.period_s } else { 0 }),
        /// Former name of token_explicit_max_ttl.
        sent explicit_max_ttl: Ttl => |role| {
            Some(if role.is_used("explicit_max_ttl") { role.explicit_max_ttl_s } else { 0 })
        },
        /// Former name of token_bound_cidrs.
        sent bound_cidrs: Vec<String> => |role| role.ranges().filter(|_| role.is_used("bound_cidrs")),
        /// Names of fields that responses show only if they were used to set this role.
        stored used_names: Vec<String>,
    }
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

impl RoleFields {
    /// Converts the lists to their stored form. An empty `token_type` changes nothing.
    fn normalize(&mut self) {
        for names in [&mut self.allowed_policies, &mut self.allowed_policies_glob].into_iter().flatten() {
            *names = normalize_policies(names, false);
        }
        // In these lists, `root` is a name like any other. It does not replace the rest.
        let lists = [
            &mut self.disallowed_policies,
            &mut self.disallowed_policies_glob,
            &mut self.allowed_entity_aliases,
        ];
        for names in lists.into_iter().flatten() {
            *names = normalize_names(names.iter());
        }
        self.token_type.take_if(|kind| kind.is_empty());
    }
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
        mut fields: RoleFields,
        txn: &mut Transaction,
    ) -> Result<Vec<String>, ApiError> {
        let mut role = Self::load(name, txn)?.unwrap_or_default();
        fields.normalize();
        if fields.allowed_entity_aliases.is_some() {
            role.used_names.push(ENTITY_ALIASES.to_owned());
        }
        role.merge(&mut fields);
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
        role.not_renewable = fields.renewable.map_or(role.not_renewable, |renewable| !renewable);
        role.used_names.sort_unstable();
        role.used_names.dedup();
        let (suffix, is_word) = (&role.path_suffix, |c: char| c.is_ascii_alphanumeric() || c == '_');
        let is_valid = suffix.len() > 2
            && suffix.starts_with(is_word)
            && suffix.ends_with(is_word)
            && suffix.chars().all(|c| is_word(c) || "-.".contains(c));
        if !suffix.is_empty() && !is_valid {
            return Err(ApiError::invalid(
                "given role path suffix contains invalid characters; must match \\w[\\w-.]+\\w",
            ));
        }
        if !role.token_type.is_empty() && !TYPES.contains(&role.token_type.as_str()) {
            return Err(ApiError::invalid("invalid 'token_type' value"));
        }
        if role.token_type == "batch" && (role.period_s > 0 || role.token_num_uses > 0) {
            return Err(ApiError::invalid(
                "'token_type' cannot be 'batch' when the role sets a period or uses",
            ));
        }
        txn.store(&["token-role", name], &role)?;
        Ok(warnings)
    }

    fn is_used(&self, name: &str) -> bool {
        self.used_names.iter().any(|used| used == name)
    }

    /// Returns the bound CIDR ranges, if there are any.
    fn ranges(&self) -> Option<&[String]> {
        (!self.bound_cidrs.is_empty()).then_some(&self.bound_cidrs)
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

    /// Whether the role lists allowed policies, so that all others are forbidden.
    pub fn restricts_policies(&self) -> bool {
        !(self.allowed_policies.is_empty() && self.allowed_policies_glob.is_empty())
    }

    /// Returns an error if the role does not permit one of the policies.
    pub fn check_policies(&self, policies: &[String]) -> Result<(), ApiError> {
        for name in policies {
            let allowed = !self.restricts_policies()
                || matches(name, &self.allowed_policies, &self.allowed_policies_glob)
                || (name == "default" && !self.token_no_default_policy);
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
