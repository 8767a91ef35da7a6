//! The `token_*` fields that the roles of all auth methods have.

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::EngineRequest;
use crate::{
    config::IpRange,
    logical::{
        ApiError,
        client_address::without_host_masks,
        fields::{Pairs, Ttl},
    },
    policy::FORMER_NAMES,
    token::{TokenRecord, TokenRequest, TokenType, normalize_policies},
};

/// The request fields for the [`TokenParams`] of a role, and their former names in Vault.
#[derive(Default, Deserialize, JsonSchema)]
pub struct TokenFields {
    /// Addresses and CIDR ranges from which clients can log in and use the token.
    pub token_bound_cidrs: Option<Vec<String>>,
    /// Longest lifetime of a token, also of a periodic one.
    pub token_explicit_max_ttl: Option<Ttl>,
    /// Longest lifetime of a token with renewals.
    pub token_max_ttl: Option<Ttl>,
    /// If true, tokens do not get the policy "default".
    pub token_no_default_policy: Option<bool>,
    /// Number of requests that a token can be used for. 0 is no limit.
    pub token_num_uses: Option<i64>,
    /// If set, tokens are periodic: each renewal gives them this lifetime.
    pub token_period: Option<Ttl>,
    /// Policies of the tokens.
    pub token_policies: Option<Vec<String>>,
    /// Initial lifetime of a token.
    pub token_ttl: Option<Ttl>,
    /// Type of the tokens: service, batch, default, default-service or default-batch.
    pub token_type: Option<String>,
    /// Not supported. It must be false.
    pub token_strictly_bind_ip: Option<bool>,
    /// Metadata for the aliases of all clients. Only the auth method ldap supports it.
    pub alias_metadata: Option<Pairs>,
    /// Former name of token_bound_cidrs.
    pub bound_cidrs: Option<Vec<String>>,
    /// Former name of token_max_ttl.
    pub max_ttl: Option<Ttl>,
    /// Former name of token_period.
    pub period: Option<Ttl>,
    /// Former name of token_policies.
    pub policies: Option<Vec<String>>,
    /// Former name of token_ttl.
    pub ttl: Option<Ttl>,
}

/// The `token_*` settings of a role, which its tokens get.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct TokenParams {
    /// Lifetime of a token in seconds, 0 for the default of the mount.
    pub ttl_s: u64,
    /// Longest lifetime with renewals in seconds, 0 for that of the mount.
    pub max_ttl_s: u64,
    /// Longest lifetime in seconds that also holds for periodic tokens, 0 for none.
    pub explicit_max_ttl_s: u64,
    /// Lifetime after each renewal of a periodic token in seconds, 0 for other tokens.
    pub period_s: u64,
    /// Policies as the client wrote them. Tokens get them sorted and in lower case.
    pub policies: Vec<String>,
    /// Addresses and ranges from which clients can log in and use the token. Empty for all.
    pub bound_cidrs: Vec<String>,
    /// Whether tokens do not get the policy `default`.
    pub no_default_policy: bool,
    /// Number of requests that a token can be used for, 0 for no limit.
    pub num_uses: u64,
    /// `default`, `service`, `batch`, `default-service` or `default-batch`. Empty is `default`.
    pub token_type: String,
    /// Field names that the client has used, and that change how the role is shown.
    ///
    /// A field with a deprecated name, such as `ttl` for `token_ttl`, is shown under both names.
    /// See also [`TokenParams::list_json`].
    pub used_names: Vec<String>,
}

const TYPES: [&str; 6] = ["", "default", "service", "batch", "default-service", "default-batch"];

/// Checks that the request field `name` has only IP addresses and CIDR ranges.
///
/// # Errors
/// [`ApiError::Invalid`] if one cannot be read.
pub fn check_cidrs(name: &str, ranges: &[String]) -> Result<(), ApiError> {
    for range in ranges {
        IpRange::parse(range).map_err(|_| {
            ApiError::invalid(format!(
                "{name} has an entry that is neither an IP address nor a range such as 10.0.0.0/8"
            ))
        })?;
    }
    Ok(())
}

impl TokenParams {
    /// Applies the `token_*` fields of a request to these settings.
    ///
    /// # Errors
    /// [`ApiError::Invalid`]. Some settings may be changed then, so the role must not be stored.
    pub fn change(&mut self, fields: TokenFields) -> Result<(), ApiError> {
        if fields.alias_metadata.is_some_and(|pairs| !pairs.0.is_empty()) {
            let text =
                "alias_metadata is not supported yet for this auth method; set custom_metadata of the alias";
            return Err(ApiError::invalid(text));
        }
        if fields.token_strictly_bind_ip.unwrap_or(false) {
            return Err(ApiError::invalid("token_strictly_bind_ip is not supported; set token_bound_cidrs"));
        }
        let seconds = |sent: Option<Ttl>, current: u64| sent.map_or(current, |ttl| ttl.0);
        self.ttl_s = seconds(self.either("ttl", fields.token_ttl, fields.ttl), self.ttl_s);
        self.max_ttl_s =
            seconds(self.either("max_ttl", fields.token_max_ttl, fields.max_ttl), self.max_ttl_s);
        if let Some(policies) = self.either("policies", fields.token_policies, fields.policies) {
            self.policies = policies;
        }
        self.period_s = seconds(self.either("period", fields.token_period, fields.period), self.period_s);
        let name = if fields.token_bound_cidrs.is_some() { "token_bound_cidrs" } else { "bound_cidrs" };
        if let Some(ranges) = self.either("bound_cidrs", fields.token_bound_cidrs, fields.bound_cidrs) {
            check_cidrs(name, &ranges)?;
            self.bound_cidrs = without_host_masks(&ranges);
        }
        self.explicit_max_ttl_s = seconds(fields.token_explicit_max_ttl, self.explicit_max_ttl_s);
        self.no_default_policy = fields.token_no_default_policy.unwrap_or(self.no_default_policy);
        if let Some(uses) = fields.token_num_uses {
            self.num_uses =
                u64::try_from(uses).map_err(|_| ApiError::invalid("'token_num_uses' cannot be negative"))?;
        }
        if let Some(kind) = fields.token_type {
            if !TYPES.contains(&kind.as_str()) {
                return Err(ApiError::invalid("invalid 'token_type' value"));
            }
            self.token_type = kind;
        }
        if self.max_ttl_s > 0 && self.ttl_s > self.max_ttl_s {
            return Err(ApiError::invalid("'token_ttl' cannot be greater than 'token_max_ttl'"));
        }
        if self.token_type == "batch" && self.period_s > 0 {
            return Err(ApiError::invalid(
                "'token_type' cannot be 'batch' when set to generate periodic tokens",
            ));
        }
        if self.token_type == "batch" && self.num_uses > 0 {
            return Err(ApiError::invalid(
                "'token_type' cannot be 'batch' when set to generate tokens with limited use count",
            ));
        }
        Ok(())
    }

