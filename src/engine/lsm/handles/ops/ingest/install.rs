//! [`Ingest`]: makes written tables visible, together with any keyspaces that are created or dropped.
//!
//! 1. Flush memtables that hold any of the keys, since reads search memtables first. Wait for running compactions and
//!    start no others, so that only flushes change the levels.
//! 2. As commit leader, flush any writes to these keys that arrived meanwhile. Append and sync a log record that
//!    reserves one sequence number per table. Then record all the changes in a single MANIFEST edit.
//!
//! - **Atomic:** a crash before that edit is durable leaves only orphan files and a no-op record. After that point,
//!   every change survives.
//! - Each table goes to the deepest level that it can reach without overlapping another table, so data below it is
//!   older and no level above holds its keys. Only compactions move tables to cold levels. In level 0, its sequence
//!   number must not fall within another table's range, so memtables are flushed first.
//! - No other commit gets the same sequence numbers: the log contains them even if the tables are never installed.
//! - Nothing is logged after that record until the ingest's outcome is in the MANIFEST, written either by that edit or
//!   by the next open. Recovery can therefore detect a MANIFEST that lost the edit, instead of mistaking the tables for
//!   orphans.
//! - An ingest that runs out of space is refused at any step. If the log already has its record, the next commit first
//!   records in the MANIFEST that the ingest had no effect.

use super::switch::KeyspaceSwitch;
use super::writer::{TemporaryFiles, WrittenTables};
use crate::base::key::{SeqNum, ValueKind};
use crate::base::sort::SharedSort;
use crate::base::{Error, Result, report_panic};
use crate::log::{Append, FrameKind, Lsn};
use crate::lsm::config::options::Options;
use crate::lsm::core::commit::{CommitInfo, Leader};
use crate::lsm::core::compaction::SuspendedBy;
use crate::lsm::core::state::{Change, Core};
use crate::lsm::core::watch::WatchEnd;
use crate::lsm::data::batch::format::{NOWHERE, Operation, put_operation, record_header};
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::values::ValueFile;
use crate::lsm::handles::map_support::dependent_trees;
use crate::lsm::versions::db_iter::Bounds;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::Version;
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Loads entries that know nothing of indexes.
    Entries,
    /// Changes typed maps. Tables for an existing keyspace go to level 0, like those of a flush, so that a small change
    /// does not have to wait for compactions.
    Maps,
}

pub(super) enum Destination {
    Existing(Arc<Tree>),
    New(NewKeyspace),
}

/// A keyspace whose ID has been staged.
pub(super) struct NewKeyspace {
    pub(super) id: u32,
    pub(super) name: String,
    pub(super) replaced: Option<Arc<Tree>>,
}

/// The tables for one keyspace.
struct IngestPart {
    destination: Destination,
    /// The range of ingested keys.
    bounds: Bounds,
    tables: Vec<Table>,
    values: Vec<Arc<ValueFile>>,
}

/// Changes whose files have been written but not yet installed. Dropping it deletes them.
pub(super) struct Ingest<'a> {
    core: &'a Core,
    purpose: Purpose,
    parts: Vec<IngestPart>,
    dropped: Vec<Arc<Tree>>,
    has_unsynced_names: bool,
    files: Vec<TemporaryFiles<'a>>,
}

/// The outcome of an attempt to install the tables.
enum Attempt {
    /// Retry immediately.
    Retry,
    /// There was no room for a flush of this keyspace. Retry once there is.
    NoRoom(u32),
    Done(CommitInfo),
}

impl<'a> Ingest<'a> {
    pub(super) fn new(core: &'a Core, purpose: Purpose) -> Self {
        Ingest { core, purpose, parts: Vec::new(), dropped: Vec::new(), has_unsynced_names: false, files: Vec::new() }
    }

    pub(super) fn check_target(&self, tree: &Tree) -> Result<()> {
        tree.check_not_dropped()?;
        if self.purpose == Purpose::Entries { tree.check_accepts_untyped_writes() } else { Ok(()) }
    }

