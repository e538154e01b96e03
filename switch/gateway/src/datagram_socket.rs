//! Host sockets that send UDP datagrams and ICMP messages on behalf of containers.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::sys::socket::sockopt::{Ipv6V6Only, RcvBuf, RcvBufForce};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, getsockname, getsockopt, setsockopt, socket,
};
use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::packet::{HOPS, Packet};
use vswitch_datapath::frame::{DATAGRAMS_MAX, SEND_BYTES_MAX};
use vswitch_sys::udp::{self, Failure};

/// Requested size of a socket's receive buffer, in bytes. It holds the data that arrives while the worker serves other flows.
const BUFFER_BYTES: usize = 1 << 20;

/// Maximum number of errors read from a socket's error queue at once.
const FAILURES_MAX: usize = 64;

/// Maximum number of payload bytes quoted in an ICMP error to a container.
pub(crate) const QUOTED_BYTES: usize = 512;

/// Summary of the errors read from a socket's error queue.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Failures {
    count: usize,
    /// The path MTU, if the host rejected a datagram as too large.
    pub(crate) mtu: Option<u32>,
}

impl Failures {
    /// Whether any errors were read. If so, retrying the failed socket call may succeed.
    pub fn any(self) -> bool {
        self.count > 0
    }

    /// Whether the read limit was reached, so more errors may be queued.
    pub fn is_truncated(self) -> bool {
        self.count == FAILURES_MAX
    }
}

/// Maps a send error of a host socket to a drop reason.
pub(crate) fn refusal(error: &io::Error) -> DropReason {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ENOBUFS) => DropReason::EgressFull,
        // The host's firewall blocked the datagram, or the destination is a broadcast address of a host network.
        Some(libc::EPERM | libc::EACCES) => DropReason::EgressDenied,
        _ => DropReason::EgressUnreachable,
    }
}

/// A host socket that sends a container's datagrams. Its TTL and Don't Fragment options are derived from the most recent packet
/// that the container sent.
pub(crate) struct DatagramSocket {
    fd: OwnedFd,
    is_ipv6: bool,
    /// Whether this is a dual-stack IPv6 socket, which also handles IPv4.
    is_dual: bool,
    /// The address that the socket is bound to, unless it uses all of the host's addresses.
    bound: Option<IpAddr>,
    /// Current TTL or hop limit. The initial value, [`HOPS`], represents the host's default.
    hops: u8,
    may_fragment: Option<bool>,
    /// Local UDP port, or 0 for ICMP.
    port: u16,
}

