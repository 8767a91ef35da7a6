//! Policies and identities of the KES API. They are records of a transit mount.

use bincode::{Decode, Encode};

use crate::{
    logical::{ApiError, record::record},
    state::Cacheable,
};

/// The folder of a transit mount with a [`StoredPolicy`] for each name.
pub const POLICIES: &str = "kes-policy";
/// The folder of a transit mount with a [`StoredIdentity`] for each identity.
pub const IDENTITIES: &str = "kes-identity";
/// The path of the KES API that every known identity may use, whatever its policy says.
pub const DESCRIBE_SELF: &str = "/v1/identity/self/describe";
/// Maximum length of a name in the KES API.
const MAX_NAME_BYTES: usize = 80;

/// Patterns for the paths of the KES API that an identity may use.
///
/// A pattern that ends in `*` matches every path that begins with the rest. Any other pattern
/// matches only itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KesPolicy {
    /// A path must match one of these patterns.
    pub allow: Vec<String>,
    /// A path must match none of these patterns.
    pub deny: Vec<String>,
}

impl KesPolicy {
    /// Whether the policy allows a decoded path, such as `/v1/key/generate/NAME`.
    pub fn allows(&self, path: &str) -> bool {
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => pattern == path,
        };
        !self.deny.iter().any(matches) && self.allow.iter().any(matches)
    }

    /// Refuses patterns that are no paths, and a `deny` that would not deny what it seems to.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] with the remedy.
    pub fn check(&self) -> Result<(), ApiError> {
        if !self.allow.iter().chain(&self.deny).all(|pattern| pattern.starts_with('/') || pattern == "*") {
            return Err(ApiError::invalid("a pattern must be a path, such as /v1/key/generate/minio-*"));
        }
        let has_glob =
            |pattern: &String| pattern.strip_suffix('*').unwrap_or(pattern).contains(['*', '?', '[']);
        if self.deny.iter().any(has_glob) {
            return Err(ApiError::invalid(
                "a pattern in deny would match nothing: the only wildcard is a final *; list each path",
            ));
        }
        let is_path = |pattern: &String| {
            pattern.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/_-.*".contains(&byte))
        };
        let lacks_name = |pattern: &String| {
            pattern.starts_with("/v1/key")
                && !pattern.ends_with('*')
                && pattern.split('/').nth(4).is_none_or(str::is_empty)
        };
        if self.deny.iter().any(|pattern| !is_path(pattern) || lacks_name(pattern)) {
            return Err(ApiError::invalid(
                "a pattern in deny would protect no key: each is one whole path, such as /v1/key/delete/*",
            ));
        }
        Ok(())
    }
}

/// The record of a policy.
#[derive(Encode, Decode)]
pub struct StoredPolicy {
    /// The patterns.
    pub policy: KesPolicy,
    /// Time of the write in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The display name of the token that wrote it.
    pub created_by: String,
}
record!(StoredPolicy);

/// The record that assigns a policy to an identity.
#[derive(Encode, Decode)]
pub struct StoredIdentity {
    /// The name of the policy. If that is deleted, the identity may only describe itself.
    pub policy: String,
    /// Time of the write in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The display name of the token that wrote it.
    pub created_by: String,
}
record!(StoredIdentity);

impl Cacheable for StoredPolicy {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

impl Cacheable for StoredIdentity {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

/// Whether KES accepts a name: 1 to 80 letters, digits, `_` and `-`, with no `-` at either end.
pub fn is_valid_name(name: &str) -> bool {
    is_valid_prefix(name) && !matches!(name, "" | "_") && !name.ends_with('-')
}

/// Whether a valid name can begin with this text.
pub fn is_valid_prefix(prefix: &str) -> bool {
    prefix.len() <= MAX_NAME_BYTES
        && !prefix.starts_with('-')
        && prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}
