//! [`Pipeline`]: groups of commits that the log has, and that their writers still insert into the memtables.
//!
//! While writers compete, the [leader](super::commit) only fixes the order: it numbers a group and appends it to the log. The inserts take
//! most of the time, and run on the writers' threads beside the next leaders.
//!
//! **Invariants**, each with the planted bug that breaks it:
//!
//! 1. A group becomes visible only when it and all earlier groups are inserted completely (`visible_before_earlier_group`).
//! 2. A commit returns only when it is visible (`commit_returns_before_visible`).
//! 3. The leader drains the pipeline before it does anything but add a group (`leader_beside_inserts`). So no memtable is switched
//!    meanwhile, and the check of a transaction sees all earlier commits.
//!
//! If a writer panics, the engine is poisoned, and no further group becomes visible.
//!
//! **Limits:** the leader itself inserts a group with a range delete or a transaction's check, or for a skip list. It also inserts the first
//! 64th of each memtable, which has no filter yet.
//!
//! Source: Pebble `commit.go`.

use super::commit::Leader;
use super::state::Core;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::{Result, report_panic};
use crate::env::{Condvar, Env, EnvCondvar, Mutex};
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::memtable::EXPECTED_TOGETHER_MAX;
use crate::lsm::versions::tree::{CommitPosition, Tree};
use crate::planted;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The groups between the log and their readers.
pub(in crate::lsm) struct Pipeline<E: Env> {
    groups: Mutex<E, Groups>,
    /// The last sequence numbers of the newest group that has entered, and that has left.
    entered: AtomicU64,
    left: AtomicU64,
    has_left: Condvar<E>,
}

#[derive(Default)]
struct Groups {
    /// The last sequence number of each group, oldest first, and the number of threads that still insert it.
    open: VecDeque<(SeqNum, usize)>,
    has_failed: bool,
}

impl<E: Env> Default for Pipeline<E> {
    fn default() -> Pipeline<E> {
        let (groups, entered, left, has_left) = Default::default();
        Pipeline { groups, entered, left, has_left }
    }
}

/// A group in the pipeline, as its inserting threads know it.
#[derive(Clone)]
pub(super) struct Ticket<E: Env> {
    last: SeqNum,
    /// The keyspaces that it writes. Most groups have only the default one, and allocate nothing.
    has_default: bool,
    others: BTreeMap<u32, Arc<Tree<E>>>,
}

impl<E: Env> Ticket<E> {
    /// Returns the ticket of a group that ends at `last`, or `None` if the leader has to insert it.
    pub(in crate::lsm) fn new<'b>(
        leader: &Leader<E>,
        batches: impl Iterator<Item = &'b WriteBatch>,
        last: SeqNum,
    ) -> Option<Ticket<E>> {
        let mut ticket = Ticket { last, has_default: false, others: BTreeMap::new() };
        for operation in batches.flat_map(WriteBatch::iter) {
            match (operation.kind, operation.keyspace) {
                (ValueKind::RangeDelete, _) => return None,
                (_, DEFAULT_KEYSPACE) => ticket.has_default = true,
                (_, other) => _ = ticket.others.entry(other).or_insert_with(|| Arc::clone(&leader.trees[&other].tree)),
            }
        }
        let is_sharable = ticket.keyspaces().all(|keyspace| leader.trees[&keyspace].memtable.entries.is_sharable());
        is_sharable.then_some(ticket)
    }

    fn keyspaces(&self) -> impl Iterator<Item = u32> {
        self.has_default.then_some(DEFAULT_KEYSPACE).into_iter().chain(self.others.keys().copied())
    }

    /// Prepares the memtables for the group, whose `bytes` the log has from `position` on.
    pub(in crate::lsm) fn announce(&self, leader: &mut Leader<E>, position: CommitPosition, bytes: usize) {
        for keyspace in self.keyspaces() {
            let writing = &leader.trees[&keyspace];
            writing.memtable.begin_at(position);
            writing.tree.dead.announce(self.last);
            // A group of several keyspaces is counted once it is inserted.
            let coming = if self.keyspaces().nth(1).is_none() { bytes } else { 0 };
            if writing.memtable.entries.bytes() + coming >= writing.bytes_max && leader.full.last() != Some(&keyspace) {
                leader.full.push(keyspace);
            }
        }
    }
}

