//! Queues TCP segments from a container that arrive out of order.
//!
//! The missing segments may only be delayed, because a container's kernel can send one connection's packets from two CPUs, and a
//! veth pair has a queue per CPU. Such segments arrive within microseconds, and reporting the gap would cause needless
//! retransmissions. A gap is therefore reported only after a millisecond. By then the segments have been dropped, by a rate
//! limit, an impairment or the network. Selective acknowledgments let the container retransmit only those segments, without waiting for
//! its retransmission timeout.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::segment::{FIN, RST, SYN, SackBlocks, Segment, Seq};
use super::upload::WINDOW_MAX;

/// Maximum memory for the queued segments of one connection, including their overhead. It equals the maximum receive window.
const BYTES_MAX: usize = WINDOW_MAX as usize;

/// Maximum number of queued segments per connection, because a container can send arbitrarily small segments.
const SEGMENTS_MAX: usize = 1024;

/// Maximum payload up to which consecutive segments are merged.
const MERGED_BYTES_MAX: usize = 1 << 16;

/// Approximate memory overhead of a queued segment, in addition to its payload.
const SEGMENT_BYTES: usize = 128;

/// Time after which the missing segments are considered lost.
const TIMEOUT: Duration = Duration::from_millis(1);

/// The out-of-order segments of one connection, which wait for the gap before them to be filled.
#[derive(Debug, Default)]
pub struct ReorderQueue {
    /// The queued segments, in order of their sequence numbers.
    segments: VecDeque<QueuedSegment>,
    /// Number of segments that were queued so far.
    arrivals: u64,
    bytes: usize,
    /// Arrival time of the first segment after the gap.
    since: Option<Instant>,
    /// Whether the gap has been reported to the sender.
    is_reported: bool,
}

/// A segment or GSO frame that arrived out of order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedSegment {
    pub segment: Segment,
    pub payload: Vec<u8>,
    pub parts: usize,
    /// Value of the queue's arrival counter when the segment last grew.
    arrival: u64,
}

impl QueuedSegment {
    fn end(&self) -> Seq {
        self.segment.seq + self.segment.units(self.payload.len())
    }
}

impl ReorderQueue {
    /// Queues a segment if it starts after the `expected` sequence number. `parts` is its number of GSO segments. Returns false
    /// if the caller must process the segment now, because it was not queued or because the gap must be reported.
    pub fn keep(
        &mut self,
        segment: &Segment,
        payload: &[u8],
        parts: usize,
        expected: Seq,
        now: Instant,
    ) -> bool {
        let has_content = segment.units(payload.len()) > 0 && segment.flags & (SYN | RST) == 0;
        let offset = segment.seq.since(expected);
        let is_in_window = (1..=WINDOW_MAX).contains(&offset);
        if !has_content || !is_in_window || self.bytes + payload.len() + SEGMENT_BYTES > BYTES_MAX {
            return false;
        }

        self.arrivals += 1;
        let arrival = self.arrivals;
        let is_full = self.segments.len() == SEGMENTS_MAX;
        let end = segment.seq + segment.units(payload.len());
        let index = self.segments.partition_point(|queued| queued.segment.seq.since(expected) <= offset);
        match index.checked_sub(1).map(|index| &mut self.segments[index]) {
            Some(previous) if !end.is_after(previous.end()) => previous.arrival = arrival,
            Some(previous)
                if previous.end() == segment.seq
                    && !previous.segment.has(FIN)
                    && previous.payload.len() + payload.len() <= MERGED_BYTES_MAX =>
            {
                previous.segment = Segment { seq: previous.segment.seq, ..*segment };
                previous.payload.reserve_exact(payload.len());
                previous.payload.extend_from_slice(payload);
                (previous.parts, previous.arrival) = (previous.parts + parts, arrival);
                self.bytes += payload.len();
            }
            _ if is_full => return false,
            _ => {
                self.segments.insert(
                    index,
                    QueuedSegment { segment: *segment, payload: payload.into(), parts, arrival },
                );
                self.bytes += payload.len() + SEGMENT_BYTES;
            }
        }

        let since = *self.since.get_or_insert(now);
        self.is_reported |= now.saturating_duration_since(since) >= TIMEOUT;
        !self.is_reported
    }

    /// Returns the time at which the gap must be reported, even if no further segment arrives.
    pub fn deadline(&self) -> Option<Instant> {
        self.since.filter(|_| !self.is_reported).map(|since| since + TIMEOUT)
    }

    /// Returns whether the deadline has passed, in which case the caller has to report the gap.
    pub fn expire(&mut self, now: Instant) -> bool {
        let is_due = self.deadline().is_some_and(|deadline| deadline <= now);
        self.is_reported |= is_due;
        is_due
    }

    /// Returns the queued ranges as SACK blocks, with the most recently extended range first. The result is empty until the gap
    /// is reported.
    pub fn sack_blocks(&self, expected: Seq) -> SackBlocks {
        let mut blocks = SackBlocks::default();
        if !self.is_reported {
            return blocks;
        }

        let range = |queued: &QueuedSegment| (queued.segment.seq, queued.end(), queued.arrival);
        let mut ranges: Vec<(Seq, Seq, u64)> = self.segments.iter().map(range).collect();
        ranges.dedup_by(|(start, end, arrival), merged| {
            let touches = !start.is_after(merged.1);
            if touches {
                (merged.1, merged.2) = (merged.1.or_later(*end), merged.2.max(*arrival));
            }
            touches
        });

        // A range whose gap has just been filled is about to be acknowledged in full.
        ranges.retain(|(start, ..)| start.is_after(expected));
        ranges.sort_unstable_by_key(|(.., arrival)| Reverse(*arrival));
        ranges.into_iter().for_each(|(start, end, _)| blocks.add((start, end)));
        blocks
    }

