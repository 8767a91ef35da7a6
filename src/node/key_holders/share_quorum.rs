//! Operations that a threshold of key holders must approve by entering their shares.
//!
//! The state is kept in memory on the leader. It is lost when another node becomes the leader.

use subtle::ConstantTimeEq as _;

use crate::{
    logical::{ApiError, uuid},
    node::unseal::progress,
    seal::{SealConfig, Share, SharePoint, ShareSet},
    secret::SecretString,
};

/// The kind of key holders who approve an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyHolders {
    /// Holders of unseal keys.
    Unseal,
    /// Holders of recovery keys, in a vault with auto-unseal.
    Recovery,
}

impl KeyHolders {
    /// Returns which key holders approve operations in a vault with this seal configuration.
    pub fn of(config: &SealConfig) -> Self {
        match config.auto_seals().next() {
            None => Self::Unseal,
            Some(_) => Self::Recovery,
        }
    }

    /// Returns the share set of these key holders. `None` if the vault has no shares of this kind.
    pub fn share_set(self, config: &SealConfig) -> Option<&ShareSet> {
        match self {
            Self::Unseal => config.shamir().map(|(_, set)| set),
            Self::Recovery => config.recovery.as_ref(),
        }
    }
}

/// A pending operation, with the key shares that were entered to approve it.
pub struct ShareQuorum {
    /// Name of the operation in error messages.
    what: &'static str,
    nonce: String,
    /// Whether the client that started the operation had a token.
    started_with_token: bool,
    /// Raft term in which this node was the leader when the operation started.
    term: u64,
    holders: KeyHolders,
    /// Salt of the share set, which identifies it. It changes when the shares are replaced.
    verifier_salt: [u8; 32],
    /// Numbers of the shares that were entered.
    given: Vec<u8>,
    /// The unseal keys that were entered. They must decrypt the root key.
    /// Recovery keys are only counted, because they cannot decrypt it.
    points: Vec<SharePoint>,
}

impl ShareQuorum {
    /// Starts an operation that the holders of `set` must approve.
    /// `what` is its name in error messages.
    pub fn new(what: &'static str, holders: KeyHolders, set: &ShareSet, term: u64) -> Self {
        Self {
            what,
            nonce: uuid::random(),
            started_with_token: false,
            term,
            holders,
            verifier_salt: set.verifier_salt,
            given: Vec::new(),
            points: Vec::new(),
        }
    }

    /// Records whether the client that started the operation had a token.
    pub fn started_by(mut self, has_token: bool) -> Self {
        self.started_with_token = has_token;
        self
    }

    /// Random id of the operation, which clients must send with each share.
    pub fn nonce(&self) -> &str {
        &self.nonce
    }

    fn is_nonce(&self, nonce: &str) -> bool {
        self.nonce.as_bytes().ct_eq(nonce.as_bytes()).into()
    }

    /// Returns the nonce to a client with a token, and an empty string to other clients.
    pub fn nonce_for(&self, has_token: bool) -> &str {
        if has_token { &self.nonce } else { "" }
    }

    /// Raft term in which the operation started.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Number of key shares that were entered so far.
    pub fn progress(&self) -> usize {
        self.given.len()
    }

    /// Removes the shares that were entered.
    pub fn forget_shares(&mut self) {
        self.given.clear();
        self.points.clear();
    }

    /// Removes the shares that were entered, and replaces the nonce.
    pub fn reset_nonce(&mut self) {
        self.forget_shares();
        self.nonce = uuid::random();
    }

    /// Checks that a client may discard the pending operation in order to start another one.
    /// Without a token or the nonce, that is only possible before the first share, and if the
    /// operation was started without a token. Otherwise anyone could block the key holders by
    /// starting another operation.
    ///
    /// # Errors
    /// 400 if the client has no permission.
    pub fn authorize_discard(&self, nonce: &str, has_token: bool) -> Result<(), ApiError> {
        match !self.started_with_token && self.given.is_empty() {
            true => Ok(()),
            false => self.authorize_cancel(nonce, has_token),
        }
    }

    /// Checks that a client may cancel the operation: it needs a token or the right `nonce`.
    /// Otherwise anyone could undo what key holders have approved.
    ///
    /// # Errors
    /// 400 if the client has no permission.
    pub fn authorize_cancel(&self, nonce: &str, has_token: bool) -> Result<(), ApiError> {
        match has_token || self.is_nonce(nonce) {
            true => Ok(()),
            false => Err(ApiError::invalid(format!(
                "cancelling this {} operation needs its nonce or a token; the leader's log has the nonce",
                self.what
            ))),
        }
    }

