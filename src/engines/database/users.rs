//! Users with a lease: `creds/`, renewal and revocation.

use std::sync::Arc;

use bincode::{Decode, Encode};

use super::{
    credentials,
    driver::{Account, Dialect, Error, ErrorKind, Job, Pool, Sighting, server_id},
    failure,
    former::Servers,
    names,
    roles::Role,
};
use crate::{
    framework::{
        EngineRequest, LeaseTerms, MountView, NamedRecord, SecretLease,
        leases::{CallError, Created},
    },
    logical::{
        ApiError, HandlerResult,
        fields::{NoFields, Texts},
        json,
        record::{Added, record},
    },
    state::Preparation,
};

/// Time from the planned end of a lease to `{{expiration}}`. The lease counts from the end of the call.
const EXPIRY_MARGIN_MS: u64 = 30_000;

/// What a lease stores: enough to revoke the user when its role is gone.
#[derive(Clone, Encode, Decode)]
pub struct User {
    /// The [`server_id`] of its connection at the creation.
    pub server: String,
    account: Account,
    role: String,
    revocation_statements: Texts,
    rollback_statements: Texts,
    sighting: Added<Sighting>,
}
record!(User, added { sighting: 6 });

/// The feature level from which a lease stores its [`Sighting`].
const SIGHTING_LEVEL: u32 = 6;

/// Creates a user, and returns its password with a lease.
pub fn create(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    if let Some(response) = view.complete_lease::<User>(request) {
        return response;
    }
    let name = request.param("name");
    let role = Role::load(name, view)?.ok_or_else(|| ApiError::invalid(format!("unknown role: {name}")))?;
    let pool = Pool::of(&role.db_name, view)?;
    if !pool.connection.allows(name) {
        return Err(failure(format!("{name:?} is not an allowed role")));
    }
    if role.creation_statements.0.iter().all(String::is_empty) {
        return Err(failure("empty creation statements"));
    }
    view.begin_external_change()?;
    let policy = role.credential_config.0.get("password_policy").unwrap_or(&pool.connection.password_policy);
    let password = credentials::password(policy, view)?;
    let stores_sighting = view.feature_level() >= SIGHTING_LEVEL;
    let user = User {
        server: server_id(&pool.connection),
        account: unused_account(request, &role, &pool, view)?,
        role: name.to_owned(),
        revocation_statements: role.revocation_statements.clone(),
        rollback_statements: role.rollback_statements.clone(),
        sighting: Added(if stores_sighting { Sighting::Pending } else { Sighting::Unknown }),
    };
    let may_repeat = !pool.connection.username_template.is_empty();
    let name_key =
        may_repeat.then(|| names::check_free(&user.server, &user.account.name, view)).transpose()?;
    let mut reservation = None;
    let first_step = view.lease_after_call(request, &role.terms(), &user, |lease| {
        reservation = name_key.map(|key| (key, lease.clone()));
        let mut user = user.clone();
        let expires_ms = lease.expires_ms.saturating_add(EXPIRY_MARGIN_MS);
        async move {
            let job = Job::Create { password: &password, expires_ms, rollback: &role.rollback_statements.0 };
            let found =
                pool.run(job, &user.account, &role.creation_statements.0).await.map_err(call_error)?;
            user.sighting = Added(Sighting::after(&role.creation_statements.0, found));
            Ok(Created {
                data: json::object([
                    ("username", user.account.name.clone().into()),
                    ("password", password.expose().into()),
                ]),
                warnings: Vec::from_iter(user.warning(pool.connection.dialect())),
                secret: stores_sighting.then_some(user),
            })
        }
    });
    if let Some((key, lease)) = reservation {
        names::reserve(&key, &lease, view)?;
    }
    first_step
}

impl User {
    /// Returns the warning for a new user that the vault cannot find.
    fn warning(&self, dialect: Dialect) -> Option<String> {
        let consequence = if self.revocation_statements.0.is_empty() {
            "The role has no revocation_statements, so the revocation of this lease will fail until you add them."
        } else {
            "This lease ends only when the role's revocation_statements succeed."
        };
        let remedy = match dialect {
            Dialect::Postgres => {
                "To change the names of users, use username_template instead of the statements."
            }
            Dialect::Mysql => {
                "Let the vault read mysql.user, and change the names of users only with username_template."
            }
        };
        (*self.sighting == Sighting::NotFound).then(|| {
            format!(
                "The vault cannot find a user {:?} that can log in, so it cannot close its sessions or check its \
                 revocation. {consequence} {remedy}",
                self.account.name
            )
        })
    }
}

