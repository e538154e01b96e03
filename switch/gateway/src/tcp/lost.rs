//! Prompts the sockets of a container whose connections a previous daemon process may have proxied.
//!
//! A reset must have the exact sequence number that the socket expects, and that number was lost with the process. A *prompt* is
//! an ACK outside the socket's window, which the socket answers with an ACK of its own (RFC 9293 section 3.10.7.4). The answer takes
//! the connection's usual path. If it reaches the gateway and finds no flow, the gateway resets the connection, as it does for any
//! unknown segment. On an intact connection, the answer is only a duplicate ACK.

use std::net::{IpAddr, SocketAddr};

use vswitch_datapath::frame::headers::PROTOCOL_TCP;
use vswitch_datapath::gateway::tcp::segment::{ACK, Segment, Seq};
use vswitch_datapath::tables::{Network, Port};
use vswitch_proto::id::PortId;

use crate::{Context, FlowTuple, Gateway};

/// The sequence and acknowledgment numbers of prompts, which are sent in all four combinations. Conntrack in the container counts
/// a segment as invalid if either number is ahead of the connection, and a firewall may then drop it. Of two numbers that are half
/// the sequence space apart, one is always behind. Linux answers only the first prompt that arrives (`tcp_invalid_ratelimit`).
const NUMBERS: [Seq; 2] = [Seq(0), Seq(1 << 31)];

/// A connected TCP socket in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ContainerSocket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    /// Whether the local port is the target of a published port.
    pub is_published: bool,
}

impl ContainerSocket {
    /// Whether the socket's connection may pass through the gateway of this switch port.
    fn may_use_gateway(&self, port: &Port, network: &Network) -> bool {
        let local = self.local.ip();
        let remote = self.remote.ip();
        if !is_in_network(network, local) || port.has(remote) {
            return false;
        }
        if network.gateway.is_some_and(|gateway| gateway.has(remote)) {
            return true;
        }
        if network.lan.is_some() {
            return false;
        }
        if !is_in_network(network, remote) {
            return true;
        }

        // The server of a hairpin connection sees the address of a local container. That client has no matching socket, so its
        // kernel answers with the reset.
        self.is_published
            && network.neighbors.get(&remote).is_some_and(|mac| network.endpoints.contains_key(mac))
    }
}

fn is_in_network(network: &Network, ip: IpAddr) -> bool {
    network.names.subnets.iter().any(|subnet| subnet.contains(&ip))
}

impl Gateway {
    /// Prompts those sockets of the container on `port` that may use the gateway but have no flow, and returns them. The port's
    /// offloaded flows must have been [taken over](Gateway::take_over).
    pub fn prompt_lost(
        &mut self,
        cx: &Context<'_>,
        port: PortId,
        mut sockets: Vec<ContainerSocket>,
    ) -> Vec<ContainerSocket> {
        sockets.retain(|socket| self.prompt_if_lost(cx, port, socket));
        sockets
    }

    fn prompt_if_lost(&mut self, cx: &Context<'_>, id: PortId, socket: &ContainerSocket) -> bool {
        let Some((port, network)) = cx.tables.port(id) else { return false };
        let tuple = FlowTuple {
            port: id,
            protocol: PROTOCOL_TCP,
            container: socket.local,
            remote: Some(socket.remote),
        };
        if !socket.may_use_gateway(port, network) || self.flows.find(&tuple).is_some() {
            return false;
        }

        let addresses = network.gateway.and_then(|gateway| tuple.tcp_addresses(gateway.mac, port.mac));
        let Some(addresses) = addresses else { return false };
        for seq in NUMBERS {
            for ack in NUMBERS {
                self.io.write_segment(
                    cx,
                    id,
                    &addresses,
                    &Segment { seq, ack, flags: ACK, ..Segment::default() },
                );
            }
        }
        true
    }
}
