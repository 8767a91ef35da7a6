//! The `seal` blocks: how the vault is unsealed.
//!
//! Parameters and variables have the names of Vault and OpenBao. A block and the environment can
//! complete each other, so both are read together.

pub(super) mod azure;
pub(super) mod google;
pub(super) mod key_hsm;
pub(super) mod key_service;
pub(super) mod secret_source;
pub(super) mod static_key;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use zeroize::Zeroizing;

use self::{
    azure::AzureKeyVaultConfig,
    google::GoogleKmsConfig,
    key_service::{AwsKmsConfig, TransitConfig},
    secret_source::SecretSource,
    static_key::StaticSealConfig,
};
use super::{
    environment,
    error::{ConfigError, ConfigWarning, Location},
    section::{Block, KeySupport, Keys, Section, nearest, printable},
    value,
};
use crate::secret::SecretString;

use KeySupport::{NotNeeded, Supported};

/// A `seal` block.
#[derive(Debug, Clone)]
pub struct SealStanza {
    /// Unique name of the seal, by default its type.
    ///
    /// It is stored with the wrapped root key, so it must not change.
    pub name: String,
    /// Type and parameters.
    pub kind: SealStanzaKind,
    /// Seals are tried in ascending order of this number.
    pub priority: u32,
    /// Whether to migrate away from this seal. It decrypts old wrapped keys, but wraps no new ones.
    pub disabled: bool,
}

/// The type of a `seal` block, with its parameters.
#[derive(Debug, Clone)]
pub enum SealStanzaKind {
    /// `seal "shamir"`: users enter key shares.
    Shamir,
    /// `seal "pkcs11"`: an HSM with a PKCS#11 module.
    Pkcs11(Box<Pkcs11Config>),
    /// `seal "awskms"`: a key in AWS KMS.
    AwsKms(Box<AwsKmsConfig>),
    /// `seal "azurekeyvault"`: a key in Azure Key Vault.
    AzureKeyVault(Box<AzureKeyVaultConfig>),
    /// `seal "gcpckms"`: a key in Google Cloud KMS.
    GoogleKms(Box<GoogleKmsConfig>),
    /// `seal "static"`: a key that the platform provides.
    Static(Box<StaticSealConfig>),
    /// `seal "transit"`: a key in the transit secrets engine of another vault.
    Transit(Box<TransitConfig>),
    /// `seal "file"`: a key in a file, for development only.
    File(FileSealConfig),
}

/// The block `seal "file"`: a key in a file, for development only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSealConfig {
    /// Path of the file with the key.
    pub path: PathBuf,
}

/// The block `seal "pkcs11"`: a key in an HSM.
///
/// The token must match slot, label and serial number. At least one of them is required.
#[derive(Debug, Clone)]
pub struct Pkcs11Config {
    /// Path of the PKCS#11 module, a shared library.
    pub lib: PathBuf,
    /// Number of the slot. Prefer a label or serial number, because slot numbers can change.
    pub slot: Option<u64>,
    /// Label of the token.
    pub token_label: Option<String>,
    /// Serial number of the token.
    pub serial: Option<String>,
    /// PIN of the user (CKU_USER).
    pub pin: SecretSource,
    /// `CKA_LABEL` of the wrapping key.
    pub key_label: String,
    /// `CKA_ID` of the wrapping key, if several keys have the label.
    pub key_id: Option<Vec<u8>>,
    /// Wrapping mechanism. `None` selects the best one that the token supports.
    pub mechanism: Option<WrapMechanism>,
    /// Hash function for OAEP. `None` means SHA-256, or SHA-1 if the token supports only that.
    pub oaep_hash: Option<OaepHash>,
    /// Whether `operator init` creates a missing wrapping key.
    pub generate_key: bool,
    /// Whether to always open read-write sessions, because some modules support no others.
    pub force_rw_session: bool,
    /// `CKA_LABEL` of the HMAC key for OAEP. `None` means the label of the wrapping key.
    pub hmac_key_label: Option<String>,
    /// `CKA_ID` of the HMAC key.
    pub hmac_key_id: Option<Vec<u8>>,
    /// Time limit for one call to the module.
    pub timeout: Duration,
}

