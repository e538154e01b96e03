//! Keeps a TAP's queue short while the container sends TCP faster than the worker can forward it.
//!
//! # Theory of operation
//! A TAP does not slow its sender down, so bulk TCP connections keep their whole windows in its queue, and a keystroke waits behind
//! them. A sender with a full window sends only when it gets an ACK. The worker therefore *holds* the pure ACKs for these connections,
//! and releases one whenever the queue is empty. The windows then wait as small ACKs instead of megabytes of data, for the same time.
//!
//! Holding begins when a check finds unread frames behind a large one, and ends when the queue is empty and no ACK is left.
//!
//! # Invariants
//! 1. No ACK is dropped or changed, and no frame overtakes a held ACK of its own connection.
//! 2. Only connections that have sent a large frame into this queue are affected.

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::io::IoSlice;

use foldhash::fast::FixedState;

use crate::budget::QUANTUM;
use crate::frame::headers::{Headers, PROTOCOL_TCP, tcp_header_bytes};
use crate::gateway::tcp::segment::{ACK, FIN, RST, SYN};

/// Minimum size of a frame of a bulk connection. An ACK for smaller frames releases too little data for one round of the worker.
pub const LARGE_BYTES: usize = 16 << 10;

/// Number of large frames between two checks of the queue.
const CHECK_INTERVAL: u8 = 16;

/// Maximum number of connections whose ACKs are held. Those of further connections pass.
const CONNECTIONS_MAX: usize = 256;

/// Maximum number of held ACKs. A further ACK releases the oldest.
const ACKS_MAX: usize = 4096;

/// Maximum size of a held ACK, including its virtio-net header.
const ACK_BYTES_MAX: usize = 136;

/// Maximum number of rounds without a release, so that a flood in the same queue does not stop the port's connections.
const WAITS_MAX: u8 = 4;

/// Approximate cost of forwarding the data that one ACK releases.
const ACK_COST: u64 = QUANTUM / 8;

/// The properties of a TCP segment that decide whether it is held.
#[derive(Debug, Clone, Copy)]
pub struct Segment {
    /// A hash of the addresses and ports that is the same in both directions.
    connection: u32,
    is_pure_ack: bool,
}

impl Segment {
    /// Reads the headers at the start of an Ethernet frame. Returns `None` if the frame is not a TCP segment.
    pub fn parse(frame: &[u8]) -> Option<Segment> {
        let headers =
            Headers::parse(frame).filter(|h| h.protocol == PROTOCOL_TCP && !h.is_fragment(frame))?;
        let (tcp, addresses) = (&frame[headers.transport_at..], headers.addresses(frame));
        let header_bytes = headers.transport_at - headers.network_at + tcp_header_bytes(tcp)?;
        let (source, destination) = addresses.split_at(addresses.len() / 2);
        let hash = |end: (&[u8], &[u8])| FixedState::default().hash_one(end) as u32;
        Some(Segment {
            connection: hash((source, &tcp[..2])) ^ hash((destination, &tcp[2..4])),
            is_pure_ack: tcp[13] & (ACK | FIN | RST | SYN) == ACK
                && headers.packet_bytes(frame) == header_bytes,
        })
    }
}

#[derive(Debug)]
struct Ack {
    connection: u32,
    length: u8,
    bytes: [u8; ACK_BYTES_MAX],
}

/// The held ACKs for one queue of a TAP. Each `write` argument writes a released ACK to the TAP.
#[derive(Debug, Default)]
pub struct HeldAcks {
    frames_since_check: u8,
    waits: u8,
    /// The bulk connections. It is empty while no ACKs are being held.
    connections: Vec<u32>,
    acks: VecDeque<Ack>,
}

impl HeldAcks {
    /// Whether the frames for the port must pass through [`HeldAcks::intercept`], and [`HeldAcks::end_round`] must be called.
    pub fn is_holding(&self) -> bool {
        !self.connections.is_empty()
    }

    /// Records a large frame that was read from the queue.
    pub fn note_large(&mut self, segment: Segment, has_unread_frames: impl FnOnce() -> bool) {
        self.frames_since_check = (self.frames_since_check + 1) % CHECK_INTERVAL;
        if (self.is_holding() || self.frames_since_check == 0 && has_unread_frames())
            && self.connections.len() < CONNECTIONS_MAX
            && !self.connections.contains(&segment.connection)
        {
            self.connections.push(segment.connection);
        }
    }

