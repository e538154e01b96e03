//! Streaming of a container's log as frames, optionally following new output.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::thread::available_parallelism;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};
use vswitch_proto::api::stream::Frame;

use super::rpc::{self, ShimError};
use crate::log::{Entry, Gap, Item, Reader, Stream, rfc3339};
use crate::protocol::Request;

/// Maximum number of frames queued for a slow reader. The rest of the log stays on disk.
const FRAMES_QUEUED_MAX: usize = 2;
/// Overhead, in bytes, that is added to the text length of each frame when the size of a batch of log output is calculated.
const FRAME_BYTES: usize = 64;
/// Amount of text that is read in one batch, in bytes. This is also the approximate size of a frame.
const BATCH_BYTES_MAX: usize = 32 << 10;
/// Limits concurrent log reads across all clients to half the number of CPUs, because reading many short lines saturates a CPU.
static READS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(available_parallelism().map_or(1, |processors| processors.get().div_ceil(2)))
});

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Keep streaming new output until the container exits.
    pub follow: bool,
    /// Start this many lines before the current end of the log.
    pub tail: Option<usize>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// Omit output written before this time, in nanoseconds since the Unix epoch.
    pub since_ns: Option<u64>,
    /// Omit output written after this time, and stop following once it has passed.
    pub until_ns: Option<u64>,
}

/// Streams the log of the container in `dir` as `Stdout` and `Stderr` frames. An error is sent as a final `Error` frame. The
/// stream ends at the end of the log, or, with `follow`, when the container exits. Dropping the receiver cancels it.
pub fn logs(dir: &Path, options: LogOptions) -> mpsc::Receiver<Frame> {
    let (sender, receiver) = mpsc::channel(FRAMES_QUEUED_MAX);
    tokio::spawn(send_all(dir.to_owned(), options, sender));
    receiver
}

async fn send_all(dir: PathBuf, options: LogOptions, sender: mpsc::Sender<Frame>) {
    // Stop as soon as the receiver is dropped, so that the task does not hold files open while it waits for a read permit.
    let sent = tokio::select! {
        sent = send_entries(&dir, options, &sender) => sent,
        () = sender.closed() => return,
    };
    if let Err(error) = sent {
        let line = format!("cannot read the log in {}: {error}", dir.display());
        // Sending fails only if the receiver was dropped.
        let _ = sender.send(Frame::Error(line.into_bytes())).await;
    }
}

async fn send_entries(dir: &Path, options: LogOptions, sender: &mpsc::Sender<Frame>) -> io::Result<()> {
    // Subscribe before the first read, so that no append is missed.
    let mut growth = if options.follow { follow(dir).await.map_err(io::Error::other)? } else { None };
    let opened = dir.to_owned();
    let mut reading = blocking(move || Reading::open(&opened, options)).await?;

    let mut ended = false;
    loop {
        reading = match send_new(reading, sender).await? {
            Some(reading) => reading,
            None => return Ok(()),
        };

        if ended || reading.is_past {
            return Ok(());
        }
        ended = match &mut growth {
            None => return Ok(()),
            Some(stream) => wait_for_growth(stream, options.until_ns).await,
        };
    }
}

/// Sends the unread part of the log. Returns `None` if the receiver was dropped.
async fn send_new(mut reading: Reading, sender: &mpsc::Sender<Frame>) -> io::Result<Option<Reading>> {
    loop {
        let (returned, frames) = blocking(move || {
            let frames = reading.batch()?;
            Ok((reading, frames))
        })
        .await?;
        reading = returned;

        if frames.is_empty() {
            return Ok(Some(reading));
        }
        for frame in frames {
            if sender.send(frame).await.is_err() {
                return Ok(None);
            }
        }
    }
}

