//! [`TableWriter`]: writes sorted entries to tables and blob files that are not part of the database yet.
//!
//! Every entry has the sequence number 0, because the final numbers are not known until the tables are installed.

use crate::base::Result;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::sorted_map::SortedSet;
use crate::lsm::config::knobs;
use crate::lsm::config::options::Options;
use crate::lsm::config::prefix_filter::PrefixFilter;
use crate::lsm::core::compaction::picker::table_options;
use crate::lsm::core::state::Core;
use crate::lsm::core::value_separation::Separator;
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::file_names::table_path;
use crate::lsm::versions::internal_keyspaces::CATALOG_KEYSPACE;
use crate::lsm::versions::tree::Tree;
use aidb_env::hooks;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// How the tables of one keyspace are written.
#[derive(Clone)]
pub(super) struct TableSpec {
    /// The ID and name that the tables record for a repair.
    pub(super) keyspace: (u32, String),
    pub(super) options: Arc<Options>,
    pub(super) prefix_filter: Option<PrefixFilter>,
    /// The memory that the finished, unpartitioned tables of the whole ingest need.
    pub(super) pinned_bytes: Arc<AtomicU64>,
}

impl TableSpec {
    pub(super) fn of(core: &Core, tree: &Tree) -> TableSpec {
        TableSpec {
            keyspace: (tree.id, tree.name.clone()),
            options: tree.options(),
            prefix_filter: core.prefix_filter(tree),
            pinned_bytes: Arc::default(),
        }
    }

    /// Returns true if `builder` should take no further key.
    pub(super) fn is_full(&self, core: &Core, builder: &TableBuilder) -> bool {
        builder.estimated_bytes() >= self.options.table_bytes
            || core.budget().is_some_and(|budget| builder.memory_bytes() >= budget.builder_bytes())
    }
}

/// The numbers of files that are deleted when this is dropped.
pub(super) struct TemporaryFiles<'a> {
    core: &'a Core,
    numbers: Vec<u64>,
}

impl<'a> TemporaryFiles<'a> {
    pub(super) fn new(core: &'a Core) -> Self {
        TemporaryFiles { core, numbers: Vec::new() }
    }

    pub(super) fn new_number(&mut self) -> u64 {
        let number = self.core.new_file_number();
        self.numbers.push(number);
        number
    }

    pub(super) fn delete(&mut self, number: u64) {
        self.numbers.retain(|other| *other != number);
        self.core.remove_unused_files(&[number]);
    }

    pub(super) fn keep(&mut self) {
        self.numbers.clear();
    }
}

impl Drop for TemporaryFiles<'_> {
    fn drop(&mut self) {
        // After a panic, the next open deletes the files.
        if !self.numbers.is_empty() && !std::thread::panicking() {
            self.core.remove_unused_files(&self.numbers);
        }
    }
}

/// Durable tables that do not overlap, in key order, and their blob files.
pub(super) struct WrittenTables<'a> {
    pub(super) tables: Vec<Table>,
    pub(super) values: Vec<Arc<ValueFile>>,
    /// Dropped last, when the files are closed.
    pub(super) files: TemporaryFiles<'a>,
}

pub(super) struct TableWriter<'a> {
    core: &'a Core,
    spec: TableSpec,
    builder: Option<TableBuilder>,
    tables: Vec<Table>,
    entries: u64,
    /// Writes large values to blob files. Only `finish` takes it.
    values: Option<Separator<'a>>,
    files: TemporaryFiles<'a>,
}

impl<'a> TableWriter<'a> {
    pub(super) fn new(core: &'a Core, spec: TableSpec) -> Self {
        let values = Some(Separator::new(core, Arc::clone(&spec.options), Arc::default(), SortedSet::new()));
        let files = TemporaryFiles::new(core);
        TableWriter { core, spec, builder: None, tables: Vec::new(), entries: 0, values, files }
    }

    pub(super) fn spec(&self) -> &TableSpec {
        &self.spec
    }

