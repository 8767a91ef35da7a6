//! The configuration of a server: Vault's configuration files and environment variables, parsed
//! into checked types.
//!
//! [`load`] and [`load_with_env`] return a [`ServerConfig`]. Its `warnings` list unknown keys, and
//! keys of Vault that have no effect.
//!
//! - [`hcl`] parses a file into a tree. `source` finds the files and merges them.
//! - `section` checks the keys of a block against a table.
//! - `server`, `storage`, `listener`, `seal` and `telemetry` have the tables and types of each
//!   block.
//! - `address` parses addresses, address ranges and address templates.
//! - `environment` applies the environment variables.
//!
//! To add a key, add it to the table of its block, add a field to the type, and read it in the
//! function that builds the type. Then describe it in `docs/configuration.md`; a test checks that.

mod address;
mod environment;
mod error;
#[cfg(test)]
mod fuzz_tests;
pub(crate) mod hcl;
mod listener;
mod listener_api;
#[cfg(test)]
mod reference_tests;
mod seal;
mod section;
mod server;
mod service_registration;
mod source;
mod storage;
mod telemetry;
#[cfg(test)]
mod tests;
mod user_lockout;
mod value;

use std::path::PathBuf;

pub use address::allow_list::AllowList;
pub use address::auto_join::{AddressType, AutoJoin, InstanceQuery, PodQuery, Provider};
pub use address::{IpRange, ListenAddress, api_url, cluster_url};
pub use environment::apply_env;
pub use error::{ConfigError, ConfigWarning};
pub use listener::{
    DEFAULT_MAX_REQUEST_SIZE_BYTES, HttpTimeouts, KeyHolderRestrictions, ListenerConfig, ListenerMetrics,
    ListenerTls, ProxyProtocol, StatusHeaders, TcpListenerConfig, TlsVersion, UnixListenerConfig,
    XForwardedFor,
};
pub use listener_api::{DEFAULT_TRANSIT_MOUNT, KesListenerConfig, ListenerApi};
pub use seal::azure::{AzureCredentials, AzureKeyVaultConfig, AzureProof, ManagedIdentity};
pub use seal::google::{GoogleCredentials, GoogleKmsConfig};
pub use seal::key_hsm::KeyHsmConfig;
pub use seal::key_service::{AwsCredentials, AwsKmsConfig, TransitConfig};
pub use seal::secret_source::SecretSource;
pub use seal::secret_source::is_secret_variable;
pub use seal::static_key::{StaticKey, StaticSealConfig};
pub use seal::{
    DEFAULT_KEY_LABEL, DEFAULT_SEAL_TIMEOUT, DISABLED_SUFFIX, FileSealConfig, OaepHash, Pkcs11Config,
    SealStanza, SealStanzaKind, WrapMechanism, pkcs11_from_env,
};
pub use section::nearest;
pub use server::{
    AuditDeviceKind, DEFAULT_LEASE_TTL_S, DEFAULT_LOG_AGE, DEFAULT_MAX_REQUEST_DURATION, LinearizableReads,
    LogFormat, LogLevel, LogRotation, PluginConfig, ServerConfig, UnauthenticatedAccess,
};
pub use service_registration::PodConfig;
pub use storage::{ClientKeyPem, DEFAULT_ENTRY_SIZE, RaftStorageConfig, RetryJoin, StorageConfig};
pub use telemetry::TelemetryConfig;
pub use user_lockout::{LockoutConfig, UserLockouts};
pub use value::{parse_duration, parse_duration_ns};

/// Loads configuration files and directories as one configuration.
///
/// A directory means its `*.hcl` and `*.json` files, sorted by name.
///
/// Listeners of all files are combined. For other keys, the last file counts. As in Vault, relative
/// paths in the files are relative to the working directory. Environment variables are ignored; see
/// [`load_with_env`].
///
/// # Errors
/// The first problem with its file and line, a file that cannot be read, or a missing storage or
/// listener.
pub fn load(paths: &[PathBuf]) -> Result<ServerConfig, ConfigError> {
    load_with_env(paths, |_| None)
}

/// Like [`load`], but environment variables override the files.
///
/// The variables are those of [`apply_env`], and `VAULT_RAFT_PATH` for a missing `path` of raft
/// storage.
///
/// For `seal "pkcs11"`, the variables are `KEYSTEAD_HSM_`, `VAULT_HSM_` or `BAO_HSM_` with the name
/// of the parameter in capitals. With `SEAL_TYPE=pkcs11`, no `seal` block is necessary.
/// `HSM_LIBRARY` (or `PKCS11_LIBRARY`), `HSM_SLOT` and `HSM_PIN` have the lowest priority.
/// The other seals have the variables of Vault and OpenBao.
///
/// `env` returns the value of a variable: `|name| std::env::var(name).ok()`.
///
/// # Errors
/// Those of [`load`] and [`apply_env`].
pub fn load_with_env(
    paths: &[PathBuf],
    env: impl Fn(&str) -> Option<String>,
) -> Result<ServerConfig, ConfigError> {
    let files = source::read(paths)?;
    let mut warnings = Vec::new();
    let entries = source::merge(&files, &mut warnings);
    let raft_path = environment::lookup(&env, "RAFT_PATH").map(|(_, path)| PathBuf::from(path));
    let mut config = server::read(entries, raft_path, &env, warnings)?;
    apply_env(&mut config, env)?;
    config.paths = paths.to_vec();
    Ok(config)
}

/// The sections that have a key, for a message about a key in the wrong section.
fn sections_with(key: &str) -> Vec<&'static str> {
    let tables = [
        ("the top level", server::KEYS),
        ("storage \"raft\"", storage::RAFT_KEYS),
        ("retry_join", storage::RETRY_JOIN_KEYS),
        ("listener \"tcp\"", listener::TCP_KEYS),
        ("listener \"kes\"", listener_api::KES_KEYS),
        ("listener \"unix\"", listener::UNIX_KEYS),
        ("telemetry of listener \"tcp\"", listener::TELEMETRY_KEYS),
        ("telemetry", telemetry::KEYS),
        ("seal \"pkcs11\"", seal::PKCS11_KEYS),
        ("key_hsm \"pkcs11\"", seal::key_hsm::KEYS),
        ("seal \"awskms\"", seal::key_service::AWS_KMS_KEYS),
        ("seal \"transit\"", seal::key_service::TRANSIT_KEYS),
        ("seal \"azurekeyvault\"", seal::azure::KEYS),
        ("seal \"gcpckms\"", seal::google::KEYS),
        ("seal \"static\"", seal::static_key::KEYS),
    ];
    let holds = |keys: section::Keys| keys.iter().any(|(name, _)| *name == key);
    tables.into_iter().filter(|(_, keys)| holds(keys)).map(|(name, _)| name).collect()
}
