//! The parts of a vhost-user device that touch a guest's memory and file descriptors.
//!
//! The guest and its process are untrusted, and can change the shared memory at any time.
//!
//! # Invariants
//! 1. No reference to guest memory leaves this module. Callers get copies, so a guest cannot change a frame after it was checked.
//! 2. Every index and descriptor is checked after it was read, and only the checked copy is used.
//! 3. The work for one frame is bounded.
//! 4. A guest cannot crash the process by truncating its memory ([`GuestMemory`]), or stop a thread by blocking its eventfd
//!    ([`Notifier`]).

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

mod memory;
mod notifier;
mod virtqueue;

pub use memory::{GuestMemory, MapError, SharedRegion};
pub use notifier::Notifier;
pub use virtqueue::{GuestFrame, Layout, RingError, Virtqueue};

/// Maximum number of file descriptors in a message (SCM_MAX_FD). The kernel would close any that do not fit into the buffer, and
/// closing a descriptor can block.
const DESCRIPTORS_MAX: usize = 253;

/// Receives bytes from a Unix socket without blocking, and appends all file descriptors that came with them to `descriptors`.
/// Returns the number of bytes, which is 0 at end of file.
pub fn receive(socket: impl AsFd, buffer: &mut [u8], descriptors: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let received = recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, flags)?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed) = message {
            descriptors.extend(passed);
        }
    }
    Ok(received.bytes)
}
