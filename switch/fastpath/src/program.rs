//! The programs, as instructions.
//!
//! `from_container` gets each frame that a container sends, on the host end of its veth pair. It gives a frame to another
//! container, or sends it to that container's host, only if [`decide`](vswitch_datapath::forward::decide) would do so. In all
//! other cases it gives the frame to the port's TAP, and a worker decides. `from_switch` gets what workers write to that TAP,
//! and gives it to the container. `from_tunnel`, for frames from other hosts, is in `program/tunnel.rs`, and those for connections to
//! the outside are in `program/nat.rs`.
//!
//! Each condition has a name, a [`Check`], so that tests can leave it out.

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
    /// The frame has no VLAN tag beside it.
    Tag,
    /// The source MAC address is that of the port.
    SourceMac,
    /// The receiver is another port.
    Hairpin,
    /// The frame is not ARP, and has no VLAN tag in it.
    EtherType,
    /// The IPv4 header has no options, so the ports of a datagram are where they are expected.
    Options,
    /// The source IP address is that of the port.
    SourceIp,
    /// The packet is not a datagram to a DHCP client.
    Dhcp,
    /// The packet is not a message of neighbour discovery.
    NeighborDiscovery,
    /// TCP, UDP or ICMPv6 follows the IPv6 header at once.
    Extensions,
    /// The packet fits the MTU, which all ports of a network share.
    Mtu,
    /// Each segment of a frame that stands for several fits the MTU.
    Segments,
    /// The frame stands for no more segments than a worker accepts.
    SegmentCount,
    /// A frame from another host comes from the tunnel endpoint of its source.
    Vtep,
    /// A frame for this host's own port is TCP or a datagram for the port's address, and beyond the ports of vswitchd.
    Host,
    /// A packet to or from the outside has exactly the ends of the connection whose translation was found.
    Ends,
    /// A packet to the outside is for the gateway.
    Gateway,
    /// A packet to the outside fits the path.
    PathMtu,
    /// A datagram to the outside has the usual number of hops.
    Hops,
    /// A packet from the outside comes by the interface by which those to there leave.
    Uplink,
    /// A worker has lately allowed that datagrams pass beside their socket.
    Lease,
    /// It is not a datagram's turn to take the slow way.
    Turn,
    /// A packet from the outside is for the interface of this host that receives it.
    PacketType,
    /// A packet from the outside has the MAC address of the port that gets it.
    ReceiverMac,
    /// An ICMP error is for the address that the packet it quotes has left from.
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
    /// Neither IPv4 nor IPv6.
    Other,
    /// A datagram in an IPv6 packet.
    Datagram,
    /// An IPv6 packet with hop-by-hop options.
    Jumbo,
    /// The frame may pass if it is not too long.
    Fits,
    /// A frame that stands for several segments may pass if none is too long.
    Segments,
    Fast,
    /// The receiver is not on this host.
    Remote,
    /// The receiver's host is known.
    RemoteFound,
    /// The network is a wire.
    Wire,
    /// The other end of the wire is not on this host.
    FarEnd,
    /// The length of the longest packet that the frame becomes is known.
    Longest,
    /// The sender of a frame from a tunnel is not a registered endpoint.
    Stranger,
    Slow,
    /// A frame for another address than the container's own.
    ToAll,
    /// A frame from a tunnel was sent to another address of this host than its tunnel endpoint.
    Astray,
    /// The origin of a frame from a tunnel was found.
    Known,
    /// The interface that sends the frame was chosen.
    Send,
    /// The number of a frame's datagrams is known. A wire has code of its own.
    Counted {
        is_wire: bool,
    },
    /// The counterpart of `Ipv6` when answers are looked for.
    ReplyIpv6,
    /// The addresses of an answer are on the stack.
    Reply,
    /// No worker takes the packet.
    NotDiverted,
    /// The counterpart of `Ipv6` for a frame to the host itself.
    HostIpv6,
    /// The packet is not a fragment.
    Whole,
    /// The protocol of a packet to the host has ports.
    HostIpv4Port,
    HostIpv6Port,
    /// The first half of a port of the host is known.
    HostPort,
    /// The receiver may have the frame.
    Admitted,
    /// The receiver is not a registered endpoint.
    Outside,
    /// A place in the code for translated connections.
    Nat(nat::NatLabel, nat::Version),
    /// A place in the code that delivers a frame to a container.
    Delivery(delivery::DeliveryLabel),
    /// The frame comes from an interface that belongs to no port.
    NoSender,
    /// The port's connections to the outside go on.
    GoesOn,
    /// A packet from the outside is not for a container.
    NotOurs,
    Drop,
}

