//! A copy-on-write ordered map whose copies share their unchanged parts.
//!
//! Nearby keys are stored in one *part* behind an [`Arc`], and up to 16 adjacent parts form a *group* behind another `Arc`.
//! Copying the map clones one reference per group. The first change after a copy clones one group and one part. Comparing two
//! maps skips the groups and parts that they share. IDs are spread over 256 parts, so all three operations stay cheap up to the
//! state's size limits. If keys are deliberately far apart, the parts are small and the map costs as much as a plain map.

use std::collections::{BTreeMap, btree_map};
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, NetworkId, NodeId, RequestId};

pub(super) trait ShardKey: Ord + Copy + Debug {
    type Part: Part;

    /// Returns the part that contains this key. The function must be monotonic, so that iterating over the parts yields the keys
    /// in order.
    fn part(&self) -> Self::Part;
}

pub(super) trait Part: Ord + Copy + Debug {
    /// Returns the group that contains this part. The function must be monotonic.
    fn group(self) -> Self;
}

const GROUP_BITS: u32 = 4;

impl Part for u8 {
    fn group(self) -> u8 {
        self >> GROUP_BITS
    }
}

impl Part for u64 {
    fn group(self) -> u64 {
        self >> GROUP_BITS
    }
}

impl Part for (bool, u128) {
    fn group(self) -> (bool, u128) {
        (self.0, self.1 >> GROUP_BITS)
    }
}

macro_rules! key_by_first_byte {
    ($($id:ty),*) => {
        $(impl ShardKey for $id {
            type Part = u8;

            fn part(&self) -> u8 {
                self.0[0]
            }
        })*
    };
}

key_by_first_byte!(NetworkId, ContainerId, EndpointId, RequestId);

/// Number of low key bits that vary within one part of the map. Sequentially allocated keys, such as node IDs, IP addresses and
/// derived MAC addresses, therefore share a part.
const PART_BITS: u32 = 6;

impl ShardKey for NodeId {
    type Part = u64;

    fn part(&self) -> u64 {
        self.0 >> PART_BITS
    }
}

/// Composite key for objects whose ID is unique only per node. All keys with the same object ID are in the same part.
impl<K: ShardKey> ShardKey for (K, NodeId) {
    type Part = K::Part;

    fn part(&self) -> K::Part {
        self.0.part()
    }
}

impl ShardKey for IpAddr {
    type Part = (bool, u128);

    fn part(&self) -> (bool, u128) {
        match self {
            IpAddr::V4(ip) => (false, u128::from(u32::from(*ip) >> PART_BITS)),
            IpAddr::V6(ip) => (true, u128::from(*ip) >> PART_BITS),
        }
    }
}

impl ShardKey for MacAddr {
    type Part = u64;

    fn part(&self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        u64::from_be_bytes([0, 0, a, b, c, d, e, f]) >> PART_BITS
    }
}

/// Shared maps, keyed by part or group number.
type Shards<K, T> = BTreeMap<<K as ShardKey>::Part, Arc<T>>;

type Group<K, V> = Shards<K, BTreeMap<K, V>>;

/// Ordered map divided into groups of parts. No group or part is empty. See the module's documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sharded<K: ShardKey, V> {
    groups: Shards<K, Group<K, V>>,
    len: usize,
}

impl<K: ShardKey, V> Default for Sharded<K, V> {
    fn default() -> Sharded<K, V> {
        Sharded::new()
    }
}

