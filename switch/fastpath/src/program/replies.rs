//! The eBPF code that diverts replies to a worker. See [`DivertedReplies`](crate::DivertedReplies).

use super::Label::{NotDiverted, Reply, ReplyIpv6};
use super::{
    Equal, FRAME, KEY, NotEqual, Program, R0, R1, R10, Slow, TCP, U8, U16, U32, U64, frame, map, wire,
};
use crate::layout::TcpEnds;

/// Stack offset of a [`TcpEnds`] key, below everything else that the programs keep on the stack.
pub(super) const REPLY: i16 = -64 - size_of::<TcpEnds>() as i16;

/// Stack offset of a field of the [`TcpEnds`] key.
macro_rules! reply {
    ($field:ident) => {
        REPLY + std::mem::offset_of!(TcpEnds, $field) as i16
    };
}

pub(super) use reply;

impl Program {
    /// Sends a frame to the slow path if it is a reply that is diverted to a worker. `R1` must hold the VNI.
    pub(super) fn leave_diverted_replies(&mut self) {
        self.code.store(U32, R10, reply!(network), R1);
        self.code.set(R1, 0);
        self.code.store(U32, R10, KEY, R1);
        self.look_up(map::DIVERTED, KEY, Slow);
        self.code.load(U32, R1, R0, 0);
        self.code.jump_if(R1, Equal, 0, NotDiverted);
        self.code.set(R1, 0);
        (reply!(source)..-64).step_by(8).for_each(|at| self.code.store(U64, R10, at, R1));

        self.code.load(U16, R1, FRAME, frame::ETHERTYPE);
        self.code.jump_if(R1, NotEqual, wire(0x0800), ReplyIpv6);
        self.code.load(U8, R1, FRAME, frame::IPV4_PROTOCOL);
        self.code.jump_if(R1, NotEqual, TCP, NotDiverted);
        self.copy(U32, frame::IPV4_PORTS, reply!(ports));
        self.copy(U32, frame::IPV4_SOURCE, reply!(source));
        self.copy(U32, frame::IPV4_DESTINATION, reply!(destination));
        self.code.jump(Reply);

        self.code.label(ReplyIpv6);
        self.read_frame(frame::IPV6_BYTES, Slow);
        self.code.load(U8, R1, FRAME, frame::IPV6_NEXT_HEADER);
        // In a jumbo packet the ports are at a different offset, so leave the packet to a worker.
        self.code.jump_if(R1, Equal, 0, Slow);
        self.code.jump_if(R1, NotEqual, TCP, NotDiverted);
        self.copy(U32, frame::IPV6_PORTS, reply!(ports));
        for half in [0, 8] {
            self.copy(U64, frame::IPV6_SOURCE + half, reply!(source) + half);
            self.copy(U64, frame::IPV6_SOURCE + 16 + half, reply!(destination) + half);
        }
        self.code.label(Reply);
        self.look_up(map::REPLIES, REPLY, NotDiverted);
        self.code.jump(Slow);
        self.code.label(NotDiverted);
    }

    /// Copies a field of the frame to the stack.
    pub(super) fn copy(&mut self, size: super::Size, from: i16, to: i16) {
        self.code.load(size, R1, FRAME, from);
        self.code.store(size, R10, to, R1);
    }
}
