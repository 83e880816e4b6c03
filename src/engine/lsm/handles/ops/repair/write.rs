//! The write phase of a repair, which stores the salvaged data and quarantines the replaced files.
//!
//! 1. Write `REPAIRING`, durably.
//! 2. Durably write the new tables, under file numbers that were never used. Each gets its name only when it is
//!    complete, because another repair would salvage a torn one without knowing its keyspace.
//! 3. Durably write a new MANIFEST and point CURRENT to it. This is the commit point.
//! 4. Move all files that the MANIFEST does not list to `lost/`, including a replaced log. Then remove `REPAIRING`.

use super::dirs::Dirs;
use super::report::RepairReport;
use super::scan::{RepairScan, SalvageTable, SalvageTree, is_discarded};
use super::values::SalvageBlobs;
use crate::base::concat_map::ConcatMap;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, Result};
use crate::log::Lsn;
use crate::log::salvage::salvage;
use crate::lsm::config::options::Options;
use crate::lsm::core::compaction::picker::table_options;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::batch::format::{NOWHERE, Operation};
use crate::lsm::data::batch::frame::records_of;
use crate::lsm::data::internal_iterator::{InternalIterator, MergingIterator};
use crate::lsm::data::manifest::Manifest;
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::data::memtable::AnyMemtable;
use crate::lsm::data::ranges::{Fragments, RangeTombstones};
use crate::lsm::data::table::salvage::Salvage;
use crate::lsm::data::table::{Table, TableBuilder, TableInfo};
use crate::lsm::data::ttl::Reading;
use crate::lsm::files::file_names::{CURRENT, FileType, LOST_DIR, REPAIRING, WAL_DIR, manifest_name};
use crate::lsm::files::gate::Mark;
use crate::lsm::files::identity::record_rollback;
use crate::lsm::handles::ops::files::link_or_copy;
use crate::lsm::reads::cache::BlockCache;
use aidb_env::planted;
use aidb_env::{DirEntry, Env, write_file_atomic};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The contents of the `REPAIRING` marker, which explain it to anyone who finds it.
const REPAIRING_TEXT: &[u8] = b"A repair of this directory did not finish: run it again.\n";
/// The name of the table that is being written.
const UNFINISHED_TABLE: &str = "REPAIRING.sst.tmp";

/// The salvaged WAL operations for each keyspace, as regular-size memtables, oldest first.
type Operations = SortedMap<u32, Vec<AnyMemtable>>;

/// Entries in order, and their range tombstones.
type Entries<'a> = (&'a mut dyn InternalIterator, Vec<Arc<RangeTombstones>>);

/// New tables with their levels, as in a version edit.
type AddedTables = Vec<(usize, TableInfo)>;

