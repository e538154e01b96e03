//! Keeps a TAP's queue short while the container sends TCP faster than the worker can forward it.
//!
//! # Theory of operation
//! A TAP does not slow its sender down, so bulk TCP connections keep their whole windows in its queue, and a keystroke waits behind
//! them. A sender with a full window sends only when it gets an ACK. The worker therefore *holds* the pure ACKs for these connections,
//! and releases some whenever the queue is empty. The windows then wait as small ACKs instead of megabytes of data, for the same time.
//!
//! If the ACKs were released one at a time, the connections would take turns frame by frame. Nearly every frame would then wake its
//! receiver and cause another ACK. They are therefore released in *runs*. A run is the oldest ACK, and the next few of its connection.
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
use crate::gateway::tcp::segment::{ACK, FIN, RST, SYN, Seq};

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

/// Maximum number of ACKs in a run.
const RUN_ACKS_MAX: usize = 8;

/// A run ends before it acknowledges this much more than its first ACK. A keystroke waits behind about this much data.
const RUN_BYTES_MAX: u32 = 512 << 10;

/// Number of rounds after which ACKs are due although the queue is not empty, so that a flood in the same queue does not stop the
/// port's connections.
const WAITS_MAX: u8 = 4;

/// Approximate cost of forwarding the data that one ACK releases.
const ACK_COST: u64 = QUANTUM / 8;

/// How many ACKs of one connection are released together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Release {
    #[default]
    Singly,
    InRuns,
}

/// The properties of a TCP segment that decide whether it is held.
#[derive(Debug, Clone, Copy)]
pub struct Segment {
    /// A hash of the addresses and ports that is the same in both directions.
    connection: u32,
    is_pure_ack: bool,
    ack_number: Seq,
}

impl Segment {
    /// Reads the headers at the start of an Ethernet frame. Returns `None` if the frame is not a TCP segment.
    pub fn parse(frame: &[u8]) -> Option<Segment> {
        let headers =
            Headers::parse(frame).filter(|h| h.protocol == PROTOCOL_TCP && !h.is_fragment(frame))?;
        let tcp = &frame[headers.transport_at..];
        let addresses = headers.addresses(frame);
        let header_bytes = headers.transport_at - headers.network_at + tcp_header_bytes(tcp)?;
        let (source, destination) = addresses.split_at(addresses.len() / 2);
        let hash = |end: (&[u8], &[u8])| FixedState::default().hash_one(end) as u32;
        Some(Segment {
            connection: hash((source, &tcp[..2])) ^ hash((destination, &tcp[2..4])),
            is_pure_ack: tcp[13] & (ACK | FIN | RST | SYN) == ACK
                && headers.packet_bytes(frame) == header_bytes,
            ack_number: Seq(u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]])),
        })
    }
}

#[derive(Debug)]
struct Ack {
    connection: u32,
    number: Seq,
    length: u8,
    bytes: [u8; ACK_BYTES_MAX],
}

/// The held ACKs for one queue of a TAP. Each `write` argument writes a released ACK to the TAP.
#[derive(Debug, Default)]
pub struct HeldAcks {
    frames_since_check: u8,
    waits: u8,
    release: Release,
    /// Number of ACKs by which the last run exceeded those that were due. They postpone the next run until the queue is empty.
    released_early: usize,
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
    pub fn note_large(
        &mut self,
        segment: Segment,
        release: Release,
        has_unread_frames: impl FnOnce() -> bool,
    ) {
        self.release = release;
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
        let Segment { connection, is_pure_ack, ack_number } = segment;
        if !self.connections.contains(&connection) {
            return false;
        }

        if !is_pure_ack || pieces.iter().map(|piece| piece.len()).sum::<usize>() > ACK_BYTES_MAX {
            self.acks.iter().filter(|ack| ack.connection == connection).for_each(|ack| write(ack.bytes()));
            self.acks.retain(|ack| ack.connection != connection);
            return false;
        }

        self.release_oldest(usize::from(self.acks.len() == ACKS_MAX), write);
        let mut ack = Ack { connection, number: ack_number, length: 0, bytes: [0; ACK_BYTES_MAX] };
        for piece in pieces {
            ack.bytes[ack.length.into()..][..piece.len()].copy_from_slice(piece);
            ack.length += piece.len() as u8;
        }
        self.acks.push_back(ack);
        true
    }

    /// Releases the ACKs that are due after a round of the worker. `other_cost` is the cost of the round's other traffic. The more
    /// of it there is, the more ACKs are released, so that the port keeps its fair share of the worker.
    pub fn end_round(&mut self, has_unread_frames: bool, other_cost: u64, mut write: impl FnMut(&[u8])) {
        if has_unread_frames {
            self.waits = (self.waits + 1) % WAITS_MAX;
            if self.waits != 0 {
                return;
            }
        } else {
            self.waits = 0;
            self.released_early = 0;
            if self.acks.is_empty() {
                self.connections.clear();
            }
        }

        let due = 1 + (other_cost.min(QUANTUM) / ACK_COST) as usize;
        let mut released = self.released_early;
        while released < due
            && let Some(oldest) = self.acks.pop_front()
        {
            released += self.release_run(&oldest, &mut write);
        }
        self.released_early = released.saturating_sub(due);
    }

