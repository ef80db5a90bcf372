//! A map that removes outdated entries as it grows.

use std::{collections::HashMap, hash::Hash};

use lock_core::backend::BootInstant;
use parking_lot::Mutex;

/// Below this size, no entry is removed.
const MIN_LIMIT: usize = 1024;

/// A map that keeps each entry at least until a given time. Its size is bounded by twice the number of such entries.
pub(crate) struct Recent<K, V>(Mutex<Entries<K, V>>);

struct Entries<K, V> {
    map: HashMap<K, (V, BootInstant)>,
    limit: usize,
}

impl<K: Eq + Hash, V: Clone> Recent<K, V> {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Entries { map: HashMap::new(), limit: MIN_LIMIT }))
    }

    pub(crate) fn get(&self, key: &K) -> Option<V> {
        self.0.lock().map.get(key).map(|(value, _)| value.clone())
    }

    pub(crate) fn insert(&self, key: K, value: V, keep_until: BootInstant) {
        let mut entries = self.0.lock();
        if entries.map.len() >= entries.limit {
            let now: BootInstant = BootInstant::now();
            entries.map.retain(|_, (_, keep_until)| *keep_until >= now);
            entries.limit = MIN_LIMIT.max(2 * entries.map.len());
        }
        entries.map.insert(key, (value, keep_until));
    }

    pub(crate) fn remove(&self, key: &K) {
        self.0.lock().map.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_outdated_entries_are_removed() {
        let recent: Recent<usize, ()> = Recent::new();
        let past: BootInstant = BootInstant::now();
        recent.insert(0, (), past.after(Duration::from_secs(3600)));
        (1..10 * MIN_LIMIT).for_each(|key| recent.insert(key, (), past));
        assert_eq!(recent.get(&0), Some(()));
        assert!(recent.0.lock().map.len() <= 2 * MIN_LIMIT);
    }
}
