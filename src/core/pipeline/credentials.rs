//! Authenticates and authorizes requests that have a [`Credential`] instead of a token.

use std::{collections::BTreeMap, sync::Arc};

use super::UncheckedCall;
use crate::{
    barrier::MountId,
    logical::{ApiError, Credential, KesCredential, segments},
    policy::kes::{DESCRIBE_SELF, IDENTITIES, POLICIES, StoredIdentity, StoredPolicy},
    state::{Cacheable, Transaction},
    token::{TokenRecord, access_key},
};

impl UncheckedCall<'_> {
    /// Checks a credential, and returns the record of a token that stands for it.
    ///
    /// The transaction conflicts if the credential is revoked before it commits.
    pub(super) fn check_credential(
        &self,
        credential: &Credential,
        txn: &mut Transaction,
    ) -> Result<TokenRecord, ApiError> {
        match credential {
            Credential::Kes(kes) => self.check_kes_identity(kes, txn),
            Credential::SigV4(signed) => {
                let record = access_key::authenticate(signed, &self.request.client_address, txn)?;
                self.transit_mount(&signed.mount, txn).map(|_| record)
            }
        }
    }

    /// Checks a KES identity, and returns a token record for it.
    ///
    /// The record has no ACL policies. Its `role` is the name of the KES policy.
    fn check_kes_identity(
        &self,
        kes: &KesCredential,
        txn: &mut Transaction,
    ) -> Result<TokenRecord, ApiError> {
        let stored = self.kes_record::<StoredIdentity>(kes, &[IDENTITIES, &kes.identity], txn)?;
        let mut record = TokenRecord::for_credential(format!("kes-{}", kes.identity), txn.now_ms());
        record.meta = BTreeMap::from([("kes_path".to_owned(), kes.api_path.clone())]);
        if !kes.is_admin {
            let unknown = || ApiError::Forbidden(format!("unknown KES identity {}", kes.identity));
            record.role = stored.ok_or_else(unknown)?.policy.clone();
            record.meta.insert("kes_policy".to_owned(), record.role.clone());
        }
        Ok(record)
    }

    /// Whether the policy of a KES identity allows the request.
    ///
    /// If the client named a key by an alias or its id, the policy must also allow the key's name.
    pub(super) fn kes_allows(
        &self,
        kes: &KesCredential,
        record: &TokenRecord,
        txn: &mut Transaction,
    ) -> Result<bool, ApiError> {
        if kes.is_admin || kes.api_path == DESCRIBE_SELF {
            return Ok(true);
        }
        let Some(stored) = self.kes_record::<StoredPolicy>(kes, &[POLICIES, &record.role], txn)? else {
            return Ok(false);
        };
        let by_name = path_with_key_name(kes, self.request.path.as_str());
        Ok(stored.policy.allows(&kes.api_path) && by_name.is_none_or(|path| stored.policy.allows(&path)))
    }

    /// Reads a record of the listener's mount.
    fn kes_record<T: Cacheable>(
        &self,
        kes: &KesCredential,
        path: &[&str],
        txn: &mut Transaction,
    ) -> Result<Option<Arc<T>>, ApiError> {
        let mount = self.transit_mount(&kes.mount, txn)?;
        self.unsealed.parsed.get(mount, path, txn)
    }

    /// Returns the id of the listener's mount, which is at `path`.
    ///
    /// # Errors
    /// [`ApiError::NoRoute`] unless that is a transit mount, and the request is for it.
    fn transit_mount(&self, path: &str, txn: &mut Transaction) -> Result<MountId, ApiError> {
        let mounts = self.core.mounts.table(&self.unsealed.barrier, txn)?;
        match mounts.route(self.request.path.as_str()) {
            Some((mount, _)) if mount.path == path && mount.engine == "transit" => Ok(mount.id),
            _ => Err(ApiError::NoRoute(path.to_owned())),
        }
    }
}

/// Returns the KES path with the name of the key that a transit path has. `None` if it has no key.
fn path_with_key_name(kes: &KesCredential, transit_path: &str) -> Option<String> {
    let (endpoint, _) = kes.api_path.rsplit_once('/')?;
    let below: Vec<&str> = segments(transit_path.strip_prefix(&kes.mount)?).collect();
    match below[..] {
        ["kes", ..] | [_] | [] => None,
        ["datakey", _, name] | [_, name, ..] => Some(format!("{endpoint}/{name}")),
    }
}
