//! Manual compaction of all data or of a key range, level by level down to the last one.
//!
//! Runs on the caller's thread. Afterwards each existing key is in one level. Tombstones and hidden versions remain only if a snapshot
//! needs them. A table of the last level is rewritten only for one of these reasons:
//!
//! - It holds tombstones, or its values may have expired or are filtered.
//! - Its directory or encryption key differs from the options.
//! - It refers to a file of values that is mostly garbage or has another key.
//!
//! Background compactions:
//!
//! - All data: they are held off until the end.
//! - A key range: they are held off only while the inputs in one level are chosen, all at once. Data that other compactions move down
//!   meanwhile also ends up below. Each level is compacted once, so writers cannot prolong the work.
//! - In steps: as for a key range, but one table at a time. So writers never wait for long, and the disk needs little free space. This
//!   rewrites every table.
//! - Closing the engine ends all three.

use super::RunningCompactions;
use super::picker::{self, PickerInput};
use super::plan::Compaction;
use super::steps;
use crate::base::key::SeqNum;
use crate::base::{Result, report_panic};
use crate::env::{Env, EnvCondvar, MutexGuard};
use crate::lsm::core::state::{Core, State};
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::data::table::{Table, TableInfo};
use crate::lsm::data::values::Urgency;
use crate::lsm::parts::crypt::KeyRing;
use crate::lsm::parts::events::CompactionReason;
use crate::lsm::versions::db_iter::Bounds;
use crate::lsm::versions::tree::{CommitPosition, Tree, TreeState};
use crate::lsm::versions::version::Version;
use crate::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A compaction in steps moves the values of files with more than this percentage of garbage.
const STEPS_GARBAGE_PERCENT: u64 = 10;

impl<E: Env> Core<E> {
    /// Compacts all current tables of `trees`.
    pub(in crate::lsm) fn compact_all(&self, trees: &[Arc<Tree<E>>]) -> Result<()> {
        self.hold_off()?;
        let compacted = || trees.iter().try_for_each(|tree| self.compact_levels(tree));
        let result = report_panic(compacted, |_| drop(self.let_on()));
        self.purge_obsolete();
        let mut state = self.let_on();
        if result.is_ok() {
            state.forget_compaction_failures();
        }
        drop(state);
        result
    }

