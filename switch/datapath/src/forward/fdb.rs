//! The forwarding database, which maps a MAC address to the port or remote tunnel endpoint where it was last seen.
//!
//! All workers and the control plane share one [`Fdb`]. Learned entries can expire and move. Static entries do neither, and take
//! precedence over learned entries. The addresses of registered endpoints are stored in [`crate::tables::Tables`] instead. They
//! take precedence over both kinds, and are never learned. The key is the network and the address, so the same address in two
//! networks has two entries. VLAN tags are ignored, so one entry serves all VLANs of a network.
//!
//! # Aging
//! Lookups ignore an entry that was not seen for [`FdbConfig::age`], and [`Fdb::sweep`] removes it. An entry's timestamp is
//! updated at most once per [`REFRESH`], so the entry may expire up to that much too early.
//!
//! # Limits
//! Learned entries are limited in total and per location (port or tunnel endpoint), so that one location cannot fill the
//! database. Static entries have a separate limit. An address that does not fit is counted as refused, and frames to it are
//! flooded. If an address moves to a location that is full, its entry keeps the old location. Expired entries count toward the
//! limits until the next sweep. IPv6 tunnel endpoints are stored as numbers, which can also run out (`vteps.rs`).
//!
//! # Concurrency
//! Readers take no lock (`slots.rs`). Writers take a single lock, which also protects the counts, so entries and counts always
//! agree. If another thread holds the lock, the refresh of a known address is postponed to its next frame, unless the entry is
//! halfway to expiry. Otherwise only new addresses and moves wait for the lock, and only if their location was not full at the
//! last attempt.
//!
//! Operations on the whole table (the sweep every second, removing a port, listing entries) hold the lock for tens of
//! microseconds at a time. Growing the table takes one or two milliseconds at 65,536 entries. So does the final pass over a table
//! that other threads keep changing.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use vswitch_proto::id::{MacAddr, PortId, Vni};

use super::flow::Flows;
use super::slots::{SlotKey, SlotValue, Slots, SlotsGuard};
use crate::tables::Location;
use vteps::Vteps;

/// Minimum interval between updates of an entry's timestamp.
pub const REFRESH: Duration = Duration::from_secs(1);

pub const STATIC_MAX: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FdbConfig {
    /// Time after which an address expires if it is not seen. Zero disables learning, so that frames are flooded unless they are
    /// for a registered endpoint or a static entry.
    pub age: Duration,
    /// Maximum number of learned entries.
    pub capacity: usize,
    /// Maximum number of learned entries per port or tunnel endpoint.
    pub capacity_per_port: usize,
}

impl Default for FdbConfig {
    /// Returns the defaults: an age of 300 s (as in IEEE 802.1Q table 8-11 and the Linux bridge), 65,536 entries in total, and
    /// 4,096 entries per port or tunnel endpoint.
    fn default() -> FdbConfig {
        FdbConfig { age: Duration::from_secs(300), capacity: 65_536, capacity_per_port: 4096 }
    }
}

impl Location {
    fn number(self) -> usize {
        let bits: u128 = match self {
            Location::Port(port) => port.0.into(),
            Location::Vtep(IpAddr::V4(vtep)) => vtep.to_bits().into(),
            Location::Vtep(IpAddr::V6(vtep)) => vtep.to_bits(),
        };
        (bits % FULL as u128) as usize
    }
}

