//! Tests cold storage on a real file system: table placement, directory pairing and rejected directories.

use super::{key, tiny, value};
use crate::lsm::handles::ops::{backup, repair};
use crate::lsm::{ColdStorage, DB, KeyspaceOptions, Options, RepairOptions};
use crate::{Error, ErrorKind};
use std::fs;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// An engine's directory and its cold directory, in a temporary root.
struct Fixture {
    root: TempDir,
    hot: PathBuf,
    cold: PathBuf,
}

impl Fixture {
    fn new() -> Fixture {
        let root = TempDir::new().unwrap();
        let hot = root.path().join("hot");
        let cold = root.path().join("cold");
        Fixture { root, hot, cold }
    }

    fn open(&self, levels: usize) -> DB {
        DB::open(&self.hot, self.cold_options(levels)).unwrap()
    }

    fn cold_options(&self, levels: usize) -> Options {
        Options { cold: Some(ColdStorage { dir: self.cold.clone(), levels }), ..tiny() }
    }

    /// Fills two keyspaces so that some tables are hot and some are cold. Returns the number of tables in each directory.
    fn fill(&self) -> (usize, usize) {
        let db = self.open(1);
        let events = db.keyspace("events", KeyspaceOptions::default()).unwrap();
        for number in 0..400 {
            db.put(key(number), value(number)).unwrap();
            events.put(key(number % 50), value(number)).unwrap();
        }

        db.force_compaction().unwrap();
        db.put(key(0), value(0)).unwrap();
        db.flush().unwrap();
        db.put(key(1), value(1)).unwrap();
        db.close().unwrap();
        let counts = (tables(&self.hot).len(), tables(&self.cold).len());
        assert!(counts.0 > 0 && counts.1 > 4, "{counts:?}");
        counts
    }
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "sst"));
    paths.sort();
    paths
}

fn check(db: &DB) {
    for number in 0..400 {
        assert_eq!(db.get(key(number)).unwrap().unwrap(), value(number), "key {number}");
    }
    let report = db.validate_integrity().unwrap();
    assert!(report.is_sound(), "{report}");
}

fn assert_open_rejected(dir: &Path, options: Options) -> Error {
    let error = DB::open(dir, options).unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::InvalidArgument, "{error}");
    error
}

#[test]
fn the_last_level_moves_to_cold_storage_and_back() {
    let fixture = Fixture::new();
    fixture.fill();
    let db = fixture.open(1);
    check(&db);
    let levels = db.statistics().levels;
    assert_eq!((levels[0].cold_bytes, levels[2].cold_bytes), (0, levels[2].bytes));
    assert!(db.statistics().to_string().contains("in the cold one"));

    // A read-only view finds the cold directory without options.
    let view = DB::open_read_only(&fixture.hot, tiny()).unwrap();
    assert_eq!(view.statistics().cold_bytes(), db.statistics().cold_bytes());
    assert!(view.verify().is_sound());
    db.close().unwrap();
    let db = fixture.open(0);
    check(&db);
    db.force_compaction().unwrap();
    assert_eq!((db.statistics().cold_bytes(), tables(&fixture.cold).len()), (0, 0));
    db.close().unwrap();
    let db = DB::open(&fixture.hot, tiny()).unwrap();
    check(&db);
    db.close().unwrap();
    let db = fixture.open(2);
    db.force_compaction().unwrap();
    check(&db);
    assert_eq!((db.statistics().cold_bytes(), tables(&fixture.hot).len()), (db.statistics().table_bytes(), 0));
}

#[test]
fn open_fails_without_cold_directory() {
    let fixture = Fixture::new();
    fixture.fill();
    let cold = fixture.cold.to_str().unwrap();
    let error = assert_open_rejected(&fixture.hot, tiny());
    assert!(error.to_string().contains(cold) && error.to_string().contains("Options::cold"), "{error}");
    let elsewhere = fixture.root.path().join("elsewhere");
    let other = Options { cold: Some(ColdStorage::at(&elsewhere)), ..tiny() };
    let error = assert_open_rejected(&fixture.hot, other.clone());
    assert!(error.to_string().contains(cold) && !elsewhere.exists(), "{error}");
    fs::create_dir(&elsewhere).unwrap();
    let error = assert_open_rejected(&fixture.hot, other);
    assert!(error.to_string().contains("mount its disk"), "{error}");
    let error = DB::open_read_only(&fixture.hot, Options { cold: Some(ColdStorage::at(&elsewhere)), ..tiny() });
    assert!(error.unwrap_err().to_string().contains("mount its disk"));
    check(&fixture.open(1));
}

