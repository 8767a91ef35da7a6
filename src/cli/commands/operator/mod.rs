//! `operator`: initializes, unseals, backs up and repairs a cluster, and manages its members.

mod break_glass;
mod cluster_unseal;
mod diagnose;
mod drill;
mod generate_root;
mod init;
mod key_status;
mod members;
pub mod raft;
mod rekey;
mod seal;
mod step_down;
mod unseal;
mod verify_share;

use serde_json::{Value, json};
use zeroize::Zeroizing;

use self::raft::{autopilot, cluster_keys, rebuild, recover, restore, sites, snapshot};
use crate::cli::{Command, Error, Invocation, NoFlags, Outcome, RequestError, WithFlags, ui::wrap};

/// Definitions of `operator` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator",
        synopsis: "Initializes, unseals and manages a cluster",
        about: "Initializes, unseals, backs up and repairs a cluster, and manages its members.",
        ..Command::DEFAULT
    },
    Command {
        name: "operator init",
        synopsis: "Initializes a cluster",
        about: "Initializes a cluster: generates its keys, and prints the unseal keys and the initial root \
                token. They are printed only once. Initialize one node; the others join it.",
        run: Some(&WithFlags(init::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator unseal",
        synopsis: "Enters an unseal key",
        arguments: "[options] [KEY]",
        about: "Sends one unseal key to the node at the address. Without KEY, the command asks for it, which \
                keeps it out of the shell history. The exit code is 0 even if more keys are needed.\n\nWith \
                -cluster, the command asks until there are enough keys. Then it shows the other members with \
                the fingerprints of their TLS keys, and unseals them after you confirm. The exit code is 2 \
                if a member is still sealed.\n\n    $ {program} operator unseal -cluster",
        run: Some(&WithFlags(unseal::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator verify-share",
        synopsis: "Checks a key share",
        arguments: "[options] [KEY]",
        about: "Checks one unseal, recovery or break-glass key without unsealing anything. It needs no other \
                key. Without KEY, the command asks for it. The exit code is 0 if the key is valid, otherwise \
                2.",
        run: Some(&NoFlags(verify_share::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator seal",
        synopsis: "Seals a node",
        about: "Seals the node at the address. It discards its keys and serves no data until it is unsealed \
                again.",
        run: Some(&NoFlags(seal::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator step-down",
        synopsis: "Makes the active node step down",
        about: "Makes the active node transfer leadership to another one. The address can be that of any \
                node. Clients get no errors. If no other node can take over, the command fails and prints \
                the reason for each node.",
        run: Some(&NoFlags(step_down::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator safe-to-stop",
        synopsis: "Checks whether a node can be stopped",
        about: "Checks whether the node at the address, or the one given with -node, can be stopped without \
                losing the quorum or the last node that serves. Otherwise it prints the reason. The exit \
                code is 0 if it can be stopped, 2 if not, and 1 if this is unknown.\n\n    $ {program} \
                operator safe-to-stop && systemctl restart keystead",
        run: Some(&WithFlags(step_down::safe_to_stop)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator break-glass",
        synopsis: "Manages the break-glass keys",
        about: "Break-glass keys unseal a cluster if none of its seals works. Creating or deleting them \
                requires a token and enough recovery keys.",
        ..Command::DEFAULT
    },
    Command {
        name: "operator break-glass status",
        synopsis: "Shows whether break-glass keys exist",
        about: "Shows whether break-glass keys exist, their number, and their generation.",
        run: Some(&NoFlags(break_glass::status)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator break-glass enable",
        synopsis: "Creates break-glass keys",
        arguments: "[options] [KEY]",
        about: "Creates keys that unseal the cluster if none of its seals works. Start with -init, which \
                prints a nonce. Then each holder of a recovery key enters it: as KEY together with -nonce, \
                or without KEY at a prompt. The last holder gets the new keys. They are printed only \
                once.\n\n    $ {program} operator break-glass enable -init -break-glass-shares=5 \
                -break-glass-threshold=3\n    $ {program} operator break-glass enable",
        run: Some(&WithFlags(break_glass::enable)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator break-glass disable",
        synopsis: "Deletes the break-glass keys",
        arguments: "[options] [KEY]",
        about: "Deletes the break-glass keys and replaces the root key, so that old copies of the keys \
                cannot decrypt new data. Start with -init. Then enter recovery keys, as for \"operator \
                break-glass enable\".",
        run: Some(&WithFlags(break_glass::disable)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator key-status",
        synopsis: "Shows the term of the encryption key",
        about: "Shows the term and the age of the key that encrypts new data.",
        run: Some(&NoFlags(key_status::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator rotate",
        synopsis: "Rotates the encryption key",
        about: "Creates a new key for encrypting new data. Old data stay readable. Unseal keys and tokens do \
                not change.",
        run: Some(&NoFlags(key_status::rotate)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator rekey",
        synopsis: "Generates new unseal keys",
        arguments: "[options] [KEY]",
        about: "Generates new unseal keys and a new root key. This requires enough of the current unseal \
                keys. Enter one with each command: as KEY together with -nonce, or without KEY at a \
                prompt.\n\n    $ {program} operator rekey -init -key-shares=5 -key-threshold=3 \
                -verify\n    $ {program} operator rekey -nonce=NONCE\n    $ {program} operator rekey -verify \
                -nonce=NONCE\n\nWith -verify, the current keys stay valid until the new ones have been \
                entered too. So you keep access if a new key gets lost.",
        run: Some(&WithFlags(rekey::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator generate-root",
        synopsis: "Generates a root token",
        arguments: "[options] [KEY]",
        about: "Generates a root token. This requires enough unseal keys, or recovery keys in a cluster with \
                auto-unseal. The token is encoded with a one-time password or encrypted with a PGP \
                key.\n\n    $ {program} operator generate-root -init\n    $ {program} operator generate-root \
                -nonce=NONCE\n    $ {program} operator generate-root -decode=TOKEN -otp=PASSWORD",
        run: Some(&WithFlags(generate_root::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator members",
        synopsis: "Lists the active node and the standby nodes",
        about: "Lists the active node and the standby nodes, with the time of the last contact.",
        run: Some(&NoFlags(members::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator diagnose",
        synopsis: "Checks a configuration before the server starts",
        about: "Checks the environment of a server with this configuration: files, data directory, ports, \
                certificates, disk, clock and limits. It changes nothing. The exit code is 0 if all checks \
                pass, 1 after a failure, 2 after a warning, and 3 if the command line is invalid.",
        calls_api: false,
        has_format_flag: true,
        usage_error_code: diagnose::USAGE_ERROR_CODE,
        run: Some(&WithFlags(diagnose::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator drill",
        synopsis: "Rehearses a failover and measures it",
        arguments: "[options] DRILL...",
        about: "Starts a temporary cluster on this machine, writes to it, and causes a fault. Running \
                clusters are not affected. A drill fails if writes stop for too long (RTO), if a request takes too \
                long, or if an acknowledged write is lost. With -snapshot, the drill restore uses your backup and your \
                keys, and reports the age of the backup (RPO).\n\n\
                The results are printed, and written as JSON and as an HTML page. The exit code is 0 if all drills \
                passed, 2 if one failed, and 1 if one could not run or was aborted.\n\n\
                Drills:\n\n\
                \x20   leader-kill       the leader is killed\n\
                \x20   leader-transfer   the leader hands over to another node\n\
                \x20   node-loss         a standby loses its disk and is replaced\n\
                \x20   partition         the leader cannot reach the other nodes\n\
                \x20   slow-network      the leader is killed while a round trip takes 200 ms\n\
                \x20   disk-full         the disk of the leader fills up (needs root)\n\
                \x20   hsm-loss          the HSM is gone while a node restarts (needs SoftHSM)\n\
                \x20   restore           all disks are lost, and a snapshot is restored\n\
                \x20   site-switch       the voters move to the standby site and back (six nodes)\n\
                \x20   site-loss         the active site is lost, and the standby site is promoted (six nodes)\n\
                \x20   all               all of them, in about three minutes\n\
                \x20   history           prints the results of earlier runs",
        run: Some(&WithFlags(drill::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft",
        synopsis: "Manages the members of the Raft cluster",
        about: "Manages the members of the Raft cluster, and its snapshots.",
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft list-peers",
        synopsis: "Lists the members",
        about: "Lists the members of the cluster and shows the leader.",
        run: Some(&NoFlags(raft::list_peers)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft verify",
        synopsis: "Compares the data of all members",
        about: "Compares the data of all members at the same log index, without interrupting them. Sealed \
                members are included. The exit code is 0 if all are equal, and 2 if one differs or does not \
                answer. With -scrub, each member first reads all its data from disk.",
        run: Some(&WithFlags(raft::verify)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft key-status",
        synopsis: "Shows the TLS keys of the members",
        about: "Shows the TLS keys of the cluster port and the CA that signed them: fingerprint, age, and \
                the state of a rotation.",
        run: Some(&NoFlags(cluster_keys::status)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft rotate-keys",
        synopsis: "Rotates the TLS keys of the members",
        about: "Rotates the TLS keys of the cluster port without interruption. A member switches to its new \
                key after all others know it. The rotation waits for members that are sealed or stopped, \
                unless you remove them. With -ca, the CA is replaced too. An automatic rotation runs every \
                30 days (sys/storage/raft/keys/config).",
        run: Some(&WithFlags(cluster_keys::rotate)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft remove-peer",
        synopsis: "Removes a member",
        arguments: "[options] ID",
        about: "Removes a member from the cluster by its node ID.",
        run: Some(&WithFlags(raft::remove_peer)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft promote",
        synopsis: "Makes a member a voter",
        arguments: "[options] ID",
        about: "Makes a non-voter a voter as soon as it has all data. ID is its node ID.",
        run: Some(&NoFlags(raft::promote)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft demote",
        synopsis: "Makes a member a non-voter",
        arguments: "[options] ID",
        about: "Makes a voter a non-voter, which still replicates all data. ID is its node ID. The leader \
                first transfers leadership.",
        run: Some(&NoFlags(raft::demote)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft site",
        synopsis: "Shows the sites, and switches to a standby site",
        about: "Manages a cluster whose nodes run in several data centres or zones.",
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft site list",
        synopsis: "Shows the sites",
        about: "Shows the sites, whether the cluster survives the loss of each, and the lag of the standby site.",
        run: Some(&NoFlags(sites::list)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft site configure",
        synopsis: "Names the active and the standby site",
        about: "Names the active and the standby site. From then on, only the members of the active site vote. \
                The nodes of the standby site may join later.",
        run: Some(&WithFlags(sites::configure)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft site switch",
        synopsis: "Moves the votes to the standby site",
        arguments: "[options] SITE",
        about: "Makes the standby site SITE active, and the active site the standby site. No write is lost. Both \
                sites must run, and all nodes of SITE must be unsealed and have caught up. If the active site \
                is lost, use \"operator raft recover\" instead.",
        run: Some(&WithFlags(sites::switch)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft autopilot",
        synopsis: "Manages autopilot",
        about: "Manages autopilot, which monitors the members and removes dead ones.",
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft autopilot state",
        synopsis: "Shows the health of the members",
        about: "Shows the health of the members according to the leader.",
        run: Some(&NoFlags(autopilot::state)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft autopilot get-config",
        synopsis: "Shows the configuration of autopilot",
        about: "Shows the configuration of autopilot.",
        run: Some(&NoFlags(autopilot::get_config)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft autopilot set-config",
        synopsis: "Changes the configuration of autopilot",
        about: "Changes the given options of the configuration of autopilot.",
        run: Some(&WithFlags(autopilot::set_config)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft join",
        synopsis: "Joins a node to a cluster",
        arguments: "[options] [LEADER-API-ADDRESS]",
        about: "Joins the node at the address to the cluster of the node at LEADER-API-ADDRESS.",
        run: Some(&WithFlags(raft::join)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft snapshot",
        synopsis: "Saves, checks and restores snapshots",
        about: "Saves, checks and restores snapshots. A snapshot is a file with all data of the cluster, \
                still encrypted.",
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft snapshot save",
        synopsis: "Saves a snapshot to a file",
        arguments: "[options] FILE",
        about: "Saves all data of the cluster to a file, still encrypted. Any unsealed node can do this \
                without interruption. FILE appears only after it is complete.",
        run: Some(&NoFlags(snapshot::save)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft snapshot restore",
        synopsis: "Restores a snapshot",
        arguments: "[options] FILE [SHARE...]",
        about: "Replaces all data of the cluster with those of a snapshot. Members and unseal keys stay the \
                same. A token stays valid if it is in the snapshot and was valid before. If the restore \
                fails, nothing changes.\n\n    $ {program} operator raft snapshot restore backup.snap\n\nFor \
                a snapshot from before a rekey, add -shares and enter the unseal keys of that time. For a \
                snapshot of another cluster, add -force. The server first saves its present data. A single \
                node then takes over the keys of the snapshot. Several nodes keep their keys, and need the \
                same seal or -shares.\n\nIf the node is not initialized, enter the unseal keys of \
                the snapshot with \"operator unseal\" afterwards. The node then leads a new cluster with the \
                restored data, and other nodes can join it.",
        run: Some(&WithFlags(restore::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft snapshot inspect",
        synopsis: "Shows the metadata of a snapshot",
        arguments: "[options] FILE",
        about: "Reads a whole snapshot and shows its metadata. This works offline and needs no keys.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&NoFlags(snapshot::inspect)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft snapshot verify",
        synopsis: "Checks a snapshot",
        arguments: "[options] FILE [SHARE...]",
        about: "Reads a whole snapshot and checks that it is complete and undamaged. With -deep, it also \
                decrypts every record with the unseal keys of the snapshot's time. This proves that the \
                cluster created the snapshot, and that these keys can restore it. It works offline and \
                neither stores nor prints decrypted data.\n\n    $ {program} operator raft snapshot verify \
                -deep backup.snap",
        calls_api: false,
        has_format_flag: true,
        run: Some(&WithFlags(snapshot::verify)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft rebuild",
        synopsis: "Deletes the data of a damaged node",
        about: "Deletes the data of a damaged node, so that the other members send it all data again. Stop \
                the server first. The node keeps its node ID and joins the cluster again, which requires the \
                unseal keys.\n\n    $ {program} operator raft rebuild \
                -config=/etc/keystead/config.hcl\n\nThe command first asks the other members whether the \
                cluster has a leader without this node. If none confirms this, the node may have the only \
                copy of the data, and -force is required.",
        calls_api: false,
        run: Some(&WithFlags(rebuild::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "operator raft recover",
        synopsis: "Recovers a cluster that lost its quorum",
        about: "Makes one surviving node the only voter of a new cluster, after a majority of the voters was \
                lost permanently. Stop the server first. Data, unseal keys and tokens are kept, but one-time \
                credentials are revoked. The command shows the time after which writes may be lost. The other \
                nodes delete their data (\"operator raft rebuild\") and join again.\n\nIf several nodes \
                survived, collect the state of each with -inspect -out and compare them with -from on one of \
                them. The command shows which node has the newest data. Recover that one.\n\n    $ {program} \
                operator raft recover -config=/etc/keystead/config.hcl -inspect -out=n2.json\n    $ \
                {program} operator raft recover -config=/etc/keystead/config.hcl -from=n2.json\n\nRun the \
                recovery on only one node. Make sure that lost nodes do not start again before their data \
                are deleted.",
        calls_api: false,
        run: Some(&WithFlags(recover::run)),
        ..Command::DEFAULT
    },
];

/// Maximum number of attempts to enter a key at the prompt.
const ATTEMPTS: usize = 3;

/// Texts of the prompt that asks for a key share.
struct Prompt<'a> {
    /// Name of the operation that the key approves.
    operation: &'a str,
    /// Name of the key.
    key: &'a str,
    /// Nonce of the operation that is in progress.
    running: &'a str,
    /// The flag `-nonce`.
    nonce: Option<&'a str>,
}

/// Reads a key share and sends it with `send`.
/// If the server rejects a key that was entered at the prompt, asks again.
fn enter_key<T>(
    invocation: &mut Invocation<'_, '_>,
    prompt: &Prompt<'_>,
    doing: &str,
    send: impl Fn(&Value) -> Result<T, RequestError>,
) -> Outcome<T> {
    retry_rejected_key(invocation, doing, |invocation| {
        let (key, nonce) = read_key(invocation, prompt)?;
        let body = json!({ "key": key.trim(), "nonce": nonce });
        let response = send(&body);
        wipe(body);
        Ok(response)
    })
}

/// Calls `enter`, which reads and sends a key share.
/// If the server rejects a key that was entered at the prompt, calls `enter` again.
fn retry_rejected_key<T>(
    invocation: &mut Invocation<'_, '_>,
    doing: &str,
    mut enter: impl FnMut(&mut Invocation<'_, '_>) -> Outcome<Result<T, RequestError>>,
) -> Outcome<T> {
    let typed = invocation.args.is_empty();
    let mut left = if typed { ATTEMPTS } else { 1 };
    loop {
        left -= 1;
        match enter(invocation)? {
            Ok(response) => return Ok(response),
            Err(error) if left == 0 || error.status() != Some(400) => return Err(Error::api(doing, &error)),
            Err(error) => {
                // The user enters the key again, so the exit code does not count.
                let _ = invocation.report(Err(Error::api(doing, &error)));
            }
        }
    }
}

/// Reads a key share and the nonce from the arguments or the prompt. `-` reads the key from stdin.
/// A key among the arguments requires `-nonce`.
fn read_key(
    invocation: &mut Invocation<'_, '_>,
    prompt: &Prompt<'_>,
) -> Outcome<(Zeroizing<String>, String)> {
    let Prompt { operation, key: share, running, nonce } = *prompt;
    let given = nonce.filter(|nonce| !nonce.is_empty()).map(str::to_owned);
    let missing = "Missing nonce value: specify it via the -nonce flag";
    let argument = invocation.args.first_mut().map(std::mem::take).map(Zeroizing::new);
    if let Some(argument) = argument {
        let nonce = given.ok_or_else(|| Error::new(missing))?;
        if *argument != "-" {
            return Ok((argument, nonce));
        }
        let input = invocation.ui.read_input();
        let input = input.map_err(|error| format!("Failed to read the key from stdin: {error}"))?;
        let text = std::str::from_utf8(&input).map(|text| Zeroizing::new(text.trim().to_owned()));
        return text.map(|text| (text, nonce)).map_err(|_| Error::new("The key on stdin is not valid UTF-8"));
    }
    let nonce = given.unwrap_or_else(|| running.to_owned());
    if nonce.is_empty() {
        return Err(Error::new(missing));
    }
    let name = share.to_lowercase();
    if invocation.http.non_interactive {
        return Err(Error::new(format!("Cannot ask for the {name} with -non-interactive set")));
    }
    let question = format!("{operation} nonce: {nonce}\n{share} (will be hidden): ");
    let key = invocation.ui.ask_hidden(&question, true).map_err(|error| {
        let text = format!(
            "An error occurred attempting to ask for the {name}. You should run the command from a terminal. If this is \
             not an option, the key can be provided as the first argument, with -nonce. The raw error was:"
        );
        Error::new(format!("{}\n\n{error}", wrap(&text, 0)))
    })?;
    Ok((key, nonce))
}

/// Zeroizes the texts in the body of a request.
fn wipe(body: Value) {
    if let Value::Object(fields) = body {
        for (_, value) in fields {
            if let Value::String(text) = value {
                drop(Zeroizing::new(text));
            }
        }
    }
}
