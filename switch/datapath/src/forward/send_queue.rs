//! Collects the VXLAN packets of a round, so that one call sends many of them (UDP_SEGMENT).
//!
//! One call takes only packets with the same [`Way`] and length, which form a *group*. Groups are sent in the order in which they
//! were started. A packet joins an existing group only if no later group has a packet of its flow, so every flow stays in order.
//! Flows that share a hash slot count as one, which costs only speed.

use std::hash::BuildHasher;
use std::io::IoSlice;
use std::net::IpAddr;

use foldhash::fast::FixedState;
use vswitch_proto::wire::encapsulation::Encapsulation;

use crate::frame::ecn::Ecn;
use crate::frame::{DATAGRAMS_MAX, Datagrams, SEND_BYTES_MAX};

/// Room for packets, in bytes. It holds what one port may send in a round.
const BYTES_MAX: usize = 320 << 10;
const GROUPS_MAX: usize = 128;
const FLOW_SLOTS: usize = 4096;
const GROUP_SLOTS: usize = 256;

/// Everything that determines the outer headers of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Way {
    pub vtep: IpAddr,
    pub encapsulation: Encapsulation,
    /// Number that selects the UDP source port and, with encryption, the lane.
    pub lane: u32,
    pub ecn: Ecn,
}

/// The result of adding a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Added {
    /// The packet joined a group, so it needs no call of its own.
    ToGroup,
    AsNewGroup,
}

#[derive(Debug)]
struct Group {
    way: Way,
    bytes_each: usize,
    count: usize,
    offsets: [u32; DATAGRAMS_MAX],
}

impl Group {
    /// Returns whether a packet with this way and length can be sent in the same call as the group.
    #[inline]
    fn takes(&self, way: Way, bytes: usize) -> bool {
        self.way == way
            && self.bytes_each == bytes
            && self.count < DATAGRAMS_MAX
            && (self.count + 1) * bytes <= SEND_BYTES_MAX
    }
}

#[derive(Debug)]
pub struct SendQueue {
    bytes: Vec<u8>,
    groups: Vec<Group>,
    /// Serial number of the first group. The tables below hold serial numbers, so emptying the queue need not clear them.
    first: u32,
    /// For each flow and tunnel endpoint, the last group with one of its packets.
    of_flow: Box<[u32; FLOW_SLOTS]>,
    /// For each way and length, the last group.
    of_kind: [u32; GROUP_SLOTS],
}

impl Default for SendQueue {
    fn default() -> SendQueue {
        SendQueue {
            bytes: Vec::with_capacity(BYTES_MAX),
            groups: Vec::with_capacity(GROUPS_MAX),
            first: 1,
            of_flow: Box::new([0; FLOW_SLOTS]),
            of_kind: [0; GROUP_SLOTS],
        }
    }
}

fn slot(vtep: IpAddr, number: u64, slots: usize) -> usize {
    let address = match vtep {
        IpAddr::V4(ip) => ip.to_bits(),
        IpAddr::V6(ip) => ip.to_bits() as u32,
    };
    FixedState::default().hash_one((address, number)) as usize % slots
}

impl SendQueue {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Whether the queue must be [drained](SendQueue::drain) before a packet of this length is added.
    pub fn is_full(&self, bytes: usize) -> bool {
        self.groups.len() == GROUPS_MAX || self.bytes.len() + bytes > BYTES_MAX
    }

    /// Whether the queue may hold a packet of a flow, which a packet that bypasses the queue would overtake.
    #[inline]
    pub fn has_flow(&self, vtep: IpAddr, flow: u32) -> bool {
        self.of_flow[slot(vtep, flow.into(), FLOW_SLOTS)] >= self.first
    }