impl<E: Env> Pipeline<E> {
    #[inline]
    pub(in crate::lsm) fn is_empty(&self) -> bool {
        self.entered.load(Ordering::Acquire) == self.left.load(Ordering::Acquire)
    }

    /// Adds a group that `threads` will insert. The leader calls it.
    pub(super) fn enter(&self, ticket: &Ticket<E>, threads: usize) {
        self.groups.lock().open.push_back((ticket.last, threads));
        self.entered.store(ticket.last.0, Ordering::Release);
    }

    /// Waits until the groups that have entered so far have left.
    #[inline]
    pub(in crate::lsm) fn drain(&self, env: &E) {
        planted!(env, "leader_beside_inserts" => return);
        self.wait(env, self.entered.load(Ordering::Acquire));
    }

    /// Waits until the group that ends at `last` has left.
    #[inline]
    fn wait(&self, env: &E, last: u64) {
        let has_left = || self.left.load(Ordering::Acquire) >= last;
        if !has_left() && !env.spin(has_left) {
            let mut groups = self.groups.lock();
            while !has_left() {
                self.has_left.wait(&mut groups);
            }
        }
    }
}

impl<E: Env> Core<E> {
    /// Calls `ordered`, inserts this thread's `batches` of a group, and waits until the group is visible. Each batch comes with the sequence
    /// number before it.
    pub(super) fn insert_share<'b>(
        &self,
        ticket: &Ticket<E>,
        batches: impl Iterator<Item = (SeqNum, &'b WriteBatch)>,
        ordered: Option<&mut dyn FnMut()>,
    ) -> Result<()> {
        let insert = || {
            if let Some(ordered) = ordered {
                ordered();
            }
            self.env.race_point();
            for (before, batch) in batches {
                self.insert_batch(ticket, before, batch);
            }
        };

        report_panic(insert, |panic| {
            self.poison_after_panic("a writer", panic);
            self.pipeline.groups.lock().has_failed = true;
            self.end_share(ticket);
        });
        self.end_share(ticket);
        planted!(self.env, "commit_returns_before_visible" => return Ok(()));
        self.pipeline.wait(&self.env, ticket.last.0);
        self.stir();
        if self.visible() >= ticket.last { Ok(()) } else { self.check_running() }
    }

    fn insert_batch(&self, ticket: &Ticket<E>, mut seq: SeqNum, batch: &WriteBatch) {
        let mut operations = batch.iter().peekable();
        let mut lot = [(&[][..], Tag::seek(seq), &[][..]); EXPECTED_TOGETHER_MAX];
        while let Some(keyspace) = operations.peek().map(|next| next.keyspace) {
            let tree = ticket.others.get(&keyspace).unwrap_or(&self.tree);
            let mut len = 0;
            while let Some(operation) = operations.next_if(|next| len < lot.len() && next.keyspace == keyspace) {
                seq.0 += 1;
                lot[len] = (operation.key, Tag::new(seq, operation.kind), operation.value);
                len += 1;
            }

            tree.load(&self.env).memtable.insert_shared(&lot[..len], &|| self.env.relax());
            if tree.dead.is_watched() {
                for (key, tag, _) in &lot[..len] {
                    tree.dead.remove_key(key, tag.kind());
                }
            }
            self.env.yield_point();
        }
    }

    /// Records that one thread of a group has finished, and publishes the oldest groups if they are complete.
    fn end_share(&self, ticket: &Ticket<E>) {
        let mut groups = self.pipeline.groups.lock();
        let at = groups.open.binary_search_by_key(&ticket.last, |(last, _)| *last).expect("the group has entered");
        groups.open[at].1 -= 1;
        if at > 0 {
            self.env.reached("lsm.insert_overtakes");
        }

        planted!(self.env, "visible_before_earlier_group" => self.visible.store(ticket.last.0, Ordering::Release));
        let complete = std::iter::from_fn(|| groups.open.pop_front_if(|(_, threads)| *threads == 0));
        let Some((last, _)) = complete.last() else { return };
        if !groups.has_failed {
            self.visible.store(last.0, Ordering::Release);
        }

        self.pipeline.left.store(last.0, Ordering::Release);
        drop(groups);
        self.pipeline.has_left.notify_all();
    }
}
