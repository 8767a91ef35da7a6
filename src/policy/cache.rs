//! Caches of parsed policies and of the ACLs that are merged from them.

use std::sync::Arc;

use keystead_storage::{Cache, RecordKey, Version};

use super::{acl::Acl, parse::Policy, store};
use crate::{
    barrier::MountId,
    identity::{Identity, Store, TemplateValue},
    logical::ApiError,
    state::{RecordCache, Transaction, record_key},
    token::{LoginAlias, TokenRecord, Unsealed},
};

/// Path of the policy epoch, a record that every change of a policy writes.
///
/// While its version stays the same, cached ACLs are used without reading their policies. A
/// token with few policies does not depend on it, so a change of one policy does not conflict with
/// requests that use other policies.
pub const EPOCH_PATH: [&str; 1] = ["policy-epoch"];
/// Maximum memory for each of the two caches in bytes.
const MAX_BYTES: usize = 16 << 20;
/// Estimated memory for a rule in bytes.
const RULE_BYTES: usize = 500;
/// Estimated memory for a name and the key of its record in bytes, in addition to the text.
const NAME_BYTES: usize = 160;
/// Maximum number of policies that a transaction depends on one by one. With more, it depends on the
/// policy epoch, so that the cost of a request does not grow with the number of its groups.
const MAX_DEPENDENCIES: usize = 16;

/// The policies of a token, the id of its entity, and its login, whose metadata templates can use.
type AclKey = (Vec<String>, String, Option<LoginAlias>);

/// An ACL and the records that it was merged from.
struct CachedAcl {
    acl: Arc<Acl>,
    /// Version of the policy epoch before the policies were read.
    epoch: Version,
    /// The records of the policies, with `None` for those that are not stored.
    records: Vec<(RecordKey, Option<Version>)>,
    /// The records that change with the identity of the token. Each request reads their versions.
    identity_records: Vec<(RecordKey, Option<Version>)>,
}

/// Cache of parsed policies and of the ACLs that are merged from them.
/// Each entry is valid for one version of its record.
pub struct PolicyCache {
    epoch: RecordCache<store::PolicyEpoch>,
    acls: Cache<AclKey, Arc<CachedAcl>>,
    policies: Cache<String, (Version, Arc<Policy>)>,
}

impl Default for PolicyCache {
    fn default() -> Self {
        Self {
            epoch: RecordCache::new(&EPOCH_PATH),
            acls: Cache::new(MAX_BYTES),
            policies: Cache::new(MAX_BYTES),
        }
    }
}

