//! Static roles: existing database users whose password the vault rotates.

use serde_json::{Map, Value};

use super::{
    account::{Account, Owner},
    attempt, root,
    schedule::{BOTH_FIELDS, SHORT_PERIOD, Schedule},
};
use crate::{
    engines::database::{
        connection::Connection,
        failure,
        roles::{Role, check_credential},
    },
    framework::{EngineRequest, MountView, NamedRecord},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Pairs, Texts, Ttl},
        record::record,
        settings::{settings, show},
        time::rfc3339,
    },
    secret::SecretString,
};

settings! {
    /// The settings of a static role. Its [`Account`] has the password.
    pub struct StaticRole from StaticRoleFields {
        /// Name of the connection.
        db_name: String,
        /// Name of the existing database user. It cannot change.
        username: String,
        /// Time between two rotations, at least 5 seconds. Excludes `rotation_schedule`.
        rotation_period: Ttl => |role| Some(role.rotation_period).filter(|period| period.0 > 0),
        /// Times of the rotations as five cron fields in UTC, such as `0 3 * * SAT`.
        rotation_schedule: String => |role| Some(&role.rotation_schedule).filter(|cron| !cron.is_empty()),
        /// Time for which a scheduled rotation may be late, at least one hour. Unlimited by default.
        rotation_window: Ttl => |role| Some(role.rotation_window).filter(|window| window.0 > 0),
        /// Statements that give the user `{{name}}` the password `{{password}}`.
        rotation_statements: Texts,
        /// Type of the credential. Only `password` is supported.
        credential_type: String = "password".to_owned(),
        /// Its `password_policy` replaces that of the connection.
        credential_config: Pairs => |role| Some(&role.credential_config.0).filter(|config| !config.is_empty()),
        /// Whether to create the role without a rotation. The connection has the default.
        skip_import_rotation: bool,
        /// Whether only `rotate-role` changes the password.
        disable_automated_rotation: bool => |role| role.disable_automated_rotation.then_some(true),
        /// With `skip_import_rotation`: the present password, which clients get until the first rotation.
        sent password: SecretString,
        /// Not supported.
        sent self_managed_password: SecretString,
    }
}
record!(StaticRole);

impl NamedRecord for StaticRole {
    const FOLDER: &'static [&'static str] = &["static-role"];
    const NAME_MARKS: Option<&'static str> = Some("-.");

    fn show(&self, view: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let (account, mut data) = (self.account(view)?, self.to_json());
        show(&mut data, "last_vault_rotation", account.password_since_ms().map(rfc3339));
        show(&mut data, "last_rotation_error", account.error());
        Ok(data)
    }
}

impl StaticRole {
    fn account(&self, view: &mut MountView) -> Result<Account, ApiError> {
        Account::load(&self.db_name, &self.username, view)
    }

    fn schedule(&self) -> Schedule {
        Schedule {
            period_s: self.rotation_period.0,
            cron: self.rotation_schedule.clone(),
            window_s: self.rotation_window.0,
        }
    }

    /// Merges and checks the fields of a write. A period replaces a schedule, and the reverse.
    fn update(&mut self, fields: &mut StaticRoleFields, now_ms: u64) -> Result<(), ApiError> {
        let is_renamed = !self.username.is_empty() && fields.username.as_ref() != Some(&self.username);
        let period_s = fields.rotation_period.map(|period| period.0);
        match (period_s, fields.rotation_schedule.as_ref().is_some_and(|cron| !cron.is_empty())) {
            (Some(1..), true) => return Err(ApiError::invalid(BOTH_FIELDS)),
            (Some(1..), false) => (self.rotation_schedule, self.rotation_window) = Default::default(),
            (_, true) => self.rotation_period = Ttl(0),
            (_, false) => {}
        }
        self.merge(fields);
        let has_no_times = self.rotation_period.0 == 0 && self.rotation_schedule.is_empty();
        let is_self_managed = fields.self_managed_password.as_ref().is_some_and(|text| !text.is_empty());
        let mistakes = [
            (self.db_name.is_empty(), "database name is a required field"),
            (is_renamed, "cannot update static account username"),
            (self.username.is_empty(), "username is a required field to create a static account"),
            (has_no_times && period_s.is_some(), SHORT_PERIOD),
            (
                has_no_times,
                "one of rotation_schedule or rotation_period must be provided to create a static account",
            ),
            (
                is_self_managed,
                "self_managed_password is not supported; give the connection a user of its own",
            ),
        ];
        if let Some((_, text)) = mistakes.into_iter().find(|(applies, _)| *applies) {
            return Err(ApiError::invalid(text));
        }
        self.schedule().check(now_ms)?;
        check_credential(&self.credential_type, &mut self.credential_config)
    }

    /// Returns the account for a new role, or for one that has the account `old` and may have moved.
    fn claim(&self, name: &str, old: Option<Account>, view: &mut MountView) -> Result<Account, ApiError> {
        let mut account = self.account(view)?;
        let owner = Owner::Role(name.to_owned());
        if account.owner == owner {
            return Ok(account);
        }
        check_allowed(name, &Connection::require(&self.db_name, view)?)?;
        if let Some(mut old) = old {
            old.release(view)?;
            old.connection = account.connection;
            old.unsettled_until_ms = old.unsettled_until_ms.max(account.unsettled_until_ms);
            account = old;
        }
        for (connection, user) in root::users_of_same_server(&self.db_name, view)? {
            let text = match Account::load(&connection, &self.username, view)?.owner {
                Owner::None if !user.eq_ignore_ascii_case(&self.username) => continue,
                Owner::Role(role) => format!(
                    "the static role {role:?} already rotates the password of this user; use that role"
                ),
                _ => format!(
                    "the connection {connection:?} logs in as this user, and would lose its password; use rotate-root"
                ),
            };
            return Err(ApiError::invalid(text));
        }
        account.owner = owner;
        Ok(account)
    }
}

