//! [`LockTable`]: reader-writer locks for one group's keys, with a single wait order for all requests.
//!
//! Each key has its own lock, identified by 48 bits of its hash. Uncontended locks are acquired with one atomic
//! operation each. Otherwise the request joins the queues of all its locks atomically, under a single mutex, and each
//! lock is handed directly from its holder to the first waiter. The [`WHOLE`] lock covers all keys: every request holds
//! it in shared mode unless it needs exclusive access to the databases.
//!
//! Only locks in use consume memory. A lock id maps to an atomic *word*, which stores the id and holder count of one
//! lock. On a collision, the second lock keeps its holders in a map under the mutex, next to the queues. This is
//! slower, but never makes a request wait for an unrelated lock.
//!
//! **Invariants**
//! - **Fairness:** a request waits only for earlier requests. All queues use the same order, which also rules out
//!   deadlock. **Tripped by** `cmd_lock_jumps_queue`.
//! - A lock holder never waits for another lock. It tries to acquire it, and restarts on failure.
//! - The holders of a lock are either all in its word, or all in the map.
//! - A word has [`CONTENDED`] set if and only if one of its locks is in the map. Holders are then added only under the
//!   mutex.
//!
//! **Async tasks** wait without occupying a thread, and their locks stay reserved until they are polled again. The
//! runtime may have no thread to poll them because that thread is itself blocked here. A blocked thread therefore
//! revokes locks that a task has left unused for [`REVOKE_TIMEOUT`], and the task requeues.
//!
//! **Limits:** keys with the same name in different databases share a lock. The words use 512 KiB across all groups,
//! with a minimum of 16 KiB per group.
//!
//! Source: the lock manager of Calvin (Thomson et al. 2012, 3.2).

use crate::command::model::format::key_hash;
use crate::command::model::slot::SLOTS;
use aidb_engine::base::prefetch::prefetch;
use aidb_env::{Condvar, Mutex};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

/// A 48-bit lock id.
pub(in crate::command::db) type LockId = u64;

/// The global lock, which covers all keys. Its word has a cache line to itself.
pub(in crate::command::db) const WHOLE: LockId = 0;

const WORDS_PER_LINE: usize = 8;
const LINES_MAX: usize = 8192;
const LINES_MIN: usize = 256;
/// A word's low bits hold the reader count. All ones means that a writer holds the lock.
const WRITER: u64 = 0x7fff;
/// Set on a word while any lock that maps to it has an entry in the map.
const CONTENDED: u64 = 0x8000;
/// A word's upper bits hold the id of the lock that occupies it.
const LOCK_SHIFT: u32 = 16;
/// How long a blocked thread sleeps between checks for stalled tasks.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(100);

/// Maps a key hash to its lock.
#[inline]
pub(in crate::command::db) fn lock_of(key_hash: u64) -> LockId {
    (key_hash >> LOCK_SHIFT).max(WHOLE + 1)
}

/// Returns a key's lock.
#[inline]
pub(in crate::command::db) fn lock_of_key(key: &[u8]) -> LockId {
    lock_of(key_hash(key))
}

/// A lock and its mode. Claims sort by lock id, with exclusive before shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command::db) struct Claim(u64);

impl Claim {
    pub(in crate::command::db) fn new(lock: LockId, is_shared: bool) -> Claim {
        Claim(lock << 1 | u64::from(is_shared))
    }

    pub(in crate::command::db) fn exclusive(lock: LockId) -> Claim {
        Claim::new(lock, false)
    }

    pub(in crate::command::db) fn lock(self) -> LockId {
        self.0 >> 1
    }

    pub(super) fn is_shared(self) -> bool {
        self.0 & 1 == 1
    }

    fn weight(self) -> u64 {
        if self.is_shared() { 1 } else { WRITER }
    }

    /// Returns whether the claim is compatible with the lock's current holders.
    fn is_compatible(self, holders: u64) -> bool {
        if self.is_shared() { holders < WRITER - 1 } else { holders == 0 }
    }

    /// Returns `word` with this claim added, or `None` if it is occupied by another lock or has conflicting holders.
    #[inline]
    fn added_to(self, word: u64) -> Option<u64> {
        if word & WRITER == 0 {
            return Some(self.lock() << LOCK_SHIFT | word & CONTENDED | self.weight());
        }
        let may_join = is_occupied_by(word, self.lock()) && self.is_compatible(word & WRITER);
        if may_join { Some(word + self.weight()) } else { None }
    }

