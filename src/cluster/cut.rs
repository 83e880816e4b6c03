//! Consistent cuts: one state of all groups, for a backup.
//!
//! Each group has its own log, and no clock compares them. So a backup puts an entry into each log, which divides it:
//!
//! ```text
//! the node that saves   want_cut -> asks the leaders of all groups -> all are marked in time: release_replies -> snapshots
//! a leader              mark_cut: holds back the replies of the group, then stages the entry; answers once that has committed
//! every replica         applies the entries up to it, takes a snapshot if this node wants one, and applies the others
//! ```
//!
//! **D15: no reply behind a cut leaves before all groups have theirs.** So whoever saw a write that the backup lacks has learned of it when
//! all logs were divided already, and what it wrote afterwards is not in the backup either. The caller gives up unless all groups are marked
//! within [`MARK_TIME`]. Replies are held for [`HOLD_TIME`], which is longer, or until they are released. Another leader of the group has
//! applied the entry before it leads, and holds replies from then on.
//!
//! **A cut divides a log once.** The question may reach a later leader after the replies have left, and a second entry would be a later
//! state. So a leader does not mark the cut that its group has last, and a replica keeps the first snapshot.
//!
//! Several nodes may save at the same time, each with a cut of its own. A snapshot that nobody takes is dropped after [`KEEP_TIME`],
//! and sooner if it may hold up a repair.
//!
//! **The entry** puts the cut's number at one key, which every released program applies as any other.
//!
//! **Tripped by** `cluster_moment_not_held` and `cluster_moment_in_batch`.

use super::Node;
use crate::command::store::Store;
use crate::env::{Env, Mono, Mutex};
use crate::planted;
use crate::raft::{Confirmation, OnConfirmed};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time in which all groups have to be marked, from the first question on.
pub const MARK_TIME: Duration = Duration::from_millis(150);
/// The longest time for which replies are held. It begins later than [`MARK_TIME`] at each leader.
pub const HOLD_TIME: Duration = Duration::from_millis(200);
/// How long a node keeps the snapshots of a cut for the one that saves.
pub const KEEP_TIME: Duration = Duration::from_secs(60);
/// The same at a node with damage. A snapshot keeps the damaged tables on the disk, and the node that saves may have failed for them.
const KEEP_TIME_WITH_DAMAGE: Duration = Duration::from_secs(5);
const _: () = assert!(HOLD_TIME.as_millis() > MARK_TIME.as_millis());

/// The number of a cut, drawn by the node that saves.
pub type CutId = [u8; 16];

/// The cuts that a node takes part in, shared by all of its groups.
pub(super) struct Cuts<E: Env> {
    env: E,
    /// Whether any replies are held, to be asked without the lock.
    holds: AtomicBool,
    state: Mutex<E, State>,
}

/// The snapshots of a cut, by group.
type Snapshots = BTreeMap<usize, Arc<dyn Store>>;

struct State {
    /// The groups whose replies are held, each with a cut, and the end of the time.
    held: BTreeMap<(usize, CutId), Mono>,
    /// The last cut whose replies were released.
    released: Option<CutId>,
    /// The cuts at which this node takes snapshots, each with the end of its time and the snapshots so far.
    wanted: BTreeMap<CutId, (Mono, Snapshots)>,
}

impl<E: Env> Cuts<E> {
    pub(super) fn new(env: E) -> Cuts<E> {
        let state = State { held: BTreeMap::new(), released: None, wanted: BTreeMap::new() };
        Cuts { env, holds: AtomicBool::new(false), state: Mutex::<E, _>::new(state) }
    }

    fn hold(&self, group: usize, id: CutId) {
        let mut state = self.state.lock();
        if state.released != Some(id) {
            state.held.insert((group, id), self.env.now().after(HOLD_TIME));
            self.holds.store(true, Ordering::Release);
        }
    }

    fn release(&self, of: impl Fn((usize, CutId), Mono) -> bool) {
        let mut state = self.state.lock();
        state.held.retain(|held, until| !of(*held, *until));
        self.holds.store(!state.held.is_empty(), Ordering::Release);
    }

    /// Takes snapshots at the cut `id` from now on.
    pub(super) fn want(&self, id: CutId) {
        self.state.lock().wanted.insert(id, (self.env.now().after(KEEP_TIME), BTreeMap::new()));
    }

