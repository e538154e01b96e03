//! The egress policy, which controls the destinations that containers may reach outside their network.
//!
//! An outbound flow uses a socket on this host. Without a policy, it could reach anything that the host can, including the host's
//! own services, the gateways of other networks, and a cloud's metadata service. For each flow, [`reach`] decides whether it is
//! allowed and which address the host connects to. It applies these rules in order:
//!
//! 1. Internal networks and networks with egress turned off have no outbound access.
//! 2. Unspecified, loopback, IPv6 link-local, multicast and broadcast addresses are always blocked. So are the [`DummyAddresses`],
//!    which stand for the clients of published ports, and the addresses of all daemons' host links.
//! 3. IPv4 link-local addresses and other cloud metadata addresses are blocked, unless the network's allow list names them
//!    specifically.
//! 4. The subnets of all networks on this host and in the cluster are always blocked, including the sender's own. Containers in
//!    the same network are reached through the switch, and containers in other networks are not reachable.
//! 5. The VXLAN UDP port is always blocked, at any address. Another node may have addresses that this node does not know. It
//!    would accept a UDP packet from this host as a VXLAN frame for any network. For the same reason, clients of published ports
//!    may not use that port as their source port.
//! 6. The ports of vswitchd on this host and on other cluster nodes are always blocked.
//! 7. Destinations on the host's or the network's deny list are blocked. If there is an allow list, so is everything that it
//!    omits.
//! 8. The containers on Docker's bridges are blocked, except port 53 of the host's DNS servers. Docker isolates its bridges with
//!    rules for forwarded packets, which do not apply to the host's sockets.
//!
//! If an IPv6 address embeds an IPv4 address for a translator or tunnel, both addresses must pass rules 2 to 7.
//!
//! # Services on this host
//! The gateway's address is an alias for this host. A connection to it goes to one of the host's addresses, so it reaches
//! services that listen on that address or on all addresses, but not those that listen only on loopback. If the host has only
//! loopback addresses, [`ANY_LISTENER`] has the same effect. Networks with [`Egress::loopback`] reach the loopback address
//! itself.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use vswitch_proto::address::{is_host_link, is_metadata};

use super::clients::DummyAddresses;
use super::dns;
use crate::drops::DropReason;
use crate::tables::{Egress, EntryPoint, Network, Outside, Side, Tables};

#[cfg(test)]
mod tests;

/// A loopback address that no service binds to, so that a connection to it reaches only services that listen on all addresses.
pub const ANY_LISTENER: Ipv4Addr = Ipv4Addr::new(127, 86, 83, 87);

/// The protocol and destination port of an outbound flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    Tcp(u16),
    Udp(u16),
    /// ICMP echo (ping).
    Echo,
}

impl Service {
    fn port(self) -> Option<u16> {
        match self {
            Service::Tcp(port) | Service::Udp(port) => Some(port),
            Service::Echo => None,
        }
    }
}

/// Applies the egress policy to `destination`, and returns the address that the host must connect to, in the same address family.
/// Call this for each new flow, and for each new destination of a socket that serves several.
///
/// # Errors
/// Returns the drop reason if the destination is blocked.
pub fn reach(
    tables: &Tables,
    network: &Network,
    destination: IpAddr,
    service: Service,
) -> Result<IpAddr, DropReason> {
    let outside = &*tables.outside;
    let egress = &network.egress;
    if egress.is_off {
        return Err(DropReason::EgressOff);
    }

    let is_gateway = network.gateway.is_some_and(|gateway| gateway.has(destination));
    let address = if is_gateway {
        let address = outside.stand_in(destination, egress.loopback)?;
        outside.check_rules(egress, address, service)?;
        address
    } else {
        outside.check_place(egress, destination)?;
        if let IpAddr::V6(ip) = destination {
            for embedded in embedded(ip).into_iter().flatten() {
                outside.check_place(egress, embedded.into())?;
                outside.check_rules(egress, embedded.into(), service)?;
            }
        }
        destination
    };

    outside.check_rules(egress, destination, service)?;
    match &egress.allow {
        Some(allow) if !allow.contains(destination) && !allow.contains(address) => {
            Err(DropReason::EgressDenied)
        }
        _ if outside.is_on_docker_bridge(address, service) => Err(DropReason::EgressDockerBridge),
        _ => Ok(address),
    }
}

