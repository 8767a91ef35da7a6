//! `config/rotate-root`: replaces the password of `binddn` with one that only the vault knows.
//!
//! The directory and the vault cannot change in one step. So the new password is first committed as
//! pending, then sent to the directory, and then it replaces the old one. Logins try both. Whenever
//! the leader fails, the vault has a password that works.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::future::BoxFuture;
use zeroize::Zeroizing;

use super::{
    config::{self, Config},
    connection::Connection,
    directory::{Directory, Question, Unavailable, account_refused},
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields},
    secret::{SecretString, random_array},
    state::Preparation,
};

/// Name of the task that completes an interrupted rotation.
pub const TASK: &str = "rotation";
/// Delay of the task. It is longer than the time limit of the request's calls to the directory.
const TASK_DELAY_MS: u64 = 60_000;

pub fn rotate_root(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut config = Config::load(view)?;
    if !config.has_account() {
        return Err(ApiError::invalid("auth is not using authenticated search, no root to rotate"));
    }
    view.begin_external_change()?;
    if config.pending_bindpass.is_none() {
        let random = Zeroizing::new(random_array::<48>());
        config.pending_bindpass = Some(SecretString::new(URL_SAFE_NO_PAD.encode(random.as_slice())));
        view.put(&config::PATH, &config)?;
        view.schedule(view.now_ms() + TASK_DELAY_MS, &[TASK])?;
        return Err(view.commit_and_run_again());
    }
    finish(config, Rotation { may_change: true }, view)?;
    view.cancel(&[TASK])?;
    let mount = request.mount.path.clone();
    view.after_commit(move || tracing::info!(mount, "the password of binddn was rotated"));
    Ok(ResponseBody::NoContent)
}

/// Makes the pending password the current one if the directory has it.
///
/// Otherwise it stays pending, because a delayed request could still reach the directory.
pub fn run_task(view: &mut MountView) -> Result<(), ApiError> {
    let config = Config::load(view)?;
    match config.pending_bindpass {
        Some(_) => finish(config, Rotation { may_change: false }, view),
        None => Ok(()),
    }
}

fn finish(mut config: Config, rotation: Rotation, view: &mut MountView) -> Result<(), ApiError> {
    view.prepare(|view| {
        let directory = Directory::load(view)?;
        Ok(Preparation::new(async move {
            let settings = &directory.config.settings;
            let urls = if settings.rotation_url.is_empty() { &settings.url } else { &settings.rotation_url };
            let _alone = directory.rotation.lock().await;
            // Return a failure inside `Ok`. It is then discarded if another rotation has ended meanwhile.
            Ok(directory.ask(urls, &rotation).await)
        }))
    })?;
    let is_changed = view.prepared::<Result<bool, Unavailable>>()?.map_err(|failure| {
        let reason = failure.reason;
        ApiError::Internal(format!("ldap operation failed: {reason}. No password is lost; try again"))
    })?;
    if let Some(pending) = config.pending_bindpass.take().filter(|_| is_changed) {
        config.bindpass = pending;
        view.put(&config::PATH, &config)?;
        view.after_commit(|| metrics::counter!("keystead_ldap_rotations_total").increment(1));
    }
    Ok(())
}

/// Asks whether the directory has the pending password.
struct Rotation {
    /// Whether to set the pending password if the directory does not have it.
    may_change: bool,
}

impl Question for Rotation {
    type Answer = bool;

    fn ask<'a>(
        &'a self,
        config: &'a Config,
        connection: &'a mut Connection,
    ) -> BoxFuture<'a, Result<bool, Unavailable>> {
        Box::pin(async move {
            let Some(new) = &config.pending_bindpass else { return Ok(false) };
            let (name, old, new) = (&config.settings.binddn, config.bindpass.expose(), new.expose());
            // Try the new password first, because Active Directory accepts an old password for a while.
            match connection.bind(name, new).await {
                Ok(()) => return Ok(true),
                Err(error) if !error.is_bad_credentials() => return Err(account_refused(error)),
                Err(_) if !self.may_change => return Ok(false),
                Err(_) => {}
            }
            let change = async {
                connection.bind(name, old).await.map_err(account_refused)?;
                let changed = match config.settings.schema.as_str() {
                    "ad" => connection.replace_unicode_password(name, new).await,
                    _ => connection.change_password(old, new).await,
                };
                changed.map_err(|error| {
                    Unavailable::new("binddn", format!("the change of the password failed: {error}"))
                })
            };
            let changed = change.await;
            // Check also after a failure. Each version of the configuration has its own lock, so
            // another request may have set the same password meanwhile.
            if let Err(error) = connection.bind(name, new).await {
                changed?;
                return Err(account_refused(error));
            }
            Ok(true)
        })
    }
}