    /// Returns whether `word` shows that this claim's lock is held in a conflicting mode.
    fn conflicts_with(self, word: u64) -> bool {
        is_occupied_by(word, self.lock()) && !self.is_compatible(word & WRITER)
    }
}

/// Returns whether `word` is occupied by `lock`.
#[inline]
fn is_occupied_by(word: u64, lock: LockId) -> bool {
    word & WRITER != 0 && word >> LOCK_SHIFT == lock
}

#[repr(align(64))]
struct CacheLine([AtomicU64; WORDS_PER_LINE]);

const _: () = assert!(size_of::<CacheLine>() == 64);

/// Identifies a request in the queue. Later requests have higher numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestId(u64);

enum Waiter {
    Thread(Arc<Condvar>),
    Task(Waker),
}

struct Request {
    claims: Vec<Claim>,
    /// The number of claims that have not been granted yet.
    pending_claims: usize,
    waiter: Waiter,
}

/// A lock that has waiters, or whose word is occupied by another lock.
#[derive(Default)]
struct MappedLock {
    /// The holder count, encoded as in a word. Zero if the word tracks the holders.
    holders: u64,
    waiting: VecDeque<(RequestId, Claim)>,
}

struct Queue {
    /// Requests that are still waiting or have not yet picked up their locks.
    requests: BTreeMap<RequestId, Request>,
    by_lock: BTreeMap<LockId, MappedLock>,
    last: RequestId,
}

impl Queue {
    /// Returns the oldest task that was granted its locks but has not picked them up.
    fn woken_task(&self) -> Option<RequestId> {
        let is_woken = |request: &Request| request.pending_claims == 0 && matches!(request.waiter, Waiter::Task(_));
        self.requests.iter().find(|(_, request)| is_woken(request)).map(|(id, _)| *id)
    }

    /// Removes a request from one lock's wait queue. Returns false if it was not queued there.
    fn stop_waiting(&mut self, id: RequestId, claim: Claim) -> bool {
        let Some(mapped) = self.by_lock.get_mut(&claim.lock()) else { return false };
        let Ok(at) = mapped.waiting.binary_search(&(id, claim)) else { return false };
        mapped.waiting.remove(at);
        true
    }
}

/// Fair reader-writer locks for keys. A list of claims must not contain a lock twice.
pub(in crate::command::db) struct LockTable {
    lines: Box<[CacheLine]>,
    queue: Mutex<Queue>,
}

impl LockTable {
    /// Creates a lock table sized for `slots` hash slots.
    pub(in crate::command::db) fn new(slots: usize) -> LockTable {
        let line_count = (LINES_MAX * slots / usize::from(SLOTS)).max(LINES_MIN);
        let line = |_| const { CacheLine([const { AtomicU64::new(0) }; WORDS_PER_LINE]) };
        let queue = Queue { requests: BTreeMap::new(), by_lock: BTreeMap::new(), last: RequestId::default() };
        LockTable { lines: (0..line_count).map(line).collect(), queue: Mutex::new(queue) }
    }

    /// Returns a lock's word index. The mapping is monotonic, so locks that share a word are adjacent in the map.
    #[inline]
    fn word_index(&self, lock: LockId) -> usize {
        if lock == WHOLE {
            return 0;
        }

        // Scale the upper 32 bits of the id to the words after the first line.
        let count = ((self.lines.len() - 1) * WORDS_PER_LINE) as u64;
        let upper_bits = lock >> 16;
        WORDS_PER_LINE + ((upper_bits * count) >> 32) as usize
    }

    #[inline]
    fn word(&self, lock: LockId) -> &AtomicU64 {
        let index = self.word_index(lock);
        &self.lines[index / WORDS_PER_LINE].0[index % WORDS_PER_LINE]
    }

    /// Atomically updates a lock's word. If `change` returns `None`, fails with the word's current value.
    #[inline]
    fn update(&self, lock: LockId, change: impl FnMut(u64) -> Option<u64>) -> Result<u64, u64> {
        self.word(lock).try_update(Ordering::AcqRel, Ordering::Acquire, change)
    }

    #[inline]
    pub(in crate::command::db) fn prefetch(&self, lock: LockId) {
        prefetch(self.word(lock));
    }

    /// Returns whether a claim would be granted at this moment.
    pub(in crate::command::db) fn is_free(&self, claim: Claim) -> bool {
        let word = self.word(claim.lock()).load(Ordering::Relaxed);
        if claim.conflicts_with(word) {
            return false;
        }
        if word & CONTENDED == 0 {
            return true;
        }

        let queue = self.queue.lock();
        let Some(mapped) = queue.by_lock.get(&claim.lock()) else { return true };
        mapped.waiting.is_empty() && claim.is_compatible(mapped.holders)
    }

