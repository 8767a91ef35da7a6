//! `operator raft snapshot save`, `inspect` and `verify`.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use serde_json::Value;
use zeroize::Zeroizing;

use super::expect_arg_count;
use crate::{
    backup::{self, Backup, BackupError, Contents, KeyRecords},
    barrier::Barrier,
    cli::{Document, Error, Format, Invocation, Outcome, RequestError, Session, Ui, exit, flags, output},
    logical::{record::kind, time::rfc3339},
    seal::{SealConfig, Share},
    secret::RootKey,
};

const PATH: &str = "sys/storage/raft/snapshot";

/// A progress display on the terminal that is updated at most five times per second.
pub struct ProgressDisplay {
    what: &'static str,
    updated: Instant,
}

impl ProgressDisplay {
    /// Creates the display. `what` describes the operation.
    pub fn new(what: &'static str) -> Self {
        Self { what, updated: Instant::now() }
    }

    /// Shows `count` with its unit, unless the display was updated just before.
    pub fn update(&mut self, ui: &mut Ui<'_>, count: u64, unit: &str) {
        const OFTEN: Duration = Duration::from_millis(200);
        if self.updated.elapsed() >= OFTEN {
            self.updated = Instant::now();
            let count = if unit == "MiB" {
                format!("{:.1}", count as f64 / f64::from(1 << 20))
            } else {
                count.to_string()
            };
            ui.progress(&format!("{} {count} {unit}", self.what));
        }
    }
}

/// A file that has a temporary name until it is complete. It is deleted if it is not finished.
struct PendingFile {
    file: File,
    temporary: PathBuf,
    path: PathBuf,
    done: bool,
}

impl PendingFile {
    /// Creates the file. It may replace only a snapshot or an empty file, and never a key file.
    fn create(path: &Path) -> io::Result<Self> {
        let kind = std::fs::metadata(path).map(|about| about.file_type());
        if kind.is_ok_and(|kind| kind.is_fifo() || kind.is_char_device()) {
            // A pipe such as /dev/stdout gets the data directly.
            let file = OpenOptions::new().write(true).open(path)?;
            return Ok(Self { file, temporary: PathBuf::new(), path: path.to_owned(), done: true });
        }
        // A symbolic link stays. A file that does not exist yet has no canonical path.
        let path = &std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let mut name = path.file_name().ok_or(io::ErrorKind::IsADirectory)?.to_owned();
        name.push(format!(".{}.tmp", std::process::id()));
        let temporary = path.with_file_name(name);
        if path.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        existing_snapshot(path)?;
        let file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(&temporary)?;
        Ok(Self { file, temporary, path: path.to_owned(), done: false })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)
    }

    /// Gives the file its final name after all data is on disk.
    /// A snapshot of another vault with that name may be the last one. It gets the returned name.
    fn finish(mut self) -> io::Result<Option<PathBuf>> {
        if self.done {
            return Ok(None);
        }
        self.file.sync_all()?;
        let mut kept = None;
        if let Some(vault) = existing_snapshot(&self.path)?
            && existing_snapshot(&self.temporary)? != Some(vault)
        {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".replaced-{}", keystead_raft::wall_ms()));
            std::fs::rename(&self.path, &name)?;
            kept = Some(name.into());
        }
        std::fs::rename(&self.temporary, &self.path)?;
        self.done = true;
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(dir)?.sync_all()?;
        Ok(kept)
    }
}

/// Returns the id of the vault whose snapshot is in a file. It is empty for a snapshot of Vault.
/// `None` if the file is missing or empty.
///
/// # Errors
/// If the file has other contents.
fn existing_snapshot(path: &Path) -> io::Result<Option<String>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let about = file.metadata()?;
    if about.is_file() && about.len() == 0 {
        return Ok(None);
    }
    match backup::read_meta(file) {
        Ok(meta) => Ok(Some(meta.keystead.vault_id)),
        Err(BackupError::OfVault | BackupError::Newer { .. }) => Ok(Some(String::new())),
        Err(_) => {
            Err(io::Error::other("it already exists and is not a snapshot; delete it or choose another file"))
        }
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if !self.done {
            // An incomplete file is useless, so a failure does not matter.
            drop(std::fs::remove_file(&self.temporary));
        }
    }
}

