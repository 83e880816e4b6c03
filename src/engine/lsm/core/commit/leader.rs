//! [`Leader`]: the steps of a group commit that run under the leader's lock.
//!
//! 1. Check the leader's own commit.
//! 2. Make room: sleep if writes are [slowed down](crate::lsm::core::stall), and switch full memtables.
//! 3. Gather a group from the queue, and check its commits in order.
//! 4. Number the operations, and append them to the log as one record.
//! 5. Insert and publish them, or add the group to the pipeline, where writers insert in parallel.

use super::memtables::LeaderMemtables;
use super::queue::CommitGroup;
use super::{Batch, PendingCommit};
use crate::base::key::{SeqNum, ValueKind};
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, ErrorKind, Result};
use crate::log::{Append, FrameKind, Log, Lsn};
use crate::lsm::config::knobs;
use crate::lsm::config::options::Durability;
use crate::lsm::core::isolation::recent_commits::RecentCommits;
use crate::lsm::core::isolation::validation::Validation;
use crate::lsm::core::pipeline::{Ticket, follower_inserts};
use crate::lsm::core::stall;
use crate::lsm::core::state::Core;
use crate::lsm::core::write_throttle::WriteThrottle;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::{RECORD_HEADER_BYTES, record_header};
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::versions::tree::{CommitPosition, TreeState};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::atomic::Ordering;

/// The WAL thread is woken at least this many times per segment.
const LOG_WAKES_PER_SEGMENT: u64 = 16;

/// State that only the leader accesses.
pub(in crate::lsm) struct Leader {
    pub(in crate::lsm) memtables: LeaderMemtables,
    last_seq: SeqNum,
    recent: RecentCommits,
    throttle: WriteThrottle,
    /// The WAL position at which the WAL thread was last woken.
    log_woken_at: Lsn,
    /// Whether the last ingest's outcome is recorded in the MANIFEST.
    is_settled: bool,
    /// Counts down from [`knobs::CONTENDED_GROUPS`] after contention was last seen.
    contended_groups: u32,
}

/// A group that has been appended to the WAL.
pub(super) struct LoggedGroup {
    /// The last sequence number before the group.
    pub(super) before: SeqNum,
    /// The end of the group's WAL record.
    pub(super) lsn: Lsn,
    /// The pipeline ticket, or `None` if the group is already visible.
    pub(super) ticket: Option<Ticket>,
}

impl Leader {
    /// Creates the leader state, resuming after `last_seq` at the end of `log`. Unless `is_settled` is set, the first
    /// commit records the last ingest's outcome in the MANIFEST.
    pub(in crate::lsm) fn new(
        trees: &SortedMap<u32, TreeState>,
        log: &Log,
        last_seq: SeqNum,
        is_settled: bool,
    ) -> Leader {
        Leader {
            memtables: LeaderMemtables::new(trees),
            last_seq,
            recent: RecentCommits::new(last_seq, knobs::RECENT_BYTES_MAX.get()),
            throttle: WriteThrottle::default(),
            log_woken_at: log.end(),
            is_settled,
            contended_groups: 0,
        }
    }

    /// Returns the last sequence number assigned.
    pub(in crate::lsm) fn last_seq(&self) -> SeqNum {
        self.last_seq
    }

    /// Switches `keyspace` to a new memtable, stalling until there is room for another immutable one.
    pub(in crate::lsm) fn switch_memtable(&mut self, core: &Core, keyspace: u32) -> Result<()> {
        self.memtables.switch(core, keyspace, self.last_seq)
    }

    /// Switches the non-empty memtables in `keyspaces`, skipping any that would stall.
    pub(in crate::lsm) fn switch_without_waiting(&mut self, core: &Core, keyspaces: &[u32]) {
        self.memtables.switch_without_waiting(core, keyspaces, self.last_seq);
    }

    /// Switches the largest memtables if the active ones exceed their share of the memory budget. Never waits.
    pub(in crate::lsm) fn shrink_to_budget(&mut self, core: &Core) {
        self.memtables.shrink_to_budget(core, self.last_seq);
    }

    /// Measures the memtables, and switches them if they are too large for the disk. Never waits for a flush.
    pub(in crate::lsm) fn check_sizes(&mut self, core: &Core) {
        self.memtables.check_sizes(core, self.last_seq);
    }

    /// Records that an ingest ending at `seq` is in the WAL but not yet in the MANIFEST.
    pub(in crate::lsm) fn begin_ingest(&mut self, seq: SeqNum) {
        self.is_settled = false;
        planted!("ingest_sequence_reused" => return);
        self.last_seq = seq;
        self.recent.forget(seq);
    }

