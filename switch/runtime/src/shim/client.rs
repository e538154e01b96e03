//! A client connected to the shim's socket, with its queue of unsent frames.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::time::{Duration, Instant};

use nix::poll::PollFlags;
use vswitch_proto::api::Exit;
use vswitch_proto::api::stream::{Decoder, Frame, StreamError};

use crate::protocol::Answer;

/// Size, in bytes, above which a client's output queue counts as full. The queue stays full until it drops to half this size.
const QUEUE_BYTES_MAX: usize = 256 << 10;
/// Size of the output queue, in bytes, above which an attached client that is not in the foreground is disconnected. The clients'
/// queues share their buffers, so this also limits the total memory of all queues.
const BEHIND_BYTES_MAX: usize = 8 << 20;
/// How long a background client's queue may stay full before the client is disconnected.
const FULL_MAX: Duration = Duration::from_secs(1);
/// Maximum time for which a connection stays open so that the client can read why it is being disconnected.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// Poll timeout while any client has a deadline or a full queue.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);
const READ_BYTES: usize = 32 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The client has not sent a request yet.
    New,
    /// The client is waiting for the container's command to start.
    Starting,
    /// The client is waiting for the container to exit.
    Waiting,
    /// The client receives a notification whenever the log grows.
    Following,
    /// The client receives the container's output. A slow foreground client blocks the output without a timeout.
    Attached { foreground: bool },
    /// The client started an exec and receives its output. The exec's task ID equals the client's ID.
    Exec { stdin: bool },
    /// The client receives the rest of its queue and is then disconnected. Its input is discarded.
    Closing,
}

pub(super) struct Client {
    pub(super) role: Role,
    stream: UnixStream,
    decoder: Decoder,
    queue: VecDeque<Rc<[u8]>>,
    queue_bytes: usize,
    /// Number of bytes already sent from the first buffer in the queue.
    sent_bytes: usize,
    full_since: Option<Instant>,
    /// Time at which a closing client is disconnected, or `None` if it has no deadline.
    deadline: Option<Instant>,
    input_ended: bool,
}

