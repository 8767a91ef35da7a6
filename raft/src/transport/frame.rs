//! Frames on the cluster port: `version[1] kind[1] flags[2] length[4] stream[8] payload[length]`,
//! big-endian.
//!
//! An unknown version, an unknown kind or a payload above the limit closes the connection. The
//! limit is checked before memory is allocated.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use keystead_limits::LogRateLimiter;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Version of the frame format on the cluster port.
pub(crate) const VERSION: u8 = 2;
/// Length of a frame's header in bytes.
pub(crate) const HEADER_LEN: usize = 16;
/// Maximum payload of a frame from a peer that has not proved to hold the root key, in bytes.
/// Append requests are much smaller.
pub const REPLICATION_LIMIT: usize = 4 << 20;
/// Maximum payload of a hello message, the first frame of a connection, in bytes.
pub const HELLO_LIMIT: usize = 16 << 10;
/// Maximum payload of a client request that a standby forwards, in bytes.
/// A body has at most 32 MiB. The rest is for its envelope.
pub const REQUEST_LIMIT: usize = 36 << 20;
/// Flag in each frame: the sender is sealed.
pub(crate) const FLAG_SEALED: u16 = 1;
/// Flag in each frame: the sender is the leader and serves requests.
pub(crate) const FLAG_LEADS: u16 = 2;
/// Flag in each frame: the sender's disk is almost full.
pub(crate) const FLAG_DISK_LOW: u16 = 4;
/// Flag in each frame: the sender's disk is full.
pub(crate) const FLAG_DISK_FULL: u16 = 8;
/// Flag in each frame: syncs of the sender's disk hang.
pub(crate) const FLAG_DISK_SLOW: u16 = 16;
/// Flag in each frame: the sender is configured as the preferred leader.
pub(crate) const FLAG_PREFERRED: u16 = 32;
/// Flag in each frame: a listener certificate of the sender has expired or cannot be loaded.
pub(crate) const FLAG_CERTIFICATE_BAD: u16 = 64;
/// Flag in each frame: none of the auto-unseal seals of the sender works.
pub(crate) const FLAG_SEALS_DOWN: u16 = 128;
/// Flag in each frame: the sender could not start again with its present configuration.
pub(crate) const FLAG_CONFIGURATION_BAD: u16 = 256;
/// Flag in each frame: the sender stores its Raft log in the database sled.
pub(crate) const FLAG_LOG_ON_SLED: u16 = 512;
/// Flag in each frame: the sender is unsealed, but cannot serve requests.
pub(crate) const FLAG_CANNOT_SERVE: u16 = 1024;
/// Flag in each frame: the sender's log went back, and it does not vote yet.
pub(crate) const FLAG_LOG_WENT_BACK: u16 = 2048;

/// Type of a frame on the cluster port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// The first frame in each direction.
    Hello = 1,
    /// The connection is refused; the payload holds the reason.
    Refused = 2,
    /// An append request of a stream.
    Append = 3,
    /// The answer to an append request.
    Appended = 4,
    /// The end of a stream.
    End = 5,
    /// A call.
    Call = 6,
    /// The answer to a call.
    Reply = 7,
    /// The call failed; the payload holds the reason.
    Failed = 8,
}

impl Kind {
    fn from_u8(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Hello,
            2 => Self::Refused,
            3 => Self::Append,
            4 => Self::Appended,
            5 => Self::End,
            6 => Self::Call,
            7 => Self::Reply,
            8 => Self::Failed,
            _ => return None,
        })
    }
}

/// A message on the cluster port, the unit in which nodes exchange data.
#[derive(Debug, Clone)]
pub struct Frame {
    /// Kind of the frame.
    pub kind: Kind,
    /// Status of the sender ([`NodeStatus`](crate::leadership::node_status::NodeStatus)).
    /// Unknown flags are ignored.
    pub flags: u16,
    /// Number of the stream or call that the frame belongs to.
    pub stream: u64,
    /// Content of the message.
    pub payload: Bytes,
}

