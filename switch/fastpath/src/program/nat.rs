//! The eBPF programs for kernel NAT. They rewrite the packets of connections that a worker has approved, and pass them over the
//! veth pair between the fabric and the host. See [`crate::nat`].
//!
//! ```text
//! container's eth0 == host end -> from_container ──> vswitch0 -> to_uplink ──> external interface
//! container's eth0 <── to_container <- CROSSING <───────────── from_uplink <── external interface
//! ```
//!
//! One program passes the output interface to the next program in the packet's mark. Only workers open and close connections, so
//! every SYN takes the slow path. The SYN of a client of a published port passes through the host's firewall. `from_uplink` first
//! tags it with a *seal*, from which [`first_packet`](super::first_packet) knows that the client's later packets can be
//! translated.
//!
//! In a UDP flow, one packet periodically takes the slow path. See [`crate::nat::datagrams`].

use std::mem::offset_of;

use vswitch_datapath::gateway::packet::HOPS;
use vswitch_proto::wire::ethernet::{ETHERTYPE_IPV4, ETHERTYPE_IPV6};
use vswitch_sys::bpf::Instruction;

use super::replies::{REPLY, reply};
use super::{
    CONTEXT, Check, Condition, Counts, Drop, EACH_SEGMENT, Equal, FRAME, Greater, ICMPV6, KEY, Label, Less,
    NotEqual, Outside, PortValue, Program, R0, R1, R2, R3, R4, R5, R10, RECEIVER, SENDER, SHOT, Slow, TCP,
    U8, U16, U32, U64, UDP, context, frame, function, map, wire,
};
use crate::ONLY_ANSWERS;
use crate::assembler::{Assembler, Operand, Register};
use crate::layout::{DATAGRAMS, DirectionValue, NOT_OFFLOADED, NatValue, SEEN, TcpEnds, from_outside};

/// Interface index, in the fabric, of the veth pair that leads to the host. It cannot collide with a port's interfaces, because
/// the kernel assigns indexes upward from 1.
pub const CROSSING: u32 = (1 << 30) - 1;

/// TC_ACT_UNSPEC: the packet continues to the interface's other filters, and then to the host's network stack.
const NOT_OURS: i32 = -1;

/// TCP flags.
const FIN_OR_RST: i32 = 1 | 4;
const RST: i32 = 4;
const SYN: i32 = 2;
const SYN_OR_ACK: i32 = 2 | 16;

/// Mask for the fragment offset and the More Fragments flag in an IPv4 header.
const FRAGMENT: u16 = 0x3fff;

/// BPF_F_PSEUDO_HDR: the changed field is part of the pseudo-header, so even a partial checksum must be updated.
const PSEUDO_HEADER: i32 = 0x10;

const ICMP: i32 = 1;
/// Length of the header of an ICMP error, which precedes the quoted packet.
const ICMP_BYTES: i16 = 8;
const TCP_BYTES: i16 = 20;
const UDP_BYTES: i16 = 8;

/// Offset of a field of [`NatValue`].
macro_rules! nat {
    ($($field:tt)+) => {
        offset_of!(NatValue, $($field)+) as i16
    };
}

/// A protocol whose packets are translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// Returns the offset of the checksum in the transport header.
    fn checksum(self) -> i16 {
        if self == Transport::Tcp { 16 } else { 6 }
    }

    /// Returns the flags for updating the checksum. A UDP checksum of zero means that there is no checksum, and it must stay
    /// zero.
    fn checksum_flags(self) -> i32 {
        const MAY_BE_ZERO: i32 = 0x20;
        if self == Transport::Tcp { 0 } else { MAY_BE_ZERO }
    }
}

/// An offloaded UDP flow periodically sends one packet through the slow path, preferably a non-GSO packet. This is how long it
/// waits for one before it uses a GSO packet, in nanoseconds. Conntrack timeouts are longer than this.
const SINGLE_WITHIN: i32 = 1_000_000_000;

/// Field offsets and sizes for one IP version. Offsets are relative to an IP header without options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) ethertype: u16,
    pub(super) bytes: i16,
    pub(super) protocol: i16,
    length: i16,
    pub(super) source: i16,
    destination: i16,
    address_bytes: i16,
    icmp: i32,
    pub(super) hops: i16,
    /// The transport protocol that follows the IP header.
    transport: Transport,
}

impl Version {
    fn is_ipv4(self) -> bool {
        self.ethertype == ETHERTYPE_IPV4
    }

    fn with_datagrams(self) -> Version {
        Version { transport: Transport::Udp, ..self }
    }

    /// Returns the `network` value in the [`TcpEnds`] of inbound packets with this IP version and protocol.
    fn outside_network(self) -> u32 {
        from_outside(self.ethertype) ^ self.mark()
    }

