//! [`LockTable`]: reader-writer locks for the keys of one group, and the one queue in which all requests wait for them.
//!
//! A lock is 16 bits, and the hash of a key selects it. A request whose locks are free takes them with one atomic operation each.
//! Otherwise it joins the queues of all its locks in one step, under one mutex. A lock with a queue passes from its holder to the first
//! waiter. Lock [`WHOLE`] stands for all keys: each request shares it, unless it needs the databases for itself.
//!
//! **Invariants**
//! - **Fairness:** a request waits only for requests that came before it. All queues have one order, so there is no deadlock either.
//!   **Tripped by** `cmd_lock_jumps_queue`.
//! - The holder of a lock never waits for another one. It tries, and starts again if that fails.
//! - A lock has [`QUEUED`] exactly while its queue has a waiter.
//!
//! **A task** waits without a thread, and its locks stay reserved until it runs again. Its runtime may have no free thread, because that
//! thread waits here. So a blocked thread takes back the locks that a task has left unused for [`PATIENCE`], and the task queues again.
//!
//! **Limits:** two pipelines of 160 keys share a lock in one of ten cases. The locks of all groups take 512 KiB, and 16 KiB at least for each.
//!
//! Source: the lock manager of Calvin (Thomson et al. 2012, 3.2).

use crate::base::prefetch::prefetch;
use crate::command::model::slot::SLOTS;
use crate::env::{Condvar, Env, EnvCondvar, Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

/// The lock of all keys. No key has a lock in its cache line.
pub(in crate::command::db) const WHOLE: u32 = 0;

const LOCKS_PER_LINE: usize = 28;
const LINES_MAX: usize = 8192;
const LINES_MIN: usize = 256;
/// The lower bits of a lock count its readers. A writer sets all of them.
const WRITER: u16 = 0x7fff;
const QUEUED: u16 = 0x8000;
/// How long a blocked thread sleeps before it looks for tasks that cannot run.
const PATIENCE: Duration = Duration::from_millis(100);

/// A lock and its mode. Claims sort by lock, the exclusive one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command::db) struct Claim(u32);

impl Claim {
    pub(in crate::command::db) fn new(lock: u32, is_shared: bool) -> Claim {
        Claim(lock << 1 | u32::from(is_shared))
    }

    pub(in crate::command::db) fn exclusive(lock: u32) -> Claim {
        Claim::new(lock, false)
    }

    pub(in crate::command::db) fn lock(self) -> u32 {
        self.0 >> 1
    }

    pub(super) fn is_shared(self) -> bool {
        self.0 & 1 == 1
    }

    fn weight(self) -> u16 {
        if self.is_shared() { 1 } else { WRITER }
    }

    /// Returns the state of a lock with this claim added; `None` if its holders or its queue forbid that.
    fn added_to(self, state: u16) -> Option<u16> {
        let fits = if self.is_shared() { state < WRITER - 1 } else { state == 0 };
        fits.then(|| state + self.weight())
    }
}

#[repr(align(64))]
struct Line {
    locks: [AtomicU16; LOCKS_PER_LINE],
    /// The last [tick](LockTable::tick) before the release of one of these locks.
    released: AtomicU64,
}

const _: () = assert!(size_of::<Line>() == 64);

/// Identifies a request in the queue. Later requests have higher numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestId(u64);

enum Waiter<E: Env> {
    Thread(Arc<Condvar<E>>),
    Task(Waker),
}

struct Request<E: Env> {
    claims: Vec<Claim>,
    /// The number of claims that are not granted yet.
    missing: usize,
    waiter: Waiter<E>,
}

struct Queue<E: Env> {
    /// The requests that wait, or have not picked up their locks yet.
    requests: BTreeMap<RequestId, Request<E>>,
    by_lock: BTreeMap<u32, VecDeque<(RequestId, Claim)>>,
    last: RequestId,
}

impl<E: Env> Queue<E> {
    /// Returns the first task that has got its locks, and has not run since.
    fn woken_task(&self) -> Option<RequestId> {
        let is_woken = |request: &Request<E>| request.missing == 0 && matches!(request.waiter, Waiter::Task(_));
        self.requests.iter().find(|(_, request)| is_woken(request)).map(|(id, _)| *id)
    }
}

/// See the module. A list of claims names each lock once.
pub(in crate::command::db) struct LockTable<E: Env> {
    lines: Box<[Line]>,
    ticks: AtomicU64,
    queue: Mutex<E, Queue<E>>,
}

impl<E: Env> LockTable<E> {
    /// Creates the locks for the keys of so many hash slots.
    pub(in crate::command::db) fn new(slots: usize) -> LockTable<E> {
        let line =
            |_| const { Line { locks: [const { AtomicU16::new(0) }; LOCKS_PER_LINE], released: AtomicU64::new(0) } };
        let queue = Queue { requests: BTreeMap::new(), by_lock: BTreeMap::new(), last: RequestId::default() };
        LockTable {
            lines: (0..(LINES_MAX * slots / usize::from(SLOTS)).max(LINES_MIN)).map(line).collect(),
            ticks: AtomicU64::new(0),
            queue: Mutex::<E, _>::new(queue),
        }
    }

    /// Returns the lock for the hash of a key.
    #[inline]
    pub(in crate::command::db) fn lock_of(&self, key_hash: u64) -> u32 {
        let count = ((self.lines.len() - 1) * LOCKS_PER_LINE) as u64;
        LOCKS_PER_LINE as u32 + (((key_hash >> 32) * count) >> 32) as u32
    }

    #[inline]
    fn line(&self, lock: u32) -> &Line {
        &self.lines[lock as usize / LOCKS_PER_LINE]
    }

    #[inline]
    fn state(&self, lock: u32) -> &AtomicU16 {
        &self.line(lock).locks[lock as usize % LOCKS_PER_LINE]
    }

    #[inline]
    fn update(&self, lock: u32, change: impl FnMut(u16) -> Option<u16>) -> bool {
        self.state(lock).fetch_update(Ordering::AcqRel, Ordering::Acquire, change).is_ok()
    }

    #[inline]
    pub(in crate::command::db) fn prefetch(&self, lock: u32) {
        prefetch(self.line(lock));
    }

    /// Marks the present moment, for [`is_unused_since`](Self::is_unused_since).
    pub(super) fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Returns true if nobody has released a lock since `tick`. It may return false for a neighbour of the released lock.
    pub(super) fn is_unused_since(&self, lock: u32, tick: u64) -> bool {
        self.line(lock).released.load(Ordering::Relaxed) < tick
    }

    /// Returns whether a claim would be granted at this moment.
    pub(in crate::command::db) fn is_free(&self, claim: Claim) -> bool {
        claim.added_to(self.state(claim.lock()).load(Ordering::Relaxed)).is_some()
    }

    /// Takes all locks or none, without waiting.
    #[inline]
    pub(super) fn try_acquire(&self, claims: &[Claim]) -> bool {
        let taken = claims.iter().take_while(|claim| self.update(claim.lock(), |state| claim.added_to(state))).count();
        if taken < claims.len() {
            self.release(&claims[..taken]);
        }
        taken == claims.len()
    }

    /// Makes the caller's shared lock exclusive, if it has no other reader.
    pub(super) fn try_upgrade(&self, lock: u32) -> bool {
        self.update(lock, |state| (state & WRITER == 1).then_some(state | WRITER))
    }

    /// Releases locks, the first one last, and passes them on.
    #[inline]
    pub(in crate::command::db) fn release(&self, claims: &[Claim]) {
        let (tick, mut queue) = (self.ticks.load(Ordering::SeqCst), None);
        for claim in claims.iter().rev() {
            if self.is_unused_since(claim.lock(), tick) {
                self.line(claim.lock()).released.fetch_max(tick, Ordering::Relaxed);
            }
            if self.state(claim.lock()).fetch_sub(claim.weight(), Ordering::AcqRel) & QUEUED != 0 {
                self.grant(queue.get_or_insert_with(|| self.queue.lock()), claim.lock());
            }
        }
    }

    /// Blocks the thread until it has the locks. After each [`PATIENCE`] it asks `keeps_waiting`, and otherwise returns false.
    pub(super) fn acquire(&self, claims: &[Claim], keeps_waiting: &mut dyn FnMut() -> bool) -> bool {
        let (granted, mut queue) = (Arc::<Condvar<E>>::default(), self.queue.lock());
        let (id, mut woken) = (self.push(&mut queue, claims.to_vec(), Waiter::Thread(granted.clone())), None);
        while queue.requests[&id].missing > 0 {
            if !granted.wait_for(&mut queue, PATIENCE) {
                continue;
            }
            if woken.is_some_and(|task| queue.requests.contains_key(&task)) {
                while let Some(task) = queue.woken_task() {
                    self.remove(&mut queue, task);
                }
            }
            woken = queue.woken_task();
            if !MutexGuard::<E, _>::unlocked(&mut queue, &mut *keeps_waiting) {
                self.remove(&mut queue, id);
                return false;
            }
        }
        queue.requests.remove(&id);
        true
    }

    /// Queues a task. It has to [`pick_up`](Self::pick_up) its locks, or [`cancel`](Self::cancel) the request.
    pub(super) fn enqueue(&self, claims: Vec<Claim>, waker: &Waker) -> RequestId {
        self.push(&mut self.queue.lock(), claims, Waiter::Task(waker.clone()))
    }

    /// Returns whether the wait of a task has ended.
    pub(super) fn poll(&self, id: RequestId, waker: &Waker) -> Poll<()> {
        match self.queue.lock().requests.get_mut(&id) {
            Some(Request { missing: 1.., waiter: Waiter::Task(known), .. }) => {
                known.clone_from(waker);
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }

    /// Ends the request of a task. Returns its claims if it holds them.
    pub(super) fn pick_up(&self, id: RequestId) -> Option<Vec<Claim>> {
        let mut queue = self.queue.lock();
        if queue.requests.get(&id)?.missing > 0 {
            self.remove(&mut queue, id);
        }
        queue.requests.remove(&id).map(|request| request.claims)
    }

    /// Ends the request of a task, and passes its locks on.
    pub(super) fn cancel(&self, id: RequestId) {
        self.remove(&mut self.queue.lock(), id);
    }

    /// Takes the free locks of a request, and appends it to the queues of the others.
    fn push(&self, queue: &mut Queue<E>, claims: Vec<Claim>, waiter: Waiter<E>) -> RequestId {
        queue.last.0 += 1;
        let (id, mut missing) = (queue.last, 0);
        for claim in &claims {
            let mut added = None;
            self.update(claim.lock(), |state| {
                added = claim.added_to(state);
                added.or(Some(state | QUEUED))
            });
            if added.is_none() {
                queue.by_lock.entry(claim.lock()).or_default().push_back((id, *claim));
                missing += 1;
            }
        }
        queue.requests.insert(id, Request { claims, missing, waiter });
        id
    }

    fn remove(&self, queue: &mut Queue<E>, id: RequestId) {
        for claim in queue.requests.remove(&id).map(|request| request.claims).unwrap_or_default() {
            let waiting = queue.by_lock.get_mut(&claim.lock());
            let left = waiting.and_then(|waiting| waiting.remove(waiting.binary_search(&(id, claim)).ok()?));
            if left.is_none() {
                self.state(claim.lock()).fetch_sub(claim.weight(), Ordering::AcqRel);
            }
            self.grant(queue, claim.lock());
        }
    }

    /// Gives a lock to the first waiters of its queue, as far as its holders allow that.
    #[cold]
    fn grant(&self, queue: &mut Queue<E>, lock: u32) {
        let Some(waiting) = queue.by_lock.get_mut(&lock) else { return };
        while let Some(&(id, claim)) = waiting.front() {
            if !self.update(lock, |state| Some(claim.added_to(state & WRITER)? | QUEUED)) {
                return;
            }
            waiting.pop_front();
            let request = queue.requests.get_mut(&id).expect("a request leaves all its queues");
            request.missing -= 1;
            match &request.waiter {
                _ if request.missing > 0 => {}
                Waiter::Thread(granted) => granted.notify_one(),
                Waiter::Task(waker) => waker.wake_by_ref(),
            }
        }
        queue.by_lock.remove(&lock);
        self.state(lock).fetch_and(WRITER, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::hash::scatter;
    use crate::env::StdEnv;
    use proptest::prelude::*;

    fn conflict(first: &[Claim], second: &[Claim]) -> bool {
        let excludes = |a: &Claim, b: &Claim| a.lock() == b.lock() && !(a.is_shared() && b.is_shared());
        first.iter().any(|a| second.iter().any(|b| excludes(a, b)))
    }

    proptest! {
        #[test]
        fn a_request_waits_exactly_for_earlier_ones_that_exclude_it(
            steps in prop::collection::vec((prop::collection::btree_map(0..5_u32, any::<bool>(), 1..4), 0..12_usize), 1..40),
        ) {
            let (table, mut open) = (LockTable::<StdEnv>::new(1), Vec::<(Option<RequestId>, Vec<Claim>)>::new());
            let end = |(id, claims): (Option<RequestId>, Vec<Claim>)| {
                table.release(&id.map_or(claims, |id| table.pick_up(id).unwrap_or_default()));
            };
            for (modes, ending) in steps {
                let claims: Vec<_> = modes.into_iter().map(|(lock, is_shared)| Claim::new(lock, is_shared)).collect();
                open.push(((!table.try_acquire(&claims)).then(|| table.enqueue(claims.clone(), Waker::noop())), claims));
                if ending < open.len() {
                    end(open.remove(ending));
                }
                for (at, (id, claims)) in open.iter().enumerate() {
                    let waits = id.is_some_and(|id| table.poll(id, Waker::noop()).is_pending());
                    prop_assert_eq!(waits, open[..at].iter().any(|(_, earlier)| conflict(earlier, claims)));
                }
            }
            open.into_iter().for_each(end);
            prop_assert!((0..5).all(|lock| table.is_free(Claim::exclusive(lock))));
        }
    }

    #[test]
    fn a_thread_does_not_wait_for_tasks_that_cannot_run() {
        let (table, claims) = (LockTable::<StdEnv>::new(1), [Claim::exclusive(WHOLE)]);
        let tasks = [(); 3].map(|()| table.enqueue(claims.to_vec(), Waker::noop()));
        assert!(table.acquire(&claims, &mut || true));
        assert!(tasks.iter().all(|id| table.poll(*id, Waker::noop()).is_ready() && table.pick_up(*id).is_none()));
    }

    #[test]
    fn pipelines_of_160_keys_seldom_collide() {
        let table = LockTable::<StdEnv>::new(SLOTS.into());
        let pipeline = |number: u64| {
            Vec::from_iter((0..160).map(|key| Claim::exclusive(table.lock_of(scatter(number * 160 + key)))))
        };
        assert!((0..100).filter(|pair| conflict(&pipeline(2 * pair), &pipeline(2 * pair + 1))).count() < 20);
    }
}
