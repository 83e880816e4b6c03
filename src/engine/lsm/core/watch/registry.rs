//! [`Watches`]: the subscriptions of one engine, with the changes that their readers have not taken yet.
//!
//! Async tasks take the registry's lock, so it is not an `Env` lock. It is never held during an `Env` operation, nor
//! while a waker is woken or dropped.

use super::buffer::{CapturedOperation, ChangeBuffer};
use super::range_index::RangeIndex;
use crate::base::Error;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::versions::db_iter::Bounds;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};

/// By default, each buffer gets an equal share of this total, within the two limits below.
const TOTAL_BYTES: usize = 256 << 20;
const BUFFER_BYTES_MIN: usize = 64 << 10;
const BUFFER_BYTES_MAX: usize = 8 << 20;

/// Why a subscription captures no more changes.
#[derive(Clone)]
pub(in crate::lsm) enum WatchEnd {
    Lagged,
    Failed(Error),
}

#[derive(Default)]
struct Subscriber {
    keyspace: u32,
    bounds: Bounds,
    buffer: ChangeBuffer,
    buffer_bytes_max: Option<usize>,
    /// The last commits that were captured and released.
    captured: SeqNum,
    released: SeqNum,
    end: Option<WatchEnd>,
    waker: Option<Waker>,
}

#[derive(Default)]
struct Subscribers {
    by_id: Vec<Subscriber>,
    free_ids: Vec<usize>,
    default_buffer_bytes: usize,
    /// Each captured commit that is not readable yet, and its subscriber, in commit order.
    unreleased: VecDeque<(SeqNum, usize)>,
    to_wake: Vec<Waker>,
}

impl Subscribers {
    #[inline(always)]
    fn push(
        &mut self,
        ids: &[usize],
        operation: &CapturedOperation<'_>,
        shared: &mut Option<Bytes>,
        commit: SeqNum,
        is_ready: bool,
    ) {
        for &id in ids {
            let subscriber = &mut self.by_id[id];
            if subscriber.end.is_some() {
                continue;
            }
            let bytes_max = subscriber.buffer_bytes_max.unwrap_or(self.default_buffer_bytes);
            if !subscriber.buffer.push(commit, operation, shared, bytes_max) {
                subscriber.buffer.discard(commit);
                subscriber.end = Some(WatchEnd::Lagged);
            }

            let previous = std::mem::replace(&mut subscriber.captured, commit);
            if is_ready && subscriber.released >= previous {
                self.release(id, commit);
            } else if previous != commit {
                self.unreleased.push_back((commit, id));
            }
        }
    }

    #[inline]
    fn release(&mut self, id: usize, commit: SeqNum) {
        let subscriber = &mut self.by_id[id];
        // The commit may have been captured for an earlier subscriber with this ID.
        subscriber.released = subscriber.released.max(commit);
        if let Some(waker) = subscriber.waker.take() {
            self.to_wake.push(waker);
        }
    }

    fn release_up_to(&mut self, readable: SeqNum) {
        while let Some((commit, id)) = self.unreleased.pop_front_if(|(commit, _)| *commit <= readable) {
            self.release(id, commit);
        }
    }
}

#[derive(Default)]
struct Registry {
    index: RangeIndex,
    subscribers: Subscribers,
    /// Set once the engine is closed or poisoned.
    stopped: Option<Error>,
}

#[derive(Default)]
pub(in crate::lsm) struct Watches {
    registry: Mutex<Registry>,
    /// These two let writers skip the lock. They only change while it is held.
    is_active: AtomicBool,
    needs_release: AtomicBool,
}

/// # The writers' side
impl Watches {
    #[inline]
    pub(in crate::lsm) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    #[inline]
    pub(in crate::lsm) fn needs_release(&self) -> bool {
        self.needs_release.load(Ordering::Acquire)
    }

    /// Captures `batch`, to be released when its last sequence number, `commit`, is readable.
    pub(super) fn capture(&self, batch: &WriteBatch, commit: SeqNum, clock: (u64, i64), readable: SeqNum) {
        let Registry { index, subscribers, stopped: None } = &mut *self.registry.lock() else { return };
        let is_ready = commit <= readable;
        for operation in batch.iter() {
            let keyspace = operation.keyspace;
            let operation = CapturedOperation::new(operation, clock);
            if operation.kind != ValueKind::RangeDelete {
                let mut shared = None;
                for range in index.containing(keyspace, operation.key) {
                    subscribers.push(&range.ids, &operation, &mut shared, commit, is_ready);
                }
                continue;
            }

            let high = (!operation.value.is_empty()).then(|| operation.value.to_vec());
            let deleted = Bounds { low: operation.key.to_vec(), high };
            for range in index.overlapping(keyspace, &deleted) {
                let key = deleted.low().max(range.bounds.low());
                let value = deleted.high.iter().chain(&range.bounds.high).min().map_or(&[][..], Vec::as_slice);
                subscribers.push(
                    &range.ids,
                    &CapturedOperation { key, value, ..operation },
                    &mut None,
                    commit,
                    is_ready,
                );
            }
        }
        self.update_needs_release(subscribers);
    }

