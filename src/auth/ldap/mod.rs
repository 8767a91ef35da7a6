//! The auth method ldap: people log in with the username and password of a directory.
//!
//! A login [asks](authenticate) one of the [servers](directory) before its transaction. The
//! [`mappings`] then give the policies.

mod authenticate;
mod ber;
mod config;
mod connection;
mod directory;
mod mappings;
mod names;
mod rotation;

use std::{collections::BTreeSet, sync::LazyLock};

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;

use self::{
    authenticate::{Credentials, User, Verdict},
    directory::{Directory, Unavailable},
    mappings::Grants,
    names::fold,
};
use crate::{
    framework::{
        Access, AuthMethod, Description, Effects, Engine, EngineRequest, Holdings, Keys, Login, LoginLog,
        MountView, TokenParams,
        lockout::{self, FailedLogins},
        login_response, reads, renew_groups, route, writes,
    },
    identity::Kind,
    identity::fold_alias,
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        client_address::matches_cidrs,
        record::record,
    },
    secret::SecretString,
    state::Preparation,
    token::{TokenRecord, TokenType},
};

const MAX_NAME_BYTES: usize = 256;
const MAX_PASSWORD_BYTES: usize = 1_024;
/// The folder of the [`StoredPassword`]s, and the task that deletes one.
const PASSWORDS: &str = "passwords";
/// The task that deletes a count of failed logins.
const FAILURES: &str = "failures";
/// Number of stored counts from which unknown names get none. Any client can send such names.
const MAX_COUNTS_FOR_UNKNOWN: u64 = 10_000;
/// A password is kept this much longer than needed, so that most logins do not write it.
const PASSWORD_SLACK_MS: u64 = 3_600_000;

/// The auth method ldap.
pub struct Ldap;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[&config::PATH],
        warning: "If the password of binddn was rotated after the restored data, it is lost. Set a new \
                  one in the directory, and write it to the configuration.",
    }),
    effects: Effects::OnKeys,
    secret_fields: &["bindpass", "client_tls_key"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| {
    let mut routes = vec![
        route("login/{username}", &[Update], Access::Login, writes(login)),
        route("config", &[Read], Access::Token, reads(config::read)),
        route("config", &[Update], Access::Token, writes(config::write)),
        route("config/rotate-root", &[Update], Access::Token, writes(rotation::rotate_root)),
    ];
    routes.extend(mappings::routes());
    let help = "People log in with the username and password of an LDAP directory.";
    Description { name: "ldap", type_name: "ldap", feature_level: 4, holdings: HOLDINGS, help, routes }
});

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LoginFields {
    /// Password of the user in the directory.
    password: SecretString,
}

/// The password of a user's last login. A renewal binds with it to check that it is still valid.
#[derive(Encode, Decode)]
struct StoredPassword {
    password: SecretString,
    /// The time of the first login with this password. Older tokens cannot be renewed.
    since_ms: u64,
    /// The time at which all tokens of the user have expired, and this record is deleted.
    until_ms: u64,
}
record!(StoredPassword);

impl Engine for Ldap {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        (folder == "login").then(|| fold(name)).filter(|name| !name.is_empty())
    }

    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        match *task {
            [PASSWORDS, _] => view.delete(task),
            [FAILURES, name] => lockout::unlock(name, view),
            [rotation::TASK] => rotation::run_task(view),
            _ => Err(ApiError::invalid("unknown task")),
        }
    }
}

impl AuthMethod for Ldap {
    fn login_role(&self, login: &EngineRequest<'_>, _: &mut MountView) -> Result<Option<String>, ApiError> {
        Ok(login.path.strip_prefix("login/").map(str::to_owned))
    }