/// Runs `operator raft snapshot save`, which downloads a snapshot of the cluster to a file.
pub fn save(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let path = PathBuf::from(invocation.args[0].trim());
    let session = invocation.session()?;
    save_to(invocation.ui, &session, &path).map_err(|error| match error {
        SaveError::File(text) => Error::new(text).with_code(2),
        SaveError::Api(error) => Error::api("Error taking the snapshot", &error),
    })?;
    Ok(())
}

/// Why a snapshot was not saved to a file.
pub enum SaveError {
    /// The file cannot be written, with the message for the user.
    File(String),
    /// The request failed.
    Api(RequestError),
}

/// Saves a snapshot of the cluster to a file. The file gets its name only after it is complete.
pub fn save_to(ui: &mut Ui<'_>, session: &Session, path: &Path) -> Result<(), SaveError> {
    let failed = |doing: &str, error: io::Error| {
        SaveError::File(format!("Error {doing} snapshot file {}: {error}", path.display()))
    };
    let mut file = PendingFile::create(path).map_err(|error| failed("opening", error))?;
    let (mut progress, mut bytes) = (ProgressDisplay::new("Saved"), 0);
    let saved = session.download(PATH, |piece| {
        let unwritten =
            |error: io::Error| io::Error::new(error.kind(), format!("write {}: {error}", path.display()));
        file.write(piece).map_err(unwritten)?;
        bytes += piece.len() as u64;
        progress.update(ui, bytes, "MiB");
        Ok(())
    });
    ui.progress("");
    saved.map_err(SaveError::Api)?;
    if let Some(kept) = file.finish().map_err(|error| failed("writing", error))? {
        ui.warn(&format!("The file had a snapshot of another vault, which is now in {}.", kept.display()));
    }
    Ok(())
}

/// Reads a whole snapshot file, and passes each item to `sink`.
fn read(
    invocation: &mut Invocation<'_, '_>,
    what: &'static str,
    mut sink: impl FnMut(&keystead_storage::SnapshotItem) -> Result<(), BackupError>,
) -> Outcome<Backup> {
    let path = invocation.args[0].trim().to_owned();
    let file = File::open(&path)
        .map_err(|error| Error::new(format!("Error opening snapshot file {path}: {error}")).with_code(2))?;
    let (mut progress, mut rows) = (ProgressDisplay::new(what), 0);
    let ui = &mut invocation.ui;
    let read = backup::read(file, |item| {
        rows += 1;
        progress.update(ui, rows, "rows");
        sink(&item)
    });
    ui.progress("");
    read.map_err(|error| Error::new(format!("Error reading snapshot file {path}: {error}")).with_code(2))
}

