//! A cache with one value per destination address and port, such as whether the destination has replied. Entries expire after a
//! fixed time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use vswitch_datapath::tables::Map;

/// Lifetime of an entry.
const VALID_FOR: Duration = Duration::from_secs(600);
/// Maximum number of entries.
const ENTRIES_MAX: usize = 4096;

/// An expiring cache with one value per destination.
pub(crate) struct DestinationCache<T>(Map<SocketAddr, (Instant, T)>);

impl<T> Default for DestinationCache<T> {
    fn default() -> DestinationCache<T> {
        DestinationCache(Map::default())
    }
}

impl<T: Copy> DestinationCache<T> {
    pub fn find(&self, destination: SocketAddr, now: Instant) -> Option<T> {
        let (since, value) = self.0.get(&destination)?;
        (now.saturating_duration_since(*since) < VALID_FOR).then_some(*value)
    }

    pub fn add(&mut self, destination: SocketAddr, value: T, now: Instant) {
        if self.0.len() >= ENTRIES_MAX {
            self.0.clear();
        }
        self.0.insert(destination, (now, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_expires() {
        let (mut cache, now) = (DestinationCache::default(), Instant::now());
        let destination = SocketAddr::from(([192, 0, 2, 1], 80));
        cache.add(destination, 7, now);
        assert_eq!(cache.find(destination, now + VALID_FOR / 2), Some(7));
        assert_eq!(cache.find(destination, now + VALID_FOR), None);
        assert_eq!(cache.find(SocketAddr::from(([192, 0, 2, 1], 81)), now), None);
    }
}
