//! [`RawSpace`]: the default keyspace or a named one, through the calls that take bytes.

use super::edits::Edit;
use super::op::{Bounds, Lock, Scan, Span, Walk};
use super::poller::Poller;
use super::space::{Bytes, Entries, Event, Events, Pair, Reader, Source, Space, Unindexed, WriteFuture};
use super::span::ByteBounds;
use super::watcher::AnyWatcher;
use crate::check::value::{KeyId, Keys, Stamp, encode};
use aidb::async_db::{AsyncSnapshot, AsyncView};
use aidb::lsm::CommitInfo;
use aidb::{AsyncKeyspace, DB, DbIterator, Entry, Keyspace, ReadOnly, Readable, Result, Snapshot};
use aidb::{Transaction, Value, WatchEvent, WriteBatch};
use aidb_sim::host::block_on;
use std::borrow::Borrow;
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct RawSpace {
    pub(super) engine: DB,
    /// `None` for the default keyspace, which has calls of its own.
    pub(super) keyspace: Option<Keyspace>,
    /// Present if the workload uses the async API.
    pub(super) async_keyspace: Option<AsyncKeyspace>,
    pub(super) keys: Arc<Keys>,
}

/// Evaluates `$call` with `$handle` bound to the keyspace, or else to the engine.
macro_rules! on_keyspace {
    ($keyspace:expr, $engine:expr, $handle:ident => $call:expr) => {
        match ($keyspace, $engine) {
            (Some($handle), _) => $call,
            (None, $handle) => $call,
        }
    };
}
pub(super) use on_keyspace;

/// Makes the one call for `$edit` on a keyspace. A blocking handle needs the `$key` type of a range.
macro_rules! apply {
    ($handle:expr, $keys:expr, $edit:expr, $(<$key:ty>)? $(.$await:tt)?) => {
        match $edit {
            Edit::Put { key, stamp, ttl: None } => $handle.put($keys.bytes(key), encode(key, stamp))$(.$await)?,
            Edit::Put { key, stamp, ttl: Some(ttl) } => {
                $handle.put_with_ttl($keys.bytes(key), encode(key, stamp), ttl)$(.$await)?
            }
            Edit::Merge { key, stamp } => $handle.merge($keys.bytes(key), encode(key, stamp))$(.$await)?,
            Edit::Delete { key } => $handle.delete($keys.bytes(key))$(.$await)?,
            Edit::DeleteRange(span) => match span.prefix(&$keys) {
                Some(prefix) => $handle.delete_prefix(prefix)$(.$await)?,
                None if span == Span::all(&$keys) => $handle.clear()$(.$await)?,
                None => $handle.delete_range$(::<$key>)?(span.byte_bounds(&$keys))$(.$await)?,
            },
        }
    };
}

/// Adds `$edit` to a batch or transaction, whose `delete_range_in` has these `$generic` arguments.
macro_rules! add {
    ($target:expr, $keyspace:expr, $keys:expr, $edit:expr) => {
        match ($edit, $keyspace) {
            (Edit::Put { key, stamp, ttl: None }, None) => $target.put($keys.bytes(key), encode(key, stamp)),
            (Edit::Put { key, stamp, ttl: None }, Some(keyspace)) => {
                $target.put_in(keyspace, $keys.bytes(key), encode(key, stamp))
            }
            (Edit::Put { key, stamp, ttl: Some(ttl) }, None) => {
                $target.put_with_ttl($keys.bytes(key), encode(key, stamp), ttl)
            }
            (Edit::Put { key, stamp, ttl: Some(ttl) }, Some(keyspace)) => {
                $target.put_with_ttl_in(keyspace, $keys.bytes(key), encode(key, stamp), ttl)
            }
            (Edit::Merge { key, stamp }, None) => $target.merge($keys.bytes(key), encode(key, stamp)),
            (Edit::Merge { key, stamp }, Some(keyspace)) => {
                $target.merge_in(keyspace, $keys.bytes(key), encode(key, stamp))
            }
            (Edit::Delete { key }, None) => $target.delete($keys.bytes(key)),
            (Edit::Delete { key }, Some(keyspace)) => $target.delete_in(keyspace, $keys.bytes(key)),
            (Edit::DeleteRange(span), None) => $target.delete_range::<&[u8]>(span.byte_bounds(&$keys)),
            (Edit::DeleteRange(span), Some(keyspace)) => {
                $target.delete_range_in::<&[u8]>(keyspace, span.byte_bounds(&$keys))
            }
        }
    };
}

impl RawSpace {
    fn async_keyspace(&self) -> &AsyncKeyspace {
        self.async_keyspace.as_ref().expect("the workload uses the async API")
    }

