//! Auto-unseal: every auto seal wraps the root key, and any one of them can unwrap it.

use std::sync::Arc;

use super::auto_seal::{AutoSeal, SealError, SealedKek};
use super::config::{KekProtection, SealConfig, SealConfigError, SealEntry, ShareSet};
use super::init::{BREAK_GLASS_SEAL, InitError, InitOutput, InitParams, create_shamir_seal};
use super::shamir::split;
use super::share::Share;
use super::wrap::{WrapError, WrappedRootKey};
use crate::barrier::{Aad, VaultId};
use crate::secret::{Kek, RootKey, add_entropy, random_array};

const KEK_TAG: &str = "keystead/v1/sealed-kek";
const CANARY_TAG: &str = "keystead/v1/seal-canary";

/// Why an auto seal could not unwrap the root key.
#[derive(Debug, thiserror::Error)]
pub enum AutoUnsealError {
    /// The seal failed.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The decrypted KEK does not decrypt the root key.
    #[error("the KEK of the seal does not unwrap the root key: {0}")]
    Wrap(#[from] WrapError),
    /// The root key does not match the seal configuration.
    #[error(transparent)]
    Config(#[from] SealConfigError),
}

impl SealEntry {
    /// Wraps the root key with a new KEK, which `seal` encrypts.
    /// Returns the entry for the seal configuration.
    ///
    /// # Errors
    /// The error of the seal.
    pub async fn wrap_root_key(
        seal: &dyn AutoSeal,
        vault_id: VaultId,
        root_generation: u32,
        root: &RootKey,
    ) -> Result<Self, SealError> {
        mix_in_seal_entropy(&[seal]).await;
        let kek = Kek::random();
        let wrap = WrappedRootKey::seal(vault_id, seal.name(), root_generation, &kek, root);
        let sealed = seal.encrypt(&kek, &kek_aad(vault_id, &wrap)).await?;
        let protection = KekProtection::AutoSeal { kind: seal.kind(), kek: sealed };
        Ok(Self { name: seal.name().to_owned(), protection, wrap })
    }
}

impl SealConfig {
    /// Unwraps the root key with an auto seal and its entry, and verifies this seal configuration.
    ///
    /// # Errors
    /// [`AutoUnsealError`]; it contains no secrets.
    pub async fn unwrap_root_with_seal(
        &self,
        seal: &dyn AutoSeal,
        (entry, sealed): (&SealEntry, &SealedKek),
    ) -> Result<RootKey, AutoUnsealError> {
        let kek = seal.decrypt(sealed, &kek_aad(self.vault_id, &entry.wrap)).await?;
        self.unwrap_root_with_kek(entry, &kek)
    }

    /// Unwraps the root key of a cluster that this node wants to join.
    /// Any server can offer a cluster, so only the configured key of the seal may decrypt.
    ///
    /// # Errors
    /// [`AutoUnsealError`]; it contains no secrets.
    pub async fn unwrap_root_to_join(
        &self,
        seal: &dyn AutoSeal,
        (entry, sealed): (&SealEntry, &SealedKek),
    ) -> Result<RootKey, AutoUnsealError> {
        let kek = seal.decrypt_with_configured_key(sealed, &kek_aad(self.vault_id, &entry.wrap)).await?;
        self.unwrap_root_with_kek(entry, &kek)
    }

    fn unwrap_root_with_kek(&self, entry: &SealEntry, kek: &Kek) -> Result<RootKey, AutoUnsealError> {
        let root = entry.wrap.open(self.vault_id, kek)?;
        self.verify(&root)?;
        Ok(root)
    }

    /// Returns the seal configuration with a new break-glass seal and its shares.
    /// It replaces the former one.
    ///
    /// # Errors
    /// [`InitError`] if the share parameters are invalid.
    pub fn with_new_break_glass_shares(
        &self,
        params: &InitParams,
        root: &RootKey,
    ) -> Result<(Self, Vec<Share>), InitError> {
        let (vault_id, generation) = (self.vault_id, self.root_generation);
        let (entry, shares) = create_shamir_seal(BREAK_GLASS_SEAL, vault_id, generation, root, params)?;
        let mut seals = self.seals.clone();
        seals.retain(|other| other.name != entry.name);
        seals.push(entry);
        let config = Self::signed(vault_id, generation, seals, self.recovery.clone(), params.now_ms, root);
        Ok((config, shares))
    }
}

/// Returns the additional authenticated data of an encrypted KEK.
/// It contains the fields of the wrapped root key.
fn kek_aad(vault_id: VaultId, wrap: &WrappedRootKey) -> Vec<u8> {
    Aad::new(KEK_TAG)
        .field(&vault_id.0)
        .field(wrap.seal_name.as_bytes())
        .u32(wrap.root_generation)
        .field(&wrap.wrap_id)
        .finish()
}

/// Mixes random bytes of the seals into all keys that this process generates later.
///
/// Seals that fail are skipped, because the random bytes of the operating system suffice.
pub(super) async fn mix_in_seal_entropy(seals: &[&dyn AutoSeal]) {
    for seal in seals {
        match seal.random(32).await {
            Ok(Some(bytes)) => add_entropy(&bytes),
            Ok(None) => {}
            Err(error) => tracing::warn!(seal = seal.name(), %error, "the seal returned no random bytes"),
        }
    }
}

/// Tests an auto seal: encrypts and decrypts a random KEK, and returns it in encrypted form.
///
/// Also mixes random bytes of the seal into all keys that this process generates later.
///
/// # Errors
/// The error of the seal.
pub async fn self_test(seal: &dyn AutoSeal) -> Result<SealedKek, SealError> {
    let aad = Aad::new(CANARY_TAG).field(seal.name().as_bytes()).finish();
    let kek = Kek::random();
    let sealed = seal.encrypt(&kek, &aad).await?;
    let again = seal.decrypt(&sealed, &aad).await?;
    match again.ct_eq(&kek) {
        true => {
            mix_in_seal_entropy(&[seal]).await;
            Ok(sealed)
        }
        false => {
            Err(SealError::Unavailable("the seal decrypts to a different key than it encrypted".to_owned()))
        }
    }
}

/// Wraps the root key with every auto seal that works, and returns the errors of the others.
/// The result has one entry for each working seal, and the names of the other seals.
pub(super) async fn wrap_root_key_with_all(
    seals: &[Arc<dyn AutoSeal>],
    vault_id: VaultId,
    root_generation: u32,
    root: &RootKey,
) -> (Vec<SealEntry>, Vec<(String, SealError)>) {
    let (mut entries, mut failed_seals) = (Vec::new(), Vec::new());
    for seal in seals {
        let wrapped = match seal.prepare().await {
            Ok(()) => SealEntry::wrap_root_key(&**seal, vault_id, root_generation, root).await,
            Err(fault) => Err(fault),
        };
        match wrapped {
            Ok(entry) => entries.push(entry),
            Err(fault) => failed_seals.push((seal.name().to_owned(), fault)),
        }
    }
    (entries, failed_seals)
}

/// Creates recovery shares. They have their own KEK, which a seal migration can use.
pub(super) fn create_recovery_shares(
    vault_id: VaultId,
    generation: u32,
    params: &InitParams,
) -> Result<(ShareSet, Vec<Share>), InitError> {
    if params.threshold == 1 && params.shares > 1 {
        return Err(InitError::ThresholdOne);
    }
    let points = split(Kek::random().expose(), params.shares, params.threshold)?;
    let set = ShareSet::new(random_array(), vault_id, generation, &points, params.threshold);
    let shares = points.into_iter().map(|point| Share::new(vault_id, generation, point)).collect();
    Ok((set, shares))
}

/// A new vault with auto seals, and everything that its operator gets once.
pub struct AutoSealInit {
    /// The new vault. Its shares are the recovery shares.
    pub output: InitOutput,
    /// The break-glass shares, if requested.
    pub break_glass: Vec<Share>,
    /// Names of the seals that could not wrap the root key, with the reason.
    pub failed_seals: Vec<(String, SealError)>,
}

/// Why a vault with auto seals could not be initialized.
#[derive(Debug, thiserror::Error)]
pub enum AutoSealInitError {
    /// The parameters of the recovery or break-glass shares are invalid.
    #[error(transparent)]
    Shares(#[from] InitError),
    /// None of the auto seals works.
    #[error("no seal can wrap the root key: {0}")]
    NoSeal(String),
}

/// Creates a vault with auto seals, recovery shares, and break-glass shares if requested.
///
/// # Errors
/// [`AutoSealInitError`]. One working seal is enough. The others can be added later.
pub async fn init_with_auto_seals(
    params: &InitParams,
    break_glass: Option<&InitParams>,
    seals: &[Arc<dyn AutoSeal>],
) -> Result<AutoSealInit, AutoSealInitError> {
    let (vault_id, generation) = (VaultId(random_array()), 1);
    let (recovery, shares) = create_recovery_shares(vault_id, generation, params)?;
    let all: Vec<&dyn AutoSeal> = seals.iter().map(|seal| &**seal).collect();
    mix_in_seal_entropy(&all).await;
    let root_key = RootKey::random();
    let (mut entries, failed_seals) = wrap_root_key_with_all(seals, vault_id, generation, &root_key).await;
    if entries.is_empty() {
        let faults = failed_seals.iter().map(|(name, fault)| format!("{name}: {fault}"));
        return Err(AutoSealInitError::NoSeal(faults.collect::<Vec<_>>().join("; ")));
    }
    let mut break_glass_shares = Vec::new();
    if let Some(params) = break_glass {
        let (entry, shares) = create_shamir_seal(BREAK_GLASS_SEAL, vault_id, generation, &root_key, params)?;
        entries.push(entry);
        break_glass_shares = shares;
    }
    let seal_config =
        SealConfig::signed(vault_id, generation, entries, Some(recovery), params.now_ms, &root_key);
    let output = InitOutput { seal_config, root_key, shares };
    Ok(AutoSealInit { output, break_glass: break_glass_shares, failed_seals })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::{FileSeal, ShareRejection};

    const PARAMS: InitParams = InitParams { shares: 5, threshold: 3, now_ms: 1_700_000_000_000 };

    fn two() -> (tempfile::TempDir, Vec<Arc<dyn AutoSeal>>) {
        let dir = tempfile::tempdir().unwrap();
        let seal = |name: &str| Arc::new(FileSeal::new(name, &dir.path().join(name))) as Arc<dyn AutoSeal>;
        let seals = vec![seal("one"), seal("two")];
        (dir, seals)
    }

    #[tokio::test]
    async fn each_seal_unwraps_only_its_own_entry() {
        let (_dir, seals) = two();
        let made = init_with_auto_seals(&PARAMS, None, &seals).await.unwrap();
        assert!(made.failed_seals.is_empty());
        let config = SealConfig::decode(&made.output.seal_config.encode()).unwrap();
        let entries: Vec<_> = config.auto_seals().collect();
        for (seal, entry) in seals.iter().zip(&entries) {
            assert!(
                config.unwrap_root_with_seal(&**seal, *entry).await.unwrap().ct_eq(&made.output.root_key)
            );
        }
        let crossed = config.unwrap_root_with_seal(&*seals[0], entries[1]).await.err().unwrap();
        assert!(matches!(crossed, AutoUnsealError::Seal(SealError::WrongKey(_))), "{crossed}");
    }

    #[tokio::test]
    async fn recovery_shares_cannot_unseal() {
        let (_dir, seals) = two();
        let made = init_with_auto_seals(&PARAMS, None, &seals).await.unwrap().output;
        assert_eq!(made.shares.len(), 5);
        for share in &made.shares {
            assert_eq!(made.seal_config.check_share(share), Err(ShareRejection::NoShamirSeal));
        }
        let points: Vec<_> = made.shares.into_iter().map(|share| share.point).collect();
        assert!(made.seal_config.unwrap_root_with_shares(&points).is_err());
    }

    #[tokio::test]
    async fn break_glass_shares_unseal_a_vault_with_auto_seals() {
        let (_dir, seals) = two();
        let three = InitParams { shares: 4, threshold: 2, now_ms: 0 };
        let made = init_with_auto_seals(&PARAMS, Some(&three), &seals).await.unwrap();
        let config = SealConfig::decode(&made.output.seal_config.encode()).unwrap();
        assert_eq!(made.break_glass.len(), 4);
        assert!(made.break_glass.iter().all(|share| config.check_share(share).is_ok()));
        for share in &made.output.shares {
            let x = share.point.x;
            assert_eq!(config.check_share(share), Err(ShareRejection::Recovery { x }));
        }
        let points = |shares: Vec<Share>| shares.into_iter().map(|share| share.point).collect::<Vec<_>>();
        assert!(config.unwrap_root_with_shares(&points(made.output.shares)).is_err());
        let enough = &points(made.break_glass)[1..3];
        assert!(config.unwrap_root_with_shares(enough).unwrap().ct_eq(&made.output.root_key));
    }

    #[tokio::test]
    async fn failed_seal_is_skipped_and_reported() {
        let (dir, mut seals) = two();
        seals.push(Arc::new(FileSeal::new("gone", &dir.path().join("no/such/directory"))));
        let made = init_with_auto_seals(&PARAMS, None, &seals).await.unwrap();
        assert_eq!(made.output.seal_config.auto_seals().count(), 2);
        assert_eq!(made.failed_seals[0].0, "gone");
        let none = init_with_auto_seals(&PARAMS, None, &seals[2..]).await;
        assert!(matches!(none, Err(AutoSealInitError::NoSeal(text)) if text.contains("no/such/directory")));
    }

    #[tokio::test]
    async fn changed_entry_does_not_unseal() {
        let (_dir, seals) = two();
        let made = init_with_auto_seals(&PARAMS, None, &seals[..1]).await.unwrap().output;
        let bytes = made.seal_config.encode();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let Ok(config) = SealConfig::decode(&changed) else { continue };
            for entry in config.auto_seals() {
                assert!(config.unwrap_root_with_seal(&*seals[0], entry).await.is_err(), "byte {at}");
            }
        }
    }
}
