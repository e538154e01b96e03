//! Chooses the source address that a container sees for each client of its published ports.
//!
//! A client keeps its address if the container's replies to that address reach the gateway. Otherwise, a loopback or link-local
//! client appears as the gateway. Any other client gets one of the [`DummyAddresses`], because servers often trust their own subnet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use vswitch_proto::id::PortId;

use crate::tables::{Network, Role, Tables};

/// The addresses under which a container sees the clients whose real addresses it cannot reply to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DummyAddresses {
    pub ipv4: Ipv4Addr,
    pub ipv6: Ipv6Addr,
}

impl DummyAddresses {
    /// The IPv4 dummy address (RFC 7600), and an address in the IPv6 dummy prefix (RFC 9780).
    pub const USUAL: DummyAddresses = DummyAddresses::ending_in(8);

    /// The addresses for the ports in [`Tables::second_targets`]. A container can route each address through only one interface.
    /// The IPv4 address belongs to a prefix that is never routed (RFC 7335).
    pub const SECOND: DummyAddresses = DummyAddresses::ending_in(7);

    const fn ending_in(last: u8) -> DummyAddresses {
        DummyAddresses {
            ipv4: Ipv4Addr::new(192, 0, 0, last),
            ipv6: Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, last as u16),
        }
    }

    /// Returns all dummy addresses of both IP versions.
    pub fn all() -> [IpAddr; 4] {
        let usual = DummyAddresses::USUAL;
        let second = DummyAddresses::SECOND;
        [usual.ipv4.into(), usual.ipv6.into(), second.ipv4.into(), second.ipv6.into()]
    }

    /// Returns the address that has the same IP version as `other`.
    pub fn like(self, other: IpAddr) -> IpAddr {
        if other.is_ipv4() { self.ipv4.into() } else { self.ipv6.into() }
    }
}

/// The addresses used in packets between a container and a client of its published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddresses {
    /// The client's IP address as the container sees it.
    pub client: IpAddr,
    pub container: IpAddr,
}

impl ClientAddresses {
    /// Chooses the IP addresses for packets between `client` and the container on the switch port `to`. Returns `None` if there is
    /// no suitable address for one of them.
    pub fn new(client: IpAddr, to: PortId, tables: &Tables) -> Option<ClientAddresses> {
        let (port, network) = tables.port(to)?;
        let ipv4 = port.ipv4.map(IpAddr::V4);
        let ipv6 = port.ipv6.map(IpAddr::V6);
        let container = if client.is_ipv4() { ipv4.or(ipv6) } else { ipv6.or(ipv4) }?;

        let client = if !is_remote(client) {
            gateway_address(network, container)?
        } else if client.is_ipv4() == container.is_ipv4() && is_routed(client, to, tables) {
            client
        } else {
            dummy_address(network, container, to, tables)?
        };
        Some(ClientAddresses { client, container })
    }
}

/// Returns the address under which the container on the switch port `to` sees a client that another node relays. `client` is the
/// address that the other node has chosen, without knowing the container's routes.
pub(crate) fn relayed_address(client: IpAddr, to: PortId, tables: &Tables) -> Option<IpAddr> {
    if is_remote(client) && is_routed(client, to, tables) {
        return Some(client);
    }

    let (_, network) = tables.port(to)?;
    let gateway = gateway_address(network, client)?;
    if client == gateway || !is_remote(client) {
        return Some(gateway);
    }
    dummy_address(network, client, to, tables)
}

/// Returns a port's dummy address that has the same IP version as `like`, or `None` if the network's subnet contains it.
fn dummy_address(network: &Network, like: IpAddr, to: PortId, tables: &Tables) -> Option<IpAddr> {
    let is_second = tables.second_targets.contains(&to);
    let address = if is_second { DummyAddresses::SECOND } else { DummyAddresses::USUAL }.like(like);
    let is_inside = network.names.subnets.iter().any(|subnet| subnet.contains(&address));
    if is_inside { None } else { Some(address) }
}

/// Returns the address of a network's gateway that has the same IP version as `like`.
fn gateway_address(network: &Network, like: IpAddr) -> Option<IpAddr> {
    let gateway = network.gateway?;
    if like.is_ipv4() { gateway.ipv4.map(IpAddr::V4) } else { gateway.ipv6.map(IpAddr::V6) }
}

/// A container on this host that connects to a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalClient {
    pub port: PortId,
    pub address: SocketAddr,
}

/// How a server container's replies reach a client container on the same host ([`LocalClient`]), when the server sees the
/// client's real address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyPath {
    /// Replies are routed through the gateway, like replies to external clients.
    Routed,
    /// Replies are addressed directly to the client, because both containers are in the same network. The switch must intercept
    /// them.
    Direct,
}

