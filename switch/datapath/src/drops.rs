//! The reasons for which the switch drops frames.

use crate::frame::FrameError;

macro_rules! drop_reasons {
    ($($(#[doc = $cause:literal])+ $variant:ident = $name:literal: $remedy:literal,)*) => {
        /// Reason why a frame was dropped. Each reason has its own counter.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(usize)]
        pub enum DropReason {
            $($(#[doc = $cause])+ $variant,)*
        }

        impl DropReason {
            pub const ALL: &'static [DropReason] = &[$(DropReason::$variant),*];
            pub const COUNT: usize = DropReason::ALL.len();

            /// Returns the name of the reason as shown in statistics.
            pub const fn name(self) -> &'static str {
                match self {
                    $(DropReason::$variant => $name,)*
                }
            }

            /// Returns the explanation of this reason for users, as shown in `docs/drops.md`.
            pub const fn cause(self) -> &'static str {
                match self {
                    $(DropReason::$variant => concat!($($cause),+).trim_ascii(),)*
                }
            }

            /// Returns advice for users on how to prevent these drops.
            pub const fn remedy(self) -> &'static str {
                match self {
                    $(DropReason::$variant => $remedy,)*
                }
            }
        }

        /// Converts a reason to its index in [`DropReason::ALL`].
        impl From<DropReason> for usize {
            fn from(reason: DropReason) -> usize {
                reason as usize
            }
        }
    };
}

// Each entry has a cause (the doc comment), a name for statistics, and a remedy. Users see all three.
drop_reasons! {
    /// The frame is shorter than an Ethernet header.
    Runt = "runt": "Check the container for a program that sends malformed raw frames.",
    /// The frame, or one of its segments, exceeds the MTU of the interface that sent it.
    Oversized = "oversized": "Reset the MTU of the container's interface to the value that `vswitchctl port ls` shows.",
    /// The frame's offload metadata (virtio-net header) is inconsistent with its contents.
    BadVnetHdr = "bad_vnet_hdr": "Update the kernel, or start vswitchd with `--no-tso`.",
    /// A segmentation offload (GSO) frame has more or smaller segments than any network stack produces.
    TooManySegments = "too_many_segments":
        "Check the container for a program that sends raw frames or sets a very small TCP_MAXSEG.",
    /// The source MAC address is multicast or zero, which IEEE 802.3 section 3.2.3 forbids, or is the gateway's address.
    BadSource = "bad_source":
        "Reset the MAC address of the container's interface to the value that `vswitchctl port ls` shows.",
    /// The frame is a link-local control frame, such as STP, pause, LACP or LLDP. Bridges do not forward these frames
    /// (destination 01:80:c2:00:00:0x, IEEE 802.1Q table 8-1).
    LinkLocal = "link_local":
        "This is normal. To pass these frames between two containers, connect them with a wire: `vswitchctl network \
         create --wire`.",
    /// The frame came from a port that has just been removed.
    UnknownPort = "unknown_port": "If the drops continue, restart vswitchd and report a bug with its log.",
    /// The destination MAC address is behind the same port that the frame came from.
    Hairpin = "hairpin": "If two workloads share the interface, forward the traffic between them inside the container.",
    /// The sender exceeded its limit on broadcast, multicast and unknown unicast frames.
    StormControl = "storm_control": "Find the program that sends these frames, or raise `--storm-limit`.",
    /// A container sent a frame to another container in a network with `vswitch.isolate=on`.
    Isolated = "isolated": "Publish a port of the receiving container, or use a network without `vswitch.isolate=on`.",
    /// The frame has no possible receiver, because its network has no other port and no other host.
    NoReceiver = "no_receiver":
        "Connect the other container to the same network: `vswitchctl network connect`.",
    /// The sender exceeded its limit on requests to the gateway, such as ARP, ping and DNS.
    GatewayLimit = "gateway_limit": "Find the program that sends these requests, or raise `--storm-limit`.",
    /// The frame is addressed to the gateway, but is malformed, is VLAN-tagged, uses an unsupported protocol or came from
    /// another host.
    GatewayUnhandled = "gateway_unhandled":
        "Use a supported protocol. The gateway replies to ARP, neighbor discovery, ping and DNS. Other TCP and UDP traffic \
         to its address goes to the host, if the network's egress rules allow it.",
    /// The packet would leave a network that blocks outbound traffic (`--internal` or `vswitch.egress=off`).
    EgressOff = "egress_off": "Also connect the container to a network that allows outbound traffic, such as `bridge`.",
    /// The destination is blocked by `--egress-deny`, a network option or the host's firewall, or is a cloud metadata address.
    EgressDenied = "egress_denied":
        "Change the rule that blocks the destination. To allow a metadata address, list it in `vswitch.egress.allow`.",
    /// The packet was sent through the gateway to a container, either in another network or in the sender's own network.
    EgressIsolated = "egress_isolated":
        "Connect both containers to the same network, or publish a port of the destination container.",
    /// The destination is on one of Docker's bridges, which Docker isolates from other networks.
    EgressDockerBridge = "egress_docker_bridge":
        "Publish a port of the destination container and connect to the host's address, or list the bridge's subnet in \
         `egress-allow` in the configuration file of vswitchd.",
    /// The destination is always blocked for containers: a loopback or multicast address, a dummy address such as 192.0.0.8, or a
    /// port that vswitchd itself uses.
    EgressReserved = "egress_reserved":
        "Do not send to these addresses or to vswitchd's own ports. To reach a service on the host, use \
         the gateway's address.",
    /// The source address of an outbound packet is not in the network's subnet.
    EgressSource = "egress_source":
        "Send from the container's own address. A container that routes traffic for others must apply NAT to it.",
    /// An outbound packet has an invalid header or checksum, or uses a protocol that the gateway does not forward.
    EgressInvalid = "egress_invalid": "Use TCP, UDP or ping. The gateway forwards only these protocols.",
    /// The packet would open a new flow, but the container or the host has reached its flow limit.
    EgressFlows = "egress_flows":
        "Find the source of the flows with `vswitchctl flow ls`. The limits for each container, such as 1,024 pending connections, \
         are fixed. Only below them does it help to raise the file descriptor limit of vswitchd.",
    /// The packet does not belong to a known flow and does not open a new one. For example, its connection was opened before
    /// vswitchd restarted.
    EgressUnknown = "egress_unknown": "Open a new connection.",
    /// The packet's TTL or hop limit expired at the gateway. This is normal for traceroute.
    EgressExpired = "egress_expired": "Use a larger TTL, or use ping instead of traceroute.",
    /// The packet exceeds the path MTU and must not be fragmented.
    EgressTooBig = "egress_too_big":
        "Occasional drops are normal during path MTU discovery. If they are frequent, make sure that the container accepts \
         ICMP errors.",
    /// The host cannot reach the destination, or cannot open another socket.
    EgressUnreachable = "egress_unreachable":
        "Try to reach the destination from the host, and check the host's route: `ip route get ADDRESS`.",
    /// The send buffer of the flow's host socket is full (EAGAIN or ENOBUFS).
    EgressFull = "egress_full": "Occasional drops are normal. If they are frequent, reduce the sending rate.",
    /// An ARP request or neighbor solicitation for an endpoint's address is malformed.
    BadNeighbor = "bad_neighbor": "Check the container for a program that sends malformed raw frames.",
    /// A frame arrived over VXLAN for an address that is on another host. The sending host's forwarding tables are out of date.
    SplitHorizon = "split_horizon": "If the drops continue, compare the nodes' states with `vswitchctl cluster hash`.",
    /// A packet on the VXLAN port has an invalid VXLAN header or an incomplete inner frame.
    BadVxlan = "bad_vxlan": "Run tcpdump on this host to find out what else is sending to the VXLAN port.",
    /// VXLAN packets arrive faster than they can be forwarded, so packets from the busiest senders are dropped.
    TunnelShare = "tunnel_share": "Limit the busiest senders with `--rate`, or give vswitchd more workers.",
    /// A router marked a VXLAN packet as congested (ECN), but the inner packet does not support ECN (RFC 6040).
    TunnelCongested = "tunnel_congested":
        "Reduce the load on the network between the hosts, where a router is congested.",
    /// A VXLAN packet has the VNI of a network that has no port on this host.
    UnknownVni = "unknown_vni":
        "Occasional drops are normal after a container disconnects. If they are frequent, check for another VXLAN network \
         with the same VNI.",
    /// A VXLAN packet came from a tunnel endpoint that is neither a cluster node nor listed in the `vxlan.remote` option.
    UnknownVtep = "unknown_vtep":
        "If a node sends from an address other than its listen address, set `--vtep` on that node. If the sender was \
         removed from the cluster, stop its vswitchd.",
    /// A frame to or from a `vxlan.remote` tunnel endpoint has an inner VLAN tag (RFC 7348 section 6.1).
    InnerVlan = "inner_vlan":
        "Create the network with `vxlan.inner-vlan=true` if the remote endpoint accepts tagged frames.",
    /// A large frame cannot be segmented for VXLAN, because it needs IP fragmentation (UFO) or has unusually long headers.
    TunnelUnsegmentable = "tunnel_unsegmentable":
        "Send UDP datagrams that fit the MTU of the container's interface.",
    /// A frame to be sent over VXLAN contains an IP packet that is shorter than its header specifies.
    TunnelTruncated = "tunnel_truncated": "Check the container for a program that sends malformed raw frames.",
    /// A VXLAN packet exceeds the path MTU between the hosts (EMSGSIZE). Tunnel endpoints do not fragment packets.
    TunnelTooBig = "tunnel_too_big":
        "If the sending container or guest has a larger MTU than `vswitchctl port ls` shows, lower it, but with IPv6 not below \
         1280. Otherwise, set `--underlay-mtu` to the smallest MTU between the hosts.",
    /// The frame must be sent over VXLAN, but this host has no tunnel endpoint address.
    UnderlayAbsent = "underlay_absent":
        "Set this node's address with `vswitchctl cluster init` or `--vtep`. `vswitchctl info` shows what is missing.",
    /// The send queue of the VXLAN socket or device is full (EAGAIN or ENOBUFS).
    UnderlayFull = "underlay_full":
        "Occasional drops are normal. If they are frequent, limit the senders with `--rate`.",
    /// There is no route to the remote tunnel endpoint (ENETUNREACH, EHOSTUNREACH, ENETDOWN, EADDRNOTAVAIL, EAFNOSUPPORT).
    UnderlayUnreachable = "underlay_unreachable":
        "Check the route to the node with `ip route get ADDRESS`. `vswitchctl node ls` shows the address.",
    /// The kernel refused to send a VXLAN packet to the remote tunnel endpoint (ECONNREFUSED, EPERM and others).
    UnderlayRefused = "underlay_refused":
        "Open the VXLAN port (UDP 4789 by default) in the firewalls of both hosts.",
    /// There is no key for an encrypted packet to or from another host.
    NoKey = "no_key":
        "Occasional drops are normal after vswitchd restarts. If they continue, `vswitchctl cluster health` names the cause.",
    /// A packet on the UDP port for encrypted traffic is malformed, or was forged or modified.
    NotAuthentic = "not_authentic": "Run tcpdump on this host to find out what else is sending to that port.",
    /// An encrypted packet was received before, or arrived too late to rule that out.
    Replayed = "replayed": "Check the network between the hosts for a device that duplicates or delays packets.",
    /// A frame of an encrypted network arrived unencrypted, or a frame of an unencrypted network arrived encrypted.
    WrongEncryption = "wrong_encryption":
        "Run tcpdump on this host to find out what is sending VXLAN packets with the network's VNI.",
    /// The source MAC address belongs to an endpoint on another port or another host.
    GuardMac = "guard_mac":
        "Reset the MAC address of the container's interface to the value that `vswitchctl port ls` shows.",
    /// The source IP address belongs to another endpoint or to the gateway.
    GuardIp = "guard_ip": "Remove the address from the container, or assign it to the container with `--ip`.",
    /// An ARP request, reply or announcement claims the MAC or IP address of another endpoint or of the gateway.
    GuardArp = "guard_arp": "Remove the address from the container, or assign it to the container with `--ip`.",
    /// A neighbor discovery message claims the MAC or IP address of another endpoint or of the gateway, or is fragmented (RFC
    /// 6980).
    GuardNd = "guard_nd": "Remove the address from the container, or assign it to the container with `--ip6`.",
    /// A container sent a router advertisement or redirect in a network without `vswitch.servers=router`.
    GuardRouter = "guard_router":
        "Create the network with `vswitch.servers=router` to let a container act as an IPv6 router.",
    /// A container sent a DHCP server message (to UDP port 68 or 546) in a network without `vswitch.servers=dhcp`.
    GuardDhcp = "guard_dhcp":
        "Create the network with `vswitch.servers=dhcp` to let a container act as a DHCP server.",
    /// The source address is not assigned to the sender. This is checked in networks with `vswitch.port-security=strict`, and
    /// always for the host's own port.
    GuardUnleased = "guard_unleased":
        "Use the addresses assigned to the container. If the host forwards packets into the network, masquerade them.",
    /// Port security cannot inspect the frame: it has more than 8 VLAN tags or 16 IPv6 extension headers, or is a first fragment
    /// with incomplete headers (RFC 7112, RFC 7113).
    GuardHeaders = "guard_headers": "Check the container for a program that sends malformed raw frames.",
    /// The frame is not allowed to reach the host's port in the network. The destination must be the host's address in that
    /// network, the source must be inside the network, and the destination port must not belong to vswitchd. VLAN tags, tunnel
    /// protocols, IPv4 options and IPv6 extension headers are also blocked.
    GuardHost = "guard_host": "Send to the host's address in this network, from a source address in the same network.",
    /// In a network with a parent interface, a frame had a VLAN tag or an unregistered MAC address, or a container used the IP
    /// address of the router, the host or a tunnel endpoint.
    GuardLan = "guard_lan":
        "Use only the container's own addresses. Create the network with `-o vswitch.port-security=off` for nested MAC addresses, \
         or with `-o vswitch.servers=router` for an IPv6 router.",
    /// A machine on the LAN claims the IP address of a container.
    AddressConflict = "address_conflict":
        "Give the machine or the container another address, and keep the network's `--ip-range` outside the DHCP server's range.",
    /// Traffic to or from a container exceeded its rate limit.
    RateLimit = "rate_limit": "Raise the limit: `vswitchctl update --rate`.",
    /// The frame was dropped to simulate packet loss on an impaired link.
    ImpairLoss = "impair_loss": "This is intended. `vswitchctl impair ls` shows the configured loss.",
    /// The queue of an impaired interface was full, or CoDel dropped the frame to shorten it.
    ImpairQueue = "impair_queue": "Reduce the sending rate, or raise the link's rate: `vswitchctl impair set --rate`.",
    /// The link of the sending or receiving interface is down. Both ends of a wire are down if either end is down or missing.
    LinkDown = "link_down": "Bring the link back up: `vswitchctl link up`.",
    /// The queue from the container to its worker was full. The kernel counts its own drops from the time the interface was
    /// created.
    QueueFull = "queue_full":
        "Limit the sender with `--rate`, or give vswitchd more workers or CPU time.",
    /// The queue of the receiving container's interface is full (EAGAIN or ENOBUFS).
    TapFull = "tap_full":
        "Check whether the receiving container is short of CPU time or receives more traffic than it can process.",
    /// The receiving container's interface is down or no longer exists (EBADFD, EIO, ENXIO).
    TapGone = "tap_gone":
        "Bring the interface up in the container, or restart the container. `vswitchctl port ls` shows details.",
    /// The receiving container's interface rejected the frame (EINVAL and others).
    TapRefused = "tap_refused":
        "Undo any changes to the settings of the container's interface, and check the vswitchd log.",
    /// The receiving virtual machine has no free receive buffer that is large enough, or does not read its stream socket.
    VmFull = "vm_full":
        "Occasional drops are normal. If they are frequent, give the guest more CPU time or a larger receive queue, such as \
         `rx_queue_size=1024` in QEMU.",
    /// The receiving virtual machine is not connected to its socket, or its network driver is not running.
    VmDisconnected = "vm_disconnected":
        "Start the virtual machine. `vswitchctl inspect` shows why its last connection was closed.",
}

impl DropReason {
    /// Returns whether this reason means that a new outbound flow was refused, either by the egress policy or by the flow limit.
    pub fn refuses_flow(self) -> bool {
        use DropReason::{
            EgressDenied, EgressDockerBridge, EgressFlows, EgressIsolated, EgressOff, EgressReserved,
        };
        matches!(
            self,
            EgressOff | EgressDenied | EgressIsolated | EgressDockerBridge | EgressReserved | EgressFlows
        )
    }
}

/// Maps an invalid frame read from a TAP device to its drop reason.
impl From<FrameError> for DropReason {
    fn from(error: FrameError) -> DropReason {
        match error {
            FrameError::Vnet(_) | FrameError::Segments => DropReason::BadVnetHdr,
            FrameError::TooManySegments => DropReason::TooManySegments,
            FrameError::Runt => DropReason::Runt,
            FrameError::Oversized => DropReason::Oversized,
        }
    }
}
