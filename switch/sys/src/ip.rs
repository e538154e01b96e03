//! Raw IP sockets and route lookups (raw(7), rtnetlink(7)).

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, netlink, sendto, socket_with, sockopt,
};

use crate::netlink::{REQUEST, ask, attribute, encode};

/// Send buffer size of a [`PacketSender`], in bytes. A packet occupies the buffer while it waits for ARP or in a qdisc. With the
/// default size, a few hundred connections to unreachable addresses would block all others.
const SEND_BUFFER_BYTES: usize = 32 << 20;

/// ID of the main routing table, which is used unless a policy rule selects another table.
pub const MAIN_TABLE: u32 = 254;

/// Size of `struct rtmsg`.
pub const ROUTE_HEADER_BYTES: usize = 12;

/// Raw sockets for sending packets with caller-supplied IP headers. The host's firewall treats these packets as locally
/// generated.
#[derive(Debug)]
pub struct PacketSender {
    ipv4: OwnedFd,
    /// Raw IPv6 socket, or `None` if the kernel does not support IPv6.
    ipv6: Option<OwnedFd>,
}

impl PacketSender {
    /// Opens the raw sockets.
    ///
    /// # Errors
    /// Returns EPERM without CAP_NET_RAW.
    pub fn open() -> io::Result<PacketSender> {
        let open = |family| {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::RAW))?;
            // This fails in a user namespace, where the default size has to suffice.
            let _ = sockopt::set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES);
            io::Result::Ok(socket)
        };
        Ok(PacketSender { ipv4: open(AddressFamily::INET)?, ipv6: open(AddressFamily::INET6).ok() })
    }

    /// Sends an IP packet. The kernel fills in the IPv4 header checksum.
    ///
    /// # Errors
    /// Returns the errors of sendto(2), including EPERM if the host's firewall drops the packet.
    pub fn send(&self, packet: &[u8], to: IpAddr) -> io::Result<()> {
        sendto(self.socket(to)?, packet, SendFlags::empty(), &SocketAddr::new(to, 0))?;
        Ok(())
    }

    /// Sends an IP packet, using `from` as the source address for the route lookup. This is needed because the kernel ignores the
    /// packet's own header when it selects a route.
    ///
    /// # Errors
    /// Returns the same errors as [`PacketSender::send`]. Also fails if `from` is not an address of this host.
    pub fn send_from(&self, packet: &[u8], from: IpAddr, to: IpAddr) -> io::Result<()> {
        let socket = self.socket(to)?.as_raw_fd();
        let to = SockaddrStorage::from(SocketAddr::new(to, 0));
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

/// Netlink sockets for querying routes and IPsec policies. Queries do not block.
#[derive(Debug)]
pub struct Routes {
    routes: OwnedFd,
    /// XFRM netlink socket, or `None` if the kernel does not support IPsec.
    policies: Option<OwnedFd>,
}

/// Result of a route lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Index of the output interface.
    pub interface: u32,
    /// ID of the routing table that contains the route.
    pub table: u32,
    /// Name of an advanced feature that the route uses, such as multipath or encapsulation. It is `None` for an ordinary route
    /// with one next hop.
    pub special_feature: Option<&'static str>,
}

impl Route {
    /// Decodes a netlink route message. Returns `None` unless it describes a unicast route.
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
    /// Opens the netlink sockets.
    ///
    /// # Errors
    /// Returns the errors of socket(2).
    pub fn open() -> io::Result<Routes> {
        let open =
            |protocol| socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol);
        // The default netlink protocol is NETLINK_ROUTE.
        Ok(Routes { routes: open(None)?, policies: open(Some(netlink::XFRM)).ok() })
    }

    /// Looks up the route for packets from `from` to `to`. Policy rules can select a table by protocol and ports. Port 0 means
    /// any port.
    ///
    /// # Errors
    /// Returns ENETUNREACH if there is no route.
    pub fn find(&self, protocol: Option<u8>, from: SocketAddr, to: SocketAddr) -> io::Result<Route> {
        const GET_ROUTE: u16 = 26;
        const DESTINATION: u16 = 1;
        const SOURCE: u16 = 2;
        const PROTOCOL: u16 = 27;
        const SOURCE_PORT: u16 = 28;
        const DESTINATION_PORT: u16 = 29;
        /// RTM_F_LOOKUP_TABLE and RTM_F_FIB_MATCH, which request the actual table ID and all next hops of the route.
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
            // Without a protocol, the kernel would assume UDP.
            question.extend(encode(PROTOCOL, &[libc::IPPROTO_ICMP as u8]));
        }

        let answer = ask(&self.routes, [GET_ROUTE, REQUEST], &question)?;
        Ok(Route::parse(&answer).ok_or(io::ErrorKind::NetworkUnreachable)?)
    }

    /// Returns whether the host has any IPsec policies, which could apply to any packet.
    pub fn has_policies(&self) -> bool {
        const GET_POLICY_INFO: u16 = 0x25;
        const NUMBERS: u16 = 1;
        let Some(policies) = &self.policies else { return false };
        // Both the request and the response begin with a 4-byte flags field.
        let Ok(answer) = ask(policies, [GET_POLICY_INFO, REQUEST], &[0; 4]) else { return false };
        let numbers = attribute(answer.get(4..).unwrap_or_default(), NUMBERS);
        // The first three counters are for the input, output and forward policies. Per-socket policies follow and are ignored.
        numbers.is_some_and(|numbers| numbers.iter().take(12).any(|byte| *byte != 0))
    }
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}
