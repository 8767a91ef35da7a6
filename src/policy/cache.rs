//! Caches of parsed policies and of the ACLs that are merged from them.

use std::sync::Arc;

use keystead_storage::{Cache, RecordKey, Version};

use super::{acl::Acl, parse::Policy, store};
use crate::{
    barrier::{Barrier, MountId},
    logical::ApiError,
    state::{RecordCache, Transaction, record_key},
    token::TokenRecord,
};

/// Path of the policy epoch, a record that every change of a policy writes.
///
/// While its version stays the same, cached ACLs are used without reading their policies. No
/// transaction depends on it, so a change of one policy does not conflict with requests that use
/// other policies.
pub const EPOCH_PATH: [&str; 1] = ["policy-epoch"];
/// Maximum memory for each of the two caches in bytes.
const MAX_BYTES: usize = 16 << 20;
/// Estimated memory for a rule in bytes.
const RULE_BYTES: usize = 500;
/// Estimated memory for a name and the key of its record in bytes, in addition to the text.
const NAME_BYTES: usize = 160;

/// The policies of a token, and its entity id, which can be part of templated paths.
type AclKey = (Vec<String>, String);

/// An ACL and the records that it was merged from.
struct CachedAcl {
    acl: Arc<Acl>,
    /// Version of the policy epoch before the policies were read.
    epoch: Version,
    /// The records of the policies, with `None` for those that are not stored.
    records: Vec<(RecordKey, Option<Version>)>,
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
    /// Returns the ACL of a token. The transaction conflicts if one of its policies changes.
    ///
    /// # Errors
    /// [`ApiError`] if a policy cannot be read.
    pub fn acl(
        &self,
        token: &TokenRecord,
        barrier: &Barrier,
        txn: &mut Transaction,
    ) -> Result<Arc<Acl>, ApiError> {
        let (_, epoch) = txn.without_dependency(|txn| self.epoch.versioned(barrier, txn))?;
        let key = (token.policies.clone(), token.entity_id.clone());
        if let Some(cached) = self.acls.get(&key).filter(|cached| Some(cached.epoch) == epoch) {
            for (record, version) in &cached.records {
                match version {
                    Some(_) => txn.depend_on(record.clone(), *version),
                    None => txn.depend_on_absence(record.clone(), cached.epoch),
                }
            }
            return Ok(Arc::clone(&cached.acl));
        }
        let (mut policies, mut records) = (Vec::new(), Vec::new());
        for name in &token.policies {
            if name == "root" {
                policies.push(Arc::new(Policy { name: name.clone(), rules: Vec::new() }));
                continue;
            }
            let record = record_key(barrier, MountId::VAULT, &["policy", name])?;
            let version = txn.version(&record)?;
            policies.extend(self.policy(name, version.filter(|_| !txn.has_written(&record)), txn)?);
            records.push((record, version));
        }
        let acl = Self::merge(token, policies);
        if let Some(epoch) = epoch.filter(|_| !records.iter().any(|(record, _)| txn.has_written(record))) {
            let names: usize = key.0.iter().chain([&key.1]).map(|name| 2 * name.len() + NAME_BYTES).sum();
            let cached = Arc::new(CachedAcl { acl: Arc::clone(&acl), epoch, records });
            self.acls.insert(key, cached, (acl.rules() + 1) * RULE_BYTES + names);
        }
        Ok(acl)
    }

    fn merge(token: &TokenRecord, policies: Vec<Arc<Policy>>) -> Arc<Acl> {
        let resolve = |name: &str| match name {
            "identity.entity.id" => Some(token.entity_id.clone()),
            _ => None,
        };
        Arc::new(Acl::new(&policies, resolve))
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
