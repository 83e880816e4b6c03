//! [`BulkLoad`]: builds tables for several keyspaces, and then creates, replaces and drops keyspaces in the same edit.
//!
//! A new keyspace first gets only its ID, under a [placeholder name](internal_keyspaces::staged_name). Nothing but the
//! final edit refers to its tables, so after a crash or a failure they are deleted like any other orphans.

use super::install::{Destination, Ingest, NewKeyspace, Purpose};
use super::runs::LoadEntry;
use super::sorter::{OnDuplicate, Sorter};
use super::writer::TableSpec;
use crate::base::key::ValueKind;
use crate::base::{Error, Result, while_dropping};
use crate::lsm::config::knobs;
use crate::lsm::config::options::KeyspaceOptions;
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::core::state::Core;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::data::ttl;
use crate::lsm::handles::db::DB;
use crate::lsm::handles::keyspace::Keyspace;
use crate::lsm::versions::internal_keyspaces::{self, generated_name, is_internal_keyspace};
use crate::lsm::versions::tree::provisional_options;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// A keyspace that a load writes to.
#[derive(Clone, Copy)]
pub(crate) struct LoadTarget {
    at: usize,
    /// The ID that the keyspace has after the commit.
    pub(crate) id: u32,
}

pub(crate) struct BulkLoad<'a> {
    core: &'a Core,
    /// The targets that can still take entries.
    targets: Vec<Option<(Destination, Sorter<'a>)>>,
    ingest: Ingest<'a>,
    pinned_bytes: Arc<AtomicU64>,
    buffered_bytes: usize,
    buffered_bytes_max: usize,
    has_expiring_entries: bool,
    resources: LoadResources<'a>,
}

/// What a load returns to the engine when it ends.
struct LoadResources<'a> {
    core: &'a Core,
    staged_ids: Vec<u32>,
    /// The memory that the load has taken from the block cache.
    charged_bytes: u64,
}

impl<'a> BulkLoad<'a> {
    /// Starts a load whose owner keeps maps and their indexes consistent.
    pub(crate) fn of_maps(engine: &'a DB) -> Self {
        BulkLoad::new(engine.core(), Purpose::Maps)
    }

    pub(super) fn new(core: &'a Core, purpose: Purpose) -> Self {
        // The buffers grow by doubling, so they take up to a memtable's size.
        let memtable_bytes = core.options_with(&KeyspaceOptions::default()).memtable_bytes;
        BulkLoad {
            core,
            targets: Vec::new(),
            ingest: Ingest::new(core, purpose),
            pinned_bytes: Arc::default(),
            buffered_bytes: 0,
            buffered_bytes_max: knobs::SORT_BUFFER_BYTES.lower(memtable_bytes as u64 / 2),
            has_expiring_entries: false,
            resources: LoadResources { core, staged_ids: Vec::new(), charged_bytes: 0 },
        }
    }

    /// Adds a target whose entries supersede those that `keyspace` has.
    pub(crate) fn add_to(&mut self, keyspace: &Keyspace, on_duplicate: OnDuplicate<'a>) -> Result<LoadTarget> {
        if !Arc::ptr_eq(keyspace.identity(), &self.core.identity) {
            return Err(Error::invalid_argument("the keyspace and the ingest belong to different engines"));
        }
        self.core.check_caller()?;
        self.core.check_running()?;
        let tree = keyspace.tree();
        self.ingest.check_target(tree)?;
        Ok(self.push(Destination::Existing(Arc::clone(tree)), TableSpec::of(self.core, tree), on_duplicate))
    }

    /// Adds a keyspace that the commit creates. It takes over the handles and options of `replaced`, which is dropped
    /// with its indexes. Without one, the name must be free, and is reserved until the load ends.
    pub(crate) fn create(
        &mut self,
        name: &str,
        replaced: Option<&Keyspace>,
        on_duplicate: OnDuplicate<'a>,
    ) -> Result<LoadTarget> {
        let core = self.core;
        let replaced = replaced.map(|keyspace| Arc::clone(keyspace.tree()));
        let id = self.stage(name, replaced.is_none())?;

        let default = || Arc::new(provisional_options(name, core.options_with(&KeyspaceOptions::default())));
        let options = replaced.as_ref().map_or_else(default, |tree| tree.options());
        // Without a MANIFEST, a repair must give the name to these tables only if the catalog says so.
        let recorded_name = if is_internal_keyspace(name) { name.to_owned() } else { generated_name(id) };
        let spec = TableSpec {
            keyspace: (id, recorded_name),
            prefix_filter: core.prefix_filters.get(name).copied().take_if(|_| options.filter_bits_per_key > 0),
            options,
            pinned_bytes: Arc::default(),
        };
        Ok(self.push(Destination::New(NewKeyspace { id, name: name.to_owned(), replaced }), spec, on_duplicate))
    }

