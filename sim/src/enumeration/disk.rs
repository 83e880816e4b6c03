//! Plans single disk faults, and pairs of faults wherever the disk holds unsynced changes.
//!
//! A first fault changes everything after it, so pairs take two steps. [`Planner::first_faults`] chooses from the survey
//! of the fault-free run. Each choice is run and surveyed in turn, and [`Planner::pairs`] chooses from what followed it.

use super::{Planner, Sequence};
use crate::base::trace::mix;
use crate::fault::{At, Fault, FaultEvent, Loss, LossMode};
use crate::roll;
use crate::runtime::disk::failed_sync_evicts;
use crate::runtime::survey::{DiskOp, DiskPoint};

/// A second fault is injected within this many operations of the first one or of the next restart, and beyond that for
/// as long as the first fault's leftovers stay unsynced.
const RECOVERY_IOS: usize = 48;

/// A disk fault without its position and random details.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskFault {
    ProcessCrash,
    /// A power loss that takes every unsynced change.
    TotalLoss,
    /// A power loss that keeps some of the unsynced changes.
    PartialLoss,
    /// A failed sync whose pages stay in the page cache across a restart.
    SyncFailCached,
    SyncFailEvicted,
    WriteFail,
    NoSpace,
}

impl DiskFault {
    pub(super) const CRASHES: [DiskFault; 3] = [DiskFault::ProcessCrash, DiskFault::TotalLoss, DiskFault::PartialLoss];

    /// Returns the ways in which `op` can fail.
    pub(super) fn errors(op: DiskOp) -> &'static [DiskFault] {
        match op {
            DiskOp::Write => &[DiskFault::WriteFail, DiskFault::NoSpace],
            DiskOp::Sync => &[DiskFault::SyncFailCached, DiskFault::SyncFailEvicted, DiskFault::NoSpace],
            DiskOp::Create => &[DiskFault::NoSpace],
            DiskOp::Infallible => &[],
        }
    }

    /// Returns the faults that can leave or lose unsynced changes at `point`.
    ///
    /// Crashes come before an operation. A crash after it would leave the same disk as one before the next operation,
    /// by when the program has acknowledged at least as much.
    fn at(point: &DiskPoint) -> impl Iterator<Item = DiskFault> {
        let crashes: &[DiskFault] = if point.before.is_empty() { &[] } else { &DiskFault::CRASHES };
        let errors = if point.before.is_empty() && point.after.is_empty() { &[] } else { DiskFault::errors(point.op) };
        crashes.iter().chain(errors).copied()
    }

    pub(super) fn event(self, point: &DiskPoint, seed: u64) -> FaultEvent {
        let salt = mix(roll(seed, "enum fault", point.io), self as u64);
        let fault = match self {
            DiskFault::ProcessCrash => return FaultEvent::process_crash(point.io, false),
            // If only one node lost power, its peers would restore what it failed to sync.
            DiskFault::TotalLoss if point.process.node > 0 => Fault::Outage { after: false, loss: Loss::ALL },
            DiskFault::TotalLoss => return FaultEvent::power_loss(point.io, false, Loss::ALL),
            DiskFault::PartialLoss => {
                let mode = [LossMode::Prefix, LossMode::Sectors, LossMode::Garbage][(salt % 3) as usize];
                return FaultEvent::power_loss(point.io, false, Loss { mode, salt });
            }
            DiskFault::SyncFailCached | DiskFault::SyncFailEvicted => {
                let mut salt = salt;
                while failed_sync_evicts(salt) != (self == DiskFault::SyncFailEvicted) {
                    salt = salt.wrapping_add(1);
                }
                Fault::SyncFail { no_space: salt.is_multiple_of(4), salt }
            }
            DiskFault::WriteFail => Fault::WriteFail { salt },
            // A full disk is certain to fail an operation only if the salt plus its index is a multiple of four.
            DiskFault::NoSpace => Fault::NoSpace { ios: 1 + salt % 8, salt: (salt & !3).wrapping_sub(point.io) },
        };
        FaultEvent { at: At::Io(point.io), fault }
    }

    fn class(self, point: &DiskPoint) -> u64 {
        [point.site, point.before.shape, point.after.shape].into_iter().fold(self as u64, mix)
    }
}