    #[inline]
    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.builder.as_ref()?.last_key().map(|(key, _)| key)
    }

    /// Adds an entry whose key follows the [last one](Self::last_key).
    pub(super) fn add(&mut self, key: &[u8], kind: ValueKind, value: &[u8]) -> Result<()> {
        let core = self.core;
        if knobs::ENTRIES_BETWEEN_CHECKS.divides(self.entries) {
            core.check_running()?;
            hooks::yield_point();
        }
        self.entries += 1;

        // A repair without a MANIFEST must find all of an upgrade's catalog records or none.
        let is_full = |builder| self.spec.is_full(core, builder) && self.spec.keyspace.1 != CATALOG_KEYSPACE;
        if self.builder.as_ref().is_none_or(is_full) {
            self.finish_table()?;
            self.start_table()?;
        }

        let values = self.values.as_mut().expect("the writer is not finished");
        let (key, tag, value) = values.place((key, Tag::new(SeqNum(0), kind), value))?;
        self.builder.as_mut().expect("started above").add(key, tag, value)
    }

    /// Gives up the tables so far, so that their entries can be merged with others and added again. Their blob files
    /// stay with the writer.
    pub(super) fn take_tables(&mut self) -> Result<(Vec<TableInfo>, TemporaryFiles<'a>)> {
        self.finish_table()?;
        self.spec.pinned_bytes.fetch_sub(self.tables.iter().map(unpartitioned_bytes).sum(), Ordering::Relaxed);
        let infos = self.tables.drain(..).map(|table| table.info().clone()).collect();
        Ok((infos, std::mem::replace(&mut self.files, TemporaryFiles::new(self.core))))
    }

    /// Makes the contents of the files durable. Their names are durable once the directory is synced.
    pub(super) fn finish(mut self) -> Result<WrittenTables<'a>> {
        self.finish_table()?;
        self.values.as_mut().expect("the writer is not finished").finish()?;
        let separator = self.values.take().expect("checked above");
        let mut files = std::mem::replace(&mut self.files, TemporaryFiles::new(self.core));
        files.numbers.extend(separator.numbers());

        // Later entries may have replaced every value in a blob file.
        let tables = std::mem::take(&mut self.tables);
        let used: SortedSet<u64> =
            tables.iter().concat_map(|table| &table.info().values).map(|it| it.file_no).collect();
        let (values, unused): (Vec<_>, Vec<_>) =
            separator.into_files().into_iter().partition(|file| used.contains(&file.info().file_no));
        for file in unused {
            let number = file.info().file_no;
            drop(file);
            files.delete(number);
        }
        Ok(WrittenTables { tables, values, files })
    }

    fn start_table(&mut self) -> Result<()> {
        let core = self.core;
        let number = self.files.new_number();
        // Use the options of the last level, because most ingested tables go there.
        let options = table_options(&self.spec.options, core.options.levels_max - 1);
        let mut builder = TableBuilder::create(&core.env, &table_path(&core.dir, number), number, options)?;
        builder.set_keyspace(self.spec.keyspace.0, &self.spec.keyspace.1);
        builder.set_prefix_filter(self.spec.prefix_filter);
        builder.set_ingested_after(core.visible());
        core.memory.plan_index_below(core, &mut builder, 0, self.spec.pinned_bytes.load(Ordering::Relaxed));
        self.builder = Some(builder);
        Ok(())
    }

    fn finish_table(&mut self) -> Result<()> {
        let Some(builder) = self.builder.take() else { return Ok(()) };
        let written = self.core.finish_table(builder)?;
        let table = self.core.open_table(&written)?;
        assert_eq!(*table.info(), written, "the reopened table differs from the one written");
        self.spec.pinned_bytes.fetch_add(unpartitioned_bytes(&table), Ordering::Relaxed);
        self.tables.push(table);
        Ok(())
    }
}

impl Drop for TableWriter<'_> {
    fn drop(&mut self) {
        if let Some(separator) = self.values.take() {
            self.files.numbers.extend(separator.abandon());
        }
    }
}

fn unpartitioned_bytes(table: &Table) -> u64 {
    if table.is_partitioned() { 0 } else { table.pinned_bytes() }
}
