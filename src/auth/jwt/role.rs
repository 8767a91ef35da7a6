//! Roles: which tokens may log in, and what they get.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::claims::as_list;
use crate::{
    framework::{EngineRequest, MountView, TokenFields, TokenParams, list_response},
    logical::{
        ApiError, HandlerResult, Logical, ResponseBody,
        fields::{NoFields, Pairs, Seconds, Ttl},
        json,
        record::record,
    },
    state::Cacheable,
};

const MAX_NAME_BYTES: usize = 256;

/// A role. [`RoleFields`] explains the fields.
#[derive(Default, Encode, Decode)]
pub(super) struct Role {
    /// Whether clients log in at the provider, and not with a JWT.
    pub is_oidc: bool,
    pub bound_audiences: Vec<String>,
    pub bound_subject: String,
    /// A JSON object, or empty.
    bound_claims: String,
    pub uses_globs: bool,
    pub claim_mappings: BTreeMap<String, String>,
    pub user_claim: String,
    pub user_claim_is_pointer: bool,
    pub groups_claim: String,
    pub clock_skew_leeway_s: i64,
    pub expiration_leeway_s: i64,
    pub not_before_leeway_s: i64,
    pub scopes: Vec<String>,
    pub redirect_uris: Vec<String>,
    pub max_age_s: u64,
    pub logs_claims: bool,
    /// Whether clients use the device flow of RFC 8628 instead of a redirect.
    pub uses_device_flow: bool,
    pub poll_interval_s: u64,
    pub token: TokenParams,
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

#[derive(Deserialize, JsonSchema)]
pub(super) struct RoleFields {
    /// How clients log in: "jwt" with a token, or "oidc" at the provider. Each write without it sets "oidc".
    role_type: Option<String>,
    /// The claim aud must have one of these values. Required if the tokens have this claim.
    bound_audiences: Option<Vec<String>>,
    /// The claim sub must have this value.
    bound_subject: Option<String>,
    /// Claims, each with one or several allowed values. A name that begins with "/" is a JSON pointer.
    bound_claims: Option<BTreeMap<String, Value>>,
    /// With "glob", a * in bound_claims matches any text. Each write without it sets "string".
    bound_claims_type: Option<String>,
    /// Claims to copy into the metadata of token and alias, each with its key there.
    claim_mappings: Option<Pairs>,
    /// The claim that names the alias of the client's entity.
    user_claim: Option<String>,
    /// If true, user_claim can be a JSON pointer.
    user_claim_json_pointer: Option<bool>,
    /// The claim with the names of the client's groups.
    groups_claim: Option<String>,
    /// Allowed difference between the clocks. 0 is 60 seconds, and -1 is none.
    clock_skew_leeway: Option<Seconds>,
    /// Lifetime of a token without the claim exp. 0 is 150 seconds, and -1 is none.
    expiration_leeway: Option<Seconds>,
    /// How long before its end a token without nbf and iat is valid. 0 is 150 seconds, and -1 is none.
    not_before_leeway: Option<Seconds>,
    /// Scopes to ask the provider for, in addition to openid.
    oidc_scopes: Option<Vec<String>>,
    /// The URIs to which the provider may send the browser. On a loopback address, any port matches.
    allowed_redirect_uris: Option<Vec<String>>,
    /// Longest time since the user has last authenticated at the provider. 0 is no limit. Only for "oidc".
    max_age: Option<Ttl>,
    /// If true, the server logs the claims from the provider at the level debug.
    verbose_oidc_logging: Option<bool>,
    /// "client" for a redirect to the client, or "device" for a code that the user enters in any browser.
    callback_mode: Option<String>,
    /// Time between two polls of a device login. With 0, the provider decides.
    poll_interval: Option<Ttl>,
    /// Former name of token_num_uses.
    num_uses: Option<i64>,
}

impl Role {
    fn bound_claims(&self) -> Result<Map<String, Value>, ApiError> {
        match self.bound_claims.as_str() {
            "" => Ok(Map::new()),
            text => serde_json::from_str(text).map_err(|error| ApiError::internal("reading a role", &error)),
        }
    }

