//! Logical clock and timers of a Raft group, measured in ticks since the group started.

use raft::StateRole;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Settings;

/// Number of election timeouts during which a node does not campaign after a failed write. This lets a node with a working disk
/// become the leader.
const COOL_DOWN_TIMEOUTS: u64 = 4;

pub(super) struct Timers {
    now: u64,
    /// Tick of the next attempt to reopen the store, or to find space on a full disk.
    reopen_at: u64,
    no_election_before: u64,
    election_ticks: usize,
    election_timeout: usize,
    /// Term, role and leader for which the current election timeout was chosen.
    drawn_for: Option<(u64, StateRole, u64)>,
    rng: StdRng,
}

impl Timers {
    pub(super) fn new(settings: &Settings) -> Timers {
        Timers {
            now: 0,
            reopen_at: 0,
            no_election_before: 0,
            election_ticks: settings.election_ticks,
            election_timeout: 0,
            drawn_for: None,
            rng: StdRng::seed_from_u64(settings.seed),
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn advance(&mut self) {
        self.now += 1;
    }

    pub(super) fn timeouts(&self, count: u64) -> u64 {
        count * self.election_ticks as u64
    }

    /// Starts the backoff after a failure. During the backoff, the node delays reopening its store and starting elections.
    pub(super) fn back_off(&mut self) {
        self.delay_reopening();
        self.no_election_before = self.now + self.timeouts(COOL_DOWN_TIMEOUTS);
    }

    pub(super) fn delay_reopening(&mut self) {
        self.reopen_at = self.now + self.timeouts(1);
    }

    pub(super) fn may_reopen(&self) -> bool {
        self.now >= self.reopen_at
    }

    pub(super) fn may_stand(&self) -> bool {
        self.now >= self.no_election_before
    }

    /// Returns the randomized election timeout. A new value is chosen whenever the term, role or leader changes.
    pub(super) fn election_timeout(&mut self, situation: (u64, StateRole, u64)) -> usize {
        if self.drawn_for != Some(situation) {
            self.election_timeout = self.rng.random_range(self.election_ticks..2 * self.election_ticks);
            self.drawn_for = Some(situation);
        }
        self.election_timeout
    }

    /// Discards an expired election timeout, so that a new random value is chosen.
    pub(super) fn redraw_election_timeout(&mut self) {
        self.drawn_for = None;
    }
}
