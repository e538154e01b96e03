//! Attached session: connects this process's standard streams to a process in a container.
//!
//! Two loops run concurrently, so that neither direction blocks the other. [`receive`] writes what the process prints;
//! [`Sending`] sends standard input, the size of the terminal and signals. Two threads do the blocking reads and writes;
//! they are abandoned when this process exits. The queues to them are bounded by [`INPUT_QUEUE`] and
//! [`OUTPUT_QUEUE`](crate::output::OUTPUT_QUEUE): a slow reader of the output slows the process in the container down.

use std::future::{pending, poll_fn};
use std::io::{self, IsTerminal, Read};
use std::task::Poll;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use vswitch_client::{Error, FrameReader, FrameWriter, Stream};
use vswitch_proto::api::stream::Frame;

use crate::client::{Call, Client};
use crate::detach::{DetachKeys, Watcher};
use crate::failure::{CONFLICT, FAILED, Failure, NOT_FOUND, UNREACHABLE, complain};
use crate::output::{Output, Shown};
use crate::terminal::{self, RawMode};

const INPUT_QUEUE: usize = 4;
const READ_BYTES: usize = 16 << 10;
/// Number of signals after which vswitchctl stops forwarding them and exits, as Docker does.
const SIGNALS_MAX: u32 = 3;

/// How a session ended.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// The process has exited with this code.
    Exit(i32),
    /// The user has typed the detach keys.
    Detached,
    /// The connection was closed before the process ended.
    Closed,
}

#[derive(Debug)]
pub struct Options {
    /// Whether to forward standard input.
    pub stdin: bool,
    /// Whether the process has a TTY.
    pub tty: bool,
    pub detach_keys: DetachKeys,
    /// Destination of the signals that this process receives while its terminal is not in raw mode.
    pub signals_to: SignalsTo,
    /// Whether to make the program in the container redraw its screen.
    pub redraw: bool,
}

/// Where the signals that vswitchctl receives are delivered.
#[derive(Debug)]
pub enum SignalsTo {
    /// Signals are not forwarded, so they terminate vswitchctl itself.
    ThisProcess,
    Container(String),
    /// A command run by exec, identified by its number.
    Exec {
        container: String,
        number: String,
    },
}

impl SignalsTo {
    /// Returns the request that forwards a signal, or `None` if signals are not forwarded.
    fn call(&self, signal: &str) -> Option<Call> {
        let call = match self {
            SignalsTo::ThisProcess => return None,
            SignalsTo::Container(container) => Call::post(&["containers", container, "kill"]),
            SignalsTo::Exec { container, number } => {
                Call::post(&["containers", container, "exec", number, "kill"])
            }
        };
        Some(call.query("signal", signal))
    }
}

/// Terminal state and signal handlers of an attached session. `vswitchctl run` sets them up before it starts the container, so
/// that no signal or keystroke is lost.
pub struct Session {
    options: Options,
    raw: Option<RawMode>,
    resized: Signal,
    signals: Signals,
}

/// The handlers for the forwarded signals, each with the signal's name and number.
struct Signals(Vec<(&'static str, i32, Signal)>);

impl Session {
    /// Sets up the terminal and the signal handlers.
    ///
    /// # Errors
    /// When either cannot be set up.
    pub fn new(options: Options) -> Result<Session, Failure> {
        terminal::check_tty(options.stdin, options.tty)?;
        let cannot = |e: io::Error| Failure::new(FAILED, format_args!("cannot catch signals: {e}"));
        let is_raw = options.stdin && options.tty;

        let mut caught = Vec::new();
        if is_raw || !matches!(options.signals_to, SignalsTo::ThisProcess) {
            for (name, kind) in [
                ("INT", SignalKind::interrupt()),
                ("TERM", SignalKind::terminate()),
                ("HUP", SignalKind::hangup()),
                ("QUIT", SignalKind::quit()),
            ] {
                caught.push((name, kind.as_raw_value(), signal(kind).map_err(cannot)?));
            }
        }

        let resized = signal(SignalKind::window_change()).map_err(cannot)?;
        let raw = if is_raw { Some(RawMode::enter()?) } else { None };
        Ok(Session { options, raw, resized, signals: Signals(caught) })
    }

    /// Runs until the process ends, the user detaches or the connection breaks. Restores the terminal before it returns.
    ///
    /// # Errors
    /// When the process could not be started, the daemon sends an invalid stream, or the output cannot be written.
    pub async fn run(self, stream: Stream, client: &Client) -> Result<End, Failure> {
        let Session { options, raw, resized, signals } = self;
        let sending = Sending {
            watcher: raw.is_some().then(|| Watcher::new(&options.detach_keys)),
            is_raw: raw.is_some(),
            input: options.stdin.then(read_stdin),
            options,
            writer: stream.writer,
            resized,
            signals,
            signals_seen: 0,
            client,
        };

        // Dropped at the end of this function, before any message is printed.
        let _raw = raw;
        tokio::select! {
            biased;
            end = receive(stream.reader) => end,
            end = sending.run() => end,
        }
    }
}

/// Reads standard input in a thread. An empty block marks its end.
fn read_stdin() -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel(INPUT_QUEUE);
    std::thread::spawn(move || {
        let mut stdin = io::stdin().lock();
        let mut block = vec![0; READ_BYTES];
        loop {
            let count = match stdin.read(&mut block) {
                Ok(count) => count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                // Treat a read error as the end of the input.
                Err(_) => 0,
            };
            if sender.blocking_send(block[..count].to_vec()).is_err() || count == 0 {
                return;
            }
        }
    });
    receiver
}

/// Writes the output of the process. Returns when all of it has been written.
async fn receive(mut reader: FrameReader) -> Result<End, Failure> {
    let mut output = Output::start();
    let end = loop {
        let shown = match reader.next().await {
            Ok(Some(frame)) => Shown::of(frame),
            Ok(None) | Err(Error::Closed) => break End::Closed,
            Err(error) => Err(Failure::new(FAILED, error)),
        };

        match shown {
            Ok(Shown::Exit(code)) => break End::Exit(code),
            Ok(block) => output.push(block).await?,
            Err(failure) => {
                // Flush the earlier output first. If that also fails, report the original failure.
                let _ = output.finish().await;
                return Err(failure);
            }
        }
    };

    output.finish().await?;
    Ok(end)
}

struct Sending<'a> {
    options: Options,
    writer: FrameWriter,
    input: Option<mpsc::Receiver<Vec<u8>>>,
    watcher: Option<Watcher>,
    is_raw: bool,
    resized: Signal,
    signals: Signals,
    signals_seen: u32,
    client: &'a Client,
}

