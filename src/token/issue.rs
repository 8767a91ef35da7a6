//! Creates and renews tokens.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use super::{
    AccessorTarget, LoginAlias, TokenHash, TokenRecord, TokenType, batch, path_of, random_base62,
    random_token, token_hash,
};
use crate::{
    barrier::MountId,
    lease::{self, DueLease, Lease},
    logical::{
        ApiError, Auth,
        record::{Record, kind},
        time::short_duration,
    },
    quota::lease_count::counted_path,
    secret::{SecretBytes, SecretString},
    state::{LeaseLimits, Transaction},
    token::Unsealed,
};

/// Maximum size of a token's policies and metadata in bytes.
const MAX_RECORD_BYTES: usize = 64 << 10;

/// Policies that clients cannot assign to tokens.
const INTERNAL_POLICIES: [&str; 2] = [lease::WRAPPING_POLICY, "control-group"];

/// The properties of a token that is to be created.
///
/// It is part of the record of a login that waits for an MFA code.
#[derive(Encode, Decode)]
pub struct TokenRequest {
    /// The requested policies.
    pub policies: Vec<String>,
    /// Whether to omit the policy `default`.
    pub no_default_policy: bool,
    /// Whether the policy `root` is permitted. It never is for a login.
    pub allow_root: bool,
    /// Whether the server creates the token for its own use.
    /// If so, [`INTERNAL_POLICIES`] are permitted.
    pub is_internal: bool,
    /// The type.
    pub token_type: TokenType,
    /// Requested lifetime at creation in seconds. 0 means the default of the mount.
    /// For a root token, 0 means `explicit_max_ttl_s`. Does not apply to periodic tokens.
    pub ttl_s: u64,
    /// Maximum lifetime in seconds after creation, with renewals. 0 means the maximum of the mount.
    /// It limits each period of a periodic token, but not the number of periods.
    pub max_ttl_s: u64,
    /// Maximum lifetime in seconds after creation, also for periodic tokens. 0 means no such limit.
    pub explicit_max_ttl_s: u64,
    /// Lifetime after each renewal in seconds. 0 means that the token is not periodic.
    pub period_s: u64,
    /// Number of permitted uses. 0 means unlimited.
    pub num_uses: u64,
    /// CIDR ranges from which the token can be used.
    pub bound_cidrs: Vec<String>,
    /// The name in audit entries.
    pub display_name: String,
    /// Metadata.
    pub meta: BTreeMap<String, String>,
    /// The path of the request that creates the token.
    pub path: String,
    /// The mount of the auth method that creates the token.
    pub mount: Option<MountId>,
    /// Whether the token can be renewed.
    pub renewable: bool,
    /// The lease limits of the mount.
    pub limits: LeaseLimits,
    /// The parent token. `None` for an orphan.
    pub parent: Option<TokenHash>,
    /// The id of the entity that the token belongs to.
    pub entity_id: String,
    /// The login that creates the token, or has created its parent.
    pub login_alias: Option<LoginAlias>,
    /// The token role that creates it, or the role or user of a login.
    pub role: String,
    /// The token itself, if the caller may choose it.
    pub id: Option<SecretString>,
}

impl TokenRequest {
    /// Creates the request for an orphan service token with default properties.
    pub fn new(path: &str, limits: LeaseLimits) -> Self {
        Self {
            policies: Vec::new(),
            no_default_policy: false,
            allow_root: false,
            is_internal: false,
            token_type: TokenType::Service,
            ttl_s: 0,
            max_ttl_s: 0,
            explicit_max_ttl_s: 0,
            period_s: 0,
            num_uses: 0,
            bound_cidrs: Vec::new(),
            display_name: String::new(),
            meta: BTreeMap::new(),
            path: path.to_owned(),
            mount: None,
            renewable: true,
            limits,
            parent: None,
            entity_id: String::new(),
            login_alias: None,
            role: String::new(),
            id: None,
        }
    }
}

/// A new token with its record, and warnings for the client.
pub struct NewToken {
    /// The token.
    pub token: SecretString,
    /// Its record.
    pub record: TokenRecord,
    /// Warnings for the client.
    pub warnings: Vec<String>,
}

