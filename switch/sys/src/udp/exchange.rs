//! Support for UDP and ICMP sockets that proxy a container's traffic: socket options that mirror the container's packets, and the
//! socket error queue (IP_RECVERR, ip(7)).

use std::io;
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use super::control::{Controls, FOR_FAILURE};
use super::{SocketName, no_header, set_option};

/// Enables the socket's error queue, so that [`next_failure`] can read errors about sent datagrams.
pub fn keep_failures(socket: impl AsFd, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        set_option(socket, libc::SOL_IPV6, libc::IPV6_RECVERR, 1)
    } else {
        set_option(socket, libc::SOL_IP, libc::IP_RECVERR, 1)
    }
}

/// Makes [`super::receive`] report the local address that each datagram was sent to.
pub fn report_local_addresses(socket: impl AsFd, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        set_option(socket, libc::SOL_IPV6, libc::IPV6_RECVPKTINFO, 1)
    } else {
        set_option(socket, libc::SOL_IP, libc::IP_PKTINFO, 1)
    }
}

/// Makes [`super::receive`] report the IPv4 type of service or IPv6 traffic class of each datagram.
pub fn report_traffic_classes(socket: impl AsFd, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        set_option(socket, libc::SOL_IPV6, libc::IPV6_RECVTCLASS, 1)
    } else {
        set_option(socket, libc::SOL_IP, libc::IP_RECVTOS, 1)
    }
}

/// Disables automatic flow labels, so that an IPv6 socket sends packets with flow label 0.
pub fn disable_flow_labels(socket: impl AsFd) -> io::Result<()> {
    set_option(socket, libc::SOL_IPV6, libc::IPV6_AUTOFLOWLABEL, 0)
}

/// Sets the IPv4 TTL or IPv6 hop limit of outgoing packets. `hops` must be between 1 and 255.
pub fn set_hops(socket: impl AsFd, is_ipv6: bool, hops: u8) -> io::Result<()> {
    if is_ipv6 {
        set_option(socket, libc::SOL_IPV6, libc::IPV6_UNICAST_HOPS, hops.into())
    } else {
        set_option(socket, libc::SOL_IP, libc::IP_TTL, hops.into())
    }
}

/// Restores the host's default TTL or hop limit.
pub fn reset_hops(socket: impl AsFd, is_ipv6: bool) -> io::Result<()> {
    if is_ipv6 {
        set_option(socket, libc::SOL_IPV6, libc::IPV6_UNICAST_HOPS, -1)
    } else {
        set_option(socket, libc::SOL_IP, libc::IP_TTL, -1)
    }
}

/// Sets whether a socket may fragment packets. If it may not, IPv4 packets have the Don't Fragment bit set, and sending a
/// datagram that exceeds the path MTU fails with EMSGSIZE.
pub fn set_may_fragment(socket: impl AsFd, is_ipv6: bool, may_fragment: bool) -> io::Result<()> {
    if is_ipv6 {
        let value = if may_fragment { libc::IPV6_PMTUDISC_DONT } else { libc::IPV6_PMTUDISC_DO };
        set_option(socket, libc::SOL_IPV6, libc::IPV6_MTU_DISCOVER, value)
    } else {
        let value = if may_fragment { libc::IP_PMTUDISC_DONT } else { libc::IP_PMTUDISC_DO };
        set_option(socket, libc::SOL_IP, libc::IP_MTU_DISCOVER, value)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Failure {
    /// Destination of the failed datagram. Some locally generated errors omit the port.
    pub destination: SocketAddr,
    pub errno: i32,
    /// ICMP message that reported the error, or `None` for a locally generated error.
    pub report: Option<IcmpReport>,
    /// The path MTU if the error is EMSGSIZE. Otherwise, the meaning depends on the ICMP message.
    pub info: u32,
    /// Number of bytes of the failed datagram that were copied to the buffer. The copy starts at the payload for UDP, and at the
    /// ICMP header for ICMP.
    pub bytes: usize,
}

/// ICMP error message that was received for a sent datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IcmpReport {
    pub kind: u8,
    pub code: u8,
    pub reporter: IpAddr,
}

/// Removes and returns the oldest error in a socket's error queue. This also clears the pending error that the next call on the
/// socket would return.
///
/// # Errors
/// Returns EAGAIN if the error queue is empty.
pub fn next_failure(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<Failure> {
    let mut name = SocketName::zeroed();
    let mut controls = Controls::<FOR_FAILURE>::new();
    let mut slice = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };

    let mut header = no_header();
    header.msg_name = (&raw mut name).cast();
    header.msg_namelen = size_of::<SocketName>() as libc::socklen_t;
    header.msg_iov = &raw mut slice;
    header.msg_iovlen = 1;
    let (room, room_bytes) = controls.room();
    (header.msg_control, header.msg_controllen) = (room, room_bytes as _);

    let flags = libc::MSG_ERRQUEUE | libc::MSG_DONTWAIT;
    // SAFETY: the header points to an address, an iovec over the buffer and a control buffer, each with its correct length. All
    // of them outlive the call, and nothing else borrows them.
    let bytes = unsafe { libc::recvmsg(socket.as_fd().as_raw_fd(), &raw mut header, flags) };
    if bytes < 0 {
        return Err(io::Error::last_os_error());
    }

    let mut found = controls.read(header.msg_controllen).filter(|(level, kind, _)| {
        matches!((*level, *kind), (libc::SOL_IP, libc::IP_RECVERR) | (libc::SOL_IPV6, libc::IPV6_RECVERR))
    });
    let failure = found.next().and_then(|(_, _, data)| read_failure(data));
    let (errno, report, info) = failure.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;

    let bytes = (bytes as usize).min(buffer.len());
    Ok(Failure { destination: name.address(), errno, report, info, bytes })
}

/// Parses a `struct sock_extended_err` (include/uapi/linux/errqueue.h) and the reporter's address that follows it.
fn read_failure(data: &[u8]) -> Option<(i32, Option<IcmpReport>, u32)> {
    const ERROR_BYTES: usize = size_of::<libc::sock_extended_err>();
    let (error, reporter) = data.split_first_chunk::<ERROR_BYTES>()?;
    let number = |at: usize| u32::from_ne_bytes([error[at], error[at + 1], error[at + 2], error[at + 3]]);

    let family = i32::from(u16::from_ne_bytes(*reporter.first_chunk()?));
    // The IP address is at different offsets in `sockaddr_in` and `sockaddr_in6`.
    let reporter: IpAddr = if family == libc::AF_INET6 {
        Ipv6Addr::from(*reporter.get(mem::offset_of!(libc::sockaddr_in6, sin6_addr)..)?.first_chunk::<16>()?)
            .into()
    } else {
        Ipv4Addr::from(*reporter.get(mem::offset_of!(libc::sockaddr_in, sin_addr)..)?.first_chunk::<4>()?)
            .into()
    };

    let is_icmp = matches!(error[4], libc::SO_EE_ORIGIN_ICMP | libc::SO_EE_ORIGIN_ICMP6);
    let report =
        is_icmp.then(|| IcmpReport { kind: error[5], code: error[6], reporter: reporter.to_canonical() });
    Some((number(0) as i32, report, number(8)))
}
