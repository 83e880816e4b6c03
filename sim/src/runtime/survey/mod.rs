//! Surveys: records of where a run could have been disturbed, from which [`crate::enumeration`] plans further runs.
//!
//! A survey only observes, so a run has the same hash with and without one. A fault that is planned at a surveyed
//! position therefore meets exactly the surveyed state. The product needs no annotations, because `#[track_caller]`
//! identifies the source line of each lock and disk operation.

mod disk;
mod holds;

pub use disk::{DiskOp, DiskPoint, DiskSurvey, Surveyed};
pub use holds::Protocol;
pub use holds::{Hold, HoldSurvey};

use crate::base::trace::mix;
use aidb_engine::base::hash::hash64;
use std::cell::{Cell, RefCell};
use std::panic::Location;
use std::rc::Rc;

thread_local! {
    /// The surveys for the next world on this thread. `WorldConfig` cannot hold them, because it is plain data.
    static REQUESTED: Cell<Surveys> = Cell::default();
}

/// The surveys that a world fills in. Ordinary runs have none.
#[derive(Default)]
pub(crate) struct Surveys {
    disk: Option<Rc<RefCell<DiskSurvey>>>,
    holds: Option<Rc<RefCell<HoldSurvey>>>,
}

impl Surveys {
    /// Takes the surveys that were requested for a new world.
    pub(crate) fn for_new_world() -> Surveys {
        REQUESTED.take()
    }
}

fn hash_site(site: &Location<'_>) -> u64 {
    mix(hash64(site.file().as_bytes(), site.line().into()), site.column().into())
}
