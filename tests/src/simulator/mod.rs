//! A cluster in one process: real Raft groups on simulated disks, networks and clocks.
//!
//! A run is determined by its seed, so that failures are reproducible: `SIM_SEED=n` runs one seed and prints
//! its events. The simulator does not sleep, start threads or read clocks.
//!
//! # Faults
//! - Disks lose unsynced data, tear writes into sectors, fail temporarily and fill up. Hosts fail between any
//!   two writes, syncs and messages of a turn, by a kill or a power cut, individually and all at once, and
//!   restart.
//! - The network delays, loses, duplicates and reorders messages, and is partitioned, in one direction or in
//!   both.
//! - Some learners are behind routers that forget mappings and get new addresses (`routers`).
//! - Clocks run at different speeds, jump, and stop for a while.
//! - Nodes are added, promoted, demoted, replaced and removed; disks are lost permanently, and their hosts
//!   return as new nodes.
//! - Half of the clusters begin at an old protocol level, and are upgraded amid the other faults.
//! - In separate runs, the data directory of one node is restored from a backup (`restore`, which has its own checks).
//!
//! # Checks
//! - Requests and responses are linearizable ([`linear`], [`history`]), even if some clients gave up.
//! - No client reads a state that assigns an address, MAC or VNI twice.
//! - A term has at most one leader; all nodes have applied the same entries up to an index, also across
//!   restarts.
//! - No node votes twice in a term, returns to a lower term, or loses entries that it confirmed (`promises`).
//! - A store can be opened after a crash. No valid message is rejected as malformed, and nothing panics.
//! - After all faults are repaired, every request gets a response, and all members have the same state, which
//!   includes all acknowledged writes.
//! - No node reports lost changes unless a voter was restored.
//! - Idle learners get few messages, yet learn a change at once, and are missed when they are cut off.
//!
//! Self-tests inject a [`Bug`] and check that it is detected.

use std::collections::BTreeMap;
use std::fmt;

mod admin;
mod chaos;
mod clients;
mod growth;
pub mod history;
pub mod linear;
mod promises;
mod restore;
mod routers;
mod subject;
mod world;

pub use growth::{Growth, grow};
use world::World;

/// Simulated time in microseconds.
pub type Time = u64;

pub const MILLISECOND: Time = 1000;
pub const SECOND: Time = 1000 * MILLISECOND;

#[derive(Debug, Clone, Copy)]
pub struct Setup {
    pub seed: u64,
    /// Duration of client requests and faults, before everything is repaired.
    pub duration: Time,
    pub bug: Option<Bug>,
    /// Whether to print the events.
    pub verbose: bool,
}

impl Setup {
    pub fn new(seed: u64) -> Setup {
        Setup { seed, duration: 10 * SECOND, bug: None, verbose: false }
    }
}

/// A bug that a self-test injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A leader confirms a proposal before it is persistent.
    AnswersBeforePersist,
    /// Every node answers reads from its own state, which may be out of date.
    StaleReads,
    /// A retry is applied as a new request.
    AppliesRetries,
    /// Disks confirm syncs without performing them.
    LyingDisks,
    /// A node that has lost its disk returns with its old ID.
    WipedUnderOldNumber,
    /// After a crash, a node has the disk content of the previous crash.
    OldDisks,
    /// A node's state machine skips an entry.
    SkipsAnEntry,
}

/// Statistics of a run without violations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// Number of events by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// Hash over all events, in order.
    pub trace: u64,
}

/// Events that must occur within a small number of runs. If one does not, the runs do not test enough.
pub const HAS_TO_HAPPEN: [&str; 27] = [
    "operations",
    "operations given up",
    "moves",
    "refusals",
    "messages",
    "snapshots sent",
    "elections",
    "crashes",
    "crashes at a write",
    "crashes at a sync",
    "crashes at a message",
    "blackouts",
    "writes lost",
    "writes torn",
    "disks lost",
    "failures of disks",
    "cuts in both directions",
    "cuts in one direction",
    "pauses",
    "jumps of a clock",
    "changes of the membership",
    "joint memberships",
    "nodes behind NAT",
    "expired mappings",
    "new addresses",
    "idle learners",
    "upgrades",
];

impl Report {
    pub fn add(&mut self, other: &Report) {
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }

    /// Events of [`HAS_TO_HAPPEN`] that did not occur.
    pub fn missing(&self) -> Vec<&'static str> {
        HAS_TO_HAPPEN.into_iter().filter(|what| !self.counts.contains_key(what)).collect()
    }
}

/// A violated property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub seed: u64,
    pub at: Time,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { seed, at, what } = self;
        write!(f, "seed {seed}, after {} ms: {what}\nreplay with SIM_SEED={seed}", at / MILLISECOND)
    }
}

impl std::error::Error for Violation {}

/// Executes one run in which a node's data directory is restored from a backup.
pub fn run_with_restore(setup: Setup) -> Result<Report, Violation> {
    let mut world = World::new(setup);
    world.run_with_restore().map_err(|what| Violation { seed: setup.seed, at: world.now, what })
}

/// Executes one run.
pub fn run(setup: Setup) -> Result<Report, Violation> {
    let mut world = World::new(setup);
    world.run().map_err(|what| Violation { seed: setup.seed, at: world.now, what })
}
