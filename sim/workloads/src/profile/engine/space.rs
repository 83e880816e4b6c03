//! [`Space`]: a keyspace or typed map, addressed by key IDs, so that clients are the same for both.
//!
//! `raw.rs` and `typed/` implement it. They only translate calls, and leave all checks to the client.

use super::edits::Edit;
use super::op::{Lock, Scan, Span, Walk};
use super::poller::Poller;
use crate::check::value::{KeyId, Stamp};
use aidb::async_db::AsyncSnapshot;
use aidb::lsm::CommitInfo;
use aidb::{DbIterator, Keyspace, ReadOnly, Result, Snapshot, Transaction, WriteBatch};
use std::pin::Pin;
use std::time::Duration;

pub(super) type Bytes = Vec<u8>;
/// A key and its value, as the raw keyspace would hold them.
pub(super) type Pair = (Bytes, Bytes);
pub(super) type WriteFuture<'a> = Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

pub(super) trait Space: Send + Sync {
    /// Returns the keyspace, or `None` for the default one.
    fn keyspace(&self) -> Option<&Keyspace>;

    fn apply(&self, edit: Edit) -> Result<()>;
    fn apply_async(&self, edit: Edit) -> WriteFuture<'_>;
    fn apply_in(&self, txn: &mut Transaction, edit: Edit) -> Result<()>;

    fn get_locked(&self, txn: &mut Transaction, key: KeyId, lock: Lock) -> Result<Option<Bytes>>;
    fn reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>>;

    /// Like `reader`, but reads through the indexes if there are any.
    fn index_reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>> {
        self.reader(source)
    }

    /// Rewrites a row without changing its value or expiry, if the space has indexes.
    fn touch(&self, _txn: &mut Transaction, _key: KeyId) -> Result<()> {
        Ok(())
    }

    /// Describes the differences between the indexes and the rows.
    fn index_problems(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn unindexed(&self) -> Option<&dyn Unindexed>;
}

/// The calls that a map with indexes lacks.
pub(super) trait Unindexed {
    fn add_to(&self, batch: &mut WriteBatch, edit: Edit) -> Result<()>;
    fn ingest(&self, keys: &[KeyId], stamp: Stamp) -> Result<CommitInfo>;
    fn watch(&self, span: Span, buffer_bytes: usize) -> Result<(Snapshot, Box<dyn Events>)>;
    fn watch_async(&self, span: Span, buffer_bytes: usize) -> Result<(AsyncSnapshot, Box<dyn Events>)>;
}

/// The handle that a read goes through.
pub(super) enum Source<'a> {
    Latest,
    Snapshot(&'a Snapshot),
    Transaction(&'a mut Transaction),
    ReadOnly(&'a ReadOnly),
    Async(&'a Poller, Option<&'a AsyncSnapshot>),
}

/// The read calls of one handle.
pub(super) trait Reader {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>>;
    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>>;
    fn contains_key(&self, key: KeyId) -> Result<bool>;
    fn ttl(&self, key: KeyId) -> Result<Option<Duration>>;
    /// Returns the first or last entry.
    fn edge(&self, back: bool) -> Result<Option<Pair>>;
    fn is_empty(&self) -> Result<bool>;
    /// Counts the entries, if the handle has a call for that.
    fn len(&self) -> Result<Option<u64>> {
        Ok(None)
    }
    /// Opens an iterator, whose view of the data is fixed when this returns.
    fn entries(&self, scan: &Scan) -> Result<Entries<'_>>;
    /// Lists the keys in descending order, without their values.
    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>>;
}

#[expect(clippy::large_enum_variant, reason = "it lives on the stack for one scan")]
pub(super) enum Entries<'a> {
    /// The only kind that can become a cursor.
    Raw(DbIterator),
    BothEnds(Box<dyn DoubleEndedIterator<Item = Result<Pair>> + 'a>),
    /// Descends if the scan [`is_reversed`](Scan::is_reversed).
    OneWay(Box<dyn Iterator<Item = Result<Pair>> + 'a>),
}

impl Scan {
    /// Returns the direction for an iterator that has only one.
    pub(super) fn is_reversed(&self) -> bool {
        matches!(self.walk, Walk::Backward | Walk::Inward)
    }
}

pub(super) enum Event {
    Put {
        entry: Pair,
        expires: bool,
    },
    Merge(Pair),
    Delete(Bytes),
    /// The keys in the deleted range, ascending.
    DeleteRange(Vec<KeyId>),
    Lagged,
}

/// A watcher of any type.
pub(super) trait Events {
    fn next(&mut self) -> Option<Result<Event>>;
    /// Returns the sequence number of the current commit, and whether the last event ended it.
    fn position(&self) -> (u64, bool);
}
