//! Consistent cuts: a causally consistent snapshot across all groups, for backups.
//!
//! Each group has its own log, and no clock orders entries across logs, so a backup appends a marker entry to each:
//!
//! ```text
//! backup node    want_cut -> asks every group's leader -> all marked in time: release_replies -> snapshots
//! each leader    mark_cut: holds the group's replies, stages the marker, and answers once it has committed
//! each replica   applies up to the marker, takes a snapshot if this node wants one, then applies the rest
//! ```
//!
//! **D15: no reply that follows a cut is sent until all groups are marked.** Suppose that a client observes a write
//! that is missing from the backup. By then every log has its marker, so the client's own later writes are not in the
//! backup either. The caller aborts unless all groups are marked within [`MARK_TIME`]. Replies are held until they are
//! released or the longer [`HOLD_TIME`] expires. A new leader applies the marker before it serves, and holds replies
//! from then on.
//!
//! **A cut marks each log once.** The request may reach a new leader after the replies were released. A second marker
//! would then capture a later state. A leader therefore does not repeat its group's most recent cut, and a replica
//! keeps its first snapshot.
//!
//! Several nodes can take backups concurrently, each with its own cut. An unclaimed snapshot is dropped after
//! [`KEEP_TIME`], or sooner if it could delay a repair.
//!
//! **The marker entry** writes the cut ID to a fixed key, so every release applies it as an ordinary write.
//!
//! **Tripped by** `cluster_moment_not_held` and `cluster_moment_in_batch`.

