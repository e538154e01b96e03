//! Message framing on a byte stream. Each message is sent as one or more length-prefixed chunks.
//!
//! ```text
//! header:  bit 31: more chunks follow | bits 0 to 30: bytes in this chunk
//! payload: the bytes of the chunk
//! ```
//!
//! The header is big-endian. A chunk holds at most [`CHUNK_BYTES_MAX`], so memory is allocated only as data arrives. The reader
//! limits the total size of a message. A message may take any time, as long as it does not stall for [`STALL_TIMEOUT`].
#![forbid(unsafe_code)]

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

pub const CHUNK_BYTES_MAX: usize = 1 << 20;
/// Maximum time without any progress in the middle of a message.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of bytes whose writing counts as progress. It is the size of a TLS record.
const PIECE_BYTES: usize = 16 << 10;
const MORE: u32 = 1 << 31;

#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the connection broke: {0}")]
    Io(#[from] std::io::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("the peer announced a message larger than {0} bytes")]
    TooLarge(usize),
    #[error("the peer sent an empty chunk in the middle of a message")]
    Empty,
    #[error("timed out waiting for data from the peer")]
    Silent,
    #[error("the peer stalled in the middle of a message")]
    Stalled,
}

/// Reads one message. This function is not cancellation safe.
pub async fn read<R: AsyncRead + Unpin>(
    reader: &mut R,
    bytes_max: usize,
    idle_timeout: Duration,
) -> Result<Vec<u8>, FrameError> {
    read_with_progress(reader, bytes_max, idle_timeout, || {}).await
}

/// Reads one message, and calls `progress` each time that a part of it has arrived and more must follow.
pub async fn read_with_progress<R: AsyncRead + Unpin>(
    reader: &mut R,
    bytes_max: usize,
    idle_timeout: Duration,
    mut progress: impl FnMut(),
) -> Result<Vec<u8>, FrameError> {
    let mut message = Vec::new();
    loop {
        let mut header = [0; 4];
        let first =
            timeout(idle_timeout, reader.read(&mut header)).await.map_err(|_| FrameError::Silent)??;
        if first == 0 {
            return Err(FrameError::Closed);
        }

        let header = async {
            reader.read_exact(&mut header[first..]).await?;
            Ok(u32::from_be_bytes(header))
        };
        let header = within_stall(header).await?;

        let more = header & MORE != 0;
        let length = (header & !MORE) as usize;
        if length > CHUNK_BYTES_MAX || message.len() + length > bytes_max {
            return Err(FrameError::TooLarge(bytes_max));
        }
        if more && length == 0 {
            return Err(FrameError::Empty);
        }

        let mut filled = message.len();
        message.resize(filled + length, 0);
        while filled < message.len() {
            match within_stall(reader.read(&mut message[filled..])).await? {
                0 => return Err(FrameError::Io(std::io::ErrorKind::UnexpectedEof.into())),
                count => filled += count,
            }
            if more || filled < message.len() {
                progress();
            }
        }

        if !more {
            return Ok(message);
        }
    }
}

/// Writes one message, without flushing.
pub async fn write<W: AsyncWrite + Unpin>(writer: &mut W, message: &[u8]) -> Result<(), FrameError> {
    let mut rest = message;
    loop {
        let (chunk, after) = rest.split_at(rest.len().min(CHUNK_BYTES_MAX));
        let more = if after.is_empty() { 0 } else { MORE };
        let length = u32::try_from(chunk.len()).expect("a chunk has at most CHUNK_BYTES_MAX bytes");
        within_stall(writer.write_all(&(length | more).to_be_bytes())).await?;
        for piece in chunk.chunks(PIECE_BYTES) {
            within_stall(writer.write_all(piece)).await?;
        }
        if after.is_empty() {
            return Ok(());
        }
        rest = after;
    }
}

pub async fn flush<W: AsyncWrite + Unpin>(writer: &mut W) -> Result<(), FrameError> {
    within_stall(writer.flush()).await
}

async fn within_stall<T>(work: impl Future<Output = std::io::Result<T>>) -> Result<T, FrameError> {
    Ok(timeout(STALL_TIMEOUT, work).await.map_err(|_| FrameError::Stalled)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn message_of_any_size_round_trips() {
        for length in [0, 1, CHUNK_BYTES_MAX, CHUNK_BYTES_MAX + 1, 3 * CHUNK_BYTES_MAX + 5] {
            let message: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let mut wire = Vec::new();
            write(&mut wire, &message).await.unwrap();
            assert_eq!(read(&mut &wire[..], length, LONG).await.unwrap(), message);
            if length > 0 {
                let refused = read(&mut &wire[..], length - 1, LONG).await;
                assert!(matches!(refused, Err(FrameError::TooLarge(_))), "{length}");
            }
        }
        let mut wire = Vec::new();
        write(&mut wire, b"ab").await.unwrap();
        assert_eq!(wire, [0, 0, 0, 2, b'a', b'b']);
    }

    #[tokio::test]
    async fn invalid_frames_are_refused() {
        let read = async |bytes: &[u8]| read(&mut &bytes[..], 1 << 30, LONG).await;
        assert!(matches!(read(&[]).await, Err(FrameError::Closed)));
        assert!(matches!(read(&[0, 0]).await, Err(FrameError::Io(_))));
        assert!(matches!(read(&[0, 0, 0, 9, 1]).await, Err(FrameError::Io(_))));
        assert!(matches!(read(&[0x7f, 0xff, 0xff, 0xff]).await, Err(FrameError::TooLarge(_))));
        assert!(matches!(read(&[0x80, 0, 0, 0]).await, Err(FrameError::Empty)));
        assert!(matches!(read(&[0x80, 0, 0, 1, 7]).await, Err(FrameError::Closed)));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_message_does_not_time_out() {
        let (mut near, mut entry) = tokio::io::duplex(4096);
        let (mut exit, mut far) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = entry.read(&mut buffer).await {
                tokio::time::sleep(Duration::from_secs(1)).await;
                exit.write_all(&buffer[..count]).await.unwrap();
            }
        });
        let message = vec![7; 2 * CHUNK_BYTES_MAX];
        let (written, read) = tokio::join!(write(&mut near, &message), read(&mut far, message.len(), LONG));
        assert!(written.is_ok() && read.unwrap() == message);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_or_stalled_peer_times_out() {
        let (mut near, mut far) = tokio::io::duplex(64);
        assert!(matches!(read(&mut near, 64, LONG).await, Err(FrameError::Silent)));
        far.write_all(&[0, 0]).await.unwrap();
        assert!(matches!(read(&mut near, 64, LONG).await, Err(FrameError::Stalled)));
        // The peer does not read, so the 64-byte buffer fills up.
        assert!(matches!(write(&mut far, &[0; 100]).await, Err(FrameError::Stalled)));
    }
}
