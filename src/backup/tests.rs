//! Tests of whole, truncated, changed and forged archives.

use std::io::{BufReader, Cursor, Read, Write};

use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use keystead_storage::{
    ApplyEntry, ApplyOp, Command, DataDir, EncryptedState, LogId, RecordKey, SnapshotItem, TreeState, Txn,
    Write as Put,
};
use sha2::{Digest as _, Sha256};

use super::*;
use crate::{
    barrier::{SnapshotMac, VaultId, derive},
    secret::{DerivedKey, RootKey},
};

const VAULT: VaultId = VaultId([5; 16]);
const RECORDS: u64 = 400;

type Members = Vec<(String, Vec<u8>)>;

fn key() -> DerivedKey<SnapshotMac> {
    derive(&RootKey::from_bytes(&[9; 32]), VAULT, 3)
}

/// An archive of a state with [`RECORDS`] records.
fn archive() -> (Vec<u8>, Meta) {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    let state = TreeState::open(&data).unwrap();
    let entries = (1..=RECORDS).map(|index| {
        let put = Put::Put {
            key: RecordKey::clear(&format!("r{index:05}")).unwrap(),
            value: Bytes::from(vec![index as u8; 300]),
        };
        let txn = Txn { writes: vec![put], ..Txn::default() };
        let command = Command { term: 1, sequence: index, cluster_time_ms: index, txn, checkpoint: None };
        ApplyEntry { log_id: LogId { term: 1, node: 1, index }, op: ApplyOp::Command(command) }
    });
    state.apply(entries.collect()).unwrap();
    let path = dir.path().join("snapshot");
    let file = state.snapshot().unwrap().write_file(&path).unwrap();
    let manifest = file.manifest();
    let mut meta = meta(std::fs::metadata(&path).unwrap().len());
    (meta.keystead.digest, meta.keystead.rows) = (hex::encode(manifest.digest), manifest.rows);
    let mut out = Vec::new();
    let state = std::fs::File::open(&path).unwrap();
    write(&mut out, BufReader::new(state), &meta, sign).unwrap();
    (out, meta)
}

/// The metadata of a snapshot whose state has `size` bytes.
pub fn meta(size: u64) -> Meta {
    Meta {
        version: 1,
        id: "x".to_owned(),
        index: RECORDS,
        term: 1,
        peers: None,
        configuration: Configuration::default(),
        configuration_index: 0,
        size,
        keystead: KeysteadMeta {
            format: FORMAT,
            vault_id: VAULT.to_string(),
            root_generation: 3,
            cluster_id: "c".to_owned(),
            cluster_name: "test".to_owned(),
            node_id: "n1".to_owned(),
            created_ms: 1_700_000_000_000,
            restored_ms: 0,
            digest: String::new(),
            rows: 0,
        },
    }
}

pub fn sign(sums: &[u8]) -> SealedSums {
    SealedSums::new(&key(), VAULT, 3, sums)
}

fn try_read(bytes: &[u8]) -> Result<(Backup, u64), BackupError> {
    let (mut records, mut of_sealed) = (0, 0);
    let count = |item: &SnapshotItem| u64::from(matches!(item, SnapshotItem::Record { .. }));
    let backup = read(bytes, |item| {
        records += count(&item);
        Ok(())
    });
    // Without the digest of the rows, other checks still cover every byte.
    let sealed = read::read_signed(bytes, |item| {
        of_sealed += count(&item);
        Ok(())
    });
    assert_eq!((sealed.is_ok(), of_sealed), (backup.is_ok(), records));
    Ok((backup?, records))
}

fn unpacked(archive: &[u8]) -> Vec<u8> {
    let mut tar = Vec::new();
    GzDecoder::new(archive).read_to_end(&mut tar).unwrap();
    tar
}

fn packed(tar: &[u8]) -> Vec<u8> {
    let mut out = GzEncoder::new(Vec::new(), Compression::none());
    out.write_all(tar).unwrap();
    out.finish().unwrap()
}

/// Names and contents of the members.
fn members(archive: &[u8]) -> Members {
    let tar = unpacked(archive);
    let mut tar = tar::Archive::new(Cursor::new(tar));
    let all = tar.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).unwrap();
        (name, bytes)
    });
    all.collect()
}

fn archived(members: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for (name, bytes) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o600);
        tar.append_data(&mut header, name, bytes.as_slice()).unwrap();
    }
    packed(&tar.into_inner().unwrap())
}

/// An archive with correct checksums for changed members.
fn summed(mut members: Members) -> Vec<u8> {
    let line =
        |(name, bytes): &(String, Vec<u8>)| format!("{}  {name}\n", hex::encode(Sha256::digest(bytes)));
    members[2].1 = format!("{}{}", line(&members[0]), line(&members[1])).into_bytes();
    archived(&members)
}

#[test]
fn archive_is_read_back_and_verified_with_its_key() {
    let (bytes, meta) = archive();
    let (backup, records) = try_read(&bytes).unwrap();
    assert_eq!((&backup.meta, records), (&meta, RECORDS));
    assert!(backup.seal.verify(&key(), &backup.sums));
    let other = derive(&RootKey::from_bytes(&[8; 32]), VAULT, 3);
    assert!(!backup.seal.verify(&other, &backup.sums));
    let names: Vec<String> = members(&bytes).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, [META, STATE, SUMS, SEALED_SUMS]);
    // `summed` computes the same checksums as the archive has.
    let sums = members(&bytes)[2].1.clone();
    assert_eq!(summed(members(&bytes)).len(), archived(&members(&bytes)).len());
    assert_eq!(sums, backup.sums);
}