    /// Copies a packet, which consists of `pieces`, into the queue. `flow` is the hash of its flow.
    #[inline]
    pub fn push(&mut self, way: Way, flow: u32, pieces: &[IoSlice<'_>]) -> Added {
        let offset = self.bytes.len();
        pieces.iter().for_each(|piece| self.bytes.extend_from_slice(piece));
        let bytes_each = self.bytes.len() - offset;

        let of_flow = &mut self.of_flow[slot(way.vtep, flow.into(), FLOW_SLOTS)];
        let of_kind =
            &mut self.of_kind[slot(way.vtep, u64::from(way.lane) << 32 | bytes_each as u64, GROUP_SLOTS)];

        if *of_kind >= *of_flow
            && let Some(index) = of_kind.checked_sub(self.first)
            && let Some(group) = self.groups.get_mut(index as usize)
            && group.takes(way, bytes_each)
        {
            group.offsets[group.count] = offset as u32;
            group.count += 1;
            *of_flow = *of_kind;
            return Added::ToGroup;
        }

        *of_kind = self.first + self.groups.len() as u32;
        *of_flow = *of_kind;
        self.groups.push(Group { way, bytes_each, count: 1, offsets: [offset as u32; DATAGRAMS_MAX] });
        Added::AsNewGroup
    }

    /// Passes each group to `send`, and empties the queue.
    pub fn drain(&mut self, mut send: impl FnMut(Way, &Datagrams<'_>)) {
        let mut slices = [IoSlice::new(&[]); DATAGRAMS_MAX];
        for group in &self.groups {
            for (slice, offset) in slices.iter_mut().zip(&group.offsets[..group.count]) {
                *slice = IoSlice::new(&self.bytes[*offset as usize..][..group.bytes_each]);
            }
            send(group.way, &Datagrams::singles(&slices[..group.count]));
        }

        self.first += self.groups.len() as u32;
        self.bytes.clear();
        self.groups.clear();

        if self.first > u32::MAX / 2 {
            self.first = 1;
            self.of_flow.fill(0);
            self.of_kind.fill(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Queues packets, each given by its host, flow and length. Checks that every flow arrives whole and in order, and returns the
    /// number of calls.
    fn calls(queue: &mut SendQueue, packets: &[(u8, u32, usize)]) -> usize {
        let (mut sent, mut arrived, mut calls) = (BTreeMap::new(), BTreeMap::new(), 0);
        let mut receive = |way: Way, datagrams: &Datagrams<'_>| {
            assert!(datagrams.count() <= DATAGRAMS_MAX && datagrams.bytes() <= SEND_BYTES_MAX);
            calls += 1;
            for packet in datagrams.slices() {
                let flow = u32::from_be_bytes(packet[..4].try_into().unwrap());
                assert_eq!((way.lane, packet.len()), (flow % 4, datagrams.bytes_each()));
                arrived.entry((way.vtep, flow)).or_insert_with(Vec::new).push(packet.to_vec());
            }
        };
        for (number, &(host, flow, bytes)) in (0_u32..).zip(packets) {
            let (vtep, encapsulation) = (IpAddr::from([10, 0, 0, host]), Encapsulation::Vxlan);
            let way = Way { vtep, encapsulation, lane: flow % 4, ecn: Ecn::NotEct };
            let mut packet = [flow.to_be_bytes(), number.to_be_bytes()].concat();
            packet.resize(bytes, number as u8);
            if queue.is_full(bytes) {
                queue.drain(&mut receive);
            }
            queue.push(way, flow, &[IoSlice::new(&packet[..3]), IoSlice::new(&packet[3..])]);
            assert!(queue.has_flow(vtep, flow));
            sent.entry((vtep, flow)).or_insert_with(Vec::new).push(packet);
        }
        queue.drain(&mut receive);
        assert!(sent == arrived && sent.keys().all(|(vtep, flow)| !queue.has_flow(*vtep, *flow)));
        calls
    }

    #[test]
    fn packets_of_one_way_and_length_share_a_call() {
        let packets: Vec<_> = (0..200).map(|flow| (1, flow, 72)).collect();
        assert_eq!(calls(&mut SendQueue::default(), &packets), 4);
        // The second packet of flow 0 must not overtake the first.
        assert_eq!(calls(&mut SendQueue::default(), &[(1, 4, 72), (1, 0, 600), (1, 0, 72), (1, 8, 600)]), 3);
    }

    #[test]
    fn every_flow_stays_in_order() {
        // The serial numbers start again during the test.
        let mut queue = SendQueue { first: u32::MAX / 2 - 3000, ..SendQueue::default() };
        for (round, flows) in [1, 3, 50, 10_000].repeat(10).into_iter().enumerate() {
            let packet = |number| {
                let random = foldhash::quality::FixedState::default().hash_one((round, number));
                let bytes = [72, 72, 72, 600, 1508, 9000][(random >> 8) as u8 as usize % 6];
                (random as u8 % 3, (random >> 32) as u32 % flows, bytes)
            };
            calls(&mut queue, &(0..700).map(packet).collect::<Vec<_>>());
        }
        assert!(queue.first < u32::MAX / 4);
    }
}
