//! Tests user callbacks that call back into the engine.

use super::{key, tiny, value};
use crate::lsm::{CompactionFilter, DB, Event, MergeOperator, Options, Verdict};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tempfile::TempDir;

/// A callback that tries each engine method that could block, and records the errors.
#[derive(Default)]
struct ReentrantCallback {
    db: OnceLock<DB>,
    errors: Mutex<Vec<String>>,
}

impl ReentrantCallback {
    fn call_engine(&self) {
        let Some(db) = self.db.get() else { return };
        assert!(db.get(key(0)).is_ok(), "reading is fine");
        let result = [
            db.put("mine", ""),
            db.flush(),
            db.force_compaction(),
            db.compact_range::<&str>(..),
            db.ingest([("mine", "")]).map(|_| ()),
            db.keyspace("mine", Default::default()).map(|_| ()),
            db.close(),
        ];
        self.errors.lock().extend(result.into_iter().map(|result| result.unwrap_err().to_string()));
    }
}

impl CompactionFilter for ReentrantCallback {
    fn name(&self) -> &str {
        "meddles"
    }
    fn filter(&self, _level: usize, _key: &[u8], _value: &[u8]) -> Verdict {
        self.call_engine();
        Verdict::Remove
    }
}

impl MergeOperator for ReentrantCallback {
    fn name(&self) -> &str {
        "meddles"
    }
    fn full(&self, _key: &[u8], _base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        self.call_engine();
        operands.last().map(|last| last.to_vec())
    }
}

fn assert_all_rejected(errors: &Mutex<Vec<String>>) {
    let errors = errors.lock();
    assert!(!errors.is_empty() && errors.iter().all(|text| text.contains("use another thread")), "{errors:?}");
}

#[test]
fn rejects_reentrant_calls_that_would_deadlock() {
    let dir = TempDir::new().unwrap();
    let filter = Arc::new(ReentrantCallback::default());
    let operator = Arc::new(ReentrantCallback::default());
    let compaction_filter = Some(Arc::clone(&filter) as Arc<dyn CompactionFilter>);
    let merge_operator = Some(Arc::clone(&operator) as Arc<dyn MergeOperator>);
    let db = DB::open(dir.path(), Options { compaction_filter, merge_operator, ..tiny() }).unwrap();
    filter.db.set(db.clone()).unwrap();
    operator.db.set(db.clone()).unwrap();
    for number in 0..300 {
        db.put(key(number), value(number)).unwrap();
    }

    db.put("merged", "1").unwrap();
    db.merge("merged", "2").unwrap();
    db.force_compaction().unwrap();
    assert_all_rejected(&filter.errors);
    assert_all_rejected(&operator.errors);
    assert!(db.get(key(7)).unwrap().is_none(), "the filter's verdict should still apply");

    // Outside a callback the same calls succeed.
    db.put("after", "").unwrap();
    db.close().unwrap();
}

#[test]
fn a_filter_may_write_to_another_engine() {
    let dir = TempDir::new().unwrap();
    let other = TempDir::new().unwrap();
    let archive = DB::open(other.path(), tiny()).unwrap();
    struct ArchivingFilter(DB);
    impl CompactionFilter for ArchivingFilter {
        fn name(&self) -> &str {
            "moves"
        }
        fn filter(&self, _level: usize, key: &[u8], value: &[u8]) -> Verdict {
            self.0.put(key, value).unwrap();
            Verdict::Remove
        }
    }

    let compaction_filter = Some(Arc::new(ArchivingFilter(archive.clone())) as Arc<dyn CompactionFilter>);
    let db = DB::open(dir.path(), Options { compaction_filter, ..tiny() }).unwrap();
    for number in 0..300 {
        db.put(key(number), value(number)).unwrap();
    }
    db.force_compaction().unwrap();
    assert_eq!((db.iter().count(), archive.iter().count()), (0, 300));
}

#[test]
fn listener_can_write() {
    let dir = TempDir::new().unwrap();
    let cell = Arc::new(OnceLock::<DB>::new());
    let written = Arc::new(AtomicU64::new(0));
    let listener_db = Arc::clone(&cell);
    let count = Arc::clone(&written);
    let listener = move |event: &Event| {
        if let (Event::FlushEnded { .. }, Some(db)) = (event, listener_db.get()) {
            let number = count.load(Ordering::Relaxed);
            if db.put(format!("event{number}"), vec![0; 500]).is_ok() {
                count.store(number + 1, Ordering::Relaxed);
            }
        }
    };
    let db = DB::open(dir.path(), Options { listener: Some(Arc::new(listener)), ..tiny() }).unwrap();
    cell.set(db.clone()).unwrap();
    for number in 0..3000 {
        db.put(key(number), value(number)).unwrap();
    }

    db.flush().unwrap();
    while written.load(Ordering::Relaxed) == 0 {
        std::thread::yield_now();
    }
    db.close().unwrap();
}