use super::Node;
use crate::raft::{Confirmation, OnConfirmed};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::store::Store;
use aidb_env::planted;
use aidb_env::{Env, Mono, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Deadline for marking all groups, measured from the first request.
pub const MARK_TIME: Duration = Duration::from_millis(150);
/// How long replies may be held. Each leader starts this timer after the [`MARK_TIME`] timer has started.
pub const HOLD_TIME: Duration = Duration::from_millis(200);
/// How long a node keeps a cut's snapshots for the node taking the backup.
pub const KEEP_TIME: Duration = Duration::from_secs(60);
/// How long a node with corrupt tables keeps snapshots. This is shorter because a snapshot pins those tables, and the
/// backup may already have failed on them.
const CORRUPT_SNAPSHOT_RETENTION: Duration = Duration::from_secs(5);
const _: () = assert!(HOLD_TIME.as_millis() > MARK_TIME.as_millis());

/// A random cut ID, chosen by the node taking the backup.
pub type CutId = [u8; 16];

/// The cuts that a node takes part in, shared by all of its groups.
pub(super) struct Cuts {
    env: Env,
    /// Whether any replies are held. Readable without the lock.
    any_held: AtomicBool,
    state: Mutex<State>,
}

/// A cut's snapshots, keyed by group.
type Snapshots = SortedMap<usize, Arc<dyn Store>>;

struct State {
    /// The hold deadline for each group and cut.
    held: SortedMap<(usize, CutId), Mono>,
    /// The last cut whose replies were released.
    released: Option<CutId>,
    /// The cuts that this node takes snapshots for, each with its expiry time and the snapshots so far.
    wanted: SortedMap<CutId, (Mono, Snapshots)>,
}

impl Cuts {
    pub(super) fn new(env: Env) -> Cuts {
        let state = State { held: SortedMap::new(), released: None, wanted: SortedMap::new() };
        Cuts { env, any_held: AtomicBool::new(false), state: Mutex::new(state) }
    }

    fn hold(&self, group: usize, id: CutId) {
        let mut state = self.state.lock();
        if state.released != Some(id) {
            state.held.insert((group, id), self.env.now().after(HOLD_TIME));
            self.any_held.store(true, Ordering::Release);
        }
    }

    fn release(&self, should_release: impl Fn((usize, CutId), Mono) -> bool) {
        let mut state = self.state.lock();
        state.held.retain(|held, deadline| !should_release(*held, *deadline));
        self.any_held.store(!state.held.is_empty(), Ordering::Release);
    }

    /// Registers interest in cut `id`, so that each group is snapshotted when it reaches the marker.
    pub(super) fn want(&self, id: CutId) {
        self.state.lock().wanted.insert(id, (self.env.now().after(KEEP_TIME), SortedMap::new()));
    }

    /// Removes and returns the group's snapshot, if any.
    pub(super) fn take(&self, id: CutId, group: usize) -> Option<Arc<dyn Store>> {
        self.state.lock().wanted.get_mut(&id)?.1.remove(&group)
    }

    /// Records that this replica has applied a cut's marker and nothing after it. `is_leader` is true if this replica
    /// proposed the marker.
    pub(super) fn reached(&self, group: usize, id: CutId, is_leader: bool, freeze: impl FnOnce() -> Arc<dyn Store>) {
        if let Some((_, snapshots)) = self.state.lock().wanted.get_mut(&id) {
            snapshots.entry(group).or_insert_with(freeze);
        }
        if !is_leader {
            self.hold(group, id);
        }
    }
}

/// Tracks a cut's markers until each has committed or failed.
struct PendingMarkers {
    remaining: usize,
    marked: Vec<usize>,
    done: Option<Box<dyn FnOnce(Vec<usize>) + Send>>,
}

impl PendingMarkers {
    fn complete_one(&mut self, marked: Option<usize>) {
        self.remaining -= 1;
        self.marked.extend(marked);
        if self.remaining == 0
            && let Some(done) = self.done.take()
        {
            done(std::mem::take(&mut self.marked));
        }
    }
}

impl Node {
    fn cuts(&self) -> &Cuts {
        &self.store(0).cuts
    }

    /// Asks this node to snapshot each of its groups at cut `id`.
    pub fn want_cut(&self, id: CutId) {
        self.cuts().want(id);
    }

    /// Takes ownership of a group's snapshot, once this node has applied the cut there.
    pub fn take_cut(&self, id: CutId, group: usize) -> Option<Arc<dyn Store>> {
        self.cuts().take(id, group)
    }

    /// Drops an abandoned cut's snapshots.
    pub fn forget_cut(&self, id: CutId) {
        self.cuts().state.lock().wanted.remove(&id);
    }

    /// Drops expired, unclaimed snapshots. Call it periodically.
    pub fn forget_old_cuts(&self) {
        let now = self.cuts().env.now();
        let is_corrupt = !self.engine().damaged_tables().is_empty();
        let retention_reduction = if is_corrupt { KEEP_TIME - CORRUPT_SNAPSHOT_RETENTION } else { Duration::ZERO };
        self.cuts().state.lock().wanted.retain(|_, (deadline, _)| now.after(retention_reduction) < *deadline);
    }

    /// Marks a cut in each group that this node leads, and holds their replies. `done` receives the groups in which the
    /// marker committed. It may run on a Raft worker thread and must not block.
    pub fn mark_cut(&self, id: CutId, done: impl FnOnce(Vec<usize>) + Send + 'static) {
        let led: Vec<_> = (0..self.groups()).filter_map(|group| Some((group, self.lead(group)?))).collect();
        let pending = PendingMarkers { remaining: led.len() + 1, marked: Vec::new(), done: Some(Box::new(done)) };
        let pending = Arc::new(Mutex::new(pending));
        for (group, lead) in led {
            // Hold replies first, so that any write after the marker finds them held.
            self.cuts().hold(group, id);
            if !self.store(group).stage_cut(lead, &id) {
                // The replies stay held: an earlier leader may have marked the group.
                pending.lock().complete_one(None);
                continue;
            }
            let pending = pending.clone();
            let on_confirmed: OnConfirmed = Box::new(move |outcome| {
                pending.lock().complete_one((outcome == Confirmation::Reached).then_some(group))
            });
            self.ask(group, lead, on_confirmed);
        }
        pending.lock().complete_one(None);
    }

    /// Releases the replies held for a cut, once all groups are marked or the cut is aborted.
    pub fn release_replies(&self, id: CutId) {
        self.cuts().state.lock().released = Some(id);
        self.cuts().release(|(_, held), _| held == id);
    }

    /// Returns the deadline until which a group's replies are held, or `None` if they may be sent.
    pub fn holds_replies(&self, group: usize) -> Option<Mono> {
        let cuts = self.cuts();
        planted!("cluster_moment_not_held" => return None);
        if !cuts.any_held.load(Ordering::Acquire) {
            return None;
        }
        let now = cuts.env.now();
        cuts.release(|_, deadline| deadline <= now);
        cuts.state.lock().held.iter().filter(|((held, _), _)| *held == group).map(|(_, deadline)| *deadline).max()
    }
}
