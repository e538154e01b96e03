//! A cache with one value per destination address and port, such as whether the destination has replied. Entries expire after a
//! fixed time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_datapath::forward::tables::Map;

/// Lifetime of an entry.
const VALID_FOR: Duration = Duration::from_secs(600);
/// Maximum number of entries.
const NOTES_MAX: usize = 4096;

/// An expiring cache with one value per destination.
pub(super) struct DestinationNotes<T>(Map<SocketAddr, (Instant, T)>);

impl<T> Default for DestinationNotes<T> {
    fn default() -> DestinationNotes<T> {
        DestinationNotes(Map::default())
    }
}

impl<T: Copy> DestinationNotes<T> {
    pub(super) fn find(&self, destination: SocketAddr, now: Instant) -> Option<T> {
        let (since, note) = self.0.get(&destination)?;
        (now.saturating_duration_since(*since) < VALID_FOR).then_some(*note)
    }

    pub(super) fn add(&mut self, destination: SocketAddr, note: T, now: Instant) {
        if self.0.len() >= NOTES_MAX {
            self.0.clear();
        }
        self.0.insert(destination, (now, note));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_counts_for_some_time() {
        let (mut notes, now) = (DestinationNotes::default(), Instant::now());
        let destination = SocketAddr::from(([192, 0, 2, 1], 80));
        notes.add(destination, 7, now);
        assert_eq!(notes.find(destination, now + VALID_FOR / 2), Some(7));
        assert_eq!(notes.find(destination, now + VALID_FOR), None);
        assert_eq!(notes.find(SocketAddr::from(([192, 0, 2, 1], 81)), now), None);
    }
}