    /// Calls `readable` under the lock, so that the last of several racing threads sees the progress of all.
    pub(super) fn release(&self, readable: &dyn Fn() -> SeqNum) {
        let mut registry = self.registry.lock();
        registry.subscribers.release_up_to(readable());
        self.unlock_and_wake(registry);
    }

    /// Ends the subscriptions that overlap `bounds`. The next release wakes their readers.
    pub(in crate::lsm) fn end(&self, keyspace: u32, bounds: &Bounds, end: &WatchEnd) {
        let Registry { index, subscribers, .. } = &mut *self.registry.lock();
        for &id in index.overlapping(keyspace, bounds).concat_map(|range| &range.ids) {
            let subscriber = &mut subscribers.by_id[id];
            subscriber.end.get_or_insert_with(|| end.clone());
            subscribers.to_wake.extend(subscriber.waker.take());
        }
        self.update_needs_release(subscribers);
    }

    pub(super) fn stop(&self, error: Error, readable: &dyn Fn() -> SeqNum) {
        let mut registry = self.registry.lock();
        registry.stopped.get_or_insert(error);
        let subscribers = &mut registry.subscribers;
        subscribers.release_up_to(readable());
        subscribers.unreleased.clear();
        subscribers.to_wake.extend(subscribers.by_id.iter_mut().filter_map(|subscriber| subscriber.waker.take()));
        self.unlock_and_wake(registry);
    }

    /// Implements the planted bug `watch_lag_unreported`.
    pub(super) fn forget_lag(&self) {
        for subscriber in &mut self.registry.lock().subscribers.by_id {
            subscriber.end = None;
        }
    }

    fn unlock_and_wake(&self, mut registry: MutexGuard<'_, Registry>) {
        let wakers = std::mem::take(&mut registry.subscribers.to_wake);
        self.update_needs_release(&registry.subscribers);
        drop(registry);
        for waker in wakers {
            waker.wake();
        }
    }

    fn update_needs_release(&self, subscribers: &Subscribers) {
        let has_work = !subscribers.unreleased.is_empty() || !subscribers.to_wake.is_empty();
        self.needs_release.store(has_work, Ordering::Release);
    }
}

/// # The readers' side
impl Watches {
    pub(super) fn subscribe(&self, keyspace: u32, bounds: Bounds) -> usize {
        let Registry { index, subscribers, .. } = &mut *self.registry.lock();
        let id = subscribers.free_ids.pop().unwrap_or_else(|| {
            subscribers.by_id.push(Subscriber::default());
            subscribers.by_id.len() - 1
        });
        index.insert(keyspace, &bounds, id);
        subscribers.by_id[id] = Subscriber { keyspace, bounds, ..Subscriber::default() };
        self.update_count(subscribers);
        id
    }

    pub(super) fn unsubscribe(&self, id: usize) {
        let mut registry = self.registry.lock();
        let subscriber = std::mem::take(&mut registry.subscribers.by_id[id]);
        registry.index.remove(subscriber.keyspace, &subscriber.bounds, id);
        registry.subscribers.free_ids.push(id);
        self.update_count(&mut registry.subscribers);
        drop(registry);
    }

    pub(super) fn set_buffer_bytes(&self, id: usize, bytes: usize) {
        self.registry.lock().subscribers.by_id[id].buffer_bytes_max = Some(bytes);
    }

    /// Refills `taken` if it is empty. Once its next operation is released, returns the last released commit.
    pub(super) fn poll(
        &self,
        id: usize,
        taken: &mut ChangeBuffer,
        waker: Option<&Waker>,
    ) -> Poll<Result<SeqNum, WatchEnd>> {
        let mut waker = waker.cloned();
        let Registry { subscribers, stopped, .. } = &mut *self.registry.lock();
        let subscriber = &mut subscribers.by_id[id];
        if taken.next_commit().is_none() {
            taken.clear();
            std::mem::swap(taken, &mut subscriber.buffer);
        }

        match (taken.next_commit(), &subscriber.end, stopped) {
            (Some(commit), ..) if commit <= subscriber.released => Poll::Ready(Ok(subscriber.released)),
            (None, Some(end), _) => Poll::Ready(Err(end.clone())),
            (.., Some(error)) => Poll::Ready(Err(WatchEnd::Failed(error.clone()))),
            _ => {
                taken.shrink();
                subscriber.buffer.shrink();
                std::mem::swap(&mut subscriber.waker, &mut waker);
                Poll::Pending
            }
        }
    }

    fn update_count(&self, subscribers: &mut Subscribers) {
        let count = subscribers.by_id.len() - subscribers.free_ids.len();
        subscribers.default_buffer_bytes = (TOTAL_BYTES / count.max(1)).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
        self.is_active.store(count > 0, Ordering::Relaxed);
    }
}
