//! Sockets with the options of a flow.
#![allow(unsafe_code, reason = "nix lacks the options for IP options and extension headers")]

use std::io;
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, OwnedFd};

use libc::{IPPROTO_IP, IPPROTO_IPV6, SOL_SOCKET};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::end::End;
use super::scenario::{Flow, Options, Protocol};

/// An EtherType and an IP protocol that are reserved for experiments.
pub const ETHERTYPE: u16 = 0x88b5;
const RAW_PROTOCOL: i32 = 253;

/// Size of the send and receive buffers, which hold a whole burst.
const BUFFER_BYTES: i32 = 8 << 20;

/// Experimental options, which receivers skip (RFC 4727). IPv4 copies its option into every fragment.
const IPV4_OPTION: [u8; 8] = [0x9e, 8, 0, 68, 1, 2, 3, 4];
const IPV6_OPTIONS_HEADER: [u8; 8] = [0, 0, 0x1e, 4, 1, 2, 3, 4];

pub fn open(end: &End, flow: &Flow) -> OwnedFd {
    let ip = if flow.is_ipv6 { AddressFamily::INET6 } else { AddressFamily::INET };
    let (family, kind, protocol) = match flow.protocol {
        Protocol::Tcp => (ip, SocketType::STREAM, 0),
        Protocol::Udp | Protocol::Multicast => (ip, SocketType::DGRAM, 0),
        Protocol::Ping if flow.is_ipv6 => (ip, SocketType::DGRAM, libc::IPPROTO_ICMPV6),
        Protocol::Ping => (ip, SocketType::DGRAM, libc::IPPROTO_ICMP),
        Protocol::RawIp => (ip, SocketType::RAW, RAW_PROTOCOL),
        Protocol::Ethernet => (AddressFamily::PACKET, SocketType::RAW, ETHERTYPE.to_be().into()),
    };
    let protocol = NonZeroU32::new(protocol as u32).map(rustix::net::Protocol::from_raw);
    let socket = end.inside(|| socket_with(family, kind, SocketFlags::CLOEXEC, protocol)).unwrap();

    set(&socket, SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER_BYTES);
    set(&socket, SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_BYTES);
    set_socket_timeout(&socket, Timeout::Recv, Some(super::patience())).unwrap();
    if flow.protocol != Protocol::Ethernet {
        set_ip_header(&socket, flow);
    }
    socket
}

/// Sets the traffic class and the options of the packets that a socket sends.
fn set_ip_header(socket: &impl AsRawFd, flow: &Flow) {
    if flow.is_ipv6 {
        set(socket, IPPROTO_IPV6, libc::IPV6_TCLASS, flow.traffic_class.into());
    } else {
        set(socket, IPPROTO_IP, libc::IP_TOS, flow.traffic_class.into());
    }

    match flow.options {
        Options::None => {}
        _ if !flow.is_ipv6 => set_bytes(socket, IPPROTO_IP, libc::IP_OPTIONS, &IPV4_OPTION),
        Options::HopByHop => set_bytes(socket, IPPROTO_IPV6, libc::IPV6_HOPOPTS, &IPV6_OPTIONS_HEADER),
        Options::Destination => set_bytes(socket, IPPROTO_IPV6, libc::IPV6_DSTOPTS, &IPV6_OPTIONS_HEADER),
    }
}

pub fn set(socket: &impl AsRawFd, level: i32, name: i32, value: i32) {
    set_bytes(socket, level, name, &value.to_ne_bytes());
}

fn set_bytes(socket: &impl AsRawFd, level: i32, name: i32, value: &[u8]) {
    // SAFETY: the pointer and the length describe a slice, which the kernel only reads.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), value.len() as u32)
    };
    assert_eq!(result, 0, "option {name} of level {level}: {}", io::Error::last_os_error());
}