/// End of the name of a disabled seal whose name an enabled seal has taken over.
pub const DISABLED_SUFFIX: &str = "-disabled";

/// Default label of the key with which an HSM wraps the root key.
pub const DEFAULT_KEY_LABEL: &str = "keystead";

/// Default time limit for one call to a PKCS#11 module.
pub const DEFAULT_SEAL_TIMEOUT: Duration = Duration::from_secs(10);

const SHORTEST_TIMEOUT: Duration = Duration::from_millis(100);
const LONGEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The PKCS#11 mechanism with which an HSM wraps the root key.
///
/// The position of a variant is its number on disk, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum WrapMechanism {
    /// `CKM_AES_GCM`.
    AesGcm,
    /// `CKM_AES_KEY_WRAP_PAD` (RFC 5649).
    AesKeyWrapPad,
    /// `CKM_RSA_PKCS_OAEP`, with an HMAC key beside it.
    RsaPkcsOaep,
}

impl WrapMechanism {
    /// Returns the name in the PKCS#11 standard, such as `CKM_AES_GCM`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::AesGcm => "CKM_AES_GCM",
            Self::AesKeyWrapPad => "CKM_AES_KEY_WRAP_PAD",
            Self::RsaPkcsOaep => "CKM_RSA_PKCS_OAEP",
        }
    }

    /// Parses the name or number of a PKCS#11 mechanism: `CKM_AES_GCM`, `AES_GCM` or `0x1087`.
    ///
    /// # Errors
    /// A phrase that follows the name of the key.
    pub fn parse(text: &str) -> Result<Self, String> {
        let name = text.trim().to_ascii_uppercase();
        let name = name.strip_prefix("CKM_").unwrap_or(&name);
        let number = number(text).ok();
        match (number, name) {
            (Some(0x1087), _) | (_, "AES_GCM") => Ok(Self::AesGcm),
            (Some(0x210A), _) | (_, "AES_KEY_WRAP_PAD") => Ok(Self::AesKeyWrapPad),
            (Some(0x9), _) | (_, "RSA_PKCS_OAEP") => Ok(Self::RsaPkcsOaep),
            (Some(0x1 | 0x1082 | 0x1085 | 0x2109), _)
            | (_, "RSA_PKCS" | "AES_CBC" | "AES_CBC_PAD" | "AES_KEY_WRAP") => Err(format!(
                "is not supported, because the mechanism does not authenticate the wrapped key or cannot wrap keys \
                 of 32 bytes; {WRITE_MECHANISM}"
            )),
            _ => Err(format!("is an unknown mechanism; {WRITE_MECHANISM}")),
        }
    }
}

const WRITE_MECHANISM: &str = "write \"CKM_AES_GCM\", \"CKM_AES_KEY_WRAP_PAD\" or \"CKM_RSA_PKCS_OAEP\", or omit \
                               the key to use the best one that the token supports";

/// The hash function for RSA-OAEP.
///
/// The position of a variant is its number on disk, so add new ones at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum OaepHash {
    /// SHA-1, for tokens that support nothing else. It is secure for OAEP.
    Sha1,
    /// SHA-256.
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

impl OaepHash {
    /// Returns the name of the hash function in the configuration, such as `sha256`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha1 => "sha1",
            Self::Sha256 => "sha256",
            Self::Sha384 => "sha384",
            Self::Sha512 => "sha512",
        }
    }

    /// Parses the name of a hash function, such as `sha256`.
    ///
    /// # Errors
    /// A phrase that follows the name of the key.
    pub fn parse(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().replace('-', "").as_str() {
            "sha1" => Ok(Self::Sha1),
            "sha256" => Ok(Self::Sha256),
            "sha384" => Ok(Self::Sha384),
            "sha512" => Ok(Self::Sha512),
            _ => Err("must be sha1, sha256, sha384 or sha512".to_owned()),
        }
    }
}

/// The known keys of all `seal` blocks.
pub(super) const COMMON_KEYS: Keys = &[("name", Supported), ("priority", Supported), ("disabled", Supported)];

