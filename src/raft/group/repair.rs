//! The steps of a repair in the rounds of a group. The node's owner finds the damage and gives a [`RepairOrder`]; `core::repair` has the rules.

use super::GroupDriver;
use crate::base::Result;
use crate::env::{Env, NodeId};
use crate::raft::log::BASE;
use crate::raft::types::{EntryId, ReplicaId};
use crate::raft::wire::format::{Fitness, Message, MessageKind};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering::Relaxed};

/// The next step of a replica that is damaged or empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairOrder {
    /// It asks for a snapshot.
    Copy,
    /// It drops its data, to make space for one.
    Discard,
    #[cfg(feature = "replicated")]
    Wait,
}

/// The state of a repair that all threads see.
#[derive(Default)]
pub(in crate::raft) struct RepairFlags {
    /// The generation that lies in a damaged file, 0 for none.
    pub(in crate::raft) damaged: AtomicU32,
    pub(in crate::raft) order: AtomicU8,
    pub(in crate::raft) is_slow: AtomicBool,
    /// Reads of the device hang, so work under the leadership may never end.
    pub(in crate::raft) is_hanging: AtomicBool,
    pub(in crate::raft) lacks_data: AtomicBool,
    /// The replica holds an anchor, see `splice`.
    pub(in crate::raft) is_splicing: AtomicBool,
}

impl RepairFlags {
    pub(super) fn new(lacks_data: bool) -> RepairFlags {
        RepairFlags { lacks_data: lacks_data.into(), ..RepairFlags::default() }
    }
}

impl<E: Env> GroupDriver<E> {
    /// Takes the next step. Call it at each tick, before any message is heard.
    ///
    /// # Errors
    /// The device fails.
    pub(in crate::raft) fn repair(&mut self) -> Result<()> {
        let group = &self.group;
        let core = &mut self.core;
        let is_damaged = group.repair.damaged.load(Relaxed) == core.log().generation().0;
        let is_unreadable = group.snapshots.is_unreadable.fetch_and(is_damaged, Relaxed);
        core.set_fitness(match is_damaged {
            true if is_unreadable => Fitness::Unreadable,
            true => Fitness::Damaged,
            false if group.repair.is_slow.load(Relaxed) => Fitness::Slow,
            false => Fitness::Fit,
        });

        group.repair.lacks_data.store(core.lacks_data(), Relaxed);
        if !core.has_begun() || core.has_work() {
            return Ok(());
        }

        let needs_copy = core.fitness() >= Fitness::Damaged;
        let order = group.repair.order.load(Relaxed);
        let completed = needs_copy.then(|| group.snapshots.completed()).flatten();
        if let Some((offer, generation)) = completed.filter(|(offer, _)| core.is_repaired_by(offer)) {
            let members = group.machine.members(generation)?.unwrap_or_else(|| core.members().clone());
            core.replace_data(offer, generation, members)?;
            group.env.reached("raft.repaired");
        } else if is_damaged
            && order == RepairOrder::Discard as u8
            && !core.is_leader()
            && core.applied_to() > BASE.index
        {
            group.repair.lacks_data.store(true, Relaxed);
            core.discard_data(group.machine.new_life())?;
            group.env.reached("raft.damage_discarded");
        } else if !core.ask_for_snapshot(needs_copy && order == RepairOrder::Copy as u8)? {
            return core.relay_entries();
        }

        // The algorithm has restarted, and returns these entries again.
        self.committed.clear();
        self.stuck = None;
        Ok(())
    }

    /// Offers a snapshot to each follower that asks for one.
    pub(super) fn offer_repairs(&self) {
        let core = &self.core;
        let snapshots = &self.group.snapshots;
        if core.lead().is_none() || self.leaving.is_some() || core.fitness() > Fitness::Damaged {
            return;
        }
        for follower in core.askers().filter(|follower| !snapshots.is_offered(*follower)) {
            self.offer_to(follower, core.applied_entry());
        }
    }

    /// Offers the snapshot at `entry`, which is the applied one or the anchor.
    pub(super) fn offer_to(&self, follower: ReplicaId, entry: EntryId) {
        let term = self.core.leader().1;
        let offer = Message::new(MessageKind::InstallSnapshot, NodeId(self.core.own().0), NodeId(follower.0), term);
        self.group.snapshots.offer(&Message { index: entry.index, log_term: entry.term, ..offer });
    }
}
