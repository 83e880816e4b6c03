//! [`RepairScan`]: a read-only pass that finds corruption and decides what to salvage.

use super::dirs::Dirs;
use super::ingests::Ingests;
use super::names::NameRecovery;
use super::report::{Lost, RepairReport};
use super::state::State;
use super::values::SalvageBlobs;
use crate::base::concat_map::ConcatMap;
use crate::base::key::SeqNum;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{Error, ErrorKind, Result};
use crate::log::Lsn;
use crate::log::chain::SegmentChain;
use crate::log::salvage::{Gap, salvage};
use crate::log::verify::verify;
use crate::log::view::ReadOnlyChain;
use crate::lsm::config::options::Options;
use crate::lsm::core::recovery::{ManifestContents, Replayed};
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::batch::frame::records_of;
use crate::lsm::data::table::salvage::Salvage;
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::ttl::Reading;
use crate::lsm::files::cold::explained_marker;
use crate::lsm::files::file_names::{FileType, INCOMPLETE, LOST_DIR, WAL_DIR, parse_number};
use crate::lsm::files::gate::Mark;
use crate::lsm::handles::ops::read_only::replay;
use crate::lsm::reads::cache::BlockCache;
use crate::lsm::versions::internal_keyspaces::{
    INDEX_KEYSPACE_PREFIX, SORT_KEYSPACE, generated_name, is_version_keyspace, staged_name,
};
use crate::lsm::versions::tree::CommitPosition;
use crate::lsm::versions::version::{ReplayedTree, Version};
use aidb_env::planted;
use aidb_env::{Env, OpenMode, insist};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// A table to salvage.
pub(super) struct SalvageTable {
    pub(super) number: u64,
    /// The table's level according to the MANIFEST. Only used if the MANIFEST is exact.
    pub(super) level: usize,
    /// The table's metadata, if known.
    pub(super) info: Option<TableInfo>,
    /// The sequence number to assign to entries that are stored without one.
    pub(super) seq: SeqNum,
    /// True if the table can be kept unchanged.
    pub(super) is_intact: bool,
}

/// A keyspace to salvage.
#[derive(Default)]
pub(super) struct SalvageTree {
    pub(super) name: String,
    pub(super) flushed: SeqNum,
    pub(super) merge_operator: Option<String>,
    pub(super) tables: Vec<SalvageTable>,
    /// True if the tables must be merged, because their levels are unknown or tables within a level overlap.
    pub(super) merge: bool,
}

impl SalvageTree {
    fn of(tree: &ReplayedTree, merge: bool) -> SalvageTree {
        let name = tree.name.clone();
        let merge_operator = tree.merge_operator.clone();
        SalvageTree { name, merge_operator, merge, ..SalvageTree::default() }
    }
}

/// The result of scanning a directory.
pub(super) struct RepairScan {
    pub(super) trees: SortedMap<u32, SalvageTree>,
    pub(super) next_keyspace: u32,
    /// The format marker, if one was found.
    pub(super) marker: Option<Mark>,
    /// Whether the MANIFEST allows compact frames in the WAL.
    pub(super) has_compact_wal: bool,
    /// The MANIFEST's next keyspace ID. Any lower ID that is missing from `trees` was dropped.
    pub(super) known_below: u32,
    /// The keyspaces that an upgrade was building where the readable part of a corrupt MANIFEST ends.
    pub(super) staged: SortedSet<u32>,
    /// The latest known TTL clock reading.
    pub(super) clock: Option<Reading>,
    /// The sequence number up to which the MANIFEST records the outcome of ingests.
    pub(super) settled: Option<SeqNum>,
    /// The next unused file number.
    pub(super) next_file: u64,
    pub(super) position: CommitPosition,
    /// The position up to which the MANIFEST records the WAL as durable.
    pub(super) wal_end: Option<Lsn>,
    /// The highest sequence number in tables and MANIFEST.
    pub(super) last_seq: SeqNum,
    /// True if the WAL is complete and picks up where the tables end.
    pub(super) log_is_intact: bool,
    pub(super) current_is_bad: bool,
    pub(super) exact: bool,
    /// The tables whose entries go to the default keyspace because corruption hides their real one.
    pub(super) unassigned_tables: Vec<u64>,
    unfinished: bool,
}