/// The known keys of the block `seal "pkcs11"`.
pub(super) const PKCS11_KEYS: Keys = &[
    ("lib", Supported),
    ("slot", Supported),
    ("token_label", Supported),
    ("serial", Supported),
    ("pin", Supported),
    ("pin_file", Supported),
    ("key_label", Supported),
    ("key_id", Supported),
    ("mechanism", Supported),
    ("rsa_oaep_hash", Supported),
    ("generate_key", Supported),
    ("force_rw_session", Supported),
    ("hmac_key_label", Supported),
    ("hmac_key_id", Supported),
    ("timeout", Supported),
    ("hmac_mechanism", NotNeeded("it is always CKM_SHA256_HMAC")),
    ("default_key_label", NotNeeded("the ID of the key is stored with the wrapped root key")),
    ("default_hmac_key_label", NotNeeded("the ID of the key is stored with the wrapped root key")),
    ("max_parallel", NotNeeded("a seal needs only one session")),
    ("rsa_encrypt_local", NotNeeded("the token always encrypts itself")),
    ("disable_software_encryption", NotNeeded("the token always encrypts itself")),
];

/// The known keys of the block `seal "file"`.
pub(super) const FILE_KEYS: Keys = &[("path", Supported)];

/// Seal types of Vault, OpenBao and Keystead.
const KINDS: &[&str] = &[
    "shamir",
    "pkcs11",
    "file",
    "transit",
    "awskms",
    "azurekeyvault",
    "gcpckms",
    "ocikms",
    "alicloudkms",
    "kmip",
    "static",
];

/// Prefixes of the variables of a PKCS#11 seal. The first one that is set counts.
const HSM_PREFIXES: [&str; 3] = ["KEYSTEAD_HSM_", "VAULT_HSM_", "BAO_HSM_"];

