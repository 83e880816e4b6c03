//! [`ManualCompaction`]: a compaction of all data or of a key range, level by level down to the last one.
//!
//! Runs on the caller's thread. Afterwards each existing key is in one level. Tombstones and hidden versions remain
//! only if a snapshot needs them. A table of the last level is rewritten only for one of these reasons:
//!
//! - It holds tombstones or versions retained for a snapshot, or its values may have expired or are filtered.
//! - Its directory or encryption key differs from the options.
//! - It refers to a blob file that is mostly garbage or uses another key.
//!
//! The three modes interact differently with background compactions:
//!
//! - A full compaction suspends them until it finishes.
//! - A range compaction only suspends them while it picks all inputs for one level. Data that they move down in the
//!   meantime ends up below as well. Each level is compacted once, so writers cannot prolong the work.
//! - In steps: as for a key range, but one table at a time. So writers never wait for long, and the disk needs little
//!   free space. This rewrites every table, and a later call resumes an interrupted [`Pass`].
//! - Closing the engine cancels any of them.

use super::job::CompactionJob;
use super::pass::Pass;
use super::picker::{self, PickerInput};
use super::plan::Compaction;
use super::{RunningCompactions, SuspendedBy, steps};
use crate::base::{Result, report_panic};
use crate::lsm::config::events::CompactionReason;
use crate::lsm::core::state::{Core, State};
use crate::lsm::data::table::Table;
use crate::lsm::data::values::GcThreshold;
use crate::lsm::versions::db_iter::Bounds;
use crate::lsm::versions::tree::Tree;
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A manual compaction in one keyspace.
pub(in crate::lsm) struct ManualCompaction<'a> {
    core: &'a Core,
    tree: &'a Arc<Tree>,
}

impl<'a> ManualCompaction<'a> {
    /// Compacts all current tables of `trees`.
    pub(in crate::lsm) fn of_all(core: &Core, trees: &[Arc<Tree>]) -> Result<()> {
        core.suspend_compactions(SuspendedBy::Manual)?;
        ManualCompaction::while_suspended(core, || {
            for tree in trees {
                ManualCompaction { core, tree }.compact_levels()?;
            }
            Ok(())
        })?;

        // A corrupt value cannot be encrypted again, so the caller must not retire the key of its file.
        for tree in trees {
            let current = tree.current();
            let mut outdated = current.version.values().files().filter(|file| file.key_id() != core.key_id());
            if let Some(error) = outdated.find_map(|file| file.corruption.get()) {
                return Err(
                    error.with_way_out("the key rotation is incomplete until you discard the corrupt values", false)
                );
            }
        }
        Ok(())
    }