#[test]
fn truncated_archive_is_refused_at_every_length() {
    let (bytes, _) = archive();
    let steps = (0..bytes.len()).step_by(211).chain(bytes.len() - 64..bytes.len());
    for length in steps {
        assert!(try_read(&bytes[..length]).is_err(), "{length} of {} bytes", bytes.len());
    }
    // Truncated tar in a complete gzip stream.
    let tar = unpacked(&bytes);
    for length in (0..tar.len()).step_by(512) {
        if tar[length..].iter().any(|byte| *byte != 0) {
            assert!(try_read(&packed(&tar[..length])).is_err(), "{length} of {} bytes", tar.len());
        }
    }
}

#[test]
fn long_extension_header_is_refused_without_reading_it() {
    const LENGTH: u64 = 64 << 20;
    let mut header = tar::Header::new_gnu();
    header.set_path("././@LongLink").unwrap();
    header.set_entry_type(tar::EntryType::GNULongName);
    header.set_size(LENGTH);
    header.set_cksum();
    let mut bomb = GzEncoder::new(Vec::new(), Compression::fast());
    bomb.write_all(header.as_bytes()).unwrap();
    std::io::copy(&mut std::io::repeat(0).take(LENGTH), &mut bomb).unwrap();
    let bomb = bomb.finish().unwrap();
    let used = allocation_counter::measure(|| {
        let refused = read(bomb.as_slice(), |_| Ok(())).err().unwrap().to_string();
        assert!(refused.contains("the snapshot is damaged"), "{refused}");
    });
    assert!(used.bytes_max < 4 << 20, "{} bytes of memory", used.bytes_max);
}

#[test]
fn changed_bit_is_detected_everywhere() {
    let (bytes, _) = archive();
    let (_, records) = try_read(&bytes).unwrap();
    for at in (0..bytes.len()).step_by(389).chain((0..600).step_by(3)) {
        let mut changed = bytes.clone();
        changed[at] ^= 1 << (at % 8);
        // The time and the operating system in the gzip header have no meaning for us.
        if let Ok((backup, read)) = try_read(&changed) {
            assert!((4..10).contains(&at), "byte {at}");
            assert!(read == records && backup.seal.verify(&key(), &backup.sums));
        }
    }
    // Changes inside of the gzip stream hit a member, which is detected, or padding of tar.
    let tar = unpacked(&bytes);
    for at in (0..tar.len()).step_by(211) {
        let mut changed = tar.clone();
        changed[at] ^= 0x10;
        if let Ok((backup, read)) = try_read(&packed(&changed)) {
            let same = read == records && backup.seal.verify(&key(), &backup.sums);
            assert!(same, "byte {at} of the tar changes the result and was not detected");
        }
    }
}

#[test]
fn forged_archive_is_detected_only_with_the_key() {
    let (bytes, _) = archive();
    let mut all = members(&bytes);
    let mut meta: serde_json::Value = serde_json::from_slice(&all[0].1).unwrap();
    meta["Keystead"]["cluster_name"] = "another".into();
    all[0].1 = serde_json::to_vec(&meta).unwrap();
    let forged = summed(all.clone());
    let (backup, _) = try_read(&forged).unwrap();
    assert!(!backup.seal.verify(&key(), &backup.sums), "the key detects it");
    // A valid MAC over other checksums does not help.
    all[3].1 = SealedSums::new(&key(), VAULT, 3, b"others").to_bytes();
    let (backup, _) = try_read(&summed(all)).unwrap();
    assert!(!backup.seal.verify(&key(), &backup.sums));
}

#[test]
fn error_says_why_input_is_not_an_archive() {
    let (bytes, _) = archive();
    let all = members(&bytes);
    let swapped = |change: fn(&mut Members)| {
        let mut members = all.clone();
        change(&mut members);
        try_read(&archived(&members)).err().unwrap().to_string()
    };
    let said = try_read(b"").err().unwrap().to_string();
    assert!(said.contains("not a snapshot"), "{said}");
    assert!(try_read(&[7; 4096]).err().unwrap().to_string().contains("gzip"));
    assert!(try_read(&packed(&[0; 1024])).err().unwrap().to_string().contains("missing"));
    assert!(swapped(|members| members.swap(0, 1)).contains("another member"));
    assert!(swapped(|members| drop(members.pop())).contains("missing"));
    let more = swapped(|members| members.push(("more".to_owned(), vec![1])));
    assert!(more.contains("unexpected member"), "{more}");
    let vaults = swapped(|members| members[0].1 = br#"{"Version":1,"ID":"bolt-snapshot"}"#.to_vec());
    assert!(vaults.contains("another program"), "{vaults}");
    let newer = swapped(|members| members[0].1 = br#"{"Keystead":{"format":7}}"#.to_vec());
    assert!(newer.contains("format 7"), "{newer}");
    let mut followed = bytes.clone();
    followed.extend_from_slice(b"more");
    assert!(try_read(&followed).err().unwrap().to_string().contains("after its end"));
}