/// Returns the seals of the merged files and the environment, sorted by priority.
///
/// # Errors
/// The first problem with its location.
pub(super) fn read(
    section: &Section<'_>,
    env: &dyn Fn(&str) -> Option<String>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Vec<SealStanza>, ConfigError> {
    let mut blocks: Vec<(&str, Block<'_>)> = Vec::new();
    for key in ["seal", "hsm"] {
        blocks.extend(section.labelled(key)?.into_iter().map(|block| (key, block)));
    }
    let mut seal_blocks = Vec::new();
    for (key, block) in &blocks {
        seal_blocks.push(open(key, block, warnings)?);
    }
    let environment = HsmVariables { env };
    let is_hsm = |stanza: &&SealBlock<'_>| stanza.kind == "pkcs11" && !stanza.disabled;
    let hsms = seal_blocks.iter().filter(is_hsm).count();
    if hsms > 1 {
        environment.refuse_among_several()?;
    }
    let mut stanzas: Vec<(Option<Location>, SealStanza)> = Vec::new();
    for stanza in &seal_blocks {
        let use_variables = match stanza.kind {
            "pkcs11" => is_hsm(&stanza) && hsms == 1,
            kind => seal_blocks.iter().filter(|other| other.kind == kind).count() == 1,
        };
        stanzas.push((Some(stanza.location.clone()), stanza.read(&environment, use_variables, warnings)?));
    }
    stanzas.extend(environment.stanza(&seal_blocks)?.map(|stanza| (None, stanza)));
    // As in Vault, a seal may be replaced by another one of its type without any `name`.
    let enabled: Vec<_> = stanzas
        .iter()
        .filter(|(_, stanza)| !stanza.disabled)
        .map(|(_, stanza)| stanza.name.clone())
        .collect();
    for (_, stanza) in stanzas.iter_mut().filter(|(_, old)| old.disabled && enabled.contains(&old.name)) {
        stanza.name.push_str(DISABLED_SUFFIX);
    }
    for (index, (at, stanza)) in stanzas.iter().enumerate() {
        if stanzas[..index].iter().any(|(_, other)| other.name == stanza.name) {
            let message = format!(
                "two seals have the name \"{}\"; use different names: name = \"...\"",
                printable(&stanza.name)
            );
            return Err(at.as_ref().map_or_else(
                || ConfigError::Incomplete { message: message.clone() },
                |at| at.error(&message),
            ));
        }
    }
    let mut stanzas: Vec<SealStanza> = stanzas.into_iter().map(|(_, stanza)| stanza).collect();
    stanzas.sort_by_key(|stanza| stanza.priority);
    Ok(stanzas)
}

/// Reads the settings of a PKCS#11 seal from environment variables only.
///
/// `env` returns the value of a variable. See [`load_with_env`](super::load_with_env).
///
/// # Errors
/// A variable is invalid or missing.
pub fn pkcs11_from_env(env: impl Fn(&str) -> Option<String>) -> Result<Pkcs11Config, ConfigError> {
    let environment = HsmVariables { env: &env };
    let settings = Settings { block: SEAL, section: None, environment: &environment, use_variables: true };
    settings.pkcs11().map_err(|fault| fault.or_else(|message| ConfigError::Incomplete { message }))
}

/// A block after the check of its keys, with the common parameters.
struct SealBlock<'t> {
    kind: &'t str,
    location: Location,
    section: Section<'t>,
    name: String,
    priority: u32,
    disabled: bool,
}

fn open<'t>(
    key: &str,
    block: &Block<'t>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<SealBlock<'t>, ConfigError> {
    let kind = block.label;
    let title = format!("{key} \"{}\"", printable(kind));
    let keys: Keys = match kind {
        "shamir" => &[],
        "pkcs11" => PKCS11_KEYS,
        "awskms" => key_service::AWS_KMS_KEYS,
        "azurekeyvault" => azure::KEYS,
        "gcpckms" => google::KEYS,
        "static" => static_key::KEYS,
        "transit" => key_service::TRANSIT_KEYS,
        "file" => FILE_KEYS,
        known if KINDS.contains(&known) => {
            let text = format!("{title} is not supported yet; remove this block to unseal with key shares");
            return Err(block.location.error(text));
        }
        _ => {
            let hint = nearest(kind, KINDS.iter().copied()).map(|name| format!("; did you mean \"{name}\"?"));
            return Err(block.location.error(format!("unknown {title}{}", hint.unwrap_or_default())));
        }
    };
    let section = block.open(&title, &[COMMON_KEYS, keys], warnings)?;
    let name = section.parsed_text("name", |name| seal_name(name, kind))?.unwrap_or_else(|| kind.to_owned());
    let priority = section.parsed("priority", priority)?.unwrap_or(1);
    let disabled = section.boolean("disabled")?.unwrap_or(false);
    Ok(SealBlock { kind, location: block.location.clone(), section, name, priority, disabled })
}

/// Checks the name of a seal. The names of key shares are reserved for them.
fn seal_name(text: &str, kind: &str) -> Result<String, String> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if text.len() > 64 || !text.bytes().all(legal) {
        return Err("must be up to 64 letters, digits, \"-\", \"_\" and \".\"".to_owned());
    }
    let reserved = ["shamir", "break-glass", "recovery"];
    if reserved.contains(&text) && text != kind {
        return Err(format!("must not be \"{text}\", which is reserved for key shares"));
    }
    Ok(text.to_owned())
}

fn priority(text: &str) -> Result<u32, String> {
    let number = value::unsigned(text)?;
    u32::try_from(number).ok().filter(|number| *number > 0).ok_or_else(|| "must be 1 or greater".to_owned())
}

impl SealBlock<'_> {
    fn read(
        &self,
        environment: &HsmVariables<'_>,
        use_variables: bool,
        warnings: &mut Vec<ConfigWarning>,
    ) -> Result<SealStanza, ConfigError> {
        let kind = match self.kind {
            "shamir" => SealStanzaKind::Shamir,
            "file" => {
                let path = self.section.string("path")?;
                let path = path.ok_or_else(|| self.location.error("seal \"file\" needs \"path\""))?;
                let text = "seal \"file\" is for development only: anyone who can read the key file can unseal the vault";
                warnings.push(self.location.warning("seal", text));
                SealStanzaKind::File(FileSealConfig { path: PathBuf::from(path) })
            }
            kind => {
                let settings =
                    Settings { block: SEAL, section: Some(&self.section), environment, use_variables };
                let read = settings.read(kind);
                read.map_err(|fault| fault.or_else(|message| self.location.error(message)))?
            }
        };
        Ok(SealStanza { name: self.name.clone(), kind, priority: self.priority, disabled: self.disabled })
    }
}

