//! Reads a snapshot sequentially, from an archive or a connection, and verifies it.
//!
//! The digest is only known at the end. So the caller must not rely on any item before
//! [`SnapshotReader::next_item`] has returned `None`.

use std::io::{ErrorKind, Read};

use bytes::Bytes;

use super::{
    CHUNK_BYTES, Manifest,
    stream::{Item, Items},
    writer::{END, FORMAT, HASH_BYTES, MAGIC, MANIFEST_LIMIT},
};
use crate::{
    error::StorageError,
    ids::RequestId,
    keys::RecordKey,
    state::{
        Record,
        digest::{LtHash, digest},
        request_dedup::RequestDedup,
        row::{self, DATA_AREAS, Row},
    },
};

/// A record, folder or applied request that was read from a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotItem {
    /// A record. Unencrypted records come before encrypted ones.
    Record {
        /// Key of the record.
        key: RecordKey,
        /// Version and value.
        record: Record,
    },
    /// A folder. Its content can be derived from the records.
    Folder,
    /// An applied request. These come after all records.
    Request {
        /// Id of the request.
        id: RequestId,
        /// Encrypted response.
        response: Bytes,
    },
}

/// Reads and verifies the items of a snapshot, from a file or a connection.
///
/// The format is that of a [`SnapshotFile`](super::SnapshotFile).
pub struct SnapshotReader<R> {
    input: R,
    manifest: Manifest,
    hasher: blake3::Hasher,
    items: Items,
    /// The last chunk. Its memory is reused for the next one, unless an item still refers to it.
    chunk: Bytes,
    chunks: u64,
    rows: u64,
    lanes: LtHash,
    last_key: Vec<u8>,
    dedup: RequestDedup,
    /// Whether the digest of the rows is not compared.
    trusted: bool,
    ended: bool,
}

