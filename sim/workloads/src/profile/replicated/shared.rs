//! [`MapRun`]: the state that survives the nodes' crashes. It is never borrowed across an environment call.

use super::workload::{MapStep, MapWorkload, Prefix};
use crate::check::replicated::{Finding, MapHistory};
use crate::check::typed_rows::TypedHistory;
use aidb::replicated::Revision;
use aidb_env::Env;
use aidb_sim::Simulated;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub(super) const INITIAL_NODES: u8 = 3;
/// The node that may join later.
pub(super) const JOINER: u8 = 4;

pub(super) struct MapRun {
    pub(super) workload: MapWorkload,
    pub(super) history: RefCell<MapHistory>,
    pub(super) typed_history: RefCell<TypedHistory>,
    /// The first violation found in a log entry, stored here because the observer cannot end the run itself.
    pub(super) finding: RefCell<Option<Finding>>,
    /// Makes the next command stall.
    pub(super) stall: Arc<AtomicBool>,
    pub(super) steps_started: Cell<u64>,
    state: RefCell<MapState>,
}

#[derive(Default)]
pub(super) struct MapState {
    pub(super) pending_steps: BTreeMap<u8, VecDeque<MapStep>>,
    pub(super) values_made: u32,
    /// The revision up to which each node's watch of a prefix has yielded all changes.
    pub(super) watched: BTreeMap<(u8, Prefix), Revision>,
    /// The same for the first typed map.
    pub(super) rows_watched: BTreeMap<u8, Revision>,
    /// How far each node's process has come in the final checks.
    pub(super) stages: BTreeMap<u8, Stage>,
    pub(super) restarts: u32,
    /// Whether a step has cut a node off or filled its disk.
    pub(super) was_impaired: bool,
    /// The simulated time until which leadership keeps moving, once a command has stalled.
    pub(super) churns_until_ns: Option<u64>,
    /// The node that returns late from an outage.
    pub(super) late: Option<u8>,
    /// The only node whose clock an outage may set wrong, and its error in seconds.
    pub(super) wrong_clock: Option<(u8, i64)>,
    pub(super) lost_disk: Option<u8>,
    pub(super) grows: bool,
    /// The node whose removal has been requested.
    pub(super) leaving: Option<u8>,
    /// Whether the short-lived deduplication records of the steps have been seen to expire.
    pub(super) has_forgotten_calls: bool,
    pub(super) uses_lasting_lock: bool,
    /// Whether the manual allows the lasting lock to stay blocked until a TTL expires.
    pub(super) may_block_lasting_lock: bool,
}

/// The points at which the nodes wait for each other in the final checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    StepsDone,
    Quiet,
    Calm,
    DiskBroken,
    LogFilled,
    LockGranted,
}

impl MapRun {
    pub(super) fn new(workload: &MapWorkload, history: MapHistory) -> MapRun {
        let mut state = MapState::default();
        for step in &workload.steps {
            state.pending_steps.entry(step.client).or_default().push_back(step.clone());
        }
        MapRun {
            workload: workload.clone(),
            history: RefCell::new(history),
            typed_history: RefCell::default(),
            finding: RefCell::default(),
            stall: Arc::default(),
            steps_started: Cell::new(0),
            state: RefCell::new(state),
        }
    }

    pub(super) fn with<R>(&self, body: impl FnOnce(&mut MapState) -> R) -> R {
        body(&mut self.state.borrow_mut())
    }

    /// Fails the run if `verdict` is an error or the log observer recorded a violation.
    pub(super) fn enforce<T>(&self, verdict: Result<T, Finding>) -> T {
        match self.finding.take().map_or(verdict, Err) {
            Ok(value) => value,
            Err((kind, message)) => Env::current().violation(kind, message),
        }
    }

    pub(super) fn call_retention(&self) -> Duration {
        Duration::from_millis(self.workload.settings.retention_ms.unwrap_or(24 * 3_600_000))
    }

    /// Returns the nodes that the cluster must end up with.
    pub(super) fn members(&self) -> Vec<u8> {
        let (last, leaving) = self.with(|state| (if state.grows { JOINER } else { INITIAL_NODES }, state.leaving));
        (1..=last).filter(|node| Some(*node) != leaving).collect()
    }

    pub(super) fn have_all_reached(&self, stage: Stage) -> bool {
        self.members().iter().all(|node| self.with(|state| state.stages.get(node) >= Some(&stage)))
    }
}