    /// Returns the bit that distinguishes the [`TcpEnds`] of UDP flows from those of TCP connections.
    fn mark(self) -> u32 {
        if self.transport == Transport::Tcp { 0 } else { DATAGRAMS }
    }
}

pub(super) const IPV4: Version = Version {
    ethertype: ETHERTYPE_IPV4,
    bytes: 20,
    protocol: 9,
    length: 2,
    source: 12,
    destination: 16,
    address_bytes: 4,
    icmp: ICMP,
    hops: 8,
    transport: Transport::Tcp,
};

pub(super) const IPV6: Version = Version {
    ethertype: ETHERTYPE_IPV6,
    bytes: 40,
    protocol: 6,
    length: 4,
    source: 8,
    destination: 24,
    address_bytes: 16,
    icmp: ICMPV6,
    hops: 7,
    transport: Transport::Tcp,
};

/// Offset of the checksum in an IPv4 header.
const IPV4_CHECKSUM: i16 = 10;

/// Offset of the IP header in a frame.
const IP: i16 = frame::ETHERNET_BYTES as i16;

/// Jump labels in the NAT code for one IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NatLabel {
    /// The packet is not of this IP version, so the next version is tried.
    Next,
    /// The frame is a GSO frame.
    Segments,
    /// `R1` holds the length of the frame's longest packet after segmentation.
    Measured,
    /// `R2` holds the total length of the IPv4 packet.
    Short,
    /// `R2` holds the payload length.
    Payload,
    /// The packet is not a SYN-ACK, or its MSS needs no clamping.
    Answered,
    /// The connection is offloaded.
    Offloaded,
    /// The packet is a FIN.
    Finished,
    /// The packet is not a reset.
    Acknowledged,
    Noted,
    /// The headers are not all in the linear part of the packet buffer.
    Scattered,
    /// The headers are all in the linear part of the packet buffer.
    Gathered,
    /// The packet is a SYN that opens a connection.
    First,
    /// The packet is UDP.
    Datagram,
    /// This UDP packet takes the slow path to keep the conntrack entry alive.
    Turn,
    /// This UDP packet stays on the fast path.
    Beside,
    /// The TCP header is not entirely in the linear part of the packet buffer.
    ScatteredSegment,
    /// The whole TCP header is in the linear part of the packet buffer.
    GatheredSegment,
    /// The packet is an ICMP message.
    Message,
    /// The ICMP header and the headers that it quotes are not all in the linear part of the packet buffer.
    ScatteredMessage,
    /// The ICMP header and the headers that it quotes are all in the linear part of the packet buffer.
    GatheredMessage,
}

/// Register that holds a checksum difference. It reuses `FRAME`, which is not needed at that point.
const DIFFERENCE: Register = FRAME;

impl Program {
    /// Handles a frame whose destination is not a registered endpoint. Packets of NAT connections are translated and sent out,
    /// and all others take the slow path.
    pub(super) fn leave_network(&mut self) {
        self.code.label(Outside);
        self.check_connections();
        for version in [IPV4, IPV6] {
            self.code.load(U16, R1, FRAME, frame::ETHERTYPE);
            self.code.jump_if(R1, NotEqual, wire(version.ethertype), Label::Nat(NatLabel::Next, version));
            self.leave_by(version);
            self.code.label(Label::Nat(NatLabel::Next, version));
        }
        self.code.jump(Slow);
    }

    /// Jumps to `Slow` unless `SENDER` may use kernel NAT connections. The port must be on the fast path or have
    /// [`ONLY_ANSWERS`].
    fn check_connections(&mut self) {
        self.code.load(U32, R1, SENDER, offset_of!(PortValue, network) as i16);
        self.code.jump_if(R1, NotEqual, 0, Label::GoesOn);
        self.code.load(U16, R1, SENDER, offset_of!(PortValue, host_guard) as i16);
        self.code.jump_if(R1, NotEqual, i32::from(ONLY_ANSWERS), Slow);
        self.code.label(Label::GoesOn);
    }

    /// Sends the packet to the slow path unless the fast path is enabled for the `SENDER` port.
    fn check_fast(&mut self) {
        self.code.load(U32, R1, SENDER, offset_of!(PortValue, network) as i16);
        self.code.jump_if(R1, Equal, 0, Slow);
    }

    fn leave_by(&mut self, version: Version) {
        self.read_frame(i32::from(IP + version.bytes + UDP_BYTES), Slow);
        self.check_whole(version, Slow);
        self.code.load(U8, R1, FRAME, IP + version.protocol);
        self.code.jump_if(R1, Equal, UDP, Label::Nat(NatLabel::Datagram, version));
        self.code.jump_if(R1, NotEqual, TCP, Slow);
        self.read_frame(i32::from(IP + version.bytes + TCP_BYTES), Slow);
        self.check_known(version, Slow);
        self.leave_translated(version);
        self.code.label(Label::Nat(NatLabel::Datagram, version));
        self.check_fast();
        self.leave_translated(version.with_datagrams());
    }

