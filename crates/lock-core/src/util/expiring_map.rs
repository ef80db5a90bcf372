//! A map that removes outdated entries as it grows.

use std::{collections::HashMap, hash::Hash};

use crate::util::{clock::BootInstant, mutex::Mutex};

/// Below this size, no entry is removed.
const MIN_LIMIT: usize = 1024;

/// A map that keeps each entry at least until a given time.
///
/// Expired entries are only removed when the map is full. Its capacity is twice the number of entries that survived the
/// last removal, and at least 1,024.
#[derive(Debug)]
pub struct ExpiringMap<K, V>(Mutex<Entries<K, V>>);

#[derive(Debug)]
struct Entries<K, V> {
    map: HashMap<K, (V, BootInstant)>,
    limit: usize,
}

impl<K, V> Default for ExpiringMap<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { map: HashMap::new(), limit: MIN_LIMIT }))
    }
}

impl<K: Eq + Hash, V: Clone> ExpiringMap<K, V> {
    /// Returns the value of `key`, even if it has expired and is only waiting to be removed.
    pub fn get(&self, key: &K) -> Option<V> {
        self.0.lock().map.get(key).map(|(value, _)| value.clone())
    }

    /// Returns whether `key` has an entry that has not expired.
    pub fn contains_unexpired(&self, key: &K) -> bool {
        self.0.lock().map.get(key).is_some_and(|(_, keep_until)| BootInstant::now() < *keep_until)
    }

    /// Adds or replaces an entry, which expires at `keep_until`.
    pub fn insert(&self, key: K, value: V, keep_until: BootInstant) {
        let mut entries = self.0.lock();
        if entries.map.len() >= entries.limit {
            let now = BootInstant::now();
            entries.map.retain(|_, (_, keep_until)| *keep_until >= now);
            entries.limit = MIN_LIMIT.max(2 * entries.map.len());
        }
        entries.map.insert(key, (value, keep_until));
    }

    /// Removes an entry and returns its value, even if it has expired.
    pub fn remove(&self, key: &K) -> Option<V> {
        self.0.lock().map.remove(key).map(|(value, _)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_outdated_entries_are_removed() {
        let map: ExpiringMap<usize, ()> = ExpiringMap::default();
        let past = BootInstant::now();
        map.insert(0, (), past.after(Duration::from_secs(3600)));
        (1..10 * MIN_LIMIT).for_each(|key| map.insert(key, (), past));
        assert_eq!(map.get(&0), Some(()));
        assert!(map.0.lock().map.len() <= 2 * MIN_LIMIT);
    }

    #[test]
    fn expired_entry_is_only_visible_to_get() {
        let map = ExpiringMap::default();
        map.insert("expired", 1, BootInstant::now());
        map.insert("current", 2, BootInstant::NEVER);
        assert_eq!(map.get(&"expired"), Some(1));
        assert!(!map.contains_unexpired(&"expired"));
        assert!(map.contains_unexpired(&"current"));
    }
}