/// Positions of the maps, see [`crate::layout::MAPS`].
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
    /// These follow the maps that outlive a process.
    pub(super) const FLAGS: i32 = crate::layout::MAPS_COUNT as i32;
    pub(super) const DIRECT: i32 = FLAGS + 1;
}

/// Functions of the kernel (`enum bpf_func_id`).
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
    /// Since Linux 5.8.
    pub(super) const RINGBUF_OUTPUT: i32 = 130;
    pub(super) const RINGBUF_RESERVE: i32 = 131;
    pub(super) const RINGBUF_SUBMIT: i32 = 132;
    pub(super) const RINGBUF_DISCARD: i32 = 133;
    /// Since Linux 5.10.
    pub(super) const REDIRECT_NEIGH: i32 = 152;
    pub(super) const REDIRECT_PEER: i32 = 155;
    /// Since Linux 5.12.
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

/// Offsets in a frame without tags.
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
    /// Up to and with the ports.
    pub(super) const IPV4_BYTES: i32 = 14 + 24;

    pub(super) const IPV6_NEXT_HEADER: i16 = 14 + 6;
    pub(super) const IPV6_SOURCE: i16 = 14 + 8;
    pub(super) const IPV6_DESTINATION: i16 = 14 + 24;
    pub(super) const IPV6_PORTS: i16 = 14 + 40;
    pub(super) const ICMPV6_TYPE: i16 = 14 + 40;
    pub(super) const IPV6_DESTINATION_PORT: i16 = 14 + 40 + 2;
    /// Up to and with the ports.
    pub(super) const IPV6_BYTES: i32 = 14 + 44;
    pub(super) const IPV6_HEADER_BYTES: i32 = 40;
    /// Position of the length of TCP's header, after options of eight bytes.
    pub(super) const JUMBO_TCP_LENGTH: i16 = 14 + 40 + 8 + 12;
    pub(super) const JUMBO_TCP_BYTES: i32 = 14 + 40 + 8 + 20;
}

const TAG_BYTES: i32 = VLAN_TAG_BYTES as i32;

/// An IPv4 header's "don't fragment", without an offset.
const DONT_FRAGMENT: u16 = 0x4000;

const TCP: i32 = 6;
const UDP: i32 = 17;
const ICMPV6: i32 = 58;
/// Type of router solicitations, the first of those of neighbour discovery (RFC 4861 section 4).
const ROUTER_SOLICITATION: i32 = 133;
const NEIGHBOR_DISCOVERY_TYPES: i32 = 5;

/// Smallest payload of a segment. A frame of 192 KiB then stands for at most 2048, as many as a worker accepts. The kernel itself
/// makes no more than 128 of a datagram.
const SEGMENT_BYTES_MIN: i32 = 96;

/// Begin of the hop-by-hop options of a TCP packet of more than 64 KiB: TCP follows, and the only option is the packet's length
/// (RFC 2675). The kernel puts them before frames that stand for several segments, and these do not have them.
const JUMBO: i32 = i32::from_ne_bytes([6, 0, 0xc2, 4]);

