//! The last step of every frame to a container, and the socket filter that chooses how it is taken. See [`crate::delivery`].

use std::mem::offset_of;

use vswitch_sys::bpf::Instruction;

use super::{
    CONTEXT, Drop, Equal, FOR_THIS_HOST, KEY, Label, Less, NotEqual, Program, R0, R1, R2, R3, R4, R7, R8,
    R10, RECEIVER, Register, U16, U32, context, frame, function, map,
};
use crate::LOOPBACK;
use crate::assembler::Assembler;
use crate::layout::{PortValue, RELAY_FLAG};

/// Places in the code of this module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryLabel {
    Start,
    /// It is known whether the frame may skip the veth driver.
    Chosen,
    Direct,
    /// The frame does not skip the driver, unless there is no relay.
    Indirect,
    /// The frame has no checksum over its whole content.
    Relay,
    NoRelay,
    Transmit,
    /// The socket filter has found the attribute that it looks for.
    Found,
}

use DeliveryLabel::{Chosen, Direct, Found, Indirect, NoRelay, Relay, Start, Transmit};

/// 1 if the frame may skip the veth driver, otherwise 0.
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
/// IFLA_MAX_MTU, and the maximum number of attributes that are searched for it. It is among the first ten.
const MAX_MTU: i32 = 51;
const ATTRIBUTES_MAX: usize = 24;
/// ETH_MAX_MTU, the maximum MTU of a veth interface whose peer has no native XDP program.
const MAX_MTU_WITHOUT_XDP: i32 = 0xffff;

impl Program {
    /// Ends the program: the container behind a port receives a frame that is addressed to the port's MAC address.
    pub(super) fn give(&mut self, port: Register) {
        self.code.set(MAY_SKIP, 1);
        self.deliver(port);
    }

    /// Ends the program: the container behind a port receives a frame with any destination address.
    pub(super) fn hand_over(&mut self, port: Register) {
        for (at, size) in [(0, U32), (4, U16)] {
            self.code.load(size, R1, super::FRAME, frame::DESTINATION + at);
            self.code.load(size, R2, port, port!(mac) + at);
            self.code.jump_if(R1, NotEqual, R2, Label::ToAll);
        }
        self.give(port);
        // Only the driver determines whether a frame is unicast, multicast or for another host.
        self.code.label(Label::ToAll);
        self.code.set(MAY_SKIP, 0);
        self.deliver(port);
    }

    /// Ends the program with the code that delivers a frame, of which a program has one copy.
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
        // It returns only if the array is empty, which it is while no daemon keeps the flags up to date.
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

    /// Jumps to `Indirect` for frames in a wire, whose ends may change their MAC addresses and MTUs: only the driver checks those.
    ///
    /// Tagged frames from another host are exempt. After decapsulation their transport header offset can be stale, and newer kernels
    /// refuse to transmit such a frame if it stands for several segments. The exemption covers all sizes, so that a flow stays in order.
    fn leave_wires_to_driver(&mut self) {
        let label = Label::Delivery;
        self.code.load(U32, R1, RECEIVER, port!(wire));
        self.code.jump_if(R1, Equal, 0, label(Direct));
        // Only `FAR_END` is greater.
        self.code.jump_if(R1, Less, i32::MAX, label(Indirect));
        self.code.load(U32, R1, CONTEXT, context::VLAN_PRESENT);
        self.code.jump_if(R1, Equal, 0, label(Indirect));
        self.code.label(label(Direct));
    }

    /// `to =` the flag whose index is in `R1`.
    fn read_flag(&mut self, to: Register, otherwise: Label) {
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::FLAGS, KEY, otherwise);
        self.code.load(U32, to, R0, 0);
    }

    /// Ends the program: the relay transmits the frame on the host end of `RECEIVER`.
    fn relay(&mut self) {
        self.code.set(R1, CONTEXT);
        self.code.set(R2, 0);
        self.code.call(function::CSUM_UPDATE);
        self.code.jump_if(R0, Equal, NO_COMPLETE_CHECKSUM, Label::Delivery(Relay));
        // nftables restores the Ethernet header without adding it to the checksum that a network card has computed over the frame,
        // and the receiver would log a hardware fault. Changing the length discards that checksum.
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

    /// Ends the program: the peer of the host end whose index is in the scratch field receives the frame as its own.
    fn redirect_to_peer(&mut self) {
        // The frame was not addressed to the interface that it arrived at. Since Linux 6.15 the kernel resets the type itself.
        self.code.set(R1, CONTEXT);
        self.code.set(R2, FOR_THIS_HOST);
        self.code.call(function::CHANGE_TYPE);
        self.code.load(U32, R1, CONTEXT, context::SCRATCH);
        self.code.set(R2, 0);
        self.code.call(function::REDIRECT_PEER);
        self.code.exit();
    }

    /// Copies the four bytes at `R2` of a netlink message to `KEY`.
    fn read_word(&mut self) {
        self.code.set(R1, CONTEXT);
        self.code.set(R3, R10);
        self.code.add(R3, i32::from(KEY));
        self.code.set(R4, 4);
        self.code.call(function::LOAD_BYTES);
        self.code.jump_if(R0, NotEqual, 0, Drop);
    }
}

/// The program that delivers a frame directly. The other programs reach it by a tail call.
pub(crate) fn direct_delivery() -> Vec<Instruction> {
    let mut program = Program { code: Assembler::new(), without: None };
    program.code.set(CONTEXT, R1);
    program.redirect_to_peer();
    program.code.finish()
}

/// The socket filter for rtnetlink messages in the fabric. It sets the flag of a port from each message about the port's host end,
/// and accepts no message.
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
