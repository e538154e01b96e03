//! Redirects a port of a loopback address to other ports, with an nftables table that lives only as long as its owner.
//!
//! The rules rewrite each packet, because NAT would keep sending an active flow to our port after the table is gone. Recent kernels
//! forbid that in a user namespace, where NAT is used instead. Constants are from include/uapi/linux/netfilter/nf_tables.h.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use vswitch_sys::netlink::{encode, nftables_transaction};

const TABLE: &str = "vswitch";

// Message types.
const NEW_TABLE: u8 = 0;
const NEW_CHAIN: u8 = 3;
const NEW_RULE: u8 = 6;

/// Flag of a table that only the socket that created it can change, and that is deleted with that socket. Needs Linux 5.12.
const TABLE_OWNER: u32 = 2;

/// The output hook, before conntrack and NAT.
const REQUESTS: Chain = Chain { name: "requests", kind: "filter", hook: 3, priority: -300 };
/// The postrouting hook, after NAT.
const REPLIES: Chain = Chain { name: "replies", kind: "filter", hook: 4, priority: 300 };
/// The output hook, just before the usual NAT rules.
const NAT: Chain = Chain { name: "requests", kind: "nat", hook: 3, priority: -101 };

const IP_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const PROTOCOL: Field = Field { header: IP_HEADER, offset: 9 };
const SOURCE: Field = Field { header: IP_HEADER, offset: 12 };
const DESTINATION: Field = Field { header: IP_HEADER, offset: 16 };
const SOURCE_PORT: Field = Field { header: TRANSPORT_HEADER, offset: 0 };
const DESTINATION_PORT: Field = Field { header: TRANSPORT_HEADER, offset: 2 };

const UDP: Protocol = Protocol { number: 17, checksum_offset: 6 };
const TCP: Protocol = Protocol { number: 6, checksum_offset: 16 };

const REGISTER: u32 = 1;
const EQUAL: u32 = 0;
const NOT_EQUAL: u32 = 1;
const INTERNET_CHECKSUM: u32 = 1;
const DESTINATION_NAT: u32 = 1;

/// A redirection, which ends when this value is dropped or the process exits. Dropping it blocks for some milliseconds.
#[derive(Debug)]
pub struct Redirect {
    _owner: OwnedFd,
}

impl Redirect {
    /// Redirects UDP and TCP for `server` to other ports of the same address, in the calling thread's network namespace. A client
    /// that is bound to that address is exempt, and still reaches the original server.
    pub fn new(server: SocketAddrV4, udp_port: u16, tcp_port: u16) -> io::Result<Redirect> {
        let table = (NEW_TABLE, [text(1, TABLE), number(2, TABLE_OWNER)].concat());
        let mut stateless = vec![table.clone(), REQUESTS.create(), REPLIES.create()];
        let mut with_nat = vec![table, NAT.create()];
        let address = server.ip().octets();
        for (protocol, port) in [(UDP, udp_port), (TCP, tcp_port)] {
            let request = [
                DESTINATION.compare(EQUAL, &address),
                SOURCE.compare(NOT_EQUAL, &address),
                DESTINATION_PORT.map_port(protocol, server.port(), port),
            ]
            .concat();
            stateless.push(REQUESTS.rule(&[request.clone(), DESTINATION_PORT.store_port(protocol)]));
            stateless.push(REPLIES.rule(&[
                SOURCE.compare(EQUAL, &address),
                SOURCE_PORT.map_port(protocol, port, server.port()),
                SOURCE_PORT.store_port(protocol),
            ]));
            let nat =
                [number(1, DESTINATION_NAT), number(2, AddressFamily::Inet as u32), number(5, REGISTER)];
            with_nat.push(NAT.rule(&[request, expression("nat", &nat)]));
        }
        match Redirect::create(&stateless) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Redirect::create(&with_nat),
            created => created,
        }
    }

    fn create(objects: &[(u8, Vec<u8>)]) -> io::Result<Redirect> {
        let owner = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkNetFilter,
        )?;
        nftables_transaction(&owner, objects)?;
        Ok(Redirect { _owner: owner })
    }
}

struct Chain {
    name: &'static str,
    kind: &'static str,
    hook: u32,
    priority: i32,
}

impl Chain {
    fn create(&self) -> (u8, Vec<u8>) {
        let hook = nested(4, &[number(1, self.hook), encode(2, &self.priority.to_be_bytes())]);
        (NEW_CHAIN, [text(1, TABLE), text(3, self.name), hook, text(7, self.kind)].concat())
    }

    fn rule(&self, expressions: &[Vec<u8>]) -> (u8, Vec<u8>) {
        (NEW_RULE, [text(1, TABLE), text(2, self.name), nested(4, expressions)].concat())
    }
}

#[derive(Clone, Copy)]
struct Protocol {
    number: u8,
    checksum_offset: u32,
}

struct Field {
    header: u32,
    offset: u32,
}

impl Field {
    fn location(&self, bytes: usize) -> Vec<u8> {
        [number(2, self.header), number(3, self.offset), number(4, bytes as u32)].concat()
    }

    fn compare(&self, operator: u32, value: &[u8]) -> Vec<u8> {
        let load = expression("payload", &[number(1, REGISTER), self.location(value.len())]);
        [load, expression("cmp", &[number(1, REGISTER), number(2, operator), data(3, value)])].concat()
    }

    /// Matches the port `old`, and loads `new` into the register.
    fn map_port(&self, protocol: Protocol, old: u16, new: u16) -> Vec<u8> {
        let load = expression("immediate", &[number(1, REGISTER), data(2, &new.to_be_bytes())]);
        [PROTOCOL.compare(EQUAL, &[protocol.number]), self.compare(EQUAL, &old.to_be_bytes()), load].concat()
    }

    fn store_port(&self, protocol: Protocol) -> Vec<u8> {
        let checksum = [number(6, INTERNET_CHECKSUM), number(7, protocol.checksum_offset)].concat();
        expression("payload", &[number(5, REGISTER), self.location(2), checksum])
    }
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}

fn data(kind: u16, value: &[u8]) -> Vec<u8> {
    nested(kind, &[encode(1, value)])
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    const NESTED: u16 = 1 << 15;
    encode(kind | NESTED, &attributes.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    encode(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    encode(kind, &[value.as_bytes(), &[0]].concat())
}