/// Returns the metadata of a snapshot: title in tables, field name in JSON, and value.
fn facts(backup: &Backup, config: &SealConfig) -> Vec<(&'static str, &'static str, Value)> {
    let (meta, keystead) = (&backup.meta, &backup.meta.keystead);
    let has_auto_unseal = config.auto_seals().next().is_some();
    let opened_by = match config.shamir() {
        Some((_, set)) if has_auto_unseal => {
            format!("its seals, or {} of {} break-glass keys", set.threshold, set.shares)
        }
        Some((_, set)) => format!("{} of {} unseal keys", set.threshold, set.shares),
        None => "its seals".to_owned(),
    };
    let mut facts = vec![
        ("ID", "id", meta.id.as_str().into()),
        ("Size", "size", meta.size.into()),
        ("Index", "index", meta.index.into()),
        ("Term", "term", meta.term.into()),
        ("Version", "version", meta.version.into()),
        ("Created", "created", rfc3339(keystead.created_ms).into()),
        ("Node", "node_id", keystead.node_id.as_str().into()),
        ("Cluster Name", "cluster_name", keystead.cluster_name.as_str().into()),
        ("Cluster ID", "cluster_id", keystead.cluster_id.as_str().into()),
        ("Vault ID", "vault_id", keystead.vault_id.as_str().into()),
        ("Root Generation", "root_generation", keystead.root_generation.into()),
        ("Opened By", "opened_by", opened_by.into()),
        ("Rows", "rows", keystead.rows.into()),
        ("State Digest", "digest", keystead.digest.as_str().into()),
    ];
    if keystead.restored_ms > 0 {
        facts.push(("Last Restore", "restored", rfc3339(keystead.restored_ms).into()));
    }
    facts
}

fn print(invocation: &mut Invocation<'_, '_>, facts: Vec<(&'static str, &'static str, Value)>) -> Outcome {
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(
            ui,
            format,
            Document::object(facts.into_iter().map(|(_, key, value)| (key, value))),
        );
    }
    ui.output(&output::key_value_rows(
        facts.into_iter().map(|(name, _, value)| (name, output::format_go(&value))),
    ));
    Ok(())
}

/// Runs `operator raft snapshot inspect`, which shows the metadata of a snapshot file.
pub fn inspect(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let (backup, keys) = read_keys(invocation)?;
    let config = seal_config(&keys)?;
    print(invocation, facts(&backup, &config))
}

flags! {
    /// Flags of `operator raft snapshot verify`.
    pub struct VerifyFlags {
        deep: bool =>
            "Also decrypt all data with the unseal keys. Enter them at the prompt, after FILE, or with - on \
             stdin.",
    }
}

/// Runs `operator raft snapshot verify`, which checks a snapshot file.
pub fn verify(invocation: &mut Invocation<'_, '_>, flags: &VerifyFlags) -> Outcome {
    if invocation.args.is_empty() || (!flags.deep && invocation.args.len() > 1) {
        expect_arg_count(invocation, &[1], "1")?;
    }
    let (backup, keys) = read_keys(invocation)?;
    let config = seal_config(&keys)?;
    let mut facts = facts(&backup, &config);
    facts.push(("Complete", "complete", true.into()));
    if !flags.deep {
        let printed = print(invocation, facts);
        let code = invocation.report(printed);
        let advice = match config.shamir() {
            Some(_) => "To prove that it is authentic, use -deep.",
            None => "Only the key of its seal opens it. If that key is lost, the snapshot is lost, too.",
        };
        invocation.ui.warn(&format!("The snapshot is complete and undamaged. {advice}"));
        return exit(code);
    }
    let root = recover_root_key(invocation, &config)?;
    let barrier = keys.open(&backup, &root).map_err(|error| Error::new(error.to_string()).with_code(2))?;
    let contents = decrypt_all(invocation, &barrier)?;
    facts.push(("Authentic", "authentic", true.into()));
    facts.extend(counts(&contents));
    print(invocation, facts)
}

fn counts(contents: &Contents) -> Vec<(&'static str, &'static str, Value)> {
    let secrets = contents.of(kind::KV1) + contents.of(kind::KV2_VERSION);
    vec![
        ("Secret Versions", "secret_versions", secrets.into()),
        ("Tokens", "tokens", contents.of(kind::TOKEN).into()),
    ]
}

/// Reads the snapshot file in the first argument. Returns its metadata and its key records.
pub fn read_keys(invocation: &mut Invocation<'_, '_>) -> Outcome<(Backup, KeyRecords)> {
    let mut keys = KeyRecords::default();
    let backup = read(invocation, "Read", |item| {
        keys.collect(item);
        Ok(())
    })?;
    Ok((backup, keys))
}

