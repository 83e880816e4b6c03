//! User callbacks that call the engine which runs them.

use super::{key, tiny, value};
use crate::lsm::{CompactionFilter, DB, Event, MergeOperator, Options, Verdict};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tempfile::TempDir;

/// Calls every method of its engine that could block, and records the errors.
#[derive(Default)]
struct Meddles {
    db: OnceLock<DB>,
    said: Mutex<Vec<String>>,
}

impl Meddles {
    fn meddle(&self) {
        let Some(db) = self.db.get() else { return };
        assert!(db.get(key(0)).is_ok(), "reading is fine");
        let done = [
            db.put("mine", ""),
            db.flush(),
            db.force_compaction(),
            db.compact_range::<&str>(..),
            db.ingest([("mine", "")]).map(|_| ()),
            db.keyspace("mine", Default::default()).map(|_| ()),
            db.close(),
        ];
        self.said.lock().extend(done.into_iter().map(|done| done.unwrap_err().to_string()));
    }
}

impl CompactionFilter for Meddles {
    fn name(&self) -> &str {
        "meddles"
    }
    fn filter(&self, _level: usize, _key: &[u8], _value: &[u8]) -> Verdict {
        self.meddle();
        Verdict::Remove
    }
}

impl MergeOperator for Meddles {
    fn name(&self) -> &str {
        "meddles"
    }
    fn full(&self, _key: &[u8], _base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        self.meddle();
        operands.last().map(|last| last.to_vec())
    }
}

fn check(said: &Mutex<Vec<String>>) {
    let said = said.lock();
    assert!(!said.is_empty() && said.iter().all(|text| text.contains("use another thread")), "{said:?}");
}

#[test]
fn a_filter_or_operator_that_would_wait_for_itself_is_refused() {
    let dir = TempDir::new().unwrap();
    let filter = Arc::new(Meddles::default());
    let operator = Arc::new(Meddles::default());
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
    check(&filter.said);
    check(&operator.said);
    assert!(db.get(key(7)).unwrap().is_none(), "the filter has decided all the same");

    // Outside a callback the same calls succeed.
    db.put("after", "").unwrap();
    db.close().unwrap();
}

#[test]
fn a_filter_may_write_to_another_engine() {
    let dir = TempDir::new().unwrap();
    let other = TempDir::new().unwrap();
    let keeps = DB::open(other.path(), tiny()).unwrap();
    struct Moves(DB);
    impl CompactionFilter for Moves {
        fn name(&self) -> &str {
            "moves"
        }
        fn filter(&self, _level: usize, key: &[u8], value: &[u8]) -> Verdict {
            self.0.put(key, value).unwrap();
            Verdict::Remove
        }
    }

    let compaction_filter = Some(Arc::new(Moves(keeps.clone())) as Arc<dyn CompactionFilter>);
    let db = DB::open(dir.path(), Options { compaction_filter, ..tiny() }).unwrap();
    for number in 0..300 {
        db.put(key(number), value(number)).unwrap();
    }
    db.force_compaction().unwrap();
    assert_eq!((db.iter().count(), keeps.iter().count()), (0, 300));
}

#[test]
fn a_listener_writes_as_others_do() {
    let dir = TempDir::new().unwrap();
    let cell = Arc::new(OnceLock::<DB>::new());
    let written = Arc::new(AtomicU64::new(0));
    let db_of = Arc::clone(&cell);
    let count = Arc::clone(&written);
    let listener = move |event: &Event| {
        if let (Event::FlushEnded { .. }, Some(db)) = (event, db_of.get()) {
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
