//! The auth method kubernetes: pods log in with the token of their service account.
//!
//! The API server decides whose token it is (TokenReview). The role then decides whether that
//! service account may log in. Reading order: this file, [`role`], [`api_server`].

mod api_server;
mod config;
mod role;

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bincode::{Decode, Encode};
use keystead_limits::LogRateLimiter;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use self::{
    api_server::{ApiServer, Failure, ServiceAccount},
    role::Role,
};
use super::jwt;
use crate::{
    framework::{
        Access, AuthMethod, Description, Engine, EngineRequest, Holdings, Login, LoginLog, MountView,
        NamedRecord, Omitted, login_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        client_address::matches_cidrs,
        json,
        record::record,
    },
    secret::SecretString,
    state::Preparation,
    token::{TokenRecord, TokenType},
};

const MAX_JWT_BYTES: usize = 16 << 10;
/// The folder of the [`LoginJwt`] records.
const LOGIN_JWTS: &str = "jwt";
/// Annotations of a service account with this prefix can become metadata.
const ANNOTATION_PREFIX: &str = "vault.hashicorp.com/alias-metadata-";

/// The auth method kubernetes.
pub struct Kubernetes;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "kubernetes",
    type_name: "kubernetes",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "Pods log in with the token of their Kubernetes service account.",
    routes: vec![
        route("login", &[Update], Access::Login, writes(login)).prepare(ask_api_server),
        route("config", &[Read], Access::Token, reads(config::read)),
        route("config", &[Update], Access::Token, writes(config::write)).omitted(Omitted::Reset),
        route("role", &[List], Access::Token, reads(Role::list)),
        route("role/{name}", &[Read], Access::Token, reads(Role::read)),
        route("role/{name}", &[Update], Access::Token, writes(role::write)).exists(Role::exists),
        route("role/{name}", &[Delete], Access::Token, writes(Role::delete)),
    ],
});

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LoginFields {
    /// Name of the role.
    role: String,
    /// Token of a service account.
    jwt: SecretString,
}

/// The JWT of a login, kept for renewals. A scheduled task deletes it after the token has expired.
///
/// If the vault may not read service accounts, a renewal reviews this JWT again.
#[derive(Encode, Decode)]
struct LoginJwt(SecretString);
record!(LoginJwt);

/// A service account that may log in, with the metadata from its annotations.
#[derive(Clone)]
struct Admitted(ServiceAccount, BTreeMap<String, String>);

impl Engine for Kubernetes {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        (folder == "role").then(|| name.to_lowercase())
    }

    /// Deletes a [`LoginJwt`]. The name of the task is the path of its record.
    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        view.mark_delete();
        view.delete(task)
    }
}

impl AuthMethod for Kubernetes {
    fn login_role(&self, login: &EngineRequest<'_>, _: &mut MountView) -> Result<Option<String>, ApiError> {
        Ok(login.original.fields().ok().map(|fields: LoginFields| fields.role.to_lowercase()))
    }

