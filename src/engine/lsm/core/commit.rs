//! Group commit, which makes write batches visible and durable.
//!
//! Called by writers on their own threads; there is no writer thread.
//!
//! One writer at a time is the leader. It takes the batches queued behind its own, assigns sequence numbers, and
//! appends one WAL record for all of them. It then inserts them into the memtable, publishes the last sequence number,
//! hands leadership to the next writer in the queue, and wakes its group. Writers that asked for durability then wait
//! for the WAL sync without holding any lock, so that one sync serves them all. Readers see their group
//! only [after that sync](super::pending_syncs).
//!
//! Under contention, the leader hands off leadership before inserting, and its group goes through the
//! [`pipeline`](super::pipeline).
//!
//! - Sequence numbers, log order and memtable order are the same order.
//! - A group becomes visible atomically, because the visible sequence number advances once, after the last insert.
//! - Only the leader switches memtables. A group's writes to one keyspace go into one memtable, whatever
//!   their size.
//! - A commit may have preconditions, which are validated under the leader's lock, taking earlier commits in the group
//!   into account. If validation fails, that commit writes nothing.
//! - A batch of at least half a memtable's size becomes a memtable itself. Its writer sorts it before it waits for the
//!   leader, and it is committed without a group.
//! - A batch with thousands of point deletes is also sorted by its writer, and attached to the memtable as a
//!   [`DeleteRun`].
//! - If the log refuses an append, for example because the device is full, the group fails and nothing changes. If an
//!   append poisons the log, the engine is poisoned too: the log's end is unknown, and a later record would follow a
//!   gap.
//!
//! This file implements the writer's side of the protocol.
//!
//! | module | content |
//! |---|---|
//! | `queue` | writers waiting for the leader |
//! | `leader` | validating and logging a group under the leader's lock |
//! | `memtables` | inserting into and switching memtables |

mod leader;
mod memtables;
mod queue;

pub(in crate::lsm) use leader::Leader;
pub(in crate::lsm) use memtables::LeaderMemtable;
pub(super) use queue::CommitQueue;

use super::expiry_holds::ExpiryHold;
use super::isolation::reservations::Committer;
use super::isolation::validation::Validation;
use super::pipeline::follower_inserts;
use super::state::Core;
use crate::base::key::SeqNum;
use crate::base::{Result, report_panic};
use crate::log::Lsn;
use crate::lsm::config::options::Durability;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::data::memtable::{DeleteRun, SortedBatch};
use crate::lsm::metrics::timings::Timed;
use aidb_env::planted;
use aidb_env::{Mono, hooks};
use leader::LoggedGroup;
use queue::WriterTurn;
use std::ops::Deref;
use std::sync::Arc;

/// How error messages refer to the leader.
const LEADER: &str = "the group commit leader";

/// The position of a committed write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitInfo {
    /// The sequence number of the last operation. A snapshot at this number or a later one sees the write.
    pub seq: SeqNum,
    /// The end of the write in the log. The write is durable once [`DB::sync_to`](crate::DB::sync_to) has
    /// returned for this position.
    pub lsn: Lsn,
}

/// The operations to commit.
pub(in crate::lsm) enum Batch {
    Small(WriteBatch),
    /// A batch so large that it is sorted and installed as a memtable.
    Large(Arc<SortedBatch>),
    /// A batch whose point deletes are attached to the memtable.
    Deletes(Arc<DeleteRun>),
}

impl Deref for Batch {
    type Target = WriteBatch;

    fn deref(&self) -> &WriteBatch {
        match self {
            Batch::Small(batch) => batch,
            Batch::Large(sorted) => sorted.batch(),
            Batch::Deletes(run) => run.batch(),
        }
    }
}

/// A batch waiting to be committed.
pub(in crate::lsm) struct PendingCommit {
    pub(in crate::lsm) batch: Batch,
    pub(in crate::lsm) durability: Durability,
    /// A precondition that must hold for the commit to succeed.
    pub(in crate::lsm) check: Option<Box<Validation>>,
}

