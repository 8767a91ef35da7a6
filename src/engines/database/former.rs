//! Hidden copies of connections that were deleted or have another server now, for the users that are left there.

use std::{sync::Arc, time::Duration};

use super::{
    connection::{self, Connection},
    driver::{Account, Error, Job, Pool, Sighting, server_id},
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

    /// Looks for a user on each server, until one has it.
    pub async fn find(&self, account: &Account) -> Result<Sighting, Error> {
        let (present, former) = match self {
            Self::One(pool) => return pool.find(account, &[]).await.map(Sighting::of),
            Self::Two { present, former } => (present, former),
        };
        match present.find(account, &[]).await {
            Ok(found) if !found.is_empty() => Ok(Sighting::of(found)),
            _ => former.find(account, &[]).await.map(Sighting::of).map_err(at_former),
        }
    }

    /// Revokes a user. A former server must confirm that, unless the present one had the user.
    pub async fn revoke(&self, job: Job<'_>, account: &Account, statements: &[String]) -> Result<(), Error> {
        let (present, former) = match self {
            Self::One(pool) => return pool.run(job, account, statements).await.map(drop),
            Self::Two { present, former } => (present, former),
        };
        let had_user = match job {
            Job::Revoke(Sighting::NotFound) => {
                return revoke_at_both(present, former, account, statements).await;
            }
            _ => revoke_if_found(present, job, account, statements).await,
        };
        if matches!(had_user, Ok(true)) {
            let copy = revoke_if_found(former, job, account, statements);
            if !matches!(tokio::time::timeout(REPLACED_TIMEOUT, copy).await, Ok(Ok(_))) {
                tracing::warn!(
                    user = account.name,
                    "a database user was revoked only at the present address of its connection"
                );
            }
            return Ok(());
        }
        former.run(job, account, statements).await.map_err(at_former)?;
        had_user.map(drop)
    }
}

fn at_former(error: Error) -> Error {
    error.context("at the former address of the connection")
}

/// Runs the statements for a user that no look-up finds. The present server may not have it.
async fn revoke_at_both(
    present: &Pool,
    former: &Pool,
    account: &Account,
    statements: &[String],
) -> Result<(), Error> {
    let job = Job::Revoke(&Sighting::NotFound);
    let original = former.run(job, account, statements).await.map_err(at_former);
    match present.run(job, account, statements).await {
        Err(error) if !error.is_about_missing_object() => Err(error),
        _ => original.map(drop),
    }
}

async fn revoke_if_found(
    pool: &Pool,
    job: Job<'_>,
    account: &Account,
    statements: &[String],
) -> Result<bool, Error> {
    let seen = if let Job::Revoke(sighting) = job { sighting.ids() } else { &[] };
    let is_found = !pool.find(account, seen).await?.is_empty();
    if is_found {
        pool.run(job, account, statements).await?;
    }
    Ok(is_found)
}
