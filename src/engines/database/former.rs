//! Hidden copies of connections that were deleted or have another server now, for the users that are left there.

use std::{sync::Arc, time::Duration};

use super::{
    connection::{self, Connection},
    driver::{Account, Error, Job, Pool, server_id},
    users::User,
};
use crate::{framework::MountView, logical::ApiError};

/// Folder of the copies, by connection and server, and the name of the task that removes one.
pub const FOLDER: &str = "former-config";
/// Time for a former server whose user has moved to the present one. After a failover it may be gone.
const REPLACED_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps a copy of the `old` settings of a connection, unless the `new` ones have the same server.
pub fn replace(
    name: &str,
    old: Option<&Connection>,
    new: Option<&Connection>,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let server = new.map(server_id);
    if let Some(old) = old.filter(|old| Some(server_id(old)) != server) {
        let path = [FOLDER, name, &server_id(old)];
        view.put(&path, old)?;
        view.schedule(view.now_ms(), &path)?;
    }
    server.map_or(Ok(()), |server| view.delete(&[FOLDER, name, &server]))
}

/// The task that removes a copy after its last lease.
pub fn forget_if_unused(name: &str, server: &str, view: &mut MountView) -> Result<(), ApiError> {
    let path = [FOLDER, name, server];
    if view.get::<Connection>(&path)?.is_some()
        && view.has_leases_at(name, |user: User| user.server == server)?
    {
        return view.schedule(view.now_ms() + 60_000, &path);
    }
    view.delete(&path)
}

/// The servers that may have a user.
pub enum Servers {
    /// The server that has created it.
    One(Arc<Pool>),
    /// The present server may be a replica of the former one, another name of it, or unrelated.
    Two { present: Arc<Pool>, former: Arc<Pool> },
}

impl Servers {
    /// Returns the servers of a user that the connection `name` has created at `server`.
    pub fn of(name: &str, server: &str, view: &mut MountView) -> Result<Self, ApiError> {
        match (view.connections(&["config", name])?, view.connections(&[FOLDER, name, server])?) {
            (Some(present), Some(former)) => Ok(Self::Two { present, former }),
            (present, former) => present.or(former).map(Self::One).ok_or_else(|| connection::missing(name)),
        }
    }

    /// Revokes a user. A former server must confirm that, unless the present one had the user.
    pub async fn revoke(&self, job: Job<'_>, account: &Account, statements: &[String]) -> Result<(), Error> {
        let (present, former) = match self {
            Self::One(pool) => return pool.run(job, account, statements).await,
            Self::Two { present, former } => (present, former),
        };
        let had_user = revoke_if_found(present, job, account, statements).await;
        let at_former = revoke_if_found(former, job, account, statements);
        if !matches!(had_user, Ok(true)) {
            at_former.await.map_err(|error| error.context("at the former address of the connection"))?;
        } else if !matches!(tokio::time::timeout(REPLACED_TIMEOUT, at_former).await, Ok(Ok(_))) {
            tracing::warn!(
                user = account.name,
                "a database user was revoked only at the present address of its connection"
            );
        }
        had_user.map(drop)
    }
}

async fn revoke_if_found(
    pool: &Pool,
    job: Job<'_>,
    account: &Account,
    statements: &[String],
) -> Result<bool, Error> {
    let is_found = pool.has_user(account).await?;
    if is_found {
        pool.run(job, account, statements).await?;
    }
    Ok(is_found)
}
