//! Generates the instructions of the eBPF programs.
//!
//! `from_container` runs on the host end of a veth pair, for each frame that the container sends. It forwards the frame to
//! another container, or to that container's host, only if [`decide`](vswitch_datapath::forward::decide) would do the same.
//! Otherwise it redirects the frame to the port's TAP, and a worker decides. `from_switch` delivers the frames that workers write
//! to that TAP to the container. `program/tunnel.rs` contains `from_tunnel`, which handles frames from other hosts, and
//! `program/nat.rs` contains the NAT programs.
//!
//! Each condition for the fast path is a named [`Check`], so that tests can omit it.

use std::mem::offset_of;

use vswitch_datapath::frame::headers::VLAN_TAG_BYTES;
use vswitch_proto::wire::ethernet::{ETHERTYPE_ARP, ETHERTYPE_QINQ, ETHERTYPE_VLAN};
use vswitch_sys::bpf::Instruction;

use crate::assembler::{Assembler, Condition, Operand, Register, Size};
use crate::layout::{Counts, PortValue, WIRE_KEY_END};
use Condition::{Equal, Greater, Less, NotEqual};
use Label::{
    Admitted, Astray, Counted, Datagram, Drop, FarEnd, Fast, Fits, HostIpv4Port, HostIpv6, HostIpv6Port,
    HostPort, Ipv6, Jumbo, Known, Longest, Other, Outside, Remote, RemoteFound, Segments, Send, Slow,
    Stranger, Whole, Wire,
};
use Register::{R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10};
use Size::{U8, U16, U32, U64};

/// Offset of a field of [`PortValue`].
macro_rules! port {
    ($field:ident) => {
        offset_of!(PortValue, $field) as i16
    };
}

mod delivery;
mod first_packet;
mod nat;
mod replies;
mod tunnel;

pub(crate) use delivery::{direct_delivery, link_filter};
pub(crate) use first_packet::{holding_filter, listener_filter, no_packet_filter, reservation_filter};
pub use nat::CROSSING;
pub(crate) use nat::{from_uplink, to_container, to_uplink};
pub(crate) use tunnel::{Origin, from_tunnel, to_tunnel};

/// A condition that a frame must meet for the fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    /// The frame has no VLAN tag in its metadata.
    Tag,
    /// The source MAC address is the sending port's registered address.
    SourceMac,
    /// The receiving port is not the sending port.
    Hairpin,
    /// The frame is not ARP and has no inline VLAN tag.
    EtherType,
    /// The IPv4 header has no options, so the TCP or UDP ports are at a fixed offset.
    Options,
    /// The source IP address is the sending port's registered address.
    SourceIp,
    /// The packet is not addressed to the UDP port of a DHCP client.
    Dhcp,
    /// The packet is not a neighbor discovery message.
    NeighborDiscovery,
    /// TCP, UDP or ICMPv6 directly follows the IPv6 header.
    Extensions,
    /// The packet fits the MTU, which all ports of a network share.
    Mtu,
    /// Each segment of a GSO frame fits the MTU.
    Segments,
    /// A GSO frame has no more segments than a worker accepts.
    SegmentCount,
    /// A frame from another host comes from the tunnel endpoint where its source MAC address is registered.
    Vtep,
    /// A frame to the host's own switch port is TCP or UDP, is sent to the host's address in the network, and has a destination
    /// port above those that vswitchd uses.
    Host,
    /// The addresses and ports of a NAT packet exactly match the NAT entry that the lookup returned.
    Ends,
    /// An outbound packet is addressed to the gateway's MAC address.
    Gateway,
    /// An outbound packet fits the path MTU.
    PathMtu,
    /// An outbound UDP packet has the default TTL or hop limit.
    Hops,
    /// An inbound packet arrives on the interface that the connection's outbound packets leave through.
    Uplink,
    /// A worker has recently renewed the offload of the UDP flow.
    Lease,
    /// The UDP flow is not due to send its periodic packet through the slow path, which keeps the conntrack entry alive.
    Turn,
    /// An inbound packet is addressed to the host interface that received it (`PACKET_HOST`).
    PacketType,
    /// After translation, an inbound packet is addressed to the MAC address of the receiving port.
    ReceiverMac,
    /// An ICMP error is addressed to the source address of the packet that it quotes.
    ErrorReceiver,
}