impl Client {
    pub(super) fn new(stream: UnixStream) -> io::Result<Client> {
        stream.set_nonblocking(true)?;
        Ok(Client {
            role: Role::New,
            stream,
            decoder: Decoder::of_requests(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            sent_bytes: 0,
            full_since: None,
            deadline: None,
            input_ended: false,
        })
    }

    /// Returns the file descriptor and the events to poll for. `POLLIN` is included only if `input` is true.
    pub(super) fn interest(&self, input: bool) -> (BorrowedFd<'_>, PollFlags) {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::POLLIN, input && !self.input_ended);
        flags.set(PollFlags::POLLOUT, !self.queue.is_empty());
        (self.stream.as_fd(), flags)
    }

    /// Reads available input. An error means that the connection is unusable.
    pub(super) fn receive(&mut self) -> io::Result<()> {
        let mut buffer = [0; READ_BYTES];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.input_ended = true,
            Ok(_) if self.role == Role::Closing => {}
            Ok(length) => self.decoder.push(&buffer[..length]),
            Err(error) if would_block(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the next complete frame from the received input.
    pub(super) fn next_frame(&mut self) -> Result<Option<Frame>, StreamError> {
        self.decoder.next_frame()
    }

    pub(super) fn send(&mut self, frame: &Frame) {
        self.send_bytes(frame.to_bytes().into());
    }

    /// Sends encoded frames from a buffer that several clients may share. Any part that cannot be sent immediately is queued.
    pub(super) fn send_bytes(&mut self, bytes: Rc<[u8]>) {
        self.queue_bytes += bytes.len();
        self.queue.push_back(bytes);
        // If this fails, `poll` reports the error again.
        let _ = self.flush();
    }

    pub(super) fn answer(&mut self, answer: &Answer) {
        let json = serde_json::to_vec(answer).expect("an answer is plain data");
        self.send(&Frame::Answer(json));
    }

    /// Sends a final response and then closes the connection.
    pub(super) fn conclude(&mut self, answer: &Answer) {
        self.answer(answer);
        self.role = Role::Closing;
    }

    /// Sends the exit code after all queued output, and then closes the connection.
    pub(super) fn end(&mut self, exit: &Exit) {
        if !exit.error.is_empty() {
            self.send(&Frame::Stderr(format!("vswitch: {}\n", exit.error).into_bytes()));
        }
        self.send(&Frame::Exit(exit.exit_code));
        self.role = Role::Closing;
    }

    /// Disconnects the client with an error. Its queue is discarded, except for a partially sent frame.
    pub(super) fn refuse(&mut self, line: &str) {
        self.queue.truncate(usize::from(self.sent_bytes > 0));
        self.queue_bytes = self.queue.iter().map(|bytes| bytes.len()).sum();
        self.send(&Frame::Error(line.into()));
        self.close_soon(Instant::now());
    }

    /// Closes the connection once the queue is empty, or after [`CLOSE_MAX`] at the latest.
    pub(super) fn close_soon(&mut self, now: Instant) {
        self.role = Role::Closing;
        self.full_since = None;
        self.deadline = Some(now + CLOSE_MAX);
    }

    pub(super) fn is_done(&self, now: Instant) -> bool {
        self.role == Role::Closing && (self.queue.is_empty() || self.deadline.is_some_and(|at| now >= at))
    }

    /// Returns whether the client is still receiving the remaining output of an exited process, with no deadline for closing.
    pub(super) fn is_receiving_the_rest(&self) -> bool {
        self.role == Role::Closing && self.deadline.is_none()
    }

    pub(super) fn has_deadline(&self) -> bool {
        self.deadline.is_some()
    }

    /// Sends as much of the queue as possible without blocking.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        while let Some(first) = self.queue.front() {
            match self.stream.write(&first[self.sent_bytes..]) {
                Ok(length) => self.sent_bytes += length,
                Err(error) if would_block(&error) => break,
                Err(error) => return Err(error),
            }
            if self.sent_bytes == first.len() {
                self.queue_bytes -= first.len();
                self.sent_bytes = 0;
                self.queue.pop_front();
            }
        }
        Ok(())
    }

    pub(super) fn input_ended(&self) -> bool {
        self.input_ended
    }

    pub(super) fn has_nothing_to_send(&self) -> bool {
        self.queue.is_empty()
    }

    /// Recomputes and returns whether the client's queue is full.
    pub(super) fn is_full(&mut self, now: Instant) -> bool {
        if self.queue_bytes > QUEUE_BYTES_MAX && self.role != Role::Closing {
            self.full_since.get_or_insert(now);
        } else if self.queue_bytes <= QUEUE_BYTES_MAX / 2 {
            self.full_since = None;
        }
        self.full_since.is_some()
    }

    /// Returns whether the client's queue was full at the last call of [`Client::is_full`].
    pub(super) fn is_behind(&self) -> bool {
        self.full_since.is_some()
    }

    /// Returns whether the client counts toward the stream limit in `Bounds`.
    pub(super) fn is_stream(&self) -> bool {
        matches!(self.role, Role::Attached { .. } | Role::Following)
    }

    /// Returns whether this is a background client whose queue has been full for too long or has grown too large.
    pub(super) fn is_late(&self, now: Instant) -> bool {
        let is_further = self.role == Role::Attached { foreground: false };
        let is_full_for_long = self.full_since.is_some_and(|since| now.duration_since(since) >= FULL_MAX);
        is_further && (is_full_for_long || self.queue_bytes > BEHIND_BYTES_MAX)
    }
}

impl Drop for Client {
    /// Drains the remaining input, because closing a socket with unread data would reset the connection.
    fn drop(&mut self) {
        let mut buffer = [0; READ_BYTES];
        // Limit the number of reads, in case the peer keeps sending.
        for _ in 0..64 {
            match self.stream.read(&mut buffer) {
                Ok(1..) => {}
                _ => break,
            }
        }
    }
}

fn would_block(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_does_not_read_is_bounded_then_dropped_at_a_frame() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut client = Client::new(ours).unwrap();
        client.role = Role::Attached { foreground: false };
        let start = Instant::now();
        let mut frames = 0;
        while !client.is_full(start) {
            client.send(&Frame::Stdout(vec![b'x'; 10_000]));
            frames += 1;
            assert!(frames < 10_000, "no bound");
        }
        assert!(!client.is_late(start + FULL_MAX / 2));
        assert!(client.is_late(start + FULL_MAX));
        client.refuse("too slow");
        assert!(!client.is_full(start));
        assert!(!client.is_done(start) && client.is_done(Instant::now() + CLOSE_MAX));

        // The client received only complete frames, with the error as the last one.
        theirs.set_nonblocking(true).unwrap();
        let mut decoder = Decoder::default();
        let mut seen = Vec::new();
        let mut buffer = vec![0; 1 << 20];
        while let (Ok(length), _) = (theirs.read(&mut buffer), client.flush()) {
            decoder.push(&buffer[..length]);
            while let Some(frame) = decoder.next_frame().unwrap() {
                seen.push(frame);
            }
        }
        assert!(decoder.is_empty());
        assert_eq!(seen.pop(), Some(Frame::Error(b"too slow".to_vec())));
        assert!(!seen.is_empty() && seen.len() < frames);
        assert!(seen.iter().all(|frame| matches!(frame, Frame::Stdout(data) if data.len() == 10_000)));
    }

    #[test]
    fn a_client_that_reads_again_in_time_stays() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut client = Client::new(ours).unwrap();
        client.role = Role::Attached { foreground: false };
        let start = Instant::now();
        while !client.is_full(start) {
            client.send(&Frame::Stdout(vec![b'x'; 10_000]));
        }
        let mut buffer = vec![0; 1 << 20];
        while !client.has_nothing_to_send() {
            assert!(theirs.read(&mut buffer).unwrap() > 0);
            client.flush().unwrap();
        }
        assert!(!client.is_full(start + FULL_MAX));
        assert!(!client.is_late(start + FULL_MAX));
    }

    #[test]
    fn only_a_further_client_is_dropped_when_it_is_far_behind() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let mut client = Client::new(ours).unwrap();
        let start = Instant::now();
        while client.queue_bytes <= BEHIND_BYTES_MAX {
            client.send(&Frame::Stdout(vec![b'x'; 10_000]));
        }
        for (role, is_late) in [
            (Role::Attached { foreground: true }, false),
            (Role::Exec { stdin: false }, false),
            (Role::Attached { foreground: false }, true),
        ] {
            client.role = role;
            assert!(client.is_full(start));
            assert_eq!(client.is_late(start), is_late, "{role:?}");
            assert_eq!(client.is_late(start + FULL_MAX * 1000), is_late, "{role:?}");
        }
    }
}
