//! The control thread of a device. It makes one connection at a time, serves it until it ends, and records the reason.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, connect, getsockopt, listen, setsockopt, socket,
    sockopt,
};
use nix::sys::stat::Mode;
use vswitch_sys::liveness::ProcessHandle;
use vswitch_sys::lock;

use super::close_reason::CloseReason;
use super::stream::{StreamReader, StreamWriter};
use super::vhost_user::Connection;
use super::{BACKLOG, Channel, Protocol, Shared, Socket, State, Status, readable, wake};

/// Pause before dialing again, and after a violation.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Pause after a guest has blocked a worker. It limits the share of the worker's time that a guest can waste by doing that again.
const BLOCKED_PAUSE: Duration = Duration::from_secs(2);

struct Control {
    shared: Arc<Shared>,
    socket: Socket,
}

/// Serves connections until the device is dropped.
pub(super) fn run(shared: Arc<Shared>, protocol: Protocol, socket: Socket) {
    let control = Control { shared, socket };
    while !control.shared.is_removed.load(Relaxed) {
        let reason = match control.connect() {
            Ok(Some(stream)) => {
                let stream = Arc::new(stream);
                match control.serve(protocol, &stream) {
                    CloseReason::LinkDown => {
                        control.wait_for_carrier(stream);
                        continue;
                    }
                    reason => reason,
                }
            }
            Ok(None) => continue,
            Err(reason) => reason,
        };

        control.record(&reason);
        match reason {
            CloseReason::Blocked => control.pause(BLOCKED_PAUSE),
            CloseReason::HungUp if matches!(control.socket, Socket::Listen(_)) => {}
            _ => control.pause(RETRY_PAUSE),
        }
    }
}

impl Control {
    /// Waits for a connection. Returns `None` if the attempt must be repeated.
    fn connect(&self) -> Result<Option<UnixStream>, CloseReason> {
        match &self.socket {
            Socket::Listen(listener) => match listener.accept() {
                Ok((stream, _)) => Ok(Some(stream)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait(Some(listener.as_fd()), None);
                    Ok(None)
                }
                Err(error) => Err(CloseReason::Connect(error)),
            },
            Socket::Dial { path, owner } => {
                let stream = dial(path, *owner)?;
                if stream.is_none() {
                    self.pause(RETRY_PAUSE);
                }
                Ok(stream)
            }
        }
    }

    /// Serves a connection until it must be closed.
    fn serve(&self, protocol: Protocol, stream: &Arc<UnixStream>) -> CloseReason {
        self.shared.has_seen_mac.store(false, Relaxed);
        {
            let mut status = lock(&self.shared.status);
            let Status { connections, violations, last_violation, last_close, .. } =
                std::mem::take(&mut *status);
            let state = State::Connected;
            let connections = connections + 1;
            *status =
                Status { state, connections, violations, last_violation, last_close, ..Status::default() };
        }

        let Err(reason) = match protocol {
            Protocol::VhostUser => self.serve_vhost_user(stream),
            Protocol::Stream => self.serve_stream(stream),
        };

        // The channels are freed after their locks are released.
        let _from_guest = std::mem::take(&mut *lock(&self.shared.from_guest));
        let _to_guest = std::mem::take(&mut *lock(&self.shared.to_guest));
        // A forked child may briefly hold the socket open, which would keep it in the set. A vhost-user socket is not a member.
        let _ = self.shared.epoll.delete(&**stream);
        reason
    }

    /// Closes a connection to take the guest's carrier away, and opens no new one until the carrier returns or the guest's
    /// process exits. The next process is served until its rings run, because QEMU does not start a guest before it has a
    /// connection.
    ///
    /// QEMU prints errors for each connection that is closed, and freezes the guest while a connection is open but not served. A
    /// listening socket's queue is therefore kept full, so that QEMU's next attempt waits in `connect`, in a background thread.
    fn wait_for_carrier(&self, stream: Arc<UnixStream>) {
        let listener = match &self.socket {
            Socket::Listen(listener) => Some(listener),
            Socket::Dial { .. } => None,
        };
        let placeholder = listener.and_then(fill_queue);
        let process = ProcessHandle::open_any(pid_of(&stream)).map(|found| found.map(ProcessHandle::into_fd));
        drop(stream);
        self.record(&CloseReason::LinkDown);

        let mut has_exited = matches!(process, Ok(None));
        // A process in another PID namespace cannot be watched.
        let process = process.ok().flatten();
        while !has_exited && !self.shared.has_carrier.load(Relaxed) && !self.shared.is_removed.load(Relaxed) {
            has_exited = self.wait(process.as_ref().map(AsFd::as_fd), None);
        }

        if let Some(listener) = listener {
            drop(placeholder.map(|_| listener.accept()));
            // This cannot fail for a socket that already listens.
            let _ = Backlog::new(BACKLOG).and_then(|backlog| listen(listener, backlog));
        }
    }

