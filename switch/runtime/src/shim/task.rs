//! A process that the shim has forked, with its terminal or pipes.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::PollFlags;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, pipe2};
use vswitch_proto::api::Exit;

use crate::log::Stream;
use crate::protocol::{NOTE_BYTES_MAX, Note, START};
use vswitch_sys::{process, pty};

/// Amount of queued input, in bytes, above which the shim stops reading from clients.
const INPUT_BYTES_MAX: usize = 256 << 10;
/// Maximum number of output bytes per read.
const READ_BYTES: usize = 32 << 10;
/// Maximum number of output reads after a process exits. The limit is needed because other processes may keep writing to the same
/// pipe or terminal.
const LAST_READS_MAX: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Channel,
    Input,
    Output(Stream),
}

enum Input {
    /// The input is a terminal that has not been opened yet.
    Pending,
    Open(File),
    Closed,
}

/// Result of forking a task. The shim and the child process each receive a different variant.
pub(super) enum Forked {
    Shim(Box<Task>),
    /// Returned in the child, with its standard streams and its end of the channel.
    Child {
        stdio: [OwnedFd; 3],
        channel: OwnedFd,
    },
}

pub(super) struct Task {
    pub(super) pid: Pid,
    pub(super) tty: bool,
    /// Error reported by the process if its program could not be executed.
    pub(super) failure: Option<Exit>,
    /// Socket on which the process sends status messages (`Note`) to the shim. It stays open until the program is executed.
    channel: Option<OwnedFd>,
    /// Whether the start message was sent. Only init waits for this message.
    pub(super) is_start_requested: bool,
    input: Input,
    /// Input that the process has not read yet.
    queue: VecDeque<u8>,
    close_when_written: bool,
    /// Whether the client of this exec has disconnected.
    pub(super) is_left: bool,
    /// Whether the client has detached and left the process running.
    pub(super) is_detached: bool,
    stdout: Option<File>,
    stderr: Option<File>,
    /// Requested terminal size, which is applied when the terminal is opened.
    size: Option<(u16, u16)>,
    pending_signals: BTreeSet<i32>,
}

impl Task {
    /// Creates a task whose process comes from `fork`. Returns in both the shim and the child.
    pub(super) fn fork(
        tty: bool,
        stdin: bool,
        fork: impl FnOnce() -> io::Result<Option<Pid>>,
    ) -> io::Result<Forked> {
        let (ours, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let mut task = Task {
            pid: Pid::from_raw(0),
            tty,
            failure: None,
            channel: Some(ours),
            is_start_requested: false,
            input: if tty { Input::Pending } else { Input::Closed },
            queue: VecDeque::new(),
            close_when_written: false,
            is_left: false,
            is_detached: false,
            stdout: None,
            stderr: None,
            size: None,
            pending_signals: BTreeSet::new(),
        };

        let mut stdio = [null()?, null()?, null()?];
        if !tty {
            if stdin {
                let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
                stdio[0] = read;
                task.input = Input::Open(nonblocking(write)?);
            }
            for (place, output) in [(1, &mut task.stdout), (2, &mut task.stderr)] {
                let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
                stdio[place] = write;
                *output = Some(nonblocking(read)?);
            }
        }

        match fork()? {
            None => Ok(Forked::Child { stdio, channel: theirs }),
            Some(pid) => {
                task.pid = pid;
                Ok(Forked::Shim(Box::new(task)))
            }
        }
    }

    /// Returns the file descriptors and the events to poll for. The output streams are included only if `output` is true.
    pub(super) fn interest(&self, output: bool) -> Vec<(End, BorrowedFd<'_>, PollFlags)> {
        let mut ends = Vec::new();
        if let Some(channel) = &self.channel {
            ends.push((End::Channel, channel.as_fd(), PollFlags::POLLIN));
        }
        if let (Input::Open(file), false) = (&self.input, self.queue.is_empty()) {
            ends.push((End::Input, file.as_fd(), PollFlags::POLLOUT));
        }
        for (stream, file) in [(Stream::Stdout, &self.stdout), (Stream::Stderr, &self.stderr)] {
            if let (Some(file), true) = (file, output) {
                ends.push((End::Output(stream), file.as_fd(), PollFlags::POLLIN));
            }
        }
        ends
    }

    /// Receives the next status message from the process. At end of file, closes the channel and returns `None`.
    pub(super) fn next_note(&mut self) -> io::Result<Option<Note>> {
        let Some(channel) = &self.channel else { return Ok(None) };
        let mut buffer = [0; NOTE_BYTES_MAX];
        let (length, fd) = process::receive_message(channel, &mut buffer)?;
        if length == 0 {
            self.channel = None;
            self.send_pending_signals();
            return Ok(None);
        }
        if let Some(master) = fd {
            self.take_terminal(master)?;
        }
        Ok(Some(serde_json::from_slice(&buffer[..length])?))
    }

    fn take_terminal(&mut self, master: OwnedFd) -> io::Result<()> {
        let master = nonblocking(master)?;
        if let Some((rows, columns)) = self.size {
            pty::set_size(&master, rows, columns)?;
        }
        self.input = Input::Open(master.try_clone()?);
        self.stdout = Some(master);
        Ok(())
    }

    /// Sets the socket for the process's status messages to non-blocking mode, so that [`Task::next_note`] returns `WouldBlock`
    /// instead of waiting.
    pub(super) fn do_not_wait_for_notes(&self) -> io::Result<()> {
        self.channel.as_ref().map_or(Ok(()), set_nonblocking)
    }

    /// Returns the socket on which the process sends status messages, if it is still open.
    pub(super) fn channel(&self) -> Option<BorrowedFd<'_>> {
        self.channel.as_ref().map(AsFd::as_fd)
    }

