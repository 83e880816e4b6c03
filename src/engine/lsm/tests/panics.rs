//! If a thread panics, callers that depend on it get an error instead of waiting forever.

use super::{key, tiny, value};
use crate::log::test_env::TestEnv;
use crate::lsm::{DB, MergeOperator, Options};
use crate::{Error, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

#[test]
#[ignore = "long: run with --ignored"]
fn write_errors_identify_panicked_thread() {
    for (thread, expected) in [("aidb-flush", "a flush"), ("aidb-log", "thread"), ("aidb-compact", "a compaction")] {
        let dir = TempDir::new().unwrap();
        let env = TestEnv::system();
        let options = Options { wal_segment_bytes: 16 << 20, memtable_bytes: 64 << 10, ..tiny() };
        let db = DB::open_in(env.env(), dir.path(), options).unwrap();
        db.put(key(0), value(0)).unwrap();
        db.flush().unwrap();
        env.doom(thread);
        let assert_poisoned = |error: Error| {
            let text = error.to_string();
            assert!(*error.kind() == ErrorKind::Poisoned && text.contains("has panicked"), "{thread}: {text}");
            text
        };
        let write_error = (0..100_000).find_map(|number| db.put(key(number), [7; 1000]).err());
        let text = assert_poisoned(write_error.unwrap_or_else(|| panic!("no write failed after {thread} panicked")));
        assert!(text.contains(expected), "{thread}: {text}");
        assert_poisoned(db.flush().unwrap_err());
        assert_poisoned(db.force_compaction().unwrap_err());
        assert!(db.get(key(0)).unwrap().is_some());

        // `close` must not hang, and the database can be reopened.
        let _ = db.close();
        assert!(DB::open(dir.path(), tiny()).unwrap().get(key(0)).unwrap().is_some());
    }
}

/// An operator whose `name` panics once the flag is set.
struct PanickingOperator(AtomicBool);

impl MergeOperator for PanickingOperator {
    fn name(&self) -> &str {
        assert!(!self.0.load(Ordering::Relaxed), "injected operator panic");
        "nameless"
    }
    fn full(&self, _key: &[u8], _base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        operands.last().map(|last| last.to_vec())
    }
}

#[test]
fn a_panicking_commit_leader_blocks_no_other_writer() {
    let dir = TempDir::new().unwrap();
    let operator = Arc::new(PanickingOperator(AtomicBool::new(false)));
    let merge_operator = Some(Arc::clone(&operator) as Arc<dyn MergeOperator>);
    let db = DB::open(dir.path(), Options { merge_operator, ..tiny() }).unwrap();
    db.merge("a", "1").unwrap();
    operator.0.store(true, Ordering::Relaxed);
    assert!(catch_unwind(AssertUnwindSafe(|| db.merge("a", "2"))).is_err());
    operator.0.store(false, Ordering::Relaxed);
    let text = db.put("b", "").unwrap_err().to_string();
    assert!(text.contains("has panicked") && text.contains("injected operator panic"), "{text}");
    assert_eq!(db.get("a").unwrap().unwrap(), b"1");
}

#[test]
fn an_application_panic_closes_the_engine() {
    let dir = TempDir::new().unwrap();
    let worker = || {
        let db = DB::open(dir.path(), tiny()).unwrap();
        db.put("job", "half done").unwrap();
        let _unfinished = (db.iter(), db.snapshot(), db.transaction(crate::TransactionOptions::default()));
        panic!("injected application panic");
    };
    assert!(catch_unwind(AssertUnwindSafe(worker)).is_err());
    assert_eq!(DB::open(dir.path(), tiny()).unwrap().get("job").unwrap().unwrap(), b"half done");
}

#[test]
fn a_writer_that_panics_before_its_insert_fails_the_commits_after_it() {
    let dir = TempDir::new().unwrap();
    let db = DB::open(dir.path(), tiny()).unwrap();
    db.put("first", "").unwrap();
    let mut batch = crate::WriteBatch::new();
    batch.put("second", "");
    std::thread::scope(|scope| {
        let mut next_writer = None;
        let mut panic_once_overtaken = || {
            next_writer = Some(scope.spawn(|| db.put("third", "")));
            while db.core().tree.current().memtable.len() < 2 {
                std::thread::yield_now();
            }
            panic!("a bug");
        };
        assert!(catch_unwind(AssertUnwindSafe(|| db.write_in_order(batch, &mut panic_once_overtaken))).is_err());
        assert_eq!(*next_writer.unwrap().join().unwrap().unwrap_err().kind(), ErrorKind::Poisoned);
    });
    assert_eq!(db.iter().count(), 1);
}
