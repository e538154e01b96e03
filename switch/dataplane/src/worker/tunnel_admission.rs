//! Admission control for tunnel traffic. It limits a receiver's share of the worker's time, and drops packets from the heaviest
//! senders during overload.
//!
//! # Theory of operation
//! An underlay receiver has the same budget as a port (see [`vswitch_datapath::budget`]), and each read takes about one budget's
//! worth of messages. All senders share the socket's receive buffer, so a backlog delays all of them, and an overflow drops
//! packets from all of them. If the backlog would cost more than [`BACKLOG`] to forward, or fills most of the buffer, the worker
//! reads the socket faster. It then drops the excess itself, from the heaviest senders
//! ([`DropReason::TunnelShare`](vswitch_datapath::forward::DropReason::TunnelShare)).
//!
//! Packet costs are summed per origin, which is a pair of network and tunnel endpoint. Origins above a threshold (the *level*)
//! are throttled to that threshold. The threshold is chosen so that a target fraction of all traffic is forwarded, and this
//! fraction shrinks while the backlog grows. Containers that send little traffic are exempt from drops. The exemption ends when
//! the buffer is nearly full, because containers are identified by MAC address, which a sender can spoof.
//!
//! # Limits
//! Origins and containers are tracked in count-min sketches, each with two rows of [`SLOTS`] slots and a keyed hash. A light
//! sender is mistaken for a heavy sender only if it collides with heavy senders in both rows. The hash key changes after
//! [`KEY_BATCHES`] backlogged batches, so collisions do not last.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use vswitch_datapath::budget::{Account, Cost, QUANTUM};
use vswitch_datapath::frame::headers::{Headers, PROTOCOL_TCP};
use vswitch_proto::wire::ethernet::Ethernet;
use vswitch_proto::wire::vxlan;

use crate::underlay::{BATCH_MESSAGES, Fill, Message};

const SLOTS: usize = 64;

const WHOLE: u64 = 1 << 16;

/// Socket backlog, in cost units, above which the worker drops packets when only one container is sending. Dropping earlier would
/// reduce that container's throughput without helping any other.
const BACKLOG: u64 = 16 * QUANTUM;

/// Socket backlog, in cost units, above which the worker drops packets when several containers are sending. It is lower than
/// `BACKLOG` because the backlog delays all of them.
const BACKLOG_SHARED: u64 = 6 * QUANTUM;

/// Maximum value of [`TunnelAdmission::parts`]. Even under the worst overload, the worker aims to forward `1 / PARTS_MAX` of the
/// tunnel traffic.
const PARTS_MAX: u64 = 64;

/// Approximate kernel memory overhead per message, in bytes.
const MESSAGE_BYTES: u64 = 512;

/// Number of batches read from a backlogged socket before the sketches get a new hash key. This takes at most one second of
/// overload.
const KEY_BATCHES: u32 = 4096;

/// Overload control for one VXLAN socket. It tracks the socket's budget and backlog, and decides which packets to drop.
pub(super) struct TunnelAdmission {
    account: Account,
    /// Number of messages to read at once, chosen so that forwarding them uses about one round's budget.
    messages: usize,
    /// The worker forwards `1 / parts` of the received traffic. The value is 1 when there is no overload.
    parts: u64,
    /// The most recently measured backlog, in cost units.
    backlog: u64,
    /// Whether containers that send little traffic are exempt from drops.
    spares: bool,
    key: RandomState,
    /// Number of batches left until the hash key changes.
    key_batches: u32,
    origins: CountMinSketch,
    senders: CountMinSketch,
}

impl Default for TunnelAdmission {
    fn default() -> TunnelAdmission {
        TunnelAdmission {
            account: Account::new(0),
            messages: BATCH_MESSAGES,
            parts: 1,
            backlog: 0,
            spares: true,
            key: RandomState::new(),
            key_batches: KEY_BATCHES,
            origins: CountMinSketch::default(),
            senders: CountMinSketch::default(),
        }
    }
}

impl TunnelAdmission {
    pub(super) fn is_in_debt(&mut self, round: u64) -> bool {
        self.account.is_in_debt(round)
    }

    /// Returns the number of messages to request in the next read.
    pub(super) fn messages(&self) -> usize {
        if self.parts == 1 { self.messages } else { BATCH_MESSAGES }
    }