    /// Holds a frame for the port and returns true, or releases the ACKs that it must not overtake and returns false.
    pub fn intercept(
        &mut self,
        segment: Segment,
        pieces: &[IoSlice<'_>],
        mut write: impl FnMut(&[u8]),
    ) -> bool {
        let Segment { connection, is_pure_ack } = segment;
        if !self.connections.contains(&connection) {
            return false;
        }
        if !is_pure_ack || pieces.iter().map(|piece| piece.len()).sum::<usize>() > ACK_BYTES_MAX {
            self.acks.iter().filter(|ack| ack.connection == connection).for_each(|ack| write(ack.bytes()));
            self.acks.retain(|ack| ack.connection != connection);
            return false;
        }
        self.release(usize::from(self.acks.len() == ACKS_MAX), write);
        let mut ack = Ack { connection, length: 0, bytes: [0; ACK_BYTES_MAX] };
        for piece in pieces {
            ack.bytes[ack.length.into()..][..piece.len()].copy_from_slice(piece);
            ack.length += piece.len() as u8;
        }
        self.acks.push_back(ack);
        true
    }

    /// Releases the ACKs that are due after a round of the worker. `other_cost` is the cost of the round's other traffic. The more
    /// of it there is, the more ACKs are released, so that the port keeps its fair share of the worker.
    pub fn end_round(&mut self, has_unread_frames: bool, other_cost: u64, write: impl FnMut(&[u8])) {
        self.waits = if has_unread_frames { (self.waits + 1) % WAITS_MAX } else { 0 };
        if !has_unread_frames && self.acks.is_empty() {
            self.connections.clear();
        } else if self.waits == 0 {
            self.release(1 + (other_cost.min(QUANTUM) / ACK_COST) as usize, write);
        }
    }

    /// Releases all ACKs and stops holding.
    pub fn stop(&mut self, write: impl FnMut(&[u8])) {
        self.release(ACKS_MAX, write);
        self.connections.clear();
    }

    fn release(&mut self, count: usize, mut write: impl FnMut(&[u8])) {
        self.acks.drain(..count.min(self.acks.len())).for_each(|ack| write(ack.bytes()));
    }
}

impl Ack {
    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;
    use proptest::prelude::*;

    use super::*;

    /// Returns a segment for the container's port `port`, or from it.
    fn frame(port: u16, is_outbound: bool, number: u32, payload_bytes: usize) -> Vec<u8> {
        let mut ends = [([10, 0, 0, 3], 80), ([10, 0, 0, 2], port)];
        ends.rotate_left(is_outbound.into());
        let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4(ends[0].0, ends[1].0, 64);
        let mut frame = Vec::new();
        ip.tcp(ends[0].1, ends[1].1, 0, 9).ack(number).write(&mut frame, &vec![0; payload_bytes]).unwrap();
        frame
    }

    fn send_large(held: &mut HeldAcks, port: u16, has_unread_frames: bool) {
        let segment = Segment::parse(&frame(port, true, 0, LARGE_BYTES)).unwrap();
        (0..CHECK_INTERVAL).for_each(|_| held.note_large(segment, || has_unread_frames));
    }

    fn receive(held: &mut HeldAcks, frame: &[u8], written: &mut Vec<Vec<u8>>) {
        let pieces = [&frame[..9], &frame[9..]].map(IoSlice::new);
        if !held.intercept(Segment::parse(frame).unwrap(), &pieces, |ack| written.push(ack.into())) {
            written.push(frame.into());
        }
    }

    #[test]
    fn only_pure_acks_of_bulk_connections_wait_for_an_empty_queue() {
        let (mut held, mut written) = (HeldAcks::default(), Vec::new());
        send_large(&mut held, 1, false);
        assert!(!held.is_holding(), "the worker keeps up");
        send_large(&mut held, 1, true);
        (0..20).for_each(|number| receive(&mut held, &frame(1, false, number, 0), &mut written));
        receive(&mut held, &frame(2, false, 0, 0), &mut written);
        assert_eq!(written, [frame(2, false, 0, 0)]);
        let mut released = |has_unread_frames, other_cost| {
            let mut count = 0;
            held.end_round(has_unread_frames, other_cost, |_| count += 1);
            count
        };
        assert_eq!([(); 4].map(|()| released(true, 0)), [0, 0, 0, 1]);
        assert_eq!([0, 10 * QUANTUM, QUANTUM, 0].map(|cost| released(false, cost)), [1, 9, 9, 0]);
        assert!(!held.is_holding());
    }

    #[test]
    fn a_full_queue_releases_its_oldest_ack() {
        let (mut held, mut written) = (HeldAcks::default(), Vec::new());
        send_large(&mut held, 1, true);
        (0..=ACKS_MAX as u32)
            .for_each(|number| receive(&mut held, &frame(1, false, number, 0), &mut written));
        assert_eq!(written, [frame(1, false, 0, 0)]);
    }

    proptest! {
        #[test]
        fn every_connection_gets_all_its_frames_in_order(steps in prop::collection::vec((0..8, 0..3_u16, any::<bool>()), 0..300)) {
            let (mut held, mut sent, mut written) = (HeldAcks::default(), Vec::new(), Vec::new());
            for (number, (kind, port, is_busy)) in (0..).zip(steps) {
                match kind {
                    0 => send_large(&mut held, port, is_busy),
                    1 => held.end_round(is_busy, 0, |ack| written.push(ack.into())),
                    _ => {
                        sent.push(frame(port, false, number, usize::from(kind == 2)));
                        receive(&mut held, sent.last().unwrap(), &mut written);
                    }
                }
                prop_assert!(held.is_holding() || written.len() == sent.len());
            }
            held.stop(|ack| written.push(ack.into()));
            for frames in [&mut sent, &mut written] {
                frames.sort_by_key(|frame| Segment::parse(frame).unwrap().connection);
            }
            prop_assert_eq!(written, sent);
        }
    }
}
