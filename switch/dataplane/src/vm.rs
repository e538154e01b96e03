//! Ports for virtual machines and DPDK programs, which connect through a Unix socket instead of a network interface.
//!
//! # Theory of operation
//! A [`VmDevice`] lasts as long as its port, while connections come and go. Each device has a control thread (`control.rs`) that
//! accepts or dials connections and does everything that can block. For vhost-user, that includes reading the messages and mapping
//! the guest's memory (`vhost_user.rs`). The thread then installs a *channel* for each direction, which is either a virtqueue in
//! shared memory (`ring.rs`) or the socket itself (`stream.rs`). Workers use only the channels.
//!
//! The worker that reads the port waits on one epoll descriptor, which contains the descriptor of the current connection. The
//! worker therefore does not notice a reconnection. It copies frames into its own memory (`burst.rs`) before it forwards them.
//!
//! Any worker may send to the port. A frame is copied to the channel at once, but the guest is notified only when the worker
//! flushes the device at the end of its burst.
//!
//! # Invariants
//! 1. The control thread locks a channel only to install it, remove it or read its state.
//! 2. A worker never unmaps memory or closes a connection. It marks the channel as failed and wakes the control thread.
//! 3. Invalid input from a guest closes that guest's connection and has no other effect.

use std::io::{self, IoSlice};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::eventfd::{EfdFlags, EventFd};
use vswitch_datapath::budget::Readiness;
use vswitch_datapath::frame;
use vswitch_proto::id::MacAddr;
use vswitch_proto::wire::vnet_hdr::HEADER_BYTES;
use vswitch_sys::lock;
use vswitch_sys::ring::SharedFd;

use capture::Captures;
use ring::Ring;

pub use capture::Capture;
// These types are public only for the fuzz target `stream_socket`.
#[doc(hidden)]
pub use {
    burst::Burst,
    close_reason::CloseReason,
    stream::{StreamReader, StreamWriter},
};

mod burst;
mod capture;
mod close_reason;
mod control;
mod ring;
mod stream;
mod vhost_user;

/// Length of the queue of a listening socket.
pub const BACKLOG: i32 = 8;

/// Maximum time for which dropping a device waits for its control thread.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum number of frames in a batch for a ring. A batch prefetches only its own buffers, so a very short one would wait for them.
const BATCH_MIN: usize = 3;

/// The virtio-net header and the bytes of each of several frames.
pub(crate) trait Frames<'f>:
    ExactSizeIterator<Item = (&'f [u8; HEADER_BYTES], &'f [u8])> + Clone
{
}

impl<'f, I: ExactSizeIterator<Item = (&'f [u8; HEADER_BYTES], &'f [u8])> + Clone> Frames<'f> for I {}

/// How frames travel between a guest and the switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// The guest shares its memory and its virtio rings with the switch.
    VhostUser,
    /// Each frame is sent through the socket, after its length as a big-endian 32-bit number.
    Stream,
}

/// The source of a device's connections.
#[derive(Debug)]
pub enum Socket {
    /// The guest connects to this socket. Further clients wait until the current one has disconnected.
    Listen(UnixListener),
    /// The device connects to a socket that the guest has created. The path must not end in a symbolic link. If `owner` is set, the
    /// socket file must belong to that user.
    Dial { path: PathBuf, owner: Option<u32> },
}

/// The state of a device's connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Disconnected,
    /// A vhost-user front end is connected, but the guest's driver has not started its rings.
    Connected,
    /// Frames can be exchanged.
    Running,
}

/// Information about a device for troubleshooting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    pub state: State,
    /// Number of connections so far.
    pub connections: u64,
    /// Number of connections that were closed because of invalid input.
    pub violations: u64,
    /// The reason why the last of those connections was closed.
    pub last_violation: Option<String>,
    /// The reason why the last connection was closed, or why a connection could not be made.
    pub last_close: Option<String>,
    /// Whether the guest's driver has started, but its process has not shared the guest's memory.
    pub lacks_shared_memory: bool,
    /// Whether the guest is configured with several pairs of queues. Only the first pair carries frames.
    pub has_several_queues: bool,
    /// The source address of the guest's frames, if it has not been seen to use its own address on this connection.
    pub wrong_mac: Option<MacAddr>,
}

/// The reason why a frame was not sent to a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendError {
    Disconnected,
    Full,
    /// The guest does not accept the frame's partial checksum or segmentation offload.
    Offload,
}

/// One direction of a connection. `S` is the reading or writing half of a stream.
#[derive(Debug)]
enum Channel<S> {
    Closed,
    Ring(Ring),
    Stream(S),
}

/// A channel and the state that workers keep with it.
#[derive(Debug)]
#[repr(align(64))]
struct Direction<S> {
    channel: Channel<S>,
    /// Whether a worker has found the channel unusable. No worker uses the channel afterward.
    has_failed: bool,
    /// The reason for the failure, until the control thread takes it.
    failure: Option<CloseReason>,
}

