//! [`InternalIterator`]: the common interface for cursors over entries in internal key order.
//!
//! It is implemented for memtables, tables, levels and the merging iterator. The user-facing iterator is built on top
//! and resolves versions. A cursor is used by one thread at a time.
//!
//! - Order is [`compare`](crate::base::key::compare): user keys ascending, tags descending.
//! - A new cursor is not valid until a seek.
//! - Moving past either end makes it invalid; `next` and `prev` on an invalid cursor leave it so.
//! - Errors are sticky: the cursor becomes invalid and every later call, including seeks, returns the same error, so a
//!   scan never continues past corruption.

mod merge;
mod vec;

pub use merge::MergingIterator;
pub(crate) use vec::VecIterator;

use crate::base::Result;
use crate::base::key::Tag;
use crate::lsm::data::values::Lookahead;
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// A cursor over entries ordered by internal key.
pub trait InternalIterator: Send {
    /// Returns true if the cursor is on an entry.
    fn valid(&self) -> bool;

    /// Moves to the first entry.
    fn seek_to_first(&mut self) -> Result<()>;

    /// Moves to the last entry.
    fn seek_to_last(&mut self) -> Result<()>;

    /// Moves to the first entry at or after `(key, tag)`.
    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()>;

    /// Moves to the last entry at or before `(key, tag)`.
    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()>;

    /// Moves to the next entry.
    fn next(&mut self) -> Result<()>;

    /// Moves to the previous entry.
    fn prev(&mut self) -> Result<()>;

    /// Returns the user key. Panics if the cursor is not valid.
    fn key(&self) -> &[u8];

    /// Returns the tag. Panics if the cursor is not valid.
    fn tag(&self) -> Tag;

    /// Returns the value, empty for a tombstone. Panics if the cursor is not valid.
    fn value(&self) -> &[u8];

    /// Returns the key and tag, or `None` if the cursor is not valid. The merging iterator needs both after every step,
    /// and this fetches them in a single call.
    fn peek(&self) -> Option<(&[u8], Tag)> {
        self.valid().then(|| (self.key(), self.tag()))
    }

    /// Returns the counter of entries skipped because range tombstones cover them, or `None` if the cursor has none.
    fn covered_skips(&self) -> Option<&Arc<AtomicUsize>> {
        None
    }

    /// Adds the first read of a seek to `key` to `plan`, if reads are cold. Only the engine can name its type.
    fn plan_seek<'a>(&'a self, _key: &[u8], _plan: &mut ReadPlan<'a>) {}

    /// Collects the blob references of the entries that come next. Only the engine can name the argument's type.
    fn look_ahead(&self, _lookahead: &mut Lookahead) {}

    /// Returns a value that can outlive the cursor. Large values share the block's memory.
    fn value_owned(&self) -> Value {
        Value::copy_from_slice(self.value())
    }
}

impl InternalIterator for Box<dyn InternalIterator> {
    fn valid(&self) -> bool {
        (**self).valid()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        (**self).seek_to_first()
    }

    fn seek_to_last(&mut self) -> Result<()> {
        (**self).seek_to_last()
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        (**self).seek(key, tag)
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        (**self).seek_for_prev(key, tag)
    }

    fn next(&mut self) -> Result<()> {
        (**self).next()
    }

    fn prev(&mut self) -> Result<()> {
        (**self).prev()
    }

    fn key(&self) -> &[u8] {
        (**self).key()
    }

    fn tag(&self) -> Tag {
        (**self).tag()
    }

    fn value(&self) -> &[u8] {
        (**self).value()
    }

    fn peek(&self) -> Option<(&[u8], Tag)> {
        (**self).peek()
    }

    fn covered_skips(&self) -> Option<&Arc<AtomicUsize>> {
        (**self).covered_skips()
    }

    fn plan_seek<'a>(&'a self, key: &[u8], plan: &mut ReadPlan<'a>) {
        (**self).plan_seek(key, plan);
    }

    fn look_ahead(&self, lookahead: &mut Lookahead) {
        (**self).look_ahead(lookahead);
    }

    fn value_owned(&self) -> Value {
        (**self).value_owned()
    }
}