impl Check {
    #[cfg(test)]
    pub(crate) const ALL: [Check; 24] = [
        Check::Tag,
        Check::SourceMac,
        Check::Hairpin,
        Check::EtherType,
        Check::Options,
        Check::SourceIp,
        Check::Dhcp,
        Check::NeighborDiscovery,
        Check::Extensions,
        Check::Mtu,
        Check::Segments,
        Check::SegmentCount,
        Check::Vtep,
        Check::Host,
        Check::Ends,
        Check::Gateway,
        Check::PathMtu,
        Check::Hops,
        Check::Uplink,
        Check::Lease,
        Check::Turn,
        Check::PacketType,
        Check::ReceiverMac,
        Check::ErrorReceiver,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Label {
    Ipv6,
    /// The frame is neither IPv4 nor IPv6.
    Other,
    /// The packet is UDP over IPv6.
    Datagram,
    /// The packet is IPv6 with hop-by-hop options.
    Jumbo,
    /// The header checks have passed, and the length check is next.
    Fits,
    /// The frame is a GSO frame, so the length check applies to each segment.
    Segments,
    Fast,
    /// The receiver is not on this host.
    Remote,
    /// The receiver was found in the map of endpoints on other hosts.
    RemoteFound,
    /// The network is a wire.
    Wire,
    /// The other end of the wire is not on this host.
    FarEnd,
    /// `R1` holds the length of the frame's longest packet after segmentation.
    Longest,
    /// The sender of a frame from a tunnel is not a registered endpoint.
    Stranger,
    Slow,
    /// The frame's destination MAC address is not the container's own.
    ToAll,
    /// A VXLAN packet was sent to an address of this host that is not its tunnel endpoint.
    Astray,
    /// The VNI and source tunnel endpoint of a VXLAN packet are on the stack.
    Known,
    /// The output interface has been chosen.
    Send,
    /// `R2` holds the number of VXLAN packets that the frame produces. Wires use a separate copy of this code.
    Counted {
        is_wire: bool,
    },
    /// Jump target for IPv6 packets in the check for replies that are diverted to a worker.
    ReplyIpv6,
    /// The flow key is on the stack, ready to check whether the packet is a reply that is diverted to a worker.
    Reply,
    /// The packet is not one of the replies that are diverted to a worker.
    NotDiverted,
    /// The IPv6 branch of the checks for a frame to the host itself.
    HostIpv6,
    /// The packet is not a fragment.
    Whole,
    /// A packet to the host is TCP or UDP.
    HostIpv4Port,
    HostIpv6Port,
    /// `R1` holds the high byte of the destination port of a packet to the host.
    HostPort,
    /// The receiver is allowed to receive the frame.
    Admitted,
    /// The receiver is not a registered endpoint.
    Outside,
    /// A label in the NAT code.
    Nat(nat::NatLabel, nat::Version),
    /// A label in the code that delivers a frame to a container.
    Delivery(delivery::DeliveryLabel),
    /// The frame comes from an interface that belongs to no port.
    NoSender,
    /// The port in `SENDER` may use its kernel NAT connections. For an inbound packet, this is the receiving port.
    GoesOn,
    /// An inbound packet is not translated, and is left to the host.
    NotOurs,
    Drop,
}

/// Indexes of the maps. See [`crate::layout::MAPS`].
mod map {
    pub(super) const LINKS: i32 = 0;
    pub(super) const MACS: i32 = 1;
    pub(super) const PORTS: i32 = 2;
    pub(super) const COUNTS: i32 = 3;
    pub(super) const REMOTE: i32 = 4;
    pub(super) const REPLIES: i32 = 5;
    pub(super) const DIVERTED: i32 = 6;
    pub(super) const FLOWS: i32 = 7;
    pub(super) const NAT: i32 = 8;
    /// Indexes of the per-process maps, which follow the maps that survive a restart.
    pub(super) const FLAGS: i32 = crate::layout::MAPS_COUNT as i32;
    pub(super) const DIRECT: i32 = FLAGS + 1;
}

/// Numbers of the BPF helper functions (`enum bpf_func_id`).
mod function {
    pub(super) const MAP_LOOKUP: i32 = 1;
    pub(super) const KTIME_GET_NS: i32 = 5;
    pub(super) const STORE_BYTES: i32 = 9;
    pub(super) const L3_CSUM_REPLACE: i32 = 10;
    pub(super) const L4_CSUM_REPLACE: i32 = 11;
    pub(super) const TAIL_CALL: i32 = 12;
    pub(super) const GET_TUNNEL_KEY: i32 = 20;
    pub(super) const SET_TUNNEL_KEY: i32 = 21;
    pub(super) const REDIRECT: i32 = 23;
    pub(super) const LOAD_BYTES: i32 = 26;
    pub(super) const CSUM_DIFF: i32 = 28;
    pub(super) const CHANGE_TYPE: i32 = 32;
    pub(super) const GET_HASH: i32 = 34;
    pub(super) const CHANGE_TAIL: i32 = 38;
    pub(super) const PULL_DATA: i32 = 39;
    pub(super) const CSUM_UPDATE: i32 = 40;
    pub(super) const CHANGE_HEAD: i32 = 43;
    pub(super) const GET_SOCKET_COOKIE: i32 = 46;
    pub(super) const SET_HASH: i32 = 48;
    pub(super) const LOAD_BYTES_RELATIVE: i32 = 68;
    /// Ring buffer helpers, available since Linux 5.8.
    pub(super) const RINGBUF_OUTPUT: i32 = 130;
    pub(super) const RINGBUF_RESERVE: i32 = 131;
    pub(super) const RINGBUF_SUBMIT: i32 = 132;
    pub(super) const RINGBUF_DISCARD: i32 = 133;
    /// Redirect helpers, available since Linux 5.10.
    pub(super) const REDIRECT_NEIGH: i32 = 152;
    pub(super) const REDIRECT_PEER: i32 = 155;
    /// `bpf_check_mtu`, available since Linux 5.12.
    pub(super) const CHECK_MTU: i32 = 163;
}

/// Offsets in `struct __sk_buff`.
mod context {
    pub(super) const LENGTH: i16 = 0;
    pub(super) const PACKET_TYPE: i16 = 4;
    pub(super) const MARK: i16 = 8;
    pub(super) const PROTOCOL: i16 = 16;
    pub(super) const VLAN_PRESENT: i16 = 20;
    pub(super) const INTERFACE: i16 = 40;
    pub(super) const TC_INDEX: i16 = 44;
    pub(super) const SCRATCH: i16 = 48;
    pub(super) const DATA: i16 = 76;
    pub(super) const DATA_END: i16 = 80;
    pub(super) const GSO_SEGMENTS: i16 = 164;
    pub(super) const GSO_SIZE: i16 = 176;
}

/// Offsets in a frame without VLAN tags.
mod frame {
    pub(super) const DESTINATION: i16 = 0;
    pub(super) const SOURCE: i16 = 6;
    pub(super) const ETHERTYPE: i16 = 12;
    pub(super) const ETHERNET_BYTES: i32 = 14;

    pub(super) const IPV4_VERSION: i16 = 14;
    pub(super) const IPV4_FRAGMENT: i16 = 14 + 6;
    pub(super) const IPV4_PROTOCOL: i16 = 14 + 9;
    pub(super) const IPV4_SOURCE: i16 = 14 + 12;
    pub(super) const IPV4_DESTINATION: i16 = 14 + 16;
    pub(super) const IPV4_PORTS: i16 = 14 + 20;
    pub(super) const IPV4_DESTINATION_PORT: i16 = 14 + 20 + 2;
    /// Length of an IPv4 frame up to and including the TCP or UDP ports.
    pub(super) const IPV4_BYTES: i32 = 14 + 24;

    pub(super) const IPV6_NEXT_HEADER: i16 = 14 + 6;
    pub(super) const IPV6_SOURCE: i16 = 14 + 8;
    pub(super) const IPV6_DESTINATION: i16 = 14 + 24;
    pub(super) const IPV6_PORTS: i16 = 14 + 40;
    pub(super) const ICMPV6_TYPE: i16 = 14 + 40;
    pub(super) const IPV6_DESTINATION_PORT: i16 = 14 + 40 + 2;
    /// Length of an IPv6 frame up to and including the TCP or UDP ports.
    pub(super) const IPV6_BYTES: i32 = 14 + 44;
    pub(super) const IPV6_HEADER_BYTES: i32 = 40;
    /// Offset of the TCP header length field in a packet with eight bytes of hop-by-hop options.
    pub(super) const JUMBO_TCP_LENGTH: i16 = 14 + 40 + 8 + 12;
    pub(super) const JUMBO_TCP_BYTES: i32 = 14 + 40 + 8 + 20;
}

const TAG_BYTES: i32 = VLAN_TAG_BYTES as i32;

/// Value of the IPv4 fragment field when only the Don't Fragment flag is set.
const DONT_FRAGMENT: u16 = 0x4000;

const TCP: i32 = 6;
const UDP: i32 = 17;
const ICMPV6: i32 = 58;
/// ICMPv6 type of router solicitations, the lowest of the neighbor discovery types (RFC 4861 section 4).
const ROUTER_SOLICITATION: i32 = 133;
const NEIGHBOR_DISCOVERY_TYPES: i32 = 5;

/// Minimum GSO segment size on the fast path, in payload bytes. A frame of 192 KiB then has at most 2048 segments, which is the
/// most that a worker accepts. For UDP, the kernel itself allows at most 128 segments.
const SEGMENT_BYTES_MIN: i32 = 96;

/// First four bytes of the hop-by-hop header of a TCP packet larger than 64 KiB: the next header is TCP, and the only option is
/// the jumbo payload length (RFC 2675). The kernel adds this header to GSO frames, but not to their segments.
const JUMBO: i32 = i32::from_ne_bytes([6, 0, 0xc2, 4]);

/// TC_ACT_OK: the frame continues into the network stack.
const PASS: i32 = 0;
/// TC_ACT_SHOT: the frame is dropped.
const SHOT: i32 = 2;
/// PACKET_HOST: the frame is addressed to the interface that receives it.
const FOR_THIS_HOST: i32 = 0;
/// BPF_MTU_CHK_SEGS: `bpf_check_mtu` checks each segment of a GSO frame.
const EACH_SEGMENT: i32 = 1;

/// Registers that keep their meaning throughout a program.
const CONTEXT: Register = R6;
const SENDER: Register = R7;
const FRAME: Register = R8;
const RECEIVER: Register = R9;

/// Stack offset of a four-byte map key, also used for the output of a helper.
const KEY: i16 = -4;
const ENDPOINT_KEY: i16 = -16;

/// Converts a 16-bit number to network byte order, for comparison with a value loaded from a frame.
const fn wire(number: u16) -> i32 {
    number.to_be() as i32
}

struct Program {
    code: Assembler<Label>,
    without: Option<Check>,
}

impl Program {
    /// Sends a frame to the slow path if the condition holds.
    fn slow_if(&mut self, check: Check, first: Register, condition: Condition, second: impl Into<Operand>) {
        if self.without != Some(check) {
            self.code.jump_if(first, condition, second, Slow);
        }
    }

    /// Sends a frame to the slow path unless one of its fields equals a field of the `SENDER` port.
    fn slow_unless_same(&mut self, check: Check, size: Size, in_frame: i16, in_port: i16) {
        self.code.load(size, R1, FRAME, in_frame);
        self.code.load(size, R2, SENDER, in_port);
        self.slow_if(check, R1, NotEqual, R2);
    }

    /// Looks up a key from the stack in a map, and sets `R0` to point to the value. Jumps to `otherwise` if the key is not found.
    fn look_up(&mut self, map: i32, key: i16, otherwise: Label) {
        self.code.load_map(R1, map);
        self.code.set(R2, R10);
        self.code.add(R2, i32::from(key));
        self.code.call(function::MAP_LOOKUP);
        self.code.jump_if(R0, Equal, 0, otherwise);
    }

    /// Points the register `port` to a port's map entry. `R0` must point to the port's index in the port array.
    fn port_of_slot(&mut self, port: Register, otherwise: Label) {
        self.code.load(U32, R1, R0, 0);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::PORTS, KEY, otherwise);
        self.code.set(port, R0);
    }

    /// Sets `SENDER` to the port that owns the interface on which the frame arrived.
    fn find_sender(&mut self, otherwise: Label) {
        self.code.set(CONTEXT, R1);
        self.code.load(U32, R1, CONTEXT, context::INTERFACE);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::LINKS, KEY, otherwise);
        self.port_of_slot(SENDER, Drop);
    }

