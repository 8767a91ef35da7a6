//! The seal configuration: what a sealed node needs to unseal.
//! It is not encrypted, but authenticated.
//!
//! The key of its MAC is derived from the root key.
//! So a sealed node cannot verify the configuration yet. The node uses it to collect shares, and
//! rejects it if the MAC is wrong once the root key is known.

use std::fmt;

use super::auto_seal::{MAX_BLOB_LEN, SealedKek};
use super::shamir::{CombineError, SharePoint, combine};
use super::share::{Share, vault_tag};
use super::wrap::{WrapError, WrappedRootKey};
use crate::barrier::{Mac, SealConfigMac, VaultId, derive, root_commitment};
use crate::secret::RootKey;
use subtle::ConstantTimeEq;

const VERSION: u8 = 3;
const MAC_TAG: &str = "keystead/v1/seal-config";
const VERIFIER_TAG: &str = "keystead/v1/share-verifier";
/// Maximum length of an encoded configuration in bytes. 255 shares in several seals need much less.
const MAX_LEN: usize = 256 * 1024;
const MAX_SEALS: usize = 16;
/// Maximum length of the name of a seal and of the id of its key, in bytes.
pub(super) const MAX_NAME_LEN: usize = 256;

/// Type of a seal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
#[non_exhaustive]
pub enum SealKind {
    /// The KEK is split into shares.
    Shamir,
    /// A token behind a PKCS#11 module encrypts the KEK.
    Pkcs11,
    /// A key in a file encrypts the KEK. For development only.
    File,
    /// A key in AWS KMS encrypts the KEK.
    AwsKms,
    /// A key in the transit secrets engine of another vault encrypts the KEK.
    Transit,
    /// A key in Azure Key Vault encrypts the KEK.
    AzureKeyVault,
    /// A key in Google Cloud KMS encrypts the KEK.
    GoogleKms,
    /// A key from the configuration encrypts the KEK.
    Static,
}

impl SealKind {
    /// Returns the name of the type in `sys/seal-status` and in configuration files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Shamir => "shamir",
            Self::Pkcs11 => "pkcs11",
            Self::File => "file",
            Self::AwsKms => "awskms",
            Self::Transit => "transit",
            Self::AzureKeyVault => "azurekeyvault",
            Self::GoogleKms => "gcpckms",
            Self::Static => "static",
        }
    }

    /// Checks that all nodes of a cluster at this feature level know the type.
    /// Other nodes could not read the seal configuration, and so could not unseal with any seal.
    ///
    /// # Errors
    /// A text with the remedy.
    pub fn check_feature_level(self, cluster_level: u32) -> Result<(), String> {
        let level = match self {
            Self::Shamir | Self::Pkcs11 | Self::File | Self::AwsKms | Self::Transit => 0,
            Self::AzureKeyVault | Self::GoogleKms | Self::Static => 5,
        };
        if cluster_level < level {
            return Err(format!("some nodes run a release without the seal \"{self}\"; upgrade all nodes"));
        }
        Ok(())
    }

    /// Returns the number of the type, which the MAC covers. It must never be reused.
    fn number(self) -> u8 {
        match self {
            Self::Shamir => 1,
            Self::Pkcs11 => 2,
            Self::File => 3,
            Self::AwsKms => 4,
            Self::Transit => 5,
            Self::AzureKeyVault => 6,
            Self::GoogleKms => 7,
            Self::Static => 8,
        }
    }
}

impl fmt::Display for SealKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Hash of a share that verifies it without revealing it.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct ShareVerifier {
    /// The share's x coordinate.
    pub x: u8,
    /// HMAC-SHA256 over vault id, generation, x and y. The key is the public salt of the share set.
    pub tag: [u8; 32],
}

/// Public data of a set of shares that were created together.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct ShareSet {
    /// Root key generation in which the set was created.
    /// Recovery shares stay valid in later generations.
    pub generation: u32,
    /// Number of shares.
    pub shares: u8,
    /// Number of shares that are needed to recover the key.
    pub threshold: u8,
    /// Public random salt of the verifiers.
    pub verifier_salt: [u8; 32],
    /// One verifier for each share.
    pub verifiers: Vec<ShareVerifier>,
}

