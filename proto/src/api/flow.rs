//! API types for flows between containers and hosts outside their networks.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{ContainerId, Name, NetworkId, PortId};

/// Maximum number of flows in one response.
pub const FLOWS_LISTED_MAX: usize = 10_000;

/// Response of `GET /v1/flows`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FlowList {
    /// Flows, sorted by container, protocol and address. A response contains at most 10,000.
    pub flows: Vec<Flow>,
    /// Number of flows omitted from the response because there were too many.
    pub more: u64,
}

/// Flow between a container and a host outside its network. A flow is either proxied through a host socket or offloaded to the
/// kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Flow {
    /// Protocol of the flow: `tcp`, `udp`, `icmp` or `icmpv6`.
    pub protocol: String,
    pub container: Name,
    pub container_id: ContainerId,
    pub network: Name,
    pub network_id: NetworkId,
    /// Switch port to which the container is connected.
    pub port: PortId,
    /// IP address and port of the container. For pings, the port is the ICMP echo identifier.
    pub address: SocketAddr,
    /// IP address and port of the remote end. Absent if one host socket serves all remote addresses.
    pub remote: Option<SocketAddr>,
    /// IP address and port on the host, which the remote end sees.
    pub host: Option<SocketAddr>,
    pub state: String,
    /// Path of the flow's packets: `socket` if proxied through a host socket, or `kernel` if offloaded.
    pub path: String,
    /// Reason why the flow is not offloaded to the kernel, such as `firewall rule`. Empty if the flow is offloaded.
    pub reason: String,
    /// Payload bytes that the container sent.
    pub sent_bytes: u64,
    /// Payload bytes that the container received.
    pub received_bytes: u64,
    pub age_s: u64,
    /// Seconds since the last packet.
    pub idle_s: u64,
}

/// Reason why traffic is proxied through host sockets instead of being offloaded to the kernel. It applies either to one flow or
/// to all new connections of a switch port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketReason {
    /// `vswitchd` runs rootless.
    OrdinaryUser,
    /// This host has no fast path, or its kernel rejects the eBPF programs for NAT.
    Unavailable,
    /// The container has a TAP interface, which cannot use the fast path.
    Tap,
    /// The port belongs to a virtual machine, which cannot use the fast path.
    Vm,
    /// `vswitchd` runs with `--gateway=sockets`.
    DaemonOption,
    /// The network has `vswitch.gateway=sockets`.
    NetworkOption,
    /// The network has `vswitch.big-tcp=on`.
    BigTcp,
    /// The container's switch port uses the slow path, so worker threads forward all of its frames instead of the kernel.
    SlowPath,
    /// The container is on another node.
    OtherNode,
    /// The remote end is the host itself, or another container that connects through a published port.
    Host,
    /// The container used a source MAC address that is not assigned to its switch port.
    Mac,
    /// The container used a source IP address that is not assigned to its switch port.
    Ip,
    Ipsec,
    /// Packets leave through the host interface with this index, which is unsuitable for the eBPF programs.
    Interface(u32),
    /// A routing rule on the host selects the route by TCP or UDP port.
    PortRule,
    /// A routing rule on the host selects a table other than `main`.
    Rule,
    /// There is no route, or the route uses a feature that the eBPF programs do not support, such as multiple next hops.
    Route,
    /// The host's firewall has a rule that needs to see every packet.
    Firewall,
    /// The host's firewall dropped the first packet, or it has not yet accepted packets of this flow in both directions since its
    /// rules last changed.
    Blocked,
    /// Another program has an ingress tc filter on the interface.
    TcFilter,
    /// The host applies its own NAT to the packets.
    HostNat,
    /// The first packet of this connection, or of a recent one to the same destination, got no reply through kernel NAT. A
    /// connection from a host socket might get one.
    Unanswered,
    /// The container must see the gateway's address in place of the address of the external client that connects to a published
    /// port, for example because the container could not reply to that client directly.
    StandIn,
    /// An external client connects to a published port from an address that the egress rules forbid the container to reach.
    Forbidden,
    /// Packets from an external client of a published port arrive on one host interface, but replies would leave through another.
    ClientInterface,
    FewDatagrams,
    Ping,
    /// The flow could not be offloaded when it began, for example because the host interface was still being prepared.
    NotReady,
}

impl fmt::Display for SocketReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SocketReason::OrdinaryUser => "ordinary user",
            SocketReason::Unavailable => "see vswitchctl info",
            SocketReason::Tap => "TAP interface",
            SocketReason::Vm => "virtual machine",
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
