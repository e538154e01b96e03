//! Long pauses between a learner's attempts to dial a node that stays away, which may last for weeks on a metered line.
//!
//! A pause lasts half as long as the outage so far. It ends early when the node is [hurried](Liveness::hurry).
#![forbid(unsafe_code)]

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::liveness::Liveness;
use super::wire::Refusal;
use super::{Handler, LinkError, Transport};

/// Longest pause after an attempt that cost a few packets.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Longest pause after an attempt that cost a TLS handshake, or if another task watches for the node's return.
const RARE_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Longest pause after being rejected as a duplicate. The node is excluded from consensus only while such rejections continue.
const DUPLICATE_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Longest pause after being rejected as an outdated copy. The other node reports the copy only while it keeps trying.
const RESTORED_PAUSE_MAX: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Outage(Option<Failures>);

struct Failures {
    first: Instant,
    last: Instant,
    pause: Duration,
}

impl Outage {
    /// Records a failed attempt. `is_watched` is whether a standby connection notices the node's return.
    pub(super) fn note_failure<S: Handler>(
        &mut self,
        transport: &Transport<S>,
        error: &LinkError,
        is_watched: bool,
    ) {
        let longest = match error {
            _ if !transport.handler.is_learner() => Duration::ZERO,
            LinkError::Refused { refusal: Refusal::Duplicate { .. } | Refusal::Busy, .. } => {
                DUPLICATE_PAUSE_MAX
            }
            LinkError::Refused { refusal: Refusal::Restored(_), .. } => RESTORED_PAUSE_MAX,
            LinkError::Connect { .. } | LinkError::Silent(_) if !is_watched => PAUSE_MAX,
            _ => RARE_PAUSE_MAX,
        };
        self.extend(longest);
    }

    /// Records a failed attempt, after which the pause is at most `longest`.
    pub(super) fn extend(&mut self, longest: Duration) {
        let last = Instant::now();
        let first = self.0.as_ref().map_or(last, |failures| failures.first);
        self.0 = Some(Failures { first, last, pause: ((last - first) / 2).min(longest) });
    }

    /// Records a successful attempt. If it ends an outage, the other nodes may be reachable again too.
    pub(super) fn note_success<S: Handler>(&mut self, transport: &Transport<S>) {
        if self.0.take().is_some() {
            transport.hurry(|_| true);
        }
    }

    pub(super) fn is_pausing(&self, liveness: &Liveness) -> bool {
        self.0.as_ref().is_some_and(|Failures { last, pause, .. }| {
            last.elapsed() < *pause && *liveness.hurried_until.borrow() < Some(*last)
        })
    }

    pub(super) async fn pause(&self, liveness: &Liveness) {
        let Some(Failures { last, pause, .. }) = self.0 else { return };
        let mut hurried_until = liveness.hurried_until.subscribe();
        _ = timeout_at(last + pause, hurried_until.wait_for(|until| *until >= Some(last))).await;
    }
}