/// How a seal protects its key-encryption key (KEK).
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum KekProtection {
    /// The KEK is split into shares of key holders.
    Shares(ShareSet),
    /// An auto seal encrypts the KEK.
    AutoSeal {
        /// Type of the seal.
        kind: SealKind,
        /// The encrypted KEK.
        kek: SealedKek,
    },
}

/// The entry of one seal in the seal configuration: one way to recover the root key.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct SealEntry {
    /// Name of the seal, unique in the seal configuration.
    pub name: String,
    /// How the KEK is protected.
    pub protection: KekProtection,
    /// The root key, encrypted with the KEK.
    pub wrap: WrappedRootKey,
}

/// The seal configuration: the entries of all seals of a vault. All of it is public.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct SealConfig {
    /// Id of the vault.
    pub vault_id: VaultId,
    /// Generation of the root key. The first root key has generation 1.
    pub root_generation: u32,
    /// Commitment to the root key, see [`root_commitment`].
    pub root_commitment: [u8; 32],
    /// All seals, at least one.
    pub seals: Vec<SealEntry>,
    /// Recovery shares, if auto seals unseal the vault. They authorize a rekey or a new root token.
    pub recovery: Option<ShareSet>,
    /// Time of creation in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// HMAC-SHA256 over all other fields. The key is derived from the root key.
    pub mac: [u8; 32],
}

/// Why a seal configuration is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealConfigError {
    /// The format of the configuration is not supported.
    #[error(
        "seal configuration has format {version}, which this version of Keystead does not support; use a newer one"
    )]
    UnknownVersion {
        /// Version of the format.
        version: u8,
    },
    /// The configuration is malformed. This program cannot have written it.
    #[error("seal configuration is damaged ({what}); rebuild this node from its peers or restore a backup")]
    Malformed {
        /// The invalid field.
        what: &'static str,
    },
    /// The configuration was created for another root key.
    #[error("the root key does not belong to this seal configuration")]
    WrongRoot,
    /// A field was changed after the configuration was signed.
    #[error("the seal configuration was modified without the root key; rebuild this node from its peers")]
    Tampered,
}

/// Why a share was rejected. The messages say what to do and never contain the share.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShareRejection {
    /// The share belongs to another vault.
    #[error("the share belongs to another vault; enter a share of this vault")]
    Foreign,
    /// The share belongs to an older root key.
    ///
    /// A node that may have old data asks the leader before it reports this.
    #[error(
        "the share belongs to root key generation {share_generation}, but generation {current} is needed; \
         enter a newer share"
    )]
    Stale {
        /// Generation of the share.
        share_generation: u32,
        /// Generation in the configuration.
        current: u32,
    },
    /// The share belongs to a newer root key than this node knows.
    #[error(
        "the share belongs to root key generation {share_generation}, but this node knows only {current}; let the node \
         catch up with the leader, or unseal another node; for a snapshot, enter the shares of its time; \
         the shares of a rekey become valid when it is verified"
    )]
    Newer {
        /// Generation of the share.
        share_generation: u32,
        /// Generation in the configuration.
        current: u32,
    },
    /// The share names this vault and generation, but matches none of the current shares.
    #[error(
        "share {x} matches no current share: it was mistyped, or replaced by new shares; enter it again, or enter \
         the newest one"
    )]
    Mistyped {
        /// Number of the share.
        x: u8,
    },
    /// The share matches none of the current shares. It does not contain its vault and generation.
    #[error(
        "share {x} matches no current share of this vault: it was mistyped, replaced by a rekey, or belongs to \
         another vault; enter the share in its full form to find out"
    )]
    Unrecognised {
        /// Number of the share.
        x: u8,
    },
    /// The share is a recovery share.
    #[error(
        "this is recovery key {x}, which cannot unseal; enter break-glass keys, or repair the seal (see the server's log)"
    )]
    Recovery {
        /// Number of the share.
        x: u8,
    },
    /// The vault has no Shamir seal.
    #[error(
        "this vault has no break-glass keys: only its seals can unseal it, recovery keys cannot; repair the seal \
         (see the server's log)"
    )]
    NoShamirSeal,
}