    /// Sets `FRAME` to the start of the frame. Jumps to `otherwise` unless its first `bytes` bytes are readable.
    fn read_frame(&mut self, bytes: i32, otherwise: Label) {
        self.code.load(U32, FRAME, CONTEXT, context::DATA);
        self.code.load(U32, R1, CONTEXT, context::DATA_END);
        self.code.set(R2, FRAME);
        self.code.add(R2, bytes);
        self.code.jump_if(R2, Greater, R1, otherwise);
    }

    /// Builds an endpoint key on the stack from the VNI in `R1` and the MAC address at the offset `address` in the frame.
    fn write_endpoint_key(&mut self, address: i16) {
        self.code.store(U32, R10, ENDPOINT_KEY, R1);
        self.code.load(U32, R1, FRAME, address);
        self.code.store(U32, R10, ENDPOINT_KEY + 4, R1);
        self.code.load(U16, R1, FRAME, address + 4);
        self.code.store(U32, R10, ENDPOINT_KEY + 8, R1);
    }

    /// Builds a [`wire_key`](crate::layout::wire_key) on the stack from the VNI in `R1` and the port number in `R2`.
    fn write_wire_key(&mut self) {
        self.code.store(U32, R10, ENDPOINT_KEY, R1);
        self.code.store(U32, R10, ENDPOINT_KEY + 4, R2);
        self.code.set(R1, WIRE_KEY_END as i32);
        self.code.store(U32, R10, ENDPOINT_KEY + 8, R1);
    }

