//! AF_XDP sockets, which exchange frames with one queue of an interface through shared rings. The crate `xdp` implements the rings.
#![expect(unsafe_code, reason = "the crate `xdp` does not tie the lifetime of a packet to its memory")]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Mutex;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, getsockopt, send, setsockopt, sockopt};
use xdp::nic::NicIndex;
use xdp::slab::{Slab, StackSlab};
use xdp::socket::{SocketError, XdpSocketBuilder};
use xdp::umem::UmemCfgBuilder;
use xdp::{RingConfigBuilder, Umem, WakableRings};

use crate::lock;

/// Length of the longest frame. Each buffer is a page of 4 KiB, of which the kernel reserves 256 bytes.
pub const FRAME_BYTES_MAX: usize = 3840;

/// Number of buffers for each direction.
const BUFFERS: u32 = 1024;

/// Number of frames that the kernel sends in one system call, unless the driver supports zero-copy mode.
const FRAMES_PER_CALL: u32 = 32;

/// A socket that is bound to a queue. It uses zero-copy mode if the driver supports that.
pub struct XdpSocket {
    socket: xdp::socket::XdpSocket,
    queue: Mutex<Queue>,
}

/// Each buffer is in one of the rings or is free. No packet outlives the call that creates it.
struct Queue {
    rings: WakableRings,
    memory: Umem,
}

impl XdpSocket {
    /// Opens a socket for a queue of an interface. Only a socket with `can_send` has buffers for sending.
    ///
    /// # Errors
    /// Returns EBUSY if the queue has a socket already. The kernel releases a queue shortly after its socket was closed.
    pub fn bind(interface: u32, queue: u32, can_send: bool) -> io::Result<XdpSocket> {
        let frame_count = if can_send { 2 * BUFFERS } else { BUFFERS };
        let layout = UmemCfgBuilder { frame_count, ..UmemCfgBuilder::default() };
        let mut memory = Umem::map(layout.build().map_err(io::Error::other)?)?;

        // The kernel may return a buffer before it frees the buffer's previous entry, so the rings need spare entries.
        let size = 2 * BUFFERS;
        let sizes =
            RingConfigBuilder { rx_count: size, tx_count: size, fill_count: size, completion_count: size };
        // With wakable rings, a driver in zero-copy mode sleeps instead of polling for more buffers.
        let mut builder = XdpSocketBuilder::new().map_err(cause)?;
        let (mut rings, flags) =
            builder.build_wakable_rings(&memory, sizes.build().map_err(io::Error::other)?).map_err(cause)?;

        // SAFETY: the ring and the memory belong to the same socket, and are dropped together.
        unsafe { rings.fill_ring.enqueue(&mut memory, BUFFERS as usize, false) }?;

        let socket = builder.bind(NicIndex::new(interface), queue, flags).map_err(cause)?;
        let socket = XdpSocket { socket, queue: Mutex::new(Queue { rings, memory }) };
        // Without zero-copy mode, frames count toward the send buffer until the card has sent them.
        setsockopt(&socket, sockopt::SndBufForce, &(BUFFERS as usize * FRAME_BYTES_MAX))?;
        Ok(socket)
    }

    /// Calls `each` with the received frames, until there are no more or it returns false.
    pub fn receive(&self, mut each: impl FnMut(&[u8]) -> bool) {
        let Queue { rings, memory } = &mut *lock(&self.queue);
        let Some(ring) = &mut rings.rx_ring else { return };
        let mut packets = StackSlab::<1>::new();
        let mut count = 0;
        let mut wants_more = true;
        // SAFETY: the ring refers to `memory`, and each packet is freed before the next one is taken.
        while wants_more && unsafe { ring.recv(memory, &mut packets) } == 1 {
            let packet = packets.pop_back().expect("one packet was received");
            wants_more = each(&packet);
            memory.free_packet(packet);
            count += 1;
        }
        // SAFETY: as in `bind`. Only the call that wakes the driver can fail, which happens while the interface is down.
        let _ = unsafe { rings.fill_ring.enqueue(memory, count, true) };
    }

    /// Queues a frame, which consists of `start` and `rest`, for [`XdpSocket::flush`].
    ///
    /// # Errors
    /// Returns EAGAIN if all buffers are in use, and EMSGSIZE if the frame is longer than [`FRAME_BYTES_MAX`].
    pub fn send(&self, start: &[u8], rest: &[IoSlice<'_>]) -> Result<(), Errno> {
        let Queue { rings, memory } = &mut *lock(&self.queue);
        let ring = rings.tx_ring.as_mut().ok_or(Errno::EAGAIN)?;
        rings.completion_ring.dequeue(memory, BUFFERS as usize);

        // SAFETY: the packet is queued or freed before this function returns.
        let mut packet = unsafe { memory.alloc() }.ok_or(Errno::EAGAIN)?;
        let mut pieces = std::iter::once(start).chain(rest.iter().map(|piece| &**piece));
        if pieces.any(|piece| packet.append(piece).is_err()) {
            memory.free_packet(packet);
            return Err(Errno::EMSGSIZE);
        }

        let mut packets = StackSlab::<1>::new();
        packets.push_front(packet);
        // SAFETY: the packet is in `memory`, which belongs to the ring's socket. Without a wakeup, the call cannot fail.
        let _ = unsafe { ring.send(&mut packets, false) };

        let Some(unsent) = packets.pop_back() else { return Ok(()) };
        memory.free_packet(unsent);
        Err(Errno::EAGAIN)
    }

    /// Makes the kernel send the queued frames. Returns false if the interface is busy, so that this must be repeated.
    pub fn flush(&self) -> bool {
        // EBUSY means that the interface has dropped a frame. Other errors last until the interface is up again.
        let is_done = |_| {
            let sent = send(self.socket.as_raw_fd(), &[], MsgFlags::MSG_DONTWAIT);
            !matches!(sent, Err(Errno::EAGAIN | Errno::EBUSY | Errno::EINTR))
        };
        (0..=BUFFERS / FRAMES_PER_CALL).any(is_done)
    }

    /// Returns whether the kernel has unbound the socket since the last call. It does so when the interface leaves its namespace.
    pub fn was_unbound(&self) -> bool {
        getsockopt(self, sockopt::SocketError) != Ok(0)
    }
}

impl AsFd for XdpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: `socket` owns the descriptor.
        unsafe { BorrowedFd::borrow_raw(self.socket.as_raw_fd()) }
    }
}

impl std::fmt::Debug for XdpSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("XdpSocket").field(&self.as_fd()).finish()
    }
}

fn cause(error: SocketError) -> io::Error {
    match error {
        SocketError::SocketCreation(inner)
        | SocketError::Bind(inner)
        | SocketError::SetSockOpt { inner, .. }
        | SocketError::GetSockOpt { inner, .. }
        | SocketError::RingMap { inner, .. } => inner,
    }
}
