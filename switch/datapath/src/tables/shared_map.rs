//! A copy-on-write hash map whose copies share their unchanged parts.

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

use foldhash::fast::FixedState;

/// Number of parts. A change copies one reference for each part, and the entries of one part.
const PARTS: u64 = 64;

/// A hash map that is cheap to copy and then change, for entries that are expensive to clone.
///
/// A hash without a secret selects the part, so that equal maps have equal parts. Keys that are chosen to be in one part only make the
/// map as slow as a plain one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedMap<K: Hash + Eq, V> {
    /// No part is empty.
    parts: BTreeMap<u64, Arc<HashMap<K, V>>>,
}

impl<K: Hash + Eq + Clone, V: Clone> SharedMap<K, V> {
    pub fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.parts.get(&part_of(key))?.get(key)
    }

    /// Returns the keys in no particular order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.parts.values().flat_map(|part| part.keys())
    }

    pub fn insert(&mut self, key: K, value: V) {
        Arc::make_mut(self.parts.entry(part_of(&key)).or_default()).insert(key, value);
    }

    pub fn remove<Q: Hash + Eq + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let number = part_of(key);
        let part = self.parts.get_mut(&number).filter(|part| part.contains_key(key))?;
        let removed = Arc::make_mut(part).remove(key);
        if part.is_empty() {
            self.parts.remove(&number);
        }
        removed
    }
}

fn part_of<Q: Hash + ?Sized>(key: &Q) -> u64 {
    FixedState::default().hash_one(key) % PARTS
}

impl<K: Hash + Eq, V> Default for SharedMap<K, V> {
    fn default() -> SharedMap<K, V> {
        SharedMap { parts: BTreeMap::new() }
    }
}

impl<K: Hash + Eq + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> SharedMap<K, V> {
        let mut map = SharedMap::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Hash + Eq + Clone, V: Clone, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
    fn from(entries: [(K, V); N]) -> SharedMap<K, V> {
        entries.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_copy_behaves_like_a_plain_map(
            steps in prop::collection::vec((0..40u8, prop::option::of(any::<u8>())), 1..60),
        ) {
            let mut map = SharedMap::<Arc<str>, u8>::default();
            let mut model = BTreeMap::<Arc<str>, u8>::new();
            let mut copies = Vec::new();
            for (key, value) in steps {
                let key = key.to_string();
                if let Some(value) = value {
                    map.insert(key.as_str().into(), value);
                    model.insert(key.as_str().into(), value);
                } else {
                    prop_assert_eq!(map.remove(key.as_str()), model.remove(key.as_str()));
                }
                prop_assert_eq!(map.get(key.as_str()).copied(), value);
                copies.push((map.clone(), model.clone()));
            }

            for (map, model) in copies {
                prop_assert_eq!(map.keys().count(), model.len());
                prop_assert_eq!(map, model.into_iter().collect::<SharedMap<_, _>>());
            }
        }
    }
}
