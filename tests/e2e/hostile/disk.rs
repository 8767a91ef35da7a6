//! Attacks that edit the disk of a stopped node and correct the checksums.

use std::time::Duration;

use crate::common::{one_node, ready_cluster};
use keystead::seal::{KekProtection, SealConfig};
use keystead_chaos::wait;
use keystead_storage::{ApplyEntry, ApplyOp, DataDir, EncryptedState as _, RaftLog as _};

use super::rekey;
use crate::common::state_rows::{self, Rows};

/// Key of the seal configuration in the state.
/// It consists of the area for unencrypted records and the record's name.
const SEAL_CONFIG: &[u8] = b"cseal-config";

/// Changes the seal configuration on the disk.
/// A row ends with a CRC32 of its content, which the attacker updates.
fn edit_seal_config(data: &std::path::Path, change: impl Fn(&mut SealConfig)) {
    let found = state_rows::rows(data, SEAL_CONFIG);
    assert_eq!(found.len(), 1);
    for (at, row) in &found {
        let version = row.iter().enumerate().skip(2);
        // The row's header has a variable length. The value begins at the first offset that
        // decodes.
        let value = &row[..row.len() - 4];
        let (start, mut config) = version
            .filter_map(|(at, _)| Some((at, SealConfig::decode(value.get(at..)?).ok()?)))
            .next()
            .expect("the row holds a seal configuration");
        change(&mut config);
        let mut row = [&value[..start], &config.encode()].concat();
        row.extend_from_slice(&crc32fast::hash(&row).to_be_bytes());
        state_rows::write([(at, Some(row.as_slice()))]);
    }
}

#[tokio::test]
async fn an_edited_seal_configuration_is_refused() {
    type Change = fn(&mut SealConfig);
    let changes: [(&str, Change); 4] = [
        ("its date", |config| config.created_ms ^= 1),
        ("the threshold", |config| match &mut config.seals[0].protection {
            KekProtection::Shares(set) => set.threshold = 2,
            KekProtection::AutoSeal { .. } => panic!("expected a Shamir seal"),
        }),
        ("the root's commitment", |config| config.root_commitment[0] ^= 1),
        ("the wrap", |config| config.seals[0].wrap.ciphertext[3] ^= 1),
    ];
    for (what, change) in changes {
        let mut cluster = Box::pin(one_node().start()).await.unwrap();
        cluster.init(0).await.unwrap();
        let node = cluster.at(0);
        node.stop().await.unwrap();
        edit_seal_config(&node.data_dir(), change);
        // The node may refuse to start or to unseal. It must not unseal.
        if node.start().await.is_err() {
            assert!(node.log().contains("data directory"), "{what}: the remedy is named: {}", node.log());
            continue;
        }
        let error = node.unseal(cluster.shares()).await.expect_err(what).to_string();
        let told = ["modified", "does not belong", "do not unwrap"].iter().any(|text| error.contains(text));
        assert!(told || node.log().contains("modified"), "{what}: {error}");
        assert_eq!(node.wait_for_health(&[503], Duration::from_secs(2)).await.unwrap(), 503, "{what}");
    }
}

