//! Gauges of what the vault contains and does.

use metrics::gauge;

use crate::{
    barrier::MountId,
    core::{Core, registry},
    framework::MountView,
    lease::secret,
    state::Transaction,
};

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
        let txn = opened.map(|(unsealed, replica)| Transaction::begin(&unsealed.barrier, &*replica));
        let count = |folder: &str| txn.as_ref().and_then(|txn| txn.count(MountId::VAULT, &[folder]).ok());
        let tokens = count("token");
        let mounts = tokens.and_then(|_| self.cached_record(&self.mounts).ok().flatten());
        gauge!("vault_token_count").set(tokens.unwrap_or(0) as f64);
        gauge!("vault_expire_num_leases").set((tokens.unwrap_or(0) + count(secret::ALL).unwrap_or(0)) as f64);
        gauge!("vault_expire_num_irrevocable_leases").set(count(secret::IRREVOCABLE).unwrap_or(0) as f64);
        for (kind, is_auth) in [("auth", true), ("logical", false)] {
            let number = mounts
                .as_ref()
                .map_or(0, |table| table.mounts.iter().filter(|mount| mount.is_auth() == is_auth).count());
            gauge!("vault_core_mount_table_num_entries", "type" => kind).set(number as f64);
        }
        let is_disabled = txn.is_some() && self.are_external_changes_disabled();
        gauge!("keystead_external_changes_disabled").set(u8::from(is_disabled));
        self.update_engine_gauges();
    }

    /// Sets the gauges of the engines. One that is no longer reported becomes zero.
    fn update_engine_gauges(&self) {
        let mut current = Vec::new();
        if let Ok((unsealed, replica)) = self.open()
            && replica.leadership().borrow().is_self
            && let Ok(Some(table)) = self.cached_record(&self.mounts)
        {
            let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
            for mount in &table.mounts {
                let mut view = MountView::new(mount, &unsealed, &mut txn);
                // An error is in the log, and must not hide the other mounts.
                current.extend(registry::engine(mount).and_then(|engine| engine.gauges(&mut view).ok()));
            }
        }
        let mut reported = self.engine_gauges.lock();
        let mut values: Vec<_> = current.into_iter().flatten().collect();
        let before = std::mem::replace(&mut *reported, values.iter().map(|(key, _)| key.clone()).collect());
        reported.sort();
        values.extend(
            before.into_iter().filter(|key| reported.binary_search(key).is_err()).map(|key| (key, 0.0)),
        );
        for (key, value) in values {
            let (name, labels) = key.into_parts();
            gauge!(name, labels).set(value);
        }
    }
}
