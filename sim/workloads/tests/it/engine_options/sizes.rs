//! The engine's estimates of its size and garbage, and the limits on its write rate and on what a close leaves.

use super::{incompressible, pick, with_many_options};
use aidb::lsm::CompactionStyle;
use aidb::{DB, KeyspaceOptions, Options, Result, WriteBatch};
use aidb_engine::log::verify::verify;
use aidb_engine::lsm::DiskLimit;
use aidb_sim::Simulated;
use std::ops::Range;
use std::time::Duration;

const DIR: &str = "/db";
/// A value size large enough that the engine checks its rate limit after every value.
const LARGE_BYTES: u64 = 70_000;

fn write_large(engine: &DB, keys: Range<u8>) -> Result<()> {
    let mut batch = WriteBatch::new();
    for key in keys {
        batch.put([key], incompressible(engine.env(), LARGE_BYTES as usize));
    }
    engine.write(batch).map(drop)
}

#[test]
fn a_full_compaction_makes_the_estimates_exact() {
    with_many_options(|env, options| {
        let engine = DB::open_in(env.clone(), DIR, options)?;
        let keyspace = engine.keyspace("second", KeyspaceOptions::default())?;
        for _ in 0..20 {
            let (key, value) = ([env.below(9) as u8], incompressible(env, pick(env, &[0, 8, 160, 2400])));
            match env.below(3) {
                0 => engine.delete(key).and(keyspace.delete(key)),
                1 => engine.merge(key, &value).and(keyspace.merge(key, &value)),
                _ => engine.put(key, &value).and(keyspace.put(key, &value)),
            }?;
        }
        engine.force_compaction()?;

        let keys = engine.iter().count() as u64;
        assert_eq!([engine.approximate_len()?, keyspace.approximate_len()?], [keys; 2]);
        let bytes = [engine.approximate_bytes(..)?, keyspace.approximate_bytes(..)?, engine.disk_usage().live_bytes];
        assert_eq!(bytes.map(|bytes| bytes > 0), [keys > 0; 3]);
        assert_eq!(keyspace.statistics().disk_bytes > 0, keys > 0);
        assert_eq!(keyspace.levels().iter().any(|level| level.files > 0), keys > 0);
        assert_eq!(engine.validate_integrity()?.entries, 2 * keys);
        assert_eq!(engine.flushed_seq(), engine.visible_seq());
        assert!(!engine.is_flush_overdue() && engine.used_disk_bytes() < DiskLimit::BYTES_MIN);
        engine.close()
    });
}

#[test]
fn a_sampled_key_count_is_within_four_standard_errors() {
    const KEYS: u16 = 1200;
    with_many_options(|env, _| {
        let engine = DB::open_in(env.clone(), DIR, Options { block_bytes: 64, ..Options::default() })?;
        engine.ingest((0..KEYS).map(|key| (key.to_be_bytes(), "value")))?;
        engine.delete_range(&[0, 0][..]..&pick(env, &[1, 300, KEYS]).to_be_bytes()[..])?;

        let mut batch = WriteBatch::new();
        let changed = pick(env, &[1, 200]);
        for key in KEYS - changed..KEYS + changed {
            batch.put(key.to_be_bytes(), "overwritten");
            match key % 3 {
                0 => batch.delete(key.to_be_bytes()),
                _ => batch.put(key.to_be_bytes(), ""),
            }
        }
        engine.write(batch)?;
        if env.below(2) == 0 {
            engine.flush()?;
        }

        let (exact, estimate) = (engine.iter().count() as u64, engine.approximate_len()?);
        assert!(exact.abs_diff(estimate) <= u64::from(KEYS + 2 * changed) / 8, "{estimate} instead of {exact}");
        engine.close()
    });
}

#[test]
fn a_flush_respects_the_rate_limit_after_a_stall() {
    const BYTES_PER_SECOND: u64 = 1 << 20;
    with_many_options(|env, options| {
        // Each value fills a memtable, so the writer stalls behind a slow flush.
        let burst = options.immutable_memtables_max as u8 + 2;
        let engine =
            DB::open_in(env.clone(), DIR, Options { background_bytes_per_second: BYTES_PER_SECOND, ..options })?;
        for key in 0..burst {
            write_large(&engine, key..key + 1)?;
        }
        engine.force_compaction()?;

        let stops = engine.statistics().stall_stops;
        let started = env.now();
        write_large(&engine, burst..burst + 4)?;
        engine.flush()?;
        let elapsed = env.now().since(started);

        // The limit does not apply while a writer is stalled.
        let has_stalled = engine.statistics().stall_stops > stops;
        assert!(has_stalled || elapsed >= Duration::from_micros(LARGE_BYTES * 1_000_000 / BYTES_PER_SECOND));
        engine.close()
    });
}

#[test]
fn deleted_values_count_as_garbage_until_their_space_is_freed() {
    const KEYS: u8 = 8;
    with_many_options(|env, options| {
        let engine = DB::open_in(env.clone(), DIR, Options { compaction_style: CompactionStyle::Leveled, ..options })?;
        write_large(&engine, 0..KEYS)?;
        // Move all values into one level, so that no other table skews the estimate.
        engine.force_compaction()?;
        let mut batch = WriteBatch::new();
        for key in 0..KEYS {
            batch.delete([key]);
        }
        engine.write(batch)?;
        engine.flush()?;

        // The statistics are not read atomically and can race with a compaction, so take the best of several readings.
        let reading = |_| {
            let statistics = engine.statistics();
            statistics.total_size.saturating_sub(statistics.garbage_bytes)
        };
        let live_bytes = (0..4).map(reading).min().unwrap();
        assert!(live_bytes <= u64::from(KEYS) * LARGE_BYTES / 2, "{live_bytes} bytes do not count as garbage");
        engine.close()
    });
}

#[test]
fn a_close_trims_the_wal_if_every_commit_is_in_a_table() {
    with_many_options(|env, options| {
        // To avoid extra syncs, the engine does not trim a WAL that fills at most an eighth of a segment.
        let bytes_max = options.wal_segment_bytes / 8;
        let engine = DB::open_in(env.clone(), DIR, options)?;
        for key in 0..20 {
            engine.put([key], incompressible(env, 600))?;
        }
        engine.flush()?;
        engine.close()?;

        let log = verify(env, "/db/wal".as_ref(), false)?;
        assert!(log.records == 0 || log.bytes <= bytes_max, "the WAL retains {} bytes", log.bytes);
        Ok(())
    });
}
