//! Published UDP ports. The host sockets that receive from clients also carry all datagrams that the container sends from the
//! published port.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Instant;

use vswitch_datapath::forward::Fdb;
use vswitch_datapath::frame::headers::PROTOCOL_UDP;
use vswitch_datapath::gateway::clients::{ClientAddresses, LocalClient, ReplyPath};
use vswitch_datapath::gateway::udp::{Client, Clients};
use vswitch_proto::id::{MacAddr, PortId};
use vswitch_sys::udp::Received;

use super::UdpMapping;
use crate::datagram_socket::DatagramSocket;
use crate::remote_containers::shared_network;
use crate::{Context, Flow, FlowKey, FlowTuple, Gateway};

/// A client of a published UDP port, in a form that outlasts the port's sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpClient {
    pub container_port: u16,
    /// The address that the host socket is bound to.
    pub socket: SocketAddr,
    /// The IP address of this host that the client sends to, if it is known.
    pub local: Option<IpAddr>,
    pub address: SocketAddr,
    /// The client's address as the container sees it.
    pub seen: SocketAddr,
}

impl Gateway {
    /// Returns the clients of the published UDP ports of the container on `port`.
    pub fn udp_clients(&self, port: PortId) -> Vec<UdpClient> {
        let mut all = Vec::new();
        for (_, flow) in self.flows.iter() {
            let Flow::Udp(mapping) = flow else { continue };
            let Some(clients) = mapping.published.as_ref().filter(|_| mapping.tuple.port == port) else {
                continue;
            };
            let container_port = mapping.tuple.container.port();
            let sockets: Vec<_> = mapping.sockets.iter().map(DatagramSocket::local_address).collect();
            all.extend(clients.all().filter_map(|(seen, Client { address, local, socket })| {
                Some(UdpClient { container_port, socket: sockets[socket]?, local, address, seen })
            }));
        }
        all
    }

    /// Adds the [clients](Gateway::udp_clients) that a previous daemon had, except those of sockets that are no longer published.
    pub fn restore_udp_clients(&mut self, port: PortId, saved: &[UdpClient]) {
        for saved in saved.chunk_by(|one, other| one.container_port == other.container_port) {
            let flow = self.flows.find(&tuple(port, saved[0].container_port));
            let Some((_, Flow::Udp(mapping))) = flow else { continue };
            let Some(clients) = &mut mapping.published else { continue };
            let sockets: Vec<_> = mapping.sockets.iter().map(DatagramSocket::local_address).collect();
            for &UdpClient { socket, local, address, seen, .. } in saved {
                if let Some(socket) = sockets.iter().position(|bound| *bound == Some(socket))
                    && clients.find(seen).is_none()
                {
                    clients.insert(seen, Client { address, local, socket });
                }
            }
        }
    }
}

/// Registers the sender of a message as a client. `local` is set if the sender is a container on this host. Returns the
/// client's address as the server container sees it, and the server container's IP address.
pub(super) fn admit(
    clients: &mut Clients,
    fdb: &Fdb,
    cx: &Context<'_>,
    mapping: FlowTuple,
    local: Option<LocalClient>,
    socket: usize,
    message: &Received,
) -> Option<(SocketAddr, IpAddr)> {
    let port = mapping.port;
    let address = message.source;
    if address.port() == 0 || cx.tables.outside.is_tunnel_port(address.port()) {
        // A reply to this port would reach a tunnel endpoint.
        return None;
    }
    if address.is_ipv4() && message.local.is_some_and(|local| local.is_ipv6()) {
        // Linux delivers IPv6 packets with an IPv4-mapped source, with which a remote client could claim a loopback address.
        return None;
    }

    let client = Client { address, local: message.local, socket };
    // Hide the client's real address if the server's replies to it would bypass the NAT gateway. Such replies would have to
    // be diverted, and fragments cannot be distinguished from other traffic between the two containers.
    let own = local.and_then(|local| match local.addresses_for(port, cx.tables)? {
        (seen, ReplyPath::Routed) => Some((local.address, seen.container)),
        (_, ReplyPath::Direct) => None,
    });
    let (mut seen, container) = match own {
        Some((own, container)) => (clients.admit_container(client, own), container),
        None => {
            let seen = ClientAddresses::new(address.ip(), port, cx.tables)?;
            let wanted =
                if seen.client == address.ip() { address } else { (seen.client, address.port()).into() };
            (clients.admit(client, wanted), seen.container)
        }
    };

    // The container may already see the same address and port for a client that connects through another node.
    if let Some(vni) = shared_network(cx, port) {
        let server = SocketAddr::new(container, mapping.container.port());
        let placed = fdb.place_udp_client(vni, server, seen, cx.now)?;
        if placed != seen.port() {
            seen.set_port(placed);
            clients.insert(seen, client);
        }
    }
    Some((seen, container))
}

