//! Measures saving and restoring snapshots, compared with a file copy and with the database sled.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use keystead_drill::{Builder, Cluster};
use keystead_storage::{Record, RecordKey, SnapshotItem, SnapshotReader};
use serde_json::json;

use crate::{
    Result,
    args::Args,
    load::{self, Measurement, Plan, Target, Until},
    rates::{client_tls, fill},
    report::{Goal, Report, median},
    requests::{self, Kind},
    usage,
};

/// Number of secrets.
const SECRETS: usize = 100_000;
/// Number of records that are read from the snapshot before they are written to sled.
const AT_ONCE: usize = 50_000;
/// Number of saves and copies. The median counts.
const SAVES: usize = 5;
/// Number of restores and loads into sled. The median counts.
const RESTORES: usize = 3;
/// Time limit of a command. A restore of 1,000,000 secrets takes minutes on a slow disk.
const LONGEST: Duration = Duration::from_secs(600);
/// Writers during a snapshot, and the duration of their measurement.
const WRITERS: usize = 16;
const KEYS: usize = 16_000;
const WINDOW: Duration = Duration::from_secs(5);

/// Measures saving, verifying and restoring a snapshot, and an empty node that catches up.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let leader = cluster.leader().await?;
    let secrets = args.secrets.unwrap_or(SECRETS);
    let seen = fill(&cluster, leader, 0..secrets).await?;
    report.note(&format!("{secrets} secrets written, {:.0} per second", seen.per_second))?;
    let file = cluster.directory().join("bench.snap");
    // Alternately, so that other disk load affects both.
    let (mut saves, mut copies, mut bytes) = (Vec::new(), Vec::new(), 0);
    for _ in 0..SAVES {
        let saved = save(&cluster, leader, &file).await?;
        bytes = saved.1;
        saves.push(saved.0);
        copies.push(copied(&file)?);
    }
    let each = json!({ "saves_s": saves, "copies_s": copies });
    let (save_s, copy_s) = (median(saves), median(copies));
    let verify_s = command(&cluster, leader, &["verify", &shown(&file)]).await?;
    let beside = beside_writers(&cluster, leader, &file).await?;
    let memory = usage::of_process(cluster.at(leader).pid())?.peak_kib as f64 / 1024.0;
    report.result(
        "snapshot/save",
        &format!(
            "{:.0} MB saved in {save_s:.2} s, verified in {verify_s:.2} s; copied in {copy_s:.2} s; writers' p99 {:.1} ms, {:.1} ms without; node {memory:.0} MiB at most",
            bytes as f64 / 1e6, beside.1 * 1e3, beside.0 * 1e3,
        ),
        &json!({ "bytes": bytes, "each": each, "save_s": save_s, "verify_s": verify_s, "copy_s": copy_s, "p99_without_s": beside.0,
            "p99_during_s": beside.1, "peak_mib": memory }),
        &[
            Goal::at_most("save, copies", 3.0, save_s / copy_s),
            Goal::at_most("writers' p99, times that without", 2.0, beside.1 / beside.0),
        ],
    )?;

    let (mut restores, mut loads, mut records) = (Vec::new(), Vec::new(), 0);
    for _ in 0..RESTORES {
        let loaded = sled_load(cluster.directory(), &file)?;
        records = loaded.0;
        loads.push(loaded.1);
        restores.push(command(&cluster, leader, &["restore", &shown(&file)]).await?);
    }
    let each = json!({ "restores_s": restores, "loads_s": loads });
    let (restore_s, sled_s) = (median(restores), median(loads));
    let catch_up_s = catch_up(&cluster, leader).await?;
    report.result(
        "snapshot/restore",
        &format!(
            "restored in {restore_s:.2} s, an empty follower has caught up in {catch_up_s:.2} s; sled loads the same {records} records in {sled_s:.2} s"
        ),
        &json!({ "each": each, "restore_s": restore_s, "catch_up_s": catch_up_s, "sled_s": sled_s, "records": records }),
        &[
            Goal::at_most("restore, loads of sled", 1.5, restore_s / sled_s),
            Goal::at_most("catch-up, loads of sled", 1.5, catch_up_s / sled_s),
        ],
    )
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

