//! Detection of dead connections, and measurement of the round trip to each node.
//!
//! The side that opened a connection sends *pings*, which the other side answers. It adds a ping to its traffic at most every
//! [`PING_INTERVAL`], and otherwise sends one every [`IDLE_PING_INTERVAL`], which keeps the mappings of routers open. A connection
//! is dead if nothing at all arrives while a ping is unanswered, so a slow transfer never times out.
#![forbid(unsafe_code)]

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::SILENCE_TIMEOUT;
use super::relay::Relayed;
use crate::lock;

const PING_INTERVAL: Duration = Duration::from_millis(500);
/// Some routers forget a mapping after 30 seconds. The heartbeats to an idle learner come a little more often and carry its pings.
pub(super) const IDLE_PING_INTERVAL: Duration = Duration::from_secs(25);
/// Upper limit of the round-trip estimate, and therefore of all timeouts.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(3);
/// Number of round trips by which timeouts are extended. TCP needs about three to repair a loss.
const PATIENCE_ROUND_TRIPS: u32 = 4;
/// Upper limit of the time for which a working connection is silent.
pub(super) const QUIET_TIMEOUT: Duration = Duration::from_secs(45);
/// Time for which a node is dialed without long pauses after [`Liveness::hurry`].
const HURRY: Duration = Duration::from_secs(5);

/// Runs `work` until a deadline, which may move while it runs. Returns `None` on timeout.
pub(crate) async fn timeout_at_moving<T>(
    deadline: impl Fn() -> Instant,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = std::pin::pin!(work);
    loop {
        match timeout_at(deadline(), &mut work).await {
            Ok(done) => return Some(done),
            Err(_) if deadline() <= Instant::now() => return None,
            Err(_) => {}
        }
    }
}

/// State that all connections with one node share.
#[derive(Default)]
pub(super) struct Liveness {
    round_trip: Mutex<Duration>,
    /// Time of the last frame from the node, on any connection that carries requests.
    heard_at: Mutex<Option<Instant>>,
    /// Signals that each connection must show now that it works.
    pub(super) checks: watch::Sender<()>,
    /// Signals that an outgoing connection has broken.
    pub(super) breaks: watch::Sender<()>,
    pub(super) hurried_until: watch::Sender<Option<Instant>>,
    pub(super) is_receiving_snapshot: AtomicBool,
    /// Whether the latest attempt to connect has failed.
    pub(super) has_failed: AtomicBool,
    pub(super) relay: Relayed,
    /// The latest incarnation that appeared while another one had a connection, and the time at which it first did.
    rival: Mutex<Option<([u8; 16], Instant)>>,
}

impl Liveness {
    /// Records a measurement, and returns the estimates before and after it. The estimate rises at once and falls gradually.
    pub(super) fn measure(&self, sample: Duration) -> (Duration, Duration) {
        let mut estimate = lock(&self.round_trip);
        let before = *estimate;
        *estimate = sample.max(before / 2).min(ROUND_TRIP_MAX);
        (before, *estimate)
    }

    /// Returns the time to add to a timeout that was chosen for a LAN.
    pub(super) fn patience(&self) -> Duration {
        *lock(&self.round_trip) * PATIENCE_ROUND_TRIPS
    }

    pub(super) fn silence_timeout(&self) -> Duration {
        SILENCE_TIMEOUT + self.patience()
    }

    pub(super) fn note_heard(&self) {
        *lock(&self.heard_at) = Some(Instant::now());
    }

    /// Whether the node has sent a frame after the incarnation with this nonce first appeared.
    pub(super) fn is_heard_beside(&self, nonce: [u8; 16]) -> bool {
        let mut rival = lock(&self.rival);
        rival.take_if(|(known, _)| *known != nonce);
        let (_, since) = *rival.get_or_insert((nonce, Instant::now()));
        lock(&self.heard_at).is_some_and(|at| at > since)
    }

    pub(super) fn check(&self) {
        self.checks.send_replace(());
    }

    /// Suspends the long pauses between attempts to dial the node, because it is probably back or a user is waiting.
    pub(super) fn hurry(&self) {
        self.hurried_until.send_replace(Some(Instant::now() + HURRY));
    }
}

/// The pings of an outgoing connection.
#[derive(Clone, Copy)]
pub(super) struct Pings {
    sent_at: Option<Instant>,
    is_unanswered: bool,
    /// Whether something was sent after the last ping, or a check was requested.
    pub(super) is_wanted: bool,
    pub(super) heard_at: Instant,
}

impl Pings {
    pub(super) fn new(now: Instant) -> Pings {
        Pings { sent_at: None, is_unanswered: false, is_wanted: false, heard_at: now }
    }

    /// Returns the time of the next ping. `is_busy` is whether the connection has something to send or awaits a response.
    pub(super) fn next(&self, is_busy: bool) -> Instant {
        let is_due = !self.is_unanswered && (is_busy || self.is_wanted);
        let interval = if is_due { PING_INTERVAL } else { IDLE_PING_INTERVAL };
        self.sent_at.map_or(self.heard_at, |at| at + interval)
    }

    pub(super) fn note_sent(&mut self, now: Instant) {
        (self.sent_at, self.is_unanswered, self.is_wanted) = (Some(now), true, false);
    }

    /// Records an answer, and returns the round trip.
    pub(super) fn note_answer(&mut self, now: Instant) -> Option<Duration> {
        self.sent_at.filter(|_| std::mem::take(&mut self.is_unanswered)).map(|at| now - at)
    }

    /// Returns the time since which the peer owes a sign of life.
    fn expected_since(&self) -> Option<Instant> {
        if !self.is_unanswered {
            return None;
        }
        self.sent_at.map(|at| at.max(self.heard_at))
    }
}

/// Returns when an outgoing connection is dead.
pub(super) async fn watch_server(liveness: &Liveness, pings: &watch::Sender<Pings>) {
    let mut changes = pings.subscribe();
    loop {
        let deadline = changes.borrow_and_update().expected_since().map(|at| at + liveness.silence_timeout());
        match deadline {
            Some(deadline) if deadline <= Instant::now() => return,
            Some(deadline) => _ = timeout_at(deadline, changes.changed()).await,
            None => _ = changes.changed().await,
        }
    }
}

/// Returns when an incoming connection is dead. `ask_for_ping` is called for each [check](Liveness::check).
pub(super) async fn watch_client(liveness: &Liveness, heard_at: &Mutex<Instant>, ask_for_ping: impl Fn()) {
    let mut checks = liveness.checks.subscribe();
    let mut asked_at = None;

    loop {
        let heard = *lock(heard_at);
        asked_at = asked_at.filter(|at| *at > heard);
        let next_ping = heard + IDLE_PING_INTERVAL;
        let deadline = asked_at.map_or(next_ping, |at| next_ping.min(at)) + liveness.silence_timeout();
        if deadline <= Instant::now() {
            return;
        }

        tokio::select! {
            () = sleep_until(deadline) => {}
            _ = checks.changed() => {
                asked_at = asked_at.filter(|at| *at > *lock(heard_at)).or(Some(Instant::now()));
                ask_for_ping();
            }
        }
    }
}
