//! `sys/rekey` and `sys/rekey-recovery-key`: replaces the key shares if their holders approve.
//!
//! New unseal keys come with a new root key.
//! If the outcome of the log entry is unknown, the response says so and still contains the new
//! shares, because they may be the only valid ones. If the leader crashes between the entry and the
//! response, the new shares are lost. `require_verification` prevents that: the entry is written
//! only after the new shares were entered once.

use std::time::Duration;

use keystead_client::documents::{RekeyResult, RekeyStatus, VerificationResult, VerificationStatus, to_map};
use keystead_raft::{Consensus as _, ProposeOutcome};
use keystead_storage::{Txn, Version, Write};
use serde_json::{Map, Value};

use super::{
    share_quorum::{KeyHolders, ShareQuorum},
    with_warning,
};
use crate::{
    core::{
        node::{RekeyRequest, RekeyTarget},
        sys::seal::share_backup::{self, ShareBackup},
    },
    logical::{ApiError, new_request_id},
    node::{
        VaultKeys, VaultNode,
        init::{check_share_numbers, encode_shares},
    },
    seal::{EncodedShares, InitParams, NewRootKey, PgpKey, SealConfig, Share, parse_share_holder_keys},
    secret::SecretString,
    state::records,
};

/// Maximum time to wait for the outcome of a log entry after this node has lost leadership.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const UNKNOWN: &str = "it is unknown whether the new keys took effect: keep them and the previous ones, until one of \
                       the two sets has unsealed a restarted node";

/// A pending replacement of the key shares, with the shares that were entered to approve it.
pub struct Rekey {
    target: RekeyTarget,
    quorum: ShareQuorum,
    params: InitParams,
    holders: Vec<PgpKey>,
    /// Whether to store the encrypted shares, so that clients with a token can read them.
    backup: bool,
    verify: bool,
    made: Option<UnverifiedShares>,
}

/// New shares that were returned to the client, but must be entered once before they take effect.
struct UnverifiedShares {
    change: Change,
    /// Version of the seal configuration that the change replaces.
    version: Version,
    quorum: ShareQuorum,
    /// The encrypted shares, if they will be stored.
    backup: Option<ShareBackup>,
}

enum Change {
    Root(NewRootKey),
    Recovery(SealConfig),
}

impl Change {
    fn config(&self) -> &SealConfig {
        match self {
            Self::Root(new) => &new.config,
            Self::Recovery(config) => config,
        }
    }
}

fn key_holders(target: RekeyTarget) -> KeyHolders {
    match target {
        RekeyTarget::Barrier => KeyHolders::Unseal,
        RekeyTarget::Recovery => KeyHolders::Recovery,
    }
}

/// Checks that the vault has shares of this kind.
fn check(target: RekeyTarget, config: &SealConfig) -> Result<(), ApiError> {
    match (target, KeyHolders::of(config)) {
        (RekeyTarget::Barrier, KeyHolders::Recovery) => Err(ApiError::invalid(
            "this vault has auto-unseal: replace its recovery keys with the target recovery (sys/rekey-recovery-key), and its break-glass keys with sys/break-glass",
        )),
        (RekeyTarget::Recovery, KeyHolders::Unseal) => {
            Err(ApiError::invalid("recovery rekeying not supported"))
        }
        _ => Ok(()),
    }
}

