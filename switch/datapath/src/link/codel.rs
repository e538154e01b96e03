//! CoDel (RFC 8289): decides which frames to drop or mark as they leave the bottleneck queue.

use std::time::{Duration, Instant};

use vswitch_proto::command::Impairment;

/// The state of CoDel. The field names are those of the RFC's section 5.
#[derive(Debug, Default)]
pub(super) struct Codel {
    /// Time at which the queuing delay will have been above the target for one interval.
    first_above_time: Option<Instant>,
    drop_next: Option<Instant>,
    /// Number of drops in the current dropping state, and its value when that state began.
    count: u32,
    last_count: u32,
    is_dropping: bool,
    /// Size of the largest frame so far, which stands in for the MTU.
    max_packet: u64,
}

impl Codel {
    /// Returns whether to drop or mark a frame that has waited for `sojourn`, and has `backlog_bytes` behind it.
    pub(super) fn signals(
        &mut self,
        settings: &Impairment,
        sojourn: Duration,
        bytes: u64,
        backlog_bytes: u64,
        now: Instant,
    ) -> bool {
        let interval = Duration::from_micros(settings.codel_interval_us);
        self.max_packet = self.max_packet.max(bytes);
        if sojourn < Duration::from_micros(settings.codel_target_us) || backlog_bytes <= self.max_packet {
            (self.first_above_time, self.is_dropping) = (None, false);
            return false;
        }
        if now < *self.first_above_time.get_or_insert(now + interval) {
            return false;
        }

        let last_drop = match self.drop_next {
            Some(next) if self.is_dropping && now < next => return false,
            Some(next) if self.is_dropping => {
                self.count = self.count.saturating_add(1);
                next
            }
            next => {
                // If the queue was controlled recently, the drop rate of that time is a good start.
                let is_recent = next.is_some_and(|next| now < next + 16 * interval);
                self.count = if is_recent { (self.count - self.last_count).max(1) } else { 1 };
                (self.last_count, self.is_dropping) = (self.count, true);
                now
            }
        };

        self.drop_next = Some(last_drop + interval.div_f64(f64::from(self.count).sqrt()));
        true
    }
}