/// A commit that is visible to transactions but may not be durable yet.
pub(crate) struct VisibleCommit {
    info: CommitInfo,
    durability: Durability,
    started: Option<Mono>,
}

impl Core {
    /// Commits the batch and returns once it is as durable as requested.
    #[inline(never)]
    pub(in crate::lsm) fn commit(&self, commit: PendingCommit) -> Result<CommitInfo> {
        if commit.batch.is_empty() {
            commit.batch.check(&self.identity)?;
            self.persist(commit.durability)?;
            return Ok(CommitInfo { seq: self.readable(), lsn: self.log.end() });
        }

        let visible = self.begin_commit(commit, None)?;
        self.finish_commit(visible)
    }

    /// Commits a non-empty batch without waiting for the WAL sync.
    #[inline]
    pub(in crate::lsm) fn begin_commit(
        &self,
        commit: PendingCommit,
        on_logged: Option<&mut dyn FnMut()>,
    ) -> Result<VisibleCommit> {
        let durability = commit.durability;
        let started = self.timings.begin_commit(&self.env);
        let info = self.make_visible(commit, None, on_logged)?;
        Ok(VisibleCommit { info, durability, started })
    }

    /// Commits an empty batch without waiting for the WAL sync. Its only effect is to make earlier commits durable.
    pub(in crate::lsm) fn begin_empty_commit(&self, commit: PendingCommit) -> Result<VisibleCommit> {
        let durability = commit.durability;
        self.options.check_durability(durability)?;
        // It follows the commits that still await their sync, and is finished only when those are readable.
        let seq = self.visible();
        let CommitInfo { lsn, .. } =
            self.commit(PendingCommit { durability: durability.min(Durability::Os), ..commit })?;
        Ok(VisibleCommit { info: CommitInfo { seq, lsn }, durability, started: None })
    }

    /// Waits until `commit` is as durable as requested.
    #[inline]
    pub(in crate::lsm) fn finish_commit(&self, commit: VisibleCommit) -> Result<CommitInfo> {
        self.make_durable(commit.info, commit.durability)?;
        self.timings.end(&self.env, Timed::Commit, commit.started);
        Ok(commit.info)
    }

    /// Commits a non-empty batch, and returns once it is visible. On the pipelined path, `on_logged` may be called
    /// earlier, as soon as the batch is in the WAL and only a panic could fail it.
    pub(in crate::lsm) fn make_visible(
        &self,
        mut commit: PendingCommit,
        committer: Option<&mut Committer<'_>>,
        on_logged: Option<&mut dyn FnMut()>,
    ) -> Result<CommitInfo> {
        commit.batch.check(&self.identity)?;
        self.options.check_durability(commit.durability)?;
        self.check_writer()?;
        self.check_running()?;

        self.prepare_clock(commit.batch.expires(), || depends_on_time(&commit.batch))?;
        let is_timed = self.clock.is_used();
        let mut _pending_merge = None;
        if let Batch::Small(batch) = &mut commit.batch
            && is_timed
            && depends_on_time(batch)
        {
            _pending_merge = self.set_commit_time(batch)?;
        }

        // Sort before joining the queue, so that the sort does not delay other writers.
        if let Batch::Small(batch) = &mut commit.batch
            && DeleteRun::suits(batch, || batch.bytes() >= self.large_batch_bytes())
        {
            commit.batch = Batch::Deletes(Arc::new(DeleteRun::new(std::mem::take(batch))));
        }
        if let Batch::Small(batch) = &mut commit.batch
            && batch.bytes() >= self.large_batch_bytes()
        {
            commit.batch = match SortedBatch::new(std::mem::take(batch)) {
                Ok(sorted) => Batch::Large(Arc::new(sorted)),
                Err(batch) => Batch::Small(batch),
            };
        }

        let mut queue = self.queue.lock();
        if !queue.reservations.is_empty() {
            self.wait_for_reservations(&mut queue, &commit.batch, committer);
        }
        if !is_timed && !commit.batch.merged().is_empty() && self.clock.is_used() {
            // The engine's first value with a TTL may have been queued since the check above. These operands could be
            // merged onto it, so they need a timestamp after all.
            drop(queue);
            let mut batch = WriteBatch::clone(&commit.batch);
            _pending_merge = self.set_commit_time(&mut batch)?;
            commit.batch = Batch::Small(batch);
            queue = self.queue.lock();
        }

        if queue.try_lead() {
            drop(queue);
            // A caller that passes `on_logged` holds its own lock, so contention does not show up in this queue.
            let is_contended = on_logged.is_some();
            return self.lead(&commit, is_contended, on_logged);
        }

        let waiter = queue.enqueue(Some(commit));
        drop(queue);

        let commit = waiter.commit().expect("the writer has a batch");
        match waiter.wait() {
            WriterTurn::Lead => self.lead(commit, true, on_logged),
            WriterTurn::Insert { ticket, before, lsn } => {
                let share = std::iter::once((before, &*commit.batch));
                self.pipeline.insert_share(self, &ticket, share, on_logged)?;
                self.release_changes();
                Ok(CommitInfo { seq: last_seq_in(&commit.batch, before), lsn })
            }
            WriterTurn::Done(result) => result,
        }
    }

