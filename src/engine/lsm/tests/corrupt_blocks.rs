//! Tests that a corrupt table block costs only its own keys, through compactions, restarts and a discard.

use super::{key, tiny};
use crate::base::hash::scatter;
use crate::base::release::Release;
use crate::log::test_env::TestEnv;
use crate::lsm::config::merge::Append;
use crate::lsm::data::table::salvage::Salvage;
use crate::lsm::handles::ops::repair::{RepairOptions, repair};
use crate::lsm::{ColdStorage, CompactionStyle, Compression, DB, Options};
use crate::{Index, KeyRing, MapDef, TransactionOptions};
use aidb_env::Env;
use aidb_env::testing::set_limits;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const KEYS: u64 = 300;

fn options() -> Options {
    let merge_operator = Some(Arc::new(Append::new(",")) as _);
    Options { block_cache_bytes: 0, compression: Compression::None, merge_operator, ..tiny() }
}

/// Returns options under which only manual compactions run, and each writes one table.
fn manual() -> Options {
    Options { memtable_bytes: 1 << 20, table_bytes: 1 << 20, l0_compaction_files: 7, ..options() }
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut tables: Vec<_> = paths.filter(|path| path.extension().is_some_and(|found| found == "sst")).collect();
    tables.sort();
    tables
}

fn salvage(path: &Path, options: &Options) -> Salvage {
    let number = path.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    Salvage::open(&Env::current(), path, number, options.encryption.as_ref()).unwrap()
}

fn flip(path: &Path, offset: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset as usize] ^= 4;
    std::io::Write::write_all(&mut fs::File::options().write(true).open(path).unwrap(), &bytes).unwrap();
}

/// Corrupts block `number` of a table, counting in a circle, and returns its keys.
fn corrupt_block(path: &Path, options: &Options, number: usize) -> BTreeSet<Vec<u8>> {
    let mut blocks = Vec::new();
    let listed = salvage(path, options).blocks(&mut |handle, block| {
        let key_at = |at| {
            let mut key = Vec::new();
            block.read(at, &mut key).map(|_| key).unwrap()
        };
        blocks.push((handle.offset, (0..block.len()).map(key_at).collect()));
        Ok(())
    });
    listed.unwrap();
    if blocks.is_empty() {
        return BTreeSet::new();
    }

    let (offset, keys) = blocks.swap_remove(number % blocks.len());
    flip(path, offset + 9);
    keys
}

fn fill(db: &DB, value: &str) {
    for number in 0..KEYS {
        db.put(key(number), value).unwrap();
    }
    db.flush().unwrap();
}

fn unreadable(db: &DB) -> BTreeSet<Vec<u8>> {
    (0..KEYS).map(key).filter(|key| db.get(key).is_err_and(|error| error.is_corruption())).collect()
}

/// Returns a database in which a corrupt block of "new" values lies above "old" ones, and the keys in that block.
fn with_corrupt_block(dir: &TempDir, options: Options) -> (DB, BTreeSet<Vec<u8>>) {
    let db = DB::open(dir.path(), options.clone()).unwrap();
    fill(&db, "old");
    db.force_compaction().unwrap();
    fill(&db, "new");
    let lost = corrupt_block(tables(dir.path()).last().unwrap(), &options, 5);
    (db, lost)
}

/// A database under random operations, and what it must return.
struct Model {
    dir: TempDir,
    options: Options,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The keys that were in a corrupt block, and have not been replaced since.
    doomed: BTreeSet<Vec<u8>>,
    is_corrupt: bool,
    random: u64,
}

impl Model {
    fn below(&mut self, bound: u64) -> u64 {
        self.random += 1;
        scatter(self.random) % bound
    }

    fn write(&mut self, db: &DB) {
        let number = self.below(KEYS);
        let key = key(number);
        let width = self.below(60) as usize;
        let value = format!("{:width$}", self.random).into_bytes();
        match self.below(40) {
            0 => {
                let range = key..super::key(number + 1 + self.below(12));
                db.delete_range(range.clone()).unwrap();
                self.values.retain(|key, _| !range.contains(key));
                self.doomed.retain(|key| !range.contains(key));
            }
            1..10 => {
                db.merge(&key, &value).unwrap();
                self.values.entry(key).and_modify(|base| base.push(b',')).or_default().extend(value);
            }
            10..16 => {
                db.delete(&key).unwrap();
                self.values.remove(&key);
                self.doomed.remove(&key);
            }
            _ => {
                db.put(&key, &value).unwrap();
                self.doomed.remove(&key);
                self.values.insert(key, value);
            }
        }
    }

