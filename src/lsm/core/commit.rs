//! Commit: makes batches visible and durable.
//!
//! Called by writers on their own threads; there is no writer thread.
//!
//! One writer at a time is the leader. It takes the batches that wait behind its own, assigns sequence numbers, and appends one log record
//! for all of them. Then it inserts them into the memtable, publishes the last sequence number, passes leadership to the next writer in the
//! queue, and wakes its group. Afterwards each writer that requested durability waits for the sync of the log, outside every lock, so that
//! one sync serves all waiting writers.
//!
//! While writers compete, the leader passes leadership on before the inserts, and its group goes through the [`pipeline`](super::pipeline).
//!
//! - Sequence numbers, log order and memtable order are the same order.
//! - A reader sees a whole group or nothing of it: the visible number changes once, after the last insert.
//! - Only the leader switches memtables. The operations of a group for one keyspace go into one memtable, whatever their size.
//! - A commit may have a check of its preconditions. The check runs under the leader's lock and includes the earlier commits of its group.
//!   If it fails, nothing of the commit is written.
//! - A batch of at least half a memtable's size becomes a memtable itself. Its writer sorts it before it waits for the leader, and it is
//!   committed without a group.
//! - If the log refuses an append, for example because the device is full, the group fails and nothing changes. If an append poisons the
//!   log, the engine is poisoned too: the log's end is unknown, and a later record would follow a gap.
//!
//! Before the next group, full memtables are switched, and so are memtables of any keyspace that hold back too much of the log. The switch
//! waits while there are too many full memtables, also for the [budget](super::memory), or too many runs in level 0.
//! Long before that, each group sleeps in proportion to its
//! bytes and the debt, 10 ms at most, without reading a clock. The engine of a node leaves both to its owner: see `overdraft`.

use super::isolation::recent_commits::RecentCommits;
use super::isolation::validation::Validation;
use super::pipeline::Ticket;
use super::state::{Core, State, slow_rate};
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::limits::BATCH_BYTES_MAX;
use crate::base::{Error, ErrorKind, Result, report_panic};
use crate::env::{Condvar, Env, EnvCondvar, Mono, Mutex, MutexGuard};
use crate::log::{Append, FrameKind, Lsn};
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::{Operation, RECORD_HEADER_BYTES, record_header};
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::data::memtable::{AnyMemtable, EXPECTED_TOGETHER_MAX, SortedBatch};
use crate::lsm::parts::events::Event;
use crate::lsm::parts::options::{Durability, KeyspaceOptions};
use crate::lsm::parts::timings::Timed;
use crate::lsm::parts::write_throttle::WriteThrottle;
use crate::lsm::versions::tree::{ActiveMemtable, CommitPosition, Tree, TreeState};
use crate::planted;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The position of a committed write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitInfo {
    /// The sequence number of the last operation. A snapshot at this number or a later one sees the write.
    pub seq: SeqNum,
    /// The end of the write in the log. The write is durable once [`Engine::sync_to`](crate::Engine::sync_to) has returned for this position.
    pub lsn: Lsn,
}

/// Bytes of a group at which the leader takes no more batches.
const GROUP_BYTES_MAX: usize = 1 << 20;
/// Number of a group's keys that are announced to the memtables before the log is written.
const EXPECTED_MAX: usize = 64;
/// In a group with at least this many operations, the searches of the memtable are prefetched together.
const EXPECTED_TOGETHER_MIN: u64 = 4;
/// After writers have met, this many groups go through the pipeline. A lone writer is faster without it.
const CONTENDED_GROUPS: u32 = 64;
/// In the pipeline, a waiting writer inserts its own batch from this size on. The leader inserts a smaller one faster than that writer wakes.
const OWN_INSERT_OPERATIONS: u64 = 4;
const OWN_INSERT_BYTES: usize = 8 << 10;
/// The memory of an operation in a memtable beside its own bytes, about.
const OPERATION_BYTES: u64 = 48;
/// The name of the leader in errors.
const LEADER: &str = "the writer that led the others";
/// Bytes of log between two wake-ups of the log's thread.
const LOG_TELL_BYTES: u64 = 1 << 20;

/// Writers waiting for the leader.
pub(in crate::lsm) struct CommitQueue<E: Env> {
    leading: bool,
    waiting: VecDeque<Arc<Waiter<E>>>,
}

impl<E: Env> Default for CommitQueue<E> {
    fn default() -> CommitQueue<E> {
        CommitQueue { leading: false, waiting: VecDeque::new() }
    }
}

/// The operations of a commit.
pub(in crate::lsm) enum Batch {
    Small(WriteBatch),
    /// A batch that becomes a memtable itself.
    Large(Arc<SortedBatch>),
}

impl Deref for Batch {
    type Target = WriteBatch;

    fn deref(&self) -> &WriteBatch {
        match self {
            Batch::Small(batch) => batch,
            Batch::Large(sorted) => sorted.batch(),
        }
    }
}

/// A batch with its conditions.
pub(in crate::lsm) struct PendingCommit<E: Env> {
    pub(in crate::lsm) batch: Batch,
    pub(in crate::lsm) durability: Durability,
    /// The condition for the commit.
    pub(in crate::lsm) check: Option<Box<Validation<E>>>,
}

