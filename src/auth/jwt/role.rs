//! Roles: which tokens may log in, and what they get.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::claims::as_list;
use crate::{
    framework::{EngineRequest, MountView, NamedRecord, TokenFields, TokenParams},
    logical::{
        ApiError, HandlerResult, Logical, ResponseBody,
        fields::{Pairs, Seconds, Ttl},
        record::record,
        settings::settings,
    },
    state::Cacheable,
};

const MAX_NAME_BYTES: usize = 256;

settings! {
    /// A role.
    pub struct Role from RoleFields {
        /// How clients log in: "jwt" with a token, or "oidc" at the provider. Each write without it sets "oidc".
        sent role_type: String => |role| Some(if role.is_oidc { "oidc" } else { "jwt" }),
        stored is_oidc: bool,
        /// The claim aud must have one of these values. Required if the tokens have this claim.
        null_until_sent bound_audiences: Vec<String>,
        /// The claim sub must have this value.
        bound_subject: String,
        /// Claims, each with one or several allowed values. A name that begins with "/" is a JSON pointer.
        sent bound_claims: BTreeMap<String, Value>,
        /// A JSON object, or empty.
        stored bound_claims: String,
        /// With "glob", a * in bound_claims matches any text. Each write without it sets "string".
        sent bound_claims_type: String => |role| Some(if role.uses_globs { "glob" } else { "string" }),
        stored uses_globs: bool,
        /// Claims to copy into the metadata of token and alias, each with its key there.
        null_until_sent claim_mappings: Pairs,
        /// The claim that names the alias of the client's entity.
        user_claim: String,
        /// If true, user_claim can be a JSON pointer.
        user_claim_json_pointer: bool,
        /// The claim with the names of the client's groups.
        groups_claim: String,
        /// Allowed difference between the clocks. 0 is 60 seconds, and -1 is none.
        clock_skew_leeway: Seconds,
        /// Lifetime of a token without the claim exp. 0 is 150 seconds, and -1 is none.
        expiration_leeway: Seconds,
        /// How long before its end a token without nbf and iat is valid. 0 is 150 seconds, and -1 is none.
        not_before_leeway: Seconds,
        /// Scopes to ask the provider for, in addition to openid.
        null_until_sent oidc_scopes: Vec<String>,
        /// The URIs to which the provider may send the browser. On a loopback address, any port matches.
        null_until_sent allowed_redirect_uris: Vec<String>,
        /// Longest time since the user has last authenticated at the provider. 0 is no limit. Only for "oidc".
        max_age: Ttl,
        /// If true, the server logs the claims from the provider at the level debug.
        verbose_oidc_logging: bool,
        // Vault lacks the next two fields, so only roles with the device flow (RFC 8628) show them.
        /// "client" for a redirect to the client, or "device" for a code that the user enters in any browser.
        sent callback_mode: String => |role| role.uses_device_flow.then_some("device"),
        stored uses_device_flow: bool,
        /// Time between two polls of a device login. With 0, the provider decides.
        poll_interval: Ttl => |role| role.uses_device_flow.then_some(role.poll_interval),
        /// Former name of token_num_uses.
        sent num_uses: i64,
        stored token: TokenParams,
    }
}
record!(Role);

/// A role whose bound claims are parsed.
pub(super) struct ParsedRole {
    pub role: Role,
    pub bound_claims: Map<String, Value>,
}

impl Cacheable for ParsedRole {
    type Stored = Role;

    fn parse(role: Role) -> Result<Self, ApiError> {
        Ok(Self { bound_claims: role.bound_claims()?, role })
    }
}

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &["role"];

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut data = self.to_json();
        let claims = if self.bound_claims.is_empty() { Value::Null } else { self.bound_claims()?.into() };
        data.insert("bound_claims".to_owned(), claims);
        self.token.add_to(&mut data);
        Ok(data)
    }
}

impl Role {
    fn bound_claims(&self) -> Result<Map<String, Value>, ApiError> {
        match self.bound_claims.as_str() {
            "" => Ok(Map::new()),
            text => serde_json::from_str(text).map_err(|error| ApiError::internal("reading a role", &error)),
        }
    }