    fn renew(
        &self,
        request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError> {
        let role = Role::load(&token.role, view)?;
        let role = role.ok_or_else(|| ApiError::invalid("the role of this token does not exist any more"))?;
        let meta = |name: &str| token.meta.get(name).cloned().unwrap_or_default();
        let account = ServiceAccount {
            namespace: meta("service_account_namespace"),
            name: meta("service_account_name"),
            uid: meta("service_account_uid"),
        };
        let jwt_name = login_jwt_name(&account, token.created_ms);
        let login_jwt = view.get::<LoginJwt>(&[LOGIN_JWTS, &jwt_name])?;
        let has_login_jwt = login_jwt.is_some();
        view.prepare(|view| {
            let (server, log, role) = (config::api_server(view)?, LoginLog::new(request), role.clone());
            Ok(Preparation::new(async move {
                let checked = check_renewal(&server, &role, &account, login_jwt).await.or_else(|failure| {
                    if !failure.is_inconclusive() {
                        return Err(failure);
                    }
                    // An outage of the control plane must not end the tokens of running pods.
                    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
                    metrics::counter!("keystead_kubernetes_unchecked_renewals_total").increment(1);
                    if let Some(times) = LOG_LIMIT.check() {
                        let Failure { check, reason } = failure;
                        tracing::warn!(%account, check, ?reason, times, "a token is renewed without a check of its service account");
                    }
                    Ok(())
                });
                checked.map_err(|failure| {
                    log.failed(&role.name, failure.check, &failure.reason);
                    failure.into_error(|check| {
                        ApiError::invalid(format!(
                            "the service account failed the check {check}; log in again"
                        ))
                    })
                })
            }))
        })?;
        if has_login_jwt {
            view.schedule(view.now_ms() + request.limits.max_s * 1_000, &[LOGIN_JWTS, &jwt_name])?;
        }
        role.token.renewed_with_same_policies(token)
    }
}

/// Loads the role and the configuration, and returns the preparation that calls the API server.
fn ask_api_server(
    request: &EngineRequest<'_>,
    fields: LoginFields,
    view: &mut MountView,
) -> Result<Preparation, ApiError> {
    let log = LoginLog::new(request);
    let role = login_role(&fields, view).inspect_err(|error| log.failed("", "role", error))?;
    let server = config::api_server(view).inspect_err(|error| log.failed(&role.name, "config", error))?;
    let is_admitted_address = matches_cidrs(&role.token.bound_cidrs, &request.original.client_address);
    Ok(Preparation::new(async move {
        let checked = match is_admitted_address {
            true => check_login(&server, &role, fields.jwt.expose().trim()).await,
            false => Err(Failure::new("token_bound_cidrs", "the client's address is not in the list")),
        };
        checked.map_err(|failure| {
            log.failed(&role.name, failure.check, &failure.reason);
            failure.into_error(|check| {
                let text = match check {
                    "bound_service_account_names" => "service account name not authorized",
                    "bound_service_account_namespaces" => "namespace not authorized",
                    _ => "permission denied",
                };
                ApiError::Forbidden(text.to_owned())
            })
        })
    }))
}

async fn check_login(server: &Arc<ApiServer>, role: &Role, jwt: &str) -> Result<Admitted, Failure> {
    let config = &server.config;
    let claims = unverified_claims(jwt).ok_or_else(|| Failure::new("format", "the token is no JWT"))?;
    if !config.pem_keys.is_empty() && !jwt::is_signed_by(jwt, &config.pem_keys) {
        return Err(Failure::new("pem_keys", "none of the keys has signed the token"));
    }
    if let Some(issuer) = config.required_issuer().filter(|issuer| claims["iss"] != **issuer) {
        return Err(Failure::new("issuer", format!("the token has {}, not {issuer:?}", claims["iss"])));
    }
    let audiences = role.audiences(&claims);
    // Parsed claims can take a hundred times the memory of their text, so they do not wait.
    drop(claims);
    let account = server.review(jwt, &audiences).await?;
    role.check(&account, server, jwt).await?;
    let mut metadata = BTreeMap::new();
    if config.use_annotations_as_alias_metadata {
        for (name, value) in server.annotations(&account, jwt).await? {
            metadata.extend(name.strip_prefix(ANNOTATION_PREFIX).map(|name| (name.to_owned(), value)));
        }
    }
    Ok(Admitted(account, metadata))
}

/// Checks that the service account of a token still exists, and that its role still admits it.
async fn check_renewal(
    server: &ApiServer,
    role: &Role,
    account: &ServiceAccount,
    login_jwt: Option<LoginJwt>,
) -> Result<(), Failure> {
    let jwt = login_jwt.as_ref().map_or("", |jwt| jwt.0.expose());
    // A refusal by the role needs no answer of the API server.
    let admitted = match role.check(account, server, jwt).await {
        Err(failure) if !failure.is_inconclusive() => return Err(failure),
        admitted => admitted,
    };
    let audiences = unverified_claims(jwt).map(|claims| role.audiences(&claims));
    let exists = match (server.exists(account, jwt).await?, audiences) {
        (Some(exists), _) => exists,
        (None, Some(audiences)) => server.review(jwt, &audiences).await?.uid == account.uid,
        (None, None) => {
            return Err(Failure::new("token_reviewer", "the reviewer may not get service accounts"));
        }
    };
    if !exists {
        return Err(Failure::new("service_account", format!("{account} was deleted")));
    }
    admitted
}

fn login(request: &EngineRequest<'_>, fields: LoginFields, view: &mut MountView) -> HandlerResult {
    let role = login_role(&fields, view)?;
    let Admitted(account, mut metadata) = view.prepared()?;
    // Added last, so that an annotation cannot replace these keys.
    metadata.extend(
        [
            ("service_account_uid", account.uid.as_str()),
            ("service_account_name", &account.name),
            ("service_account_namespace", &account.namespace),
            ("service_account_secret_name", secret_name(fields.jwt.expose()).as_str()),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    let mut token = role.token.token_request(&role.name, request);
    token.display_name = format!("{}-{}", account.namespace, account.name);
    token.meta.clone_from(&metadata);
    token.meta.insert("role".to_owned(), role.name.clone());
    if token.token_type == TokenType::Service {
        let name = login_jwt_name(&account, view.now_ms());
        let ttl_s = [token.period_s, token.ttl_s]
            .into_iter()
            .find(|ttl_s| *ttl_s > 0)
            .unwrap_or(request.limits.default_s);
        view.put(&[LOGIN_JWTS, &name], &LoginJwt(SecretString::new(fields.jwt.expose().trim().to_owned())))?;
        view.schedule(view.now_ms() + ttl_s.min(request.limits.max_s) * 1_000, &[LOGIN_JWTS, &name])?;
    }
    let alias = if role.alias_is_name { account.to_string() } else { account.uid };
    login_response(request, Login { alias, alias_metadata: metadata, groups: Vec::new(), token }, view)
}

fn login_role(fields: &LoginFields, view: &mut MountView) -> Result<Role, ApiError> {
    if fields.role.is_empty() {
        return Err(ApiError::invalid("missing role"));
    }
    if fields.jwt.is_empty() {
        return Err(ApiError::invalid("missing jwt"));
    }
    Role::load(&fields.role.to_lowercase(), view)?.ok_or_else(|| match fields.role.len() {
        // Repeat only a short name. A longer one could be a JWT in the wrong field.
        ..=64 => ApiError::invalid(format!("invalid role name {:?}", fields.role)),
        _ => ApiError::invalid("invalid role name"),
    })
}

/// Returns the name of the [`LoginJwt`] of the token that was created at `created_ms`.
fn login_jwt_name(account: &ServiceAccount, created_ms: u64) -> String {
    format!("{}-{created_ms}", account.uid)
}

/// Returns the claims of a JWT. They can be trusted only after its review.
fn unverified_claims(jwt: &str) -> Option<Value> {
    let payload = jwt.split('.').nth(1).filter(|_| jwt.len() <= MAX_JWT_BYTES)?;
    json::parse(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok().filter(Value::is_object)
}

/// Returns the name of the Secret that holds a token. Projected tokens have none.
fn secret_name(jwt: &str) -> String {
    let claims = unverified_claims(jwt).unwrap_or_default();
    claims["kubernetes.io/serviceaccount/secret.name"].as_str().unwrap_or_default().to_owned()
}
