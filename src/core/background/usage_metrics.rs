//! Gauges of what the vault contains and does.

use metrics::gauge;

use crate::{barrier::MountId, core::Core, state::Transaction};

impl Core {
    /// Updates the metrics about the number of tokens, leases and mounts.
    ///
    /// Called every few seconds.
    ///
    /// The leader reports what all nodes have in common, and the others report zero, so that the
    /// sum over all nodes is right.
    pub fn update_usage_metrics(&self) {
        gauge!("vault_core_in_flight_requests").set(self.in_flight.len() as f64);
        let opened = self.open().ok().filter(|(_, replica)| replica.leadership().borrow().is_self);
        let tokens = opened.and_then(|(unsealed, replica)| {
            let txn = Transaction::begin(&unsealed.barrier, &*replica);
            txn.count(MountId::VAULT, &["token"]).ok()
        });
        let mounts = tokens.and_then(|_| self.cached_record(&self.mounts).ok().flatten());
        // Only tokens have leases that clients see.
        for name in ["vault_token_count", "vault_expire_num_leases"] {
            gauge!(name).set(tokens.unwrap_or(0) as f64);
        }
        gauge!("vault_expire_num_irrevocable_leases").set(0.0);
        for (kind, is_auth) in [("auth", true), ("logical", false)] {
            let number = mounts
                .as_ref()
                .map_or(0, |table| table.mounts.iter().filter(|mount| mount.is_auth() == is_auth).count());
            gauge!("vault_core_mount_table_num_entries", "type" => kind).set(number as f64);
        }
    }
}
