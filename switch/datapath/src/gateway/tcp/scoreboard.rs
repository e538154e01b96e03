//! Tracks which unacknowledged data is in flight, selectively acknowledged (RFC 2018) or lost.
//!
//! Losses are detected by time, as in RACK (RFC 8985): data is lost if data that was sent after it has arrived, and it is overdue
//! by more than a margin for reordering. This also detects lost retransmissions.

use std::time::{Duration, Instant};

use super::segment::Seq;

/// Maximum time between consecutive transmissions that share a span. It limits the error of a round-trip measurement.
const MERGE_TIME: Duration = Duration::from_micros(500);

/// A connection may have this many spans, plus one per [`BYTES_PER_SPAN`] of unacknowledged data, up to [`SPANS_MAX`]. Beyond
/// that, SACK blocks are ignored. From half that number on, all consecutive transmissions share a span.
const SPANS_MIN: usize = 128;
const BYTES_PER_SPAN: usize = 512;
const SPANS_MAX: usize = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    InFlight,
    Sacked,
    Lost,
}

/// A range of sequence numbers that were last sent together and have the same status.
#[derive(Debug, Clone, Copy)]
struct Span {
    start: Seq,
    end: Seq,
    status: Status,
    sent_at: Instant,
    /// Number of the transmission, which increases in the order of sending.
    transmission: u64,
    is_retransmitted: bool,
}

impl Span {
    fn bytes(&self) -> u32 {
        self.end.since(self.start)
    }

    /// The parts of one transmission were sent in the order of their sequence numbers.
    fn was_sent_before(&self, other: &Span) -> bool {
        self.transmission < other.transmission
            || self.transmission == other.transmission && other.end.is_after(self.end)
    }
}

/// The data that one ACK reports for the first time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Delivery {
    pub(super) bytes: u32,
    /// The measured round trip. It is `None` if the ACK may answer a retransmission (Karn's algorithm).
    pub(super) round_trip: Option<Duration>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Scoreboard {
    /// All unacknowledged sequence numbers, in order and without gaps.
    spans: Vec<Span>,
    transmissions: u64,
    /// The most recently sent span that has arrived, and its round trip.
    last_delivered: Option<(Span, Duration)>,
    /// Number of bytes that are neither selectively acknowledged nor lost.
    pub(super) in_flight: u32,
    /// Start and end of the first range that must be retransmitted.
    pub(super) first_lost: Option<(Seq, Seq)>,
    /// Time at which the next span is overdue.
    pub(super) deadline: Option<Instant>,
}

impl Scoreboard {
    /// Records a transmission. It must start at [`Self::first_lost`] if there is lost data, and after all spans otherwise.
    pub(super) fn sent(&mut self, start: Seq, end: Seq, now: Instant) {
        let is_retransmitted = self.first_lost.is_some();
        let mut index = self.spans.len();
        if is_retransmitted {
            index = self.split(start);
            let after = self.split(end);
            self.spans.drain(index..after);
        }

        let latest = self.transmissions;
        let is_crowded = self.spans.len() >= self.spans_max() / 2;
        let continues = |span: &&mut Span| {
            let is_latest = span.transmission == latest && now < span.sent_at + MERGE_TIME;
            span.status == Status::InFlight
                && span.is_retransmitted == is_retransmitted
                && (is_latest || is_crowded)
        };
        if let Some(previous) = self.spans[..index].last_mut().filter(continues) {
            previous.end = end;
        } else {
            self.transmissions += 1;
            let status = Status::InFlight;
            let transmission = self.transmissions;
            self.spans
                .insert(index, Span { start, end, status, sent_at: now, transmission, is_retransmitted });
        }

        self.summarize();
    }

