//! Request and response bodies that do not fit into memory. Responses are streamed. Uploaded
//! snapshots are written to a file, and checked at the same time.

use std::{
    fs::OpenOptions,
    io::{self, Read, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use axum::body::Body;
use bytes::Bytes;
use futures_util::{Stream, stream};
use http::request::Parts;
use http_body_util::BodyExt as _;
use tokio::sync::mpsc;

use super::{drain_body::drain, memory::content_length, rules::ListenerRules};
use crate::{
    backup,
    core::{
        Core,
        pipeline::{RequestContext, Upload},
    },
    logical::{ApiError, Request},
};

/// Maximum number of bytes to read of a refused body.
const REFUSED_BYTES: usize = 512 << 20;
/// The free disk space is checked each time after this number of bytes.
const SPACE_CHECK_BYTES: u64 = 4 << 20;

/// Converts a channel of chunks into a stream for a response body.
pub fn stream(chunks: mpsc::Receiver<io::Result<Bytes>>) -> impl Stream<Item = io::Result<Bytes>> {
    stream::unfold(chunks, |mut chunks| async { chunks.recv().await.map(|chunk| (chunk, chunks)) })
}

/// Writes the body of a snapshot upload to a file, if the client may restore snapshots, and adds
/// the file to `context`.
///
/// The content is checked at the same time.
///
/// # Errors
/// The error of the permission check, 400 for an incomplete body, and 507 if the disk is full. The
/// file is removed.
pub async fn receive(
    core: &Core,
    rules: &ListenerRules,
    parts: &Parts,
    request: &mut Request,
    context: &mut RequestContext,
    mut body: Body,
) -> Result<(), ApiError> {
    match receive_to_file(core, rules, parts, request, context, &mut body).await {
        Ok(upload) => context.upload = Some(upload),
        Err(error) => {
            // A client that is still sending might not see the response.
            drain(body, REFUSED_BYTES).await;
            return Err(error);
        }
    }
    // The leader cannot read the file, so a standby redirects the client instead of forwarding the
    // request.
    request.no_forward = true;
    Ok(())
}

async fn receive_to_file(
    core: &Core,
    rules: &ListenerRules,
    parts: &Parts,
    request: &Request,
    context: &RequestContext,
    body: &mut Body,
) -> Result<Upload, ApiError> {
    let (upload, mut free_bytes) = core.authorize_upload(request, context).await?;
    if content_length(parts) > free_bytes {
        return Err(no_room(free_bytes));
    }
    let file = create(upload.path()).map_err(|error| failed(&error))?;
    let (chunks, waiting) = mpsc::channel::<Bytes>(8);
    let writing = tokio::task::spawn_blocking(move || write(file, waiting));
    let (check, to_check) = mpsc::channel::<Bytes>(8);
    let checking = tokio::task::spawn_blocking(move || {
        backup::inspect(ChunkReader { chunks: to_check, chunk: Bytes::new() })
    });
    let mut received_bytes: u64 = 0;
    let mut next_check = SPACE_CHECK_BYTES;
    loop {
        let frame = match rules.timeouts.read {
            std::time::Duration::ZERO => body.frame().await,
            // The limit applies to each chunk, because a long body may take its time.
            limit => tokio::time::timeout(limit, body.frame())
                .await
                .map_err(|_| ApiError::invalid("request body was not received in time"))?,
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|_| {
            ApiError::invalid("request body could not be read: the connection was closed too early")
        })?;
        let Ok(data) = frame.into_data() else { continue };
        received_bytes += data.len() as u64;
        if received_bytes > next_check {
            (_, free_bytes) = core.upload_directory()?;
            free_bytes += received_bytes;
            next_check = received_bytes + SPACE_CHECK_BYTES;
        }
        if received_bytes > free_bytes {
            return Err(no_room(free_bytes));
        }
        // Fails once the reader has found that this is not a snapshot.
        drop(check.send(data.clone()).await);
        if chunks.send(data).await.is_err() {
            break;
        }
    }
    drop((chunks, check));
    writing.await.map_err(io::Error::from).and_then(|written| written).map_err(|error| failed(&error))?;
    upload.set_inspection(checking.await.map_err(|error| ApiError::internal("reading a backup", &error))?);
    Ok(upload)
}

fn create(path: &Path) -> io::Result<std::fs::File> {
    OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)
}

/// A body that can be read while it is received.
struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.blocking_recv() {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.chunk.len());
        buffer[..count].copy_from_slice(&self.chunk.split_to(count));
        Ok(count)
    }
}

/// The file is not synced. A caller that keeps the data beyond this process does that.
fn write(mut file: std::fs::File, mut chunks: mpsc::Receiver<Bytes>) -> io::Result<()> {
    while let Some(chunk) = chunks.blocking_recv() {
        file.write_all(&chunk)?;
    }
    Ok(())
}

fn failed(error: &io::Error) -> ApiError {
    match error.kind() {
        // The disk has free blocks, but a quota or the number of inodes is exhausted.
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => no_room(0),
        _ => ApiError::internal("writing a request body to a file", error),
    }
}

fn no_room(free_bytes: u64) -> ApiError {
    ApiError::DiskFull(format!(
        "the disk of this node is too full for this snapshot ({free_bytes} bytes are free): free space, and upload it again"
    ))
}