    /// Resumes background compactions after [`hold_off`](Self::hold_off).
    pub(in crate::lsm) fn let_on(&self) -> MutexGuard<'_, E, State<E>> {
        let mut state = self.state.lock();
        state.manual = false;
        self.work.notify_all();
        self.progress.notify_all();
        state
    }

    /// Waits until no compaction runs, and prevents new ones.
    pub(in crate::lsm) fn hold_off(&self) -> Result<()> {
        let mut state = self.state.lock();
        while state.manual || state.ingesting {
            self.check_open()?;
            self.progress.wait(&mut state);
        }
        self.check_open()?;
        state.manual = true;
        while state.compacting > 0 {
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    fn compact_levels(&self, tree: &Arc<Tree<E>>) -> Result<()> {
        let last = tree.current().version.levels().len() - 1;
        for level in 0..last {
            self.compact_picked(tree, |version| {
                let picked = picker::whole_level(
                    &PickerInput::new(&self.env, tree, version),
                    level,
                    &RunningCompactions::default(),
                )?;
                Some(picked.rewriting())
            })?;
        }

        let version = Arc::clone(&tree.current().version);
        let is_dirty = self.dirty(tree);
        let dirty = version.levels()[last].iter().filter(|table| is_dirty(table.info()));
        for table in dirty {
            self.compact_picked(tree, |version| {
                picker::in_place(
                    &PickerInput::new(&self.env, tree, version),
                    last,
                    std::slice::from_ref(table),
                    &RunningCompactions::default(),
                )
            })?;
        }

        // This loop ends, because each round moves values to a new file without garbage and with the current key.
        let urgency = Urgency::Asked { key_id: self.key_id() };
        let with_garbage = |version: &Arc<Version<E>>| {
            picker::with_garbage(&PickerInput::new(&self.env, tree, version), &RunningCompactions::default(), urgency)
        };
        while self.compact_picked(tree, with_garbage)? {}
        Ok(())
    }

    /// Returns a test for tables of the last level that must be rewritten. They may hold obsolete entries, lie in the wrong directory, or
    /// use another encryption key than new tables.
    fn dirty<'a>(&'a self, tree: &Tree<E>) -> impl Fn(&TableInfo) -> bool + use<'a, E> {
        let all = self.clock.is_used() || tree.options().compaction_filter.is_some();
        let levels = tree.current().version.levels().len();
        let is_cold = self.options.is_cold(levels - 1, levels);
        move |info| {
            let has_key = info.key_id == self.key_id();
            planted!(self.env, "encryption_last_level_kept" => let has_key = true);
            let is_placed = info.is_cold == is_cold && has_key;
            all || info.tombstones > 0 || info.ranges.is_some() || !is_placed
        }
    }

    /// Returns the number of the key for new files, 0 if they are not encrypted.
    pub(in crate::lsm) fn key_id(&self) -> u32 {
        self.options.encryption.as_ref().map_or(0, KeyRing::current)
    }

    /// Truncates log segments with an old encryption key, once tables hold their commits.
    pub(in crate::lsm) fn drop_old_keys_of_log(&self) -> Result<()> {
        if self.log.segments().iter().all(|segment| segment.key_id == self.key_id()) {
            return Ok(());
        }

        // The log position of the last flush may lie in such a segment, although no later record is needed. Advance it.
        self.run_as_leader(|leader| {
            self.check_running()?;
            let begins = self.state.lock().trees.values().filter_map(TreeState::begin).min();
            let needed = begins.unwrap_or(CommitPosition { lsn: self.log.position().0, seq: leader.last_seq });
            self.check_log_result(self.log.sync_to(needed.lsn))?;
            let mut manifest = self.manifest.lock();
            if manifest.position().1 >= needed.lsn {
                return Ok(());
            }
            let last_seq = Some(needed.seq);
            let wal_lsn = Some(needed.lsn);
            self.commit_edit(&mut manifest, &VersionEdit { last_seq, wal_lsn, ..VersionEdit::default() }, |_| {})
        })?;

        self.truncate_log()?;
        self.env.reached("lsm.key_rotated");
        Ok(())
    }

    /// Runs the compaction that `pick` returns. Returns false if there is none.
    fn compact_picked(
        &self,
        tree: &Tree<E>,
        pick: impl FnOnce(&Arc<Version<E>>) -> Option<Compaction<E>>,
    ) -> Result<bool> {
        self.check_running()?;
        let mut state = self.state.lock();
        let Some(compaction) = state.trees.get(&tree.id).and_then(|of| pick(&of.version)) else { return Ok(false) };
        let compaction = compaction.because(CompactionReason::Asked);
        self.reserve_inputs(&mut state, &compaction);
        drop(state);
        let (state, result) = self.compact_reserved(&compaction);
        drop(state);
        result.map(|()| true)
    }

    /// Compacts all current tables of `tree` with keys or range tombstones within `bounds`.
    pub(in crate::lsm) fn compact_bounds(&self, tree: &Arc<Tree<E>>, bounds: &Bounds) -> Result<()> {
        let last = tree.current().version.levels().len() - 1;
        for level in 0..last {
            self.compact_claimed(tree, |of, busy| {
                let tables = &of.version.levels()[level];
                let meant: Vec<_> = tables.iter().filter(|table| bounds.meet(table.info())).cloned().collect();
                if meant.is_empty() {
                    return Claim::Nothing;
                }
                planted!(self.env, "range_splits_level_0" => return picker::build(of, level, meant, busy).into());
                // Tables that stay in level 0 must be newer than those that leave it.
                let meant = if level == 0 { picker::parts_with(of, &meant) } else { meant };
                picker::build(of, level, meant, busy).into()
            })?;
        }

        let version = Arc::clone(&tree.current().version);
        let is_dirty = self.dirty(tree);
        let dirty = version.levels()[last].iter();
        let dirty = dirty.filter(|table| is_dirty(table.info()) && bounds.meet(table.info()));
        for table in dirty {
            self.compact_claimed(tree, |of, busy| {
                match of.version.levels()[last].iter().any(|there| Arc::ptr_eq(there, table)) {
                    true => picker::in_place(of, last, std::slice::from_ref(table), busy).into(),
                    false => Claim::Nothing,
                }
            })?;
        }
        self.purge_obsolete();
        Ok(())
    }

    /// Compacts all current data, table by table. Before each step, `goes_on` gets the bytes that are left, and may end the work.
    pub(in crate::lsm) fn compact_in_steps(&self, goes_on: &mut dyn FnMut(u64) -> bool) -> Result<()> {
        let newest = self.visible();
        self.flush_and_wait(None)?;
        let before = Before { newest, file_no: self.next_file.load(Ordering::Relaxed) };
        let trees: Vec<_> = self.state.lock().trees.values().map(|of| Arc::clone(&of.tree)).collect();

        let left_in = |tree: &Arc<Tree<E>>| before.left_bytes(&tree.current().version);
        let mut later_bytes: Vec<u64> = trees.iter().rev().map(left_in).collect();
        for tree in &trees {
            later_bytes.pop();
            let later: u64 = later_bytes.iter().sum();
            loop {
                if !goes_on(left_in(tree) + later) {
                    return Ok(());
                }
                let has_run = self.compact_claimed(tree, |of, busy| self.next_step(of, busy, before))?;
                self.purge_obsolete();
                if !has_run {
                    break;
                }
            }
        }
        Ok(())
    }

    fn next_step(&self, of: &PickerInput<'_, E>, busy: &RunningCompactions<E>, before: Before) -> Claim<E> {
        let next = of.version.tables().find(|(level, table)| before.includes(of.version, *level, table));
        // On a nearly full disk no other compaction runs beside these steps, and writers would stop.
        let is_top_crowded =
            of.version.runs().len() > of.options.l0_compaction_files.midpoint(of.options.l0_stall_files);
        let picked = match next {
            Some(_) if is_top_crowded => picker::part_of_top(of, busy, |_| true),
            Some((0, table)) => picker::build(of, 0, picker::parts_with(of, std::slice::from_ref(table)), busy),
            Some((level, table)) => picker::push_down(of, level, table, busy),
            None if picker::with_garbage(of, &RunningCompactions::default(), before.urgency()).is_none() => {
                return Claim::Nothing;
            }
            None => picker::with_garbage(of, busy, before.urgency()),
        };
        let room_bytes = self.room().compaction_bytes;
        picked.and_then(|picked| steps::fit(&self.env, picked.rewriting(), busy, room_bytes)).into()
    }

    /// Runs the compaction that `claim` returns, once its inputs are free. No other compaction starts during the wait. Returns false if
    /// there is none.
    fn compact_claimed(
        &self,
        tree: &Arc<Tree<E>>,
        claim: impl Fn(&PickerInput<'_, E>, &RunningCompactions<E>) -> Claim<E>,
    ) -> Result<bool> {
        let mut state = self.state.lock();
        while state.manual || state.ingesting {
            self.check_going(&state)?;
            self.progress.wait(&mut state);
        }

        state.manual = true;
        let claimed = loop {
            if let Err(error) = self.check_going(&state) {
                break Err(error);
            }
            let Some(there) = state.trees.get(&tree.id) else { break Ok(None) };
            match claim(&PickerInput::new(&self.env, tree, &there.version), &state.busy) {
                Claim::Nothing => break Ok(None),
                Claim::Ready(compaction) => break Ok(Some(compaction)),
                Claim::Busy => self.progress.wait(&mut state),
            }
        };

        state.manual = false;
        if let Ok(Some(compaction)) = &claimed {
            self.reserve_inputs(&mut state, compaction);
        }

        self.work.notify_all();
        self.progress.notify_all();
        drop(state);
        let Some(compaction) = claimed? else { return Ok(false) };
        self.env.reached("lsm.compaction_range");

        // Rewrite instead of moving, to remove hidden entries.
        let compaction = compaction.rewriting().because(CompactionReason::Asked);
        let (state, result) = self.compact_reserved(&compaction);
        drop(state);
        result.map(|()| true)
    }

    fn check_going(&self, state: &State<E>) -> Result<()> {
        self.check_open()?;
        state.poisoned.clone().map_or(Ok(()), Err)
    }
}