    fn change(&mut self, mut fields: RoleFields, mut token: TokenFields) -> Result<(), ApiError> {
        self.is_oidc = !choice("role_type", fields.role_type.take(), "oidc", "jwt")?;
        self.uses_globs = choice("bound_claims_type", fields.bound_claims_type.take(), "string", "glob")?;
        if fields.callback_mode.as_deref() == Some("direct") {
            return Err(ApiError::invalid("callback_mode \"direct\" is not supported; use \"device\""));
        }
        if fields.callback_mode.is_some() {
            self.uses_device_flow = choice("callback_mode", fields.callback_mode.take(), "client", "device")?;
        }
        token.token_num_uses = self.token.either("num_uses", token.token_num_uses, fields.num_uses);
        self.token.change(token)?;
        self.merge(&mut fields);
        if let Some(claims) = fields.bound_claims {
            self.bound_claims = Value::Object(claims.into_iter().collect()).to_string();
        }
        self.check()
    }

    fn check(&self) -> Result<(), ApiError> {
        let bound_claims = self.bound_claims()?;
        for (name, allowed) in &bound_claims {
            let is_comparable = |value: &Value| match value {
                Value::Bool(_) | Value::Number(_) => !self.uses_globs,
                other => other.is_string(),
            };
            if !as_list(allowed).iter().all(is_comparable) {
                let kinds = if self.uses_globs { "a string" } else { "a string, number or boolean" };
                return Err(ApiError::invalid(format!(
                    "bound claim {name:?} is not {kinds}, or a list of them"
                )));
            }
        }
        let mut keys = BTreeSet::new();
        for key in self.claim_mappings.0.values() {
            if key == "role" {
                let message = "metadata key \"role\" is reserved and may not be a mapping destination";
                return Err(ApiError::invalid(message));
            }
            if !keys.insert(key) {
                return Err(ApiError::invalid(format!("multiple keys are mapped to metadata key {key:?}")));
            }
        }
        let is_unbound = self.bound_audiences.is_empty()
            && self.bound_subject.is_empty()
            && bound_claims.is_empty()
            && self.token.bound_cidrs.is_empty();
        let problem = if self.user_claim.is_empty() {
            "a user claim must be defined on the role"
        } else if self.is_oidc && !self.uses_device_flow && self.allowed_redirect_uris.is_empty() {
            "'allowed_redirect_uris' must be set if 'role_type' is 'oidc' or unspecified."
        } else if !self.is_oidc && is_unbound {
            "must have at least one bound constraint when creating/updating a role"
        } else if !self.is_oidc && self.max_age.0 > 0 {
            "max_age is checked only with role_type \"oidc\"; set it to 0"
        } else if !self.is_oidc && self.uses_device_flow {
            "callback_mode \"device\" needs role_type \"oidc\""
        } else {
            return Ok(());
        };
        Err(ApiError::invalid(problem))
    }
}

/// Returns whether the field `name` is `other`. A value other than that or `default` is an error.
fn choice(name: &str, sent: Option<String>, default: &str, other: &str) -> Result<bool, ApiError> {
    match sent.unwrap_or_default() {
        sent if sent.is_empty() || sent == default => Ok(false),
        sent if sent == other => Ok(true),
        sent => Err(ApiError::invalid(format!("invalid '{name}': {sent}"))),
    }
}

/// Whether a role can have this name.
pub(super) fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

pub(super) fn write(
    request: &EngineRequest<'_>,
    (fields, token): (RoleFields, TokenFields),
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    if !is_valid_name(name) {
        return Err(ApiError::invalid("the name of a role has 1 to 256 letters, digits, '_', '-' and '.'"));
    }
    let mut role = Role::load(name, view)?.unwrap_or_default();
    role.change(fields, token)?;
    role.save(name, view)?;
    if role.token.max_ttl_s <= request.limits.max_s {
        return Ok(ResponseBody::NoContent);
    }
    let warning = "token max ttl is greater than the system or backend mount's maximum TTL value; issued tokens' \
                   max TTL value will be truncated";
    Ok(ResponseBody::Logical(Logical { warnings: vec![warning.to_owned()], ..Logical::default() }))
}