const MANIFEST_TRUNCATED: &str =
    "the MANIFEST is truncated: newer tables exist, and earlier tables, the log or an ingest do not match it";

impl RepairScan {
    /// Scans `dirs`.
    pub(super) fn at(env: &Env, dirs: &Dirs<'_>, options: &Options, report: &mut RepairReport) -> Result<RepairScan> {
        let dir = dirs.main;
        let entries = dirs.list(env)?;
        let kinds: Vec<FileType> =
            entries.iter().filter(|entry| !entry.is_dir).map(|entry| FileType::parse(&entry.name)).collect();
        let has_log = entries.iter().any(|entry| entry.is_dir && entry.name == WAL_DIR);
        if kinds.contains(&FileType::Incomplete) {
            let dir = dir.display();
            return Err(Error::invalid_argument(format_args!(
                "{dir} is from a checkpoint or restore that did not finish (it contains {INCOMPLETE}): there is \
                 nothing to repair, so repeat the checkpoint or restore"
            )));
        }

        if !has_log && kinds.iter().all(|kind| matches!(kind, FileType::Other | FileType::Cold)) {
            return Err(Error::invalid_argument(format_args!("{} contains no database files", dir.display())));
        }
        let manifests: Vec<u64> = kinds.iter().filter_map(|kind| kind.manifest()).collect();
        let mut state = State::read(env, dir, &manifests, options.encryption.as_ref(), report)?;
        let tables: SortedSet<u64> = kinds.iter().filter_map(|kind| kind.table()).collect();
        planted!("repair_counts_unfinished_manifest" => {
            state.manifest = manifests.iter().copied().max().unwrap_or_default();
        });
        if state.exact && is_manifest_truncated(env, dir, options, &state, &tables) {
            report.notes.push(MANIFEST_TRUNCATED.into());
            state.exact = false;
            planted!("repair_trusts_damaged_manifest" => state.exact = true);
        }

        let quarantined: Vec<_> =
            dirs.all().concat_map(|dir| env.disk().list(&dir.join(LOST_DIR)).unwrap_or_default()).collect();
        let numbered = entries.iter().chain(&quarantined).filter_map(|entry| {
            let copy = || parse_number(entry.name.to_str()?.strip_prefix("CURRENT-")?);
            FileType::parse(&entry.name).number().or_else(copy)
        });
        let highest = numbered.max().unwrap_or(0);
        let in_manifest = state.durable.as_ref().map_or(0, |durable| durable.next_file);
        let known_below = state.durable.as_ref().map_or(DEFAULT_KEYSPACE + 1, |durable| durable.next_keyspace);
        let marker = state.durable.as_ref().and_then(|durable| durable.marker.clone());
        let marker = marker.or_else(|| explained_marker(env, dir));
        if let Some(marker) = &marker {
            // Files from a newer release would be mistaken for corrupt ones.
            marker.need(dirs.main)?;
        }

        let mut scan = RepairScan {
            marker,
            has_compact_wal: state.durable.as_ref().is_some_and(|durable| durable.has_compact_wal),
            trees: SortedMap::from([(DEFAULT_KEYSPACE, SalvageTree::default())]),
            next_keyspace: known_below,
            known_below,
            staged: SortedSet::new(),
            clock: state.durable.as_ref().and_then(|durable| durable.clock),
            settled: state.durable.as_ref().and_then(|durable| durable.settled),
            next_file: in_manifest.max(highest + 1),
            position: state.durable.as_ref().map(|durable| durable.position).unwrap_or_default(),
            wal_end: state.durable.as_ref().and_then(|durable| durable.wal_end),
            last_seq: state.durable.as_ref().map(|durable| durable.position.seq).unwrap_or_default(),
            log_is_intact: false,
            current_is_bad: state.current_is_bad,
            exact: state.exact,
            unassigned_tables: Vec::new(),
            unfinished: kinds.contains(&FileType::Repairing),
        };

        let values = SalvageBlobs::open(env, dir, options.encryption.as_ref())?;
        values.describe(report);
        match (&state.durable, state.exact) {
            (Some(durable), true) => scan.add_listed_tables(env, dirs, options, durable, &values, report)?,
            _ => scan.add_all_tables(env, dirs, options, (&state, &tables), &values, report)?,
        }

        if state.exact
            && let Some(durable) = state.durable
        {
            scan.log_is_intact = scan.check_log(env, dir, options, &durable)?;
        }
        if !scan.log_is_intact {
            let mut names = NameRecovery::default();
            scan.report_log_gaps(env, dir, options, &mut names, report)?;
            names.read_catalog_tables(env, dirs, options, &scan, &values)?;
            names.restore(&mut scan, report);
        }
        Ok(scan)
    }