    /// Makes the commit drop `keyspace`.
    pub(crate) fn drop_keyspace(&mut self, keyspace: &Keyspace) {
        self.ingest.drop_tree(Arc::clone(keyspace.tree()));
    }

    /// Durably allocates a keyspace ID, so that no later keyspace can be confused with this one's tables.
    fn stage(&mut self, name: &str, needs_free_name: bool) -> Result<u32> {
        let core = self.core;
        core.check_caller()?;
        core.run_as_leader(|_| {
            core.check_running()?;
            let mut manifest = core.manifest.lock();
            let id = core.next_keyspace_id(needs_free_name.then_some(name))?;
            let trees = vec![internal_keyspaces::staged_edit(id)];
            let edit = VersionEdit { next_keyspace: Some(id + 1), trees, ..VersionEdit::default() };

            core.commit_edit(&mut manifest, &edit, |state| {
                state.next_keyspace = id + 1;
                state.staged.insert(id, name.to_owned());
                self.resources.staged_ids.push(id);
            })?;
            Ok(id)
        })
    }

    fn push(&mut self, destination: Destination, spec: TableSpec, on_duplicate: OnDuplicate<'a>) -> LoadTarget {
        let target = LoadTarget { at: self.targets.len(), id: spec.keyspace.0 };
        let spec = TableSpec { pinned_bytes: Arc::clone(&self.pinned_bytes), ..spec };
        self.targets.push(Some((destination, Sorter::new(self.core, spec, on_duplicate))));
        target
    }

    /// Adds an entry that lives until `expiry` on the TTL clock. A [duplicate](OnDuplicate::Fail) reports its `origin`.
    pub(crate) fn put(
        &mut self,
        target: LoadTarget,
        (key, value): (&[u8], &[u8]),
        expiry: Option<u64>,
        origin: &[u8],
    ) -> Result<()> {
        let Some(expiry) = expiry else {
            return self.add(target, LoadEntry { key, kind: ValueKind::Put, value, origin });
        };
        if !self.has_expiring_entries {
            self.core.prepare_clock(true, || true)?;
            self.has_expiring_entries = true;
        }
        let value = &ttl::format::with_time(expiry, value);
        self.add(target, LoadEntry { key, kind: ValueKind::PutTtl, value, origin })
    }

    pub(crate) fn delete(&mut self, target: LoadTarget, key: &[u8]) -> Result<()> {
        self.add(target, LoadEntry { key, kind: ValueKind::Delete, value: &[], origin: &[] })
    }

    fn add(&mut self, target: LoadTarget, entry: LoadEntry<'_>) -> Result<()> {
        super::check_sizes(entry.key, entry.value)?;
        let (_, sorter) = self.targets[target.at].as_mut().expect("the target's tables are not written yet");
        self.buffered_bytes -= sorter.buffered_bytes();
        let added = sorter.add(entry);
        self.buffered_bytes += sorter.buffered_bytes();
        added?;

        if self.buffered_bytes as u64 * 2 > self.resources.charged_bytes + knobs::CHECK_BYTES.get() {
            self.resources.charge(self.buffered_bytes as u64 * 2);
        }
        if knobs::SORT_BUFFER_BYTES.record(self.buffered_bytes >= self.buffered_bytes_max) {
            let sorters = self.targets.iter_mut().flatten().map(|(_, sorter)| sorter);
            let largest = sorters.max_by_key(|sorter| sorter.buffered_bytes()).expect("one has the entry");
            self.buffered_bytes -= largest.buffered_bytes();
            largest.spill()?;
        }
        Ok(())
    }

    /// Durably writes the tables of the targets so far, which then take no more entries.
    pub(crate) fn write_tables(&mut self) -> Result<()> {
        self.buffered_bytes = 0;
        for (destination, sorter) in self.targets.iter_mut().filter_map(Option::take) {
            self.ingest.add(destination, sorter.finish()?);
        }
        self.ingest.sync_names()
    }

    /// Applies the whole load atomically and durably.
    pub(crate) fn commit(mut self) -> Result<CommitInfo> {
        self.write_tables()?;
        self.ingest.install()
    }
}

impl LoadResources<'_> {
    #[cold]
    fn charge(&mut self, bytes: u64) {
        self.core.memory.replace_sort_bytes(self.charged_bytes, bytes);
        self.charged_bytes = bytes;
        self.core.fit_cache();
    }
}

impl Drop for LoadResources<'_> {
    fn drop(&mut self) {
        while_dropping(|| {
            if self.charged_bytes > 0 {
                self.charge(0);
            }
            // The MANIFEST keeps an unused placeholder until it is next replaced.
            for id in &self.staged_ids {
                self.core.state.lock().staged.remove(id);
            }
        });
    }
}
