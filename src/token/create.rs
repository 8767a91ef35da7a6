//! Checks a request to create a token (`auth/token/create`) against the rights of its sender.

use std::collections::BTreeMap;

use super::{
    TokenHash, TokenRecord, TokenRequest, TokenType,
    issue::normalize_policies,
    roles::{TokenRole, check_cidrs},
};
use crate::{
    logical::{error::ApiError, fields::Fields},
    secret::SecretString,
    state::mounts::LeaseLimits,
};

/// The fields of a request to create a token.
pub(crate) struct CreateRequest {
    /// The token itself, if the client wants to choose it.
    pub id: Option<String>,
    policies: Vec<String>,
    meta: BTreeMap<String, String>,
    no_parent: bool,
    no_default_policy: bool,
    renewable: bool,
    ttl_s: u64,
    explicit_max_ttl_s: u64,
    period_s: u64,
    num_uses: u64,
    display_name: String,
    token_type: Option<TokenType>,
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
    /// Parses the fields of a request that creates a token.
    pub fn parse(fields: &Fields<'_>) -> Result<Self, ApiError> {
        let duration_s = |name: &str| {
            let seconds = fields.duration_s(name)?.unwrap_or(0);
            u64::try_from(seconds).map_err(|_| ApiError::invalid(format!("{name} must be positive")))
        };
        let ttl_s = match duration_s("ttl")? {
            0 => duration_s("lease")?,
            ttl_s => ttl_s,
        };
        let token_type = match fields.text_or_empty("type")?.as_str() {
            "" => None,
            "service" => Some(TokenType::Service),
            "batch" => Some(TokenType::Batch),
            _ => return Err(ApiError::invalid("invalid 'token_type' value")),
        };
        let uses = fields.integer("num_uses")?.unwrap_or(0);
        let num_uses =
            u64::try_from(uses).map_err(|_| ApiError::invalid("number of uses cannot be negative"))?;
        if fields.text("entity_alias")?.is_some_and(|alias| !alias.is_empty()) {
            return Err(ApiError::invalid("entity aliases are not supported"));
        }
        Ok(Self {
            id: fields.text("id")?.filter(|id| !id.is_empty()),
            policies: fields.texts("policies")?.unwrap_or_default(),
            meta: fields.pairs("meta")?.unwrap_or_default(),
            no_parent: fields.flag("no_parent")?.unwrap_or(false),
            no_default_policy: fields.flag("no_default_policy")?.unwrap_or(false),
            renewable: fields.flag("renewable")?.unwrap_or(true),
            ttl_s,
            explicit_max_ttl_s: duration_s("explicit_max_ttl")?,
            period_s: duration_s("period")?,
            num_uses,
            display_name: fields.text_or_empty("display_name")?,
            token_type,
        })
    }

    /// Checks whether the sender may create this token. Returns the properties of the new token.
    pub fn authorize(&self, creator: &Creator<'_>) -> Result<TokenRequest, ApiError> {
        let role = creator.role.map(|(_, role)| role);
        let token_type = self.token_type(role);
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
        if let Some(id) = &self.id {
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
            request.id = Some(SecretString::new(id.clone()));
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
        if self.period_s > 0 && !creator.sudo {
            return Err(ApiError::invalid("root or sudo privileges required to create periodic token"));
        }
        let lower = |asked: u64, of_role: u64| match (asked, of_role) {
            (0, of_role) => of_role,
            (asked, 0) => asked,
            (asked, of_role) => asked.min(of_role),
        };
        request.period_s = lower(self.period_s, role.map_or(0, |role| role.period_s));
        request.explicit_max_ttl_s =
            lower(self.explicit_max_ttl_s, role.map_or(0, |role| role.explicit_max_ttl_s));
        request.num_uses = lower(self.num_uses, role.map_or(0, |role| role.num_uses));
        request.ttl_s = self.ttl_s;
        request.renewable = self.renewable && role.is_none_or(|role| !role.not_renewable);
        request.bound_cidrs = match role {
            Some(role) if !role.bound_cidrs.is_empty() => role.bound_cidrs.clone(),
            _ => creator.parent.bound_cidrs.clone(),
        };
        check_cidrs(&request.bound_cidrs)?;
        request.display_name = display_name(&self.display_name);
        request.meta.clone_from(&self.meta);
        request.role = creator.role.map(|(name, _)| name.to_owned()).unwrap_or_default();
        if !orphan {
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
    fn token_type(&self, role: Option<&TokenRole>) -> TokenType {
        match (role.map_or("", |role| role.token_type.as_str()), self.token_type) {
            ("service", _) => TokenType::Service,
            ("batch", _) | ("default-batch", None) => TokenType::Batch,
            (_, asked) => asked.unwrap_or(TokenType::Service),
        }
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
        if self.no_default_policy || creator.role.is_some_and(|(_, role)| role.no_default_policy) {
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
            let without = self.no_default_policy || role.no_default_policy || role.disallows("default");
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
            && creator.role.is_none_or(|(_, role)| !role.no_default_policy)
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
        if self.explicit_max_ttl_s > 0 {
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