#[tokio::test]
async fn an_unchanged_row_written_back_still_decrypts() {
    // Control for the test above: the node refuses the changed values, not the way of writing them.
    let mut cluster = Box::pin(one_node().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    let node = cluster.at(0);
    node.stop().await.unwrap();
    edit_seal_config(&node.data_dir(), |_| {});
    node.start().await.unwrap();
    node.unseal(cluster.shares()).await.unwrap();
}

/// Encrypted rows of the state.
fn encrypted_rows(data: &std::path::Path) -> Rows {
    state_rows::rows(data, b"s")
}

#[tokio::test]
async fn an_old_record_put_back_on_disk_is_detected() {
    let mut cluster = Box::pin(one_node().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    cluster.unseal(cluster.at(0)).await.unwrap();
    cluster.mount_kv().await.unwrap();
    cluster.wait_writable(0, Duration::from_secs(30)).await.unwrap();
    let node = cluster.at(0);
    node.put("account", &serde_json::json!({ "role": "admin" })).await.unwrap();
    node.stop().await.unwrap();
    let old = encrypted_rows(&node.data_dir());

    node.start().await.unwrap();
    cluster.unseal(node).await.unwrap();
    cluster.wait_writable(0, Duration::from_secs(30)).await.unwrap();
    node.put("account", &serde_json::json!({ "role": "reader" })).await.unwrap();
    node.stop().await.unwrap();

    let new = encrypted_rows(&node.data_dir());
    let changed: Vec<_> =
        old.iter().filter(|(at, row)| new.get(*at).is_some_and(|now| now != *row)).collect();
    assert!(!changed.is_empty(), "the second write replaced records of the first");
    state_rows::write(changed.into_iter().map(|(at, row)| (at, Some(row.as_slice()))));
    node.start().await.unwrap();
    let error = node.unseal(cluster.shares()).await.expect_err("the old record was accepted").to_string();
    assert!(error.contains("digest") && error.contains("peers"), "{error}");
    node.wait_for_health(&[500], Duration::from_secs(2)).await.unwrap();
}

/// Unencrypted rows of the state. They include the seal configuration and the encrypted keyring.
fn unencrypted_rows(data: &std::path::Path) -> Rows {
    state_rows::rows(data, b"c")
}

#[tokio::test]
async fn old_key_records_put_back_unseal_nothing() {
    let mut cluster = Box::pin(one_node().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    let node = cluster.at(0);
    cluster.unseal(node).await.unwrap();
    cluster.mount_kv().await.unwrap();
    cluster.wait_writable(0, Duration::from_secs(30)).await.unwrap();
    node.stop().await.unwrap();
    let old = unencrypted_rows(&node.data_dir());

    node.start().await.unwrap();
    cluster.unseal(node).await.unwrap();
    cluster.wait_writable(0, Duration::from_secs(30)).await.unwrap();
    let former = cluster.shares()[..3].to_vec();
    let new = rekey(node, &former).await;
    node.put("account", &serde_json::json!({ "role": "reader" })).await.unwrap();
    node.stop().await.unwrap();

    let now = unencrypted_rows(&node.data_dir());
    let changed: Vec<_> =
        old.iter().filter(|(at, row)| now.get(*at).is_some_and(|now| now != *row)).collect();
    let named = |name: &[u8]| changed.iter().any(|((_, key), _)| key.ends_with(name));
    assert!(named(b"seal-config") && named(b"keyring"), "the rekey replaced both");
    state_rows::write(changed.into_iter().map(|(at, row)| (at, Some(row.as_slice()))));
    node.start().await.unwrap();
    // The former shares unwrap the former keyring, but the rest of the state is newer and fails the
    // digest check.
    let error = node.unseal(&former).await.expect_err("the old key records were accepted").to_string();
    assert!(error.contains("digest") && error.contains("peers"), "{error}");
    node.wait_for_health(&[500], Duration::from_secs(2)).await.unwrap();
    assert!(node.unseal(&new[..2]).await.is_err(), "a node with an inconsistent state stays sealed");
}

#[tokio::test]
async fn raft_verify_names_the_node_with_a_different_state() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let odd = cluster.others(leader)[0];
    cluster.at(leader).put("account", &serde_json::json!({ "role": "reader" })).await.unwrap();
    let verify = async |flags: &[&str]| {
        let args: Vec<&str> = ["operator", "raft", "verify"].iter().chain(flags).copied().collect();
        cluster.cli(leader).run(&args).await.unwrap()
    };
    for flags in [&[][..], &["-scrub"]] {
        let alike = verify(flags).await;
        assert_eq!((alike.code, alike.stdout.matches("agrees").count()), (0, 3), "{alike:?}");
    }
    // Flip one bit of an encrypted value on one disk and correct the checksum. That node stays
    // sealed.
    let node = cluster.at(odd);
    node.stop().await.unwrap();
    let rows = encrypted_rows(&node.data_dir());
    let (at, row) = rows.iter().max_by_key(|(_, row)| row.len()).unwrap();
    let mut changed = row[..row.len() - 4].to_vec();
    *changed.last_mut().unwrap() ^= 1;
    changed.extend_from_slice(&crc32fast::hash(&changed).to_be_bytes());
    state_rows::write([(at, Some(changed.as_slice()))]);
    node.start().await.unwrap();
    cluster.wait_writable(leader, Duration::from_secs(30)).await.unwrap();

    let scrubbed = wait::until("the scrub to find the changed row", Duration::from_secs(30), || async {
        let output = verify(&["-scrub"]).await;
        // A restarted member may not be reachable yet.
        if output.stdout.contains("do not match its digest") {
            Ok(output)
        } else {
            Err(format!("{output:?}"))
        }
    })
    .await
    .unwrap();
    assert_eq!((scrubbed.code, scrubbed.stdout.matches("agrees").count()), (2, 2), "{scrubbed:?}");
    let line = scrubbed.stdout.lines().find(|line| line.contains("do not match its digest")).unwrap();
    assert!(line.starts_with(&node.name()), "{line}");
    cluster.wait_writable(leader, Duration::from_secs(30)).await.unwrap();
    // An unreachable member makes the result incomplete.
    node.kill();
    let away = verify(&["-format=json"]).await;
    let document: serde_json::Value = serde_json::from_str(&away.stdout).unwrap();
    assert_eq!((away.code, &document["agree"]), (2, &serde_json::json!(false)), "{away:?}");
}

/// Applies the pending log entries of a stopped node as no-ops.
/// Its state then matches its own digest, but differs from the other nodes. Returns the number of
/// skipped entries.
fn skip_pending_entries(data: &std::path::Path) -> usize {
    let (log, state) = keystead_storage::open(&DataDir::open(data).unwrap()).unwrap();
    let next = state.applied().log_id.map_or(0, |id| id.index + 1);
    let end = log.bounds().last.map_or(0, |id| id.index + 1);
    let records = log.read(next, end, usize::MAX).unwrap();
    let entries: Vec<_> =
        records.iter().map(|record| ApplyEntry { log_id: record.log_id, op: ApplyOp::NoOp }).collect();
    let passed = entries.len();
    state.apply(entries).unwrap();
    let (sent, written) = std::sync::mpsc::channel();
    state.flush(Box::new(move |result| sent.send(result).unwrap()));
    written.recv().unwrap().unwrap();
    passed
}

#[tokio::test]
async fn a_leader_with_a_different_state_seals_itself() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let odd = cluster.others(leader)[0];
    let node = cluster.at(odd);
    // `raft verify` flushes every state to its disk. Later writes are only in the logs for a while.
    let alike = cluster.cli(leader).run(&["operator", "raft", "verify"]).await.unwrap();
    assert_eq!(alike.code, 0, "{alike:?}");
    let account = serde_json::json!({ "role": "reader" });
    cluster.at(leader).put("account", &account).await.unwrap();
    wait::until("the write to be applied everywhere", Duration::from_secs(10), || async {
        match node.get("account").await {
            Ok(Some(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap();
    node.kill();
    assert!(skip_pending_entries(&node.data_dir()) > 0, "the write is not on the disk yet");
    node.configure(|config| config.storage_lines.push("preferred_leader = true".into()));
    cluster.start_and_unseal(odd).await.unwrap();
    assert_eq!(node.get("account").await.unwrap(), None, "the state has diverged without being noticed");

    wait::until("the diverged node to lead", Duration::from_secs(60), || async {
        let leads = cluster.leader().await.map_err(|error| error.to_string())?;
        if leads == odd {
            return Ok(());
        }
        let answer = cluster.at(leads).call("PUT", "sys/step-down", None).await;
        Err(format!("{} led: {answer:?}", cluster.at(leads).name()))
    })
    .await
    .unwrap();
    // The diverged node now has a different digest. The next checkpoint compares it.
    let differs = cluster.cli(odd).run(&["operator", "raft", "verify"]).await.unwrap();
    assert_ne!(differs.code, 0, "{differs:?}");
    node.wait_for_health(&[500], Duration::from_secs(60)).await.unwrap();
    assert!(node.log().contains("differs from that of most voters"), "{}", node.log());

    let others = cluster.others(odd);
    let next = cluster.leader_among(&others, Duration::from_secs(30)).await.unwrap();
    cluster.wait_writable(next, Duration::from_secs(30)).await.unwrap();
    for other in others {
        assert_eq!(cluster.at(other).get("account").await.unwrap().as_ref(), Some(&account));
        cluster.at(other).wait_for_health(&[200, 429], Duration::from_secs(10)).await.unwrap();
    }
}