    pub fn next(&mut self, expected: Seq) -> Option<QueuedSegment> {
        self.segments.front().filter(|queued| !queued.segment.seq.is_after(expected))?;
        let queued = self.segments.pop_front()?;
        if self.segments.len() < self.segments.capacity() / 4 {
            self.segments.shrink_to_fit();
        }
        self.bytes -= queued.payload.len() + SEGMENT_BYTES;
        self.since = self.since.filter(|_| !self.segments.is_empty());
        self.is_reported &= !self.segments.is_empty();
        Some(queued)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests need some instant to start from")]
mod tests {
    use super::super::segment::ACK;
    use super::*;

    fn segment(seq: u32, flags: u8) -> Segment {
        Segment { seq: Seq(seq), flags: flags | ACK, ..Segment::default() }
    }

    #[test]
    fn early_segment_is_kept_until_its_turn() {
        let mut queue = ReorderQueue::default();
        let now = Instant::now();
        for seq in [30, 20, 30] {
            assert!(queue.keep(&segment(seq, 0), &[seq as u8; 10], 2, Seq(10), now));
        }
        assert_eq!((queue.bytes(), queue.next(Seq(10))), (2 * (10 + SEGMENT_BYTES), None));
        for seq in [20, 30] {
            let queued = queue.next(Seq(seq)).unwrap();
            assert_eq!((queued.segment.seq, queued.payload[0], queued.parts), (Seq(seq), seq as u8, 2));
        }
        assert_eq!((queue.bytes(), queue.next(Seq(40)), queue.since), (0, None, None));
    }

    #[test]
    fn missing_segment_is_reported_after_the_timeout() {
        let mut queue = ReorderQueue::default();
        let now = Instant::now();
        assert!(queue.keep(&segment(20, 0), &[0; 10], 1, Seq(10), now));
        assert!(!queue.keep(&segment(30, 0), &[0; 10], 1, Seq(10), now + TIMEOUT));
        assert_eq!(queue.next(Seq(20)).unwrap().payload.len(), 20, "consecutive segments are merged");
    }

    #[test]
    fn a_gap_at_the_end_of_a_burst_is_reported_by_the_timer() {
        let mut queue = ReorderQueue::default();
        let (now, expected) = (Instant::now(), Seq(u32::MAX - 4));
        let ranges = |queue: &ReorderQueue| -> Vec<(u32, u32)> {
            let blocks = queue.sack_blocks(expected);
            blocks.as_slice().iter().map(|(start, end)| (start.0, end.0)).collect()
        };
        for seq in [20, 100, 200, 60, 300, 30, 25] {
            assert!(queue.keep(&segment(seq, 0), &[0; 10], 1, expected, now));
        }
        assert!(!queue.expire(now) && ranges(&queue).is_empty(), "the missing data may only be late");
        assert_eq!(queue.deadline(), Some(now + TIMEOUT));
        assert!(queue.expire(now + TIMEOUT) && !queue.expire(now + TIMEOUT));
        assert_eq!(ranges(&queue), [(20, 40), (300, 310), (60, 70), (200, 210)]);
        while queue.next(Seq(400)).is_some() {}
        assert!(
            queue.keep(&segment(500, 0), &[0; 10], 1, Seq(400), now + TIMEOUT),
            "the next gap waits again"
        );
    }

    #[test]
    fn only_data_after_a_gap_is_kept() {
        let mut queue = ReorderQueue::default();
        let now = Instant::now();
        assert!(!queue.keep(&segment(10, 0), &[0; 10], 1, Seq(10), now), "it is in order");
        assert!(!queue.keep(&segment(20, 0), &[], 1, Seq(10), now), "an acknowledgement");
        assert!(!queue.keep(&segment(20, RST), &[0; 10], 1, Seq(10), now));
        assert!(!queue.keep(&segment(20, 0), &vec![0; BYTES_MAX + 1], 1, Seq(10), now));
        assert_eq!(queue.bytes(), 0);
        assert!(queue.keep(&segment(20, super::super::segment::FIN), &[], 1, Seq(10), now));
    }

    #[test]
    fn a_whole_window_fits_behind_a_gap() {
        let mut queue = ReorderQueue::default();
        let now = Instant::now();
        assert!((1..6000).all(|index| queue.keep(&segment(index * 1378, 0), &[0; 1378], 1, Seq(0), now)));
    }

    #[test]
    fn number_of_kept_segments_is_bounded() {
        let mut queue = ReorderQueue::default();
        let now = Instant::now();
        let kept = (20..10_000)
            .step_by(2)
            .filter(|seq| queue.keep(&segment(*seq, 0), &[0], 1, Seq(10), now))
            .count();
        assert_eq!(kept, SEGMENTS_MAX);
    }
}
