//! Tokens: their records, and how they are created, checked, renewed and revoked.
//!
//! A service token has several records below the vault's own mount, which are written and deleted
//! together:
//!
//! - `token/<hash>`: its [`TokenRecord`]. The token itself is not stored, only a keyed hash of it.
//! - `accessor/<accessor>`: the hash for an accessor.
//! - `lease/<path of the request that created it>/<id>`: its lease.
//! - `due/<minute>/<id>`: the minute in which it expires.
//! - `token-child/<hash of the parent>/<hash>`: the link to its parent.
//!
//! A token is valid while its own record, the records of all its ancestors and the mount of its
//! auth method exist. So a single small write revokes any number of tokens, on every node as soon
//! as it is acknowledged. Their remaining records are deleted in the background.

pub(crate) mod access_key;
mod batch;
mod cache;
mod create;
mod find;
mod issue;
mod revoke;
mod roles;
mod unsealed;
mod versions;

#[cfg(test)]
pub(crate) use batch::{open as open_batch, seal as seal_batch};
pub use cache::TokenCache;
pub(crate) use create::{CreateRequest, Creator};
pub(crate) use find::{
    MAX_ANCESTORS, find_by_accessor, find_by_hash, find_by_token, hash_by_accessor, is_descendant,
};
pub use issue::{TokenRequest, issue, normalize_policies};
pub(crate) use issue::{
    describe_token, limit_duration, normalize_names, records, renewed_ttl, store_renewed,
};
pub(crate) use revoke::CUBBYHOLE;
pub(crate) use revoke::{consume_use, delete_revoked, revoke, revoke_orphan, revoked_with_data};
pub(crate) use roles::{ROLES, RoleFields, TokenRole};
pub use unsealed::Unsealed;

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bincode::{Decode, Encode};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest as _, Sha256};
use zeroize::ZeroizeOnDrop;

use super::{
    logical::{client_address::matches_cidrs, record::record},
    quota::lease_count::{COUNTED, QuotaId},
};
pub(crate) use crate::secret::random_base62;
use crate::{
    barrier::{MountId, TokenHashing},
    secret::{DerivedKey, Locked, SecretString},
};

/// Storage folders with the data of all tokens. A restore that revokes all tokens leaves them out.
/// `due` is missing, because it contains other leases as well, and entries without a token are
/// removed anyway.
pub const FOLDERS: [&str; 8] =
    ["token", "accessor", "lease", COUNTED, "token-child", "token-gone", "cubbyhole", "wrapped"];
/// Maximum length of a token in bytes.
const MAX_TOKEN_BYTES: usize = 8_192;

/// HMAC of a token. Its record is stored under this hash, so that tokens are not stored.
pub type TokenHash = [u8; 32];

/// The type of a token: service or batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum TokenType {
    /// The token has a record. It can be renewed and revoked, and can have children.
    Service,
    /// The token contains its encrypted record. It cannot be revoked by itself.
    Batch,
}

impl TokenType {
    /// Name of the type in responses: `service` or `batch`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Batch => "batch",
        }
    }
}

/// The stored properties of a token.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TokenRecord {
    /// The type.
    pub token_type: TokenType,
    /// The accessor. Empty for a batch token.
    pub accessor: String,
    /// The policies, sorted. `root` has no others beside it.
    pub policies: Vec<String>,
    /// The name in audit entries.
    pub display_name: String,
    /// The path of the request that created the token.
    pub path: String,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the last renewal in milliseconds since the Unix epoch.
    pub renewed_ms: Option<u64>,
    /// Expiry time in milliseconds since the Unix epoch. `None` for a token that does not expire.
    pub expires_ms: Option<u64>,
    /// The minute of the token's entry in the expiry index `due`, in minutes since the Unix epoch.
    /// A renewal does not move the entry until then.
    pub due_minute: Option<u64>,
    /// The lifetime at creation in seconds. 0 means unlimited.
    pub creation_ttl_s: u64,
    /// Maximum lifetime after creation in seconds, also for periodic tokens.
    /// 0 means that `max_ttl_s` applies.
    pub explicit_max_ttl_s: u64,
    /// Maximum lifetime after creation in seconds, from the role. 0 means the maximum of the mount.
    /// It limits each period of a periodic token, but not the number of periods.
    pub max_ttl_s: u64,
    /// Lifetime after each renewal in seconds. 0 means that the token is not periodic.
    pub period_s: u64,
    /// Number of remaining uses. 0 means unlimited.
    pub uses_left: u64,
    /// Whether the token can be renewed.
    pub renewable: bool,
    /// Metadata from the creator or the auth method.
    pub meta: BTreeMap<String, String>,
    /// The parent token. The token becomes invalid with it.
    pub parent: Option<TokenHash>,
    /// CIDR ranges from which the token can be used. Empty means all addresses.
    pub bound_cidrs: Vec<String>,
    /// The id of the entity that the token belongs to, or an empty string.
    pub entity_id: String,
    /// The token role that created the token, or the role or user of its login. Empty for none.
    pub role: String,
    /// The mount of the auth method. The token becomes invalid with it.
    pub mount: Option<MountId>,
    /// Whether the token is revoked.
    /// Its record exists only for its children, which are still valid.
    pub revoked: bool,
    /// The lease count quota that counts the token.
    pub quota: Option<QuotaId>,
    /// The login that created the token or its ancestor. `None` without an entity.
    pub login_alias: Option<LoginAlias>,
}

/// The alias of an entity as one login has seen it. Later logins do not change it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode)]
pub struct LoginAlias {
    /// The accessor of the auth mount.
    pub mount_accessor: String,
    /// The name of the client at this mount.
    pub name: String,
    /// What the auth method knew about the client, such as claims.
    pub metadata: BTreeMap<String, String>,
}