/// Returns whether kernel NAT may carry a container's replies to a client of its published TCP port. A client's address can be
/// forged, so the egress policy applies. A client on a Docker bridge is exempt, because its SYN must have arrived on that bridge.
pub fn may_reply(tables: &Tables, network: &Network, client: SocketAddr) -> bool {
    let reached = reach(tables, network, client.ip(), Service::Tcp(client.port()));
    reached == Ok(client.ip()) || reached == Err(DropReason::EgressDockerBridge)
}

/// Applies [`reach`] to a flow that the container at `entry` starts.
///
/// # Errors
/// Returns the drop reason if the destination is blocked, or if the network is internal for this container.
pub fn reach_from(
    tables: &Tables,
    entry: &EntryPoint<'_>,
    destination: IpAddr,
    service: Service,
) -> Result<IpAddr, DropReason> {
    if entry.is_internal_in(tables, entry.vni) {
        return Err(DropReason::EgressOff);
    }

    reach(tables, entry.network, destination, service)
}

/// Returns the source address that a socket must bind to before connecting to `address`, or `None` if no bind is needed. For
/// `ANY_LISTENER`, the kernel would otherwise choose the source address 127.0.0.1, which some services trust.
pub fn source_for(address: IpAddr) -> Option<IpAddr> {
    (address == ANY_LISTENER).then_some(address)
}

/// Checks that an outbound packet has a source address in its own network (BCP 38).
///
/// # Errors
/// Returns the drop reason if it does not.
#[inline]
pub fn check_source(entry: &EntryPoint<'_>, source: IpAddr) -> Result<(), DropReason> {
    let is_own = match entry.side {
        Side::Port(_, port) if port.has(source) => true,
        _ => entry.network.names.subnets.iter().any(|subnet| is_host(subnet, source)),
    };
    if is_own { Ok(()) } else { Err(DropReason::EgressSource) }
}

/// Returns whether all addresses of a prefix are reserved, so that no allow list can make them reachable.
pub fn is_never_reached(prefix: &IpNet) -> bool {
    // Checking the first and last address works only for long prefixes. A short prefix could start in one reserved range and end
    // in another.
    let prefix_len_min = if prefix.addr().is_ipv4() { 4 } else { 8 };
    let ends = [prefix.network(), prefix.broadcast()];
    prefix.prefix_len() >= prefix_len_min && ends.into_iter().all(is_reserved)
}

/// Returns whether `address` is a usable host address in the subnet.
fn is_host(subnet: &IpNet, address: IpAddr) -> bool {
    let is_broadcast = address.is_ipv4() && address == subnet.broadcast();
    subnet.contains(&address) && address != subnet.network() && !is_broadcast
}

impl Outside {
    /// Returns whether a destination is blocked because it is on one of Docker's bridges.
    pub fn is_on_docker_bridge(&self, address: IpAddr, service: Service) -> bool {
        if !self.docker_bridges.contains(address) || self.is_host(address) {
            return false;
        }
        service.port() != Some(dns::PORT) || !self.docker_name_servers.contains(&address)
    }

