//! `status`, and the seal status that `operator unseal` prints.

use keystead_client::documents::{LeaderStatus, SealStatus, parse};
use serde_json::Value;

use crate::cli::{
    Command, Document, Error, Format, Invocation, NoFlags, Outcome, RequestError, Session, exit, output,
};
use crate::logical::time::ZERO_TIME;

/// Definition of the `status` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "status",
    synopsis: "Prints seal and HA status",
    about: "Prints the state of the node at the address: whether it is initialized and unsealed, and its \
                role in the cluster. The exit code is 0 if it is unsealed, 2 if it is sealed, and 1 if it \
                does not answer.",
    run: Some(&NoFlags(run)),
    ..Command::DEFAULT
}];

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let printed = session
        .raw_json("GET", "sys/seal-status", None)
        .map_err(|error| ("Error checking seal status", error))
        .and_then(|status| SealAndLeaderStatus::with_leader(status, &session));
    match printed {
        Ok(status) => {
            let code = if status.seal.sealed { 2 } else { 0 };
            status.print(invocation).and(exit(code))
        }
        // For this command, 2 means "sealed", so the exit code for other errors is 1.
        Err((doing, error)) => Err(Error::api(doing, &error).with_code(1)),
    }
}

/// The seal status and the leader status of a node, for `status` and `operator unseal`.
pub struct SealAndLeaderStatus {
    /// The response of `sys/seal-status` or `sys/unseal`.
    pub seal: SealStatus,
    leader: LeaderStatus,
}

impl SealAndLeaderStatus {
    /// Requests the leader status of a node, and adds it to its seal status.
    /// A sealed node may refuse to return it.
    ///
    /// # Errors
    /// The name of the failed operation, and its error.
    pub fn with_leader(
        seal: Value,
        session: &Session,
    ) -> Result<SealAndLeaderStatus, (&'static str, RequestError)> {
        let Some(seal) = parse(&seal).ok().filter(|_| seal.is_object()) else {
            let why = "the response is not a seal status".to_owned();
            return Err(("Error checking seal status", RequestError::Unreadable(why)));
        };
        let leader = match session.raw_json("GET", "sys/leader", None) {
            Ok(leader) => parse(&leader).map_err(|error| RequestError::Unreadable(error.to_string())),
            Err(error) if error.is_sealed() => {
                Ok(LeaderStatus { ha_enabled: true, ..LeaderStatus::default() })
            }
            Err(error) => Err(error),
        };
        Ok(SealAndLeaderStatus {
            seal,
            leader: leader.map_err(|error| ("Error checking leader status", error))?,
        })
    }

    /// Prints the status.
    pub fn print(self, invocation: &mut Invocation<'_, '_>) -> Outcome {
        let (ui, format) = invocation.printer();
        // Warnings go to stderr, because Vault's output has no field for them.
        ui.server_warnings(&self.seal.warnings);
        if format == Format::Table {
            ui.output(&output::table(&["Key", "Value"], &self.rows()));
            return Ok(());
        }
        output::print(ui, format, self.document())
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let Self { seal, leader } = self;
        let mut rows = Vec::new();
        let mut row = |name: &str, value: &dyn ToString| rows.push(vec![name.to_owned(), value.to_string()]);
        let recovery = if seal.recovery_seal { "Recovery " } else { "" };
        let keys = if seal.break_glass { "Break-Glass " } else { recovery };
        row(&format!("{recovery}Seal Type"), &seal.seal_type);
        row("Initialized", &seal.initialized);
        row("Sealed", &seal.sealed);
        row(&format!("Total {keys}Shares"), &seal.shares);
        row("Threshold", &seal.threshold);
        if seal.sealed && seal.takes_keys() {
            row("Unseal Progress", &format!("{}/{}", seal.progress, seal.threshold));
            row("Unseal Nonce", &seal.nonce);
        }
        if seal.migration {
            row("Seal Migration in Progress", &true);
        }
        row("Version", &seal.version);
        if let Some(version) = &seal.keystead_version {
            row("Keystead Version", version);
        }
        row("Build Date", &seal.build_date);
        row("Storage Type", &seal.storage_type);
        if let Some(engine) = &seal.log_engine {
            row("Log Engine", engine);
        }
        if seal.removed_from_cluster {
            row("Removed From Cluster", &true);
        }
        let [name, id] =
            [&seal.cluster_name, &seal.cluster_id].map(|text| text.as_deref().unwrap_or_default());
        if !name.is_empty() || !id.is_empty() {
            row("Cluster Name", &name);
            row("Cluster ID", &id);
        }
        if let Some(time) = &seal.last_scheduled_snapshot {
            row("Last Snapshot", time);
        }
        row("HA Enabled", &leader.ha_enabled);
        if leader.ha_enabled && !seal.sealed {
            // An empty cell is printed as n/a.
            row("HA Cluster", &leader.leader_cluster_address);
            row("HA Mode", &if leader.is_self { "active" } else { "standby" });
            match (leader.is_self, leader.active_time.as_str(), leader.leader_address.as_str()) {
                (true, "" | ZERO_TIME, _) => {}
                (true, time, _) => row("Active Since", &time),
                (false, _, "") => row("Active Node Address", &"<none>"),
                (false, _, address) => row("Active Node Address", &address),
            }
        }
        for (name, index) in [
            ("Raft Committed Index", leader.raft_committed_index),
            ("Raft Applied Index", leader.raft_applied_index),
        ] {
            if index > 0 {
                row(name, &index);
            }
        }
        rows
    }

