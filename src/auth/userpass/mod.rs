//! The auth method userpass: people log in with a username and a password.

mod bcrypt_users;
mod password;

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    framework::{
        Access, AuthMethod, Description, Engine, EngineRequest, Holdings, Login, LoginLog, MountView,
        NamedRecord, TokenFields, TokenParams,
        lockout::{self, FailedLogins},
        login_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        client_address::matches_cidrs,
        fields::NoFields,
        record::record,
    },
    secret::SecretString,
    state::{CpuQueue, Preparation},
    token::TokenRecord,
};

const MAX_NAME_BYTES: usize = 256;

/// The auth method userpass.
pub struct Userpass;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "userpass",
    type_name: "userpass",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "People log in with a username and a password.",
    routes: vec![
        route("login/{username}", &[Update], Access::Login, writes(login)).prepare(check_password),
        route("users", &[List], Access::Token, reads(User::list)),
        route("users/{username}", &[Read], Access::Token, reads(read_user)),
        route("users/{username}", &[Update], Access::Token, writes(write_user))
            .prepare(hash_password)
            .exists(User::exists),
        route("users/{username}", &[Delete], Access::Token, writes(delete_user)),
        route("users/{username}/password", &[Update], Access::Token, writes(write_password))
            .prepare(hash_password)
            .exists(User::exists),
        route("users/{username}/policies", &[Update], Access::Token, writes(write_policies))
            .exists(User::exists),
    ],
});

#[derive(Deserialize, JsonSchema)]
struct LoginFields {
    /// Password of the user.
    password: Option<SecretString>,
}

#[derive(Deserialize, JsonSchema)]
struct PasswordFields {
    /// New password of the user.
    password: Option<SecretString>,
    /// Instead of the password: its bcrypt hash with a cost of 5 to 12, or its Argon2id hash in the
    /// PHC string format, with m=19456,t=2,p=1.
    password_hash: Option<SecretString>,
}

#[derive(Deserialize, JsonSchema)]
struct PolicyFields {
    /// Policies of the user's tokens.
    token_policies: Option<Vec<String>>,
    /// Former name of token_policies.
    policies: Option<Vec<String>>,
}

impl Engine for Userpass {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        matches!(folder, "users" | "login").then(|| canonical_username(name)).flatten()
    }
}

impl AuthMethod for Userpass {
    fn login_role(
        &self,
        login: &EngineRequest<'_>,
        _view: &mut MountView,
    ) -> Result<Option<String>, ApiError> {
        Ok(login.path.strip_prefix("login/").map(str::to_owned))
    }

    fn renew(
        &self,
        _request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError> {
        let name = token.meta.get("username").map(String::as_str).unwrap_or_default();
        match User::load(name, view)? {
            Some(user) => user.token.renewed_with_same_policies(token),
            None => Err(ApiError::invalid("the user of this token does not exist any more")),
        }
    }

    fn has_lockout(&self) -> bool {
        true
    }
}

#[derive(Clone, Encode, Decode)]
struct User {
    /// Hash of the password: Argon2id in the PHC string format, or bcrypt.
    hash: SecretString,
    token: TokenParams,
}
record!(User);

impl NamedRecord for User {
    const FOLDER: &'static [&'static str] = &["user"];

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut data = Map::new();
        self.token.add_to(&mut data);
        Ok(data)
    }
}

/// Converts a username to its stored form: lower case, with single spaces.
///
/// So all notations of a name share one count of failed logins. `None` if the name has only spaces.
pub fn canonical_username(name: &str) -> Option<String> {
    let name = name.split_whitespace().collect::<Vec<_>>().join(" ").to_lowercase();
    Some(name).filter(|name| !name.is_empty())
}

/// The username in the path.
fn username<'a>(request: &EngineRequest<'a>) -> Result<&'a str, ApiError> {
    let name = request.param("username");
    match name.trim().is_empty() || name.len() > MAX_NAME_BYTES {
        true => Err(ApiError::invalid("a username has 1 to 256 bytes")),
        false => Ok(name),
    }
}

/// Writes or deletes a user, and keeps the count of bcrypt hashes.
fn store_user(name: &str, user: Option<&User>, view: &mut MountView) -> Result<(), ApiError> {
    let cost = |user: Option<&User>| user.and_then(|user| password::bcrypt_cost(user.hash.expose()));
    let old = User::load(name, view)?;
    bcrypt_users::change(cost(old.as_ref()), cost(user), view)?;
    match user {
        Some(user) => user.save(name, view),
        None => view.delete(&["user", name]),
    }
}

/// Prepares a login: checks the password. An unknown user takes as long.
fn check_password(
    request: &EngineRequest<'_>,
    fields: LoginFields,
    view: &mut MountView,
) -> Result<Preparation, ApiError> {
    let user = User::load(username(request)?, view)?;
    let password = fields.password.filter(|password| !password.is_empty());
    let password = password.ok_or_else(|| ApiError::invalid("missing password"))?;
    let highest_cost = bcrypt_users::highest_cost(view)?;
    Ok(Preparation::on_cpu(CpuQueue::Passwords, &request.original.client_address, move || {
        password::check(password.expose(), user.as_ref().map(|user| user.hash.expose()), highest_cost)
    }))
}

