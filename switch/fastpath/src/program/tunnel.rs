//! The eBPF code for frames to and from other hosts. The kernel's VXLAN device adds and removes the outer headers. The tunnel key
//! in a frame's metadata holds the VNI and the remote tunnel endpoint.

use std::mem::offset_of;
use std::net::IpAddr;

use vswitch_datapath::frame::probe::WAY_AT;
use vswitch_datapath::frame::tunneled::{ETHERTYPE, ETHERTYPE_AT, ORIGIN_AT, PREFIX_BYTES};
use vswitch_sys::bpf::Instruction;

use super::{
    Astray, CONTEXT, Check, Counted, Drop, ENDPOINT_KEY, Equal, KEY, Known, NotEqual, Outside, Program, R0,
    R1, R2, R3, R4, R5, R10, RECEIVER, RemoteFound, SENDER, Send, Slow, Stranger, U16, U32, U64, context,
    frame, function, map, wire,
};
use crate::FAR_END;
use crate::assembler::Assembler;
use crate::layout::{
    Counts, PortValue, ProbeWay, RECEIVED_KEY_BYTES, RemoteValue, TUNNEL_KEY_BYTES, TUNNEL_SLOT,
    tunnel_address, tunnel_flags,
};

/// Stack offset of the prefix that is prepended to a frame from a tunnel before the frame is passed to a worker.
const PREFIX: i16 = -16 - PREFIX_BYTES as i16;
/// Stack offset of the tunnel key within `PREFIX`.
const ORIGIN: i16 = PREFIX + ORIGIN_AT as i16;
/// Stack offset of the local address that a VXLAN packet was sent to. The address overlaps the end of `PREFIX`, so writing the
/// prefix's IP version field overwrites it.
const LOCAL: i16 = ORIGIN + TUNNEL_KEY_BYTES as i16;

/// Offset of a field of [`RemoteValue`].
macro_rules! remote {
    ($field:ident) => {
        offset_of!(RemoteValue, $field) as i16
    };
}

// The packet checks read the sender's addresses from either struct, so the offsets must match.
const _: () = assert!(offset_of!(RemoteValue, ipv4) == offset_of!(PortValue, ipv4));
const _: () = assert!(offset_of!(RemoteValue, ipv6) == offset_of!(PortValue, ipv6));
const _: () = assert!(offset_of!(RemoteValue, tunnel) == 0);
const _: () = assert!(ORIGIN + RECEIVED_KEY_BYTES as i16 <= KEY);

/// Selects where a program reads the VNI and source tunnel endpoint of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Read the origin from the tunnel key. The packet must have been sent to `local`, this host's tunnel endpoint.
    TunnelKey { local: IpAddr },
    /// Read the VNI and an IPv4 address from the frame's scratch fields, because a BPF test run has no tunnel key.
    #[cfg(test)]
    Scratch,
}

impl Program {
    /// Looks up the endpoint key on the stack among the remote endpoints. If it is found, sends the frame to that endpoint's host
    /// and exits.
    pub(super) fn send_remote(&mut self) {
        self.look_up(map::REMOTE, ENDPOINT_KEY, Outside);
        self.code.label(RemoteFound);
        self.code.set(RECEIVER, R0);
        self.code.set(R1, CONTEXT);
        self.code.set(R2, RECEIVER);
        self.code.set(R3, TUNNEL_KEY_BYTES as i32);
        self.code.load(U32, R4, RECEIVER, remote!(flags));
        self.code.call(function::SET_TUNNEL_KEY);
        self.code.jump_if(R0, NotEqual, 0, Slow);
        self.count(SENDER, offset_of!(Counts, sent_frames));
        self.count_datagrams(offset_of!(Counts, sent_frames), false);
        self.code.load(U32, R1, RECEIVER, remote!(device));
        self.code.store(U32, CONTEXT, context::SCRATCH, R1);
        self.code.set(R2, 0);
        self.code.call(function::REDIRECT);
        self.code.exit();
    }

