//! Streams of [`vswitch_proto::api::stream`] frames: attached processes and logs.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use vswitch_proto::api::stream::{Decoder, Frame};

use crate::error::Error;

const READ_BYTES: usize = 16 << 10;

/// A bidirectional connection to a process in a container.
#[derive(Debug)]
pub struct Stream {
    pub reader: FrameReader,
    pub writer: FrameWriter,
}

impl Stream {
    pub(crate) fn new(io: TokioIo<Upgraded>) -> Stream {
        let (reader, writer) = tokio::io::split(io);
        let reader = FrameReader { io: reader, block: vec![0; READ_BYTES], decoder: Decoder::default() };
        Stream { reader, writer: FrameWriter { io: writer } }
    }
}

/// Receives the output and the exit code of a process.
#[derive(Debug)]
pub struct FrameReader {
    io: ReadHalf<TokioIo<Upgraded>>,
    block: Vec<u8>,
    decoder: Decoder,
}

/// Sends input, terminal sizes and control frames to a process.
#[derive(Debug)]
pub struct FrameWriter {
    io: WriteHalf<TokioIo<Upgraded>>,
}

impl FrameWriter {
    /// Sends frames.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn send(&mut self, frames: &[Frame]) -> Result<(), Error> {
        let mut bytes = Vec::new();
        frames.iter().for_each(|frame| frame.encode(&mut bytes));
        self.io.write_all(&bytes).await.map_err(|_| Error::Closed)?;
        self.io.flush().await.map_err(|_| Error::Closed)
    }
}

impl FrameReader {
    /// Waits for the next frame; `None` at the end of the stream.
    ///
    /// # Errors
    /// [`Error::Closed`] when the connection breaks, [`Error::Stream`] for an invalid frame.
    pub async fn next(&mut self) -> Result<Option<Frame>, Error> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }
            match self.io.read(&mut self.block).await.map_err(|_| Error::Closed)? {
                0 => return Ok(None),
                count => self.decoder.push(&self.block[..count]),
            }
        }
    }
}

/// A container's log, read as a stream of output frames.
#[derive(Debug)]
pub struct Logs {
    body: Incoming,
    decoder: Decoder,
}

impl Logs {
    pub(crate) fn new(body: Incoming) -> Logs {
        Logs { body, decoder: Decoder::default() }
    }

    /// Waits for the next frame; `None` at the end of the log.
    ///
    /// # Errors
    /// As [`FrameReader::next`].
    pub async fn next(&mut self) -> Result<Option<Frame>, Error> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }
            let Some(received) = self.body.frame().await else { return Ok(None) };
            if let Ok(bytes) = received.map_err(|_| Error::Closed)?.into_data() {
                self.decoder.push(&bytes);
            }
        }
    }
}
