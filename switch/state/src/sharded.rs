//! An ordered map whose copies share what they have in common.
//!
//! Keys that lie close together are kept in one part behind an [`Arc`], and up to 16 neighbouring parts in one group behind another.
//! A copy costs one reference per group, a change after a copy costs one group and one part, and a comparison of two maps skips the
//! groups and parts that they share. With N keys in 256 parts, as ids have, all three stay cheap up to the bounds of the states. Keys
//! that were chosen to lie far apart make small parts, and the map is as costly as a plain one.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use vswitch_proto::id::{ContainerId, EndpointId, MacAddr, NetworkId, NodeId, RequestId};

pub(super) trait ShardKey: Ord + Copy + Debug {
    type Part: Part;

    /// Part that the key is in. It does not fall as the key rises, so that the order of the parts continues the order within them.
    fn part(&self) -> Self::Part;
}

pub(super) trait Part: Ord + Copy + Debug {
    /// Group that the part is in. It does not fall as the part rises.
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

/// Node ids, addresses and the MACs that follow from them are handed out one after the other: keys that differ in this
/// many low bits are in a part.
const PART_BITS: u32 = 6;

impl ShardKey for NodeId {
    type Part = u64;

    fn part(&self) -> u64 {
        self.0 >> PART_BITS
    }
}

/// Key of objects whose ids other nodes may use, too. Those of one id are in one part.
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

/// Maps that are shared between copies, by the number of their part or group.
type Shards<K, T> = BTreeMap<<K as ShardKey>::Part, Arc<T>>;

/// Ordered map in groups of parts, none of which is empty. See the module's documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sharded<K: ShardKey, V> {
    groups: Shards<K, Shards<K, BTreeMap<K, V>>>,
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

    /// Whether both are copies of one map and unchanged since. `false` also if they are equal but not shared.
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

    /// The entries from this key on, as far as its part goes.
    pub(super) fn range_from(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        self.part_of(&key).into_iter().flat_map(move |part| part.range(key..))
    }

    /// The first value from this key on, as far as its part goes.
    pub(super) fn first_from(&self, key: &K) -> Option<&V> {
        self.range_from(*key).next().map(|(_, value)| value)
    }

    pub(super) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.groups.values().flat_map(|group| group.values()).flat_map(|part| part.iter())
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: ShardKey, V: Clone> Sharded<K, V> {
    /// The part of a key, which is created or copied as needed.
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

/// A value that differs between two maps: one that was added has none before, one that was removed none after.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a, T> {
    pub before: Option<&'a T>,
    pub after: Option<&'a T>,
}

impl<K: ShardKey, T> Sharded<K, Arc<T>> {
    /// The entries that the maps do not share, in the order of the keys. Some of them may be equal.
    fn unshared<'a>(&'a self, old: &'a Sharded<K, Arc<T>>) -> Vec<(&'a K, Change<'a, T>)> {
        let groups = unshared(Some(&old.groups), Some(&self.groups));
        let parts = groups.into_iter().flat_map(|(_, group)| unshared(group.before, group.after));
        parts.flat_map(|(_, part)| unshared(part.before, part.after)).collect()
    }

    /// Keys whose values the maps do not share. Some of these values may be equal.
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

/// The entries that two maps do not share, in the order of the keys. A missing map counts as empty.
fn unshared<'a, K: Ord, T>(
    old: Option<&'a BTreeMap<K, Arc<T>>>,
    new: Option<&'a BTreeMap<K, Arc<T>>>,
) -> Vec<(&'a K, Change<'a, T>)> {
    let [mut olds, mut news] = [old, new].map(|map| map.map(BTreeMap::iter).unwrap_or_default());
    let (mut old, mut new) = (olds.next(), news.next());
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
