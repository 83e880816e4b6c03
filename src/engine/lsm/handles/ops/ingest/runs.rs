//! The sorted runs that a [`Sorter`](super::sorter::Sorter) spills to disk, and their merge.
//!
//! A run is a list of temporary tables, so it is checksummed and encrypted like other data, and the next open deletes
//! what a crash has left of it. An entry's origin is stored just before it, under the same key with the sequence
//! number 1.

use super::writer::{TableSpec, TemporaryFiles};
use crate::base::Result;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::core::compaction::picker::table_options;
use crate::lsm::core::state::Core;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::table::{TableBuilder, TableInfo, TableIterator, TableOptions};
use crate::lsm::files::file_names::table_path;
use crate::lsm::versions::internal_keyspaces::SORT_KEYSPACE;
use std::collections::VecDeque;
use std::sync::Arc;

const ORIGIN_SEQ: SeqNum = SeqNum(1);

#[derive(Clone, Copy)]
pub(super) struct LoadEntry<'a> {
    pub(super) key: &'a [u8],
    pub(super) kind: ValueKind,
    pub(super) value: &'a [u8],
    /// Says where the entry came from if it turns out to be a duplicate. It may be empty.
    pub(super) origin: &'a [u8],
}

pub(super) type TakeEntry<'a> = &'a mut dyn FnMut(LoadEntry<'_>) -> Result<()>;

/// Tables with ascending, distinct keys.
pub(super) struct SortedRun<'a> {
    pub(super) tables: VecDeque<TableInfo>,
    pub(super) files: TemporaryFiles<'a>,
}

pub(super) struct RunWriter<'a> {
    core: &'a Core,
    spec: TableSpec,
    builder: Option<TableBuilder>,
    run: SortedRun<'a>,
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(core: &'a Core, spec: TableSpec) -> Self {
        let run = SortedRun { tables: VecDeque::new(), files: TemporaryFiles::new(core) };
        RunWriter { core, spec, builder: None, run }
    }

    pub(super) fn add(&mut self, LoadEntry { key, kind, value, origin }: LoadEntry<'_>) -> Result<()> {
        if self.builder.as_ref().is_none_or(|builder| self.spec.is_full(self.core, builder)) {
            self.finish_table()?;
            self.start_table()?;
        }
        let builder = self.builder.as_mut().expect("started above");
        if !origin.is_empty() {
            builder.add(key, Tag::new(ORIGIN_SEQ, ValueKind::Put), origin)?;
        }
        builder.add(key, Tag::new(SeqNum(0), kind), value)
    }

    pub(super) fn finish(mut self) -> Result<SortedRun<'a>> {
        self.finish_table()?;
        Ok(self.run)
    }

    fn start_table(&mut self) -> Result<()> {
        let core = self.core;
        core.check_running()?;
        let number = self.run.files.new_number();
        let options = TableOptions { filter_bits_per_key: 0, ..table_options(&self.spec.options, 0) };
        let mut builder = TableBuilder::create(&core.env, &table_path(&core.dir, number), number, options)?;
        builder.set_keyspace(SORT_KEYSPACE.0, SORT_KEYSPACE.1);
        self.builder = Some(builder);
        Ok(())
    }

    fn finish_table(&mut self) -> Result<()> {
        if let Some(builder) = self.builder.take() {
            self.run.tables.push_back(builder.finish()?);
        }
        Ok(())
    }
}

/// Reads a run, and deletes each of its tables once it has been read.
struct RunCursor<'a> {
    /// The open table, with its file number.
    table: Option<(u64, TableIterator)>,
    origin: Vec<u8>,
    /// The position of the run among those that are merged.
    age: usize,
    run: SortedRun<'a>,
}

impl RunCursor<'_> {
    fn entry(&self) -> LoadEntry<'_> {
        let (_, table) = self.table.as_ref().expect("the cursor is at an entry");
        LoadEntry { key: table.key(), kind: table.tag().kind(), value: table.value(), origin: &self.origin }
    }

    fn rank(&self) -> (&[u8], usize) {
        (self.table.as_ref().expect("the cursor is at an entry").1.key(), self.age)
    }

    /// Moves to the next entry, or at first to the first one. Returns false at the end of the run.
    fn advance(&mut self, core: &Core) -> Result<bool> {
        if let Some((_, table)) = &mut self.table {
            table.next()?;
        }
        if let Some(number) = self.table.take_if(|(_, table)| !table.valid()).map(|(number, _)| number) {
            self.run.files.delete(number);
        }
        let table = match &mut self.table {
            Some((_, table)) => table,
            None => {
                let Some(info) = self.run.tables.pop_front() else { return Ok(false) };
                let mut table = Arc::new(core.open_table(&info)?).iter(false);
                table.seek_to_first()?;
                &mut self.table.insert((info.file_no, table)).1
            }
        };

        self.origin.clear();
        if table.tag().seq() == ORIGIN_SEQ {
            self.origin.extend_from_slice(table.value());
            table.next()?;
        }
        Ok(true)
    }
}

/// Passes the entries of `runs` to `take` in key order. Equal keys come in the order of their runs.
pub(super) fn merge(core: &Core, runs: Vec<SortedRun<'_>>, take: TakeEntry<'_>) -> Result<()> {
    let cursor = |(age, run)| RunCursor { table: None, origin: Vec::new(), age, run };
    let mut cursors = Vec::from_iter(runs.into_iter().enumerate().map(cursor));

    // The cursors that are at an entry, with the smallest entry last.
    let mut order: Vec<usize> = Vec::new();
    let mut unstarted = 0..cursors.len();
    loop {
        let moved = match unstarted.next() {
            Some(at) => at,
            None => {
                let Some(at) = order.pop() else { return Ok(()) };
                take(cursors[at].entry())?;
                at
            }
        };
        if cursors[moved].advance(core)? {
            let rank = cursors[moved].rank();
            order.insert(order.partition_point(|other| cursors[*other].rank() > rank), moved);
        }
    }
}