    /// Takes all locks or none, without waiting.
    #[inline]
    pub(super) fn try_acquire(&self, claims: &[Claim]) -> bool {
        let mut queue = None;
        for (taken, &claim) in claims.iter().enumerate() {
            let Err(word) = self.acquire_in_word(claim) else { continue };
            if !claim.conflicts_with(word) {
                let queue = queue.get_or_insert_with(|| self.queue.lock());
                if self.acquire_in_map(queue, claim) {
                    continue;
                }
            }

            // Drop the guard first, because `release` may lock the mutex.
            drop(queue);
            self.release(&claims[..taken]);
            return false;
        }
        true
    }

    /// Takes a lock without the mutex. On failure, returns the word's current value.
    #[inline]
    fn acquire_in_word(&self, claim: Claim) -> Result<u64, u64> {
        self.update(claim.lock(), |word| if word & CONTENDED == 0 { claim.added_to(word) } else { None })
    }

    /// Tries to acquire a lock under the mutex, when its word is contended or occupied by another lock.
    #[cold]
    fn acquire_in_map(&self, queue: &mut Queue, claim: Claim) -> bool {
        let mapped = self.mapped(queue, claim.lock());
        let is_taken = mapped.waiting.is_empty() && self.add_holder(mapped, claim);
        self.grant(queue, claim.lock());
        is_taken
    }