/// A commit that readers see, and whose writer has not waited for its sync yet.
pub(crate) struct VisibleCommit {
    info: CommitInfo,
    durability: Durability,
    begun: Option<Mono>,
}

/// One writer in the queue.
struct Waiter<E: Env> {
    /// `None` requests leadership without a group.
    commit: Option<PendingCommit<E>>,
    turn: Mutex<E, Turn<E>>,
    wake: Condvar<E>,
    /// The writer's turn has come; read without the lock.
    told: AtomicBool,
}

/// Writers whose batches the leader commits with its own. When the group is dropped, writers without a result get the error that the leader
/// has panicked.
struct Group<E: Env>(Vec<Arc<Waiter<E>>>);

impl<E: Env> Drop for Group<E> {
    fn drop(&mut self) {
        let untold = self.0.iter().filter(|waiter| !waiter.told.load(Ordering::Acquire));
        for waiter in untold {
            waiter.set(Turn::Done(Err(Error::panicked(LEADER, "see there"))));
        }
    }
}

enum Turn<E: Env> {
    Waiting,
    Lead,
    /// The log has the batch after this sequence number and up to this position, and its writer inserts it.
    Insert(Ticket<E>, SeqNum, Lsn),
    Done(Result<CommitInfo>),
}

/// A group that the log has.
struct Appended<E: Env> {
    /// The sequence number before it, and the end of its record.
    before: SeqNum,
    lsn: Lsn,
    /// `None` if it is visible already.
    ticket: Option<Ticket<E>>,
}

impl<E: Env> Waiter<E> {
    fn brought(&self) -> Option<&Batch> {
        self.commit.as_ref().map(|commit| &commit.batch)
    }

    fn batch(&self) -> Option<&WriteBatch> {
        self.brought().map(|batch| &**batch)
    }

    fn set(&self, turn: Turn<E>) {
        *self.turn.lock() = turn;
        self.told.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Blocks until this writer is the leader, or another leader has taken its batch.
    fn wait(&self, env: &E) -> Turn<E> {
        env.spin(|| self.told.load(Ordering::Acquire));
        let mut turn = self.turn.lock();
        while matches!(*turn, Turn::Waiting) {
            self.wake.wait(&mut turn);
        }
        std::mem::replace(&mut turn, Turn::Waiting)
    }
}

/// State that only the leader accesses.
pub(in crate::lsm) struct Leader<E: Env> {
    pub(in crate::lsm) trees: BTreeMap<u32, LeaderMemtable<E>>,
    /// Keyspaces whose memtable must be switched.
    pub(in crate::lsm) full: Vec<u32>,
    pub(in crate::lsm) last_seq: SeqNum,
    pub(in crate::lsm) recent: RecentCommits,
    pub(in crate::lsm) pace: WriteThrottle,
    /// Log position at the last wake-up of the log's thread.
    pub(in crate::lsm) told: Lsn,
    /// The MANIFEST records the outcome of the last ingest.
    pub(in crate::lsm) is_settled: bool,
    /// The groups that are left of [`CONTENDED_GROUPS`].
    pub(super) contended_groups: u32,
    /// The memory that commits have taken since the last check of memory and disk, about.
    pub(super) unchecked_bytes: u64,
}

/// The memtable of a keyspace, as the leader uses it.
pub(in crate::lsm) struct LeaderMemtable<E: Env> {
    pub(in crate::lsm) tree: Arc<Tree<E>>,
    pub(in crate::lsm) memtable: ActiveMemtable,
    /// Bytes at which it is full.
    pub(in crate::lsm) bytes_max: usize,
    /// The overrides of the keyspace.
    pub(in crate::lsm) own: KeyspaceOptions,
}

impl<E: Env> LeaderMemtable<E> {
    pub(in crate::lsm) fn new(state: &TreeState<E>) -> LeaderMemtable<E> {
        let bytes_max = state.tree.options().memtable_bytes;
        let own = KeyspaceOptions::default();
        LeaderMemtable { tree: Arc::clone(&state.tree), memtable: state.memtable.clone(), bytes_max, own }
    }

    /// Gives the keyspace its options, for data written from now on.
    pub(in crate::lsm) fn configure(&mut self, core: &Core<E>, own: KeyspaceOptions) {
        self.tree.configure(core.options_with(&own));
        self.bytes_max = self.tree.options().memtable_bytes;
        self.own = own;
    }

    fn is_full(&self) -> bool {
        self.memtable.entries.bytes() >= self.bytes_max
    }
}

impl<E: Env> Leader<E> {
    /// Fails if `batch` writes to a dropped keyspace, or merges in one that cannot.
    fn check(&self, batch: &WriteBatch) -> Result<()> {
        if !batch.keyspaces().iter().all(|keyspace| self.trees.contains_key(keyspace)) {
            return Err(Error::invalid_argument("the batch writes to a keyspace that was dropped"));
        }
        for tree in self.merged(batch) {
            tree.check_merges()?;
        }
        Ok(())
    }