fn login(request: &EngineRequest<'_>, _: LoginFields, view: &mut MountView) -> HandlerResult {
    let name = username(request)?;
    let password::Checked { matches: password_matches, new_hash } = view.prepared()?;
    let user = User::load(name, view)?;
    let failed_logins = FailedLogins::load(name, user.is_some(), request.lockout, view)?;
    // An unknown user, a user who is locked out and a wrong password get the same response after
    // the same work. Otherwise the response would reveal which users exist, or that a password is
    // right although its user is locked out. The same holds for an address from which the user may
    // not log in.
    let is_locked = failed_logins.is_locked(view.now_ms());
    let is_admitted = |user: &User| matches_cidrs(&user.token.bound_cidrs, &request.original.client_address);
    let failure = match &user {
        None => Some(("username", "no user has this name")),
        Some(_) if is_locked => Some(("lockout", "the user is locked out")),
        Some(_) if !password_matches => Some(("password", "the password is wrong")),
        Some(user) if !is_admitted(user) => {
            Some(("token_bound_cidrs", "the client's address is not in the list"))
        }
        Some(_) => None,
    };
    if let Some((check, reason)) = failure {
        // An unknown name can be a password in the wrong field.
        LoginLog::new(request).failed(if user.is_some() { name } else { "" }, check, reason);
    }
    let Some(user) = user.filter(|_| failure.is_none()) else {
        failed_logins.add(view)?;
        // The login fails, but the count must be written.
        view.keep_writes();
        return Err(ApiError::invalid("invalid username or password"));
    };
    failed_logins.reset(view)?;
    if let Some(hash) = new_hash {
        store_user(name, Some(&User { hash, token: user.token.clone() }), view)?;
    }
    let mut token = user.token.token_request(name, request);
    token.meta.insert("username".to_owned(), name.to_owned());
    token.display_name = name.to_owned();
    login_response(request, Login::new(name, token), view)
}

/// Prepares a new password: hashes it. The result is `None` if the request has none.
fn hash_password(
    request: &EngineRequest<'_>,
    fields: PasswordFields,
    _view: &mut MountView,
) -> Result<Preparation, ApiError> {
    let given = |text: Option<SecretString>| text.filter(|text| !text.is_empty());
    let hash = match (given(fields.password), given(fields.password_hash)) {
        (Some(_), Some(_)) => {
            return Err(ApiError::invalid("only one of password and password_hash can be given"));
        }
        (Some(password), None) => {
            return Ok(Preparation::on_cpu(
                CpuQueue::Passwords,
                &request.original.client_address,
                move || password::hash(password.expose()).map(Some),
            ));
        }
        (None, Some(hash))
            if !password::is_hash(hash.expose()) && password::bcrypt_cost(hash.expose()).is_none() =>
        {
            return Err(ApiError::invalid(
                "password_hash must be a bcrypt hash with a cost of 5 to 12, or an Argon2id hash in the PHC string format, with m=19456,t=2,p=1",
            ));
        }
        (None, hash) => hash,
    };
    Ok(Preparation::new(async { Ok(hash) }).only_on_cpu(true))
}

fn read_user(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    username(request)?;
    User::read(request, NoFields, view)
}

fn write_user(
    request: &EngineRequest<'_>,
    (_, fields): (PasswordFields, TokenFields),
    view: &mut MountView,
) -> HandlerResult {
    let name = username(request)?;
    let hash: Option<SecretString> = view.prepared()?;
    let mut user = match (User::load(name, view)?, hash) {
        (Some(user), None) => user,
        (Some(user), Some(hash)) => User { hash, ..user },
        (None, Some(hash)) => User { hash, token: TokenParams::default() },
        (None, None) => return Err(ApiError::invalid("missing password")),
    };
    user.token.change(fields)?;
    store_user(name, Some(&user), view)?;
    Ok(ResponseBody::NoContent)
}

fn delete_user(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = username(request)?;
    if User::load(name, view)?.is_some() {
        store_user(name, None, view)?;
        lockout::unlock(name, view)?;
    }
    Ok(ResponseBody::NoContent)
}

fn existing_user(request: &EngineRequest<'_>, view: &mut MountView) -> Result<User, ApiError> {
    let user = User::load(username(request)?, view)?;
    user.ok_or_else(|| ApiError::invalid("username does not exist"))
}

fn write_password(request: &EngineRequest<'_>, _: PasswordFields, view: &mut MountView) -> HandlerResult {
    let hash: Option<SecretString> = view.prepared()?;
    let mut user = existing_user(request, view)?;
    user.hash = hash.ok_or_else(|| ApiError::invalid("missing password"))?;
    store_user(username(request)?, Some(&user), view)?;
    Ok(ResponseBody::NoContent)
}

fn write_policies(request: &EngineRequest<'_>, fields: PolicyFields, view: &mut MountView) -> HandlerResult {
    let mut user = existing_user(request, view)?;
    let PolicyFields { token_policies, policies } = fields;
    user.token.change(TokenFields { token_policies, policies, ..TokenFields::default() })?;
    store_user(username(request)?, Some(&user), view)?;
    Ok(ResponseBody::NoContent)
}