    /// Processes the acknowledgment number and the SACK blocks of a segment. Call [`Self::detect_losses`] afterward.
    pub(super) fn acknowledge(
        &mut self,
        ack: Seq,
        blocks: &[(Seq, Seq)],
        round_trip_min: Duration,
        now: Instant,
    ) -> Delivery {
        let mut delivery = Delivery::default();
        let Some(first) = self.spans.first().map(|span| span.start) else { return delivery };

        let mut is_ambiguous = false;
        let outstanding = self.outstanding();
        for (number, (start, end)) in [(first, ack)].iter().chain(blocks).enumerate() {
            let is_valid = start.since(first) < end.since(first) && end.since(first) <= outstanding;
            if !is_valid || number > 0 && self.spans.len() >= self.spans_max() {
                continue;
            }

            let range = self.split(*start)..self.split(*end);
            for span in self.spans[range].iter_mut().filter(|span| span.status != Status::Sacked) {
                delivery.bytes += span.bytes();
                is_ambiguous |= span.is_retransmitted || span.status == Status::Lost;
                let round_trip = now.saturating_duration_since(span.sent_at);
                // An ACK that follows a retransmission too soon answers the original transmission.
                let is_answer = !span.is_retransmitted || round_trip >= round_trip_min / 2;
                let is_last = self.last_delivered.is_none_or(|(last, _)| last.was_sent_before(span));
                if span.status == Status::InFlight && is_answer && is_last {
                    self.last_delivered = Some((*span, round_trip));
                    delivery.round_trip = Some(round_trip);
                }
                span.status = Status::Sacked;
            }
        }

        let acknowledged = self.split(ack);
        self.spans.drain(..acknowledged);
        if self.spans.capacity() > 4 * self.spans.len() + SPANS_MIN {
            self.spans.shrink_to_fit();
        }
        Delivery { round_trip: delivery.round_trip.filter(|_| !is_ambiguous), ..delivery }
    }

    /// Marks data that is overdue by more than `margin` as lost, and returns whether there was any.
    pub(super) fn detect_losses(&mut self, margin: Duration, now: Instant) -> bool {
        let mut has_lost = false;
        self.deadline = None;
        if let Some((last, round_trip)) = self.last_delivered {
            let allowed = round_trip + margin;
            let is_missing =
                |span: &&mut Span| span.status == Status::InFlight && span.was_sent_before(&last);
            for span in self.spans.iter_mut().filter(is_missing) {
                let due = span.sent_at + allowed;
                if due <= now {
                    (span.status, has_lost) = (Status::Lost, true);
                } else {
                    self.deadline = Some(self.deadline.map_or(due, |earlier| earlier.min(due)));
                }
            }
        }

        self.summarize();
        has_lost
    }

    /// Marks all data in flight as lost. If the first span is selectively acknowledged, the container has discarded data that it
    /// had reported (RFC 2018 section 8), so all data is lost.
    pub(super) fn lose_all(&mut self) {
        let has_reneged = self.spans.first().is_some_and(|span| span.status == Status::Sacked);
        for span in self.spans.iter_mut().filter(|span| has_reneged || span.status == Status::InFlight) {
            span.status = Status::Lost;
        }
        self.deadline = None;
        self.summarize();
    }

    fn outstanding(&self) -> u32 {
        self.spans.first().zip(self.spans.last()).map_or(0, |(first, last)| last.end.since(first.start))
    }

    fn spans_max(&self) -> usize {
        (SPANS_MIN + self.outstanding() as usize / BYTES_PER_SPAN).min(SPANS_MAX)
    }

    /// Splits the span that contains `at`, and returns the number of spans before `at`.
    fn split(&mut self, at: Seq) -> usize {
        let Some(first) = self.spans.first().map(|span| span.start) else { return 0 };
        let offset = at.since(first);
        let index = self.spans.partition_point(|span| span.end.since(first) <= offset);
        let Some(span) = self.spans.get_mut(index).filter(|span| span.start.since(first) < offset) else {
            return index;
        };
        let rest = Span { start: at, ..*span };
        span.end = at;
        self.spans.insert(index + 1, rest);
        index + 1
    }