/// The environment variables of a PKCS#11 seal.
struct HsmVariables<'e> {
    env: &'e dyn Fn(&str) -> Option<String>,
}

impl HsmVariables<'_> {
    /// The name and value of the variable with this suffix.
    fn variable(&self, suffix: &str) -> Option<(String, String)> {
        let names = HSM_PREFIXES.map(|prefix| format!("{prefix}{suffix}"));
        let set = names.into_iter().find_map(|name| (self.env)(&name).map(|value| (name, value)));
        set.filter(|(_, value)| !value.is_empty())
    }

    /// A variable without prefix, which has the lowest priority.
    fn unprefixed(&self, names: &[&str]) -> Option<(String, String)> {
        let set = names.iter().find_map(|name| (self.env)(name).map(|value| ((*name).to_owned(), value)));
        set.filter(|(_, value)| !value.is_empty())
    }

    /// Refuses variables if there are several PKCS#11 seals, because it is unclear which one they
    /// configure.
    fn refuse_among_several(&self) -> Result<(), ConfigError> {
        let suffixes = SUFFIXES.iter().map(|(_, suffix)| *suffix);
        let Some((name, _)) = suffixes.filter_map(|suffix| self.variable(suffix)).next() else {
            return Ok(());
        };
        let message = "is ambiguous, because the configuration has several seals \"pkcs11\"; unset it and set the value in \
                       each seal block, such as pin = \"env://NAME\" or pin_file = \"...\"";
        Err(ConfigError::Environment { name, message: message.to_owned() })
    }

    /// The seal that is configured by variables only.
    fn stanza(&self, seal_blocks: &[SealBlock<'_>]) -> Result<Option<SealStanza>, ConfigError> {
        let kind = environment::lookup(&self.env, "SEAL_TYPE")
            .or_else(|| self.unprefixed(&["BAO_SEAL_TYPE"]))
            .or_else(|| self.variable("TYPE"))
            .or_else(|| self.unprefixed(&["HSM_TYPE"]).filter(|(_, kind)| kind == "pkcs11"));
        let Some((name, kind)) = kind else { return Ok(None) };
        let refused =
            |message: &str| ConfigError::Environment { name: name.clone(), message: message.to_owned() };
        match kind.as_str() {
            "pkcs11" | "awskms" | "azurekeyvault" | "gcpckms" | "static" | "transit" => {
                if seal_blocks.iter().any(|stanza| stanza.kind == kind && !stanza.disabled) {
                    return Ok(None);
                }
                let settings =
                    Settings { block: SEAL, section: None, environment: self, use_variables: true };
                let read = settings.read(&kind);
                let read = read.map_err(|fault| {
                    fault.or_else(|message| refused(&format!("requires a seal, but {message}")))
                })?;
                Ok(Some(SealStanza { name: kind, kind: read, priority: 1, disabled: false }))
            }
            "shamir" if seal_blocks.iter().all(|stanza| stanza.kind == "shamir" || stanza.disabled) => {
                Ok(None)
            }
            "shamir" => Err(refused("is shamir, but the configuration has another seal; remove one of them")),
            _ => Err(refused("is a seal that is not supported yet; unset it to unseal with key shares")),
        }
    }
}

/// Keys that can be set with a variable, and its suffix.
const SUFFIXES: &[(&str, &str)] = &[
    ("lib", "LIB"),
    ("slot", "SLOT"),
    ("token_label", "TOKEN_LABEL"),
    ("serial", "SERIAL"),
    ("pin", "PIN"),
    ("pin_file", "PIN_FILE"),
    ("key_label", "KEY_LABEL"),
    ("key_id", "KEY_ID"),
    ("mechanism", "MECHANISM"),
    ("rsa_oaep_hash", "RSA_OAEP_HASH"),
    ("generate_key", "GENERATE_KEY"),
    ("force_rw_session", "FORCE_RW_SESSION"),
    ("hmac_key_label", "HMAC_KEY_LABEL"),
    ("hmac_key_id", "HMAC_KEY_ID"),
    ("timeout", "TIMEOUT"),
];