    /// Translates an outbound packet, sends it to the host and exits. The packet's headers must be readable.
    fn leave_translated(&mut self, version: Version) {
        self.code.load(U32, R1, SENDER, offset_of!(PortValue, port) as i16);
        if version.mark() != 0 {
            // Only the low 32 bits of the sum are stored, so the addition flips the top bit.
            self.code.add(R1, version.mark() as i32);
        }
        self.find_translation(version, IP, false, nat!(sent_ends), Slow);
        // Check the gateway's MAC address and the EtherType against the Ethernet header stored for inbound packets.
        for (in_frame, in_value) in [(0, 6), (2, 8), (4, 10), (12, 12)] {
            self.code.load(U16, R1, FRAME, in_frame);
            self.code.load(U16, R2, RECEIVER, nat!(ethernet) + in_value);
            self.slow_if(Check::Gateway, R1, NotEqual, R2);
        }
        if version.transport == Transport::Tcp {
            // If the path MTU is below the container's MTU, a worker must clamp the MSS in the container's SYN-ACK.
            self.code.load(U8, R1, FRAME, IP + version.bytes + 13);
            self.code.and(R1, SYN);
            self.code.jump_if(R1, Equal, 0, Label::Nat(NatLabel::Answered, version));
            self.code.load(U32, R1, RECEIVER, nat!(mtu));
            self.code.load(U32, R2, SENDER, offset_of!(PortValue, mtu) as i16);
            self.code.jump_if(R1, Condition::Less, R2, Slow);
            self.code.label(Label::Nat(NatLabel::Answered, version));
        }
        self.load_header_bytes(version);
        self.code.load(U32, R1, CONTEXT, context::GSO_SIZE);
        self.code.jump_if(R1, NotEqual, 0, Label::Nat(NatLabel::Segments, version));
        self.code.load(U32, R1, CONTEXT, context::LENGTH);
        self.code.add(R1, -frame::ETHERNET_BYTES);
        self.code.jump(Label::Nat(NatLabel::Measured, version));
        self.code.label(Label::Nat(NatLabel::Segments, version));
        self.code.add(R1, R3);
        self.code.add(R1, i32::from(version.bytes));
        self.code.label(Label::Nat(NatLabel::Measured, version));
        self.code.load(U32, R2, RECEIVER, nat!(mtu));
        self.slow_if(Check::PathMtu, R1, Greater, R2);
        if version.transport == Transport::Udp {
            // The slow path decrements the TTL, unless it has the default value. The eBPF code never changes the TTL, so it
            // handles only that case.
            self.code.load(U8, R1, FRAME, IP + version.hops);
            self.slow_if(Check::Hops, R1, NotEqual, i32::from(HOPS));
            self.take_turn(version, nat!(sent), Slow);
        }
        self.note(version, nat!(sent));
        // Check this only after recording the TCP state, so that a worker can see a connection close even if the port uses the
        // slow path.
        self.check_fast();
        self.code.load(U32, R1, RECEIVER, nat!(kind));
        self.code.and(R1, NOT_OFFLOADED as i32);
        self.code.jump_if(R1, NotEqual, 0, Slow);
        self.count(SENDER, offset_of!(Counts, sent_frames));
        if version.transport == Transport::Udp && !version.is_ipv4() {
            self.clear_flow_label();
        }

        let container = nat!(sent_ends.source);
        let host = nat!(received_ends.destination);
        let own_port = nat!(sent_ends.ports);
        let port = nat!(received_ends.ports) + 2;
        self.translate_segment(version, [container, host], [own_port, port]);
        self.store(IP + version.source, host, version.address_bytes);
        self.store(IP + version.bytes, port, 2);
        self.code.load(U32, R1, RECEIVER, nat!(uplink));
        self.code.store(U32, CONTEXT, context::MARK, R1);
        self.cross(CROSSING);
    }

    /// Clears the flow label of an IPv6 UDP packet, to match the packets that the flow's socket sends. A different label could
    /// route the packet to a different anycast server.
    fn clear_flow_label(&mut self) {
        self.code.load(U32, R1, FRAME, IP);
        self.code.and(R1, i32::from_ne_bytes([0xff, 0xf0, 0, 0]));
        self.code.store(U32, R10, KEY, R1);
        self.code.set(R1, CONTEXT);
        self.code.set(R2, i32::from(IP));
        self.code.set(R3, R10);
        self.code.add(R3, i32::from(KEY));
        self.code.set(R4, 4);
        self.code.set(R5, 0);
        self.code.call(function::STORE_BYTES);
    }

