//! Packet capture for a guest, which has no interface on the host that a packet socket could listen on.
//!
//! While a capture runs, workers copy each frame into a socket pair. The socket's buffer limits the queue, and a worker shares no
//! lock with the capture's reader, which runs at a low priority.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, recvmsg, sendmsg, setsockopt, socketpair, sockopt,
};
use vswitch_datapath::forward::coalesce;
use vswitch_proto::wire::vnet_hdr::HEADER_BYTES;
use vswitch_sys::lock;
use vswitch_sys::packet::{ReceivedFrame, VNET_BYTES};

/// Size of a capture's queue. Without privileges, `net.core.wmem_max` limits it.
const QUEUE_BYTES: usize = 4 << 20;

/// Maximum number of slices in a record. A frame that was coalesced from a tunnel has the most slices, one for each segment.
const PIECES_MAX: usize = 4 + coalesce::SEGMENTS_MAX;

#[derive(Debug)]
struct Queue {
    sender: OwnedFd,
    losses: AtomicU32,
}

/// The running captures of one device.
#[derive(Debug, Default, Clone)]
pub(super) struct Captures(Arc<Queues>);

#[derive(Debug, Default)]
struct Queues {
    all: ArcSwap<Vec<Arc<Queue>>>,
    /// Whether `all` is not empty. This flag is cheaper to read.
    has_any: AtomicBool,
    /// Held while the other fields are changed.
    changing: Mutex<()>,
}

impl Captures {
    pub(super) fn start(&self) -> io::Result<Capture> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let (sender, receiver) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags)?;
        setsockopt(&sender, sockopt::SndBufForce, &QUEUE_BYTES)
            .or_else(|_| setsockopt(&sender, sockopt::SndBuf, &QUEUE_BYTES))?;
        let queue = Arc::new(Queue { sender, losses: AtomicU32::new(0) });
        self.change(|all| all.push(Arc::clone(&queue)));
        Ok(Capture { receiver, queue, captures: self.clone() })
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Arc<Queue>>)) {
        let _changing = lock(&self.0.changing);
        let mut all = Vec::clone(&self.0.all.load());
        change(&mut all);
        self.0.has_any.store(!all.is_empty(), Relaxed);
        self.0.all.store(Arc::new(all));
    }

    #[inline]
    pub(super) fn are_running(&self) -> bool {
        self.0.has_any.load(Relaxed)
    }

    /// Copies a virtio-net header and a frame, which consists of `start` and `rest`, to each capture.
    #[cold]
    pub(super) fn record(
        &self,
        is_from_guest: bool,
        header: &[u8; HEADER_BYTES],
        start: &[u8],
        rest: &[IoSlice<'_>],
    ) {
        let at_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        let at = at_ns.to_ne_bytes();
        let direction = [u8::from(is_from_guest)];
        let first = [&at[..], &direction, &header[..VNET_BYTES], start].map(IoSlice::new);
        let mut record = [IoSlice::new(&[]); PIECES_MAX];
        record.iter_mut().zip(first.iter().chain(rest)).for_each(|(to, piece)| *to = *piece);
        for queue in self.0.all.load().iter() {
            if sendmsg::<()>(queue.sender.as_raw_fd(), &record, &[], MsgFlags::MSG_NOSIGNAL, None).is_err() {
                queue.losses.fetch_add(1, Relaxed);
            }
        }
    }
}

/// A running capture of a guest's frames. It is used like a [`PacketSocket`](vswitch_sys::packet::PacketSocket), and ends when it
/// is dropped.
#[derive(Debug)]
pub struct Capture {
    receiver: OwnedFd,
    queue: Arc<Queue>,
    captures: Captures,
}

impl Capture {
    /// Receives the next frame into `buffer`, preceded by a virtio-net header of [`VNET_BYTES`] bytes.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no frame is queued.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
        let mut prefix = [0; 9];
        let mut parts = [IoSliceMut::new(&mut prefix), IoSliceMut::new(buffer)];
        let bytes = recvmsg::<()>(self.as_raw_fd(), &mut parts, None, MsgFlags::MSG_TRUNC)?.bytes;
        let [at @ .., direction] = prefix;
        Ok(ReceivedFrame {
            bytes: bytes - prefix.len(),
            at: Duration::from_nanos(u64::from_ne_bytes(at)),
            is_outgoing: direction != 0,
            vlan_tag: None,
        })
    }

    /// Returns the number of frames dropped since the last call because the queue was full.
    pub fn take_losses(&self) -> u32 {
        self.queue.losses.swap(0, Relaxed)
    }

    /// Stops queuing new frames. The frames that are already queued can still be received.
    pub fn stop(&self) {
        self.captures.change(|all| all.retain(|queue| !Arc::ptr_eq(queue, &self.queue)));
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.stop();
    }
}

impl AsFd for Capture {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.receiver.as_fd()
    }
}

impl AsRawFd for Capture {
    fn as_raw_fd(&self) -> RawFd {
        self.receiver.as_raw_fd()
    }
}