/// Chooses the name of a new user.
///
/// After a failover, the name in a pending lease is dropped. So the database must confirm that it is
/// unused before the lease is stored. The default templates are random enough without that.
fn unused_account(
    request: &EngineRequest<'_>,
    role: &Role,
    pool: &Arc<Pool>,
    view: &mut MountView,
) -> Result<Account, ApiError> {
    // Clients can choose their display name, and statements can build SQL from the name.
    let is_unsafe = |character: char| !character.is_ascii_alphanumeric() && !"-_.@+".contains(character);
    let display_name = request.caller.map_or("", |caller| &caller.display_name).replace(is_unsafe, "-");
    let template = pool.connection.template();
    let name = credentials::username(template, &display_name, request.param("name"), view.now_ms())
        .map_err(failure)?;
    if name.is_empty() {
        return Err(failure("username_template has produced an empty name"));
    }
    let account = Account::new(name, &role.creation_statements.0);
    if pool.connection.username_template.is_empty() {
        return Ok(account);
    }
    let pool = Arc::clone(pool);
    let check =
        async move { pool.run(Job::CheckUnused, &account, &[]).await.map(|_| account).map_err(failure) };
    view.prepare(|_| Ok(Preparation::new(check).at(&role.db_name)))?;
    view.prepared()
}

fn call_error(error: Error) -> CallError {
    match error.kind {
        ErrorKind::LoginRefused | ErrorKind::NoEffect => CallError::NoEffect(failure(error)),
        ErrorKind::Failed => CallError::Failed(failure(error)),
        ErrorKind::Unknown => CallError::Unknown(failure(error)),
    }
}

/// Returns the terms that the role of a lease has now.
pub fn renewal_terms(lease: &SecretLease, view: &mut MountView) -> Result<LeaseTerms, ApiError> {
    renewable(lease, view).map(|(_, role)| role.terms())
}

/// Extends the life of a user in the database.
pub fn renew(lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
    let (user, role) = renewable(lease, view)?;
    let pool = Pool::of(&role.db_name, view)?;
    let expires_ms = lease.expires_ms.saturating_add(EXPIRY_MARGIN_MS);
    let call = async move {
        pool.run(Job::Renew { expires_ms }, &user.account, &role.renew_statements.0)
            .await
            .map(drop)
            .map_err(not_renewed)
    };
    view.prepare(|_| Ok(Preparation::new(call).at(&lease.terms.server)))
}

fn renewable(lease: &SecretLease, view: &mut MountView) -> Result<(User, Role), ApiError> {
    let user: User = view.leased(lease)?;
    match Role::load(&user.role, view)? {
        Some(role) if role.db_name == lease.terms.server => Ok((user, role)),
        Some(_) => Err(not_renewed("the role has another connection now; request new credentials")),
        None => {
            Err(not_renewed(format!("error during renew: could not find role with name {:?}", user.role)))
        }
    }
}

fn not_renewed(reason: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("failed to renew entry: {reason}"))
}

/// Ends the access of a user, and drops it.
pub fn revoke(lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
    let (mut user, server): (User, _) = (view.leased(lease)?, lease.terms.server.as_str());
    // An operator can repair statements that fail.
    if let Some(role) = Role::load(&user.role, view)?.filter(|role| role.db_name == server) {
        user.revocation_statements = role.revocation_statements;
        user.rollback_statements = role.rollback_statements;
    }
    let servers = Servers::of(server, &user.server, view)?;
    let is_pending = lease.unsettled_until_ms > 0 || *user.sighting == Sighting::Pending;
    let must_look =
        !is_pending && *user.sighting == Sighting::Unknown && view.feature_level() >= SIGHTING_LEVEL;
    // Statements that have succeeded must not run again because their role or connection has changed.
    view.unbind_all();
    view.prepare(|view| {
        // The result of a look-up is obsolete as soon as it is stored.
        view.leased::<User>(lease)?;
        let call = revoke_or_find(user.clone(), servers, is_pending, must_look);
        Ok(Preparation::new(async { call.await.map_err(|error| ApiError::Internal(error.to_string())) }))
    })?;
    let Some(sighting) = view.prepared::<Option<Sighting>>()? else { return Ok(()) };
    view.set_leased(lease, &User { sighting: Added(sighting), ..user })?;
    Err(view.commit_and_run_again())
}

/// Revokes a user. With `must_look`, it only returns the user if it finds it.
///
/// The caller stores that first. Otherwise a retry after the drop could not know that the user existed.
async fn revoke_or_find(
    user: User,
    servers: Servers,
    is_pending: bool,
    must_look: bool,
) -> Result<Option<Sighting>, Error> {
    let mut sighting = user.sighting.0;
    if must_look {
        sighting = servers.find(&user.account).await?;
        if sighting != Sighting::NotFound {
            return Ok(Some(sighting));
        }
    }
    let (job, statements) = match is_pending {
        false => (Job::Revoke(&sighting), user.revocation_statements),
        true if user.rollback_statements.0.is_empty() => (Job::RollBack, user.revocation_statements),
        true => (Job::RollBack, user.rollback_statements),
    };
    servers.revoke(job, &user.account, &statements.0).await.map(|()| None)
}
