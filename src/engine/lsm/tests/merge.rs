//! Tests merges on a real file system: operator names, failures, transactions and copies.

use super::{key, tiny};
use crate::base::coding::put_u64;
use crate::lsm::config::merge::{AddI64, Append, Max, MergeOperator};
use crate::lsm::{DB, KeyspaceOptions, Options, TransactionOptions, WriteBatch};
use crate::{ErrorKind, Result};
use std::sync::Arc;
use tempfile::TempDir;

fn with_operator(operator: impl MergeOperator) -> Options {
    Options { merge_operator: Some(Arc::new(operator)), ..tiny() }
}

fn append_options() -> Options {
    with_operator(Append::new(","))
}

fn open(dir: &TempDir, options: Options) -> Result<DB> {
    DB::open(dir.path(), options)
}

fn number_bytes(number: i64) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_u64(&mut bytes, number as u64);
    bytes
}

fn assert_invalid<T: std::fmt::Debug>(result: Result<T>, fragments: &[&str]) {
    let error = result.unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::InvalidArgument);
    let message = error.to_string();
    assert!(fragments.iter().all(|part| message.contains(part)), "{message}");
}

/// An operator that fails on the operand "bad" and panics on "panic".
struct FailingOperator;

impl MergeOperator for FailingOperator {
    fn name(&self) -> &str {
        "picky"
    }
    fn full(&self, key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        assert!(!operands.contains(&&b"panic"[..]), "injected panic");
        if operands.contains(&&b"bad"[..]) { None } else { Append::new(",").full(key, base, operands) }
    }
}

#[test]
fn merges_are_read_from_every_layer() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, append_options()).unwrap();
    db.put("a", "0").unwrap();
    db.merge("a", "1").unwrap();
    db.flush().unwrap();
    db.merge("a", "2").unwrap();
    db.merge("b", "x").unwrap();
    let snapshot = db.snapshot();
    db.merge("a", "3").unwrap();
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.merge("a", "4");
    batch.merge("a", "5");
    batch.delete("b");
    batch.merge("b", "y");
    db.write(batch).unwrap();
    let check = |db: &DB| {
        assert_eq!(db.get("a").unwrap().unwrap(), b"0,1,2,3,4,5");
        assert_eq!(db.get("b").unwrap().unwrap(), b"y");
        let values = |reverse: bool| {
            let mut iter = db.iter();
            let mut next = || if reverse { iter.next_back() } else { iter.next() };
            let values: Vec<_> = std::iter::from_fn(|| next().map(|entry| entry.unwrap().value.to_vec())).collect();
            values
        };
        assert_eq!(values(false), [b"0,1,2,3,4,5".to_vec(), b"y".to_vec()]);
        assert_eq!(values(true), [b"y".to_vec(), b"0,1,2,3,4,5".to_vec()]);
    };
    check(&db);
    db.force_compaction().unwrap();
    check(&db);
    assert_eq!(snapshot.get("a").unwrap().unwrap(), b"0,1,2");
    assert_eq!(snapshot.get("b").unwrap().unwrap(), b"x");
    drop(snapshot);
    drop(db);
    let db = open(&dir, append_options()).unwrap();
    check(&db);
    let view = DB::open_read_only(dir.path(), append_options()).unwrap();
    assert_eq!(view.get("a").unwrap().unwrap(), b"0,1,2,3,4,5");
    assert_invalid(
        DB::open_read_only(dir.path(), tiny()).unwrap().get("a"),
        &["\"aidb.append \\\",\\\"\"", "not given"],
    );
}

#[test]
fn force_compaction_collapses_merges() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, with_operator(AddI64)).unwrap();
    for round in 0..30 {
        for number in 0..50 {
            db.merge(key(number), number_bytes(round)).unwrap();
        }
    }

    db.force_compaction().unwrap();
    let entries: u64 = db.statistics().levels.iter().map(|level| level.entries).sum();
    assert_eq!(entries, 50);
    drop(db);

    // Puts are readable without the operator.
    let db = open(&dir, tiny()).unwrap();
    assert_eq!(db.get(key(7)).unwrap().unwrap(), number_bytes(435));
}

#[test]
fn operator_name_must_match_on_reopen() {
    let dir = TempDir::new().unwrap();
    {
        let db = open(&dir, tiny()).unwrap();
        assert_invalid(db.merge("a", "1"), &["default keyspace", "no merge operator"]);
        assert_eq!(db.visible_seq().0, 0, "nothing was written");
    }

    // An operator's name is not recorded until it is first used.
    drop(open(&dir, with_operator(Max)).unwrap());
    {
        let db = open(&dir, append_options()).unwrap();
        db.put("put", "1").unwrap();
        db.merge("a", "1").unwrap();
    }

    assert_invalid(open(&dir, with_operator(Max)), &["aidb.append", "aidb.max", "default keyspace"]);
    let db = open(&dir, tiny()).unwrap();
    assert_eq!(db.get("put").unwrap().unwrap(), b"1");
    assert_invalid(db.get("a"), &["aidb.append", "not given"]);
    assert!(db.iter().next().unwrap().is_err() && db.iter().next_back().unwrap().is_ok());
    assert_invalid(db.merge("a", "2"), &["no merge operator"]);
    db.force_compaction().unwrap();
    drop(db);
    let db = open(&dir, append_options()).unwrap();
    assert_eq!(db.get("a").unwrap().unwrap(), b"1");
}