impl<R: Read> SnapshotReader<R> {
    /// Reads the header and the manifest of a snapshot.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it is not a snapshot, is truncated or has an older format,
    /// [`StorageError::NewerFormat`] if a newer release wrote it, [`StorageError::Io`] if it cannot
    /// be read.
    pub fn begin(mut input: R) -> Result<Self, StorageError> {
        let mut header = [0; MAGIC.len() + 1 + 4];
        fill(&mut input, &mut header)?;
        if !header.starts_with(MAGIC) {
            return Err(damaged("it is not a snapshot"));
        }
        let found = header[MAGIC.len()];
        if found > FORMAT {
            let path = "snapshot".into();
            return Err(StorageError::NewerFormat { path, found: found.into(), known: FORMAT.into() });
        }
        if found < FORMAT {
            return Err(damaged(&format!("its format is {found}, and this release reads only {FORMAT}")));
        }
        let size = u32::from_be_bytes([header[6], header[7], header[8], header[9]]) as usize;
        if size > MANIFEST_LIMIT {
            return Err(damaged("its header is invalid"));
        }
        let mut manifest = vec![0; size];
        fill(&mut input, &mut manifest)?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&manifest);
        let manifest = Manifest::from_bytes(&manifest).map_err(|_| damaged("its manifest was changed"))?;
        if manifest.bytes.div_ceil(CHUNK_BYTES as u64) != manifest.chunks {
            return Err(damaged("its manifest is invalid"));
        }
        let dedup = RequestDedup::starting_at(manifest.dedup);
        Ok(Self {
            input,
            manifest,
            hasher,
            items: Items::default(),
            chunk: Bytes::new(),
            chunks: 0,
            rows: 0,
            lanes: LtHash::default(),
            last_key: Vec::new(),
            dedup,
            trusted: false,
            ended: false,
        })
    }

    /// Reads the header of a snapshot whose content is known to be good, to read it faster.
    ///
    /// It was verified before or is covered by a MAC. The hashes of the chunks are still compared,
    /// which detects damage, but not the digest of all rows.
    ///
    /// # Errors
    /// As [`SnapshotReader::begin`].
    pub fn begin_trusted(input: R) -> Result<Self, StorageError> {
        Ok(Self { trusted: true, ..Self::begin(input)? })
    }

    /// Returns the manifest of the snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the next item, or `None` at the end if the whole snapshot is valid.
    ///
    /// # Errors
    /// As [`SnapshotReader::begin`]. The items before the error must not be used.
    pub fn next_item(&mut self) -> Result<Option<SnapshotItem>, StorageError> {
        loop {
            if let Some(item) = self.items.next()? {
                return self.check_item(item).map(Some);
            }
            if self.ended {
                return Ok(None);
            }
            if self.chunks == self.manifest.chunks {
                self.check_end()?;
                self.ended = true;
                return Ok(None);
            }
            self.read_chunk()?;
        }
    }

    fn read_chunk(&mut self) -> Result<(), StorageError> {
        let rest = self.manifest.bytes - self.chunks * CHUNK_BYTES as u64;
        let expected = usize::try_from(rest).map_or(CHUNK_BYTES, |rest| rest.min(CHUNK_BYTES));
        let mut frame = [0; 4 + HASH_BYTES];
        fill(&mut self.input, &mut frame)?;
        let (length, hash) = frame.split_at(4);
        if u32::try_from(expected).map(u32::to_be_bytes).ok().as_ref().map(<[u8; 4]>::as_slice)
            != Some(length)
        {
            return Err(damaged("a chunk has the wrong length"));
        }
        let mut chunk = std::mem::take(&mut self.chunk).try_into_mut().unwrap_or_default();
        chunk.resize(expected, 0);
        fill(&mut self.input, &mut chunk)?;
        if blake3::hash(&chunk).as_bytes() != hash {
            return Err(damaged(&format!("chunk {} was changed", self.chunks)));
        }
        self.hasher.update(hash);
        self.chunks += 1;
        self.chunk = chunk.freeze();
        self.items.feed(self.chunk.clone());
        Ok(())
    }

    fn check_item(&mut self, item: Item) -> Result<SnapshotItem, StorageError> {
        self.rows += 1;
        match item {
            Item::Row(key, row) => {
                let known = key.first().is_some_and(|area| DATA_AREAS.contains(area));
                if !known || key[..] <= self.last_key[..] || !self.dedup.requests().is_empty() {
                    return Err(damaged("its rows are out of order"));
                }
                if !self.trusted {
                    self.lanes.add(&key, &row);
                }
                self.last_key.clear();
                self.last_key.extend_from_slice(&key);
                match row {
                    Row::Folder(_) => Ok(SnapshotItem::Folder),
                    Row::Record(record) => {
                        let key = row::parse_record_key(&key)
                            .map_err(|_| damaged("a record has an invalid key"))?;
                        Ok(SnapshotItem::Record { key, record })
                    }
                }
            }
            Item::Request(request) => {
                let (id, response) = (request.id, request.response.clone());
                if self.trusted {
                    return Ok(SnapshotItem::Request { id, response });
                }
                self.dedup.insert(request);
                if self.dedup.start() != self.manifest.dedup {
                    return Err(damaged("it has more requests than a state can remember"));
                }
                Ok(SnapshotItem::Request { id, response })
            }
        }
    }

    fn check_end(&mut self) -> Result<(), StorageError> {
        let mut trailer = [0; END.len() + HASH_BYTES];
        fill(&mut self.input, &mut trailer)?;
        let (mark, hash) = trailer.split_at(END.len());
        if mark != END || hash != self.hasher.finalize().as_bytes() {
            return Err(damaged("the hashes of its chunks were changed"));
        }
        if read(&mut self.input, &mut [0])? != 0 {
            return Err(damaged("there is data after its end"));
        }
        if !self.items.is_empty() || self.rows != self.manifest.rows {
            return Err(damaged("it is incomplete"));
        }
        if !self.trusted
            && digest(&self.lanes, &self.dedup.hash(), &self.manifest.meta) != self.manifest.digest
        {
            return Err(damaged("its digest is wrong"));
        }
        Ok(())
    }
}

fn read(input: &mut impl Read, bytes: &mut [u8]) -> Result<usize, StorageError> {
    loop {
        match input.read(bytes) {
            Ok(count) => return Ok(count),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // A decompressor between file and reader reports damaged input like this.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::InvalidInput | ErrorKind::InvalidData
                ) =>
            {
                return Err(damaged(&format!("the rest cannot be read: {error}")));
            }
            Err(error) => return Err(StorageError::io("read a snapshot", error)),
        }
    }
}

fn fill(input: &mut impl Read, mut bytes: &mut [u8]) -> Result<(), StorageError> {
    while !bytes.is_empty() {
        match read(input, bytes)? {
            0 => return Err(damaged("it is truncated")),
            count => bytes = &mut bytes[count..],
        }
    }
    Ok(())
}

/// The caller adds the name of the snapshot.
fn damaged(why: &str) -> StorageError {
    StorageError::Damaged { what: why.to_owned(), remedy: "use another snapshot".to_owned() }
}