/// Runs a command and returns its duration in seconds.
async fn command(cluster: &Cluster, at: usize, args: &[&str]) -> Result<f64> {
    let args: Vec<&str> = ["operator", "raft", "snapshot"].iter().chain(args).copied().collect();
    let begun = Instant::now();
    let output = cluster.cli(at).time_limit(LONGEST).run(&args).await?;
    match output.code {
        0 => Ok(begun.elapsed().as_secs_f64()),
        _ => Err(format!("{args:?}: {}{}", output.stdout, output.stderr).into()),
    }
}

/// Saves a snapshot to a new file, because truncating an old one would take additional time.
async fn save(cluster: &Cluster, at: usize, file: &Path) -> Result<(f64, u64)> {
    if file.exists() {
        std::fs::remove_file(file)?;
    }
    let seconds = command(cluster, at, &["save", &shown(file)]).await?;
    Ok((seconds, std::fs::metadata(file)?.len()))
}

/// Copies the file and syncs the copy.
fn copied(file: &Path) -> Result<f64> {
    let to = file.with_extension("copy");
    let begun = Instant::now();
    let (mut from, mut out) = (File::open(file)?, File::create(&to)?);
    std::io::copy(&mut from, &mut out)?;
    out.sync_data()?;
    let seconds = begun.elapsed().as_secs_f64();
    std::fs::remove_file(to)?;
    Ok(seconds)
}

/// Returns the 99th percentile latency of writes without and during snapshots.
async fn beside_writers(cluster: &Cluster, at: usize, file: &Path) -> Result<(f64, f64)> {
    let alone = writers(cluster, at).await?;
    let again = file.with_extension("again");
    let saving = async {
        loop {
            save(cluster, at, &again).await?;
        }
        #[allow(unreachable_code)] // defines the type of the block
        crate::Result::Ok(())
    };
    let beside = tokio::select! {
        seen = writers(cluster, at) => seen?,
        ended = saving => return Err(format!("saving ended: {ended:?}").into()),
    };
    Ok((alone.p99.as_secs_f64(), beside.p99.as_secs_f64()))
}

async fn writers(cluster: &Cluster, at: usize) -> Result<Measurement> {
    let target = Target { address: cluster.at(at).api(), tls: client_tls(cluster), pids: Vec::new() };
    let requests = requests::for_keys(Kind::Put, 0..KEYS, &cluster.keys().root_token);
    load::run(target, Plan { requests, connections: WRITERS, until: Until::Elapsed(WINDOW), settle: true })
        .await
}

/// Extracts the state from a snapshot archive.
fn state_of(directory: &Path, archive: &Path) -> Result<PathBuf> {
    let taken =
        Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory).arg("state.bin").status()?;
    if taken.success() {
        Ok(directory.join("state.bin"))
    } else {
        Err(format!("tar ended with {taken}").into())
    }
}

/// Loads the records of a snapshot into sled.
/// Returns their number and the duration in seconds without reading them.
fn sled_load(directory: &Path, file: &Path) -> Result<(usize, f64)> {
    let place = directory.join("sled");
    let db = sled::open(&place)?;
    let (mut pending, mut records, mut took) = (Vec::with_capacity(AT_ONCE), 0, Duration::ZERO);
    let mut insert = |pending: &mut Vec<(RecordKey, Record)>| {
        let begun = Instant::now();
        let mut all = pending.drain(..);
        let inserted = all.try_for_each(|(key, record)| db.insert(key.as_bytes(), &*record.value).map(drop));
        took += begun.elapsed();
        inserted
    };
    let mut snapshot =
        SnapshotReader::begin_trusted(BufReader::new(File::open(state_of(directory, file)?)?))?;
    while let Some(item) = snapshot.next_item()? {
        let SnapshotItem::Record { key, record } = item else { continue };
        records += 1;
        pending.push((key, record));
        if pending.len() == AT_ONCE {
            insert(&mut pending)?;
        }
    }
    insert(&mut pending)?;
    let begun = Instant::now();
    db.flush()?;
    took += begun.elapsed();
    drop(db);
    std::fs::remove_dir_all(place)?;
    Ok((records, took.as_secs_f64()))
}

/// Wipes a follower and returns the time until it has caught up.
async fn catch_up(cluster: &Cluster, leader: usize) -> Result<f64> {
    let node = cluster.at(cluster.others(leader)[0]);
    node.kill();
    node.wipe()?;
    // The cluster accepts a new node with the same name only after a while.
    tokio::time::sleep(Duration::from_secs(11)).await;
    node.start().await?;
    let begun = Instant::now();
    cluster.unseal(node).await?;
    Ok(begun.elapsed().as_secs_f64())
}