    pub(super) fn add(&mut self, destination: Destination, written: WrittenTables<'a>) {
        let WrittenTables { tables, values, files } = written;
        self.files.push(files);
        self.has_unsynced_names |= !tables.is_empty();

        let bounds = match (tables.first(), tables.last(), &destination) {
            (Some(first), Some(last), _) => Bounds::from_range(&(first.info().low()..=&last.info().largest.0[..])),
            (.., Destination::New(_)) => Bounds::default(),
            (.., Destination::Existing(_)) => return,
        };
        self.parts.push(IngestPart { destination, bounds, tables, values });
    }

    pub(super) fn drop_tree(&mut self, tree: Arc<Tree>) {
        self.dropped.push(tree);
    }

    /// Makes the names of the files so far durable.
    pub(super) fn sync_names(&mut self) -> Result<()> {
        if std::mem::take(&mut self.has_unsynced_names) { self.core.sync_dir(false) } else { Ok(()) }
    }

    /// Applies the changes, retrying until it succeeds or hits an error.
    pub(super) fn install(mut self) -> Result<CommitInfo> {
        let core = self.core;
        core.check_writer()?;
        if self.parts.iter().all(|part| part.tables.is_empty()) {
            assert!(self.parts.is_empty() && self.dropped.is_empty(), "a change of keyspaces has a catalog record");
            return Ok(CommitInfo { seq: core.readable(), lsn: core.log.end() });
        }

        self.sync_names()?;
        loop {
            match self.try_install()? {
                Attempt::Retry => {}
                Attempt::NoRoom(keyspace) => self.wait_for_flush_room(keyspace)?,
                Attempt::Done(info) => {
                    hooks::reached("lsm.ingest");
                    return Ok(info);
                }
            }
        }
    }

    fn try_install(&mut self) -> Result<Attempt> {
        let core = self.core;
        self.flush_overlap()?;
        hooks::race_point();
        if self.purpose == Purpose::Maps {
            let attempt = core.run_as_leader(|leader| self.install_as_leader(leader));
            core.purge_obsolete();
            return attempt;
        }

        core.suspend_compactions(SuspendedBy::Ingest)?;
        let resume = || {
            let _state = core.resume_compactions();
        };
        let install = || core.run_as_leader(|leader| self.install_as_leader(leader));
        let attempt = report_panic(install, |_| resume());
        resume();
        attempt
    }

    /// Returns the parts for keyspaces that may already have entries.
    fn existing(&self) -> impl Iterator<Item = (&Arc<Tree>, &IngestPart)> {
        self.parts.iter().filter_map(|part| match &part.destination {
            Destination::Existing(tree) => Some((tree, part)),
            Destination::New(_) => None,
        })
    }

    /// Flushes the memtables that overlap the ingested ranges.
    fn flush_overlap(&self) -> Result<()> {
        planted!("ingest_over_memtable" => return Ok(()));
        for (tree, part) in self.existing() {
            if tree.current().memtables_overlap(&part.bounds) {
                self.core.flush_and_wait(Some(tree.id))?;
            }
        }
        Ok(())
    }

    /// Waits until `keyspace` can flush another memtable. Compactions must keep running meanwhile, because other
    /// writers may have filled level 0.
    fn wait_for_flush_room(&self, keyspace: u32) -> Result<()> {
        let core = self.core;
        let mut state = core.state.lock();
        while state.trees.contains_key(&keyspace) && !core.has_room(&state, keyspace) {
            core.check_open()?;
            let failures = [&state.poisoned, &state.flush_error, state.compaction_failure(keyspace)];
            if let Some(error) = failures.into_iter().flatten().find(|error| !error.is_repairable()) {
                return Err(error.clone());
            }

            core.progress.wait(&mut state);
            planted!("ingests_wake_each_other" => break);
        }
        Ok(())
    }

    fn level_in_existing(&self, version: &Version, table: &Table) -> usize {
        if self.purpose == Purpose::Maps { 0 } else { lowest_level(version, table.info(), &self.core.options) }
    }

