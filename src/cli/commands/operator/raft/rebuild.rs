//! `operator raft rebuild`.

use crate::{
    cli::{Error, Invocation, Outcome, commands::server::StorageFlags, flags, output},
    server::{
        CommandError,
        rebuild::{ClusterState, Rebuild, RetryJoinPeer, is_partly_kept},
    },
};

flags! {
    /// Flags of `operator raft rebuild`.
    pub struct RebuildFlags {
        storage: StorageFlags,
        keep: bool => "Move the data to a subdirectory, instead of deleting them.",
        yes: bool => "Do not ask for confirmation.",
        force: bool =>
            "Continue even if no leader answers. Data that only this node has are lost permanently.",
    }
}

/// Runs `operator raft rebuild`, which deletes the data of a damaged node.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &RebuildFlags) -> Outcome {
    invocation.expect_args(0)?;
    let rebuild = open(invocation, &flags.storage)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the event loop: {error}"))?;
    let peers = runtime.block_on(rebuild.peers());
    invocation.ui.output(&summary(&rebuild, &peers, flags.keep));
    if !peers.iter().any(|peer| peer.cluster.has_leader()) {
        if !flags.force {
            return Err(Error::new(NO_LEADER));
        }
        invocation
            .ui
            .warn("WARNING! No leader of the cluster answers. Data that only this node has are lost.");
    }
    let keep = flags.keep || is_partly_kept(rebuild.data_dir());
    if !flags.yes && !confirm(invocation, keep)? {
        return Err(Error::new("Nothing was changed."));
    }
    let next = next_steps(&rebuild);
    let (what, kept) = match keep {
        true => ("data", rebuild.keep_data()),
        false => ("snapshots", rebuild.remove_data()),
    };
    let kept = kept.map_err(|CommandError(why)| {
        format!("Error deleting the data: {why}\nRun this command again before you start the server.")
    })?;
    if let Some(kept) = kept {
        invocation.ui.output(&format!("\nThe {what} were not deleted. They are in {}.", kept.display()));
    }
    invocation.ui.output(&next);
    Ok(())
}

const NO_LEADER: &str = "\
No leader of the cluster answers, so this node may have the only copy of the data.
Nothing was changed. Start and unseal enough other nodes, and list them in the configuration (retry_join).
Or use -force if the data of this node are not needed.";

fn open(invocation: &mut Invocation<'_, '_>, flags: &StorageFlags) -> Outcome<Rebuild> {
    let environment = invocation.environment;
    let open = match (flags.config.is_empty(), &flags.data_dir) {
        (false, None) => {
            Rebuild::from_config(&flags.config, |name| environment.variable(name).map(str::to_owned))
        }
        (true, Some(directory)) => Rebuild::from_directory(directory),
        _ => return Err(Error::new("Either -config or -data-dir must be given.")),
    };
    open.map_err(Error::from)
}

/// Describes the node, the data that will be deleted, and the responses of the other members.
fn summary(rebuild: &Rebuild, peers: &[RetryJoinPeer], keep: bool) -> String {
    let unknown = || "unknown".to_owned();
    let (node, cluster) = match rebuild.member() {
        Ok(Some(member)) => {
            let node = format!("{}, Raft id {:016x}", member.node_id, member.raft_id);
            (node, member.cluster_id.clone())
        }
        Ok(None) => {
            (rebuild.next_node_id().unwrap_or_else(unknown), "none: the node never joined one".to_owned())
        }
        Err(why) => (rebuild.next_node_id().unwrap_or_else(unknown), format!("unknown: {why}")),
    };
    let size = |bytes: u64| {
        if bytes < 1 << 20 {
            format!("{} KiB", bytes.div_ceil(1 << 10))
        } else {
            format!("{} MiB", bytes >> 20)
        }
    };
    let contents: Vec<String> =
        rebuild.contents().iter().map(|(name, bytes)| format!("{name} ({})", size(*bytes))).collect();
    let contents = if contents.is_empty() { "nothing".to_owned() } else { contents.join(", ") };
    let row = |key: &str, value: String| vec![key.to_owned(), value];
    let mut rows = vec![
        row("Data Directory", rebuild.data_dir().display().to_string()),
        row("Node", node),
        row("Cluster", cluster),
        row(if keep { "To Be Moved" } else { "To Be Removed" }, contents),
    ];
    rows.extend(
        peers.iter().map(|peer| row(&format!("Peer {}", peer.address), describe_answer(&peer.cluster))),
    );
    if peers.is_empty() {
        rows.push(row("Peers", "none is configured (retry_join)".to_owned()));
    }
    output::table(&["Key", "Value"], &rows)
}

/// Describes the state of another node's cluster in words, such as `is the leader`.
pub fn describe_answer(state: &ClusterState) -> String {
    match state {
        ClusterState::Leads => "is the leader".to_owned(),
        ClusterState::Follows(leader) => format!("follows {leader}"),
        ClusterState::NoLeader => "answers, but is sealed or has no leader".to_owned(),
        ClusterState::Recovered(cluster) => {
            format!("is in cluster {cluster}, which was recovered from the cluster of this node")
        }
        ClusterState::Foreign(cluster) => format!("belongs to another cluster, {cluster}"),
        ClusterState::Silent(why) => format!("does not answer: {why}"),
    }
}

fn confirm(invocation: &mut Invocation<'_, '_>, keep: bool) -> Outcome<bool> {
    let verb = if keep { "moves away" } else { "deletes" };
    let question = format!(
        "\nThis {verb} all data of this node. Its peers then send them again.\nType \"yes\" to continue: "
    );
    invocation.ask_yes_or_no(&question)
}

fn next_steps(rebuild: &Rebuild) -> String {
    let join = match rebuild.has_retry_join() {
        true => "Start the server. It joins the cluster through its retry_join addresses.",
        false => "Start the server and join it to the cluster: operator raft join.",
    };
    let place = match rebuild.next_node_id() {
        Some(node_id) => {
            format!("replaces node {node_id:?} after that one has been unreachable for 10 s,")
        }
        None => "joins with a new node ID (remove the old one: operator raft remove-peer)".to_owned(),
    };
    let enrol = match rebuild.member() {
        Ok(Some(member)) if member.external_ca => format!(
            "   Before that, your own CA has to sign a new certificate: tls csr -cluster-id={}, tls install.\n",
            member.cluster_id
        ),
        _ => String::new(),
    };
    format!(
        "\nThe node is empty. Next steps:\n\
         1. {join}\n{enrol}\
         2. Enter the unseal keys of the cluster on this node (operator unseal).\n\
         3. The node {place}\n   \
            and receives all data (operator raft list-peers)."
    )
}