    /// Stores the current time in `batch`. If it has merge operands, the result must be kept until they are visible.
    fn set_commit_time(&self, batch: &mut WriteBatch) -> Result<Option<ExpiryHold<'_>>> {
        let pending = (!batch.merged().is_empty()).then(|| self.expiry_holds.register(self.clock.now(&self.env)));
        batch.set_time(self.clock.now(&self.env))?;
        Ok(pending)
    }

    /// Records the TTL clock in the MANIFEST if `batch` is the first to use it, or the first after a clock jump.
    #[inline]
    pub(in crate::lsm) fn prepare_clock(&self, expires: bool, depends_on_time: impl FnOnce() -> bool) -> Result<()> {
        if expires {
            self.clock.start(&self.env, |(clock, wall)| {
                let edit = VersionEdit { clock, wall, ..VersionEdit::default() };
                self.commit_edit(&mut self.manifest.lock(), &edit, |_| {})
            })?;
        }

        if self.clock.leap() > 0 && depends_on_time() {
            let (clock, wall) = self.clock.with_leap(&self.env);
            let edit = VersionEdit { clock, wall, ..VersionEdit::default() };
            self.commit_edit(&mut self.manifest.lock(), &edit, |_| self.clock.trust())?;
        }
        Ok(())
    }

    /// Returns the size at which a batch is installed as a memtable instead of being inserted into one.
    #[inline]
    fn large_batch_bytes(&self) -> usize {
        let share_bytes = self.budget().map_or(usize::MAX, |budget| budget.active_memtable_bytes() as usize);
        self.options.memtable_bytes.min(share_bytes) / 2
    }

    /// Commits a group starting with `leader_commit`, and wakes each follower.
    fn lead(
        &self,
        leader_commit: &PendingCommit,
        is_contended: bool,
        on_logged: Option<&mut dyn FnMut()>,
    ) -> Result<CommitInfo> {
        let (group, appended) =
            self.with_leadership(|| self.leader.lock().lead_group(self, leader_commit, is_contended));
        let LoggedGroup { before, lsn, ticket } = match appended {
            Ok(appended) => appended,
            Err(error) => {
                group.fail(&error);
                return Err(error);
            }
        };
        let seq = last_seq_in(&leader_commit.batch, before);

        let mut inserted = Ok(());
        if let Some(ticket) = ticket {
            // Wake these writers first, so that they insert in parallel with this thread.
            for member in group.members(seq) {
                if follower_inserts(member.batch) {
                    member.waiter.give_turn(WriterTurn::Insert { ticket: ticket.clone(), before: member.before, lsn });
                }
            }

            let followers = group.waiting_members(seq).map(|member| (member.before, member.batch));
            let share = std::iter::once((before, &*leader_commit.batch)).chain(followers);
            inserted = self.pipeline.insert_share(self, &ticket, share, on_logged);
        }

        for member in group.waiting_members(seq) {
            let info = CommitInfo { seq: last_seq_in(member.batch, member.before), lsn };
            member.waiter.give_turn(WriterTurn::Done(inserted.clone().map(|()| info)));
        }
        self.release_changes();
        inserted.map(|()| CommitInfo { seq, lsn })
    }

    /// Waits for the WAL sync if `durability` or an earlier commit requires it. The group commit has already satisfied
    /// the weaker modes.
    pub(in crate::lsm) fn make_durable(&self, info: CommitInfo, durability: Durability) -> Result<()> {
        if durability != Durability::Sync {
            planted!("commit_returns_before_readable" => return Ok(()));
            return self.await_readable(info.seq);
        }
        hooks::reached("lsm.commit_sync");
        self.sync_commits(info.lsn)
    }

    /// Syncs the WAL up to `lsn`, and releases the commits before it to readers and watchers.
    pub(in crate::lsm) fn sync_commits(&self, lsn: Lsn) -> Result<()> {
        let synced = self.check_log_result(self.log.sync_to(lsn));
        self.release_changes();
        synced
    }

    /// Makes everything committed so far as durable as requested.
    #[inline(never)]
    pub(in crate::lsm) fn persist(&self, durability: Durability) -> Result<()> {
        self.options.check_durability(durability)?;
        self.check_running()?;
        self.wake_flusher();

        match durability {
            Durability::Buffered => Ok(()),
            Durability::Os => self.check_log_result(self.log.write_out()),
            Durability::Sync => self.sync_commits(self.log.end()),
        }
    }

    /// Runs `action` as a leader without a group, after all earlier commits are inserted.
    pub(in crate::lsm) fn run_as_leader<T>(&self, action: impl FnOnce(&mut Leader) -> T) -> T {
        let mut queue = self.queue.lock();
        if queue.try_lead() {
            drop(queue);
        } else {
            let waiter = queue.enqueue(None);
            drop(queue);
            let turn = waiter.wait();
            assert!(matches!(turn, WriterTurn::Lead), "a writer without a batch joined a group");
        }

        self.pipeline.drain();
        let output = self.with_leadership(|| action(&mut self.leader.lock()));
        // The action may have synced the WAL or ended watches.
        self.release_changes();
        output
    }

    /// Like [`run_as_leader`](Self::run_as_leader), but returns `None` instead of waiting for the current leader.
    pub(super) fn try_run_as_leader<T>(&self, action: impl FnOnce(&mut Leader) -> T) -> Option<T> {
        if !self.queue.lock().try_lead() {
            return None;
        }

        self.pipeline.drain();
        Some(self.with_leadership(|| action(&mut self.leader.lock())))
    }

    /// Runs `body` as the leader and then hands off leadership, even if `body` panics.
    fn with_leadership<T>(&self, body: impl FnOnce() -> T) -> T {
        let on_panic = |panic: &str| {
            // Poison the engine first, so that the next leader commits nothing.
            self.poison_after_panic(LEADER, panic);
            self.step_down();
        };
        let output = report_panic(body, on_panic);
        self.step_down();
        output
    }

    fn step_down(&self) {
        let successor = self.queue.lock().take_successor();
        if let Some(successor) = successor {
            successor.give_turn(WriterTurn::Lead);
        }
    }
}

/// Returns true if `batch` has a TTL, or a merge operand that may apply to an expiring value. Both need the commit
/// time.
#[inline]
fn depends_on_time(batch: &WriteBatch) -> bool {
    batch.expires() || !batch.merged().is_empty()
}

/// Returns the last sequence number in `batch`, given that its first is `before + 1`.
fn last_seq_in(batch: &WriteBatch, before: SeqNum) -> SeqNum {
    SeqNum(before.0 + batch.len() as u64)
}
