//! Reads and checks an archive as a stream, in constant memory.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read};

use flate2::bufread::GzDecoder;
use keystead_storage::{Manifest, SnapshotItem, SnapshotReader, StorageError};
use sha2::{Digest as _, Sha256};
use tar::{Archive, Entries, Entry, EntryType};

use super::{FORMAT, KeyRecords, META, Meta, SEALED_SUMS, STATE, SUMS, SealedSums, write};

/// Maximum size of each member except `state.bin`.
const SMALL_BYTES: u64 = 1 << 20;
/// Maximum size of the zeros after the last member. `tar` fills its last block with them.
const PADDING_BYTES: u64 = 64 << 10;

/// Metadata, checksums and MAC of an undamaged snapshot archive that was read to its end.
#[derive(Debug, Clone)]
pub struct Backup {
    /// Contents of `meta.json`.
    pub meta: Meta,
    /// Text of `SHA256SUMS`.
    pub sums: Vec<u8>,
    /// The MAC over `sums`, from `SHA256SUMS.sealed`.
    pub seal: SealedSums,
}

/// The reason why a snapshot archive cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The input is not a snapshot archive.
    #[error("this is not a snapshot: {0}; use a file that `operator raft snapshot save` wrote")]
    NotABackup(String),
    /// Vault or OpenBao wrote the archive.
    #[error(
        "this is not a snapshot of Keystead: it was made by another program; restore it into Vault or OpenBao, and copy the secrets from there with `keystead migrate vault`"
    )]
    OfVault,
    /// The archive is incomplete or was changed.
    #[error("the snapshot is damaged: {0}; use another one")]
    Damaged(String),
    /// A newer release wrote the archive.
    #[error(
        "the snapshot has format {found}, and this release reads formats up to {known}: use the release that wrote it, or a newer one"
    )]
    Newer {
        /// Format of the archive.
        found: u32,
        /// Newest format that this release can read.
        known: u32,
    },
    /// The input cannot be read.
    #[error("the snapshot cannot be read: {0}")]
    Io(io::Error),
    /// The archive does not match the given keys.
    #[error("{0}")]
    Refused(String),
}

impl BackupError {
    fn damaged(why: impl Into<String>) -> Self {
        Self::Damaged(why.into())
    }
}

impl From<io::Error> for BackupError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // `flate2` and `tar` report malformed data with these kinds.
            ErrorKind::UnexpectedEof => Self::damaged("it is truncated"),
            ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::Other => {
                Self::damaged(error.to_string())
            }
            _ => Self::Io(error),
        }
    }
}

impl From<StorageError> for BackupError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::NewerFormat { found, known, .. } => Self::Newer { found, known },
            StorageError::Io { source, .. } => Self::from(io::Error::new(source.kind(), source)),
            StorageError::Damaged { what, .. } => Self::Damaged(what),
            other => Self::damaged(other.to_string()),
        }
    }
}

/// Reads a snapshot archive to its end and passes every item to `sink`.
///
/// The items are verified only after this function has returned. It does not detect forgeries;
/// [`SealedSums::verify`] does.
///
/// # Errors
/// [`BackupError`], also the one that `sink` returns.
pub fn read(
    input: impl Read,
    sink: impl FnMut(SnapshotItem) -> Result<(), BackupError>,
) -> Result<Backup, BackupError> {
    read_archive(input, Trust::None, sink)
}

/// Like `read`, but skips the digest of all rows. The caller must verify the archive's MAC.
///
/// The MAC covers every byte, so the digest would detect nothing more.
///
/// # Errors
/// Like [`read`].
pub(super) fn read_signed(
    input: impl Read,
    sink: impl FnMut(SnapshotItem) -> Result<(), BackupError>,
) -> Result<Backup, BackupError> {
    read_archive(input, Trust::VerifiedLater, sink)
}

/// Like `read`, but with fewer checks, for an archive that was already verified completely.
///
/// Only this node can write to the archive. Hashes of the chunks still detect a failing disk.
///
/// # Errors
/// Like [`read`].
pub fn read_verified(
    input: impl Read,
    sink: impl FnMut(SnapshotItem) -> Result<(), BackupError>,
) -> Result<Backup, BackupError> {
    read_archive(input, Trust::Verified, sink)
}

/// The result of [`inspect`]: the archive and its key records, or why it is damaged.
pub type Inspection = Result<(Backup, KeyRecords), BackupError>;

/// Checks everything in a snapshot archive that can be checked without keys.
///
/// The caller must then verify the MAC with [`KeyRecords::open`].
///
/// # Errors
/// Like [`read`].
pub fn inspect(input: impl Read) -> Inspection {
    let mut found = KeyRecords::default();
    let backup = read_signed(input, |item| {
        found.collect(&item);
        Ok(())
    })?;
    Ok((backup, found))
}

/// What the caller knows about an archive, or will check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trust {
    None,
    /// The caller verifies the MAC afterwards.
    VerifiedLater,
    /// The archive was read and verified before.
    Verified,
}

/// Reads only `meta.json`, the first member of a snapshot archive. Checks nothing but its format.
///
/// # Errors
/// [`BackupError`] if the input does not start like an archive.
pub fn read_meta(input: impl Read) -> Result<Meta, BackupError> {
    let mut archive = unpacked(input)?;
    let mut entries = archive.entries()?.raw(true);
    parse_meta(&read_small(next(&mut entries, META)?)?)
}

fn unpacked<R: Read>(input: R) -> Result<Archive<GzDecoder<BufReader<R>>>, BackupError> {
    let mut input = BufReader::with_capacity(256 << 10, input);
    if !input.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
        return Err(BackupError::NotABackup("it is not compressed with gzip".to_owned()));
    }
    Ok(Archive::new(GzDecoder::new(input)))
}