/// Returns the flow tuple of a published port's mapping. One mapping covers all addresses of the container.
fn tuple(port: PortId, container_port: u16) -> FlowTuple {
    let container = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), container_port);
    FlowTuple { port, protocol: PROTOCOL_UDP, container, remote: None }
}

/// Returns the NAT mapping through which a container sends from its published UDP port `container_port`. Returns `None` if that
/// port is not published, or if its host sockets cannot reach `remote`.
pub(crate) fn find(
    gateway: &mut Gateway,
    port: PortId,
    container_port: u16,
    remote: SocketAddr,
) -> Option<FlowKey> {
    let (key, flow) = gateway.flows.find(&tuple(port, container_port))?;
    let Flow::Udp(mapping) = flow else { return None };
    let is_reached = mapping.sockets.iter().any(|socket| socket.reaches(remote.ip()));
    let mut is_client = || mapping.published.as_mut().is_some_and(|clients| clients.find(remote).is_some());
    (is_reached || is_client()).then_some(key)
}

/// Replaces the published UDP ports of a container. `listeners` pairs each container port with its host socket. A port whose
/// socket addresses are unchanged keeps its clients.
pub(crate) fn publish(
    gateway: &mut Gateway,
    port: PortId,
    listeners: Vec<(u16, UdpSocket)>,
) -> io::Result<()> {
    let mut sockets: BTreeMap<u16, Vec<DatagramSocket>> = BTreeMap::new();
    for (container_port, socket) in listeners {
        sockets.entry(container_port).or_default().push(DatagramSocket::published(socket)?);
    }

    let addresses =
        |sockets: &[DatagramSocket]| sockets.iter().map(DatagramSocket::local_address).collect::<Vec<_>>();
    let kept = gateway.flows.iter().filter_map(|(_, flow)| match flow {
        Flow::Udp(mapping) if mapping.tuple.port == port && mapping.published.is_some() => {
            let container_port = mapping.tuple.container.port();
            let new = sockets.get(&container_port)?;
            (addresses(new) == addresses(&mapping.sockets)).then_some(container_port)
        }
        _ => None,
    });
    let kept: BTreeSet<u16> = kept.collect();
    sockets.retain(|container_port, _| !kept.contains(container_port));

    // Remove the old published mappings. Also remove outbound mappings of newly published ports, which send from the published
    // socket instead.
    let is_replaced = |flow: &Flow| match flow {
        Flow::Udp(mapping) if mapping.tuple.port == port => {
            let container_port = mapping.tuple.container.port();
            let is_previous = mapping.published.is_some() && !kept.contains(&container_port);
            is_previous || sockets.contains_key(&container_port)
        }
        _ => false,
    };
    gateway.flows.keys_where(is_replaced).into_iter().for_each(|key| gateway.remove(key));

    for (container_port, sockets) in sockets {
        let tuple = tuple(port, container_port);
        let mut mapping = UdpMapping::new(tuple, MacAddr([0; 6]), sockets, Instant::now());
        mapping.published = Some(Box::default());
        let flow = Flow::Udp(Box::new(mapping));
        gateway.add(flow).map_err(|_| io::Error::other("the container has too many flows"))?;
    }
    Ok(())
}