    /// Returns the keyspaces in which `batch` merges.
    fn merged<'a>(&'a self, batch: &'a WriteBatch) -> impl Iterator<Item = &'a Arc<Tree<E>>> {
        batch.merged().iter().filter_map(|keyspace| self.trees.get(keyspace)).map(|writing| &writing.tree)
    }
}

impl<E: Env> Core<E> {
    /// Commits the batch and returns once it is as durable as requested.
    #[inline(never)]
    pub(in crate::lsm) fn commit(&self, commit: PendingCommit<E>) -> Result<CommitInfo> {
        let durability = commit.durability;
        if commit.batch.is_empty() {
            commit.batch.check(&self.identity)?;
            self.persist(durability)?;
            return Ok(CommitInfo { seq: self.visible(), lsn: self.log.end() });
        }
        self.finish_commit(self.begin_commit(commit, None)?)
    }

    /// Commits a batch that is not empty, without waiting for its sync.
    #[inline]
    pub(in crate::lsm) fn begin_commit(
        &self,
        commit: PendingCommit<E>,
        ordered: Option<&mut dyn FnMut()>,
    ) -> Result<VisibleCommit> {
        let durability = commit.durability;
        let begun = self.timings.begin_commit(&self.env);
        Ok(VisibleCommit { info: self.make_visible(commit, ordered)?, durability, begun })
    }

    /// Waits until `commit` is as durable as requested.
    #[inline]
    pub(in crate::lsm) fn finish_commit(&self, commit: VisibleCommit) -> Result<CommitInfo> {
        self.make_durable(commit.info, commit.durability)?;
        self.timings.end(&self.env, Timed::Commit, commit.begun);
        Ok(commit.info)
    }

    /// Commits a batch that is not empty, and returns once every reader sees it. If the batch goes through the pipeline, `ordered` may be
    /// called before: the log then has it, and only a panic can still fail it.
    pub(in crate::lsm) fn make_visible(
        &self,
        mut commit: PendingCommit<E>,
        ordered: Option<&mut dyn FnMut()>,
    ) -> Result<CommitInfo> {
        commit.batch.check(&self.identity)?;
        self.options.check_durability(commit.durability)?;
        self.check_caller()?;
        self.check_running()?;
        if commit.batch.expires() {
            self.clock.start(&self.env, |(clock, wall)| {
                let edit = VersionEdit { clock, wall, ..VersionEdit::default() };
                self.commit_edit(&mut self.manifest.lock(), &edit, |_| {})
            })?;
        }

        if self.clock.leap() > 0 && (commit.batch.expires() || !commit.batch.merged().is_empty()) {
            let (clock, wall) = self.clock.with_leap(&self.env);
            let edit = VersionEdit { clock, wall, ..VersionEdit::default() };
            self.commit_edit(&mut self.manifest.lock(), &edit, |_| self.clock.trust())?;
        }

        let is_timed = self.clock.is_used();
        if let Batch::Small(batch) = &mut commit.batch {
            if is_timed && (batch.expires() || !batch.merged().is_empty()) {
                batch.set_time(self.clock.now(&self.env))?;
            }
            let share = self.budget().map_or(usize::MAX, |budget| budget.active_memtable_bytes() as usize);
            if batch.bytes() >= self.options.memtable_bytes.min(share) / 2 {
                let sorted = SortedBatch::new(std::mem::take(batch));
                commit.batch = sorted.map_or_else(Batch::Small, |sorted| Batch::Large(Arc::new(sorted)));
            }
        }

        let mut queue = self.queue.lock();
        if !is_timed && !commit.batch.merged().is_empty() && self.clock.is_used() {
            // The engine's first expiring value may be in the queue by now, and below these operands. They need their commit time.
            drop(queue);
            let mut batch = WriteBatch::clone(&commit.batch);
            batch.set_time(self.clock.now(&self.env))?;
            commit.batch = Batch::Small(batch);
            queue = self.queue.lock();
        }

        if queue.leading {
            let waiter = enqueue(&mut queue, Some(commit));
            drop(queue);
            let commit = waiter.commit.as_ref().expect("it came with a batch");
            match waiter.wait(&self.env) {
                Turn::Waiting => unreachable!("the wait has ended"),
                Turn::Lead => self.lead(commit, true, ordered),
                Turn::Insert(ticket, before, lsn) => {
                    self.insert_share(&ticket, std::iter::once((before, &*commit.batch)), ordered)?;
                    Ok(CommitInfo { seq: last_of(&commit.batch, before), lsn })
                }
                Turn::Done(result) => result,
            }
        } else {
            queue.leading = true;
            drop(queue);
            // A caller that asks for `ordered` holds up other writers by a lock of its own.
            self.lead(&commit, ordered.is_some(), ordered)
        }
    }

    /// Waits for the sync of a commit, if one was requested. Its group has done everything else.
    pub(in crate::lsm) fn make_durable(&self, info: CommitInfo, durability: Durability) -> Result<()> {
        if durability != Durability::Sync {
            return Ok(());
        }
        self.env.reached("lsm.commit_sync");
        self.check_log_result(self.log.sync_to(info.lsn))
    }