    /// Sets `FRAME` to the start of the frame, and pulls its first `bytes` bytes into the linear part of the buffer if necessary.
    /// Some drivers put only the Ethernet header there.
    fn gather_frame(&mut self, bytes: i16, [scattered, gathered]: [Label; 2], otherwise: Label) {
        self.read_frame(bytes.into(), scattered);
        self.code.jump(gathered);
        self.code.label(scattered);
        self.code.set(R1, CONTEXT);
        self.code.set(R2, i32::from(bytes));
        self.code.call(function::PULL_DATA);
        self.read_frame(bytes.into(), otherwise);
        self.code.label(gathered);
    }

    /// Jumps to `otherwise` if the packet is an IPv4 fragment.
    fn check_whole(&mut self, version: Version, otherwise: Label) {
        if version.is_ipv4() {
            self.code.load(U16, R1, FRAME, frame::IPV4_FRAGMENT);
            self.code.and(R1, wire(FRAGMENT));
            self.code.jump_if(R1, NotEqual, 0, otherwise);
        }
    }

    /// Jumps to `first` if the TCP segment is a SYN that opens a connection.
    fn check_known(&mut self, version: Version, first: Label) {
        self.code.load(U8, R1, FRAME, IP + version.bytes + 13);
        self.code.and(R1, SYN_OR_ACK);
        self.code.jump_if(R1, Equal, SYN, first);
    }

    /// Sets `R3` to the length of the TCP or UDP header.
    fn load_header_bytes(&mut self, version: Version) {
        if version.transport == Transport::Udp {
            return self.code.set(R3, i32::from(UDP_BYTES));
        }
        // The high four bits hold the header length in 32-bit words.
        self.code.load(U8, R3, FRAME, IP + version.bytes + 12);
        self.code.and(R3, 0xf0);
        self.code.divide(R3, 4);
    }

