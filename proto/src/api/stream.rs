//! Framing of attached streams. `attach`, `exec` and `logs` use it after the HTTP header, and a container's shim uses it on its
//! socket.
//!
//! A frame consists of a type byte, a big-endian 32-bit payload length, and the payload. A reader passes received bytes to
//! [`Decoder::push`] and calls [`Decoder::next_frame`] until no frames are left. A payload larger than [`PAYLOAD_BYTES_MAX`] or
//! an unknown type is an error, after which the connection must be closed.

use alloc::vec::Vec;

/// Maximum payload of one frame in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// Maximum payload in bytes of a request to a container's shim. The payload holds a command's arguments and environment
/// variables, which come from an API request.
pub const REQUEST_BYTES_MAX: usize = 2 * super::BODY_BYTES_MAX;

const HEADER_BYTES: usize = 5;

/// Highest valid frame type.
const TYPE_MAX: u8 = 9;

/// A frame of an attached stream.
///
/// This set is closed: a later daemon sends a new type only to a client that asks for it, because skipping a frame could lose output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Input for the process.
    Stdin(Vec<u8>),
    /// End of the input.
    StdinClosed,
    /// Output of the process; with a terminal, this includes standard error.
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// New size of the client's terminal, in characters.
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Exit code of the process, as in [`super::Exit`]. This is the last frame. If the command could not be run, the code is 126
    /// or 127, and a preceding `Stderr` frame gives the reason.
    Exit(i32),
    /// One-line error message, sent as the last frame if the client was too slow or violated the protocol. The process may still
    /// be running.
    Error(Vec<u8>),
    /// JSON request to a container's shim. This is the first frame on a connection to the shim.
    Request(Vec<u8>),
    /// Response of the shim, as JSON.
    Answer(Vec<u8>),
    /// Notice from an exec client that it is about to disconnect and that the process should keep running.
    Detach,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    #[error("unknown frame type {0}")]
    UnknownType(u8),
    #[error("a frame of {0} bytes exceeds the limit of {PAYLOAD_BYTES_MAX} bytes")]
    TooLong(u32),
    #[error("the payload of frame type {0} has an invalid length")]
    BadPayload(u8),
}

impl Frame {
    /// Appends the frame to `out`; a payload longer than [`PAYLOAD_BYTES_MAX`] is split into several frames.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Frame::Stdin(data) => put_data(out, 0, data),
            Frame::StdinClosed => put(out, 1, &[]),
            Frame::Stdout(data) => put_data(out, 2, data),
            Frame::Stderr(data) => put_data(out, 3, data),
            Frame::Resize { rows, columns } => {
                let [r0, r1] = rows.to_be_bytes();
                let [c0, c1] = columns.to_be_bytes();
                put(out, 4, &[r0, r1, c0, c1]);
            }
            Frame::Exit(code) => put(out, 5, &code.to_be_bytes()),
            Frame::Error(line) => put(out, 6, &line[..line.len().min(PAYLOAD_BYTES_MAX)]),
            Frame::Request(json) => put(out, 7, json),
            Frame::Answer(json) => put(out, 8, json),
            Frame::Detach => put(out, 9, &[]),
        }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }
}

fn put(out: &mut Vec<u8>, kind: u8, payload: &[u8]) {
    out.push(kind);
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes());
    out.extend_from_slice(payload);
}

fn put_data(out: &mut Vec<u8>, kind: u8, data: &[u8]) {
    data.chunks(PAYLOAD_BYTES_MAX).for_each(|chunk| put(out, kind, chunk));
}

/// Splits a byte stream into frames. It buffers at most one incomplete frame plus the most recently pushed bytes.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: Vec<u8>,
    taken: usize,
    /// Whether the next frame may be a request of up to [`REQUEST_BYTES_MAX`].
    awaits_request: bool,
}

impl Decoder {
    /// Creates a decoder for a shim's connection, whose first frame is a request.
    pub fn of_requests() -> Decoder {
        Decoder { awaits_request: true, ..Decoder::default() }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.taken);
        self.taken = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete frame, or `None` if more bytes are needed.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, StreamError> {
        let rest = &self.buffer[self.taken..];
        let Some((&[kind, a, b, c, d], body)) = rest.split_first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        if kind > TYPE_MAX {
            return Err(StreamError::UnknownType(kind));
        }

        let length = u32::from_be_bytes([a, b, c, d]);
        let bytes_max = if self.awaits_request { REQUEST_BYTES_MAX } else { PAYLOAD_BYTES_MAX };
        if length as usize > bytes_max {
            return Err(StreamError::TooLong(length));
        }

        let Some(payload) = body.get(..length as usize) else {
            return Ok(None);
        };
        let frame = decode(kind, payload)?;

        self.taken += HEADER_BYTES + length as usize;
        self.awaits_request = false;
        Ok(Some(frame))
    }

