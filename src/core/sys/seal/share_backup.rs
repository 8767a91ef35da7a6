//! `sys/rekey/backup` and `sys/rekey/recovery-key-backup`: the new shares of a rekey, encrypted for
//! their holders.
//!
//! As in Vault, new shares have a backup before they are verified. Until then the backup of the
//! current shares stays beside it, because the rekey may be cancelled.

use bincode::{Decode, Encode};
use keystead_storage::{EncryptedState, Write};
use serde_json::{Map, Value, json};

use crate::{
    barrier::{Barrier, MountId},
    core::{
        node::RekeyTarget,
        pipeline::{Access, Call, Route, reads, route, writes},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read},
        Request, ResponseBody,
        fields::NoFields,
        json,
        record::record,
    },
    state::{Transaction, record_key, seal_vault_record, storage_error},
};

/// The endpoints for backups of encrypted key shares.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/rekey/backup", &[Read], Access::Sudo, reads(read_backup)).without_field_warnings(),
        route("sys/rekey/backup", &[Delete], Access::Sudo, writes(delete_backup)),
        route("sys/rekey/recovery-key-backup", &[Read], Access::Sudo, reads(read_backup))
            .without_field_warnings(),
        route("sys/rekey/recovery-key-backup", &[Delete], Access::Sudo, writes(delete_backup)),
    ]
}

fn read_backup(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let (_, replica) = call.core.open()?;
    let term = replica.leadership().borrow().term;
    let backup = ShareBackup::load(target(call.request), term, txn)?;
    let backup = backup.ok_or_else(|| ApiError::invalid("no backed-up keys found"))?;
    Ok(ResponseBody::data_and_top_level(backup.to_json()))
}

fn delete_backup(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let target = target(call.request);
    txn.delete(MountId::VAULT, &unverified_path(target))?;
    txn.delete(MountId::VAULT, &path(target))?;
    Ok(ResponseBody::NoContent)
}

fn target(request: &Request) -> RekeyTarget {
    match request.path.as_str().ends_with("/recovery-key-backup") {
        true => RekeyTarget::Recovery,
        false => RekeyTarget::Barrier,
    }
}

/// A backup of new key shares, encrypted with the OpenPGP keys of their holders.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ShareBackup {
    /// The id of the rekey.
    pub nonce: String,
    /// For each share: fingerprint of its holder's OpenPGP key, encrypted share in hex and base64.
    pub shares: Vec<(String, String, String)>,
}
record!(ShareBackup, SHARE_BACKUP);

/// A backup of shares that are not verified yet.
#[derive(Encode, Decode)]
struct Unverified {
    /// The term of the leader that created the shares. The rekey ends with its leadership.
    term: u64,
    backup: ShareBackup,
}
record!(Unverified, SHARE_BACKUP);

impl ShareBackup {
    /// Returns the write that stores this backup and replaces the former one.
    ///
    /// It must be in the log entry that makes the shares valid.
    ///
    /// # Errors
    /// If it cannot be encoded.
    pub fn write(&self, target: RekeyTarget, barrier: &Barrier) -> Result<Write, ApiError> {
        seal_vault_record(barrier, &path(target), self)
    }

    /// Returns the write that stores the backup of shares that are not verified yet.
    ///
    /// In this Raft term it is shown instead of the older backup.
    ///
    /// # Errors
    /// If it cannot be encoded.
    pub fn write_unverified(
        &self,
        target: RekeyTarget,
        barrier: &Barrier,
        term: u64,
    ) -> Result<Write, ApiError> {
        seal_vault_record(barrier, &unverified_path(target), &Unverified { term, backup: self.clone() })
    }

    /// Returns the writes that make the backup of verified shares the current one.
    ///
    /// They belong in the log entry that makes the shares valid. There are none if the backup was
    /// deleted meanwhile.
    ///
    /// # Errors
    /// If the state cannot be read or the backup cannot be encoded.
    pub fn write_verified(
        &self,
        target: RekeyTarget,
        barrier: &Barrier,
        state: &dyn EncryptedState,
    ) -> Result<Vec<Write>, ApiError> {
        let forget = forget_unverified(target, barrier)?;
        Ok(match state.get(forget.key()).map_err(|error| storage_error(&error))? {
            Some(_) => vec![self.write(target, barrier)?, forget],
            None => Vec::new(),
        })
    }

    /// Reads the backup that clients see in this Raft term. `None` if there is none.
    ///
    /// # Errors
    /// If a record cannot be read.
    pub fn load(target: RekeyTarget, term: u64, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        let unverified = txn.load::<Unverified>(&unverified_path(target))?;
        if let Some(unverified) = unverified.filter(|unverified| unverified.term == term) {
            return Ok(Some(unverified.backup));
        }
        txn.load(&path(target))
    }

    fn to_json(&self) -> Map<String, Value> {
        let (mut hex, mut base64) = (Map::new(), Map::new());
        for (fingerprint, in_hex, in_base64) in &self.shares {
            for (all, text) in [(&mut hex, in_hex), (&mut base64, in_base64)] {
                let of_holder = all.entry(fingerprint.clone()).or_insert_with(|| json!([]));
                if let Value::Array(of_holder) = of_holder {
                    of_holder.push(text.as_str().into());
                }
            }
        }
        json::into_object(json!({ "nonce": self.nonce, "keys": hex, "keys_base64": base64 }))
    }
}

/// Returns the storage paths of all backups of key shares.
///
/// A restore keeps these records, because it does not change the shares.
pub(crate) fn paths() -> [[&'static str; 3]; 4] {
    let (barrier, recovery) = (RekeyTarget::Barrier, RekeyTarget::Recovery);
    [path(barrier), path(recovery), unverified_path(barrier), unverified_path(recovery)]
}

/// Returns the write that deletes the backup of unverified shares.
///
/// The one of the current shares is then shown again.
///
/// # Errors
/// None for these paths.
pub fn forget_unverified(target: RekeyTarget, barrier: &Barrier) -> Result<Write, ApiError> {
    Ok(Write::Delete { key: record_key(barrier, MountId::VAULT, &unverified_path(target))? })
}

fn path(target: RekeyTarget) -> [&'static str; 3] {
    ["core", "share-backup", target.name()]
}

fn unverified_path(target: RekeyTarget) -> [&'static str; 3] {
    ["core", "share-backup-unverified", target.name()]
}
