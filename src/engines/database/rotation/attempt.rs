//! One attempt to rotate a password.
//!
//! 1. Wait until no other request or task of this node rotates the account.
//! 2. Commit the new password as pending, with a task that is due at once.
//! 3. Set it in the database.
//! 4. Commit it as the current password.
//!
//! After a failover or a failure, the task repeats the steps with the **same** password. A call whose
//! result was never committed may still reach the database, for example from a deposed leader. So the
//! account gets no other password until that is impossible.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::{Instant, timeout},
};

use super::{
    account::{Account, Owner},
    root,
    static_roles::StaticRole,
};
use crate::{
    engines::database::{
        connection::Connection,
        credentials,
        driver::{Dialect, ErrorKind, Pool, server_id},
    },
    framework::{
        EngineRequest, MountView, NamedRecord,
        leases::{CALL_TIMEOUT, CallError, SETTLE_MS, call_until},
    },
    logical::ApiError,
    secret::{SecretString, random_array},
    state::Preparation,
};

/// Maximum time to wait for other rotations of the account.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// The locks of the accounts that are being rotated. They only avoid waiting for an account to settle.
static LOCKS: parking_lot::Mutex<BTreeMap<String, Weak<Mutex<()>>>> =
    parking_lot::Mutex::new(BTreeMap::new());

/// It is a part of the result of slow work, and so lives until the request or task has ended.
type Lock = Arc<OwnedMutexGuard<()>>;

/// The warnings of a successful attempt, or the reason for a failure.
pub type Outcome = Result<Vec<String>, String>;

/// A call to the database that has ended.
#[derive(Clone)]
struct Call {
    id: [u8; 16],
    /// The [`server_id`] of the database.
    server: String,
    /// The value of [`Account::unsettled_until_ms`] without this call.
    unsettled_until_ms: u64,
    result: Result<Vec<String>, CallError>,
    _lock: Lock,
}

/// Takes the next step. The caller passes an error on, and calls this again in its next run.
///
/// With an [`Outcome`], the account is saved. The caller must commit that, also after a failure.
pub fn rotate(
    account: &mut Account,
    request: Option<&EngineRequest<'_>>,
    view: &mut MountView,
) -> Result<Outcome, ApiError> {
    if let Some(call) = view.try_prepared() {
        return finish(account, call, view);
    }
    view.begin_external_change()?;
    let (lock, request) = (lock(account, view)?, request.map(|request| request.original.id.0));
    if account.pending.is_none() {
        if request.is_some() && request == account.request {
            // The request was sent again after a failover, and the task has completed it.
            return Ok(Ok(Vec::new()));
        }
        check_settled(account, view.now_ms())?;
    }
    let change = match Change::new(account, view) {
        Ok(change) => change,
        Err(error) => return fail(account, &error, view),
    };
    let (id, unsettled_until_ms) = (random_array(), account.unsettled_until_ms);
    (account.call, account.request) = (id, request.or(account.request));
    account.pending = Some(change.new.clone());
    account.unsettled_until_ms = view.now_ms() + SETTLE_MS;
    account.retry_ms = Some(view.now_ms() / 1_000 * 1_000);
    account.save(view)?;
    root::update_connection(account, None, view)?;
    let server = server_id(&change.pool.connection);
    let call = call_until(Instant::now() + CALL_TIMEOUT, Box::pin(change.apply()));
    Err(view.commit_and_call(async move {
        Call { id, server, unsettled_until_ms, result: call.await, _lock: lock }
    }))
}

fn lock(account: &Account, view: &mut MountView) -> Result<Lock, ApiError> {
    let name = format!("{}{}", view.mount_path(), account.id());
    view.unbind_all();
    view.prepare(|_| {
        let mut locks = LOCKS.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&name).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(name, Arc::downgrade(&lock));
        let busy = |_| {
            ApiError::Busy("another rotation of this password waits for the database; try again".to_owned())
        };
        Ok(Preparation::new(async move {
            timeout(LOCK_TIMEOUT, lock.lock_owned()).await.map(Lock::new).map_err(busy)
        })
        .at(&account.connection))
    })?;
    view.prepared()
}

fn check_settled(account: &Account, now_ms: u64) -> Result<(), ApiError> {
    match account.unsettled_until_ms.saturating_sub(now_ms).div_ceil(1_000) {
        0 => Ok(()),
        wait_s => Err(ApiError::Busy(format!(
            "the last rotation was interrupted, and its statement could still overwrite a new password; \
             try again in {wait_s} seconds"
        ))),
    }
}