/// Opens a connection on which the shim reports appends to the log. Returns `None` if the container has exited.
async fn follow(dir: &Path) -> Result<Option<UnixStream>, ShimError> {
    let opened = async {
        let mut stream = rpc::request(dir, &Request::Follow).await?;
        match rpc::first_frame(&mut stream).await? {
            Frame::Answer(_) => Ok(stream),
            Frame::Error(line) => {
                Err(ShimError::Refused { line: String::from_utf8_lossy(&line).into_owned() })
            }
            _ => Err(ShimError::Protocol),
        }
    };
    match rpc::within(rpc::ANSWER_MAX, 0, opened).await {
        Ok(stream) => Ok(Some(stream)),
        Err(ShimError::NotRunning) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Waits until the log grows. Returns true if following should stop, because the shim has exited or `until_ns` has passed.
async fn wait_for_growth(stream: &mut UnixStream, until_ns: Option<u64>) -> bool {
    // The number of notifications and their frame boundaries do not matter.
    let mut notices = [0; 256];
    let growth = stream.read(&mut notices);
    let notice = match until_ns {
        None => growth.await,
        Some(until_ns) => {
            let left = time_at(until_ns).duration_since(SystemTime::now()).unwrap_or_default();
            match tokio::time::timeout(left, growth).await {
                Ok(notice) => notice,
                Err(_) => return true,
            }
        }
    };
    !matches!(notice, Ok(1..))
}

fn time_at(epoch_ns: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(epoch_ns)
}

async fn blocking<T: Send + 'static>(read: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    let turn = READS.acquire().await.map_err(io::Error::other)?;
    let read = move || {
        // Hold the permit until the read finishes, even if the caller was canceled.
        let _turn = turn;
        read()
    };
    tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
}

/// State of a log stream: the read position, the requested time range and the formatting state.
struct Reading {
    reader: Reader,
    printer: Printer,
    since: Option<String>,
    until: Option<String>,
    /// Amount of output that log rotation has deleted from the start of the log. The reader is notified of it only if the
    /// timestamp of the first remaining entry shows that the deleted output may be in the requested time range.
    start: Option<Gap>,
    is_past: bool,
}

impl Reading {
    fn open(dir: &Path, options: LogOptions) -> io::Result<Reading> {
        let text = |time_ns: Option<u64>| time_ns.map(|time_ns| rfc3339(time_at(time_ns)));
        let since = text(options.since_ns);
        let until = text(options.until_ns);
        let reader = match (options.tail, &since) {
            (Some(lines), _) => Reader::open_tail(dir, lines)?,
            (None, Some(since)) => Reader::open_since(dir, since)?,
            (None, None) => Reader::open(dir)?,
        };
        let printer = Printer { timestamps: options.timestamps, at_start: [true; 2] };
        Ok(Reading { reader, printer, since, until, start: None, is_past: false })
    }

    /// Reads the next batch of frames, of about [`BATCH_BYTES_MAX`] bytes. The batch is empty at the current end of the log.
    fn batch(&mut self) -> io::Result<Vec<Frame>> {
        let mut frames: Vec<Frame> = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX && !self.is_past {
            let Some(item) = self.reader.next_item()? else { break };
            for frame in self.wanted(item).into_iter().flatten() {
                match (frames.last_mut(), frame) {
                    (Some(Frame::Stdout(last)), Frame::Stdout(more))
                    | (Some(Frame::Stderr(last)), Frame::Stderr(more)) => {
                        bytes += more.len();
                        last.extend(more);
                    }
                    (_, frame) => {
                        if let Frame::Stdout(text) | Frame::Stderr(text) = &frame {
                            bytes += FRAME_BYTES + text.len();
                        }
                        frames.push(frame);
                    }
                }
            }
        }

        Ok(frames)
    }

    /// Converts a log item in the requested time range to at most two frames: a gap notice and an entry.
    fn wanted(&mut self, item: Item) -> [Option<Frame>; 2] {
        let noted = |gap: Gap| Frame::Stderr(note(gap).into_bytes());
        let entry = match item {
            Item::Gap(gap) if gap.at_start && self.since.is_some() => {
                self.start = Some(gap);
                return [None, None];
            }
            Item::Gap(gap) => return [Some(noted(gap)), None],
            Item::Entry(entry) => entry,
        };

        let start = self.start.take();
        if self.since.as_ref().is_some_and(|since| entry.time < *since) {
            return [None, None];
        }

        self.is_past = self.until.as_ref().is_some_and(|until| entry.time > *until);
        [start.map(noted), (!self.is_past).then(|| self.printer.print(&entry))]
    }
}

/// Returns the notice that is shown in place of missing output.
fn note(Gap { missing, at_start }: Gap) -> String {
    let amount = format!("{} lines ({} bytes)", missing.lines, missing.bytes);
    if at_start {
        format!(
            "vswitch: {amount} of earlier output were discarded by log rotation: see the --log-opt flag of vswitchctl run\n"
        )
    } else {
        format!("vswitch: {amount} are missing here: the log grew faster than it was read\n")
    }
}

struct Printer {
    timestamps: bool,
    /// Whether the next output begins a new line, for standard output and for standard error.
    at_start: [bool; 2],
}

impl Printer {
    fn print(&mut self, entry: &Entry) -> Frame {
        let at_start = &mut self.at_start[entry.stream as usize];
        let mut bytes = Vec::new();
        if self.timestamps && *at_start {
            bytes.extend(entry.time.bytes());
            bytes.push(b' ');
        }
        *at_start = entry.bytes.ends_with(b"\n");
        bytes.extend(&entry.bytes);
        match entry.stream {
            Stream::Stdout => Frame::Stdout(bytes),
            Stream::Stderr => Frame::Stderr(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::command::LogLimits;

    use super::*;
    use crate::log::Writer;

    /// Returns the output for a log that has one line per second from second 10 on, and whose earliest lines are lost.
    fn shown(options: LogOptions) -> String {
        let dir = tempfile::tempdir().unwrap();
        let limits = LogLimits { max_bytes: Some(500), max_files: Some(2) };
        let mut writer = Writer::open(dir.path(), limits).unwrap();
        for second in 10..30 {
            let line = format!("{second}\n");
            writer.append(Stream::Stdout, line.as_bytes(), time_at(second * 1_000_000_000));
        }
        let frames = Reading::open(dir.path(), options).unwrap().batch().unwrap();
        let text = frames.into_iter().map(|frame| match frame {
            Frame::Stdout(text) => String::from_utf8(text).unwrap(),
            Frame::Stderr(_) => "gap\n".into(),
            other => panic!("{other:?}"),
        });
        text.collect::<String>().replace('\n', " ")
    }

    #[test]
    fn times_choose_lines_as_in_docker() {
        let between = |since_ns, until_ns| LogOptions { since_ns, until_ns, ..LogOptions::default() };
        let second = |second: u64| Some(second * 1_000_000_000);
        assert_eq!(shown(between(second(28), None)), "28 29 ");
        assert_eq!(shown(between(Some(27_000_000_001), second(28))), "28 ", "both ends are included");
        assert_eq!(shown(between(second(31), None)), "");
        let first = shown(between(None, None));
        assert!(first.starts_with("gap ") && first.ends_with(" 28 29 "), "{first}");
        assert_eq!(shown(between(second(5), None)), first, "wanted output is missing");
        assert_eq!(shown(between(second(5), second(11))), "gap ");
        // `tail` is applied before the time range.
        let last = LogOptions { tail: Some(3), ..between(None, second(28)) };
        assert_eq!(shown(last), "27 28 ");
        assert_eq!(shown(LogOptions { tail: Some(3), ..between(second(29), None) }), "29 ");
    }

    #[test]
    fn a_time_stands_before_each_line_of_each_stream() {
        let mut printer = Printer { timestamps: true, at_start: [true; 2] };
        let printed =
            [(Stream::Stdout, "a"), (Stream::Stderr, "x\n"), (Stream::Stdout, "b\n"), (Stream::Stdout, "c")]
                .map(|(stream, text)| printer.print(&Entry { time: "T".into(), stream, bytes: text.into() }));
        let out = |text: &str| Frame::Stdout(text.into());
        assert_eq!(printed, [out("T a"), Frame::Stderr("T x\n".into()), out("b\n"), out("T c")]);
    }
}