    fn change(&mut self, fields: RoleFields, mut token: TokenFields) -> Result<(), ApiError> {
        self.is_oidc = !choice("role_type", fields.role_type, "oidc", "jwt")?;
        self.uses_globs = choice("bound_claims_type", fields.bound_claims_type, "string", "glob")?;
        if fields.callback_mode.as_deref() == Some("direct") {
            return Err(ApiError::invalid("callback_mode \"direct\" is not supported; use \"device\""));
        }
        if fields.callback_mode.is_some() {
            self.uses_device_flow = choice("callback_mode", fields.callback_mode, "client", "device")?;
        }
        token.token_num_uses = self.token.either("num_uses", token.token_num_uses, fields.num_uses);
        self.token.change(token)?;

        for (name, sent, list) in [
            ("bound_audiences", fields.bound_audiences, &mut self.bound_audiences),
            ("oidc_scopes", fields.oidc_scopes, &mut self.scopes),
            ("allowed_redirect_uris", fields.allowed_redirect_uris, &mut self.redirect_uris),
        ] {
            if let Some(sent) = sent {
                *list = sent;
                self.token.mark_used(name);
            }
        }
        if fields.claim_mappings.is_some() {
            self.token.mark_used("claim_mappings");
        }
        let claims = fields.bound_claims.map(|claims| Value::Object(claims.into_iter().collect()));
        set(&mut self.bound_claims, claims.map(|claims| claims.to_string()));
        set(&mut self.bound_subject, fields.bound_subject);
        set(&mut self.claim_mappings, fields.claim_mappings.map(|pairs| pairs.0));
        set(&mut self.user_claim, fields.user_claim);
        set(&mut self.user_claim_is_pointer, fields.user_claim_json_pointer);
        set(&mut self.groups_claim, fields.groups_claim);
        set(&mut self.clock_skew_leeway_s, fields.clock_skew_leeway.map(|leeway| leeway.0));
        set(&mut self.expiration_leeway_s, fields.expiration_leeway.map(|leeway| leeway.0));
        set(&mut self.not_before_leeway_s, fields.not_before_leeway.map(|leeway| leeway.0));
        set(&mut self.max_age_s, fields.max_age.map(|age| age.0));
        set(&mut self.logs_claims, fields.verbose_oidc_logging);
        set(&mut self.poll_interval_s, fields.poll_interval.map(|interval| interval.0));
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
        for key in self.claim_mappings.values() {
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
        } else if self.is_oidc && !self.uses_device_flow && self.redirect_uris.is_empty() {
            "'allowed_redirect_uris' must be set if 'role_type' is 'oidc' or unspecified."
        } else if !self.is_oidc && is_unbound {
            "must have at least one bound constraint when creating/updating a role"
        } else if !self.is_oidc && self.max_age_s > 0 {
            "max_age is checked only with role_type \"oidc\"; set it to 0"
        } else if !self.is_oidc && self.uses_device_flow {
            "callback_mode \"device\" needs role_type \"oidc\""
        } else {
            return Ok(());
        };
        Err(ApiError::invalid(problem))
    }
}

fn set<T>(setting: &mut T, sent: Option<T>) {
    if let Some(sent) = sent {
        *setting = sent;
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

pub(super) fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(view.get::<Role>(&["role", request.param("name")])?.is_some())
}

pub(super) fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(&["role"], &request.original.page()?)?)
}

pub(super) fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let role = view.get::<Role>(&["role", request.param("name")])?.ok_or(ApiError::NotFound)?;
    let bound_claims = role.bound_claims()?;
    let has_mappings = !role.claim_mappings.is_empty() || role.token.is_used("claim_mappings");
    let mappings: Map<_, _> =
        role.claim_mappings.into_iter().map(|(name, key)| (name, Value::from(key))).collect();
    let mut data = json::object([
        ("role_type", if role.is_oidc { "oidc" } else { "jwt" }.into()),
        ("bound_audiences", role.token.list_json("bound_audiences", &role.bound_audiences)),
        ("bound_subject", role.bound_subject.into()),
        ("bound_claims", if role.bound_claims.is_empty() { Value::Null } else { bound_claims.into() }),
        ("bound_claims_type", if role.uses_globs { "glob" } else { "string" }.into()),
        ("claim_mappings", if has_mappings { mappings.into() } else { Value::Null }),
        ("user_claim", role.user_claim.into()),
        ("user_claim_json_pointer", role.user_claim_is_pointer.into()),
        ("groups_claim", role.groups_claim.into()),
        ("clock_skew_leeway", role.clock_skew_leeway_s.into()),
        ("expiration_leeway", role.expiration_leeway_s.into()),
        ("not_before_leeway", role.not_before_leeway_s.into()),
        ("oidc_scopes", role.token.list_json("oidc_scopes", &role.scopes)),
        ("allowed_redirect_uris", role.token.list_json("allowed_redirect_uris", &role.redirect_uris)),
        ("max_age", role.max_age_s.into()),
        ("verbose_oidc_logging", role.logs_claims.into()),
    ]);
    // Vault does not have these fields, so other roles look the same as there.
    if role.uses_device_flow {
        data.extend(json::object([
            ("callback_mode", "device".into()),
            ("poll_interval", role.poll_interval_s.into()),
        ]));
    }
    role.token.add_to(&mut data);
    Ok(ResponseBody::data(data))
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
    let mut role = view.get::<Role>(&["role", name])?.unwrap_or_default();
    role.change(fields, token)?;
    view.put(&["role", name], &role)?;
    if role.token.max_ttl_s <= request.limits.max_s {
        return Ok(ResponseBody::NoContent);
    }
    let warning = "token max ttl is greater than the system or backend mount's maximum TTL value; issued tokens' \
                   max TTL value will be truncated";
    Ok(ResponseBody::Logical(Logical { warnings: vec![warning.to_owned()], ..Logical::default() }))
}

pub(super) fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    view.delete(&["role", request.param("name")])?;
    Ok(ResponseBody::NoContent)
}
