//! [`DiskSurvey`]: the mutating disk operations of a run, and what was unsynced at each.

use super::{REQUESTED, Surveys, hash_site};
use crate::runtime::disk::Unsynced;
use crate::runtime::scheduler::Process;
use crate::runtime::world::World;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::panic::Location;
use std::rc::Rc;

/// The kind of a mutating operation, which determines how it can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskOp {
    /// A write or truncation.
    Write,
    /// A file or directory sync.
    Sync,
    /// A directory change that needs space.
    Create,
    /// A rename, removal or directory lock, none of which can fail.
    Infallible,
}

/// A mutating operation at which a fault can be injected.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DiskPoint {
    pub(crate) io: u64,
    pub(crate) process: Process,
    pub(crate) op: DiskOp,
    /// The hash of the call site.
    pub(crate) site: u64,
    pub(crate) before: Unsynced,
    pub(crate) after: Unsynced,
}

/// What a [`DiskSurvey`] has found.
#[derive(Default, Serialize, Deserialize)]
pub struct Surveyed {
    pub points: Vec<DiskPoint>,
    /// How many messages or TCP segments the nodes sent each other while faults were on.
    pub(crate) frames: u64,
}

/// Collects the [`DiskPoint`]s of one run, and counts its frames.
#[derive(Default)]
pub struct DiskSurvey {
    first_fault: Option<DiskPoint>,
    /// The disk's sequence number at the first fault.
    fault_seq: u64,
    pub(super) found: Surveyed,
}

impl DiskSurvey {
    /// Surveys the world that `run` creates. If that has a fault at `first_fault`, only later operations on the same
    /// disk are returned.
    pub fn record<R>(first_fault: Option<DiskPoint>, run: impl FnOnce() -> R) -> (R, Surveyed) {
        let survey = Rc::new(RefCell::new(DiskSurvey { first_fault, ..DiskSurvey::default() }));
        REQUESTED.set(Surveys { disk: Some(Rc::clone(&survey)), holds: None });
        (run(), survey.take().found)
    }
}

impl World {
    /// Describes operation `io` just before it takes effect, if it belongs in a survey.
    #[track_caller]
    pub(crate) fn begin_disk_point(&self, process: Process, io: u64, op: DiskOp) -> Option<DiskPoint> {
        let mut survey = self.surveys.disk.as_ref()?.borrow_mut();
        let disk = self.disk(process).borrow();
        if let Some(first) = survey.first_fault {
            if io == first.io {
                survey.fault_seq = disk.seq;
            }
            if io <= first.io || process.node != first.process.node {
                return None;
            }
        }
        if !self.core.borrow().faults.faults_on {
            return None;
        }

        let before = disk.unsynced(survey.fault_seq);
        Some(DiskPoint { io, process, op, site: hash_site(Location::caller()), before, after: before })
    }

    /// Records an operation that has taken effect.
    pub(crate) fn end_disk_point(&self, point: DiskPoint) {
        let Some(survey) = &self.surveys.disk else { return };
        let mut survey = survey.borrow_mut();
        let after = self.disk(point.process).borrow().unsynced(survey.fault_seq);
        survey.found.points.push(DiskPoint { after, ..point });
    }
}
