//! The HTTP API of a TCP listener, which the label of its block selects, and the settings of each.

use super::{
    error::ConfigError,
    section::{
        KeySupport::{NotNeeded, Supported, Unenforced},
        Keys, Section,
    },
};

/// The labels of all `listener` blocks.
pub(super) const LABELS: &[&str] = &["tcp", "unix", "kes", "minio"];
/// The transit mount of a listener without the setting `mount`.
pub const DEFAULT_TRANSIT_MOUNT: &str = "transit/";

/// The HTTP API that a TCP listener serves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenerApi {
    /// `listener "tcp"`: the Vault API.
    Vault,
    /// `listener "kes"`: the API of MinIO's Key Encryption Service.
    Kes(KesListenerConfig),
    /// `listener "minio"`: the key APIs of MinIO and RustFS.
    Minio {
        /// The path of the transit mount with the keys, with a final slash.
        mount: String,
    },
}

/// The settings that only a `listener "kes"` has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KesListenerConfig {
    /// The identity that needs no policy, in lower case.
    pub admin_identity: Option<String>,
    /// The path of the transit mount with the keys, identities and policies, with a final slash.
    pub mount: String,
}

/// The keys of the block `listener "kes"` that a `listener "tcp"` does not have.
pub(super) const KES_KEYS: Keys = &[("admin_identity", Supported), ("mount", Supported)];

/// The keys of the block `listener "minio"` that a `listener "tcp"` does not have.
const MINIO_KEYS: Keys = &[("mount", Supported)];

/// The keys of a `listener "tcp"` that have no meaning for other APIs.
pub(super) const VAULT_ONLY_KEYS: Keys = &[
    ("cluster_address", NotNeeded("the cluster port belongs to a listener \"tcp\"")),
    ("require_request_header", Unenforced),
    ("telemetry", Unenforced),
];

impl ListenerApi {
    /// Returns the label of the block.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Vault => "tcp",
            Self::Kes(_) => "kes",
            Self::Minio { .. } => "minio",
        }
    }

    /// Returns the transit mount that the API is limited to.
    #[must_use]
    pub fn mount(&self) -> Option<&str> {
        match self {
            Self::Vault => None,
            Self::Kes(kes) => Some(&kes.mount),
            Self::Minio { mount } => Some(mount),
        }
    }

    /// Returns the keys that replace or add to those of a `listener "tcp"`, and the default port.
    pub(super) fn defaults(label: &str) -> (&'static [Keys], u16) {
        match label {
            "kes" => (&[KES_KEYS, VAULT_ONLY_KEYS], 7373),
            "minio" => (&[MINIO_KEYS, VAULT_ONLY_KEYS], 9000),
            _ => (&[], 8200),
        }
    }

    /// Reads the settings of the API from a block with this label.
    pub(super) fn read(label: &str, section: &Section<'_>) -> Result<Self, ConfigError> {
        match label {
            "kes" => read_kes(section).map(Self::Kes),
            "minio" => read_mount(section).map(|mount| Self::Minio { mount }),
            _ => Ok(Self::Vault),
        }
    }
}

fn read_kes(section: &Section<'_>) -> Result<KesListenerConfig, ConfigError> {
    for key in ["tls_disable", "tls_disable_client_certs"] {
        if let (Some(true), Some(at)) = (section.boolean(key)?, section.location(key)) {
            let text = format!(
                "{} is not possible: a client's TLS certificate is its identity",
                section.describe(key)
            );
            return Err(at.error(text));
        }
    }
    let admin_identity =
        section.parsed_text("admin_identity", |text| match text {
            "disabled" => Ok(None),
            _ if text.len() == 64 && hex::decode(text).is_ok() => Ok(Some(text.to_ascii_lowercase())),
            _ => Err("must be the 64 hexadecimal digits of an identity (not an API key), or \"disabled\""
                .to_owned()),
        })?;
    Ok(KesListenerConfig { admin_identity: admin_identity.flatten(), mount: read_mount(section)? })
}

/// Reads the key `mount`, and returns the path with a final slash.
fn read_mount(section: &Section<'_>) -> Result<String, ConfigError> {
    let mount = section.parsed_text("mount", |text| {
        let path = text.trim_matches('/');
        let is_plain = |name: &str| !matches!(name, "" | "." | "..") && !name.contains(char::is_control);
        match path.split('/').all(is_plain) && !matches!(path.split('/').next(), Some("sys" | "auth")) {
            true => Ok(format!("{path}/")),
            false => Err("must be the path of a transit engine, such as \"transit\"".to_owned()),
        }
    })?;
    Ok(mount.unwrap_or_else(|| DEFAULT_TRANSIT_MOUNT.to_owned()))
}
