//! `migrate vault`: copies the data of a HashiCorp Vault or OpenBao server into a Keystead cluster.
//!
//! Both servers run, and the source is only read, except with `-allow-key-export`.
//! The command keeps no state: it compares both servers and copies what the target lacks, so an
//! interrupted run is continued by a second one. A run that has written ends with a second
//! [`Pass`] over the same items, which only compares. Every write goes through
//! [`Migration::apply`], which decides whether the flags permit it.
//!
//! Each field that is read from the source is copied and compared, or is reported. The code lists
//! only the exceptions, such as creation times, so a new field of Vault is never lost in silence.
//!
//! - [`api`] sends requests to one of the two servers.
//! - [`kv`] copies the secrets of KV version 1 and 2.
//! - [`transit`] copies keys, and [`round_trip`] proves them.
//! - [`certificates`] copies the roles and settings of `pki` and `ssh`.
//! - [`databases`] copies the connections and roles of `database`.
//! - [`mounts`] copies secrets engines and auth methods with their settings.
//! - [`documents`] copies policies, roles and quotas.
//! - [`identity`] copies entities and groups, [`aliases`] their aliases, and [`mfa`] login MFA.
//! - [`logins`] copies the methods that ask other servers.
//! - [`rules`] reports the rules of policies that grant something else in the target.
//! - [`uncopied`] reports restrictions of the source that this command does not copy.
//! - [`selection`] has the paths of `-path`.
//! - [`report`] counts what was copied and lists what was not.

mod aliases;
mod api;
mod certificates;
mod databases;
mod documents;
mod identity;
mod kv;
mod logins;
mod mfa;
mod mounts;
mod report;
mod round_trip;
mod rules;
mod selection;
mod transit;
mod uncopied;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;

use futures_util::{Stream, TryStreamExt as _, stream};
use keystead_tls::ClientTls;
use serde_json::Value;
use zeroize::Zeroizing;

use super::operator::raft::snapshot::ProgressDisplay;
use crate::{
    cli::{Command, Error, Invocation, Outcome, RequestError, RequestMode, Ui, WithFlags, exit, flags},
    client::{Address, Cause, Client, ClientConfig, Scheme, Token},
    policy::Rule,
};
use api::Api;
use report::Report;
use selection::Selection;

/// Number of secrets that are copied at the same time.
const PARALLEL: usize = 16;

/// Maximum size in bytes of the listing of one folder of the source.
const MAX_LISTING_BYTES: usize = 1 << 30;

/// Definitions of `migrate` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "migrate",
        synopsis: "Copies data from another server",
        about: "Copies data from another server.",
        ..Command::DEFAULT
    },
    Command {
        name: "migrate vault",
        synopsis: "Copies the data of a HashiCorp Vault or OpenBao server",
        arguments: "[options] -from=ADDRESS",
        about: "Copies the data of a running HashiCorp Vault or OpenBao server into this cluster:\n\n    \
                $ export VAULT_FROM_TOKEN=...\n    \
                $ {program} migrate vault -from=https://old.example:8200 -from-ca-cert=old-ca.pem\n\n\
                It copies kv secrets and transit keys with all versions, policies, entities and groups, the \
                roles of auth methods and CAs, database connections and roles, quotas, and the settings of \
                mounts. Only -allow-key-export changes the source. At the \
                end it compares both servers, and lists each difference and each restriction of the source that it \
                cannot copy.\n\n\
                Run the command again to continue after an interruption, or to copy what was added to the source \
                since. Data that differ in this cluster are kept. To replace them, name them:\n\n    \
                $ {program} migrate vault -from=https://old.example:8200 -force -path=secret/app\n\n\
                The exit code is 0 if both servers agree, and 2 if something is left to do.",
        run: Some(&WithFlags(run)),
        ..Command::DEFAULT
    },
];

/// The difference of an item that only the source has.
const MISSING: &str = "the target lacks it";

/// The reason for an item that only the target has. The command cannot tell whether the source has
/// deleted the item, so it keeps the item.
const ONLY_IN_TARGET: &str = "only the target has it; delete it there if it was deleted in the source";