/// Writes the data that `scan` chose to salvage.
pub(super) fn write(
    env: &Env,
    dirs: Dirs<'_>,
    options: &Options,
    mut scan: RepairScan,
    report: &mut RepairReport,
) -> Result<()> {
    let dir = dirs.main;
    let marker = dir.join(REPAIRING);
    write_file_atomic(env.disk(), &marker, REPAIRING_TEXT).map_err(|error| Error::io("write", &marker, error))?;
    let values = SalvageBlobs::open(env, dir, options.encryption.as_ref())?;
    let mut writer =
        RepairWriter { env, dir, dirs, options, next_file: scan.next_file, temporary: Vec::new(), values, report };
    writer.remove_unfinished_table()?;
    let mut operations = if scan.log_is_intact { Operations::new() } else { writer.read_log(&mut scan)? };
    let last_seq = scan.last_seq;
    let log_is_intact = scan.log_is_intact;

    // If the MANIFEST is lost, assume that merges were written for the given operator, and that values may expire.
    let assumed_operator = match &options.merge_operator {
        Some(operator) if !scan.exact => Some(operator.name().to_owned()),
        _ => None,
    };
    let clock = scan.clock.or((!scan.exact || !log_is_intact).then_some(Reading::begin(0)));
    let (clock, wall) = clock.map_or((None, None), Reading::fields);
    let mut trees = Vec::new();
    for (keyspace, tree) in &scan.trees {
        // The rows or the index may have lost entries.
        if is_discarded(&tree.name) {
            if !tree.name.contains('@') {
                writer.report.notes.push(format!("{:?} is discarded: opening its map rebuilds the index", tree.name));
            }
            continue;
        }
        let operations = operations.remove(keyspace).unwrap_or_default();
        let added = writer.salvage_tree(*keyspace, tree, &operations)?;
        trees.push(TreeEdit {
            keyspace: *keyspace,
            created: (*keyspace != DEFAULT_KEYSPACE).then(|| tree.name.clone()),
            flushed: Some(if log_is_intact { tree.flushed } else { last_seq }),
            merge_operator: tree.merge_operator.clone().or_else(|| assumed_operator.clone()),
            values: writer.values.infos(added.iter().map(|(_, info)| info)),
            added,
            ..TreeEdit::default()
        });
    }

    let tables = trees.iter().concat_map(|tree| &tree.added).map(|(_, info)| info.file_no);
    let live = tables.chain(trees.iter().concat_map(|tree| &tree.values).map(|info| info.file_no)).collect();
    let manifest_no = writer.next_file_number();
    let keeps_compact_wal = log_is_intact && scan.has_compact_wal;
    let edit = VersionEdit {
        next_file: Some(manifest_no + 1),
        last_seq: Some(if log_is_intact { scan.position.seq } else { last_seq }),
        wal_lsn: Some(if log_is_intact { scan.position.lsn } else { Lsn(0) }),
        wal_end: if log_is_intact { scan.wal_end } else { None },
        inherited_seq: None,
        next_keyspace: Some(scan.next_keyspace),
        clock,
        wall,
        settled: if log_is_intact { scan.settled } else { Some(last_seq) },
        trees,
        mark: if keeps_compact_wal {
            Some(Mark::wrap_for_compact_wal(scan.marker.clone()))
        } else {
            scan.marker.clone()
        },
    };

    if writer.report.loses_entries() || !scan.exact || !log_is_intact {
        record_rollback(env, dir)?;
    }
    for dir in writer.dirs.all() {
        writer.sync_dir(dir)?;
    }
    writer.back_up_current(manifest_no)?;
    planted!("repair_moves_log_first" => if !log_is_intact { writer.quarantine_log(manifest_no)? });
    drop(Manifest::create(env, dir, manifest_no, &edit, options.encryption.as_ref())?);
    writer.remove_temporary();
    writer.quarantine_obsolete(&live, manifest_no)?;
    if !log_is_intact {
        writer.quarantine_log(manifest_no)?;
    }
    env.disk().remove(&marker).map_err(|error| Error::io("remove", &marker, error))?;
    writer.sync_dir(dir)
}

struct RepairWriter<'a> {
    env: &'a Env,
    dir: &'a Path,
    dirs: Dirs<'a>,
    options: &'a Options,
    next_file: u64,
    /// Intermediate tables, which are merged into others.
    temporary: Vec<u64>,
    values: SalvageBlobs,
    report: &'a mut RepairReport,
}

