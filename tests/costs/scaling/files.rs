//! Scaling tests for the record log and for engine operations on whole directories. Their cost includes disk reads.

use super::{EVENT_BYTES, GROWTH_MAX, job, options};
use aidb_engine::aof::{Aof, AofConfig, CursorStart, FlushStrategy};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::{DB, RepairOptions, backup};
use allocation_counter::measure;
use std::path::Path;

/// The cost of each operation in a run. Small counts are rounded up, because they depend on how much of the work the
/// background threads do.
struct Costs {
    env: TestEnv,
    size: u64,
    /// Each operation's name, its event count, and its limit at ten times the size.
    events: Vec<(&'static str, u64, u64)>,
}

impl Costs {
    /// Returns the reads of all threads during `work`, and the allocations of the calling thread.
    fn count(&self, work: impl FnOnce()) -> u64 {
        let reads = || self.env.reads() + self.env.bytes_read() / EVENT_BYTES;
        let before = reads();
        let allocated = measure(work);
        reads() - before + allocated.count_total + allocated.bytes_total / EVENT_BYTES
    }

    /// Runs `work`, whose cost may grow in proportion to the size.
    fn linear(&mut self, name: &'static str, work: impl FnOnce()) {
        let events = self.count(work);
        self.events.push((name, events, GROWTH_MAX * events.max(self.size)));
    }

    /// Runs `work`, whose cost may grow with the logarithm of the size.
    fn logarithmic(&mut self, name: &'static str, work: impl FnOnce()) {
        let events = self.count(work);
        self.events.push((name, events, 3 * events.max(200)));
    }
}

/// Compares the costs of `run` at `size` and at ten times that size, each in a new directory.
fn compare(size: u64, run: impl Fn(&mut Costs, &Path, u64)) {
    let [small, large] = [size, 10 * size].map(|size| {
        let mut costs = Costs { env: TestEnv::system(), size, events: Vec::new() };
        run(&mut costs, tempfile::tempdir().unwrap().path(), size);
        costs.events
    });
    let mut cliffs = Vec::new();
    for ((name, small, large_max), (_, large, _)) in small.into_iter().zip(large) {
        println!("{name}: {small} events, and {large} at ten times the size");
        cliffs.extend((large > large_max).then_some(name));
    }
    assert!(cliffs.is_empty(), "{cliffs:?} grow too fast");
}

/// The larger log has more segments than its readers keep open.
#[test]
fn the_log() {
    compare(500, |costs, dir, size| {
        let config =
            AofConfig { segment_bytes: 16 << 10, flush_strategy: FlushStrategy::Async, ..AofConfig::default() };
        let env = costs.env.clone();
        let open = || Aof::open(env.env(), dir, config.clone()).unwrap().0;
        let log = open();
        costs.linear("append", || {
            for _ in 0..size {
                drop(log.append(&[7; 200]).unwrap());
            }
        });
        costs.linear("append_batch", || drop(log.append_batch(&vec![[7]; size as usize / 10]).unwrap()));
        log.flush().unwrap();
        let first = log.first_id();
        let end = log.next_id();
        let middle = log.read(first + size / 2).unwrap();
        costs.linear("cursor", || assert_eq!(log.cursor(CursorStart::First).unwrap().count() as u64, end - first));
        costs.linear("read", || {
            for id in (first..end).step_by(7) {
                assert_eq!(log.read(id).unwrap().id, id);
            }
        });
        costs.linear("verify", || assert!(log.verify().unwrap().is_clean()));

        for (name, start) in [
            ("seek to an id", CursorStart::Id(middle.id)),
            ("seek to a position", CursorStart::Lsn(middle.lsn)),
            ("seek to a time", CursorStart::Time(middle.ts)),
            ("seek from the end", CursorStart::TailMinus(size / 2)),
        ] {
            costs.logarithmic(name, || drop(log.cursor(start).unwrap().next().unwrap().unwrap()));
        }

        costs.linear("open_read_only", || {
            let view = Aof::open_read_only(env.env(), dir, config.clone()).unwrap();
            assert_eq!(view.read(middle.id).unwrap().lsn, middle.lsn);
            // The last records become visible only once the writer has marked them as durable.
            assert!(view.cursor(CursorStart::First).unwrap().count() as u64 > size / 2);
        });

        let readers = || (0..size / 10).map(|reader| format!("reader-{reader}"));
        costs.linear("pin", || {
            for reader in readers() {
                log.pin(&reader, first).unwrap();
            }
        });
        costs.linear("unpin", || {
            for reader in readers() {
                assert!(log.unpin(&reader).unwrap());
            }
        });
        drop(log);
        costs.linear("open", || assert_eq!(open().next_id(), end));
        let log = open();
        costs.linear("truncate_before", || {
            for id in (first..end).step_by(20) {
                log.truncate_before(id).unwrap();
            }
        });
    });
}

#[test]
#[ignore = "long: run with --ignored"]
fn engine_directory_operations() {
    compare(1000, |costs, dir, size| {
        let env = costs.env.clone();
        let open = || DB::open_in(env.env(), dir.join("db"), options()).unwrap();
        let db = open();
        for number in 0..size {
            db.put(job(0, number), [7; 50]).unwrap();
        }

        costs.linear("open_read_only", || drop(DB::open_read_only_in(env.env(), db.path(), options()).unwrap()));
        drop(db);
        costs.linear("open", || drop(open()));
        let db = open();
        costs.linear("flush", || db.flush().unwrap());
        costs.linear("ingest", || _ = db.ingest((0..size).map(|number| (job(0, 2 * number), [8; 50]))).unwrap());
        costs.linear("force_compaction", || db.force_compaction().unwrap());
        costs.linear("validate_integrity", || assert!(db.validate_integrity().unwrap().is_sound()));
        costs.linear("checkpoint", || _ = db.checkpoint(dir.join("checkpoint")).unwrap());
        let backups = dir.join("backups");
        costs.linear("backup", || _ = db.backup(&backups).unwrap());
        costs.linear("verify", || assert!(backup::verify_in(&env, &backups, None).unwrap().is_sound()));
        costs.linear("restore", || _ = backup::restore_in(&env, &backups, None, dir.join("new"), None).unwrap());
        drop(db);
        std::fs::remove_file(dir.join("db/CURRENT")).unwrap();
        let repair = RepairOptions { options: options(), ..RepairOptions::default() };
        costs.linear("repair", || {
            assert!(aidb_engine::lsm::ops::repair::repair_in(&env, dir.join("db"), repair).unwrap().needed)
        });
    });
}
