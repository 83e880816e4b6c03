//! Drives replica repair from the worker loop. The layer above detects corruption and issues a [`RepairOrder`]; the
//! protocol is described in `core::repair`.

use super::GroupDriver;
use crate::raft::log::BASE;
use crate::raft::types::{EntryId, ReplicaId};
use crate::raft::wire::format::{Fitness, Message, MessageKind};
use aidb_engine::base::Result;
use aidb_env::{NodeId, hooks};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering::Relaxed};

/// The next step for a corrupt or empty replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOrder {
    /// Request a snapshot.
    Copy,
    /// Drop the local data to make room for a snapshot.
    Discard,
    Wait,
}

/// Repair state shared between threads.
#[derive(Default)]
pub(in crate::raft) struct RepairFlags {
    /// The generation (numbered copy of the data) with keys in a corrupt file, or 0 for none.
    pub(in crate::raft) damaged: AtomicU32,
    pub(in crate::raft) order: AtomicU8,
    pub(in crate::raft) is_slow: AtomicBool,
    /// Whether disk reads are hanging, in which case work started as leader may never finish.
    pub(in crate::raft) is_hanging: AtomicBool,
    pub(in crate::raft) lacks_data: AtomicBool,
    /// Whether the replica is holding its data at an *anchor*, an index agreed on for a repair; see `splice`.
    pub(in crate::raft) is_splicing: AtomicBool,
}

impl RepairFlags {
    pub(super) fn new(lacks_data: bool) -> RepairFlags {
        RepairFlags { lacks_data: lacks_data.into(), ..RepairFlags::default() }
    }
}

impl GroupDriver {
    /// Advances the repair by one step. Must be called on every tick, before any message is handled.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(in crate::raft) fn repair(&mut self) -> Result<()> {
        let is_damaged = self.group.repair.damaged.load(Relaxed) == self.core.log().generation().0;
        self.update_fitness(is_damaged);

        // The steps below may restart raft-rs, which is only safe when all of its state is durable.
        if !self.core.has_begun() || self.core.has_work() {
            return Ok(());
        }

        let order = self.group.repair.order.load(Relaxed);
        let needs_resync = self.core.fitness() >= Fitness::Damaged;
        self.core.set_receiving(needs_resync && self.group.snapshots.is_receiving());
        let may_discard = is_damaged && !self.core.is_leader() && self.core.applied_to() > BASE.index;

        if needs_resync
            && let Some((offer, generation)) = self.group.snapshots.completed()
            && self.core.is_repaired_by(&offer)
        {
            let members = self.members_of(generation)?;
            self.core.replace_data(offer, generation, members)?;
            hooks::reached("raft.repaired");
        } else if may_discard && order == RepairOrder::Discard as u8 {
            self.group.repair.lacks_data.store(true, Relaxed);
            self.core.discard_data(self.group.machine.new_life())?;
            hooks::reached("raft.damage_discarded");
        } else {
            let wants_snapshot = needs_resync && order == RepairOrder::Copy as u8;
            let has_restarted = self.core.ask_for_snapshot(wants_snapshot)?;
            if !has_restarted {
                return self.core.relay_entries();
            }
        }

        // raft-rs was restarted and will redeliver these entries.
        self.discard_committed();
        Ok(())
    }

    /// Passes the detected corruption to the Raft core, and publishes whether the replica is empty.
    fn update_fitness(&mut self, is_damaged: bool) {
        let flags = &self.group.repair;

        // Clear the failed-read flag once the corruption is gone.
        let is_unreadable = self.group.snapshots.is_unreadable.fetch_and(is_damaged, Relaxed);
        let fitness = if is_damaged && is_unreadable {
            Fitness::Unreadable
        } else if is_damaged {
            Fitness::Damaged
        } else if flags.is_slow.load(Relaxed) {
            Fitness::Slow
        } else {
            Fitness::Fit
        };

        self.core.set_fitness(fitness);
        flags.lacks_data.store(self.core.lacks_data(), Relaxed);
    }

    /// Offers a snapshot to each follower that asks for one.
    pub(super) fn offer_repairs(&self) {
        let core = &self.core;
        let snapshots = &self.group.snapshots;
        if core.lead().is_none() || self.transfer.is_some() || core.fitness() > Fitness::Damaged {
            return;
        }

        for follower in core.snapshot_requesters() {
            if !snapshots.is_offered(follower) {
                self.offer_to(follower, core.applied_entry());
            }
        }
    }

    /// Offers a snapshot at `entry`, which must be the last applied entry or the anchor.
    pub(super) fn offer_to(&self, follower: ReplicaId, entry: EntryId) {
        let is_held = entry.index == self.core.applied_to() || Some(entry) == self.core.anchor();
        assert!(is_held, "an offered snapshot must match its index");

        let (_, term) = self.core.leader();
        let offer = Message::new(MessageKind::InstallSnapshot, NodeId(self.core.own().0), NodeId(follower.0), term);
        self.group.snapshots.offer(&Message { index: entry.index, log_term: entry.term, ..offer });
    }
}