    fn events(&self, watcher: AnyWatcher<Bytes, Value>, buffer_bytes: usize) -> Box<dyn Events> {
        let keys = Arc::clone(&self.keys);
        watcher.into_events(buffer_bytes, move |event| match event {
            WatchEvent::Put { key, value, expires_at } => {
                Event::Put { entry: (key, value.into_vec()), expires: expires_at.is_some() }
            }
            WatchEvent::Merge { key, operand } => Event::Merge((key, operand.into_vec())),
            WatchEvent::Delete { key } => Event::Delete(key),
            WatchEvent::DeleteRange { range } => {
                assert!(range.contains(&range.start().to_vec()), "an empty range was delivered");
                assert!(range.end().is_none_or(|end| !range.contains(&end.to_vec())), "a range includes its end");
                Event::DeleteRange((0..keys.count()).filter(|key| range.contains(&keys.bytes(*key).to_vec())).collect())
            }
            WatchEvent::Lagged => Event::Lagged,
        })
    }
}

impl Space for RawSpace {
    fn keyspace(&self) -> Option<&Keyspace> {
        self.keyspace.as_ref()
    }

    fn apply(&self, edit: Edit) -> Result<()> {
        on_keyspace!(&self.keyspace, &self.engine, handle => apply!(handle, self.keys, edit, <&[u8]>))
    }

    fn apply_async(&self, edit: Edit) -> WriteFuture<'_> {
        Box::pin(async move { apply!(self.async_keyspace(), self.keys, edit, .await) })
    }

    fn apply_in(&self, txn: &mut Transaction, edit: Edit) -> Result<()> {
        add!(txn, &self.keyspace, self.keys, edit)
    }

    fn get_locked(&self, txn: &mut Transaction, key: KeyId, lock: Lock) -> Result<Option<Bytes>> {
        let key = self.keys.bytes(key);
        let value = match (lock == Lock::Share, &self.keyspace) {
            (true, None) => txn.get_for_share(key),
            (true, Some(keyspace)) => txn.get_for_share_in(keyspace, key),
            (false, None) => txn.get_for_update(key),
            (false, Some(keyspace)) => txn.get_for_update_in(keyspace, key),
        };
        value.map(bytes)
    }

    fn reader<'a>(&'a self, source: Source<'a>) -> Result<Box<dyn Reader + 'a>> {
        let keys = &*self.keys;
        Ok(match (source, &self.keyspace) {
            (Source::Latest, None) => reader::<DB>(&self.engine, keys),
            (Source::Latest, Some(keyspace)) => reader::<Keyspace>(keyspace, keys),
            (Source::Snapshot(snapshot), None) => reader::<Snapshot>(snapshot, keys),
            (Source::Snapshot(snapshot), Some(keyspace)) => reader::<Snapshot>(snapshot.of(keyspace)?, keys),
            (Source::Transaction(txn), None) => reader::<Transaction>(&*txn, keys),
            (Source::Transaction(txn), Some(keyspace)) => Box::new(KeyspaceInTransaction { txn, keyspace, keys }),
            (Source::ReadOnly(view), None) => reader::<ReadOnly>(view, keys),
            (Source::ReadOnly(view), Some(keyspace)) => reader::<ReadOnly>(view.keyspace(keyspace.name())?, keys),
            (Source::Async(poller, snapshot), _) => {
                let keyspace = self.async_keyspace();
                let view = snapshot.map_or_else(|| AsyncView::clone(keyspace), |snapshot| snapshot.keyspace(keyspace));
                Box::new(AsyncReader { view, poller, keys })
            }
        })
    }

    fn unindexed(&self) -> Option<&dyn Unindexed> {
        Some(self)
    }
}

impl Unindexed for RawSpace {
    fn add_to(&self, batch: &mut WriteBatch, edit: Edit) -> Result<()> {
        add!(batch, &self.keyspace, self.keys, edit);
        Ok(())
    }

    fn ingest(&self, keys: &[KeyId], stamp: Stamp) -> Result<CommitInfo> {
        let entries = keys.iter().map(|key| (self.keys.bytes(*key), encode(*key, stamp)));
        on_keyspace!(&self.keyspace, &self.engine, handle => handle.ingest(entries))
    }

    fn watch(&self, span: Span, buffer_bytes: usize) -> Result<(Snapshot, Box<dyn Events>)> {
        let (snapshot, watcher) = on_keyspace!(&self.keyspace, &self.engine, handle => match span.prefix(&self.keys) {
            Some(prefix) => handle.watch_prefix(prefix),
            None => handle.watch(span.byte_bounds(&self.keys)),
        })?;
        Ok((snapshot, self.events(AnyWatcher::Blocking(watcher), buffer_bytes)))
    }

