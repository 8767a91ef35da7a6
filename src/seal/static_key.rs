//! A seal with a key that the platform provides, for example from a Secret of Kubernetes.
//!
//! It has the format of the [file seal](super::file), but never creates a key.

use std::time::Duration;

use keystead_raft::BoxFuture;

use super::{
    AutoSeal, SealError, SealKind, SealReport, SealedKek,
    file::{decrypt_blob, encrypt_blob},
};
use crate::{
    config::{StaticKey, StaticSealConfig},
    secret::{Kek, SecretBytes, wiping_deep_stack},
};

/// The auto seal of `seal "static"`.
pub(super) struct StaticSeal {
    pub(super) name: String,
    pub(super) config: StaticSealConfig,
}

fn read(key: &StaticKey) -> Result<Kek, SealError> {
    key.read().map_err(SealError::NeedsOperator)
}

impl StaticSeal {
    fn encrypt_now(&self, kek: &Kek, aad: &[u8]) -> Result<SealedKek, SealError> {
        let current = &self.config.current;
        let sealed = SealedKek { key_id: current.id.clone(), blob: encrypt_blob(&read(current)?, kek, aad) };
        self.decrypt_now(&sealed, aad).map(|_| sealed)
    }

    fn decrypt_now(&self, sealed: &SealedKek, aad: &[u8]) -> Result<Kek, SealError> {
        // If the file of a running node was replaced, the new key has encrypted under the old id.
        let current = self.config.current.read().ok();
        if let Some(kek) = current.and_then(|key| decrypt_blob(&key, &sealed.blob, aad)) {
            return Ok(kek);
        }
        let id = &sealed.key_id;
        let mut keys = std::iter::once(&self.config.current).chain(&self.config.previous);
        let key = keys.find(|key| key.id == *id).ok_or_else(|| {
            SealError::WrongKey(format!(
                "the key {id:?} encrypted the root key; add it as previous_key and previous_key_id"
            ))
        })?;
        decrypt_blob(&read(key)?, &sealed.blob, aad).ok_or_else(|| {
            SealError::WrongKey(format!(
                "another key with the id {id:?} encrypted the root key; restore that key"
            ))
        })
    }
}

impl AutoSeal for StaticSeal {
    fn name(&self) -> &str {
        &self.name
    }

    fn kind(&self) -> SealKind {
        SealKind::Static
    }

    fn deadline(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn encrypt<'a>(&'a self, kek: &'a Kek, aad: &'a [u8]) -> BoxFuture<'a, Result<SealedKek, SealError>> {
        Box::pin(std::future::ready(wiping_deep_stack(|| self.encrypt_now(kek, aad))))
    }

    fn decrypt<'a>(&'a self, sealed: &'a SealedKek, aad: &'a [u8]) -> BoxFuture<'a, Result<Kek, SealError>> {
        Box::pin(std::future::ready(wiping_deep_stack(|| self.decrypt_now(sealed, aad))))
    }

    fn random(&self, _len: usize) -> BoxFuture<'_, Result<Option<SecretBytes>, SealError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn report(&self) -> BoxFuture<'_, Result<SealReport, SealError>> {
        let current = &self.config.current;
        let report =
            SealReport { description: format!("static key {:?}", current.id), key_id: current.id.clone() };
        Box::pin(std::future::ready(wiping_deep_stack(|| read(current)).map(|_| report)))
    }
}