/// A test that compares two cursors step by step.
#[cfg(test)]
pub(crate) mod testing {
    pub(crate) use super::VecIterator;
    use super::*;
    use crate::base::key::{SeqNum, ValueKind, compare};
    use proptest::prelude::*;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    impl VecIterator {
        /// Builds sorted, deduplicated entries from `(key, seq, is_put)` tuples. Values are filled with `source` so
        /// that tests can tell where they came from.
        pub(crate) fn sorted(raw: Vec<(Vec<u8>, u64, bool)>, source: u8) -> Vec<(Vec<u8>, Tag, Vec<u8>)> {
            let entry = |(key, seq, put): (Vec<u8>, u64, bool)| {
                let kind = if put { ValueKind::Put } else { ValueKind::Delete };
                let value = if put { vec![source; 1 + seq as usize] } else { Vec::new() };
                (key, Tag::new(SeqNum(seq), kind), value)
            };
            let mut entries: Vec<_> = raw.into_iter().map(entry).collect();
            entries.sort_by(|a, b| compare((&a.0, a.1), (&b.0, b.1)));
            entries.dedup_by(|a, b| (&a.0, a.1) == (&b.0, b.1));
            entries
        }
    }

    /// Wraps a cursor and counts how often it moves.
    pub(crate) struct Counting(pub(crate) Box<dyn InternalIterator>, pub(crate) Arc<AtomicUsize>);

    impl Counting {
        fn inner(&mut self) -> &mut dyn InternalIterator {
            self.1.fetch_add(1, Ordering::Relaxed);
            &mut *self.0
        }
    }

    impl InternalIterator for Counting {
        fn valid(&self) -> bool {
            self.0.valid()
        }
        fn seek_to_first(&mut self) -> Result<()> {
            self.inner().seek_to_first()
        }
        fn seek_to_last(&mut self) -> Result<()> {
            self.inner().seek_to_last()
        }
        fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
            self.inner().seek(key, tag)
        }
        fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
            self.inner().seek_for_prev(key, tag)
        }
        fn next(&mut self) -> Result<()> {
            self.inner().next()
        }
        fn prev(&mut self) -> Result<()> {
            self.inner().prev()
        }
        fn key(&self) -> &[u8] {
            self.0.key()
        }
        fn tag(&self) -> Tag {
            self.0.tag()
        }
        fn value(&self) -> &[u8] {
            self.0.value()
        }
    }

    /// One call on a cursor.
    #[derive(Clone, Debug)]
    pub(crate) enum Step {
        First,
        Last,
        Seek(Vec<u8>, u64),
        SeekForPrev(Vec<u8>, u64),
        Next,
        Prev,
    }

    impl Step {
        pub(crate) fn take(&self, cursor: &mut dyn InternalIterator) -> Result<()> {
            match self {
                Step::First => cursor.seek_to_first(),
                Step::Last => cursor.seek_to_last(),
                Step::Seek(key, seq) => cursor.seek(key, Tag::seek(SeqNum(*seq))),
                Step::SeekForPrev(key, seq) => cursor.seek_for_prev(key, Tag::new(SeqNum(*seq), ValueKind::Put)),
                Step::Next => cursor.next(),
                Step::Prev => cursor.prev(),
            }
        }
    }

    /// Generates call sequences over short keys from a small alphabet.
    pub(crate) fn steps() -> impl Strategy<Value = Vec<Step>> {
        let key = || prop::collection::vec(0u8..3, 0..4);
        let step = prop_oneof![
            1 => Just(Step::First),
            1 => Just(Step::Last),
            2 => (key(), 0u64..6).prop_map(|(key, seq)| Step::Seek(key, seq)),
            2 => (key(), 0u64..6).prop_map(|(key, seq)| Step::SeekForPrev(key, seq)),
            6 => Just(Step::Next),
            6 => Just(Step::Prev),
        ];
        prop::collection::vec(step, 1..60)
    }

    /// Performs `steps` on both cursors and asserts that they agree after each.
    pub(crate) fn walk(cursor: &mut dyn InternalIterator, model: &mut dyn InternalIterator, steps: &[Step]) {
        assert!(!cursor.valid(), "a new cursor is not valid");
        for step in steps {
            step.take(cursor).unwrap();
            step.take(model).unwrap();
            assert_eq!(cursor.valid(), model.valid(), "after {step:?}");
            if model.valid() {
                let found = (cursor.key(), cursor.tag());
                let expected = (model.key(), model.tag());
                assert_eq!((found, cursor.value()), (expected, model.value()), "after {step:?}");
                assert_eq!(&cursor.value_owned()[..], model.value());
            }
        }
    }
}
