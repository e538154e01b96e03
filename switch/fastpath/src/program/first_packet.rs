//! Socket filters that pass TCP packets from host sockets to a worker.
//!
//! The filter on a published port's listening socket passes on each client's SYN, so that the worker can set up kernel NAT for
//! the connection. At that point the SYN has already passed the host's firewall. The filter on a socket that only reserves a NAT
//! connection's addresses and ports passes on the segments that the NAT programs left to the host. These are fragmented segments,
//! and segments of connections that are not offloaded.
//!
//! A SYN is passed on only if it carries the *seal*, a hash of its addresses and ports that [`from_uplink`](super::from_uplink)
//! stores in its metadata. Without a valid seal, the client's later packets would miss that program or reach it with different
//! addresses. This applies to clients on this host, clients on an interface without the program, and clients that the host's NAT
//! rewrites. A [`holding_filter`] also passes on unsealed SYNs, so that the worker can check whether the container is listening
//! before the socket accepts the client.

use vswitch_sys::bpf::Instruction;

use super::nat::{IPV4, IPV6, Version, load_seal};
use super::{
    Equal, Greater, Less, NotEqual, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10, TCP, U8, U32, U64, context,
    function, wire,
};
use crate::assembler::{Assembler, Register};
use crate::first_packets::{
    Hold, INTERFACE_AT, LENGTH_AT, PACKET_AT, PACKET_BYTES_MAX, RECORD_BYTES, RELEASED_HOPS, UNSEALED,
};

const CONTEXT: Register = R6;
const LENGTH: Register = R7;
const PROTOCOL: Register = R8;
/// Register that points to the space reserved for a record in the queue.
const RESERVED: Register = R9;

/// Stack offset of the queue record that is being built.
const RECORD: i16 = -(RECORD_BYTES as i16);
/// Stack offset of the byte that holds the packet's TCP flags.
const FLAGS: i16 = RECORD - 8;

/// Minimum length of a TCP header.
const TCP_BYTES: i32 = 20;
/// Maximum length of a TCP header. A longer SYN carries data, and is left to the socket.
const TCP_BYTES_MAX: i32 = 60;
const _: () = assert!(TCP_BYTES_MAX as usize + IPV6.bytes as usize == PACKET_BYTES_MAX);

const SYN: i32 = 2;
const SYN_OR_ACK: i32 = 2 | 16;

/// The sizes in which queue space for a TCP segment can be reserved. The eBPF verifier requires constant sizes. The largest size
/// is for segments merged by GRO.
const SEGMENT_BYTES: [i32; 4] = [128, 1500, 9000, 65_535];

/// Index of the loopback interface in every network namespace.
const LOOPBACK: i32 = 1;

/// First byte of IPv6 link-local addresses.
const LINK_LOCAL: i32 = 0xfe;

/// BPF_HDR_START_NET: offsets are relative to the IP header instead of the transport header.
const FROM_IP_HEADER: i32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FirstPacketLabel {
    /// The packet is not of this IP version, so the next version is tried.
    Next(Version),
    Other,
    /// The SYN is queued for the worker.
    Taken(Version),
    /// The segment is longer than this size class.
    Longer(i32),
    /// The space reserved in the queue must be discarded.
    Unused,
    Dropped,
}

/// Builds the filter for a listening socket. It queues SYNs with a valid seal (see the module documentation) for the worker, and
/// lets all other packets reach the socket.
pub(crate) fn listener_filter() -> Vec<Instruction> {
    filter_of_listener(None)
}

/// Builds a socket filter like `listener_filter` that also queues SYNs whose connections cannot use kernel NAT (they have no
/// valid seal). `hold` selects the clients that this applies to.
pub(crate) fn holding_filter(hold: Hold) -> Vec<Instruction> {
    filter_of_listener(Some(hold))
}

fn filter_of_listener(hold: Option<Hold>) -> Vec<Instruction> {
    let mut code = Assembler::new();
    code.set(CONTEXT, R1);
    hand_over_first(&mut code, hold);
    code.set(R0, -1);
    code.exit();
    code.finish()
}