impl Sending<'_> {
    /// Forwards input, terminal sizes and signals to the process. Returns only when the user detaches or a signal ends the
    /// session.
    async fn run(mut self) -> Result<End, Failure> {
        let follows_size = self.options.tty && io::stdout().is_terminal();
        if follows_size {
            self.send(&terminal::resize_frames(self.options.redraw)).await;
        }

        loop {
            tokio::select! {
                block = next_input(&mut self.input) => {
                    if self.forward(block).await {
                        // Tell the daemon that the user detached on purpose. For an exec, it would otherwise treat the client as
                        // lost.
                        self.send(&[Frame::Detach]).await;
                        return Ok(End::Detached);
                    }
                }
                Some(()) = self.resized.recv(), if follows_size => {
                    self.send(&terminal::resize_frames(false)).await;
                }
                (name, number) = self.signals.next() => self.signalled(name, number).await?,
            }
        }
    }

    /// Sends a block of standard input. Returns whether it contained the detach keys.
    async fn forward(&mut self, block: Vec<u8>) -> bool {
        if block.is_empty() {
            self.input = None;
            let held = self.watcher.as_mut().map(Watcher::finish).unwrap_or_default();
            self.send(&[Frame::Stdin(held), Frame::StdinClosed]).await;
            return false;
        }

        let (passed, detached) = match &mut self.watcher {
            Some(watcher) => {
                let typed = watcher.push(&block);
                (typed.passed, typed.detached)
            }
            None => (block, false),
        };
        self.send(&[Frame::Stdin(passed)]).await;
        detached
    }

    async fn send(&mut self, frames: &[Frame]) {
        // `receive` notices and reports a broken connection.
        let _ = self.writer.send(frames).await;
    }

    async fn signalled(&mut self, name: &str, number: i32) -> Result<(), Failure> {
        self.signals_seen += 1;
        let call = if self.is_raw { None } else { self.options.signals_to.call(name) };
        let Some(call) = call.filter(|_| self.signals_seen < SIGNALS_MAX) else {
            let code = u8::try_from(128 + number).unwrap_or(FAILED);
            return Err(Failure::new(
                code,
                format_args!("vswitchctl was interrupted by SIG{name}; the container continues to run"),
            ));
        };

        match self.client.perform(call).await {
            Err(failure) if failure.code() == UNREACHABLE => Err(failure),
            Err(failure) if self.has_ended(&failure) => Ok(()),
            Err(failure) => {
                complain(failure);
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Whether forwarding a signal failed because the exec'd command has already exited. Its remaining output has yet to arrive.
    fn has_ended(&self, failure: &Failure) -> bool {
        matches!(self.options.signals_to, SignalsTo::Exec { .. })
            && [CONFLICT, NOT_FOUND].contains(&failure.code())
    }
}

async fn next_input(input: &mut Option<mpsc::Receiver<Vec<u8>>>) -> Vec<u8> {
    match input {
        // A closed channel means that the thread has reached the end of the input.
        Some(receiver) => receiver.recv().await.unwrap_or_default(),
        None => pending().await,
    }
}

impl Signals {
    async fn next(&mut self) -> (&'static str, i32) {
        poll_fn(|context| {
            for (name, number, signal) in &mut self.0 {
                if let Poll::Ready(Some(())) = signal.poll_recv(context) {
                    return Poll::Ready((*name, *number));
                }
            }
            Poll::Pending
        })
        .await
    }
}
