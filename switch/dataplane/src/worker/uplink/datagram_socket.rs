//! Sockets of this host that send datagrams for containers.

use std::io::{self, IoSlice};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::sys::socket::sockopt::{Ipv6V6Only, RcvBuf, RcvBufForce};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, getsockname, getsockopt, setsockopt, socket,
};

use vswitch_datapath::forward::DropReason;
use vswitch_datapath::frame::{DATAGRAMS_MAX, SEND_BYTES_MAX};
use vswitch_datapath::gateway::packet::{HOPS, Packet};
use vswitch_sys::udp::{self, Failure};

/// Requested size of a socket's receive buffer, bytes: what comes while its worker serves others.
const BUFFER_BYTES: usize = 1 << 20;

/// Most errors that are taken from a socket at once.
const FAILURES_MAX: usize = 64;

/// Largest part of a datagram that is repeated in an error to its container.
pub(super) const QUOTED_BYTES: usize = 512;

/// Errors that a socket had.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Failures {
    count: usize,
    /// MTU of the path, if this host has refused a datagram for its length.
    pub(super) mtu: Option<u32>,
}

impl Failures {
    /// Whether there were any, so that the next call on the socket may succeed.
    pub(super) fn are_some(self) -> bool {
        self.count > 0
    }

    /// Whether there may be more.
    pub(super) fn are_cut(self) -> bool {
        self.count == FAILURES_MAX
    }
}

/// The reason to count for a datagram that a socket of this host did not take.
pub(super) fn refusal(error: &io::Error) -> DropReason {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::ENOBUFS) => DropReason::EgressFull,
        // A rule of this host's firewall, or a broadcast address of its networks.
        Some(libc::EPERM | libc::EACCES) => DropReason::EgressDenied,
        _ => DropReason::EgressUnreachable,
    }
}

/// A socket that sends datagrams of a container, with the IP options of the container's last packet.
pub(super) struct DatagramSocket {
    fd: OwnedFd,
    is_ipv6: bool,
    /// Whether a socket of IPv6 serves IPv4, too.
    is_dual: bool,
    /// Bound to a loopback address, so that no other host can be reached.
    is_loopback: bool,
    /// Time to live, or hop limit. At first that of the host, for which [`HOPS`] stands.
    hops: u8,
    may_fragment: Option<bool>,
    /// UDP port that it sends from; 0 for ICMP.
    port: u16,
}

impl DatagramSocket {
    /// Opens a UDP socket on one of these ports, or on one that the kernel chooses.
    pub(super) fn open_udp(
        is_ipv6: bool,
        ports: impl IntoIterator<Item = u16>,
    ) -> io::Result<DatagramSocket> {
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

    /// Takes over a socket that clients of a published port send to.
    pub(super) fn published(socket: UdpSocket) -> io::Result<DatagramSocket> {
        socket.set_nonblocking(true)?;
        let local = socket.local_addr()?;
        udp::report_local_addresses(&socket, local.is_ipv6())?;
        let is_dual = local.is_ipv6() && !getsockopt(&socket, Ipv6V6Only)?;
        if is_dual {
            udp::keep_failures(&socket, false)?;
        }
        let socket = DatagramSocket::exchange(socket.into(), local.is_ipv6())?;
        Ok(DatagramSocket { is_dual, is_loopback: local.ip().is_loopback(), port: local.port(), ..socket })
    }

    fn exchange(socket: OwnedFd, is_ipv6: bool) -> io::Result<DatagramSocket> {
        // Without either of them only speed is lost.
        let _ = udp::coalesce_received(&socket);
        if setsockopt(&socket, RcvBufForce, &BUFFER_BYTES).is_err() {
            let _ = setsockopt(&socket, RcvBuf, &BUFFER_BYTES);
        }
        if is_ipv6 {
            // The eBPF programs that may carry the flow later cannot compute the kernel's label, and a flow must keep one label.
            udp::disable_flow_labels(&socket)?;
        }
        DatagramSocket::new(socket, is_ipv6)
    }

    /// Takes over a non-blocking datagram socket.
    pub(super) fn new(socket: OwnedFd, is_ipv6: bool) -> io::Result<DatagramSocket> {
        udp::keep_failures(&socket, is_ipv6)?;
        Ok(DatagramSocket {
            fd: socket,
            is_ipv6,
            is_dual: false,
            is_loopback: false,
            hops: HOPS,
            may_fragment: None,
            port: 0,
        })
    }

    /// Address of this host that it sends from, as far as that is fixed.
    pub(super) fn local_address(&self) -> Option<SocketAddr> {
        let name = getsockname::<SockaddrStorage>(self.fd.as_raw_fd()).ok()?;
        let ipv4 = name.as_sockaddr_in().map(|name| SocketAddr::V4((*name).into()));
        ipv4.or_else(|| name.as_sockaddr_in6().map(|name| SocketAddr::V6((*name).into())))
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.is_ipv6
    }

    /// Whether it can send to this address.
    pub(super) fn reaches(&self, ip: IpAddr) -> bool {
        (self.is_ipv6 == ip.is_ipv6() || self.is_dual) && (!self.is_loopback || ip.is_loopback())
    }

    /// Gives the next datagrams the hop limit and the fragmentation of the container's packet. The gateway is a hop.
    pub(super) fn adopt_ip_options(&mut self, packet: &Packet<'_>) {
        let hops = if packet.hops == HOPS { HOPS } else { packet.hops.saturating_sub(1).max(1) };
        // The options exist on every socket, and the values are valid.
        let is_ipv6 = self.is_ipv6 && !(self.is_dual && packet.destination.is_ipv4());
        if self.is_dual {
            // Each version of IP has its own options.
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

    /// Sends a datagram, or several of `segment_bytes` bytes each, from an address of this host or from the one that the kernel
    /// chooses.
    pub(super) fn send(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        payload: &[u8],
        segment_bytes: Option<u16>,
    ) -> io::Result<()> {
        let to = match to {
            // A socket for both families names IPv4 addresses in this way.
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
            // Neither the kernel nor the device can cut it, or the segments exceed the MTU: they have errors of their own.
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

    /// Reads errors from the socket, and passes those that ICMP has reported to `relay`, with the beginning of the datagram.
    pub(super) fn take_failures(&self, mut relay: impl FnMut(&Failure, &[u8])) -> Failures {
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
    pub(super) fn send_message(&self, message: &[IoSlice<'_>]) -> io::Result<()> {
        udp::send_connected(&self.fd, message)
    }
}

impl AsFd for DatagramSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
