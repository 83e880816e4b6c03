//! Whole-engine tests on a real file system.
#![allow(clippy::disallowed_methods, reason = "these tests damage real files and use real threads")]

mod budget;
mod builder;
mod callbacks;
mod closing;
mod cold;
mod compact_range;
mod compact_wal;
mod compaction;
mod corrupt_blocks;
mod disk_limit;
mod early_reads;
mod encryption;
mod first_last;
mod full_disk;
mod gate;
mod in_memory;
mod ingest;
mod iterator_modes;
mod keyspaces;
mod large_batch;
mod merge;
mod model;
mod moved_dirs;
mod multi_get;
mod no_log;
mod open;
mod ops;
mod ops_backup;
mod ops_read_only;
mod panics;
mod pause;
mod pending_syncs;
mod prefix_filters;
mod queue;
mod ranges;
mod repair;
mod scans;
mod sizes;
mod slices;
mod space_reclamation;
mod ttl;
mod txn;
mod txn_closures;
mod txn_locks;
mod txn_retry;
mod txn_starvation;
mod values;

use super::{DB, Options};
use crate::log::test_env::TestEnv;
use tempfile::TempDir;

/// Returns options with sizes so small that a few hundred entries trigger flushes and compactions.
fn tiny() -> Options {
    Options {
        durability: super::Durability::Buffered,
        memtable_bytes: 4 << 10,
        block_bytes: 256,
        block_cache_bytes: 16 << 10,
        l0_compaction_files: 2,
        l0_stall_files: 8,
        level_bytes_base: 8 << 10,
        level_size_multiplier: 4,
        levels_max: 3,
        table_bytes: 4 << 10,
        wal_segment_bytes: 8 << 10,
        manifest_bytes_max: 4 << 10,
        ..Options::default()
    }
}

fn open(dir: &TempDir) -> DB {
    DB::open(dir.path(), tiny()).unwrap()
}

fn key(number: u64) -> Vec<u8> {
    format!("key{number:06}").into_bytes()
}

fn value(number: u64) -> Vec<u8> {
    format!("value {number} ").repeat(1 + number as usize % 5).into_bytes()
}

/// Returns the system environment with a TTL clock that only advances when [`TestEnv::suspend`] is called.
fn manual_clock_env() -> TestEnv {
    let env = TestEnv::system();
    env.set_wall(0);
    env.suspend(1);
    env
}

/// Runs `call` on another thread, for example to cause a conflict from inside a transaction closure.
fn on_another_thread<T: Send>(call: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(call).join().unwrap())
}
