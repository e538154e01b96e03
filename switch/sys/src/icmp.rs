//! Sockets for ICMP echo: unprivileged ping sockets (`ping_group_range`, icmp(7)), with raw sockets as a fallback.
#![expect(unsafe_code, reason = "filters of raw sockets are structures")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EchoSocketKind {
    /// Ping socket. The kernel chooses the echo identifier and delivers only replies with that identifier.
    Ping,
    /// Raw socket. It can send any echo identifier and receives all replies from the host that it is connected to. With IPv4,
    /// received packets include the IP header, and the caller must compute the checksum of sent packets.
    Raw,
}

/// Opens a non-blocking socket for ICMP echo requests and replies.
///
/// # Errors
/// If neither kind of socket is permitted, returns the raw socket's error, which is EPERM without CAP_NET_RAW.
pub fn open_echo(is_ipv6: bool) -> io::Result<(OwnedFd, EchoSocketKind)> {
    let (family, protocol) = if is_ipv6 {
        (AddressFamily::Inet6, SockProtocol::IcmpV6)
    } else {
        (AddressFamily::Inet, SockProtocol::Icmp)
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    if let Ok(ping) = socket(family, SockType::Datagram, flags, protocol) {
        return Ok((ping, EchoSocketKind::Ping));
    }
    let raw = socket(family, SockType::Raw, flags, protocol)?;
    pass_only_answers(&raw, is_ipv6)?;
    Ok((raw, EchoSocketKind::Raw))
}

/// Sets a filter so that a raw socket receives only echo replies. ICMP errors still reach its error queue.
fn pass_only_answers(socket: impl AsFd, is_ipv6: bool) -> io::Result<()> {
    /// ICMP_FILTER from include/uapi/linux/icmp.h.
    const ICMP_FILTER: libc::c_int = 1;
    /// ICMPV6_FILTER from include/uapi/linux/icmpv6.h.
    const ICMPV6_FILTER: libc::c_int = 1;
    const ECHO_REPLY: usize = 0;
    const ECHO_REPLY_V6: usize = 129;

    // Each set bit blocks one ICMP type.
    let mut blocked = [u32::MAX; 8];
    let (level, name, passing, bytes) = if is_ipv6 {
        (libc::SOL_ICMPV6, ICMPV6_FILTER, ECHO_REPLY_V6, size_of_val(&blocked))
    } else {
        (libc::SOL_RAW, ICMP_FILTER, ECHO_REPLY, size_of::<u32>())
    };
    blocked[passing / 32] &= !(1 << (passing % 32));

    // SAFETY: the kernel reads `bytes` bytes from the array, which is at least that large and outlives the call.
    let result = unsafe {
        let fd = socket.as_fd().as_raw_fd();
        libc::setsockopt(fd, level, name, blocked.as_ptr().cast(), bytes as libc::socklen_t)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
