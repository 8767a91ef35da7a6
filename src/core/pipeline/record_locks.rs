//! Locks on records and folders, with which the leader orders transactions that would conflict.
//!
//! A transaction conflicts if another one changes what it has read before it is applied. So a
//! request locks what it has read and what it writes, until its log entry is applied. Readers
//! exclude writers. Readers share a lock, and so do writers that have not read the record.
//!
//! A request takes all of its locks at once or none, so there are no deadlocks. It never overtakes
//! an older request that waits, so no request starves. The locks only avoid conflicts:
//! correctness rests on the version checks in the log entry.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use keystead_storage::{FolderKey, RecordKey};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The locks of all requests on the leader.
#[derive(Default)]
pub(in crate::core) struct RecordLocks {
    table: Mutex<Table>,
    hasher: RandomState,
    next_number: AtomicU64,
}

/// The read lock or the write lock of a record or folder.
///
/// It is the hash of the key, with the lowest bit set for writing. Keys with the same hash share
/// their locks, which at worst makes a request wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Lock(u64);

impl Lock {
    /// The lock that excludes this one.
    fn opposite(self) -> Self {
        Self(self.0 ^ 1)
    }
}

/// The locks that one run of a request needs.
#[derive(Clone, Default, PartialEq, Eq)]
pub(in crate::core) struct LockSet(Vec<Lock>);

#[derive(Default)]
struct Table(HashMap<Lock, Users>);

#[derive(Default)]
struct Users {
    holders: usize,
    /// The waiting requests by their number, the oldest first.
    waiters: BTreeMap<u64, Arc<Notify>>,
}

/// The locks of one request, and its position in the queue. Dropping it releases the locks.
pub(in crate::core) struct Ticket<'a> {
    table: &'a Mutex<Table>,
    /// Older requests have lower numbers.
    number: u64,
    locks: LockSet,
    /// Set while the request waits for `locks`. Otherwise it holds them.
    waiter: Option<Arc<Notify>>,
}

impl RecordLocks {
    /// Returns the ticket of a new request, which holds no locks.
    pub fn ticket(&self) -> Ticket<'_> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        Ticket { table: &self.table, number, locks: LockSet::default(), waiter: None }
    }

    /// Returns the locks for reading `records`, listing `folders` and changing `writes`.
    pub fn lock_set<'k>(
        &self,
        records: impl IntoIterator<Item = &'k RecordKey>,
        folders: impl IntoIterator<Item = &'k FolderKey>,
        writes: impl IntoIterator<Item = &'k RecordKey>,
    ) -> LockSet {
        let record = |key: &RecordKey| Lock(self.hasher.hash_one((false, key.as_bytes())) << 1);
        let folder = |key: &FolderKey| Lock(self.hasher.hash_one((true, key.as_bytes())) << 1);
        let mut locks: Vec<Lock> = records.into_iter().map(record).collect();
        locks.extend(folders.into_iter().map(folder));
        for key in writes {
            locks.push(record(key).opposite());
            // A new or deleted record can change the listings of all folders above it.
            let above = std::iter::successors(key.parent(), FolderKey::parent);
            locks.extend(above.map(|key| folder(&key).opposite()));
        }
        locks.sort_unstable();
        locks.dedup();
        LockSet(locks)
    }
}

