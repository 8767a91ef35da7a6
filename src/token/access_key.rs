//! Access keys: the credentials with which clients of a `listener "minio"` sign their requests.
//!
//! The record `access-key/<id>` contains the secret key itself, because Signature Version 4 is an
//! HMAC. A request with a valid signature has the rights of a token with the key's policies.

use bincode::{Decode, Encode};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::{LoginAlias, TokenRecord, random_base62};
use crate::{
    logical::{
        ApiError, SigV4Credential,
        record::{Record, record},
    },
    secret::SecretString,
    state::Transaction,
};

/// Storage folder of the access keys.
pub const FOLDER: &str = "access-key";
/// The message of [`ApiError::Forbidden`] for a known access key with a wrong signature.
pub const WRONG_SIGNATURE: &str = "the signature does not match";
/// Length of an id. Clients of S3 accept at most 20 characters.
const ID_LEN: usize = 20;
/// Length of a secret key, which has 238 random bits.
const SECRET_LEN: usize = 40;

/// The stored properties of an access key.
#[derive(Encode, Decode)]
pub struct AccessKey {
    /// The secret key. Only the response to its creation contains it.
    pub secret: SecretString,
    /// The ACL policies, sorted.
    pub policies: Vec<String>,
    /// CIDR ranges from which the key can be used. Empty means all addresses.
    pub bound_cidrs: Vec<String>,
    /// What the key is for.
    pub description: String,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Display name of the token that created the key.
    pub created_by: String,
    /// The entity of that token. Its policies can only restrict the key, and disabling it stops the key.
    pub entity_id: String,
    /// The login of that token, whose metadata policy templates can use.
    pub login_alias: Option<LoginAlias>,
}

/// An [`AccessKey`] without an entity.
#[derive(Encode, Decode)]
pub struct AccessKeyV1 {
    secret: SecretString,
    policies: Vec<String>,
    bound_cidrs: Vec<String>,
    description: String,
    created_ms: u64,
    created_by: String,
}
record!(AccessKeyV1);

impl Record for AccessKey {
    type Previous = AccessKeyV1;
    const FEATURE_LEVEL: u32 = 0;

    fn upgrade(old: AccessKeyV1) -> Self {
        let AccessKeyV1 { secret, policies, bound_cidrs, description, created_ms, created_by } = old;
        let (entity_id, login_alias) = Default::default();
        Self { secret, policies, bound_cidrs, description, created_ms, created_by, entity_id, login_alias }
    }
}

impl AccessKey {
    /// Generates an id and a secret key.
    pub fn generate() -> (String, SecretString) {
        (random_base62(ID_LEN).to_ascii_uppercase(), SecretString::new(random_base62(SECRET_LEN)))
    }

    /// Reads the access key with this id. `None` if it is unknown or was revoked.
    pub fn load(id: &str, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        let is_id = id.len() == ID_LEN && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if is_id { txn.load(&[FOLDER, id]) } else { Ok(None) }
    }
}

/// Verifies the signature of a request. Returns the rights of its access key.
///
/// # Errors
/// [`ApiError::InvalidToken`] for an unknown access key, and [`ApiError::Forbidden`] for a wrong
/// signature or client address.
pub fn authenticate(
    credential: &SigV4Credential,
    client_address: &str,
    txn: &mut Transaction,
) -> Result<TokenRecord, ApiError> {
    let key = AccessKey::load(&credential.access_key, txn)?.ok_or(ApiError::InvalidToken)?;
    if !is_signed_with(credential, &key.secret) {
        return Err(ApiError::Forbidden(WRONG_SIGNATURE.to_owned()));
    }
    let record = TokenRecord {
        policies: key.policies,
        bound_cidrs: key.bound_cidrs,
        entity_id: key.entity_id,
        login_alias: key.login_alias,
        ..TokenRecord::for_credential(format!("access-key-{}", credential.access_key), key.created_ms)
    };
    if record.admits(client_address) { Ok(record) } else { Err(ApiError::unauthenticated()) }
}

/// Whether the signature was made with this secret key. It compares in constant time.
///
/// The signing key is a chain of HMACs over the parts of the scope.
pub(crate) fn is_signed_with(credential: &SigV4Credential, secret: &SecretString) -> bool {
    let hmac = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of every length");
    let mut mac = hmac(SecretString::new(["AWS4", secret.expose()].concat()).expose().as_bytes());
    for part in credential.scope.split('/') {
        mac = hmac(mac.chain_update(part).finalize().as_bytes());
    }
    mac.chain_update(&credential.string_to_sign).verify_slice(&credential.signature).is_ok()
}