    /// Runs as the commit leader. Compactions are suspended, unless they cannot affect the choice of levels.
    fn install_as_leader(&mut self, leader: &mut Leader) -> Result<Attempt> {
        let core = self.core;
        core.check_running()?;

        // The tables that are flushed after these versions are older, and share no keys with the ingested ones.
        let mut versions = Vec::new();
        for (tree, part) in self.existing() {
            self.check_target(tree)?;
            let current = tree.current();
            let in_l0 = part.tables.iter().any(|table| self.level_in_existing(&current.version, table) == 0);
            let needs_flush = current.has_memtables() && (in_l0 || current.memtables_overlap(&part.bounds));
            planted!("ingest_checked_early" => let needs_flush = false);
            planted!("ingest_over_memtable" => let needs_flush = false);
            if !needs_flush {
                versions.push(Arc::clone(&current.version));
                continue;
            }

            if !core.has_room(&core.state.lock(), tree.id) {
                return Ok(Attempt::NoRoom(tree.id));
            }
            if leader.memtables.has_entries(tree.id) {
                leader.switch_memtable(core, tree.id)?;
            }
            core.wait_for_flushes(Some(tree.id))?;
            versions.push(Arc::clone(&tree.current().version));
        }

        if self.purpose == Purpose::Entries && core.state.lock().compactions.is_running() {
            // A stalled writer needed a compaction. Its outputs may go where these tables would, so retry.
            return Ok(Attempt::Retry);
        }
        self.commit(leader, versions).map(Attempt::Done)
    }

    /// `versions` has the tables of each [existing](Self::existing) keyspace.
    fn commit(&mut self, leader: &mut Leader, versions: Vec<Arc<Version>>) -> Result<CommitInfo> {
        let core = self.core;
        let dropped = self.all_dropped()?;

        // Each table takes one sequence number.
        let before = leader.last_seq();
        let count: u64 = self.parts.iter().map(|part| part.tables.len() as u64).sum();
        let seq = SeqNum(before.0 + count);
        if seq >= SeqNum::MAX {
            return Err(Error::invalid_argument("sequence numbers are exhausted"));
        }
        leader.resolve_last_ingest(core)?;
        let end = self.append_noop_record(SeqNum(before.0 + 1), count)?;
        leader.begin_ingest(seq);

        let switch = self.take_switch(versions, dropped, before, seq);
        let trees = Vec::from_iter(switch.changes.iter().map(|change| Arc::clone(&change.tree)));
        let publish = || {
            for tree in &trees {
                tree.has_ingested();
            }
            core.visible.store(seq.0, Ordering::Release);
        };
        for tree in &trees {
            tree.dead.announce(seq);
            tree.dead.forget();
        }
        planted!("ingest_seen_early" => publish());

        let installed = self.sync_log(end).and_then(|()| switch.commit(core, leader, &publish));
        // The sequence numbers are consumed even if the tables were not installed.
        publish();
        // After a failed write the MANIFEST may still refer to these files, so a poisoned engine keeps them.
        if installed.is_ok() || core.halted.load(Ordering::Acquire) {
            for files in &mut self.files {
                files.keep();
            }
        }
        installed?;

        for (tree, part) in self.existing() {
            core.watches.end(tree.id, &part.bounds, &WatchEnd::Lagged);
        }
        leader.settle_ingest();
        Ok(CommitInfo { seq, lsn: end })
    }

    /// Returns every keyspace that the commit drops, each once.
    fn all_dropped(&self) -> Result<Vec<Arc<Tree>>> {
        let mut dropped = self.dropped.clone();
        for part in &self.parts {
            if let Destination::New(NewKeyspace { replaced: Some(tree), .. }) = &part.destination {
                tree.check_not_dropped()?;
                dropped.extend(dependent_trees(&self.core.state.lock(), tree.id));
                dropped.push(Arc::clone(tree));
            }
        }
        dropped.retain(|tree| !tree.is_dropped());
        dropped.order_by_key(|tree| tree.id);
        dropped.dedup_by_key(|tree| tree.id);
        Ok(dropped)
    }