    /// Adds a key share to approve the operation. Returns true if there are enough shares.
    ///
    /// # Errors
    /// 400 for a wrong nonce or share, which is not counted.
    pub fn add_share(
        &mut self,
        config: &SealConfig,
        key: &SecretString,
        nonce: &str,
        has_token: bool,
    ) -> Result<bool, ApiError> {
        if !self.is_nonce(nonce) {
            let what = self.what;
            return Err(ApiError::invalid(match has_token {
                true => {
                    format!("incorrect nonce supplied; nonce for this {what} operation is {:?}", self.nonce)
                }
                false => format!(
                    "incorrect nonce supplied; the client that started this {what} operation has the nonce"
                ),
            }));
        }
        let set = self.holders.share_set(config).filter(|set| set.verifier_salt == self.verifier_salt);
        let set = set.ok_or_else(|| {
            ApiError::invalid(
                "the shares were replaced since this operation started; cancel it and start again",
            )
        })?;
        let share =
            Share::parse(key.expose()).map_err(|e| ApiError::invalid(progress::share_error_text(&e)))?;
        self.check(config, &share).inspect_err(|_| {
            metrics::counter!("keystead_seal_shares_refused").increment(1);
        })?;
        if self.given.contains(&share.point.x) {
            let text = "given key has already been provided during this generation operation";
            return Err(ApiError::invalid(text));
        }
        self.given.push(share.point.x);
        if self.holders == KeyHolders::Unseal {
            self.points.push(share.point);
        }
        Ok(self.given.len() >= usize::from(set.threshold))
    }

    fn check(&self, config: &SealConfig, share: &Share) -> Result<(), ApiError> {
        match self.holders {
            KeyHolders::Unseal => {
                config.check_share(share).map_err(|rejection| ApiError::invalid(rejection.to_string()))
            }
            KeyHolders::Recovery => config.check_recovery_share(share).map_err(|rejection| {
                ApiError::invalid(match config.check_share(share) {
                    Ok(()) => "this is a break-glass key, but this operation needs recovery keys".to_owned(),
                    Err(_) => format!("this operation needs recovery keys: {rejection}"),
                })
            }),
        }
    }

    /// Checks that the entered unseal keys decrypt the root key.
    ///
    /// # Errors
    /// 400 if they do not. The shares are then removed.
    pub fn verify_shares(&mut self, config: &SealConfig) -> Result<(), ApiError> {
        if self.holders == KeyHolders::Recovery {
            return Ok(());
        }
        let opened = config.unwrap_root_with_shares(&self.points).map(drop);
        opened.map_err(|error| {
            self.forget_shares();
            ApiError::invalid(format!("{} aborted: {error}; enter the shares again", self.what))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::{InitOutput, InitParams, init};

    fn made() -> InitOutput {
        init(&InitParams { shares: 3, threshold: 2, now_ms: 1 }).unwrap()
    }

    fn quorum(config: &SealConfig) -> ShareQuorum {
        let holders = KeyHolders::of(config);
        ShareQuorum::new("rekey", holders, holders.share_set(config).unwrap(), 7)
    }

    #[test]
    fn threshold_of_distinct_shares_approves() {
        let made = made();
        let mut quorum = quorum(&made.seal_config);
        let nonce = quorum.nonce().to_owned();
        let mut take = |share: &Share| quorum.add_share(&made.seal_config, &share.to_hex(), &nonce, true);
        assert_eq!(take(&made.shares[2]), Ok(false));
        assert!(take(&made.shares[2]).unwrap_err().to_string().contains("already been provided"));
        assert_eq!(take(&made.shares[0]), Ok(true));
        assert_eq!((quorum.progress(), quorum.verify_shares(&made.seal_config)), (2, Ok(())));
        quorum.forget_shares();
        assert!(quorum.verify_shares(&made.seal_config).is_err(), "no share was entered");
    }

    #[test]
    fn cancelling_needs_a_token_or_the_nonce() {
        let (made, other) = (made(), made());
        let mut quorum = quorum(&made.seal_config);
        let nonce = quorum.nonce().to_owned();
        let key = made.shares[0].to_hex();
        let refused = |result: Result<bool, ApiError>| result.unwrap_err().to_string();
        assert!(refused(quorum.add_share(&made.seal_config, &key, "x", true)).contains(&nonce));
        assert!(!refused(quorum.add_share(&made.seal_config, &key, "x", false)).contains(&nonce));
        let foreign = other.shares[0].to_hex();
        assert!(
            refused(quorum.add_share(&made.seal_config, &foreign, &nonce, true)).contains("another vault")
        );
        assert!(refused(quorum.add_share(&other.seal_config, &key, &nonce, true)).contains("were replaced"));
        assert_eq!((quorum.progress(), quorum.nonce_for(false)), (0, ""));
        assert!(quorum.authorize_cancel("x", false).is_err());
        assert!(quorum.authorize_discard("x", false).is_ok(), "no share was entered yet");
        quorum = quorum.started_by(true);
        assert!(quorum.authorize_discard("x", false).is_err(), "it was started with a token");
        quorum = quorum.started_by(false);
        assert_eq!(quorum.add_share(&made.seal_config, &key, &nonce, true), Ok(false));
        assert!(quorum.authorize_discard("x", false).is_err());
        assert!(quorum.authorize_cancel(&nonce, false).is_ok() && quorum.authorize_cancel("", true).is_ok());
        quorum.reset_nonce();
        assert_ne!(quorum.nonce(), nonce);
    }
}