/// One walk over all selected items.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// Copies the items.
    Copy,
    /// Lists what `Copy` would do.
    DryRun,
    /// Lists the differences that remain after `Copy`.
    Compare,
}

/// A write to the target, with the difference that it removes.
enum Change {
    /// The target loses nothing.
    Add(&'static str),
    /// The target loses a value that may be newer. This needs `-force`.
    Replace(String),
    /// The target loses versions of a secret. This needs `-force` and the path of the secret.
    Discard(String),
}

/// Result of copying one item, such as a secret.
enum CopyResult {
    /// The item was created or changed in the target.
    Copied,
    /// The item had this difference in the target, and was replaced.
    Replaced(String),
    /// The target has the same item already.
    Unchanged,
    /// The item was not copied, for this reason.
    Failed(String),
}

/// Returns the result for an item that the source does not have.
fn only_in_target(is_in_target: bool) -> CopyResult {
    if is_in_target { CopyResult::Failed(ONLY_IN_TARGET.to_owned()) } else { CopyResult::Unchanged }
}

/// State of a running `migrate vault` command.
struct Migration<'a, 'u> {
    source: Api,
    target: Api,
    force: bool,
    allows_key_export: bool,
    selection: Selection,
    pass: Cell<Pass>,
    /// The auth methods of the source, by their accessors.
    accessors: RefCell<BTreeMap<String, identity::SourceMount>>,
    /// The groups of the source that this pass has read, without their entities, by their ids.
    groups: RefCell<BTreeMap<String, Value>>,
    /// The templated rules that are not reported yet, each with the name of its policy.
    templated: RefCell<Vec<(String, Rule)>>,
    has_written: Cell<bool>,
    report: RefCell<Report>,
    display: RefCell<(&'a mut Ui<'u>, ProgressDisplay)>,
}

flags! {
    struct MigrateFlags {
        from: Option<String> => "Address of the server whose data are copied.",
        from_token: Option<String> =>
            "Token for that server. Other users of this machine can see it here: prefer VAULT_FROM_TOKEN or \
             the prompt.",
        from_ca_cert: Option<String> => "PEM file with trusted CA certificates for that server.",
        dry_run: bool => "Write nothing. List what would be copied or replaced.",
        path: Vec<String> =>
            "Copy and compare only this item, with its path as in the report. A path that ends with a slash \
             selects everything below it. This can be specified multiple times.",
        force: bool =>
            "Replace the items of -path that differ in this cluster, even if they are newer. Versions of a \
             secret that only this cluster has are discarded only if -path names the secret itself. A \
             transit key is never replaced, only its settings.",
        allow_key_export: bool =>
            "Set exportable and allow_plaintext_backup on the transit keys of the source that have to be \
             copied. This cannot be undone. The copies of these keys do not get the settings.",
    }
}

fn run(invocation: &mut Invocation<'_, '_>, flags: &MigrateFlags) -> Outcome {
    invocation.expect_args(0)?;
    if invocation.request_mode != RequestMode::Send {
        let text =
            "This command sends many requests, so it does not support -output-curl-string and -output-policy";
        return Err(Error::new(text));
    }
    let (force, is_dry_run) = (flags.force, flags.dry_run);
    let selection = Selection::new(&flags.path.iter().map(String::as_str).collect::<Vec<_>>());
    if force && !is_dry_run && selection.is_everything() {
        return Err(Error::new(
            "-force needs -path, because it replaces data that can be newer than those of the source. \
             -force -dry-run lists everything that differs",
        ));
    }
    let source = open_source(invocation, flags)?;
    let (target, runtime) = invocation.session()?.into_client();
    let migration = Migration {
        source: Api(source),
        target: Api(target),
        force,
        allows_key_export: flags.allow_key_export,
        selection,
        pass: Cell::new(if is_dry_run { Pass::DryRun } else { Pass::Copy }),
        accessors: RefCell::default(),
        groups: RefCell::default(),
        templated: RefCell::default(),
        has_written: Cell::new(false),
        report: RefCell::default(),
        display: RefCell::new((&mut *invocation.ui, ProgressDisplay::new("Checked"))),
    };
    if let Err((context, error)) = runtime.block_on(migration.check_servers()) {
        return Err(Error::api(context, &error));
    }
    let outcome = runtime.block_on(Box::pin(migration.copy_and_compare()));
    let Migration { report, display, selection, .. } = migration;
    display.into_inner().0.progress("");
    let report = report.into_inner();
    let is_complete = outcome.is_ok() && report.is_complete();
    let (ui, format) = invocation.printer();
    let result = match (is_complete, selection.is_everything()) {
        (true, true) => "The servers agree.",
        (true, false) => "The servers agree in the selected paths. Nothing else was compared.",
        (false, _) if outcome.is_err() => "The servers were not compared completely.",
        (false, _) if is_dry_run => "The servers differ. This dry run has changed nothing.",
        (false, _) => "The servers differ. Solve the items to do, and run the command again.",
    };
    let printed = report.print(ui, format, is_complete, result);
    let code = invocation.report(printed);
    outcome.map_err(|error| {
        let advice = "A token has expired or lacks permissions. That of the source needs `read`, `list` and \
                      `sudo` on `*`; use a root token for this cluster.";
        Error::api("The migration stopped. Run the command again to continue it", &error)
            .with_advice((error.status() == Some(403)).then(|| advice.to_owned()))
    })?;
    exit(if is_complete { code } else { 2 })
}

/// Creates the client for the source.
/// It uses the namespace, the proxies and the timeout of the command.
fn open_source(invocation: &mut Invocation<'_, '_>, flags: &MigrateFlags) -> Outcome<Client> {
    let Some(address) = flags.from.clone() else {
        return Err(Error::new("Set -from to the address of the old server"));
    };
    let token = source_token(invocation, flags)?;
    let config = || -> Result<ClientConfig, String> {
        let settings = invocation.settings();
        let mut config = ClientConfig::new(Address::parse(&address).map_err(|error| error.to_string())?);
        config.token = Some(token);
        config.namespace = settings.namespace();
        config.timeout = settings.timeout()?;
        config.max_response_bytes = MAX_LISTING_BYTES;
        config.proxies = settings.environment.proxies()?.into();
        if config.address.scheme() == Scheme::Https {
            let ca_file = flags.from_ca_cert.as_deref().map(Into::into);
            let tls = ClientTls { ca_file, ..ClientTls::default() };
            config.tls = Some(tls.build().map_err(|error| error.to_string())?);
        }
        Ok(config)
    };
    config().and_then(|config| Client::new(config).map_err(|error| error.to_string())).map_err(Error::new)
}

/// Returns the token for the source: from the flag, the environment, or the prompt.
fn source_token(invocation: &mut Invocation<'_, '_>, flags: &MigrateFlags) -> Outcome<Token> {
    let given = flags.from_token.as_deref().or(invocation.environment.non_empty("FROM_TOKEN"));
    if let Some(token) = given {
        return Ok(Token::new(token));
    }
    let answer = match invocation.ui.is_interactive() && !invocation.http.non_interactive {
        true => invocation.ui.ask_hidden("Token of the source (will be hidden): ", false).ok(),
        false => None,
    };
    let token = answer.map(|token| Zeroizing::new(token.trim().to_owned())).filter(|token| !token.is_empty());
    match token {
        Some(token) => Ok(Token::new(token.as_str())),
        None => Err(Error::new("Set VAULT_FROM_TOKEN to a token of the source")),
    }
}

/// Adds the remedy for an untrusted certificate. The usual hint names the flag for the target.
fn with_source_hint(error: RequestError) -> RequestError {
    match error {
        RequestError::Client(cause) if cause.known_cause() == Some(Cause::UnknownIssuer) => {
            RequestError::Unreadable(format!(
                "{cause}\n\nSet -from-ca-cert to the file with the CA certificate of the source."
            ))
        }
        error => error,
    }
}

impl Migration<'_, '_> {
    /// Checks the addresses and tokens of both servers.
    /// An error contains the name of the failed operation.
    async fn check_servers(&self) -> Result<(), (&'static str, RequestError)> {
        let source = self.source.check().await;
        let source = source.map_err(|error| ("Error connecting to the source", with_source_hint(error)))?;
        let target = self.target.check().await.map_err(|error| ("Error connecting to the target", error))?;
        if source.cluster_id.is_some() && source.cluster_id == target.cluster_id {
            let text = "-from and -address are the same cluster; set -address or VAULT_ADDR to the new one";
            return Err(("Nothing was copied", RequestError::Unreadable(text.to_owned())));
        }
        // The shell of a Vault operator usually has the address and the token of the old server.
        if !target.version.contains("+keystead") {
            let text = "the target is not Keystead; set -address or VAULT_ADDR to the new cluster, and -from \
                        to the old server";
            return Err(("Nothing was copied", RequestError::Unreadable(text.to_owned())));
        }
        Ok(())
    }

