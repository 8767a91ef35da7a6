//! The auth methods jwt and oidc, which are the same method under two names.
//!
//! Workloads log in with a JSON Web Token. People log in at an OpenID Connect provider.
//!
//! Reading order: this file (the login with a JWT), `role` and `claims` (what a token must say),
//! `config`, `provider` and `signature` (who must have signed it), `oidc` and `state` (the login at
//! a provider).

mod azure;
mod claims;
mod config;
mod oidc;
mod provider;
mod role;
mod signature;
mod state;

use std::sync::{Arc, LazyLock};

use schemars::JsonSchema;
use serde::Deserialize;

pub(super) use self::signature::{is_public_key, is_signed_by};
use self::{
    claims::Claims,
    provider::Provider,
    role::{ParsedRole, Role},
    signature::SignedToken,
    state::State,
};
use crate::{
    framework::{
        Access, AuthMethod, Description, Engine, EngineRequest, Holdings, Login, LoginLog, MountView,
        NamedRecord, Omitted, login_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        client_address::matches_cidrs,
    },
    secret::SecretString,
    state::Preparation,
    token::TokenRecord,
};

/// The auth method under one of its names.
pub struct Jwt(&'static LazyLock<Description>);

/// The auth method jwt.
pub static JWT: Jwt = Jwt(&AS_JWT);
/// The auth method oidc.
pub static OIDC: Jwt = Jwt(&AS_OIDC);

static AS_JWT: LazyLock<Description> = LazyLock::new(|| describe("jwt"));
static AS_OIDC: LazyLock<Description> = LazyLock::new(|| describe("oidc"));

fn describe(name: &'static str) -> Description {
    Description {
        name,
        type_name: name,
        feature_level: 4,
        holdings: Holdings::NONE,
        help: "Workloads log in with a JSON Web Token, and people at an OpenID Connect provider.",
        routes: vec![
            route("login", &[Update], Access::Login, writes(login)),
            route("oidc/auth_url", &[Update], Access::Public, reads(oidc::auth_url)),
            route("oidc/callback", &[Read], Access::Login, writes(oidc::callback)),
            route("oidc/callback", &[Update], Access::Public, reads(oidc::form_post)),
            route("oidc/poll", &[Update], Access::Login, writes(oidc::poll)),
            route("config", &[Read], Access::Token, reads(config::read)),
            route("config", &[Update], Access::Token, writes(config::write))
                .prepare(config::check)
                .omitted(Omitted::Reset),
            route("role", &[List], Access::Token, reads(Role::list)),
            route("role/{name}", &[Read], Access::Token, reads(Role::read)),
            route("role/{name}", &[Update], Access::Token, writes(role::write))
                .exists(Role::exists)
                .omitted(Omitted::KeptExcept(&["role_type", "bound_claims_type"])),
            route("role/{name}", &[Delete], Access::Token, writes(Role::delete)),
        ],
    }
}

impl Engine for Jwt {
    fn description(&self) -> &'static Description {
        LazyLock::force(self.0)
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        (folder == "role").then(|| name.to_lowercase())
    }

    /// Forgets a used state when it has expired. The name of the task is the path of its record.
    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        view.mark_delete();
        view.delete(task)
    }
}

