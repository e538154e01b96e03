//! Learns from duplicate SACKs (RFC 2883), with which the container reports data that it has received twice. Such a report
//! shows that a retransmission was needless, because the data was only late.

use std::time::Duration;

use super::congestion::Congestion;
use super::retransmission::RoundTrip;
use super::segment::{Segment, Seq};

/// Minimum margin for reordering. A container's kernel can receive the packets of one connection on two CPUs.
const MARGIN_MIN: Duration = Duration::from_millis(1);

/// Number of loss recoveries for which a wider margin stays (RFC 8985 section 6.2, step 4).
const RECOVERIES: u8 = 16;

/// Maximum number of retransmissions in a recovery that can be undone.
const RANGES_MAX: usize = 64;

#[derive(Debug, Clone, Default)]
pub(super) struct DuplicateSacks {
    /// Number of quarters of the round trip that were added to the margin for reordering.
    widenings: u8,
    recoveries_left: u8,
    /// The margin grows once per round trip, which ends when this sequence number is acknowledged.
    round_end: Option<Seq>,
    undo: Option<Box<Undo>>,
}

/// The state before the last reduction of the congestion window, and the retransmissions since then.
#[derive(Debug, Clone)]
struct Undo {
    congestion: Congestion,
    /// The first sequence number that was unacknowledged at that time.
    first: Seq,
    /// The start and end of each retransmission.
    ranges: Vec<(Seq, Seq)>,
    /// Number of retransmitted bytes that were not reported as duplicates.
    needed_bytes: u32,
}

impl DuplicateSacks {
    /// Returns how much longer than a round trip to wait for data that later data has overtaken.
    pub(super) fn margin(&self, round_trip: &RoundTrip) -> Duration {
        (round_trip.min() / 4 * (1 + u32::from(self.widenings))).min(round_trip.smoothed()).max(MARGIN_MIN)
    }

    /// Records the start of a loss recovery, before the window is reduced.
    pub(super) fn start_recovery(&mut self, congestion: &Congestion, first: Seq) {
        self.undo = Some(Box::new(Undo {
            congestion: congestion.clone(),
            first,
            ranges: Vec::new(),
            needed_bytes: 0,
        }));
        self.recoveries_left = self.recoveries_left.saturating_sub(1);
        if self.recoveries_left == 0 {
            self.widenings = 0;
        }
    }

    pub(super) fn retransmitted(&mut self, start: Seq, bytes: u32) {
        self.undo.take_if(|undo| undo.ranges.len() == RANGES_MAX);
        if let Some(undo) = &mut self.undo {
            undo.ranges.push((start, start + bytes));
            undo.needed_bytes = undo.needed_bytes.saturating_add(bytes);
        }
    }

    /// Processes an ACK. If it shows that all retransmissions of the last recovery were needless, returns the congestion state from
    /// before that recovery (RFC 3708).
    pub(super) fn take(&mut self, segment: &Segment, sent: Seq) -> Option<Congestion> {
        self.round_end = self.round_end.filter(|end| end.is_after(segment.ack));

        let (&(start, end), others) = segment.sack.as_slice().split_first()?;
        let is_inside =
            |(outer_start, outer_end): &(Seq, Seq)| !outer_start.is_after(start) && !end.is_after(*outer_end);
        if end.is_after(segment.ack) && !others.first().is_some_and(is_inside) {
            return None;
        }

        if self.round_end.is_none() {
            (self.widenings, self.recoveries_left) = (self.widenings.saturating_add(1), RECOVERIES);
            self.round_end = Some(sent);
        }

        let undo = self.undo.as_mut().filter(|undo| !undo.first.is_after(start))?;
        if !undo.ranges.iter().any(is_inside) {
            // The network has duplicated the data, so its reports prove nothing.
            self.undo = None;
            return None;
        }

        undo.needed_bytes = undo.needed_bytes.saturating_sub(end.since(start));
        self.undo.take_if(|undo| undo.needed_bytes == 0).map(|undo| undo.congestion)
    }
}