/// Returns policy names as they are stored: in lower case, sorted, without duplicates.
/// `root` replaces all others. `with_default` adds the policy `default`.
pub fn normalize_policies(policies: &[String], with_default: bool) -> Vec<String> {
    let default = with_default.then(|| "default".to_owned());
    let all = normalize_names(policies.iter().chain(&default));
    if all.iter().any(|name| name == "root") { vec!["root".to_owned()] } else { all }
}

/// Returns names in lower case, sorted, without duplicates and without empty names.
pub(crate) fn normalize_names<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let names = names.into_iter().map(|name| name.trim().to_lowercase());
    names.filter(|name| !name.is_empty()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Creates a token with the requested properties.
/// A service token is written in the transaction, a batch token is not stored.
///
/// # Errors
/// [`ApiError::Invalid`] for properties that Vault rejects as well.
pub fn issue(
    txn: &mut Transaction,
    unsealed: &Unsealed,
    request: TokenRequest,
) -> Result<NewToken, ApiError> {
    let policies = normalize_policies(&request.policies, !request.no_default_policy);
    if policies == ["root"] && !request.allow_root {
        return Err(ApiError::invalid("auth methods cannot create root tokens"));
    }
    let internal = policies.iter().find(|name| INTERNAL_POLICIES.contains(&name.as_str()));
    if let Some(name) = internal.filter(|_| !request.is_internal) {
        return Err(ApiError::invalid(format!("cannot assign policy \"{name}\"")));
    }
    let size = policies.iter().map(String::len).sum::<usize>()
        + request.meta.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    if size > MAX_RECORD_BYTES {
        return Err(ApiError::invalid("policies and metadata of the token are too large"));
    }
    let now_ms = txn.now_ms();
    let mut warnings = Vec::new();
    let root = policies == ["root"];
    let ttl_s = initial_ttl(&request, root, &mut warnings);
    if ttl_s == 0 && !root {
        return Err(ApiError::invalid("only a root token can have an unlimited TTL"));
    }
    let batch = request.token_type == TokenType::Batch;
    if batch && request.num_uses > 0 {
        return Err(ApiError::invalid(
            "batch tokens cannot have a limited use count: set token_type=service, or remove token_num_uses",
        ));
    }
    let expires_ms = (ttl_s > 0).then(|| now_ms.saturating_add(ttl_s.saturating_mul(1_000)));
    let mut record = TokenRecord {
        token_type: request.token_type,
        accessor: if batch { String::new() } else { random_base62(24) },
        policies,
        display_name: request.display_name,
        path: request.path,
        created_ms: now_ms,
        renewed_ms: None,
        expires_ms,
        due_minute: if batch { None } else { expires_ms.map(lease::due_minute) },
        creation_ttl_s: ttl_s,
        explicit_max_ttl_s: if root && ttl_s == 0 { 0 } else { request.explicit_max_ttl_s },
        max_ttl_s: request.max_ttl_s,
        period_s: request.period_s,
        uses_left: request.num_uses,
        renewable: request.renewable && ttl_s > 0 && !batch,
        meta: request.meta,
        parent: request.parent,
        bound_cidrs: request.bound_cidrs,
        entity_id: request.entity_id,
        role: request.role,
        mount: request.mount,
        revoked: false,
        quota: None,
        login_alias: request.login_alias,
    };
    record.quota = unsealed.leases.check(&record, txn)?;
    let token = if batch {
        batch::seal(&record, &unsealed.barrier, txn.feature_level())?
    } else {
        let chosen = request.id.is_some();
        let token = request.id.unwrap_or_else(random_token);
        store(&token, chosen, &record, unsealed, txn)?;
        token
    };
    let token_type = record.token_type.name();
    metrics::counter!("keystead_tokens_created_total", "type" => token_type).increment(1);
    metrics::counter!("vault_token_creation", "token_type" => token_type).increment(1);
    Ok(NewToken { token, record, warnings })
}

/// Writes the records of a new service token. `chosen` is whether the client has chosen the token.
fn store(
    token: &SecretString,
    chosen: bool,
    record: &TokenRecord,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<(), ApiError> {
    let hash = token_hash(&unsealed.token_key, token).ok_or_else(|| {
        ApiError::invalid("invalid token ID: it must be printable text of at most 8192 bytes")
    })?;
    let path = path_of(hash);
    if txn.get(MountId::VAULT, &[&path[0], &path[1]], kind::TOKEN)?.is_some() {
        return Err(ApiError::invalid("cannot create a token with a duplicate ID"));
    }
    // Otherwise, children of the old token would have a parent again.
    if chosen && txn.get(MountId::VAULT, &["token-gone", &path[1]], kind::TOKEN_GONE)?.is_some() {
        return Err(ApiError::Busy(
            "the data of a revoked token with the same ID is still being deleted; try again".to_owned(),
        ));
    }
    for put in records(hash, record, txn.feature_level())? {
        put.store(txn)?;
    }
    Ok(())
}

/// A record to store for a new token. Its path is below [`MountId::VAULT`].
pub(crate) struct TokenWrite {
    pub path: Vec<String>,
    pub kind: crate::barrier::RecordType,
    pub value: SecretBytes,
}

impl TokenWrite {
    fn new<T: Record>(path: Vec<String>, record: &T, feature_level: u32) -> Result<Self, ApiError> {
        Ok(Self { path, kind: T::KIND, value: record.to_bytes(feature_level)? })
    }

    fn store(self, txn: &mut Transaction) -> Result<(), ApiError> {
        let path: Vec<&str> = self.path.iter().map(String::as_str).collect();
        txn.put(MountId::VAULT, &path, self.kind, self.value)
    }
}

/// Returns all records of a service token: itself, accessor, lease, expiry and parent.
/// They are encoded for a cluster at the feature level `level`.
pub(crate) fn records(
    hash: TokenHash,
    record: &TokenRecord,
    level: u32,
) -> Result<Vec<TokenWrite>, ApiError> {
    let lease_path = lease::path_below(&lease::token_lease_id(&record.path, &hash));
    let mut all = vec![
        TokenWrite::new(path_of(hash).into(), record, level)?,
        TokenWrite::new(vec!["accessor".to_owned(), record.accessor.clone()], &AccessorTarget(hash), level)?,
        TokenWrite::new(lease_path, &Lease::Token(hash), level)?,
    ];
    if let Some(minute) = record.due_minute {
        all.push(TokenWrite::new(lease::due_path(minute, &hash), &DueLease(Lease::Token(hash)), level)?);
    }
    if let Some(quota) = record.quota {
        all.push(TokenWrite { path: counted_path(quota, &hash), kind: kind::COUNTED, value: vec![1].into() });
    }
    if let Some(parent) = record.parent {
        all.push(TokenWrite {
            path: child_path(&parent, &hash),
            kind: kind::TOKEN_CHILD,
            value: vec![1].into(),
        });
    }
    Ok(all)
}

/// Path of the record that links a token to its parent.
pub(crate) fn child_path(parent: &TokenHash, child: &TokenHash) -> Vec<String> {
    vec!["token-child".to_owned(), hex::encode(parent), hex::encode(child)]
}

/// Returns the lifetime of a new token in seconds. 0 means unlimited.
fn initial_ttl(request: &TokenRequest, root: bool, warnings: &mut Vec<String>) -> u64 {
    let max_s = match (effective_max(request.max_ttl_s, request.limits), request.explicit_max_ttl_s) {
        (max_s, 0) => max_s,
        (max_s, explicit_s) => max_s.min(explicit_s),
    };
    match (request.period_s, request.ttl_s) {
        (0, 0) if root => request.explicit_max_ttl_s,
        (0, 0) => limit_duration("TTL", request.limits.default_s, max_s, warnings),
        (0, asked_s) => limit_duration("TTL", asked_s, max_s, warnings),
        (period_s, _) => limit_duration("period", period_s, max_s, warnings),
    }
}

/// Maximum lifetime under the lease limits of a mount, in seconds.
fn effective_max(asked_s: u64, limits: LeaseLimits) -> u64 {
    if asked_s == 0 { limits.max_s } else { asked_s.min(limits.max_s) }
}

/// Limits a duration to `max_s`, and adds a warning if that changes it.
/// `what` is `TTL` or `period`, as in Vault's message.
pub(crate) fn limit_duration(what: &str, asked_s: u64, max_s: u64, warnings: &mut Vec<String>) -> u64 {
    if asked_s <= max_s {
        return asked_s;
    }
    warnings.push(format!(
        "{what} of \"{}\" exceeded the effective max_ttl of \"{}\"; {what} value is capped accordingly",
        short_duration(asked_s),
        short_duration(max_s)
    ));
    max_s
}

/// Returns the lifetime of a token after a renewal, in seconds. `increment_s` is the requested one.
///
/// # Errors
/// [`ApiError::Invalid`] if the token cannot be renewed.
pub(crate) fn renewed_ttl(
    record: &TokenRecord,
    increment_s: u64,
    limits: LeaseLimits,
    now_ms: u64,
    warnings: &mut Vec<String>,
) -> Result<u64, ApiError> {
    if !record.renewable {
        return Err(ApiError::invalid("lease is not renewable"));
    }
    let age_s = now_ms.saturating_sub(record.created_ms) / 1_000;
    let max_s = effective_max(record.max_ttl_s, limits);
    let mut ttl_s = if record.period_s > 0 {
        // A periodic token can be renewed without limit, but each period is limited.
        limit_duration("period", record.period_s, max_s, warnings)
    } else {
        let left_s = max_s.saturating_sub(age_s);
        if left_s == 0 {
            return Err(ApiError::invalid("past the max TTL, cannot renew"));
        }
        let asked_s = if increment_s == 0 { record.creation_ttl_s } else { increment_s };
        limit_duration("TTL", asked_s, left_s, warnings)
    };
    if record.explicit_max_ttl_s > 0 {
        let left_s = record.explicit_max_ttl_s.saturating_sub(age_s);
        if left_s == 0 {
            return Err(ApiError::invalid("past the max TTL, cannot renew"));
        }
        ttl_s = limit_duration("TTL", ttl_s, left_s, warnings);
    }
    Ok(ttl_s)
}

impl NewToken {
    /// Returns the `auth` section of the response to the client.
    pub fn auth(&self) -> Auth {
        describe_token(&self.token, &self.record, self.record.creation_ttl_s)
    }
}

/// Returns the `auth` section that describes a token in a response.
pub(crate) fn describe_token(token: &SecretString, record: &TokenRecord, ttl_s: u64) -> Auth {
    Auth {
        client_token: token.clone(),
        accessor: record.accessor.clone(),
        policies: record.policies.clone(),
        token_policies: record.policies.clone(),
        identity_policies: Vec::new(),
        metadata: (!record.meta.is_empty()).then(|| record.meta.clone()),
        lease_duration: ttl_s,
        renewable: record.renewable,
        entity_id: record.entity_id.clone(),
        token_type: record.token_type.name().to_owned(),
        orphan: record.is_orphan(),
        mfa_requirement: None,
        num_uses: record.uses_left,
    }
}

/// Stores the record of a renewed token.
/// If the token now expires earlier than `previous`, its entry in the expiry index moves. If it
/// expires later, the garbage collection moves the entry when it reaches it.
pub(crate) fn store_renewed(
    renewed: &TokenRecord,
    previous: &TokenRecord,
    hash: TokenHash,
    txn: &mut Transaction,
) -> Result<(), ApiError> {
    let mut renewed = renewed.clone();
    let minute = renewed.expires_ms.map(lease::due_minute);
    if let (Some(minute), Some(filed)) = (minute, previous.due_minute)
        && minute < filed
    {
        let old = lease::due_path(filed, &hash);
        txn.delete(MountId::VAULT, &[&old[0], &old[1], &old[2]])?;
        txn.store(&lease::due_path(minute, &hash), &DueLease(Lease::Token(hash)))?;
        renewed.due_minute = Some(minute);
    }
    txn.store(&path_of(hash), &renewed)
}