    /// Sets `RECEIVER` to the NAT entry for the packet whose IP header is at the offset `at`. If `is_reversed` is true, source
    /// and destination are swapped for the lookup. `R1` must hold the `network` value of the flow key.
    fn find_translation(
        &mut self,
        version: Version,
        at: i16,
        is_reversed: bool,
        ends: i16,
        otherwise: Label,
    ) {
        self.code.store(U32, R10, reply!(network), R1);
        self.code.set(R1, 0);
        (reply!(source)..REPLY + size_of::<TcpEnds>() as i16)
            .step_by(8)
            .for_each(|to| self.code.store(U64, R10, to, R1));
        let mut places = [(version.source, version.bytes), (version.destination, version.bytes + 2)];
        if is_reversed {
            places.reverse();
        }
        let to = [(reply!(source), reply!(ports)), (reply!(destination), reply!(ports) + 2)];
        for ((address, port), (to_address, to_port)) in places.into_iter().zip(to) {
            self.copy(U16, at + port, to_port);
            for part in (0..version.address_bytes).step_by(4) {
                self.copy(U32, at + address + part, to_address + part);
            }
        }
        self.look_up(map::FLOWS, REPLY, otherwise);
        self.code.load(U32, R1, R0, 0);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::NAT, KEY, otherwise);
        self.code.set(RECEIVER, R0);
        // The kernel immediately reuses the memory of a removed entry, so the slot may belong to another connection.
        for word in (0..size_of::<TcpEnds>() as i16).step_by(8) {
            self.code.load(U64, R1, R10, REPLY + word);
            self.code.load(U64, R2, RECEIVER, ends + word);
            self.unless(Check::Ends, R1, NotEqual, R2, otherwise);
        }
    }

    /// Jumps to `to` if the condition holds, unless a test omits this check.
    fn unless(
        &mut self,
        check: Check,
        first: Register,
        condition: Condition,
        second: impl Into<Operand>,
        to: Label,
    ) {
        if self.without != Some(check) {
            self.code.jump_if(first, condition, second, to);
        }
    }

    /// Jumps to `slow` if the UDP flow's offload has expired, or if a packet is due to take the slow path.
    fn take_turn(&mut self, version: Version, direction: i16, slow: Label) {
        let field = |at: usize| direction + at as i16;
        let [turn, beside] = [NatLabel::Turn, NatLabel::Beside].map(|place| Label::Nat(place, version));
        self.code.call(function::KTIME_GET_NS);
        self.code.load(U64, R1, RECEIVER, field(DirectionValue::UNTIL));
        self.unless(Check::Lease, R0, Greater, R1, slow);
        self.code.load(U64, R1, RECEIVER, field(DirectionValue::TURN));
        self.code.jump_if(R0, Less, R1, beside);
        // Prefer a non-GSO packet, because later packets would overtake all segments of a GSO packet.
        self.code.add(R1, SINGLE_WITHIN);
        self.code.jump_if(R0, Greater, R1, turn);
        self.code.load(U32, R1, CONTEXT, context::GSO_SIZE);
        self.code.jump_if(R1, NotEqual, 0, beside);
        self.code.label(turn);
        // Record that this periodic packet took the slow path. The worker schedules the next one.
        self.code.set(R1, -1);
        self.code.store(U64, RECEIVER, field(DirectionValue::TURN), R1);
        if self.without != Some(Check::Turn) {
            self.code.jump(slow);
        }
        self.code.label(beside);
    }

    /// Records a packet's length and TCP state in a [`DirectionValue`].
    fn note(&mut self, version: Version, direction: i16) {
        const PAYLOAD_MAX: i32 = 1 << 18;
        let field = |at: usize| direction + at as i16;
        let tcp = IP + version.bytes;
        let label = |place| Label::Nat(place, version);
        // Use the length in the IP header, because short frames are padded.
        self.code.load(U16, R2, FRAME, IP + version.length);
        self.code.swap_from_wire(U16, R2);
        if version.is_ipv4() {
            self.code.jump_if(R2, NotEqual, 0, label(NatLabel::Short));
            // A length of 0 means that the packet is larger than 64 KiB.
            self.code.load(U32, R2, CONTEXT, context::LENGTH);
            self.code.add(R2, -frame::ETHERNET_BYTES);
            self.code.label(label(NatLabel::Short));
            self.code.add(R2, -i32::from(version.bytes));
        }
        self.load_header_bytes(version);
        self.code.subtract(R2, R3);
        self.code.jump_if(R2, Condition::Less, PAYLOAD_MAX, label(NatLabel::Payload));
        self.code.set(R2, 0);
        self.code.label(label(NatLabel::Payload));
        self.code.add_atomically(RECEIVER, field(offset_of!(DirectionValue, bytes)), R2);
        self.code.set(R3, 1);
        self.code.add_atomically(RECEIVER, field(offset_of!(DirectionValue, packets)), R3);
        if version.transport == Transport::Udp {
            return;
        }

        self.code.load(U8, R1, FRAME, tcp + 13);
        self.code.and(R1, FIN_OR_RST);
        self.code.jump_if(R1, Equal, 0, label(NatLabel::Acknowledged));
        self.code.load(U32, R3, RECEIVER, field(offset_of!(DirectionValue, ended)));
        self.code.or(R3, R1);
        self.code.store(U32, RECEIVER, field(offset_of!(DirectionValue, ended)), R3);
        self.code.and(R1, RST);
        self.code.jump_if(R1, Equal, 0, label(NatLabel::Finished));
        self.code.load(U32, R1, FRAME, tcp + 4);
        self.code.store(U32, RECEIVER, field(offset_of!(DirectionValue, reset_at)), R1);
        self.code.jump(label(NatLabel::Noted));
        self.code.label(label(NatLabel::Finished));
        self.code.load(U32, R1, FRAME, tcp + 4);
        self.code.swap_from_wire(U32, R1);
        self.code.add(R1, R2);
        self.code.add(R1, 1);
        self.code.store(U32, RECEIVER, field(offset_of!(DirectionValue, finished_at)), R1);
        self.code.label(label(NatLabel::Acknowledged));
        self.code.load(U32, R1, FRAME, tcp + 8);
        self.code.store(U32, RECEIVER, field(offset_of!(DirectionValue, acknowledged)), R1);
        self.code.label(label(NatLabel::Noted));
    }

    /// Sets `DIFFERENCE` to the checksum change caused by replacing the address `from` with the address `to`. Both are offsets of
    /// fields in `RECEIVER`.
    fn compare_addresses(&mut self, version: Version, [from, to]: [i16; 2]) {
        self.code.set(R1, RECEIVER);
        self.code.add(R1, i32::from(from));
        self.code.set(R2, i32::from(version.address_bytes));
        self.code.set(R3, RECEIVER);
        self.code.add(R3, i32::from(to));
        self.code.set(R4, i32::from(version.address_bytes));
        self.code.set(R5, 0);
        self.code.call(function::CSUM_DIFF);
        self.code.set(DIFFERENCE, R0);
    }

    /// Updates a packet's IP and transport checksums for the replacement of one address and one port.
    fn translate_segment(&mut self, version: Version, addresses: [i16; 2], ports: [i16; 2]) {
        let checksum = IP + version.bytes + version.transport.checksum();
        self.compare_addresses(version, addresses);
        if version.is_ipv4() {
            self.change_ip_checksum(IP);
        }
        self.change_pseudo_header(version, checksum);
        self.change_port(checksum, ports, version.transport.checksum_flags());
    }

    /// Adds `DIFFERENCE` to the checksum of the IPv4 header at the offset `at`.
    fn change_ip_checksum(&mut self, at: i16) {
        self.code.set(R1, CONTEXT);
        self.code.set(R2, i32::from(at + IPV4_CHECKSUM));
        self.code.set(R3, 0);
        self.code.set(R4, DIFFERENCE);
        self.code.set(R5, 0);
        self.code.call(function::L3_CSUM_REPLACE);
    }

    /// Adds `DIFFERENCE` to the transport checksum at the offset `checksum`. `flags` is passed to `bpf_l4_csum_replace`.
    fn change_checksum(&mut self, checksum: i16, flags: i32) {
        self.code.set(R1, CONTEXT);
        self.code.set(R2, i32::from(checksum));
        self.code.set(R3, 0);
        self.code.set(R4, DIFFERENCE);
        self.code.set(R5, flags);
        self.code.call(function::L4_CSUM_REPLACE);
    }

    /// Updates a transport checksum for a changed address in the pseudo-header.
    fn change_pseudo_header(&mut self, version: Version, checksum: i16) {
        self.change_checksum(checksum, PSEUDO_HEADER | version.transport.checksum_flags());
        if !version.is_ipv4() {
            // The helper also subtracts the change from the NIC's checksum of the whole packet (CHECKSUM_COMPLETE), as if there
            // were an IP header checksum. IPv6 has none, so add the change back. Since Linux 6.16, BPF_F_IPV6 avoids this.
            self.code.set(R1, CONTEXT);
            self.code.set(R2, DIFFERENCE);
            self.code.call(function::CSUM_UPDATE);
        }
    }

    /// Updates a transport checksum for a changed port.
    fn change_port(&mut self, checksum: i16, [from, to]: [i16; 2], flags: i32) {
        self.code.set(R1, CONTEXT);
        self.code.set(R2, i32::from(checksum));
        self.code.load(U16, R3, RECEIVER, from);
        self.code.load(U16, R4, RECEIVER, to);
        self.code.set(R5, 2 | flags);
        self.code.call(function::L4_CSUM_REPLACE);
    }

    /// Writes a field of `RECEIVER` to the frame.
    fn store(&mut self, at: i16, field: i16, bytes: i16) {
        self.code.set(R1, CONTEXT);
        self.code.set(R2, i32::from(at));
        self.code.set(R3, RECEIVER);
        self.code.add(R3, i32::from(field));
        self.code.set(R4, i32::from(bytes));
        self.code.set(R5, 0);
        self.code.call(function::STORE_BYTES);
    }

    /// Redirects the frame across the veth pair between the fabric and the host, and exits. `end` is the index of the pair's
    /// interface in the program's own namespace.
    fn cross(&mut self, end: u32) {
        self.code.set(R1, end as i32);
        self.code.set(R2, 0);
        self.code.call(function::REDIRECT_PEER);
        self.code.exit();
    }

    /// Sends the frame into the fabric, addressed to the container of the NAT entry in `RECEIVER`, and exits.
    fn enter_fabric(&mut self, host_end: u32) {
        self.store(0, nat!(ethernet), 12);
        self.code.load(U32, R1, RECEIVER, nat!(host_end));
        self.code.store(U32, CONTEXT, context::MARK, R1);
        self.cross(host_end);
    }

    fn arrive_by(&mut self, version: Version, host_end: u32) {
        const NONE: Label = Label::NotOurs;
        let label = |place| Label::Nat(place, version);
        let headers = [label(NatLabel::Scattered), label(NatLabel::Gathered)];
        self.gather_frame(IP + version.bytes + UDP_BYTES, headers, NONE);
        if version.is_ipv4() {
            self.code.load(U8, R1, FRAME, frame::IPV4_VERSION);
            self.unless(Check::Options, R1, NotEqual, 0x45, NONE);
        }
        self.check_whole(version, NONE);
        self.code.load(U8, R1, FRAME, IP + version.protocol);
        self.code.jump_if(R1, Equal, version.icmp, label(NatLabel::Message));
        self.code.jump_if(R1, Equal, UDP, label(NatLabel::Datagram));
        self.code.jump_if(R1, NotEqual, TCP, NONE);
        let headers = [label(NatLabel::ScatteredSegment), label(NatLabel::GatheredSegment)];
        self.gather_frame(IP + version.bytes + TCP_BYTES, headers, NONE);
        self.check_known(version, label(NatLabel::First));
        self.arrive_translated(version, host_end);
        self.code.label(label(NatLabel::Datagram));
        self.arrive_translated(version.with_datagrams(), host_end);

        self.code.label(label(NatLabel::First));
        self.seal(version);
        self.code.label(label(NatLabel::Message));
        self.relay_error(version, host_end);
    }

    /// Translates an inbound packet, sends it into the fabric and exits. The packet's headers must be readable.
    fn arrive_translated(&mut self, version: Version, host_end: u32) {
        const NONE: Label = Label::NotOurs;
        self.code.set(R1, version.outside_network() as i32);
        self.find_translation(version, IP, false, nat!(received_ends), NONE);
        // Leave packets from any other interface to the host's reverse path filter.
        self.code.load(U32, R1, CONTEXT, context::INTERFACE);
        self.code.load(U32, R2, RECEIVER, nat!(uplink));
        self.unless(Check::Uplink, R1, NotEqual, R2, NONE);
        match version.transport {
            Transport::Udp => self.take_turn(version, nat!(received), NONE),
            Transport::Tcp => self.check_offloaded(version),
        }
        self.note(version, nat!(received));
        let host = nat!(received_ends.destination);
        let container = nat!(sent_ends.source);
        let port = nat!(received_ends.ports) + 2;
        let own_port = nat!(sent_ends.ports);
        self.translate_segment(version, [host, container], [port, own_port]);
        self.store(IP + version.destination, container, version.address_bytes);
        self.store(IP + version.bytes + 2, own_port, 2);
        self.enter_fabric(host_end);
    }

    /// Emits a check of whether an inbound TCP segment's connection is offloaded. If it is not, the code sets the [`SEEN`] flag
    /// in the NAT entry and passes the segment to the host's network stack.
    fn check_offloaded(&mut self, version: Version) {
        let offloaded = Label::Nat(NatLabel::Offloaded, version);
        self.code.load(U32, R1, RECEIVER, nat!(kind));
        self.code.and(R1, NOT_OFFLOADED as i32);
        self.code.jump_if(R1, Equal, 0, offloaded);
        self.code.load(U32, R1, RECEIVER, nat!(received.ended));
        self.code.set(R2, SEEN as i32);
        self.code.or(R1, R2);
        self.code.store(U32, RECEIVER, nat!(received.ended), R1);
        self.code.jump(Label::NotOurs);
        self.code.label(offloaded);
    }

    /// Stores a hash of an inbound SYN's addresses and ports in its metadata (see `load_seal`), and passes the SYN to the host's
    /// network stack.
    fn seal(&mut self, version: Version) {
        if !version.is_ipv4() {
            // Skip link-local clients, which only the host socket can serve because it knows their interface.
            const LINK_LOCAL: u16 = 0xfe80;
            self.code.load(U16, R1, FRAME, IP + version.source);
            self.code.and(R1, wire(0xffc0));
            self.code.jump_if(R1, Equal, wire(LINK_LOCAL), Label::NotOurs);
        }
        load_seal(&mut self.code, FRAME, IP, version);
        self.code.store(U32, CONTEXT, context::TC_INDEX, R1);
        self.code.jump(Label::NotOurs);
    }

    /// Handles an inbound ICMP message. An error about a translated TCP packet is forwarded to the container, with the quoted
    /// packet rewritten to match what the container sent. Other messages are left to the host.
    fn relay_error(&mut self, version: Version, host_end: u32) {
        const NONE: Label = Label::NotOurs;
        let message = IP + version.bytes;
        let quoted = message + ICMP_BYTES;
        let checksum = message + 2;
        let headers =
            [NatLabel::ScatteredMessage, NatLabel::GatheredMessage].map(|place| Label::Nat(place, version));
        self.gather_frame(quoted + version.bytes + ICMP_BYTES, headers, NONE);
        self.code.load(U8, R1, FRAME, message);
        if version.is_ipv4() {
            // Accept only Destination Unreachable (3) and Time Exceeded (11).
            self.code.and(R1, !8);
            self.code.jump_if(R1, NotEqual, 3, NONE);
            self.code.load(U8, R1, FRAME, quoted);
            self.code.jump_if(R1, NotEqual, 0x45, NONE);
        } else {
            self.code.jump_if(R1, Greater, 4, NONE);
        }
        self.code.load(U8, R1, FRAME, quoted + version.protocol);
        // Errors about UDP packets go to the flow's socket.
        self.code.jump_if(R1, NotEqual, TCP, NONE);
        self.code.set(R1, version.outside_network() as i32);
        self.find_translation(version, quoted, true, nat!(received_ends), NONE);
        let host = nat!(received_ends.destination);
        let container = nat!(sent_ends.source);
        let port = nat!(received_ends.ports) + 2;
        let own_port = nat!(sent_ends.ports);
        for part in (0..version.address_bytes).step_by(4) {
            self.code.load(U32, R1, FRAME, IP + version.destination + part);
            self.code.load(U32, R2, RECEIVER, host + part);
            self.unless(Check::ErrorReceiver, R1, NotEqual, R2, NONE);
        }
        self.compare_addresses(version, [host, container]);
        if version.is_ipv4() {
            // The ICMP checksum is unaffected by the quoted address, because the quoted header's checksum changes by the opposite
            // amount.
            self.change_ip_checksum(IP);
            self.change_ip_checksum(quoted);
        } else {
            self.change_pseudo_header(version, checksum);
            self.change_checksum(checksum, 0);
        }
        self.change_port(checksum, [port, own_port], 0);
        self.store(IP + version.destination, container, version.address_bytes);
        self.store(quoted + version.source, container, version.address_bytes);
        self.store(quoted + version.bytes, own_port, 2);
        self.enter_fabric(host_end);
    }
}

