//! The keys that `kes server` holds in memory, with the expiry settings of KES.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

/// The section `cache.expiry` of the configuration.
#[derive(Debug, Clone, Copy)]
pub struct Expiry {
    /// Time after which a key is read from the vault again.
    pub any: Duration,
    /// Time without a request after which a key is dropped.
    pub unused: Duration,
    /// Time after the vault's last answer during which cached keys outlive their expiry.
    pub offline: Duration,
}

/// Keys by name. The caller passes the time, and reports whether the vault answers.
pub struct Cache<K> {
    expiry: Expiry,
    entries: HashMap<String, Entry<K>>,
    /// When the vault last answered a check.
    last_contact: Instant,
    is_offline: bool,
}

struct Entry<K> {
    key: K,
    loaded: Instant,
    used: Instant,
}

impl Expiry {
    fn is_fresh<K>(&self, entry: &Entry<K>, at: Instant) -> bool {
        at.saturating_duration_since(entry.loaded) < self.any
            && at.saturating_duration_since(entry.used) < self.unused
    }

    /// Whether an entry may be used during an outage. It must have been fresh before the outage.
    fn covers_outage<K>(&self, entry: &Entry<K>, last_contact: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last_contact) < self.offline && self.is_fresh(entry, last_contact)
    }
}

impl<K: Clone> Cache<K> {
    /// Creates an empty cache.
    pub fn new(expiry: Expiry, now: Instant) -> Self {
        Self { expiry, entries: HashMap::new(), last_contact: now, is_offline: false }
    }

    /// Returns a key that may be used without asking the vault.
    pub fn get(&mut self, name: &str, now: Instant) -> Option<K> {
        let entry = self.entries.get_mut(name)?;
        if self.expiry.is_fresh(entry, now) {
            entry.used = now;
        } else if !(self.is_offline && self.expiry.covers_outage(entry, self.last_contact, now)) {
            return None;
        }
        Some(entry.key.clone())
    }

    /// Adds a key that was just read from the vault.
    pub fn insert(&mut self, name: &str, key: K, now: Instant) {
        self.entries.insert(name.to_owned(), Entry { key, loaded: now, used: now });
    }

    /// Drops a key.
    pub fn remove(&mut self, name: &str) {
        self.entries.remove(name);
    }

    /// Records whether the vault has answered, and drops the keys that cannot be used any more.
    /// Returns whether the state has changed.
    pub fn record_contact(&mut self, answered: bool, now: Instant) -> bool {
        if answered {
            self.last_contact = now;
        }
        let (expiry, last_contact) = (self.expiry, self.last_contact);
        self.entries
            .retain(|_, entry| expiry.is_fresh(entry, now) || expiry.covers_outage(entry, last_contact, now));
        std::mem::replace(&mut self.is_offline, !answered) == answered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cache with the key `k`, and a function that gives the time after some seconds.
    fn cache(offline_s: u64) -> (Cache<()>, impl Fn(u64) -> Instant) {
        let [any, unused, offline] = [60, 20, offline_s].map(Duration::from_secs);
        let start = Instant::now();
        let mut cache = Cache::new(Expiry { any, unused, offline }, start);
        cache.insert("k", (), start);
        (cache, move |seconds| start + Duration::from_secs(seconds))
    }

    #[test]
    fn key_expires_although_it_is_used() {
        let (mut cache, at) = cache(600);
        assert_eq!(
            [15, 30, 45, 59, 60].map(|s| cache.get("k", at(s)).is_some()),
            [true, true, true, true, false]
        );
    }

    #[test]
    fn outage_extends_nothing_by_default() {
        let (mut cache, at) = cache(0);
        assert!(cache.record_contact(false, at(10)));
        assert!(cache.get("k", at(20)).is_none());
    }

    #[test]
    fn offline_time_counts_from_the_last_answer() {
        let (mut cache, at) = cache(600);
        assert!(!cache.record_contact(true, at(10)));
        cache.record_contact(false, at(100));
        assert_eq!([609, 610].map(|s| cache.get("k", at(s)).is_some()), [true, false]);
    }

    #[test]
    fn outage_does_not_revive_an_expired_key() {
        let (mut cache, at) = cache(600);
        cache.record_contact(true, at(25));
        cache.record_contact(false, at(26));
        assert!(cache.entries.is_empty());
    }
}