    /// Numbers the tables from after `before` to `seq`, and chooses their levels.
    fn take_switch(
        &mut self,
        versions: Vec<Arc<Version>>,
        dropped: Vec<Arc<Tree>>,
        before: SeqNum,
        seq: SeqNum,
    ) -> KeyspaceSwitch {
        let core = self.core;
        let mut switch = KeyspaceSwitch { dropped, created: Vec::new(), changes: Vec::new() };
        let mut versions = versions.into_iter();
        let mut numbers = before.0 + 1..;
        for at in 0..self.parts.len() {
            let tables = std::mem::take(&mut self.parts[at].tables);
            let values = std::mem::take(&mut self.parts[at].values);
            let (tree, levels): (_, Vec<usize>) = match &self.parts[at].destination {
                Destination::Existing(tree) => {
                    let version = versions.next().expect("each existing keyspace has one");
                    (Arc::clone(tree), tables.iter().map(|table| self.level_in_existing(&version, table)).collect())
                }
                Destination::New(NewKeyspace { id, name, replaced }) => {
                    let state = core.empty_tree(*id, name, before);
                    state.tree.begin_at(seq);
                    let levels = tables.iter().map(|table| lowest_level(&state.version, table.info(), &core.options));
                    let placed = (Arc::clone(&state.tree), levels.collect());
                    switch.created.push((state, replaced.clone()));
                    placed
                }
            };

            let numbered = tables.into_iter().zip(&mut numbers).map(|(table, n)| Arc::new(table.with_seq(SeqNum(n))));
            switch.changes.push(Change {
                tree,
                removed: Vec::new(),
                added: levels.into_iter().zip(numbered).collect(),
                values,
                flushed: Vec::new(),
                filtered_after: None,
                ingested: Some(seq),
            });
        }
        switch
    }

    fn sync_log(&self, end: Lsn) -> Result<()> {
        planted!("ingest_log_not_synced" => return Ok(()));
        self.core.check_log_result(self.core.log.sync_to(end))?;
        self.core.pending_syncs.release(end);
        Ok(())
    }

    /// Appends a record with `count` no-ops, and returns its end position.
    fn append_noop_record(&self, first: SeqNum, count: u64) -> Result<Lsn> {
        let core = self.core;
        if !core.options.wal {
            // Without a WAL, there is no replay that could reassign these sequence numbers.
            return Ok(core.log.end());
        }

        let count = u32::try_from(count)
            .map_err(|_| Error::invalid_argument("too many tables in one ingest (the limit is about 4 billion)"))?;
        let mut operations = Vec::new();
        for _ in 0..count {
            put_operation(
                &mut operations,
                Operation { keyspace: NOWHERE, kind: ValueKind::Delete, key: &[], value: &[] },
            );
        }

        let header = record_header(first, count);
        let parts: &[&[u8]] = &[&header, &operations];
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        let append = Append { kind: FrameKind::Data, count, first_id: Some(first.0), tag: 0, parts };

        // Use a separate frame. If a rejected record stayed in the log, the next commit would reuse its sequence
        // numbers.
        Ok(core.check_log_result(core.log.append_alone(&append))?.end)
    }
}

/// Returns the deepest non-cold level that a table can go to without overlapping anything in or above that level. Falls
/// back to level 0.
fn lowest_level(version: &Version, info: &TableInfo, options: &Options) -> usize {
    let (top, below) = version.levels().split_first().expect("there are levels");
    if top.iter().any(|table| info.meets(table.info())) {
        return 0;
    }
    let is_free = |level: &usize| version.overlapping(*level, info.low(), info.high()).is_empty();
    let is_hot = |level: &usize| !options.is_cold(*level, version.levels().len());
    (1..=below.len()).take_while(is_hot).take_while(is_free).last().unwrap_or(0)
}