    /// Makes everything committed so far as durable as requested.
    #[inline(never)]
    pub(in crate::lsm) fn persist(&self, durability: Durability) -> Result<()> {
        self.options.check_durability(durability)?;
        self.check_running()?;
        self.stir();
        match durability {
            Durability::Buffered => Ok(()),
            Durability::Os => self.check_log_result(self.log.write_out()),
            Durability::Sync => self.check_log_result(self.log.sync_to(self.log.end())),
        }
    }

    /// Runs `action` as a leader without a group.
    pub(in crate::lsm) fn run_as_leader<T>(&self, action: impl FnOnce(&mut Leader<E>) -> T) -> T {
        let mut queue = self.queue.lock();
        if queue.leading {
            let waiter = enqueue(&mut queue, None);
            drop(queue);
            assert!(matches!(waiter.wait(&self.env), Turn::Lead), "a writer without a batch joined a group");
        } else {
            queue.leading = true;
            drop(queue);
        }
        self.pipeline.drain(&self.env);
        self.leading(|| action(&mut self.leader.lock()))
    }

    /// Runs `body` as the leader, and passes leadership on in every case.
    fn leading<T>(&self, body: impl FnOnce() -> T) -> T {
        let died = |panic: &str| {
            self.poison_after_panic(LEADER, panic);
            self.step_down();
        };
        let done = report_panic(body, died);
        self.step_down();
        done
    }

    /// As [`run_as_leader`](Self::run_as_leader), but returns `None` at once if there is a leader.
    pub(super) fn try_run_as_leader<T>(&self, action: impl FnOnce(&mut Leader<E>) -> T) -> Option<T> {
        let was_leading = std::mem::replace(&mut self.queue.lock().leading, true);
        if was_leading {
            return None;
        }
        self.pipeline.drain(&self.env);
        Some(self.leading(|| action(&mut self.leader.lock())))
    }

    /// Commits a group that begins with `own`.
    fn lead(
        &self,
        own: &PendingCommit<E>,
        is_contended: bool,
        ordered: Option<&mut dyn FnMut()>,
    ) -> Result<CommitInfo> {
        let (group, appended) = self.leading(|| self.lead_group(own, is_contended));
        let Appended { before, lsn, ticket } = appended.inspect_err(|error| {
            for waiter in &group.0 {
                waiter.set(Turn::Done(Err(error.clone())));
            }
        })?;
        let seq = last_of(&own.batch, before);
        let others = group.0.iter().scan(seq, |seq, waiter| {
            let batch = waiter.batch().expect("a group is of batches");
            Some((waiter, std::mem::replace(seq, last_of(batch, *seq)), batch))
        });
        let untold = others.clone().filter(|(waiter, ..)| !waiter.told.load(Ordering::Relaxed));
        let inserted = ticket.map_or(Ok(()), |ticket| {
            for (waiter, before, _) in others.filter(|(.., batch)| self.is_inserted_by_its_writer(batch)) {
                waiter.set(Turn::Insert(ticket.clone(), before, lsn));
            }
            let small = untold.clone().map(|(_, before, batch)| (before, batch));
            self.insert_share(&ticket, std::iter::once((before, &*own.batch)).chain(small), ordered)
        });
        for (waiter, before, batch) in untold {
            waiter.set(Turn::Done(inserted.clone().map(|()| CommitInfo { seq: last_of(batch, before), lsn })));
        }
        inserted.map(|()| CommitInfo { seq, lsn })
    }

    fn is_inserted_by_its_writer(&self, batch: &WriteBatch) -> bool {
        batch.len() as u64 >= self.env.limit("lsm.own_insert", OWN_INSERT_OPERATIONS)
            || batch.bytes() >= OWN_INSERT_BYTES
    }

    /// Returns the other writers of the group, and the result of [`commit_group`](Self::commit_group).
    ///
    /// This is all the work under the commit lock, so profiles name it.
    #[inline(never)]
    fn lead_group(&self, own: &PendingCommit<E>, is_contended: bool) -> (Group<E>, Result<Appended<E>>) {
        let mut leader = self.leader.lock();
        leader.contended_groups = match is_contended || !self.pipeline.is_empty() {
            true => CONTENDED_GROUPS,
            false => leader.contended_groups.saturating_sub(1),
        };
        let check = own.check.as_ref().map_or(Ok(()), |check| check.run_last(self, &leader.recent));
        let checked = leader.check(&own.batch).and(check);
        if let Err(error) = checked.and_then(|()| self.note_operators(&leader, &own.batch)) {
            return (Group(Vec::new()), Err(error));
        }

        if let Batch::Large(sorted) = &own.batch {
            leader.full.push(sorted.keyspace());
        }
        let ready = self.make_room(&mut leader, own.batch.bytes());

        // A batch with range deletes frees space, so it may make the memtable longer than allowed. Every memtable must be able to grow,
        // because other batches may join the group.
        let can_grow = || leader.trees.values().all(|writing| writing.memtable.entries.can_grow());
        let is_way_out = || matches!(&own.batch, Batch::Small(batch) if deletes_ranges(batch)) && can_grow();

        // The caller's own log already has this batch, so a refusal would only delay it.
        let must_grow = |error: &Error| !self.options.wal && error.is_transient() && can_grow();
        let ready =
            ready.or_else(|error| match must_grow(&error) || *error.kind() == ErrorKind::NoSpace && is_way_out() {
                true => Ok(()),
                false => Err(error),
            });

        // Gather the group after waiting for space, when most writers have joined.
        let mut group = self.gather(&leader, own);
        self.admit(&leader, own, &mut group);
        let committed = ready.and_then(|()| self.commit_group(&mut leader, own, &group.0));
        (group, committed)
    }