impl VaultNode {
    /// Starts, approves, verifies or cancels a replacement of the key shares, on the leader.
    /// `has_token` is true if the client sent a valid token.
    pub(in crate::node) async fn change_shares(
        &self,
        target: RekeyTarget,
        request: RekeyRequest,
        has_token: bool,
    ) -> Result<Map<String, Value>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        let mut current = self.key_holders.rekey.lock().await;
        let term = replica.leadership().borrow().term;
        let (config, version) = self.current_seal_config(keys.root())?;
        // A request for recovery keys must not end a rekey of the unseal keys.
        if target == RekeyTarget::Recovery {
            check(target, &config)?;
        }
        // A seal migration changes the kind of shares.
        current.take_if(|rekey| rekey.quorum.term() != term || check(rekey.target, &config).is_err());
        if current.as_ref().is_some_and(|rekey| rekey.target != target) {
            return match request {
                RekeyRequest::Status => Ok(status(None, &config, target, has_token)),
                RekeyRequest::Cancel { .. } => Ok(Map::new()),
                _ => check(target, &config).map(|()| Map::new()),
            };
        }
        match request {
            RekeyRequest::Status => Ok(status(current.as_ref(), &config, target, has_token)),
            RekeyRequest::Begin { shares, threshold, pgp_keys, backup, verify } => {
                check(target, &config)?;
                let in_progress = || ApiError::invalid("rekey already in progress");
                if current.is_some() {
                    return Err(in_progress());
                }
                // Parsing PGP keys takes a while. Release the lock, so that other clients can read
                // the status.
                drop(current);
                let numbers = (shares, threshold);
                let started = begin(target, &config, term, numbers, &pgp_keys, (backup, verify)).await?;
                current = self.key_holders.rekey.lock().await;
                if current.is_some() {
                    return Err(in_progress());
                }
                let started = Rekey { quorum: started.quorum.started_by(has_token), ..started };
                tracing::info!(target = target.name(), nonce = started.quorum.nonce(), "a rekey was started");
                // The client that starts the rekey gets the nonce.
                Ok(status(Some(&*current.insert(started)), &config, target, true))
            }
            RekeyRequest::Cancel { nonce } => {
                if let Some(rekey) = &*current {
                    match &rekey.made {
                        None => rekey.quorum.authorize_discard(&nonce, has_token)?,
                        Some(made) => rekey
                            .quorum
                            .authorize_cancel(&nonce, has_token)
                            .or_else(|_| made.quorum.authorize_cancel(&nonce, has_token))?,
                    }
                    tracing::info!(target = target.name(), "a rekey was cancelled");
                }
                if let Some(rekey) = current.take() {
                    self.remove_unverified_backup(&rekey, &keys).await;
                }
                Ok(Map::new())
            }
            RekeyRequest::Update { key, nonce } => {
                let Some(mut rekey) = current.take() else {
                    return Err(ApiError::invalid(format!("no {} rekey in progress", target.name())));
                };
                let given = EnteredShare { key, nonce, has_token };
                let (result, done) = self.approve_rekey(&mut rekey, (&config, version), &given, &keys).await;
                *current = (!done).then_some(rekey);
                result
            }
            RekeyRequest::Verification => Ok(verification(verifying(&mut current)?, has_token)),
            RekeyRequest::RestartVerification { nonce } => {
                let rekey = verifying(&mut current)?;
                let Some(made) = &mut rekey.made else { return Err(not_verifying()) };
                made.quorum.authorize_cancel(&nonce, has_token)?;
                made.quorum.reset_nonce();
                Ok(verification(rekey, true))
            }
            RekeyRequest::Verify { key, nonce } => {
                verifying(&mut current)?;
                let Some(mut rekey) = current.take() else { return Err(not_verifying()) };
                let given = EnteredShare { key, nonce, has_token };
                let (result, done) = self.verify_shares(&mut rekey, &given, &keys).await;
                *current = (!done).then_some(rekey);
                result
            }
        }
    }

    /// Adds a current share, and creates the new shares when there are enough.
    /// Also returns whether the rekey is complete.
    async fn approve_rekey(
        &self,
        rekey: &mut Rekey,
        (config, version): (&SealConfig, Version),
        given: &EnteredShare,
        keys: &VaultKeys,
    ) -> (Result<Map<String, Value>, ApiError>, bool) {
        if let Some(made) = &rekey.made {
            let nonce = made.quorum.nonce_for(given.has_token);
            return (
                Err(ApiError::invalid(format!(
                    "rekey operation already finished; verification must be performed; nonce for the verification operation is {nonce:?}"
                ))),
                false,
            );
        }
        match rekey.quorum.add_share(config, &given.key, &given.nonce, given.has_token) {
            Ok(false) => return (Ok(status(Some(rekey), config, rekey.target, true)), false),
            Ok(true) => {}
            Err(refused) => return (Err(refused), false),
        }
        let made = rekey.quorum.verify_shares(config).and_then(|()| make(rekey, config, keys));
        rekey.quorum.forget_shares();
        let (change, shares) = match made {
            Ok(made) => made,
            Err(error) => return (Err(error), false),
        };
        let out = match encode_shares(&shares, &rekey.holders) {
            Ok(out) => out,
            Err(error) => return (Err(error), false),
        };
        let (target, term) = (rekey.target, rekey.quorum.term());
        let backup = rekey.backup.then(|| backup_of(rekey, &out));
        if !rekey.verify {
            let kept = backup.map(|backup| backup.write(target, keys.barrier())).transpose();
            let kept = match kept {
                Ok(kept) => kept.into_iter().collect(),
                Err(error) => return (Err(error), false),
            };
            let done = self.apply_rekey(target, change, (version, kept), term).await;
            let over = done.is_ok();
            return (done.map(|warning| with_warning(completed(rekey, &out, None), warning)), over);
        }
        // Store the backup first, so that no shares are returned without it.
        if let Some(backup) = &backup
            && let Err(error) = self.store_unverified_backup(backup, target, keys, term).await
        {
            return (Err(error), false);
        }
        let key_holders = key_holders(rekey.target);
        let Some(set) = key_holders.share_set(change.config()) else {
            return (Err(ApiError::internal("creating shares", &"there are none")), false);
        };
        let quorum = ShareQuorum::new("rekey verification", key_holders, set, term);
        let answer = completed(rekey, &out, Some(quorum.nonce()));
        tracing::info!(target = rekey.target.name(), "new shares were returned and must be verified");
        rekey.made = Some(UnverifiedShares { change, version, quorum, backup });
        (Ok(answer), false)
    }

    /// Stores the encrypted new shares in addition to the current ones.
    async fn store_unverified_backup(
        &self,
        backup: &ShareBackup,
        target: RekeyTarget,
        keys: &VaultKeys,
        term: u64,
    ) -> Result<(), ApiError> {
        let write = backup.write_unverified(target, keys.barrier(), term)?;
        self.write_backup(write)
            .await
            .map_err(|error| ApiError::internal("storing a backup of the new shares", &error))
    }

    /// Removes the backup of new shares that will not take effect.
    async fn remove_unverified_backup(&self, rekey: &Rekey, keys: &VaultKeys) {
        if !(rekey.backup && rekey.verify) {
            return;
        }
        let forgotten = match share_backup::forget_unverified(rekey.target, keys.barrier()) {
            Ok(write) => self.write_backup(write).await,
            Err(error) => Err(error.to_string()),
        };
        // In the next Raft term the backup is ignored anyway.
        if let Err(error) = forgotten {
            tracing::warn!(error, "the backup of unused shares was not removed; the next leader ignores it");
        }
    }

    async fn write_backup(&self, write: Write) -> Result<(), String> {
        let replica = self.replica().ok_or("replication has stopped")?;
        let txn = Txn { request_id: new_request_id(), writes: vec![write], ..Txn::default() };
        match replica.propose(txn).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => Ok(()),
            Ok(ProposeOutcome::Conflict { .. }) => {
                Err("the log entry conflicted with another one".to_owned())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Cancels a pending rekey, because this node is about to be sealed.
    pub(in crate::node) async fn cancel_rekey(&self) {
        let Some(keys) = self.keys.current() else { return };
        // An operation that holds the lock ends by itself, because it needs leadership.
        let rekey = self.key_holders.rekey.try_lock().ok().and_then(|mut rekey| rekey.take());
        if let Some(rekey) = rekey {
            self.remove_unverified_backup(&rekey, &keys).await;
        }
    }

    /// Adds a new share to verify it. When there are enough, the new shares take effect.
    /// Also returns whether the rekey is complete.
    async fn verify_shares(
        &self,
        rekey: &mut Rekey,
        given: &EnteredShare,
        keys: &VaultKeys,
    ) -> (Result<Map<String, Value>, ApiError>, bool) {
        let Some(made) = &mut rekey.made else { return (Err(not_verifying()), false) };
        let (config, quorum) = (made.change.config(), &mut made.quorum);
        match quorum.add_share(config, &given.key, &given.nonce, given.has_token) {
            Ok(false) => return (Ok(verification(rekey, true)), false),
            Ok(true) => {}
            Err(refused) => return (Err(refused), false),
        }
        if let Err(error) = quorum.verify_shares(config) {
            return (Err(error), false);
        }
        let Some(UnverifiedShares { change, version, quorum, backup }) = rekey.made.take() else {
            return (Err(not_verifying()), false);
        };
        let answer = to_map(&VerificationResult { nonce: quorum.nonce().to_owned(), complete: true });
        let done = match self.verified_backup(backup, rekey.target, keys) {
            Ok(kept) => self.apply_rekey(rekey.target, change, (version, kept), quorum.term()).await,
            Err(error) => Err(error),
        };
        if done.is_err() {
            self.remove_unverified_backup(rekey, keys).await;
        }
        (done.map(|warning| with_warning(answer, warning)), true)
    }

    fn verified_backup(
        &self,
        backup: Option<ShareBackup>,
        target: RekeyTarget,
        keys: &VaultKeys,
    ) -> Result<Vec<Write>, ApiError> {
        let Some(backup) = backup else { return Ok(Vec::new()) };
        let replica = self.replica().ok_or(ApiError::Sealed)?;
        backup.write_verified(target, keys.barrier(), &*replica.state())
    }

    /// Replaces the seal configuration of the given version, together with `writes`.
    /// Returns a warning if the outcome is unknown, or if the standby site lacks the change.
    async fn apply_rekey(
        &self,
        target: RekeyTarget,
        change: Change,
        (version, writes): (Version, Vec<Write>),
        term: u64,
    ) -> Result<Option<String>, ApiError> {
        let wanted = change.config().encode();
        let proposed = match change {
            Change::Root(new) => self.replace_root_with(new, version, writes).await,
            Change::Recovery(config) => self.replace_config_with(&config, version, writes).await,
        };
        let took_effect = match proposed {
            Ok(true) => Some(true),
            Ok(false) => {
                return Err(ApiError::Busy(
                    "the seal configuration or the keyring changed in the meantime, so the previous keys stay valid; start again"
                        .to_owned(),
                ));
            }
            Err(error) => {
                tracing::warn!(error, "a rekey was interrupted; waiting for its outcome");
                self.outcome(&wanted, term).await
            }
        };
        if took_effect == Some(false) {
            let text = "this node lost leadership before the new keys took effect, so the previous ones stay valid; start again";
            return Err(ApiError::Internal(text.to_owned()));
        }
        metrics::counter!("keystead_rekeys_total", "target" => target.name()).increment(1);
        tracing::info!(target = target.name(), known = took_effect.is_some(), "the key shares were replaced");
        Ok(match took_effect {
            Some(_) => self.confirm_shares_in_standby_site().await,
            None => Some(UNKNOWN.to_owned()),
        })
    }

    /// Finds out whether a seal configuration that was proposed in `term` took effect.
    /// If a leader of a later term does not have it, it never will. `None` if there is no such
    /// leader in time.
    async fn outcome(&self, wanted: &[u8], term: u64) -> Option<bool> {
        let deadline = tokio::time::Instant::now() + OUTCOME_TIMEOUT;
        loop {
            let replica = self.replica()?;
            let barrier = replica.read_barrier().await;
            let found = records::seal_config(&*replica.state()).ok().flatten();
            if found.is_some_and(|config| config.encode() == wanted) {
                return Some(true);
            }
            if barrier.is_ok() && replica.leadership().borrow().term > term {
                return Some(false);
            }
            if tokio::time::Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// A key share from a client, with the nonce of the rekey.
struct EnteredShare {
    key: SecretString,
    nonce: String,
    has_token: bool,
}

async fn begin(
    target: RekeyTarget,
    config: &SealConfig,
    term: u64,
    (shares, threshold): (u64, u64),
    pgp_keys: &[String],
    (backup, verify): (bool, bool),
) -> Result<Rekey, ApiError> {
    if backup && pgp_keys.is_empty() {
        let text = "cannot request a backup of the new keys without providing PGP keys for encryption";
        return Err(ApiError::invalid(text));
    }
    let params = check_share_numbers(shares, threshold)?;
    if !pgp_keys.is_empty() && pgp_keys.len() as u64 != shares {
        return Err(ApiError::invalid("incorrect number of PGP keys for rekey"));
    }
    let holders = parse_share_holder_keys(pgp_keys, shares).await.map_err(ApiError::invalid)?;
    let key_holders = key_holders(target);
    let set =
        key_holders.share_set(config).ok_or_else(|| ApiError::invalid("this vault has no such shares"))?;
    let quorum = ShareQuorum::new("rekey", key_holders, set, term);
    Ok(Rekey { target, quorum, params, holders, backup, verify, made: None })
}

fn make(rekey: &Rekey, config: &SealConfig, keys: &VaultKeys) -> Result<(Change, Vec<Share>), ApiError> {
    let refused = |e: crate::seal::InitError| ApiError::invalid(e.to_string());
    Ok(match rekey.target {
        RekeyTarget::Barrier => {
            let (new, shares) = config.rekey(&rekey.params).map_err(refused)?;
            (Change::Root(new), shares)
        }
        RekeyTarget::Recovery => {
            let (config, shares) =
                config.with_new_recovery_shares(&rekey.params, keys.root()).map_err(refused)?;
            (Change::Recovery(config), shares)
        }
    })
}

fn backup_of(rekey: &Rekey, out: &EncodedShares) -> ShareBackup {
    let texts = |all: &[SecretString], at: usize| {
        all.get(at).map(|text| text.expose().to_owned()).unwrap_or_default()
    };
    let shares = rekey.holders.iter().enumerate();
    let shares =
        shares.map(|(at, holder)| (holder.fingerprint(), texts(&out.hex, at), texts(&out.base64, at)));
    ShareBackup { nonce: rekey.quorum.nonce().to_owned(), shares: shares.collect() }
}

fn not_verifying() -> ApiError {
    ApiError::invalid("no rekey verification in progress")
}

/// Returns the rekey if its new shares have to be verified.
fn verifying(current: &mut Option<Rekey>) -> Result<&mut Rekey, ApiError> {
    let rekey = current.as_mut().ok_or_else(|| ApiError::invalid("no rekey configuration found"))?;
    if rekey.made.is_some() { Ok(rekey) } else { Err(not_verifying()) }
}

fn fingerprints(rekey: &Rekey) -> Option<Vec<String>> {
    (!rekey.holders.is_empty()).then(|| rekey.holders.iter().map(PgpKey::fingerprint).collect())
}

fn status(
    rekey: Option<&Rekey>,
    config: &SealConfig,
    target: RekeyTarget,
    has_token: bool,
) -> Map<String, Value> {
    let made = rekey.and_then(|rekey| rekey.made.as_ref());
    to_map(&RekeyStatus {
        nonce: rekey.map(|rekey| rekey.quorum.nonce_for(has_token)).unwrap_or_default().to_owned(),
        started: rekey.is_some(),
        threshold: rekey.map_or(0, |rekey| rekey.params.threshold),
        shares: rekey.map_or(0, |rekey| rekey.params.shares),
        progress: rekey.map_or(0, |rekey| rekey.quorum.progress()),
        required: key_holders(target).share_set(config).map_or(0, |set| set.threshold),
        pgp_fingerprints: rekey.and_then(fingerprints),
        backup: rekey.is_some_and(|rekey| rekey.backup),
        verification_required: rekey.is_some_and(|rekey| rekey.verify),
        verification_nonce: made.map(|made| made.quorum.nonce_for(has_token).to_owned()),
    })
}

fn verification(rekey: &Rekey, has_token: bool) -> Map<String, Value> {
    let quorum = rekey.made.as_ref().map(|made| &made.quorum);
    to_map(&VerificationStatus {
        nonce: quorum.map(|quorum| quorum.nonce_for(has_token)).unwrap_or_default().to_owned(),
        started: quorum.is_some(),
        threshold: rekey.params.threshold,
        shares: rekey.params.shares,
        progress: quorum.map_or(0, ShareQuorum::progress),
    })
}

fn completed(rekey: &Rekey, out: &EncodedShares, verification_nonce: Option<&str>) -> Map<String, Value> {
    to_map(&RekeyResult {
        nonce: rekey.quorum.nonce(),
        complete: true,
        keys: out.hex.iter().map(SecretString::expose).collect(),
        keys_base64: out.base64.iter().map(SecretString::expose).collect(),
        pgp_fingerprints: fingerprints(rekey),
        backup: rekey.backup,
        verification_required: rekey.verify,
        verification_nonce,
    })
}