    fn watch_async(&self, span: Span, buffer_bytes: usize) -> Result<(AsyncSnapshot, Box<dyn Events>)> {
        let (snapshot, watcher) = match span.prefix(&self.keys) {
            Some(prefix) => block_on(self.async_keyspace().watch_prefix(prefix)),
            None => block_on(self.async_keyspace().watch(span.byte_bounds(&self.keys))),
        }?;
        Ok((snapshot, self.events(AnyWatcher::Async(watcher), buffer_bytes)))
    }
}

fn bytes(value: Option<Value>) -> Option<Bytes> {
    value.map(Value::into_vec)
}

pub(super) fn pair(entry: Entry) -> Pair {
    (entry.key, entry.value.into_vec())
}

/// Stops reading values only after the first entry, so that the iterator changes in the middle of a scan.
fn keys_reversed(mut iterator: DbIterator) -> Result<Vec<Bytes>> {
    let last = iterator.next_back().map(|entry| entry.map(|entry| entry.key));
    last.into_iter().chain(iterator.keys().rev()).collect()
}

/// Opens the iterator for `scan` with the calls that its bounds stand for.
fn open_iterator(
    scan: &Scan,
    keys: &Keys,
    range: &dyn Fn(ByteBounds<'_>) -> DbIterator,
    prefix: &dyn Fn(&[u8]) -> DbIterator,
) -> Result<DbIterator> {
    let span = scan.span;
    let (low, high) = span.byte_bounds(keys);
    let everything = || range((Bound::Unbounded, Bound::Unbounded));
    let after = |it: DbIterator| if let Bound::Excluded(key) = low { it.after(key) } else { it };
    let before = |it: DbIterator| if let Bound::Excluded(key) = high { it.before(key) } else { it };
    let seek_start = |mut it: DbIterator| it.seek(keys.bytes(span.start)).map(|()| it);
    let seek_end = |mut it: DbIterator| it.seek_for_prev(keys.bytes(span.end - 1)).map(|()| it);

    let iterator = match (span.bounds, span.prefix(keys)) {
        (_, Some(bytes)) => prefix(bytes),
        (Bounds::Chained, _) => before(after(everything())),
        // A cursor would forget the positions.
        _ if matches!(scan.walk, Walk::Cursor { .. }) => range((low, high)),
        (Bounds::Sought, _) => seek_end(seek_start(everything())?)?,
        (Bounds::SoughtBefore, _) => before(seek_start(everything())?),
        (Bounds::SoughtAfter, _) => after(seek_end(everything())?),
        _ => range((low, high)),
    };
    Ok(if scan.skips_cache { iterator.without_caching() } else { iterator })
}

/// Reads through a handle of type `H`, which is owned or borrowed.
struct HandleReader<'a, H, B> {
    handle: B,
    keys: &'a Keys,
    kind: PhantomData<H>,
}

fn reader<'a, H: Handle + 'a>(handle: impl Borrow<H> + 'a, keys: &'a Keys) -> Box<dyn Reader + 'a> {
    Box::new(HandleReader { handle, keys, kind: PhantomData })
}

/// The calls that all blocking handles have, although [`Readable`] does not declare them.
trait Handle: Readable {
    fn get_many(&self, keys: Vec<&[u8]>) -> Result<Vec<Option<Value>>>;
    fn edge(&self, back: bool) -> Result<Option<Entry>>;
    fn has_no_keys(&self) -> Result<bool>;
    fn between(&self, bounds: ByteBounds<'_>) -> DbIterator;
    fn with_prefix(&self, prefix: &[u8]) -> DbIterator;
}

macro_rules! handles {
    ($($handle:ident),*) => {$(
        impl Handle for $handle {
            fn get_many(&self, keys: Vec<&[u8]>) -> Result<Vec<Option<Value>>> {
                self.multi_get(keys)
            }

            fn edge(&self, back: bool) -> Result<Option<Entry>> {
                if back { self.last() } else { self.first() }
            }

            fn has_no_keys(&self) -> Result<bool> {
                self.is_empty()
            }

            fn between(&self, bounds: ByteBounds<'_>) -> DbIterator {
                match bounds {
                    (Bound::Unbounded, Bound::Unbounded) => self.iter(),
                    (Bound::Excluded(low), Bound::Unbounded) => self.after(low),
                    (Bound::Included(low), Bound::Excluded(high)) => self.scan(low, high),
                    _ => Readable::range(self, bounds),
                }
            }

            fn with_prefix(&self, prefix: &[u8]) -> DbIterator {
                if prefix.len() % 2 == 1 { self.prefix(prefix) } else { Readable::prefix(self, prefix) }
            }
        }
    )*};
}
handles!(DB, Keyspace, Snapshot, Transaction, ReadOnly);

impl<H: Handle, B: Borrow<H>> HandleReader<'_, H, B> {
    fn iterator(&self, scan: &Scan) -> Result<DbIterator> {
        let handle = self.handle.borrow();
        open_iterator(scan, self.keys, &|bounds| handle.between(bounds), &|prefix| handle.with_prefix(prefix))
    }
}