impl<S> Default for Direction<S> {
    fn default() -> Direction<S> {
        Direction { channel: Channel::Closed, has_failed: false, failure: None }
    }
}

/// The state that the workers share with the control thread.
#[derive(Debug)]
struct Shared {
    from_guest: Mutex<Direction<StreamReader>>,
    to_guest: Mutex<Direction<StreamWriter>>,
    /// The descriptors that signal work for the port's worker. All are edge-triggered, so their events are never collected.
    epoll: Epoll,
    /// A member of `epoll` that makes the worker check the device.
    wake_worker: EventFd,
    wake_control: EventFd,
    /// Whether a thread has sent frames and will flush the device.
    is_flush_due: AtomicBool,
    has_carrier: AtomicBool,
    is_removed: AtomicBool,
    /// Whether a frame with the guest's own source address has arrived on this connection.
    has_seen_mac: AtomicBool,
    status: Mutex<Status>,
}

impl Shared {
    /// Runs `work` on a channel that has not failed. If `work` fails, the control thread closes the connection.
    #[inline]
    fn with_channel<S, T>(
        &self,
        direction: &Mutex<Direction<S>>,
        work: impl FnOnce(&mut Channel<S>) -> Result<T, CloseReason>,
    ) -> Option<T> {
        let Direction { channel, has_failed, failure } = &mut *lock(direction);
        if *has_failed {
            return None;
        }
        let fail = |reason| {
            (*has_failed, *failure) = (true, Some(reason));
            wake(&self.wake_control);
        };
        work(channel).map_err(fail).ok()
    }
}

pub(crate) fn wake(event: &EventFd) {
    // The write fails only if the counter overflows, which would take centuries.
    let _ = event.write(1);
}

/// The device of a port that a virtual machine connects to. Dropping it closes its sockets, but does not remove the socket file.
#[derive(Debug)]
pub struct VmDevice {
    shared: Arc<Shared>,
    /// A duplicate of the epoll descriptor, for the I/O engine.
    descriptor: SharedFd,
    mac: MacAddr,
    captures: Captures,
    /// A channel that the control thread closes when it ends.
    stopped: Mutex<Receiver<()>>,
}

impl VmDevice {
    /// Creates a device and starts its control thread. `mac` is the address that the guest is expected to use.
    pub fn open(protocol: Protocol, socket: Socket, mac: MacAddr) -> io::Result<VmDevice> {
        if let Socket::Listen(listener) = &socket {
            listener.set_nonblocking(true)?;
        }

        let event = || EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK);
        let shared = Arc::new(Shared {
            from_guest: Mutex::default(),
            to_guest: Mutex::default(),
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            wake_worker: event()?,
            wake_control: event()?,
            is_flush_due: false.into(),
            has_carrier: true.into(),
            is_removed: false.into(),
            has_seen_mac: false.into(),
            status: Mutex::default(),
        });
        shared.epoll.add(&shared.wake_worker, readable())?;
        let descriptor = Arc::new(shared.epoll.0.try_clone()?);

