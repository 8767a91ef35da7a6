//! `rotate-root`: replaces the password of a connection with one that only the vault knows.

use super::{
    account::{Account, Owner},
    attempt,
    schedule::Schedule,
};
use crate::{
    engines::database::{
        connection::Connection,
        driver::{Pool, login_name, server_id},
        failure,
    },
    framework::{EngineRequest, MountView, NamedRecord},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields},
    secret::SecretString,
};

pub fn rotate(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let connection = Connection::require(name, view)?;
    check_rotatable(&connection)?;
    let mut account = Account::load(name, &connection.username, view)?;
    let outcome = attempt::rotate(&mut account, Some(request), view)?;
    view.keep_writes();
    let mut warnings = outcome.map_err(|reason| failure(format!("failed to update user: {reason}")))?;
    for (other, user) in users_of_same_server(name, view)? {
        if other != name && user == account.username {
            warnings.push(format!("The connection {other:?} has the same user, and now a wrong password. Give it a user of its own."));
        }
    }
    Ok(ResponseBody::NoContent.with_warnings(warnings))
}

/// Refuses a connection that would not use a new password.
pub fn check_rotatable(connection: &Connection) -> Result<(), ApiError> {
    let reason = if connection.username.is_empty() {
        "no username in configuration"
    } else if connection.password.is_empty() {
        "both private_key and password fields are missing from the configuration"
    } else if !connection.url().contains("{{password}}") {
        "connection_url must contain {{password}}"
    } else {
        return Ok(());
    };
    Err(failure(format!("unable to rotate root credentials: {reason}")))
}

/// Gives a connection the pending password of its own user, and the `current` one after a rotation.
pub fn update_connection(
    account: &Account,
    current: Option<SecretString>,
    view: &mut MountView,
) -> Result<(), ApiError> {
    if account.owner != Owner::Root {
        return Ok(());
    }
    let mut connection = Connection::require(&account.connection, view)?;
    connection.next_password.clone_from(&account.pending);
    if let Some(current) = current {
        connection.password = current;
    }
    connection.save(&account.connection, view)
}

/// Returns the names and users of the connections with the address of the connection `name`.
pub fn users_of_same_server(name: &str, view: &mut MountView) -> Result<Vec<(String, String)>, ApiError> {
    users_of_server(&server_id(&Connection::require(name, view)?), view)
}

fn users_of_server(address: &str, view: &mut MountView) -> Result<Vec<(String, String)>, ApiError> {
    let mut found = Vec::new();
    for entry in view.list(Connection::FOLDER)? {
        let pool = Pool::of(&entry.name, view)?;
        found.extend((server_id(&pool.connection) == address).then(|| (entry.name, pool.user().to_owned())));
    }
    Ok(found)
}

/// Refuses a connection if a static role would then rotate the password with which a connection logs in.
fn check_conflicts(name: &str, connection: &Connection, view: &mut MountView) -> Result<(), ApiError> {
    let user = login_name(connection);
    let mut accounts =
        vec![Account::load(name, &connection.username, view)?, Account::load(name, &user, view)?];
    for (other, other_user) in users_of_server(&server_id(connection), view)? {
        accounts.push(Account::load(&other, &user, view)?);
        // The static roles of a connection move with it.
        accounts.push(Account::load(name, &other_user, view)?);
    }
    for account in accounts {
        if let Owner::Role(role) = account.owner {
            return Err(ApiError::invalid(format!(
                "the static role {role:?} rotates the password of the user {:?}; give each connection a user of its own",
                account.username
            )));
        }
    }
    Ok(())
}

/// Applies the write of a connection to its account, before it is verified and saved. Returns a warning.
pub fn config_written(
    name: &str,
    old: Option<&Connection>,
    new: &mut Connection,
    view: &mut MountView,
) -> Result<Option<String>, ApiError> {
    let schedule = Schedule {
        period_s: new.rotation_period.0,
        cron: new.rotation_schedule.clone(),
        window_s: new.rotation_window.0,
    };
    schedule.check(view.now_ms())?;
    let has_moved = old.is_none_or(|old| server_id(old) != server_id(new));
    if has_moved || old.is_some_and(|old| old.username != new.username || login_name(old) != login_name(new))
    {
        check_conflicts(name, new, view)?;
    }
    let mut account = Account::load(name, &new.username, view)?;
    new.next_password.clone_from(&account.pending);
    let mut warning = None;
    match old.filter(|old| old.username == new.username) {
        Some(old) if old.password.ct_eq(new.password.expose()) => {}
        // Terraform and scripts send the first password again. Nothing else has the rotated one.
        Some(old)
            if !new.verify_connection
                && (new.password.is_empty() || account.password.ct_eq(new.password.expose()))
                && account.rotated_ms.is_some() =>
        {
            new.password = old.password.clone();
            let text = "The rotated password was kept. To replace it, write with verify_connection=true.";
            warning = Some(text.to_owned());
        }
        Some(_) => {
            account.password = new.password.clone();
            account.rotated_ms = None;
            // The result of a rotation in progress must not replace this password.
            account.call = [0; 16];
            if has_moved {
                account.abandon_rotation();
            }
        }
        None => {
            config_deleted(name, view)?;
            account.password = new.password.clone();
        }
    }
    (account.owner, account.is_paused) = (Owner::Root, new.disable_automated_rotation);
    account.set_schedule(schedule, view.now_ms());
    account.save(view).map(|()| warning)
}

/// Ends the rotations of the stored connection's own user.
pub fn config_deleted(name: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(connection) = Connection::load(name, view)? else { return Ok(()) };
    Account::load(name, &connection.username, view)?.release(view)
}