const SEAL: &str = "seal \"pkcs11\"";

/// Reads parameters from the environment and an optional block.
struct Settings<'s, 't> {
    /// Name of the PKCS#11 block in messages.
    block: &'static str,
    section: Option<&'s Section<'t>>,
    environment: &'s HsmVariables<'s>,
    /// Whether the variables apply to this block. `env://` works in any case.
    use_variables: bool,
}

/// The reason why the parameters of a seal are invalid.
pub(super) enum SettingsFault {
    Config(ConfigError),
    /// A required parameter is missing. Contains the message.
    Missing(String),
}

impl SettingsFault {
    fn or_else(self, missing: impl FnOnce(String) -> ConfigError) -> ConfigError {
        match self {
            Self::Config(error) => error,
            Self::Missing(message) => missing(message),
        }
    }
}

impl From<ConfigError> for SettingsFault {
    fn from(error: ConfigError) -> Self {
        Self::Config(error)
    }
}

impl Settings<'_, '_> {
    fn read(&self, kind: &str) -> Result<SealStanzaKind, SettingsFault> {
        let section = self.section.filter(|_| matches!(kind, "azurekeyvault" | "gcpckms" | "static"));
        let disallowed = section.map(|section| section.boolean("disallow_env_vars")).transpose()?.flatten();
        let parameters = key_service::Parameters {
            section: self.section,
            env: self.environment.env,
            variables_first: self.use_variables,
            ignores_variables: disallowed.unwrap_or(false),
        };
        Ok(match kind {
            "awskms" => SealStanzaKind::AwsKms(Box::new(parameters.aws_kms()?)),
            "azurekeyvault" => SealStanzaKind::AzureKeyVault(Box::new(parameters.azure_key_vault()?)),
            "gcpckms" => SealStanzaKind::GoogleKms(Box::new(parameters.google_kms()?)),
            "static" => SealStanzaKind::Static(Box::new(parameters.static_seal()?)),
            "transit" => SealStanzaKind::Transit(Box::new(parameters.transit()?)),
            _ => SealStanzaKind::Pkcs11(Box::new(self.pkcs11()?)),
        })
    }

    fn pkcs11(&self) -> Result<Pkcs11Config, SettingsFault> {
        let missing =
            |key: &str, or: &str| SettingsFault::Missing(format!("{} needs \"{key}\"{or}", self.block));
        let lib = self.text("lib", &["HSM_LIBRARY", "PKCS11_LIBRARY"])?;
        let lib = lib.ok_or_else(|| missing("lib", ", the path of the token's PKCS#11 module"))?;
        let token_label = self.text("token_label", &[])?;
        let serial = self.text("serial", &[])?;
        // `HSM_SLOT` counts only if nothing else identifies the token.
        let unprefixed: &[&str] = if token_label.is_none() && serial.is_none() { &["HSM_SLOT"] } else { &[] };
        let slot = self.parsed("slot", unprefixed, number)?;
        if slot.is_none() && token_label.is_none() && serial.is_none() {
            return Err(missing("token_label", ", or \"serial\" or \"slot\""));
        }
        let pin = self.pin()?.ok_or_else(|| missing("pin", ", or \"pin_file\""))?;
        let key_label = self.text("key_label", &[])?.unwrap_or_else(|| DEFAULT_KEY_LABEL.to_owned());
        Ok(Pkcs11Config {
            lib: PathBuf::from(lib),
            slot,
            token_label,
            serial,
            pin,
            key_label,
            key_id: self.parsed("key_id", &[], key_id)?,
            mechanism: self.parsed("mechanism", &[], WrapMechanism::parse)?,
            oaep_hash: self.parsed("rsa_oaep_hash", &[], OaepHash::parse)?,
            generate_key: self.parsed("generate_key", &[], value::boolean)?.unwrap_or(false),
            force_rw_session: self.parsed("force_rw_session", &[], value::boolean)?.unwrap_or(false),
            hmac_key_label: self.text("hmac_key_label", &[])?,
            hmac_key_id: self.parsed("hmac_key_id", &[], key_id)?,
            timeout: self.parsed("timeout", &[], timeout)?.unwrap_or(DEFAULT_SEAL_TIMEOUT),
        })
    }

