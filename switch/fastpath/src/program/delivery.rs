//! The eBPF code that delivers a frame to a container, and the socket filter that selects the delivery method. See
//! [`crate::delivery`].

use std::mem::offset_of;

use vswitch_sys::bpf::Instruction;

use super::{
    CONTEXT, Drop, Equal, FOR_THIS_HOST, KEY, Label, Less, NotEqual, Program, R0, R1, R2, R3, R4, R7, R8,
    R10, RECEIVER, Register, U16, U32, context, frame, function, map,
};
use crate::LOOPBACK;
use crate::assembler::Assembler;
use crate::layout::{PortValue, RELAY_FLAG};

/// Jump labels of the delivery code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryLabel {
    Start,
    /// The code has decided whether the frame may skip the veth driver, and the result is in the `MAY_SKIP` register.
    Chosen,
    Direct,
    /// The frame goes through the veth driver, unless the relay is unavailable.
    Indirect,
    /// The frame can be redirected to the nftables relay, because it carries no NIC-computed checksum (CHECKSUM_COMPLETE).
    Relay,
    NoRelay,
    Transmit,
    /// The socket filter has found the IFLA_MAX_MTU attribute.
    Found,
}

use DeliveryLabel::{Chosen, Direct, Found, Indirect, NoRelay, Relay, Start, Transmit};

/// Register that holds 1 if the frame may skip the veth driver, otherwise 0.
const MAY_SKIP: Register = R8;

/// BPF_F_INGRESS: the interface receives the frame instead of sending it.
const INGRESS: i32 = 1;
/// -ENOTSUPP, the result of `bpf_csum_update` for a frame without CHECKSUM_COMPLETE.
const NO_COMPLETE_CHECKSUM: i32 = -524;

/// Offsets in an RTM_NEWLINK message: `struct nlmsghdr`, then `struct ifinfomsg`, then attributes.
const MESSAGE_TYPE_AT: i32 = 4;
const INTERFACE_AT: i32 = 20;
const ATTRIBUTES_AT: i32 = 32;
const NEW_LINK: i32 = 16;
/// IFLA_MAX_MTU, the netlink attribute that holds an interface's maximum MTU.
const MAX_MTU: i32 = 51;
/// Maximum number of netlink attributes to search for IFLA_MAX_MTU. In practice it is among the first ten.
const ATTRIBUTES_MAX: usize = 24;
/// ETH_MAX_MTU, the maximum MTU of a veth interface whose peer has no native XDP program.
const MAX_MTU_WITHOUT_XDP: i32 = 0xffff;

impl Program {
    /// Delivers a frame to a port's container, and exits. The frame must be addressed to the port's own MAC address.
    pub(super) fn give(&mut self, port: Register) {
        self.code.set(MAY_SKIP, 1);
        self.deliver(port);
    }

    /// Delivers a frame to a port's container, and exits. The frame may have any destination MAC address.
    pub(super) fn hand_over(&mut self, port: Register) {
        for (at, size) in [(0, U32), (4, U16)] {
            self.code.load(size, R1, super::FRAME, frame::DESTINATION + at);
            self.code.load(size, R2, port, port!(mac) + at);
            self.code.jump_if(R1, NotEqual, R2, Label::ToAll);
        }
        self.give(port);
        // The frame must pass through the veth driver, which classifies it as unicast, multicast or addressed to another host.
        self.code.label(Label::ToAll);
        self.code.set(MAY_SKIP, 0);
        self.deliver(port);
    }

    /// Emits the code that delivers a frame and exits. A program contains one copy of this code, and later calls emit a jump to
    /// it.
    fn deliver(&mut self, port: Register) {
        let label = Label::Delivery;
        self.code.set(RECEIVER, port);
        if self.code.has_label(label(Start)) {
            return self.code.jump(label(Start));
        }
        self.code.label(label(Start));
        self.code.load(U32, R1, RECEIVER, port!(host_end));
        self.code.store(U32, CONTEXT, context::SCRATCH, R1);
        self.code.jump_if(MAY_SKIP, Equal, 0, label(Chosen));
        self.code.load(U32, R1, RECEIVER, port!(slot));
        self.read_flag(MAY_SKIP, label(Transmit));
        self.code.label(label(Chosen));
        self.code.jump_if(MAY_SKIP, Equal, 0, label(Indirect));
        self.leave_wires_to_driver();
        self.code.set(R1, CONTEXT);
        self.code.load_map(R2, map::DIRECT);
        self.code.set(R3, 0);
        // The tail call returns only if the array is empty, which means that no daemon is updating the flags.
        self.code.call(function::TAIL_CALL);

        self.code.label(label(Indirect));
        self.code.set(R1, RELAY_FLAG as i32);
        self.read_flag(R1, label(NoRelay));
        self.code.jump_if(R1, Equal, 0, label(NoRelay));
        self.relay();

        self.code.label(label(NoRelay));
        self.code.jump_if(MAY_SKIP, Equal, 0, label(Transmit));
        self.redirect_to_peer();
        self.code.label(label(Transmit));
        self.send(RECEIVER, port!(host_end));
    }

    /// Jumps to `Indirect` for frames in a wire. The ends of a wire may change their MAC addresses and MTUs, and only the veth
    /// driver checks those.
    ///
    /// VLAN-tagged frames from another host are exempt. After decapsulation their transport header offset can be stale, and newer
    /// kernels refuse to transmit such a frame if it is a GSO frame. The exemption covers all frame sizes, so that a flow stays
    /// in order.
    fn leave_wires_to_driver(&mut self) {
        let label = Label::Delivery;
        self.code.load(U32, R1, RECEIVER, port!(wire));
        self.code.jump_if(R1, Equal, 0, label(Direct));
        // `wire` exceeds `i32::MAX` only if the other end of the wire is on another host (`FAR_END`).
        self.code.jump_if(R1, Less, i32::MAX, label(Indirect));
        self.code.load(U32, R1, CONTEXT, context::VLAN_PRESENT);
        self.code.jump_if(R1, Equal, 0, label(Indirect));
        self.code.label(label(Direct));
    }