    /// Returns the lock's map entry, creating it if needed. The caller must then add a waiter or call
    /// [`grant`](Self::grant).
    fn mapped<'q>(&self, queue: &'q mut Queue, lock: LockId) -> &'q mut MappedLock {
        self.word(lock).fetch_or(CONTENDED, Ordering::AcqRel);
        queue.by_lock.entry(lock).or_default()
    }

    /// Adds a holder to a mapped lock unless it conflicts with the current holders. Uses the word if possible, so that
    /// the map entry can be removed sooner.
    fn add_holder(&self, mapped: &mut MappedLock, claim: Claim) -> bool {
        if mapped.holders == 0 {
            match self.update(claim.lock(), |word| claim.added_to(word)) {
                Ok(_) => return true,
                Err(word) if is_occupied_by(word, claim.lock()) => return false,
                // Another lock occupies the word, so track the holders in the map.
                Err(_) => {}
            }
        }

        let is_compatible = claim.is_compatible(mapped.holders);
        if is_compatible {
            mapped.holders += claim.weight();
        }
        is_compatible
    }

    /// Upgrades a shared lock to exclusive if the caller is its only reader.
    pub(super) fn try_upgrade(&self, lock: LockId) -> bool {
        let has_one_reader = |word| is_occupied_by(word, lock) && word & WRITER == 1;
        match self.update(lock, |word| has_one_reader(word).then_some(word | WRITER)) {
            Ok(_) => return true,
            Err(word) if is_occupied_by(word, lock) => return false,
            Err(_) => {}
        }

        let mut queue = self.queue.lock();
        let mapped = queue.by_lock.get_mut(&lock).expect("a holder is in the word or in the map");
        let is_sole_reader = mapped.holders == 1;
        if is_sole_reader {
            mapped.holders = WRITER;
        }
        is_sole_reader
    }

    /// Releases locks in reverse order and grants them to waiters.
    #[inline]
    pub(in crate::command::db) fn release(&self, claims: &[Claim]) {
        let mut queue = None;
        for &claim in claims.iter().rev() {
            match self.release_in_word(claim) {
                Ok(word) if word & CONTENDED == 0 => {}
                Ok(_) => self.grant(queue.get_or_insert_with(|| self.queue.lock()), claim.lock()),
                Err(_) => self.release_in_map(queue.get_or_insert_with(|| self.queue.lock()), claim),
            }
        }
    }

    /// Removes a holder from the lock's word. Fails if the holder is tracked in the map instead.
    #[inline]
    fn release_in_word(&self, claim: Claim) -> Result<u64, u64> {
        self.update(claim.lock(), |word| is_occupied_by(word, claim.lock()).then(|| word - claim.weight()))
    }

    #[cold]
    fn release_in_map(&self, queue: &mut Queue, claim: Claim) {
        let mapped = queue.by_lock.get_mut(&claim.lock()).expect("a holder is in the word or in the map");
        debug_assert!(mapped.holders >= claim.weight(), "the holders of a lock are all in its word, or all in the map");
        mapped.holders -= claim.weight();
        self.grant(queue, claim.lock());
    }

    /// Blocks until the locks are acquired. Polls `keeps_waiting` every [`REVOKE_TIMEOUT`], and gives up, returning
    /// false, as soon as the callback returns false.
    pub(super) fn acquire(&self, claims: &[Claim], keeps_waiting: &mut dyn FnMut() -> bool) -> bool {
        let granted = Arc::<Condvar>::default();
        let mut queue = self.queue.lock();
        let id = self.push(&mut queue, claims.to_vec(), Waiter::Thread(granted.clone()));

        let mut woken = None;
        while queue.requests[&id].pending_claims > 0 {
            let has_timed_out = granted.wait_for(&mut queue, REVOKE_TIMEOUT);
            if !has_timed_out {
                continue;
            }

            // A task that has not run for a full timeout may need this thread to poll it, so revoke its locks.
            if woken.is_some_and(|task| queue.requests.contains_key(&task)) {
                while let Some(task) = queue.woken_task() {
                    self.remove(&mut queue, task);
                }
            }
            woken = queue.woken_task();

            drop(queue);
            let is_waiting = keeps_waiting();
            queue = self.queue.lock();
            if !is_waiting {
                self.remove(&mut queue, id);
                return false;
            }
        }

        queue.requests.remove(&id);
        true
    }

    /// Queues a request for a task, which must later [`pick_up`](Self::pick_up) its locks or [`cancel`](Self::cancel).
    pub(super) fn enqueue(&self, claims: Vec<Claim>, waker: &Waker) -> RequestId {
        self.push(&mut self.queue.lock(), claims, Waiter::Task(waker.clone()))
    }

    /// Returns `Ready` once a task's request has been granted or revoked.
    pub(super) fn poll(&self, id: RequestId, waker: &Waker) -> Poll<()> {
        match self.queue.lock().requests.get_mut(&id) {
            Some(Request { pending_claims: 1.., waiter: Waiter::Task(stored_waker), .. }) => {
                stored_waker.clone_from(waker);
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Dequeues a task's request and returns its claims if all of them were granted.
    pub(super) fn pick_up(&self, id: RequestId) -> Option<Vec<Claim>> {
        let mut queue = self.queue.lock();
        if queue.requests.get(&id)?.pending_claims > 0 {
            self.remove(&mut queue, id);
            return None;
        }
        queue.requests.remove(&id).map(|request| request.claims)
    }

    /// Cancels a task's request and releases any locks that it was granted.
    pub(super) fn cancel(&self, id: RequestId) {
        self.remove(&mut self.queue.lock(), id);
    }

    /// Registers a request, acquiring the locks that are free and queueing for the rest.
    fn push(&self, queue: &mut Queue, claims: Vec<Claim>, waiter: Waiter) -> RequestId {
        queue.last.0 += 1;
        let id = queue.last;

        let mut pending_claims = 0;
        for &claim in &claims {
            if self.acquire_in_word(claim).is_ok() {
                continue;
            }
            let mapped = self.mapped(queue, claim.lock());
            if mapped.waiting.is_empty() && self.add_holder(mapped, claim) {
                self.grant(queue, claim.lock());
            } else {
                debug_assert!(
                    mapped.waiting.back().is_none_or(|(last, _)| *last <= id),
                    "lock queues must be ordered by request id"
                );
                mapped.waiting.push_back((id, claim));
                pending_claims += 1;
            }
        }

        queue.requests.insert(id, Request { claims, pending_claims, waiter });
        id
    }

    /// Removes a request from every wait queue and releases any locks it was granted.
    fn remove(&self, queue: &mut Queue, id: RequestId) {
        let Some(request) = queue.requests.remove(&id) else { return };
        for claim in request.claims {
            let is_removed = queue.stop_waiting(id, claim) || self.release_in_word(claim).is_ok();
            if is_removed {
                self.grant(queue, claim.lock());
            } else {
                self.release_in_map(queue, claim);
            }
        }
    }

    /// Grants a lock to waiters in FIFO order until one conflicts with the holders. Removes the lock's map entry once
    /// it is no longer needed.
    #[cold]
    fn grant(&self, queue: &mut Queue, lock: LockId) {
        let Some(mapped) = queue.by_lock.get_mut(&lock) else { return };
        while let Some(&(id, claim)) = mapped.waiting.front() {
            if !self.add_holder(mapped, claim) {
                return;
            }
            mapped.waiting.pop_front();

            let request = queue.requests.get_mut(&id).expect("a request leaves all its queues");
            request.pending_claims -= 1;
            if request.pending_claims > 0 {
                continue;
            }
            match &request.waiter {
                Waiter::Thread(granted) => granted.notify_one(),
                Waiter::Task(waker) => waker.wake_by_ref(),
            }
        }

        if mapped.holders > 0 {
            return;
        }

        queue.by_lock.remove(&lock);
        let neighbours = [queue.by_lock.range(..lock).next_back(), queue.by_lock.range(lock..).next()];
        let shares_word = |other: LockId| self.word_index(other) == self.word_index(lock);
        let is_contended = neighbours.into_iter().flatten().any(|(other, _)| shares_word(*other));
        if !is_contended {
            self.word(lock).fetch_and(!CONTENDED, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn conflict(first: &[Claim], second: &[Claim]) -> bool {
        let excludes = |a: &Claim, b: &Claim| a.lock() == b.lock() && !(a.is_shared() && b.is_shared());
        first.iter().any(|a| second.iter().any(|b| excludes(a, b)))
    }

    proptest! {
        /// Locks 1 to 4 map to the same word.
        #[test]
        fn request_waits_iff_an_earlier_one_conflicts(
            steps in prop::collection::vec((prop::collection::btree_map(0..5_u64, any::<bool>(), 1..4), 0..12_usize), 1..40),
        ) {
            let table = LockTable::new(1);
            let mut open = Vec::<(Option<RequestId>, Vec<Claim>)>::new();
            let end = |(id, claims): (Option<RequestId>, Vec<Claim>)| {
                table.release(&id.map_or(claims, |id| table.pick_up(id).unwrap_or_default()));
            };
            for (modes, release_index) in steps {
                let claims: Vec<_> = modes.into_iter().map(|(lock, is_shared)| Claim::new(lock, is_shared)).collect();
                let id = if table.try_acquire(&claims) { None } else { Some(table.enqueue(claims.clone(), Waker::noop())) };
                open.push((id, claims));
                if release_index < open.len() {
                    end(open.remove(release_index));
                }
                for (at, (id, claims)) in open.iter().enumerate() {
                    let waits = id.is_some_and(|id| table.poll(id, Waker::noop()).is_pending());
                    prop_assert_eq!(waits, open[..at].iter().any(|(_, earlier)| conflict(earlier, claims)));
                }
            }
            for request in open {
                end(request);
            }
            prop_assert!((0..5).all(|lock| table.word(lock).load(Ordering::Relaxed) & (CONTENDED | WRITER) == 0));
            prop_assert!(table.queue.lock().by_lock.is_empty());
        }
    }

    #[test]
    fn a_thread_does_not_wait_for_tasks_that_cannot_run() {
        let table = LockTable::new(1);
        let claims = [Claim::exclusive(WHOLE)];
        let tasks = [(); 3].map(|()| table.enqueue(claims.to_vec(), Waker::noop()));
        assert!(table.acquire(&claims, &mut || true));
        assert!(tasks.iter().all(|id| table.poll(*id, Waker::noop()).is_ready() && table.pick_up(*id).is_none()));
    }

    #[test]
    fn only_the_sole_reader_can_upgrade() {
        let table = LockTable::new(1);
        let [in_word, in_map] = [1, 2].map(|lock| Claim::new(lock, true));
        assert!(table.try_acquire(&[in_word, in_map]) && table.try_acquire(&[in_word, in_map]));
        assert!(!table.try_upgrade(1) && !table.try_upgrade(2));

        table.release(&[in_word, in_map]);
        assert!(table.try_upgrade(1) && table.try_upgrade(2));
        assert_eq!([1, 2, 3].map(|lock| table.is_free(Claim::new(lock, true))), [false, false, true]);
    }

    #[test]
    fn locks_sharing_a_word_provide_mutual_exclusion() {
        let table = LockTable::new(1);
        let counters = [0; 3].map(AtomicU64::new);
        let count = |thread: usize| {
            for round in 0..3000 {
                let at = (thread + round) % counters.len();
                let claims = [Claim::exclusive(1 + at as u64)];
                assert!(table.try_acquire(&claims) || table.acquire(&claims, &mut || true));
                counters[at].store(counters[at].load(Ordering::Relaxed) + 1, Ordering::Relaxed);
                table.release(&claims);
            }
        };

        std::thread::scope(|scope| {
            for thread in 0..4 {
                scope.spawn(move || count(thread));
            }
        });
        assert_eq!(counters.map(AtomicU64::into_inner), [4000; 3]);
    }
}