/// The first fault of a pair.
pub struct FirstFault {
    pub point: DiskPoint,
    pub event: FaultEvent,
    kind: DiskFault,
}

/// Planned pairs of faults.
#[derive(Default)]
pub struct FaultPairs {
    /// Pairs that end in a power loss while the first fault's leftovers are unsynced. These expose a recovery that
    /// trusts the page cache, so they run first.
    pub on_leftovers: Vec<Sequence>,
    pub others: Vec<Sequence>,
}

impl Planner {
    /// Plans every crash before and after each operation, and every error that it can return. The only pruning is exact:
    /// all power losses are alike when nothing is unsynced.
    pub fn singles(&mut self, points: &[DiskPoint]) -> Vec<Sequence> {
        use LossMode::{All, Garbage, Nothing, Prefix, Sectors};
        let mut events = Vec::new();
        for point in points {
            for (after, unsynced) in [(false, point.before), (true, point.after)] {
                events.push(FaultEvent::process_crash(point.io, after));
                for mode in [All, Prefix, Sectors, Garbage, Nothing] {
                    if mode != All && unsynced.is_empty() {
                        self.pruned += 1;
                        continue;
                    }
                    let salt = roll(self.seed, "enum", events.len() as u64);
                    events.push(FaultEvent::power_loss(point.io, after, Loss { mode, salt }));
                }
            }
            events.extend(DiskFault::errors(point.op).iter().map(|error| error.event(point, self.seed)));
        }
        events.into_iter().map(|event| vec![event]).collect()
    }

    /// Plans the first faults, given the `points` of the fault-free run.
    pub fn first_faults(&mut self, points: &[DiskPoint]) -> Vec<FirstFault> {
        let mut candidates = Vec::new();
        for point in points {
            candidates.extend(DiskFault::at(point).map(|kind| (point, kind)));
        }

        let mut firsts = Vec::new();
        for index in self.shuffled(candidates.len()) {
            let (point, kind) = candidates[index];
            if self.admit(kind.class(point)) {
                firsts.push(FirstFault { point: *point, event: kind.event(point, self.seed), kind });
            }
        }
        firsts
    }

    /// Adds the pairs that begin with `first`, given the `points` that followed it. At least one fault of each pair is a
    /// crash or a power loss.
    pub fn pairs(&mut self, first: &FirstFault, points: &[DiskPoint], pairs: &mut FaultPairs) {
        let restart = points.iter().position(|point| point.process != first.point.process).unwrap_or(0);
        let origin = mix(first.kind as u64, first.point.before.shape);
        for (index, point) in points.iter().enumerate() {
            let is_recovering = index < RECOVERY_IOS || (restart..restart + RECOVERY_IOS).contains(&index);
            if !is_recovering && !point.before.has_leftovers {
                continue;
            }

            for kind in DiskFault::at(point) {
                if !DiskFault::CRASHES.contains(&first.kind) && !DiskFault::CRASHES.contains(&kind) {
                    continue;
                }
                // A total loss leaves the same disk until the next sync, so only the last one before it is needed.
                let is_continued = points.get(index + 1).is_some_and(|next| next.process == point.process);
                if kind == DiskFault::TotalLoss && point.op != DiskOp::Sync && is_continued {
                    self.pruned += 1;
                    continue;
                }
                if !self.admit(mix(mix(origin, kind.class(point)), (index >= restart).into())) {
                    continue;
                }

                let sequence = vec![first.event, kind.event(point, mix(self.seed, first.point.io))];
                if point.before.has_leftovers && matches!(kind, DiskFault::TotalLoss | DiskFault::PartialLoss) {
                    pairs.on_leftovers.push(sequence);
                } else {
                    pairs.others.push(sequence);
                }
            }
        }
    }
}
