//! `sys/generate-root`: creates a root token with the approval of the key holders.
//!
//! The token is encrypted with a one-time password or a PGP key of the requester.
//! So the holder of the last share, who gets the response, cannot use the token.

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD},
};
use keystead_client::documents::{RootTokenStatus, to_map};
use keystead_raft::{Consensus as _, ProposeOutcome};
use keystead_storage::Txn;
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::share_quorum::{KeyHolders, ShareQuorum};
use crate::{
    core::{node::GenerateRootRequest, root_token_writes},
    logical::{ApiError, new_request_id},
    node::{VaultKeys, VaultNode, init::encryption_failed},
    seal::{PgpKey, SealConfig, parse_keys},
    secret::SecretString,
    token::{TOKEN_LEN, random_otp, random_token},
};

/// A pending generation of a root token, with the key shares that were entered for it.
pub struct RootTokenGeneration {
    quorum: ShareQuorum,
    recipient: Recipient,
}

/// The one-time password or PGP key that encrypts the root token.
enum Recipient {
    Otp(SecretString),
    Pgp(Box<PgpKey>),
}

impl Recipient {
    async fn of(otp: SecretString, pgp_key: &str) -> Result<Self, ApiError> {
        match (otp.expose().is_empty(), pgp_key.is_empty()) {
            (false, false) => Err(ApiError::invalid("only one of otp and pgp_key may be given")),
            (true, true) => Ok(Self::Otp(random_otp())),
            (true, false) => {
                let keys = parse_keys(vec![pgp_key.to_owned()]).await;
                let key = keys.map_err(|error| ApiError::invalid(error.to_string()))?.pop();
                let key = key.ok_or_else(|| ApiError::invalid("no PGP key given"))?;
                Ok(Self::Pgp(Box::new(key)))
            }
            (false, true) if otp.expose().len() != TOKEN_LEN => Err(ApiError::invalid(format!(
                "OTP string has incorrect length: it must have {TOKEN_LEN} characters"
            ))),
            (false, true) => Ok(Self::Otp(otp)),
        }
    }

    fn encode(&self, token: &SecretString) -> Result<String, ApiError> {
        match self {
            Self::Otp(otp) => {
                let pairs = token.expose().bytes().zip(otp.expose().bytes());
                let mixed: Zeroizing<Vec<u8>> = Zeroizing::new(pairs.map(|(a, b)| a ^ b).collect());
                Ok(STANDARD_NO_PAD.encode(&*mixed))
            }
            Self::Pgp(key) => {
                Ok(STANDARD.encode(key.encrypt(token.expose()).map_err(|e| encryption_failed(&e))?))
            }
        }
    }

    fn fingerprint(&self) -> String {
        match self {
            Self::Otp(_) => String::new(),
            Self::Pgp(key) => key.fingerprint(),
        }
    }
}