    fn serve_vhost_user(&self, stream: &UnixStream) -> Result<Infallible, CloseReason> {
        let mut connection = Connection::new(&self.shared, stream);
        loop {
            let is_readable = self.wait(Some(stream.as_fd()), None);
            self.check()?;
            if is_readable {
                connection.read()?;
            }
            if !self.shared.has_carrier.load(Relaxed) && lock(&self.shared.status).state == State::Running {
                return Err(CloseReason::LinkDown);
            }
        }
    }

    fn serve_stream(&self, stream: &Arc<UnixStream>) -> Result<Infallible, CloseReason> {
        // Otherwise, a worker's read would discard out-of-band data and close any file descriptors that came with it.
        setsockopt(&**stream, sockopt::OobInline, &true)?;
        self.shared.epoll.add(&**stream, readable())?;
        let writer = StreamWriter::new(Arc::clone(stream));
        let reader = StreamReader::new(Arc::clone(stream));
        lock(&self.shared.to_guest).channel = Channel::Stream(writer);
        lock(&self.shared.from_guest).channel = Channel::Stream(reader);
        lock(&self.shared.status).state = State::Running;
        wake(&self.shared.wake_worker);
        // The worker reports the end of the stream after it has read the last frame.
        loop {
            self.wait(None, None);
            self.check()?;
        }
    }

    /// Fails if the device was dropped, or if a worker has found a channel unusable.
    fn check(&self) -> Result<(), CloseReason> {
        if self.shared.is_removed.load(Relaxed) {
            return Err(CloseReason::Removed);
        }
        let failure = lock(&self.shared.from_guest).failure.take();
        failure.or_else(|| lock(&self.shared.to_guest).failure.take()).map_or(Ok(()), Err)
    }

    fn record(&self, reason: &CloseReason) {
        let text = Some(reason.to_string());
        let mut status = lock(&self.shared.status);
        status.state = State::Disconnected;
        if reason.is_violation() {
            status.violations += 1;
            status.last_violation.clone_from(&text);
        }

        let is_repeated = std::mem::replace(&mut status.last_close, text) == status.last_close;
        let is_first = status.violations == 1;
        drop(status);

        // A guest that keeps reconnecting must not fill the log.
        if reason.is_violation() && is_first {
            tracing::warn!(socket = ?self.socket, "disconnected a virtual machine: {reason}");
        } else if !is_repeated {
            tracing::debug!(socket = ?self.socket, "a virtual machine is disconnected: {reason}");
        }
    }

    /// Waits until the time has passed or the device is dropped.
    fn pause(&self, time: Duration) {
        let end = Instant::now() + time;
        while !self.shared.is_removed.load(Relaxed)
            && let Some(rest) = end.checked_duration_since(Instant::now())
        {
            self.wait(None, Some(rest));
        }
    }

    /// Waits until the thread is woken, the time has passed or a descriptor is readable. Returns whether it is readable.
    fn wait(&self, descriptor: Option<BorrowedFd<'_>>, time: Option<Duration>) -> bool {
        let wake = &self.shared.wake_control;
        let all = std::iter::once(wake.as_fd()).chain(descriptor);
        let mut polled: Vec<_> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let timeout = PollTimeout::from(time.map(|time| time.as_millis() as u16 + 1));
        // Every caller repeats the wait after an error such as EINTR.
        let _ = poll(&mut polled, timeout);
        if polled[0].any() == Some(true) {
            let _ = wake.read();
        }
        polled.get(1).and_then(PollFd::any) == Some(true)
    }
}

/// Shortens a socket's queue to one connection, and fills it. Returns `None` if another client is already waiting there.
fn fill_queue(listener: &UnixListener) -> Option<UnixStream> {
    listen(listener, Backlog::new(0).ok()?).ok()?;
    dial(listener.local_addr().ok()?.as_pathname()?, None).ok()?
}

/// Returns the peer's process ID, or 0 if it is unknown.
fn pid_of(stream: &UnixStream) -> i32 {
    getsockopt(stream, sockopt::PeerCredentials).map_or(0, |peer| peer.pid())
}

/// Connects to a guest's socket without blocking. Returns `None` if the guest is not listening.
///
/// The file is checked before the connection is made. Otherwise, a user who can replace it could make the daemon connect to any
/// socket on the host.
fn dial(path: &Path, owner: Option<u32>) -> Result<Option<UnixStream>, CloseReason> {
    let file = match open(path, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(Errno::ENOENT) => return Ok(None),
        Err(errno) => return Err(CloseReason::Connect(errno.into())),
    };

    let metadata = file.metadata()?;
    if !metadata.file_type().is_socket() || owner.is_some_and(|owner| owner != metadata.uid()) {
        return Err(CloseReason::ForeignSocket);
    }

    let address = UnixAddr::new(format!("/proc/thread-self/fd/{}", file.as_raw_fd()).as_str())?;
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    match connect(socket.as_raw_fd(), &address) {
        Ok(()) => Ok(Some(socket.into())),
        Err(Errno::ECONNREFUSED | Errno::EAGAIN) => Ok(None),
        Err(errno) => Err(CloseReason::Connect(errno.into())),
    }
}