/// Builds the filter for a socket that only reserves a NAT connection's addresses and ports. No packet reaches the socket.
/// `has_client` is true if the remote peer is a client of a published port, which may reconnect with a new SYN.
pub(crate) fn reservation_filter(has_client: bool) -> Vec<Instruction> {
    let mut code = Assembler::new();
    code.set(CONTEXT, R1);
    if has_client {
        hand_over_first(&mut code, None);
    }
    code.load(U32, LENGTH, CONTEXT, context::LENGTH);
    code.jump_if(LENGTH, Less, TCP_BYTES, FirstPacketLabel::Dropped);
    for bytes in SEGMENT_BYTES {
        code.jump_if(LENGTH, Greater, bytes, FirstPacketLabel::Longer(bytes));
        hand_over_segment(&mut code, bytes);
        code.label(FirstPacketLabel::Longer(bytes));
    }
    code.jump(FirstPacketLabel::Dropped);
    code.label(FirstPacketLabel::Unused);
    code.call(function::RINGBUF_DISCARD);
    code.label(FirstPacketLabel::Dropped);
    code.set(R0, 0);
    code.exit();
    code.finish()
}

/// Builds a socket filter that drops every packet.
pub(crate) fn no_packet_filter() -> Vec<Instruction> {
    let mut code = Assembler::<FirstPacketLabel>::new();
    code.set(R0, 0);
    code.exit();
    code.finish()
}

/// Queues a client's SYN for the worker and exits. Other packets fall through.
fn hand_over_first(code: &mut Assembler<FirstPacketLabel>, hold: Option<Hold>) {
    code.load(U32, LENGTH, CONTEXT, context::LENGTH);
    code.jump_if(LENGTH, Less, TCP_BYTES, FirstPacketLabel::Other);
    code.jump_if(LENGTH, Greater, TCP_BYTES_MAX, FirstPacketLabel::Other);
    code.load(U32, PROTOCOL, CONTEXT, context::PROTOCOL);
    for version in [IPV4, IPV6] {
        code.jump_if(PROTOCOL, NotEqual, wire(version.ethertype), FirstPacketLabel::Next(version));
        hand_over(code, version, hold);
        code.label(FirstPacketLabel::Next(version));
    }
    code.label(FirstPacketLabel::Other);
}

fn hand_over(code: &mut Assembler<FirstPacketLabel>, version: Version, hold: Option<Hold>) {
    let packet = RECORD + PACKET_AT as i16;
    load_packet(code, version.bytes + 13, FLAGS, |code| code.set(R4, 1));
    code.load(U8, R1, R10, FLAGS);
    code.and(R1, SYN_OR_ACK);
    code.jump_if(R1, NotEqual, SYN, FirstPacketLabel::Other);

    code.set(R1, 0);
    (RECORD..0).step_by(8).for_each(|at| code.store(U64, R10, at, R1));
    load_packet(code, 0, packet, |code| {
        code.set(R4, LENGTH);
        code.add(R4, i32::from(version.bytes));
    });
    // Require that the TCP header directly follows the fixed IP header.
    let (at, expected) = if version == IPV4 { (0, 0x45) } else { (version.protocol, TCP) };
    code.load(U8, R1, R10, packet + at);
    code.jump_if(R1, NotEqual, expected, FirstPacketLabel::Other);
    code.load(U32, R1, CONTEXT, context::INTERFACE);
    code.store(U32, R10, RECORD + INTERFACE_AT as i16, R1);
    if hold != Some(Hold::Local) {
        load_seal(code, R10, packet, version);
        code.load(U32, R2, CONTEXT, context::TC_INDEX);
        code.jump_if(R1, Equal, R2, FirstPacketLabel::Taken(version));
    }
    match hold {
        Some(hold) => select_unsealed(code, version, hold),
        None => code.jump(FirstPacketLabel::Other),
    }

    code.label(FirstPacketLabel::Taken(version));
    code.set(R1, CONTEXT);
    code.call(function::GET_SOCKET_COOKIE);
    code.store(U64, R10, RECORD, R0);
    code.add(LENGTH, i32::from(version.bytes));
    code.store(U32, R10, RECORD + LENGTH_AT as i16, LENGTH);
    code.load_map(R1, 0);
    code.set(R2, R10);
    code.add(R2, i32::from(RECORD));
    code.set(R3, RECORD_BYTES as i32);
    code.set(R4, 0);
    code.call(function::RINGBUF_OUTPUT);
    // If the queue is full, leave the SYN to the socket.
    code.jump_if(R0, NotEqual, 0, FirstPacketLabel::Other);
    code.exit();
}