    /// Sets `RECEIVER` to the port that owns the frame's destination MAC address. `R1` must hold the VNI.
    fn find_receiver(&mut self, otherwise: Label) {
        self.write_endpoint_key(frame::DESTINATION);
        self.look_up(map::MACS, ENDPOINT_KEY, otherwise);
        self.port_of_slot(RECEIVER, Slow);
    }

    /// Checks the frame's headers, and sends the frame to the slow path unless `SENDER` is clearly allowed to send it.
    /// `is_of_port` is true for frames from a local port, which may be larger than 64 KiB.
    fn check_packet(&mut self, is_of_port: bool) {
        self.code.load(U16, R1, FRAME, frame::ETHERTYPE);
        self.code.jump_if(R1, NotEqual, wire(0x0800), Ipv6);
        self.check_ipv4();
        self.code.label(Ipv6);
        self.code.jump_if(R1, NotEqual, wire(0x86dd), Other);
        self.check_ipv6(is_of_port);
        self.code.label(Other);
        for ethertype in [ETHERTYPE_ARP, ETHERTYPE_VLAN, ETHERTYPE_QINQ] {
            self.slow_if(Check::EtherType, R1, Equal, wire(ethertype));
        }
        self.code.label(Fits);
    }

    fn check_ipv4(&mut self) {
        self.code.load(U8, R1, FRAME, frame::IPV4_VERSION);
        self.slow_if(Check::Options, R1, NotEqual, 0x45);
        self.slow_unless_same(Check::SourceIp, U32, frame::IPV4_SOURCE, port!(ipv4));
        self.code.load(U8, R1, FRAME, frame::IPV4_PROTOCOL);
        self.code.jump_if(R1, NotEqual, UDP, Fits);
        // In a fragment other than the first, these bytes are payload instead of a port. A false match only sends the fragment to
        // a worker.
        self.code.load(U16, R1, FRAME, frame::IPV4_DESTINATION_PORT);
        self.slow_if(Check::Dhcp, R1, Equal, wire(68));
        self.code.jump(Fits);
    }

