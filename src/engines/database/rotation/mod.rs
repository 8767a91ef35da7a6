//! Rotation of passwords: those of static roles, and that of a connection's own user.
//!
//! Both kinds of users have an [`Account`], with one scheduled task. [`attempt`] has the steps of a
//! rotation, and explains why no failure loses a password.

mod account;
mod attempt;
mod root;
mod schedule;
mod static_roles;

use metrics::{Key, Label};

pub use self::{
    account::FOLDER as ACCOUNTS,
    root::{config_deleted, config_written},
};
use self::{
    account::{Account, Owner},
    static_roles::StaticRole,
};
use crate::{
    framework::{Access, EngineRoute, MountView, NamedRecord, Omitted, reads, route, writes},
    logical::{
        ApiError,
        Operation::{Delete, List, Read, Update},
    },
};

/// Returns the paths of static roles and rotations.
pub fn routes() -> Vec<EngineRoute> {
    vec![
        route("static-roles", &[List], Access::Token, reads(StaticRole::list)),
        route("static-roles/{name}", &[Read], Access::Token, reads(StaticRole::read)),
        route("static-roles/{name}", &[Update], Access::Token, writes(static_roles::write))
            .exists(static_roles::exists)
            .omitted(Omitted::KeptExcept(&["username"])),
        route("static-roles/{name}", &[Delete], Access::Token, writes(static_roles::delete)),
        route("static-creds/{name}", &[Read], Access::Token, reads(static_roles::read_credentials)),
        route("rotate-role/{name}", &[Update], Access::Token, writes(static_roles::rotate)),
        route("rotate-root/{name}", &[Update], Access::Token, writes(root::rotate)),
    ]
}

/// Whether a static role has this name.
pub fn is_static_role(name: &str, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(StaticRole::load(name, view)?.is_some())
}

/// Runs a rotation that is due, or completes one that has failed or was interrupted.
pub fn run_task(task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
    let [account::TASK, connection, username] = *task else { return Err(ApiError::invalid("unknown task")) };
    let mut account = Account::load(connection, username, view)?;
    if account.owner == Owner::None {
        return account.save(view);
    }
    if account.pending.is_none() && !account.schedule.is_in_window(view.now_ms()) {
        // A rotation that has to wait has not failed yet.
        view.begin_external_change()?;
        account.record_failure("the rotation_window has passed", view);
        (account.retry_ms, account.due_ms) = (None, account.schedule.next_ms(view.now_ms()));
        return account.save(view);
    }
    // A failed rotation is no failure of the task, whose writes would be discarded.
    attempt::rotate(&mut account, None, view).map(drop)
}

/// Returns the number of users whose rotation has failed and is still outstanding.
pub fn gauges(view: &mut MountView) -> Result<Vec<(Key, f64)>, ApiError> {
    let labels = vec![Label::new("mount", view.mount_path().to_owned())];
    let count = view.count(&[account::FAILING])?;
    Ok(vec![(Key::from_parts("keystead_database_failing_rotations", labels), count as f64)])
}
