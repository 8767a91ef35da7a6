//! Keys in the memory of a node, and what a crash writes to the disk.

use crate::common::state_rows;
use std::{
    collections::BTreeMap,
    os::unix::{fs::PermissionsExt as _, process::ExitStatusExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use crate::common::{
    BINARY, one_node, ready_cluster,
    transit::{Transit, decode, encode},
};
use keystead::{
    barrier::{DirectoryMac, JoinMac, Keyring, PeerMac, TokenHashing, derive, derive_persistent},
    seal::{SealConfig, Share, combine},
};
use keystead_chaos::{
    Builder, Cluster, Node,
    memory::{self, Found, Needle},
    skip,
};
use rustix::process::Signal;
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Keys of unencrypted records in the state: the area, then the record's name.
const SEAL_CONFIG: &[u8] = b"cseal-config";
const KEYRING: &[u8] = b"ckeyring";

/// Skips the test and returns true if this user may not read the memory of other processes.
fn skipped() -> bool {
    let skipped = !memory::permitted();
    if skipped {
        skip("reading another process's memory needs root");
    }
    skipped
}

/// Decodes a record of a stopped node.
/// The row's header has a variable length, so every offset is tried.
fn record<T>(data: &Path, key: &[u8], decode: impl Fn(&[u8]) -> Option<T>) -> T {
    let rows = state_rows::rows(data, key).into_values();
    // A row ends with a CRC32.
    rows.filter_map(|row| {
        let value = &row[..row.len() - 4];
        (0..value.len()).find_map(|at| decode(&value[at..]))
    })
    .next()
    .expect("the record is on the disk")
}

/// All keys of a vault, derived from the unseal shares and the records on a disk.
fn keys_of(cluster: &Cluster, data: &Path) -> Vec<Needle> {
    let config = record(data, SEAL_CONFIG, |bytes| SealConfig::decode(bytes).ok());
    let points: Vec<_> = cluster.shares().iter().map(|share| Share::parse(share).unwrap().point).collect();
    let root = config.unwrap_root_with_shares(&points).unwrap();
    let (vault, generation) = (config.vault_id, config.root_generation);
    let keyring = record(data, KEYRING, |bytes| Keyring::open(bytes, &root, vault, generation).ok());
    let mut keys = vec![
        Needle::new("root key", root.expose()),
        Needle::new("key of the wrap", combine(&points).unwrap().expose()),
        Needle::new("join key", derive::<JoinMac>(&root, vault, generation).expose()),
        Needle::new("peer key", derive::<PeerMac>(&root, vault, generation).expose()),
        Needle::new(
            "directory key",
            derive_persistent::<DirectoryMac>(keyring.persistent_key(), vault).expose(),
        ),
        Needle::new("token key", derive_persistent::<TokenHashing>(keyring.persistent_key(), vault).expose()),
        Needle::new("barrier key", keyring.barrier_terms()[0].key.expose()),
        Needle::new("log key", keyring.log_key_terms()[0].key.expose()),
        Needle::new("lasting key", keyring.persistent_key().expose()),
        // AES-SIV uses the two halves of its key separately.
        Needle::new("path key, MAC", &keyring.path_key().expose()[..32]),
        Needle::new("path key, cipher", &keyring.path_key().expose()[32..]),
    ];
    // HMAC stores its key combined with two masks.
    for (mask, name) in [(0x36, "inner"), (0x5c, "outer")] {
        let masked: Vec<u8> =
            keyring.log_key_terms()[0].key.expose().iter().map(|byte| byte ^ mask).collect();
        keys.push(Needle::new(format!("log key, {name}"), &masked));
    }
    keys
}

/// Secret parts of all shares.
fn shares_of(cluster: &Cluster) -> Vec<Needle> {
    let parsed = cluster.keys().shares.iter().map(|share| Share::parse(share).unwrap());
    parsed.enumerate().map(|(n, share)| Needle::new(format!("share {n}"), share.point.y.expose())).collect()
}

/// Number of matches by key name and memory mapping. The report contains no secrets.
fn report(found: &[Found]) -> BTreeMap<(String, String), usize> {
    let mut counts = BTreeMap::new();
    for Found { name, mapping, .. } in found {
        *counts.entry((name.clone(), mapping.clone())).or_default() += 1;
    }
    counts
}

async fn read_and_write(node: &Node) {
    for n in 0..20 {
        node.put(&format!("in/memory-{n}"), &json!({ "n": n })).await.unwrap();
        assert!(node.get(&format!("in/memory-{n}")).await.unwrap().is_some());
        node.list("in").await.unwrap();
    }
}

async fn seal(cluster: &Cluster, at: usize) {
    let output = cluster.cli(at).run(&["operator", "seal"]).await.unwrap();
    assert_eq!(output.code, 0, "{}", output.stderr);
    cluster.at(at).wait_for_health(&[503], TIMEOUT).await.unwrap();
}

/// The node was initialized in the same process, so it has created all keys and shares itself.
/// Shares that clients send are not searched for, because the buffers of TLS and HTTP are not
/// wiped.
#[tokio::test]
async fn a_sealed_node_has_no_keys_in_memory() {
    if skipped() {
        return;
    }
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    read_and_write(node).await;
    let (open, sealed) = (cluster.directory().join("open"), cluster.directory().join("sealed"));
    memory::dump(node.pid(), &open).unwrap();
    seal(&cluster, 0).await;
    memory::dump(node.pid(), &sealed).unwrap();
    // The keyring can only be read from the disk of a stopped node.
    node.stop().await.unwrap();
    let mut secrets = keys_of(&cluster, &node.data_dir());
    secrets.extend(shares_of(&cluster));
    let found = report(&memory::find_in_file(&open, &secrets).unwrap());
    for key in ["root key", "barrier key", "join key", "path key, cipher"] {
        assert!(
            found.keys().any(|(name, _)| name == key),
            "the {key} is in the memory of an unsealed node: {found:?}"
        );
    }
    assert_eq!(report(&memory::find_in_file(&sealed, &secrets).unwrap()), BTreeMap::new());
}

#[tokio::test]
async fn keys_are_in_memory_only_while_unsealed() {
    if skipped() {
        return;
    }
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    node.stop().await.unwrap();
    let keys = keys_of(&cluster, &node.data_dir());
    let shares = shares_of(&cluster);
    node.start().await.unwrap();
    assert_eq!(report(&memory::find(node.pid(), &keys).unwrap()), BTreeMap::new(), "before it was unsealed");

    // Enter one share as issued, one in hex and one in base64. One attempt is cancelled.
    let [typed, hexed, plain] = cluster.shares() else { panic!("three shares") };
    let hexed = Share::parse(hexed).unwrap().to_hex().expose().to_owned();
    node.call("PUT", "sys/unseal", Some(&json!({ "key": hexed }))).await.unwrap().ok().unwrap();
    node.call("PUT", "sys/unseal", Some(&json!({ "reset": true }))).await.unwrap().ok().unwrap();
    assert_eq!(report(&memory::find(node.pid(), &shares).unwrap()), BTreeMap::new(), "after a reset");
    let output = cluster.cli(0).run(&["operator", "unseal", typed]).await.unwrap();
    assert_eq!(output.code, 0, "{}", output.stderr);
    node.unseal(&[hexed, plain.clone()]).await.unwrap();
    node.wait_for_health(&[200], TIMEOUT).await.unwrap();
    assert_eq!(
        report(&memory::find(node.pid(), &shares).unwrap()),
        BTreeMap::new(),
        "shares in an unsealed node"
    );
    read_and_write(node).await;
    let open = report(&memory::find(node.pid(), &keys).unwrap());
    assert!(open.keys().any(|(name, _)| name == "root key"), "{open:?}");

    seal(&cluster, 0).await;
    assert_eq!(report(&memory::find(node.pid(), &keys).unwrap()), BTreeMap::new(), "keys in a sealed node");
    assert_eq!(
        report(&memory::find(node.pid(), &shares).unwrap()),
        BTreeMap::new(),
        "shares in a sealed node"
    );
}

/// Secret parts of the transit keys that are named after `types`. This exports the keys.
async fn transit_keys(transit: &Transit, types: &[&str]) -> Vec<Needle> {
    let mut needles = Vec::new();
    for name in types {
        transit.post(&format!("keys/{name}/config"), json!({ "exportable": true })).await;
        let export = async |kind: &str| {
            let exported = transit.get(&format!("export/{kind}/{name}")).await;
            let lines = exported["keys"]["1"].as_str().unwrap().lines();
            decode(&lines.filter(|line| !line.starts_with("-----")).collect::<String>().into())
        };
        let mut secret = match *name {
            "ed25519" => export("signing-key").await[..32].to_vec(),
            // The private number in the format of SEC 1.
            "ecdsa-p256" | "ecdsa-secp256k1" => export("signing-key").await[7..39].to_vec(),
            // In PKCS #1, the private numbers follow the public ones. The first prime is at 540.
            "rsa-2048" => {
                let der = export("signing-key").await;
                needles.extend(der[290..].chunks_exact(16).map(|part| Needle::new("rsa-2048, part", part)));
                der[580..612].to_vec()
            }
            _ => export("encryption-key").await,
        };
        // Only one half is searched for, because the allocator overwrites the start of freed memory.
        needles.push(Needle::new(*name, &secret[16..]));
        needles.push(Needle::new(format!("{name}, HMAC"), &export("hmac-key").await[16..]));
        // Libraries store large numbers with the lowest byte first.
        secret.reverse();
        needles.push(Needle::new(format!("{name}, reversed"), &secret[16..]));
    }
    needles
}

/// The test exports the keys only after it has copied the memory. Until then they never left the node.
#[tokio::test]
async fn a_sealed_node_has_no_transit_key_in_memory() {
    const CIPHERS: [&str; 3] = ["aes256-gcm96", "chacha20-poly1305", "xchacha20-poly1305"];
    const SIGNERS: [&str; 4] = ["ed25519", "ecdsa-p256", "ecdsa-secp256k1", "rsa-2048"];
    if skipped() {
        return;
    }
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, transit) = (cluster.at(0), Transit::mount(&cluster).await);
    let (types, input) = ([&CIPHERS[..], &SIGNERS].concat(), json!({ "input": encode("text") }));
    for name in &types {
        transit.post(&format!("keys/{name}"), json!({ "type": name })).await;
        transit.post(&format!("hmac/{name}"), input.clone()).await;
        if CIPHERS.contains(name) {
            assert_eq!(transit.decrypt(name, &transit.encrypt(name, "text").await).await, "text");
        } else {
            transit.post(&format!("sign/{name}"), input.clone()).await;
        }
    }
    let (open, sealed) = (cluster.directory().join("open"), cluster.directory().join("sealed"));
    memory::dump(node.pid(), &open).unwrap();
    seal(&cluster, 0).await;
    memory::dump(node.pid(), &sealed).unwrap();

    node.unseal(cluster.shares()).await.unwrap();
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
    let keys = transit_keys(&transit, &types).await;
    let found = report(&memory::find_in_file(&open, &keys).unwrap());
    for key in types {
        assert!(found.keys().any(|(name, _)| name == key), "the search finds no cached {key}: {found:?}");
    }
    assert_eq!(report(&memory::find_in_file(&sealed, &keys).unwrap()), BTreeMap::new());
}

#[tokio::test]
async fn the_response_to_init_is_wiped_from_memory() {
    if skipped() {
        return;
    }
    let mut cluster = Box::pin(one_node().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    let texts: Vec<_> = cluster
        .keys()
        .shares
        .iter()
        .enumerate()
        .flat_map(|(n, share)| {
            let hexed = Share::parse(share).unwrap().to_hex();
            // Search only for the ends, because the allocator overwrites the start of freed memory.
            let end = |text: &str| text.as_bytes()[text.len() - 32..].to_vec();
            [(format!("share {n} in base64"), end(share)), (format!("share {n} in hex"), end(hexed.expose()))]
        })
        .map(|(name, text)| Needle::new(name, &text))
        .collect();
    assert_eq!(report(&memory::find(cluster.at(0).pid(), &texts).unwrap()), BTreeMap::new());
}

/// One node sends the root key to the others over connections that stay open.
#[tokio::test]
async fn nodes_unsealed_remotely_forget_all_keys_when_sealed() {
    if skipped() {
        return;
    }
    let cluster = ready_cluster().await;
    cluster.kill_together(&[0, 1, 2]).unwrap();
    for node in cluster.nodes() {
        node.start().await.unwrap();
    }
    let (last, first) = cluster.shares().split_last().unwrap();
    for share in first {
        let entered = cluster.cli(0).run(&["operator", "unseal", "-cluster", share]).await.unwrap();
        assert_eq!(entered.code, 0, "{}", entered.stderr);
    }
    let opened = cluster.cli(0).run(&["operator", "unseal", "-cluster", "-yes", last]).await.unwrap();
    assert_eq!(opened.code, 0, "{}{}", opened.stdout, opened.stderr);
    assert_eq!(opened.stdout.matches("unsealed").count(), 2, "{}", opened.stdout);
    for node in cluster.nodes() {
        node.wait_for_health(&[200, 429], TIMEOUT).await.unwrap();
    }
    let dump = |at: usize| cluster.directory().join(format!("sealed-{at}"));
    for at in [0, 1, 2] {
        seal(&cluster, at).await;
    }
    for at in [0, 1, 2] {
        memory::dump(cluster.at(at).pid(), &dump(at)).unwrap();
    }
    cluster.at(0).stop().await.unwrap();
    let keys = keys_of(&cluster, &cluster.at(0).data_dir());
    let found: Vec<_> = (0..3).map(|at| report(&memory::find_in_file(&dump(at), &keys).unwrap())).collect();
    assert!(found.iter().all(BTreeMap::is_empty), "{found:?}");
}

/// Script that runs `before` in a shell and starts the binary under test.
fn start_script(directory: &Path, before: &str) -> PathBuf {
    let path = directory.join("keystead");
    let text = format!("#!/bin/sh\ncd {}\n{before}\n", directory.display());
    std::fs::write(&path, text.replace("KEYSTEAD", BINARY)).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[tokio::test]
async fn a_crash_leaves_no_core_file() {
    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap_or_default();
    if pattern.contains(['|', '/', '%']) {
        skip(&format!("this system collects core files elsewhere ({pattern})"));
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let cores = || {
        let entries = std::fs::read_dir(directory.path()).unwrap().flatten();
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("core")).count()
    };
    // Check that this system writes core files at all.
    let status = std::process::Command::new("sh")
        .args(["-c", "ulimit -c unlimited; kill -ABRT $$"])
        .current_dir(directory.path())
        .status()
        .unwrap();
    if !status.core_dumped() || cores() == 0 {
        skip("no core file is written here at all");
        return;
    }
    for entry in std::fs::read_dir(directory.path()).unwrap().flatten() {
        std::fs::remove_file(entry.path()).unwrap();
    }

    let binary = start_script(directory.path(), "ulimit -c unlimited; exec KEYSTEAD \"$@\"");
    let cluster = Box::pin(Builder::new(binary, 1).ready()).await.unwrap();
    let node = cluster.at(0);
    node.put("canary", &json!({ "n": 1 })).await.unwrap();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.pid())).unwrap();
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["0", "0"], "{core}");
    node.signal(Signal::ABORT).unwrap();
    let status = node.wait_for_exit(TIMEOUT).await.unwrap();
    assert_eq!((status.signal(), status.core_dumped()), (Some(6), false));
    assert_eq!(cores(), 0);
}