    fn check_ipv6(&mut self, may_be_jumbo: bool) {
        self.read_frame(frame::IPV6_BYTES, Slow);
        self.slow_unless_same(Check::SourceIp, U64, frame::IPV6_SOURCE, port!(ipv6));
        self.slow_unless_same(Check::SourceIp, U64, frame::IPV6_SOURCE + 8, port!(ipv6) + 8);
        self.code.load(U8, R1, FRAME, frame::IPV6_NEXT_HEADER);
        self.code.jump_if(R1, Equal, TCP, Fits);
        self.code.jump_if(R1, Equal, UDP, Datagram);
        if may_be_jumbo {
            self.code.jump_if(R1, Equal, 0, Jumbo);
        }
        self.slow_if(Check::Extensions, R1, NotEqual, ICMPV6);
        self.code.load(U8, R1, FRAME, frame::ICMPV6_TYPE);
        // Lower ICMPv6 types wrap around to large unsigned numbers.
        self.code.add(R1, -ROUTER_SOLICITATION);
        self.slow_if(Check::NeighborDiscovery, R1, Less, NEIGHBOR_DISCOVERY_TYPES);
        self.code.jump(Fits);
        self.code.label(Datagram);
        self.code.load(U16, R1, FRAME, frame::IPV6_DESTINATION_PORT);
        self.slow_if(Check::Dhcp, R1, Equal, wire(546));
        self.code.jump(Fits);
        if may_be_jumbo {
            self.code.label(Jumbo);
            self.check_jumbo();
        }
    }