/// Why a set of shares could not recover the root key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsealError {
    /// The vault has no Shamir seal.
    #[error("this vault has no seal with shares")]
    NoShamirSeal,
    /// There are fewer shares than the threshold.
    #[error("{given} shares were given, but {needed} are needed")]
    NotEnough {
        /// Number of given shares.
        given: usize,
        /// The threshold.
        needed: u8,
    },
    /// The shares cannot be combined.
    #[error(transparent)]
    Combine(#[from] CombineError),
    /// The combined KEK does not decrypt the root key.
    #[error("the shares do not unwrap the root key: {0}")]
    Wrap(#[from] WrapError),
    /// The root key does not match the seal configuration.
    #[error(transparent)]
    Config(#[from] SealConfigError),
}

impl ShareSet {
    /// Creates the public data of a new set of shares. `verifier_salt` must be random.
    pub(super) fn new(
        verifier_salt: [u8; 32],
        vault_id: VaultId,
        generation: u32,
        points: &[SharePoint],
        threshold: u8,
    ) -> Self {
        let tag = |point: &SharePoint| verifier(&verifier_salt, vault_id, generation, point).finish();
        let verifiers: Vec<_> =
            points.iter().map(|point| ShareVerifier { x: point.x, tag: tag(point) }).collect();
        let shares = u8::try_from(verifiers.len()).expect("there are at most 255 shares");
        Self { generation, shares, threshold, verifier_salt, verifiers }
    }

    fn check(&self, newest: u32) -> Result<(), &'static str> {
        let numbers_fit = (1..=self.shares).contains(&self.threshold);
        let distinct = self.verifiers.iter().enumerate().all(|(n, verifier)| {
            verifier.x != 0 && self.verifiers[..n].iter().all(|earlier| earlier.x != verifier.x)
        });
        match () {
            () if !numbers_fit => Err("shares and threshold"),
            () if self.generation > newest => Err("root generation of shares"),
            () if self.verifiers.len() != usize::from(self.shares) || !distinct => Err("verifiers"),
            () => Ok(()),
        }
    }

    /// Whether `point` is one of this set's shares.
    fn contains(&self, vault_id: VaultId, point: &SharePoint) -> bool {
        let mac = verifier(&self.verifier_salt, vault_id, self.generation, point);
        self.verifiers
            .iter()
            .find(|verifier| verifier.x == point.x)
            .is_some_and(|known| mac.verify(&known.tag))
    }

    fn add_to_mac(&self, mut mac: Mac) -> Mac {
        mac = mac
            .u32(self.generation)
            .u8(self.shares)
            .u8(self.threshold)
            .field(&self.verifier_salt)
            .u32(count(self.verifiers.len()));
        for verifier in &self.verifiers {
            mac = mac.u8(verifier.x).field(&verifier.tag);
        }
        mac
    }
}

impl SealEntry {
    /// Returns the type of the seal.
    #[must_use]
    pub fn kind(&self) -> SealKind {
        match &self.protection {
            KekProtection::Shares(_) => SealKind::Shamir,
            KekProtection::AutoSeal { kind, .. } => *kind,
        }
    }

    /// Returns the id of the auto seal's key that encrypted the KEK. Empty for a Shamir seal.
    #[must_use]
    pub fn key_id(&self) -> &str {
        match &self.protection {
            KekProtection::Shares(_) => "",
            KekProtection::AutoSeal { kek, .. } => &kek.key_id,
        }
    }

    fn check(&self, generation: u32) -> Result<(), &'static str> {
        match () {
            () if self.name.is_empty() || self.name.len() > MAX_NAME_LEN => Err("name of a seal"),
            () if self.wrap.seal_name != self.name => Err("seal name in a wrap"),
            () if self.wrap.root_generation != generation => Err("root generation in a wrap"),
            () => match &self.protection {
                KekProtection::Shares(set) => set.check(generation),
                KekProtection::AutoSeal { kind: SealKind::Shamir, .. } => Err("kind of a seal"),
                KekProtection::AutoSeal { kek, .. } if kek.key_id.len() > MAX_NAME_LEN => {
                    Err("key of a seal")
                }
                KekProtection::AutoSeal { kek, .. } if kek.blob.len() > MAX_BLOB_LEN => Err("encrypted KEK"),
                KekProtection::AutoSeal { .. } => Ok(()),
            },
        }
    }
}

impl SealConfig {
    /// Creates a seal configuration, with a commitment to the root key and a MAC.
    #[must_use]
    pub fn signed(
        vault_id: VaultId,
        root_generation: u32,
        seals: Vec<SealEntry>,
        recovery: Option<ShareSet>,
        created_ms: u64,
        root: &RootKey,
    ) -> Self {
        let root_commitment = root_commitment(root, vault_id, root_generation);
        let mut config =
            Self { vault_id, root_generation, root_commitment, seals, recovery, created_ms, mac: [0; 32] };
        config.mac = config.mac_with_root_key(root).finish();
        config
    }