    /// Removes the snapshot of a group, if there is one.
    pub(super) fn take(&self, id: CutId, group: usize) -> Option<Arc<dyn Store>> {
        self.state.lock().wanted.get_mut(&id)?.1.remove(&group)
    }

    /// Records that this replica has applied the entry of a cut, and nothing behind it. `leads` tells whether it had marked it.
    pub(super) fn reached(&self, group: usize, id: CutId, leads: bool, freeze: impl FnOnce() -> Arc<dyn Store>) {
        if let Some((_, taken)) = self.state.lock().wanted.get_mut(&id) {
            taken.entry(group).or_insert_with(freeze);
        }
        if !leads {
            self.hold(group, id);
        }
    }
}

/// The groups in which a leader marks a cut.
struct Marking {
    left: usize,
    marked: Vec<usize>,
    done: Option<Box<dyn FnOnce(Vec<usize>) + Send>>,
}

impl Marking {
    fn end_one(&mut self, marked: Option<usize>) {
        self.left -= 1;
        self.marked.extend(marked);
        if self.left == 0
            && let Some(done) = self.done.take()
        {
            done(std::mem::take(&mut self.marked));
        }
    }
}

impl<E: Env> Node<E> {
    fn cuts(&self) -> &Cuts<E> {
        &self.store(0).cuts
    }

    /// Makes this node take a snapshot of each of its groups at the cut `id`.
    pub fn want_cut(&self, id: CutId) {
        self.cuts().want(id);
    }

    /// Returns the snapshot of a group, once this node has applied the cut there. The caller then has it alone.
    pub fn take_cut(&self, id: CutId, group: usize) -> Option<Arc<dyn Store>> {
        self.cuts().take(id, group)
    }

    /// Drops the snapshots of a cut that nobody will take.
    pub fn forget_cut(&self, id: CutId) {
        self.cuts().state.lock().wanted.remove(&id);
    }

    /// Drops the snapshots that nobody has taken in time. Call it now and then.
    pub fn forget_old_cuts(&self) {
        let now = self.cuts().env.now();
        let has_damage = !self.engine().damaged_tables().is_empty();
        let earlier = if has_damage { KEEP_TIME - KEEP_TIME_WITH_DAMAGE } else { Duration::ZERO };
        self.cuts().state.lock().wanted.retain(|_, (until, _)| now.after(earlier) < *until);
    }

    /// Marks a cut in each group that this node leads, and holds back their replies. `done` gets the groups in which it has committed. It
    /// may run on the thread of the rounds, and must not block.
    pub fn mark_cut(&self, id: CutId, done: impl FnOnce(Vec<usize>) + Send + 'static) {
        let led: Vec<_> = (0..self.groups()).filter_map(|group| Some((group, self.lead(group)?))).collect();
        let marking = Marking { left: led.len() + 1, marked: Vec::new(), done: Some(Box::new(done)) };
        let marking = Arc::new(Mutex::<E, _>::new(marking));
        for (group, lead) in led {
            // A write behind the entry finds its replies held, since this comes first.
            self.cuts().hold(group, id);
            if !self.store(group).stage_cut(lead, &id) {
                // The replies stay held: an earlier leader may have marked the group.
                marking.lock().end_one(None);
                continue;
            }
            let marking = marking.clone();
            let answer: OnConfirmed =
                Box::new(move |outcome| marking.lock().end_one((outcome == Confirmation::Reached).then_some(group)));
            self.ask(group, lead, answer);
        }
        marking.lock().end_one(None);
    }

    /// Lets replies behind a cut leave, since all groups have theirs or the cut was given up.
    pub fn release_replies(&self, id: CutId) {
        self.cuts().state.lock().released = Some(id);
        self.cuts().release(|(_, held), _| held == id);
    }

    /// Returns until when the replies of a group are held back; `None` if they may leave.
    pub fn holds_replies(&self, group: usize) -> Option<Mono> {
        let cuts = self.cuts();
        planted!(cuts.env, "cluster_moment_not_held" => return None);
        if !cuts.holds.load(Ordering::Acquire) {
            return None;
        }
        let now = cuts.env.now();
        cuts.release(|_, until| until <= now);
        cuts.state.lock().held.iter().filter(|((held, _), _)| *held == group).map(|(_, until)| *until).max()
    }
}
