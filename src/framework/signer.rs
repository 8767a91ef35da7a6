//! The key of a certificate authority, in a record or in an HSM.

use std::sync::{Arc, OnceLock};

use keystead_keys::{Hsm, SLOW_STACK_BYTES, SignatureAlgorithm, StoredVersion, Version};

use super::{MountView, hsm};
use crate::{
    logical::ApiError,
    seal::KeyHsm,
    secret::wiping_stack,
    state::{CpuQueue, Preparation, preparing_client, run_on_cpu},
};

/// A private key that signs, wherever it is.
#[derive(Clone)]
pub struct Signer {
    version: Arc<Version>,
    hsm: Option<Arc<KeyHsm>>,
}

impl Signer {
    /// Parses a key, which is slow for RSA: see [`ParsedKey`]. Fails if this node lacks the key's HSM.
    pub fn new(stored: StoredVersion, view: &MountView) -> Result<Self, ApiError> {
        let hsm = stored.hsm_object().map(|(name, _)| hsm::find(name, view)).transpose()?;
        Self::with_hsm(stored, hsm)
    }

    /// Like [`new`](Self::new), outside of a transaction.
    pub fn with_hsm(stored: StoredVersion, hsm: Option<Arc<KeyHsm>>) -> Result<Self, ApiError> {
        let connected = hsm.clone().map(|hsm| hsm as Arc<dyn Hsm>);
        let parse = || Version::parse(stored).map(|version| Arc::new(version.with_hsm(connected)));
        Ok(Self { version: wiping_stack::<SLOW_STACK_BYTES, _>(parse)?, hsm })
    }

    /// Returns the record of the key.
    pub fn stored(&self) -> &StoredVersion {
        self.version.stored()
    }

    /// Whether the key is in an HSM.
    pub fn is_in_hsm(&self) -> bool {
        self.hsm.is_some()
    }

    /// Whether a signature takes too long for a transaction.
    pub fn is_slow(&self) -> bool {
        self.is_in_hsm() || self.stored().key_type.is_slow()
    }

    /// Signs a message. It can block, so call it inside of [`work`](Self::work) or [`run`](Self::run).
    pub fn sign(&self, algorithm: SignatureAlgorithm, message: &[u8]) -> Result<Vec<u8>, ApiError> {
        Ok(wiping_stack::<SLOW_STACK_BYTES, _>(|| self.version.sign_message(algorithm, message))?)
    }

    /// Runs `work` at once if the key is fast, and otherwise as the request's [`MountView::prepare`].
    pub fn work<T: Clone + Send + Sync + 'static>(
        &self,
        view: &mut MountView,
        work: impl FnOnce(&Self) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        if !self.is_slow() {
            return work(self);
        }
        let signer = self.clone();
        let work = async move { signer.run(work).await };
        view.prepare(|_| Ok(Preparation::new(work).only_on_cpu(!self.is_in_hsm())))?;
        view.prepared()
    }

    /// Runs `work` in the queue of the HSM or of the processors. It is one step of a [`Preparation`].
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let signer = self.clone();
        match &self.hsm {
            Some(hsm) => hsm::run(hsm, move || work(&signer)).await?,
            None => run_on_cpu(CpuQueue::KeyOperations, &preparing_client(), move || work(&signer)).await?,
        }
    }
}

/// A key in a cached record. It is parsed at its first use.
pub struct ParsedKey {
    /// The record of the key.
    pub stored: StoredVersion,
    signer: OnceLock<Signer>,
}

impl ParsedKey {
    /// Keeps the record of a key.
    pub fn new(stored: StoredVersion) -> Self {
        Self { stored, signer: OnceLock::new() }
    }

    /// Returns the signer. Fails if this node lacks the key's HSM.
    pub fn signer(&self, view: &MountView) -> Result<Signer, ApiError> {
        if let Some(signer) = self.signer.get() {
            return Ok(signer.clone());
        }
        let signer = Signer::new(self.stored.clone(), view)?;
        Ok(self.signer.get_or_init(|| signer).clone())
    }
}