impl DatagramSocket {
    /// Opens a UDP socket on the first free port in `ports`, or on an ephemeral port if none is free.
    pub fn open_udp(is_ipv6: bool, ports: impl IntoIterator<Item = u16>) -> io::Result<DatagramSocket> {
        let family = if is_ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(family, SockType::Datagram, flags, None)?;
        if is_ipv6 {
            setsockopt(&socket, Ipv6V6Only, &true)?;
        }
        let any: IpAddr = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let take = |port| bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any, port)));
        if !ports.into_iter().any(|port| take(port).is_ok()) {
            take(0)?;
        }
        let socket = DatagramSocket::exchange(socket, is_ipv6)?;
        let port = socket.local_address().map_or(0, |address| address.port());
        Ok(DatagramSocket { port, ..socket })
    }

    /// Wraps the socket of a published UDP port.
    pub fn published(socket: UdpSocket) -> io::Result<DatagramSocket> {
        socket.set_nonblocking(true)?;
        let local = socket.local_addr()?;
        udp::report_local_addresses(&socket, local.is_ipv6())?;
        // The socket may have been in use before, also by another daemon.
        udp::reset_hops(&socket, local.is_ipv6())?;
        let is_dual = local.is_ipv6() && !getsockopt(&socket, Ipv6V6Only)?;
        if is_dual {
            udp::keep_failures(&socket, false)?;
        }
        let socket = DatagramSocket::exchange(socket.into(), local.is_ipv6())?;
        let bound = Some(local.ip()).filter(|ip| !ip.is_unspecified());
        Ok(DatagramSocket { is_dual, bound, port: local.port(), ..socket })
    }

    fn exchange(socket: OwnedFd, is_ipv6: bool) -> io::Result<DatagramSocket> {
        // GRO only improves performance, so ignore errors.
        let _ = udp::coalesce_received(&socket);
        if is_ipv6 {
            // Disable automatic flow labels. A flow must keep one label, and the eBPF programs that may take over the flow cannot
            // compute the kernel's label.
            udp::disable_flow_labels(&socket)?;
        }
        DatagramSocket::new(socket, is_ipv6)
    }

    /// Wraps a non-blocking datagram socket.
    pub fn new(socket: OwnedFd, is_ipv6: bool) -> io::Result<DatagramSocket> {
        // Without root, the buffer is limited to net.core.rmem_max.
        if setsockopt(&socket, RcvBufForce, &BUFFER_BYTES).is_err() {
            let _ = setsockopt(&socket, RcvBuf, &BUFFER_BYTES);
        }

        udp::keep_failures(&socket, is_ipv6)?;
        Ok(DatagramSocket {
            fd: socket,
            is_ipv6,
            is_dual: false,
            bound: None,
            hops: HOPS,
            may_fragment: None,
            port: 0,
        })
    }

    /// Returns the socket's local address. The IP address is unspecified unless the socket is bound to one.
    pub fn local_address(&self) -> Option<SocketAddr> {
        let name = getsockname::<SockaddrStorage>(self.fd.as_raw_fd()).ok()?;
        let ipv4 = name.as_sockaddr_in().map(|name| SocketAddr::V4((*name).into()));
        ipv4.or_else(|| name.as_sockaddr_in6().map(|name| SocketAddr::V6((*name).into())))
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn is_ipv6(&self) -> bool {
        self.is_ipv6
    }

    /// Whether the socket is bound to one of the host's addresses.
    pub fn is_bound(&self) -> bool {
        self.bound.is_some()
    }

    /// Whether the socket can send to this address.
    pub fn reaches(&self, ip: IpAddr) -> bool {
        let is_loopback = self.bound.is_some_and(|bound| bound.is_loopback());
        (self.is_ipv6 == ip.is_ipv6() || self.is_dual) && (!is_loopback || ip.is_loopback())
    }

    /// Applies the hop limit and the Don't Fragment setting of a container's packet to subsequent datagrams. The gateway counts
    /// as one hop.
    pub fn adopt_ip_options(&mut self, packet: &Packet<'_>) {
        let hops = if packet.hops == HOPS { HOPS } else { packet.hops.saturating_sub(1).max(1) };
        // Errors are not expected, because every socket has these options and the values are valid.
        let is_ipv6 = self.is_ipv6 && !(self.is_dual && packet.destination.is_ipv4());
        if self.is_dual {
            // IPv4 and IPv6 have separate options, so a dual-stack socket cannot use the cached values.
            (self.hops, self.may_fragment) = (0, None);
        }

        if hops != self.hops && udp::set_hops(&self.fd, is_ipv6, hops).is_ok() {
            self.hops = hops;
        }
        if self.may_fragment != Some(packet.may_fragment)
            && udp::set_may_fragment(&self.fd, is_ipv6, packet.may_fragment).is_ok()
        {
            self.may_fragment = Some(packet.may_fragment);
        }
    }

    /// Sends one datagram, or several datagrams of `segment_bytes` bytes each. If `from` is `None`, the kernel chooses the source
    /// address.
    pub fn send(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        payload: &[u8],
        segment_bytes: Option<u16>,
    ) -> io::Result<()> {
        let to = match to {
            // A dual-stack socket needs an IPv4-mapped address.
            SocketAddr::V4(to) if self.is_ipv6 => {
                SocketAddrV6::new(to.ip().to_ipv6_mapped(), to.port(), 0, 0).into()
            }
            to => to,
        };

        let send = |payload: &[u8], segment_bytes| {
            let slices = [IoSlice::new(payload)];
            match from {
                Some(from) => udp::send_from(&self.fd, from, to, &slices, segment_bytes),
                None => udp::send(&self.fd, to, &slices, segment_bytes),
            }
        };

        let Some(each) = segment_bytes.filter(|each| payload.len() > usize::from(*each)) else {
            return send(payload, None);
        };

        let each = usize::from(each);
        let at_once = (SEND_BYTES_MAX / each).clamp(1, DATAGRAMS_MAX);
        for group in payload.chunks(at_once * each) {
            let sent = send(group, Some(each as u16));
            // These errors mean that GSO is unsupported or that the segments exceed the MTU. Send the datagrams individually, so
            // that each gets its own result.
            let is_refused =
                |e: &io::Error| matches!(e.raw_os_error(), Some(libc::EIO | libc::EINVAL | libc::EMSGSIZE));
            if sent.as_ref().is_err_and(is_refused) {
                group.chunks(each).try_for_each(|payload| send(payload, None))?;
            } else {
                sent?;
            }
        }

        Ok(())
    }

    /// Reads the socket's error queue. Calls `relay` for each ICMP error, with the start of the datagram that caused it.
    pub fn read_errors(&self, mut relay: impl FnMut(&Failure, &[u8])) -> Failures {
        let mut failures = Failures::default();
        let mut quoted = [0; QUOTED_BYTES];
        while failures.count < FAILURES_MAX
            && let Ok(failure) = udp::next_failure(&self.fd, &mut quoted)
        {
            failures.count += 1;
            match failure.report {
                Some(_) => relay(&failure, &quoted[..failure.bytes]),
                None if failure.errno == libc::EMSGSIZE => failures.mtu = Some(failure.info),
                None => {}
            }
        }
        failures
    }

    /// Sends an ICMP message to the host that the socket is connected to.
    pub fn send_message(&self, message: &[IoSlice<'_>]) -> io::Result<()> {
        udp::send_connected(&self.fd, message)
    }
}

impl AsFd for DatagramSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