/// Reads one frame with at most `limit` bytes of payload; `None` if the connection has ended.
///
/// # Errors
/// `InvalidData` for an unknown version or kind and for a payload above `limit`; `UnexpectedEof`
/// inside a frame.
///
/// # Cancel safety
/// Not cancel safe. One task reads a connection.
pub async fn read<R: AsyncRead + Unpin>(reader: &mut R, limit: usize) -> io::Result<Option<Frame>> {
    let mut header = [0u8; HEADER_LEN];
    let first = reader.read(&mut header).await?;
    if first == 0 {
        return Ok(None);
    }
    reader.read_exact(&mut header[first..]).await?;
    let [version, kind, f0, f1, l0, l1, l2, l3, stream @ ..] = header;
    if version != VERSION {
        static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
        if let Some(times) = LOG_LIMIT.check() {
            tracing::warn!(
                version,
                times,
                "another node has a build with another message format, and is refused: start all nodes with the same build"
            );
        }
        return Err(invalid(format!("frame version {version}, this node speaks {VERSION}")));
    }
    let kind = Kind::from_u8(kind).ok_or_else(|| invalid(format!("unknown frame kind {kind}")))?;
    let len = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
    if len > limit {
        return Err(invalid(format!("frame of {len} bytes, the limit here is {limit}")));
    }
    let mut payload = BytesMut::with_capacity(len);
    while payload.len() < len {
        let want = len - payload.len();
        if reader.read_buf(&mut (&mut payload).limit(want)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(Some(Frame {
        kind,
        flags: u16::from_be_bytes([f0, f1]),
        stream: u64::from_be_bytes(stream),
        payload: payload.freeze(),
    }))
}

/// Writes one frame. The caller must flush the writer.
pub async fn write<W: AsyncWrite + Unpin>(writer: &mut W, frame: &Frame) -> io::Result<()> {
    let mut header = [0u8; HEADER_LEN];
    header[0] = VERSION;
    header[1] = frame.kind as u8;
    header[2..4].copy_from_slice(&frame.flags.to_be_bytes());
    let len = u32::try_from(frame.payload.len()).map_err(|_| invalid("frame over 4 GiB".into()))?;
    header[4..8].copy_from_slice(&len.to_be_bytes());
    header[8..].copy_from_slice(&frame.stream.to_be_bytes());
    writer.write_all(&header).await?;
    writer.write_all(&frame.payload).await
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(payload: &'static [u8]) -> Frame {
        Frame { kind: Kind::Call, flags: FLAG_SEALED, stream: 77, payload: Bytes::from_static(payload) }
    }

    async fn bytes_of(frame: &Frame) -> Vec<u8> {
        let mut out = Vec::new();
        write(&mut out, frame).await.unwrap();
        out
    }

    #[tokio::test]
    async fn frame_round_trips() {
        let out = bytes_of(&frame(b"hello")).await;
        let got = read(&mut &out[..], 100).await.unwrap().unwrap();
        assert_eq!((got.kind, got.flags, got.stream), (Kind::Call, FLAG_SEALED, 77));
        assert_eq!(&got.payload[..], b"hello");
    }

    #[tokio::test]
    async fn payload_above_the_limit_is_refused() {
        let mut out = bytes_of(&frame(b"hello")).await;
        out[4..8].copy_from_slice(&u32::MAX.to_be_bytes());
        assert_eq!(read(&mut &out[..], 100).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn unknown_or_truncated_frame_is_refused() {
        let good = bytes_of(&frame(b"hello")).await;
        for (at, byte) in [(0, VERSION + 1), (1, 0), (1, 200)] {
            let mut out = good.clone();
            out[at] = byte;
            assert_eq!(read(&mut &out[..], 100).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        for len in 1..good.len() {
            let error = read(&mut &good[..len], 100).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "cut at {len}");
        }
        assert!(read(&mut &good[..0], 100).await.unwrap().is_none());
    }
}