    /// Records the merge operator durably in the MANIFEST for keyspaces in which `batch` is the first to merge.
    fn note_operators(&self, leader: &Leader<E>, batch: &WriteBatch) -> Result<()> {
        for tree in leader.merged(batch).filter(|tree| tree.merged_by().is_none()) {
            let options = tree.options();
            let name = options.merge_operator.as_ref().expect("the leader checked the batch").name();
            self.check_running()?;
            let edit = TreeEdit { keyspace: tree.id, merge_operator: Some(name.to_owned()), ..TreeEdit::default() };
            let edit = VersionEdit { trees: vec![edit], ..VersionEdit::default() };
            self.commit_edit(&mut self.manifest.lock(), &edit, |_| tree.set_merged_by(name))?;
        }
        Ok(())
    }

    /// Takes the batches that are committed with `own`. Batches that will be refused, that need the MANIFEST, or that become a memtable
    /// themselves stay in the queue and lead later.
    fn gather(&self, leader: &Leader<E>, own: &PendingCommit<E>) -> Group<E> {
        let mut group = Group(Vec::new());
        if matches!(own.batch, Batch::Large(_)) {
            return group;
        }

        let mut bytes = own.batch.bytes();
        let mut queue = self.queue.lock();
        while let Some(Some(Batch::Small(batch))) = queue.waiting.front().map(|waiter| waiter.brought()) {
            bytes = bytes.saturating_add(batch.bytes());
            let goes = || leader.check(batch).is_ok() && leader.merged(batch).all(|tree| tree.merged_by().is_some());
            if bytes > GROUP_BYTES_MAX || !goes() {
                break;
            }
            group.0.extend(queue.waiting.pop_front());
        }
        group
    }

    /// Removes the commits from `group` whose checks fail after `own` and the earlier commits, in this order. Their writers get the error.
    fn admit(&self, leader: &Leader<E>, own: &PendingCommit<E>, group: &mut Group<E>) {
        let mut count = 0;
        while let Some(waiter) = group.0.get(count) {
            let check = waiter.commit.as_ref().and_then(|commit| commit.check.as_ref());
            let holds = check.map_or(Ok(()), |check| {
                check.run_last(self, &leader.recent)?;
                let admitted = group.0[..count].iter().filter_map(|first| first.batch());
                check.against(self, std::iter::once(&*own.batch).chain(admitted))
            });
            match holds {
                Ok(()) => count += 1,
                Err(error) => group.0.remove(count).set(Turn::Done(Err(error))),
            }
        }
    }

    fn step_down(&self) {
        let mut queue = self.queue.lock();
        match queue.waiting.pop_front() {
            Some(next) => {
                drop(queue);
                next.set(Turn::Lead);
            }
            None => queue.leading = false,
        }
    }

    /// Appends a group to the log. Then inserts and publishes it, or adds it to the pipeline.
    fn commit_group(
        &self,
        leader: &mut Leader<E>,
        own: &PendingCommit<E>,
        group: &[Arc<Waiter<E>>],
    ) -> Result<Appended<E>> {
        let commits = || std::iter::once(own).chain(group.iter().filter_map(|waiter| waiter.commit.as_ref()));
        let batches = || commits().map(|commit| &*commit.batch);
        let operations: u64 = batches().map(|batch| batch.len() as u64).sum();
        let bytes: u64 = batches().map(|batch| batch.bytes() as u64).sum();
        let before = leader.last_seq;
        let first = SeqNum(before.0 + 1);
        let last = SeqNum(before.0 + operations);
        if last >= SeqNum::MAX {
            return Err(Error::invalid_argument("sequence numbers are used up"));
        }

        self.resolve_last_ingest(leader)?;
        let is_plain = |commit: &PendingCommit<E>| commit.check.is_none() && matches!(commit.batch, Batch::Small(_));
        let is_shared = leader.contended_groups > 0 && commits().all(is_plain);
        let ticket = if is_shared { Ticket::new(leader, batches(), last) } else { None };
        if ticket.is_none() {
            self.pipeline.drain(&self.env);
            self.check_running()?;
            // The memtables prefetch these keys while the log is written.
            for operation in batches().flat_map(WriteBatch::iter).take(EXPECTED_MAX) {
                if let Some(writing) = leader.trees.get(&operation.keyspace) {
                    writing.memtable.entries.expect(operation.key);
                }
            }
        }

        let through = commits().any(|commit| commit.durability == Durability::Os);
        let (begin, lsn) = self.append_record(first, operations, &own.batch, group, through)?;
        self.tell_log_thread(leader, lsn);
        planted!(self.env, "visible_before_batch_complete" => self.visible.store(last.0, Ordering::Release));
        let position = CommitPosition { lsn: begin, seq: before };
        if let Some(ticket) = &ticket {
            ticket.announce(leader, position, bytes as usize);
        } else {
            // Without a log and without space, a large batch joins the memtable that could not be switched.
            let is_empty = |keyspace| leader.trees.get(&keyspace).is_some_and(|of| of.memtable.entries.is_empty());
            let seq = match &own.batch {
                Batch::Large(sorted) if is_empty(sorted.keyspace()) => self.take_in(leader, position, sorted),
                _ => self.insert_all(leader, position, operations, batches().flat_map(WriteBatch::iter)),
            };
            assert_eq!(seq, last, "every operation of the group has its number");
            self.visible.store(last.0, Ordering::Release);
            self.stir();
        }

        leader.last_seq = last;
        if self.checking.load(Ordering::Acquire) == 0 {
            leader.recent.forget(last);
        } else {
            leader.recent.note(before, batches().flat_map(WriteBatch::iter));
        }

        self.count_group(leader, 1 + group.len() as u64, operations, bytes);
        if let Some(ticket) = &ticket {
            // This comes last: after a panic of the leader, nobody would insert the group.
            let others = batches().skip(1).filter(|batch| self.is_inserted_by_its_writer(batch)).count();
            self.pipeline.enter(ticket, 1 + others);
        }
        Ok(Appended { before, lsn, ticket })
    }