/// Sets `R1` to the *seal* of the TCP segment whose IP header is at the offset `at`. The seal is a nonzero 16-bit hash of the
/// addresses and ports, so it changes if the host's NAT rewrites the segment.
pub(super) fn load_seal<L: Copy + PartialEq>(
    code: &mut Assembler<L>,
    base: Register,
    at: i16,
    version: Version,
) {
    /// Multiplier that makes the hash depend on the order of its input words. A plain sum would miss a NAT rule that replaces the
    /// address and port with values that have the same sum.
    const FACTOR: i32 = 0x5bd1_e995;
    const PRIME: i32 = 65_521;
    let addresses = (version.source..version.source + 2 * version.address_bytes).step_by(4);
    code.set(R1, 0);
    for part in addresses.chain([version.bytes]) {
        code.multiply(R1, FACTOR);
        code.load(U32, R2, base, at + part);
        code.add(R1, R2);
    }
    code.remainder(R1, PRIME);
    code.add(R1, 1);
}

/// Builds the program for outbound packets that reach the host from the fabric. It sends each packet through the interface whose
/// index is in the packet's mark, using the host's routes to find the next hop.
pub(crate) fn to_uplink() -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without: None };
    let code = &mut program.code;
    code.set(CONTEXT, R1);
    code.load(U32, SENDER, CONTEXT, context::MARK);
    code.jump_if(SENDER, Equal, 0, Drop);
    // Clear the mark, because routing rules may match on it.
    code.set(R1, 0);
    code.store(U32, CONTEXT, context::MARK, R1);
    code.store(U32, R10, KEY, R1);
    code.set(R1, CONTEXT);
    code.set(R2, SENDER);
    code.set(R3, R10);
    code.add(R3, i32::from(KEY));
    code.set(R4, 0);
    code.set(R5, EACH_SEGMENT);
    code.call(function::CHECK_MTU);
    code.jump_if(R0, NotEqual, 0, Drop);
    code.set(R1, SENDER);
    code.set(R2, 0);
    code.set(R3, 0);
    code.set(R4, 0);
    code.call(function::REDIRECT_NEIGH);
    code.exit();
    program.drop();
    program.code.finish()
}

