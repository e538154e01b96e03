//! Flows between containers and the world beyond their networks.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{ContainerId, Name, NetworkId, PortId};

/// Largest number of flows in one response.
pub const FLOWS_LISTED_MAX: usize = 10_000;

/// Response of `GET /v1/flows`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowList {
    /// In the order of containers, protocols and addresses; at most [`FLOWS_LISTED_MAX`].
    pub flows: Vec<Flow>,
    /// Number of flows that are left out.
    pub more: u64,
}

/// Flow between a container and the world beyond its network, by a socket of this host or through the kernel alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// One of `tcp`, `udp`, `icmp` and `icmpv6`.
    pub protocol: String,
    pub container: Name,
    pub container_id: ContainerId,
    pub network: Name,
    pub network_id: NetworkId,
    /// Port of the switch behind which the container is.
    pub port: PortId,
    /// Address and port of the container; for echo requests, their identifier is the port.
    pub address: SocketAddr,
    /// Absent if the socket serves all remote addresses.
    pub remote: Option<SocketAddr>,
    /// Address of the host's socket, which the remote end sees.
    pub host: Option<SocketAddr>,
    pub state: String,
    /// Carrier of its packets: `socket`, or `kernel`.
    #[serde(default)]
    pub path: String,
    /// Why sockets carry it, see [`SocketReason`]; empty if the kernel does.
    #[serde(default)]
    pub reason: String,
    /// Payload that the container sent.
    pub sent_bytes: u64,
    /// Payload that the container received.
    pub received_bytes: u64,
    pub age_s: u64,
    /// Seconds since the last packet.
    pub idle_s: u64,
}

/// Reason why sockets of the host carry a flow, or new connections of a port, and not the kernel alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketReason {
    /// `vswitchd` runs without root.
    OrdinaryUser,
    /// This host has no fast path, or its kernel refuses the programs for connections.
    Unavailable,
    /// The container has a TAP, which is on no fast path.
    Tap,
    /// `vswitchd --gateway=sockets`.
    DaemonOption,
    /// The network has `vswitch.gateway=sockets`.
    NetworkOption,
    /// The network has `vswitch.big-tcp=on`.
    BigTcp,
    /// Workers see all frames of the port.
    SlowPath,
    /// The container is on another node.
    OtherNode,
    /// The remote end is the host, or a container that is the client of a published port.
    Host,
    /// The container has sent from another MAC address than that of its port.
    Mac,
    /// The container has sent from another IP address than those of its port.
    Ip,
    Ipsec,
    /// Packets leave by the interface with this index, which has no use for the programs.
    Interface(u32),
    /// A rule of the host chooses the route by the port.
    PortRule,
    /// A routing rule of the host selects another table than `main`.
    Rule,
    /// The route has several next hops or another feature that the programs lack, or there is no route.
    Route,
    /// The host's firewall has a rule that needs to see every packet.
    Firewall,
    /// The host's firewall dropped the first packet, or has not passed a packet in each direction since it changed.
    Blocked,
    /// Another program has an ingress tc filter on the interface.
    TcFilter,
    /// The host translates the addresses of the packets itself.
    HostNat,
    /// The first packet of a container had no answer, and the host's socket may have one.
    Unanswered,
    /// The gateway stands in for the client, whose address the container cannot answer.
    StandIn,
    /// The container may not connect to its client.
    Forbidden,
    /// The client has come by another interface than that of the route back.
    ClientInterface,
    FewDatagrams,
    Ping,
    /// The kernel could not take it at that moment, as while an interface is prepared for its first connection.
    NotReady,
}

impl fmt::Display for SocketReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SocketReason::OrdinaryUser => "ordinary user",
            SocketReason::Unavailable => "see vswitchctl info",
            SocketReason::Tap => "TAP interface",
            SocketReason::DaemonOption => "--gateway=sockets",
            SocketReason::NetworkOption => "-o vswitch.gateway=sockets",
            SocketReason::BigTcp => "-o vswitch.big-tcp=on",
            SocketReason::SlowPath => "slow path",
            SocketReason::OtherNode => "container on another node",
            SocketReason::Host => "host itself",
            SocketReason::Mac => "other MAC address",
            SocketReason::Ip => "other IP address",
            SocketReason::Ipsec => "IPsec",
            SocketReason::Interface(index) => return write!(f, "interface {index}"),
            SocketReason::PortRule => "ip rule for its port",
            SocketReason::Rule => "ip rule",
            SocketReason::Route => "route",
            SocketReason::Firewall => "firewall rule",
            SocketReason::Blocked => "blocked by the firewall",
            SocketReason::TcFilter => "tc filter",
            SocketReason::HostNat => "host's NAT",
            SocketReason::Unanswered => "first packet unanswered",
            SocketReason::StandIn => "client's address",
            SocketReason::Forbidden => "forbidden client",
            SocketReason::ClientInterface => "client's interface",
            SocketReason::FewDatagrams => "few datagrams",
            SocketReason::Ping => "ping",
            SocketReason::NotReady => "kernel was not ready",
        })
    }
}