    /// Checks every key and a scan in each direction. Returns the unreadable keys.
    fn check(&mut self, db: &DB) -> Vec<Vec<u8>> {
        let mut failing = Vec::new();
        for key in (0..KEYS).map(key) {
            match db.get(&key) {
                Ok(found) => {
                    assert_eq!(found.as_deref(), self.values.get(&key).map(Vec::as_slice), "{}", key.escape_ascii())
                }
                Err(error) => {
                    assert!(error.is_corruption() && self.is_corrupt, "{error}");
                    assert!(db.multi_get([&key]).is_err());
                    failing.push(key);
                }
            }
        }
        // The filter has a false positive now and then.
        let innocent = failing.iter().filter(|key| !self.doomed.contains(*key)).count();
        assert!(innocent <= 1, "{innocent} keys outside the corrupt blocks are unreadable");

        let range = key(self.below(KEYS))..key(KEYS);
        for is_backward in [false, true] {
            let mut expected = self.values.range(range.clone());
            let mut scan = db.range(range.clone());
            loop {
                let (found, expected) =
                    if is_backward { (scan.next_back(), expected.next_back()) } else { (scan.next(), expected.next()) };
                let Ok(found) = found.transpose().inspect_err(|error| assert!(self.is_corrupt, "{error}")) else {
                    break;
                };
                let found = found.map(|entry| (entry.key.to_vec(), entry.value.to_vec()));
                assert_eq!(found.as_ref().map(|(key, value)| (key, value)), expected);
                if found.is_none() {
                    break;
                }
            }
        }
        failing
    }

    fn discard(&mut self, db: &DB) {
        let failing = self.check(db);
        let discarded = db.discard_corrupt_values().unwrap();
        for key in &failing {
            let is_reported = |end: &Vec<u8>| end.is_empty() || key < end;
            assert!(discarded.iter().any(|lost| lost.key <= *key && lost.range_end.as_ref().is_some_and(is_reported)));
            self.values.remove(key);
        }
        self.doomed.clear();
        self.is_corrupt = false;
        assert!(db.corruption_errors().is_empty(), "{:?}", db.corruption_errors());
        assert!(db.validate_integrity().unwrap().is_sound());
    }

    fn run(mut self) {
        for _ in 0..6 {
            let db = DB::open(self.dir.path().join("db"), self.options.clone()).unwrap();
            let mut snapshot = None;
            for _ in 0..4 {
                for _ in 0..self.below(200) {
                    self.write(&db);
                }
                match self.below(8) {
                    0 => db.force_compaction().unwrap(),
                    1 => db.compact_in_steps(&mut |_| true).unwrap(),
                    2 => snapshot = Some((db.snapshot(), self.values.clone())),
                    3 if snapshot.is_none() => self.discard(&db),
                    _ => db.flush().unwrap(),
                }
                self.check(&db);
            }
            if let Some((snapshot, values)) = snapshot {
                for key in (0..KEYS).map(key) {
                    let is_right =
                        |found: Option<crate::Value>| found.as_deref() == values.get(&key).map(Vec::as_slice);
                    assert!(snapshot.get(&key).map_or(self.is_corrupt, is_right));
                }
            }
            db.close().unwrap();

            let mut paths = tables(&self.dir.path().join("db"));
            paths.extend(self.options.cold.iter().flat_map(|cold| tables(&cold.dir)));
            for _ in 0..self.below(3).min(paths.len() as u64) {
                let path = &paths[self.below(paths.len() as u64) as usize];
                let block = self.below(1000) as usize;
                self.doomed.append(&mut corrupt_block(path, &self.options, block));
                self.is_corrupt = true;
            }
        }
        let db = DB::open(self.dir.path().join("db"), self.options.clone()).unwrap();
        self.discard(&db);
        self.check(&db);
    }
}

#[test]
fn lost_keys_never_read_as_older_values_or_as_missing() {
    for seed in 0..6 {
        let dir = TempDir::new().unwrap();
        let options = Options {
            compaction_style: if seed % 2 == 0 { CompactionStyle::Leveled } else { CompactionStyle::Tiered },
            encryption: (seed % 3 == 0).then(|| KeyRing::new(1, [(1, [7; 32])]).unwrap()),
            separated_value_bytes_min: (seed % 3 == 1).then_some(40),
            cold: (seed % 3 == 2).then(|| ColdStorage { dir: dir.path().join("cold"), levels: 1 }),
            ..options()
        };
        let (values, doomed) = Default::default();
        Model { dir, options, values, doomed, is_corrupt: false, random: seed << 32 }.run();
    }
}