impl VaultNode {
    /// Starts, approves or cancels the generation of a root token, on the leader.
    /// `has_token` is true if the client sent a valid token.
    pub(in crate::node) async fn generate_root_token(
        &self,
        request: GenerateRootRequest,
        has_token: bool,
    ) -> Result<Map<String, Value>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        let mut current = self.key_holders.root_token.lock().await;
        let term = replica.leadership().borrow().term;
        current.take_if(|generation| generation.quorum.term() != term);
        let (config, _) = self.current_seal_config(keys.root())?;
        match request {
            GenerateRootRequest::Status => Ok(to_map(&status(current.as_ref(), &config, has_token))),
            GenerateRootRequest::Begin { otp, pgp_key } => {
                let in_progress = || ApiError::invalid("root generation already in progress");
                if current.is_some() {
                    return Err(in_progress());
                }
                // Parsing a PGP key takes a while. Release the lock, so that other clients can read
                // the status.
                drop(current);
                let drawn = otp.expose().is_empty() && pgp_key.is_empty();
                let recipient = Recipient::of(otp, &pgp_key).await?;
                current = self.key_holders.root_token.lock().await;
                if current.is_some() {
                    return Err(in_progress());
                }
                let holders = KeyHolders::of(&config);
                let set = holders.share_set(&config);
                let set = set.ok_or_else(|| {
                    ApiError::invalid("this vault has no recovery keys, which are needed to approve this")
                })?;
                let quorum = ShareQuorum::new("root generation", holders, set, term).started_by(has_token);
                tracing::info!(nonce = quorum.nonce(), "the generation of a root token was started");
                let started = &*current.insert(RootTokenGeneration { quorum, recipient });
                let mut answer = status(Some(started), &config, true);
                if let (true, Recipient::Otp(otp)) = (drawn, &started.recipient) {
                    answer.otp = otp.expose();
                }
                Ok(to_map(&answer))
            }
            GenerateRootRequest::Cancel { nonce } => {
                if let Some(generation) = &*current {
                    generation.quorum.authorize_discard(&nonce, has_token)?;
                    tracing::info!("the generation of a root token was cancelled");
                }
                *current = None;
                Ok(Map::new())
            }
            GenerateRootRequest::Update { key, nonce } => {
                let generation =
                    current.as_mut().ok_or_else(|| ApiError::invalid("no root generation in progress"))?;
                if !generation.quorum.add_share(&config, &key, &nonce, has_token)? {
                    return Ok(to_map(&status(Some(generation), &config, true)));
                }
                let answer = status(Some(generation), &config, true);
                generation.quorum.verify_shares(&config)?;
                let encoded = self.root_token_for(&generation.recipient, &keys).await.inspect_err(|_| {
                    generation.quorum.forget_shares();
                })?;
                *current = None;
                let (encoded_token, encoded_root_token) = (encoded.as_str(), encoded.as_str());
                Ok(to_map(&RootTokenStatus { complete: true, encoded_token, encoded_root_token, ..answer }))
            }
        }
    }

    /// Creates a root token, and returns it encrypted for the recipient.
    async fn root_token_for(&self, recipient: &Recipient, keys: &VaultKeys) -> Result<String, ApiError> {
        let replica = self.replica().ok_or(ApiError::Sealed)?;
        let token = random_token();
        let encoded = recipient.encode(&token)?;
        let writes = root_token_writes(keys.unsealed(), &token, replica.cluster_time_ms())?;
        let txn = Txn { request_id: new_request_id(), writes, ..Txn::default() };
        match replica.propose(txn).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {
                metrics::counter!("keystead_root_tokens_generated_total").increment(1);
                tracing::warn!("a root token was generated");
                Ok(encoded)
            }
            Ok(ProposeOutcome::Conflict { .. }) => Err(ApiError::Busy(
                "the log entry conflicted with another one; enter the keys again".to_owned(),
            )),
            // The token may have been created, but nobody received it.
            Err(error) => Err(ApiError::Internal(format!(
                "root generation aborted: {error}; enter the keys again, or start again"
            ))),
        }
    }
}

fn status(
    generation: Option<&RootTokenGeneration>,
    config: &SealConfig,
    has_token: bool,
) -> RootTokenStatus<'static> {
    RootTokenStatus {
        nonce: generation.map(|it| it.quorum.nonce_for(has_token)).unwrap_or_default().to_owned(),
        started: generation.is_some(),
        progress: generation.map_or(0, |it| it.quorum.progress()),
        required: KeyHolders::of(config).share_set(config).map_or(0, |set| set.threshold),
        pgp_fingerprint: generation.map(|it| it.recipient.fingerprint()).unwrap_or_default(),
        otp_length: TOKEN_LEN,
        ..RootTokenStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_is_decoded_with_the_otp() {
        let token = random_token();
        let Recipient::Otp(otp) = Recipient::of(SecretString::new(String::new()), "").await.unwrap() else {
            panic!("an OTP is generated by default");
        };
        let encoded = Recipient::Otp(otp.clone()).encode(&token).unwrap();
        let mixed = STANDARD_NO_PAD.decode(encoded).unwrap();
        let again: Vec<u8> = mixed.iter().zip(otp.expose().bytes()).map(|(a, b)| a ^ b).collect();
        assert_eq!(again, token.expose().as_bytes());
    }

    #[tokio::test]
    async fn otp_of_wrong_length_is_refused() {
        let refused = async |otp: &str, key: &str| {
            Recipient::of(SecretString::new(otp.to_owned()), key).await.err().unwrap().to_string()
        };
        assert!(refused("short", "").await.starts_with("OTP string has incorrect length"));
        assert!(refused("short", "key").await.contains("only one"));
        assert!(refused("", "***").await.starts_with("error decoding given PGP key"));
    }
}
