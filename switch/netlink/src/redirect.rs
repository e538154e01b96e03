//! Redirects a port of some servers to local sockets, with an nftables table that lives only as long as its owner.
//!
//! The rules use NAT, so a firewall in the namespace sees the original port in conntrack. The redirected connections are kept in
//! their own conntrack zone. Otherwise, an active flow would keep going to our closed port after the table is gone.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use vswitch_sys::nftables::Expression::{
    DestinationNatTo, Equal, Immediate, Load, NotEqual, SetOriginalZone,
};
use vswitch_sys::nftables::{Chain, Family, Field, Header, Hook, Policy, Socket, Table, Transaction};

/// The name ends with a space, which `nft` drops when it reads a saved ruleset. Restoring the ruleset then creates a separate table
/// that ends with that `nft` process, instead of failing because it may not change ours.
const TABLE: Table = Table { family: Family::Ipv4, name: "vswitch " };

/// Runs before conntrack.
const ZONE: Chain<'_> =
    Chain { name: "zones", kind: "filter", hook: Hook::Output, priority: -300, policy: Policy::Accept };
/// Runs just before the usual NAT rules.
const NAT: Chain<'_> = Chain { name: "requests", kind: "nat", priority: -101, ..ZONE };

const TTL: Field = Field { header: Header::Network, offset: 8, bytes: 1 };
const PROTOCOL: Field = Field { header: Header::Network, offset: 9, bytes: 1 };
const SOURCE: Field = Field { header: Header::Network, offset: 12, bytes: 4 };
const DESTINATION: Field = Field { header: Header::Network, offset: 16, bytes: 4 };
const DESTINATION_PORT: Field = Field { header: Header::Transport, offset: 2, bytes: 2 };

const UDP: u8 = 17;
const TCP: u8 = 6;

/// A redirection, which ends when this value is dropped or the process exits. Dropping it blocks for some milliseconds.
#[derive(Debug)]
pub struct Redirect {
    _owner: Socket,
}

impl Redirect {
    /// Packets with this TTL still reach the original server. Unlike a mark, the TTL is rarely changed by firewall rules. Packets
    /// from the address of the local sockets are exempt too, but a loopback address cannot reach a server outside the namespace.
    pub const EXEMPT_TTL: u8 = 213;

    /// Redirects UDP and TCP for a port of `servers` to these sockets, in the calling thread's network namespace.
    pub fn new(
        servers: &[Ipv4Addr],
        port: u16,
        udp: SocketAddrV4,
        tcp: SocketAddrV4,
    ) -> io::Result<Redirect> {
        let rules = |has_zone: bool| {
            let mut rules = Transaction::new(TABLE);
            rules.create_owned_table().create_chain(ZONE).create_chain(NAT);
            for (server, (protocol, target)) in
                servers.iter().flat_map(|ip| [(ip, (UDP, udp)), (ip, (TCP, tcp))])
            {
                let server = server.octets();
                let protocol = [protocol];
                let port = port.to_be_bytes();
                let own = target.ip().octets();
                let is_request = [
                    [Load(DESTINATION), Equal(&server)],
                    [Load(SOURCE), NotEqual(&own)],
                    [Load(TTL), NotEqual(&[Redirect::EXEMPT_TTL])],
                    [Load(PROTOCOL), Equal(&protocol)],
                    [Load(DESTINATION_PORT), Equal(&port)],
                ];

                rules.insert_rule(
                    NAT.name,
                    &[is_request.as_flattened(), &[DestinationNatTo(target)]].concat(),
                );
                if has_zone {
                    // The zone is numbered after the port, so that a later redirection finds no entries that lead elsewhere.
                    let set_zone = [Immediate(&target.port().to_ne_bytes()), SetOriginalZone];
                    rules.insert_rule(ZONE.name, &[is_request.as_flattened(), &set_zone].concat());
                }
            }
            rules
        };

        let owner = Socket::open()?;
        // A kernel may be built without zones.
        owner.commit(&rules(true)).or_else(|_| owner.commit(&rules(false)))?;
        Ok(Redirect { _owner: owner })
    }
}
