//! The entries of each CRL, in chunks. A revocation changes only the last chunk.
//!
//! A signed CRL stores no entries, only a [`Selection`] of them. So no log entry grows with the
//! number of revoked certificates.

use bincode::{Decode, Encode};
use x509_parser::{prelude::FromDer, revocation_list::RevokedCertificate};

use crate::{
    engines::pki::x509::format_serial,
    framework::MountView,
    logical::{ApiError, record::record},
};

/// The folder of the chunks. Their names are `<authority>-<number>`.
pub const CHUNKS: &str = "crl-entries";
const COUNTS: &str = "crl-count";
/// Entries in a full chunk. `tidy` deletes two records for each, in one transaction.
const CHUNK_ENTRIES: u64 = 64;

/// One revoked certificate on a CRL.
#[derive(Encode, Decode)]
pub struct Entry {
    /// Number of earlier revocations of its authority.
    position: u64,
    /// Expiry of the certificate, in seconds since the Unix epoch.
    pub not_after_s: u64,
    /// The element of `revokedCertificates` (RFC 5280, section 5.1).
    pub der: Vec<u8>,
}

impl Entry {
    /// Returns the serial number, like `0a:1b`.
    pub fn serial(&self) -> Result<String, ApiError> {
        let read = RevokedCertificate::from_der(&self.der);
        let (_, read) = read.map_err(|error| ApiError::internal("reading an entry of a CRL", &error))?;
        Ok(format_serial(read.raw_serial()))
    }
}

/// Consecutive entries, without those that `tidy` has removed.
#[derive(Default, Encode, Decode)]
pub struct Chunk(pub Vec<Entry>);
record!(Chunk);

/// The revocations of an authority.
#[derive(Default, Encode, Decode)]
pub struct Count {
    /// Their number, with those that `tidy` has removed.
    pub total: u64,
    /// Cluster time of the latest one.
    pub changed_ms: u64,
}
record!(Count);

/// Which entries a CRL has. Later revocations do not change that.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Selection {
    /// It has the first so many revocations of its authority.
    pub count: u64,
    /// It lacks certificates that have expired before this time, in seconds since the Unix epoch.
    pub cutoff_s: u64,
}

/// Returns how many certificates an authority has ever revoked.
pub fn count(authority: &str, view: &mut MountView) -> Result<Count, ApiError> {
    Ok(view.get(&[COUNTS, authority])?.unwrap_or_default())
}

/// Adds an entry for the next CRL of an authority.
pub fn append(authority: &str, not_after_s: u64, der: Vec<u8>, view: &mut MountView) -> Result<(), ApiError> {
    let position = count(authority, view)?.total;
    let path = [CHUNKS, &chunk_name(authority, position / CHUNK_ENTRIES)];
    let mut chunk: Chunk = view.get(&path)?.unwrap_or_default();
    chunk.0.push(Entry { position, not_after_s, der });
    view.put(&path, &chunk)?;
    view.put(&[COUNTS, authority], &Count { total: position + 1, changed_ms: view.now_ms() })
}

/// Returns the DER of the selected entries, one after the other.
///
/// The transaction need not depend on the chunks: `tidy` removes only what no CRL selects any more.
pub fn read(authority: &str, selection: Selection, view: &mut MountView) -> Result<Vec<u8>, ApiError> {
    let mut der = Vec::new();
    for number in 0..selection.count.div_ceil(CHUNK_ENTRIES) {
        let chunk =
            view.without_dependency(|view| view.get::<Chunk>(&[CHUNKS, &chunk_name(authority, number)]))?;
        for entry in chunk.unwrap_or_default().0 {
            if entry.position < selection.count && entry.not_after_s >= selection.cutoff_s {
                der.extend_from_slice(&entry.der);
            }
        }
    }
    Ok(der)
}

/// Returns the authority in the name of a chunk.
pub fn authority_of(chunk: &str) -> &str {
    chunk.rsplit_once('-').map_or(chunk, |(authority, _)| authority)
}

fn chunk_name(authority: &str, number: u64) -> String {
    format!("{authority}-{number}")
}
