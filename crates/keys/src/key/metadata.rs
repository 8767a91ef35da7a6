//! Names, description, tags, usage and state of a key.

use std::{collections::BTreeMap, fmt, str::FromStr};

use bincode::{Decode, Encode};

use crate::{Error, Key, KeyType, error::ensure, parse_id};

const MAX_NAME_BYTES: usize = 255;
const MAX_ALIASES: usize = 50;
// The other limits are those of AWS KMS.
const MAX_DESCRIPTION_BYTES: usize = 8_192;
const MAX_TAGS: usize = 50;
const MAX_TAG_NAME_BYTES: usize = 128;
const MAX_TAG_VALUE_BYTES: usize = 256;

/// The one purpose to which a key is restricted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Usage {
    /// Encrypt and decrypt.
    EncryptDecrypt,
    /// Sign and verify.
    SignVerify,
    /// Generate and verify HMACs.
    GenerateVerifyMac,
}

impl Usage {
    pub(super) fn fits(self, key_type: KeyType) -> bool {
        match self {
            Self::EncryptDecrypt => key_type.supports_encryption(),
            Self::SignVerify => key_type.supports_signing(),
            Self::GenerateVerifyMac => key_type == KeyType::Hmac,
        }
    }
}

impl FromStr for Usage {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "encrypt-decrypt" => Ok(Self::EncryptDecrypt),
            "sign-verify" => Ok(Self::SignVerify),
            "generate-verify-mac" => Ok(Self::GenerateVerifyMac),
            _ => Err(Error::Invalid(format!(
                "unknown usage {name:?}; use encrypt-decrypt, sign-verify or generate-verify-mac"
            ))),
        }
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EncryptDecrypt => "encrypt-decrypt",
            Self::SignVerify => "sign-verify",
            Self::GenerateVerifyMac => "generate-verify-mac",
        })
    }
}

/// The state of a key in its life cycle. Only an enabled key can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum State {
    /// The key works.
    Enabled,
    /// The key refuses all operations with its key material, also decryption.
    Disabled,
    /// The key is disabled, and will be deleted.
    PendingDeletion {
        /// Time of the deletion.
        at_ms: u64,
    },
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Enabled => "enabled",
            Self::Disabled => "disabled",
            Self::PendingDeletion { .. } => "pending-deletion",
        })
    }
}

/// Changes of the description, the tags and the aliases. Removals come first.
#[derive(Debug, Clone, Default)]
pub struct MetadataUpdate {
    /// The new description.
    pub description: Option<String>,
    /// Tags to add or replace.
    pub tags: BTreeMap<String, String>,
    /// Names of tags to remove.
    pub remove_tags: Vec<String>,
    /// Aliases to add.
    pub aliases: Vec<String>,
    /// Aliases to remove.
    pub remove_aliases: Vec<String>,
}

/// Checks that `name` can be the name of a key.
pub fn check_name(name: &str) -> Result<(), Error> {
    ensure!(
        is_name(name),
        "invalid key name: use 1 to {MAX_NAME_BYTES} letters, digits, '_', '-' and '.', and no '-' or '.' at \
         the start or the end"
    );
    Ok(())
}

fn is_name(name: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        && name.trim_matches(['-', '.']) == name
}

impl Key {
    /// Changes the description, tags and aliases. The caller checks that no other key has an alias.
    pub fn update_metadata(&mut self, update: MetadataUpdate, now_ms: u64) -> Result<(), Error> {
        let mut new = self.clone();
        if let Some(description) = update.description {
            ensure!(
                description.len() <= MAX_DESCRIPTION_BYTES,
                "the description is longer than {MAX_DESCRIPTION_BYTES} bytes"
            );
            new.description = description;
        }
        for (name, value) in &update.tags {
            ensure!(
                (1..=MAX_TAG_NAME_BYTES).contains(&name.len()) && value.len() <= MAX_TAG_VALUE_BYTES,
                "invalid tag: its name must have 1 to {MAX_TAG_NAME_BYTES} bytes, and its value at most \
                 {MAX_TAG_VALUE_BYTES}"
            );
        }
        for alias in &update.aliases {
            ensure!(
                is_name(alias) && !alias.contains('.'),
                "invalid alias {alias:?}: use 1 to {MAX_NAME_BYTES} letters, digits, '_' and '-', and no '-' at \
                 the start or the end"
            );
            ensure!(parse_id(alias).is_none(), "invalid alias {alias:?}: it has the form of a key id");
            ensure!(*alias != self.name, "invalid alias {alias:?}: it is the name of the key");
        }
        new.tags.retain(|name, _| !update.remove_tags.contains(name));
        new.tags.extend(update.tags);
        new.aliases.retain(|alias| !update.remove_aliases.contains(alias));
        new.aliases.extend(update.aliases);
        ensure!(new.tags.len() <= MAX_TAGS, "a key can have at most {MAX_TAGS} tags");
        ensure!(new.aliases.len() <= MAX_ALIASES, "a key can have at most {MAX_ALIASES} aliases");
        if new != *self {
            *self = Self { updated_ms: now_ms, ..new };
        }
        Ok(())
    }

    /// Checks that the key works.
    pub fn check_enabled(&self) -> Result<(), Error> {
        self.check_not_pending_deletion()?;
        match self.state {
            State::Enabled => Ok(()),
            _ => Err(Error::Disabled(format!("key {} is disabled; enable it to use it", self.name))),
        }
    }

    /// Enables the key, unless it is pending deletion.
    pub fn enable(&mut self, now_ms: u64) -> Result<(), Error> {
        self.change_state(State::Enabled, now_ms)
    }

    /// Disables the key, unless it is pending deletion.
    pub fn disable(&mut self, now_ms: u64) -> Result<(), Error> {
        self.change_state(State::Disabled, now_ms)
    }

    /// Checks that clients can delete the key.
    pub fn check_deletion(&self) -> Result<(), Error> {
        ensure!(
            self.deletion_allowed,
            "error deleting policy {}: deletion is not allowed for this key",
            self.name
        );
        Ok(())
    }

    /// Schedules the deletion, unless it is scheduled. It does not call [`Key::check_deletion`].
    pub fn schedule_deletion(&mut self, at_ms: u64, now_ms: u64) -> Result<(), Error> {
        self.change_state(State::PendingDeletion { at_ms }, now_ms)
    }

    /// Cancels a scheduled deletion. The key is then disabled.
    pub fn cancel_deletion(&mut self, now_ms: u64) -> Result<(), Error> {
        ensure!(
            matches!(self.state, State::PendingDeletion { .. }),
            "key {} is not pending deletion",
            self.name
        );
        (self.state, self.updated_ms) = (State::Disabled, now_ms);
        Ok(())
    }

    fn change_state(&mut self, state: State, now_ms: u64) -> Result<(), Error> {
        self.check_not_pending_deletion()?;
        if self.state != state {
            (self.state, self.updated_ms) = (state, now_ms);
        }
        Ok(())
    }

    fn check_not_pending_deletion(&self) -> Result<(), Error> {
        match self.state {
            State::PendingDeletion { .. } => Err(Error::PendingDeletion(format!(
                "key {} is pending deletion; cancel the deletion first",
                self.name
            ))),
            _ => Ok(()),
        }
    }
}
