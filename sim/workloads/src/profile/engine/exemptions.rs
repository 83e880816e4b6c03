//! Decides which commits at-rest corruption may have lost without an error.
//!
//! Only the end of the WAL or of the MANIFEST can pass for a torn write, and only after a crash. A commit there may be
//! lost only if nothing that survives [records it as durable](crate::check::witness).

use super::recorder::DIR;
use crate::check::history::Stop;
use crate::check::witness;
use aidb::lsm::CommitInfo;
use aidb_sim::host::world;
use aidb_sim::{Fault, FaultEvent};
use std::collections::BTreeMap;

/// Tracks the corruption since the database was last verified.
#[derive(Default)]
pub(super) struct Exemptions {
    /// The WAL position after each acknowledged commit, by its last sequence number. Ingests are not listed, because
    /// their commit record is in the MANIFEST.
    ends: BTreeMap<u64, u64>,
    /// How many corrupted locations have been considered.
    damages: usize,
    /// Commits after this sequence number may be lost.
    after: Option<u64>,
}

impl Exemptions {
    pub(super) fn note_logged(&mut self, commit: CommitInfo) {
        self.ends.insert(commit.seq.0, commit.lsn.0);
    }

    /// Examines new corruption, before an open can change the files. `stop` is how the database was left.
    pub(super) fn examine(&mut self, stop: Option<Stop>, has_wal: bool) {
        let world = world();
        let disk = world.disks[0].borrow();
        let new = &disk.damage[std::mem::replace(&mut self.damages, disk.damage.len())..];
        let is_hit = |name: &str| new.iter().any(|damage| damage.path.starts_with(&format!("{DIR}/{name}")));

        // A close records its end if there is space.
        let fills_disk = |event: &FaultEvent| matches!(event.fault, Fault::NoSpace { .. });
        if stop == Some(Stop::Close) && !world.core.borrow().faults.fired.iter().any(fills_disk) {
            return;
        }

        let recorded = match (is_hit("wal/"), is_hit("MANIFEST")) {
            (false, false) => return,
            (_, true) if !has_wal => 0,
            (true, _) => witness::durable_position(&disk, &format!("{DIR}/wal")),
            (false, true) => u64::MAX,
        };
        let after = self.ends.iter().rfind(|(_, end)| **end <= recorded && has_wal).map_or(0, |(seq, _)| *seq);
        if has_wal || is_hit("MANIFEST") {
            self.after = Some(self.after.map_or(after, |earlier| earlier.min(after)));
        }
    }

    /// Returns the sequence number after which commits may have been lost, given that the database has been reopened at
    /// `visible`. `None` if there has been no corruption at all.
    pub(super) fn take(&mut self, visible: u64) -> Option<u64> {
        self.ends.retain(|seq, _| *seq <= visible);
        self.after.take().or((self.damages > 0).then_some(u64::MAX))
    }
}
