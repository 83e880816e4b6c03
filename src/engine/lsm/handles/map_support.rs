//! What typed maps need from keyspaces beyond the public API: hidden index keyspaces, writes that keep an expiry time,
//! and the fence around a change of format.

use super::db::Engine;
use super::keyspace::Keyspace;
use crate::base::Result;
use crate::base::key::{SeqNum, ValueKind};
use crate::base::sort::SharedSort;
use crate::env::{Env, MutexGuard};
use crate::lsm::core::state::State;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::Operation;
use crate::lsm::data::ttl::format;
use crate::lsm::versions::tree::{CATALOG_KEYSPACE, INDEX_KEYSPACE_PREFIX, MapHandles};
use std::borrow::Cow;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a value lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Forever,
    /// Counted from the commit.
    For(Duration),
    /// A time on the [TTL clock](Engine::clock).
    Until(u64),
}

impl Lifetime {
    pub(super) fn encode(self, value: &[u8]) -> (ValueKind, Cow<'_, [u8]>) {
        match self {
            Lifetime::Forever => (ValueKind::Put, value.into()),
            Lifetime::For(ttl) => (ValueKind::PutTtl, format::encode(ttl, value).into()),
            Lifetime::Until(time) => (ValueKind::PutTtl, format::with_time(time, value).into()),
        }
    }
}

pub(crate) fn index_keyspace_name(map_id: u32, index: &str) -> String {
    format!("{INDEX_KEYSPACE_PREFIX}{map_id}/{index}")
}

/// Updates `has_indexes` for the keyspace `name`, or for its map if it is an index.
pub(super) fn note_indexes<E: Env>(state: &State<E>, name: &str) {
    let map_id = match name.strip_prefix(INDEX_KEYSPACE_PREFIX) {
        Some(rest) => rest.split_once('/').and_then(|(id, _)| id.parse().ok()),
        None => state.index.names.get(name).copied(),
    };
    let Some(map) = map_id.and_then(|id| state.trees.get(&id)) else { return };

    // Most databases have no index, and `find_keyspace` should stay cheap for them.
    let has_name = |prefix: &str| {
        let mut names = state.index.names.range::<str>((Bound::Included(prefix), Bound::Unbounded));
        names.next().is_some_and(|(name, _)| name.starts_with(prefix))
    };
    let has_indexes = has_name(INDEX_KEYSPACE_PREFIX) && has_name(&index_keyspace_name(map.tree.id, ""));
    map.tree.has_indexes.store(has_indexes, Ordering::Release);
}

/// Keeps transactions, typed batches and typed snapshot reads out of a keyspace. Once it is dropped, those that begin
/// later work again.
pub(crate) struct FormatFence<'a, E: Env>(&'a Keyspace<E>);

impl<E: Env> Drop for FormatFence<'_, E> {
    fn drop(&mut self) {
        self.0.tree().format_seq.store(self.0.core().visible().0, Ordering::Release);
    }
}

impl<E: Env> Engine<E> {
    /// Returns how far the wall clock is ahead of the TTL clock in microseconds, or `None` if nothing can expire.
    pub(crate) fn clock_skew(&self) -> Option<i64> {
        self.core().clock.skew(self.env())
    }

    /// Returns the catalog of typed maps, creating it if necessary.
    pub(crate) fn catalog(&self) -> Result<Keyspace<E>> {
        self.internal_keyspace(CATALOG_KEYSPACE)
    }
}

impl<E: Env> Keyspace<E> {
    pub(crate) fn lock_map_handles(&self) -> MutexGuard<'_, E, MapHandles> {
        self.tree().map_handles.lock()
    }

    pub(crate) fn check_not_dropped(&self) -> Result<()> {
        self.tree().check_not_dropped()
    }

    /// Raises the fence, after the commits that are in progress.
    pub(crate) fn fence(&self) -> FormatFence<'_, E> {
        self.core().run_as_leader(|_| self.tree().format_seq.store(u64::MAX, Ordering::Release));
        FormatFence(self)
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.tree().format_seq.load(Ordering::Acquire) == u64::MAX
    }

    pub(crate) fn check_format_at(&self, seq: SeqNum) -> Result<()> {
        self.tree().check_format_at(seq)
    }

    pub(crate) fn has_compaction_filter(&self) -> bool {
        self.tree().options().compaction_filter.is_some()
    }

    /// Returns the names of the indexes that have a keyspace.
    pub(crate) fn index_names(&self) -> Vec<String> {
        let prefix = index_keyspace_name(self.id(), "");
        let state = self.core().state.lock();
        let names = state.index.names.range(prefix.clone()..);
        names.map_while(|(name, _)| Some(name.strip_prefix(&prefix)?.to_owned())).collect()
    }

    /// Scans the indexes for the entries of `rows`, whose values are unreadable. An entry's value is its row's key.
    pub(super) fn index_entries(&self, mut rows: Vec<&[u8]>) -> Result<Vec<(Keyspace<E>, Vec<u8>)>> {
        rows.order();
        let mut found = Vec::new();
        for name in self.index_names() {
            let Some(index) = self.engine().find_keyspace(&index_keyspace_name(self.id(), &name)) else { continue };
            let mut entries = index.iter().without_caching().into_cursor()?;
            entries.seek_to_first()?;
            while entries.valid() {
                if entries.value().is_ok_and(|row| rows.binary_search(&row).is_ok()) {
                    found.push((index.clone(), entries.key().to_vec()));
                }
                entries.next()?;
            }
        }
        Ok(found)
    }

    #[inline(never)]
    pub(crate) fn drop_indexes(&self) -> Result<()> {
        for index in self.index_names() {
            self.engine().drop_keyspace(&index_keyspace_name(self.id(), &index))?;
        }
        Ok(())
    }
}

impl WriteBatch {
    /// Writes a row even if it is indexed. The caller maintains the indexes.
    pub(crate) fn put_for<E: Env>(&mut self, keyspace: &Keyspace<E>, key: &[u8], value: &[u8], lifetime: Lifetime) {
        let (kind, value) = lifetime.encode(value);
        self.push_row(keyspace, Operation { keyspace: keyspace.id(), kind, key, value: &value });
    }

    /// Deletes a row even if it is indexed.
    pub(crate) fn delete_row<E: Env>(&mut self, keyspace: &Keyspace<E>, key: &[u8]) {
        self.push_row(keyspace, Operation { keyspace: keyspace.id(), kind: ValueKind::Delete, key, value: &[] });
    }

    /// Makes the commit fail if one of the batch's keyspaces changes its format from now on.
    #[inline]
    pub(crate) fn pin_formats<E: Env>(&mut self, keyspace: &Keyspace<E>) {
        if self.encoded_at().is_none() {
            self.set_encoded_at(keyspace.core().visible());
        }
    }
}