impl<K: ShardKey, V> Sharded<K, V> {
    pub(super) const fn new() -> Sharded<K, V> {
        Sharded { groups: BTreeMap::new(), len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether both maps are unchanged copies of the same map. Maps that are equal but not shared give `false`.
    pub(super) fn is_same(&self, other: &Sharded<K, V>) -> bool {
        let pairs = self.groups.values().zip(other.groups.values());
        self.groups.len() == other.groups.len() && pairs.into_iter().all(|(a, b)| Arc::ptr_eq(a, b))
    }

    fn part_of(&self, key: &K) -> Option<&BTreeMap<K, V>> {
        let part = key.part();
        self.groups.get(&part.group())?.get(&part).map(Arc::as_ref)
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.part_of(key)?.get(key)
    }

    /// Returns the entries whose keys are at least `key`. Only the part (shard) of the map that `key` belongs to is searched.
    pub(super) fn range_from(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        self.part_of(&key).into_iter().flat_map(move |part| part.range(key..))
    }

    /// Returns the value of the first entry whose key is at least `key`. Only the part (shard) of the map that `key` belongs to
    /// is searched.
    pub(super) fn first_from(&self, key: &K) -> Option<&V> {
        self.range_from(*key).next().map(|(_, value)| value)
    }

    pub(super) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        Iter::<K, V> { groups: self.groups.values(), parts: Default::default(), entries: Default::default() }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: ShardKey, V: Clone> Sharded<K, V> {
    /// Returns the part that contains `key` for modification, creating or cloning it as needed.
    fn part_mut(&mut self, key: &K) -> &mut BTreeMap<K, V> {
        let part = key.part();
        let group = Arc::make_mut(self.groups.entry(part.group()).or_default());
        Arc::make_mut(group.entry(part).or_default())
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let before = self.part_mut(&key).insert(key, value);
        self.len += usize::from(before.is_none());
        before
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        let removed = self.part_mut(key).remove(key);
        self.len -= 1;

        if self.part_of(key)?.is_empty() {
            let part = key.part();
            let group = Arc::make_mut(self.groups.get_mut(&part.group())?);
            group.remove(&part);
            if group.is_empty() {
                self.groups.remove(&part.group());
            }
        }
        removed
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.get(key)?;
        self.part_mut(key).get_mut(key)
    }
}

/// Iterator over a map's entries. Two nested `flat_map`s would do the same, but generate kilobytes of code for every caller.
struct Iter<'a, K: ShardKey, V> {
    groups: btree_map::Values<'a, K::Part, Arc<Group<K, V>>>,
    /// Remaining parts of the current group.
    parts: btree_map::Values<'a, K::Part, Arc<BTreeMap<K, V>>>,
    /// Remaining entries of the current part.
    entries: btree_map::Iter<'a, K, V>,
}

impl<K: ShardKey, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Iter { groups: self.groups.clone(), parts: self.parts.clone(), entries: self.entries.clone() }
    }
}

impl<'a, K: ShardKey, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<(&'a K, &'a V)> {
        loop {
            if let Some(entry) = self.entries.next() {
                return Some(entry);
            }

            match self.parts.next() {
                Some(part) => self.entries = part.iter(),
                None => self.parts = self.groups.next()?.values(),
            }
        }
    }
}

/// Value that differs between two maps. `before` is `None` if the value was added, and `after` is `None` if it was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a, T> {
    pub before: Option<&'a T>,
    pub after: Option<&'a T>,
}

impl<K: ShardKey, T> Sharded<K, Arc<T>> {
    /// Returns the entries that the maps do not share in memory, sorted by key. Some of them may still be equal.
    fn unshared<'a>(&'a self, old: &'a Sharded<K, Arc<T>>) -> Vec<(&'a K, Change<'a, T>)> {
        let groups = unshared(Some(&old.groups), Some(&self.groups));
        let parts = groups.into_iter().flat_map(|(_, group)| unshared(group.before, group.after));
        parts.flat_map(|(_, part)| unshared(part.before, part.after)).collect()
    }

    /// Returns the keys whose values the maps do not share in memory. Some of these values may still be equal.
    pub(super) fn unshared_keys(&self, old: &Sharded<K, Arc<T>>) -> Vec<K> {
        self.unshared(old).into_iter().map(|(key, _)| *key).collect()
    }

    pub(super) fn changes<'a>(&'a self, old: &'a Sharded<K, Arc<T>>) -> Vec<Change<'a, T>>
    where
        T: Eq,
    {
        let changes = self.unshared(old).into_iter().map(|(_, change)| change);
        changes.filter(|change| change.before != change.after).collect()
    }
}