#[test]
fn each_keyspace_has_its_operator() {
    let dir = TempDir::new().unwrap();
    let keyspace_options = |operator: Option<Arc<dyn MergeOperator>>| KeyspaceOptions {
        merge_operator: operator,
        ..KeyspaceOptions::default()
    };
    {
        let db = open(&dir, append_options()).unwrap();
        let peaks = db.keyspace("peaks", keyspace_options(Some(Arc::new(Max)))).unwrap();
        let lists = db.keyspace("lists", keyspace_options(None)).unwrap();
        for operand in ["b", "c", "a"] {
            peaks.merge("k", operand).unwrap();
            lists.merge("k", operand).unwrap();
            peaks.flush().unwrap();
        }
        assert_eq!(peaks.get("k").unwrap().unwrap(), b"c");
        assert_eq!(lists.get("k").unwrap().unwrap(), b"b,c,a");
        assert_invalid(
            db.keyspace("peaks", keyspace_options(append_options().merge_operator)),
            &["keyspace \"peaks\"", "aidb.max", "aidb.append"],
        );
        peaks.merge("k", "d").unwrap();
    }

    let copy = dir.path().join("copy");
    let db = open(&dir, append_options()).unwrap();
    db.checkpoint(&copy).unwrap();
    // Until the keyspace is opened, its operator is unknown and its merges stay unchanged.
    db.force_compaction().unwrap();
    let peaks = db.keyspace("peaks", keyspace_options(Some(Arc::new(Max)))).unwrap();
    assert_eq!(peaks.get("k").unwrap().unwrap(), b"d");
    let copied = DB::open(&copy, append_options()).unwrap();
    assert_invalid(copied.keyspace("peaks", keyspace_options(None)), &["aidb.max"]);
    assert_eq!(copied.keyspace("lists", keyspace_options(None)).unwrap().get("k").unwrap().unwrap(), b"b,c,a");
}

#[test]
fn a_failed_merge_affects_only_reads_of_its_key() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, with_operator(FailingOperator)).unwrap();
    for (name, operand) in [("bad", "bad"), ("panic", "panic"), ("good", "good")] {
        db.put(name, "0").unwrap();
        db.merge(name, "1").unwrap();
        db.merge(name, operand).unwrap();
    }

    for round in 0..3 {
        for name in ["bad", "panic"] {
            assert_invalid(db.get(name), &["\"picky\" cannot merge the 2 operands", name]);
        }
        assert_eq!(db.get("good").unwrap().unwrap(), b"0,1,good");
        assert_eq!(db.range("c".."h").count(), 1);
        match round {
            0 => db.flush().unwrap(),
            _ => db.force_compaction().unwrap(),
        }
    }

    db.put("panic", "now").unwrap();
    assert_eq!(db.get("panic").unwrap().unwrap(), b"now");
    assert!(db.validate_integrity().unwrap().is_sound());
}

#[test]
fn a_transaction_merges_without_reading() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, append_options()).unwrap();
    db.put("a", "0").unwrap();
    let begin = |pessimistic| db.transaction(TransactionOptions { pessimistic, ..TransactionOptions::default() });
    let mut first = begin(false);
    let mut second = begin(false);
    first.merge("a", "1").unwrap();
    second.merge("a", "2").unwrap();
    first.commit().unwrap();
    second.commit().unwrap();
    assert_eq!(db.get("a").unwrap().unwrap(), b"0,1,2");

    let mut reader = begin(false);
    reader.merge("a", "3").unwrap();
    let savepoint = reader.savepoint();
    reader.merge("a", "4").unwrap();
    reader.delete("b").unwrap();
    reader.merge("b", "x").unwrap();
    db.merge("c", "unseen").unwrap();
    assert_eq!(reader.get("a").unwrap().unwrap(), b"0,1,2,3,4");
    let forward: Vec<_> = reader.iter().map(|entry| entry.unwrap().value.to_vec()).collect();
    assert_eq!(forward, [b"0,1,2,3,4".to_vec(), b"x".to_vec()]);
    let reverse: Vec<_> = reader.iter().rev().map(|entry| entry.unwrap().value.to_vec()).collect();
    assert_eq!(reverse, [b"x".to_vec(), b"0,1,2,3,4".to_vec()]);
    reader.rollback_to(savepoint).unwrap();
    assert_eq!(reader.get("a").unwrap().unwrap(), b"0,1,2,3");
    db.merge("a", "between").unwrap();
    assert_eq!(*reader.commit().unwrap_err().kind(), ErrorKind::Conflict, "the transaction also read the key");

    let mut pessimistic_txn = begin(true);
    pessimistic_txn.merge("a", "5").unwrap();
    assert_eq!(pessimistic_txn.get_for_update("a").unwrap().unwrap(), b"0,1,2,between,5");
    pessimistic_txn.commit().unwrap();
    assert_eq!(db.get("a").unwrap().unwrap(), b"0,1,2,between,5");
}

#[test]
fn transaction_merges_operands_without_partial_merge() {
    let dir = TempDir::new().unwrap();
    let db = open(&dir, with_operator(FailingOperator)).unwrap();
    db.put("a", "0").unwrap();
    let mut transaction = db.transaction(TransactionOptions::default());
    transaction.merge("a", "1").unwrap();
    transaction.merge("a", "2").unwrap();
    assert_invalid(transaction.merge("a", "bad"), &["cannot merge"]);
    transaction.commit().unwrap();
    assert_eq!(db.get("a").unwrap().unwrap(), b"0,1,2");
}