    /// Returns the fields of `vault status`, with those that only Keystead has. It omits each null.
    fn document(self) -> Document {
        let Self { seal, leader } = self;
        let unless_empty = |value: Value| if value == "" || value == 0 { Value::Null } else { value };
        let active_time = if leader.active_time.is_empty() { ZERO_TIME } else { &leader.active_time };
        let fields = [
            ("type", seal.seal_type.into()),
            ("initialized", seal.initialized.into()),
            ("sealed", seal.sealed.into()),
            ("t", seal.threshold.into()),
            ("n", seal.shares.into()),
            ("progress", seal.progress.into()),
            ("nonce", seal.nonce.into()),
            ("version", seal.version.into()),
            ("build_date", seal.build_date.into()),
            ("migration", seal.migration.into()),
            ("cluster_name", unless_empty(seal.cluster_name.into())),
            ("cluster_id", unless_empty(seal.cluster_id.into())),
            ("recovery_seal", seal.recovery_seal.into()),
            ("storage_type", seal.storage_type.into()),
            ("keystead_version", seal.keystead_version.into()),
            ("log_engine", seal.log_engine.into()),
            ("last_scheduled_snapshot", seal.last_scheduled_snapshot.into()),
            ("ha_enabled", leader.ha_enabled.into()),
            ("is_self", leader.is_self.then_some(true).into()),
            ("active_time", active_time.into()),
            ("leader_address", unless_empty(leader.leader_address.into())),
            ("leader_cluster_address", unless_empty(leader.leader_cluster_address.into())),
            ("raft_committed_index", unless_empty(leader.raft_committed_index.into())),
            ("raft_applied_index", unless_empty(leader.raft_applied_index.into())),
        ];
        Document::object(fields.into_iter().filter(|(_, value)| !value.is_null()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status(seal: Value, leader: Value) -> SealAndLeaderStatus {
        SealAndLeaderStatus { seal: parse(&seal).unwrap(), leader: parse(&leader).unwrap() }
    }

    fn names(status: &SealAndLeaderStatus) -> String {
        status.rows().iter().map(|row| row[0].as_str()).collect::<Vec<_>>().join(", ")
    }

    fn sealed() -> Value {
        json!({"type": "shamir", "initialized": true, "sealed": true, "t": 3, "n": 5, "progress": 1,
               "nonce": "", "version": "1.16.3", "build_date": "b", "migration": false,
               "recovery_seal": false, "storage_type": "raft"})
    }

    #[test]
    fn sealed_node_shows_the_unseal_progress() {
        let status = status(sealed(), json!({"ha_enabled": true}));
        assert_eq!(
            output::table(&["Key", "Value"], &status.rows()),
            "\
Key                Value
---                -----
Seal Type          shamir
Initialized        true
Sealed             true
Total Shares       5
Threshold          3
Unseal Progress    1/3
Unseal Nonce       n/a
Version            1.16.3
Build Date         b
Storage Type       raft
HA Enabled         true"
        );
        assert!(status.seal.sealed);
    }

    #[test]
    fn unsealed_node_shows_its_ha_mode() {
        let mut seal = sealed();
        seal["sealed"] = false.into();
        seal["cluster_name"] = "c".into();
        seal["cluster_id"] = "i".into();
        let active = json!({"ha_enabled": true, "is_self": true, "active_time": "2026-11-22T10:00:00Z",
            "leader_address": "https://a", "leader_cluster_address": "https://c",
            "raft_committed_index": 34, "raft_applied_index": 34});
        let front = "Seal Type, Initialized, Sealed, Total Shares, Threshold, Version, Build Date, Storage Type, \
                     Cluster Name, Cluster ID, HA Enabled, HA Cluster, HA Mode, ";
        assert_eq!(
            names(&status(seal.clone(), active.clone())),
            format!("{front}Active Since, Raft Committed Index, Raft Applied Index")
        );
        seal["last_scheduled_snapshot"] = "2026-11-22T09:00:00Z".into();
        assert!(
            names(&status(seal.clone(), active.clone())).contains("Cluster ID, Last Snapshot, HA Enabled")
        );
        let json = status(seal.clone(), active.clone()).document().render(Format::Json).unwrap();
        assert!(json.contains(r#""last_scheduled_snapshot": "2026-11-22T09:00:00Z""#), "{json}");
        seal.as_object_mut().unwrap().remove("last_scheduled_snapshot");
        let standby =
            json!({"ha_enabled": true, "is_self": false, "leader_address": "", "leader_cluster_address": ""});
        let standby = status(seal.clone(), standby);
        assert_eq!(names(&standby), format!("{front}Active Node Address"));
        assert_eq!(standby.rows()[11], ["HA Cluster", ""]);

        let json = status(seal, active).document().render(Format::Json).unwrap();
        let keys: Vec<_> = json.lines().filter_map(|line| line.trim().split('"').nth(1)).collect();
        assert_eq!(
            keys.join(" "),
            "type initialized sealed t n progress nonce version build_date migration cluster_name cluster_id \
             recovery_seal storage_type ha_enabled is_self active_time leader_address leader_cluster_address \
             raft_committed_index raft_applied_index"
        );
    }

    #[test]
    fn json_omits_unknown_cluster_and_leader() {
        let json = status(sealed(), json!({"ha_enabled": true})).document().render(Format::Json).unwrap();
        assert!(!json.contains("cluster_") && !json.contains("is_self") && !json.contains("leader_"));
        assert!(json.contains(r#""active_time": "0001-01-01T00:00:00Z""#));
    }
}