    /// Checks a TCP over IPv6 frame larger than 64 KiB. `bpf_check_mtu` would overestimate the segment size, because the segments
    /// do not carry the hop-by-hop header.
    fn check_jumbo(&mut self) {
        self.code.load(U32, R1, FRAME, frame::IPV6_PORTS);
        self.slow_if(Check::Extensions, R1, NotEqual, JUMBO);
        self.read_frame(frame::JUMBO_TCP_BYTES, Slow);
        self.code.load(U32, R2, CONTEXT, context::GSO_SIZE);
        self.slow_if(Check::SegmentCount, R2, Less, SEGMENT_BYTES_MIN);
        // The high four bits hold the TCP header length in 32-bit words.
        self.code.load(U8, R1, FRAME, frame::JUMBO_TCP_LENGTH);
        self.code.divide(R1, 16);
        self.code.add(R2, R1);
        self.code.add(R2, R1);
        self.code.add(R2, R1);
        self.code.add(R2, R1);
        self.code.add(R2, frame::IPV6_HEADER_BYTES);
        self.code.load(U32, R1, SENDER, port!(mtu));
        self.slow_if(Check::Segments, R2, Greater, R1);
        self.code.jump(Fast);
    }

    /// Emits code that sends a frame to the slow path if it exceeds the MTU of the switch port that the register `port` points
    /// to.
    fn check_length(&mut self, port: Register) {
        self.code.load(U32, R1, CONTEXT, context::GSO_SIZE);
        self.code.jump_if(R1, NotEqual, 0, Segments);
        self.code.load(U32, R1, CONTEXT, context::LENGTH);
        self.code.add(R1, -frame::ETHERNET_BYTES);
        self.code.load(U32, R2, port, port!(mtu));
        self.slow_if(Check::Mtu, R1, Greater, R2);
        self.code.jump(Fast);

        self.code.label(Segments);
        self.slow_if(Check::SegmentCount, R1, Less, SEGMENT_BYTES_MIN);
        self.compare_with_mtu(port);
        self.code.label(Fast);
    }

    /// Emits code that sends a GSO frame to the slow path if one of its segments exceeds the MTU of the switch port that the
    /// register `port` points to.
    fn compare_with_mtu(&mut self, port: Register) {
        // The helper compares each segment with the MTU of the port's host end. It accounts for the headers that each segment
        // repeats, including those of a tunnel inside the container.
        self.code.set(R1, 0);
        self.code.store(U32, R10, KEY, R1);
        self.code.set(R1, CONTEXT);
        self.code.load(U32, R2, port, port!(host_end));
        self.code.set(R3, R10);
        self.code.add(R3, i32::from(KEY));
        self.code.set(R4, 0);
        self.code.set(R5, EACH_SEGMENT);
        self.code.call(function::CHECK_MTU);
        self.slow_if(Check::Segments, R0, NotEqual, 0);
    }