    /// Records that the last ingest's tables are now in the MANIFEST.
    pub(in crate::lsm) fn settle_ingest(&mut self) {
        self.is_settled = true;
    }

    /// Records the outcome of the last ingest in the MANIFEST, if it is not there yet. Must be called before anything
    /// else is appended to the WAL.
    ///
    /// # Errors
    /// Fails if the disk is still too full to write the edit.
    pub(in crate::lsm) fn resolve_last_ingest(&mut self, core: &Core) -> Result<()> {
        if !self.is_settled {
            let edit = VersionEdit { settled: Some(self.last_seq), ..VersionEdit::default() };
            core.commit_edit(&mut core.manifest.lock(), &edit, |_| {})?;
            self.is_settled = true;
        }
        Ok(())
    }

    /// Commits `leader_commit` together with the batches queued behind it. Returns the followers, which the caller must
    /// wake, and the result.
    ///
    /// Never inlined, so that profiles show the time spent under the commit lock.
    #[inline(never)]
    pub(super) fn lead_group(
        &mut self,
        core: &Core,
        leader_commit: &PendingCommit,
        is_contended: bool,
    ) -> (CommitGroup, Result<LoggedGroup>) {
        if is_contended || !core.pipeline.is_empty() {
            self.contended_groups = knobs::CONTENDED_GROUPS.get();
        } else {
            knobs::CONTENDED_GROUPS.record(self.contended_groups == 1);
            self.contended_groups = self.contended_groups.saturating_sub(1);
        }

        if let Err(error) = self.admit_leader(core, leader_commit) {
            return (CommitGroup::new(), Err(error));
        }

        if let Batch::Large(sorted) = &leader_commit.batch {
            // A large batch can only replace an empty memtable, so force a switch.
            self.memtables.mark_full(sorted.keyspace());
        }
        let room = match self.make_room(core, leader_commit.batch.bytes()) {
            Err(error) if self.may_overfill(core, &leader_commit.batch, &error) => Ok(()),
            room => room,
        };

        // Gather the group only now, so that it includes writers that arrived during a stall.
        let mut group = self.gather(core, leader_commit);
        self.admit_group(core, leader_commit, &mut group);

        let appended = match room {
            Ok(()) => self.commit_group(core, leader_commit, &group),
            Err(error) => Err(error),
        };
        (group, appended)
    }

    /// Validates the leader's commit, and records any new merge operators in the MANIFEST.
    fn admit_leader(&self, core: &Core, leader_commit: &PendingCommit) -> Result<()> {
        let validated = match &leader_commit.check {
            Some(check) => check.revalidate(core, &self.recent),
            None => Ok(()),
        };
        // If both checks fail, the batch error takes precedence.
        self.memtables.check(&leader_commit.batch)?;
        validated?;

        self.record_operators(core, &leader_commit.batch)
    }

    /// Records the merge operator in the MANIFEST for each keyspace that gets its first merge from `batch`.
    fn record_operators(&self, core: &Core, batch: &WriteBatch) -> Result<()> {
        for tree in self.memtables.merged_trees(batch) {
            if tree.merged_by().is_some() {
                continue;
            }

            let options = tree.options();
            let name = options.merge_operator.as_ref().expect("the leader checked the batch").name();
            core.check_running()?;

            let edit = TreeEdit { keyspace: tree.id, merge_operator: Some(name.to_owned()), ..TreeEdit::default() };
            let edit = VersionEdit { trees: vec![edit], ..VersionEdit::default() };
            core.commit_edit(&mut core.manifest.lock(), &edit, |_| tree.set_merged_by(name))?;
        }
        Ok(())
    }

    /// Applies write throttling, and switches memtables that are full or pin too much of the WAL.
    fn make_room(&mut self, core: &Core, bytes: usize) -> Result<()> {
        core.check_running()?;
        assert!(bytes <= BATCH_BYTES_MAX - RECORD_HEADER_BYTES, "an oversized batch was admitted");

        if let Some(delay) = self.throttle.take_delay(bytes) {
            stall::delay_commit(core, delay);
        }

        self.memtables.check_memory_and_disk(core, self.last_seq);
        self.memtables.switch_full(core, self.last_seq)
    }