    /// Adds the frame to this host's VXLAN counters. Each GSO segment counts as one packet.
    fn count_datagrams(&mut self, datagrams_at: usize, is_wire: bool) {
        self.code.set(R1, TUNNEL_SLOT as i32);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::COUNTS, KEY, Slow);
        self.code.load(U32, R2, CONTEXT, context::GSO_SEGMENTS);
        self.code.jump_if(R2, NotEqual, 0, Counted { is_wire });
        self.code.set(R2, 1);
        self.code.label(Counted { is_wire });
        self.add_count(datagrams_at);
    }

    /// Writes the frame's VNI and source tunnel endpoint to `ORIGIN`, using the layout of [`RemoteValue`].
    fn read_origin(&mut self, from: Origin) {
        self.code.set(CONTEXT, R1);
        self.code.set(R1, 0);
        (PREFIX..ORIGIN).step_by(8).for_each(|at| self.code.store(U64, R10, at, R1));
        self.code.set(R1, wire(ETHERTYPE));
        self.code.store(U16, R10, PREFIX + ETHERTYPE_AT as i16, R1);
        let is_ipv6 = matches!(from, Origin::TunnelKey { local: IpAddr::V6(_) });
        match from {
            Origin::TunnelKey { local } => self.read_tunnel_key(local),
            #[cfg(test)]
            Origin::Scratch => {
                self.code.set(R1, 0);
                (ORIGIN..ORIGIN + 32).step_by(8).for_each(|at| self.code.store(U64, R10, at, R1));
                // The first scratch word is reserved for the result.
                for at in [0, 4] {
                    self.code.load(U32, R1, CONTEXT, context::SCRATCH + 4 + at);
                    self.code.store(U32, R10, ORIGIN + at, R1);
                }
            }
        }
        self.code.label(Known);
        self.code.set(R1, i32::from(is_ipv6));
        self.code.store(U32, R10, ORIGIN + remote!(is_ipv6), R1);
    }

    /// Reads a frame's VNI and source tunnel endpoint from the tunnel key.
    ///
    /// The VXLAN device accepts packets to any address of this host, but the tunnel endpoint's address is the only one that the
    /// cluster blocks for containers. A packet sent to any other address might be forged. Its source is therefore set to zero, so
    /// that a worker drops and counts it.
    fn read_tunnel_key(&mut self, local: IpAddr) {
        let is_ipv6 = i32::from(local.is_ipv6());
        self.code.set(R1, CONTEXT);
        self.code.set(R2, R10);
        self.code.add(R2, i32::from(ORIGIN));
        self.code.set(R3, RECEIVED_KEY_BYTES as i32);
        self.code.set(R4, is_ipv6);
        self.code.call(function::GET_TUNNEL_KEY);
        // The helper fails if the packet used the other IP version.
        self.code.jump_if(R0, NotEqual, 0, Drop);
        // Compare 16 bits at a time, because immediate operands are sign-extended.
        for (at, half) in (LOCAL..).step_by(2).zip(tunnel_address(local).as_chunks::<2>().0) {
            self.code.load(U16, R1, R10, at);
            self.code.jump_if(R1, NotEqual, i32::from(u16::from_ne_bytes(*half)), Astray);
        }
        self.code.jump(Known);
        self.code.label(Astray);
        self.code.set(R1, 0);
        (remote!(vtep)..remote!(vtep) + 16)
            .step_by(4)
            .for_each(|at| self.code.store(U32, R10, ORIGIN + at, R1));
    }

    /// Sets `SENDER` to the remote endpoint that owns the frame's source MAC address.
    fn find_remote_sender(&mut self) {
        self.code.load(U32, R1, R10, ORIGIN);
        self.write_endpoint_key(frame::SOURCE);
        self.look_up(map::REMOTE, ENDPOINT_KEY, Stranger);
        self.check_vtep();
    }

    /// Sets `SENDER` to the remote endpoint that `R0` points to. Sends the frame to the slow path if it did not come from that
    /// endpoint's host.
    fn check_vtep(&mut self) {
        self.code.set(SENDER, R0);
        for at in (remote!(vtep)..remote!(vtep) + 16).step_by(4).chain([remote!(is_ipv6)]) {
            self.code.load(U32, R1, R10, ORIGIN + at);
            self.code.load(U32, R2, SENDER, at);
            self.slow_if(Check::Vtep, R1, NotEqual, R2);
        }
    }

    /// If the frame's network is a wire, delivers the frame to the local end and exits. Otherwise sends the frame to the slow
    /// path.
    fn end_wire(&mut self) {
        self.code.load(U32, R1, R10, ORIGIN);
        self.code.set(R2, FAR_END.0 as i32);
        self.write_wire_key();
        self.look_up(map::MACS, ENDPOINT_KEY, Slow);
        self.port_of_slot(RECEIVER, Slow);
        self.code.load(U32, R1, R10, ORIGIN);
        self.code.load(U32, R2, RECEIVER, port!(port));
        self.write_wire_key();
        self.look_up(map::REMOTE, ENDPOINT_KEY, Slow);
        self.check_vtep();
        self.receive(true);
        self.hand_over(RECEIVER);
    }

    /// Emits code that adds a frame from a tunnel to the counters of the receiving port (`RECEIVER`) and to this host's VXLAN
    /// counters.
    fn receive(&mut self, is_wire: bool) {
        self.count(RECEIVER, offset_of!(Counts, received_frames));
        self.count_datagrams(offset_of!(Counts, received_frames), is_wire);
    }

    /// Prepends the frame's origin, redirects the frame to a worker's TAP, and exits. The flow hash selects the TAP.
    fn send_to_worker(&mut self, taps: &[u32]) {
        self.code.set(R1, CONTEXT);
        self.code.call(function::GET_HASH);
        // The sender is not needed anymore, so reuse its register.
        self.code.set(SENDER, R0);
        self.code.remainder(SENDER, taps.len().max(1) as i32);
        self.code.set(R1, CONTEXT);
        self.code.set(R2, PREFIX_BYTES as i32);
        self.code.set(R3, 0);
        self.code.call(function::CHANGE_HEAD);
        self.code.jump_if(R0, NotEqual, 0, Drop);
        self.code.set(R1, CONTEXT);
        self.code.set(R2, 0);
        self.code.set(R3, R10);
        self.code.add(R3, i32::from(PREFIX));
        self.code.set(R4, PREFIX_BYTES as i32);
        self.code.set(R5, 0);
        self.code.call(function::STORE_BYTES);
        self.code.jump_if(R0, NotEqual, 0, Drop);
        for (index, &tap) in taps.iter().enumerate() {
            self.code.set(R1, tap as i32);
            self.code.jump_if(SENDER, Equal, index as i32, Send);
        }
        self.code.jump(Drop);
        self.code.label(Send);
        self.code.set(R2, 0);
        self.code.call(function::REDIRECT);
        self.code.exit();
    }
}

