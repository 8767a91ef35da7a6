//! `operator raft recover`.

use std::path::PathBuf;

use super::rebuild::describe_answer;
use crate::{
    cli::{Error, Invocation, Outcome, commands::server::StorageFlags, flags, output},
    logical::{time::rfc3339, uuid},
    server::{
        CommandError,
        rebuild::ClusterState,
        recover::{Ranking, RecoveryMode, RecoveryNote, Survivor, SurvivorReport, rank},
    },
    state::external_changes,
};

flags! {
    /// Flags of `operator raft recover`.
    pub struct RecoverFlags {
        storage: StorageFlags,
        inspect: bool => "Only show the state of this node. Nothing is changed.",
        out: Option<PathBuf> => "With -inspect: write the state of this node to a file, for use with -from.",
        from: Vec<PathBuf> =>
            "File that another survivor wrote with -inspect -out; can be given more than once.",
        new_cluster: bool =>
            "For tests with a copy of a disk: create a separate cluster. The original cluster keeps running.",
        revoke_tokens: bool =>
            "Revoke all tokens, also root tokens, and their leased secrets. Otherwise a token works again if \
             its revocation was lost.",
        yes: bool => "Do not ask for confirmation.",
        force: bool =>
            "Recover this node even if another survivor has newer data, or the cluster has a leader. Those \
             data are lost permanently.",
    }
}

/// Runs `operator raft recover`, which recovers a cluster that lost its quorum.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &RecoverFlags) -> Outcome {
    invocation.expect_args(0)?;
    if flags.out.is_some() && !flags.inspect {
        return Err(Error::new("-out requires -inspect."));
    }
    let others = flags.from.iter().map(|path| SurvivorReport::read(path)).collect::<Result<Vec<_>, _>>()?;
    let survivor = open(invocation, &flags.storage)?;
    // A recovery that has begun has changed what the reports are compared with.
    let ranking = rank(&survivor.report, if survivor.pending { &[] } else { &others })?;
    invocation.ui.output(&summary(&survivor, &ranking));
    if flags.inspect {
        if let Some(out) = &flags.out {
            survivor.report.write(out)?;
            invocation.ui.output(&format!("\nWritten to {}.", out.display()));
        }
        return Ok(());
    }
    let mode = match flags.new_cluster {
        true => RecoveryMode::Copy,
        false => RecoveryMode::Successor,
    };
    if mode == RecoveryMode::Successor {
        check_quorum_lost(invocation, flags, &survivor)?;
    }
    let best = ranking.survivors[0];
    if best.raft_id != survivor.report.raft_id {
        let text = format!(
            "Node {:?} has newer data. Recover that one, and delete the data of this one (operator raft rebuild).",
            best.node_id
        );
        if !flags.force {
            return Err(Error::new(format!(
                "{text}\nNothing was changed. With -force, this node is recovered and the newer data are lost."
            )));
        }
        invocation.ui.warn(&format!("WARNING! {text}"));
    }
    invocation.ui.output(&consequences(&survivor.report, mode));
    invocation.ui.output(if flags.revoke_tokens { ALL_TOKENS } else { LOST_REVOCATIONS });
    if !flags.yes && !invocation.ask_yes_or_no("Type \"yes\" to continue: ")? {
        return Err(Error::new("Nothing was changed."));
    }
    let (node_id, external_ca) = (survivor.report.node_id.clone(), survivor.report.external_ca);
    let (recovered, note) = survivor.recover(mode, flags.revoke_tokens).map_err(|CommandError(why)| {
        format!("Error recovering the node: {why}\nRun this command again. It continues where it stopped.")
    })?;
    invocation.ui.output(&loss_window(&note));
    let cluster_id = uuid::format(&recovered.cluster_id);
    invocation.ui.output(&next_steps(&node_id, &cluster_id, recovered.epoch, external_ca, mode));
    Ok(())
}

const LOST_REVOCATIONS: &str =
    "A token works again if its revocation was lost. To revoke all tokens, use -revoke-tokens.";
const ALL_TOKENS: &str = "\
All tokens will be revoked. Without a login, you need `operator generate-root`, and for that
enable_unauthenticated_access = [\"generate-root\"] in the configuration. Remove the option afterwards.";

/// Says which writes the recovered node may lack, and what follows from that.
fn loss_window(note: &RecoveryNote) -> String {
    let tokens = if note.revoke_tokens { "all tokens" } else { "wrapping tokens, use-limited tokens" };
    format!(
        "\nThe last entry has index {} and was written at {}. Later writes may be lost.\n\
         The first unseal revokes {tokens}, use-limited secret IDs and other one-time credentials.\n\
         The number of a lost version of a transit key or a KV secret will be used again. Ciphertexts of a lost key\n\
         version cannot be decrypted.",
        note.last.1,
        rfc3339(note.last_ms)
    )
}

/// Rejects the recovery while the cluster has a leader.
/// It would stop that cluster and lose its newest data. Warns if no member can be contacted.
fn check_quorum_lost(
    invocation: &mut Invocation<'_, '_>,
    flags: &RecoverFlags,
    survivor: &Survivor,
) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the event loop: {error}"))?;
    let peers = runtime.block_on(survivor.peers());
    if peers.is_empty() {
        invocation.ui.warn(LEADER_UNKNOWN);
    }
    let Some(peer) = peers.iter().find(|peer| peer.cluster.has_leader()) else { return Ok(()) };
    let text = format!("The cluster has a leader: {} {}.", peer.address, describe_answer(&peer.cluster));
    if flags.force {
        invocation.ui.warn(&format!("WARNING! {text} It stops serving when it connects to this node."));
        return Ok(());
    }
    if let ClusterState::Recovered(_) = peer.cluster {
        return Err(Error::new(format!(
            "{text}\nNothing was changed. To let this node join it, delete the data of this node (operator raft rebuild)\n\
             and start it."
        )));
    }
    Err(Error::new(format!(
        "{text}\nNothing was changed, because the quorum is not lost. Start this node to rejoin. If it is damaged, delete its\n\
         data (operator raft rebuild). With -force, it becomes a separate cluster and the current one stops serving."
    )))
}