    /// Estimates the cost of a batch and updates the drop thresholds, before the batch is forwarded. `buffer` holds the message
    /// data. `fill` is the socket's remaining backlog, or `None` if the socket is empty.
    pub(super) fn weigh(
        &mut self,
        messages: impl Iterator<Item = Message>,
        buffer: &[u8],
        fill: Option<Fill>,
    ) {
        let Some(fill) = fill else {
            self.parts = 1;
            self.backlog = 0;
            return;
        };

        if self.key_batches == 0 {
            self.key = RandomState::new();
            self.origins = CountMinSketch::default();
            self.senders = CountMinSketch::default();
            self.key_batches = KEY_BATCHES;
        }
        self.key_batches -= 1;

        self.origins.decay();
        self.senders.decay();

        let mut units = 0;
        let mut kept_bytes = 0;
        for message in messages {
            let bytes = &buffer[message.range.clone()];
            let (origin, sender) = self.slots(message.source, bytes);
            let weight = weight(message.datagrams().count(), bytes);
            self.origins.add(origin, weight);
            if let Some(sender) = sender {
                self.senders.add(sender, weight);
            }
            units += weight;
            kept_bytes += bytes.len() as u64 + MESSAGE_BYTES;
        }

        let bytes = u64::from(fill.bytes);
        let of = u64::from(fill.of);
        // Both factors are below 2^32, so the product cannot overflow.
        let backlog = bytes * units / kept_bytes.max(1);
        let allowed = if self.senders.are_several() { BACKLOG_SHARED } else { BACKLOG };

        self.parts = if backlog <= allowed && 4 * bytes <= 3 * of {
            1
        } else if backlog >= self.backlog {
            (2 * self.parts).min(PARTS_MAX)
        } else {
            self.parts.max(2)
        };
        self.backlog = backlog;
        self.spares = 8 * bytes <= 7 * of;

        self.origins.set_level(self.parts);
        self.senders.set_level(self.parts);
    }

    /// Decides whether to forward a message.
    pub(super) fn admits(&mut self, message: &Message, bytes: &[u8]) -> bool {
        if self.parts == 1 {
            return true;
        }
        let (origin, sender) = self.slots(message.source, bytes);
        self.origins.is_light(origin)
            || (self.spares && sender.is_some_and(|sender| self.senders.is_light(sender)))
            || self.origins.thin_out(origin, weight(message.datagrams().count(), bytes))
    }

    /// Charges the socket's budget for forwarding `messages` messages. Returns true if this takes the socket over budget.
    pub(super) fn charge(&mut self, cost: Cost, messages: usize, round: u64) -> bool {
        let each = (cost.units / messages.max(1) as u64).max(1);
        self.messages = (QUANTUM / each).clamp(1, BATCH_MESSAGES as u64) as usize;
        self.account.charge(cost, round)
    }

    /// Returns the count-min sketch slots for a message: first those of its network and tunnel endpoint, then those of the
    /// container that sent it, if any.
    fn slots(&self, vtep: IpAddr, bytes: &[u8]) -> (SketchSlots, Option<SketchSlots>) {
        let vni = bytes.get(4..7).unwrap_or_default();
        let origin = self.key.hash_one((vtep, vni));
        // The VNI 0 marks a node's probe. If it counted as a container, a lone sender would be held to `BACKLOG_SHARED`.
        if vni == [0; 3] {
            return (place(origin), None);
        }

        let frame = bytes.get(vxlan::HEADER_BYTES..).and_then(Ethernet::new);
        let sender = frame.map(|frame| place(self.key.hash_one((origin, frame.source().0))));
        (place(origin), sender)
    }
}

/// A sender's slot in each row of a sketch.
type SketchSlots = [usize; ROWS];

const ROWS: usize = 2;

/// Derives a sender's slot in each of the two sketch rows from independent bits of its hash.
fn place(hash: u64) -> SketchSlots {
    [hash as usize % SLOTS, (hash >> 32) as usize % SLOTS]
}

/// A count-min sketch of the cost of each sender's packets. It has two rows, so two senders rarely collide in both.
#[derive(Debug, Default)]
struct CountMinSketch([SketchRow; ROWS]);

impl CountMinSketch {
    fn decay(&mut self) {
        self.0.iter_mut().for_each(SketchRow::decay);
    }

