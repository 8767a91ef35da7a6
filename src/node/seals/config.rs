//! Reads and replaces the replicated seal configuration.

use keystead_raft::{Consensus as _, ProposeOutcome};
use keystead_storage::{Check, Txn, Version, Write};

use crate::{
    logical::{ApiError, new_request_id},
    node::VaultNode,
    seal::SealConfig,
    secret::RootKey,
    state::records,
};

impl VaultNode {
    /// Returns the current seal configuration and the version of its record.
    /// Verifies it with the root key.
    pub(in crate::node) fn current_seal_config(
        &self,
        root: &RootKey,
    ) -> Result<(SealConfig, Version), ApiError> {
        let found = self.signed_config(root);
        found.map_err(|e| ApiError::internal("reading the seal configuration", &e))?.ok_or(ApiError::Sealed)
    }

    /// Returns the replicated seal configuration and the version of its record.
    /// Verifies it with the root key.
    pub(super) fn signed_config(&self, root: &RootKey) -> Result<Option<(SealConfig, Version)>, String> {
        let Some(replica) = self.replica() else { return Ok(None) };
        let record = replica.state().get(&records::seal_config_key()).map_err(|e| e.to_string())?;
        let Some(record) = record else { return Ok(None) };
        let config = SealConfig::decode(&record.value).map_err(|e| e.to_string())?;
        config.verify(root).map_err(|e| e.to_string())?;
        Ok(Some((config, record.version)))
    }

    /// Replaces the seal configuration. False if its record no longer has this version.
    pub(in crate::node) async fn replace_config(
        &self,
        config: &SealConfig,
        version: Version,
    ) -> Result<bool, String> {
        self.replace_config_with(config, version, Vec::new()).await
    }

    /// Replaces the seal configuration together with `writes`. False if it no longer has `version`.
    pub(in crate::node) async fn replace_config_with(
        &self,
        config: &SealConfig,
        version: Version,
        mut writes: Vec<Write>,
    ) -> Result<bool, String> {
        let replica = self.replica().ok_or("replication has stopped")?;
        config.seals.iter().try_for_each(|seal| seal.kind().check_feature_level(replica.feature_level()))?;
        let key = records::seal_config_key();
        writes.push(Write::Put { key: key.clone(), value: config.encode().into() });
        let txn = Txn {
            request_id: new_request_id(),
            checks: vec![Check::Record { key, version: Some(version) }],
            writes,
            ..Txn::default()
        };
        match replica.propose(txn).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => Ok(true),
            Ok(ProposeOutcome::Conflict { .. }) => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }
}
