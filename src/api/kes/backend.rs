//! The interface between the KES router and the store of its keys, identities and policies.

use keystead_keys::KesCipher;

use super::{Call, KesResult};
use crate::{policy::kes::KesPolicy, secret::SecretBytes};

/// The keys, identities and policies behind the KES router.
///
/// The router does not authorize. For each request except `/version` it calls [`Backend::admit`]
/// and then exactly one other method, and one of the two must check the client's policy. The name
/// of the key, policy or identity is [`Call::name`].
pub trait Backend: Send + Sync + 'static {
    /// Returns the identity that needs no policy.
    fn admin(&self) -> Option<&str>;

    /// Refuses a call before its body is read.
    fn admit(&self, call: &Call) -> KesResult<()>;

    /// Checks a call that the router answers itself, such as that for metrics.
    fn authorize(&self, call: Call) -> impl Future<Output = KesResult<()>> + Send;

    /// Checks that keys can be read. The status 502 or 504 means that their store is down.
    fn status(&self, call: Call) -> impl Future<Output = KesResult<()>> + Send;

    /// Creates a random key. Never replaces a key.
    fn create_key(&self, call: Call) -> impl Future<Output = KesResult<()>> + Send;

    /// Creates a key from 32 bytes. Never replaces a key.
    fn import_key(
        &self,
        call: Call,
        key: SecretBytes,
        cipher: KesCipher,
    ) -> impl Future<Output = KesResult<()>> + Send;

    /// Returns what is not secret about a key.
    fn describe_key(&self, call: Call) -> impl Future<Output = KesResult<KeyInfo>> + Send;

    /// Deletes a key.
    fn delete_key(&self, call: Call) -> impl Future<Output = KesResult<()>> + Send;

    /// Generates a data key of 32 bytes. `context` is the associated data of its ciphertext.
    fn generate(&self, call: Call, context: &[u8]) -> impl Future<Output = KesResult<DataKey>> + Send;

    /// Encrypts a plaintext with `context` as associated data.
    fn encrypt(
        &self,
        call: Call,
        plaintext: &[u8],
        context: &[u8],
    ) -> impl Future<Output = KesResult<Vec<u8>>> + Send;

    /// Decrypts a ciphertext with `context` as associated data.
    fn decrypt(
        &self,
        call: Call,
        ciphertext: &[u8],
        context: &[u8],
    ) -> impl Future<Output = KesResult<SecretBytes>> + Send;

    /// Returns the HMAC-SHA256 of a message. It stays the same for the life of the key.
    fn hmac(&self, call: Call, message: &[u8]) -> impl Future<Output = KesResult<SecretBytes>> + Send;

    /// Returns all names, in any order. The router selects those with the prefix.
    fn list(&self, call: Call, what: Listing) -> impl Future<Output = KesResult<Vec<String>>> + Send;

    /// Returns a policy.
    fn policy(&self, call: Call) -> impl Future<Output = KesResult<PolicyInfo>> + Send;

    /// Returns an identity other than the admin.
    fn identity(&self, call: Call) -> impl Future<Output = KesResult<IdentityInfo>> + Send;
}

/// The kind of object that a client lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listing {
    /// The names of keys.
    Keys,
    /// The names of policies.
    Policies,
    /// The identities that have a policy.
    Identities,
}

/// Creation time and creator of a key, a policy or an identity.
#[derive(Debug, Clone)]
pub struct Created {
    /// The time, in RFC 3339.
    pub at: String,
    /// The identity of the creator, another name for it, or an empty string.
    pub by: String,
}

/// The description of a key.
pub struct KeyInfo {
    /// The [`KesCipher::name`].
    pub algorithm: String,
    /// The origin.
    pub created: Created,
}

/// A new data key.
pub struct DataKey {
    /// The key.
    pub plaintext: SecretBytes,
    /// The encrypted key, which the client stores.
    pub ciphertext: Vec<u8>,
}

/// The description of a policy.
pub struct PolicyInfo {
    /// The patterns.
    pub policy: KesPolicy,
    /// The origin.
    pub created: Created,
}

/// The description of an identity.
pub struct IdentityInfo {
    /// The name of its policy.
    pub policy_name: String,
    /// The patterns of its policy.
    pub policy: KesPolicy,
    /// The origin.
    pub created: Created,
}