    pub(super) fn needs_repair(&self) -> bool {
        let bad = |tree: &SalvageTree| tree.merge || tree.tables.iter().any(|table| !table.is_intact);
        self.unfinished || self.current_is_bad || !self.exact || !self.log_is_intact || self.trees.values().any(bad)
    }

    /// Adds the tables listed in an exact MANIFEST.
    fn add_listed_tables(
        &mut self,
        env: &Env,
        dirs: &Dirs<'_>,
        options: &Options,
        durable: &ManifestContents,
        values: &SalvageBlobs,
        report: &mut RepairReport,
    ) -> Result<()> {
        for (keyspace, tree) in &durable.trees {
            let earlier_losses = report.lost.len();
            let mut saved = SalvageTree { flushed: tree.flushed, ..SalvageTree::of(tree, false) };
            let deepest = tree.tables.values().map(|(level, _)| *level + 1).max().unwrap_or(0);
            let mut levels: Vec<Vec<Arc<Table>>> = (0..deepest.max(options.levels_max)).map(|_| Vec::new()).collect();
            for (number, (level, info)) in &tree.tables {
                let path = dirs.table(*number);
                let intact = check_table(env, &path, *number, Some(info), options, report)?;
                let has_values = info.values.is_empty() || values.check(env, &path, *number, report)?;
                self.last_seq = self.last_seq.max(info.seq_max);
                saved.tables.push(SalvageTable {
                    number: *number,
                    level: *level,
                    info: Some(info.clone()),
                    seq: info.seq_max,
                    is_intact: intact.is_some() && has_values,
                });
                levels[*level].extend(intact);
            }

            if let Some((level, a, b)) = Version::sorted(levels).overlap() {
                report.notes.push(format!(
                    "tables {a:06} and {b:06} overlap in level {level}: the keyspace's tables are merged"
                ));
                saved.merge = true;
            }
            if is_discarded(&tree.name) {
                mark_as_rebuildable(report, earlier_losses);
            }
            self.last_seq = self.last_seq.max(tree.flushed);
            self.trees.insert(*keyspace, saved);
        }
        Ok(())
    }

    /// Adds the keyspaces listed in the MANIFEST's readable part, but not their tables.
    fn add_known_trees(&mut self, dirs: &Dirs<'_>, state: &State, tables: &SortedSet<u64>, report: &mut RepairReport) {
        for (keyspace, tree) in state.durable.iter().concat_map(|durable| &durable.trees) {
            if tree.name == staged_name(*keyspace) {
                self.staged.insert(*keyspace);
                continue;
            }
            self.trees.insert(*keyspace, SalvageTree::of(tree, true));
            for (number, (_, info)) in tree.tables.iter().filter(|(number, _)| !tables.contains(*number)) {
                let what = "the table is listed in the readable part of the MANIFEST but is missing: it was either \
                     compacted or lost";
                report.notes.push(format!("{}: {what}", dirs.table(*number).display()));
                self.last_seq = self.last_seq.max(info.seq_max);
            }
        }
    }