    fn add(&mut self, place: SketchSlots, weight: u64) {
        for (row, slot) in self.0.iter_mut().zip(place) {
            row.arrivals[slot] += weight;
        }
    }

    /// Whether more than one sender was active recently.
    fn are_several(&self) -> bool {
        /// The value below which [`SketchRow::decay`] cannot reduce a sum.
        const NOTHING: u64 = 3;
        self.0.iter().any(|row| row.arrivals.iter().filter(|&&arrived| arrived > NOTHING).count() > 1)
    }

    fn set_level(&mut self, parts: u64) {
        self.0.iter_mut().for_each(|row| row.set_level(parts));
    }

    fn is_light(&self, place: SketchSlots) -> bool {
        self.0.iter().zip(place).any(|(row, slot)| row.is_light(slot))
    }

    /// Decides whether to forward a tunnel message from a sender that is being throttled. The decision uses the sketch row in
    /// which the sender's slot has the smaller sum, because that sum includes less traffic from other senders.
    fn thin_out(&mut self, place: SketchSlots, weight: u64) -> bool {
        let arrived = |row: usize| self.0[row].arrivals[place[row]];
        let row = usize::from(arrived(1) < arrived(0));
        self.0[row].thin_out(place[row], weight)
    }
}

/// Estimates the cost of forwarding a message.
fn weight(datagrams: usize, bytes: &[u8]) -> u64 {
    let inner = bytes.get(vxlan::HEADER_BYTES..).and_then(Headers::parse);
    // TCP segments are coalesced into one write. Other packets are written individually.
    let writes = if inner.is_some_and(|inner| inner.protocol == PROTOCOL_TCP) { 1 } else { datagrams };
    (Cost::received(datagrams, bytes.len()).units + Cost::written(0).units * writes as u64).max(1)
}

/// One row of a sketch: the cost of recently received packets, per slot.
#[derive(Debug)]
struct SketchRow {
    arrivals: [u64; SLOTS],
    /// A sender whose recent traffic is at most this value counts as light, which normally exempts it from drops. The value is
    /// chosen so that capping every sender at it would halve the total traffic.
    light: u64,
    /// Threshold to which heavy senders are throttled.
    level: u64,
    /// Forwarding credit of each throttled slot, as a fixed-point number in which [`WHOLE`] is one cost unit.
    credits: [u64; SLOTS],
}

impl Default for SketchRow {
    fn default() -> SketchRow {
        SketchRow { arrivals: [0; SLOTS], light: u64::MAX, level: u64::MAX, credits: [0; SLOTS] }
    }
}

impl SketchRow {
    /// Reduces all sums by a quarter.
    fn decay(&mut self) {
        self.arrivals.iter_mut().for_each(|arrived| *arrived -= *arrived / 4);
    }

    /// Sets the thresholds so that `1 / parts` of the received traffic is forwarded.
    fn set_level(&mut self, parts: u64) {
        let all = self.arrivals.iter().sum::<u64>();
        self.light = level(&self.arrivals, all / 2);
        self.level = level(&self.arrivals, all / parts);
    }

    fn is_light(&self, slot: usize) -> bool {
        self.arrivals[slot] <= self.light
    }

    /// Decides whether to forward a tunnel message of cost `weight`. Just enough messages are rejected to keep the traffic of the
    /// senders in this sketch slot within the throttling threshold (`level`).
    fn thin_out(&mut self, slot: usize, weight: u64) -> bool {
        let credit = &mut self.credits[slot];
        let arrived = self.arrivals[slot].max(1);
        let share = u128::from(self.level.min(arrived)) * u128::from(WHOLE) / u128::from(arrived);
        *credit += weight * share as u64;

        let is_passed_on = *credit >= weight * WHOLE;
        if is_passed_on {
            *credit -= weight * WHOLE;
        }
        is_passed_on
    }
}