/// If the cold directory exists but a table is missing, the error must report corruption rather than an unmounted disk.
#[test]
fn a_table_missing_in_the_cold_directory_is_reported() {
    let fixture = Fixture::new();
    fixture.fill();
    let lost = tables(&fixture.cold);
    for table in &lost {
        fs::remove_file(table).unwrap();
    }

    for error in [
        DB::open(&fixture.hot, fixture.cold_options(1)).unwrap_err(),
        DB::open_read_only(&fixture.hot, fixture.cold_options(1)).unwrap_err(),
    ] {
        assert!(error.is_corruption(), "{error}");
        assert!(lost.iter().any(|table| error.to_string().contains(table.to_str().unwrap())), "{error}");
    }
}

#[test]
fn two_engines_never_share_a_cold_directory() {
    let fixture = Fixture::new();
    let before = fixture.fill();
    let other = fixture.root.path().join("other");
    let error = assert_open_rejected(&other, fixture.cold_options(1));
    assert!(error.to_string().contains(fixture.hot.to_str().unwrap()), "{error}");

    // Swap the cold directories of two engines.
    let second =
        Fixture { root: TempDir::new().unwrap(), hot: other.clone(), cold: fixture.root.path().join("others") };
    second.fill();
    assert_open_rejected(&other, fixture.cold_options(1));
    assert_open_rejected(&fixture.hot, second.cold_options(1));

    // Copy the engine's directory.
    let copy = fixture.root.path().join("copy");
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(&fixture.hot).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file()) {
        fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
    }

    let error = assert_open_rejected(&copy, fixture.cold_options(1));
    assert!(error.to_string().contains("is a copy of"), "{error}");
    assert_eq!((tables(&fixture.hot).len(), tables(&fixture.cold).len()), before);
    let db = fixture.open(1);
    check(&db);
    assert_eq!(DB::open(&other, fixture.cold_options(1)).unwrap_err().kind(), &ErrorKind::Locked);

    // A directory that contains unrelated files is rejected.
    let foreign = fixture.root.path().join("foreign");
    fs::create_dir(&foreign).unwrap();
    fs::write(foreign.join("000007.sst"), "of somebody").unwrap();
    let error = assert_open_rejected(
        &fixture.root.path().join("new"),
        Options { cold: Some(ColdStorage::at(&foreign)), ..tiny() },
    );
    assert!(error.to_string().contains("contains 000007.sst"), "{error}");
}

#[test]
fn both_directories_may_move() {
    let mut fixture = Fixture::new();
    fixture.fill();
    let hot = fixture.root.path().join("hot 2");
    let cold = fixture.root.path().join("cold 2");
    fs::rename(&fixture.hot, &hot).unwrap();
    fs::rename(&fixture.cold, &cold).unwrap();
    fixture.hot = hot;
    fixture.cold = cold;
    fixture.open(1).close().unwrap();
    assert_eq!(ColdStorage::of(&fixture.hot).unwrap(), fixture.cold_options(1).cold);

    // A corrupt `COLD` file is rewritten.
    for dir in [&fixture.hot, &fixture.cold] {
        fs::write(dir.join("COLD"), "damage").unwrap();
        check(&fixture.open(1));
        assert_eq!(ColdStorage::of(&fixture.hot).unwrap(), fixture.cold_options(1).cold);
        assert_eq!(ColdStorage::of(&fixture.cold).unwrap().unwrap().dir, fixture.hot);
    }
}

#[test]
fn removes_orphans_despite_corrupt_cold_file() {
    let fixture = Fixture::new();
    fixture.open(1).close().unwrap();
    for dir in [&fixture.hot, &fixture.cold] {
        fs::write(fixture.cold.join("000900.sst"), "of a compaction that was cut short").unwrap();
        fs::write(dir.join("COLD"), "damage").unwrap();
        fixture.open(1).close().unwrap();
        assert!(tables(&fixture.cold).is_empty());
    }

    // If both files are corrupt, the owner is unknown.
    fs::write(fixture.cold.join("000900.sst"), "of somebody").unwrap();
    for dir in [&fixture.hot, &fixture.cold] {
        fs::write(dir.join("COLD"), "damage").unwrap();
    }
    let error = DB::open(&fixture.hot, fixture.cold_options(1)).unwrap_err();
    assert!(error.is_corruption() && error.to_string().replace('\\', "/").contains("hot/COLD"), "{error}");
}

#[test]
fn checkpoints_and_backups_include_cold_tables() {
    let fixture = Fixture::new();
    let (hot, cold) = fixture.fill();
    let copy = fixture.root.path().join("copy");
    let backups = fixture.root.path().join("backups");
    let restored = fixture.root.path().join("again");
    let db = fixture.open(1);
    assert_eq!(db.checkpoint(&copy).unwrap().tables as usize, hot + cold);
    db.backup(&backups).unwrap();
    backup::restore(&backups, None, &restored).unwrap();
    for dir in [copy, restored] {
        let db = DB::open(dir, tiny()).unwrap();
        check(&db);
        assert_eq!(db.statistics().cold_bytes(), 0);
    }
}