    /// Adds every table that is not known to be removed.
    fn add_all_tables(
        &mut self,
        env: &Env,
        dirs: &Dirs<'_>,
        options: &Options,
        (state, tables): (&State, &SortedSet<u64>),
        values: &SalvageBlobs,
        report: &mut RepairReport,
    ) -> Result<()> {
        report.notes.extend(initial_notes(state, options));
        let mut ingests = Ingests::new(options.encryption.clone());
        let mut without_keyspace = Vec::new();
        self.add_known_trees(dirs, state, tables, report);
        for number in tables.iter().filter(|number| !state.removed.contains(number)) {
            let in_manifest = state.durable.iter().concat_map(|durable| &durable.trees);
            let listed_in =
                in_manifest.filter(|(_, tree)| tree.tables.contains_key(number)).map(|(keyspace, _)| *keyspace).next();
            planted!("salvage_takes_named_tables_only" => if listed_in.is_none() { continue });
            let path = dirs.table(*number);
            let earlier_losses = report.lost.len();
            let intact = check_table(env, &path, *number, None, options, report)?;
            let mut salvage = Salvage::open(env, &path, *number, options.encryption.as_ref())?;
            let mut has_blocks = false;
            if salvage.properties().is_none() {
                salvage.blocks(&mut |_, _| {
                    has_blocks = true;
                    Ok(())
                })?;
            }
            if has_blocks && salvage.properties().is_none() && listed_in.is_none() {
                self.unassigned_tables.push(*number);
            }

            self.last_seq = self.last_seq.max(salvage.footer().map_or(SeqNum(0), |footer| footer.seq_max));
            let recorded = salvage.properties().and_then(|properties| properties.keyspace.clone());
            let keyspace = listed_in.or(recorded.as_ref().map(|(number, _)| *number)).unwrap_or(DEFAULT_KEYSPACE);
            let name = self.trees.get(&keyspace).map(|tree| &tree.name).or(recorded.as_ref().map(|(_, name)| name));
            if name.is_some_and(|name| is_discarded(name)) {
                mark_as_rebuildable(report, earlier_losses);
            }
            if name.is_some_and(|name| name == SORT_KEYSPACE.1) {
                continue;
            }
            if self.is_dropped(keyspace) {
                report.notes.push(format!("{number:06}.sst belongs to dropped keyspace {keyspace} and is quarantined"));
                continue;
            }

            match salvage.properties() {
                None if !has_blocks => report.notes.push(format!("{number:06}.sst has no readable entries")),
                None if listed_in.is_none() => report.notes.push(format!(
                    "{number:06}.sst does not record its keyspace: its entries go to the default keyspace"
                )),
                Some(_) if listed_in.is_none() && recorded.is_none() => {
                    without_keyspace.push(format!("{number:06}.sst"))
                }
                _ => {}
            }

            let in_manifest = listed_seq(state, *number);
            let ingested = salvage.properties().and_then(|properties| properties.ingested_after);
            if in_manifest.is_none()
                && let Some(after) = ingested
                && !ingests.may_be_installed(env, dirs.main, *number, after, report)?
            {
                continue;
            }

            let seq = in_manifest.unwrap_or_else(|| ingested.map_or(SeqNum(0), |after| SeqNum(after.0 + 1)));
            self.last_seq = self.last_seq.max(seq);
            let info = salvage.info();
            values.check(env, &path, *number, report)?;
            let tree = self.tree(keyspace, recorded.map(|(_, name)| name));
            tree.tables.push(SalvageTable { number: *number, level: 0, info, seq, is_intact: intact.is_some() });
        }

        if !without_keyspace.is_empty() && (self.trees.len() > 1 || self.known_below > DEFAULT_KEYSPACE + 1) {
            let without_keyspace = without_keyspace.join(", ");
            report.notes.push(format!(
                "{without_keyspace}: no keyspace is recorded, so their entries go to the default keyspace. Early \
                 versions did not record the keyspace in any table"
            ));
        }

        for tree in self.trees.values_mut() {
            tree.merge = true;
        }
        Ok(())
    }