    /// Checks a frame that is addressed to the host's own switch port. Sends it to the slow path unless the host is clearly
    /// allowed to receive it. Frames to other ports fall through.
    fn check_host(&mut self) {
        const CHECK: Check = Check::Host;
        self.code.load(U16, R3, RECEIVER, port!(host_guard));
        self.code.jump_if(R3, Equal, 0, Admitted);
        self.code.load(U16, R1, FRAME, frame::ETHERTYPE);
        self.code.jump_if(R1, NotEqual, wire(0x0800), HostIpv6);
        self.code.load(U16, R1, FRAME, frame::IPV4_FRAGMENT);
        self.code.jump_if(R1, Equal, 0, Whole);
        self.slow_if(CHECK, R1, NotEqual, wire(DONT_FRAGMENT));
        self.code.label(Whole);
        self.code.load(U8, R1, FRAME, frame::IPV4_PROTOCOL);
        self.code.jump_if(R1, Equal, TCP, HostIpv4Port);
        self.slow_if(CHECK, R1, NotEqual, UDP);
        self.code.label(HostIpv4Port);
        self.slow_unless_for_host(U32, frame::IPV4_DESTINATION, port!(ipv4));
        // An address of all zeros means that the port has no address.
        self.slow_if(CHECK, R1, Equal, 0);
        self.code.load(U8, R1, FRAME, frame::IPV4_DESTINATION_PORT);
        self.code.jump(HostPort);

        self.code.label(HostIpv6);
        self.slow_if(CHECK, R1, NotEqual, wire(0x86dd));
        self.read_frame(frame::IPV6_BYTES, Slow);
        self.code.load(U8, R1, FRAME, frame::IPV6_NEXT_HEADER);
        self.code.jump_if(R1, Equal, TCP, HostIpv6Port);
        self.slow_if(CHECK, R1, NotEqual, UDP);
        self.code.label(HostIpv6Port);
        self.slow_unless_for_host(U64, frame::IPV6_DESTINATION + 8, port!(ipv6) + 8);
        self.slow_unless_for_host(U64, frame::IPV6_DESTINATION, port!(ipv6));
        self.slow_if(CHECK, R1, Equal, 0);
        self.code.load(U8, R1, FRAME, frame::IPV6_DESTINATION_PORT);
        self.code.label(HostPort);
        self.slow_if(CHECK, R1, Less, R3);
        self.code.label(Admitted);
    }

    /// Sends a frame to the slow path unless one of its fields equals a field of `RECEIVER`, the host's own switch port.
    fn slow_unless_for_host(&mut self, size: Size, in_frame: i16, in_port: i16) {
        self.code.load(size, R1, FRAME, in_frame);
        self.code.load(size, R2, RECEIVER, in_port);
        self.slow_if(Check::Host, R1, NotEqual, R2);
    }