impl AuthMethod for Jwt {
    fn login_role(
        &self,
        login: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<Option<String>, ApiError> {
        if login.path.starts_with("oidc/") {
            let state = login.original.fields::<oidc::PollFields>().ok().and_then(|fields| fields.state);
            let state = state.and_then(|text| State::open(text.expose(), login, view.now_ms()));
            return Ok(state.map(|state| state.role));
        }
        let Ok(fields) = login.original.fields::<LoginFields>() else { return Ok(None) };
        let provider = view.cached::<Provider>(&["config"])?;
        Ok(provider.and_then(|provider| role_name(fields.role.as_deref(), &provider)))
    }

    fn renew(
        &self,
        _request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError> {
        match view.cached::<ParsedRole>(&["role", &token.role])? {
            Some(parsed) => Ok(parsed.role.token.renewed(token)),
            None => Err(ApiError::invalid(format!("role {} does not exist during renewal", token.role))),
        }
    }
}

/// The reason why a login fails.
#[derive(Clone)]
struct Refusal {
    /// The name of the failed check, for the log and the metric.
    check: &'static str,
    /// The message for the client.
    message: String,
    /// What only operators may see, such as the expected value or an internal address.
    detail: String,
}

impl Refusal {
    fn new(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, message: message.into(), detail: String::new() }
    }

    fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    /// Puts `prefix` before the message.
    fn prefixed(self, prefix: &str) -> Self {
        Self { message: format!("{prefix} {}", self.message), ..self }
    }

    /// Logs the failure, and returns the error for the client.
    fn report(self, request: &EngineRequest<'_>, role: &str) -> ApiError {
        let separator = if self.detail.is_empty() { "" } else { ": " };
        LoginLog::new(request).failed(
            role,
            self.check,
            format!("{}{separator}{}", self.message, self.detail),
        );
        ApiError::Invalid(self.message)
    }
}

#[derive(Deserialize, JsonSchema)]
struct LoginFields {
    /// Name of the role. The default is the default_role of the configuration.
    role: Option<String>,
    /// The signed JSON Web Token.
    jwt: Option<SecretString>,
}

fn login(request: &EngineRequest<'_>, fields: LoginFields, view: &mut MountView) -> HandlerResult {
    let provider = load_provider(view)?;
    let (name, role) = load_role(fields.role.as_deref(), &provider, request, view)?;
    if role.role.is_oidc {
        let refusal = Refusal::new("role_type", "role with oidc role_type is not allowed");
        return Err(refusal.report(request, &name));
    }
    let jwt = fields.jwt.filter(|jwt| !jwt.is_empty()).ok_or_else(|| ApiError::invalid("missing token"))?;
    check_address(&name, &role, request)?;

    let invalid = |refusal: Refusal| refusal.prefixed("error validating token:").report(request, &name);
    let token = SignedToken::parse(jwt.expose(), &provider.config.jwt_supported_algs).map_err(invalid)?;
    // With a known key, a login needs no slow work and runs only once.
    let claims = match provider.verify_without_waiting(&token) {
        Some(verified) => verified,
        None => {
            view.prepare(|view| {
                let provider = load_provider(view)?;
                Ok(Preparation::new(async move { Ok(provider.verify(&token).await) }))
            })?;
            view.prepared::<Result<Claims, Refusal>>()?
        }
    };
    let claims = claims.map_err(invalid)?;
    claims.check_registered(&provider.config.bound_issuer, &role.role, view.now_ms()).map_err(invalid)?;
    if role.role.bound_audiences.is_empty() && !claims.audiences().is_empty() {
        let message = "audience claim found in JWT but no audiences bound to the role";
        return Err(Refusal::new("bound_audiences", message).report(request, &name));
    }
    let accepted =
        accept(&claims, &name, &role, request).map_err(|refusal| refusal.report(request, &name))?;
    login_response(request, accepted, view)
}

fn load_provider(view: &mut MountView) -> Result<Arc<Provider>, ApiError> {
    view.cached(&["config"])?.ok_or_else(|| ApiError::invalid("could not load configuration"))
}

/// Returns the name of the role that a login uses: the one that it asks for, or the default one.
fn role_name(asked: Option<&str>, provider: &Provider) -> Option<String> {
    let name = asked.filter(|name| !name.is_empty()).unwrap_or(&provider.config.default_role);
    (!name.is_empty()).then(|| name.to_lowercase())
}

fn load_role(
    asked: Option<&str>,
    provider: &Provider,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> Result<(String, Arc<ParsedRole>), ApiError> {
    let name = role_name(asked, provider).ok_or_else(|| ApiError::invalid("missing role"))?;
    let role = if role::is_valid_name(&name) { view.cached(&["role", &name])? } else { None };
    match role {
        Some(role) => Ok((name, role)),
        None => {
            // A longer name could be a JWT in the wrong field.
            let name = if name.len() <= 64 { name.as_str() } else { "..." };
            Err(Refusal::new("role", format!("role {name:?} could not be found")).report(request, name))
        }
    }
}

fn check_address(name: &str, role: &ParsedRole, request: &EngineRequest<'_>) -> Result<(), ApiError> {
    if matches_cidrs(&role.role.token.bound_cidrs, &request.original.client_address) {
        return Ok(());
    }
    LoginLog::new(request).failed(name, "token_bound_cidrs", "the role does not allow the client's address");
    Err(ApiError::unauthenticated())
}

/// Checks the bound claims of a role, and finds the alias, metadata and groups of the client.
fn accept(
    claims: &Claims,
    name: &str,
    parsed: &ParsedRole,
    request: &EngineRequest<'_>,
) -> Result<Login, Refusal> {
    let role = &parsed.role;
    let alias = claims.user(role)?;
    let mut metadata = claims.metadata(role)?;
    metadata.insert("role".to_owned(), name.to_owned());
    let groups = claims.groups(role)?;
    let bound = claims.check_bound(&parsed.bound_claims, role.uses_globs);
    bound.map_err(|refusal| refusal.prefixed("error validating claims:"))?;

    let mut token = role.token.token_request(name, request);
    token.display_name.clone_from(&alias);
    token.meta.clone_from(&metadata);
    Ok(Login { alias, alias_metadata: metadata, groups, token })
}
