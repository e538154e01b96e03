//! IP packets as a whole, and the way that this host's packets take (raw(7), rtnetlink(7)).

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, netlink, sendto, socket_with, sockopt,
};

use crate::netlink::{REQUEST, ask, attribute, encode};

/// Send buffer of a [`PacketSender`], bytes. A packet occupies it while it waits for ARP or in a qdisc, so with the default size a few hundred
/// connections to dead addresses would hold up all others.
const SEND_BUFFER_BYTES: usize = 32 << 20;

/// Number of the routing table that is used unless a rule selects another.
pub const MAIN_TABLE: u32 = 254;

/// Length of `struct rtmsg`.
pub const ROUTE_HEADER_BYTES: usize = 12;

/// Sockets that send packets with their own IP headers. The host's firewall sees them as its own.
#[derive(Debug)]
pub struct PacketSender {
    ipv4: OwnedFd,
    /// `None` if the kernel has no IPv6.
    ipv6: Option<OwnedFd>,
}

impl PacketSender {
    /// # Errors
    /// EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<PacketSender> {
        let open = |family| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW))?;
            // In a user namespace, the default size has to do.
            let _ = sockopt::set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES);
            io::Result::Ok(socket)
        };
        Ok(PacketSender { ipv4: open(AddressFamily::INET)?, ipv6: open(AddressFamily::INET6).ok() })
    }

    /// Sends a packet. The kernel completes the checksum of an IPv4 header.
    ///
    /// # Errors
    /// Those of sendto(2); EPERM if the host's firewall drops it.
    pub fn send(&self, packet: &[u8], to: IpAddr) -> io::Result<()> {
        sendto(self.socket(to)?, packet, SendFlags::empty(), &SocketAddr::new(to, 0))?;
        Ok(())
    }

    /// Sends a packet by the route for a source address of this host. The kernel ignores the header when it looks for a route.
    ///
    /// # Errors
    /// Those of [`PacketSender::send`]; also if the host does not have the address.
    pub fn send_from(&self, packet: &[u8], from: IpAddr, to: IpAddr) -> io::Result<()> {
        let (socket, to) = (self.socket(to)?.as_raw_fd(), SockaddrStorage::from(SocketAddr::new(to, 0)));
        let send = |source| sendmsg(socket, &[IoSlice::new(packet)], &[source], MsgFlags::empty(), Some(&to));
        let (ipv4, ipv6);
        send(match from {
            IpAddr::V4(ip) => {
                let address = libc::in_addr { s_addr: u32::from_ne_bytes(ip.octets()) };
                ipv4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: address };
                ControlMessage::Ipv4PacketInfo(&ipv4)
            }
            IpAddr::V6(ip) => {
                ipv6 =
                    libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: ip.octets() }, ipi6_ifindex: 0 };
                ControlMessage::Ipv6PacketInfo(&ipv6)
            }
        })?;
        Ok(())
    }

    fn socket(&self, to: IpAddr) -> io::Result<&OwnedFd> {
        let socket = if to.is_ipv4() { Some(&self.ipv4) } else { self.ipv6.as_ref() };
        Ok(socket.ok_or(io::ErrorKind::Unsupported)?)
    }
}

/// Asks the kernel about routes and policies. It answers at once.
#[derive(Debug)]
pub struct Routes {
    routes: OwnedFd,
    /// `None` if the kernel has no IPsec.
    policies: Option<OwnedFd>,
}

/// The way of packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Index of the interface by which they leave.
    pub interface: u32,
    /// Number of the table that has the route.
    pub table: u32,
    /// Describes what the route has beyond one ordinary next hop, if anything.
    pub special_feature: Option<&'static str>,
}

impl Route {
    /// Decodes a netlink message about a route. `None` unless it is a unicast route.
    pub fn parse(message: &[u8]) -> Option<Route> {
        const UNICAST: u8 = 1;
        const INTERFACE: u16 = 4;
        const METRICS: u16 = 8;
        const TABLE: u16 = 15;
        const ENCAPSULATION: u16 = 22;
        const ADVERTISED_MSS: u16 = 8;
        let (header, attributes) = message.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
        let number = |kind| Some(u32::from_ne_bytes(*attribute(attributes, kind)?.first_chunk()?));
        let metrics = attribute(attributes, METRICS).unwrap_or_default();
        let special_feature = if number(INTERFACE).is_none() {
            Some("several next hops")
        } else if attribute(attributes, ENCAPSULATION).is_some() {
            Some("an encapsulation")
        } else {
            attribute(metrics, ADVERTISED_MSS).map(|_| "advmss")
        };
        let route =
            Route { interface: number(INTERFACE).unwrap_or(0), table: number(TABLE)?, special_feature };
        (header[7] == UNICAST).then_some(route)
    }
}

impl Routes {
    /// # Errors
    /// Those of socket(2).
    pub fn open() -> io::Result<Routes> {
        let open =
            |protocol| socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol);
        // The first protocol is that of routes.
        Ok(Routes { routes: open(None)?, policies: open(Some(netlink::XFRM)).ok() })
    }

    /// The way of packets from `from` to `to`. Rules can choose a table by the protocol and the ports, where 0 stands for any.
    ///
    /// # Errors
    /// ENETUNREACH without a route.
    pub fn find(&self, protocol: Option<u8>, from: SocketAddr, to: SocketAddr) -> io::Result<Route> {
        const GET_ROUTE: u16 = 26;
        const DESTINATION: u16 = 1;
        const SOURCE: u16 = 2;
        const PROTOCOL: u16 = 27;
        const SOURCE_PORT: u16 = 28;
        const DESTINATION_PORT: u16 = 29;
        /// RTM_F_LOOKUP_TABLE and RTM_F_FIB_MATCH: the reply names the real table, and has all next hops of the route.
        const FLAGS: u32 = 0x1000 | 0x2000;
        let (family, bits) = if to.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
        let mut question = vec![family as u8, bits, bits];
        question.resize(ROUTE_HEADER_BYTES - size_of_val(&FLAGS), 0);
        question.extend(FLAGS.to_ne_bytes());
        question.extend(encode(DESTINATION, &octets(to.ip())));
        question.extend(encode(SOURCE, &octets(from.ip())));
        if let Some(protocol) = protocol {
            question.extend(encode(PROTOCOL, &[protocol]));
            question.extend(encode(SOURCE_PORT, &from.port().to_be_bytes()));
            question.extend(encode(DESTINATION_PORT, &to.port().to_be_bytes()));
        } else if to.is_ipv4() {
            // The kernel would assume UDP.
            question.extend(encode(PROTOCOL, &[libc::IPPROTO_ICMP as u8]));
        }
        let answer = ask(&self.routes, [GET_ROUTE, REQUEST], &question)?;
        Ok(Route::parse(&answer).ok_or(io::ErrorKind::NetworkUnreachable)?)
    }

    /// Whether this host has IPsec policies, which may apply to any packet.
    pub fn has_policies(&self) -> bool {
        const GET_POLICY_INFO: u16 = 0x25;
        const NUMBERS: u16 = 1;
        let Some(policies) = &self.policies else { return false };
        // The question and the answer begin with flags.
        let Ok(answer) = ask(policies, [GET_POLICY_INFO, REQUEST], &[0; 4]) else { return false };
        let numbers = attribute(answer.get(4..).unwrap_or_default(), NUMBERS);
        // The first three are those of packets that come, leave and are forwarded; those of single sockets follow.
        numbers.is_some_and(|numbers| numbers.iter().take(12).any(|byte| *byte != 0))
    }
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