impl LocalClient {
    /// Chooses the IP addresses for packets from this client container to the server container on the switch port `to`. Returns
    /// `None` if the server cannot reply to the client's real address. The client then connects through a host socket, so the
    /// connection appears to come from the host.
    pub fn addresses_for(&self, to: PortId, tables: &Tables) -> Option<(ClientAddresses, ReplyPath)> {
        let (port, network) = tables.port(to)?;
        let client = self.address.ip();
        let container = if client.is_ipv4() { port.ipv4.map(IpAddr::V4) } else { port.ipv6.map(IpAddr::V6) }?;
        let seen = ClientAddresses { client, container };
        if tables.is_member(port.vni, self.port) {
            // The client's address is unusable if it equals the server's, whose kernel would drop the packets. It is also
            // unusable in an isolated network, where containers cannot reply to each other.
            let is_found = client != container && !network.is_isolated;
            return is_found.then_some((seen, ReplyPath::Direct));
        }
        is_routed(client, to, tables).then_some((seen, ReplyPath::Routed))
    }
}

/// Returns whether the container on the switch port `to` routes packets for the address `client` through that port's gateway.
fn is_routed(client: IpAddr, to: PortId, tables: &Tables) -> bool {
    if client.is_unspecified() {
        return false;
    }
    if tables.role(to) == Some(Role::Remote) {
        // The container is on another host and its networks are unknown, so check the subnets of all networks. That host
        // replaces the remaining addresses that the container routes elsewhere.
        return !tables.outside.subnets.contains(client);
    }
    let has = |network: &Network| network.names.subnets.iter().any(|subnet| subnet.contains(&client));
    !tables.detours.get(&to).is_some_and(|detours| detours.contains(client))
        && !tables.port(to).is_some_and(|(_, network)| has(network))
}

