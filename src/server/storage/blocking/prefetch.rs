//! [`Prefetcher`]: starts disk reads before the requests that need them are executed.
//!
//! A read that blocks on the disk moves all other sessions to another thread, which costs more than the read itself.
//! While such reads are frequent, a session therefore prefetches its keys' records and yields, so that they are in the
//! page cache by its next *turn*, the next time that the runtime polls it. Reads from a whole pipeline, and from all
//! sessions on a thread, reach the disk together.
//!
//! A prefetch is only a hint: it takes no key locks and returns no data, so it cannot affect replies.
//!
//! On a thread with nothing else to do, turns pass much faster than a disk responds, so the thread pauses briefly
//! between them. That is cheaper than polling or a handoff and, unlike a blocking read, cannot hang with the disk. If a
//! record has not arrived after [`TURNS_MAX`] turns, the command blocks as usual.
//!
//! **Credit.** Prefetching a cached record wastes a lookup, so each key costs one credit and each read that hit the
//! disk earns [`CREDIT_PER_READ`]. Sessions skip prefetching when the credit runs out.
//!
//! The page cache holds the reads in flight, so they need neither io_uring, which many containers forbid, nor buffers
//! of their own.
//!
//! **Limits:** only the first [`KEYS_MAX`] keys of a batch are prefetched, and only one member per request for a large
//! hash, set or sorted set.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::env::Env;
use crate::planted;
use crate::server::host::{Host, HostEnv, Runtime};

/// Maximum number of times that a session yields while waiting for its records.
const TURNS_MAX: usize = 8;
/// An idle thread's pause starts at about one SSD read, and doubles with each turn up to the maximum.
const PAUSE_MIN: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_micros(200);
/// Credit earned per disk read. This many wasted prefetches cost about as much as one thread handoff.
const CREDIT_PER_READ: u32 = 32;
/// Maximum number of keys prefetched per batch. Also caps the credit.
pub(crate) const KEYS_MAX: usize = 1024;
/// Maximum number of keys prefetched before yielding, because starting each read takes a few microseconds.
const KEYS_PER_TURN: usize = 64;

/// The keys and members that a batch is about to read.
pub(crate) struct Wanted<'a> {
    pub(crate) keys: Vec<&'a [u8]>,
    /// Pairs of key and collection member.
    pub(crate) members: Vec<(&'a [u8], &'a [u8])>,
}

/// Enables prefetching while disk reads are frequent.
#[derive(Debug, Default)]
pub(crate) struct Prefetcher {
    credit: AtomicU32,
}

impl Prefetcher {
    /// Returns whether sessions should prefetch.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.credit.load(Ordering::Relaxed) > 0
    }

    /// Adds credit for `reads` disk reads, and charges for `keys` prefetched keys.
    #[inline]
    pub(crate) fn note(&self, reads: u32, keys: u32) {
        if reads > 0 || keys > 0 {
            // Lost updates are harmless, since the credit is only an estimate.
            let credit = self.credit.load(Ordering::Relaxed).saturating_add(reads.saturating_mul(CREDIT_PER_READ));
            self.credit.store(credit.saturating_sub(keys).min(KEYS_MAX as u32), Ordering::Relaxed);
        }
    }

    /// Prefetches `keys`, and lets other sessions run meanwhile. `prefetch` returns true for a key whose record is in
    /// memory.
    pub(crate) async fn fetch<K>(&self, keys: &[K], prefetch: impl Fn(&K) -> bool) {
        let mut missing = Vec::new();
        for (turn, keys) in keys.chunks(KEYS_PER_TURN).enumerate() {
            if turn > 0 {
                Host::yield_now().await;
            }
            missing.extend(keys.iter().filter(|key| !prefetch(key)));
        }

        self.note(missing.len() as u32, keys.len() as u32);
        for turn in 0..TURNS_MAX {
            if missing.is_empty() {
                break;
            }
            planted!(HostEnv, "srv_prefetch_keeps_turn" => continue);
            Host::yield_or_pause(PAUSE_MAX.min(PAUSE_MIN * (1 << turn))).await;
            // Reads complete roughly in order, so stop at the first record that is still missing.
            let arrived = missing.iter().take_while(|key| prefetch(key)).count();
            missing.drain(..arrived);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    #[test]
    fn sessions_prefetch_only_while_enough_reads_need_the_device() {
        let prefetcher = Prefetcher::default();
        assert!(!prefetcher.is_on());
        prefetcher.note(1, 0);
        prefetcher.note(0, CREDIT_PER_READ - 1);
        assert!(prefetcher.is_on());
        prefetcher.note(0, 1);
        assert!(!prefetcher.is_on());
        prefetcher.note(u32::MAX, 0);
        prefetcher.note(0, KEYS_MAX as u32);
        assert!(!prefetcher.is_on(), "the credit should be capped");
    }

    /// Prefetches three keys from a fake disk that responds once another task has run. Returns each probe and its
    /// result.
    async fn probes_with_async_disk() -> Vec<(u8, bool)> {
        let prefetcher = Prefetcher::default();
        let has_answered = Cell::new(false);
        let probes = RefCell::new(Vec::new());
        let prefetch = |key: &u8| {
            let is_cached = *key == 2 || has_answered.get();
            probes.borrow_mut().push((*key, is_cached));
            is_cached
        };
        tokio::join!(biased; prefetcher.fetch(&[1, 2, 3], prefetch), async { has_answered.set(true) });
        assert!(prefetcher.is_on());
        probes.take()
    }

    #[tokio::test]
    async fn all_reads_start_before_the_session_yields() {
        let expected = [(1, false), (2, true), (3, false), (1, true), (3, true)];
        assert_eq!(probes_with_async_disk().await, expected);
        #[cfg(debug_assertions)]
        {
            crate::env::plant("srv_prefetch_keeps_turn");
            assert_ne!(probes_with_async_disk().await, expected);
            crate::env::plant("");
        }
    }

    #[tokio::test]
    async fn gives_up_on_an_unresponsive_disk() {
        let probes = Cell::new(0);
        let never = |(): &()| {
            probes.set(probes.get() + 1);
            false
        };
        Prefetcher::default().fetch(&[(); 100], never).await;
        assert_eq!(probes.get(), 100 + TURNS_MAX);
    }
}