    /// Returns true if `batch` may be inserted into a full memtable after switching it failed with `error`.
    fn may_overfill(&self, core: &Core, batch: &Batch, error: &Error) -> bool {
        // The batch is already in the caller's own log, so rejecting it would only delay it.
        let is_logged_by_caller = !core.options.wal && error.is_transient();
        let joins_memtable = !matches!(batch, Batch::Large(_));
        let frees_space = *error.kind() == ErrorKind::NoSpace && joins_memtable && deletes_ranges(batch);

        // Every memtable must be able to grow, because other batches may join the group.
        (is_logged_by_caller || frees_space) && self.memtables.can_grow()
    }

    /// Dequeues the batches to commit along with `leader_commit`. Stops at a batch that is invalid, needs a MANIFEST
    /// edit or is large. That batch's writer will lead a later group.
    fn gather(&self, core: &Core, leader_commit: &PendingCommit) -> CommitGroup {
        let mut group = CommitGroup::new();
        if !matches!(leader_commit.batch, Batch::Small(_)) {
            return group;
        }

        let mut bytes = leader_commit.batch.bytes();
        let mut queue = core.queue.lock();
        while let Some(batch) = queue.first_small_batch() {
            bytes = bytes.saturating_add(batch.bytes());
            if knobs::GROUP_BYTES_MAX.is_exceeded(bytes) || self.memtables.check(batch).is_err() {
                break;
            }

            let needs_manifest = self.memtables.merged_trees(batch).any(|tree| tree.merged_by().is_none());
            if needs_manifest {
                break;
            }
            queue.move_first_to(&mut group);
        }
        group
    }

    /// Validates each follower's commit against those ahead of it. Any that fail are removed from `group`, and their
    /// writers receive the error.
    fn admit_group(&self, core: &Core, leader_commit: &PendingCommit, group: &mut CommitGroup) {
        let mut admitted = 0;
        while let Some(commit) = group.get(admitted) {
            let validated = match &commit.check {
                Some(check) => self.validate(core, check, group.batches_after(leader_commit).take(1 + admitted)),
                None => Ok(()),
            };
            match validated {
                Ok(()) => admitted += 1,
                Err(error) => group.refuse(admitted, error),
            }
        }
    }