/// Returns the entries that two maps do not share in memory, sorted by key. A missing map counts as empty.
fn unshared<'a, K: Ord, T>(
    old: Option<&'a BTreeMap<K, Arc<T>>>,
    new: Option<&'a BTreeMap<K, Arc<T>>>,
) -> Vec<(&'a K, Change<'a, T>)> {
    let [mut olds, mut news] = [old, new].map(|map| map.map(BTreeMap::iter).unwrap_or_default());
    let mut old = olds.next();
    let mut new = news.next();
    let mut found = Vec::new();

    loop {
        let (key, before, after) = match (old, new) {
            (Some((a, before)), Some((b, after))) if a == b => (a, Some(before), Some(after)),
            (Some((a, before)), Some((b, _))) if a < b => (a, Some(before), None),
            (Some((a, before)), None) => (a, Some(before), None),
            (_, Some((b, after))) => (b, None, Some(after)),
            (None, None) => return found,
        };

        if before.is_some() {
            old = olds.next();
        }
        if after.is_some() {
            new = news.next();
        }

        if !super::same(before, after) {
            found.push((key, Change { before: before.map(Arc::as_ref), after: after.map(Arc::as_ref) }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn ip(n: u16) -> IpAddr {
        let [a, b] = n.to_be_bytes();
        if n.is_multiple_of(2) {
            IpAddr::from([10, 0, a, b])
        } else {
            IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n])
        }
    }

    proptest! {
        #[test]
        fn a_sharded_map_is_a_map_and_tells_what_changed(
            before in prop::collection::vec(((0..400u16).prop_map(|n| n * 11), any::<bool>()), 0..200),
            after in prop::collection::vec(((0..400u16).prop_map(|n| n * 11), any::<bool>()), 0..20),
        ) {
            let (mut sharded, mut plain) = (Sharded::new(), BTreeMap::new());
            let mut take = |sharded: &mut Sharded<IpAddr, Arc<u16>>, steps: &[(u16, bool)]| {
                for (i, (n, keep)) in steps.iter().enumerate() {
                    let (key, value) = (ip(*n), Arc::new(i as u16 % 7));
                    let same = match keep {
                        true => sharded.insert(key, value.clone()) == plain.insert(key, value),
                        false => sharded.remove(&key) == plain.remove(&key),
                    };
                    assert!(same);
                }
                assert!(sharded.iter().eq(plain.iter()), "content and order");
                assert_eq!((sharded.len(), sharded.is_empty()), (plain.len(), plain.is_empty()));
                plain.clone()
            };
            let old_plain = take(&mut sharded, &before);
            let old = sharded.clone();
            let new_plain = take(&mut sharded, &after);
            prop_assert!(old.iter().eq(old_plain.iter()), "the copy is its own");
            let keys: BTreeSet<&IpAddr> = old_plain.keys().chain(new_plain.keys()).collect();
            let change = |key: &IpAddr| Change {
                before: old_plain.get(key).map(Arc::as_ref),
                after: new_plain.get(key).map(Arc::as_ref),
            };
            let all = keys.into_iter().map(change);
            let expected: Vec<_> = all.filter(|change| change.before != change.after).collect();
            prop_assert_eq!(sharded.changes(&old), expected);
            prop_assert!(old.changes(&old.clone()).is_empty());
            prop_assert_eq!(sharded == old, new_plain == old_plain);
            for n in (0..400).map(|n| n * 11) {
                prop_assert_eq!(sharded.get_mut(&ip(n)).cloned(), new_plain.get(&ip(n)).cloned());
            }
        }

        #[test]
        fn parts_are_in_the_order_of_their_keys(a in any::<[u8; 6]>(), b in any::<[u8; 6]>()) {
            let (a, b) = (MacAddr(a.min(b)), MacAddr(a.max(b)));
            prop_assert!(a.part() <= b.part());
        }
    }
}