    /// Emits code that reads an entry of the map of delivery flags into the register `to`. `R1` must hold the entry's index.
    fn read_flag(&mut self, to: Register, otherwise: Label) {
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::FLAGS, KEY, otherwise);
        self.code.load(U32, to, R0, 0);
    }

    /// Redirects the frame to the relay, which transmits it on the host end of `RECEIVER`, and exits.
    fn relay(&mut self) {
        self.code.set(R1, CONTEXT);
        self.code.set(R2, 0);
        self.code.call(function::CSUM_UPDATE);
        self.code.jump_if(R0, Equal, NO_COMPLETE_CHECKSUM, Label::Delivery(Relay));
        // nftables restores the Ethernet header without adding it to the checksum that the NIC computed (CHECKSUM_COMPLETE), so
        // the receiver would log a hardware fault. Changing the frame's length discards that checksum.
        for change in [1, -1] {
            self.code.set(R1, CONTEXT);
            self.code.load(U32, R2, CONTEXT, context::LENGTH);
            self.code.add(R2, change);
            self.code.set(R3, 0);
            self.code.call(function::CHANGE_TAIL);
            self.code.jump_if(R0, NotEqual, 0, Label::Delivery(Relay));
        }
        self.code.label(Label::Delivery(Relay));
        self.code.load(U32, R1, RECEIVER, port!(host_end));
        self.code.store(U32, CONTEXT, context::MARK, R1);
        self.code.set(R1, LOOPBACK as i32);
        self.code.set(R2, INGRESS);
        self.code.call(function::REDIRECT);
        self.code.exit();
    }

    /// Redirects the frame straight to the container's interface, and exits. The scratch field must hold the index of the host
    /// end.
    fn redirect_to_peer(&mut self) {
        // Reset the packet type, because the frame was not addressed to the interface that it arrived on. Since Linux 6.15, the
        // kernel does this itself.
        self.code.set(R1, CONTEXT);
        self.code.set(R2, FOR_THIS_HOST);
        self.code.call(function::CHANGE_TYPE);
        self.code.load(U32, R1, CONTEXT, context::SCRATCH);
        self.code.set(R2, 0);
        self.code.call(function::REDIRECT_PEER);
        self.code.exit();
    }

    /// Copies four bytes from the offset `R2` of a netlink message to `KEY`.
    fn read_word(&mut self) {
        self.code.set(R1, CONTEXT);
        self.code.set(R3, R10);
        self.code.add(R3, i32::from(KEY));
        self.code.set(R4, 4);
        self.code.call(function::LOAD_BYTES);
        self.code.jump_if(R0, NotEqual, 0, Drop);
    }
}

/// Builds the program for direct delivery. The other programs reach it through a tail call.
pub(crate) fn direct_delivery() -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without: None };
    program.code.set(CONTEXT, R1);
    program.redirect_to_peer();
    program.code.finish()
}

/// Builds the socket filter for rtnetlink messages in the fabric. For each message about the host end of a port, the filter
/// updates that port's flag. It then discards every message.
pub(crate) fn link_filter() -> Vec<Instruction> {
    const OFFSET: Register = R7;
    const FLAG: Register = R8;
    let mut program = Program { code: Assembler::new(), without: None };
    program.code.set(CONTEXT, R1);
    program.code.set(R2, MESSAGE_TYPE_AT);
    program.read_word();
    program.code.load(U16, R1, R10, KEY);
    program.code.jump_if(R1, NotEqual, NEW_LINK, Drop);
    program.code.set(R2, INTERFACE_AT);
    program.read_word();
    program.code.load(U32, R7, R10, KEY);
    program.look_up(map::LINKS, KEY, Drop);
    program.port_of_slot(RECEIVER, Drop);
    program.code.load(U32, R1, RECEIVER, port!(host_end));
    program.code.jump_if(R1, NotEqual, R7, Drop);
    program.code.load(U32, R1, RECEIVER, port!(slot));
    program.code.store(U32, R10, KEY, R1);
    program.look_up(map::FLAGS, KEY, Drop);
    program.code.set(FLAG, R0);
    // The flag stays 0 unless the message proves that there is no XDP program.
    program.code.set(R1, 0);
    program.code.store(U32, FLAG, 0, R1);

    program.code.set(OFFSET, ATTRIBUTES_AT);
    for _ in 0..ATTRIBUTES_MAX {
        // An attribute begins with its length and its type, and is padded to four bytes.
        program.code.set(R2, OFFSET);
        program.read_word();
        program.code.load(U16, R1, R10, KEY + 2);
        program.code.jump_if(R1, Equal, MAX_MTU, Label::Delivery(Found));
        program.code.load(U16, R1, R10, KEY);
        program.code.add(R1, 3);
        program.code.and(R1, !3);
        program.code.add(OFFSET, R1);
    }
    program.code.jump(Drop);
    program.code.label(Label::Delivery(Found));
    program.code.set(R2, OFFSET);
    program.code.add(R2, 4);
    program.read_word();
    program.code.load(U32, R1, R10, KEY);
    program.code.jump_if(R1, NotEqual, MAX_MTU_WITHOUT_XDP, Drop);
    program.code.set(R1, 1);
    program.code.store(U32, FLAG, 0, R1);

    program.code.label(Drop);
    program.code.set(R0, 0);
    program.code.exit();
    program.code.finish()
}