fn finish(account: &mut Account, call: Call, view: &mut MountView) -> Result<Outcome, ApiError> {
    let Some(password) = account.pending.clone().filter(|_| account.call == call.id) else {
        return Err(ApiError::Busy(
            "the role or connection was replaced during the rotation; try again".to_owned(),
        ));
    };
    if !matches!(call.result, Err(CallError::Unknown(_))) {
        account.unsettled_until_ms = call.unsettled_until_ms;
    }
    if Connection::load(&account.connection, view)?.is_some_and(|now| server_id(&now) != call.server) {
        // The password stays pending, so the task sets it on the present server.
        return fail(
            account,
            &ApiError::invalid("the connection got another address during the rotation"),
            view,
        );
    }
    match call.result {
        Ok(warnings) => {
            account.pending = None;
            match account.owner {
                Owner::Root => root::update_connection(account, Some(password), view)?,
                _ => account.password = password,
            }
            account.record_success(view);
            account.save(view).map(|()| Ok(warnings))
        }
        Err(CallError::NoEffect(error)) => {
            (account.pending, account.request) = (None, None);
            root::update_connection(account, None, view)?;
            fail(account, &error, view)
        }
        Err(CallError::Failed(error) | CallError::Unknown(error)) => fail(account, &error, view),
    }
}

fn fail(account: &mut Account, error: &ApiError, view: &mut MountView) -> Result<Outcome, ApiError> {
    let reason = error.to_string().trim_start_matches("1 error occurred:\n\t* ").trim_end().to_owned();
    account.record_failure(&reason, view);
    account.save(view).map(|()| Err(reason))
}

/// The change of a password in the database.
struct Change {
    pool: Arc<Pool>,
    username: String,
    old: SecretString,
    new: SecretString,
    statements: Vec<String>,
    is_root: bool,
    /// Whether an earlier call may have set the new password.
    is_repeated: bool,
}

impl Change {
    fn new(account: &Account, view: &mut MountView) -> Result<Self, ApiError> {
        let pool = Pool::of(&account.connection, view)?;
        let connection = &pool.connection;
        let (old, statements, policy) = if let Owner::Role(name) = &account.owner {
            super::static_roles::check_allowed(name, connection)?;
            let mut role = StaticRole::load(name, view)?.ok_or(ApiError::NotFound)?;
            (
                account.password.clone(),
                role.rotation_statements.0,
                role.credential_config.0.remove("password_policy"),
            )
        } else {
            root::check_rotatable(connection)?;
            (connection.password.clone(), connection.root_rotation_statements.clone(), None)
        };
        let new = match &account.pending {
            Some(pending) => pending.clone(),
            None => credentials::password(policy.as_ref().unwrap_or(&connection.password_policy), view)?,
        };
        let (is_root, is_repeated) = (account.owner == Owner::Root, account.pending.is_some());
        Ok(Self { pool, username: account.username.clone(), old, new, statements, is_root, is_repeated })
    }

    /// Sets the password, and returns warnings. `NoEffect` means that no call has set it.
    async fn apply(self) -> Result<Vec<String>, CallError> {
        let Err(error) = self.pool.set_password(&self.username, &self.new, &self.statements).await else {
            return self.verify().await.map(|()| Vec::new());
        };
        let prefix = if self.is_root { "" } else { "error setting credentials: " };
        let reason = ApiError::invalid(match self.pool.connection.dialect() {
            Dialect::Postgres => format!("{prefix}{error}"),
            Dialect::Mysql => format!("{prefix}failed to change password: {error}"),
        });
        let is_unchanged = error.kind != ErrorKind::Failed && !self.is_repeated;
        match error.kind {
            ErrorKind::Unknown => Err(CallError::Unknown(reason)),
            // Other statements than the default can commit on their own.
            _ if is_unchanged && self.statements.is_empty() => Err(CallError::NoEffect(reason)),
            // MySQL cannot roll back, and a password history refuses the repetition of a change.
            _ if self.accepts(&self.new).await && !self.accepts(&self.old).await => {
                tracing::warn!(user = self.username, %error, "a statement failed, but the new database password works");
                Ok(vec![format!("The password was rotated, but a statement failed: {error}")])
            }
            _ if is_unchanged => Err(CallError::NoEffect(reason)),
            _ => Err(CallError::Failed(reason)),
        }
    }

    /// Detects statements that have changed nothing, or another user.
    async fn verify(&self) -> Result<(), CallError> {
        // The user of a static role may be unable to log in from here. Then neither password works.
        if self.accepts(&self.new).await || !(self.is_root || self.accepts(&self.old).await) {
            return Ok(());
        }
        let text = "the database does not accept the new password; check the rotation statements";
        Err(CallError::Failed(ApiError::invalid(text)))
    }

    async fn accepts(&self, password: &SecretString) -> bool {
        // The URL can add to the name, as in `{{username}}@server`.
        let user = if self.is_root { self.pool.user() } else { &self.username };
        !password.is_empty() && self.pool.check_login(user, password).await.is_ok()
    }
}
