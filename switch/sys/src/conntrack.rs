//! Access to the host's connection tracking table (nf_conntrack). It is needed for connections in which some packets bypass
//! conntrack.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

use crate::ip::octets;
use crate::netlink::{REQUEST, ask, attribute, encode};

/// Netlink message type that creates or updates a conntrack entry (include/uapi/linux/netfilter/nfnetlink.h,
/// nfnetlink_conntrack.h).
const ENTRY: u16 = 1 << 8;
const GET_ENTRY: u16 = ENTRY + 1;
const DELETE_ENTRY: u16 = ENTRY + 2;
const ACKNOWLEDGE: u16 = 4;
/// Netlink flag that creates the entry if it does not exist (NLM_F_CREATE).
const CREATE: u16 = 0x400;

// Netlink attribute types (`CTA_*`) of a conntrack entry.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const PROTOCOL_STATE: u16 = 4;
const TIMEOUT: u16 = 7;
// Attribute types inside a tuple.
const ADDRESSES: u16 = 1;
const PROTOCOL: u16 = 2;
// Attribute types of a tuple's source and destination addresses.
const IPV4: [u16; 2] = [1, 2];
const IPV6: [u16; 2] = [3, 4];
// Attribute types of a tuple's protocol number and ports.
const NUMBER: u16 = 1;
const PORTS: [u16; 2] = [2, 3];
/// Flag that marks an attribute as containing other attributes (NLA_F_NESTED).
const NESTED: u16 = 1 << 15;

const TCP: u8 = 6;

/// Size of `struct nfgenmsg`.
const FAMILY_BYTES: usize = 4;

/// Netlink socket for the conntrack table of a network namespace. Requests do not block. The socket is `None` if the kernel does
/// not support conntrack over netlink.
///
/// Send requests only if conntrack [is in use](is_used). Otherwise a request may cause the kernel to load the conntrack module.
#[derive(Debug)]
pub struct Tracking(Option<OwnedFd>);

impl Tracking {
    pub fn open() -> Tracking {
        let family = AddressFamily::NETLINK;
        let flags = SocketFlags::CLOEXEC;
        Tracking(socket_with(family, SocketType::RAW, flags, Some(netlink::NETFILTER)).ok())
    }

    /// Returns whether packets from the address `remote` to the local address `host` belong to a connection that the kernel
    /// translates with NAT. Such a connection may belong to another container engine, or to a machine that uses this host as its
    /// router.
    pub fn is_translated(&mut self, protocol: u8, [host, remote]: [SocketAddr; 2]) -> bool {
        let question = tuple(ORIGINAL, protocol, [remote, host]);
        // The kernel returns an error if there is no entry.
        let answer = self.ask([GET_ENTRY, REQUEST], host.is_ipv4(), &question).unwrap_or_default();
        let original = answer.get(FAMILY_BYTES..).and_then(|entry| attribute(entry, ORIGINAL));
        original.and_then(ends).is_some_and(|ends| ends != [host, remote] && ends != [remote, host])
    }

    /// Returns whether there is an entry for packets from the first address to the second.
    pub fn has_entry(&mut self, protocol: u8, ends: [SocketAddr; 2]) -> bool {
        self.ask([GET_ENTRY, REQUEST], ends[0].is_ipv4(), &tuple(ORIGINAL, protocol, ends)).is_ok()
    }

    /// Marks a TCP connection as established in conntrack, with `time` as its timeout. Conntrack then accepts any sequence number
    /// on the connection, as it does after flowtable offload. The entry also keeps NAT from assigning the same tuple to another
    /// connection.
    ///
    /// # Errors
    /// Returns [`NotFound`](io::ErrorKind::NotFound) if there is no entry and `may_create` is false. Returns
    /// [`AlreadyExists`](io::ErrorKind::AlreadyExists) if another connection uses the tuple.
    pub fn establish(
        &mut self,
        [client, server]: [SocketAddr; 2],
        time: Duration,
        may_create: bool,
    ) -> io::Result<()> {
        self.write([[client, server], [server, client]], time, if may_create { CREATE } else { 0 })
    }

    /// Deletes the conntrack entry of a TCP connection.
    ///
    /// # Errors
    /// Returns [`NotFound`](io::ErrorKind::NotFound) if there is no entry.
    pub fn delete(&mut self, ends: [SocketAddr; 2]) -> io::Result<()> {
        self.ask([DELETE_ENTRY, REQUEST | ACKNOWLEDGE], ends[0].is_ipv4(), &tuple(ORIGINAL, TCP, ends))
            .map(drop)
    }

    /// Writes an entry in the established state, with the given original and reply tuples.
    fn write(
        &mut self,
        [original, reply]: [[SocketAddr; 2]; 2],
        time: Duration,
        flags: u16,
    ) -> io::Result<()> {
        /// IPS_SEEN_REPLY, IPS_ASSURED and IPS_CONFIRMED.
        const CONFIRMED_BOTH_WAYS: u32 = 2 | 4 | 8;
        const ESTABLISHED: u8 = 3;
        /// Value and mask that set IP_CT_TCP_FLAG_BE_LIBERAL, which disables TCP window checks.
        const LIBERAL: [u8; 2] = [8, 8];

        // Set the TCP state and the flags for both directions (`CTA_PROTOINFO_TCP_*`).
        let tcp = [encode(1, &[ESTABLISHED]), encode(4, &LIBERAL), encode(5, &LIBERAL)].concat();
        let entry = [
            tuple(ORIGINAL, TCP, original),
            tuple(REPLY, TCP, reply),
            encode(TIMEOUT, &(time.as_secs() as u32).to_be_bytes()),
            encode(STATUS, &CONFIRMED_BOTH_WAYS.to_be_bytes()),
            encode(PROTOCOL_STATE | NESTED, &encode(1 | NESTED, &tcp)),
        ];

        self.ask([ENTRY, REQUEST | ACKNOWLEDGE | flags], original[0].is_ipv4(), &entry.concat()).map(drop)
    }