    /// Updates a port's frame counter at the offset `frames_at`, and the byte counter that follows it.
    fn count(&mut self, port: Register, frames_at: usize) {
        self.code.load(U32, R1, port, port!(slot));
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::COUNTS, KEY, Slow);
        self.code.set(R2, 1);
        self.add_count(frames_at);
    }

    /// Adds `R2` to the counter at `R0 + number_at`, and the frame length to the byte counter that follows it.
    fn add_count(&mut self, number_at: usize) {
        let (number_at, bytes_at) = (number_at as i16, number_at as i16 + 8);
        self.code.load(U64, R1, R0, number_at);
        self.code.add(R1, R2);
        self.code.store(U64, R0, number_at, R1);
        self.code.load(U64, R1, R0, bytes_at);
        self.code.load(U32, R2, CONTEXT, context::LENGTH);
        self.code.add(R1, R2);
        self.code.store(U64, R0, bytes_at, R1);
    }

    /// Forwards the frame to the other end of the wire, regardless of its contents, and exits.
    fn pass_wire(&mut self) {
        self.read_frame(frame::ETHERNET_BYTES, Slow);
        self.code.load(U32, R1, CONTEXT, context::GSO_SIZE);
        // A frame without GSO has a segment size of 0. Subtracting 1 turns that into the largest unsigned number.
        self.code.add(R1, -1);
        self.slow_if(Check::SegmentCount, R1, Less, SEGMENT_BYTES_MIN - 1);
        // If the port must use the slow path, its `network` is 0, so neither the local nor the remote lookup finds the other end.
        self.code.load(U32, R1, SENDER, port!(network));
        self.code.load(U32, R2, SENDER, port!(port));
        self.write_wire_key();
        self.look_up(map::MACS, ENDPOINT_KEY, FarEnd);
        self.port_of_slot(RECEIVER, Slow);
        self.count_passage();
        self.hand_over(RECEIVER);

        self.code.label(FarEnd);
        self.compare_with_mtu(SENDER);
        self.check_tagged_length();
        self.look_up(map::REMOTE, ENDPOINT_KEY, Slow);
        self.code.jump(RemoteFound);
    }

    /// Sends a frame to the slow path if the frame or one of its segments may exceed the tunnel MTU. A VLAN tag in the metadata
    /// counts, because the tunnel inserts it into the frame. `KEY` holds the MTU of the sender's interface, which limits the
    /// segment size.
    fn check_tagged_length(&mut self) {
        self.code.load(U32, R1, CONTEXT, context::LENGTH);
        self.code.add(R1, -frame::ETHERNET_BYTES);
        self.code.load(U32, R2, R10, KEY);
        self.code.jump_if(R1, Less, R2, Longest);
        self.code.set(R1, R2);
        self.code.label(Longest);
        self.code.load(U32, R2, CONTEXT, context::VLAN_PRESENT);
        self.code.multiply(R2, TAG_BYTES);
        self.code.add(R1, R2);
        self.code.load(U32, R2, SENDER, port!(mtu));
        self.slow_if(Check::Mtu, R1, Greater, R2);
    }

    /// Emits code that adds the frame to the counters of the sending port (`SENDER`) and the receiving port (`RECEIVER`).
    fn count_passage(&mut self) {
        self.count(SENDER, offset_of!(Counts, sent_frames));
        self.count(RECEIVER, offset_of!(Counts, received_frames));
    }

    /// Transmits the frame on one of a port's interfaces, and exits.
    fn send(&mut self, port: Register, interface: i16) {
        self.code.load(U32, R1, port, interface);
        self.code.set(R2, 0);
        self.code.call(function::REDIRECT);
        self.code.exit();
    }

    fn drop(&mut self) {
        self.code.label(Drop);
        self.code.set(R0, SHOT);
        self.code.exit();
    }
}

/// Builds the program for frames from a container. Tests use `without` to omit a check. NAT is included only if `translates` is
/// true. Otherwise, traffic to external hosts goes to the worker.
pub(crate) fn from_container(without: Option<Check>, translates: bool) -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without };
    program.find_sender(Label::NoSender);
    program.code.load(U32, R1, SENDER, port!(wire));
    program.code.jump_if(R1, NotEqual, 0, Wire);
    program.read_frame(frame::IPV4_BYTES, Slow);
    program.code.load(U32, R1, CONTEXT, context::VLAN_PRESENT);
    program.slow_if(Check::Tag, R1, NotEqual, 0);
    program.slow_unless_same(Check::SourceMac, U32, frame::SOURCE, port!(mac));
    program.slow_unless_same(Check::SourceMac, U16, frame::SOURCE + 4, port!(mac) + 4);
    program.check_packet(true);
    program.check_length(SENDER);

    program.code.load(U32, R1, SENDER, port!(network));
    program.find_receiver(Remote);
    program.code.load(U32, R1, SENDER, port!(slot));
    program.code.load(U32, R2, RECEIVER, port!(slot));
    program.slow_if(Check::Hairpin, R1, Equal, R2);
    program.check_host();
    program.code.load(U32, R1, SENDER, port!(network));
    program.leave_diverted_replies();
    program.count_passage();
    program.give(RECEIVER);

    program.code.label(Wire);
    program.pass_wire();

    program.code.label(Remote);
    program.send_remote();
    if translates {
        program.leave_network();
    } else {
        program.code.label(Outside);
    }
    program.code.label(Slow);
    program.send(SENDER, port!(tap));

    // This program is also attached to the loopback interface, where it must pass frames on to the relay.
    program.code.label(Label::NoSender);
    program.code.load(U32, R1, CONTEXT, context::INTERFACE);
    program.code.jump_if(R1, NotEqual, crate::LOOPBACK as i32, Drop);
    program.code.set(R0, PASS);
    program.code.exit();
    program.drop();
    program.code.finish()
}

/// Builds the program that delivers frames from a worker to a container.
pub(crate) fn from_switch() -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without: None };
    program.find_sender(Drop);
    program.read_frame(frame::ETHERNET_BYTES, Drop);
    program.hand_over(SENDER);
    program.drop();
    program.code.finish()
}