#[test]
fn a_discard_keeps_readable_keys_with_their_expiry_and_leaves_snapshots_their_errors() {
    let dir = TempDir::new().unwrap();
    let (db, mut lost) = with_corrupt_block(&dir, manual());
    let rewritten = lost.pop_first().unwrap();
    db.put_with_ttl(&rewritten, "again", Duration::from_secs(1000)).unwrap();
    let named = db.find_corrupt_values().unwrap().into_iter().filter(|found| found.range_end.is_none());
    assert_eq!(named.map(|found| found.key).collect::<BTreeSet<_>>(), lost);

    db.force_compaction().unwrap();
    assert_eq!(unreadable(&db), lost);
    assert!(db.get(lost.first().unwrap()).unwrap_err().to_string().contains("discard_corrupt_values"));
    let backups = TempDir::new().unwrap();
    assert!(db.backup(backups.path()).unwrap_err().is_corruption());
    db.checkpoint(backups.path().join("checkpoint")).unwrap();
    assert_eq!(unreadable(&DB::open(backups.path().join("checkpoint"), manual()).unwrap()), lost);

    let snapshot = db.snapshot();
    assert_eq!(db.discard_corrupt_values().unwrap().len(), 1);
    assert!(lost.iter().all(|key| db.get(key).unwrap().is_none() && snapshot.get(key).is_err()));
    assert!(db.ttl(&rewritten).unwrap().is_some());
    assert_eq!(db.iter().map(Result::unwrap).count(), KEYS as usize - lost.len());

    drop(snapshot);
    db.compact_corrupt_blob_files().unwrap();
    assert!(db.corruption_errors().is_empty());
    db.backup(backups.path().join("backups")).unwrap();
}

#[test]
fn a_table_can_consist_of_a_lost_range_alone() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), manual()).unwrap();
    db.put("a", "1").unwrap();
    db.put("c", "1").unwrap();
    db.flush().unwrap();
    corrupt_block(&tables(dir.path())[0], &manual(), 0);
    db.force_compaction().unwrap();
    db.close().unwrap();

    let db = DB::open(dir.path(), manual()).unwrap();
    assert!(db.get("a").is_err() && db.get("c").is_err() && db.get("b").unwrap().is_none());
    assert!(db.iter().next().unwrap().is_err() && db.iter().next_back().unwrap().is_err());
    assert!(db.range("d"..).next().is_none());
    db.close().unwrap();

    let report = repair(dir.path(), RepairOptions { dry_run: false, options: manual() }).unwrap();
    assert!(report.loses_entries());
    assert!(DB::open(dir.path(), manual()).unwrap().iter().next().is_none());
}

#[test]
fn a_transaction_conflicts_with_a_write_that_is_lost() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), manual()).unwrap();
    let mut transaction = db.transaction(TransactionOptions::default());
    assert!(transaction.get("a").unwrap().is_none());
    transaction.put("b", "").unwrap();

    db.put("a", "").unwrap();
    db.flush().unwrap();
    corrupt_block(&tables(dir.path())[0], &manual(), 0);
    db.force_compaction().unwrap();
    assert_eq!(*transaction.commit().unwrap_err().kind(), crate::ErrorKind::Conflict);
}

#[test]
fn corrupt_metadata_and_cached_blocks_cost_no_keys() {
    let partitioned = Options { memory_bytes: Some(4 << 20), ..manual() };
    for (options, is_cached) in [(manual(), false), (partitioned, false), (manual(), true)] {
        let dir = TempDir::new().unwrap();
        let options = Options { block_cache_bytes: usize::from(is_cached) << 20, ..options };
        set_limits(&[("lsm.whole_indexes", 64)]);
        let env = TestEnv::system();
        let db = DB::open_in(env.env(), dir.path(), options.clone()).unwrap();
        for number in 0..KEYS {
            db.put(key(number), "value").unwrap();
        }
        db.force_compaction().unwrap();
        db.close().unwrap();

        let db = DB::open_in(env.env(), dir.path(), options.clone()).unwrap();
        let table = &tables(dir.path())[0];
        if is_cached {
            assert!((0..KEYS).all(|number| db.get(key(number)).is_ok()));
            corrupt_block(table, &options, 3);
        } else {
            let footer = salvage(table, &options).footer().unwrap().clone();
            flip(table, footer.filter.offset + 9);
            flip(table, footer.index.offset + 9);
        }

        assert!(db.discard_corrupt_values().unwrap().is_empty());
        assert!(db.validate_integrity().unwrap().is_sound());
        assert_eq!(db.iter().map(Result::unwrap).count(), KEYS as usize);
    }
}