    fn count_group(&self, leader: &mut Leader<E>, batches: u64, operations: u64, bytes: u64) {
        let rate = self.rate(leader);
        leader.pace.note(bytes, rate);
        leader.unchecked_bytes += bytes + operations * OPERATION_BYTES;
        self.counters.write_groups.add_alone(1);
        self.counters.write_batches.add_alone(batches);
        self.counters.write_operations.add_alone(operations);
        self.counters.write_bytes.add_alone(bytes);
        if batches > 1 {
            self.env.reached("lsm.commit_group");
        }
    }

    /// Wakes the log's thread from time to time, as the log grows to `end`.
    fn tell_log_thread(&self, leader: &mut Leader<E>, end: Lsn) {
        if end.0 - leader.told.0 >= LOG_TELL_BYTES.min(self.options.wal_segment_bytes / 16) {
            leader.told = end;
            self.state.lock().log_grown = true;
            self.log_work.notify_all();
        }
    }

    /// Inserts `count` operations, which the log has from `position` on, and returns the sequence number of the last one.
    fn insert_all<'a>(
        &self,
        leader: &mut Leader<E>,
        position: CommitPosition,
        count: u64,
        operations: impl Iterator<Item = Operation<'a>> + Clone,
    ) -> SeqNum {
        let Leader { trees, full, .. } = leader;
        let mut seq = position.seq;
        let mut current: Option<(u32, &LeaderMemtable<E>)> = None;
        let mut ahead = operations.clone();
        for (number, operation) in operations.enumerate() {
            seq.0 += 1;
            let writing = match current {
                Some((keyspace, writing)) if keyspace == operation.keyspace => writing,
                _ => {
                    let writing = trees.get(&operation.keyspace).expect("the leader checked the batch");
                    writing.memtable.begin_at(position);
                    writing.tree.dead.announce(SeqNum(position.seq.0 + count));
                    current = Some((operation.keyspace, writing));
                    writing
                }
            };

            if count >= EXPECTED_TOGETHER_MIN && number % EXPECTED_TOGETHER_MAX == 0 {
                let next =
                    ahead.by_ref().take(EXPECTED_TOGETHER_MAX).filter(|next| next.keyspace == operation.keyspace);
                writing.memtable.entries.expect_all(next.map(|next| next.key));
            }

            let tag = Tag::new(seq, operation.kind);
            writing.memtable.entries.insert(operation.key, tag, operation.value);
            if writing.tree.dead.is_watched() {
                writing.tree.dead.remove_key(operation.key, operation.kind);
            }

            let ends = operation.kind == ValueKind::RangeDelete && self.switches_after_range_delete(operation.keyspace);
            if (ends || writing.is_full()) && full.last() != Some(&operation.keyspace) {
                full.push(operation.keyspace);
            }
            self.env.yield_point();
        }
        seq
    }

    /// Replaces the empty memtable by `sorted`, which the log has from `position` on. Returns the sequence number of its last operation.
    fn take_in(&self, leader: &mut Leader<E>, position: CommitPosition, sorted: &Arc<SortedBatch>) -> SeqNum {
        self.env.reached("lsm.large_batch");
        sorted.number(position.seq);
        let keyspace = sorted.keyspace();
        let writing = leader.trees.get_mut(&keyspace).expect("the leader checked the batch");
        let memtable = ActiveMemtable::of(AnyMemtable::of_batch::<E>(Arc::clone(sorted)));
        memtable.begin_at(position);
        let seq = SeqNum(position.seq.0 + sorted.batch().len() as u64);
        writing.tree.dead.announce(seq);
        writing.tree.dead.forget();
        let mut state = self.state.lock();
        let changed = state.trees.get_mut(&keyspace).expect("the leader writes what is there");
        assert!(changed.memtable.entries.is_empty(), "a batch takes the place of a memtable with entries");
        changed.memtable = memtable.clone();
        writing.memtable = memtable;
        self.publish(&mut state, keyspace);
        leader.full.push(keyspace);
        seq
    }

