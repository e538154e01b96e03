//! `vswitchctl capture`.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::future::pending;
use std::io::{self, IsTerminal, Seek, Write, stdout};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use vswitch_client::Capture;
use vswitch_proto::wire::pcapng::{FRAME_BLOCK, lost_frames, next_block};

use crate::args::CaptureArgs;
use crate::client::{Call, Client};
use crate::failure::{FAILED, Failure, complain};
use crate::interrupt::{Stop, catch_signals, stopped};
use crate::output::{self, Shown};

pub async fn execute(client: &Client, args: CaptureArgs) -> Result<u8, Failure> {
    if args.write.is_none() && stdout().is_terminal() {
        let remedy = "save it with -w FILE, or pipe it to a program: | wireshark -k -i -";
        return Err(Failure::usage(format_args!("cannot write a binary capture to a terminal; {remedy}")));
    }

    let mut call = Call::get(&["capture"]);
    let milliseconds = args.duration.map(|seconds| seconds.saturating_mul(1000));
    for (key, value) in [
        ("of", args.of),
        ("duration_ms", milliseconds.map(|time| time.to_string())),
        ("frames_max", args.count.map(|count| count.to_string())),
        ("frame_bytes_max", args.snaplen.map(|bytes| bytes.to_string())),
    ] {
        if let Some(value) = value {
            call = call.query(key, &value);
        }
    }

    let mut capture = client.capture(call).await?;
    let mut output = CaptureOutput::open(args.write.as_deref())?;
    // Install the signal handlers only after opening the output. Opening a named pipe blocks until it has a reader, and ctrl-c
    // must be able to interrupt that.
    let stop = catch_signals()?;

    let number = capture.number().expect("every capture has a number").to_owned();
    let mut tally = Tally::default();
    let copied = tokio::select! {
        copied = copy(client, &mut capture, &mut output, &mut tally) => copied,
        () = end(client, number, stop) => Ok(()),
        () = reader_is_gone(), if args.write.is_none() => Err(Failure::OutputClosed),
    };

    let written = copied.and(output.finish().await);
    if !matches!(written, Err(Failure::OutputClosed)) {
        tally.tell();
    }
    written.map(|()| 0)
}

/// Copies the capture to the output until it ends. Only complete blocks are written, so the output is valid at any point.
async fn copy(
    client: &Client,
    capture: &mut Capture,
    output: &mut CaptureOutput,
    tally: &mut Tally,
) -> Result<(), Failure> {
    while let Some(blocks) = capture.next().await.map_err(|error| client.failure(error))? {
        output.write(blocks, tally).await?;
    }
    Ok(())
}

/// Waits for the user to interrupt, then asks the daemon to stop the capture. The daemon then sends the remaining frames and
/// closes the stream. This function never returns.
async fn end(client: &Client, number: String, stop: Stop) {
    stopped(stop).await;
    let ended = client.perform(Call::delete(&["capture", &number])).await;
    // The capture may have already ended by itself.
    if let Err(failure) = ended
        && !failure.is_not_found()
    {
        complain(failure);
    }
    pending::<()>().await;
}

/// Waits until the program that reads standard output has exited. An idle capture writes nothing, so it would not notice the
/// broken pipe otherwise. Never returns if standard output is a file.
#[expect(deprecated, reason = "nobody closes standard output while it is watched")]
async fn reader_is_gone() {
    match AsyncFd::with_interest(stdout(), Interest::ERROR) {
        Ok(output) => drop(output.ready(Interest::ERROR).await),
        Err(_) => pending().await,
    }
}

/// Counts of the captured and lost frames.
#[derive(Default)]
struct Tally {
    frames: usize,
    /// Number of frames lost from the capture, by interface number.
    lost: BTreeMap<u32, u64>,
}

impl Tally {
    /// Adds the captured and lost frames in a sequence of complete pcapng blocks.
    fn add(&mut self, mut blocks: &[u8]) {
        while let Some((length, kind)) = next_block(blocks) {
            self.frames += usize::from(kind == FRAME_BLOCK);
            self.lost.extend(lost_frames(blocks));
            blocks = blocks.get(length..).unwrap_or_default();
        }
    }

    fn tell(&self) {
        let frames = self.frames;
        match self.lost.values().sum::<u64>() {
            0 => complain(format_args!("{frames} frames captured")),
            lost => complain(format_args!(
                "{frames} frames captured, and {lost} lost because they arrived faster than they could be written; use \
                 --snaplen 100 to capture only the headers"
            )),
        }
    }
}

enum CaptureOutput {
    Standard(output::Output),
    File(File),
}

impl CaptureOutput {
    /// Opens the output. A new file is readable only by its owner, because it contains the containers' traffic.
    fn open(path: Option<&Path>) -> Result<CaptureOutput, Failure> {
        let Some(path) = path else { return Ok(CaptureOutput::Standard(output::Output::start())) };
        let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
        opened.map(CaptureOutput::File).map_err(|error| {
            Failure::new(
                FAILED,
                format_args!("cannot write {}: {error}; check the path and its permissions", path.display()),
            )
        })
    }

    /// Writes complete pcapng blocks and counts their frames.
    async fn write(&mut self, blocks: Vec<u8>, tally: &mut Tally) -> Result<(), Failure> {
        match self {
            CaptureOutput::Standard(out) => {
                tally.add(&blocks);
                out.push(Shown::Out(blocks)).await
            }
            CaptureOutput::File(file) => {
                append(file, &blocks).map_err(|error| {
                    Failure::new(FAILED, format_args!("the capture cannot be written: {error}"))
                })?;
                tally.add(&blocks);
                Ok(())
            }
        }
    }

    /// Waits until everything is written.
    async fn finish(self) -> Result<(), Failure> {
        match self {
            CaptureOutput::Standard(out) => out.finish().await,
            CaptureOutput::File(_) => Ok(()),
        }
    }
}

/// Appends complete blocks to a file. If the disk is full, the write is undone, because a partial block would corrupt the file.
fn append(file: &mut File, blocks: &[u8]) -> io::Result<()> {
    let before = file.stream_position();
    let written = file.write_all(blocks);
    // A pipe has no position, and a write to it cannot be undone.
    if written.is_err()
        && let Ok(before) = before
    {
        let _ = file.set_len(before);
    }
    written
}