#[test]
fn file_numbers_and_orphan_removal_cover_both_directories() {
    let fixture = Fixture::new();
    fixture.fill();
    fs::write(fixture.cold.join("009000.sst"), "of a compaction that was cut short").unwrap();
    fs::write(fixture.cold.join("COLD.tmp"), "").unwrap();
    let db = fixture.open(1);
    db.put(key(0), value(0)).unwrap();
    db.force_compaction().unwrap();
    check(&db);
    assert!(tables(&fixture.cold).last().unwrap() > &fixture.cold.join("009000.sst"));
    assert!(!fixture.cold.join("009000.sst").exists() && !fixture.cold.join("COLD.tmp").exists());
}

#[test]
fn ingested_tables_reach_cold_storage_through_compaction() {
    let fixture = Fixture::new();
    let db = fixture.open(2);
    db.ingest((0..400).map(|number| (key(number), value(number)))).unwrap();
    assert!(db.statistics().levels[0].files > 0);
    db.force_compaction().unwrap();
    check(&db);
    assert_eq!(db.statistics().cold_bytes(), db.statistics().table_bytes());
}

#[test]
fn repair_covers_both_directories() {
    let fixture = Fixture::new();
    let (_, cold) = fixture.fill();
    let run_repair = || repair::repair(&fixture.hot, RepairOptions { dry_run: false, options: tiny() });
    let report = run_repair().unwrap();
    assert!(!report.needed, "{report}");

    // Repair writes the replacement table to the same directory as the corrupt one.
    let corrupt = tables(&fixture.cold).remove(0);
    let mut bytes = fs::read(&corrupt).unwrap();
    let filter = bytes.len() - 400;
    bytes[filter] ^= 1;
    fs::write(&corrupt, bytes).unwrap();
    let report = run_repair().unwrap();
    let quarantined = fixture.cold.join("lost").join(corrupt.file_name().unwrap());
    assert!(report.needed && report.moved.contains(&quarantined), "{report}");
    assert_eq!(tables(&fixture.cold).len(), cold);
    fixture.open(1).close().unwrap();

    // Without a MANIFEST all tables are merged into the last level.
    fs::remove_file(fixture.hot.join("CURRENT")).unwrap();
    for entry in fs::read_dir(&fixture.hot).unwrap().map(Result::unwrap) {
        if entry.file_name().to_str().unwrap().starts_with("MANIFEST") {
            fs::write(entry.path(), "damage").unwrap();
        }
    }

    let error = DB::open(&fixture.hot, fixture.cold_options(1)).unwrap_err();
    assert!(error.is_corruption() && error.to_string().contains("aidb repair"), "{error}");
    let report = run_repair().unwrap();
    assert!(!report.loses_entries(), "{report}");
    let db = fixture.open(1);
    check(&db);
    assert_eq!(db.statistics().cold_bytes(), db.statistics().table_bytes());
    drop(db);

    // Tables on a missing disk count as lost only if the user removes the `COLD` file.
    fs::remove_dir_all(&fixture.cold).unwrap();
    let error = run_repair().unwrap_err();
    assert!(error.to_string().contains("mount its disk"), "{error}");
    fs::remove_file(fixture.hot.join("COLD")).unwrap();
    assert!(run_repair().unwrap().loses_entries());
    DB::open(&fixture.hot, tiny()).unwrap();
}

#[test]
fn bad_directories_are_refused() {
    let fixture = Fixture::new();
    let cold_options = |dir: &Path, levels| Options { cold: Some(ColdStorage { dir: dir.into(), levels }), ..tiny() };
    let error = assert_open_rejected(&fixture.hot, cold_options(Path::new("relative"), 1));
    assert!(error.to_string().contains("Options::cold.dir is relative"), "{error}");
    let error = assert_open_rejected(&fixture.hot, cold_options(&fixture.cold, 3));
    assert!(error.to_string().contains("Options::cold.levels is 3, must be 0 to 2"), "{error}");
    assert_open_rejected(&fixture.hot, cold_options(&fixture.hot, 1));
    assert!(!fixture.cold.exists());
}

/// This can happen if a failed compaction deletes its cold table, the next process reuses the file number for a flush,
/// and a power loss then undoes the deletion.
#[test]
fn removes_orphan_whose_number_is_live_in_other_directory() {
    let fixture = Fixture::new();
    fixture.fill();
    let hot = tables(&fixture.hot);
    let cold = tables(&fixture.cold);
    let orphans = [fixture.cold.join(hot[0].file_name().unwrap()), fixture.hot.join(cold[0].file_name().unwrap())];
    for orphan in &orphans {
        fs::write(orphan, "unfinished").unwrap();
    }
    check(&fixture.open(1));
    assert!(orphans.iter().all(|orphan| !orphan.exists()), "{orphans:?}");
}
