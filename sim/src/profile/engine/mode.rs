//! [`StepMode`]: how a step is executed, which a case file encodes in the millions digit of the step's ID.
//!
//! The case types are public and exhaustive, so they cannot gain a field. IDs survive shrinking, and cases that
//! predate a mode never use its range.

use super::case::{Step, Workload};
use crate::check::value::StepId;

const IDS_PER_MODE: StepId = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepMode {
    /// Calls the blocking API.
    Blocking = 0,
    /// Calls the blocking API, and makes the workload open the database with prefix filters.
    PrefixFiltered = 1,
    /// Calls `AsyncDb`.
    Async = 2,
    /// Calls `AsyncDb`, and may drop the future before it completes.
    Cancelled = 3,
    /// Makes the run check all accessors after each recovery, and end with the trial in `api_trial.rs`.
    Accessors = 4,
    /// Makes all steps use a typed map with the `Plain` codec.
    PlainMap = 5,
    /// Makes all steps use a typed map with the `Json` codec.
    JsonMap = 6,
    /// Makes all steps use a typed map with the `Postcard` codec.
    PostcardMap = 7,
    /// Makes a run on a typed map also migrate and index a map in a second database.
    Evolving = 8,
}

impl StepMode {
    pub(super) fn of(id: StepId) -> StepMode {
        match id / IDS_PER_MODE {
            1 => StepMode::PrefixFiltered,
            2 => StepMode::Async,
            3 => StepMode::Cancelled,
            4 => StepMode::Accessors,
            5 => StepMode::PlainMap,
            6 => StepMode::JsonMap,
            7 => StepMode::PostcardMap,
            8 => StepMode::Evolving,
            _ => StepMode::Blocking,
        }
    }

    /// Returns the ID that step `id` has in this mode.
    pub(super) fn tag(self, id: StepId) -> StepId {
        self as StepId * IDS_PER_MODE + StepMode::untagged(id)
    }

    /// Returns the part of `id` that is unique within a workload.
    pub(super) fn untagged(id: StepId) -> StepId {
        id % IDS_PER_MODE
    }

    pub(super) fn occurs_in(self, workload: &Workload) -> bool {
        workload.steps.iter().any(|step| matches!(step, Step::Client { id, .. } if StepMode::of(*id) == self))
    }
}
