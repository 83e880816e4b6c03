//! The builder, and the rules for when a keyspace's options take effect.

use super::{key, tiny};
use crate::ErrorKind;
use crate::lsm::merge::AddI64;
use crate::lsm::{Builder, CompactionFilter, DB, KeyspaceOptions, Options, Verdict};
use std::sync::Arc;
use tempfile::TempDir;

/// The number 1, encoded as an [`AddI64`] operand.
const ONE: [u8; 8] = [1, 0, 0, 0, 0, 0, 0, 0];

struct ConstantFilter(Verdict);

impl CompactionFilter for ConstantFilter {
    fn name(&self) -> &str {
        "always"
    }

    fn filter(&self, _level: usize, _key: &[u8], _value: &[u8]) -> Verdict {
        self.0.clone()
    }
}

fn keep_all() -> KeyspaceOptions {
    KeyspaceOptions { compaction_filter: Some(Arc::new(ConstantFilter(Verdict::Keep))), ..KeyspaceOptions::default() }
}

fn counters() -> KeyspaceOptions {
    KeyspaceOptions { merge_operator: Some(Arc::new(AddI64)), ..KeyspaceOptions::default() }
}

/// Writes 100 records to the keyspace "ledger", and returns a builder whose database filter removes everything.
fn ledger_under_destructive_filter(dir: &TempDir) -> Builder {
    let options = Options { compaction_filter: Some(Arc::new(ConstantFilter(Verdict::Remove))), ..tiny() };
    let builder = DB::builder(dir).options(options);
    let ledger = builder.clone().open().unwrap().keyspace("ledger", keep_all()).unwrap();
    for number in 0..100 {
        ledger.put(key(number), "value").unwrap();
    }
    builder
}

fn count_after_compaction(db: &DB) -> usize {
    db.force_compaction().unwrap();
    db.find_keyspace("ledger").unwrap().iter().count()
}

#[test]
fn a_keyspace_is_not_filtered_before_its_options_are_supplied() {
    let dir = TempDir::new().unwrap();
    let db = ledger_under_destructive_filter(&dir).open().unwrap();
    assert_eq!(count_after_compaction(&db), 100);
    db.set_memory_budget(Some(8 << 20)).unwrap();
    assert_eq!(count_after_compaction(&db), 100);

    db.keyspace("ledger", KeyspaceOptions::default()).unwrap();
    assert_eq!(count_after_compaction(&db), 0, "default options inherit the database's filter");
}

#[test]
fn declared_options_apply_without_a_handle() {
    let dir = TempDir::new().unwrap();
    let builder = ledger_under_destructive_filter(&dir);
    assert_eq!(count_after_compaction(&builder.clone().keyspace("ledger", keep_all()).open().unwrap()), 100);
    assert_eq!(count_after_compaction(&builder.keyspace("ledger", KeyspaceOptions::default()).open().unwrap()), 0);
}

#[test]
fn second_handle_keeps_existing_options() {
    let dir = TempDir::new().unwrap();
    let db = ledger_under_destructive_filter(&dir).open().unwrap();
    let ledger = db.keyspace("ledger", keep_all()).unwrap();
    db.keyspace("ledger", counters()).unwrap();
    db.keyspace("ledger", KeyspaceOptions::default()).unwrap();

    ledger.merge("sum", ONE).unwrap();
    assert_eq!(count_after_compaction(&db), 101);
    assert_eq!(ledger.get("sum").unwrap().unwrap(), ONE);
}

#[test]
fn declarations_cover_read_only_opens_and_recreated_keyspaces() {
    let dir = TempDir::new().unwrap();
    let builder = DB::builder(&dir).keyspace("visits", counters());
    let db = builder.clone().open().unwrap();
    let reader = builder.keyspace("absent", counters()).open_read_only().unwrap();

    assert!(db.drop_keyspace("visits").unwrap());
    db.keyspace("visits", KeyspaceOptions::default()).unwrap().merge("home", ONE).unwrap();
    reader.refresh().unwrap();
    assert_eq!(reader.keyspace("visits").unwrap().get("home").unwrap().unwrap(), ONE);
    assert!(db.find_keyspace("absent").is_none());
}

#[test]
fn the_memory_budget_sizes_the_cache() {
    let cache_bytes = |builder: Builder| builder.open().unwrap().statistics().cache_capacity_bytes;
    assert!(cache_bytes(DB::builder_in_memory().memory(2 << 30)) > 800 << 20);
    assert!(cache_bytes(DB::builder_in_memory().memory(16 << 20)) < 8 << 20);
    assert!(cache_bytes(DB::builder_in_memory().memory(usize::MAX)) > 1 << 30);
    assert_eq!(cache_bytes(DB::builder_in_memory().memory(2 << 30).options(tiny())), 16 << 10);
}

#[test]
fn an_invalid_builder_creates_nothing() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("db");
    for builder in [DB::builder(&path).memory(512), DB::builder(&path).keyspace("", counters())] {
        assert_eq!(builder.open().unwrap_err().kind(), &ErrorKind::InvalidArgument);
        assert!(!path.exists());
    }
}