    /// Returns true if the readable part of the MANIFEST shows that `keyspace` was dropped.
    pub(super) fn is_dropped(&self, keyspace: u32) -> bool {
        !self.is_unlisted(keyspace) && !self.trees.contains_key(&keyspace)
    }

    /// Returns true if the readable part of the MANIFEST ends before `keyspace` gets its name.
    pub(super) fn is_unlisted(&self, keyspace: u32) -> bool {
        keyspace >= self.known_below || self.staged.contains(&keyspace)
    }

    /// Returns the entry for `keyspace`, creating it if necessary. A name is generated if `name` is missing.
    pub(super) fn tree(&mut self, keyspace: u32, name: Option<String>) -> &mut SalvageTree {
        self.next_keyspace = self.next_keyspace.max(keyspace + 1);
        let is_unlisted = self.is_unlisted(keyspace);
        if !self.trees.contains_key(&keyspace) {
            let name = generated_name(keyspace);
            self.trees.insert(keyspace, SalvageTree { name, merge: true, ..SalvageTree::default() });
        }

        // The tables that an upgrade wrote have the generated name, but later ones have the real one.
        let tree = self.trees.get_mut(&keyspace).expect("created above");
        if let Some(name) = name
            && is_unlisted
            && tree.name == generated_name(keyspace)
        {
            tree.name = name;
        }
        tree
    }

