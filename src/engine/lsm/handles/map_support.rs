//! What typed maps need from keyspaces beyond the public API: hidden index keyspaces, writes that keep an expiry time,
//! and the fence around a change of format.

use super::db::DB;
use super::keyspace::Keyspace;
use super::snapshot::Snapshot;
use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::config::options::KeyspaceOptions;
use crate::lsm::core::expiry_holds::ExpiryHold;
use crate::lsm::core::state::State;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::ttl::format;
use crate::lsm::versions::internal_keyspaces::{
    CATALOG_KEYSPACE, INDEX_KEYSPACE_PREFIX, REVERSE_INDEX, SCRATCH_PREFIX, index_keyspace_name, recorded_version,
    version_prefix, with_prefix,
};
use crate::lsm::versions::tree::{MapHandles, Tree};
use aidb_env::MutexGuard;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a value lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifetime {
    Forever,
    /// Counted from the commit.
    For(Duration),
    /// A time on the [TTL clock](DB::clock).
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

/// An index, the key of an entry in it, and the key of that entry's row.
pub(super) type FoundEntry = (Keyspace, Vec<u8>, Vec<u8>);

/// Returns the ID of the map that the keyspace `name` is an index of, if it is one.
pub(super) fn map_of_index(name: &str) -> Option<u32> {
    name.strip_prefix(INDEX_KEYSPACE_PREFIX)?.split_once('/')?.0.parse().ok()
}

/// Updates `has_indexes` for the keyspace `name`, or for its map if it is an index.
pub(super) fn note_indexes(state: &State, name: &str) {
    let is_internal = name.starts_with(INDEX_KEYSPACE_PREFIX);
    let map_id = if is_internal { map_of_index(name) } else { state.index.names.get(name).copied() };
    let Some(map) = map_id.and_then(|id| state.trees.get(&id)) else { return };

    // Most databases have no index, and `find_keyspace` should stay cheap for them.
    let has_name = |prefix: &str| with_prefix(&state.index.names, prefix).next().is_some();
    let has_indexes = has_name(INDEX_KEYSPACE_PREFIX) && has_name(&index_keyspace_name(map.tree.id, ""));
    map.tree.has_indexes.store(has_indexes, Ordering::Release);
}

/// Returns the keyspaces that are dropped with the map `id`.
pub(super) fn dependent_trees(state: &State, id: u32) -> Vec<Arc<Tree>> {
    let prefixes = [index_keyspace_name(id, ""), version_prefix(id)];
    let ids = prefixes.iter().concat_map(|prefix| with_prefix(&state.index.names, prefix));
    ids.map(|(_, id)| Arc::clone(&state.trees[&id].tree)).collect()
}

/// Keeps all writes, transactions and typed snapshot reads out of a keyspace until it is dropped.
pub(crate) struct FormatFence {
    tree: Arc<Tree>,
    /// What began before this sequence number stays shut out.
    format_seq: u64,
}

impl FormatFence {
    /// Notes that the map has changed its format with the commit `seq`.
    pub(crate) fn set_changed_at(&mut self, seq: SeqNum) {
        self.format_seq = seq.0;
    }
}

impl Drop for FormatFence {
    fn drop(&mut self) {
        if !self.tree.is_dropped() {
            self.tree.format_seq.store(self.format_seq, Ordering::Release);
        }
    }
}

/// A snapshot, at whose time even the rows that are written later expire no further.
pub(crate) struct Moment<'a> {
    engine: &'a DB,
    pub(crate) snapshot: Snapshot,
    _hold: ExpiryHold<'a>,
}

impl<'a> Moment<'a> {
    pub(crate) fn engine(&self) -> &'a DB {
        self.engine
    }

    /// Returns the latest rows of `keyspace`, including those that have expired since the moment.
    pub(crate) fn latest(&self, keyspace: &Keyspace) -> Result<Snapshot> {
        Ok(self.engine.snapshot().of(keyspace)?.at_time_of(&self.snapshot))
    }
}

