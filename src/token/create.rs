//! Checks a request to create a token (`auth/token/create`) against the rights of its sender.

use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    TokenHash, TokenRecord, TokenRequest, TokenType,
    issue::normalize_policies,
    roles::{TokenRole, check_cidrs},
};
use crate::{
    logical::{
        ApiError,
        fields::{Pairs, Seconds},
        glob_matches,
    },
    secret::SecretString,
    state::LeaseLimits,
};

/// The fields of a request to create a token.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct CreateRequest {
    /// The token itself, if the client wants to choose it. It needs sudo, and must not have a ".".
    pub id: SecretString,
    /// Policies of the token. The default is allowed_policies of a role that restricts policies,
    /// and otherwise the policies of the parent.
    policies: Vec<String>,
    /// Metadata, which audit entries show.
    pub meta: Option<Pairs>,
    /// If true, the token is an orphan. It needs sudo. With a role, the role decides instead.
    no_parent: bool,
    /// If true, the token does not get the policy "default".
    no_default_policy: bool,
    /// Whether the token can be renewed. The default is true.
    renewable: Option<bool>,
    /// Initial lifetime of the token.
    ttl: Seconds,
    /// Former name of ttl.
    lease: Seconds,
    /// Longest lifetime of the token, also of a periodic one.
    explicit_max_ttl: Seconds,
    /// If set, the token is periodic: each renewal gives it this lifetime. It needs sudo.
    period: Seconds,
    /// Number of requests that the token can be used for. 0 is no limit.
    num_uses: i64,
    /// Name of the token in audit entries.
    display_name: String,
    /// Type of the token: service or batch.
    r#type: String,
    /// The token belongs to the entity that has this alias at auth/token. It needs a role whose
    /// allowed_entity_aliases has the name.
    pub entity_alias: String,
}

/// The sender of a request to create a token: its own token, its rights, and the role that it uses.
pub(crate) struct Creator<'a> {
    /// The sender's own token, which becomes the parent unless the new token is an orphan.
    pub parent: &'a TokenRecord,
    /// The hash of the sender's own token.
    pub parent_hash: TokenHash,
    /// Whether the sender's policies grant `sudo` on the path.
    pub sudo: bool,
    /// Whether the path is `auth/token/create-orphan`.
    pub orphan_path: bool,
    /// The name and the settings of the token role in the path.
    pub role: Option<(&'a str, &'a TokenRole)>,
    /// The lease limits of the mount of the token store.
    pub limits: LeaseLimits,
}

impl CreateRequest {
    /// Checks whether the sender may create this token. Returns the properties of the new token.
    pub fn authorize(&self, creator: &Creator<'_>) -> Result<TokenRequest, ApiError> {
        let positive = |name: &str, sent: Seconds| {
            u64::try_from(sent.0).map_err(|_| ApiError::invalid(format!("{name} must be positive")))
        };
        let ttl_s = match positive("ttl", self.ttl)? {
            0 => positive("lease", self.lease)?,
            ttl_s => ttl_s,
        };
        let role = creator.role.map(|(_, role)| role);
        let token_type = self.token_type(role)?;
        let num_uses = u64::try_from(self.num_uses)
            .map_err(|_| ApiError::invalid("number of uses cannot be negative"))?;
        if !self.entity_alias.is_empty() {
            let role = role.ok_or_else(|| {
                ApiError::invalid("'entity_alias' is only allowed in combination with token role")
            })?;
            let name = self.entity_alias.to_lowercase();
            if !role.allowed_entity_aliases.iter().any(|glob| glob_matches(glob, &name)) {
                return Err(ApiError::invalid("invalid 'entity_alias' value"));
            }
        }
        let explicit_max_ttl_s = positive("explicit_max_ttl", self.explicit_max_ttl)?;
        let period_s = positive("period", self.period)?;
        let mut request = TokenRequest::new(&self.path(creator), creator.limits);
        request.token_type = token_type;
        request.allow_root = true;
        (request.policies, request.no_default_policy) = self.policies(creator)?;
        // These are the final policies, whether the request names them or a role.
        let root = normalize_policies(&request.policies, false) == ["root"];
        if root && !creator.parent.is_root() {
            let why = "root tokens may not be created without parent token being root";
            return Err(ApiError::invalid(why));
        }
        if !self.id.is_empty() {
            let id = self.id.expose();
            if !creator.sudo {
                return Err(ApiError::invalid("root or sudo privileges required to specify token id"));
            }
            if let Some(prefix) = ["hvs.", "s."].into_iter().find(|prefix| id.starts_with(prefix)) {
                let why = format!("custom token ID cannot have the '{prefix}' prefix");
                return Err(ApiError::invalid(why));
            }
            if id.contains('.') {
                return Err(ApiError::invalid("custom token ID cannot have a '.' in the value"));
            }
            request.id = Some(self.id.clone());
        }
        let orphan = match role {
            Some(role) => role.orphan,
            None => {
                if self.no_parent && !creator.sudo {
                    return Err(ApiError::invalid("root or sudo privileges required to create orphan token"));
                }
                self.no_parent || creator.orphan_path
            }
        };
        request.parent = (!orphan).then_some(creator.parent_hash);
        if period_s > 0 && !creator.sudo {
            return Err(ApiError::invalid("root or sudo privileges required to create periodic token"));
        }
        let lower = |asked: u64, of_role: u64| match (asked, of_role) {
            (0, of_role) => of_role,
            (asked, 0) => asked,
            (asked, of_role) => asked.min(of_role),
        };
        request.period_s = lower(period_s, role.map_or(0, |role| role.period_s));
        request.explicit_max_ttl_s =
            lower(explicit_max_ttl_s, role.map_or(0, |role| role.explicit_max_ttl_s));
        request.num_uses = lower(num_uses, role.map_or(0, |role| role.token_num_uses));
        request.ttl_s = ttl_s;
        request.renewable = self.renewable.unwrap_or(true) && role.is_none_or(|role| !role.not_renewable);
        request.bound_cidrs = match role {
            Some(role) if !role.bound_cidrs.is_empty() => role.bound_cidrs.clone(),
            _ => creator.parent.bound_cidrs.clone(),
        };
        check_cidrs(&request.bound_cidrs)?;
        request.display_name = display_name(&self.display_name);
        request.meta = self.meta.clone().unwrap_or_default().0;
        request.role = creator.role.map(|(name, _)| name.to_owned()).unwrap_or_default();
        if !orphan && self.entity_alias.is_empty() {
            request.login_alias.clone_from(&creator.parent.login_alias);
            request.entity_id.clone_from(&creator.parent.entity_id);
        }
        if token_type == TokenType::Batch {
            self.check_batch(&request, root)?;
        }
        let never_expires =
            root && (request.ttl_s, request.period_s, request.explicit_max_ttl_s) == (0, 0, 0);
        if never_expires && creator.parent.expires_ms.is_some() {
            let why = "expiring root tokens cannot create non-expiring root tokens";
            return Err(ApiError::invalid(why));
        }
        Ok(request)
    }