fn read_archive(
    input: impl Read,
    trust: Trust,
    mut sink: impl FnMut(SnapshotItem) -> Result<(), BackupError>,
) -> Result<Backup, BackupError> {
    let mut archive = unpacked(input)?;
    // Without `raw`, `tar` reads extension headers (long names, PAX) into memory without a limit.
    // Our archives have none.
    let mut entries = archive.entries()?.raw(true);
    let document = read_small(next(&mut entries, META)?)?;
    let meta = parse_meta(&document)?;
    let state = next(&mut entries, STATE)?;
    if state.size() != meta.size {
        return Err(BackupError::damaged("the size of state.bin differs from meta.json"));
    }
    let mut state = HashingReader { inner: state, hasher: (trust != Trust::Verified).then(Sha256::new) };
    let mut snapshot = match trust {
        Trust::None => SnapshotReader::begin(&mut state)?,
        Trust::VerifiedLater | Trust::Verified => SnapshotReader::begin_trusted(&mut state)?,
    };
    while let Some(item) = snapshot.next_item()? {
        sink(item)?;
    }
    let manifest = snapshot.manifest().clone();
    let sums = read_small(next(&mut entries, SUMS)?)?;
    if let Some(hasher) = state.hasher {
        let found = write::sums(&Sha256::digest(&document).into(), &hasher.finalize().into());
        if sums != found.as_bytes() {
            return Err(BackupError::damaged("SHA256SUMS does not match the other members"));
        }
    }
    let seal = SealedSums::from_bytes(&read_small(next(&mut entries, SEALED_SUMS)?)?)
        .ok_or_else(|| BackupError::damaged("SHA256SUMS.sealed cannot be read"))?;
    if entries.next().is_some() {
        return Err(BackupError::damaged("it contains an unexpected member"));
    }
    check_end(archive.into_inner())?;
    check_consistency(&meta, &manifest, &seal)?;
    Ok(Backup { meta, sums, seal })
}

/// Reader that computes the SHA-256 hash of the bytes that pass through it, if it has a hasher.
pub(super) struct HashingReader<R> {
    pub inner: R,
    pub hasher: Option<Sha256>,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..count]);
        }
        Ok(count)
    }
}

/// Returns the next member, which must be a regular file called `name`.
fn next<'a, R: Read>(entries: &mut Entries<'a, R>, name: &str) -> Result<Entry<'a, R>, BackupError> {
    let entry = entries.next().ok_or_else(|| BackupError::damaged(format!("{name} is missing")))??;
    let good =
        entry.path_bytes().as_ref() == name.as_bytes() && entry.header().entry_type() == EntryType::Regular;
    match good {
        true => Ok(entry),
        false => Err(BackupError::damaged(format!("it has another member instead of {name}"))),
    }
}

/// Reads a whole member into memory.
fn read_small<R: Read>(entry: Entry<'_, R>) -> Result<Vec<u8>, BackupError> {
    let size = entry.size();
    if size > SMALL_BYTES {
        return Err(BackupError::damaged("a member is too large"));
    }
    let mut bytes = Vec::new();
    entry.take(SMALL_BYTES).read_to_end(&mut bytes)?;
    match bytes.len() as u64 == size {
        true => Ok(bytes),
        false => Err(BackupError::damaged("it is truncated")),
    }
}

fn parse_meta(document: &[u8]) -> Result<Meta, BackupError> {
    let value: serde_json::Value =
        serde_json::from_slice(document).map_err(|_| BackupError::damaged("meta.json cannot be read"))?;
    let Some(ours) = value.get("Keystead") else {
        return Err(BackupError::OfVault);
    };
    let format =
        ours.get("format").and_then(serde_json::Value::as_u64).and_then(|found| u32::try_from(found).ok());
    match format {
        Some(found) if found > FORMAT => Err(BackupError::Newer { found, known: FORMAT }),
        Some(FORMAT) => {
            serde_json::from_value(value).map_err(|_| BackupError::damaged("meta.json is invalid"))
        }
        _ => Err(BackupError::damaged("meta.json is invalid")),
    }
}

/// Checks that only zeros follow the last member, and nothing follows the gzip stream.
fn check_end(mut unpacked: GzDecoder<BufReader<impl Read>>) -> Result<(), BackupError> {
    let mut rest = Vec::new();
    (&mut unpacked).take(PADDING_BYTES + 1).read_to_end(&mut rest)?;
    if rest.len() as u64 > PADDING_BYTES || rest.iter().any(|byte| *byte != 0) {
        return Err(BackupError::damaged("there is data after its last member"));
    }
    match unpacked.into_inner().fill_buf()?.is_empty() {
        true => Ok(()),
        false => Err(BackupError::damaged("there is data after its end")),
    }
}

/// Checks that `meta.json`, the snapshot and the MAC describe the same state.
fn check_consistency(meta: &Meta, manifest: &Manifest, seal: &SealedSums) -> Result<(), BackupError> {
    let id = manifest.meta.log_id;
    let same = meta.keystead.vault_id == seal.vault_id.to_string()
        && meta.keystead.root_generation == seal.root_generation
        && meta.keystead.digest == hex::encode(manifest.digest)
        && meta.keystead.rows == manifest.rows
        && meta.index == id.map_or(0, |id| id.index)
        && meta.term == id.map_or(0, |id| id.term);
    match same {
        true => Ok(()),
        false => Err(BackupError::damaged("its members contradict each other")),
    }
}