fn is_remote(client: IpAddr) -> bool {
    match client {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use vswitch_proto::id::{MacAddr, Vni};

    use super::*;
    use crate::tables::{Gateway, Outside, Port, Prefixes};

    fn prefixes(texts: &[&str]) -> Arc<Prefixes> {
        Arc::new(texts.iter().map(|text| text.parse().unwrap()).collect())
    }

    /// Builds a dual-stack network with a gateway.
    fn network(subnets: [&str; 2], ipv4: &str, ipv6: &str) -> Network {
        let mut network = Network::default();
        network.names.subnets = subnets.map(|subnet| subnet.parse().unwrap()).to_vec();
        let (ipv4, ipv6) = (Some(ipv4.parse().unwrap()), Some(ipv6.parse().unwrap()));
        network.gateway = Some(Gateway { mac: MacAddr([2; 6]), ipv4, ipv6 });
        network
    }

    #[test]
    fn only_loopback_and_link_local_clients_appear_as_the_gateway() {
        const REMOTE: u32 = 9;
        let mut tables = Tables::default();
        let [first, second, other] = [1, 2, 3].map(|vni| Vni::new(vni).unwrap());
        tables
            .networks
            .insert(first, network(["172.17.0.0/16", "fd00::/64"], "172.17.0.1", "fd00::1").into());
        tables.networks.insert(second, network(["10.2.0.0/24", "fd02::/64"], "10.2.0.1", "fd02::1").into());
        tables.networks.insert(other, network(["10.3.0.0/24", "fd03::/64"], "10.3.0.1", "fd03::1").into());
        let subnets = tables.networks.values().flat_map(|network| network.names.subnets.clone());
        tables.outside = Outside { subnets: subnets.collect(), ..Outside::default() }.into();
        let (ipv4, ipv6) = (Some("172.17.0.2".parse().unwrap()), Some("fd00::2".parse().unwrap()));
        let both = Port { role: Role::Endpoint, vni: first, mac: MacAddr([4; 6]), mtu: 1500, ipv4, ipv6 };
        let (only_v4, only_v6) = (Port { ipv6: None, ..both }, Port { ipv4: None, ..both });
        let remote = Port { role: Role::Remote, ..both };
        let nowhere = Port { ipv4: None, ipv6: None, ..both };
        for (id, port) in [(1, both), (4, only_v4), (6, only_v6), (7, nowhere), (2, both), (REMOTE, remote)] {
            tables.ports.insert(PortId(id), port);
        }
        tables.detours.insert(PortId(2), prefixes(&["10.2.0.0/24", "fd02::/64"]));
        for (client, port, expected, why) in [
            ("192.0.2.1", 1, "192.0.2.1", "a remote host"),
            ("2001:db8::1", 1, "2001:db8::1", "a remote host"),
            ("127.0.0.1", 1, "172.17.0.1", "loopback"),
            ("::1", 1, "fd00::1", "loopback"),
            ("172.17.0.9", 1, "192.0.0.8", "the container's subnet"),
            ("172.17.0.1", 1, "192.0.0.8", "the gateway's address"),
            ("172.17.0.2", 1, "192.0.0.8", "the container's own address"),
            ("fd00::9", 1, "100:0:0:1::8", "the container's subnet"),
            ("0.0.0.0", 1, "192.0.0.8", "no address"),
            ("::", 1, "100:0:0:1::8", "no address"),
            ("169.254.1.1", 1, "172.17.0.1", "link-local"),
            ("fe80::1", 1, "fd00::1", "link-local"),
            ("192.0.0.66", 1, "192.0.0.66", "a container of another daemon"),
            ("2001:db8::1", 4, "192.0.0.8", "the other family"),
            ("::1", 4, "172.17.0.1", "loopback of the other family"),
            ("fe80::1", 4, "172.17.0.1", "link-local of the other family"),
            ("192.0.2.1", 6, "100:0:0:1::8", "the other family"),
            ("10.2.0.9", 1, "10.2.0.9", "a network that the container is not in"),
            ("10.2.0.9", 2, "192.0.0.8", "the subnet of the container's second network"),
            ("fd02::9", 2, "100:0:0:1::8", "the subnet of the container's second network"),
            ("10.3.0.9", 2, "10.3.0.9", "a network that the container is not in"),
            ("10.3.0.9", REMOTE, "192.0.0.8", "a network that a container elsewhere may be in"),
            ("192.0.2.1", REMOTE, "192.0.2.1", "a remote host, and a container elsewhere"),
        ] {
            let seen = ClientAddresses::new(client.parse().unwrap(), PortId(port), &tables).unwrap();
            assert_eq!(seen.client, expected.parse::<IpAddr>().unwrap(), "{why}");
            assert_eq!(seen.container.is_ipv4(), seen.client.is_ipv4());
        }
        assert_eq!(ClientAddresses::new("192.0.2.1".parse().unwrap(), PortId(7), &tables), None);

        tables.second_targets.insert(PortId(2));
        tables.detours.insert(PortId(2), prefixes(&["0.0.0.0/0", "::/0"]));
        for (client, port, expected, why) in [
            ("192.0.2.1", 1, "192.0.2.1", "a remote host"),
            ("192.0.0.8", 1, "192.0.0.8", "replaced by the other node"),
            ("172.17.0.1", 2, "172.17.0.1", "loopback on the other node"),
            ("192.0.2.1", 2, "192.0.0.7", "a second interface"),
            ("192.0.0.8", 2, "192.0.0.7", "replaced twice"),
            ("2001:db8::1", 2, "100:0:0:1::7", "a second interface"),
        ] {
            let seen = relayed_address(client.parse().unwrap(), PortId(port), &tables);
            assert_eq!(seen, expected.parse().ok(), "{why}");
        }

        tables.networks.insert(first, network(["192.0.0.0/24", "fd00::/64"], "192.0.0.1", "fd00::1").into());
        assert_eq!(ClientAddresses::new("2001:db8::1".parse().unwrap(), PortId(4), &tables), None);
    }

    #[test]
    fn local_client_keeps_its_address_if_replies_return() {
        let mut tables = Tables::default();
        for vni in 1..=3 {
            let mut network = Network::default();
            network.names.subnets = vec![format!("10.{vni}.0.0/24").parse().unwrap()];
            tables.networks.insert(Vni::new(vni).unwrap(), network.into());
        }
        let subnets = tables.networks.values().flat_map(|network| network.names.subnets.clone());
        tables.outside = Outside { subnets: subnets.collect(), ..Outside::default() }.into();
        let far = 99;
        for (port, vni, ipv4) in [
            (10, 1, "10.1.0.2"),
            (11, 1, "10.1.0.3"),
            (20, 2, "10.2.0.2"),
            (30, 3, "10.3.0.2"),
            (far, 1, "10.1.0.9"),
        ] {
            let (vni, ipv4) = (Vni::new(vni).unwrap(), Some(ipv4.parse().unwrap()));
            let role = if port == far { Role::Remote } else { Role::Endpoint };
            let port_of = Port { role, vni, mac: MacAddr([4; 6]), mtu: 1500, ipv4, ipv6: None };
            tables.ports.insert(PortId(port), port_of);
        }
        tables.detours.insert(PortId(10), prefixes(&["10.3.0.0/24"]));
        for (port, address, to, expected, why) in [
            (20, "10.2.0.2", 10, Some(ReplyPath::Routed), "another network"),
            (30, "10.3.0.2", 10, None, "the server has an interface there"),
            (11, "10.1.0.3", 10, Some(ReplyPath::Direct), "the same network"),
            (10, "10.1.0.2", 10, None, "itself"),
            (11, "10.1.0.3", far, Some(ReplyPath::Direct), "the same network on another host"),
            (20, "10.2.0.2", far, None, "another network, and another host"),
            (20, "fd02::2", 10, None, "the server has no IPv6"),
        ] {
            let address = SocketAddr::new(address.parse().unwrap(), 40_000);
            let seen = LocalClient { port: PortId(port), address }.addresses_for(PortId(to), &tables);
            assert_eq!(seen.map(|(_, answers)| answers), expected, "{why}");
            assert!(seen.is_none_or(|(seen, _)| seen.client == address.ip()));
        }
    }
}
