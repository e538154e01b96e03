//! The parsers of the cluster port, which a host without a certificate reaches after the TLS handshake.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use vswitch_consensus::testing::frame::{self, CHUNK_BYTES_MAX, FrameError};
use vswitch_consensus::testing::wire::{
    ClientFrame, FRAME_BYTES_MAX, HELLO_BYTES_MAX, Hello, Introduction, JOIN_BYTES_MAX, ServerFrame, Verdict,
    decode, encode,
};
use vswitch_proto::peer::Message;
use vswitch_proto::stored::{Leveled, Levels};

/// The limits on the size of a message. The first one is small, so that short inputs reach it.
const LIMITS: [usize; 4] = [16, HELLO_BYTES_MAX, JOIN_BYTES_MAX, FRAME_BYTES_MAX];

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));

/// Reads the input as a stream of framed messages. The result must match a naive model, however the stream is divided into reads.
/// The first byte selects the size of a read and the limit of a message.
///
/// Each message is decoded as every type of the protocol. So is the input as a whole, whose mutations need no matching length.
pub fn cluster_port(data: &[u8]) {
    let Some((&mode, stream)) = data.split_first() else { return };
    let bytes_max = LIMITS[usize::from(mode & 3)];
    let read_bytes = 1 + usize::from(mode >> 2);

    let expected = model(stream, bytes_max);
    assert_eq!(read_all(stream, bytes_max, usize::MAX), expected);
    assert_eq!(read_all(stream, bytes_max, read_bytes), expected);
    expected.messages.iter().for_each(|message| check_message(message));

    let mut framed = Vec::new();
    RUNTIME.block_on(frame::write(&mut framed, stream)).expect("memory can be written");
    assert_eq!(model(&framed, stream.len()).messages, [stream]);
    check_message(stream);
}

/// The result of reading a stream until an error occurs.
#[derive(Debug, PartialEq)]
struct Outcome {
    messages: Vec<Vec<u8>>,
    end: End,
    /// Number of bytes that were left in the stream. An oversized message must be refused before its payload is read.
    unread_bytes: usize,
}

#[derive(Debug, PartialEq)]
enum End {
    Closed,
    Truncated,
    TooLarge,
    Empty,
}

fn model(mut stream: &[u8], bytes_max: usize) -> Outcome {
    let mut messages = Vec::new();
    let mut message = Vec::new();
    let end = loop {
        let Some((&[first, a, b, c], rest)) = stream.split_first_chunk() else {
            break if stream.is_empty() { End::Closed } else { End::Truncated };
        };
        stream = rest;

        let is_last = first < 0x80;
        let length = u32::from_be_bytes([first & 0x7f, a, b, c]) as usize;
        if length > CHUNK_BYTES_MAX.min(bytes_max - message.len()) {
            break End::TooLarge;
        }
        if length == 0 && !is_last {
            break End::Empty;
        }

        let Some(payload) = stream.split_off(..length) else { break End::Truncated };
        message.extend_from_slice(payload);
        if is_last {
            messages.push(std::mem::take(&mut message));
        }
    };

    let unread_bytes = if end == End::Truncated { 0 } else { stream.len() };
    Outcome { messages, end, unread_bytes }
}

/// A connection that yields at most `read_bytes` for each read.
struct Connection<'a> {
    unread: &'a [u8],
    read_bytes: usize,
}

impl AsyncRead for Connection<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let length = self.unread.len().min(self.read_bytes).min(to.remaining());
        to.put_slice(&self.unread[..length]);
        self.unread = &self.unread[length..];
        Poll::Ready(Ok(()))
    }
}

fn read_all(stream: &[u8], bytes_max: usize, read_bytes: usize) -> Outcome {
    let mut connection = Connection { unread: stream, read_bytes };
    let mut messages = Vec::new();
    let end = loop {
        match RUNTIME.block_on(frame::read(&mut connection, bytes_max, Duration::MAX)) {
            Ok(message) => messages.push(message),
            Err(FrameError::Closed) => break End::Closed,
            Err(FrameError::Io(_)) => break End::Truncated,
            Err(FrameError::TooLarge(_)) => break End::TooLarge,
            Err(FrameError::Empty) => break End::Empty,
            Err(FrameError::Silent | FrameError::Stalled) => panic!("the connection is always ready"),
        }
    };
    Outcome { messages, end, unread_bytes: connection.unread.len() }
}

fn check_message(bytes: &[u8]) {
    if let Some(hello) = Hello::decode(bytes) {
        assert_eq!(hello.encode(), bytes);
        // A stranger's version appears in the log.
        let shown = hello.to_string();
        assert!(shown.len() < 128 && shown.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{shown:?}");
    }

    round_trip::<Introduction>(bytes);
    match round_trip(bytes) {
        Some(ClientFrame::Call { request, .. }) => assert!(Levels::own().include(request.level())),
        Some(ClientFrame::Group(bytes)) => {
            if let Ok(message) = Message::decode(&bytes) {
                assert_eq!(Message::decode(&message.encode()), Ok(message));
            }
        }
        Some(ClientFrame::Alive) | None => {}
    }

    if let Some(Verdict::Refused(refusal)) = round_trip(bytes) {
        assert!(!refusal.to_string().is_empty());
    }
    if let Some(ServerFrame::Answer { response, .. }) = round_trip(bytes) {
        assert!(Levels::own().include(response.level()));
    }
}

/// Decodes a message, and checks that its value survives another encoding, on which join proofs and forwarded requests rely. A
/// message must not be accepted with a byte more or less.
fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let value: T = decode(bytes)?;
    assert_eq!(decode::<T>(&encode(&value)).as_ref(), Some(&value));
    assert_eq!(decode::<T>(&[bytes, &[0]].concat()), None);
    assert_eq!(decode::<T>(&bytes[..bytes.len() - 1]), None);
    Some(value)
}