/// Decodes the seal configuration in a snapshot.
pub fn seal_config(keys: &KeyRecords) -> Outcome<SealConfig> {
    keys.seal_config().map_err(|error| Error::new(error.to_string()).with_code(2))
}

fn decrypt_all(invocation: &mut Invocation<'_, '_>, barrier: &Barrier) -> Outcome<Contents> {
    let mut contents = Contents::default();
    read(invocation, "Opened", |item| backup::check_item(barrier, item, &mut contents))?;
    Ok(contents)
}

/// Recovers the root key of a snapshot from key shares.
/// They come from the arguments after the file, from stdin, or from the prompt.
pub fn recover_root_key(invocation: &mut Invocation<'_, '_>, config: &SealConfig) -> Outcome<RootKey> {
    let Some(threshold) = config.shamir().map(|(_, set)| usize::from(set.threshold)) else {
        return Err(Error::new(
            "This vault has auto-unseal and no break-glass keys, so no keys can decrypt its snapshots here. A node \
             with its seals can test them, see sys/storage/raft/snapshot-auto",
        ));
    };
    let kind = if config.auto_seals().next().is_some() { "Break-Glass Key" } else { "Unseal Key" };
    let mut given = key_arguments(invocation)?;
    let ask = given.is_empty();
    let mut points = Vec::new();
    while points.len() < threshold {
        let text = match ask {
            true => ask_for_key(invocation, &format!("{kind} {} of {threshold}", points.len() + 1))?,
            false if given.is_empty() => {
                let text =
                    format!("{} of {threshold} required keys were given; add the others", points.len());
                return Err(Error::new(text));
            }
            false => given.remove(0),
        };
        let share = Share::parse(text.trim()).map_err(|error| error.to_string());
        let share = share.and_then(|share| match config.check_share(&share) {
            Ok(()) => Ok(share),
            Err(rejection) => Err(rejection.to_string()),
        });
        let share = share.map_err(|why| Error::new(format!("Invalid key: {why}")).with_code(2))?;
        if points.iter().all(|point: &crate::seal::SharePoint| point.x != share.point.x) {
            points.push(share.point);
        }
    }
    config.unwrap_root_with_shares(&points).map_err(|error| Error::new(error.to_string()).with_code(2))
}

fn key_arguments(invocation: &mut Invocation<'_, '_>) -> Outcome<Vec<Zeroizing<String>>> {
    let given = invocation.args.split_off(1);
    let given: Vec<Zeroizing<String>> = given.into_iter().map(Zeroizing::new).collect();
    if !matches!(given.as_slice(), [only] if only.as_str() == "-") {
        return Ok(given);
    }
    let input = invocation.ui.read_input();
    let input = input.map_err(|error| format!("Failed to read the shares from stdin: {error}"))?;
    let text =
        std::str::from_utf8(&input).map_err(|_| Error::new("The keys on stdin are not valid UTF-8"))?;
    Ok(text.split_whitespace().map(|share| Zeroizing::new(share.to_owned())).collect())
}

fn ask_for_key(invocation: &mut Invocation<'_, '_>, key: &str) -> Outcome<Zeroizing<String>> {
    if invocation.http.non_interactive {
        return Err(Error::new("Cannot ask for the keys with -non-interactive set"));
    }
    let question = format!("{key} of the snapshot (will be hidden): ");
    invocation.ui.ask_hidden(&question, false).map_err(|error| {
        Error::new(format!(
            "Cannot ask for the keys ({error}). Add them after FILE, or use - and enter them on stdin"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_file_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.snap");
        let mut pending = PendingFile::create(&path).unwrap();
        pending.write(b"half").unwrap();
        drop(pending);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        PendingFile::create(&path).unwrap().finish().unwrap();
        assert!(path.is_file() && std::fs::read_dir(dir.path()).unwrap().count() == 1);
        assert!(PendingFile::create(dir.path()).is_err());
    }
}
