//! [`Pipeline`] tracks commit groups that are in the WAL but still being inserted into memtables.
//!
//! Under contention, the [leader](super::commit) only establishes the order, by assigning sequence numbers and
//! appending the group to the WAL. The inserts, which take most of the time, run on the writers' threads in parallel
//! with later leaders.
//!
//! **Invariants**, each with the planted bug that breaks it:
//!
//! 1. A group becomes visible only when it and all earlier groups are inserted completely
//!    (`visible_before_earlier_group`).
//! 2. A commit returns only when it is visible (`commit_returns_before_visible`).
//! 3. The leader drains the pipeline before it does anything but add a group (`leader_beside_inserts`). So no memtable
//!    is switched meanwhile, and transaction validation sees all earlier commits.
//!
//! **Checked by** `detects_planted_pipeline_bugs`.
//!
//! If a writer panics, the engine is poisoned, and no further group becomes visible.
//!
//! **Limits:** the leader does the inserts itself for groups with a range delete or transaction validation, for skip
//! list memtables, and for the first 64th of each memtable, before its filter is built.
//!
//! Source: Pebble `commit.go`.

use super::state::Core;
use crate::base::key::{SeqNum, Tag};
use crate::base::sorted_map::SortedMap;
use crate::base::{Result, report_panic};
use crate::lsm::config::knobs;
use crate::lsm::data::batch::WriteBatch;
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::memtable::PREFETCHED_TOGETHER_MAX;
use crate::lsm::versions::tree::Tree;
use aidb_env::planted;
use aidb_env::{Condvar, Mutex, hooks, threads};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Groups that have been logged but are not yet visible.
pub(in crate::lsm) struct Pipeline {
    groups: Mutex<Groups>,
    /// The last sequence numbers to have entered and left the pipeline.
    entered: AtomicU64,
    exited: AtomicU64,
    has_exited: Condvar,
}

#[derive(Default)]
struct Groups {
    /// The groups in the pipeline, oldest first.
    open: VecDeque<OpenGroup>,
    /// Whether a writer panicked while inserting.
    has_failed: bool,
}

struct OpenGroup {
    last: SeqNum,
    /// Number of threads still inserting this group.
    threads: usize,
}

impl Default for Pipeline {
    fn default() -> Pipeline {
        Pipeline {
            groups: Mutex::new(Groups::default()),
            entered: AtomicU64::new(0),
            exited: AtomicU64::new(0),
            has_exited: Condvar::default(),
        }
    }
}

impl Pipeline {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.entered.load(Ordering::Acquire) == self.exited.load(Ordering::Acquire)
    }

    /// Adds a group to be inserted by the given number of threads. Only the leader may call this.
    pub(super) fn enter(&self, ticket: &Ticket, threads: usize) {
        debug_assert!(threads > 0, "a commit group needs at least one thread");
        debug_assert!(self.entered.load(Ordering::Relaxed) <= ticket.last.0, "groups enter the pipeline in log order");

        self.groups.lock().open.push_back(OpenGroup { last: ticket.last, threads });
        self.entered.store(ticket.last.0, Ordering::Release);
    }

    /// Waits for every group now in the pipeline to finish.
    #[inline]
    pub(in crate::lsm) fn drain(&self) {
        planted!("leader_beside_inserts" => return);
        self.wait(self.entered.load(Ordering::Acquire));
    }

    /// Waits for the group ending at `last` to finish.
    #[inline]
    fn wait(&self, last: u64) {
        let has_exited = || self.exited.load(Ordering::Acquire) >= last;
        if has_exited() || threads::spin(has_exited) {
            return;
        }

        let mut groups = self.groups.lock();
        while !has_exited() {
            self.has_exited.wait(&mut groups);
        }
    }

    /// Calls `on_logged`, inserts this thread's share of a group, and waits until the whole group is visible. Each
    /// batch is paired with the sequence number that precedes it.
    pub(super) fn insert_share<'b>(
        &self,
        core: &Core,
        ticket: &Ticket,
        batches: impl Iterator<Item = (SeqNum, &'b WriteBatch)>,
        on_logged: Option<&mut dyn FnMut()>,
    ) -> Result<()> {
        let insert = || {
            if let Some(on_logged) = on_logged {
                on_logged();
            }
            hooks::race_point();
            for (before, batch) in batches {
                ticket.insert(core, before, batch);
            }
        };
        let on_panic = |panic: &str| {
            core.poison_after_panic("a writer", panic);
            self.groups.lock().has_failed = true;
            // The group must still leave the pipeline, or other threads would wait forever.
            self.end_share(core, ticket);
        };
        report_panic(insert, on_panic);
        self.end_share(core, ticket);

        planted!("commit_returns_before_visible" => return Ok(()));
        self.wait(ticket.last.0);
        core.wake_flusher();

        // A group leaves without becoming visible only after a panic, which has poisoned the engine.
        if core.visible() >= ticket.last { Ok(()) } else { core.check_running() }
    }

    /// Records that this thread has finished inserting, and publishes any complete groups at the front of the pipeline.
    fn end_share(&self, core: &Core, ticket: &Ticket) {
        let mut groups = self.groups.lock();
        let index = groups.open.binary_search_by_key(&ticket.last, |group| group.last).expect("the group has entered");
        groups.open[index].threads -= 1;
        if index > 0 {
            hooks::reached("lsm.insert_overtakes");
        }
        planted!("visible_before_earlier_group" => core.visible.store(ticket.last.0, Ordering::Release));

        let mut complete_up_to = None;
        while let Some(group) = groups.open.pop_front_if(|group| group.threads == 0) {
            complete_up_to = Some(group.last);
        }
        let Some(last) = complete_up_to else { return };

        // Publish first: a writer returns as soon as its group has left.
        if !groups.has_failed {
            core.visible.store(last.0, Ordering::Release);
        }
        self.exited.store(last.0, Ordering::Release);

        drop(groups);
        self.has_exited.notify_all();
    }
}