/// Handles a SYN without a valid seal. If `hold` selects the client, sets the record's interface to `UNSEALED` and falls through.
/// Otherwise lets the SYN reach the socket.
fn select_unsealed(code: &mut Assembler<FirstPacketLabel>, version: Version, hold: Hold) {
    let packet = RECORD + PACKET_AT as i16;
    if hold != Hold::All {
        code.load(U32, R1, CONTEXT, context::INTERFACE);
        code.jump_if(R1, NotEqual, LOOPBACK, FirstPacketLabel::Other);
    }
    // Holding the SYN would lose its firewall mark, which may select the route of the reply (`tcp_fwmark_accept`).
    code.load(U32, R1, CONTEXT, context::MARK);
    code.jump_if(R1, NotEqual, 0, FirstPacketLabel::Other);
    code.load(U8, R1, R10, packet + version.hops);
    code.jump_if(R1, Equal, i32::from(RELEASED_HOPS), FirstPacketLabel::Other);
    if version == IPV6 {
        // Leave link-local clients to the socket, because a reinjected SYN would not identify the client's interface.
        code.load(U8, R1, R10, packet + version.source);
        code.jump_if(R1, Equal, LINK_LOCAL, FirstPacketLabel::Other);
    }
    code.set(R1, UNSEALED.cast_signed());
    code.store(U32, R10, RECORD + INTERFACE_AT as i16, R1);
}

/// Queues a segment of at most `bytes` bytes for the worker, and exits.
fn hand_over_segment(code: &mut Assembler<FirstPacketLabel>, bytes: i32) {
    code.load_map(R1, 0);
    code.set(R2, PACKET_AT as i32 + bytes);
    code.set(R3, 0);
    code.call(function::RINGBUF_RESERVE);
    code.jump_if(R0, Equal, 0, FirstPacketLabel::Dropped);
    code.set(RESERVED, R0);
    code.set(R1, CONTEXT);
    code.call(function::GET_SOCKET_COOKIE);
    code.store(U64, RESERVED, 0, R0);
    code.store(U32, RESERVED, LENGTH_AT as i16, LENGTH);
    code.set(R1, 0);
    code.store(U32, RESERVED, INTERFACE_AT as i16, R1);
    code.set(R1, CONTEXT);
    code.set(R2, 0);
    code.set(R3, RESERVED);
    code.add(R3, PACKET_AT as i32);
    code.set(R4, LENGTH);
    code.call(function::LOAD_BYTES);
    code.set(R1, RESERVED);
    code.set(R2, 0);
    code.jump_if(R0, NotEqual, 0, FirstPacketLabel::Unused);
    code.call(function::RINGBUF_SUBMIT);
    code.jump(FirstPacketLabel::Dropped);
}

/// Copies part of the packet to the stack, starting `offset` bytes into the IP header. `set_length` must put the length in `R4`.
fn load_packet(
    code: &mut Assembler<FirstPacketLabel>,
    offset: i16,
    to: i16,
    set_length: impl FnOnce(&mut Assembler<FirstPacketLabel>),
) {
    code.set(R1, CONTEXT);
    code.set(R2, i32::from(offset));
    code.set(R3, R10);
    code.add(R3, i32::from(to));
    set_length(code);
    code.set(R5, FROM_IP_HEADER);
    code.call(function::LOAD_BYTES_RELATIVE);
    code.jump_if(R0, NotEqual, 0, FirstPacketLabel::Other);
}