    /// Returns the host address that receives a container's connection to the gateway address `own`.
    fn stand_in(&self, own: IpAddr, loopback: bool) -> Result<IpAddr, DropReason> {
        match own {
            IpAddr::V4(_) if loopback => Ok(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(_) if loopback => Ok(Ipv6Addr::LOCALHOST.into()),
            IpAddr::V4(_) => Ok(self.ipv4.unwrap_or(ANY_LISTENER).into()),
            // IPv6 has only one loopback address, so it has no equivalent of `ANY_LISTENER`.
            IpAddr::V6(_) => self.ipv6.map(IpAddr::V6).ok_or(DropReason::EgressUnreachable),
        }
    }

    /// Rejects reserved addresses, metadata addresses that are not allowed, and addresses in the subnet of any network.
    fn check_place(&self, egress: &Egress, address: IpAddr) -> Result<(), DropReason> {
        let is_open = || egress.metadata.contains(address);
        if is_reserved(address) || DummyAddresses::all().contains(&address) || is_host_link(address) {
            return Err(DropReason::EgressReserved);
        }
        if is_metadata(address) && !is_open() {
            return Err(DropReason::EgressDenied);
        }
        if self.subnets.contains(address) { Err(DropReason::EgressIsolated) } else { Ok(()) }
    }

    /// Rejects the ports of vswitchd and the addresses on a deny list.
    fn check_rules(&self, egress: &Egress, address: IpAddr, service: Service) -> Result<(), DropReason> {
        let is_own = service.port().is_some_and(|port| self.is_own_port(port));
        let is_tunnel = matches!(service, Service::Udp(port) if self.is_tunnel_port(port));
        if is_tunnel || is_own && self.is_node(address) {
            return Err(DropReason::EgressReserved);
        }
        let is_denied = self.deny.contains(address) || egress.deny.contains(address);
        if is_denied { Err(DropReason::EgressDenied) } else { Ok(()) }
    }
}

/// Returns whether an address is always blocked. Such an address is either not a unicast address, or is meaningful only on the
/// local host or link.
fn is_reserved(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => matches!(ip.octets(), [0 | 127 | 224..=239, ..] | [255, 255, 255, 255]),
        // The first 16 bits are zero in `::`, in `::1`, and in three forms of embedded IPv4 address that never appear on a link
        // (RFC 4291 section 2.5.5, RFC 2765 section 2.1). For those, the kernel connects to the IPv4 address.
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0 | 0xfe80..=0xfebf | 0xff00..=0xffff),
    }
}

/// Returns the IPv4 addresses that a translator or tunnel might extract from an IPv6 address.
fn embedded(ip: Ipv6Addr) -> [Option<Ipv4Addr>; 4] {
    let octets = ip.octets();
    // Ignore results in 0.0.0.0/8, because packets to them are never forwarded.
    let at = |places: [usize; 4]| {
        Some(Ipv4Addr::from(places.map(|place| octets[place]))).filter(|ip| ip.octets()[0] != 0)
    };
    const LAST: [usize; 4] = [12, 13, 14, 15];

    // ISATAP (RFC 5214 section 6.1) embeds the address in the interface ID, under any prefix.
    let isatap = matches!(octets[8..12], [0 | 2, 0, 0x5e, 0xfe]);
    let isatap = if isatap { at(LAST) } else { None };

    match ip.segments() {
        // NAT64 (RFC 6052 section 2.1).
        [0x64, 0xff9b, 0, 0, 0, 0, ..] => [at(LAST), None, None, None],
        // Local-use NAT64, with a prefix of 48, 56, 64 or 96 bits (RFC 8215, RFC 6052 section 2.2).
        [0x64, 0xff9b, 1, ..] => [at([6, 7, 9, 10]), at([7, 9, 10, 11]), at([9, 10, 11, 12]), at(LAST)],
        // 6to4 (RFC 3056 section 2).
        [0x2002, ..] => [at([2, 3, 4, 5]), isatap, None, None],
        // Teredo (RFC 4380 section 4) embeds the server's address, and the client's address with all bits inverted.
        [0x2001, 0, ..] => {
            let client = Ipv4Addr::from_bits(!(ip.to_bits() as u32));
            [at([4, 5, 6, 7]), Some(client).filter(|ip| ip.octets()[0] != 0), isatap, None]
        }
        _ => [isatap, None, None, None],
    }
}