    /// Writes the run that starts with `first`, and returns the number of its ACKs.
    fn release_run(&mut self, first: &Ack, mut write: impl FnMut(&[u8])) -> usize {
        write(first.bytes());
        if self.release == Release::Singly {
            return 1;
        }

        let mut count = 1;
        let mut index = 0;
        while count < RUN_ACKS_MAX
            && let Some(skipped) = self.acks.range(index..).position(|ack| ack.connection == first.connection)
        {
            index += skipped;
            let next = &self.acks[index];
            if next.number.since(first.number) >= RUN_BYTES_MAX {
                break;
            }

            write(next.bytes());
            self.acks.remove(index);
            count += 1;
        }
        count
    }

    /// Releases all ACKs and stops holding.
    pub fn stop(&mut self, write: impl FnMut(&[u8])) {
        self.release_oldest(ACKS_MAX, write);
        self.connections.clear();
    }

    fn release_oldest(&mut self, count: usize, mut write: impl FnMut(&[u8])) {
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

    fn send_large(held: &mut HeldAcks, port: u16, release: Release, has_unread_frames: bool) {
        let segment = Segment::parse(&frame(port, true, 0, LARGE_BYTES)).unwrap();
        (0..CHECK_INTERVAL).for_each(|_| held.note_large(segment, release, || has_unread_frames));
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
        send_large(&mut held, 1, Release::Singly, false);
        assert!(!held.is_holding(), "the worker keeps up");
        send_large(&mut held, 1, Release::Singly, true);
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
        send_large(&mut held, 1, Release::Singly, true);
        (0..=ACKS_MAX as u32)
            .for_each(|number| receive(&mut held, &frame(1, false, number, 0), &mut written));
        assert_eq!(written, [frame(1, false, 0, 0)]);
    }

    /// Holds `count` ACKs for each of the ports 1 and 2 in turns. Each acknowledges `step` more bytes, and the numbers wrap around.
    fn hold_runs(count: u32, step: u32) -> HeldAcks {
        let mut held = HeldAcks::default();
        send_large(&mut held, 1, Release::InRuns, true);
        send_large(&mut held, 2, Release::InRuns, true);

        for index in 0..count {
            for port in [1, 2] {
                let number = u32::MAX.wrapping_add(index * step);
                receive(&mut held, &frame(port, false, number, 0), &mut Vec::new());
            }
        }
        held
    }

    /// Ends a round, and returns the port of each released ACK.
    fn released_ports(held: &mut HeldAcks, has_unread_frames: bool, other_cost: u64) -> Vec<u8> {
        const DESTINATION_PORT_LOW_BYTE: usize = 37;

        let mut ports = Vec::new();
        held.end_round(has_unread_frames, other_cost, |ack| ports.push(ack[DESTINATION_PORT_LOW_BYTE]));
        ports
    }

    #[test]
    fn connections_take_turns_with_runs_of_acks() {
        let mut held = hold_runs(10, 1000);

        let rounds = [(); 5].map(|()| released_ports(&mut held, false, 0));
        assert_eq!(rounds, [vec![1; 8], vec![2; 8], vec![1; 2], vec![2; 2], vec![]]);
        assert!(!held.is_holding());
    }

    #[test]
    fn a_run_ends_early_if_its_acks_cover_much_data() {
        let mut held = hold_runs(10, 200 << 10);
        assert_eq!(released_ports(&mut held, false, 0), [1; 3]);

        let mut held = hold_runs(10, RUN_BYTES_MAX);
        assert_eq!(released_ports(&mut held, false, 0), [1]);
    }

    #[test]
    fn a_queue_that_never_empties_gets_no_more_acks_in_runs_than_singly() {
        for step in [0, 16 << 10, 64 << 10, 160 << 10] {
            for (other_cost, due) in [(0, 1), (2 * ACK_COST, 3), (QUANTUM, 9)] {
                let mut held = hold_runs(500, step);
                let rounds = 0..80 * usize::from(WAITS_MAX);
                let released: usize = rounds.map(|_| released_ports(&mut held, true, other_cost).len()).sum();
                assert_eq!(released, 80 * due, "with steps of {step} bytes");
            }
        }
    }

    #[test]
    fn an_empty_queue_releases_a_run_right_after_a_forced_one() {
        let mut held = hold_runs(8, 1000);
        let forced = [(); 8].map(|()| released_ports(&mut held, true, 0).len());
        assert_eq!(forced, [0, 0, 0, 8, 0, 0, 0, 0]);

        assert_eq!(released_ports(&mut held, false, 0), [2; 8]);
    }

    proptest! {
        #[test]
        fn every_connection_gets_all_its_frames_in_order(
            steps in prop::collection::vec((0..8, 0..3_u16, any::<bool>()), 0..300),
            release in prop::sample::select(&[Release::Singly, Release::InRuns]),
            step_bytes in 1..100_000_u32,
        ) {
            let (mut held, mut sent, mut written) = (HeldAcks::default(), Vec::new(), Vec::new());
            for (number, (kind, port, is_busy)) in (0..).zip(steps) {
                match kind {
                    0 => send_large(&mut held, port, release, is_busy),
                    1 => held.end_round(is_busy, 0, |ack| written.push(ack.into())),
                    _ => {
                        sent.push(frame(port, false, number * step_bytes, usize::from(kind == 2)));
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