impl RepairWriter<'_> {
    fn next_file_number(&mut self) -> u64 {
        self.next_file += 1;
        self.next_file - 1
    }

    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.env.disk().sync_dir(dir).map_err(|error| Error::io("sync directory", dir, error))
    }

    /// Removes the table that an interrupted repair was writing.
    fn remove_unfinished_table(&self) -> Result<()> {
        for dir in self.dirs.all() {
            let path = dir.join(UNFINISHED_TABLE);
            match self.env.disk().remove(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(Error::io("remove", &path, error)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads the unflushed WAL records, skipping gaps.
    fn read_log(&mut self, scan: &mut RepairScan) -> Result<Operations> {
        let mut operations = Operations::new();
        let wal_dir = self.dir.join(WAL_DIR);
        if self.env.disk().list(&wal_dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return Ok(operations);
        }

        let bytes_max = self.options.memtable_bytes;
        let mut last = SeqNum(0);
        let mut keep = |seq: SeqNum, operation: Operation<'_>| {
            let keyspace = operation.keyspace;
            if scan.is_dropped(keyspace) || keyspace == NOWHERE {
                return;
            }

            let tree = scan.tree(keyspace, None);
            if !tree.merge && seq <= tree.flushed {
                return;
            }

            let memtables = operations.entry(keyspace).or_default();
            if memtables.last().is_none_or(|last: &AnyMemtable| last.bytes() >= bytes_max) {
                memtables.push(AnyMemtable::new(bytes_max));
            }
            let memtable = memtables.last().expect("pushed above");
            memtable.insert(operation.key, Tag::new(seq, operation.kind), operation.value);
        };

        salvage(self.env, &wal_dir, self.options.encryption.as_ref(), &mut |frame| {
            // Corrupt records have already been reported.
            for (_, record) in records_of(frame).map_while(std::result::Result::ok) {
                if record.first <= last {
                    continue;
                }
                last.0 = record.first.0 - 1;
                for operation in record.operations().map_while(std::result::Result::ok) {
                    last.0 += 1;
                    keep(last, operation);
                }
            }
            Ok(())
        })?;
        scan.last_seq = scan.last_seq.max(last);
        Ok(operations)
    }

    /// Salvages a keyspace and returns its tables, both kept and newly written.
    fn salvage_tree(&mut self, keyspace: u32, tree: &SalvageTree, operations: &[AnyMemtable]) -> Result<AddedTables> {
        if tree.merge {
            return self.merge(keyspace, tree, operations);
        }
        let mut added = AddedTables::new();
        for table in &tree.tables {
            if table.is_intact {
                self.report.tables_kept += 1;
                added.extend(table.info.clone().map(|info| (table.level, info)));
            } else if let Some(info) = self.salvage_table(keyspace, tree, table)? {
                self.record_written(&info);
                added.push((table.level, info));
            }
        }

        for memtable in operations {
            let mut iter = memtable.iter();
            let ranges = memtable.ranges();
            let written = self.write_sorted(keyspace, tree, (&mut iter, ranges), 0, u64::MAX)?;
            added.extend(written);
        }
        Ok(added)
    }

    fn record_written(&mut self, info: &TableInfo) {
        self.report.tables_written += 1;
        self.report.entries_written += info.entries;
    }

    fn builder(&mut self, keyspace: u32, tree: &SalvageTree, level: usize) -> Result<TableBuilder> {
        let number = self.next_file_number();
        self.dirs.place(number, level, self.options.levels_max);
        let path = self.dirs.table(number).with_file_name(UNFINISHED_TABLE);
        planted!("repair_names_table_early" => let path = self.dirs.table(number));
        let mut builder = TableBuilder::create(self.env, &path, number, table_options(self.options, level))?;
        builder.set_keyspace(keyspace, &tree.name);
        Ok(builder)
    }

    /// Copies a corrupt table's readable entries and range tombstones to a new table. Returns `None` if there are none.
    fn salvage_table(&mut self, keyspace: u32, tree: &SalvageTree, table: &SalvageTable) -> Result<Option<TableInfo>> {
        let path = self.dirs.table(table.number);
        let mut salvage = match Salvage::open(self.env, &path, table.number, self.options.encryption.as_ref()) {
            Ok(salvage) => salvage,
            // The missing table has already been reported.
            Err(_) if self.is_missing(&path)? => return Ok(None),
            Err(error) => return Err(error),
        };

        let mut builder = None;
        let mut key = Vec::new();
        let has_placeholder = salvage.has_lost_ranges();
        salvage.blocks(&mut |_, block| {
            for at in 0..block.len() {
                let Ok((tag, value)) = block.read(at, &mut key) else { return Ok(()) };
                if has_placeholder && tag.seq() == SeqNum(0) {
                    continue;
                }
                // Lost values have already been reported.
                let Ok((tag, value)) = self.values.keep(&key, tag, &block.bytes()[value]) else { continue };
                let builder = match &mut builder {
                    Some(builder) => builder,
                    none => none.insert(self.builder(keyspace, tree, table.level)?),
                };
                let tag = if tag.seq() == SeqNum(0) { Tag::new(table.seq, tag.kind()) } else { tag };
                builder.add(&key, tag, &value)?;
            }
            Ok(())
        })?;

        if builder.is_none() && !salvage.ranges().is_empty() {
            builder = Some(self.builder(keyspace, tree, table.level)?);
        }
        let finish = |mut builder: TableBuilder| {
            builder.add_ranges(salvage.ranges().to_vec());
            self.finish(builder)
        };
        builder.map(finish).transpose()
    }

    /// Finishes a table, gives it its name and records its directory.
    fn finish(&self, builder: TableBuilder) -> Result<TableInfo> {
        let info = builder.finish()?;
        let info = TableInfo { is_cold: self.dirs.is_cold(info.file_no), ..info };
        planted!("repair_names_table_early" => return Ok(info));
        let path = self.dirs.table(info.file_no);
        let unfinished = path.with_file_name(UNFINISHED_TABLE);
        self.env.disk().rename(&unfinished, &path).map_err(|error| Error::io("rename", &unfinished, error))?;
        Ok(info)
    }

    fn is_missing(&self, path: &Path) -> Result<bool> {
        let listed = self.dirs.list(self.env)?;
        Ok(!listed.iter().any(|entry| path.file_name() == Some(&entry.name)))
    }

    /// Merges all of a keyspace's data into new last-level tables.
    fn merge(&mut self, keyspace: u32, tree: &SalvageTree, operations: &[AnyMemtable]) -> Result<AddedTables> {
        let mut children: Vec<Box<dyn InternalIterator>> = operations.iter().map(AnyMemtable::iter).collect();
        let mut ranges: Vec<_> = operations.iter().concat_map(AnyMemtable::ranges).collect();
        for table in &tree.tables {
            let mut number = table.is_intact.then_some(table.number);
            if number.is_none() {
                number = self.salvage_table(keyspace, tree, table)?.map(|info| info.file_no);
                self.temporary.extend(number);
            }

            if let Some(number) = number {
                let path = self.dirs.table(number);
                let keys = self.options.encryption.as_ref();
                let opened = Table::open(self.env, &path, number, keys, BlockCache::new(0))?.with_seq(table.seq);
                let table = Arc::new(opened);
                ranges.extend(table.ranges().cloned());
                children.push(Box::new(table.iter(false)));
            }
        }

        let level = self.options.levels_max - 1;
        let from: Entries<'_> = (&mut MergingIterator::new(children), ranges);
        self.write_sorted(keyspace, tree, from, level, self.options.table_bytes)
    }

    /// Writes the deduplicated entries and the newest range tombstones to non-overlapping tables of about
    /// `table_bytes`.
    fn write_sorted(
        &mut self,
        keyspace: u32,
        tree: &SalvageTree,
        (iter, ranges): Entries<'_>,
        level: usize,
        table_bytes: u64,
    ) -> Result<AddedTables> {
        let mut added = AddedTables::new();
        let mut builder: Option<TableBuilder> = None;
        let mut fragments = Fragments::of_all(ranges.iter().map(|set| &**set));
        iter.seek_to_first()?;
        while iter.valid() {
            let key = &iter.key().to_vec()[..];
            let tag = iter.tag();
            let value = iter.value().to_vec();
            iter.next()?;
            let is_combined = tag.kind().is_merge() && precedes_result(iter, key, tag)?;
            let last = builder.as_ref().and_then(TableBuilder::last_key);
            let (same_key, is_duplicate) = last
                .map_or((false, false), |(last, last_tag)| (last == key, last == key && is_same_commit(last_tag, tag)));
            let kept = if is_duplicate || is_combined { None } else { self.values.keep(key, tag, &value).ok() };

            if let Some((tag, value)) = kept {
                let full = builder.take_if(|builder| !same_key && builder.estimated_bytes() >= table_bytes);
                if let Some(mut full) = full {
                    full.add_ranges(fragments.take_before(Some(key)).0);
                    added.push((level, self.finish(full)?));
                }
                let into = match &mut builder {
                    Some(builder) => builder,
                    none => none.insert(self.builder(keyspace, tree, level)?),
                };
                into.add(key, tag, &value)?;
            }
        }

        if builder.is_none() && !fragments.is_empty() {
            builder = Some(self.builder(keyspace, tree, level)?);
        }
        if let Some(mut last) = builder {
            last.add_ranges(fragments.take_before(None).0);
            added.push((level, self.finish(last)?));
        }

        for (_, info) in &added {
            self.record_written(info);
        }
        Ok(added)
    }

    /// Saves a copy of CURRENT before it is replaced.
    fn back_up_current(&self, manifest_no: u64) -> Result<()> {
        let lost = self.lost_dir(self.dir)?;
        let path = self.dir.join(CURRENT);
        let listed = self.env.disk().list(self.dir).map_err(|error| Error::io("list", self.dir, error))?;
        if let Some(current) = listed.iter().find(|entry| entry.name == CURRENT) {
            link_or_copy(self.env, &path, &lost.join(format!("{CURRENT}-{manifest_no:06}")), current.bytes)?;
        }
        self.sync_dir(&lost)
    }

    /// Returns the directory for replaced files.
    fn lost_dir(&self, dir: &Path) -> Result<PathBuf> {
        let lost = dir.join(LOST_DIR);
        self.env.disk().create_dir_all(&lost).map_err(|error| Error::io("create directory", &lost, error))?;
        self.sync_dir(dir)?;
        Ok(lost)
    }

    /// Removes the repair's intermediate tables.
    fn remove_temporary(&self) {
        for number in &self.temporary {
            // If this fails, the table moves to `lost/` with the others.
            let _ = self.env.disk().remove(&self.dirs.table(*number));
        }
    }

    /// Quarantines every table, blob file and MANIFEST that is no longer live.
    fn quarantine_obsolete(&mut self, live: &SortedSet<u64>, manifest_no: u64) -> Result<()> {
        let dirs: Vec<PathBuf> = self.dirs.all().map(Path::to_path_buf).collect();
        for dir in dirs {
            let listed = self.env.disk().list(&dir).map_err(|error| Error::io("list", &dir, error))?;
            let is_old = |entry: &&DirEntry| match FileType::parse(&entry.name) {
                FileType::Table(number) | FileType::Values(number) => !live.contains(&number),
                FileType::Manifest(_) => entry.name != manifest_name(manifest_no).as_str(),
                _ => false,
            };
            let old: Vec<_> = listed.iter().filter(is_old).collect();
            if old.is_empty() {
                continue;
            }

            // Move each file within its directory, because a rename cannot cross disks.
            let lost = self.lost_dir(&dir)?;
            for entry in old {
                self.quarantine_file(&dir.join(&entry.name), lost.join(&entry.name))?;
            }
            self.sync_dir(&lost)?;
            self.sync_dir(&dir)?;
        }
        Ok(())
    }

    /// Quarantines the WAL files.
    fn quarantine_log(&mut self, manifest_no: u64) -> Result<()> {
        let wal_dir = self.dir.join(WAL_DIR);
        let listed = match self.env.disk().list(&wal_dir) {
            Ok(listed) if listed.is_empty() => return Ok(()),
            Ok(listed) => listed,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(Error::io("list", &wal_dir, error)),
        };

        let lost = self.lost_dir(self.dir)?.join(format!("{WAL_DIR}-{manifest_no:06}"));
        self.env.disk().create_dir_all(&lost).map_err(|error| Error::io("create directory", &lost, error))?;
        self.sync_dir(&self.dir.join(LOST_DIR))?;
        for entry in listed.iter().filter(|entry| !entry.is_dir) {
            self.quarantine_file(&wal_dir.join(&entry.name), lost.join(&entry.name))?;
        }
        self.sync_dir(&lost)?;
        self.sync_dir(&wal_dir)
    }

    fn quarantine_file(&mut self, from: &Path, to: PathBuf) -> Result<()> {
        self.env.disk().rename(from, &to).map_err(|error| Error::io("move", from, error))?;
        self.report.moved.push(to);
        Ok(())
    }
}

/// Skips duplicates of a merge operand and returns whether its merged result follows. Compaction gives a result the
/// sequence number of its last operand, so keeping both would apply that operand twice.
fn precedes_result(iter: &mut dyn InternalIterator, key: &[u8], operand: Tag) -> Result<bool> {
    while iter.valid() && iter.key() == key && iter.tag() == operand {
        iter.next()?;
    }
    Ok(iter.valid() && iter.key() == key && iter.tag().seq() == operand.seq() && !iter.tag().kind().is_merge())
}

/// Returns true if two entries for a key come from the same commit. Their tags may differ, because a value can move
/// between a table and a blob file.
fn is_same_commit(a: Tag, b: Tag) -> bool {
    let is_value = |tag: Tag| tag.kind() != ValueKind::Delete && !tag.kind().is_merge();
    a == b || (a.seq() == b.seq() && is_value(a) && is_value(b))
}