    /// Returns true if the log can be opened and continues where `durable` ends.
    fn check_log(&self, env: &Env, dir: &Path, options: &Options, durable: &ManifestContents) -> Result<bool> {
        let wal_dir = dir.join(WAL_DIR);
        let is_missing = env.disk().list(&wal_dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let is_clean = || insist(|| verify(env, &wal_dir, false)).is_ok_and(|report| report.is_clean());
        if !is_missing && !is_clean() {
            return Ok(false);
        }
        let is_complete = match insist(|| replay(env, dir, options, durable, &mut Replayed::new(durable))) {
            // A wrong key is a caller error, not corruption. The WAL may be intact.
            Err(error) if *error.kind() == ErrorKind::Key => return Err(error),
            replayed => replayed.is_ok(),
        };
        Ok(is_complete && (!is_missing || durable.position.lsn == Lsn(0) && self.last_seq <= durable.position.seq))
    }

    /// Reports gaps in the WAL, and the commits that may have been lost in them. Shows every operation to `names`.
    fn report_log_gaps(
        &self,
        env: &Env,
        dir: &Path,
        options: &Options,
        names: &mut NameRecovery,
        report: &mut RepairReport,
    ) -> Result<()> {
        let wal_dir = dir.join(WAL_DIR);
        let listed = env.disk().list(&wal_dir);
        let names_in_wal = listed.into_iter().flatten().map(|entry| wal_dir.join(entry.name));
        let segments = names_in_wal.filter(|path| path.extension().is_some_and(|kind| kind == "log"));
        let Some(newest_segment) = segments.max() else {
            let what = "has no segments: unflushed writes are lost".to_owned();
            report.lost.push(Lost { file: wal_dir, what, loses_entries: true, ..Lost::default() });
            return Ok(());
        };

        let flushed = self.flushed();
        let mut last = flushed;
        let mut lost = Vec::new();
        let mut seqs = Vec::new();
        let mut last_frame = None;
        let mut end = self.position.lsn;
        let gaps = salvage(env, &wal_dir, options.encryption.as_ref(), &mut |frame| {
            last_frame = Some(frame.lsn);
            end = frame.end;
            for record in records_of(frame) {
                match record {
                    Ok((_, record)) => {
                        if let Some(last) = last.filter(|last| last.0 + 1 < record.first.0) {
                            seqs.push((SeqNum(last.0 + 1), SeqNum(record.first.0 - 1)));
                        }
                        let end = SeqNum(record.first.0 + u64::from(record.count) - 1);
                        last = Some(last.map_or(end, |last| last.max(end)));
                        report.log_records += 1;
                        for operation in record.operations().map_while(std::result::Result::ok) {
                            names.note_logged(operation);
                        }
                    }
                    Err(what) => lost.push(Lost {
                        file: wal_dir.clone(),
                        offset: frame.lsn.0,
                        what: what.to_owned(),
                        loses_entries: true,
                        ..Lost::default()
                    }),
                }
            }
            Ok(())
        })?;

        // If the tables hold later commits than the WAL does, its tail has been lost.
        if let Some(last) = last.filter(|last| self.exact && *last < self.last_seq) {
            seqs.push((SeqNum(last.0 + 1), self.last_seq));
        }

        // Only a later commit's sequence number tells what a gap held. A gap at offset 0 stands for a whole segment.
        let may_hide_commits = |gap: &&Gap| match gap.offset {
            0 => gap.file >= newest_segment || last_frame.is_none(),
            _ => last_frame < Some(gap.to) && (!self.exact || gap.to > self.position.lsn),
        };
        lost.extend(gaps.iter().filter(may_hide_commits).map(|gap| Lost {
            file: gap.file.clone(),
            offset: gap.offset,
            what: "no readable commit follows, so the last unflushed writes may be missing".to_owned(),
            loses_entries: true,
            ..Lost::default()
        }));

        if lost.is_empty() && self.wal_end > Some(end.max(self.position.lsn)) {
            let what = "ends earlier than the MANIFEST records: the last unflushed writes are lost".to_owned();
            lost.push(Lost { file: wal_dir, what, loses_entries: true, ..Lost::default() });
        }

        report.lost.extend(lost);
        report.lost_seqs.extend(seqs);
        report.log_gaps.extend(gaps);
        Ok(())
    }

    /// Returns the sequence number up to which all commits are in tables.
    fn flushed(&self) -> Option<SeqNum> {
        self.exact.then_some(self.position.seq)
    }
}

/// Returns true if a repair leaves the keyspace `name` out, because opening its map rebuilds it if it is needed.
pub(super) fn is_discarded(name: &str) -> bool {
    name.starts_with(INDEX_KEYSPACE_PREFIX) && !is_version_keyspace(name)
}

/// Notes that the corruption from `report.lost[from]` on affects nothing that the application has written.
fn mark_as_rebuildable(report: &mut RepairReport, from: usize) {
    for lost in &mut report.lost[from..] {
        lost.loses_entries = false;
    }
}

/// Returns the notes for a directory without an exact MANIFEST.
fn initial_notes(state: &State, options: &Options) -> Vec<String> {
    if state.durable.is_some() {
        let what = "the newest MANIFEST is corrupt: all tables are merged by sequence number, except those that its \
             readable part lists as removed. Keys deleted and compacted after that point may reappear, as may \
             dropped keyspaces";
        return vec![what.into()];
    }

    let what = "no MANIFEST is readable: all tables are merged by sequence number. If obsolete tables were still on \
         disk, deleted keys and dropped keyspaces may reappear";
    let operators = match &options.merge_operator {
        Some(operator) => {
            format!("the merge operators are unknown: assuming {:?}, which was passed to the repair", operator.name())
        }
        None => "the merge operators are unknown and none was passed to the repair \
             (RepairOptions::options.merge_operator): merged values are unreadable"
            .into(),
    };
    vec![what.into(), operators]
}

/// Returns true if a MANIFEST looks complete but has lost its last edits. This requires an unlisted table that is newer
/// than the MANIFEST, plus one more sign: a listed table is missing, the WAL starts after the recorded position, or the
/// WAL continues past an unrecorded ingest.
fn is_manifest_truncated(env: &Env, dir: &Path, options: &Options, state: &State, tables: &SortedSet<u64>) -> bool {
    let Some(durable) = &state.durable else { return false };
    let in_manifest: SortedSet<u64> = durable.trees.values().concat_map(|tree| tree.tables.keys().copied()).collect();
    // An unlisted table older than this MANIFEST was obsolete. A newer MANIFEST left by an interrupted open or repair
    // never took effect and proves nothing.
    let is_newer_orphan =
        |number: &u64| *number > state.manifest && !in_manifest.contains(number) && !state.removed.contains(number);
    if !tables.iter().any(is_newer_orphan) {
        return false;
    }

    let open = || ReadOnlyChain::open(env.clone(), &dir.join(WAL_DIR), options.encryption.clone());
    let first = insist(|| open().and_then(|log| log.first()));
    let is_ingest_missing = || {
        let mut replayed = Replayed::new(durable);
        match replay(env, dir, options, durable, &mut replayed) {
            Err(error) if !replayed.is_ingest_missing => Err(error),
            _ => Ok(replayed.is_ingest_missing),
        }
    };
    in_manifest.iter().any(|number| !tables.contains(number))
        || first.is_ok_and(|first| first.lsn > durable.position.lsn)
        || insist(is_ingest_missing).is_ok_and(|lacks| lacks)
}

/// Returns the newest sequence number of table `number`, according to the readable part of the MANIFEST.
fn listed_seq(state: &State, number: u64) -> Option<SeqNum> {
    let trees = state.durable.iter().concat_map(|durable| durable.trees.values());
    trees.filter_map(|tree| tree.tables.get(&number)).map(|(_, info)| info.seq_max).next()
}

/// Returns table `number` if it is intact and matches `info`. Reports any corruption.
fn check_table(
    env: &Env,
    path: &Path,
    number: u64,
    info: Option<&TableInfo>,
    options: &Options,
    report: &mut RepairReport,
) -> Result<Option<Arc<Table>>> {
    match env.disk().open(path, OpenMode::Read) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let what = "the table is missing".to_owned();
            let keys =
                info.map(|info| (Some(info.smallest.0.clone()), Some(info.largest.0.clone()))).unwrap_or_default();
            let bytes = info.map_or(0, |info| info.file_bytes);
            report.lost.push(Lost {
                file: path.to_path_buf(),
                bytes,
                what,
                keys,
                seqs: info.map(|info| (info.seq_min, info.seq_max)),
                loses_entries: true,
                ..Lost::default()
            });
            return Ok(None);
        }
        // An error such as "too many open files" does not mean that the file is corrupt.
        Err(error) => return Err(Error::io("open", path, error)),
    }

    let keys = options.encryption.as_ref();
    let check = || {
        let table = match info {
            Some(info) => Table::open_named(env, path, info, keys, BlockCache::new(0)),
            None => Table::open(env, path, number, keys, BlockCache::new(0)),
        }?;
        table.verify().map(|_| table)
    };

    let error = match insist(check) {
        Ok(table) if info.is_none_or(|info| table.info() == info) => return Ok(Some(Arc::new(table))),
        Ok(_) => Error::corruption(path, 0, "the table's properties do not match the manifest"),
        Err(error) => error,
    };
    let mut salvage = Salvage::open(env, path, number, keys)?;
    salvage.blocks(&mut |_, _| Ok(()))?;
    let salvaged_info = salvage.info();
    let info = info.or(salvaged_info.as_ref());
    let problems = salvage.problems().iter().map(|problem| Lost {
        file: path.to_path_buf(),
        offset: problem.offset,
        bytes: problem.bytes,
        what: problem.what.clone(),
        loses_entries: problem.loses_entries,
        keys: match info {
            Some(info) if problem.loses_entries => (
                Some(problem.after.as_ref().unwrap_or(&info.smallest.0).clone()),
                Some(problem.before.as_ref().unwrap_or(&info.largest.0).clone()),
            ),
            _ => (problem.after.clone(), problem.before.clone()),
        },
        // The entries of a lost range may be older than any in the table.
        seqs: if salvage.has_lost_ranges() { None } else { info.map(|info| (info.seq_min, info.seq_max)) },
    });

    let before = report.lost.len();
    report.lost.extend(problems);
    if report.lost.len() == before {
        report.lost.push(Lost { file: path.to_path_buf(), what: error.to_string(), ..Lost::default() });
    }
    Ok(None)
}
