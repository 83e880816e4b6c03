//! [`Prefetcher`]: starts disk reads before the requests that need them are executed.
//!
//! A read that blocks on the disk moves all other sessions to another thread, which costs more than the read itself.
//! While such reads are frequent, a session therefore prefetches its keys' records and yields, so that they are in the
//! page cache by its next turn. Reads from a whole pipeline, and from all sessions on a thread, reach the disk
//! together.
//!
//! A prefetch is only a hint: it takes no key locks and returns no data, so it cannot affect replies. If a record has
//! not arrived after [`TURNS_MAX`] turns, the server has little else to do, and the command blocks as usual.
//!
//! **Credit.** Prefetching a cached record wastes a lookup, so each key costs one credit and each read that hit the
//! disk earns [`CREDIT_OF_READ`]. Sessions skip prefetching when the credit runs out.
//!
//! The page cache holds the reads in flight, so they need neither io_uring, which many containers forbid, nor buffers
//! of their own.
//!
//! **Limits:** only the first [`KEYS_MAX`] keys of a batch are prefetched, and only one member per request for a large
//! hash, set or sorted set.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::env::Env;
use crate::planted;
use crate::server::host::{Host, HostEnv, Runtime};

/// Maximum number of times that a session yields while waiting for its records.
const TURNS_MAX: usize = 8;
/// The number of wasted prefetches that cost about as much as one move to another thread.
const CREDIT_OF_READ: u32 = 32;
/// Maximum number of keys prefetched per batch. Also caps the credit.
pub(crate) const KEYS_MAX: usize = 1024;
/// Maximum number of keys in one turn. Starting a read takes some microseconds.
const KEYS_OF_TURN: usize = 64;

/// The data that some requests will read.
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

    /// Records that `reads` reads needed the device, and that `keys` keys were prefetched.
    #[inline]
    pub(crate) fn note(&self, reads: u32, keys: u32) {
        if reads > 0 || keys > 0 {
            // Lost updates are harmless, since the credit is only an estimate.
            let credit = self.credit.load(Ordering::Relaxed).saturating_add(reads.saturating_mul(CREDIT_OF_READ));
            self.credit.store(credit.saturating_sub(keys).min(KEYS_MAX as u32), Ordering::Relaxed);
        }
    }

    /// Prefetches `keys`, and lets other sessions run meanwhile. `prefetch` returns true for a key whose record is in
    /// memory.
    pub(crate) async fn fetch<K>(&self, keys: &[K], prefetch: impl Fn(&K) -> bool) {
        let mut missing = Vec::new();
        for (turn, keys) in keys.chunks(KEYS_OF_TURN).enumerate() {
            if turn > 0 {
                Host::yield_now().await;
            }
            missing.extend(keys.iter().filter(|key| !prefetch(key)));
        }

        self.note(missing.len() as u32, keys.len() as u32);
        for _ in 0..TURNS_MAX {
            if missing.is_empty() {
                break;
            }
            planted!(HostEnv, "srv_prefetch_keeps_turn" => continue);
            Host::yield_now().await;
            // The device answers about in order, so stop at the first record that is still missing.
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
        prefetcher.note(0, CREDIT_OF_READ - 1);
        assert!(prefetcher.is_on());
        prefetcher.note(0, 1);
        assert!(!prefetcher.is_on());
        prefetcher.note(u32::MAX, 0);
        prefetcher.note(0, KEYS_MAX as u32);
        assert!(!prefetcher.is_on(), "a long time of cold reads is soon forgotten");
    }

    /// Prefetches three keys from a device that answers during the turn of another task. Returns the probes and their
    /// results.
    async fn probes_beside_a_device() -> Vec<(u8, bool)> {
        let prefetcher = Prefetcher::default();
        let has_answered = Cell::new(false);
        let probes = RefCell::new(Vec::new());
        let prefetch = |key: &u8| {
            let is_there = *key == 2 || has_answered.get();
            probes.borrow_mut().push((*key, is_there));
            is_there
        };
        tokio::join!(biased; prefetcher.fetch(&[1, 2, 3], prefetch), async { has_answered.set(true) });
        assert!(prefetcher.is_on());
        probes.take()
    }

    #[tokio::test]
    async fn all_reads_start_before_the_session_yields() {
        let expected = [(1, false), (2, true), (3, false), (1, true), (3, true)];
        assert_eq!(probes_beside_a_device().await, expected);
        #[cfg(debug_assertions)]
        {
            crate::env::plant("srv_prefetch_keeps_turn");
            assert_ne!(probes_beside_a_device().await, expected);
            crate::env::plant("");
        }
    }

    #[tokio::test]
    async fn a_device_that_never_answers_is_left_to_the_command() {
        let probes = Cell::new(0);
        let never = |(): &()| {
            probes.set(probes.get() + 1);
            false
        };
        Prefetcher::default().fetch(&[(); 100], never).await;
        assert_eq!(probes.get(), 100 + TURNS_MAX);
    }
}