    /// Sends a request and returns the response. `kind` holds the message type and flags.
    fn ask(&mut self, kind: [u16; 2], is_ipv4: bool, attributes: &[u8]) -> io::Result<Vec<u8>> {
        let socket = self.0.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let family = if is_ipv4 { libc::AF_INET } else { libc::AF_INET6 };
        let answer = ask(socket, kind, &[&[family as u8, 0, 0, 0][..], attributes].concat());
        if answer.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL)) {
            // The kernel does not support these requests and would try to load a module each time, so stop sending them.
            self.0 = None;
        }
        answer
    }
}

/// Returns whether the host tracks any connections. A host with NAT rules tracks all connections, including its own.
pub fn is_used() -> bool {
    number("count").is_some_and(|count| count > 0)
}

/// Returns whether the conntrack table is full. If it is, the host drops the first packet of every new connection.
pub fn is_full() -> bool {
    // A maximum of 0 means unlimited.
    let known = number("count").zip(number("max"));
    known.is_some_and(|(count, max)| max > 0 && count >= max)
}

/// Reads the sysctl `nf_conntrack_<name>`. Returns `None` if the kernel does not have it.
fn number(name: &str) -> Option<u32> {
    let text = fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?;
    text.trim().parse().ok()
}

/// Encodes the tuple for one direction of a connection. `ends` holds the source and the destination.
fn tuple(direction: u16, protocol: u8, ends: [SocketAddr; 2]) -> Vec<u8> {
    let kinds = if ends[0].is_ipv4() { IPV4 } else { IPV6 };
    let addresses = [0, 1].map(|at| encode(kinds[at], &octets(ends[at].ip())));
    let ports = [0, 1].map(|at| encode(PORTS[at], &ends[at].port().to_be_bytes()));
    let protocol = [encode(NUMBER, &[protocol]), ports.concat()].concat();
    let parts = [encode(ADDRESSES | NESTED, &addresses.concat()), encode(PROTOCOL | NESTED, &protocol)];
    encode(direction | NESTED, &parts.concat())
}

/// Decodes the source and the destination of a tuple.
fn ends(tuple: &[u8]) -> Option<[SocketAddr; 2]> {
    let addresses = attribute(tuple, ADDRESSES)?;
    let protocol = attribute(tuple, PROTOCOL)?;
    let end = |at: usize| {
        let ip = match (attribute(addresses, IPV4[at]), attribute(addresses, IPV6[at])) {
            (Some(octets), _) => IpAddr::from(*octets.first_chunk::<4>()?),
            (None, octets) => IpAddr::from(*octets?.first_chunk::<16>()?),
        };
        let port = attribute(protocol, PORTS[at])?.first_chunk()?;
        Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
    };
    Some([end(0)?, end(1)?])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netns::NetNs;

    #[test]
    fn both_ends_are_read_as_they_were_written() {
        for pair in [["192.0.2.1:443", "198.51.100.7:40000"], ["[2001:db8::1]:443", "[2001:db8::2]:40000"]] {
            let pair = pair.map(|end| end.parse::<SocketAddr>().unwrap());
            assert_eq!(attribute(&tuple(REPLY, TCP, pair), REPLY).and_then(ends), Some(pair));
        }
        assert_eq!(ends(&[]), None);
    }

    #[test]
    fn the_ends_of_a_translated_connection_are_for_no_other_one() {
        vswitch_needs::Need::FullRun.require();
        vswitch_needs::Need::Namespaces.require();
        const TIME: Duration = Duration::from_secs(60);
        let look = |[behind, host, remote]: [SocketAddr; 3]| {
            let mut tracking = Tracking::open();
            assert!(!is_used());
            tracking.write([[behind, remote], [remote, host]], TIME, CREATE).unwrap();
            assert!(tracking.is_translated(TCP, [host, remote]));
            let refused = tracking.establish([host, remote], TIME, true).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists);
            // The host's own connections do not count as NATed, and their entries can be refreshed.
            let own = SocketAddr::new(host.ip(), 40_001);
            let is_missing = |tracking: &mut Tracking| {
                tracking
                    .establish([own, remote], TIME, false)
                    .is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
            };
            assert!(is_missing(&mut tracking));
            for may_create in [true, true, false] {
                assert!(!tracking.is_translated(TCP, [own, remote]));
                tracking.establish([own, remote], TIME, may_create).unwrap();
            }
            tracking.delete([own, remote]).unwrap();
            assert!(is_missing(&mut tracking));
            assert!(is_used() && !is_full());
        };
        for ends in [
            ["10.0.0.2:40000", "192.0.2.1:40000", "198.51.100.7:443"],
            ["[fd00::2]:40000", "[2001:db8::1]:40000", "[2001:db8:1::7]:443"],
        ] {
            let ns = NetNs::create().expect("needs root");
            ns.run(|| look(ends.map(|end| end.parse().unwrap()))).unwrap();
        }
    }
}