impl<H: Handle, B: Borrow<H>> Reader for HandleReader<'_, H, B> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        self.handle.borrow().get(self.keys.bytes(key)).map(bytes)
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let values = self.handle.borrow().get_many(keys.iter().map(|key| self.keys.bytes(*key)).collect())?;
        Ok(values.into_iter().map(bytes).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        self.handle.borrow().contains_key(self.keys.bytes(key))
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        self.handle.borrow().ttl(self.keys.bytes(key))
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        Ok(self.handle.borrow().edge(back)?.map(pair))
    }

    fn is_empty(&self) -> Result<bool> {
        self.handle.borrow().has_no_keys()
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        self.iterator(scan).map(Entries::Raw)
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        keys_reversed(self.iterator(&Scan::of(span, Walk::Backward))?)
    }
}

struct KeyspaceInTransaction<'a> {
    txn: &'a Transaction,
    keyspace: &'a Keyspace,
    keys: &'a Keys,
}

impl KeyspaceInTransaction<'_> {
    fn iterator(&self, scan: &Scan) -> Result<DbIterator> {
        let KeyspaceInTransaction { txn, keyspace, keys } = *self;
        let range = |bounds: ByteBounds<'_>| match bounds {
            (Bound::Unbounded, Bound::Unbounded) => txn.iter_in(keyspace),
            _ => txn.range_in::<&[u8]>(keyspace, bounds),
        };
        open_iterator(scan, keys, &range, &|prefix| txn.prefix_in(keyspace, prefix))
    }
}

impl Reader for KeyspaceInTransaction<'_> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        self.txn.get_in(self.keyspace, self.keys.bytes(key)).map(bytes)
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let values = self.txn.multi_get_in(self.keyspace, keys.iter().map(|key| self.keys.bytes(*key)))?;
        Ok(values.into_iter().map(bytes).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        self.txn.contains_key_in(self.keyspace, self.keys.bytes(key))
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        self.txn.ttl_in(self.keyspace, self.keys.bytes(key))
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        Ok(if back { self.txn.last_in(self.keyspace) } else { self.txn.first_in(self.keyspace) }?.map(pair))
    }

    fn is_empty(&self) -> Result<bool> {
        self.txn.is_empty_in(self.keyspace)
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        self.iterator(scan).map(Entries::Raw)
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        keys_reversed(self.iterator(&Scan::of(span, Walk::Backward))?)
    }
}

struct AsyncReader<'a> {
    view: AsyncView,
    poller: &'a Poller,
    keys: &'a Keys,
}

impl AsyncReader<'_> {
    fn stream(&self, span: Span) -> aidb::async_db::Scan<Entry> {
        match (span.prefix(self.keys), span.byte_bounds(self.keys)) {
            (Some(prefix), _) => self.view.prefix(prefix),
            (_, (Bound::Unbounded, Bound::Unbounded)) => self.view.iter(),
            (_, (Bound::Excluded(low), Bound::Excluded(high))) if span.bounds == Bounds::Chained => {
                self.view.after(low).before(high)
            }
            (_, bounds) => self.view.range(bounds),
        }
    }
}

impl Reader for AsyncReader<'_> {
    fn get(&self, key: KeyId) -> Result<Option<Bytes>> {
        self.poller.finish(async || self.view.get(self.keys.bytes(key)).await).map(bytes)
    }

    fn multi_get(&self, keys: &[KeyId]) -> Result<Vec<Option<Bytes>>> {
        let keys = keys.iter().map(|key| self.keys.bytes(*key));
        let values = self.poller.finish(async || self.view.multi_get(keys.clone()).await)?;
        Ok(values.into_iter().map(bytes).collect())
    }

    fn contains_key(&self, key: KeyId) -> Result<bool> {
        self.poller.finish(async || self.view.contains_key(self.keys.bytes(key)).await)
    }

    fn ttl(&self, key: KeyId) -> Result<Option<Duration>> {
        self.poller.finish(async || self.view.ttl(self.keys.bytes(key)).await)
    }

    fn edge(&self, back: bool) -> Result<Option<Pair>> {
        let mut stream = if back { self.view.iter().rev() } else { self.view.iter() };
        Ok(block_on(stream.next()).transpose()?.map(pair))
    }

    fn is_empty(&self) -> Result<bool> {
        self.poller.finish(async || self.view.is_empty().await)
    }

    fn entries(&self, scan: &Scan) -> Result<Entries<'_>> {
        self.poller.entries(self.stream(scan.span), scan, pair)
    }

    fn keys_reversed(&self, span: Span) -> Result<Vec<Bytes>> {
        let mut stream = self.stream(span).rev().keys();
        std::iter::from_fn(|| block_on(stream.next())).collect()
    }
}