/// The record that leads from an accessor to its token.
#[derive(Encode, Decode)]
struct AccessorTarget(TokenHash);
record!(AccessorTarget, ACCESSOR);

impl TokenRecord {
    /// Creates the record of a root token that the server issues.
    pub fn root(created_ms: u64) -> Self {
        Self {
            token_type: TokenType::Service,
            accessor: random_base62(24),
            policies: vec!["root".to_owned()],
            path: "auth/token/root".to_owned(),
            ..Self::for_credential("root".to_owned(), created_ms)
        }
    }

    /// Creates a record without policies that stands for a credential during one request.
    pub fn for_credential(display_name: String, created_ms: u64) -> Self {
        Self {
            token_type: TokenType::Batch,
            accessor: String::new(),
            policies: Vec::new(),
            display_name,
            path: String::new(),
            created_ms,
            renewed_ms: None,
            expires_ms: None,
            due_minute: None,
            creation_ttl_s: 0,
            explicit_max_ttl_s: 0,
            max_ttl_s: 0,
            period_s: 0,
            uses_left: 0,
            renewable: false,
            meta: BTreeMap::new(),
            parent: None,
            bound_cidrs: Vec::new(),
            entity_id: String::new(),
            role: String::new(),
            mount: None,
            revoked: false,
            quota: None,
            login_alias: None,
        }
    }

    /// Whether the token has the policy `root`.
    pub fn is_root(&self) -> bool {
        self.policies == ["root"]
    }

    /// Role or user name of the login that issued the token. `None` if no login issued it.
    pub fn login_role(&self) -> Option<&str> {
        self.mount.map(|_| self.role.as_str())
    }

    /// Vault's id of a client: the id of its entity, or else a hash of its policies and namespace.
    pub fn client_id(&self) -> String {
        if !self.entity_id.is_empty() {
            return self.entity_id.clone();
        }
        STANDARD.encode(Sha256::digest(format!("{}\0root", self.policies.join("\x7f"))))
    }

    /// Whether the token has no parent.
    pub fn is_orphan(&self) -> bool {
        self.parent.is_none()
    }

    /// Remaining lifetime in seconds, rounded up. 0 means unlimited.
    pub fn ttl_s(&self, now_ms: u64) -> u64 {
        self.expires_ms.map_or(0, |end| end.saturating_sub(now_ms).div_ceil(1_000))
    }

    /// Whether `bound_cidrs` permits the token to be used from this client address.
    pub fn admits(&self, client_address: &str) -> bool {
        matches_cidrs(&self.bound_cidrs, client_address)
    }
}

/// The HMAC key for the hashes of tokens, already absorbed into an HMAC state.
pub struct TokenKey {
    state: Locked<HmacState>,
    /// Batch tokens that were created before this time belong to replaced data. In milliseconds.
    since_ms: u64,
}

struct HmacState(Hmac<Sha256>);

/// The states of HMAC and SHA-256 overwrite themselves. `barrier` asserts that.
impl ZeroizeOnDrop for HmacState {}

impl TokenKey {
    /// Creates the HMAC state from the derived key.
    pub fn new(key: &DerivedKey<TokenHashing>) -> Self {
        Self::restored(key, 0)
    }

    /// Creates the HMAC state from the key of another vault, whose snapshot was restored at `since_ms`.
    pub fn restored(key: &DerivedKey<TokenHashing>, since_ms: u64) -> Self {
        crate::secret::wiping_deep_stack(|| {
            let mut mac = Hmac::new_from_slice(key.expose()).expect("HMAC accepts keys of every length");
            mac.update(b"keystead/v1/token-path");
            Self { state: Locked::new(HmacState(mac)), since_ms }
        })
    }
}

/// Returns the keyed hash of a token. `None` for a text that cannot be a token.
/// Neither the hash nor the duration of a lookup with it reveals anything about the token.
pub(crate) fn token_hash(key: &TokenKey, token: &SecretString) -> Option<TokenHash> {
    let text = token.expose();
    if text.is_empty() || text.len() > MAX_TOKEN_BYTES || text.chars().any(char::is_control) {
        return None;
    }
    let mut mac = key.state.expose().0.clone();
    mac.update(text.as_bytes());
    Some(mac.finalize().into_bytes().into())
}

/// Returns the storage path of the record of the token with this hash.
pub(crate) fn path_of(hash: TokenHash) -> [String; 2] {
    ["token".to_owned(), hex::encode(hash)]
}

/// Length of a token from [`random_token`] in characters.
pub const TOKEN_LEN: usize = 28;

/// Generates the one-time password that encrypts a new root token (`sys/generate-root`).
/// It has the length of a token.
pub fn random_otp() -> SecretString {
    SecretString::new(random_base62(TOKEN_LEN))
}

/// Generates a service token: `hvs.` and 24 random characters.
pub fn random_token() -> SecretString {
    SecretString::new(format!("hvs.{}", random_base62(24)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::record::Record;

    #[test]
    fn tokens_have_the_format_of_vault() {
        let token = random_token();
        assert_eq!(token.expose().len(), 28);
        assert!(token.expose().starts_with("hvs."));
        assert!(token.expose()[4..].bytes().all(|byte| byte.is_ascii_alphanumeric()));
        assert_ne!(token.expose(), random_token().expose());
    }

    #[test]
    fn records_are_encoded_and_damage_is_detected() {
        let record = TokenRecord::root(7);
        let bytes = record.to_bytes(4).unwrap();
        assert_eq!(TokenRecord::from_bytes(&bytes), Ok(record));
        assert!(TokenRecord::from_bytes(&bytes[..bytes.len() - 1]).is_err());
        assert!(TokenRecord::from_bytes(&[]).is_err());
    }
}