    /// Merges neighboring spans whose times of sending do not matter, and updates the totals.
    fn summarize(&mut self) {
        self.spans.dedup_by(|next, span| {
            let merges = next.status == span.status && span.status != Status::InFlight;
            if merges {
                span.end = next.end;
            }
            merges
        });
        let with = |status| self.spans.iter().filter(move |span| span.status == status);
        self.in_flight = with(Status::InFlight).map(Span::bytes).sum();
        self.first_lost = with(Status::Lost).next().map(|span| (span.start, span.end));
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests need some instant to start from")]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(80);
    const MARGIN: Duration = Duration::from_millis(10);

    /// Returns a sequence number of a connection whose numbers wrap around after 2,500 bytes.
    fn at(offset: u32) -> Seq {
        Seq(u32::MAX - 2500) + offset
    }

    fn sent(bytes: u32) -> (Scoreboard, Instant) {
        let (mut scoreboard, now) = (Scoreboard::default(), Instant::now());
        scoreboard.sent(at(0), at(bytes), now);
        (scoreboard, now + ROUND_TRIP)
    }

    #[test]
    fn only_overdue_gaps_are_lost() {
        let (mut scoreboard, now) = sent(10_000);
        let delivery = scoreboard.acknowledge(at(1000), &[(at(2000), at(5000))], ROUND_TRIP, now);
        assert_eq!((delivery.bytes, delivery.round_trip), (4000, Some(ROUND_TRIP)));
        assert!(!scoreboard.detect_losses(MARGIN, now), "the data may only be reordered");
        assert_eq!(scoreboard.deadline, Some(now + MARGIN));
        assert!(scoreboard.detect_losses(MARGIN, now + MARGIN));
        assert_eq!((scoreboard.first_lost, scoreboard.in_flight), (Some((at(1000), at(2000))), 5000));
    }

    #[test]
    fn a_lost_retransmission_is_detected_by_later_data() {
        let (mut scoreboard, now) = sent(3000);
        scoreboard.acknowledge(at(0), &[(at(1000), at(3000))], ROUND_TRIP, now);
        let now = now + MARGIN;
        scoreboard.detect_losses(MARGIN, now);
        scoreboard.sent(at(0), at(1000), now);
        scoreboard.sent(at(3000), at(4000), now);
        assert!(!scoreboard.detect_losses(MARGIN, now + 2 * ROUND_TRIP), "no later data has arrived");
        scoreboard.acknowledge(at(0), &[(at(1000), at(4000))], ROUND_TRIP, now + ROUND_TRIP);
        assert!(scoreboard.detect_losses(MARGIN, now + ROUND_TRIP + MARGIN));
        assert_eq!(scoreboard.first_lost, Some((at(0), at(1000))));
    }

    #[test]
    fn a_timeout_keeps_sacked_data_unless_the_container_discarded_it() {
        let (mut scoreboard, now) = sent(3000);
        scoreboard.acknowledge(at(0), &[(at(1000), at(2000))], ROUND_TRIP, now);
        scoreboard.lose_all();
        assert_eq!(scoreboard.first_lost, Some((at(0), at(1000))));
        scoreboard.sent(at(0), at(1000), now);
        assert_eq!(scoreboard.acknowledge(at(1000), &[], ROUND_TRIP, now + ROUND_TRIP).round_trip, None);
        scoreboard.lose_all();
        assert_eq!(scoreboard.first_lost, Some((at(1000), at(3000))));
    }

    #[test]
    fn invalid_and_tiny_blocks_do_no_harm() {
        let (mut scoreboard, now) = sent(10_000);
        let invalid = [(at(5000), at(10_001)), (at(3000), at(2000)), (at(0x7fff_ffff), at(0x8000_0001))];
        assert_eq!(scoreboard.acknowledge(at(0), &invalid, ROUND_TRIP, now).bytes, 0);
        for offset in (1..10_000).step_by(2) {
            scoreboard.acknowledge(at(0), &[(at(offset), at(offset + 1))], ROUND_TRIP, now);
        }
        assert!(scoreboard.spans.len() < 150, "{} spans", scoreboard.spans.len());
    }
}