    /// Runs `check` against all commits so far, and against the `earlier` batches of its group.
    fn validate<'b>(
        &self,
        core: &Core,
        check: &Validation,
        earlier: impl Iterator<Item = &'b WriteBatch>,
    ) -> Result<()> {
        check.revalidate(core, &self.recent)?;
        check.against(core, earlier)
    }

    /// Appends a group to the log. Then inserts and publishes it, or adds it to the pipeline.
    fn commit_group(&mut self, core: &Core, leader_commit: &PendingCommit, group: &CommitGroup) -> Result<LoggedGroup> {
        debug_assert!(matches!(leader_commit.batch, Batch::Small(_)) || group.is_empty(), "a large batch has no group");
        let batches = || group.batches_after(leader_commit);
        let operations = || batches().flat_map(WriteBatch::iter);
        let count: u64 = batches().map(|batch| batch.len() as u64).sum();
        let bytes: u64 = batches().map(|batch| batch.bytes() as u64).sum();

        let before = self.last_seq;
        let last = SeqNum(before.0 + count);
        if last >= SeqNum::MAX {
            return Err(Error::invalid_argument("sequence numbers are exhausted"));
        }
        self.resolve_last_ingest(core)?;

        let is_plain = |commit: &PendingCommit| commit.check.is_none() && matches!(commit.batch, Batch::Small(_));
        let may_pipeline = self.contended_groups > 0 && group.commits_after(leader_commit).all(is_plain);
        let ticket = if may_pipeline { self.memtables.ticket(operations(), last) } else { None };
        if ticket.is_none() {
            core.pipeline.drain();
            // A pipelined writer may have panicked and left its group partly inserted.
            core.check_running()?;
            // Overlap the memtable cache misses with the WAL write.
            self.memtables.prefetch(operations());
        }

        let (begin, end) = append_record(core, SeqNum(before.0 + 1), count, leader_commit, group)?;
        if group.commits_after(leader_commit).any(|commit| commit.durability == Durability::Sync) {
            core.pending_syncs.register(before, end);
        }
        self.wake_log_thread(core, end);
        planted!("visible_before_batch_complete" => core.visible.store(last.0, Ordering::Release));

        let position = CommitPosition { lsn: begin, seq: before };
        if let Some(ticket) = &ticket {
            self.memtables.announce(ticket, position, bytes as usize);
        } else {
            let inserted = match &leader_commit.batch {
                // If the WAL is disabled and the disk is full, the switch may have failed. A large batch is then
                // inserted like any other.
                Batch::Large(sorted) if !self.memtables.has_entries(sorted.keyspace()) => {
                    self.memtables.install_sorted_batch(core, position, sorted)
                }
                Batch::Deletes(run) => self.memtables.attach_deletes(core, position, run),
                _ => self.memtables.insert_all(core, position, count, operations()),
            };
            assert_eq!(inserted, last, "every operation in the group has a sequence number");
            core.visible.store(last.0, Ordering::Release);
            core.wake_flusher();
        }
        self.last_seq = last;

        // Only transactions that are being validated need the recent keys.
        if core.checking.load(Ordering::Acquire) == 0 {
            self.recent.forget(last);
        } else {
            self.recent.note(before, operations());
        }

        if core.watches.is_active() {
            core.capture_changes(before, batches());
        }
        self.record_group(core, 1 + group.len() as u64, count, bytes);

        // Enter the pipeline last, because a panic after this point would leave the group there forever.
        if let Some(ticket) = &ticket {
            let inserting_followers = batches().skip(1).filter(|batch| follower_inserts(batch)).count();
            core.pipeline.enter(ticket, 1 + inserting_followers);
        }
        Ok(LoggedGroup { before, lsn: end, ticket })
    }

    /// Wakes the WAL thread if the log, which now ends at `end`, has grown enough since the last wakeup.
    fn wake_log_thread(&mut self, core: &Core, end: Lsn) {
        let step_bytes = knobs::LOG_WAKE_BYTES.get().min(core.options.wal_segment_bytes / LOG_WAKES_PER_SEGMENT);
        if knobs::LOG_WAKE_BYTES.record(end.0 - self.log_woken_at.0 >= step_bytes) {
            self.log_woken_at = end;
            core.log_thread.note_growth(core);
        }
    }

    /// Updates the write throttle, memory accounting and statistics for a group.
    fn record_group(&mut self, core: &Core, batches: u64, operations: u64, bytes: u64) {
        let rate = core.stall.rate(|| self.memtables.highest_fill());
        self.throttle.note(bytes, rate);
        self.memtables.note_written(core, operations, bytes);

        core.counters.write_groups.add_exclusive(1);
        core.counters.write_batches.add_exclusive(batches);
        core.counters.write_operations.add_exclusive(operations);
        core.counters.write_bytes.add_exclusive(bytes);
        if batches > 1 {
            hooks::reached("lsm.commit_group");
        }
    }
}

/// Appends one record for `leader_commit` and `group`, and returns its start and end. If the WAL is disabled, both are
/// the current end of the log.
fn append_record(
    core: &Core,
    first: SeqNum,
    operations: u64,
    leader_commit: &PendingCommit,
    group: &CommitGroup,
) -> Result<(Lsn, Lsn)> {
    if !core.options.wal {
        let (end, _) = core.log.position();
        return Ok((end, end));
    }

    let count = u32::try_from(operations).expect("an operation takes two bytes, and a group has less than 4 GiB");
    let header = record_header(first, count);

    // Avoid allocating when there are no followers.
    let leader_parts: [&[u8]; 2] = [&header, leader_commit.batch.encoded()];
    let mut all: Vec<&[u8]> = Vec::new();
    let parts = if group.is_empty() {
        &leader_parts[..]
    } else {
        all.extend(leader_parts);
        for batch in group.batches_after(leader_commit).skip(1) {
            all.push(batch.encoded());
        }
        &all[..]
    };

    let count = u16::try_from(count).unwrap_or(u16::MAX);
    let frame = Append { kind: FrameKind::Data, count, first_id: Some(first.0), tag: 0, parts };
    // Unless a commit asks for `Durability::Os`, the record can stay in the WAL buffer.
    let write_through = group.commits_after(leader_commit).any(|commit| commit.durability == Durability::Os);
    let append = || {
        let appended = if write_through { core.log.append_through(&frame) } else { core.log.append(&frame) };
        appended.map(|appended| (appended.lsn, appended.end))
    };

    let appended = match append() {
        Err(error) if *error.kind() == ErrorKind::NoSpace && deletes_ranges(&leader_commit.batch) => {
            core.space.with_reserve(append)
        }
        appended => appended,
    };
    core.check_log_result(appended)
}

/// Returns true if `batch` contains a range delete, and so will eventually free space.
fn deletes_ranges(batch: &WriteBatch) -> bool {
    batch.iter().any(|operation| operation.kind == ValueKind::RangeDelete)
}