    fn pin(&self) -> Result<Option<SecretSource>, ConfigError> {
        // `PIN_FILE` in the environment overrides `pin` in the file, and `PIN` overrides
        // `pin_file`.
        let from_environment = |key: &str| self.variable(key).is_some();
        let file_first = from_environment("pin_file") && !from_environment("pin");
        let of_file =
            || Ok::<_, ConfigError>(self.text("pin_file", &[])?.map(|path| SecretSource::File(path.into())));
        if file_first {
            return of_file();
        }
        let both = |section: &&Section<'_>| {
            section.location("pin").is_some() && section.location("pin_file").is_some()
        };
        if let Some(section) = self.section.filter(both).filter(|_| !from_environment("pin")) {
            let at = section.location("pin_file").expect("the filter checked it");
            return Err(at.error(format!("{} has both \"pin\" and \"pin_file\"; keep one", self.block)));
        }
        let written = match self.variable("pin") {
            Some((_, text)) => Some(Zeroizing::new(text)),
            None => self.section.map(|section| section.secret("pin")).transpose()?.flatten(),
        };
        if let Some(text) = written.filter(|text| !text.is_empty()) {
            let what = format!("\"pin\" of {}", self.block);
            return SecretSource::parse(&text, &what, self.environment.env).map(Some);
        }
        if let Some(file) = of_file()? {
            return Ok(Some(file));
        }
        let unprefixed = self.unprefixed(&["HSM_PIN"]);
        Ok(unprefixed.map(|(_, pin)| SecretSource::Text(SecretString::new(pin))))
    }

    fn variable(&self, key: &str) -> Option<(String, String)> {
        let suffix = SUFFIXES.iter().find(|(name, _)| *name == key).map(|(_, suffix)| *suffix);
        suffix.filter(|_| self.use_variables).and_then(|suffix| self.environment.variable(suffix))
    }

    fn unprefixed(&self, names: &[&str]) -> Option<(String, String)> {
        self.use_variables.then(|| self.environment.unprefixed(names)).flatten()
    }

    fn text(&self, key: &str, unprefixed: &[&str]) -> Result<Option<String>, ConfigError> {
        self.parsed(key, unprefixed, |text| Ok(text.to_owned()))
    }

    fn parsed<T>(
        &self,
        key: &str,
        unprefixed: &[&str],
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ConfigError> {
        let of_variable = |(name, text): (String, String)| {
            parse(&text).map(Some).map_err(|message| ConfigError::Environment { name, message })
        };
        if let Some(found) = self.variable(key) {
            return of_variable(found);
        }
        let of_file = self.section.map(|section| section.parsed_text(key, &parse)).transpose()?.flatten();
        if of_file.is_some() {
            return Ok(of_file);
        }
        self.unprefixed(unprefixed).map_or(Ok(None), of_variable)
    }
}

/// Parses an integer, decimal or hexadecimal with `0x`.
fn number(text: &str) -> Result<u64, String> {
    let error = || "must be a whole number, decimal or hexadecimal with 0x".to_owned();
    let text = text.trim();
    match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => u64::from_str_radix(digits, 16).map_err(|_| error()),
        None => text.parse().map_err(|_| error()),
    }
}

/// Parses hexadecimal digits, with or without `0x`.
fn key_id(text: &str) -> Result<Vec<u8>, String> {
    let digits = text.trim();
    let digits = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")).unwrap_or(digits);
    let bytes = hex::decode(digits).ok().filter(|bytes| !bytes.is_empty() && bytes.len() <= 128);
    bytes.ok_or_else(|| "must be hexadecimal digits, two for each byte, such as \"0x01ab\"".to_owned())
}

fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = value::parse_duration(text)?;
    if (SHORTEST_TIMEOUT..=LONGEST_TIMEOUT).contains(&timeout) {
        return Ok(timeout);
    }
    Err("must be from \"100ms\" to \"5m\"".to_owned())
}