/// TC_ACT_OK.
const PASS: i32 = 0;
/// TC_ACT_SHOT.
const SHOT: i32 = 2;
/// PACKET_HOST: the frame is for the interface that receives it.
const FOR_THIS_HOST: i32 = 0;
/// BPF_MTU_CHK_SEGS.
const EACH_SEGMENT: i32 = 1;

/// Registers that keep their meaning throughout a program.
const CONTEXT: Register = R6;
const SENDER: Register = R7;
const FRAME: Register = R8;
const RECEIVER: Register = R9;

/// Place for a key, or a number that a function writes.
const KEY: i16 = -4;
const ENDPOINT_KEY: i16 = -16;

/// A 16-bit number as it is loaded from a frame.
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

    /// Sends a frame to the slow path unless fields of frame and port are equal.
    fn slow_unless_same(&mut self, check: Check, size: Size, in_frame: i16, in_port: i16) {
        self.code.load(size, R1, FRAME, in_frame);
        self.code.load(size, R2, SENDER, in_port);
        self.slow_if(check, R1, NotEqual, R2);
    }

    /// `R0 =` the value in a map; the key is on the stack.
    fn look_up(&mut self, map: i32, key: i16, otherwise: Label) {
        self.code.load_map(R1, map);
        self.code.set(R2, R10);
        self.code.add(R2, i32::from(key));
        self.code.call(function::MAP_LOOKUP);
        self.code.jump_if(R0, Equal, 0, otherwise);
    }

    /// `port =` the port whose slot `R0` points to.
    fn port_of_slot(&mut self, port: Register, otherwise: Label) {
        self.code.load(U32, R1, R0, 0);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::PORTS, KEY, otherwise);
        self.code.set(port, R0);
    }

    /// `SENDER =` the port whose interface the frame comes from.
    fn find_sender(&mut self, otherwise: Label) {
        self.code.set(CONTEXT, R1);
        self.code.load(U32, R1, CONTEXT, context::INTERFACE);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::LINKS, KEY, otherwise);
        self.port_of_slot(SENDER, Drop);
    }

    /// `FRAME =` the frame, of which `bytes` can be read.
    fn read_frame(&mut self, bytes: i32, otherwise: Label) {
        self.code.load(U32, FRAME, CONTEXT, context::DATA);
        self.code.load(U32, R1, CONTEXT, context::DATA_END);
        self.code.set(R2, FRAME);
        self.code.add(R2, bytes);
        self.code.jump_if(R2, Greater, R1, otherwise);
    }

    /// Writes the key of an endpoint to the stack: the network in `R1`, and an address of the frame.
    fn write_endpoint_key(&mut self, address: i16) {
        self.code.store(U32, R10, ENDPOINT_KEY, R1);
        self.code.load(U32, R1, FRAME, address);
        self.code.store(U32, R10, ENDPOINT_KEY + 4, R1);
        self.code.load(U16, R1, FRAME, address + 4);
        self.code.store(U32, R10, ENDPOINT_KEY + 8, R1);
    }

    /// Writes a [`wire_key`](crate::layout::wire_key) to the stack: the network in `R1`, and the port in `R2`.
    fn write_wire_key(&mut self) {
        self.code.store(U32, R10, ENDPOINT_KEY, R1);
        self.code.store(U32, R10, ENDPOINT_KEY + 4, R2);
        self.code.set(R1, WIRE_KEY_END as i32);
        self.code.store(U32, R10, ENDPOINT_KEY + 8, R1);
    }

    /// `RECEIVER =` the port that the destination is registered for, in the network in `R1`.
    fn find_receiver(&mut self, otherwise: Label) {
        self.write_endpoint_key(frame::DESTINATION);
        self.look_up(map::MACS, ENDPOINT_KEY, otherwise);
        self.port_of_slot(RECEIVER, Slow);
    }

    /// Sends a frame to the slow path if its packets are not what `SENDER` may send. Those of a port may be longer than 64 KiB.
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
        // In a fragment other than the first there may be anything. Then a worker looks closer.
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
        // Lower types become the largest numbers.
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

    /// Checks a frame of more than 64 KiB of TCP over IPv6. Its segments are shorter than the kernel's function for that says,
    /// since they have no options.
    fn check_jumbo(&mut self) {
        self.code.load(U32, R1, FRAME, frame::IPV6_PORTS);
        self.slow_if(Check::Extensions, R1, NotEqual, JUMBO);
        self.read_frame(frame::JUMBO_TCP_BYTES, Slow);
        self.code.load(U32, R2, CONTEXT, context::GSO_SIZE);
        self.slow_if(Check::SegmentCount, R2, Less, SEGMENT_BYTES_MIN);
        // The length of TCP's header, in the upper half of the byte, counts words.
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

    /// Sends a frame to the slow path if it is too long for a port.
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

    /// Sends a frame to the slow path if one of its segments is too long for a port.
    fn compare_with_mtu(&mut self, port: Register) {
        // The kernel compares each segment with the MTU of an interface, here the port's host end. It knows the headers that each
        // segment repeats, also those of a tunnel inside of a container.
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

    /// Sends a frame to the slow path if `RECEIVER` is the port of this host and may not have the frame, or not surely.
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
        // A port without an address has zeros.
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

    /// Sends a frame to the slow path unless fields of frame and `RECEIVER`, which is the port of this host, are equal.
    fn slow_unless_for_host(&mut self, size: Size, in_frame: i16, in_port: i16) {
        self.code.load(size, R1, FRAME, in_frame);
        self.code.load(size, R2, RECEIVER, in_port);
        self.slow_if(Check::Host, R1, NotEqual, R2);
    }

    /// Counts the frame for a port, in two fields next to each other.
    fn count(&mut self, port: Register, frames_at: usize) {
        self.code.load(U32, R1, port, port!(slot));
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::COUNTS, KEY, Slow);
        self.code.set(R2, 1);
        self.add_count(frames_at);
    }

    /// Adds a number, `R2`, and the length of the frame to two fields next to each other, at `R0`.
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

    /// Ends the program: the other end of the wire gets the frame, whatever that is.
    fn pass_wire(&mut self) {
        self.read_frame(frame::ETHERNET_BYTES, Slow);
        self.code.load(U32, R1, CONTEXT, context::GSO_SIZE);
        // A frame that is one segment has 0, which becomes the largest number.
        self.code.add(R1, -1);
        self.slow_if(Check::SegmentCount, R1, Less, SEGMENT_BYTES_MIN - 1);
        // The key of a slow port names no network.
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

    /// Sends a frame to the slow path if it, or one of its segments, may be too long between hosts together with the VLAN tag beside it,
    /// which a tunnel puts into the frame. `KEY` is the MTU of the sender's interface, which no segment exceeds.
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

    /// Counts the frame for `SENDER` and `RECEIVER`.
    fn count_passage(&mut self) {
        self.count(SENDER, offset_of!(Counts, sent_frames));
        self.count(RECEIVER, offset_of!(Counts, received_frames));
    }

    /// Ends the program: the frame is sent by an interface of a port.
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

/// The program for frames from a container, without one of its checks. It leaves connections to the outside to the worker unless
/// it `translates` them.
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

    // This program is also attached to the loopback interface, whose frames are for the relay.
    program.code.label(Label::NoSender);
    program.code.load(U32, R1, CONTEXT, context::INTERFACE);
    program.code.jump_if(R1, NotEqual, crate::LOOPBACK as i32, Drop);
    program.code.set(R0, PASS);
    program.code.exit();
    program.drop();
    program.code.finish()
}

/// The program for frames from the switch to a container.
pub(crate) fn from_switch() -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without: None };
    program.find_sender(Drop);
    program.read_frame(frame::ETHERNET_BYTES, Drop);
    program.hand_over(SENDER);
    program.drop();
    program.code.finish()
}
