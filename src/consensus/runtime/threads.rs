//! [`ThreadPool`] limits the threads that tokio spawns for disk reads.
//!
//! A task that blocks on the disk hands its thread's other tasks to another thread. Each thread needs memory for its
//! stack and allocator cache, and a small container cannot afford hundreds, so reads past the limit block in place.
//! This cannot deadlock, since no read depends on another task. Other blocking operations always hand off.
//!
//! The runtime spawns more threads than there are blocked reads, because a woken thread may not have run yet when the
//! next one is needed. Reads therefore get half of the limit, and at the full limit they all block in place until idle
//! threads exit.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Thread accounting for the process-wide runtime.
pub(super) static POOL: ThreadPool = ThreadPool::new();

/// Counts runtime threads and blocked disk reads in order to enforce the thread limit.
pub(super) struct ThreadPool {
    threads: AtomicUsize,
    /// Number of in-flight reads that handed their thread's tasks to another thread.
    reads: AtomicUsize,
    limit: OnceLock<ThreadLimit>,
}

#[derive(Clone, Copy)]
struct ThreadLimit {
    /// Number of worker threads, which do not count toward the limit.
    workers: usize,
    spare_threads_max: usize,
    prepare_thread: fn(),
}

impl ThreadPool {
    const fn new() -> ThreadPool {
        ThreadPool { threads: AtomicUsize::new(0), reads: AtomicUsize::new(0), limit: OnceLock::new() }
    }

    /// Sets the limit. Only the first call has an effect.
    pub(super) fn limit(&self, workers: usize, spare_threads_max: usize, prepare_thread: fn()) {
        self.limit.get_or_init(|| ThreadLimit { workers, spare_threads_max, prepare_thread });
    }

    /// Called when a runtime thread starts.
    pub(super) fn on_thread_start(&self) {
        self.threads.fetch_add(1, Ordering::Relaxed);
        self.prepare_thread();
    }

    /// Runs the per-thread setup. Workers also call this on wakeup, because they start before the limit is set.
    #[inline]
    pub(super) fn prepare_thread(&self) {
        if let Some(limit) = self.limit.get() {
            (limit.prepare_thread)();
        }
    }

    /// Called when a runtime thread exits.
    pub(super) fn on_thread_stop(&self) {
        self.threads.fetch_sub(1, Ordering::Relaxed);
    }

    /// Runs a disk `read` inside `hand_off` if the limit allows, and in place otherwise.
    pub(super) fn read(&self, read: &mut dyn FnMut(), hand_off: impl FnOnce(&mut dyn FnMut())) {
        let Some(limit) = self.limit.get() else { return hand_off(read) };
        let spare_threads = self.threads.load(Ordering::Relaxed).saturating_sub(limit.workers);
        let reads = self.reads.load(Ordering::Relaxed);
        if spare_threads >= limit.spare_threads_max || reads >= limit.spare_threads_max / 2 {
            return read();
        }

        self.reads.fetch_add(1, Ordering::Relaxed);
        hand_off(read);
        self.reads.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `count` nested reads and returns how many of them handed off their tasks.
    fn overlapping_reads(pool: &ThreadPool, count: usize) -> usize {
        if count == 0 {
            return 0;
        }
        let mut nested = 0;
        let mut handed_off = false;
        pool.read(&mut || nested = overlapping_reads(pool, count - 1), |read| {
            handed_off = true;
            read();
        });
        nested + usize::from(handed_off)
    }

    #[test]
    fn reads_beyond_half_of_the_limit_wait_in_place() {
        let pool = ThreadPool::new();
        assert_eq!(overlapping_reads(&pool, 20), 20);

        pool.limit(2, 8, || ());
        assert_eq!(overlapping_reads(&pool, 20), 4);
        assert_eq!(overlapping_reads(&pool, 3), 3);
    }

    #[test]
    fn reads_block_in_place_at_the_thread_limit() {
        static PREPARED: AtomicUsize = AtomicUsize::new(0);
        let pool = ThreadPool::new();
        pool.limit(2, 8, || {
            PREPARED.fetch_add(1, Ordering::Relaxed);
        });
        for _ in 0..10 {
            pool.on_thread_start();
        }
        assert_eq!(PREPARED.load(Ordering::Relaxed), 10);
        assert_eq!(overlapping_reads(&pool, 1), 0);

        pool.on_thread_stop();
        assert_eq!(overlapping_reads(&pool, 1), 1);
    }
}