impl Ticket<'_> {
    /// Replaces the locks of the request with `locks`. Returns whether it holds them now.
    ///
    /// Otherwise it holds nothing and is in the queue for them: call [`wait`](Self::wait).
    pub fn lock_or_enqueue(&mut self, locks: &LockSet) -> bool {
        if self.waiter.is_none() && self.locks == *locks {
            return true;
        }
        let mut table = self.table.lock();
        table.leave(self);
        self.locks.clone_from(locks);
        self.waiter = (!table.is_free_for(self)).then(Arc::default);
        table.enter(self);
        self.waiter.is_none()
    }

    /// Waits until the request holds the locks of the last [`lock_or_enqueue`](Self::lock_or_enqueue).
    ///
    /// # Cancel safety
    /// The request stays in the queue until the ticket is dropped.
    pub async fn wait(&mut self) {
        while let Some(waiter) = &self.waiter {
            waiter.notified().await;
            let mut table = self.table.lock();
            if table.is_free_for(self) {
                table.remove_waiter(self);
                self.waiter = None;
                table.enter(self);
            }
        }
    }

    /// Releases all locks. The request keeps its number, and so its priority over newer ones.
    pub fn release(&mut self) {
        self.lock_or_enqueue(&LockSet::default());
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

impl Table {
    /// Whether no other request holds an opposite lock, and no older one waits for one.
    fn is_free_for(&self, ticket: &Ticket<'_>) -> bool {
        let mut opposites = ticket.locks.0.iter().filter_map(|lock| self.0.get(&lock.opposite()));
        opposites.all(|users| users.holders == 0 && users.waiters.range(..ticket.number).next().is_none())
    }

    /// Adds a request to the holders or the waiters of its locks.
    fn enter(&mut self, ticket: &Ticket<'_>) {
        for lock in &ticket.locks.0 {
            let users = self.0.entry(*lock).or_default();
            match &ticket.waiter {
                Some(waiter) => drop(users.waiters.insert(ticket.number, Arc::clone(waiter))),
                None => users.holders += 1,
            }
        }
    }

    fn remove_waiter(&mut self, ticket: &Ticket<'_>) {
        for lock in &ticket.locks.0 {
            self.0.entry(*lock).or_default().waiters.remove(&ticket.number);
        }
    }

    /// Removes a request from its locks, and wakes the requests that it may have blocked.
    fn leave(&mut self, ticket: &Ticket<'_>) {
        for lock in &ticket.locks.0 {
            let users = self.0.get_mut(lock).expect("the ticket has entered its locks");
            if users.waiters.remove(&ticket.number).is_none() {
                users.holders -= 1;
            }
            if users.holders > 0 {
                continue;
            }
            // Requests behind the oldest waiter for this lock stay blocked by that waiter.
            let oldest = users.waiters.keys().next().copied();
            if oldest.is_none() {
                self.0.remove(lock);
            }
            if let Some(opposite) = self.0.get(&lock.opposite()) {
                opposite.waiters.range(..=oldest.unwrap_or(u64::MAX)).for_each(|(_, w)| w.notify_one());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn folder() -> FolderKey {
        FolderKey::root([1; 16]).folder(b"folder").unwrap()
    }

    /// The locks for reading and for writing the records with these one-letter names.
    fn set(locks: &RecordLocks, reads: &str, writes: &str) -> LockSet {
        let keys = |names: &str| names.bytes().map(|n| folder().child(&[n]).unwrap()).collect::<Vec<_>>();
        locks.lock_set(&keys(reads), [], &keys(writes))
    }

    fn holds(ticket: &mut Ticket<'_>) -> bool {
        ticket.wait().now_or_never().is_some()
    }

    #[test]
    fn only_a_read_and_a_write_of_one_record_exclude_each_other() {
        for (first, second, shared) in [
            (("a", ""), ("a", ""), true),
            (("", "a"), ("", "a"), true),
            (("ma", "a"), ("mb", "b"), true),
            (("a", ""), ("", "a"), false),
            (("", "a"), ("a", ""), false),
            (("a", "a"), ("a", "a"), false),
        ] {
            let locks = RecordLocks::default();
            let (mut older, mut newer) = (locks.ticket(), locks.ticket());
            assert!(older.lock_or_enqueue(&set(&locks, first.0, first.1)));
            assert_eq!(
                newer.lock_or_enqueue(&set(&locks, second.0, second.1)),
                shared,
                "{first:?} {second:?}"
            );
            drop(older);
            assert!(holds(&mut newer));
            drop(newer);
            assert!(locks.table.lock().0.is_empty());
        }
    }

    #[test]
    fn listing_excludes_writes_at_any_depth_below_it() {
        for listed in [folder(), FolderKey::root([1; 16])] {
            let locks = RecordLocks::default();
            let mut listing = locks.ticket();
            assert!(listing.lock_or_enqueue(&locks.lock_set([], [&listed], [])));
            assert!(!locks.ticket().lock_or_enqueue(&set(&locks, "", "a")));
        }
    }

    #[test]
    fn readers_do_not_overtake_a_waiting_writer() {
        let locks = RecordLocks::default();
        let [mut reader, mut writer, mut late] = [(); 3].map(|()| locks.ticket());
        assert!(reader.lock_or_enqueue(&set(&locks, "a", "")));
        assert!(!writer.lock_or_enqueue(&set(&locks, "a", "a")));
        assert!(!late.lock_or_enqueue(&set(&locks, "a", "")));
        drop(reader);
        assert!(!holds(&mut late) && holds(&mut writer) && !holds(&mut late));
        drop(writer);
        assert!(holds(&mut late));
    }

    #[test]
    fn waiter_that_leaves_lets_the_next_one_in() {
        let locks = RecordLocks::default();
        let [mut reader, mut writer, mut late] = [(); 3].map(|()| locks.ticket());
        assert!(reader.lock_or_enqueue(&set(&locks, "a", "")));
        assert!(!writer.lock_or_enqueue(&set(&locks, "", "a")));
        assert!(!late.lock_or_enqueue(&set(&locks, "a", "")));
        drop(writer);
        assert!(holds(&mut late));
    }

    #[test]
    fn request_keeps_its_place_when_it_needs_other_locks() {
        let locks = RecordLocks::default();
        let [mut old, mut other, mut new] = [(); 3].map(|()| locks.ticket());
        assert!(old.lock_or_enqueue(&set(&locks, "a", "a")) && other.lock_or_enqueue(&set(&locks, "b", "b")));
        assert!(!new.lock_or_enqueue(&set(&locks, "a", "a")));
        assert!(!old.lock_or_enqueue(&set(&locks, "ab", "ab")));
        assert!(!holds(&mut new));
        drop(other);
        assert!(holds(&mut old));
    }
}