    /// Returns the start and end of the group's record. The record is written `through` to the operating system at once, or stays in the
    /// log's buffer. Without a log all records have the position of its end.
    fn append_record(
        &self,
        first: SeqNum,
        operations: u64,
        own: &WriteBatch,
        group: &[Arc<Waiter<E>>],
        through: bool,
    ) -> Result<(Lsn, Lsn)> {
        if !self.options.wal {
            let (end, _) = self.log.position();
            return Ok((end, end));
        }

        let count = u32::try_from(operations).expect("an operation takes two bytes, and a group has less than 4 GiB");
        let header = record_header(first, count);
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        let append = |parts: &[&[u8]]| {
            let append = Append { kind: FrameKind::Data, count, first_id: Some(first.0), tag: 0, parts };
            let appended = if through { self.log.append_through(&append) } else { self.log.append(&append) };
            appended.map(|appended| (appended.lsn, appended.end))
        };
        let alone: [&[u8]; 2] = [&header, own.encoded()];
        let mut all: Vec<&[u8]> = Vec::new();
        if !group.is_empty() {
            all.extend(alone);
            all.extend(group.iter().filter_map(|waiter| waiter.batch()).map(WriteBatch::encoded));
        }

        let parts = if all.is_empty() { &alone[..] } else { &all };
        let appended = match append(parts) {
            Err(error) if *error.kind() == ErrorKind::NoSpace && deletes_ranges(own) => {
                self.space.with_reserve(|| append(parts))
            }
            appended => appended,
        };
        self.check_log_result(appended)
    }

    /// Slows the writer down, and switches memtables that are full or hold back too much of the log.
    fn make_room(&self, leader: &mut Leader<E>, bytes: usize) -> Result<()> {
        self.check_running()?;
        assert!(bytes <= BATCH_BYTES_MAX - RECORD_HEADER_BYTES, "a batch over its limit was let through");
        self.slow_down(leader);
        self.check_memory_and_disk(leader);
        if leader.full.is_empty() {
            return Ok(());
        }

        self.pipeline.drain(&self.env);
        self.find_laggards(leader);
        while let Some(keyspace) = leader.full.last().copied() {
            if leader.trees.get(&keyspace).is_some_and(|writing| !writing.memtable.entries.is_empty()) {
                self.switch_memtable(leader, keyspace)?;
            }
            leader.full.retain(|full| *full != keyspace);
        }
        Ok(())
    }

    /// Marks keyspaces for a switch whose memtable holds back too much of the log.
    fn find_laggards(&self, leader: &mut Leader<E>) {
        for keyspace in self.laggards(leader) {
            if !leader.full.contains(&keyspace) {
                self.env.reached("lsm.flush_for_log");
                leader.full.push(keyspace);
            }
        }
    }

    /// Returns the current rate limit for writes in bytes per second; 0 means no limit.
    fn rate(&self, leader: &Leader<E>) -> u64 {
        let rate = self.pressure.bytes_per_second.load(Ordering::Relaxed);
        if !self.pressure.last_memtable.load(Ordering::Relaxed) {
            return rate;
        }
        let fill = |writing: &LeaderMemtable<E>| writing.memtable.entries.bytes() as f64 / writing.bytes_max as f64;
        let full = leader.trees.values().map(fill).fold(0.0, f64::max);
        match (rate, slow_rate(2.0 * full - 1.0)) {
            (rate, 0) | (0, rate) => rate,
            (rate, by_memtable) => rate.min(by_memtable),
        }
    }

    fn slow_down(&self, leader: &mut Leader<E>) {
        if let Some(delay) = leader.pace.take_delay() {
            self.env.reached("lsm.write_delay");
            self.counters.stall_delays.add(1);
            self.counters.stall_delay_nanos.add(delay.as_nanos() as u64);
            self.timings.note(Timed::Stall, delay);
            if !self.pass_delay_on(delay) {
                self.env.sleep(delay);
            }
        }
    }

    /// Replaces the leader's memtable of `keyspace` by an empty one, once another full memtable is allowed.
    pub(in crate::lsm) fn switch_memtable(&self, leader: &mut Leader<E>, keyspace: u32) -> Result<()> {
        let end = self.end_of(leader);
        let mut state = self.state.lock();
        if !(self.has_room(&state, keyspace) || self.is_way_out(&state, keyspace) || self.overdraw(&state, keyspace)) {
            state = self.wait_for_room(state, keyspace)?;
        }
        self.put_empty_memtable(leader, end, keyspace, state);
        Ok(())
    }