    /// Rewrites the corrupt tables of `tree`, which drops their lost ranges where a range delete covers them.
    pub(in crate::lsm) fn of_corrupt_tables(core: &Core, tree: &Arc<Tree>) -> Result<()> {
        let is_corrupt = |table: &Table| table.corruption.get().is_some();
        if !tree.current().version.tables().any(|(_, table)| is_corrupt(table)) {
            return Ok(());
        }
        core.flush_and_wait(Some(tree.id))?;

        core.suspend_compactions(SuspendedBy::Manual)?;
        // An output that still has lost ranges is flagged too.
        let first_output = core.next_file.load(Ordering::Relaxed);
        let pick = |keyspace: &PickerInput<'_>| {
            let mut tables = keyspace.version.tables();
            let (level, table) = tables.find(|(_, table)| table.info().file_no < first_output && is_corrupt(table))?;
            let table = std::slice::from_ref(table);
            let none_busy = RunningCompactions::default();
            match level {
                0 => picker::build(keyspace, 0, picker::parts_with(keyspace, table), &none_busy)
                    .map(Compaction::rewriting),
                _ => picker::in_place(keyspace, level, table, &none_busy),
            }
        };
        ManualCompaction::while_suspended(core, || {
            while (ManualCompaction { core, tree }).compact_picked(pick)? {}
            Ok(())
        })
    }

    /// Runs `compact`, and then resumes the background compactions, which the caller has suspended.
    fn while_suspended(core: &Core, compact: impl FnOnce() -> Result<()>) -> Result<()> {
        let result = report_panic(compact, |_| {
            let _state = core.resume_compactions();
        });
        core.purge_obsolete();

        let mut state = core.resume_compactions();
        if result.is_ok() {
            state.forget_compaction_failures();
        }
        result
    }

    /// Moves the readable values out of the corrupt blob files of `tree`, and drops obsolete references to the others.
    pub(in crate::lsm) fn of_corrupt_blobs(core: &Core, tree: &Arc<Tree>) -> Result<()> {
        let version = Arc::clone(&tree.current().version);
        let infos = version.tables().map(|(_, table)| table.info());
        let referring = infos.filter(|info| info.values.iter().any(|used| version.values().is_corrupt(used.file_no)));
        let ranges: Vec<_> =
            referring.map(|info| Bounds::from_range(&(&info.smallest.0[..]..=&info.largest.0[..]))).collect();
        drop(version);
        if ranges.is_empty() {
            return Ok(());
        }

        // A reference is only dropped once the write that replaced it has been compacted into its table.
        let manual = ManualCompaction { core, tree };
        core.flush_and_wait(Some(tree.id))?;
        for bounds in &ranges {
            manual.compact_bounds(bounds)?;
        }

        let claim = |keyspace: &PickerInput<'_>, busy: &RunningCompactions| match picker::pick_for_blob_garbage(
            keyspace,
            &RunningCompactions::default(),
            GcThreshold::Corrupt,
        ) {
            Some(_) => picker::pick_for_blob_garbage(keyspace, busy, GcThreshold::Corrupt).into(),
            None => Claim::Nothing,
        };
        while manual.compact_claimed(claim)? {
            core.purge_obsolete();
        }
        Ok(())
    }

    /// Flushes and compacts the keys of `tree` within `bounds`.
    #[inline(never)]
    pub(in crate::lsm) fn of_range(core: &Core, tree: &Arc<Tree>, bounds: &Bounds) -> Result<()> {
        core.check_caller()?;
        core.check_running()?;
        tree.check_not_dropped()?;

        if tree.current().memtables_overlap(bounds) {
            core.flush_and_wait(Some(tree.id))?;
        }
        ManualCompaction { core, tree }.compact_bounds(bounds)
    }

    /// Compacts all current data, table by table. Before each step, calls `keep_going` with the remaining bytes and
    /// stops if it returns false.
    pub(in crate::lsm) fn in_steps(core: &Core, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<()> {
        core.check_caller()?;
        core.check_running()?;

        // Finish an interrupted pass before taking on newer data, so that short calls make progress despite writers.
        let interrupted = Pass::load(core);
        if let Some(pass) = interrupted
            && !Self::run_pass(core, pass, keep_going)?
        {
            return Ok(());
        }

        let newest = core.visible();
        core.flush_and_wait(None)?;
        let pass = Pass::begin(core, newest, interrupted);
        let has_work = interrupted.is_none() || core.versions().iter().any(|version| pass.left_bytes(version) > 0);
        if has_work && !Self::run_pass(core, pass, keep_going)? {
            return Ok(());
        }
        core.drop_old_log_keys()
    }

    /// Runs the remaining steps of `pass`. Returns false if `keep_going` stopped it.
    fn run_pass(core: &Core, pass: Pass, keep_going: &mut dyn FnMut(u64) -> bool) -> Result<bool> {
        let trees: Vec<_> = core.state.lock().trees.values().map(|keyspace| Arc::clone(&keyspace.tree)).collect();
        let mut is_stored = false;

        let remaining_in = |tree: &Arc<Tree>| pass.left_bytes(&tree.current().version);
        let mut later_bytes: Vec<u64> = trees.iter().rev().map(remaining_in).collect();
        for tree in &trees {
            later_bytes.pop();
            let later: u64 = later_bytes.iter().sum();
            let manual = ManualCompaction { core, tree };

            // Finished keyspaces do not count as steps, or they could use up every call that resumes the pass.
            while let remaining @ 1.. = remaining_in(tree) {
                if !keep_going(remaining + later) {
                    return Ok(false);
                }
                let has_run = manual.compact_claimed(|keyspace, busy| manual.next_step(keyspace, busy, pass))?;
                core.purge_obsolete();
                if !has_run {
                    break;
                }
                if !is_stored {
                    pass.store(core);
                    is_stored = true;
                }
            }
        }

        Pass::forget(core);
        Ok(keep_going(0))
    }

    /// Compacts all tables down to the last level. Background compactions must be suspended.
    fn compact_levels(&self) -> Result<()> {
        let none_busy = RunningCompactions::default();
        let last = self.tree.current().version.levels().len() - 1;
        let needs_rewrite = self.rewrite_predicate();
        for level in 0..last {
            self.compact_picked(|keyspace| {
                picker::whole_level(keyspace, level, &none_busy).map(Compaction::rewriting)
            })?;
        }

        let version = Arc::clone(&self.tree.current().version);
        for table in &version.levels()[last] {
            if needs_rewrite(table) {
                self.compact_picked(|keyspace| {
                    picker::in_place(keyspace, last, std::slice::from_ref(table), &none_busy)
                })?;
            }
        }

        // This terminates because each round moves values to a garbage-free file that uses the current encryption key.
        let urgency = GcThreshold::Eager { key_id: self.core.key_id() };
        while self.compact_picked(|keyspace| picker::pick_for_blob_garbage(keyspace, &none_busy, urgency))? {}
        Ok(())
    }

    /// Returns a predicate for the last-level tables that need rewriting because they may hold obsolete entries, are in
    /// the wrong directory, or have an outdated encryption key or prefix filter.
    fn rewrite_predicate(&self) -> impl Fn(&Table) -> bool + use<'a> {
        let core = self.core;
        let rewrite_all = core.clock.is_used() || self.tree.options().compaction_filter.is_some();
        let levels = self.tree.current().version.levels().len();
        let is_cold = core.options.is_cold(levels - 1, levels);
        let prefix_filter = core.prefix_filter(self.tree);
        let next_file = core.next_file.load(Ordering::Relaxed);

        move |table| {
            let info = table.info();
            // Tables written from now on retain only what current snapshots need.
            let has_old_versions = table.hidden_bytes() > 0 && info.file_no < next_file;
            let lacks_prefixes = prefix_filter.is_some() && table.prefix_filter() != prefix_filter;
            let has_key = info.key_id == core.key_id();
            planted!("encryption_last_level_kept" => let has_key = true);
            let is_placed = info.is_cold == is_cold && has_key;
            rewrite_all
                || has_old_versions
                || info.tombstones > 0
                || info.ranges.is_some()
                || table.corruption.get().is_some()
                || !is_placed
                || lacks_prefixes
        }
    }

    /// Runs the compaction that `pick` returns. Returns false if there is none.
    fn compact_picked(&self, pick: impl FnOnce(&PickerInput<'_>) -> Option<Compaction>) -> Result<bool> {
        let ManualCompaction { core, tree } = *self;
        core.check_running()?;

        let mut state = core.state.lock();
        let Some(existing) = state.trees.get(&tree.id) else { return Ok(false) };
        let Some(compaction) = pick(&PickerInput::new(tree, &existing.version)) else { return Ok(false) };
        let compaction = compaction.because(CompactionReason::Asked);
        state.compactions.reserve(&compaction);
        drop(state);

        let (state, result) = CompactionJob::run_reserved(core, &compaction);
        drop(state);
        result.map(|()| true)
    }

    /// Compacts all current tables with keys or range tombstones within `bounds`.
    fn compact_bounds(&self, bounds: &Bounds) -> Result<()> {
        let ManualCompaction { core, tree } = *self;
        let last = tree.current().version.levels().len() - 1;
        let needs_rewrite = self.rewrite_predicate();
        for level in 0..last {
            self.compact_claimed(|keyspace, busy| {
                let tables = &keyspace.version.levels()[level];
                let selected: Vec<_> = tables.iter().filter(|table| bounds.overlaps(table.info())).cloned().collect();
                if selected.is_empty() {
                    return Claim::Nothing;
                }

                planted!("range_splits_level_0" => return picker::build(keyspace, level, selected, busy).into());
                // Tables that stay in level 0 must be newer than those that leave it.
                let selected = if level == 0 { picker::parts_with(keyspace, &selected) } else { selected };
                picker::build(keyspace, level, selected, busy).into()
            })?;
        }

        let version = Arc::clone(&tree.current().version);
        for table in &version.levels()[last] {
            if !needs_rewrite(table) || !bounds.overlaps(table.info()) {
                continue;
            }
            self.compact_claimed(|keyspace, busy| {
                // Another compaction may have replaced the table meanwhile.
                if !keyspace.version.levels()[last].iter().any(|existing| Arc::ptr_eq(existing, table)) {
                    return Claim::Nothing;
                }
                picker::in_place(keyspace, last, std::slice::from_ref(table), busy).into()
            })?;
        }

        core.purge_obsolete();
        Ok(())
    }

    fn next_step(&self, keyspace: &PickerInput<'_>, busy: &RunningCompactions, pass: Pass) -> Claim {
        let next = keyspace.version.tables().find(|(level, table)| pass.includes(keyspace.version, *level, table));
        // Keep L0 in check, because on a nearly full disk no other compaction can run and writers would stall.
        let is_l0_crowded = keyspace.version.runs().len()
            > keyspace.options.l0_compaction_files.midpoint(keyspace.options.l0_stall_files);
        let picked = match next {
            Some(_) if is_l0_crowded => picker::pick_l0_part(keyspace, busy, |_| true),
            Some((0, table)) => {
                picker::build(keyspace, 0, picker::parts_with(keyspace, std::slice::from_ref(table)), busy)
            }
            Some((level, table)) => picker::push_down(keyspace, level, table, busy),
            None if picker::pick_for_blob_garbage(keyspace, &RunningCompactions::default(), pass.urgency())
                .is_none() =>
            {
                return Claim::Nothing;
            }
            None => picker::pick_for_blob_garbage(keyspace, busy, pass.urgency()),
        };

        let room = self.core.room();
        picked.and_then(|picked| steps::fit(picked.rewriting(), busy, room)).into()
    }

    /// Runs the compaction that `claim` picks, keeping others from starting while it waits for its inputs. Returns
    /// false if there is nothing to compact.
    fn compact_claimed(&self, claim: impl Fn(&PickerInput<'_>, &RunningCompactions) -> Claim) -> Result<bool> {
        let ManualCompaction { core, tree } = *self;
        let mut state = core.state.lock();
        while state.compactions.is_suspended() {
            self.check_running(&state)?;
            core.progress.wait(&mut state);
        }

        state.compactions.suspend(SuspendedBy::Manual);
        let claimed = loop {
            if let Err(error) = self.check_running(&state) {
                break Err(error);
            }
            let Some(existing) = state.trees.get(&tree.id) else { break Ok(None) };
            match claim(&PickerInput::new(tree, &existing.version), state.compactions.running()) {
                Claim::Nothing => break Ok(None),
                Claim::Ready(compaction) => break Ok(Some(compaction)),
                Claim::Busy => core.progress.wait(&mut state),
            }
        };

        state.compactions.resume();
        if let Ok(Some(compaction)) = &claimed {
            state.compactions.reserve(compaction);
        }
        core.work.notify_all();
        core.progress.notify_all();
        drop(state);

        let Some(compaction) = claimed? else { return Ok(false) };
        hooks::reached("lsm.compaction_range");

        // Rewrite instead of moving, to remove hidden entries.
        let compaction = compaction.rewriting().because(CompactionReason::Asked);
        let (state, result) = CompactionJob::run_reserved(core, &compaction);
        drop(state);
        result.map(|()| true)
    }

    /// Like [`Core::check_running`], but for callers that hold the state lock.
    fn check_running(&self, state: &State) -> Result<()> {
        self.core.check_open()?;
        state.poisoned.clone().map_or(Ok(()), Err)
    }
}

/// The result of trying to claim a compaction's inputs.
enum Claim {
    Nothing,
    /// Another compaction is using some of the inputs.
    Busy,
    Ready(Compaction),
}

impl From<Option<Compaction>> for Claim {
    fn from(picked: Option<Compaction>) -> Claim {
        picked.map_or(Claim::Busy, Claim::Ready)
    }
}
