//! Starts disk reads before the requests that need them are executed.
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
//! Prefetching a cached record wastes a lookup, so sessions do it only while the engine reports that reads are cold.
//! They share that estimate with the engine's own early reads, and are charged for each key.
//!
//! The page cache holds the reads in flight, so they need neither io_uring, which many containers forbid, nor buffers
//! of their own.
//!
//! **Limits:** only the first [`KEYS_MAX`] keys of a batch are prefetched, and only one member per request for a large
//! hash, set or sorted set.

use std::time::Duration;

use aidb_consensus::runtime::Runtime;
use aidb_env::hooks;
use aidb_env::planted;

/// Maximum number of times that a session yields while waiting for its records.
const TURNS_MAX: usize = 8;
/// An idle thread's pause starts at about one SSD read, and doubles with each turn up to the maximum.
const PAUSE_MIN: Duration = Duration::from_micros(50);
const PAUSE_MAX: Duration = Duration::from_micros(200);
/// Maximum number of keys prefetched per batch.
pub(crate) const KEYS_MAX: usize = 1024;
/// Maximum number of keys prefetched before yielding, because starting each read takes a few microseconds.
const KEYS_PER_TURN: usize = 64;

/// The keys and members that a batch is about to read.
pub(crate) struct Wanted<'a> {
    pub(crate) keys: Vec<&'a [u8]>,
    /// Pairs of key and collection member.
    pub(crate) members: Vec<(&'a [u8], &'a [u8])>,
}

/// Prefetches `keys`, and lets other sessions run meanwhile. `prefetch` returns true for a key that is in memory.
pub(crate) async fn fetch<K>(keys: &[K], prefetch: impl Fn(&K) -> bool) {
    let mut missing = Vec::new();
    for (turn, keys) in keys.chunks(KEYS_PER_TURN).enumerate() {
        if turn > 0 {
            Runtime::yield_now().await;
        }
        missing.extend(keys.iter().filter(|key| !prefetch(key)));
    }

    for turn in 0..TURNS_MAX {
        if missing.is_empty() {
            return;
        }
        hooks::reached("server.awaiting_reads");
        planted!("srv_prefetch_keeps_turn" => continue);
        Runtime::yield_or_pause(PAUSE_MAX.min(PAUSE_MIN * (1 << turn))).await;
        // Reads complete roughly in order, so stop at the first record that is still missing.
        let arrived = missing.iter().take_while(|key| prefetch(key)).count();
        missing.drain(..arrived);
    }

    // If a key's first read was for an index partition, its block has not been requested yet. Start all of those, so
    // that the commands do not wait for one after another.
    for (number, key) in missing.iter().skip(1).enumerate() {
        if number.is_multiple_of(KEYS_PER_TURN) {
            Runtime::yield_now().await;
        }
        prefetch(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::{Cell, RefCell};

    /// Prefetches three keys from a fake disk that responds once another task has run. Returns each probe and its
    /// result.
    async fn probes_with_async_disk() -> Vec<(u8, bool)> {
        let has_answered = Cell::new(false);
        let probes = RefCell::new(Vec::new());
        let prefetch = |key: &u8| {
            let is_cached = *key == 2 || has_answered.get();
            probes.borrow_mut().push((*key, is_cached));
            is_cached
        };
        tokio::join!(biased; fetch(&[1, 2, 3], prefetch), async { has_answered.set(true) });
        probes.take()
    }

    #[tokio::test]
    async fn all_reads_start_before_the_session_yields() {
        let expected = [(1, false), (2, true), (3, false), (1, true), (3, true)];
        assert_eq!(probes_with_async_disk().await, expected);
        #[cfg(debug_assertions)]
        {
            aidb_env::testing::plant("srv_prefetch_keeps_turn");
            assert_ne!(probes_with_async_disk().await, expected);
            aidb_env::testing::plant("");
        }
    }

    #[tokio::test]
    async fn gives_up_on_an_unresponsive_disk() {
        let probes = Cell::new(0);
        let never = |(): &()| {
            probes.set(probes.get() + 1);
            false
        };
        fetch(&[(); 100], never).await;
        assert_eq!(probes.get(), 100 + TURNS_MAX + 99, "each turn probes one key, and the end all others");
    }

    #[tokio::test]
    async fn blocks_behind_uncached_index_partitions_are_all_requested() {
        // The first probe of a key requests its partition, and the second its block.
        let probes = [const { Cell::new(0) }; 32];
        let prefetch = |count: &Cell<u32>| count.replace(count.get() + 1) >= 2;
        fetch(&probes, prefetch).await;
        assert!(probes.iter().all(|count| count.get() >= 2), "{probes:?}");
    }
}
