//! Reads the pcapng stream of `GET /v1/capture`, block by block.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use vswitch_proto::wire::pcapng::next_block;

use crate::error::Error;

/// Maximum size of a pcapng block. It is enough for a 256 KiB frame and its metadata.
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// A running packet capture.
#[derive(Debug)]
pub struct Capture {
    number: String,
    body: Incoming,
    received: Vec<u8>,
}

impl Capture {
    pub(crate) fn new(number: String, body: Incoming) -> Capture {
        Capture { number, body, received: Vec::new() }
    }

    /// Returns the capture's number. `DELETE /v1/capture/{number}` stops the capture and flushes its last frames. The result is
    /// never `None`.
    pub fn number(&self) -> Option<&str> {
        Some(&self.number)
    }

    /// Waits for one or more complete blocks. Returns `None` at the end of the capture.
    ///
    /// # Errors
    /// [`Error::Closed`] when the connection breaks, or [`Error::Foreign`] when the data is not a capture file.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        loop {
            let mut end = 0;
            while let Some((length, _)) = next_block(&self.received[end..]) {
                if length > BLOCK_BYTES_MAX {
                    return Err(Error::Foreign("a response that is not a capture file".into()));
                }
                if self.received.len() - end < length {
                    break;
                }
                end += length;
            }

            if end > 0 {
                let rest = self.received.split_off(end);
                return Ok(Some(std::mem::replace(&mut self.received, rest)));
            }

            let Some(received) = self.body.frame().await else { return Ok(None) };
            if let Ok(bytes) = received.map_err(|_| Error::Closed)?.into_data() {
                self.received.extend_from_slice(&bytes);
            }
        }
    }
}