    /// Copies the selected items, and compares both servers.
    /// A pass that has not written anything is such a comparison already.
    async fn copy_and_compare(&self) -> Result<(), RequestError> {
        self.copy_all().await?;
        if self.has_written.get() {
            self.pass.set(Pass::Compare);
            self.copy_all().await?;
        }
        self.report_uncopied().await?;
        for path in self.selection.unused() {
            self.report(
                path,
                "-path selects nothing on both servers; a folder ends with a slash, and no path has data/ or *",
            );
        }
        Ok(())
    }

    async fn copy_all(&self) -> Result<(), RequestError> {
        // Policies and aliases need the accessors of the mounts. Roles come after the identities,
        // because a login before would create a second entity, without the restrictions of the first.
        let methods = self.copy_auth_mounts().await?;
        self.map_accessors().await?;
        self.copy_policies().await?;
        self.copy_secrets_engines().await?;
        Box::pin(self.copy_identities()).await?;
        Box::pin(self.copy_mfa()).await?;
        for (kind, mount) in methods {
            Box::pin(self.copy_roles(&kind, &mount)).await?;
        }
        self.copy_audited_headers().await?;
        self.copy_quotas().await
    }

    /// Runs `write` if the pass and the flags permit this change of the item at `path`.
    /// Otherwise returns the difference with its remedy.
    async fn apply(
        &self,
        path: &str,
        change: Change,
        write: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<CopyResult, RequestError> {
        let (difference, result) = match change {
            Change::Replace(difference) if !(self.force && self.selection.contains(path)) => {
                return Ok(CopyResult::Failed(format!("{difference}; -force with -path replaces it")));
            }
            Change::Discard(difference) if !(self.force && self.selection.names(path)) => {
                let remedy = "-force discards these data if -path names this secret itself";
                return Ok(CopyResult::Failed(format!("{difference}; {remedy}")));
            }
            Change::Add(difference) => (difference.to_owned(), CopyResult::Copied),
            Change::Replace(difference) | Change::Discard(difference) => {
                (difference.clone(), CopyResult::Replaced(difference))
            }
        };
        let consequence = match self.pass.get() {
            Pass::Copy => {
                self.has_written.set(true);
                return Box::pin(write).await.map(|()| result);
            }
            Pass::DryRun if matches!(result, CopyResult::Copied) => "it would be copied",
            Pass::DryRun => "it would be replaced",
            Pass::Compare => "found after the copy; run the command again",
        };
        Ok(CopyResult::Failed(format!("{difference}; {consequence}")))
    }

    /// Adds a row to the report, and returns its index.
    fn add_row(&self, kind: &'static str, path: &str) -> usize {
        self.report.borrow_mut().add_row(kind, path)
    }

    /// Waits until one item is copied, and adds the result to a row of the report.
    ///
    /// # Errors
    /// Only if a server no longer responds.
    async fn count(
        &self,
        row: usize,
        path: &str,
        copy: impl Future<Output = Result<CopyResult, RequestError>>,
    ) -> Result<(), RequestError> {
        let result = match Box::pin(copy).await {
            Err(error) if api::is_outage(&error) => return Err(error),
            Err(error) => CopyResult::Failed(error.cause()),
            Ok(result) => result,
        };
        let done = self.report.borrow_mut().add_result(self.pass.get(), row, path, result);
        let (ui, progress) = &mut *self.display.borrow_mut();
        progress.update(ui, done, "items");
        Ok(())
    }

    /// Reports an item that this command cannot copy, so that the operator has to create it.
    fn report(&self, path: &str, reason: impl Into<String>) {
        self.report.borrow_mut().add_to_do(path, reason.into());
    }

    /// Like [`report`](Self::report), but only if `-path` selects the item.
    fn report_if_selected(&self, path: &str, reason: impl Into<String>) {
        if self.selection.contains(path) {
            self.report(path, reason);
        }
    }

    /// Adds a remark that needs no action to the report.
    fn note(&self, path: &str, text: impl Into<String>) {
        self.report.borrow_mut().add_note(path, text.into());
    }

    /// Reports each field of an object of the source that has a value and is not in `known`.
    fn report_unknown(&self, path: &str, object: &Value, known: &[&str]) {
        for (name, value) in object.as_object().into_iter().flatten() {
            if !known.contains(&name.as_str()) && !documents::is_default(value) {
                self.report(path, format!("the field {name} is not copied; check whether clients need it"));
            }
        }
    }

    /// Waits for a read. If a server refuses it, reports `path` and returns `None`.
    ///
    /// # Errors
    /// Only if a server no longer responds.
    async fn or_report<T>(
        &self,
        path: &str,
        read: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<Option<T>, RequestError> {
        match Box::pin(read).await {
            Ok(value) => Ok(Some(value)),
            Err(error) if api::is_outage(&error) => Err(error),
            Err(error) => {
                self.report(path, format!("cannot be read: {}", error.cause()));
                Ok(None)
            }
        }
    }

    /// Returns the sorted names that one of the servers lists at `path`, if the selection reaches
    /// this folder. `folder` is its path in the report.
    async fn names(&self, folder: &str, path: &str) -> Result<Vec<String>, RequestError> {
        if !self.selection.reaches(folder) {
            return Ok(Vec::new());
        }
        let both = async { Ok([self.source.list(path).await?, self.target.list(path).await?].concat()) };
        let mut names = self.or_report(folder, both).await?.unwrap_or_default();
        names.sort_unstable();
        names.dedup();
        // A server would normalize such a path and return another folder.
        names.retain(|name| {
            let is_odd = matches!(name.trim_end_matches('/'), "" | "." | "..");
            if is_odd {
                self.report(&format!("{folder}{name}"), "a path with this name cannot be requested");
            }
            !is_odd
        });
        Ok(names)
    }

    /// Streams the selected keys that one of the servers has in a mount.
    /// `area` is the path below the mount that lists them.
    /// Only the listings of the current folder and its parents are in memory.
    fn keys<'a>(
        &'a self,
        mount: &'a str,
        area: &'a str,
    ) -> impl Stream<Item = Result<String, RequestError>> + 'a {
        let unread = vec![vec![String::new()].into_iter()];
        stream::try_unfold(unread, move |mut unread| async move {
            while let Some(listing) = unread.last_mut() {
                let Some(key) = listing.next() else {
                    unread.pop();
                    continue;
                };
                let item = format!("{mount}{key}");
                if item.ends_with('/') {
                    let names = self.names(&item, &format!("{mount}{area}{key}")).await?;
                    let keys: Vec<_> = names.into_iter().map(|name| format!("{key}{name}")).collect();
                    unread.push(keys.into_iter());
                } else if self.selection.contains(&item) {
                    return Ok(Some((key, unread)));
                }
            }
            Ok(None)
        })
    }

    /// Copies the selected secrets of a mount, several at a time, and counts them in a new row.
    /// `area` is the path below the mount that lists them.
    async fn copy_keys<F>(
        &self,
        kind: &'static str,
        mount: &str,
        area: &str,
        copy: impl Fn(String) -> F,
    ) -> Result<(), RequestError>
    where
        F: Future<Output = Result<CopyResult, RequestError>>,
    {
        let (row, copy) = (self.add_row(kind, mount), &copy);
        let one = |key: String| async move {
            let path = format!("{mount}{key}");
            self.count(row, &path, copy(key)).await
        };
        self.keys(mount, area).try_for_each_concurrent(PARALLEL, one).await
    }
}