#[tokio::test]
async fn a_node_that_cannot_lock_memory_warns() {
    if skipped() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let warning = "memory cannot be locked";
    // Without this capability, the limit also applies to root.
    let limited = "ulimit -l 0; exec setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock KEYSTEAD \"$@\"";
    for (before, mlock_disabled, told, locks) in [
        (limited, false, true, false),
        (limited, true, false, false),
        ("exec KEYSTEAD \"$@\"", false, false, true),
    ] {
        let what = format!("{before}, disable_mlock = {mlock_disabled}");
        let before = format!("export VAULT_DISABLE_MLOCK={mlock_disabled}; {before}");
        let binary = start_script(directory.path(), &before);
        let cluster = Box::pin(Builder::new(binary, 1).ready()).await.unwrap();
        let node = cluster.at(0);
        node.put("a", &json!({ "n": 1 })).await.unwrap();
        assert_eq!(node.log().contains(warning), told, "{what}: {}", node.log());
        let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
        let failures =
            metrics.lines().find_map(|line| line.strip_prefix("keystead_mlock_failures ")).unwrap();
        assert_eq!(failures != "0", told, "{what}: {failures} failures are counted");
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:")).unwrap().trim();
        assert_eq!(locked != "0 kB", locks, "{what}: {locked} locked");
    }
}
