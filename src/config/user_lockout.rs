//! The `user_lockout` blocks.

use bincode::{Decode, Encode};

use super::error::{ConfigError, ConfigWarning};
use super::section::{KeySupport::Supported, Keys, Section};

/// The known keys of the block.
pub(super) const KEYS: Keys = &[
    ("lockout_threshold", Supported),
    ("lockout_duration", Supported),
    ("lockout_counter_reset", Supported),
    ("disable_lockout", Supported),
];

/// The lockout settings of an auth method. A tuned mount stores its own as a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct LockoutConfig {
    /// Number of failed logins that lock a user out.
    pub threshold: u32,
    /// Duration of a lockout in seconds.
    pub duration_s: u64,
    /// Time in seconds after which failed logins no longer count.
    pub reset_s: u64,
    /// Whether users are never locked out.
    pub disabled: bool,
}

impl Default for LockoutConfig {
    fn default() -> Self {
        Self { threshold: 5, duration_s: 15 * 60, reset_s: 15 * 60, disabled: false }
    }
}

/// The lockout settings for mounts that were not tuned, by the type of their auth method.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UserLockouts {
    /// The settings of AppRole.
    pub approle: LockoutConfig,
    /// The settings of LDAP.
    pub ldap: LockoutConfig,
    /// The settings of userpass.
    pub userpass: LockoutConfig,
}

impl UserLockouts {
    /// Returns the settings for a type of auth method.
    #[must_use]
    pub fn of(&self, method: &str) -> LockoutConfig {
        match method {
            "approle" => self.approle,
            "ldap" => self.ldap,
            "userpass" => self.userpass,
            _ => LockoutConfig::default(),
        }
    }
}

/// Reads all `user_lockout` blocks. The keys of a method's block take precedence over `all`.
pub(super) fn read(
    top: &Section<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<UserLockouts, ConfigError> {
    let mut blocks = top.labelled("user_lockout")?;
    blocks.sort_by_key(|block| !block.label.eq_ignore_ascii_case("all"));
    let mut lockouts = UserLockouts::default();
    for block in blocks {
        let configs = match block.label.to_ascii_lowercase().as_str() {
            "all" => vec![&mut lockouts.approle, &mut lockouts.ldap, &mut lockouts.userpass],
            "approle" => vec![&mut lockouts.approle],
            "userpass" => vec![&mut lockouts.userpass],
            "ldap" => vec![&mut lockouts.ldap],
            _ => {
                let text = "the type of user_lockout must be \"all\", \"approle\", \"ldap\" or \"userpass\"";
                return Err(block.location.error(text));
            }
        };
        let section = block.open("user_lockout", &[KEYS], warnings)?;
        for config in configs {
            change(config, &section)?;
        }
    }
    Ok(lockouts)
}

/// Applies the keys of a block. As in Vault, 0 counts as a missing key.
fn change(config: &mut LockoutConfig, section: &Section<'_>) -> Result<(), ConfigError> {
    if let Some(count) = section.unsigned("lockout_threshold")?.filter(|count| *count > 0) {
        config.threshold = u32::try_from(count).unwrap_or(u32::MAX);
    }
    for (key, seconds) in
        [("lockout_duration", &mut config.duration_s), ("lockout_counter_reset", &mut config.reset_s)]
    {
        if let Some(duration) = section.duration(key)?.filter(|duration| !duration.is_zero()) {
            *seconds = duration.as_secs().max(1);
        }
    }
    config.disabled = section.boolean("disable_lockout")?.unwrap_or(config.disabled);
    Ok(())
}
