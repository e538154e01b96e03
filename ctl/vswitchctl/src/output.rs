//! Writes the output of container processes to standard output and standard error.

use std::io::{self, Write};
use std::thread;

use tokio::sync::{mpsc, oneshot};
use vswitch_proto::api::stream::Frame;

use crate::failure::{FAILED, Failure, output_failure};

/// Maximum number of output blocks that can wait to be written.
pub const OUTPUT_QUEUE: usize = 4;

/// A frame from the daemon, decoded for display.
pub enum Shown {
    Out(Vec<u8>),
    Err(Vec<u8>),
    /// Exit code of the process.
    Exit(i32),
}

impl Shown {
    /// Decodes a frame from the daemon.
    ///
    /// # Errors
    /// When the frame reports an error, or is of a type that only clients send.
    pub fn of(frame: Frame) -> Result<Shown, Failure> {
        match frame {
            Frame::Stdout(data) => Ok(Shown::Out(data)),
            Frame::Stderr(data) => Ok(Shown::Err(data)),
            Frame::Exit(code) => Ok(Shown::Exit(code)),
            Frame::Error(line) => Err(Failure::new(FAILED, String::from_utf8_lossy(&line))),
            Frame::Stdin(_)
            | Frame::StdinClosed
            | Frame::Resize { .. }
            | Frame::Detach
            | Frame::Request(_)
            | Frame::Answer(_) => {
                Err(Failure::new(FAILED, "the daemon sent a frame that only a client may send"))
            }
        }
    }

    /// Writes the data to standard output or standard error. Does nothing for an exit code.
    ///
    /// # Errors
    /// When the write fails.
    pub fn write(&self) -> io::Result<()> {
        match self {
            Shown::Out(data) => write(io::stdout().lock(), data),
            Shown::Err(data) => write(io::stderr().lock(), data),
            Shown::Exit(_) => Ok(()),
        }
    }
}

fn write(mut out: impl Write, data: &[u8]) -> io::Result<()> {
    out.write_all(data).and_then(|()| out.flush())
}

/// Writes output on a separate thread, so that a slow reader does not delay input and signals.
pub struct Output {
    queue: mpsc::Sender<Shown>,
    /// Receives the writer thread's result. `None` once the result has been taken.
    written: Option<oneshot::Receiver<io::Result<()>>>,
}

impl Output {
    pub fn start() -> Output {
        let (queue, mut blocks) = mpsc::channel::<Shown>(OUTPUT_QUEUE);
        let (done, written) = oneshot::channel();
        thread::spawn(move || {
            let result = std::iter::from_fn(|| blocks.blocking_recv()).try_for_each(|block| block.write());
            // If the receiver was dropped, the process is about to exit anyway.
            let _ = done.send(result);
        });
        Output { queue, written: Some(written) }
    }

    /// Queues a block; waits while the queue is full.
    ///
    /// # Errors
    /// When an earlier block could not be written.
    pub async fn push(&mut self, block: Shown) -> Result<(), Failure> {
        match self.queue.send(block).await {
            Ok(()) => Ok(()),
            Err(_) => self.result().await,
        }
    }

    /// Waits until everything is written.
    ///
    /// # Errors
    /// When a block could not be written.
    pub async fn finish(mut self) -> Result<(), Failure> {
        // Dropping the sender ends the thread.
        self.queue = mpsc::channel(1).0;
        self.result().await
    }

    /// Waits for the writer's result. An error is returned once; after that the result is `Ok`.
    async fn result(&mut self) -> Result<(), Failure> {
        let Some(written) = self.written.take() else { return Ok(()) };
        written
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the output thread exited unexpectedly")))
            .map_err(output_failure)
    }
}