    /// Encodes the seal configuration for disk and network.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        bincode::encode_into_std_write(self, &mut bytes, codec()).expect("a Vec takes all bytes");
        bytes
    }

    /// Decodes a seal configuration. Its content is not trustworthy before [`SealConfig::verify`].
    ///
    /// # Errors
    /// [`SealConfigError::UnknownVersion`] or [`SealConfigError::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SealConfigError> {
        let malformed = |what| SealConfigError::Malformed { what };
        let (version, rest) = bytes.split_first().ok_or(malformed("empty"))?;
        if *version != VERSION {
            return Err(SealConfigError::UnknownVersion { version: *version });
        }
        let (config, read) =
            bincode::decode_from_slice::<Self, _>(rest, codec()).map_err(|_| malformed("layout"))?;
        if read != rest.len() {
            return Err(malformed("length"));
        }
        if config.seals.is_empty() || config.seals.len() > MAX_SEALS {
            return Err(malformed("number of seals"));
        }
        for (n, seal) in config.seals.iter().enumerate() {
            seal.check(config.root_generation).map_err(malformed)?;
            if config.seals[..n].iter().any(|earlier| earlier.name == seal.name) {
                return Err(malformed("two seals of one name"));
            }
        }
        let recovery = config.recovery.as_ref().map_or(Ok(()), |set| set.check(config.root_generation));
        recovery.map_err(malformed)?;
        Ok(config)
    }

    /// Returns the Shamir seal and its share set, if there is one.
    /// In a vault with auto seals, that is the [break-glass seal](super::BREAK_GLASS_SEAL).
    #[must_use]
    pub fn shamir(&self) -> Option<(&SealEntry, &ShareSet)> {
        self.seals.iter().find_map(|seal| match &seal.protection {
            KekProtection::Shares(set) => Some((seal, set)),
            KekProtection::AutoSeal { .. } => None,
        })
    }

    /// Returns the entries of the auto seals, with their encrypted KEKs.
    pub fn auto_seals(&self) -> impl Iterator<Item = (&SealEntry, &SealedKek)> {
        self.seals.iter().filter_map(|seal| match &seal.protection {
            KekProtection::Shares(_) => None,
            KekProtection::AutoSeal { kek, .. } => Some((seal, kek)),
        })
    }

    /// Returns the part of the seal configuration that a joining node needs, with a new MAC.
    ///
    /// Any client may request it.
    /// So if the vault has auto seals, the result contains only their entries, and the break-glass
    /// seal only if `break_glass` is set.
    #[must_use]
    pub fn for_joining_node(&self, break_glass: bool, root: &RootKey) -> Self {
        let mut seals = self.seals.clone();
        if !break_glass && self.auto_seals().next().is_some() {
            seals.retain(|seal| matches!(seal.protection, KekProtection::AutoSeal { .. }));
        }
        let recovery = self.recovery.clone();
        Self::signed(self.vault_id, self.root_generation, seals, recovery, self.created_ms, root)
    }

    /// Verifies the seal configuration with the root key: first the commitment, then the MAC.
    ///
    /// # Errors
    /// [`SealConfigError::WrongRoot`] or [`SealConfigError::Tampered`].
    pub fn verify(&self, root: &RootKey) -> Result<(), SealConfigError> {
        let commitment = root_commitment(root, self.vault_id, self.root_generation);
        if !bool::from(commitment.ct_eq(&self.root_commitment)) {
            return Err(SealConfigError::WrongRoot);
        }
        if self.mac_with_root_key(root).verify(&self.mac) { Ok(()) } else { Err(SealConfigError::Tampered) }
    }

    /// Checks whether `share` is an unseal or break-glass share, before the threshold is reached.
    ///
    /// # Errors
    /// [`ShareRejection`] with the reason.
    pub fn check_share(&self, share: &Share) -> Result<(), ShareRejection> {
        let is_recovery = || self.check_recovery_share(share).is_ok();
        let Some((_, set)) = self.shamir() else {
            let outdated = |generation: &u32| *generation < self.root_generation && !is_recovery();
            return Err(match share.origin.as_ref().map(|origin| origin.generation).filter(outdated) {
                Some(share_generation) => {
                    ShareRejection::Stale { share_generation, current: self.root_generation }
                }
                None => ShareRejection::NoShamirSeal,
            });
        };
        self.check_share_in(set, share).map_err(|rejection| match is_recovery() {
            true => ShareRejection::Recovery { x: share.point.x },
            false => rejection,
        })
    }

    /// Checks whether `share` is one of the recovery shares.
    ///
    /// # Errors
    /// [`ShareRejection`] with the reason.
    pub fn check_recovery_share(&self, share: &Share) -> Result<(), ShareRejection> {
        self.check_share_in(self.recovery.as_ref().ok_or(ShareRejection::NoShamirSeal)?, share)
    }

    fn check_share_in(&self, set: &ShareSet, share: &Share) -> Result<(), ShareRejection> {
        let current = set.generation;
        if let Some(origin) = share.origin {
            if origin.vault_tag != vault_tag(self.vault_id) {
                return Err(ShareRejection::Foreign);
            }
            let share_generation = origin.generation;
            match share_generation.cmp(&current) {
                std::cmp::Ordering::Less => return Err(ShareRejection::Stale { share_generation, current }),
                std::cmp::Ordering::Greater => {
                    return Err(ShareRejection::Newer { share_generation, current });
                }
                std::cmp::Ordering::Equal => {}
            }
        }
        let x = share.point.x;
        match set.contains(self.vault_id, &share.point) {
            true => Ok(()),
            false if share.origin.is_some() => Err(ShareRejection::Mistyped { x }),
            false => Err(ShareRejection::Unrecognised { x }),
        }
    }

    /// Recovers the root key from the shares in `points`, and verifies this seal configuration.
    /// All shares are combined, so one wrong share makes it fail even if there are enough others.
    ///
    /// # Errors
    /// [`UnsealError`]; it contains no secrets.
    pub fn unwrap_root_with_shares(&self, points: &[SharePoint]) -> Result<RootKey, UnsealError> {
        let (seal, set) = self.shamir().ok_or(UnsealError::NoShamirSeal)?;
        if points.len() < usize::from(set.threshold) {
            return Err(UnsealError::NotEnough { given: points.len(), needed: set.threshold });
        }
        let kek = combine(points)?;
        let root = seal.wrap.open(self.vault_id, &kek)?;
        self.verify(&root)?;
        Ok(root)
    }

    fn mac_with_root_key(&self, root: &RootKey) -> Mac {
        let key = derive::<SealConfigMac>(root, self.vault_id, self.root_generation);
        let mut mac = Mac::new(key.expose(), MAC_TAG)
            .u8(VERSION)
            .field(&self.vault_id.0)
            .u32(self.root_generation)
            .field(&self.root_commitment)
            .u64(self.created_ms)
            .u32(count(self.seals.len()));
        for seal in &self.seals {
            mac = mac.field(seal.name.as_bytes()).u8(seal.kind().number());
            mac = match &seal.protection {
                KekProtection::Shares(set) => set.add_to_mac(mac),
                KekProtection::AutoSeal { kek, .. } => mac.field(kek.key_id.as_bytes()).field(&kek.blob),
            };
            mac = mac
                .field(&seal.wrap.wrap_id)
                .field(seal.wrap.seal_name.as_bytes())
                .u32(seal.wrap.root_generation)
                .field(&seal.wrap.salt)
                .field(&seal.wrap.commit)
                .field(&seal.wrap.nonce)
                .field(&seal.wrap.ciphertext);
        }
        match &self.recovery {
            None => mac.u8(0),
            Some(set) => set.add_to_mac(mac.u8(1)),
        }
    }
}

fn count(len: usize) -> u32 {
    u32::try_from(len).expect("there are at most 255 shares and 16 seals")
}

/// Encoding of the seal configuration. Fixed-length integers make it unique.
/// The limit bounds memory for data from the network.
fn codec() -> impl bincode::config::Config {
    bincode::config::standard().with_big_endian().with_fixed_int_encoding().with_limit::<MAX_LEN>()
}

fn verifier(salt: &[u8; 32], vault_id: VaultId, generation: u32, point: &SharePoint) -> Mac {
    Mac::new(salt, VERIFIER_TAG).field(&vault_id.0).u32(generation).u8(point.x).field(point.y.expose())
}

#[cfg(test)]
mod tests;