/// Whether the creation of a role has ended. All its steps need the capability `create`.
pub fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    let Some(role) = StaticRole::find(request, view)? else { return Ok(false) };
    Ok(role.account(view)?.known_since_ms().is_some())
}

pub fn write(
    request: &EngineRequest<'_>,
    mut fields: StaticRoleFields,
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    if Role::load(name, view)?.is_some() {
        return Err(ApiError::invalid("Role and Static Role names must be unique"));
    }
    let found = StaticRole::find(request, view)?;
    let old = found.as_ref().map(|role| role.account(view)).transpose()?;
    let (is_new, skip, mut role) = (found.is_none(), fields.skip_import_rotation, found.unwrap_or_default());
    role.update(&mut fields, view.now_ms())?;
    let mut account = role.claim(name, old, view)?;
    if is_new && skip.unwrap_or(Connection::require(&role.db_name, view)?.skip_static_role_import_rotation) {
        (role.skip_import_rotation, account.imported_ms) = (true, Some(view.now_ms()));
    }
    if let Some(password) = fields.password.filter(|password| !password.is_empty()) {
        if account.rotated_ms.is_none() {
            if account.imported_ms.is_some() && !account.password.ct_eq(password.expose()) {
                account.imported_ms = Some(view.now_ms());
            }
            account.password = password;
        } else if role.disable_automated_rotation {
            return Err(ApiError::invalid(
                "this vault has rotated the password already; leave out the field password",
            ));
        }
    }
    account.is_paused = role.disable_automated_rotation;
    account.set_schedule(role.schedule(), view.now_ms());
    role.save(name, view)?;
    match account.known_since_ms() {
        Some(_) => account.save(view).map(|()| ResponseBody::NoContent),
        None => rotate_first(request, account, view),
    }
}

/// Sets the first password of a new role. After a failure, the role stays only if the result is unknown.
fn rotate_first(request: &EngineRequest<'_>, mut account: Account, view: &mut MountView) -> HandlerResult {
    let reason = match attempt::rotate(&mut account, Some(request), view)? {
        Ok(warnings) => return Ok(ResponseBody::NoContent.with_warnings(warnings)),
        Err(reason) if account.unsettled_until_ms > view.now_ms() => unfinished(&reason),
        Err(reason) => delete(request, NoFields, view).map(|_| reason)?,
    };
    view.keep_writes();
    Err(failure(reason))
}

/// Deletes a role. The user keeps its password.
pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    if let Some(role) = StaticRole::find(request, view)? {
        role.account(view)?.release(view)?;
    }
    StaticRole::delete(request, NoFields, view)
}

pub fn rotate(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let role = StaticRole::find(request, view)?;
    let mut account =
        role.ok_or_else(|| ApiError::invalid("no static role found for role name"))?.account(view)?;
    let outcome = attempt::rotate(&mut account, Some(request), view)?;
    view.keep_writes();
    match outcome {
        Ok(warnings) => Ok(ResponseBody::NoContent.with_warnings(warnings)),
        Err(reason) if account.error().is_some() => Err(failure(unfinished(&reason))),
        Err(reason) => Err(failure(reason)),
    }
}

fn unfinished(reason: &str) -> String {
    format!(
        "unable to finish rotating credentials; retries will continue in the background but it is also \
         safe to retry manually: {reason}"
    )
}

pub fn read_credentials(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let role =
        StaticRole::find(request, view)?.ok_or_else(|| ApiError::invalid(format!("unknown role: {name}")))?;
    check_allowed(name, &Connection::require(&role.db_name, view)?)?;
    let (account, now_ms) = (role.account(view)?, view.now_ms());
    let Some(known_since_ms) = account.known_since_ms() else {
        return Err(ApiError::Busy("the first rotation of this role has not ended; try again".to_owned()));
    };
    // Vault Agent reads again after `ttl`, so that is the time until the password can change.
    let change_ms = account.task_ms().or_else(|| account.schedule.next_ms(now_ms)).unwrap_or(now_ms);
    let mut data = role.to_json();
    data.retain(|name, _| {
        ["username", "rotation_period", "rotation_schedule", "rotation_window"].contains(&name.as_str())
    });
    show(&mut data, "ttl", Some(change_ms.saturating_sub(now_ms).div_ceil(1_000)));
    show(&mut data, "last_vault_rotation", account.password_since_ms().map(rfc3339));
    data.insert("password".to_owned(), account.password.expose().into());
    let doubt = if account.password.is_empty() {
        Some("The password is unknown until its first rotation.")
    } else if account.pending.is_some() && account.error().is_some() {
        Some("A rotation is unfinished, so the database may have another password already.")
    } else {
        (known_since_ms < view.restored_ms()?)
            .then_some("The password is from before a restore, and may have changed since.")
    };
    let warning = doubt.map(|doubt| format!("{doubt} Write to {}rotate-role/{name}.", view.mount_path()));
    Ok(ResponseBody::data(data).with_warnings(warning.into_iter().collect()))
}

/// Refuses a role that is not among the `allowed_roles` of its connection.
pub fn check_allowed(name: &str, connection: &Connection) -> Result<(), ApiError> {
    if connection.allows(name) { Ok(()) } else { Err(failure(format!("{name:?} is not an allowed role"))) }
}