#[test]
fn garbled_reads_condemn_no_block() {
    for garbled in [1, 2, 3, 5, 8, 1000] {
        let dir = TempDir::new().unwrap();
        let env = TestEnv::system();
        let db = DB::open_in(env.env(), dir.path(), manual()).unwrap();
        db.put("key", "value").unwrap();
        db.flush().unwrap();

        env.garble_reads(garbled);
        let _ = db.force_compaction();
        env.garble_reads(0);
        db.force_compaction().unwrap();
        assert_eq!(db.get("key").unwrap().as_deref(), Some(&b"value"[..]));
        assert!(db.corruption_errors().is_empty());
    }
}

#[test]
fn writes_go_on_where_a_corrupt_table_has_to_stay() {
    for has_copies in [false, true] {
        let dir = TempDir::new().unwrap();
        let compatible_with = (!has_copies).then_some(Release::V0_5_0);
        let (db, lost) = with_corrupt_block(&dir, Options { compatible_with, ..manual() });
        db.set_has_copies(has_copies);
        let error = db.force_compaction().unwrap_err().to_string();
        assert!(error.contains(if has_copies { "healthy copy" } else { "compatible-with" }), "{error}");

        for _ in 0..2 * manual().l0_stall_files {
            db.put(key(0), "").unwrap();
            db.flush().unwrap();
        }
        assert_eq!(unreadable(&db), lost);

        db.discard_corrupt_values().unwrap();
        assert!(db.corruption_errors().is_empty());
        assert_eq!(db.iter().map(Result::unwrap).count(), KEYS as usize - lost.len());
        assert!(db.needed_release().is_none_or(|release| release < Release::V0_6_0));
    }
}

#[test]
fn a_discard_leaves_indexes_consistent() {
    const BY_DOUBLE: Index<u64, u64> = Index::unique("double", |value| Some(2 * value));
    for is_in_index in [false, true] {
        let dir = TempDir::new().unwrap();
        let db = DB::open(dir.path(), manual()).unwrap();
        let open = || db.migrate(MapDef::<u64, u64>::new("rows")).with(BY_DOUBLE).open().unwrap();
        let map = open();
        for number in 0..KEYS {
            map.put(&number, &number).unwrap();
        }
        db.force_compaction().unwrap();

        let is_chosen = |path: &PathBuf| {
            let name = salvage(path, &manual()).properties().unwrap().keyspace.clone().unwrap().1;
            if is_in_index { name.ends_with("/double") } else { name == "rows" }
        };
        let lost = corrupt_block(&tables(dir.path()).into_iter().find(is_chosen).unwrap(), &manual(), 2);
        let lost_rows = if is_in_index { 0 } else { lost.len() };
        assert_eq!(db.discard_corrupt_values().unwrap().len(), 1 + lost_rows);
        assert!(db.corruption_errors().is_empty());

        drop(map);
        let map = open();
        assert!(map.check_indexes().unwrap().problems.is_empty());
        assert_eq!(map.iter().map(Result::unwrap).count(), KEYS as usize - lost_rows);
    }
}

#[test]
fn a_sequence_skips_ahead_once_its_value_is_discarded() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), manual()).unwrap();
    let next_id = || db.sequence("ids").unwrap().next();
    for id in 1..=2 {
        assert_eq!(next_id().unwrap(), id);
        db.flush().unwrap();
    }

    corrupt_block(tables(dir.path()).last().unwrap(), &manual(), 0);
    assert!(next_id().unwrap_err().is_corruption());
    db.discard_corrupt_values().unwrap();
    assert!(next_id().unwrap() > 2);
}

#[test]
fn keys_between_a_tombstone_and_a_corrupt_first_block_stay_readable() {
    let dir = TempDir::new().unwrap();
    let options = Options { filter_bits_per_key: 1, ..manual() };
    let db = DB::open(dir.path(), options.clone()).unwrap();
    fill(&db, "old");
    db.delete_range(key(0)..key(1)).unwrap();
    for number in 200..KEYS {
        db.put(key(number), "new").unwrap();
    }
    db.flush().unwrap();
    db.close().unwrap();
    corrupt_block(tables(dir.path()).last().unwrap(), &options, 0);

    let db = DB::open(dir.path(), options).unwrap();
    assert!(db.get(key(200)).unwrap_err().is_corruption());
    for number in 1..200 {
        assert_eq!(db.get(key(number)).unwrap().unwrap(), b"old");
    }
}
