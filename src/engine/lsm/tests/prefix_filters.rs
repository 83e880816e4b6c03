//! Tests of prefix filters in a whole database. Keys are `user/order`, and only even users exist.

use super::*;
use crate::{Builder, ErrorKind, KeyspaceOptions, PrefixFilter, RepairOptions, TransactionOptions};

const BY_USER: PrefixFilter = PrefixFilter::delimited(b'/');

/// Disables the block cache, so that every block that a scan touches counts as a table read.
fn builder(dir: &TempDir) -> Builder {
    DB::builder(dir).options(Options { block_cache_bytes: 0, memtable_bytes: 64 << 10, ..tiny() })
}

fn orders(order: u64) -> impl Iterator<Item = (String, &'static str)> {
    (10..50).step_by(2).map(move |user| (format!("{user}/{order}"), "tea"))
}

fn add_table(db: &DB, order: u64) {
    for (key, value) in orders(order) {
        db.put(key, value).unwrap();
    }
    db.flush().unwrap();
}

/// Runs each kind of scan for a user that does not exist, and returns the number of table reads.
fn reads_for_absent_user(db: &DB) -> u64 {
    let _pause = db.pause_compactions().unwrap();
    let before = db.statistics().table_reads;
    assert_eq!(db.prefix("21/").count(), 0);
    assert_eq!(db.prefix("21/1").rev().count(), 0);
    assert_eq!(db.snapshot().range("21/1"..="21/5").count(), 0);
    assert_eq!(db.transaction(TransactionOptions::default()).prefix("21/").count(), 0);

    let mut cursor = db.prefix("21/").into_cursor().unwrap();
    cursor.seek_for_prev(b"30/1").unwrap();
    assert!(!cursor.valid());
    db.statistics().table_reads - before
}

#[test]
fn flushed_ingested_compacted_and_repaired_tables_are_skipped() {
    let dir = TempDir::new().unwrap();
    let db = builder(&dir).prefix_filter("", BY_USER).open().unwrap();
    add_table(&db, 1);
    assert_eq!(reads_for_absent_user(&db), 0);
    db.ingest(orders(2)).unwrap();
    assert_eq!(reads_for_absent_user(&db), 0);
    db.force_compaction().unwrap();
    assert_eq!(reads_for_absent_user(&db), 0);
    db.close().unwrap();

    crate::repair(dir.path(), RepairOptions::default()).unwrap();
    let db = builder(&dir).open().unwrap();
    assert_eq!(reads_for_absent_user(&db), 0);
    db.put("21/1", "only in the memtable").unwrap();
    assert_eq!(["20/", "21/", "2"].map(|prefix| db.prefix(prefix).count()), [2, 1, 11]);
}

#[test]
fn changing_or_removing_the_filter_hides_no_key() {
    let dir = TempDir::new().unwrap();
    let keep_tables = Options { l0_compaction_files: 7, ..tiny() };
    for (tables, filter) in (1..).zip([Some(BY_USER), Some(PrefixFilter::fixed(2)), None, Some(PrefixFilter::fixed(4))])
    {
        let mut builder = DB::builder(&dir).options(keep_tables.clone());
        if let Some(filter) = filter {
            builder = builder.prefix_filter("", filter);
        }

        let db = builder.open().unwrap();
        add_table(&db, tables);
        assert_eq!(["20", "20/", "20/1"].map(|prefix| db.prefix(prefix).count() as u64), [tables, tables, 1]);
    }
}

#[test]
fn tombstones_apply_in_tables_without_a_value_for_the_prefix() {
    let dir = TempDir::new().unwrap();
    let db = builder(&dir).prefix_filter("", BY_USER).open().unwrap();
    let _pause = db.pause_compactions().unwrap();
    add_table(&db, 1);
    let before = db.snapshot();
    db.delete_range("15".."25").unwrap();
    db.delete("30/1").unwrap();
    db.flush().unwrap();

    for prefix in ["20/", "30/"] {
        assert!(db.prefix(prefix).next().is_none() && db.prefix(prefix).next_back().is_none());
        assert_eq!(before.prefix(prefix).count(), 1);
    }
}

#[test]
fn a_transaction_conflicts_with_an_insert_under_a_filtered_prefix() {
    let dir = TempDir::new().unwrap();
    let db = builder(&dir).prefix_filter("", BY_USER).open().unwrap();
    add_table(&db, 1);
    let mut transaction = db.transaction(TransactionOptions::default());
    assert_eq!(transaction.prefix("21/").count(), 0);
    transaction.put("23/1", "own").unwrap();
    assert_eq!(transaction.prefix("23/").count(), 1);

    db.put("21/1", "phantom").unwrap();
    assert!(matches!(transaction.commit().unwrap_err().kind(), ErrorKind::Conflict));
}

#[test]
fn existing_tables_get_the_filter_in_a_later_compaction() {
    let dir = TempDir::new().unwrap();
    let db = builder(&dir).open().unwrap();
    add_table(&db, 1);
    db.force_compaction().unwrap();
    assert!(reads_for_absent_user(&db) > 0);
    db.close().unwrap();

    let db = builder(&dir).prefix_filter("", BY_USER).open().unwrap();
    db.force_compaction().unwrap();
    assert_eq!(reads_for_absent_user(&db), 0);
    assert_eq!(db.needed_release(), None);
}

#[test]
fn a_filter_applies_only_to_its_keyspace() {
    let dir = TempDir::new().unwrap();
    let db = builder(&dir).prefix_filter("orders", BY_USER).open().unwrap();
    let keyspace = db.keyspace("orders", KeyspaceOptions::default()).unwrap();
    keyspace.ingest(orders(1)).unwrap();
    assert_eq!(keyspace.prefix("21/").count(), 0);
    assert_eq!(db.statistics().table_reads, 0);

    add_table(&db, 1);
    assert!(reads_for_absent_user(&db) > 0);
}

#[test]
fn an_impossible_length_is_rejected() {
    let dir = TempDir::new().unwrap();
    for len in [0, usize::MAX] {
        let error = builder(&dir).prefix_filter("orders", PrefixFilter::fixed(len)).open().unwrap_err();
        assert_eq!(*error.kind(), ErrorKind::InvalidArgument);
        assert!(error.to_string().contains("\"orders\""), "{error}");
    }
}