/// Returns true if a follower should be woken to insert `batch` itself, instead of the leader inserting it.
pub(super) fn follower_inserts(batch: &WriteBatch) -> bool {
    knobs::FOLLOWER_INSERT_OPERATIONS.is_reached(batch.len()) || knobs::FOLLOWER_INSERT_BYTES.is_reached(batch.bytes())
}

/// The inserting threads' handle to a group in the pipeline.
#[derive(Clone)]
pub(super) struct Ticket {
    last: SeqNum,
    /// The default keyspace is tracked apart from the others, so that most groups need no allocation.
    has_default: bool,
    others: SortedMap<u32, Arc<Tree>>,
}

impl Ticket {
    /// Creates a ticket, with no keyspaces yet, for the group ending at `last`.
    pub(super) fn new(last: SeqNum) -> Ticket {
        Ticket { last, has_default: false, others: SortedMap::new() }
    }

    /// Records that the group writes to `keyspace`, calling `tree` to look it up if necessary.
    pub(super) fn add_keyspace(&mut self, keyspace: u32, tree: impl FnOnce() -> Arc<Tree>) {
        if keyspace == DEFAULT_KEYSPACE {
            self.has_default = true;
        } else {
            self.others.entry(keyspace).or_insert_with(tree);
        }
    }

    /// Returns the sequence number of the group's last operation.
    pub(super) fn last(&self) -> SeqNum {
        self.last
    }

    pub(super) fn keyspaces(&self) -> impl Iterator<Item = u32> {
        let default = self.has_default.then_some(DEFAULT_KEYSPACE);
        default.into_iter().chain(self.others.keys().copied())
    }

    /// Inserts `batch`, numbering its operations from `seq + 1`.
    fn insert(&self, core: &Core, mut seq: SeqNum, batch: &WriteBatch) {
        let mut operations = batch.iter().peekable();
        // Insert consecutive entries for the same keyspace together, so that their cache misses overlap.
        let mut entries = [(&[][..], Tag::seek(seq), &[][..]); PREFETCHED_TOGETHER_MAX];

        while let Some(keyspace) = operations.peek().map(|next| next.keyspace) {
            let tree = self.others.get(&keyspace).unwrap_or(&core.tree);
            let mut len = 0;
            while let Some(operation) = operations.next_if(|next| len < entries.len() && next.keyspace == keyspace) {
                seq.0 += 1;
                entries[len] = (operation.key, Tag::new(seq, operation.kind), operation.value);
                len += 1;
            }

            tree.load().memtable.insert_shared(&entries[..len], &|| threads::relax());
            if tree.dead.is_watched() {
                for (key, tag, _) in &entries[..len] {
                    tree.dead.remove_key(key, tag.kind());
                }
            }
            hooks::yield_point();
        }
    }
}