    fn renew(
        &self,
        request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError> {
        let (log, name) = (LoginLog::new(request), token.role.as_str());
        let stored = view.get::<StoredPassword>(&[PASSWORDS, name])?;
        let Some(stored) = stored.filter(|stored| stored.since_ms <= token.created_ms) else {
            return Err(ApiError::invalid("the password of the login is no longer valid: log in again"));
        };
        let user = match ask(name, &stored.password, &log, view)? {
            Verdict::Accepted(user) => user,
            Verdict::Refused { check, reason, .. } => {
                log.failed(name, check, reason);
                // More attempts with an old password would lock the account in the directory.
                view.delete(&[PASSWORDS, name])?;
                view.keep_writes();
                return Err(ApiError::invalid("the directory no longer accepts the login: log in again"));
            }
        };
        let directory = Directory::load(view)?;
        let (params, groups) = token_params(&user, &directory, view)?;
        renew_groups(request, token, &groups, view)?;
        // Commit the changes of the groups even if the renewal is refused below.
        view.keep_writes();
        let renewed = params.renewed_with_same_policies(token)?;
        store_password(name, &stored.password, &params, request, view)?;
        Ok(renewed)
    }

    fn has_lockout(&self) -> bool {
        true
    }
}

fn login(request: &EngineRequest<'_>, fields: LoginFields, view: &mut MountView) -> HandlerResult {
    let (log, sent) = (LoginLog::new(request), request.param("username"));
    // Until the directory or a record confirms the name, it could be a password in the wrong field.
    let refuse = |check, reason: &str| {
        log.failed("", check, reason);
        ApiError::invalid(reason)
    };
    if sent.trim().is_empty() || sent.len() > MAX_NAME_BYTES || sent.contains(char::is_control) {
        return Err(refuse("username", "a username has 1 to 256 bytes, and no control characters"));
    }
    if fields.password.is_empty() {
        let reason = "password cannot be of zero length when passwordless binds are being denied";
        return Err(refuse("password", reason));
    }
    if fields.password.len() > MAX_PASSWORD_BYTES {
        return Err(refuse("password", "the password is too long: 1024 bytes are allowed"));
    }
    let directory = Directory::load(view)?;
    if !matches_cidrs(&directory.config.token.bound_cidrs, &request.original.client_address) {
        log.failed("", "token_bound_cidrs", "the client has another address");
        return Err(ApiError::PermissionDenied);
    }
    // Guesses for a user who is locked out must not lock the account in the directory, too.
    let failed_logins = unless_locked(sent, request, view)?;
    let user = match ask(sent, &fields.password, &log, view)? {
        Verdict::Accepted(user) => user,
        Verdict::Refused { name, check, reason } => {
            let is_known = name.is_some()
                || view.get::<StoredPassword>(&[PASSWORDS, sent])?.is_some()
                || mappings::has_user(sent, view)?
                || view.identity().id_by_alias(Kind::Entity, &request.mount.accessor, sent)?.is_some();
            log.failed(if is_known { sent } else { "" }, check, reason);
            // Known users are always counted, so a flood of names does not switch their lockout off.
            let needs_room = !is_known && !failed_logins.is_stored();
            if needs_room && lockout::stored_counts(view)? >= MAX_COUNTS_FOR_UNKNOWN {
                return Err(invalid_credentials());
            }
            let first = fold(name.as_deref().unwrap_or(sent));
            // A user can have several usernames. Count the failure for the canonical one, too.
            for name in BTreeSet::from([sent, first.as_str()]) {
                let failed_logins = FailedLogins::load(name, true, request.lockout, view)?;
                failed_logins.add(view)?;
                // Unknown names are counted, too, so the counts must not stay forever.
                view.schedule(failed_logins.obsolete_ms(view.now_ms()), &[FAILURES, name])?;
            }
            view.keep_writes();
            return Err(invalid_credentials());
        }
    };
    unless_locked(&fold(&user.name), request, view)?.reset(view)?;
    failed_logins.reset(view)?;

    let (params, groups) = token_params(&user, &directory, view)?;
    let mut token = params.token_request(sent, request);
    token.meta.insert("username".to_owned(), user.username.clone());
    token.display_name.clone_from(&user.username);
    if token.token_type == TokenType::Service {
        store_password(sent, &fields.password, &params, request, view)?;
    }
    let mut alias_metadata = directory.config.alias_metadata.clone();
    // As in Vault, templates get the username in lower case.
    let settings = &directory.config.settings;
    let spelled = |name: &str| if settings.case_sensitive_names { name.to_owned() } else { fold_alias(name) };
    let alias = if settings.username_as_alias { spelled(&user.alias) } else { user.alias };
    alias_metadata.insert("name".to_owned(), spelled(&user.username));
    alias_metadata.insert("rawUsername".to_owned(), user.username);
    alias_metadata.insert("effectiveUsername".to_owned(), alias.clone());
    login_response(request, Login { alias, alias_metadata, groups, token }, view)
}

/// Returns the one error for an unknown user, a wrong password and a lockout.
fn invalid_credentials() -> ApiError {
    ApiError::invalid("invalid credentials")
}

/// Returns the failed logins of a user. Fails if the user is locked out.
fn unless_locked(
    name: &str,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> Result<FailedLogins, ApiError> {
    let failed_logins = FailedLogins::load(name, true, request.lockout, view)?;
    if failed_logins.is_locked(view.now_ms()) {
        LoginLog::new(request).failed(name, "lockout", "the user is locked out after failed logins");
        return Err(invalid_credentials());
    }
    Ok(failed_logins)
}

/// Asks the directory, outside of the transaction.
fn ask(
    name: &str,
    password: &SecretString,
    log: &LoginLog,
    view: &mut MountView,
) -> Result<Verdict, ApiError> {
    view.prepare(|view| {
        let directory = Directory::load(view)?;
        let credentials = Credentials { username: name.to_owned(), password: password.clone() };
        // Return a failure inside `Ok`. The preparation then runs again if a rotation has changed
        // `bindpass` meanwhile.
        Ok(Preparation::new(
            async move { Ok(directory.ask(&directory.config.settings.url, &credentials).await) },
        ))
    })?;
    view.prepared::<Result<Verdict, Unavailable>>()?.map_err(|Unavailable { check, reason }| {
        log.failed("", check, reason);
        let cause = match check {
            "binddn" => "the directory has refused binddn or bindpass",
            _ => "no server of the directory has answered the request",
        };
        ApiError::Internal(format!(
            "ldap operation failed: {cause} ({check}); the log of the vault has the reason"
        ))
    })
}

/// Returns the settings for the tokens of a user, and the user's groups.
fn token_params(
    user: &User,
    directory: &Directory,
    view: &mut MountView,
) -> Result<(TokenParams, Vec<String>), ApiError> {
    let grants = Grants::of(user, &directory.config.settings, view)?;
    let mut params = directory.config.token.clone();
    params.policies.extend(grants.policies);
    Ok((params, grants.groups))
}

/// Keeps a password for as long as a token that is issued or renewed now can be valid.
fn store_password(
    name: &str,
    password: &SecretString,
    params: &TokenParams,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let (path, now_ms) = ([PASSWORDS, name], view.now_ms());
    let max_s = match params.max_ttl_s {
        0 => request.limits.max_s,
        own_s => own_s.min(request.limits.max_s),
    };
    let needed_ms = now_ms.saturating_add(max_s.max(params.period_s).saturating_mul(1_000));
    let stored = view.get::<StoredPassword>(&path)?.filter(|stored| stored.password.ct_eq(password.expose()));
    if stored.as_ref().is_some_and(|stored| stored.until_ms >= needed_ms) {
        return Ok(());
    }
    let since_ms = stored.map_or(now_ms, |stored| stored.since_ms);
    let until_ms = needed_ms.saturating_add(PASSWORD_SLACK_MS);
    view.put(&path, &StoredPassword { password: password.clone(), since_ms, until_ms })?;
    view.schedule(until_ms, &path)
}
