//! Notifications about the interfaces in a network namespace.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send, socket,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use vswitch_sys::netns::NetNs;

/// Length of `struct nlmsghdr` and `struct ifinfomsg`.
const HEADER_BYTES: usize = 32;
/// Number of bytes that are read of each message. The MTU is among the first few attributes.
const MESSAGE_BYTES: usize = 256;

/// Maximum number of netlink messages read in one batch.
const MESSAGES_MAX: usize = 1024;
/// Time to wait before reading again when more than `MESSAGES_MAX` messages were queued.
const FLOOD_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);

/// The settings of an interface that a [`LinkWatch`] reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkState {
    pub is_up: bool,
    pub mtu: u32,
}

/// Reports when an interface is brought up or down, or gets another MTU. The watch keeps the interface's network namespace alive.
#[derive(Debug)]
pub struct LinkWatch {
    socket: AsyncFd<OwnedFd>,
    index: u32,
    reported: Option<LinkState>,
}

impl LinkWatch {
    /// Watches the interface with this index. Blocks for a moment, and must be called on a thread of a tokio runtime.
    #[expect(deprecated, reason = "the socket is owned, so it cannot be closed while it is watched")]
    pub fn open(ns: &NetNs, index: u32) -> io::Result<LinkWatch> {
        let socket = AsyncFd::with_interest(subscribe(ns)?, Interest::READABLE)?;
        let watch = LinkWatch { socket, index, reported: None };
        watch.request_state()?;
        Ok(watch)
    }

    /// Returns the state of the interface. The first call returns immediately, and later calls wait for a change.
    ///
    /// # Errors
    /// ENODEV when the interface has been deleted or moved to another namespace.
    pub async fn next(&mut self) -> io::Result<LinkState> {
        loop {
            let mut guard = self.socket.readable().await?;
            let (newest, has_lost_messages) = self.drain()?;
            guard.clear_ready();
            if has_lost_messages {
                // Pause, so that a container that floods the netlink socket with notifications cannot monopolize a runtime
                // thread.
                tokio::time::sleep(FLOOD_PAUSE).await;
                self.request_state()?;
            } else if let Some(state) = newest.filter(|_| newest != self.reported) {
                self.reported = newest;
                return Ok(state);
            }
        }
    }

    /// Reads the queued messages. Returns the latest interface state that they report, and whether any messages were lost or left
    /// unread.
    fn drain(&self) -> io::Result<(Option<LinkState>, bool)> {
        let mut newest = None;
        let has_lost_messages = read_messages(self.socket.get_ref(), |message| {
            newest = state_in(message, self.index)?.or(newest);
            Ok(())
        })?;
        Ok((newest, has_lost_messages))
    }

    /// Requests the interface's current state from the kernel. The reply has the same format as a notification.
    fn request_state(&self) -> io::Result<()> {
        let mut request = [0; HEADER_BYTES];
        request[..4].copy_from_slice(&(HEADER_BYTES as u32).to_ne_bytes());
        request[4..6].copy_from_slice(&libc::RTM_GETLINK.to_ne_bytes());
        request[6..8].copy_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
        request[20..24].copy_from_slice(&self.index.to_ne_bytes());
        send(self.socket.as_raw_fd(), &request, MsgFlags::empty())?;
        Ok(())
    }
}

impl AsFd for LinkWatch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Tells which interfaces in a namespace have changed in any way, or were deleted. It keeps the namespace alive.
#[derive(Debug)]
pub struct LinkChanges(OwnedFd);

impl LinkChanges {
    pub fn open(ns: &NetNs) -> io::Result<LinkChanges> {
        subscribe(ns).map(LinkChanges)
    }

    /// Returns the indexes of the interfaces that have changed since the last call, or `None` if any of them may have. Never blocks.
    pub fn take(&self) -> Option<Vec<u32>> {
        let mut changed = Vec::new();
        let has_lost_messages = read_messages(&self.0, |message| {
            changed.push(index_in(message));
            Ok(())
        });
        matches!(has_lost_messages, Ok(false)).then_some(changed)
    }
}

/// Opens a nonblocking socket that receives the notifications about all interfaces in a namespace.
fn subscribe(ns: &NetNs) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket =
        ns.run(|| socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute))??;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, libc::RTMGRP_LINK as u32))?;
    Ok(socket)
}

/// Passes each queued message to `handle`, and returns whether any messages were lost or left unread.
fn read_messages(
    socket: &OwnedFd,
    mut handle: impl FnMut(&[u8; MESSAGE_BYTES]) -> io::Result<()>,
) -> io::Result<bool> {
    let mut has_lost_messages = false;
    for _ in 0..MESSAGES_MAX {
        let mut message = [0; MESSAGE_BYTES];
        match recv(socket.as_raw_fd(), &mut message, MsgFlags::empty()) {
            Ok(_) => handle(&message)?,
            Err(Errno::ENOBUFS) => has_lost_messages = true,
            Err(Errno::EINTR) => {}
            Err(Errno::EAGAIN) => return Ok(has_lost_messages),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

fn index_in(message: &[u8; MESSAGE_BYTES]) -> u32 {
    u32::from_ne_bytes(message.as_chunks::<4>().0[5])
}

/// Returns the state that a message reports for the interface with this index, or `None` if the message is about something else.
fn state_in(message: &[u8; MESSAGE_BYTES], index: u32) -> io::Result<Option<LinkState>> {
    let words = message.as_chunks::<4>().0;
    let kind = u16::from_ne_bytes([message[4], message[5]]);
    if i32::from(kind) == libc::NLMSG_ERROR {
        return Err(io::Error::from_raw_os_error(i32::from_ne_bytes(words[4]).wrapping_neg()));
    }

    // A bridge sends the same types of messages about its ports, with its own address family.
    if i32::from(message[16]) != libc::AF_UNSPEC || index_in(message) != index {
        return Ok(None);
    }

    match kind {
        libc::RTM_NEWLINK => {
            let is_up = i32::from_ne_bytes(words[6]) & libc::IFF_UP != 0;
            Ok(Some(LinkState { is_up, mtu: mtu_in(&words[HEADER_BYTES / 4..]).unwrap_or(0) }))
        }
        libc::RTM_DELLINK => Err(Errno::ENODEV.into()),
        _ => Ok(None),
    }
}

/// Finds the MTU among the attributes of a message, which may be truncated.
fn mtu_in(mut attributes: &[[u8; 4]]) -> Option<u32> {
    loop {
        let [length @ .., kind_0, kind_1] = *attributes.first()?;
        if u16::from_ne_bytes([kind_0, kind_1]) == libc::IFLA_MTU {
            return attributes.get(1).copied().map(u32::from_ne_bytes);
        }
        attributes = attributes.get(usize::from(u16::from_ne_bytes(length)).div_ceil(4).max(1)..)?;
    }
}