/// The data from before a compaction in steps. Later data is left alone, so that writers cannot prolong the work.
#[derive(Clone, Copy)]
struct Before {
    newest: SeqNum,
    /// The number of the first later file.
    file_no: u64,
}

impl Before {
    /// Returns true if `table` has such data above the last level, or has not been rewritten there.
    fn includes<E: Env>(self, version: &Version<E>, level: usize, table: &Table<E>) -> bool {
        let info = table.info();
        if level + 1 == version.levels().len() { info.file_no < self.file_no } else { info.seq_min <= self.newest }
    }

    fn urgency(self) -> Urgency {
        Urgency::Above { percent: STEPS_GARBAGE_PERCENT, before: self.file_no }
    }

    /// Returns the bytes of tables and values that have yet to be rewritten.
    fn left_bytes<E: Env>(self, version: &Version<E>) -> u64 {
        let tables = version.tables().filter(|(level, table)| self.includes(version, *level, table));
        let in_tables: u64 = tables.map(|(_, table)| table.info().file_bytes).sum();
        in_tables + version.values().wanted(self.urgency()).iter().map(|file| file.live_bytes).sum::<u64>()
    }
}

/// The work for one step.
enum Claim<E: Env> {
    Nothing,
    /// Another compaction uses some of the inputs.
    Busy,
    Ready(Compaction<E>),
}

impl<E: Env> From<Option<Compaction<E>>> for Claim<E> {
    fn from(picked: Option<Compaction<E>>) -> Claim<E> {
        picked.map_or(Claim::Busy, Claim::Ready)
    }
}