impl DB {
    pub(crate) fn moment(&self) -> Moment<'_> {
        let hold = self.core().expiry_holds.register(self.clock());
        Moment { engine: self, snapshot: self.snapshot(), _hold: hold }
    }

    #[doc(hidden)]
    pub fn scratch_keyspaces(&self) -> impl Iterator<Item = String> {
        let name = |(suffix, _)| format!("{SCRATCH_PREFIX}{suffix}");
        Vec::from_iter(with_prefix(&self.core().state.lock().index.names, SCRATCH_PREFIX).map(name)).into_iter()
    }

    /// Drops the scratch keyspaces that an interrupted upgrade has left. Call it only while none can be running.
    pub(super) fn drop_scratch_keyspaces(&self) {
        for name in self.scratch_keyspaces() {
            // They only take up space, so the next open can try again.
            let _ = self.drop_keyspace(&name);
        }
    }

    /// Returns how far the wall clock is ahead of the TTL clock in microseconds, or `None` if nothing can expire.
    pub(crate) fn clock_skew(&self) -> Option<i64> {
        self.core().clock.skew(self.env())
    }

    /// Returns true if the keyspace `name` has a filter, or would get one. It is not applied while the map has indexes.
    pub(crate) fn has_compaction_filter(&self, name: &str) -> bool {
        let core = self.core();
        let id = core.state.lock().index.names.get(name).copied();
        let supplied = core.run_as_leader(|leader| leader.memtables.overrides(id?).cloned());
        let options = supplied.as_ref().or(self.0.declarations.options(name));
        options.unwrap_or(&KeyspaceOptions::default()).over(&core.options).compaction_filter.is_some()
    }

    pub(crate) fn is_same(&self, other: &DB) -> bool {
        Arc::ptr_eq(&self.core().identity, &other.core().identity)
    }

    /// Returns the catalog of typed maps, creating it if necessary.
    pub(crate) fn catalog(&self) -> Result<Keyspace> {
        self.internal_keyspace(CATALOG_KEYSPACE)
    }
}

impl Keyspace {
    pub(crate) fn lock_map_handles(&self) -> MutexGuard<'_, MapHandles> {
        loop {
            // The holder of the lock may be an upgrade that replaces the tree.
            let tree = self.tree();
            let handles = tree.map_handles.lock();
            if Arc::ptr_eq(tree, self.tree()) {
                return handles;
            }
        }
    }

    /// Raises the fence, after the commits that are in progress, and waits until reads see them.
    pub(crate) fn fence(&self) -> Result<FormatFence> {
        let core = self.core();
        let tree = Arc::clone(self.tree());
        let format_seq = core.run_as_leader(|_| tree.format_seq.swap(u64::MAX, Ordering::AcqRel));
        let fence = FormatFence { tree, format_seq };
        core.await_readable(core.visible()).map(|()| fence)
    }

    pub(crate) fn check_not_fenced(&self) -> Result<()> {
        let tree = self.tree();
        if tree.is_fenced() && !tree.is_dropped() { Err(tree.upgrading_error()) } else { Ok(()) }
    }

    pub(crate) fn check_format_at(&self, seq: SeqNum) -> Result<()> {
        self.tree().check_format_at(seq)
    }

    /// Returns the names of the indexes that have a keyspace, including the reverse index.
    pub(crate) fn index_names(&self) -> Vec<String> {
        let prefix = index_keyspace_name(self.id(), "");
        with_prefix(&self.core().state.lock().index.names, &prefix).map(|(name, _)| name.to_owned()).collect()
    }

    pub(crate) fn find_index(&self, name: &str) -> Option<Keyspace> {
        self.engine().find_keyspace(&index_keyspace_name(self.id(), name))
    }

    /// Returns the map's version according to the MANIFEST, which records only those above 1.
    pub(crate) fn recorded_version(&self) -> Option<u32> {
        recorded_version(&self.core().state.lock().index.names, self.id())
    }

    /// Finds the index entries of the rows that `is_wanted` selects, without reading those rows.
    pub(super) fn index_entries(&self, is_wanted: &dyn Fn(&[u8]) -> bool) -> Result<Vec<FoundEntry>> {
        let mut found = Vec::new();
        for name in self.index_names() {
            let Some(index) = self.find_index(&name) else { continue };
            let mut entries = index.iter().without_caching().into_cursor()?;
            entries.seek_to_first()?;
            while entries.valid() {
                let row = if name == REVERSE_INDEX { Ok(entries.key()) } else { entries.value() };
                if let Ok(row) = row
                    && is_wanted(row)
                {
                    found.push((index.clone(), entries.key().to_vec(), row.to_vec()));
                }
                entries.next()?;
            }
        }
        Ok(found)
    }

    pub(crate) fn drop_indexes(&self) -> Result<()> {
        for index in self.index_names() {
            self.engine().drop_keyspace(&index_keyspace_name(self.id(), &index))?;
        }
        Ok(())
    }
}

impl WriteBatch {
    /// Makes the commit fail if one of the batch's keyspaces changes its format from now on.
    #[inline]
    pub(crate) fn pin_formats(&mut self, keyspace: &Keyspace) {
        if self.encoded_at().is_none() {
            self.set_encoded_at(keyspace.core().visible());
        }
    }
}