    /// Returns the position after all commits.
    pub(super) fn end_of(&self, leader: &Leader<E>) -> CommitPosition {
        CommitPosition { lsn: self.log.position().0, seq: leader.last_seq }
    }

    /// Replaces the leader's memtable of `keyspace`, which has entries, by an empty one. The last commit ends at `end`.
    pub(super) fn put_empty_memtable(
        &self,
        leader: &mut Leader<E>,
        end: CommitPosition,
        keyspace: u32,
        mut state: MutexGuard<'_, E, State<E>>,
    ) {
        let writing = leader.trees.get_mut(&keyspace).expect("the leader writes it");
        let memtable = ActiveMemtable::new(&self.env, self.options.memtable, writing.bytes_max);
        memtable.entries.use_pool(&self.chunks);
        let full = std::mem::replace(&mut writing.memtable, memtable.clone());
        let changed = state.trees.get_mut(&keyspace).expect("the leader writes what is there");
        assert!(full.entries.is(&changed.memtable.entries), "the leader writes what readers see");
        let full = full.into_full(end);
        let active_bytes = self.memory.active_memtable_bytes.load(Ordering::Relaxed);
        let active_bytes = active_bytes.saturating_sub(full.memtable.bytes() as u64);
        self.memory.active_memtable_bytes.store(active_bytes, Ordering::Relaxed);
        assert!(changed.immutables.back().is_none_or(|before| before.end <= full.end), "log positions grow");
        changed.immutables.push_back(Arc::new(full));
        changed.tree.dead.forget_unused();
        changed.memtable = memtable;
        self.publish(&mut state, keyspace);
        self.work.notify_all();
    }

    pub(in crate::lsm) fn has_room(&self, state: &State<E>, keyspace: u32) -> bool {
        let of = state.trees.get(&keyspace).expect("only a leader drops a keyspace");
        !self.awaits_flush(state, of) && self.takes_more_runs(of)
    }

    fn awaits_flush(&self, state: &State<E>, tree: &TreeState<E>) -> bool {
        tree.immutables.len() >= self.options.immutable_memtables_max || !self.takes_full_memtable(state, tree)
    }

    pub(super) fn takes_more_runs(&self, tree: &TreeState<E>) -> bool {
        tree.version.runs().len() < self.options.l0_stall_files || self.cache.damage().awaits_copy()
    }

    /// Returns the failure that keeps background work from making room in `keyspace`.
    pub(super) fn obstacle<'s>(&self, state: &'s State<E>, keyspace: u32) -> Option<&'s Error> {
        let flushes_stuck = state.trees.get(&keyspace).is_some_and(|of| self.awaits_flush(state, of));
        let failed = if flushes_stuck { &state.flush_error } else { state.compaction_failure(keyspace) };
        state.poisoned.as_ref().or(failed.as_ref())
    }

    pub(super) fn note_end_of_stall(&self, begun: Mono) {
        let stopped = self.env.now().since(begun);
        self.counters.stall_stop_nanos.add(stopped.as_nanos() as u64);
        self.timings.note(Timed::Stall, stopped);
        self.events.tell(|| Event::StallEnded { duration: stopped });
    }

    #[cold]
    fn wait_for_room<'a>(
        &'a self,
        mut state: MutexGuard<'a, E, State<E>>,
        keyspace: u32,
    ) -> Result<MutexGuard<'a, E, State<E>>> {
        self.env.reached("lsm.write_stop");
        self.counters.stall_stops.add(1);
        self.events.tell(|| Event::StallBegun);
        let begun = self.env.now();

        // The cause of an earlier failure may be gone, so retry once for this writer.
        state.flush_error = None;
        state.compaction_error = None;
        state.stopped += 1;
        self.pressure.stopped.store(state.stopped, Ordering::Relaxed);
        self.work.notify_all();
        let result = loop {
            if self.has_room(&state, keyspace) {
                break Ok(());
            }
            if let Err(error) = self.check_open() {
                break Err(error);
            }
            if let Some(error) = self.obstacle(&state, keyspace) {
                break Err(error.clone());
            }
            self.progress.wait(&mut state);
        };

        state.stopped -= 1;
        self.pressure.stopped.store(state.stopped, Ordering::Relaxed);
        self.note_end_of_stall(begun);
        result.map(|()| state)
    }
}

/// Returns the sequence number of the last operation of `batch`, which follows `before`.
fn last_of(batch: &WriteBatch, before: SeqNum) -> SeqNum {
    SeqNum(before.0 + batch.len() as u64)
}

/// Returns true if `batch` deletes ranges, which frees space later.
fn deletes_ranges(batch: &WriteBatch) -> bool {
    batch.iter().any(|operation| operation.kind == ValueKind::RangeDelete)
}

fn enqueue<E: Env>(queue: &mut CommitQueue<E>, commit: Option<PendingCommit<E>>) -> Arc<Waiter<E>> {
    let turn = Mutex::<E, _>::new(Turn::Waiting);
    let wake = Condvar::<E>::default();
    let waiter = Arc::new(Waiter { commit, turn, wake, told: AtomicBool::new(false) });
    queue.waiting.push_back(Arc::clone(&waiter));
    waiter
}