/// A row of `fdb show`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FdbRow {
    pub vni: Vni,
    pub mac: MacAddr,
    pub location: Location,
    /// Time since the address was last seen, or `None` for a static entry.
    pub age: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FdbStats {
    pub learned: u64,
    /// Number of times that a learned address moved to another port or tunnel endpoint.
    pub moved: u64,
    /// Number of new addresses and moves that were ignored because a limit was reached.
    pub refused: u64,
    pub aged: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StaticError {
    #[error("{0} is not a unicast MAC address")]
    NotUnicast(MacAddr),
    #[error("the limit of {STATIC_MAX} static MAC entries is reached: remove one first")]
    Full,
}

#[derive(Debug)]
pub struct Fdb {
    config: FdbConfig,
    /// [`FdbConfig::age`] in nanoseconds.
    age: u64,
    /// The reference time for entry timestamps. It is the first `Instant` that a caller passes in.
    origin: OnceLock<Instant>,
    entries: Slots<Counts>,
    vteps: Vteps,
    /// Flags that mark the switch ports and tunnel endpoints on which the last new MAC address was refused because of a limit.
    /// While a flag is set, learning on that port or tunnel endpoint is skipped if another thread holds the lock. Several of them
    /// share each flag, so one that is not full may occasionally skip learning too.
    full: [AtomicBool; FULL],
    /// Number of addresses that were not learned because their location was marked as full and another thread held the lock.
    turned_away: AtomicU64,
    flows: Flows,
}

const FULL: usize = 64;

/// Entry counts and statistics, protected by the table's lock.
#[derive(Debug, Default)]
struct Counts {
    /// Number of learned entries per port or tunnel endpoint. Counts of zero are not stored.
    held: HashMap<Location, usize>,
    learned_len: usize,
    static_len: usize,
    stats: FdbStats,
}

impl Fdb {
    pub fn new(config: FdbConfig) -> Fdb {
        let age = u64::try_from(config.age.as_nanos()).unwrap_or(u64::MAX);
        Fdb {
            config,
            age,
            origin: OnceLock::new(),
            entries: Slots::new(),
            vteps: Vteps::default(),
            full: [const { AtomicBool::new(false) }; FULL],
            turned_away: AtomicU64::new(0),
            flows: Flows::default(),
        }
    }

    pub(super) fn flows(&self) -> &Flows {
        &self.flows
    }

    pub fn config(&self) -> &FdbConfig {
        &self.config
    }

    /// Records that `mac` was seen at `location`. The address must be unicast and must not belong to a registered endpoint. Does
    /// nothing if the address has a static entry or a limit is reached.
    pub fn learn(&self, vni: Vni, mac: MacAddr, location: Location, now: Instant) {
        if self.config.age.is_zero() {
            return;
        }

        let key = key(vni, mac);
        let now = self.ticks(now);
        let known = self.entries.find(key).map(|value| self.entry(value));
        if known.is_some_and(|entry| entry.confirms(location, now)) {
            return;
        }

        let needs_room = known.is_none_or(|entry| entry.location != location);
        let waits = match known {
            Some(entry) if !needs_room => self.is_half_aged(entry, now),
            _ => !self.is_full(location),
        };

        match self.entries.try_lock() {
            Some(mut writing) => self.note(&mut writing, key, location, now),
            None if waits => self.note(&mut self.entries.lock(), key, location, now),
            None if needs_room => _ = self.turned_away.fetch_add(1, Ordering::Relaxed),
            None => {}
        }
    }

    fn note(&self, writing: &mut SlotsGuard<'_, Counts>, key: SlotKey, location: Location, now: u64) {
        let old = writing.get(key).map(|value| self.entry(value));
        let mut entry = FdbEntry { location, seen: now };
        match old {
            Some(old) if old.is_static() => return,
            // Another worker's clock may be ahead.
            Some(old) => entry.seen = now.max(old.seen),
            None => {}
        }

        let Some(value) = self.value(entry) else {
            self.set_full(location, true);
            writing.stats.refused += 1;
            return;
        };

        if old.is_none_or(|old| old.location != location) {
            let admitted = match old {
                Some(old) => writing.admit_move(old.location, location, &self.config),
                None => writing.admit_new(location, &self.config),
            };
            self.set_full(location, !admitted);
            if !admitted {
                return;
            }
        }

        writing.set(key, value);
    }

    fn is_full(&self, location: Location) -> bool {
        self.full[location.number()].load(Ordering::Relaxed)
    }

    /// Marks a port or tunnel endpoint as full or not full. All threads read the flag, so it is written only when its value
    /// changes.
    fn set_full(&self, location: Location, is_full: bool) {
        if self.is_full(location) != is_full {
            self.full[location.number()].store(is_full, Ordering::Relaxed);
        }
    }

    /// Returns the location of `mac`, unless it is unknown or expired.
    pub fn look_up(&self, vni: Vni, mac: MacAddr, now: Instant) -> Option<Location> {
        let entry = self.entry(self.entries.find(key(vni, mac))?);
        self.is_current(entry, self.ticks(now)).then_some(entry.location)
    }

    /// Returns the entry for `mac`, unless it is unknown or expired.
    pub fn row(&self, vni: Vni, mac: MacAddr, now: Instant) -> Option<FdbRow> {
        let entry = self.entry(self.entries.find(key(vni, mac))?);
        self.row_of(vni, mac, entry, self.ticks(now))
    }

    fn row_of(&self, vni: Vni, mac: MacAddr, entry: FdbEntry, now: u64) -> Option<FdbRow> {
        if !self.is_current(entry, now) {
            return None;
        }

        let age =
            if entry.is_static() { None } else { Some(Duration::from_nanos(now.saturating_sub(entry.seen))) };
        Some(FdbRow { vni, mac, location: entry.location, age })
    }

    /// Returns whether the table is large enough for prefetching with [`Fdb::touch`] to pay off.
    #[inline]
    pub(super) fn is_large(&self) -> bool {
        self.entries.is_large()
    }

    /// Prefetches the entries for several addresses into the CPU cache.
    pub(super) fn touch(&self, addresses: impl Iterator<Item = (Vni, MacAddr)>) {
        self.entries.touch(addresses.map(|(vni, mac)| key(vni, mac)));
    }

    /// Adds or updates a static entry, replacing any learned entry for the address.
    pub fn add_static(&self, vni: Vni, mac: MacAddr, port: PortId) -> Result<(), StaticError> {
        if !mac.is_unicast() {
            return Err(StaticError::NotUnicast(mac));
        }

        let mut writing = self.entries.lock();
        let key = key(vni, mac);
        let replaced = writing.get(key).map(|value| self.entry(value));
        if replaced.is_none_or(|old| !old.is_static()) {
            if writing.static_len == STATIC_MAX {
                return Err(StaticError::Full);
            }
            writing.static_len += 1;
            if let Some(learned) = replaced {
                writing.release(learned);
            }
        }

        let value = self.value(FdbEntry { location: Location::Port(port), seen: STATIC });
        writing.set(key, value.expect("a port needs no number"));
        Ok(())
    }

    /// Removes the static or learned entry for an address. Returns false if there is none.
    pub fn remove(&self, vni: Vni, mac: MacAddr) -> bool {
        let mut writing = self.entries.lock();
        let key = key(vni, mac);
        let Some(value) = writing.get(key) else { return false };
        let entry = self.entry(value);
        writing.release(entry);
        writing.remove(key)
    }

    /// Removes expired entries and returns their number. The control plane calls this every second.
    pub fn sweep(&self, now: Instant) -> usize {
        self.flows.sweep(now);

        let now = self.ticks(now);
        let mut next = Some(0);
        let mut aged = 0;
        while let Some(from) = next {
            next = self.entries.lock().retain_part(from, |counts, _, value| {
                let entry = self.entry(value);
                let is_current = self.is_current(entry, now);
                if !is_current {
                    counts.release(entry);
                    counts.stats.aged += 1;
                    aged += 1;
                }
                is_current
            });
        }
        aged
    }

    /// Removes the learned entries of one network or of all networks, and returns their number.
    pub fn flush(&self, vni: Option<Vni>) -> usize {
        self.remove_where(|key, entry| !entry.is_static() && vni.is_none_or(|vni| address(key).0 == vni))
    }

    /// Removes all learned and static entries of a port, and returns their number.
    ///
    /// Call this only after workers have stopped reading the port. A worker in the middle of a burst could otherwise learn
    /// another address there.
    pub fn forget_port(&self, port: PortId) -> usize {
        self.remove_where(|_, entry| entry.location == Location::Port(port))
    }

    /// Removes the learned entries that `is_unwanted` selects, and returns their number.
    pub(super) fn remove_rows(&self, is_unwanted: impl Fn(&FdbRow) -> bool) -> usize {
        self.remove_where(|key, entry| {
            let (vni, mac) = address(key);
            let row = FdbRow { vni, mac, location: entry.location, age: Some(Duration::ZERO) };
            !entry.is_static() && is_unwanted(&row)
        })
    }

    fn remove_where(&self, is_unwanted: impl Fn(SlotKey, FdbEntry) -> bool) -> usize {
        self.entries.retain(|counts, key, value| {
            let entry = self.entry(value);
            let is_unwanted = is_unwanted(key, entry);
            if is_unwanted {
                counts.release(entry);
            }
            !is_unwanted
        })
    }

    /// Lists the unexpired entries of one network or of all networks, sorted by network and address.
    pub fn rows(&self, vni: Option<Vni>, now: Instant) -> Vec<FdbRow> {
        let now = self.ticks(now);
        let mut rows: Vec<FdbRow> = Vec::new();
        self.entries.retain(|_, key, value| {
            let (vni, mac) = address(key);
            rows.extend(self.row_of(vni, mac, self.entry(value), now));
            true
        });

        rows.retain(|row| vni.is_none_or(|vni| row.vni == vni));
        // An address that moved during the scan may appear twice. Keep its newest entry.
        rows.sort_unstable_by_key(|row| (row.vni, row.mac, row.age));
        rows.dedup_by_key(|row| (row.vni, row.mac));
        rows
    }

    /// Returns the number of static and learned entries, including expired entries that have not been swept yet.
    pub fn len(&self) -> usize {
        let counts = self.entries.lock();
        counts.learned_len + counts.static_len
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn stats(&self) -> FdbStats {
        let mut stats = self.entries.lock().stats;
        stats.refused += self.turned_away.load(Ordering::Relaxed);
        stats
    }

    /// Converts a time to nanoseconds since `origin`. The result wraps after 584 years, and is 0 for times before `origin`.
    fn ticks(&self, at: Instant) -> u64 {
        let origin = *self.origin.get_or_init(|| at);
        let passed = at.saturating_duration_since(origin);
        passed.as_secs().wrapping_mul(1_000_000_000).wrapping_add(passed.subsec_nanos().into())
    }

    fn is_half_aged(&self, entry: FdbEntry, now: u64) -> bool {
        !entry.is_static() && now.saturating_sub(entry.seen) >= self.age / 2
    }

    /// Whether an entry was seen recently enough to be used.
    fn is_current(&self, entry: FdbEntry, now: u64) -> bool {
        entry.is_static() || now.saturating_sub(entry.seen) < self.age
    }
}

impl Counts {
    fn admit_new(&mut self, location: Location, config: &FdbConfig) -> bool {
        let admitted = self.learned_len < config.capacity && self.hold(location, config);
        if admitted {
            self.learned_len += 1;
            self.stats.learned += 1;
        } else {
            self.stats.refused += 1;
        }
        admitted
    }

    fn admit_move(&mut self, from: Location, to: Location, config: &FdbConfig) -> bool {
        let admitted = self.hold(to, config);
        if admitted {
            self.let_go(from);
            self.stats.moved += 1;
        } else {
            self.stats.refused += 1;
        }
        admitted
    }

    /// Increments the entry count of `location`. Returns false if the location has reached its limit.
    fn hold(&mut self, location: Location, config: &FdbConfig) -> bool {
        let held = self.held.get(&location).copied().unwrap_or(0);
        let admitted = held < config.capacity_per_port;
        if admitted {
            self.held.insert(location, held + 1);
        }
        admitted
    }

    fn let_go(&mut self, location: Location) {
        if let Some(held) = self.held.get_mut(&location) {
            *held -= 1;
            if *held == 0 {
                self.held.remove(&location);
            }
        }
    }

    fn release(&mut self, entry: FdbEntry) {
        if entry.is_static() {
            self.static_len -= 1;
        } else {
            self.learned_len -= 1;
            self.let_go(entry.location);
        }
    }
}

/// Value of [`FdbEntry::seen`] that marks a static entry.
const STATIC: u64 = u64::MAX;

#[derive(Debug, Clone, Copy)]
struct FdbEntry {
    location: Location,
    /// Time at which the address was last seen, in nanoseconds since `origin`.
    seen: u64,
}

/// Tags that mark a packed location as a port, an IPv4 tunnel endpoint or an IPv6 tunnel endpoint. The tag is stored above the
/// low 32 bits, which identify the location.
const PORT: u64 = 0;
const IPV4: u64 = 4;
const IPV6: u64 = 6;

impl Fdb {
    fn entry(&self, [location, seen]: SlotValue) -> FdbEntry {
        let number = location as u32;
        let location = match location >> u32::BITS {
            PORT => Location::Port(PortId(number)),
            IPV4 => Location::Vtep(Ipv4Addr::from_bits(number).into()),
            _ => Location::Vtep(self.vteps.get(number).into()),
        };
        FdbEntry { location, seen }
    }

    /// Packs an entry into a hash table value. Returns `None` if the entry's IPv6 tunnel endpoint cannot be assigned a number.
    fn value(&self, entry: FdbEntry) -> Option<SlotValue> {
        let (kind, number) = match entry.location {
            Location::Port(port) => (PORT, port.0),
            Location::Vtep(IpAddr::V4(vtep)) => (IPV4, vtep.to_bits()),
            Location::Vtep(IpAddr::V6(vtep)) => (IPV6, self.vteps.number(vtep)?),
        };
        Some([kind << u32::BITS | u64::from(number), entry.seen])
    }
}

impl FdbEntry {
    fn is_static(self) -> bool {
        self.seen == STATIC
    }

    /// Returns whether this entry needs no update when its address is seen at `location` at the time `now`.
    fn confirms(self, location: Location, now: u64) -> bool {
        const REFRESH_NS: u64 = REFRESH.as_nanos() as u64;
        self.is_static() || (self.location == location && now.saturating_sub(self.seen) < REFRESH_NS)
    }
}

/// Packs a network and an address into a slot key. The second word is the VNI, so it is never zero.
fn key(vni: Vni, mac: MacAddr) -> SlotKey {
    let [a, b, c, d, e, f] = mac.0;
    [u64::from_be_bytes([0, 0, a, b, c, d, e, f]), vni.get().into()]
}

fn address([mac, vni]: SlotKey) -> (Vni, MacAddr) {
    let [_, _, a, b, c, d, e, f] = mac.to_be_bytes();
    (Vni::new(vni as u32).expect("it was the VNI of a key"), MacAddr([a, b, c, d, e, f]))
}

#[cfg(test)]
mod tests;
mod vteps;