    /// Whether all pushed bytes have been returned as frames.
    pub fn is_empty(&self) -> bool {
        self.taken == self.buffer.len()
    }
}

fn decode(kind: u8, payload: &[u8]) -> Result<Frame, StreamError> {
    let bad = StreamError::BadPayload(kind);
    Ok(match kind {
        0 => Frame::Stdin(payload.into()),
        1 => {
            if !payload.is_empty() {
                return Err(bad);
            }
            Frame::StdinClosed
        }
        2 => Frame::Stdout(payload.into()),
        3 => Frame::Stderr(payload.into()),
        4 => {
            let &[r0, r1, c0, c1] = payload else { return Err(bad) };
            Frame::Resize { rows: u16::from_be_bytes([r0, r1]), columns: u16::from_be_bytes([c0, c1]) }
        }
        5 => Frame::Exit(i32::from_be_bytes(payload.try_into().map_err(|_| bad)?)),
        6 => Frame::Error(payload.into()),
        7 => Frame::Request(payload.into()),
        8 => Frame::Answer(payload.into()),
        9 => {
            if !payload.is_empty() {
                return Err(bad);
            }
            Frame::Detach
        }
        other => return Err(StreamError::UnknownType(other)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    #[test]
    fn frames_survive_any_cut() {
        let frames = vec![
            Frame::Request(b"{}".to_vec()),
            Frame::Stdin(b"ping\n".to_vec()),
            Frame::Resize { rows: 24, columns: 80 },
            Frame::Stdout(vec![7; 1000]),
            Frame::StdinClosed,
            Frame::Stderr(b"!".to_vec()),
            Frame::Exit(-1),
            Frame::Error(b"gone".to_vec()),
            Frame::Answer(b"{}".to_vec()),
            Frame::Detach,
        ];
        let mut bytes = Vec::new();
        frames.iter().for_each(|f| f.encode(&mut bytes));
        for step in [1, 2, 3, 7, 64, bytes.len()] {
            let mut decoder = Decoder::default();
            let mut seen = Vec::new();
            for chunk in bytes.chunks(step) {
                decoder.push(chunk);
                while let Some(frame) = decoder.next_frame().unwrap() {
                    seen.push(frame);
                }
            }
            assert_eq!(seen, frames);
            assert!(decoder.is_empty());
        }
    }

    #[test]
    fn long_data_is_cut_and_bad_frames_are_refused() {
        let bytes = Frame::Stdout(vec![1; PAYLOAD_BYTES_MAX + 1]).to_bytes();
        assert_eq!(bytes.len(), 2 * HEADER_BYTES + PAYLOAD_BYTES_MAX + 1);
        for (bytes, error) in [
            (&[10, 0, 0, 0, 0][..], StreamError::UnknownType(10)),
            (&[0, 0, 1, 0, 1][..], StreamError::TooLong(65537)),
            (&[4, 0, 0, 0, 1, 1][..], StreamError::BadPayload(4)),
            (&[9, 0, 0, 0, 1, 1][..], StreamError::BadPayload(9)),
        ] {
            let mut decoder = Decoder::default();
            decoder.push(bytes);
            assert_eq!(decoder.next_frame(), Err(error));
        }
    }

    #[test]
    fn only_the_first_request_may_be_long() {
        let long = Frame::Request(vec![b'x'; PAYLOAD_BYTES_MAX + 1]);
        let mut decoder = Decoder::of_requests();
        decoder.push(&[long.to_bytes(), long.to_bytes()].concat());
        assert_eq!(decoder.next_frame(), Ok(Some(long.clone())));
        assert_eq!(decoder.next_frame(), Err(StreamError::TooLong(65537)));
        decoder = Decoder::of_requests();
        decoder.push(&Frame::Request(vec![b'x'; REQUEST_BYTES_MAX + 1]).to_bytes());
        assert!(decoder.next_frame().is_err());
    }
}