/// Builds the ingress program for the host's external interfaces. `host_end` is the index of the host's end of the veth pair to
/// the fabric. Packets that are not for a container continue to other filters and to the host.
pub(crate) fn from_uplink(without: Option<Check>, host_end: u32) -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without };
    program.code.set(CONTEXT, R1);
    for (check, field) in [(Check::PacketType, context::PACKET_TYPE), (Check::Tag, context::VLAN_PRESENT)] {
        program.code.load(U32, R1, CONTEXT, field);
        program.unless(check, R1, NotEqual, 0, Label::NotOurs);
    }
    program.read_frame(frame::ETHERNET_BYTES, Label::NotOurs);
    for version in [IPV4, IPV6] {
        program.code.load(U16, R1, FRAME, frame::ETHERTYPE);
        program.code.jump_if(R1, NotEqual, wire(version.ethertype), Label::Nat(NatLabel::Next, version));
        program.arrive_by(version, host_end);
        program.code.label(Label::Nat(NatLabel::Next, version));
    }
    program.code.label(Label::NotOurs);
    program.code.set(R0, NOT_OURS);
    program.code.exit();
    program.code.finish()
}

/// Builds the program for inbound packets that reach the fabric from the host. It delivers each packet to a container. The
/// packet's mark holds the interface index of the host end of that container's veth pair.
pub(crate) fn to_container(without: Option<Check>) -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without };
    program.code.set(CONTEXT, R1);
    program.code.load(U32, R1, CONTEXT, context::MARK);
    program.code.store(U32, R10, KEY, R1);
    program.code.set(R1, 0);
    program.code.store(U32, CONTEXT, context::MARK, R1);
    program.look_up(map::LINKS, KEY, Slow);
    program.port_of_slot(SENDER, Slow);
    program.check_connections();
    program.read_frame(frame::ETHERNET_BYTES, Slow);
    for (at, size) in [(0, U32), (4, U16)] {
        program.code.load(size, R1, FRAME, frame::DESTINATION + at);
        program.code.load(size, R2, SENDER, offset_of!(PortValue, mac) as i16 + at);
        program.slow_if(Check::ReceiverMac, R1, NotEqual, R2);
    }
    program.count(SENDER, offset_of!(Counts, received_frames));
    program.give(SENDER);
    program.code.label(Slow);
    program.code.set(R0, SHOT);
    program.code.exit();
    program.code.finish()
}