/// Builds the program for frames from other hosts. Frames that need the slow path are redirected to `taps`, which the workers
/// read.
pub(crate) fn from_tunnel(without: Option<Check>, origin: Origin, taps: &[u32]) -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without };
    program.read_origin(origin);
    program.read_frame(frame::IPV4_BYTES, Slow);
    program.find_remote_sender();
    program.code.load(U32, R1, CONTEXT, context::VLAN_PRESENT);
    program.slow_if(Check::Tag, R1, NotEqual, 0);
    program.check_packet(false);

    program.code.load(U32, R1, R10, ORIGIN);
    program.find_receiver(Slow);
    program.check_host();
    program.check_length(RECEIVER);
    program.code.load(U32, R1, R10, ORIGIN);
    program.leave_diverted_replies();
    program.receive(false);
    program.give(RECEIVER);

    program.code.label(Stranger);
    program.end_wire();

    program.code.label(Slow);
    program.send_to_worker(taps);
    program.drop();
    program.code.finish()
}

/// Builds the program that sends probes of the underlay network. The control plane writes a probe to a TAP, and the program sends
/// it through the VXLAN device with the index `device`, like a fast path frame. Each probe contains its own destination (see
/// [`ProbeWay`]).
pub(crate) fn to_tunnel(device: u32, is_ipv6: bool) -> Vec<Instruction> {
    /// Stack offset of the [`ProbeWay`].
    const WAY: i16 = -(size_of::<ProbeWay>() as i16);
    let mut program = Program { code: Assembler::new(), without: None };
    let code = &mut program.code;
    code.set(CONTEXT, R1);
    code.set(R2, WAY_AT as i32);
    code.set(R3, R10);
    code.add(R3, i32::from(WAY));
    code.set(R4, size_of::<ProbeWay>() as i32);
    code.call(function::LOAD_BYTES);
    code.jump_if(R0, NotEqual, 0, Drop);

    // The VXLAN device derives the UDP source port from the hash.
    code.set(R1, CONTEXT);
    code.load(U32, R2, R10, WAY + offset_of!(ProbeWay, flow_hash) as i16);
    code.call(function::SET_HASH);
    code.set(R1, CONTEXT);
    code.set(R2, R10);
    code.add(R2, i32::from(WAY) + offset_of!(ProbeWay, tunnel_key) as i32);
    code.set(R3, TUNNEL_KEY_BYTES as i32);
    code.set(R4, tunnel_flags(is_ipv6) as i32);
    code.call(function::SET_TUNNEL_KEY);
    code.jump_if(R0, NotEqual, 0, Drop);
    code.set(R1, device as i32);
    code.set(R2, 0);
    code.call(function::REDIRECT);
    code.exit();
    program.drop();
    program.code.finish()
}