    pub(super) fn has_channel(&self) -> bool {
        self.channel.is_some()
    }

    pub(super) fn runs(&self) -> bool {
        self.channel.is_none() && self.failure.is_none()
    }

    /// Passes a mount namespace to the init process of a container with a user namespace.
    pub(super) fn send_mounts(&self, mounts: File) -> io::Result<()> {
        process::send_message(self.channel().ok_or(io::ErrorKind::BrokenPipe)?, &[0], Some(&mounts.into()))
    }

    /// Instructs init to execute its program. Repeated calls have no effect.
    pub(super) fn start(&mut self) -> io::Result<()> {
        if !self.is_start_requested {
            self.channel.as_ref().map_or(Ok(()), |channel| process::send_message(channel, START, None))?;
            self.is_start_requested = true;
        }
        Ok(())
    }

    /// Defers a signal until the program is running. Duplicate signals are merged, as the kernel does for pending signals.
    pub(super) fn signal_when_it_runs(&mut self, number: i32) {
        self.pending_signals.insert(number);
    }

    fn send_pending_signals(&mut self) {
        let pending = std::mem::take(&mut self.pending_signals);
        if self.runs() {
            for number in pending {
                // This fails only if the process has already exited.
                let _ = process::send_signal(self.pid, number);
            }
        }
    }

    /// Queues data for the process's standard input.
    pub(super) fn type_in(&mut self, bytes: &[u8]) {
        if !self.close_when_written && !matches!(self.input, Input::Closed) {
            self.queue.extend(bytes);
            self.write_input();
        }
    }

    /// Closes the process's standard input once the queued data is written. Does nothing if the process has a terminal.
    pub(super) fn close_input(&mut self) {
        if !self.tty {
            self.close_when_written = true;
            self.write_input();
        }
    }

    pub(super) fn takes_input(&self) -> bool {
        self.queue.len() < INPUT_BYTES_MAX
    }

    /// Writes as much queued input as possible without blocking.
    pub(super) fn write_input(&mut self) {
        let Input::Open(file) = &mut self.input else { return };

        while !self.queue.is_empty() {
            match file.write(self.queue.as_slices().0) {
                Ok(length) => drop(self.queue.drain(..length)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // All readers have closed the pipe or terminal.
                Err(_) => {
                    self.queue.clear();
                    self.close_when_written = true;
                }
            }
        }

        if self.close_when_written {
            self.input = Input::Closed;
        }
    }

    /// Performs one read from an output stream. Returns `None` if no output is available. Closes the stream at end of file.
    pub(super) fn read_output(&mut self, stream: Stream) -> Option<Vec<u8>> {
        let end = match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        };

        let mut buffer = vec![0; READ_BYTES];
        loop {
            match end.as_mut()?.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                // EIO means that all processes have closed the terminal.
                Ok(0) | Err(_) => {
                    *end = None;
                    return None;
                }
                Ok(length) => {
                    buffer.truncate(length);
                    return Some(buffer);
                }
            }
        }
    }

    /// Reads the remaining output of a process that has exited.
    pub(super) fn read_rest(&mut self) -> Vec<(Stream, Vec<u8>)> {
        let mut rest = Vec::new();
        for stream in [Stream::Stdout, Stream::Stderr] {
            let reads = std::iter::from_fn(|| self.read_output(stream)).take(LAST_READS_MAX);
            rest.extend(reads.map(|bytes| (stream, bytes)));
        }
        rest
    }

    /// Sets the terminal size. If the terminal is not open yet, the size is applied when it is opened.
    pub(super) fn resize(&mut self, rows: u16, columns: u16) {
        self.size = Some((rows, columns));
        if let (true, Some(master)) = (self.tty, &self.stdout) {
            // This fails only if the terminal was hung up.
            let _ = pty::set_size(master, rows, columns);
        }
    }

    /// Marks an exec as detached, so that it keeps running when its client disconnects.
    pub(super) fn detach(&mut self) {
        self.is_detached = true;
    }

    /// Handles the disconnection of an exec's client. Unless the client had detached, the exec's terminal is hung up. An exec
    /// without a terminal keeps running, with its input closed and its output discarded.
    pub(super) fn leave(&mut self) {
        self.is_left = true;
        if self.is_detached {
            return;
        }
        self.close_input();
        if self.tty {
            self.input = Input::Closed;
            self.stdout = None;
            self.hang_up();
        }
    }

    /// Sends SIGHUP to the exec, unless its client has detached.
    pub(super) fn hang_up(&self) {
        if !self.is_detached {
            // This fails only if the process has already exited.
            let _ = self.signal(libc::SIGHUP);
        }
    }

    /// Sends a signal to the task's process group, as a terminal does. If the process is not yet a group leader, signals only the
    /// process.
    pub(super) fn signal(&self, number: i32) -> io::Result<()> {
        process::send_signal(Pid::from_raw(-self.pid.as_raw()), number)
            .or_else(|_| process::send_signal(self.pid, number))
    }

    pub(super) fn kill(&self) {
        // This fails only if the process has already exited.
        let _ = process::send_signal(self.pid, libc::SIGKILL);
        let _ = waitpid(self.pid, None);
    }
}

fn nonblocking(fd: OwnedFd) -> io::Result<File> {
    set_nonblocking(&fd)?;
    Ok(File::from(fd))
}

fn set_nonblocking(fd: &OwnedFd) -> io::Result<()> {
    fcntl(fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(())
}