        let (is_running, stopped) = mpsc::channel();
        let for_thread = Arc::clone(&shared);
        thread::Builder::new().name("vswitch-vm".into()).spawn(move || {
            control::run(for_thread, protocol, socket);
            drop(is_running);
        })?;
        Ok(VmDevice { shared, descriptor, mac, captures: Captures::default(), stopped: stopped.into() })
    }

    pub(crate) fn status(&self) -> Status {
        lock(&self.shared.status).clone()
    }

    pub(crate) fn capture(&self) -> io::Result<Capture> {
        self.captures.start()
    }

    /// Returns the descriptor that becomes readable when the port's worker must call `receive` and `flush`.
    pub(crate) fn descriptor(&self) -> &SharedFd {
        &self.descriptor
    }

    pub(crate) fn wake_worker(&self) {
        wake(&self.shared.wake_worker);
    }

    /// Sets the carrier. A vhost-user guest loses its carrier when its connection is closed. A stream cannot signal the carrier.
    pub(crate) fn set_carrier(&self, has_carrier: bool) {
        self.shared.has_carrier.store(has_carrier, Relaxed);
        wake(&self.shared.wake_control);
    }

    /// Replaces the contents of `burst` with frames from the guest. Returns [`Readiness::Drained`] if nothing has arrived.
    #[inline]
    pub(crate) fn receive(&self, burst: &mut Burst) -> Readiness {
        burst.clear();
        let received = self.shared.with_channel(&self.shared.from_guest, |channel| match channel {
            Channel::Closed => Ok(Readiness::Drained),
            Channel::Ring(ring) => ring.receive(burst),
            Channel::Stream(stream) => stream.receive(burst),
        });
        let Some(readiness) = received else {
            burst.clear();
            return Readiness::Drained;
        };

        if !self.shared.has_seen_mac.load(Relaxed) {
            self.check_source(burst);
        }
        if self.captures.are_running() {
            for (header, frame) in burst.frames().filter_map(<[u8]>::split_first_chunk) {
                self.captures.record(true, header, frame, &[]);
            }
        }
        readiness
    }

    fn check_source(&self, burst: &Burst) {
        let sources = || burst.frames().filter_map(frame::addresses).map(|(_, source)| source);
        let Some(first) = sources().next() else { return };
        let is_own = sources().any(|source| source == self.mac);
        lock(&self.shared.status).wrong_mac = (!is_own).then_some(first);
        self.shared.has_seen_mac.store(is_own, Relaxed);
    }

    /// Whether the guest's frames are in shared memory, so that checking for them needs no system call.
    pub(crate) fn is_pollable(&self) -> bool {
        matches!(lock(&self.shared.from_guest).channel, Channel::Ring(_))
    }

    /// Asks the guest to signal its next frame. Returns [`Readiness::Ready`] if a frame has already arrived.
    pub(crate) fn prepare_to_sleep(&self) -> Readiness {
        let readiness = self.shared.with_channel(&self.shared.from_guest, |channel| match channel {
            Channel::Ring(ring) => ring.prepare_to_sleep(),
            Channel::Closed | Channel::Stream(_) => Ok(Readiness::Drained),
        });
        readiness.unwrap_or(Readiness::Drained)
    }

    /// Queues a frame for the guest. The first of `pieces` must begin with the whole virtio-net header. The device must be flushed
    /// afterward; see [`VmDevice::claim_flush`].
    #[inline]
    pub(crate) fn send(&self, pieces: &[IoSlice<'_>]) -> Result<(), SendError> {
        let (first, rest) = pieces.split_first().expect("a frame has a header");
        let (header, start) = first.split_first_chunk().expect("the header is in one piece");
        let send = |channel: &mut _| self.send_to(channel, header, start, rest);
        let sent = self.shared.with_channel(&self.shared.to_guest, send);
        sent.unwrap_or(Err(SendError::Disconnected))
    }

    /// Queues frames like [`VmDevice::send`] until one is refused, and returns the number of queued frames.
    #[inline]
    pub(crate) fn send_all<'f>(&self, frames: impl Frames<'f>) -> usize {
        let mut count = 0;
        self.shared.with_channel(&self.shared.to_guest, |channel| {
            if let Channel::Ring(ring) = channel
                && frames.len() >= BATCH_MIN
                && !self.captures.are_running()
            {
                count = ring.send_batch(frames.clone())?;
            }
            if count == frames.len() {
                return Ok(());
            }

            for (header, frame) in frames.skip(count) {
                if self.send_to(channel, header, frame, &[])?.is_err() {
                    break;
                }
                count += 1;
            }
            Ok(())
        });
        count
    }

    #[inline(always)]
    fn send_to(
        &self,
        channel: &mut Channel<StreamWriter>,
        header: &[u8; HEADER_BYTES],
        start: &[u8],
        rest: &[IoSlice<'_>],
    ) -> Result<Result<(), SendError>, CloseReason> {
        let sent = match channel {
            Channel::Closed => Err(SendError::Disconnected),
            Channel::Ring(ring) => ring.send(header, start, rest)?,
            Channel::Stream(stream) => stream.send(header, start, rest, &self.shared.epoll)?,
        };
        if sent.is_ok() && self.captures.are_running() {
            self.captures.record(false, header, start, rest);
        }
        Ok(sent)
    }

    /// Returns true if the caller, which has sent a frame, must flush the device. Otherwise a flush is already due.
    #[inline]
    pub(crate) fn claim_flush(&self) -> bool {
        // The channel's lock orders these accesses. If two threads both claim the flush, the device is flushed twice.
        let is_first = !self.shared.is_flush_due.load(Relaxed);
        if is_first {
            self.shared.is_flush_due.store(true, Relaxed);
        }
        is_first
    }

    /// Passes the queued frames to the guest and interrupts it. Only workers may call this; see `Notifier::notify`.
    pub(crate) fn flush(&self) {
        self.shared.is_flush_due.store(false, Relaxed);
        self.shared.with_channel(&self.shared.to_guest, |channel| match channel {
            Channel::Closed => Ok(()),
            Channel::Ring(ring) => ring.publish(),
            Channel::Stream(stream) => stream.flush(&self.shared.epoll),
        });
    }
}

impl Drop for VmDevice {
    fn drop(&mut self) {
        self.shared.is_removed.store(true, Relaxed);
        wake(&self.shared.wake_control);
        // A guest can delay its control thread, for example with a descriptor that is slow to close.
        let _ = lock(&self.stopped).recv_timeout(STOP_TIMEOUT);
    }
}

/// Returns the event with which a descriptor is added to a device's epoll set.
pub(crate) fn readable() -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, 0)
}
