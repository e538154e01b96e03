//! A bounded map that evicts entries that were not used recently.

use std::hash::Hash;

use crate::tables::Map;

/// A map with two generations. When the young generation reaches `HALF_MAX` entries, it replaces the old generation, whose
/// remaining entries are evicted.
#[derive(Debug)]
pub(crate) struct Recent<K, V, const HALF_MAX: usize> {
    young: Map<K, V>,
    old: Map<K, V>,
}

impl<K, V, const HALF_MAX: usize> Default for Recent<K, V, HALF_MAX> {
    fn default() -> Recent<K, V, HALF_MAX> {
        Recent { young: Map::default(), old: Map::default() }
    }
}

impl<K: Copy + Eq + Hash, V: Copy, const HALF_MAX: usize> Recent<K, V, HALF_MAX> {
    /// Returns the value for a key, and marks the entry as recently used.
    pub(crate) fn get(&mut self, key: K) -> Option<V> {
        if let Some(value) = self.young.get(&key) {
            return Some(*value);
        }
        let value = self.old.remove(&key)?;
        self.insert(key, value);
        Some(value)
    }

    /// Returns the value for a key without marking the entry as used.
    pub(crate) fn peek(&self, key: &K) -> Option<V> {
        self.young.get(key).or_else(|| self.old.get(key)).copied()
    }

    /// Returns all entries, those of the old generation first.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (K, V)> {
        let old = self.old.iter().filter(|(key, _)| !self.young.contains_key(*key));
        old.chain(&self.young).map(|(key, value)| (*key, *value))
    }

    pub(crate) fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        if self.young.len() >= HALF_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, value);
    }
}
