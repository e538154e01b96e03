//! Versioning of all data that is stored in logs and snapshots or sent between nodes.
//!
//! # Protocol levels
//! A *protocol level* is one version number for all stored types, commands and messages between nodes. Each build can read a
//! range of levels, [`Levels::own`]. A cluster has one level, which is part of its replicated state. Only an operator raises it,
//! and only to a level that every node can read. **Until then, no node writes data of a higher level**, so any node can be
//! downgraded to its previous version.
//!
//! Levels from [`OLDEST`] on can be read, but a cluster works only from [`WORKING`] on. Its leader raises a lower level by itself.
//!
//! # How to extend a type
//! - A **struct** is encoded as a [record](crate::record). The records of commands are in `commands.rs`; all others are next to
//!   their structs. Postcard stores no field names, so a record declares the level that introduced each added field. Add new
//!   fields at the end of the record's list, with their level. Older data remains readable, because a missing field gets its
//!   default. If all new fields have their defaults, the encoding is unchanged.
//! - Add new variants of an **enum** at the end. [`Leveled`] returns the level that introduced each variant. Its `match` has no
//!   wildcard, so the compiler reports a missing variant.
//! - The result of [applying a command](crate::command) may depend on the level of the state, but not on anything that differs
//!   between nodes. Every node that can read a command must compute the same result.
//!
//! Before a Raft group proposes an entry, it compares the entry's level with its own (`vswitch_consensus::Group::propose`).
//! Sample data for each level is kept in `switch/consensus/golden` and must always remain readable.
//!
//! Data of a level below [`OLDEST`] is rejected.

use core::fmt;

#[cfg(debug_assertions)]
use core::sync::atomic::{AtomicU8, Ordering};

mod commands;
mod record;

#[doc(hidden)]
pub use record::{is_set, next_field};

/// Oldest protocol level that this build can read. It is also the level of every command without newer fields, so it never rises.
pub const OLDEST: u8 = 6;
/// Oldest protocol level at which a cluster accepts changes, and which every other node must support. It is the newest level of the
/// previous release.
pub const WORKING: u8 = 17;
/// Newest protocol level that this build can read and write.
pub const NEWEST: u8 = 17;

/// Simulated protocol level after [`NEWEST`], used to test upgrades; see [`pretend`].
#[cfg(debug_assertions)]
pub const REHEARSED: u8 = NEWEST + 1;

#[cfg(debug_assertions)]
static PRETENDED: AtomicU8 = AtomicU8::new(NEWEST);

/// Makes this process behave like the next version: it can read level [`REHEARSED`], and writes that level once the cluster is
/// upgraded to it.
///
/// Tests use this function to simulate an upgrade. It exists only in builds with debug assertions.
#[cfg(debug_assertions)]
pub fn pretend() {
    PRETENDED.store(REHEARSED, Ordering::Relaxed);
}

/// Returns the newest protocol level that this process can read.
#[cfg(debug_assertions)]
pub fn newest() -> u8 {
    PRETENDED.load(Ordering::Relaxed)
}

/// Returns the newest protocol level that this process can read.
#[cfg(not(debug_assertions))]
pub const fn newest() -> u8 {
    NEWEST
}

/// Range of protocol levels that a build can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Levels {
    pub oldest: u8,
    pub newest: u8,
    /// Dummy field that exists only at the simulated next level, for upgrade tests. It is 0 at lower levels.
    #[cfg(debug_assertions)]
    pub rehearsal: u64,
}

#[cfg(debug_assertions)]
crate::record!(Levels { oldest, newest } REHEARSED { rehearsal });
#[cfg(not(debug_assertions))]
crate::record!(Levels { oldest, newest });

impl Levels {
    pub const fn new(oldest: u8, newest: u8) -> Levels {
        Levels {
            oldest,
            newest,
            #[cfg(debug_assertions)]
            rehearsal: 0,
        }
    }

    /// Returns the range of protocol levels that this process can read.
    pub fn own() -> Levels {
        Levels::new(OLDEST, newest())
    }

    /// Returns the range that this node reports to a cluster at protocol level `level`. At the simulated next level, the
    /// `rehearsal` field is also set.
    pub fn reported(level: u8) -> Levels {
        let levels = Levels::own();
        #[cfg(debug_assertions)]
        if level >= REHEARSED {
            return Levels { rehearsal: level.into(), ..levels };
        }
        let _ = level;
        levels
    }

    pub const fn include(self, level: u8) -> bool {
        self.oldest <= level && level <= self.newest
    }

    /// Whether the two ranges have a protocol level in common.
    pub const fn overlap(self, other: Levels) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

impl fmt::Display for Levels {
    /// Formats as `level 5` or `levels 5 to 7`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Levels { oldest, newest, .. } if oldest == newest => write!(f, "level {oldest}"),
            Levels { oldest, newest, .. } => write!(f, "levels {oldest} to {newest}"),
        }
    }
}

/// Trait for commands and their fields, which reports the lowest protocol level that can encode a value.
pub trait Leveled {
    fn level(&self) -> u8 {
        OLDEST
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::{String, ToString};
    use alloc::vec::Vec;

    use super::*;

    #[derive(Debug, Clone, PartialEq, Default)]
    struct Before {
        name: String,
        port: u16,
    }

    #[derive(Debug, Clone, PartialEq, Default)]
    struct After {
        name: String,
        port: u16,
        zone: Option<String>,
        weight: u8,
    }

    crate::record!(Before { name, port });
    // This process can read these levels, so the test can act as both the old and the new build.
    crate::record!(After { name, port } 4 { zone } 5 { weight });

    fn bytes(value: &impl serde::Serialize) -> Vec<u8> {
        postcard::to_vec(value).unwrap()
    }

    #[test]
    fn a_record_grows_and_earlier_ones_are_read() {
        let before = Before { name: "a".into(), port: 7 };
        let after = After { name: "a".into(), port: 7, ..After::default() };
        assert_eq!(bytes(&before), [0, 1, b'a', 7]);
        assert_eq!(bytes(&after), bytes(&before), "nothing of a later level is in it");
        assert_eq!(postcard::from_bytes::<After>(&bytes(&before)), Ok(after.clone()));
        // Each added field is decoded correctly, regardless of which other fields are set.
        for (zone, weight) in [(Some("z".to_string()), 0), (None, 3), (Some("z".to_string()), 3)] {
            let after = After { zone, weight, ..after.clone() };
            assert_eq!(postcard::from_bytes::<After>(&bytes(&after)), Ok(after.clone()));
            assert!(postcard::from_bytes::<Before>(&bytes(&after)).is_err(), "an earlier build refuses it");
        }
    }

    #[test]
    fn ranges_meet_or_do_not() {
        let levels = Levels::new;
        assert!(levels(5, 6).overlap(levels(6, 9)) && levels(6, 9).overlap(levels(5, 6)));
        assert!(!levels(5, 6).overlap(levels(7, 7)) && !levels(7, 7).overlap(levels(5, 6)));
        assert_eq!([levels(5, 5), levels(5, 7)].map(|l| l.to_string()), ["level 5", "levels 5 to 7"]);
    }

    #[cfg(debug_assertions)]
    #[test]
    fn only_the_next_level_has_its_fields() {
        let before = Levels::reported(NEWEST);
        assert_eq!(before.level(), OLDEST);
        assert_eq!(Levels::reported(REHEARSED).level(), REHEARSED);
    }
}