/// Computes a max-min fair limit: if each value in `arrivals` is capped at this limit, the values add up to `target`. Returns
/// `u64::MAX` if their sum is already within `target`.
fn level(arrivals: &[u64; SLOTS], target: u64) -> u64 {
    let mut level = 0;
    // Every iteration except the last finds at least one more value below the cap, so the loop is bounded.
    for _ in 0..=SLOTS {
        let below: u64 = arrivals.iter().filter(|&&arrived| arrived <= level).sum();
        let above = arrivals.iter().filter(|&&arrived| arrived > level).count() as u64;
        if above == 0 {
            return u64::MAX;
        }
        let next = target.saturating_sub(below) / above;
        if next <= level {
            return level;
        }
        level = next;
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;
    use vswitch_datapath::frame::ecn::Ecn;
    use vswitch_datapath::frame::probe::Probe;
    use vswitch_proto::id::NodeId;

    fn slots(arrivals: &[u64]) -> SketchRow {
        let mut slots = SketchRow::default();
        slots.arrivals[..arrivals.len()].copy_from_slice(arrivals);
        slots
    }

    #[test]
    fn level_cuts_the_largest_senders_first() {
        let level = |arrivals: &[u64], target| level(&slots(arrivals).arrivals, target);
        assert_eq!(level(&[], 0), u64::MAX);
        assert_eq!(level(&[1000], 500), 500);
        assert_eq!(level(&[1000, 10], 505), 495);
        assert_eq!(level(&[1000, 1000, 10, 20], 1015), 492);
        assert_eq!(level(&[30, 20, 10], 60), u64::MAX, "it is no more than that");
        let many: Vec<u64> = (1..=SLOTS as u64).collect();
        let sum: u64 = many.iter().sum();
        let level = level(&many, sum / 2);
        let left: u64 = many.iter().map(|&arrived| arrived.min(level)).sum();
        assert!(left <= sum / 2 && left + SLOTS as u64 > sum / 2, "{left} of {sum}");
    }

    #[test]
    fn heavy_sender_is_thinned_out_to_the_level() {
        let mut slots = slots(&[64_000, 1000, 0, 2000]);
        slots.set_level(2);
        assert!(!slots.is_light(0) && slots.is_light(1) && slots.is_light(3));
        let passed = (0..6400).filter(|_| slots.thin_out(0, 10)).count();
        let expected = 6400 * slots.level as usize / slots.arrivals[0] as usize;
        assert!(passed.abs_diff(expected) <= 1, "{passed} of 6400, not {expected}");
    }

    #[test]
    fn backlog_drops_packets_of_heavy_senders_only() {
        // A VXLAN header followed by an Ethernet frame with an unknown EtherType.
        let packet = |vni: u8, sender: u8| {
            [&[8, 0, 0, 0, 0, 0x10, vni, 0][..], &[2; 6], &[2, 0, 0, 0, 0, sender], &[9, 9], &[0; 46]]
                .concat()
        };
        let passes = |fill, heavy: [u8; 3], light: [u8; 3]| {
            let mut admission = TunnelAdmission::default();
            let mut passed = [0; 2];
            let (mut buffer, mut batch) = (vec![], vec![]);
            for [vtep, vni, sender] in (0..15).map(|_| heavy).chain([light]) {
                let bytes = packet(vni, sender);
                let (source, range) =
                    (IpAddr::from([10, 8, 0, vtep]), buffer.len()..buffer.len() + bytes.len());
                buffer.extend(bytes);
                batch.push(Message { source, range, segment_bytes: None, ecn: Ecn::NotEct });
            }
            for _ in 0..100 {
                admission.weigh(batch.iter().cloned(), &buffer, Some(Fill { bytes: fill, of: 1000 }));
                // Simulate a backlog that shrinks every time.
                admission.backlog = u64::MAX;
                for (at, message) in batch.iter().enumerate() {
                    passed[at / 15] += u32::from(admission.admits(message, &buffer[message.range.clone()]));
                }
            }
            passed
        };
        assert_eq!(passes(750, [2, 1, 1], [3, 1, 1]), [1500, 100]);
        for light in [[3, 1, 1], [2, 2, 1], [2, 1, 2]] {
            let [heavy, _] = passes(751, [2, 1, 1], light);
            assert!(heavy < 900 && heavy > 500, "{heavy} of 1500");
            // Retry, because one hash key in 4,096 puts both senders in the same two slots.
            assert!((0..20).any(|_| passes(751, [2, 1, 1], light)[1] == 100));
        }
        // A light sender keeps its packets, however small the forwarded fraction is.
        let mut slots = slots(&[1_000_000, 16_000]);
        slots.set_level(PARTS_MAX);
        assert!(slots.is_light(1) && !slots.is_light(0));
        // MAC addresses can be spoofed, so light senders are not exempt when the buffer is nearly full.
        assert!((0..20).any(|_| passes(876, [2, 1, 1], [2, 1, 2])[1] < 100));
    }

    /// Weighs a batch of packets from one host, and returns whether each is admitted.
    fn admitted(packets: &[&[u8]], fill: Fill) -> Vec<bool> {
        let mut buffer = vec![];
        let mut batch = vec![];
        for packet in packets {
            let range = buffer.len()..buffer.len() + packet.len();
            buffer.extend_from_slice(packet);
            batch.push(Message {
                source: IpAddr::from([10, 8, 0, 2]),
                range,
                segment_bytes: None,
                ecn: Ecn::NotEct,
            });
        }

        let mut admission = TunnelAdmission::default();
        admission.weigh(batch.iter().cloned(), &buffer, Some(fill));
        batch.iter().zip(packets).map(|(message, packet)| admission.admits(message, packet)).collect()
    }

    #[test]
    fn a_probe_does_not_count_as_a_second_container() {
        let probe = Probe { run_id: 1, sender: NodeId(1), is_by_device: false }.to_echo_request();
        let frame = vec![8; probe.len()];
        let other = vec![9; probe.len()];
        let queued = BACKLOG.midpoint(BACKLOG_SHARED) / weight(1, &frame);
        let moderate = Fill { bytes: (queued * (frame.len() as u64 + MESSAGE_BYTES)) as u32, of: u32::MAX };

        assert_eq!(admitted(&[&frame, &frame, &probe], moderate), [true; 3]);
        // Retry, because one hash key in 4,096 puts two senders in the same slots.
        assert!((0..20).any(|_| admitted(&[&frame, &frame, &other], moderate).contains(&false)));

        // During an overload, a single probe passes, but a flood of them is throttled.
        let overload = Fill { bytes: 800, of: 1000 };
        assert!((0..20).any(|_| admitted(&[&frame, &frame, &frame, &frame, &probe], overload)[4]));
        assert!(admitted(&[&probe[..]; 4], overload).contains(&false));
    }

    #[test]
    fn light_sender_sharing_one_slot_is_spared() {
        let mut rows = CountMinSketch::default();
        for (place, weight) in [([1, 1], 64_000), ([2, 2], 64_000), ([1, 3], 10), ([1, 2], 10)] {
            rows.add(place, weight);
        }
        rows.set_level(PARTS_MAX);
        assert!(rows.is_light([1, 3]) && !rows.is_light([1, 1]) && !rows.is_light([1, 2]));
    }

    /// The hash key keeps changing, however long the overload lasts.
    #[test]
    fn hash_key_changes_during_overload() {
        let mut admission = TunnelAdmission::default();
        let buffer = [8; 90];
        let message = Message {
            source: IpAddr::from([10, 8, 0, 2]),
            range: 0..90,
            segment_bytes: None,
            ecn: Ecn::NotEct,
        };
        let mut places = vec![];
        for _ in 0..3 * KEY_BATCHES {
            let fill = Some(Fill { bytes: 900, of: 1000 });
            admission.weigh(std::iter::once(message.clone()), &buffer, fill);
            places.push(admission.slots(message.source, &buffer));
        }
        places.dedup();
        assert!((2..=3).contains(&places.len()), "{places:?}");
    }

    #[test]
    fn less_is_passed_on_while_the_backlog_grows() {
        let mut admission = TunnelAdmission::default();
        // 64 datagrams of 90 bytes, each of which needs its own write.
        let buffer = vec![8; 64 * 90];
        let message = Message {
            source: IpAddr::from([10, 8, 0, 2]),
            range: 0..buffer.len(),
            segment_bytes: Some(90),
            ecn: Ecn::NotEct,
        };
        let mut weigh = |kib: u32| {
            let fill = Some(Fill { bytes: kib << 10, of: 8 << 20 });
            admission.weigh(std::iter::once(message.clone()), &buffer, fill);
            admission.parts
        };
        // The buffer is far from full, but the backlog is too large to forward in time.
        assert_eq!([10, 400, 500, 600, 550, 300].map(&mut weigh), [1, 2, 4, 8, 8, 1]);
    }
}