const LEADER_UNKNOWN: &str = "\
WARNING! It is unknown whether the cluster still has a leader, because no other member is known. Use -config with
retry_join addresses to check. If there is a leader, this recovery stops the running cluster.";

fn open(invocation: &mut Invocation<'_, '_>, flags: &StorageFlags) -> Outcome<Survivor> {
    let environment = invocation.environment;
    let open = match (flags.config.is_empty(), &flags.data_dir) {
        (false, None) => {
            Survivor::from_config(&flags.config, |name| environment.variable(name).map(str::to_owned))
        }
        (true, Some(directory)) => Survivor::from_directory(directory),
        _ => {
            return Err(Error::new(
                "Either -config or -data-dir must be given. On the node whose data you want to keep, stop the server and run \
                 `keystead operator raft recover -config=FILE` with its configuration file.",
            ));
        }
    };
    open.map_err(Error::from)
}

/// Describes the node, the other survivors, and which data may be lost.
fn summary(survivor: &Survivor, ranking: &Ranking<'_>) -> String {
    let report = &survivor.report;
    let row = |key: &str, value: String| vec![key.to_owned(), value];
    let last = |report: &SurvivorReport| format!("index {}, term {}", report.last_index, report.last_term);
    let removed = |report: &SurvivorReport| if report.removed { ", removed from the cluster" } else { "" };
    let mut rows = vec![
        row("Data Directory", survivor.data_dir().display().to_string()),
        row("Node", format!("{}, Raft id {}{}", report.node_id, report.raft_id, removed(report))),
        row("Vault", report.vault_id.clone()),
        row("Cluster", format!("{}, epoch {}", report.cluster_id, report.epoch)),
        row("Last Log Entry", last(report)),
        row("Last Write", rfc3339(report.last_time_ms)),
        row("Applied", format!("index {}", report.applied_index)),
    ];
    for member in &report.members {
        let kind = if member.voter { "voter" } else { "non-voter" };
        let address = if member.address.is_empty() { "unknown address" } else { &member.address };
        rows.push(row(&format!("Member {}", member.node_id), format!("{kind}, {address}")));
    }
    if ranking.survivors.len() > 1 {
        for (at, survivor) in ranking.survivors.iter().enumerate() {
            let name = format!("Survivor {} ({})", at + 1, survivor.node_id);
            rows.push(row(&name, last(survivor) + removed(survivor)));
        }
    }
    let mut text = output::table(&["Key", "Value"], &rows);
    text.push_str("\n\n");
    text.push_str(&losses(survivor, ranking));
    text
}

fn losses(survivor: &Survivor, ranking: &Ranking<'_>) -> String {
    let report = &survivor.report;
    if survivor.pending {
        return "An earlier recovery of this node is not complete. This command continues it.".to_owned();
    }
    let unproven = report.last_index.saturating_sub(report.applied_index);
    let tail = match unproven {
        0 => String::new(),
        n => {
            format!("\nThe last {n} log entries are not applied yet. The recovery treats them as committed.")
        }
    };
    let lost = match (ranking.complete, ranking.unknown.is_empty()) {
        (_, true) => {
            "The state of all voters is known. The first survivor has all acknowledged data.".to_owned()
        }
        (true, false) => format!(
            "The state of {} is unknown. They are not a majority, so the first survivor has all acknowledged data.",
            ranking.unknown.join(", ")
        ),
        (false, _) => format!(
            "The state of {} is unknown. They are a majority, so they may have acknowledged writes that no survivor has.\n\
             Writes after the last log entry of this node are lost. Their number is unknown.",
            ranking.unknown.join(", ")
        ),
    };
    let removed = match report.removed {
        true => {
            "\nThis node was removed from the cluster, so it may lack newer data. Prefer a survivor that was not removed. The\n\
             recovery makes this node a member again."
        }
        false => "",
    };
    lost + &tail + removed
}