impl PolicyCache {
    /// Returns the ACL of a token. The transaction conflicts if its policies or its identity change.
    ///
    /// # Errors
    /// [`ApiError`] if a policy cannot be read.
    pub fn acl(
        &self,
        token: &TokenRecord,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Arc<Acl>, ApiError> {
        let (_, epoch) = txn.without_dependency(|txn| self.epoch.versioned(&unsealed.barrier, txn))?;
        let key = (token.policies.clone(), token.entity_id.clone(), token.login_alias.clone());
        if let Some(cached) = self.acls.get(&key).filter(|cached| Some(cached.epoch) == epoch)
            && are_current(&cached.identity_records, txn)?
        {
            for (record, version) in &cached.records {
                match version {
                    Some(_) => txn.depend_on(record.clone(), *version),
                    None => txn.depend_on_absence(record.clone(), cached.epoch),
                }
            }
            return Ok(Arc::clone(&cached.acl));
        }
        let mut store = Store::with_cache(txn, &unsealed.parsed);
        let identity = store.identity_of(token)?;
        let identity_keys =
            identity.as_ref().map(|found| store.identity_keys(&found.entity.id)).transpose()?;
        if !token.entity_id.is_empty() && identity.as_ref().is_none_or(|found| found.entity.disabled) {
            let mut refused = Acl::new(&[], |_| None);
            refused.is_entity_refused = true;
            return Ok(Arc::new(refused));
        }
        // These are the versions of the first reads, so they are not newer than the identity.
        let identity_records: Vec<_> =
            identity_keys.into_iter().flatten().map(|key| (key.clone(), txn.read_version(&key))).collect();
        let mut records = Vec::new();
        let acl =
            Arc::new(txn.without_dependency(|txn| self.merge(token, identity.as_ref(), &mut records, txn))?);
        let is_committed =
            !records.iter().chain(&identity_records).any(|(record, _)| txn.has_written(record));
        if records.len() > MAX_DEPENDENCIES {
            records = vec![(record_key(&unsealed.barrier, MountId::VAULT, &EPOCH_PATH)?, epoch)];
        }
        for (record, version) in &records {
            txn.depend_on(record.clone(), *version);
        }
        if let Some(epoch) = epoch.filter(|_| is_committed) {
            let metadata = key.2.iter().flat_map(|login| login.metadata.values().chain([&login.name]));
            let names = key.0.iter().chain(&acl.identity_policies).chain([&key.1]).chain(metadata);
            let names: usize = names.map(|name| 2 * name.len() + NAME_BYTES).sum();
            let cached = Arc::new(CachedAcl { acl: Arc::clone(&acl), epoch, records, identity_records });
            self.acls.insert(key, cached, (acl.rules() + 1) * RULE_BYTES + names);
        }
        Ok(acl)
    }

    /// Merges the policies of a token and of its identity. Adds their records to `records`.
    fn merge(
        &self,
        token: &TokenRecord,
        identity: Option<&Identity>,
        records: &mut Vec<(RecordKey, Option<Version>)>,
        txn: &mut Transaction,
    ) -> Result<Acl, ApiError> {
        let identity_policies = identity.map(Identity::policies).unwrap_or_default();
        let additional = identity_policies.iter().filter(|name| !token.policies.contains(name));
        let mut policies = Vec::new();
        for name in token.policies.iter().chain(additional) {
            if name == "root" {
                policies.push(Arc::new(Policy { name: name.clone(), rules: Vec::new() }));
                continue;
            }
            let record = record_key(txn.barrier(), MountId::VAULT, &["policy", name])?;
            let version = txn.version(&record)?;
            policies.extend(self.policy(name, version.filter(|_| !txn.has_written(&record)), txn)?);
            records.push((record, version));
        }
        let mut acl = Acl::new(&policies, |name| match identity?.resolve(name)? {
            TemplateValue::Text(text) => Some(text),
            TemplateValue::List(_) | TemplateValue::Map(_) => None,
        });
        acl.identity_policies = identity_policies;
        Ok(acl)
    }

    /// Returns a policy, from the cache if that has the committed `version` of its record.
    fn policy(
        &self,
        name: &str,
        version: Option<Version>,
        txn: &mut Transaction,
    ) -> Result<Option<Arc<Policy>>, ApiError> {
        if let Some((known, policy)) = self.policies.get(name)
            && Some(known) == version
        {
            return Ok(Some(policy));
        }
        let policy = store::load(name, txn)?.map(Arc::new);
        if let (Some(version), Some(policy)) = (version, &policy) {
            let bytes = (policy.rules.len() + 1) * RULE_BYTES + name.len() + NAME_BYTES;
            self.policies.insert(name.to_owned(), (version, Arc::clone(policy)), bytes);
        }
        Ok(policy)
    }

    /// Invalidates the cached ACLs if `changed` contains the policy epoch.
    /// Call this before the applied index includes the change.
    pub fn invalidate(&self, changed: &[RecordKey]) {
        self.epoch.invalidate(changed);
    }

    /// Makes the next request read the policy epoch again. Cached ACLs are used if it is the same.
    pub fn refresh(&self) {
        self.epoch.clear();
    }

    /// Empties the cache, because the vault was sealed or a snapshot replaced the state.
    pub fn clear(&self) {
        self.epoch.clear();
        self.acls.clear();
        self.policies.clear();
    }
}

/// Whether records have these versions. The transaction depends on those that were compared.
fn are_current(records: &[(RecordKey, Option<Version>)], txn: &mut Transaction) -> Result<bool, ApiError> {
    for (record, version) in records {
        if txn.has_written(record) || txn.version(record)? != *version {
            return Ok(false);
        }
    }
    Ok(true)
}
