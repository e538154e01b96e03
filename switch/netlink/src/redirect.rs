//! Redirects a port of a loopback address to other ports, with an nftables table that lives only as long as its owner.
//!
//! The rules rewrite each packet, because NAT would keep sending an active flow to our port after the table is gone. Recent kernels
//! forbid that in a user namespace, where NAT is used instead.

use std::io;
use std::net::SocketAddrV4;

use vswitch_sys::nftables::Expression::{DestinationNat, Equal, Immediate, Load, NotEqual, Store};
use vswitch_sys::nftables::{Chain, Family, Field, Header, Hook, Policy, Socket, Table, Transaction};

const TABLE: Table = Table { family: Family::Ipv4, name: "vswitch" };

/// Runs before conntrack and NAT.
const REQUESTS: Chain<'_> =
    Chain { name: "requests", kind: "filter", hook: Hook::Output, priority: -300, policy: Policy::Accept };
/// Runs after NAT.
const REPLIES: Chain<'_> = Chain { name: "replies", hook: Hook::Postrouting, priority: 300, ..REQUESTS };
/// Runs just before the usual NAT rules.
const NAT: Chain<'_> = Chain { kind: "nat", priority: -101, ..REQUESTS };

const PROTOCOL: Field = Field { header: Header::Network, offset: 9, bytes: 1 };
const SOURCE: Field = Field { header: Header::Network, offset: 12, bytes: 4 };
const DESTINATION: Field = Field { header: Header::Network, offset: 16, bytes: 4 };
const SOURCE_PORT: Field = Field { header: Header::Transport, offset: 0, bytes: 2 };
const DESTINATION_PORT: Field = Field { header: Header::Transport, offset: 2, bytes: 2 };

const UDP: Protocol = Protocol { number: [17], checksum_offset: 6 };
const TCP: Protocol = Protocol { number: [6], checksum_offset: 16 };

struct Protocol {
    number: [u8; 1],
    checksum_offset: u32,
}

/// A redirection, which ends when this value is dropped or the process exits. Dropping it blocks for some milliseconds.
#[derive(Debug)]
pub struct Redirect {
    _owner: Socket,
}

impl Redirect {
    /// Redirects UDP and TCP for `server` to other ports of the same address, in the calling thread's network namespace. A client
    /// that is bound to that address is exempt, and still reaches the original server.
    pub fn new(server: SocketAddrV4, udp_port: u16, tcp_port: u16) -> io::Result<Redirect> {
        let (mut stateless, mut with_nat) = (Transaction::new(TABLE), Transaction::new(TABLE));
        stateless.create_owned_table().create_chain(REQUESTS).create_chain(REPLIES);
        with_nat.create_owned_table().create_chain(NAT);
        let address = server.ip().octets();
        for (Protocol { number, checksum_offset }, port) in [(UDP, udp_port), (TCP, tcp_port)] {
            let (theirs, ours) = (server.port().to_be_bytes(), port.to_be_bytes());
            let is_protocol = [Load(PROTOCOL), Equal(&number)];
            let is_request = [
                [Load(DESTINATION), Equal(&address)],
                [Load(SOURCE), NotEqual(&address)],
                is_protocol,
                [Load(DESTINATION_PORT), Equal(&theirs)],
            ];
            let is_reply = [[Load(SOURCE), Equal(&address)], is_protocol, [Load(SOURCE_PORT), Equal(&ours)]];
            let to_ours = [Immediate(&ours), Store { field: DESTINATION_PORT, checksum_offset }];
            let from_theirs = [Immediate(&theirs), Store { field: SOURCE_PORT, checksum_offset }];
            stateless.insert_rule(REQUESTS.name, &[is_request.as_flattened(), &to_ours].concat());
            stateless.insert_rule(REPLIES.name, &[is_reply.as_flattened(), &from_theirs].concat());
            with_nat.insert_rule(
                NAT.name,
                &[is_request.as_flattened(), &[Immediate(&ours), DestinationNat]].concat(),
            );
        }
        let owner = Socket::open()?;
        match owner.commit(&stateless) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => owner.commit(&with_nat)?,
            committed => committed?,
        }
        Ok(Redirect { _owner: owner })
    }
}
