//! Decoding of data from clients and shims: JSON requests, and frames of attached streams.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use vswitch_proto::api;
use vswitch_proto::api::stream::{Decoder, Frame, PAYLOAD_BYTES_MAX, StreamError};

/// Decodes the input as each request type of the API. Decoding must either fail or yield a value that survives a round trip.
pub fn api_decoding(data: &[u8]) {
    round_trip::<api::NetworkCreate>(data);
    round_trip::<api::Connect>(data);
    round_trip::<api::Disconnect>(data);
    round_trip::<api::Run>(data);
    round_trip::<api::Adopt>(data);
    round_trip::<api::Exec>(data);
    round_trip::<api::FdbChange>(data);
    round_trip::<api::FdbFlush>(data);
}

fn round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(json: &[u8]) {
    let Ok(value) = serde_json::from_slice::<T>(json) else { return };
    let encoded = serde_json::to_vec(&value).expect("what was decoded can be encoded");
    let decoded = serde_json::from_slice::<T>(&encoded).expect("what was encoded can be decoded");
    assert_eq!(decoded, value);
}

/// Decodes stream frames from input that is split into chunks. The result must not depend on the chunk size, and must encode back
/// to the same bytes.
pub fn stream_decoding(data: &[u8]) {
    let (frames, end) = decode(data.chunks(data.len().max(1)));
    // The first byte also selects the chunk size for the second pass.
    let step = 1 + usize::from(data.first().copied().unwrap_or_default());
    assert_eq!(decode(data.chunks(step)), (frames.clone(), end));

    let mut rest = data;
    for frame in &frames {
        let encoded = encode(frame);
        rest = rest.strip_prefix(&encoded[..]).expect("a frame encodes to the bytes it came from");
    }
    let is_partial = rest.len() < 5 + PAYLOAD_BYTES_MAX;
    assert!(end.is_some() || is_partial, "{} bytes are neither a frame nor an error", rest.len());
}

fn decode<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> (Vec<Frame>, Option<StreamError>) {
    let (mut decoder, mut frames) = (Decoder::default(), vec![]);
    for chunk in chunks {
        decoder.push(chunk);
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

/// Encodes a frame. The encoder never sends empty data, but the decoder accepts it as a bare header.
fn encode(frame: &Frame) -> Vec<u8> {
    match frame {
        Frame::Stdin(data) if data.is_empty() => vec![0, 0, 0, 0, 0],
        Frame::Stdout(data) if data.is_empty() => vec![2, 0, 0, 0, 0],
        Frame::Stderr(data) if data.is_empty() => vec![3, 0, 0, 0, 0],
        frame => frame.to_bytes(),
    }
}