/// Describes the effect of the recovery on this node and on the others.
fn consequences(report: &SurvivorReport, mode: RecoveryMode) -> String {
    if mode == RecoveryMode::Copy {
        return "\nThis node becomes the only voter of a new cluster with all its data. The original cluster keeps running and\n\
                does not connect to it."
            .to_owned();
    }
    let others = report.members.iter().filter(|member| member.raft_id != report.raft_id);
    let others: Vec<_> =
        others.map(|member| format!("  {} ({})\n", member.node_id, member.address)).collect();
    let stopped = match others.is_empty() {
        true => String::new(),
        false => format!("These nodes stop serving as soon as they connect to it:\n{}", others.concat()),
    };
    format!(
        "\nThis node becomes the only voter of a new cluster with all its data.\n{stopped}\
         Make sure that none of the other nodes runs. To try a recovery on a copy of a disk, use -new-cluster."
    )
}

fn next_steps(node_id: &str, cluster_id: &str, epoch: u64, external_ca: bool, mode: RecoveryMode) -> String {
    let ca = if external_ca {
        "   It now uses the built-in CA, because the certificates of your own CA were for the old cluster.\n"
    } else {
        ""
    };
    let first = format!(
        "\nNode {node_id} is the only voter of cluster {cluster_id}, epoch {epoch}. Next steps:\n\
         1. Start it and enter the unseal keys (operator unseal). If a rekey was lost, the previous keys apply.\n{ca}   \
         Scheduled deletions wait for their whole period again (read sys/pending-deletions).\n   \
         Read sys/storage/raft/recovery. It names the mounts that may have lost leases, rotated passwords,\n   \
         revocations of certificates or key versions.\n"
    );
    if mode == RecoveryMode::Copy {
        return format!(
            "{first}\nBefore you start it: give it other addresses and no retry_join, and keep it away from the audit\n\
             files of the original. Start it with this release or a newer one, because an older one would ignore the following.\n\n{}",
            external_changes::WARNING
        );
    }
    first
        + "2. Delete the data of every other node before it starts again (operator raft rebuild). Start it and enter\n   \
           the unseal keys. It joins as a new member. Use rebuild -keep if it may have the lost writes.\n\
           3. A node that starts with its old data stops serving as soon as it is unsealed and connects to this one\n   \
           (retry_join)."
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::mpsc, time::Duration};

    use keystead_raft::{Directory, Identity, test_support::entry};
    use keystead_storage::{
        ApplyEntry, ApplyOp, Command, DataDir, Done, EncryptedState as _, LogEntry, LogId, RaftLog as _,
        RecordKey, Txn, Write,
    };

    use crate::{
        cli::{Environment, Ui, run},
        seal::{InitParams, init},
    };

    fn wait_for(start: impl FnOnce(Done)) {
        let (sent, done) = mpsc::channel();
        start(Box::new(move |result| drop(sent.send(result))));
        done.recv_timeout(Duration::from_secs(20)).unwrap().unwrap();
    }

    /// Creates the data directory of a member that was removed from its cluster.
    fn removed_member(path: &Path) {
        let dir = DataDir::open(path).unwrap();
        let key = keystead_tls::NodeKey::generate().unwrap();
        Identity::new([7; 16], 1, "n3".into(), 3, &key, vec![1; 40], vec![2; 40], 1 << 20)
            .save(path)
            .unwrap();
        let config = init(&InitParams { shares: 1, threshold: 1, now_ms: 1 }).unwrap().seal_config;
        let directory = Directory { cluster_id: [7; 16], tombstones: vec![3], ..Directory::default() };
        let writes = vec![
            Write::Put { key: RecordKey::clear("seal-config").unwrap(), value: config.encode().into() },
            Write::Put { key: Directory::key(), value: directory.encode(|_| Ok::<_, ()>([0; 32])).unwrap() },
        ];
        let txn = Txn { writes, ..Txn::default() };
        let command = Command { term: 1, sequence: 1, cluster_time_ms: 1, txn, checkpoint: None };
        let (log, state) = keystead_storage::open(&dir).unwrap();
        let log_id = LogId { term: 1, node: 0, index: 1 };
        // An entry must be in the log before it is applied to the state.
        wait_for(|done| log.append(vec![LogEntry { log_id, payload: entry::encode_blank() }], done));
        state.apply(vec![ApplyEntry { log_id, op: ApplyOp::Command(command) }]).unwrap();
        wait_for(|done| state.flush(done));
    }

    #[test]
    fn missing_peers_and_removed_node_are_reported() {
        let base = tempfile::tempdir().unwrap();
        removed_member(base.path());
        let dir = format!("-data-dir={}", base.path().display());
        let args = ["keystead", "operator", "raft", "recover", &dir].map(str::to_owned);
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let code = run(&args, &Environment::default(), &mut Ui::new(&b"no\n"[..], &mut out, &mut err));
        let (out, err) = (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap());
        assert_eq!(code, 1, "{out}{err}");
        assert!(out.contains("n3, Raft id 0000000000000003, removed from the cluster"), "{out}");
        assert!(out.contains("a survivor that was not removed"), "{out}");
        assert!(err.contains("It is unknown whether") && err.contains("Nothing was changed."), "{err}");
    }
}