    /// Returns the value of a field with two names, and records whether the former one was used.
    pub fn either<T>(&mut self, former_name: &str, current: Option<T>, former: Option<T>) -> Option<T> {
        if former.is_some() {
            self.mark_used(former_name);
        } else if current.is_some() {
            self.used_names.retain(|name| name != former_name);
        }
        current.or(former)
    }

    /// Records that the client has sent the field `name`.
    pub fn mark_used(&mut self, name: &str) {
        if !self.is_used(name) {
            self.used_names.push(name.to_owned());
        }
    }

    /// Whether the client has ever sent the field `name`.
    pub fn is_used(&self, name: &str) -> bool {
        self.used_names.iter().any(|used| used == name)
    }

    /// Returns the list `name` of a role as Vault shows it: null if the client has never sent it.
    pub fn list_json(&self, name: &str, list: &[String]) -> Value {
        if list.is_empty() && !self.is_used(name) { Value::Null } else { list.into() }
    }

    /// Adds the `token_*` fields to the JSON response to a read of the role.
    pub fn add_to(&self, data: &mut Map<String, Value>) {
        let kind = if self.token_type.is_empty() { "default" } else { &self.token_type };
        let fields: [(&str, Value); 9] = [
            ("token_bound_cidrs", self.bound_cidrs.clone().into()),
            ("token_explicit_max_ttl", self.explicit_max_ttl_s.into()),
            ("token_max_ttl", self.max_ttl_s.into()),
            ("token_no_default_policy", self.no_default_policy.into()),
            ("token_num_uses", self.num_uses.into()),
            ("token_period", self.period_s.into()),
            ("token_policies", self.policies.clone().into()),
            ("token_ttl", self.ttl_s.into()),
            ("token_type", kind.into()),
        ];
        for (name, value) in fields {
            let old = FORMER_NAMES.iter().find(|(new, _)| *new == name).map(|(_, old)| *old);
            let is_empty = value.as_u64() == Some(0) || value.as_array().is_some_and(Vec::is_empty);
            if let Some(old) = old.filter(|old| self.is_used(old) && !is_empty) {
                data.insert(old.to_owned(), value.clone());
            }
            data.insert(name.to_owned(), value);
        }
        data.entry("alias_metadata").or_insert_with(|| Map::new().into());
    }

    /// Returns the parameters for the new token of a login. `role` is the name of the role or user.
    pub fn token_request(&self, role: &str, login: &EngineRequest<'_>) -> TokenRequest {
        // `service` and `batch` on the mount override the role. Its `default-*` types hold if the
        // role has none.
        let kind = match (login.mount.token_type.as_str(), self.token_type.as_str()) {
            (mount @ ("service" | "batch"), _) | (mount, "" | "default") => mount,
            (_, own) => own,
        };
        let batch = matches!(kind, "batch" | "default-batch");
        TokenRequest {
            policies: self.policies.clone(),
            no_default_policy: self.no_default_policy,
            token_type: if batch { TokenType::Batch } else { TokenType::Service },
            ttl_s: self.ttl_s,
            max_ttl_s: self.max_ttl_s,
            explicit_max_ttl_s: self.explicit_max_ttl_s,
            period_s: self.period_s,
            num_uses: self.num_uses,
            bound_cidrs: self.bound_cidrs.clone(),
            mount: Some(login.mount.id),
            role: role.to_owned(),
            ..TokenRequest::new(login.original.path.as_str(), login.limits)
        }
    }

    /// Returns the token `record` with the current TTL settings of its role.
    pub fn renewed(&self, record: &TokenRecord) -> TokenRecord {
        let creation_ttl_s = if self.ttl_s > 0 { self.ttl_s } else { record.creation_ttl_s };
        TokenRecord { period_s: self.period_s, max_ttl_s: self.max_ttl_s, creation_ttl_s, ..record.clone() }
    }

    /// Like `renewed`, but fails if the policies of the role have changed since the login.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if the policies have changed.
    pub fn renewed_with_same_policies(&self, record: &TokenRecord) -> Result<TokenRecord, ApiError> {
        let own = |policies: &[String]| {
            let mut own = normalize_policies(policies, false);
            own.retain(|name| name != "default");
            own
        };
        match own(&self.policies) == own(&record.policies) {
            true => Ok(self.renewed(record)),
            false => Err(ApiError::invalid("policies have changed, not renewing")),
        }
    }
}