    /// The type of the new token.
    /// A type in the role takes precedence, except for `default-*`, which applies only if the
    /// request has no type.
    fn token_type(&self, role: Option<&TokenRole>) -> Result<TokenType, ApiError> {
        let asked = match self.r#type.as_str() {
            "" => None,
            "service" => Some(TokenType::Service),
            "batch" => Some(TokenType::Batch),
            _ => return Err(ApiError::invalid("invalid 'token_type' value")),
        };
        Ok(match (role.map_or("", |role| role.token_type.as_str()), asked) {
            ("service", _) => TokenType::Service,
            ("batch", _) | ("default-batch", None) => TokenType::Batch,
            (_, asked) => asked.unwrap_or(TokenType::Service),
        })
    }

    fn path(&self, creator: &Creator<'_>) -> String {
        match creator.role {
            None if creator.orphan_path => "auth/token/create-orphan".to_owned(),
            None => "auth/token/create".to_owned(),
            Some((name, role)) if role.path_suffix.is_empty() => format!("auth/token/create/{name}"),
            Some((name, role)) => format!("auth/token/create/{name}/{}", role.path_suffix),
        }
    }

    /// The policies of the new token, and whether `default` must not be added.
    fn policies(&self, creator: &Creator<'_>) -> Result<(Vec<String>, bool), ApiError> {
        let (mut policies, without) = self.permitted_policies(creator)?;
        // This also removes `default` from the list in the request and from the parent's policies.
        if self.no_default_policy || creator.role.is_some_and(|(_, role)| role.token_no_default_policy) {
            policies.retain(|name| name != "default");
        }
        Ok((policies, without))
    }

    fn permitted_policies(&self, creator: &Creator<'_>) -> Result<(Vec<String>, bool), ApiError> {
        let own = &creator.parent.policies;
        let bounded = |role: &TokenRole| {
            role.restricts_policies()
                || !(role.disallowed_policies.is_empty() && role.disallowed_policies_glob.is_empty())
        };
        if let Some((_, role)) = creator.role.filter(|(_, role)| bounded(role)) {
            let without = self.no_default_policy || role.token_no_default_policy || role.disallows("default");
            let asked = match (self.policies.is_empty(), role.restricts_policies()) {
                (false, _) => self.policies.clone(),
                (true, true) => role.allowed_policies.clone(),
                (true, false) => own.clone(),
            };
            let policies = normalize_policies(&asked, !without);
            role.check_policies(&policies)?;
            return Ok((policies, true));
        }
        let asked = if self.policies.is_empty() { own.clone() } else { self.policies.clone() };
        // `default` is inherited. It is added to other policies if the parent has it or has `sudo`.
        let with_default = !self.no_default_policy
            && creator.role.is_none_or(|(_, role)| !role.token_no_default_policy)
            && (own.iter().any(|name| name == "default")
                || !self.policies.is_empty() && (creator.sudo || creator.parent.is_root()));
        let policies = normalize_policies(&asked, with_default);
        let subset = policies.iter().all(|name| own.contains(name));
        if !creator.sudo && !creator.parent.is_root() && !subset {
            return Err(ApiError::invalid("child policies must be subset of parent"));
        }
        Ok((policies, true))
    }

    fn check_batch(&self, request: &TokenRequest, root: bool) -> Result<(), ApiError> {
        // The maximum of a role limits the lifetime of the token.
        if self.explicit_max_ttl.0 > 0 {
            return Err(ApiError::invalid("batch tokens cannot have \"explicit_max_ttl\" set"));
        }
        if root {
            return Err(ApiError::invalid("batch tokens cannot be root tokens"));
        }
        for (set, name) in [
            (request.num_uses > 0, "num_uses"),
            (request.period_s > 0, "period"),
            (request.id.is_some(), "id"),
        ] {
            if set {
                return Err(ApiError::invalid(format!("batch tokens cannot have \"{name}\" set")));
            }
        }
        Ok(())
    }
}

/// Display name of the new token in audit entries: `token-` and the requested name.
fn display_name(asked: &str) -> String {
    let cleaned: String = asked
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '-' })
        .take(255)
        .collect();
    let cleaned = cleaned.trim_matches('-');
    if cleaned.is_empty() { "token".to_owned() } else { format!("token-{cleaned}") }
}
